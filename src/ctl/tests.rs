//! Commands against a store with one fixed snapshot; outputs as snapshots.

mod changes;
#[expect(dead_code, reason = "the API's tests use the rest")]
#[path = "../api/tests/fixed_store.rs"]
mod fixed_store;
mod terminal;

use std::io::Write;
use std::sync::{Arc, Mutex};

use howdah_config::FakeEnvironment;
use howdah_core::cluster::{ConfigDocument, FailoverRequest, Initialize, Leader, Schedule, wire};
use howdah_core::types::{Lsn, MemberName, Revision, Timeline, WallTime};
use howdah_support::build::VERSION;

use super::*;
use fixed_store::FixedStore;

/// Collects output.
#[derive(Clone, Default)]
struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

impl Write for CapturedOutput {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl CapturedOutput {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

struct Ran {
    code: u8,
    out: String,
    err: String,
}

const VARIABLES: [(&str, &str); 2] = [
    ("PATRONI_SCOPE", "demo"),
    ("PATRONI_ETCD3_HOSTS", "localhost:2379"),
];

async fn run_with(store: &Arc<FixedStore>, line: &str, input: &str) -> Ran {
    run_in(&VARIABLES, store, line, input).await
}

async fn run_in(
    variables: &[(&str, &str)],
    store: &Arc<FixedStore>,
    line: &str,
    input: &str,
) -> Ran {
    let (out, err) = (CapturedOutput::default(), CapturedOutput::default());
    let code = run_on(variables, store, line, input, (&out, &err), false).await;
    Ran {
        code,
        out: out.text(),
        err: err.text(),
    }
}

/// Like [`run_in`], but the output can be read while the command runs, and it can pose as a terminal.
async fn run_on(
    variables: &[(&str, &str)],
    store: &Arc<FixedStore>,
    line: &str,
    input: &str,
    (out, err): (&CapturedOutput, &CapturedOutput),
    on_terminal: bool,
) -> u8 {
    let arguments: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
    let environment = FakeEnvironment::new(variables);
    let store = store.clone();
    let open = move |_: Config, _: Identity| -> BoxFuture<'static, anyhow::Result<Store>> {
        let store: Store = store.clone();
        Box::pin(async move { Ok(store) })
    };
    let mut screen = Screen {
        out: Box::new(out.clone()),
        err: Box::new(err.clone()),
        input: Box::new(std::io::Cursor::new(input.to_owned().into_bytes())),
        is_terminal: on_terminal,
        colours: false,
    };
    run(
        arguments,
        &environment,
        &open,
        |_| unreachable!(),
        &mut screen,
    )
    .await
}

fn name(text: &str) -> MemberName {
    MemberName::new(text).unwrap()
}

fn cluster(config: &str, members: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster {
        initialize: Initialize::Done("7301234567890123456".parse().unwrap()),
        ..Cluster::default()
    };
    for (member, document) in members {
        cluster.members.insert(
            name(member),
            wire::parse_member(name(member), None, document),
        );
    }
    cluster.leader = Some(Leader {
        name: name(members[0].0),
        revision: Revision(1),
        session: None,
    });
    cluster.config = Some(ConfigDocument {
        data: serde_json::from_str(config).unwrap(),
        revision: Revision(5),
    });
    cluster.config_revision = Some(Revision(5));
    cluster.status.optime = Lsn(0x500_0148);
    cluster
}

const A: &str = r#"{"conn_url": "postgres://10.1.0.1:5432/postgres", "state": "running", "role": "primary", "timeline": 3, "version": "4.1.5"}"#;
const B: &str = r#"{"conn_url": "postgres://10.1.0.2:5432/postgres", "state": "running", "role": "replica", "replication_state": "streaming",
    "timeline": 3, "xlog_location": 83886408, "receive_lsn": 83886408, "replay_lsn": 83886408}"#;
const C: &str =
    r#"{"conn_url": "postgres://10.1.0.3:5432/postgres", "state": "stopped", "role": "replica"}"#;

