//! The watchdog device of each node. It resets the host when keepalives stop for too long, even if everything else on the node is frozen.

use std::io;
use std::path::Path;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_member::watchdog::{self, Driver, Kind, Rules};

use super::process::Host;
use super::scheduler::with;
use super::{Allowed, LOOP_WAIT, World};
use crate::store::Dynamic;

/// `watchdog.safety_margin`, in seconds.
const SAFETY_MARGIN: i64 = 1;

/// How a cluster uses the devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Watchdog {
    Off,
    Automatic,
    Required,
}

pub(super) fn rules(dynamic: Dynamic, allowed: Allowed) -> Option<Rules> {
    let required = allowed.watchdog == Watchdog::Required;
    (allowed.watchdog != Watchdog::Off).then(|| {
        Rules::new(
            Kind::Linux,
            "/dev/simulated".into(),
            required,
            SAFETY_MARGIN,
            dynamic.ttl,
            LOOP_WAIT,
        )
    })
}

#[derive(Debug)]
pub(crate) struct Device {
    timeout: Duration,
    fires_at: Option<Moment>,
    /// The node cannot find the device until it is repaired.
    pub(crate) missing: bool,
    /// The device rejects keepalives until then.
    pub(crate) broken_until: Moment,
    /// The device has failed an agent, which does not try it again.
    pub(super) has_failed: bool,
    /// When the device last failed while it was armed.
    pub(crate) lost_at: Option<Moment>,
    /// When the agent last tried to arm the device or sent it a keepalive.
    pub(crate) guarded: Moment,
}

impl Device {
    pub(super) fn new() -> Self {
        Device {
            timeout: Duration::from_secs(60),
            fires_at: None,
            missing: false,
            broken_until: Moment(Duration::ZERO),
            has_failed: false,
            lost_at: None,
            guarded: Moment(Duration::ZERO),
        }
    }

    /// Whether the device will reset the host unless it gets a keepalive, whichever agent armed it.
    pub(crate) fn guards(&self) -> bool {
        self.fires_at.is_some()
    }

    pub(super) fn disarm(&mut self) {
        self.fires_at = None;
    }
}

impl World {
    /// Restarts the device's countdown.
    fn count_down(&mut self, node: usize) -> io::Result<()> {
        let device = &mut self.nodes[node].device;
        device.guarded = self.now;
        if device.missing || self.now < device.broken_until {
            device.has_failed = true;
            device.lost_at = device.lost_at.max(device.guards().then_some(self.now));
            return Err(io::Error::other("the device does not work"));
        }
        let at = *device.fires_at.insert(self.now + device.timeout);
        self.at(at, move |world| {
            if world.nodes[node]
                .device
                .fires_at
                .take_if(|it| *it == at)
                .is_some()
            {
                world.say(|| format!("n{node}: the watchdog resets the host"));
                world.coverage.reasons.insert("(host reset)".to_owned());
                let back = world.rng.between(3000, 12_000);
                world.nodes[node].was_reset = true;
                world.kill_container(node, back);
            }
        });
        Ok(())
    }

    /// Repairs the device, and restarts an agent that has given up on it, as an operator would.
    pub(super) fn repair_device(&mut self, node: usize) {
        let device = &mut self.nodes[node].device;
        (device.missing, device.broken_until) = (false, self.now);
        if std::mem::take(&mut device.has_failed) {
            self.kill_agent(node);
        }
    }
}

impl Driver for Host {
    fn open(&self, _: Kind, _: &Path) -> io::Result<Box<dyn watchdog::Device>> {
        with(|world| world.count_down(self.0))?;
        Ok(Box::new(*self))
    }

    fn is_there(&self, _: Kind, _: &Path) -> bool {
        self.node(|n| !n.device.missing)
    }
}

impl watchdog::Device for Host {
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.node(|n| n.device.timeout = timeout);
        self.keep_alive()
    }

    fn timeout(&mut self) -> io::Result<Duration> {
        Ok(self.node(|n| n.device.timeout))
    }

    fn on_close(&mut self) -> io::Result<watchdog::OnClose> {
        Ok(watchdog::OnClose::StopsIfDisarmed)
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        with(|world| world.count_down(self.0))
    }

    fn disarm(self: Box<Self>) -> io::Result<()> {
        self.node(|n| n.device.disarm());
        Ok(())
    }
}
