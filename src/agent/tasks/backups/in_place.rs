//! Restores a running cluster to an earlier moment. The leader restores the files beside its data directory and recovers them with an isolated
//! scratch server. It stops its own server only once the target is reached. So an unreachable target costs no downtime, and a successful restore
//! costs as much as a restart.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use crate::agent::tasks::update_report;
use crate::backup::options::{Address, WorkDirectory};
use crate::backup::report::{RequestOutcome, Restoration};
use crate::backup::restoring::{self, RestoreSpec};
use crate::backup::timelines;
use crate::config::{self, Backup};
use crate::ha::decision::Data;
use crate::node::{Command, RestartOutcome};
use crate::postgres::bootstrap::{self, BootstrapError};
use crate::postgres::directory::Removal;
use crate::postgres::directory::exchange::{ExchangeError, Replacement};
use crate::postgres::files::write::FileError;
use crate::postgres::process::binaries::{self, ToolError};
use crate::postgres::process::pidfile::{self, Found};
use crate::postgres::sql::{SqlError, Target};
use crate::postgres::wal::archive::{self, LastSegment};
use crate::postgres::wal::archiver;
use crate::postgres::{Settings, control, directory, subscriptions};
use crate::{causes, clock};

use super::BackupWorker;
use super::end_of_archive;
use super::program::{self, ProgramError};
use super::scratch::{self, ScratchServer};
use super::source::{self, SourceError};

/// How long the latest WAL may take to reach the archive before the archive counts as behind.
const ARCHIVE_WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval between two checks of whether a file has been archived.
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the settings that the scratch server copies from the running one. Recovery needs limits for connections and locks that are as high, and
/// without the other settings the scratch server would not record everything that the running one does.
const SHARED_SETTINGS_QUERY: &str = "SELECT name, setting FROM pg_catalog.pg_settings WHERE name IN (
    'max_connections', 'max_worker_processes', 'max_wal_senders', 'max_prepared_transactions', 'max_locks_per_transaction',
    'track_commit_timestamp', 'wal_level', 'wal_log_hints', 'password_encryption')";