fn plain() -> Cluster {
    cluster(r#"{"ttl": 30}"#, &[("pg-a", A), ("pg-b", B), ("pg-c", C)])
}

#[tokio::test]
async fn list_in_the_form_of_the_specification() {
    let mut data = cluster(
        r#"{"pause": true}"#,
        &[("pg-a", A), ("pg-b", B), ("pg-c", C)],
    );
    data.failover = Some(FailoverRequest {
        revision: Revision(2),
        leader: Some(name("pg-a")),
        candidate: Some(name("pg-b")),
        scheduled_at: Some(Schedule::At(WallTime(1_903_831_200_000))),
        site: None,
    });
    let ran = run_with(&FixedStore::new(data), "list", "").await;
    let want = "\
+ Cluster: demo (7301234567890123456) ----+----+-------------+-----+------------+-----+
| Member | Host     | Role    | State     | TL | Receive LSN | Lag | Replay LSN | Lag |
+--------+----------+---------+-----------+----+-------------+-----+------------+-----+
| pg-a   | 10.1.0.1 | Leader  | running   |  3 |             |     |            |     |
| pg-b   | 10.1.0.2 | Replica | streaming |  3 |   0/5000148 |   0 |  0/5000148 |   0 |
| pg-c   | 10.1.0.3 | Replica | stopped   |    |     unknown |     |    unknown |     |
+--------+----------+---------+-----------+----+-------------+-----+------------+-----+
 Maintenance mode: on
 Switchover scheduled at: 2030-05-01T02:00:00+00:00
                    from: pg-a
                      to: pg-b
";
    assert_eq!(
        (ran.code, ran.out.as_str(), ran.err.as_str()),
        (0, want, "")
    );
}

/// Every optional column, cascading, an odd port, an old agent, quorum mode.
fn rich() -> Cluster {
    let mut data = cluster(
        r#"{"synchronous_mode": "quorum"}"#,
        &[
            ("a", A),
            (
                "b",
                r#"{"conn_url": "postgres://10.1.0.2:5433/postgres", "state": "running", "role": "replica", "replication_state": "streaming",
                "timeline": 3, "xlog_location": 73400320, "pending_restart": true,
                "pending_restart_reason": {"max_connections": {"old_value": "100", "new_value": "200"},
                    "shared_preload_libraries": {"old_value": "a", "new_value": "a_very_long_list_of_libraries_that_hides"}},
                "tags": {"clonefrom": true, "zone": "eu, west"}}"#,
            ),
            (
                "c",
                r#"{"conn_url": "postgres://10.1.0.3:5432/postgres", "state": "running", "role": "replica",
                "replication_state": "in archive recovery", "timeline": 2, "xlog_location": 100, "receive_lsn": 0, "replay_lsn": 100,
                "tags": {"replicatefrom": "b", "failover_priority": 0},
                "scheduled_restart": {"schedule": "2030-01-01T00:00:00+00:00", "postgres_version": "17.3", "postmaster_start_time": "x"}}"#,
            ),
            (
                "d",
                r#"{"state": "running", "role": "replica", "tags": {"replicatefrom": "e"}}"#,
            ),
            (
                "e",
                r#"{"state": "creating replica", "role": "replica", "tags": {"replicatefrom": "d"}}"#,
            ),
        ],
    );
    data.sync.leader = Some(name("a"));
    data.sync.standbys = vec![name("b")];
    data
}

#[tokio::test]
async fn every_format_of_a_rich_cluster() {
    let store = FixedStore::new(rich());
    for format in ["pretty", "tsv", "json", "yaml"] {
        let ran = run_with(&store, &format!("list -f{format}"), "").await;
        assert_eq!((ran.code, ran.err.as_str()), (0, ""));
        insta::assert_snapshot!(format!("rich_{format}"), ran.out);
    }
    insta::assert_snapshot!(
        "rich_topology",
        run_with(&store, "topology demo", "").await.out
    );
}

