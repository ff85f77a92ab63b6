//! The tree of timelines in an archive, and which timeline the cluster was on at each time.
//!
//! Every failover and every restore starts a new timeline. After a failover, the cluster keeps all its data. After a restore it does not: the changes
//! after the target stay on the abandoned timeline, from which they can still be restored. The cluster's history is therefore divided into incarnations,
//! which are the periods between restores.

use std::collections::{BTreeMap, BTreeSet};

use howdah_core::stanza::branch::Foreign;
use howdah_core::timestamps;
use howdah_core::types::history::HistoryEntry;
use howdah_core::types::{Lsn, Timeline, WallTime};
use howdah_core::wal::history::Lineage;
use serde::Deserialize;

/// The reason that PostgreSQL writes into a history file when a standby is promoted. After a restore to a target, it writes the target instead.
const PROMOTION_REASON: &str = "no recovery target specified";

/// The reason that Howdah writes into a history file when a restore ran to the end of an abandoned timeline.
const RESTORE_REASON: &str = "at the end, by a restore";

/// Marks the last entry of a history file as a restore. For a restore without a target, PostgreSQL writes the same reason as for a promotion. Returns
/// `None` if the entry has a different reason.
#[must_use]
pub fn by_restore(history: &str) -> Option<String> {
    let history = history.trim_end().strip_suffix(PROMOTION_REASON)?;
    Some(format!("{history}{RESTORE_REASON}\n"))
}

/// Removes the timelines that a recovery has not reached from a history file ([`with_ordered_switch_points`]). pg_rewind would look for WAL on them. Returns
/// `None` if there is none.
#[must_use]
pub fn without_unreached(history: &str) -> Option<String> {
    let entry = |line: &str| howdah_core::types::history::parse_history(line).ok()?.pop();
    let mut lines: Vec<&str> = history
        .lines()
        .filter(|line| entry(line).is_some())
        .collect();
    let last = entry(lines.pop()?)?;
    let mut parent = None;
    while let Some(earlier) = lines
        .last()
        .and_then(|line| entry(line))
        .filter(|it| it.switch_point > last.switch_point)
    {
        parent = Some(earlier.timeline);
        lines.pop();
    }
    let last = format!("{}\t{}\t{}\n", parent?.0, last.switch_point, last.reason);
    lines.push(&last);
    Some(lines.join("\n"))
}

/// In a history file, separates the reason of a restore in place from the time that follows it.
const ABANDONED_AT_SEPARATOR: &str = "; the previous data were current at ";

/// Appends to a restored cluster's history file the time at which the last commit before the restore began.
///
/// PostgreSQL reaches a target time only at a later commit, so no later time is sure to be restorable on the abandoned timeline.
#[must_use]
pub fn with_last_commit(history: &str, at: WallTime) -> String {
    format!(
        "{}{ABANDONED_AT_SEPARATOR}{}\n",
        history.trim_end(),
        timestamps::iso_utc(at)
    )
}

/// The period of a cluster's history between two restores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incarnation {
    /// The incarnation's last timeline.
    pub timeline: Timeline,
    /// The ancestors of `timeline`, with their switch points.
    pub ancestors: Vec<HistoryEntry>,
    /// The second by whose end the restore that began this incarnation was complete, or `None` for the cluster's first incarnation.
    pub since: Option<WallTime>,
    /// The last restorable time before the next restore.
    pub until: Option<WallTime>,
    /// When the history file of the incarnation's last timeline was archived.
    pub opened: Option<WallTime>,
    /// The archive folder with the incarnation's newest WAL, or `None` if it has no WAL yet.
    pub newest: Option<String>,
    /// The WAL that the archive lacks on the way to the incarnation's end, oldest first.
    pub gaps: Vec<Gap>,
    /// The names on this incarnation's timelines under which the archive has another history.
    pub barred: Vec<Foreign>,
}

