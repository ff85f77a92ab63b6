//! The subscription of one database, and how it survives a failover here.
//!
//! The source forgets whatever the leader alone has confirmed. So a second slot, the *anchor*, is advanced only as far as a majority of the members
//! has the changes, and each leader streams from a new copy of it. Until it has made that copy, its subscription cannot log in: the password is in a
//! file that only a leader writes.

use std::path::{Path, PathBuf};

use howdah_core::secret::Secret;
use howdah_core::types::{Lsn, PgVersion};
use howdah_postgres::Settings;
use howdah_postgres::files::conninfo::Conninfo;
use howdah_postgres::files::write::write_passwords;
use howdah_postgres::sql::{Session, SqlError, quote_literal};

use super::{Broken, Source, catalog, position, publication, relations, slots, texts};

/// Selects the source's position up to which all commits have been applied. It is that of the last keepalive, which the worker reads only between them.
pub(crate) const APPLIED_SQL: &str = "SELECT latest_end_lsn FROM pg_stat_subscription t JOIN pg_subscription s ON s.oid = subid JOIN pg_database d ON d.oid = subdbid
    WHERE s.subname = 'howdah_move' AND datname = current_database() AND relid IS NULL";

const OURS: &str = "FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid WHERE subname = 'howdah_move' AND datname = current_database()";

/// The file with the source's password. It is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct PasswordFile(PathBuf);

impl PasswordFile {
    /// Removes what an earlier agent has left.
    #[must_use]
    pub(crate) fn absent(settings: &Settings) -> PasswordFile {
        let file = PasswordFile(format!("{}.move", settings.pgpass.display()).into());
        file.remove();
        file
    }

    /// # Errors
    /// The file cannot be written.
    pub(crate) fn write(&self, source: &Source) -> anyhow::Result<()> {
        let password = source.credentials.password.as_ref().map(Secret::expose);
        let password = password
            .unwrap_or_default()
            .replace('\\', r"\\")
            .replace(':', r"\:");
        write_passwords(&self.0, &format!("*:*:*:*:{password}\n"))?;
        Ok(())
    }

    #[must_use]
    pub(crate) fn exists(&self) -> bool {
        self.0.exists()
    }

    pub(crate) fn remove(&self) {
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!("cannot remove {}: {error}", self.0.display());
            }
            Ok(()) | Err(_) => {}
        }
    }
}

impl Drop for PasswordFile {
    fn drop(&mut self) {
        self.remove();
    }
}

/// The connection string as a literal. Its last two options keep the subscription from logging in without the file.
fn connection(source: &Source, database: &str, file: &Path) -> String {
    const OLDEST_SUBSCRIBER: PgVersion = PgVersion(160_000);
    let conninfo = Conninfo::new(
        &source.upstream,
        &source.credentials,
        database,
        OLDEST_SUBSCRIBER,
    )
    .with_tcp_timeouts(OLDEST_SUBSCRIBER)
    .with("target_session_attrs", "primary")
    .with("passfile", &file.display().to_string());
    quote_literal(&format!("{conninfo} password='' require_auth=!none"))
}

/// The two sides of one database.
pub(crate) struct Pair {
    pub database: String,
    pub source: Session,
    pub local: Session,
}

impl Pair {
    /// # Errors
    /// One side cannot be reached.
    pub(crate) async fn open(
        source: &Source,
        settings: &Settings,
        database: &str,
    ) -> anyhow::Result<Pair> {
        let (source, local) =
            tokio::try_join!(source.session(database), super::local(settings, database))?;
        Ok(Pair {
            database: database.to_owned(),
            source,
            local,
        })
    }

    /// Prepares a database that was copied in `snapshot` to receive the changes from `start` on. The subscription stays disabled.
    pub(crate) async fn subscribe(
        &self,
        source: &Source,
        name: &str,
        (start, snapshot): &(Lsn, String),
        file: &PasswordFile,
    ) -> anyhow::Result<()> {
        let Pair {
            database, local, ..
        } = self;
        relations::refuse_exposed(local, false).await?;
        local
            .execute(&format!(
                "DROP PUBLICATION {name}; CREATE SCHEMA howdah_move;
                CREATE TABLE howdah_move.progress (applied pg_lsn PRIMARY KEY); INSERT INTO howdah_move.progress VALUES ('{start}')"
            ))
            .await?;
        relations::suspend(local, false).await?;
        let snapshot = quote_literal(snapshot);
        let begin =
            format!("BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT {snapshot}");
        self.source.execute(&begin).await?;
        catalog::record(&self.source, local).await?;
        for (_, undo) in publication::undoings(&self.source, name).await? {
            local
                .query("INSERT INTO howdah_move.undo VALUES ($1)", &[&undo])
                .await?;
        }
        self.source.execute("COMMIT").await?;
        let connection = connection(source, database, &file.0);
        let create = format!(
            "CREATE SUBSCRIPTION howdah_move CONNECTION {connection} PUBLICATION {name}
            WITH (enabled = false, create_slot = false, slot_name = NONE, copy_data = false, streaming = off)"
        );
        Ok(local.execute(&create).await?)
    }

