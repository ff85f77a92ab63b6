//! Detects a hanging disk under the data or WAL directory, and kills PostgreSQL without waiting for that disk (`ha::health::disk`).
//!
//! A process that writes to a hanging disk sleeps uninterruptibly, but so does any heavy writer for a moment. Such a process triggers a trial: a
//! small file is written and flushed. An idle node has no such process, so its disk is left alone.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use howdah_core::cluster::Initialize;
use howdah_core::ha::decision::Job;
use howdah_core::ha::observation::Directory;
use howdah_core::types::Moment;
use howdah_postgres::process;
use howdah_support::clock;

use crate::host::blocking_worker::BlockingWorker;
use crate::host::{Agent, FILE_IO_TIMEOUT, Host};

/// The file that a trial writes in each directory.
const PROBE_FILE: &str = ".howdah-trial";

/// The workers for disk trials and for killing PostgreSQL, separate from the loop's own file access.
#[derive(Debug, Default)]
pub(in crate::host) struct Disk {
    trial: BlockingWorker,
    /// The worker that finds and kills processes. It may have to read their working directories.
    pub(in crate::host) killing: BlockingWorker,
    last_trial: Option<Moment>,
}

/// The shortest time between trials. On a busy disk some process is always waiting.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(3);

impl Disk {
    /// Postpones the next trial for a promotion, which always waits for the disk and would have to share it.
    pub(in crate::host) fn postpone_disk_probe(&mut self) {
        self.last_trial = Some(clock::now());
    }
}

impl Host {
    /// Returns when the oldest unfinished file operation began. Also starts a trial if a process is waiting for the disk.
    pub(in crate::host) fn disk_hangs_since(&mut self, agent: &Agent) -> Option<Moment> {
        agent.settings.disk_timeout?;
        let now = clock::now();
        let is_due = |last| now.since(last) >= MIN_PROBE_INTERVAL;
        if !agent.settings.pause
            && self.disk.last_trial.is_none_or(is_due)
            && process::waits_for_disk(self.instance.postmaster.as_ref())
            && self.may_try_disk(agent)
        {
            let data_dir = self.instance.plan().effective.settings.data_dir.clone();
            self.disk.last_trial = Some(now);
            self.disk.trial.begin(move || probe_disks(&data_dir));
        }
        let blocking_workers = [&self.disk.trial, &self.instance.blocking_worker];
        let since = blocking_workers
            .into_iter()
            .filter_map(BlockingWorker::busy_since)
            .chain(self.health.probe.disk_hangs_since())
            .min()?;
        // A trial may queue for half a minute behind a checkpoint, on a device that works all the time.
        let wrote_at = self.health.probe.disks_wrote_at().unwrap_or(since);
        Some(wrote_at.clamp(since, since + agent.settings.primary_answer_timeout))
    }

    /// Whether a trial is safe: the data belongs to this cluster, and no job is filling or rewinding the directory. Such jobs fail on files that come
    /// and go.
    fn may_try_disk(&self, agent: &Agent) -> bool {
        let cluster = agent.last_cluster.as_ref();
        let is_ours = match (&self.instance.files.directory, cluster) {
            (Directory::Present { system_id, .. }, Some(cluster)) => match &cluster.initialize {
                Initialize::Done(ours) => system_id.as_ref() == Some(ours),
                Initialize::Absent | Initialize::InProgress | Initialize::Invalid(_) => false,
            },
            (Directory::Present { .. } | Directory::Empty | Directory::Inaccessible(_), _) => false,
        };
        let is_replaced = match agent.job.running() {
            Some(Job::Bootstrap | Job::Clone { .. } | Job::Rewind { .. } | Job::Replace { .. }) => {
                true
            }
            Some(
                Job::StartPrimary { .. }
                | Job::StartStandby { .. }
                | Job::RestartToFollow { .. }
                | Job::Promote
                | Job::Stop { .. }
                | Job::Restart { .. }
                | Job::CheckDivergence { .. }
                | Job::CopySlots { .. }
                | Job::CrashRecovery,
            )
            | None => false,
        };
        is_ours && !is_replaced
    }

    pub(in crate::host) async fn kill_remaining(&self, agent: &Agent) -> bool {
        let settings = self.instance.plan().effective.settings.clone();
        let postmaster = self.instance.postmaster.clone();
        let killing = move || match &postmaster {
            Some(postmaster) => process::kill_without_waiting(postmaster),
            None => process::kill_survivors_without_waiting(&settings),
        };
        let limit = agent.budget(FILE_IO_TIMEOUT);
        matches!(self.disk.killing.run(limit, killing).await, Ok(true))
    }
}

/// Writes and flushes a small file in the data directory and in the WAL directory. An error also shows that the disk answers.
fn probe_disks(data_dir: &Path) {
    let began = clock::now();
    let wal = ["pg_wal", "pg_xlog"].map(|name| data_dir.join(name));
    let places = std::iter::once(data_dir).chain(wal.iter().map(AsRef::as_ref));
    for place in places.filter(|place| place.is_dir()) {
        if let Err(error) = probe_directory(place) {
            tracing::debug!("a trial in {}: {error}", place.display());
        }
    }
    let took = clock::now().since(began).as_millis();
    tracing::debug!("a test write to the disk took {took} ms");
}

pub(super) fn probe_directory(place: &Path) -> io::Result<()> {
    write_probe(place)?.sync_all()
}

pub(super) fn write_probe(place: &Path) -> io::Result<File> {
    let path = place.join(PROBE_FILE);
    let mut file = File::create(&path)?;
    // Nothing is left behind if the write hangs. Another trial may have removed the name already.
    howdah_postgres::wal::if_present(fs::remove_file(&path))?;
    file.write_all(b"\n")?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_leaves_nothing_behind() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join("pg_wal")).unwrap();
        probe_disks(data.path());
        let names = |path: &Path| fs::read_dir(path).unwrap().count();
        assert_eq!(
            (names(data.path()), names(&data.path().join("pg_wal"))),
            (1, 0)
        );
        assert!(probe_directory(&data.path().join("missing")).is_err());
    }
}
