//! What people read of backups, and how they ask for one. Types only; `api` gives them their words.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};

use super::inventory::{Inventory, Kind};
use super::replica::{Progress, Task, TlsIdentity};
use super::restoring::RestoreSpec;
use crate::timestamps::iso_utc;
use crate::types::WallTime;

/// The state of the backups, as one member sees it.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Report {
    /// Where they are, as it is configured.
    pub repository: String,
    /// The cluster's name there.
    pub stanza: String,
    /// What there was when the repository was last asked; `None`: it has not answered yet.
    pub inventory: Option<Inventory>,
    pub read_at: Option<WallTime>,
    /// The backup that this member makes, and since when.
    pub running: Option<(Kind, WallTime)>,
    /// When the next one is due.
    pub next: Option<WallTime>,
    /// Why the backups may be gone, or out of reach, when they are needed.
    pub doubts: Vec<String>,
    /// Why there are none, or no new ones.
    pub trouble: Option<String>,
    /// Backups that this member has begun in vain since it was started.
    pub failures: u64,
    /// How the archive does; the leader knows.
    pub archive: Option<Archive>,
    /// The last time that this member was asked to restore the cluster to an earlier moment.
    pub restore: Option<Restoration>,
}

/// A running cluster goes back to an earlier moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restoration {
    /// Which moment, for people.
    pub target: String,
    pub since: WallTime,
    /// Subscriptions that take no changes any more, for people.
    pub disabled: Vec<String>,
    /// `None`: it is under way. Else where the data are that it had before, or why it has stayed where it was.
    pub end: Option<Result<PathBuf, String>>,
}

/// How WAL comes to the repository.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Archive {
    /// The number of WAL segments that are not archived yet.
    pub waiting: u64,
    /// Since when the first of them does.
    pub since: Option<WallTime>,
    /// Until when everything that was committed is there.
    pub until: Option<WallTime>,
    pub bytes: u64,
    /// Bytes that are free where they lie.
    pub free: u64,
}

/// An archive that takes longer than this is behind.
const BEHIND: i64 = 5 * 60 * 1000;
/// What is foreseen for later than this is no trouble yet.
const FORESEEN: i64 = 48 * 3600 * 1000;
/// How much later than planned a backup may be made.
const LATE: i64 = 3600 * 1000;

impl Archive {
    /// Since when WAL waits that should be in the archive.
    #[must_use]
    pub fn behind(&self, now: WallTime) -> Option<WallTime> {
        self.since.filter(|since| now.0 - since.0 > BEHIND)
    }

    /// When the disk will be full if WAL goes on coming in as it has since the archive is behind; `None`: not in the next days.
    #[must_use]
    pub fn full_at(&self, now: WallTime) -> Option<WallTime> {
        let since = self.behind(now)?;
        let rate = self.bytes as f64 / (now.0 - since.0) as f64;
        let left = self.free as f64 / rate;
        (left < FORESEEN as f64).then(|| WallTime(now.0 + left as i64))
    }
}

/// One thing that people should know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remark {
    /// The text for users, as one sentence.
    pub text: String,
    /// Somebody has to do something.
    pub is_warning: bool,
}

/// What was read so recently is as good as a new look.
const FRESH: i64 = 5000;

impl Report {
    /// The repository was asked a moment ago.
    #[must_use]
    pub fn is_fresh(&self, now: WallTime) -> bool {
        self.read_at
            .is_some_and(|at| (0..=FRESH).contains(&now.0.saturating_sub(at.0)))
    }

    /// The stretches of time of which every moment can be restored.
    #[must_use]
    pub fn ranges(&self) -> Vec<(WallTime, WallTime)> {
        let archived = self.archive.as_ref().and_then(|archive| archive.until);
        let inventory = self.inventory.as_ref();
        inventory.map_or_else(Vec::new, |inventory| inventory.ranges(archived))
    }

    /// When a restore was last tried, and why in vain if it was; `None`: never.
    #[must_use]
    pub fn trial(&self) -> Option<(WallTime, Option<&str>)> {
        let backups = self.inventory.iter().flat_map(Inventory::backups);
        let tried = backups.flat_map(|made| {
            let failed = made.disproven.as_ref();
            let failed = failed.map(|(at, reason)| (*at, Some(reason.as_str())));
            [made.proven.map(|at| (at, None)), failed]
        });
        tried.flatten().max_by_key(|(at, _)| *at)
    }

