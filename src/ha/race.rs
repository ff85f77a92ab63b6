//! Decides whether this member may take a free leader key (spec/ha.md §5.8, §6).
//!
//! Several members may find themselves fit at the same time, and the store lets one of them win. A rule that is too strict only delays the
//! election. One that is too lax can lose commits.

use std::time::Duration;

use crate::cluster::{Cluster, FailoverRequest, Initialize, Member, Tie};
use crate::types::{Lsn, MemberName, Moment};

use super::decision::{Asked, Step, Why};
use super::facts::peers::{Limitation, limitation};
use super::facts::{election, histories, upstream};
use super::observation::{Observation, Outcome, PeerAnswer, Position};
use super::turn::{Choice, PASS, Turn};
use super::{death, disk, failsafe, serving, standby, switchover};

/// How long the election waits for the last leader.
const PATIENCE_LAST_LEADER: Duration = Duration::from_millis(300);
/// Others are about to turn away from the last leader.
const SOON_MILLIS: u64 = 30;
/// A member that holds back looks again this soon, should no event come.
const LOOK_AGAIN_MILLIS: u64 = 1000;

/// A running primary tries once for a free key, as after a resume, an import of an existing server, or a key deleted by hand. It does not
/// try if it has just given the key up, or the store has refused its renewal.
pub(super) fn as_primary(turn: &Turn<'_>) -> Choice {
    let tried = &turn.obs.tried;
    let may_try = tried.acquire.is_none()
        && tried.renew != Some(Outcome::Refused)
        && tried.release.is_none()
        && !turn.memory.abdicating;
    may_try.then_some((Step::Acquire, Why::PrimaryTakesFreeKey))
}

/// A standby, and the key is free.
pub(super) fn as_standby(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    turn.wake_in(LOOK_AGAIN_MILLIS);
    let outcome = match turn.obs.tried.acquire {
        Some(outcome) => Some(lost(turn, outcome)),
        None if turn.obs.tried.release.is_some() || turn.obs.tried.hand_over.is_some() => {
            Some((Step::Rest, Why::KeyGone))
        }
        None => back_off(turn, cluster)
            .or_else(|| cut_off_last_leader(turn, cluster))
            .or_else(|| barred(turn, cluster))
            .or_else(|| take_if_named(turn, cluster))
            .or_else(|| unfit(turn, cluster)),
    };
    let previous = turn.my_lsn();
    let verdict = outcome.unwrap_or_else(|| elect(turn, cluster));
    turn.memory.previous_lsn = Some((turn.obs.now, previous));
    if verdict.0 == Step::Rest
        && let Some(choice) = standby::without_leader(turn, cluster)
    {
        return choice;
    }
    verdict
}

fn lost(turn: &mut Turn<'_>, outcome: Outcome) -> (Step, Why) {
    match outcome {
        Outcome::Done | Outcome::Refused => (Step::Rest, Why::LostRace),
        Outcome::Unknown => {
            turn.wake_in(100);
            (Step::Rest, Why::RaceInDoubt)
        }
    }
}

/// `primary_race_backoff`: while WAL still arrives, the primary may only have lost the store (spec/ha.md §5.8).
fn back_off(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let backoff = turn.obs.settings.primary_race_backoff;
    let named = cluster
        .failover
        .as_ref()
        .is_some_and(|request| request.candidate.is_some());
    let may_send = turn.dead.is_none() && turn.obs.settings.standby_cluster.is_none();
    if backoff.is_zero() || named || !may_send {
        return PASS;
    }
    let now = turn.obs.now;
    let since = *turn.memory.election.race_backoff.get_or_insert(now);
    let until = since + backoff;
    let (_, before) = turn.memory.previous_lsn?;
    let arriving = match &turn.obs.postgres.position {
        Some(Position::Standby { replication, .. }) => {
            *replication == Some(crate::types::ReplicationState::Streaming)
                && turn.my_lsn() > before
        }
        Some(Position::Primary { .. }) | None => false,
    };
    let fresh = now.until(until) > backoff.saturating_sub(turn.obs.settings.loop_wait);
    if now < until && (arriving || fresh) {
        turn.wake_by(until);
        return Some((Step::Rest, Why::RaceBackoff { until }));
    }
    PASS
}

