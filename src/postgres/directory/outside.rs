//! The parts of a data directory that are outside it, behind symbolic links: its WAL directory and its tablespaces, often on their own volumes.
//!
//! Several clusters may share a tablespace location. Each has a directory `PG_<major>_<catalog version>` there, and pg_upgrade leaves the old one
//! beside the new one. Code that removes or moves a data directory must include that cluster's directories and no others.

use std::fs;
use std::path::{Path, PathBuf};

use super::disk::entries;
use crate::control;
use crate::files::write::FileError;

/// The staging directory of a running clone, inside a tablespace or WAL location. It may be removed whenever it is found.
pub(crate) const STAGING_DIR: &str = ".howdah-copy";

/// The directory, inside a WAL or tablespace location, that keeps the files left there by a lost data directory.
pub(super) const LEFTOVERS_DIR: &str = "howdah-remains";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Part {
    /// The symbolic link in the data directory.
    pub link: PathBuf,
    /// The target of the link.
    pub place: PathBuf,
    /// The paths that belong to this data directory: `place` itself, or some of its entries.
    pub own: Vec<PathBuf>,
}

impl Part {
    /// Whether `place` contains only this data directory's files.
    #[must_use]
    pub(crate) fn owns_location(&self) -> bool {
        let all_own = |entries: fs::ReadDir| {
            entries
                .flatten()
                .all(|entry| self.own.contains(&entry.path()))
        };
        self.own.contains(&self.place) || fs::read_dir(&self.place).is_ok_and(all_own)
    }
}

/// The WAL directory and tablespaces that this data directory links to.
pub(crate) fn parts(data_dir: &Path) -> Result<Vec<Part>, FileError> {
    let mut parts = Vec::new();
    for name in ["pg_wal", "pg_xlog"] {
        let link = data_dir.join(name);
        if let Some(place) = target(&link)? {
            let own = vec![place.clone()];
            parts.push(Part { link, place, own });
        }
    }
    let tablespaces = data_dir.join("pg_tblspc");
    for link in entries(&tablespaces)? {
        let name = link.file_name().unwrap_or_default().to_string_lossy();
        if name.bytes().all(|b| b.is_ascii_digit())
            && let Some(place) = target(&link)?
        {
            let own = if place.ends_with(STAGING_DIR) {
                vec![place.clone()]
            } else {
                own_versions(data_dir, &place)?
            };
            parts.push(Part { link, place, own });
        }
    }
    Ok(parts)
}

fn target(link: &Path) -> Result<Option<PathBuf>, FileError> {
    if !link.is_symlink() {
        return Ok(None);
    }
    let target = fs::read_link(link).map_err(FileError::wrap("read", link))?;
    let place = link.parent().unwrap_or(link).join(target);
    // A path that leads through the data directory and out again would stop working when that is renamed, so resolve it up to its last `..`.
    let detour = place.ancestors().find(|path| path.ends_with(".."));
    let resolved = detour.and_then(|detour| {
        let (base, rest) = (
            fs::canonicalize(detour).ok()?,
            place.strip_prefix(detour).ok()?,
        );
        Some(base.join(rest))
    });
    Ok(Some(resolved.unwrap_or(place)))
}

/// This data directory's own directories in a tablespace location. Without a control file, which a copy receives last, these are all directories of
/// its major version.
fn own_versions(data_dir: &Path, place: &Path) -> Result<Vec<PathBuf>, FileError> {
    let Ok(major) = fs::read_to_string(data_dir.join("PG_VERSION")) else {
        return Ok(Vec::new());
    };
    let major = format!("PG_{}_", major.lines().next().unwrap_or_default().trim());
    if let Some(catalog) = control::catalog_version(data_dir) {
        let own = place.join(format!("{major}{catalog}"));
        return Ok(own.exists().then_some(own).into_iter().collect());
    }
    let mut found = entries(place)?;
    found.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.strip_prefix(&major)
            .is_some_and(|rest| rest.bytes().all(|b| b.is_ascii_digit()))
    });
    Ok(found)
}
