//! Creates a new cluster: runs initdb or a custom method, then creates the users it needs (spec/postgres-management.md §7.2 – §7.5).
//!
//! Each step is a function. The caller starts and stops the server between them and decides when the new cluster is complete. Until then the
//! directory carries our marker file, so that an interrupted bootstrap can be recognised and cleaned up.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::future::pending;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use howdah_config::env::inherited;
use howdah_config::value::{is_truthy, text};
use howdah_core::secret::Secret;
use howdah_core::types::PgVersion;
use postgres_protocol::password::{md5, scram_sha_256};
use serde_json::{Map, Value};
use tokio_postgres::Client;

use crate::client::{secrets_for_tool, service_for_tool};
use crate::directory::{self, DirectoryError, FillMethod, Removal};
use crate::files::conninfo::{Conninfo, Upstream};
use crate::files::options::{self, FORBIDDEN_INITDB, OptionProblem};
use crate::files::write::{FileError, ManagedFiles, place_bytes, write_member_passwords};
use crate::files::{introspect, locales};
use crate::process::binaries::{self, ChildKind, ToolError};
use crate::process::hooks::{self, HookError};
use crate::process::output::in_message;
use crate::sql::{SqlError, operating_system_user, quote_identifier, quote_literal};
use crate::{Credentials, Settings};

