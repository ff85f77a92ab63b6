//! Has the `postgres` program judge the configured settings before they reach its files. `refusals` holds the result.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use howdah_config::{Dynamic, names};
use howdah_core::types::{PgVersion, Role};
use howdah_postgres::files::params::{self, Parameters};
use howdah_postgres::files::recovery_names::APPLY_DELAY;
use howdah_postgres::files::{validate, write};
use howdah_postgres::process::binaries::ToolError;
use howdah_view::documents::ConfigCheck;
use serde_json::{Map, Value};

use super::effective::Effective;
use super::plan::{AWAITS_STANDBYS, Plan};
use super::refusals::{Refusal, Verdicts, needs_no_check};
use crate::host::Host;

/// Looking for the nearest name holds up the loop, and a document may have thousands of unknown ones.
const MAX_SUGGESTIONS: usize = 20;

/// The configured settings, by section. Several sections may have the same name.
pub(super) type Sections = [Parameters; 3];

impl Plan {
    /// Returns the configured settings that a `postgres` of this version can judge.
    fn settings_to_validate(&self, version: PgVersion) -> Sections {
        let delay = self.standby_cluster.as_ref();
        let delay = delay.and_then(|standby| standby.recovery_min_apply_delay.as_deref());
        let delay = delay.filter(|it| !it.is_empty());
        let delay = Parameters::from_iter(delay.map(|it| (APPLY_DELAY, it)));
        [
            &self.effective.parameters,
            &self.effective.recovery_conf,
            &delay,
        ]
        .map(|section| {
            let all = section.iter();
            all.filter(|(name, _)| params::is_for_postgres_to_judge(name, version))
                .collect()
        })
    }

    /// Asks the `postgres` program about the settings.
    async fn judge(&self, sections: &Sections) -> Result<Verdicts, ToolError> {
        let (mut verdicts, listed) = (Verdicts::default(), self.known_names.as_deref());
        let mut suggestions = 0..MAX_SUGGESTIONS;
        for section in sections {
            let mut refused = validate::refused(&self.effective.settings, section).await?;
            for (name, value) in section.iter() {
                let lower = name.to_ascii_lowercase();
                if let Some(rejection) = refused.remove(name) {
                    let nearest = listed
                        .filter(|_| rejection.is_of_name() && suggestions.next().is_some())
                        .and_then(|listed| names::nearest_parameter(name, listed));
                    let nearest = nearest.map(str::to_owned);
                    let refusal = Refusal {
                        rejection,
                        nearest,
                        kept: None,
                    };
                    verdicts.refused.insert((lower, value.to_owned()), refusal);
                } else if !needs_no_check(&lower, listed) {
                    verdicts.hidden_names.insert(lower);
                }
            }
        }
        Ok(verdicts)
    }

    /// Judges the settings, and finds the value that stays in force for each rejected one. That is the one in `good`, or else the one in the server's
    /// file, which is all that a new agent has.
    async fn validate(&self, version: PgVersion, good: &Parameters) -> Result<Verdicts, ToolError> {
        let (settings, sections) = (&self.effective.settings, self.settings_to_validate(version));
        let mut verdicts = self.judge(&sections).await?;
        if verdicts.refused.is_empty() {
            return Ok(verdicts);
        }
        let mut written = write::last_written(settings).await;
        if written.get(AWAITS_STANDBYS).is_some() {
            // The agent has set it for a moment, and it would stay for good.
            written.remove("default_transaction_read_only");
        }
        for ((name, _), refusal) in &mut verdicts.refused {
            let earlier = good.get(name).or(written.get(name));
            refusal.kept = earlier.map(str::to_owned);
            if earlier.is_some() && !needs_no_check(name, self.known_names.as_deref()) {
                verdicts.hidden_names.insert(name.clone());
            }
        }
        // Another version may have written an earlier value, or it may conflict with a new setting.
        let refused = validate::refused(settings, &self.in_force(&sections, &verdicts)).await?;
        let refused = BTreeSet::from_iter(refused.keys().map(|it| it.to_ascii_lowercase()));
        for ((name, _), refusal) in &mut verdicts.refused {
            if refused.contains(name) {
                refusal.kept = None;
                verdicts.hidden_names.remove(name);
            }
        }
        // If the program blames a value that it has accepted without the earlier ones, a server could not start with them.
        let is_known = |name: &String| verdicts.refused.keys().any(|(it, _)| it == name);
        if !refused.iter().all(is_known) {
            verdicts.refused.values_mut().for_each(|it| it.kept = None);
        }
        Ok(verdicts)
    }

