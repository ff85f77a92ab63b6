//! Changes the scratch server's schema so that its dump can be loaded beside the original.
//!
//! The superuser loads the dump, so loading must not evaluate anything that another role has written. Indexes and materialized views are safe,
//! because PostgreSQL builds them with their owner's rights.

use anyhow::{Context as _, bail};

use crate::postgres::bootstrap::quote_identifier;
use crate::postgres::sql::Session;

/// The roles whose code the superuser does not run.
const ORDINARY_ROLES: &str = "(SELECT oid FROM pg_catalog.pg_roles WHERE NOT rolsuper)";

pub(super) struct Table {
    oid: u32,
    /// The qualified name, as it is written in SQL.
    pub(super) name: String,
}

fn oids(tables: &[Table]) -> Vec<u32> {
    tables.iter().map(|table| table.oid).collect()
}

/// The named tables, with their partitions and children. A name without a schema is looked for in `public`.
pub(super) async fn find(session: &Session, names: &[String]) -> anyhow::Result<Vec<Table>> {
    const QUERY: &str = "WITH RECURSIVE family(oid) AS (
            SELECT oid FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($1::text) AND relkind IN ('r', 'p')
            UNION SELECT inhrelid FROM pg_catalog.pg_inherits JOIN family ON inhparent = family.oid)
        SELECT oid, oid::pg_catalog.regclass::text FROM family";

    let mut tables: Vec<Table> = Vec::new();
    for name in names {
        let qualified = if name.contains('.') {
            name.clone()
        } else {
            format!("public.{name}")
        };
        let rows = session
            .query(QUERY, &[&qualified])
            .await
            .with_context(|| format!("look for the table {qualified}"))?;
        if rows.is_empty() {
            bail!("there was no table {qualified} at that moment");
        }
        for row in rows {
            if tables.iter().all(|known| known.oid != row.get::<_, u32>(0)) {
                tables.push(Table {
                    oid: row.get(0),
                    name: row.get(1),
                });
            }
        }
    }
    Ok(tables)
}

/// Moves the tables into a new schema, and cuts what would tie their copies to the cluster's present tables. May return a note for the user.
pub(super) async fn set_apart(
    session: &Session,
    tables: &[Table],
    schema: &str,
) -> anyhow::Result<Option<String>> {
    const TIES: &str = "SELECT pg_catalog.format('ALTER TABLE %s DROP CONSTRAINT IF EXISTS %I', conrelid::pg_catalog.regclass, conname)
            FROM pg_catalog.pg_constraint WHERE contype = 'f' AND conparentid = 0 AND conrelid = ANY ($1)
        UNION ALL SELECT pg_catalog.format('DROP TRIGGER IF EXISTS %I ON %s', tgname, tgrelid::pg_catalog.regclass)
            FROM pg_catalog.pg_trigger AS t WHERE NOT tgisinternal AND tgrelid = ANY ($1) AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend
                WHERE classid = 'pg_catalog.pg_trigger'::pg_catalog.regclass AND objid = t.oid AND deptype = 'P')";
    const PARENTS: &str = "SELECT pg_catalog.format(CASE WHEN relispartition THEN 'ALTER TABLE %2$s DETACH PARTITION %1$s' ELSE 'ALTER TABLE %s NO INHERIT %s' END,
            inhrelid::pg_catalog.regclass, inhparent::pg_catalog.regclass)
        FROM pg_catalog.pg_inherits JOIN pg_catalog.pg_class AS c ON c.oid = inhrelid WHERE inhrelid = ANY ($1) AND inhparent <> ALL ($1)";
    const OWNERS: &str = "SELECT DISTINCT relowner::pg_catalog.regrole::text FROM pg_catalog.pg_class WHERE oid = ANY ($1)";

    let (oids, schema) = (oids(tables), quote_identifier(schema));
    let texts = async |query| {
        let rows = session.query(query, &[&oids]).await?;
        anyhow::Ok(rows.iter().map(|row| row.get(0)).collect::<Vec<String>>())
    };
    for statement in texts(PARENTS).await? {
        session.execute(&statement).await?;
    }
    let ties = texts(TIES).await?;
    let create = format!(
        "CREATE SCHEMA {schema}; GRANT USAGE ON SCHEMA {schema} TO {}",
        texts(OWNERS).await?.join(", ")
    );
    let moves = tables
        .iter()
        .map(|table| format!("ALTER TABLE {} SET SCHEMA {schema}", table.name));
    for statement in ties.iter().cloned().chain([create]).chain(moves) {
        session
            .execute(&statement)
            .await
            .with_context(|| statement.clone())?;
    }
    let note = "Note: the copies have no foreign keys and no triggers";
    Ok((!ties.is_empty()).then(|| note.to_owned()))
}

