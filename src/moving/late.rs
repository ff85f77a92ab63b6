//! Copies what no stream carries, behind the fence: sequences, the tables of extensions, and those that are unlogged or cannot be published.
//!
//! A standby cannot take rows, and after its promotion the source admits no new session. So on the physical route the rows are put into a *stash* at
//! the source, and arrive with the WAL. It consists of materialized views, which no publication of the source's own picks up.

use std::collections::BTreeMap;

use anyhow::Context as _;
use howdah_postgres::sql::{Session, SqlError, quote_identifier, quote_literal};
use howdah_postgres::{Settings, loader};

use super::relations::{self, Relation};
use super::{SESSION_SQL, pipe, texts};

/// How many sequences one statement reads.
const SEQUENCE_BATCH: usize = 200;

/// How many owners of one database have a session at once. There may be more owners than the server admits sessions.
const MAX_SESSIONS: usize = 16;

/// Sessions in one local database, each with the rights of one owner.
pub(crate) struct Owners {
    settings: Settings,
    database: String,
    sessions: BTreeMap<String, Session>,
}

impl Owners {
    #[must_use]
    pub(crate) fn new(settings: &Settings, database: &str) -> Owners {
        Owners {
            settings: settings.clone(),
            database: database.to_owned(),
            sessions: BTreeMap::new(),
        }
    }

    pub(super) fn release(&mut self, owner: &str) {
        self.sessions.remove(owner);
    }

    pub(super) async fn session(&mut self, owner: &str) -> anyhow::Result<&Session> {
        // Each login replaces the rule in pg_hba.conf that admitted the last.
        static LOGIN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

        if !self.sessions.contains_key(owner) {
            if self.sessions.len() >= MAX_SESSIONS {
                self.sessions.pop_last();
            }
            let _alone = LOGIN.lock().await;
            let session = Box::pin(loader::delegate(&self.settings, &self.database, owner)).await?;
            session.execute(SESSION_SQL).await?;
            self.sessions.insert(owner.to_owned(), session);
        }
        Ok(&self.sessions[owner])
    }
}

/// Where rows are copied from.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Origin {
    /// The source during a rehearsal, when its clients can put a view in the place of a sequence.
    OpenSource,
    FencedSource,
    Stash,
}

impl Origin {
    fn rows(self, table: &Relation) -> String {
        match self {
            Origin::OpenSource | Origin::FencedSource if table.condition.is_empty() => {
                table.with_columns()
            }
            Origin::OpenSource | Origin::FencedSource => format!(
                "(SELECT {} FROM ONLY {} {})",
                table.columns, table.name, table.condition
            ),
            Origin::Stash => format!("(TABLE {})", stashed(table)),
        }
    }

    /// Selects the local OID, the last value, and whether that has been used.
    fn state_sql(self, sequence: &Relation) -> String {
        let from = match self {
            // This function takes nothing but a sequence, but does not tell a value that is unused.
            Origin::OpenSource => format!(
                "pg_sequence_last_value({}) last_value, (SELECT true) used (is_called) WHERE last_value IS NOT NULL",
                quote_literal(&sequence.name)
            ),
            Origin::FencedSource => sequence.name.clone(),
            Origin::Stash => stashed(sequence),
        };
        format!(
            "SELECT {}::oid, last_value, is_called FROM {from}",
            sequence.oid
        )
    }
}

/// A statement that fails unless `oids` selects the relation's OID. The owner of a schema can put a table of its own in the place of another role's.
fn ensure_same_sql(relation: &Relation, oids: &str) -> String {
    let message = format!("{} has been replaced; try again", relation.name);
    let block = format!(
        "BEGIN IF {}::oid NOT IN ({oids}) THEN RAISE USING MESSAGE = {}; END IF; END",
        relation.oid,
        quote_literal(&message)
    );
    format!("DO {}", quote_literal(&block))
}

