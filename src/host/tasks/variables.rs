//! Applies the cluster-wide variables that differ from this member's previous start, and names those that the cluster does not follow
//! (docs/operations.md). A change is recorded only once the cluster has it, so a member that is stopped earlier tries again.

mod record;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use howdah_config::changes::{self, Untried};
use howdah_config::{Config, Dynamic};
use howdah_core::secret::Secret;
use howdah_core::types::PgState;
use howdah_member::dcs::edit;
use howdah_postgres::Settings;
use howdah_postgres::files::validate;
use howdah_postgres::upkeep::application;
use howdah_stores::Store;
use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;
use howdah_view::node::{NodeView, ViewReceiver};
use serde_json::{Map, Value};

use super::Context;
use crate::host::log_dedup::LogDedup;
use record::VariablesRecord;

const START_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Failures are logged from this attempt on, because a rollout has moments without a leader.
const FIRST_LOGGED_ATTEMPT: u32 = 20;
/// The commit of a password may wait for a standby.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(30);

pub(in crate::host) struct Variables {
    config: Config,
    store: Store,
    /// The settings at the previous start.
    pub(in crate::host) previous: Map<String, Value>,
    current: VariablesRecord,
    /// The changed settings that PostgreSQL accepts and that the cluster has yet to get.
    changed: Vec<changes::Setting>,
    /// The values of `fsync` and its like whose variables are gone, and that the cluster may still have.
    removed: Vec<changes::Setting>,
    /// What needs no more work.
    done: VariablesRecord,
}

/// What the log and `check` say about variables that the cluster does not follow.
pub(in crate::host) fn advice(
    config: &Config,
    previous: &Map<String, Value>,
    cluster: &Map<String, Value>,
) -> Vec<String> {
    let variables = config.bootstrap.dynamic_without_server_options();
    let ignored = changes::ignored_bootstrap_settings(&variables, cluster);
    ignored
        .into_iter()
        .chain(changes::outlived_settings(previous, &variables, cluster))
        .collect()
}

impl Variables {
    pub(in crate::host) async fn read(
        config: &Config,
        server: &Settings,
        store: Store,
    ) -> Variables {
        let reading = spawn_blocking_with(config, |config| Ok(VariablesRecord::read(config)));
        let current = VariablesRecord::of(config);
        let done = reading
            .await
            .ok()
            .flatten()
            .unwrap_or_else(|| current.clone());
        let mut removed = changes::of_durability(&done.settings);
        removed.retain(|it| it.is_withdrawn(&current.settings));
        Variables {
            removed,
            config: config.clone(),
            store,
            previous: done.settings.clone(),
            changed: usable(
                changes::differing(&current.settings, &done.settings),
                server,
            )
            .await,
            current,
            done,
        }
    }

    /// Applies the changed settings in time for PostgreSQL's start. After a failure, [`Variables::keep`] tries again and reports it.
    pub(in crate::host) async fn apply_before_start(&mut self) {
        let _ = tokio::time::timeout(
            START_TIMEOUT,
            until_done("variables", async || self.apply_settings().await),
        )
        .await;
    }

    async fn apply_settings(&mut self) -> anyhow::Result<()> {
        let has_work = !self.changed.is_empty() || !self.removed.is_empty();
        if has_work {
            self.done.untried = self.write(&self.changed, &[]).await?;
        }
        self.done.settings.clone_from(&self.current.settings);
        // PostgreSQL may fail to start with the new value, and the rollback must count as a change.
        if has_work {
            self.changed.clear();
            self.removed.clear();
            self.save().await;
        }
        Ok(())
    }

