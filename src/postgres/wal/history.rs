//! The timeline history files in a data directory.

use std::fs;
use std::path::{Path, PathBuf};

use howdah_core::types::history::{HistoryEntry, parse_history};
use howdah_core::types::{PgVersion, Timeline};

use super::archive;
use crate::Settings;

/// The path of a timeline's history file in the data directory.
#[must_use]
pub fn history_file(settings: &Settings, version: PgVersion, timeline: Timeline) -> PathBuf {
    archive::wal_dir(settings, version).join(timeline.history_name())
}

/// The history of the newest timeline that has a history file in the data directory.
#[must_use]
pub fn newest_history(settings: &Settings, version: PgVersion) -> Option<Vec<HistoryEntry>> {
    read_history(&history_file(
        settings,
        version,
        newest_timeline(settings, version)?,
    ))
}

/// The newest timeline that has a history file in the data directory.
#[must_use]
pub fn newest_timeline(settings: &Settings, version: PgVersion) -> Option<Timeline> {
    let files = fs::read_dir(archive::wal_dir(settings, version)).ok()?;
    let names = files
        .flatten()
        .filter_map(|file| file.file_name().into_string().ok());
    let numbers =
        names.filter_map(|name| u32::from_str_radix(name.strip_suffix(".history")?, 16).ok());
    numbers.max().map(Timeline)
}

/// Reads a timeline history file. Returns `None` if it does not exist (timeline 1 has none) or cannot be parsed.
#[must_use]
pub fn read_history(file: &Path) -> Option<Vec<HistoryEntry>> {
    parse_history(&fs::read_to_string(file).ok()?).ok()
}

/// Whether the running standby may be waiting for one of the `abandoned` timelines, and a restart would make it aim for a later one. A standby
/// aims for the newest timeline that it has heard of, and changes only to a descendant of that (`rescanLatestTimeLine` in `xlogrecovery.c`).
#[must_use]
pub fn awaits_abandoned(settings: &Settings, version: PgVersion, abandoned: &[Timeline]) -> bool {
    let modified = |path: PathBuf| fs::metadata(path).and_then(|it| it.modified()).ok();
    let started = modified(settings.data_dir.join("postmaster.opts"));
    let later = newest_timeline(settings, version)
        .filter(|it| abandoned.last().is_some_and(|last| it > last));
    later.is_some_and(|it| modified(history_file(settings, version, it)) > started)
}
