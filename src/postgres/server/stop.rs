//! Stops a server. It sends one signal, waits for events, and escalates to harder signals when a deadline passes (spec/postgres-management.md §4.1, ha.md §7.2).
//!
//! It reports two moments at which the caller may act before the postmaster has exited. At the safe point, no client can get a commit acknowledged
//! any more. At the shutdown checkpoint, the end of this primary's history is known. Before a stop returns success, [`kill_leftovers`] ends the
//! server's remaining processes.

use std::time::Duration;

use async_trait::async_trait;
use howdah_core::types::Lsn;
use howdah_support::clock;
use rustix::process::Signal;

use crate::Settings;
use crate::control::{self, ControlData, ControlState};
use crate::process::activity::{Activity, Work};
use crate::process::pidfile::{PidFile, Status};
use crate::process::watch::Watch;
use crate::process::{self, Postmaster};
use crate::promote;
use crate::sql::Stopping;
use crate::wal::consumers::Consumers;

/// PostgreSQL's shutdown mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Wait for the clients (SIGTERM).
    Smart,
    /// End the clients, write a shutdown checkpoint (SIGINT).
    Fast,
    /// End everything at once; the next start recovers (SIGQUIT).
    Immediate,
}

impl Mode {
    /// The mode's name in `pg_ctl`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Mode::Smart => "smart",
            Mode::Fast => "fast",
            Mode::Immediate => "immediate",
        }
    }

    fn signal(self) -> Signal {
        match self {
            Mode::Smart => Signal::TERM,
            Mode::Fast => Signal::INT,
            Mode::Immediate => Signal::QUIT,
        }
    }
}

/// The caller's callbacks for the stages of a stop. The stop continues only after a hook has returned.
#[async_trait(?Send)]
pub trait Hooks: Send {
    /// Called right before the server is signalled. Returns the consumers of logical slots to disconnect if the stop waits for them.
    async fn before_signal(&mut self) -> Consumers {
        Consumers::default()
    }

    /// How long clients may take to leave in a fast stop.
    fn clients_limit(&self) -> Duration {
        CLIENT_EXIT_TIMEOUT
    }

    /// Called when every client backend has ended and none can start, so no more commits are acknowledged. It is called once, even if there was
    /// nothing to stop.
    async fn safepoint(&mut self) {}

    /// Called when the control file says "shut down". The shutdown checkpoint is then written, and the postmaster is waiting for its WAL senders and
    /// archiver, or has just exited. It is called at most once, and only for a smart or fast stop of a primary.
    async fn shut_down(&mut self, _control: &ControlData) {}
}

#[async_trait(?Send)]
impl Hooks for () {}

/// How a stop ended. In every case, [`kill_leftovers`] has dealt with the server's remaining processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    /// The server stopped in the requested mode.
    AsAsked,
    /// The server wrote its shutdown checkpoint. It got SIGQUIT after that, because its archiver or a WAL sender did not finish.
    AfterCheckpoint,
    /// The server stopped only after SIGQUIT.
    Immediate,
    /// The server stopped only after SIGKILL.
    Killed,
}

impl Stopped {
    /// The suffix for a log line about this stop.
    #[must_use]
    pub fn log_suffix(self) -> &'static str {
        match self {
            Stopped::AsAsked => "",
            Stopped::AfterCheckpoint => ", before all of its WAL was archived and sent",
            Stopped::Immediate => ", without a checkpoint",
            Stopped::Killed => ", killed",
        }
    }
}

/// The signal could not be sent.
#[derive(Debug, thiserror::Error)]
#[error("cannot signal the postmaster (pid {pid}): {source}; it must run as the same user")]
pub struct StopError {
    /// The postmaster.
    pub pid: i32,
    pub source: std::io::Error,
}

