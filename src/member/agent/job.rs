//! Runs one long job at a time: its start, progress, cancellation and result. The loop keeps renewing the lease meanwhile.
//!
//! Cancelling drops the job at an await. An action that must not happen after a cancellation, or without the lease, checks the [`Clearance`]
//! just before.

use std::collections::HashMap;
use std::future::Future;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use howdah_core::backoff::Backoff;
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::{Divergence, JobEnd, JobView};
use howdah_core::types::{Lsn, Moment};
use howdah_support::clock;
use tokio::sync::{Notify, oneshot, watch};

use super::authority::Authority;
use crate::node::RunningJob;

/// What a running job reports.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Progress {
    /// The position at which a stop has written the shutdown checkpoint.
    pub shut_down_at: Option<Lsn>,
    /// The part of a planned stop is over in which the server serves its clients as usual.
    pub is_prepared: bool,
    /// The start runs a server that no client can reach first, so the member is starting until the job has ended.
    pub is_private: bool,
    /// A progress line for users ("base backup: 42 %").
    pub text: Option<String>,
    /// The bytes copied so far, and the total.
    pub bytes: Option<(u64, u64)>,
}

/// How a job ended.
#[derive(Debug, Clone)]
pub struct Ended {
    pub end: JobEnd,
    /// Result of a comparison of histories.
    pub divergence: Option<Divergence>,
}

impl From<JobEnd> for Ended {
    fn from(end: JobEnd) -> Self {
        Ended {
            end,
            divergence: None,
        }
    }
}

/// The channel on which a job reports its progress.
pub type Reporter = watch::Sender<Progress>;

/// Decides the race between a job's point of no return and its cancellation. Only the first of the two takes effect.
#[derive(Debug, Clone, Default)]
pub struct CancelGate(Arc<AtomicU8>);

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
    pub fn pass(&self) -> bool {
        self.set(CancelGate::PASSED)
    }

    /// Whether the job was cancelled.
    pub fn is_shut(&self) -> bool {
        self.0.load(Ordering::SeqCst) == CancelGate::SHUT
    }

    fn is_passed(&self) -> bool {
        self.0.load(Ordering::SeqCst) == CancelGate::PASSED
    }
}

/// What a job checks right before PostgreSQL can accept writes. Nothing slow may come between the check and the action.
#[derive(Debug, Clone, Default)]
pub struct Clearance {
    pub gate: CancelGate,
    pub(crate) authority: Authority,
    /// The job began under a lease, so it may start a primary only while that lease holds.
    pub(crate) leased: bool,
}

impl Clearance {
    #[must_use]
    pub fn has_lost_lease(&self) -> bool {
        self.leased && !self.authority.holds(clock::now())
    }

    /// For how much longer the lease lets the server open for writes.
    #[must_use]
    pub fn lease_left(&self) -> std::time::Duration {
        self.authority.left(clock::now())
    }

    pub fn check_start(&self, is_standby: bool) -> Result<(), &'static str> {
        if !is_standby && self.has_lost_lease() {
            return Err(
                "the leader key is not ours any more; not starting PostgreSQL as a primary",
            );
        }
        // The job may have been cancelled while a hanging disk blocked it.
        if self.gate.is_shut() {
            return Err("cancelled; not starting PostgreSQL");
        }
        Ok(())
    }

    /// Passes the promotion's point of no return.
    pub fn check_promotion(&self) -> Result<(), &'static str> {
        if !self.gate.pass() {
            return Err("cancelled; not promoting");
        }
        if !self.authority.holds(clock::now()) {
            return Err("the leader key is not ours any more; not promoting");
        }
        Ok(())
    }
}

/// A job that the loop counts as running. If it is dropped without a result, it has failed.
pub struct Assignment {
    pub job: Job,
    pub clearance: Clearance,
    reporter: Reporter,
    left: oneshot::Receiver<()>,
    tell: oneshot::Sender<Ended>,
    /// Dropped last, so that the result is settled before the loop wakes.
    _wake: WakeOnDrop,
}

impl Assignment {
    /// Runs `work` until it ends or the job is cancelled.
    pub async fn run<F: Future<Output = Ended>>(self, work: impl FnOnce(Reporter) -> F) {
        let ended = tokio::select! {
            biased;
            _ = self.left => JobEnd::Cancelled.into(),
            ended = work(self.reporter) => ended,
        };
        // The receiver is gone if the agent is exiting.
        let _ = self.tell.send(ended);
    }
}

/// Holds at most one running job, and the result of the last one for one turn.
#[derive(Debug, Default)]
pub struct JobSlot {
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
    progress: watch::Receiver<Progress>,
    /// The progress line in the member document, and since when it has been there.
    published: Option<(Moment, String)>,
    cancelled: bool,
}

