//! Restores a running cluster to an earlier moment. The leader restores the files beside its data directory and recovers them with an isolated
//! scratch server. It stops its own server only once the target is reached. So an unreachable target costs no downtime, and a successful restore
//! costs as much as a restart.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use howdah_config::Backup;
use howdah_core::cluster::Primaries;
use howdah_core::ha::decision::Data;
use howdah_member::dcs::Freshness;
use howdah_member::node::RestartOutcome;
use howdah_member::task::update_report;
use howdah_postgres::Settings;
use howdah_postgres::creation::bootstrap;
use howdah_postgres::declared::restore::{RoleLock, keep_passwords};
use howdah_postgres::directory::exchange::Replacement;
use howdah_postgres::directory::{self, Removal};
use howdah_postgres::sql::Target;
use howdah_postgres::upkeep::subscriptions;
use howdah_postgres::wal::archive::{self, LastSegment};
use howdah_postgres::wal::archiver;
use howdah_postgres::wal::spool::Spool;
use howdah_support::threads::spawn_blocking_with;
use howdah_support::{causes, clock};
use howdah_view::backups::report::{RequestOutcome, Restoration};
use howdah_view::backups::restore_spec::RestoreSpec;
use howdah_view::backups::timelines;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::{BackupWorker, role};
use crate::Host;
use crate::options::{Address, WorkDirectory};
use crate::repository::scan::ClusterFacts;
use crate::restore::history_file::edit_history;
use crate::restore::new_timeline::NewTimeline;
use crate::restore::recovery::{self, ARCHIVE_POLL_INTERVAL, ARCHIVE_WAIT_TIMEOUT, Recovery};
use crate::restore::{source, undo};

