//! Runs the loop's job beside it.
//!
//! A job has its own thread, because it works on files and a hanging disk must not block the loop. Cancelling drops the job at an await, and every
//! job must be safe for that. Child processes are killed on drop, with all their descendants (`postgres::process::binaries`). An action that must not
//! happen after a cancellation checks the [`CancelGate`] just before.

use std::sync::mpsc;
use std::time::Duration;

use howdah_config::dynamic::Dynamic;
use howdah_core::cluster::Unarchived;
use howdah_core::ha::observation::{Divergence, JobEnd, Upstream};
use howdah_member::agent::job::{self, Assignment, CancelGate};
use howdah_postgres::files::params::PendingRestart;
use howdah_postgres::wal::missing_wal::MissingWal;
use tokio::runtime::Handle;
use tokio::task::LocalSet;

pub(super) use howdah_member::agent::job::Reporter;

/// How long to wait for a cancelled job to kill its programs and end. A job that is blocked on the disk is abandoned.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);
/// A job gets as much stack as the main thread, because an unoptimized build nests deep. Only the pages that it touches take memory.
const STACK_SIZE: usize = 8 << 20;

/// How a job ended, with the findings that the next observation needs.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) end: JobEnd,
    /// Result of a comparison of histories.
    pub(super) divergence: Option<Divergence>,
    /// The WAL that a running standby needs and its upstream has removed, as found by the comparison of histories.
    pub(super) missing_wal: Option<MissingWal>,
    /// See [`howdah_core::ha::observation::Local::is_astray`].
    pub(super) is_astray: bool,
    /// The upstream that the job has written into the configuration on disk.
    pub(super) follows: Option<Upstream>,
    /// The settings that a start raised to pg_control's values. Only these are then pending a restart. `None` if no server was started.
    pub(super) raised: Option<PendingRestart>,
    /// What a primary has left unarchived after a clean shutdown.
    pub(super) unarchived: Option<Unarchived>,
    /// The dynamic configuration that a restored cluster has from its backups.
    pub(super) dynamic: Option<Box<Dynamic>>,
}

impl From<JobEnd> for Ended {
    fn from(end: JobEnd) -> Self {
        Ended {
            end,
            divergence: None,
            missing_wal: None,
            is_astray: false,
            follows: None,
            raised: None,
            unarchived: None,
            dynamic: None,
        }
    }
}

pub(super) struct JobThread {
    gate: CancelGate,
    /// Gets the findings of a job that has run to its end, and is closed when the thread has ended.
    ended: mpsc::Receiver<Ended>,
}

impl JobThread {
    /// Starts a job on its own thread, once the cancelled job `before` has ended.
    pub(super) fn start<F: Future<Output = Ended>>(
        assignment: Assignment,
        before: Option<JobThread>,
        work: impl FnOnce(Reporter) -> F + Send + 'static,
    ) -> JobThread {
        let (name, gate) = (assignment.job.name(), assignment.clearance.gate.clone());
        let (tell, ended) = mpsc::channel();
        let runtime = Handle::current();
        let body = move || {
            if let Some(old) = before {
                let _ = old.ended.recv_timeout(CANCEL_TIMEOUT);
            }
            runtime.block_on(assignment.run(|reporter| async {
                let ended = LocalSet::new().run_until(work(reporter)).await;
                let (end, divergence) = (ended.end.clone(), ended.divergence.clone());
                // The receiver is gone if the agent is exiting.
                let _ = tell.send(ended);
                job::Ended { end, divergence }
            }));
        };
        // The job's name appears in lists of threads.
        let thread = std::thread::Builder::new().name(name.chars().take(15).collect());
        if let Err(error) = thread.stack_size(STACK_SIZE).spawn(body) {
            // The assignment has been dropped, so the loop reports the job as failed.
            tracing::error!("cannot start a thread for {name}: {error}");
        }
        JobThread { gate, ended }
    }

