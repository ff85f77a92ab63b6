//! Fills a new cluster with the databases and roles of a running server of this or an older major version. Each database is copied with `pg_dump` in
//! its directory format.
//!
//! Versions, extensions and locales are checked first, because they would otherwise fail after hours of copying.

mod namesakes;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::num::NonZero;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use tokio::process::Command;

use crate::clock;
use crate::config::import::{Address, Import};
use crate::postgres::Settings;
use crate::postgres::bootstrap::{quote_identifier, suppress_logging};
use crate::postgres::files::conninfo::TCP_TIMEOUTS;
use crate::postgres::files::locales::Locales;
use crate::postgres::loader::{Destination, Dump, INHERITANCE_SQL, Loader};
use crate::postgres::process::binaries;
use crate::postgres::session_settings;
use crate::types::PgVersion;

use super::JobContext;

/// The database that every new cluster has.
const DEFAULT_DATABASE: &str = "postgres";
/// The superuser's name if none is configured.
const DEFAULT_SUPERUSER: &str = "postgres";
/// Separates the columns of a result. It is unlikely to occur in a name.
const FIELD_SEPARATOR: char = '\u{1f}';

/// One database of the source.
#[derive(Debug, PartialEq, Eq)]
struct Database {
    name: String,
    /// `LC_COLLATE` and `LC_CTYPE`.
    locales: [String; 2],
    bytes: u64,
    encoding: String,
}

impl JobContext {
    /// Copies the source's roles and databases into the new server. `inside` describes how to reach the new server.
    pub(super) async fn import(&self, import: &Import, inside: &Settings) -> anyhow::Result<()> {
        let mut copy = Importer {
            from: &import.from,
            takes_options: true,
            inside,
            version: self.version,
            first: import
                .from
                .database()
                .unwrap_or_else(|| DEFAULT_DATABASE.to_owned()),
            jobs: import.jobs.map_or_else(processors, usize::from),
        };
        let begun = clock::now();
        let databases = copy
            .look(&import.databases)
            .await
            .with_context(|| format!("import from {}", import.from))?;
        let bytes: u64 = databases.iter().map(|database| database.bytes).sum();
        tracing::info!(
            "importing {} databases with {} MB from {}; what is written there from now on is not copied",
            databases.len(),
            bytes >> 20,
            import.from
        );
        // Keep the dumps on the volume that needs room for the data anyway. After a failure they are removed with the data directory.
        let dumps = inside.data_dir.join("import");
        let created = DirBuilder::new().mode(0o700).create(&dumps);
        created.with_context(|| format!("create {}", dumps.display()))?;
        let superuser = inside.superuser.username.as_deref();
        let superuser = superuser.unwrap_or(DEFAULT_SUPERUSER);
        let interim = match copy.has_ordinary_role(superuser).await? {
            true => Some(namesakes::move_superuser_aside(inside, superuser).await?),
            false => None,
        };
        copy.inside = interim.as_ref().unwrap_or(inside);
        copy.roles(&dumps.join("roles.sql")).await?;
        for (number, database) in databases.iter().enumerate() {
            tracing::info!(
                "importing the database {} ({} of {})",
                database.name,
                number + 1,
                databases.len()
            );
            let dump = dumps.join(number.to_string());
            copy.database(database, &dump)
                .await
                .with_context(|| format!("import the database {}", database.name))?;
            fs::remove_dir_all(&dump).with_context(|| format!("remove {}", dump.display()))?;
        }
        fs::remove_dir_all(&dumps).with_context(|| format!("remove {}", dumps.display()))?;
        copy.analyze().await?;
        if let Some(interim) = &interim {
            namesakes::restore_superuser(interim, superuser).await?;
        }
        namesakes::set_service_roles_apart(inside).await?;
        tracing::info!("imported in {} s", clock::now().since(begun).as_secs());
        Ok(())
    }
}

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// An import from the source server into the new one.
struct Importer<'a> {
    from: &'a Address,
    /// The source accepts the connection parameter `options`. A pooler may refuse connections that use it.
    takes_options: bool,
    inside: &'a Settings,
    /// The version of the new server and its tools.
    version: PgVersion,
    /// A database that the source has.
    first: String,
    jobs: usize,
}

