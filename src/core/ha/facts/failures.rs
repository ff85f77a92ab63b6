//! The one table of the ways in which a member fails its clients: how long each has lasted, and when a leader gives up for it.
//!
//! The short limit ([`crate::leader_failure`]) is one row. It only ever starts a receive stop, so the rules that may lose commits read the other rows.

use std::time::Duration;

use crate::ha::turn::Turn;
use crate::types::Moment;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::ha) enum Cause {
    /// The heartbeats have said that this leader does not serve, and its lease has not been extended since.
    Stall,
    HungDisk,
    /// The member fails `candidate_checks`.
    ServingProblem,
    /// The server is up, and is silent or has a malfunction.
    NoAnswers,
    Crashes,
    /// Commits wait for standbys that confirm nothing.
    NoConfirmations,
}

impl Cause {
    pub(in crate::ha) const ALL: [Cause; 6] = [
        Cause::Stall,
        Cause::HungDisk,
        Cause::ServingProblem,
        Cause::NoAnswers,
        Cause::Crashes,
        Cause::NoConfirmations,
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::ha) struct Failure {
    pub(in crate::ha) lasted: Duration,
    pub(in crate::ha) limit: Duration,
}

impl Turn<'_> {
    /// Returns `None` if the member does not fail in this way, or its limit is turned off.
    pub(in crate::ha) fn failure(&self, cause: Cause) -> Option<Failure> {
        let (obs, settings, health) = (self.obs, &self.obs.settings, &self.memory.health);
        let since = |at: Moment| obs.now.since(at);
        let (lasted, limit) = match cause {
            // A failure report is given only once its limit has passed.
            Cause::Stall => (since(health.stalled_since()?), Duration::ZERO),
            Cause::HungDisk => (since(obs.disk_hangs_since?), settings.disk_timeout?),
            Cause::ServingProblem => (
                since(obs.serving_problem.as_ref().and(health.impaired_since())?),
                settings.ttl,
            ),
            Cause::NoAnswers => (
                health.lost_to_silence()?,
                Some(settings.primary_answer_timeout).filter(|it| !it.is_zero())?,
            ),
            Cause::Crashes => (health.lost_to_crashes()?, settings.start_time_limit()),
            Cause::NoConfirmations => (
                since(self.memory.writing.unconfirmed_since()?),
                settings.ttl,
            ),
        };
        Some(Failure { lasted, limit })
    }

    /// How long this failure has lasted, once that has reached its limit.
    pub(in crate::ha) fn overdue(&self, cause: Cause) -> Option<Duration> {
        self.failure(cause)
            .filter(|it| it.lasted >= it.limit)
            .map(|it| it.lasted)
    }
}
