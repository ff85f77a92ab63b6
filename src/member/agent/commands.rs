//! Commands from the API. Requests are queued for the core, and answered once it has decided or the work is done.
//!
//! A method that takes a command returns `true` if a turn is due.

use std::time::Duration;

use howdah_core::ha::Why;
use howdah_core::ha::decision::{Data, Job, Refused};
use howdah_core::ha::observation::{JobEnd, Request};
use tokio::sync::oneshot;

use super::Agent;
use crate::node::{ReinitializeOutcome, RestartOutcome};

/// A request that waits for the core's decision.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) request: Request,
    reply: Reply,
}

#[derive(Debug)]
enum Reply {
    Restart(Option<oneshot::Sender<RestartOutcome>>),
    Reinitialize(oneshot::Sender<ReinitializeOutcome>),
}

/// Sends an answer. It is not an error if the client has gone away.
pub fn send<T>(reply: oneshot::Sender<T>, answer: T) {
    if reply.send(answer).is_err() {
        tracing::debug!("the requester is no longer waiting for the answer");
    }
}

/// Whether the end of this job completes a restart request. Plain starts count, because a server that is down needs no stop.
fn is_start(job: &Job) -> bool {
    match job {
        Job::Restart { .. } | Job::StartPrimary { .. } | Job::StartStandby { .. } => true,
        Job::Bootstrap
        | Job::Clone { .. }
        | Job::RestartToFollow { .. }
        | Job::Promote
        | Job::Stop { .. }
        | Job::CheckDivergence { .. }
        | Job::CopySlots { .. }
        | Job::CrashRecovery
        | Job::Rewind { .. }
        | Job::Replace { .. } => false,
    }
}

/// Whether the request is a restart that keeps the current data.
fn is_plain(request: &Request) -> bool {
    matches!(
        request,
        Request::Restart {
            data: Data::Present,
            ..
        }
    )
}

impl Agent {
    /// Reports a restart as failed if it was accepted but did not begin in the same turn, because it never will.
    pub(crate) fn settle_requests(&mut self) {
        if self.job.running().is_none()
            && !self.memory.has_accepted()
            && let Some(reply) = self.inbox.restarting.take()
        {
            send(reply, RestartOutcome::Failed);
        }
    }

    /// Another member asks this primary to stop.
    pub fn step_down(&mut self) -> bool {
        self.inbox.asked_to_step_down = true;
        true
    }

    /// Restarts PostgreSQL, if the conditions of the request hold.
    pub fn restart(
        &mut self,
        conditions_hold: bool,
        timeout: Option<Duration>,
        reply: oneshot::Sender<RestartOutcome>,
    ) -> bool {
        self.cancel_comparison();
        if self.restarts_by_itself() && conditions_hold {
            self.inbox.restarting = Some(reply);
            false
        } else if let Some(job) = self.busy() {
            send(reply, RestartOutcome::Busy(job.busy_name().to_owned()));
            false
        } else if conditions_hold {
            self.queue_restart(timeout, Some(reply));
            true
        } else {
            send(reply, RestartOutcome::ConditionsNotMet);
            false
        }
    }

    pub fn restart_with(&mut self, data: Data, reply: oneshot::Sender<RestartOutcome>) -> bool {
        self.cancel_comparison();
        let request = Request::Restart {
            timeout: None,
            data,
        };
        self.inbox.pending.push_back(Pending {
            request,
            reply: Reply::Restart(Some(reply)),
        });
        true
    }

    pub fn reinitialize(
        &mut self,
        force: bool,
        from_leader: bool,
        reply: oneshot::Sender<ReinitializeOutcome>,
    ) -> bool {
        self.cancel_comparison();
        if let Some(job) = self.busy()
            && !force
        {
            send(reply, ReinitializeOutcome::Busy(job.busy_name().to_owned()));
            return false;
        }
        let request = Request::Reinitialize { force, from_leader };
        self.inbox.pending.push_back(Pending {
            request,
            reply: Reply::Reinitialize(reply),
        });
        true
    }

