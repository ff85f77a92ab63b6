//! What the core remembers about this member's failures.

use std::time::Duration;

use crate::ha::memory::Memory;
use crate::ha::observation::Malfunction;
use crate::leader_failure::FailureReport;
use crate::types::Moment;

/// Conditions that keep this member from serving, and how long they have lasted.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct HealthMemory {
    /// The problem that keeps this member from serving.
    pub(super) serving_problem: Option<ServingProblem>,
    /// This member does not lead, and has pages with wrong checksums.
    pub(super) is_damaged: bool,
    /// How long the disk has hung, once that exceeds `disk_timeout`.
    pub(super) disk_hangs: Option<Duration>,
    /// This leader does not look for a healthier successor before then.
    pub(super) step_down_cooldown_until: Option<Moment>,
    /// What keeps the running server from serving its clients.
    pub(super) malfunction: Option<Malfunction>,
    /// The time that clients have lost to crashes of this primary.
    pub(super) lost_to_crashes: Option<LostTime>,
    /// The time that clients have lost to a server that is up and does not serve.
    pub(super) lost_to_silence: Option<LostTime>,
    /// This leader's last report of its own failure, and when it was last in force. It is kept until the lease has been extended since.
    pub(super) failure_report: Option<(FailureReport, Moment)>,
    /// The last crash that has been counted.
    pub(super) last_crash: Option<Moment>,
    /// The primary has crashed once more after `lost_to_crashes` had reached its limit.
    pub(super) has_relapsed: bool,
    /// When this crashed primary gave up the key, because a failover is sooner than its recovery.
    pub(super) made_way_at: Option<Moment>,
    pub(super) sorting: SortingMemory,
}

#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SortingMemory {
    /// A switchover or failover request has let this member lead.
    pub(super) was_chosen: bool,
    /// Since when this leader has been missorted.
    pub(super) since: Option<Moment>,
    /// This leader keeps the key, and rebuilds the indexes.
    pub(super) rebuilds: bool,
}

/// The time that clients have lost, less the time in which they were served since (`availability`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LostTime {
    pub(super) total: Duration,
    /// How the time from `at` on counts.
    pub(super) trend: Trend,
    pub(super) at: Moment,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trend {
    Failing,
    Serving,
    /// The server is down or busy for another reason, such as a planned restart.
    Neither,
}

/// A problem that keeps this member from serving, with the times that keep it from flapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServingProblem {
    /// When the problem was first seen.
    pub(super) since: Moment,
    /// When the problem was last seen.
    pub(super) seen: Moment,
    /// The problem has lasted long enough to count.
    pub(super) lasting: bool,
    pub(super) because: String,
}

impl HealthMemory {
    pub(in crate::ha) fn disk_hangs(&self) -> Option<Duration> {
        self.disk_hangs
    }

    pub(in crate::ha) fn stalled_since(&self) -> Option<Moment> {
        self.failure_report.map(|(it, _)| it.since)
    }

    pub(in crate::ha) fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    pub(in crate::ha) fn impaired_since(&self) -> Option<Moment> {
        self.serving_problem.as_ref().map(|it| it.since)
    }

    pub(in crate::ha) fn lasting_serving_problem(&self) -> Option<String> {
        let lasting = self.serving_problem.as_ref().filter(|it| it.lasting);
        lasting.map(|it| it.because.clone())
    }

    pub(in crate::ha) fn lost_to_silence(&self) -> Option<Duration> {
        self.lost_to_silence.map(|it| it.total)
    }

    pub(in crate::ha) fn lost_to_crashes(&self) -> Option<Duration> {
        self.lost_to_crashes.map(|it| it.total)
    }
}

impl Memory {
    /// Whether this leader's system does not sort text as the indexes do, and no better leader is in sight.
    #[must_use]
    pub fn rebuilds_indexes(&self) -> bool {
        self.health.sorting.rebuilds
    }

    /// Describes why the clients of this member's running server are not served. Its health checks fail meanwhile.
    #[must_use]
    pub fn fails_clients(&self) -> Option<String> {
        let disk = self
            .health
            .disk_hangs
            .map(|_| "the disk of its data or WAL accepts no writes".to_owned());
        disk.or_else(|| self.health.malfunction.as_ref().map(ToString::to_string))
    }
}
