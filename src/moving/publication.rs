//! The publication in each of the source's databases, and the replica identities that it needs. Its comment lists the identities that were changed,
//! as `OID:identity`.

use std::time::Duration;

use anyhow::Context as _;
use howdah_postgres::sql::{Session, SqlError};

use super::{relations, texts};

/// How long the source's clients may queue behind one of our requests for a lock. It is below the usual `deadlock_timeout`, so that no client becomes
/// the victim of a deadlock with us.
const LOCK_TIMEOUT: &str = "200ms";
const LOCK_ATTEMPTS: u32 = 60;
pub(super) const LOCK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Whether a statement failed only because another session held a lock.
pub(super) fn is_busy(error: &SqlError) -> bool {
    matches!(error.code(), Some("55P03" | "40P01"))
}

/// The statements that come before a stronger lock on a table. Their lock keeps no writer waiting, and is awaited for longer than
/// `deadlock_timeout`, after which autovacuum gives way.
pub(super) async fn displace_vacuum_sql(source: &Session, table: &str) -> Result<String, SqlError> {
    let patience = texts(
        source,
        "SELECT (extract(epoch FROM current_setting('deadlock_timeout')::interval) + 2)::int",
    )
    .await?
    .concat();
    Ok(format!(
        "SET LOCAL lock_timeout = '{patience}s'; LOCK TABLE ONLY {table} IN SHARE UPDATE EXCLUSIVE MODE; SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'"
    ))
}

/// Changes a table in one transaction.
async fn alter(source: &Session, table: &str, statements: &str) -> anyhow::Result<()> {
    let all = format!(
        "{}; {statements}",
        displace_vacuum_sql(source, table).await?
    );
    let mut attempt = 1;
    loop {
        match source.execute(&all).await {
            Err(error) if is_busy(&error) && attempt < LOCK_ATTEMPTS => attempt += 1,
            outcome => {
                return outcome.with_context(|| format!("change the source's table {table}"));
            }
        }
        tokio::time::sleep(LOCK_RETRY_DELAY).await;
    }
}

/// Publishes each table that a subscription can carry. A table gets its identity in the same transaction, or the source's updates would fail.
///
/// # Errors
/// A statement fails, or a table stays locked. [`remove`] undoes what was done.
pub(crate) async fn create(source: &Session, name: &str) -> anyhow::Result<()> {
    source
        .execute(&format!("CREATE PUBLICATION {name}"))
        .await?;
    let mut changed = String::new();
    for row in source.query(&relations::streaming_sql(), &[]).await? {
        let [oid, table, identity, streams] = [0, 1, 2, 3].map(|at| row.get::<_, &str>(at));
        let before = match streams {
            "not" => continue,
            "as it is" => String::new(),
            _ => {
                changed.push_str(&format!("{oid}:{identity} "));
                format!(
                    "ALTER TABLE ONLY {table} REPLICA IDENTITY FULL; COMMENT ON PUBLICATION {name} IS '{changed}';"
                )
            }
        };
        alter(
            source,
            table,
            &format!("{before} ALTER PUBLICATION {name} ADD TABLE ONLY {table}"),
        )
        .await?;
    }
    Ok(())
}

/// Lists each table whose identity was changed, with the statement that changes it back. The identity `i` was replaced only if its index was gone.
pub(crate) async fn undoings(
    source: &Session,
    name: &str,
) -> Result<Vec<(String, String)>, SqlError> {
    let query = "SELECT c.oid::regclass::text,
            format('ALTER TABLE ONLY %s REPLICA IDENTITY %s', c.oid::regclass, CASE it[2] WHEN 'd' THEN 'DEFAULT' ELSE 'NOTHING' END)
        FROM pg_publication p, regexp_matches(obj_description(p.oid, 'pg_publication'), '([0-9]+):(.)', 'g') it, pg_class c
        WHERE pubname = $1::text AND c.oid = it[1]::oid AND relreplident = 'f'";
    let rows = source.query(query, &[&name]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// Removes the publications whose names begin with `prefix`, and gives the tables their identities back. It can be repeated after a failure.
///
/// # Errors
/// A statement fails, or a table stays locked.
pub(crate) async fn remove(source: &Session, prefix: &str) -> anyhow::Result<()> {
    let ours = format!(
        "SELECT pubname FROM pg_publication WHERE starts_with(pubname, '{prefix}') AND pubname ~ '^[a-z0-9_]+$'"
    );
    for name in texts(source, &ours).await? {
        for (table, undo) in undoings(source, &name).await? {
            let is_published = "SELECT FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = $1::text AND prrelid = $2::text::regclass";
            let before = match source
                .query(is_published, &[&name, &table])
                .await?
                .is_empty()
            {
                true => String::new(),
                false => format!("ALTER PUBLICATION {name} DROP TABLE ONLY {table};"),
            };
            alter(source, &table, &format!("{before} {undo}")).await?;
        }
        source.execute(&format!("DROP PUBLICATION {name}")).await?;
    }
    Ok(())
}
