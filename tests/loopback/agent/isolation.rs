//! An isolated leader holds its commits, so that it acknowledges none that a failover would lose.

use std::thread::JoinHandle;
use std::time::Duration;

use howdah_support::clock;
use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::etcd::{Etcd, Wire};
use crate::read_only::await_reads;

/// `loop_wait` is long, to show that the agent detects the isolation without waiting for the loop's timer.
const TIMINGS: &str =
    "{ttl: 16, loop_wait: 8, retry_timeout: 4, postgresql: {use_pg_rewind: true}}";
const WITHIN: Duration = Duration::from_secs(3);
const HELD: &str = "__howdah_isolated__";

struct Stage {
    cluster: Cluster,
    wires: Vec<Wire>,
    leader: usize,
    _etcd: Etcd,
}

impl Stage {
    fn set() -> Stage {
        let etcd = Etcd::start();
        let (cluster, wires) = Cluster::start_over(&etcd, 3, &[("PATRONI_BOOTSTRAP_DCS", TIMINGS)]);
        let leader = cluster.await_primary();
        cluster.nodes[leader].query("CREATE TABLE t (id int PRIMARY KEY)");
        Stage {
            cluster,
            wires,
            leader,
            _etcd: etcd,
        }
    }

    fn names(&self) -> String {
        self.cluster.nodes[self.leader].query("SHOW synchronous_standby_names")
    }

    /// Cuts the leader off from the store, freezes the other members, and waits until commits are held.
    fn isolate(&self) {
        assert_eq!(self.names(), "");
        let began = clock::now();
        self.wires[self.leader].cut();
        for at in self.cluster.others(self.leader) {
            self.cluster.nodes[at].signal_all(Signal::STOP);
        }
        wait_until("commits are held", WITHIN, || self.names() == HELD);
        println!(
            "isolated: commits are held after {} ms",
            clock::now().since(began).as_millis()
        );
    }

    fn others_return(&self) {
        for at in self.cluster.others(self.leader) {
            self.cluster.nodes[at].signal_all(Signal::CONT);
        }
    }

    /// Starts a commit and waits until it blocks. The thread returns what the client is told.
    fn commit(&self, id: u32) -> JoinHandle<Result<String, String>> {
        let sql = self.cluster.nodes[self.leader].session();
        let statement = format!("INSERT INTO t VALUES ({id})");
        let told = std::thread::spawn(move || sql.run(&statement));
        wait_until("the commit waits", TIMEOUT, || {
            self.cluster.nodes[self.leader]
                .query("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
                == "1"
        });
        told
    }

    #[track_caller]
    fn assert_everywhere(&self, id: u32) {
        for node in &self.cluster.nodes {
            wait_until("the row is there", TIMEOUT, || {
                node.sql(&format!("SELECT id FROM t WHERE id = {id}"))
                    .as_deref()
                    == Ok(id.to_string().as_str())
            });
        }
    }
}

#[test]
fn held_commits_go_on_when_somebody_is_heard_again() {
    let mut stage = Stage::set();
    stage.isolate();
    let told = stage.commit(1);
    assert!(!told.is_finished());
    assert!(stage.cluster.nodes[stage.leader].is_primary());
    stage.others_return();
    stage.wires[stage.leader].mend();
    assert_eq!(told.join().unwrap(), Ok(String::new()));
    wait_until("nothing is held any more", TIMEOUT, || {
        stage.names().is_empty()
    });
    assert_eq!(stage.cluster.primary(), Some(stage.leader));
    stage.assert_everywhere(1);

    // The agent dies while commits are held. The next agent releases them once it holds the lease.
    stage.isolate();
    let told = stage.commit(2);
    let node = &mut stage.cluster.nodes[stage.leader];
    node.signal(Signal::KILL);
    node.ended(TIMEOUT);
    assert_eq!(stage.names(), HELD);
    assert!(!told.is_finished());
    stage.others_return();
    stage.wires[stage.leader].mend();
    stage.cluster.nodes[stage.leader].start();
    assert_eq!(told.join().unwrap(), Ok(String::new()));
    stage.cluster.await_healthy();
    assert_eq!(stage.names(), "");
    assert_eq!(stage.cluster.primary(), Some(stage.leader));
    stage.assert_everywhere(2);
}

#[test]
fn held_commits_are_not_acknowledged_when_the_leader_is_demoted() {
    let stage = Stage::set();
    stage.isolate();
    let told = stage.commit(1);
    let old = &stage.cluster.nodes[stage.leader];
    let error = told.join().unwrap().unwrap_err();
    println!("the client was told: {error}");
    await_reads(old);
    assert_eq!(stage.names(), "", "nothing waits for nobody any more");
    stage.others_return();
    // WAL in flight may still reach the standbys, so the first row may survive. Its commit was never acknowledged.
    let new = stage.cluster.await_other(stage.leader, TIMEOUT);
    stage.wires[stage.leader].mend();
    stage.cluster.await_healthy();
    assert_eq!(stage.cluster.primary(), Some(new));
    stage.cluster.nodes[new].query("INSERT INTO t VALUES (2)");
    stage.assert_everywhere(2);
}

#[test]
fn a_single_node_never_holds_its_commits() {
    let etcd = Etcd::start();
    let (cluster, wires) = Cluster::start_over(&etcd, 1, &[("PATRONI_BOOTSTRAP_DCS", TIMINGS)]);
    let node = &cluster.nodes[0];
    node.query("CREATE TABLE t (id int)");
    let sql = node.session();
    wires[0].cut();
    // The node takes writes until its lease ends, and is read-only from then on.
    let mut answers = 0;
    wait_until("its lease is over", TIMEOUT, || {
        if let Ok(names) = sql.run("SHOW synchronous_standby_names") {
            assert_eq!(names, "");
        }
        match sql.run("INSERT INTO t VALUES (1)") {
            Ok(_) => answers += 1,
            Err(error) => return error.contains("read-only transaction"),
        }
        false
    });
    assert!(answers > 0);
    await_reads(node);
    let rows = node.query("SELECT count(*) FROM t");
    assert_eq!(rows, answers.to_string());
    let log = node.log();
    assert!(!log.contains(HELD), "{log}");
}
