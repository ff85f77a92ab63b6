//! The listed standbys that a new primary waits for before it goes on without them. Dropping them and listing them again would be wasted work, and
//! the commits in between would be on one member only.
//!
//! PostgreSQL connects to a new upstream only after it has replayed all WAL that it has. A standby whose replay is held up, for example by a long
//! query, is therefore not waited for.

use std::time::Duration;

use crate::cluster::{Cluster, Member};
use crate::types::{PgState, Role};

use super::super::decision::{PeerTarget, Step, Why};
use super::super::memory::InForce;
use super::super::turn::{Choice, PASS, Turn};
use super::candidates::Candidate;
use super::plan::{Node, Nodes};

/// The timeout for a standby's answer. One that takes longer is waited for.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// The speed of a replay is measured over this time.
const MEASURE_MILLIS: u64 = 100;
/// A standby is waited for if its replay ends within this many such times.
const PATIENCE: u64 = 10;
/// A smaller backlog may be the beginning of a record whose end has never arrived.
const MIN_BACKLOG_BYTES: u64 = 128 << 10;

/// The listed members that run and may still be connecting to this new primary.
pub(super) fn missing<'a>(
    turn: &mut Turn<'_>,
    cluster: &'a Cluster,
    in_force: &InForce,
    listed: &Nodes,
    found: &[Candidate],
) -> Vec<&'a Member> {
    let is_new = turn.obs.now < in_force.primary_since + turn.obs.settings.loop_wait;
    let is_missing = |member: &&Member| {
        let node = Node::from(&member.name);
        is_new
            && member.state == Some(PgState::Running)
            && member.name != turn.obs.me
            && !member.tags.never_sync()
            && listed.contains(&node)
            && !found.iter().any(|candidate| candidate.node == node)
    };
    let missing: Vec<&Member> = cluster.members.values().filter(is_missing).collect();
    let memory = &mut turn.memory.sync;
    memory
        .backlogs
        .retain(|name, _| missing.iter().any(|it| it.name == *name));
    memory
        .held_up
        .retain(|name| memory.backlogs.contains_key(name));
    missing
}

/// Asks the missing standbys how their replay advances, and records those that will not connect soon.
pub(super) fn find_held_up(turn: &mut Turn<'_>, missing: &[&Member]) -> Choice {
    let undecided = missing.iter().filter(|it| {
        it.role == Some(Role::Replica) && !turn.memory.sync.held_up.contains(&it.name)
    });
    let targets: Vec<PeerTarget> = undecided
        .filter_map(|member| turn.asked(member, true))
        .map(|asked| PeerTarget {
            time_limit: RESPONSE_TIMEOUT,
            ..asked
        })
        .collect();
    let Some(answers) = turn.answers(&targets) else {
        let ask = (Step::AskPeers { targets }, Why::AskingPeers);
        return turn.obs.peers.is_none().then_some(ask);
    };
    let now = turn.obs.now;
    for (name, answer) in answers {
        let left = answer.unreplayed;
        if left < MIN_BACKLOG_BYTES {
            continue;
        }
        turn.wake_in(MEASURE_MILLIS);
        let memory = &mut turn.memory.sync;
        let (before, at) = *memory.backlogs.entry(name.clone()).or_insert((left, now));
        let millis = u64::try_from(now.since(at).as_millis()).unwrap_or(u64::MAX);
        let replayed = before.saturating_sub(left);
        if millis >= MEASURE_MILLIS
            && replayed.saturating_mul(MEASURE_MILLIS * PATIENCE) / millis < left
        {
            memory.held_up.insert(name);
        }
    }
    PASS
}
