//! Loads the source's roles and schemas into a scratch server for `move check`, in the way of an import. That finds what no list predicts.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_config::extensions;
use howdah_core::types::PgVersion;
use howdah_postgres::creation::provision;
use howdah_postgres::files::validate;
use howdah_postgres::process::binaries;
use howdah_postgres::protocol::ready;
use howdah_postgres::server::scratch::{self, ScratchServer};
use howdah_postgres::upkeep::copies;
use howdah_postgres::{Credentials, Settings};
use howdah_support::causes;
use serde_json::Value;

use super::{DEFAULT_DATABASE, Importer};
use crate::check::{DUMPS, Extension, SourceInventory};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Adds what the trial finds to the inventory, or that it could not be made.
pub async fn load_schemas(
    inventory: &mut SourceInventory,
    settings: &Settings,
    version: PgVersion,
) {
    if let Err(error) = Box::pin(on_scratch_server(inventory, settings, version)).await {
        inventory.note(
            DUMPS,
            format!(
                "the schema was not loaded on trial: {}",
                causes::line(&error)
            ),
        );
    }
}

async fn on_scratch_server(
    inventory: &mut SourceInventory,
    settings: &Settings,
    version: PgVersion,
) -> anyhow::Result<()> {
    let private = std::fs::Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new()
        .prefix("howdah-")
        .permissions(private)
        .tempdir()
        .context("create a temporary directory")?;
    let (data_dir, superuser) = (
        directory.path().join("data"),
        super::namesakes::unguessable("trial"),
    );
    let scratch = Settings {
        database: DEFAULT_DATABASE.to_owned(),
        superuser: Credentials {
            username: Some(superuser.clone()),
            ..Credentials::default()
        },
        ..scratch::settings(settings, &data_dir, directory.path())
    };
    let mut initdb = scratch.tool("initdb");
    initdb
        .args([
            "-N",
            "--auth=trust",
            "--encoding=UTF8",
            "--username",
            &superuser,
        ])
        .arg(&data_dir);
    binaries::run_checked(initdb).await?;
    let mut server = scratch.tool("postgres");
    scratch::confine(server.arg("-F"), &scratch);
    server
        .args(copies::quiet(version))
        .args(options(inventory, &scratch).await);
    let mut server = ScratchServer::new(&scratch, binaries::run(server));
    let loaded = match server
        .during(load(inventory, &scratch, version, directory.path()))
        .await
    {
        Ok(loaded) => loaded,
        Err(exit) => bail!("the scratch server has ended: {}", exit?.complaint()),
    };
    server.abort::<anyhow::Error>().await?;
    loaded
}

/// The settings that the check asks the user to give the members.
async fn options(inventory: &SourceInventory, scratch: &Settings) -> Vec<String> {
    let names = Value::from_iter(inventory.extensions.iter().map(|it| it.name.as_str()));
    let needed = extensions::read(&names)
        .0
        .into_iter()
        .filter_map(|it| it.library);
    let mut libraries = Vec::new();
    for library in inventory
        .preloaded()
        .split(',')
        .map(str::trim)
        .chain(needed.map(|it| it as &str))
    {
        if !library.is_empty()
            && validate::objection(scratch, "shared_preload_libraries", library)
                .await
                .is_none()
        {
            libraries.push(library);
        }
    }
    let cron = inventory.extensions.iter().find(|it| it.name == "pg_cron");
    let mut options = vec![format!(
        "--shared_preload_libraries={}",
        libraries.join(",")
    )];
    options.extend(cron.map(|it| format!("--cron.database_name={}", it.database)));
    options.extend(
        inventory
            .parameters(None)
            .get("max_locks_per_transaction")
            .map(|it| format!("--max_locks_per_transaction={it}")),
    );
    options
}

async fn load(
    inventory: &mut SourceInventory,
    inside: &Settings,
    version: PgVersion,
    dumps: &Path,
) -> anyhow::Result<()> {
    let started = async {
        while !inside.data_dir.join("postmaster.pid").exists()
            || ready::ping(inside).await != ready::Ping::Accepting
        {
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(START_TIMEOUT, started)
        .await
        .context("the scratch server does not start")?;
    note_versions(inventory, inside).await?;
    let importer = Importer {
        inventory,
        inside,
        version,
        jobs: 1,
        options: &["--schema-only", "--lock-wait-timeout=10000"],
    };
    importer.roles().await.context("copy the roles")?;
    let mut failures = Vec::new();
    for (number, database) in inventory.databases(None).into_iter().enumerate() {
        if let Err(error) = importer
            .database(&database, &dumps.join(number.to_string()), None)
            .await
        {
            failures.push((database.name, causes::line(&error)));
        }
    }
    for (name, why) in failures {
        // pg_dump quotes its statement, whatever language the server speaks.
        match why.contains("LOCK TABLE ") {
            true => inventory.note(DUMPS, format!("the database {name} was not loaded on trial, because a client holds a lock: {why}")),
            false => inventory.block(DUMPS, format!("the schema of the database {name} does not load here, so change it at the source first: {why}")),
        }
    }
    Ok(())
}

/// A dump creates each extension in this member's version, whose tables may not take the source's rows.
async fn note_versions(inventory: &mut SourceInventory, inside: &Settings) -> anyhow::Result<()> {
    let session = provision::session(inside, DEFAULT_DATABASE).await?;
    let other = "SELECT default_version FROM pg_available_extensions WHERE name = $1::text AND default_version <> $2";
    for Extension {
        database,
        name,
        version,
    } in inventory.extensions.clone()
    {
        for row in session.query(other, &[&name, &version]).await? {
            let ours: &str = row.get(0);
            inventory.note(DUMPS, format!("the extension {name} has the version {version} in the database {database}, and gets {ours} here; if the two are not compatible, update it at the source first"));
        }
    }
    Ok(())
}
