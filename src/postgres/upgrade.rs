//! Upgrades to another major version in place. `pg_upgrade` creates a new data directory next to the current one, with hard links to the current
//! table files, so its time depends on the number of tables, and not on their size.
//!
//! There are two phases. Everything that can be checked in advance is checked while clients are served ([`Preparation`]). With the server stopped,
//! only the links are made ([`Prepared::link`]). The upgrade can be reverted until a server has been started on the new directory ([`marks`]).

pub mod marks;
mod parameters;
mod rehearsal;
pub mod slots;
mod sorting;
pub mod standby;
pub mod subscriptions;
pub(crate) mod user_files;

use std::fs;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use howdah_core::secret::Secret;
use howdah_core::types::PgVersion;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::Command;

use crate::Settings;
use crate::control::{self, ControlData, ControlError};
use crate::directory::exchange::{ExchangeError, Replacement};
use crate::directory::{Removal, disk, remove, syncing, with_suffix};
use crate::files::params::Parameters;
use crate::files::write::FileError;
use crate::files::{introspect, render};
use crate::process::binaries::{self, ToolError, ToolOutput};
use crate::process::output::in_message;
use crate::process::{self, Process};
use crate::sql::{Session, SqlError, Target};
use crate::upkeep::collations::StaleObjects;
use crate::upkeep::subscriptions::{NO_WORKERS, exist as have_subscriptions};
use sorting::CollationReindex;

/// The configuration files of the new and the old server during the upgrade. Like the access file [`HBA_FILE`], they are in the working directory.
const CONFIG_FILE: &str = "upgrade.conf";
const OLD_CONFIG_FILE: &str = "old-upgrade.conf";
const HBA_FILE: &str = "access.conf";
/// The file that passes [`Prepared`] to the job that stops the server.
const PREPARED_FILE: &str = "prepared.json";
/// The file that holds the reason why the upgrade failed.
const FAILURE_FILE: &str = "failure";
/// Finds the bootstrap superuser, as which `pg_upgrade` must connect.
const BOOTSTRAP_SUPERUSER_SQL: &str =
    "SELECT rolname::text FROM pg_catalog.pg_roles WHERE oid = 10";
/// Reads the row of `template0`, which is never changed and so shows the cluster's initdb options. The columns differ between major versions.
const TEMPLATE0_SQL: &str =
    "SELECT pg_catalog.to_jsonb(d)::text, pg_catalog.pg_encoding_to_char(d.encoding)::text
    FROM pg_catalog.pg_database AS d WHERE datname = 'template0'";

/// What an upgrade takes for stopping and starting servers.
const PAUSE_WITHOUT_SCHEMA: Duration = Duration::from_secs(2);
/// `pg_upgrade` copies the schema as the rehearsal does, and then links each file.
const PAUSE_PER_REHEARSAL: f32 = 1.25;

/// How many lines of a report of `pg_upgrade` are shown.
const MAX_REPORT_LINES: usize = 20;

/// Why the data cannot be upgraded.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// `pg_upgrade` or the new server failed with this message.
    #[error("{0}")]
    Refused(String),
    /// The new major version rejects the configuration, for example a setting in a file outside the data directory.
    #[error("PostgreSQL {major} rejects the configuration in {}: {reason}", path.display())]
    Configuration {
        /// The new major version.
        major: String,
        path: PathBuf,
        /// PostgreSQL's error message.
        reason: String,
    },
    /// The new directory could not replace the current one.
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    /// A file could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// An I/O operation failed without a known path.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// A program could not be run, or failed.
    #[error(transparent)]
    Tool(#[from] ToolError),
    /// A connection or a query failed.
    #[error("cannot ask PostgreSQL: {0}")]
    Sql(#[from] SqlError),
    /// The server's control file could not be read.
    #[error(transparent)]
    Control(#[from] ControlError),
}

/// The inputs for preparing an upgrade: the current server, and the binaries of both versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preparation {
    /// The settings of the current server.
    pub settings: Settings,
    pub old_programs: PathBuf,
    /// The programs of the new major version.
    pub new_programs: PathBuf,
    /// The new major version.
    pub to: PgVersion,
    /// The configured settings, including those that only the new version has.
    pub configured: Parameters,
}

/// The problems that the preparation has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PredictedProblems {
    /// Settings that the new major version does not have.
    pub gone: Vec<String>,
    /// The new version's errors when it restored the schema. `pg_upgrade` would fail because of them.
    pub refused: Vec<String>,
    /// The extensions that have no update to their new version, each with its database.
    pub stuck_extensions: Vec<String>,
    /// What the new version sorts differently. These indexes are rebuilt while no client can write.
    pub resorted: Vec<StaleObjects>,
    /// For about how long no client can write, without the rebuilding of indexes.
    pub pause: Duration,
}

