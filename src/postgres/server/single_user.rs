//! Runs PostgreSQL in single-user mode. Crash recovery brings a crashed data directory to a clean shutdown, which pg_rewind needs (spec §10.2).
//!
//! The recovery never archives WAL, because the caller has already tried to archive what was left (§10.6). It never listens for connections.

use std::fs;
use std::io;
use std::path::Path;

use howdah_support::causes::PRINTED;

use crate::Settings;
use crate::directory::syncing;
use crate::process::binaries::{ToolError, run_until};
use crate::process::output::in_message;
use crate::process::pidfile;
use crate::process::start::last_start;
use crate::server::needs::Needs;

/// Why a run in single-user mode failed.
#[derive(Debug, thiserror::Error)]
pub enum SingleUserError {
    /// A file could not be removed.
    #[error("cannot prepare crash recovery: {0}")]
    Io(#[from] io::Error),
    /// The server could not be run, or was cancelled.
    #[error(transparent)]
    Tool(#[from] ToolError),
    /// The server failed.
    #[error(
        "PostgreSQL in single-user mode ended with {status}{}{output}",
        PRINTED
    )]
    Failed {
        status: std::process::ExitStatus,
        /// The server's standard output and standard error, shortened if long.
        output: String,
    },
}

/// Recovers a crashed data directory. If `cancelled` completes first, the attempt ends and the directory still needs recovery.
///
/// # Errors
/// [`SingleUserError`] if the directory cannot be prepared, or the server cannot be run, fails or is cancelled.
pub async fn recover(
    settings: &Settings,
    cancelled: impl Future<Output = ()>,
) -> Result<(), SingleUserError> {
    let data = &settings.data_dir;
    pidfile::remove_blank_locks(settings)?;
    for name in ["standby.signal", "recovery.signal", "recovery.conf"] {
        remove_if_there(&data.join(name))?;
    }

    let mut options = last_start(data);
    options.retain(|(name, _)| name != "archive_mode" && name != "archive_command");
    options.push(("archive_mode".to_owned(), "on".to_owned()));
    options.push(("archive_command".to_owned(), "false".to_owned()));
    options.extend(syncing::server_setting(data).map(|(name, value)| (name.into(), value.into())));
    options.sort();
    let argument = |(name, value)| format!("--{name}={value}");
    let mut arguments = options.into_iter().map(argument).collect();
    Needs::to_start(data).raise(settings, &mut arguments).await;

    let mut command = settings.tool("postgres");
    command.envs(pidfile::stale_lock_override(&pidfile::find(settings)));
    command.arg("--single").arg("-D").arg(data);
    for argument in arguments {
        command.arg("-c").arg(argument.trim_start_matches('-'));
    }
    command.arg("template1").current_dir(data);
    let output = run_until(command, cancelled).await?;
    if output.status.success() {
        return Ok(());
    }
    Err(SingleUserError::Failed {
        status: output.status,
        output: in_message(&format!("{}{}", output.stdout, output.stderr)),
    })
}

fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
