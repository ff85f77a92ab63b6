//! Failsafe mode: a leader without the store keeps leading only as long as every member agrees.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use howdah_support::clock;
use testkit::judge::{assert_one_writer, await_kept, longest_gap};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, TTL, short_lease, wait_until};
use crate::etcd::{Etcd, Wire};

/// Starts three members in failsafe mode, and waits until each of them knows the member list.
fn failsafe(etcd: &Etcd) -> (Cluster, Vec<Wire>) {
    let (cluster, wires) = Cluster::start_over(etcd, 3, &[]);
    in_failsafe_mode(&cluster);
    (cluster, wires)
}

fn in_failsafe_mode(cluster: &Cluster) {
    cluster.configure(r#"{"failsafe_mode": true}"#);
    wait_until("everybody knows the members", TIMEOUT, || {
        cluster.nodes.iter().all(|node| {
            members(node) == Some(3) && metric(node, "patroni_failsafe_mode_enabled") == Some(1)
        })
    });
}

/// How many members are in this member's failsafe list.
fn members(node: &Node) -> Option<usize> {
    let (_, body) = node.ask("GET", "/failsafe", "")?;
    let members: serde_json::Value = serde_json::from_str(&body).ok()?;
    Some(members.as_object()?.len())
}

pub(crate) fn metric(node: &Node, name: &str) -> Option<u64> {
    let (_, text) = node.ask("GET", "/metrics", "")?;
    let line = text
        .lines()
        .find(|line| line.starts_with(name) && !line.starts_with('#'))?;
    line.rsplit(' ').next()?.parse().ok()
}

fn is_active(cluster: &Cluster, at: usize) -> bool {
    cluster.nodes[at].about()["failsafe_mode_is_active"] == true
        && metric(&cluster.nodes[at], "patroni_failsafe_mode_is_active") == Some(1)
}

/// Asserts for the duration `time` that `leader` is the only primary and takes writes.
fn leads_alone(cluster: &Cluster, leader: usize, recorder: &Recorder, time: Duration) {
    let began = clock::now();
    while clock::now().since(began) < time {
        recorder.written_after(clock::now(), TTL);
        for (at, node) in cluster.nodes.iter().enumerate() {
            assert_eq!(node.is_primary(), at == leader, "member {at}");
        }
    }
}

/// Cuts the members for which `cut(member, leader)` holds off from the store until the leader key has long expired, then reconnects them.
/// The leader must take writes throughout.
fn survives(cut: impl Fn(usize, usize) -> bool) {
    let etcd = Etcd::start();
    let (cluster, wires) = failsafe(&etcd);
    let leader = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    for (at, wire) in wires.iter().enumerate() {
        if cut(at, leader) {
            wire.cut();
        }
    }
    leads_alone(&cluster, leader, &recorder, TTL * 3);
    for at in 0..3 {
        assert!(is_active(&cluster, at), "failsafe mode is active on {at}");
    }
    for wire in &wires {
        wire.mend();
    }
    cluster.nodes[leader].await_log("failsafe mode ends: the store has confirmed the lease");
    wait_until("the leader is done with failsafe mode", TIMEOUT, || {
        !is_active(&cluster, leader)
    });
    leads_alone(&cluster, leader, &recorder, TTL);
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(leader));
    let acks = recorder.finish();
    assert_one_writer(&acks);
    let gap = longest_gap(&acks);
    println!("longest time without a row: {} ms", gap.as_millis());
    assert!(gap < TTL, "no row for {gap:?}");
    for node in &cluster.nodes {
        await_kept(&acks, node);
        assert!(!node.log().contains("demoting self"));
    }
}

#[test]
fn a_leader_cut_off_from_the_store_goes_on_while_every_member_agrees() {
    short_lease();
    survives(|at, leader| at == leader);
}

#[test]
fn a_store_that_is_away_for_everybody_stops_nobody() {
    short_lease();
    survives(|_, _| true);
}

#[test]
fn without_one_members_word_the_leader_stops_in_time_and_another_follows() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, wires) = failsafe(&etcd);
    let old = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    wires[old].cut();
    leads_alone(&cluster, old, &recorder, TTL * 2);
    let lost = cluster.others(old)[0];
    let killed = clock::now();
    cluster.nodes[lost].kill();
    wait_until("the leader stops", TTL, || !cluster.nodes[old].is_primary());
    let new = cluster.await_other(old, TTL * 2);
    let first = recorder.written_after(clock::now(), TIMEOUT);
    println!(
        "a member and the store lost: the next primary writes after {} ms",
        first.acknowledged.since(killed).as_millis()
    );
    assert_eq!(first.node, cluster.nodes[new].name);
    cluster.nodes[lost].start();
    wires[old].mend();
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(new));
    assert_one_writer(&recorder.finish());
}

/// Starts etcd with cheap password hashing. By default each login takes 0.1 s of CPU time, and the machine may be busy.
fn with_quick_logins() -> Etcd {
    Etcd::start_with(&["--bcrypt-cost", "4"])
}

