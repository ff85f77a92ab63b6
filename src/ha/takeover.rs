//! Failing over before a dead leader's lease ends, in the synchronous modes (docs/development/fast-failover.md has the argument).
//!
//! The synchronous state names the voters and the quorum q. Once q + 1 voters receive no WAL from the leader until `sync` has another
//! revision, it can acknowledge nothing more, and whoever of them holds the most holds everything that it ever acknowledged. That one takes
//! the leader key by compare and set, writes `sync` with its own name by compare and set on that revision, and is promoted. No clock, no lease
//! and no word of the leader is needed for that; they only decide when it is tried.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::{Cluster, Leader, Member, SyncState, Tie};
use crate::types::{Lsn, MemberName, PgVersion, Role, Timeline};

use super::decision::{Asked, Step, Why, Write};
use super::facts::election::{self, Electorate};
use super::facts::peers::limitation;
use super::facts::{histories, upstream};
use super::observation::{Cut, Directory, Observation, Outcome, PeerAnswer, Process, Synchronous};
use super::turn::{Choice, PASS, Turn};
use super::{death, failsafe, switchover, sync};

/// Members that live answer within this time; the others count as nothing.
const ANSWER: Duration = Duration::from_millis(300);
/// How soon to look again while the other standbys are about to notice the silence, or to be cut off, too.
const SOON_MILLIS: u64 = 20;
/// Once they have not for so long, it takes more than a moment.
const PATIENCE: Duration = Duration::from_secs(2);
const LATER_MILLIS: u64 = 500;
/// Whoever goes first has so long to take the key.
const GOES_FIRST: Duration = Duration::from_millis(500);
/// A leader that has followed one that was replaced early is only replaced so, too, if its processes are gone: machines that stall for a
/// moment now and then must not send the lead round and round.
const SPARED: Duration = Duration::from_secs(60);

/// Whether this member takes part at all.
fn applies(obs: &Observation) -> bool {
    let settings = &obs.settings;
    // Before 13 a running server cannot be pointed elsewhere.
    let reloads = |version: PgVersion| version.at_least(13);
    settings.silence_limit.is_some()
        && settings.synchronous != Synchronous::Off
        && settings.standby_cluster.is_none()
        && obs.postgres.version.is_some_and(reloads)
}

/// The leader that a standby listens to, if that can be replaced before its lease ends.
pub(super) fn watched(obs: &Observation) -> Option<&Member> {
    let cluster = obs.last_known().filter(|_| applies(obs))?;
    let leader = cluster.leader_member()?;
    // Only then does it take members back that have turned away from it.
    let takes_part = leader.tie != Tie::Unknown;
    let owns_the_state = cluster.sync.leader.as_ref() == Some(&leader.name);
    let idle = obs.lease.is_none() && !obs.settings.pause;
    (idle && leader.name != obs.me && takes_part && owns_the_state).then_some(leader)
}

/// What this member says of its tie and of its leader, whoever asks.
pub(super) fn note(turn: &mut Turn<'_>) {
    turn.memory.takeover.tie = match turn.obs.postgres.cut {
        Some(cut) if cut.done => Tie::Cut(cut.from),
        Some(_) | None if applies(turn.obs) => Tie::Kept,
        Some(_) | None => Tie::Unknown,
    };
    turn.memory.takeover.suspects = suspected(turn);
    let (obs, memory) = (turn.obs, &mut turn.memory.takeover);
    let is_readable = !matches!(obs.postgres.directory, Directory::Inaccessible(_));
    memory.seen_uncut |= is_readable && obs.postgres.cut.is_none();
    // No request travels longer than a lease lasts.
    memory.claim_in_doubt = match obs.tried.acquire {
        Some(Outcome::Unknown) => Some(obs.now + obs.settings.ttl),
        Some(Outcome::Done) => None,
        Some(Outcome::Refused) | None => memory.claim_in_doubt.filter(|until| obs.now < *until),
    };
}

/// Whether a take-over by this member may still reach the store. The key would then look as if it had been handed over, and only the mark
/// of the cut shows that the votes for it are out of date.
fn may_arrive(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let (obs, memory) = (turn.obs, &turn.memory.takeover);
    let inherited = !memory.seen_uncut
        && obs.postgres.standby_configured
        && obs.now.since(obs.agent_since) < obs.settings.ttl;
    let unanswered = memory.claim_in_doubt.is_some();
    !turn.leads && !cluster.is_unlocked() && (inherited || unanswered)
}

