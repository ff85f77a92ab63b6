//! Listed members that start from empty, reverted, foreign and copied disks: the best copy of the data wins, and no other copy is lost.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use howdah_config::cluster_secret::ClusterSecret;
use rustix::process::Signal;
use testkit::members::Member as _;

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, as_database_user, wait_until};
use crate::restore::ctl;

pub(crate) const ALL: [usize; 3] = [0, 1, 2];

/// Three members in the production mode. Their APIs share a port, as the mode expects, so each has a loopback address of its own.
pub(crate) fn prepare(secret: &str) -> Cluster {
    let mut cluster = Cluster::prepare(3);
    let port = cluster.nodes[0].rest;
    let hosts = ALL.map(|at| format!("127.0.68.{}", at + 1));
    for (node, host) in cluster.nodes.iter_mut().zip(&hosts) {
        let api = format!("{host}:{port}");
        let variables = [
            ("MEMBERS", hosts.join(",").as_str()),
            ("NAME", host),
            ("SECRET", secret),
            ("RESTAPI_LISTEN", &api),
            ("RESTAPI_CONNECT_ADDRESS", &api),
            ("RAFT_BIND_ADDR", &format!("127.0.0.1:{}", node.raft)),
            ("ROUTER_LISTEN", "off"),
            ("ROUTER_REPLICA_LISTEN", "off"),
            ("POOLER_LISTEN", "off"),
            ("TUNE_BY_MEMORY", "off"),
            ("SUPERUSER_PASSWORD", ""),
            ("REPLICATION_PASSWORD", ""),
            ("APPLICATION_USERNAME", "app"),
            ("APPLICATION_PASSWORD", "app"),
        ]
        .map(|(name, value)| (format!("PATRONI_{name}"), value.to_owned()));
        node.environment.extend(variables);
    }
    cluster
}

/// A running cluster with the table `t`. Returns it with its leader and the two standbys.
pub(crate) fn start() -> (Cluster, [usize; 3]) {
    let mut cluster = prepare(&ClusterSecret::generate());
    cluster.nodes.iter_mut().for_each(Node::start);
    let leader = await_leader(&cluster, &ALL);
    wait_until("both standbys confirm commits", TIMEOUT, || {
        let list = ctl(&cluster.nodes[leader], &["list"]).unwrap_or_default();
        list.matches("Quorum Standby").count() == 2
    });
    app(&cluster.nodes[leader], "CREATE TABLE t (n int)").unwrap();
    (cluster, ALL.map(|at| (leader + at) % 3))
}

