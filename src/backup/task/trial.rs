//! Trial restores. The last backup is restored beside the data directory, started without any network, read in full, and removed. Only that proves
//! that the backup is usable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytesize::ByteSize;
use howdah_config::Backup;
use howdah_core::types::SystemId;
use howdah_postgres::process::binaries::{self, ToolError};
use howdah_postgres::server::needs::Needs;
use howdah_postgres::sql::{SqlError, Target};
use howdah_postgres::{Settings, directory};
use howdah_support::causes::PRINTED;
use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;
use howdah_view::backups::inventory::BackupInfo;

use crate::options::{Address, WorkDirectory};
use crate::pgbackrest::{self, ProgramError};
use crate::restore::scratch::{self, RestoredServer};

const DATABASES_QUERY: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn";
const DISABLE_EVENT_TRIGGERS: &str = "UPDATE pg_catalog.pg_event_trigger SET evtenabled = 'D'";

/// Why a backup could not be restored or read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrialError {
    /// There is too little free space, so nothing was tried.
    #[error(
        "there is no room for a second copy beside the data: {free} are free, and it needs {needed}"
    )]
    NoRoom { free: ByteSize, needed: ByteSize },
    /// The trial's directory cannot be created or removed.
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// pgBackRest could not restore the backup.
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// PostgreSQL does not start on the restored files.
    #[error("PostgreSQL does not run on the restored data: {0}")]
    Server(String),
    /// Some of the restored data cannot be read.
    #[error("the restored data is damaged: {0}")]
    Damaged(String),
    /// A program could not be run.
    #[error(transparent)]
    Tool(#[from] ToolError),
}

impl TrialError {
    /// Whether the error shows a problem with the backup rather than with this member.
    pub(crate) fn is_about_backup(&self) -> bool {
        match self {
            TrialError::Program(_) | TrialError::Server(_) | TrialError::Damaged(_) => true,
            TrialError::NoRoom { .. } | TrialError::File { .. } | TrialError::Tool(_) => false,
        }
    }
}

/// The directory in which a trial restore is made.
fn place(settings: &Settings) -> PathBuf {
    WorkDirectory::of(&settings.data_dir).dir().join("trial")
}

/// Removes the trial's directory, including what a cancelled trial has left.
pub(crate) async fn clear(settings: &Settings) -> Result<(), TrialError> {
    let path = place(settings);
    let removed = spawn_blocking_with(&path, |path| {
        directory::remove(path, directory::Removal::Scratch).map_err(|error| error.source)
    });
    let removed = removed.await;
    removed.map_err(|source| TrialError::File { path, source })
}

/// Restores a backup and reads everything in it.
///
/// # Errors
/// Fails if there is no room for the copy, if the backup cannot be restored, started or read, or if the copy cannot be removed.
pub(crate) async fn run(
    address: &Address,
    settings: &Settings,
    made: &BackupInfo,
) -> Result<(), TrialError> {
    clear(settings).await?;
    let dir = place(settings);
    let work_dir = dir.parent().unwrap_or(&dir).to_owned();
    let free = spawn_blocking_with(&work_dir, |it| directory::free_space(it)).await;
    let free = free.unwrap_or_default();
    // Require twice the backup's size, so that half remains for the live data.
    let needed = made.size * 2 + (64 << 20);
    if free < needed {
        let (free, needed) = (ByteSize(free), ByteSize(needed));
        return Err(TrialError::NoRoom { free, needed });
    }
    let done = restore_and_read(address, settings, made, &dir).await;
    let cleared = clear(settings).await;
    done.and(cleared)
}

