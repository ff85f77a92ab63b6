//! Where a clone puts the parts that are outside its data directory: the WAL directory and the tablespaces.
//!
//! pg_basebackup requires an empty directory for each, and few locations are empty. A mount point has `lost+found`, and a tablespace location may
//! hold another cluster's files. If only the data directory was lost, its WAL and tablespaces are still there. So each part is copied into a staging
//! directory inside its location, and moved up once the copy is complete. The staging directory's name identifies the leftovers of a failed copy.

use std::fs;
use std::path::{Path, PathBuf};

use howdah_core::types::PgVersion;
use howdah_support::clock;

use crate::directory::disk::{self, entries};
use crate::directory::outside::{self, LEFTOVERS_DIR, STAGING_DIR};
use crate::directory::{self, FillMethod, Removal, free_space, lock, remove, size};
use crate::files::write::FileError;
use crate::sql::{Session, Target};

/// The name of [`LEFTOVERS_DIR`] until all files are in it. A second attempt would otherwise replace the first half with the rest.
const LEFTOVERS_DRAFT: &str = "howdah-remains.new";

/// The WAL and tablespace locations of one clone.
#[derive(Debug, Default)]
pub(crate) struct CloneLocations {
    places: Vec<PathBuf>,
    /// pg_basebackup's options, rewritten to use the staging directories.
    pub options: Vec<String>,
}

/// Why a clone cannot use a WAL or tablespace location.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocationError {
    /// Another server uses the files in the location.
    #[error("{} is in use by another server; give this member a place of its own (options waldir and tablespace-mapping in postgresql.basebackup)", .0.display())]
    InUse(PathBuf),
    /// The owner of the files in the location cannot be determined.
    #[error("{} is not empty, and the source cannot confirm whether these are its own files: {why}; move them away", place.display())]
    Unknown {
        place: PathBuf,
        /// The error from asking the source server.
        why: String,
    },
    /// A lost data directory's files are in the way, and there is not enough space to keep them beside the copy.
    #[error("{} has files of a removed data directory, and no room for a copy beside them; reinitialize this member to discard them", .0.display())]
    NoRoom(PathBuf),
    /// An operation of the file system failed.
    #[error(transparent)]
    File(#[from] FileError),
}

impl CloneLocations {
    /// Prepares each location for the clone. `source` is asked for its tablespaces; if it does not answer, their locations must be empty. Files left
    /// by a lost data directory are moved aside, or removed if `may_delete` is set.
    pub(crate) async fn prepare(
        options: &[String],
        source: Option<&Target>,
        version: PgVersion,
        may_delete: bool,
    ) -> Result<CloneLocations, LocationError> {
        let session = match source {
            Some(target) => target.connect().await.map_err(|error| error.to_string()),
            None => Err("it was not asked".to_owned()),
        };
        let mut locations = CloneLocations::default();
        let mut mappings = Vec::new();
        for option in options {
            if let Some((name @ ("--waldir" | "--xlogdir"), place)) = option.split_once('=') {
                let place = Destination {
                    path: PathBuf::from(place),
                    on_source: "pg_wal".to_owned(),
                    in_the_way: |_, _| true,
                };
                let stage = place.make_way(&session, version, may_delete).await?;
                locations
                    .options
                    .push(format!("{name}={}", stage.display()));
                locations.places.push(place.path);
            } else if let Some(mapping) = option.strip_prefix("--tablespace-mapping=") {
                mappings.push(mapping);
            } else {
                locations.options.push(option.clone());
            }
        }
        for (oid, location) in tablespaces(&session).await {
            let mapped = mappings
                .iter()
                .position(|mapping| unescape(split(mapping).0) == location)
                .map(|known| unescape(split(mappings.swap_remove(known)).1));
            let place = Destination {
                path: PathBuf::from(mapped.unwrap_or_else(|| location.clone())),
                on_source: format!("pg_tblspc/{oid}"),
                in_the_way: |name, version| name.starts_with(&format!("PG_{}_", version.major())),
            };
            let stage = place.make_way(&session, version, may_delete).await?;
            locations.options.push(format!(
                "--tablespace-mapping={}={}",
                escape(&location),
                escape(&stage.display().to_string())
            ));
            locations.places.push(place.path);
        }
        // The remaining mappings are for tablespaces that the source does not have or did not report.
        let others = mappings.into_iter();
        locations
            .options
            .extend(others.map(|mapping| format!("--tablespace-mapping={mapping}")));
        Ok(locations)
    }

