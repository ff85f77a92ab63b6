//! Finds out whether this member's system has the locale of every database. A standby replays such a database, and only a login shows the lack.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::PgState;
use howdah_postgres::upkeep::collations;
use howdah_support::clock;
use howdah_view::upgrade::Report;
use tokio::sync::watch;

use crate::host::tasks::{Context, update_report};

/// The time after which a new database is noticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) async fn watch(mut context: Context, report: watch::Sender<Arc<Report>>) {
    while context
        .view
        .wait_for(|it| it.state == PgState::Running)
        .await
        .is_ok()
    {
        let Ok(lacking) = collations::lacking_locale(&context.settings()).await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let found = lacking.map_or(Ok(()), |(database, locale)| {
            Err(format!("its system lacks the locale {locale}, so nobody can open the database {database} there"))
        });
        if let Err(problem) = &found
            && report.borrow().locales.as_ref() != Some(&found)
        {
            tracing::warn!(
                "this member leads only if no other can: {problem}. Run it from an image that has the locale"
            );
        }
        update_report(&report, |it| it.locales = Some(found));
        tokio::time::sleep_until(clock::beat(CHECK_INTERVAL)).await;
    }
}
