use super::super::{Database, LogHistory, WalEnd, wire};
use super::*;
use crate::types::{Lsn, Timeline};

const NOW: Duration = Duration::ZERO;
const LATER: Duration = Duration::from_secs(3600);

fn nodes() -> Vec<String> {
    ["a", "b", "c"].map(str::to_owned).into()
}

fn empty() -> Holdings {
    Holdings {
        data: Data::Empty,
        ..Holdings::default()
    }
}

fn data(system: u8) -> Holdings {
    Holdings {
        data: Data::Present(Database {
            system_id: format!("700000000{system}").parse().ok(),
            end: WalEnd::At(Timeline(1), Lsn(100)),
            ..Database::default()
        }),
        ..Holdings::default()
    }
}

/// A stopped member of the cluster `system`, whose store has these voters and a log that ends at `index`.
fn member(system: u8, voters: &str, index: u64) -> Holdings {
    Holdings {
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

fn with(mut member: Holdings, change: impl FnOnce(&mut StoreCopy)) -> Holdings {
    change(member.store.as_mut().unwrap());
    member
}

fn open(member: Holdings) -> Holdings {
    with(member, |it| it.is_open = true)
}

fn serving(member: Holdings) -> Holdings {
    Holdings {
        has_served: true,
        ..with(open(member), |it| it.is_current = true)
    }
}

/// The roll call of `a`. The answers pass through their wire format.
fn roll(own: Holdings, b: Option<Holdings>, c: Option<Holdings>) -> RollCall {
    let sent = |it: Option<Holdings>| it.map(|it| wire::parse(&wire::render(&it)).unwrap());
    RollCall {
        host: "a".to_owned(),
        own,
        others: vec![("b".to_owned(), sent(b)), ("c".to_owned(), sent(c))],
    }
}

fn hosts(text: &str) -> Hosts {
    Hosts(text.split(' ').map(str::to_owned).collect())
}

#[test]
fn a_first_start_and_a_restart_beside_a_running_cluster_wait_for_nobody() {
    assert_eq!(hindrance(&roll(empty(), None, None), &nodes(), NOW), None);
    let running = Some(serving(member(1, "a b c", 90)));
    for own in [empty(), data(1), member(1, "a b c", 10)] {
        let roll = roll(own, running.clone(), None);
        assert_eq!(hindrance(&roll, &nodes(), NOW), None);
    }
}

#[test]
fn a_start_of_all_waits_for_a_member_that_is_away_and_longer_for_one_that_is_starting() {
    let same = || member(1, "a b c", 10);
    let unheard = Some(Hindrance::Unheard(hosts("c")));
    let away = roll(same(), Some(same()), None);
    assert_eq!(hindrance(&away, &nodes(), NOW), unheard);
    assert_eq!(hindrance(&away, &nodes(), AWAY_TIMEOUT), None);
    let starting = roll(same(), Some(same()), Some(Holdings::default()));
    assert_eq!(hindrance(&starting, &nodes(), AWAY_TIMEOUT), unheard);
    assert_eq!(hindrance(&starting, &nodes(), LATER), None);
}

#[test]
fn older_copies_of_the_store_never_form_a_majority_before_the_newest_leads() {
    let at = |index| member(1, "a b c", index);
    let decide = |own, b, c| hindrance(&roll(own, Some(b), Some(c)), &nodes(), NOW);
    let waits = Some(Hindrance::NewerStore("c".to_owned()));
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
    let decide = |b, c| hindrance(&roll(trial(), b, c), &nodes(), LATER);
    assert_eq!(decide(Some(empty()), Some(empty())), None);
    assert_eq!(decide(None, None), Some(Hindrance::Unheard(hosts("b c"))));
    let other = |text| Some(Hindrance::OtherCluster(hosts(text)));
    assert_eq!(decide(cluster(), None), other("b"));
    assert_eq!(decide(Some(data(1)), Some(empty())), other("b"));
    let beside_it = roll(member(1, "a b c", 10), Some(trial()), None);
    assert_eq!(hindrance(&beside_it, &nodes(), LATER), None);

    let running = |b, c| hindrance_while_running(&roll(serving(trial()), b, c));
    assert_eq!(running(cluster(), None), None);
    assert_eq!(running(cluster(), cluster()), other("b c"));
    assert_eq!(running(Some(data(1)), Some(data(1))), None);
}

#[test]
fn a_copied_disk_does_not_start_among_other_hosts_but_a_renamed_member_does() {
    let copy = || member(1, "x y z", 10);
    for other in [empty(), copy()] {
        let roll = roll(copy(), Some(other.clone()), Some(other));
        let found = hindrance(&roll, &nodes(), LATER);
        assert_eq!(found, Some(Hindrance::OtherVoters(hosts("x y z"))));
    }
    let single = RollCall {
        own: copy(),
        ..RollCall::default()
    };
    assert!(hindrance(&single, &["a".to_owned()], LATER).is_some());
    let renamed = roll(member(1, "x b c", 10), None, None);
    assert_eq!(hindrance(&renamed, &nodes(), LATER), None);
    let all_renamed = roll(copy(), Some(serving(copy())), None);
    assert_eq!(hindrance(&all_renamed, &nodes(), NOW), None);
}

#[test]
fn lost_hosts_give_way_to_the_survivor_although_they_are_more() {
    let lost = || member(1, "a b c", 10);
    let survivor = with(member(2, "c", 20), |it| it.replaces = vec!["1".to_owned()]);
    let returning = roll(serving(lost()), Some(lost()), Some(survivor.clone()));
    let left_behind = Some(Hindrance::LeftBehind("c".to_owned()));
    assert_eq!(hindrance(&returning, &nodes(), NOW), left_behind);
    assert_eq!(hindrance_while_running(&returning), left_behind);
    let surviving = roll(survivor, Some(serving(lost())), Some(lost()));
    assert_eq!(hindrance(&surviving, &nodes(), NOW), None);
    assert_eq!(hindrance_while_running(&surviving), None);
}

#[test]
fn the_newest_disk_gives_way_to_a_reverted_majority_that_has_gone_on() {
    let resumed_at = |index| {
        with(member(1, "a b c", 60), |it| {
            it.history.marks.extend([(index, 0), (index + 1, 99)]);
        })
    };
    let decide = |b, c| hindrance(&roll(member(1, "a b c", 50), b, c), &nodes(), NOW);
    let left_behind = Some(Hindrance::LeftBehind("b".to_owned()));
    assert_eq!(decide(Some(serving(resumed_at(50))), None), left_behind);
    assert_eq!(
        decide(Some(resumed_at(20)), Some(resumed_at(20))),
        left_behind
    );
    assert_eq!(decide(Some(serving(resumed_at(51))), None), None);
    let majority = roll(serving(resumed_at(20)), Some(member(1, "a b c", 50)), None);
    assert_eq!(hindrance_while_running(&majority), None);
}
