//! A restore in place that has taken a lower timeline than the cluster was on. Releases up to 0.2.0 did that once history files had
//! expired.
//!
//! The higher timelines stay foreign, because pgBackRest expires WAL in the order of its names: if retention counted their backups, it would remove
//! the cluster's present WAL. Those backups and all WAL are exempt from expiry instead, until an operator has looked at them.

use std::collections::BTreeSet;
use std::fmt;

use howdah_core::timestamps::iso_utc;
use howdah_core::types::{Timeline, WallTime};

/// The history that such a restore has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misnumbered {
    /// The timeline that the restore has taken.
    pub restored: Timeline,
    /// The last time that can be restored before it.
    pub at: WallTime,
    pub timelines: BTreeSet<Timeline>,
    pub labels: Vec<String>,
}

impl fmt::Display for Misnumbered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, last) = (
            iso_utc(self.at),
            self.timelines.last().unwrap_or(&self.restored),
        );
        write!(
            f,
            "A restore in place has taken this cluster from timeline {last} to the lower timeline {}, so restores leave out its earlier backups ({}). \
             To get the state before that restore, pass `--timeline {last} --to-time {at}` to `patronictl extract`, or take a full backup \
             and pass it to `patronictl restore`",
            self.restored,
            self.labels.join(", ")
        )
    }
}