/// Why a restore in place was refused or failed.
#[derive(Debug, thiserror::Error)]
enum RestoreError {
    #[error("the cluster is paused, and its replicas would not follow: patronictl resume")]
    Paused,
    #[error(
        "PostgreSQL {0} cannot be restored in place, 12 and later can: restore into a new cluster"
    )]
    Old(String),
    #[error("the archive has not taken the last WAL within {} s: patronictl backup list", ARCHIVE_WAIT_TIMEOUT.as_secs())]
    Behind,
    #[error(
        "there is no room for a second copy beside the data: {free} MB are free, and it takes {needed} MB"
    )]
    NoRoom { free: u64, needed: u64 },
    #[error("{target} was not reached: {reason}")]
    NotReached { target: String, reason: String },
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    Tool(#[from] ToolError),
    #[error("cannot ask PostgreSQL: {0}")]
    Sql(#[from] SqlError),
    #[error(transparent)]
    Roles(#[from] BootstrapError),
}

/// Proof that the restored files are beside the data directory and have been recovered to the target.
#[derive(Debug)]
pub(super) struct Restored(());

/// A restore that has passed the checks.
struct Task {
    found: source::Found,
    /// Settings for the scratch server, as `name=value`.
    shared: Vec<String>,
}

impl BackupWorker {
    /// Checks the request, and restores and recovers the files beside the data directory. Returns `None` if that fails or the caller has gone. The
    /// reason for a failure is in the reply or in the report.
    pub(super) async fn restore(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        restore_spec: &RestoreSpec,
        reply: oneshot::Sender<RequestOutcome>,
    ) -> Option<Restored> {
        let paused = self.context.view.borrow().settings.pause;
        let examined = match paused {
            true => Err(RestoreError::Paused),
            false => examine(backup, settings, restore_spec).await,
        };
        let task = match examined {
            Ok(task) => task,
            Err(obstacle) => {
                clear(settings).await;
                let reason = causes::line(&obstacle.into());
                tracing::error!("no restore to {}: {reason}", restore_spec.target);
                let _gone = reply.send(RequestOutcome::Trouble(reason)).is_err();
                return None;
            }
        };
        // The caller has been told of a failure or has given up, and does not expect to lose commits.
        if reply.send(RequestOutcome::Restoring).is_err() {
            clear(settings).await;
            tracing::warn!(
                "no restore to {}: the request ended before its check did; ask again",
                restore_spec.target
            );
            return None;
        }
        let target = restore_spec.target.to_string();
        tracing::warn!(
            backup = task.found.backup.label,
            "the cluster is to go back to {target}: restoring beside the data, clients go on meanwhile"
        );
        update_report(&self.report, |report| {
            report.restore = Some(Restoration {
                target,
                since: clock::wall(),
                disabled: Vec::new(),
                end: None,
            });
        });
        let busy = RequestOutcome::Trouble("the cluster is being restored".to_owned());
        match self
            .run_while_answering(prepare(backup, settings, &task), &busy)
            .await
        {
            Ok(disabled) => {
                update_report(&self.report, |report| {
                    if let Some(restore) = &mut report.restore {
                        restore.disabled = disabled;
                    }
                });
                Some(Restored(()))
            }
            Err(obstacle) => {
                clear(settings).await;
                self.no_restore(&causes::line(&obstacle.into()));
                None
            }
        }
    }

    /// Has the loop stop the server, exchange the files and start it again.
    pub(super) async fn swap_in_restored_files(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        _restored: Restored,
    ) {
        if let Err(error) = mark_last_commit(settings).await {
            tracing::warn!(
                "the last moments before the restore may not be restorable by time: {error}"
            );
        }
        let commands = self.context.commands.clone();
        let (reply, outcome) = oneshot::channel();
        let asking = async {
            let data = Data::Restored;
            let command = Command::RestartWith { data, reply };
            commands.send(command).await.ok()?;
            outcome.await.ok()
        };
        let busy = RequestOutcome::Trouble("the cluster is being restored".to_owned());
        let outcome = self.run_while_answering(asking, &busy).await;
        let kept = Replacement::Restore.kept_path(&settings.data_dir);
        let looked_at = kept.clone();
        let is_exchanged = spawn_blocking(move || looked_at.exists()).await;
        if !matches!(is_exchanged, Ok(true)) {
            clear(settings).await;
            return self.no_restore(&match outcome {
                Some(RestartOutcome::Busy(job)) => format!("{job} is in progress"),
                _ => "this member does not lead any more, or its PostgreSQL could not be stopped"
                    .to_owned(),
            });
        }
        let kept_as = kept.display();
        if outcome == Some(RestartOutcome::Done) {
            // Once the history is archived, every target time maps to either the restored cluster or the timeline that it has left.
            await_history(settings).await;
            let address = Address::of(backup, &settings.data_dir);
            if let Err(error) = archive_the_end(&address, settings, &kept).await {
                tracing::warn!(
                    "the last moments before the restore are in {} only: {error:#}",
                    kept.display()
                );
            }
            if let Err(error) = self.read(backup, settings).await {
                tracing::debug!("no news of the backups: {error}");
            }
            tracing::warn!("the cluster has gone back; what this member had is in {kept_as}");
            return self.end_restore(Ok(kept));
        }
        let reason = format!(
            "the restored files are in place, and PostgreSQL is not ready with them yet: its log says why; what this member had is in {kept_as}"
        );
        tracing::error!("{reason}");
        self.end_restore(Err(reason));
    }

    /// Marks the restore in progress, if there is one, as failed in the report, where its caller reads the reason.
    pub(super) fn no_restore(&self, reason: &str) {
        let restore = self.report.borrow().restore.clone();
        if restore.is_some_and(|restore| restore.end.is_none()) {
            let reason = format!("the cluster stays where it is: {reason}");
            tracing::error!("{reason}");
            self.end_restore(Err(reason));
        }
    }

    fn end_restore(&self, end: Result<std::path::PathBuf, String>) {
        update_report(&self.report, |report| {
            if let Some(restore) = &mut report.restore {
                restore.end = Some(end);
            }
        });
    }
}

/// Commits once more on the timeline that is about to be left, and notes the time in the restored data ([`timelines::with_last_commit`]).
async fn mark_last_commit(settings: &Settings) -> Result<(), RestoreError> {
    let at = clock::wall();
    let session = Target::local(settings).named("Patroni").connect().await?;
    archiver::mark_time(&session).await?;
    let wal =
        crate::postgres::wal::directory_of(&Replacement::Restore.staging_path(&settings.data_dir));
    let note = move || edit_history(&wal, |text| Some(timelines::with_last_commit(text, at)));
    Ok(spawn_blocking(note)
        .await
        .map_err(std::io::Error::other)??)
}

/// Waits until the history file of the timeline that the restore began has been archived.
async fn await_history(settings: &Settings) {
    let status = crate::postgres::wal::directory_of(&settings.data_dir).join("archive_status");
    let until = clock::now() + ARCHIVE_WAIT_TIMEOUT;
    while clock::now() < until {
        let status = status.clone();
        let looking = spawn_blocking(move || {
            let names = fs::read_dir(status).into_iter().flatten().flatten();
            let mut names = names.filter_map(|entry| entry.file_name().into_string().ok());
            names.any(|name| name.ends_with(".history.ready"))
        });
        if !looking.await.unwrap_or_default() {
            return;
        }
        tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
    }
    tracing::warn!("the archive does not know of the restore yet: patronictl backup list");
}

/// Archives the last WAL of the old data directory `kept`. Everything written until the exchange can then be restored, so the restore can be undone.
async fn archive_the_end(
    address: &Address,
    settings: &Settings,
    kept: &Path,
) -> anyhow::Result<()> {
    let settings = Settings {
        data_dir: kept.to_owned(),
        ..settings.clone()
    };
    let version = directory::major_version(kept).context("it has no version")?;
    let last = control::read(&settings).await?.redo_wal_file;
    let command = address.archive_command_at(kept);
    let late = tokio::time::sleep(ARCHIVE_WAIT_TIMEOUT);
    let last = (last.as_str(), LastSegment::Partial);
    let failed = archive::archive_until(&settings, version, &command, last, late).await?;
    anyhow::ensure!(
        failed.is_empty(),
        "the archive refuses {}",
        failed.join(", ")
    );
    Ok(())
}

/// Removes the files of an unfinished restore.
pub(super) async fn clear(settings: &Settings) {
    let data_dir = settings.data_dir.clone();
    let work_dir = place(&data_dir);
    let clearing = spawn_blocking(move || {
        let scratch = directory::remove(&work_dir, Removal::Scratch);
        Replacement::Restore.clear(&data_dir).and(scratch)
    });
    match clearing.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!("{error}"),
        Err(error) => tracing::warn!("what was restored is not removed: {error}"),
    }
}

/// The directory for the scratch server's socket and configuration. The backup's tablespaces, if it has any, are restored there too.
fn place(data_dir: &Path) -> std::path::PathBuf {
    WorkDirectory::of(data_dir).dir().join("restore")
}

/// Checks whether the restore is possible, as far as that can be known before anything is copied.
async fn examine(
    backup: &Backup,
    settings: &Settings,
    restore_spec: &RestoreSpec,
) -> Result<Task, RestoreError> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let version = session.version().await?;
    if !version.at_least(12) {
        return Err(RestoreError::Old(version.major().to_string()));
    }
    let data_dir = settings.data_dir.clone();
    let beginning = spawn_blocking(move || Replacement::Restore.begin(&data_dir)).await;
    beginning.map_err(std::io::Error::other)??;
    let shared = session.query(SHARED_SETTINGS_QUERY, &[]).await?;
    let shared = shared.iter().map(|row| {
        let (name, value): (String, String) = (row.get(0), row.get(1));
        format!("{name}={value}")
    });
    let shared = shared.collect();
    archive_everything(&session).await?;

    let address = Address::of(backup, &settings.data_dir);
    let found = source::find(&restore_spec.of(backup), &address).await?;
    let staging = Replacement::Restore.staging_path(&settings.data_dir);
    let free = spawn_blocking(move || directory::free_space(&staging)).await;
    let free = free.map_err(std::io::Error::other)??;
    let size = found.backup.size;
    let needed = size + size / 10 + (64 << 20);
    if free < needed {
        let (free, needed) = (free >> 20, needed >> 20);
        return Err(RestoreError::NoRoom { free, needed });
    }
    Ok(Task { found, shared })
}

