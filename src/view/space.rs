//! Says on request whether a member's disk is full. It needs neither the loop nor the store, which a full disk can keep from starting.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use howdah_config::{Config, DcsSection};
use tokio::sync::Semaphore;

/// With less, PostgreSQL cannot make a WAL segment of the usual size.
const MIN_FREE_BYTES: u64 = 16 << 20;
const TIMEOUT: Duration = Duration::from_millis(300);

/// The directories of the data, the WAL and the embedded store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Volumes(Arc<[PathBuf]>);

impl Volumes {
    pub fn of(config: &Config) -> Volumes {
        let data_dir = &config.postgresql.data_dir;
        let store = match &config.dcs {
            DcsSection::Raft(raft) if raft.self_addr.is_some() => Some(raft.data_dir.clone()),
            _ => None,
        };
        Volumes(
            [data_dir.clone(), data_dir.join("pg_wal")]
                .into_iter()
                .chain(store)
                .collect(),
        )
    }

    /// A sentence about the first volume that is full.
    pub async fn full(&self) -> Option<String> {
        // A disk that hangs takes one thread, however often it is asked about.
        static MEASURING: Semaphore = Semaphore::const_new(1);
        let (permit, directories) = (MEASURING.try_acquire().ok()?, Arc::clone(&self.0));
        let measuring = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            directories.iter().find_map(|path| {
                let found = rustix::fs::statvfs(path).ok()?;
                let lacks_bytes = found.f_blocks > 0 && found.f_bavail.saturating_mul(found.f_frsize) < MIN_FREE_BYTES;
                (lacks_bytes || (found.f_files > 0 && found.f_favail == 0))
                    .then(|| format!("the disk of {} is full; enlarge it or free some space, but delete nothing in that directory", path.display()))
            })
        });
        tokio::time::timeout(TIMEOUT, measuring).await.ok()?.ok()?
    }
}
