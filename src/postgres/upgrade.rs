//! To another major version in place: PostgreSQL's own `pg_upgrade` makes a new data directory beside the present one, whose tables are hard
//! links to those of the present one, so that it takes seconds for any amount of data.
//!
//! It comes in two halves. Everything that can be known beforehand is found out while clients are served ([`Preparation`]); with the server
//! stopped, only the links are made ([`Prepared::link`]). Until a server has been started on the new directory, there is a way back ([`marks`]).

pub mod carry;
pub mod marks;
mod rehearsal;
mod sorting;

use std::fs;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::Command;

use crate::config::Secret;
use crate::postgres::Settings;
use crate::postgres::collations::Stale;
use crate::postgres::control::{self, ControlData, ControlError};
use crate::postgres::directory::exchange::{ExchangeError, Occasion};
use crate::postgres::directory::{Removal, remove, with_suffix};
use crate::postgres::files::inquire;
use crate::postgres::files::params::Parameters;
use crate::postgres::files::render;
use crate::postgres::files::write::FileError;
use crate::postgres::process::binaries::{self, ToolError, ToolOutput};
use crate::postgres::process::output::in_message;
use crate::postgres::process::{self, Process};
use crate::postgres::sql::{Session, SqlError, Target};
use crate::postgres::subscriptions;
use crate::types::PgVersion;

use sorting::Resort;

/// The configuration of both servers while they are upgraded, and who may connect to them, in the working directory.
const CONFIGURATION: &str = "upgrade.conf";
const ACCESS: &str = "access.conf";
/// What [`Prepared`] is, for whoever stops the server.
const PREPARED: &str = "prepared.json";
/// Why it came to nothing.
const FAILURE: &str = "failure";
/// How both servers are told. Relative to where they are started: the option goes through a shell, and a path may have any character.
const OPTIONS: &str = "-c config_file=upgrade.conf -c hba_file=access.conf";

/// What both servers take from the present one. Extensions may insist on being loaded at the start, and a large schema needs as many locks as
/// there are tables.
const SHARED: &str = "SELECT name, setting FROM pg_catalog.pg_settings WHERE name IN (
    'shared_preload_libraries', 'max_connections', 'max_locks_per_transaction', 'max_worker_processes', 'max_wal_senders',
    'max_replication_slots', 'max_prepared_transactions', 'wal_level')";

/// The role that made the cluster: `pg_upgrade` must be that one.
const FOUNDER: &str = "SELECT rolname::text FROM pg_catalog.pg_roles WHERE oid = 10";
/// The database that nobody changes: what the cluster was made with. Its columns differ from major to major.
const TEMPLATE: &str =
    "SELECT pg_catalog.to_jsonb(d)::text, pg_catalog.pg_encoding_to_char(d.encoding)::text
    FROM pg_catalog.pg_database AS d WHERE datname = 'template0'";

/// How many lines of a report of `pg_upgrade` are shown.
const LINES: usize = 20;

/// Why the data cannot get another major version.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// In the words of `pg_upgrade`.
    #[error("{0}")]
    Refused(String),
    /// A setting in files that are not in the data directory.
    #[error("PostgreSQL {major} does not take the configuration in {}: {reason}", path.display())]
    Configuration {
        /// The other major.
        major: String,
        path: PathBuf,
        /// In the program's words.
        reason: String,
    },
    /// The new directory could not take the place of the present one.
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
    /// The server did not say what it is.
    #[error("cannot ask PostgreSQL: {0}")]
    Sql(#[from] SqlError),
    /// The server's control file could not be read.
    #[error(transparent)]
    Control(#[from] ControlError),
}

/// Where both directories' programs are, and who they are run by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preparation {
    /// The present server.
    pub settings: Settings,
    pub old_programs: PathBuf,
    /// The programs of the new major version.
    pub new_programs: PathBuf,
    /// Which one that is.
    pub to: PgVersion,
}

/// What an upgrade will not take along.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Foreseen {
    /// Settings that the other major does not know.
    pub gone: Vec<String>,
    /// What it does not take of the schema, in its words: most likely `pg_upgrade` will fail for it.
    pub refused: Vec<String>,
    /// What it sorts otherwise, and is built anew while nobody can write.
    pub resorted: Vec<Stale>,
}

/// A new data directory that lacks nothing but the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    old_programs: PathBuf,
    new_programs: PathBuf,
    founder: String,
    #[serde(default)]
    sorting: Vec<Resort>,
}

/// Where the programs work and leave their reports.
fn workplace(data_dir: &Path) -> PathBuf {
    with_suffix(&Occasion::Upgrade.grows(data_dir), ".work")
}

/// Ends an upgrade that was not completed, and removes what is left of it.
///
/// # Errors
/// Something of it is still there.
pub async fn abandon(data_dir: &Path) -> Result<(), FileError> {
    end(data_dir).await;
    marks::revive(data_dir)?;
    remove(&workplace(data_dir), Removal::Scratch)?;
    Occasion::Upgrade.clear(data_dir)
}

