//! PID 1. Init starts the agent, reaps orphans, forwards signals, and restarts a crashed agent without touching PostgreSQL. It starts a router if the
//! agent asks for one. It also guards the agent's lease: unless the agent renews its promised deadline, init stops PostgreSQL before that deadline,
//! whether the agent is slow, stopped, dead or hung.
//!
//! Init has one thread, no async runtime, no configuration and no network, and its memory does not grow. It never starts PostgreSQL and never decides
//! who leads. Outside a container the agent runs without init, unless the guard or a router is configured. Init is then a subreaper and otherwise
//! works the same.
//!
//! [`run`] describes how the container ends.

mod container;
mod fence;
mod freeze;
mod guard;
mod lifeline;
mod message;
mod process;
mod restart;
mod router_supervisor;
mod watchdog;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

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

pub use container::Container;
pub use guard::{
    Guard, GuardError, Lifelines, enforces_earlier_deadline, is_guarded, watchdog_left_armed,
};
pub use process::ProcessId;
pub(crate) use process::postmaster_of;

use crate::clock;
use crate::lease::{KILL_LEAD, QUIT_LEAD, before};
use crate::types::Moment;
use fence::Stop;
use freeze::{Change, Freezer};
use lifeline::Anchor;
use message::{Lines, Message};
use restart::{Crashes, Ended};
use router_supervisor::RouterSupervisor;

/// Of orphans that fail in the same way less than this apart, only the first is logged. A killed postmaster leaves one for each of its sessions.
const ORPHAN_BURST: Duration = Duration::from_secs(1);

/// How long init waits for a draining router. The router keeps a shorter limit itself, so this is for one that hangs.
const ROUTER_STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The exit status of an agent that ended normally, but whose log queue was full because nothing read it (spec/packaging.md §1.1).
pub const EXIT_LOG_QUEUE_FULL: u8 = 5;
/// The container's exit status if the guard had to stop PostgreSQL and no agent took charge of it afterwards.
pub const EXIT_FENCED: u8 = 75;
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

