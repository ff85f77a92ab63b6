//! The order of steps in the jobs that change a data directory. What needs a server or the agent is passed in as a future, so the tests run these
//! very functions, and interrupt them at every call. A clone's steps are in [`crate::creation::clone`].

#[cfg(test)]
mod tests;

use std::future::pending;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use bytesize::ByteSize;
use howdah_core::ha::observation::ControlState;
use howdah_core::types::{PgVersion, SystemId};

use super::directory::exchange::{self, Replacement, contents};
use super::directory::{self, Contents, DirectoryError, Removal, disk, own_files};
use super::rewind::{self, RewindError, RewindRequest, own_wal};
use super::upgrade::{Prepared, marks};
use super::wal::spool::Spool;
use super::{Settings, control};
use crate::creation::bootstrap;
use crate::creation::clone::Progress;
use crate::server::single_user;

/// What the directory contains, for the agent that holds its lock.
pub fn observe(data_dir: &Path) -> Result<Contents, DirectoryError> {
    // No job would ever be chosen for the half of a cluster that a failed exchange has left.
    if contents::is_pending(data_dir) {
        contents::resume(data_dir)?;
    }
    directory::contents(data_dir)
}

/// Checks that a server of this version may start, and finishes what the last operation has left to the start. `lock` locks the directory.
pub async fn prepare_start(
    data_dir: &Path,
    version: PgVersion,
    lock: impl Future<Output = std::io::Result<()>>,
) -> Result<()> {
    contents::resume(data_dir)?;
    directory::check_startable(data_dir)?;
    // An exchange that has failed may have taken effect nonetheless. A start with the old binaries would only end the chance to revert it.
    if marks::is_unused(data_dir) {
        directory::check_major(data_dir, version)?;
    }
    lock.await?;
    exchange::mark_in_use(data_dir)?;
    directory::restrict_permissions(data_dir)?;
    own_files::put_back(data_dir)?;
    own_wal::discard(data_dir);
    Ok(())
}

/// Creates a cluster with `create`. After a failure, `stop` ends its server, and the directory is cleared for the next attempt.
pub async fn bootstrap<T>(
    settings: &Settings,
    create: impl Future<Output = Result<T>>,
    stop: impl Future<Output = Result<()>>,
) -> Result<T> {
    let complete = |it| Ok(directory::mark_complete(&settings.data_dir).map(|()| it)?);
    let created = create.await.and_then(complete);
    if created.is_err() {
        stop.await?;
        match bootstrap::clean_up(settings) {
            Ok(cleaned) => {
                tracing::info!(?cleaned, "cleaned up after the failed bootstrap")
            }
            Err(error) => {
                tracing::error!("cannot clean up after the failed bootstrap: {error}")
            }
        }
    }
    created
}

/// Saves what must outlast a stopped server's data, before a clone replaces it. `archive` archives its WAL.
pub async fn prepare_replacement(settings: &Settings, archive: impl Future) {
    let data_dir = &settings.data_dir;
    // An unfinished copy or rewind has torn WAL segments, which must not be archived.
    if directory::incomplete(data_dir).is_none() {
        if directory::unusable::read(data_dir).is_none() {
            archive.await;
        }
        own_files::take_out(settings).await;
    }
    own_wal::discard(data_dir);
}

/// Brings a stopped server to a clean shutdown, without letting it remove WAL that pg_rewind may need.
pub async fn recover_crash(settings: &Settings) -> Result<()> {
    Spool::of(&settings.data_dir).forget_archived()?;
    Ok(single_user::recover(settings, pending()).await?)
}

/// Rewinds a stopped server, and keeps its own files. The inner result is pg_rewind's.
pub async fn rewind(
    request: &RewindRequest<'_>,
    progress: &Progress,
) -> Result<Result<(), RewindError>> {
    let (settings, data_dir) = (request.settings, &request.settings.data_dir);
    own_files::take_out(settings).await;
    own_files::clear_obstacles(data_dir)?;
    let mut rewound = rewind::run_reporting(request, progress, pending()).await;
    // pg_rewind ignores the WAL that a standby has received and its control file does not show as replayed. The next start would replay it.
    if matches!(rewound, Err(RewindError::NothingFound { .. }))
        && (control::read(settings).await)
            .is_ok_and(|it| it.state == ControlState::ShutDownInRecovery)
    {
        recover_crash(settings).await?;
        rewound = rewind::run_reporting(request, progress, pending()).await;
    }
    // A failure here must not hide the result of the rewind. The next start puts the files back, or says why it cannot.
    if let Err(error) =
        own_files::clear_obstacles(data_dir).and_then(|()| own_files::put_back(data_dir))
    {
        tracing::warn!("{error}");
    }
    Ok(rewound)
}

