//! Measures what the local server uses of its connections, transaction IDs, WAL and volumes, for `/metrics`. It changes nothing.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use howdah_core::types::{PgVersion, WallTime};

use super::lock_waits::awaited_locks_sql;
use crate::sql::{Session, SqlError, age_sql, other_clients};
use crate::wal;

/// The number of sessions at which ordinary users are refused.
pub(super) const CONNECTION_LIMIT_SQL: &str =
    "current_setting('max_connections')::int8 - (SELECT sum(setting::int4) FROM pg_settings
    WHERE name IN ('superuser_reserved_connections', 'reserved_connections'))";

/// The file system under one of the member's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// `data`, `wal`, `store` or `tablespace_<oid>`.
    pub name: String,
    pub bytes: Room,
    /// `None` on a file system that has no fixed number of them.
    pub inodes: Option<Room>,
    pub device: u64,
}

impl Volume {
    /// Whether both fill up together. A directory with a quota of its own has another size.
    #[must_use]
    pub fn is_same_as(&self, other: &Volume) -> bool {
        (self.device, self.bytes.total) == (other.device, other.bytes.total)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// What is left for a user other than root.
    pub free: u64,
    pub total: u64,
}

/// What a running server reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Sessions of clients, including the agent's.
    pub connections: i64,
    /// The number of sessions at which ordinary users are refused.
    pub connection_limit: i64,
    /// Commits and rollbacks in all databases, since the statistics were reset.
    pub transactions: i64,
    /// The processes that wait for a lock.
    pub lock_waits: i64,
    pub longest_lock_wait_seconds: i64,
    /// The age of the oldest open or prepared transaction of a client.
    pub oldest_transaction_seconds: i64,
    pub transaction_id_age: i64,
    /// `None` before PostgreSQL 9.5.
    pub multixact_id_age: Option<i64>,
    pub slots: Vec<Slot>,
    /// The server archives WAL in its current role.
    pub archives: bool,
    /// `ssl_cert_file`, if TLS is on.
    pub certificate: Option<PathBuf>,
    /// `ssl_ca_file`, if TLS is on.
    pub authorities: Option<PathBuf>,
}

/// A replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    pub name: String,
    pub retained_bytes: i64,
    pub is_active: bool,
    /// PostgreSQL has invalidated the slot, so its consumer cannot continue.
    pub is_lost: bool,
}

/// The WAL that waits for the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchiveBacklog {
    pub segments: u64,
    /// Since when the oldest segment waits.
    pub since: Option<WallTime>,
}

/// Queries the server whose data directory is `data_dir`.
pub async fn query(session: &Session, data_dir: &Path) -> Result<Usage, SqlError> {
    let version = session.version().await?;
    let clients = other_clients(version);
    let multixacts = match version >= PgVersion(90_500) {
        true => "max(mxid_age(datminmxid))",
        false => "NULL",
    };
    // A database whose drop was interrupted has the connection limit -2. It is never vacuumed, and PostgreSQL does not count it.
    let statement = format!(
        "SELECT (SELECT count(*) + 1 FROM pg_stat_activity WHERE {clients}),
            {CONNECTION_LIMIT_SQL},
            max(age(datfrozenxid))::int8, {multixacts}::int8,
            current_setting('archive_mode') = 'always' OR current_setting('archive_mode') = 'on' AND NOT pg_is_in_recovery(),
            current_setting('ssl')::bool, current_setting('ssl_cert_file'), current_setting('ssl_ca_file')
         FROM pg_database WHERE datconnlimit <> -2"
    );
    let row = session.query_one(&statement, &[]).await?;
    let statement = format!(
        "SELECT (SELECT sum(xact_commit + xact_rollback)::int8 FROM pg_stat_database), count(*), coalesce({}, 0)::int8,
                (SELECT coalesce({}, 0)::int8 FROM (
                    SELECT xact_start FROM pg_stat_activity WHERE {clients} UNION ALL SELECT prepared FROM pg_prepared_xacts) t)
         FROM ({}) w",
        age_sql("min(since)"),
        age_sql("min(xact_start)"),
        awaited_locks_sql(version)
    );
    let work = session.query_one(&statement, &[]).await?;
    let has_tls: bool = row.try_get(5)?;
    let file = |name: &str| (has_tls && !name.is_empty()).then(|| data_dir.join(name));
    Ok(Usage {
        connections: row.try_get(0)?,
        connection_limit: row.try_get(1)?,
        transactions: work.try_get(0)?,
        lock_waits: work.try_get(1)?,
        longest_lock_wait_seconds: work.try_get(2)?,
        oldest_transaction_seconds: work.try_get(3)?,
        transaction_id_age: row.try_get(2)?,
        multixact_id_age: row.try_get(3)?,
        archives: row.try_get(4)?,
        certificate: file(row.try_get(6)?),
        authorities: file(row.try_get(7)?),
        slots: slots(session, version).await?,
    })
}

