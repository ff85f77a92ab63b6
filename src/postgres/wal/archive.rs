//! Accesses the WAL archive through the configured commands (spec/postgres-management.md §10.6).
//!
//! A running PostgreSQL runs these commands itself. This module archives what a stopped server has left, and fetches what is needed before a server
//! starts.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use howdah_core::types::PgVersion;
use tokio::process::Command;

use super::spool::Spool;
use crate::Settings;
use crate::files::write::FileError;
use crate::process::binaries::{self, ChildKind, ToolError};
use crate::process::output::in_message;

/// Why archiving could not be carried out.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The command could not be run, or was cancelled.
    #[error(transparent)]
    NotRun(#[from] ToolError),
    /// A file of ours could not be read or renamed.
    #[error(transparent)]
    File(#[from] FileError),
}

/// The WAL of a stopped server that still waits to be archived, oldest first (§10.6).
pub fn not_archived(settings: &Settings, version: PgVersion) -> Result<Vec<String>, FileError> {
    let wal = wal_dir(settings, version);
    let mut names = Spool::at(&wal)
        .waiting()
        .map_err(FileError::wrap("read", &wal))?;
    names.retain(|name| {
        is_segment(name.strip_suffix(".partial").unwrap_or(name)) && wal.join(name).exists()
    });
    Ok(names)
}

/// Archives a stopped server's pending WAL, so that a rewind does not lose it. Returns the names that could not be archived. `archive_command` is the
/// effective command of a server that has archiving on.
///
/// # Errors
/// Fails if the status directory cannot be read or updated, or if the command cannot be run or is cancelled.
pub async fn archive_ready(
    settings: &Settings,
    version: PgVersion,
    archive_command: &str,
    cancelled: impl Future<Output = ()>,
) -> Result<Vec<String>, ArchiveError> {
    let mut cancelled = std::pin::pin!(cancelled);
    let wal = wal_dir(settings, version);
    let names = not_archived(settings, version)?;
    let mut failed = Vec::new();
    for name in names {
        if !archive_one(settings, &wal, archive_command, &name, cancelled.as_mut()).await? {
            failed.push(name);
            continue;
        }
        (Spool::at(&wal).release(&name)).map_err(FileError::wrap("mark", &wal.join(name)))?;
    }
    Ok(failed)
}

/// The name under which a server's last, unfinished segment is archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastSegment {
    /// The segment's own name, because no server will write to it again.
    Whole,
    /// The name with `.partial`, as PostgreSQL does it. Another member may continue the segment, and an archive accepts each name only once.
    Partial,
}

/// Like [`archive_ready`], and also archives the unfinished segment `last`, which PostgreSQL itself would not yet. Returns the names that
/// the command refused.
pub async fn archive_until(
    settings: &Settings,
    version: PgVersion,
    archive_command: &str,
    (last, name): (&str, LastSegment),
    cancelled: impl Future<Output = ()>,
) -> Result<Vec<String>, ArchiveError> {
    let mut cancelled = std::pin::pin!(cancelled);
    let mut failed = archive_ready(settings, version, archive_command, cancelled.as_mut()).await?;
    let wal = wal_dir(settings, version);
    let is_done = Spool::at(&wal).is_archived(last);
    let tried = failed.iter().any(|name| name == last);
    if is_done || tried {
        return Ok(failed);
    }
    let archived = match name {
        LastSegment::Whole => last.to_owned(),
        LastSegment::Partial => format!("{last}.partial"),
    };
    let partial = wal.join(&archived);
    if name == LastSegment::Partial {
        // An earlier attempt may have left the link.
        let _ = fs::remove_file(&partial);
        fs::hard_link(wal.join(last), &partial).map_err(FileError::wrap("link", &partial))?;
    }
    let taken = archive_one(
        settings,
        &wal,
        archive_command,
        &archived,
        cancelled.as_mut(),
    )
    .await;
    if name == LastSegment::Partial {
        fs::remove_file(&partial).map_err(FileError::wrap("remove", &partial))?;
    }
    if !taken? {
        failed.push(archived);
    }
    Ok(failed)
}

