//! A leader that cannot complete commits reports that in its heartbeats, and its standbys then stop receiving from it
//! (docs/development/fast-failover.md). The report decides only when a take-over is tried, so a wrong one loses no commit.

use std::fmt;
use std::time::Duration;

use crate::types::{MemberName, Moment};

/// How long a leader that does not serve makes way for its standbys. If none has taken over by then, it leads as well as it can.
pub const OFFER_TIME: Duration = Duration::from_secs(10);

/// With no more of its lease left than this, a leader that makes way does all it can to extend it. Before, it neither waits long for the store nor
/// asks for failsafe promises.
pub const LEASE_RESERVE: Duration = Duration::from_secs(6);

/// What a heartbeat says if the member serves, and its next heartbeat may be late because it has used up its processor time.
pub const THROTTLED: &str = "throttled";

/// What keeps a leader's commits from completing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderFailure {
    DiskHangs,
    ServerHangs,
    VolumeFull,
    VolumeReadOnly,
    DatabaseBroken,
}

impl LeaderFailure {
    /// Its name in a heartbeat.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            LeaderFailure::DiskHangs => "disk-hangs",
            LeaderFailure::ServerHangs => "server-hangs",
            LeaderFailure::VolumeFull => "volume-full",
            LeaderFailure::VolumeReadOnly => "volume-read-only",
            LeaderFailure::DatabaseBroken => "database-broken",
        }
    }

    #[must_use]
    pub fn parse(word: &str) -> Option<LeaderFailure> {
        use LeaderFailure::{DatabaseBroken, DiskHangs, ServerHangs, VolumeFull, VolumeReadOnly};
        [
            DiskHangs,
            ServerHangs,
            VolumeFull,
            VolumeReadOnly,
            DatabaseBroken,
        ]
        .into_iter()
        .find(|it| it.word() == word)
    }

    /// Whether arriving WAL disproves it. With the others, some commits may still complete.
    #[must_use]
    pub(crate) fn stops_wal(self) -> bool {
        matches!(self, LeaderFailure::DiskHangs | LeaderFailure::ServerHangs)
    }
}

impl fmt::Display for LeaderFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LeaderFailure::DiskHangs => "its disk completes no writes",
            LeaderFailure::ServerHangs => "its PostgreSQL stands still",
            LeaderFailure::VolumeFull => "its volume is full",
            LeaderFailure::VolumeReadOnly => "its volume refuses writes",
            LeaderFailure::DatabaseBroken => "the application's database cannot be opened there",
        })
    }
}

/// A leader's report that it does not serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureReport {
    pub failure: LeaderFailure,
    /// When this member first knew of the failure.
    pub since: Moment,
    /// The member that holds this report has the failure too.
    pub is_shared: bool,
}

/// The failure reports that a member knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FailureReports {
    /// This leader's heartbeats say that it does not serve.
    pub own: Option<FailureReport>,
    /// A write of this leader's node of the store is slow or has failed. By this time, a trial has shown whether the leader serves.
    pub trial_until: Option<Moment>,
    /// The heartbeats of this standby's leader say so, and a trial has shown whether the standby is better off.
    pub leader: Option<(MemberName, FailureReport)>,
}
