//! When to ask a cluster for its nodes again (spec/dcs.md §5.2, "Node failover").

use std::time::Duration;

use howdah_member::dcs::Timings;
use tokio::sync::Notify;

/// The delay before each discovery. Failures come in bursts, because other nodes fail or other requests notice, and one discovery covers them all.
const DISCOVERY_DELAY: Duration = Duration::from_secs(1);

/// The minimum interval between routine refreshes of a complete list.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// Times node discovery. It is notified when a request has had to move to another node.
#[derive(Debug, Default)]
pub(crate) struct Schedule(Notify);

impl Schedule {
    pub(crate) fn notify_node_switch(&self) {
        self.0.notify_one();
    }

    /// Waits until the next discovery is due. `answered` says whether the last one returned all nodes.
    pub(crate) async fn next(&self, answered: bool, timings: Timings) {
        let rest = if answered {
            MIN_REFRESH_INTERVAL.max(timings.ttl * 10)
        } else {
            timings.retry_timeout
        };
        let _ = tokio::time::timeout(rest, self.0.notified()).await;
        tokio::time::sleep(DISCOVERY_DELAY).await;
    }
}