/// Proof that the restored files are beside the data directory and have been recovered to the target.
pub(super) struct Restored(RoleLock);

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
        let cluster_facts = role::cluster_facts(&*self.context.view.get());
        let paused = self.context.view.get().is_paused();
        let examined = match paused {
            true => Err(anyhow!(
                "the cluster is paused, and its replicas would not follow: run patronictl resume"
            )),
            false => examine(backup, settings, restore_spec, &cluster_facts).await,
        };
        let task = match examined {
            Ok(task) => task,
            Err(obstacle) => {
                clear(settings).await;
                let reason = causes::line(&obstacle);
                tracing::error!("cannot restore to {}: {reason}", restore_spec.target);
                let _gone = reply.send(RequestOutcome::Trouble(reason)).is_err();
                return None;
            }
        };
        // The caller has been told of a failure or has given up, and does not expect to lose commits.
        if reply.send(RequestOutcome::Restoring).is_err() {
            clear(settings).await;
            tracing::warn!(
                "cannot restore to {}: the request ended before its check finished; try again",
                restore_spec.target
            );
            return None;
        }
        let target = restore_spec.target.to_string();
        tracing::warn!(
            backup = task.found.backup.label,
            "restoring the cluster to {target} in a separate directory; clients are still served meanwhile"
        );
        update_report(&self.report, |report| {
            report.restore = Some(Restoration {
                target,
                since: clock::wall(),
                disabled: Vec::new(),
                warnings: Vec::new(),
                end: None,
            });
        });
        let busy = RequestOutcome::Trouble("the cluster is being restored".to_owned());
        let (context, store) = (self.context.clone(), self.store.clone());
        let preparing = async {
            let view = context.view.get();
            let cluster = store
                .load(Freshness::Latest)
                .await
                .context("cannot read the store")?;
            let (data, own) = view
                .system_id()
                .zip(view.timeline())
                .context("PostgreSQL is not running")?;
            let new =
                NewTimeline::plan(settings, &task.found, own, cluster.next_timeline(data, own))?;
            let done = prepare(backup, settings, &task, &new, &*context.host).await?;
            let taken = new.finish(&Address::of(backup, &settings.data_dir)).await?;
            let reserve = |it: &mut Primaries| match it.timelines.insert(data.clone(), taken) {
                last if last >= Some(taken)
                    && last.as_ref() != cluster.primaries.timelines.get(data) =>
                {
                    bail!("timeline {taken} was taken during the recovery: run the command again")
                }
                _ => Ok(()),
            };
            role::change_primaries(&context, &*store, reserve).await?;
            anyhow::Ok(done)
        };
        match self.run_while_answering(preparing, &busy).await {
            Ok((restored, disabled, warnings)) => {
                for warning in &warnings {
                    tracing::warn!("{warning}");
                }
                update_report(&self.report, |report| {
                    if let Some(restore) = &mut report.restore {
                        (restore.disabled, restore.warnings) = (disabled, warnings);
                    }
                });
                Some(restored)
            }
            Err(obstacle) => {
                clear(settings).await;
                self.no_restore(&causes::line(&obstacle));
                None
            }
        }
    }

    /// Has the loop stop the server, exchange the files and start it again.
    pub(super) async fn swap_in_restored_files(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        Restored(roles): Restored,
    ) {
        if let Err(error) = mark_last_commit(settings).await {
            tracing::warn!(
                "the last moments before the restore may not be restorable by time: {error:#}"
            );
        }
        let host = self.context.host.clone();
        let asking = host.restart_with(Data::Restored);
        let busy = RequestOutcome::Trouble("the cluster is being restored".to_owned());
        let outcome = self.run_while_answering(asking, &busy).await;
        drop(roles);
        let kept = Replacement::Restore.kept_path(&settings.data_dir);
        let looked_at = kept.clone();
        let is_exchanged = spawn_blocking(move || looked_at.exists()).await;
        if !matches!(is_exchanged, Ok(true)) {
            clear(settings).await;
            return self.no_restore(&match outcome {
                Some(RestartOutcome::Busy(job)) => format!("{job} is in progress"),
                _ => "this member is no longer the leader, or its PostgreSQL could not be stopped"
                    .to_owned(),
            });
        }
        let kept_as = kept.display();
        if outcome == Some(RestartOutcome::Done) {
            if let Err(error) = mark_first_commit(settings).await {
                tracing::debug!("a later commit will date the restore: {error:#}");
            }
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
                tracing::debug!("cannot refresh the backup status: {error}");
            }
            tracing::warn!(
                "the cluster has been restored; this member's previous data is in {kept_as}"
            );
            return self.end_restore(Ok(kept));
        }
        let reason = format!(
            "the restored files are in place, but PostgreSQL is not ready yet: see its log; this member's previous data is in {kept_as}"
        );
        tracing::error!("{reason}");
        self.end_restore(Err(reason));
    }

    /// Marks the restore in progress, if there is one, as failed in the report, where its caller reads the reason.
    pub(super) fn no_restore(&self, reason: &str) {
        let restore = self.report.borrow().restore.clone();
        if restore.is_some_and(|restore| restore.end.is_none()) {
            let reason = format!("the cluster was not restored: {reason}");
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
async fn mark_last_commit(settings: &Settings) -> anyhow::Result<()> {
    let at = clock::wall();
    let session = Target::local(settings).connect().await?;
    archiver::mark_time(&session).await?;
    let wal =
        howdah_postgres::wal::directory_of(&Replacement::Restore.staging_path(&settings.data_dir));
    let note = move || edit_history(&wal, |text| Some(timelines::with_last_commit(text, at)));
    Ok(spawn_blocking(note).await??)
}

/// Commits once on the new timeline, whose WAL then dates the restore ([`crate::repository::restore_dates`]).
async fn mark_first_commit(settings: &Settings) -> anyhow::Result<()> {
    Ok(archiver::mark_time(&Target::local(settings).connect().await?).await?)
}

/// Waits until the history file of the timeline that the restore began has been archived.
async fn await_history(settings: &Settings) {
    let (spool, until) = (
        Spool::of(&settings.data_dir),
        clock::now() + ARCHIVE_WAIT_TIMEOUT,
    );
    while clock::now() < until {
        let queue = spawn_blocking_with(&spool, Spool::queue)
            .await
            .unwrap_or_default();
        if !queue.iter().any(|name| name.ends_with(".history")) {
            return;
        }
        tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
    }
    tracing::warn!("the restore is not recorded in the archive yet: see patronictl backup list");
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
    let last = undo::last_segment(&settings).await?;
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
        Err(error) => tracing::warn!("cannot remove the restored files: {error}"),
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
    cluster_facts: &ClusterFacts,
) -> anyhow::Result<Task> {
    let session = Target::local(settings)
        .connect()
        .await
        .context("cannot ask PostgreSQL")?;
    let version = session.version().await?;
    if !version.at_least(12) {
        bail!(
            "PostgreSQL {} cannot be restored in place (this needs 12 or later): restore into a new cluster",
            version.major()
        );
    }
    let data_dir = settings.data_dir.clone();
    let staging = spawn_blocking(move || Replacement::Restore.begin(&data_dir)).await??;
    let shared = recovery::shared_settings(&session).await?;
    recovery::archive_everything(&session, settings).await?;
    let address = Address::of(backup, &settings.data_dir);
    let found = source::find(&restore_spec.of(backup), &address, cluster_facts).await?;
    recovery::check_room(&staging, found.backup.size).await?;
    Ok(Task { found, shared })
}

/// Restores the backup, recovers it up to the target, and stops the scratch server. Returns the subscriptions that were disabled, and warnings.
async fn prepare(
    backup: &Backup,
    settings: &Settings,
    task: &Task,
    new: &NewTimeline<'_>,
    host: &dyn Host,
) -> anyhow::Result<(Restored, Vec<String>, Vec<String>)> {
    let dir = Replacement::Restore.staging_path(&settings.data_dir);
    let work_dir = place(&settings.data_dir);
    // The scratch server keeps its WAL but does not archive it; the member's own server does that later. The archive must not contain the WAL of a
    // restore that never took effect.
    let keeps_wal = ["archive_mode=on", "archive_command="].map(str::to_owned);
    let recovery = Recovery {
        address: &Address::of(backup, &settings.data_dir),
        settings,
        found: &task.found,
        data_dir: &dir,
        work_dir: &work_dir,
        options: [&task.shared[..], &keeps_wal].concat(),
    };
    let before = || {
        Replacement::Restore.check_inside(&dir)?;
        new.prepare()
            .context("write the history files of the earlier timelines")
    };
    let after = async |scratch: &Settings| {
        let kept = keep_passwords(settings, scratch, &host.configured_roles()).await?;
        Ok((finish(scratch).await?, kept))
    };
    let ((disabled, (roles, of_roles)), warnings) = recovery.run(before, after).await?;
    let wal = howdah_postgres::wal::directory_of(&dir);
    // Mark the history, so that a timeline begun by this restore can be distinguished in the archive from one begun by a failover.
    spawn_blocking(move || {
        edit_history(&wal, timelines::without_unreached)?;
        edit_history(&wal, timelines::by_restore)
    })
    .await??;
    spawn_blocking(move || directory::remove(&work_dir, Removal::Scratch)).await??;
    Ok((Restored(roles), disabled, [warnings, of_roles].concat()))
}

/// Gives the member's own roles their current passwords on the scratch server.
///
/// Also disables the subscriptions and returns their names. Publishers do not resend what the cluster had already received, and they must keep new
/// changes in case the restore is undone.
async fn finish(settings: &Settings) -> anyhow::Result<Vec<String>> {
    let session = Target::local(settings)
        .statement_limit(None)
        .connect()
        .await?;
    let version = session.version().await?;
    let disabled = subscriptions::disable(&session, version).await?;
    bootstrap::create_superuser(session.client(), settings).await?;
    bootstrap::create_replication_users(session.client(), settings, version).await?;
    Ok(disabled)
}
