//! Completes a new cluster's dynamic configuration with what the copy has found: the source's settings, and the record of a move.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context as _;
use serde_json::Value;

use crate::config::{Dynamic, env, value};
use crate::host::DYNAMIC_CACHE_FILE;
use crate::host::instance::effective::Effective;
use crate::host::instance::files::write_into_data;
use crate::host::jobs::JobContext;
use crate::moving::{Move, Phase};

/// What a copy adds to the configuration.
#[derive(Debug, Default)]
pub(in crate::host::jobs) struct Findings {
    pub(super) parameters: BTreeMap<String, String>,
    /// The move, with its databases.
    pub(super) record: Option<Move>,
}

impl JobContext {
    /// The record of the move that this job is to begin.
    pub(in crate::host::jobs) fn new_move(&self) -> Option<Move> {
        let (_, initial) = self.initial.as_deref()?;
        Move::of(initial).filter(|it| it.phase == Phase::Copying)
    }

    /// Returns a copy of this `JobContext` that runs with the completed configuration, and that configuration. The user's own settings stay, except
    /// for limits that are too low for a move.
    pub(in crate::host::jobs) fn with_findings(
        &self,
        findings: &Findings,
    ) -> anyhow::Result<(JobContext, Option<Box<Dynamic>>)> {
        let Some((config, initial)) = self.initial.as_deref() else {
            for (name, theirs) in &findings.parameters {
                tracing::warn!(
                    "the source's {name} = {theirs} is not taken over, because the store has a configuration already"
                );
            }
            return Ok((self.clone(), None));
        };
        let mut document = initial.clone();
        for (name, theirs) in &findings.parameters {
            let is_higher = |ours: &str| {
                ours.parse::<i64>()
                    .ok()
                    .zip(theirs.parse::<i64>().ok())
                    .is_some_and(|(ours, theirs)| theirs > ours)
            };
            match self.plan.effective.parameters.get(name) {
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
            &self.settings().data_dir,
            DYNAMIC_CACHE_FILE,
            &Value::Object(document).to_string(),
        )?;
        let mut configured = self.clone();
        let effective = &mut Arc::make_mut(&mut configured.plan).effective;
        for (name, setting) in Effective::build(config, &dynamic, None).0.parameters.iter() {
            if findings.parameters.contains_key(name) {
                effective.parameters.set(name, setting);
            }
        }
        Ok((configured, Some(Box::new(dynamic))))
    }
}