/// Replaces the data with what was restored beside it, except for the file with the cluster's settings.
pub fn take_restored(data_dir: &Path, settings_file: &str) -> Result<()> {
    let current = data_dir.join(settings_file);
    if current.exists() {
        let restored = Replacement::Restore.staging_path(data_dir);
        disk::copy(&current, &restored.join(settings_file))
            .context("keep the cluster's settings")?;
    }
    Replacement::Restore.exchange(data_dir)?;
    Ok(())
}

/// Restores the name of the old data's control file if the job ends, or is dropped, without having replaced the data.
struct RollbackGuard<'a>(&'a Path);

impl Drop for RollbackGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = marks::restore_control_file(self.0) {
            tracing::error!("the data cannot be used: {error}");
        }
    }
}

/// Upgrades the stopped leader's data into the prepared directory, which replaces the data directory if `finish` succeeds.
pub async fn upgrade(
    settings: &Settings,
    prepared: &Prepared,
    before: &SystemId,
    finish: impl Future<Output = Result<()>>,
) -> Result<()> {
    let _reversible = RollbackGuard(&settings.data_dir);
    for gone in prepared.link(settings).await? {
        tracing::warn!("left out because it no longer exists: {gone}");
    }
    finish.await?;
    marks::write(&prepared.staged(settings).data_dir, before)?;
    Replacement::Upgrade.exchange(&settings.data_dir)?;
    Ok(())
}

/// Gives a stopped standby the upgraded data. `link`, or else `clone`, fills the staging directory. Where there can be none, `replace` discards the
/// old data first.
pub async fn follow_upgrade<T>(
    data_dir: &Path,
    link: impl Future<Output = Result<T>>,
    clone: impl Future<Output = Result<T>>,
    replace: impl Future<Output = Result<T>>,
) -> Result<T> {
    let linked = match Replacement::Upgrade.begin(data_dir) {
        Ok(_) => link.await,
        Err(error) => Err(error.into()),
    };
    let copied = match linked {
        Ok(linked) => linked,
        Err(error) => {
            tracing::warn!("this standby cannot be upgraded in place, and is cloned: {error:#}");
            if let Err(reason) = begin_second_copy(Replacement::Upgrade, data_dir) {
                tracing::warn!("discarding the data from before the upgrade first: {reason}");
                return replace.await;
            }
            clone.await?
        }
    };
    take_second_copy(data_dir, Removal::ReplacedByUpgrade)?;
    Ok(copied)
}

/// Replaces a stopped server's data on request. `clone` fills the staging directory, so that the old data stays if the clone fails. Where there can
/// be no such directory, `replace` discards the old data first.
pub async fn reinitialise<T>(
    data_dir: &Path,
    clone: impl Future<Output = Result<T>>,
    replace: impl Future<Output = Result<T>>,
) -> Result<T> {
    let is_whole = matches!(directory::contents(data_dir), Ok(Contents::Cluster(_)))
        && directory::unusable::read(data_dir).is_none();
    if !is_whole {
        return replace.await;
    }
    if let Err(reason) = begin_second_copy(Replacement::Upgrade, data_dir) {
        tracing::warn!(
            "the old data cannot be kept until the new copy is complete, and is deleted first: {reason}"
        );
        return replace.await;
    }
    let copied = clone.await?;
    take_second_copy(data_dir, Removal::Reinitialise)?;
    Ok(copied)
}

/// Puts the staging directory in place of the data, and deletes that.
fn take_second_copy(data_dir: &Path, removal: Removal) -> Result<()> {
    let before = Replacement::Upgrade.exchange(data_dir)?;
    if let Err(error) = directory::remove(&before, removal) {
        tracing::warn!("{} stays: {}", before.display(), error.source);
    }
    Ok(())
}

/// Clones a cluster that has undone its upgrade. The upgraded data may be the only copy of the writes since the upgrade, so it stays.
pub async fn follow_undo<T>(data_dir: &Path, clone: impl Future<Output = Result<T>>) -> Result<T> {
    if let Err(reason) = begin_second_copy(Replacement::Undo, data_dir) {
        bail!(
            "the upgrade was undone, and the upgraded data cannot be kept beside a clone ({reason}): stop this member, and move or delete its data"
        );
    }
    let copied = clone.await?;
    let kept = Replacement::Undo.exchange(data_dir)?;
    tracing::warn!(
        "the upgrade was undone; the upgraded data, with the writes since the upgrade, is in {} until you remove it",
        kept.display()
    );
    Ok(copied)
}

/// Prepares the place for a second copy beside the data, if there can be one.
fn begin_second_copy(replacement: Replacement, data_dir: &Path) -> Result<()> {
    replacement.begin(data_dir)?;
    let size = directory::size(data_dir);
    let free = directory::free_space(data_dir).unwrap_or_default();
    let needed = size + size / 10;
    if free >= needed {
        return Ok(());
    }
    if let Err(error) = replacement.clear(data_dir) {
        tracing::warn!("{error}");
    }
    let (needed, free) = (ByteSize(needed), ByteSize(free));
    bail!("a second copy needs {needed}, and {free} are free")
}
