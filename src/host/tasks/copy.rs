//! Disables the original's subscriptions and scheduled jobs in a copy that `continue-alone` has made, and enables them again if the copy takes the
//! original's place. The store says what is left to do, so any leader can finish it. No server runs them meanwhile (`ha::history::fork`).

use std::time::Duration;

use anyhow::Context as _;
use howdah_core::cluster::{Cluster, Primaries};
use howdah_member::dcs::edit;
use howdah_member::task::{Next, Task};
use howdah_postgres::Settings;
use howdah_postgres::upkeep::copies;
use howdah_stores::Store;
use howdah_support::clock;
use howdah_view::node::NodeView;

use super::Context;

/// The time that the loop gets to show the result of a step.
const STEP_DELAY: Duration = Duration::from_millis(100);

pub(in crate::host) fn start(context: &Context, store: Store) {
    let condition = |view: &NodeView| has_work(view.current_cluster(clock::now())?).then_some(());
    context.start(Task::COPY_EFFECTS, condition, async move |context| {
        let settings = context.settings();
        let switching =
            async |cluster: &Cluster, it: &mut Primaries| switch(&settings, cluster, it).await;
        let switched = edit(&*store, switching).await;
        switched.context("cannot change the original's subscriptions and scheduled jobs yet")?;
        Ok(Next::After(STEP_DELAY))
    });
}

fn has_work(cluster: &Cluster) -> bool {
    let has_disabled = (cluster.primaries.fork.as_ref()).is_some_and(|it| !it.disabled.is_empty());
    cluster.has_inherited_effects() || (has_disabled && !cluster.is_copy())
}

async fn switch(
    settings: &Settings,
    cluster: &Cluster,
    primaries: &mut Primaries,
) -> anyhow::Result<()> {
    let Some(fork) = primaries.fork.as_mut().filter(|_| has_work(cluster)) else {
        return Ok(());
    };
    if cluster.is_copy() {
        let enabled = copies::enabled(settings).await?;
        if enabled.is_subset(&fork.disabled) {
            copies::disable(settings).await?;
            fork.has_inherited_effects = false;
        }
        fork.disabled.extend(enabled);
    } else {
        for effect in std::mem::take(&mut fork.disabled) {
            copies::enable(settings, &effect).await?;
        }
    }
    Ok(())
}