    /// What there is and what is wrong, for people.
    #[must_use]
    pub fn remarks(&self, now: WallTime) -> Vec<Remark> {
        let mut remarks = Vec::new();
        let mut say = |is_warning, text| remarks.push(Remark { text, is_warning });
        let ranges = self.ranges();
        let ranges: Vec<String> = ranges
            .iter()
            .map(|(from, to)| format!("from {} to {}", iso_utc(*from), iso_utc(*to)))
            .collect();
        match ranges.is_empty() {
            false => {
                let ranges = ranges.join(" and ");
                say(false, format!("Every moment {ranges} can be restored"));
            }
            true if self.running.is_some() => {
                say(false, "The first backup is being made".to_owned());
            }
            true if self.inventory.is_some() => say(
                true,
                "There is no backup yet, and nothing to restore".to_owned(),
            ),
            true => {}
        }
        match self.trial() {
            Some((at, None)) => say(
                false,
                format!(
                    "A restore was tried on {}, and everything could be read",
                    iso_utc(at)
                ),
            ),
            Some((at, Some(reason))) => say(
                true,
                format!("A restore was tried in vain on {}: {reason}", iso_utc(at)),
            ),
            None => {}
        }
        for doubt in &self.doubts {
            say(true, doubt.clone());
        }
        if let Some(next) = self.next
            && now.0 - next.0 > LATE
            && self.running.is_none()
        {
            let next = iso_utc(next);
            say(true, format!("The backup of {next} has not been made"));
        }
        if let Some(trouble) = &self.trouble {
            say(true, format!("No new backups: {trouble}"));
        }
        if let Some(archive) = &self.archive
            && let Some(since) = archive.behind(now)
        {
            let full = archive.full_at(now).map(|at| {
                let at = iso_utc(at);
                format!(", and at this rate its disk is full at {at}")
            });
            let text = format!(
                "{} WAL segments wait for the archive since {}{}",
                archive.waiting,
                iso_utc(since),
                full.unwrap_or_default()
            );
            say(true, text);
        }
        remarks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_fills_up_is_foreseen() {
        let hours = |hours: i64| WallTime(1_800_000_000_000 + hours * 3_600_000);
        let archive = Archive {
            waiting: 64,
            since: Some(hours(0)),
            until: None,
            bytes: 1 << 30,
            free: 5 << 30,
        };
        assert_eq!(archive.full_at(hours(1)), Some(hours(6)));
        // It comes in slowly.
        assert_eq!(archive.full_at(hours(24)), None);
        let report = Report {
            archive: Some(archive),
            ..Report::default()
        };
        let remarks = report.remarks(hours(1));
        assert_eq!(remarks.len(), 1);
        assert!(
            remarks[0]
                .text
                .ends_with("its disk is full at 2027-01-15T14:00:00+00:00"),
            "{remarks:?}"
        );
        assert_eq!(report.remarks(WallTime(hours(0).0 + 60_000)), []);
    }
}

/// A request to the backup worker.
#[derive(Debug)]
pub enum BackupRequest {
    /// To know what there is now; answered when the report says it.
    Look(oneshot::Sender<()>),
    /// A backup now; `None`: of the kind that is due.
    Make(Option<Kind>, oneshot::Sender<Taken>),
    /// The whole cluster back to an earlier moment.
    Restore(RestoreSpec, oneshot::Sender<Taken>),
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Taken {
    /// A backup is being made.
    Begun(Kind),
    /// The cluster is being restored.
    Restoring,
    /// Another one is being made.
    Busy(Kind),
    /// This member does not lead, or has no running server.
    NotLeader,
    /// It cannot be done, in words.
    Trouble(String),
}

/// The way to whoever makes the backups.
#[derive(Debug, Clone)]
pub struct Backups {
    /// What they are like.
    pub report: watch::Receiver<Arc<Report>>,
    pub requests: mpsc::Sender<BackupRequest>,
    /// Where a leader asks a replica to make one.
    pub tasks: mpsc::Sender<(Task, oneshot::Sender<Progress>)>,
    /// What this member proves itself with then; `None`: it has no part in that.
    pub tls_identity: watch::Receiver<Option<Arc<TlsIdentity>>>,
}

impl PartialEq for Backups {
    /// Two handles are equal if they lead to the same worker.
    fn eq(&self, other: &Self) -> bool {
        self.requests.same_channel(&other.requests)
    }
}
