use super::super::{Database, LogHistory, WalEnd, wire};
use super::*;
use crate::types::{Lsn, Timeline, WallTime};

const NOW: Duration = Duration::ZERO;
const LATER: Duration = Duration::from_secs(3600);

fn nodes() -> Vec<String> {
    ["a", "b", "c"].map(str::to_owned).into()
}

fn empty() -> MemberState {
    MemberState {
        data: Data::Empty,
        ..MemberState::default()
    }
}

fn data(system: u8) -> MemberState {
    MemberState {
        data: Data::Present(Database {
            system_id: format!("700000000{system}").parse().ok(),
            end: WalEnd::At(Timeline(1), Lsn(100)),
            ..Database::default()
        }),
        ..MemberState::default()
    }
}

/// A stopped member of the cluster `system`, whose store has these voters and a log that ends at `index`.
fn member(system: u8, voters: &str, index: u64) -> MemberState {
    MemberState {
        store: Some(StoreCopy {
            identity: system.to_string(),
            voters: voters.split(' ').map(str::to_owned).collect(),
            last: (1, index),
            history: LogHistory {
                applied: index,
                marks: vec![(1, 0), (2, 77)],
            },
            ..StoreCopy::default()
        }),
        ..data(system)
    }
}

fn with(mut member: MemberState, change: impl FnOnce(&mut StoreCopy)) -> MemberState {
    change(member.store.as_mut().unwrap());
    member
}

fn open(member: MemberState) -> MemberState {
    with(member, |it| it.is_open = true)
}

fn serving(member: MemberState) -> MemberState {
    MemberState {
        has_served: true,
        ..with(open(member), |it| it.is_current = true)
    }
}

/// The roll call of `a`. The answers pass through their wire format.
fn roll(own: MemberState, b: Option<MemberState>, c: Option<MemberState>) -> RollCall {
    let sent = |it: Option<MemberState>| it.map(|it| wire::parse(&wire::render(&it)).unwrap());
    RollCall {
        host: "a".to_owned(),
        own,
        others: vec![("b".to_owned(), sent(b)), ("c".to_owned(), sent(c))],
    }
}

fn while_running(roll: &RollCall) -> Option<Blocker> {
    blocker_while_running(roll, &nodes(), NOW)
}

fn hosts(text: &str) -> Hosts {
    Hosts(text.split(' ').map(str::to_owned).collect())
}

#[test]
fn a_first_start_and_a_restart_beside_a_running_cluster_wait_for_nobody() {
    assert_eq!(blocker(&roll(empty(), None, None), &nodes(), NOW), None);
    let running = Some(serving(member(1, "a b c", 90)));
    for own in [empty(), data(1), member(1, "a b c", 10)] {
        let roll = roll(own, running.clone(), None);
        assert_eq!(blocker(&roll, &nodes(), NOW), None);
    }
}

#[test]
fn a_start_of_all_waits_for_a_member_that_is_away_and_longer_for_one_that_is_starting() {
    let same = || member(1, "a b c", 10);
    let unheard = Some(Blocker::Unheard(hosts("c")));
    let away = roll(same(), Some(same()), None);
    assert_eq!(blocker(&away, &nodes(), NOW), unheard);
    assert_eq!(blocker(&away, &nodes(), AWAY_TIMEOUT), None);
    let starting = roll(same(), Some(same()), Some(MemberState::default()));
    assert_eq!(blocker(&starting, &nodes(), AWAY_TIMEOUT), unheard);
    assert_eq!(blocker(&starting, &nodes(), LATER), None);
}

#[test]
fn older_copies_of_the_store_never_form_a_majority_before_the_newest_leads() {
    let at = |index| member(1, "a b c", index);
    let decide = |own, b, c| blocker(&roll(own, Some(b), Some(c)), &nodes(), NOW);
    let waits = Some(Blocker::NewerStore("c".to_owned()));
    assert_eq!(decide(at(30), at(20), at(10)), None);
    assert_eq!(decide(at(20), at(10), at(30)), waits);
    assert_eq!(decide(at(20), at(10), open(at(30))), None);
    assert_eq!(decide(at(10), at(20), open(at(30))), waits);
    assert_eq!(decide(at(20), open(at(10)), open(at(30))), waits);
    assert_eq!(decide(at(10), open(at(20)), serving(at(30))), None);
}

#[test]
fn the_volume_of_a_single_server_becomes_the_cluster_only_where_there_is_none() {
    let trial = || member(2, "elsewhere", 10);
    let cluster = || Some(member(1, "a b c", 10));
    let decide = |b, c| blocker(&roll(trial(), b, c), &nodes(), LATER);
    assert_eq!(decide(Some(empty()), Some(empty())), None);
    assert_eq!(decide(None, None), Some(Blocker::Unheard(hosts("b c"))));
    let other = |text| Some(Blocker::OtherCluster(hosts(text)));
    assert_eq!(decide(cluster(), None), other("b"));
    assert_eq!(decide(Some(data(1)), Some(empty())), other("b"));
    let beside_it = roll(member(1, "a b c", 10), Some(trial()), None);
    assert_eq!(blocker(&beside_it, &nodes(), LATER), None);

    let running = |b, c| while_running(&roll(serving(trial()), b, c));
    assert_eq!(running(cluster(), None), None);
    assert_eq!(running(cluster(), cluster()), other("b c"));
    assert_eq!(running(Some(data(1)), Some(data(1))), None);
}

