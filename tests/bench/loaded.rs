//! Measures outages on a busy database: 400 MB of dirty buffers and as much WAL since the last checkpoint, 300 idle sessions, and pgbench at 300
//! transactions a second. Then it does the same with four times the dirty buffers and WAL.

use std::time::Duration;

use howdah::clock;
use serde_json::json;

use crate::client::{block_on, connect};
use crate::cluster::{Cluster, Node, Store, TIMEOUT, await_quorum};
use crate::commits::switch_over;
use crate::docker::{Container, docker, image, setting, wait_until};
use crate::outage::{Fault, Outage, Phase, measure_fault, phases_since, report_phases};
use crate::report::Report;
use crate::scene::{USUAL, pass, start_stopped};

/// The pages that are dirtied at the smaller size.
const PAGES: usize = 51_200;
const IDLE_SESSIONS: usize = 300;

const PROMOTED: Phase = ("the new leader takes writes", "promote: done in");
const HANDED_OVER: &[Phase] = &[
    (
        "the old leader has stopped",
        "the shutdown checkpoint is written",
    ),
    PROMOTED,
];

const KILLED: Fault = Fault {
    name: "the leader's container is killed",
    begin: |cluster| cluster.primary().container.kill(),
    phases: &[("it is noticed", "taking the leader lock over"), PROMOTED],
};
const REJOINED: &[Phase] = &[
    ("its history is compared", "comparing histories: done"),
    ("its crash recovery is done", "single user mode: done"),
    ("it is rewound", "running pg_rewind: done"),
];
const SWITCHOVER: Fault = Fault {
    name: "planned switchover",
    begin: switch_over,
    phases: HANDED_OVER,
};
const HELD_UP: Fault = Fault {
    name: "the same while a report holds up one standby's replay",
    begin: |cluster| {
        let leader = cluster.primary();
        let (status, answer) =
            leader.post("/switchover", &json!({"leader": leader.name()}).to_string());
        assert_eq!(status, 200, "{answer}");
    },
    phases: HANDED_OVER,
};
const STOPPED: Fault = Fault {
    name: "`docker stop` of the leader",
    begin: |cluster| drop(docker(&["stop", &cluster.primary().container.full])),
    phases: HANDED_OVER,
};
const CRASHED: Fault = Fault {
    name: "PostgreSQL crashes, quorum commits",
    begin: |cluster| cluster.primary().container.signal_postmaster("KILL"),
    phases: &[("the key is released", "can take over sooner"), PROMOTED],
};

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let sizes = setting("SIZES").unwrap_or("1,4".to_owned());
    for size in sizes
        .split(',')
        .map(|it| it.parse().expect("SIZES: numbers are wanted"))
    {
        let database = Database::start(size);
        let mut measure = |fault: &Fault, before: &dyn Fn(&Cluster)| {
            let (outages, returns): (Vec<_>, Vec<_>) =
                (0..runs).map(|_| database.harm(fault, before)).unzip();
            let label = |name| format!("{} MB: {name}", 400 * size);
            report_phases(report, &label(fault.name), fault.phases, outages);
            if fault.name == KILLED.name {
                report_phases(
                    report,
                    &label("the killed leader streams again, from its start"),
                    REJOINED,
                    returns,
                );
            }
        };
        measure(&KILLED, &|_| {});
        measure(&SWITCHOVER, &|_| {});
        measure(&HELD_UP, &hold_up_replay);
        measure(&STOPPED, &|_| {});
        database
            .cluster
            .primary()
            .patch("/config", r#"{"synchronous_mode": "quorum"}"#);
        measure(&CRASHED, &|cluster| await_quorum(&cluster.nodes));
    }
}

/// Runs SQL without the client's time limit.
pub(crate) fn psql(node: &Node, sql: &str) {
    node.container
        .exec(&["psql", "-U", "postgres", "-v", "ON_ERROR_STOP=1", "-c", sql])
        .unwrap();
}

/// The settings of a member with so many megabytes of shared buffers, which checkpoints only when it is told to.
pub(crate) fn parameters(megabytes: usize) -> String {
    format!(
        "PATRONI_BOOTSTRAP_DCS={{postgresql: {{use_pg_rewind: true, parameters: {{shared_buffers: {megabytes}MB, max_connections: 400, \
         max_wal_size: 32GB, checkpoint_timeout: 1d, max_standby_streaming_delay: 10min}}}}}}"
    )
}

