//! Rebuilds the indexes that were built with other collation versions than the leader has.

use howdah_postgres::Settings;
use howdah_postgres::upkeep::collations::{
    self, Extent, Occasion, Peers, RebuildError, StaleObjects, Survey,
};
use howdah_support::clock;
use tokio::sync::oneshot;

use super::UpgradeWorker;
use crate::host::tasks::update_report;

impl UpgradeWorker {
    pub(super) async fn rebuild(&mut self, reply: oneshot::Sender<Result<Vec<String>, String>>) {
        let settings = self.context.settings();
        let is_leader = self.context.view.borrow().takes_writes(clock::now());
        let found = match is_leader {
            true => collations::find_stale(&settings)
                .await
                .map_err(|it| it.to_string()),
            false => Err(
                "only the leader can rebuild indexes, and only while its PostgreSQL accepts writes"
                    .into(),
            ),
        };
        let remedies = found.map(|found| found.iter().flat_map(StaleObjects::remedies).collect());
        let begins = (remedies.as_ref()).is_ok_and(|remedies: &Vec<String>| !remedies.is_empty());
        for remedy in remedies.iter().flatten() {
            tracing::warn!("{remedy}");
        }
        let _gone = reply.send(remedies).is_err();
        if !begins {
            return;
        }
        let _reported = self.run_rebuild(Occasion::Request).await;
    }

    /// Fails if the rebuild has not come to its end. An index that PostgreSQL refuses is only reported.
    pub(super) async fn run_rebuild(&mut self, occasion: Occasion) -> Result<(), String> {
        let settings = self.context.settings();
        update_report(&self.report, |report| report.rebuilt = Some(None));
        let rebuilding = rebuild_indexes(&settings, occasion);
        let end = self
            .run_while_answering(rebuilding, "indexes are being rebuilt")
            .await;
        let is_interrupted = matches!(end, Err(RebuildError::Sql(_)));
        let end = end.map_err(|error| error.to_string());
        match &end {
            Ok(()) => tracing::info!("all indexes match this system's collation versions"),
            Err(reason) => tracing::error!("not all indexes are rebuilt: {reason}"),
        }
        update_report(&self.report, |report| {
            if end.is_ok() {
                report.collations.clear();
            }
            report.rebuilt = Some(Some(end.clone()));
        });
        end.or_else(|reason| if is_interrupted { Err(reason) } else { Ok(()) })
    }
}

/// Rebuilds all indexes with stale collations, if there are any.
pub(super) async fn rebuild_indexes(
    settings: &Settings,
    occasion: Occasion,
) -> Result<(), RebuildError> {
    let survey = Survey::take(settings, Extent::Whole, &mut Peers::default()).await?;
    collations::rebuild(settings, &survey, occasion, &drop).await
}
