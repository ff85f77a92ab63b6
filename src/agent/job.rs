//! The one long job: start, progress, cancel, result. The loop goes on renewing the lease while it runs.
//!
//! A job has a thread of its own: it works on files, and a disk that hangs must not stop the loop. Cancelling drops it between two awaits,
//! for which every job is written (child processes are killed on drop with all that they started: `postgres::process::binaries`). What must not
//! happen after that asks the [`Gate`] right before.

use std::collections::HashMap;
use std::future::Future;
use std::mem::{Discriminant, discriminant};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::LocalSet;

use crate::clock;
use crate::ha::decision::Job;
use crate::ha::observation::{Divergence, JobEnd, JobView, Upstream};
use crate::node::RunningJob;
use crate::postgres::files::params::PendingRestart;
use crate::postgres::wal::missing_wal::Missing;
use crate::types::{Lsn, Moment};

/// What a running job reports.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Progress {
    /// The stop's safe point: the shutdown checkpoint is written here.
    pub(super) shut_down_at: Option<Lsn>,
    /// One line for people ("base backup: 42 %").
    pub(super) text: Option<String>,
    /// Bytes copied, and to be copied in all.
    pub(super) bytes: Option<(u64, u64)>,
}

/// How a job ended, and what it learned on the way that the next observation needs.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) end: JobEnd,
    /// Result of a comparison of histories.
    pub(super) divergence: Option<Divergence>,
    /// What a running standby needs and its upstream has removed, as the comparison has found.
    pub(super) missing_wal: Option<Missing>,
    /// Whom the configuration on disk follows now.
    pub(super) follows: Option<Upstream>,
    /// Settings that a start raised to pg_control's values: all that waits for a restart then. `None`: nothing was started.
    pub(super) raised: Option<PendingRestart>,
}

impl From<JobEnd> for Ended {
    fn from(end: JobEnd) -> Self {
        Ended {
            end,
            divergence: None,
            missing_wal: None,
            follows: None,
            raised: None,
        }
    }
}

/// Where a job reports to.
pub(super) type Reporter = watch::Sender<Progress>;

/// Between a job and whoever cancels it: one of them comes first.
#[derive(Debug, Clone, Default)]
pub(super) struct Gate(Arc<AtomicU8>);

impl Gate {
    const OPEN: u8 = 0;
    const PASSED: u8 = 1;
    const SHUT: u8 = 2;

    fn set(&self, to: u8) -> bool {
        let (set, seen) = (Ordering::SeqCst, Ordering::SeqCst);
        self.0.compare_exchange(Gate::OPEN, to, set, seen).is_ok()
    }

    /// The job comes to its point of no return; `false`: it was cancelled before.
    pub(super) fn pass(&self) -> bool {
        self.set(Gate::PASSED)
    }

    /// Whether the job was cancelled.
    pub(super) fn is_shut(&self) -> bool {
        self.0.load(Ordering::SeqCst) == Gate::SHUT
    }

    fn is_passed(&self) -> bool {
        self.0.load(Ordering::SeqCst) == Gate::PASSED
    }
}

/// At most one job, and the result of the last one until the turn that shows it has ended.
#[derive(Debug)]
pub(super) struct JobSlot {
    running: Option<Running>,
    finished: Option<(Job, Ended)>,
    wake: Arc<Notify>,
}

#[derive(Debug)]
struct Running {
    job: Job,
    since: Moment,
    gate: Gate,
    /// Dropped, it cancels the job.
    leave: Option<oneshot::Sender<()>>,
    result: oneshot::Receiver<Ended>,
    /// Closed when nothing of the job is left.
    thread: mpsc::Receiver<()>,
    progress: watch::Receiver<Progress>,
    cancelled: bool,
}

/// How long the end of a cancelled job is waited for: programs that it has started are killed first. One that waits for a disk is left alone.
const LEAVING: Duration = Duration::from_millis(500);

impl Drop for Running {
    /// The agent ends, and what its job has started must not outlive it.
    fn drop(&mut self) {
        if self.leave.take().is_some() {
            // An error is the end of the thread, too.
            let _ = self.thread.recv_timeout(LEAVING);
        }
    }
}

/// Wakes the loop when it is dropped.
struct AtEnd(Arc<Notify>);

impl Drop for AtEnd {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl JobSlot {
    pub(super) fn new() -> Self {
        JobSlot {
            running: None,
            finished: None,
            wake: Arc::new(Notify::new()),
        }
    }

