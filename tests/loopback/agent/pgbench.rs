//! pgbench runs through the pooler during planned switchovers. It aborts at its first error, and must see none.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use howdah_support::clock;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, wait_until};
use crate::pooler::{await_pooler, prepare};

const CLIENTS: usize = 4;

/// How many planned switchovers a test makes in a row: three, or what `HOWDAH_SWITCHOVERS` says.
#[allow(
    clippy::disallowed_methods,
    reason = "how long a test takes is for its caller to say"
)]
pub(crate) fn switchovers() -> usize {
    std::env::var("HOWDAH_SWITCHOVERS").map_or(3, |it| it.parse().unwrap())
}

/// A running pgbench and its output.
struct Bench {
    program: Child,
    said: tempfile::NamedTempFile,
}

impl Bench {
    /// Starts pgbench. `how` has the options for its workload and duration, and should limit the rate to leave CPU time for the members.
    fn start(port: u16, how: &str) -> Bench {
        let said = tempfile::NamedTempFile::new().unwrap();
        let log = File::create(said.path()).unwrap();
        let program = Command::new(format!("{PROGRAMS}/pgbench"))
            .args(["-h", "127.0.0.1", "-U", "postgres", "-n"])
            .args(["-p", &port.to_string(), "-c", &CLIENTS.to_string()])
            .args(how.split_whitespace())
            .arg("postgres")
            .env("PGPASSWORD", "super")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Bench { program, said }
    }

    fn said(&self) -> String {
        fs::read_to_string(self.said.path()).unwrap()
    }

    #[track_caller]
    fn assert_unharmed(&mut self) {
        let (ended, said) = (self.program.try_wait().unwrap(), self.said());
        let is_harmed = ["error", "abort", "FATAL"]
            .iter()
            .any(|it| said.contains(it));
        assert!(
            ended.is_none_or(|it| it.success()) && !is_harmed,
            "{ended:?}: {said}"
        );
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        let _gone = self.program.kill();
        let _status = self.program.wait();
    }
}

fn start() -> (Cluster, Vec<u16>) {
    let (mut cluster, ports) = prepare(3);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.await_healthy();
    ports.iter().copied().for_each(await_pooler);
    let leader = &cluster.nodes[cluster.await_primary()];
    let tables = Command::new(format!("{PROGRAMS}/pgbench"))
        .args(["-i", "-q", "-h", "127.0.0.1", "-U", "postgres"])
        .args(["-p", &leader.port.to_string(), "postgres"])
        .env("PGPASSWORD", "super")
        .output()
        .unwrap();
    assert!(tables.status.success(), "{tables:?}");
    await_poolers(leader, ports.len());
    (cluster, ports)
}

#[track_caller]
pub(crate) fn await_poolers(leader: &Node, count: usize) {
    wait_until("the primary knows of its poolers", TIMEOUT, || {
        let known = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'howdah_pooler'";
        leader.query(known).parse::<usize>().unwrap() >= count
    });
}

#[test]
fn pgbench_sees_no_error_in_planned_switchovers_one_after_the_other() {
    let count = switchovers();
    let (cluster, ports) = start();
    let forever = "-T 3600 -R 40 -b simple-update";
    let mut benches = [
        Bench::start(ports[0], &format!("{forever} -j 2 -M prepared")),
        Bench::start(ports[1], &format!("{forever} -j 1 -M simple")),
    ];
    let rows = |node: &Node| node.query("SELECT count(*) FROM pgbench_history");
    for number in 1..=count {
        let leader = cluster.await_primary();
        let before = rows(&cluster.nodes[leader]);
        wait_until("they work", TIMEOUT, || {
            benches.iter_mut().for_each(Bench::assert_unharmed);
            rows(&cluster.nodes[leader]) != before
        });
        let asked = clock::now();
        cluster.switchover(cluster.others(leader)[number % 2]);
        cluster.await_healthy();
        benches.iter_mut().for_each(Bench::assert_unharmed);
        println!(
            "switchover {number} of {count}: everything streams again after {} ms",
            clock::now().since(asked).as_millis()
        );
    }
    let leader = &cluster.nodes[cluster.await_primary()];
    let before = rows(leader);
    wait_until("they work", TIMEOUT, || rows(leader) != before);
    benches.iter_mut().for_each(Bench::assert_unharmed);
    drop(benches);
    let sums = "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(delta) FROM pgbench_history)";
    assert_eq!(leader.query(sums), "t");
}

/// pgbench opens its sessions while the primary is closing its own.
#[test]
fn pgbench_may_begin_in_a_planned_switchover() {
    let (cluster, ports) = start();
    for number in 0..8_u64 {
        let leader = cluster.await_primary();
        await_poolers(&cluster.nodes[leader], ports.len());
        std::thread::scope(|scope| {
            let begins = scope.spawn(|| {
                // Each round starts pgbench at a different point in the switchover.
                let at = clock::now() + Duration::from_millis(number * 40);
                wait_until("the moment has come", TIMEOUT, || clock::now() >= at);
                Bench::start(ports[0], "-j 1 -t 20 -R 200 -M simple -b simple-update")
            });
            cluster.switchover(cluster.others(leader)[0]);
            let mut bench = begins.join().unwrap();
            wait_until("it is done", TIMEOUT, || {
                bench.program.try_wait().unwrap().is_some()
            });
            bench.assert_unharmed();
        });
        cluster.await_healthy();
    }
}
