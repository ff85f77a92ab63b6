//! Checks the order of changes by brute force, and runs whole lifetimes of a cluster through `decide`. Wherever a change is interrupted, a member
//! that is elected by the rules must have every acknowledged commit.

mod world;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use self::world::*;
use super::plan::{Change, Node, Nodes, PlanInput, State, Style, next};
use super::*;
use crate::cluster::{ConfigDocument, FailoverRequest, Initialize, Leader, Member, Tags, WalLink};
use crate::ha::decision::Job;
use crate::ha::observation::*;
use crate::ha::{Decision, Memory, decide};
use crate::types::{Moment, Revision, Role, SystemId, Timeline, WallTime};

fn name(index: usize) -> MemberName {
    MemberName::new(format!("Node-{index}")).unwrap()
}

fn nodes(bits: usize) -> Nodes {
    (0..8)
        .filter(|bit| bits & (1 << bit) != 0)
        .map(|bit| Node::from(&name(bit)))
        .collect()
}

/// All subsets of this size.
fn subsets(of: &Nodes, size: usize) -> Vec<Nodes> {
    let all: Vec<&Node> = of.iter().collect();
    (0u32..1 << all.len())
        .filter(|bits| usize::try_from(bits.count_ones()).unwrap() == size)
        .map(|bits| {
            all.iter()
                .enumerate()
                .filter(|(index, _)| bits & (1 << index) != 0)
                .map(|(_, node)| (*node).clone())
                .collect()
        })
        .collect()
}

/// Checks by brute force that every set that can acknowledge a commit overlaps every set that can elect a leader.
fn meets(state: &State) -> bool {
    let mut electing = state.voters.clone();
    electing.insert(state.leader.clone());
    let acknowledging = subsets(&state.listed, state.needed);
    subsets(&electing, state.quorum + 1).iter().all(|electors| {
        acknowledging.iter().all(|set| {
            electors.contains(&state.me) || electors.iter().any(|node| set.contains(node))
        })
    })
}

fn apply(state: &State, change: &Change) -> State {
    match change {
        Change::Publish { quorum, voters } => State {
            leader: state.me.clone(),
            quorum: *quorum,
            voters: voters.clone(),
            ..state.clone()
        },
        Change::Require { needed, listed } => State {
            needed: *needed,
            listed: listed.clone(),
            ..state.clone()
        },
        Change::Wait | Change::Settled => state.clone(),
    }
}

/// Every state of a primary with three other nodes.
fn every_state() -> Vec<State> {
    let me = Node::from(&name(7));
    let mut states = Vec::new();
    for leader in [7, 0] {
        for (voters, listed) in (0..8).flat_map(|voters| (0..8).map(move |listed| (voters, listed)))
        {
            if leader == 0 && voters & 1 != 0 {
                continue;
            }
            let mut voters = nodes(voters);
            if leader == 0 {
                voters.insert(me.clone());
            }
            let listed = nodes(listed);
            for quorum in 0..voters.len().max(1) {
                for needed in 0..=listed.len() {
                    states.push(State {
                        me: me.clone(),
                        leader: Node::from(&name(leader)),
                        quorum,
                        voters: voters.clone(),
                        needed,
                        listed: listed.clone(),
                    });
                }
            }
        }
    }
    states
}

#[test]
fn the_invariant_is_what_brute_force_says() {
    let mut held = 0;
    for state in every_state() {
        if state.holds() {
            held += 1;
            assert!(meets(&state), "{state:?}");
        } else if state.quorum < state.voters.len() && state.leader == state.me {
            // `holds` also demands nested sets. Apart from that, its count must match the brute-force result exactly.
            let nested =
                state.voters.is_subset(&state.listed) || state.listed.is_subset(&state.voters);
            assert!(!nested || !meets(&state), "{state:?}");
        }
    }
    assert!(held > 100);
}

#[test]
fn every_plan_keeps_the_invariant_and_arrives() {
    let mut plans = 0;
    for state in every_state() {
        for active in 0..8 {
            for wanted in 1..=2 {
                for (style, strict) in [
                    (Style::Quorum, false),
                    (Style::Quorum, true),
                    (Style::Priority, false),
                    (Style::Priority, true),
                ] {
                    let active = nodes(active);
                    if style == Style::Priority && active.len() > wanted {
                        continue;
                    }
                    arrives(&state, &active, wanted, style, strict);
                    plans += 1;
                }
            }
        }
    }
    assert!(plans > 10_000);
}

