//! Creates a replica from another node or from a backup (spec/postgres-management.md §9).
//!
//! [`clone`] tries the configured methods in order. It clears the data directory only if it counts as empty, holds our own unfinished work, or the
//! caller explicitly allows replacing it. It does not choose the source, and does not start the server.

use std::future::pending;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_config::value::{is_truthy, text};
use howdah_core::secret::Secret;
use howdah_core::types::{PgVersion, SystemId};
use serde_json::{Map, Value};

use crate::client::secrets_for_tool;
use crate::directory::clone_locations::CloneLocations;
use crate::directory::{self, Contents, DirectoryError, FillMethod, Removal};
use crate::files::conninfo::Conninfo;
use crate::files::options::{self, FORBIDDEN_BASEBACKUP, OptionProblem};
use crate::files::write::{FileError, write_member_passwords};
use crate::process::output::in_message;
use crate::process::{binaries, hooks};
use crate::sql::Target;
use crate::{Settings, control};

/// The delay between two attempts of pg_basebackup.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The maximum number of attempts of pg_basebackup.
const MAX_ATTEMPTS: u32 = 2;

/// The tools' message for ENOSPC, in the locale in which they are run.
const NO_SPACE: &str = "No space left on device";

/// The progress of a clone, shared with the code that reports it. A total of zero means that the size is not known yet.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// Bytes received and bytes expected (0 if unknown). The total is an estimate, because the source keeps changing.
    #[must_use]
    pub fn bytes(&self) -> (u64, u64) {
        (
            self.done.load(Ordering::Relaxed),
            self.total.load(Ordering::Relaxed),
        )
    }

    pub(crate) fn set(&self, done: u64, total: u64) {
        self.done.store(done, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }
}

/// Where the data comes from.
#[derive(Debug, Clone)]
pub struct Source {
    /// Connection with the replication credentials, without a password.
    pub conninfo: Conninfo,
    /// Lines for the password file.
    pub passwords: Option<Secret>,
    /// The version of the local tools, which reject unknown parameters in a connection string.
    pub version: PgVersion,
    /// A connection for querying the source's tablespaces and files, with credentials that are allowed to do so.
    pub sql: Option<Target>,
}

/// One way to make a replica.
#[derive(Debug, Clone, PartialEq)]
pub enum Method {
    /// pg_basebackup with these options.
    BaseBackup(Vec<String>),
    /// A configured command.
    Custom(CustomMethod),
}

/// Section `postgresql.<method>` (§9.3).
#[derive(Debug, Clone, PartialEq, Default)]
pub struct CustomMethod {
    pub name: String,
    /// The command line, not yet split into words.
    pub command: String,
    /// The old data directory is left in place for the method.
    pub keep_data: bool,
    /// The method gets only the keys of its own section as arguments.
    pub no_params: bool,
    /// The method works without a running source node.
    pub no_leader: bool,
    /// The keys of the method's section that are passed as arguments, in order.
    pub arguments: Vec<(String, String)>,
}

/// Reads the configured methods. `section(name)` returns `postgresql.<name>`. Without a source, only methods that need none are returned.
///
/// Unusable options of pg_basebackup are left out, and returned as problems for the caller to log.
#[must_use]
pub fn methods<'v>(
    names: &[String],
    section: impl Fn(&str) -> Option<&'v Value>,
    has_source: bool,
    version: PgVersion,
) -> (Vec<Method>, Vec<OptionProblem>) {
    let default = ["basebackup".to_owned()];
    let names = if names.is_empty() {
        &default[..]
    } else {
        names
    };
    let mut problems = Vec::new();
    let mut methods = Vec::new();
    for name in names {
        let value = section(name);
        if name == "basebackup" {
            let (options, found) = base_backup_options(value.unwrap_or(&Value::Null), version);
            problems.extend(found);
            if has_source {
                methods.push(Method::BaseBackup(options));
            }
        } else {
            let empty = Map::new();
            let method = custom_method(name, value.and_then(Value::as_object).unwrap_or(&empty));
            if has_source || method.no_leader {
                methods.push(Method::Custom(method));
            }
        }
    }
    (methods, problems)
}

