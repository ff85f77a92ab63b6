//! Copies of logical slots (spec/postgres-management.md §11.6): PostgreSQL has no statement that copies a slot between servers.
//!
//! A copy includes everything that decoding needs. It therefore works whenever this server becomes the primary, even if the slot has not been
//! advanced since. It consists of:
//!
//! - The slot's state file.
//! - The snapshot that the leader has serialised at the slot's position, if there is one. Without it, decoding begins only when all transactions that
//!   were running at that position have ended, and silently skips what was committed meanwhile.
//! - The WAL from that position on, as far as this server lacks it ([`older_wal`]).
//!
//! All of this is read while the local server runs, and put in place while it is stopped. The callers decide when.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use howdah_core::slots::LogicalSlot;
use howdah_core::types::{Lsn, PgVersion};
use howdah_support::durable;

use crate::Settings;
use crate::control::ControlData;
use crate::files::conninfo::Upstream;
use crate::files::write;
use crate::files::write::FileError;
use crate::sql::{Session, SqlError, Target};
use crate::wal::logical::ask_leader;
use crate::wal::older_wal::{self, Span, WalError};

/// Snapshots of at least this many bytes are not copied. A normal one has a few kilobytes.
const SNAPSHOT_SIZE_LIMIT: usize = 16 << 20;

/// The interval between checks of the replay position. The first check usually succeeds.
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The keys spell "howd" and "slot" in ASCII.
const TURN_SQL: &str = "SELECT pg_catalog.pg_try_advisory_lock(1752135524, 1936486260)";
const TURN_LIMITS_SQL: &str = "SELECT pg_catalog.set_config(name, value, false)
    FROM (VALUES ('tcp_keepalives_idle', '10'), ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '4'), ('idle_session_timeout', '10min'))
        AS wanted (name, value) JOIN pg_catalog.pg_settings USING (name)";

/// A slot as the leader has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotCopy {
    pub name: String,
    /// The content of its state file.
    pub state: Vec<u8>,
    /// Where decoding begins.
    pub from: Lsn,
    /// The position that the slot's consumer has confirmed.
    pub consumed: Lsn,
    /// The content of the snapshot file for the position `from`, if there is one.
    pub snapshot: Option<Vec<u8>>,
}

/// Why nothing was copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The leader cannot be asked.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// The leader is still a standby, so its slots are copies themselves.
    #[error("the leader is still in recovery")]
    InRecovery,
    /// Another standby has its [turn](take_turn).
    #[error("another standby is restarting for its copies; will retry")]
    Occupied,
}

