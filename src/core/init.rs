//! Init's decisions: when the agent is started again, when PostgreSQL is stopped or frozen, and how the container ends. The caller supplies the
//! time, and the [`Machine`] makes the system calls.

mod fence;
mod freeze;
mod restart;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::lease::{KILL_LEAD, QUIT_LEAD, before};
use crate::types::Moment;
use fence::Stop;
use freeze::{Change, Freezer};

pub use restart::{Crashes, Ended, describe_exit};

/// The processes and the device that init acts on. No call blocks.
pub trait Machine {
    /// A process of PostgreSQL, which is displayed as its pid.
    type Process: Copy + PartialEq + Display;

    /// The running postmaster.
    fn postmaster(&self) -> Option<Self::Process>;
    fn is_alive(&self, process: Self::Process) -> bool;
    fn children(&self, parent: Self::Process) -> Vec<Self::Process>;
    fn signal(&mut self, process: Self::Process, signal: Signal);
    /// Sends SIGSTOP to a process and then to its children. Returns the children, or `None` if it is gone.
    fn suspend_with_children(&mut self, parent: Self::Process) -> Option<Vec<Self::Process>>;
    /// Returns the new agent's pid, or `None` if it could not be started.
    fn start_agent(&mut self, inherited: Inherited) -> Option<i32>;
    fn kill_agent(&mut self, pid: i32);
    fn disarm_watchdog(&mut self, device: &Path) -> Result<(), String>;
    fn drain_router(&mut self, now: Moment);
    fn is_router_draining(&self, now: Moment) -> bool;
    /// Writes a line to the log.
    fn say(&mut self, level: &str, text: &str);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Int,
    Quit,
    Kill,
    Cont,
}

/// What a new agent learns about its dead predecessor.
#[derive(Debug, Clone, Default)]
pub struct Inherited {
    /// Init still enforces its deadline.
    pub has_deadline: bool,
    /// The device that it had armed.
    pub watchdog: Option<PathBuf>,
}

/// The exit status of an agent that ended normally, but whose log queue was full because nothing read it (spec/packaging.md §1.1).
pub const EXIT_LOG_QUEUE_FULL: u8 = 5;
/// The container's exit status if the guard had to stop PostgreSQL and no agent took charge of it afterwards.
pub const EXIT_FENCED: u8 = 75;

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

#[derive(Debug)]
enum Agent {
    Running(i32),
    /// The agent is dead and is restarted at this moment.
    Due(Moment),
    Gone,
}

/// Init's pending exit: its status, and the stop of PostgreSQL that it must wait for.
#[derive(Debug)]
struct PendingExit<P> {
    status: u8,
    stop: Option<Stop<P>>,
}

#[derive(Debug)]
pub struct Supervisor<P> {
    limits: Limits,
    /// Every process ends with init, as in a container.
    ends_all: bool,
    agent: Agent,
    crashes: Crashes,
    /// The watchdog device that the agent has armed.
    watchdog: Option<PathBuf>,
    /// Until when PostgreSQL may accept writes.
    deadline: Option<Moment>,
    /// Whether the deadline has come. PostgreSQL is then being stopped or is down, and any server that starts before the agent's next deadline or
    /// release is stopped too.
    overdue: bool,
    fencing: Option<Stop<P>>,
    freezer: Freezer<P>,
    /// Whether the guard has fired and no agent has sent a deadline or a release since.
    fenced: bool,
    /// SIGTERM, SIGINT or SIGQUIT has arrived, so a child that dies is not started again.
    told_to_stop: bool,
    end: Option<PendingExit<P>>,
}

impl<P: Copy + PartialEq + Display> Supervisor<P> {
    #[must_use]
    pub fn new(limits: Limits, ends_all: bool, now: Moment) -> Self {
        Supervisor {
            limits,
            ends_all,
            agent: Agent::Due(now),
            crashes: Crashes::new(limits.crashes, limits.crash_window),
            watchdog: None,
            deadline: None,
            overdue: false,
            fencing: None,
            freezer: Freezer::new(),
            fenced: false,
            told_to_stop: false,
            end: None,
        }
    }

    /// Arms the guard, moves its deadline, or with `None` releases it.
    pub fn set_deadline(&mut self, deadline: Option<Moment>) {
        self.deadline = deadline;
        (self.overdue, self.fenced) = (false, false);
    }

