//! Commands that the operator configured for events: callbacks, `pre_promote`, `before_stop` (spec/postgres-management.md §13, §5, §4.1).
//!
//! Callbacks run in the background, one at a time, and the agent does not wait for them. It does wait for `pre_promote` and `before_stop`. A hook
//! never sees the agent's own settings in its environment.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use howdah_config::words::shell_split;
use howdah_core::types::Malformed;
use howdah_support::causes::PRINTED;
use rustix::process::Signal;
use tokio::process::{Child, Command};
use tokio::sync::{Notify, watch};

use crate::process::binaries::{self, ChildKind, ToolError};
use crate::process::output::in_message;
use crate::process::{Process, kill_tree};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    OnStart,
    OnStop,
    OnRestart,
    OnReload,
    OnRoleChange,
}

impl Event {
    /// The event's name, as it is configured and passed to the command.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Event::OnStart => "on_start",
            Event::OnStop => "on_stop",
            Event::OnRestart => "on_restart",
            Event::OnReload => "on_reload",
            Event::OnRoleChange => "on_role_change",
        }
    }
}

/// One call of a callback.
#[derive(Debug, Clone)]
struct Call {
    arguments: Vec<String>,
    ended: Arc<Notify>,
    /// The callback that is running goes on until the call after this one.
    runs_beside: bool,
}

/// Runs callbacks. A new callback kills the one that is still running, and of several that arrive at once only the last runs. `on_reload` runs in a
/// separate task, so that a reload never kills another event's callback.
///
/// Dropping this value ends the tasks, but not the running commands.
#[derive(Debug)]
pub struct Callbacks {
    events: watch::Sender<Option<Call>>,
    reloads: watch::Sender<Option<Call>>,
}

impl Callbacks {
    /// Starts the two tasks. Must be called within a Tokio runtime.
    #[must_use]
    pub fn new() -> Self {
        let (events, event_calls) = watch::channel(None);
        let (reloads, reload_calls) = watch::channel(None);
        tokio::spawn(run_calls(event_calls, false));
        tokio::spawn(run_calls(reload_calls, true));
        Callbacks { events, reloads }
    }

    /// Waits for the callback that was called last, so that the next one does not kill it.
    pub async fn finished(&self) {
        let call = self.events.borrow().clone();
        if let Some(call) = call {
            call.ended.notified().await;
        }
    }

    /// Calls `<command> <event> <role> <scope>`. `role` is Patroni's name for the role, which is `primary` for a promoted member.
    ///
    /// # Errors
    /// The command cannot be split into words.
    pub fn call(
        &self,
        command: &str,
        event: Event,
        role: &str,
        scope: &str,
    ) -> Result<(), Malformed> {
        self.call_beside(false, command, event, role, scope)
    }

    /// Like [`Callbacks::call`]. With `runs_beside`, it spares the callback that is running.
    ///
    /// # Errors
    /// The command cannot be split into words.
    pub fn call_beside(
        &self,
        runs_beside: bool,
        command: &str,
        event: Event,
        role: &str,
        scope: &str,
    ) -> Result<(), Malformed> {
        let mut arguments = shell_split(command)?;
        arguments.extend([event.as_str().to_owned(), role.to_owned(), scope.to_owned()]);
        let slot = if event == Event::OnReload {
            &self.reloads
        } else {
            &self.events
        };
        slot.send_replace(Some(Call {
            arguments,
            ended: Arc::default(),
            runs_beside,
        }));
        Ok(())
    }
}

impl Default for Callbacks {
    fn default() -> Self {
        Callbacks::new()
    }
}

/// Runs the calls from one channel until the sender is dropped. The next call waits until the killed one has exited.
async fn run_calls(mut calls: watch::Receiver<Option<Call>>, is_reload: bool) {
    let mut running: Option<(Child, Process)> = None;
    let mut ended = Arc::<Notify>::default();
    let mut spared: Option<Process> = None;
    loop {
        if running.is_none() {
            ended.notify_one();
        }
        let changed = match &mut running {
            Some((child, _)) => tokio::select! {
                status = child.wait() => {
                    tracing::debug!(?status, "callback ended");
                    running = None;
                    continue;
                }
                changed = calls.changed() => changed,
            },
            None => calls.changed().await,
        };
        if changed.is_err() {
            return;
        }
        if let Some(process) = spared.take().filter(Process::is_alive) {
            kill_tree(&process).await;
        }
        let runs_beside = calls.borrow().as_ref().is_some_and(|it| it.runs_beside);
        if let Some((mut child, process)) = running.take_if(|_| runs_beside) {
            tokio::spawn(async move { child.wait().await });
            spared = Some(process);
        }
        if let Some((mut child, process)) = running.take() {
            if is_reload {
                let _ = process.signal(Signal::TERM);
            }
            tracing::warn!(
                pid = process.pid(),
                "a callback is still running; it is killed for the next one"
            );
            kill_tree(&process).await;
            let _ = child.wait().await;
        }
        let call = calls.borrow_and_update().clone();
        if let Some(call) = call {
            running = start(&call);
            ended = call.ended;
        }
    }
}

