//! The contents of a repository for one cluster, as reported by `pgbackrest info`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read};

use howdah_core::stanza::branch::Foreign;
use howdah_core::timestamps::{self, Parsed};
use howdah_core::types::{Lsn, PgVersion, Segment, SystemId, Timeline, WallTime};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::release::Release;
use super::timelines::{Cause, Gap, Incarnation, after};
use crate::backups::misnumbered::Misnumbered;

/// How a backup was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A backup of every file.
    #[serde(rename = "full")]
    Full,
    /// The changes since the last full backup.
    #[serde(rename = "diff")]
    Differential,
    /// The changes since the last backup of any kind.
    #[serde(rename = "incr")]
    Incremental,
}

impl Kind {
    /// pgBackRest's name for this backup type.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Kind::Full => "full",
            Kind::Differential => "diff",
            Kind::Incremental => "incr",
        }
    }
}

/// One backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupInfo {
    /// The number of the repository that holds the backup.
    pub repository: u32,
    /// The backup's name in the repository.
    pub label: String,
    pub kind: Kind,
    /// When the backup started.
    pub began: WallTime,
    /// When the backup finished, to the second.
    pub ended: WallTime,
    /// The start of the WAL that the backup needs.
    pub start: Lsn,
    /// The end of the WAL that the backup needs.
    pub end: Lsn,
    pub timeline: Timeline,
    /// The size of the database, in bytes.
    pub size: u64,
    /// The bytes that the backup added to the repository.
    pub stored: u64,
    /// Whether the backup found damaged pages.
    pub damaged: bool,
    /// When a trial restore of this backup last succeeded, with all data readable.
    pub trial_succeeded_at: Option<WallTime>,
    /// When a trial restore of this backup last failed, and why.
    pub trial_failure: Option<(WallTime, String)>,
    /// Whether the backup is exempt from expiry.
    pub is_kept: bool,
    /// The cluster's last dynamic configuration while this was its newest backup (`howdah_backup::configuration`).
    pub configuration: Option<String>,
    /// The pgBackRest that made it.
    pub made_by: Option<Release>,
}

impl BackupInfo {
    /// The earliest time that can safely be restored from this backup. The backup may have finished at any point in its last second.
    #[must_use]
    pub fn since(&self) -> WallTime {
        after(self.ended)
    }

    /// Whether a recovery from this backup can continue to the end of `incarnation`.
    #[must_use]
    pub fn is_in(&self, incarnation: &Incarnation) -> bool {
        incarnation.has(self.timeline, self.end)
    }

    /// The first gap at which a recovery from this backup would end.
    #[must_use]
    pub fn gap_in<'a>(&self, incarnation: &'a Incarnation) -> Option<&'a Gap> {
        incarnation.gaps.iter().find(|gap| gap.end > self.start)
    }

    /// What is known to be wrong with the backup.
    #[must_use]
    pub fn flaw(&self) -> Option<&'static str> {
        let failed = self.trial_failure.as_ref().map(|(at, _)| *at);
        match self.damaged {
            true => Some("has damaged pages"),
            false => (failed > self.trial_succeeded_at).then_some("has failed its trial restore"),
        }
    }
}

impl BackupInfo {
    /// For tests: a full backup of the first timeline that took a minute.
    #[doc(hidden)]
    pub fn full(label: &str, began: WallTime) -> BackupInfo {
        BackupInfo {
            repository: 1,
            label: label.to_owned(),
            kind: Kind::Full,
            began,
            ended: WallTime(began.0 + 60_000),
            start: Lsn(1),
            is_kept: false,
            configuration: None,
            made_by: None,
            end: Lsn(1),
            timeline: Timeline(1),
            size: 0,
            stored: 0,
            damaged: false,
            trial_succeeded_at: None,
            trial_failure: None,
        }
    }
}

/// The backup annotation that stores [`BackupInfo::trial_succeeded_at`]. Its value is a time.
pub const TRIAL_PASSED_ANNOTATION: &str = "howdah-restored";
/// The backup annotation that stores [`BackupInfo::trial_failure`]. Its value is a time, a space and the reason.
pub const TRIAL_FAILED_ANNOTATION: &str = "howdah-restore-failed";

/// The backup annotation that stores [`BackupInfo::is_kept`]. Its value is the time from which the backup is kept.
pub const KEPT_ANNOTATION: &str = "howdah-kept";

/// The backup annotation that stores [`BackupInfo::configuration`].
pub const CONFIGURATION_ANNOTATION: &str = "howdah-configuration";

