//! Commits that wait for a quorum resume as soon as PostgreSQL is back, and never complete without their standbys.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Signal, kill_process};
use testkit::judge::{assert_one_writer, await_kept, longest_gap};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, TIMEOUT, wait_until};
use crate::synchronous::await_sync_standbys;

/// The default timings. They are long enough to expose any wait for a turn of the loop or for the lease.
const SETTINGS: (&str, &str) = (
    "PATRONI_BOOTSTRAP_DCS",
    "{ttl: 30, loop_wait: 10, retry_timeout: 10, synchronous_mode: quorum, postgresql: {use_pg_rewind: true}}",
);
/// Half of `wal_retrieve_retry_interval` (5 s), after which a standby would reconnect without the agent's help.
const SOON: Duration = Duration::from_millis(2500);

fn quorum() -> (Cluster, usize) {
    let cluster = Cluster::start_with(3, &[SETTINGS]);
    let leader = cluster.await_primary();
    await_all_on_duty(&cluster, leader);
    (cluster, leader)
}

#[track_caller]
fn await_all_on_duty(cluster: &Cluster, leader: usize) {
    let others = cluster.others(leader);
    let names: Vec<&str> = others.iter().map(|at| &*cluster.nodes[*at].name).collect();
    await_sync_standbys(cluster, &names);
}

#[test]
fn a_killed_postmaster_costs_commits_no_more_than_its_restart() {
    let (cluster, leader) = quorum();
    let node = &cluster.nodes[leader];
    let recorder = Recorder::on(&cluster);
    for _ in 0..3 {
        await_all_on_duty(&cluster, leader);
        let postmaster = node.postmaster().expect("PostgreSQL runs");
        let killed = clock::now();
        kill_process(postmaster, Signal::KILL).unwrap();
        wait_until("another postmaster accepts sessions", TIMEOUT, || {
            node.postmaster().is_some_and(|pid| pid != postmaster) && node.sql("SELECT 1").is_ok()
        });
        let accepts = clock::now();
        let write = recorder.written_after(accepts, TIMEOUT);
        let took = write.acknowledged.since(accepts);
        println!(
            "postmaster killed: it accepts sessions after {} ms, and commits {} ms later",
            accepts.since(killed).as_millis(),
            took.as_millis()
        );
        assert_eq!(write.node, node.name, "it was restarted in place");
        assert!(took < SOON, "commits go on {took:?} after PostgreSQL");
    }
    let acks = recorder.finish();
    assert_one_writer(&acks);
    for node in &cluster.nodes {
        await_kept(&acks, node);
    }
}

/// The other standby is then already connected when the new leader's first commit needs its quorum.
#[test]
fn the_other_standby_follows_the_next_leader_before_its_promotion() {
    let (cluster, _) = quorum();
    let recorder = Recorder::on(&cluster);
    let mut followed = false;
    // Retry, because on a busy machine the promotion can finish before the other standby follows.
    for _ in 0..5 {
        let old = cluster.await_primary();
        await_all_on_duty(&cluster, old);
        let [new, third] = cluster.others(old)[..] else {
            panic!("three members")
        };
        let (new, third) = (&cluster.nodes[new], &cluster.nodes[third]);
        wait_until("it knows whose WAL it has", TIMEOUT, || {
            third.about()["received_from"]["leader"] == cluster.nodes[old].name.as_str()
        });
        let said = third.log().len();
        cluster.switchover(cluster.others(old)[0]);
        cluster.await_healthy();
        // At first the third member may still stream from the old leader, which is already a standby.
        let follows = format!("receiving from {}", new.name);
        wait_until(&follows, TIMEOUT, || third.log()[said..].contains(&follows));
        followed = !third.log()[said..].contains("comparing histories");
        if followed {
            break;
        }
    }
    assert!(followed, "each time only after the promotion");
    let skipped = r#"parameter "wal_init_zero" changed to "off""#;
    wait_until(
        "a standby has skipped filling its new segment",
        TIMEOUT,
        || cluster.nodes.iter().any(|it| it.log().contains(skipped)),
    );
    for node in &cluster.nodes {
        wait_until("segments are filled again", TIMEOUT, || {
            node.sql("SHOW wal_init_zero").is_ok_and(|it| it == "on")
        });
    }
    let leader = &cluster.nodes[cluster.await_primary()];
    wait_until("the primary names no upstream", TIMEOUT, || {
        let upstream = leader.sql("SHOW primary_conninfo");
        upstream.is_ok_and(|it| it.is_empty())
    });
    let acks = recorder.finish();
    println!(
        "planned switchovers: {} ms without a commit at most",
        longest_gap(&acks).as_millis()
    );
    assert_one_writer(&acks);
    for node in &cluster.nodes {
        await_kept(&acks, node);
    }
}

#[test]
fn commits_wait_for_standbys_throughout_a_restart_of_the_leader() {
    let (cluster, leader) = quorum();
    let node = &cluster.nodes[leader];
    let session = node.session();
    let done = AtomicBool::new(false);
    let started = || node.query("SELECT pg_postmaster_start_time()");
    for _ in 0..3 {
        await_all_on_duty(&cluster, leader);
        let before = started();
        done.store(false, Ordering::SeqCst);
        std::thread::scope(|scope| {
            let looking = scope.spawn(|| {
                let mut seen = Vec::new();
                while !done.load(Ordering::SeqCst) {
                    seen.extend(session.run("SHOW synchronous_standby_names"));
                }
                seen
            });
            let asked = node.ask("POST", "/restart", "{}").expect("an answer");
            assert_eq!(asked.0, 200, "{asked:?}");
            assert_ne!(started(), before);
            // Keep sampling until both standbys are synchronous again, to catch a list that is only briefly empty.
            await_all_on_duty(&cluster, leader);
            done.store(true, Ordering::SeqCst);
            let mut seen = looking.join().unwrap();
            seen.dedup();
            assert!(
                seen.iter().all(|names| names.starts_with("ANY 1 (n")),
                "{seen:?}"
            );
        });
    }
}
