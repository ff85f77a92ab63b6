//! Lists what a primary has in its shared buffers, for its standbys to read (`howdah_support::prewarm`).

use std::time::Duration;

use howdah_support::prewarm::{Extent, MAX_EXTENT_BYTES};

use crate::Settings;
use crate::sql::{SqlError, Target};

/// Only so many of the most used extents are listed, which is up to 25 GB.
const MAX_EXTENTS: u32 = 200_000;

/// The number of blocks that the server's sessions have used, in all databases.
pub async fn blocks_used(settings: &Settings) -> Result<u64, SqlError> {
    let session = Target::local(settings)
        .named("Patroni prewarm")
        .connect()
        .await?;
    let rows = session
        .simple("SELECT pg_catalog.sum(blks_hit + blks_read) FROM pg_catalog.pg_stat_database")
        .await?;
    Ok(rows
        .into_iter()
        .flatten()
        .find_map(|sum| sum?.parse().ok())
        .unwrap_or(0))
}

/// Lists the primary's buffers, the most used first. The function that it needs is temporary, and its transaction is rolled back.
/// The list is empty before PostgreSQL 12.
///
/// # Errors
/// The server does not answer, or lacks the library `pg_buffercache`.
pub async fn list(settings: &Settings) -> Result<Vec<Extent>, SqlError> {
    let target = Target::local(settings)
        .named("Patroni prewarm")
        .statement_limit(Some(Duration::from_secs(120)));
    let session = target.connect().await?;
    if !session.version().await?.at_least(12) {
        return Ok(Vec::new());
    }
    // The role `replica` keeps the users' event triggers from firing. Groups of extents make few rows, which need little memory here.
    let statements = format!(
        "BEGIN; SET LOCAL session_replication_role = replica; SET LOCAL jit = off; \
         CREATE FUNCTION pg_temp.buffers() RETURNS SETOF record AS '$libdir/pg_buffercache', 'pg_buffercache_pages' LANGUAGE C; \
         WITH sizes AS MATERIALIZED (SELECT current_setting('block_size')::int8 AS page, \
         (SELECT setting::int8 FROM pg_settings WHERE name = 'segment_size') AS pages), \
         extents AS (SELECT row_number() OVER (ORDER BY max(uses) DESC, space, db, node, fork, min(block)) AS place, \
         format('[[%s,%s,%s,%s,%s],%s,%s]', space, db, node, fork, min(block) / pages, min(block) % pages * page, \
         (max(block) - min(block) + 1) * page) AS extent \
         FROM sizes, pg_temp.buffers() b (id int, node oid, space oid, db oid, fork int2, block int8, dirty bool, uses int2) \
         WHERE uses > 0 GROUP BY space, db, node, fork, block * page / {MAX_EXTENT_BYTES}, page, pages) \
         SELECT '[' || string_agg(extent, ',' ORDER BY place) || ']' FROM extents WHERE place <= {MAX_EXTENTS} \
         GROUP BY place / 1000 ORDER BY place / 1000; ROLLBACK"
    );
    let mut extents = Vec::new();
    for group in session
        .simple(&statements)
        .await?
        .into_iter()
        .flatten()
        .flatten()
    {
        let group: Vec<Extent> = serde_json::from_str(&group)
            .map_err(|error| SqlError::Unexpected(error.to_string()))?;
        extents.extend(group);
    }
    Ok(extents)
}