fn arrives(start: &State, active: &Nodes, wanted: usize, style: Style, strict: bool) {
    let mut situation = PlanInput {
        state: start.clone(),
        style,
        wanted,
        strict,
        active: active.clone(),
        ready: Nodes::new(),
        reconnecting: false,
    };
    let mut held = start.holds();
    for step in 0.. {
        let change = next(&situation);
        let after = apply(&situation.state, &change);
        // The first change repairs a state that starts out broken, and no later change breaks it.
        assert!(after.holds() && meets(&after), "{situation:?} {change:?}");
        held = held || after.holds();
        match &change {
            Change::Require { .. } => situation.ready = Nodes::new(),
            Change::Wait if situation.ready == after.listed => break,
            Change::Wait => situation.ready = after.listed.clone(),
            Change::Settled => break,
            Change::Publish { .. } => {}
        }
        assert_ne!(
            (
                matches!(change, Change::Publish { .. } | Change::Require { .. }),
                &after
            ),
            (true, &situation.state),
            "a change that changes nothing"
        );
        situation.state = after;
        assert!(
            step < 10,
            "does not arrive: {start:?} active {active:?} {style:?}"
        );
    }
    assert!(held);
    let state = &situation.state;
    if active.is_empty() && strict {
        assert!(state.needed >= 1, "{state:?}");
        return;
    }
    let count = match style {
        Style::Priority => active.len(),
        Style::Quorum => wanted.min(active.len()),
    };
    assert_eq!(
        (&state.voters, &state.listed),
        (active, active),
        "{start:?} {style:?}"
    );
    assert_eq!(state.needed, count, "{start:?}");
    assert_eq!(state.quorum, active.len() - count, "{start:?}");
}

#[test]
fn whoever_is_elected_has_everything_that_was_acknowledged() {
    let mut elections = 0;
    for seed in 0..400 {
        let mut world = World::new(seed);
        world.turn();
        world.live(150);
        elections += world.elections;
        if world.leaderless {
            continue;
        }
        // Without further faults, the cluster reaches the wanted state.
        world.faults = false;
        world.delayed = None;
        for index in 0..world.positions.len() {
            if index != world.primary {
                world.streaming.insert(index);
            }
        }
        for _ in 0..8 {
            for index in 0..world.positions.len() {
                world.positions[index] = world.positions[world.primary];
            }
            world.turn();
        }
        let others = world.positions.len() - 1;
        let (count, quorum) = match world.mode {
            Synchronous::Priority { count, .. } => (others.min(usize::try_from(count).unwrap()), 0),
            Synchronous::Quorum { count, .. } => (
                others,
                others.saturating_sub(usize::try_from(count).unwrap()),
            ),
            Synchronous::Off => unreachable!(),
        };
        assert_eq!(
            world.sync.standbys.len(),
            count,
            "seed {seed}: {:?}",
            world.sync
        );
        assert_eq!(
            world.sync.quorum,
            u32::try_from(quorum).unwrap(),
            "seed {seed}"
        );
        assert_eq!(
            world.required().1.len(),
            count,
            "seed {seed}: {}",
            world.names
        );
    }
    assert!(elections > 100, "{elections}");
}

/// A primary of three nodes in a settled quorum, its lease just renewed.
fn settled(mode: Synchronous) -> (World, Memory) {
    let mut world = World::new(1);
    world.faults = false;
    world.positions = vec![10; 3];
    world.mode = mode;
    world.streaming = BTreeSet::from([1, 2]);
    for _ in 0..6 {
        world.turn();
        world.positions = vec![10; 3];
    }
    // Let time pass, because a new primary would wait for its standbys to reconnect.
    world.now = world.now + Duration::from_secs(20);
    let memory = world.memory.clone();
    (world, memory)
}

const QUORUM: Synchronous = Synchronous::Quorum {
    strict: false,
    count: 1,
};
const STRICT: Synchronous = Synchronous::Priority {
    strict: true,
    count: 1,
};

fn whys(world: &mut World, turns: usize) -> Vec<String> {
    let mut said = Vec::new();
    for _ in 0..turns {
        world.now = world.now + Duration::from_millis(120);
        let mut tried = Tried::default();
        loop {
            let mut obs = world.primary_observation();
            obs.tried = tried;
            let decision = decide(&obs, &world.memory);
            world.memory = decision.memory;
            said.push(decision.why.to_string());
            match decision.step {
                Step::Renew => tried.renew = Some(Outcome::Done),
                Step::Write(Write::Sync(sync)) => tried.write = Some(world.write(sync)),
                Step::Write(Write::DropSync) => {
                    world.sync = SyncState::default();
                    tried.write = Some(Outcome::Done);
                }
                Step::SetSynchronousNames(names) => {
                    world.names = match &names {
                        StandbyNames::Managed(text) => text.clone().unwrap_or_default(),
                        StandbyNames::Configured => String::new(),
                    };
                    world.set = Some(names);
                    tried.names = Some(Outcome::Done);
                }
                _ => break,
            }
        }
    }
    said.dedup();
    said
}

