//! `adopt-defaults` (not in Patroni): gives an existing cluster the defaults that a new one gets.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::{Map, json};

use super::check::facts_of;
use super::dynamic::patch_config;
use super::{ClusterArgument, Done, Failure, Session, error};
use crate::config::defaults::{KEY, Release};
use crate::config::env;

#[derive(Debug, Args)]
pub(super) struct AdoptDefaults {
    #[command(flatten)]
    cluster: ClusterArgument,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

impl Session<'_> {
    pub(super) async fn adopt_defaults(&mut self, arguments: AdoptDefaults) -> Done {
        let target = self.open_default(&arguments.cluster).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let mut patch = Map::from_iter([(KEY.to_owned(), json!(Release::LATEST.to_string()))]);
        let mut changes = BTreeSet::new();
        for member in view.cluster.members.values() {
            // Nothing may be adopted that the operator has not been shown.
            let unknown = |why: &str| {
                Failure::Error(format!(
                    "nothing was changed, because {} cannot say which defaults it lacks: {why}",
                    member.name
                ))
            };
            let facts = facts_of(&peers, member)
                .await
                .map_err(|why| unknown(&why))?;
            facts.server.as_ref().map_err(|why| unknown(why))?;
            if facts.latest_defaults.as_deref().and_then(Release::parse) != Some(Release::LATEST) {
                return Err(unknown(
                    "it runs another release than this patronictl; finish the update first",
                ));
            }
            changes.extend(facts.newer_defaults());
            for (key, value) in facts.missed_defaults {
                env::put(&mut patch, &key, value);
            }
        }
        if changes.is_empty() {
            return self.screen.line(&format!(
                "{} has the defaults of a new cluster",
                target.name
            ));
        }
        for change in &changes {
            self.screen.line(change)?;
        }
        if !arguments.force {
            self.screen
                .confirm_or("Adopt these defaults?", "Nothing was changed")?;
        }
        match patch_config(&peers, &view.cluster, &patch.into()).await {
            Some(answer) if answer.status == 200 => self.screen.line("The defaults are adopted. Restart the members one at a time to put all of them in force."),
            Some(answer) => error(format!("the configuration was not changed: {}", answer.body)),
            None => error("no member answers; run the command again"),
        }
    }
}
