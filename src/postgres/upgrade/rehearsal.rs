//! Tests the schema against the new major version. `pg_upgrade` checks a lot before it begins, but not whether the new version accepts the schema. A
//! view on a removed column, or a feature that only a later minor release has, would fail only once the server is stopped. So the schema is first
//! restored into an empty cluster, and any errors are reported while clients are still served.
//!
//! The steps are those of `pg_upgrade` itself (`dump.c`, `create_new_objects`). An ordinary dump would install the new version of each extension, and
//! fail where the upgrade does not.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use howdah_core::types::PgVersion;
use howdah_support::clock;

use super::sorting::{self, CollationReindex};
use super::{CONFIG_FILE, UpgradeError, report_of};
use crate::Settings;
use crate::files::write::FileError;
use crate::process::binaries;
use crate::server::scratch::{self, ScratchServer};
use crate::sql::Target;
use crate::upkeep::collations::{self, StaleObjects};

/// How long the empty server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between attempts to connect to the starting server.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The port of the rehearsal server. It appears only in the name of its Unix socket.
const PORT: u16 = 50432;

const DATABASES_SQL: &str = "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY datname <> 'template1', 1";

const STUCK_EXTENSIONS_SQL: &str = "SELECT name::text FROM pg_catalog.pg_available_extensions WHERE installed_version <> default_version AND NOT EXISTS (
    SELECT FROM pg_catalog.pg_extension_update_paths(name) WHERE source = installed_version AND target = default_version AND path IS NOT NULL) ORDER BY 1";

/// The result of restoring the schema with the new binaries.
pub(super) struct RehearsalResult {
    /// The errors, without duplicates.
    pub(super) refused: Vec<String>,
    /// How long the schema took to copy.
    pub(super) took: Duration,
    /// The extensions that have no update to their new version, each with its database.
    pub(super) stuck_extensions: Vec<String>,
    /// The work needed for text that the new binaries sort differently, and the affected objects.
    pub(super) sorting: (Vec<CollationReindex>, Vec<StaleObjects>),
}

/// Restores the schema of the running server into the new cluster `empty`, which is of no use afterwards. `work` is the directory with both servers'
/// configuration.
///
/// # Errors
/// A program or a query failed, or the server could not be started.
pub(super) async fn rehearse(
    old: &Settings,
    empty: &Settings,
    work: &Path,
    version: PgVersion,
    founder: &str,
) -> Result<RehearsalResult, UpgradeError> {
    let rules = collations::rules(old).await?;
    let session = Target::local(old).connect().await?;
    let databases: Vec<String> = session
        .query(DATABASES_SQL, &[])
        .await?
        .iter()
        .map(|row| row.get(0))
        .collect();
    let slots = super::slots::read(&session).await?;
    drop(session);
    let mut superuser = old.superuser.clone();
    superuser.username = Some(founder.to_owned());
    let programs = Settings {
        bin_dir: empty.bin_dir.clone(),
        superuser: superuser.clone(),
        ..old.clone()
    };
    let inside = Settings {
        superuser,
        port: PORT,
        ..scratch::settings(empty, &empty.data_dir, work)
    };
    let mut command = inside.tool("postgres");
    command.current_dir(work).arg("-b");
    scratch::confine(&mut command, &inside);
    for option in [
        &format!("config_file={CONFIG_FILE}"),
        "hba_file=access.conf",
        "fsync=off",
        "lc_messages=C",
    ] {
        command.arg("-c").arg(option);
    }
    command.stdin(Stdio::null());
    let mut server = ScratchServer::new(&inside, binaries::run(command));
    let rehearsing = async {
        let file = work.join("schema");
        let began = clock::now();
        let printed = copy_schema(&programs, &inside, &databases, &file, version).await?;
        let (took, mut refused) = (clock::now().since(began), refusals(&printed));
        let (target, mut stuck_extensions) = (Target::local(&inside), Vec::new());
        let is_copied = refused.is_empty();
        for database in databases.iter().filter(|_| is_copied) {
            let session = target.clone().database(database).connect().await?;
            let stuck = session.query(STUCK_EXTENSIONS_SQL, &[]).await?;
            stuck_extensions.extend(
                stuck
                    .iter()
                    .map(|row| format!("{} in {database}", row.get::<_, &str>(0))),
            );
            for slot in slots.iter().filter(|slot| slot.database == *database) {
                let failed = session.execute(&slot.creation(true)).await.err();
                refused.extend(
                    failed.map(|error| format!("the logical slot {}: {error}", slot.slot_name)),
                );
            }
        }
        Ok::<_, UpgradeError>(RehearsalResult {
            refused,
            took,
            stuck_extensions,
            sorting: sorting::predict(&inside, &rules).await?,
        })
    };
    let rehearsed = match server.during(rehearsing).await {
        Ok(rehearsed) => rehearsed?,
        Err(exit) => return Err(UpgradeError::Refused(report_of(&exit?.stderr))),
    };
    server.stop::<UpgradeError>().await?;
    Ok(rehearsed)
}

