//! Creates a new cluster from a backup. pgBackRest supplies the files, and the rest is a custom bootstrap (spec/postgres-management.md §7.3).

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use serde_json::{Map, Value, json};
use tokio::task::spawn_blocking;

use crate::agent::settings::DYNAMIC_CACHE_FILE;
use crate::agent::tasks::backups::program;
use crate::agent::tasks::backups::source::{self, Found};
use crate::backup::inventory::BackupInfo;
use crate::backup::options::{Address, WorkDirectory};
use crate::backup::restoring;
use crate::config::restore::{Restore, Target};
use crate::postgres::bootstrap;
use crate::postgres::directory;
use crate::postgres::directory::exchange::Replacement;
use crate::postgres::files::params::PendingRestart;
use crate::postgres::files::write;
use crate::postgres::wal::archive;
use crate::types::PgVersion;
use crate::{causes, clock};

use super::JobContext;
use super::create::DataOrigin;

impl JobContext {
    /// Replaces the data directory with the files that were restored beside it. The current dynamic configuration is copied over, because a member
    /// that starts without its store relies on it.
    pub(super) fn take_restored_files(&self) -> anyhow::Result<()> {
        // Without the lease, another leader continues with the full history, and this member must follow it with its present data.
        if self.leased && !self.authority.holds(clock::now()) {
            bail!("the leader key is not ours any more; the restored files are not used");
        }
        let data_dir = &self.settings().data_dir;
        let cache = data_dir.join(DYNAMIC_CACHE_FILE);
        if cache.exists() {
            fs::copy(
                cache,
                Replacement::Restore
                    .staging_path(data_dir)
                    .join(DYNAMIC_CACHE_FILE),
            )
            .context("keep the cluster's settings")?;
        }
        Replacement::Restore.exchange(data_dir)?;
        Ok(())
    }

    /// Creates the cluster from the backup that suits the target. A target that is known to be unreachable is refused before anything is copied.
    pub(super) async fn restore_cluster(
        &self,
        restore: &Restore,
    ) -> anyhow::Result<PendingRestart> {
        let settings = self.settings();
        let data_dir = &settings.data_dir;
        program::configure_source(restore, data_dir)
            .context("write the configuration for the restore")?;
        let source = Address::of_source(restore, data_dir);
        let found = source::find_of_any_major(restore, &source).await?;
        let memory = UnreachedTarget::of(restore, data_dir, &found.backup);
        memory.check()?;
        check_room(data_dir, &source, &found.backup).await?;
        // A backup from before a major upgrade is restored with the binaries of its own version.
        let fitting = match found.major {
            Some(major) if major.first_of_major() != self.version.first_of_major() => {
                Some(self.with_binaries_for_version(major, "the backup").await?)
            }
            Some(_) | None => None,
        };
        fitting
            .as_ref()
            .unwrap_or(self)
            .restore_found(restore, &source, &memory, &found)
            .await
    }

    async fn restore_found(
        &self,
        restore: &Restore,
        source: &Address,
        memory: &UnreachedTarget,
        found: &Found,
    ) -> anyhow::Result<PendingRestart> {
        let settings = self.settings();
        let data_dir = &settings.data_dir;
        let Found { backup, range, .. } = found;
        tracing::info!(
            backup = backup.label,
            "restoring {} from {} up to {}",
            restore.stanza.as_str(),
            restore.from.place,
            restore.target
        );
        let command = source.restore(backup, data_dir);
        let section = section(&found.restore, source, command, found.major);
        let never = std::future::pending::<()>();
        let copying = bootstrap::custom(settings, "restore", &section, &self.plan.scope, never);
        if let Err(error) = copying.await {
            let reason = causes::line(&error.into());
            // Replace pgBackRest's hint, because following it would overwrite existing files.
            bail!(match reason.split_once("HINT: try using --delta") {
                Some((reason, _)) => format!(
                    "{}; its tablespaces come back to the paths that they had, or below PGBACKREST_TABLESPACE_MAP_ALL=/another/directory",
                    reason.trim_end()
                ),
                None => reason,
            });
        }
        // The source's archive settings would write into the source's archive.
        archive::forget_commands(settings)?;
        write::copy_to_config_dir(settings)?;
        // PostgreSQL itself checks that an explicit target is reached, so only a restore to the end needs a check here.
        let end = found.newest.as_ref();
        let end = end.filter(|_| found.restore.target == Target::End);
        let replaces = restore.replaces;
        let origin = DataOrigin::Backup { end, replaces };
        match self.finish_custom(&section, origin).await {
            Ok(raised) => {
                memory.forget();
                if let Err(error) = program::forget_source(data_dir) {
                    tracing::warn!("the configuration of the restore stays behind: {error}");
                }
                Ok(raised)
            }
            Err(error) if restore.target != Target::End && self.postmaster().is_none() => {
                // PostgreSQL recognises a target time only by the first commit after it.
                let advice = match restore.target {
                    Target::Time(_) => {
                        "; if nothing was committed after that time, leave the target out"
                    }
                    Target::End
                    | Target::Name(_)
                    | Target::Position(_)
                    | Target::Transaction(_) => "",
                };
                let reason = format!(
                    "{}; {} was not reached: what can be had is {range}{advice}",
                    causes::line(&error),
                    restore.target
                );
                memory.keep(&reason);
                Err(anyhow!(reason))
            }
            Err(error) => Err(error),
        }
    }
}

