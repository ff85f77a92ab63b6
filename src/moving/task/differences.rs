//! Shows the user what the source's logins would find different here, and stops a cutover at what they have not accepted.

use anyhow::{Context as _, ensure};
use howdah_config::Dynamic;
use howdah_core::moving::{self, Route};
use howdah_member::move_report::fingerprint;
use serde_json::Map;

use super::Mover;
use super::run::Run;
use crate::logins::Comparison;
use crate::subscription::Pair;
use crate::tools::Tools;
use crate::{fence, server_settings};

impl Mover {
    pub(super) async fn compare(&self, run: &mut Run) -> anyhow::Result<()> {
        self.doing(Some("comparing what each login gets".to_owned()));
        let (source, settings, bootstrap) = (
            self.source()?,
            self.context.settings(),
            &self.config.bootstrap,
        );
        let mut opened = self
            .context
            .view
            .get()
            .configuration()
            .map(|it| Map::clone(it))
            .unwrap_or_default();
        opened.shift_remove(moving::KEY);
        let rules = self
            .context
            .host
            .access_rules(&self.config, &Dynamic::read(&opened)?.0);
        let tools = Tools::connect(
            &bootstrap.import.as_ref().context("no source is set")?.from,
            &settings,
        )
        .await?;
        let mut comparison =
            Comparison::new(&settings, &rules, server_settings::read(&tools).await?).await?;
        let application = bootstrap
            .application
            .as_ref()
            .and_then(|it| Some((it.username.as_str(), it.password.as_ref()?.expose())));
        let databases = match run.record.route {
            Route::Physical => fence::all_databases(&source).await?,
            Route::Logical => run.record.databases.clone(),
        };
        for database in &databases {
            comparison
                .add(
                    &Pair::open(&source, &settings, database).await?,
                    application,
                )
                .await?;
        }
        let [mut differences, notes] = comparison.lines();
        if let Some(accepted) = &run.accepted {
            differences.retain(|it| !accepted.contains(&fingerprint(it)));
            ensure!(
                differences.is_empty(),
                "more differs than you have accepted, so run the command again. {}",
                differences.join(". ")
            );
        } else {
            run.lines.extend(differences.into_iter().chain(notes));
        }
        Ok(())
    }
}
