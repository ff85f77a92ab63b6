//! Stops the server: the operator's script, the end of the sessions, and the final WAL position.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::ha::decision::{StopMode, StopPurpose};
use howdah_core::ha::observation::{JobEnd, ShutdownEnd};
use howdah_postgres::control::{self, ControlData, ShutdownPositions};
use howdah_postgres::process::{Postmaster, hooks};
use howdah_postgres::server::stop::{self, Hooks, Mode};
use howdah_postgres::upkeep::drain;
use howdah_postgres::wal::consumers::{self, Consumers};
use howdah_support::clock;

use super::preparing::PREPARATION_TIMEOUT;
use super::{JobContext, SessionShutdown};
use crate::host::citus::event_queue::Phase;
use crate::host::instance::callbacks::CallbackState;
use crate::host::job::{Ended, Reporter};

impl JobContext {
    /// Runs a stop job, as opposed to a stop within another job.
    pub(super) async fn stop(
        &self,
        mode: StopMode,
        bound: Option<Duration>,
        checkpoint: bool,
        purpose: StopPurpose,
        reporter: &Reporter,
    ) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let Some(postmaster) = self.postmaster() else {
            stop::kill_leftovers(settings).await;
            return Ok(self.stopped(None).await);
        };
        let mode = match mode {
            StopMode::Fast => Mode::Fast,
            StopMode::Immediate => Mode::Immediate,
        };
        tracing::info!("stopping PostgreSQL ({})", mode.word());
        if checkpoint {
            let limit = match purpose {
                StopPurpose::Shutdown => self.shutdown_checkpoint_timeout,
                _ => PREPARATION_TIMEOUT,
            };
            self.prepare_stop(limit, reporter).await;
        }
        let sessions = match purpose {
            StopPurpose::Switchover | StopPurpose::Shutdown | StopPurpose::DemoteCluster => {
                SessionShutdown::Drained
            }
            StopPurpose::LostLease
            | StopPurpose::StoreSilent
            | StopPurpose::CannotLead
            | StopPurpose::Maintenance => SessionShutdown::Immediate,
        };
        let mut hooks = CheckpointReporter {
            work: self,
            reporter,
            positions: None,
        };
        let how = self
            .stop_server(&postmaster, mode, bound, sessions, &mut hooks)
            .await?;
        self.caller.run_callback(&self.plan, CallbackState::stopped);
        tracing::info!("PostgreSQL is stopped{}", how.log_suffix());
        let positions = hooks.positions;
        Ok(self.stopped(positions).await)
    }

    /// Stops a running server. The `before_stop` script runs first (spec/postgres-management.md §4.1), whatever the reason for the stop, and counts
    /// towards `bound`. Unlike in Patroni, an immediate stop skips it, because a member that has lost the key must stop at once.
    pub(super) async fn stop_server(
        &self,
        postmaster: &Postmaster,
        mode: Mode,
        bound: Option<Duration>,
        sessions: SessionShutdown,
        hooks: &mut impl Hooks,
    ) -> anyhow::Result<stop::Stopped> {
        let began = clock::now();
        // An immediate stop is for a server that must accept no more writes, so it waits for nothing.
        if mode == Mode::Immediate {
            return Ok(stop::stop(self.settings(), postmaster, mode, bound, hooks).await?);
        }
        if let Some(command) = &self.plan.effective.before_stop {
            let limit = bound.unwrap_or(Duration::from_secs(60));
            let none = std::future::pending::<()>();
            if let Err(error) = hooks::run(
                "postgresql.before_stop",
                command,
                &[],
                &[],
                Some(limit),
                none,
            )
            .await
            {
                tracing::warn!("{error}");
            }
        }
        // Notify Citus only after the script, because the paused traffic can wait only for a limited time (spec/ha.md §7.2).
        self.notify_citus(Phase::BeforeDemote).await;
        let bound = bound.map(|bound| bound.saturating_sub(clock::now().since(began)));
        let mut drained = Drained {
            work: self,
            limit: match sessions {
                SessionShutdown::Drained | SessionShutdown::DrainedForUpgrade => bound
                    .map_or(self.drain_timeout, |bound| {
                        self.drain_timeout.min(bound / 4)
                    }),
                SessionShutdown::Immediate => Duration::ZERO,
            },
            consumers: time_for_consumers(sessions, bound),
            settles_slots: sessions == SessionShutdown::DrainedForUpgrade
                && !self.version.at_least(17),
            hooks,
        };
        Ok(stop::stop(self.settings(), postmaster, mode, bound, &mut drained).await?)
    }

    async fn stopped(&self, seen: Option<ShutdownPositions>) -> Ended {
        let positions = match seen {
            Some(positions) => Some(positions),
            None => self.shutdown_positions().await,
        };
        let end = positions.map(|positions| ShutdownEnd {
            commits: positions.published,
            checkpoint: positions.checkpoint,
        });
        Ended {
            unarchived: self.left_unarchived().await,
            ..end.map_or(JobEnd::Done, JobEnd::StoppedAt).into()
        }
    }

    async fn shutdown_positions(&self) -> Option<ShutdownPositions> {
        let control = control::read(self.settings()).await.ok()?;
        control::shutdown_positions(self.settings(), &control, self.version)
            .await
            .ok()?
    }
}