/// Parses `postgresql.basebackup`. `compress` is allowed only for server-side compression (PostgreSQL 15 and later), where the client stores plain
/// files.
fn base_backup_options(section: &Value, version: PgVersion) -> (Vec<String>, Vec<OptionProblem>) {
    let tool = "pg_basebackup";
    let (mut options, mut problems) = options::parse(tool, section, &FORBIDDEN_BASEBACKUP);
    options.retain(|option| {
        let Some(rest) = option.strip_prefix("--compress") else {
            return true;
        };
        let allowed = version.at_least(15) && rest.starts_with("=server");
        if !allowed {
            problems.push(OptionProblem::NotAllowed {
                tool,
                option: "compress".to_owned(),
            });
        }
        allowed
    });
    (options, problems)
}

fn custom_method(name: &str, section: &Map<String, Value>) -> CustomMethod {
    let no_params = section.get("no_params").is_some_and(is_truthy);
    // With no_params, these flags are not passed on. Without it they are, because scripts rely on them.
    let passed = |key: &str| {
        key != "command" && !(no_params && matches!(key, "no_params" | "no_leader" | "keep_data"))
    };
    CustomMethod {
        name: name.to_owned(),
        command: section
            .get("command")
            .and_then(Value::as_str)
            .unwrap_or(name)
            .to_owned(),
        keep_data: section.get("keep_data").is_some_and(is_truthy),
        no_params,
        no_leader: section.get("no_leader").is_some_and(is_truthy),
        arguments: section
            .iter()
            .filter(|(key, _)| passed(key))
            .map(|(key, value)| (key.clone(), text(value)))
            .collect(),
    }
}

