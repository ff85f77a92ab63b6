//! Tells a leader that is stuck from one that is busy, for [`howdah_core::leader_failure`].
//!
//! The time of a commit would be no test, because healthy disks take seconds beside a backup. A server counts as stuck only if nothing that it waits
//! for does any work. In every doubt it counts as busy, and the longer limits apply. No look writes WAL.

mod database;
mod device;
mod trial;
mod volumes;
mod wal_progress;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use howdah_core::leader_failure::LeaderFailure;
use howdah_core::types::Moment;
use howdah_member::agent::leadership::stall_monitor::{Finding, Probe};
use howdah_member::dcs::DiskTrouble;
use howdah_postgres::process::{self, Postmaster};

use super::plan::Plan;
use crate::host::blocking_worker::BlockingWorker;
use database::DatabaseCheck;
use volumes::Volumes;
use wal_progress::{Beat, WalProgress};

/// What the loop has last seen of the server.
pub(in crate::host) struct Subject {
    pub(in crate::host) plan: Arc<Plan>,
    /// The postmaster, if it accepts connections.
    pub(in crate::host) postmaster: Option<Postmaster>,
    /// `candidate_free_space`, or `None` if `candidate_checks` is off.
    pub(in crate::host) free_space: Option<u64>,
}

#[derive(Default)]
pub(in crate::host) struct LocalProbe {
    subject: RefCell<Option<Rc<Subject>>>,
    /// What one look leaves for the next.
    kept: Cell<(WalProgress, Volumes, DatabaseCheck)>,
    /// Makes the trials of a standby. A disk that hangs for good holds up only one thread.
    trials: BlockingWorker,
    disk_hangs_since: Cell<Option<Moment>>,
    disks_wrote_at: Cell<Option<Moment>>,
}

impl LocalProbe {
    pub(in crate::host) fn set_subject(&self, subject: Subject) {
        self.subject.replace(Some(Rc::new(subject)));
    }

    /// When the trial write began that has yet to end.
    pub(super) fn disk_hangs_since(&self) -> Option<Moment> {
        self.disk_hangs_since.get()
    }

    /// When the volumes were last seen to work, however slowly.
    pub(super) fn disks_wrote_at(&self) -> Option<Moment> {
        self.disks_wrote_at.get()
    }

    fn subject(&self) -> Option<Rc<Subject>> {
        self.subject.borrow().clone()
    }
}

#[async_trait(?Send)]
impl Probe for LocalProbe {
    async fn look(&self, of_store: Option<DiskTrouble>) -> Finding {
        let Some(subject) = self.subject() else {
            return Finding::Idle;
        };
        let (mut wal_progress, mut volumes, mut database) = self.kept.take();
        let beat = wal_progress.take(&subject).await;
        let refusal = volumes
            .refusal(&subject, of_store == Some(DiskTrouble::Fails))
            .await
            .or(database.failure(&subject));
        volumes.read_counters();
        // In a quiet hour, only the store waits for the disk.
        let unnoticed = of_store
            .filter(|_| !matches!(beat, Beat::Moves))
            .and_then(|_| volumes.stall());
        let stall =
            unnoticed.unwrap_or_else(|| stall(beat, &subject, &mut wal_progress, &mut volumes));
        self.disk_hangs_since.set(volumes.trial_since());
        self.disks_wrote_at.set(volumes.wrote_at());
        self.kept.set((wal_progress, volumes, database));
        refusal.map_or(stall, Finding::Ails)
    }

    fn rest(&self) {
        self.kept.take();
        self.disk_hangs_since.take();
    }

    async fn is_spared(&self, failure: LeaderFailure) -> bool {
        let Some(subject) = self.subject().filter(|it| it.postmaster.is_some()) else {
            return false;
        };
        let has_database = failure != LeaderFailure::DatabaseBroken
            || database::is_broken(subject.plan.clone(), false).await == Some(false);
        has_database
            && volumes::take_writes(&self.trials, &subject, failure == LeaderFailure::VolumeFull)
                .await
    }
}

/// Judges whether commits stand still.
fn stall(
    beat: Beat,
    subject: &Subject,
    wal_progress: &mut WalProgress,
    volumes: &mut Volumes,
) -> Finding {
    let (suspects, is_wal_awaited, is_silent) = match beat {
        Beat::Unknown => return Finding::Idle,
        Beat::Moves => return Finding::Busy,
        Beat::Rests {
            working,
            is_wal_awaited,
        } => (working, is_wal_awaited, false),
        Beat::Silent => (
            subject
                .postmaster
                .iter()
                .flat_map(process::family)
                .collect(),
            false,
            true,
        ),
    };
    let mut states = String::new();
    for state in process::states(suspects) {
        // The answer may only be waiting for a processor, and so may whoever holds up the file system.
        if state == 'R' && is_silent {
            return Finding::Busy;
        }
        states.push(state);
    }
    if states.contains('D') {
        return volumes.stall().unwrap_or(Finding::Busy);
    }
    if is_silent {
        wal_progress.ask_on_another_session(subject);
    }
    match is_silent || (is_wal_awaited && states.contains('T') && !states.contains('R')) {
        true => Finding::Ails(LeaderFailure::ServerHangs),
        false => Finding::Idle,
    }
}
