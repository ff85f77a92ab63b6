//! Replacing a leader that is dead or does not serve before its lease ends, in the synchronous modes (see docs/development/fast-failover.md).
//!
//! The synchronous state names the voters and the quorum q. Once q + 1 voters have stopped receiving the leader's WAL until the revision of `sync`
//! changes, the leader can acknowledge no more commits. The one among them with the most WAL then has every commit that the leader ever
//! acknowledged. It takes the leader key by compare-and-set, writes `sync` with its own name by compare-and-set on that revision, and is promoted.
//! Safety does not depend on clocks, the lease or any message from the leader. Those only decide when a take-over is tried.

use std::time::Duration;

use crate::cluster::{Cluster, Leader, Member, SyncState, WalLink};
use crate::ha::decision::{Job, PeerTarget, Step, Why, Write};
use crate::ha::eligibility::{Eligibility, Route};
use crate::ha::facts::election::{self, Electorate};
use crate::ha::facts::peers::Backlog;
use crate::ha::facts::{sites, upstream};
use crate::ha::observation::{
    Directory, JobView, Observation, Outcome, PeerAnswer, Process, ReceiveStop, Synchronous,
};
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn, Vacancy};
use crate::ha::writing::death;
use crate::types::{Lsn, MemberName, PgVersion, Role};

use super::best_copy;

/// The timeout for a member's answer. Members that take longer are not counted.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How soon to check again while the other standbys are about to notice the silence too, or to stop receiving.
const FAST_POLL_MILLIS: u64 = 20;
/// Once the leader has been silent for this long, a quick take-over is unlikely and the checks slow down.
const QUICK_TAKEOVER_WINDOW: Duration = Duration::from_secs(4);
const SLOW_POLL_MILLIS: u64 = 500;
/// How long a better candidate is given to take the key.
const BETTER_CANDIDATE_TIMEOUT: Duration = Duration::from_millis(500);
/// Each early failover for silence or a stall doubles the time for which a leader may be silent, until there has been none for this long. Otherwise
/// machines that stall now and then would cause one failover after another.
const FAILOVER_MEMORY: Duration = Duration::from_secs(60);

/// Whether this member takes part in early take-overs.
fn applies(obs: &Observation) -> bool {
    let settings = &obs.settings;
    // Before PostgreSQL 13, a running server cannot change its upstream.
    let reloads = |version: PgVersion| version.at_least(13);
    settings.fast_failover_timeout.is_some()
        && settings.synchronous != Synchronous::Off
        && settings.standby_cluster.is_none()
        && obs.postgres.version.is_some_and(reloads)
}

/// The leader that this standby monitors, if that leader can be replaced before its lease ends.
pub(in crate::ha) fn watched(obs: &Observation) -> Option<&Member> {
    let cluster = obs.last_known().filter(|_| applies(obs))?;
    let leader = cluster.leader_member()?;
    // Only a leader that takes part readmits the members that have stopped receiving from it.
    let takes_part = leader.wal_link != WalLink::Unknown;
    let owns_the_state = cluster.sync.leader.as_ref() == Some(&leader.name);
    let idle = obs.lease.is_none() && !obs.settings.pause;
    // A member without data has no vote, and its probes would keep a slow leader from serving its clone.
    let has_data = !matches!(obs.postgres.directory, Directory::Empty);
    (idle && has_data && leader.name != obs.me && takes_part && owns_the_state).then_some(leader)
}

/// How long this leader's commits may stand still before its heartbeats say so. Returns `None` unless a standby could take over without a loss.
pub(in crate::ha) fn stall_limit(obs: &Observation) -> Option<Duration> {
    let limit = obs.settings.stall_failover_timeout?;
    let cluster = obs
        .last_known()
        .filter(|_| applies(obs) && obs.settings.synchronous_commit)?;
    // A restart after a crash is the only job that is not planned.
    let is_planned = matches!(&obs.job, JobView::Running { job, .. } if !matches!(job, Job::StartPrimary { .. }));
    let is_primary = obs.lease.is_some()
        && !obs.postgres.standby_configured
        && cluster.sync.leader.as_ref() == Some(&obs.me);
    let voters = (cluster.sync.standbys.iter()).filter_map(|name| cluster.members.get(name));
    let mut voters = voters.filter(|it| it.wal_link != WalLink::Unknown);
    let has_successor = voters.clone().count() > cluster.sync.quorum as usize
        && voters.any(|it| Eligibility::of_document(it).is_clear(Route::TakeOver));
    (is_primary && has_successor && !is_planned && !obs.settings.pause).then_some(limit)
}

