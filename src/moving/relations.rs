//! The users' tables and sequences in one database, and what each needs in order to move.

use howdah_core::moving::Route;
use howdah_postgres::sql::{Session, SqlError, quote_identifier};

/// The condition that the relation `c` is a user's. What belongs to an extension is not.
pub(super) const IS_USERS: &str = "c.oid >= 16384 AND c.relpersistence <> 't'
    AND c.relnamespace NOT IN (SELECT oid FROM pg_namespace WHERE nspname IN ('howdah_move', 'information_schema'))
    AND NOT EXISTS (SELECT 1 FROM pg_depend e WHERE e.classid = 'pg_class'::regclass AND e.objid = c.oid AND e.deptype = 'e')";

const STREAMED_SQL: &str = "SELECT srrelid FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid WHERE subname = 'howdah_move'";

/// Selects a row if the database holds anything of a user.
pub(super) fn has_contents_sql() -> String {
    format!(
        "SELECT 1 WHERE EXISTS (SELECT 1 FROM pg_class c WHERE {IS_USERS}) OR EXISTS (SELECT 1 FROM pg_largeobject_metadata)"
    )
}

/// Selects each table's OID, name and replica identity, and how a subscription can carry it: `as it is`, `with a full identity`, or `not`.
///
/// A subscriber finds a row without a key by comparing all columns, so each needs an equality operator. Generated columns are not sent, and from
/// PostgreSQL 18 on the source refuses updates if they are part of the identity.
pub(super) fn streaming_sql() -> String {
    format!(
        "WITH RECURSIVE incomparable (oid) AS (
            SELECT t.oid FROM pg_type t WHERE typtype = 'b' AND typcategory <> 'A' AND NOT EXISTS (
                SELECT FROM pg_opclass o JOIN pg_am m ON m.oid = opcmethod WHERE opcdefault AND amname IN ('btree', 'hash') AND (opcintype = t.oid
                    OR opcintype IN (SELECT casttarget FROM pg_cast WHERE castsource = t.oid AND castmethod = 'b' AND castcontext = 'i')))
            UNION
            SELECT whole FROM incomparable JOIN (
                SELECT oid, typelem FROM pg_type WHERE typcategory = 'A'
                UNION ALL SELECT oid, typbasetype FROM pg_type WHERE typtype = 'd'
                UNION ALL SELECT reltype, atttypid FROM pg_class r JOIN pg_attribute ON attrelid = r.oid WHERE attnum > 0 AND NOT attisdropped AND reltype <> 0
            ) parts (whole, part) ON part = incomparable.oid
        ), keys AS (
            SELECT indrelid, indisprimary, indisreplident FROM pg_index WHERE (indisprimary OR indisreplident) AND indimmediate AND indisvalid
                AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = indrelid AND attnum = ANY (indkey) AND attgenerated <> '')
        )
        SELECT c.oid::text, c.oid::regclass::text, relreplident::text, CASE
            WHEN relpersistence <> 'p' THEN 'not'
            WHEN (c.oid, relreplident) IN (SELECT indrelid, 'd'::\"char\" FROM keys WHERE indisprimary UNION ALL SELECT indrelid, 'i' FROM keys WHERE indisreplident) THEN 'as it is'
            WHEN EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped) THEN 'not'
            WHEN reltype IN (TABLE incomparable) AND c.oid NOT IN (SELECT indrelid FROM keys WHERE indisprimary) THEN 'not'
            WHEN relreplident = 'f' THEN 'as it is'
            ELSE 'with a full identity' END
        FROM pg_class c WHERE relkind = 'r' AND {IS_USERS} ORDER BY 2"
    )
}

/// Names the tables whose changes this route's stream does not carry.
pub(crate) async fn unstreamable(session: &Session, route: Route) -> Result<Vec<String>, SqlError> {
    let query = match route {
        Route::Physical => format!(
            "SELECT c.oid::regclass FROM pg_class c WHERE relkind = 'r' AND relpersistence = 'u' AND {IS_USERS}"
        ),
        Route::Logical => format!(
            "SELECT name FROM ({}) it (id, name, identity, streams) WHERE streams = 'not'",
            streaming_sql()
        ),
    };
    super::texts(session, &query).await
}