    /// Cancels a running comparison of histories in favour of an operator's request. The comparison only reads, and is repeated later.
    fn cancel_comparison(&mut self) {
        if matches!(self.job.running(), Some(Job::CheckDivergence { .. })) {
            self.job.cancel();
        }
    }

    fn busy(&self) -> Option<&Job> {
        self.job
            .running()
            .filter(|job| !matches!(job, Job::CheckDivergence { .. }))
    }

    /// Whether a restart is running that no client waits for, as when a standby needs the primary's higher `max_connections`. A restart request that
    /// arrives meanwhile joins it. `patronictl restart` of a whole cluster meets this case after such a change.
    fn restarts_by_itself(&self) -> bool {
        matches!(self.job.running(), Some(Job::Restart { .. })) && self.inbox.restarting.is_none()
    }

    pub fn queue_restart(
        &mut self,
        timeout: Option<Duration>,
        reply: Option<oneshot::Sender<RestartOutcome>>,
    ) {
        let request = Request::Restart {
            timeout,
            data: Data::Present,
        };
        self.inbox.pending.push_back(Pending {
            request,
            reply: Reply::Restart(reply),
        });
    }

    /// Applies the core's decision to the oldest pending request.
    pub(crate) fn answer(&mut self, result: Result<(), Refused>, why: &Why) {
        let Some(pending) = self.inbox.pending.pop_front() else {
            return;
        };
        let busy = self.job.running().map_or("another job", Job::busy_name);
        match (pending.reply, result) {
            (Reply::Restart(Some(reply)), Ok(())) => self.inbox.restarting = Some(reply),
            (Reply::Restart(Some(reply)), Err(Refused::JobRunning))
                if self.restarts_by_itself() && is_plain(&pending.request) =>
            {
                self.inbox.restarting = Some(reply);
            }
            (Reply::Restart(Some(reply)), Err(Refused::JobRunning)) => {
                send(reply, RestartOutcome::Busy(busy.to_owned()));
            }
            (Reply::Restart(Some(reply)), Err(Refused::StaysDown)) => {
                send(reply, RestartOutcome::Refused(why.to_string()));
            }
            (Reply::Restart(Some(reply)), Err(_)) => send(reply, RestartOutcome::Failed),
            (Reply::Restart(None), Ok(())) => {}
            (Reply::Restart(None), Err(refused)) => {
                tracing::warn!(?refused, "the scheduled restart was refused")
            }
            (Reply::Reinitialize(reply), Ok(())) => send(reply, ReinitializeOutcome::Started),
            (Reply::Reinitialize(reply), Err(refused)) => send(
                reply,
                match refused {
                    Refused::NoLeader
                    | Refused::NotLeader
                    | Refused::NotRunning
                    | Refused::StaysDown => ReinitializeOutcome::NoLeader,
                    Refused::IAmLeader => ReinitializeOutcome::IAmLeader,
                    Refused::JobRunning => ReinitializeOutcome::Busy(busy.to_owned()),
                },
            ),
        }
    }

    /// Reports failure to the client that waits for a restart, because another job is about to replace that restart.
    pub(crate) fn give_up_restart(&mut self) {
        if self.job.running().is_some_and(is_start)
            && let Some(reply) = self.inbox.restarting.take()
        {
            send(reply, RestartOutcome::Failed);
        }
    }

    /// Answers the client that waits for the restart that has just ended.
    pub(crate) fn settle_restart(&mut self, is_running: bool) {
        if let Some((job, ended)) = self.job.ended()
            && is_start(job)
            && let Some(reply) = self.inbox.restarting.take()
        {
            send(
                reply,
                match &ended.end {
                    JobEnd::Done | JobEnd::StoppedAt(_) => RestartOutcome::Done,
                    JobEnd::Failed(_) if is_running => RestartOutcome::StillStarting,
                    JobEnd::Failed(_) | JobEnd::Cancelled => RestartOutcome::Failed,
                },
            );
        }
    }
}