    /// Begins a job, on a thread of its own. The core never starts a second one but for a stop that cannot wait: then the first is cancelled.
    pub(super) fn start<F>(
        &mut self,
        job: Job,
        gate: Gate,
        work: impl FnOnce(Reporter) -> F + Send + 'static,
    ) where
        F: Future<Output = Ended> + 'static,
    {
        let mut before = None;
        if let Some(mut old) = self.running.take() {
            tracing::warn!("{} makes way for {}", old.job.name(), job.name());
            old.gate.set(Gate::SHUT);
            old.leave = None;
            before = Some(old);
        }
        let (reporter, progress) = watch::channel(Progress::default());
        let (leave, left) = oneshot::channel();
        let (tell, result) = oneshot::channel();
        let (gone, thread) = mpsc::channel();
        let (runtime, wake) = (Handle::current(), AtEnd(Arc::clone(&self.wake)));
        let body = move || {
            // In this order: the result is there when the loop wakes.
            let (_wake, _gone) = (wake, gone);
            let tell = tell;
            if let Some(old) = before {
                let _ = old.thread.recv_timeout(LEAVING);
            }
            let ended = runtime.block_on(LocalSet::new().run_until(async move {
                tokio::select! {
                    biased;
                    _ = left => JobEnd::Cancelled.into(),
                    ended = work(reporter) => ended,
                }
            }));
            // Nobody waits for it when the agent ends.
            let _ = tell.send(ended);
        };
        // Its name is what a list of threads shows.
        let thread_name = job.name().chars().take(15).collect();
        let spawned = std::thread::Builder::new().name(thread_name).spawn(body);
        if let Err(error) = spawned {
            // Its result says that there is none.
            tracing::error!("cannot start a thread for {}: {error}", job.name());
        }
        // Progress wakes the loop too: the safe point of a stop is an event.
        let mut watched = progress.clone();
        let wake = Arc::clone(&self.wake);
        tokio::spawn(async move {
            while watched.changed().await.is_ok() {
                wake.notify_one();
            }
        });
        self.running = Some(Running {
            job,
            since: clock::now(),
            gate,
            leave: Some(leave),
            result,
            thread,
            progress,
            cancelled: false,
        });
    }

    /// Resolves when the job ended or reported progress.
    pub(super) async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Collects an ended job; call at the beginning of a turn. Forgets the result shown in the previous turn.
    pub(super) fn collect(&mut self) {
        self.finished = None;
        let ended = match self
            .running
            .as_mut()
            .map(|running| running.result.try_recv())
        {
            None | Some(Err(oneshot::error::TryRecvError::Empty)) => return,
            Some(Ok(ended)) => ended,
            Some(Err(oneshot::error::TryRecvError::Closed)) => {
                JobEnd::Failed("the job stopped unexpectedly".to_owned()).into()
            }
        };
        if let Some(mut running) = self.running.take() {
            running.leave = None;
            let took = clock::now().since(running.since).as_millis();
            let name = running.job.name();
            match &ended.end {
                JobEnd::Done | JobEnd::StoppedAt(_) => {
                    tracing::info!("{name}: done in {took} ms");
                }
                JobEnd::Cancelled => tracing::info!("{name}: cancelled"),
                // The turn says what came of it; besides, every standby asks a leader that has just died.
                JobEnd::Failed(reason)
                    if matches!(running.job, Job::CheckDivergence { .. } | Job::Bootstrap) =>
                {
                    tracing::debug!("{name}: failed: {reason}");
                }
                JobEnd::Failed(reason) => {
                    tracing::error!("{name}: failed: {reason}")
                }
            }
            self.finished = Some((running.job.clone(), ended));
        }
    }

    /// Cancels the running job; not a promotion that PostgreSQL has been told of since the core last looked: that goes on, and whoever
    /// forgot it would take the server for a standby.
    pub(super) fn cancel(&mut self) {
        if let Some(running) = &mut self.running {
            running.cancelled = true;
            if running.gate.set(Gate::SHUT) {
                running.leave = None;
            }
            // Its end is an event; the promotion is seen by the next observation: make sure that a turn comes.
            self.wake.notify_one();
        }
    }

    /// PostgreSQL was told to leave recovery, or is about to be, and the job is not done yet.
    pub(super) fn is_promoting(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| running.gate.is_passed())
    }

    pub(super) fn view(&self) -> JobView {
        if let Some(running) = &self.running {
            return JobView::Running {
                job: running.job.clone(),
                since: running.since,
                shut_down_at: running.progress.borrow().shut_down_at,
                cancelled: running.cancelled,
            };
        }
        match &self.finished {
            Some((job, ended)) => JobView::Finished {
                job: job.clone(),
                end: ended.end.clone(),
            },
            None => JobView::Idle,
        }
    }

