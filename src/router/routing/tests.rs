//! Tests of the routes that result from the members' reports.

mod stale;

use std::collections::BTreeMap;

use howdah_core::types::{MemberName, Revision, SystemId};
use howdah_peers::ReportedIdentity;
use howdah_view::routers::report::{Availability, ClusterSnapshot, ListedMember, Report};

use super::*;

const RULES: Rules = Rules {
    maximum_lag: Some(100),
    read_from_primary: true,
};
const PRIMARY: Availability = Availability {
    primary: true,
    replica: false,
    runs: true,
    draining: false,
    isolated: false,
    missorted: false,
    gets_wal: None,
    lag: 0,
};
const REPLICA: Availability = Availability {
    primary: false,
    replica: true,
    runs: true,
    draining: false,
    isolated: false,
    missorted: false,
    gets_wal: None,
    lag: 0,
};
const STOPS: Availability = Availability {
    primary: false,
    replica: false,
    runs: false,
    draining: false,
    isolated: false,
    missorted: false,
    gets_wal: None,
    lag: 0,
};

fn name(name: &str) -> MemberName {
    MemberName::new(name).unwrap()
}

fn id(number: u64) -> SystemId {
    format!("{}", 7_000_000_000_000_000_000 + number)
        .parse()
        .unwrap()
}

/// A snapshot of the store with the members a, b and c. `leader` is the holder of the key and the key's revision.
fn store(leader: Option<(&str, u64)>) -> Option<ClusterSnapshot> {
    let listed = |member| ListedMember {
        name: name(member),
        address: Some((member.to_owned(), 5432)),
        api_url: Some(format!("http://{member}:8008/patroni")),
        cascades_from: None,
        availability: if leader.is_some_and(|(leader, _)| leader == member) {
            PRIMARY
        } else {
            REPLICA
        },
    };
    Some(ClusterSnapshot {
        fork: None,
        leader: leader.map(|(leader, revision)| (name(leader), Revision(revision))),
        system_ids: Some(vec![id(1)]),
        members: ["a", "b", "c"].map(listed).into(),
        drain_timeout: None,
        ttl: None,
        has_standby_leader: false,
    })
}

fn say(
    routing: &mut RoutingState,
    member: &str,
    itself: Availability,
    cluster: Option<ClusterSnapshot>,
) {
    let report = Report {
        failsafe: Vec::new(),
        spared_ports: None,
        scope: "demo".to_owned(),
        member: name(member),
        system_id: Some(id(1)),
        itself,
        cluster,
    };
    routing.hear(member, report);
}

/// A state in which all members report that a leads.
fn healthy() -> RoutingState {
    let mut routing = RoutingState::default();
    for (member, itself) in [("a", PRIMARY), ("b", REPLICA), ("c", REPLICA)] {
        say(&mut routing, member, itself, store(Some(("a", 10))));
    }
    routing
}

fn primary(routing: &RoutingState) -> Option<String> {
    let primary = routing.routes(RULES).primary;
    primary.map(|backend| backend.name.to_string())
}

fn replicas(routing: &RoutingState, rules: Rules) -> String {
    let places = routing.routes(rules).replicas;
    let names: Vec<_> = places.iter().map(|backend| backend.name.as_str()).collect();
    names.join(" ")
}

/// The members on which read-write sessions may stay.
fn writers(routing: &RoutingState) -> String {
    let routes = routing.routes(RULES);
    let kept = ["a", "b", "c"].into_iter();
    let kept: Vec<_> = kept
        .filter(|member| routes.keeps(Port::Primary, &name(member)))
        .collect();
    kept.join(" ")
}

#[test]
fn readers_leave_a_member_that_sorts_differently() {
    let mut routing = healthy();
    let missorted = Availability {
        missorted: true,
        ..STOPS
    };
    say(&mut routing, "b", missorted, store(Some(("a", 10))));
    say(&mut routing, "c", STOPS, store(Some(("a", 10))));
    let routes = routing.routes(RULES);
    assert!(!routes.keeps(Port::Replica, &name("b")) && routes.keeps(Port::Replica, &name("c")));
}

#[test]
fn nothing_is_known_at_first_and_nothing_ends() {
    let routing = RoutingState::default();
    assert_eq!(primary(&routing), None);
    assert_eq!(writers(&routing), "a b c");
}

#[test]
fn connections_go_to_the_primary_and_are_spread_over_replicas() {
    let routing = healthy();
    assert_eq!(primary(&routing).as_deref(), Some("a"));
    assert_eq!(replicas(&routing, RULES), "b c");
    assert_eq!(writers(&routing), "a");
    assert_eq!(routing.api_urls().count(), 3);
}

