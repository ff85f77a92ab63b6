//! Runs PgBouncer beside the router, so that clients keep their sessions while the server behind them is replaced.
//!
//! PgBouncer is a child of the router's process and connects through the router, which knows where the primary is. A primary reports that it is
//! draining before it stops. PgBouncer is then paused, and resumed once a primary serves again (`pause`). It cannot be left paused by a dead router,
//! because it exits with the router and the next one starts unpaused.

mod pause;
mod program;
mod settings;

use std::convert::Infallible;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::watch;
use tokio_postgres::NoTls;

use crate::config::{Loaded, secrets};
use crate::postgres::process::Process;
use crate::types::Moment;
use crate::{causes, clock};

pub(crate) use pause::Primary;
use pause::{AdminCommand, Pause};
pub use program::{BECOME_POOLER, prepare_exec};
use settings::Settings;

/// The first and the longest delay before PgBouncer is restarted.
const RESTART_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// After PgBouncer has run for this long, the restart delay is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(60);
/// How often a starting PgBouncer is checked for readiness.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for each remaining log line after PgBouncer has exited.
const LOG_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The first and the longest delay before the pooler's own session is reopened. In a new cluster, its role appears shortly after the primary.
const RECONNECT_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_secs(30));
/// How long to sleep when nothing is scheduled.
const IDLE_SLEEP: Duration = Duration::from_secs(86_400);

/// Supervises one PgBouncer.
pub(crate) struct Pooler {
    /// The configuration. A SIGHUP reloads it.
    pub(crate) loaded: Loaded,
    /// The address of the router's listener for PgBouncer.
    pub(crate) server: SocketAddr,
    /// What the router knows of the primary.
    pub(crate) primary: watch::Receiver<Primary>,
    /// The stream of SIGHUP signals.
    pub(crate) hangups: tokio::signal::unix::Signal,
}

impl Pooler {
    /// Keeps PgBouncer running. Never returns.
    pub(crate) async fn run(mut self) {
        let (mut wait, mut is_first) = (RESTART_BACKOFF.0, true);
        loop {
            let started = clock::now();
            match self.serve().await {
                // PgBouncer was stopped because its new settings need a restart.
                Ok(()) => continue,
                Err(error) => {
                    if clock::now().since(started) >= BACKOFF_RESET_UPTIME {
                        wait = RESTART_BACKOFF.0;
                    }
                    let (error, seconds) = (causes::line(&error), wait.as_secs_f32());
                    // The first failure may be temporary: a predecessor may still hold the port, or the member may still be generating passwords.
                    if std::mem::take(&mut is_first) {
                        tracing::info!("no pooler yet: {error}");
                    } else {
                        tracing::error!(
                            "the pooler is not running; retrying in {seconds} s: {error}"
                        );
                    }
                }
            }
            tokio::select! {
                () = tokio::time::sleep(wait) => wait = (wait * 2).min(RESTART_BACKOFF.1),
                _ = self.hangups.recv() => {
                    self.read_again();
                    wait = RESTART_BACKOFF.0;
                }
            }
        }
    }

    fn settings(&self) -> anyhow::Result<Settings> {
        let config = &self.loaded.config;
        let replication = &config.postgresql.authentication.replication.password;
        let kept = || secrets::kept_replication(&config.postgresql.data_dir);
        let replication = replication.clone().or_else(kept);
        let Some(password) = config.pooler.password(replication.as_ref()) else {
            bail!(
                "PATRONI_POOLER_PASSWORD is not set, and there is no replication password to derive it from"
            );
        };
        let (database, wait) = (&config.local_database(), config.router.wait);
        let settings = Settings::new(&config.pooler, database, wait, password);
        settings.context("pooler.listen is not set")
    }

    /// Reloads the configuration. An invalid one is logged and ignored.
    fn read_again(&mut self) {
        match self.loaded.reload() {
            Ok(loaded) => self.loaded = loaded,
            Err(faults) => tracing::error!("the pooler keeps its settings: {faults}"),
        }
    }

