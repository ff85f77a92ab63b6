//! The loop's measurements of itself, for `/metrics`.

use howdah_core::ha::observation::{Observation, Position};
use howdah_core::types::Moment;

use super::Agent;

impl Agent {
    /// Measures how long a failover takes, up to the moment this node accepts writes. It counts from the last sign of life of a leader that fell
    /// silent. Otherwise it counts from the first turn in which the key was free, or this node held it and was still a standby.
    pub(crate) fn time_failover(&mut self, began: Moment, now: Moment, obs: &Observation) {
        let unlocked = obs.cluster().is_some_and(|cluster| cluster.is_unlocked());
        let leads = self.lead.is_held();
        match &obs.postgres.position {
            Some(Position::Primary { .. }) if leads => {
                if let Some(since) = self.outage.leaderless_since.take() {
                    let took = now.since(since);
                    self.counters.failovers.observe(took);
                    let ms = took.as_millis();
                    tracing::info!(
                        "accepting writes again, {ms} ms after the cluster lost its leader"
                    );
                }
            }
            Some(Position::Standby { .. }) if !leads && self.memory.suspects().is_some() => {
                let silence = self.monitors.leader.silence();
                let fails_since = self
                    .monitors
                    .leader
                    .failure_report()
                    .map(|(_, it)| it.since);
                self.outage.leaderless_since = silence.map(|silence| silence.since).or(fails_since);
            }
            Some(Position::Standby { .. }) if leads || unlocked => {
                // A standby leader is not promoted while its cluster is a standby cluster, so there is nothing to measure.
                if self.settings.standby_cluster.is_none() {
                    self.outage.leaderless_since.get_or_insert(began);
                }
            }
            _ if leads => {}
            _ => self.outage.leaderless_since = None,
        }
    }
}