#[tokio::test]
async fn what_a_terminal_would_obey_is_shown_and_programs_get_it_as_it_is() {
    let member = r#"{"conn_url": "postgres://10.1.0.1:5432/postgres", "state": "running", "role": "replica", "pending_restart": true,
        "pending_restart_reason": {"work_mem": {"old_value": "\u001b[2J", "new_value": "\u202e\u009b1m"}}}"#;
    let store = FixedStore::new(cluster(r#"{"ttl": 30}"#, &[("a", member)]));
    let ran = run_with(&store, "list", "").await;
    let shown = "| work_mem: \\x1b[2J->\\u202e\\x9b1m |";
    assert!(ran.out.contains(shown), "{:?}", ran.out);
    let widths: std::collections::BTreeSet<usize> =
        ran.out.lines().map(|line| line.chars().count()).collect();
    assert_eq!(widths.len(), 1, "{}", ran.out);
    let ran = run_with(&store, "list -f json", "").await;
    let rows: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!(
        rows[0]["Pending restart reason"],
        "work_mem: \u{1b}[2J->\u{202e}\u{9b}1m"
    );
    let ran = run_with(&store, "list -f tsv", "").await;
    assert!(ran.out.contains("work_mem: \u{1b}[2J->"), "{:?}", ran.out);
    // Error messages and prompts contain names too.
    let ran = run_with(&store, "reload demo a \u{1b}[2J --force", "").await;
    assert!(
        ran.err.contains("\\x1b[2J") && !ran.err.contains('\u{1b}'),
        "{:?}",
        ran.err
    );
}

/// A coordinator and two groups of workers, one of which is paused.
fn citus() -> Arc<FixedStore> {
    let coordinator = cluster(r#"{"ttl": 30}"#, &[("c1", A), ("c2", B)]);
    let paused = cluster(r#"{"pause": true}"#, &[("w1", B), ("w2", A)]);
    let store = FixedStore::new(coordinator.clone());
    let groups = [(0, coordinator), (1, paused), (12, Cluster::default())];
    *store.groups.lock().unwrap() = groups.into_iter().collect();
    store
}

const CITUS: [(&str, &str); 4] = [
    ("PATRONI_SCOPE", "demo"),
    ("PATRONI_ETCD3_HOSTS", "localhost:2379"),
    ("PATRONI_CITUS_GROUP", "1"),
    ("PATRONI_CITUS_DATABASE", "citus"),
];

#[tokio::test]
async fn all_groups_of_a_citus_cluster_are_one_table() {
    let ran = run_in(&CITUS, &citus(), "list", "").await;
    assert_eq!((ran.code, ran.err.as_str()), (0, ""));
    insta::assert_snapshot!("citus_pretty", ran.out);
    let of_one = run_in(&CITUS, &citus(), "list --group 0", "").await.out;
    insta::assert_snapshot!("citus_one_group", of_one);
    let tsv = run_in(&CITUS, &citus(), "list -f tsv", "").await.out;
    insta::assert_snapshot!("citus_tsv", tsv);
}

#[tokio::test]
async fn a_group_is_asked_for_where_one_is_needed() {
    let line = "switchover --candidate c2 --scheduled now";
    let ran = run_in(&CITUS, &citus(), line, "x\n0\nc1\nn\n").await;
    assert!(
        ran.out
            .contains("\nCitus group: Error: invalid input\nCitus group: Primary [c1]: "),
        "{}",
        ran.out
    );
    assert_eq!(
        (ran.code, ran.err.as_str()),
        (1, "Error: Aborting switchover\n")
    );
    for line in [
        "switchover --force",
        "failover --force --candidate c2",
        "remove demo",
    ] {
        let ran = run_in(&CITUS, &citus(), line, "").await;
        assert_eq!(
            (ran.code, ran.err.as_str()),
            (
                1,
                "Error: For Citus clusters the --group must me specified\n"
            ),
            "{line}"
        );
    }
    // Requests to members reach those of all groups.
    let ran = run_in(&CITUS, &citus(), "reload demo w2 c2 --force", "").await;
    assert!(
        ran.out.contains("for member c2, ") && ran.out.contains("for member w2, "),
        "{}",
        ran.out
    );
}

#[test]
fn the_log_level_is_the_environments() {
    let level = |variables: &[(&str, &str)]| log_settings(&FakeEnvironment::new(variables)).level;
    assert_eq!(level(&[]), "WARNING");
    assert_eq!(
        level(&[("LOGLEVEL", "INFO"), ("PATRONI_LOGLEVEL", "")]),
        "INFO"
    );
    let all = [
        ("LOGLEVEL", "INFO"),
        ("PATRONI_LOGLEVEL", "ERROR"),
        ("PATRONI_LOG_LEVEL", "DEBUG"),
    ];
    assert_eq!(
        (level(&all[..2]), level(&all)),
        ("ERROR".to_owned(), "DEBUG".to_owned())
    );
}

#[test]
fn a_switchover_is_waited_for_as_long_as_a_node_may_take_and_a_little() {
    let time_limit = |config| leader::time_limit(&cluster(config, &[("pg-a", A)])).as_secs();
    assert_eq!(
        [time_limit("{}"), time_limit(r#"{"loop_wait": 30}"#)],
        [30, 70]
    );
}

#[tokio::test]
async fn unknown_cluster_and_missing_name() {
    let ran = run_with(&FixedStore::new(Cluster::default()), "list", "").await;
    assert!(
        ran.code == 0 && ran.out.starts_with("+ Cluster: demo (uninitialized) "),
        "{}",
        ran.out
    );
    assert_eq!(
        ran.out.lines().count(),
        4,
        "the rule is printed twice below the heading"
    );
}

#[tokio::test]
async fn without_any_cluster_name() {
    let store = FixedStore::new(plain());
    let variables = [("PATRONI_ETCD3_HOSTS", "localhost:2379")];
    let ran = run_in(&variables, &store, "list", "").await;
    assert_eq!(
        (ran.code, ran.out.as_str(), ran.err.as_str()),
        (0, "", "Listing members: No cluster names were provided\n")
    );
    let ran = run_in(&variables, &store, "show-config", "").await;
    assert_eq!(ran.code, 1);
    assert!(
        ran.err.starts_with("Error: no cluster is named"),
        "{}",
        ran.err
    );
    let ran = run_in(&variables, &store, "list demo", "").await;
    assert!(ran.code == 0 && ran.out.contains("pg-a"), "{}", ran.err);
}

#[tokio::test]
async fn the_history_has_patronis_columns_for_scripts_and_the_cause_for_people() {
    let mut data = plain();
    data.history =
        wire::parse_history(r#"[[1, 25623960, "x", "2026-01-01T00:00:00+00:00", "pg-a"]]"#);
    data.primaries
        .record_cause(Timeline(2), name("pg-a"), "a switchover".to_owned());
    let store = FixedStore::new(data);
    for (line, on_terminal, has_cause) in [
        ("history", false, false),
        ("history", true, true),
        ("history -f json", true, false),
        ("history -f tsv -e", false, true),
    ] {
        let (out, err) = (CapturedOutput::default(), CapturedOutput::default());
        run_on(&VARIABLES, &store, line, "", (&out, &err), on_terminal).await;
        assert!(out.text().contains("pg-a"), "{line}");
        assert_eq!(out.text().contains("a switchover"), has_cause, "{line}");
    }
}

#[tokio::test]
async fn history_version_and_configuration() {
    let mut data = plain();
    data.history = wire::parse_history(
        r#"[[1, 25623960, "no recovery target specified", "2026-01-01T00:00:00+00:00", "pg-a"], [2, 83886080, "x"]]"#,
    );
    let store = FixedStore::new(data);
    insta::assert_snapshot!("history_pretty", run_with(&store, "history", "").await.out);
    insta::assert_snapshot!(
        "history_json",
        run_with(&store, "history demo --format=json", "").await.out
    );
    assert_eq!(run_with(&store, "show-config", "").await.out, "ttl: 30\n\n");
    assert_eq!(
        run_with(&store, "version", "").await.out,
        format!("patronictl version 4.1.5 (Howdah {VERSION})\n")
    );
    assert_eq!(
        run_with(&store, "dsn -r replica", "").await.out,
        "host=10.1.0.2 port=5432\n"
    );
    assert_eq!(
        run_with(&store, "dsn", "").await.out,
        "host=10.1.0.1 port=5432\n"
    );
}

#[tokio::test]
async fn usage_errors_exit_with_two() {
    let store = FixedStore::new(plain());
    for line in ["list --nonsense", "frobnicate", "reload", "list -f xml", ""] {
        let ran = run_with(&store, line, "").await;
        assert_eq!(ran.code, 2, "{line}: {}", ran.err);
    }
    let ran = run_with(&store, "list --nonsense", "").await;
    assert!(
        ran.err.starts_with("Usage: patronictl list [OPTIONS]")
            && ran
                .err
                .contains("\nTry 'patronictl list --help' for help.\n\nError: "),
        "{}",
        ran.err
    );
    let help = run_with(&store, "list --help", "").await;
    assert!(
        help.code == 0 && help.out.contains("Usage: patronictl list"),
        "{}",
        help.out
    );
}

#[tokio::test]
async fn members_out_of_reach_are_explained_by_the_store() {
    let ran = run_with(&FixedStore::new(plain()), "explain -f tsv", "").await;
    let want = "\
Member\tRole\tExplanation\tWaits for\tTold by
pg-a\tprimary\tpg-a is the leader: it holds the leader key and its PostgreSQL runs as primary; it does not answer here\t\tthe store
pg-b\treplica\tpg-b is not the leader (pg-a is): it streams from the cluster, 0 bytes behind; it does not answer here\t\tthe store
pg-c\treplica\tpg-c is not the leader (pg-a is): its PostgreSQL is stopped; it does not answer here\tits PostgreSQL to run\tthe store
";
    assert_eq!((ran.code, ran.out.as_str()), (0, want), "{}", ran.err);
}

#[tokio::test]
async fn each_member_explains_itself_and_the_leader_those_out_of_reach() {
    const OWN: &str = r#"{"members":[{"member":"pg-a","role":"primary","sentence":"I lead","waits_for":null,"told_by":"pg-a"}]}"#;
    const ALL: &str = r#"{"members":[{"member":"pg-a","role":"primary","sentence":"I lead","waits_for":null,"told_by":"pg-a"},
        {"member":"pg-b","role":"replica","sentence":"it follows me","waits_for":"me","told_by":"pg-a"}]}"#;
    let mut data = plain();
    if let Some(leader) = data.members.get_mut(&name("pg-a")) {
        let answers = &[
            ("GET /explain?only=self", 200, OWN),
            ("GET /explain", 200, ALL),
        ];
        leader.api_url = Some(stub(answers).await);
    }
    let store = FixedStore::new(data);
    let ran = run_with(&store, "explain -f json", "").await;
    let rows: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    let cell = |at: usize, key: &str| rows[at][key].as_str().unwrap().to_owned();
    assert_eq!(
        (cell(0, "Explanation"), cell(0, "Told by")),
        ("I lead".to_owned(), "pg-a".to_owned())
    );
    assert_eq!(
        (cell(1, "Explanation"), cell(1, "Waits for")),
        ("it follows me".to_owned(), "me".to_owned())
    );
    assert_eq!(cell(2, "Told by"), "the store");
}

/// A member that reports on the others would poll all of them before it answers.
#[tokio::test]
async fn where_all_members_explain_themselves_nobody_tells_of_others() {
    let noted = Arc::<Mutex<Vec<String>>>::default();
    let mut data = plain();
    for member in data.members.values_mut() {
        let me = member.name.clone();
        let own = format!(
            r#"{{"members":[{{"member":"{me}","role":"replica","sentence":"I am {me}","waits_for":null,"told_by":"{me}"}}]}}"#
        );
        let answers = vec![("GET /explain?only=self", 200, &*own.leak())];
        member.api_url = Some(noting_stub(answers.leak(), Arc::clone(&noted)).await);
    }
    let store = FixedStore::new(data);
    let ran = run_with(&store, "explain", "").await;
    for member in ["pg-a", "pg-b", "pg-c"] {
        assert!(ran.out.contains(&format!("I am {member}")), "{}", ran.out);
    }
    assert_eq!(*noted.lock().unwrap(), ["GET /explain?only=self"; 3]);
}

/// Starts a server that gives the listed response for each method and path, and 404 otherwise. By default it passes any identity check.
async fn stub(answers: &'static [(&'static str, u16, &'static str)]) -> String {
    noting_stub(answers, Arc::default()).await
}

/// Like [`stub`], and records all requests except identity checks.
async fn noting_stub(
    answers: &'static [(&'static str, u16, &'static str)],
    noted: Arc<Mutex<Vec<String>>>,
) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/patroni", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = String::new();
            while !request.contains("\r\n\r\n") {
                let mut buffer = [0; 4096];
                match stream.read(&mut buffer).await {
                    Ok(count) if count > 0 => {
                        request.push_str(&String::from_utf8_lossy(&buffer[..count]))
                    }
                    _ => break,
                }
            }
            let asked = request.split(" HTTP/").next().unwrap_or_default();
            let is_introduction = asked == "GET /patroni";
            if !is_introduction {
                noted.lock().unwrap().push(asked.to_owned());
            }
            let unlisted = if is_introduction {
                (200, "{}")
            } else {
                (404, "not there")
            };
            let (status, body) = answers
                .iter()
                .find(|(line, ..)| *line == asked)
                .map_or(unlisted, |(_, status, body)| (*status, *body));
            let answer = format!(
                "HTTP/1.1 {status} x\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            );
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    url
}

const WILLING: &[(&str, u16, &str)] = &[
    ("POST /reload", 202, "reload scheduled"),
    ("POST /restart", 200, "restarted successfully"),
    ("DELETE /restart", 200, "scheduled restart deleted"),
    ("POST /reinitialize", 200, "reinitialize started"),
    (
        "POST /switchover",
        200,
        "Successfully switched over to \"pg-b\"",
    ),
    (
        "POST /failover",
        200,
        "Successfully failed over to \"pg-b\"",
    ),
    ("DELETE /switchover", 200, "scheduled switchover deleted"),
    ("PATCH /config", 200, "{}"),
    ("POST /config", 200, "{}"),
    (
        "GET /patroni",
        200,
        r#"{"server_version": 170002, "patroni": {"version": "4.1.5"}}"#,
    ),
];

const UNWILLING: &[(&str, u16, &str)] = &[
    (
        "POST /reload",
        503,
        "The node is busy or shutting down and did not answer",
    ),
    ("POST /restart", 503, "restart conditions are not satisfied"),
    ("DELETE /restart", 500, "no"),
    (
        "POST /reinitialize",
        503,
        "restarting after failure already in progress",
    ),
    (
        "POST /switchover",
        412,
        "switchover is not possible: no good candidates have been found",
    ),
    (
        "POST /failover",
        503,
        "Failover status unknown after 20 seconds; operation may still be in progress",
    ),
    ("DELETE /switchover", 404, "no switchover is scheduled"),
    ("PATCH /config", 401, "no auth header received"),
    ("GET /patroni", 200, "{}"),
];

/// Command lines, each with the user's answers to its prompts.
const DIALOGUES: &[(&str, &str)] = &[
    ("list -e", ""),
    ("topology", ""),
    ("explain -f tsv", ""),
    ("dsn -m pg-b", ""),
    ("dsn -m nobody", ""),
    ("dsn -r leader -m pg-b", ""),
    ("query", ""),
    ("query -c x -f y", ""),
    ("version demo", ""),
    ("version demo pg-c", ""),
    ("history", ""),
    ("show-config", ""),
    ("reload demo --force", ""),
    ("reload demo pg-c", "y\n"),
    ("reload demo pg-c pg-d", "y\n"),
    ("restart demo pg-b --force", ""),
    ("restart demo pg-b pg-c", "now\ny\n17.2\n"),
    ("restart demo pg-b", "2030-05-01T02:00+00:00\ny\n\n"),
    ("restart demo --pending --force", ""),
    (
        "restart demo --pending --scheduled 2030-05-01T02:00+00:00",
        "n\n",
    ),
    (
        "restart demo pg-b --scheduled 2030-05-01T02:00+00:00 --force",
        "",
    ),
    ("reinit demo", "pg-b\ny\nn\n"),
    ("reinit demo", "pg-a\n"),
    ("reinit demo pg-c --force --from-leader", ""),
    ("switchover", "\npg-b\nnow\ny\n"),
    ("switchover", "\n\n2030-05-01T02:00+00:00\ny\n"),
    ("switchover --candidate pg-b --force", ""),
    ("failover", "pg-b\ny\n"),
    ("failover --candidate pg-b --force", ""),
    ("flush demo restart --force", ""),
    ("flush demo restart", "n\n"),
    ("flush demo switchover", ""),
    ("pause", ""),
    ("resume", ""),
    ("edit-config -s ttl=20 -p work_mem=8MB", "y\n"),
    ("edit-config -s ttl=20 --quiet --force", ""),
    ("edit-config -s ttl", ""),
    ("demote-cluster", ""),
    ("demote-cluster --host elsewhere", "n\n"),
    ("promote-cluster", ""),
    ("remove demo", "demo\nYes I am aware\npg-a\n"),
];

/// Docker and clouds reuse addresses, so a member of another cluster may answer at a member's address.
#[tokio::test]
async fn a_member_of_another_cluster_is_asked_who_it_is_and_told_nothing() {
    const OURS: &[(&str, u16, &str)] =
        &[("GET /patroni", 200, r#"{"patroni": {"scope": "demo"}}"#)];
    const THEIRS: &[(&str, u16, &str)] =
        &[("GET /patroni", 200, r#"{"patroni": {"scope": "other"}}"#)];
    for (answers, is_told) in [(OURS, true), (THEIRS, false)] {
        let told = Arc::new(Mutex::new(Vec::new()));
        let url = noting_stub(answers, told.clone()).await;
        for line in [
            "reload demo pg-b --force",
            "restart demo pg-b --force",
            "reinit demo pg-b --force",
            "switchover --candidate pg-b --force",
            "explain",
        ] {
            let mut data = plain();
            for member in data.members.values_mut() {
                member.api_url = Some(url.clone());
            }
            let ran = run_with(&FixedStore::new(data), line, "").await;
            let told = std::mem::take(&mut *told.lock().unwrap());
            assert_eq!(
                !told.is_empty(),
                is_told,
                "{line}: {told:?}: {}{}",
                ran.out,
                ran.err
            );
        }
    }
}

/// Replaces current times and the stub's address with fixed placeholders.
fn without_now(text: &str, url: &str) -> String {
    let authority = url
        .trim_start_matches("http://")
        .trim_end_matches("/patroni");
    let text = text.replace(authority, "node:8008");
    let bytes = text.as_bytes();
    let is_date = |at: usize| {
        bytes.len() >= at + 16
            && (at..at + 10).all(|i| match i - at {
                4 | 7 => bytes[i] == b'-',
                _ => bytes[i].is_ascii_digit(),
            })
            && matches!(bytes[at + 10], b' ' | b'T')
            && bytes[at + 11].is_ascii_digit()
            && !text[at..].starts_with("2030")
    };
    let (mut out, mut at) = (String::new(), 0);
    while at < bytes.len() {
        if text.is_char_boundary(at) && is_date(at) {
            out.push_str("<now>");
            at += 11;
            while at < bytes.len() && (bytes[at].is_ascii_digit() || b":.".contains(&bytes[at])) {
                at += 1;
            }
        } else {
            let next = text[at..].chars().next().unwrap();
            out.push(next);
            at += next.len_utf8();
        }
    }
    out
}

/// Runs all dialogues, each on a fresh cluster whose nodes give these responses.
async fn transcript(answers: &'static [(&'static str, u16, &'static str)], strict: bool) -> String {
    let url = stub(answers).await;
    let mut out = String::new();
    for (line, input) in DIALOGUES {
        let mut data = plain();
        for member in data.members.values_mut() {
            member.api_url = Some(url.clone());
        }
        let b = data.members.get_mut(&name("pg-b")).unwrap();
        b.pending_restart = Some(std::collections::BTreeMap::default());
        b.scheduled_restart =
            serde_json::from_str(r#"{"schedule": "2030-01-01T00:00:00+00:00"}"#).ok();
        data.failover = Some(FailoverRequest {
            revision: Revision(2),
            leader: Some(name("pg-a")),
            candidate: None,
            scheduled_at: Some(Schedule::At(WallTime(1_903_831_200_000))),
            site: None,
        });
        let store = FixedStore::new(data);
        let options = if strict { "--strict-exit " } else { "" };
        let ran = run_with(&store, &format!("{options}{line}"), input).await;
        let written: Vec<String> = store
            .written
            .lock()
            .unwrap()
            .iter()
            .map(|(document, text, _)| format!("written: {document:?} {text}\n"))
            .collect();
        out.push_str(&format!("$ patronictl {options}{line}\n"));
        for answer in input.lines() {
            out.push_str(&format!("< {answer}\n"));
        }
        out.push_str(&ran.out);
        if !ran.out.is_empty() && !ran.out.ends_with('\n') {
            out.push('\n');
        }
        for complaint in ran.err.lines() {
            out.push_str(&format!("! {complaint}\n"));
        }
        out.push_str(&written.concat());
        out.push_str(&format!("= {}\n\n", ran.code));
    }
    // The table has its own test.
    let begin = out.rfind("+ Cluster: demo").unwrap();
    let rest = &out[begin..];
    let end = rest.find("Please confirm").unwrap();
    let table = rest[..end].to_owned();
    let out = out.replace(&format!("Howdah {VERSION}"), "Howdah <version>");
    without_now(&out.replace(&table, "<members>\n"), &url)
}

#[tokio::test]
async fn what_commands_say_when_nodes_do_as_asked() {
    insta::assert_snapshot!("willing", transcript(WILLING, false).await);
}

#[tokio::test]
async fn what_commands_say_when_nodes_refuse() {
    let refused = transcript(UNWILLING, true).await;
    let lenient = transcript(UNWILLING, false).await;
    insta::assert_snapshot!("unwilling", refused);
    // The texts are the same. Only the exit status shows a script the difference.
    let statuses = |text: &str| text.matches("\n= 1\n").count();
    assert!(statuses(&refused) >= statuses(&lenient) + 12, "{refused}");
    let unstrict = |text: &str| {
        text.replace("--strict-exit ", "")
            .replace("\n= 1\n", "\n= 0\n")
    };
    assert_eq!(unstrict(&refused), unstrict(&lenient));
}

#[tokio::test]
async fn a_variable_makes_the_exit_status_strict() {
    let url = stub(UNWILLING).await;
    let mut data = plain();
    for member in data.members.values_mut() {
        member.api_url = Some(url.clone());
    }
    let store = FixedStore::new(data);
    for (value, code) in [("1", 1), ("off", 0), ("", 0)] {
        let variables = [
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_ETCD3_HOSTS", "localhost:2379"),
            ("PATRONICTL_STRICT_EXIT", value),
        ];
        let ran = run_in(&variables, &store, "reload demo --force", "").await;
        assert_eq!(ran.code, code, "{value:?}");
    }
}

/// Runs `pause --wait` or `resume --wait`. pg-a complies and pg-c has gone. pg-b does not comply, and updates its document only if it is alive.
async fn wait_for_members(command: &str, is_paused: bool, is_alive: bool) -> (u8, String) {
    let url = stub(WILLING).await;
    let config = format!(r#"{{"loop_wait": 1, "pause": {is_paused}}}"#);
    let mut data = cluster(&config, &[("pg-a", A), ("pg-b", B), ("pg-c", C)]);
    for member in data.members.values_mut() {
        member.api_url = Some(url.clone());
        member.pause = is_paused != (member.name.as_str() == "pg-a");
    }
    let store = FixedStore::new(data);
    let (out, err) = (CapturedOutput::default(), CapturedOutput::default());
    let line = format!("--strict-exit {command} --wait");
    let outputs = (&out, &err);
    let waiting = run_on(&VARIABLES, &store, &line, "", outputs, false);
    let writing = async {
        while !out.text().contains("waiting until") {
            tokio::task::yield_now().await;
        }
        if is_alive {
            let mut cluster = store.cluster.lock().unwrap();
            let member = cluster.members.get_mut(&name("pg-b")).unwrap();
            member.xlog_location = None;
        }
    };
    let writing = tokio::time::timeout(Duration::from_secs(20), writing);
    let (code, written) = tokio::join!(waiting, writing);
    written.unwrap();
    (code, out.text())
}

#[tokio::test]
async fn work_for_the_leader_outwaits_an_election_in_the_store_and_a_listing_does_not() {
    use std::sync::atomic::Ordering::SeqCst;
    let url = stub(&[("POST /keep_backup", 200, "")]).await;
    let run = async |line: &str, failures: usize| {
        let mut data = plain();
        for member in data.members.values_mut() {
            member.api_url = Some(url.clone());
        }
        let store = FixedStore::new(data);
        store.failing_loads.store(failures, SeqCst);
        run_with(&store, line, "").await
    };
    assert_eq!(run("backup keep x", 5).await.code, 0);
    for (line, failures) in [("backup keep x", 6), ("list", 1)] {
        let ran = run(line, failures).await;
        assert_eq!(ran.code, 1, "{line}");
        assert!(ran.err.contains("unplugged"), "{}", ran.err);
    }
}

#[tokio::test]
async fn options_are_taken_as_patronis_command_line_takes_them() {
    let store = FixedStore::new(plain());
    // The last occurrence of an option wins, both before and after the command.
    let line = "-k -k -d ldap://x -d etcd3://localhost list -f json -f tsv";
    let ran = run_with(&store, line, "").await;
    assert!(ran.out.starts_with("Cluster\tMember\t"), "{}", ran.err);
    // Options that may be repeated accumulate.
    let line = "edit-config -s ttl=40 -s loop_wait=5 -p work_mem=8MB -p max_connections=50 --force --force";
    let ran = run_with(&store, line, "").await;
    assert_eq!(ran.code, 0, "{}", ran.err);
    let (_, value, _) = store.written.lock().unwrap().pop().unwrap();
    let want = r#"{"ttl":40,"loop_wait":5,"postgresql":{"parameters":{"work_mem":"8MB","max_connections":50}}}"#;
    assert_eq!(value, want);
    // A value may begin with a hyphen.
    let line = "query -c --comment -m nobody --delimiter -|-";
    let ran = run_with(&store, line, "").await;
    let want = "-|-No connection to member nobody is available\n";
    assert!(ran.out.ends_with(want), "{}{}", ran.out, ran.err);
}

#[tokio::test]
async fn the_options_of_every_command() {
    let store = FixedStore::new(plain());
    let main = run_with(&store, "--help", "").await;
    let mut all = main.out.clone();
    for command in super::help::program().get_subcommands() {
        let command = command.get_name();
        let help = run_with(&store, &format!("{command} --help"), "").await;
        assert_eq!(help.code, 0, "{command}");
        all.push_str(&format!("\n===== {command}\n{}", help.out));
    }
    assert!(all.matches("=====").count() >= 22, "{all}");
    insta::assert_snapshot!("help", all);
}

#[tokio::test]
async fn shells_and_readers_are_told_of_every_command() {
    let store = FixedStore::new(plain());
    for shell in ["bash", "zsh", "fish"] {
        let ran = run_with(&store, &format!("completions {shell}"), "").await;
        assert_eq!(ran.code, 0, "{}", ran.err);
        for word in ["patronictl", "switchover", "candidate", "edit-config"] {
            assert!(ran.out.contains(word), "{shell}: {word}");
        }
    }
    let page = run_with(&store, "man", "").await.out;
    assert!(
        page.contains(".TH patronictl 1") && page.contains("switchover"),
        "{page}"
    );
    let page = run_with(&store, "man switchover", "").await.out;
    assert!(
        page.contains("candidate") && page.contains(".SH OPTIONS"),
        "{page}"
    );
    let ran = run_with(&store, "man frobnicate", "").await;
    assert_eq!(
        (ran.code, ran.err.as_str()),
        (1, "Error: there is no command frobnicate\n")
    );
    // The script is valid bash syntax.
    let script = run_with(&store, "completions bash", "").await.out;
    let mut bash = std::process::Command::new("bash")
        .arg("-n")
        .stdin(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    bash.stdin
        .take()
        .unwrap()
        .write_all(script.as_bytes())
        .unwrap();
    assert!(bash.wait().unwrap().success());
}

#[tokio::test]
async fn a_member_that_cannot_be_asked_is_shown_with_the_cause() {
    let mut data = plain();
    let refusal = &[("GET /explain?only=self", 403, "client certificate required")];
    data.members.get_mut(&name("pg-b")).unwrap().api_url = Some(stub(refusal).await);
    let ran = run_with(&FixedStore::new(data), "explain -f tsv", "").await;
    assert!(
        ran.out
            .contains("; patronictl cannot ask it: status 403: client certificate required\t"),
        "{}",
        ran.out
    );
}