/// Disconnects a synchronous standby that still streams from the last leader although the key is free. That leader's agent and init must
/// both be stuck, and the next leader might lack the commits that this standby would go on confirming.
fn cut_off_last_leader(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let electorate = election::electorate(turn, cluster)?;
    let (leader, revision) = (cluster.sync.leader.clone()?, cluster.sync.revision?);
    let confirms = electorate.votes(&turn.obs.me)
        && turn.memory.takeover.tie == Tie::Kept
        && upstream::is_streaming(turn);
    if !confirms || turn.obs.tried.cut_off.is_some() {
        return PASS;
    }
    let whom = voters(turn, cluster, switchover::in_force(turn, cluster));
    let Some(answers) = turn.answers(&whom) else {
        return Some((Step::AskPeers { whom }, Why::AskingPeers));
    };
    if primary_alive(&answers).is_some() {
        return PASS;
    }
    Some((Step::CutOff { from: revision }, Why::LeavingLast { leader }))
}

/// Keeps this member out of the race for reasons that not even a request naming it overrides.
fn barred(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    if let Some(until) = turn.memory.retry.race {
        if obs.now < until {
            turn.wake_by(until);
            return Some((Step::Rest, Why::NoRaceUntil { until }));
        }
        turn.memory.retry.race = None;
    }
    if obs.tags.never_leads() {
        return Some((Step::Rest, Why::NoFailover));
    }
    if let Some(why) = disk::keeps_from_leading(turn) {
        return Some((Step::Rest, why));
    }
    histories::must_not_lead(turn, cluster).map(|why| (Step::Rest, why))
}

/// Lets the candidate that a request names go for the key without the checks of [`unfit`]. The candidate of a switchover in a synchronous
/// cluster gets no such shortcut, because its leader may have died before it made sure of the candidate.
fn take_if_named(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let request = switchover::in_force(turn, cluster)?;
    let is_named = request.candidate.as_ref() == Some(&turn.obs.me);
    let needs_checks = request.leader.is_some() && election::electorate(turn, cluster).is_some();
    (is_named && !needs_checks).then(|| as_candidate(turn, cluster))
}

/// Keeps this member out of the race because of its own state: its place in the synchronous set, its watchdog, its lag or its timeline.
fn unfit(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let request = switchover::in_force(turn, cluster);
    let electorate = election::electorate(turn, cluster);
    if electorate.is_some_and(|electorate| !electorate.may_stand(&obs.me)) {
        return Some((Step::Rest, Why::NotSynchronous));
    }
    // Somebody brings existing servers under our care, and this is not the one to begin with (spec/ha.md §5.6). The primary of a
    // standby cluster is elsewhere: there any of them will do.
    if !turn.memory.belongs && obs.settings.standby_cluster.is_none() {
        return Some((Step::Rest, Why::StandbyBeforeItsPrimary));
    }
    if obs.settings.watchdog_required && !obs.watchdog.usable {
        return Some((Step::Rest, Why::WatchdogUnusable));
    }
    if request.is_none() {
        let lag = histories::lag(turn, cluster);
        if lag > obs.settings.maximum_lag_on_failover {
            return Some((Step::Rest, Why::LagsBehind { bytes: lag }));
        }
        if lag > 0
            && electorate.is_none()
            && let Some(choice) = await_members(turn, lag)
        {
            return Some(choice);
        }
    }
    behind_timeline(turn, cluster)
}