/// Refuses a backup that is larger than the free space, which copying would reveal only at its end. A backup with tablespaces is let through, because
/// they may be on other disks.
async fn check_room(data_dir: &Path, source: &Address, backup: &BackupInfo) -> anyhow::Result<()> {
    let place = data_dir.to_owned();
    let free = spawn_blocking(move || directory::free_space(&place)).await;
    let free = free?.with_context(|| format!("look for room for {}", data_dir.display()))?;
    if free >= backup.size || program::has_tablespaces(source, backup).await? {
        return Ok(());
    }
    let (free, needed) = (free >> 20, backup.size.div_ceil(1 << 20));
    bail!(
        "there is no room for the backup {}: {free} MB are free at {}, and it takes {needed} MB",
        backup.label,
        data_dir.display()
    )
}

/// Builds the `bootstrap.<method>` section that a configuration file would have for this restore.
fn section(
    restore: &Restore,
    source: &Address,
    command: String,
    major: Option<PgVersion>,
) -> Map<String, Value> {
    let settings = restoring::recovery(restore, source.restore_command(), major);
    let settings = settings.into_iter();
    let recovery = settings.map(|(name, value)| (name.to_owned(), Value::from(value)));
    let mut section = Map::new();
    section.insert("command".to_owned(), command.into());
    section.insert("no_params".to_owned(), json!(true));
    section.insert(
        "recovery_conf".to_owned(),
        Value::Object(recovery.collect()),
    );
    section
}

/// Remembers across restarts that a target was not reached, so that hours of copying are not repeated for the same result.
struct UnreachedTarget {
    path: PathBuf,
    /// The restore target that was tried.
    requested: String,
}

impl UnreachedTarget {
    /// `backup` is the backup from which the restore starts. It is part of the key, because once it has expired another one may reach the target.
    fn of(restore: &Restore, data_dir: &Path, backup: &BackupInfo) -> UnreachedTarget {
        UnreachedTarget {
            path: WorkDirectory::of(data_dir).dir().join("restore.failed"),
            requested: format!(
                "{} of {} in {}, timeline {}, backup {:?}, from {}",
                restore.target,
                restore.stanza.as_str(),
                restore.from.place,
                restore.timeline,
                restore.backup,
                backup.label
            ),
        }
    }

    /// Returns an error if the same restore has failed before.
    fn check(&self) -> anyhow::Result<()> {
        let kept = match fs::read_to_string(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            kept => kept.with_context(|| format!("read {}", self.path.display()))?,
        };
        match kept.split_once('\n') {
            Some((requested, reason)) if requested == self.requested => bail!(
                "this restore has failed and is not tried again: {}. Choose another target, or remove {}",
                reason.trim(),
                self.path.display()
            ),
            Some(_) | None => Ok(()),
        }
    }

    fn keep(&self, reason: &str) {
        if let Err(error) = fs::write(&self.path, format!("{}\n{reason}\n", self.requested)) {
            tracing::warn!("cannot write {}: {error}", self.path.display());
        }
    }

    fn forget(&self) {
        // The file usually does not exist.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, FakeEnvironment};
    use crate::types::WallTime;

    fn restore(target: &str) -> Restore {
        let variables = [
            ("PATRONI_SCOPE", "copy"),
            ("PATRONI_RESTORE_FROM", "/b"),
            ("PATRONI_RESTORE_TARGET_TIME", target),
            ("PATRONI_RESTORE_TARGET_INCLUSIVE", "off"),
        ];
        let loaded = Config::load(None, &FakeEnvironment::new(&variables)).unwrap();
        loaded.config.bootstrap.restore.unwrap()
    }

    #[test]
    fn postgresql_is_told_the_target() {
        let restore = restore("2026-03-01 12:00:00.25+01");
        let source = Address::of_source(&restore, "/pg/data".as_ref());
        let section = section(&restore, &source, "restore it".to_owned(), None);
        assert_eq!(section["command"], "restore it");
        assert_eq!(
            section["recovery_conf"],
            json!({
                "restore_command": source.restore_command(),
                "recovery_target_action": "promote",
                "recovery_target_timeline": "latest",
                "recovery_target_time": "2026-03-01 12:00:00.250000+01:00",
                "recovery_target_inclusive": "false",
            })
        );
    }

    #[test]
    fn what_has_failed_is_tried_again_only_with_another_target() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        fs::create_dir(dir.path().join("data.pgbackrest")).unwrap();
        let of = |target: &str, backup: &str| {
            let backup = BackupInfo::full(backup, WallTime(0));
            UnreachedTarget::of(&restore(target), &data_dir, &backup)
        };
        let memory = |target: &str| of(target, "a");
        let failed = memory("2026-03-01 12:00Z");
        failed.check().unwrap();
        failed.keep("it was not reached");
        let refused = memory("2026-03-01 12:00Z").check().unwrap_err();
        assert!(refused.to_string().contains("it was not reached. Choose"));
        memory("2026-03-01 11:00Z").check().unwrap();
        of("2026-03-01 12:00Z", "b").check().unwrap();
        failed.forget();
        failed.check().unwrap();
    }
}
