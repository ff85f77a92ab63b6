//! Runs one long job at a time: its start, progress, cancellation and result. The loop keeps renewing the lease meanwhile.
//!
//! A job has its own thread, because it works on files and a hanging disk must not block the loop. Cancelling drops the job at an await, and every
//! job must be safe for that. Child processes are killed on drop, with all their descendants (`postgres::process::binaries`). An action that must not
//! happen after a cancellation checks the [`CancelGate`] just before.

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
use crate::postgres::wal::missing_wal::MissingWal;
use crate::types::{Lsn, Moment};

/// What a running job reports.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Progress {
    /// The position at which a stop has written the shutdown checkpoint.
    pub(super) shut_down_at: Option<Lsn>,
    /// The part of a planned stop is over in which the server serves its clients as usual.
    pub(super) is_prepared: bool,
    /// A progress line for users ("base backup: 42 %").
    pub(super) text: Option<String>,
    /// The bytes copied so far, and the total.
    pub(super) bytes: Option<(u64, u64)>,
}

/// How a job ended, with the findings that the next observation needs.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) end: JobEnd,
    /// Result of a comparison of histories.
    pub(super) divergence: Option<Divergence>,
    /// The WAL that a running standby needs and its upstream has removed, as found by the comparison of histories.
    pub(super) missing_wal: Option<MissingWal>,
    /// See [`crate::ha::observation::Local::is_astray`].
    pub(super) is_astray: bool,
    /// The upstream that the job has written into the configuration on disk.
    pub(super) follows: Option<Upstream>,
    /// The settings that a start raised to pg_control's values. Only these are then pending a restart. `None` if no server was started.
    pub(super) raised: Option<PendingRestart>,
    /// The dynamic configuration that a restored cluster has from its backups.
    pub(super) dynamic: Option<Box<crate::config::dynamic::Dynamic>>,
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
            dynamic: None,
        }
    }
}

/// The channel on which a job reports its progress.
pub(super) type Reporter = watch::Sender<Progress>;

/// Decides the race between a job's point of no return and its cancellation. Only the first of the two takes effect.
#[derive(Debug, Clone, Default)]
pub(super) struct CancelGate(Arc<AtomicU8>);

impl CancelGate {
    const OPEN: u8 = 0;
    const PASSED: u8 = 1;
    const SHUT: u8 = 2;

    fn set(&self, to: u8) -> bool {
        let (set, seen) = (Ordering::SeqCst, Ordering::SeqCst);
        self.0
            .compare_exchange(CancelGate::OPEN, to, set, seen)
            .is_ok()
    }

    /// Marks the job's point of no return. Returns `false` if the job was cancelled before.
    pub(super) fn pass(&self) -> bool {
        self.set(CancelGate::PASSED)
    }

    /// Whether the job was cancelled.
    pub(super) fn is_shut(&self) -> bool {
        self.0.load(Ordering::SeqCst) == CancelGate::SHUT
    }

    fn is_passed(&self) -> bool {
        self.0.load(Ordering::SeqCst) == CancelGate::PASSED
    }
}

/// Holds at most one running job, and the result of the last one for one turn.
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
    gate: CancelGate,
    /// Dropping this sender cancels the job.
    leave: Option<oneshot::Sender<()>>,
    result: oneshot::Receiver<Ended>,
    /// Closed when the job's thread has ended.
    thread: mpsc::Receiver<()>,
    progress: watch::Receiver<Progress>,
    /// The progress line in the member document, and since when it has been there.
    published: Option<(Moment, String)>,
    cancelled: bool,
}

const PUBLISH_INTERVAL: Duration = Duration::from_millis(2500);

/// How long to wait for a cancelled job to kill its programs and end. A job that is blocked on the disk is abandoned.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);

impl Drop for Running {
    /// Cancels the job when the agent exits, so that the job's programs do not outlive the agent.
    fn drop(&mut self) {
        if self.leave.take().is_some() {
            // Nothing is ever sent: the result is an error both when the thread has ended and on a timeout.
            let _ = self.thread.recv_timeout(CANCEL_TIMEOUT);
        }
    }
}

/// Wakes the loop when it is dropped.
struct WakeOnDrop(Arc<Notify>);

impl Drop for WakeOnDrop {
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