const PUBLISH_INTERVAL: Duration = Duration::from_millis(2500);

/// Wakes the loop when it is dropped.
struct WakeOnDrop(Arc<Notify>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl JobSlot {
    /// Records a job as running. The core starts a second job only for an urgent stop, and the first one is then cancelled.
    pub fn start(&mut self, job: Job, clearance: Clearance) -> Assignment {
        if let Some(old) = self.running.take() {
            tracing::warn!("{} makes way for {}", old.job.name(), job.name());
            old.gate.set(CancelGate::SHUT);
        }
        let (reporter, progress) = watch::channel(Progress::default());
        let (leave, left) = oneshot::channel();
        let (tell, result) = oneshot::channel();
        // Progress wakes the loop too: the shutdown checkpoint of a stop is an event.
        let mut watched = progress.clone();
        let wake = Arc::clone(&self.wake);
        tokio::task::spawn_local(async move {
            while watched.changed().await.is_ok() {
                wake.notify_one();
            }
        });
        self.running = Some(Running {
            job: job.clone(),
            since: clock::now(),
            gate: clearance.gate.clone(),
            leave: Some(leave),
            result,
            progress,
            published: None,
            cancelled: false,
        });
        Assignment {
            job,
            clearance,
            reporter,
            left,
            tell,
            _wake: WakeOnDrop(Arc::clone(&self.wake)),
        }
    }

    /// Resolves when the job ended or reported progress.
    pub async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Collects an ended job; call at the beginning of a turn. Forgets the result shown in the previous turn.
    pub fn collect(&mut self) {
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
        if let Some(running) = self.running.take() {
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
    pub fn cancel(&mut self) {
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
    pub fn is_promoting(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| running.gate.is_passed())
    }

    /// Whether the running job has yet to disturb the clients of the server that it is going to stop.
    pub(crate) fn is_preparing(&self) -> bool {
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

    pub(crate) fn view(&self) -> JobView {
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

    pub fn running(&self) -> Option<&Job> {
        self.running.as_ref().map(|running| &running.job)
    }

    /// How the last job ended. It is available only in the turn that collected it.
    pub fn ended(&self) -> Option<&(Job, Ended)> {
        self.finished.as_ref()
    }

    /// The running job as `/metrics` shows it.
    pub fn running_metrics(&self) -> Option<RunningJob> {
        let running = self.running.as_ref()?;
        Some(RunningJob {
            name: running.job.label(),
            since: running.since,
            bytes: running.progress.borrow().bytes,
        })
    }

    /// The progress line for the member document. It changes less often, because each change is a write that wakes every member.
    pub(crate) fn published_text(&mut self) -> Option<String> {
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

    /// See [`Progress::is_private`].
    #[must_use]
    pub fn is_private(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|it| it.progress.borrow().is_private)
    }

    /// The running job's progress line for users.
    pub fn text(&self) -> Option<String> {
        self.running
            .as_ref()
            .and_then(|running| running.progress.borrow().text.clone())
    }
}

/// The backoff for failed jobs, whichever event wakes the loop. The delay doubles after each failure, up to a limit. A server that exits soon after
/// its start also counts as a failure. Stops and promotions never wait.
#[derive(Debug, Default)]
pub(crate) struct RetryBackoff {
    /// The backoff of each kind of job that has failed: until when it lasts, and how long it is.
    failed: HashMap<Discriminant<Job>, (Moment, Backoff)>,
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
    pub(crate) fn note(&mut self, job: &Job, failed: bool, now: Moment) {
        let kind = discriminant(job);
        if failed {
            let first = (now, Backoff::new(Self::INITIAL_DELAY, Self::MAX_DELAY));
            let (until, backoff) = self.failed.entry(kind).or_insert(first);
            *until = now + backoff.step();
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
    pub(crate) fn crashed(&mut self, now: Moment) {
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
    pub(crate) fn leader_changed(&mut self) {
        self.failed.clear();
    }

    /// Returns until when this job has to wait, or `None` if it may start.
    pub(crate) fn not_before(&self, job: &Job, now: Moment) -> Option<Moment> {
        if matches!(job, Job::Stop { .. } | Job::Promote) {
            return None;
        }
        let failed = self.failed.get(&discriminant(job)).map(|(until, _)| *until);
        let ended = self.ended.filter(|_| starts_server(job));
        let ended = ended.map(|(until, _)| until);
        failed.max(ended).filter(|until| *until > now)
    }
}

pub(crate) fn starts_server(job: &Job) -> bool {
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
    use howdah_core::ha::decision::{StopMode, StopPurpose};
    use howdah_core::ha::observation::Upstream;

    use super::*;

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
}
