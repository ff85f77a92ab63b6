//! Creates a new cluster from a backup. pgBackRest supplies the files, and the rest is a custom bootstrap (spec/postgres-management.md §7.3).

mod access;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use serde_json::{Map, Value, json};
use tokio::task::spawn_blocking;

use crate::backup::inventory::BackupInfo;
use crate::backup::options::{Address, WorkDirectory};
use crate::backup::{gate, restoring};
use crate::config::Config;
use crate::config::restore::{Restore, Target};
use crate::host::DYNAMIC_CACHE_FILE;
use crate::host::tasks::backups::program;
use crate::host::tasks::backups::source::{self, Found};
use crate::host::tasks::backups::survey::Reader;
use crate::postgres::bootstrap;
use crate::postgres::directory;
use crate::postgres::files::write;
use crate::postgres::operations;
use crate::postgres::wal::archive;
use crate::support::causes;
use crate::types::PgVersion;

use super::JobContext;
use crate::backup::configuration::{self, Kinship};
use crate::config::backup::Stanza;
use crate::config::dynamic::Dynamic;
use crate::ha::observation::JobEnd;
use crate::host::instance::effective::Effective;
use crate::host::instance::files::write_into_data;
use crate::host::job::Ended;
use crate::host::tasks::backups::{end_of_archive, half_dropped};
use crate::postgres::stop::{self, Mode};

/// Where the data of a new cluster came from.
#[derive(Debug, Clone, Copy)]
pub(super) enum DataOrigin<'a> {
    /// A bootstrap method from the configuration.
    Method,
    Backup(&'a Recovered<'a>),
}

/// A recovery from a backup, with what is needed to check its result.
#[derive(Debug)]
pub(super) struct Recovered<'a> {
    /// The restore as it was configured.
    pub(super) restore: &'a Restore,
    /// The backups are this cluster's own.
    pub(super) is_own: bool,
    source: &'a Address,
    found: &'a Found,
    /// The recovery is the repetition of one that ended within `DROP DATABASE`.
    is_repeated: bool,
    /// This cluster starts anew, and its stanza belongs to an earlier one.
    leaves_stanza_alone: bool,
}

/// Whether the restored cluster takes the place of its source, instead of being a copy beside it.
pub(super) fn succeeds_source(restore: &Restore, config: &Config) -> bool {
    let group = config.citus.as_ref().map(|it| it.group);
    restore.replaces || restore.stanza == Stanza::of_cluster(&config.scope, group)
}

/// The recovery has to be repeated with this target.
#[derive(Debug, thiserror::Error)]
#[error("recovery ended in the middle of DROP DATABASE")]
struct Repeat(Restore);

impl JobContext {
    /// Replaces the data directory with the files that were restored beside it. The current dynamic configuration is copied over, because a member
    /// that starts without its store relies on it.
    pub(super) fn take_restored_files(&self) -> anyhow::Result<()> {
        // Without the lease, another leader continues with the full history, and this member must follow it with its present data.
        if self.clearance.has_lost_lease() {
            bail!("the leader key is not ours any more; the restored files are not used");
        }
        operations::take_restored(&self.settings().data_dir, DYNAMIC_CACHE_FILE)
    }

    /// Creates the cluster from the backup that suits the target. A target that is known to be unreachable is refused before anything is copied.
    pub(super) async fn restore_cluster(&self, restore: &Restore) -> anyhow::Result<Ended> {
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
            .restore_found(restore, &source, &memory, &found, None)
            .await
    }

