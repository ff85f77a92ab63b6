//! Finds the WAL that an archive lacks. No recovery gets past such a gap, whatever has made it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use howdah_core::cluster::Unarchived;
use howdah_core::types::{Lsn, Segment, WallTime};
use howdah_postgres::wal::content::LocalWal;
use howdah_view::backups::inventory::{BackupInfo, Part};
use howdah_view::backups::timelines::{Cause, Gap, Incarnation};

/// The whole segments of an archive by name, each with the time of its arrival.
pub(crate) type Segments = BTreeMap<String, WallTime>;

/// The WAL of an incarnation, as it would be in `directory`.
#[must_use]
pub(crate) fn wal_of(part: &Part, incarnation: &Incarnation, directory: PathBuf) -> LocalWal {
    LocalWal::fetched(directory, part.segment_size(), incarnation.lineage())
}

/// The gaps in an incarnation after its first backup, oldest first. `unarchived` is what the primary had published before `segments` were listed, if it
/// writes to this incarnation. Without it, WAL that is missing at the very end cannot be noticed.
#[must_use]
pub(crate) fn find(
    part: &Part,
    incarnation: &Incarnation,
    segments: &Segments,
    unarchived: Option<&Unarchived>,
) -> Vec<Gap> {
    let wal = wal_of(part, incarnation, PathBuf::new());
    let size = wal.segment_bytes();
    let backups: Vec<&BackupInfo> = part
        .backups
        .iter()
        .filter(|made| made.is_in(incarnation))
        .collect();
    let segment_of = |lsn: Lsn| Lsn(lsn.0 - lsn.0 % size);
    let Some(mut next) = backups.iter().map(|made| segment_of(made.start)).min() else {
        return Vec::new();
    };
    let mut present: BTreeMap<Lsn, Option<WallTime>> = (segments.iter())
        .filter_map(|(name, at)| Some((wal.locate(name)?.1, Some(*at))))
        .collect();
    // Another history's segments are as good as missing, at the very end too.
    let end = present.keys().next_back().map(|last| Lsn(last.0 + size));
    let is_barred = |start: Lsn| {
        incarnation
            .barred
            .iter()
            .any(|it| it.contains(wal.segment(start)))
    };
    present.retain(|start, _| !is_barred(*start));
    if let Some(end) = end.filter(|it| !present.contains_key(&Lsn(it.0 - size))) {
        present.insert(end, None);
    } else if let Some(end) =
        unarchived.filter(|it| it.timeline == incarnation.timeline && part.segment_bytes.is_some())
    {
        present.entry(end.lsn).or_default();
    }
    let (mut gaps, mut last_arrival) = (Vec::new(), None);
    for (start, arrival) in present.split_off(&next) {
        // Only the WAL that it needs itself is kept with a backup that is exempt from expiry. If a timeline begins in its last segment, that
        // one's file of the segment has expired too.
        let kept = backups.iter().find(|made| {
            let last = wal.segment_before(made.end);
            let own = Segment::at(made.timeline, last, size).to_string();
            made.is_kept
                && (last.0 + size == next.0
                    || (last == next && !is_barred(last) && segments.contains_key(&own)))
        });
        let has_expired =
            kept.is_some() && backups.iter().any(|made| segment_of(made.start) == start);
        // With larger segments than assumed, the names jump at every 4 GB.
        let may_be_whole = part.segment_bytes.is_none() && start.0.is_multiple_of(1 << 32);
        if start > next && !may_be_whole {
            gaps.push(Gap {
                segment: wal.name(next),
                start: kept.map_or(next, |made| made.end.max(next)),
                end: start,
                last_arrival,
                last_commit: None,
                cause: match unarchived {
                    _ if has_expired => Cause::Expired,
                    // The name is taken, so the segment never arrives, even if the primary still lists it.
                    _ if is_barred(next) && wal.segment(next).timeline != incarnation.timeline => {
                        Cause::Lost
                    }
                    Some(unarchived) if next >= unarchived.lsn => Cause::Pending,
                    Some(_) | None => Cause::Lost,
                },
            });
        }
        // The primary's position stands for a segment that has not arrived.
        next = Lsn(start.0 + arrival.map_or(0, |_| size));
        last_arrival = last_arrival.max(arrival);
    }
    gaps
}

/// The gap at the end of an incarnation that a restore has left, if that end has expired. A restore archives more WAL after the last backup, so
/// only expiry leaves a backup's segment as the last.
#[must_use]
pub(crate) fn expired_end(part: &Part, incarnation: &Incarnation) -> Option<Gap> {
    let wal = wal_of(part, incarnation, PathBuf::new());
    let made = part.backups.iter().rfind(|made| made.is_in(incarnation))?;
    let last = wal.segment_before(made.end);
    let next = Lsn(last.0 + wal.segment_bytes());
    let mut starts = part.segments.keys().filter_map(|name| wal.locate(name));
    starts.all(|(_, start)| start <= last).then(|| Gap {
        segment: wal.name(next),
        start: next,
        end: Lsn(u64::MAX),
        last_arrival: Some(made.ended),
        last_commit: None,
        cause: Cause::Expired,
    })
}

