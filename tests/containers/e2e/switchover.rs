//! A switchover loses no data and interrupts writes only briefly.

use std::time::Duration;

use howdah_support::clock;
use testkit::judge::{assert_kept, assert_one_steady_writer, longest_gap};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, Store, TIMEOUT};

/// Switches over twice under load. `ask` requests a switchover from its first argument to its second.
fn switchover(story: &str, store: Store, members: usize, ask: impl Fn(&Node, &Node)) -> Cluster {
    let cluster = Cluster::start(story, store, members, &[]);
    let recorder = Recorder::start(cluster.primary(), &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    for _ in 0..2 {
        let old = cluster.primary();
        let target = cluster.others(old)[0];
        ask(old, target);
        let new = cluster.await_new_primary(old);
        assert_eq!(new.name(), target.name());
        cluster.await_healthy();
    }
    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    let gap = longest_gap(&acks);
    println!("{story}: no writes for {} ms", gap.as_millis());
    assert!(gap < Duration::from_secs(10), "a switchover took {gap:?}");
    assert_one_steady_writer(&acks);
    assert_kept(&acks, cluster.primary());
    cluster
}

#[test]
fn by_rest_api() {
    switchover("switch-rest", Store::LoneEtcd, 3, |old, target| {
        let body = format!(
            "{{\"leader\": \"{}\", \"candidate\": \"{}\"}}",
            old.name(),
            target.name()
        );
        let (status, answer) = old.post("/switchover", &body);
        assert_eq!(status, 200, "{answer}");
    });
}

#[test]
fn by_command_line() {
    let cluster = switchover("switch-ctl", Store::Raft, 2, |old, target| {
        let order = [
            "patronictl",
            "switchover",
            "--candidate",
            target.name(),
            "--force",
        ];
        let answer = old.container.exec(&order).unwrap();
        assert!(answer.contains("Successfully switched over"), "{answer}");
    });
    let list = cluster.nodes[0]
        .container
        .exec(&["patronictl", "list", "-f", "json"])
        .unwrap();
    let members: serde_json::Value = serde_json::from_str(&list).unwrap();
    assert_eq!(members.as_array().map(Vec::len), Some(2), "{list}");
}