/// The default timeout of an immediate stop. PostgreSQL needs only milliseconds for it. But a postmaster that hangs, or has not finished starting,
/// does not react to the signal, and its clients keep working meanwhile.
const IMMEDIATE_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The default time that clients have to exit in a fast stop, which tells them all to do so at once. A backend that hangs (on a file system, or in an
/// extension that never checks for interrupts) would otherwise leave the other clients without a server for ever. The checkpoint that follows is not
/// subject to this limit.
const CLIENT_EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the agent's own sessions may take to leave before the signal. An idle one needs a millisecond.
const OWN_SESSIONS_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a shutdown may be without any progress. A process that hangs would otherwise keep the cluster without a primary for ever.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Replaces [`NO_PROGRESS_TIMEOUT`] after the shutdown checkpoint. An `archive_command` may wait for the network without any sign of work.
const NO_PROGRESS_TIMEOUT_AFTER_CHECKPOINT: Duration = Duration::from_secs(30);

/// A shutdown counts as stalled when this many consecutive checks, [`STALL_CHECK_INTERVAL`] apart, find no activity.
const STALL_CHECKS: u32 = 10;
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Stops a postmaster. `timeout` applies to the requested mode. After it, an immediate stop gets a second, or `timeout` if that is less, and what
/// is left is killed. With `None`, a smart stop has no timeout, and an immediate stop gets a second. A fast stop then escalates only if it stalls or
/// a client hangs.
///
/// The time spent in hooks counts towards `timeout`. [`Hooks::before_signal`] always runs to its end, and so does a [`Hooks::safepoint`] that is
/// called only after the server has ended. Any other hook is dropped when the timeout ends, so it hands work that must not be interrupted to a task.
/// If the future is dropped, the server goes on stopping.
///
/// # Errors
/// Signalling the postmaster is not permitted. The server is then unaffected.
pub async fn stop(
    settings: &Settings,
    postmaster: &Postmaster,
    mode: Mode,
    timeout: Option<Duration>,
    hooks: &mut dyn Hooks,
) -> Result<Stopped, StopError> {
    let timeout = timeout.or((mode == Mode::Immediate).then_some(IMMEDIATE_STOP_TIMEOUT));
    let signal = |signal| {
        postmaster.signal(signal).map_err(|source| StopError {
            pid: postmaster.pid(),
            source,
        })
    };
    // The control file of a server that is still starting may still show the previous shutdown.
    let old_shutdown = match mode {
        Mode::Immediate => None,
        Mode::Smart | Mode::Fast => control::read(settings)
            .await
            .ok()
            .filter(|control| control.state == ControlState::ShutDown)
            .map(|control| control.checkpoint),
    };
    let began = clock::now();
    let consumers = hooks.before_signal().await;
    let patience = match mode {
        Mode::Immediate => Duration::ZERO,
        Mode::Smart | Mode::Fast => {
            timeout.map_or(OWN_SESSIONS_TIMEOUT, |it| OWN_SESSIONS_TIMEOUT.min(it / 10))
        }
    };
    let _stopping = Stopping::begin(&settings.data_dir, patience).await;
    let timeout = timeout.map(|timeout| timeout.saturating_sub(clock::now().since(began)));
    signal(mode.signal())?;

    let mut progress = Progress {
        safepoint: false,
        is_checkpointed: false,
        old_shutdown,
    };
    let stepwise = async {
        let patience = NO_PROGRESS_TIMEOUT + consumers.time_limit();
        tokio::select! {
            in_time = step(settings, postmaster, mode, hooks, &mut progress, &consumers) => in_time,
            () = without_progress(settings, postmaster, patience, old_shutdown), if mode != Mode::Smart => false,
        }
    };
    let in_time = match timeout {
        None => stepwise.await,
        Some(limit) => tokio::time::timeout(limit, stepwise).await.unwrap_or(false),
    };
    let mut how = Stopped::AsAsked;
    if !in_time {
        tracing::warn!(
            "PostgreSQL did not stop in time ({}), escalating the shutdown",
            mode.word()
        );
        if mode != Mode::Immediate {
            signal(Signal::QUIT)?;
            how = if progress.is_checkpointed {
                Stopped::AfterCheckpoint
            } else {
                Stopped::Immediate
            };
        }
        let limit = timeout.map_or(IMMEDIATE_STOP_TIMEOUT, |timeout| {
            timeout.min(IMMEDIATE_STOP_TIMEOUT)
        });
        let exited = mode != Mode::Immediate
            && tokio::time::timeout(limit, postmaster.exited())
                .await
                .is_ok();
        if !exited {
            process::kill_tree(postmaster).await;
            how = Stopped::Killed;
        }
    }
    kill_leftovers(settings).await;
    if !progress.safepoint {
        hooks.safepoint().await;
    }
    Ok(how)
}

/// Ends the processes that are left after the postmaster has exited or was killed. It gives them a moment to notice, and then kills them. Returns
/// when none is left, or after 100 rounds of killing. The node has stopped accepting writes only when none is left.
pub async fn kill_leftovers(settings: &Settings) {
    let left = process::survivors(settings);
    if left.is_empty() {
        return;
    }
    let gone = async {
        for process in &left {
            process.exited().await;
        }
    };
    if tokio::time::timeout(Duration::from_millis(100), gone)
        .await
        .is_ok()
    {
        return;
    }
    for _ in 0..100 {
        let left = process::survivors(settings);
        if left.is_empty() {
            return;
        }
        tracing::warn!(
            processes = left.len(),
            "killing what a dead postmaster left behind"
        );
        process::kill_all(&left).await;
    }
}

struct Progress {
    /// [`Hooks::safepoint`] has been called.
    safepoint: bool,
    /// The shutdown checkpoint the control file showed before the signal.
    old_shutdown: Option<Lsn>,
    /// The shutdown checkpoint has been written.
    is_checkpointed: bool,
}

/// Follows a stop in the requested mode through the safe point and the shutdown checkpoint to the exit. Returns `false` if a client does not exit or
/// the shutdown has stalled.
async fn step(
    settings: &Settings,
    postmaster: &Postmaster,
    mode: Mode,
    hooks: &mut dyn Hooks,
    progress: &mut Progress,
    consumers: &Consumers,
) -> bool {
    await_signal_handled(settings, postmaster).await;
    let leaving = await_clients_exit(postmaster);
    match mode {
        Mode::Smart => leaving.await,
        Mode::Fast | Mode::Immediate => {
            let limit = hooks.clients_limit();
            if tokio::time::timeout(limit, leaving).await.is_err() {
                return false;
            }
        }
    }

    tokio::select! {
        () = shut_down(settings, postmaster, mode, hooks, progress) => true,
        () = stalled(settings, postmaster) => false,
        never = consumers.end() => match never {},
    }
}

/// Resolves when no process of a stopping server has worked or exited for `patience`, and logs the processes that are left.
async fn without_progress(
    settings: &Settings,
    postmaster: &Postmaster,
    patience: Duration,
    old_shutdown: Option<Lsn>,
) {
    tokio::time::sleep(STALL_CHECK_INTERVAL).await;
    let cluster_name = cluster_name(postmaster);
    let serves_a_client = |title: &str| is_client(title, cluster_name.as_deref());
    // Clients that connect later are only rejected. Neither they nor their lines in the log show progress.
    let mut clients = postmaster.children_that(serves_a_client);
    let (mut activity, mut checkpointed_at) = (Activity::default(), clock::now());
    loop {
        clients.retain(process::Process::is_alive);
        let mut left = postmaster
            .children_that(|title| !serves_a_client(title) && !title.contains(": logger"));
        let archivers = promote::titled(postmaster, "archiver");
        let commands: Vec<_> = archivers
            .iter()
            .flat_map(process::Process::descendants)
            .collect();
        let work = if clients.is_empty() && commands.is_empty() {
            Work::Files
        } else {
            Work::Any
        };
        left.extend(clients.iter().cloned().chain(commands));
        let idle_since = activity.look(&left, work);
        let control = control::read(settings).await.ok();
        let patience = match control.map(|it| (it.state, Some(it.checkpoint) != old_shutdown)) {
            Some((ControlState::ShutDown, true)) => NO_PROGRESS_TIMEOUT_AFTER_CHECKPOINT,
            // Some file systems show no sign of life while they flush the checkpoint.
            Some((ControlState::ShuttingDown, _))
                if !left.iter().any(process::Process::is_stopped) =>
            {
                checkpointed_at = clock::now();
                patience
            }
            Some(_) | None => patience,
        };
        if clock::now().since(idle_since.max(checkpointed_at)) >= patience {
            let titles: Vec<String> = left
                .iter()
                .filter_map(|it| Some(it.command_line()?.split('\0').next()?.trim().to_owned()))
                .collect();
            return tracing::warn!(
                "the shutdown has made no progress for {} s; still running: {}",
                patience.as_secs(),
                titles.join(", ")
            );
        }
        tokio::time::sleep(STALL_CHECK_INTERVAL * 2).await;
    }
}

/// Resolves when the shutdown cannot end by itself. From PostgreSQL 15 on, a postmaster that is told to stop while it restarts after a
/// crash can wait for a checkpointer that it never tells to exit. The checkpoint before a stop causes such a crash on a full disk.
async fn stalled(settings: &Settings, postmaster: &Postmaster) {
    let mut looks = 0;
    while looks < STALL_CHECKS {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        let is_writing = async || {
            let state = control::read(settings).await.map(|control| control.state);
            matches!(state, Ok(ControlState::ShuttingDown) | Err(_))
        };
        let is_stalled =
            postmaster.is_alive() && has_only_idle_helpers(postmaster) && !is_writing().await;
        looks = if is_stalled { looks + 1 } else { 0 };
    }
}

/// Whether only the processes that exit last are left, and all of them sleep. Clients that are being rejected do not count.
fn has_only_idle_helpers(postmaster: &Postmaster) -> bool {
    let cluster_name = cluster_name(postmaster);
    postmaster.children().iter().all(|child| {
        let title = child.command_line().unwrap_or_default();
        let mut last = [": checkpointer", ": logger", ": io worker"].iter();
        let sleeps = process::stat_of(child.pid()).is_some_and(|stat| stat.state == 'S');
        is_client(&title, cluster_name.as_deref()) || (sleeps && last.any(|it| title.contains(it)))
    })
}

/// Follows the stop from the last client's exit to the postmaster's, and calls the hooks.
async fn shut_down(
    settings: &Settings,
    postmaster: &Postmaster,
    mode: Mode,
    hooks: &mut dyn Hooks,
    progress: &mut Progress,
) {
    if postmaster.is_alive() {
        // Only with a live postmaster are its clients known to be gone. Otherwise the safe point comes after `kill_leftovers` has ended them.
        progress.safepoint = true;
        hooks.safepoint().await;
    }
    if mode != Mode::Immediate
        && let Some(control) =
            await_shutdown_checkpoint(settings, postmaster, progress.old_shutdown).await
    {
        if !progress.safepoint {
            // The postmaster exited before the check above. But the shutdown checkpoint is written only after every client has exited.
            progress.safepoint = true;
            hooks.safepoint().await;
        }
        progress.is_checkpointed = true;
        hooks.shut_down(&control).await;
    }
    postmaster.exited().await;
}

/// Waits until the postmaster has reacted to the signal. Until then it may still accept a client.
async fn await_signal_handled(settings: &Settings, postmaster: &Postmaster) {
    let mut watch = Watch::new(&settings.data_dir, Duration::from_millis(10));
    while postmaster.is_alive() {
        match PidFile::read(&settings.data_dir).map(|file| file.status) {
            Some(Some(Status::Stopping)) | None => return,
            // Before PostgreSQL 10 the file has no status, so just wait one more interval.
            Some(None) => return watch.changed().await,
            Some(Some(_)) => {}
        }
        tokio::select! {
            () = watch.changed() => {}
            () = postmaster.exited() => {}
        }
    }
}

/// Waits until the control file says "shut down" and returns it. Returns `None` if that will not happen, because the server is a standby or the
/// postmaster ended in another way.
async fn await_shutdown_checkpoint(
    settings: &Settings,
    postmaster: &Postmaster,
    old: Option<Lsn>,
) -> Option<ControlData> {
    let mut watch = control::watch(settings);
    loop {
        // Check this before reading the file, so that the file is final if the postmaster is dead.
        let alive = postmaster.is_alive();
        if let Ok(control) = control::read(settings).await {
            match control.state {
                ControlState::ShutDown if !alive || old != Some(control.checkpoint) => {
                    return Some(control);
                }
                ControlState::ShutDownInRecovery => return None,
                _ => {}
            }
        }
        if !alive {
            return None;
        }
        tokio::select! {
            () = watch.changed() => {}
            () = postmaster.exited() => {}
        }
    }
}

/// Waits until the postmaster has no client backend, or has ended itself. Meant for a server that has been told to stop and
/// so accepts no new ones.
pub(crate) async fn await_clients_exit(postmaster: &Postmaster) {
    let cluster_name = cluster_name(postmaster);
    while postmaster.is_alive() {
        let clients = postmaster.children_that(|title| is_client(title, cluster_name.as_deref()));
        if clients.is_empty() {
            return;
        }
        let all = async {
            for client in &clients {
                client.exited().await;
            }
        };
        tokio::select! {
            () = all => {}
            () = postmaster.exited() => {}
        }
    }
}

/// The `cluster_name` that the agent passed on the command line. It is part of every process title.
fn cluster_name(postmaster: &Postmaster) -> Option<String> {
    let line = postmaster.command_line()?;
    line.split('\0')
        .find_map(|argument| argument.strip_prefix("--cluster_name="))
        .map(str::to_owned)
}

/// The titles of auxiliary processes that can be followed only by a progress note.
const AUXILIARY: [&str; 20] = [
    "archiver",
    "startup",
    "autovacuum launcher",
    "checkpointer",
    "logger",
    "stats collector",
    "walreceiver",
    "wal receiver process",
    "walwriter",
    "wal writer process",
    "background writer",
    "writer process",
    "walsender",
    "wal sender process",
    "logical replication launcher",
    "slotsync worker",
    "walsummarizer",
    "io worker",
    "datachecksums launcher",
    "datachecksums worker",
];

/// The titles of auxiliary processes that continue with a name.
const AUXILIARY_WITH_NAME: [&str; 9] = [
    "autovacuum worker",
    "bgworker:",
    "logical replication worker",
    "logical replication tablesync",
    "logical replication parallel",
    "logical replication apply",
    "logger process",
    "syslogger",
    "checkpointer process",
];

/// Whether a child of the postmaster serves a client, judging by its title (spec §4.1 step 6). An unknown title counts as a client, because a child
/// that has not set its title yet may be about to serve one.
fn is_client(title: &str, cluster_name: Option<&str>) -> bool {
    let title = title.trim_end_matches(['\0', ' ']);
    let Some(rest) = title.strip_prefix("postgres: ") else {
        return true;
    };
    let auxiliary = |rest: &str| {
        let known = AUXILIARY.iter().any(|name| {
            rest.strip_prefix(name)
                .is_some_and(|more| more.is_empty() || more.starts_with(' '))
        });
        known
            || AUXILIARY_WITH_NAME
                .iter()
                .any(|name| rest.starts_with(name))
    };
    let named = match cluster_name {
        Some(name) => rest
            .strip_prefix(name)
            .and_then(|rest| rest.strip_prefix(": ")),
        None => rest.split_once(": ").map(|(_, rest)| rest),
    };
    !(auxiliary(rest) || named.is_some_and(auxiliary))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn titles() {
        for title in [
            "postgres: checkpointer ",
            "postgres: walsender replicator 127.0.0.1(43210) streaming 0/3000148",
            "postgres: main: background writer ",
            "postgres: main: startup recovering 000000010000000000000003",
            "postgres: main: logical replication worker for subscription 16394 ",
            "postgres: autovacuum worker postgres",
            "postgres: checkpointer process   ",
            "postgres: archiver last was 000000010000000000000002",
        ] {
            assert!(!is_client(title, Some("main")), "{title}");
        }
        for title in [
            "postgres: main: app postgres [local] idle",
            "postgres: app postgres 127.0.0.1(1234) COMMIT",
            "/usr/lib/postgresql/15/bin/postgres\0-D\0/data\0",
            "postgres: main: walsenders db [local] idle",
        ] {
            assert!(is_client(title, Some("main")), "{title}");
        }
        assert!(!is_client("postgres: found: walwriter ", None));
    }
}