/// The leader, if nothing has been heard of it for too long.
fn suspected(turn: &mut Turn<'_>) -> Option<MemberName> {
    let (obs, now) = (turn.obs, turn.obs.now);
    let leader = &watched(obs)?.name;
    if death::is_proven(obs) {
        return Some(leader.clone());
    }
    let silence = obs.silence.as_ref().filter(|it| it.of == *leader)?;
    // Its processes close what they leave, also to the WAL receiver.
    if silence.gone && !upstream::is_streaming(turn) {
        return Some(leader.clone());
    }
    if turn
        .memory
        .takeover
        .spared_until
        .is_some_and(|until| now < until)
    {
        return None;
    }
    let heard = obs.postgres.received_at.max(Some(silence.since))?;
    let until = heard + obs.settings.silence_limit?;
    if now < until {
        turn.wake_by(until);
        return None;
    }
    Some(leader.clone())
}

/// Who leads, and what is owed to the one before.
pub(super) fn remember(turn: &mut Turn<'_>, cluster: &Cluster) {
    let now = turn.obs.now;
    if let (Some(before), Some(leader)) = (&turn.memory.last_leader, &cluster.leader)
        && *before != leader.name
    {
        if turn.obs.postgres.cut.is_some() {
            turn.memory.takeover.spared_until = Some(now + SPARED);
        }
        // It was said of whoever comes next, and of nobody after that.
        let holds = |(_, names): &(Lsn, BTreeSet<MemberName>)| {
            names.contains(&leader.name) && !names.contains(before)
        };
        if !turn
            .memory
            .takeover
            .continued_by
            .as_ref()
            .is_some_and(holds)
        {
            turn.memory.takeover.continued_by = None;
        }
    }
    if !turn.leads {
        turn.memory.takeover.owed = None;
        return;
    }
    let taken = turn.memory.takeover.taking_from.take();
    if turn.just_acquired()
        && turn.memory.takeover.owed.is_none()
        && let Some(from) = taken.or_else(|| left(turn, cluster))
    {
        // Its last renewal was before the key changed hands.
        turn.memory.takeover.owed = Some((from, now + turn.obs.settings.ttl));
    }
    // It says itself that it is none any more.
    let is_over = |(name, until): &mut (MemberName, _)| {
        let role = cluster.members.get(name).and_then(|member| member.role);
        now >= *until || matches!(role, Some(Role::Replica | Role::Demoted))
    };
    turn.memory.takeover.owed.take_if(is_over);
}

/// From whom this member was cut off when it got the key: an agent that was restarted knows no better.
fn left(turn: &Turn<'_>, cluster: &Cluster) -> Option<MemberName> {
    turn.obs.postgres.cut?;
    let owner = cluster.sync.leader.as_ref();
    owner.filter(|owner| **owner != turn.obs.me).cloned()
}

/// The key that was taken from a leader must not be free before that one's lease is over: whoever then raced for it would count on that.
pub(super) fn keep_key(turn: &mut Turn<'_>, (step, why): (Step, Why)) -> (Step, Why) {
    let Step::Release { .. } = step else {
        return (step, why);
    };
    let Some((_, until)) = turn.memory.takeover.owed else {
        return (step, why);
    };
    let down = matches!(turn.obs.postgres.process, Process::Down { .. });
    if turn.obs.stopping && down && !turn.is_at_work() {
        return (Step::Exit { failure: false }, why);
    }
    turn.wake_by(until);
    (Step::Rest, Why::KeyIsOwed { until })
}

/// `sync` has another revision than the one this member was cut off under: whoever wrote that has made every candidate fail that counted on
/// it. A new leader keeps the mark as long as its key is owed: it tells a restarted agent of that.
pub(super) fn end(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let cut = turn.obs.postgres.cut?;
    // A new leader has yet to be promoted under that revision, or has failed to.
    let elected = turn.leads && cluster.sync.leader.as_ref() != Some(&turn.obs.me);
    let is_owed = turn.memory.takeover.owed.is_some();
    if in_force(cluster, cut) || elected || is_owed || may_arrive(turn, cluster) {
        return PASS;
    }
    turn.memory.following.pointed_at = None;
    Some((Step::EndCut, Why::CutEnds))
}

fn in_force(cluster: &Cluster, cut: Cut) -> bool {
    cluster.sync.revision == Some(cut.from)
}

/// Whether this member must not receive from anybody.
pub(super) fn is_cut_off(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let cut = turn.obs.postgres.cut;
    cut.is_some_and(|cut| in_force(cluster, cut))
}

