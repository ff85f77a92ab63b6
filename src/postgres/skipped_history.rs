//! Fetches the history files of timelines that a promotion skipped because another server had already used their numbers in the archive.
//!
//! A standby that has not yet switched to the new timeline asks its upstream for the history file of every number up to that one
//! (`WalRcvFetchTimeLineHistoryFiles` in PostgreSQL's `walreceiver.c`). If one is missing, it receives no WAL.

use std::fs::{self, File};

use crate::postgres::Settings;
use crate::postgres::comparison::{history_file, read_history};
use crate::postgres::process::binaries::ToolError;
use crate::postgres::wal::archive;
use crate::types::{PgVersion, Timeline};

/// The timelines between the newest local timeline and its parent that have no local history file.
fn skipped(settings: &Settings, version: PgVersion) -> Vec<Timeline> {
    let wal = fs::read_dir(archive::wal_dir(settings, version));
    let names = wal.into_iter().flatten().filter_map(|entry| {
        let name = entry.ok()?.file_name().into_string().ok()?;
        u32::from_str_radix(name.strip_suffix(".history")?, 16).ok()
    });
    let Some(newest) = names.max() else {
        return Vec::new();
    };
    let history = read_history(&history_file(settings, version, Timeline(newest)));
    let parent = history.and_then(|entries| Some(entries.last()?.timeline.0));
    (parent.unwrap_or(newest) + 1..newest)
        .map(Timeline)
        .filter(|number| !history_file(settings, version, *number).exists())
        .collect()
}

/// Copies the history files of skipped timelines from the archive into the WAL directory of a new primary. Returns how many were copied.
///
/// # Errors
/// `restore_command` could not be run.
pub async fn supply(
    settings: &Settings,
    version: PgVersion,
    restore_command: &str,
) -> Result<usize, ToolError> {
    let mut brought = 0;
    for timeline in skipped(settings, version) {
        let path = history_file(settings, version, timeline);
        let name = format!("{:08X}.history", timeline.0);
        let never = std::future::pending::<()>();
        if !archive::fetch(settings, restore_command, &name, &path, never).await? {
            continue;
        }
        // Mark the file as archived, since it came from the archive.
        let done = archive::wal_dir(settings, version).join(format!("archive_status/{name}.done"));
        if let Err(error) = File::create(&done) {
            tracing::debug!("cannot create {}: {error}", done.display());
        }
        brought += 1;
    }
    Ok(brought)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::files::write::tests::settings_in;

    #[tokio::test]
    async fn histories_between_the_parent_and_the_newest_timeline_are_brought() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings_in(dir.path());
        let version = PgVersion(150_000);
        let wal = archive::wal_dir(&settings, version);
        fs::create_dir_all(wal.join("archive_status")).unwrap();
        let command = "test %f != 00000005.history && echo 1 > %p";
        assert_eq!(supply(&settings, version, command).await.unwrap(), 0);
        fs::write(wal.join("00000003.history"), "2\t0/2000000\tx\n").unwrap();
        assert_eq!(supply(&settings, version, command).await.unwrap(), 0);
        fs::write(wal.join("00000007.history"), "3\t0/3000000\tx\n").unwrap();
        assert_eq!(supply(&settings, version, command).await.unwrap(), 2);
        assert!(wal.join("00000004.history").exists() && !wal.join("00000005.history").exists());
        assert!(wal.join("archive_status/00000006.history.done").exists());
    }
}