/// Makes the local relations equal to those of `from`.
async fn copy(
    from: &Session,
    origin: Origin,
    relations: &[&Relation],
    local: &Session,
    owners: &mut Owners,
) -> anyhow::Result<()> {
    let (sequences, tables): (Vec<&Relation>, Vec<&Relation>) =
        relations.iter().partition(|it| it.is_sequence);
    for table in tables {
        let name = &table.name;
        let session = owners.session(&table.owner).await?;
        let ensure_same =
            ensure_same_sql(table, &format!("SELECT {}::regclass", quote_literal(name)));
        let empty = format!(
            "BEGIN; LOCK ONLY {name} IN ROW EXCLUSIVE MODE; {ensure_same}; DELETE FROM ONLY {name} {}",
            table.condition
        );
        let copied = async {
            session.execute(&empty).await?;
            pipe(from, &origin.rows(table), session, &table.with_columns()).await?;
            session.execute("COMMIT").await
        };
        copied
            .await
            .with_context(|| format!("copy the table {name}"))?;
    }
    for batch in sequences.chunks(SEQUENCE_BATCH) {
        let reads = batch.iter().map(|it| origin.state_sql(it));
        let rows = from
            .query(&reads.collect::<Vec<_>>().join(" UNION ALL "), &[])
            .await?;
        let sets = rows.iter().map(|row| {
            let (oid, value, is_called): (u32, i64, bool) = (row.get(0), row.get(1), row.get(2));
            format!("SELECT setval({oid}::oid::regclass, '{value}'::bigint, {is_called});")
        });
        local.execute(&sets.collect::<String>()).await?;
    }
    Ok(())
}

/// Copies all relations that the subscription does not carry.
pub(crate) async fn copy_unstreamed(
    source: &Session,
    origin: Origin,
    relations: &[Relation],
    local: &Session,
    owners: &mut Owners,
) -> anyhow::Result<()> {
    let late: Vec<_> = relations.iter().filter(|it| !it.is_streamed).collect();
    copy(source, origin, &late, local, owners).await
}

/// Copies the users' rows in the tables of extensions again, which no publication takes.
pub(crate) async fn copy_of_extensions(
    source: &Session,
    origin: Origin,
    local: &Session,
    owners: &mut Owners,
) -> anyhow::Result<()> {
    let (theirs, ours) = tokio::try_join!(
        relations::of_extensions(source),
        relations::of_extensions(local)
    )?;
    for ours in ours {
        let Some(theirs) = theirs.iter().find(|it| it.name == ours.name) else {
            continue;
        };
        // The extension may have another version here. The dump has loaded the source's columns too.
        let relation = Relation {
            columns: theirs.columns.clone(),
            ..ours
        };
        source.execute("BEGIN").await?;
        if !theirs.is_sequence {
            let name = &theirs.name;
            let ensure_same =
                ensure_same_sql(theirs, &format!("SELECT {}::regclass", quote_literal(name)));
            source
                .execute(&format!(
                    "LOCK ONLY {name} IN ACCESS SHARE MODE; {ensure_same}"
                ))
                .await?;
        }
        copy(source, origin, &[&relation], local, owners).await?;
        source.execute("COMMIT").await?;
        // No trigger has fired, so an extension that caches the table, as pg_cron does, learns of the rows by this invalidation.
        local
            .query(
                "UPDATE pg_class SET relname = relname WHERE oid = $1",
                &[&relation.oid],
            )
            .await?;
    }
    Ok(())
}

fn stashed(relation: &Relation) -> String {
    format!("howdah_move.copy_of_{}", relation.oid)
}

/// Stashes the unlogged relations under the mark `mark`. Without `keeps`, the work is only rehearsed.
pub(crate) async fn stash(source: &Session, mark: &str, keeps: bool) -> anyhow::Result<()> {
    let mut statements =
        "BEGIN; SET LOCAL session_replication_role = replica; DROP SCHEMA IF EXISTS howdah_move CASCADE; CREATE SCHEMA howdah_move;".to_owned();
    let unlogged: Vec<_> = relations::list(source)
        .await?
        .into_iter()
        .filter(|it| it.is_unlogged)
        .collect();
    if !unlogged.is_empty() {
        relations::refuse_exposed(source, true).await?;
    }
    statements.extend(unlogged.iter().map(stash_sql));
    statements.push_str(&mark_sql(mark));
    statements.push_str(if keeps { "; COMMIT" } else { "; ROLLBACK" });
    source
        .execute(&statements)
        .await
        .context("put the source's unlogged rows aside")
}