    /// Takes back the parameters whose variables are gone, if PostgreSQL again fails to start with them, and returns them. The earlier failure alone
    /// proves nothing, because it may have had another cause.
    async fn take_back(&mut self, view: &mut ViewReceiver) -> Vec<Untried> {
        let mut withdrawn = self.done.untried.clone();
        withdrawn.retain(|it| it.is_withdrawn(&self.current.settings));
        let runs = |it: &NodeView| it.state == PgState::Running;
        let is_tried = |it: &Arc<NodeView>| runs(it) || it.last_failure.is_some();
        if withdrawn.is_empty() || !view.wait_for(is_tried).await.is_ok_and(|it| !runs(&it)) {
            return Vec::new();
        }
        self.done.untried =
            until_done("variables", async || self.write(&[], &withdrawn).await).await;
        self.save().await;
        withdrawn
    }

    /// Returns the parameters that are untried afterwards.
    async fn write(
        &self,
        changed: &[changes::Setting],
        withdrawn: &[Untried],
    ) -> anyhow::Result<Vec<Untried>> {
        let changing = async |_: &_, data: &mut Map<String, Value>| {
            let stored = data.clone();
            let mut lines = Vec::from_iter(withdrawn.iter().filter_map(|it| it.take_back(data)));
            lines.extend(self.removed.iter().filter_map(|it| it.take_back(data)));
            let mut untried = self.done.untried.clone();
            untried.retain(|it| !withdrawn.contains(it));
            for setting in changed {
                Untried::note(&mut untried, setting, data);
                lines.extend(setting.apply(data));
            }
            if lines.is_empty() {
                data.clone_from(&stored);
            } else {
                Dynamic::read(data)?;
                howdah_core::moving::check_change(&stored, data).map_err(anyhow::Error::msg)?;
            }
            Ok((stored, lines.join(", "), untried))
        };
        let (stored, lines, untried) = edit(&*self.store, changing).await?;
        if !lines.is_empty() {
            tracing::info!("applied changed variables to the cluster: {lines}");
            if changed
                .iter()
                .any(|it| it.overrules(&self.previous, &stored))
            {
                tracing::warn!(
                    "these variables have replaced values from `edit-config` or another member; if they are out of date, correct them and restart this member"
                );
            }
        }
        Ok(untried)
    }

    /// The role and its new password, if only the password has changed.
    fn changed_password(&self) -> Option<(&str, &Secret)> {
        let (application, before) = (
            self.config.bootstrap.application.as_ref()?,
            self.done.login.as_ref()?,
        );
        let password = application.password_variable()?;
        (before.role == application.username && !before.has(password))
            .then_some((&application.username, password))
    }

    /// Returns whether the primary has a changed password afterwards.
    async fn apply_password(&self, context: &Context) -> anyhow::Result<bool> {
        let Some((role, password)) = self.changed_password() else {
            return Ok(false);
        };
        let view = context.view.borrow().clone();
        view.current_cluster(clock::now())
            .context("the store does not answer")?;
        if !has_own_roles(&view) {
            return Ok(false);
        }
        let setting = application::set_password(context.primary()?, role, password);
        let before = tokio::time::timeout(PASSWORD_TIMEOUT, setting)
            .await
            .context("the leader does not commit it")??;
        if matches!(
            before,
            application::PasswordMatch::HasOtherPassword | application::PasswordMatch::Incomparable
        ) {
            tracing::info!("applied the changed PATRONI_APPLICATION_PASSWORD to the role {role}");
        }
        Ok(before != application::PasswordMatch::Missing)
    }

