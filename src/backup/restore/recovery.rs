//! Restores a backup beside the data and recovers it up to a target with a scratch server.

use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, bail};
use bytesize::ByteSize;
use howdah_config::limits;
use howdah_config::restore::{Restore, Target};
use howdah_postgres::Settings;
use howdah_postgres::directory::{self, Removal};
use howdah_postgres::files::write::clean_auto_conf;
use howdah_postgres::sql::Session;
use howdah_postgres::wal::archiver;
use howdah_postgres::wal::spool::Spool;
use howdah_support::causes;
use tokio::task::spawn_blocking;

use super::scratch::{self, RestoredServer};
use super::source::Found;
use super::{end_of_archive, half_dropped};
use crate::gate;
use crate::options::{Address, CURRENT_TIMELINE_OPTION, WorkDirectory};
use crate::pgbackrest;
use crate::restore::choice;

/// How long the latest WAL may take to reach the archive before the archive counts as behind.
pub(crate) const ARCHIVE_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The interval between two checks of whether a file has been archived.
pub(crate) const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the settings that the scratch server copies from the running one: the limits, which a dump may need, and those without which it would not
/// record everything that the running one does.
const SHARED_SETTINGS_QUERY: &str = "SELECT name || '=' || setting FROM pg_catalog.pg_settings
    WHERE name = ANY($1) OR name IN ('track_commit_timestamp', 'wal_level', 'wal_log_hints', 'password_encryption')";

/// The running server's settings for a scratch server, as `name=value`.
pub(crate) async fn shared_settings(session: &Session) -> anyhow::Result<Vec<String>> {
    Ok(session
        .query(SHARED_SETTINGS_QUERY, &[&Vec::from_iter(limits::names())])
        .await?
        .iter()
        .map(|row| row.get(0))
        .collect())
}

/// Switches to a new WAL segment, and waits until everything written so far is archived.
pub(crate) async fn archive_everything(
    session: &Session,
    settings: &Settings,
) -> anyhow::Result<()> {
    archiver::mark_time(session).await?;
    let spool = Spool::of(&settings.data_dir);
    let catching_up = archiver::catch_up(session, &spool, Duration::MAX);
    match tokio::time::timeout(ARCHIVE_WAIT_TIMEOUT, catching_up).await {
        Ok(done) => Ok(done?),
        Err(_) => bail!(
            "the last WAL was not archived within {} s: see patronictl backup list",
            ARCHIVE_WAIT_TIMEOUT.as_secs()
        ),
    }
}

/// Fails unless `needed` bytes and a margin are free at `place`.
pub(crate) async fn check_room(place: &Path, needed: u64) -> anyhow::Result<()> {
    let place = place.to_owned();
    let free = spawn_blocking(move || directory::free_space(&place)).await??;
    let needed = needed + needed / 10 + (64 << 20);
    if free < needed {
        bail!(
            "there is no room for a second copy beside the data: {} are free, and it needs {}",
            ByteSize(free),
            ByteSize(needed)
        );
    }
    Ok(())
}

/// One recovery beside the member's own data.
pub(crate) struct Recovery<'a> {
    pub address: &'a Address,
    /// The member's own server.
    pub settings: &'a Settings,
    pub found: &'a Found,
    /// Where the data goes.
    pub data_dir: &'a Path,
    /// Where the scratch server's socket and configuration go, and the backup's tablespaces.
    pub(crate) work_dir: &'a Path,
    /// More settings for the scratch server, as `name=value`.
    pub options: Vec<String>,
}

