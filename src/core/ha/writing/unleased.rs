//! Keeps a pause from ending with two primaries (S1).
//!
//! A primary that has seen a pause takes writes without a lease, until it sees the pause end. If it is partitioned meanwhile, it never does, and the
//! expiry of its key proves nothing. So it lists itself in the store before it stops counting on its lease, and takes itself off the list
//! afterwards. No standby takes the key while another member is listed. Others take that member off the list only with proof that it has stopped,
//! or when an operator asks for a failover.
//!
//! A synchronous primary need not have stopped. Once enough of its standbys have stopped receiving, it can acknowledge nothing (`takeover`). To commit
//! without them it needs the key, and it does not get that back once a successor may have been promoted (`timelines::of_successor`).

use std::time::Duration;

use crate::cluster::{Addresses, Cluster, WalLink};
use crate::ha::decision::{Job, PeerTarget, Step, StopMode, StopPurpose, Why, Write};
use crate::ha::facts::peers::MEMBER_TIMEOUT;
use crate::ha::facts::{election, lease};
use crate::ha::history::histories;
use crate::ha::observation::{Observation, Outcome, PeerAnswer, Position, Process};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::{Lsn, MemberName};

use super::death;

const POLL_INTERVAL_MILLIS: u64 = 500;
/// How long a primary that another member has asked to stop may take for a clean shutdown, which sends its last commits to the standbys.
const CLEAN_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether PostgreSQL may go on when the lease ends, because the cluster is paused and the store says so to the other members.
#[must_use]
pub(super) fn is_lease_waived(obs: &Observation) -> bool {
    let is_listed = |cluster: &Cluster| cluster.primaries.unleased.contains_key(&obs.me);
    obs.settings.pause && (obs.lease.is_none() || obs.last_known().is_some_and(is_listed))
}

fn without(cluster: &Cluster, is_out: impl Fn(&MemberName) -> bool) -> Step {
    let mut primaries = cluster.primaries.clone();
    primaries.unleased.retain(|name, _| !is_out(name));
    Step::Write(Write::Primaries(primaries.into()))
}

/// Records whether another member has taken this primary off the list.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    let Some(cluster) = turn.obs.cluster() else {
        return;
    };
    let is_listed = cluster.primaries.unleased.contains_key(&turn.obs.me);
    let was_listed = std::mem::replace(&mut turn.memory.writing.unleased.is_listed, is_listed);
    turn.memory.writing.unleased.is_overruled = lease::may_write(turn)
        && !turn.leads
        && (turn.memory.writing.unleased.is_overruled || (was_listed && !is_listed));
}

/// Whether an operator's failover has replaced this primary, so that the pause does not cover it.
pub(super) fn is_replaced(turn: &Turn<'_>) -> bool {
    let leader = turn.obs.last_known().and_then(|it| it.leader.as_ref());
    turn.memory.writing.unleased.is_overruled && leader.is_some_and(|it| it.name != turn.obs.me)
}

/// Keeps the list true for this member, and for a leader whose container it has seen end.
pub(in crate::ha) fn keep(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let (obs, listed) = (turn.obs, &cluster.primaries.unleased);
    let (is_listed, may_write) = (listed.contains_key(&obs.me), lease::may_write(turn));
    if is_replaced(turn) {
        return PASS;
    }
    if turn.writes_fail() {
        if is_listed != (turn.paused() && may_write) {
            turn.wake_in(POLL_INTERVAL_MILLIS);
        }
        return PASS;
    }
    if turn.paused() && may_write && !is_listed && cluster.system_id().is_some() {
        let member = cluster.members.get(&obs.me)?;
        let (conn_url, api_url) = member.conn_url.clone().zip(member.api_url.clone())?;
        let mut primaries = cluster.primaries.clone();
        (primaries.unleased).insert(obs.me.clone(), Addresses { conn_url, api_url });
        return Some((
            Step::Write(Write::Primaries(primaries.into())),
            Why::WaivingLease,
        ));
    }
    let has_lease = turn.leads && turn.deadline().is_some_and(|it| obs.now < it);
    let is_primary = matches!(obs.postgres.position, Some(Position::Primary { .. }));
    // In a pause, an operator may start a stopped primary again while it cannot reach the store.
    let stays_down = !turn.paused() || obs.stopping || obs.postgres.standby_configured;
    let dead = obs.death.as_ref().filter(|_| death::is_proven(obs));
    let is_out = |name: &MemberName| match *name == obs.me {
        true => (!may_write && stays_down) || (has_lease && !turn.paused()),
        // Once another member is the primary, the list has nothing left to prevent.
        false => {
            dead.is_some_and(|it| it.of == *name) || (has_lease && is_primary && !turn.paused())
        }
    };
    let member = listed.keys().find(|name| is_out(name))?.clone();
    let step = without(cluster, is_out);
    turn.memory.writing.unleased.is_listed &= member != obs.me;
    Some((step, Why::EndingWaiver { member }))
}

/// Stops a primary without a lease when the member that is to replace it has asked for that.
pub(in crate::ha) fn stop_on_request(turn: &Turn<'_>) -> Choice {
    let has_lease = turn.obs.lease.is_some_and(|it| turn.obs.now < it.expires);
    let is_due = turn.obs.asked_to_step_down
        && !has_lease
        && lease::may_write(turn)
        && !matches!(turn.job(), Some(Job::Stop { .. }));
    let job = Job::Stop {
        mode: StopMode::Fast,
        bound: Some(CLEAN_STOP_TIMEOUT),
        checkpoint: false,
        purpose: StopPurpose::LostLease,
    };
    is_due.then_some((Step::Start(job), Why::AskedToStepDown))
}

