//! Starts a postmaster, but never while another one or its leftover processes are running.

use std::fs;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use crate::Settings;
use crate::process::binaries::{self, ChildKind};
use crate::process::pidfile::{self, Found};
use crate::process::{Postmaster, Process, survivors};

/// Why no postmaster was started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A postmaster is already running on this data directory.
    #[error("PostgreSQL is already running on this data directory (pid {})", .0.pid())]
    AlreadyRunning(Postmaster),
    /// A single-user server holds the data directory.
    #[error("a single-user PostgreSQL (pid {0}) holds the data directory; wait for it or end it")]
    SingleUser(i32),
    /// Processes of an earlier postmaster are still there.
    #[error("{} processes of an earlier postmaster still run in the data directory", .0.len())]
    Survivors(Vec<Process>),
    /// The program could not be started.
    #[error("cannot start {program}: {source}; check postgresql.bin_dir")]
    Unstartable { program: PathBuf, source: io::Error },
}

/// Where a server's log goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// To standard error, like the agent's log.
    StandardError,
    /// To the agent's standard output. Tools that wait for a database use this to distinguish the server that runs the initialisation scripts from
    /// the one that serves clients.
    StandardOutput,
}

/// Starts a postmaster with `postgres -D <data_dir> --config-file=<…>` and `arguments` (`--name=value`, spec/configuration.md §5.1). Returns as soon
/// as the process exists. The module `ready` reports when it accepts connections.
///
/// If the agent is protected from the kernel's OOM killer, the postmaster inherits the protection, and the backends are configured to drop it.
///
/// # Errors
/// [`StartError`] if the data directory is in use or the program cannot be started.
pub fn start(
    settings: &Settings,
    arguments: &[String],
    output: Output,
) -> Result<Postmaster, StartError> {
    start_logging_to(settings, arguments, output, None)
}

/// Like [`start`]. With `tap`, the log is written there ([`super::start_log`]).
pub fn start_logging_to(
    settings: &Settings,
    arguments: &[String],
    output: Output,
    tap: Option<BorrowedFd<'_>>,
) -> Result<Postmaster, StartError> {
    let found = pidfile::find(settings);
    let excuse = pidfile::stale_lock_override(&found);
    match found {
        Found::Postmaster(running) => return Err(StartError::AlreadyRunning(running)),
        Found::SingleUser(pid) => return Err(StartError::SingleUser(pid)),
        Found::Stale { .. } | Found::None => {}
    }
    let survivors = survivors(settings);
    if !survivors.is_empty() {
        return Err(StartError::Survivors(survivors));
    }

    let program = settings.program("postgres");
    pidfile::remove_blank_locks(settings).map_err(|source| StartError::Unstartable {
        program: program.clone(),
        source,
    })?;
    let mut command = binaries::command(&program, ChildKind::Server).into_std();
    command
        .arg("-D")
        .arg(&settings.data_dir)
        .arg(format!(
            "--config-file={}",
            settings.config_file().display()
        ))
        .args(arguments)
        .envs(excuse)
        // As pg_ctl does, for the commands that the server runs.
        .env("PGDATA", &settings.data_dir)
        .process_group(0);
    let stdout = io::stdout();
    if let Some(log) = tap.or((output == Output::StandardOutput).then(|| stdout.as_fd())) {
        let output = log.try_clone_to_owned();
        command.stderr(output.map_err(|source| StartError::Unstartable {
            program: program.clone(),
            source,
        })?);
    }
    let protected = fs::read_to_string("/proc/self/oom_score_adj")
        .is_ok_and(|text| text.trim().parse::<i32>().is_ok_and(|score| score < 0));
    if protected {
        command.env("PG_OOM_ADJUST_FILE", "/proc/self/oom_score_adj");
        command.env("PG_OOM_ADJUST_VALUE", "0");
    }

    let failed = |source| StartError::Unstartable {
        program: program.clone(),
        source,
    };
    let child = command.spawn().map_err(failed)?;
    // The child is not reaped before this handle exists, so its PID cannot have been reused.
    let pid = i32::try_from(child.id()).map_err(|e| failed(io::Error::other(e)))?;
    super::priority::apply(pid);
    match Process::open(pid).map_err(failed)? {
        Some(postmaster) => {
            tracing::info!(pid, "postmaster started");
            Ok(postmaster.collecting())
        }
        None => Err(failed(io::Error::other(
            "it exited immediately; see its log output",
        ))),
    }
}

/// The settings that the server's last start had on its command line.
pub(crate) fn last_start(data_dir: &Path) -> Vec<(String, String)> {
    parse_options(&fs::read_to_string(data_dir.join("postmaster.opts")).unwrap_or_default())
}

/// `postmaster.opts` is `program "-D" "dir" "--name=value" …`.
fn parse_options(text: &str) -> Vec<(String, String)> {
    let line = text.lines().next().unwrap_or_default();
    line.split(" \"")
        .skip(1)
        .filter_map(|argument| {
            let argument = argument.strip_suffix('"').unwrap_or(argument);
            let (name, value) = argument.strip_prefix("--")?.split_once('=')?;
            Some((name.replace('-', "_"), value.to_owned()))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_the_last_start() {
        let text = "/usr/lib/postgresql/15/bin/postgres \"-D\" \"/data\" \"--config-file=/data/postgresql.conf\" \"--cluster_name=a \\\"b\" \"--port=5432\"\n";
        let expected = [
            ("config_file", "/data/postgresql.conf"),
            ("cluster_name", "a \\\"b"),
            ("port", "5432"),
        ];
        let expected: Vec<_> = expected
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect();
        assert_eq!(parse_options(text), expected);
    }
}
