//! A promotion that is held up in its last step ends only under the lease. The user's own `recovery_end_command` holds it there.

use std::fs;
use std::io::Write as _;

use rustix::process::Signal;
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, TIMEOUT, short_lease, wait_until};

const HOLD: &str =
    "recovery_end_command = 'touch ../ending; while test -e ../hold; do sleep 0.05; done'";

/// Returns a cluster, and the member whose promotion is held.
fn held_promotion() -> (Cluster, usize) {
    short_lease();
    let cluster = Cluster::start(3);
    let old = cluster.await_primary();
    let at = cluster.others(old)[0];
    let node = &cluster.nodes[at];
    fs::write(node.dir.join("hold"), "").unwrap();
    let base = fs::File::options()
        .append(true)
        .open(node.data().join("postgresql.base.conf"));
    writeln!(base.unwrap(), "{HOLD}").unwrap();
    node.ask("POST", "/reload", "").unwrap();
    wait_until("the user's command is in force", TIMEOUT, || {
        node.query("SHOW recovery_end_command").contains("../hold")
    });
    // The answer is not checked, because the request gives up waiting.
    let body = format!(
        r#"{{"leader": "{}", "candidate": "{}"}}"#,
        cluster.nodes[old].name, node.name
    );
    cluster.nodes[old].ask("POST", "/switchover", &body);
    wait_until("the promotion is at its end", TIMEOUT, || {
        node.dir.join("ending").exists()
    });
    (cluster, at)
}

/// Whether the user's command has ended, and its shell sleeps instead.
fn waits_for_lease(node: &Node) -> bool {
    let mut processes = fs::read_dir("/proc").unwrap().flatten().map(|it| it.path());
    processes.any(|it| {
        fs::read(it.join("cmdline")).is_ok_and(|line| line == b"sleep\x000.1\0")
            && fs::read_link(it.join("cwd")).is_ok_and(|cwd| cwd == node.data())
    })
}

#[test]
fn a_server_that_wakes_past_its_lease_does_not_open() {
    let (cluster, at) = held_promotion();
    let node = &cluster.nodes[at];
    node.signal(Signal::STOP);
    wait_until("another member leads", TIMEOUT * 2, || {
        cluster
            .others(at)
            .iter()
            .any(|it| cluster.nodes[*it].is_primary())
    });
    // The server wins the race against its agent.
    fs::remove_file(node.dir.join("hold")).unwrap();
    wait_until("the server waits for its lease", TIMEOUT, || {
        assert_eq!(node.query("SELECT pg_is_in_recovery()"), "t");
        waits_for_lease(node)
    });
    node.signal(Signal::CONT);
    wait_until("it follows its successor", TIMEOUT * 2, || node.streams());
    assert!(!node.log().contains("is ready to accept connections"));
}

#[test]
fn a_slow_promotion_ends_under_the_next_agent() {
    let (mut cluster, at) = held_promotion();
    let node = &mut cluster.nodes[at];
    let server = node.postmaster();
    node.signal(Signal::KILL);
    node.ended(TIMEOUT);
    let deadline = |node: &Node| fs::read_to_string(node.data().join(".howdah-deadline")).unwrap();
    let before = deadline(node);
    node.start();
    wait_until("the deadline follows the lease", TIMEOUT, || {
        deadline(node) > before
    });
    fs::remove_file(node.dir.join("hold")).unwrap();
    wait_until("it takes writes", TIMEOUT, || {
        node.sql("CREATE TABLE t ()").is_ok()
    });
    assert_eq!(node.postmaster(), server);
    assert!(!node.data().join("standby.signal").exists());
}