    /// Judges the settings again, for a job that has changed the binaries or the data directory.
    pub(in crate::host) async fn validate_again(
        &mut self,
        version: PgVersion,
    ) -> Result<(), ToolError> {
        let good = self.in_force(&self.settings_to_validate(version), &self.verdicts);
        self.verdicts = Arc::new(self.validate(version, &good).await?);
        Ok(())
    }

    /// The values of all sections that are used under these verdicts.
    fn in_force(&self, sections: &Sections, verdicts: &Verdicts) -> Parameters {
        let listed = self.known_names.as_deref();
        let usable = sections.each_ref().map(|it| verdicts.usable(it, listed).0);
        usable.iter().flat_map(Parameters::iter).collect()
    }
}

impl Host {
    /// Returns what the local PostgreSQL finds in this dynamic configuration, or `None` if it cannot be asked. The future can run beside the loop.
    pub(in crate::host) fn objections(
        &self,
        document: &Map<String, Value>,
    ) -> impl Future<Output = Option<ConfigCheck>> + use<> {
        let (version, own) = (self.instance.version(), self.instance.plan());
        // This member's own settings would hide values that other members use.
        let mut config = self.loaded.config.clone();
        config.local.0.remove("postgresql");
        let mut all: Vec<Sections> = Vec::new();
        if let Ok((dynamic, _)) = Dynamic::read(document) {
            // Settings may depend on the role.
            for role in [Role::Primary, Role::Replica, Role::StandbyLeader] {
                let plan = Plan {
                    effective: Effective::build(&config, &dynamic, Some(role)).0,
                    standby_cluster: dynamic.standby_cluster.clone(),
                    ..(*own).clone()
                };
                all.push(plan.settings_to_validate(version));
            }
        }
        all.dedup();
        async move {
            let (mut refused, mut warnings) = (BTreeSet::new(), BTreeSet::new());
            for sections in &all {
                let verdicts = own.judge(sections).await.inspect_err(|error| {
                    tracing::warn!("cannot validate the settings with PostgreSQL: {error}");
                });
                let verdicts = verdicts.ok()?;
                let problems = params::outside_limits(&own.in_force(sections, &verdicts), version);
                warnings.extend(problems.iter().map(ToString::to_string));
                for ((name, value), refusal) in verdicts.refused {
                    if refusal.rejection.is_of_name() {
                        warnings.insert(refusal.line(&name, &value));
                    } else {
                        refused.insert(format!("{name} = '{value}': {}", refusal.rejection.why));
                    }
                }
            }
            Some(ConfigCheck {
                refused: refused.into_iter().collect(),
                warnings: warnings.into_iter().collect(),
            })
        }
    }
}

impl super::Instance {
    /// Has the `postgres` program check the settings if they have changed. Those that it rejects keep their earlier values from then on.
    pub(in crate::host) async fn validate_settings(&mut self, limit: Duration) {
        let (plan, version) = (self.plan(), self.version());
        let sections = plan.settings_to_validate(version);
        if self.validated.as_ref() == Some(&sections) {
            return;
        }
        match tokio::time::timeout(limit, plan.validate(version, &self.accepted)).await {
            Ok(Ok(verdicts)) => {
                self.accepted = plan.in_force(&sections, &verdicts);
                self.validated = (!verdicts.lacks_earlier_value()).then_some(sections);
                if *plan.verdicts != verdicts {
                    Arc::make_mut(&mut self.plan).verdicts = Arc::new(verdicts);
                }
            }
            Ok(Err(error)) => {
                tracing::warn!("cannot validate the settings with PostgreSQL: {error}");
            }
            Err(_) => tracing::warn!(
                "validating the settings with PostgreSQL timed out after {} ms; they are validated again before it starts",
                limit.as_millis()
            ),
        }
    }
}