    /// Starts a job on its own thread. The core starts a second job only for an urgent stop, and the first one is then cancelled.
    pub(super) fn start<F>(
        &mut self,
        job: Job,
        gate: CancelGate,
        work: impl FnOnce(Reporter) -> F + Send + 'static,
    ) where
        F: Future<Output = Ended> + 'static,
    {
        let mut before = None;
        if let Some(mut old) = self.running.take() {
            tracing::warn!("{} makes way for {}", old.job.name(), job.name());
            old.gate.set(CancelGate::SHUT);
            old.leave = None;
            before = Some(old);
        }
        let (reporter, progress) = watch::channel(Progress::default());
        let (leave, left) = oneshot::channel();
        let (tell, result) = oneshot::channel();
        let (gone, thread) = mpsc::channel();
        let (runtime, wake) = (Handle::current(), WakeOnDrop(Arc::clone(&self.wake)));
        let body = move || {
            // Locals are dropped in reverse order, so the result channel is settled before the loop wakes.
            let (_wake, _gone) = (wake, gone);
            let tell = tell;
            if let Some(old) = before {
                let _ = old.thread.recv_timeout(CANCEL_TIMEOUT);
            }
            let ended = runtime.block_on(LocalSet::new().run_until(async move {
                tokio::select! {
                    biased;
                    _ = left => JobEnd::Cancelled.into(),
                    ended = work(reporter) => ended,
                }
            }));
            // The receiver is gone if the agent is exiting.
            let _ = tell.send(ended);
        };
        // The job's name appears in lists of threads.
        let thread_name = job.name().chars().take(15).collect();
        let spawned = std::thread::Builder::new().name(thread_name).spawn(body);
        if let Err(error) = spawned {
            // The result channel is closed, so `collect` reports the job as failed.
            tracing::error!("cannot start a thread for {}: {error}", job.name());
        }
        // Progress wakes the loop too: the shutdown checkpoint of a stop is an event.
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
            published: None,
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
                // The turn logs the consequence. Besides, every standby's comparison fails when the leader has just died.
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

    /// Cancels the running job. A promotion that has passed its point of no return continues and stays tracked, because otherwise the server would be
    /// mistaken for a standby.
    pub(super) fn cancel(&mut self) {
        if let Some(running) = &mut self.running {
            running.cancelled = true;
            if running.gate.set(CancelGate::SHUT) {
                running.leave = None;
            }
            // Make sure that a turn follows. A cancelled job's end wakes the loop, but a promotion that continues must be observed too.
            self.wake.notify_one();
        }
    }

    /// Whether the running job has told PostgreSQL to leave recovery, or is about to.
    pub(super) fn is_promoting(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| running.gate.is_passed())
    }

    /// Whether the running job has yet to disturb the clients of the server that it is going to stop.
    pub(super) fn is_preparing(&self) -> bool {
        self.running.as_ref().is_some_and(|running| {
            matches!(
                running.job,
                Job::Stop {
                    checkpoint: true,
                    ..
                } | Job::Restart { .. }
            ) && !running.progress.borrow().is_prepared
        })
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

    /// How the last job ended. It is available only in the turn that collected it.
    pub(super) fn ended(&self) -> Option<&(Job, Ended)> {
        self.finished.as_ref()
    }

    /// The running job as `/metrics` shows it.
    pub(super) fn running_metrics(&self) -> Option<RunningJob> {
        let running = self.running.as_ref()?;
        Some(RunningJob {
            name: running.job.label(),
            since: running.since,
            bytes: running.progress.borrow().bytes,
        })
    }

    /// The progress line for the member document. It changes less often, because each change is a write that wakes every member.
    pub(super) fn published_text(&mut self) -> Option<String> {
        let (text, now) = (self.text(), clock::now());
        let running = self.running.as_mut()?;
        let is_recent = |(at, _): &(Moment, String)| now.since(*at) < PUBLISH_INTERVAL;
        running.published = text.map(|text| {
            running
                .published
                .take()
                .filter(is_recent)
                .unwrap_or((now, text))
        });
        running.published.as_ref().map(|(_, text)| text.clone())
    }

    /// The running job's progress line for users.
    pub(super) fn text(&self) -> Option<String> {
        self.running
            .as_ref()
            .and_then(|running| running.progress.borrow().text.clone())
    }
}

/// The backoff for failed jobs, whichever event wakes the loop. The delay doubles after each failure, up to a limit. A server that exits soon after
/// its start also counts as a failure. Stops and promotions never wait.
#[derive(Debug, Default)]
pub(super) struct RetryBackoff {
    /// The backoff of each kind of job that has failed: until when it lasts, and how long it is.
    failed: HashMap<Discriminant<Job>, (Moment, Duration)>,
    /// When a job last started the server. Cleared when the server stops or crashes.
    started: Option<Moment>,
    /// The backoff for starting a server that keeps crashing: until when it lasts, and how long it is.
    ended: Option<(Moment, Duration)>,
}

impl RetryBackoff {
    const INITIAL_DELAY: Duration = Duration::from_secs(1);
    /// The first delay after a crash. It is short because the crash may not recur, and clients are not served meanwhile.
    const INITIAL_DELAY_AFTER_CRASH: Duration = Duration::from_millis(100);
    const MAX_DELAY: Duration = Duration::from_secs(10);

