//! The section `log` of the configuration, as values.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Map, Value};

/// The severity of a log line. Patroni's FATAL and CRITICAL are the same level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    Debug,
    Info,
    Warning,
    Error,
    Critical,
}

/// Form of the log (§3.2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogFormat {
    /// printf-style, `%(asctime)s …`.
    Plain(String),
    /// JSON records, with each field as (field, name in the output).
    Json(Vec<(String, String)>),
}

/// Section `log`.
#[derive(Debug, Clone, PartialEq)]
pub struct Log {
    pub format: LogFormat,
    /// Least severe level logged.
    pub level: LogLevel,
    /// Whether `log.traceback_level` is `ERROR` rather than `DEBUG`. It is accepted for compatibility and has no effect.
    pub traceback_at_error: bool,
    /// The strftime format of the time, or `None` for `YYYY-MM-DD HH:MM:SS,mmm`.
    pub dateformat: Option<String>,
    /// Fields added to JSON records.
    pub static_fields: Map<String, Value>,
    /// How many log records may wait to be written.
    pub max_queue_size: usize,
    /// The directory of `patroni.log`, or `None` for standard error.
    pub dir: Option<PathBuf>,
    /// Rotated files kept.
    pub file_num: u32,
    /// Bytes per file.
    pub file_size: u64,
    /// The mode of the log file, or `None` to follow the umask.
    pub mode: Option<u32>,
    pub loggers: BTreeMap<String, LogLevel>,
    /// Leave out repeated heartbeat lines.
    pub deduplicate_heartbeat_logs: bool,
}
