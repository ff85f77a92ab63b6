//! Runs pgBackRest, at low priority. The program never outlives its caller: dropping a call kills it with all its children.

pub mod abilities;
mod left_out_note;
mod own_file;
pub(crate) mod selection;
mod unfinished_stanza;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, PipeReader};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use howdah_config::Backup;
use howdah_config::env::inherited;
use howdah_config::restore::Restore;
use howdah_core::cluster::Cluster;
use howdah_core::secret::Secret;
use howdah_postgres::Settings;
use howdah_postgres::process::binaries::{self, ChildKind, ToolError, ToolOutput};
use howdah_postgres::process::output::in_message;
use howdah_postgres::process::pidfile::PidFile;
use howdah_postgres::process::priority;
use howdah_postgres::wal::if_present;
use howdah_view::backups::inventory::{self, BackupInfo, InfoError, Inventory, Kind};
use howdah_view::backups::replica::{self, Files, Server};
use tokio::process::Command;

use crate::gate;
use crate::options::{self, Address, PROGRAM, WorkDirectory};

pub(crate) use left_out_note::LeftOutNote;
pub(crate) use own_file::OwnFile;

/// Why a call of pgBackRest failed.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// pgBackRest is not installed.
    #[error("this member has no {PROGRAM}, which backups need: install the package pgbackrest")]
    Missing,
    /// pgBackRest could not be started.
    #[error(transparent)]
    NotRun(#[from] ToolError),
    /// pgBackRest failed, with this message.
    #[error("{0}")]
    Failed(String),
    /// pgBackRest did not finish within this time.
    #[error("the repository does not answer within {} s", .0.as_secs())]
    Silent(Duration),
    /// pgBackRest's output is unreadable or reports a problem.
    #[error(transparent)]
    Info(#[from] InfoError),
}

/// The beginning of the message about a failure that pgBackRest has not explained.
const NO_REASON: &str = "pgbackrest ended with";

/// The timeout of commands that only read, such as `info`.
const READ_COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for creating or upgrading a stanza, archiving one file, or writing an annotation.
const WRITE_COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Writes pgBackRest's configuration file and the archiver's script, unless they already have the right contents.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn configure(backup: &Backup, data_dir: &Path) -> io::Result<()> {
    let work = WorkDirectory::of(data_dir);
    // The script is compiled in with the checkout's line ends, and no shell runs those of Windows.
    let script = gate::SCRIPT.1.replace('\r', "");
    place(&work.dir().join(gate::SCRIPT.0), &script)?;
    place_configuration(
        &work.configuration(),
        &options::configuration(backup, data_dir),
    )
}

/// Like [`place`], for a configuration. It adds the options that depend on the installed pgBackRest.
pub(crate) fn place_configuration(path: &Path, text: &str) -> io::Result<()> {
    let options = format!("\n{}", abilities::options()?);
    place(path, &text.replacen('\n', &options, 1))
}

/// Like [`configure`], for the cluster that this one is restored from.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn configure_source(restore: &Restore, data_dir: &Path) -> io::Result<()> {
    let text = options::source_configuration(restore, data_dir);
    place_configuration(&WorkDirectory::of(data_dir).source(), &text)
}

/// Creates a directory that only its owner can enter, with its parents.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    (fs::DirBuilder::new().recursive(true).mode(0o700)).create(path)
}

/// Atomically writes a file that only its owner can read, unless it already has these contents.
///
/// # Errors
/// Fails if the file or its directory cannot be written.
pub fn place(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|there| there == text) {
        return Ok(());
    }
    let dir = path.parent().unwrap_or(path);
    create_directory(dir)?;
    // Write a temporary file and rename it, because the archiver may read the file at any moment.
    let draft = path.with_extension("conf.new");
    howdah_support::durable::replace(path, &draft, 0o600, text.as_bytes())
}

/// Removes pgBackRest's configuration file, and so the secrets in it.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub fn forget(data_dir: &Path) -> io::Result<()> {
    let work = WorkDirectory::of(data_dir);
    if_present(fs::remove_file(work.dir().join(gate::SELECTION)))?;
    if_present(fs::remove_file(work.configuration())).map(drop)
}

/// Like [`forget`], for the cluster that this one was restored from.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub(crate) fn forget_source(data_dir: &Path) -> io::Result<()> {
    if_present(fs::remove_file(WorkDirectory::of(data_dir).source())).map(drop)
}