#[test]
fn a_quorum_is_built_list_first() {
    let mut world = World::new(1);
    world.faults = false;
    world.positions = vec![10; 3];
    world.mode = QUORUM;
    world.streaming = BTreeSet::from([1, 2]);
    let steady = "no action. I am (Node-0), the leader with the lock";
    assert_eq!(
        whys(&mut world, 4),
        [
            "Enabled synchronous replication",
            "renewing the lock before synchronous_standby_names is changed",
            "Assigning synchronous_standby_names to ANY 1 (\"Node-1\",\"Node-2\")",
            steady,
            "publishing the synchronous standbys: [Node-1, Node-2], quorum 1",
            steady,
        ]
    );
}

#[test]
fn nobody_is_published_while_a_checkpoint_keeps_commits_from_waiting() {
    let mut world = World::new(1);
    world.faults = false;
    world.positions = vec![10; 3];
    world.mode = QUORUM;
    world.streaming = BTreeSet::from([1, 2]);
    world.checkpointing = true;
    whys(&mut world, 10);
    assert_eq!(world.names, "ANY 1 (\"Node-1\",\"Node-2\")");
    assert!(world.sync.standbys.is_empty() && world.memory.waits_for_checkpointer());
    // The agent briefly delays its own checkpoint for the new synchronous standbys.
    assert!(world.memory.sync_names_pending(world.now));
    assert!(!(world.memory).sync_names_pending(world.now + Duration::from_secs(2)));
    world.checkpointing = false;
    whys(&mut world, 2);
    assert_eq!(world.sync.standbys, [name(1), name(2)]);
    assert!(!world.memory.sync_names_pending(world.now));
    // Commits already wait, so another list takes effect without the checkpointer.
    assert!(!world.memory.waits_for_checkpointer());
    world.checkpointing = true;
    world.now = world.now + Duration::from_secs(20);
    world.streaming.remove(&2);
    whys(&mut world, 4);
    assert_eq!(world.sync.standbys, [name(1)]);
}

#[test]
fn a_lost_voter_is_given_up_only_once_the_other_has_everything() {
    let (mut world, _) = settled(QUORUM);
    world.positions = vec![20, 15, 20];
    world.streaming.remove(&2);
    let steady = "no action. I am (Node-0), the leader with the lock";
    assert_eq!(
        whys(&mut world, 4),
        [
            "renewing the lock before synchronous_standby_names is changed",
            "Assigning synchronous_standby_names to ANY 1 (\"Node-1\")",
            steady,
        ]
    );
    assert_eq!((world.sync.quorum, world.sync.standbys.len()), (1, 2));
    world.positions[1] = 20;
    assert_eq!(
        whys(&mut world, 2),
        [
            "publishing the synchronous standbys: [Node-1], quorum 0",
            steady
        ]
    );
}

#[test]
fn strict_mode_lets_commits_wait() {
    let (mut world, _) = settled(STRICT);
    assert_eq!(world.names, "\"Node-1\"");
    world.streaming.clear();
    assert_eq!(
        whys(&mut world, 2),
        [
            "No standbys available! No active replication connections from Patroni members and synchronous_mode_strict is requested; commits are delayed"
        ]
    );
    assert_eq!(world.sync.standbys, [name(1)]);
    assert_eq!(world.names, "\"Node-1\"");
}

#[test]
fn switching_off_takes_the_document_first() {
    let (mut world, _) = settled(STRICT);
    world.mode = Synchronous::Off;
    assert_eq!(
        whys(&mut world, 2)[..3],
        [
            "removing the synchronous state: synchronous mode is off",
            "renewing the lock before synchronous_standby_names is changed",
            "Assigning synchronous_standby_names to the configured value",
        ]
    );
    assert_eq!(
        (world.set, world.sync.leader),
        (Some(StandbyNames::Configured), None)
    );
}

#[test]
fn nothing_is_relaxed_while_the_lease_is_not_confirmed() {
    let (mut world, memory) = settled(QUORUM);
    world.streaming.clear();
    world.now = world.now + Duration::from_secs(1);
    world.sync.standbys.clear();
    world.sync.quorum = 0;
    for outcome in [Outcome::Unknown, Outcome::Refused] {
        let mut obs = world.primary_observation();
        obs.tried.renew = Some(outcome);
        let step = decide(&obs, &memory).step;
        assert!(matches!(step, Step::Rest | Step::ForgetLease), "{step:?}");
    }
}

