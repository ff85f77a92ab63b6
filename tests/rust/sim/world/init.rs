//! Runs init's real decisions on a simulated machine, in a container or as a service on a host.

use std::path::Path;

use howdah_core::init::{Ended, Inherited, Limits, Machine, Signal, Supervisor};
use howdah_core::types::Moment;
use howdah_member::init::GuardError;

use super::node::INIT_WAKES;
use super::process::Host;
use super::scheduler::with;
use super::{Planted, World};
use crate::faults::production::Lasting;

/// The process ID of a postmaster's backends is its own plus this.
const BACKENDS: u64 = 1 << 32;

pub(super) struct Init {
    supervisor: Supervisor<u64>,
    /// The agent has ended, and init has not collected it yet.
    pub(super) ended: Option<Ended>,
    /// SIGTERM is pending.
    is_signalled: bool,
    /// When init runs next, in true time.
    alarm: Option<Moment>,
    /// How many milliseconds after init's exit it is started again.
    back: u64,
}

impl World {
    /// Starts the node's container or service after `delay` milliseconds, unless it runs by then.
    pub(crate) fn boot(&mut self, node: usize, delay: u64) {
        self.soon(delay, move |world| {
            if world.has(node, Lasting::Killed) || world.has(node, Lasting::PowerCut) {
                return;
            }
            let supervisor = Supervisor::new(Limits::default(), !world.on_hosts, world.local(node));
            let back = world.rng.between(500, 4000);
            let n = &mut world.nodes[node];
            (n.up, n.was_reset) = (true, false);
            n.init.get_or_insert(Init {
                supervisor,
                ended: None,
                is_signalled: false,
                alarm: None,
                back,
            });
            world.run_init(node);
        });
    }

    /// Sends SIGTERM to init, and starts it again `back` milliseconds after its exit.
    pub(crate) fn ask_to_stop(&mut self, node: usize, back: u64) {
        self.tell_init(node, |init| (init.is_signalled, init.back) = (true, back));
    }

    /// Kills init and the agent. On a host, PostgreSQL outlives them, and systemd starts the service again at once.
    pub(crate) fn kill_init(&mut self, node: usize) {
        self.nodes[node].init = None;
        self.nodes[node].orphan = self.nodes[node].pg.postmaster();
        self.kill_agent(node);
        self.boot(node, 100);
    }

    /// Changes what init knows, and lets it run.
    pub(super) fn tell_init(&mut self, node: usize, tell: impl FnOnce(&mut Init)) {
        if let Some(init) = &mut self.nodes[node].init {
            tell(init);
            self.run_init_by(node, self.now);
        }
    }

    fn run_init_by(&mut self, node: usize, at: Moment) {
        if let Some(init) = &mut self.nodes[node].init
            && init.alarm.is_none_or(|alarm| at < alarm)
        {
            init.alarm = Some(at);
            self.at(at, move |world| {
                let init = world.nodes[node].init.as_mut();
                if init
                    .and_then(|it| it.alarm.take_if(|alarm| *alarm == at))
                    .is_some()
                {
                    world.run_init(node);
                }
            });
        }
    }

