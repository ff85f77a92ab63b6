//! PostgreSQL's timeline history files, which list the ancestors of a timeline.

use super::{Lsn, Malformed, Timeline};

/// One line of a timeline history file: `timeline` ended at `switch_point`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The timeline that was left.
    pub timeline: Timeline,
    pub switch_point: Lsn,
    /// What PostgreSQL wrote as the reason.
    pub reason: String,
}

/// Reads a timeline history file: `<timeline>\t<position>\t<reason>` lines; blank lines and comments are skipped.
///
/// # Errors
/// Fails on any other line, because the history cannot be trusted then.
pub fn parse_history(text: &str) -> Result<Vec<HistoryEntry>, Malformed> {
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| {
            let err = || Malformed {
                kind: "timeline history line",
                text: line.to_owned(),
            };
            let mut parts = line.splitn(3, char::is_whitespace);
            let timeline = parts.next().and_then(|p| p.parse().ok()).ok_or_else(err)?;
            let switch_point = parts.next().and_then(|p| p.parse().ok()).ok_or_else(err)?;
            Ok(HistoryEntry {
                timeline: Timeline(timeline),
                switch_point,
                reason: parts.next().unwrap_or_default().trim().to_owned(),
            })
        })
        .collect()
}
