//! The temporary files of queries. One query can fill a volume with them, and PostgreSQL removes those of a crash only late in its next start.

use std::path::{Path, PathBuf};

use super::{Removal, disk, major_version, remove};
use crate::Settings;
use crate::process::pidfile::{self, Found};

const NAME: &str = "pgsql_tmp";

/// The directories for them, in the data directory and in this version's part of each tablespace.
#[must_use]
pub fn directories(data_dir: &Path) -> Vec<PathBuf> {
    let Some(version) = major_version(data_dir) else {
        return Vec::new();
    };
    let own = format!("PG_{}_", version.major());
    let inside = |directory: PathBuf| disk::entries(&directory).unwrap_or_default();
    let parts = inside(data_dir.join("pg_tblspc"))
        .into_iter()
        .flat_map(inside)
        .filter(|it| has_prefix(it, &own));
    parts
        .chain([data_dir.join("base")])
        .map(|it| it.join(NAME))
        .collect()
}

/// When a file at or below this path was last written.
#[must_use]
pub fn last_written(path: &Path) -> Option<std::time::SystemTime> {
    match path.symlink_metadata().ok()? {
        it if it.is_dir() => disk::entries(path)
            .ok()?
            .iter()
            .filter_map(|it| last_written(it))
            .max(),
        it => it.modified().ok(),
    }
}

fn has_prefix(path: &Path, prefix: &str) -> bool {
    path.file_name()
        .is_some_and(|it| it.to_string_lossy().starts_with(prefix))
}

/// Removes them if every process of the server has ended. It blocks.
pub fn remove_if_down(settings: &Settings) {
    let all = directories(&settings.data_dir);
    let files = all
        .iter()
        .flat_map(|it| disk::entries(it).unwrap_or_default());
    let files: Vec<PathBuf> = files.filter(|it| has_prefix(it, NAME)).collect();
    if files.is_empty()
        || matches!(pidfile::find(settings), Found::Postmaster(_))
        || !crate::process::survivors(settings).is_empty()
    {
        return;
    }
    match files
        .iter()
        .try_for_each(|it| remove(it, Removal::TemporaryFiles))
    {
        Ok(()) => tracing::info!("removed the temporary files that queries have left"),
        Err(error) => tracing::warn!("{error}"),
    }
}