/// A prepared upgrade, whose new data directory lacks only the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    old_programs: PathBuf,
    new_programs: PathBuf,
    founder: String,
    #[serde(default)]
    sorting: Vec<CollationReindex>,
    /// Lines for the new version's configuration file that keep a limit of the old one.
    #[serde(default)]
    added_settings: String,
}

/// The working directory of the upgrade's programs, where they leave their reports.
#[must_use]
pub fn work_dir(data_dir: &Path) -> PathBuf {
    with_suffix(&Replacement::Upgrade.staging_path(data_dir), ".work")
}

/// Creates the working directory and the empty new data directory, in place of an earlier upgrade's. Returns the latter.
pub(super) async fn begin(data_dir: &Path) -> Result<PathBuf, ExchangeError> {
    abandon(data_dir).await?;
    tidy(data_dir)?;
    let new = Replacement::Upgrade.begin(data_dir)?;
    disk::create_private(&work_dir(data_dir))?;
    Ok(new)
}

/// Ends an upgrade that was not completed, and removes what is left of it.
///
/// # Errors
/// A leftover could not be removed, or the old control file could not be restored.
pub async fn abandon(data_dir: &Path) -> Result<(), FileError> {
    end(data_dir).await;
    marks::restore_control_file(data_dir)?;
    remove(&work_dir(data_dir), Removal::Scratch)?;
    Replacement::Upgrade.clear(data_dir)
}

/// Removes the old data directory and the working directory, once the upgraded data are in use.
pub fn tidy(data_dir: &Path) -> Result<(), FileError> {
    let _settled = Replacement::Upgrade.settle(data_dir)?;
    if marks::is_unused(data_dir) {
        return Ok(());
    }
    remove(&work_dir(data_dir), Removal::Scratch)?;
    remove(
        &Replacement::Upgrade.kept_path(data_dir),
        Removal::ReplacedByUpgrade,
    )
}

/// Kills the programs of an upgrade and their servers, which a killed agent may have left running.
async fn end(data_dir: &Path) {
    let staging = Replacement::Upgrade.staging_path(data_dir);
    let [Ok(work), Ok(new), Ok(old)] =
        [&work_dir(data_dir), &staging, data_dir].map(|place| place.canonicalize())
    else {
        return;
    };
    let belongs = |process: &Process| {
        let place = fs::read_link(format!("/proc/{}/cwd", process.pid()));
        place.is_ok_and(|place| {
            // In the old directory, only a server started with the upgrade's configuration file belongs to the upgrade.
            let is_told = || {
                process
                    .command_line()
                    .is_some_and(|line| line.contains(CONFIG_FILE))
            };
            place == work || place == new || (place == old && is_told())
        })
    };
    for process in process::all().filter(belongs) {
        let pid = process.pid();
        tracing::warn!(pid, "terminating leftover processes of an upgrade");
        process::kill_tree(&process).await;
    }
}

impl Preparation {
    /// The settings for running the new version's binaries on `data_dir`.
    fn new_settings(&self, data_dir: PathBuf) -> Settings {
        Settings {
            config_dir: match self.settings.config_dir == self.settings.data_dir {
                true => data_dir.clone(),
                false => self.settings.config_dir.clone(),
            },
            data_dir,
            bin_dir: Some(self.new_programs.clone()),
            ..self.settings.clone()
        }
    }

