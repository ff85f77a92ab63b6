//! Runs one scenario on two Patroni members and on two Howdah members. After each step, the store's documents, the members' answers and the log lines
//! that tools read must match, including types and order. Only intentional differences are allowed.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, give, wait_until};
use crate::etcd::{Etcd, Wire};
use crate::members::{self, Kind};
use crate::picture;

/// The intentional differences: a part of the differing line, and the text that documents it in `docs/spec/differences.md`.
const ON_PURPOSE: &[(&str, &str)] = &[
    ("sync_state: \"sync\"", "the only voter shows as `quorum`"),
    ("sync_state: \"quorum\"", "the only voter shows as `quorum`"),
    (
        "Patroni's store sync .sync_standby: null",
        "the last synchronous standby stays in the `sync` document",
    ),
    (
        "ours store sync .sync_standby: \"n2\"",
        "the last synchronous standby stays in the `sync` document",
    ),
    (
        "ours n1 log: WARNING No active replication",
        "names the setting that makes them wait",
    ),
    (
        "ours n1 log: ERROR failed to update leader lock",
        "A leader logs a failed renewal whatever the cause",
    ),
    (
        "Patroni's n1 log: WARNING No standbys available!",
        "names the setting that makes them wait, and is logged once",
    ),
    (
        "ours n1 log: INFO Demoting self (graceful)",
        "A leader that is shut down logs its demotion and the release of its key",
    ),
    (
        "ours n1 log: INFO Leader key released",
        "A leader that is shut down logs its demotion and the release of its key",
    ),
    (
        "ours store primaries ",
        "The key `primaries` is a JSON object",
    ),
    (
        "ours store status .waypoint.",
        "the field `waypoint` in `status`",
    ),
    ("ours store api_key: ", "the store's key `api_key`"),
    (".sends_api_key: ", "A member document has `sends_api_key`"),
    (".lacks_locale: ", "`GET /patroni` has `lacks_locale`"),
    (".missorted: ", "`GET /patroni` has `missorted`"),
    (".cut: ", "whether the standby has stopped receiving WAL"),
    (
        ".received_from",
        "which leader a member's WAL came from (`received_from`)",
    ),
    (
        "Patroni's n2 log: WARNING Postgresql is not running.",
        "A stopped server is logged once",
    ),
    (
        ".instance: ",
        "A member document names the process that wrote it (`instance`).",
    ),
    (
        "ours n1 /metrics",
        "`/metrics` has more names than Patroni's",
    ),
    (
        "ours n2 /metrics",
        "`/metrics` has more names than Patroni's",
    ),
    (
        "answer: 400 <!DOCTYPE",
        "A malformed request is rejected with the reason",
    ),
    (
        "ours n2 log: INFO trying to bootstrap from leader",
        "A requested clone is logged like any other",
    ),
];

/// How long the two clusters may take to reach the same state.
const SAME: Duration = Duration::from_secs(60);

/// One of the two clusters, with its store.
struct Side {
    etcd: Etcd,
    wires: Vec<Wire>,
    cluster: Cluster,
    /// The length of each member's log when the current step began.
    read: Vec<usize>,
}

impl Side {
    fn start(kind: Kind) -> Side {
        let etcd = Etcd::start();
        let wires: Vec<Wire> = (0..2).map(|_| etcd.wire()).collect();
        let cluster = members::start(&[kind; 2], |at| wires[at].port);
        Side {
            etcd,
            wires,
            cluster,
            read: vec![0; 2],
        }
    }

    fn told(&self) -> BTreeSet<String> {
        let members = self.cluster.nodes.iter().zip(&self.read);
        members
            .flat_map(|(node, since)| picture::told(node, *since))
            .collect()
    }

    /// Sends a request to a member and returns the normalized answer.
    fn ask(&self, at: usize, method: &str, path: &str, body: &str) -> String {
        let answer = self.cluster.nodes[at].ask(method, path, body);
        picture::answer(&self.cluster, answer)
    }
}

/// The two clusters and the differences found between them.
struct Story {
    sides: [Side; 2],
    differences: Vec<String>,
    used: BTreeSet<usize>,
}

