//! The backup state that users see, and their requests. This module has only the types; `api` defines their wire format.

use std::path::PathBuf;
use std::sync::Arc;

use howdah_core::timestamps::iso_utc;
use howdah_core::types::WallTime;
use howdah_member::dcs::Freshness;
use tokio::sync::{mpsc, oneshot, watch};

use super::inventory::{Inventory, Kind};
use super::replica::{Progress, Task, TlsIdentity};
use crate::backups::restore_spec::RestoreSpec;

/// The state of the backups, as one member sees it.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Report {
    /// The repository's location, as configured.
    pub repository: String,
    /// The cluster's name in the repository.
    pub stanza: String,
    /// Trial restores are configured.
    pub has_trials: bool,
    /// The repository's contents when it was last read, or `None` if it has not answered yet.
    pub inventory: Option<Inventory>,
    pub read_at: Option<WallTime>,
    /// The kind and start time of the backup that this member is making.
    pub running: Option<(Kind, WallTime)>,
    /// When the next backup is due.
    pub next: Option<WallTime>,
    /// Reasons why the backups might be lost or unreachable when they are needed.
    pub doubts: Vec<String>,
    /// Why there are no backups, or no new ones.
    pub trouble: Option<String>,
    /// This member is the primary, and keeps its WAL because another cluster has the stanza.
    pub is_contested: bool,
    /// The number of backups that have failed on this member since it started.
    pub failures: u64,
    /// The state of WAL archiving. Only the leader knows it.
    pub archive: Option<Archive>,
    /// The last restore to an earlier moment that this member was asked for.
    pub restore: Option<Restoration>,
    pub extraction: Option<super::extraction::Progress>,
}

/// A restore of the running cluster to an earlier moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restoration {
    /// The restore's target, as text for users.
    pub target: String,
    pub since: WallTime,
    /// The subscriptions that the restore disabled, as text for users.
    pub disabled: Vec<String>,
    /// In what way the restored data may be less than was asked for.
    pub warnings: Vec<String>,
    /// The path at which the previous data directory is kept, or why the restore failed. `None` while the restore is running.
    pub end: Option<Result<PathBuf, String>>,
}

/// The state of WAL archiving.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Archive {
    /// The number of WAL segments that are not archived yet.
    pub waiting: u64,
    /// Since when the oldest unarchived segment has been waiting.
    pub since: Option<WallTime>,
    /// The time up to which all commits are archived.
    pub until: Option<WallTime>,
    pub bytes: u64,
    /// The free bytes on the file system that holds the WAL.
    pub free: u64,
}

/// The archive counts as behind once a segment has waited this many milliseconds.
const ARCHIVE_LAG_THRESHOLD_MS: i64 = 5 * 60 * 1000;
/// A full disk is reported only if it is predicted within this many milliseconds.
const DISK_FULL_HORIZON_MS: i64 = 48 * 3600 * 1000;
/// How many milliseconds a backup may be overdue before a warning is shown.
const OVERDUE_THRESHOLD_MS: i64 = 3600 * 1000;

impl Archive {
    /// Since when WAL has been waiting, or `None` if the archive is not behind.
    #[must_use]
    pub fn behind(&self, now: WallTime) -> Option<WallTime> {
        self.since
            .filter(|since| now.0 - since.0 > ARCHIVE_LAG_THRESHOLD_MS)
    }

    /// When the disk will be full if WAL keeps accumulating at its rate since the archive fell behind. Returns `None` if the archive is not behind,
    /// or if that time is at least two days away.
    #[must_use]
    pub fn full_at(&self, now: WallTime) -> Option<WallTime> {
        let since = self.behind(now)?;
        let rate = self.bytes as f64 / (now.0 - since.0) as f64;
        let left = self.free as f64 / rate;
        (left < DISK_FULL_HORIZON_MS as f64).then(|| WallTime(now.0 + left as i64))
    }
}

/// One message about the backups for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remark {
    /// The text for users, as one sentence.
    pub text: String,
    /// Whether an operator needs to act.
    pub is_warning: bool,
}

/// For how many milliseconds an inventory counts as current, so that the repository need not be read again.
pub const INVENTORY_TTL_MS: i64 = 5000;

impl Report {
    /// Whether the repository was read within the last few seconds.
    #[must_use]
    pub fn is_fresh(&self, now: WallTime) -> bool {
        self.read_at
            .is_some_and(|at| (0..=INVENTORY_TTL_MS).contains(&now.0.saturating_sub(at.0)))
    }

    /// The time ranges in which every moment can be restored.
    #[must_use]
    pub fn ranges(&self) -> Vec<(WallTime, WallTime)> {
        let archived = self.archive.as_ref().and_then(|archive| archive.until);
        let inventory = self.inventory.as_ref();
        inventory.map_or_else(Vec::new, |inventory| inventory.ranges(archived))
    }

    /// The time of the last trial restore, with the reason if it failed. Returns `None` if there has been no trial.
    #[must_use]
    pub fn trial(&self) -> Option<(WallTime, Option<&str>)> {
        let backups = self.inventory.iter().flat_map(Inventory::backups);
        let tried = backups.flat_map(|made| {
            let failed = made.trial_failure.as_ref();
            let failed = failed.map(|(at, reason)| (*at, Some(reason.as_str())));
            [made.trial_succeeded_at.map(|at| (at, None)), failed]
        });
        tried.flatten().max_by_key(|(at, _)| *at)
    }

