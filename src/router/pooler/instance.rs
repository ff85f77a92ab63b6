//! One run of PgBouncer: the one that serves clients, or one that only tries settings.

use std::cell::RefCell;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_postgres::process::Process;
use howdah_support::clock;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;
use tokio::task::JoinHandle;

use super::console::Console;
use super::counters::SharedCounters;
use super::files::RuntimeDir;
use super::outdated::Outdated;
use super::program::{self, Program};
use super::servers::Listeners;
use super::settings::PgBouncerSettings;

/// How long PgBouncer may take to start, and how often it is checked meanwhile.
const START_WAIT: (Duration, Duration) = (Duration::from_secs(30), Duration::from_millis(10));
/// How long a PgBouncer without clients may take to exit.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the remaining log lines after PgBouncer has exited.
const LOG_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How many of its errors are kept to say why PgBouncer did not start.
const MAX_COMPLAINTS: usize = 4;

/// A running PgBouncer. It is killed on drop.
pub(super) struct Instance {
    child: Child,
    process: Process,
    /// Reads the log, and returns its first errors once it ends.
    log: JoinHandle<Vec<String>>,
    can_stop_listening: bool,
    port: u16,
    /// The commands that restore the configured limits on server connections.
    limits: RefCell<[String; 2]>,
    outdated: Outdated,
    server: Listeners,
    home: RuntimeDir,
}

impl Instance {
    /// Starts the PgBouncer that serves clients, and waits until it listens.
    pub(super) async fn start(
        program: &Program,
        settings: &PgBouncerSettings,
        server: Listeners,
        counters: SharedCounters,
    ) -> anyhow::Result<Instance> {
        let home = RuntimeDir::prepare(settings)?;
        let show = move |line: &str| {
            program::forward_log_line(line);
            if let Some(name) = program::refused_parameter(line) {
                counters.note_refused(name);
            }
        };
        Instance::launch(program, settings, server, home, show).await
    }

    /// Starts a PgBouncer that no client can reach, to see whether it accepts these settings. A running one that is given a faulty file falls back
    /// to its defaults, which include no TLS.
    pub(super) async fn try_out(
        program: &Program,
        settings: &PgBouncerSettings,
        server: Listeners,
    ) -> anyhow::Result<Instance> {
        let (settings, home) = (settings.unreachable(), RuntimeDir::for_trial()?);
        Instance::launch(program, &settings, server, home, |_| {}).await
    }

    async fn launch(
        program: &Program,
        settings: &PgBouncerSettings,
        server: Listeners,
        home: RuntimeDir,
        show: impl Fn(&str) + Send + 'static,
    ) -> anyhow::Result<Instance> {
        home.write(settings, server)?;
        let port = settings.listen().port.unwrap_or_default();
        // A predecessor that was killed has left its socket, which would pass for this one's.
        let _ = std::fs::remove_file(home.path().join(format!(".s.PGSQL.{port}")));
        let mut child = program::command(&program.path, &home.configuration())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("start the pooler")?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        let process = pid.map(Process::open).transpose()?.flatten();
        let log = child.stderr.take().context("the pooler has no log")?;
        let log = tokio::spawn(async move {
            // Lines are read as bytes, because they repeat the names that clients send, in any encoding.
            let (mut lines, mut complaints) = (BufReader::new(log).split(b'\n'), Vec::new());
            while let Ok(Some(line)) = lines.next_segment().await {
                let line = String::from_utf8_lossy(&line);
                show(&line);
                let complaint =
                    program::complaint(&line).filter(|_| complaints.len() < MAX_COMPLAINTS);
                complaints.extend(complaint.map(str::to_owned));
            }
            complaints
        });
        let mut instance = Instance {
            child,
            process: process.context("the pooler exited immediately")?,
            log,
            can_stop_listening: program.can_stop_listening(),
            port,
            limits: RefCell::new(settings.limits()),
            outdated: Outdated::default(),
            server,
            home,
        };
        let began = clock::now();
        while !(instance.has_socket() && program::accepts_commands(instance.process.pid())) {
            if let Some(status) = instance.child.try_wait()? {
                let complaints = instance.complaints().await;
                if complaints.is_empty() {
                    bail!("PgBouncer ended: {status}");
                }
                bail!("PgBouncer does not start: {}", complaints.join("; "));
            }
            if clock::now().since(began) >= START_WAIT.0 {
                bail!(
                    "PgBouncer does not listen after {} s",
                    START_WAIT.0.as_secs()
                );
            }
            tokio::time::sleep(START_WAIT.1).await;
        }
        Ok(instance)
    }

