//! Measures how soon throughput returns after a switchover to a standby whose cache is cold. Each member's disk gives 1,000 reads a second, like a
//! cloud volume, and clients want 3,000 random rows a second from 600 MB.

use std::process::Command;

use testkit::members::Member as _;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::commits::switch_over;
use crate::docker::{Container, docker, image, wait_until};
use crate::loaded::{await_replay, parameters, psql};
use crate::report::Report;
use crate::scene::USUAL;

const RATE: f64 = 3000.0;
/// How long a new leader without warming is watched.
const SECONDS: usize = 60;

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let root = docker(&["info", "-f", "{{.DockerRootDir}}"]);
    let disk = Command::new("findmnt")
        .args(["--nofsroot", "-no", "SOURCE", "-T", &root])
        .output()
        .unwrap();
    let limit = format!(
        "--device-read-iops={}:1000",
        String::from_utf8_lossy(&disk.stdout).trim()
    );
    let parameters = parameters(1024);
    let settings = [&USUAL[..], &[parameters.as_str()]].concat();
    let mut cluster = Cluster::start_without_waiting("bench-cache", Store::Etcd, 0, &[]);
    for number in 1..=3 {
        let node = cluster.start_member_of(&image(), number, 3, &settings, &[&limit]);
        cluster.nodes.push(node);
    }
    cluster.await_healthy();
    let client = with_pgbench(&cluster, "sleep infinity");
    psql(
        &cluster.primary().container,
        "postgres",
        "CREATE EXTENSION pg_prewarm",
    );
    let recovery = |seconds: usize| {
        let leader = cluster.primary();
        let cold = cluster.others(leader)[0];
        psql(
            &leader.container,
            "postgres",
            "SELECT pg_prewarm('pgbench_accounts'), pg_prewarm('pgbench_accounts_pkey')",
        );
        psql(&leader.container, "postgres", "CHECKPOINT");
        await_replay(&leader.container, 2);
        cold.container.restart();
        cluster.await_healthy();
        let data = cold.sql("SHOW data_directory").unwrap();
        cold.container
            .shell(&format!(
                "sync; for file in {data}/base/*/*; do dd if=$file iflag=nocache count=0; done"
            ))
            .unwrap();
        wait_until("the leader knows that both stream", TIMEOUT, || {
            leader
                .get("/cluster")
                .is_some_and(|(_, it)| it.matches("streaming").count() == 2)
        });
        switch_over(&cluster);
        // pgbench does not wait for a primary.
        wait_until("the new leader takes writes", TIMEOUT, || {
            cold.sql("SELECT pg_is_in_recovery()")
                .is_ok_and(|it| it == "f")
        });
        let printed = client
            .shell(&format!(
                "pgbench -n -S -M prepared -c 16 -R {RATE} -P 1 -T {seconds} 2>&1"
            ))
            .unwrap();
        let rates = printed.lines().filter_map(|line| {
            line.strip_prefix("progress: ")?
                .split_once(" s, ")?
                .1
                .split_once(" tps")?
                .0
                .parse::<f64>()
                .ok()
        });
        let slow = rates
            .enumerate()
            .find(|(_, rate)| *rate >= RATE * 0.9)
            .map(|(slow, _)| slow);
        let slow = slow.unwrap_or_else(|| panic!("the throughput has not returned: {printed}"));
        cluster.await_healthy();
        (slow + 1) as f64
    };
    let row = "until a second has 90 % of the throughput, after a switchover to a cold standby";
    report.medians(row, "s", (0..runs).map(|_| recovery(SECONDS / 6)).collect());
    cluster.primary().patch("/config", r#"{"prewarm_rate": 0}"#);
    report.medians(
        "the same with `prewarm_rate: 0`",
        "s",
        vec![recovery(SECONDS)],
    );
}

/// Creates pgbench's tables with 600 MB of data, and returns a container from which to run it.
fn with_pgbench(cluster: &Cluster, script: &str) -> Container {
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
