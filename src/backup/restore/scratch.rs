//! An isolated server that runs on restored files, beside this member's own. It is reachable only through a socket in its directory, and it connects
//! to nothing. That matters because the data includes whatever the original does to other systems: subscriptions, commands, and extensions with
//! background work.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use howdah_postgres::process::binaries::{self, ChildKind, ToolOutput};
use howdah_postgres::process::priority;
use howdah_postgres::server::needs::Needs;
use howdah_postgres::server::scratch::{self, Exit, ScratchServer};
use howdah_postgres::sql::{SqlError, Target};
use howdah_postgres::upkeep::subscriptions::NO_WORKERS;
use howdah_postgres::{Settings, directory};
use howdah_support::clock;
use tokio::process::Command;
use tokio::task::spawn_blocking;

use crate::options::PROGRAM;

/// The scratch server's configuration file. It is empty, because the original server's configuration does not suit the scratch server.
const CONFIG_FILE: &str = "postgresql.conf";
/// How long the scratch server's recovery may take.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The interval between two checks of whether the recovery has ended.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Settings that turn features off in the scratch server, each with the first major version that has it. `ALTER SYSTEM` may have turned them on for
/// the original, and those settings are restored with the data.
const SETTING_OVERRIDES: [(u32, &str); 15] = [
    // Extensions such as `pg_cron` start working as soon as the recovery ends.
    (0, "shared_preload_libraries="),
    (0, "session_preload_libraries="),
    (0, "local_preload_libraries="),
    (10, NO_WORKERS),
    (17, "event_triggers=off"),
    (0, "archive_command="),
    (15, "archive_library="),
    // Before PostgreSQL 12 these are in `recovery.conf`, which is written afresh for the recovery.
    (12, "archive_cleanup_command="),
    (12, "recovery_end_command="),
    (12, "primary_conninfo="),
    // There is no standby that could acknowledge a commit.
    (0, "synchronous_standby_names="),
    (0, "log_destination=stderr"),
    (0, "logging_collector=off"),
    (0, "external_pid_file="),
    (0, "ssl=off"),
];

/// The configuration of a [`ScratchServer`] on restored files.
#[derive(Debug)]
pub(crate) struct RestoredServer {
    /// The settings for connecting to the scratch server.
    pub settings: Settings,
    /// The directory of the server's socket and configuration.
    dir: PathBuf,
}

impl RestoredServer {
    /// Writes the configuration for a server on the restored files in `data_dir`. Creates `dir` if it is missing.
    ///
    /// # Errors
    /// Fails if `dir` or a file in it cannot be written.
    pub(crate) fn prepare(
        dir: &Path,
        data_dir: &Path,
        settings: &Settings,
    ) -> io::Result<RestoredServer> {
        crate::pgbackrest::create_directory(dir)?;
        fs::write(access(dir), "local all all trust\n")?;
        fs::write(dir.join(CONFIG_FILE), "")?;
        Ok(RestoredServer {
            settings: Settings {
                // The server runs at low priority, so a busy machine makes it slow to answer.
                answer_timeout: Some(Duration::from_secs(120)),
                ..scratch::settings(settings, data_dir, dir)
            },
            dir: dir.to_owned(),
        })
    }

