//! Commands from the API. Those that need a decision go on to the loop.

use std::time::Duration;

use howdah_core::timestamps;
use howdah_member::agent::commands::send;
use howdah_postgres::inspection::superuser;
use howdah_postgres::upkeep::idle;
use howdah_postgres::wal::senders;
use howdah_support::clock;
use howdah_view::node::{Command, FailsafeOutcome};
use howdah_view::restart::RestartConditions;

use super::{Agent, Host};

impl Host {
    /// Handles or queues a command. Returns `true` if a turn is due.
    pub(super) fn accept(&mut self, agent: &mut Agent, command: Command) -> bool {
        match command {
            Command::Wake => true,
            Command::StepDown => agent.step_down(),
            Command::Reload => {
                self.reload_requested = true;
                true
            }
            Command::Restart { conditions, reply } => {
                let hold = self.restart_wanted(agent, &conditions);
                agent.restart(hold, conditions.timeout, reply)
            }
            Command::RestartWith { data, reply } => agent.restart_with(data, reply),
            Command::ScheduleRestart { mut restart, reply } => {
                let free = self.scheduled_restart.is_none();
                if free {
                    restart.postmaster_start_time = self.instance.postmaster_start_time();
                    let at = timestamps::iso_utc(restart.at);
                    tracing::info!("a restart is scheduled at {at}");
                    self.scheduled_restart = Some(restart);
                }
                send(reply, free);
                free
            }
            Command::CancelRestart { reply } => {
                let was = self.scheduled_restart.take().is_some();
                send(reply, was);
                was
            }
            Command::Reinitialize {
                force,
                from_leader,
                reply,
            } => agent.reinitialize(force, from_leader, reply),
            Command::CheckSettings { document, reply } => {
                let objections = self.objections(&document);
                tokio::task::spawn_local(async move { send(reply, objections.await) });
                false
            }
            Command::Facts { logs_in, reply } => {
                let facts = self.production_facts(agent, logs_in);
                tokio::task::spawn_local(async move { send(reply, facts.await) });
                false
            }
            Command::IsSuperuser { credentials, reply } => {
                let settings = self.task_settings.postgres.borrow().clone();
                tokio::task::spawn_local(async move {
                    match superuser::has_password(&settings, credentials).await {
                        Ok(verdict) => send(reply, verdict),
                        Err(error) => tracing::debug!("cannot check a password: {error}"),
                    }
                });
                false
            }
            Command::DeclaredRoles { reply } => {
                let settings = self.task_settings.postgres.borrow().clone();
                let config = self.loaded.config.clone();
                tokio::task::spawn_local(async move {
                    let list = super::tasks::declared::own_list(&config, &settings).await;
                    send(reply, list.map_err(|it| howdah_support::causes::line(&it)));
                });
                false
            }
            Command::Apply { confirmed, reply } => {
                let settings = self.task_settings.postgres.borrow().clone();
                let (declared, view) = (
                    self.loaded.config.bootstrap.declared.clone(),
                    self.view.borrow().clone(),
                );
                tokio::task::spawn_local(async move {
                    let outcome = super::tasks::declared::command(
                        &declared,
                        &settings,
                        &view,
                        confirmed.as_deref(),
                    )
                    .await;
                    send(
                        reply,
                        outcome.map_err(|it| howdah_support::causes::line(&it)),
                    );
                });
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
                let held = agent.lead.held();
                let mine = held.and_then(|held| held.lease.token.session.as_ref());
                let lifelines = self.guard.lifelines();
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

    fn restart_wanted(&self, agent: &Agent, conditions: &RestartConditions) -> bool {
        conditions.hold(
            agent.role,
            self.instance.server_version(),
            self.instance.pending_restart().is_some(),
        )
    }

    /// Turns a scheduled restart into a request when it is due (spec/ha.md §10.2), but not while the cluster is paused or has no leader. The restart
    /// is dropped if the postmaster has been restarted since, or if it is more than 1.5 `loop_wait` late.
    pub(super) fn scheduled_restart_due(&mut self, agent: &mut Agent) {
        let started = self.instance.postmaster_start_time();
        let Some(restart) = &mut self.scheduled_restart else {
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
            self.scheduled_restart = None;
            return;
        }
        let led = agent
            .last_cluster
            .as_ref()
            .is_some_and(|cluster| !cluster.is_unlocked());
        let late_ms = clock::wall().0 - restart.at.0;
        if late_ms < 0 {
            // Wake at the scheduled time instead of waiting for the next regular turn.
            let left = Duration::from_millis(late_ms.unsigned_abs());
            agent.wake_by(clock::now() + left);
            return;
        }
        if agent.settings.pause || !led || agent.job.running().is_some() {
            return;
        }
        let Some(restart) = self.scheduled_restart.take() else {
            return;
        };
        let stale_ms = i64::try_from(agent.settings.loop_wait.as_millis())
            .unwrap_or(i64::MAX)
            .saturating_mul(3)
            / 2;
        if late_ms > stale_ms {
            tracing::warn!("the scheduled restart is {late_ms} ms late and is dropped");
        } else if self.restart_wanted(agent, &restart.conditions) {
            agent.queue_restart(restart.conditions.timeout, None);
            agent.wake_by(clock::now());
        } else {
            tracing::info!("the scheduled restart is skipped: its conditions are not met");
        }
    }
}