    /// Creates the new data directory, and runs `pg_upgrade --check` against the running server.
    ///
    /// # Errors
    /// A step fails, or `pg_upgrade` refuses the upgrade. Call [`abandon`] to remove what is left.
    pub async fn prepare(&self) -> Result<PredictedProblems, UpgradeError> {
        let data_dir = &self.settings.data_dir;
        let (new, work) = (begin(data_dir).await?, work_dir(data_dir));
        let session = Target::local(&self.settings).connect().await?;
        let founder: String = session
            .query_one(BOOTSTRAP_SUPERUSER_SQL, &[])
            .await?
            .get(0);
        let version = session.version().await?;
        let control = control::read(&self.settings).await?;
        let added_settings = self.configure(&session, &work).await?;
        let gone = self.try_configuration(&work).await?;
        self.initdb(&session, &founder, &control, &new).await?;
        let empty = self.new_settings(new.clone());
        let rehearsed =
            rehearsal::rehearse(&self.settings, &empty, &work, version, &founder).await?;
        let (sorting, resorted) = rehearsed.sorting;
        // `pg_upgrade` needs an empty cluster, and the rehearsal has filled this one.
        Replacement::Upgrade.begin(data_dir)?;
        self.initdb(&session, &founder, &control, &new).await?;
        drop(session);
        let prepared = Prepared {
            old_programs: self.old_programs.clone(),
            new_programs: self.new_programs.clone(),
            founder,
            sorting,
            added_settings,
        };
        prepared.run(&self.settings, "--check").await?;
        let text = serde_json::to_string(&prepared).map_err(io::Error::other)?;
        disk::write(&work.join(PREPARED_FILE), &text)?;
        Ok(PredictedProblems {
            gone,
            refused: rehearsed.refused,
            stuck_extensions: rehearsed.stuck_extensions,
            resorted,
            pause: PAUSE_WITHOUT_SCHEMA + rehearsed.took.mul_f32(PAUSE_PER_REHEARSAL),
        })
    }

    /// Creates an empty cluster that matches the current one in everything that cannot be changed later.
    async fn initdb(
        &self,
        session: &Session,
        founder: &str,
        control: &ControlData,
        new: &Path,
    ) -> Result<(), UpgradeError> {
        let row = session.query_one(TEMPLATE0_SQL, &[]).await?;
        let (template, encoding): (String, String) = (row.get(0), row.get(1));
        let template: Value = serde_json::from_str(&template).map_err(io::Error::other)?;
        let mut command = self.new_settings(new.to_owned()).tool("initdb");
        command
            .arg(format!("--username={founder}"))
            .arg(format!("--encoding={encoding}"))
            .arg(format!("--wal-segsize={}", control.wal_segment_size >> 20))
            .args(["--auth=trust", "--no-sync"])
            .args(locale(&template, self.to));
        if control.data_checksums {
            command.arg("--data-checksums");
        } else if self.to.at_least(18) {
            command.arg("--no-data-checksums");
        }
        let mode = fs::metadata(&self.settings.data_dir)?.mode();
        if mode & 0o050 == 0o050 {
            command.arg("--allow-group-access");
        }
        command.arg(new);
        binaries::run_checked(command).await?;
        Ok(())
    }

    /// Writes the configuration and access files for both servers during the upgrade. Returns the lines that the new server needs afterwards too.
    async fn configure(&self, session: &Session, work: &Path) -> Result<String, UpgradeError> {
        let known = introspect::known_names(&self.new_settings(work.to_owned())).await?;
        let running = parameters::Running::read(session).await?;
        let (mut old, mut new) = (
            running.for_old_server(),
            running.for_new_server(&self.configured, &known),
        );
        // The file that takes these is shared with the old version if it is outside the data directory.
        let added = match self.settings.config_dir == self.settings.data_dir {
            true => running.successors(&new, &known),
            false => Parameters::new(),
        };
        added.iter().for_each(|(name, value)| new.set(name, value));
        // Keep subscriptions from running. From 17 on, `pg_upgrade` does that itself.
        if have_subscriptions(session.version().await?)
            && let Some((name, value)) = NO_WORKERS.split_once('=')
        {
            old.set(name, value);
            new.set(name, value);
        }
        for (name, text) in [
            (OLD_CONFIG_FILE, render::settings(&old).as_str()),
            (CONFIG_FILE, render::settings(&new).as_str()),
            (HBA_FILE, "local all all trust\n"),
        ] {
            disk::write(&work.join(name), text)?;
        }
        Ok(render::settings(&added))
    }

