//! Completes a new cluster's dynamic configuration with what the copy has found: the source's settings, and the record of a move.

use std::collections::BTreeMap;

use anyhow::Context as _;
use howdah_config::{Dynamic, dynamic, env, value};
use howdah_core::moving::{Move, Phase};
use howdah_postgres::files::own_file::write_into_data;
use serde_json::Value;

use super::NewCluster;

/// What a copy adds to the configuration.
#[derive(Debug, Default)]
pub struct Findings {
    pub parameters: BTreeMap<String, String>,
    /// The move, with its databases.
    pub(super) record: Option<Move>,
}

impl NewCluster<'_> {
    /// The record of the move that this job is to begin.
    #[must_use]
    pub fn new_move(&self) -> Option<Move> {
        Move::of(self.initial?).filter(|it| it.phase == Phase::Copying)
    }

    /// Completes the initial configuration, or returns `None` if the store has one. The user's own settings stay, except for limits that are too low
    /// for a move.
    ///
    /// # Errors
    /// Fails if the result is invalid or cannot be saved.
    pub fn configuration_with(&self, findings: &Findings) -> anyhow::Result<Option<Box<Dynamic>>> {
        let Some(initial) = self.initial else {
            for (name, theirs) in &findings.parameters {
                tracing::warn!(
                    "the source's {name} = {theirs} is not taken over, because the store has a configuration already"
                );
            }
            return Ok(None);
        };
        let mut document = initial.clone();
        for (name, theirs) in &findings.parameters {
            let is_higher = |ours: &str| {
                ours.parse::<i64>()
                    .ok()
                    .zip(theirs.parse::<i64>().ok())
                    .is_some_and(|(ours, theirs)| theirs > ours)
            };
            match self.parameters.get(name) {
                Some(ours) if ours == theirs => {}
                Some(ours) if !(findings.record.is_some() && is_higher(ours)) => {
                    tracing::warn!(
                        "{name} is {ours} here, and {theirs} at the source; `patronictl edit-config` changes it"
                    );
                }
                Some(_) | None => {
                    tracing::info!("{name} is set to {theirs} for the imported databases");
                    let setting = value::to_integer(&theirs.as_str().into())
                        .map_or_else(|| theirs.as_str().into(), Value::from);
                    env::put(
                        &mut document,
                        &format!("postgresql.parameters.{name}"),
                        setting,
                    );
                }
            }
        }
        if let Some(record) = &findings.record {
            record.entering(Phase::Following).write(&mut document);
        }
        let (dynamic, _) =
            Dynamic::read(&document).context("complete the dynamic configuration")?;
        // The next agent starts from this file if the store has not got the configuration by then.
        write_into_data(
            &self.settings.data_dir,
            dynamic::CACHE_FILE,
            &Value::Object(document).to_string(),
        )?;
        Ok(Some(Box::new(dynamic)))
    }
}
