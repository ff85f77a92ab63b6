//! Three members with small disks over three etcd servers, and what can be asked of them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah::clock;
use serde_json::{Value, json};

use crate::client;
use crate::cluster::{Cluster, Node, Store};
use crate::docker::{Container, Lab, docker, image};
use crate::judge::Rows;
use crate::plan::Mode;
use crate::recorder::Addresses;

const MEMBERS: usize = 3;
/// A member that has not healed by itself until then is helped where it asks for it.
const PATIENT: Duration = Duration::from_secs(10);
/// How long a planned hand-over may leave the cluster without a leader.
const HAND_OVER: Duration = Duration::from_secs(10);

pub(crate) struct Field {
    has_members_lease: AtomicBool,
    pub(crate) cluster: Cluster,
    /// Holds every member's disk, also while the member does not run.
    pub(crate) disks: Container,
    pub(crate) addresses: Addresses,
}

impl Field {
    /// Starts everything, for a run of so many minutes.
    pub(crate) fn start(minutes: f64) -> Field {
        let mut cluster = Cluster::start_without_waiting("chaos", Store::Etcd, 0, &[]);
        let lab = &cluster.lab;
        // In memory, and therefore quickly filled. Longer runs write more rows, and each failover leaves a WAL file of its timeline behind
        // until that many have been filled since.
        let size = 700 + (minutes * 20.0) as usize;
        let volumes: Vec<String> = (1..=MEMBERS)
            .map(|number| memory_volume(lab, number, size))
            .collect();
        let mut options = vec![
            "--user".to_owned(),
            "0".to_owned(),
            "--no-healthcheck".to_owned(),
        ];
        for (number, volume) in volumes.iter().enumerate() {
            options.extend([
                "-v".to_owned(),
                format!("{volume}:/disks/node{}", number + 1),
            ]);
        }
        let options: Vec<&str> = options.iter().map(String::as_str).collect();
        let disks = lab.run("disks", &image(), &options, &["sleep", "infinity"]);
        for (number, volume) in (1..).zip(&volumes) {
            let mut settings = cluster.settings(number, MEMBERS);
            settings.extend(
                [
                    "PATRONI_POSTGRESQL_USE_PG_REWIND=true",
                    "PATRONI_POSTGRESQL_PARAMETERS_MIN_WAL_SIZE=48MB",
                    "PATRONI_POSTGRESQL_PARAMETERS_MAX_WAL_SIZE=128MB",
                    "PATRONI_POSTGRESQL_PARAMETERS_WAL_KEEP_SIZE=16MB",
                ]
                .map(str::to_owned),
            );
            let mount = format!("{volume}:/var/lib/postgresql");
            let node = cluster.run_member(number, &settings, &["-v", &mount]);
            cluster.nodes.push(node);
        }
        cluster.await_healthy();
        let field = Field {
            has_members_lease: AtomicBool::new(false),
            cluster,
            disks,
            addresses: Arc::new(Mutex::new(Vec::new())),
        };
        field.find_addresses();
        let primary = field.leader().expect("a healthy cluster has a leader");
        primary
            .sql("create table chaos (id bigint primary key, node text)")
            .unwrap();
        field
    }

    /// A container has another address after a start.
    pub(crate) fn find_addresses(&self) {
        let nodes = self.cluster.nodes.iter();
        let found: Vec<_> = nodes
            .map(|node| node.container.ip().unwrap_or([127, 0, 0, 2].into()))
            .collect();
        *self.addresses.lock().unwrap() = found;
    }

    fn get(&self, member: usize, path: &str) -> Option<(u16, Value)> {
        let address = self.addresses.lock().unwrap()[member];
        let (status, body) = client::http(address, "GET", path, "")?;
        Some((status, serde_json::from_str(&body).unwrap_or_default()))
    }

    fn leads(&self, member: usize) -> bool {
        self.get(member, "/primary")
            .is_some_and(|(status, _)| status == 200)
    }

    pub(crate) fn leader(&self) -> Option<&Node> {
        let member = (0..MEMBERS).find(|member| self.leads(*member))?;
        Some(&self.cluster.nodes[member])
    }