impl Importer<'_> {
    /// Builds the command for a tool that connects to the source.
    fn outside(&self, tool: &str, database: &str) -> Command {
        let mut options = vec![("dbname", database), ("connect_timeout", "10")];
        options.extend(TCP_TIMEOUTS);
        let given = self.from.session_options().unwrap_or_default();
        let combined = format!("{given} {}", session_settings::options(&[]));
        if self.takes_options {
            options.push(("options", combined.trim_start()));
        }
        let mut command = self.inside.tool(tool);
        command.arg(format!("--dbname={}", self.from.with(&options)));
        if let Some(password) = &self.from.password {
            command.env("PGPASSWORD", password.expose());
        }
        command
    }

    /// Builds the command for a tool that connects to the new server.
    fn inside(&self, tool: &str, database: &str) -> Command {
        self.inside.client("dbname", tool, database, self.version)
    }

    /// Returns the source's version, and finds out whether it accepts `options`. If it does not, queries still set what matters within their
    /// transaction, and PostgreSQL's dump programs themselves make sure that they call only built-in functions.
    async fn probe_source(&mut self) -> anyhow::Result<PgVersion> {
        match self.source_version().await {
            Ok(version) => Ok(version),
            Err(error) => {
                self.takes_options = false;
                self.source_version().await.map_err(|_| error)
            }
        }
    }

    async fn source_version(&self) -> anyhow::Result<PgVersion> {
        let version = rows(self.outside("psql", &self.first), "SHOW server_version_num").await?;
        let version = version.first().and_then(|row| row.first()?.parse().ok());
        Ok(PgVersion(
            version.context("the source did not report its version")?,
        ))
    }

    /// Checks the source and returns the databases to copy: the `wanted` ones, or all if that list is empty.
    async fn look(&mut self, wanted: &[String]) -> anyhow::Result<Vec<Database>> {
        let theirs = self.probe_source().await?;
        if theirs.0 / 10_000 > self.version.0 / 10_000 {
            bail!(
                "it runs PostgreSQL {}, which this member's tools (version {}) cannot read: use an image or binaries of the newer version",
                theirs.major(),
                self.version.major()
            );
        }
        let query = "SELECT datname, datcollate, datctype, pg_catalog.pg_database_size(oid), pg_catalog.pg_encoding_to_char(encoding) \
                     FROM pg_catalog.pg_database WHERE datallowconn AND NOT datistemplate ORDER BY datname";
        let found = rows(self.outside("psql", &self.first), query).await?;
        let mut databases: Vec<Database> = found.into_iter().filter_map(Database::read).collect();
        if let Some(absent) = wanted
            .iter()
            .find(|name| !databases.iter().any(|database| database.name == **name))
        {
            bail!("there is no database {absent}");
        }
        databases.retain(|database| wanted.is_empty() || wanted.contains(&database.name));
        self.check_locales(&databases).await?;
        self.check_extensions(&databases).await?;
        Ok(databases)
    }

    async fn check_locales(&self, databases: &[Database]) -> anyhow::Result<()> {
        let Some(there) = Locales::of_this_system().await else {
            return Ok(());
        };
        for database in databases {
            if let Some(locale) = database.locales.iter().find(|locale| !there.have(locale)) {
                bail!(
                    "its database {} has the locale {locale:?}, which this system lacks: add it to the image (`locale -a` lists the available ones)",
                    database.name
                );
            }
        }
        Ok(())
    }

    async fn check_extensions(&self, databases: &[Database]) -> anyhow::Result<()> {
        let there = rows(
            self.inside("psql", DEFAULT_DATABASE),
            "SELECT name FROM pg_catalog.pg_available_extensions",
        )
        .await?;
        let mut lacking: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for database in databases {
            let query = "SELECT extname FROM pg_catalog.pg_extension";
            for row in rows(self.outside("psql", &database.name), query).await? {
                if !there.contains(&row) {
                    let used_by = lacking.entry(row.concat()).or_default();
                    used_by.push(&database.name);
                }
            }
        }
        if lacking.is_empty() {
            return Ok(());
        }
        let list: Vec<String> = lacking
            .iter()
            .map(|(extension, databases)| format!("{extension} (in {})", databases.join(", ")))
            .collect();
        bail!(
            "this member lacks extensions that it uses: {}; install them, or drop them there first",
            list.join("; ")
        )
    }

    async fn has_ordinary_role(&self, name: &str) -> anyhow::Result<bool> {
        let query = "SELECT rolname FROM pg_catalog.pg_roles WHERE NOT rolsuper";
        let roles = rows(self.outside("psql", &self.first), query).await?;
        Ok(roles.iter().any(|role| *role == [name]))
    }

    /// Copies all roles except the new server's own superuser, with their passwords and memberships.
    async fn roles(&self, script: &Path) -> anyhow::Result<()> {
        let query = "SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user";
        let may_read = rows(self.outside("psql", &self.first), query).await? == [["t"]];
        let mut dump = self.outside("pg_dumpall", &self.first);
        dump.args(["--globals-only", "--no-tablespaces"]);
        if !may_read {
            tracing::warn!(
                "the roles are imported without their passwords, which only a superuser of {} can read",
                self.from
            );
            dump.arg("--no-role-passwords");
        }
        let roles = binaries::run_checked(dump).await?;
        let superuser = self.inside.superuser.username.as_deref();
        let roles = without_role(&roles, superuser.unwrap_or(DEFAULT_SUPERUSER));
        fs::write(script, roles).with_context(|| format!("write {}", script.display()))?;
        let mut restore = self.inside("psql", DEFAULT_DATABASE);
        restore
            .args(["--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1"])
            .arg(format!("--command={}", suppress_logging()))
            .arg("--file")
            .arg(script);
        binaries::run_checked(restore)
            .await
            .context("import the roles")?;
        Ok(())
    }

    /// Copies one database. Tablespaces are not copied, so everything ends up in the data directory.
    async fn database(&self, database: &Database, dump: &Path) -> anyhow::Result<()> {
        let (name, jobs) = (&database.name, format!("--jobs={}", self.jobs));
        let mut save = self.outside("pg_dump", name);
        // The database's owner may have set a client encoding that lacks some of its characters.
        save.arg(format!("--encoding={}", database.encoding))
            .args(["--format=directory", "--no-tablespaces", &jobs, "--file"])
            .arg(dump);
        // Ask before and after the dump, because a table in the dump may have been created or dropped in between.
        let mut inheritance = self.inheritance(name).await?;
        binaries::run_checked(save).await?;
        inheritance.extend(self.inheritance(name).await?);
        let dump = Dump {
            directory: dump.to_owned(),
            inheritance,
            destination: Destination::NewDatabase {
                replaces: *name == DEFAULT_DATABASE,
            },
        };
        let settings = Settings {
            database: DEFAULT_DATABASE.to_owned(),
            ..self.inside.clone()
        };
        let loader = Loader {
            settings: &settings,
            version: self.version,
            database: name,
            dump: &dump,
            jobs: self.jobs,
        };
        loader.load().await
    }

    async fn inheritance(&self, database: &str) -> anyhow::Result<BTreeSet<(u32, u32)>> {
        let found = rows(self.outside("psql", database), INHERITANCE_SQL).await?;
        let pair = |row: &Vec<String>| row.first()?.parse().ok().zip(row.get(1)?.parse().ok());
        Ok(found.iter().filter_map(pair).collect())
    }

    /// Analyses all databases, because the first queries would be slow without statistics.
    async fn analyze(&self) -> anyhow::Result<()> {
        let (inside, version) = (self.inside, self.version);
        let mut analyze = inside.client("maintenance-db", "vacuumdb", DEFAULT_DATABASE, version);
        analyze.args(["--all", "--analyze-only", "--quiet"]);
        analyze.arg(format!("--jobs={}", self.jobs));
        binaries::run_checked(analyze).await?;
        Ok(())
    }
}