/// Keeps a leader that does not serve from changing `sync`. It would take the standbys that stop receiving for lost, and go on without them.
pub(in crate::ha) fn make_way(turn: &Turn<'_>) -> Choice {
    let failure = turn.obs.failure_reports.own?.failure;
    Some((Step::Rest, Why::MakingWay { failure }))
}

/// Updates the state of the WAL link and the suspected leader that this member reports to others.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    turn.memory.election.takeover.wal_link = match turn.obs.postgres.receive_stop {
        Some(receive_stop) if receive_stop.done => WalLink::Stopped(receive_stop.from),
        Some(_) | None if applies(turn.obs) => WalLink::Kept,
        Some(_) | None => WalLink::Unknown,
    };
    turn.memory.election.takeover.suspects = suspected(turn);
    let (obs, memory) = (turn.obs, &mut turn.memory.election.takeover);
    let is_readable = !matches!(obs.postgres.directory, Directory::Inaccessible(_));
    memory.seen_without_marker |= is_readable && obs.postgres.receive_stop.is_none();
    // A request is assumed to be in flight for at most one `ttl`.
    memory.acquire_in_doubt = match obs.tried.acquire {
        Some(Outcome::Unknown) => Some(obs.now + obs.settings.ttl),
        Some(Outcome::Done) => None,
        Some(Outcome::Refused) | None => memory.acquire_in_doubt.filter(|until| obs.now < *until),
    };
}

/// Whether a take-over by this member may still reach the store. The key would then look as if it had been handed over, and only the receive stop marker
/// shows that the votes for it are out of date.
fn is_acquire_in_flight(turn: &Turn<'_>) -> bool {
    let (obs, memory) = (turn.obs, &turn.memory.election.takeover);
    let inherited = !memory.seen_without_marker
        && obs.postgres.standby_configured
        && obs.now.since(obs.agent_since) < obs.settings.ttl;
    let unanswered = memory.acquire_in_doubt.is_some();
    !turn.leads && turn.vacancy.is_none() && (inherited || unanswered)
}

/// Returns the leader if it is known to be dead, does not serve, or has been silent for too long.
fn suspected(turn: &mut Turn<'_>) -> Option<MemberName> {
    let (obs, now) = (turn.obs, turn.obs.now);
    let leader = &watched(obs)?.name;
    let growth = 2_u32.saturating_pow(recent_failovers(turn));
    let silence = obs.silence.as_ref().filter(|it| it.of == *leader);
    // When the leader's processes exit, all their connections close, including the one to the WAL receiver.
    if death::is_proven(obs) || silence.is_some_and(|it| it.gone) && !upstream::is_streaming(turn) {
        turn.memory.election.takeover.exited = Some(leader.clone());
        return Some(leader.clone());
    }
    if silence.is_none() {
        turn.memory
            .election
            .takeover
            .exited
            .take_if(|it| it == leader);
    }
    if fails_to_serve(turn, leader, growth) {
        return Some(leader.clone());
    }

    let heard = obs.postgres.received_at.max(Some(silence?.since))?;
    let timeout = obs.settings.fast_failover_timeout?.saturating_mul(growth);
    // A probe of the leader's PostgreSQL takes two round trips.
    let until = heard + obs.at_distance(timeout.min(obs.settings.ttl), 2);
    if now < until {
        turn.wake_by(until);
        return None;
    }
    Some(leader.clone())
}

fn fails_to_serve(turn: &mut Turn<'_>, leader: &MemberName, growth: u32) -> bool {
    let obs = turn.obs;
    let Some((failure_report, limit)) = obs
        .failure_report_on(leader)
        .zip(obs.settings.stall_failover_timeout)
    else {
        return false;
    };
    // The leader has waited for the limit once.
    let due = failure_report.since
        + limit
            .saturating_mul(growth - 1)
            .min(obs.settings.ttl.saturating_sub(limit));
    let arrived = obs
        .postgres
        .received_at
        .filter(|_| failure_report.failure.stops_wal());
    let due = arrived.map_or(due, |at| due.max(at + limit));
    if obs.now < due {
        turn.wake_by(due);
    }
    obs.now >= due
}

fn recent_failovers(turn: &Turn<'_>) -> u32 {
    let recent = turn
        .memory
        .election
        .takeover
        .failovers
        .filter(|(_, at)| turn.obs.now.since(*at) < FAILOVER_MEMORY);
    recent.map_or(0, |(count, _)| count)
}