/// An agent that has seen no leader yet knows only those members that are in the store right now. After an outage that is nobody at first,
/// and whoever has what this member lacks may be about to appear.
fn await_members(turn: &mut Turn<'_>, lag: u64) -> Choice {
    if turn.memory.last_leader.is_some() {
        return PASS;
    }
    let now = turn.obs.now;
    let until =
        *turn.memory.election.members_awaited.get_or_insert(now) + turn.obs.settings.loop_wait;
    if now >= until {
        return PASS;
    }
    turn.wake_by(until);
    Some((Step::Rest, Why::AwaitingMembers { bytes: lag }))
}

/// What makes a standby leader is that it receives from the remote primary. A member of a paused standby cluster that does so is its leader,
/// as a running primary is that of another paused cluster: a store that has lost the cluster's keys gets them from the leader alone.
pub(super) fn as_standby_leader(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let remote = obs.settings.standby_cluster.as_ref()?;
    let is_foreign = match (&cluster.initialize, turn.system_id()) {
        (Initialize::Done(theirs), mine) => mine != Some(theirs),
        (Initialize::Absent | Initialize::InProgress | Initialize::Invalid(_), _) => false,
    };
    let receives = obs.postgres.follows.as_ref() == Some(remote);
    let has_tried = obs.tried.acquire.is_some() || obs.tried.release.is_some();
    if !receives || is_foreign || has_tried || obs.tags.never_leads() {
        return PASS;
    }
    let whom = voters(turn, cluster, None);
    let Some(answers) = turn.answers(&whom) else {
        return Some((Step::AskPeers { whom }, Why::AskingPeers));
    };
    if let Some(why) = primary_alive(&answers) {
        return Some((Step::Rest, why));
    }
    Some((Step::Acquire, Why::StandbyLeaderTakesFreeKey))
}

/// The key has gone from one member to another without a race here: what would have kept this member from winning one. Tools and runbooks for
/// Patroni, whose members race in every change of the leader, look for these lines. `before`: the cluster as it was seen last.
#[must_use]
pub fn passed_over(obs: &Observation, before: &Cluster) -> Option<Why> {
    let cluster = obs.cluster()?;
    let (old, new) = (
        &before.leader.as_ref()?.name,
        &cluster.leader.as_ref()?.name,
    );
    let is_named = |cluster: &Cluster| {
        let request = cluster.failover.as_ref();
        request.is_some_and(|request| request.candidate.as_ref() == Some(new))
    };
    if old == new || [old, new].contains(&&obs.me) || obs.settings.pause {
        return None;
    }
    let Some(position @ Position::Standby { .. }) = &obs.postgres.position else {
        return None;
    };
    if is_named(before) || is_named(cluster) {
        return None;
    }
    if obs.tags.never_leads() {
        return Some(Why::NoFailover);
    }
    let sync = &before.sync;
    let is_synchronous = sync.standbys.iter().any(|standby| standby.matches(&obs.me));
    if sync.leader.is_some() && !is_synchronous {
        return Some(Why::NotSynchronous);
    }
    // What the last leader had written when it gave the key away.
    let lsn = cluster.status.optime;
    let (peer, mine) = (new.clone(), obs.tags.leader_priority());
    if position.lsn() < lsn {
        return Some(Why::PeerAhead { peer, lsn });
    }
    let theirs = cluster.members.get(new)?.tags.leader_priority();
    (mine < theirs).then_some(Why::PeerPreferred { peer, theirs, mine })
}

/// The named candidate of a paused cluster. A planned change takes a synchronous standby that is up to date, as everywhere.
pub(super) fn as_named(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let planned =
        switchover::in_force(turn, cluster).is_some_and(|request| request.leader.is_some());
    match election::electorate(turn, cluster).filter(|_| planned) {
        None => as_candidate(turn, cluster),
        Some(electorate) if !electorate.may_stand(&turn.obs.me) => {
            (Step::Rest, Why::NotSynchronous)
        }
        Some(_) => elect(turn, cluster),
    }
}

