//! The rules that tell the owner's timelines from those of other clusters. `backup/target_timeline.rs` applies them to an archive.
//!
//! Archives hold timelines that Patroni or an earlier release has made without recording them, so the record may be absent or outdated. A cluster has one writer at a time.
//! So a timeline that nobody has recorded succeeds the earlier ones if their commits had ended when it began. Otherwise two clusters have written,
//! and nothing in the archive shows which one is wanted.

use std::collections::BTreeMap;

use super::branch::{Branch, Foreign};
use crate::types::{Segment, Timeline, WallTime};
use crate::wal::history::{Layout, Lineage};

/// Repositories record times to the second.
const RESOLUTION_MILLIS: i64 = 1000;
/// For how long a leader that is partitioned may go on writing commits, which it cannot acknowledge.
const PARTITIONED_MILLIS: i64 = 60_000;
/// A writer that has archived nothing for twice the default `archive_timeout`, while another did, has ended.
const SILENCE_MILLIS: i64 = 600_000;
/// How many segments of a timeline are searched for its last commit.
const SEARCHED_SEGMENTS: usize = 4;

/// What reading a segment has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastCommit {
    At(WallTime),
    None,
    Unreadable,
}

/// What an archive shows of its writers.
#[derive(Debug, Clone, Copy)]
pub struct Evidence<'a> {
    /// When each history file has arrived.
    pub histories: &'a BTreeMap<Timeline, WallTime>,
    /// When each whole segment has arrived.
    pub segments: &'a BTreeMap<Segment, WallTime>,
    pub commits: &'a BTreeMap<Segment, LastCommit>,
}

/// Whether a timeline with this lineage may be the owner's, because it does not descend from a foreign one.
#[must_use]
pub fn is_candidate(branch: Option<&Branch>, lineage: &Lineage) -> bool {
    branch.is_none_or(|branch| {
        let mut foreign = branch
            .foreign
            .iter()
            .filter(|it| it.is_whole())
            .map(Foreign::timeline);
        // An ancestor of the owner's can have the same number as a foreign timeline. So can one of a timeline that the owner has left by a restore.
        let is_left = lineage.timeline() < branch.lineage.timeline()
            && !branch.unproven.contains(&lineage.timeline());
        !foreign.any(|it| {
            let is_own = lineage.shares(&branch.lineage, it) || (is_left && branch.lineage.has(it));
            it == lineage.timeline() || (lineage.has(it) && !is_own)
        })
    })
}

/// Whether no owner has said if a timeline outside `own`, which leads to the owner's data, is an earlier part of its history. Such a timeline is
/// foreign if one of `own` is its [competitor](competing_timelines).
#[must_use]
pub fn is_unjudged(branch: Option<&Branch>, own: &Lineage, timeline: Timeline) -> bool {
    !own.has(timeline)
        && timeline < own.timeline()
        && branch
            .is_none_or(|it| timeline > it.lineage.timeline() || it.unproven.contains(&timeline))
}

/// The timelines that have gone on beside `head`.
///
/// # Errors
/// Returns a segment whose last commit is needed and not in the evidence.
pub fn competing_timelines(
    branch: Option<&Branch>,
    head: &Layout,
    evidence: Evidence<'_>,
) -> Result<Vec<Timeline>, Segment> {
    let is_open = |segment: Segment| {
        branch.is_none_or(|it| {
            (segment.timeline >= it.lineage.timeline() || it.unproven.contains(&segment.timeline))
                && !it.foreign.iter().any(|it| it.contains(segment))
        })
    };
    let mut begun = evidence.histories.clone();
    let mut others: BTreeMap<Timeline, Vec<(Segment, WallTime)>> = BTreeMap::new();
    let mut newest = WallTime(0);
    for (&segment, &arrival) in evidence.segments.iter().rev() {
        if head.locate(segment).is_some() {
            let first = begun.entry(segment.timeline).or_insert(arrival);
            (*first, newest) = (arrival.min(*first), arrival.max(newest));
        } else if is_open(segment) {
            others
                .entry(segment.timeline)
                .or_default()
                .push((segment, arrival));
        }
    }
    let mut competing_timelines = Vec::new();
    for (timeline, segments) in others {
        let later = head.lineage.timelines().filter(|it| *it > timeline);
        let Some(replaced) = later.filter_map(|it| begun.get(&it)).min() else {
            continue;
        };
        let has_ended = segments
            .iter()
            .all(|(_, at)| newest.0 - at.0 > SILENCE_MILLIS);
        let limit = WallTime(
            replaced.0
                + if has_ended {
                    PARTITIONED_MILLIS
                } else {
                    RESOLUTION_MILLIS
                },
        );
        let late = segments
            .iter()
            .filter(|(_, at)| *at >= limit)
            .map(|(segment, _)| *segment);
        if may_have_commit(late, limit, evidence.commits)? {
            competing_timelines.push(timeline);
        }
    }
    Ok(competing_timelines)
}

