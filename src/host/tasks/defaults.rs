//! Writes the defaults that the dynamic configuration lacks, so that a cluster's behaviour does not depend on its age. Only the leader does, and not in
//! a pause.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use howdah_config::defaults::Missing;
use howdah_config::{Config, env};
use howdah_core::cluster::{Cluster, wire};
use howdah_core::types::PgState;
use howdah_member::dcs::{Document, Expect, Refusal, Write};
use howdah_postgres::Settings;
use howdah_postgres::inspection::production::parameters_in_files;
use howdah_postgres::sql::SqlError;
use howdah_stores::Store;
use howdah_support::clock;
use howdah_view::node::NodeView;
use serde_json::{Map, Value};

use super::Context;
use crate::host::log_dedup::LogDedup;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the dynamic configuration `cluster` lacks.
pub(in crate::host) async fn missing(
    config: &Config,
    cluster: &Map<String, Value>,
    view: &NodeView,
    server: &Settings,
) -> Result<Missing, SqlError> {
    let mut missing = Missing::default();
    if config.production.is_some() {
        let in_files = parameters_in_files(server).await?;
        missing = Missing::in_cluster(cluster, &config.bootstrap.dcs, &in_files);
    }
    if let (Some(postgres), Some(snapshot)) = (&view.postgres, &view.snapshot) {
        missing.add_for_consumers(
            cluster,
            postgres.server_version,
            snapshot.cluster.has_patroni_member(),
        );
    }
    Ok(missing)
}

/// The cluster, if this member may change its configuration.
fn led(view: &NodeView) -> Option<&Arc<Cluster>> {
    let now = clock::now();
    let may_change = view.is_leader(now) && view.state == PgState::Running && !view.settings.pause;
    view.current_cluster(now).filter(|_| may_change)
}

/// Runs until the agent ends.
pub(in crate::host) async fn keep_written(config: Config, context: Context, store: Store) {
    let (mut view, mut logged) = (context.view.clone(), LogDedup::default());
    let mut checked = None;
    loop {
        // All that the missing defaults depend on.
        let inputs = |view: &NodeView| {
            let (cluster, postgres) = (led(view)?, view.postgres.as_ref()?);
            Some((
                cluster.config_revision,
                cluster.has_patroni_member(),
                postgres.server_version,
            ))
        };
        let is_due = |it: &Arc<NodeView>| inputs(it).is_some_and(|it| Some(it) != checked);
        let Ok(seen) = view.wait_for(is_due).await.map(|it| Arc::clone(&it)) else {
            return;
        };
        let looked_at = inputs(&seen);
        match write(&config, &seen, &context.settings(), &store).await {
            Ok(()) => checked = looked_at,
            Err(error) => {
                let why = howdah_support::causes::line(&error);
                if logged.is_new_line(&why) {
                    tracing::warn!("cannot write the defaults that the cluster lacks yet: {why}");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn write(
    config: &Config,
    view: &NodeView,
    server: &Settings,
    store: &Store,
) -> anyhow::Result<()> {
    let Some(stored) = led(view).and_then(|it| it.config.as_ref()) else {
        return Ok(());
    };
    let lacking = missing(config, &stored.data, view, server).await?.to_write;
    if lacking.is_empty() {
        return Ok(());
    }
    let mut data = stored.data.clone();
    let mut lines = Vec::new();
    for (key, value) in lacking {
        lines.push(format!("{key} = {value}"));
        env::put(&mut data, key, value);
    }
    let (text, expect) = (wire::config_text(&data), Expect::At(stored.revision));
    match store.put(Document::Config, &text, expect).await {
        Write::Done(_) => tracing::info!(
            "added defaults to the dynamic configuration: {}",
            lines.join(", ")
        ),
        // The other writer's revision is looked at next.
        Write::Refused(Refusal::Precondition) => {}
        Write::Refused(Refusal::Rejected(why)) => bail!("the store refuses them: {why}"),
        Write::Unknown(error) => bail!(error),
    }
    Ok(())
}
