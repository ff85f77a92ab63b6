//! Processes as /proc shows them: their parents and children, and an identity that is safe against pid reuse.
//!
//! This module reads /proc, and signals through [`ProcessId::signal`], which first checks that the pid still means the same process. Only
//! `stop_with_children` also signals by bare pid, for the children of a stopped parent, whose pids cannot be reused.

use std::fs;
use std::path::{Path, PathBuf};

use howdah_support::signals;
use rustix::process::{Pid, Signal, kill_process};

/// Identifies one process despite pid reuse, by its pid and its start time (field 22 of /proc/PID/stat).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessId {
    /// Never 0 or negative.
    pub pid: i32,
    /// The start time, in clock ticks since boot.
    pub start: u64,
}

impl std::fmt::Display for ProcessId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.pid.fmt(f)
    }
}

impl ProcessId {
    /// Returns the process that currently has this pid, or `None` if there is none or it is a zombie.
    #[must_use]
    pub fn of(pid: i32) -> Option<ProcessId> {
        let stat = Stat::read(pid)?;
        stat.runs().then_some(ProcessId {
            pid,
            start: stat.start,
        })
    }

    /// Every running process, with the pid of its parent.
    pub fn all_with_parents() -> Vec<(ProcessId, i32)> {
        let entries = fs::read_dir("/proc").into_iter().flatten();
        entries
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
            .filter_map(|pid| {
                let Stat { start, parent, .. } = Stat::read(pid).filter(|stat| stat.runs())?;
                Some((ProcessId { pid, start }, parent))
            })
            .collect()
    }

    /// Whether this process still runs. A zombie does not count, nor does a killed process that is stuck on a hanging disk ([`killed`]).
    #[must_use]
    pub fn is_alive(self) -> bool {
        let stat = Stat::read(self.pid).filter(|stat| stat.runs() && stat.start == self.start);
        stat.is_some_and(|stat| stat.state != 'D' || !signals::is_killed(self.pid))
    }

    /// Sends a signal if the process still runs. Returns `false` if it does not, or may not be signalled.
    pub fn signal(self, signal: Signal) -> bool {
        self.is_alive()
            && Pid::from_raw(self.pid).is_some_and(|pid| kill_process(pid, signal).is_ok())
    }
}

/// The fields of /proc/PID/stat that this module needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stat {
    state: char,
    parent: i32,
    start: u64,
}

impl Stat {
    fn read(pid: i32) -> Option<Stat> {
        Stat::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// The command's name may hold spaces and parentheses, so the fields count from the last `)`.
    fn parse(text: &str) -> Option<Stat> {
        let mut fields = text.get(text.rfind(')')? + 1..)?.split_ascii_whitespace();
        let state = fields.next()?.chars().next()?;
        let parent = fields.next()?.parse().ok()?;
        // Field 22; state is field 3, parent field 4.
        let start = fields.nth(17)?.parse().ok()?;
        Some(Stat {
            state,
            parent,
            start,
        })
    }

    fn runs(self) -> bool {
        !matches!(self.state, 'Z' | 'X')
    }
}

/// All running children of a process.
pub(super) fn children_of(parent: i32) -> Vec<ProcessId> {
    let all = ProcessId::all_with_parents().into_iter();
    all.filter_map(|(process, of)| (of == parent).then_some(process))
        .collect()
}

/// Stops a process and its children with SIGSTOP, and returns the children. `None` means that it does not run or may not be signalled.
///
/// A stopped parent neither forks nor reaps, so none of its children's pids can be reused until it goes on or dies.
pub(super) fn stop_with_children(parent: ProcessId) -> Option<Vec<ProcessId>> {
    if !parent.signal(Signal::STOP) {
        return None;
    }
    // Sessions keep committing while /proc is searched, so first stop the children that the kernel lists. Not every kernel has that list.
    let listed = fs::read_to_string(format!("/proc/{0}/task/{0}/children", parent.pid));
    for child in listed.unwrap_or_default().split_ascii_whitespace() {
        if let Some(pid) = child.parse().ok().and_then(Pid::from_raw) {
            let _has_ended = kill_process(pid, Signal::STOP).is_err();
        }
    }
    let mut children = Vec::new();
    // The second pass finds a child whose fork was under way when the parent got the signal.
    for _ in 0..2 {
        children = children_of(parent.pid);
        for child in &children {
            child.signal(Signal::STOP);
        }
    }
    Some(children)
}

/// Finds the running postmaster of a data directory by its lock file. Returns `None` unless that process's working directory is `data_dir`.
///
/// A postmaster changes into its data directory at start, which another program with a reused pid does not.
pub fn postmaster_of(data_dir: &Path) -> Option<ProcessId> {
    let text = fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
    // A standalone backend writes its pid with a minus sign.
    let pid = text
        .lines()
        .next()?
        .trim()
        .parse::<i32>()
        .ok()?
        .checked_abs()?;
    let process = ProcessId::of(pid).filter(|process| process.is_alive())?;
    let works_in: PathBuf = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    (works_in == fs::canonicalize(data_dir).ok()?).then_some(process)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_name_may_hold_anything() {
        let line = "77 (a) b (c) S 42 77 77 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 98765 1000 2 3";
        assert_eq!(
            Stat::parse(line),
            Some(Stat {
                state: 'S',
                parent: 42,
                start: 98765
            })
        );
        assert_eq!(Stat::parse("77 (x"), None);
    }

    #[test]
    fn this_process_is_alive_and_nobody_else_with_its_pid() {
        let me = i32::try_from(std::process::id()).unwrap();
        let id = ProcessId::of(me).unwrap();
        assert!(id.is_alive());
        assert!(
            !ProcessId {
                start: id.start + 1,
                ..id
            }
            .is_alive()
        );
    }

    #[test]
    fn a_family_is_stopped_whole() {
        use std::io::Read as _;
        let mut shell = std::process::Command::new("sh")
            .args(["-c", "sleep 60 & sleep 60 & echo; wait"])
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        shell.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let parent = ProcessId::of(i32::try_from(shell.id()).unwrap()).unwrap();
        let mut family = stop_with_children(parent).unwrap();
        family.push(parent);
        let is_stopped = |it: &ProcessId| Stat::read(it.pid).is_some_and(|stat| stat.state == 'T');
        let until = howdah_support::clock::now() + std::time::Duration::from_secs(10);
        while !family.iter().all(is_stopped) && howdah_support::clock::now() < until {
            std::thread::yield_now();
        }
        let stopped = family.iter().filter(|it| is_stopped(it)).count();
        for process in &family {
            process.signal(Signal::KILL);
        }
        shell.wait().unwrap();
        assert_eq!(stopped, 3);
        assert_eq!(stop_with_children(parent), None);
    }

    #[test]
    fn a_lock_file_counts_only_if_its_process_works_in_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(postmaster_of(dir.path()), None);
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .current_dir(dir.path())
            .spawn()
            .unwrap();
        let lock = dir.path().join("postmaster.pid");
        fs::write(&lock, format!("{}\n/somewhere\n", child.id())).unwrap();
        assert_eq!(
            postmaster_of(dir.path()).map(|p| p.pid.unsigned_abs()),
            Some(child.id())
        );
        fs::write(&lock, format!("{}\n", std::process::id())).unwrap();
        assert_eq!(postmaster_of(dir.path()), None);
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
