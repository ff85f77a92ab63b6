//! Queries the server's programs and `pg_settings` about settings (spec/configuration.md §5.5, §7).
//!
//! This module only reads. `params` and `changes` decide what follows from the answers.

use std::collections::{BTreeMap, BTreeSet};

use howdah_core::types::PgVersion;
use tokio_postgres::Client;

use crate::Settings;
use crate::files::changes::{SettingRow, pending_from_server};
use crate::files::params::PendingRestart;
use crate::process::binaries::{self, ToolError};

/// The full version of the `postgres` program, or `None` if it prints no version.
///
/// # Errors
/// Fails if the program cannot be run.
pub async fn programs_version(settings: &Settings) -> Result<Option<PgVersion>, ToolError> {
    let mut command = settings.tool("postgres");
    command.arg("--version");
    Ok(PgVersion::in_output(&binaries::run_checked(command).await?))
}

/// Checks that the `postgres` program, which every member needs, is usable, and returns its version.
///
/// # Errors
/// Fails if `postgresql.bin_dir` has no usable `postgres`. The message lists the installations on this host.
pub async fn usable_programs(settings: &Settings) -> anyhow::Result<PgVersion> {
    let reason = match programs_version(settings).await {
        Ok(Some(version)) => return Ok(version),
        Ok(None) => "postgres --version prints no version".to_owned(),
        Err(error) => error.to_string(),
    };
    let places = howdah_config::env::postgres_dirs();
    let places: Vec<String> = places.iter().map(|dir| dir.display().to_string()).collect();
    let instead = if places.is_empty() {
        "no PostgreSQL was found on this host".to_owned()
    } else {
        format!("this host has {}", places.join(", "))
    };
    anyhow::bail!("postgresql.bin_dir: {reason}; {instead}")
}

/// The names of the settings that the `postgres` program lists, lower case. It hides some that it accepts, such as the developer options.
///
/// # Errors
/// Fails if the program cannot be run.
pub async fn known_names(settings: &Settings) -> Result<BTreeSet<String>, ToolError> {
    let mut command = settings.tool("postgres");
    command.arg("--describe-config");
    let output = binaries::run_checked(command).await?;
    Ok(output
        .lines()
        .filter_map(|line| line.split('\t').next())
        .map(str::to_ascii_lowercase)
        .collect())
}

/// The value that the configuration files give a setting, in the setting's unit. It may take effect only after a restart.
///
/// # Errors
/// The program does not know the setting, or the files are broken.
pub async fn value_by_files(settings: &Settings, name: &str) -> Result<String, ToolError> {
    let mut command = settings.tool("postgres");
    command
        .arg("-D")
        .arg(&settings.data_dir)
        .args(["-C", name])
        .arg(format!(
            "--config-file={}",
            settings.config_file().display()
        ));
    Ok(binaries::run_checked(command)
        .await?
        .trim_end_matches('\n')
        .to_owned())
}

/// The query for `pg_settings`, with its columns in the order of the fields of [`SettingRow`].
pub const SETTINGS_SQL: &str = "SELECT name, setting, unit, vartype, context, sourcefile, \
     source IN ('global', 'database', 'user', 'database user', 'client', 'session') FROM pg_catalog.pg_settings";

/// The rows of `pg_settings` for these names (in any case), plus the other rows that `changes::compare` needs.
pub async fn rows(
    client: &Client,
    names: &[&str],
) -> Result<Vec<SettingRow>, tokio_postgres::Error> {
    let mut names: Vec<String> = names.iter().map(|name| name.to_ascii_lowercase()).collect();
    names.extend(["shared_buffers", "wal_segment_size"].map(str::to_owned));
    let statement = format!("{SETTINGS_SQL} WHERE pg_catalog.lower(name) = ANY($1)");
    client
        .query(&statement, &[&names])
        .await?
        .iter()
        .map(row)
        .collect()
}

/// The settings that the server reports as awaiting a restart (9.5+). Call this about a second after a reload.
pub async fn pending_restart(
    client: &Client,
    settings: &Settings,
) -> Result<PendingRestart, tokio_postgres::Error> {
    let found = client
        .query(&format!("{SETTINGS_SQL} WHERE pending_restart"), &[])
        .await?;
    let rows = found.iter().map(row).collect::<Result<Vec<_>, _>>()?;
    let mut new_values = BTreeMap::new();
    for row in &rows {
        match value_by_files(settings, &row.name).await {
            Ok(value) => {
                new_values.insert(row.name.clone(), value);
            }
            Err(error) => {
                tracing::warn!(setting = row.name, %error, "the value after a restart is not known")
            }
        }
    }
    Ok(pending_from_server(&rows, &new_values))
}

fn row(row: &tokio_postgres::Row) -> Result<SettingRow, tokio_postgres::Error> {
    Ok(SettingRow {
        name: row.try_get(0)?,
        setting: row.try_get::<_, Option<String>>(1)?.unwrap_or_default(),
        unit: row.try_get(2)?,
        vartype: row.try_get(3)?,
        context: row.try_get(4)?,
        sourcefile: row.try_get(5)?,
        of_session: row.try_get(6)?,
    })
}