/// Removes what was replaced by upgraded data, once those are in use.
///
/// # Errors
/// It is still there.
pub fn tidy(data_dir: &Path) -> Result<(), FileError> {
    if marks::is_unused(data_dir) {
        return Ok(());
    }
    remove(&workplace(data_dir), Removal::Scratch)?;
    remove(
        &Occasion::Upgrade.keeps(data_dir),
        Removal::ReplacedByUpgrade,
    )
}

/// Ends the programs of an upgrade and their servers: an agent that was killed could not.
async fn end(data_dir: &Path) {
    let places = [workplace(data_dir), Occasion::Upgrade.grows(data_dir)];
    let [Ok(work), Ok(new), Ok(old)] =
        [&places[0], &places[1], data_dir].map(|place| place.canonicalize())
    else {
        return;
    };
    let belongs = |process: &Process| {
        let place = fs::read_link(format!("/proc/{}/cwd", process.pid()));
        place.is_ok_and(|place| {
            // The old server is told its configuration in the same way.
            let is_told = || {
                process
                    .command_line()
                    .is_some_and(|line| line.contains(CONFIGURATION))
            };
            place == work || place == new || (place == old && is_told())
        })
    };
    for process in process::all().filter(belongs) {
        let pid = process.pid();
        tracing::warn!(pid, "ending what is left of an upgrade");
        process::kill_tree(&process).await;
    }
}

impl Preparation {
    /// The other major's programs.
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

    /// Makes the new data directory and has `pg_upgrade` look at the running server.
    ///
    /// # Errors
    /// [`UpgradeError`]; what is there then is for [`abandon`].
    pub async fn prepare(&self) -> Result<Foreseen, UpgradeError> {
        let data_dir = &self.settings.data_dir;
        abandon(data_dir).await?;
        tidy(data_dir)?;
        let new = Occasion::Upgrade.begin(data_dir)?;
        let work = workplace(data_dir);
        fs::DirBuilder::new()
            .mode(0o700)
            .create(&work)
            .map_err(FileError::wrap("create", &work))?;
        let session = Target::local(&self.settings)
            .named("Patroni")
            .connect()
            .await?;
        let founder: String = session.query_one(FOUNDER, &[]).await?.get(0);
        let version = session.version().await?;
        let control = control::read(&self.settings).await?;
        self.configure(&session, &work).await?;
        let gone = self.try_configuration(&work).await?;
        self.initdb(&session, &founder, &control, &new).await?;
        let empty = self.new_settings(new.clone());
        let rehearsed = rehearsal::rehearse(&self.settings, &empty, &work, version).await?;
        let (sorting, resorted) = rehearsed.sorting;
        // `pg_upgrade` wants an empty one.
        Occasion::Upgrade.begin(data_dir)?;
        self.initdb(&session, &founder, &control, &new).await?;
        drop(session);
        let prepared = Prepared {
            old_programs: self.old_programs.clone(),
            new_programs: self.new_programs.clone(),
            founder,
            sorting,
        };
        prepared.run(&self.settings, "--check").await?;
        let text = serde_json::to_vec(&prepared).map_err(io::Error::other)?;
        let path = work.join(PREPARED);
        fs::write(&path, text).map_err(FileError::wrap("write", &path))?;
        Ok(Foreseen {
            gone,
            refused: rehearsed.refused,
            resorted,
        })
    }

