//! Compares the two sides of a move while the source takes writes.

use std::fmt;
use std::hash::{DefaultHasher, Hasher as _};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::StreamExt as _;
use howdah_postgres::sql::{Session, SqlError};

use super::late::Owners;
use super::publication::{LOCK_RETRY_DELAY, displace_vacuum_sql, is_busy};
use super::relations::Relation;
use super::subscription::{APPLIED_SQL, Pair};
use super::{Broken, Source, await_position, catalog, emit_marker, texts};

/// How long a table's writers may be held while its last changes arrive. After twice as long the source ends the session, in case this member hangs.
const HOLD_TIMEOUT: Duration = Duration::from_millis(700);
const ATTEMPTS: u32 = 40;
/// How long the stream may take to catch up before a comparison.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until all that the source has acknowledged so far has been applied. The caller limits the wait.
pub(crate) async fn catch_up(pair: &Pair) -> anyhow::Result<()> {
    await_position(&pair.local, APPLIED_SQL, emit_marker(&pair.source).await?).await
}

/// Like [`catch_up`], with a time limit.
///
/// # Errors
/// The stream does not catch up.
pub(crate) async fn await_stream(pair: &Pair) -> anyhow::Result<()> {
    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, catch_up(pair)).await;
    caught_up.ok().with_context(|| {
        format!("the database {} does not catch up with the source; PostgreSQL's log on the leader says why if it is stuck", pair.database)
    })?
}

/// Compares the number of rows and the sum of their hashes, for each table that the subscription carries.
///
/// # Errors
/// A table differs, or is never free of writers for long enough.
pub(crate) async fn tables(
    source: &Source,
    pair: &Pair,
    relations: &[Relation],
    owners: &mut Owners,
) -> anyhow::Result<()> {
    let theirs = source.session(&pair.database).await?;
    let mut tables = relations.iter().filter(|it| it.is_streamed).peekable();
    while let Some(table) = tables.next() {
        if let Some(difference) = compare(pair, Some(&theirs), table, owners).await? {
            bail!("{difference}; cancel the move, and begin it again");
        }
        if tables.peek().is_none_or(|it| it.owner != table.owner)
            && !relations
                .iter()
                .any(|it| it.owner == table.owner && it.is_copied_late())
        {
            owners.release(&table.owner);
        }
    }
    Ok(())
}

/// Compares the tables whose rows may have been rewritten without being sent. `source` is `None` behind the fence, once the stream has caught up.
///
/// # Errors
/// Fails with [`Broken`] if a table differs.
pub(crate) async fn rewritten(
    source: Option<&Source>,
    pair: &Pair,
    relations: &[Relation],
    owners: &mut Owners,
) -> anyhow::Result<()> {
    for (name, versions) in catalog::rewritten(&pair.source, &pair.local).await? {
        if let Some(table) = relations
            .iter()
            .find(|it| it.is_streamed && it.name == name)
        {
            let theirs = match source {
                Some(source) => Some(source.session(&pair.database).await?),
                None => None,
            };
            if let Some(difference) = compare(pair, theirs.as_ref(), table, owners).await? {
                catalog::check(&pair.source, &pair.local, &pair.database).await?;
                return Err(Broken(format!("ALTER TABLE has rewritten rows at the source, which a logical move cannot follow: {difference}")).into());
            }
        }
        catalog::note_compared(&pair.local, &name, &versions).await?;
    }
    Ok(())
}

