//! Changes the scratch server's schema so that its dump can be loaded beside the original.

use anyhow::{Context as _, bail};
use howdah_postgres::Settings;
use howdah_postgres::loader::Surrounding;
use howdah_postgres::sql::{Session, Target, quote_identifier};

/// The role that detaches tables from their parents.
const DETACHER: &str = "howdah_detacher";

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
    const OWNERS: &str = "SELECT DISTINCT relowner::pg_catalog.regrole::text FROM pg_catalog.pg_class WHERE oid = ANY ($1)";

    let (oids, schema) = (oids(tables), quote_identifier(schema));
    let texts = async |query| {
        let rows = session.query(query, &[&oids]).await?;
        anyhow::Ok(rows.iter().map(|row| row.get(0)).collect::<Vec<String>>())
    };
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

/// Detaches the tables from parents that are not copied. PostgreSQL evaluates a partition key for that, and even on the scratch server the superuser
/// could run programs. So it is done by a role that owns nothing but the two tables.
pub(super) async fn detach(
    session: &Session,
    scratch: &Settings,
    database: &str,
    tables: &[Table],
) -> anyhow::Result<()> {
    const PAIRS: &str = "SELECT inhrelid::pg_catalog.regclass::text, inhparent::pg_catalog.regclass::text, c.relispartition, c.relowner::pg_catalog.regrole::text,
            pg_catalog.concat_ws(', ', c.relnamespace::pg_catalog.regnamespace, p.relnamespace::pg_catalog.regnamespace)
        FROM pg_catalog.pg_inherits JOIN pg_catalog.pg_class AS c ON c.oid = inhrelid JOIN pg_catalog.pg_class AS p ON p.oid = inhparent
        WHERE inhrelid = ANY ($1) AND inhparent <> ALL ($1)";
    // Rows that refer to a partition would keep it from being detached.
    const REFERENCES: &str = "SELECT pg_catalog.format('ALTER TABLE %s DROP CONSTRAINT IF EXISTS %I', conrelid::pg_catalog.regclass, conname)
        FROM pg_catalog.pg_constraint WHERE contype = 'f' AND conparentid = 0 AND confrelid IN (SELECT relid FROM pg_catalog.pg_partition_ancestors($1::text::pg_catalog.regclass))";

    let pairs = session.query(PAIRS, &[&oids(tables)]).await?;
    if pairs.is_empty() {
        return Ok(());
    }
    let quoted = quote_identifier(database);
    let create = format!(
        "CREATE ROLE {DETACHER} LOGIN; ALTER ROLE {DETACHER} SET session_replication_role = replica;
        GRANT CONNECT ON DATABASE {quoted} TO {DETACHER}; ALTER DATABASE {quoted} CONNECTION LIMIT -1"
    );
    session.execute(&create).await?;
    let mut login = scratch.clone();
    login.superuser.username = Some(DETACHER.to_owned());
    let target = Target::local(&login).database(database);
    let detacher = target.statement_limit(None).connect().await?;
    for pair in pairs {
        let [child, parent, owner, schemas]: [&str; 4] = [0, 1, 3, 4].map(|at| pair.get(at));
        for row in session.query(REFERENCES, &[&parent]).await? {
            session.execute(row.get(0)).await?;
        }
        let lend = format!(
            "GRANT USAGE ON SCHEMA {schemas} TO {DETACHER}; ALTER TABLE {child} OWNER TO {DETACHER}; ALTER TABLE {parent} OWNER TO {DETACHER}"
        );
        session.execute(&lend).await?;
        let detach = match pair.get(2) {
            true => format!("ALTER TABLE {parent} DETACH PARTITION {child}"),
            false => format!("ALTER TABLE {child} NO INHERIT {parent}"),
        };
        detacher.execute(&detach).await.context(detach)?;
        let give_back = format!("ALTER TABLE {child} OWNER TO {owner}");
        session.execute(&give_back).await?;
    }
    Ok(())
}

