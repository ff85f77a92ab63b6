//! Runs pg_rewind on a node whose history has diverged from the leader's (spec/postgres-management.md §10.5).
//!
//! This module does not choose between rewinding and a new clone, and does not stop or start the server.

pub mod discarded;
pub(crate) mod own_wal;
mod replay;

use std::path::{Path, PathBuf};
use std::pin::Pin;

use howdah_core::ha::observation::Damage;
use howdah_core::secret::Secret;
use howdah_core::types::PgVersion;
use serde_json::Value;
use tokio::process::Command;

use self::own_wal::OwnWal;
use super::client::secrets_for_tool;
use super::files::conninfo::{Conninfo, Upstream};
use super::sql::{SqlError, Target};
use super::{Settings, control};
use crate::creation::clone::Progress;
use crate::directory::{self, membership, unusable};
use crate::files::options::{self, FORBIDDEN_REWIND, OptionProblem};
use crate::files::write::{FileError, write_member_passwords};
use crate::process::binaries::{self, ToolError, ToolOutput};
use crate::process::output::in_message;
use crate::sql::session_settings;
use crate::wal::archive;

/// Makes sure that the source's control file has its current timeline (§10.5). pg_rewind reads the timeline there, and a newly promoted primary
/// writes it only with its next checkpoint. With superuser credentials, this runs a checkpoint. A rewind user can only check, so the result is
/// `false` until the source has made one.
///
/// # Errors
/// The source could not be queried, is in recovery, or has another cluster's data.
pub async fn source_is_ready(
    settings: &Settings,
    version: PgVersion,
    source: &Upstream,
) -> Result<bool, SqlError> {
    let credentials = settings.rewind_credentials(version);
    let session = Target::remote(source, &settings.database, credentials)
        .of_system(control::system_id(settings).await)
        .writable()
        .statement_limit(None)
        .connect()
        .await?;
    if *credentials == settings.superuser {
        session.checkpoint(version).await?;
        return Ok(true);
    }
    let statement = "SELECT (SELECT timeline_id FROM pg_catalog.pg_control_checkpoint()) = \
                     ('x' || pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8))::bit(32)::int";
    let rows = session.simple(statement).await?;
    Ok(rows.first().is_some_and(|row| {
        row.first()
            .is_some_and(|value| value.as_deref() == Some("t"))
    }))
}

#[derive(Debug, Clone)]
pub struct RewindRequest<'a> {
    pub settings: &'a Settings,
    /// The data directory's major version.
    pub version: PgVersion,
    /// The leader, with the rewind credentials, without a password.
    pub source: &'a Conninfo,
    /// Lines for the password file.
    pub passwords: Option<&'a Secret>,
    /// `postgresql.rewind`, parsed.
    pub options: &'a [String],
    /// The effective `restore_command`.
    pub restore_command: Option<&'a str>,
}