    /// Checks that the new major version accepts the existing configuration files. Returns the settings that it does not have.
    async fn try_configuration(&self, work: &Path) -> Result<Vec<String>, UpgradeError> {
        let trial = work.join("configuration");
        disk::create_all(&trial)?;
        let new = self.new_settings(trial.clone());
        let old = &self.settings;
        let known = user_files::known_names(old, &new).await?;
        let gone = user_files::copy(&old.data_dir, &trial, &old.config_base_name, &known)?;
        let tried = introspect::value_by_files(&new, "port").await;
        remove(&trial, Removal::Scratch)?;
        match tried {
            Ok(_) => Ok(gone),
            Err(ToolError::Failed { stderr, .. }) => Err(UpgradeError::Configuration {
                major: self.to.major(),
                path: old.config_file(),
                reason: stderr.lines().last().unwrap_or_default().to_owned(),
            }),
            Err(error) => Err(error.into()),
        }
    }
}

/// The arguments of initdb for the locale of a database.
fn locale(database: &Value, to: PgVersion) -> Vec<String> {
    let text = |name: &str| database[name].as_str().filter(|text| !text.is_empty());
    let mut arguments = Vec::new();
    let mut add = |option: &str, value: Option<&str>| {
        arguments.extend(value.map(|value| format!("--{option}={value}")));
    };
    add("lc-collate", text("datcollate"));
    add("lc-ctype", text("datctype"));
    // Before PostgreSQL 15 there is only one provider, and no option for it.
    if to.at_least(15) {
        // The column is `datlocale` from PostgreSQL 17 on. Before that only ICU has one, `daticulocale`.
        let name = text("datlocale").or_else(|| text("daticulocale"));
        match text("datlocprovider") {
            Some("i") => {
                add("locale-provider", Some("icu"));
                add("icu-locale", name);
                add("icu-rules", text("daticurules"));
            }
            Some("b") => {
                add("locale-provider", Some("builtin"));
                add("builtin-locale", name);
            }
            Some(_) | None => add("locale-provider", Some("libc")),
        }
    }
    arguments
}

impl Prepared {
    /// Reads the upgrade that was prepared for this data directory.
    ///
    /// # Errors
    /// No upgrade was prepared, or its file cannot be read.
    pub fn read(data_dir: &Path) -> Result<Prepared, FileError> {
        let path = work_dir(data_dir).join(PREPARED_FILE);
        let text = fs::read(&path);
        text.and_then(|text| serde_json::from_slice(&text).map_err(io::Error::other))
            .map_err(FileError::wrap("read", &path))
    }

    /// Records why the upgrade failed, for the task that prepared it ([`Prepared::failure`]).
    pub fn give_up(data_dir: &Path, reason: &str) {
        let path = work_dir(data_dir).join(FAILURE_FILE);
        if let Err(error) = disk::write(&path, reason) {
            tracing::warn!("{error}");
        }
    }

    /// Why the upgrade failed, or `None` if no reason was recorded.
    #[must_use]
    pub fn failure(data_dir: &Path) -> Option<String> {
        fs::read_to_string(work_dir(data_dir).join(FAILURE_FILE)).ok()
    }

    /// Runs `pg_upgrade --link` and copies the configuration files to the new directory. The server must be stopped. Returns the settings that were
    /// left out.
    ///
    /// # Errors
    /// `pg_upgrade` or the copying fails. The current directory is intact, except that it may need [`marks::restore_control_file`].
    pub async fn link(&self, settings: &Settings) -> Result<Vec<String>, UpgradeError> {
        self.run(settings, "--link").await?;
        let new = self.with_new_programs(settings);
        let known = user_files::known_names(settings, &new).await?;
        let place = Replacement::Upgrade.staging_path(&settings.data_dir);
        let base = &settings.config_base_name;
        let gone = user_files::copy(&settings.data_dir, &place, base, &known)?;
        let base = place.join(format!("{base}.base.conf"));
        if !self.added_settings.is_empty() {
            disk::append(&base, &format!("\n{}", self.added_settings))?;
        }
        // The sync of `pg_upgrade` would not do. It then runs the new server once more with `fsync=off`, which rewrites files that crash recovery needs.
        syncing::sync_all(&self.staged(settings)).await?;
        Ok(gone)
    }

    /// The settings for the new binaries and the directory that has been linked and is not in place yet.
    #[must_use]
    pub fn staged(&self, settings: &Settings) -> Settings {
        Settings {
            data_dir: Replacement::Upgrade.staging_path(&settings.data_dir),
            ..self.with_new_programs(settings)
        }
    }