/// A cluster's backups and archive for one major version.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Part {
    /// The cluster's system identifier, or `None` if it is not known.
    pub owner: Option<SystemId>,
    /// The major version of PostgreSQL.
    pub major: Option<PgVersion>,
    /// The backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// pgBackRest's ID of the archive that holds this part's WAL, such as `15-1`.
    pub archive: Option<String>,
    /// The periods between restores, oldest first. Empty if the timelines have not been read.
    pub incarnations: Vec<Incarnation>,
    /// The size of a WAL segment, or `None` if no backup shows it.
    pub segment_bytes: Option<u32>,
    /// The archive's segments, or none if they have not been listed.
    pub segments: std::sync::Arc<BTreeMap<String, WallTime>>,
    /// The WAL that is known not to be the owner's.
    pub foreign: Vec<Foreign>,
    /// The timelines that may be the owner's just as well as that of the last incarnation.
    pub competing_timelines: Vec<Timeline>,
    /// The backups of other histories. They are not among `backups`.
    pub strays: Vec<BackupInfo>,
    /// The cluster's own past among the foreign timelines.
    pub misnumbered: Option<Misnumbered>,
    /// The timelines of which the archive has WAL or a history file.
    pub timelines: BTreeSet<Timeline>,
}

impl Part {
    /// The size of a WAL segment, or PostgreSQL's default if that is unknown.
    #[must_use]
    pub fn segment_size(&self) -> u32 {
        self.segment_bytes.unwrap_or(16 << 20)
    }

    /// The archive's segments, each with the time of its arrival.
    pub fn arrivals(&self) -> impl Iterator<Item = (Segment, WallTime)> {
        (self.segments.iter()).filter_map(|(name, at)| Some((name.parse().ok()?, *at)))
    }

    /// Whether all of a timeline is another history's.
    #[must_use]
    pub fn is_foreign(&self, timeline: Timeline) -> bool {
        (self.foreign.iter()).any(|it| it.is_whole() && it.timeline() == timeline)
    }

    /// The backups of all histories, in pgBackRest's order.
    #[must_use]
    pub fn all_backups(&self) -> Vec<&BackupInfo> {
        let mut all: Vec<&BackupInfo> = self.backups.iter().chain(&self.strays).collect();
        if !self.strays.is_empty() {
            all.sort_by_key(|made| &made.label);
        }
        all
    }

    /// Sorts the backups into the strays and those of the history that ends with `head`.
    pub fn set_strays_apart(&mut self, head: &Incarnation) {
        let is_stray = |made: &BackupInfo| {
            let last = Segment::at(
                made.timeline,
                Lsn(made.end.0.saturating_sub(1)),
                self.segment_size().into(),
            );
            self.foreign.iter().any(|it| it.contains(last))
                || (self.competing_timelines.contains(&made.timeline) && !made.is_in(head))
        };
        (self.strays, self.backups) = self.all_backups().into_iter().cloned().partition(is_stray);
    }

    /// The part as a restore sees it for which a user has named the timeline of `head`. Whatever the archive has on that timeline is wanted.
    #[must_use]
    pub fn as_named(&self, head: &Incarnation) -> Part {
        let mut part = self.clone();
        let is_foreign = self.is_foreign(head.timeline);
        part.foreign
            .retain(|it| !is_foreign && it.timeline() != head.timeline);
        part.competing_timelines.clear();
        part.set_strays_apart(head);
        part
    }

    /// The foreign WAL, each stretch with whether any of it is news to the operator.
    pub(crate) fn foreign_wal(&self) -> impl Iterator<Item = (&Foreign, bool)> {
        self.foreign.iter().map(|foreign| {
            let has_grown = |since| {
                self.arrivals()
                    .any(|(segment, at)| foreign.contains(segment) && at > since)
            };
            (foreign, foreign.reviewed.is_none_or(has_grown))
        })
    }

    /// The timelines among which a user has to choose, as text for users, or `None` if the history is clear.
    #[must_use]
    pub fn choices(&self) -> Option<String> {
        let head = self
            .incarnations
            .last()
            .filter(|_| !self.competing_timelines.is_empty())?;
        let describe = |timeline: &Timeline| {
            let own = self.arrivals().filter(|(it, _)| it.timeline == *timeline);
            match own.map(|(_, at)| at).max() {
                Some(at) => format!(
                    "timeline {timeline} (last archived at {})",
                    timestamps::iso_utc(at)
                ),
                None => format!("timeline {timeline} (no WAL of its own)"),
            }
        };
        let all: Vec<String> = self
            .competing_timelines
            .iter()
            .chain([&head.timeline])
            .map(describe)
            .collect();
        Some(all.join(" and "))
    }