    async fn restore_found(
        &self,
        restore: &Restore,
        source: &Address,
        memory: &UnreachedTarget,
        found: &Found,
        earlier: Option<Restore>,
    ) -> anyhow::Result<Ended> {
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
        for warning in &found.warnings {
            tracing::warn!("{warning}");
        }
        let section = section(
            earlier.as_ref().unwrap_or(&found.restore),
            gate::without(&found.barred, &source.restore_command()),
            command,
            found.major,
        );
        let copying = bootstrap::custom(settings, "restore", &section, &self.plan.scope);
        if let Err(error) = copying.await {
            let reason = causes::line(&error.into());
            // Replace pgBackRest's hint, because following it would overwrite existing files.
            bail!(match reason.split_once("HINT: try using --delta") {
                Some((reason, _)) => format!(
                    "{}; its tablespaces are restored to their original paths, or under PGBACKREST_TABLESPACE_MAP_ALL=/another/directory",
                    reason.trim_end()
                ),
                None => reason,
            });
        }
        // The source's archive settings would write into the source's archive.
        archive::forget_commands(settings)?;
        write::copy_to_config_dir(settings)?;
        let own = self.plan.backup.as_ref();
        let is_own = own.is_some_and(|own| {
            own.repository.place == restore.from.place && own.stanza == restore.stanza
        });
        let recovered = Recovered {
            restore,
            is_own,
            source,
            found,
            is_repeated: earlier.is_some(),
            leaves_stanza_alone: !is_own && self.is_stanza_used().await?,
        };
        let has_new_rules = self.replace_rules_of_production()?;
        let (configured, dynamic) = self.with_saved_configuration(&recovered, has_new_rules)?;
        let finished = configured
            .finish_custom(&section, DataOrigin::Backup(&recovered))
            .await;
        match finished.map_err(anyhow::Error::downcast::<Repeat>) {
            Ok(raised) => {
                memory.forget();
                if let Err(error) = program::forget_source(data_dir) {
                    tracing::warn!("cannot remove the restore configuration: {error}");
                }
                Ok(Ended {
                    raised: Some(raised),
                    dynamic,
                    ..JobEnd::Done.into()
                })
            }
            Err(Ok(Repeat(earlier))) => {
                self.stop_recovered().await?;
                directory::remove(data_dir, directory::Removal::OwnUnfinished)?;
                Box::pin(self.restore_found(restore, source, memory, found, Some(earlier))).await
            }
            Err(Err(error)) if restore.target != Target::End && self.postmaster().is_none() => {
                if let Some(next) = &found.after_gap {
                    tracing::warn!(backup = backup.label, "{}", causes::line(&error));
                    directory::remove(data_dir, directory::Removal::OwnUnfinished)?;
                    check_room(data_dir, source, &next.backup).await?;
                    return Box::pin(self.restore_found(restore, source, memory, next, None)).await;
                }
                // PostgreSQL recognises a target time only by the first commit after it.
                let advice = match restore.target {
                    Target::Time(_) => {
                        "; if nothing was committed after that time, leave the target out"
                    }
                    Target::End
                    | Target::Name(_)
                    | Target::Position(_)
                    | Target::Transaction(_)
                    | Target::Backup(_) => "",
                };
                let reason = format!(
                    "{}; {} was not reached: the restorable range is {range}{advice}",
                    causes::line(&error),
                    restore.target
                );
                memory.keep(&reason);
                Err(anyhow!(reason))
            }
            Err(Err(error)) => Err(error),
        }
    }

    /// Stops the server of a recovery whose result is not used.
    async fn stop_recovered(&self) -> anyhow::Result<()> {
        if let Some(postmaster) = self.postmaster() {
            stop::stop(self.settings(), &postmaster, Mode::Immediate, None, &mut ()).await?;
        }
        Ok(())
    }