/// Makes the dump add the checks of ordinary roles without evaluating them, and refuses what cannot be loaded that way. `tables` is `None` for the
/// whole database. May return a note for the user.
pub(super) async fn run_no_code(
    session: &Session,
    tables: Option<&[Table]>,
) -> anyhow::Result<Option<String>> {
    let oids = tables.map(oids);
    let computing = format!(
        "SELECT c.oid::pg_catalog.regclass::text FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_depend AS d
            ON d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND d.objid = c.oid
            OR d.classid = 'pg_catalog.pg_attrdef'::pg_catalog.regclass AND d.objid IN (SELECT f.oid FROM pg_catalog.pg_attrdef AS f
                JOIN pg_catalog.pg_attribute AS a ON (a.attrelid, a.attnum) = (f.adrelid, f.adnum) WHERE f.adrelid = c.oid AND a.attgenerated <> '')
        WHERE c.relkind IN ('r', 'p') AND ($1::pg_catalog.oid[] IS NULL OR c.oid = ANY ($1)) AND (
            d.refclassid = 'pg_catalog.pg_proc'::pg_catalog.regclass AND d.refobjid IN (SELECT oid FROM pg_catalog.pg_proc WHERE proowner IN {ORDINARY_ROLES})
            OR d.refclassid = 'pg_catalog.pg_operator'::pg_catalog.regclass AND d.refobjid IN (SELECT oid FROM pg_catalog.pg_operator WHERE oprowner IN {ORDINARY_ROLES}))"
    );
    if let Some(row) = session.query(&computing, &[&oids]).await?.first() {
        bail!(
            "loading {} would run its owner's functions as the superuser: use --dump, and restore the file as the owner",
            row.get::<_, String>(0)
        );
    }
    let postpone = format!(
        "UPDATE pg_catalog.pg_constraint SET convalidated = false WHERE contype = 'c' AND convalidated AND ($1::pg_catalog.oid[] IS NULL OR conrelid = ANY ($1))
            AND (conrelid IN (SELECT oid FROM pg_catalog.pg_class WHERE relowner IN {ORDINARY_ROLES})
                OR contypid IN (SELECT oid FROM pg_catalog.pg_type WHERE typowner IN {ORDINARY_ROLES})) RETURNING 1"
    );
    let note = "Note: check constraints are marked NOT VALID. They apply to new rows, and their owner can run VALIDATE CONSTRAINT";
    let postponed = session.query(&postpone, &[&oids]).await?;
    Ok((!postponed.is_empty()).then(|| note.to_owned()))
}

/// Refuses tables whose rows might have to pass the check of an ordinary role's domain in the cluster, where it cannot be put off.
pub(super) async fn check_types(
    scratch: &Session,
    cluster: &Session,
    tables: &[Table],
) -> anyhow::Result<()> {
    let columns = format!(
        "SELECT attrelid::pg_catalog.regclass::text FROM pg_catalog.pg_attribute
        WHERE attrelid = ANY ($1) AND atttypid IN (SELECT oid FROM pg_catalog.pg_type WHERE typowner IN {ORDINARY_ROLES})"
    );
    let domains = format!(
        "SELECT FROM pg_catalog.pg_constraint WHERE contype = 'c' AND contypid IN (SELECT oid FROM pg_catalog.pg_type WHERE typowner IN {ORDINARY_ROLES})"
    );
    if let Some(row) = scratch.query(&columns, &[&oids(tables)]).await?.first()
        && !cluster.query(&domains, &[]).await?.is_empty()
    {
        bail!(
            "loading {} might run the check of an ordinary role's domain as the superuser: extract the whole database, or use --dump",
            row.get::<_, String>(0)
        );
    }
    Ok(())
}
