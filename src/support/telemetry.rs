//! Logging: Patroni's line format (plain or JSON), to standard error or a rotated file (spec/configuration.md §3.2).
//!
//! A line's message is the event's message followed by its fields as `key=value`. `form` formats the lines, `queue` keeps the loop from waiting
//! for the log's reader, and `repeats` suppresses repeated messages. All settings can change while the process runs.

mod form;
mod loggers;
mod queue;
mod repeats;
mod rotated;
mod section;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use chrono::Local;
use howdah_core::mutex::lock;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

use form::{LineFormat, LogEvent};
use queue::{Queue, Sink};
use repeats::{Action, Repeats};
use rotated::RotatingFile;

pub use queue::Backlog;
pub use section::{Log, LogFormat, LogLevel};

/// How long an exiting process waits for its last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq)]
pub struct LogSettings {
    /// A template, or the fields of JSON lines.
    pub format: LogFormat,
    /// A strftime format, or `None` for `YYYY-MM-DD HH:MM:SS,mmm`.
    pub dateformat: Option<String>,
    /// The level as Patroni names it: DEBUG, INFO, WARNING, ERROR or CRITICAL.
    pub level: String,
    /// Levels of single modules ("howdah::stores" → "DEBUG").
    pub loggers: Vec<(String, String)>,
    /// Fields added to every JSON line.
    pub static_fields: Map<String, Value>,
    /// The limit on lines waiting to be written, or 0 for no limit.
    pub max_queue_size: usize,
    /// The log file, or `None` for standard error.
    pub file: Option<LogFile>,
}

/// `log.dir` and its related settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFile {
    /// Directory of `patroni.log`.
    pub dir: PathBuf,
    /// Rotated files kept.
    pub keep: u32,
    /// Bytes after which the file is rotated.
    pub size: u64,
    /// The file's permissions, or `None` to follow the umask.
    pub mode: Option<u32>,
}

impl LogSettings {
    /// Builds the settings from the configuration's `log` section.
    #[must_use]
    pub fn from_config(log: &Log) -> LogSettings {
        let word = |level| form::level_name(level).to_owned();
        LogSettings {
            format: log.format.clone(),
            dateformat: log.dateformat.clone(),
            level: word(log.level),
            loggers: log
                .loggers
                .iter()
                .flat_map(|(name, level)| {
                    loggers::module_paths(name).map(move |module| (module, word(*level)))
                })
                .collect(),
            static_fields: log.static_fields.clone(),
            max_queue_size: log.max_queue_size,
            file: log.dir.clone().map(|dir| LogFile {
                dir,
                keep: log.file_num,
                size: log.file_size,
                mode: log.mode,
            }),
        }
    }

    /// Checks that the log file could be written, without changing anything.
    ///
    /// # Errors
    /// Fails if the log directory cannot be used.
    pub fn check(&self) -> anyhow::Result<()> {
        (self.file.as_ref()).map_or(Ok(()), |file| rotated::check(&file.dir))
    }

    /// Returns a filter that matches the targets whose level is CRITICAL, a level that `tracing` does not have.
    fn only_critical(&self) -> anyhow::Result<Targets> {
        let errors = |name: &str| {
            if severity(name) == LogLevel::Critical {
                "error"
            } else {
                "off"
            }
        };
        let mut filter = errors(&self.level).to_owned();
        for (module, wanted) in &self.loggers {
            let _ = write!(filter, ",{module}={}", errors(wanted));
        }
        Ok(filter.parse()?)
    }

    fn look(&self) -> anyhow::Result<(OutputSettings, Vec<String>)> {
        let (form, warnings) = LineFormat::new(
            &self.format,
            self.dateformat.as_deref(),
            &self.static_fields,
        );
        let only_critical = self.only_critical()?;
        Ok((
            OutputSettings {
                form,
                only_critical,
            },
            warnings,
        ))
    }

    fn targets(&self) -> anyhow::Result<Targets> {
        let mut filter = format!(
            "{},h2=warn,hyper=warn,tonic=warn,tower=warn,openraft=off",
            level(&self.level)
        );
        for (module, wanted) in &self.loggers {
            let _ = write!(filter, ",{module}={}", level(wanted));
        }
        Ok(filter.parse()?)
    }

    fn sink(&self) -> anyhow::Result<Sink> {
        match &self.file {
            None => Ok(Sink::Stderr),
            Some(file) => {
                RotatingFile::open(&file.dir, file.keep, file.size, file.mode).map(Sink::File)
            }
        }
    }
}

/// The format of lines, and the targets whose errors are dropped because their level is CRITICAL.
struct OutputSettings {
    form: LineFormat,
    only_critical: Targets,
}

/// The process's logger, once installed.
struct Logger {
    settings: RwLock<LogSettings>,
    look: Arc<RwLock<OutputSettings>>,
    filter: reload::Handle<Targets, Registry>,
    queue: Arc<Queue>,
    repeats: Arc<Mutex<Repeats>>,
}

