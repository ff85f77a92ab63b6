//! Commands from the API. Requests are queued for the core, and answered once it has decided or the work is done.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::clock;
use crate::ha::Why;
use crate::ha::decision::{Data, Job, Refused};
use crate::ha::observation::{JobEnd, Request};
use crate::node::{Command, FailsafeOutcome, ReinitializeOutcome, RestartOutcome};
use crate::postgres::idle;
use crate::postgres::wal::senders;
use crate::restart::RestartConditions;
use crate::timestamps;

use super::Agent;

/// A request that waits for the core's decision.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) request: Request,
    reply: Reply,
}

#[derive(Debug)]
enum Reply {
    Restart(Option<oneshot::Sender<RestartOutcome>>),
    Reinitialize(oneshot::Sender<ReinitializeOutcome>),
}

/// Sends an answer. It is not an error if the client has gone away.
fn send<T>(reply: oneshot::Sender<T>, answer: T) {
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
    pub(super) fn settle_requests(&mut self) {
        if self.job.running().is_none()
            && !self.memory.has_accepted()
            && let Some(reply) = self.inbox.restarting.take()
        {
            send(reply, RestartOutcome::Failed);
        }
    }

    /// Handles or queues a command. Returns `true` if a turn is due.
    pub(super) fn accept(&mut self, command: Command) -> bool {
        match command {
            Command::Wake => true,
            Command::StepDown => {
                self.inbox.asked_to_step_down = true;
                true
            }
            Command::Reload => {
                self.inbox.reload_requested = true;
                true
            }
            Command::Restart { conditions, reply } => {
                self.cancel_comparison();
                if self.restarts_by_itself() && self.restart_wanted(&conditions) {
                    self.inbox.restarting = Some(reply);
                    false
                } else if let Some(job) = self.busy() {
                    send(reply, RestartOutcome::Busy(job.busy_name().to_owned()));
                    false
                } else if self.restart_wanted(&conditions) {
                    self.queue_restart(&conditions, Some(reply));
                    true
                } else {
                    send(reply, RestartOutcome::ConditionsNotMet);
                    false
                }
            }
            Command::RestartWith { data, reply } => {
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
            Command::ScheduleRestart { mut restart, reply } => {
                let free = self.inbox.scheduled_restart.is_none();
                if free {
                    restart.postmaster_start_time = self.instance.postmaster_start_time();
                    let at = timestamps::iso_utc(restart.at);
                    tracing::info!("a restart is scheduled at {at}");
                    self.inbox.scheduled_restart = Some(restart);
                }
                send(reply, free);
                free
            }
            Command::CancelRestart { reply } => {
                let was = self.inbox.scheduled_restart.take().is_some();
                send(reply, was);
                was
            }
            Command::Reinitialize {
                force,
                from_leader,
                reply,
            } => {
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
            Command::CheckSettings { document, reply } => {
                let objections = self.objections(&document);
                tokio::task::spawn_local(async move { send(reply, objections.await) });
                false
            }
            Command::Facts { reply } => {
                let facts = self.production_facts();
                tokio::task::spawn_local(async move { send(reply, facts.await) });
                false
            }
            Command::EndIdle { clients, reply } => {
                let settings = self.task_settings.postgres.borrow().clone();
                tokio::task::spawn_local(async move {
                    match idle::end(&settings, &clients).await {
                        Ok(count) => send(reply, count),
                        Err(error) => tracing::debug!("cannot end idle sessions: {error}"),
                    }
                });
                false
            }
            Command::SortHeld {
                direct,
                pooled,
                reply,
            } => {
                let settings = self.task_settings.postgres.borrow().clone();
                let sorter = self.task_settings.held_sorter.clone();
                tokio::task::spawn_local(async move {
                    match sorter.sort(&settings, &direct, &pooled).await {
                        Ok(checks) => send(reply, checks),
                        Err(error) => tracing::debug!("cannot end a router's sessions: {error}"),
                    }
                    sorter.close_if_unused().await;
                });
                false
            }
            Command::EndSender { standby, reply } => {
                let settings = self.task_settings.postgres.borrow().clone();
                tokio::task::spawn_local(async move {
                    match senders::end(&settings, &standby).await {
                        Ok(count) => send(reply, count),
                        Err(error) => {
                            tracing::debug!("cannot terminate the WAL sender of {standby}: {error}")
                        }
                    }
                });
                false
            }
            Command::Lifelines { session, reply } => {
                let held = self.lead.held();
                let mine = held.and_then(|held| held.lease.token.session.as_ref());
                let lifelines = self.lead.guard().lifelines();
                send(reply, lifelines.filter(|_| mine == Some(&session)));
                false
            }
            // The responder task in `failsafe` answers these before they reach the loop.
            Command::FailsafePing { reply, .. } => {
                send(reply, FailsafeOutcome::NotEnabled);
                false
            }
            Command::FailsafeRelease { reply, .. } => {
                send(reply, false);
                false
            }
            Command::Citus { event, reply } => {
                match &self.citus {
                    Some(citus) => citus.take(event, reply),
                    None => send(reply, ()),
                }
                false
            }
        }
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

    fn restart_wanted(&self, conditions: &RestartConditions) -> bool {
        conditions.hold(
            self.role,
            self.instance.server_version(),
            self.instance.pending_restart().is_some(),
        )
    }

    fn queue_restart(
        &mut self,
        conditions: &RestartConditions,
        reply: Option<oneshot::Sender<RestartOutcome>>,
    ) {
        let request = Request::Restart {
            timeout: conditions.timeout,
            data: Data::Present,
        };
        self.inbox.pending.push_back(Pending {
            request,
            reply: Reply::Restart(reply),
        });
    }

    /// Turns a scheduled restart into a request when it is due (spec/ha.md §10.2), but not while the cluster is paused or has no leader. The restart
    /// is dropped if the postmaster has been restarted since, or if it is more than 1.5 `loop_wait` late.
    pub(super) fn scheduled_restart_due(&mut self) {
        let started = self.instance.postmaster_start_time();
        let Some(restart) = &mut self.inbox.scheduled_restart else {
            return;
        };
        // The restart was scheduled while the server was starting, so it applies to the postmaster that comes up.
        if restart.postmaster_start_time.is_none() {
            restart.postmaster_start_time = started;
        }
        // A server that does not answer in this turn does not count as restarted.
        if let (Some(then), Some(now)) = (restart.postmaster_start_time, started)
            && then != now
        {
            tracing::info!(
                "the scheduled restart is cancelled: PostgreSQL has been restarted since"
            );
            self.inbox.scheduled_restart = None;
            return;
        }
        let led = self
            .last_cluster
            .as_ref()
            .is_some_and(|cluster| !cluster.is_unlocked());
        let late_ms = clock::wall().0 - restart.at.0;
        if late_ms < 0 {
            // Wake at the scheduled time instead of waiting for the next regular turn.
            let left = Duration::from_millis(late_ms.unsigned_abs());
            self.wake_by(clock::now() + left);
            return;
        }
        if self.settings.pause || !led || self.job.running().is_some() {
            return;
        }
        let Some(restart) = self.inbox.scheduled_restart.take() else {
            return;
        };
        let stale_ms = i64::try_from(self.settings.loop_wait.as_millis())
            .unwrap_or(i64::MAX)
            .saturating_mul(3)
            / 2;
        if late_ms > stale_ms {
            tracing::warn!("the scheduled restart is {late_ms} ms late and is dropped");
        } else if self.restart_wanted(&restart.conditions) {
            self.queue_restart(&restart.conditions, None);
            self.wake_by(clock::now());
        } else {
            tracing::info!("the scheduled restart is skipped: its conditions are not met");
        }
    }

    /// Applies the core's decision to the oldest pending request.
    pub(super) fn answer(&mut self, result: Result<(), Refused>, why: &Why) {
        let Some(pending) = self.inbox.pending.pop_front() else {
            return;
        };
        match (pending.reply, result) {
            (Reply::Restart(Some(reply)), Ok(())) => self.inbox.restarting = Some(reply),
            (Reply::Restart(Some(reply)), Err(Refused::JobRunning))
                if self.restarts_by_itself() && is_plain(&pending.request) =>
            {
                self.inbox.restarting = Some(reply);
            }
            (Reply::Restart(Some(reply)), Err(Refused::JobRunning)) => {
                send(
                    reply,
                    RestartOutcome::Busy(
                        self.job
                            .running()
                            .map_or("another job", Job::busy_name)
                            .to_owned(),
                    ),
                );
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
                    Refused::JobRunning => ReinitializeOutcome::Busy(
                        self.job
                            .running()
                            .map_or("another job", Job::busy_name)
                            .to_owned(),
                    ),
                },
            ),
        }
    }

    /// Reports failure to the client that waits for a restart, because another job is about to replace that restart.
    pub(super) fn give_up_restart(&mut self) {
        if self.job.running().is_some_and(is_start)
            && let Some(reply) = self.inbox.restarting.take()
        {
            send(reply, RestartOutcome::Failed);
        }
    }

    /// Answers the client that waits for the restart that has just ended.
    pub(super) fn settle_restart(&mut self) {
        if let Some((job, ended)) = self.job.ended()
            && is_start(job)
            && let Some(reply) = self.inbox.restarting.take()
        {
            send(
                reply,
                match &ended.end {
                    JobEnd::Done | JobEnd::StoppedAt(_) => RestartOutcome::Done,
                    JobEnd::Failed(_) if self.instance.server.runs() => {
                        RestartOutcome::StillStarting
                    }
                    JobEnd::Failed(_) | JobEnd::Cancelled => RestartOutcome::Failed,
                },
            );
        }
    }
}