/// Creates pgbench's tables with 600 MB of data, and returns a container from which to run it.
pub(crate) fn with_pgbench(cluster: &Cluster, script: &str) -> Container {
    let leader = cluster.primary();
    leader
        .container
        .exec(&["pgbench", "-U", "postgres", "-i", "-q", "-s", "40"])
        .unwrap();
    let password = format!("PGPASSWORD={}", leader.password);
    let options = [
        "--no-healthcheck",
        "--init",
        "--entrypoint",
        "sh",
        "-e",
        &password,
        "-e",
        "PGUSER=postgres",
        "-e",
        "PGHOST=node1,node2,node3",
        "-e",
        "PGTARGETSESSIONATTRS=read-write",
        "-e",
        "PGCONNECT_TIMEOUT=2",
    ];
    cluster
        .lab
        .run("pgbench", &image(), &options, &["-c", script])
}

pub(crate) fn await_replay(leader: &Node, standbys: usize) {
    let end = leader.sql("SELECT pg_current_wal_lsn()").unwrap();
    let done = format!(
        "SELECT count(*) = 2 AND count(*) FILTER (WHERE replay_lsn >= '{end}') >= {standbys} FROM pg_stat_replication WHERE flush_lsn >= '{end}'"
    );
    wait_until("the standbys have caught up", TIMEOUT * 3, || {
        leader.sql(&done).is_ok_and(|it| it == "t")
    });
}

const REPORTS: &str = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

/// Blocks the replay on the standby that comes first by name.
fn hold_up_replay(cluster: &Cluster) {
    let leader = cluster.primary();
    let held = cluster.others(leader)[0];
    docker(&[
        "exec",
        "-d",
        &held.container.full,
        "psql",
        "-U",
        "postgres",
        "-c",
        "SELECT pg_sleep(600) FROM report",
    ]);
    wait_until("the report runs", TIMEOUT, || {
        held.sql(&format!("SELECT count(*) {REPORTS}"))
            .is_ok_and(|it| it == "1")
    });
    psql(leader, "BEGIN; LOCK report; COMMIT");
}

struct Database {
    cluster: Cluster,
    pages: usize,
}

impl Database {
    fn start(size: usize) -> Database {
        let parameters = parameters(512 + 512 * size);
        let cluster = Cluster::start(
            "bench-loaded",
            Store::Etcd,
            3,
            &[&USUAL[..], &[parameters.as_str()]].concat(),
        );
        let pages = PAGES * size;
        let fill = format!(
            "CREATE TABLE ballast AS SELECT repeat('x', 1950) FROM generate_series(1, {pages} * 4); CREATE TABLE report AS SELECT 1"
        );
        psql(cluster.primary(), &fill);
        with_pgbench(
            &cluster,
            "while :; do pgbench -n -c 4 -R 300 -T 3600; sleep 0.5; done",
        );
        Database { cluster, pages }
    }

    /// Loads the leader and injects the fault. Returns the outage, and the time until all members stream again. `before` runs after the checkpoint.
    fn harm(&self, fault: &Fault, before: &dyn Fn(&Cluster)) -> (Outage, Outage) {
        let cluster = &self.cluster;
        let leader = cluster.primary();
        psql(leader, "CHECKPOINT");
        await_replay(leader, 2);
        cluster
            .others(leader)
            .iter()
            .for_each(|it| psql(it, "CHECKPOINT"));
        before(cluster);
        // Locking a row dirties its page, and the first change after a checkpoint writes the whole page to the WAL.
        let rows = format!(
            "ARRAY(SELECT format('(%s,1)', n)::tid FROM generate_series(0, {}) n)",
            self.pages
        );
        psql(
            leader,
            &format!(
                "SET enable_seqscan = off; SELECT count(*) FROM (SELECT FROM ballast WHERE ctid = ANY ({rows}) FOR UPDATE) s"
            ),
        );
        await_replay(leader, if fault.name == HELD_UP.name { 1 } else { 2 });
        let address = (leader.ip(), 5432).into();
        let outage = block_on(async {
            let mut idle = Vec::new();
            for _ in 0..IDLE_SESSIONS {
                idle.push(connect(address, &leader.password, "").await.unwrap());
            }
            // The sessions are idle for minutes in the real case.
            pass(Duration::from_secs(3));
            std::thread::scope(|scope| {
                scope
                    .spawn(|| measure_fault(cluster, fault))
                    .join()
                    .unwrap()
            })
        });
        for node in cluster.all().iter().filter(|it| it.container.is_running()) {
            let _ = node.sql(&format!("SELECT pg_terminate_backend(pid) {REPORTS}"));
        }
        let (begin, began) = (clock::now(), clock::wall());
        start_stopped(cluster);
        cluster.await_healthy();
        (
            outage,
            (
                clock::now().since(begin).as_secs_f64(),
                phases_since(cluster, began, REJOINED),
            ),
        )
    }
}
