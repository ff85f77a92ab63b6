//! Times each feature through the interface that users call, at a usual size and at ten times that. Beside it, in the same run, is the plain tool
//! for that work, or the last release where there is none.

mod backups;
mod bucket;
mod members;
mod moving_in;
mod replicas;
mod starts;
mod upgrades;

use std::path::Path;
use std::time::Duration;

use howdah_support::clock;

use crate::cluster::{Node, SUPERUSER};
use crate::docker::{Container, Lab, setting, wait_until};
use crate::report::Report;
use crate::{Part, router};

const FEATURES: [Part; 11] = [
    ("backups", backups::measure),
    ("bucket", bucket::measure),
    ("import", moving_in::measure_import),
    ("move", moving_in::measure_moves),
    ("replicas", replicas::measure),
    ("upgrade", upgrades::measure),
    ("starts", starts::measure),
    ("router", router::measure_ratio),
    ("idle", members::measure_idle),
    ("clients", members::measure_clients),
    ("stops", members::measure_stops),
];

const LAST_RELEASE: &str = "the last release";
const LIMIT: Duration = Duration::from_secs(1800);

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let wanted = setting("FEATURES").unwrap_or_default();
    let wanted = Vec::from_iter(wanted.split(',').filter(|it| !it.is_empty()));
    let names = FEATURES.map(|(name, _)| name);
    assert!(
        wanted.iter().all(|it| names.contains(it)),
        "FEATURES: there are only {names:?}"
    );
    for (name, measure) in FEATURES {
        if wanted.is_empty() || wanted.contains(&name) {
            measure(report, runs);
            report.save();
        }
    }
}

fn seconds<T>(work: impl FnOnce() -> T) -> f64 {
    let began = clock::now();
    let _kept_until_the_end = work();
    clock::now().since(began).as_secs_f64()
}

/// Runs a script as the superuser, and returns what it has printed.
fn script(container: &Container, text: &str) -> String {
    let text = format!(
        "export PGUSER=postgres PGPASSWORD={SUPERUSER}; cd; mkdir -p /dev/shm/postgresql; {text}"
    );
    container
        .exec(&["bash", "-eo", "pipefail", "-c", &text])
        .unwrap()
}

/// The seconds that a script takes.
fn timed(container: &Container, text: &str) -> f64 {
    seconds(|| script(container, text))
}

/// The processor time that a container has used, in seconds.
fn processor_time(container: &Container) -> f64 {
    // A command in the container would count as its work.
    let pid = container.inspect()["State"]["Pid"].to_string();
    let root = Path::new("/proc").join(pid).join("root");
    let read = |file: &str| std::fs::read_to_string(root.join("sys/fs/cgroup").join(file));
    let number = |text: &str, at| {
        text.split_whitespace()
            .nth(at)
            .unwrap()
            .parse::<f64>()
            .unwrap()
    };
    match read("cpuacct/cpuacct.usage") {
        Ok(nanoseconds) => number(&nanoseconds, 0) / 1e9,
        Err(_) => number(&read("cpu.stat").unwrap(), 1) / 1e6,
    }
}

/// Starts a member without others, and waits until it takes writes.
fn single(lab: &Lab, name: &str, image: &str, options: &[&str]) -> Node {
    let password = format!("--env=PATRONI_SUPERUSER_PASSWORD={SUPERUSER}");
    let own = ["--no-healthcheck", "--env=PATRONI_SCOPE=demo", &password];
    await_writes(lab.run(name, image, &[&own, options].concat(), &[]))
}

fn await_writes(container: Container) -> Node {
    let (ip, password) = (container.ip().unwrap(), SUPERUSER.to_owned());
    wait_until("the server takes writes", LIMIT, || {
        crate::client::query((ip, 5432).into(), &password, "SELECT txid_current()").is_ok()
    });
    Node {
        container,
        password,
    }
}

/// Starts a container of this image that runs nothing.
fn machine(lab: &Lab, name: &str, image: &str, options: &[&str]) -> Container {
    let own = ["--no-healthcheck", "--init", "--entrypoint=sleep"];
    lab.run(name, image, &[&own, options].concat(), &["infinity"])
}

/// A script that starts a new server without Howdah, which admits everyone.
const PLAIN_SERVER: &str = "initdb -kU postgres -A trust >/dev/null; echo 'host all,replication all all trust' >>$PGDATA/pg_hba.conf
    printf '%s\\n' \"listen_addresses = '*'\" 'max_locks_per_transaction = 1024' >>$PGDATA/postgresql.conf; pg_ctl -swl /tmp/log start";

/// A script that adds four tables with this many megabytes together, in rows that compress about as well as real ones.
fn rows(megabytes: u32) -> String {
    format!(
        "for n in 1 2 3 4; do psql -qc \"CREATE TABLE orders$n AS SELECT i::bigint AS id, random() AS price, md5(random()::text) AS token, \
         repeat('to be delivered ', 12) || i AS note FROM generate_series(1, {megabytes} * 900) i; ALTER TABLE orders$n ADD PRIMARY KEY (id)\"; done
         psql -qc 'VACUUM FREEZE' -c CHECKPOINT"
    )
}

/// A script that adds this many tables, with five files each.
fn tables(count: u32) -> String {
    format!(
        "{{ echo 'SET synchronous_commit = off;'; seq {count} | sed \"s/.*/CREATE TABLE t& (id serial PRIMARY KEY, x text); INSERT INTO t& VALUES (1, 'a');/\"; }} | psql -q
         psql -qc CHECKPOINT"
    )
}
