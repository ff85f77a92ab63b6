//! What a new cluster has for those who use it: a database of the superuser's, and an ordinary role with a database of its own. They are
//! created while no client can reach the server.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use super::Settings;
use super::bootstrap::{BootstrapError, create_role, quote_identifier};
use super::sql::{Session, SqlError, Target};
use crate::config::{Application, Secret};
use crate::postgres::files::write::FileError;

/// SQLSTATE of a database that is there already.
const DUPLICATE_DATABASE: &str = "42P04";

/// Who may connect to it.
const ACCESS: &str = "pg_hba.conf";

/// A server that only the agent and the init scripts can reach while they set it up.
#[derive(Debug)]
pub struct Closed {
    /// The settings for connecting to this server.
    pub settings: Settings,
    /// What it is started with besides.
    pub arguments: Vec<String>,
    directory: PathBuf,
}

impl Closed {
    /// It listens on a socket in a directory of its own: `pg_isready` in the container must not call it ready either.
    ///
    /// # Errors
    /// The directory cannot be made.
    pub fn prepare(settings: &Settings) -> Result<Closed, FileError> {
        let configured = settings.unix_socket_directories.iter().flatten();
        let sockets = configured
            .map(PathBuf::from)
            .find(|path| path.is_absolute());
        let directory = sockets
            .unwrap_or_else(|| PathBuf::from("/var/run/postgresql"))
            .join(".new");
        match DirBuilder::new().mode(0o700).create(&directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made.map_err(FileError::wrap("create", &directory))?,
        }
        let shown = directory.display().to_string();
        // Whoever comes that far may be anybody, whatever the cluster's own rules will say.
        let access = directory.join(ACCESS);
        fs::write(&access, "local all all trust\n").map_err(FileError::wrap("write", &access))?;
        Ok(Closed {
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
            directory,
        })
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.directory.join(ACCESS));
        // One that is not empty is found again by the next.
        let _ = fs::remove_dir(&self.directory);
    }
}

/// Creates a database of the superuser's unless it is there.
///
/// # Errors
/// The server cannot be reached, or refuses.
pub async fn database(settings: &Settings, name: &str) -> Result<(), BootstrapError> {
    let created = async {
        let session = session(settings, &settings.database).await?;
        create_database(&session, name).await
    };
    created.await.map_err(|source| failed(name, source))
}

/// Creates the role, and the database that it owns together with its schema `public`. What of it is there already is made so.
///
/// # Errors
/// The server cannot be reached, or refuses.
pub async fn application(
    settings: &Settings,
    application: &Application,
) -> Result<(), BootstrapError> {
    let Application {
        username,
        password,
        database,
    } = application;
    let owner = quote_identifier(username);
    let connected = session(settings, &settings.database).await;
    let server = connected.map_err(|source| failed(database, source))?;
    let password = password.as_ref().map(Secret::expose);
    let role = create_role(server.client(), username, password, "").await;
    role.map_err(|source| BootstrapError::User {
        user: username.clone(),
        source,
    })?;
    let created = async {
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

fn failed(name: &str, source: SqlError) -> BootstrapError {
    BootstrapError::Database {
        name: name.to_owned(),
        source,
    }
}

/// One that waits for no standby, of which there is none yet.
pub(crate) async fn session(settings: &Settings, database: &str) -> Result<Session, SqlError> {
    let target = Target::local(settings)
        .named("Patroni")
        .database(database)
        .statement_limit(None);
    let session = target.connect().await?;
    session.execute("SET synchronous_commit TO 'local'").await?;
    Ok(session)
}

/// Creates a database unless it is there.
pub(super) async fn create_database(session: &Session, name: &str) -> Result<(), SqlError> {
    // To be refused would leave an error in the server's log.
    let there = "SELECT FROM pg_catalog.pg_database WHERE datname = $1::text";
    if !session.query(there, &[&name]).await?.is_empty() {
        return Ok(());
    }
    let create = format!("CREATE DATABASE {}", quote_identifier(name));
    match session.execute(&create).await {
        Err(error) if error.code() == Some(DUPLICATE_DATABASE) => Ok(()),
        created => created,
    }
}