/// The named candidate takes the key without asking, unless somebody may go on as the leader in failsafe mode without its word.
pub(super) fn as_candidate(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    if failsafe::must_ask(turn, cluster) {
        let whom = voters(turn, cluster, switchover::in_force(turn, cluster));
        let Some(answers) = turn.answers(&whom) else {
            return (Step::AskPeers { whom }, Why::AskingPeers);
        };
        if let Some(why) = primary_alive(&answers) {
            return (Step::Rest, why);
        }
        if let Some(choice) = failsafe::unheard(turn, cluster) {
            return choice;
        }
    }
    turn.memory.sync.elected_under = None;
    (Step::Acquire, Why::RacingAsCandidate)
}

fn behind_timeline(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    if !turn.obs.settings.check_timeline || turn.obs.settings.standby_cluster.is_some() {
        return PASS;
    }
    let newest = cluster.timeline()?;
    let mine = turn.my_timeline();
    (mine < Some(newest)).then_some((
        Step::Rest,
        Why::BehindTimeline {
            mine,
            cluster: newest,
        },
    ))
}

/// Asks the others and compares.
fn elect(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let request = switchover::in_force(turn, cluster);
    let whom = voters(turn, cluster, request);
    let Some(answers) = turn.answers(&whom) else {
        return (Step::AskPeers { whom }, Why::AskingPeers);
    };
    if let Some(request) = request
        && let Some(choice) = manual(turn, request, &answers)
    {
        return choice;
    }
    if let Some(choice) = serving::hold_back(turn, cluster) {
        return choice;
    }
    let sync = election::electorate(turn, cluster).is_some();
    if sync
        && answers
            .iter()
            .any(|(_, answer)| election::may_confirm(answer))
    {
        turn.wake_in(SOON_MILLIS);
    }
    match objection(turn, cluster, &answers) {
        Some(Objection { why, lasts: true }) => return (Step::Rest, why),
        Some(Objection { why, lasts: false }) if awaits_others(turn) => return (Step::Rest, why),
        Some(_) | None => {}
    }
    if let Some(choice) =
        failsafe::unheard(turn, cluster).or_else(|| failsafe::newcomer_waits(turn, cluster))
    {
        return choice;
    }
    if let Some(choice) = await_positions(turn, cluster, &answers) {
        return choice;
    }
    turn.memory.sync.elected_under = Some(cluster.sync.revision);
    (Step::Acquire, Why::Racing)
}

/// What speaks against this member.
struct Objection {
    why: Why,
    /// For as long as the answers are these. Else the election waits for the other one, for one lease at most: it may never take the
    /// key (it does not reach the store, failsafe mode leaves it out, or what it ails from prevents it).
    lasts: bool,
}

fn awaits_others(turn: &mut Turn<'_>) -> bool {
    let now = turn.obs.now;
    let until = *turn.memory.election.preferred_awaited.get_or_insert(now) + turn.obs.settings.ttl;
    if now < until {
        turn.wake_by(until);
    }
    now < until
}