static LOGGER: OnceLock<Logger> = OnceLock::new();

/// Writes the last lines when it is dropped; hold it until the process ends.
#[must_use]
#[derive(Debug)]
pub struct Installed(());

impl Installed {
    /// Writes the last lines. Returns `false` if they cannot be written and the queue is still full.
    pub fn finish(self) -> bool {
        drop(self);
        LOGGER.get().is_none_or(|logger| !logger.queue.is_full())
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        if let Some(logger) = LOGGER.get() {
            logger.queue.flush(FLUSH_TIMEOUT);
        }
    }
}

/// Installs the logger for the whole process.
///
/// # Errors
/// Fails if the log directory cannot be used, or if a logger is already installed.
pub fn install(settings: &LogSettings) -> anyhow::Result<Installed> {
    let queue = Arc::new(Queue::start(settings.sink()?, settings.max_queue_size)?);
    let (look, warnings) = settings.look()?;
    let look = Arc::new(RwLock::new(look));
    let (filter, handle) = reload::Layer::new(settings.targets()?);
    let repeats: Arc<Mutex<Repeats>> = Arc::default();
    let lines = LineLayer {
        look: Arc::clone(&look),
        queue: Arc::clone(&queue),
        repeats: Arc::clone(&repeats),
        started_ms: crate::clock::wall().0,
    };
    tracing_subscriber::registry()
        .with(filter)
        .with(lines)
        .try_init()?;
    let logger = Logger {
        settings: RwLock::new(settings.clone()),
        look,
        filter: handle,
        queue,
        repeats,
    };
    let _ = LOGGER.set(logger);
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Ok(Installed(()))
}

/// Applies changed settings.
///
/// # Errors
/// Fails if the log directory cannot be used. The old settings then stay in force.
pub fn apply(settings: &LogSettings) -> anyhow::Result<()> {
    let Some(logger) = LOGGER.get() else {
        return Ok(());
    };
    let mut in_force = logger
        .settings
        .write()
        .unwrap_or_else(PoisonError::into_inner);
    if *in_force == *settings {
        return Ok(());
    }
    let targets = settings.targets()?;
    let (look, warnings) = settings.look()?;
    if settings.file != in_force.file {
        logger.queue.redirect(settings.sink()?);
    }
    logger.queue.limit_to(settings.max_queue_size);
    *logger.look.write().unwrap_or_else(PoisonError::into_inner) = look;
    logger.filter.reload(targets)?;
    *in_force = settings.clone();
    drop(in_force);
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Logs summaries of suppressed messages that are due. Call this periodically, because a healthy process may have nothing else to log.
pub fn settle() {
    let Some(logger) = LOGGER.get() else { return };
    let settled = lock(&logger.repeats).settle(crate::clock::now());
    for (level, line) in settled {
        if level >= LogLevel::Warning {
            tracing::warn!(heartbeat = true, "{line}");
        } else {
            tracing::info!(heartbeat = true, "{line}");
        }
    }
}

/// Returns the numbers of queued and dropped lines.
#[must_use]
pub fn backlog() -> Backlog {
    LOGGER
        .get()
        .map_or_else(Backlog::default, |logger| logger.queue.backlog())
}

/// Logs why the daemon gives up, at Patroni's highest level (CRITICAL).
pub fn critical(why: &str) {
    tracing::error!(critical = true, "{why}");
}

fn severity(name: &str) -> LogLevel {
    match name.to_ascii_uppercase().as_str() {
        "DEBUG" => LogLevel::Debug,
        "WARN" | "WARNING" => LogLevel::Warning,
        "ERROR" => LogLevel::Error,
        "FATAL" | "CRITICAL" => LogLevel::Critical,
        _ => LogLevel::Info,
    }
}

fn level(name: &str) -> &'static str {
    match severity(name) {
        LogLevel::Debug => "debug",
        LogLevel::Info => "info",
        LogLevel::Warning => "warn",
        LogLevel::Error | LogLevel::Critical => "error",
    }
}

fn severity_of(level: Level) -> LogLevel {
    match level {
        Level::ERROR => LogLevel::Error,
        Level::WARN => LogLevel::Warning,
        Level::INFO => LogLevel::Info,
        _ => LogLevel::Debug,
    }
}

/// Formats events as log lines.
struct LineLayer {
    look: Arc<RwLock<OutputSettings>>,
    queue: Arc<Queue>,
    repeats: Arc<Mutex<Repeats>>,
    started_ms: i64,
}

#[derive(Default)]
struct Message {
    text: String,
    fields: String,
    is_critical: bool,
    is_heartbeat: bool,
}

