//! Finding PostgreSQL's programs and running the short-lived ones.
//!
//! [`command`] alone decides what a program inherits, and never leaves it the agent's settings. Passwords never appear on a command line
//! (spec §2.2). Nothing here interprets a program's output.

use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::{Child, Command};

pub use crate::config::env::ChildKind;
use crate::config::env::inherited;

use crate::postgres::Settings;
use crate::postgres::process::output::{Kept, in_message};
use crate::postgres::process::{self, Process};

/// How long a cancelled program may take to end by itself after SIGTERM (spec §15).
pub const CANCEL_GRACE: Duration = Duration::from_secs(10);

/// A command with what is left to it of this process's environment, and no standard input.
#[must_use]
pub fn command(program: impl AsRef<OsStr>, child_kind: ChildKind) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .envs(inherited(child_kind))
        .stdin(Stdio::null());
    command
}

/// Takes away what would lead a command of the user's elsewhere than the connection string and the password file that it is given.
pub(in crate::postgres) fn forget_server(command: &mut Command) {
    for name in ["PGHOST", "PGHOSTADDR", "PGSERVICE", "PGPASSWORD"] {
        command.env_remove(name);
    }
}

impl Settings {
    /// The path of a PostgreSQL program: `bin_dir` + its configured or own name; without `bin_dir` the bare name, which
    /// `PATH` resolves (spec §2).
    #[must_use]
    pub fn program(&self, tool: &str) -> PathBuf {
        let name = self.bin_name.get(tool).map_or(tool, String::as_str);
        match &self.bin_dir {
            Some(directory) => directory.join(name),
            None => PathBuf::from(name),
        }
    }

    /// A command for a short-lived program, with the filtered environment, untranslated messages and no standard input.
    /// It is killed if its future is dropped.
    #[must_use]
    pub fn tool(&self, tool: &str) -> Command {
        let mut command = command(self.program(tool), ChildKind::Tool);
        command
            .env("LANG", "C")
            .env("LC_ALL", "C")
            .kill_on_drop(true);
        command
    }
}

/// Why a program has no output to show.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// It could not be started.
    #[error("cannot run {program}: {source}")]
    Unstartable {
        /// Its path or name.
        program: String,
        source: std::io::Error,
    },
    #[error("{program} ended with {status}: {stderr}")]
    Failed {
        /// Its path or name.
        program: String,
        /// Exit code or signal.
        status: ExitStatus,
        stderr: String,
    },
    /// What it was asked for does not fit into memory.
    #[error("{program} wrote {} MB too much to be understood", left_out >> 20)]
    TooLong {
        /// Its path or name.
        program: String,
        /// How many bytes were not kept.
        left_out: usize,
    },
    #[error("{program} was cancelled")]
    Cancelled {
        /// Its path or name.
        program: String,
    },
}

/// What a program left behind.
#[derive(Debug, Clone)]
pub struct ToolOutput {
    pub status: ExitStatus,
    /// Its standard output; of a very long one the first and the last part. Invalid UTF-8 is replaced.
    pub stdout: String,
    /// How many bytes of that are missing.
    pub left_out: usize,
    /// Its standard error, likewise.
    pub stderr: String,
}

impl ToolOutput {
    /// What it says of a failure: some programs have only their standard output for that.
    #[must_use]
    pub fn complaint(&self) -> &str {
        match self.stderr.trim() {
            "" => self.stdout.trim(),
            said => said,
        }
    }
}

fn name_of(command: &Command) -> String {
    command
        .as_std()
        .get_program()
        .to_string_lossy()
        .into_owned()
}

/// Runs a program to its end and captures what it writes, whatever its exit status.
///
/// # Errors
/// [`ToolError::Unstartable`].
pub async fn run(command: Command) -> Result<ToolOutput, ToolError> {
    run_until(command, std::future::pending()).await
}

/// Like [`run`]; a non-zero exit is an error too. Returns the standard output.
///
/// # Errors
/// [`ToolError::Unstartable`], [`ToolError::Failed`], [`ToolError::TooLong`].
pub async fn run_checked(command: Command) -> Result<String, ToolError> {
    let program = name_of(&command);
    let output = run(command).await?;
    match output.left_out {
        _ if !output.status.success() => Err(ToolError::Failed {
            program,
            status: output.status,
            stderr: in_message(output.complaint()),
        }),
        0 => Ok(output.stdout),
        left_out => Err(ToolError::TooLong { program, left_out }),
    }
}

/// Like [`run`], but ends the program when `cancelled` completes: SIGTERM, [`CANCEL_GRACE`], then SIGKILL for it and all
/// its descendants (spec §15).
///
/// # Errors
/// [`ToolError::Unstartable`], [`ToolError::Cancelled`].
pub async fn run_until(
    mut command: Command,
    cancelled: impl Future<Output = ()>,
) -> Result<ToolOutput, ToolError> {
    let program = name_of(&command);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|source| ToolError::Unstartable {
        program: program.clone(),
        source,
    })?;
    let held = KillOnDrop::of(&child);
    let mut output = std::pin::pin!(output_of(&mut child));
    // Declared last, so dropped first: once a child has been killed by its own drop, nothing shows whose children the rest were.
    let mut kill_guard = held;
    tokio::select! {
        result = &mut output => {
            kill_guard.let_go();
            result.map_err(|source| ToolError::Unstartable { program, source })
        }
        () = cancelled => {
            kill_guard.end(CANCEL_GRACE).await;
            Err(ToolError::Cancelled { program })
        }
    }
}