/// Returns how long consumers of logical slots get to confirm all WAL. Returns `None` if they are not even looked up: the lease is about to end, and
/// a hanging server could take until then to answer.
fn time_for_consumers(sessions: SessionShutdown, bound: Option<Duration>) -> Option<Duration> {
    match (sessions, bound) {
        (SessionShutdown::DrainedForUpgrade, _) => Some(consumers::UPGRADE_CATCH_UP_TIMEOUT),
        (SessionShutdown::Drained, _) | (SessionShutdown::Immediate, None) => {
            Some(consumers::STOP_GRACE)
        }
        (SessionShutdown::Immediate, Some(_)) => None,
    }
}

/// Ends the sessions of clients between transactions, right before the server is told to stop.
struct Drained<'a, Inner> {
    work: &'a JobContext,
    limit: Duration,
    consumers: Option<Duration>,
    /// The server is stopped for an upgrade in which `pg_upgrade` does not look after the logical slots.
    settles_slots: bool,
    hooks: &'a mut Inner,
}

#[async_trait(?Send)]
impl<Inner: Hooks> Hooks for Drained<'_, Inner> {
    /// Finds the consumers of logical slots and drains the sessions. A server that does not answer is stopped all the same.
    async fn before_signal(&mut self) -> Consumers {
        let (work, limit) = (self.work, self.limit);
        // Find the consumers first, because nothing may come between the end of the sessions and the signal.
        let consumers = match self.consumers {
            Some(time_limit) => Consumers::find(work.settings(), time_limit).await,
            None => Consumers::default(),
        };
        if !limit.is_zero() {
            // From here on, routers send no clients to this member. The flag is cleared when the job ends.
            work.view
                .send_modify(|view| Arc::make_mut(view).draining = true);
            let tell_routers = |spared| {
                work.view
                    .send_modify(|view| Arc::make_mut(view).spared_ports = Some(spared));
                work.view.borrow().routers.is_any_connected(clock::now())
            };
            match drain::drain(work.settings(), limit, tell_routers).await {
                Ok(0) => {}
                Ok(count) => tracing::warn!(
                    "{count} sessions were still in a transaction after {} s and are cut off (drain_timeout)",
                    limit.as_secs_f32()
                ),
                Err(error) => tracing::warn!(
                    "the sessions could not be drained, so open transactions are cut off: {error}"
                ),
            }
        }
        if self.settles_slots
            && let Err(error) = howdah_postgres::upgrade::slots::settle(work.settings()).await
        {
            tracing::warn!("cannot wait for the consumers of logical slots: {error:#}");
        }
        consumers
    }

    async fn safepoint(&mut self) {
        self.hooks.safepoint().await;
    }

    async fn shut_down(&mut self, control: &ControlData) {
        self.hooks.shut_down(control).await;
    }
}

/// Reports the shutdown checkpoint as soon as it is written.
struct CheckpointReporter<'a> {
    work: &'a JobContext,
    reporter: &'a Reporter,
    positions: Option<ShutdownPositions>,
}

#[async_trait(?Send)]
impl Hooks for CheckpointReporter<'_> {
    async fn shut_down(&mut self, control: &ControlData) {
        let found =
            control::shutdown_positions(self.work.settings(), control, self.work.version).await;
        self.positions = match found {
            Ok(positions) => positions,
            Err(error) => {
                tracing::warn!("cannot read the shutdown checkpoint: {error}");
                None
            }
        };
        // The server may still be sending the checkpoint, and a successor without it would make the other members diverge.
        if let Some(lsn) = self.positions.map(|positions| positions.checkpoint) {
            tracing::info!(%lsn, "the shutdown checkpoint is written");
            self.reporter
                .send_modify(|report| report.shut_down_at = Some(lsn));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_before_the_end_of_the_lease_asks_nobody_first() {
        let left = Some(Duration::from_secs(2));
        assert_eq!(time_for_consumers(SessionShutdown::Immediate, left), None);
        for sessions in [SessionShutdown::Drained, SessionShutdown::DrainedForUpgrade] {
            assert!(time_for_consumers(sessions, left).is_some());
        }
        // A stop without a limit would otherwise wait for a consumer for ever.
        assert!(time_for_consumers(SessionShutdown::Immediate, None).is_some());
    }
}
