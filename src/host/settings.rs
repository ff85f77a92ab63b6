//! Applies configuration changes at run time to the core and to PostgreSQL. They come from the store's dynamic document, or from the local files on
//! SIGHUP. PostgreSQL is reloaded, which is enough for a setting such as `work_mem`. One that needs a restart is published as pending.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use howdah_api::ApiSettings;
use howdah_config::dynamic::{CACHE_FILE, Dynamic, SynchronousMode};
use howdah_config::{Config, Loaded, WatchdogMode, secrets};
use howdah_core::cluster::Cluster;
use howdah_core::ha::observation::{HaSettings, Synchronous, Upstream};
use howdah_core::lease::stop_margin;
use howdah_core::moving::is_closed;
use howdah_core::types::Role;
use howdah_init::Guard;
use howdah_postgres::directory::roles;
use howdah_postgres::files::own_file::write_into_data;
use howdah_postgres::protocol::ready;
use howdah_support::telemetry::LogSettings;
use serde_json::{Map, Value};

use super::instance::effective::Effective;
use super::instance::plan::Plan;
use super::instance::serving_checks::CheckSettings;
use super::leadership::watchdog;
use super::{Agent, FILE_IO_TIMEOUT, Host};

pub(super) fn core_settings(
    config: &Config,
    dynamic: &Dynamic,
    effective: &Effective,
    may_rewind: bool,
) -> HaSettings {
    let strict = dynamic.synchronous_mode_strict;
    let count = dynamic.synchronous_node_count;
    let mut tunables = dynamic.tunables.clone();
    if !tunables.fast_failover {
        (
            tunables.fast_failover_timeout,
            tunables.silence_failover_timeout,
        ) = (None, None);
    }
    HaSettings {
        tunables,
        synchronous: match dynamic.synchronous_mode {
            SynchronousMode::Off => Synchronous::Off,
            SynchronousMode::Priority => Synchronous::Priority { strict, count },
            SynchronousMode::Quorum => Synchronous::Quorum { strict, count },
        },
        standby_hosts: (config.production.iter())
            .filter(|_| {
                (dynamic.document.get("synchronous_mode_strict")).is_none_or(Value::is_null)
            })
            .flat_map(|it| (it.members.iter()).filter(|host| Some(*host) != it.own_host.as_ref()))
            .cloned()
            .collect(),
        is_production: config.production.is_some(),
        site: config.site.clone(),
        cross_site: dynamic.synchronous_cross_site,

        standby_cluster: dynamic
            .standby_cluster
            .as_ref()
            .map(|standby| Upstream::Remote {
                host: standby.host.clone(),
                port: standby.port.clone(),
                slot: standby.primary_slot_name.clone(),
                restore_command: standby.restore_command.clone(),
            }),
        may_bootstrap: config.bootstrap.allowed,
        restores_if_lost: config.backup.as_ref().is_some_and(|it| it.restore_if_lost),
        has_own_store: !config.may_have_other_members(),
        may_rewind: effective.use_pg_rewind && may_rewind,
        may_remove_diverged: effective.remove_data_directory_on_diverged_timelines,
        may_remove_after_failed_rewind: effective.remove_data_directory_on_rewind_failure,
        may_set_aside: effective.keep_diverged.is_some(),
        may_clone_without_leader: dynamic
            .standby_cluster
            .as_ref()
            .map(|standby| &standby.create_replica_methods)
            .filter(|methods| !methods.is_empty())
            .unwrap_or(&effective.create_replica_methods)
            .iter()
            .filter_map(|name| effective.method(name)?.get("no_leader"))
            .any(|value| howdah_config::value::parse_bool(value) == Some(true)),
        watchdog_required: config.watchdog.mode == WatchdogMode::Required,
        use_slots: effective.use_slots,
        hand_over: true,
        stop_margin: stop_margin(dynamic.ttl),
        reset_margin: Duration::ZERO,
        synchronous_commit: (effective.parameters.get("synchronous_commit")).is_none_or(|level| {
            let level = level.to_lowercase();
            // A mistyped level leaves an earlier one in force, which may not wait.
            matches!(level.as_str(), "remote_write" | "remote_apply")
                || howdah_config::value::parse_bool(&level.into()) == Some(true)
        }),
    }
}

