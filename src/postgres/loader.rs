//! Loads a dump so that no code of an ordinary role runs with more rights than the owner of the object has.
//!
//! PostgreSQL evaluates users' expressions in many statements, and with the rights of whoever runs them. So the superuser loads its own objects first,
//! while no code of an ordinary role exists, and evaluates nothing afterwards. The rest is loaded by temporary roles that have only an owner's rights.

mod admission;
mod contents;
mod guards;
mod plan;
mod role;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use howdah_config::cluster_secret::ClusterSecret;
use howdah_core::secret::Secret;
use howdah_core::types::PgVersion;
use tokio::process::Command;

use self::admission::Admission;
use self::contents::{Entry, Stored};
use self::guards::Guests;
use self::plan::{Batch, Rights};
use self::role::LoadingRole;
use crate::Settings;
use crate::creation::provision;
use crate::process::binaries;
use crate::sql::search_path::OwnSearchPath;
use crate::sql::{Session, SqlError, quote_identifier, session_settings};

/// Returns [`Dump::links`] on the source.
pub const LINKS_SQL: &str = "SELECT inhrelid, inhparent FROM pg_catalog.pg_inherits UNION ALL SELECT oid, tgfoid FROM pg_catalog.pg_trigger";

const CONTENTS_FILE: &str = "toc.dat";

/// A dump in `pg_dump`'s directory format and in its database's encoding.
#[derive(Debug)]
pub struct Dump {
    pub directory: PathBuf,
    /// The OIDs of each child or partition and of its parent, and of each trigger and of its function. The dump does not tell these from a mere mention.
    pub links: BTreeSet<(u32, u32)>,
    pub destination: Destination,
}

#[derive(Debug)]
pub enum Destination {
    /// The dump creates its database. With `replaces`, a database of that name is dropped first.
    NewDatabase { replaces: bool },
    /// The dump adds tables to a database. `used_schemas` pairs each owner with a schema whose types or functions its tables use.
    ExistingDatabase {
        used_schemas: Vec<(String, String)>,
        surroundings: Vec<Surrounding>,
    },
}

/// The option with which the `pg_dump` of this server's installation writes a dump that is loaded right away. Its default compression takes longer than
/// all the rest.
///
/// # Errors
/// The server cannot be asked.
pub async fn quick_compression(local: &Session) -> Result<Option<&'static str>, SqlError> {
    const HAS_ZSTD: &str = "SELECT FROM pg_catalog.pg_settings WHERE name = 'wal_compression' AND 'zstd' = ANY (enumvals)";

    if !local.version().await?.at_least(16) {
        return Ok(Some("--compress=1"));
    }
    Ok(local
        .query(HAS_ZSTD, &[])
        .await?
        .first()
        .map(|_| "--compress=zstd:1"))
}

/// A function or a relation outside the dump that a superuser's table in it uses.
#[derive(Debug)]
pub struct Surrounding {
    /// The OID of that table.
    table: u32,
    object: Entry,
}

impl Surrounding {
    /// `kind` and `tag` are as `pg_restore --list` would show them.
    #[must_use]
    pub fn new(table: u32, [kind, schema, tag, owner]: [String; 4]) -> Surrounding {
        let object = Entry {
            kind,
            schema,
            tag,
            owner,
            ..Entry::default()
        };
        Surrounding { table, object }
    }
}

/// Loads a dump into the local server.
#[derive(Debug)]
pub struct Loader<'a> {
    pub settings: &'a Settings,
    pub version: PgVersion,
    /// The name of the dump's database.
    pub database: &'a str,
    pub dump: &'a Dump,
    /// How many tables are filled or indexed at once.
    pub jobs: usize,
}

/// A load that has read its dump's table of contents.
struct Load<'a> {
    loader: &'a Loader<'a>,
    contents: Stored,
}

