//! Stops PostgreSQL from outside by a fast shutdown, an immediate shutdown or SIGKILL, and verifies that it is gone.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;

use super::process::{ProcessId, children_of, postmaster_of, stop_with_children};
use crate::types::Moment;

/// How often a stop in progress is checked when no signal reports its end.
pub(super) const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Finds the running postmaster: the one that the agent announced, or else the one in the lock file if it runs in the data directory.
pub(super) fn find(reported: Option<ProcessId>, data_dir: Option<&Path>) -> Option<ProcessId> {
    reported
        .filter(|process| process.is_alive())
        .or_else(|| postmaster_of(data_dir?))
}

/// A stop in progress: first a signal, then SIGKILL. Dropping it has no effect on PostgreSQL.
#[derive(Debug)]
pub(super) struct Stop {
    postmaster: ProcessId,
    force_at: Moment,
    /// Backends that may outlive their postmaster. They are watched until they are gone too.
    orphans: Vec<ProcessId>,
}

impl Stop {
    /// Sends `signal` now; everything left at `force_at` is killed.
    pub(super) fn begin(postmaster: ProcessId, signal: Signal, force_at: Moment) -> Stop {
        // Record the children while the postmaster is still their parent, so that any survivors can be found later.
        let orphans = children_of(postmaster.pid);
        postmaster.signal(signal);
        // A postmaster that is suspended by SIGSTOP acts on no signal but SIGKILL until it is continued.
        postmaster.signal(Signal::CONT);
        Stop {
            postmaster,
            force_at,
            orphans,
        }
    }

    /// Advances the stop. Returns `true` once neither the postmaster nor any of its backends runs.
    pub(super) fn advance(&mut self, now: Moment) -> bool {
        if now >= self.force_at {
            self.kill();
        }
        self.orphans.retain(|process| process.is_alive());
        !self.postmaster.is_alive() && self.orphans.is_empty()
    }

    /// The next moment at which [`Stop::advance`] has something to do.
    pub(super) fn next_check_at(&self, now: Moment) -> Moment {
        if self.force_at > now {
            self.force_at.min(now + STOP_POLL_INTERVAL)
        } else {
            now + STOP_POLL_INTERVAL
        }
    }

    /// Kills the postmaster and its children.
    ///
    /// The postmaster is frozen first, so it neither forks nor reaps. The list of its children is then complete, and none of their pids can be reused
    /// until it is dead. After that they are init's own children, and init reaps none in between.
    fn kill(&mut self) {
        if let Some(children) = stop_with_children(self.postmaster) {
            for child in children {
                if !self.orphans.contains(&child) {
                    self.orphans.push(child);
                }
            }
            self.postmaster.signal(Signal::KILL);
        }
        for orphan in &self.orphans {
            orphan.signal(Signal::KILL);
        }
    }
}