    /// The findings of the job that has ended, or `None` if it was cancelled or has panicked.
    pub(super) fn findings(self) -> Option<Ended> {
        self.ended.try_recv().ok()
    }
}

impl Drop for super::Host {
    /// Waits for the job that the end of the loop has cancelled, so that the job's programs do not outlive the agent.
    fn drop(&mut self) {
        if let Some(thread) = self.job_thread.take_if(|it| !it.gate.is_shut()) {
            let _ = thread.ended.recv_timeout(CANCEL_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::ha::decision::Job;
    use howdah_member::agent::job::{Clearance, JobSlot};
    use tokio::sync::oneshot;

    use super::*;

    async fn end_of_the_job(slot: &mut JobSlot) -> JobEnd {
        let ended = async {
            while slot.ended().is_none() {
                slot.changed().await;
                slot.collect();
            }
        };
        tokio::time::timeout(Duration::from_secs(5), ended)
            .await
            .unwrap();
        slot.ended().unwrap().1.end.clone()
    }

    #[tokio::test(flavor = "local")]
    async fn a_promotion_that_postgresql_was_told_of_is_not_aborted() {
        let mut slot = JobSlot::default();
        let (open, opened) = oneshot::channel::<()>();
        let clearance = Clearance::default();
        let passing = clearance.gate.clone();
        let assignment = slot.start(Job::Promote, clearance);
        let _thread = JobThread::start(assignment, None, |_reporter| async move {
            assert!(passing.pass());
            opened.await.unwrap();
            JobEnd::Done.into()
        });
        while !slot.is_promoting() {
            tokio::task::yield_now().await;
        }
        slot.cancel();
        assert!(slot.is_promoting());
        open.send(()).unwrap();
        assert_eq!(end_of_the_job(&mut slot).await, JobEnd::Done);
    }

    #[tokio::test(flavor = "local")]
    async fn a_job_that_waits_for_a_disk_holds_nobody_up() {
        let mut slot = JobSlot::default();
        let (answer, disk) = mpsc::channel::<()>();
        let (began, begun) = oneshot::channel();
        let clearance = Clearance::default();
        let late = clearance.gate.clone();
        let (tell, told) = oneshot::channel();
        let assignment = slot.start(Job::CrashRecovery, clearance);
        let _thread = JobThread::start(assignment, None, |_reporter| async move {
            began.send(()).unwrap();
            // Block the whole thread, as a hanging write does.
            disk.recv().unwrap();
            tell.send(late.pass()).unwrap();
            std::future::pending().await
        });
        begun.await.unwrap();
        slot.cancel();
        slot.collect();
        assert!(slot.running().is_some(), "it has not ended yet");
        answer.send(()).unwrap();
        assert!(!told.await.unwrap(), "it was cancelled in the meantime");
        assert_eq!(end_of_the_job(&mut slot).await, JobEnd::Cancelled);
    }

    #[tokio::test(flavor = "local")]
    async fn a_job_that_panics_has_failed() {
        let mut slot = JobSlot::default();
        let assignment = slot.start(Job::CrashRecovery, Clearance::default());
        let _thread = JobThread::start(assignment, None, |_reporter| async {
            panic!("a fault that this test has planted")
        });
        assert!(matches!(end_of_the_job(&mut slot).await, JobEnd::Failed(_)));
    }

    #[tokio::test(flavor = "local")]
    async fn the_end_of_an_aborted_job_is_an_event() {
        let mut slot = JobSlot::default();
        let assignment = slot.start(Job::CrashRecovery, Clearance::default());
        let _thread = JobThread::start(assignment, None, |reporter| async move {
            let _held = reporter;
            std::future::pending::<Ended>().await
        });
        tokio::task::yield_now().await;
        slot.cancel();
        assert_eq!(end_of_the_job(&mut slot).await, JobEnd::Cancelled);
    }
}
