//! Cluster setup and fault injection shared by the parts of the benchmark.

use std::time::Duration;

use howdah_support::clock;
use serde_json::json;
use testkit::judge::longest_gap;
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Store, TIMEOUT};
use crate::docker::{setting, wait_until};

/// The interval between writes when an outage is measured.
pub(crate) const FINE: Duration = Duration::from_millis(2);

/// The default timings of a cluster.
pub(crate) const USUAL: [&str; 3] = [
    "PATRONI_TTL=30",
    "PATRONI_LOOP_WAIT=10",
    "PATRONI_RETRY_TIMEOUT=10",
];

/// The `ttl`, `loop_wait` and `retry_timeout`, in seconds, for the rows that use a short lease.
pub(crate) fn short_lease() -> [u32; 3] {
    let Some(text) = setting("TIMINGS") else {
        return [5, 1, 2];
    };
    let timings: Vec<u32> = text
        .split(',')
        .filter_map(|part| part.trim().parse().ok())
        .collect();
    timings
        .try_into()
        .unwrap_or_else(|_| panic!("TIMINGS={text}: three numbers are wanted, as 5,1,2"))
}

/// Starts a healthy three-member cluster whose failovers wait for the short lease. The timings are set through the REST API, which works for any
/// image.
pub(crate) fn with_short_lease(story: &str, store: Store) -> Cluster {
    let cluster = Cluster::start(story, store, 3, &[]);
    let [ttl, loop_wait, retry_timeout] = short_lease();
    let wanted = json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout, "fast_failover": false});
    let (status, answer) = cluster.primary().patch("/config", &wanted.to_string());
    assert_eq!(status, 200, "{answer}");
    // The current lease still has the old `ttl`.
    pass(Duration::from_secs(u64::from(ttl)));
    cluster.await_healthy();
    cluster
}

/// Waits for a fixed time. It is only for measurements that depend on elapsed time.
pub(crate) fn pass(time: Duration) {
    let end = clock::now() + time;
    wait_until("that time has passed", time + TIMEOUT, || {
        clock::now() >= end
    });
}

/// Whether the image is Howdah's. Only that image has an agent process separate from its PID 1.
pub(crate) fn is_ours(cluster: &Cluster) -> bool {
    let container = &cluster.primary().container;
    container.exec(&["howdah", "--version"]).is_ok()
}

/// Injects and repairs a fault `runs` times. Returns the longest time without a write for each run, in seconds.
pub(crate) fn harmed(
    runs: usize,
    pause: Duration,
    cluster: &Cluster,
    harm: impl Fn(&Cluster),
    mend: impl Fn(&Cluster),
) -> Vec<f64> {
    let recorder = Recorder::every(pause, cluster.primary(), &cluster.all());
    let measure = |_| {
        recorder.written_after(clock::now(), TIMEOUT);
        let begin = clock::now();
        harm(cluster);
        // Docker can be slow to inject the fault, and sessions briefly outlive their postmaster. So the outage is the longest gap between writes.
        let harmed = clock::now() + Duration::from_secs(1);
        let first = recorder.written_after(harmed, TIMEOUT * 2);
        mend(cluster);
        cluster.await_healthy();
        longest_gap(&recorder.between(begin, first.acknowledged)).as_secs_f64()
    };
    let values = (0..runs).map(measure).collect();
    recorder.finish();
    values
}

pub(crate) fn start_stopped(cluster: &Cluster) {
    for node in &cluster.nodes {
        if !node.container.is_running() {
            node.container.start();
        }
    }
}
