//! Brings a running server in line with its plan, and finds the settings that wait for a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use howdah_core::cluster::PendingChange;
use howdah_core::types::Moment;
use howdah_postgres::files::changes::{self, RequiredAction, SettingRow};
use howdah_postgres::files::introspect;
use howdah_postgres::files::params::PendingRestart;
use howdah_postgres::sql::Session;

use super::Instance;
use super::plan::{Plan, StartAs};
use crate::host::FILE_IO_TIMEOUT;

impl Instance {
    /// Sets a new plan. [`Instance::settle_plan`] applies it to a running server, and a job that starts a server writes it anyway.
    pub(in crate::host) fn set_plan(&mut self, plan: Plan) {
        if plan == *self.plan {
            return;
        }
        if plan.effective.settings != self.plan.effective.settings {
            self.observer.forget();
        }
        self.plan = Arc::new(plan);
    }

    /// Makes the next [`Instance::settle_plan`] reload a running server, even if its files have not changed.
    pub(in crate::host) fn force_reload(&mut self) {
        self.reload_wanted = self.postmaster.is_some();
    }

    /// Records the plan from which a job has written the files. `None` means that their content is uncertain.
    pub(in crate::host) fn set_applied(&mut self, plan: Option<Arc<Plan>>) {
        self.is_closed = plan
            .as_ref()
            .map_or(self.is_closed, |it| it.waits_for_standbys);
        self.applied = plan;
    }

    /// Whether the running server's configuration may differ from the plan, or a reload was requested.
    pub(in crate::host) fn is_unsettled(&self) -> bool {
        self.sample.is_some() && (self.reload_wanted || self.applied.as_ref() != Some(&self.plan))
    }

    /// Applies the plan to a running server as far as a reload can. The rest is shown as pending a restart. For a server that was found running, this
    /// is how the agent attaches to it (spec/postgres-management.md §3.2).
    pub(in crate::host) async fn settle_plan(&mut self, now: Moment, limit: Duration) {
        if !self.is_unsettled() {
            return;
        }
        self.validate_settings(limit).await;
        let applied = tokio::time::timeout(limit, self.apply_running(now)).await;
        let error = match applied {
            Ok(Ok(())) => {
                self.applied = Some(Arc::clone(&self.plan));
                self.reload_wanted = false;
                self.is_closed = self.plan.waits_for_standbys;
                None
            }
            Ok(Err(error)) => Some(format!("{error:#}")),
            Err(_) => {
                self.observer.forget();
                Some(format!(
                    "PostgreSQL does not answer within {} ms",
                    limit.as_millis()
                ))
            }
        };
        if let Some(error) = &error
            && self.apply_error.as_ref() != Some(error)
        {
            tracing::error!("the PostgreSQL configuration is not applied: {error}");
        }
        self.apply_error = error;
    }

    /// Lets clients write as soon as the plan allows it, if nothing else in the plan has changed. [`Instance::settle_plan`] would first wait for the
    /// rest of the turn, and for the server's list of settings.
    pub(in crate::host) async fn open_to_clients(&mut self, limit: Duration) {
        let is_primary = self.sample.as_ref().is_some_and(|it| !it.in_recovery);
        if !self.is_closed || self.plan.waits_for_standbys || !is_primary {
            return;
        }
        let opened = self.applied.as_deref().map(|applied| Plan {
            waits_for_standbys: false,
            ..applied.clone()
        });
        if opened.as_ref() != Some(&*self.plan) {
            return;
        }
        let limits = self.control.as_ref().map(|control| control.limits);
        let layout = self
            .plan
            .layout(self.version(), &StartAs::RunningPrimary, limits);
        // After a failure the plan is still unsettled, and `settle_plan` reports why.
        if self.write(&layout.wanted, limit).await.is_ok() && self.reload().is_ok() {
            self.set_applied(Some(Arc::clone(&self.plan)));
        }
    }

