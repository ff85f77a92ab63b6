//! Clusters of real daemons on loopback, with the embedded store by default.
//!
//! PostgreSQL refuses to run as root, so the daemons run as `postgres` when the tests run as root. All files of a cluster are below one temporary
//! directory. Cleanup finds the cluster's processes by that directory.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::ops::Deref;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::etcd::{Etcd, Wire};
use super::template;
use crate::http::{self, Response};
use crate::members::{Member, Members as _};
use crate::port::free_port;
pub use crate::wait::wait_until;

/// The directory of PostgreSQL's programs.
pub const PROGRAMS: &str = "/usr/lib/postgresql/15/bin";

/// The timeout for any wait whose duration the test does not measure.
pub const TIMEOUT: Duration = Duration::from_secs(45);

/// The `ttl` after [`short_lease`]. It keeps the rule `loop_wait + 2 * retry_timeout <= ttl`.
pub const TTL: Duration = Duration::from_secs(5);
/// The `ttl` of all other clusters. A busy machine does not cost their leader its lease.
pub const LONG_TTL: Duration = Duration::from_secs(20);

thread_local! {
    static TTL_OF_TEST: Cell<Duration> = const { Cell::new(LONG_TTL) };
}

/// Gives this test's clusters the short [`TTL`]. It is for tests that wait for a key to expire, or for a limit that depends on `ttl`.
pub fn short_lease() {
    TTL_OF_TEST.set(TTL);
}

fn initial_settings() -> String {
    let ttl = TTL_OF_TEST.get().as_secs();
    format!(
        "{{ttl: {ttl}, loop_wait: 1, retry_timeout: 2, maximum_lag_on_failover: 1048576, postgresql: {{use_pg_rewind: true}}}}"
    )
}

/// The user and group ID of `postgres`, if this process runs as root.
pub fn database_user() -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let users = fs::read_to_string("/etc/passwd").unwrap();
    let line = users
        .lines()
        .find(|line| line.starts_with("postgres:"))
        .expect("there is a user postgres");
    let fields: Vec<&str> = line.split(':').collect();
    Some((fields[2].parse().unwrap(), fields[3].parse().unwrap()))
}

/// Makes the user that the daemons run as the owner of `path`.
pub fn give(path: &Path) {
    if let Some((uid, gid)) = database_user() {
        std::os::unix::fs::chown(path, Some(uid), Some(gid)).unwrap();
    }
}

pub fn as_database_user(command: &mut Command) -> &mut Command {
    if let Some((uid, gid)) = database_user() {
        command.uid(uid).gid(gid);
    }
    command
}

/// One member: its ports and directories, and its daemon while it runs.
pub struct Node {
    pub name: String,
    pub dir: PathBuf,
    pub port: u16,
    pub rest: u16,
    pub raft: u16,
    pub environment: BTreeMap<String, String>,
    /// A configuration file to use in addition to the variables.
    pub file: Option<PathBuf>,
    /// A command line to run instead of the default one. It gets only `environment`, without the defaults from `variables`.
    pub program: Option<Vec<PathBuf>>,
    /// The program that copies a template in the place of initdb.
    initdb: Option<PathBuf>,
    daemon: Option<Child>,
}