    /// Starts the server with limits that are as high as the restored data needs. `more` holds additional settings as `name=value`.
    pub(crate) fn start(&self, more: &[String]) -> ScratchServer<'_, impl Future<Output = Exit>> {
        ScratchServer::new(&self.settings, self.run(more))
    }

    async fn run(&self, more: &[String]) -> Exit {
        let mut needs = Needs::to_recover(&self.settings).await;
        let data_dir = self.settings.data_dir.clone();
        let syncing = spawn_blocking(move || directory::syncing::server_setting(&data_dir)).await;
        let syncing = syncing.into_iter().flatten();
        let syncing = Vec::from_iter(syncing.map(|(name, value)| format!("{name}={value}")));
        loop {
            let options = [more, &needs.beyond(more), &syncing].concat();
            let ended = binaries::run(self.command(&options)).await?;
            if ended.status.success() || !needs.grow(&self.settings).await {
                return Ok(ended);
            }
        }
    }

    fn command(&self, more: &[String]) -> Command {
        let mut command = binaries::command("nice", ChildKind::Server);
        command
            .args(["-n", &priority::background()])
            .arg(self.settings.program("postgres"));
        scratch::confine(&mut command, &self.settings);
        let own = [
            format!("config_file={}", self.dir.join(CONFIG_FILE).display()),
            format!("hba_file={}", access(&self.dir).display()),
            "hot_standby=off".to_owned(),
            "shared_buffers=32MB".to_owned(),
            "autovacuum=off".to_owned(),
            // `exit_reason` parses the server's log, and `ALTER SYSTEM` may have set another language in the restored data.
            "lc_messages=C".to_owned(),
        ];
        let major = directory::major_version(&self.settings.data_dir);
        let is_known = |since: u32| major.map_or(since == 0, |major| major.at_least(since));
        let quiet = SETTING_OVERRIDES
            .iter()
            .filter(|(since, _)| is_known(*since));
        let quiet = quiet.map(|(_, option)| *option);
        for option in own.iter().chain(more).map(String::as_str).chain(quiet) {
            command.arg("-c").arg(option);
        }
        // An asynchronous fetch would share its lock and its spool with the member's own server, and times out if it loses that lock.
        command.env("PGBACKREST_ARCHIVE_ASYNC", "n");
        command.env("LC_MESSAGES", "C");
        command
    }

    /// Waits until the server takes writes. Returns a message as the error if the recovery takes too long.
    pub(crate) async fn recovered(&self) -> Result<(), String> {
        let until = clock::now() + RECOVERY_TIMEOUT;
        while clock::now() < until {
            if let Ok(session) = Target::local(&self.settings).connect().await
                && let Ok(false) = session.is_in_recovery().await
            {
                return Ok(());
            }
            tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        }
        let hours = RECOVERY_TIMEOUT.as_secs() / 3600;
        Err(format!("its recovery has not ended after {hours} h"))
    }
}

/// Rolls back the prepared transactions of a copy that is only read and then removed. Nobody else would end them, and their locks would block the
/// reading for ever.
pub(crate) async fn roll_back_prepared(scratch: &Settings) -> Result<(), SqlError> {
    const DATABASES_QUERY: &str = "SELECT datname::text FROM pg_catalog.pg_database
        WHERE datallowconn AND datname IN (SELECT database FROM pg_catalog.pg_prepared_xacts)";
    const ROLLBACKS_QUERY: &str =
        "SELECT pg_catalog.format('ROLLBACK PREPARED %L', gid) FROM pg_catalog.pg_prepared_xacts
        WHERE database = pg_catalog.current_database()";

    let target = Target::local(scratch).statement_limit(None);
    for row in target.connect().await?.query(DATABASES_QUERY, &[]).await? {
        let inside = target.clone().database(row.get(0)).connect().await?;
        for rollback in inside.query(ROLLBACKS_QUERY, &[]).await? {
            inside.execute(rollback.get(0)).await?;
        }
    }
    Ok(())
}

fn access(dir: &Path) -> PathBuf {
    dir.join("pg_hba.conf")
}

/// Extracts from the server's log why it exited.
pub(crate) fn exit_reason(output: &ToolOutput) -> String {
    let mut lines = output.stderr.lines().rev();
    let last = lines.find(|line| line.contains("FATAL") || line.contains("PANIC"));
    let last = last.map(|line| line.split_once("FATAL:").map_or(line, |(_, reason)| reason));
    let last = last.unwrap_or("it exited unexpectedly").trim();
    // PostgreSQL does not report why the archive failed to supply a file, so add pgBackRest's error.
    let printed = output.stderr.rsplit_once("ERROR: [");
    match printed.and_then(|(_, reason)| reason.lines().next()) {
        Some(reason) => format!("{last}; {PROGRAM}: [{reason}"),
        None => last.to_owned(),
    }
}