/// The limits on restarting the agent and stopping PostgreSQL.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The number of crashes within `crash_window` at which init gives up.
    pub crashes: usize,
    /// The period within which `crashes` are counted.
    pub crash_window: Duration,
    /// How long a fast stop of a PostgreSQL without an agent may take before it is killed.
    pub fast_stop: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            crashes: 5,
            crash_window: Duration::from_secs(60),
            fast_stop: Duration::from_secs(60),
        }
    }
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
#[must_use]
pub fn run(options: Options) -> ExitCode {
    match Init::new(options).and_then(|mut init| init.run()) {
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

#[derive(Debug)]
enum Agent {
    Running(Pid),
    /// The agent is dead and is restarted at this moment.
    Due(Moment),
    Gone,
}

/// Init's pending exit: its status, and the stop of PostgreSQL that it must wait for.
#[derive(Debug)]
struct PendingExit {
    status: u8,
    stop: Option<Stop>,
}

struct Init {
    options: Options,
    environment: Vec<(OsString, OsString)>,
    is_pid1: bool,
    signals: SignalDelivery<UnixStream, SignalOnly>,
    timer: OwnedFd,
    agent: Agent,
    router: RouterSupervisor,
    /// Holds the standbys' lifelines to this container. `None` if init is not PID 1, or if the anchor could not be created.
    anchor: Option<Anchor>,
    /// The read end of the agent's messages. Each agent gets a new one, so that no partial line from a dead agent is left over.
    pipe: Option<File>,
    lines: Lines,
    crashes: Crashes,
    postmaster: Option<ProcessId>,
    data_dir: Option<PathBuf>,
    /// The watchdog device that the agent has armed.
    watchdog: Option<PathBuf>,
    /// The deadline of the agent's current promise.
    deadline: Option<Moment>,
    /// Whether the promise has run out. PostgreSQL is then being stopped or is down, and any server that starts before the agent's next promise or
    /// release is stopped too.
    overdue: bool,
    fencing: Option<Stop>,
    freezer: Freezer,
    /// Whether the guard has fired and no agent has sent a promise or a release since.
    fenced: bool,
    /// The ways in which orphans have just failed, each with its last time.
    recent_orphans: Vec<(Ended, Moment)>,
    /// SIGTERM, SIGINT or SIGQUIT has arrived, so a child that dies is not started again.
    told_to_stop: bool,
    /// SIGQUIT has arrived, so the router's clients get no time to finish.
    told_to_quit: bool,
    end: Option<PendingExit>,
}

impl Init {
    fn new(options: Options) -> anyhow::Result<Init> {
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
        if !is_pid1 {
            rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        }
        Ok(Init {
            crashes: Crashes::new(options.limits.crashes, options.limits.crash_window),
            data_dir: options.data_dir.clone(),
            options,
            environment,
            is_pid1,
            signals,
            timer: timerfd_create(
                TimerfdClockId::Boottime,
                TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC,
            )?,
            agent: Agent::Due(clock::now()),
            router: RouterSupervisor::new(),
            anchor: is_pid1.then(anchor).flatten(),
            pipe: None,
            lines: Lines::default(),
            postmaster: None,
            watchdog: None,
            deadline: None,
            overdue: false,
            fencing: None,
            freezer: Freezer::default(),
            fenced: false,
            recent_orphans: Vec::new(),
            told_to_stop: false,
            told_to_quit: false,
            end: None,
        })
    }

    fn run(&mut self) -> anyhow::Result<u8> {
        loop {
            // Handle the agent's last messages before its death, and its death before any deadline.
            self.read_messages();
            let pending: Vec<i32> = self.signals.pending().collect();
            self.forward(&pending);
            self.reap()?;
            if let Some(status) = self.advance(clock::now()) {
                return Ok(status);
            }
            self.sleep()?;
        }
    }

    /// Waits for a signal, a message or the next deadline. The clock runs during suspension, so a machine that slept past a deadline acts on it at
    /// once.
    fn sleep(&mut self) -> anyhow::Result<()> {
        let at = self
            .next_deadline()
            .map_or(Duration::ZERO, |at| at.0.max(Duration::from_nanos(1)));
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

    fn next_deadline(&self) -> Option<Moment> {
        let now = clock::now();
        let restart = match self.agent {
            Agent::Due(at) => Some(at),
            Agent::Running(_) | Agent::Gone => None,
        };
        let fence = match &self.fencing {
            Some(stop) => Some(stop.next_check_at(now)),
            None if self.overdue => None,
            None => self.deadline.map(|deadline| before(deadline, QUIT_LEAD)),
        };
        let end = self
            .end
            .as_ref()
            .and_then(|end| end.stop.as_ref())
            .map(|stop| stop.next_check_at(now));
        let router = self.router.awaited_until(now).or(self.router.due());
        let freeze = self.freezer.next_check_at(now);
        [restart, router, fence, freeze, end]
            .into_iter()
            .flatten()
            .min()
    }

    /// Reads and handles all pending messages from the agent.
    fn read_messages(&mut self) {
        let mut buffer = [0; 4096];
        while let Some(pipe) = &mut self.pipe {
            match pipe.read(&mut buffer) {
                Ok(0) => self.pipe = None,
                Ok(count) => {
                    for line in self.lines.feed(&buffer[..count]) {
                        match Message::parse(&line) {
                            Some(message) => self.handle_message(message),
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

    fn handle_message(&mut self, message: Message) {
        match message {
            Message::Deadline(deadline) => {
                self.deadline = Some(deadline);
                (self.overdue, self.fenced) = (false, false);
            }
            Message::Release => {
                self.deadline = None;
                (self.overdue, self.fenced) = (false, false);
            }
            Message::FreezeAt(at) => self.freezer.set(at),
            Message::Postmaster(process) => self.postmaster = Some(process),
            Message::DataDir(path) => self.data_dir = Some(path),
            Message::Watchdog(armed) => self.watchdog = armed,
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

    fn forward(&mut self, pending: &[i32]) {
        for (_, signal, name) in FORWARDED_SIGNALS
            .iter()
            .filter(|(number, ..)| pending.contains(number))
        {
            let stops = matches!(*signal, Signal::TERM | Signal::INT | Signal::QUIT);
            self.told_to_stop |= stops;
            if *signal == Signal::QUIT {
                self.told_to_quit = true;
                self.router.abandon();
            }
            match self.agent {
                Agent::Running(pid) => {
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
                Agent::Due(_) if stops => {
                    say(
                        "INFO",
                        &format!("{name}: the agent is not running, and is not started again"),
                    );
                    self.finish(0, clock::now());
                }
                Agent::Due(_) | Agent::Gone => {}
            }
        }
    }

    /// Collects every child that has ended, ours or inherited.
    fn reap(&mut self) -> anyhow::Result<()> {
        loop {
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => self.ended(pid, status),
                Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(()),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn ended(&mut self, pid: Pid, status: WaitStatus) {
        let Some(ended) = exit_of(status) else {
            return;
        };
        if matches!(self.agent, Agent::Running(agent) if agent == pid) {
            self.agent = Agent::Gone;
            // The pipe may still hold the agent's last messages.
            self.read_messages();
            self.pipe = None;
            self.agent_ended(ended, clock::now());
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

    fn agent_ended(&mut self, ended: Ended, now: Moment) {
        let postgres_runs = fence::find(self.postmaster, self.data_dir.as_deref()).is_some();
        if self.fenced && self.fencing.is_none() {
            self.disarm_watchdog();
        }
        if !ended.is_crash(postgres_runs) {
            say("INFO", &format!("the agent {}", describe_exit(ended)));
            return self.finish(ended.status(), now);
        }
        if self.told_to_stop {
            say(
                "ERROR",
                &format!("the agent {} while stopping", describe_exit(ended)),
            );
            return self.finish(ended.status(), now);
        }
        match self.crashes.count(now) {
            Some(wait) => {
                let postgres = if postgres_runs {
                    "; PostgreSQL keeps running"
                } else {
                    ""
                };
                say(
                    "ERROR",
                    &format!(
                        "the agent {}: starting it again in {} ms{postgres}",
                        describe_exit(ended),
                        wait.as_millis()
                    ),
                );
                self.agent = Agent::Due(now + wait);
            }
            None => {
                let Limits {
                    crashes,
                    crash_window,
                    ..
                } = self.options.limits;
                let seconds = crash_window.as_secs();
                say(
                    "CRITICAL",
                    &format!(
                        "the agent {}, {crashes} crashes within {seconds} s: giving up",
                        describe_exit(ended)
                    ),
                );
                self.finish(
                    if self.fenced {
                        EXIT_FENCED
                    } else {
                        ended.status()
                    },
                    now,
                );
            }
        }
    }

    /// Schedules init's exit with `status`. It first stops a PostgreSQL that must not be left without an agent.
    fn finish(&mut self, status: u8, now: Moment) {
        self.agent = Agent::Gone;
        self.freezer.kill();
        // Outside a container PostgreSQL may outlive a normal exit: in a paused cluster, that is what the operator asked for. A container ends with
        // init, even if a smaller init is PID 1. A primary under a deadline must not be left with no process to enforce it, as when a restarted agent
        // is told to stop before its first turn.
        let ends_all = self.is_pid1 || self.options.container.is_some();
        let has_failed = !Ended::Status(status).is_clean();
        let left = fence::find(self.postmaster, self.data_dir.as_deref())
            .filter(|_| ends_all || has_failed || self.deadline.is_some());
        let stop = left.map(|postmaster| {
            say(
                "WARNING",
                &format!(
                    "PostgreSQL (pid {}) has lost its agent: stopping it with a fast shutdown",
                    postmaster.pid
                ),
            );
            Stop::begin(postmaster, Signal::INT, now + self.options.limits.fast_stop)
        });
        // The router drains after the agent, so that its clients have followed a leader's switchover first. After a failure nothing may delay the
        // exit, because standbys act on the end of the container.
        if self.told_to_stop && !self.told_to_quit && !has_failed && stop.is_none() {
            self.router.drain(now + ROUTER_STOP_TIMEOUT);
        }
        self.end = Some(PendingExit { status, stop });
    }

    /// Does what is due; returns the final status when there is nothing left to wait for.
    fn advance(&mut self, now: Moment) -> Option<u8> {
        self.freeze(now);
        if let Agent::Due(at) = self.agent
            && now >= at
            && self.end.is_none()
        {
            self.start_agent(now);
        }
        self.enforce_deadline(now);
        if self.end.is_none() && self.router.due().is_some_and(|at| now >= at) {
            let mut command = self.command();
            command
                .args(ROUTER_ARGUMENTS)
                .args(&self.options.args)
                .stdin(Stdio::null());
            self.router.start(command, now);
        }
        let end = self.end.as_mut()?;
        let stopped = end.stop.as_mut().is_none_or(|stop| stop.advance(now));
        let status = if self.fenced && !Ended::Status(end.status).is_clean() {
            EXIT_FENCED
        } else {
            end.status
        };
        if !stopped || self.router.awaited_until(now).is_some() {
            return None;
        }
        self.disarm_watchdog();
        Some(status)
    }

    /// Enforces the members' lease.
    fn freeze(&mut self, now: Moment) {
        let find = || fence::find(self.postmaster, self.data_dir.as_deref());
        match self.freezer.advance(now, find) {
            // No agent is left that could ever thaw it.
            Some(Change::Frozen) if self.end.is_some() => self.freezer.kill(),
            Some(Change::Frozen) => say(
                "WARNING",
                "froze PostgreSQL: neither a member nor the store has confirmed this leader in time (silence_failover_timeout)",
            ),
            Some(Change::Thawed) => say("INFO", "thawed PostgreSQL: this member still leads"),
            None => {}
        }
    }

    /// Disarms the dead agent's watchdog if PostgreSQL has stopped, because it would reset the machine needlessly.
    fn disarm_watchdog(&mut self) {
        let stopped = fence::find(self.postmaster, self.data_dir.as_deref()).is_none();
        let Some(device) = self.watchdog.take_if(|_| stopped) else {
            return;
        };
        match watchdog::disarm(&device) {
            Ok(()) => say(
                "WARNING",
                &format!(
                    "disarmed the watchdog {}: PostgreSQL is stopped",
                    device.display()
                ),
            ),
            Err(error) => say(
                "ERROR",
                &format!(
                    "cannot disarm the watchdog {}, it will reset this host: {error}",
                    device.display()
                ),
            ),
        }
    }

    /// The guard: stops PostgreSQL so that it is gone by the promised deadline.
    fn enforce_deadline(&mut self, now: Moment) {
        if self.fencing.is_none() {
            let Some(deadline) = self
                .deadline
                .filter(|deadline| now >= before(*deadline, QUIT_LEAD))
            else {
                return;
            };
            let noticed = std::mem::replace(&mut self.overdue, true);
            let Some(postmaster) = fence::find(self.postmaster, self.data_dir.as_deref()) else {
                if !noticed {
                    say(
                        "WARNING",
                        "the agent's lease is expiring and was not renewed; PostgreSQL is not running",
                    );
                }
                return;
            };
            // A machine that resumes after its deadline may already have a successor, so freeze its sessions before doing anything else.
            if now >= deadline {
                process::stop_with_children(postmaster);
            }
            let left = now.until(deadline).as_millis();
            say(
                "ERROR",
                &format!(
                    "the agent's lease ends in {left} ms and was not renewed: stopping PostgreSQL (pid {})",
                    postmaster.pid
                ),
            );
            self.fenced = true;
            self.freezer.kill();
            self.fencing = Some(Stop::begin(
                postmaster,
                Signal::QUIT,
                before(deadline, KILL_LEAD),
            ));
        }
        if let Some(stop) = &mut self.fencing
            && stop.advance(now)
        {
            say(
                "ERROR",
                "PostgreSQL is stopped, because this node's leadership could not be confirmed",
            );
            self.fencing = None;
            match self.agent {
                // The agent holds the device open, so no other process can disarm it while the agent lives.
                Agent::Running(agent) if self.watchdog.is_some() => {
                    say(
                        "ERROR",
                        &format!(
                            "killing the agent (pid {agent}), which would let the watchdog reset this host"
                        ),
                    );
                    let _ = rustix::process::kill_process(agent, Signal::KILL);
                }
                Agent::Running(_) => {}
                Agent::Due(_) | Agent::Gone => self.disarm_watchdog(),
            }
        }
    }

    fn start_agent(&mut self, now: Moment) {
        match self.spawn() {
            Ok(pid) => self.agent = Agent::Running(pid),
            Err(error) => {
                say(
                    "ERROR",
                    &format!("cannot start {}: {error}", self.options.program.display()),
                );
                self.agent = Agent::Gone;
                self.agent_ended(Ended::Status(101), now);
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

    fn spawn(&mut self) -> io::Result<Pid> {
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
        match &self.watchdog {
            Some(device) => command.env(guard::WATCHDOG_VARIABLE, device),
            None => command.env_remove(guard::WATCHDOG_VARIABLE),
        };
        match self.deadline {
            Some(_) => command.env(guard::DEADLINE_VARIABLE, "1"),
            None => command.env_remove(guard::DEADLINE_VARIABLE),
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

fn describe_exit(ended: Ended) -> String {
    match ended {
        Ended::Status(0) => "ended normally".to_owned(),
        Ended::Status(status) => format!("exited with status {status}"),
        Ended::Signal(signal) => format!("was killed by signal {signal}"),
    }
}