impl Node {
    fn new(number: usize, root: &Path) -> Node {
        let name = format!("n{number}");
        let dir = root.join(&name);
        fs::create_dir(&dir).unwrap();
        give(&dir);
        Node {
            name,
            dir,
            port: free_port(),
            rest: free_port(),
            raft: free_port(),
            environment: BTreeMap::new(),
            file: None,
            program: None,
            initdb: template::initdb(Path::new(PROGRAMS), root),
            daemon: None,
        }
    }

    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// The environment variables that the daemon is started with, as a user would set them.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let local = |port: u16| format!("127.0.0.1:{port}");
        let dir = self.dir.display();
        let mut variables: BTreeMap<String, String> = [
            ("SCOPE", "demo".to_owned()),
            ("NAME", self.name.clone()),
            ("POSTGRESQL_DATA_DIR", format!("{dir}/data")),
            ("POSTGRESQL_BIN_DIR", PROGRAMS.to_owned()),
            ("POSTGRESQL_LISTEN", local(self.port)),
            ("POSTGRESQL_CONNECT_ADDRESS", local(self.port)),
            ("POSTGRESQL_PGPASS", format!("{dir}/pgpass")),
            (
                "POSTGRESQL_LOCAL_PARAMETERS",
                format!("{{unix_socket_directories: '{dir}', fsync: 'off', shared_buffers: 16MB}}"),
            ),
            ("RESTAPI_LISTEN", local(self.rest)),
            ("RESTAPI_CONNECT_ADDRESS", local(self.rest)),
            ("RAFT_DATA_DIR", dir.to_string()),
            ("RAFT_SELF_ADDR", local(self.raft)),
            ("RAFT_PASSWORD", "raft".to_owned()),
            ("SUPERUSER_PASSWORD", "super".to_owned()),
            ("REPLICATION_PASSWORD", "replication".to_owned()),
            ("BOOTSTRAP_DCS", initial_settings()),
        ]
        .into_iter()
        .map(|(name, value)| (format!("PATRONI_{name}"), value))
        .collect();
        if let Some(initdb) = &self.initdb
            && !self.environment.contains_key("PATRONI_POSTGRESQL_BIN_DIR")
        {
            let name = "PATRONI_POSTGRESQL_BIN_INITDB".to_owned();
            variables.insert(name, initdb.display().to_string());
        }
        variables.extend(self.environment.clone());
        if variables.contains_key("PATRONI_ETCD3_PROXY") {
            variables.retain(|name, _| !name.starts_with("PATRONI_RAFT_"));
        }
        variables
    }

    pub fn start(&mut self) {
        assert!(self.daemon.is_none(), "{} is already started", self.name);
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_path())
            .unwrap();
        let (program, variables) = match &self.program {
            Some(program) => (program.clone(), self.environment.clone()),
            None => {
                let howdah = crate::program();
                let program = std::iter::once(howdah).chain(self.file.clone());
                (program.collect(), self.variables())
            }
        };
        let mut command = Command::new(&program[0]);
        command
            .args(&program[1..])
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .envs(variables)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .current_dir(&self.dir);
        self.daemon = Some(as_database_user(&mut command).spawn().unwrap());
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn pid(&self) -> Pid {
        let daemon = self.daemon.as_ref().expect("the daemon runs");
        Pid::from_child(daemon)
    }

    /// Signals the process that was started: the agent itself, or its init.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    /// The agent process of a member that runs under init.
    pub fn guarded_agent(&self) -> Pid {
        self.find_guarded_agent().expect("init has an agent")
    }

    pub fn find_guarded_agent(&self) -> Option<Pid> {
        self.child_that(|words| words.get(1) != Some(&"router"))
    }

    /// The child of init that was started with the subcommand `word`.
    pub fn child(&self, word: &str) -> Option<Pid> {
        self.child_that(|words| words.get(1) == Some(&word))
    }

    fn child_that(&self, is_wanted: impl Fn(&[&str]) -> bool) -> Option<Pid> {
        let init = self.pid().as_raw_nonzero().get();
        let children = fs::read_to_string(format!("/proc/{init}/task/{init}/children")).unwrap();
        let found = children
            .split_whitespace()
            .filter_map(|pid| pid.parse().ok())
            .find(|pid: &i32| {
                let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                let words: Vec<&str> = line.trim_end_matches('\0').split('\0').collect();
                words[0].ends_with("howdah") && is_wanted(&words)
            });
        Pid::from_raw(found?)
    }

    pub fn postmaster(&self) -> Option<Pid> {
        let file = fs::read_to_string(self.data().join("postmaster.pid")).ok()?;
        let pid = file.lines().next()?.trim().parse().ok()?;
        fs::exists(format!("/proc/{pid}")).ok()?.then_some(())?;
        Pid::from_raw(pid)
    }

    /// PostgreSQL's processes of this kind. A backend has the word `startup` later in its title, while its client connects.
    pub fn server_processes(&self, word: &str) -> Vec<Pid> {
        let Some(postmaster) = self.postmaster() else {
            return Vec::new();
        };
        let parent = postmaster.as_raw_nonzero().get();
        let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"));
        let children = children.unwrap_or_default();
        let is_selected = |pid: &i32| {
            let title = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            title.contains(&format!(": {word}"))
        };
        let pids = children
            .split_whitespace()
            .filter_map(|pid| pid.parse().ok());
        pids.filter(is_selected).filter_map(Pid::from_raw).collect()
    }

    /// Waits for the daemon to exit, without signalling it.
    #[track_caller]
    pub fn ended(&mut self, limit: Duration) -> ExitStatus {
        let name = self.name.clone();
        let daemon = self.daemon.as_mut().expect("the daemon was started");
        wait_until(&format!("{name} ends"), limit, || {
            daemon.try_wait().unwrap().is_some()
        });
        let status = daemon.wait().unwrap();
        self.daemon = None;
        status
    }

    /// Whether the daemon has exited. [`Node::ended`] returns its exit status.
    pub fn has_ended(&mut self) -> bool {
        let daemon = self.daemon.as_mut();
        daemon.is_some_and(|daemon| daemon.try_wait().unwrap().is_some())
    }

    /// Sends SIGTERM, waits for the daemon to exit, and returns its exit status.
    #[track_caller]
    pub fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.ended(TIMEOUT)
    }

    /// Kills the agent and its init, and leaves PostgreSQL running.
    pub fn kill_howdah(&mut self) {
        // The agent goes first, because it stops PostgreSQL when init dies. A stopped init starts no other agent.
        if (self.daemon.as_mut()).is_some_and(|it| matches!(it.try_wait(), Ok(None))) {
            self.signal(Signal::STOP);
            if let Some(agent) = self.find_guarded_agent() {
                let _ = kill_process(agent, Signal::KILL);
            }
        }
        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }

    /// Kills every process of this node, as if its machine had failed.
    pub fn kill(&mut self) {
        self.kill_howdah();
        // Kill the postmaster first, so that it starts no new processes.
        if let Some(postmaster) = self.postmaster() {
            let _ = kill_process(postmaster, Signal::KILL);
        }
        wait_until("everything of the node is gone", TIMEOUT, || {
            self.signal_all(Signal::KILL) == 0
        });
    }

    /// Signals every process of this node, and returns how many there are.
    pub fn signal_all(&self, signal: Signal) -> usize {
        let dir = fs::canonicalize(&self.dir).unwrap_or(self.dir.clone());
        let everything: Vec<i32> = fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
            .filter(|pid: &i32| {
                fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd.starts_with(&dir))
            })
            .collect();
        for pid in &everything {
            let _ = kill_process(Pid::from_raw(*pid).unwrap(), signal);
        }
        everything.len()
    }

    /// Like `ask`, but with extra header lines. Each line must end in CRLF.
    pub fn ask_with(
        &self,
        headers: &str,
        method: &str,
        path: &str,
        body: &str,
    ) -> Option<Response> {
        // The check before an upgrade starts servers, which takes minutes while many other tests run.
        let patience = Duration::from_secs(if path == "/upgrade" { 240 } else { 60 });
        let address = ([127, 0, 0, 1], self.rest).into();
        http::request(address, patience, headers, method, path, body)
    }

    /// Sends SIGSTOP to PostgreSQL's process of this kind, so that it hangs.
    #[track_caller]
    pub fn freeze(&self, word: &str) -> Pid {
        wait_until(&format!("{} has a {word}", self.name), TIMEOUT, || {
            !self.server_processes(word).is_empty()
        });
        let pid = self.server_processes(word)[0];
        kill_process(pid, Signal::STOP).unwrap();
        pid
    }

    /// Like `sql`, but in `database`.
    pub fn sql_in(&self, database: &str, statement: &str) -> Result<String, String> {
        self.session().run_in(database, statement)
    }

    /// A handle for running SQL on this member, which can be moved to another thread.
    pub fn session(&self) -> Session {
        Session { port: self.port }
    }
}