    async fn apply_running(&mut self, now: Moment) -> anyhow::Result<()> {
        let version = self.version();
        let limits = self.control.as_ref().map(|control| control.limits);
        let standby = self
            .sample
            .as_ref()
            .is_some_and(|sample| sample.in_recovery);
        let way = match (&self.follows, standby) {
            (_, false) => StartAs::RunningPrimary,
            (Some(upstream), true) if !self.files.promoting => StartAs::Standby(upstream),
            // The upstream is unknown or of no more use, so leave the recovery settings as they are.
            (_, true) => StartAs::AnyStandby,
        };
        let previous = self
            .applied
            .as_ref()
            .map(|old| old.layout(version, &way, limits).wanted.parameters)
            .unwrap_or_default();
        let layout = self.plan.layout(version, &way, limits);
        for problem in &layout.problems {
            tracing::warn!("{problem}");
        }
        let Some(session) = self.session() else {
            bail!("no connection to PostgreSQL");
        };
        let rows = setting_rows(session).await?;
        let comparison = changes::compare(&layout.wanted.parameters, &previous, &rows);
        for change in &comparison.changes {
            let restart = if change.restart {
                " (restart might be required)"
            } else {
                ""
            };
            tracing::info!(
                "Changed {} from '{}' to '{}'{restart}",
                change.name,
                change.old_value,
                change.new_value
            );
        }
        let written = self.write(&layout.wanted, FILE_IO_TIMEOUT).await?;
        if self.reload_wanted || comparison.rewrite || written.need() != RequiredAction::Nothing {
            self.reload()?;
            self.run_reload_callback(standby);
        } else {
            tracing::info!("No PostgreSQL configuration items changed, nothing to reload.");
        }
        // Ask the server as well, because the comparison misses restarts that are pending from an earlier change.
        self.pending_restart_refresh_at = Some(now + PENDING_RESTART_CHECK_DELAY);
        let mut pending = comparison.pending;
        pending.extend(layout.raised);
        self.set_pending(pending);
        Ok(())
    }

    /// When [`Instance::refresh_pending_restart`] is due.
    pub(in crate::host) fn pending_restart_refresh_at(&self) -> Option<Moment> {
        self.pending_restart_refresh_at
    }

    /// Replaces the pending-restart set with the server's own list. That list also covers settings that were changed outside the agent, and omits
    /// those that were changed back.
    pub(in crate::host) async fn refresh_pending_restart(&mut self, now: Moment, limit: Duration) {
        if self.pending_restart_refresh_at.is_none_or(|at| at > now) {
            return;
        }
        let (Some(session), Some(sample)) = (self.session(), &self.sample) else {
            // A start computes the set again. A server that runs but does not answer is asked later.
            self.pending_restart_refresh_at = self
                .postmaster
                .is_some()
                .then_some(now + PENDING_RESTART_CHECK_DELAY);
            return;
        };
        let way = if sample.in_recovery {
            StartAs::AnyStandby
        } else {
            StartAs::RunningPrimary
        };
        let limits = self.control.as_ref().map(|control| control.limits);
        let settings = &self.plan.effective.settings;
        let asking = introspect::pending_restart(session.client(), settings);
        match tokio::time::timeout(limit, asking).await {
            Ok(Ok(mut pending)) => {
                // Recovery settings left from its time as a standby do not matter to a running primary. They do matter to a standby: before version
                // 14, a changed restore_command needs a restart.
                let is_standby = self.sample.as_ref().is_some_and(|it| it.in_recovery);
                pending.retain(|name, _| {
                    is_standby || !howdah_postgres::files::recovery_names::is_recovery(name)
                });
                // Add the limits that were raised to pg_control's values. The server cannot see them as pending, because its files have the raised
                // values.
                pending.extend(self.plan.layout(self.version(), &way, limits).raised);
                self.set_pending(pending);
            }
            Ok(Err(error)) => {
                tracing::warn!("cannot check which settings are pending a restart: {error}")
            }
            Err(_) => self.observer.forget(),
        }
        self.pending_restart_refresh_at = None;
    }

    /// Replaces the pending-restart set.
    pub(in crate::host) fn set_pending(&mut self, pending: PendingRestart) {
        let pending: BTreeMap<String, PendingChange> = pending
            .into_iter()
            .map(|(name, reason)| {
                (
                    name,
                    PendingChange {
                        old_value: reason.old_value,
                        new_value: reason.new_value,
                    },
                )
            })
            .collect();
        self.pending = (!pending.is_empty()).then_some(pending);
    }
}

/// The delay before asking for pending restarts. PostgreSQL marks them only once its processes have read the files.
const PENDING_RESTART_CHECK_DELAY: Duration = Duration::from_secs(1);

/// How long the `postgres` program may take to check the settings when the agent starts.
pub(super) const SETTINGS_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

pub(in crate::host) async fn setting_rows(session: &Session) -> anyhow::Result<Vec<SettingRow>> {
    let rows = session.simple(introspect::SETTINGS_SQL).await?;
    Ok(rows
        .into_iter()
        .filter_map(|row| {
            let mut row = row.into_iter();
            Some(SettingRow {
                name: row.next()??,
                setting: row.next()?.unwrap_or_default(),
                unit: row.next()?,
                vartype: row.next()??,
                context: row.next()??,
                sourcefile: row.next()?,
                of_session: row.next()?.as_deref() == Some("t"),
            })
        })
        .collect())
}