/// Selects the superusers' tables and materialized views that may evaluate something that an ordinary role has written. Their rows would be written
/// here with their owner's rights. PostgreSQL does not record what a quoted body refers to, so a name that occurs in one counts as a reference.
pub(super) fn exposed_sql(only_unlogged: bool) -> String {
    format!(
        "WITH RECURSIVE ordinary AS (SELECT oid FROM pg_roles WHERE NOT rolsuper),
        uses (class, id, used_class, used) AS (
            SELECT classid, objid, refclassid, refobjid FROM pg_depend WHERE deptype = 'n' AND refobjid >= 16384
                AND NOT (classid = 'pg_constraint'::regclass AND refclassid = 'pg_class'::regclass)
            UNION ALL SELECT 'pg_class'::regclass, indrelid, 'pg_class'::regclass, indexrelid FROM pg_index
            UNION ALL SELECT 'pg_class'::regclass, stxrelid, tableoid, oid FROM pg_statistic_ext
            UNION ALL SELECT 'pg_class'::regclass, conrelid, tableoid, oid FROM pg_constraint WHERE contype = 'c'
            UNION ALL SELECT 'pg_type'::regclass, contypid, tableoid, oid FROM pg_constraint WHERE contypid <> 0
            UNION ALL SELECT 'pg_class'::regclass, adrelid, d.tableoid, d.oid FROM pg_attrdef d JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> ''
            UNION ALL SELECT 'pg_class'::regclass, ev_class, tableoid, oid FROM pg_rewrite
            UNION ALL SELECT 'pg_class'::regclass, inhrelid, 'pg_class'::regclass, inhparent FROM pg_inherits
            UNION ALL SELECT tableoid, oid, tableoid, typelem FROM pg_type WHERE oid >= 16384
            UNION ALL SELECT tableoid, oid, 'pg_class'::regclass, typrelid FROM pg_type WHERE oid >= 16384
            UNION ALL SELECT s.tableoid, s.oid, o.tableoid, o.oid FROM pg_proc s JOIN pg_proc o ON strpos(lower(s.prosrc), lower(o.proname)) > 0
                WHERE s.oid >= 16384 AND s.proowner NOT IN (TABLE ordinary) AND o.proowner IN (TABLE ordinary)
                AND s.prolang NOT IN (SELECT oid FROM pg_language WHERE lanname IN ('c', 'internal'))
        ), exposed (class, id) AS (
            SELECT tableoid, oid FROM pg_proc WHERE proowner IN (TABLE ordinary)
            UNION SELECT tableoid, oid FROM pg_type WHERE typtype = 'd' AND typowner IN (TABLE ordinary)
            UNION SELECT tableoid, oid FROM pg_class WHERE relkind IN ('v', 'p') AND relowner IN (TABLE ordinary)
            UNION SELECT u.class, u.id FROM uses u JOIN exposed x ON (u.used_class, u.used) = (x.class, x.id)
        )
        SELECT c.oid::regclass::text FROM pg_class c WHERE relkind IN ('r', 'm') AND relowner NOT IN (TABLE ordinary) AND {IS_USERS}
            AND (relpersistence = 'u' OR NOT {only_unlogged}) AND (c.tableoid, c.oid) IN (TABLE exposed) ORDER BY 1"
    )
}

pub(super) fn exposure_remedy(names: &[String]) -> String {
    format!(
        "a superuser owns these, and they may run code of an ordinary role: {}; give them to an ordinary role",
        super::listed(names)
    )
}

/// Fails if rows of this database cannot be written without running an ordinary role's code as a superuser.
///
/// # Errors
/// There is such a table, or the query fails.
pub(crate) async fn refuse_exposed(session: &Session, only_unlogged: bool) -> anyhow::Result<()> {
    let exposed = super::texts(session, &exposed_sql(only_unlogged)).await?;
    anyhow::ensure!(exposed.is_empty(), exposure_remedy(&exposed));
    Ok(())
}

/// A table or a sequence.
#[derive(Debug, Clone)]
pub(crate) struct Relation {
    pub oid: u32,
    /// The name with its schema, in quotes.
    pub name: String,
    pub owner: String,
    /// The quoted names of the columns that are not generated, with commas between them.
    pub columns: String,
    pub is_sequence: bool,
    pub is_unlogged: bool,
    /// A move's subscription carries its changes.
    pub is_streamed: bool,
    /// The `WHERE` clause with which an extension tells the users' rows from its own, or nothing.
    pub condition: String,
}

impl Relation {
    /// Whether this is a table whose rows are copied behind the fence.
    pub(super) fn is_copied_late(&self) -> bool {
        !self.is_streamed && !self.is_sequence
    }

    /// The table and its columns as `COPY` takes them.
    pub(super) fn with_columns(&self) -> String {
        match self.columns.is_empty() {
            true => self.name.clone(),
            false => format!("{} ({})", self.name, self.columns),
        }
    }
}

/// Lists the users' tables and sequences, by owner.
pub(crate) async fn list(session: &Session) -> Result<Vec<Relation>, SqlError> {
    list_where(session, IS_USERS).await
}

