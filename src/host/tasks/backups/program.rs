//! Runs pgBackRest, at low priority. The program never outlives its caller: dropping a call kills it with all its children.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::process::Command;

use super::gaps::{self, Segments};
use crate::backup::inventory::{self, BackupInfo, InfoError, Inventory, Kind, Part};
use crate::backup::options::{self, Address, Archive, PROGRAM, WorkDirectory};
use crate::backup::replica::{self, Files, Server};
use crate::backup::timelines::{self, Epoch, NewestSegment, Tree};
use crate::clock;
use crate::cluster::Unarchived;
use crate::config::env::inherited;
use crate::config::restore::Restore;
use crate::config::{Backup, Secret};
use crate::postgres::Settings;
use crate::postgres::comparison::parse_history;
use crate::postgres::process::binaries::{self, ChildKind, ToolError};
use crate::postgres::process::output::in_message;
use crate::postgres::process::pidfile::PidFile;
use crate::postgres::wal::if_present;
use crate::types::{SystemId, Timeline, WallTime};

use super::histories::{self, Histories};

/// Why a call of pgBackRest failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::host) enum ProgramError {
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

/// The timeout of commands that only read, such as `info`.
const READ_COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for creating or upgrading a stanza, archiving one file, or writing an annotation.
const WRITE_COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Writes pgBackRest's configuration file, unless it already has the right contents.
///
/// # Errors
/// Fails if the file cannot be written.
pub(in crate::host) fn configure(
    backup: &Backup,
    data_dir: &Path,
    archive: Archive,
) -> io::Result<()> {
    let text = options::configuration(backup, data_dir, archive);
    place(&WorkDirectory::of(data_dir).configuration(), &text)
}

/// Like [`configure`], for the cluster that this one is restored from.
///
/// # Errors
/// Fails if the file cannot be written.
pub(in crate::host) fn configure_source(restore: &Restore, data_dir: &Path) -> io::Result<()> {
    let text = options::source_configuration(restore, data_dir);
    place(&WorkDirectory::of(data_dir).source(), &text)
}

/// Creates a directory that only its owner can enter, with its parents.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    (fs::DirBuilder::new().recursive(true).mode(0o700)).create(path)
}

/// Atomically writes a file that only its owner can read, unless it already has these contents.
///
/// # Errors
/// Fails if the file or its directory cannot be written.
pub(super) fn place(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|there| there == text) {
        return Ok(());
    }
    let dir = path.parent().unwrap_or(path);
    create_directory(dir)?;
    // Write a temporary file and rename it, because the archiver may read the file at any moment.
    let draft = path.with_extension("conf.new");
    crate::support::durable::replace(path, &draft, 0o600, text.as_bytes())
}

/// Removes pgBackRest's configuration file, and so the secrets in it.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub(in crate::host) fn forget(data_dir: &Path) -> io::Result<()> {
    if_present(fs::remove_file(WorkDirectory::of(data_dir).configuration())).map(drop)
}

/// Like [`forget`], for the cluster that this one was restored from.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub(in crate::host) fn forget_source(data_dir: &Path) -> io::Result<()> {
    if_present(fs::remove_file(WorkDirectory::of(data_dir).source())).map(drop)
}

/// Lists what the repositories hold for this cluster.
///
/// # Errors
/// Fails if pgBackRest fails or times out, or its output is unusable.
pub(in crate::host) async fn info(address: &Address) -> Result<Inventory, ProgramError> {
    let mut command = info_command(address);
    command.arg("info");
    Ok(inventory::read(
        &run(command, Some(READ_COMMAND_TIMEOUT)).await?,
    )?)
}

/// Like [`info`], but also reads the epochs of the cluster's history that lead to those backups, and their gaps. `primary` is the running
/// cluster, with what it has published about its archiving.
///
/// # Errors
/// Fails if [`info`] does, or if a history cannot be read and no usable repository is left.
pub(in crate::host) async fn survey(
    address: &Address,
    known: &mut Histories,
    primary: Option<(&SystemId, &Unarchived)>,
) -> Result<Inventory, ProgramError> {
    let mut inventory = info(address).await?;
    let mut failure = None;
    for repository in &mut inventory.repositories {
        let present = repository.parts.len().saturating_sub(1);
        for (at, part) in repository.parts.iter_mut().enumerate() {
            let unarchived =
                primary.filter(|(owner, _)| at == present && part.owner.as_ref() == Some(owner));
            let Some(id) = &part.archive.clone() else {
                continue;
            };
            let archive = WalArchive::new(address, repository.number, id);
            if let Err(error) = archive.read(part, known, unarchived.map(|it| it.1)).await {
                repository.trouble = Some(error.to_string());
                failure = Some(error);
            }
        }
    }
    // Another repository may still have everything.
    match failure {
        Some(failure) if inventory.failure().is_some() => Err(failure),
        _ => Ok(inventory),
    }
}