    async fn save(&self) {
        let record = self.done.clone();
        match spawn_blocking_with(&self.config.postgresql.data_dir, move |it| record.write(it))
            .await
        {
            // Data that is being replaced gets the record when its server has started.
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(
                    "cannot record this member's variables, so its next start may miss a change: {error}"
                );
            }
            Ok(()) | Err(_) => {}
        }
    }

    /// Applies what is left, and keeps the record in the data directory. Runs until the agent ends.
    pub(in crate::host) async fn keep(&mut self, context: &Context) {
        let mut view = context.view.clone();
        let has_configuration = |it: &Arc<NodeView>| {
            it.snapshot
                .as_ref()
                .is_some_and(|it| it.cluster.config.is_some())
        };
        let Ok(mut first) = view.wait_for(has_configuration).await.map(|it| {
            it.snapshot
                .as_ref()
                .and_then(|it| it.cluster.config.clone())
        }) else {
            return;
        };
        let (changed, removed) = (self.changed.clone(), self.removed.clone());
        until_done("variables", async || self.apply_settings().await).await;
        let withdrawn = self.take_back(&mut view).await;
        if let Some(cluster) = &mut first {
            for untried in withdrawn {
                untried.take_back(&mut cluster.data);
            }
            for setting in removed {
                setting.take_back(&mut cluster.data);
            }
            for setting in changed {
                setting.apply(&mut cluster.data);
            }
            let (files, variables) = (
                &self.config.bootstrap.from_files,
                &self.config.bootstrap.from_environment,
            );
            let of_files = (self.done.in_files.as_ref()).and_then(|previous| {
                changes::changed_in_files(previous, files, variables, &cluster.data)
            });
            for line in advice(&self.config, &self.previous, &cluster.data)
                .into_iter()
                .chain(of_files)
            {
                tracing::warn!("{line}");
            }
        }
        self.done.in_files.clone_from(&self.current.in_files);
        let mut is_compared = until_done("PATRONI_APPLICATION_PASSWORD", async || {
            self.apply_password(context).await
        })
        .await;
        self.done.login.clone_from(&self.current.login);
        if is_compared {
            self.save().await;
        }
        // A rewind, a clone, a restore and an upgrade each lose the record, and each ends with a start.
        let started = |it: &NodeView| {
            it.postgres
                .as_ref()
                .filter(|_| it.state == PgState::Running)
                .map(|it| it.postmaster_start_time)
        };
        let mut last = None;
        while view
            .wait_for(|it| started(it).is_some_and(|at| Some(at) != last))
            .await
            .is_ok()
        {
            last = started(&view.borrow());
            self.done.untried.clear();
            self.save().await;
            if !std::mem::replace(&mut is_compared, true)
                && let Some(application) = &self.config.bootstrap.application
                && let Ok(role) = application::compare(&context.settings(), application).await
                && let Some(line) = role.advice(application)
                && !view
                    .borrow()
                    .configuration
                    .as_deref()
                    .is_some_and(howdah_core::moving::is_closed)
            {
                tracing::warn!("{line}");
            }
        }
    }
}

/// Leaves out what PostgreSQL rejects. A typing mistake on one host would otherwise replace a good value, or stop every member's next start.
async fn usable(changed: Vec<changes::Setting>, server: &Settings) -> Vec<changes::Setting> {
    let mut usable = Vec::new();
    for setting in changed {
        if let Some((name, value)) = setting.as_parameter()
            && let Ok(Some(why)) =
                tokio::time::timeout(START_TIMEOUT, validate::objection(server, name, &value)).await
        {
            tracing::warn!(
                "the changed variable for {name} is not applied: {why}. Correct it, and restart this member"
            );
        } else {
            usable.push(setting);
        }
    }
    usable
}

/// A standby cluster, and the copy of a move, have the roles of their source.
fn has_own_roles(view: &NodeView) -> bool {
    !view.settings.standby_cluster
        && !view
            .configuration
            .as_deref()
            .is_some_and(howdah_core::moving::is_closed)
}

async fn until_done<T>(what: &str, mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> T {
    let (mut logged, mut attempts) = (LogDedup::default(), 0_u32);
    loop {
        let why = match attempt().await {
            Ok(done) => return done,
            Err(error) => howdah_support::causes::line(&error),
        };
        attempts = attempts.saturating_add(1);
        if attempts >= FIRST_LOGGED_ATTEMPT && logged.is_new_line(&why) {
            tracing::warn!("cannot apply the changed {what} yet, and will keep trying: {why}");
        }
        tokio::time::sleep(RETRY_DELAY * (1 + attempts / FIRST_LOGGED_ATTEMPT).min(10)).await;
    }
}