async fn restore_and_read(
    address: &Address,
    settings: &Settings,
    made: &BackupInfo,
    dir: &Path,
) -> Result<(), TrialError> {
    let data_dir = dir.join("data");
    let prepared = pgbackrest::create_directory(&data_dir)
        .and_then(|()| RestoredServer::prepare(dir, &data_dir, settings));
    let scratch = prepared.map_err(|source| TrialError::File {
        path: dir.to_owned(),
        source,
    })?;
    let recovery = ["--type=immediate", "--target-action=promote"];
    let spaces = dir.join("tablespaces");
    pgbackrest::restore_beside(address, made, &data_dir, &spaces, &recovery).await?;
    let mut options = vec!["archive_mode=off", "fsync=off"];
    // A restore may have branched off this timeline before the backup. Before PostgreSQL 12, `current` is the default and this is not a server
    // setting.
    if directory::major_version(&data_dir).is_some_and(|major| major.at_least(12)) {
        options.push("recovery_target_timeline=current");
    }
    let mut options: Vec<String> = options.into_iter().map(str::to_owned).collect();
    // A dump needs as many locks as there are tables.
    options.extend(Needs::recorded(&scratch.settings).await.beyond(&[]));
    let mut server = scratch.start(&options);
    let reading = async {
        scratch.recovered().await.map_err(TrialError::Server)?;
        let failed = |error: SqlError| TrialError::Server(error.to_string());
        let unlocked = scratch::roll_back_prepared(&scratch.settings).await;
        unlocked.map_err(failed)?;
        silence_triggers(&scratch.settings).await.map_err(failed)?;
        read(&scratch.settings).await
    };
    // Whichever finishes first, the server is killed when this function returns.
    match server.during(reading).await {
        Ok(done) => done,
        Err(exit) => Err(TrialError::Server(scratch::exit_reason(&exit?))),
    }
}

/// Disables event triggers. Installing the extension for the check would fire them, and their actions are meant for the original. From PostgreSQL 17
/// on, the setting `event_triggers` does this instead.
async fn silence_triggers(settings: &Settings) -> Result<(), SqlError> {
    let target = Target::local(settings);
    let session = target.connect().await?;
    if session.version().await?.at_least(17) {
        return Ok(());
    }
    for row in session.query(DATABASES_QUERY, &[]).await? {
        let inside = target.clone().database(row.get(0)).connect().await?;
        inside.execute(DISABLE_EVENT_TRIGGERS).await?;
    }
    Ok(())
}

/// Reads every table. With `pg_amcheck` (PostgreSQL 14 and later), checks the indexes as well.
async fn read(settings: &Settings) -> Result<(), TrialError> {
    let has_amcheck = settings.program("pg_amcheck").exists();
    let (tool, options): (&str, &[&str]) = match has_amcheck {
        true => ("pg_amcheck", &["--all", "--install-missing"]),
        false => ("pg_dumpall", &["--file=/dev/null"]),
    };
    let sockets = settings.unix_socket_directories.iter().flatten().next();
    let sockets = sockets.map_or("", String::as_str);
    let mut command = settings.tool(tool);
    command
        .args(options)
        .arg(format!("--host={sockets}"))
        .arg(format!("--port={}", settings.port))
        .env("PGOPTIONS", settings.program_options(&[]));
    if let Some(user) = &settings.superuser.username {
        command.arg(format!("--username={user}"));
    }
    let output = binaries::run(command).await?;
    if output.status.success() {
        return Ok(());
    }
    let printed = format!("{}\n{}", output.stdout.trim(), output.stderr.trim());
    let first: Vec<&str> = printed
        .lines()
        .map(str::trim)
        .filter(|it| !it.is_empty())
        .take(4)
        .collect();
    Err(TrialError::Damaged(format!(
        "{tool} failed{PRINTED}{}",
        first.join("; ")
    )))
}

/// Has a new cluster try its first backup at once, if that is its default.
pub(super) fn at_once_if_new(backup: Arc<Backup>, data: Option<&SystemId>) -> Arc<Backup> {
    const WEEK_SECONDS: i64 = 7 * 24 * 3600;

    // The upper half of a system identifier is the time of initdb.
    let created = data.and_then(|it| i64::try_from(it.as_str().parse::<u64>().ok()? >> 32).ok());
    match backup.tries_if_new
        && created.is_some_and(|at| clock::wall().0 / 1000 - at < WEEK_SECONDS)
    {
        true => Arc::new(Backup {
            trial_at_once: true,
            ..(*backup).clone()
        }),
        false => backup,
    }
}