/// The archive of one major version in one repository. Every method fails if the archive cannot be listed or read.
pub(super) struct WalArchive<'a> {
    address: &'a Address,
    repository: u32,
    id: &'a str,
}

impl<'a> WalArchive<'a> {
    pub(super) fn new(address: &'a Address, repository: u32, id: &'a str) -> Self {
        WalArchive {
            address,
            repository,
            id,
        }
    }

    /// Fills in the epochs and the segments of a part.
    async fn read(
        &self,
        part: &mut Part,
        known: &mut Histories,
        unarchived: Option<&Unarchived>,
    ) -> Result<(), ProgramError> {
        let tree = self.tree().await?;
        let mut epochs = self.epochs(&tree, known).await?;
        let (key, began) = ((self.repository, self.id), clock::now());
        let listing = match known.listing(key, began) {
            Some(listing) => listing,
            None => {
                let listing = histories::Listing {
                    segments: self.segments(&tree).await?.into(),
                    unarchived: unarchived.cloned(),
                };
                known.put_listing(key, &listing, began..clock::now());
                listing
            }
        };
        let mut unarchived = listing.unarchived.as_ref();
        for epoch in epochs.iter_mut().rev() {
            epoch.gaps = gaps::find(part, epoch, &listing.segments, unarchived.take());
        }
        (part.epochs, part.segments) = (epochs, listing.segments);
        Ok(())
    }

    /// Lists the segments. A large archive is listed folder by folder, because it can have more names than a program may print.
    async fn segments(&self, tree: &Tree) -> Result<Segments, ProgramError> {
        const AT_ONCE: usize = 4;
        /// A folder has at most 4096 segments.
        const SMALL_ARCHIVE_FOLDERS: usize = 24;

        let (folders, options) = match tree.folders().count() <= SMALL_ARCHIVE_FOLDERS {
            true => (vec![None], &["--recurse"][..]),
            false => (tree.folders().map(Some).collect(), &[][..]),
        };
        let mut segments = Segments::new();
        for folders in folders.chunks(AT_ONCE) {
            for listed in try_join_all(folders.iter().map(|it| self.list(*it, options))).await? {
                segments.extend(timelines::whole_segments(&listed).map_err(unreadable)?);
            }
        }
        Ok(segments)
    }

    async fn epochs(&self, tree: &Tree, known: &mut Histories) -> Result<Vec<Epoch>, ProgramError> {
        let mut epochs = Vec::new();
        let mut next = tree.newest();
        while let Some(timeline) = next {
            let until = epochs.last().and_then(Epoch::end_of_previous);
            let epoch = self.epoch(timeline, tree, until, known).await?;
            next = tree.previous(&epoch);
            epochs.push(epoch);
        }
        epochs.reverse();
        Ok(epochs)
    }

    /// Reads the epoch of the cluster's history that ends with this timeline.
    pub(super) async fn history(&self, timeline: Timeline) -> Result<Epoch, ProgramError> {
        let (tree, mut known) = (self.tree().await?, Histories::default());
        self.epoch(timeline, &tree, None, &mut known).await
    }

    async fn tree(&self) -> Result<Tree, ProgramError> {
        Ok(Tree::read(&self.list(None, &[]).await?).map_err(unreadable)?)
    }

    async fn epoch(
        &self,
        timeline: Timeline,
        tree: &Tree,
        until: Option<WallTime>,
        known: &mut Histories,
    ) -> Result<Epoch, ProgramError> {
        let file = (self.repository, self.id, timeline);
        let came = tree.history_archived_at(timeline);
        let ancestors = match (tree.history(timeline), known.get(file, came, clock::now())) {
            (Some(_), Some(ancestors)) => ancestors,
            (Some(name), None) => {
                let reading = self.ask(command(self.address), "repo-get", Some(&name));
                let ancestors = parse_history(&reading.await?).map_err(unreadable)?;
                known.put(file, came, clock::now(), &ancestors);
                ancestors
            }
            (None, _) => Vec::new(),
        };
        Ok(tree.epoch(timeline, ancestors, until))
    }

    /// The newest WAL of an epoch, or `None` if the archive has none.
    pub(super) async fn newest(&self, of: &Epoch) -> Result<Option<NewestSegment>, ProgramError> {
        let Some(folder) = &of.newest else {
            return Ok(None);
        };
        Ok(NewestSegment::read(&self.list(Some(folder), &[]).await?).map_err(unreadable)?)
    }

