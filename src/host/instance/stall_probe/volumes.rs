//! Finds the volumes that are full, refuse writes or hang. Every access to them is on a thread that may block.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use howdah_core::leader_failure::{LeaderFailure, OFFER_TIME};
use howdah_core::types::Moment;
use howdah_member::agent::leadership::stall_monitor::Finding;
use howdah_postgres::directory::{self, temporary};
use howdah_support::clock;
use rustix::fs::{Dev, StatVfsMountFlags};
use rustix::io::Errno;

use super::Subject;
use super::device::{Device, write_limit};
use super::trial::Trial;
use crate::host::blocking_worker::BlockingWorker;
use crate::host::instance::disk::probe_directory;
use crate::host::instance::serving_checks::{MIN_FREE_INODES, directories};

const PROBE_INTERVAL: Duration = Duration::from_millis(600);
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// With less room than a WAL segment of the usual size takes, PostgreSQL is about to crash.
const FULL_BYTES: u64 = 16 << 20;
/// A standby needs this much room to replace a full leader. Equal volumes fill together.
const ROOMY_BYTES: u64 = 8 * FULL_BYTES;

/// For how long temporary files excuse a full volume. Their query fails and frees them, as it does on any server.
const SPILL_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Volumes {
    /// Since when a volume has been full.
    full_since: Option<Moment>,
    all: BTreeMap<Dev, Volume>,
    prober: BlockingWorker,
    probed: Option<Moment>,
    refusal: Option<LeaderFailure>,
}

#[derive(Default)]
struct Volume {
    directory: PathBuf,
    device: Device,
    trial: Trial,
}

impl Volumes {
    /// Returns why a volume refuses writes, if one does. `has_failed` says that a write of the store has.
    pub(super) async fn refusal(
        &mut self,
        subject: &Subject,
        has_failed: bool,
    ) -> Option<LeaderFailure> {
        if self
            .probed
            .is_some_and(|at| clock::now().since(at) < PROBE_INTERVAL)
        {
            return self.refusal;
        }
        let (data_dir, free_space) = (
            subject.plan.effective.settings.data_dir.clone(),
            subject.free_space,
        );
        let is_down = !subject.postmaster.as_ref().is_some_and(|it| it.is_alive());
        let probing = self.prober.run(PROBE_TIMEOUT, move || {
            // A file system that has given up after an error may show no flag, but opens no file for writing. PostgreSQL crashes on it.
            let tries = is_down
                || has_failed
                || std::fs::File::options()
                    .write(true)
                    .open(data_dir.join("PG_VERSION"))
                    .is_err();
            let refusal = free_space.and_then(|it| {
                let all = directories(&data_dir).filter_map(|path| {
                    let failure = refusal(&path, it.min(FULL_BYTES), tries)?;
                    Some((
                        failure,
                        failure == LeaderFailure::VolumeFull
                            && !is_down
                            && has_spilled(&data_dir, &path, has_failed),
                    ))
                });
                all.min_by_key(|(_, has_spilled)| *has_spilled)
            });
            (by_device(&data_dir), refusal)
        });
        let (probed, now) = (probing.await.ok(), clock::now());
        (self.probed, self.refusal) = (Some(now), None);
        let (devices, refusal) = probed?;
        self.full_since = refusal.map(|_| self.full_since.unwrap_or(now));
        let is_brief = self.full_since.is_some_and(|it| now.since(it) < SPILL_TIME);
        let refusal = refusal
            .and_then(|(failure, has_spilled)| (!(has_spilled && is_brief)).then_some(failure));
        self.all.retain(|device, _| devices.contains_key(device));
        for (device, directory) in devices {
            self.all.entry(device).or_default().directory = directory;
        }
        self.refusal = refusal;
        refusal
    }

    pub(super) fn read_counters(&mut self) {
        for (id, volume) in &mut self.all {
            volume.device.read(*id, clock::now());
        }
    }

    /// Reports a device that completes nothing although a trial write waits for it. Starts that trial, because a still device may only be unused.
    pub(super) fn stall(&mut self) -> Option<Finding> {
        let mut found = None;
        for (id, volume) in self.all.iter_mut().filter(|(_, it)| it.device.is_still) {
            let Volume {
                directory,
                device,
                trial,
            } = volume;
            if trial.since().is_none() {
                trial.write(directory);
            } else if device.is_idle() && trial.is_frozen(directory) {
                device.forget_wait();
                found = found.or(Some(Finding::Frozen));
            } else if device.is_overdue(write_limit(*id), clock::now()) {
                found = Some(Finding::Ails(LeaderFailure::DiskHangs));
            }
        }
        found
    }

    /// The last time since which every device has completed a write.
    pub(super) fn wrote_at(&self) -> Option<Moment> {
        self.all.values().map(|it| it.device.wrote_at).min()?
    }

    pub(super) fn trial_since(&self) -> Option<Moment> {
        self.all
            .values()
            .filter(|it| it.device.is_still)
            .filter_map(|it| it.trial.since())
            .min()
    }
}

/// Whether a trial write succeeds on each of a standby's volumes.
pub(super) async fn take_writes(
    worker: &BlockingWorker,
    subject: &Subject,
    needs_room: bool,
) -> bool {
    let data_dir = subject.plan.effective.settings.data_dir.clone();
    let room = if needs_room { ROOMY_BYTES } else { 0 };
    let trial = move || {
        by_device(&data_dir)
            .values()
            .all(|it| refusal(it, room, true).is_none())
    };
    worker.run(OFFER_TIME, trial).await.unwrap_or(false)
}

/// Whether the volume of `place` would have room without the temporary files that queries are writing. Those of an idle cursor never fail and go.
/// Once a write `has_failed`, so must a query that goes on writing.
fn has_spilled(data_dir: &Path, place: &Path, has_failed: bool) -> bool {
    let longest_pause = if has_failed {
        PROBE_INTERVAL
    } else {
        SPILL_TIME
    };
    let is_written = |path: &Path| {
        temporary::last_written(path)
            .is_some_and(|at| at.elapsed().unwrap_or_default() < longest_pause)
    };
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    let all = temporary::directories(data_dir);
    all.iter()
        .filter(|it| device(it) == device(place) && is_written(it))
        .map(|it| directory::size(it))
        .sum::<u64>()
        >= FULL_BYTES
}

/// The first of the server's directories on each of its volumes. The data directory has files to read, which a tablespace may lack.
fn by_device(data_dir: &Path) -> BTreeMap<Dev, PathBuf> {
    let mut all = BTreeMap::new();
    for directory in directories(data_dir) {
        if let Ok(found) = directory.metadata() {
            all.entry(found.dev()).or_insert(directory);
        }
    }
    all
}

fn refusal(directory: &Path, room: u64, tries: bool) -> Option<LeaderFailure> {
    if let Ok(space) = rustix::fs::statvfs(directory) {
        if space.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Some(LeaderFailure::VolumeReadOnly);
        }
        // A file system without a limit reports no blocks or no inodes at all.
        let lacks_blocks =
            space.f_blocks > 0 && space.f_bavail.saturating_mul(space.f_frsize) < room;
        if lacks_blocks || (room > 0 && space.f_files > 0 && space.f_favail < MIN_FREE_INODES) {
            return Some(LeaderFailure::VolumeFull);
        }
    }
    match Errno::from_io_error(&tries.then(|| probe_directory(directory))?.err()?)? {
        Errno::NOSPC | Errno::DQUOT => Some(LeaderFailure::VolumeFull),
        Errno::ROFS | Errno::IO => Some(LeaderFailure::VolumeReadOnly),
        _ => None,
    }
}
