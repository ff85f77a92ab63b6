//! The answers of `GET /backups` and `POST /drops`, which the API writes and `ctl` and other members read. Times are in ISO 8601.
//!
//! Every field has a default, because Patroni answers with its status.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backups {
    pub repository: Option<String>,
    pub stanza: Option<String>,
    pub repositories: Option<Vec<Repository>>,
    /// Those of the current major version, oldest first. `None` until the repository has been read.
    pub backups: Option<Vec<Backup>>,
    pub earlier: Vec<EarlierVersion>,
    pub gaps: Vec<Gap>,
    pub foreign: Vec<ForeignWal>,
    pub contested: bool,
    /// A sentence for each repository whose stanza has unrelated data.
    pub left_out: Vec<String>,
    pub extraction: Option<Extraction>,
    pub earliest: Option<String>,
    pub latest: Option<String>,
    pub ranges: Vec<Range>,
    pub trial: Option<Trial>,
    /// Trial restores are configured.
    pub has_trials: bool,
    pub running: Option<Running>,
    pub next: Option<String>,
    pub warnings: Vec<String>,
    pub trouble: Option<String>,
    pub archive: Option<Archive>,
    pub restore: Option<Restore>,
    pub read_at: Option<String>,
}

impl Backups {
    #[must_use]
    pub fn newest(&self) -> Option<&Backup> {
        self.backups.as_ref()?.last()
    }

    /// Whether a repository that works has no backup yet.
    #[must_use]
    pub fn lacks_first_backup(&self) -> bool {
        let is_empty =
            |number| (self.backups.iter().flatten()).all(|it| it.repository != Some(number));
        self.newest().is_none()
            || (self.repositories.iter().flatten())
                .any(|it| it.trouble.is_none() && is_empty(it.number))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Repository {
    pub number: u32,
    pub trouble: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backup {
    pub repository: Option<u32>,
    pub label: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub began: String,
    pub ended: String,
    pub size: u64,
    pub stored: u64,
    pub damaged: bool,
    pub kept: bool,
}

/// The backups from before an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EarlierVersion {
    pub version: Option<String>,
    pub backups: Vec<Backup>,
    pub ranges: Vec<Range>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gap {
    pub text: String,
    pub needs_backup: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForeignWal {
    pub text: String,
    pub reviewed: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Extraction {
    pub since: String,
    /// Lines for the user.
    pub done: Option<Vec<String>>,
    pub failed: Option<String>,
}

/// A period in which every moment can be restored.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Range {
    pub from: String,
    pub to: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trial {
    pub at: String,
    pub failed: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Running {
    #[serde(rename = "type")]
    pub kind: String,
    pub since: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Archive {
    pub waiting: u64,
    pub since: Option<String>,
    pub disk_full_at: Option<String>,
}

/// The last restore in place.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Restore {
    pub target: String,
    pub since: String,
    pub disabled_subscriptions: Vec<String>,
    pub warnings: Vec<String>,
    /// Where the previous data is, once the restore is complete.
    pub kept: Option<String>,
    pub failed: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drops {
    pub drops: Vec<Drop>,
    pub warnings: Vec<String>,
}

/// A commit that dropped or truncated relations.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drop {
    pub at: String,
    pub lsn: String,
    pub xid: u32,
    pub database: String,
    pub what: String,
}
