//! What people read of a major upgrade, and how they ask for one. Types only; `agent/tasks/upgrade.rs` makes them, `api` gives them their words.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use crate::types::{PgVersion, WallTime};

/// What one member knows of it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// The major versions whose programs this member has, each as its first release.
    pub majors: Vec<PgVersion>,
    /// The last upgrade that this member was to make.
    pub last: Option<Upgrade>,
    /// What sorts text by other rules than this member has, and what to do about it: a sentence for each database.
    pub collations: Vec<String>,
    /// The last time that this member was to rebuild such indexes; `None`: never, `Some(None)`: it is under way.
    pub rebuilt: Option<Option<Result<(), String>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upgrade {
    /// To which major version.
    pub to: PgVersion,
    pub since: WallTime,
    /// `None`: it is under way. Else for how long nobody could write, or why the cluster has stayed as it was.
    pub end: Option<Result<Duration, String>>,
}

/// Something that was found before an upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// What, and what to do about it.
    pub text: String,
    /// There can be no upgrade before that is done.
    pub blocks: bool,
}

#[derive(Debug)]
pub enum UpgradeRequest {
    /// Rebuild what sorts text by other rules than the server has. A sentence for each part of it, or why that cannot be.
    Rebuild(oneshot::Sender<Result<Vec<String>, String>>),
    /// Look again which programs there are.
    Look(oneshot::Sender<()>),
    /// Find out whether there can be an upgrade, and begin it unless `check`.
    Upgrade {
        /// To which major version.
        to: PgVersion,
        /// Runs the checks without upgrading.
        check: bool,
        /// What was found. Unless something blocks, the upgrade has begun.
        reply: oneshot::Sender<Vec<Finding>>,
    },
}

/// The way to whoever makes upgrades.
#[derive(Debug, Clone)]
pub struct Upgrades {
    pub report: watch::Receiver<Arc<Report>>,
    pub requests: mpsc::Sender<UpgradeRequest>,
}

impl PartialEq for Upgrades {
    /// Two handles are equal if they lead to the same worker.
    fn eq(&self, other: &Self) -> bool {
        self.requests.same_channel(&other.requests)
    }
}