/// Lists what the repositories hold for this cluster.
///
/// # Errors
/// Fails if pgBackRest fails or times out, or its output is unusable.
pub async fn info(address: &Address) -> Result<Inventory, ProgramError> {
    let command = || {
        let mut command = info_command(address);
        command.arg("info");
        command
    };
    match stream(command(), inventory::read).await {
        // The reason may have been in the output, which is not kept.
        Err(ProgramError::Failed(reason)) if reason.starts_with(NO_REASON) => {
            run(command(), Some(READ_COMMAND_TIMEOUT)).await?;
            Err(ProgramError::Failed(reason))
        }
        read => Ok(read??),
    }
}

/// Lists a folder of a repository, in JSON.
pub async fn list(
    address: &Address,
    repository: u32,
    path: &str,
    options: &[&str],
) -> Result<String, ProgramError> {
    let command = list_command(address, repository, path, options);
    run(command, Some(READ_COMMAND_TIMEOUT)).await
}

/// Passes the list of a folder and of its `folders` subfolders to `read`, in JSON. It may be longer than what a program may print.
pub(crate) async fn list_tree<T: Send + 'static>(
    address: &Address,
    repository: u32,
    (path, folders): (&str, u32),
    read: impl FnOnce(PipeReader) -> T + Send + 'static,
) -> Result<T, ProgramError> {
    let command = list_command(address, repository, path, &["--recurse"]);
    // A bucket gets a request for each folder.
    let limit = READ_COMMAND_TIMEOUT + Duration::from_secs(folders.into());
    stream_within(limit, command, read).await
}

fn list_command(address: &Address, repository: u32, path: &str, options: &[&str]) -> Command {
    let mut command = info_command(address);
    command
        .args(options)
        .args([&format!("--repo={repository}"), "repo-ls", path]);
    command
}

/// Passes a file of a repository to `read`, decrypted.
pub async fn get<T: Send + 'static>(
    address: &Address,
    repository: u32,
    path: &str,
    read: impl FnOnce(PipeReader) -> T + Send + 'static,
) -> Result<T, ProgramError> {
    let mut command = command(address);
    command.args([&format!("--repo={repository}"), "repo-get", path]);
    stream(command, read).await
}