/// A running standby whose leader may be dead.
pub(super) fn pursue(turn: &mut Turn<'_>, cluster: &Cluster, leader: &Leader) -> Choice {
    let from = &leader.name;
    if turn.memory.takeover.suspects.as_ref() != Some(from)
        || switchover::in_force(turn, cluster).is_some()
    {
        turn.memory.takeover.gives_way = None;
        return PASS;
    }
    let electorate = election::electorate(turn, cluster)?;
    let revision = cluster.sync.revision?;
    let cut = is_cut_off(turn, cluster);
    // A new mark would replace the one that is kept for a take-over on its way.
    if !cut && turn.obs.postgres.cut.is_some() {
        return PASS;
    }
    look_again(turn);
    let whom = everybody_else(turn, cluster, from);
    let Some(answers) = turn.answers(&whom) else {
        let leader = from.clone();
        return Some((Step::AskPeers { whom }, Why::SuspectingLeader { leader }));
    };
    // A member with a bad cable does not take a healthy leader down, whether it hears the others or not.
    let by = answers.iter().find(|(_, answer)| hears(answer, from));
    if let Some((by, _)) = by {
        let (leader, by) = (from.clone(), by.clone());
        return Some((Step::Rest, Why::LeaderHeard { leader, by }));
    }
    let gone = turn.obs.silence.as_ref().is_some_and(|it| it.gone) || death::is_proven(turn.obs);
    if answers.is_empty() && !gone {
        let leader = from.clone();
        return Some((Step::Rest, Why::HearingNobody { leader }));
    }
    let votes = |name: &MemberName| electorate.votes(name);
    let tied = |(peer, answer): &&(MemberName, PeerAnswer)| {
        votes(peer) && answer.tie != Tie::Unknown && answer.in_recovery
    };
    let able = answers.iter().filter(tied).count() + usize::from(votes(&turn.obs.me));
    let needed = electorate.quorum() as usize + 1;
    if able < needed {
        let leader = from.clone();
        let why = Why::CannotCutOff {
            leader,
            able,
            needed,
        };
        return Some((Step::Rest, why));
    }
    if !votes(&turn.obs.me) {
        return Some((Step::Rest, Why::NotSynchronous));
    }
    let leader_name = from.clone();
    if !cut || !turn.obs.postgres.cut.is_some_and(|cut| cut.done) {
        let step = match turn.obs.tried.cut_off {
            None => Step::CutOff { from: revision },
            Some(_) => Step::Rest,
        };
        return Some((
            step,
            Why::CuttingOff {
                leader: leader_name,
            },
        ));
    }
    let away = Tie::Cut(revision);
    Some(stand(turn, cluster, leader, (electorate, away), &answers))
}

fn look_again(turn: &mut Turn<'_>) {
    let died = turn.obs.death.as_ref().map(|death| death.at);
    let since = turn.obs.silence.as_ref().map(|it| it.since).or(died);
    let lasts = since.is_some_and(|since| turn.obs.now.since(since) > PATIENCE * 2);
    turn.wake_in(if lasts { LATER_MILLIS } else { SOON_MILLIS });
}

fn everybody_else(turn: &Turn<'_>, cluster: &Cluster, leader: &MemberName) -> Vec<Asked> {
    let others = cluster.members.values().filter(|it| it.name != *leader);
    others
        .filter_map(|member| turn.asked(member, true))
        .map(|asked| Asked {
            patience: ANSWER,
            ..asked
        })
        .collect()
}

/// It takes part, and the leader is there for it.
fn hears(answer: &PeerAnswer, leader: &MemberName) -> bool {
    answer.tie != Tie::Unknown && answer.suspects.as_ref() != Some(leader)
}

/// A synchronous standby is ready to take over at any time.
pub(super) fn prepare(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let takes_part = turn.memory.takeover.tie != Tie::Unknown && !turn.paused();
    let electorate = election::electorate(turn, cluster).filter(|_| takes_part)?;
    let votes = electorate.votes(&turn.obs.me) && !turn.obs.tags.never_leads();
    sync::prepare(turn, cluster).filter(|_| votes)
}

/// This member was cut off from the same leader with no more WAL than that one: whatever that one writes now is a continuation of what is
/// here, and no comparison is needed to follow it.
pub(super) fn is_continued_by(turn: &Turn<'_>, name: &MemberName) -> bool {
    let known = turn.memory.takeover.continued_by.as_ref();
    known.is_some_and(|(mine, names)| *mine == turn.my_lsn() && names.contains(name))
}