async fn output_of(child: &mut Child) -> io::Result<ToolOutput> {
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let (status, stdout, stderr) =
        tokio::try_join!(child.wait(), Kept::read(stdout), Kept::read(stderr))?;
    let (left_out, stdout) = stdout.into_text();
    Ok(ToolOutput {
        status,
        stdout,
        left_out,
        stderr: stderr.into_text().1,
    })
}

/// A child that does not outlive whoever waits for it. A job that is cancelled is dropped between two awaits: whatever it had started
/// would go on beside its successor, in the same directory. Dropped before [`KillOnDrop::let_go`] or [`KillOnDrop::end`], this kills the child
/// and everything below it at once.
pub(in crate::postgres) struct KillOnDrop(Option<Process>);

impl KillOnDrop {
    /// How long a dropped one waits for what it has killed.
    const GONE: Duration = Duration::from_millis(200);

    /// Of a child that has just been started.
    pub(in crate::postgres) fn of(child: &Child) -> KillOnDrop {
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        KillOnDrop(pid.and_then(|pid| Process::open(pid).ok().flatten()))
    }

    /// The child has ended; what it left in the background is its own affair.
    pub(in crate::postgres) fn let_go(&mut self) {
        self.0 = None;
    }

    /// Ends the child as [`end`] does.
    pub(in crate::postgres) async fn end(&mut self, grace: Duration) {
        if let Some(process) = &self.0 {
            end(process, grace).await;
        }
        self.let_go();
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(process) = self.0.take() {
            process::kill_tree_now(&process, KillOnDrop::GONE);
        }
    }
}

/// Ends a process: SIGTERM, `grace` to comply, then it is killed with all that it has started; also what it has left behind when it
/// complied. Returns when all are gone.
pub async fn end(process: &Process, grace: Duration) {
    use rustix::process::Signal;
    // Listed while it stands still: once it has ended, nothing shows any more whose children these were.
    let _ = process.signal(Signal::STOP);
    let below = process.descendants();
    let _ = process.signal(Signal::TERM);
    let _ = process.signal(Signal::CONT);
    if tokio::time::timeout(grace, process.exited()).await.is_err() {
        process::kill_tree(process).await;
    }
    process::kill_all(&below).await;
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::clock;

    #[tokio::test]
    async fn a_reason_is_told_wherever_the_program_writes_it() {
        for script in ["echo why >&2; exit 3", "echo why; exit 3"] {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", script]);
            let failed = run_checked(command).await.unwrap_err();
            assert!(failed.to_string().contains("why"), "{failed}");
        }
    }

    /// A shell with a child of its own; both pids are in the file once they run.
    fn family(file: &Path) -> Command {
        let mut command = Command::new("/bin/sh");
        let file = file.display();
        command.args([
            "-c",
            &format!("sleep 600 & echo $$ $! > {file}.new; mv {file}.new {file}; wait"),
        ]);
        command
    }

    /// Completes when the family runs.
    async fn members(file: &Path) -> Vec<Process> {
        let until = clock::now() + Duration::from_secs(20);
        loop {
            if let Ok(text) = std::fs::read_to_string(file) {
                let open = |pid: &str| Process::open(pid.parse().unwrap()).unwrap().unwrap();
                return text.split_whitespace().map(open).collect();
            }
            assert!(clock::now() < until, "the program does not start");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn cancelling_ends_a_program_and_its_children() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("pids");
        let mut family_members = Vec::new();
        let cancelled = async { family_members = members(&file).await };
        let result = run_until(family(&file), cancelled).await;
        assert!(matches!(result, Err(ToolError::Cancelled { .. })));
        assert_eq!(family_members.len(), 2);
        assert!(family_members.iter().all(|member| !member.is_alive()));
    }

    #[tokio::test]
    async fn a_program_does_not_outlive_whoever_waits_for_it() {
        let root = tempfile::tempdir().unwrap();
        // PostgreSQL's tools are killed by their own drop too, hooks are not.
        for (name, kill_on_drop) in [("hook", false), ("tool", true)] {
            let file = root.path().join(name);
            let mut command = family(&file);
            command.kill_on_drop(kill_on_drop);
            let family_members = tokio::select! {
                ended = run(command) => panic!("{ended:?}"),
                members = members(&file) => members,
            };
            assert_eq!(family_members.len(), 2);
            // Killed is not dead yet.
            let until = clock::now() + Duration::from_secs(20);
            while family_members.iter().any(Process::is_alive) {
                assert!(clock::now() < until, "the {name} goes on");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }

    /// Its output is read to the end, or it would wait for its reader for ever.
    #[tokio::test]
    async fn a_program_that_writes_without_end_is_heard_in_part() {
        let script = |stream: &str, status: u8| {
            let text = format!(
                "(echo first; head -c 60000000 /dev/zero | tr '\\0' x; echo; echo last) >&{stream}; exit {status}"
            );
            let mut command = Command::new("/bin/sh");
            command.args(["-c", &text]);
            command
        };
        let output = run(script("1", 0)).await.unwrap();
        assert!(output.stdout.starts_with("first\n") && output.stdout.ends_with("\nlast\n"));
        assert!(output.stdout.len() < 20_000_000 && output.left_out > 40_000_000);
        let unusable = run_checked(script("1", 0)).await.unwrap_err().to_string();
        assert!(
            unusable.ends_with("MB too much to be understood"),
            "{unusable}"
        );
        let failed = run_checked(script("2", 1)).await.unwrap_err().to_string();
        assert!(failed.len() < 10_000, "{} bytes", failed.len());
        assert!(failed.contains("bytes are left out") && failed.ends_with("last"));
    }

    #[tokio::test]
    async fn failure_carries_what_the_program_said() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "echo no >&2; exit 3"]);
        let error = run_checked(command).await.unwrap_err();
        assert!(error.to_string().ends_with(": no"), "{error}");
    }
}
