//! Finds the volumes that are full, refuse writes or hang. Every access to them is on a thread that may block.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Dev, StatVfsMountFlags};
use rustix::io::Errno;

use super::Subject;
use super::device::{Device, write_limit};
use crate::clock;
use crate::host::blocking_worker::BlockingWorker;
use crate::host::instance::disk::probe_directory;
use crate::host::instance::serving_checks::{MIN_FREE_INODES, directories};
use crate::leader_failure::{LeaderFailure, OFFER_TIME};
use crate::types::Moment;

const PROBE_INTERVAL: Duration = Duration::from_millis(600);
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// With less room than a WAL segment of the usual size takes, PostgreSQL is about to crash.
const FULL_BYTES: u64 = 16 << 20;
/// A standby needs this much room to replace a full leader. Equal volumes fill together.
const ROOMY_BYTES: u64 = 8 * FULL_BYTES;

#[derive(Default)]
pub(super) struct Volumes {
    all: BTreeMap<Dev, Volume>,
    prober: BlockingWorker,
    probed: Option<Moment>,
    refusal: Option<LeaderFailure>,
}

#[derive(Default)]
struct Volume {
    directory: PathBuf,
    device: Device,
    trial: BlockingWorker,
}

impl Volumes {
    /// Returns why a volume refuses writes, if one does.
    pub(super) async fn refusal(&mut self, subject: &Subject) -> Option<LeaderFailure> {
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
        // A file system that has given up after an error may show no flag. PostgreSQL crashes on it.
        let is_down = subject.postmaster.is_none();
        let probing = self.prober.run(PROBE_TIMEOUT, move || {
            let refusal = free_space.and_then(|it| {
                directories(&data_dir).find_map(|path| refusal(&path, it.min(FULL_BYTES), is_down))
            });
            (by_device(&data_dir), refusal)
        });
        let probed = probing.await.ok();
        (self.probed, self.refusal) = (Some(clock::now()), None);
        let (devices, refusal) = probed?;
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

    /// Whether a device completes nothing although a trial write waits for it. Starts that trial, because a still device may only be unused.
    pub(super) fn is_any_hung(&mut self) -> bool {
        let mut is_hung = false;
        for (id, volume) in self.all.iter_mut().filter(|(_, it)| it.device.is_still) {
            is_hung |= volume.trial.busy_since().is_some()
                && volume.device.is_overdue(write_limit(*id), clock::now());
            let directory = volume.directory.clone();
            volume
                .trial
                .begin(move || drop(probe_directory(&directory)));
        }
        is_hung
    }

    /// The last time since which every device has completed a write.
    pub(super) fn wrote_at(&self) -> Option<Moment> {
        self.all.values().map(|it| it.device.wrote_at).min()?
    }

    pub(super) fn trial_since(&self) -> Option<Moment> {
        self.all
            .values()
            .filter(|it| it.device.is_still)
            .filter_map(|it| it.trial.busy_since())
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

/// One of the server's directories on each of its volumes.
fn by_device(data_dir: &Path) -> BTreeMap<Dev, PathBuf> {
    directories(data_dir)
        .filter_map(|it| Some((it.metadata().ok()?.dev(), it)))
        .collect()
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
