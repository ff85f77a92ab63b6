//! The rules that the stores' calls share: their deadlines, and what a failed request means for a write (spec/dcs.md §4.3).

use std::sync::Mutex;
use std::time::Duration;

use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_member::dcs::{DcsError, Expect, Refusal, Timings, Write};
use howdah_support::clock;

/// The minimum time for a later step of one call.
pub(super) const MIN_STEP_TIMEOUT: Duration = Duration::from_millis(500);

/// The timings of a connection, which can change while its tasks run.
pub(super) struct SharedTimings(Mutex<Timings>);

impl SharedTimings {
    pub(super) fn new(timings: Timings) -> Self {
        SharedTimings(Mutex::new(timings))
    }

    pub(super) fn get(&self) -> Timings {
        *lock(&self.0)
    }

    pub(super) fn set(&self, ttl: Duration, retry_timeout: Duration) {
        *lock(&self.0) = Timings { ttl, retry_timeout };
    }

    /// The deadline for a call that starts now.
    pub(super) fn deadline(&self) -> Moment {
        clock::now() + self.get().retry_timeout
    }
}

/// Whether a request may be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// Repeating it has no effect beyond the first time.
    Repeatable,
    /// Must not be repeated once it may have arrived.
    Once,
}

/// Why there is no usable answer. A store that must tell more cases apart has its own type.
#[derive(Debug)]
pub(super) enum Failure {
    /// No usable answer came in time. A request that must not be repeated was not carried out, but a repeatable one may have been.
    Unreachable(DcsError),
    /// The answer was missing or inconclusive, so the request may have been carried out.
    Ambiguous(DcsError),
    /// The store rejects the request itself (credentials, syntax).
    Rejected(String),
}

/// The outcome of a write that ended in `failure`, when nothing can be learned by reading back.
pub(super) fn failed<T>(failure: Failure) -> Write<T> {
    match failure {
        Failure::Unreachable(error) | Failure::Ambiguous(error) => Write::Unknown(error),
        Failure::Rejected(detail) => Write::Refused(Refusal::Rejected(detail)),
    }
}

/// The refusal for a caller without a member name (`ctl`), which cannot own a key.
pub(super) fn nameless<T>() -> Write<T> {
    Write::Refused(Refusal::Rejected(
        "this connection has no member name, so it cannot own a key".to_owned(),
    ))
}

/// Runs `read` after a write that was not answered. Returns `None` if there is no time or no answer.
pub(super) async fn read_in_time<T, E>(
    deadline: Moment,
    read: impl Future<Output = Result<T, E>>,
) -> Option<T> {
    if clock::now().until(deadline) < MIN_STEP_TIMEOUT / 2 {
        return None;
    }
    read.await.ok()
}

/// Whether reading back the written value at revision `found` proves that a write with this condition happened. It does if no other client can have
/// written the value, or if it does not matter which client did.
pub(super) fn may_be_ours(found: u64, expect: Expect) -> bool {
    match expect {
        Expect::Anything => true,
        Expect::At(revision) => found > revision.0,
        // In a race to create the key, the other members write the same value (`initialize` is empty), so finding it proves nothing.
        Expect::Absent => false,
    }
}