/// PostgreSQL plans and runs a refresh as the owner of the materialized view, who cannot leave that role. The superuser's view in between shows it all
/// rows, despite row security and revoked privileges.
fn stash_sql(relation: &Relation) -> String {
    let Relation { name, columns, .. } = relation;
    let (stash, owner) = (stashed(relation), quote_identifier(&relation.owner));
    let read = format!(
        "SELECT refobjid FROM pg_depend JOIN pg_rewrite r ON (r.tableoid, r.oid) = (classid, objid) WHERE ev_class = '{stash}_rows'::regclass"
    );
    let ensure_same = ensure_same_sql(relation, &read);
    format!(
        "CREATE VIEW {stash}_rows AS SELECT {columns} FROM ONLY {name}; {ensure_same}; GRANT SELECT ON {stash}_rows TO {owner};
        CREATE MATERIALIZED VIEW {stash} AS TABLE {stash}_rows WITH NO DATA; ALTER MATERIALIZED VIEW {stash} OWNER TO {owner};
        REFRESH MATERIALIZED VIEW {stash}; ALTER MATERIALIZED VIEW {stash} OWNER TO CURRENT_USER;"
    )
}

/// Fills the unlogged relations of a promoted server from the stash.
///
/// # Errors
/// A statement fails. The call can be repeated.
pub(crate) async fn unstash(local: &Session, owners: &mut Owners) -> anyhow::Result<()> {
    let all = relations::list(local).await?;
    let unlogged: Vec<_> = all.iter().filter(|it| it.is_unlogged).collect();
    if unlogged.is_empty() {
        return Ok(());
    }
    relations::suspend(local, true).await?;
    copy(local, Origin::Stash, &unlogged, local, owners).await?;
    Ok(relations::resume(local).await?)
}

/// Drops the stash of a move whose name begins with `prefix`.
pub(crate) async fn remove_stash(source: &Session, prefix: &str) -> Result<(), SqlError> {
    match mark_of(source)
        .await?
        .is_some_and(|mark| mark.starts_with(prefix))
    {
        true => source.execute("DROP SCHEMA howdah_move CASCADE").await,
        false => Ok(()),
    }
}

/// The statement that marks a database as having all that the source had at one cutover.
#[must_use]
pub(crate) fn mark_sql(mark: &str) -> String {
    format!("COMMENT ON SCHEMA howdah_move IS {}", quote_literal(mark))
}

/// Returns a database's mark, which is empty before the first cutover. Returns `None` if the database has none of a move's objects.
pub(crate) async fn mark_of(session: &Session) -> Result<Option<String>, SqlError> {
    // An ordinary role of the source can make a schema of that name too, whose contents a superuser must not run.
    let query = "SELECT coalesce(obj_description(oid, 'pg_namespace'), '') FROM pg_namespace
        WHERE nspname = 'howdah_move' AND nspowner IN (SELECT oid FROM pg_roles WHERE rolsuper)";
    Ok(texts(session, query).await?.pop())
}

/// Refreshes the materialized views that are filled at the source. That is left out where row security is suspended, because a view would then get
/// rows that its owner must not see.
pub(crate) async fn refresh_views(
    source: &Session,
    local: &Session,
    owners: &mut Owners,
) -> anyhow::Result<()> {
    let suspended =
        "SELECT 1 FROM howdah_move.undo WHERE statement LIKE '% FORCE ROW LEVEL SECURITY'";
    if !texts(local, suspended).await?.is_empty() {
        return Ok(());
    }
    // The dump has created each view after those that it reads.
    let views = format!(
        "SELECT format('%s.%s', to_json(nspname), to_json(relname)), c.oid::regclass::text, pg_get_userbyid(relowner)::text, relispopulated
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'm' AND {} ORDER BY c.oid",
        relations::IS_USERS
    );
    let theirs = source.query(&views, &[]).await?;
    for view in local.query(&views, &[]).await? {
        let [key, name, owner] = [0, 1, 2].map(|at| view.get::<_, &str>(at));
        if theirs
            .iter()
            .any(|it| it.get::<_, &str>(0) == key && it.get(3))
        {
            let refresh = format!("SET LOCAL row_security = on; REFRESH MATERIALIZED VIEW {name}");
            let refreshed = owners.session(owner).await?.execute(&refresh).await;
            refreshed.with_context(|| format!("refresh the materialized view {name}"))?;
        }
    }
    Ok(())
}