#[cfg(test)]
mod tests {
    use howdah_core::types::history::parse_history;
    use howdah_core::types::{MemberName, Timeline};
    use howdah_view::backups::timelines::Tree;

    use super::*;

    const SEGMENT: u64 = 16 << 20;

    fn made(segment: u64, ended: i64) -> BackupInfo {
        BackupInfo {
            start: Lsn(segment * SEGMENT + 40),
            end: Lsn(segment * SEGMENT + 300),
            ..BackupInfo::full(&segment.to_string(), WallTime(ended - 60_000))
        }
    }

    fn unarchived_from(segment: u64) -> Unarchived {
        Unarchived {
            by: MemberName::new("a").unwrap(),
            timeline: Timeline(2),
            lsn: Lsn(segment * SEGMENT),
            refused: BTreeMap::new(),
            accepted: std::collections::BTreeSet::new(),
        }
    }

    /// A cluster that failed over in segment 6, and whose archive has these segments.
    fn with_segments(
        backups: Vec<BackupInfo>,
        present: &[(u32, u32)],
        unarchived: Option<u64>,
    ) -> Part {
        let history = parse_history("1\t0/6000100\tno recovery target specified\n").unwrap();
        let mut incarnation = Tree::default().incarnation(Timeline(2), history, None);
        let mut part = Part {
            backups,
            segment_bytes: Some(16 << 20),
            ..Part::default()
        };
        let segments = present
            .iter()
            .map(|(timeline, number)| (format!("{timeline:08X}00000000{number:08X}"), WallTime(0)));
        let unarchived = unarchived.map(unarchived_from);
        incarnation.gaps = find(
            &part,
            &incarnation,
            &segments.collect(),
            unarchived.as_ref(),
        );
        part.incarnations.push(incarnation);
        part
    }

    fn gaps(present: &[(u32, u32)], unarchived: Option<u64>) -> Vec<(u64, u64, Cause)> {
        let part = with_segments(vec![made(3, 0)], present, unarchived);
        let gaps = part.incarnations[0].gaps.iter();
        gaps.map(|it| (it.start.0 / SEGMENT, it.end.0 / SEGMENT, it.cause))
            .collect()
    }

    #[test]
    fn only_segments_of_the_history_close_a_gap() {
        assert_eq!(gaps(&[(1, 1), (1, 3), (1, 4), (1, 5), (2, 6)], Some(7)), []);
        assert_eq!(gaps(&[(1, 3), (2, 6)], None), [(4, 6, Cause::Lost)]);
        assert_eq!(
            gaps(&[(1, 3), (1, 4), (1, 5), (1, 6), (2, 7)], None),
            [(6, 7, Cause::Lost)]
        );
    }

    #[test]
    fn the_primary_tells_what_is_still_to_come_and_what_is_lost_at_the_end() {
        assert_eq!(gaps(&[(1, 3), (2, 6)], Some(4)), [(4, 6, Cause::Pending)]);
        assert_eq!(
            gaps(&[(1, 3), (1, 4), (1, 5), (2, 6)], Some(9)),
            [(7, 9, Cause::Lost)]
        );
    }

    #[test]
    fn a_segment_whose_name_another_history_has_is_not_waited_for() {
        let mut part = with_segments(vec![made(3, 0)], &[], None);
        let names = ["000000010000000000000003", "000000010000000000000004"];
        let taken = names[1].parse().unwrap();
        part.incarnations[0].bar(&[howdah_core::stanza::branch::Foreign {
            first: taken,
            last: taken,
            reviewed: None,
        }]);
        let segments = names.map(|it| (it.to_owned(), WallTime(0))).into();
        let gaps = find(
            &part,
            &part.incarnations[0],
            &segments,
            Some(&unarchived_from(4)),
        );
        assert_eq!(gaps[0].cause, Cause::Lost);
    }

    #[test]
    fn a_gap_splits_the_period_at_its_last_commit() {
        let mut part = with_segments(
            vec![made(2, 10_000), made(5, 50_000)],
            &[(1, 2), (1, 3), (1, 5), (2, 6)],
            None,
        );
        let after = (WallTime(51_000), WallTime(90_000));
        assert_eq!(part.ranges(Some(after.1)), [after]);
        part.incarnations[0].gaps[0].last_commit = Some(WallTime(20_000));
        assert_eq!(
            part.ranges(Some(after.1)),
            [(WallTime(11_000), WallTime(19_999)), after]
        );
    }

    #[test]
    fn the_wal_after_a_kept_backup_is_not_missed() {
        let kept = BackupInfo {
            is_kept: true,
            ..made(2, 0)
        };
        let part = with_segments(vec![kept, made(5, 50_000)], &[(1, 2), (1, 5), (2, 6)], None);
        assert_eq!(part.incarnations[0].gaps[0].cause, Cause::Expired);
    }
}
