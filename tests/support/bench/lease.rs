//! Measures the failover of an asynchronous cluster whose dead leader is replaced when its lease ends.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::docker::Container;
use crate::report::Report;
use crate::scene::{FINE, harmed, short_lease, start_stopped, with_short_lease};

/// How many clusters are measured in parallel. They mostly wait, and each store would take a minute and a half on its own.
const SIDE_BY_SIDE: usize = 3;
/// A write interval that is short compared to a lease, and loads the machine less than [`FINE`].
const COARSE: Duration = Duration::from_millis(10);

const STORES: [(Store, &str); 6] = [
    (Store::Etcd, ""),
    (Store::Raft, "the same with the embedded store"),
    (Store::Consul, "the same with Consul"),
    (Store::Etcd2, "the same with etcd's API v2"),
    (Store::Zookeeper, "the same with ZooKeeper"),
    (Store::Kubernetes, "the same with Kubernetes"),
];

pub(crate) fn measure(report: &mut Report, runs: usize) {
    let [ttl, ..] = short_lease();
    let first = format!("the leader's container is killed, `ttl` {ttl}");
    for stores in STORES.chunks(SIDE_BY_SIDE) {
        let measured: Vec<Vec<f64>> = std::thread::scope(|scope| {
            let begin = |(store, _): &(Store, _)| {
                let store = *store;
                scope.spawn(move || container_killed(store, runs))
            };
            let threads: Vec<_> = stores.iter().map(begin).collect();
            threads.into_iter().map(|it| it.join().unwrap()).collect()
        });
        for ((_, name), values) in stores.iter().zip(measured) {
            let name = if name.is_empty() { &first } else { *name };
            report.medians(name, "s", values);
        }
    }
    report.medians(
        "the leader's key is deleted, `loop_wait` 10",
        "s",
        after_the_key(runs),
    );
}

fn container_killed(store: Store, runs: usize) -> Vec<f64> {
    let kill = |cluster: &Cluster| cluster.primary().container.kill();
    let cluster = with_short_lease("bench-kill", store);
    harmed(runs, COARSE, &cluster, kill, start_stopped)
}

/// The seconds from the deletion of the leader key to the next write. This leaves out the lease, whose length is only a setting.
fn after_the_key(runs: usize) -> Vec<f64> {
    let timings = [
        "PATRONI_TTL=20",
        "PATRONI_LOOP_WAIT=10",
        "PATRONI_RETRY_TIMEOUT=5",
    ];
    let cluster = Cluster::start("bench-key", Store::Etcd, 3, &timings);
    let recorder = Recorder::every(FINE, cluster.primary(), &cluster.all());
    let measure = |_| {
        recorder.written_after(clock::now(), TIMEOUT);
        let watch = DeletionWatch::start(&cluster.servers[0]);
        cluster.primary().container.kill();
        let gone = watch.wait();
        let first = recorder.written_after(gone, TIMEOUT);
        start_stopped(&cluster);
        cluster.await_healthy();
        first.acknowledged.since(gone).as_secs_f64()
    };
    let values = (0..runs).map(measure).collect();
    recorder.finish();
    values
}

/// Watches for etcd to delete the leader key. Polling would miss the deletion, because the key is acquired again so quickly.
struct DeletionWatch(Child, BufReader<ChildStdout>);

impl DeletionWatch {
    fn start(etcd: &Container) -> DeletionWatch {
        let mut docker = Command::new("docker");
        docker.args([
            "exec",
            &etcd.full,
            "etcdctl",
            "watch",
            "/service/demo/leader",
        ]);
        let mut child = docker
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        DeletionWatch(child, output)
    }

    fn wait(mut self) -> Moment {
        let mut line = String::new();
        while line.trim() != "DELETE" {
            line.clear();
            assert!(self.1.read_line(&mut line).unwrap() > 0, "the watch ended");
        }
        let now = clock::now();
        let _ = self.0.kill();
        let _ = self.0.wait();
        now
    }
}