impl Member for Node {
    const TIMEOUT: Duration = TIMEOUT;

    fn name(&self) -> &str {
        &self.name
    }

    fn ask(&self, method: &str, path: &str, body: &str) -> Option<Response> {
        self.ask_with("", method, path, body)
    }

    fn sql(&self, statement: &str) -> Result<String, String> {
        self.session().run(statement)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn is_expected(&self) -> bool {
        self.daemon.is_some()
    }
}

/// Runs SQL on one member as superuser.
pub struct Session {
    port: u16,
}

impl Session {
    /// Runs `statement` on a new connection. On failure, returns psql's error output.
    pub fn run(&self, statement: &str) -> Result<String, String> {
        self.run_in("postgres", statement)
    }

    /// Like `run`, but in `database`.
    pub fn run_in(&self, database: &str, statement: &str) -> Result<String, String> {
        self.run_with("", database, statement)
    }

    /// Runs `statements`, and leaves the session open and idle until the result is dropped.
    pub fn hold(&self, database: &str, statements: &str) -> impl Drop + use<> {
        struct Held(Child);
        impl Drop for Held {
            fn drop(&mut self) {
                drop(self.0.stdin.take());
                let _ = self.0.wait();
            }
        }
        let mut psql = self.psql(database);
        let mut psql = psql
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        writeln!(
            psql.stdin.as_mut().unwrap(),
            "{statements};\n\\echo is held"
        )
        .unwrap();
        let mut lines =
            std::io::BufRead::lines(std::io::BufReader::new(psql.stdout.as_mut().unwrap()));
        assert!(lines.any(|it| it.unwrap() == "is held"), "{statements}");
        Held(psql)
    }

