//! Finding PostgreSQL's programs and running the short-lived ones.
//!
//! Only [`command`] decides what a program inherits, and it never passes on the agent's settings. Passwords never appear on a command line (spec
//! §2.2). Nothing here interprets a program's output.

use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use futures_util::future::BoxFuture;
use howdah_config::env::inherited;
use howdah_support::causes::PRINTED;
use tokio::process::{Child, Command};

use crate::Settings;
use crate::process::output::{BoundedOutput, in_message};
use crate::process::{self, Process};

pub use howdah_config::env::ChildKind;

/// How long a cancelled program may take to end by itself after SIGTERM (spec §15).
pub(crate) const CANCEL_GRACE: Duration = Duration::from_secs(10);

/// Builds a command with a filtered copy of this process's environment, and no standard input.
#[must_use]
pub fn command(program: impl AsRef<OsStr>, child_kind: ChildKind) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .envs(inherited(child_kind))
        .stdin(Stdio::null());
    command
}

/// Removes the variables that would override the connection string and the password file given to a user's command.
pub(crate) fn forget_server(command: &mut Command) {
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

/// Why a program produced no usable output.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// The program could not be started.
    #[error("cannot run {program}: {source}")]
    Unstartable {
        /// The program's path or name.
        program: String,
        source: std::io::Error,
    },
    #[error("{program} ended with {status}{}{stderr}", PRINTED)]
    Failed {
        /// The program's path or name.
        program: String,
        /// Exit code or signal.
        status: ExitStatus,
        stderr: String,
    },
    /// The program's output is too large to keep in memory.
    #[error("{program} wrote {} MB more output than can be parsed", left_out >> 20)]
    TooLong {
        /// The program's path or name.
        program: String,
        /// How many bytes were not kept.
        left_out: usize,
    },
    #[error("{program} was cancelled")]
    Cancelled {
        /// The program's path or name.
        program: String,
    },
}

/// The exit status and output of a finished program.
#[derive(Debug, Clone)]
pub struct ToolOutput {
    pub status: ExitStatus,
    /// The standard output, or only its first and last part if it is very long. Invalid UTF-8 is replaced.
    pub stdout: String,
    /// How many bytes were dropped from `stdout`.
    pub left_out: usize,
    /// The standard error, shortened and decoded like `stdout`.
    pub stderr: String,
}

impl ToolOutput {
    /// The program's error message: its standard error, or its standard output if that is empty. Some programs report failures only there.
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
/// [`ToolError::Unstartable`] if the program cannot be started or its output cannot be read.
pub fn run(command: Command) -> BoxFuture<'static, Result<ToolOutput, ToolError>> {
    Box::pin(run_until(command, std::future::pending()))
}

/// Like [`run`]; a non-zero exit is an error too. Returns the standard output.
///
/// # Errors
/// [`ToolError::Unstartable`] if the program cannot be run, [`ToolError::Failed`] if it fails, and [`ToolError::TooLong`] if its output was
/// shortened.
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
/// [`ToolError::Unstartable`] if the program cannot be run, and [`ToolError::Cancelled`] if `cancelled` completes first.
pub async fn run_until(
    command: Command,
    cancelled: impl Future<Output = ()>,
) -> Result<ToolOutput, ToolError> {
    run_watching(command, |_| {}, cancelled).await
}

/// Like [`run_until`], and shows `watch` each piece of the standard error as it arrives.
pub(crate) fn run_watching(
    command: Command,
    watch: impl Fn(&[u8]),
    cancelled: impl Future<Output = ()>,
) -> impl Future<Output = Result<ToolOutput, ToolError>> {
    run_with(command, Stdio::piped(), watch, cancelled)
}

/// Like [`run`], for a program whose standard output goes to `stdout` and so may have any length.
pub fn run_into(
    command: Command,
    stdout: Stdio,
) -> BoxFuture<'static, Result<ToolOutput, ToolError>> {
    Box::pin(run_with(command, stdout, |_| {}, std::future::pending()))
}

async fn run_with(
    mut command: Command,
    stdout: Stdio,
    watch: impl Fn(&[u8]),
    cancelled: impl Future<Output = ()>,
) -> Result<ToolOutput, ToolError> {
    #[cfg(test)]
    if let Some(hooks) = crate::test_hooks::HOOKS.get() {
        let (status, stdout, stderr) = (hooks.run)(command.as_std()).await;
        return Ok(ToolOutput {
            status,
            stdout,
            left_out: 0,
            stderr,
        });
    }
    let program = name_of(&command);
    command.stdout(stdout).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|source| ToolError::Unstartable {
        program: program.clone(),
        source,
    })?;
    let held = KillOnDrop::of(&child);
    let mut output = std::pin::pin!(output_of(&mut child, watch));
    // Declared last, so dropped first. Once the child has been killed by its own drop, its descendants cannot be found.
    let mut kill_guard = held;
    tokio::select! {
        result = &mut output => {
            kill_guard.disarm();
            result.map_err(|source| ToolError::Unstartable { program, source })
        }
        () = cancelled => {
            kill_guard.end(CANCEL_GRACE).await;
            Err(ToolError::Cancelled { program })
        }
    }
}

async fn output_of(child: &mut Child, watch: impl Fn(&[u8])) -> io::Result<ToolOutput> {
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let (status, stdout, stderr) = tokio::try_join!(
        child.wait(),
        BoundedOutput::read(stdout),
        BoundedOutput::read_watching(stderr, watch)
    )?;
    let (left_out, stdout) = stdout.into_text();
    Ok(ToolOutput {
        status,
        stdout,
        left_out,
        stderr: stderr.into_text().1,
    })
}

/// A guard that keeps a child from outliving the future that waits for it. A cancelled job is dropped at an await, and its programs would otherwise
/// keep running beside the next job, in the same directory. If the guard is dropped before [`KillOnDrop::disarm`] or [`KillOnDrop::end`], it kills
/// the child and all its descendants at once.
pub(crate) struct KillOnDrop(Option<Process>);

impl KillOnDrop {
    /// How long the drop waits for the killed processes to exit.
    const EXIT_TIMEOUT: Duration = Duration::from_millis(200);

    /// Guards a child that has just been started.
    pub(crate) fn of(child: &Child) -> KillOnDrop {
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        KillOnDrop(pid.and_then(|pid| Process::open(pid).ok().flatten()))
    }

    /// Disarms the guard after the child has exited. Processes that the child left in the background keep running.
    pub(crate) fn disarm(&mut self) {
        self.0 = None;
    }

    /// Ends the child as [`end`] does.
    pub(crate) async fn end(&mut self, grace: Duration) {
        if let Some(process) = &self.0 {
            end(process, grace).await;
        }
        self.disarm();
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(process) = self.0.take() {
            process::kill_tree_now(&process, KillOnDrop::EXIT_TIMEOUT);
        }
    }
}

/// Sends SIGTERM to a process, and kills it with its descendants if it has not exited after `grace`. If it exits in time, the descendants that it
/// left behind are killed. Returns when all are gone.
pub async fn end(process: &Process, grace: Duration) {
    use rustix::process::Signal;
    // List the descendants while the process is stopped. Once it has exited, they cannot be traced to it.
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

    use howdah_support::clock;

    use super::*;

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

    /// Waits until the shell and its child are running, and returns both.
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
            // A killed process takes a moment to exit.
            let until = clock::now() + Duration::from_secs(20);
            while family_members.iter().any(Process::is_alive) {
                assert!(clock::now() < until, "the {name} goes on");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }

    /// The output must be read to the end, or the program would block on the pipe for ever.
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
            unusable.ends_with("MB more output than can be parsed"),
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
