//! The cluster under test: three members with small disks and three etcd servers, and the queries that the run makes of them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use howdah_support::clock;
use serde_json::{Value, json};
use testkit::judge::Rows;
use testkit::members::Member as _;
use testkit::recorder::Addresses;

use crate::client;
use crate::cluster::{Cluster, Node, Store};
use crate::docker::{Container, Lab, docker, image};
use crate::plan::Mode;

const MEMBERS: usize = 3;

/// The number of inodes of a member's disk.
pub(crate) const INODES: usize = 10_000;
/// If the cluster is not healthy after this time, members whose logs ask for a reinitialization get one.
const ASSIST_AFTER: Duration = Duration::from_secs(10);
/// How long a switchover may leave the cluster without a leader.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Field {
    has_members_lease: AtomicBool,
    pub(crate) cluster: Cluster,
    /// A container that mounts every member's disk, so that the disk survives while its member is stopped.
    pub(crate) disks: Container,
    pub(crate) addresses: Addresses,
}

impl Field {
    /// Starts the cluster, with disks sized for a run of `minutes`.
    pub(crate) fn start(minutes: f64) -> Field {
        let mut cluster = Cluster::start_without_waiting("chaos", Store::Etcd, 0, &[]);
        let lab = &cluster.lab;
        // The disks are in memory, so they can be filled quickly. Longer runs need more space: they write more rows, and each failover leaves a WAL
        // segment of its timeline behind until enough later segments have been filled.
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
                    // Both are much shorter than by default, so that a false failover is more likely to show.
                    "PATRONI_PRIMARY_ANSWER_TIMEOUT=8",
                    "PATRONI_PRIMARY_START_TIMEOUT=12",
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
        primary.sql(testkit::recorder::CREATE_TABLE).unwrap();
        field
    }

    /// Looks up the members' addresses again. A container may have a different one after a restart.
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

    /// Returns the leader, waiting for one if necessary. A leader may notice its full disk only after the round, and switch over then.
    pub(crate) fn present_leader(&self) -> Result<&Node, String> {
        let end = clock::now() + SWITCHOVER_TIMEOUT;
        loop {
            match self.leader() {
                Some(leader) => return Ok(leader),
                None if clock::now() > end => return Err("nobody leads".to_owned()),
                None => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    }

    /// Describes why the cluster is not healthy for this mode. Returns `None` if it is healthy.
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
            if self
                .get(member, "/replica")
                .is_none_or(|(status, _)| status != 200)
            {
                return Some(format!("{name} does not serve: {status}"));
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

    /// Reinitializes members whose logs ask for it, in the only case where they may need an operator. With asynchronous replication, a leader can die
    /// before any member learns of its new timeline. The next leader then opens a timeline with the same number, and `pg_rewind` cannot tell the two
    /// apart.
    fn assist(&self, mode: Mode) {
        if !matches!(mode, Mode::Asynchronous) {
            return;
        }
        for node in &self.cluster.nodes {
            let logs = node.container.logs();
            // Only the last such line counts, so a request that was served in an earlier round is ignored.
            let last = logs.lines().rfind(|line| {
                line.contains("reinitialize this member") || line.contains("reinitializing from")
            });
            if last.is_some_and(|line| line.contains("both opened timeline")) {
                println!("         {}: reinitialized, as its log asks", node.name());
                node.post("/reinitialize", "{}");
            }
        }
    }

    /// Waits until the cluster is healthy. Returns how long that took, or the problem that remained after `limit`.
    pub(crate) fn heals(&self, mode: Mode, limit: Duration) -> Result<Duration, String> {
        let begin = clock::now();
        let mut assisted = false;
        loop {
            let Some(serving_problem) = self.serving_problem(mode) else {
                return Ok(clock::now().since(begin));
            };
            if !assisted && clock::now().since(begin) > ASSIST_AFTER {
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
        // Every second series of asynchronous rounds enables the members' lease.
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

    /// Asks a leader for a switchover to any member. The answer is ignored, because another fault may leave no candidate.
    pub(crate) fn request_switchover(&self, leader: &str) {
        let member = self
            .cluster
            .nodes
            .iter()
            .position(|node| node.name() == leader);
        let address = self.addresses.lock().unwrap()[member.expect("a member")];
        let body = json!({"leader": leader}).to_string();
        std::thread::spawn(move || {
            client::http_as_superuser(
                testkit::containers::cluster::SUPERUSER,
                address,
                "POST",
                "/switchover",
                &body,
            )
        });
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
        &format!("o=size={megabytes}m,nr_inodes={INODES},mode=1777"),
        &format!("{}-disk{number}", lab.network()),
    ])
}
