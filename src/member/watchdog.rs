//! The watchdog device: a timer in the kernel or the hardware that resets the host unless it gets keepalives in time (spec/ha.md §21). It is the last
//! guard, for when the kernel or init hangs, or PostgreSQL cannot be stopped.
//!
//! Other code decides when to arm it, send keepalives and disarm it. This module has the device and its rules: which timeouts are acceptable, what a
//! failure means in each mode, and that a failed device is not tried again until its settings change.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use howdah_core::lease;
use rustix::io::Errno;

/// The driver that the settings name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `default`: a Linux watchdog device.
    Linux,
    /// `testing`: a pipe or a file in place of a device.
    Testing,
    /// Any other name, as in Patroni: there is no device.
    Absent,
}

impl Kind {
    #[must_use]
    pub fn named(name: &str) -> Kind {
        match name {
            "default" => Kind::Linux,
            "testing" => Kind::Testing,
            _ => Kind::Absent,
        }
    }
}

/// The watchdog's effective settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rules {
    pub driver: Kind,
    pub device: PathBuf,
    /// Whether this member may lead only with a working device.
    pub required: bool,
    /// How long after the last keepalive the host is reset, in whole seconds.
    pub timeout: Duration,
    /// The shortest acceptable timeout. A device that fires sooner would reset healthy hosts.
    pub shortest: Duration,
}

impl Rules {
    #[must_use]
    pub fn new(
        driver: Kind,
        device: PathBuf,
        required: bool,
        safety_margin: i64,
        ttl: Duration,
        loop_wait: Duration,
    ) -> Rules {
        let timeout = lease::watchdog_timeout(ttl, safety_margin);
        Rules {
            driver,
            device,
            required,
            timeout,
            shortest: lease::shortest_watchdog_timeout(ttl, loop_wait, timeout),
        }
    }
}

/// What becomes of a device's timer when the device is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnClose {
    /// It stops only if the device was disarmed (magic close), so it outlasts an agent that dies.
    StopsIfDisarmed,
    /// It stops, even if the agent has died, because the driver has no magic close.
    Stops,
    /// It goes on, because the driver runs with `nowayout`.
    GoesOn,
}

/// An open device, whose timer is running.
pub trait Device: fmt::Debug + Send {
    /// Sets the timeout; the device may round it.
    ///
    /// # Errors
    /// Fails if the device does not support setting the timeout, or rejects this value.
    fn set_timeout(&mut self, timeout: Duration) -> io::Result<()>;

    /// The timeout in force.
    ///
    /// # Errors
    /// Fails if the device does not report its timeout.
    fn timeout(&mut self) -> io::Result<Duration>;

    /// What closing the device does to its timer.
    ///
    /// # Errors
    /// Fails if the device does not report its capabilities.
    fn on_close(&mut self) -> io::Result<OnClose>;

    /// Restarts the timer.
    ///
    /// # Errors
    /// Fails if the device does not accept the keepalive.
    fn keep_alive(&mut self) -> io::Result<()>;

    /// Stops the timer and closes the device. For a device that is only dropped, see [`OnClose`].
    ///
    /// # Errors
    /// Fails if the device cannot be disarmed. It then keeps counting.
    fn disarm(self: Box<Self>) -> io::Result<()>;
}

/// Opens devices.
pub trait Driver: fmt::Debug + Send {
    /// Opens the device, which starts its timer.
    ///
    /// # Errors
    /// Fails if the device is missing, is in use, or may not be opened.
    fn open(&self, kind: Kind, path: &Path) -> io::Result<Box<dyn Device>>;

    /// Whether there is a device that may be opened. Does not open it, because that starts the timer.
    fn is_there(&self, kind: Kind, path: &Path) -> bool;
}

#[derive(Debug)]
pub struct Watchdog {
    driver: Box<dyn Driver>,
    /// The settings, or `None` if the mode is off.
    rules: Option<Rules>,
    state: State,
    /// The devices that guard nothing at the moment and cannot be stopped. They get keepalives instead, so that they do not reset a healthy host.
    unstoppable: BTreeMap<PathBuf, Box<dyn Device>>,
}

#[derive(Debug)]
enum State {
    Idle,
    /// An earlier agent died and left this device counting.
    Left(PathBuf),
    Armed {
        device: Box<dyn Device>,
        path: PathBuf,
        timeout: Duration,
    },
    /// The device has failed and is not tried again until the settings change.
    Failed,
}

