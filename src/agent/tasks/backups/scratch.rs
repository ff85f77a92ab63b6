//! A server on restored files, beside this member's own: nobody reaches it but through a socket in its directory, and it reaches nobody. What
//! the original does to the world around it is in the data, too: subscriptions, commands, extensions that work by themselves.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;

use crate::backup::options::PROGRAM;
use crate::clock;
use crate::postgres::Settings;
use crate::postgres::directory;
use crate::postgres::process::binaries::{self, ChildKind, ToolOutput};
use crate::postgres::sql::Target;
use crate::postgres::subscriptions::NO_WORKERS;

/// An empty one: that of the other server is not for this one.
const CONFIGURATION: &str = "postgresql.conf";
/// How long its recovery may take.
const RECOVERY: Duration = Duration::from_secs(24 * 3600);
/// Between two questions whether it has ended.
const PAUSE: Duration = Duration::from_millis(200);

/// What it does without, since which major version there is such a setting. `ALTER SYSTEM` may have set it for the original, and that came with
/// the data.
const QUIET: [(u32, &str); 15] = [
    // `pg_cron` and its like go to work as soon as the recovery ends.
    (0, "shared_preload_libraries="),
    (0, "session_preload_libraries="),
    (0, "local_preload_libraries="),
    (10, NO_WORKERS),
    (17, "event_triggers=off"),
    (0, "archive_command="),
    (15, "archive_library="),
    // Before 12 these are in a file of their own, which is made for the recovery.
    (12, "archive_cleanup_command="),
    (12, "recovery_end_command="),
    (12, "primary_conninfo="),
    // Nobody follows who could confirm a commit.
    (0, "synchronous_standby_names="),
    (0, "log_destination=stderr"),
    (0, "logging_collector=off"),
    (0, "external_pid_file="),
    (0, "ssl=off"),
];

/// Such a server; it need not run.
#[derive(Debug)]
pub(super) struct Scratch {
    /// How it is reached.
    pub(super) settings: Settings,
    /// Where its socket and its configuration are.
    dir: PathBuf,
}

impl Scratch {
    /// `data_dir`: the restored files. `dir` is made where it is missing.
    ///
    /// # Errors
    /// Something cannot be written there.
    pub(super) fn prepare(dir: &Path, data_dir: &Path, settings: &Settings) -> io::Result<Scratch> {
        (fs::DirBuilder::new().recursive(true).mode(0o700)).create(dir)?;
        fs::write(access(dir), "local all all trust\n")?;
        fs::write(dir.join(CONFIGURATION), "")?;
        Ok(Scratch {
            settings: Settings {
                data_dir: data_dir.to_owned(),
                config_dir: data_dir.to_owned(),
                unix_socket_directories: Some(vec![dir.display().to_string()]),
                use_unix_socket: true,
                ..settings.clone()
            },
            dir: dir.to_owned(),
        })
    }

    /// What starts it. `more`: settings as `name=value`.
    pub(super) fn command(&self, more: &[String]) -> Command {
        let mut command = binaries::command("nice", ChildKind::Server);
        command
            .args(["-n", "10"])
            .arg(self.settings.program("postgres"));
        command.arg("-D").arg(&self.settings.data_dir);
        let own = [
            format!("config_file={}", self.dir.join(CONFIGURATION).display()),
            format!("hba_file={}", access(&self.dir).display()),
            format!("unix_socket_directories={}", self.dir.display()),
            "listen_addresses=".to_owned(),
            format!("port={}", self.settings.port),
            "hot_standby=off".to_owned(),
            "shared_buffers=32MB".to_owned(),
            "autovacuum=off".to_owned(),
            // Its last words are read here, and what ALTER SYSTEM has set came with the data.
            "lc_messages=C".to_owned(),
        ];
        let major = directory::major_version(&self.settings.data_dir);
        let is_known = |since: u32| major.map_or(since == 0, |major| major.at_least(since));
        let quiet = QUIET.iter().filter(|(since, _)| is_known(*since));
        let quiet = quiet.map(|(_, option)| *option);
        for option in own.iter().chain(more).map(String::as_str).chain(quiet) {
            command.arg("-c").arg(option);
        }
        command.env("LC_MESSAGES", "C").kill_on_drop(true);
        command
    }

    /// Waits until it takes writes; `Err`: it takes too long, in words.
    pub(super) async fn recovered(&self) -> Result<(), String> {
        let until = clock::now() + RECOVERY;
        while clock::now() < until {
            if let Ok(session) = Target::local(&self.settings)
                .named("Patroni")
                .connect()
                .await
                && let Ok(false) = session.is_in_recovery().await
            {
                return Ok(());
            }
            tokio::time::sleep(PAUSE).await;
        }
        let hours = RECOVERY.as_secs() / 3600;
        Err(format!("its recovery has not ended after {hours} h"))
    }
}

fn access(dir: &Path) -> PathBuf {
    dir.join("pg_hba.conf")
}

/// Why it has ended, from its last words.
pub(super) fn last_words(output: &ToolOutput) -> String {
    let mut lines = output.stderr.lines().rev();
    let last = lines.find(|line| line.contains("FATAL") || line.contains("PANIC"));
    let last = last.map(|line| line.split_once("FATAL:").map_or(line, |(_, reason)| reason));
    let last = last.unwrap_or("it ended by itself").trim();
    // Why the archive did not hand a file out, PostgreSQL does not say.
    let said = output.stderr.rsplit_once("ERROR: [");
    match said.and_then(|(_, reason)| reason.lines().next()) {
        Some(reason) => format!("{last}; {PROGRAM}: [{reason}"),
        None => last.to_owned(),
    }
}