/// Starts a cluster in failsafe mode whose members each log in to etcd as one of `users`.
fn with_users(etcd: &Etcd, users: [&str; 3]) -> Cluster {
    let mut admitted = users.to_vec();
    admitted.dedup();
    etcd.admit(&admitted, "secret");
    let (mut cluster, _) = Cluster::prepare_over(etcd, 3);
    for (node, user) in cluster.nodes.iter_mut().zip(users) {
        for (name, value) in [("USERNAME", user), ("PASSWORD", "secret")] {
            let name = format!("PATRONI_ETCD3_{name}");
            node.environment.insert(name, value.to_owned());
        }
        node.start();
    }
    cluster.await_healthy();
    in_failsafe_mode(&cluster);
    cluster
}

#[test]
fn a_leader_whose_user_is_removed_from_the_store_makes_way() {
    short_lease();
    let etcd = with_quick_logins();
    let users = ["first", "second", "third"];
    let cluster = with_users(&etcd, users);
    let old = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    let removed = clock::now();
    etcd.delete_user(users[old], "secret");
    let new = cluster.await_other(old, TTL * 3);
    let first = recorder.written_after(clock::now(), TIMEOUT);
    println!(
        "the leader's user removed: the next primary writes after {} ms",
        first.acknowledged.since(removed).as_millis()
    );
    assert_eq!(first.node, cluster.nodes[new].name);
    cluster.nodes[old].await_log("the store answers and refuses this member");
    let acks = recorder.finish();
    assert_one_writer(&acks);
    await_kept(&acks, &cluster.nodes[new]);
}

#[test]
fn one_user_that_all_members_share_is_removed_and_the_leader_goes_on() {
    short_lease();
    let etcd = with_quick_logins();
    let cluster = with_users(&etcd, ["all"; 3]);
    let leader = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    etcd.delete_user("all", "secret");
    leads_alone(&cluster, leader, &recorder, TTL * 3);
    assert_one_writer(&recorder.finish());
}

#[test]
fn a_leader_that_is_stopped_without_the_store_releases_the_others() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, wires) = failsafe(&etcd);
    let old = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    wires[old].cut();
    leads_alone(&cluster, old, &recorder, TTL * 2);
    cluster.nodes[old].stop();
    let stopped = clock::now();
    let new = cluster.await_other(old, TTL);
    let first = recorder.written_after(stopped, TIMEOUT);
    let gap = first.acknowledged.since(stopped);
    println!(
        "stopped without the store: the next primary writes after {} ms",
        gap.as_millis()
    );
    assert_eq!(first.node, cluster.nodes[new].name);
    assert!(gap < TTL / 2, "they were bound for {gap:?}");
    assert_one_writer(&recorder.finish());
}