impl Recovery<'_> {
    /// Recovers the data, calls `work` with the scratch server and stops that server. `check` sees the files before the recovery. Returns the
    /// result of `work`, and warnings for the user.
    pub(crate) async fn run<T>(
        &self,
        check: impl Fn() -> anyhow::Result<()>,
        work: impl AsyncFn(&Settings) -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Vec<String>)> {
        let scratch = RestoredServer::prepare(self.work_dir, self.data_dir, self.settings)?;
        let (mut found, mut restore) = (self.found, self.found.restore.clone());
        loop {
            pgbackrest::create_directory(self.data_dir)?;
            let (spaces, timeline) = (self.work_dir.join("tablespaces"), [CURRENT_TIMELINE_OPTION]);
            pgbackrest::restore_beside(
                self.address,
                &found.backup,
                self.data_dir,
                &spaces,
                &timeline,
            )
            .await?;
            check()?;
            restore = match self.replay(&scratch, found, &restore, &work).await? {
                Attempt::Done(result, warnings) => return Ok((result, warnings)),
                Attempt::Repeat(earlier) => *earlier,
                Attempt::Missed(reason) => {
                    let Some(next) = found.after_gap.as_deref() else {
                        return Err(self.not_reached(&reason));
                    };
                    tracing::warn!(backup = found.backup.label, "{}", self.not_reached(&reason));
                    found = next;
                    next.restore.clone()
                }
            };
            for used in [self.data_dir.to_owned(), spaces] {
                spawn_blocking(move || directory::remove(&used, Removal::Scratch)).await??;
            }
            check_room(self.data_dir, found.backup.size).await?;
        }
    }

    /// Runs the scratch server on the files of `found`, up to the target of `restore`.
    async fn replay<T>(
        &self,
        scratch: &RestoredServer,
        found: &Found,
        restore: &Restore,
        work: &impl AsyncFn(&Settings) -> anyhow::Result<T>,
    ) -> anyhow::Result<Attempt<T>> {
        let (address, data_dir) = (self.address, self.data_dir);
        let own = WorkDirectory::of(&self.settings.data_dir);
        clean_auto_conf(&scratch.settings)?;
        tokio::fs::write(data_dir.join("recovery.signal"), "").await?;
        let recovery = choice::recovery(
            restore,
            gate::without(&found.barred, &address.restore_command_at(data_dir)),
            None,
        );
        let recovery = recovery
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let options: Vec<String> = recovery.chain(self.options.iter().cloned()).collect();
        let mut server = scratch.start(&options);
        match server.during(scratch.recovered()).await {
            Ok(recovered) => recovered.map_err(|reason| self.not_reached(&reason))?,
            Err(exit) => return Ok(Attempt::Missed(scratch::exit_reason(&exit?))),
        }
        let using = async {
            if end_of_archive::has_missed(&scratch.settings, &restore.target).await? {
                return Ok(Attempt::Missed(end_of_archive::MISSED.to_owned()));
            }
            let warnings = half_dropped::find(&scratch.settings).await?;
            if !warnings.is_empty()
                && *restore == found.restore
                && let Some(earlier) = half_dropped::before_the_drop(
                    (address, &own),
                    &scratch.settings,
                    &found.backup,
                    restore,
                )
                .await?
            {
                return Ok(Attempt::Repeat(Box::new(earlier)));
            }
            if let (Target::End, Some(newest)) = (&restore.target, &found.newest) {
                let reached = end_of_archive::check(&scratch.settings, newest).await;
                reached.map_err(|error| self.not_reached(&causes::line(&error)))?;
            }
            if let Some(undo) = found.undoes.as_ref().filter(|_| *restore == found.restore) {
                undo.check(self.settings, &scratch.settings).await?;
            }
            let result = work(&scratch.settings).await?;
            anyhow::Ok(Attempt::Done(
                result,
                [&found.warnings[..], &warnings].concat(),
            ))
        };
        let attempt = match server.during(using).await {
            Ok(attempt) => attempt?,
            Err(exit) => return Err(self.not_reached(&scratch::exit_reason(&exit?))),
        };
        let ended = server.stop::<anyhow::Error>().await?;
        if !ended.status.success() || directory::is_standby(data_dir) {
            return Err(self.not_reached(&scratch::exit_reason(&ended)));
        }
        Ok(attempt)
    }

    fn not_reached(&self, reason: &str) -> anyhow::Error {
        anyhow!("{} was not reached: {reason}", self.found.restore.target)
    }
}

/// How one run of the scratch server has ended.
enum Attempt<T> {
    /// The work is done, with this result and these warnings.
    Done(T, Vec<String>),
    /// The recovery ended within `DROP DATABASE`, and has to be repeated with this target.
    Repeat(Box<Restore>),
    /// The recovery ended before its target, for this reason.
    Missed(String),
}