    pub(super) fn running(&self) -> Option<&Job> {
        self.running.as_ref().map(|running| &running.job)
    }

    /// How the last job ended, in the turn that shows it.
    pub(super) fn ended(&self) -> Option<&(Job, Ended)> {
        self.finished.as_ref()
    }

    /// The running job as `/metrics` shows it.
    pub(super) fn in_numbers(&self) -> Option<RunningJob> {
        let running = self.running.as_ref()?;
        Some(RunningJob {
            name: running.job.label(),
            since: running.since,
            bytes: running.progress.borrow().bytes,
        })
    }

    /// One line about the running job, for people.
    pub(super) fn text(&self) -> Option<String> {
        self.running
            .as_ref()
            .and_then(|running| running.progress.borrow().text.clone())
    }
}

/// What fails at once is not begun again at once, whoever wakes the loop: twice the time after each failure, up to a limit. A server that
/// ends by itself soon after its start has failed, too. Stops and promotions never wait.
#[derive(Debug, Default)]
pub(super) struct RetryBackoff {
    /// Each kind of job that has failed: until when it waits, and how long that is.
    failed: HashMap<Discriminant<Job>, (Moment, Duration)>,
    /// When a job last saw the server up, until that has ended.
    started: Option<Moment>,
    /// The backoff for starting a server that keeps crashing: until when it lasts, and how long it is.
    ended: Option<(Moment, Duration)>,
}

impl RetryBackoff {
    const FIRST: Duration = Duration::from_secs(1);
    /// A crash may have been the only one, and nobody serves meanwhile.
    const FIRST_AFTER_CRASH: Duration = Duration::from_millis(100);
    const LONGEST: Duration = Duration::from_secs(10);

    /// Takes the end of a job into account.
    pub(super) fn note(&mut self, job: &Job, failed: bool, now: Moment) {
        let kind = discriminant(job);
        if failed {
            let before = self.failed.get(&kind);
            let wait = before.map_or(Self::FIRST, |(_, wait)| (*wait * 2).min(Self::LONGEST));
            self.failed.insert(kind, (now + wait, wait));
            return;
        }
        self.failed.remove(&kind);
        if starts_server(job) {
            self.started = Some(now);
        } else if matches!(job, Job::Stop { .. }) {
            self.started = None;
        }
    }

    /// The server has ended without having been asked to.
    pub(super) fn crashed(&mut self, now: Moment) {
        let Some(started) = self.started.take() else {
            return;
        };
        let before = self.ended.map_or(Duration::ZERO, |(_, wait)| wait);
        let next = (before * 2).clamp(Self::FIRST_AFTER_CRASH, Self::LONGEST);
        // Next to a server that has served for long, a pause spares the machine nothing, and clients wait for it.
        let has_served = now.since(started) >= (next * 10).min(Self::LONGEST);
        let wait = if has_served { Duration::ZERO } else { next };
        self.ended = Some((now + wait, wait));
    }

    /// What failed with the old leader, most of all because it was lost, may well succeed with the new one: the first commits of a new
    /// primary can depend on a standby that is there at once.
    pub(super) fn leader_changed(&mut self) {
        self.failed.clear();
    }

    /// Until when this job has to wait.
    pub(super) fn not_before(&self, job: &Job, now: Moment) -> Option<Moment> {
        if matches!(job, Job::Stop { .. } | Job::Promote) {
            return None;
        }
        let failed = self.failed.get(&discriminant(job)).map(|(until, _)| *until);
        let ended = self.ended.filter(|_| starts_server(job));
        let ended = ended.map(|(until, _)| until);
        failed.max(ended).filter(|until| *until > now)
    }
}