impl Database {
    fn read(row: Vec<String>) -> Option<Database> {
        let [name, collate, ctype, bytes, encoding] = <[String; 5]>::try_from(row).ok()?;
        Some(Database {
            name,
            locales: [collate, ctype],
            bytes: bytes.parse().ok()?,
            encoding,
        })
    }
}

/// Runs a query and returns its rows, unaffected by settings that the database's owner has made. Names may contain any character but NUL.
async fn rows(mut psql: Command, query: &str) -> anyhow::Result<Vec<Vec<String>>> {
    psql.args([
        "--no-psqlrc",
        "--quiet",
        "--tuples-only",
        "--no-align",
        "--record-separator-zero",
        "--set=ON_ERROR_STOP=1",
    ])
    .arg(format!("--field-separator={FIELD_SEPARATOR}"))
    .arg(format!(
        "--command={}",
        session_settings::in_transaction(query)
    ));
    let answer = binaries::run_checked(psql).await?;
    let records = answer.split_terminator('\0');
    Ok(records
        .map(|record| record.split(FIELD_SEPARATOR).map(str::to_owned).collect())
        .collect())
}

/// Removes the statements that create this role and set its attributes from a `pg_dumpall` script. The role exists already, with another password.
fn without_role(script: &str, role: &str) -> String {
    let quoted = quote_identifier(role);
    let is_of_role = |line: &str| {
        [role, &quoted].iter().any(|name| {
            line == format!("CREATE ROLE {name};")
                || line.starts_with(&format!("ALTER ROLE {name} WITH "))
        })
    };
    script
        .split_inclusive('\n')
        .filter(|line| !is_of_role(line.trim_end()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_that_is_there_is_left_out() {
        let script = "CREATE ROLE app;\nALTER ROLE app WITH NOSUPERUSER LOGIN PASSWORD 'x';\nCREATE ROLE postgres;\nALTER ROLE postgres WITH SUPERUSER PASSWORD 'y';\nALTER ROLE postgres SET work_mem TO '1GB';\nCREATE ROLE postgres2;\n";
        assert_eq!(
            without_role(script, "postgres"),
            "CREATE ROLE app;\nALTER ROLE app WITH NOSUPERUSER LOGIN PASSWORD 'x';\nALTER ROLE postgres SET work_mem TO '1GB';\nCREATE ROLE postgres2;\n"
        );
        let quoted = "CREATE ROLE \"The Boss\";\nALTER ROLE \"The Boss\" WITH SUPERUSER;\n";
        assert_eq!(without_role(quoted, "The Boss"), "");
    }
}
