//! Notices a change of the source's schema, which no subscription carries.
//!
//! The definitions are recorded with the copy, as the contents of the catalogs' rows. PostgreSQL's functions that print them would take locks and
//! ignore the snapshot. `ALTER … TYPE … USING` can rewrite a table without changing a definition, so the versions of its columns' rows are recorded too.

mod row_versions;

use std::collections::BTreeSet;

use howdah_postgres::sql::{Session, SqlError};

use super::relations::IS_USERS;
use super::{Broken, listed, pipe, texts};

const DEFINITIONS: &str = "howdah_move.definitions";
const ROW_VERSIONS: &str = "howdah_move.catalog";

/// Catalogs of objects, each with the condition for the users' own.
const OBJECTS: [(&str, &str); 18] = [
    ("pg_namespace", "oid IN (TABLE spaces)"),
    ("pg_proc", "pronamespace IN (TABLE spaces) AND oid >= 16384"),
    ("pg_type", "typnamespace IN (TABLE spaces) AND oid >= 16384"),
    (
        "pg_collation",
        "collnamespace IN (TABLE spaces) AND oid >= 16384",
    ),
    (
        "pg_operator",
        "oprnamespace IN (TABLE spaces) AND oid >= 16384",
    ),
    ("pg_statistic_ext", "stxnamespace IN (TABLE spaces)"),
    (
        "pg_ts_config",
        "cfgnamespace IN (TABLE spaces) AND oid >= 16384",
    ),
    (
        "pg_ts_dict",
        "dictnamespace IN (TABLE spaces) AND oid >= 16384",
    ),
    (
        "pg_constraint",
        "connamespace IN (TABLE spaces) AND oid >= 16384",
    ),
    ("pg_attrdef", "adrelid IN (TABLE relations)"),
    ("pg_policy", "polrelid IN (TABLE relations)"),
    ("pg_rewrite", "ev_class IN (TABLE relations)"),
    (
        "pg_trigger",
        "tgrelid IN (TABLE relations) AND NOT (tgisinternal AND tgenabled = 'O')",
    ),
    ("pg_extension", "true"),
    ("pg_default_acl", "true"),
    ("pg_cast", "oid >= 16384"),
    ("pg_event_trigger", "true"),
    ("pg_foreign_server", "true"),
];

/// Catalogs that describe parts of an object, each with that object's catalog, the column with its OID, and the condition on that column.
const PARTS: [(&str, &str, &str, &str); 6] = [
    (
        "pg_inherits",
        "pg_class",
        "inhrelid",
        "IN (TABLE relations)",
    ),
    (
        "pg_sequence",
        "pg_class",
        "seqrelid",
        "IN (TABLE relations)",
    ),
    (
        "pg_foreign_table",
        "pg_class",
        "ftrelid",
        "IN (TABLE relations)",
    ),
    (
        "pg_enum",
        "pg_type",
        "enumtypid",
        "IN (SELECT oid FROM pg_type WHERE typnamespace IN (TABLE spaces))",
    ),
    (
        "pg_aggregate",
        "pg_proc",
        "aggfnoid::oid",
        "IN (SELECT oid FROM pg_proc WHERE pronamespace IN (TABLE spaces) AND oid >= 16384)",
    ),
    ("pg_ts_config_map", "pg_ts_config", "mapcfg", ">= 16384"),
];

/// The row `it`, without what changes when an object is rebuilt or made again as it was.
const CONTENTS: &str = "regexp_replace((to_jsonb(it) - '{oid,nspacl,proacl,typacl,indexrelid,indcheckxmin,indisclustered,conindid,conparentid,tgconstrindid,tgconstraint,tgparentid}'::text[])::text,
    ' :(location|stmt_location|stmt_len) -?[0-9]+', '', 'g')";