fn starts_server(job: &Job) -> bool {
    match job {
        Job::StartPrimary { .. }
        | Job::StartStandby { .. }
        | Job::RestartToFollow { .. }
        | Job::Restart { .. } => true,
        Job::Bootstrap
        | Job::Clone { .. }
        | Job::Promote
        | Job::Stop { .. }
        | Job::CopySlots { .. }
        | Job::CheckDivergence { .. }
        | Job::CrashRecovery
        | Job::Rewind { .. }
        | Job::Replace { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ha::decision::{StopMode, StopPurpose};

    fn at(millis: u64) -> Moment {
        Moment(Duration::from_millis(millis))
    }

    #[test]
    fn what_fails_waits_longer_each_time_and_other_work_does_not_wait() {
        let start = Job::StartStandby {
            of: Upstream::Nobody,
        };
        let stop = Job::Stop {
            mode: StopMode::Fast,
            bound: None,
            checkpoint: false,
            purpose: StopPurpose::Shutdown,
        };
        let mut patience = RetryBackoff::default();
        assert_eq!(patience.not_before(&start, at(0)), None);
        patience.note(&start, true, at(0));
        assert_eq!(patience.not_before(&start, at(10)), Some(at(1000)));
        assert_eq!(patience.not_before(&Job::CrashRecovery, at(10)), None);
        assert_eq!(patience.not_before(&start, at(1000)), None);
        patience.note(&start, true, at(1000));
        assert_eq!(patience.not_before(&start, at(1001)), Some(at(3000)));
        for _ in 0..8 {
            patience.note(&start, true, at(3000));
        }
        assert_eq!(patience.not_before(&start, at(3000)), Some(at(13000)));
        patience.note(&start, false, at(3000));
        assert_eq!(patience.not_before(&start, at(3000)), None);
        patience.note(&start, true, at(3000));
        patience.leader_changed();
        assert_eq!(patience.not_before(&start, at(3000)), None);
        patience.note(&stop, true, at(0));
        assert_eq!(patience.not_before(&stop, at(0)), None);
    }

    #[test]
    fn two_kinds_of_work_that_fail_in_turns_both_wait() {
        let compare = Job::CheckDivergence {
            with: Upstream::Nobody,
        };
        let mut patience = RetryBackoff::default();
        for (now, until) in [(0, 1000), (1000, 3000), (3000, 7000)] {
            for job in [&Job::CrashRecovery, &compare] {
                assert_eq!(patience.not_before(job, at(now)), None);
                patience.note(job, true, at(now));
            }
            for job in [&Job::CrashRecovery, &compare] {
                assert_eq!(patience.not_before(job, at(now)), Some(at(until)));
            }
        }
    }

    #[test]
    fn a_server_that_ends_soon_after_each_start_is_started_less_and_less_often() {
        let start = Job::StartPrimary {
            timeout: Duration::ZERO,
        };
        let mut patience = RetryBackoff::default();
        let mut now = 0;
        for wait in [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000] {
            patience.note(&start, false, at(now));
            patience.crashed(at(now + 50));
            // However often it is looked at.
            patience.crashed(at(now + 60));
            now += 50 + wait;
            assert_eq!(patience.not_before(&start, at(now - 1)), Some(at(now)));
            assert_eq!(patience.not_before(&start, at(now)), None);
        }
        patience.note(&start, false, at(now));
        patience.crashed(at(now + 20_000));
        assert_eq!(patience.not_before(&start, at(now + 20_000)), None);
    }

    #[test]
    fn a_server_that_has_served_is_started_again_at_once_however_often_it_ends() {
        let start = Job::StartPrimary {
            timeout: Duration::ZERO,
        };
        let mut patience = RetryBackoff::default();
        for now in (0..20_000).step_by(2000) {
            patience.note(&start, false, at(now));
            patience.crashed(at(now + 1500));
            assert_eq!(patience.not_before(&start, at(now + 1500)), None);
        }
    }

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

    #[tokio::test]
    async fn a_promotion_that_postgresql_was_told_of_is_not_aborted() {
        let mut slot = JobSlot::new();
        let (open, opened) = oneshot::channel::<()>();
        let gate = Gate::default();
        let passing = gate.clone();
        slot.start(Job::Promote, gate, |_reporter| async move {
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

    #[tokio::test]
    async fn a_job_that_waits_for_a_disk_holds_nobody_up() {
        let mut slot = JobSlot::new();
        let (answer, disk) = mpsc::channel::<()>();
        let (began, begun) = oneshot::channel();
        let gate = Gate::default();
        let late = gate.clone();
        let (tell, told) = oneshot::channel();
        slot.start(Job::CrashRecovery, gate, |_reporter| async move {
            began.send(()).unwrap();
            // The whole thread waits, as in a write.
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

    #[tokio::test]
    async fn a_job_that_panics_has_failed() {
        let mut slot = JobSlot::new();
        slot.start(Job::CrashRecovery, Gate::default(), |_reporter| async {
            panic!("a fault that this test has planted")
        });
        assert!(matches!(end_of_the_job(&mut slot).await, JobEnd::Failed(_)));
    }

    #[tokio::test]
    async fn the_end_of_an_aborted_job_is_an_event() {
        let mut slot = JobSlot::new();
        slot.start(Job::CrashRecovery, Gate::default(), |reporter| async move {
            let _held = reporter;
            std::future::pending::<Ended>().await
        });
        tokio::task::yield_now().await;
        slot.cancel();
        assert_eq!(end_of_the_job(&mut slot).await, JobEnd::Cancelled);
    }
}