/// Switches to a new WAL segment, and waits until everything written so far is archived.
async fn archive_everything(session: &crate::postgres::sql::Session) -> Result<(), RestoreError> {
    archiver::mark_time(session).await?;
    let switch = "SELECT pg_catalog.pg_walfile_name(pg_catalog.pg_switch_wal())";
    let last: String = session.query_one(switch, &[]).await?.get(0);
    let until = clock::now() + ARCHIVE_WAIT_TIMEOUT;
    loop {
        let waiting = "SELECT (pg_catalog.pg_stat_file('pg_wal/archive_status/' || $1::text || '.ready', true)).size IS NOT NULL";
        if !session
            .query_one(waiting, &[&last])
            .await?
            .get::<_, bool>(0)
        {
            return Ok(());
        }
        if clock::now() > until {
            return Err(RestoreError::Behind);
        }
        tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
    }
}

/// Restores the backup, recovers it up to the target, and stops the scratch server. Returns the subscriptions that were disabled.
async fn prepare(
    backup: &Backup,
    settings: &Settings,
    task: &Task,
) -> Result<Vec<String>, RestoreError> {
    let dir = Replacement::Restore.staging_path(&settings.data_dir);
    let work_dir = place(&settings.data_dir);
    let address = Address::of(backup, &settings.data_dir);
    let scratch = ScratchServer::prepare(&work_dir, &dir, settings)?;
    let spaces = work_dir.join("tablespaces");
    program::restore_beside(&address, &task.found.backup, &dir, &spaces).await?;
    Replacement::Restore.check_inside(&dir)?;
    crate::postgres::files::write::clean_auto_conf(&scratch.settings)
        .map_err(std::io::Error::other)?;
    tokio::fs::write(dir.join("recovery.signal"), "").await?;

    let recovery = restoring::recovery(&task.found.restore, address.restore_command_at(&dir), None);
    let recovery = recovery
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    let mut options: Vec<String> = recovery.chain(task.shared.iter().cloned()).collect();
    // The scratch server keeps its WAL but does not archive it; the member's own server does that later. The archive must not contain the WAL of a
    // restore that never took effect.
    options.extend(["archive_mode=on", "archive_command="].map(str::to_owned));
    let mut server = std::pin::pin!(binaries::run(scratch.command(&options)));
    let not_reached = |reason: String| RestoreError::NotReached {
        target: task.found.restore.target.to_string(),
        reason,
    };
    let disabled = tokio::select! {
        ended = &mut server => return Err(not_reached(scratch::exit_reason(&ended?))),
        done = finish(&scratch) => match done {
            Ok(disabled) => disabled,
            Err(RestoreError::NotReached { reason, .. }) => return Err(not_reached(reason)),
            Err(error) => return Err(error),
        },
    };
    let ended = server.await?;
    if !ended.status.success() || directory::is_standby(&dir) {
        return Err(not_reached(scratch::exit_reason(&ended)));
    }
    let wal = crate::postgres::wal::directory_of(&dir);
    // Mark the history, so that a timeline begun by this restore can be distinguished in the archive from one begun by a failover.
    spawn_blocking(move || edit_history(&wal, timelines::by_restore))
        .await
        .map_err(std::io::Error::other)??;
    if let (config::restore::Target::End, Some(newest)) =
        (&task.found.restore.target, &task.found.newest)
    {
        let restored = Settings {
            data_dir: dir,
            ..settings.clone()
        };
        let reached = end_of_archive::check(&restored, newest).await;
        reached.map_err(|error| not_reached(causes::line(&error)))?;
    }
    let removing = spawn_blocking(move || directory::remove(&work_dir, Removal::Scratch));
    removing.await.map_err(std::io::Error::other)??;
    Ok(disabled)
}