    fn run_init(&mut self, node: usize) {
        let thaw = Moment(self.nodes[node].halted_until.0.saturating_sub(INIT_WAKES));
        if self.now < thaw {
            return self.run_init_by(node, thaw);
        }
        let (now, n) = (self.local(node), &mut self.nodes[node]);
        let Some(mut init) = n.init.take() else {
            return;
        };
        if let Some(agent) = n.agent.as_mut().filter(|_| init.is_signalled) {
            // Init forwards the signal together with SIGCONT.
            (agent.is_signalled, n.frozen_until) = (true, n.frozen_until.min(self.now));
            n.wake();
        }
        let kernel = &mut Kernel { world: self, node };
        if std::mem::take(&mut init.is_signalled) {
            init.supervisor.told_to_stop(kernel, "SIGTERM", now);
        }
        if let Some(ended) = init.ended.take() {
            if kernel.world.planted == Some(Planted::ExitsUnderADeadline)
                && ended == Ended::Status(0)
            {
                init.supervisor.set_deadline(None);
            }
            init.supervisor.agent_ended(kernel, ended, now);
        }
        match init.supervisor.advance(kernel, now) {
            Some(_) if self.on_hosts => self.boot(node, init.back),
            Some(_) => self.kill_container(node, init.back),
            None => {
                let next = init.supervisor.next_deadline(now);
                self.nodes[node].init = Some(init);
                if let Some(next) = next {
                    self.run_init_by(node, self.nodes[node].clock.when(next));
                }
            }
        }
    }
}

struct Kernel<'a> {
    world: &'a mut World,
    node: usize,
}

impl Machine for Kernel<'_> {
    type Process = u64;

    fn postmaster(&self) -> Option<u64> {
        self.world.nodes[self.node].pg.postmaster()
    }

    fn is_alive(&self, process: u64) -> bool {
        self.postmaster() == Some(process % BACKENDS)
    }

    fn children(&self, parent: u64) -> Vec<u64> {
        vec![parent + BACKENDS]
    }

    fn signal(&mut self, process: u64, signal: Signal) {
        match signal {
            _ if !self.is_alive(process) => {}
            Signal::Int => self.world.shut_down_fast(self.node),
            Signal::Quit => self.world.shut_down_immediately(self.node),
            Signal::Kill => self.world.kill_postgres(self.node),
            Signal::Cont => self.world.nodes[self.node].pg.suspended &= process < BACKENDS,
        }
    }

    fn suspend_with_children(&mut self, parent: u64) -> Option<Vec<u64>> {
        self.is_alive(parent).then(|| {
            self.world.nodes[self.node].pg.suspended = true;
            self.children(parent)
        })
    }

    fn start_agent(&mut self, mut inherited: Inherited) -> Option<i32> {
        inherited.has_deadline |= self.world.planted == Some(Planted::TrustsANewInit);
        self.world.spawn_agent(self.node, inherited).try_into().ok()
    }

    fn kill_agent(&mut self, _pid: i32) {
        let node = self.node;
        self.world.soon(0, move |world| world.kill_agent(node));
    }

    fn disarm_watchdog(&mut self, _device: &Path) -> Result<(), String> {
        self.world.nodes[self.node].device.disarm();
        Ok(())
    }

    fn drain_router(&mut self, _now: Moment) {}

    fn is_router_draining(&self, _now: Moment) -> bool {
        false
    }

    fn say(&mut self, level: &str, text: &str) {
        self.world
            .say(|| format!("n{}: init: {level} {text}", self.node));
    }
}

impl Host {
    fn tell(self, tell: impl FnOnce(&mut Supervisor<u64>)) -> Result<(), GuardError> {
        with(|world| world.tell_init(self.0, |init| tell(&mut init.supervisor)));
        Ok(())
    }
}

impl howdah_member::init::Init for Host {
    fn is_active(&self) -> bool {
        true
    }

    fn set_deadline(&self, deadline: Moment) -> Result<(), GuardError> {
        self.node(|n| n.orphan = None);
        let deadline = with(|world| !world.core_alone).then_some(deadline);
        self.tell(|init| init.set_deadline(deadline))
    }

    fn release(&self) -> Result<(), GuardError> {
        self.node(|n| n.orphan = None);
        self.tell(|init| init.set_deadline(None))
    }

    fn freeze_at(&self, at: Option<Moment>) -> Result<(), GuardError> {
        self.tell(|init| init.freeze_at(at))
    }

    fn watchdog(&self, armed: Option<&Path>) -> Result<(), GuardError> {
        self.tell(|init| init.set_watchdog(armed.map(Path::to_owned)))
    }
}