/// Segments in a row that the archive lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    /// The name of the first of them.
    pub segment: String,
    pub start: Lsn,
    pub end: Lsn,
    /// When the last WAL before the gap was archived. No later time can be reached.
    pub last_arrival: Option<WallTime>,
    /// The time of the last commit before the gap, if it has been read. Every earlier time can be reached.
    pub last_commit: Option<WallTime>,
    pub cause: Cause,
}

/// Why an archive lacks WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Lost,
    /// The primary has yet to archive it.
    Pending,
    /// It has expired, and the backup before it is exempt from expiry.
    Expired,
}

impl Incarnation {
    /// Whether this WAL position is in the incarnation's history, so that a recovery can continue from it to the end of the incarnation.
    #[must_use]
    pub fn has(&self, timeline: Timeline, position: Lsn) -> bool {
        let is_before = |it: &HistoryEntry| it.timeline == timeline && position <= it.switch_point;
        timeline == self.timeline || self.ancestors.iter().any(is_before)
    }

    #[must_use]
    pub fn lineage(&self) -> Lineage {
        Lineage::new(&self.ancestors, self.timeline)
    }

    /// Notes those of `foreign` that are on this incarnation's timelines.
    pub fn bar(&mut self, foreign: &[Foreign]) {
        self.barred = foreign
            .iter()
            .filter(|it| self.has(it.timeline(), Lsn::ZERO))
            .copied()
            .collect();
    }

    /// Whether the cluster was in this incarnation at the given time.
    #[must_use]
    pub fn contains(&self, at: WallTime) -> bool {
        self.since.is_none_or(|since| after(since) <= at)
            && self.until.is_none_or(|until| at <= until)
    }

    /// The `until` of the incarnation before this one.
    #[must_use]
    pub fn end_of_previous(&self) -> Option<WallTime> {
        self.since.into_iter().chain(self.abandoned_at()).min()
    }

    /// The time that [`with_last_commit`] has noted for the restore that began this incarnation.
    #[must_use]
    pub fn abandoned_at(&self) -> Option<WallTime> {
        let (_, at) = self
            .restore()?
            .0
            .reason
            .split_once(ABANDONED_AT_SEPARATOR)?;
        chrono::DateTime::parse_from_rfc3339(at.trim())
            .ok()
            .map(timestamps::wall)
    }

    /// The history entry at which the last restore left an older timeline, and the timeline that the restore started.
    #[must_use]
    pub fn restore(&self) -> Option<(&HistoryEntry, Timeline)> {
        restore(&self.ancestors, self.timeline)
    }
}

/// Returns the end of the given second. Repositories record times only to the second, so a recorded event is surely over by then.
#[must_use]
pub fn after(second: WallTime) -> WallTime {
    WallTime(second.0 + 1000)
}

/// Lowers switch points so that none is later than the next one.
///
/// If a recovery stops before it reaches its target timeline, PostgreSQL records the stop as that timeline's switch point. It keeps the switch points
/// of the earlier timelines, although they are later in the WAL.
fn with_ordered_switch_points(mut ancestors: Vec<HistoryEntry>) -> Vec<HistoryEntry> {
    let mut next = Lsn(u64::MAX);
    for entry in ancestors.iter_mut().rev() {
        entry.switch_point = entry.switch_point.min(next);
        next = entry.switch_point;
    }
    ancestors
}

fn restore(ancestors: &[HistoryEntry], timeline: Timeline) -> Option<(&HistoryEntry, Timeline)> {
    let at = ancestors
        .iter()
        .rposition(|it| it.reason != PROMOTION_REASON)?;
    let begun = ancestors.get(at + 1).map_or(timeline, |next| next.timeline);
    Some((&ancestors[at], begun))
}

/// One entry of a folder in a repository.
#[derive(Deserialize)]
struct Listed {
    time: Option<i64>,
}

type Folder = BTreeMap<String, Listed>;

/// The newest WAL segment in an archive folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewestSegment {
    /// The segment's name.
    pub segment: String,
    /// When the segment arrived in the archive.
    pub at: WallTime,
}