/// Replaces the newest timeline history in one step, unless `edit` returns `None`.
fn edit_history(wal: &Path, edit: impl Fn(&str) -> Option<String>) -> std::io::Result<()> {
    let files = fs::read_dir(wal)?.collect::<Result<Vec<_>, _>>()?;
    let histories = files.iter().map(fs::DirEntry::path);
    let histories = histories.filter(|path| path.extension().is_some_and(|it| it == "history"));
    let Some(newest) = histories.max() else {
        return Ok(());
    };
    if let Some(text) = edit(&fs::read_to_string(&newest)?) {
        let edited = wal.join("history.edited");
        let mut file = fs::File::create(&edited)?;
        file.set_permissions(fs::metadata(&newest)?.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(edited, newest)?;
        fs::File::open(wal)?.sync_all()?;
    }
    Ok(())
}

/// Waits for the end of recovery, gives the member's own roles their current passwords, and signals the scratch server to stop.
///
/// Also disables the subscriptions and returns their names. Publishers do not resend what the cluster had already received, and they must keep new
/// changes in case the restore is undone.
async fn finish(scratch: &ScratchServer) -> Result<Vec<String>, RestoreError> {
    let settings = &scratch.settings;
    scratch
        .recovered()
        .await
        .map_err(|reason| RestoreError::NotReached {
            target: String::new(),
            reason,
        })?;
    let session = Target::local(settings)
        .named("Patroni")
        .statement_limit(None)
        .connect()
        .await?;
    let version = session.version().await?;
    let disabled = subscriptions::disable(&session, version).await?;
    bootstrap::create_superuser(session.client(), settings).await?;
    bootstrap::create_replication_users(session.client(), settings, version).await?;
    if let Found::Postmaster(server) = pidfile::find(settings) {
        server.signal(rustix::process::Signal::INT)?;
    }
    Ok(disabled)
}
