//! Rebuilds indexes on text that the new binaries sort differently, as when packages of another Debian release bring another ICU. `pg_upgrade` keeps
//! indexes as they are but records the new versions for the built-in collations, so nothing shows the mismatch afterwards.
//!
//! So the old versions are written into the new catalogue, and the indexes are rebuilt before any client can connect.

use std::fs;
use std::path::Path;

use howdah_core::types::PgVersion;
use howdah_support::causes::PRINTED;
use serde::{Deserialize, Serialize};

use super::{CONFIG_FILE, UpgradeError, report_of};
use crate::Settings;
use crate::files::write::FileError;
use crate::process::binaries;
use crate::sql::{SqlError, Target};
use crate::upkeep::collations::{self, CollationVersion, StaleObjects};

/// The file with the SQL statements for the single-user server.
const STATEMENTS_FILE: &str = "sorting.sql";
/// Records the current collation versions, after the indexes have been rebuilt with them.
const REFRESH_VERSIONS_SQL: &str =
    "UPDATE pg_catalog.pg_collation SET collversion = pg_catalog.pg_collation_actual_version(oid)
    WHERE collversion <> pg_catalog.pg_collation_actual_version(oid)";
/// Records the current version of the database's default collation. It needs PostgreSQL 15 or later.
const REFRESH_DATABASE_VERSION_SQL: &str = "UPDATE pg_catalog.pg_database SET datcollversion = pg_catalog.pg_database_collation_actual_version(oid)
    WHERE datname = pg_catalog.current_database()";

/// The statements that rebuild the affected indexes of one database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CollationReindex {
    database: String,
    /// Statements that record the old collation versions.
    recall: Vec<String>,
    /// Statements that rebuild the indexes.
    rebuild: Vec<String>,
    /// Statements that record the current collation versions.
    refresh: Vec<String>,
}

/// Returns the work for each database and the affected objects. `inside` is a server of the new version that has the schema.
pub(super) async fn predict(
    inside: &Settings,
    rules: &[CollationVersion],
) -> Result<(Vec<CollationReindex>, Vec<StaleObjects>), SqlError> {
    let target = Target::local(inside);
    let version = target.connect().await?.version().await?;
    for rule in rules {
        let Some(recall) = rule.recall(version) else {
            continue;
        };
        match target.clone().database(rule.database()).connect().await {
            Ok(session) => session.execute(&recall).await?,
            // The database is missing because the new version rejected it, which the rehearsal reports.
            Err(error) if error.code() == Some("3D000") => {}
            Err(error) => return Err(error),
        }
    }
    let found = collations::find_stale(inside).await?;
    let work = found
        .iter()
        .map(|stale| reindex_collations(stale, rules, version));
    Ok((work.collect(), found))
}

fn reindex_collations(
    stale: &StaleObjects,
    rules: &[CollationVersion],
    version: PgVersion,
) -> CollationReindex {
    let ours = (rules.iter()).filter(|rule| rule.database() == stale.database);
    let refresh = [
        (0, REFRESH_VERSIONS_SQL),
        (15, REFRESH_DATABASE_VERSION_SQL),
    ];
    let refresh = (refresh.iter()).filter(|(since, _)| version.at_least(*since));
    CollationReindex {
        database: stale.database.clone(),
        recall: ours.filter_map(|rule| rule.recall(version)).collect(),
        rebuild: (stale.indexes.iter())
            .map(|index| format!("REINDEX INDEX {}", index.name))
            .collect(),
        refresh: refresh
            .map(|(_, statement)| (*statement).to_owned())
            .collect(),
    }
}

impl CollationReindex {
    /// Runs the statements on the new data directory, where no server may be running. `archives` means that the cluster has an archive, which must
    /// get the WAL written here.
    pub(super) async fn run(
        &self,
        new: &Settings,
        work: &Path,
        archives: bool,
    ) -> Result<(), UpgradeError> {
        tracing::warn!(
            "rebuilding {} indexes in {}, whose collation has changed",
            self.rebuild.len(),
            self.database
        );
        let first: Vec<&String> = self.recall.iter().chain(&self.rebuild).collect();
        let refresh: Vec<&String> = self.refresh.iter().collect();
        for statements in [first, refresh] {
            execute(new, work, archives, &self.database, &statements).await?;
        }
        Ok(())
    }
}

/// Runs statements in single-user mode, where no client can connect and the settings that owners made for their databases do not apply.
pub(super) async fn execute(
    new: &Settings,
    work: &Path,
    archives: bool,
    database: &str,
    statements: &[&String],
) -> Result<(), UpgradeError> {
    execute_with(CONFIG_FILE, new, work, archives, database, statements).await
}

/// Like [`execute`], on either data directory. `config_file` is the name of that server's file in `work`.
pub(super) async fn execute_with(
    config_file: &str,
    settings: &Settings,
    work: &Path,
    archives: bool,
    database: &str,
    statements: &[&String],
) -> Result<(), UpgradeError> {
    let path = work.join(STATEMENTS_FILE);
    // With `-j`, a semicolon followed by an empty line ends a statement.
    let text: String = statements.iter().map(|it| format!("{it};\n\n")).collect();
    fs::write(&path, text).map_err(FileError::wrap("write", &path))?;
    let statements = fs::File::open(&path).map_err(FileError::wrap("read", &path))?;
    let mut command = settings.tool("postgres");
    command
        .args(["--single", "-j", "-D"])
        .arg(&settings.data_dir);
    let configuration = format!("config_file={}", work.join(config_file).display());
    let archive_mode = if archives { "on" } else { "off" };
    for option in [
        configuration.as_str(),
        "search_path=pg_catalog",
        "lc_messages=C",
        // `ALTER SYSTEM` may have set these, and no standby can connect.
        "synchronous_commit=local",
        "default_transaction_read_only=off",
        &format!("archive_mode={archive_mode}"),
    ] {
        command.arg("-c").arg(option);
    }
    // Standbys that are upgraded in place need all WAL since `pg_upgrade`.
    if crate::directory::major_version(&settings.data_dir).is_some_and(|it| it.at_least(13)) {
        command.args(["-c", "wal_keep_size=1TB"]);
    }
    command.arg(database).current_dir(work).stdin(statements);
    let output = binaries::run(command).await?;
    match output.status.success() && !output.stderr.contains("ERROR:") {
        true => Ok(()),
        false => Err(UpgradeError::Refused(format!(
            "PostgreSQL failed in the database {database}{}{}",
            PRINTED,
            report_of(&output.stderr)
        ))),
    }
}