/// Runs a statement as the application.
pub(crate) fn app(node: &Node, statement: &str) -> Result<String, String> {
    let address = format!(
        "host=127.0.0.1 port={} user=app password=app sslmode=require connect_timeout=5",
        node.port
    );
    let mut psql = Command::new(format!("{PROGRAMS}/psql"));
    let output = psql.args(["-wXqAt", &address, "-c", statement]).output();
    let output = output.unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

#[track_caller]
pub(crate) fn await_leader(cluster: &Cluster, among: &[usize]) -> usize {
    let writes =
        "SELECT NOT pg_is_in_recovery() AND NOT current_setting('transaction_read_only')::bool";
    let mut leader = None;
    wait_until("a member leads", 2 * TIMEOUT, || {
        let leads = |at: &usize| app(&cluster.nodes[*at], writes).as_deref() == Ok("t");
        leader = among.iter().copied().find(leads);
        leader.is_some()
    });
    leader.unwrap()
}

pub(crate) fn insert(node: &Node) {
    app(node, "INSERT INTO t SELECT generate_series(1, 100)").unwrap();
}

fn rows(node: &Node) -> Result<String, String> {
    app(node, "SELECT count(*) FROM t")
}

#[track_caller]
pub(crate) fn await_rows(cluster: &Cluster, on: &[usize], count: &str) {
    wait_until(&format!("{on:?} have {count} rows"), 2 * TIMEOUT, || {
        (on.iter()).all(|at| rows(&cluster.nodes[*at]).as_deref() == Ok(count))
    });
}

/// The parts of a member's directory that make up its disk.
const DISK: [&str; 2] = ["data", "howdah.raft"];

pub(crate) fn copy_disk(from: &Path, to: &Path) {
    let mut copy = Command::new("cp");
    let copied = copy.arg("-a").args(DISK.map(|it| from.join(it))).arg(to);
    assert!(copied.status().unwrap().success());
    // The server that this file names may still run.
    let _ = fs::remove_file(to.join("data/postmaster.pid"));
}

fn wipe(node: &Node) {
    for part in DISK.map(|it| node.dir.join(it)) {
        if part.exists() {
            fs::remove_dir_all(part).unwrap();
        }
    }
}

pub(crate) fn snapshot(node: &Node) -> PathBuf {
    let place = node.dir.with_extension("snapshot");
    fs::create_dir(&place).unwrap();
    node.signal_all(Signal::STOP);
    copy_disk(&node.dir, &place);
    node.signal_all(Signal::CONT);
    place
}

fn revert(node: &mut Node, snapshot: &Path) {
    node.kill();
    wipe(node);
    copy_disk(snapshot, &node.dir);
}

pub(crate) fn tool(name: &str, node: &Node, arguments: &[&str]) {
    let mut command = Command::new(format!("{PROGRAMS}/{name}"));
    command.args(arguments).arg("-D").arg(node.data());
    let output = as_database_user(command.current_dir(&node.dir)).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Checks that the member has set aside a copy with lost commits, and that an operator is told until it is moved away.
fn is_told_of_a_kept_copy(node: &Node) {
    let kept = node.dir.join("data.unrewindable");
    assert!(kept.join("PG_VERSION").exists());
    let tells = |command: &str| {
        let said = ctl(node, &[command]).unwrap_or_else(|said| said);
        said.contains("data.unrewindable")
    };
    for command in ["list", "explain", "check"] {
        wait_until(&format!("{command} names the copy"), TIMEOUT, || {
            tells(command)
        });
    }
    fs::rename(kept, node.dir.join("examined")).unwrap();
    wait_until("the copy is no longer named", TIMEOUT, || !tells("list"));
}

#[test]
fn no_database_is_created_beside_a_survivor() {
    let (mut cluster, [survivor, first, second]) = start();
    insert(&cluster.nodes[survivor]);
    cluster.nodes.iter_mut().for_each(Node::kill);
    fs::remove_dir_all(cluster.nodes[survivor].dir.join("howdah.raft")).unwrap();
    for at in [first, second] {
        wipe(&cluster.nodes[at]);
        cluster.nodes[at].start();
    }
    cluster.nodes[survivor].start();
    assert_eq!(await_leader(&cluster, &ALL), survivor);
    await_rows(&cluster, &ALL, "100");
}

#[test]
fn a_volume_of_plain_postgresql_becomes_the_cluster() {
    let mut cluster = prepare(&ClusterSecret::generate());
    let node = &cluster.nodes[0];
    tool("initdb", node, &["-N", "-U", "postgres", "-A", "trust"]);
    let options = format!("-p {} -k {}", node.port, node.dir.display());
    tool(
        "pg_ctl",
        node,
        &["start", "-l", "plain.log", "-o", &options],
    );
    node.query("CREATE ROLE app LOGIN PASSWORD 'app'");
    node.query("CREATE DATABASE app OWNER app");
    let table = "SET ROLE app; CREATE TABLE t AS SELECT generate_series(1, 100)";
    node.sql_in("app", table).unwrap();
    tool("pg_ctl", node, &["stop"]);
    cluster.nodes.iter_mut().rev().for_each(Node::start);
    await_rows(&cluster, &ALL, "100");
}

#[test]
fn the_newest_snapshot_leads_although_it_boots_last() {
    let (mut cluster, order @ [oldest, middle, newest]) = start();
    let mut snapshots = Vec::new();
    for (at, count) in order.into_iter().zip(["100", "200", "300"]) {
        let leader = await_leader(&cluster, &ALL);
        insert(&cluster.nodes[leader]);
        await_rows(&cluster, &[at], count);
        snapshots.push((at, snapshot(&cluster.nodes[at])));
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (at, snapshot) in snapshots {
        revert(&mut cluster.nodes[at], &snapshot);
    }
    let waits = |node: &Node| node.log().matches("waiting to hear what").count();
    for at in [oldest, middle] {
        let node = &mut cluster.nodes[at];
        let before = waits(node);
        node.start();
        wait_until("it waits for the rest", TIMEOUT, || waits(node) > before);
    }
    cluster.nodes[newest].start();
    let leader = await_leader(&cluster, &ALL);
    assert_eq!(rows(&cluster.nodes[leader]).unwrap(), "300");
    insert(&cluster.nodes[leader]);
    await_rows(&cluster, &ALL, "400");
}

#[test]
fn a_copy_that_returns_to_a_reverted_majority_is_kept() {
    let (mut cluster, [best, first, second]) = start();
    await_rows(&cluster, &ALL, "0");
    let snapshots = [first, second].map(|at| (at, snapshot(&cluster.nodes[at])));
    assert_eq!(await_leader(&cluster, &ALL), best);
    insert(&cluster.nodes[best]);
    // The store goes on by itself within one `loop_wait`, and this write saves that wait.
    let setting = ["edit-config", "--force", "-p", "work_mem=5MB"];
    ctl(&cluster.nodes[best], &setting).unwrap();
    wait_until("the setting is in force", TIMEOUT, || {
        app(&cluster.nodes[best], "SHOW work_mem").as_deref() == Ok("5MB")
    });
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (at, snapshot) in snapshots {
        revert(&mut cluster.nodes[at], &snapshot);
        cluster.nodes[at].start();
    }
    let leader = await_leader(&cluster, &[first, second]);
    app(&cluster.nodes[leader], "INSERT INTO t VALUES (0)").unwrap();
    cluster.nodes[best].start();
    await_rows(&cluster, &ALL, "1");
    is_told_of_a_kept_copy(&cluster.nodes[best]);
    assert!(!cluster.nodes[best].log().contains("panicked"));
}

#[test]
fn a_leader_after_pg_resetwal_does_not_replace_sound_standbys() {
    let (mut cluster, [damaged, first, second]) = start();
    insert(&cluster.nodes[damaged]);
    await_rows(&cluster, &ALL, "100");
    cluster.nodes.iter_mut().for_each(Node::kill);
    fs::remove_file(cluster.nodes[damaged].data().join("postmaster.pid")).unwrap();
    tool("pg_resetwal", &cluster.nodes[damaged], &["-f"]);
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_ne!(await_leader(&cluster, &ALL), damaged);
    await_rows(&cluster, &[first, second], "100");
}

#[test]
fn the_volume_of_a_trial_serves_nobody_and_stays() {
    let (mut cluster, [leader, _, reused]) = start();
    let node = &mut cluster.nodes[reused];
    node.kill();
    wipe(node);
    // The killed postmaster counts as alive until this machine's init has reaped it.
    fs::remove_file(node.dir.join(format!(".s.PGSQL.{}.lock", node.port))).unwrap();
    let listed = node.environment.clone();
    let is_kept = |name: &String| name.contains("APPLICATION") || name.contains("BIND");
    node.environment.retain(|name, _| is_kept(name));
    node.start();
    wait_until("the trial serves", TIMEOUT, || node.is_primary());
    node.stop();
    let control = || fs::read(cluster.nodes[reused].data().join("global/pg_control")).unwrap();
    let before = control();

    cluster.nodes[reused].environment = listed;
    cluster.nodes[reused].start();
    let node = &cluster.nodes[reused];
    node.await_log("this volume holds a different cluster");
    insert(&cluster.nodes[leader]);
    assert_eq!(node.postmaster(), None);
    assert_eq!(
        fs::read(node.data().join("global/pg_control")).unwrap(),
        before
    );
}

#[test]
fn a_copied_disk_stays_out_of_its_cluster_until_it_is_made_an_independent_one() {
    let (original, [leader, copied, _]) = start();
    insert(&original.nodes[leader]);
    await_rows(&original, &ALL, "100");
    let mut staging = prepare(&original.nodes[0].environment["PATRONI_SECRET"]);
    copy_disk(&snapshot(&original.nodes[copied]), &staging.nodes[0].dir);
    staging.nodes.iter_mut().for_each(Node::start);
    staging.nodes[0].await_log("this volume belongs to a different cluster");

    ctl(&staging.nodes[0], &["continue-alone", "--force"]).unwrap();
    assert_eq!(await_leader(&staging, &ALL), 0);
    insert(&staging.nodes[0]);
    await_rows(&staging, &ALL, "200");
    await_rows(&original, &ALL, "100");
    let voters = ctl(&original.nodes[leader], &["voters"]).unwrap();
    assert!(voters.contains("3 of 3"), "{voters}");
}

#[test]
fn the_survivor_continues_alone_and_the_lost_hosts_do_not_lead_when_they_return() {
    let (mut cluster, [leader, other, survivor]) = start();
    let setting = ["edit-config", "--force", "-p", "work_mem=5MB"];
    ctl(&cluster.nodes[leader], &setting).unwrap();
    insert(&cluster.nodes[leader]);
    await_rows(&cluster, &ALL, "100");
    let alone = |cluster: &Cluster| ctl(&cluster.nodes[survivor], &["continue-alone", "--force"]);
    let refusal = alone(&cluster).unwrap_err();
    assert!(refusal.contains("other members still answer"), "{refusal}");

    cluster.nodes[survivor].kill();
    insert(&cluster.nodes[leader]);
    [leader, other]
        .into_iter()
        .for_each(|at| cluster.nodes[at].kill());
    cluster.nodes[survivor].start();
    cluster.nodes[survivor].await_log("DCS is not accessible");
    let said = alone(&cluster).unwrap();
    assert!(
        said.contains("only the other members had are lost"),
        "{said}"
    );
    await_leader(&cluster, &[survivor]);
    let settings = ctl(&cluster.nodes[survivor], &["show-config"]).unwrap();
    assert!(settings.contains("work_mem: 5MB"), "{settings}");
    app(&cluster.nodes[survivor], "INSERT INTO t VALUES (0)").unwrap();

    [leader, other]
        .into_iter()
        .for_each(|at| cluster.nodes[at].start());
    await_rows(&cluster, &ALL, "101");
    assert_eq!(await_leader(&cluster, &ALL), survivor);
    // Both returning members have the lost commits, and the commands name every copy that is kept.
    let second = &cluster.nodes[other].dir;
    fs::rename(second.join("data.unrewindable"), second.join("examined")).unwrap();
    is_told_of_a_kept_copy(&cluster.nodes[leader]);
    wait_until("all three vote again", TIMEOUT, || {
        ctl(&cluster.nodes[survivor], &["voters"]).is_ok_and(|it| it.contains("3 of 3"))
    });
}

#[test]
fn a_better_copy_whose_agent_cannot_start_is_not_waited_for() {
    let (mut cluster, [leader, first, second]) = start();
    insert(&cluster.nodes[leader]);
    for at in [first, second] {
        cluster.nodes[at].kill();
    }
    let unconfirmed = "SET synchronous_commit = local; INSERT INTO t VALUES (0)";
    app(&cluster.nodes[leader], unconfirmed).unwrap();
    cluster.nodes[leader].kill();
    let _taken = std::net::TcpListener::bind(("127.0.0.1", cluster.nodes[leader].raft)).unwrap();
    cluster.nodes.iter_mut().for_each(Node::start);
    await_leader(&cluster, &[first, second]);
    await_rows(&cluster, &[first, second], "100");
}
