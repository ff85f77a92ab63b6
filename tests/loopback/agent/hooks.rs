//! The operator's hooks that the agent waits for: `pre_promote` and `before_stop`.

use std::fs;

use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, TIMEOUT, short_lease, wait_until};

/// A `before_stop` command that appends a line to the file `stops` on each run.
const MARK: &str = "/bin/sh -c 'echo ran >> stops'";

/// A `pre_promote` command that appends a line to the file `promotions`, and fails if the file `unprepared` exists.
const PREPARE: &str = "/bin/sh -c 'echo ran >> promotions; test ! -e unprepared'";

#[test]
fn a_member_that_cannot_be_prepared_is_not_promoted_and_another_leads() {
    short_lease();
    let cluster = Cluster::start_with(3, &[("PATRONI_POSTGRESQL_PRE_PROMOTE", PREPARE)]);
    let old = cluster.await_primary();
    let unprepared = &cluster.nodes[cluster.others(old)[0]];
    let server = unprepared.postmaster().expect("it runs");
    fs::write(unprepared.dir.join("unprepared"), "").unwrap();

    // The response is not checked, because it depends on how long the candidate held the leader key.
    let body = format!(
        r#"{{"leader": "{}", "candidate": "{}"}}"#,
        cluster.nodes[old].name, unprepared.name
    );
    let answer = cluster.nodes[old].ask("POST", "/switchover", &body);
    assert!(answer.is_some(), "no answer");
    unprepared.await_log(
        "released leader key voluntarily as promotion failed: postgresql.pre_promote: the command ended with exit status: 1",
    );
    cluster.await_healthy();
    let leader = &cluster.nodes[cluster.await_primary()];
    assert_ne!(leader.name, unprepared.name);
    assert!(leader.dir.join("promotions").exists(), "it was prepared");
    // If the server had been promoted even briefly, it would have been stopped.
    assert_eq!(unprepared.postmaster(), Some(server));
}

/// The lease is renewed while the hook runs, so without a timeout no other member could ever lead.
#[test]
fn a_member_whose_preparation_hangs_makes_way_for_another() {
    short_lease();
    let hangs = "/bin/sh -c 'test ! -e hangs || sleep 1000'";
    let cluster = Cluster::start_with(2, &[("PATRONI_POSTGRESQL_PRE_PROMOTE", hangs)]);
    cluster.configure(r#"{"primary_start_timeout": 2}"#);
    let old = cluster.await_primary();
    let node = &cluster.nodes[cluster.others(old)[0]];
    fs::write(node.dir.join("hangs"), "").unwrap();
    let body = format!(
        r#"{{"leader": "{}", "candidate": "{}"}}"#,
        cluster.nodes[old].name, node.name
    );
    let answer = cluster.nodes[old].ask("POST", "/switchover", &body);
    assert!(answer.is_some(), "no answer");
    node.await_log("postgresql.pre_promote: the command took longer than 2 s and was ended");
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(old));
}

#[test]
fn the_operators_script_runs_once_before_every_stop_that_can_wait() {
    short_lease();
    let mut cluster = Cluster::start_with(2, &[("PATRONI_POSTGRESQL_BEFORE_STOP", MARK)]);
    let first = cluster.await_primary();
    let second = cluster.others(first)[0];
    let stops = |cluster: &Cluster, at: usize| {
        fs::read_to_string(cluster.nodes[at].dir.join("stops"))
            .unwrap_or_default()
            .lines()
            .count()
    };
    for at in [first, second] {
        let answer = cluster.nodes[at].ask("POST", "/restart", "{}");
        assert_eq!(answer.unwrap().0, 200);
        assert_eq!(stops(&cluster, at), 1, "a restart");
    }
    cluster.await_healthy();

    cluster.switchover(second);
    cluster.await_other(first, TIMEOUT);
    cluster.await_healthy();
    assert_eq!(stops(&cluster, first), 2, "a switchover");

    // A reinitialization discards the data, so its stop does not wait for the hook.
    let server = cluster.nodes[first].postmaster();
    let answer = cluster.nodes[first].ask("POST", "/reinitialize", "{}");
    assert_eq!(answer.unwrap().0, 200);
    wait_until("it is another copy", TIMEOUT, || {
        cluster.nodes[first].postmaster() != server && cluster.nodes[first].streams()
    });
    assert_eq!(stops(&cluster, first), 2, "a new copy");

    assert!(cluster.nodes[first].stop().success());
    assert_eq!(stops(&cluster, first), 3, "the end of the daemon");
    assert_eq!(stops(&cluster, second), 1);
}
