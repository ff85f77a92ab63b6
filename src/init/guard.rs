//! The agent's side of the guard: it promises a deadline after every confirmed renewal of its lease, and init stops
//! PostgreSQL when the deadline comes without a new promise, whatever state the agent is in by then.
//!
//! Nothing here blocks: a full pipe means that init does not read, which is an error to report, not to wait for.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::OFlags;
use rustix::net::RecvFlags;

use super::lifeline;
use super::message::Message;
use super::process::ProcessId;
use crate::types::Moment;

/// Tells the agent that its standard input is the guard's pipe; the value is init's pid, so that a stray copy of the
/// variable in some grandchild means nothing. A contract between two halves of one program, not a setting.
pub(super) const VARIABLE: &str = "HOWDAH_GUARD_PID";

/// Tells an agent which watchdog device its dead predecessor had armed. As private as the other one.
pub(super) const WATCHDOG_VARIABLE: &str = "HOWDAH_GUARD_WATCHDOG";

/// The watchdog device that this agent's predecessor died with: it counts on until somebody takes it over or disarms it.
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
    std::env::var_os(VARIABLE).is_some_and(|value| names_parent(&value))
}

fn names_parent(value: &OsStr) -> bool {
    let parent = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get().to_string());
    parent.is_some_and(|parent| value == parent.as_str())
}

/// A promise that could not be handed over: init is gone or does not read.
#[derive(Debug, thiserror::Error)]
#[error("cannot reach the guarding init process: {0}")]
pub struct GuardError(#[from] io::Error);

/// The handle on init. Cheap to clone; without init every call succeeds and does nothing.
#[derive(Debug, Clone)]
pub struct Guard {
    pipe: Option<Arc<Mutex<File>>>,
    /// Where lifelines are sent.
    entry: Option<Arc<OwnedFd>>,
}

impl Guard {
    /// The guard of this process; call it first thing in the agent, before any child is started.
    ///
    /// Takes the pipe off standard input and puts /dev/null there, so that no child of the agent holds it.
    ///
    /// # Errors
    /// The pipe that init announced cannot be used.
    pub fn from_env() -> Result<Guard, GuardError> {
        if !is_guarded() {
            return Ok(Guard::none());
        }
        let pipe = io::stdin().as_fd().try_clone_to_owned()?;
        // An init of another version may have sent nothing, or have a pipe, which is no socket.
        let entry = lifeline::receive(pipe.as_fd(), RecvFlags::empty());
        rustix::stdio::dup2_stdin(File::open("/dev/null")?).map_err(io::Error::from)?;
        Ok(Guard {
            entry: entry.ok().flatten().map(Arc::new),
            ..Guard::on(pipe)?
        })
    }

    /// No init above this process: nothing is guarded.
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

    /// Whether somebody guards this process.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.pipe.is_some()
    }

    /// For connections that end with this container; `None`: it may live on without init.
    #[must_use]
    pub fn lifelines(&self) -> Option<Lifelines> {
        let entry = self.entry.clone()?;
        Some(Lifelines {
            entry,
            guard: self.clone(),
        })
    }

    /// PostgreSQL may stay writable until `deadline`, and not longer. Arms the guard, or moves its deadline.
    ///
    /// `deadline` is the lease's end minus the margin for clock drift: the time the confirmed renewal was SENT + ttl − margin.
    /// The stop is complete before it: it begins [`crate::lease::QUIT_LEAD`] earlier.
    ///
    /// # Errors
    /// The promise was not handed over; the earlier one stands.
    pub fn promise(&self, deadline: Moment) -> Result<(), GuardError> {
        self.send(&Message::Promise(deadline))
    }

    /// This node is no primary any more (PostgreSQL is stopped or read-only): disarms the guard.
    ///
    /// # Errors
    /// Not handed over: the guard may still fire.
    pub fn release(&self) -> Result<(), GuardError> {
        self.send(&Message::Release)
    }

    /// Has init freeze PostgreSQL at this moment, unless a later one follows. A later moment or `None` also thaws it.
    ///
    /// # Errors
    /// Not handed over; the earlier moment stands.
    pub fn freeze_at(&self, at: Option<Moment>) -> Result<(), GuardError> {
        self.send(&Message::FreezeAt(at))
    }

    /// The postmaster to stop. Call it whenever one has been started or found running.
    ///
    /// # Errors
    /// Not handed over, or no such process.
    pub fn watch(&self, postmaster: i32) -> Result<(), GuardError> {
        if self.pipe.is_none() {
            return Ok(());
        }
        let gone = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("no postmaster with pid {postmaster} runs"),
            )
        };
        self.send(&Message::Postmaster(
            ProcessId::of(postmaster).ok_or_else(gone)?,
        ))
    }

    /// Where the postmaster's lock file is, for the case that the agent dies before it can announce the postmaster.
    ///
    /// # Errors
    /// Not handed over.
    pub fn data_dir(&self, path: &Path) -> Result<(), GuardError> {
        self.send(&Message::DataDir(path.to_owned()))
    }

    /// The watchdog device that is armed now. If the agent dies and PostgreSQL is gone, init disarms it.
    ///
    /// # Errors
    /// Not handed over.
    pub fn watchdog(&self, armed: Option<&Path>) -> Result<(), GuardError> {
        self.send(&Message::Watchdog(armed.map(Path::to_owned)))
    }

    /// A router is to run beside this agent, whatever becomes of the agent; one that runs with other settings is started anew. `None`: none.
    ///
    /// # Errors
    /// Not handed over.
    pub fn router(&self, settings: Option<&str>) -> Result<(), GuardError> {
        self.send(&Message::Router(settings.map(str::to_owned)))
    }

    fn send(&self, message: &Message) -> Result<(), GuardError> {
        let Some(pipe) = &self.pipe else {
            return Ok(());
        };
        // One write: below PIPE_BUF a pipe takes all of it or nothing.
        let mut pipe = pipe.lock().unwrap_or_else(PoisonError::into_inner);
        pipe.write_all(format!("{message}\n").as_bytes())?;
        Ok(())
    }
}

