//! The agent's side of the guard. After every confirmed renewal of its lease, the agent sends a deadline. Without a new one, init stops
//! PostgreSQL by that deadline, whatever state the agent is in.
//!
//! Nothing here blocks. A full pipe means that init is not reading, which is reported as an error.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use howdah_core::types::Moment;
use rustix::fs::OFlags;
use rustix::net::RecvFlags;
use rustix::process::{Signal, set_parent_process_death_signal};

use super::message::Message;
use super::process::ProcessId;
use super::{GuardError, Init, lifeline};

/// The internal variable that tells the agent that its standard input is the guard's pipe. It is not a setting. Its value is init's pid, so that a
/// copy that a grandchild inherits has no effect.
pub(super) const PID_VARIABLE: &str = "HOWDAH_GUARD_PID";

/// The internal variable that tells an agent which watchdog device its dead predecessor had armed.
pub(super) const WATCHDOG_VARIABLE: &str = "HOWDAH_GUARD_WATCHDOG";

/// The internal variable that tells an agent that init still enforces the deadline of its dead predecessor.
pub(super) const DEADLINE_VARIABLE: &str = "HOWDAH_GUARD_DEADLINE";

/// Whether init will stop a primary that this agent's predecessor left running. A new init will not: it knows no deadline for a server that
/// has outlived the previous init.
#[must_use]
pub fn enforces_earlier_deadline() -> bool {
    is_guarded() && std::env::var_os(DEADLINE_VARIABLE).is_some()
}

/// The watchdog device that was armed when this agent's predecessor died. It keeps counting until it is taken over or disarmed.
#[must_use]
pub fn watchdog_left_armed() -> Option<PathBuf> {
    is_guarded()
        .then(|| std::env::var_os(WATCHDOG_VARIABLE))
        .flatten()
        .map(PathBuf::from)
}

/// Whether this process is an agent that init started: its parent is the process that the variable names.
#[must_use]
pub fn is_guarded() -> bool {
    std::env::var_os(PID_VARIABLE).is_some_and(|value| names_parent(&value))
}

fn names_parent(value: &OsStr) -> bool {
    let parent = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get().to_string());
    parent.is_some_and(|parent| value == parent.as_str())
}

/// The handle on init. Cheap to clone; without init every call succeeds and does nothing.
#[derive(Debug, Clone)]
pub struct Guard {
    pipe: Option<Arc<Mutex<File>>>,
    /// The socket to which lifelines are sent.
    entry: Option<Arc<OwnedFd>>,
}

impl Guard {
    /// Returns the guard of this process. Call it first in the agent, before any child is started.
    ///
    /// Moves the pipe off standard input and puts /dev/null there, so that no child of the agent inherits it. The agent gets SIGTERM if init dies.
    ///
    /// # Errors
    /// Fails if the pipe that init announced cannot be used.
    pub fn from_env() -> Result<Guard, GuardError> {
        if !is_guarded() {
            return Ok(Guard::none());
        }
        // An agent that outlived init would run unguarded, and hold the ports where a service manager can neither stop nor replace it.
        set_parent_process_death_signal(Some(Signal::TERM)).map_err(io::Error::from)?;
        let pipe = io::stdin().as_fd().try_clone_to_owned()?;
        // An init of another version may have sent no descriptor, or may use a real pipe instead of a socket.
        let entry = lifeline::receive(pipe.as_fd(), RecvFlags::empty());
        rustix::stdio::dup2_stdin(File::open("/dev/null")?).map_err(io::Error::from)?;
        Ok(Guard {
            entry: entry.ok().flatten().map(Arc::new),
            ..Guard::on(pipe)?
        })
    }

    /// A guard that does nothing, for a process that does not run under init.
    #[must_use]
    pub fn none() -> Guard {
        Guard {
            pipe: None,
            entry: None,
        }
    }

    fn on(pipe: OwnedFd) -> Result<Guard, GuardError> {
        let flags = rustix::fs::fcntl_getfl(&pipe).map_err(io::Error::from)?;
        rustix::fs::fcntl_setfl(&pipe, flags | OFlags::NONBLOCK).map_err(io::Error::from)?;
        Ok(Guard {
            pipe: Some(Arc::new(Mutex::new(File::from(pipe)))),
            entry: None,
        })
    }

    /// The handle for connections that end with this container. Returns `None` if init provides none, as when the container may outlive init.
    #[must_use]
    pub fn lifelines(&self) -> Option<Lifelines> {
        let entry = self.entry.clone()?;
        Some(Lifelines {
            entry,
            guard: self.clone(),
        })
    }