/// The first warnings, and the number of the others. The loop waits for the log, and a configuration may have any number of faults.
fn at_most_a_page<'a>(mut warnings: impl Iterator<Item = &'a String>) -> Vec<String> {
    const MAX_LINES: usize = 200;

    let mut lines = Vec::from_iter(warnings.by_ref().take(MAX_LINES).cloned());
    let more = warnings.count();
    lines.extend((more > 0).then(|| format!("there are {more} more warnings")));
    lines
}

/// Tells init which router to run. During a move there is none, so that a client that lists several addresses finds the ports shut, and goes on to the source.
pub(super) fn want_router(guard: &Guard, config: &Config, dynamic: &Dynamic) {
    let router = howdah_router::fingerprint(config);
    if let Err(error) = guard.router(router.as_deref().filter(|_| !is_closed(&dynamic.document))) {
        tracing::error!("the router settings are unchanged: {error}");
    }
}

impl Host {
    /// Accepts a changed dynamic configuration; one that cannot be processed leaves the previous one in force.
    pub(super) fn take_dynamic_configuration(&mut self, agent: &mut Agent, cluster: &Cluster) {
        self.instance.set_quiet(cluster.must_be_quiet());
        let Some(document) = &cluster.config else {
            return;
        };
        if self.applied.revision == Some(document.revision) {
            return;
        }
        self.applied.revision = Some(document.revision);
        match Dynamic::read(&document.data) {
            Ok((dynamic, mut warnings)) => {
                warnings.extend(howdah_config::ignored::of_dynamic(&document.data));
                let (effective, _) = Effective::build(&self.loaded.config, &dynamic, None);
                warnings.extend(
                    dynamic.unmet_needs(self.loaded.config.site.as_deref(), effective.use_slots),
                );
                warnings.extend(super::instance::effective::overridden_parameters(
                    &self.loaded.config,
                    &dynamic,
                ));
                let known = BTreeSet::from_iter(&self.applied.warnings);
                let new = warnings.iter().filter(|it| !known.contains(it));
                for warning in at_most_a_page(new) {
                    tracing::warn!("dynamic configuration: {warning}");
                }
                self.applied.warnings = warnings;
                if dynamic == self.dynamic {
                    return;
                }
                if is_closed(&dynamic.document) != is_closed(&self.dynamic.document) {
                    want_router(&self.guard, &self.loaded.config, &dynamic);
                }
                self.dynamic = dynamic;
                self.apply_configuration(agent);
            }
            Err(error) => tracing::error!("{error}"),
        }
    }

    /// Reads the local files again, on SIGHUP or `POST /reload`. An invalid configuration leaves the old one in force. Everything is applied again in
    /// any case, because certificates, included files and the addresses behind host names may have changed.
    pub(super) fn reload_local(&mut self, agent: &mut Agent) {
        self.reload_requested = false;
        self.server_files.expect_changes();
        match self.loaded.reload() {
            Ok(mut loaded) => {
                let kept = loaded
                    .config
                    .keep_restart_only_settings(&self.loaded.config);
                if !kept.is_empty() {
                    let kept = kept.join(", ");
                    tracing::warn!(
                        "{kept}: another value takes effect when the agent is started again, not by a reload"
                    );
                }
                if loaded.config == self.loaded.config {
                    tracing::info!("No local configuration items changed.");
                } else {
                    self.take_local_configuration(agent, loaded);
                }
            }
            Err(faults) => {
                for fault in faults.0 {
                    tracing::error!("the configuration is not reloaded: {fault}");
                }
            }
        }
        let settings = ApiSettings::from_config(&self.loaded.config);
        self.task_settings.api.send_replace(Arc::new(settings));
        let declared = self.loaded.config.bootstrap.declared.clone();
        self.task_settings.declared.send_replace(declared);
        self.apply_configuration(agent);
        self.instance.force_reload();
    }

    fn take_local_configuration(&mut self, agent: &mut Agent, mut loaded: Loaded) {
        let superusers = roles::superusers(&loaded.config.postgresql.data_dir);
        if let Err(error) = secrets::complete(&mut loaded.config, superusers.as_ref()) {
            tracing::error!("the configuration is not reloaded: {error}");
            return;
        }
        for warning in loaded
            .warnings
            .iter()
            .filter(|it| !self.loaded.warnings.contains(it))
        {
            tracing::warn!("{warning}");
        }
        self.loaded = loaded;
        let config = &self.loaded.config;
        howdah_backup::task::configure(config);
        let backup = config.backup.clone().map(Arc::new);
        self.task_settings
            .backup
            .send_if_modified(|old| std::mem::replace(old, backup.clone()) != backup);
        let pooler = super::tasks::pooler::lookup_password(config);
        self.task_settings
            .pooler
            .send_if_modified(|old| std::mem::replace(old, pooler.clone()) != pooler);
        self.store.reconfigure(&config.dcs);
        agent.tags = config.tags.clone();
        want_router(&self.guard, config, &self.dynamic);
        let log = LogSettings::from_config(&config.log);
        if let Err(error) = howdah_support::telemetry::apply(&log) {
            tracing::error!("the log settings are unchanged: {error:#}");
        }
    }