/// Runs the archive command for one file, and returns whether it succeeded.
async fn archive_one(
    settings: &Settings,
    wal: &Path,
    archive_command: &str,
    name: &str,
    cancelled: impl Future<Output = ()>,
) -> Result<bool, ArchiveError> {
    let mut command = offering(settings, wal, archive_command, name);
    // Howdah's own command would wait for the agent's decision on a running server.
    command.env("HOWDAH_SERVER_STOPPED", "1");
    let output = binaries::run_until(command, cancelled).await?;
    let taken = output.status.success();
    if !taken {
        tracing::error!(file = name, status = %output.status, stderr = in_message(output.complaint()), "WAL could not be archived");
    }
    Ok(taken)
}

/// Runs the archive command for the file `name` in the directory `wal`.
///
/// # Errors
/// The command could not be run, or was cancelled.
pub async fn offer(
    settings: &Settings,
    wal: &Path,
    archive_command: &str,
    name: &str,
    cancelled: impl Future<Output = ()>,
) -> Result<binaries::ToolOutput, ToolError> {
    binaries::run_until(offering(settings, wal, archive_command, name), cancelled).await
}

fn offering(settings: &Settings, wal: &Path, archive_command: &str, name: &str) -> Command {
    let path = wal.join(name);
    // PostgreSQL gives a relative path, and a command may put a directory before it.
    let path = path.strip_prefix(&settings.data_dir).unwrap_or(&path);
    let line = substitute(archive_command, &path.display().to_string(), name, "");
    let mut command = shell(settings, &line);
    // pgBackRest's asynchronous mode takes only files that PostgreSQL has marked as ready.
    command.env("PGBACKREST_ARCHIVE_ASYNC", "n");
    command
}

/// Settings that say where a server's WAL goes.
const ARCHIVE_SETTINGS: [&str; 4] = [
    "archive_mode",
    "archive_command",
    "archive_library",
    "archive_cleanup_command",
];

/// Removes the archiving settings from a restored data directory. Otherwise this server would write into the original server's archive.
pub fn forget_commands(settings: &Settings) -> Result<(), FileError> {
    let base = &settings.config_base_name;
    let names = [
        "postgresql.auto.conf".to_owned(),
        format!("{base}.conf"),
        format!("{base}.base.conf"),
    ];
    for name in names {
        let path = settings.data_dir.join(name);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            text => text.map_err(FileError::wrap("read", &path))?,
        };
        let is_command = |line: &&str| {
            let name = line.trim_start().split([' ', '\t', '=']).next();
            name.is_some_and(|name| {
                ARCHIVE_SETTINGS
                    .iter()
                    .any(|it| it.eq_ignore_ascii_case(name))
            })
        };
        if text.lines().any(|line| is_command(&line)) {
            let left: String = (text.split_inclusive('\n'))
                .filter(|line| !is_command(line))
                .collect();
            crate::directory::disk::write(&path, &left)?;
        }
    }
    Ok(())
}

/// Fetches a file from the archive to `path`. Returns whether the archive supplied it.
///
/// # Errors
/// The command could not be run, or was cancelled.
pub async fn fetch(
    settings: &Settings,
    restore_command: &str,
    name: &str,
    path: &Path,
    cancelled: impl Future<Output = ()>,
) -> Result<bool, ToolError> {
    let first = "000000010000000000000001";
    let line = substitute(restore_command, &path.display().to_string(), name, first);
    let output = binaries::run_until(shell(settings, &line), cancelled).await?;
    Ok(output.status.success() && path.exists())
}