    /// The time ranges in which every moment can be restored. `newest` is when the last WAL was archived.
    #[must_use]
    pub fn ranges(&self, newest: Option<WallTime>) -> Vec<(WallTime, WallTime)> {
        let Some(last) = self.backups.last() else {
            return Vec::new();
        };
        let latest = newest.map_or(last.since(), |newest| newest.max(last.since()));
        let range = |made: &BackupInfo, incarnation: Option<&Incarnation>| {
            let since = incarnation
                .and_then(|incarnation| incarnation.since)
                .map(after);
            let mut until = incarnation
                .and_then(|incarnation| incarnation.until)
                .unwrap_or(latest);
            if let Some(gap) = incarnation.and_then(|incarnation| made.gap_in(incarnation)) {
                // A recovery reaches a time only at a later commit.
                until = until.min(WallTime(
                    gap.last_commit.filter(|_| gap.start >= made.end)?.0 - 1,
                ));
            }
            let from = since.map_or(made.since(), |since| since.max(made.since()));
            (from <= until).then_some((from, until))
        };
        let mut ranges = Vec::new();
        for made in &self.backups {
            match &self.incarnations[..] {
                [] => ranges.extend(range(made, None)),
                incarnations => ranges.extend(
                    incarnations
                        .iter()
                        .filter(|it| made.is_in(it))
                        .filter_map(|it| range(made, Some(it))),
                ),
            }
        }
        join(&mut ranges);
        ranges
    }

    /// The gaps that will stay, each with whether a backup has been made since.
    #[must_use]
    pub fn lost(&self) -> Vec<(&Gap, bool)> {
        let mut lost: Vec<(&Gap, bool)> = Vec::new();
        for incarnation in self.incarnations.iter().rev() {
            for gap in incarnation
                .gaps
                .iter()
                .filter(|gap| gap.cause == Cause::Lost)
            {
                let is_open = |last: &BackupInfo| last.is_in(incarnation) && last.start < gap.end;
                if lost.iter().all(|(known, _)| known.segment != gap.segment) {
                    lost.push((gap, !self.backups.last().is_some_and(is_open)));
                }
            }
        }
        lost
    }
}

/// Sorts the ranges and merges those that touch or overlap.
fn join(ranges: &mut Vec<(WallTime, WallTime)>) {
    ranges.sort_unstable();
    ranges.dedup_by(|next, before| {
        let touch = next.0 <= before.1;
        if touch {
            before.1 = before.1.max(next.1);
        }
        touch
    });
}

/// The contents of one repository for a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Repository {
    /// The repository's number in pgBackRest's options. It is 1, or higher for additional repositories that the user has configured.
    pub number: u32,
    /// Why the repository could not be read, or `None` if it could.
    pub trouble: Option<String>,
    /// One part for each major version that the cluster has had, with the current version last.
    pub parts: Vec<Part>,
}

impl Repository {
    /// The part for the cluster's current major version, or `None` if the repository has nothing of this cluster.
    #[must_use]
    pub fn present(&self) -> Option<&Part> {
        self.parts.last()
    }

    /// The system identifiers that the stanza has had.
    pub fn owners(&self) -> impl Iterator<Item = &SystemId> {
        self.parts.iter().filter_map(|it| it.owner.as_ref())
    }

    /// The IDs of the archives, newest first.
    pub fn archives(&self) -> impl Iterator<Item = &str> {
        self.parts
            .iter()
            .rev()
            .filter_map(|it| it.archive.as_deref())
    }

    /// The backups of the current major version, oldest first.
    #[must_use]
    pub fn backups(&self) -> &[BackupInfo] {
        self.present().map_or(&[], |part| &part.backups)
    }
}

/// The contents of all repositories for one cluster. Each repository has its own archive and its own backups.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Inventory {
    /// The repositories, sorted by number. There is at least one.
    pub repositories: Vec<Repository>,
    /// The data in the stanzas of the repositories that [are left out](Self::leave_out_unrelated), by their number.
    pub unrelated: BTreeMap<u32, SystemId>,
}

