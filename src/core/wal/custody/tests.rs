use super::super::history::Lineage;
use super::keeper::affordable;
use super::*;
use crate::types::history::parse_history;

const SIZE: u64 = 16 << 20;
const NOW: Moment = Moment(Duration::from_secs(100));

fn name(text: &str) -> MemberName {
    MemberName::new(text).unwrap()
}

fn old(number: u64) -> Segment {
    Segment::at(Timeline(1), Lsn(number * SIZE), SIZE)
}

/// A standby that was promoted in segment 6. Segment 7 of the old timeline is a recycled file.
fn promoted() -> (Layout, WalInventory) {
    let history = parse_history("1\t0/6000100\tno recovery target specified\n").unwrap();
    let inventory = WalInventory {
        files: (2..=7).map(old).collect(),
        done: (2..=7).map(old).collect(),
        free_bytes: 1 << 40,
        ..WalInventory::default()
    };
    let lineage = Lineage::new(&history, Timeline(2));
    (Layout::new(lineage, SIZE as u32), inventory)
}

fn published(by: &str, first: u64) -> Unarchived {
    Unarchived {
        by: name(by),
        timeline: Timeline(1),
        lsn: Lsn(first * SIZE),
        refused: BTreeMap::new(),
        accepted: BTreeSet::new(),
    }
}

fn primary(layout: Layout, left: Option<Unarchived>) -> Duty {
    Duty::Archive(Primary {
        layout,
        since: NOW,
        others: vec![(name("c"), true)],
        is_anybody_away: false,
        awaits_predecessor: false,
        left,
    })
}

fn plan(duty: &Duty, inventory: &WalInventory) -> Vec<Action> {
    Planner::default().plan(duty, inventory, NOW)
}

#[test]
fn whole_segments_from_the_published_position_on_are_inherited() {
    let (layout, mut inventory) = promoted();
    inventory.done.remove(&old(2));
    let changes = inherit(&name("b"), Some(&published("a", 4)), &layout, &inventory);
    let inherited = [2, 4, 5].map(|it| Change::Inherit(old(it)));
    assert_eq!(changes, [&inherited[..], &[Change::DropSpares]].concat());
}

#[test]
fn a_member_inherits_from_itself_only_what_postgresql_has_removed() {
    let (layout, mut inventory) = promoted();
    inventory.spare.insert(old(1));
    let changes = inherit(&name("a"), Some(&published("a", 0)), &layout, &inventory);
    assert_eq!(
        changes,
        [
            Change::Inherit(old(1)),
            Change::Miss(old(0)),
            Change::DropSpares
        ]
    );
}

#[test]
fn a_refused_segment_that_the_heir_never_had_is_listed_and_fetched() {
    let ((layout, mut inventory), mut last) = (promoted(), published("a", 6));
    last.refused.insert(old(1), Some(7));
    // A copy of another history does not count.
    inventory.refused.insert(old(1), Some(8));
    let changes = inherit(&name("b"), Some(&last), &layout, &inventory);
    assert_eq!(changes, [Change::Seek(old(1), Some(7)), Change::DropSpares]);
    inventory.sought.insert(old(1), Some(7));
    assert_eq!(
        inventory
            .unarchived(&name("b"), &layout, Lsn(7 * SIZE))
            .refused,
        last.refused
    );
    let fetch = Action::Fetch {
        segment: old(1),
        from: name("c"),
        to: Place::Refused,
        checksum: Some(7),
    };
    assert_eq!(plan(&primary(layout, None), &inventory), [fetch]);
}

#[test]
fn a_missing_segment_counts_as_unarchived_until_it_is_reported() {
    let (layout, mut inventory) = promoted();
    let changes = inherit(&name("b"), Some(&published("a", 1)), &layout, &inventory);
    assert!(changes.contains(&Change::Miss(old(1))));
    inventory.missing.insert(old(1));
    assert_eq!(
        inventory.first_unarchived(&layout, Lsn(7 * SIZE)),
        Lsn(SIZE)
    );
    let (duty, mut planner) = (primary(layout, None), Planner::default());
    let fetch = planner.plan(&duty, &inventory, NOW).remove(0);
    planner.note(fetch, Outcome::Absent, NOW);
    let end = [
        Action::Report(Report::Lost(vec![old(1)])),
        Action::Change(Change::Release(old(1))),
    ];
    assert_eq!(planner.plan(&duty, &inventory, NOW), end);
}