    async fn list(&self, folder: Option<&str>, options: &[&str]) -> Result<String, ProgramError> {
        let mut command = info_command(self.address);
        command.args(options);
        self.ask(command, "repo-ls", folder).await
    }

    /// Runs `action` on an entry of the archive, or on the archive itself.
    async fn ask(
        &self,
        mut command: Command,
        action: &str,
        entry: Option<&str>,
    ) -> Result<String, ProgramError> {
        let entry = entry.map(|name| format!("/{name}")).unwrap_or_default();
        let path = format!("archive/{}/{}{entry}", self.address.stanza(), self.id);
        command.args([&format!("--repo={}", self.repository), action, &path]);
        run(command, Some(READ_COMMAND_TIMEOUT)).await
    }
}

fn unreadable(error: impl std::fmt::Display) -> InfoError {
    InfoError::Unreadable(error.to_string())
}

#[derive(Debug, Clone, Copy)]
pub(super) enum StanzaChange {
    /// For a cluster that the repository does not know yet.
    Create,
    /// For a new major version. The repository keeps what it has, and stores new backups and WAL separately.
    Upgrade,
}

/// Makes the stanza fit the running server. Fails if pgBackRest fails or times out.
pub(super) async fn change_stanza(
    address: &Address,
    settings: &Settings,
    change: StanzaChange,
) -> Result<(), ProgramError> {
    let mut command = command(address);
    connect(&mut command, settings);
    command.arg(match change {
        StanzaChange::Create => "stanza-create",
        StanzaChange::Upgrade => "stanza-upgrade",
    });
    run(command, Some(WRITE_COMMAND_TIMEOUT)).await.map(drop)
}

/// Archives one WAL file as PostgreSQL would. Unlike PostgreSQL, this returns the reason for a failure.
///
/// # Errors
/// Fails if pgBackRest fails or times out.
pub(in crate::host) async fn push(
    address: &Address,
    settings: &Settings,
    name: &str,
) -> Result<(), ProgramError> {
    let mut command = command(address);
    command.arg("archive-push");
    command.arg(crate::postgres::wal::directory_of(&settings.data_dir).join(name));
    run(command, Some(WRITE_COMMAND_TIMEOUT)).await.map(drop)
}

