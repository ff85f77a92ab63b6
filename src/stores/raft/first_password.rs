//! The record on a node's disk that it has run without a password. Only with it does a node that has one talk to peers that have none yet.
//!
//! All calls block.

use std::path::PathBuf;
use std::{fs, io};

use howdah_support::durable;

use super::NodeSettings;
use super::disk::DIRECTORY_NAME;

fn record(settings: &NodeSettings) -> PathBuf {
    settings
        .data_dir
        .join(DIRECTORY_NAME)
        .join("ran-without-password")
}

/// Whether this node has a password, and has yet to see that every voter has it.
pub(super) fn is_pending(settings: &NodeSettings) -> bool {
    settings.password.is_some() && !settings.needs_password && record(settings).exists()
}

/// Brings the record in line with the settings of a node that starts.
pub(super) fn note_start(settings: &NodeSettings) -> io::Result<()> {
    let record = record(settings);
    match settings.password {
        None if !record.exists() => {
            durable::replace(&record, &record.with_extension("new"), 0o600, b"")
        }
        Some(_) if settings.needs_password && record.exists() => finish(settings),
        _ => Ok(()),
    }
}

pub(super) fn finish(settings: &NodeSettings) -> io::Result<()> {
    fs::remove_file(record(settings))?;
    fs::File::open(settings.data_dir.join(DIRECTORY_NAME))?.sync_all()
}