impl Story {
    /// Applies `act` to both clusters and waits until they look the same. `act` returns the answers that it got, which are compared too.
    fn scene(&mut self, title: &str, act: impl Fn(&mut Side) -> Vec<String>) {
        for side in &mut self.sides {
            side.read = side.cluster.nodes.iter().map(|it| it.log().len()).collect();
        }
        let [theirs, ours] = &mut self.sides;
        let said = [act(theirs), act(ours)];
        self.compare(title, &said);
    }

    fn compare(&mut self, title: &str, said: &[Vec<String>; 2]) {
        let began = clock::now();
        let found = loop {
            let look = |at: usize| {
                let side = &self.sides[at];
                let mut lines = said[at].clone();
                lines.extend(side.told());
                lines.extend(picture::take(&side.etcd, &side.cluster));
                lines
                    .into_iter()
                    .map(without_patch_level)
                    .collect::<Vec<_>>()
            };
            let mut used = BTreeSet::new();
            let mut found = differences(&look(0), &look(1));
            found.retain(|line| {
                let known = ON_PURPOSE.iter().position(|(part, _)| line.contains(part));
                used.extend(known);
                known.is_none()
            });
            self.used.extend(used);
            if found.is_empty() || clock::now().since(began) > SAME {
                break found;
            }
            std::thread::sleep(Duration::from_millis(250));
        };
        println!("{title}: {} differences", found.len());
        for line in &found {
            println!("    {line}");
        }
        let named = found.iter().map(|line| format!("{title}: {line}"));
        self.differences.extend(named);
    }
}

/// The tests install Patroni's latest patch release, which may be later than the one that Howdah advertises.
fn without_patch_level(line: String) -> String {
    match line.rsplit_once('.') {
        Some((start, _)) if start.contains(".version: \"") => start.to_owned(),
        _ => line,
    }
}

/// Reports the lines that only one side has, and the first common line that is out of order.
fn differences(theirs: &[String], ours: &[String]) -> Vec<String> {
    let only = |some: &[String], others: &[String], whose: &str| {
        let only = some.iter().filter(|line| !others.contains(line));
        only.map(|line| format!("{whose} {line}"))
            .collect::<Vec<_>>()
    };
    let mut found = only(theirs, ours, "Patroni's");
    found.extend(only(ours, theirs, "ours"));
    let both = |some: &[String], others: &[String]| -> Vec<String> {
        let both = some.iter().filter(|line| others.contains(line));
        both.cloned().collect()
    };
    let (theirs, ours) = (both(theirs, ours), both(ours, theirs));
    if let Some((theirs, ours)) = theirs.iter().zip(&ours).find(|(a, b)| a != b) {
        found.push(format!("in another order: Patroni's {theirs}, ours {ours}"));
    }
    found
}

fn configure(change: &'static str) -> impl Fn(&mut Side) -> Vec<String> {
    move |side| vec![side.ask(0, "PATCH", "/config", change)]
}

/// Changes the configuration and waits until `field` appears in the status of both members, for scenes that the next one depends on.
fn configure_until(change: &'static str, field: &'static str) -> impl Fn(&mut Side) -> Vec<String> {
    move |side| {
        let said = configure(change)(side);
        for node in &side.cluster.nodes {
            wait_until(field, TIMEOUT, || {
                let status = node.ask("GET", "/patroni", "");
                status.is_some_and(|(_, body)| body.contains(&format!("\"{field}\"")))
            });
        }
        said
    }
}

fn with_tags(side: &mut Side, tags: &str) -> Vec<String> {
    let file = members::file(&side.cluster.nodes[1]);
    let text = fs::read_to_string(&file).unwrap();
    let text = text.split("tags:").next().unwrap();
    fs::write(&file, format!("{text}tags: {tags}\n")).unwrap();
    give(&file);
    let said = side.ask(1, "POST", "/reload", "");
    // A reload is asynchronous. Wait for it, because the clusters would also match if neither had reloaded yet.
    wait_until("the member has its new tags", TIMEOUT, || {
        let status = side.cluster.nodes[1].ask("GET", "/patroni", "");
        status.is_some_and(|(_, body)| body.contains("nofailover") == tags.contains("nofailover"))
    });
    vec![said]
}

