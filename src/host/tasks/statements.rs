//! Gives the agent's database [the view `pg_stat_statements`](howdah_postgres::upkeep::statements), in the production mode.

use anyhow::Context as _;
use howdah_member::task::{MemberView as _, Next, Task};
use howdah_postgres::upkeep::statements;
use howdah_view::node::NodeView;

use super::Context;

pub(in crate::host) fn start(context: &Context) {
    let condition = |view: &NodeView| view.is_writable().then_some(());
    context.start(Task::STATEMENTS, condition, async |context| {
        let settings = context.settings();
        // The agent leaves template1 a moment after a move has ended. An extension there would reach every new database.
        if settings.database == "template1" {
            return Ok(Next::Turn);
        }
        let created = statements::provide_view(&settings).await;
        if created.context("cannot create the extension pg_stat_statements")? {
            let database = settings.database;
            tracing::info!("created the extension pg_stat_statements in the database {database}");
        }
        Ok(Next::Occasion)
    });
}