    /// A copy of this `JobContext` that runs the restored files with the dynamic configuration from the backups, and that configuration.
    fn with_saved_configuration(
        &self,
        recovered: &Recovered<'_>,
        has_new_rules: bool,
    ) -> anyhow::Result<(JobContext, Option<Box<Dynamic>>)> {
        let Recovered {
            restore,
            is_own,
            found,
            leaves_stanza_alone,
            ..
        } = recovered;
        let mut configured = self.clone();
        let plan = std::sync::Arc::make_mut(&mut configured.plan);
        // The hook has run on this data.
        plan.bootstrap.post_bootstrap.take_if(|_| *is_own);
        let data_dir = &self.settings().data_dir;
        let of_backup =
            || serde_json::from_slice(&fs::read(data_dir.join(DYNAMIC_CACHE_FILE)).ok()?).ok();
        let saved = found
            .configuration
            .as_deref()
            .and_then(configuration::decode)
            .or_else(of_backup);
        let Some((config, initial)) = self.initial.as_deref() else {
            return Ok((configured, None));
        };
        let Some(mut saved) = saved.or_else(|| leaves_stanza_alone.then(|| initial.clone())) else {
            return Ok((configured, None));
        };
        if has_new_rules {
            configuration::forget_access_rules(&mut saved);
        }
        let (kinship, why) = match is_own {
            true => (
                Kinship::Same,
                "a variable overrides them, or they do not outlast a restore",
            ),
            false if succeeds_source(restore, config) => (
                Kinship::Successor,
                "a variable overrides them, or they belong to the old cluster alone",
            ),
            false => (
                Kinship::Copy,
                "a copy gets them only with PATRONI_RESTORE_REPLACES=on",
            ),
        };
        let mut document = configuration::of_restored(
            &saved,
            initial,
            &config.bootstrap.from_environment,
            kinship,
        );
        let left_out = configuration::left_out(&saved, &document);
        if !left_out.is_empty() {
            tracing::warn!(
                "these settings of {} are not restored, because {why}: {}",
                restore.stanza.as_str(),
                left_out.join(", ")
            );
        }
        if *leaves_stanza_alone {
            configuration::turn_archive_off(&mut document);
        }
        let (dynamic, _) =
            Dynamic::read(&document).context("use the dynamic configuration from the backups")?;
        // The next agent starts from this file if the store has not got the configuration by then.
        write_into_data(
            data_dir,
            DYNAMIC_CACHE_FILE,
            &Value::Object(document).to_string(),
        )?;
        let programs = plan.effective.settings.bin_dir.take();
        plan.effective = Effective::build(config, &dynamic, None).0;
        plan.effective.settings.bin_dir = programs;
        Ok((configured, Some(Box::new(dynamic))))
    }

    /// Checks that the running server, whose recovery has ended, has all that was asked for.
    pub(super) async fn check_recovery(&self, recovered: &Recovered<'_>) -> anyhow::Result<()> {
        let Recovered {
            restore,
            source,
            found,
            ..
        } = recovered;
        let settings = self.settings();
        if end_of_archive::has_missed(settings, &found.restore.target).await? {
            self.stop_recovered().await?;
            bail!(end_of_archive::MISSED);
        }
        if let (Target::End, Some(newest)) = (&found.restore.target, &found.newest) {
            end_of_archive::check(settings, newest).await?;
        }
        if recovered.is_own {
            self.check_nobody_has_data()?;
            if source::find(restore, source, &Reader::default())
                .await?
                .newest
                != found.newest
            {
                bail!(
                    "the archive of {} has grown during the restore, so that cluster still runs somewhere: nothing is restored",
                    restore.stanza.as_str()
                );
            }
        }
        let warnings = half_dropped::find(settings).await?;
        let work = WorkDirectory::of(&settings.data_dir);
        if !warnings.is_empty()
            && !recovered.is_repeated
            && let Some(earlier) = half_dropped::before_the_drop(
                (source, &work),
                settings,
                &found.backup,
                &found.restore,
            )
            .await?
        {
            return Err(Repeat(earlier).into());
        }
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        Ok(())
    }
}

/// Refuses a backup that is larger than the free space, which copying would reveal only at its end. A backup with tablespaces is let through, because
/// they may be on other disks.
async fn check_room(data_dir: &Path, source: &Address, backup: &BackupInfo) -> anyhow::Result<()> {
    let place = data_dir.to_owned();
    let free = spawn_blocking(move || directory::free_space(&place)).await;
    let free = free?.with_context(|| format!("check the free space for {}", data_dir.display()))?;
    if free >= backup.size || program::has_tablespaces(source, backup).await? {
        return Ok(());
    }
    let (free, needed) = (free >> 20, backup.size.div_ceil(1 << 20));
    bail!(
        "there is no room for the backup {}: {free} MB are free at {}, and it needs {needed} MB",
        backup.label,
        data_dir.display()
    )
}

/// Builds the `bootstrap.<method>` section that a configuration file would have for this restore.
fn section(
    restore: &Restore,
    restore_command: String,
    command: String,
    major: Option<PgVersion>,
) -> Map<String, Value> {
    let settings = restoring::recovery(restore, restore_command, major);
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
        let section = section(
            &restore,
            source.restore_command(),
            "restore it".to_owned(),
            None,
        );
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