/// Why a bootstrap failed.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// An option of `bootstrap.initdb` cannot be used.
    #[error("bootstrap.initdb: {0}")]
    Option(#[from] OptionProblem),
    #[error("initdb of {} failed: {output}", data_dir.display())]
    Initdb {
        data_dir: PathBuf,
        /// initdb's standard error.
        output: String,
    },
    /// The custom method or the post_bootstrap command failed.
    #[error(transparent)]
    Hook(#[from] HookError),
    /// initdb could not be started.
    #[error(transparent)]
    NotRun(#[from] ToolError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A file could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// A statement that creates a user or grants it privileges failed.
    #[error("creating the user {user} failed: {source}")]
    User {
        user: String,
        source: tokio_postgres::Error,
    },
    /// A database could not be created, or not be given to its owner.
    #[error("creating the database {name} failed: {source}")]
    Database { name: String, source: SqlError },
    /// The directory has content that a bootstrap would destroy.
    #[error("{} is not empty; a new cluster needs an empty data directory", data_dir.display())]
    NotEmpty { data_dir: PathBuf },
}

/// Runs initdb on an empty directory (§7.2). `section` is `bootstrap.initdb`, and `words` are further arguments that are appended unchanged. What an
/// unfinished bootstrap or clone of ours left in the directory is removed first.
///
/// Unless the arguments say otherwise, data checksums are enabled (pg_rewind needs them). If the superuser has a password, TCP connections use
/// password authentication instead of `trust`.
///
/// # Errors
/// Fails if an option is not allowed, the directory is not usable, or initdb fails. The directory may then hold an unfinished cluster, so call
/// [`clean_up`].
pub async fn initdb(
    settings: &Settings,
    section: &Value,
    words: &[String],
) -> Result<(), BootstrapError> {
    let (mut arguments, problems) = options::parse("initdb", section, &FORBIDDEN_INITDB);
    let refused = words.iter().find_map(|word| options::refused_word(word));
    if let Some(problem) = problems.into_iter().chain(refused).next() {
        return Err(problem.into());
    }
    arguments.extend(words.iter().cloned());
    prepare(settings)?;
    directory::remove_lost_and_found(&settings.data_dir)?;
    // If the version cannot be determined, initdb itself will report the problem.
    let version = introspect::programs_version(settings).await.ok().flatten();
    let inputs = InitdbInputs {
        superuser: &settings.superuser,
        checksums: section.get("data-checksums").and_then(Value::as_bool),
        version: version.unwrap_or(PgVersion(u32::MAX)),
    };
    add_defaults(&mut arguments, &inputs);
    let mut command = settings.tool("initdb");
    // The locale of the new cluster comes from the environment.
    for name in ["LANG", "LC_ALL"] {
        command.env_remove(name);
    }
    command.envs(
        inherited(ChildKind::Tool)
            .into_iter()
            .filter(|(name, _)| name == "LANG" || name == "LC_ALL"),
    );
    command.args(&arguments);
    if let Some(user) = &settings.superuser.username {
        command.arg(format!("--username={user}"));
    }
    let mut password_file = None;
    if let Some(password) = &settings.superuser.password {
        let file = PasswordFile::create(settings, password.expose())?;
        command.arg(format!("--pwfile={}", file.0.display()));
        password_file = Some(file);
    }
    command.arg(&settings.data_dir);
    let initdb = binaries::run(command);
    let output = directory::fill(&settings.data_dir, FillMethod::Bootstrap, initdb).await;
    drop(password_file);
    let output = output?;
    tracing::info!(status = %output.status, "initdb");
    for line in in_message(&output.stdout)
        .lines()
        .filter(|it| !it.is_empty())
    {
        tracing::debug!("initdb: {line}");
    }
    if !output.status.success() {
        let mut said = in_message(&output.stderr);
        if said.contains("invalid locale") {
            said = format!(
                "{}; this system lacks the locale in LANG, LC_* or initdb's options. {}",
                said.trim_end(),
                locales::REMEDY
            );
        }
        return Err(BootstrapError::Initdb {
            data_dir: settings.data_dir.clone(),
            output: said,
        });
    }
    directory::mark_incomplete(&settings.data_dir, FillMethod::Bootstrap)?;
    Ok(())
}

/// Whether the configuration passes an authentication option to initdb.
#[must_use]
pub fn names_authentication(section: &Value, words: &[String]) -> bool {
    let (mut arguments, _) = options::parse("initdb", section, &FORBIDDEN_INITDB);
    arguments.extend(words.iter().cloned());
    mentions(&arguments, &INITDB_AUTH_OPTIONS)
}

/// initdb's authentication options.
const INITDB_AUTH_OPTIONS: [&str; 4] = ["auth", "auth-host", "auth-local", "A"];

fn mentions(arguments: &[String], names: &[&str]) -> bool {
    let name = |argument: &str| {
        let word = argument.trim_start_matches('-').split('=').next();
        names.contains(&word.unwrap_or_default())
    };
    arguments.iter().any(|argument| name(argument))
}

/// Switches a new cluster's Unix socket from `trust` to `peer` authentication. Root and the user that runs PostgreSQL may connect as other roles,
/// which they could achieve anyway. Other users may connect only as the role of their own name.
///
/// The `local` lines among `own` are moved before these, because the first matching line decides.
///
/// Does nothing if this process's user has no name, because PostgreSQL could not identify that user.
pub fn identify_local_users(
    settings: &Settings,
    version: PgVersion,
    own: &mut Vec<String>,
) -> Result<(), FileError> {
    let Some(user) = operating_system_user() else {
        return Ok(());
    };
    let files = ManagedFiles::of(settings);
    let read = |path: &Path| fs::read_to_string(path).map_err(FileError::wrap("read", path));
    let is_local = |line: &mut String| {
        howdah_config::hba::fields(line)
            .first()
            .is_some_and(|it| it == "local")
    };
    let first: String = own
        .extract_if(.., is_local)
        .map(|line| line + "\n")
        .collect();
    let mut access = identified(&read(&files.hba)?);
    access.insert_str(access.find("\n# TYPE").map_or(0, |at| at + 1), &first);
    let roles = [
        Some(&settings.superuser),
        Some(&settings.replication),
        settings.rewind.as_ref(),
    ];
    let roles = roles.into_iter().flatten();
    let roles = roles.filter_map(|role| role.username.as_deref());
    let names = read(&files.ident)? + &local_names(&user, &roles.collect::<Vec<_>>(), version);
    // Write the map before the file that refers to it.
    place_bytes(settings, &files.ident, names.as_bytes())?;
    place_bytes(settings, &files.hba, access.as_bytes())?;
    Ok(())
}

/// Rewrites the `local … trust` lines of initdb's pg_hba.conf to `peer` with a user name map.
fn identified(access: &str) -> String {
    let line = |line: &str| match line.trim_end().strip_suffix("trust") {
        Some(place) if line.starts_with("local") => format!("{place}peer map={LOCAL_USERS}\n"),
        _ => line.to_owned(),
    };
    access.split_inclusive('\n').map(line).collect()
}

const LOCAL_USERS: &str = "local_users";

/// The pg_ident.conf lines of the map [`LOCAL_USERS`]. Before PostgreSQL 16 a map has no keyword for all roles, so `roles` are listed.
fn local_names(user: &str, roles: &[&str], version: PgVersion) -> String {
    let roles: BTreeSet<String> = if version.at_least(16) {
        BTreeSet::from(["all".to_owned()])
    } else {
        roles.iter().map(|role| quote_identifier(role)).collect()
    };
    let users = BTreeSet::from([quote_identifier(user), quote_identifier("root")]);
    let mut lines = format!(
        "\n# On the Unix socket: whoever runs the server may be any of these, others the role of their own name.\n\
         {LOCAL_USERS} /^(.*)$ \\1\n"
    );
    for user in &users {
        for role in &roles {
            lines.push_str(&format!("{LOCAL_USERS} {user} {role}\n"));
        }
    }
    lines
}

/// The inputs that determine the default arguments for initdb.
struct InitdbInputs<'a> {
    superuser: &'a Credentials,
    /// `data-checksums: false` yields no argument, but still has to be honoured.
    checksums: Option<bool>,
    version: PgVersion,
}

fn add_defaults(arguments: &mut Vec<String>, inputs: &InitdbInputs<'_>) {
    const WITHOUT_CHECKSUMS: &str = "--no-data-checksums";
    let checksums = !mentions(arguments, &["data-checksums", "no-data-checksums", "k"]);
    let authentication =
        inputs.superuser.password.is_some() && !mentions(arguments, &INITDB_AUTH_OPTIONS);
    if checksums {
        let wanted = inputs.checksums != Some(false);
        let argument = if wanted {
            "--data-checksums"
        } else {
            WITHOUT_CHECKSUMS
        };
        arguments.push(argument.to_owned());
    }
    // Before PostgreSQL 18, checksums are off by default and this option does not exist.
    if !inputs.version.at_least(18) {
        arguments.retain(|argument| argument != WITHOUT_CHECKSUMS);
    }
    if authentication {
        arguments.extend([
            "--auth-local=trust".to_owned(),
            match inputs.version.at_least(10) {
                true => "--auth-host=scram-sha-256",
                false => "--auth-host=md5",
            }
            .to_owned(),
        ]);
    }
}

/// Makes sure that the data directory is empty, as initdb and pg_basebackup require. Only our own unfinished work is removed.
fn prepare(settings: &Settings) -> Result<(), BootstrapError> {
    directory::keep_if_served(&settings.data_dir)?;
    match directory::contents(&settings.data_dir)? {
        directory::Contents::Empty => Ok(directory::finish_clearing(&settings.data_dir)?),
        directory::Contents::Incomplete(_) => Ok(directory::remove(
            &settings.data_dir,
            Removal::OwnUnfinished,
        )?),
        directory::Contents::Cluster(_) | directory::Contents::Unrecognised => {
            Err(BootstrapError::NotEmpty {
                data_dir: settings.data_dir.clone(),
            })
        }
    }
}

/// The file that passes the superuser's password to initdb. It is removed on drop.
struct PasswordFile(PathBuf);

impl PasswordFile {
    fn create(settings: &Settings, password: &str) -> Result<Self, FileError> {
        let mut name = settings.pgpass.as_os_str().to_owned();
        name.push(format!(".initdb-{}", std::process::id()));
        let path = PathBuf::from(name);
        let _ = fs::remove_file(&path);
        let written = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            // initdb reads one line. The password is set once more when the server runs.
            .and_then(|mut file| file.write_all(password.replace(['\n', '\r'], " ").as_bytes()));
        let file = PasswordFile(path.clone());
        written.map_err(FileError::wrap("write", &path))?;
        Ok(file)
    }
}

impl Drop for PasswordFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Appends `bootstrap.pg_hba` to the file that initdb created (§7.2). Call it only if neither `parameters.hba_file` nor `postgresql.pg_hba` is set.
pub fn append_hba(settings: &Settings, lines: &[String]) -> Result<(), FileError> {
    if lines.is_empty() {
        return Ok(());
    }
    let path = ManagedFiles::of(settings).hba;
    let mut text = fs::read_to_string(&path).map_err(FileError::wrap("read", &path))?;
    text.push('\n');
    for line in lines {
        text.push_str(line);
        text.push('\n');
    }
    place_bytes(settings, &path, text.as_bytes()).map(|_| ())
}

/// The keys of a custom method's section that the agent handles itself and does not pass on as they are.
const RESERVED_METHOD_KEYS: [&str; 6] = [
    "command",
    "no_params",
    "keep_existing_recovery_conf",
    "recovery_conf",
    "scope",
    "datadir",
];

/// The arguments that are appended to the command of a custom bootstrap method (§7.3).
#[must_use]
pub(crate) fn custom_arguments(
    section: &Map<String, Value>,
    scope: &str,
    settings: &Settings,
) -> Vec<String> {
    let mut arguments = Vec::new();
    if !section.get("no_params").is_some_and(is_truthy) {
        arguments.push(format!("--scope={scope}"));
        arguments.push(format!("--datadir={}", settings.data_dir.display()));
    }
    let own = section
        .iter()
        .filter(|(key, _)| !RESERVED_METHOD_KEYS.contains(&key.as_str()));
    arguments.extend(own.map(|(key, value)| format!("--{key}={}", text(value))));
    arguments
}

/// Runs the custom bootstrap method of this name (§7.3). It does not fall back to initdb.
///
/// # Errors
/// Fails if the data directory is not empty or not usable, or if the command fails.
pub async fn custom(
    settings: &Settings,
    method: &str,
    section: &Map<String, Value>,
    scope: &str,
) -> Result<(), BootstrapError> {
    prepare(settings)?;
    let command = section
        .get("command")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let arguments = custom_arguments(section, scope, settings);
    let setting = format!("bootstrap.{method}.command");
    let program = hooks::run(&setting, command, &arguments, &[], None, pending());
    directory::fill(&settings.data_dir, FillMethod::Bootstrap, program).await?;
    directory::mark_incomplete(&settings.data_dir, FillMethod::Bootstrap)?;
    Ok(())
}

/// Creates or alters the configured users: the superuser, the replication user, and the rewind user with its grants (§7.4). `client` is an
/// administrative connection to the new primary.
///
/// # Errors
/// Returns the error of the first statement that failed.
pub async fn create_users(
    client: &Client,
    settings: &Settings,
    version: PgVersion,
) -> Result<(), BootstrapError> {
    create_superuser(client, settings).await?;
    create_replication_users(client, settings, version).await
}

/// Sets up the superuser with its password. This comes before the post_bootstrap command, which connects as the superuser.
pub async fn create_superuser(client: &Client, settings: &Settings) -> Result<(), BootstrapError> {
    let superuser = &settings.superuser;
    match (&superuser.username, &superuser.password) {
        (Some(user), Some(_)) => create_user(client, user, superuser, "SUPERUSER").await,
        _ => Ok(()),
    }
}

/// Creates the replication and rewind users. This comes after the post_bootstrap command.
///
/// # Errors
/// Returns the error of the first statement that failed.
pub async fn create_replication_users(
    client: &Client,
    settings: &Settings,
    version: PgVersion,
) -> Result<(), BootstrapError> {
    if let Some(user) = &settings.replication.username {
        create_user(client, user, &settings.replication, "REPLICATION").await?;
    }
    let rewind = settings.rewind_credentials(version);
    if *rewind != settings.superuser
        && let Some(user) = &rewind.username
    {
        create_user(client, user, rewind, "").await?;
        let grants = grants_for_rewind(user);
        client
            .batch_execute(&grants)
            .await
            .map_err(|source| BootstrapError::User {
                user: user.clone(),
                source,
            })?;
    }
    Ok(())
}

/// Settings that keep a statement with a password out of the server's log and statistics. They also hide an error's context, which would show it too.
const NO_LOGGING_SETTINGS: [(&str, &str); 11] = [
    ("log_statement", "none"),
    ("log_min_duration_statement", "-1"),
    ("log_min_duration_sample", "-1"),
    ("log_transaction_sample_rate", "0"),
    ("log_min_error_statement", "panic"),
    ("log_error_verbosity", "terse"),
    ("auto_explain.log_min_duration", "-1"),
    ("pg_stat_statements.track", "none"),
    ("pg_stat_statements.track_utility", "off"),
    ("pgaudit.log", "none"),
    ("pgaudit.log_statement", "off"),
];

/// A statement that applies [`NO_LOGGING_SETTINGS`] to the session, so that the server does not log or track later statements.
pub fn suppress_logging() -> String {
    let wanted = NO_LOGGING_SETTINGS.map(|(name, value)| format!("('{name}', '{value}')"));
    // Skip settings that this release does not have. An extension's settings can be set before the extension is loaded.
    format!(
        "SELECT pg_catalog.set_config(wanted.name, wanted.value, false) FROM (VALUES {}) AS wanted (name, value) \
         WHERE wanted.name LIKE '%.%' OR wanted.name IN (SELECT name FROM pg_catalog.pg_settings)",
        wanted.join(", ")
    )
}

/// A statement that undoes [`suppress_logging`].
fn restore_logging() -> String {
    let names = NO_LOGGING_SETTINGS.map(|(name, _)| format!("'{name}'"));
    format!(
        "SELECT pg_catalog.set_config(name, reset_val, false) FROM pg_catalog.pg_settings WHERE name IN ({})",
        names.join(", ")
    )
}

async fn create_user(
    client: &Client,
    user: &str,
    credentials: &Credentials,
    attributes: &str,
) -> Result<(), BootstrapError> {
    let password = credentials.password.as_ref().map(Secret::expose);
    let created = create_role(client, user, password, attributes).await;
    created.map_err(|source| BootstrapError::User {
        user: user.to_owned(),
        source,
    })
}

/// Creates a role, or alters it if it exists. The password is hashed here as the server would hash it, so that the clear text appears in nothing that
/// the server records.
pub(crate) async fn create_role(
    client: &Client,
    user: &str,
    password: Option<&str>,
    attributes: &str,
) -> Result<(), tokio_postgres::Error> {
    let Some(password) = password else {
        return write_role(client, user, None, attributes).await;
    };
    let encrypted = encrypted(client, user, password).await?;
    let written = write_role(client, user, Some(&encrypted), attributes).await;
    match written {
        // An extension that checks password quality may insist on the clear text.
        Err(error) if error.as_db_error().is_some() => {
            let again = write_role(client, user, Some(password), attributes).await;
            again.map_err(|_| error)
        }
        written => written,
    }
}

async fn write_role(
    client: &Client,
    user: &str,
    password: Option<&str>,
    attributes: &str,
) -> Result<(), tokio_postgres::Error> {
    // Send these as separate messages, because the server decides what to log of a message before it runs its first statement.
    client.batch_execute(&suppress_logging()).await?;
    let written = client
        .batch_execute(&user_statement(user, password, attributes))
        .await;
    // Restore the settings even after a failure, because the connection is used for other things.
    client.batch_execute(&restore_logging()).await?;
    written
}

/// Hashes a password according to the server's `password_encryption`.
pub(crate) async fn encrypted(
    client: &Client,
    user: &str,
    password: &str,
) -> Result<String, tokio_postgres::Error> {
    let row = client
        .query_one(
            "SELECT pg_catalog.current_setting('password_encryption')",
            &[],
        )
        .await?;
    Ok(match row.try_get(0)? {
        "scram-sha-256" => scram_sha_256(password.as_bytes()),
        // Before PostgreSQL 10, the value for md5 is "on".
        _ => md5(password.as_bytes(), user),
    })
}

/// A statement that creates the user, or changes an existing one. It does not wait for standbys, which do not exist yet.
#[must_use]
pub(crate) fn user_statement(user: &str, password: Option<&str>, attributes: &str) -> String {
    let password = password.map_or_else(String::new, |password| {
        format!(" PASSWORD {}", quote_literal(password))
    });
    let space = if attributes.is_empty() { "" } else { " " };
    let attributes = format!("{attributes}{space}LOGIN{password}");
    let name = quote_identifier(user);
    let literal = quote_literal(user);
    let body = format!(
        "\nBEGIN\n    SET LOCAL synchronous_commit = 'local';\n    \
         PERFORM 1 FROM pg_catalog.pg_authid WHERE rolname = {literal};\n    \
         IF FOUND THEN\n        ALTER ROLE {name} WITH {attributes};\n    \
         ELSE\n        CREATE ROLE {name} WITH {attributes};\n    END IF;\nEND;\n"
    );
    let tag = dollar_tag(&body);
    format!("DO {tag}{body}{tag}")
}

/// The grants that let a non-superuser call the functions that pg_rewind uses (PostgreSQL 11 and later).
#[must_use]
pub(crate) fn grants_for_rewind(user: &str) -> String {
    let user = quote_identifier(user);
    let functions = [
        "pg_ls_dir(text, boolean, boolean)",
        "pg_stat_file(text, boolean)",
        "pg_read_binary_file(text)",
        "pg_read_binary_file(text, bigint, bigint, boolean)",
    ];
    let mut statements = "SET synchronous_commit TO 'local';".to_owned();
    for function in functions {
        statements.push_str(&format!(
            "GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {user};"
        ));
    }
    statements.push_str("RESET synchronous_commit;");
    statements
}

/// A dollar quote that does not occur in the text.
fn dollar_tag(text: &str) -> String {
    let mut number = 0_u32;
    loop {
        let tag = format!("$h{number}$");
        if !text.contains(&tag) {
            return tag;
        }
        number += 1;
    }
}

/// Runs `post_bootstrap` with the connection string of the new cluster as its last argument (§7.4).
///
/// # Errors
/// The command failed, or the password file could not be written. The bootstrap has then failed too.
pub async fn post_bootstrap(
    settings: &Settings,
    command: &str,
    version: PgVersion,
) -> Result<(), BootstrapError> {
    let local = Upstream::local(&settings.local_host(), settings.port);
    let conninfo = Conninfo::new(&local, &settings.superuser, &settings.database, version);
    let mut environment = vec![(
        "PGOPTIONS",
        "-c synchronous_commit=local -c statement_timeout=0".to_owned(),
    )];
    if let Some(password) = &settings.superuser.password {
        let user = settings.superuser.username.as_deref().unwrap_or_default();
        write_member_passwords(
            settings,
            &crate::files::render::pgpass(&local.host, &local.port, user, password.expose()),
        )?;
        environment.extend(secrets_for_tool(&settings.pgpass, &settings.superuser));
    } else {
        environment.extend(service_for_tool(&settings.pgpass, &settings.superuser));
    }
    hooks::run(
        "bootstrap.post_bootstrap",
        command,
        &[conninfo.for_command_line().to_string()],
        &environment,
        None,
        pending(),
    )
    .await?;
    Ok(())
}

/// What became of the directory of a failed bootstrap.
#[derive(Debug)]
pub enum CleanUp {
    Nothing,
    /// The directory was renamed to this path and is kept for inspection.
    Moved(PathBuf),
    /// The directory could not be renamed (a mount point) and carried our marker, so it was removed.
    Removed,
    /// The directory could not be renamed and does not carry our marker, so it was left alone.
    LeftAlone,
}

/// Cleans up after a failed bootstrap (§7.5) by renaming the stopped server's directory to `.failed`. That replaces an older `.failed`. A directory
/// that cannot be renamed is removed if it carries our marker.
///
/// # Errors
/// The directory could not be read, or could be neither renamed nor removed.
pub(crate) fn clean_up(settings: &Settings) -> Result<CleanUp, BootstrapError> {
    let data_dir = &settings.data_dir;
    match directory::contents(data_dir)? {
        directory::Contents::Empty => Ok(CleanUp::Nothing),
        contents => match directory::move_aside(data_dir) {
            Ok(path) => Ok(CleanUp::Moved(path)),
            Err(error) if matches!(contents, directory::Contents::Incomplete(_)) => {
                tracing::warn!(%error, "the failed data directory cannot be kept; removing it");
                directory::remove(data_dir, Removal::OwnUnfinished)?;
                Ok(CleanUp::Removed)
            }
            Err(error) => {
                tracing::error!(%error, "the failed data directory cannot be moved; move or remove it by hand");
                Ok(CleanUp::LeftAlone)
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::write::tests::settings_in;
    use serde_json::json;
    use std::time::Duration;

    #[test]
    fn users_are_created_or_changed_by_one_quoted_statement() {
        assert_eq!(
            user_statement("re\"p", Some("it's \\ $h0$"), "REPLICATION"),
            "DO $h1$\nBEGIN\n    SET LOCAL synchronous_commit = 'local';\n    \
             PERFORM 1 FROM pg_catalog.pg_authid WHERE rolname = 're\"p';\n    \
             IF FOUND THEN\n        ALTER ROLE \"re\"\"p\" WITH REPLICATION LOGIN PASSWORD  E'it''s \\\\ $h0$';\n    \
             ELSE\n        CREATE ROLE \"re\"\"p\" WITH REPLICATION LOGIN PASSWORD  E'it''s \\\\ $h0$';\n    END IF;\nEND;\n$h1$"
        );
        assert!(user_statement("r", None, "").contains("CREATE ROLE \"r\" WITH LOGIN;"));
    }

    #[test]
    fn our_defaults_yield_to_the_configuration() {
        let with_password = Credentials {
            password: Some("x".into()),
            ..Credentials::default()
        };
        let made = |given: &[&str], superuser: &Credentials, checksums, major: u32| {
            let mut arguments: Vec<String> = given.iter().map(ToString::to_string).collect();
            let version = PgVersion(major * 10_000);
            let inputs = InitdbInputs {
                superuser,
                checksums,
                version,
            };
            add_defaults(&mut arguments, &inputs);
            arguments.join(" ")
        };
        let after = |given: &[&str], superuser: &Credentials| made(given, superuser, None, 18);
        assert_eq!(
            after(&[], &with_password),
            "--data-checksums --auth-local=trust --auth-host=scram-sha-256"
        );
        assert_eq!(
            after(&["--auth=md5", "--no-data-checksums"], &with_password),
            "--auth=md5 --no-data-checksums"
        );
        assert_eq!(
            after(&["--data-checksums"], &Credentials::default()),
            "--data-checksums"
        );
        assert_eq!(
            made(&[], &with_password, None, 9),
            "--data-checksums --auth-local=trust --auth-host=md5"
        );
        let nobody = Credentials::default();
        assert_eq!(made(&[], &nobody, Some(false), 18), "--no-data-checksums");
        assert_eq!(made(&[], &nobody, Some(false), 17), "");
        assert_eq!(made(&["--no-data-checksums"], &nobody, None, 17), "");
    }

    #[test]
    fn on_the_socket_everybody_is_who_they_are() {
        let access = "# local is \"trust\"\nlocal   all             all                                     trust\n\
                      host    all             all             127.0.0.1/32            scram-sha-256\nlocal   replication     all   trust\n";
        assert_eq!(
            identified(access),
            "# local is \"trust\"\nlocal   all             all                                     peer map=local_users\n\
             host    all             all             127.0.0.1/32            scram-sha-256\nlocal   replication     all   peer map=local_users\n"
        );
        let names = |version| {
            let text = local_names("me", &["admin", "re\"p"], PgVersion(version));
            let lines = text.lines().filter(|line| line.starts_with("local_users"));
            lines
                .map(|line| line.replace("local_users ", ""))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            names(160_000),
            ["/^(.*)$ \\1", "\"me\" all", "\"root\" all"]
        );
        assert_eq!(
            names(150_000),
            [
                "/^(.*)$ \\1",
                "\"me\" \"admin\"",
                "\"me\" \"re\"\"p\"",
                "\"root\" \"admin\"",
                "\"root\" \"re\"\"p\"",
            ]
        );
    }

    #[test]
    fn a_custom_method_gets_its_own_keys() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let section = json!({"command": "x", "source": "s3", "deep": true, "scope": "no", "recovery_conf": {"a": "b"}});
        let section = section.as_object().unwrap();
        let text = custom_arguments(section, "demo", &settings).join(" ");
        assert_eq!(
            text.replace(&root.path().display().to_string(), ""),
            "--scope=demo --datadir=/data --source=s3 --deep=True"
        );
        let section = json!({"no_params": 1, "k": 2});
        assert_eq!(
            custom_arguments(section.as_object().unwrap(), "demo", &settings),
            ["--k=2"]
        );
    }

    #[tokio::test]
    async fn a_directory_with_content_is_never_initialised() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        fs::write(settings.data_dir.join("precious"), "").unwrap();
        let refused = initdb(&settings, &Value::Null, &[]).await;
        assert!(
            matches!(refused, Err(BootstrapError::NotEmpty { .. })),
            "{refused:?}"
        );
        for (section, word) in [(json!([{"pgdata": "/x"}]), "-k"), (Value::Null, "-D/x")] {
            let refused = initdb(&settings, &section, &[word.to_owned()]).await;
            assert!(
                matches!(refused, Err(BootstrapError::Option(_))),
                "{refused:?}"
            );
        }
        assert!(settings.data_dir.join("precious").exists());
    }

    #[tokio::test]
    async fn a_failed_custom_method_is_kept_for_inspection() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        let section = json!({"command": "/bin/sh -c 'touch ${1#--datadir=}/part; exit 1'"});
        let result = custom(&settings, "restore", section.as_object().unwrap(), "demo").await;
        assert!(matches!(result, Err(BootstrapError::Hook(_))), "{result:?}");
        let CleanUp::Moved(path) = clean_up(&settings).unwrap() else {
            panic!("not moved")
        };
        assert!(path.join("part").exists());
        assert!(matches!(clean_up(&settings).unwrap(), CleanUp::Nothing));
    }

    /// Cancelling a job drops its future, so [`clean_up`] is not called.
    #[tokio::test]
    async fn a_bootstrap_that_is_dropped_leaves_its_mark() {
        let root = tempfile::tempdir().unwrap();
        let mut settings = settings_in(root.path());
        let begun = root.path().join("begun");
        // The files by which a cluster is recognised exist long before initdb has finished.
        let script = format!(
            "#!/bin/sh\nmkdir -p {0}/global\necho 15 >{0}/PG_VERSION\ntouch {0}/global/pg_control {1}\nsleep 600\n",
            settings.data_dir.display(),
            begun.display()
        );
        let program = root.path().join("initdb");
        fs::write(&program, script).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&program, mode).unwrap();
        settings.bin_dir = Some(root.path().to_owned());
        let section = json!({"command": program.display().to_string()});
        let section = section.as_object().unwrap();
        for is_custom in [false, true] {
            let bootstrap = async {
                match is_custom {
                    false => initdb(&settings, &Value::Null, &[]).await,
                    true => custom(&settings, "restore", section, "demo").await,
                }
            };
            let has_begun = async {
                while !begun.exists() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::select! {
                ended = bootstrap => panic!("{ended:?}"),
                begun = tokio::time::timeout(Duration::from_secs(20), has_begun) => begun.unwrap(),
            }
            assert_eq!(
                directory::contents(&settings.data_dir).unwrap(),
                directory::Contents::Incomplete(FillMethod::Bootstrap)
            );
            fs::remove_file(&begun).unwrap();
        }
    }
}