impl Loader<'_> {
    /// Loads the dump, which cannot be loaded again afterwards. Its commits do not wait for standbys.
    ///
    /// # Errors
    /// The dump cannot be read, or the server rejects a statement. What has been loaded until then stays.
    pub async fn load(&self) -> anyhow::Result<()> {
        let (file, mut entries) = self.contents().await?;
        let sizes = self.data_sizes().context("list the files of the dump")?;
        for entry in &mut entries {
            entry.data_size = sizes.get(&entry.id).copied().unwrap_or_default();
        }
        let load = Load {
            loader: self,
            contents: Stored::new(file, &entries),
        };
        let (is_of_database, entries): (Vec<_>, Vec<_>) = entries.into_iter().partition(|it| {
            it.schema.is_empty()
                && (it.kind.starts_with("DATABASE") || it.tag.starts_with("DATABASE "))
        });
        let Destination::NewDatabase { replaces } = self.dump.destination else {
            return load.entries(&entries).await;
        };
        let mut create = self.as_superuser(self.other_database(), None);
        create.args(["--create", "--exit-on-error"]);
        if replaces {
            Box::pin(self.evict()).await?;
            create.args(["--clean", "--if-exists"]);
        }
        load.restore(create, &Vec::from_iter(&is_of_database), false)
            .await?;

        // Unlike the superuser, the loading role is subject to the connection limit.
        let session = self.session(self.other_database()).await?;
        let limit = "SELECT datconnlimit FROM pg_catalog.pg_database WHERE datname = $1::text";
        let limit: i32 = session.query_one(limit, &[&self.database]).await?.get(0);
        let database = quote_identifier(self.database);
        let limited = |limit: i32| format!("ALTER DATABASE {database} CONNECTION LIMIT {limit}");
        session.execute(&limited(-1)).await?;
        load.entries(&entries).await?;
        Ok(session.execute(&limited(limit)).await?)
    }

    /// Closes the database that is to be replaced. The agent's own session would keep it from being dropped.
    async fn evict(&self) -> anyhow::Result<()> {
        let session = self.session(self.other_database()).await?;
        let close = format!(
            "ALTER DATABASE {} ALLOW_CONNECTIONS false",
            quote_identifier(self.database)
        );
        session.execute(&close).await?;
        let end = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity WHERE datname = $1::text";
        session.query(end, &[&self.database]).await?;
        Ok(())
    }

    /// A database that exists while the dump's own is created.
    fn other_database(&self) -> &str {
        match self.database == self.settings.database {
            true => "template1",
            false => &self.settings.database,
        }
    }

    async fn session(&self, database: &str) -> Result<Session, SqlError> {
        let session = provision::session(self.settings, database).await?;
        session
            .execute("SET session_replication_role = replica")
            .await?;
        Ok(session)
    }

    /// The sizes of the files with rows, which are named after the ID of their entry.
    fn data_sizes(&self) -> std::io::Result<BTreeMap<u32, u64>> {
        let mut sizes = BTreeMap::new();
        for file in fs::read_dir(&self.dump.directory)? {
            let file = file?;
            let name = file.file_name();
            if let Some(Ok(id)) = name.to_string_lossy().split('.').next().map(str::parse) {
                sizes.insert(id, file.metadata()?.len());
            }
        }
        Ok(sizes)
    }

    async fn contents(&self) -> anyhow::Result<(Vec<u8>, Vec<Entry>)> {
        const TO_UTF8: &str = "SELECT it, pg_catalog.convert(it, $2::text::name, 'UTF8') FROM pg_catalog.unnest($1::bytea[]) AS it";

        let path = self.dump.directory.join(CONTENTS_FILE);
        let file = tokio::fs::read(&path).await;
        let file = file.with_context(|| format!("read {}", path.display()))?;
        let unknown = || {
            format!(
                "{} has a format that this release of Howdah does not know: update Howdah",
                path.display()
            )
        };
        let mut foreign = Vec::new();
        let entries = contents::parse(&file, |name| {
            foreign.extend((!name.is_ascii()).then(|| name.to_vec()));
            String::from_utf8_lossy(name).into_owned()
        });
        let entries = entries.with_context(unknown)?;
        // As in `SET client_encoding = 'LATIN1';`.
        let encoding = entries.iter().find(|it| it.kind == "ENCODING");
        let encoding = encoding.and_then(|it| it.definition.split('\'').nth(1));
        let Some(encoding) = encoding.filter(|it| !matches!(*it, "UTF8" | "SQL_ASCII")) else {
            return Ok((file, entries));
        };
        let session = self.session(&self.settings.database).await?;
        let rows = session.query(TO_UTF8, &[&foreign, &encoding]).await?;
        let converted: BTreeMap<&[u8], &[u8]> =
            rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        let decode = |name: &[u8]| {
            String::from_utf8_lossy(converted.get(name).copied().unwrap_or(name)).into_owned()
        };
        let entries = contents::parse(&file, decode).with_context(unknown)?;
        Ok((file, entries))
    }

    /// Event triggers do not fire for this command, because their functions may belong to ordinary roles.
    fn as_superuser(&self, database: &str, more: Option<(&str, &str)>) -> Command {
        let mut options = vec![
            ("synchronous_commit", "local"),
            ("session_replication_role", "replica"),
        ];
        options.extend(more);
        let mut restore = (self.settings).client("dbname", "pg_restore", database, self.version);
        restore.env("PGOPTIONS", self.settings.program_options(&options));
        restore
    }
}