/// The privileges on an object of this catalog in a fixed order, including those that it has by default.
fn privileges_sql(catalog: &str) -> String {
    let (prefix, kind) = match catalog {
        "pg_class" => ("rel", "CASE relkind WHEN 'S' THEN 's' ELSE 'r' END"),
        "pg_namespace" => ("nsp", "'n'"),
        "pg_proc" => ("pro", "'f'"),
        "pg_type" => ("typ", "'T'"),
        _ => return "''".to_owned(),
    };
    format!(
        r#"ARRAY(SELECT unnest(coalesce({prefix}acl, acldefault({kind}::"char", {prefix}owner)))::text ORDER BY 1)::text"#
    )
}

/// A subquery with the class, OID and definition of each object. A publication that was changed and changed back has lost rows, so its version counts.
/// The option `pg_attver` is PostgreSQL's own, and changes with every `ALTER … TYPE`.
async fn objects_sql(source: &Session) -> Result<String, SqlError> {
    let objects = OBJECTS.map(|(catalog, condition)| {
        format!(
            " UNION ALL SELECT tableoid, oid, {CONTENTS} || {} FROM {catalog} it WHERE {condition}",
            privileges_sql(catalog)
        )
    });
    let parts = PARTS.map(|(catalog, class, id, condition)| format!(" UNION ALL SELECT '{class}'::regclass, {id}, {CONTENTS} FROM {catalog} it WHERE {id} {condition}"));
    let privileges = privileges_sql("pg_class");
    let compression = if source.version().await?.at_least(14) {
        "attcompression"
    } else {
        "NULL::text"
    };
    Ok(format!(
        "(WITH spaces AS (SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_(toast|temp)'),
        relations AS (SELECT oid FROM pg_class WHERE oid >= 16384 AND relkind NOT IN ('i', 'I') AND relnamespace IN (TABLE spaces))
        SELECT tableoid, oid, (oid, relname, relnamespace, relowner, relkind, relpersistence, {privileges}, reloptions, relreplident, relrowsecurity,
            relforcerowsecurity, relpartbound)::text FROM pg_class WHERE oid IN (TABLE relations)
        UNION ALL SELECT c.tableoid, c.oid, (relname, relam, reloptions, {CONTENTS})::text FROM pg_index it JOIN pg_class c ON c.oid = indexrelid
            WHERE indrelid IN (TABLE relations) AND indisvalid AND relname !~ '_cc(new|old)[0-9]*$'
        UNION ALL SELECT 'pg_class'::regclass, attrelid, (attrelid, attnum, attname, atttypid, atttypmod, attcollation, attnotnull, attidentity, attgenerated,
            attstorage, {compression}, attstattarget, attacl, ARRAY(SELECT o FROM unnest(attoptions) o WHERE o !~ '^pg_attver='), attfdwoptions)::text
            FROM pg_attribute WHERE attrelid IN (TABLE relations) AND attnum > 0
        UNION ALL SELECT tableoid, oid, (tableoid, oid, xmin)::text FROM pg_publication
        UNION ALL SELECT tableoid, oid, (tableoid, oid, xmin)::text FROM pg_publication_rel
        {}{}) objects (class, id, version)",
        objects.concat(),
        parts.concat()
    ))
}

/// Selects each table's name, in the form of [`super::relations::Relation::name`], and the versions of its columns' rows.
fn columns_sql() -> String {
    format!(
        r#"(SELECT format('"%s"."%s"', replace(nspname, '"', '""'), replace(relname, '"', '""')), string_agg(a.xmin::text, ' ' ORDER BY attnum)
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute a ON attrelid = c.oid WHERE relkind = 'r' AND attnum > 0 AND {IS_USERS} GROUP BY 1)"#
    )
}

fn digest_sql(objects: &str) -> String {
    format!(
        "SELECT concat(count(*), ' ', sum(hashtextextended(version COLLATE \"C\", 0))) FROM {objects}"
    )
}

fn named_sql(objects: &str) -> String {
    format!("(SELECT version, pg_describe_object(class, id, 0) FROM {objects})")
}