impl Inventory {
    /// Leaves out the repositories whose stanza has never had the data `ours`, unless no other would remain.
    pub fn leave_out_unrelated(&mut self, ours: &[SystemId]) {
        let unrelated: BTreeMap<u32, SystemId> = (self.repositories.iter())
            .filter(|it| !it.owners().any(|owner| ours.contains(owner)))
            .filter_map(|it| Some((it.number, it.owners().last()?.clone())))
            .collect();
        if unrelated.len() < self.repositories.len() {
            self.repositories
                .retain(|it| !unrelated.contains_key(&it.number));
            self.unrelated.extend(unrelated);
        }
    }

    /// Each repository that is left out, with a sentence for users.
    pub fn left_out(&self) -> impl Iterator<Item = (u32, String)> {
        self.unrelated.iter().map(|(number, theirs)| {
            (*number, format!("Repository {number} is left out, because its stanza belongs to another cluster (system identifier {theirs})"))
        })
    }
    /// The repositories that could be read.
    pub fn usable(&self) -> impl Iterator<Item = &Repository> {
        self.repositories.iter().filter(|it| it.trouble.is_none())
    }

    /// The first repository's number and trouble, if none is usable.
    #[must_use]
    pub fn failure(&self) -> Option<(u32, String)> {
        let first = self.repositories.first()?;
        (self.usable().next().is_none()).then_some((first.number, first.trouble.clone()?))
    }

    /// [`Repository::present`] of all repositories.
    pub fn present(&self) -> impl Iterator<Item = &Part> {
        self.repositories.iter().filter_map(Repository::present)
    }

    /// The backups of the current major version in all repositories, oldest first.
    #[must_use]
    pub fn backups(&self) -> Vec<&BackupInfo> {
        let mut backups: Vec<&BackupInfo> = (self.repositories.iter())
            .flat_map(Repository::backups)
            .collect();
        backups.sort_by_key(|made| made.ended);
        backups
    }

    /// The parts from before the cluster's last upgrade.
    pub fn earlier(&self) -> impl Iterator<Item = &Part> {
        self.repositories.iter().flat_map(|it| {
            it.parts
                .split_last()
                .map_or(&[][..], |(_, earlier)| earlier)
        })
    }

    /// [`Part::lost`] of all repositories.
    #[must_use]
    pub fn lost(&self) -> Vec<(&Gap, bool)> {
        self.present().flat_map(Part::lost).collect()
    }

    /// [`Part::ranges`] of all repositories together.
    #[must_use]
    pub fn ranges(&self, newest: Option<WallTime>) -> Vec<(WallTime, WallTime)> {
        let mut ranges = self
            .present()
            .flat_map(|part| part.ranges(newest))
            .collect();
        join(&mut ranges);
        ranges
    }
}

/// The output of `pgbackrest info` cannot be parsed, or reports a problem with the repository.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InfoError {
    /// pgBackRest's own error message.
    #[error("{0}")]
    Repository(String),
    /// The output is not in pgBackRest's format.
    #[error("cannot parse pgbackrest's output: {0}")]
    Unreadable(String),
}

#[derive(Deserialize)]
struct Stanza {
    archive: Vec<Wal>,
    backup: Vec<Entry>,
    db: Vec<Database>,
    repo: Vec<RepoEntry>,
}

#[derive(Deserialize)]
struct Wal {
    database: DatabaseRef,
    id: String,
}

#[derive(Deserialize)]
struct Database {
    id: u64,
    #[serde(rename = "repo-key", default = "first")]
    repository: u32,
    #[serde(rename = "system-id")]
    system_id: u64,
    version: String,
}

#[derive(Deserialize)]
// The error about unreadable output of pgBackRest repeats this name.
#[serde(expecting = "struct Place")]
struct RepoEntry {
    #[serde(default = "first")]
    key: u32,
    status: Status,
}

/// The default repository number. pgBackRest releases that support only one repository do not number it.
fn first() -> u32 {
    1
}

#[derive(Deserialize)]
struct Status {
    code: u32,
    message: String,
}

#[derive(Deserialize)]
struct Entry {
    #[serde(default)]
    annotation: BTreeMap<String, String>,
    archive: Option<Range<Option<String>>>,
    backrest: Option<Maker>,
    database: DatabaseRef,
    #[serde(default)]
    error: Option<bool>,
    info: Sizes,
    label: String,
    lsn: Option<Range<String>>,
    #[serde(default)]
    tablespace: Option<Vec<IgnoredAny>>,
    timestamp: Range<i64>,
    #[serde(rename = "type")]
    kind: String,
}

#[derive(Deserialize)]
struct Maker {
    version: String,
}

