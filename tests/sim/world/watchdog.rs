//! The watchdog device of each node. It resets the host when it has not been kept alive for long enough, whatever else stands still.

use std::time::Duration;

use howdah::ha::observation::WatchdogView;
use howdah::lease::{Margins, margins};
use howdah::types::Moment;

use super::{Event, LOOP_WAIT, RETRY, TTL, World};

/// From its last keepalive until it fires.
const TIMEOUT: Duration = Duration::from_secs(9);

/// How a cluster uses the devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Watchdog {
    Off,
    Automatic,
    Required,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    /// The agent that had armed it is dead.
    Left,
    Armed,
    /// This agent leaves it alone.
    Failed,
}

#[derive(Debug)]
pub(crate) struct Device {
    state: State,
    /// The countdown; `None`: it does not run.
    counting: Option<u64>,
    /// There is none, as far as this node can see, until somebody looks after it.
    pub(crate) missing: bool,
    /// It takes no keepalives until then.
    pub(crate) broken_until: Moment,
    /// When it was last armed.
    pub(crate) guarded: Moment,
}

impl Device {
    pub(super) fn new() -> Self {
        Device {
            state: State::Idle,
            counting: None,
            missing: false,
            broken_until: Moment(Duration::ZERO),
            guarded: Moment(Duration::ZERO),
        }
    }

    fn is_armed(&self) -> bool {
        self.state == State::Armed
    }

    /// It will reset the host if nobody looks after the lease, whoever armed it.
    pub(crate) fn guards(&self) -> bool {
        self.counting.is_some()
    }

    /// Its agent is dead; the device does not know.
    pub(super) fn leave(&mut self) {
        self.state = if self.counting.is_some() {
            State::Left
        } else {
            State::Idle
        };
    }

    /// Nothing that is to be reset for accepts writes here (any more).
    pub(super) fn disarm(&mut self) {
        self.counting = None;
        if self.state != State::Failed {
            self.state = State::Idle;
        }
    }

    /// Somebody has repaired it and has the settings read again.
    pub(super) fn repair(&mut self, now: Moment) {
        (self.missing, self.broken_until) = (false, now);
        if self.state == State::Failed {
            self.state = State::Idle;
        }
    }
}

impl World {
    pub(super) fn watchdog_view(&self, node: usize) -> WatchdogView {
        let device = &self.nodes[node].device;
        let required = match self.allowed.watchdog {
            Watchdog::Off => {
                return WatchdogView {
                    armed: true,
                    usable: true,
                };
            }
            Watchdog::Automatic => false,
            Watchdog::Required => true,
        };
        let (wanted, works) = match device.state {
            State::Armed => (false, true),
            State::Failed => (required, false),
            State::Idle | State::Left => (true, !device.missing),
        };
        WatchdogView {
            armed: !wanted,
            usable: !required || works,
        }
    }

    pub(super) fn arm(&mut self, node: usize) {
        let now = self.now;
        let device = &mut self.nodes[node].device;
        match device.state {
            State::Armed | State::Failed => return,
            State::Idle | State::Left => {}
        }
        device.state = if device.missing {
            State::Failed
        } else {
            State::Armed
        };
        device.guarded = now;
        self.keep_alive(node);
    }

    /// The lease was confirmed.
    pub(super) fn keep_alive(&mut self, node: usize) {
        let now = self.now;
        self.order += 1;
        let token = self.order;
        let device = &mut self.nodes[node].device;
        if !device.is_armed() {
            return;
        }
        device.guarded = now;
        if now < device.broken_until {
            (device.state, device.counting) = (State::Failed, None);
            return;
        }
        device.counting = Some(token);
        let millis = u64::try_from(TIMEOUT.as_millis()).unwrap_or(0);
        self.at(millis, Event::Reset { node, token });
    }

    /// At the end of a turn: a device is for a server that accepts writes, or may soon.
    pub(super) fn tend_watchdog(&mut self, node: usize) {
        let n = &mut self.nodes[node];
        let Some(agent) = n.agent.as_ref() else {
            return;
        };
        let needed = agent
            .obs
            .as_ref()
            .is_some_and(|obs| howdah::ha::may_write(obs));
        if agent.dynamic.pause || !needed {
            n.device.disarm();
        }
    }

    /// The device fires, if that countdown is still the present one.
    pub(super) fn reset(&mut self, node: usize, token: u64) {
        let device = &mut self.nodes[node].device;
        if device.counting != Some(token) {
            return;
        }
        device.counting = None;
        self.say(|| format!("n{node}: the watchdog resets the host"));
        self.reasons.insert("(host reset)".to_owned());
        let back = self.rng.between(3000, 12_000);
        self.lose_lifelines_to(node);
        self.kill_container(node, back);
    }

    /// Init has stopped PostgreSQL: only who holds the device can disarm it, so the agent is ended.
    pub(super) fn disarm_by_init(&mut self, node: usize) {
        if self.nodes[node].device.counting.is_none() {
            return;
        }
        self.nodes[node].device.disarm();
        if self.nodes[node].agent.is_some() {
            self.boot(node, 200);
        }
    }

    /// With an armed device everybody else has to be done before it fires.
    pub(super) fn margins(&self, node: usize) -> Margins {
        margins(TTL, self.nodes[node].device.is_armed().then_some(TIMEOUT))
    }

    /// The agent begins to stop PostgreSQL so long before its lease ends.
    pub(super) fn stop_margin(&self, node: usize) -> Duration {
        self.margins(node).stop
    }

    /// What was acknowledged so long after a renewal was sent was rightly acknowledged.
    pub(super) fn relied_on(&self, node: usize) -> Duration {
        if self.guarantees_full_ttl {
            return TTL;
        }
        // As long as Patroni's leader goes on, and the time that a stop may take.
        TTL.min(LOOP_WAIT + RETRY + self.stop_margin(node))
    }

    /// Init stops it so long before.
    pub(super) fn guard_margin(&self, node: usize) -> Duration {
        self.margins(node).fence
    }
}
