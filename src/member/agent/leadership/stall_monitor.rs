//! Finds out beside the loop whether this leader serves ([`crate::leader_failure`]). The loop cannot, because it waits for the same disk and server.

use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;
use tokio::time::sleep;

use super::update;
use crate::clock;
use crate::dcs::Store;
use crate::leader_failure::{FailureReport, LeaderFailure, OFFER_TIME};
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
    /// Returns within a fraction of a second, whatever hangs.
    async fn look(&self) -> Finding;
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
    Ails(LeaderFailure),
}

/// The handle of the task that judges this leader. Dropping it ends the task.
pub(crate) struct StallMonitor {
    limit: watch::Sender<Option<Duration>>,
    failure_report: watch::Receiver<Option<FailureReport>>,
}

impl StallMonitor {
    pub(crate) fn new(
        probe: Rc<dyn Probe>,
        store: Store,
        failure_report: OwnFailureReport,
    ) -> Self {
        let (limit, mut wanted) = watch::channel(None);
        let monitor = StallMonitor {
            limit,
            failure_report: failure_report.subscribe(),
        };
        tokio::task::spawn_local(async move {
            while let Ok(Some(limit)) = wanted.wait_for(Option::is_some).await.map(|it| *it) {
                let changed = tokio::select! {
                    biased;
                    changed = wanted.changed() => changed,
                    never = judge(&*probe, &store, limit, &failure_report) => match never {},
                };
                probe.rest();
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
) -> Infallible {
    let mut idle = clock::beats_every(IDLE_INTERVAL);
    let (mut ailing_since, mut looked) = (None, clock::now());
    loop {
        let (finding, now) = (probe.look().await, clock::now());
        let before = std::mem::replace(&mut looked, now);
        let since = ailing_since
            .take()
            .filter(|_| now.since(before) < LONGEST_GAP)
            .unwrap_or(now);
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
            // The embedded store may be on the same volume, and must work by the time that a standby takes the key.
            let is_of_volume = !matches!(
                failure,
                LeaderFailure::ServerHangs | LeaderFailure::DatabaseBroken
            );
            if is_of_volume && (before..now).contains(&(since + limit / 4)) {
                store.step_aside();
            }
        }
        if published.set(failure_report)
            && let Some(FailureReport { failure, .. }) = failure_report
        {
            tracing::warn!(
                "this leader does not serve, because {failure}; asking its standbys to take over (stall_failover_timeout)"
            );
        }
        match finding {
            Finding::Idle => drop(idle.tick().await),
            Finding::Ails(_) if now.since(since) < limit + OFFER_TIME => {
                sleep(AILING_INTERVAL).await
            }
            Finding::Busy | Finding::Ails(_) => sleep(BUSY_INTERVAL).await,
        }
    }
}