/// Whether a file is a whole WAL segment, by its name.
pub fn is_segment(name: &str) -> bool {
    name.len() == 24 && name.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Where a data directory has its WAL.
pub fn wal_dir(settings: &Settings, version: PgVersion) -> PathBuf {
    settings.data_dir.join(super::directory_name(version))
}

/// Runs a command of the configuration as PostgreSQL would: through the shell, in the data directory.
fn shell(settings: &Settings, command_line: &str) -> Command {
    let mut command = binaries::command("/bin/sh", ChildKind::Server);
    command
        .args(["-c", command_line])
        .current_dir(&settings.data_dir)
        .env("PGDATA", &settings.data_dir)
        .kill_on_drop(true);
    command
}

/// Replaces `%p`, `%f`, `%r` and `%%`.
fn substitute(template: &str, path: &str, name: &str, restart: &str) -> String {
    let mut result = String::new();
    let mut chars = template.chars();
    while let Some(c) = chars.next() {
        match (c, if c == '%' { chars.clone().next() } else { None }) {
            ('%', Some(kind @ ('p' | 'f' | 'r' | '%'))) => {
                chars.next();
                result.push_str(match kind {
                    'p' => path,
                    'f' => name,
                    'r' => restart,
                    _ => "%",
                });
            }
            _ => result.push(c),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::write::tests::settings_in;

    #[test]
    fn a_restored_server_forgets_the_archive_of_the_other() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let auto = settings.data_dir.join("postgresql.auto.conf");
        fs::write(
            &auto,
            "work_mem = '8MB'\nArchive_Command='cp %p /theirs'\n#archive_mode = on\n",
        )
        .unwrap();
        forget_commands(&settings).unwrap();
        assert_eq!(
            fs::read_to_string(auto).unwrap(),
            "work_mem = '8MB'\n#archive_mode = on\n"
        );
    }

    #[tokio::test]
    async fn waiting_wal_is_archived_through_the_shell() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let status = settings.data_dir.join("pg_wal/archive_status");
        fs::create_dir_all(&status).unwrap();
        let names = [
            "000000010000000000000002",
            "000000010000000000000001",
            "000000010000000000000003.partial",
        ];
        for name in names {
            fs::write(status.join(format!("{name}.ready")), "").unwrap();
            fs::write(settings.data_dir.join("pg_wal").join(name), name).unwrap();
        }
        fs::write(status.join("00000002.history.ready"), "").unwrap();
        let mark = |suffix| status.join(format!("{}.{suffix}", names[1]));
        fs::rename(mark("ready"), mark("inherited")).unwrap();
        let archive = root.path().join("archive");
        fs::create_dir(&archive).unwrap();
        let command = format!(
            "test %f != {} && cp %p {}/%f && echo 100%% > /dev/null",
            names[0],
            archive.display()
        );
        let failed = archive_ready(
            &settings,
            PgVersion(150_000),
            &command,
            std::future::pending(),
        )
        .await
        .unwrap();
        assert_eq!(failed, [names[0]]);
        assert_eq!(
            fs::read_to_string(archive.join(names[1])).unwrap(),
            names[1]
        );
        assert!(status.join(format!("{}.done", names[2])).exists());
        assert!(status.join(format!("{}.ready", names[0])).exists());

        let last = "000000010000000000000009";
        fs::write(status.parent().unwrap().join(last), last).unwrap();
        let failed = archive_until(
            &settings,
            PgVersion(150_000),
            &command,
            (last, LastSegment::Whole),
            std::future::pending(),
        )
        .await
        .unwrap();
        assert_eq!(failed, [names[0]]);
        assert_eq!(fs::read_to_string(archive.join(last)).unwrap(), last);

        // A server that may go on needs the name itself.
        let open = "00000001000000000000000A";
        let wal = status.parent().unwrap();
        fs::write(wal.join(open), open).unwrap();
        archive_until(
            &settings,
            PgVersion(150_000),
            &command,
            (open, LastSegment::Partial),
            std::future::pending(),
        )
        .await
        .unwrap();
        let partial = format!("{open}.partial");
        assert_eq!(fs::read_to_string(archive.join(&partial)).unwrap(), open);
        assert!(!archive.join(open).exists() && !wal.join(partial).exists());
    }
}