    /// Moves the parts from their staging directories to their locations. The copy in `data_dir` must be complete.
    pub(crate) fn settle(&self, data_dir: &Path) -> Result<(), FileError> {
        if self.places.is_empty() {
            return Ok(());
        }
        // A copy whose parts are only half moved must not count as complete.
        directory::mark_incomplete(data_dir, FillMethod::Clone)?;
        for part in outside::parts(data_dir)? {
            // The link may spell the path differently from the option.
            let real = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
            let place = |place: &&PathBuf| real(&part.place) == real(&place.join(STAGING_DIR));
            let Some(place) = self.places.iter().find(place) else {
                continue;
            };
            // The link goes first. Files that no link leads to would pass for those of a lost data directory.
            disk::link(place, &part.link)?;
            disk::move_into(&entries(&part.place)?, place)?;
            disk::remove_dir(&part.place)?;
        }
        Ok(())
    }

    /// Removes the staging directories of a failed copy.
    pub(crate) fn clear(&self) -> Result<(), FileError> {
        let mut stages = self.places.iter().map(|place| place.join(STAGING_DIR));
        stages.try_for_each(|stage| remove(&stage, Removal::CloneStaging))
    }
}

/// Where a part of the copy goes.
struct Destination {
    path: PathBuf,
    /// The path of this part in the source's data directory.
    on_source: String,
    /// Whether an entry with this name conflicts with a copy of this PostgreSQL version.
    in_the_way: fn(&str, PgVersion) -> bool,
}

impl Destination {
    /// Clears conflicting files out of the way, and returns the path of the staging directory, which does not exist yet.
    async fn make_way(
        &self,
        source: &Result<Session, String>,
        version: PgVersion,
        may_delete: bool,
    ) -> Result<PathBuf, LocationError> {
        let stage = self.path.join(STAGING_DIR);
        remove(&stage, Removal::CloneStaging)?;
        let mut left = entries(&self.path)?;
        left.retain(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            !matches!(&*name, "lost+found" | LEFTOVERS_DIR | LEFTOVERS_DRAFT)
                && (self.in_the_way)(&name, version)
        });
        if left.is_empty() && !self.path.join(LEFTOVERS_DRAFT).exists() {
            return Ok(stage);
        }
        let is_locked =
            lock::is_locked(&self.path) || left.iter().any(|path| lock::is_locked(path));
        if is_locked || self.is_used_by_source(source).await? {
            return Err(LocationError::InUse(self.path.clone()));
        }
        self.clear_leftovers(&left, may_delete)?;
        Ok(stage)
    }

    /// Whether the source server keeps its own files in this location. The test creates a directory there and asks whether the source sees it.
    async fn is_used_by_source(
        &self,
        source: &Result<Session, String>,
    ) -> Result<bool, LocationError> {
        let unknown = |why: String| LocationError::Unknown {
            place: self.path.clone(),
            why,
        };
        let stage = self.path.join(STAGING_DIR);
        let sign = format!("{:x}", clock::now().0.as_nanos());
        disk::create_all(&stage.join(&sign))?;
        let seen = format!(
            "SELECT (pg_catalog.pg_stat_file('{}/{STAGING_DIR}/{sign}', true)).isdir",
            self.on_source
        );
        let seen = ask(source, &seen).await;
        remove(&stage, Removal::CloneStaging)?;
        let rows = seen.map_err(unknown)?;
        Ok(rows.iter().flatten().any(Option::is_some))
    }

    fn clear_leftovers(&self, left: &[PathBuf], may_delete: bool) -> Result<(), LocationError> {
        let place = self.path.display();
        let draft = self.path.join(LEFTOVERS_DRAFT);
        if may_delete {
            tracing::warn!("removing the leftovers of a removed data directory in {place}");
            return Ok(left
                .iter()
                .chain([&draft])
                .try_for_each(|path| remove(path, Removal::OrphanedAndReinitialised))?);
        }
        let remains = self.path.join(LEFTOVERS_DIR);
        let used: u64 = left.iter().map(|path| size(path)).sum();
        let free = free_space(&self.path).map_err(FileError::wrap("read", &self.path))?;
        // The copy will need about as much space as the old files.
        if free.saturating_add(size(&remains)) < used.saturating_add(used / 10) {
            return Err(LocationError::NoRoom(self.path.clone()));
        }
        remove(&remains, Removal::OlderRemains)?;
        disk::create_all(&draft)?;
        disk::move_into(left, &draft)?;
        disk::rename(&draft, &remains)?;
        tracing::warn!(
            "the leftovers of a removed data directory in {place} are kept in {}",
            remains.display()
        );
        Ok(())
    }
}