#[derive(Deserialize)]
struct DatabaseRef {
    id: u64,
    #[serde(rename = "repo-key", default = "first")]
    repository: u32,
}

#[derive(Deserialize)]
struct Sizes {
    size: u64,
    repository: Stored,
}

#[derive(Deserialize)]
struct Stored {
    delta: Option<u64>,
}

#[derive(Deserialize)]
struct Range<T> {
    start: T,
    stop: T,
}

/// The status codes of a readable repository: has backups, lacks the stanza, has no backups, and has an incomplete stanza.
const READABLE_STATUS_CODES: [u32; 4] = [0, 1, 2, 3];

/// Parses the output of `info --output=json` for one stanza.
///
/// # Errors
/// [`InfoError`] if the output cannot be parsed, or if none of the repositories could be read.
pub fn read(text: impl Read) -> Result<Inventory, InfoError> {
    let stanzas = stanzas(text)?;
    let repositories = match stanzas.first() {
        Some(stanza) => stanza
            .repo
            .iter()
            .map(|it| repository(it, stanza))
            .collect(),
        None => Vec::new(),
    };
    let mut inventory = Inventory {
        repositories,
        ..Inventory::default()
    };
    inventory.repositories.sort_by_key(|it| it.number);
    if inventory.repositories.is_empty() {
        let number = first();
        inventory.repositories.push(Repository {
            number,
            ..Repository::default()
        });
    }
    match inventory.failure() {
        Some((_, trouble)) => Err(InfoError::Repository(trouble)),
        None => Ok(inventory),
    }
}

/// Whether a backup has tablespaces, which are restored outside the data directory. `text` is the output of `info --output=json` for that backup
/// alone.
///
/// # Errors
/// [`InfoError::Unreadable`] if the output cannot be parsed.
pub fn has_tablespaces(text: impl Read) -> Result<bool, InfoError> {
    let stanzas = stanzas(text)?;
    let mut backups = stanzas.iter().flat_map(|stanza| &stanza.backup);
    Ok(backups.any(|it| it.tablespace.as_ref().is_some_and(|all| !all.is_empty())))
}

/// Parses the output as it arrives. Each backup lists all that it depends on, so the text grows with the square of their number.
fn stanzas(text: impl Read) -> Result<Vec<Stanza>, InfoError> {
    serde_json::from_reader(BufReader::new(Printable(text)))
        .map_err(|error| InfoError::Unreadable(error.to_string()))
}

/// Replaces control characters and invalid UTF-8. pgBackRest may quote arbitrary bytes from a file, and does not escape them.
struct Printable<R>(R);

impl<R: Read> Read for Printable<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        let mut rest = &mut buffer[..length];
        rest.iter_mut()
            .filter(|it| it.is_ascii_control())
            .for_each(|it| *it = b' ');
        while let Err(error) = std::str::from_utf8(rest) {
            rest = &mut rest[error.valid_up_to()..];
            rest[0] = b'?';
        }
        Ok(length)
    }
}

/// Parts of pgBackRest's messages when it decrypts a file with the wrong passphrase, reads an encrypted file as plain text, or the reverse.
/// `CryptoError` alone is not enough, because a rejected certificate causes that too.
pub const DECRYPTION_ERRORS: [&str; 3] = [
    "CryptoError: unable to flush",
    "cipher header",
    "key/value found outside of section",
];

/// A part of the explanation for a repository whose passphrase is not known.
pub const UNDECRYPTABLE: &str = "cannot be decrypted";

/// Turns pgBackRest's message into an explanation of why a repository cannot be read.
fn trouble(message: &str) -> String {
    let message = message.trim();
    if !DECRYPTION_ERRORS.iter().any(|word| message.contains(word)) {
        return message.to_owned();
    }
    let file = message.split('\'').nth(1).unwrap_or("its files");
    format!(
        "{file} {UNDECRYPTABLE}: the passphrase is missing or not the one this repository was created with (PATRONI_BACKUP_PASSPHRASE, or PATRONI_RESTORE_PASSPHRASE when restoring another cluster's backups), or the file is damaged"
    )
}

fn repository(place: &RepoEntry, stanza: &Stanza) -> Repository {
    let number = place.key;
    let is_silent = !READABLE_STATUS_CODES.contains(&place.status.code);
    let mut databases: Vec<&Database> = (stanza.db.iter())
        .filter(|database| database.repository == number)
        .collect();
    databases.sort_by_key(|database| database.id);
    Repository {
        number,
        trouble: is_silent.then(|| trouble(&place.status.message)),
        parts: databases.into_iter().map(|it| part(it, stanza)).collect(),
    }
}