    pub fn freeze_at(&mut self, at: Option<Moment>) {
        self.freezer.set(at);
    }

    pub fn set_watchdog(&mut self, armed: Option<PathBuf>) {
        self.watchdog = armed;
    }

    /// The pid of the running agent.
    pub fn agent(&self) -> Option<i32> {
        match self.agent {
            Agent::Running(pid) => Some(pid),
            Agent::Due(_) | Agent::Gone => None,
        }
    }

    pub fn is_exiting(&self) -> bool {
        self.end.is_some()
    }

    /// Records that the signal `name` asks for a shutdown. The caller passes it on to a running agent.
    pub fn told_to_stop(
        &mut self,
        machine: &mut impl Machine<Process = P>,
        name: &str,
        now: Moment,
    ) {
        self.told_to_stop = true;
        if let Agent::Due(_) = self.agent {
            let line = format!("{name}: the agent is not running, and is not started again");
            machine.say("INFO", &line);
            self.finish(machine, 0, now);
        }
    }

    /// When [`Supervisor::advance`] is due if nothing else happens.
    pub fn next_deadline(&self, now: Moment) -> Option<Moment> {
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
        let freeze = self.freezer.next_check_at(now);
        [restart, fence, freeze, end].into_iter().flatten().min()
    }

    pub fn agent_ended(
        &mut self,
        machine: &mut impl Machine<Process = P>,
        ended: Ended,
        now: Moment,
    ) {
        self.agent = Agent::Gone;
        let postgres_runs = machine.postmaster().is_some();
        if self.fenced && self.fencing.is_none() {
            self.disarm_watchdog(machine);
        }
        if !ended.is_crash(postgres_runs) {
            let line = format!("the agent {}", describe_exit(ended));
            machine.say("INFO", &line);
            return self.finish(machine, ended.status(), now);
        }
        if self.told_to_stop {
            let line = format!("the agent {} while stopping", describe_exit(ended));
            machine.say("ERROR", &line);
            return self.finish(machine, ended.status(), now);
        }
        match self.crashes.count(now) {
            Some(wait) => {
                let postgres = if postgres_runs {
                    "; PostgreSQL keeps running"
                } else {
                    ""
                };
                let line = format!(
                    "the agent {}: starting it again in {} ms{postgres}",
                    describe_exit(ended),
                    wait.as_millis()
                );
                machine.say("ERROR", &line);
                self.agent = Agent::Due(now + wait);
            }
            None => {
                let Limits {
                    crashes,
                    crash_window,
                    ..
                } = self.limits;
                let seconds = crash_window.as_secs();
                let line = format!(
                    "the agent {}, {crashes} crashes within {seconds} s: giving up",
                    describe_exit(ended)
                );
                machine.say("CRITICAL", &line);
                self.finish(
                    machine,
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
    fn finish(&mut self, machine: &mut impl Machine<Process = P>, status: u8, now: Moment) {
        self.agent = Agent::Gone;
        self.freezer.kill(machine);
        // Outside a container PostgreSQL may outlive a normal exit: in a paused cluster, that is what the operator asked for. A container ends with
        // init, even if a smaller init is PID 1. A primary under a deadline must not be left with no process to enforce it, as when a restarted agent
        // is told to stop before its first turn.
        let has_failed = !Ended::Status(status).is_clean();
        let left = machine
            .postmaster()
            .filter(|_| self.ends_all || has_failed || self.deadline.is_some());
        let stop = left.map(|postmaster| {
            let line = format!(
                "PostgreSQL (pid {postmaster}) has lost its agent: stopping it with a fast shutdown"
            );
            machine.say("WARNING", &line);
            Stop::begin(
                machine,
                postmaster,
                Signal::Int,
                now + self.limits.fast_stop,
            )
        });
        // The router drains after the agent, so that its clients have followed a leader's switchover first. After a failure nothing may delay the
        // exit, because standbys act on the end of the container.
        if self.told_to_stop && !has_failed && stop.is_none() {
            machine.drain_router(now);
        }
        self.end = Some(PendingExit { status, stop });
    }

    /// Does what is due; returns the final status when there is nothing left to wait for.
    pub fn advance(&mut self, machine: &mut impl Machine<Process = P>, now: Moment) -> Option<u8> {
        self.freeze(machine, now);
        if let Agent::Due(at) = self.agent
            && now >= at
            && self.end.is_none()
        {
            self.start_agent(machine, now);
        }
        self.enforce_deadline(machine, now);

        let end = self.end.as_mut()?;
        let stopped = end
            .stop
            .as_mut()
            .is_none_or(|stop| stop.advance(machine, now));
        let status = if self.fenced && !Ended::Status(end.status).is_clean() {
            EXIT_FENCED
        } else {
            end.status
        };
        if !stopped || machine.is_router_draining(now) {
            return None;
        }
        self.disarm_watchdog(machine);
        Some(status)
    }

    /// Enforces the members' lease.
    fn freeze(&mut self, machine: &mut impl Machine<Process = P>, now: Moment) {
        match self.freezer.advance(machine, now) {
            // No agent is left that could ever thaw it.
            Some(Change::Frozen) if self.end.is_some() => self.freezer.kill(machine),
            Some(Change::Frozen) => machine.say(
                "WARNING",
                "froze PostgreSQL: neither a member nor the store has confirmed this leader in time (silence_failover_timeout)",
            ),
            Some(Change::Thawed) => machine.say("INFO", "thawed PostgreSQL: this member still leads"),
            None => {}
        }
    }

    /// Disarms the dead agent's watchdog if PostgreSQL has stopped, because it would reset the machine needlessly.
    fn disarm_watchdog(&mut self, machine: &mut impl Machine<Process = P>) {
        let stopped = machine.postmaster().is_none();
        let Some(device) = self.watchdog.take_if(|_| stopped) else {
            return;
        };
        match machine.disarm_watchdog(&device) {
            Ok(()) => machine.say(
                "WARNING",
                &format!(
                    "disarmed the watchdog {}: PostgreSQL is stopped",
                    device.display()
                ),
            ),
            Err(error) => machine.say(
                "ERROR",
                &format!(
                    "cannot disarm the watchdog {}, it will reset this host: {error}",
                    device.display()
                ),
            ),
        }
    }

    /// The guard: stops PostgreSQL so that it is gone by the agent's deadline.
    fn enforce_deadline(&mut self, machine: &mut impl Machine<Process = P>, now: Moment) {
        if self.fencing.is_none() {
            let Some(deadline) = self
                .deadline
                .filter(|deadline| now >= before(*deadline, QUIT_LEAD))
            else {
                return;
            };
            let noticed = std::mem::replace(&mut self.overdue, true);
            let Some(postmaster) = machine.postmaster() else {
                if !noticed {
                    machine.say(
                        "WARNING",
                        "the agent's lease is expiring and was not renewed; PostgreSQL is not running",
                    );
                }
                return;
            };
            // A machine that resumes after its deadline may already have a successor, so freeze its sessions before doing anything else.
            if now >= deadline {
                machine.suspend_with_children(postmaster);
            }
            let left = now.until(deadline).as_millis();
            machine.say(
                "ERROR",
                &format!(
                    "the agent's lease ends in {left} ms and was not renewed: stopping PostgreSQL (pid {postmaster})"
                ),
            );
            self.fenced = true;
            self.freezer.kill(machine);
            self.fencing = Some(Stop::begin(
                machine,
                postmaster,
                Signal::Quit,
                before(deadline, KILL_LEAD),
            ));
        }
        if let Some(stop) = &mut self.fencing
            && stop.advance(machine, now)
        {
            machine.say(
                "ERROR",
                "PostgreSQL is stopped, because this node's leadership could not be confirmed",
            );
            self.fencing = None;
            match self.agent {
                // The agent holds the device open, so no other process can disarm it while the agent lives.
                Agent::Running(agent) if self.watchdog.is_some() => {
                    let line = format!(
                        "killing the agent (pid {agent}), which would let the watchdog reset this host"
                    );
                    machine.say("ERROR", &line);
                    machine.kill_agent(agent);
                }
                Agent::Running(_) => {}
                Agent::Due(_) | Agent::Gone => self.disarm_watchdog(machine),
            }
        }
    }

    fn start_agent(&mut self, machine: &mut impl Machine<Process = P>, now: Moment) {
        let inherited = Inherited {
            has_deadline: self.deadline.is_some(),
            watchdog: self.watchdog.clone(),
        };
        match machine.start_agent(inherited) {
            Some(pid) => self.agent = Agent::Running(pid),
            None => self.agent_ended(machine, Ended::Status(101), now),
        }
    }
}
