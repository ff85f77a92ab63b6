//! PID 1. Init starts the agent, reaps orphans, forwards signals, and restarts a crashed agent without touching PostgreSQL. It starts a router if the
//! agent asks for one. It also guards the agent's lease: unless the agent renews its deadline, init stops PostgreSQL before that deadline,
//! whether the agent is slow, stopped, dead or hung.
//!
//! Init has one thread, no async runtime, no configuration and no network, and its memory does not grow. It never starts PostgreSQL and never decides
//! who leads. Outside a container the agent runs without init, unless the guard or a router is configured. Init is then a subreaper and otherwise
//! works the same.
//!
//! `howdah_core::init` has the decisions. [`run`] describes how the container ends.

mod container;
mod guard;
mod lifeline;
mod message;
mod process;
mod router_supervisor;
mod watchdog;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use howdah_core::init::{self as decisions, Ended, Inherited, Machine, describe_exit};
use howdah_core::types::Moment;
use howdah_support::clock;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::SocketType;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use signal_hook::consts::signal as number;
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::SignalOnly;

use lifeline::Anchor;
use message::{Lines, Message};
use router_supervisor::RouterSupervisor;

pub use container::Container;
pub use guard::{Guard, Lifelines, enforces_earlier_deadline, is_guarded, watchdog_left_armed};
pub use howdah_core::init::{EXIT_FENCED, EXIT_LOG_QUEUE_FULL, Limits};
pub use howdah_member::init::{GuardError, Init};
pub use process::ProcessId;
pub use process::postmaster_of;

/// Of orphans that fail in the same way less than this apart, only the first is logged. A killed postmaster leaves one for each of its sessions.
const ORPHAN_BURST: Duration = Duration::from_secs(1);

/// How long init waits for a draining router. The router keeps a shorter limit itself, so this is for one that hangs.
const ROUTER_STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The exit status if init itself cannot work.
const EXIT_INIT_FAILED: u8 = 70;

/// The arguments that start this program as the router beside an agent. The agent's own arguments follow them.
const ROUTER_ARGUMENTS: [&str; 2] = ["router", BESIDE_AGENT];
/// The internal argument that tells a router that it runs beside an agent. It is not meant for users.
pub const BESIDE_AGENT: &str = "--beside-agent";

/// The signals that are forwarded to the agent (spec/packaging.md §1.2).
const FORWARDED_SIGNALS: [(i32, Signal, &str); 7] = [
    (number::SIGHUP, Signal::HUP, "SIGHUP"),
    (number::SIGQUIT, Signal::QUIT, "SIGQUIT"),
    (number::SIGUSR1, Signal::USR1, "SIGUSR1"),
    (number::SIGUSR2, Signal::USR2, "SIGUSR2"),
    (number::SIGINT, Signal::INT, "SIGINT"),
    (number::SIGABRT, Signal::ABORT, "SIGABRT"),
    (number::SIGTERM, Signal::TERM, "SIGTERM"),
];

/// What to run and how.
#[derive(Debug, Clone)]
pub struct Options {
    /// The agent's program, usually this same binary (`std::env::current_exe`).
    pub program: PathBuf,
    /// The program's `argv[0]`, which selects what it does.
    pub arg0: OsString,
    /// The program's arguments, without `argv[0]`.
    pub args: Vec<OsString>,
    /// PostgreSQL's data directory, if it is already known. Otherwise the agent sends it later.
    pub data_dir: Option<PathBuf>,
    /// The container's layout. Without it, init changes no owners, drops no privileges and creates no directories.
    pub container: Option<Container>,
    pub limits: Limits,
}

/// Runs the agent until it is finished, and returns the container's exit status:
///
/// | status | meaning |
/// | --- | --- |
/// | 0 | the agent ended normally |
/// | 5 | the agent ended normally, but could not write its last log lines |
/// | the agent's own | it gave up (64: a configuration that cannot be used, 1: foreign data directory, …), or crashed too often |
/// | 128 + signal | the agent was killed by that signal, too often or while stopping |
/// | 75 | the guard stopped PostgreSQL, and no agent recovered |
/// | 70 | init itself could not work |
///
/// If PostgreSQL is still running, it gets a fast shutdown before PID 1 exits, because the kernel would otherwise kill it.
pub fn run(options: Options) -> ExitCode {
    match System::new(options).and_then(|mut system| system.run()) {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            say("CRITICAL", &format!("init cannot work: {error:#}"));
            ExitCode::from(EXIT_INIT_FAILED)
        }
    }
}