/// Why a rewind did not succeed. After [`RewindError::Failed`] the directory may be unusable.
#[derive(Debug, thiserror::Error)]
pub enum RewindError {
    /// pg_rewind reported an error.
    #[error("pg_rewind of {} failed: {output}", data_dir.display())]
    Failed {
        data_dir: PathBuf,
        /// The last lines of pg_rewind's output.
        output: String,
        obstacle: Obstacle,
        /// pg_rewind may have changed files, so no server may start there ([`unusable`]).
        may_have_changed_files: bool,
    },
    /// The source has another cluster's data. The directory is unchanged.
    #[error("no rewind of {}: another cluster's server has the address of the source", data_dir.display())]
    OtherSystem { data_dir: PathBuf },
    /// pg_rewind found no WAL beyond the fork. The directory is unchanged, and has diverged nonetheless.
    #[error("pg_rewind finds nothing to undo in {}, although its history is not the source's", data_dir.display())]
    NothingFound { data_dir: PathBuf },
    /// There is not enough space for what pg_rewind would copy. The directory is unchanged.
    #[error("no room for pg_rewind: it needs {needed_mb} MB and {free_mb} MB are free in {}", data_dir.display())]
    NoRoom {
        data_dir: PathBuf,
        /// The space for what pg_rewind would copy, plus a margin for the server's start afterwards.
        needed_mb: u64,
        free_mb: u64,
    },
    /// pg_rewind could not be started, or was cancelled.
    #[error(transparent)]
    NotRun(#[from] ToolError),
    /// A file could not be written.
    #[error(transparent)]
    File(#[from] FileError),
}

/// Whether a later attempt can get past what has made pg_rewind fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// It needs WAL that is invalid, or that is not here while there is no archive.
    WalIsGone,
    /// The archive has not supplied that WAL. A `restore_command` does not say whether it ever will.
    WalIsNotSupplied,
    Other,
}

/// Options of `postgresql.rewind`, and the items that were left out.
#[must_use]
pub fn options(section: &Value) -> (Vec<String>, Vec<OptionProblem>) {
    options::parse("pg_rewind", section, &FORBIDDEN_REWIND)
}

/// Runs pg_rewind on the stopped server's directory (§10.5). The directory is marked until pg_rewind has succeeded, or has failed without changing
/// anything.
///
/// # Errors
/// There is not enough space, a file cannot be written, or pg_rewind fails or is cancelled. See [`RewindError`] for the state of the directory.
pub async fn run(
    request: &RewindRequest<'_>,
    cancelled: impl Future<Output = ()>,
) -> Result<(), RewindError> {
    run_reporting(request, &Progress::default(), cancelled).await
}

/// Like [`run`], and keeps `progress` up to date.
pub(crate) async fn run_reporting(
    request: &RewindRequest<'_>,
    progress: &Progress,
    cancelled: impl Future<Output = ()>,
) -> Result<(), RewindError> {
    let settings = request.settings;
    let record = membership::read(&settings.data_dir);
    if let Some(passwords) = request.passwords {
        write_member_passwords(settings, passwords.expose())?;
    }
    let mut cancelled = std::pin::pin!(cancelled);
    check_free_space(request, cancelled.as_mut()).await?;
    let before = own_wal::history(settings, request.version).await;
    let own_wal = OwnWal::keep(settings, request.version).await;
    unusable::mark(&settings.data_dir, Damage::HalfRewound)?;
    let mut result = rewind(request, progress, cancelled).await;
    if let (Ok(()), Some(own_wal)) = (&result, own_wal) {
        own_wal.put_back(settings, request.version).await;
    }
    if result.is_ok() {
        membership::pass_on(record.as_deref(), &settings.data_dir)?;
        directory::syncing::sync_all(settings).await?;
    }
    if let (Ok(()), Some(before)) = (&result, before)
        && let Some(segment) = replay::lost_segment(request, &before).await
    {
        result = Err(RewindError::Failed {
            data_dir: settings.data_dir.clone(),
            output: format!(
                "the rewound server needs the WAL segment {segment}, which neither the source nor an archive has"
            ),
            obstacle: Obstacle::WalIsGone,
            may_have_changed_files: true,
        });
    }
    let may_have_changed_files = match &result {
        Err(RewindError::Failed {
            may_have_changed_files,
            ..
        }) => *may_have_changed_files,
        Err(RewindError::NotRun(ToolError::Cancelled { .. })) => true,
        Ok(())
        | Err(
            RewindError::NotRun(_)
            | RewindError::OtherSystem { .. }
            | RewindError::NoRoom { .. }
            | RewindError::NothingFound { .. }
            | RewindError::File(_),
        ) => false,
    };
    if !may_have_changed_files {
        unusable::clear(&settings.data_dir)?;
    }
    result
}

/// Runs pg_rewind. WAL that is missing locally is fetched with `restore_command`, by pg_rewind itself where it can (PostgreSQL 13 and later), and
/// otherwise by this function.
async fn rewind(
    request: &RewindRequest<'_>,
    progress: &Progress,
    mut cancelled: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), RewindError> {
    let RewindRequest {
        settings, version, ..
    } = *request;
    let restores_itself = arguments(request)
        .iter()
        .any(|a| a == "--restore-target-wal");
    let mut fetched: Option<String> = None;
    loop {
        let mut command = command(request);
        command.arg("--progress");
        command.args(version.at_least(12).then_some("--no-sync"));
        let note = |printed: &[u8]| {
            if let Some((done, total)) = String::from_utf8_lossy(printed)
                .lines()
                .rev()
                .find_map(copied)
            {
                progress.set(done, total);
            }
        };
        let mut output = binaries::run_watching(command, note, cancelled.as_mut()).await?;
        for text in [&mut output.stdout, &mut output.stderr] {
            *text = text
                .split_inclusive(['\n', '\r'])
                .filter(|line| copied(line).is_none())
                .collect();
        }
        tracing::info!(status = %output.status, stdout = in_message(&output.stdout), stderr = in_message(&output.stderr), "pg_rewind");
        if output.status.success() {
            // PostgreSQL 9.5 to 11 print this to standard output.
            if [&output.stdout, &output.stderr]
                .iter()
                .any(|text| text.to_lowercase().contains("no rewind required"))
            {
                let data_dir = settings.data_dir.clone();
                return Err(RewindError::NothingFound { data_dir });
            }
            break;
        }
        // This is pg_rewind's first check, before it changes anything.
        let foreign = "source and target clusters are from different systems";
        if output.stderr.contains(foreign) || output.stdout.contains(foreign) {
            let data_dir = settings.data_dir.clone();
            return Err(RewindError::OtherSystem { data_dir });
        }
        let missing = missing_segment(&output.stderr).or_else(|| missing_segment(&output.stdout));
        let restore = request
            .restore_command
            .filter(|command| !command.is_empty());
        let is_invalid =
            has_met_invalid_record(&output.stderr) || has_met_invalid_record(&output.stdout);
        let obstacle = if is_invalid || missing.is_some() && restore.is_none() {
            Obstacle::WalIsGone
        } else if missing.is_some() || output.stderr.contains("could not restore file") {
            Obstacle::WalIsNotSupplied
        } else {
            Obstacle::Other
        };
        let restore = restore.filter(|_| !restores_itself);
        // If one segment is missing twice, fetching it did not help.
        if let (Some(segment), Some(restore)) = (missing, restore)
            && fetched.as_ref() != Some(&segment)
        {
            let path = archive::wal_dir(settings, version).join(&segment);
            let cancelled = cancelled.as_mut();
            let found = archive::fetch(settings, restore, &segment, &path, cancelled).await?;
            tracing::info!(segment, found, "Fetching WAL for pg_rewind");
            if found {
                fetched = Some(segment);
                continue;
            }
        }
        let may_have_changed_files = may_have_written(&output);
        let text = if output.stderr.trim().is_empty() {
            output.stdout
        } else {
            output.stderr
        };
        return Err(RewindError::Failed {
            data_dir: settings.data_dir.clone(),
            output: in_message(&last_lines(&text, 5)),
            obstacle,
            may_have_changed_files,
        });
    }
    if !version.at_least(11) {
        // Slots copied from the source would hold back WAL on this node.
        let slots = settings.data_dir.join("pg_replslot");
        directory::remove(&slots, directory::Removal::SlotsOfRewindSource)?;
    }
    Ok(())
}

/// Whether pg_rewind has read the local WAL and found no valid record where it needs one. It gives a reason after the position only in that case,
/// and not if a file could not be read.
///
/// That happens when it looks on the wrong timeline: one that a restore has not reached, or the one before a promotion that ended without a
/// checkpoint.
fn has_met_invalid_record(printed: &str) -> bool {
    (printed.lines())
        .filter_map(|line| line.split_once(" WAL record at "))
        .any(|(_, rest)| rest.contains(": "))
}

/// The bytes done and their total in a line such as ` 4096/81920 kB (5%) copied`.
fn copied(line: &str) -> Option<(u64, u64)> {
    let (amounts, _) = line.split_once(" kB (")?;
    let (done, total) = amounts.rsplit(' ').next()?.split_once('/')?;
    let bytes = |text: &str| text.parse::<u64>().ok()?.checked_mul(1024);
    bytes(done).zip(bytes(total))
}

/// Whether pg_rewind may have changed files before it failed. It first prints the checkpoint from which it rewinds, then reads the local WAL from
/// there, and only then writes.
fn may_have_written(output: &ToolOutput) -> bool {
    let printed = |text: &str| output.stderr.contains(text) || output.stdout.contains(text);
    let reading = [
        "could not read WAL record",
        "could not find previous WAL record",
        "could not restore file",
    ];
    // If pg_rewind was killed, its last output may be lost.
    output.status.code().is_none()
        || (printed("rewinding from last common checkpoint") && !reading.into_iter().any(printed))
}

fn command(request: &RewindRequest<'_>) -> Command {
    let mut command = request.settings.tool("pg_rewind");
    command
        .args(arguments(request))
        .envs(secrets_for_tool(
            &request.settings.pgpass,
            request.settings.rewind_credentials(request.version),
        ))
        .env("PGOPTIONS", session_settings::options(&[]));
    command
}

/// With this much free space, the dry run is skipped.
const SKIP_DRY_RUN_FREE_MB: u64 = 1024;
/// The margin for the server's start after the rewind, which writes WAL before anything else.
const FREE_SPACE_MARGIN_MB: u64 = 64;

/// Checks with a dry run that the rewind fits, if little space is free. A rewind that runs out of space leaves a directory that can be neither
/// started nor rewound.
async fn check_free_space(
    request: &RewindRequest<'_>,
    cancelled: impl Future<Output = ()>,
) -> Result<(), RewindError> {
    let data_dir = &request.settings.data_dir;
    let Ok(free) = directory::free_space(data_dir) else {
        return Ok(());
    };
    let free_mb = free / (1024 * 1024);
    if free_mb >= SKIP_DRY_RUN_FREE_MB {
        return Ok(());
    }
    match space_needed(request, cancelled).await? {
        Some(needed_mb) if needed_mb > free_mb => Err(RewindError::NoRoom {
            data_dir: data_dir.clone(),
            needed_mb,
            free_mb,
        }),
        Some(_) | None => Ok(()),
    }
}

/// The free megabytes that [`run`] requires: the growth of the directory, plus a margin for the start afterwards. Returns `None` if the dry run
/// failed. The real rewind will then report why.
///
/// # Errors
/// pg_rewind could not be started, or was cancelled.
pub async fn space_needed(
    request: &RewindRequest<'_>,
    cancelled: impl Future<Output = ()>,
) -> Result<Option<u64>, ToolError> {
    let mut command = command(request);
    command.args(["--dry-run", "--progress", "--debug"]);
    let output = binaries::run_until(command, cancelled).await?;
    let growth = [output.stderr, output.stdout]
        .iter()
        .find_map(|printed| growth(printed, &request.settings.data_dir));
    Ok(growth.map(|bytes| bytes.div_ceil(1024 * 1024) + FREE_SPACE_MARGIN_MB))
}

/// The growth of the directory in bytes, from the output of a dry run. It is the amount in
/// `pg_rewind: need to copy 52 MB (total source directory size is 70 MB)`, less the listed WAL segments that already exist here with the same size
/// (`pg_rewind: pg_wal/000000010000000000000003 (COPY)`). pg_rewind truncates each of those just before it fetches it.
fn growth(printed: &str, data_dir: &Path) -> Option<u64> {
    let (_, after) = printed.split_once("need to copy ")?;
    let megabytes: u64 = after.split_once(" MB")?.0.trim().parse().ok()?;
    let overwritten: u64 = printed
        .lines()
        .filter_map(|line| {
            let path = line.strip_suffix(" (COPY)")?.rsplit(": ").next()?;
            let segment = path
                .strip_prefix("pg_wal/")
                .or_else(|| path.strip_prefix("pg_xlog/"))?;
            archive::is_segment(segment).then_some(path)
        })
        .map(|path| std::fs::metadata(data_dir.join(path)).map_or(0, |file| file.len()))
        .sum();
    Some((megabytes * 1024 * 1024).saturating_sub(overwritten))
}

fn arguments(request: &RewindRequest<'_>) -> Vec<String> {
    let RewindRequest {
        settings, version, ..
    } = *request;
    let apart = settings.config_dir != settings.data_dir;
    let mut arguments = Vec::new();
    let has_restore = request
        .restore_command
        .is_some_and(|command| !command.is_empty());
    if has_restore && (version.at_least(15) || (version.at_least(13) && !apart)) {
        arguments.push("--restore-target-wal".to_owned());
    }
    // Also without a restore command: on an unclean directory pg_rewind starts a single-user server, which reads the file.
    if version.at_least(15) && apart {
        arguments.push(format!(
            "--config-file={}",
            settings.config_file().display()
        ));
    }
    arguments.extend(["-D".to_owned(), settings.data_dir.display().to_string()]);
    let source = request.source.with_tcp_timeouts(version).for_command_line();
    arguments.push(format!("--source-server={source}"));
    arguments.extend(request.options.iter().cloned());
    arguments
}

fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.trim().lines().collect();
    lines[lines.len().saturating_sub(count)..].join("; ")
}

