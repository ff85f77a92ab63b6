//! The marker file of a standby that has stopped receiving from its leader until the synchronous state has a new revision (`ha::election::takeover`).
//!
//! Other members rely on that, so the marker must outlive the agent, the server and the container. It is written both in the data directory, which
//! may be a volume, and beside it, because the directory may be replaced.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use howdah_core::types::Revision;

use crate::directory::with_suffix;
use crate::files::write::{FileError, sync_directory};

const MARKER_SUFFIX: &str = ".cut";
const MARKER_FILE: &str = ".howdah-cut";

fn places(data_dir: &Path) -> [PathBuf; 2] {
    [
        data_dir.join(MARKER_FILE),
        with_suffix(data_dir, MARKER_SUFFIX),
    ]
}

/// Durably records the revision of `sync` at which the standby stopped receiving.
///
/// # Errors
/// Fails if the data directory cannot be written to. A failure beside it is ignored, because the agent may lack permission there.
pub fn write(data_dir: &Path, from: Revision) -> Result<(), FileError> {
    let [inside, beside] = places(data_dir);
    if let Err(error) = leave(&beside, from) {
        tracing::debug!("{error}");
    }
    leave(&inside, from)
}

fn leave(mark: &Path, from: Revision) -> Result<(), FileError> {
    fs::File::create(mark)
        .and_then(|mut file| {
            file.write_all(from.0.to_string().as_bytes())?;
            file.sync_all()
        })
        .and_then(|()| mark.parent().map_or(Ok(()), sync_directory))
        .map_err(FileError::wrap("write", mark))
}

/// The revision in the marker, if any. An unreadable marker is ignored: it was never completed, so the stop was never announced.
#[must_use]
pub fn read(data_dir: &Path) -> Option<Revision> {
    let revision = |mark: &PathBuf| fs::read_to_string(mark).ok()?.parse().ok();
    places(data_dir).iter().find_map(revision).map(Revision)
}

/// Removes the marker from both places.
///
/// # Errors
/// Fails if a marker cannot be removed durably.
pub fn remove(data_dir: &Path) -> Result<(), FileError> {
    for mark in places(data_dir).iter().filter(|mark| mark.exists()) {
        fs::remove_file(mark)
            .and_then(|()| mark.parent().map_or(Ok(()), sync_directory))
            .map_err(FileError::wrap("remove", mark))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_outlives_the_directory_and_what_lies_beside_it() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        fs::create_dir(&data).unwrap();
        assert_eq!(read(&data), None);
        write(&data, Revision(17)).unwrap();
        let [inside, beside] = places(&data);
        for lost in [&inside, &beside] {
            let kept = fs::read(lost).unwrap();
            fs::remove_file(lost).unwrap();
            assert_eq!(read(&data), Some(Revision(17)));
            fs::write(lost, kept).unwrap();
        }
        remove(&data).unwrap();
        assert_eq!(read(&data), None);
        fs::write(&inside, "").unwrap();
        assert_eq!(read(&data), None, "it was not finished");
    }
}