/// Restores a backup into the empty directory `dir`, with the options `recovery`. Tablespaces go to `spaces`, not to their original locations.
///
/// # Errors
/// Fails if pgBackRest cannot be run or the restore fails.
pub(in crate::host) async fn restore_beside(
    address: &Address,
    made: &BackupInfo,
    dir: &Path,
    spaces: &Path,
    recovery: &[&str],
) -> Result<(), ProgramError> {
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
pub(in crate::host) async fn annotate(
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
pub(super) const KEEP_ALL: u32 = 9_999_999;

/// Whether the user's own `PGBACKREST_*` variables decide which backups of this repository expire.
pub(super) fn has_own_retention(repository: u32) -> bool {
    let retention = format!("repo{repository}-retention-full");
    given(&retention).is_some() || given(&format!("{retention}-type")).is_some()
}

/// Removes the backups `expired`. Then removes the WAL from before the last `kept` full backups, except for what older backups need themselves.
///
/// # Errors
/// Fails if pgBackRest cannot be run or fails.
pub(super) async fn expire(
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
pub(super) struct Primary<'a> {
    pub(super) server: &'a Server,
    /// The key and certificates with which the replica and the leader authenticate each other.
    pub(super) tls_files: &'a Files,
}

/// Makes a backup in one repository, and expires old ones there except for `kept` full backups and those that depend on them. `primary` is given if
/// this member is a replica that makes the backup for the leader.
///
/// # Errors
/// Fails if pgBackRest cannot be run or the backup fails.
pub(super) async fn make(
    address: &Address,
    settings: &Settings,
    repository: u32,
    kind: Kind,
    kept: u32,
    primary: Option<Primary<'_>>,
) -> Result<(), ProgramError> {
    let mut command = command(address);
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
        .args(["-n", "10", "setpriv", "--pdeathsig", "KILL"])
        .args(["/bin/sh", "-c", r#"[ "$PPID" = "$0" ] && exec "$@""#])
        .arg(parent.to_string());
    command
}

/// Runs pgBackRest's TLS server for the replica that has the trusted certificate, until the server fails or the future is dropped.
pub(super) async fn serve(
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

/// Checks whether the installed pgBackRest has a TLS server. If not, the inner `Err` holds the version that it reports.
///
/// # Errors
/// Fails if `pgbackrest version` fails or times out.
pub(super) async fn has_server() -> Result<Result<(), String>, ProgramError> {
    let mut command = binaries::command("nice", ChildKind::Tool);
    command.args([PROGRAM, "version"]).kill_on_drop(true);
    let said = run(command, Some(READ_COMMAND_TIMEOUT)).await?;
    let version = said.trim().to_owned();
    Ok(match is_recent(&version) {
        true => Ok(()),
        false => Err(version),
    })
}

/// Whether the version is 2.37 or later. A version that cannot be parsed is assumed to be later.
fn is_recent(version: &str) -> bool {
    let number = version.split_whitespace().next_back().unwrap_or_default();
    let mut parts = number.split('.').map_while(|part| part.parse::<u32>().ok());
    let version = parts.next().zip(parts.next());
    version.is_none_or(|version| version >= (2, 37))
}

/// Whether a backup has tablespaces, which are restored outside the data directory.
///
/// # Errors
/// Fails if pgBackRest fails or times out, or its output is unusable.
pub(in crate::host) async fn has_tablespaces(
    address: &Address,
    made: &BackupInfo,
) -> Result<bool, ProgramError> {
    let mut command = info_command(address);
    choose(&mut command, made);
    command.arg("info");
    Ok(inventory::has_tablespaces(
        &run(command, Some(READ_COMMAND_TIMEOUT)).await?,
    )?)
}

/// Names the backup that a command is about.
fn choose(command: &mut Command, made: &BackupInfo) {
    command
        .arg(format!("--repo={}", made.repository))
        .arg(format!("--set={}", made.label));
}

/// The value that the user has given this option through a `PGBACKREST_*` variable.
pub(super) fn given(option: &str) -> Option<std::ffi::OsString> {
    let name = format!("PGBACKREST_{}", option.replace('-', "_").to_uppercase());
    let mut variables = inherited(ChildKind::Tool).into_iter();
    variables.find_map(|(given, value)| (given == *name).then_some(value))
}

/// Builds a command that should answer quickly, in JSON. Its I/O timeout is short because pgBackRest keeps retrying a server that refuses, and only
/// then reports the refusal.
fn info_command(address: &Address) -> Command {
    let mut command = command(address);
    if given("io-timeout").is_none() {
        command.arg("--io-timeout=15");
    }
    command.arg("--output=json");
    command
}

fn command(address: &Address) -> Command {
    let mut command = binaries::command("nice", ChildKind::Tool);
    command
        .args(["-n", "10", PROGRAM])
        .args(address.words())
        .args(["--log-level-console=off", "--log-level-stderr=warn"])
        .env("LC_ALL", "C")
        .kill_on_drop(true);
    command
}

/// The port and the socket directory of the local server.
pub(super) fn local_server(settings: &Settings) -> (u16, Option<PathBuf>) {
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
    let running = binaries::run(command);
    let output = match limit {
        Some(limit) => tokio::time::timeout(limit, running)
            .await
            .map_err(|_| ProgramError::Silent(limit))?,
        None => running.await,
    }?;
    match output.status.code() {
        Some(0) => {
            for line in output.stderr.lines().filter(|line| !line.is_empty()) {
                tracing::warn!("{PROGRAM}: {line}");
            }
            Ok(output.stdout)
        }
        // `nice` exits with 127 if the program does not exist.
        Some(127) => Err(ProgramError::Missing),
        Some(_) => Err(ProgramError::Failed(match error_summary(&output.stderr) {
            reason if reason.is_empty() => format!("{PROGRAM} ended with {}", output.status),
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
    let text = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>();
    // A refused request is followed by its headers and the whole response.
    let mut text = (text.join("; ")).replacen(
        "; *** ",
        &format!("{}*** ", crate::support::causes::PRINTED),
        1,
    );
    if text.contains("'sftp' is not allowed") {
        text.push_str(
            ": that needs pgBackRest 2.46 or later, and this member has an older version",
        );
    }
    in_message(&text)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::config::{Config, FakeEnvironment};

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
        for archive in [Archive::Kept, Archive::Dropped] {
            configure(&backup, &data_dir, archive).unwrap();
            let path = dir.path().join("data.pgbackrest/pgbackrest.conf");
            let text = fs::read_to_string(&path).unwrap();
            assert_eq!(text.contains("queue-max"), archive == Archive::Dropped);
            let mode = fs::metadata(&path).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
        forget(&data_dir).unwrap();
        forget(&data_dir).unwrap();
        let left = fs::read_dir(dir.path().join("data.pgbackrest")).unwrap();
        assert_eq!(left.count(), 0);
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
    fn releases_without_a_server_are_known() {
        for (version, recent) in [
            ("pgBackRest 2.33", false),
            ("pgBackRest 2.37", true),
            ("pgBackRest 2.56.0", true),
            ("pgBackRest 3.0", true),
        ] {
            assert_eq!(is_recent(version), recent, "{version}");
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
