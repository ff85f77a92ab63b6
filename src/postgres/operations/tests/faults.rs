//! Counts the calls of a job, and lets one fault strike at one of them.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::power;

/// The action of a program's step. The other actions are those of the file layer.
pub(super) const PROGRAM: &str = "program";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The agent and its program die, so neither this call nor any later one has an effect.
    Kill,
    /// Like `Kill`, and the files lose what was not synced.
    PowerCut,
    /// The job is dropped while it waits for a program.
    Cancel,
    /// This call fails.
    Error,
    /// From this call until the job ends, every call that needs space fails.
    Full,
}

impl Fault {
    pub(super) const ALL: [Fault; 5] = [
        Fault::Kill,
        Fault::PowerCut,
        Fault::Cancel,
        Fault::Error,
        Fault::Full,
    ];

    pub(super) fn applies_to(self, call: &Call) -> bool {
        match self {
            // A kill before a sync leaves the same files as one before the next call.
            Fault::Kill => !call.action.starts_with("sync"),
            Fault::PowerCut => call.is_anything_at_risk,
            Fault::Cancel => call.action == PROGRAM,
            Fault::Error => true,
            Fault::Full => needs_space(call.action),
        }
    }
}

fn needs_space(action: &str) -> bool {
    matches!(action, "create" | "write" | "copy" | "link" | PROGRAM)
}

#[derive(Clone)]
pub(super) struct Call {
    pub(super) action: &'static str,
    path: PathBuf,
    /// A power cut would lose more than a kill. Only a run without a fault finds that out.
    is_anything_at_risk: bool,
}

impl std::fmt::Debug for Call {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} {}", self.action, self.path.display())
    }
}

#[derive(Default)]
struct Job {
    is_running: bool,
    fault: Option<(Fault, usize)>,
    calls: Vec<Call>,
}

thread_local! {
    static JOB: RefCell<Job> = RefCell::default();
}

/// Runs `job` with a fault at the call of that number.
pub(super) async fn during<T>(fault: Option<(Fault, usize)>, job: impl Future<Output = T>) -> T {
    JOB.set(Job {
        is_running: true,
        fault,
        calls: Vec::new(),
    });
    let ended = job.await;
    JOB.with_borrow_mut(|job| job.is_running = false);
    ended
}

/// The calls that were made in the last [`during`].
pub(super) fn calls() -> Vec<Call> {
    JOB.with_borrow(|job| job.calls.clone())
}

pub(super) fn before_call(action: &'static str, path: &Path) -> io::Result<()> {
    JOB.with_borrow_mut(|job| {
        if !job.is_running {
            return Ok(());
        }
        let number = job.calls.len();
        job.calls.push(Call {
            action,
            path: path.to_owned(),
            is_anything_at_risk: job.fault.is_none() && power::is_anything_at_risk(),
        });
        match job.fault {
            Some((Fault::Kill | Fault::PowerCut, at)) if number >= at => {
                Err(Errno::CANCELED.into())
            }
            Some((Fault::Cancel, at)) if number == at => Err(Errno::CANCELED.into()),
            Some((Fault::Error, at)) if number == at => Err(Errno::IO.into()),
            Some((Fault::Full, at)) if number >= at && needs_space(action) => {
                Err(Errno::NOSPC.into())
            }
            _ => {
                match action {
                    "sync" => power::sync(path),
                    "sync the file system of" => power::sync_file_system(path),
                    _ => {}
                }
                Ok(())
            }
        }
    })
}
