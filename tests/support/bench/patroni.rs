//! Measures the same faults under Howdah and under Patroni, in turns. Both have three hosts, quorum commits, and a proxy beside the application.
//!
//! Howdah has the defaults of its production mode. Patroni is set up for speed: it has its shortest lease and gives a crashed primary up at once,
//! HAProxy checks five times a second, and etcd's data is in memory. As with an etcd on disks of its own, a hung data disk does not reach it.

use std::time::Duration;

use howdah_support::clock;
use serde_json::{Value, json};
use testkit::containers::production::application::Application;
use testkit::containers::production::machines::Machines;
use testkit::containers::production::{MEMBERS, PASSWORD, await_whole};
use testkit::judge::outage;
use testkit::recorder::CREATE_TABLE;

use crate::docker::{Container, image};
use crate::hosts::{CUT_POWER, KILL, Strike};
use crate::report::Report;

const IMAGE: &str = "howdah-patroni";
/// Three of Patroni's leases.
const LIMIT: Duration = Duration::from_secs(60);

const SWITCHOVER: Strike = |machines, at| {
    let command = [
        "patronictl",
        "switchover",
        "--force",
        "--candidate",
        MEMBERS[(at + 1) % 3],
    ];
    machines.all[at].member.exec(&command).unwrap();
};

const FAULTS: [(&str, Strike); 4] = [
    ("planned switchover", SWITCHOVER),
    ("the leader's container is killed", KILL),
    ("the leader's host loses power", CUT_POWER),
    ("the leader's disk hangs", |machines, at| {
        machines.all[at].hang_disk()
    }),
];

fn configuration(name: &str) -> Value {
    let role = |name: &str| json!({"username": name, "password": PASSWORD});
    json!({
        "scope": "bench",
        "name": name,
        "restapi": {"listen": "0.0.0.0:8008", "connect_address": format!("{name}:8008")},
        // Its own host's etcd is never the one that is lost.
        "etcd3": {"hosts": [format!("{name}:2379")], "use_proxies": true},
        "bootstrap": {
            "initdb": ["data-checksums"],
            "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 3, "primary_start_timeout": 0, "synchronous_mode": "quorum"}
        },
        "postgresql": {
            "listen": "0.0.0.0:5432",
            "connect_address": format!("{name}:5432"),
            "data_dir": "/var/lib/postgresql/data",
            "use_pg_rewind": true,
            "basebackup": {"checkpoint": "fast"},
            "parameters": {"unix_socket_directories": "/tmp"},
            "authentication": {"superuser": role("postgres"), "replication": role("replicator")},
            "pg_hba": ["local all all trust", "host all,replication all all scram-sha-256"]
        }
    })
}

fn haproxy() -> String {
    let servers = MEMBERS
        .map(|name| format!("server {name} {name}:5432\n"))
        .concat();
    format!(
        "listen primary
         bind 127.0.0.1:5000
         retries 0
         timeout connect 500ms
         timeout check 1s
         timeout client 30m
         timeout server 30m
         option httpchk GET /primary
         default-server check port 8008 inter 200ms fall 2 rise 1 on-marked-down shutdown-sessions
         {servers}"
    )
}

/// The folder of the Python package that `tests/support/install/python.sh` has installed.
fn package() -> String {
    let mut pythons = std::fs::read_dir(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/target/interop/patroni/lib"
    ))
    .unwrap();
    format!(
        "{}/site-packages/patroni",
        pythons.next().unwrap().unwrap().path().display()
    )
}

fn under_patroni() -> Application {
    let machines = Machines::running(IMAGE, |name, _| {
        vec![
            format!("--env=PATRONI_CONFIGURATION={}", configuration(name)),
            format!("--volume={}:/opt/patroni:ro", package()),
            // `patronictl` reads these two.
            format!("--env=PATRONI_ETCD3_HOST={name}:2379"),
            "--env=PATRONI_SCOPE=bench".to_owned(),
            "--env=PGHOST=/tmp".to_owned(),
        ]
    });
    let run = |host: &Container, name: &str, script: &str| {
        let network = format!("--network=container:{}", host.full);
        machines.lab.launch(
            name,
            IMAGE,
            &[&network, "--tmpfs=/tmp"],
            &["sh", "-c", script],
        )
    };
    let peers = MEMBERS
        .map(|name| format!("{name}=http://{name}:2380"))
        .join(",");
    for host in machines.all.iter().map(|it| &it.host) {
        let name = &host.name;
        let etcd = format!(
            "exec etcd --name {name} --data-dir /tmp/etcd --initial-cluster {peers} \
             --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://{name}:2380 \
             --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://{name}:2379"
        );
        run(host, &format!("{name}-etcd"), &etcd);
    }
    let leader = &machines.all[await_whole(&machines.members())].member;
    let role = format!("CREATE USER app PASSWORD '{PASSWORD}'");
    leader
        .exec(&["psql", "-c", &role, "-c", "CREATE DATABASE app OWNER app"])
        .unwrap();
    leader
        .exec(&["psql", "-U", "app", "-c", CREATE_TABLE])
        .unwrap();
    run(
        &machines.client,
        "haproxy",
        &format!(
            "echo '{}' >/tmp/cfg; exec haproxy -db -f /tmp/cfg",
            haproxy()
        ),
    );
    Application::through(
        machines,
        "host=127.0.0.1 port=5000 user=app connect_timeout=2".to_owned(),
    )
}

/// The longest time without a commit in seconds, or `None` if no other member commits within `LIMIT`. A lost commit fails the run.
fn suffer(application: &Application, strike: Strike) -> Option<f64> {
    let leader = application.leader();
    let timeline = application.await_commit(clock::now());
    let begin = clock::now();
    strike(&application.machines, leader);
    let first = application
        .recorder
        .try_written(LIMIT, |it| it.timeline > timeline)?;
    application.assert_kept_by((leader + 1) % 3);
    Some(outage(&application.recorder.acks(), begin, first.acknowledged).as_secs_f64())
}

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let version = crate::docker::try_run_once(&[
        &format!("--volume={}:/opt/patroni:ro", package()),
        IMAGE,
        "patronictl",
        "version",
    ]);
    report.fact(&format!("{} is compared with", image()), &version.unwrap());
    for (fault, strike) in FAULTS {
        let pair = |_| {
            let ours = suffer(&Application::on(Machines::start()), strike);
            (ours, suffer(&under_patroni(), strike))
        };
        let (ours, theirs): (Vec<_>, Vec<_>) = (0..runs).map(pair).unzip();
        for (name, outages) in [("Howdah", ours), ("Patroni", theirs)] {
            let (row, ended) = (
                format!("{name}: {fault}"),
                Vec::from_iter(outages.into_iter().flatten()),
            );
            if ended.len() < runs {
                report.fact(
                    &row,
                    &format!(
                        "no failover within {LIMIT:?} in {} of {runs} runs",
                        runs - ended.len()
                    ),
                );
            }
            if !ended.is_empty() {
                report.medians(&row, "s", ended);
            }
        }
    }
}