fn not_run(source: io::Error) -> ProgramError {
    let program = PROGRAM.to_owned();
    ToolError::Unstartable { program, source }.into()
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum StanzaChange {
    /// For a cluster that the repository does not know yet.
    Create,
    /// For a new major version. The repository keeps what it has, and stores new backups and WAL separately.
    Upgrade,
}

/// Makes the stanza in these repositories fit the running server. Fails if pgBackRest fails or times out.
pub(crate) async fn change_stanza(
    address: &Address,
    settings: &Settings,
    change: StanzaChange,
    repositories: BTreeSet<u32>,
) -> Result<(), ProgramError> {
    let attempt = async || {
        let niceness = priority::background();
        let mut command = selection::only(address, repositories.clone(), &niceness).await?;
        connect(&mut command, settings);
        command.arg(match change {
            StanzaChange::Create => "stanza-create",
            StanzaChange::Upgrade => "stanza-upgrade",
        });
        run(command, Some(WRITE_COMMAND_TIMEOUT)).await.map(drop)
    };
    let first = attempt().await;
    let mut has_removed = false;
    if let Err(ProgramError::Failed(_)) = first {
        for repository in &repositories {
            match unfinished_stanza::remove(address, *repository).await {
                Ok(is_removed) => has_removed |= is_removed,
                // The first failure is the one that tells users more.
                Err(error) => tracing::debug!("cannot remove an unfinished stanza: {error}"),
            }
        }
    }
    match has_removed {
        true => attempt().await,
        false => first,
    }
}

/// Stores one WAL file in the repositories that the archiver uses, whatever the gate's action is. Unlike PostgreSQL, this returns the reason for a failure.
///
/// # Errors
/// Fails if pgBackRest fails or times out.
pub async fn push(address: &Address, file: &Path) -> Result<(), ProgramError> {
    let (mut command, holds) = selection::as_archiver(address).await?;
    // The asynchronous mode takes only files that PostgreSQL has marked as ready.
    command
        .args(["--no-archive-async", "archive-push"])
        .arg(file);
    let pushing = async {
        let _lock = gate::lock(file).await;
        binaries::run(command).await
    };
    checked(within(Some(WRITE_COMMAND_TIMEOUT), pushing).await?)?;
    match holds {
        true => Err(ProgramError::Failed(
            "WAL waits for a repository that cannot be read or written".to_owned(),
        )),
        false => Ok(()),
    }
}

/// Restores a backup into the empty directory `dir`, with the options `recovery`. Tablespaces go to `spaces`, not to their original locations.
///
/// # Errors
/// Fails if pgBackRest cannot be run or the restore fails.
pub(crate) async fn restore_beside(
    address: &Address,
    made: &BackupInfo,
    dir: &Path,
    spaces: &Path,
    recovery: &[&str],
) -> Result<(), ProgramError> {
    abilities::check_can_read(address, made).await?;
    let mut command = command(address);
    choose(&mut command, made);
    command
        .arg(format!("--pg1-path={}", dir.display()))
        .arg(format!("--tablespace-map-all={}", spaces.display()))
        .args(recovery)
        .arg("restore");
    run(command, None).await.map(drop)
}

/// Adds an annotation to a backup, which all readers of the repository see.
///
/// # Errors
/// Fails if pgBackRest fails or times out. Releases before 2.41 have no annotations.
pub(crate) async fn annotate(
    address: &Address,
    made: &BackupInfo,
    name: &str,
    text: &str,
) -> Result<(), ProgramError> {
    let mut command = command(address);
    choose(&mut command, made);
    match name == inventory::CONFIGURATION_ANNOTATION {
        // The configuration may have passwords, and anybody can read a command line.
        true => command.env("PGBACKREST_ANNOTATION", format!("{name}={text}")),
        false => command.arg(format!("--annotation={name}={text}")),
    };
    command.arg("annotate");
    run(command, Some(WRITE_COMMAND_TIMEOUT)).await.map(drop)
}

/// A number of full backups to keep with which pgBackRest expires nothing.
pub(crate) const KEEP_ALL: u32 = 9_999_999;

/// Whether the user's own `PGBACKREST_*` variables decide which backups of this repository expire.
pub(crate) fn has_own_retention(repository: u32) -> bool {
    let retention = format!("repo{repository}-retention-full");
    given(&retention).is_some() || given(&format!("{retention}-type")).is_some()
}

/// Removes the backups `expired`. Then removes the WAL from before the last `kept` full backups, except for what older backups need themselves.
///
/// # Errors
/// Fails if pgBackRest cannot be run or fails.
pub(crate) async fn expire(
    address: &Address,
    repository: u32,
    expired: &[&BackupInfo],
    kept: u32,
) -> Result<(), ProgramError> {
    for made in expired.iter().map(Some).chain([None]) {
        let mut command = command(address);
        command
            .arg(format!("--repo={repository}"))
            .arg(format!("--repo{repository}-retention-full={KEEP_ALL}"));
        command.arg(match made {
            Some(made) => format!("--set={}", made.label),
            None => format!("--repo{repository}-retention-archive={kept}"),
        });
        command.arg("expire");
        run(command, None).await?;
    }
    Ok(())
}

/// The leader's server, as a replica reaches it.
#[derive(Debug, Clone, Copy)]
pub struct Primary<'a> {
    pub server: &'a Server,
    /// The key and certificates with which the replica and the leader authenticate each other.
    pub(crate) tls_files: &'a Files,
}

/// Makes a backup in one repository, and expires old ones there except for `kept` full backups and those that depend on them. `primary` is given if
/// this member is a replica that makes the backup for the leader. All members of `cluster` must be able to restore it.
///
/// # Errors
/// Fails if pgBackRest cannot be run or the backup fails.
pub async fn make(
    address: &Address,
    settings: &Settings,
    repository: u32,
    kind: Kind,
    kept: u32,
    primary: Option<Primary<'_>>,
    cluster: Option<&Cluster>,
) -> Result<(), ProgramError> {
    let mut command = command(address);
    if abilities::restores_blocks() {
        if !abilities::all_restore_blocks(cluster) && given("repo1-block").is_none() {
            command.env("PGBACKREST_REPO1_BLOCK", "n");
        }
    } else if kind != Kind::Full {
        // An older release would drop what it does not know from the files that it takes over, and report success.
        let inventory = info(address).await?;
        if let Some(base) = inventory
            .backups()
            .iter()
            .rfind(|it| it.repository == repository)
        {
            abilities::check_can_read(address, base).await?;
        }
    }
    connect(&mut command, settings);
    if let Some(primary) = primary {
        reach(&mut command, primary);
    }
    command
        .arg(format!("--repo={repository}"))
        .arg(format!("--type={}", kind.word()));
    if !has_own_retention(repository) {
        command.arg(format!("--repo{repository}-retention-full={kept}"));
    }
    command.arg("backup");
    run(command, None).await.map(drop)
}