/// Keeps connections open until the last process of this container has ended (`lifeline`). Its clones are the same.
#[derive(Debug, Clone)]
pub struct Lifelines {
    entry: Arc<OwnedFd>,
    guard: Guard,
}

#[cfg(test)]
impl Lifelines {
    /// With the anchor, which keeps them open.
    pub(crate) fn with_anchor() -> (Lifelines, OwnedFd) {
        let (anchor, entry) = lifeline::pair(rustix::net::SocketType::STREAM).unwrap();
        let lifelines = Lifelines {
            entry: Arc::new(entry),
            guard: Guard::none(),
        };
        (lifelines, anchor)
    }
}

impl Lifelines {
    /// Nobody may send anything on this connection afterwards, and the caller closes its own copy.
    ///
    /// # Errors
    /// There are too many already, or init is gone.
    pub fn hold(&self, line: impl AsFd) -> io::Result<()> {
        let held = lifeline::send(self.entry.as_fd(), line.as_fd());
        // Also where there was no room: those of standbys that have left make some.
        let GuardError(error) = match self.guard.send(&Message::SortOutLifelines) {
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

    use rustix::pipe::{PipeFlags, pipe_with};

    use super::*;
    use crate::clock;

    #[test]
    fn without_init_nothing_happens() {
        let guard = Guard::none();
        assert!(!guard.is_active());
        assert!(guard.promise(Moment(Duration::from_secs(1))).is_ok());
        assert!(guard.watch(i32::MAX).is_ok());
    }

    #[test]
    fn messages_arrive_as_lines_and_a_full_pipe_is_an_error() {
        // Programs that other tests start must not hold the reading end.
        let (read, write) = pipe_with(PipeFlags::CLOEXEC).unwrap();
        let guard = Guard::on(write).unwrap();
        guard.promise(Moment(Duration::from_nanos(7))).unwrap();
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
        // One that is being started has it until it runs.
        let until = clock::now() + Duration::from_secs(20);
        while guard.release().unwrap_err().0.kind() != io::ErrorKind::BrokenPipe {
            assert!(clock::now() < until, "nobody reads, and nothing says so");
            std::thread::yield_now();
        }
    }
}
