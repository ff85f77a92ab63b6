//! Tells slow processes from stuck ones, by what the kernel has counted for them. It reads only `/proc`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;

use super::{Process, all};

/// Less than one page between two looks is the noise of signals and timers.
const MIN_BYTES: u64 = 8192;

/// A process that uses less than one part in this many of a processor is only polling.
const POLLING_SHARE: u32 = 50;

/// What counts as work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Reading, writing or computing.
    Any,
    /// Only reading and writing, for processes that have no reason to compute.
    Files,
    /// Like `Any`, and also waking up, for a process that has a timer.
    Waking,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Usage {
    state: char,
    processor: Duration,
    /// The bytes read and written, or `None` if the kernel does not count them.
    bytes: Option<u64>,
    /// How often the process has gone to sleep, or `None` if the kernel does not count that.
    sleeps: Option<u64>,
}

impl Usage {
    fn of(process: &Process) -> Option<Usage> {
        let files = procfs::process::Process::new(process.pid()).ok()?;
        let stat = files.stat().ok()?;
        let sleeps = (files.status().ok()).and_then(|it| it.voluntary_ctxt_switches);
        let bytes = files.io().ok().map(|io| io.rchar + io.wchar);
        process.is_alive().then(|| Usage {
            state: stat.state,
            sleeps: sleeps.filter(|count| *count > 0),
            processor: Duration::from_millis(
                (stat.utime + stat.stime) * 1000 / procfs::ticks_per_second().max(1),
            ),
            bytes,
        })
    }

    /// A wait for the disk counts as work. A disk that never answers is a failure of its own (`ha::health::disk`).
    fn shows(&self, work: Work, before: &Usage, elapsed: Duration) -> bool {
        let moved = self
            .bytes
            .zip(before.bytes)
            .map(|(now, before)| now.saturating_sub(before) >= MIN_BYTES);
        let computed = self.state == 'R'
            || self.processor.saturating_sub(before.processor) * POLLING_SHARE > elapsed;
        let woke = work == Work::Waking && (self.sleeps.is_none() || self.sleeps != before.sleeps);
        self.state == 'D'
            || moved == Some(true)
            || woke
            || (computed && (work != Work::Files || moved.is_none()))
    }
}

/// The progress of a group of processes, over a series of looks.
#[derive(Debug, Default)]
pub struct Activity {
    last: Option<Look>,
}

#[derive(Debug)]
struct Look {
    at: Moment,
    usage: BTreeMap<i32, Usage>,
    idle_since: Moment,
}

impl Activity {
    /// Returns the time of the last look that found progress. The first look counts as such, and so does a process that has come or gone.
    pub fn look(&mut self, processes: &[Process], work: Work) -> Moment {
        let at = clock::now();
        let usage: BTreeMap<i32, Usage> = processes
            .iter()
            .filter_map(|it| Some((it.pid(), Usage::of(it)?)))
            .collect();
        let is_idle = |last: &&Look| {
            let mut pairs = usage.values().zip(last.usage.values());
            usage.keys().eq(last.usage.keys())
                && !pairs.any(|(now, before)| now.shows(work, before, at.since(last.at)))
        };
        let idle_since = self
            .last
            .as_ref()
            .filter(is_idle)
            .map_or(at, |last| last.idle_since);
        self.last = Some(Look {
            at,
            usage,
            idle_since,
        });
        idle_since
    }
}

/// The processes that this one has started, and those that work in `data_dir` or in a directory that is named after it. A server that a tool
/// has started is nobody's child.
#[must_use]
pub fn tools_of(data_dir: &Path) -> Vec<Process> {
    let works_there = |process: &Process| {
        let cwd = fs::read_link(format!("/proc/{}/cwd", process.pid())).unwrap_or_default();
        (cwd.as_os_str().as_encoded_bytes()).starts_with(data_dir.as_os_str().as_encoded_bytes())
    };
    let me = Process::open(std::process::id().cast_signed())
        .ok()
        .flatten();
    me.iter()
        .flat_map(Process::descendants)
        .chain(all().filter(works_there))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_is_no_work_and_spinning_is_none_on_files() {
        let usage = |state, millis, bytes| Usage {
            state,
            sleeps: Some(1),
            processor: Duration::from_millis(millis),
            bytes,
        };
        let shows =
            |now: Usage, work| now.shows(work, &usage('S', 0, Some(0)), Duration::from_secs(1));
        assert!(!shows(usage('S', 10, Some(128)), Work::Any));
        assert!(!shows(usage('T', 0, Some(0)), Work::Any));
        assert!(shows(usage('S', 0, Some(8192)), Work::Files));
        assert!(shows(usage('D', 0, Some(0)), Work::Files));
        assert!(shows(usage('R', 900, Some(0)), Work::Any));
        assert!(!shows(usage('R', 900, Some(0)), Work::Files));
        assert!(
            shows(usage('S', 900, None), Work::Files),
            "nothing else is known"
        );
    }
}