/// Records the schema as `source` sees it, which must be in the snapshot of the copy.
pub(crate) async fn record(source: &Session, local: &Session) -> Result<(), SqlError> {
    // A publication of all tables refuses updates of a table without a key.
    let create = format!(
        "CREATE TABLE {DEFINITIONS} (version text, name text); CREATE TABLE howdah_move.columns (name text PRIMARY KEY, versions text)"
    );
    local.execute(&create).await?;
    pipe(
        source,
        &named_sql(&objects_sql(source).await?),
        local,
        DEFINITIONS,
    )
    .await?;
    pipe(source, &columns_sql(), local, "howdah_move.columns").await
}

async fn exists(local: &Session, table: &str) -> Result<bool, SqlError> {
    Ok(!texts(local, &format!("SELECT to_regclass('{table}')"))
        .await?
        .is_empty())
}

/// Whether the move began with a record that misses a replaced index or trigger.
pub(super) async fn began_with_row_versions(local: &Session) -> Result<bool, SqlError> {
    exists(local, ROW_VERSIONS).await
}

/// # Errors
/// Fails with [`Broken`] if the source's schema differs from the recorded one.
pub(crate) async fn check(source: &Session, local: &Session, database: &str) -> anyhow::Result<()> {
    if !exists(local, DEFINITIONS).await? {
        local
            .execute(&format!("BEGIN; LOCK {ROW_VERSIONS}"))
            .await?;
        if !exists(local, DEFINITIONS).await? {
            source
                .execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
                .await?;
            compare(
                source,
                &row_versions::objects_sql(),
                local,
                ROW_VERSIONS,
                database,
            )
            .await?;
            record(source, local).await?;
            source.execute("COMMIT").await?;
        }
        local.execute("COMMIT").await?;
    }
    compare(
        source,
        &objects_sql(source).await?,
        local,
        DEFINITIONS,
        database,
    )
    .await
}

async fn compare(
    source: &Session,
    objects: &str,
    local: &Session,
    table: &str,
    database: &str,
) -> anyhow::Result<()> {
    let (present, recorded) = (digest_sql(objects), digest_sql(table));
    let (present, recorded) = tokio::try_join!(texts(source, &present), texts(local, &recorded))?;
    if present == recorded {
        return Ok(());
    }
    local
        .execute(&format!(
            "DROP TABLE IF EXISTS pg_temp.present; CREATE TEMPORARY TABLE present (LIKE {table})"
        ))
        .await?;
    pipe(source, &named_sql(objects), local, "pg_temp.present").await?;
    let changed = format!(
        "SELECT coalesce(old.name, new.name) FROM {table} old FULL JOIN pg_temp.present new USING (version)
        WHERE old.version IS NULL OR new.version IS NULL GROUP BY 1 ORDER BY coalesce(old.name, new.name) LIKE 'table %' DESC, 1"
    );
    let changed = texts(local, &changed).await?;
    if changed.is_empty() {
        return Ok(());
    }
    tracing::warn!(
        "move: these objects of the source's database {database} have changed: {}",
        changed.join(", ")
    );
    let changed = listed(&changed).replace("(--all lists", "(the leader's log lists");
    Err(Broken(format!("the schema of the source's database {database} has changed, which a logical move cannot follow: {changed}")).into())
}

/// Lists the tables whose columns' rows have other versions than when the table was last known to be equal, with those versions.
pub(super) async fn rewritten(
    source: &Session,
    local: &Session,
) -> Result<Vec<(String, String)>, SqlError> {
    let read =
        async |session: &Session, query: &str| -> Result<BTreeSet<(String, String)>, SqlError> {
            Ok(session
                .query(query, &[])
                .await?
                .iter()
                .map(|row| (row.get(0), row.get(1)))
                .collect())
        };
    let (present, recorded) = (
        read(source, &columns_sql()).await?,
        read(local, "TABLE howdah_move.columns").await?,
    );
    Ok(present.difference(&recorded).cloned().collect())
}

pub(super) async fn note_compared(
    local: &Session,
    table: &str,
    versions: &str,
) -> Result<(), SqlError> {
    local
        .query(
            "UPDATE howdah_move.columns SET versions = $2 WHERE name = $1",
            &[&table, &versions],
        )
        .await
        .map(drop)
}