#[test]
fn a_copied_disk_does_not_start_among_other_hosts_but_a_renamed_member_does() {
    let copy = || member(1, "x y z", 10);
    for other in [empty(), copy()] {
        let roll = roll(copy(), Some(other.clone()), Some(other));
        let found = blocker(&roll, &nodes(), LATER);
        assert_eq!(found, Some(Blocker::OtherVoters(hosts("x y z"))));
    }
    let single = RollCall {
        own: copy(),
        ..RollCall::default()
    };
    assert!(blocker(&single, &["a".to_owned()], LATER).is_some());
    let renamed = roll(member(1, "x b c", 10), None, None);
    assert_eq!(blocker(&renamed, &nodes(), LATER), None);
    let all_renamed = roll(copy(), Some(serving(copy())), None);
    assert_eq!(blocker(&all_renamed, &nodes(), NOW), None);
}

fn original() -> MemberState {
    member(1, "a b c", 10)
}

fn successor() -> MemberState {
    with(member(2, "c", 1010), |it| {
        it.replaces = vec!["1".to_owned()]
    })
}

fn served(mut member: MemberState, at: i64) -> MemberState {
    member.notes.served_at = Some(WallTime(at));
    member
}

/// This member's state after it has taken its notes of the roll call.
fn noted(roll: &RollCall) -> MemberState {
    let mut own = roll.own.clone();
    own.notes.disputed.extend(successors::newly_disputed(roll));
    own
}

fn at_start(own: MemberState, b: Option<MemberState>, c: Option<MemberState>) -> Option<Blocker> {
    blocker(&roll(own, b, c), &nodes(), LATER)
}

#[test]
fn lost_hosts_give_way_to_a_serving_survivor_although_they_are_more_and_their_clocks_are_ahead() {
    let (lost, survivor) = (|| served(original(), 9), || serving(served(successor(), 5)));
    let returning = roll(lost(), Some(lost()), Some(survivor()));
    let left_behind = Some(Blocker::LeftBehind("c".to_owned()));
    assert_eq!(blocker(&returning, &nodes(), NOW), left_behind);
    assert_eq!(
        blocker_while_running(&returning, &nodes(), LATER),
        left_behind
    );
    let surviving = roll(survivor(), Some(lost()), Some(lost()));
    assert_eq!(while_running(&surviving), None);
    assert_eq!(noted(&surviving), survivor());
}

#[test]
fn a_running_member_does_not_give_way_while_its_cluster_may_be_promoting_a_leader() {
    let electing = || with(open(original()), |it| it.is_current = true);
    let meeting = roll(electing(), Some(electing()), Some(serving(successor())));
    for seconds in [0, 5, 10] {
        let contested = Duration::from_secs(seconds);
        assert_eq!(blocker_while_running(&meeting, &nodes(), contested), None);
    }
}

#[test]
fn a_promotion_is_awaited_however_long_it_takes_but_not_a_key_in_a_store_without_a_majority() {
    let left_behind = Some(Blocker::LeftBehind("c".to_owned()));
    for (has_key, is_current, expected) in [
        (true, true, None),
        (true, false, left_behind.clone()),
        (false, true, left_behind),
    ] {
        let standby = || with(open(original()), |it| it.is_current = is_current);
        let elected = MemberState {
            has_key,
            ..standby()
        };
        let meeting = roll(standby(), Some(elected), Some(serving(successor())));
        assert_eq!(blocker_while_running(&meeting, &nodes(), LATER), expected);
    }
}

#[test]
fn a_successor_that_has_seen_its_original_serve_waits_even_while_that_is_away() {
    let healthy = || Some(serving(original()));
    let returning = roll(successor(), healthy(), None);
    let waits = |hosts| Some(Blocker::OriginalGoesOn(hosts));
    assert_eq!(blocker(&returning, &nodes(), NOW), waits(hosts("b")));
    assert_eq!(
        at_start(noted(&returning), None, None),
        waits(Hosts::default())
    );
    assert_eq!(at_start(successor(), None, None), None);
    assert_eq!(
        at_start(original(), healthy(), Some(serving(successor()))),
        None
    );
    assert_eq!(at_start(original(), None, Some(noted(&returning))), None);
    let in_other_store = Some(MemberState {
        has_served: true,
        ..data(1)
    });
    assert_eq!(
        at_start(successor(), in_other_store.clone(), in_other_store),
        waits(hosts("b c"))
    );
}

