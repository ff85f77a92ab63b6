//! The write-ahead log beyond one server: its content, the archive, missing WAL, and the slots that retain WAL.

pub mod archive;
pub mod archiver;
pub mod commits;
pub mod consumers;
pub mod content;
pub mod history;
pub mod inherited;
pub mod logical;
pub mod missing_wal;
pub mod older_wal;
pub mod records;
pub mod recovery;
pub mod replayed;
pub mod senders;
pub mod silent_archive;
pub mod slot_copy;
pub mod slots;
pub mod upstream;

use std::path::{Path, PathBuf};

/// The WAL directory of existing data. It has another name before PostgreSQL 10.
#[must_use]
pub fn directory_of(data_dir: &Path) -> PathBuf {
    let old = data_dir.join("pg_xlog");
    if old.exists() && !data_dir.join("pg_wal").exists() {
        old
    } else {
        data_dir.join("pg_wal")
    }
}
