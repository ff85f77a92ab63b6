//! Stops PostgreSQL from outside by a fast shutdown, an immediate shutdown or SIGKILL, and verifies that it is gone.

use std::time::Duration;

use super::{Machine, Signal};
use crate::types::Moment;

/// How often a stop in progress is checked when no signal reports its end.
pub(super) const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A stop in progress: first a signal, then SIGKILL. Dropping it has no effect on PostgreSQL.
#[derive(Debug)]
pub(super) struct Stop<P> {
    postmaster: P,
    force_at: Moment,
    /// Backends that may outlive their postmaster. They are watched until they are gone too.
    orphans: Vec<P>,
}

impl<P: Copy + PartialEq> Stop<P> {
    /// Sends `signal` now; everything left at `force_at` is killed.
    pub(super) fn begin(
        machine: &mut impl Machine<Process = P>,
        postmaster: P,
        signal: Signal,
        force_at: Moment,
    ) -> Self {
        // Record the children while the postmaster is still their parent, so that any survivors can be found later.
        let orphans = machine.children(postmaster);
        machine.signal(postmaster, signal);
        // A postmaster that is suspended by SIGSTOP acts on no signal but SIGKILL until it is continued.
        machine.signal(postmaster, Signal::Cont);
        Stop {
            postmaster,
            force_at,
            orphans,
        }
    }

    /// Advances the stop. Returns `true` once neither the postmaster nor any of its backends runs.
    pub(super) fn advance(&mut self, machine: &mut impl Machine<Process = P>, now: Moment) -> bool {
        if now >= self.force_at {
            self.kill(machine);
        }
        self.orphans.retain(|process| machine.is_alive(*process));
        !machine.is_alive(self.postmaster) && self.orphans.is_empty()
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
    fn kill(&mut self, machine: &mut impl Machine<Process = P>) {
        if let Some(children) = machine.suspend_with_children(self.postmaster) {
            for child in children {
                if !self.orphans.contains(&child) {
                    self.orphans.push(child);
                }
            }
            machine.signal(self.postmaster, Signal::Kill);
        }
        for orphan in &self.orphans {
            machine.signal(*orphan, Signal::Kill);
        }
    }
}