#[test]
fn at_a_start_of_all_the_side_that_has_served_last_goes_on() {
    let decide = |at| {
        let (original, successor) = (|| served(original(), at), || served(successor(), 5));
        (
            at_start(original(), None, Some(successor())),
            at_start(successor(), Some(original()), None),
        )
    };
    assert_eq!(decide(9), (None, Some(Blocker::OriginalGoesOn(hosts("b")))));
    assert_eq!(decide(1), (Some(Blocker::LeftBehind("c".to_owned())), None));
}

#[test]
fn of_two_serving_sides_one_stops_and_neither_gives_way_after_a_restart() {
    let (most, alone) = (|| serving(original()), || serving(successor()));
    let of_successor = roll(alone(), Some(most()), Some(most()));
    assert_eq!(
        while_running(&of_successor),
        Some(Blocker::OriginalGoesOn(hosts("b c")))
    );
    let stopping = roll(most(), Some(most()), Some(noted(&of_successor)));
    assert_eq!(blocker_while_running(&stopping, &nodes(), LATER), None);

    let unaware = roll(most(), Some(most()), Some(alone()));
    let goes_on = Some(Blocker::SuccessorGoesOn("c".to_owned()));
    assert_eq!(while_running(&unaware), None);
    assert_eq!(blocker_while_running(&unaware, &nodes(), LATER), goes_on);
    let restarted = || MemberState {
        notes: noted(&unaware).notes,
        ..original()
    };
    assert_eq!(
        at_start(restarted(), Some(original()), Some(alone())),
        goes_on
    );
    assert_eq!(
        at_start(original(), Some(restarted()), Some(alone())),
        goes_on
    );
    assert_eq!(at_start(restarted(), Some(original()), None), None);
}

#[test]
fn a_successor_that_most_members_hold_is_not_stopped_by_its_original() {
    let (old, new) = (|| serving(original()), || serving(successor()));
    assert_eq!(while_running(&roll(new(), Some(new()), Some(old()))), None);
    let stops = Some(Blocker::SuccessorGoesOn("b".to_owned()));
    assert_eq!(while_running(&roll(old(), Some(new()), Some(new()))), stops);
}

#[test]
fn a_copy_is_joined_by_other_copied_disks_and_never_by_its_original() {
    let copy = || {
        serving(with(member(2, "c", 1010), |it| {
            it.copied_from = vec!["1".to_owned()]
        }))
    };
    let copied = || member(1, "x y z", 10);
    assert_eq!(
        at_start(copied(), Some(copied()), Some(copy())),
        Some(Blocker::LeftBehind("c".to_owned()))
    );
    assert_eq!(
        while_running(&roll(copy(), Some(copied()), Some(copied()))),
        None
    );
    assert_eq!(at_start(original(), Some(original()), Some(copy())), None);
    assert_eq!(
        while_running(&roll(copy(), Some(serving(original())), None)),
        Some(Blocker::OtherCluster(hosts("b")))
    );
}

#[test]
fn a_reverted_disk_hears_everybody_unless_the_store_has_a_majority() {
    let primary = || MemberState {
        has_served: true,
        ..open(member(1, "a b c", 90))
    };
    assert!(!is_settled(
        &roll(original(), Some(primary()), None),
        &nodes()
    ));
    assert!(is_settled(
        &roll(original(), Some(serving(primary())), None),
        &nodes()
    ));
    let all = roll(original(), Some(primary()), Some(original()));
    assert_eq!(
        blocker(&all, &nodes(), NOW),
        Some(Blocker::NewerStore("b".to_owned()))
    );
}

#[test]
fn a_witness_leaves_its_store_only_for_a_successor_and_only_if_no_member_needs_it() {
    let leaves = |own: MemberState, others: Vec<MemberState>| {
        let others: Vec<_> = others
            .into_iter()
            .map(|it| (String::new(), it.store.unwrap()))
            .collect();
        successors::successor_for_witness(&own.store.unwrap(), &others).is_some()
    };
    assert!(leaves(
        original(),
        vec![serving(successor()), open(original())]
    ));
    assert!(leaves(open(original()), vec![serving(successor())]));
    assert!(!leaves(
        open(original()),
        vec![serving(successor()), open(original())]
    ));
    assert!(!leaves(
        original(),
        vec![serving(successor()), serving(original())]
    ));
    assert!(!leaves(original(), vec![serving(member(2, "c", 10))]));
}

#[test]
fn the_newest_disk_gives_way_to_a_reverted_majority_that_has_gone_on() {
    let resumed_at = |index| {
        with(member(1, "a b c", 60), |it| {
            it.history.marks.extend([(index, 0), (index + 1, 99)]);
        })
    };
    let decide = |b, c| blocker(&roll(member(1, "a b c", 50), b, c), &nodes(), NOW);
    let left_behind = Some(Blocker::LeftBehind("b".to_owned()));
    assert_eq!(decide(Some(serving(resumed_at(50))), None), left_behind);
    assert_eq!(
        decide(Some(resumed_at(20)), Some(resumed_at(20))),
        left_behind
    );
    assert_eq!(decide(Some(serving(resumed_at(51))), None), None);
    let majority = roll(serving(resumed_at(20)), Some(member(1, "a b c", 50)), None);
    assert_eq!(while_running(&majority), None);
}