impl NewestSegment {
    /// Parses the output of `repo-ls --output=json` for a WAL folder. Returns `None` if the folder has no segment.
    ///
    /// # Errors
    /// Fails if the text is not such a listing.
    pub fn read(text: &str) -> Result<Option<NewestSegment>, serde_json::Error> {
        let files: Folder = serde_json::from_str(text)?;
        let segments = files.iter().filter_map(|(name, file)| {
            let segment = name.get(..24)?;
            let is_segment = segment.bytes().all(|byte| byte.is_ascii_hexdigit());
            is_segment.then_some((segment, file.time?))
        });
        Ok(segments.max().map(|(segment, time)| NewestSegment {
            segment: segment.to_owned(),
            at: WallTime(time * 1000),
        }))
    }
}

/// The whole segments in the output of `repo-ls --output=json` for one or all WAL folders, each with the time of its arrival.
///
/// # Errors
/// Fails if the text is not such a listing.
pub fn whole_segments(
    text: impl std::io::Read,
) -> Result<Vec<(String, WallTime)>, serde_json::Error> {
    let files: Folder = serde_json::from_reader(text)?;
    // A segment's name is followed by its checksum. A file that is still being written ends with `.tmp`.
    let files = files
        .iter()
        .filter_map(|(path, file)| Some((path.rsplit('/').next()?, file)));
    let whole = files.filter(|(name, _)| name.get(24..25) == Some("-") && !name.ends_with(".tmp"));
    Ok(whole
        .filter_map(|(name, file)| Some((name.get(..24)?.to_owned(), WallTime(file.time? * 1000))))
        .collect())
}

/// The file of a whole segment in the output of `repo-ls --output=json` for its folder.
///
/// # Errors
/// Fails if the text is not such a listing.
pub fn file_of(text: &str, segment: &str) -> Result<Option<String>, serde_json::Error> {
    let mut names = serde_json::from_str::<Folder>(text)?.into_keys();
    Ok(names.find(|it| it.starts_with(&format!("{segment}-")) && !it.ends_with(".tmp")))
}

/// The top-level entries of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Tree {
    /// When each timeline's history file was archived.
    histories: BTreeMap<Timeline, WallTime>,
    /// The WAL folders. Each is named after the prefix that its segments share.
    folders: BTreeSet<String>,
}

impl Tree {
    /// Parses the output of `repo-ls --output=json`.
    ///
    /// # Errors
    /// Fails if the text is not such a listing.
    pub fn read(text: &str) -> Result<Tree, serde_json::Error> {
        let mut tree = Tree::default();
        for (name, file) in serde_json::from_str::<Folder>(text)? {
            let Some(timeline) = timeline_of(&name) else {
                continue;
            };
            match (name.strip_suffix(".history"), file.time) {
                (Some(_), Some(time)) => {
                    tree.histories.insert(timeline, WallTime(time * 1000));
                }
                (Some(_), None) => {}
                (None, _) => {
                    tree.folders.insert(name);
                }
            }
        }
        Ok(tree)
    }

    pub fn folders(&self) -> impl Iterator<Item = &str> {
        self.folders.iter().map(String::as_str)
    }

    /// The newest timeline of all.
    #[must_use]
    pub fn newest(&self) -> Option<Timeline> {
        self.before(Timeline(u32::MAX))
    }

    /// The newest timeline that is older than this one.
    #[must_use]
    pub fn before(&self, timeline: Timeline) -> Option<Timeline> {
        self.timelines().filter(|it| *it < timeline).max()
    }

    /// The timeline of each entry.
    pub fn timelines(&self) -> impl Iterator<Item = Timeline> {
        let of_wal = self.folders.iter().filter_map(|it| timeline_of(it));
        self.histories.keys().copied().chain(of_wal)
    }

    /// When each history file was archived.
    #[must_use]
    pub fn histories(&self) -> &BTreeMap<Timeline, WallTime> {
        &self.histories
    }

    /// The folder with a timeline's newest WAL.
    #[must_use]
    pub fn last_folder(&self, timeline: Timeline) -> Option<&str> {
        let folder = self
            .folders
            .iter()
            .rfind(|it| timeline_of(it) == Some(timeline));
        folder.map(String::as_str)
    }