impl Load<'_> {
    async fn entries(&self, entries: &[Entry]) -> anyhow::Result<()> {
        let session = self.loader.session(self.loader.database).await?;
        let superusers = "SELECT rolname::text FROM pg_catalog.pg_roles WHERE rolsuper";
        let superusers = session.query(superusers, &[]).await?;
        let superusers: BTreeSet<String> = superusers.iter().map(|row| row.get(0)).collect();
        remove_leftover_roles(&session).await?;
        let role = LoadingRole {
            session: &session,
            name: &format!("{}{:08x}", role::PREFIX, rand::random::<u32>()),
        };
        let mut admission = Admission::default();
        let plan = plan::plan(entries, self.loader.dump, &superusers);
        let mut has_unfilled = false;
        for batch in &plan.first {
            self.load_as_superuser(&session, batch, &mut has_unfilled)
                .await?;
        }
        for batch in &plan.rest {
            let Some(rights) = &batch.rights else {
                let load = Box::pin(self.load_as_superuser(&session, batch, &mut has_unfilled));
                match batch.entries.iter().any(|it| it.is_only_parsed()) {
                    true => guards::without_domain_checks(&session, load).await?,
                    false => load.await?,
                }
                continue;
            };
            let loaded =
                Box::pin(self.load_as(&role, &mut admission, batch, rights, &mut has_unfilled))
                    .await;
            let removed = role.remove().await;
            loaded.with_context(|| match (&batch.entries[..], rights.is_stand_in) {
                ([entry], true) => format!("load {}.{} without the superuser's rights, because it may use code of an ordinary role", entry.schema, entry.tag),
                _ => format!("load the objects of the role {} with its own rights", rights.owner),
            })?;
            removed?;
        }
        Ok(())
    }

    /// Each extension gets a session of its own, because its script needs another `search_path` and may leave one behind.
    async fn load_as_superuser(
        &self,
        session: &Session,
        batch: &Batch<'_>,
        has_unfilled: &mut bool,
    ) -> anyhow::Result<()> {
        let is_extension = |it: &Entry| it.kind == "EXTENSION";
        for entries in batch
            .entries
            .chunk_by(|one, next| !is_extension(one) && !is_extension(next))
        {
            let part = Batch {
                section: batch.section,
                is_small: batch.is_small,
                entries: entries.to_vec(),
                rights: None,
            };
            if !entries.iter().any(|it| is_extension(it)) {
                self.restore_batch(
                    self.loader.as_superuser(self.loader.database, None),
                    &part,
                    has_unfilled,
                )
                .await?;
                continue;
            }
            let own = OwnSearchPath::of(session).await?;
            let restore = self.loader.as_superuser(
                self.loader.database,
                Some(session_settings::PATH_FOR_EXTENSIONS),
            );
            self.restore_batch(restore, &part, has_unfilled).await?;
            session.execute(&own.restoring_sql()).await?;
        }
        Ok(())
    }

    async fn load_as(
        &self,
        role: &LoadingRole<'_>,
        admission: &mut Admission,
        batch: &Batch<'_>,
        rights: &Rights<'_>,
        has_unfilled: &mut bool,
    ) -> anyhow::Result<()> {
        let guests = match self.loader.dump.destination {
            Destination::NewDatabase { .. } => Some(Guests::list(role.session).await?),
            // The dump's schema is the superuser's, and clients are free to change the others.
            Destination::ExistingDatabase { .. } => None,
        };
        let password = Secret::new(ClusterSecret::generate());
        let stored = role.create(&password, rights).await?;
        if rights.is_stand_in && guests.is_none() {
            // An event trigger of the existing database may need rights that the stand-in lacks.
            role.silence_triggers().await?;
        }
        let mut login = self.loader.settings.clone();
        login.superuser.username = Some(role.name.to_owned());
        login.superuser.password = Some(password);
        admission
            .ensure(role.session, &login, role.name, self.loader.database)
            .await?;
        let mut options = login.disabled_timeouts();
        options.push(("synchronous_commit", "local"));
        let mut restore = login.client(
            "dbname",
            "pg_restore",
            self.loader.database,
            self.loader.version,
        );
        restore.env("PGOPTIONS", session_settings::options(&options));
        restore.arg("--no-owner");
        self.restore_batch(restore, batch, has_unfilled).await?;
        role.hand_over(rights, &batch.entries, &stored).await?;
        match guests {
            Some(guests) => guests.ensure_in_place(role.session).await,
            None => Ok(()),
        }
    }

    /// `has_unfilled` records that a superuser's materialized view has stayed unfilled, so that the views on top of it may too.
    async fn restore_batch(
        &self,
        mut restore: Command,
        batch: &Batch<'_>,
        has_unfilled: &mut bool,
    ) -> anyhow::Result<()> {
        let jobs = match batch.gains_from_jobs() {
            true => self.loader.jobs.min(batch.entries.len()),
            false => 1,
        };
        restore.arg(format!("--jobs={jobs}"));
        let may_fail = *has_unfilled || batch.rights.as_ref().is_none_or(|it| it.is_stand_in);
        if !batch.fills_views() || !may_fail {
            restore.arg("--exit-on-error");
            return self.restore(restore, &batch.entries, jobs > 1).await;
        }
        // Such a view may need both the superuser's rights and an ordinary role's objects. Its rows can be computed again, so none are lost.
        if let Err(error) = self.restore(restore, &batch.entries, jobs > 1).await {
            *has_unfilled = true;
            tracing::warn!(
                "a materialized view in the database {} stays unfilled; run REFRESH MATERIALIZED VIEW if you trust the owners of what it uses: {error:#}",
                self.loader.database
            );
        }
        Ok(())
    }

    async fn restore(
        &self,
        mut restore: Command,
        entries: &[&Entry],
        is_parallel: bool,
    ) -> anyhow::Result<()> {
        let write = |name: &str, content: &[u8]| {
            let path = self.loader.dump.directory.join(name);
            fs::write(&path, content).with_context(|| format!("write {}", path.display()))?;
            anyhow::Ok(path)
        };
        // Parallel jobs need the tables' own entries, or they would lock each other out.
        let contents = match is_parallel {
            true => self.contents.whole(),
            false => self.contents.only(entries),
        };
        write(CONTENTS_FILE, &contents)?;
        let ids: String = entries.iter().map(|it| format!("{}\n", it.id)).collect();
        let list = write("list", ids.as_bytes())?;
        restore
            .args(["--no-tablespaces", "--use-list"])
            .args([&list, &self.loader.dump.directory]);
        binaries::run_checked(restore).await?;
        Ok(())
    }
}

