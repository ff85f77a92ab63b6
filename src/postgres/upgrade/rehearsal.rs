//! Tests the schema against the new major version. `pg_upgrade` checks a lot before it begins, but not whether the new version accepts the schema. A
//! view on a removed column, or a feature that only a later minor release has, would fail only once the server is stopped. So the schema is first
//! restored into an empty cluster, and any errors are reported while clients are still served.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::clock;
use crate::postgres::Settings;
use crate::postgres::collations::{self, StaleObjects};
use crate::postgres::files::write::FileError;
use crate::postgres::process::binaries;
use crate::postgres::process::pidfile::{self, Found};
use crate::postgres::sql::Target;
use crate::types::PgVersion;

use super::sorting::{self, CollationReindex};
use super::{CONFIG_FILE, UpgradeError, report_of};

/// How long the empty server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between attempts to connect to the starting server.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The port of the rehearsal server. It appears only in the name of its Unix socket.
const PORT: u16 = 50432;

/// The result of restoring the schema with the new binaries.
pub(super) struct RehearsalResult {
    /// The errors, without duplicates.
    pub(super) refused: Vec<String>,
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
) -> Result<RehearsalResult, UpgradeError> {
    let rules = collations::rules(old).await?;
    let schema = work.join("schema.sql");
    let programs = Settings {
        bin_dir: empty.bin_dir.clone(),
        ..old.clone()
    };
    let mut dump = programs.client("dbname", "pg_dumpall", "postgres", version);
    dump.args(["--schema-only", "--no-tablespaces"])
        .arg("--file")
        .arg(&schema);
    binaries::run_checked(dump).await?;

    let inside = Settings {
        unix_socket_directories: Some(vec![work.display().to_string()]),
        use_unix_socket: true,
        port: PORT,
        ..empty.clone()
    };
    let mut command = inside.tool("postgres");
    command.current_dir(work).arg("-D").arg(&inside.data_dir);
    for option in [
        &format!("config_file={CONFIG_FILE}"),
        "hba_file=access.conf",
        &format!("unix_socket_directories={}", work.display()),
        "listen_addresses=",
        &format!("port={PORT}"),
        "fsync=off",
        "lc_messages=C",
    ] {
        command.arg("-c").arg(option);
    }
    command.stdin(Stdio::null()).kill_on_drop(true);
    let mut server = std::pin::pin!(binaries::run(command));
    let rehearsing = async {
        let printed = write(&inside, &schema, version).await?;
        Ok::<_, UpgradeError>(RehearsalResult {
            refused: refusals(&printed),
            sorting: sorting::predict(&inside, &rules).await?,
        })
    };
    let rehearsed = tokio::select! {
        ended = &mut server => {
            let ended = ended?;
            return Err(UpgradeError::Refused(report_of(&ended.stderr)));
        }
        rehearsed = rehearsing => rehearsed?,
    };
    if let Found::Postmaster(postmaster) = pidfile::find(&inside) {
        postmaster.signal(rustix::process::Signal::INT)?;
    }
    server.await?;
    std::fs::remove_file(&schema).map_err(FileError::wrap("remove", &schema))?;
    Ok(rehearsed)
}

/// Waits for the server, restores the schema without stopping at errors, and returns psql's standard error.
async fn write(
    inside: &Settings,
    schema: &Path,
    version: PgVersion,
) -> Result<String, UpgradeError> {
    let until = clock::now() + START_TIMEOUT;
    let target = Target::local(inside).named("Patroni");
    while let Err(error) = target.connect().await {
        if clock::now() > until {
            return Err(error.into());
        }
        tokio::time::sleep(CONNECT_RETRY_DELAY).await;
    }
    let mut restore = inside.client("dbname", "psql", "postgres", version);
    restore
        .args(["--no-psqlrc", "--quiet", "--output=/dev/null", "--file"])
        .arg(schema);
    Ok(binaries::run(restore).await?.stderr)
}

/// The errors in psql's output, except those about objects that already exist, as some do in every cluster.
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