/// Records a change of leader, and how long a new leader must keep the key because its predecessor's lease may still run.
pub(super) fn remember(turn: &mut Turn<'_>, cluster: &Cluster) {
    let now = turn.obs.now;
    if let (Some(before), Some(leader)) = (turn.memory.facts.last_leader(), turn.leader(cluster))
        && *before != leader.name
        && turn.obs.postgres.receive_stop.is_some()
        && turn.memory.election.takeover.exited.as_ref() != Some(before)
    {
        turn.memory.election.takeover.failovers = Some((recent_failovers(turn) + 1, now));
    }
    if !turn.leads {
        turn.memory.election.takeover.previous_lease = None;
        return;
    }
    let taken = turn.memory.election.takeover.taking_from.take();
    if turn.just_acquired()
        && turn.memory.election.takeover.previous_lease.is_none()
        && let Some(from) = taken.or_else(|| replaced_leader(turn, cluster))
    {
        // The old leader's last renewal was before this member took the key.
        turn.memory.election.takeover.previous_lease = Some((from, now + turn.obs.settings.ttl));
    }
    // The wait also ends when the old leader itself reports that it is not a primary.
    let is_over = |(name, until): &mut (MemberName, _)| {
        let role = cluster.members.get(name).and_then(|member| member.role);
        now >= *until || matches!(role, Some(Role::Replica | Role::Demoted))
    };
    turn.memory
        .election
        .takeover
        .previous_lease
        .take_if(is_over);
}

/// The leader from which this member had stopped receiving when it got the key. A restarted agent has no other record of the take-over.
fn replaced_leader(turn: &Turn<'_>, cluster: &Cluster) -> Option<MemberName> {
    turn.obs.postgres.receive_stop?;
    let owner = cluster.sync.leader.as_ref();
    owner.filter(|owner| **owner != turn.obs.me).cloned()
}

/// Delays the release of a key that was taken from a leader until that leader's lease has ended. Members that race for a free key rely on the lease
/// being over.
pub(in crate::ha) fn keep_key(turn: &mut Turn<'_>, (step, why): (Step, Why)) -> (Step, Why) {
    let Step::Release { .. } = step else {
        return (step, why);
    };
    let Some((_, until)) = turn.memory.election.takeover.previous_lease else {
        return (step, why);
    };
    let down = matches!(turn.obs.postgres.process, Process::Down { .. });
    if turn.obs.stopping && down && !turn.is_job_running() {
        return (Step::Exit { failure: false }, why);
    }
    turn.wake_by(until);
    (Step::Rest, Why::AwaitingPreviousLease { until })
}

/// Ends the receive stop once the revision of `sync` has changed, because every candidate that counted on the old revision must then fail. A new leader
/// keeps the marker for as long as it must keep the key, so that a restarted agent knows about that too.
pub(in crate::ha) fn end(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let is_writable = turn.obs.tried.stop_receiving != Some(Outcome::Refused);
    let receive_stop = turn.obs.postgres.receive_stop.filter(|_| is_writable)?;
    // A new leader has yet to be promoted under that revision, or its promotion has failed.
    let elected = turn.leads && cluster.sync.leader.as_ref() != Some(&turn.obs.me);
    let awaits_previous_lease = turn.memory.election.takeover.previous_lease.is_some();
    if in_force(cluster, receive_stop)
        || elected
        || awaits_previous_lease
        || is_acquire_in_flight(turn)
    {
        return PASS;
    }
    turn.memory.history.forget_upstream();
    Some((Step::ResumeReceiving, Why::ResumingReceiving))
}

fn in_force(cluster: &Cluster, receive_stop: ReceiveStop) -> bool {
    cluster.sync.revision == Some(receive_stop.from)
}

/// Whether this member has stopped receiving, and so must not take WAL from any server.
pub(in crate::ha) fn has_stopped_receiving(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let receive_stop = turn.obs.postgres.receive_stop;
    receive_stop.is_some_and(|receive_stop| in_force(cluster, receive_stop))
}

/// Takes the next step of an early take-over on a running standby whose leader is suspected.
pub(in crate::ha) fn try_take_over(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    leader: &Leader,
) -> Choice {
    let (step, why) = next_step(turn, cluster, leader)?;
    Some(match (why, turn.obs.failure_report_on(&leader.name)) {
        // These reasons speak of a silent leader.
        (
            Why::SuspectingLeader { leader }
            | Why::LeaderHeard { leader, .. }
            | Why::CannotStopReceiving { leader, .. }
            | Why::AwaitingFitStandby { leader }
            | Why::StoppingReceiving { leader },
            Some(failure_report),
        ) => {
            let failure = failure_report.failure;
            (step, Why::LeaderFails { leader, failure })
        }
        (why, _) => (step, why),
    })
}