/// Says how a table differs. While the source takes writes, that needs a `second` session there.
async fn compare(
    pair: &Pair,
    second: Option<&Session>,
    table: &Relation,
    owners: &mut Owners,
) -> anyhow::Result<Option<String>> {
    let (name, database) = (&table.name, &pair.database);
    let (theirs, ours) = (
        second.unwrap_or(&pair.source),
        owners.session(&table.owner).await?,
    );
    let encoding = texts(ours, "SHOW server_encoding").await?.concat();
    let mut attempt = 1;
    while second.is_some()
        && !open_snapshots(pair, theirs, ours, name)
            .await
            .with_context(|| format!("compare the table {name}"))?
    {
        if attempt == ATTEMPTS {
            bail!(
                "the table {name} of the database {database} cannot be compared, because long transactions, a manual VACUUM or one against wraparound keep it locked; try again without them"
            );
        }
        attempt += 1;
        tokio::time::sleep(LOCK_RETRY_DELAY).await;
    }
    let copy = format!(
        "COPY {} TO STDOUT (ENCODING '{encoding}')",
        table.with_columns()
    );
    let (expected, found) = tokio::try_join!(Digest::of(theirs, &copy), Digest::of(ours, &copy))?;
    if second.is_some() {
        tokio::try_join!(theirs.execute("COMMIT"), ours.execute("COMMIT"))?;
    }
    Ok((expected != found).then(|| format!("the table {name} of the database {database} has {expected} at the source, but {found} here")))
}

/// Stands for the rows of a table, in any order.
#[derive(Default, PartialEq, Eq)]
struct Digest {
    rows: u64,
    checksum: u64,
}

impl Digest {
    /// PostgreSQL sends each row of a `COPY` in a message of its own.
    async fn of(session: &Session, copy: &str) -> Result<Digest, SqlError> {
        let mut digest = Digest::default();
        let mut rows = pin!(session.client().copy_out(copy).await?);
        while let Some(row) = rows.next().await {
            let mut hasher = DefaultHasher::new();
            hasher.write(&row?);
            digest.rows += 1;
            digest.checksum = digest.checksum.wrapping_add(hasher.finish());
        }
        Ok(digest)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rows with the checksum {}", self.rows, self.checksum)
    }
}

/// Opens a transaction on each side, in which the table must have the same rows. Returns `false` if that would hold the source's writers for too long.
async fn open_snapshots(
    pair: &Pair,
    theirs: &Session,
    ours: &Session,
    table: &str,
) -> anyhow::Result<bool> {
    await_stream(pair).await?;
    let begin = format!(
        "BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK TABLE ONLY {table} IN ACCESS SHARE MODE"
    );
    let hold = format!(
        "{begin}; SAVEPOINT held; {}; SET LOCAL idle_in_transaction_session_timeout = {};
        LOCK TABLE ONLY {table} IN SHARE MODE",
        displace_vacuum_sql(theirs, table).await?,
        2 * HOLD_TIMEOUT.as_millis()
    );
    let is_equal = match theirs.execute(&hold).await {
        Ok(()) => tokio::time::timeout(HOLD_TIMEOUT, catch_up(pair))
            .await
            .ok()
            .transpose()?
            .is_some(),
        Err(error) if is_busy(&error) => false,
        Err(error) => return Err(error.into()),
    };
    if !is_equal {
        theirs.execute("ROLLBACK").await?;
        return Ok(false);
    }
    // The first query takes the snapshot, which outlasts the savepoint and its lock.
    ours.execute(&format!("{begin}; SELECT")).await?;
    theirs.execute("SELECT; ROLLBACK TO held").await?;
    Ok(true)
}

/// Checks that this member sorts text as the source does, because a physical copy takes over its indexes.
///
/// # Errors
/// A collation that the database uses has another version here.
pub(crate) async fn collations(pair: &Pair) -> anyhow::Result<()> {
    let mut query = format!(
        "SELECT concat(collname, ' ', pg_collation_actual_version(oid)) FROM pg_collation WHERE oid <> 100 AND oid IN ({})",
        howdah_postgres::upkeep::collations::IN_USE_SQL
    );
    if pair.local.version().await?.at_least(15) {
        query.push_str(" UNION SELECT concat('default ', pg_database_collation_actual_version(oid)) FROM pg_database WHERE datname = current_database()");
    }
    let (theirs, ours) = tokio::try_join!(texts(&pair.source, &query), texts(&pair.local, &query))?;
    match theirs.iter().find(|it| !ours.contains(it)) {
        Some(collation) => bail!(
            "the source's database {} sorts by the collation {collation}, which has another version here, so its indexes would be wrong; cancel the move, and take the logical route",
            pair.database
        ),
        None => Ok(()),
    }
}