fn start(call: &Call) -> Option<(Child, Process)> {
    let mut command = command_of(&call.arguments)?;
    command.stdout(Stdio::inherit()).stderr(Stdio::inherit());
    match command.spawn() {
        Ok(child) => {
            let process = child
                .id()
                .and_then(|pid| i32::try_from(pid).ok())
                .and_then(|pid| Process::open(pid).ok().flatten());
            process.map(|process| (child, process))
        }
        Err(error) => {
            tracing::warn!(callback = ?call.arguments, %error, "callback could not be started; check postgresql.callbacks");
            None
        }
    }
}

fn command_of(arguments: &[String]) -> Option<Command> {
    let (program, rest) = arguments.split_first()?;
    let mut command = binaries::command(program, ChildKind::User);
    command.args(rest);
    Some(command)
}

/// Why a hook that is waited for did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    /// The configured text is not a valid command.
    #[error("{setting}: {source}")]
    NoCommand {
        setting: String,
        /// What is wrong with it.
        source: Malformed,
    },
    /// The command could not be started, or was cancelled.
    #[error("{setting}: {source}")]
    NotRun { setting: String, source: ToolError },
    /// The command exited with an error.
    #[error("{setting}: the command ended with {status}{}{stderr}", PRINTED)]
    Failed {
        setting: String,
        /// Exit code or signal.
        status: std::process::ExitStatus,
        stderr: String,
    },
    /// The command timed out and was terminated.
    #[error("{setting}: the command took longer than {} s and was ended", limit.as_secs_f32())]
    TooSlow { setting: String, limit: Duration },
}

