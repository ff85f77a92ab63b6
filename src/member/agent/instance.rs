//! Tells a crash of the local server from a stop that was asked for, and from a start that has failed.

use howdah_core::ha::observation::Process;
use howdah_core::types::Moment;
use howdah_support::clock;

#[derive(Debug, Default)]
pub struct Lifecycle {
    /// Since when the present postmaster has been starting.
    pub(super) starting_since: Option<Moment>,
    /// The last postmaster was asked to stop; otherwise its end is a crash.
    pub(super) asked_to_stop: bool,
    /// A job is running that may stop a server which it has started, as a bootstrap and `pg_upgrade` do.
    pub(super) is_job_in_charge: bool,
    /// The last postmaster ended without having been asked to.
    pub(super) crashed: bool,
    /// See [`howdah_core::ha::observation::Local::crashed_at`].
    pub crashed_at: Option<Moment>,
    /// The server has not answered since its last crash.
    pub is_crash_pending: bool,
    /// The last start did not succeed.
    pub start_failed: bool,
}

impl Lifecycle {
    /// Records that a new postmaster has been found.
    pub fn found(&mut self) {
        self.asked_to_stop = false;
        self.crashed = false;
        self.start_failed = false;
    }

    /// Records that the known postmaster is gone.
    pub fn exited(&mut self) {
        if !self.asked_to_stop && !self.is_job_in_charge {
            self.crashed = true;
            self.crashed_at = Some(clock::now());
            self.is_crash_pending = true;
            tracing::warn!("Postgresql is not running. It exited unexpectedly.");
        }
        self.starting_since = None;
    }

    /// Records a crash that the postmaster has survived. It ends every session and recovers, and its files go on saying that it is ready.
    pub fn note_crash_of_a_process(&mut self) {
        tracing::warn!("a process of PostgreSQL has crashed, which has ended all sessions");
        self.crashed_at = Some(clock::now());
        self.is_crash_pending = true;
    }

    pub(super) fn starting(&mut self) -> Process {
        let since = *self.starting_since.get_or_insert_with(clock::now);
        Process::Starting { since }
    }
}
