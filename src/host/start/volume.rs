//! Tells the user about a volume that does not hold what the configuration expects.

use std::path::Path;

use anyhow::bail;
use howdah_config::{
    Config, Environment as _, IN_CONTAINER, ProcessEnvironment, env, server_files,
};
use howdah_postgres::Settings;
use howdah_postgres::creation::scripts;
use howdah_postgres::directory::{self, Contents, misplaced};
use howdah_postgres::files::write;
use howdah_postgres::upkeep::collations;
use serde_json::Value;

/// Blocking. Fails if a new cluster would hide the user's data, or be one of several that were meant to be one.
pub(super) fn examine(config: &Config, settings: &Settings) -> anyhow::Result<()> {
    let (data_dir, bootstrap) = (&config.postgresql.data_dir, &config.bootstrap);
    misplaced::check(data_dir, env::VOLUME.as_ref())?;
    let variables = ProcessEnvironment.variables();
    let is_image = variables.contains_key(IN_CONTAINER);
    if is_image
        && data_dir.starts_with(env::VOLUME)
        && config.local_postgresql("data_dir").is_none()
    {
        misplaced::check_other_images(data_dir)?;
    }
    if is_image {
        misplaced::check_volumes_beside(data_dir, &setting_values(config), &ProcessEnvironment)?;
    }
    let has_data = matches!(directory::contents(data_dir), Ok(Contents::Cluster(_)));
    let is_new = !directory::has_been_served(data_dir);
    if is_new && let Some(sign) = &bootstrap.missing_peers {
        bail!(
            "{sign}, and nothing else names a store or other members, so this member would become a primary on its own. Set that variable, or remove it for a single server"
        );
    }
    // Data that cannot be written is reported with its remedy later.
    if has_data
        && (is_new || bootstrap.is_only_member)
        && let Err(error) = collations::note_start(data_dir, is_new)
    {
        tracing::debug!("the indexes will not be checked before the start: {error}");
    }
    if has_data {
        write::refuse_mounted_configuration(settings)?;
    }
    if is_image {
        warn_of_unread_settings(config, settings, variables.get("TZ"));
    }
    let has_scripts = || {
        let found = bootstrap.scripts.as_deref().map(scripts::find);
        found.is_some_and(|it| it.is_ok_and(|it| !it.is_empty()))
    };
    match directory::contents(data_dir) {
        Ok(Contents::Cluster(_)) if bootstrap.official || has_scripts() => tracing::info!(
            "Skipping initialization: the volume already has a database, so POSTGRES_USER, POSTGRES_PASSWORD, POSTGRES_DB and init scripts change \
             nothing. To add a role or a database, use PATRONI_ROLES and PATRONI_DATABASES. To begin again, start with an empty volume"
        ),
        Ok(Contents::Unrecognised) if !data_dir.join("base").exists() => tracing::warn!(
            "{} has files but no database, so none is created there. Take those files away, or set PGDATA to a folder below it. Mount a \
             postgresql.conf elsewhere, and pass -c config_file=FILE",
            data_dir.display()
        ),
        Ok(_) | Err(_) => {}
    }
    Ok(())
}

/// The texts in which a setting can give a volume a purpose, such as the WAL's directory or a backup repository.
fn setting_values(config: &Config) -> Vec<String> {
    let mut variables = ProcessEnvironment.variables();
    // `postgresql.data_dir` overrides this one, and the image always sets it.
    variables.remove("PGDATA");
    let file = (config.local_postgresql("custom_conf")).and_then(Value::as_str);
    let in_file = file.map(|it| server_files::read_with_includes(it.as_ref()));
    (variables.into_values())
        .chain([Value::Object(config.local.0.clone()).to_string()])
        .chain(in_file.into_iter().flatten().map(|it| it.value))
        .collect()
}

/// Names what users give a container in the belief that the server reads it.
fn warn_of_unread_settings(config: &Config, settings: &Settings, zone: Option<&String>) {
    const USUAL_FILE: &str = "/etc/postgresql/postgresql.conf";
    let is_named = config.local_postgresql("custom_conf").is_some()
        || settings.config_file() == Path::new(USUAL_FILE);
    if !is_named && Path::new(USUAL_FILE).is_file() {
        tracing::warn!("nothing reads {USUAL_FILE}; to use it, pass -c config_file={USUAL_FILE}");
    }
    let Some(zone) = zone.filter(|it| !it.is_empty() && !it.contains("UTC")) else {
        return;
    };
    let files = [
        settings.config_file(),
        settings.data_dir.join("postgresql.auto.conf"),
    ];
    let last = files
        .iter()
        .flat_map(|it| server_files::read(it))
        .rfind(|it| it.name == "timezone");
    if last.is_some_and(|it| it.value == "Etc/UTC") {
        tracing::info!(
            "TZ sets the server's time zone only in a new database, and this one has UTC; to change it, run ALTER SYSTEM SET timezone = '{zone}' and reload"
        );
    }
}