#[test]
fn an_unanswered_write_is_settled_before_the_list_shrinks() {
    let (mut world, memory) = settled(STRICT);
    let mut obs = world.primary_observation();
    let mut doubtful = memory.clone();
    doubtful.sync.doubt = Some((world.sync.revision, world.now));
    assert_eq!(decide(&obs, &doubtful).why, Why::SettlingSync);
    obs.tried.write = Some(Outcome::Unknown);
    assert_eq!(decide(&obs, &doubtful).step, Step::Rest);
    // Once another write has changed the revision, the unanswered one cannot take effect.
    world.sync.revision = Some(Revision(99));
    assert_eq!(
        decide(&world.primary_observation(), &doubtful).step,
        Step::Rest
    );
}

#[test]
fn a_promotion_waits_for_the_synchronous_state() {
    let (world, _) = settled(STRICT);
    let mut obs = world.standby_observation(1, Some(1));
    obs.tried.acquire = Some(Outcome::Done);
    obs.tried.renew = Some(Outcome::Done);
    let first = decide(&obs, &Memory::default());
    let Step::Write(Write::Sync(sync)) = &first.step else {
        panic!("{first:?}")
    };
    assert_eq!(
        (&sync.leader, &sync.standbys),
        (&Some(name(1)), &vec![name(0)])
    );
    obs.tried.write = Some(Outcome::Refused);
    assert_eq!(decide(&obs, &first.memory).why, Why::PromotionPostponed);
}

#[test]
fn only_synchronous_standbys_race_and_a_quorum_needs_its_votes() {
    let (mut world, _) = settled(STRICT);
    let decided =
        |world: &World, me: usize| decide(&world.standby_observation(me, None), &Memory::default());
    assert_eq!(decided(&world, 2).why, Why::NotSynchronous);
    assert!(world.wins(1, &[1, 2]) && world.wins(0, &[0, 1]));
    // A switchover does not change that, a manual failover does.
    let mut obs = world.standby_observation(2, None);
    let StoreView::Fresh(cluster) = &mut obs.store else {
        panic!()
    };
    Arc::make_mut(cluster).failover = Some(FailoverRequest {
        revision: Revision(5),
        leader: Some(name(0)),
        candidate: Some(name(2)),
        scheduled_at: None,
        site: None,
    });
    assert_eq!(decide(&obs, &Memory::default()).why, Why::NotSynchronous);
    if let StoreView::Fresh(cluster) = &mut obs.store
        && let Some(request) = &mut Arc::make_mut(cluster).failover
    {
        request.leader = None;
    }
    assert_eq!(decide(&obs, &Memory::default()).step, Step::Acquire);

    let (mut world, _) = settled(QUORUM);
    assert!(!world.wins(1, &[1]) && world.wins(1, &[1, 2]) && world.wins(0, &[0]));
    world.positions[2] += 1;
    assert!(!world.wins(1, &[1, 2]) && world.wins(2, &[1, 2]));
}

#[test]
fn a_voter_that_never_leads_votes() {
    let (world, _) = settled(QUORUM);
    let mut obs = world.standby_observation(1, None);
    let StoreView::Fresh(cluster) = &mut obs.store else {
        panic!()
    };
    let tags = Tags {
        nofailover: Some(true),
        ..Tags::default()
    };
    let members = &mut Arc::make_mut(cluster).members;
    members.get_mut(&name(2)).unwrap().tags = tags.clone();
    let asked = decide(&obs, &Memory::default());
    let Step::AskPeers { targets } = &asked.step else {
        panic!("{asked:?}")
    };
    obs.peers = Some(
        targets
            .iter()
            .map(|asked| Peer {
                name: asked.name.clone(),
                answer: (asked.name == name(2)).then(|| PeerAnswer {
                    tags: tags.clone(),
                    ..answer(10)
                }),
                state: None,
                error: None,
            })
            .collect(),
    );
    assert_eq!(decide(&obs, &asked.memory).step, Step::Acquire);
    obs.peers = None;
    let peers = targets
        .iter()
        .map(|asked| Peer::silent(asked.name.clone()))
        .collect();
    obs.peers = Some(peers);
    assert!(
        matches!( decide(&obs, &asked.memory).why, Why::TooFewVotes { votes: 0, needed: 1, absent } if !absent.is_empty())
    );
}