    /// Whether the subscription is enabled, and the source has its slot.
    pub(crate) async fn has_stream(&self) -> Result<bool, SqlError> {
        let slot = texts(
            &self.local,
            &format!("SELECT subslotname {OURS} AND subenabled"),
        )
        .await?;
        let there = "SELECT FROM pg_replication_slots WHERE slot_name = ANY ($1::text[])";
        Ok(!self.source.query(there, &[&slot]).await?.is_empty())
    }

    /// Whether the subscription has a worker that has outlasted its first changes. One that fails is started again every few seconds.
    pub(crate) async fn is_receiving(&self) -> Result<bool, SqlError> {
        let query = format!(
            "SELECT 1 FROM pg_stat_subscription JOIN pg_stat_activity USING (pid)
            WHERE subid IN (SELECT s.oid {OURS}) AND received_lsn IS NOT NULL AND backend_start < now() - interval '1s'"
        );
        Ok(!texts(&self.local, &query).await?.is_empty())
    }

    /// Stops the subscription, and gives it a new slot. Its name is new too, so that a former leader cannot use it.
    ///
    /// # Errors
    /// Fails with [`Broken`] if the source cannot send all changes that this member lacks.
    pub(crate) async fn take_over(
        &self,
        source: &Source,
        name: &str,
        number: usize,
        file: &PasswordFile,
    ) -> anyhow::Result<()> {
        let Pair {
            database, local, ..
        } = self;
        disable(local).await?;
        // A cutover that was given up late has resumed the tables.
        relations::suspend(local, false).await?;
        let anchor = slots::anchor(name, number);
        let (streams, random) = (format!("{name}_{number}_stream_"), rand::random::<u32>());
        let confirmed = format!(
            "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = '{anchor}'"
        );
        if position(&self.source, &confirmed).await? == Lsn::ZERO {
            return Err(Broken(format!(
                "the slot {anchor} is gone from the source, as after a failover there"
            ))
            .into());
        }
        slots::remove(&self.source, &streams).await?;
        let copy = format!(
            "SELECT lsn FROM pg_copy_logical_replication_slot('{anchor}', '{streams}{random:08x}', false)"
        );
        if position(&self.source, &copy).await?
            > position(local, "TABLE howdah_move.progress").await?
        {
            return Err(Broken(format!("a failover has lost changes to the database {database} that the source no longer keeps")).into());
        }
        let connection = connection(source, database, &file.0);
        let point = format!(
            "ALTER SUBSCRIPTION howdah_move CONNECTION {connection}; ALTER SUBSCRIPTION howdah_move SET (slot_name = '{streams}{random:08x}')"
        );
        Ok(local.execute(&point).await?)
    }

    /// # Errors
    /// The statement fails.
    pub(crate) async fn enable(&self) -> Result<(), SqlError> {
        self.local
            .execute("ALTER SUBSCRIPTION howdah_move ENABLE")
            .await
    }

    /// Writes into the data how far the changes have been applied, and returns that position. A member that has this commit has those changes too.
    pub(crate) async fn note_progress(&self) -> anyhow::Result<Lsn> {
        // A stream that is behind gets no keepalive, but its origin moves with each commit.
        let origin = format!("SELECT pg_replication_origin_progress('pg_' || s.oid, false) {OURS}");
        let note = format!(
            "WITH it (position) AS (SELECT greatest(({APPLIED_SQL}), ({origin})))
            UPDATE howdah_move.progress SET applied = position FROM it WHERE applied < position; TABLE howdah_move.progress"
        );
        position(&self.local, &note).await
    }

    /// Lets the source forget the changes before `applied`.
    pub(crate) async fn advance_anchor(
        &self,
        name: &str,
        number: usize,
        applied: Lsn,
    ) -> Result<(), SqlError> {
        let anchor = slots::anchor(name, number);
        let advance = format!(
            "SELECT pg_replication_slot_advance(slot_name, '{applied}') FROM pg_replication_slots
            WHERE slot_name = '{anchor}' AND confirmed_flush_lsn < '{applied}' AND NOT active"
        );
        self.source.execute(&advance).await
    }
}

/// # Errors
/// The statement fails.
pub(crate) async fn disable(local: &Session) -> Result<(), SqlError> {
    local
        .execute("ALTER SUBSCRIPTION howdah_move DISABLE")
        .await
}

/// Drops the subscription if there is one, and leaves its slot to [`slots::remove`].
pub(crate) async fn remove(local: &Session) -> Result<(), SqlError> {
    if texts(local, &format!("SELECT 1 {OURS}")).await?.is_empty() {
        return Ok(());
    }
    disable(local).await?;
    local
        .execute("ALTER SUBSCRIPTION howdah_move SET (slot_name = NONE)")
        .await?;
    local.execute("DROP SUBSCRIPTION howdah_move").await
}
