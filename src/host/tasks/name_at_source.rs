//! Gives a standby cluster [a name of its own](howdah_config::name_at_source) once its source has another standby with the standby leader's name.
//!
//! The name is written to the dynamic configuration, so that it stays while that other standby is away.

use std::sync::Arc;
use std::time::Duration;

use howdah_config::dynamic::Dynamic;
use howdah_config::{Config, env, name_at_source, value};
use howdah_core::cluster::wire;
use howdah_member::dcs::{Document, Expect, Write};
use howdah_member::task::MemberView;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::sql::Target;
use howdah_postgres::wal::senders;
use howdah_stores::Store;
use howdah_support::clock;
use howdah_view::node::NodeView;

use super::Context;

/// The pause between looks doubles from the first to the last.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The source may admit only replication connections, and logs each refusal.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(3600);

fn is_due(view: &Arc<NodeView>) -> bool {
    let is_unnamed = |it: &Arc<_>| value::at(it, name_at_source::KEY).is_none();
    view.settings.standby_cluster
        && !view.settings.pause
        && view.is_leader(clock::now())
        && view.configuration.as_ref().is_some_and(is_unnamed)
        && MemberView::is_streaming(view.as_ref())
}

/// Runs until the agent ends.
pub(in crate::host) async fn keep_distinct(config: Config, context: Context, store: Store) {
    let mut view = context.view.clone();
    while view.wait_for(is_due).await.is_ok() {
        let looking = async {
            let mut pause = PAUSES.0;
            loop {
                tokio::time::sleep(pause).await;
                pause = match look(&config, &context, &store).await {
                    Ok(()) => PAUSES.1.min(pause * 2),
                    Err(error) => {
                        let why = howdah_support::causes::line(&error);
                        tracing::info!(
                            "cannot see whether the source has another standby with this member's name: {why}. If it may, set {}",
                            name_at_source::KEY
                        );
                        PAUSE_AFTER_FAILURE
                    }
                };
            }
        };
        tokio::select! {
            () = looking => {}
            _ = view.wait_for(|view| !is_due(view)) => {}
        }
    }
}

async fn look(config: &Config, context: &Context, store: &Store) -> anyhow::Result<()> {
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
    let (mut data, name) = (stored.data.clone(), name_at_source::distinct(&config.scope));
    env::put(&mut data, name_at_source::KEY, name.as_str().into());
    let (text, expect) = (wire::config_text(&data), Expect::At(stored.revision));
    // After any other outcome, the next look tries again.
    if let Write::Done(_) = store.put(Document::Config, &text, expect).await {
        tracing::warn!(
            "the source has several standbys named {}, at {}, and cannot tell whose confirmations it gets; this cluster connects as {name} from now on",
            found.name,
            found.addresses.join(" and ")
        );
    }
    Ok(())
}