#[test]
fn a_switchover_is_followed_from_both_ends() {
    let mut routing = healthy();
    say(&mut routing, "a", STOPS, store(Some(("a", 10))));
    assert_eq!(primary(&routing), None, "it says so itself");
    assert_eq!(writers(&routing), "a", "PostgreSQL tells them");
    // One member's report of the new leader is enough, and outdated reports do not undo it.
    say(&mut routing, "b", REPLICA, store(Some(("b", 11))));
    say(&mut routing, "c", REPLICA, store(Some(("a", 10))));
    assert_eq!(primary(&routing), None, "b does not take writes yet");
    assert_eq!(writers(&routing), "b");
    say(&mut routing, "b", PRIMARY, store(Some(("b", 11))));
    assert_eq!(primary(&routing).as_deref(), Some("b"));
}

#[test]
fn a_primary_whose_host_is_gone_loses_its_sessions_with_the_key() {
    let mut routing = healthy();
    routing.lose("a");
    assert_eq!(primary(&routing).as_deref(), Some("a"), "for all we know");
    assert_eq!(writers(&routing), "a");
    say(&mut routing, "c", REPLICA, store(None));
    assert_eq!(primary(&routing), None);
    assert_eq!(writers(&routing), "b c");
}

fn api_url(member: &str) -> String {
    format!("http://{member}:8008/patroni")
}

#[test]
fn nobody_is_sent_to_an_address_that_somebody_else_has() {
    let mut routing = healthy();
    let owner = |scope: &str, name: &str, number| ReportedIdentity {
        scope: Some(scope.to_owned()),
        name: Some(name.to_owned()),
        system_id: Some(id(number).to_string()),
    };
    for member in ["a", "b"] {
        routing.lose(member);
        routing.record_identity(&api_url(member), owner("other", member, 1));
    }
    assert_eq!(
        (primary(&routing), &*replicas(&routing, RULES)),
        (None, "c")
    );
    for (scope, name, number) in [("demo", "b", 1), ("demo", "a", 2)] {
        routing.record_identity(&api_url("a"), owner(scope, name, number));
        assert_eq!(primary(&routing), None, "{scope} {name} {number}");
    }
    routing.record_identity(&api_url("a"), owner("demo", "a", 1));
    assert_eq!(primary(&routing).as_deref(), Some("a"), "it is back");
    // Another member of this cluster has got the address.
    let report = Report {
        failsafe: Vec::new(),
        spared_ports: None,
        scope: "demo".to_owned(),
        member: name("c"),
        system_id: Some(id(1)),
        itself: REPLICA,
        cluster: store(Some(("a", 10))),
    };
    routing.hear(&api_url("a"), report);
    assert_eq!(primary(&routing), None);
}

/// A member's address is taken by the leader of another cluster. The member and cluster names are the same, but the system identifier differs.
#[test]
fn a_namesake_of_another_cluster_gets_nobody_whatever_it_says() {
    let namesake = |member| {
        let mut seen = store(Some((member, 99)));
        seen.as_mut().unwrap().system_ids = Some(vec![id(2)]);
        Report {
            failsafe: Vec::new(),
            spared_ports: None,
            scope: "demo".to_owned(),
            member: name(member),
            system_id: Some(id(2)),
            itself: PRIMARY,
            cluster: seen,
        }
    };
    for member in ["a", "c"] {
        let mut routing = healthy();
        routing.lose(member);
        routing.hear(&api_url(member), namesake(member));
        let expected = match member {
            "a" => (None, "b c"),
            _ => (Some("a"), "b"),
        };
        let found = primary(&routing);
        assert_eq!((found.as_deref(), &*replicas(&routing, RULES)), expected);
        assert_eq!(writers(&routing), "a");
        let strangers = routing.misdirected_members();
        assert!(
            strangers[&name(member)].contains(id(2).as_str()),
            "{strangers:?}"
        );
    }

    // The other cluster is ignored even if it takes over the only seed.
    let mut routing = RoutingState::new("", None, &["given".to_owned()].into());
    say(&mut routing, "given", PRIMARY, store(Some(("a", 10))));
    say(&mut routing, "b", REPLICA, store(Some(("a", 10))));
    for url in ["given", &api_url("a")] {
        routing.hear(url, namesake("a"));
    }
    assert_eq!(primary(&routing), None);
    assert_eq!(replicas(&routing, RULES), "b c");

    // A recreated cluster is followed as soon as most members report it.
    let mut routing = healthy();
    routing.hear("a", namesake("a"));
    let mut replica = namesake("b");
    (replica.itself, replica.cluster) = (REPLICA, namesake("a").cluster);
    routing.hear("b", replica);
    assert_eq!(primary(&routing).as_deref(), Some("a"));
    assert_eq!(replicas(&routing, RULES), "b c");
}