#[test]
fn one_story_with_members_of_each() {
    let sides = [Kind::Patroni, Kind::Howdah].map(Side::start);
    let mut story = Story {
        sides,
        differences: Vec::new(),
        used: BTreeSet::new(),
    };
    story.scene_of_the_start();
    settings(&mut story);
    requests(&mut story);
    pauses(&mut story);
    synchronous(&mut story);
    troubles(&mut story);

    let manual = fs::read_to_string("docs/spec/differences.md").unwrap();
    let manual = manual.split_whitespace().collect::<Vec<_>>().join(" ");
    for (at, (part, reason)) in ON_PURPOSE.iter().enumerate() {
        assert!(manual.contains(reason), "the manual does not say: {reason}");
        // Differences in the log need not occur, because whether a line is repeated depends on timing.
        let is_due = !part.contains(" log: ");
        assert!(
            !is_due || story.used.contains(&at),
            "nothing differs in {part:?}"
        );
    }
    let found = story.differences.join("\n");
    assert!(found.is_empty(), "{found}");
}

impl Story {
    /// Compares the new clusters, including everything logged since the members started.
    fn scene_of_the_start(&mut self) {
        self.compare("a new cluster", &[vec![], vec![]]);
    }
}

fn settings(story: &mut Story) {
    story.scene(
        "a setting that takes a reload",
        configure(r#"{"postgresql": {"parameters": {"work_mem": "7MB"}}}"#),
    );
    story.scene(
        "a setting that takes a restart",
        configure_until(
            r#"{"postgresql": {"parameters": {"max_connections": 60}}}"#,
            "pending_restart",
        ),
    );
    story.scene("both are restarted", |side| {
        let said = [0, 1].map(|at| side.ask(at, "POST", "/restart", "{}"));
        side.cluster.await_healthy();
        said.into()
    });
    story.scene(
        "permanent slots",
        configure(r#"{"slots": {"extra": {"type": "physical"}}}"#),
    );
    story.scene(
        "no permanent slots",
        configure(r#"{"slots": null, "postgresql": {"parameters": {"work_mem": null}}}"#),
    );
    story.scene("tags", |side| {
        with_tags(
            side,
            "{nofailover: true, clonefrom: yes, nosync: false, zone: 7, rack: 'b', weight: 1.5}",
        )
    });
    story.scene("a member that may not lead is to lead", |side| {
        vec![side.ask(0, "POST", "/failover", r#"{"candidate": "n2"}"#)]
    });
    story.scene("no tags", |side| with_tags(side, "{}"));
}

fn requests(story: &mut Story) {
    story.scene("requests that are refused", |side| {
        let ask = |path: &str, body: &str| side.ask(0, "POST", path, body);
        vec![
            ask("/switchover", r#"{"leader": "n2"}"#),
            ask("/switchover", r#"{"leader": "n1", "candidate": "n1"}"#),
            ask("/switchover", r#"{"leader": "n1", "candidate": "n9"}"#),
            ask(
                "/switchover",
                r#"{"leader": "n1", "scheduled_at": "yesterday"}"#,
            ),
            ask("/switchover", "{}"),
            ask("/failover", "{}"),
            ask("/restart", r#"{"role": "nobody"}"#),
            ask("/reinitialize", "{}"),
            side.ask(0, "PATCH", "/config", "[]"),
            side.ask(0, "DELETE", "/switchover", ""),
            side.ask(0, "DELETE", "/restart", ""),
        ]
    });
    story.scene("a switchover for later", |side| {
        let body =
            r#"{"leader": "n1", "candidate": "n2", "scheduled_at": "2044-05-01T02:00+00:00"}"#;
        vec![side.ask(0, "POST", "/switchover", body)]
    });
    story.scene("it is taken back", |side| {
        vec![side.ask(0, "DELETE", "/switchover", "")]
    });
    story.scene("a restart for later", |side| {
        let body = r#"{"schedule": "2044-05-01T02:00+00:00", "role": "replica"}"#;
        vec![side.ask(1, "POST", "/restart", body)]
    });
    story.scene("that is taken back, too", |side| {
        vec![side.ask(1, "DELETE", "/restart", "")]
    });
    for (title, from, to) in [("a switchover", "n1", "n2"), ("and back", "n2", "n1")] {
        story.scene(title, |side| {
            let body = format!(r#"{{"leader": "{from}", "candidate": "{to}"}}"#);
            let said = side.ask(0, "POST", "/switchover", &body);
            side.cluster.await_healthy();
            vec![said]
        });
    }
    story.scene("a new copy", |side| {
        let said = side.ask(1, "POST", "/reinitialize", "{}");
        side.cluster.nodes[1].await_log("replica has been created using");
        side.cluster.await_healthy();
        vec![said]
    });
}

fn pauses(story: &mut Story) {
    story.scene("a pause", configure_until(r#"{"pause": true}"#, "pause"));
    story.scene("a standby is stopped by hand meanwhile", |side| {
        let node = &side.cluster.nodes[1];
        let postmaster = node.postmaster().expect("it runs");
        kill_process(postmaster, Signal::INT).unwrap();
        wait_until("it is down", TIMEOUT, || node.postmaster().is_none());
        vec![]
    });
    story.scene("the pause is over", |side| {
        let said = side.ask(0, "PATCH", "/config", r#"{"pause": null}"#);
        side.cluster.await_healthy();
        vec![said]
    });
    story.scene(
        "another pause",
        configure_until(r#"{"pause": true}"#, "pause"),
    );
    story.scene("a member's daemon ends meanwhile", |side| {
        let status = side.cluster.nodes[1].stop();
        vec![format!("{status}")]
    });
    story.scene("it comes back, and the pause is over", |side| {
        side.cluster.nodes[1].start();
        let said = side.ask(0, "PATCH", "/config", r#"{"pause": null}"#);
        side.cluster.await_healthy();
        vec![said]
    });
}

fn synchronous(story: &mut Story) {
    story.scene("synchronous", configure(r#"{"synchronous_mode": true}"#));
    story.scene(
        "in quorum mode",
        configure(r#"{"synchronous_mode": "quorum"}"#),
    );
    story.scene(
        "in priority mode, strict",
        configure(r#"{"synchronous_mode": true, "synchronous_mode_strict": true}"#),
    );
    story.scene("the only standby ends", |side| {
        let status = side.cluster.nodes[1].stop();
        vec![format!("{status}")]
    });
    story.scene("it is there again, and commits wait for nobody", |side| {
        side.cluster.nodes[1].start();
        side.cluster.await_healthy();
        let change = r#"{"synchronous_mode": null, "synchronous_mode_strict": null}"#;
        vec![side.ask(0, "PATCH", "/config", change)]
    });
}

fn troubles(story: &mut Story) {
    story.scene("a second member of the same name", |side| {
        let mut other = Cluster::prepare(1);
        let node = &mut other.nodes[0];
        node.name = "n2".to_owned();
        node.environment.clear();
        let kind = match side.cluster.nodes[1].program.as_ref().unwrap()[0].ends_with("patroni") {
            true => Kind::Patroni,
            false => Kind::Howdah,
        };
        members::configure(node, &members::etcd3(side.etcd.port), kind);
        node.start();
        let status = node.ended(TIMEOUT);
        let mut said: Vec<String> = picture::told(node, 0).into_iter().collect();
        said.push(format!("the second n2 ends with {status}"));
        said
    });
    story.scene("the store is away from a leader who is alone", |side| {
        side.cluster.nodes[1].stop();
        side.wires[0].cut();
        side.cluster.nodes[0].await_log("Demoting self (offline)");
        wait_until("its lease is over", TIMEOUT, || {
            let documents = picture::documents(&side.etcd);
            !documents.iter().any(|(name, _)| name == "leader")
        });
        side.wires[0].mend();
        wait_until("it leads again", TIMEOUT, || {
            side.cluster.nodes[0].is_primary()
        });
        side.cluster.nodes[1].start();
        side.cluster.await_healthy();
        vec![]
    });
    story.scene("the leader ends", |side| {
        let leader = side.cluster.await_primary();
        let status = side.cluster.nodes[leader].stop();
        side.cluster.await_other(leader, TIMEOUT);
        side.cluster.nodes[leader].start();
        side.cluster.await_healthy();
        vec![format!("{status}")]
    });
}
