//! Process handles. Each has a pid, its start time and a pidfd, so that a process which reuses the pid is never mistaken for the old one or
//! signalled.
//!
//! The postmaster is a plain child in its own process group. It is started through the standard library, and the runtime never waits for it. That is
//! enough for it to outlive the agent: init adopts the orphan, nothing kills it, and terminal signals do not reach its group. While the agent lives,
//! [`Process::exited`] and [`Process::is_alive`] reap its own child through the pidfd. For an adopted postmaster that call finds no child and is
//! harmless. So one handle serves both cases, without an intermediate process, `setsid` or unsafe code.
//!
//! The server sets its own umask from the data directory's mode (spec §2.2), so none is passed on.

pub mod activity;
pub mod binaries;
pub mod hooks;
pub mod output;
pub mod pidfile;
pub mod priority;
pub mod start;
pub mod start_log;
pub(crate) mod watch;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::{clock, signals};
use procfs::FromRead as _;
use procfs::process::Stat;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::OwnedFd;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};

use super::Settings;

/// A handle to a process, which need not be our child.
#[derive(Debug, Clone)]
pub struct Process {
    pid: Pid,
    started: u64,
    pidfd: Arc<OwnedFd>,
    collect: bool,
}

/// An alias that shows where a function expects the postmaster.
pub type Postmaster = Process;

impl PartialEq for Process {
    /// Same pid and same start time.
    fn eq(&self, other: &Self) -> bool {
        self.pid == other.pid && self.started == other.started
    }
}

impl Eq for Process {}

impl Process {
    /// Opens a handle to a live process. Returns `None` if there is no such process, or it is a zombie.
    ///
    /// # Errors
    /// The kernel refuses a pidfd for another reason, such as the descriptor limit or being too old.
    pub fn open(pid: i32) -> io::Result<Option<Process>> {
        let Some(pid) = Pid::from_raw(pid).filter(|pid| pid.as_raw_nonzero().get() > 0) else {
            return Ok(None);
        };
        let pidfd = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(fd) => fd,
            Err(rustix::io::Errno::SRCH | rustix::io::Errno::INVAL) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Read after the pidfd was opened: as long as the process lives, this is its own start time.
        let Some(stat) = stat_of(pid.as_raw_nonzero().get()) else {
            return Ok(None);
        };
        let process = Process {
            pid,
            started: stat.starttime,
            pidfd: Arc::new(pidfd),
            collect: false,
        };
        Ok(process.is_alive().then_some(process))
    }

    /// Makes the handle reap the process if it is our child. Do not use it for a child that other code waits for.
    #[must_use]
    pub(super) fn collecting(mut self) -> Process {
        self.collect = true;
        self
    }

    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Start time in clock ticks since boot, as `/proc` counts them.
    #[must_use]
    pub fn started(&self) -> u64 {
        self.started
    }

