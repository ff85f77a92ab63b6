//! A move's replication slots at the source. During the copy they are temporary, so a member that dies holds no WAL.

use anyhow::Context as _;
use howdah_core::types::Lsn;
use howdah_postgres::sql::session_settings::REMAINING_SETTINGS_SQL;
use howdah_postgres::sql::{Session, SqlError};

use super::{Broken, POLL_INTERVAL, SESSION_SQL, Source, texts};

/// The slot that nobody reads, and from which each leader makes the stream's slot. `number` is the database's place in the move's list.
#[must_use]
pub(crate) fn anchor(name: &str, number: usize) -> String {
    format!("{name}_{number}_anchor")
}

/// The slot of a copy. It lasts as long as this value.
pub(crate) struct Temporary {
    /// It must stay idle for as long as the snapshot is needed.
    session: Session,
    name: String,
    /// The slot's first position, and the snapshot that holds all commits before it. A physical slot has neither.
    pub start: Option<(Lsn, String)>,
}

impl Temporary {
    /// Waits for the transactions that are open at the source.
    ///
    /// # Errors
    /// The source refuses a replication connection or the slot.
    pub(crate) async fn logical(
        source: &Source,
        database: &str,
        name: String,
    ) -> anyhow::Result<Temporary> {
        let target = source.target(database).logical_replication();
        let session = Box::pin(target.connect()).await?;
        session.execute(REMAINING_SETTINGS_SQL).await?;
        session.execute(SESSION_SQL).await?;
        let create =
            format!("CREATE_REPLICATION_SLOT {name} TEMPORARY LOGICAL pgoutput EXPORT_SNAPSHOT");
        let row = session.simple(&create).await?.concat();
        let [_, Some(position), Some(snapshot), _] = &row[..] else {
            anyhow::bail!("the source has exported no snapshot");
        };
        let start = Some((position.parse()?, snapshot.clone()));
        Ok(Temporary {
            session,
            name,
            start,
        })
    }

    /// # Errors
    /// The source refuses the slot.
    pub(crate) async fn physical(source: &Source, name: String) -> anyhow::Result<Temporary> {
        let session = source.session(&source.first).await?;
        session
            .execute(&format!(
                "SELECT pg_create_physical_replication_slot('{name}', true, true)"
            ))
            .await?;
        Ok(Temporary {
            session,
            name,
            start: None,
        })
    }

    /// Replaces the slot with a permanent one at the same position.
    ///
    /// # Errors
    /// The session has ended, or the source refuses the slot.
    pub(crate) async fn keep_as(self, permanent: &str) -> anyhow::Result<()> {
        let (name, kind) = (
            &self.name,
            if self.start.is_some() {
                "logical"
            } else {
                "physical"
            },
        );
        let keep = format!(
            "SELECT pg_copy_{kind}_replication_slot('{name}', '{permanent}', false); SELECT pg_drop_replication_slot('{name}')"
        );
        self.session
            .execute(&keep)
            .await
            .with_context(|| format!("create the slot {permanent} at the source"))
    }
}

/// Returns how many bytes of WAL the move's slots hold.
///
/// # Errors
/// Fails with [`Broken`] if that is more than `limit`, or if the source has given up WAL that they need.
pub(crate) async fn held(source: &Session, name: &str, limit: u64) -> anyhow::Result<u64> {
    let query = "SELECT coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::bigint, coalesce(bool_or(to_jsonb(s) ->> 'wal_status' = 'lost'), false)
        FROM pg_replication_slots s WHERE starts_with(slot_name, $1::text)";
    let row = source.query_one(query, &[&name]).await?;
    let bytes = u64::try_from(row.get::<_, i64>(0)).unwrap_or(0);
    if row.get(1) {
        return Err(Broken(
            "the source has removed WAL that the move needs; raise its max_slot_wal_keep_size"
                .to_owned(),
        )
        .into());
    }
    if bytes > limit {
        let (bytes, limit) = (bytes >> 20, limit >> 20);
        return Err(Broken(format!("the move held {bytes} MB of WAL at the source, and PATRONI_IMPORT_WAL_LIMIT allows {limit} MB")).into());
    }
    Ok(bytes)
}

/// Whether the source counts one of the move's streams as a synchronous standby.
pub(crate) async fn confirm_commits(source: &Session, name: &str) -> Result<bool, SqlError> {
    let query = "SELECT FROM pg_stat_replication JOIN pg_replication_slots ON active_pid = pid WHERE starts_with(slot_name, $1::text) AND sync_state <> 'async'";
    Ok(!source.query(query, &[&name]).await?.is_empty())
}

/// Drops the slots whose names begin with `prefix`, and ends the sessions that use them. The caller limits the wait.
pub(crate) async fn remove(source: &Session, prefix: &str) -> Result<(), SqlError> {
    let attempt = format!(
        "SELECT CASE WHEN active THEN pg_terminate_backend(active_pid)::text ELSE pg_drop_replication_slot(slot_name)::text END || ''
        FROM pg_replication_slots WHERE starts_with(slot_name, '{prefix}')"
    );
    loop {
        match texts(source, &attempt).await {
            Ok(found) if found.is_empty() => return Ok(()),
            // Another session has taken or dropped a slot in between.
            Err(error) if !matches!(error.code(), Some("55006" | "42704")) => return Err(error),
            Ok(_) | Err(_) => tokio::time::sleep(POLL_INTERVAL * 4).await,
        }
    }
}

/// Makes sure that `member`, the leader, can stream from the physical slot. A source's own failover loses it, and a former leader may still hold it.
pub(crate) async fn provide_physical(
    source: &Session,
    name: &str,
    member: &str,
) -> Result<(), SqlError> {
    let create = "SELECT pg_create_physical_replication_slot($1::text::name, true)::text WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1::text)";
    source.query(create, &[&name]).await?;
    let free = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication JOIN pg_replication_slots ON active_pid = pid
        WHERE slot_name = $1::text AND application_name <> $2::text";
    source.query(free, &[&name, &member]).await?;
    Ok(())
}