    /// Reads the superuser's name from the data before a server starts. The data may have been replaced since it was last read.
    pub(super) async fn recognise_superuser(&mut self, agent: &mut Agent) {
        let mut config = self.loaded.config.clone();
        if config.bootstrap.superuser.is_none() {
            return;
        }
        let reading = move || {
            let superusers = roles::superusers(&config.postgresql.data_dir);
            let completed = secrets::complete(&mut config, superusers.as_ref());
            completed.map(|_| config.postgresql.authentication)
        };
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let known = &mut self.loaded.config.postgresql.authentication;
        match self.instance.blocking_worker.run(limit, reading).await {
            Ok(Ok(found)) if found != *known => {
                *known = found;
                tracing::info!(
                    "the superuser of this data directory is {:?}",
                    known.superuser.username
                );
                self.apply_configuration(agent);
            }
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!("{error}"),
            Err(error) => {
                tracing::warn!("cannot determine the superuser of the data directory: {error}")
            }
        }
    }

    /// Adopts the configured addresses. A new PostgreSQL address is published only once the server listens there, after its restart. A standby that
    /// used it earlier would lose its primary.
    pub(super) async fn take_addresses(&mut self, agent: &mut Agent) {
        let mut new = super::addresses(&self.loaded.config);
        if new.conn_url != agent.addresses.conn_url {
            let settings = self.instance.plan().effective.settings.clone();
            let asking = move || ready::is_where_configured(&settings);
            let limit = agent.budget(FILE_IO_TIMEOUT);
            if !matches!(
                self.instance.blocking_worker.run(limit, asking).await,
                Ok(true)
            ) {
                new.conn_url.clone_from(&agent.addresses.conn_url);
            }
        }
        agent.addresses = new;
    }

    /// Applies the current configuration to the core's settings, the store's timings and the plan for PostgreSQL's files.
    pub(super) fn apply_configuration(&mut self, agent: &mut Agent) {
        self.configure_for(agent, self.known_role(agent));
    }

    /// Applies the configuration for a server that is about to start in this role. The observed role of a stopped server does not predict it.
    pub(super) fn prepare_role(&mut self, agent: &mut Agent, role: Role) {
        if self.applied.role != Some(role) {
            self.configure_for(agent, Some(role));
        }
    }

    fn configure_for(&mut self, agent: &mut Agent, role: Option<Role>) {
        self.applied.role = role;
        let (mut effective, warnings) =
            Effective::build(&self.loaded.config, &self.dynamic, self.applied.role);
        let bootstrap = &self.loaded.config.bootstrap;
        self.server_files.apply_overrides(&mut effective, bootstrap);
        for warning in at_most_a_page(warnings.iter()) {
            tracing::warn!("{warning}");
        }
        let may_rewind = self.instance.rewindable();
        let settings = core_settings(&self.loaded.config, &self.dynamic, &effective, may_rewind);
        let rules = watchdog::rules(
            &self.loaded.config.watchdog,
            settings.ttl,
            settings.loop_wait,
        );
        agent.configure(settings, rules);
        self.serving.set_settings(CheckSettings::of(
            &self.dynamic,
            &self.loaded.config.postgresql.data_dir,
        ));
        self.task_settings.postgres.send_if_modified(|settings| {
            let changed = *settings != effective.settings;
            settings.clone_from(&effective.settings);
            changed
        });
        self.task_settings
            .parameters
            .send_replace(effective.parameters.clone());
        let plan = Plan {
            me: agent.me.clone(),
            slot: self.instance.plan().slot.clone(),
            scope: self.loaded.config.scope.clone(),
            effective,
            standby_cluster: self.dynamic.standby_cluster.clone(),
            name_at_source: howdah_config::name_at_source::of(
                &self.loaded.config,
                &self.dynamic.document,
                &agent.me,
            ),
            bootstrap: self.loaded.config.bootstrap.clone(),
            known_names: self.instance.plan().known_names.clone(),
            verdicts: Arc::clone(&self.instance.plan().verdicts),
            synchronous: self.dynamic.synchronous_mode != SynchronousMode::Off,
            standby_names: self.instance.plan().standby_names.clone(),
            is_paused: self.dynamic.pause,
            waits_for_standbys: self.instance.plan().waits_for_standbys,
            is_quiet: self.instance.plan().is_quiet,
            feedback: self.instance.plan().feedback,
            member_slots: self.instance.plan().member_slots.clone(),
            sparse_wal: self.instance.plan().sparse_wal,
            host_addresses: self.instance.plan().host_addresses.clone(),
            citus: super::instance::plan::Citus::of(&self.loaded.config),
            pooler_password: super::tasks::pooler::lookup_password(&self.loaded.config),
            backup: self.loaded.config.backup.clone(),
        };
        self.instance.set_plan(plan);
    }