    /// Runs PgBouncer from its start to its exit. Returns `Ok` if it was stopped to apply new settings.
    async fn serve(&mut self) -> anyhow::Result<()> {
        let mut settings = self.settings()?;
        let (program, title) = program::find().await?;
        let home = RuntimeDir::prepare(&settings)?;
        home.write(&settings, self.server)?;
        let mut child = program::command(&program, &home.configuration())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("start the pooler")?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        let process = pid.map(Process::open).transpose()?.flatten();
        let process = process.context("the pooler exited immediately")?;
        let mut log_lines = child
            .stderr
            .take()
            .map(|log_lines| BufReader::new(log_lines).lines());
        let mut pause = Pause::default();
        let mut is_ready = false;
        let mut presence = std::pin::pin!(show_presence(settings.own_session(&home.0)));
        loop {
            let now = clock::now();
            let primary = *self.primary.borrow_and_update();
            if !is_ready && home.has_socket(&settings) && program::accepts_commands(process.pid()) {
                is_ready = true;
                announce(&title, &settings, &home);
            }
            let order = if is_ready {
                pause.next(primary, now)
            } else {
                None
            };
            if let Some(order) = order {
                give(order, primary, &process);
            }
            let due = match is_ready {
                true => pause
                    .ends()
                    .map_or(IDLE_SLEEP, |end: Moment| now.until(end)),
                false => READY_POLL_INTERVAL,
            };
            let line = async {
                match &mut log_lines {
                    Some(log_lines) => log_lines.next_line().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                line = line => match line {
                    Ok(Some(line)) => program::forward_log_line(&line),
                    Ok(None) | Err(_) => log_lines = None,
                },
                ended = child.wait() => {
                    while let Some(lines) = &mut log_lines
                        && let Ok(Ok(Some(line))) = tokio::time::timeout(LOG_DRAIN_TIMEOUT, lines.next_line()).await
                    {
                        program::forward_log_line(&line);
                    }
                    bail!("PgBouncer ended: {}", ended?);
                }
                changed = self.primary.changed() => changed.context("updates from the members have stopped")?,
                () = tokio::time::sleep(due) => {}
                never = &mut presence, if is_ready => match never {},
                _ = self.hangups.recv() => {
                    self.read_again();
                    let wanted = self.settings()?;
                    if wanted.need_restart(&settings) {
                        tracing::info!("restarting the pooler to apply its new settings");
                        child.kill().await?;
                        return Ok(());
                    }
                    // Reload even if the settings are unchanged, because certificates may have been renewed.
                    home.write(&wanted, self.server)?;
                    process.signal(Signal::HUP)?;
                    presence.set(show_presence(wanted.own_session(&home.0)));
                    settings = wanted;
                }
            }
        }
    }
}

/// Keeps a session of the pooler's own open for ever. By this session, an agent that is about to stop the server sees that there is a pooler and
/// whether it has paused.
async fn show_presence(session: tokio_postgres::Config) -> Infallible {
    let mut wait = RECONNECT_BACKOFF.0;
    loop {
        if let Ok((_client, connection)) = session.connect(NoTls).await {
            wait = RECONNECT_BACKOFF.0;
            let _ = connection.await;
        }
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(RECONNECT_BACKOFF.1);
    }
}

fn announce(title: &str, settings: &Settings, home: &RuntimeDir) {
    let (listen, place) = (settings.listen(), home.0.display());
    let port = listen.port.unwrap_or_default();
    tracing::info!(
        "{title} listens on {listen}; its console: psql -h {place} -p {port} -U pgbouncer pgbouncer"
    );
    if settings.shares_sessions() {
        tracing::info!(
            "through the pooler, session state does not outlive a transaction: SET, temporary tables, advisory locks and LISTEN do not persist"
        );
    }
}

/// Pauses or resumes PgBouncer. The signals do what `PAUSE` and `RESUME` do on its console.
fn give(order: AdminCommand, primary: Primary, process: &Process) {
    let (signal, what) = match (order, primary) {
        (AdminCommand::Pause, _) => (Signal::USR1, "clients wait: the primary is about to stop"),
        (AdminCommand::Resume, Primary::Serves) => {
            (Signal::USR2, "clients go on: there is a primary")
        }
        (AdminCommand::Resume, _) => (
            Signal::USR2,
            "clients wait no longer, although there is no primary",
        ),
    };
    match process.signal(signal) {
        Ok(_) => tracing::info!("pooler: {what}"),
        Err(error) => tracing::error!("the pooler cannot be told that {what}: {error}"),
    }
}

/// The private directory for PgBouncer's files and socket. It is deleted on drop.
struct RuntimeDir(PathBuf);

impl RuntimeDir {
    /// Creates the directory in the first usable location. That is usually in memory, and its path must be short enough for a socket.
    fn prepare(settings: &Settings) -> anyhow::Result<RuntimeDir> {
        let listen = settings.listen();
        let port = listen.port.unwrap_or_default();
        let name = match listen.host.as_str() {
            "" | "*" | "0.0.0.0" | "::" => format!("pooler-{port}"),
            host => format!("pooler-{host}-{port}"),
        };
        let places = [
            PathBuf::from("/var/run/postgresql"),
            std::env::temp_dir(),
            PathBuf::from("/dev/shm"),
        ];
        let mut refused = Vec::new();
        for place in places {
            let path = place.join(&name);
            match own_directory(&path) {
                Ok(()) => return Ok(RuntimeDir(path)),
                Err(error) => refused.push(format!("{}: {error}", path.display())),
            }
        }
        bail!(
            "cannot create a directory for the pooler: {}",
            refused.join("; ")
        )
    }

    fn configuration(&self) -> PathBuf {
        self.0.join("pgbouncer.ini")
    }

    /// Whether PgBouncer's Unix socket exists. PgBouncer creates it last, so it is listening by then.
    fn has_socket(&self, settings: &Settings) -> bool {
        let port = settings.listen().port.unwrap_or_default();
        self.0.join(format!(".s.PGSQL.{port}")).exists()
    }

    fn write(&self, settings: &Settings, server: SocketAddr) -> anyhow::Result<()> {
        let users = self.0.join(settings::AUTH_FILE);
        place(&users, &settings.users())?;
        let text = settings.configuration(&self.0, server);
        place(&self.configuration(), &text)
    }
}

impl Drop for RuntimeDir {
    fn drop(&mut self) {
        // The directory contains a password.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Creates a directory that only this user can access, or checks that an existing one is such a directory.
fn own_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => return made,
    }
    let found = fs::symlink_metadata(path)?;
    let me = rustix::process::geteuid().as_raw();
    if !found.is_dir() || found.uid() != me || found.mode() & 0o077 != 0 {
        return Err(io::Error::other(
            "it already exists and is not private to this user",
        ));
    }
    Ok(())
}

fn place(path: &Path, text: &str) -> anyhow::Result<()> {
    let draft = path.with_extension("new");
    let written = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&draft)?;
        file.write_all(text.as_bytes())?;
        fs::rename(&draft, path)
    };
    written().with_context(|| format!("write {}", path.display()))
}