    /// Tells init which postmaster to stop. Call it whenever one has been started or found running.
    ///
    /// # Errors
    /// Fails if there is no such process, or if the message cannot be sent.
    pub fn watch(&self, postmaster: i32) -> Result<(), GuardError> {
        if self.pipe.is_none() {
            return Ok(());
        }
        let gone = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("no postmaster with pid {postmaster} is running"),
            )
        };
        self.send(&Message::Postmaster(
            ProcessId::of(postmaster).ok_or_else(gone)?,
        ))
    }

    /// Tells init where the postmaster's lock file is, in case the agent dies before it can announce the postmaster.
    ///
    /// # Errors
    /// Fails if the message cannot be sent.
    pub fn data_dir(&self, path: &Path) -> Result<(), GuardError> {
        self.send(&Message::DataDir(path.to_owned()))
    }

    /// Asks init to keep a router running with this fingerprint of settings, even while the agent is down. A router with other settings is restarted,
    /// or reloaded if only its pooler's differ. `None` stops the router.
    ///
    /// # Errors
    /// Fails if the message cannot be sent.
    pub fn router(&self, settings: Option<&str>) -> Result<(), GuardError> {
        self.send(&Message::Router(settings.map(str::to_owned)))
    }

    fn send(&self, message: &Message) -> Result<(), GuardError> {
        let Some(pipe) = &self.pipe else {
            return Ok(());
        };
        // Use a single write, because the socket takes each one whole or not at all.
        let mut pipe = pipe.lock().unwrap_or_else(PoisonError::into_inner);
        pipe.write_all(format!("{message}\n").as_bytes())?;
        Ok(())
    }
}

impl Init for Guard {
    fn is_active(&self) -> bool {
        self.pipe.is_some()
    }

    fn set_deadline(&self, deadline: Moment) -> Result<(), GuardError> {
        self.send(&Message::Deadline(deadline))
    }

    fn release(&self) -> Result<(), GuardError> {
        self.send(&Message::Release)
    }

    fn freeze_at(&self, at: Option<Moment>) -> Result<(), GuardError> {
        self.send(&Message::FreezeAt(at))
    }

    fn watchdog(&self, armed: Option<&Path>) -> Result<(), GuardError> {
        self.send(&Message::Watchdog(armed.map(Path::to_owned)))
    }
}

/// Keeps connections open until the last process of this container has ended (`lifeline`). All clones share one anchor.
#[derive(Debug, Clone)]
pub struct Lifelines {
    entry: Arc<OwnedFd>,
    guard: Guard,
}

impl Lifelines {
    /// Returns lifelines that need no init, together with the anchor that keeps them open.
    ///
    /// # Errors
    /// Fails if no socket can be created.
    pub fn with_anchor() -> io::Result<(Lifelines, OwnedFd)> {
        let (anchor, entry) = lifeline::pair(rustix::net::SocketType::STREAM)?;
        let lifelines = Lifelines {
            entry: Arc::new(entry),
            guard: Guard::none(),
        };
        Ok((lifelines, anchor))
    }

    /// Keeps `line` open until the container ends. The caller must close its own copy, and nothing may be sent on the connection afterwards.
    ///
    /// # Errors
    /// Fails if too many connections are held already, or if init is gone.
    pub fn hold(&self, line: impl AsFd) -> io::Result<()> {
        let held = lifeline::send(self.entry.as_fd(), line.as_fd());
        // Request the clean-up even if the queue was full, because dropping the lines of departed standbys makes room.
        let GuardError(error) = match self.guard.send(&Message::PruneLifelines) {
            Ok(()) => return held,
            Err(error) => error,
        };
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::time::Duration;

    use howdah_support::clock;
    use rustix::pipe::{PipeFlags, pipe_with};

    use super::*;

    #[test]
    fn without_init_nothing_happens() {
        let guard = Guard::none();
        assert!(!guard.is_active());
        assert!(guard.set_deadline(Moment(Duration::from_secs(1))).is_ok());
        assert!(guard.watch(i32::MAX).is_ok());
    }

    #[test]
    fn messages_arrive_as_lines_and_a_full_pipe_is_an_error() {
        // Programs that other tests start must not inherit the read end.
        let (read, write) = pipe_with(PipeFlags::CLOEXEC).unwrap();
        let guard = Guard::on(write).unwrap();
        guard.set_deadline(Moment(Duration::from_nanos(7))).unwrap();
        guard.release().unwrap();
        assert!(guard.watch(i32::MAX).is_err());
        let mut buffer = [0; 64];
        let mut read = File::from(read);
        let count = read.read(&mut buffer).unwrap();
        assert_eq!(&buffer[..count], b"promise 7\nrelease\n");
        let full = (0..100_000)
            .find_map(|_| guard.release().err())
            .expect("an unread pipe fills up");
        assert_eq!(full.0.kind(), io::ErrorKind::WouldBlock);
        drop(read);
        // A program that is just being started holds the read end until its exec.
        let until = clock::now() + Duration::from_secs(20);
        while guard.release().unwrap_err().0.kind() != io::ErrorKind::BrokenPipe {
            assert!(clock::now() < until, "nobody reads, and nothing says so");
            std::thread::yield_now();
        }
    }
}
