//! Which release's defaults a cluster has (docs/reference/production.md).
//!
//! The mark is a file in the data directory, so every clone, rewind, backup and upgrade carries it, also under a release that does not know it. An
//! operator raises it through the dynamic configuration. A default that could break an existing cluster compares the mark with its own release.

use std::fmt;
use std::path::Path;

use serde_json::{Map, Value};

/// The mark's name. An upgrade would leave one behind that begins with `.howdah-`.
pub const FILE: &str = "howdah.defaults";
/// The key of the dynamic configuration with the release whose defaults have been adopted.
pub const KEY: &str = "adopted_defaults";

/// A release that has changed a default. Data without one was created before 0.2.0, or by another program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release([u16; 3]);

impl Release {
    /// What a new cluster gets.
    pub const LATEST: Release = Release([0, 2, 0]);

    #[must_use]
    pub fn parse(text: &str) -> Option<Release> {
        let numbers: Option<Vec<u16>> = text.trim().split('.').map(|it| it.parse().ok()).collect();
        Some(Release(numbers?.try_into().ok()?)).filter(|it| it.0 >= [0, 2, 0])
    }

    /// Reads the mark. Blocking.
    #[must_use]
    pub fn of_data(data_dir: &Path) -> Option<Release> {
        Release::parse(&std::fs::read_to_string(data_dir.join(FILE)).ok()?)
    }

    /// What an operator has adopted, as far as this program knows those defaults.
    #[must_use]
    pub fn adopted(dynamic: &Map<String, Value>) -> Option<Release> {
        Some(Release::parse(dynamic.get(KEY)?.as_str()?)?.min(Release::LATEST))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}
