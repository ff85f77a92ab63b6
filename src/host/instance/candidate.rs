//! Lets the named candidate of a switchover catch up before the leader stops. Sessions that hold up its replay would be ended at the promotion
//! anyway, while every client waits.

use howdah_core::cluster::Schedule;
use howdah_core::ha::observation::Observation;
use howdah_postgres::server::conflicts;
use tokio::task::JoinHandle;

use crate::host::{Agent, Host};

/// The task that ends those sessions. Dropping it ends the task.
pub(in crate::host) struct ReplayClearance(JoinHandle<()>);

impl Drop for ReplayClearance {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A leader refuses a request within this time, and no session is ended for such a request.
const REFUSAL_TIME: std::time::Duration = std::time::Duration::from_millis(300);

impl Host {
    /// Runs the task for as long as a request that is due names this standby.
    pub(in crate::host) fn clear_way_for_replay(&mut self, agent: &Agent, obs: &Observation) {
        let request = obs.cluster().and_then(|it| it.failover.as_ref());
        let request = request.filter(|it| it.candidate.as_ref() == Some(&agent.me));
        let is_due = request.is_some_and(|it| match &it.scheduled_at {
            None => true,
            Some(Schedule::At(at)) => *at <= obs.wall && !obs.settings.pause,
            Some(Schedule::Unreadable(_)) => false,
        });
        let is_standby = self
            .instance
            .sample
            .as_ref()
            .is_some_and(|it| it.in_recovery);
        let is_wanted =
            is_due && is_standby && obs.lease.is_none() && obs.settings.standby_cluster.is_none();
        let Some(postmaster) = self.instance.postmaster.clone().filter(|_| is_wanted) else {
            self.replay_clearance = None;
            return;
        };
        let (plan, version) = (self.instance.plan(), self.instance.version());
        self.replay_clearance.get_or_insert_with(|| {
            ReplayClearance(tokio::task::spawn_local(async move {
                tokio::time::sleep(REFUSAL_TIME).await;
                match conflicts::end_blockers(&plan.effective.settings, version, &postmaster).await {}
            }))
        });
    }
}