    /// Waits for the rest of the log of a PgBouncer that has exited, and returns its first errors.
    async fn complaints(mut self) -> Vec<String> {
        let read = tokio::time::timeout(LOG_DRAIN_TIMEOUT, &mut self.log).await;
        read.ok().and_then(Result::ok).unwrap_or_default()
    }

    pub(super) async fn exited(&self) {
        self.process.exited().await;
    }

    /// Has PgBouncer close its server connections and exit. PostgreSQL would log each one that merely breaks.
    pub(super) async fn leave(self) {
        if self.signal(Signal::INT).is_ok() {
            let _is_late = tokio::time::timeout(LEAVE_TIMEOUT, self.exited())
                .await
                .is_err();
        }
    }

    /// Kills PgBouncer unless it has exited, and waits until its port is free.
    pub(super) async fn end(mut self) -> std::io::Result<std::process::ExitStatus> {
        self.signal(Signal::KILL)?;
        let status = self.child.wait().await;
        self.complaints().await;
        status
    }

    pub(super) fn directory(&self) -> &Path {
        self.home.path()
    }

    /// Whether PgBouncer's Unix socket exists. PgBouncer creates it last.
    pub(super) fn has_socket(&self) -> bool {
        self.directory()
            .join(format!(".s.PGSQL.{}", self.port))
            .exists()
    }

    /// Whether SIGTERM makes this PgBouncer close its ports and go on serving its clients.
    pub(super) fn can_stop_listening(&self) -> bool {
        self.can_stop_listening
    }

    /// The address of PgBouncer's Unix socket.
    pub(super) fn socket(&self) -> tokio_postgres::Config {
        let mut socket = tokio_postgres::Config::new();
        socket.host_path(self.directory()).port(self.port);
        socket
    }

    pub(super) fn console(&self) -> Console {
        Console::new(self.socket())
    }

    pub(super) fn outdated(&self) -> &Outdated {
        &self.outdated
    }

    pub(super) fn signal(&self, signal: Signal) -> std::io::Result<()> {
        self.process.signal(signal).map(drop)
    }

    /// Applies settings that [`Instance::try_out`] has accepted. Without the settings from `before`, PgBouncer rereads its files in any case.
    pub(super) async fn apply(
        &self,
        settings: &PgBouncerSettings,
        before: Option<&PgBouncerSettings>,
    ) -> anyhow::Result<()> {
        self.home.write(settings, self.server)?;
        self.limits.replace(settings.limits());
        // A reload can crash PgBouncer 1.24 while clients log in, and a crowd of new clients is what makes the pools shrink.
        if let Some(changes) = before.and_then(|it| settings.load_changes(it))
            && self.console().set(&changes).await.is_ok()
        {
            return Ok(());
        }
        Ok(self.signal(Signal::HUP)?)
    }

    /// Ends a pause, and lifts the limits of [`Console::stop_logins`].
    pub(super) async fn resume(&self, console: &mut Console) -> std::io::Result<()> {
        self.restore_limits(console).await?;
        self.signal(Signal::USR2)
    }

    /// Sets the limits on server connections back to the configured ones.
    pub(super) async fn restore_limits(&self, console: &mut Console) -> std::io::Result<()> {
        console.has_changed_limits = false;
        let commands = self.limits.borrow().clone();
        for command in commands {
            // A reload does the same, but clients would wait while it reads the certificates.
            if console.run(&command).await.is_err() {
                return self.signal(Signal::HUP);
            }
        }
        Ok(())
    }
}