impl Visit for Message {
    fn record_bool(&mut self, field: &Field, value: bool) {
        match field.name() {
            "critical" => self.is_critical = value,
            "heartbeat" => self.is_heartbeat = value,
            _ => self.record_debug(field, &value),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        if field.name() == "message" {
            let _ = write!(self.text, "{value:?}");
        } else if !field.name().starts_with("log.") {
            let _ = write!(self.fields, " {}={value:?}", field.name());
        }
    }
}

impl LineLayer {
    fn record(&self, level: LogLevel, message: String) -> LogEvent {
        let now_ms = crate::clock::wall().0;
        LogEvent {
            at: chrono::DateTime::from_timestamp_millis(now_ms)
                .unwrap_or_default()
                .with_timezone(&Local),
            age_ms: now_ms - self.started_ms,
            level,
            name: module_path!().to_owned(),
            file: file!().to_owned(),
            line: line!(),
            message,
        }
    }

    /// Decides whether an event is written, and reports how many like it were suppressed since the last one.
    fn decide(&self, event: &tracing::Metadata<'_>, level: LogLevel, text: &str) -> Action {
        let place = format!("{}:{}", event.target(), event.line().unwrap_or_default());
        let now = crate::clock::now();
        let mut repeats = lock(&self.repeats);
        repeats.decide(&place, level, text, now)
    }

    fn push(&self, record: &LogEvent) -> Option<u64> {
        let look = self.look.read().unwrap_or_else(PoisonError::into_inner);
        self.queue.push(look.form.render(record))
    }
}

impl<S: Subscriber> Layer<S> for LineLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut message = Message::default();
        event.record(&mut message);
        let metadata = event.metadata();
        let level = if message.is_critical {
            LogLevel::Critical
        } else {
            severity_of(*metadata.level())
        };
        if level == LogLevel::Error {
            let look = self.look.read().unwrap_or_else(PoisonError::into_inner);
            let target = metadata.target();
            if look.only_critical.would_enable(target, metadata.level()) {
                return;
            }
        }
        let mut text = format!("{}{}", message.text, message.fields);
        let is_always_written =
            message.is_heartbeat || matches!(level, LogLevel::Debug | LogLevel::Critical);
        if !is_always_written {
            match self.decide(metadata, level, &text) {
                Action::Write(0) => {}
                Action::Write(held) => {
                    let _ = write!(text, " ({held} more like this since the last one)");
                }
                Action::Hold => return,
            }
        }
        let record = LogEvent {
            name: loggers::name(metadata.target()),
            file: metadata.file().unwrap_or_default().to_owned(),
            line: metadata.line().unwrap_or_default(),
            ..self.record(level, text)
        };
        if let Some(lost) = self.push(&record) {
            let lost = format!("QueueHandler has lost {lost} log records");
            self.push(&self.record(LogLevel::Warning, lost));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The one test that installs the process's logger.
    #[test]
    fn a_changed_configuration_changes_the_log_of_the_running_process() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = LogSettings {
            format: LogFormat::Plain("%(levelname)s|%(message)s".to_owned()),
            dateformat: None,
            level: "WARNING".to_owned(),
            loggers: vec![("talkative".to_owned(), "DEBUG".to_owned())],
            static_fields: Map::new(),
            max_queue_size: 1000,
            file: Some(LogFile {
                dir: dir.path().to_owned(),
                keep: 1,
                size: 1_000_000,
                mode: None,
            }),
        };
        let installed = install(&settings).unwrap();
        tracing::info!(target: "telemetry_test", "zq hidden");
        tracing::debug!(target: "talkative", n = 1, "zq shown");
        tracing::warn!(target: "telemetry_test", "zq shown");
        settings.format = LogFormat::Json(vec![("message".to_owned(), "m".to_owned())]);
        settings.level = "INFO".to_owned();
        settings.loggers.clear();
        apply(&settings).unwrap();
        tracing::info!(target: "telemetry_test", "zq now");
        tracing::debug!(target: "talkative", "zq silent");
        settings.level = "CRITICAL".to_owned();
        settings.format = LogFormat::Plain("%(levelname)s|%(levelno)s|%(message)s".to_owned());
        apply(&settings).unwrap();
        tracing::error!(target: "telemetry_test", "zq an error is not enough");
        critical("zq giving up");
        settings.file = Some(LogFile {
            dir: "/nonexistent".into(),
            keep: 1,
            size: 1,
            mode: None,
        });
        let refused = apply(&settings).unwrap_err();
        assert!(
            format!("{refused:#}").contains("/nonexistent/patroni.log"),
            "{refused:#}"
        );
        drop(installed);
        let text = std::fs::read_to_string(dir.path().join("patroni.log")).unwrap();
        // Other tests of this process log as well.
        let ours: Vec<&str> = text.lines().filter(|line| line.contains("zq ")).collect();
        assert_eq!(
            ours,
            [
                "DEBUG|zq shown n=1",
                "WARNING|zq shown",
                "{\"m\":\"zq now\"}",
                "CRITICAL|50|zq giving up",
            ]
        );
        assert!(backlog().lost == 0);
    }
}