    /// One sentence for each gap in the archive, with whether it still lacks a backup.
    #[must_use]
    pub fn gaps(&self) -> Vec<(bool, String)> {
        let lost = self.inventory.iter().flat_map(Inventory::lost);
        let told = lost.map(|(gap, has_backup)| {
            let until = match has_backup {
                true => "the moments between it and the next backup cannot be restored",
                false => "nothing after it can be restored until there is a new backup",
            };
            (
                !has_backup,
                format!(
                    "The archive has a gap from {} to {}, which begins with {}: {until}",
                    gap.start, gap.end, gap.segment
                ),
            )
        });
        told.collect()
    }

    /// One sentence for each repository that is left out.
    #[must_use]
    pub fn left_out(&self) -> Vec<String> {
        let all = self.inventory.iter().flat_map(Inventory::left_out);
        all.map(|(_, text)| text).collect()
    }

    /// One sentence for each piece of another history in the stanza, with whether an operator has yet to look at it.
    #[must_use]
    pub fn foreign(&self) -> Vec<(bool, String)> {
        let mut told = Vec::new();
        for part in self.inventory.iter().flat_map(Inventory::present) {
            told.extend(part.foreign_wal().map(|(foreign, is_news)| {
                let text = match part.misnumbered.as_ref().filter(|it| it.timelines.contains(&foreign.timeline())) {
                    Some(past) if !is_news => past.to_string(),
                    Some(past) => format!("{past}. Neither those backups nor any WAL expire until you run `patronictl backup take`"),
                    None => format!("The archive has WAL of another history, which restores leave out: {foreign}"),
                };
                (is_news, text)
            }));
            told.extend(part.choices().map(|choices| {
                (true, format!("More than one cluster has written to the archive, so a restore into a new cluster must choose between {choices}"))
            }));
        }
        told.sort();
        told.dedup();
        told
    }

    /// Messages for users about what can be restored and what is wrong.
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
                say(false, "The first backup is running".to_owned());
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
                    "The trial restore on {} succeeded, and all data could be read",
                    iso_utc(at)
                ),
            ),
            Some((at, Some(reason))) => say(
                true,
                format!("The trial restore on {} failed: {reason}", iso_utc(at)),
            ),
            None => {}
        }
        for (is_warning, text) in self.gaps().into_iter().chain(self.foreign()) {
            say(is_warning, text);
        }
        for made in self
            .inventory
            .iter()
            .filter_map(|it| it.backups().pop())
            .filter(|it| it.damaged)
        {
            say(
                true,
                format!(
                    "The backup {} has damaged pages, and so has the database: PostgreSQL's pg_checksums finds them",
                    made.label
                ),
            );
        }
        for doubt in self.doubts.iter().chain(&self.left_out()) {
            say(true, doubt.clone());
        }
        if let Some(next) = self.next
            && now.0 - next.0 > OVERDUE_THRESHOLD_MS
            && self.running.is_none()
        {
            let next = iso_utc(next);
            say(
                true,
                format!("The backup scheduled for {next} was not taken"),
            );
        }
        if let Some(trouble) = &self.trouble {
            say(true, format!("No new backups: {trouble}"));
        }
        if let Some(archive) = &self.archive
            && let Some(since) = archive.behind(now)
        {
            let full = archive.full_at(now).map(|at| {
                let at = iso_utc(at);
                format!(", and at this rate its disk will be full at {at}")
            });
            let text = format!(
                "{} WAL segments have been waiting to be archived since {}{}",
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
        // WAL accumulates slowly.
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
                .ends_with("its disk will be full at 2027-01-15T14:00:00+00:00"),
            "{remarks:?}"
        );
        assert_eq!(report.remarks(WallTime(hours(0).0 + 60_000)), []);
    }
}

/// A request to the backup worker.
#[derive(Debug)]
pub enum BackupRequest {
    /// Read the repository again. The answer is sent once the report is up to date.
    Look(Freshness, oneshot::Sender<()>),
    /// Make a backup at once. `None` means the kind that is due.
    Make(Option<Kind>, oneshot::Sender<RequestOutcome>),
    /// Create the stanza anew in each repository that has lost it, and make a full backup.
    NewRepository(oneshot::Sender<RequestOutcome>),
    /// Restore the whole cluster to an earlier moment.
    Restore(RestoreSpec, oneshot::Sender<RequestOutcome>),
    /// Exempt the backup with this label from expiry, or with `false` let it expire again.
    Keep(String, bool, oneshot::Sender<RequestOutcome>),
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The requested backup has started.
    Begun(Kind),
    /// The cluster is being restored.
    Restoring,
    /// The request has been carried out.
    Done,
    /// Another backup is in progress.
    Busy(Kind),
    /// This member does not lead, or has no running server.
    NotLeader,
    /// The request cannot be carried out, for this reason.
    Trouble(String),
}

/// A handle to the backup worker.
#[derive(Debug, Clone)]
pub struct Backups {
    /// The current state of the backups.
    pub report: watch::Receiver<Arc<Report>>,
    pub requests: mpsc::Sender<BackupRequest>,
    /// An operator's requests to make this cluster the stanza's owner.
    pub takes: mpsc::Sender<oneshot::Sender<RequestOutcome>>,
    pub extractions: mpsc::Sender<super::extraction::Request>,
    /// The queue for backups that the leader asks this replica to make.
    pub tasks: mpsc::Sender<(Task, oneshot::Sender<Progress>)>,
    /// This member's certificate and key for backups made by a replica, or `None` if it takes no part in them.
    pub tls_identity: watch::Receiver<Option<Arc<TlsIdentity>>>,
}

impl PartialEq for Backups {
    /// Two handles are equal if they lead to the same worker.
    fn eq(&self, other: &Self) -> bool {
        self.requests.same_channel(&other.requests)
    }
}
