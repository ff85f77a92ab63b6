//! Reads the memory and CPU time of a container's processes.

use std::fs;

use crate::docker::Container;

/// The processes of a container that are not PostgreSQL's.
pub(crate) struct Processes(Vec<i32>);

impl Processes {
    pub(crate) fn of(container: &Container) -> Processes {
        Processes(container.own_processes())
    }

    /// Their current resident memory, in megabytes.
    pub(crate) fn memory(&self) -> f64 {
        let kib: u64 = self.0.iter().map(|pid| kib(*pid, "status", "VmRSS:")).sum();
        kib as f64 * 1024.0 / 1e6
    }

    /// Like `memory`, but pages that several of them share count once.
    pub(crate) fn proportional_memory(&self) -> f64 {
        let kib: u64 = self
            .0
            .iter()
            .map(|pid| kib(*pid, "smaps_rollup", "Pss:"))
            .sum();
        kib as f64 * 1024.0 / 1e6
    }

    /// The CPU time they have used since they started, in milliseconds.
    pub(crate) fn time(&self) -> f64 {
        let nanos: u64 = self.0.iter().map(|pid| cpu_nanos(*pid)).sum();
        nanos as f64 / 1e6
    }
}

fn kib(pid: i32, file: &str, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let line = status
        .lines()
        .find(|line| line.starts_with(field))
        .unwrap_or_default();
    line.split_whitespace()
        .nth(1)
        .and_then(|number| number.parse().ok())
        .unwrap_or(0)
}

/// The CPU time of all threads of a process. `/proc/PID/stat` is not used, because it counts in steps of 10 ms.
fn cpu_nanos(pid: i32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    threads
        .filter_map(|thread| {
            let text = fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
            text.split_whitespace().next()?.parse::<u64>().ok()
        })
        .sum()
}