/// Returns the start of a command line whose program is killed when `parent` dies, because a killed agent cannot end what it has started.
///
/// The kernel sends no signal for a parent that died before `setpriv` asked for one, so the shell checks the parent afterwards. The signal is
/// SIGKILL because a server that handles SIGTERM can miss one that arrives just before it waits for a connection.
fn ending_with(parent: u32) -> Command {
    let mut command = binaries::command("nice", ChildKind::Tool);
    command
        .args([
            "-n",
            &priority::background(),
            "setpriv",
            "--pdeathsig",
            "KILL",
        ])
        .args(["/bin/sh", "-c", r#"[ "$PPID" = "$0" ] && exec "$@""#])
        .arg(parent.to_string());
    command
}

/// Runs pgBackRest's TLS server for the replica that has the trusted certificate, until the server fails or the future is dropped.
pub async fn serve(
    address: &Address,
    settings: &Settings,
    (listen, port): (&str, u16),
    tls_files: &Files,
) -> ProgramError {
    let mut command = ending_with(std::process::id());
    let [configuration, _] = address.words();
    command
        .arg(PROGRAM)
        .arg(configuration)
        .args(["--log-level-console=off", "--log-level-stderr=warn"])
        .env("LC_ALL", "C")
        .kill_on_drop(true);
    let client = format!("{}={}", replica::COMMON_NAME, address.stanza());
    let options = [
        ("port", port.to_string()),
        ("ca-file", tls_files.trusted.display().to_string()),
        ("cert-file", tls_files.certificate.display().to_string()),
        ("key-file", tls_files.key.display().to_string()),
        ("auth", client),
    ];
    command.args(options.map(|(name, value)| format!("--tls-server-{name}={value}")));
    if given("tls-server-address").is_none() {
        command.arg(format!("--tls-server-address={listen}"));
    }
    identify(&mut command, settings);
    command.arg("server");
    match run(command, None).await {
        Ok(_) => ProgramError::Failed(format!("{PROGRAM}'s server has ended")),
        Err(error) => error,
    }
}

/// Whether a backup may have tablespaces, which are restored outside the data directory.
///
/// # Errors
/// Fails if pgBackRest fails or times out, or its output is unusable.
pub(crate) async fn has_tablespaces(
    address: &Address,
    made: &BackupInfo,
) -> Result<bool, ProgramError> {
    let mut command = info_command(address);
    choose(&mut command, made);
    command.arg("info");
    match stream(command, inventory::has_tablespaces).await {
        // Before 2.34, pgBackRest cannot tell.
        Err(ProgramError::Failed(why)) if why.contains("only valid for text output") => Ok(true),
        read => Ok(read??),
    }
}

/// Names the backup that a command is about.
fn choose(command: &mut Command, made: &BackupInfo) {
    command
        .arg(format!("--repo={}", made.repository))
        .arg(format!("--set={}", made.label));
}

/// The value that the user has given this option through a `PGBACKREST_*` variable.
pub fn given(option: &str) -> Option<std::ffi::OsString> {
    let name = format!("PGBACKREST_{}", option.replace('-', "_").to_uppercase());
    let mut variables = inherited(ChildKind::Tool).into_iter();
    variables.find_map(|(given, value)| (given == *name).then_some(value))
}

/// Shortens the I/O timeout of a command that should answer quickly, because pgBackRest keeps retrying a server that refuses, and only
/// then reports the refusal.
fn quick(mut command: Command) -> Command {
    if given("io-timeout").is_none() {
        command.arg("--io-timeout=15");
    }
    command
}

fn info_command(address: &Address) -> Command {
    let mut command = quick(command(address));
    command.arg("--output=json");
    command
}

fn command(address: &Address) -> Command {
    with_niceness(address, &priority::background())
}

fn with_niceness(address: &Address, niceness: &str) -> Command {
    let mut command = binaries::command("nice", ChildKind::Tool);
    command
        .args(["-n", niceness, PROGRAM])
        .args(address.words())
        .args(["--log-level-console=off", "--log-level-stderr=warn"])
        .env("LC_ALL", "C")
        .kill_on_drop(true);
    command
}

/// The port and the socket directory of the local server.
pub(crate) fn local_server(settings: &Settings) -> (u16, Option<PathBuf>) {
    let running = PidFile::read(&settings.data_dir);
    let port = running.as_ref().and_then(|file| file.port);
    let socket = running.and_then(|file| file.socket_dir);
    let socket = socket.map(|path| settings.data_dir.join(path));
    (port.unwrap_or(settings.port), socket)
}

/// Adds the options with which pgBackRest connects to the local server, always through the Unix socket.
fn connect(command: &mut Command, settings: &Settings) {
    let (port, socket) = local_server(settings);
    let user = settings.superuser.username.clone();
    let options = [
        ("pg1-port", Some(port.to_string())),
        (
            "pg1-socket-path",
            socket.map(|path| path.display().to_string()),
        ),
        ("pg1-user", user),
        ("pg1-database", Some(settings.database.clone())),
    ];
    for (name, value) in options {
        if let Some(value) = value.filter(|_| given(name).is_none()) {
            command.arg(format!("--{name}={value}"));
        }
    }
    identify(command, settings);
}

/// Adds the options with which pgBackRest on a replica reaches the leader's server.
fn reach(command: &mut Command, Primary { server, tls_files }: Primary<'_>) {
    let path = |path: &Path| Some(path.display().to_string());
    let options = [
        ("host", Some(server.host.clone())),
        ("host-type", Some("tls".to_owned())),
        ("host-port", Some(server.port.to_string())),
        ("host-config", path(&server.configuration)),
        ("host-ca-file", path(&tls_files.trusted)),
        ("host-cert-file", path(&tls_files.certificate)),
        ("host-key-file", path(&tls_files.key)),
        ("path", path(&server.data_dir)),
        ("port", Some(server.postgresql_port.to_string())),
        ("socket-path", server.socket_dir.as_deref().and_then(path)),
        ("user", server.user.clone()),
        ("database", Some(server.database.clone())),
    ];
    for (name, value) in options {
        if let Some(value) = value {
            command.arg(format!("--pg2-{name}={value}"));
        }
    }
    command.arg("--backup-standby=y");
}

/// Sets the password and the session options with which pgBackRest connects to PostgreSQL.
fn identify(command: &mut Command, settings: &Settings) {
    if let Some(password) = settings.superuser.password.as_ref().map(Secret::expose) {
        command.env("PGPASSWORD", password);
    }
    command.env("PGOPTIONS", settings.program_options(&[]));
}

async fn run(command: Command, limit: Option<Duration>) -> Result<String, ProgramError> {
    checked(within(limit, binaries::run(command)).await?)
}

/// Runs a command that only reads, and passes its output to `read` as it arrives.
async fn stream<T: Send + 'static>(
    command: Command,
    read: impl FnOnce(PipeReader) -> T + Send + 'static,
) -> Result<T, ProgramError> {
    stream_within(READ_COMMAND_TIMEOUT, command, read).await
}

async fn stream_within<T: Send + 'static>(
    limit: Duration,
    command: Command,
    read: impl FnOnce(PipeReader) -> T + Send + 'static,
) -> Result<T, ProgramError> {
    let (mut from, to) = io::pipe().map_err(not_run)?;
    let reading = tokio::task::spawn_blocking(move || {
        let read = read(from.try_clone()?);
        // A closed pipe would make the program fail, and hide what is wrong with its output.
        io::copy(&mut from, &mut io::sink()).map(|_| read)
    });
    checked(within(Some(limit), binaries::run_into(command, to.into())).await?)?;
    (reading.await.map_err(io::Error::from).and_then(|it| it)).map_err(not_run)
}

