//! Freezes PostgreSQL (SIGSTOP) when the members' lease runs out. Unlike a stop, this can be undone without ending a session.

use rustix::process::Signal;

use super::fence::STOP_POLL_INTERVAL;
use super::process::{ProcessId, stop_with_children};
use crate::types::Moment;

#[derive(Debug, Default)]
pub(super) struct Freezer {
    at: Option<Moment>,
    /// The frozen postmaster and its children.
    frozen: Option<(ProcessId, Vec<ProcessId>)>,
}

/// What [`Freezer::advance`] has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Frozen,
    Thawed,
}

impl Freezer {
    pub(super) fn set(&mut self, at: Option<Moment>) {
        self.at = at;
    }

    /// When to call [`Freezer::advance`] again. Past the deadline, a server that is started late must be caught, too.
    pub(super) fn next_check_at(&self, now: Moment) -> Option<Moment> {
        self.at.map(|at| {
            if at > now {
                at
            } else {
                now + STOP_POLL_INTERVAL
            }
        })
    }

    /// Freezes the postmaster that `find` returns if the deadline has passed, and thaws it if the deadline has moved.
    pub(super) fn advance(
        &mut self,
        now: Moment,
        find: impl FnOnce() -> Option<ProcessId>,
    ) -> Option<Change> {
        if self.frozen.as_ref().is_some_and(|(it, _)| !it.is_alive()) {
            self.kill();
        }
        if self.at.is_none_or(|at| now < at) {
            let (postmaster, children) = self.frozen.take()?;
            for process in children.iter().chain([&postmaster]) {
                process.signal(Signal::CONT);
            }
            return Some(Change::Thawed);
        }
        if self.frozen.is_some() {
            return None;
        }
        let postmaster = find()?;
        self.frozen = Some((postmaster, stop_with_children(postmaster)?));
        Some(Change::Frozen)
    }

    /// Kills any frozen processes. A gentler stop would wake their sessions although another primary may already exist.
    pub(super) fn kill(&mut self) {
        if let Some((postmaster, children)) = self.frozen.take() {
            for process in children.iter().chain([&postmaster]) {
                process.signal(Signal::KILL);
            }
        }
    }
}
