//! Finds out whether this member's system has the locale of every database. A standby replays such a database, and only a login shows the lack.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::PgState;
use howdah_member::task::{Next, Task};
use howdah_postgres::upkeep::collations;
use howdah_view::node::NodeView;
use howdah_view::upgrade::Report;
use tokio::sync::watch;

use crate::host::tasks::{Context, update_report};

/// The time after which a new database is noticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn start(context: &Context, report: watch::Sender<Arc<Report>>) {
    let condition = |view: &NodeView| (view.state == PgState::Running).then_some(());
    context.start(Task::LOCALES, condition, async move |context| {
        let lacking = collations::lacking_locale(&context.settings()).await?;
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
        Ok(Next::After(CHECK_INTERVAL))
    });
}