/// Why the device is not used.
#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error("cannot open it: {0}")]
    Open(#[source] io::Error),
    #[error("it does not report its timeout: {0}")]
    Mute(#[source] io::Error),
    #[error(
        "a timeout of {timeout} s is too short: at least {shortest} s are needed between two renewals of the leader key and for stopping \
         PostgreSQL; raise ttl or lower watchdog.safety_margin"
    )]
    TooShort { timeout: u64, shortest: u64 },
    #[error("its timeout is {actual} s and cannot be set to {wanted} s")]
    TooLong { actual: u64, wanted: u64 },
    #[error("it does not accept keepalives: {0}")]
    KeepAlive(#[source] io::Error),
}

impl Watchdog {
    /// Creates a watchdog that is not armed. `left` is a device that a dead predecessor had armed.
    #[must_use]
    pub fn new(driver: Box<dyn Driver>, rules: Option<Rules>, left: Option<PathBuf>) -> Self {
        Watchdog {
            driver,
            rules,
            state: left.map_or(State::Idle, State::Left),
            unstoppable: BTreeMap::new(),
        }
    }

    /// Applies changed settings. The device is disarmed so that it can be armed with them, and a failed device may be tried again.
    pub fn configure(&mut self, rules: Option<Rules>) {
        if self.rules == rules {
            return;
        }
        self.disarm();
        if matches!(self.state, State::Failed) {
            self.state = State::Idle;
        }
        self.rules = rules;
    }

