//! Limits the WAL that a presumed copy keeps for its original's archive. A real staging copy runs for months without anyone looking.

use std::time::Duration;

use anyhow::Context as _;
use howdah_config::inherited::{self, Inherited};
use howdah_core::cluster::{Cluster, Primaries};
use howdah_member::dcs::edit;
use howdah_member::task::{Next, Task};
use howdah_postgres::Settings;
use howdah_postgres::inspection::usage::{self, Room};
use howdah_postgres::sql::Target;
use howdah_postgres::wal::spool::Spool;
use howdah_postgres::wal::{self, archiver};
use howdah_stores::Store;
use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;
use howdah_view::node::NodeView;
use serde_json::{Map, Value};

use super::Context;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the archiver gets to discard the WAL before a checkpoint frees its space.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(120);

pub(in crate::host) fn start(context: &Context, store: Store) {
    // The step goes on after its writes have ended the keeping, so that is not the task's condition.
    context.start(
        Task::COPY_WAL,
        |_| Some(()),
        async move |context| {
            let view = context.view.borrow().clone();
            let cluster = view.current_cluster(clock::now());
            if !cluster.is_some_and(|it| it.primaries.keeps_wal() || is_kept_by_command(it)) {
                return Ok(Next::Turn);
            }
            let limited = step(&context.settings(), &store, &view).await;
            limited.context("cannot limit the WAL that this copy keeps")?;
            Ok(Next::After(POLL_INTERVAL))
        },
    );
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
    let dropping = async |_: &_, primaries: &mut Primaries| {
        let reason = reason.filter(|_| primaries.keeps_wal());
        primaries
            .fork
            .iter_mut()
            .for_each(|it| it.has_dropped_wal |= reason.is_some());
        Ok((reason, primaries.keeps_wal()))
    };
    let (dropped, keeps) = edit(&**store, dropping).await?;
    if let Some(reason) = dropped {
        tracing::warn!(
            "this cluster is taken for a copy, and discards its unarchived WAL for good, because {reason}. If it is the original, run \
             `patronictl continue-alone --replaces`; nothing that it has written can be restored until it has a new full backup"
        );
    }
    if keeps {
        return Ok(());
    }
    let releasing = async |cluster: &Cluster, data: &mut Map<String, Value>| {
        if is_kept_by_command(cluster) && !cluster.primaries.keeps_wal() {
            inherited::keep_wal(data, false);
        }
        Ok(())
    };
    edit(&**store, releasing).await?;
    if !is_upgrading {
        free_space(settings).await?;
    }
    Ok(())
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
