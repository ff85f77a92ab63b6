//! Saves a new leader's first commits the wait for a standby's zero-filled WAL segment.
//!
//! A new timeline starts with a new segment. A standby fills it with 16 MB of zeros and flushes them before it confirms anything, so `wal_init_zero`
//! is turned off while its leader is being promoted. It is turned on again afterwards, because filled segments are faster to flush.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::ha::observation::Upstream;
use howdah_core::types::Role;
use howdah_support::clock;

use super::Instance;
use super::plan::{StartAs, WAL_INIT_ZERO};
use crate::host::{Agent, FILE_IO_TIMEOUT, Host};

/// How long `wal_init_zero` stays off. For a slower promotion the gain is negligible.
const SPARSE_WAL_DURATION: Duration = Duration::from_secs(2);

impl Instance {
    /// Changes the plan for a caller that writes the files itself. The user's configuration has not changed, so no callback is due.
    fn set_sparse_wal(&mut self, sparse: bool) {
        for plan in self.applied.iter_mut().chain([&mut self.plan]) {
            Arc::make_mut(plan).sparse_wal = sparse;
        }
    }
}

impl Host {
    /// Turns zero-filling off if this standby is about to follow a leader that has yet to be promoted and will wait for it.
    pub(in crate::host) fn begin_sparse_wal(&mut self, agent: &Agent, upstream: &Upstream) {
        let cluster = agent.last_cluster.as_deref();
        let leader = cluster.and_then(|cluster| cluster.leader_member());
        let awaits_promotion = leader.is_some_and(|leader| {
            matches!(upstream, Upstream::Member { name, .. } if *name == leader.name)
                && matches!(leader.role, Some(Role::Replica | Role::Promoted))
        });
        let plan = self.instance.plan();
        let is_ours = plan.effective.parameters.get(WAL_INIT_ZERO).is_none();
        if awaits_promotion && plan.synchronous && is_ours && self.instance.version().at_least(13) {
            self.instance.set_sparse_wal(true);
            self.replication.sparse_wal_until = Some(clock::now() + SPARSE_WAL_DURATION);
        }
    }

    /// Turns zero-filling on again once `SPARSE_WAL_DURATION` has passed. No job may be running.
    pub(in crate::host) async fn end_sparse_wal(&mut self, agent: &mut Agent) {
        let Some(until) = self.replication.sparse_wal_until else {
            return;
        };
        if clock::now() < until {
            return agent.wake_by(until);
        }
        self.replication.sparse_wal_until = None;
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let instance = &mut self.instance;
        instance.set_sparse_wal(false);
        let is_standby = instance.sample.as_ref().is_some_and(|it| it.in_recovery);
        if is_standby && !instance.is_unsettled() {
            let limits = instance.control.as_ref().map(|control| control.limits);
            let layout = instance
                .plan
                .layout(instance.version(), &StartAs::AnyStandby, limits);
            let written = instance.write(&layout.wanted, limit).await;
            if written.and_then(|_| instance.reload()).is_ok() {
                return;
            }
        }
        // Leave it to the regular comparison with the running server, which also reports failures.
        instance.set_applied(None);
    }
}
