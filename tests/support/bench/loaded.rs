//! Measures outages on a busy database in the production mode, through the router: 400 MB of dirty buffers and as much WAL since the last
//! checkpoint, 300 idle sessions, and pgbench at 300 transactions a second. Then it does the same with four times the dirty buffers and WAL.

use std::time::Duration;

use howdah_support::clock;
use testkit::containers::production::{MEMBERS, PASSWORD, member_options, prepare_client};
use testkit::recorder::Recorder;

use crate::cluster::TIMEOUT;
use crate::docker::{Container, Lab, docker, image, setting, wait_until};
use crate::outage::{Fault, Outage, Phase, phases_since, report_phases};
use crate::production::{FOLLOWED, HANDED_OVER, Members, PROMOTED, killed, switchover};
use crate::report::Report;
use crate::scene::{FINE, pass};

/// The pages that are dirtied at the smaller size.
const PAGES: usize = 51_200;
const IDLE_SESSIONS: usize = 300;

const REJOINED: &[Phase] = &[
    ("its history is compared", "comparing histories: done"),
    ("its crash recovery is done", "single user mode: done"),
    ("it is rewound", "running pg_rewind: done"),
];
const HELD_UP: &str = "the same while a report holds up one standby's replay";
const REPORTS: &str = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

fn faults<'a>() -> [Fault<Members<'a>>; 5] {
    [
        killed(),
        switchover(),
        Fault {
            name: HELD_UP,
            ..switchover()
        },
        Fault {
            name: "`docker stop` of the leader",
            begin: |members| drop(docker(&["stop", &members.leader.full])),
            phases: HANDED_OVER,
        },
        Fault {
            name: "PostgreSQL crashes",
            begin: |members| members.leader.signal_postmaster("KILL"),
            phases: &[
                ("the key is released", "can take over sooner"),
                PROMOTED,
                FOLLOWED,
            ],
        },
    ]
}

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let sizes = setting("SIZES").unwrap_or("1,4".to_owned());
    for size in sizes
        .split(',')
        .map(|it| it.parse().expect("SIZES: numbers are wanted"))
    {
        let database = Database::start(size);
        let label = |name| format!("{} MB: {name}", 400 * size);
        let [_, plain, held_up, ..] = faults().map(|fault| {
            let (outages, returns): (Vec<_>, Vec<_>) =
                (0..runs).map(|_| database.harm(&fault)).unzip();
            let median = report_phases(report, &label(fault.name), fault.phases, outages);
            if fault.name == killed().name {
                let name = label("the killed leader streams again, from its start");
                report_phases(report, &name, REJOINED, returns);
            }
            median
        });
        let ratio = format!("{:.1} times a plain one", held_up / plain);
        report.fact(&label("the switchover beside a report"), &ratio);
    }
}

/// Runs SQL as the superuser in this database, without a time limit.
pub(crate) fn psql(member: &Container, database: &str, sql: &str) -> String {
    let command = ["psql", "-U", "postgres", "-d", database, "-Atc", sql];
    member.exec(&command).unwrap()
}

/// The settings of a member with so many megabytes of shared buffers, which checkpoints only when it is told to.
pub(crate) fn parameters(megabytes: usize) -> String {
    format!(
        "PATRONI_BOOTSTRAP_DCS={{postgresql: {{use_pg_rewind: true, parameters: {{shared_buffers: {megabytes}MB, max_connections: 400, \
         max_wal_size: 32GB, checkpoint_timeout: 1d, max_standby_streaming_delay: 10min}}}}}}"
    )
}

pub(crate) fn await_replay(leader: &Container, standbys: usize) {
    let end = psql(leader, "postgres", "SELECT pg_current_wal_lsn()");
    let done = format!(
        "SELECT count(*) = 2 AND count(*) FILTER (WHERE replay_lsn >= '{end}') >= {standbys} FROM pg_stat_replication WHERE flush_lsn >= '{end}'"
    );
    wait_until("the standbys have caught up", TIMEOUT * 3, || {
        psql(leader, "postgres", &done) == "t"
    });
}

/// Blocks the replay on the standby that comes first by name, and returns it.
fn hold_up_replay<'a>(members: &Members<'a>) -> &'a Container {
    let held = members.standbys().next().unwrap();
    let report = "psql -U postgres -d app -c 'SELECT pg_sleep(600) FROM report'";
    docker(&["exec", "-d", &held.full, "sh", "-c", report]);
    wait_until("the report runs", TIMEOUT, || {
        psql(held, "app", &format!("SELECT count(*) {REPORTS}")) == "1"
    });
    psql(members.leader, "app", "BEGIN; LOCK report; COMMIT");
    held
}

