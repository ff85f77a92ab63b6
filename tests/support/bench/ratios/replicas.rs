//! A new replica, and a former leader that is rewound, with many files.

use testkit::members::Member as _;
use testkit::releases::LastImage;

use super::{LAST_RELEASE, LIMIT, script, seconds, tables, timed};
use crate::cluster::{Cluster, Node, Store};
use crate::docker::{docker, image, wait_until};
use crate::report::Report;
use crate::scene::USUAL;

pub(super) fn measure(report: &mut Report, _runs: usize) {
    for count in [2000, 20_000] {
        let cluster = Cluster::start_without_waiting("bench-replicas", Store::LoneEtcd, 0, &[]);
        let mounts =
            ["1", "2"].map(|it| format!("--volume={}:/var/lib/postgresql", cluster.lab.volume(it)));
        let settings = [&USUAL[..], &["PATRONI_MAXIMUM_LAG_ON_FAILOVER=1000000000"]].concat();
        let start = |image: &str, at: usize| {
            cluster.start_member_of(
                image,
                at + 1,
                2,
                &settings,
                &["--no-healthcheck", &mounts[at]],
            )
        };
        let mut nodes = vec![start(&image(), 0)];
        nodes[0].await_writable();
        script(&nodes[0].container, &format!("{}; sync", tables(count)));
        let ours = seconds(|| {
            nodes.push(start(&image(), 1));
            await_streaming(&nodes[1]);
        });
        let copy = "PGPASSWORD=replication-secret pg_basebackup -h node1 -U replicator -D peer -c fast --sync-method=syncfs";
        let theirs = timed(&nodes[1].container, copy);
        script(&nodes[1].container, "rm -r peer; sync");
        let files = count * 5;
        report.ratio(
            &format!("a new replica with {files} files, until it streams"),
            "s",
            "`pg_basebackup` with `syncfs`",
            &[[ours, theirs]],
        );

        let ours = rejoin(&nodes[0], &nodes[1]);
        let last = LastImage::optimised(&cluster.lab);
        nodes[0].container.stop();
        docker(&["rm", &nodes[0].container.full]);
        nodes[0] = start(&last.0, 0);
        await_streaming(&nodes[0]);
        script(&nodes[1].container, "patronictl switchover --force");
        await_streaming(&nodes[1]);
        let theirs = rejoin(&nodes[0], &nodes[1]);
        report.ratio(
            "the rewind of a killed leader, until it streams",
            "s",
            LAST_RELEASE,
            &[[ours, theirs]],
        );
    }
}

fn await_streaming(node: &Node) {
    let ip = node.ip();
    wait_until("it streams", LIMIT, || {
        let status = crate::client::query(
            (ip, 5432).into(),
            &node.password,
            "SELECT status FROM pg_stat_wal_receiver",
        );
        status.is_ok_and(|it| it == "streaming")
    });
}

/// Kills the leader after more writes than the network's buffers hold for the frozen replica. Returns the seconds from its start.
fn rejoin(leader: &Node, replica: &Node) -> f64 {
    leader.await_writable();
    replica.await_streaming();
    [leader, replica]
        .iter()
        .for_each(|it| drop(script(&it.container, "psql -qc CHECKPOINT; sync")));
    replica.container.pause();
    script(
        &leader.container,
        "psql -qc \"INSERT INTO t1 SELECT i, 'b' FROM generate_series((SELECT max(id) + 1 FROM t1), (SELECT max(id) + 200000 FROM t1)) i\"",
    );
    leader.container.kill();
    replica.container.unpause();
    replica.await_writable();
    let took = seconds(|| {
        leader.container.start();
        await_streaming(leader);
    });
    assert!(
        leader.container.logs().contains("pg_rewind"),
        "there was no rewind"
    );
    took
}
