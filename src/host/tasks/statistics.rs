//! Has a new primary [count its dead rows](howdah_postgres::upkeep::statistics) again.

use std::sync::Arc;
use std::time::Duration;

use howdah_postgres::upkeep::statistics;
use howdah_support::clock;
use howdah_view::node::NodeView;

use super::Context;

/// The time that is left to the clients and standbys that return after a change of leader.
const START_DELAY: Duration = Duration::from_secs(10);
/// The pause before another pass over what was left out, such as a table that was locked.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_PASSES: u32 = 5;

/// Runs until the agent ends.
pub(in crate::host) async fn recount_after_promotions(context: Context) {
    let mut view = context.view.clone();
    let is_due = |view: &Arc<NodeView>| {
        view.settings.analyze_after_promotion
            && !view.settings.pause
            && view.is_leader(clock::now())
            && view.postgres.as_ref().is_some_and(|it| it.is_writable())
    };
    while view.wait_for(is_due).await.is_ok() {
        let once = async {
            recount(&context).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = once => {}
            _ = view.wait_for(|view| !is_due(view)) => {}
        }
    }
}

async fn recount(context: &Context) {
    let (mut delay, mut failures) = (START_DELAY, Vec::new());
    for _ in 0..MAX_PASSES {
        tokio::time::sleep(std::mem::replace(&mut delay, RETRY_DELAY)).await;
        failures = match statistics::recount(&context.settings()).await {
            Ok(pass) => {
                if pass.analyzed > 0 {
                    tracing::info!(
                        tables = pass.analyzed,
                        "ran ANALYZE, so that autovacuum knows of the dead rows from before the promotion"
                    );
                }
                pass.failures
            }
            Err(error) => vec![format!("the server: {error}")],
        };
        if failures.is_empty() {
            return;
        }
    }
    tracing::warn!(
        "autovacuum does not know of all dead rows from before the promotion; run ANALYZE in {}",
        failures.join("; ")
    );
}
