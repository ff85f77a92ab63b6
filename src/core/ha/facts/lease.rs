//! Applies the times of [`crate::lease`] to an observation, and says whether this member may be accepting writes (S1).

use std::time::Duration;

use crate::lease::{earliest_renewal, renewal_interval, term};
use crate::types::{Moment, Role};

use super::super::decision::Job;
use super::super::observation::{
    HaSettings, JobView, LeaseView, Observation, Outcome, Position, Process, Synchronous,
};
use super::super::turn::Turn;

/// [`term`] under these settings.
#[must_use]
pub fn lease_term(settings: &HaSettings, guarantees_full_ttl: bool) -> Duration {
    term(
        settings.ttl,
        settings.loop_wait,
        settings.retry_timeout,
        settings.stop_margin,
        guarantees_full_ttl,
    )
}

/// Whether the lease is old enough to be renewed in this turn.
pub(in crate::ha) fn renewal_due(lease: &LeaseView, settings: &HaSettings, now: Moment) -> bool {
    now.since(lease.sent) >= earliest_renewal(settings.ttl, settings.loop_wait)
}

/// The regular time of the next renewal.
pub(in crate::ha) fn next_renewal(lease: &LeaseView, settings: &HaSettings) -> Moment {
    lease.sent + renewal_interval(settings.ttl, settings.loop_wait)
}

/// Whether this member leads and the store has confirmed its lease in this turn.
pub(in crate::ha) fn is_lease_confirmed(turn: &Turn<'_>) -> bool {
    let done = |outcome| match outcome {
        Some(Outcome::Done) => true,
        None | Some(Outcome::Refused | Outcome::Unknown) => false,
    };
    turn.leads && (done(turn.obs.tried.renew) || done(turn.obs.tried.acquire))
}

/// See [`is_or_may_become_primary`].
pub(in crate::ha) fn may_write(turn: &Turn<'_>) -> bool {
    is_or_may_become_primary(turn.obs)
}

/// Whether the local PostgreSQL accepts writes, or may soon do so without another decision. Returns `true` if in doubt.
pub(in crate::ha) fn is_or_may_become_primary(obs: &Observation) -> bool {
    // The kill has also cancelled the job. Even if the job still waits for the disk, like the server, it starts nothing more.
    if obs.tried.killed == Some(Outcome::Done) {
        return false;
    }
    is_open(obs) || matches!(&obs.job, JobView::Running { job, .. } if opens(job, obs))
}

/// Whether `job` turns the server into a primary.
pub(in crate::ha) fn opens(job: &Job, obs: &Observation) -> bool {
    match job {
        Job::Promote | Job::StartPrimary { .. } => true,
        // The role is meaningless while the server is down. Its files decide whether it comes back as a primary.
        Job::Restart { .. } => !obs.postgres.standby_configured,
        Job::Bootstrap
        | Job::Clone { .. }
        | Job::StartStandby { .. }
        | Job::RestartToFollow { .. }
        | Job::Stop { .. }
        | Job::CheckDivergence { .. }
        | Job::CopySlots { .. }
        | Job::CrashRecovery
        | Job::Rewind { .. }
        | Job::Replace { .. } => false,
    }
}

/// Whether the server runs and is not known to stay in recovery.
pub(in crate::ha) fn is_open(obs: &Observation) -> bool {
    let postgres = &obs.postgres;
    match postgres.process {
        Process::Down { .. } => false,
        Process::Starting { .. } => !postgres.standby_configured,
        // The server is leaving recovery, whether or not a job still waits for the promotion.
        Process::Up if postgres.role == Role::Promoted => true,
        Process::Up => match &postgres.position {
            Some(Position::Primary { .. }) => true,
            Some(Position::Standby { .. }) => false,
            None => !postgres.standby_configured,
        },
    }
}

impl Turn<'_> {
    /// When the agent must begin to stop PostgreSQL, or `None` without a lease.
    pub(in crate::ha) fn deadline(&self) -> Option<Moment> {
        self.permit.serve_until(self.obs.settings.stop_margin)
    }

    /// The timeout of a clean stop. Only a primary in a synchronous mode has one (spec/ha.md §7.2), because there it loses no acknowledged commit.
    pub(in crate::ha) fn stop_bound(&self) -> Option<Duration> {
        let settings = &self.obs.settings;
        let synchronous = match settings.synchronous {
            Synchronous::Off => false,
            Synchronous::Priority { .. } | Synchronous::Quorum { .. } => true,
        };
        let bounded = synchronous && !settings.primary_stop_timeout.is_zero() && may_write(self);
        bounded.then_some(settings.primary_stop_timeout)
    }
}