/// Whether these segments, the last one first, may have a commit from `limit` on. Their arrival does not show that, because a former leader
/// archives what it has left whenever it returns.
fn may_have_commit(
    mut segments: impl Iterator<Item = Segment>,
    limit: WallTime,
    commits: &BTreeMap<Segment, LastCommit>,
) -> Result<bool, Segment> {
    for segment in segments.by_ref().take(SEARCHED_SEGMENTS) {
        match commits.get(&segment).ok_or(segment)? {
            LastCommit::At(at) => return Ok(*at >= limit),
            LastCommit::Unreadable => return Ok(true),
            LastCommit::None => {}
        }
    }
    Ok(segments.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Lsn;

    const SIZE: u32 = 1 << 24;

    fn lineage(timelines: &[(u32, u64)]) -> Lineage {
        timelines
            .iter()
            .map(|(number, segment)| (Timeline(*number), Lsn(segment * u64::from(SIZE) + 8)))
            .collect()
    }

    /// Timeline 2 has left timeline 1 in segment 5 at second 100, and has archived until `until`. Timeline 1's own segment 5 has arrived too.
    fn has_competitor(
        branch: Option<&Branch>,
        arrival: i64,
        commit: Option<LastCommit>,
        until: i64,
    ) -> Result<bool, Segment> {
        let segment =
            |timeline| Segment::at(Timeline(timeline), Lsn(5 * u64::from(SIZE)), SIZE.into());
        let evidence = Evidence {
            histories: &[(Timeline(2), WallTime(100_000))].into(),
            segments: &[
                (segment(1), WallTime(arrival * 1000)),
                (segment(2), WallTime(until * 1000)),
            ]
            .into(),
            commits: &commit.map(|it| (segment(1), it)).into_iter().collect(),
        };
        Ok(competing_timelines(
            branch,
            &Layout::new(lineage(&[(1, 0), (2, 5)]), SIZE),
            evidence,
        )? == [Timeline(1)])
    }

    fn at(second: i64) -> Option<LastCommit> {
        Some(LastCommit::At(WallTime(second * 1000)))
    }

    fn branch(timelines: &[(u32, u64)], unproven: &[u32]) -> Branch {
        Branch {
            lineage: lineage(timelines),
            foreign: Vec::new(),
            unproven: unproven.iter().copied().map(Timeline).collect(),
        }
    }

    #[test]
    fn what_a_former_leader_has_left_is_no_competitor() {
        assert_eq!(has_competitor(None, 99, None, 110), Ok(false));
        assert!(has_competitor(None, 500, None, 110).is_err());
        assert_eq!(has_competitor(None, 500, at(90), 110), Ok(false));
        assert_eq!(
            has_competitor(None, 500, Some(LastCommit::None), 110),
            Ok(false)
        );
        // It was partitioned, and its successor has long outlived it.
        assert_eq!(has_competitor(None, 500, at(120), 2000), Ok(false));
    }

    #[test]
    fn a_timeline_with_later_commits_is_a_competitor_whichever_has_archived_last() {
        for until in [110, 600, 100_000] {
            assert_eq!(has_competitor(None, 500, at(400), until), Ok(true));
        }
        assert_eq!(
            has_competitor(None, 500, Some(LastCommit::Unreadable), 600),
            Ok(true)
        );
    }

    #[test]
    fn the_record_settles_only_what_its_writer_has_seen() {
        let cases = [
            (branch(&[(1, 0), (2, 5)], &[]), false),
            (branch(&[(1, 0), (2, 5)], &[1]), true),
            (branch(&[(1, 0)], &[]), true),
        ];
        for (branch, expected) in cases {
            assert_eq!(
                has_competitor(Some(&branch), 500, at(400), 600),
                Ok(expected)
            );
            assert_eq!(has_competitor(Some(&branch), 500, at(90), 600), Ok(false));
        }
    }

    #[test]
    fn descendants_of_a_foreign_timeline_are_no_candidates() {
        let mut branch = branch(&[(1, 0)], &[]);
        branch.foreign.push(Foreign::whole(Timeline(2)));
        assert!(!is_candidate(Some(&branch), &lineage(&[(1, 0), (2, 5)])));
        assert!(!is_candidate(
            Some(&branch),
            &lineage(&[(1, 0), (2, 5), (3, 7)])
        ));
        assert!(is_candidate(Some(&branch), &lineage(&[(1, 0), (3, 7)])));
    }
}
