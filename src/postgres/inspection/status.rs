//! What a running server reports about its WAL and its replication.

use howdah_core::timestamps::PgTimestamp;
use howdah_core::types::{Lsn, PgVersion, ReplicationState, Timeline};

/// One answered status query (spec §4).
#[derive(Debug, Clone, PartialEq)]
pub struct PostgresStatus {
    /// `server_version_num`.
    pub server_version: PgVersion,
    /// When the postmaster started, in microseconds since 1970.
    pub postmaster_start_time: PgTimestamp,
    /// The timeline, or `None` if unknown. In recovery it is the one being received or replayed.
    pub timeline: Option<Timeline>,
    /// The WAL positions. [`Xlog::Primary`] means that PostgreSQL is really out of recovery and writable.
    pub xlog: Xlog,
    /// How a standby receives WAL.
    pub replication_state: Option<ReplicationState>,
    /// `pg_stat_replication`, in its order.
    pub replication: Vec<Walsender>,
    /// The standby is still replaying WAL that it received before it was started, so it has more WAL than its positions show.
    pub replaying: bool,
}

impl PostgresStatus {
    /// PostgreSQL is out of recovery.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        matches!(self.xlog, Xlog::Primary { .. })
    }
}

/// WAL positions by recovery status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Xlog {
    /// Out of recovery.
    Primary {
        /// Flush position.
        location: Lsn,
    },
    /// In recovery.
    Standby {
        /// The written position, falling back to the received and then the replayed one.
        received: Lsn,
        replayed: Lsn,
        /// Commit time of the last replayed transaction.
        replayed_timestamp: Option<PgTimestamp>,
        paused: bool,
        /// `latest_end_lsn` of the WAL receiver: the last position that the upstream reported.
        latest_end: Option<Lsn>,
    },
}

/// One row of `pg_stat_replication`. Columns may be null.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Walsender {
    pub usename: Option<String>,
    pub application_name: Option<String>,
    pub client_addr: Option<String>,
    pub state: Option<String>,
    pub sync_state: Option<String>,
    pub sync_priority: Option<i32>,
}