    /// Takes the end of a job into account.
    pub(super) fn note(&mut self, job: &Job, failed: bool, now: Moment) {
        let kind = discriminant(job);
        if failed {
            let before = self.failed.get(&kind);
            let wait = before.map_or(Self::INITIAL_DELAY, |(_, wait)| {
                (*wait * 2).min(Self::MAX_DELAY)
            });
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

    /// Records that the server has exited without having been asked to.
    pub(super) fn crashed(&mut self, now: Moment) {
        let Some(started) = self.started.take() else {
            return;
        };
        let before = self.ended.map_or(Duration::ZERO, |(_, wait)| wait);
        let next = (before * 2).clamp(Self::INITIAL_DELAY_AFTER_CRASH, Self::MAX_DELAY);
        // Restart at once if the server ran for long compared with the delay. The delay would save little load, and clients would wait for it.
        let has_served = now.since(started) >= (next * 10).min(Self::MAX_DELAY);
        let wait = if has_served { Duration::ZERO } else { next };
        self.ended = Some((now + wait, wait));
    }

    /// Clears the backoff of failed jobs. A job that failed with the old leader, usually because that leader was lost, may succeed with the new one.
    /// The first commits of a new primary can depend on a standby that connects at once.
    pub(super) fn leader_changed(&mut self) {
        self.failed.clear();
    }

    /// Returns until when this job has to wait, or `None` if it may start.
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
        let mut backoff = RetryBackoff::default();
        assert_eq!(backoff.not_before(&start, at(0)), None);
        backoff.note(&start, true, at(0));
        assert_eq!(backoff.not_before(&start, at(10)), Some(at(1000)));
        assert_eq!(backoff.not_before(&Job::CrashRecovery, at(10)), None);
        assert_eq!(backoff.not_before(&start, at(1000)), None);
        backoff.note(&start, true, at(1000));
        assert_eq!(backoff.not_before(&start, at(1001)), Some(at(3000)));
        for _ in 0..8 {
            backoff.note(&start, true, at(3000));
        }
        assert_eq!(backoff.not_before(&start, at(3000)), Some(at(13000)));
        backoff.note(&start, false, at(3000));
        assert_eq!(backoff.not_before(&start, at(3000)), None);
        backoff.note(&start, true, at(3000));
        backoff.leader_changed();
        assert_eq!(backoff.not_before(&start, at(3000)), None);
        backoff.note(&stop, true, at(0));
        assert_eq!(backoff.not_before(&stop, at(0)), None);
    }

    #[test]
    fn two_kinds_of_work_that_fail_in_turns_both_wait() {
        let compare = Job::CheckDivergence {
            with: Upstream::Nobody,
        };
        let mut backoff = RetryBackoff::default();
        for (now, until) in [(0, 1000), (1000, 3000), (3000, 7000)] {
            for job in [&Job::CrashRecovery, &compare] {
                assert_eq!(backoff.not_before(job, at(now)), None);
                backoff.note(job, true, at(now));
            }
            for job in [&Job::CrashRecovery, &compare] {
                assert_eq!(backoff.not_before(job, at(now)), Some(at(until)));
            }
        }
    }

    #[test]
    fn a_server_that_ends_soon_after_each_start_is_started_less_and_less_often() {
        let start = Job::StartPrimary {
            timeout: Duration::ZERO,
        };
        let mut backoff = RetryBackoff::default();
        let mut now = 0;
        for wait in [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000] {
            backoff.note(&start, false, at(now));
            backoff.crashed(at(now + 50));
            // A second report of the same crash changes nothing.
            backoff.crashed(at(now + 60));
            now += 50 + wait;
            assert_eq!(backoff.not_before(&start, at(now - 1)), Some(at(now)));
            assert_eq!(backoff.not_before(&start, at(now)), None);
        }
        backoff.note(&start, false, at(now));
        backoff.crashed(at(now + 20_000));
        assert_eq!(backoff.not_before(&start, at(now + 20_000)), None);
    }

    #[test]
    fn a_server_that_has_served_is_started_again_at_once_however_often_it_ends() {
        let start = Job::StartPrimary {
            timeout: Duration::ZERO,
        };
        let mut backoff = RetryBackoff::default();
        for now in (0..20_000).step_by(2000) {
            backoff.note(&start, false, at(now));
            backoff.crashed(at(now + 1500));
            assert_eq!(backoff.not_before(&start, at(now + 1500)), None);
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
        let gate = CancelGate::default();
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
        let gate = CancelGate::default();
        let late = gate.clone();
        let (tell, told) = oneshot::channel();
        slot.start(Job::CrashRecovery, gate, |_reporter| async move {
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

    #[tokio::test]
    async fn a_job_that_panics_has_failed() {
        let mut slot = JobSlot::new();
        slot.start(
            Job::CrashRecovery,
            CancelGate::default(),
            |_reporter| async { panic!("a fault that this test has planted") },
        );
        assert!(matches!(end_of_the_job(&mut slot).await, JobEnd::Failed(_)));
    }

    #[tokio::test]
    async fn the_end_of_an_aborted_job_is_an_event() {
        let mut slot = JobSlot::new();
        slot.start(
            Job::CrashRecovery,
            CancelGate::default(),
            |reporter| async move {
                let _held = reporter;
                std::future::pending::<Ended>().await
            },
        );
        tokio::task::yield_now().await;
        slot.cancel();
        assert_eq!(end_of_the_job(&mut slot).await, JobEnd::Cancelled);
    }
}