fn next_step(turn: &mut Turn<'_>, cluster: &Cluster, leader: &Leader) -> Choice {
    let from = &leader.name;
    if turn.memory.election.takeover.suspects.as_ref() != Some(from)
        || election::request_in_force(turn, cluster).is_some()
    {
        turn.memory.election.takeover.yielding_since = None;
        return PASS;
    }
    let electorate = election::electorate(turn, cluster)?;
    let revision = cluster.sync.revision?;
    let receive_stop = has_stopped_receiving(turn, cluster);
    // A new marker would replace the one that is kept for a take-over in flight.
    if !receive_stop && turn.obs.postgres.receive_stop.is_some() {
        return PASS;
    }
    schedule_recheck(turn);
    let targets = peers_except_leader(turn, cluster, from);
    let Some(answers) = turn.answers(&targets) else {
        let leader = from.clone();
        return Some((Step::AskPeers { targets }, Why::SuspectingLeader { leader }));
    };
    // A member with a bad network link must not depose a healthy leader, whether or not it can reach the other members.
    let by = answers.iter().find(|(_, answer)| hears(answer, from));
    if let Some((by, _)) = by {
        let (leader, by) = (from.clone(), by.clone());
        return Some((Step::Rest, Why::LeaderHeard { leader, by }));
    }
    let gone = turn.obs.silence.as_ref().is_some_and(|it| it.gone) || death::is_proven(turn.obs);
    if answers.is_empty() && !gone && turn.obs.failure_report_on(from).is_none() {
        let leader = from.clone();
        return Some((Step::Rest, Why::HearingNobody { leader }));
    }
    let votes = |name: &MemberName| electorate.votes(name);
    let can_stop_receiving = |(peer, answer): &&(MemberName, PeerAnswer)| {
        votes(peer) && answer.wal_link != WalLink::Unknown && answer.in_recovery
    };
    let able = answers.iter().filter(can_stop_receiving).count() + usize::from(votes(&turn.obs.me));
    let needed = electorate.quorum() as usize + 1;
    if able < needed {
        let leader = from.clone();
        let why = Why::CannotStopReceiving {
            leader,
            able,
            needed,
        };
        return Some((Step::Rest, why));
    }
    if !votes(&turn.obs.me) {
        return Some((Step::Rest, Why::NotSynchronous));
    }
    // Only a member knows all reasons against itself, so one that is fit goes first.
    let away = WalLink::Stopped(revision);
    if !receive_stop
        && !turn.eligibility.is_clear(Route::TakeOver)
        && answers.iter().all(|(_, it)| it.wal_link != away)
    {
        let leader = from.clone();
        return Some((Step::Rest, Why::AwaitingFitStandby { leader }));
    }
    let leader_name = from.clone();
    if !receive_stop
        || !turn
            .obs
            .postgres
            .receive_stop
            .is_some_and(|receive_stop| receive_stop.done)
    {
        let step = match turn.obs.tried.stop_receiving {
            None => Step::StopReceiving { from: revision },
            Some(_) => Step::Rest,
        };
        return Some((
            step,
            Why::StoppingReceiving {
                leader: leader_name,
            },
        ));
    }
    Some(decide_takeover(
        turn,
        cluster,
        leader,
        (electorate, away),
        &answers,
    ))
}

fn schedule_recheck(turn: &mut Turn<'_>) {
    let died = turn.obs.death.as_ref().map(|death| death.at);
    let fails_since = turn
        .obs
        .failure_reports
        .leader
        .as_ref()
        .map(|(_, it)| it.since);
    let since = turn
        .obs
        .silence
        .as_ref()
        .map(|it| it.since)
        .or(died)
        .or(fails_since);
    let lasts = since.is_some_and(|since| turn.obs.now.since(since) > QUICK_TAKEOVER_WINDOW);
    turn.wake_in(if lasts {
        SLOW_POLL_MILLIS
    } else {
        FAST_POLL_MILLIS
    });
}

fn peers_except_leader(turn: &Turn<'_>, cluster: &Cluster, leader: &MemberName) -> Vec<PeerTarget> {
    let others = cluster.members.values().filter(|it| it.name != *leader);
    others
        .filter_map(|member| turn.asked(member, true))
        .map(|asked| PeerTarget {
            time_limit: RESPONSE_TIMEOUT,
            ..asked
        })
        .collect()
}

/// Whether the peer takes part in early take-overs and does not suspect `leader`.
fn hears(answer: &PeerAnswer, leader: &MemberName) -> bool {
    answer.wal_link != WalLink::Unknown && answer.suspects.as_ref() != Some(leader)
}