    fn with_new_programs(&self, settings: &Settings) -> Settings {
        Settings {
            bin_dir: Some(self.new_programs.clone()),
            ..settings.clone()
        }
    }

    /// Creates logical slots in the linked directory. That touches no table, so the old directory stays usable.
    pub async fn create_slots(
        &self,
        settings: &Settings,
        slots: &[slots::Slot],
        archives: bool,
    ) -> Result<(), UpgradeError> {
        let (new, work) = (self.staged(settings), work_dir(&settings.data_dir));
        for slot in slots {
            sorting::execute(
                &new,
                &work,
                archives,
                &slot.database,
                &[&slot.creation(false)],
            )
            .await?;
        }
        Ok(())
    }

    /// Gives the subscriptions in the linked directory what `pg_upgrade` has dropped. That too touches no table.
    pub async fn resume_subscriptions(
        &self,
        settings: &Settings,
        subscriptions: &[subscriptions::Subscription],
        archives: bool,
    ) -> Result<(), UpgradeError> {
        let (new, work) = (self.staged(settings), work_dir(&settings.data_dir));
        for together in subscriptions.chunk_by(|a, b| a.database == b.database) {
            let Some(first) = together.first() else {
                continue;
            };
            let statements = together.iter().flat_map(|it| it.statements());
            // One transaction is flushed once, however many tables there are.
            let statements = statements.collect::<Vec<_>>().join(";\n");
            sorting::execute(&new, &work, archives, &first.database, &[&statements]).await?;
        }
        Ok(())
    }

    /// Rebuilds the indexes that the new binaries sort differently. Call it once the new directory is in place and before a server is started there.
    /// `archives` says whether the cluster has a WAL archive.
    ///
    /// # Errors
    /// Some indexes were not rebuilt. They still count as built with the old collation version.
    pub async fn reindex_collations(
        &self,
        settings: &Settings,
        archives: bool,
    ) -> Result<(), UpgradeError> {
        let new = self.with_new_programs(settings);
        if !self.sorting.is_empty() {
            marks::mark_started(&settings.data_dir)?;
        }
        let work = work_dir(&settings.data_dir);
        let mut refused = Vec::new();
        for reindex_collations in &self.sorting {
            match reindex_collations.run(&new, &work, archives).await {
                Err(UpgradeError::Refused(reason)) => refused.push(reason),
                done => done?,
            }
        }
        match refused.is_empty() {
            true => Ok(()),
            false => Err(UpgradeError::Refused(refused.join("; "))),
        }
    }

    async fn run(&self, settings: &Settings, mode: &str) -> Result<(), UpgradeError> {
        let work = work_dir(&settings.data_dir);
        let output = binaries::run(self.command(settings, mode, &work)).await?;
        if output.status.success() {
            return Ok(());
        }
        Err(UpgradeError::Refused(complaint(&output, &work)))
    }

    fn command(&self, settings: &Settings, mode: &str, work: &Path) -> Command {
        let new = self.with_new_programs(settings);
        let path = |option: &str, path: &Path| {
            let mut argument = std::ffi::OsString::from(format!("--{option}="));
            argument.push(path);
            argument
        };
        let mut command = new.tool("pg_upgrade");
        command
            .current_dir(work)
            .arg(mode)
            .arg(path("old-bindir", &self.old_programs))
            .arg(path("new-bindir", &self.new_programs))
            .arg(path("old-datadir", &settings.data_dir))
            .arg(path(
                "new-datadir",
                &Replacement::Upgrade.staging_path(&settings.data_dir),
            ))
            .arg(format!("--username={}", self.founder))
            // The paths are relative to the working directory, because the options go through a shell.
            .arg(format!(
                "--old-options=-c config_file={OLD_CONFIG_FILE} -c hba_file={HBA_FILE}"
            ))
            .arg(format!(
                "--new-options=-c config_file={CONFIG_FILE} -c hba_file={HBA_FILE}"
            ))
            .arg(format!(
                "--jobs={}",
                std::thread::available_parallelism().map_or(1, NonZero::get)
            ));
        let to = crate::directory::major_version(&self.staged(settings).data_dir);
        command.args(to.is_some_and(|it| it.at_least(15)).then_some("--no-sync"));
        // These options reach both servers, so use only those that the older one has.
        command.env("PGOPTIONS", settings.program_options(&[]));
        // The check connects to the running server, which applies its normal authentication.
        if let Some(password) = settings.superuser.password.as_ref().map(Secret::expose) {
            command.env("PGPASSWORD", password);
        }
        command
    }
}