fn part(database: &Database, stanza: &Stanza) -> Part {
    let is_its = |it: &DatabaseRef| it.id == database.id && it.repository == database.repository;
    let backups = stanza.backup.iter().filter(|it| is_its(&it.database));
    let archive = stanza.archive.iter().find(|it| is_its(&it.database));
    Part {
        owner: database.system_id.to_string().parse().ok(),
        segment_bytes: segment_bytes(backups.clone()),
        backups: backups.filter_map(made).collect(),
        archive: archive.map(|wal| wal.id.clone()),
        major: PgVersion::from_major(&database.version).ok(),
        ..Part::default()
    }
}

/// The segment size with which each backup starts in the segment that it names. The repository does not state the size.
fn segment_bytes<'a>(backups: impl Iterator<Item = &'a Entry>) -> Option<u32> {
    let starts = backups.filter_map(|entry| {
        let name = entry.archive.as_ref()?.start.as_ref()?;
        let lsn: Lsn = entry.lsn.as_ref()?.start.parse().ok()?;
        Some((
            lsn.0 & 0xFFFF_FFFF,
            u64::from_str_radix(name.get(16..24)?, 16).ok()?,
        ))
    });
    let starts: Vec<(u64, u64)> = starts.collect();
    let fits = |size: &u32| {
        !starts.is_empty()
            && starts
                .iter()
                .all(|(offset, number)| offset / u64::from(*size) == *number)
    };
    // The default comes first, because the first segment of every 4 GB fits several sizes.
    [24].into_iter()
        .chain(20..=30)
        .map(|bits| 1 << bits)
        .find(fits)
}

/// Parses a time that has a zone.
pub fn time(text: &str) -> Option<WallTime> {
    match timestamps::parse(text)? {
        Parsed::Zoned(time) => Some(timestamps::wall(time)),
        Parsed::Local(_) => None,
    }
}

fn made(entry: &Entry) -> Option<BackupInfo> {
    let kind = [Kind::Full, Kind::Differential, Kind::Incremental]
        .into_iter()
        .find(|kind| kind.word() == entry.kind)?;
    let wal = entry.archive.as_ref()?.stop.clone()?;
    let timeline = u32::from_str_radix(wal.get(..8)?, 16).ok()?;
    let remark = |name: &str| entry.annotation.get(name).map(String::as_str);
    let proven = remark(TRIAL_PASSED_ANNOTATION).and_then(time);
    let trial_failure = remark(TRIAL_FAILED_ANNOTATION).and_then(|text| {
        let (at, reason) = text.split_once(' ')?;
        Some((time(at)?, reason.to_owned()))
    });
    Some(BackupInfo {
        made_by: (entry.backrest.as_ref()).and_then(|it| Release::parse(&it.version)),
        repository: entry.database.repository,
        label: entry.label.clone(),
        timeline: Timeline(timeline),
        is_kept: remark(KEPT_ANNOTATION).is_some(),
        configuration: remark(CONFIGURATION_ANNOTATION).map(str::to_owned),
        start: match &entry.lsn {
            Some(lsn) => lsn.start.parse().ok()?,
            None => Lsn(end_of(entry.archive.as_ref()?.start.as_ref()?)?.0 - (1 << 24)),
        },
        trial_succeeded_at: proven,
        trial_failure,
        kind,
        began: WallTime(entry.timestamp.start * 1000),
        ended: WallTime(entry.timestamp.stop * 1000),
        end: match &entry.lsn {
            Some(lsn) => lsn.stop.parse().ok()?,
            None => end_of(&wal)?,
        },
        size: entry.info.size,
        stored: entry.info.repository.delta.unwrap_or_default(),
        damaged: entry.error == Some(true),
    })
}