/// Writes one line in the log's default format. Init uses no logger, so that it depends on nothing.
///
/// The line is dropped if standard error is full. Waiting for a reader that has stalled would keep init from guarding the lease.
fn say(level: &str, text: &str) {
    let mut stderr = io::stderr();
    let mut sink = [PollFd::new(&stderr, PollFlags::OUT)];
    let at_once = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // A pending signal makes `poll` fail only if there is no room, so a failure counts as full.
    if poll(&mut sink, Some(&at_once)) != Ok(1) {
        return;
    }
    let now = chrono::DateTime::from_timestamp_millis(clock::wall().0).unwrap_or_default();
    let line = format!("{} {level}: {text}\n", now.format("%Y-%m-%d %H:%M:%S,%3f"));
    // A single write fits into the room that `poll` has found. If standard error is gone, there is nowhere to report the failure.
    let _ = stderr.write_all(line.as_bytes());
}

type Supervisor = decisions::Supervisor<ProcessId>;

struct System {
    options: Options,
    environment: Vec<(OsString, OsString)>,
    is_pid1: bool,
    signals: SignalDelivery<UnixStream, SignalOnly>,
    timer: OwnedFd,
    router: RouterSupervisor,
    /// Holds the standbys' lifelines to this container. `None` if init is not PID 1, or if the anchor could not be created.
    anchor: Option<Anchor>,
    /// The read end of the agent's messages. Each agent gets a new one, so that no partial line from a dead agent is left over.
    pipe: Option<File>,
    lines: Lines,
    postmaster: Option<ProcessId>,
    data_dir: Option<PathBuf>,
    /// The ways in which orphans have just failed, each with its last time.
    recent_orphans: Vec<(Ended, Moment)>,
    /// SIGQUIT has arrived, so the router's clients get no time to finish.
    told_to_quit: bool,
}

impl System {
    fn new(options: Options) -> anyhow::Result<System> {
        let is_pid1 = std::process::id() == 1;
        let (read, write) = UnixStream::pair()?;
        let wanted = FORWARDED_SIGNALS
            .iter()
            .map(|(number, ..)| *number)
            .chain([number::SIGCHLD]);
        let signals = SignalDelivery::with_pipe(read, write, SignalOnly, wanted)?;
        let environment = match &options.container {
            Some(container) => container.prepare(&options.arg0, &options.args)?,
            None => Vec::new(),
        };
        // Not before, because a container that starts as root executes this program once more.
        howdah_support::stop_signals::deliver();
        if !is_pid1 {
            rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        }
        Ok(System {
            data_dir: options.data_dir.clone(),
            options,
            environment,
            is_pid1,
            signals,
            timer: timerfd_create(
                TimerfdClockId::Boottime,
                TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC,
            )?,
            router: RouterSupervisor::new(),
            anchor: is_pid1.then(anchor).flatten(),
            pipe: None,
            lines: Lines::default(),
            postmaster: None,
            recent_orphans: Vec::new(),
            told_to_quit: false,
        })
    }

    fn run(&mut self) -> anyhow::Result<u8> {
        let ends_all = self.is_pid1 || self.options.container.is_some();
        let supervisor = &mut Supervisor::new(self.options.limits, ends_all, clock::now());
        loop {
            // Handle the agent's last messages before its death, and its death before any deadline.
            self.read_messages(supervisor);
            let pending: Vec<i32> = self.signals.pending().collect();
            self.forward(supervisor, &pending);
            self.reap(supervisor)?;
            let now = clock::now();
            if let Some(status) = supervisor.advance(self, now) {
                return Ok(status);
            }
            if !supervisor.is_exiting() && self.router.due().is_some_and(|at| now >= at) {
                let mut command = self.command();
                command
                    .args(ROUTER_ARGUMENTS)
                    .args(&self.options.args)
                    .stdin(Stdio::null());
                self.router.start(command, now);
            }
            self.sleep(supervisor)?;
        }
    }

