//! A switchover loses no data and interrupts writes only briefly.

use std::time::Duration;

use howdah_support::clock;
use testkit::judge::{assert_kept, assert_one_steady_writer, longest_gap};
use testkit::members::Member as _;
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Store, TIMEOUT};

#[test]
fn by_command_line() {
    let cluster = Cluster::start("switch-ctl", Store::Raft, 2, &[]);
    let recorder = Recorder::start(cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    for _ in 0..2 {
        let old = cluster.primary();
        let target = cluster.others(old)[0];
        let order = format!(
            "patronictl switchover --candidate {} --force",
            target.name()
        );
        let answer = old.container.shell(&order).unwrap();
        assert!(answer.contains("Successfully switched over"), "{answer}");
        let new = cluster.await_new_primary(old);
        assert_eq!(new.name(), target.name());
        cluster.await_healthy();
    }
    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    let gap = longest_gap(&acks);
    println!("no writes for {} ms", gap.as_millis());
    assert!(gap < Duration::from_secs(10), "a switchover took {gap:?}");
    assert_one_steady_writer(&acks);
    assert_kept(&acks, cluster.primary());
    let list = cluster.nodes[0]
        .container
        .shell("patronictl list -f json")
        .unwrap();
    let members: serde_json::Value = serde_json::from_str(&list).unwrap();
    assert_eq!(members.as_array().map(Vec::len), Some(2), "{list}");
}
