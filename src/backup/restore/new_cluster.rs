//! Creates a new cluster from a backup. pgBackRest supplies the files, and the rest is a custom bootstrap (spec/postgres-management.md §7.3).

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use bytesize::ByteSize;
use howdah_config::backup::Stanza;
use howdah_config::dynamic::{self, Dynamic};
use howdah_config::restore::{Restore, Target};
use howdah_config::{Backup, Config};
use howdah_core::types::PgVersion;
use howdah_member::task::ViewReceiver;
use howdah_postgres::creation::bootstrap;
use howdah_postgres::files::own_file::write_into_data;
use howdah_postgres::files::params::PendingRestart;
use howdah_postgres::files::write;
use howdah_postgres::process::Postmaster;
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::wal::archive;
use howdah_postgres::{Settings, directory};
use howdah_support::causes;
use howdah_view::backups::inventory::BackupInfo;
use serde_json::{Map, Value, json};
use tokio::task::spawn_blocking;

use crate::configuration::{self, Kinship};
use crate::gate;
use crate::options::{Address, WorkDirectory};
use crate::pgbackrest;
use crate::repository::scan::ClusterFacts;
use crate::restore::source::{self, Found};
use crate::restore::{choice, end_of_archive, half_dropped};

/// The cluster that a member is about to create.
pub struct NewCluster<'a> {
    pub scope: &'a str,
    pub settings: &'a Settings,
    /// The version of the binaries.
    pub version: PgVersion,
    /// Where its own backups go.
    pub backup: Option<&'a Backup>,
    /// The restore that is configured.
    pub restore: Option<&'a Restore>,
    /// The configuration and the initial dynamic one. `None` if the store has one.
    pub initial: Option<&'a (Config, Map<String, Value>)>,
    pub view: ViewReceiver,
}

/// What a restore needs from the job that creates the cluster.
#[expect(async_fn_in_trait, reason = "a job stays on its thread")]
pub trait Job: Sized {
    fn cluster(&self) -> NewCluster<'_>;

    fn postmaster(&self) -> Option<Postmaster>;

    /// This job with the binaries of another major version.
    async fn with_binaries_of(&self, major: PgVersion) -> anyhow::Result<Self>;

    /// Replaces a restored pg_hba.conf that this cluster cannot use. Returns whether it did.
    fn replace_unusable_rules(&self) -> anyhow::Result<bool>;

    /// This job as it runs the restored files, with the dynamic configuration from the backups if there is one.
    fn with_configuration(&self, recovered: &Recovered<'_>, dynamic: Option<&Dynamic>) -> Self;

    /// Recovers the files as a custom bootstrap with this section, calls [`Recovered::check`], and opens the server.
    async fn recover(
        &self,
        section: &Map<String, Value>,
        recovered: &Recovered<'_>,
    ) -> anyhow::Result<PendingRestart>;
}

/// A cluster that has been restored and runs.
pub struct Restored {
    /// The settings that its start has raised to pg_control's values.
    pub raised: PendingRestart,
    /// The dynamic configuration that it has from its backups.
    pub dynamic: Option<Box<Dynamic>>,
}

/// A recovery from a backup, with what is needed to check its result.
#[derive(Debug)]
pub struct Recovered<'a> {
    /// The restore as it was configured.
    pub restore: &'a Restore,
    /// The backups are this cluster's own.
    pub is_own: bool,
    /// They are those of a logical move before its cutover. Whatever is made of them is a copy, because the move may go on.
    pub is_of_move: bool,
    source: &'a Address,
    found: &'a Found,
    /// The recovery is the repetition of one that ended within `DROP DATABASE`.
    is_repeated: bool,
    /// This cluster starts anew, and its stanza belongs to an earlier one.
    leaves_stanza_alone: bool,
}

/// Whether the restored cluster takes the place of its source, instead of being a copy beside it.
fn succeeds_source(restore: &Restore, config: &Config) -> bool {
    let group = config.citus.as_ref().map(|it| it.group);
    restore.replaces || restore.stanza == Stanza::of_cluster(&config.scope, group)
}

/// The recovery has to be repeated with this target.
#[derive(Debug, thiserror::Error)]
#[error("recovery ended in the middle of DROP DATABASE")]
struct Repeat(Restore);

/// Creates the cluster from the backup that suits the target. A target that is known to be unreachable is refused before anything is copied.
///
/// # Errors
/// Fails if no backup leads to the target, or if the copy or the recovery fails.
pub async fn restore_cluster(job: &impl Job, restore: &Restore) -> anyhow::Result<Restored> {
    let cluster = job.cluster();
    let settings = cluster.settings;
    let data_dir = &settings.data_dir;
    pgbackrest::configure_source(restore, data_dir)
        .context("write the configuration for the restore")?;
    let source = Address::of_source(restore, data_dir);
    let found = source::find_of_any_major(restore, &source).await?;
    let memory = UnreachedTarget::of(restore, data_dir, &found.backup);
    memory.check()?;
    check_room(data_dir, &source, &found.backup).await?;
    // A backup from before a major upgrade is restored with the binaries of its own version.
    let fitting = match found.major {
        Some(major) if major.first_of_major() != cluster.version.first_of_major() => {
            Some(job.with_binaries_of(major).await?)
        }
        Some(_) | None => None,
    };
    restore_found(
        fitting.as_ref().unwrap_or(job),
        restore,
        &source,
        &memory,
        &found,
        None,
    )
    .await
}