fn other<'a>(turn: &Turn<'_>, cluster: &'a Cluster) -> Option<(&'a MemberName, &'a Addresses)> {
    let mut listed = cluster.primaries.unleased.iter();
    listed.find(|(name, _)| **name != turn.obs.me)
}

/// How to ask the member that is listed.
pub(in crate::ha) fn target(turn: &Turn<'_>, cluster: &Cluster) -> Option<PeerTarget> {
    let (member, addresses) = other(turn, cluster)?;
    Some(PeerTarget {
        name: member.clone(),
        api_url: addresses.api_url.clone(),
        time_limit: MEMBER_TIMEOUT,
    })
}

/// The only other member that is listed, if its commits wait for voters such as this member, which can stop receiving.
pub(in crate::ha) fn dependent_primary<'a>(
    turn: &Turn<'_>,
    cluster: &'a Cluster,
) -> Option<&'a MemberName> {
    let (obs, owner) = (turn.obs, cluster.sync.leader.as_ref()?);
    // Before PostgreSQL 13, a running server cannot change its upstream.
    let applies = obs.settings.fast_failover
        && obs.settings.synchronous_commit
        && obs.settings.standby_cluster.is_none()
        && !turn.paused()
        && obs.postgres.version.is_some_and(|it| it.at_least(13))
        && election::electorate(turn, cluster)?.votes(&obs.me);
    let listed = cluster.primaries.unleased.keys();
    (applies && listed.filter(|name| **name != obs.me).eq([owner])).then_some(owner)
}

/// Holds the winner of an election back until it and a quorum of other voters have stopped receiving from the [`dependent_primary`]. As none of them has more
/// WAL, the winner then has every commit that this primary can ever acknowledge.
pub(in crate::ha) fn await_receive_stops(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Choice {
    let member = dependent_primary(turn, cluster)?.clone();
    let electorate = election::electorate(turn, cluster)?;
    let stop_receiving = cluster.sync.revision.map(WalLink::Stopped);
    let mine = (turn.my_timeline(), turn.my_lsn());
    let votes = answers.iter().filter(|(peer, answer)| {
        electorate.votes(peer)
            && Some(answer.wal_link) == stop_receiving
            && !answer.replaying
            && answer.lsn > Lsn::ZERO
            && !election::ahead((answer.timeline, answer.lsn), mine)
    });
    let is_proven = Some(turn.memory.wal_link()) == stop_receiving
        && votes.count() >= electorate.quorum() as usize;
    (!is_proven).then_some((Step::Rest, Why::AwaitingUnleased { member }))
}

/// Holds a standby back from a free key while another member is listed, and looks for proof that this member has stopped.
pub(in crate::ha) fn await_end(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let (member, addresses) = other(turn, cluster)?;
    if obs.postgres.process != Process::Up
        || (turn.memory.writing.waits.overrules.as_ref() == Some(member)
            && histories::is_forced(turn, cluster))
    {
        return PASS;
    }
    turn.wake_in(POLL_INTERVAL_MILLIS);
    let waiting = Why::AwaitingUnleased {
        member: member.clone(),
    };
    let target = target(turn, cluster)?;
    let Some(peer) = obs.peers.iter().flatten().find(|peer| peer.name == *member) else {
        return Some((
            Step::AskPeers {
                targets: vec![target],
            },
            Why::AskingPeers,
        ));
    };
    let is_forced = histories::is_forced(turn, cluster);
    let has_ended = match (peer.state, obs.tried.primary_probe) {
        (Some(_), _) => peer.is_no_primary(),
        (None, None) => {
            return Some((
                Step::ProbePrimary {
                    conn_url: addresses.conn_url.clone(),
                },
                waiting,
            ));
        }
        // A firewall can refuse connections too, so that alone is no proof.
        (None, Some(probe_primary)) => {
            probe_primary.is_refused
                && (probe_primary.is_on_this_host || probe_primary.has_shut_down)
        }
    };
    if has_ended && !turn.writes_fail() {
        let why = Why::EndingWaiver {
            member: member.clone(),
        };
        return Some((without(cluster, |name| name == member), why));
    }
    // A primary that reaches the store takes the key again by itself.
    let since = *turn
        .memory
        .writing
        .waits
        .unleased_awaited
        .get_or_insert(obs.now);
    let is_due = is_forced || obs.now.since(since) >= obs.settings.ttl;
    let will_stop = match obs.tried.step_down {
        _ if peer.state.is_none() || has_ended => false,
        None if is_due => return Some((Step::AskToStepDown { target }, waiting)),
        outcome => outcome != Some(Outcome::Refused),
    };
    if is_forced && !will_stop {
        turn.memory.writing.waits.overrules = Some(member.clone());
        return PASS;
    }
    // The election then ends with `await_receive_stops`.
    if peer.state.is_none() && dependent_primary(turn, cluster).is_some() {
        return PASS;
    }
    Some((Step::Rest, waiting))
}

/// Another member that is listed, and so may still take writes.
pub(in crate::ha) fn other_primary(turn: &Turn<'_>, cluster: &Cluster) -> Option<MemberName> {
    other(turn, cluster).map(|(name, _)| name.clone())
}
