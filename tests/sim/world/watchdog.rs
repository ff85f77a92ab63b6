//! The watchdog device of each node. It resets the host when keepalives stop for too long, even if everything else on the node is frozen.

use std::time::Duration;

use howdah::ha::observation::WatchdogView;
use howdah::lease::{Margins, margins};
use howdah::types::Moment;

use super::{Event, LOOP_WAIT, RETRY, TTL, World};

/// The time from the last keepalive until the device fires.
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
    /// The agent that armed the device is dead.
    Left,
    Armed,
    /// The device has failed, and the current agent does not use it again.
    Failed,
}

#[derive(Debug)]
pub(crate) struct Device {
    state: State,
    /// The token of the running countdown, or `None` if none runs.
    counting: Option<u64>,
    /// The node cannot find the device until it is repaired.
    pub(crate) missing: bool,
    /// The device rejects keepalives until then.
    pub(crate) broken_until: Moment,
    /// When the agent last tried to arm the device or sent it a keepalive.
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

    /// Whether the device will reset the host unless it gets a keepalive, whichever agent armed it.
    pub(crate) fn guards(&self) -> bool {
        self.counting.is_some()
    }

    /// Records that the agent has died. A running countdown continues.
    pub(super) fn leave(&mut self) {
        self.state = if self.counting.is_some() {
            State::Left
        } else {
            State::Idle
        };
    }

    /// Stops the countdown, because the node has no primary to guard.
    pub(super) fn disarm(&mut self) {
        self.counting = None;
        if self.state != State::Failed {
            self.state = State::Idle;
        }
    }

    /// Repairs the device, as an operator would before reloading the configuration.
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
                    is_ready: true,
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
            is_ready: !wanted,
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

    /// Sends a keepalive to an armed device, after the lease was confirmed.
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

    /// Disarms the device at the end of a turn, unless the server accepts writes or may soon. A paused cluster always disarms it.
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

    /// Fires the device, if `token` still identifies the running countdown.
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

    /// Disarms the device after init has stopped PostgreSQL. Only the process that holds the device can disarm it, so init kills and restarts the
    /// agent.
    pub(super) fn disarm_by_init(&mut self, node: usize) {
        if self.nodes[node].device.counting.is_none() {
            return;
        }
        self.nodes[node].device.disarm();
        if self.nodes[node].agent.is_some() {
            self.boot(node, 200);
        }
    }

    /// Returns the margins before the end of the lease. With an armed device, the agent and init must finish before it fires.
    pub(super) fn margins(&self, node: usize) -> Margins {
        margins(TTL, self.nodes[node].device.is_armed().then_some(TIMEOUT))
    }

    /// How long before the end of the lease the agent begins to stop PostgreSQL.
    pub(super) fn stop_margin(&self, node: usize) -> Duration {
        self.margins(node).stop
    }

    /// How long after sending a renewal the node may still acknowledge commits without violating S1.
    pub(super) fn relied_on(&self, node: usize) -> Duration {
        if self.guarantees_full_ttl {
            return TTL;
        }
        // Allow as long as Patroni's leader would keep running, plus the time for a stop.
        TTL.min(LOOP_WAIT + RETRY + self.stop_margin(node))
    }

    /// How long before the end of the lease init stops PostgreSQL.
    pub(super) fn guard_margin(&self, node: usize) -> Duration {
        self.margins(node).fence
    }
}