async fn restore_found(
    job: &impl Job,
    restore: &Restore,
    source: &Address,
    memory: &UnreachedTarget,
    found: &Found,
    earlier: Option<Restore>,
) -> anyhow::Result<Restored> {
    let cluster = job.cluster();
    let settings = cluster.settings;
    let data_dir = &settings.data_dir;
    let Found { backup, range, .. } = found;
    crate::pgbackrest::abilities::check_can_read(source, backup).await?;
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
    let copying = bootstrap::custom(settings, "restore", &section, cluster.scope);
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
    let is_own = cluster.backup.is_some_and(|own| {
        own.repository.place == restore.from.place && own.stanza == restore.stanza
    });
    let of_backup =
        || serde_json::from_slice(&fs::read(data_dir.join(dynamic::CACHE_FILE)).ok()?).ok();
    let saved = (found.configuration.as_deref())
        .and_then(configuration::decode)
        .or_else(of_backup);
    let recovered = Recovered {
        restore,
        is_own,
        is_of_move: !is_own && saved.as_ref().is_some_and(howdah_core::moving::is_closed),
        source,
        found,
        is_repeated: earlier.is_some(),
        leaves_stanza_alone: !is_own && cluster.is_stanza_used().await?,
    };
    let has_new_rules = job.replace_unusable_rules()?;
    let dynamic = saved_configuration(&cluster, &recovered, saved, has_new_rules)?;
    let configured = job.with_configuration(&recovered, dynamic.as_deref());
    let finished = configured.recover(&section, &recovered).await;
    match finished.map_err(anyhow::Error::downcast::<Repeat>) {
        Ok(raised) => {
            memory.forget();
            if let Err(error) = pgbackrest::forget_source(data_dir) {
                tracing::warn!("cannot remove the restore configuration: {error}");
            }
            Ok(Restored { raised, dynamic })
        }
        Err(Ok(Repeat(earlier))) => {
            stop_recovered(job).await?;
            directory::remove(data_dir, directory::Removal::OwnUnfinished)?;
            Box::pin(restore_found(
                job,
                restore,
                source,
                memory,
                found,
                Some(earlier),
            ))
            .await
        }
        Err(Err(error)) if restore.target != Target::End && job.postmaster().is_none() => {
            if let Some(next) = &found.after_gap {
                tracing::warn!(backup = backup.label, "{}", causes::line(&error));
                directory::remove(data_dir, directory::Removal::OwnUnfinished)?;
                check_room(data_dir, source, &next.backup).await?;
                return Box::pin(restore_found(job, restore, source, memory, next, None)).await;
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
async fn stop_recovered(job: &impl Job) -> anyhow::Result<()> {
    if let Some(postmaster) = job.postmaster() {
        stop::stop(
            job.cluster().settings,
            &postmaster,
            Mode::Immediate,
            None,
            &mut (),
        )
        .await?;
    }
    Ok(())
}

/// The dynamic configuration that the restored cluster gets from the backups, if any.
fn saved_configuration(
    cluster: &NewCluster<'_>,
    recovered: &Recovered<'_>,
    saved: Option<Map<String, Value>>,
    has_new_rules: bool,
) -> anyhow::Result<Option<Box<Dynamic>>> {
    let Recovered {
        restore,
        is_own,
        is_of_move,
        leaves_stanza_alone,
        ..
    } = recovered;
    let data_dir = &cluster.settings.data_dir;
    let Some((config, initial)) = cluster.initial else {
        return Ok(None);
    };
    let Some(mut saved) = saved.or_else(|| leaves_stanza_alone.then(|| initial.clone())) else {
        return Ok(None);
    };
    if has_new_rules {
        configuration::forget_access_rules(&mut saved);
    }
    let (kinship, why) = match is_own {
        true => (
            Kinship::Same,
            "a variable overrides them, or they do not outlast a restore",
        ),
        false if *is_of_move => (Kinship::Copy, "the backup is from before a move's cutover"),
        false if succeeds_source(restore, config) => (
            Kinship::Successor,
            "a variable overrides them, or they belong to the old cluster alone",
        ),
        false => (
            Kinship::Copy,
            "a copy gets them only with PATRONI_RESTORE_REPLACES=on",
        ),
    };
    let mut document =
        configuration::of_restored(&saved, initial, &config.bootstrap.from_environment, kinship);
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
        dynamic::CACHE_FILE,
        &Value::Object(document).to_string(),
    )?;
    Ok(Some(Box::new(dynamic)))
}

impl Recovered<'_> {
    /// Checks that the running server, whose recovery has ended, has all that was asked for.
    ///
    /// # Errors
    /// Fails if it has not, or if the recovery has to be repeated.
    pub async fn check(&self, job: &impl Job) -> anyhow::Result<()> {
        let Recovered {
            restore,
            source,
            found,
            ..
        } = self;
        let cluster = job.cluster();
        let settings = cluster.settings;
        if end_of_archive::has_missed(settings, &found.restore.target).await? {
            stop_recovered(job).await?;
            bail!(end_of_archive::MISSED);
        }
        if let (Target::End, Some(newest)) = (&found.restore.target, &found.newest) {
            end_of_archive::check(settings, newest).await?;
        }
        if self.is_own {
            cluster.check_nobody_has_data()?;
            if source::find(restore, source, &ClusterFacts::default())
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
            && !self.is_repeated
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
    if free >= backup.size || pgbackrest::has_tablespaces(source, backup).await? {
        return Ok(());
    }
    let (free, needed) = (ByteSize(free), ByteSize(backup.size));
    bail!(
        "there is no room for the backup {}: {free} are free at {}, and it needs {needed}",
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
    let settings = choice::recovery(restore, restore_command, major);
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
    use howdah_config::{Config, FakeEnvironment};
    use howdah_core::types::WallTime;

    use super::*;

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