#[test]
fn what_the_predecessor_has_archived_as_it_stopped_is_not_offered() {
    let ((layout, mut inventory), mut left) = (promoted(), published("a", 5));
    (inventory.inherited, inventory.done) = ((3..=5).map(old).collect(), BTreeSet::new());
    left.refused.insert(old(3), None);
    let changes = [Change::Release(old(4)), Change::SetAside(old(3))];
    assert_eq!(
        plan(&primary(layout, Some(left)), &inventory),
        changes.map(Action::Change)
    );
}

#[test]
fn a_standby_drops_a_refused_copy_only_when_the_archive_has_it() {
    let ((layout, mut inventory), mut last) = (promoted(), published("a", 6));
    inventory.refused = [(old(2), None), (old(3), None)].into();
    last.accepted.insert(old(3));
    let duty = Duty::Keep(Standby {
        layout,
        replayed: Lsn(6 * SIZE),
        held_from: None,
        published: Some(last.lsn..last.lsn),
        last: Some(last),
        leader: None,
    });
    assert_eq!(
        plan(&duty, &inventory),
        [Action::Change(Change::Drop(old(3), Place::Refused))]
    );
}

#[test]
fn the_oldest_refused_copies_make_room() {
    let (layout, mut inventory) = promoted();
    (inventory.refused, inventory.free_bytes) = ([(old(2), None), (old(3), None)].into(), 3 * SIZE);
    assert_eq!(
        inventory.surplus(&layout, &[old(4)].into()),
        [old(2)].into()
    );
    assert_eq!(
        inventory.surplus(&layout, &[old(1)].into()),
        [old(1)].into()
    );
    assert!(inventory.surplus(&layout, &[old(3)].into()).is_empty());
}

#[test]
fn wal_for_the_archive_takes_at_most_half_of_the_free_space() {
    let at = |megabytes: u64| Lsn(megabytes << 20);
    let wanted = at(1000);
    assert_eq!(
        affordable(wanted, Some(wanted), at(1400), at(600).0),
        wanted
    );
    assert_eq!(
        affordable(wanted, Some(wanted), at(1700), at(300).0),
        at(1200)
    );
    assert_eq!(affordable(wanted, None, at(9000), at(1000).0), at(8500));
    assert_eq!(affordable(wanted, None, at(1060), 0), wanted);
}

#[test]
fn a_history_file_is_in_custody_until_its_first_segment_is_archived() {
    let history = parse_history("1\t0/4000100\tpromoted\n2\t0/6000100\tpromoted\n").unwrap();
    let layout = Layout::new(Lineage::new(&history, Timeline(3)), SIZE as u32);
    let change = |state| Change::History(Timeline(2), state);
    for (first, is_owed) in [(3, true), (4, true), (5, false)] {
        let last = Unarchived {
            timeline: Timeline(2),
            ..published("a", first)
        };
        let changes = inherit(&name("b"), Some(&last), &layout, &WalInventory::default());
        assert_eq!(changes.contains(&change(HistoryFile::Inherited)), is_owed);
    }
    let inventory = WalInventory {
        histories: [Timeline(2)].into(),
        ..WalInventory::default()
    };
    assert_eq!(
        inventory.first_unarchived(&layout, Lsn(9 * SIZE)),
        Lsn(4 * SIZE)
    );
    let (duty, mut planner) = (primary(layout, None), Planner::default());
    let outage = [Outcome::Refused(Archived::Nothing); 10];
    for outcome in outage.into_iter().chain([Outcome::Done]) {
        planner.begin_round(&duty);
        planner.note(
            Action::Ask(Question::Archiver),
            Outcome::Archiver {
                has_command: true,
                archived: 0,
            },
            NOW,
        );
        assert_eq!(
            planner.plan(&duty, &inventory, NOW),
            [Action::OfferHistory(Timeline(2))]
        );
        planner.note(Action::OfferHistory(Timeline(2)), outcome, NOW);
    }
    assert_eq!(
        planner.plan(&duty, &inventory, NOW),
        [Action::Change(change(HistoryFile::Released))]
    );
}