async fn within(
    limit: Option<Duration>,
    running: impl Future<Output = Result<ToolOutput, ToolError>>,
) -> Result<ToolOutput, ProgramError> {
    Ok(match limit {
        Some(limit) => tokio::time::timeout(limit, running)
            .await
            .map_err(|_| ProgramError::Silent(limit))?,
        None => running.await,
    }?)
}

/// The standard output of a call that has succeeded.
fn checked(output: ToolOutput) -> Result<String, ProgramError> {
    match output.status.code() {
        Some(0) => {
            // The agent offers waiting files beside the archiver, so either may find that the other was first.
            let is_repeat = |line: &str| {
                line.ends_with("with the same checksum")
                    || line.contains("valid in some recovery scenarios")
            };
            // A command gets the retention of its own repository only, and pgBackRest misses that of the others.
            let is_false = |line: &str| {
                line.contains("the repository may run out of space")
                    || line.contains("to retain full backups indefinitely")
            };
            for line in output
                .stderr
                .lines()
                .filter(|line| !line.is_empty() && !is_repeat(line) && !is_false(line))
            {
                // The first backup after every change of leader says so.
                if line.contains("a timeline switch has occurred")
                    || line.contains("this is normal after")
                {
                    tracing::info!(
                        "{PROGRAM}: {}",
                        line.trim_start_matches("WARN:").trim_start()
                    );
                } else {
                    tracing::warn!("{PROGRAM}: {line}");
                }
            }
            Ok(output.stdout)
        }
        // `nice` exits with 127 if the program does not exist.
        Some(127) => Err(ProgramError::Missing),
        // pgBackRest reports a fault in its options before it knows where to log.
        Some(_) if output.stderr.is_empty() && output.stdout.contains("ERROR: ") => {
            Err(ProgramError::Failed(error_summary(&output.stdout)))
        }
        Some(_) => Err(ProgramError::Failed(match error_summary(&output.stderr) {
            reason if reason.is_empty() => format!("{NO_REASON} {}", output.status),
            reason => reason,
        })),
        None => Err(ProgramError::Failed(format!(
            "{PROGRAM} was ended: {}",
            output.status
        ))),
    }
}

