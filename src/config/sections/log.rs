//! The section `log`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::super::reader::Reader;
use super::super::value;

pub use howdah_support::telemetry::{Log, LogFormat, LogLevel};

const LEVELS: [(&str, LogLevel); 7] = [
    ("DEBUG", LogLevel::Debug),
    ("INFO", LogLevel::Info),
    ("WARN", LogLevel::Warning),
    ("WARNING", LogLevel::Warning),
    ("ERROR", LogLevel::Error),
    ("FATAL", LogLevel::Critical),
    ("CRITICAL", LogLevel::Critical),
];

pub(super) fn log(reader: &mut Reader<'_>) -> Log {
    let json = reader
        .word("log.type", &[("plain", false), ("json", true)])
        .unwrap_or(false);
    let format = log_format(reader, json);
    let mut levels = BTreeMap::new();
    for (module, level) in reader.map("log.loggers").unwrap_or_default() {
        let text = value::text(&level).to_uppercase();
        match LEVELS.iter().find(|(word, _)| *word == text) {
            Some((_, level)) => {
                levels.insert(module, *level);
            }
            None => reader.fault(
                "log.loggers",
                format!("{module}: {text:?} is not a log level"),
            ),
        }
    }
    Log {
        format,
        level: reader.word("log.level", &LEVELS).unwrap_or(LogLevel::Info),
        traceback_at_error: reader
            .word("log.traceback_level", &[("ERROR", true), ("DEBUG", false)])
            .unwrap_or(true),
        dateformat: reader.text("log.dateformat"),
        static_fields: reader.map("log.static_fields").unwrap_or_default(),
        max_queue_size: reader
            .unsigned("log.max_queue_size", 10_000_000)
            .unwrap_or(1000),
        dir: reader.path("log.dir"),
        file_num: reader.unsigned("log.file_num", 100_000).unwrap_or(4),
        file_size: reader
            .unsigned("log.file_size", i64::MAX)
            .unwrap_or(25_000_000),
        mode: reader.unsigned("log.mode", 0o777),
        loggers: levels,
        deduplicate_heartbeat_logs: reader
            .boolean("log.deduplicate_heartbeat_logs")
            .unwrap_or(true),
    }
}

fn log_format(reader: &mut Reader<'_>, json: bool) -> LogFormat {
    const DEFAULT: &str = "%(asctime)s %(levelname)s: %(message)s";
    let given = reader
        .get("log.format")
        .cloned()
        .unwrap_or_else(|| json!(DEFAULT));
    match given {
        Value::String(text) if !json => LogFormat::Plain(text),
        // A JSON log with a printf-style format takes the fields that it names.
        Value::String(text) => {
            let fields = text
                .split("%(")
                .skip(1)
                .filter_map(|rest| rest.split_once(')'))
                .map(|(field, _)| field.to_owned());
            let mut fields: Vec<String> = fields.collect();
            if fields.is_empty() {
                fields.push(text.trim().to_owned());
            }
            LogFormat::Json(
                fields
                    .into_iter()
                    .map(|field| (field.clone(), field))
                    .collect(),
            )
        }
        Value::Array(items) => {
            let mut fields = Vec::new();
            for item in &items {
                match item {
                    Value::String(field) => fields.push((field.clone(), field.clone())),
                    Value::Object(map) if map.len() == 1 => {
                        fields.extend(
                            map.iter()
                                .map(|(field, name)| (field.clone(), value::text(name))),
                        );
                    }
                    _ => reader.fault(
                        "log.format",
                        "each item must be a field name or one pair `field: name`",
                    ),
                }
            }
            if json {
                LogFormat::Json(fields)
            } else {
                let text: Vec<String> = fields
                    .iter()
                    .map(|(field, _)| format!("%({field})s"))
                    .collect();
                LogFormat::Plain(text.join(" "))
            }
        }
        _ => {
            reader.fault("log.format", "must be a string or a list of field names");
            LogFormat::Plain(DEFAULT.to_owned())
        }
    }
}