    /// The name of the timeline's history file, if the archive has it.
    #[must_use]
    pub fn history(&self, timeline: Timeline) -> Option<String> {
        let is_there = self.histories.contains_key(&timeline);
        is_there.then(|| timeline.history_name())
    }

    /// When the timeline's history file was archived.
    #[must_use]
    pub fn history_archived_at(&self, timeline: Timeline) -> Option<WallTime> {
        self.histories.get(&timeline).copied()
    }

    /// The incarnation that ends with this timeline. `until` is the last restorable time before the next incarnation.
    #[must_use]
    pub fn incarnation(
        &self,
        timeline: Timeline,
        ancestors: Vec<HistoryEntry>,
        until: Option<WallTime>,
    ) -> Incarnation {
        let ancestors = with_ordered_switch_points(ancestors);
        let restore = restore(&ancestors, timeline);
        let begun = restore.map(|(_, begun)| begun);
        let of_incarnation = ancestors.iter().map(|it| it.timeline);
        let mut of_incarnation: Vec<Timeline> = of_incarnation
            .chain([timeline])
            .filter(|it| begun.is_none_or(|begun| *it >= begun))
            .collect();
        of_incarnation.reverse();
        Incarnation {
            timeline,
            since: begun.and_then(|begun| self.histories.get(&begun).copied()),
            until,
            opened: self.history_archived_at(timeline),
            newest: of_incarnation
                .iter()
                .find_map(|it| self.last_folder(*it))
                .map(str::to_owned),
            gaps: Vec::new(),
            barred: Vec::new(),
            ancestors,
        }
    }

    /// The last timeline of the previous incarnation, or `None` if `incarnation` is the first in the archive.
    #[must_use]
    pub fn previous(&self, incarnation: &Incarnation) -> Option<Timeline> {
        self.before(incarnation.restore()?.1)
    }
}

fn timeline_of(name: &str) -> Option<Timeline> {
    let digits = name.get(..8)?;
    u32::from_str_radix(digits, 16).ok().map(Timeline)
}

#[cfg(test)]
mod tests {
    use howdah_core::types::history::parse_history;

    use super::*;