    /// The leader, or the next one: who finds only after a round that its disk was full hands over then.
    pub(crate) fn present_leader(&self) -> Result<&Node, String> {
        let end = clock::now() + HAND_OVER;
        loop {
            match self.leader() {
                Some(leader) => return Ok(leader),
                None if clock::now() > end => return Err("nobody leads".to_owned()),
                None => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    }

    /// What keeps the cluster from being as it should be in this mode; `None` when it is well.
    pub(crate) fn serving_problem(&self, mode: Mode) -> Option<String> {
        let leaders: Vec<usize> = (0..MEMBERS).filter(|member| self.leads(*member)).collect();
        let [leader] = leaders[..] else {
            return Some(format!("{} leaders", leaders.len()));
        };
        for member in (0..MEMBERS).filter(|member| *member != leader) {
            let name = self.cluster.nodes[member].name();
            let Some((_, status)) = self.get(member, "/patroni") else {
                return Some(format!("{name} does not answer"));
            };
            if status["replication_state"] != "streaming" {
                return Some(format!("{name} does not stream: {status}"));
            }
        }
        let (_, view) = self.get(leader, "/cluster")?;
        let on_duty = |role: &str| {
            let members = view["members"].as_array().into_iter().flatten();
            members.filter(|member| member["role"] == role).count()
        };
        let duties = (on_duty("sync_standby"), on_duty("quorum_standby"));
        let wanted = match mode {
            Mode::Priority => (1, 0),
            Mode::Quorum => (0, 2),
            Mode::Asynchronous => (0, 0),
        };
        (duties != wanted)
            .then(|| format!("synchronous standbys are {duties:?} instead of {wanted:?}: {view}"))
    }

    /// Does for the members what they ask of their operator, in the one case in which they may. Without synchronous replication a leader can
    /// be gone before anybody has heard of the timeline that it opened; the next one opens another of the same number, and pg_rewind cannot
    /// tell them apart.
    fn assist(&self, mode: Mode) {
        if !matches!(mode, Mode::Asynchronous) {
            return;
        }
        for node in &self.cluster.nodes {
            let logs = node.container.logs();
            // One that was heard in an earlier round does not count.
            let last = logs.lines().rfind(|line| {
                line.contains("reinitialize this member") || line.contains("reinitializing from")
            });
            if last.is_some_and(|line| line.contains("both opened timeline")) {
                println!("         {}: reinitialized, as its log asks", node.name());
                node.post("/reinitialize", "{}");
            }
        }
    }

    /// Waits until the cluster is well; how long that took, or what was still wrong at the end.
    pub(crate) fn heals(&self, mode: Mode, limit: Duration) -> Result<Duration, String> {
        let begin = clock::now();
        let mut assisted = false;
        loop {
            let Some(serving_problem) = self.serving_problem(mode) else {
                return Ok(clock::now().since(begin));
            };
            if !assisted && clock::now().since(begin) > PATIENT {
                assisted = true;
                self.assist(mode);
            }
            if clock::now().since(begin) > limit {
                return Err(format!(
                    "not well after {} s: {serving_problem}",
                    limit.as_secs()
                ));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    pub(crate) fn change_mode(&self, mode: Mode) -> Result<(), String> {
        let leader = self.present_leader()?;
        // Every other stretch of asynchronous rounds has the members' lease.
        let toggle = mode == Mode::Asynchronous;
        let has_lease = self.has_members_lease.fetch_xor(toggle, Ordering::Relaxed) ^ toggle;
        let timeout = if has_lease { 5000 } else { 0 };
        let wish = json!({"synchronous_mode": mode.setting(), "silence_failover_timeout": timeout});
        let wish = wish.to_string();
        match leader.patch("/config", &wish) {
            (200, _) => Ok(()),
            (status, answer) => Err(format!("PATCH /config: {status} {answer}")),
        }
    }

    pub(crate) fn rows(&self, node: &Node) -> Result<Rows, String> {
        let answer = node.sql(Rows::QUERY);
        Ok(Rows::read(
            &answer.map_err(|error| format!("{}: {error}", node.name()))?,
        ))
    }

    pub(crate) fn containers(&self) -> impl Iterator<Item = &Container> {
        let members = self.cluster.nodes.iter().map(|node| &node.container);
        members.chain(&self.cluster.servers)
    }
}

fn memory_volume(lab: &Lab, number: usize, megabytes: usize) -> String {
    let run = docker(&[
        "network",
        "inspect",
        "-f",
        "{{index .Labels \"howdah.test\"}}",
        lab.network(),
    ]);
    docker(&[
        "volume",
        "create",
        "--label",
        &format!("howdah.test={run}"),
        "--opt",
        "type=tmpfs",
        "--opt",
        "device=tmpfs",
        "--opt",
        &format!("o=size={megabytes}m,mode=1777"),
        &format!("{}-disk{number}", lab.network()),
    ])
}