    /// Whether the device should be armed: the mode is not off, and the device is neither armed nor, in mode `automatic`, known to have failed.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        match (&self.rules, &self.state) {
            (None, _) | (Some(_), State::Armed { .. }) => false,
            (Some(rules), State::Failed) => rules.required,
            (Some(_), State::Idle | State::Left(_)) => true,
        }
    }

    /// Whether the watchdog allows this member to lead: the mode is not `required`, or the device is armed or could be.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        let Some(rules) = self.rules.as_ref().filter(|rules| rules.required) else {
            return true;
        };
        match &self.state {
            State::Armed { .. } => true,
            State::Failed => false,
            State::Idle | State::Left(_) => {
                rules.timeout >= rules.shortest && self.driver.is_there(rules.driver, &rules.device)
            }
        }
    }

    /// The armed device and how long after the last keepalive it fires.
    #[must_use]
    pub fn armed(&self) -> Option<(&Path, Duration)> {
        match &self.state {
            State::Armed { path, timeout, .. } => Some((path, *timeout)),
            State::Idle | State::Left(_) | State::Failed => None,
        }
    }

    /// Arms the device, which counts as the first keepalive. A failure is logged once, and the device is not tried again until the settings change.
    pub fn arm(&mut self) {
        self.attempt(true);
    }

    /// Like [`Watchdog::arm`], but returns `false` if a pipe stands for the device and has no reader yet, so that the caller can try again.
    #[must_use]
    pub fn arm_if_read(&mut self) -> bool {
        self.attempt(false)
    }

    fn attempt(&mut self, last: bool) -> bool {
        if !self.is_wanted() || matches!(self.state, State::Failed) {
            return true;
        }
        let Some(rules) = self.rules.clone() else {
            return true;
        };
        match self.open(&rules) {
            Ok((device, timeout)) => {
                tracing::info!(
                    device = %rules.device.display(),
                    "the watchdog is armed: it resets this host {} s after the last keepalive",
                    timeout.as_secs()
                );
                self.state = State::Armed {
                    device,
                    path: rules.device,
                    timeout,
                };
            }
            Err(Unusable::Open(error))
                if !last && rules.driver == Kind::Testing && is_unread(&error) =>
            {
                return false;
            }
            Err(reason) => self.give_up(&rules, &reason),
        }
        true
    }

    fn open(&mut self, rules: &Rules) -> Result<(Box<dyn Device>, Duration), Unusable> {
        let too_short = |timeout: Duration| Unusable::TooShort {
            timeout: timeout.as_secs(),
            shortest: rules.shortest.as_secs_f64().ceil() as u64,
        };
        // If there is no device, its timeout does not matter. Let the open report that it is missing.
        if rules.timeout < rules.shortest && self.driver.is_there(rules.driver, &rules.device) {
            return Err(too_short(rules.timeout));
        }
        let opened = match self.unstoppable.remove(&rules.device) {
            Some(device) => Ok(device),
            None => self.driver.open(rules.driver, &rules.device),
        };
        let mut device = opened.map_err(Unusable::Open)?;
        if let Err(error) = device.set_timeout(rules.timeout) {
            tracing::warn!(device = %rules.device.display(), "the watchdog's timeout cannot be set: {error}");
        }
        let reason = match device.timeout() {
            Err(error) => Unusable::Mute(error),
            Ok(actual) if actual < rules.shortest => too_short(actual),
            Ok(actual) if actual > rules.timeout && rules.required => Unusable::TooLong {
                actual: actual.as_secs(),
                wanted: rules.timeout.as_secs(),
            },
            Ok(actual) => {
                if actual > rules.timeout {
                    tracing::warn!(
                        "the watchdog fires after {} s, not after {} s as configured",
                        actual.as_secs(),
                        rules.timeout.as_secs()
                    );
                }
                warn_of_limits(device.as_mut(), &rules.device);
                match device.keep_alive() {
                    Ok(()) => return Ok((device, actual)),
                    Err(error) => Unusable::KeepAlive(error),
                }
            }
        };
        self.close(device, rules.device.clone());
        Err(reason)
    }

    /// Stops a device's timer, or else keeps the device open for keepalives. Returns whether the timer was stopped.
    fn close(&mut self, mut device: Box<dyn Device>, path: PathBuf) -> bool {
        if device.on_close().is_ok_and(|it| it == OnClose::GoesOn) {
            self.unstoppable.insert(path, device);
            self.feed_unstoppable();
            return false;
        }
        let disarmed = device.disarm();
        if let Err(error) = &disarmed {
            tracing::error!("the watchdog cannot be disarmed, it will reset this host: {error}");
        }
        disarmed.is_ok()
    }

    fn feed_unstoppable(&mut self) {
        self.unstoppable.retain(|path, device| {
            let fed = device.keep_alive();
            if let Err(error) = &fed {
                let path = path.display();
                tracing::error!("the watchdog {path} accepts no keepalive and cannot be stopped, it will reset this host: {error}");
            }
            fed.is_ok()
        });
    }

    fn give_up(&mut self, rules: &Rules, reason: &Unusable) {
        let device = rules.device.display();
        let absent =
            matches!(reason, Unusable::Open(error) if error.kind() == io::ErrorKind::NotFound);
        if rules.required {
            tracing::error!(
                "the required watchdog {device} is unusable, this node does not lead: {reason}"
            );
        } else if absent {
            // This is usual in a container, and mode `automatic` allows it.
            tracing::info!("no watchdog: there is no device {device}");
        } else {
            tracing::warn!("continuing without the watchdog {device}: {reason}");
        }
        self.state = State::Failed;
    }

    /// Restarts the timer. Call it right after the leader key was confirmed, and for no other reason.
    pub fn keep_alive(&mut self) {
        self.feed_unstoppable();
        let State::Armed { device, .. } = &mut self.state else {
            return;
        };
        if let (Err(error), Some(rules)) = (device.keep_alive(), self.rules.clone()) {
            self.disarm();
            self.give_up(&rules, &Unusable::KeepAlive(error));
        }
    }

    /// Stops the timer. Call it in every turn in which PostgreSQL does not accept writes, because a device that cannot be stopped gets a keepalive
    /// instead.
    pub fn disarm(&mut self) {
        self.feed_unstoppable();
        match std::mem::replace(&mut self.state, State::Idle) {
            State::Armed { device, path, .. } => {
                if self.close(device, path) {
                    tracing::info!("the watchdog is disarmed");
                }
            }
            // Every driver disarms by writing the same character.
            State::Left(path) => match self.driver.open(Kind::Linux, &path) {
                Ok(device) => {
                    if self.close(device, path) {
                        tracing::info!("the watchdog that the last agent had armed is disarmed");
                    }
                }
                Err(error) => tracing::error!(
                    "cannot disarm the watchdog {} of the last agent, it will reset this host: {error}",
                    path.display()
                ),
            },
            State::Failed => self.state = State::Failed,
            State::Idle => {}
        }
    }

    /// Whether a dead predecessor left a device counting.
    #[must_use]
    pub(crate) fn is_armed_by_predecessor(&self) -> bool {
        matches!(self.state, State::Left(_))
    }
}

fn warn_of_limits(device: &mut dyn Device, path: &Path) {
    let path = path.display();
    match device.on_close() {
        Ok(OnClose::StopsIfDisarmed) => {}
        Ok(OnClose::Stops) => tracing::warn!(
            "the watchdog {path} has no magic close, so it stops if the agent is killed, and guards only against an agent or host that hangs; \
             use a driver that has it, such as softdog"
        ),
        Ok(OnClose::GoesOn) => tracing::warn!(
            "the watchdog {path} cannot be stopped (nowayout), so this host is reset whenever the agent is stopped or restarted; \
             load its driver with nowayout=0"
        ),
        Err(error) => {
            tracing::warn!("the watchdog {path} does not say whether it can be stopped: {error}")
        }
    }
}

/// Whether opening a pipe failed because it has no reader yet.
fn is_unread(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::NXIO)
}
