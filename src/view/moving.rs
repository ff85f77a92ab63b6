//! What users see of a move beyond its record, and their requests. `host/tasks/moving.rs` fills these in, and `api` defines their wire format.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use crate::moving::Wish;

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
}

#[derive(Debug)]
pub struct MoveRequest {
    pub wish: Wish,
    /// A cutover is given up if the source has been fenced for this long, and its last changes have not arrived.
    pub max_pause: Duration,
    /// Receives lines for the user, or the reason of a failure.
    pub reply: oneshot::Sender<Result<Vec<String>, String>>,
}

/// A handle to the task that moves a database in.
#[derive(Debug, Clone)]
pub struct Moves {
    /// The job that makes the copy writes to it too.
    pub report: watch::Sender<Arc<Report>>,
    pub requests: mpsc::Sender<MoveRequest>,
}

impl PartialEq for Moves {
    /// Two handles are equal if they lead to the same task.
    fn eq(&self, other: &Self) -> bool {
        self.requests.same_channel(&other.requests)
    }
}