    /// Waits for a signal, a message or the next deadline. The clock runs during suspension, so a machine that slept past a deadline acts on it at
    /// once.
    fn sleep(&mut self, supervisor: &mut Supervisor) -> anyhow::Result<()> {
        let now = clock::now();
        let router = self.router.awaited_until(now).or(self.router.due());
        let at = supervisor
            .next_deadline(now)
            .into_iter()
            .chain(router)
            .min();
        let at = at.map_or(Duration::ZERO, |at| at.0.max(Duration::from_nanos(1)));
        let at = Timespec {
            tv_sec: i64::try_from(at.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: at.subsec_nanos().into(),
        };
        let once = Itimerspec {
            it_interval: Timespec {
                tv_sec: 0,
                tv_nsec: 0,
            },
            it_value: at,
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        let mut sources = vec![
            PollFd::new(self.signals.get_read(), PollFlags::IN),
            PollFd::new(&self.timer, PollFlags::IN),
        ];
        if let Some(pipe) = &self.pipe {
            sources.push(PollFd::from_borrowed_fd(pipe.as_fd(), PollFlags::IN));
        }
        match poll(&mut sources, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads and handles all pending messages from the agent.
    fn read_messages(&mut self, supervisor: &mut Supervisor) {
        let mut buffer = [0; 4096];
        while let Some(pipe) = &mut self.pipe {
            match pipe.read(&mut buffer) {
                Ok(0) => self.pipe = None,
                Ok(count) => {
                    for line in self.lines.feed(&buffer[..count]) {
                        match Message::parse(&line) {
                            Some(message) => self.handle_message(supervisor, message),
                            None => say(
                                "ERROR",
                                &format!(
                                    "the agent sent {line:?}, which the guard does not understand"
                                ),
                            ),
                        }
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    }

    fn handle_message(&mut self, supervisor: &mut Supervisor, message: Message) {
        match message {
            Message::Deadline(deadline) => supervisor.set_deadline(Some(deadline)),
            Message::Release => supervisor.set_deadline(None),
            Message::FreezeAt(at) => supervisor.freeze_at(at),
            Message::Postmaster(process) => self.postmaster = Some(process),
            Message::DataDir(path) => self.data_dir = Some(path),
            Message::Watchdog(armed) => supervisor.set_watchdog(armed),
            Message::Router(settings) => self.router.want(settings, clock::now()),
            Message::PruneLifelines => {
                let pruned = self.anchor.as_ref().map_or(Ok(()), Anchor::drop_closed);
                if let Err(error) = pruned {
                    say(
                        "WARNING",
                        &format!("cannot sort out the lifelines: {error}"),
                    );
                }
            }
        }
    }

    fn forward(&mut self, supervisor: &mut Supervisor, pending: &[i32]) {
        for (_, signal, name) in FORWARDED_SIGNALS
            .iter()
            .filter(|(number, ..)| pending.contains(number))
        {
            let stops = matches!(*signal, Signal::TERM | Signal::INT | Signal::QUIT);
            if *signal == Signal::QUIT {
                self.told_to_quit = true;
                self.router.abandon();
            }
            if stops {
                supervisor.told_to_stop(self, name, clock::now());
            }
            if let Some(pid) = supervisor.agent().and_then(Pid::from_raw) {
                say(
                    "INFO",
                    &format!("{name}: passed on to the agent (pid {pid})"),
                );
                // It is our child and not yet reaped, so the pid is still its own.
                let _ = rustix::process::kill_process(pid, *signal);
                if stops {
                    // An agent that is suspended by SIGSTOP could not shut down.
                    let _ = rustix::process::kill_process(pid, Signal::CONT);
                }
            }
        }
    }

    /// Collects every child that has ended, ours or inherited.
    fn reap(&mut self, supervisor: &mut Supervisor) -> anyhow::Result<()> {
        loop {
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => self.ended(supervisor, pid, status),
                Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(()),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn ended(&mut self, supervisor: &mut Supervisor, pid: Pid, status: WaitStatus) {
        let Some(ended) = exit_of(status) else {
            return;
        };
        if supervisor.agent() == Some(pid.as_raw_nonzero().get()) {
            // The pipe may still hold the agent's last messages.
            self.read_messages(supervisor);
            self.pipe = None;
            supervisor.agent_ended(self, ended, clock::now());
        } else if self.router.ended(pid, ended, clock::now()) {
            // The router's clients reconnect. PostgreSQL and the lease are not affected.
        } else if let Some(anchor) = &mut self.anchor
            && anchor.ended(pid, ended)
        {
            // The anchor has dealt with the exit of its sleeping child.
        } else if self
            .postmaster
            .is_some_and(|postmaster| postmaster.pid == pid.as_raw_nonzero().get())
        {
            let level = if ended == Ended::Status(0) {
                "INFO"
            } else {
                "WARNING"
            };
            say(
                level,
                &format!(
                    "PostgreSQL's postmaster (pid {pid}) {}",
                    describe_exit(ended)
                ),
            );
            self.postmaster = None;
        } else if ended != Ended::Status(0) {
            let now = clock::now();
            let recent = &mut self.recent_orphans;
            recent.retain(|(_, at)| now.since(*at) < ORPHAN_BURST);
            let is_new = recent.iter().all(|(how, _)| *how != ended);
            recent.retain(|(how, _)| *how != ended);
            recent.push((ended, now));
            if is_new {
                say(
                    "INFO",
                    &format!("orphaned process {pid} {}", describe_exit(ended)),
                );
            }
        }
    }

    /// A command for this same program, without arguments.
    fn command(&self) -> Command {
        let mut command = Command::new(&self.options.program);
        command
            .arg0(&self.options.arg0)
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    fn spawn(&mut self, inherited: &Inherited) -> io::Result<Pid> {
        // This socket delivers each message whole, like a pipe, and can also pass a descriptor to the agent.
        let (read, write) = lifeline::pair(SocketType::SEQPACKET)?;
        rustix::fs::fcntl_setfl(&read, rustix::fs::OFlags::NONBLOCK)?;
        if let Some(anchor) = &self.anchor
            && let Err(error) = anchor.admit(&read)
        {
            // Start the agent anyway, since it matters more. The standbys then wait for the lease to end.
            say(
                "WARNING",
                &format!("standbys cannot detect immediately when this container exits: {error}"),
            );
        }
        let mut command = self.command();
        match &inherited.watchdog {
            Some(device) => command.env(guard::WATCHDOG_VARIABLE, device),
            None => command.env_remove(guard::WATCHDOG_VARIABLE),
        };
        match inherited.has_deadline {
            true => command.env(guard::DEADLINE_VARIABLE, "1"),
            false => command.env_remove(guard::DEADLINE_VARIABLE),
        };
        let child = command
            .args(&self.options.args)
            .env(guard::PID_VARIABLE, std::process::id().to_string())
            .stdin(Stdio::from(write))
            .spawn()?;
        self.pipe = Some(File::from(read));
        self.lines = Lines::default();
        Ok(Pid::from_child(&child))
    }
}

impl Machine for System {
    type Process = ProcessId;

    /// The one that the agent announced, or else the one in the lock file if it runs in the data directory.
    fn postmaster(&self) -> Option<ProcessId> {
        let announced = self.postmaster.filter(|process| process.is_alive());
        announced.or_else(|| postmaster_of(self.data_dir.as_deref()?))
    }

    fn is_alive(&self, process: ProcessId) -> bool {
        process.is_alive()
    }

    fn children(&self, parent: ProcessId) -> Vec<ProcessId> {
        process::children_of(parent.pid)
    }

    fn signal(&mut self, process: ProcessId, signal: decisions::Signal) {
        process.signal(match signal {
            decisions::Signal::Int => Signal::INT,
            decisions::Signal::Quit => Signal::QUIT,
            decisions::Signal::Kill => Signal::KILL,
            decisions::Signal::Cont => Signal::CONT,
        });
    }

    fn suspend_with_children(&mut self, parent: ProcessId) -> Option<Vec<ProcessId>> {
        process::stop_with_children(parent)
    }

    fn start_agent(&mut self, inherited: Inherited) -> Option<i32> {
        let spawned = self.spawn(&inherited);
        if let Err(error) = &spawned {
            let program = self.options.program.display();
            say("ERROR", &format!("cannot start {program}: {error}"));
        }
        Some(spawned.ok()?.as_raw_nonzero().get())
    }

    fn kill_agent(&mut self, pid: i32) {
        if let Some(pid) = Pid::from_raw(pid) {
            let _ = rustix::process::kill_process(pid, Signal::KILL);
        }
    }

    fn disarm_watchdog(&mut self, device: &Path) -> Result<(), String> {
        watchdog::disarm(device).map_err(|error| error.to_string())
    }

    fn drain_router(&mut self, now: Moment) {
        if !self.told_to_quit {
            self.router.drain(now + ROUTER_STOP_TIMEOUT);
        }
    }

    fn is_router_draining(&self, now: Moment) -> bool {
        self.router.awaited_until(now).is_some()
    }

    fn say(&mut self, level: &str, text: &str) {
        say(level, text);
    }
}

/// Creates the anchor for the lifelines, or logs why it cannot. Without it, standbys wait for the lease to end even if this container is gone.
fn anchor() -> Option<Anchor> {
    let anchor = Anchor::new();
    if let Err(error) = &anchor {
        say(
            "WARNING",
            &format!("standbys cannot detect immediately when this container exits: {error}"),
        );
    }
    anchor.ok()
}

fn exit_of(status: WaitStatus) -> Option<Ended> {
    let by_status = status
        .exit_status()
        .map(|status| Ended::Status(u8::try_from(status).unwrap_or(u8::MAX)));
    by_status.or_else(|| status.terminating_signal().map(Ended::Signal))
}