    /// Whether the process is still running.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        let mut fds = [PollFd::new(&*self.pidfd, PollFlags::IN)];
        let now = rustix::time::Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let ended = poll(&mut fds, Some(&now)).is_ok_and(|ready| ready > 0);
        if ended {
            self.collect();
        }
        !ended
    }

    /// Blocks until the process has ended or `until` has passed. Returns whether it has ended.
    fn wait_for_exit(&self, until: Moment) -> bool {
        let left = until.since(clock::now());
        let left = rustix::time::Timespec {
            tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: left.subsec_nanos().into(),
        };
        let mut fds = [PollFd::new(&*self.pidfd, PollFlags::IN)];
        poll(&mut fds, Some(&left)).is_ok_and(|ready| ready > 0)
    }

    /// Completes when the process has ended, at once if it already has.
    pub async fn exited(&self) {
        // Each waiter needs its own descriptor, because epoll accepts one registration per descriptor.
        let registered = self.pidfd.try_clone().and_then(watch::readable);
        if let Ok(fd) = registered {
            while self.is_alive() {
                match fd.readable().await {
                    Ok(mut guard) => guard.clear_ready(),
                    Err(_) => break,
                }
            }
        }
        // Fall back to polling if the descriptor could not be registered.
        while self.is_alive() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Sends a signal. Returns `false` if the process has already ended.
    ///
    /// # Errors
    /// Signalling the process is not permitted.
    pub fn signal(&self, signal: Signal) -> io::Result<bool> {
        match pidfd_send_signal(&*self.pidfd, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether the process will run no more of its own code, because it has ended or has SIGKILL pending ([`killed`]).
    #[must_use]
    pub fn is_dead_or_killed(&self) -> bool {
        // Call is_alive first, because it reaps a child that has ended. PostgreSQL takes an unreaped child for a running one, and then refuses to
        // start.
        !self.is_alive() || signals::is_killed(self.pid())
    }

    /// The command line from `/proc`, with arguments separated by NUL. For the postmaster's children it is the process title.
    #[must_use]
    pub fn command_line(&self) -> Option<String> {
        command_line(self.pid()).filter(|_| self.is_alive())
    }

    /// Whether SIGSTOP has stopped the process.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        stat_of(self.pid()).is_some_and(|stat| stat.state == 'T')
    }

    /// Whether SIGTERM or SIGQUIT has been sent to the process, and it has yet to handle it.
    #[must_use]
    pub fn is_told_to_end(&self) -> bool {
        signals::any_is_pending(self.pid(), &[Signal::TERM, Signal::QUIT])
    }

    /// The live children of the process.
    #[must_use]
    pub fn children(&self) -> Vec<Process> {
        scan()
            .into_iter()
            .filter(|stat| stat.ppid == self.pid())
            .filter_map(|stat| handle(&stat))
            .collect()
    }

    /// The live children whose command line satisfies `is_wanted`. A busy server has hundreds of children, so only the matching ones are opened.
    #[must_use]
    pub fn children_that(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Process> {
        scan()
            .into_iter()
            .filter(|stat| stat.ppid == self.pid())
            .filter(|stat| command_line(stat.pid).is_some_and(|line| is_wanted(&line)))
            .filter_map(|stat| handle(&stat))
            .filter(Process::is_alive)
            .collect()
    }

    /// The live descendants of the process, nearest first.
    #[must_use]
    pub fn descendants(&self) -> Vec<Process> {
        let all = scan();
        let mut parents = vec![self.pid()];
        let mut found = Vec::new();
        let mut next = 0;
        while let Some(parent) = parents.get(next).copied() {
            next += 1;
            for stat in all.iter().filter(|stat| stat.ppid == parent) {
                if !parents.contains(&stat.pid) {
                    parents.push(stat.pid);
                    found.extend(handle(stat));
                }
            }
        }
        found
    }

    /// Reaps the process if it is our child, so that no zombie remains.
    fn collect(&self) {
        if !self.collect {
            return;
        }
        use rustix::fd::AsFd;
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        let _ = waitid(WaitId::PidFd(self.pidfd.as_fd()), options);
    }
}

pub(super) fn stat_of(pid: i32) -> Option<Stat> {
    Stat::from_file(format!("/proc/{pid}/stat")).ok()
}

/// Opens the process that `stat` describes, unless another one has its ID by now.
fn handle(stat: &Stat) -> Option<Process> {
    let process = Process::open(stat.pid).ok().flatten()?;
    (process.started == stat.starttime).then_some(process)
}

fn command_line(pid: i32) -> Option<String> {
    let raw = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    Some(String::from_utf8_lossy(&raw).into_owned())
}

/// All processes that are not zombies.
fn scan() -> Vec<Stat> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter_map(stat_of)
        .filter(|stat| stat.state != 'Z' && stat.state != 'X')
        .collect()
}

/// All visible processes except this one.
pub(super) fn all() -> impl Iterator<Item = Process> {
    let me = std::process::id();
    scan()
        .into_iter()
        .filter(move |stat| stat.pid.cast_unsigned() != me)
        .filter_map(|stat| handle(&stat))
}

/// Whether a thread of this process, the postmaster or one of its children is in uninterruptible sleep. That is most likely a wait for a disk, which
/// also happens briefly to any process that writes a lot. It reads only a few small files in `/proc` and does not touch a disk.
#[must_use]
pub fn waits_for_disk(server: Option<&Postmaster>) -> bool {
    let waits = |stat: PathBuf| Stat::from_file(stat).is_ok_and(|stat| stat.state == 'D');
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten();
    if threads.flatten().any(|it| waits(it.path().join("stat"))) {
        return true;
    }
    server.is_some_and(|it| states(family(it)).any(|state| state == 'D'))
}

/// The IDs of a postmaster and its children.
#[must_use]
pub fn family(server: &Postmaster) -> Vec<i32> {
    let server = server.pid();
    let mut all = vec![server];
    match fs::read_to_string(format!("/proc/{server}/task/{server}/children")) {
        Ok(children) => all.extend(
            children
                .split_whitespace()
                .filter_map(|it| it.parse::<i32>().ok()),
        ),
        // Not every kernel has that list.
        Err(_) => all.extend(
            scan()
                .iter()
                .filter(|it| it.ppid == server)
                .map(|it| it.pid),
        ),
    }
    all
}

/// The kernel's letter for the state of each process, such as `R` for runnable, `D` for waiting for a disk and `T` for stopped.
pub fn states(pids: Vec<i32>) -> impl Iterator<Item = char> {
    pids.into_iter().filter_map(stat_of).map(|it| it.state)
}

/// Kills a process and everything below it, and waits until all are gone. The process is stopped first, so that it
/// cannot start more while its descendants are listed (spec §15).
pub async fn kill_tree(process: &Process) {
    let _ = process.signal(Signal::STOP);
    let below = process.descendants();
    let _ = process.signal(Signal::KILL);
    kill_all(&below).await;
    process.exited().await;
}

/// Kills a server and all its descendants without waiting for them to exit, which a hanging disk may delay. Returns `true` if none of them will run
/// any more of its own code. It reads only `/proc`.
#[must_use]
pub fn kill_without_waiting(server: &Postmaster) -> bool {
    let _ = server.signal(Signal::STOP);
    let until = clock::now() + SIGSTOP_TIMEOUT;
    let state = loop {
        let state = stat_of(server.pid()).map(|stat| stat.state);
        if !matches!(state, Some('R' | 'S')) || clock::now() >= until {
            break state;
        }
        std::thread::yield_now();
    };
    let mut all = server.descendants();
    let _ = server.signal(Signal::KILL);
    // List again, because a postmaster that waits for a disk may have been starting a child. After SIGKILL it starts no more, but once it has exited
    // its children cannot be identified.
    all.extend(server.descendants());
    let is_complete = matches!(state, Some('T' | 't')) || server.is_alive();
    for process in &all {
        let _ = process.signal(Signal::KILL);
    }
    is_complete && server.is_dead_or_killed() && all.iter().all(Process::is_dead_or_killed)
}

/// How long to wait for SIGSTOP to take effect on a postmaster that is not waiting for a disk.
const SIGSTOP_TIMEOUT: Duration = Duration::from_millis(100);

/// Like [`kill_without_waiting`], for what is left of a server whose postmaster has ended.
#[must_use]
pub fn kill_survivors_without_waiting(settings: &Settings) -> bool {
    let all = survivors(settings);
    for process in &all {
        let _ = process.signal(Signal::KILL);
    }
    all.iter().all(Process::is_dead_or_killed)
}

/// Kills what is left of a server whose postmaster has ended, except the logger, which still has the last lines to write. Returns those processes if
/// none of them will run any more of its own code. They may take long to exit, because the last one frees the shared memory.
#[must_use]
pub fn kill_writers(settings: &Settings) -> Option<Vec<Process>> {
    let is_logger = |title: String| title.trim_end_matches(['\0', ' ']).ends_with(": logger");
    let writers = survivors(settings)
        .into_iter()
        .filter(|it| !it.command_line().is_some_and(is_logger));
    writers
        .map(|it| it.signal(Signal::KILL).ok().map(|_| it))
        .collect()
}

/// A blocking [`kill_tree`] for code that cannot await, such as a destructor. It waits at most `limit`. A killed process ends within milliseconds,
/// unless it waits for a hanging disk.
pub(super) fn kill_tree_now(process: &Process, limit: Duration) {
    let _ = process.signal(Signal::STOP);
    let mut all = process.descendants();
    all.push(process.clone());
    for process in &all {
        let _ = process.signal(Signal::KILL);
    }
    let until = clock::now() + limit;
    for process in &all {
        process.wait_for_exit(until);
    }
}

/// Kills all these processes and waits until they have ended.
pub(crate) async fn kill_all(processes: &[Process]) {
    for process in processes {
        let _ = process.signal(Signal::KILL);
    }
    for process in processes {
        process.exited().await;
    }
}

/// The server processes on this data directory, used to find what a killed postmaster left behind. A busy backend does not notice its postmaster's
/// death at once and may still commit, so a node is not down until this list is empty.
///
/// A process matches if its working directory is the data directory, even a removed one, as is true of the server and all its children. It must also
/// run the configured server program or one called `postgres`.
#[must_use]
pub fn survivors(settings: &Settings) -> Vec<Process> {
    let home = DirectoryId::of(&settings.data_dir);
    let removed = name_when_removed(&settings.data_dir);
    let lives_here = |pid: i32| {
        let cwd = PathBuf::from(format!("/proc/{pid}/cwd"));
        (home.is_some() && DirectoryId::of(&cwd) == home)
            || (removed.is_some() && fs::read_link(&cwd).ok() == removed && sees_our_files(pid))
    };
    scan()
        .into_iter()
        .filter(|stat| {
            lives_here(stat.pid)
                && executable(stat.pid).is_some_and(|exe| is_server(settings, &exe))
        })
        .filter_map(|stat| handle(&stat))
        .collect()
}

/// The name that `/proc` shows for a directory that was removed from this path.
fn name_when_removed(path: &Path) -> Option<PathBuf> {
    let parent = path.parent()?;
    // The path may be a dangling symbolic link.
    let place = fs::read_link(path).map_or_else(|_| path.to_owned(), |to| parent.join(to));
    let parent = fs::canonicalize(place.parent()?).ok()?;
    let mut name = parent.join(place.file_name()?).into_os_string();
    name.push(" (deleted)");
    Some(name.into())
}

/// Whether the process shares our mount namespace, so that paths mean the same to both. That is not so if it is in another container.
fn sees_our_files(pid: i32) -> bool {
    let ours = fs::read_link("/proc/self/ns/mnt").ok();
    ours.is_some() && ours == fs::read_link(format!("/proc/{pid}/ns/mnt")).ok()
}

/// The device and inode of a directory, which identify it however its path is spelled or mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DirectoryId(u64, u64);

impl DirectoryId {
    pub(super) fn of(path: &Path) -> Option<DirectoryId> {
        let metadata = fs::metadata(path).ok()?;
        Some(DirectoryId(metadata.dev(), metadata.ino()))
    }

    pub(super) fn of_open(file: &fs::File) -> io::Result<DirectoryId> {
        let metadata = file.metadata()?;
        Ok(DirectoryId(metadata.dev(), metadata.ino()))
    }
}

/// The path of the program that a process runs, without the ` (deleted)` suffix of a replaced file.
pub(super) fn executable(pid: i32) -> Option<PathBuf> {
    let path = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    match path.to_str().and_then(|p| p.strip_suffix(" (deleted)")) {
        Some(path) => Some(PathBuf::from(path)),
        None => Some(path),
    }
}

/// Whether a program is a PostgreSQL server by its name.
pub(super) fn is_server(settings: &Settings, program: &Path) -> bool {
    let configured = settings.program("postgres");
    program.file_name().is_some_and(|name| {
        Some(name) == configured.file_name() || name == "postgres" || name == "postmaster"
    })
}

/// Asks a postmaster to reload its configuration. Returns `false` if it has ended.
///
/// # Errors
/// Signalling the postmaster is not permitted.
pub fn reload(postmaster: &Postmaster) -> io::Result<bool> {
    postmaster.signal(Signal::HUP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[expect(clippy::zombie_processes, reason = "that none stays is what is tested")]
    async fn a_child_is_collected_through_its_pidfd() {
        let child = std::process::Command::new("/bin/sleep")
            .arg("600")
            .spawn()
            .unwrap();
        let process = Process::open(child.id() as i32)
            .unwrap()
            .unwrap()
            .collecting();
        assert!(process.is_alive());
        assert!(process.signal(Signal::KILL).unwrap());
        process.exited().await;
        assert!(stat_of(process.pid()).is_none(), "no zombie stays");
        assert!(!process.signal(Signal::KILL).unwrap());
        assert!(Process::open(process.pid()).unwrap().is_none());
    }

    #[test]
    #[expect(clippy::zombie_processes, reason = "that none stays is what is tested")]
    fn whoever_finds_a_killed_child_dead_collects_it() {
        let child = std::process::Command::new("/bin/sleep")
            .arg("600")
            .spawn()
            .unwrap();
        let process = Process::open(child.id() as i32).unwrap().unwrap();
        let process = process.collecting();
        assert!(process.signal(Signal::KILL).unwrap());
        assert!(process.wait_for_exit(clock::now() + Duration::from_secs(60)));
        assert!(process.is_dead_or_killed());
        assert!(stat_of(process.pid()).is_none(), "a zombie stays");
    }

    #[tokio::test]
    #[expect(clippy::zombie_processes, reason = "collected through the pidfd")]
    async fn the_whole_tree_is_killed() {
        let child = std::process::Command::new("/bin/sh")
            .args(["-c", "sh -c 'sleep 600; true' & sleep 600; true"])
            .spawn()
            .unwrap();
        let process = Process::open(child.id() as i32)
            .unwrap()
            .unwrap()
            .collecting();
        let mut below = process.descendants();
        while below.len() < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
            below = process.descendants();
        }
        kill_tree(&process).await;
        assert!(below.iter().all(|p| !p.is_alive()));
    }
}
