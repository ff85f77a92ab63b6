//! The role that loads one batch. It logs in by itself, because a session that the superuser has opened can always return to the superuser.

use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_core::secret::Secret;
use howdah_support::clock;

use super::contents::Entry;
use super::plan::{Class, Grant, Rights};
use crate::creation::bootstrap::create_role;
use crate::sql::{Session, SqlError, quote_identifier};

/// The beginning of the names of these roles.
pub(super) const PREFIX: &str = "howdah_load_";

/// How long the role's sessions may take to end once they are told to.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct LoadingRole<'a> {
    /// The superuser's session in the database that is loaded.
    pub(super) session: &'a Session,
    /// It needs no quotes.
    pub(super) name: &'a str,
}

impl LoadingRole<'_> {
    /// Creates the role with these rights. Returns its password as the server stores it.
    pub(super) async fn create(
        &self,
        password: &Secret,
        rights: &Rights<'_>,
    ) -> anyhow::Result<String> {
        // `pg_database_owner` can have no members.
        const MEMBERSHIP: &str = "SELECT pg_catalog.format('GRANT %I TO %I', rolname, $2::text) FROM pg_catalog.pg_roles r, pg_catalog.pg_database
            WHERE datname = pg_catalog.current_database() AND NOT rolsuper
            AND CASE WHEN $1::text = 'pg_database_owner' THEN r.oid = datdba ELSE rolname = $1::text END";
        const CONNECT: &str = "SELECT pg_catalog.format('GRANT CONNECT ON DATABASE %I TO %I', pg_catalog.current_database(), $1::text)
            WHERE NOT pg_catalog.has_database_privilege($1::text::name, pg_catalog.current_database()::text, 'CONNECT')";

        let LoadingRole { session, name } = *self;
        // A superuser's materialized view holds all rows of the tables that it reads.
        let reads = rights.grants.iter().any(|it| it.privilege == "SELECT");
        let attributes = if reads { "BYPASSRLS" } else { "" };
        let created = create_role(session.client(), name, Some(password.expose()), attributes);
        created.await.map_err(SqlError::from)?;
        // Only a superuser may set lc_messages, so the role cannot do it itself.
        let language = format!("ALTER ROLE {name} SET lc_messages TO 'C'");
        session.execute(&language).await?;
        for owner in &rights.member_of {
            for row in session.query(MEMBERSHIP, &[owner, &name]).await? {
                session.execute(row.get(0)).await?;
            }
        }
        for row in session.query(CONNECT, &[&name]).await? {
            session.execute(row.get(0)).await?;
        }
        for entry in &rights.borrowed {
            self.give(entry, name).await?;
        }
        for grant in &rights.grants {
            self.grant(grant).await?;
        }
        Ok(self.stored_password().await?)
    }

    /// Keeps ordinary triggers and event triggers from firing in the role's sessions.
    pub(super) async fn silence_triggers(&self) -> Result<(), SqlError> {
        let statement = format!(
            "ALTER ROLE {} SET session_replication_role = replica",
            self.name
        );
        self.session.execute(&statement).await
    }

    /// Grants a privilege unless the role has it, so that most lists of privileges are never touched.
    async fn grant(&self, grant: &Grant<'_>) -> Result<(), SqlError> {
        let (word, catalog, prefix) = match grant.class {
            Class::Function => ("function", "pg_proc", "pro"),
            Class::Schema => ("schema", "pg_namespace", "nsp"),
            Class::Server => ("server", "pg_foreign_server", "srv"),
            Class::Table => ("table", "pg_class", "rel"),
            Class::Type => ("type", "pg_type", "typ"),
        };
        let (name, schema) = match grant.class {
            Class::Schema => (grant.schema, "$3::text".to_owned()),
            Class::Server => (grant.name, "$3::text".to_owned()),
            Class::Function | Class::Table | Class::Type => (
                grant.name,
                format!(
                    "(SELECT nspname FROM pg_catalog.pg_namespace n WHERE n.oid = o.{prefix}namespace)"
                ),
            ),
        };
        let is_named = match grant.class {
            // The arguments tell a function from its namesakes.
            Class::Function => "o.oid >= 16384 AND pg_catalog.format('%s(%s)', proname, pg_catalog.oidvectortypes(proargtypes)) = pg_catalog.regexp_replace($2, '[(][*][)]$', '()')".to_owned(),
            Class::Schema | Class::Server | Class::Table | Class::Type => format!("{prefix}name = $2::text::name"),
        };
        let Grant { privilege, .. } = grant;
        let lacking = format!(
            "SELECT (pg_catalog.pg_identify_object(o.tableoid, o.oid, 0)).identity FROM pg_catalog.{catalog} o
            WHERE {is_named} AND {schema} = $3::text AND NOT pg_catalog.has_{word}_privilege($1::text::name, o.oid, '{privilege}')"
        );
        let word = word.replace("server", "foreign server");
        let LoadingRole {
            session,
            name: role,
        } = *self;
        for row in session
            .query(&lacking, &[&role, &name, &grant.schema])
            .await?
        {
            let object: &str = row.get(0);
            let statement = format!("GRANT {privilege} ON {word} {object} TO {role}");
            session.execute(&statement).await?;
        }
        Ok(())
    }

    async fn give(&self, entry: &Entry, owner: &str) -> Result<(), SqlError> {
        let [schema, name, owner] = [&entry.schema, &entry.tag, owner].map(quote_identifier);
        let statement = format!("ALTER {} {schema}.{name} OWNER TO {owner}", entry.kind);
        self.session.execute(&statement).await
    }

    async fn stored_password(&self) -> Result<String, SqlError> {
        let query =
            "SELECT COALESCE(rolpassword, '') FROM pg_catalog.pg_authid WHERE rolname = $1::text";
        Ok(self.session.query_one(query, &[&self.name]).await?.get(0))
    }

    /// Returns what the role has borrowed, and gives what it has created to the owner. `password` is what [`LoadingRole::create`] has returned.
    pub(super) async fn hand_over(
        &self,
        rights: &Rights<'_>,
        entries: &[&Entry],
        password: &str,
    ) -> anyhow::Result<()> {
        const OWNED: &str = "SELECT FROM pg_catalog.pg_shdepend WHERE deptype = 'o' AND refobjid = (SELECT oid FROM pg_catalog.pg_roles WHERE rolname = $1::text)";

        self.end_sessions().await?;
        for entry in &rights.borrowed {
            self.give(entry, &entry.owner).await?;
        }
        // A function that the evaluated code has made, or has replaced from a session of its own, would become the superuser's.
        if rights.is_stand_in {
            let expected = entries.iter().filter(|it| it.is_creation()).count();
            if self.session.query(OWNED, &[&self.name]).await?.len() > expected
                || self.stored_password().await? != password
            {
                bail!(
                    "a function or a domain that it uses has tampered with the role that loads it: remove that code, or give the object to an ordinary role"
                );
            }
        }
        let owner = quote_identifier(rights.owner);
        let reassign = format!("REASSIGN OWNED BY {} TO {owner}", self.name);
        Ok(self.session.execute(&reassign).await?)
    }

    async fn end_sessions(&self) -> anyhow::Result<()> {
        const END: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE usename = $1::text";

        let LoadingRole { session, name } = *self;
        session
            .execute(&format!("ALTER ROLE {name} NOLOGIN"))
            .await?;
        let until = clock::now() + EXIT_TIMEOUT;
        while !session.query(END, &[&name]).await?.is_empty() {
            if clock::now() > until {
                bail!("a session of the role {name} does not end");
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Removes the role with its privileges, and with whatever it still owns.
    pub(super) async fn remove(&self) -> anyhow::Result<()> {
        let LoadingRole { session, name } = *self;
        let removed = async {
            self.end_sessions().await?;
            session
                .execute(&format!("DROP OWNED BY {name} CASCADE"))
                .await?;
            anyhow::Ok(session.execute(&format!("DROP ROLE {name}")).await?)
        };
        removed
            .await
            .with_context(|| format!("remove the role {name}"))
    }
}
