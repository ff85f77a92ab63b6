//! Finds out beside the loop whether this leader serves ([`howdah_core::leader_failure`]). The loop cannot, because it waits for the same disk and server.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::leader_failure::{FailureReport, LeaderFailure, OFFER_TIME};
use howdah_core::types::Moment;
use howdah_support::clock;
use tokio::sync::watch;
use tokio::time::sleep;

use super::update;
use crate::dcs::{DiskTrouble, Store};
use crate::node::OwnFailureReport;

const IDLE_INTERVAL: Duration = Duration::from_millis(512);
const BUSY_INTERVAL: Duration = Duration::from_millis(200);
const AILING_INTERVAL: Duration = Duration::from_millis(50);
/// After a longer time between two looks, this process has stood still itself and has not seen what happened.
const LONGEST_GAP: Duration = Duration::from_millis(700);
/// How often a leader that goes on ailing makes way again.
const OFFER_INTERVAL: Duration = Duration::from_secs(60);

/// Examines the local server and its volumes.
#[async_trait(?Send)]
pub trait Probe {
    /// Returns within a fraction of a second, whatever hangs. With trouble of the store's node, it tries the disk even if PostgreSQL does not wait.
    async fn look(&self, of_store: Option<DiskTrouble>) -> Finding;
    /// Frees what the looks have kept.
    fn rest(&self);
    /// Tries whether this standby is free of its leader's failure. It writes to the disk, and waits for as long as that takes.
    async fn is_spared(&self, failure: LeaderFailure) -> bool;
}

/// What a leader has done since the last look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    Idle,
    /// It has made progress, or waits for a processor or a device that works.
    Busy,
    /// A file system is frozen, as for a snapshot. Only `disk_timeout` limits that.
    Frozen,
    Ails(LeaderFailure),
}

/// The handle of the task that judges this leader. Dropping it ends the task.
pub(crate) struct StallMonitor {
    limit: watch::Sender<Option<Duration>>,
    failure_report: watch::Receiver<Option<FailureReport>>,
    trial_until: Rc<Cell<Option<Moment>>>,
}

impl StallMonitor {
    pub(crate) fn new(
        probe: Rc<dyn Probe>,
        store: Store,
        failure_report: OwnFailureReport,
    ) -> Self {
        let (limit, mut wanted) = watch::channel(None);
        let trial_until = Rc::new(Cell::new(None));
        let monitor = StallMonitor {
            trial_until: trial_until.clone(),
            limit,
            failure_report: failure_report.subscribe(),
        };
        tokio::task::spawn_local(async move {
            while let Ok(Some(limit)) = wanted.wait_for(Option::is_some).await.map(|it| *it) {
                let changed = tokio::select! {
                    biased;
                    changed = wanted.changed() => changed,
                    never = judge(&*probe, &store, limit, &failure_report, &trial_until) => match never {},
                };
                probe.rest();
                trial_until.set(None);
                failure_report.set(None);
                if changed.is_err() {
                    return;
                }
            }
        });
        monitor
    }

    /// Sets how long a failure must last. With `None`, the task is idle.
    pub(crate) fn set_limit(&self, limit: Option<Duration>) {
        update(&self.limit, limit);
    }

    pub(crate) fn failure_report(&self) -> Option<FailureReport> {
        *self.failure_report.borrow()
    }

    /// See [`howdah_core::leader_failure::FailureReports::trial_until`].
    pub(crate) fn trial_until(&self) -> Option<Moment> {
        self.trial_until.get()
    }

    /// Resolves as soon as there is a failure report.
    pub(crate) async fn makes_way(&self) {
        if self
            .failure_report
            .clone()
            .wait_for(Option::is_some)
            .await
            .is_err()
        {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves when the failure report changes.
    pub(crate) async fn changed(&mut self) {
        if self.failure_report.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn judge(
    probe: &dyn Probe,
    store: &Store,
    limit: Duration,
    published: &OwnFailureReport,
    trial_until: &Cell<Option<Moment>>,
) -> ! {
    let mut idle = clock::beats_every(IDLE_INTERVAL);
    let (mut ailing_since, mut unwritable_since, mut looked) = (None, None, clock::now());
    loop {
        let of_store = store.disk_trouble();
        trial_until.set(of_store.map(|_| trial_until.get().unwrap_or(clock::now() + limit * 2)));
        let (finding, now) = (probe.look(of_store).await, clock::now());
        let before = std::mem::replace(&mut looked, now);
        let unbroken = |since: Option<Moment>| {
            since
                .filter(|_| now.since(before) < LONGEST_GAP)
                .unwrap_or(now)
        };
        let since = unbroken(ailing_since.take());
        let is_of_volume = !matches!(
            finding,
            Finding::Idle
                | Finding::Busy
                | Finding::Ails(LeaderFailure::ServerHangs | LeaderFailure::DatabaseBroken)
        );
        unwritable_since = is_of_volume.then(|| unbroken(unwritable_since));
        // The embedded store may be on the same volume. The other members need it, above all when one of them takes the key.
        if unwritable_since.is_some_and(|it| (before..now).contains(&(it + limit / 4))) {
            store.step_aside();
        }
        let mut failure_report = None;
        if let Finding::Ails(failure) = finding {
            ailing_since = Some(since);
            let is_offered = |overdue: Duration| {
                overdue.as_millis() % OFFER_INTERVAL.as_millis() < OFFER_TIME.as_millis()
            };
            failure_report = now
                .since(since)
                .checked_sub(limit)
                .is_some_and(is_offered)
                .then_some(FailureReport {
                    failure,
                    since,
                    is_shared: true,
                });
        }
        if published.set(failure_report)
            && let Some(FailureReport { failure, .. }) = failure_report
        {
            tracing::warn!(
                "this leader does not serve, because {failure}; asking its standbys to take over (stall_failover_timeout)"
            );
        }
        match finding {
            Finding::Idle if of_store.is_none() => drop(idle.tick().await),
            Finding::Ails(_) if now.since(since) < limit + OFFER_TIME => {
                sleep(AILING_INTERVAL).await
            }
            Finding::Idle | Finding::Busy | Finding::Frozen | Finding::Ails(_) => {
                sleep(BUSY_INTERVAL).await
            }
        }
    }
}
