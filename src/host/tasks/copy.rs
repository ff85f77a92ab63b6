//! Disables the original's subscriptions and scheduled jobs in a copy that `continue-alone` has made, and enables them again if the copy takes the
//! original's place. The store says what is left to do, so any leader can finish it. No server runs them meanwhile (`ha::history::fork`).

use std::time::Duration;

use anyhow::bail;
use howdah_core::cluster::{Cluster, wire};
use howdah_member::dcs::{Document, Expect, Freshness, Write};
use howdah_postgres::Settings;
use howdah_postgres::upkeep::copies;
use howdah_stores::Store;
use howdah_support::clock;
use howdah_view::node::NodeView;

use super::Context;

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The time that the loop gets to show the result of a step.
const STEP_DELAY: Duration = Duration::from_millis(100);

pub(in crate::host) async fn switch_effects(context: Context, store: Store) {
    let mut view = context.view.clone();
    let is_due = |view: &NodeView| {
        let now = clock::now();
        view.takes_writes(now) && view.current_cluster(now).is_some_and(|it| has_work(it))
    };
    while view.wait_for(|it| is_due(it)).await.is_ok() {
        let delay = match step(&context.settings(), &store).await {
            Ok(()) => STEP_DELAY,
            Err(error) => {
                tracing::warn!(
                    "cannot change the original's subscriptions and scheduled jobs yet: {error:#}"
                );
                RETRY_DELAY
            }
        };
        tokio::time::sleep(delay).await;
    }
}

fn has_work(cluster: &Cluster) -> bool {
    let has_disabled = (cluster.primaries.fork.as_ref()).is_some_and(|it| !it.disabled.is_empty());
    cluster.has_inherited_effects() || (has_disabled && !cluster.is_copy())
}

async fn step(settings: &Settings, store: &Store) -> anyhow::Result<()> {
    let cluster = store.load(Freshness::Latest).await?;
    let mut primaries = cluster.primaries.clone();
    let Some(fork) = primaries.fork.as_mut().filter(|_| has_work(&cluster)) else {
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
    let text = wire::primaries_text(&primaries);
    match store
        .put(
            Document::Primaries,
            &text,
            Expect::unchanged(primaries.revision),
        )
        .await
    {
        Write::Unknown(error) => bail!(error),
        // After a conflict, the next step begins from the new document.
        Write::Done(_) | Write::Refused(_) => Ok(()),
    }
}