    /// A cluster that failed over to timeline 2, was restored to an earlier moment as 3, failed over to 4, and was restored once more as 5.
    const LISTED: &str = r#"{".":{"type":"path"},"0000000100000000":{"type":"path"},"0000000100000001":{"type":"path"},"0000000200000001":{"type":"path"},
        "0000000400000000":{"type":"path"},"00000002.history":{"type":"file","time":20},"00000003.history":{"type":"file","time":30},
        "00000004.history":{"type":"file","time":40},"00000005.history":{"type":"file","time":50}}"#;

    fn history(timeline: Timeline) -> Vec<HistoryEntry> {
        let text = match timeline.0 {
            2 => "1\t1/0\tno recovery target specified\n",
            3 => "1\t0/5000000\tbefore 2026-12-22 03:36:59+00\n",
            4 => {
                "1\t0/5000000\tbefore 2026-12-22 03:36:59+00\n3\t0/6000000\tno recovery target specified\n"
            }
            5 => "1\t0/4000000\tafter LSN 0/4000000\n",
            _ => "",
        };
        parse_history(text).unwrap()
    }

    fn incarnations() -> Vec<Incarnation> {
        let tree = Tree::read(LISTED).unwrap();
        let (mut incarnations, mut until) = (Vec::new(), None);
        let mut next = tree.newest();
        while let Some(timeline) = next {
            let incarnation = tree.incarnation(timeline, history(timeline), until);
            until = incarnation.end_of_previous();
            next = tree.previous(&incarnation);
            incarnations.insert(0, incarnation);
        }
        incarnations
    }

    #[test]
    fn the_life_of_a_cluster_is_cut_at_its_restores() {
        let incarnations = incarnations();
        let seen: Vec<_> = incarnations
            .iter()
            .map(|it| (it.timeline.0, it.since, it.until, it.newest.as_deref()))
            .collect();
        let at = |seconds: i64| Some(WallTime(seconds * 1000));
        assert_eq!(
            seen,
            [
                (2, None, at(30), Some("0000000200000001")),
                (4, at(30), at(50), Some("0000000400000000")),
                (5, at(50), None, None),
            ]
        );
        // A failover stays within its incarnation. WAL after a restore's switch point is not in the new incarnation's history.
        let has = |timeline, position| {
            let has = |it: &Incarnation| it.has(Timeline(timeline), Lsn(position));
            incarnations.iter().map(has).collect::<Vec<_>>()
        };
        assert_eq!(has(1, 0x600_0000), [true, false, false]);
        assert_eq!(has(1, 0x300_0000), [true; 3]);
        assert_eq!(has(3, 0x580_0000), [false, true, false]);
    }

    #[test]
    fn nothing_is_offered_between_the_last_commit_and_the_restore() {
        let tree = Tree::read(LISTED).unwrap();
        let text = with_last_commit("1\t0/4000000\tafter LSN 0/4000000\n\n", WallTime(47_250));
        let restored = tree.incarnation(Timeline(5), parse_history(&text).unwrap(), None);
        let left = tree.incarnation(
            Timeline(4),
            history(Timeline(4)),
            restored.end_of_previous(),
        );
        assert!(left.contains(WallTime(47_250)));
        assert!(!left.contains(WallTime(47_251)) && !restored.contains(WallTime(47_251)));
    }

    #[test]
    fn a_restore_that_is_undone_is_left_behind_as_well() {
        let promoted =
            "1\t0/5000000\tbefore 2026-12-22\n\n2\t0/6000000\tno recovery target specified\n";
        let tree = Tree::read(LISTED).unwrap();
        let begun = |text: &str| {
            let incarnation = tree.incarnation(Timeline(4), parse_history(text).unwrap(), None);
            incarnation.restore().map(|(_, begun)| begun)
        };
        assert_eq!(begun(promoted), Some(Timeline(2)));
        let restored = by_restore(promoted).unwrap();
        assert_eq!(begun(&restored), Some(Timeline(4)));
        assert_eq!(by_restore(&restored), None);
    }

    #[test]
    fn a_restore_to_a_place_on_an_earlier_timeline_leaves_all_since() {
        // Timeline 2 begins at 0/8000000, and the recovery that was to follow it has stopped before that.
        let history =
            "1\t0/8000000\tno recovery target specified\n2\t0/5000000\tafter LSN 0/5000000\n";
        let tree = Tree::read(LISTED).unwrap();
        let incarnation = tree.incarnation(Timeline(3), parse_history(history).unwrap(), None);
        let has = |timeline, position| incarnation.has(Timeline(timeline), Lsn(position));
        assert!(has(1, 0x500_0000));
        assert!(!has(1, 0x600_0000));
        assert!(!has(2, 0x900_0000));
    }

    #[test]
    fn the_newest_wal_is_found_among_its_marks() {
        let listed = r#"{".":{"type":"path"},"000000010000000000000003-aa.zst":{"time":7},"000000010000000000000004-e02b.zst":{"time":1797908842},
            "000000010000000000000004.00000028.backup":{"time":3},"00000002.history":{"time":9}}"#;
        let newest = NewestSegment {
            segment: "000000010000000000000004".to_owned(),
            at: WallTime(1_797_908_842_000),
        };
        assert_eq!(NewestSegment::read(listed).unwrap(), Some(newest));
        assert_eq!(NewestSegment::read("{}").unwrap(), None);
    }

    #[test]
    fn a_restore_leaves_the_timeline_on_which_it_has_stopped() {
        let history = "1\t0/1000000\tno recovery target specified\n\n2\t0/5000000\tno recovery target specified\n\n3\t0/3000000\tafter LSN 0/2FFFFF0\n\n";
        let repaired = without_unreached(history).unwrap();
        assert_eq!(
            repaired,
            "1\t0/1000000\tno recovery target specified\n2\t0/3000000\tafter LSN 0/2FFFFF0\n"
        );
        assert_eq!(without_unreached(&repaired), None);
    }
}