/// Runs a configured command and waits for it. `extra` is appended to its arguments, and `environment` is added to its variables.
///
/// The command and its descendants are terminated when `cancelled` completes or `limit` passes.
///
/// # Errors
/// [`HookError`] unless the command runs and exits with status 0.
pub async fn run(
    setting: &str,
    command: &str,
    extra: &[String],
    environment: &[(&str, String)],
    limit: Option<Duration>,
    cancelled: impl Future<Output = ()>,
) -> Result<(), HookError> {
    let setting = setting.to_owned();
    let mut arguments = match shell_split(command) {
        Ok(arguments) => arguments,
        Err(source) => return Err(HookError::NoCommand { setting, source }),
    };
    arguments.extend(extra.iter().cloned());
    let Some(mut prepared) = command_of(&arguments) else {
        let source = Malformed {
            kind: "command",
            text: command.to_owned(),
        };
        return Err(HookError::NoCommand { setting, source });
    };
    // A command that gets a password file also gets the server's address, which inherited variables must not override.
    if environment
        .iter()
        .any(|(name, _)| name.starts_with("PGPASS"))
    {
        binaries::forget_server(&mut prepared);
    }
    for (name, value) in environment {
        prepared.env(name, value);
    }
    let mut too_slow = false;
    let stop = async {
        match limit {
            Some(limit) => too_slow = tokio::time::timeout(limit, cancelled).await.is_err(),
            None => cancelled.await,
        }
    };
    let result = binaries::run_until(prepared, stop).await;
    match (result, limit) {
        (Ok(output), _) if output.status.success() => Ok(()),
        (Ok(output), _) => Err(HookError::Failed {
            setting,
            status: output.status,
            stderr: in_message(output.complaint()),
        }),
        (Err(ToolError::Cancelled { .. }), Some(limit)) if too_slow => {
            Err(HookError::TooSlow { setting, limit })
        }
        (Err(source), _) => Err(HookError::NotRun { setting, source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::path::Path;

    async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
        for _ in 0..500 {
            if condition() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("never happened: {what}");
    }

    fn content(path: &Path) -> String {
        fs::read_to_string(path).unwrap_or_default()
    }

    #[tokio::test]
    async fn a_callback_gets_event_role_and_scope() {
        let root = tempfile::tempdir().unwrap();
        let out = root.path().join("out");
        let callbacks = Callbacks::new();
        let command = format!("/bin/sh -c 'echo \"$0 $1 $2\" > {}'", out.display());
        callbacks
            .call(&command, Event::OnRoleChange, "primary", "demo")
            .unwrap();
        eventually("the callback wrote", || {
            content(&out) == "on_role_change primary demo\n"
        })
        .await;
        assert!(
            callbacks
                .call("'", Event::OnStart, "replica", "demo")
                .is_err()
        );
    }

    #[tokio::test]
    async fn a_callback_that_runs_beside_another_leaves_its_end_to_the_next() {
        let root = tempfile::tempdir().unwrap();
        let callbacks = Callbacks::new();
        let start = async |runs_beside, event: Event| {
            let file = root.path().join(event.as_str());
            let command = format!("/bin/sh -c 'echo $$ > {}; exec sleep 60'", file.display());
            callbacks
                .call_beside(runs_beside, &command, event, "primary", "demo")
                .unwrap();
            eventually("it runs", || content(&file).ends_with('\n')).await;
            Process::open(content(&file).trim().parse().unwrap())
                .unwrap()
                .unwrap()
        };
        let both = [
            start(false, Event::OnStart).await,
            start(true, Event::OnRoleChange).await,
        ];
        assert!(both.iter().all(Process::is_alive));
        callbacks
            .call("true", Event::OnStop, "primary", "demo")
            .unwrap();
        eventually("both have ended", || !both.iter().any(Process::is_alive)).await;
    }

    #[tokio::test]
    async fn a_new_callback_ends_the_running_one_but_not_a_reload() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let callbacks = Callbacks::new();
        let slow = |name: &str| {
            format!(
                "/bin/sh -c 'echo $$ > {}; sleep 600 & wait'",
                path(name).display()
            )
        };
        let pid = |name: &str| content(&path(name)).trim().parse::<i32>().ok();
        callbacks
            .call(&slow("reload"), Event::OnReload, "primary", "demo")
            .unwrap();
        callbacks
            .call(&slow("start"), Event::OnStart, "primary", "demo")
            .unwrap();
        eventually("both run", || {
            pid("reload").is_some() && pid("start").is_some()
        })
        .await;
        let quick = format!("/bin/sh -c 'echo done > {}'", path("stop").display());
        callbacks
            .call(&quick, Event::OnStop, "primary", "demo")
            .unwrap();
        eventually("the last one ran", || content(&path("stop")) == "done\n").await;
        let is_alive = |name: &str| {
            Process::open(pid(name).unwrap())
                .unwrap()
                .is_some_and(|p| p.is_alive())
        };
        assert!(!is_alive("start"));
        assert!(is_alive("reload"));
        let reload = Process::open(pid("reload").unwrap()).unwrap().unwrap();
        kill_tree(&reload).await;
    }

    #[tokio::test]
    async fn a_hook_that_is_waited_for_reports_how_it_ended() {
        let never = std::future::pending::<()>;
        assert!(
            run("pre_promote", "/bin/true", &[], &[], None, never())
                .await
                .is_ok()
        );
        let environment = [("X", "y".to_owned())];
        assert!(
            run(
                "pre_promote",
                "/bin/sh -c 'test $X = y -a $0 = z'",
                &["z".into()],
                &environment,
                None,
                never()
            )
            .await
            .is_ok()
        );
        let failed = run(
            "pre_promote",
            "/bin/sh -c 'echo why >&2; exit 2'",
            &[],
            &[],
            None,
            never(),
        )
        .await
        .unwrap_err();
        assert!(
            failed
                .to_string()
                .contains("pre_promote: the command ended with exit status: 2, and printed: why"),
            "{failed}"
        );
        assert!(matches!(
            run("x", "/no/such/program", &[], &[], None, never()).await,
            Err(HookError::NotRun { .. })
        ));
        assert!(matches!(
            run("x", " ", &[], &[], None, never()).await,
            Err(HookError::NoCommand { .. })
        ));
        let limit = Some(Duration::from_millis(50));
        let slow = run("before_stop", "/bin/sleep 600", &[], &[], limit, never()).await;
        assert!(matches!(slow, Err(HookError::TooSlow { .. })), "{slow:?}");
        let cancelled = run(
            "before_stop",
            "/bin/sleep 600",
            &[],
            &[],
            None,
            std::future::ready(()),
        )
        .await;
        assert!(
            matches!(
                cancelled,
                Err(HookError::NotRun {
                    source: ToolError::Cancelled { .. },
                    ..
                })
            ),
            "{cancelled:?}"
        );
    }
}
