//! Writes the defaults that the dynamic configuration lacks, so that a cluster's behaviour does not depend on its age. Only the leader does, and not in
//! a pause.

use anyhow::Context as _;
use howdah_config::defaults::Missing;
use howdah_config::{Config, env};
use howdah_core::types::PgState;
use howdah_member::dcs::edit;
use howdah_member::task::{Next, Task};
use howdah_postgres::Settings;
use howdah_postgres::inspection::production::parameters_in_files;
use howdah_postgres::sql::SqlError;
use howdah_stores::Store;
use howdah_support::clock;
use howdah_view::node::NodeView;
use serde_json::{Map, Value};

use super::Context;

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

pub(in crate::host) fn start(context: &Context, config: Config, store: Store) {
    let condition = |view: &NodeView| (view.state == PgState::Running).then_some(());
    let mut checked = None;
    context.start(Task::DEFAULTS, condition, async move |context| {
        let view = context.view.borrow().clone();
        let (Some(cluster), Some(postgres)) = (view.current_cluster(clock::now()), &view.postgres)
        else {
            return Ok(Next::Turn);
        };
        // All that the missing defaults depend on.
        let inputs = (
            cluster.config_revision,
            cluster.has_patroni_member(),
            postgres.server_version,
        );
        if let Some(stored) = cluster.config.as_ref().filter(|_| checked != Some(inputs)) {
            let written = write(&config, &stored.data, &view, &context.settings(), &store).await;
            written.context("cannot write the defaults that the cluster lacks yet")?;
            checked = Some(inputs);
        }
        Ok(Next::Turn)
    });
}

async fn write(
    config: &Config,
    seen: &Map<String, Value>,
    view: &NodeView,
    server: &Settings,
    store: &Store,
) -> anyhow::Result<()> {
    let lacking = missing(config, seen, view, server).await?.to_write;
    if lacking.is_empty() {
        return Ok(());
    }
    let adding = async |_: &_, data: &mut Map<String, Value>| {
        let mut lines = Vec::new();
        // Another writer's document is looked at next.
        if data == seen {
            for (key, value) in &lacking {
                lines.push(format!("{key} = {value}"));
                env::put(data, key, value.clone());
            }
        }
        Ok(lines.join(", "))
    };
    let added = edit(&**store, adding).await?;
    if !added.is_empty() {
        tracing::info!("added defaults to the dynamic configuration: {added}");
    }
    Ok(())
}
