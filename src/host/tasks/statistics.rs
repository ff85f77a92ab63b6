//! Has a new primary [count its dead rows](howdah_postgres::upkeep::statistics) again.

use std::time::Duration;

use howdah_member::task::{MemberView as _, Next, Task};
use howdah_postgres::upkeep::statistics;
use howdah_view::node::NodeView;

use super::Context;

/// The time that is left to the clients and standbys that return after a change of leader.
const START_DELAY: Duration = Duration::from_secs(10);
/// The pause before another pass over what was left out, such as a table that was locked.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_PASSES: u32 = 5;

pub(in crate::host) fn start(context: &Context) {
    let condition = |view: &NodeView| {
        (view.settings.analyze_after_promotion && view.is_writable()).then_some(())
    };
    context.start(Task::STATISTICS, condition, async |context| {
        recount(context).await;
        Ok(Next::Occasion)
    });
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