async fn ask(
    source: &Result<Session, String>,
    statement: &str,
) -> Result<Vec<Vec<Option<String>>>, String> {
    #[cfg(test)]
    if let Some(hooks) = crate::test_hooks::HOOKS.get() {
        return Ok((hooks.ask_source)(statement));
    }
    let rows = source.as_ref()?.simple(statement).await;
    rows.map_err(|error| error.to_string())
}

/// The source's tablespaces outside of its data directory: object id and location.
async fn tablespaces(source: &Result<Session, String>) -> Vec<(String, String)> {
    let statement =
        "SELECT oid, pg_catalog.pg_tablespace_location(oid) FROM pg_catalog.pg_tablespace";
    let rows = ask(source, statement).await.unwrap_or_else(|error| {
        tracing::warn!(
            "the source did not report its tablespaces, so their locations must be empty: {error}"
        );
        Vec::new()
    });
    rows.into_iter()
        .filter_map(|row| {
            let mut row = row.into_iter();
            Some((row.next()??, row.next()??))
        })
        .filter(|(_, location)| location.starts_with('/'))
        .collect()
}

/// Splits `old=new` into its two sides. `\=` is an equals sign within a path.
fn split(mapping: &str) -> (&str, &str) {
    let bytes = mapping.as_bytes();
    let at = (1..bytes.len()).find(|at| bytes[*at] == b'=' && bytes[at - 1] != b'\\');
    at.map_or((mapping, ""), |at| (&mapping[..at], &mapping[at + 1..]))
}

fn unescape(name: &str) -> String {
    name.replace("\\=", "=")
}

fn escape(name: &str) -> String {
    name.replace('=', "\\=")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staged_part_is_moved_however_its_location_is_spelled() {
        for (option, link) in [("x/../wal", "x/../wal"), ("x/../wal", "wal")] {
            let root = tempfile::tempdir().unwrap();
            let (data, wal) = (root.path().join("data"), root.path().join("wal"));
            for place in [&data, &root.path().join("x"), &wal.join(STAGING_DIR)] {
                fs::create_dir_all(place).unwrap();
            }
            fs::write(wal.join(STAGING_DIR).join("segment"), "").unwrap();
            let staged = root.path().join(link).join(STAGING_DIR);
            std::os::unix::fs::symlink(staged, data.join("pg_wal")).unwrap();
            let locations = CloneLocations {
                places: vec![root.path().join(option)],
                options: Vec::new(),
            };
            locations.settle(&data).unwrap();
            assert!(wal.join("segment").exists(), "{link}");
            assert!(data.join("pg_wal/segment").exists(), "{link}");
        }
    }
}
