//! What users see of a move beyond its record, and their requests. `task.rs` fills these in, and `api` defines their wire format.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::moving::Action;
use howdah_core::types::Moment;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};

/// One member's measurements of a move.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// The work that is under way.
    pub activity: Option<String>,
    /// The bytes of the source's WAL that have not been applied here.
    pub lag: Option<u64>,
    /// The bytes of WAL that the move's slots hold at the source.
    pub held: Option<u64>,
    /// How long the last rehearsal took for the work that needs the fence.
    pub rehearsed: Option<Duration>,
    /// What keeps failing.
    pub problem: Option<String>,
    /// When `lag` was measured.
    pub measured_at: Option<Moment>,
    pub stall: Option<Stall>,
    /// The source counts the move as a synchronous standby.
    pub confirms_commits: bool,
}

/// The answer to the action `status` of `POST /move`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub activity: Option<String>,
    pub copied_bytes: Option<u64>,
    pub total_bytes: Option<u64>,
    pub lag_bytes: Option<u64>,
    pub held_bytes: Option<u64>,
    pub rehearsed_seconds: Option<f64>,
    pub measured_seconds_ago: Option<u64>,
    pub problem: Option<String>,
}

/// Why the source's changes do not arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Stall {
    #[error(
        "the stream from the source keeps failing, and PostgreSQL's log on the leader says why; if the copy has diverged after a failover of the source, cancel the move and begin it again"
    )]
    Fails,
    #[error(
        "the stream from the source stands still; wait if it is applying a large transaction, or else end the open transactions on the copy"
    )]
    StandsStill,
}

impl Report {
    /// What `move status` shows as the problem.
    #[must_use]
    pub fn trouble(&self, now: Moment) -> Option<String> {
        const SILENCE: Duration = Duration::from_secs(30);

        let silence = self
            .measured_at
            .map(|it| now.since(it))
            .filter(|it| *it > SILENCE && self.activity.is_none());
        let confirms = "the source counts the move as a synchronous standby; name only its own standbys in synchronous_standby_names";
        (self.problem.clone())
            .or(silence.map(|it| {
                format!(
                    "the source or the copy has not answered for {} s",
                    it.as_secs()
                )
            }))
            .or(self.stall.map(|it| it.to_string()))
            .or(self.confirms_commits.then(|| confirms.to_owned()))
    }
}

/// Stands for a difference that the user has been shown.
#[must_use]
pub fn fingerprint(line: &str) -> u64 {
    crc32c::crc32c(line.as_bytes()).into()
}

#[derive(Debug)]
pub struct MoveRequest {
    pub action: Action,
    /// A cutover is given up if the source has been fenced for this long, and its last changes have not arrived.
    pub max_pause: Duration,
    /// The [`fingerprint`] of each difference that the user accepts, or `None` for any.
    pub accepted: Option<Vec<u64>>,
    /// Lists are not shortened.
    pub lists_all: bool,
    /// Receives lines for the user, or the reason of a failure.
    pub reply: oneshot::Sender<Result<Vec<String>, String>>,
}

/// A handle to the task that moves a database in.
#[derive(Debug, Clone)]
pub struct Moves {
    /// The job that makes the copy writes to it too.
    pub report: watch::Sender<Arc<Report>>,
    pub requests: mpsc::Sender<MoveRequest>,
    /// Asks whether the source answers this member.
    pub probes: mpsc::Sender<oneshot::Sender<bool>>,
}

impl PartialEq for Moves {
    /// Two handles are equal if they lead to the same task.
    fn eq(&self, other: &Self) -> bool {
        self.requests.same_channel(&other.requests)
    }
}