struct Database {
    members: Vec<Container>,
    client: Container,
    printed: String,
    pages: usize,
    _lab: Lab,
}

impl Database {
    fn start(size: usize) -> Database {
        let (lab, image) = (Lab::new("bench-loaded"), image());
        let idle = |name: &str| {
            let options = ["--no-healthcheck", "--init", "--entrypoint=sleep"];
            lab.run(name, &image, &options, &["infinity"])
        };
        let (common, parameters) = (member_options(), parameters(512 + 512 * size));
        let mut options: Vec<&str> = common.iter().map(String::as_str).collect();
        options.extend(["--env", &parameters]);
        // A host keeps its name and address while its member is down.
        let hosts = MEMBERS.map(idle);
        let member = |host: &Container| {
            lab.run_beside(host, &format!("{}-member", host.name), &image, &options)
        };
        let (members, client): (Vec<_>, _) = (hosts.iter().map(member).collect(), idle("client"));
        let leader = Members::whole(members.iter().collect()).leader;
        let pages = PAGES * size;
        let fill = format!(
            "CREATE TABLE ballast AS SELECT repeat('x', 1950) FROM generate_series(1, {pages} * 4); CREATE TABLE report AS SELECT 1"
        );
        psql(leader, "app", &fill);
        let database = Database {
            printed: prepare_client(leader, &client),
            members,
            client,
            pages,
            _lab: lab,
        };
        database.in_client(&[], r#"pgbench -i -q -I dtGvp -s 40 "$0""#);
        let load = r#"while :; do pgbench -n -c 4 -R 300 -T 3600 "$0"; sleep 0.5; done"#;
        database.in_client(&["--detach"], load);
        database
    }

    /// Runs a script that finds the printed string in `$0`.
    fn in_client(&self, options: &[&str], script: &str) {
        let password = format!("--env=PGPASSWORD={PASSWORD}");
        let command = [&self.client.full, "sh", "-c", script, &self.printed];
        docker(&[&["exec", "--workdir=/tmp", &password], options, &command].concat());
    }

    fn whole(&self) -> Members<'_> {
        Members::whole(self.members.iter().collect())
    }

    /// Loads the leader and injects the fault. Returns the outage, and the time until all members stream again.
    fn harm<'a>(&'a self, fault: &Fault<Members<'a>>) -> (Outage, Outage) {
        let members = self.whole();
        let leader = members.leader;
        psql(leader, "app", "CHECKPOINT");
        await_replay(leader, 2);
        for standby in members.standbys() {
            psql(standby, "app", "CHECKPOINT");
        }
        let held = (fault.name == HELD_UP).then(|| hold_up_replay(&members));
        // Locking a row dirties its page, and the first change after a checkpoint writes the whole page to the WAL.
        let dirty = format!(
            "SET enable_seqscan = off; SELECT count(*) FROM (SELECT FROM ballast \
             WHERE ctid = ANY (ARRAY(SELECT format('(%s,1)', n)::tid FROM generate_series(0, {}) n)) FOR UPDATE) s",
            self.pages
        );
        psql(leader, "app", &dirty);
        await_replay(leader, 2 - held.iter().len());
        let idle = format!(
            r#"echo '\sleep 600 s' >idle.sql; echo $$ >idle.pid; PGAPPNAME=idle exec pgbench -n -c {IDLE_SESSIONS} -t 1 -f idle.sql "$0""#
        );
        self.in_client(&["--detach"], &idle);
        wait_until("the idle sessions are open", TIMEOUT, || {
            let open = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'idle'";
            psql(leader, "app", open) == IDLE_SESSIONS.to_string()
        });
        // The sessions are idle for minutes in the real case.
        pass(Duration::from_secs(3));
        let recorder = Recorder::in_container(&self.client, &self.printed, &[], FINE);
        let [outage, _] = members.harm(&recorder, fault);
        drop(recorder);
        self.in_client(&[], "kill $(cat idle.pid)");
        if let Some(held) = held {
            psql(
                held,
                "app",
                &format!("SELECT pg_terminate_backend(pid) {REPORTS}"),
            );
        }
        let (begin, began) = (clock::now(), clock::wall());
        let members = self.whole();
        let took = clock::now().since(begin).as_secs_f64();
        (outage, (took, phases_since(&members.all, began, REJOINED)))
    }
}
