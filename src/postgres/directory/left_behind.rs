//! The mark of data that its cluster has gone on without: after a restore of most disks, or on a survivor alone.
//!
//! Such data may hold acknowledged commits that exist nowhere else, so it is never rewound or deleted. The mark is inside the directory, and so
//! stays with a copy that is set aside. It ends when a comparison shows that the cluster has all of the data's WAL, or when an operator makes the
//! member the leader.

use std::path::{Path, PathBuf};

use super::{disk, set_aside};
use crate::files::write::FileError;

const MARKER_FILE: &str = ".howdah-left-behind";

/// Durably marks the directory.
pub fn mark(data_dir: &Path) -> Result<(), FileError> {
    disk::write(&data_dir.join(MARKER_FILE), "")?;
    disk::sync(data_dir)
}

/// Durably removes the mark, if there is one.
pub fn unmark(data_dir: &Path) -> Result<(), FileError> {
    disk::remove_file(&data_dir.join(MARKER_FILE))
}

#[must_use]
pub fn is_marked(data_dir: &Path) -> bool {
    data_dir.join(MARKER_FILE).exists()
}

/// A copy that may hold acknowledged commits which the cluster lacks: a marked one, or that of a former asynchronous leader. It is named until
/// an operator moves or deletes it.
#[must_use]
pub fn kept(data_dir: &Path) -> Option<PathBuf> {
    let marked = Some(set_aside::unrewindable(data_dir)).filter(|it| is_marked(it));
    marked.or_else(|| set_aside::with_lost_commits(data_dir))
}