#[test]
fn one_address_of_several_does_not_say_alone_which_cluster_is_meant() {
    let seeds = ["a", "b", "c"].map(str::to_owned).into();
    let mut routing = RoutingState::new("", None, &seeds);
    let mut seen = store(Some(("c", 99)));
    seen.as_mut().unwrap().system_ids = Some(vec![id(2)]);
    say(&mut routing, "c", PRIMARY, seen);
    assert_eq!((primary(&routing), routing.api_urls().count()), (None, 0));
    say(&mut routing, "a", PRIMARY, store(Some(("a", 10))));
    assert_eq!(primary(&routing), None);
    say(&mut routing, "b", REPLICA, store(Some(("a", 10))));
    assert_eq!(primary(&routing).as_deref(), Some("a"));

    let mut routing = RoutingState::new("", None, &seeds);
    say(&mut routing, "a", PRIMARY, store(Some(("a", 10))));
    routing.lose("b");
    assert_eq!(primary(&routing), None);
    routing.lose("c");
    assert_eq!(
        primary(&routing).as_deref(),
        Some("a"),
        "nobody else speaks"
    );
}

#[test]
fn a_primary_that_hangs_is_not_believed_when_another_has_the_key() {
    let mut routing = healthy();
    say(&mut routing, "c", PRIMARY, store(Some(("c", 12))));
    assert_eq!(primary(&routing).as_deref(), Some("c"));
    assert_eq!(writers(&routing), "c");
}

#[test]
fn what_is_known_outlives_the_agents_and_the_store() {
    let mut routing = healthy();
    for member in ["a", "b", "c"] {
        routing.lose(member);
    }
    assert_eq!(primary(&routing).as_deref(), Some("a"));
    assert_eq!(replicas(&routing, RULES), "b c");
    say(&mut routing, "a", PRIMARY, None);
    say(&mut routing, "b", REPLICA, None);
    assert_eq!(primary(&routing).as_deref(), Some("a"));
}

#[test]
fn the_store_alone_is_enough() {
    let mut routing = RoutingState::default();
    routing.record_store_snapshot(store(Some(("b", 3))));
    assert_eq!(primary(&routing).as_deref(), Some("b"));
    assert_eq!(replicas(&routing, RULES), "a c");
    routing.record_store_snapshot(None);
    assert_eq!(primary(&routing).as_deref(), Some("b"), "it is silent");
    routing.record_store_snapshot(store(Some(("c", 4))));
    assert_eq!(writers(&routing), "c");
}

#[test]
fn a_store_that_begins_anew_is_believed_again() {
    let mut routing = healthy();
    routing.lose("a");
    for (member, itself) in [("b", PRIMARY), ("c", REPLICA)] {
        say(&mut routing, member, itself, store(Some(("b", 1))));
    }
    assert_eq!(primary(&routing).as_deref(), Some("b"));
}

#[test]
fn a_primary_that_goes_on_without_the_key_while_management_is_paused_is_one() {
    let mut routing = healthy();
    say(&mut routing, "a", PRIMARY, store(None));
    assert_eq!(primary(&routing).as_deref(), Some("a"));
    assert_eq!(writers(&routing), "a");
}

#[test]
fn replicas_have_to_be_near_and_the_primary_stands_in_for_them() {
    let mut routing = healthy();
    let late = Availability {
        lag: 101,
        ..REPLICA
    };
    say(&mut routing, "b", late, store(Some(("a", 10))));
    assert_eq!(replicas(&routing, RULES), "c");
    say(&mut routing, "c", STOPS, store(Some(("a", 10))));
    assert_eq!(replicas(&routing, RULES), "a");
    let rules = Rules {
        read_from_primary: false,
        ..RULES
    };
    assert_eq!(replicas(&routing, rules), "");
    let any = Rules {
        maximum_lag: None,
        ..rules
    };
    assert_eq!(replicas(&routing, any), "b");
}

#[test]
fn who_reads_from_the_primary_is_better_off_at_a_replica() {
    let mut routing = healthy();
    let moves = |routing: &RoutingState, port| {
        let routes = routing.routes(RULES);
        let all = ["a", "b", "c"].into_iter();
        let all: Vec<_> = all
            .filter(|it| routes.has_better(port, &name(it)))
            .collect();
        all.join(" ")
    };
    assert_eq!(moves(&routing, Port::Replica), "a");
    assert_eq!(moves(&routing, Port::Primary), "");
    for replica in ["b", "c"] {
        say(&mut routing, replica, STOPS, store(Some(("a", 10))));
    }
    assert_eq!(moves(&routing, Port::Replica), "", "it stands in for them");
}