/// Members that answer and cannot say yet how much they have: the election waits for them, for one lease at most. In the synchronous
/// modes they do not vote meanwhile (`facts::election`), which needs no bound.
fn await_positions(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Choice {
    if election::electorate(turn, cluster).is_some() || wrote_the_newest(turn, cluster) {
        return PASS;
    }
    let now = turn.obs.now;
    let until = turn.memory.election.positions_awaited.unwrap_or(now) + turn.obs.settings.ttl;
    let why = replaying(answers, until).or_else(|| returning(turn, cluster, until))?;
    turn.memory.election.positions_awaited.get_or_insert(now);
    if now >= until {
        return PASS;
    }
    turn.wake_by(until);
    Some((Step::Rest, why))
}

/// A peer that still replays what it had received before its start has more than it says.
fn replaying(answers: &[(MemberName, PeerAnswer)], until: Moment) -> Option<Why> {
    let (peer, _) = answers
        .iter()
        .find(|(_, answer)| answer.replaying && limitation(answer).is_none())?;
    let peer = peer.clone();
    Some(Why::PeerReplaying { peer, until })
}

/// This member has never seen the newest timeline, and a peer whose PostgreSQL is about to run may hold what was acknowledged on it: the
/// last leader, say, that stepped down when the store fell silent for all. Were the key taken now, both would open a timeline of the
/// same number besides, which pg_rewind cannot tell apart.
fn returning(turn: &Turn<'_>, cluster: &Cluster, until: Moment) -> Option<Why> {
    let behind = turn.my_timeline() < cluster.timeline();
    if !behind || turn.obs.settings.standby_cluster.is_some() {
        return None;
    }
    let peers = turn.obs.peers.as_deref().unwrap_or_default();
    let peer = peers.iter().find(|peer| peer.is_returning())?.name.clone();
    Some(Why::PeerReturning { peer, until })
}

/// The members to ask in an election: those in the store, and those that were there under the last leader. Most members that never lead
/// are left out.
pub(super) fn voters(
    turn: &Turn<'_>,
    cluster: &Cluster,
    request: Option<&FailoverRequest>,
) -> Vec<Asked> {
    let mut voters: Vec<Asked> = Vec::new();
    let electorate = election::electorate(turn, cluster);
    let is_dead = |member: &Member| turn.dead.as_ref() == Some(&member.name);
    let absent = turn
        .memory
        .last_led
        .values()
        .filter(|member| !cluster.members.contains_key(&member.name));
    for (member, alive) in cluster
        .members
        .values()
        .map(|member| (member, true))
        .chain(absent.map(|member| (member, false)))
        .filter(|(member, _)| !is_dead(member))
    {
        let led = turn.memory.last_leader.as_ref() == Some(&member.name);
        let candidate =
            request.is_some_and(|request| request.candidate.as_ref() == Some(&member.name));
        // One that never leads does not vote either, unless it holds what was acknowledged; but the last leader is asked whether it is
        // still a primary.
        let votes = electorate.is_some_and(|electorate| electorate.includes(&member.name));
        if !member.tags.never_leads() || led || candidate || votes {
            let asked = turn.asked(member, alive);
            voters.extend(asked.map(|asked| Asked {
                // Its leader key is gone, so it is most likely dead or frozen, although its member key may live a moment longer.
                patience: if led {
                    asked.patience.min(PATIENCE_LAST_LEADER)
                } else {
                    asked.patience
                },
                ..asked
            }));
        }
    }
    let more = failsafe::more_voters(turn, cluster, &voters);
    voters.extend(more);
    if let Some(dead) = &turn.dead {
        voters.retain(|asked| asked.name != *dead);
        for asked in &mut voters {
            asked.patience = asked.patience.min(death::ANSWER);
        }
    }
    voters
}

/// A switchover or failover that has lost its leader (spec/ha.md §6.5).
fn manual(
    turn: &mut Turn<'_>,
    request: &FailoverRequest,
    answers: &[(MemberName, PeerAnswer)],
) -> Choice {
    let now = turn.obs.now;
    let able = |answer: &PeerAnswer| answer.in_recovery && limitation(answer).is_none();
    // What is wrong with the member that a failover names, its operator knows.
    let accepted = |answer: &PeerAnswer| {
        let ails = limitation(answer) == Some(Limitation::CannotServe);
        able(answer) || (answer.in_recovery && ails && request.leader.is_none())
    };
    if let Some(candidate) = &request.candidate {
        let healthy = answers
            .iter()
            .any(|(name, answer)| name == candidate && accepted(answer));
        // A candidate that everyone sees but that does not see the store must not keep the cluster without a leader for ever.
        let until = *turn
            .memory
            .election
            .yield_until
            .get_or_insert(now + turn.obs.settings.ttl);
        if healthy && now < until {
            turn.wake_by(until);
            return Some((
                Step::Rest,
                Why::LeavingToCandidate {
                    candidate: candidate.clone(),
                },
            ));
        }
    }
    if request.leader.as_ref() == Some(&turn.obs.me) {
        let broken = request.candidate.as_ref();
        let others = answers
            .iter()
            .any(|(name, answer)| Some(name) != broken && able(answer));
        let until = *turn
            .memory
            .election
            .yield_until
            .get_or_insert(now + turn.obs.settings.ttl);
        if others && now < until {
            turn.wake_by(until);
            return Some((Step::Rest, Why::FormerLeaderHoldsBack));
        }
    }
    PASS
}

pub(super) fn primary_alive(answers: &[(MemberName, PeerAnswer)]) -> Option<Why> {
    let (peer, _) = answers.iter().find(|(_, answer)| !answer.in_recovery)?;
    Some(Why::PrimaryAlive { peer: peer.clone() })
}

/// The first answer that speaks against this member, a mere preference last (spec/ha.md §6.3). Members that could not serve do not speak
/// against those that could, only against each other.
fn objection(
    turn: &Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Option<Objection> {
    let lasting = |why| Objection { why, lasts: true };
    let (mine, my_priority) = (turn.my_lsn(), turn.obs.tags.leader_priority());
    if let Some(why) = primary_alive(answers) {
        return Some(lasting(why));
    }
    if let Some(electorate) = election::electorate(turn, cluster) {
        let why = electorate.objection(turn, answers, |answer| {
            election::ahead((answer.timeline, answer.lsn), (turn.my_timeline(), mine))
        });
        return why.map(|why| Objection {
            lasts: !matches!(why, Why::PeerPreferred { .. }),
            why,
        });
    }
    let ailing = turn.memory.cannot_serve().is_some();
    let mut preference = None;
    for (peer, answer) in answers {
        // What was acknowledged on a timeline that this member has never seen is worth waiting for.
        let newer = answer.timeline > turn.my_timeline()
            && turn.my_timeline().is_some()
            && turn.obs.settings.standby_cluster.is_none();
        let able = match limitation(answer) {
            None => !failsafe::leaves_out(turn, cluster, peer),
            Some(Limitation::CannotServe) if ailing || newer => false,
            Some(Limitation::NoFailover | Limitation::Watchdog | Limitation::CannotServe) => {
                continue;
            }
        };
        // A timeline that the store does not know was opened by a leader who lost the store before it could tell.
        let untold = answer.timeline > turn.my_timeline();
        if (untold || !wrote_the_newest(turn, cluster))
            && election::ahead((answer.timeline, answer.lsn), (turn.my_timeline(), mine))
        {
            let (peer, lsn) = (peer.clone(), answer.lsn);
            let why = Why::PeerAhead { peer, lsn };
            if able {
                return Some(lasting(why));
            }
            preference = Some(why);
            continue;
        }
        let former = turn.memory.last_leader.as_ref() == Some(peer);
        if able
            && answer.lsn > Lsn::ZERO
            && answer.lsn == mine
            && my_priority < answer.tags.leader_priority()
            && !former
        {
            preference = Some(Why::PeerPreferred {
                peer: peer.clone(),
                theirs: answer.tags.leader_priority(),
                mine: my_priority,
            });
        }
    }
    preference.map(|why| Objection { why, lasts: false })
}

/// This member opened the newest timeline of the cluster and is on it: what others have beyond its end is not of the cluster's
/// history (a standby never receives what its primary has not flushed). Without this a diverged member could block everybody. Not in a
/// standby cluster: there the newest is the remote primary's. Nor with data from a backup, which lacks what was written here since.
fn wrote_the_newest(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let has_all = !turn.memory.history.restored && turn.my_lsn() >= cluster.status.optime;
    if turn.obs.settings.standby_cluster.is_some() || !has_all {
        return false;
    }
    let Some(mine) = turn.my_timeline() else {
        return false;
    };
    cluster.timeline() == Some(mine) && histories::opener_of(cluster, mine) == Some(&turn.obs.me)
}