/// Opens a session that has the rights of `owner` and no more, and for which no ordinary trigger fires. The role that it logs in as stays until
/// [`remove_leftover_roles`].
///
/// # Errors
/// The role cannot be created, or cannot log in.
pub async fn delegate(settings: &Settings, database: &str, owner: &str) -> anyhow::Result<Session> {
    let session = provision::session(settings, database).await?;
    session
        .execute("SET session_replication_role = replica")
        .await?;
    let is_superuser = "SELECT FROM pg_catalog.pg_roles WHERE rolname = $1::text AND rolsuper";
    if !session.query(is_superuser, &[&owner]).await?.is_empty() {
        return Ok(session);
    }
    let name = format!("{}{:08x}", role::PREFIX, rand::random::<u32>());
    let rights = Rights {
        owner,
        is_stand_in: false,
        member_of: BTreeSet::from([owner]),
        borrowed: Vec::new(),
        grants: BTreeSet::new(),
    };
    let password = Secret::new(ClusterSecret::generate());
    let role = LoadingRole {
        session: &session,
        name: &name,
    };
    role.create(&password, &rights).await?;
    role.silence_triggers().await?;
    let mut login = settings.clone();
    login.superuser.username = Some(name.clone());
    login.superuser.password = Some(password);
    let mut admission = Admission::default();
    admission.ensure(&session, &login, &name, database).await?;
    Ok(provision::session(&login, database).await?)
}

/// Removes the roles of loads that were interrupted. One that has privileges in another database stays, but cannot log in.
pub async fn remove_leftover_roles(session: &Session) -> Result<(), SqlError> {
    let query = "SELECT rolname::text FROM pg_catalog.pg_roles WHERE rolname ~ ('^' || $1::text || '[0-9a-f]{8}$')";
    for row in session.query(query, &[&role::PREFIX]).await? {
        let name = row.get(0);
        if let Err(error) = (LoadingRole { session, name }).remove().await {
            tracing::warn!("{error:#}");
        }
    }
    Ok(())
}