/// Lists the tables and sequences in which extensions keep the users' data.
pub(crate) async fn of_extensions(session: &Session) -> Result<Vec<Relation>, SqlError> {
    list_where(
        session,
        "c.oid IN (SELECT unnest(extconfig) FROM pg_extension)",
    )
    .await
}

async fn list_where(session: &Session, condition: &str) -> Result<Vec<Relation>, SqlError> {
    let query = format!(
        "SELECT c.oid, nspname::text, relname::text, pg_get_userbyid(relowner)::text,
            ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum),
            relkind = 'S', relpersistence = 'u',
            c.oid IN ({STREAMED_SQL}),
            coalesce((SELECT extcondition[array_position(extconfig, c.oid)] FROM pg_extension WHERE c.oid = ANY (extconfig) LIMIT 1), '')
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind IN ('r', 'S') AND {condition} ORDER BY 4, 2, 3"
    );
    let rows = session.query(&query, &[]).await?;
    let relations = rows.iter().map(|row| {
        let columns = row.get::<_, Vec<&str>>(4).into_iter().map(quote_identifier);
        Relation {
            oid: row.get(0),
            name: [row.get(1), row.get(2)].map(quote_identifier).join("."),
            owner: row.get(3),
            columns: columns.collect::<Vec<_>>().join(", "),
            is_sequence: row.get(5),
            is_unlogged: row.get(6),
            is_streamed: row.get(7),
            condition: row.get(8),
        }
    });
    Ok(relations.collect())
}

/// Turns off the triggers that would fire a second time for arriving rows, and the row security that would refuse them. [`resume`] undoes it.
///
/// A `TRUNCATE` arrives without the partitioned and unstreamed tables that it named, and PostgreSQL refuses it if one of those has a foreign key to
/// another. It looks for such keys only if `relhastriggers` is set, so that is cleared. Dropping the keys would mean validating them in the pause.
///
/// # Errors
/// A statement fails, and nothing is changed.
pub(crate) async fn suspend(local: &Session, only_unlogged: bool) -> Result<(), SqlError> {
    let tables =
        format!("relkind = 'r' AND (relpersistence = 'u' OR NOT {only_unlogged}) AND {IS_USERS}");
    local
        .execute(&format!(
            "CREATE TABLE IF NOT EXISTS howdah_move.undo (statement text PRIMARY KEY);
            DO $$ DECLARE it record; BEGIN
                FOR it IN
                    SELECT c.oid::regclass AS name, format('DISABLE TRIGGER %I', tgname) AS change,
                        format('ENABLE %s TRIGGER %I', CASE tgenabled WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END, tgname) AS undo
                    FROM pg_class c JOIN pg_trigger ON tgrelid = c.oid WHERE tgenabled IN ('A', 'R') AND {tables}
                    UNION ALL SELECT c.oid, 'NO FORCE ROW LEVEL SECURITY', 'FORCE ROW LEVEL SECURITY' FROM pg_class c WHERE relforcerowsecurity AND {tables}
                LOOP
                    EXECUTE format('ALTER TABLE ONLY %s %s', it.name, it.change);
                    INSERT INTO howdah_move.undo VALUES (format('ALTER TABLE ONLY %s %s', it.name, it.undo));
                END LOOP;
                FOR it IN
                    SELECT oid, oid::regclass AS name FROM pg_class WHERE relhastriggers AND oid IN ({STREAMED_SQL})
                        AND oid IN (SELECT confrelid FROM pg_constraint WHERE contype = 'f' AND conrelid NOT IN ({STREAMED_SQL}))
                LOOP
                    EXECUTE format('LOCK ONLY %s IN SHARE ROW EXCLUSIVE MODE', it.name);
                    UPDATE pg_class SET relhastriggers = false WHERE oid = it.oid;
                    INSERT INTO howdah_move.undo VALUES (format('LOCK ONLY %s IN SHARE ROW EXCLUSIVE MODE; UPDATE pg_class SET relhastriggers = true WHERE oid = %s',
                        it.name, it.oid)) ON CONFLICT DO NOTHING;
                END LOOP;
            END $$"
        ))
        .await
}

/// Gives the tables back what the move has changed about them.
///
/// # Errors
/// A statement fails, and nothing is changed.
pub(crate) async fn resume(local: &Session) -> Result<(), SqlError> {
    // The commit is sent apart, so that a call that was given up has no effect later.
    local
        .execute("BEGIN; DO $$ DECLARE it text; BEGIN IF to_regclass('howdah_move.undo') IS NOT NULL THEN
                FOR it IN DELETE FROM howdah_move.undo RETURNING statement LOOP EXECUTE it; END LOOP;
            END IF; END $$")
        .await?;
    local.execute("COMMIT").await
}
