//! The one verdict on a leader: does it serve? Its heartbeats carry the answer, and its standbys cut it off if it does not
//! (docs/development/fast-failover.md). The verdict decides only when a take-over is tried, so a wrong one loses no commit.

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
pub enum Ailment {
    DiskHangs,
    ServerHangs,
    VolumeFull,
    VolumeReadOnly,
    DatabaseBroken,
}

impl Ailment {
    /// Its name in a heartbeat.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Ailment::DiskHangs => "disk-hangs",
            Ailment::ServerHangs => "server-hangs",
            Ailment::VolumeFull => "volume-full",
            Ailment::VolumeReadOnly => "volume-read-only",
            Ailment::DatabaseBroken => "database-broken",
        }
    }

    #[must_use]
    pub fn parse(word: &str) -> Option<Ailment> {
        use Ailment::{DatabaseBroken, DiskHangs, ServerHangs, VolumeFull, VolumeReadOnly};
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
    pub fn stops_wal(self) -> bool {
        matches!(self, Ailment::DiskHangs | Ailment::ServerHangs)
    }
}

impl fmt::Display for Ailment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Ailment::DiskHangs => "its disk completes no writes",
            Ailment::ServerHangs => "its PostgreSQL stands still",
            Ailment::VolumeFull => "its volume is full",
            Ailment::VolumeReadOnly => "its volume refuses writes",
            Ailment::DatabaseBroken => "the application's database cannot be opened there",
        })
    }
}

/// A leader does not serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    pub ailment: Ailment,
    /// When this member first knew of the ailment.
    pub since: Moment,
    /// The member that holds this verdict has the ailment too.
    pub is_shared: bool,
}

/// The verdicts that a member knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verdicts {
    /// This leader's heartbeats say that it does not serve.
    pub own: Option<Verdict>,
    /// The heartbeats of this standby's leader say so, and a trial has shown whether the standby is better off.
    pub leader: Option<(MemberName, Verdict)>,
}