    fn psql(&self, database: &str) -> Command {
        let mut psql = Command::new(format!("{PROGRAMS}/psql"));
        psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1"])
            .arg(format!(
                "host=127.0.0.1 port={} user=postgres dbname={database} connect_timeout=2",
                self.port
            ))
            .env("PGPASSWORD", "super");
        psql
    }

    /// Like `run_in`, but with `options` as `PGOPTIONS`, which override the database's settings.
    pub fn run_with(
        &self,
        options: &str,
        database: &str,
        statement: &str,
    ) -> Result<String, String> {
        let output = (self.psql(database).args(["-c", statement]))
            .env("PGOPTIONS", options)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
        }
    }
}

/// Members of one scope.
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// Mounted file systems. They are dropped after the members are killed and before the directory is removed.
    pub mounted: Vec<Box<dyn std::any::Any>>,
    _dir: tempfile::TempDir,
}

impl Cluster {
    /// Creates the members and their directories without starting them.
    pub fn prepare(count: usize) -> Cluster {
        let dir = tempfile::Builder::new()
            .prefix("howdah-agent-")
            .tempdir()
            .unwrap();
        give(dir.path());
        let root = fs::canonicalize(dir.path()).unwrap();
        let mut nodes: Vec<Node> = (1..=count).map(|number| Node::new(number, &root)).collect();
        let addresses: Vec<String> = nodes
            .iter()
            .map(|node| format!("127.0.0.1:{}", node.raft))
            .collect();
        for (at, node) in nodes.iter_mut().enumerate() {
            let others: Vec<&str> = (0..count)
                .filter(|other| *other != at)
                .map(|other| addresses[other].as_str())
                .collect();
            if !others.is_empty() {
                node.environment
                    .insert("PATRONI_RAFT_PARTNER_ADDRS".to_owned(), others.join(","));
            }
        }
        Cluster {
            nodes,
            mounted: Vec::new(),
            _dir: dir,
        }
    }

    /// Lets initdb itself run, for a test whose subject is the creation of a cluster.
    pub fn without_template(mut self) -> Cluster {
        self.nodes.iter_mut().for_each(|node| node.initdb = None);
        self
    }

    /// Starts a cluster and waits until it is healthy.
    pub fn start(count: usize) -> Cluster {
        Cluster::start_with(count, &[])
    }

    /// Like `start`, but with more variables for each member.
    pub fn start_with(count: usize, variables: &[(&str, &str)]) -> Cluster {
        Cluster::prepare(count).started_with(variables)
    }

    fn started_with(mut self, variables: &[(&str, &str)]) -> Cluster {
        for node in &mut self.nodes {
            for (name, value) in variables {
                node.environment
                    .insert((*name).to_owned(), (*value).to_owned());
            }
            node.start();
        }
        self.await_healthy();
        self
    }

    /// Like `prepare`, but each member reaches etcd through its own `Wire`.
    pub fn prepare_over(etcd: &Etcd, count: usize) -> (Cluster, Vec<Wire>) {
        let mut cluster = Cluster::prepare(count);
        let wires: Vec<Wire> = (0..count).map(|_| etcd.wire()).collect();
        for (node, wire) in cluster.nodes.iter_mut().zip(&wires) {
            let proxy = format!("http://127.0.0.1:{}", wire.port);
            node.environment
                .insert("PATRONI_ETCD3_PROXY".to_owned(), proxy);
        }
        (cluster, wires)
    }

    /// Like `start_with`, but each member reaches etcd through its own `Wire`.
    pub fn start_over(
        etcd: &Etcd,
        count: usize,
        variables: &[(&str, &str)],
    ) -> (Cluster, Vec<Wire>) {
        let (cluster, wires) = Cluster::prepare_over(etcd, count);
        (cluster.started_with(variables), wires)
    }

    /// Starts two members and returns the cluster with the index of the leader and of the standby. `settings` is applied with `PATCH /config`.
    pub fn pair(settings: &str) -> (Cluster, usize, usize) {
        let cluster = Cluster::start(2);
        if settings != "{}" {
            cluster.configure(settings);
        }
        let leader = cluster.await_primary();
        (cluster, leader, 1 - leader)
    }
}

impl Deref for Cluster {
    type Target = [Node];

    fn deref(&self) -> &[Node] {
        &self.nodes
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.kill();
        }
        if std::thread::panicking() || std::env::var_os("HOWDAH_TEST_LOGS").is_some() {
            for node in &self.nodes {
                let log = node.log();
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(120)..].join("\n");
                println!("--- log of {}\n{tail}\n---", node.name);
            }
        }
    }
}