#[test]
fn sessions_of_a_replica_end_when_it_is_no_member_any_more() {
    let mut routing = healthy();
    let mut seen = store(Some(("a", 10))).unwrap();
    seen.members.pop();
    say(&mut routing, "a", PRIMARY, Some(seen));
    let keeps = |routing: &RoutingState| routing.routes(RULES).keeps(Port::Replica, &name("c"));
    assert!(keeps(&routing), "it speaks");
    routing.lose("c");
    assert!(!keeps(&routing));
}

#[test]
fn a_primary_in_failsafe_mode_is_reached_after_its_keys_have_expired() {
    let mut routing = healthy();
    let mut expired = store(None).unwrap();
    expired.members.remove(0);
    say(&mut routing, "a", PRIMARY, None);
    say(&mut routing, "b", REPLICA, Some(expired.clone()));
    say(&mut routing, "c", REPLICA, Some(expired));
    assert_eq!(primary(&routing).as_deref(), Some("a"));
    assert_eq!(routing.api_urls().count(), 3);
    routing.lose("a");
    assert_eq!(primary(&routing), None, "nobody has promised it anything");
}

#[test]
fn a_router_is_alone_without_the_store_a_primary_and_most_members() {
    let mut routing = healthy();
    say(&mut routing, "c", REPLICA, None);
    routing.lose("a");
    assert!(!routing.is_alone());
    routing.lose("b");
    assert!(routing.is_alone());
    say(&mut routing, "c", REPLICA, store(None));
    assert!(!routing.is_alone());
}

/// A pooler pauses while the leader drains, and resumes with the next primary.
#[test]
fn a_primary_that_drains_is_told_from_none() {
    let mut routing = healthy();
    let about = |routing: &RoutingState| super::primary(routing, &routing.routes(RULES));
    assert_eq!(about(&routing), Primary::Serves);
    let drains = Availability {
        primary: false,
        draining: true,
        ..PRIMARY
    };
    say(&mut routing, "a", drains, store(Some(("a", 10))));
    assert_eq!(about(&routing), Primary::Drains);
    say(&mut routing, "a", STOPS, store(Some(("a", 10))));
    assert_eq!(about(&routing), Primary::Absent);
    say(&mut routing, "b", PRIMARY, store(Some(("b", 11))));
    assert_eq!(about(&routing), Primary::Serves);
}

#[test]
fn a_member_that_has_yet_to_learn_a_new_clusters_identifier_is_not_called_a_stranger() {
    let mut routing = healthy();
    let before = store(None).map(|seen| ClusterSnapshot {
        system_ids: Some(Vec::new()),
        ..seen
    });
    say(&mut routing, "c", STOPS, before);
    assert_eq!(routing.misdirected_members(), BTreeMap::new());
}

#[test]
fn a_new_router_finds_a_leader_without_keys_through_a_member_that_has_promised() {
    let mut seen = store(None).unwrap();
    let leader = ListedMember {
        availability: Availability::default(),
        ..seen.members.remove(0)
    };
    let mut routing = RoutingState::default();
    let report = Report {
        failsafe: vec![leader],
        spared_ports: None,
        scope: "demo".to_owned(),
        member: name("b"),
        system_id: Some(id(1)),
        itself: REPLICA,
        cluster: Some(seen),
    };
    routing.hear("b", report);
    assert!(routing.api_urls().any(|url| url == "http://a:8008/patroni"));
    assert_eq!(
        primary(&routing).as_deref(),
        Some("a"),
        "its API may be blocked"
    );
    say(&mut routing, "a", STOPS, None);
    assert_eq!(primary(&routing), None, "its own word counts for more");
}

#[test]
fn a_member_that_has_continued_alone_is_followed_only_by_routers_of_its_store() {
    let of = |fork: Option<&str>, leader| {
        let fork = fork.map(str::to_owned);
        store(Some(leader)).map(|seen| ClusterSnapshot { fork, ..seen })
    };
    for (fork, expected) in [(Some("drill"), "a"), (Some(""), "c"), (None, "c")] {
        let mut routing = RoutingState::new("demo", Some("b".to_owned()), &[].into());
        say(&mut routing, "a", PRIMARY, of(Some(""), ("a", 10)));
        say(&mut routing, "b", REPLICA, of(Some(""), ("a", 10)));
        say(&mut routing, "c", PRIMARY, of(fork, ("c", 1010)));
        assert_eq!(primary(&routing).as_deref(), Some(expected));
    }
}