    fn known_role(&self, agent: &Agent) -> Option<Role> {
        (agent.role != Role::Uninitialized).then_some(agent.role)
    }

    /// Applies the configuration again if the role has changed, because settings such as `parameters_primary` depend on it.
    pub(super) fn follow_role(&mut self, agent: &mut Agent) {
        if self.known_role(agent) != self.applied.role {
            self.apply_configuration(agent);
        }
    }

    /// Updates the core's `may_rewind`. Whether pg_rewind is usable is known only once the control file has been read.
    pub(super) fn refresh_rewind(&mut self, agent: &mut Agent) {
        agent.settings.may_rewind =
            self.instance.plan().effective.use_pg_rewind && self.instance.rewindable();
    }
}

impl Host {
    /// Returns the dynamic configuration that users edit when the store has none. Returns `None` if it has neither come from the store nor been
    /// cached in the data directory. It is then only a new cluster's initial configuration, and writing it to the store could end a standby cluster.
    pub(super) fn configuration_in_force(
        &self,
        published: Option<Arc<Map<String, Value>>>,
    ) -> Option<Arc<Map<String, Value>>> {
        if self.applied.revision.is_none() && self.applied.cached_document.is_none() {
            return None;
        }
        let document = &self.dynamic.document;
        Some(match published {
            Some(published) if *published == *document => published,
            Some(_) | None => Arc::new(document.clone()),
        })
    }

    /// Caches the accepted dynamic configuration in the data directory, for a start without the store's copy (spec/configuration.md §2.3).
    pub(super) async fn cache_configuration(&mut self, agent: &Agent) {
        if agent.role == Role::Uninitialized || agent.job.running().is_some() {
            return;
        }
        self.save_arguments(agent).await;
        if self.applied.cached_document.as_ref() == Some(&self.dynamic.document) {
            return;
        }
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let shown = data_dir.join(CACHE_FILE).display().to_string();
        let text = Value::Object(self.dynamic.document.clone()).to_string();
        let writing = move || write_into_data(&data_dir, CACHE_FILE, &text);
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let written = self.instance.blocking_worker.run(limit, writing).await;
        match written.and_then(std::convert::identity) {
            Ok(true) => self.applied.cached_document = Some(self.dynamic.document.clone()),
            Ok(false) => {}
            Err(error) => tracing::warn!("cannot write {shown}: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use howdah_config::FakeEnvironment;

    use super::*;

    #[test]
    fn the_simulator_has_the_settings_of_the_production_mode() {
        let mut environment = FakeEnvironment::new(&[
            ("PATRONI_MEMBERS", "db1,db2,db3"),
            (
                "PATRONI_SECRET",
                "8d0f6c1be27a4953d8c4f1a7b6e90235c7d1e8f04a6b9c3d52e7f8091a2b3c4d",
            ),
        ]);
        environment.host = Some("db1".to_owned());
        let config = Config::load(None, &environment).unwrap().config;
        let (dynamic, _) = Dynamic::read(&config.bootstrap.dcs).unwrap();
        let (effective, _) = Effective::build(&config, &dynamic, None);
        let settings = core_settings(&config, &dynamic, &effective, true);
        let (all, defaults) = (
            format!("{settings:#?}"),
            format!("{:#?}", HaSettings::default()),
        );
        let changed = all
            .split_inclusive('\n')
            .filter(|it| !defaults.contains(it));
        assert_eq!(
            changed.collect::<String>(),
            include_str!("../../tests/rust/sim/production/settings.txt")
        );
    }
}
