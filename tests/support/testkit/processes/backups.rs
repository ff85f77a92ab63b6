//! Asks a member for its backups.

use std::time::Duration;

use serde_json::Value;

use super::cluster::{Node, TIMEOUT, wait_until};
use crate::members::Member as _;

/// The timeout for a backup, which waits for checkpoints and for its WAL to be archived, possibly on a busy machine.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(300);

impl Node {
    /// `GET /backups`.
    pub fn backups(&self) -> Value {
        self.json("/backups")
    }

    /// The types of the existing backups, oldest first.
    pub fn kinds(&self) -> Vec<String> {
        let told = self.backups();
        let backups = told["backups"].as_array().cloned().unwrap_or_default();
        let kind = |made: &Value| made["type"].as_str().unwrap().to_owned();
        backups.iter().map(kind).collect()
    }

    #[track_caller]
    pub fn await_backups(&self, kinds: &[&str]) {
        let what = format!("{} tells of the backups {kinds:?}", self.name);
        wait_until(&what, BACKUP_TIMEOUT, || self.kinds() == kinds);
    }

    /// Waits until the member reports a backup problem that contains `text`.
    #[track_caller]
    pub fn await_trouble(&self, text: &str) {
        let what = format!("{} has trouble with backups: {text}", self.name);
        wait_until(&what, BACKUP_TIMEOUT, || {
            let told = self.backups();
            told["trouble"]
                .as_str()
                .is_some_and(|trouble| trouble.contains(text))
        });
    }

    /// Requests a full backup, waits for it, and returns its label.
    pub fn back_up(&self) -> String {
        let last = || {
            let backups = self.backups()["backups"].as_array().cloned();
            let last = backups.unwrap_or_default().pop();
            last.map(|made| made["label"].as_str().unwrap().to_owned())
        };
        let before = last();
        wait_until("a backup begins", TIMEOUT, || {
            let answer = self.ask("POST", "/backup", r#"{"type": "full"}"#);
            answer.is_some_and(|(status, _)| status == 202)
        });
        wait_until("it is complete", BACKUP_TIMEOUT, || {
            last() > before && self.backups()["running"].is_null()
        });
        last().unwrap()
    }
}
