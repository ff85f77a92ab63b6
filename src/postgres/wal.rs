//! The write-ahead log beyond one server: its content, the archive, missing WAL, and the slots that retain WAL.

pub mod archive;
pub mod archiver;
pub mod commits;
pub mod consumers;
pub mod content;
pub mod history;
pub mod logical;
pub mod logical_slot_files;
pub mod missing_wal;
pub mod older_wal;
pub mod records;
pub mod recovery;
pub mod recycled;
mod remote_files;
pub mod senders;
pub mod silent_archive;
pub mod slot_copy;
pub mod slots;
pub mod spool;
pub(crate) mod torn_record;
pub(crate) mod upstream;

use std::path::{Path, PathBuf};
use std::{fs, io};

use howdah_core::types::PgVersion;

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

fn directory_name(version: PgVersion) -> &'static str {
    match version.at_least(10) {
        true => "pg_wal",
        false => "pg_xlog",
    }
}

/// The names in a directory, in order.
pub fn names(directory: &Path) -> io::Result<Vec<String>> {
    let entries =
        fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = entries.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// Turns the error about a missing file into `None`.
pub fn if_present<T>(done: io::Result<T>) -> io::Result<Option<T>> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        done => done.map(Some),
    }
}