/// Waits for the server, and copies the roles and the schema to it through `file` without stopping at errors. Returns the programs' standard error.
async fn copy_schema(
    old: &Settings,
    inside: &Settings,
    databases: &[String],
    file: &Path,
    version: PgVersion,
) -> Result<String, UpgradeError> {
    let until = clock::now() + START_TIMEOUT;
    let target = Target::local(inside);
    while let Err(error) = target.connect().await {
        if clock::now() > until {
            return Err(error.into());
        }
        tokio::time::sleep(CONNECT_RETRY_DELAY).await;
    }
    let dump = async |tool: &str, database: &str, options: &[&str]| {
        let mut dump = old.client("dbname", tool, database, version);
        dump.args([
            "--binary-upgrade",
            "--quote-all-identifiers",
            "--no-tablespaces",
            "--lock-wait-timeout=60000",
        ])
        .args(options)
        .arg("--file")
        .arg(file);
        binaries::run_checked(dump).await
    };
    dump("pg_dumpall", "postgres", &["--globals-only"]).await?;
    let mut restore = inside.client("dbname", "psql", "postgres", version);
    restore
        .args(["--no-psqlrc", "--quiet", "--output=/dev/null", "--file"])
        .arg(file);
    let mut printed = binaries::run(restore).await?.stderr;
    for database in databases {
        dump("pg_dump", database, &["--schema-only", "--format=custom"]).await?;
        let other = if database == "template1" {
            "postgres"
        } else {
            "template1"
        };
        let mut restore = inside.client("dbname", "pg_restore", other, version);
        restore.args(["--create", "--no-tablespaces"]);
        if database == "template1" || database == "postgres" {
            restore.arg("--clean");
        }
        restore.arg(file);
        printed.push_str(&binaries::run(restore).await?.stderr);
    }
    std::fs::remove_file(file).map_err(FileError::wrap("remove", file))?;
    Ok(printed)
}

/// The errors in the programs' output, except those about objects that already exist, as some do in every cluster.
fn refusals(printed: &str) -> Vec<String> {
    let mut refusals: Vec<String> = Vec::new();
    for line in printed.lines() {
        let Some((_, error)) = line.split_once("ERROR:") else {
            continue;
        };
        let error = error.trim().to_owned();
        if !error.ends_with("already exists") && !refusals.contains(&error) {
            refusals.push(error);
        }
    }
    refusals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_refused_is_told() {
        let printed = "psql:schema.sql:14: ERROR:  role \"postgres\" already exists\n\
                    psql:schema.sql:40: ERROR:  column s.buffers_backend does not exist\n\
                    LINE 2:     SELECT s.buffers_backend\n\
                    psql:schema.sql:50: ERROR:  unrecognized parameter \"pg_attver\"\n\
                    psql:schema.sql:60: ERROR:  unrecognized parameter \"pg_attver\"\n";
        assert_eq!(
            refusals(printed),
            [
                "column s.buffers_backend does not exist",
                "unrecognized parameter \"pg_attver\""
            ]
        );
    }
}
