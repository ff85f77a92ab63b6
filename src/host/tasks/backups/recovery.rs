//! Restores a backup beside the data and recovers it up to a target with a scratch server.

use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, bail};
use tokio::task::spawn_blocking;

use super::scratch::{self, ScratchServer};
use super::source::Found;
use super::{end_of_archive, half_dropped, program};
use crate::backup::options::{Address, CURRENT_TIMELINE_OPTION, WorkDirectory};
use crate::backup::{gate, restoring};
use crate::config::limits;
use crate::config::restore::Target;
use crate::postgres::Settings;
use crate::postgres::directory::{self, Removal};
use crate::postgres::files::write::clean_auto_conf;
use crate::postgres::process::pidfile;
use crate::postgres::sql::Session;
use crate::postgres::wal::archiver;
use crate::postgres::wal::spool::Spool;
use crate::support::causes;

/// How long the latest WAL may take to reach the archive before the archive counts as behind.
pub(super) const ARCHIVE_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The interval between two checks of whether a file has been archived.
pub(super) const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the settings that the scratch server copies from the running one: the limits, which a dump may need, and those without which it would not
/// record everything that the running one does.
const SHARED_SETTINGS_QUERY: &str = "SELECT name || '=' || setting FROM pg_catalog.pg_settings
    WHERE name = ANY($1) OR name IN ('track_commit_timestamp', 'wal_level', 'wal_log_hints', 'password_encryption')";

/// The running server's settings for a scratch server, as `name=value`.
pub(super) async fn shared_settings(session: &Session) -> anyhow::Result<Vec<String>> {
    Ok(session
        .query(SHARED_SETTINGS_QUERY, &[&Vec::from_iter(limits::names())])
        .await?
        .iter()
        .map(|row| row.get(0))
        .collect())
}

/// Switches to a new WAL segment, and waits until everything written so far is archived.
pub(super) async fn archive_everything(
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
pub(super) async fn check_room(place: &Path, needed: u64) -> anyhow::Result<()> {
    let place = place.to_owned();
    let free = spawn_blocking(move || directory::free_space(&place)).await??;
    let needed = needed + needed / 10 + (64 << 20);
    if free < needed {
        bail!(
            "there is no room for a second copy beside the data: {} MB are free, and it needs {} MB",
            free >> 20,
            needed >> 20
        );
    }
    Ok(())
}

/// One recovery beside the member's own data.
pub(super) struct Recovery<'a> {
    pub(super) address: &'a Address,
    /// The member's own server.
    pub(super) settings: &'a Settings,
    pub(super) found: &'a Found,
    /// Where the data goes.
    pub(super) data_dir: &'a Path,
    /// Where the scratch server's socket and configuration go, and the backup's tablespaces.
    pub(super) work_dir: &'a Path,
    /// More settings for the scratch server, as `name=value`.
    pub(super) options: Vec<String>,
}

impl Recovery<'_> {
    /// Recovers the data, calls `work` with the scratch server and stops that server. `check` sees the files before the recovery. Returns the
    /// result of `work`, and warnings for the user.
    pub(super) async fn run<T>(
        &self,
        check: impl Fn() -> anyhow::Result<()>,
        work: impl AsyncFn(&Settings) -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Vec<String>)> {
        let Recovery {
            address,
            found,
            data_dir,
            ..
        } = *self;
        let not_reached =
            |reason: String| anyhow!("{} was not reached: {reason}", found.restore.target);
        let scratch = ScratchServer::prepare(self.work_dir, data_dir, self.settings)?;
        let spaces = self.work_dir.join("tablespaces");
        let own = WorkDirectory::of(&self.settings.data_dir);
        let mut restore = found.restore.clone();
        loop {
            program::create_directory(data_dir)?;
            let timeline = [CURRENT_TIMELINE_OPTION];
            program::restore_beside(address, &found.backup, data_dir, &spaces, &timeline).await?;
            check()?;
            clean_auto_conf(&scratch.settings)?;
            tokio::fs::write(data_dir.join("recovery.signal"), "").await?;
            let recovery = restoring::recovery(
                &restore,
                gate::without(&found.barred, &address.restore_command_at(data_dir)),
                None,
            );
            let recovery = recovery
                .iter()
                .map(|(name, value)| format!("{name}={value}"));
            let options: Vec<String> = recovery.chain(self.options.iter().cloned()).collect();
            let mut server = std::pin::pin!(scratch.run(&options));
            let using = async {
                scratch.recovered().await.map_err(not_reached)?;
                let warnings = half_dropped::find(&scratch.settings).await?;
                if !warnings.is_empty()
                    && restore == found.restore
                    && let Some(earlier) = half_dropped::before_the_drop(
                        (address, &own),
                        &scratch.settings,
                        &found.backup,
                        &restore,
                    )
                    .await?
                {
                    return Ok(Err(earlier));
                }
                if let (Target::End, Some(newest)) = (&restore.target, &found.newest) {
                    let reached = end_of_archive::check(&scratch.settings, newest).await;
                    reached.map_err(|error| not_reached(causes::line(&error)))?;
                }
                anyhow::Ok(Ok((
                    work(&scratch.settings).await?,
                    [&found.warnings[..], &warnings].concat(),
                )))
            };
            let used = tokio::select! {
                ended = &mut server => return Err(not_reached(scratch::exit_reason(&ended?))),
                used = using => used?,
            };
            if let pidfile::Found::Postmaster(server) = pidfile::find(&scratch.settings) {
                server.signal(rustix::process::Signal::INT)?;
            }
            let ended = server.await?;
            if !ended.status.success() || directory::is_standby(data_dir) {
                return Err(not_reached(scratch::exit_reason(&ended)));
            }
            restore = match used {
                Ok(done) => return Ok(done),
                Err(earlier) => earlier,
            };
            for used in [data_dir.to_owned(), spaces.clone()] {
                spawn_blocking(move || directory::remove(&used, Removal::Scratch)).await??;
            }
        }
    }
}