/// The segment that pg_rewind could not open: `could not open file "…/pg_wal/<24 hex>": …`.
fn missing_segment(output: &str) -> Option<String> {
    output
        .split("could not open file \"")
        .skip(1)
        .find_map(|after| {
            let (path, _) = after.split_once("\": ")?;
            let path = Path::new(path);
            let directory = path.parent()?.file_name()?.to_str()?;
            let name = path.file_name()?.to_str()?;
            ((directory == "pg_wal" || directory == "pg_xlog") && archive::is_segment(name))
                .then(|| name.to_owned())
        })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::files::write::tests::settings_in;

    #[test]
    fn a_dry_run_says_how_much_the_directory_grows() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("pg_wal")).unwrap();
        let segment = dir.path().join("pg_wal/000000010000000000000003");
        std::fs::write(segment, vec![0; 3 << 20]).unwrap();
        std::fs::write(dir.path().join("pg_wal/00000002.history"), "1").unwrap();
        let printed = "pg_rewind: reading source file list\n\
             pg_rewind: pg_wal/000000010000000000000003 (COPY)\n\
             pg_rewind: pg_wal/000000010000000000000004 (COPY)\n\
             pg_rewind: pg_wal/00000002.history (COPY)\n\
             pg_rewind: base/5/1259 (NONE)\n\
             pg_rewind: need to copy 52 MB (total source directory size is 70 MB)\n";
        assert_eq!(growth(printed, dir.path()), Some(49 << 20));
        assert_eq!(growth("pg_rewind: no rewind required", dir.path()), None);
    }

    #[test]
    fn progress_is_read_from_the_output() {
        assert_eq!(
            copied(" 4096/81920 kB (5%) copied\n"),
            Some((4 << 20, 80 << 20))
        );
        assert_eq!(
            copied("pg_rewind: need to copy 52 MB (total source directory size is 70 MB)"),
            None
        );
    }

    #[test]
    fn an_invalid_record_is_told_from_a_file_that_cannot_be_read() {
        for text in [
            "pg_rewind: error: could not read WAL record at 0/3000060: record with incorrect prev-link 0/3000000 at 0/3000060\n",
            "pg_rewind: error: could not find previous WAL record at 0/500B190: invalid record length at 0/500B190: wanted 24, got 0\n",
        ] {
            assert!(has_met_invalid_record(text), "{text}");
        }
        assert!(!has_met_invalid_record(
            "pg_rewind: error: could not read file \"/d/pg_wal/000000010000000000000005\": Input/output error\n\
             pg_rewind: error: could not find previous WAL record at 0/500B190\n"
        ));
    }

    #[test]
    fn the_missing_segment_is_found_in_the_output() {
        let text = "pg_rewind: servers diverged\npg_rewind: error: could not open file \"/d/pg_wal/00000001000000000000000A\": No such file\n";
        assert_eq!(
            missing_segment(text).as_deref(),
            Some("00000001000000000000000A")
        );
        assert_eq!(
            missing_segment("could not open file \"/d/base/1\": No such file"),
            None
        );
    }

    #[tokio::test]
    async fn a_directory_that_pg_rewind_has_left_half_done_is_marked() {
        let root = tempfile::tempdir().unwrap();
        let mut settings = settings_in(root.path());
        let programs = root.path().join("bin");
        fs::create_dir(&programs).unwrap();
        let program = programs.join("pg_rewind");
        std::os::unix::fs::symlink("/bin/true", programs.join("initdb")).unwrap();
        settings.bin_dir = Some(programs);
        let mark = settings.data_dir.join("PG_VERSION");
        fs::write(&mark, "15\n").unwrap();
        let begun = "echo 'pg_rewind: rewinding from last common checkpoint at 0/2000060 on timeline 1' >&2";
        let unread = "echo 'pg_rewind: error: could not read WAL record at 0/3000000' >&2";
        let cases = [
            ("exit 0".to_owned(), false),
            ("echo 'pg_rewind: no rewind required' >&2".to_owned(), false),
            ("echo 'no connection' >&2; exit 1".to_owned(), false),
            (format!("{begun}; {unread}; exit 1"), false),
            (format!("{begun}; echo 'connection lost' >&2; exit 1"), true),
            ("kill -9 $$".to_owned(), true),
        ];
        for (ends, may_have_changed_files) in cases {
            // The script checks that the marker exists before anything is changed.
            let mark = mark.display();
            let script =
                format!("#!/bin/sh\ngrep -q unusable {mark} || {{ {begun}; exit 1; }}\n{ends}\n");
            fs::write(&program, script).unwrap();
            fs::set_permissions(
                &program,
                std::os::unix::fs::PermissionsExt::from_mode(0o755),
            )
            .unwrap();
            let request = RewindRequest {
                settings: &settings,
                version: PgVersion(150_000),
                source: &Conninfo::default(),
                passwords: None,
                options: &[],
                restore_command: None,
            };
            let result = run(&request, std::future::pending()).await;
            assert_eq!(result.is_ok(), ends == "exit 0", "{result:?}");
            let found = unusable::read(&settings.data_dir);
            assert_eq!(
                found.is_some(),
                may_have_changed_files,
                "{ends}: {result:?}"
            );
            unusable::clear(&settings.data_dir).unwrap();
        }
    }

    /// Cancelling a job drops its future in the same way.
    #[tokio::test]
    async fn a_rewind_that_is_dropped_leaves_its_mark_in_the_directory() {
        let root = tempfile::tempdir().unwrap();
        let mut settings = settings_in(root.path());
        fs::write(settings.data_dir.join("PG_VERSION"), "15\n").unwrap();
        settings.bin_dir = Some(root.path().to_owned());
        let (program, begun) = (root.path().join("pg_rewind"), root.path().join("begun"));
        let script = format!("#!/bin/sh\ntouch {}\nsleep 600\n", begun.display());
        fs::write(&program, script).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&program, mode).unwrap();
        let request = RewindRequest {
            settings: &settings,
            version: PgVersion(150_000),
            source: &Conninfo::default(),
            passwords: None,
            options: &[],
            restore_command: None,
        };
        let has_begun = async {
            while !begun.exists() {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            ended = run(&request, std::future::pending()) => panic!("{ended:?}"),
            begun = tokio::time::timeout(std::time::Duration::from_secs(20), has_begun) => begun.unwrap(),
        }
        assert!(unusable::read(&settings.data_dir).is_some());
    }

    #[test]
    fn a_rewind_that_would_change_nothing_cannot_be_configured() {
        let (options, problems) = options(&serde_json::json!(["dry-run", "debug"]));
        assert_eq!(options, ["--debug"]);
        assert_eq!(problems.len(), 1);
    }

    #[test]
    fn pg_rewinds_arguments_fit_the_version() {
        let root = tempfile::tempdir().unwrap();
        let mut settings = settings_in(root.path());
        let source = Conninfo::default().with("host", "a");
        let text = |settings: &Settings, version, restore_command| {
            arguments(&RewindRequest {
                settings,
                version: PgVersion(version),
                source: &source,
                passwords: None,
                options: &["--debug".into()],
                restore_command,
            })
            .join(" ")
            .replace(&root.path().display().to_string(), "")
            .replace(
                &source.with_tcp_timeouts(PgVersion(version)).to_string(),
                "SOURCE",
            )
        };
        assert_eq!(
            text(&settings, 150_000, None),
            "-D /data --source-server=SOURCE --debug"
        );
        assert_eq!(
            text(&settings, 130_000, Some("cp")),
            "--restore-target-wal -D /data --source-server=SOURCE --debug"
        );
        assert_eq!(
            text(&settings, 120_000, Some("cp")),
            "-D /data --source-server=SOURCE --debug"
        );
        let with_key = source.clone().with("sslpassword", "hidden");
        let arguments = arguments(&RewindRequest {
            settings: &settings,
            version: PgVersion(150_000),
            source: &with_key,
            passwords: None,
            options: &[],
            restore_command: None,
        });
        assert!(!arguments.concat().contains("hidden"), "{arguments:?}");
        settings.config_dir = root.path().join("conf");
        assert_eq!(
            text(&settings, 150_000, Some("cp")),
            "--restore-target-wal --config-file=/conf/postgresql.conf -D /data --source-server=SOURCE --debug"
        );
        assert_eq!(
            text(&settings, 130_000, Some("cp")),
            "-D /data --source-server=SOURCE --debug"
        );
    }
}
