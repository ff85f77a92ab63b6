//! The state of a major upgrade that users see, and their requests. This module has only the types. `host/tasks/upgrade.rs` fills them in, and `api`
//! defines their wire format.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::timestamps::PgTimestamp;
use howdah_core::types::{MemberName, PgVersion, SystemId, WallTime};
use howdah_postgres::upkeep::collations::Occasion;
use tokio::sync::{mpsc, oneshot, watch};

pub use howdah_postgres::inspection::finding::Finding;

/// How long the checks before an upgrade may take. They copy the whole schema, and give up on a lock after a minute.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// One member's view of major upgrades.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// The major versions whose binaries this member has, each as its first release.
    pub majors: Vec<PgVersion>,
    /// The system identifier that this member's data had before its upgrade.
    pub succeeds: Option<SystemId>,
    /// The last upgrade that this member was asked to make.
    pub last: Option<Upgrade>,
    /// That upgrade has begun, and needs all WAL to be archived.
    pub awaits_archive: bool,
    /// One sentence for each database that sorts text by other collation rules than this member's, with what to do about it.
    pub collations: Vec<String>,
    /// It is `None` until the server has been asked.
    pub sorting: Option<Sorting>,
    /// Whether this system has the locale of every database, or what it lacks. It is `None` until the server has been asked.
    pub locales: Option<Result<(), String>>,
    /// The result of the last index rebuild for changed collations. It is `None` if there has been none, and `Some(None)` while one is running.
    pub rebuilt: Option<Option<Result<(), String>>>,
}

/// Whether this system sorts text in the order of the indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sorting {
    /// The start time of the postmaster that was asked.
    pub run: PgTimestamp,
    /// [`crate::node::NodeView::does_leader_rebuild`] at that time.
    pub did_leader_rebuild: bool,
    pub is_missorted: bool,
    /// The members whose servers have shown that they have the order of the indexes.
    pub better_members: Vec<MemberName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upgrade {
    /// The target major version.
    pub to: PgVersion,
    pub since: WallTime,
    /// What the leader has begun so far, each as the rest of a sentence about it.
    pub steps: Vec<&'static str>,
    /// How long writes were unavailable, or why the upgrade failed and left the cluster unchanged. `None` while the upgrade is running.
    pub end: Option<Result<Duration, String>>,
    /// What the user has to know about the result, such as extensions that could not be updated.
    pub notes: Vec<String>,
}

#[derive(Debug)]
pub enum UpgradeRequest {
    /// Rebuild the indexes that sort text by other collation rules than the server's. The answer has a sentence for each part of the work, or the
    /// reason why it cannot be done.
    Rebuild(oneshot::Sender<Result<Vec<String>, String>>),
    /// The same, because the leader has found such indexes. The answer comes at the end, and says why the rebuild was interrupted.
    RebuildUnasked(Occasion, oneshot::Sender<Result<(), String>>),
    /// Check again which major versions are installed.
    Look(oneshot::Sender<()>),
    /// Check whether an upgrade is possible, and start it unless `check` is set.
    Upgrade {
        /// The target major version.
        to: PgVersion,
        /// Runs the checks without upgrading.
        check: bool,
        /// Makes a backup first, if the cluster has a repository.
        backup: bool,
        /// Receives the findings. The upgrade has started unless one of them blocks it or `check` is set.
        reply: oneshot::Sender<Vec<Finding>>,
    },
}

/// A handle to the upgrade worker.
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