/// Extracts the error and its hints from pgBackRest's output, as one line.
fn error_summary(said: &str) -> String {
    // The reason why pgBackRest found no server is in a warning that precedes the error.
    let at = said.find("unable to check pg").unwrap_or_else(|| {
        let error = said.find("ERROR: ");
        error.map_or(0, |at| at + "ERROR: ".len())
    });
    let lines = said[at..].lines().map(str::trim);
    // The hints about a late segment are for those who have written the archive_command themselves.
    let is_useful =
        |line: &&str| !(line.starts_with("HINT:") && said.contains("was not archived before"));
    let text: Vec<&str> = lines
        .filter(|line| !line.is_empty())
        .filter(is_useful)
        .collect();
    // A refused request is followed by its headers and the whole response.
    let mut text = (text.join("; ")).replacen(
        "; *** ",
        &format!("{}*** ", howdah_support::causes::PRINTED),
        1,
    );
    if text.contains("'sftp' is not allowed") {
        text.push_str(
            ": that needs pgBackRest 2.46 or later, and this member has an older version",
        );
    }
    if text.contains("requires option: repo1-azure-key") {
        text.push_str(": the machine's identity on Azure needs pgBackRest 2.58 or later, and this member has an older version; set PATRONI_BACKUP_AZURE_KEY");
    }
    in_message(&text)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use howdah_config::{Config, FakeEnvironment};

    use super::*;

    #[test]
    fn the_configuration_is_for_nobody_else() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let variables = [
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_BACKUP_REPOSITORY", "/backups"),
        ];
        let loaded = Config::load(None, &FakeEnvironment::new(&variables)).unwrap();
        let backup = loaded.config.backup.unwrap();
        configure(&backup, &data_dir).unwrap();
        let path = dir.path().join("data.pgbackrest/pgbackrest.conf");
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        forget(&data_dir).unwrap();
        forget(&data_dir).unwrap();
        let left = fs::read_dir(dir.path().join("data.pgbackrest")).unwrap();
        assert!(left.map(|it| it.unwrap().file_name()).eq([gate::SCRIPT.0]));
    }

    #[tokio::test]
    async fn a_server_does_not_start_once_its_agent_is_gone() {
        let me = std::process::id();
        for (agent, printed) in [(me, "started $0\n"), (me + 1, "")] {
            let mut command = ending_with(agent);
            let output = command.args(["echo", "started $0"]).output().await;
            assert_eq!(output.unwrap().stdout, printed.as_bytes());
        }
    }

    #[test]
    fn a_failure_is_one_line() {
        let said = "2026-12-22 03:05:58.361 P00   WARN: slow\n2026-12-22 03:05:58.361 P00  ERROR: [056]: unable to find primary cluster - cannot proceed\n                    HINT: are all available clusters in recovery?\n";
        assert_eq!(
            error_summary(said),
            "[056]: unable to find primary cluster - cannot proceed; HINT: are all available clusters in recovery?"
        );
        let old = error_summary("ERROR: [032]: 'sftp' is not allowed for 'repo1-type' option\n");
        assert!(old.contains("option: that needs pgBackRest 2.46"), "{old}");
    }
}