/// Keeps a synchronous standby ready to take over at any time.
pub(in crate::ha) fn prepare(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let takes_part = turn.memory.election.takeover.wal_link != WalLink::Unknown && !turn.paused();
    let electorate = election::electorate(turn, cluster).filter(|_| takes_part)?;
    let votes = electorate.votes(&turn.obs.me) && !turn.obs.tags.never_leads();
    sync::prepare(turn, cluster).filter(|_| votes)
}

/// Decides whether this member takes over, once it has stopped receiving and enough other voters can.
fn decide_takeover(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    leader: &Leader,
    (electorate, away): (Electorate<'_>, WalLink),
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
        answer.wal_link == away && theirs.0 == mine.0 && theirs.1 >= mine.1
    };
    let names = answers.iter().filter(continues);
    let names = names.map(|(name, _)| name.clone()).collect();
    turn.memory.history.note_continued(mine.1, names);
    let mut known = 0;
    let mut first = None;
    for (peer, answer) in answers {
        // The position of a server that is still replaying WAL from before its start does not include all of that WAL.
        let counts = electorate.votes(peer) && answer.wal_link == away && !answer.replaying;
        if !counts || answer.lsn == Lsn::ZERO {
            continue;
        }
        let theirs = (answer.timeline, answer.lsn);
        let able = Eligibility::of_answer(answer).is_clear(Route::TakeOver);
        if able
            && theirs == mine
            && let Some(why) = turn.eligibility.goes_last(Route::TakeOver)
        {
            return (Step::Rest, why);
        }
        if election::ahead(theirs, mine) {
            let (peer, lsn) = (peer.clone(), answer.lsn);
            first = able.then_some(Why::PeerAhead { peer, lsn }).or(first);
            continue;
        }
        known += 1;
        if able && first.is_none() && theirs == mine && is_preferred(turn, cluster, peer, answer) {
            first = sites::preference(turn, cluster, peer, &answer.tags).or_else(|| {
                let (theirs, mine) = (
                    answer.tags.leader_priority(),
                    turn.obs.tags.leader_priority(),
                );
                let peer = peer.clone();
                Some(
                    match Backlog::of(answer).compare(Backlog::mine(turn)).is_lt() {
                        true => Why::PeerReadier { peer },
                        false => Why::PeerPreferred { peer, theirs, mine },
                    },
                )
            });
        }
    }
    let needed = electorate.quorum();
    if known < needed {
        let (votes, absent) = (known, Vec::new());
        return (
            Step::Rest,
            Why::TooFewVotes {
                votes,
                needed,
                absent,
            },
        );
    }
    if let Some(why) = turn.eligibility.bar(Route::TakeOver) {
        return (Step::Rest, why);
    }
    if let Some(choice) = best_copy::before_election(turn, cluster) {
        return choice;
    }
    let now = turn.obs.now;
    let since = *turn
        .memory
        .election
        .takeover
        .yielding_since
        .get_or_insert(now);
    let timeout = turn
        .obs
        .at_distance(BETTER_CANDIDATE_TIMEOUT, election::ROUND_TRIPS);
    if let Some(why) = first.filter(|_| now.since(since) < timeout) {
        return (Step::Rest, why);
    }
    turn.memory.election.takeover.taking_from = Some(leader.name.clone());
    Vacancy::StandbysStopped(leader.name.clone()).fill(turn, cluster, Route::TakeOver)
}

/// Whether `peer` goes first when both have the same position. A fixed order avoids a needless race.
fn is_preferred(
    turn: &Turn<'_>,
    cluster: &Cluster,
    peer: &MemberName,
    answer: &PeerAnswer,
) -> bool {
    sites::my_rank(turn, cluster)
        .cmp(&sites::rank(turn, cluster, peer, &answer.tags))
        .then(Backlog::of(answer).compare(Backlog::mine(turn)))
        .then(peer.cmp(&turn.obs.me))
        .is_lt()
}

/// Lets a live leader readmit the members that have stopped receiving, by writing the same synchronous state under a new revision.
pub(in crate::ha) fn readmit_standbys(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let away = WalLink::Stopped(cluster.sync.revision?);
    let mut others = cluster.members.values().filter(|it| it.name != turn.obs.me);
    let owner = cluster.sync.leader.as_ref() == Some(&turn.obs.me);
    if !owner || turn.obs.tried.write.is_some() || !others.any(|member| member.wal_link == away) {
        return PASS;
    }
    turn.memory.sync.note_sent(cluster.sync.revision);
    let again = SyncState {
        generation: cluster.sync.generation + 1,
        ..cluster.sync.clone()
    };
    Some((Step::Write(Write::Sync(again)), Why::ReadmittingStandbys))
}
