//! Finds the major versions of PostgreSQL that are installed on this host. A data directory runs with the binaries of the major version that created
//! it, so a host or an image with several can upgrade from one to the next (`postgres::upgrade`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use howdah_config::env;
use howdah_core::types::PgVersion;

use crate::Settings;
use crate::files::introspect;

/// The binary directory of each installed major version, keyed by that major's first release. If a major is installed more than once, the configured
/// directory is preferred, and then its siblings.
pub async fn all(settings: &Settings) -> BTreeMap<PgVersion, PathBuf> {
    let mut found = BTreeMap::new();
    for place in places(settings.bin_dir.as_deref(), env::postgres_dirs()) {
        let there = Settings {
            bin_dir: Some(place.clone()),
            ..settings.clone()
        };
        if let Ok(Some(version)) = introspect::programs_version(&there).await {
            found.entry(version.first_of_major()).or_insert(place);
        }
    }
    found
}

/// The binary directory of this major version, or `None` if it is not installed.
pub async fn of(settings: &Settings, major: PgVersion) -> Option<PathBuf> {
    all(settings).await.remove(&major.first_of_major())
}

/// The directories to search, in order of preference.
fn places(configured: Option<&Path>, usual: Vec<PathBuf>) -> Vec<PathBuf> {
    // Search the siblings of the configured directory, as `/usr/lib/postgresql/17/bin` is of `/usr/lib/postgresql/15/bin`, under any prefix.
    let versions = configured.and_then(|dir| Some((dir.parent()?.parent()?, dir.file_name()?)));
    let beside = versions.and_then(|(versions, name)| {
        let entries = std::fs::read_dir(versions).ok()?;
        Some(entries.filter_map(move |entry| Some(entry.ok()?.path().join(name))))
    });
    let configured = configured.map(Path::to_owned);
    let mut seen = BTreeSet::new();
    (configured.into_iter())
        .chain(beside.into_iter().flatten())
        .chain(usual)
        .filter(|dir| dir.join("postgres").exists())
        .filter(|dir| seen.insert(dir.canonicalize().unwrap_or_else(|_| dir.clone())))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn programs_are_looked_for_beside_the_configured_ones() {
        let root = tempfile::tempdir().unwrap();
        let dir = |major: &str| root.path().join(major).join("bin");
        for major in ["13", "15", "17"] {
            fs::create_dir_all(dir(major)).unwrap();
            fs::write(dir(major).join("postgres"), "").unwrap();
        }
        fs::create_dir_all(dir("empty")).unwrap();
        let found = places(Some(&dir("15")), vec![dir("17"), dir("13")]);
        assert_eq!(found[0], dir("15"));
        assert_eq!(found.len(), 3, "{found:?}");
        assert_eq!(places(None, vec![dir("13")]), [dir("13")]);
    }
}