/// The reason why `pg_upgrade` failed, taken from its output and from the report files that it names.
fn complaint(output: &ToolOutput, work: &Path) -> String {
    let printed = format!("{}\n{}", output.stdout, output.stderr);
    let lines: Vec<&str> = printed.lines().map(str::trim).collect();
    // The output before the failure only lists the checks that passed.
    let failed = |line: &&str| line.ends_with("fatal") || line.contains("*failure*");
    let from = lines.iter().rposition(failed).unwrap_or_default();
    let relevant = lines.iter().skip(from).filter(|line| {
        !line.is_empty() && !failed(line) && !line.starts_with("Failure") && !line.ends_with(" ok")
    });
    let mut parts: Vec<String> = Vec::new();
    for line in relevant {
        let named = line.split('"').find(|word| word.ends_with(".log"));
        let file = match line.ends_with(".txt") {
            true => Some(*line),
            false => named,
        };
        match file.map(|file| report(&work.join(file))) {
            Some(report) if !report.is_empty() => parts.push(report),
            Some(_) | None => parts.push((*line).to_owned()),
        }
    }
    match parts.is_empty() {
        true => format!("pg_upgrade ended with {}", output.status),
        false => in_message(&parts.join(" ")),
    }
}

/// Summarises a report file in one line.
fn report(path: &Path) -> String {
    report_of(&fs::read_to_string(path).unwrap_or_default())
}

/// Joins a report's error lines, or its last lines if it has no errors.
fn report_of(text: &str) -> String {
    let is_error = |line: &&str| {
        ["error:", "ERROR:", "FATAL:"]
            .iter()
            .any(|it| line.contains(it))
    };
    let lines = || text.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut lines: Vec<&str> = match lines().any(|line| is_error(&line)) {
        true => lines().filter(is_error).collect(),
        false => lines().collect(),
    };
    let end = lines.split_off(lines.len().saturating_sub(MAX_REPORT_LINES));
    end.join("; ")
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::ExitStatus;

    use serde_json::json;

    use super::*;

    #[test]
    fn the_new_cluster_has_the_locale_of_the_old_one() {
        let of = |database: Value, to| locale(&database, PgVersion(to)).join(" ");
        let plain = json!({"datcollate": "C.UTF-8", "datctype": "en_US.UTF-8"});
        let libc = "--lc-collate=C.UTF-8 --lc-ctype=en_US.UTF-8";
        assert_eq!(of(plain.clone(), 140_000), libc);
        assert_eq!(of(plain, 170_000), format!("{libc} --locale-provider=libc"));
        let icu = json!({"datlocprovider": "i", "daticulocale": "de", "daticurules": null});
        assert_eq!(of(icu, 160_000), "--locale-provider=icu --icu-locale=de");
        let own = json!({"datlocprovider": "b", "datlocale": "C.UTF-8", "datcollate": "C"});
        assert_eq!(
            of(own, 180_000),
            "--lc-collate=C --locale-provider=builtin --builtin-locale=C.UTF-8"
        );
    }

    #[test]
    fn a_refusal_is_told_with_its_report() {
        let work = tempfile::tempdir().unwrap();
        let file = work.path().join("loadable_libraries.txt");
        fs::write(
            &file,
            "could not load library \"$libdir/old\": No such file\nIn database: shop\n",
        )
        .unwrap();
        let output = ToolOutput {
            status: ExitStatus::from_raw(256),
            stdout: format!(
                "Performing Consistency Checks\n-----\nChecking cluster versions   ok\nChecking for presence of required libraries   fatal\n\n\
                 Your installation references loadable libraries that are missing from the\nnew installation.  A list is in the file:\n    {}\nFailure, exiting\n",
                file.display()
            ),
            left_out: 0,
            stderr: String::new(),
        };
        assert_eq!(
            complaint(&output, work.path()),
            "Your installation references loadable libraries that are missing from the new installation.  A list is in the file: \
             could not load library \"$libdir/old\": No such file; In database: shop"
        );
        let silent = ToolOutput {
            stdout: String::new(),
            ..output
        };
        assert_eq!(
            complaint(&silent, work.path()),
            "pg_upgrade ended with exit status: 1"
        );
    }
}