/// Cut off, with enough others that can be: does this member take over?
fn stand(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    leader: &Leader,
    (electorate, away): (Electorate<'_>, Tie),
    answers: &[(MemberName, PeerAnswer)],
) -> (Step, Why) {
    match turn.obs.tried.acquire {
        None => {}
        Some(Outcome::Unknown) => {
            turn.wake_in(100);
            return (Step::Rest, Why::RaceInDoubt);
        }
        Some(Outcome::Done | Outcome::Refused) => return (Step::Rest, Why::LostRace),
    }
    let mine = (turn.my_timeline(), turn.my_lsn());
    let continues = |(_, answer): &&(MemberName, PeerAnswer)| {
        let theirs = (answer.timeline, answer.lsn);
        answer.tie == away && theirs.0 == mine.0 && theirs.1 >= mine.1
    };
    let names = answers.iter().filter(continues);
    let names = names.map(|(name, _)| name.clone()).collect();
    turn.memory.takeover.continued_by = Some((mine.1, names));
    let mut known = 0;
    let mut first = None;
    for (peer, answer) in answers {
        // What a server replays that it had received before its start is not in its position.
        let counts = electorate.votes(peer) && answer.tie == away && !answer.replaying;
        if !counts || answer.lsn == Lsn::ZERO {
            continue;
        }
        let theirs = (answer.timeline, answer.lsn);
        let able = limitation(answer).is_none();
        if election::ahead(theirs, mine) {
            let (peer, lsn) = (peer.clone(), answer.lsn);
            first = able.then_some(Why::PeerAhead { peer, lsn }).or(first);
            continue;
        }
        known += 1;
        if able && first.is_none() && theirs == mine && is_preferred(turn, peer, answer) {
            first = Some(Why::PeerPreferred {
                peer: peer.clone(),
                theirs: answer.tags.leader_priority(),
                mine: turn.obs.tags.leader_priority(),
            });
        }
    }
    let needed = electorate.quorum();
    if known < needed {
        let votes = known;
        return (Step::Rest, Why::TooFewVotes { votes, needed });
    }
    if let Some(why) = unfit(turn, cluster, mine.0) {
        return (Step::Rest, why);
    }
    let now = turn.obs.now;
    let since = *turn.memory.takeover.gives_way.get_or_insert(now);
    if let Some(why) = first.filter(|_| now.since(since) < GOES_FIRST) {
        return (Step::Rest, why);
    }
    turn.memory.sync.elected_under = Some(cluster.sync.revision);
    turn.memory.takeover.taking_from = Some(leader.name.clone());
    let leader = leader.name.clone();
    (Step::TakeOver, Why::TakingOver { leader })
}

/// Of two with the same position one goes first, so that they do not race for nothing.
fn is_preferred(turn: &Turn<'_>, peer: &MemberName, answer: &PeerAnswer) -> bool {
    let order = |priority: i64, name: &MemberName| (std::cmp::Reverse(priority), name.clone());
    let theirs = order(answer.tags.leader_priority(), peer);
    theirs < order(turn.obs.tags.leader_priority(), &turn.obs.me)
}

/// What keeps this member from leading, as in every election; it waits for the end of the lease.
fn unfit(turn: &Turn<'_>, cluster: &Cluster, mine: Option<Timeline>) -> Option<Why> {
    let obs = turn.obs;
    if let Some(until) = turn.memory.retry.race.filter(|until| obs.now < *until) {
        return Some(Why::NoRaceUntil { until });
    }
    if obs.tags.never_leads() {
        return Some(Why::NoFailover);
    }
    if let Some(why) = histories::must_not_lead(turn, cluster) {
        return Some(why);
    }
    if let Some(because) = turn.memory.cannot_serve() {
        return Some(Why::CannotServe { because });
    }
    if obs.settings.watchdog_required && !obs.watchdog.usable {
        return Some(Why::WatchdogUnusable);
    }
    if let Some(promise) = failsafe::promise(turn) {
        let leader = promise.leader.clone();
        return Some(Why::BoundByFailsafe { leader });
    }
    let newest = cluster.timeline().filter(|newest| mine < Some(*newest));
    if let Some(cluster) = newest {
        return Some(Why::BehindTimeline { mine, cluster });
    }
    let lag = histories::lag(turn, cluster);
    (lag > obs.settings.maximum_lag_on_failover).then_some(Why::LagsBehind { bytes: lag })
}

/// A leader that lives takes back who has turned away from it: the same state again, under another revision.
pub(super) fn take_back(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let away = Tie::Cut(cluster.sync.revision?);
    let mut others = cluster.members.values().filter(|it| it.name != turn.obs.me);
    let owner = cluster.sync.leader.as_ref() == Some(&turn.obs.me);
    if !owner || turn.obs.tried.write.is_some() || !others.any(|member| member.tie == away) {
        return PASS;
    }
    turn.memory.tenure.sync_sent = Some(cluster.sync.revision);
    let again = SyncState {
        edition: cluster.sync.edition + 1,
        ..cluster.sync.clone()
    };
    Some((Step::Write(Write::Sync(again)), Why::TakingBack))
}