/// Reads the wanted slots from the leader. It skips slots that the leader lacks or defines differently, slots that are invalidated or whose
/// WAL cannot be fetched, and failover slots (17+) if PostgreSQL copies them to this server itself. WAL that was already fetched stays for the next attempt.
///
/// # Errors
/// [`CopyError`] if the leader cannot be queried or is still in recovery.
pub async fn read(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
    wanted: &BTreeMap<String, LogicalSlot>,
    here: &ControlData,
) -> Result<Vec<SlotCopy>, CopyError> {
    let session = ask_leader(settings, version, leader).await?;
    if session.is_in_recovery().await? {
        return Err(CopyError::InRecovery);
    }
    let failover = match version.at_least(17) && syncs_failover_slots(settings).await? {
        true => "AND NOT failover",
        false => "",
    };
    let valid = match version.at_least(13) {
        true => "AND wal_status <> 'lost'",
        false => "",
    };
    // `pg_replslot` has a directory per slot, and slot names are safe in a path. Snapshots are named after their position.
    let snapshot = snapshot_name("restart_lsn");
    let statement = format!(
        "SELECT slot_name::text, database::text, plugin::text, restart_lsn::text, \
         pg_catalog.pg_read_binary_file('pg_replslot/' || slot_name || '/state'), \
         pg_catalog.pg_read_binary_file('pg_logical/snapshots/' || {snapshot} || '.snap', 0, {SNAPSHOT_SIZE_LIMIT}, true), \
         coalesce(confirmed_flush_lsn, restart_lsn)::text \
         FROM pg_catalog.pg_replication_slots \
         WHERE slot_type = 'logical' AND NOT temporary AND restart_lsn IS NOT NULL AND slot_name::text = ANY($1) {valid} {failover}"
    );
    let names: Vec<&str> = wanted.keys().map(String::as_str).collect();
    let mut copies = Vec::new();
    for row in session.query(&statement, &[&names]).await? {
        let field = |error| SqlError::Postgres(error);
        let name: String = row.try_get(0).map_err(field)?;
        let slot = LogicalSlot {
            database: row.try_get(1).map_err(field)?,
            plugin: row.try_get(2).map_err(field)?,
        };
        if wanted.get(&name) != Some(&slot) {
            tracing::warn!(
                slot = name,
                "the leader's slot has another database or plugin than configured; it is not copied yet"
            );
            continue;
        }
        let position: &str = row.try_get(3).map_err(field)?;
        let Ok(from) = position.parse() else { continue };
        let snapshot: Option<Vec<u8>> = row.try_get(5).map_err(field)?;
        let consumed: &str = row.try_get(6).map_err(field)?;
        match older_wal::fetch(&session, &settings.data_dir, Span::new(from, here)).await {
            Ok(()) => copies.push(SlotCopy {
                name,
                state: row.try_get(4).map_err(field)?,
                from,
                consumed: consumed.parse().unwrap_or(from),
                snapshot: snapshot.filter(|content| content.len() < SNAPSHOT_SIZE_LIMIT),
            }),
            Err(WalError::Sql(error)) => return Err(error.into()),
            Err(error @ (WalError::File(_) | WalError::TooMuch { .. } | WalError::Gone { .. })) => {
                tracing::warn!(slot = name, "the logical slot is not copied: {error}");
            }
        }
    }
    Ok(copies)
}

async fn syncs_failover_slots(settings: &Settings) -> Result<bool, SqlError> {
    let session = Target::local(settings).connect().await?;
    Ok(session.simple("SHOW sync_replication_slots").await? == [[Some("on".to_owned())]])
}

/// Takes a lock on the leader that lets one standby at a time restart for its copies, so that the others go on serving reads and acknowledging
/// commits. The turn ends with the returned session, which the leader closes if this member goes silent.
///
/// # Errors
/// [`CopyError`] if another standby has the lock, or the leader cannot be asked.
pub async fn take_turn(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
) -> Result<Session, CopyError> {
    let session = ask_leader(settings, version, leader).await?;
    session.execute(TURN_LIMITS_SQL).await?;
    match session.simple(TURN_SQL).await? == [[Some("t".to_owned())]] {
        true => Ok(session),
        false => Err(CopyError::Occupied),
    }
}

/// An SQL expression for the name of a snapshot file, which is its position as `%X-%X`. It strips the leading zeros that PostgreSQL 19 prints.
#[must_use]
pub fn snapshot_name(position: &str) -> String {
    format!(r"pg_catalog.regexp_replace({position}::text, '/0*([0-9A-F])', '-\1')")
}