/// Pairs each owner with the schemas of what its tables use, also in their defaults, constraints, indexes and policies.
pub(super) async fn used_schemas(
    session: &Session,
    tables: &[Table],
) -> anyhow::Result<Vec<(String, String)>> {
    const QUERY: &str = "WITH part AS (SELECT relowner, tableoid AS classid, oid AS objid FROM pg_catalog.pg_class WHERE oid = ANY ($1)
            UNION SELECT relowner, classid, objid FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_depend
                ON refclassid = c.tableoid AND refobjid = c.oid AND deptype IN ('a', 'i') WHERE c.oid = ANY ($1))
        SELECT DISTINCT pg_catalog.pg_get_userbyid(relowner)::text, nspname::text FROM part JOIN pg_catalog.pg_depend USING (classid, objid)
        JOIN pg_catalog.pg_namespace ON pg_catalog.quote_ident(nspname) = (pg_catalog.pg_identify_object(refclassid, refobjid, 0)).schema";

    let rows = session.query(QUERY, &[&oids(tables)]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// Finds the functions and relations that the superusers' tables use when they take rows. As in a whole database, each word in a superuser's function
/// counts as a reference, and an ordinary role's object leads only to others of that role.
pub(super) async fn surroundings(
    session: &Session,
    tables: &[Table],
) -> anyhow::Result<Vec<Surrounding>> {
    const QUERY: &str = r#"WITH RECURSIVE superusers AS (SELECT oid FROM pg_roles WHERE rolsuper),
        objects (class, id, owner, schema, name, kind, tag) AS (
            SELECT tableoid, oid, relowner, relnamespace, relname, CASE WHEN relkind = 'v' THEN 'VIEW' WHEN relkind IN ('r', 'p', 'm', 'f') THEN 'TABLE' END, relname::text FROM pg_class
            UNION ALL SELECT tableoid, oid, proowner, pronamespace, proname, CASE prokind WHEN 'p' THEN 'PROCEDURE' ELSE 'FUNCTION' END,
                format('%s(%s)', proname, oidvectortypes(proargtypes)) FROM pg_proc
            UNION ALL SELECT tableoid, oid, typowner, typnamespace, NULL, NULL, NULL FROM pg_type
            UNION ALL SELECT tableoid, oid, oprowner, oprnamespace, NULL, NULL, NULL FROM pg_operator
        ), uses (class, id, used_class, used) AS MATERIALIZED (
            SELECT classid, objid, refclassid, refobjid FROM pg_depend WHERE deptype IN ('n', 'i') AND refobjid >= 16384
            UNION ALL SELECT refclassid, refobjid, classid, objid FROM pg_depend WHERE deptype IN ('a', 'i') AND refobjid >= 16384
                AND classid NOT IN ('pg_trigger'::regclass, 'pg_policy'::regclass) AND (classid, objid) NOT IN (SELECT tableoid, oid FROM pg_constraint WHERE contype = 'f')
            UNION ALL SELECT p.tableoid, p.oid, class, id FROM pg_proc p, unnest(regexp_split_to_array(prosrc, '\W+') || string_to_array(prosrc, '"')) word, objects
                WHERE p.oid >= 16384 AND proowner IN (TABLE superusers) AND id >= 16384 AND lower(name) = lower(word)
        ), reached (root, class, id, owner) AS (
            SELECT oid, tableoid, oid, relowner FROM pg_class WHERE oid = ANY ($1) AND relowner IN (TABLE superusers)
            UNION SELECT root, used_class, used, coalesce(o.owner, r.owner) FROM reached r JOIN uses USING (class, id) LEFT JOIN objects o ON (o.class, o.id) = (used_class, used)
                WHERE r.owner IN (TABLE superusers) OR r.owner = coalesce(o.owner, r.owner)
        )
        SELECT root, kind, nspname::text, tag, pg_get_userbyid(o.owner)::text FROM reached JOIN objects o USING (class, id) JOIN pg_namespace n ON n.oid = schema
        WHERE kind IS NOT NULL AND root IN (SELECT root FROM reached WHERE class = 'pg_proc'::regclass)"#;

    let rows = session.query(QUERY, &[&oids(tables)]).await?;
    let found = rows
        .iter()
        .map(|row| Surrounding::new(row.get(0), [1, 2, 3, 4].map(|at| row.get(at))));
    Ok(found.collect())
}
