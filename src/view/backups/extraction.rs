//! Requests for a part of the data as it was at an earlier moment, and for the moments at which data was removed. The cluster goes on meanwhile.

use howdah_core::timestamps::PgTimestamp;
use howdah_core::types::{Lsn, WallTime};
use tokio::sync::oneshot;

use crate::backups::restore_spec::RestoreSpec;

/// What to take from an earlier state of the cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct Extraction {
    pub moment: RestoreSpec,
    pub database: String,
    /// The tables as they are written in SQL, or none for the whole database.
    pub tables: Vec<String>,
    pub destination: Destination,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// A new schema for tables, or else a new database. Without a name, one is made up.
    Cluster(Option<String>),
    /// A file on the leader, in the custom format of `pg_dump`.
    Dump,
}

/// The last extraction that a member was asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    pub since: WallTime,
    /// The lines that tell the user what has been made, or why nothing has. `None` while the extraction is running.
    pub end: Option<Result<Vec<String>, String>>,
}

/// A commit that dropped a database, or dropped, truncated or rewrote relations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    pub at: PgTimestamp,
    /// Where the commit record begins.
    pub lsn: Lsn,
    pub xid: u32,
    /// The database's name, or its OID if it is gone.
    pub database: String,
    /// What happened, as text for users.
    pub what: String,
}

/// The removals of a period.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Removals {
    pub found: Vec<Removal>,
    /// Why a part of the period has not been searched.
    pub warnings: Vec<String>,
}

/// A request to the leader. The error of each answer is a text for users.
#[derive(Debug)]
pub enum Request {
    /// The answer comes when the extraction has begun.
    Extract(Extraction, oneshot::Sender<Result<(), String>>),
    Removals(
        std::ops::RangeInclusive<WallTime>,
        oneshot::Sender<Result<Removals, String>>,
    ),
}
