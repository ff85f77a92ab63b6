//! Freezes PostgreSQL (SIGSTOP) when the members' lease runs out. Unlike a stop, this can be undone without ending a session.

use super::fence::STOP_POLL_INTERVAL;
use super::{Machine, Signal};
use crate::types::Moment;

#[derive(Debug)]
pub(super) struct Freezer<P> {
    at: Option<Moment>,
    /// The frozen postmaster and its children.
    frozen: Option<(P, Vec<P>)>,
}

/// What [`Freezer::advance`] has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Frozen,
    Thawed,
}

impl<P: Copy> Freezer<P> {
    pub(super) fn new() -> Self {
        Freezer {
            at: None,
            frozen: None,
        }
    }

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

    /// Freezes the postmaster if the deadline has passed, and thaws it if the deadline has moved.
    pub(super) fn advance(
        &mut self,
        machine: &mut impl Machine<Process = P>,
        now: Moment,
    ) -> Option<Change> {
        if self
            .frozen
            .as_ref()
            .is_some_and(|(it, _)| !machine.is_alive(*it))
        {
            self.kill(machine);
        }
        if self.at.is_none_or(|at| now < at) {
            let (postmaster, children) = self.frozen.take()?;
            for process in children.iter().chain([&postmaster]) {
                machine.signal(*process, Signal::Cont);
            }
            return Some(Change::Thawed);
        }
        if self.frozen.is_some() {
            return None;
        }
        let postmaster = machine.postmaster()?;
        self.frozen = Some((postmaster, machine.suspend_with_children(postmaster)?));
        Some(Change::Frozen)
    }

    /// Kills any frozen processes. A gentler stop would wake their sessions although another primary may already exist.
    pub(super) fn kill(&mut self, machine: &mut impl Machine<Process = P>) {
        if let Some((postmaster, children)) = self.frozen.take() {
            for process in children.iter().chain([&postmaster]) {
                machine.signal(*process, Signal::Kill);
            }
        }
    }
}
