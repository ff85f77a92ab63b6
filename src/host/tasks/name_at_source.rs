//! Gives a standby cluster [a name of its own](howdah_config::name_at_source) once its source has another standby with the standby leader's name.
//!
//! The name is written to the dynamic configuration, so that it stays while that other standby is away.

use std::sync::Arc;
use std::time::Duration;

use howdah_config::dynamic::Dynamic;
use howdah_config::{env, name_at_source, value};
use howdah_core::backoff::Backoff;
use howdah_member::dcs::edit;
use howdah_member::task::{MemberView as _, Next, Task};
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::sql::Target;
use howdah_postgres::wal::senders;
use howdah_stores::Store;
use howdah_support::clock;
use howdah_view::node::NodeView;
use serde_json::{Map, Value};

use super::Context;

/// The pause before each look.
const PAUSES: Backoff = Backoff::millis(1000, 60_000);
/// The source may admit only replication connections, and logs each refusal.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(3600);

fn is_due(view: &NodeView) -> bool {
    let is_unnamed = |it: &Arc<_>| value::at(it, name_at_source::KEY).is_none();
    view.settings.standby_cluster
        && view.configuration.as_ref().is_some_and(is_unnamed)
        && view.is_streaming()
}

pub(in crate::host) fn start(context: &Context, store: Store) {
    let condition = |view: &NodeView| is_due(view).then_some(());
    context.start(Task::NAME_AT_SOURCE, condition, async move |context| {
        let mut pauses = PAUSES;
        loop {
            tokio::time::sleep(pauses.step()).await;
            if let Err(error) = look(context, &store).await {
                tracing::info!(
                    "cannot see whether the source has another standby with this member's name: {}. If it may, set {}",
                    howdah_support::causes::line(&error),
                    name_at_source::KEY
                );
                return Ok(Next::After(PAUSE_AFTER_FAILURE));
            }
        }
    });
}

async fn look(context: &Context, store: &Store) -> anyhow::Result<()> {
    let view = context.view.borrow().clone();
    let stored = view.current_cluster(clock::now());
    let (Some(stored), Some(postgres)) = (stored.and_then(|it| it.config.as_ref()), &view.postgres)
    else {
        return Ok(());
    };
    let standby = Dynamic::read(&stored.data)?.0.standby_cluster;
    let Some((Some(host), port)) = standby.map(|it| (it.host, it.port.unwrap_or_default())) else {
        return Ok(());
    };
    let source = Upstream {
        host,
        port,
        dbname: None,
    };
    let settings = context.settings().towards(&source).into_owned();
    let credentials = settings.rewind_credentials(postgres.server_version);
    let target = Target::remote(&source, &settings.database, credentials);
    let target = match source.host.contains(',') {
        true => target.writable(),
        false => target,
    };
    let name = view.name.application_name().into_owned();
    let Some(found) = senders::namesakes(&target.connect().await?, &[name])
        .await?
        .pop()
    else {
        return Ok(());
    };
    let name = name_at_source::distinct(&view.scope);
    // The write ends this task's condition, and with it the step.
    tracing::warn!(
        "the source has several standbys named {}, at {}, and cannot tell whose confirmations it gets; this cluster connects as {name} from now on",
        found.name,
        found.addresses.join(" and ")
    );
    let naming = async |_: &_, data: &mut Map<String, Value>| {
        if value::at(data, name_at_source::KEY).is_none() {
            env::put(data, name_at_source::KEY, name.as_str().into());
        }
        Ok(())
    };
    // The next look tries again.
    if let Err(error) = edit(&**store, naming).await {
        tracing::info!("that name is not in force yet: {error:#}");
    }
    Ok(())
}