/// Waits until this standby has replayed everything that these slots' consumers have confirmed. If a slot were ahead of its server, its consumer
/// would miss the first writes after a promotion.
pub async fn await_replay(settings: &Settings, copies: &[SlotCopy]) -> Result<(), CopyError> {
    let Some(consumed) = copies.iter().map(|copy| copy.consumed).max() else {
        return Ok(());
    };
    let session = Target::local(settings).connect().await?;
    let is_there =
        format!("SELECT coalesce(pg_catalog.pg_last_wal_replay_lsn() >= '{consumed}', false)");
    while session.simple(&is_there).await? != [[Some("t".to_owned())]] {
        tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Installs the copies in the data directory of a stopped server, replacing slots of the same name, and returns the names installed. `here` is the
/// server's control file. Copies whose WAL was removed by the shutdown checkpoint are skipped.
///
/// # Errors
/// Fails if a file or directory cannot be written. Partly written files have names that PostgreSQL removes when it starts.
pub fn install<'a>(
    data_dir: &Path,
    copies: &'a [SlotCopy],
    here: &ControlData,
) -> Result<Vec<&'a str>, FileError> {
    older_wal::put_in_place(data_dir)?;
    let mut installed = Vec::new();
    for copy in copies {
        if older_wal::is_here(data_dir, Span::new(copy.from, here))? {
            place(data_dir, copy)?;
            installed.push(copy.name.as_str());
        } else {
            tracing::warn!(
                slot = copy.name,
                "the WAL from {} on was removed while the server stopped; the slot is copied later",
                copy.from
            );
        }
    }
    Ok(installed)
}

fn place(data_dir: &Path, copy: &SlotCopy) -> Result<(), FileError> {
    let file_mode = write::file_mode(data_dir);
    if let Some(content) = &copy.snapshot {
        let snapshots = data_dir.join("pg_logical/snapshots");
        let name = copy.from.to_string().replace('/', "-");
        let place = snapshots.join(format!("{name}.snap"));
        // PostgreSQL treats this name as one of its own temporary files, and removes it.
        let draft = snapshots.join(format!("{name}.snap.howdah.tmp"));
        write_new(&draft, content, file_mode)?;
        durable::rename(&draft, &place).map_err(FileError::wrap("rename", &draft))?;
    }
    let slots = data_dir.join("pg_replslot");
    let directory_mode = if file_mode & 0o040 == 0 { 0o700 } else { 0o750 };
    let draft = slots.join(format!("{}.tmp", copy.name));
    let place = slots.join(&copy.name);
    remove(&draft)?;
    DirBuilder::new()
        .mode(directory_mode)
        .create(&draft)
        .map_err(FileError::wrap("create", &draft))?;
    write_new(&draft.join("state"), &copy.state, file_mode)?;
    sync(&draft)?;
    remove(&place)?;
    durable::rename(&draft, &place).map_err(FileError::wrap("rename", &draft))
}

fn write_new(path: &Path, content: &[u8], mode: u32) -> Result<(), FileError> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)
        .and_then(|mut file| {
            file.write_all(content)?;
            file.sync_all()
        })
        .map_err(FileError::wrap("write", path))
}

fn remove(path: &Path) -> Result<(), FileError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::wrap("remove", path)(error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn sync(directory: &Path) -> Result<(), FileError> {
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(FileError::wrap("sync", directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_put_in_place_whole_and_replace_what_was_there() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        fs::set_permissions(data, fs::Permissions::from_mode(0o700)).unwrap();
        let old = data.join("pg_replslot/p");
        fs::create_dir_all(&old).unwrap();
        fs::write(old.join("state"), "old").unwrap();
        fs::write(old.join("xid-1.spill"), "old").unwrap();
        // Left over from an attempt that was interrupted.
        fs::create_dir_all(data.join("pg_replslot/p.tmp/state")).unwrap();
        fs::create_dir_all(data.join("pg_logical/snapshots")).unwrap();
        let copy = SlotCopy {
            name: "p".into(),
            state: b"new".to_vec(),
            from: Lsn(0x1_0174_27E8),
            consumed: Lsn(0x1_0174_27E8),
            snapshot: Some(b"transactions".to_vec()),
        };
        place(data, &copy).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(fs::read(old.join("state")).unwrap(), b"new");
        assert_eq!((mode(&old), mode(&old.join("state"))), (0o700, 0o600));
        assert_eq!(fs::read_dir(&old).unwrap().count(), 1);
        assert_eq!(fs::read_dir(data.join("pg_replslot")).unwrap().count(), 1);
        let snapshot = data.join("pg_logical/snapshots/1-17427E8.snap");
        assert_eq!(fs::read(snapshot).unwrap(), b"transactions");
    }
}