#[test]
fn a_standby_asks_to_be_released_before_it_stops() {
    let (world, _) = settled(STRICT);
    let mut obs = world.standby_observation(1, Some(0));
    obs.stopping = true;
    // The leader keeps its last standby, so that one has nothing to wait for.
    assert_eq!(decide(&obs, &Memory::default()).why, Why::ShuttingDown);
    if let StoreView::Fresh(cluster) = &mut obs.store {
        for member in Arc::make_mut(cluster).members.values_mut() {
            member.replication_state = Some(crate::types::ReplicationState::Streaming);
        }
    }
    let asked = decide(&obs, &Memory::default());
    assert_eq!(
        (asked.step, asked.why),
        (Step::Rest, Why::LeavingSynchronousDuty)
    );
    assert!(asked.memory.requests_nosync());
    // The standby stops once it is released or its wait has timed out.
    let mut released = obs.clone();
    if let StoreView::Fresh(cluster) = &mut released.store {
        Arc::make_mut(cluster).sync.standbys = vec![name(2)];
    }
    assert_eq!(decide(&released, &asked.memory).why, Why::ShuttingDown);
    obs.now = obs.now + Duration::from_secs(20);
    assert_eq!(decide(&obs, &asked.memory).why, Why::ShuttingDown);
}

#[test]
fn duty_is_for_direct_willing_and_close_standbys() {
    let mut cluster = base_cluster(6);
    let tag = |cluster: &mut Cluster, index: usize, change: fn(&mut Tags)| {
        change(&mut cluster.members.get_mut(&name(index)).unwrap().tags);
    };
    tag(&mut cluster, 1, |tags| tags.nofailover = Some(true));
    tag(&mut cluster, 2, |tags| tags.sync_priority = Some(5));
    tag(&mut cluster, 3, |tags| tags.nosync = Some(true));
    tag(&mut cluster, 4, |tags| tags.replicatefrom = Some(name(2)));
    let connection = |index: usize, lsn: u64, standing| Connection {
        name: name(index).as_str().to_lowercase(),
        streaming: true,
        standing,
        written: Some(Lsn(lsn)),
        flushed: Some(Lsn(lsn)),
        replayed: Some(Lsn(lsn)),
    };
    let replication = Replication {
        at: Moment(Duration::ZERO),
        names: String::new(),
        acknowledged: Acknowledged::Flushed,
        standbys: vec![
            connection(1, 100, SenderSyncState::Sync),
            connection(2, 90, SenderSyncState::Async),
            connection(3, 100, SenderSyncState::Async),
            connection(4, 100, SenderSyncState::Async),
            connection(5, 10, SenderSyncState::Potential),
        ],
        checkpointing: false,
    };
    let found = |lag| candidates::candidates(&name(0), &cluster, &replication, Lsn(100), lag);
    let order = |lag| -> Vec<MemberName> {
        found(lag)
            .into_iter()
            .map(|found| found.node.name)
            .collect()
    };
    assert_eq!(order(None), [name(2), name(5), name(1)]);
    assert_eq!(order(Some(20)), [name(2), name(1)]);
    let all = |count| candidates::all(&found(None), count).len();
    assert_eq!((all(1), all(2), all(3)), (2, 2, 3));
    assert_eq!(candidates::picked(&found(None), 1).len(), 1);
}

#[test]
fn a_primary_is_started_again_with_what_goes_with_the_published_state() {
    let (world, _) = settled(QUORUM);
    let mut obs = world.primary_observation();
    obs.postgres.process = Process::Down { crashed: true };
    obs.postgres.position = None;
    obs.postgres.replication = None;
    obs.postgres.directory = Directory::Present {
        system_id: Some("7000000000000000001".parse::<SystemId>().unwrap()),
        control: Some(Control {
            state: ControlState::InProduction,
            timeline: Timeline(1),
            checkpoint: Lsn(1),
            backup_label: false,
        }),
    };
    obs.peers = Some(
        (1..3)
            .map(|at| Peer {
                name: name(at),
                answer: Some(answer(1)),
                state: None,
                error: None,
            })
            .collect(),
    );
    let kept = decide(&obs, &Memory::default());
    assert!(
        matches!(kept.step, Step::Start(Job::StartPrimary { .. })),
        "{kept:?}"
    );
    obs.postgres.standby_names = None;
    let names = "ANY 1 (\"Node-1\",\"Node-2\")".to_owned();
    assert_eq!(
        decide(&obs, &Memory::default()).step,
        Step::SetSynchronousNames(StandbyNames::Managed(Some(names)))
    );
}