#[test]
fn promises_end_with_the_leaders_lease_after_ttl_was_lowered() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, wires) = Cluster::start_over(&etcd, 3, &[]);
    // The mode changes in the same document as `ttl`, so its metric shows that a member has seen both.
    for (ttl, is_on) in [(300, true), (TTL.as_secs(), false)] {
        cluster.configure(&format!(r#"{{"ttl": {ttl}, "failsafe_mode": {is_on}}}"#));
        wait_until("every member has seen the change", TIMEOUT, || {
            let mode = |node| metric(node, "patroni_failsafe_mode_enabled");
            let mut nodes = cluster.nodes.iter();
            nodes.all(|node| mode(node) == Some(is_on.into()))
        });
    }
    in_failsafe_mode(&cluster);
    let old = cluster.await_primary();
    let recorder = Recorder::on(&cluster);
    wires[old].cut();
    leads_alone(&cluster, old, &recorder, TTL * 2);
    wires[old].mend();
    cluster.nodes[old].await_log("failsafe mode ends: the store has confirmed the lease");
    wait_until("the promises have ended", TTL * 3, || {
        !(0..3).any(|at| is_active(&cluster, at))
    });
    let new = cluster.others(old)[0];
    cluster.switchover(new);
    assert_eq!(cluster.await_other(old, TTL), new);
    assert_one_writer(&recorder.finish());
}

/// Makes PostgreSQL's start wait while a file `held` exists in the member's directory.
fn make_holdable(node: &mut Node) {
    let (program, held) = (node.dir.join("postgres"), node.dir.join("held"));
    let text = format!(
        "#!/bin/sh\ncase \" $* \" in *' -C '*|*' -V '*|*' --version '*|*' --describe-config '*) ;; *) while test -e {}; do sleep 0.05; done ;; esac\nexec {PROGRAMS}/postgres \"$@\"\n",
        held.display()
    );
    fs::write(&program, text).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    node.environment.insert(
        "PATRONI_POSTGRESQL_BIN_POSTGRES".to_owned(),
        program.display().to_string(),
    );
}

/// A member was down while the last leader took writes, and is back before that leader's PostgreSQL has started.
#[test]
fn a_member_that_had_no_say_lets_the_last_leader_go_first() {
    short_lease();
    let etcd = Etcd::start();
    let (mut cluster, _wires) = Cluster::prepare_over(&etcd, 2);
    for node in &mut cluster.nodes {
        make_holdable(node);
        let timings = "{ttl: 15, loop_wait: 1, retry_timeout: 2, failsafe_mode: true}";
        node.environment
            .insert("PATRONI_BOOTSTRAP_DCS".to_owned(), timings.to_owned());
        node.start();
    }
    cluster.await_healthy();
    let old = cluster.await_primary();
    let new = 1 - old;
    let [last, newcomer] = [old, new].map(|at| cluster.nodes[at].name.clone());
    cluster.nodes[new].stop();
    etcd.delete(&format!("/service/demo/members/{newcomer}"));
    wait_until("the leader is the only one with a say", TIMEOUT, || {
        members(&cluster.nodes[old]) == Some(1)
    });
    cluster.nodes[old].query("CREATE TABLE late ()");
    cluster.nodes[old].kill();
    let held = cluster.nodes[old].dir.join("held");
    fs::write(&held, "").unwrap();
    // Simulate that the old leader's lease has expired.
    etcd.delete("/service/demo/leader");
    cluster.nodes[new].start();
    cluster.nodes[old].start();
    cluster.nodes[old].await_log("starting as readonly");
    // A server that is starting may turn out to be a primary.
    cluster.nodes[new].await_log(&format!(
        "not among the members of failsafe mode, and {last}, which is,"
    ));
    fs::remove_file(&held).unwrap();
    cluster.await_healthy();
    assert_eq!(cluster.primary(), Some(old));
    wait_until("the newcomer has everything", TIMEOUT, || {
        cluster.nodes[new].sql("TABLE late").is_ok()
    });
}

#[test]
fn a_synchronous_primary_survives_a_crashed_backend_without_the_store() {
    short_lease();
    let etcd = Etcd::start();
    let (cluster, wires) = failsafe(&etcd);
    cluster.configure(r#"{"synchronous_mode": "quorum"}"#);
    let leader = cluster.await_primary();
    let node = &cluster.nodes[leader];
    let is_synchronous = "SELECT count(*) = 2 AND current_setting('restart_after_crash') = 'off' FROM pg_stat_replication WHERE sync_state = 'quorum'";
    wait_until("commits wait for a standby", TIMEOUT, || {
        node.query(is_synchronous) == "t"
    });
    let recorder = Recorder::on(&cluster);
    wires.iter().for_each(Wire::cut);
    leads_alone(&cluster, leader, &recorder, TTL);
    let before = node.postmaster();
    let victim = node.server_processes("walwriter")[0];
    rustix::process::kill_process(victim, rustix::process::Signal::KILL).unwrap();
    wait_until("the server is back", TIMEOUT, || {
        node.postmaster().is_some_and(|it| Some(it) != before) && node.is_primary()
    });
    leads_alone(&cluster, leader, &recorder, TTL * 2);
    assert_eq!(node.query(is_synchronous), "t");
    await_kept(&recorder.finish(), node);
}

#[test]
fn copies_of_slots_follow_in_a_cluster_that_archives_with_and_without_the_store() {
    short_lease();
    let etcd = Etcd::start();
    let settings = "{ttl: 10, loop_wait: 1, retry_timeout: 2, slots: {feed: {type: physical}},
        postgresql: {parameters: {archive_mode: 'on', archive_command: 'test ! -e ../archive-fails'}}}";
    let (cluster, wires) = Cluster::start_over(&etcd, 3, &[("PATRONI_BOOTSTRAP_DCS", settings)]);
    in_failsafe_mode(&cluster);
    let at = cluster.await_primary();
    let leader = &cluster.nodes[at];
    let standbys: Vec<&Node> = (cluster.others(at).iter())
        .map(|at| &cluster.nodes[*at])
        .collect();
    let position = |node: &Node, slot: &str| {
        node.query(&format!(
            "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = '{slot}'"
        ))
    };
    let advance_and_compare = |when: &str| {
        for _ in 0..2 {
            leader.query("CREATE TABLE t (); DROP TABLE t; SELECT pg_switch_wal()");
        }
        leader.query("CREATE TABLE t (); DROP TABLE t");
        leader.query("SELECT pg_replication_slot_advance('feed', pg_current_wal_lsn())");
        wait_until(
            &format!("the copies have the leader's positions {when}"),
            Duration::from_secs(10),
            || {
                [(0, 1), (1, 0)].into_iter().all(|(one, other)| {
                    let slots = ["feed", &standbys[other].name];
                    slots
                        .into_iter()
                        .all(|slot| position(standbys[one], slot) == position(leader, slot))
                })
            },
        );
    };
    advance_and_compare("at first");

    fs::write(leader.dir.join("archive-fails"), "").unwrap();
    let unarchived = leader.query("SELECT pg_walfile_name(pg_current_wal_lsn())");
    advance_and_compare("while the archive fails");
    wires.iter().for_each(Wire::cut);
    wait_until("failsafe mode is active", TIMEOUT, || {
        is_active(&cluster, at)
    });
    advance_and_compare("without the store");
    for standby in standbys {
        let held = position(standby, &leader.name);
        let held = leader.query(&format!("SELECT pg_walfile_name('{held}')"));
        assert!(
            held <= unarchived,
            "{} holds WAL only from {held} on",
            standby.name
        );
    }
}
