//! Checks that PostgreSQL accepts the configured settings before they reach its files. `refusals` holds those that it rejects.

use std::sync::Arc;
use std::time::Duration;

use howdah_config::Dynamic;
use howdah_core::ha::observation::Upstream;
use howdah_core::types::{PgVersion, Role};
use howdah_postgres::files::params::Parameters;
use howdah_postgres::files::validate;
use howdah_postgres::files::version_rules::{self, Validity};
use howdah_postgres::files::write::Recovery;
use howdah_postgres::process::binaries::ToolError;
use serde_json::{Map, Value};

use super::effective::Effective;
use super::plan::{Plan, StartAs};
use super::refusals::{Refusal, Refusals};
use crate::host::Host;

impl Plan {
    /// The configured value of a setting, whichever section has it.
    fn configured(&self, name: &str) -> Option<&str> {
        let delay = self.standby_cluster.as_ref();
        let delay = delay.and_then(|standby| standby.recovery_min_apply_delay.as_deref());
        self.effective
            .parameters
            .get(name)
            .or_else(|| self.effective.recovery_conf.get(name))
            .or(delay.filter(|_| name.eq_ignore_ascii_case("recovery_min_apply_delay")))
    }

    /// Returns the configured settings among all those that a server of this version would read.
    pub(in crate::host) fn settings_to_validate(&self, version: PgVersion) -> Parameters {
        let everything = Plan {
            refused: Arc::default(),
            ..self.clone()
        };
        // Use a remote upstream, which adds the settings of a standby cluster.
        let upstream = Upstream::Remote {
            host: None,
            port: None,
            slot: None,
            restore_command: None,
        };
        let wanted = everything
            .layout(version, &StartAs::Standby(&upstream), None)
            .wanted;
        let recovery = match &wanted.recovery {
            Recovery::Set(recovery) if version.at_least(12) => Some(&recovery.parameters),
            _ => None,
        };
        let all = wanted.parameters.iter();
        all.chain(recovery.into_iter().flat_map(Parameters::iter))
            .filter(|(name, _)| self.configured(name).is_some())
            .collect()
    }

    /// Returns those of the settings that the `postgres` program rejects.
    pub(in crate::host) async fn validate(
        &self,
        settings: &Parameters,
    ) -> Result<Refusals, ToolError> {
        let refused = validate::refused(&self.effective.settings, settings).await?;
        let refusals = refused.into_iter().filter_map(|(name, why)| {
            let value = self.configured(&name)?.to_owned();
            Some((name.to_ascii_lowercase(), Refusal { value, why }))
        });
        Ok(refusals.collect())
    }
}

impl Host {
    /// Returns a line for each setting of this dynamic configuration that the local PostgreSQL would reject. The future can run beside the loop.
    pub(in crate::host) fn objections(
        &self,
        document: &Map<String, Value>,
    ) -> impl Future<Output = Vec<String>> + use<> {
        let version = self.instance.version();
        let plans: Vec<Plan> = match Dynamic::read(document) {
            // Settings may depend on the role.
            Ok((dynamic, _)) => [Role::Primary, Role::Replica, Role::StandbyLeader]
                .into_iter()
                .map(|role| {
                    let config = &self.loaded.config;
                    let (effective, _) = Effective::build(config, &dynamic, Some(role));
                    Plan {
                        effective,
                        standby_cluster: dynamic.standby_cluster.clone(),
                        ..(*self.instance.plan()).clone()
                    }
                })
                .collect(),
            Err(_) => Vec::new(),
        };
        async move {
            let mut seen = Vec::new();
            let mut lines = Vec::new();
            for plan in plans {
                let mut settings = plan.settings_to_validate(version);
                // These never reach the files, and the user must hear of them too.
                for (name, value) in plan.effective.parameters.iter() {
                    if matches!(
                        version_rules::check(name, value, version),
                        Validity::Drop(_)
                    ) {
                        settings.set(name, value);
                    }
                }
                if seen.contains(&settings) {
                    continue;
                }
                match plan.validate(&settings).await {
                    Ok(refusals) => {
                        for (name, refusal) in refusals {
                            let line = format!("{name} = '{}': {}", refusal.value, refusal.why);
                            if !lines.contains(&line) {
                                lines.push(line);
                            }
                        }
                    }
                    Err(error) => {
                        tracing::warn!("cannot validate the settings with PostgreSQL: {error}")
                    }
                }
                seen.push(settings);
            }
            lines
        }
    }
}

impl super::Instance {
    /// Has the `postgres` program check the settings if they have changed. Those that it rejects are left out of the files from then on.
    pub(in crate::host) async fn validate_settings(&mut self, limit: Duration) {
        let plan = self.plan();
        let settings = plan.settings_to_validate(self.version());
        if self.validated.as_ref() == Some(&settings) {
            return;
        }
        match tokio::time::timeout(limit, plan.validate(&settings)).await {
            Ok(Ok(refused)) => {
                self.refuse(refused);
                self.validated = Some(settings);
            }
            Ok(Err(error)) => {
                tracing::warn!("cannot validate the settings with PostgreSQL: {error}");
                self.validated = Some(settings);
            }
            Err(_) => tracing::warn!(
                "validating the settings with PostgreSQL timed out after {} ms; they are validated again before it starts",
                limit.as_millis()
            ),
        }
    }
}
