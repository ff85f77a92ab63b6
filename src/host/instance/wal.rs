//! Looks at the content of the local WAL between jobs: the waypoint that a leader publishes, whether this member has it, and whether an upstream
//! has overwritten what this standby had replayed.

use std::sync::{Arc, Mutex};

use howdah_core::cluster::{HistoryEntry, Waypoint};
use howdah_core::ha;
use howdah_core::ha::observation::{Damage, Observation, Position, Process};
use howdah_core::mutex::lock;
use howdah_core::types::{Lsn, ReplicationState, Timeline};
use howdah_core::wal::replayed::{Overwritten, Replayed};
use howdah_postgres::directory::unusable;
use howdah_postgres::server::skipped_history;
use howdah_postgres::wal::content::LocalWal;
use howdah_postgres::wal::records;
use howdah_support::clock;

use crate::host::{Agent, FILE_IO_TIMEOUT, Host};

/// The last WAL that the standby has replayed. The job that starts a standby sets it first.
pub(in crate::host) type LastReplayed = Arc<Mutex<Option<Replayed>>>;

#[derive(Debug, Default)]
pub(in crate::host) struct WalState {
    pub(in crate::host) last_replayed: LastReplayed,
    /// The waypoint that the running server was last found to have.
    has: Option<Waypoint>,
}

impl Host {
    /// Runs `work` on the WAL of `timeline`, beside the loop. Returns `None` without a control file, or if the disk does not answer.
    pub(in crate::host) async fn with_wal<T: Send + 'static>(
        &self,
        agent: &Agent,
        timeline: Timeline,
        work: impl FnOnce(LocalWal) -> T + Send + 'static,
    ) -> Option<T> {
        let settings = self.instance.plan().effective.settings.clone();
        let (version, control) = (self.instance.version(), self.instance.control.clone()?);
        let working = move || work(LocalWal::of(&settings, version, &control, timeline));
        let limit = agent.budget(FILE_IO_TIMEOUT);
        self.instance.blocking_worker.run(limit, working).await.ok()
    }

    /// See [`howdah_core::ha::observation::Local::lacks`].
    pub(in crate::host) async fn lacked_waypoint(
        &mut self,
        agent: &Agent,
        position: Option<&Position>,
    ) -> Option<Waypoint> {
        let waypoint = agent.last_cluster.as_ref()?.status.waypoint.clone()?;
        let control = self.instance.control.as_ref()?;
        let timeline = position
            .and_then(Position::timeline)
            .unwrap_or(control.latest_timeline());
        let reached = position
            .map_or(Lsn::ZERO, Position::lsn)
            .max(control.checkpoint);
        self.instance.wal.has.take_if(|_| position.is_none());
        let is_known = self.instance.wal.has.as_ref() == Some(&waypoint);
        if is_known || control.system_id != waypoint.system_id || timeline > waypoint.timeline {
            return None;
        }
        let (lsn, checkpoint) = (waypoint.lsn, control.checkpoint);
        let evidence = self.with_wal(agent, waypoint.timeline, move |wal| {
            let file = wal.file(wal.segment_before(lsn));
            let is_of_timeline = file.is_some_and(|(_, it)| it == waypoint.timeline);
            let digest = wal.digest(lsn).filter(|_| is_of_timeline);
            ha::WalEvidence {
                timeline,
                reached,
                digest,
                restarted_at: (digest.is_none())
                    .then(|| records::restart_in(&wal, checkpoint))
                    .flatten(),
            }
        });
        let (evidence, cluster) = (evidence.await?, agent.last_cluster.as_ref()?);
        if !ha::lacks_waypoint(&agent.me, cluster, &waypoint, evidence) {
            self.instance.wal.has = Some(waypoint);
            return None;
        }
        Some(waypoint)
    }

    /// Marks the directory of a standby whose replayed WAL has been overwritten, and remembers how far it has replayed.
    pub(in crate::host) async fn watch_replayed_wal(
        &mut self,
        agent: &mut Agent,
        obs: &Observation,
    ) {
        let shared = Arc::clone(&self.instance.wal.last_replayed);
        let (timeline, replayed, may_reconnect) =
            match (&obs.postgres.position, obs.postgres.process) {
                (
                    Some(Position::Standby {
                        timeline: Some(timeline),
                        replayed,
                        replication,
                        ..
                    }),
                    _,
                ) => {
                    let has_upstream =
                        obs.postgres.follows != Some(ha::observation::Upstream::Nobody);
                    (
                        *timeline,
                        *replayed,
                        has_upstream && *replication != Some(ReplicationState::Streaming),
                    )
                }
                // An operator may put other data into the directory of a stopped server.
                (Some(Position::Primary { .. }), _) | (_, Process::Down { .. }) => {
                    return *lock(&shared) = None;
                }
                (Some(Position::Standby { .. }) | None, _) => return,
            };
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let watching = move |wal: LocalWal| {
            let last = lock(&shared).clone();
            match Replayed::watch(last, &wal, &wal, replayed, may_reconnect) {
                Ok(next) => *lock(&shared) = next,
                Err(Overwritten) => return Some(unusable::mark(&data_dir, Damage::TwoHistories)),
            }
            None
        };
        match self.with_wal(agent, timeline, watching).await.flatten() {
            Some(Ok(())) if obs.postgres.unusable.is_none() => {
                tracing::error!(
                    "the upstream sent WAL that differs from what this standby has replayed: its data has diverged from the cluster"
                );
                agent.wake_by(clock::now());
            }
            Some(Err(error)) => tracing::error!(
                "this standby's data has diverged from the cluster, and recording that failed: {error}"
            ),
            Some(Ok(())) | None => {}
        }
    }

    /// Archives the history files of the numbers that this primary's promotion has skipped.
    pub(in crate::host) async fn archive_placeholders(&self, agent: &Agent, obs: &Observation) {
        let history = obs.cluster().and_then(|cluster| cluster.history.as_ref());
        let has_skipped = history
            .and_then(|it| it.entries.last())
            .is_some_and(HistoryEntry::is_skipped);
        if !has_skipped || !matches!(obs.postgres.position, Some(Position::Primary { .. })) {
            return;
        }
        let (settings, version) = (
            self.instance.plan().effective.settings.clone(),
            self.instance.version(),
        );
        let archiving = move || skipped_history::archive_placeholders(&settings, version);
        let limit = agent.budget(FILE_IO_TIMEOUT);
        if let Err(error) = self
            .instance
            .blocking_worker
            .run(limit, archiving)
            .await
            .and_then(|it| it)
        {
            tracing::warn!("the history file of a skipped timeline is not archived: {error}");
        }
    }
}
