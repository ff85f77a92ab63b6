//! Measures the time without writes during a major upgrade.

use howdah_support::clock;
use testkit::judge::longest_gap;
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, Store, TIMEOUT};
use crate::docker::{Lab, docker, image_of_major, image_with_older};
use crate::report::Report;
use crate::scene::FINE;

const PASSWORD: &str = "bench-secret";

pub(crate) fn measure(report: &mut Report, runs: usize) {
    for (what, scale) in [
        (
            "from PostgreSQL 15 to 17 with 20 MB, longest time without a write",
            1,
        ),
        ("the same with 1.5 GB", 100),
    ] {
        let values = (0..runs).map(|_| without_writes(scale)).collect();
        report.medians(what, "s", values);
    }
    for (size, scale) in [("300 MB", 20), ("3 GB", 200)] {
        for (mode, strict) in [("quorum", "false"), ("strict quorum", "true")] {
            let fill = format!("pgbench -qiU postgres -I dtGvp -s {scale} postgres");
            let values = (0..runs)
                .map(|_| of_three_members(&fill, strict).0)
                .collect();
            report.medians(
                &format!("three members with {size}, {mode} commits"),
                "s",
                values,
            );
        }
    }
}

/// Like `without_writes`, for a cluster with two standbys. The client writes until they have followed. `fill` is the script that
/// makes the data. It also returns what the command has printed.
pub(crate) fn of_three_members(fill: &str, strict: &str) -> (f64, String) {
    let strict = format!("PATRONI_SYNCHRONOUS_MODE_STRICT={strict}");
    // The load takes all the machine has, and must not cost the leader its lease.
    let settings = [
        "PATRONI_SYNCHRONOUS_MODE=quorum",
        &strict,
        "PATRONI_TTL=30",
        "PATRONI_LOOP_WAIT=10",
        "PATRONI_RETRY_TIMEOUT=10",
    ];
    let mut cluster = Cluster::start_without_waiting("bench-upgrade", Store::Raft, 0, &[]);
    let mounts =
        ["1", "2", "3"].map(|name| format!("{}:/var/lib/postgresql", cluster.lab.volume(name)));
    for image in [image_of_major(15), image_with_older(17)] {
        for node in std::mem::take(&mut cluster.nodes) {
            node.container.stop();
            docker(&["rm", &node.container.full]);
        }
        cluster.nodes = (0..3)
            .map(|at| cluster.start_member_of(&image, at + 1, 3, &settings, &["-v", &mounts[at]]))
            .collect();
        cluster.await_healthy();
        cluster.nodes.await_quorum();
        if image == image_of_major(15) {
            cluster.primary().container.shell(fill).unwrap();
            for node in [cluster.primary()].into_iter().chain(&cluster.nodes) {
                node.container
                    .shell("psql -qU postgres -c checkpoint")
                    .unwrap();
            }
        }
    }
    let leader = cluster.primary();
    let recorder = Recorder::every(FINE, leader, &cluster.all());
    recorder.written_after(clock::now(), TIMEOUT);
    let said = leader
        .container
        .exec(&["patronictl", "upgrade", "17", "--force"])
        .unwrap();
    cluster.await_healthy();
    cluster.nodes.await_quorum();
    recorder.written_after(clock::now(), TIMEOUT);
    (longest_gap(&recorder.finish()).as_secs_f64(), said)
}

/// Upgrades a database with `scale` times 100,000 `pgbench` accounts. Returns the longest time without a write, in seconds.
fn without_writes(scale: u32) -> f64 {
    let lab = Lab::new("bench-upgrade");
    let mount = format!("{}:/var/lib/postgresql", lab.volume("data"));
    let secret = format!("PATRONI_SUPERUSER_PASSWORD={PASSWORD}");
    let run = |image: &str| {
        let options = ["-v", &mount, "-e", "PATRONI_SCOPE=b", "-e", &secret];
        let node = Node {
            container: lab.run("one", image, &options, &[]),
            password: PASSWORD.to_owned(),
        };
        node.await_writable();
        node
    };
    let old = run(&image_of_major(15));
    let fill = format!("pgbench -qiU postgres -s {scale} postgres");
    old.container.shell(&fill).unwrap();
    old.container.stop();
    docker(&["rm", &old.container.full]);

    let new = run(&image_with_older(17));
    let recorder = Recorder::every(FINE, &new, &[&new]);
    recorder.written_after(clock::now(), TIMEOUT);
    let upgrade = ["patronictl", "upgrade", "17", "--force"];
    new.container.exec(&upgrade).unwrap();
    recorder.written_after(clock::now(), TIMEOUT);
    longest_gap(&recorder.finish()).as_secs_f64()
}
