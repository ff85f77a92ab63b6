//! Tests of the rule that takes readers from a standby that does not stream.

use std::time::Duration;

use howdah_core::cluster::{Cluster, Leader, wire};
use howdah_core::types::Moment;
use howdah_view::routers::report::snapshot;
use serde_json::{Value, json};

use super::*;

const TTL: u64 = 30;

fn standby(gets_wal: bool) -> Availability {
    Availability {
        gets_wal: Some(gets_wal),
        ..REPLICA
    }
}

fn led_by(leader: Option<(&str, u64)>) -> Option<ClusterSnapshot> {
    store(leader).map(|seen| ClusterSnapshot {
        ttl: Some(Duration::from_secs(TTL)),
        ..seen
    })
}

/// The members that get new readers at this second.
fn readers(routing: &mut RoutingState, second: u64) -> String {
    routing.find_stale_standbys(Moment(Duration::from_secs(second)));
    replicas(routing, RULES)
}

/// a leads, c streams, and b has not streamed since the second 0.
fn with_b_cut_off() -> RoutingState {
    let mut routing = RoutingState::default();
    for (member, itself) in [("a", PRIMARY), ("b", standby(true)), ("c", standby(true))] {
        say(&mut routing, member, itself, led_by(Some(("a", 10))));
    }
    assert_eq!(readers(&mut routing, 0), "b c");
    say(&mut routing, "b", standby(false), led_by(Some(("a", 10))));
    let due = routing.find_stale_standbys(Moment(Duration::ZERO));
    assert_eq!(due, Some(Duration::from_secs(TTL)));
    routing
}

#[test]
fn a_standby_loses_its_readers_after_one_ttl_and_gets_them_back_when_it_streams() {
    let mut routing = with_b_cut_off();
    let keeps = |routing: &RoutingState| routing.routes(RULES).keeps(Port::Replica, &name("b"));
    assert_eq!(readers(&mut routing, TTL - 1), "b c");
    assert!(keeps(&routing));
    assert_eq!(readers(&mut routing, TTL), "c");
    assert!(!keeps(&routing));
    say(&mut routing, "c", STOPS, led_by(Some(("a", 10))));
    assert_eq!(readers(&mut routing, TTL), "a");
    say(&mut routing, "b", standby(true), led_by(Some(("a", 10))));
    assert_eq!(readers(&mut routing, TTL), "b");
    assert!(keeps(&routing));
}

#[test]
fn a_stale_standby_serves_only_while_there_is_no_leader() {
    let mut routing = with_b_cut_off();
    assert_eq!(readers(&mut routing, TTL), "c");
    say(&mut routing, "a", STOPS, led_by(None));
    assert_eq!(readers(&mut routing, TTL), "b c");
    say(&mut routing, "a", PRIMARY, led_by(Some(("a", 11))));
    assert_eq!(readers(&mut routing, TTL), "c");
    // The last snapshot still names the leader, but nobody can tell whether it lives.
    routing.lose("a");
    routing.lose("c");
    say(&mut routing, "b", standby(false), None);
    assert_eq!(readers(&mut routing, 10 * TTL), "b c");
}

#[test]
fn a_failover_that_waits_for_the_lease_costs_no_reader() {
    let mut routing = with_b_cut_off();
    routing.lose("a");
    assert_eq!(readers(&mut routing, TTL + 5), "b c");
    say(&mut routing, "c", PRIMARY, led_by(Some(("c", 11))));
    assert_eq!(readers(&mut routing, TTL + 6), "a b");
    assert_eq!(readers(&mut routing, 2 * TTL + 5), "a b");
    assert_eq!(readers(&mut routing, 2 * TTL + 6), "a");
}

#[test]
fn snapshots_from_the_last_release_neither_start_nor_reset_the_time() {
    let mut routing = healthy();
    assert_eq!(readers(&mut routing, 0), "b c");
    assert_eq!(readers(&mut routing, 10 * TTL), "b c");
    let mut routing = with_b_cut_off();
    let mut seen = led_by(Some(("a", 10))).unwrap();
    seen.members[1].availability = standby(false);
    say(&mut routing, "a", PRIMARY, Some(seen));
    say(&mut routing, "c", REPLICA, store(Some(("a", 10))));
    say(&mut routing, "b", REPLICA, store(Some(("a", 10))));
    assert_eq!(readers(&mut routing, TTL - 1), "b c");
    assert_eq!(readers(&mut routing, TTL), "c");
}

/// The members that get readers from a new router that reads only the store. The documents have these keys besides the usual ones, and a leads.
fn readers_by_documents(changes: [Value; 3]) -> String {
    let mut cluster = Cluster::default();
    for (member, change) in ["a", "b", "c"].into_iter().zip(changes) {
        let mut document = json!({
            "conn_url": format!("postgres://{member}:5432/postgres"),
            "state": "running",
            "role": if member == "a" { "primary" } else { "replica" },
            "version": "4.0.4",
            "xlog_location": 1000,
        });
        let keys = document.as_object_mut().unwrap();
        keys.extend(change.as_object().unwrap().clone());
        keys.retain(|_, value| !value.is_null());
        let read = wire::parse_member(name(member), None, &document.to_string());
        cluster.members.insert(name(member), read);
    }
    cluster.leader = Some(Leader {
        name: name("a"),
        revision: Revision(1),
        session: None,
    });
    let mut routing = RoutingState::new("demo", Some(STORE_KEY.to_owned()), &[].into());
    routing.record_store_snapshot(Some(snapshot(&cluster)));
    readers(&mut routing, 0)
}

#[test]
fn a_new_router_judges_members_by_their_documents() {
    let none = || json!({});
    let streams = || json!({"replication_state": "streaming"});
    let restores = || json!({"replication_state": "in archive recovery"});
    let cascades = || json!({"replication_state": "streaming", "tags": {"replicatefrom": "b"}});
    for (documents, expected) in [
        ([none(), none(), streams()], "c"),
        ([none(), restores(), streams()], "c"),
        ([none(), none(), cascades()], "a"),
        ([none(), streams(), cascades()], "b c"),
        (
            [none(), json!({"tags": {"nostream": true}}), cascades()],
            "b c",
        ),
        ([json!({"role": "standby_leader"}), none(), streams()], "c"),
        ([json!({"state": "stopped"}), none(), none()], "b c"),
        // This Patroni never says that it streams, and this member's status query has failed.
        ([none(), json!({"version": "3.0.2"}), streams()], "b c"),
        ([none(), json!({"xlog_location": null}), streams()], "b c"),
    ] {
        let found = readers_by_documents(documents.clone());
        assert_eq!(found, expected, "{documents:?}");
    }
}
