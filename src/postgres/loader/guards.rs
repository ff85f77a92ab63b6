//! What keeps the superuser's statements harmless once an ordinary role has objects in a new database.

use std::collections::BTreeSet;

use crate::sql::{Session, SqlError};
use anyhow::bail;

/// Runs `load` while no domain checks its values. Creating a routine only parses its defaults and its body, and the one piece of users' code that
/// parsing runs is the check of a domain within a constant, as in `'{1}'::positive[]`.
///
/// PostgreSQL has no statement for this, and adding a check again would evaluate it. So the checks get a kind that domains ignore. A database whose load
/// is interrupted is never used.
pub(super) async fn without_domain_checks(
    session: &Session,
    load: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let change = |from: char, to: char| {
        format!(
            "UPDATE pg_catalog.pg_constraint SET contype = '{to}' WHERE contypid >= 16384 AND contype = '{from}'"
        )
    };
    session.execute(&change('c', 't')).await?;
    let loaded = load.await;
    let restored = session.execute(&change('t', 'c')).await;
    loaded.and(restored.map_err(Into::into))
}

/// The OIDs and names of the objects in the schema of an ordinary role that is not their owner. Code of that role could put its own in their place, and
/// the rest of the dump would then mean those.
pub(super) struct Guests(BTreeSet<(u32, String)>);

impl Guests {
    pub(super) async fn list(session: &Session) -> Result<Guests, SqlError> {
        const QUERY: &str = "SELECT o.oid, format('%I.%I', nspname, name) FROM (
                SELECT oid, relname, relnamespace, relowner FROM pg_class WHERE relkind NOT IN ('i', 'I')
                UNION ALL SELECT oid, proname, pronamespace, proowner FROM pg_proc
                UNION ALL SELECT oid, oprname, oprnamespace, oprowner FROM pg_operator
                UNION ALL SELECT oid, typname, typnamespace, typowner FROM pg_type WHERE typrelid = 0 AND typelem = 0
            ) o (oid, name, schema, owner) JOIN pg_namespace n ON n.oid = schema JOIN pg_roles r ON r.oid = nspowner JOIN pg_database ON datname = current_database()
            WHERE o.oid >= 16384 AND NOT rolsuper AND owner <> CASE rolname WHEN 'pg_database_owner' THEN datdba ELSE nspowner END";

        let rows = session.query(QUERY, &[]).await?;
        Ok(Guests(
            rows.iter().map(|row| (row.get(0), row.get(1))).collect(),
        ))
    }

    pub(super) async fn ensure_in_place(&self, session: &Session) -> anyhow::Result<()> {
        if !self.0.is_empty()
            && let Some((_, name)) = self.0.difference(&Guests::list(session).await?.0).next()
        {
            bail!(
                "a function that ran during the load has dropped or renamed {name}, which belongs to another role: remove that code"
            );
        }
        Ok(())
    }
}
