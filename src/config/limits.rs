//! The settings of PostgreSQL that the data itself may depend on, such as the room for its prepared transactions. They go wherever the data goes:
//! into a restore, a move or an upgrade.

pub const SLOTS: &str = "max_replication_slots";
/// Limits the replication origins, of which each subscription has one. Before PostgreSQL 18, [`SLOTS`] does that too.
pub const ORIGINS: &str = "max_active_replication_origins";
pub const PREPARED_TRANSACTIONS: &str = "max_prepared_transactions";

/// Each limit with PostgreSQL's default.
const LIMITS: [(&str, u32); 7] = [
    ("max_connections", 100),
    ("max_locks_per_transaction", 64),
    ("max_worker_processes", 8),
    ("max_wal_senders", 10),
    (PREPARED_TRANSACTIONS, 0),
    (SLOTS, 10),
    (ORIGINS, 10),
];

pub fn names() -> impl Iterator<Item = &'static str> {
    LIMITS.into_iter().map(|(name, _)| name)
}

/// PostgreSQL's default for a limit, or `None` if the setting is not one.
#[must_use]
pub fn default(name: &str) -> Option<u32> {
    let limit = LIMITS.into_iter().find(|(limit, _)| *limit == name);
    limit.map(|(_, default)| default)
}