    /// An empty cluster that is like the present one in everything that cannot be changed later.
    async fn initdb(
        &self,
        session: &Session,
        founder: &str,
        control: &ControlData,
        new: &Path,
    ) -> Result<(), UpgradeError> {
        let row = session.query_one(TEMPLATE, &[]).await?;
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

    /// What both servers go by while they are upgraded.
    async fn configure(&self, session: &Session, work: &Path) -> Result<(), UpgradeError> {
        let shared = session.query(SHARED, &[]).await?;
        let mut shared: Parameters = shared
            .iter()
            .map(|row| (row.get::<_, String>(0), row.get::<_, String>(1)))
            .collect();
        shared.set("logging_collector", "off");
        // From 17 on `pg_upgrade` sees to it itself.
        if subscriptions::exist(session.version().await?)
            && let Some((name, value)) = subscriptions::NO_WORKERS.split_once('=')
        {
            shared.set(name, value);
        }
        for (name, text) in [
            (CONFIGURATION, render::settings(&shared).as_str()),
            (ACCESS, "local all all trust\n"),
        ] {
            let path = work.join(name);
            fs::write(&path, text).map_err(FileError::wrap("write", &path))?;
        }
        Ok(())
    }

    /// Whether the other major takes the configuration files that are there; the settings that it does not know.
    async fn try_configuration(&self, work: &Path) -> Result<Vec<String>, UpgradeError> {
        let trial = work.join("configuration");
        fs::create_dir(&trial).map_err(FileError::wrap("create", &trial))?;
        let new = self.new_settings(trial.clone());
        let known = inquire::known_names(&new).await?;
        let old = &self.settings;
        let gone = carry::carry(&old.data_dir, &trial, &old.config_base_name, &known)?;
        let tried = inquire::value_by_files(&new, "port").await;
        fs::remove_dir_all(&trial).map_err(FileError::wrap("remove", &trial))?;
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
    // Before 15 there was but one provider, and no such option.
    if to.at_least(15) {
        // From 17 on it has this name; before, only ICU had one.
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
    /// What was prepared beside this data directory.
    ///
    /// # Errors
    /// Nothing was, or it cannot be read.
    pub fn read(data_dir: &Path) -> Result<Prepared, FileError> {
        let path = workplace(data_dir).join(PREPARED);
        let text = fs::read(&path);
        text.and_then(|text| serde_json::from_slice(&text).map_err(io::Error::other))
            .map_err(FileError::wrap("read", &path))
    }

    /// Leaves the reason why it came to nothing where whoever has prepared it looks ([`Prepared::failure`]).
    pub fn give_up(data_dir: &Path, reason: &str) {
        let path = workplace(data_dir).join(FAILURE);
        if let Err(error) = fs::write(&path, reason) {
            tracing::warn!("cannot write {}: {error}", path.display());
        }
    }

    /// Why it came to nothing; `None`: nobody has said so.
    #[must_use]
    pub fn failure(data_dir: &Path) -> Option<String> {
        fs::read_to_string(workplace(data_dir).join(FAILURE)).ok()
    }

    /// Makes the new directory of the present one, on which no server runs. The settings that are left out.
    ///
    /// # Errors
    /// [`UpgradeError`]. The present directory is whole, but for [`marks::revive`].
    pub async fn link(&self, settings: &Settings) -> Result<Vec<String>, UpgradeError> {
        self.run(settings, "--link").await?;
        let new = Settings {
            bin_dir: Some(self.new_programs.clone()),
            ..settings.clone()
        };
        let known = inquire::known_names(&new).await?;
        let place = Occasion::Upgrade.grows(&settings.data_dir);
        let base = &settings.config_base_name;
        Ok(carry::carry(&settings.data_dir, &place, base, &known)?)
    }

    /// Builds anew what the new programs sort otherwise, once the new directory is in its place and before a server is started there. `archives`: the
    /// cluster has an archive.
    ///
    /// # Errors
    /// Some of it is as it was, and counts as made by other rules.
    pub async fn resort(&self, settings: &Settings, archives: bool) -> Result<(), UpgradeError> {
        let new = Settings {
            bin_dir: Some(self.new_programs.clone()),
            ..settings.clone()
        };
        if !self.sorting.is_empty() {
            marks::use_up(&settings.data_dir)?;
        }
        let work = workplace(&settings.data_dir);
        let mut refused = Vec::new();
        for resort in &self.sorting {
            match resort.run(&new, &work, archives).await {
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
        let work = workplace(&settings.data_dir);
        let output = binaries::run(self.command(settings, mode, &work)).await?;
        if output.status.success() {
            return Ok(());
        }
        Err(UpgradeError::Refused(complaint(&output, &work)))
    }

    fn command(&self, settings: &Settings, mode: &str, work: &Path) -> Command {
        let new = Settings {
            bin_dir: Some(self.new_programs.clone()),
            ..settings.clone()
        };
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
                &Occasion::Upgrade.grows(&settings.data_dir),
            ))
            .arg(format!("--username={}", self.founder))
            .arg(format!("--old-options={OPTIONS}"))
            .arg(format!("--new-options={OPTIONS}"))
            .arg(format!(
                "--jobs={}",
                std::thread::available_parallelism().map_or(1, NonZero::get)
            ));
        // Both servers are asked, and the older one knows less.
        command.env("PGOPTIONS", settings.program_options(&[]));
        // For the look at the running server, which asks as it asks everybody.
        if let Some(password) = settings.superuser.password.as_ref().map(Secret::expose) {
            command.env("PGPASSWORD", password);
        }
        command
    }
}

/// Why `pg_upgrade` refuses, in its words, with what it has written into files about it.
fn complaint(output: &ToolOutput, work: &Path) -> String {
    let said = format!("{}\n{}", output.stdout, output.stderr);
    let lines: Vec<&str> = said.lines().map(str::trim).collect();
    // Everything before is a list of what was in order.
    let failed = |line: &&str| line.ends_with("fatal") || line.contains("*failure*");
    let from = lines.iter().rposition(failed).unwrap_or_default();
    let told = lines.iter().skip(from).filter(|line| {
        !line.is_empty() && !failed(line) && !line.starts_with("Failure") && !line.ends_with(" ok")
    });
    let mut parts: Vec<String> = Vec::new();
    for line in told {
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

/// A report in one line.
fn report(path: &Path) -> String {
    report_of(&fs::read_to_string(path).unwrap_or_default())
}

/// The errors in it, or else its end.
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
    let end = lines.split_off(lines.len().saturating_sub(LINES));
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