async fn slots(session: &Session, version: PgVersion) -> Result<Vec<Slot>, SqlError> {
    if version < PgVersion(90_400) {
        return Ok(Vec::new());
    }
    let (on_standby, on_primary) = match version.at_least(10) {
        true => (
            "pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()",
            "pg_current_wal_lsn()",
        ),
        false => (
            "pg_last_xlog_receive_location(), pg_last_xlog_replay_location()",
            "pg_current_xlog_location()",
        ),
    };
    let is_lost = match version.at_least(13) {
        true => "coalesce(wal_status = 'lost', false)",
        false => "false",
    };
    // `greatest` ignores the null of a slot that has no position yet.
    let statement = format!(
        "SELECT slot_name::text, active, {is_lost},
            greatest(CASE WHEN pg_is_in_recovery() THEN greatest({on_standby}) ELSE {on_primary} END - restart_lsn, 0)::int8
         FROM pg_replication_slots ORDER BY 1"
    );
    let rows = session.query(&statement, &[]).await?;
    let slot = |row: &tokio_postgres::Row| {
        let is_lost = row.try_get(2)?;
        Ok(Slot {
            name: row.try_get(0)?,
            is_active: row.try_get(1)?,
            is_lost,
            retained_bytes: if is_lost { 0 } else { row.try_get(3)? },
        })
    };
    rows.iter().map(slot).collect()
}

/// The directories whose volumes can fill up, by the names that the metrics give them. Each is listed even if it shares a device with another,
/// because a directory can have a quota of its own.
#[must_use]
pub fn directories(data_dir: &Path) -> Vec<(String, PathBuf)> {
    // The volume is there before the data is, and a clone can fill it.
    let data = data_dir.ancestors().find(|path| path.exists());
    let mut found = vec![("data".to_owned(), data.unwrap_or(data_dir).to_owned())];
    let wal = wal::directory_of(data_dir);
    if wal.is_symlink() || wal.exists() {
        found.push(("wal".to_owned(), wal));
    }
    let tablespaces = fs::read_dir(data_dir.join("pg_tblspc"));
    for entry in tablespaces.into_iter().flatten().flatten() {
        if let Ok(oid) = entry.file_name().to_string_lossy().parse::<u32>() {
            found.push((format!("tablespace_{oid}"), entry.path()));
        }
    }
    found
}

/// Measures the file system under `directory`.
pub fn volume(name: String, directory: &Path) -> io::Result<Volume> {
    let found = rustix::fs::statvfs(directory)?;
    Ok(Volume {
        name,
        device: fs::metadata(directory)?.dev(),
        bytes: Room {
            free: found.f_bavail.saturating_mul(found.f_frsize),
            total: found.f_blocks.saturating_mul(found.f_frsize),
        },
        inodes: (found.f_files > 0).then_some(Room {
            free: found.f_favail,
            total: found.f_files,
        }),
    })
}

/// The size of all databases, in every tablespace. It takes as long as there are files.
pub fn data_size(data_dir: &Path) -> io::Result<u64> {
    let tablespaces = fs::read_dir(data_dir.join("pg_tblspc"))?.flatten();
    let places = ["base", "global"].map(|it| data_dir.join(it)).into_iter();
    (places.chain(tablespaces.map(|it| it.path())))
        .map(|it| {
            let place = it.canonicalize()?;
            fs::read_dir(&place).map(|_| crate::directory::size(&place))
        })
        .sum()
}

/// Counts the segments that wait for the archive, including those that a former leader has left.
pub fn backlog(data_dir: &Path) -> io::Result<ArchiveBacklog> {
    let spool = wal::spool::Spool::of(data_dir);
    let waiting = spool.waiting()?;
    // The archiver may take the oldest ones meanwhile.
    let oldest = waiting.iter().find_map(|name| spool.waits_since(name));
    let since = oldest.and_then(|it| {
        it.duration_since(UNIX_EPOCH)
            .ok()?
            .as_millis()
            .try_into()
            .ok()
    });
    Ok(ArchiveBacklog {
        segments: waiting.len() as u64,
        since: since.map(WallTime),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_data_volume_is_measured_before_there_is_data() {
        let root = tempfile::tempdir().unwrap();
        let found = directories(&root.path().join("data"));
        assert_eq!(found, [("data".to_owned(), root.path().to_owned())]);
    }

    #[test]
    fn a_tablespace_whose_volume_is_gone_is_an_error() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join("pg_tblspc")).unwrap();
        symlink("gone", data.path().join("pg_tblspc/16384")).unwrap();
        let (name, path) = directories(data.path()).pop().unwrap();
        assert_eq!(name, "tablespace_16384");
        assert!(volume(name, &path).is_err());
    }
}