/// Why no method made a replica.
#[derive(Debug, thiserror::Error)]
pub enum CloneError {
    /// The directory has content, and the caller did not allow replacing it.
    #[error("{} is not empty and may not be replaced; reinitialize the member to clone it again", data_dir.display())]
    Occupied { data_dir: PathBuf },
    /// The directory may be replaced only if it is set aside, and that was not possible.
    #[error("{} is not replaced because it cannot be kept aside: {reason}; reinitialize the member to discard it", data_dir.display())]
    NotKept { data_dir: PathBuf, reason: String },
    #[error("cannot create a replica in {}: {}", data_dir.display(), howdah_support::remedies::added_to(&failures.join("; ")))]
    AllFailed {
        data_dir: PathBuf,
        /// One error message for each method.
        failures: Vec<String>,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A file could not be written or removed.
    #[error(transparent)]
    File(#[from] FileError),
}

/// What to clone, how, and what may happen to the existing data directory.
#[derive(Debug)]
pub struct CloneRequest<'a> {
    pub settings: &'a Settings,
    /// Cluster name, for custom methods.
    pub scope: &'a str,
    /// The methods to try, in order of preference.
    pub methods: &'a [Method],
    /// The node to copy, or `None` if only methods with `no_leader` can be used.
    pub source: Option<&'a Source>,
    /// Why the content of the data directory may be replaced. With `None`, it must be empty or hold our own unfinished work.
    pub replace: Option<Removal>,
    /// The size limit in bytes up to which a diverged directory, replaced because the configuration allows it, is renamed to `.diverged` if there is
    /// room. With `None`, it is removed.
    pub keep_replaced: Option<u64>,
    /// No setting or command allows deleting the directory. It is replaced only if it can be renamed to `.unrewindable`.
    pub only_if_kept: bool,
    /// The copy comes from another cluster's archive, which its commands would write to after a promotion. It is incomplete while it has them.
    pub forgets_archive: bool,
    /// The member's record of its store and its peers. The copy is incomplete without it.
    pub membership: Option<&'a str>,
    /// The cluster's system identifier, which the copy must have, or `None` if it is not known.
    pub system_id: Option<&'a SystemId>,
    /// Receives the progress of pg_basebackup.
    pub progress: &'a Progress,
}

/// Runs the methods until one succeeds (§9.1). Returns the name of that method.
///
/// After success the directory carries no marker. The caller restores the configuration files (`write::restore`).
///
/// # Errors
/// Fails if the directory may not be replaced or all methods fail. What a failed method left has been removed.
pub async fn clone(request: &CloneRequest<'_>) -> Result<String, CloneError> {
    let settings = request.settings;
    if request.methods.is_empty() {
        // No copy can be made, so leave the existing data alone.
        return Err(CloneError::AllFailed {
            data_dir: settings.data_dir.clone(),
            failures: vec![
                "no method is configured that works without a running source".to_owned(),
            ],
        });
    }
    directory::keep_if_served(&settings.data_dir)?;
    let mut removal = may_replace(request)?;
    // A method with `keep_data` may fail before it changes anything, so the next one still sets the old data aside.
    let was_cluster = matches!(
        directory::contents(&settings.data_dir)?,
        Contents::Cluster(_)
    );
    if let Some(passwords) = request.source.and_then(|source| source.passwords.as_ref()) {
        write_member_passwords(settings, passwords.expose())?;
    }
    let mut failures = Vec::new();
    for method in request.methods {
        // A method with `keep_data` must not overwrite data that may not be deleted.
        let keep =
            !request.only_if_kept && matches!(method, Method::Custom(custom) if custom.keep_data);
        if keep {
            tracing::info!("Leaving data directory uncleaned");
        } else {
            clear(request, removal, was_cluster)?;
            removal = Removal::OwnUnfinished;
        }
        let copying = async {
            match method {
                Method::BaseBackup(options) => ("basebackup", base_backup(request, options).await),
                Method::Custom(custom) => (custom.name.as_str(), run_custom(request, custom).await),
            }
        };
        let (name, result) = directory::fill(&settings.data_dir, FillMethod::Clone, copying).await;
        let result = match result {
            Ok(()) => is_of_cluster(request).await,
            failed => failed,
        };
        match result {
            Ok(()) => {
                if request.forgets_archive {
                    crate::wal::archive::forget_commands(settings)?;
                }
                directory::membership::pass_on(request.membership, &settings.data_dir)?;
                directory::mark_complete(&settings.data_dir)?;
                directory::restrict_permissions(&settings.data_dir)?;
                return Ok(name.to_owned());
            }
            Err(text) => {
                tracing::error!(method = name, "making a replica failed: {text}");
                failures.push(format!("{name}: {text}"));
            }
        }
    }
    // Remove the directory even after keep_data, as Patroni does, because a server must not start from what a failed method left. The caller has
    // allowed the removal (S4).
    directory::remove(&settings.data_dir, removal)?;
    Err(CloneError::AllFailed {
        data_dir: settings.data_dir.clone(),
        failures,
    })
}

/// Checks the copy's system identifier. A backup repository may belong to another cluster, and so may a server that has just taken over the source's
/// address.
async fn is_of_cluster(request: &CloneRequest<'_>) -> anyhow::Result<()> {
    let Some(wanted) = request.system_id else {
        return Ok(());
    };
    match control::system_id(request.settings).await {
        Some(found) if found != *wanted => bail!(
            "this is a copy of another cluster: its system identifier is {found}, not {wanted}"
        ),
        Some(_) | None => Ok(()),
    }
}

fn may_replace(request: &CloneRequest<'_>) -> Result<Removal, CloneError> {
    let data_dir = &request.settings.data_dir;
    match (directory::contents(data_dir)?, request.replace) {
        (_, Some(removal)) => Ok(removal),
        (Contents::Empty | Contents::Incomplete(_), None) => Ok(Removal::OwnUnfinished),
        (Contents::Cluster(_) | Contents::Unrecognised, None) => Err(CloneError::Occupied {
            data_dir: data_dir.clone(),
        }),
    }
}

fn clear(
    request: &CloneRequest<'_>,
    removal: Removal,
    was_cluster: bool,
) -> Result<(), CloneError> {
    let data_dir = &request.settings.data_dir;
    // A reinitialisation is an operator's explicit request, so the old content is not kept as evidence.
    if removal == Removal::Configured && (was_cluster || request.only_if_kept) {
        let kept = match request.keep_replaced {
            Some(limit) => directory::set_aside_diverged(data_dir, limit, !request.only_if_kept),
            None => directory::SetAside::NotKept {
                reason: "postgresql.keep_diverged is off".to_owned(),
            },
        };
        match kept {
            directory::SetAside::Kept(path) => {
                tracing::warn!(path = %path.display(), "the replaced data directory is kept");
                return match was_cluster {
                    true => Ok(directory::unmark_incomplete(&path)?),
                    false => Ok(()),
                };
            }
            directory::SetAside::NotKept { reason } if request.only_if_kept => {
                return Err(CloneError::NotKept {
                    data_dir: data_dir.clone(),
                    reason,
                });
            }
            directory::SetAside::NotKept { reason } => {
                tracing::warn!(reason, "the replaced data directory is not kept");
            }
        }
    }
    Ok(directory::remove(data_dir, removal)?)
}

async fn base_backup(request: &CloneRequest<'_>, options: &[String]) -> anyhow::Result<()> {
    let settings = request.settings;
    let source = request.source.context("no source")?;
    directory::remove_lost_and_found(&settings.data_dir)?;
    let may_delete = request.replace == Some(Removal::Reinitialise);
    let locations =
        CloneLocations::prepare(options, source.sql.as_ref(), source.version, may_delete).await?;
    let mut attempt = 1;
    loop {
        request.progress.set(0, 0);
        let copied = base_backup_once(settings, source, &locations.options, request.progress);
        let is_full = match copied.await {
            Ok(()) => return Ok(locations.settle(&settings.data_dir)?),
            Err(text) if attempt < MAX_ATTEMPTS => {
                tracing::error!("pg_basebackup failed, one more attempt follows: {text}");
                text.to_string().contains(NO_SPACE)
            }
            Err(failure) => {
                locations.clear()?;
                return Err(failure);
            }
        };
        attempt += 1;
        // The directory was empty before the attempt, so everything in it is ours.
        directory::remove(&settings.data_dir, Removal::OwnUnfinished)?;
        locations.clear()?;
        if is_full && directory::remove_diverged(&settings.data_dir)? {
            tracing::warn!(
                "removed the diverged data directory that was kept, to make room for the copy"
            );
            continue;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn base_backup_arguments(settings: &Settings, source: &Source, options: &[String]) -> Vec<String> {
    let mut arguments = vec![
        format!("--pgdata={}", settings.data_dir.display()),
        "-X".to_owned(),
        "stream".to_owned(),
        format!(
            "--dbname={}",
            source
                .conninfo
                .with_tcp_timeouts(source.version)
                .for_command_line()
        ),
    ];
    // The default, a spread checkpoint, makes a new replica wait for minutes on an idle primary.
    if !options
        .iter()
        .any(|option| option.starts_with("--checkpoint"))
    {
        arguments.push("--checkpoint=fast".to_owned());
    }
    if !options.iter().any(|option| option == "--progress") {
        arguments.push("--progress".to_owned());
    }
    // The copy is synced afterwards, in the way that suits it.
    arguments.extend(source.version.at_least(10).then(|| "--no-sync".to_owned()));
    arguments.extend(options.iter().cloned());
    arguments
}

async fn base_backup_once(
    settings: &Settings,
    source: &Source,
    options: &[String],
    progress: &Progress,
) -> anyhow::Result<()> {
    let mut command = settings.tool("pg_basebackup");
    command
        .args(base_backup_arguments(settings, source, options))
        .envs(secrets_for_tool(&settings.pgpass, &settings.replication));
    let is_marked = AtomicBool::new(false);
    // Lines that report progress may end with a carriage return.
    let note = |printed: &[u8]| {
        let printed = String::from_utf8_lossy(printed);
        if let Some((done, total)) = printed.rsplit(['\r', '\n']).find_map(parse_progress) {
            progress.set(done, total);
            // Only from here on is the directory certainly ours, because pg_basebackup has found it empty.
            if done > 0 && !is_marked.load(Ordering::Relaxed) {
                let marked = directory::mark_incomplete(&settings.data_dir, FillMethod::Clone);
                is_marked.store(marked.is_ok(), Ordering::Relaxed);
            }
        }
    };
    let output = binaries::run_watching(command, note, pending()).await?;
    if output.status.success() {
        let (done, total) = progress.bytes();
        progress.set(done.max(total), done.max(total));
        return Ok(directory::syncing::sync_all(settings).await?);
    }
    let mut lines: Vec<_> = output.stderr.split(['\r', '\n']).map(str::trim).collect();
    lines.retain(|line| !line.is_empty() && parse_progress(line).is_none());
    bail!(
        "pg_basebackup ended with {}: {}",
        output.status,
        in_message(&lines.join("\n"))
    )
}

/// Parses `  23456/789012 kB (3%), 0/1 tablespace (…)` into bytes done and total bytes.
fn parse_progress(line: &str) -> Option<(u64, u64)> {
    let (numbers, _) = line.split_once(" kB (")?;
    let (done, total) = numbers.trim().split_once('/')?;
    Some((
        done.parse::<u64>().ok()?.saturating_mul(1024),
        total.parse::<u64>().ok()?.saturating_mul(1024),
    ))
}

async fn run_custom(request: &CloneRequest<'_>, method: &CustomMethod) -> anyhow::Result<()> {
    let settings = request.settings;
    let arguments = custom_arguments(request, method);
    let mut environment = secrets_for_tool(&settings.pgpass, &settings.replication);
    let name = request
        .source
        .and_then(|it| it.conninfo.get("application_name"));
    environment.extend(name.map(|name| ("PGAPPNAME", name.to_owned())));
    let setting = format!("postgresql.{}.command", method.name);
    let command = &method.command;
    hooks::run(&setting, command, &arguments, &environment, None, pending()).await?;
    // A script may not have synced what is about to count as complete.
    if settings.data_dir.exists() {
        directory::syncing::sync_all(settings).await?;
    }
    Ok(())
}

fn custom_arguments(request: &CloneRequest<'_>, method: &CustomMethod) -> Vec<String> {
    let mut values: Vec<(String, String)> = Vec::new();
    if !method.no_params {
        // Scripts split the string at spaces, which the application's name has. It reaches libpq through the environment.
        let conninfo = request.source.map(|source| {
            let conninfo = source.conninfo.for_command_line();
            conninfo.with("application_name", "").to_string()
        });
        values.push(("scope".into(), request.scope.to_owned()));
        values.push(("role".into(), "replica".into()));
        values.push((
            "datadir".into(),
            request.settings.data_dir.display().to_string(),
        ));
        values.push(("connstring".into(), conninfo.unwrap_or_default()));
    }
    let ours =
        |key: &str| !method.no_params && matches!(key, "scope" | "role" | "datadir" | "connstring");
    values.extend(
        method
            .arguments
            .iter()
            .filter(|(key, _)| !ours(key))
            .cloned(),
    );
    values
        .into_iter()
        .map(|(key, value)| format!("--{key}={value}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use howdah_support::clock;
    use serde_json::json;

    use super::*;
    use crate::files::write::tests::settings_in;

    const PG15: PgVersion = PgVersion(150_000);

    #[test]
    fn methods_are_read_from_their_sections() {
        let sections = json!({
            "basebackup": ["verbose", {"max-rate": "100M"}, {"pgdata": "/x"}, {"compress": "gzip"}],
            "wal_e": {"command": "wale --x", "no_leader": 1, "keep_data": true, "envdir": "/e"},
            "pgbackrest": {"command": "pgbackrest restore", "keep_data": true, "no_params": true, "delta": 1},
        });
        let section = |name: &str| sections.get(name);
        let names = ["wal_e", "pgbackrest", "bare", "basebackup"].map(str::to_owned);
        let (found, problems) = methods(&names, section, true, PG15);
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert_eq!(
            found[3],
            Method::BaseBackup(vec!["--verbose".into(), "--max-rate=100M".into()])
        );
        let Method::Custom(bare) = &found[2] else {
            panic!()
        };
        assert_eq!((bare.command.as_str(), bare.no_leader), ("bare", false));
        let (without, _) = methods(&names, section, false, PG15);
        assert_eq!(without.len(), 1);
        let (default, _) = methods(&[], |_| None, true, PG15);
        assert_eq!(default, [Method::BaseBackup(vec![])]);
        let server = json!({"compress": "server-gzip"});
        assert_eq!(
            base_backup_options(&server, PG15).0,
            ["--compress=server-gzip"]
        );
        assert_eq!(base_backup_options(&server, PgVersion(140_000)).0, [""; 0]);
    }

    struct Scene {
        _root: tempfile::TempDir,
        settings: Settings,
        source: Source,
        progress: Progress,
    }

    impl Scene {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let mut settings = settings_in(root.path());
            // It only syncs the copy, and these tests must run without PostgreSQL.
            (settings.bin_name).insert("initdb".to_owned(), "/bin/true".to_owned());
            Scene {
                settings,
                _root: root,
                source: Source {
                    conninfo: Conninfo::default().with("host", "a"),
                    passwords: Some("a:*:*:u:p\n".into()),
                    version: PG15,
                    sql: None,
                },
                progress: Progress::default(),
            }
        }

        fn request<'a>(
            &'a self,
            methods: &'a [Method],
            replace: Option<Removal>,
        ) -> CloneRequest<'a> {
            CloneRequest {
                settings: &self.settings,
                scope: "demo",
                methods,
                source: Some(&self.source),
                replace,
                keep_replaced: None,
                forgets_archive: false,
                membership: None,
                only_if_kept: false,
                system_id: None,
                progress: &self.progress,
            }
        }
    }

    fn custom(name: &str, command: &str) -> CustomMethod {
        CustomMethod {
            name: name.into(),
            command: command.into(),
            ..CustomMethod::default()
        }
    }

    #[test]
    fn arguments_follow_patronis_order() {
        let scene = Scene::new();
        let request = scene.request(&[], None);
        let mut method = custom("m", "m");
        method.arguments = vec![("k".into(), "v".into()), ("scope".into(), "x".into())];
        let text = custom_arguments(&request, &method).join(" ");
        let data = scene.settings.data_dir.display();
        assert_eq!(
            text,
            format!("--scope=demo --role=replica --datadir={data} --connstring=host=a --k=v")
        );
        method.no_params = true;
        assert_eq!(custom_arguments(&request, &method), ["--k=v", "--scope=x"]);
        let text = base_backup_arguments(
            &scene.settings,
            &scene.source,
            &["--checkpoint=spread".into()],
        )
        .join(" ");
        let source = scene.source.conninfo.with_tcp_timeouts(PG15);
        assert_eq!(
            text,
            format!(
                "--pgdata={data} -X stream --dbname={source} --progress --no-sync --checkpoint=spread"
            )
        );
    }

    #[test]
    fn the_password_of_the_clients_key_is_on_no_command_line() {
        let mut scene = Scene::new();
        scene.source.conninfo.set("sslpassword", "hidden");
        let mut arguments = base_backup_arguments(&scene.settings, &scene.source, &[]);
        let request = scene.request(&[], None);
        arguments.extend(custom_arguments(&request, &custom("m", "m")));
        let text = arguments.join(" ");
        assert!(!text.contains("hidden"), "{text}");
        assert_eq!(text.matches("service=").count(), 2, "{text}");
    }

    #[tokio::test]
    async fn a_script_can_split_its_connection_string_at_spaces() {
        let mut scene = Scene::new();
        scene.source.conninfo.set("application_name", "clone for a");
        let seen = scene.settings.data_dir.join("seen");
        let script = format!("/bin/sh -c 'echo \"$4;$PGAPPNAME\" >{}' sh", seen.display());
        run_custom(&scene.request(&[], None), &custom("m", &script))
            .await
            .unwrap();
        let seen = fs::read_to_string(seen).unwrap();
        assert_eq!(seen, "--connstring=host=a;clone for a\n");
    }

    #[test]
    fn progress_lines_are_understood() {
        assert_eq!(
            parse_progress("  1024/2048 kB (50%), 0/1 tablespace (...base/1/1)"),
            Some((1_048_576, 2_097_152))
        );
        assert_eq!(parse_progress("pg_basebackup: error: no"), None);
    }

    #[tokio::test]
    async fn a_foreign_directory_is_not_replaced_unless_it_is_given_up() {
        let scene = Scene::new();
        let precious = scene.settings.data_dir.join("precious");
        fs::write(&precious, "").unwrap();
        let methods = [Method::Custom(custom("m", "/bin/true"))];
        let refused = clone(&scene.request(&methods, None)).await;
        assert!(
            matches!(refused, Err(CloneError::Occupied { .. })),
            "{refused:?}"
        );
        assert!(precious.exists());
        let make = custom(
            "m",
            &format!("/bin/mkdir -p {}", scene.settings.data_dir.display()),
        );
        let make = CustomMethod {
            no_params: true,
            ..make
        };
        let done =
            clone(&scene.request(&[Method::Custom(make)], Some(Removal::Reinitialise))).await;
        assert_eq!(done.unwrap(), "m");
        assert!(!precious.exists());
        let mode = fs::metadata(&scene.settings.data_dir)
            .unwrap()
            .permissions();
        assert_eq!(
            std::os::unix::fs::PermissionsExt::mode(&mode) & 0o777,
            0o700
        );
        fs::write(&precious, "").unwrap();
        let nothing = clone(&scene.request(&[], Some(Removal::Reinitialise))).await;
        assert!(
            matches!(nothing, Err(CloneError::AllFailed { .. })),
            "{nothing:?}"
        );
        assert!(precious.exists(), "no method, no loss");
    }

    #[tokio::test]
    async fn the_next_method_starts_with_a_clean_directory() {
        let scene = Scene::new();
        let data = scene.settings.data_dir.display().to_string();
        let first = custom(
            "first",
            &format!("/bin/sh -c 'mkdir -p {data}; touch {data}/junk; exit 1'"),
        );
        let second = custom(
            "second",
            &format!("/bin/sh -c 'test ! -e {data}/junk && mkdir -p {data} && touch {data}/good'"),
        );
        let methods = [Method::Custom(first.clone()), Method::Custom(second)];
        let done = clone(&scene.request(&methods, None)).await;
        assert_eq!(done.unwrap(), "second");
        assert_eq!(directory::incomplete(&scene.settings.data_dir), None);
        let methods = [Method::Custom(first)];
        let failed = clone(&scene.request(&methods, Some(Removal::Configured))).await;
        assert!(
            matches!(failed, Err(CloneError::AllFailed { .. })),
            "{failed:?}"
        );
        assert!(!scene.settings.data_dir.exists());
        assert!(scene.settings.pgpass.exists());
    }

    #[tokio::test]
    async fn a_copy_is_incomplete_until_it_has_forgotten_the_archive_of_its_source() {
        // A directory in place of the file makes that step fail.
        for (make, is_complete) in [("echo archive_command = x >", true), ("mkdir", false)] {
            let scene = Scene::new();
            let data = &scene.settings.data_dir;
            let file = data.join("postgresql.auto.conf");
            let command = format!(
                "/bin/sh -c 'mkdir -p {}; {make} {}'",
                data.display(),
                file.display()
            );
            let methods = [Method::Custom(custom("restore", &command))];
            let mut request = scene.request(&methods, None);
            request.forgets_archive = true;
            assert_eq!(clone(&request).await.is_ok(), is_complete);
            assert_eq!(directory::incomplete(data).is_none(), is_complete);
            assert_eq!(fs::read(file).ok(), is_complete.then(Vec::new));
        }
    }

    /// The fake pg_basebackup reports a full disk as long as the `.diverged` or `.unrewindable` directory exists.
    #[tokio::test]
    async fn a_directory_that_was_given_up_makes_room_for_a_copy_and_no_other_does() {
        let mut scene = Scene::new();
        let data = scene.settings.data_dir.display().to_string();
        let programs = scene.settings.data_dir.with_file_name("bin");
        fs::create_dir(&programs).unwrap();
        let program = programs.join("pg_basebackup");
        std::os::unix::fs::symlink("/bin/true", programs.join("initdb")).unwrap();
        scene.settings.bin_dir = Some(programs);
        for (taking_room, makes_room) in [("diverged", true), ("unrewindable", false)] {
            let taking_room = format!("{data}.{taking_room}");
            let script = format!(
                "#!/bin/sh\ntest ! -e {taking_room} || {{ echo {NO_SPACE} >&2; exit 1; }}\nmkdir -p {data}\n"
            );
            fs::write(&program, script).unwrap();
            fs::set_permissions(
                &program,
                std::os::unix::fs::PermissionsExt::from_mode(0o755),
            )
            .unwrap();
            fs::create_dir(&taking_room).unwrap();
            let methods = [Method::BaseBackup(Vec::new())];
            let done = clone(&scene.request(&methods, None)).await;
            assert_eq!(done.is_ok(), makes_room, "{done:?}");
            assert_eq!(PathBuf::from(taking_room).exists(), !makes_room);
        }
    }

    /// A method that never ends, and a future that completes once the method has written to the directory.
    fn slow(scene: &Scene) -> (CustomMethod, impl Future<Output = ()> + use<>) {
        let data = scene.settings.data_dir.display().to_string();
        let slow = custom(
            "slow",
            &format!("/bin/sh -c 'mkdir -p {data}; touch {data}/junk {data}.started; sleep 600'"),
        );
        let started = PathBuf::from(format!("{data}.started"));
        let has_started = async move {
            let until = clock::now() + Duration::from_secs(20);
            while !started.exists() {
                assert!(clock::now() < until, "the method does not start");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        (slow, has_started)
    }

    /// Cancelling a job drops its future in the same way.
    #[tokio::test]
    async fn a_clone_that_is_dropped_marks_what_it_has_filled_or_overwritten() {
        let left = Contents::Incomplete(FillMethod::Clone);
        for (has_content, keep_data) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let scene = Scene::new();
            let data_dir = &scene.settings.data_dir;
            if has_content {
                fs::write(data_dir.join("precious"), "").unwrap();
            }
            let (slow, has_started) = slow(&scene);
            let methods = [Method::Custom(CustomMethod { keep_data, ..slow })];
            let request = scene.request(&methods, Some(Removal::Reinitialise));
            tokio::select! {
                ended = clone(&request) => panic!("{ended:?}"),
                () = has_started => {}
            }
            let found = directory::contents(data_dir).unwrap();
            assert_eq!(found, left, "content: {has_content}, kept: {keep_data}");
        }
    }

    #[tokio::test]
    async fn a_cluster_that_a_failed_method_was_to_overwrite_is_kept_aside_by_the_next() {
        let scene = Scene::new();
        let data = &scene.settings.data_dir;
        fs::create_dir(data.join("global")).unwrap();
        fs::write(data.join("global/pg_control"), "").unwrap();
        fs::write(data.join("PG_VERSION"), "15").unwrap();
        let in_place = CustomMethod {
            keep_data: true,
            ..custom("delta", "/bin/false")
        };
        let methods = [in_place, custom("full", "/bin/false")].map(Method::Custom);
        let mut request = scene.request(&methods, Some(Removal::Configured));
        request.keep_replaced = Some(u64::MAX);
        clone(&request).await.unwrap_err();
        let kept = directory::contents(&data.with_file_name("data.diverged"));
        assert!(matches!(kept, Ok(Contents::Cluster(_))), "{kept:?}");
    }

    #[tokio::test]
    async fn what_nobody_gave_up_is_kept_aside_or_left_alone() {
        let scene = Scene::new();
        let data = &scene.settings.data_dir;
        fs::write(data.join("precious"), "").unwrap();
        let method = CustomMethod {
            keep_data: true,
            ..custom("delta", "/bin/false")
        };
        let methods = [Method::Custom(method)];
        let mut request = scene.request(&methods, Some(Removal::Configured));
        request.only_if_kept = true;
        let refused = clone(&request).await;
        assert!(
            matches!(refused, Err(CloneError::NotKept { .. })),
            "{refused:?}"
        );
        assert!(data.join("precious").exists());
        request.keep_replaced = Some(u64::MAX);
        let failed = clone(&request).await;
        assert!(
            matches!(failed, Err(CloneError::AllFailed { .. })),
            "{failed:?}"
        );
        let kept = data.with_file_name("data.unrewindable");
        assert!(kept.join("precious").exists(), "{}", kept.display());
    }
}
