//! Limits the WAL that a presumed copy keeps for its original's archive. A real staging copy runs for months without anyone looking.

use std::time::Duration;

use anyhow::bail;
use howdah_config::inherited::{self, Inherited};
use howdah_core::cluster::{Cluster, wire};
use howdah_core::types::Revision;
use howdah_member::dcs::{Document, Expect, Freshness, Write};
use howdah_postgres::Settings;
use howdah_postgres::inspection::usage::{self, Room};
use howdah_postgres::sql::Target;
use howdah_postgres::wal::spool::Spool;
use howdah_postgres::wal::{self, archiver};
use howdah_stores::Store;
use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;
use howdah_view::node::NodeView;

use super::Context;
use crate::host::log_dedup::LogDedup;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the archiver gets to discard the WAL before a checkpoint frees its space.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(120);

pub(in crate::host) async fn limit_wal(context: Context, store: Store) {
    let (mut view, mut logged) = (context.view.clone(), LogDedup::default());
    let is_due = |view: &NodeView| {
        let keeps = |it: &Cluster| it.primaries.keeps_wal() || is_kept_by_command(it);
        view.takes_writes(clock::now())
            && view
                .current_cluster(clock::now())
                .is_some_and(|it| keeps(it))
    };
    while view.wait_for(|it| is_due(it)).await.is_ok() {
        let last = view.borrow().clone();
        if let Err(error) = step(&context.settings(), &store, &last).await
            && logged.is_new_line(&error.to_string())
        {
            tracing::warn!("cannot limit the WAL that this copy keeps: {error:#}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the substitute for the user's own `archive_command` keeps the WAL.
fn is_kept_by_command(cluster: &Cluster) -> bool {
    (cluster.config.as_ref()).is_some_and(|it| Inherited::listed_in(&it.data).keeps_wal())
}

/// Whether this many segments fit into a tenth of the volume, and into a quarter of the space that would be free without them. The segment that is
/// being written counts too.
fn fits(segments: u64, segment_bytes: u64, room: Room) -> bool {
    let kept = segments * segment_bytes;
    segments == 0
        || kept + segment_bytes <= (room.total / 10).min(room.free.saturating_add(kept) / 4)
}

fn has_room(settings: &Settings) -> std::io::Result<bool> {
    let directory = wal::directory_of(&settings.data_dir);
    let mut waiting = Spool::at(&directory).waiting()?;
    waiting.retain(|it| !it.contains('.'));
    let size = waiting
        .iter()
        .find_map(|it| directory.join(it).metadata().ok());
    let room = usage::volume(String::new(), &directory)?.bytes;
    Ok(size.is_none_or(|it| fits(waiting.len() as u64, it.len(), room)))
}

async fn step(settings: &Settings, store: &Store, view: &NodeView) -> anyhow::Result<()> {
    let keeps = view
        .current_cluster(clock::now())
        .is_some_and(|it| it.primaries.keeps_wal());
    let is_upgrading = (view.upgrades.as_ref()).is_some_and(|it| it.report.borrow().awaits_archive);
    let reason = match keeps {
        false => None,
        true if is_upgrading => Some("it cannot outlast the upgrade"),
        true if spawn_blocking_with(settings, has_room).await? => return Ok(()),
        true => {
            Some("it would take more than a tenth of the volume or a quarter of its free space")
        }
    };
    let mut cluster = store.load(Freshness::Latest).await?;
    if let Some(reason) = reason.filter(|_| cluster.primaries.keeps_wal()) {
        let primaries = &mut cluster.primaries;
        primaries
            .fork
            .iter_mut()
            .for_each(|it| it.has_dropped_wal = true);
        put(
            store,
            Document::Primaries,
            &wire::primaries_text(primaries),
            primaries.revision,
        )
        .await?;
        tracing::warn!(
            "this cluster is taken for a copy, and discards its unarchived WAL for good, because {reason}. If it is the original, run \
             `patronictl continue-alone --replaces`; nothing that it has written can be restored until it has a new full backup"
        );
    }
    if cluster.primaries.keeps_wal() {
        return Ok(());
    }
    if is_kept_by_command(&cluster)
        && let Some(mut config) = cluster.config
    {
        inherited::keep_wal(&mut config.data, false);
        put(
            store,
            Document::Config,
            &wire::config_text(&config.data),
            cluster.config_revision,
        )
        .await?;
    }
    if !is_upgrading {
        free_space(settings).await?;
    }
    Ok(())
}

async fn put(
    store: &Store,
    document: Document,
    text: &str,
    revision: Option<Revision>,
) -> anyhow::Result<()> {
    match store.put(document, text, Expect::unchanged(revision)).await {
        Write::Done(_) => Ok(()),
        Write::Unknown(_) | Write::Refused(_) => bail!("the store has not confirmed the change"),
    }
}

/// Has PostgreSQL remove the discarded WAL, which it does only in a checkpoint.
async fn free_space(settings: &Settings) -> anyhow::Result<()> {
    let until = clock::now() + DISCARD_TIMEOUT;
    let waiting = |it: &Settings| {
        archiver::wake(it);
        Ok(Spool::of(&it.data_dir).queue()?.len())
    };
    while spawn_blocking_with(settings, waiting).await? > 1 && clock::now() < until {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let session = Target::local(settings)
        .statement_limit(None)
        .connect()
        .await?;
    Ok(session.execute("CHECKPOINT").await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_a_tenth_of_the_volume_and_less_when_space_is_short() {
        let room = |free| Room {
            free,
            total: 16_000,
        };
        assert!(fits(99, 16, room(12_000)) && !fits(100, 16, room(12_000)));
        assert!(fits(10, 16, room(800)) && !fits(20, 16, room(800)));
        assert!(fits(0, 16, room(0)));
    }
}