/// The end of a WAL segment, assuming the default segment size. Older pgBackRest releases report only the segment in which a backup ends.
fn end_of(segment: &str) -> Option<Lsn> {
    let part = |at| u64::from_str_radix(segment.get(at)?, 16).ok();
    Some(Lsn((part(8..16)? << 32) + ((part(16..24)? + 1) << 24)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Inventory, InfoError> {
        super::read(text.as_bytes())
    }
    use howdah_core::types::history::HistoryEntry;

    /// The output of pgBackRest 2.45.
    const ANSWER: &str = r#"[{"archive":[{"database":{"id":1,"repo-key":1},"id":"15-1","max":"000000010000000000000004","min":"000000010000000000000001"}],
        "backup":[{"annotation":{"howdah-restored":"2026-12-23T00:00:00+00:00","howdah-restore-failed":"2026-12-22T00:00:00+00:00 it is torn"},"archive":{"start":"000000010000000000000002","stop":"000000010000000000000002"},"backrest":{"format":5,"version":"2.45"},
        "database":{"id":1,"repo-key":1},"error":false,"info":{"delta":22992367,"repository":{"delta":3057028,"size":3057028},"size":22992367},
        "label":"20261222-030558F","lsn":{"start":"0/2000028","stop":"0/2000100"},"prior":null,"reference":null,
        "timestamp":{"start":1797908758,"stop":1797908767},"type":"full"}],"cipher":"none",
        "db":[{"id":1,"repo-key":1,"system-id":7721959298055336379,"version":"15"}],"name":"demo",
        "repo":[{"cipher":"none","key":1,"status":{"code":0,"message":"ok"}}],
        "status":{"code":0,"lock":{"backup":{"held":false}},"message":"ok"}}]"#;

    /// pgBackRest's output contains the raw bytes that it decrypted with the wrong passphrase.
    #[test]
    fn another_passphrase_is_told_without_what_it_makes_of_the_files() {
        let file = "/backups/backup/demo/backup.info";
        for printed in [
            "[CryptoError] unable to load info file 'FILE' or 'FILE.copy':\nCryptoError: unable to flush",
            "[FormatError] unable to load info file 'FILE' or 'FILE.copy':\nFormatError: key/value found outside of section at line 1: \u{1}\u{fffd}",
        ] {
            let printed = printed.replace("FILE", file);
            let answer = format!(
                r#"[{{"archive":[],"backup":[],"db":[],"name":"demo","repo":[{{"key":1,"status":{{"code":99,"message":"{printed}"}}}}]}}]"#
            );
            let error_text = read(&answer).unwrap_err().to_string();
            let begin = format!("{file} cannot be decrypted: the passphrase is missing");
            assert!(
                error_text.starts_with(&begin) && !error_text.contains('\u{fffd}'),
                "{error_text}"
            );
        }
    }

    #[test]
    fn an_expired_certificate_has_nothing_to_do_with_the_passphrase() {
        let printed = "[CryptoError] unable to load info file '/pg/backup/demo/backup.info' or '/pg/backup/demo/backup.info.copy': CryptoError: \
            unable to verify certificate presented by 'nas:443': [10] certificate has expired";
        assert_eq!(trouble(printed), printed);
    }

    #[test]
    fn an_answer_is_read() {
        let inventory = read(ANSWER).unwrap().repositories.remove(0).parts.remove(0);
        assert_eq!(inventory.owner, "7721959298055336379".parse().ok());
        let made = BackupInfo {
            made_by: Some(Release(2, 45, 0)),
            repository: 1,
            label: "20261222-030558F".to_owned(),
            kind: Kind::Full,
            began: WallTime(1_797_908_758_000),
            ended: WallTime(1_797_908_767_000),
            start: Lsn(0x200_0028),
            is_kept: false,
            configuration: None,
            end: Lsn(0x200_0100),
            size: 22_992_367,
            stored: 3_057_028,
            damaged: false,
            timeline: Timeline(1),
            trial_succeeded_at: Some(WallTime(1_797_984_000_000)),
            trial_failure: Some((WallTime(1_797_897_600_000), "it is torn".to_owned())),
        };
        assert_eq!(inventory.backups, [made]);
        assert_eq!(inventory.segment_bytes, Some(16 << 20));
        assert_eq!(inventory.major, Some(PgVersion(150_000)));
        assert_eq!(inventory.archive.as_deref(), Some("15-1"));
    }

    #[test]
    fn what_was_before_a_major_upgrade_lies_apart() {
        let later = ANSWER
            .replace(
                r#""db":["#,
                r#""db":[{"id":2,"repo-key":1,"system-id":7721959298055336380,"version":"17"},"#,
            )
            .replace(
                r#"{"archive":["#,
                r#"{"archive":[{"database":{"id":2,"repo-key":1},"id":"17-2","max":"000000010000000000000009"},"#,
            );
        let all = read(&later).unwrap().repositories.remove(0).parts;
        assert_eq!(all[..1], read(ANSWER).unwrap().repositories[0].parts);
        assert_eq!(all[1].major, Some(PgVersion(170_000)));
        assert_eq!(all[1].backups, []);
        assert_eq!(all[1].archive.as_deref(), Some("17-2"));
    }

    #[test]
    fn each_repository_has_what_is_its_own() {
        let ok = r#"{"cipher":"none","key":1,"status":{"code":0,"message":"ok"}}"#;
        let second = |status: &str| {
            let second = ok.replace(r#""key":1"#, r#""key":2"#);
            let second = second.replace(r#"{"code":0,"message":"ok"}"#, status);
            let db = r#"{"id":1,"repo-key":2,"system-id":7721959298055336379,"version":"15"}"#;
            let two = ANSWER.replace(ok, &format!("{ok},{second}"));
            read(&two.replace(r#""db":["#, &format!(r#""db":[{db},"#))).unwrap()
        };
        let inventory = second(r#"{"code":2,"message":"no valid backups"}"#);
        let [first, second_one] = &inventory.repositories[..] else {
            panic!("{inventory:?}")
        };
        assert_eq!((first.backups().len(), second_one.backups().len()), (1, 0));
        assert_eq!(first.parts.len(), 1);
        assert_eq!((first.trouble.as_ref(), second_one.number), (None, 2));
        assert_eq!(second_one.present().unwrap().owner, first.parts[0].owner);
        assert_eq!(inventory.backups().len(), 1);
        // The first repository remains usable when the second fails.
        let inventory = second(r#"{"code":99,"message":"[PathOpenError] no"}"#);
        assert_eq!(
            inventory.repositories[1].trouble.as_deref(),
            Some("[PathOpenError] no")
        );
    }

    #[test]
    fn what_has_no_backup_in_its_history_cannot_be_restored() {
        let at = |seconds: i64| WallTime(seconds * 1000);
        let left = HistoryEntry {
            timeline: Timeline(1),
            switch_point: Lsn(0x400_0000),
            reason: "before 2026-12-22 03:36:59+00".to_owned(),
        };
        let incarnation = |timeline, ancestors, since, until| Incarnation {
            timeline: Timeline(timeline),
            ancestors,
            since,
            until,
            opened: since,
            newest: None,
            gaps: Vec::new(),
            barred: Vec::new(),
        };
        let incarnations = vec![
            incarnation(1, Vec::new(), None, Some(at(30))),
            incarnation(2, vec![left], Some(at(30)), None),
        ];
        let made = |timeline, end, ended| BackupInfo {
            timeline: Timeline(timeline),
            end: Lsn(end),
            ended: at(ended),
            ..BackupInfo::full("", WallTime(0))
        };
        let (early, late) = (made(1, 0x300_0000, 5), made(1, 0x600_0000, 10));
        let new = made(2, 0x700_0000, 55);
        for (backups, ranges) in [
            (
                vec![early, late.clone()],
                vec![(at(6), at(30)), (at(31), at(60))],
            ),
            (vec![late.clone()], vec![(at(11), at(30))]),
            (vec![late, new], vec![(at(11), at(30)), (at(56), at(60))]),
            (Vec::new(), Vec::new()),
        ] {
            let part = Part {
                backups,
                incarnations: incarnations.clone(),
                ..Part::default()
            };
            assert_eq!(part.ranges(Some(at(60))), ranges);
        }
    }

    #[test]
    fn an_answer_of_an_older_release_is_read_as_well() {
        let answer = ANSWER.replace(r#""lsn":{"start":"0/2000028","stop":"0/2000100"},"#, "");
        let answer = answer.replace(r#""error":false,"#, "");
        assert_ne!(answer, ANSWER);
        let inventory = read(&answer).unwrap();
        let backups = inventory.backups();
        assert_eq!(backups.len(), 1);
        assert_eq!(backups[0].end, Lsn(0x300_0000));
    }

    #[test]
    fn an_empty_repository_is_not_one_that_cannot_be_read() {
        let with = |code: u32, message: &str| {
            let status = format!(r#"{{"code":{code},"message":"{message}"}}"#);
            read(&format!(
                r#"[{{"archive":[],"backup":[],"cipher":"none","db":[],"name":"x","repo":[{{"key":1,"status":{status}}}],"status":{status}}}]"#
            ))
        };
        let empty = read("[]");
        assert_eq!(empty.as_ref().unwrap().repositories.len(), 1);
        assert_eq!(with(1, "missing stanza path"), empty);
        assert_eq!(
            with(99, "[PathOpenError] Permission denied"),
            Err(InfoError::Repository(
                "[PathOpenError] Permission denied".to_owned()
            ))
        );
        assert!(matches!(read("no"), Err(InfoError::Unreadable(_))));
    }
}
