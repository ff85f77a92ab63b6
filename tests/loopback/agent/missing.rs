//! What `list` and `explain` say while members are down.

use testkit::members::Members as _;

use crate::cluster::{Cluster, Node, TIMEOUT, wait_until};
use crate::restore::ctl;

#[track_caller]
fn await_sentence(node: &Node, parts: &[&str]) {
    for command in ["list", "explain"] {
        wait_until(&format!("{command} says {parts:?}"), TIMEOUT, || {
            let said = ctl(node, &[command]).unwrap_or_else(|said| said);
            println!("{said}");
            (said.lines()).any(|line| parts.iter().all(|it| line.contains(it)))
        });
    }
}

#[test]
fn a_dead_member_is_named_after_the_store_has_forgotten_it_and_without_the_store() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.await_primary();
    let [dead, last] = cluster.others(leader).try_into().unwrap();
    await_sentence(&cluster.nodes[last], &["All 3 members are up."]);
    let voter = |at: usize| format!("127.0.0.1:{}", cluster.nodes[at].raft);
    let (dead_voter, last_voter) = (voter(dead), voter(last));

    cluster.nodes[dead].stop();
    let one_down = format!("{dead_voter} is down; one more loss stops writes. Start");
    await_sentence(&cluster.nodes[last], &[&one_down]);
    for format in ["tsv", "json"] {
        let said = ctl(&cluster.nodes[last], &["list", "-f", format]).unwrap();
        assert!(!said.contains("down"), "{said}");
    }

    cluster.nodes[leader].kill();
    await_sentence(
        &cluster.nodes[last],
        &[" are down, and writes have stopped", "continue-alone"],
    );
    let said = ctl(&cluster.nodes[last], &["list"]).unwrap_err();
    assert!(!said.contains(&last_voter), "{said}");

    cluster.nodes[leader].start();
    cluster.nodes[dead].start();
    await_sentence(&cluster.nodes[last], &["All 3 members are up."]);
}

#[test]
fn a_pause_is_named_when_it_keeps_a_standby_from_taking_over() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.await_primary();
    let other = cluster.others(leader)[0];
    ctl(&cluster.nodes[other], &["pause", "--wait"]).unwrap();
    let said = ctl(&cluster.nodes[other], &["list"]).unwrap();
    assert!(said.ends_with("All 3 members are up.\n"), "{said}");
    cluster.nodes[leader].kill();
    await_sentence(
        &cluster.nodes[other],
        &["writes have stopped", "`patronictl resume`"],
    );
}
