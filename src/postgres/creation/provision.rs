//! Creates what a new cluster offers its users: a database owned by the superuser, and an ordinary role with its own database. A
//! [`PrivateServer`] keeps clients out meanwhile.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use howdah_config::Application;
use howdah_core::secret::Secret;

use super::bootstrap::{BootstrapError, create_role};
use crate::Settings;
use crate::files::write::FileError;
use crate::sql::search_path::OwnSearchPath;
use crate::sql::{Session, SqlError, Target, quote_identifier};

/// The SQLSTATE for a database that already exists.
const DUPLICATE_DATABASE: &str = "42P04";

/// The name of the closed server's own access file.
const HBA_FILE: &str = "pg_hba.conf";

/// A socket's path has at most 107 bytes, which include the private directory's name and its own.
const LONGEST_PARENT: usize = 107 - "/.newXXXXXX/.s.PGSQL.65535".len();

/// A server that only the agent and the init scripts can reach while they set it up.
#[derive(Debug)]
pub struct PrivateServer {
    /// The settings for connecting to this server.
    pub settings: Settings,
    /// Additional command-line arguments for starting the server.
    pub arguments: Vec<String>,
    _directory: tempfile::TempDir,
}

impl PrivateServer {
    /// Prepares a server that listens only on a socket in a private directory, so that not even `pg_isready` in the container reports it as ready.
    pub fn prepare(settings: &Settings) -> Result<PrivateServer, FileError> {
        let configured = settings.unix_socket_directories.iter().flatten();
        let usual = ["/var/run/postgresql".into(), std::env::temp_dir()];
        let mut builder = tempfile::Builder::new();
        builder
            .prefix(".new")
            .permissions(Permissions::from_mode(0o700));
        // A server that has no socket of its own may be unable to write anywhere but in its data directory.
        let directory = (configured.map(PathBuf::from).chain(usual))
            .filter(|path| path.is_absolute() && path.as_os_str().len() <= LONGEST_PARENT)
            .find_map(|path| builder.tempdir_in(path).ok())
            .map_or_else(|| builder.tempdir_in(&settings.data_dir), Ok)
            .map_err(FileError::wrap(
                "create a socket directory in",
                &settings.data_dir,
            ))?;
        let shown = directory.path().display().to_string();
        // A client that can reach this socket may connect as any role, whatever the cluster's own rules will be.
        let access = directory.path().join(HBA_FILE);
        fs::write(&access, "local all all trust\n").map_err(FileError::wrap("write", &access))?;
        Ok(PrivateServer {
            settings: Settings {
                use_unix_socket: true,
                unix_socket_directories: Some(vec![shown.clone()]),
                ..settings.clone()
            },
            arguments: vec![
                "--listen_addresses=".to_owned(),
                format!("--unix_socket_directories={shown}"),
                format!("--hba_file={}", access.display()),
            ],
            _directory: directory,
        })
    }
}

/// Creates a database owned by the superuser, unless it exists.
pub async fn database(settings: &Settings, name: &str) -> Result<(), BootstrapError> {
    let created = async {
        let session = session(settings, &settings.database).await?;
        create_database(&session, name).await
    };
    created.await.map_err(|source| failed(name, source))
}

/// Creates the application's role, or alters it to match.
pub async fn application_role(
    settings: &Settings,
    application: &Application,
) -> Result<(), BootstrapError> {
    let connected = session(settings, &settings.database).await;
    let server = connected.map_err(|source| failed(&application.database, source))?;
    let password = application.password.as_ref().map(Secret::expose);
    let role = create_role(server.client(), &application.username, password, "").await;
    role.map_err(|source| BootstrapError::User {
        user: application.username.clone(),
        source,
    })
}

/// Creates the application's database, and makes its role the owner of the database and of its schema `public`. A database that exists already is
/// altered to match, unless `keeps_owners` is set.
pub async fn application_database(
    settings: &Settings,
    application: &Application,
    keeps_owners: bool,
) -> Result<(), BootstrapError> {
    let (owner, database) = (
        quote_identifier(&application.username),
        &application.database,
    );
    let created = async {
        let server = session(settings, &settings.database).await?;
        if keeps_owners && has_database(&server, database).await? {
            return Ok(());
        }
        create_database(&server, database).await?;
        let name = quote_identifier(database);
        server
            .execute(&format!("ALTER DATABASE {name} OWNER TO {owner}"))
            .await?;
        let inside = session(settings, database).await?;
        inside
            .execute(&format!("ALTER SCHEMA public OWNER TO {owner}"))
            .await
    };
    created.await.map_err(|source| failed(database, source))
}

/// Creates extensions in the application's database, because most need a superuser. One that cannot be created is logged, and the cluster is made
/// without it.
pub async fn extensions(settings: &Settings, application: &Application, names: &[&str]) {
    let database = &application.database;
    for name in names {
        match create_extension(settings, application, name).await {
            Ok(true) => tracing::info!("created the extension {name} in the database {database}"),
            Ok(false) => tracing::info!(
                "the extension {name} is not created in the database {database}, because cron.database_name names another one"
            ),
            Err(error) => tracing::warn!(
                "cannot create the extension {name} in the database {database}: {error}. Install it on every member, and run CREATE EXTENSION {name} there as the superuser"
            ),
        }
    }
}

/// Returns `false` if the extension belongs in another database.
async fn create_extension(
    settings: &Settings,
    application: &Application,
    name: &str,
) -> Result<bool, SqlError> {
    let target = Target::local(settings).database(&application.database);
    let session = target
        .statement_limit(None)
        .for_extensions()
        .connect()
        .await?;
    let is_cron = name == "pg_cron";
    let is_its_database = "SELECT WHERE pg_catalog.current_setting('cron.database_name') = pg_catalog.current_database()";
    if is_cron && session.query(is_its_database, &[]).await?.is_empty() {
        return Ok(false);
    }
    let (name, afterwards) = (
        quote_identifier(name),
        OwnSearchPath::of(&session).await?.keeping_sql(),
    );
    let create = format!(
        "SET synchronous_commit TO 'local'; SET search_path TO public; CREATE EXTENSION IF NOT EXISTS {name}{afterwards}"
    );
    session.execute(&create).await?;
    if is_cron {
        let role = quote_identifier(&application.username);
        let grant = format!("GRANT USAGE ON SCHEMA cron TO {role}");
        session.execute(&grant).await?;
    }
    Ok(true)
}

fn failed(name: &str, source: SqlError) -> BootstrapError {
    BootstrapError::Database {
        name: name.to_owned(),
        source,
    }
}

/// Opens a superuser session whose commits do not wait for standbys, because there are none yet.
pub async fn session(settings: &Settings, database: &str) -> Result<Session, SqlError> {
    let target = Target::local(settings)
        .database(database)
        .statement_limit(None);
    let session = target.connect().await?;
    session.execute("SET synchronous_commit TO 'local'").await?;
    Ok(session)
}

async fn has_database(session: &Session, name: &str) -> Result<bool, SqlError> {
    let there = "SELECT FROM pg_catalog.pg_database WHERE datname = $1::text";
    Ok(!session.query(there, &[&name]).await?.is_empty())
}

/// Creates a database unless it exists.
pub(crate) async fn create_database(session: &Session, name: &str) -> Result<(), SqlError> {
    // Check first, because a failed CREATE DATABASE would leave an error in the server's log.
    if has_database(session, name).await? {
        return Ok(());
    }
    let create = format!("CREATE DATABASE {}", quote_identifier(name));
    match session.execute(&create).await {
        Err(error) if error.code() == Some(DUPLICATE_DATABASE) => Ok(()),
        created => created,
    }
}
