//! Planned changes of the leader: a request in the `failover` document, the stop, and giving the key to a member that is up to date
//! (spec/ha.md §9, §6.6, §7.3, §23.4).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::{Cluster, FailoverRequest, Schedule};
use crate::ha::decision::{Job, PeerTarget, Step, StopMode, StopPurpose, Why, Write};
use crate::ha::facts::peers::{Backlog, CAUGHT_UP_BYTES};
use crate::ha::facts::{election, sites, upstream};
use crate::ha::observation::{JobView, Outcome, PeerAnswer, Position, ShutdownEnd, Upstream};
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::{Lsn, MemberName};

use super::memory::{AwaitedCopies, AwaitedReplay};
use super::slot_copies::{self, Verdict};

/// How long the old leader waits after its stop for a member to be up to date. Then it starts again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces [`CATCH_UP_TIMEOUT`] while a candidate does not answer. On a busy machine the candidate may be up to date but slow to report it.
const SILENT_CANDIDATE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the old leader asks the candidates for their positions while it waits.
const POSITION_POLL_MILLIS: u64 = 50;
/// How long a running leader waits for its candidate to connect before it stops.
const CANDIDATE_CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
/// How often the leader checks whether its candidate has connected and caught up.
const CONNECTION_POLL_MILLIS: u64 = 100;
/// How long a running leader waits for a candidate whose replay does not gain on it.
const NO_GAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stopped leader waits for a better candidate that is still receiving WAL.
const PREFERRED_CANDIDATE_TIMEOUT: Duration = Duration::from_millis(500);

/// Handles a switchover or failover request on the leader (spec/ha.md §9.3).
pub(in crate::ha) fn on_request(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let request = cluster.failover.as_ref()?;
    if turn.writes_fail() {
        return PASS;
    }
    if turn.paused() && !matches!(turn.obs.postgres.position, Some(Position::Primary { .. })) {
        return PASS;
    }
    match schedule(turn, request) {
        Due::Now => {}
        Due::Later => return PASS,
        Due::Never(because) => return refuse(because),
    }
    let me = &turn.obs.me;
    if turn.just_acquired() {
        return Some((Step::Write(Write::ClearFailover), Why::RequestDone));
    }
    if request.leader.as_ref().is_some_and(|leader| leader != me) {
        return refuse("the leader in the request is not the leader");
    }
    if request.candidate.as_ref() == Some(me) {
        return refuse("the candidate is already the leader");
    }
    if request.candidate.is_none() && turn.paused() {
        return refuse("a switchover needs a candidate while the cluster is paused");
    }
    if turn.obs.failsafe.bound_until.is_some() {
        return PASS;
    }
    let targets = sites::requested(turn, cluster, Some(request));
    let mut able = match turn.able_to_lead(cluster, targets.clone(), None) {
        Err(targets) => return Some((Step::AskPeers { targets }, Why::AskingCandidates)),
        Ok(able) => able,
    };
    // A failover is the operator's way to insist.
    let is_worse = |it: &(MemberName, PeerAnswer)| {
        request.leader.is_some()
            && it.1.lacks_locale > Some(false)
            && turn.obs.postgres.lacks_locale != Some(true)
    };
    if !able.is_empty() && able.iter().all(is_worse) {
        return refuse("the candidate lacks the locale of a database");
    }
    able.retain(|it| !is_worse(it));
    let why = Why::SwitchingOver {
        candidate: request.candidate.clone(),
    };
    if turn.obs.settings.standby_cluster.is_some() {
        return switch_over_standby_leader(turn, cluster, able, why);
    }
    let postgres = &turn.obs.postgres;
    let keeps_slots = request.leader.is_some()
        && postgres.malfunction.is_none()
        && !postgres.logical_slots.is_empty();
    if keeps_slots {
        let wanted: Vec<_> = wanted(turn, cluster, &able).into_iter().cloned().collect();
        match slot_copies::judge(turn, cluster, &targets, &wanted, &mut able) {
            Verdict::Proceed => {}
            Verdict::Wait => return PASS,
            Verdict::Refuse(why) => return Some((Step::Write(Write::ClearFailover), why)),
        }
    }
    let waits = match able.is_empty() {
        true => awaits_lagging(turn, cluster, targets),
        false => {
            awaits_connection(turn, cluster, &able)
                || awaits_replay(turn, cluster, &able, CAUGHT_UP_BYTES)
        }
    };
    if waits {
        return PASS;
    }
    let stop = begin(turn, able, why);
    turn.memory.planned.successors.have_copies = keeps_slots;
    stop.or_else(|| refuse("no healthy candidate"))
}

/// Whether to wait because the successor does not stream from this leader yet but may still connect. Otherwise clients would wait for it without a
/// primary, and the WAL that it lacks would be lost if it never connected.
fn awaits_connection(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    able: &[(MemberName, PeerAnswer)],
) -> bool {
    let obs = turn.obs;
    let Some(running) = &obs.postgres.replication else {
        return false;
    };
    let wanted = wanted(turn, cluster, able);
    // A member that receives from another standby never connects to this server.
    let cascades = |name: &MemberName| {
        let member = cluster.members.get(name);
        let upstream = member.and_then(|member| cluster.named_upstream(name, &member.tags));
        upstream.is_some_and(|upstream| *upstream != obs.me)
    };
    let is_there = |name: &MemberName| running.is_streamed_by(name) || cascades(name);
    let Some((candidate, _)) = wanted.first().copied() else {
        return false;
    };
    if wanted.iter().any(|(name, _)| is_there(name)) {
        return false;
    }
    let awaited = turn.memory.planned.switchover.connection_awaited.take();
    let since = awaited
        .filter(|(name, _)| name == candidate)
        .map_or(obs.now, |(_, since)| since);
    // The record stays after the timeout, so that the wait does not begin again during the wait for the replay.
    turn.memory.planned.switchover.connection_awaited = Some((candidate.clone(), since));
    if obs.now.since(since) >= CANDIDATE_CONNECT_TIMEOUT {
        return false;
    }
    turn.wake_in(CONNECTION_POLL_MILLIS);
    true
}

/// Whether to wait because a member that streams from this leader is ruled out only by its lag. Any burst of WAL causes that for a moment.
fn awaits_lagging(turn: &mut Turn<'_>, cluster: &Cluster, targets: Vec<PeerTarget>) -> bool {
    let running = turn.obs.postgres.replication.as_ref();
    let lagging = turn.able_to_lead(cluster, targets, Some(Lsn::ZERO));
    let mut lagging = lagging.unwrap_or_default();
    lagging.retain(|(name, _)| running.is_some_and(|it| it.is_streamed_by(name)));
    awaits_replay(turn, cluster, &lagging, 0)
}

/// Whether to wait because the successor has more than `tolerated` bytes left to replay, for which clients would wait without a primary. The wait
/// lasts as long as that member gains on this leader.
fn awaits_replay(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    able: &[(MemberName, PeerAnswer)],
    tolerated: u64,
) -> bool {
    let (now, at) = (turn.obs.now, turn.my_lsn());
    let lags = wanted(turn, cluster, able)
        .into_iter()
        .map(|(name, answer)| AwaitedReplay {
            candidate: name.clone(),
            bytes: at.ahead_of(answer.lsn) + answer.unreplayed,
            gained_at: now,
        });
    // A candidate that is busy with its replay may miss an answer, which must not end the switchover.
    let before = turn.memory.planned.switchover.replay_awaited.take();
    let closest = before.into_iter().chain(lags).min_by_key(|it| it.bytes);
    let awaited =
        closest.filter(|it| it.bytes > tolerated && now.since(it.gained_at) < NO_GAIN_TIMEOUT);
    turn.memory.planned.switchover.replay_awaited = awaited;
    let waits = turn.memory.planned.switchover.replay_awaited.is_some();
    if waits {
        turn.wake_in(CONNECTION_POLL_MILLIS);
    }
    waits
}

/// The members of `able` that have this leader's history and the highest rank among those.
fn wanted<'a>(
    turn: &Turn<'_>,
    cluster: &Cluster,
    able: &'a [(MemberName, PeerAnswer)],
) -> Vec<&'a (MemberName, PeerAnswer)> {
    let mut wanted: Vec<_> = able
        .iter()
        .filter(|(_, answer)| has_history(turn, answer))
        .collect();
    let rank =
        |(name, answer): &&(MemberName, PeerAnswer)| sites::rank(turn, cluster, name, &answer.tags);
    let highest = wanted.iter().map(rank).max();
    wanted.retain(|member| Some(rank(member)) == highest);
    wanted
}

/// Whether the peer has this leader's history. A peer with more WAL on an older timeline has a different history, and lacks part of this one.
fn has_history(turn: &Turn<'_>, answer: &PeerAnswer) -> bool {
    answer.timeline.is_none() || answer.timeline == turn.my_timeline()
}

/// Remembers the members of `able` that have this leader's history, and returns whether there are any.
fn record_successors(turn: &mut Turn<'_>, able: Vec<(MemberName, PeerAnswer)>) -> bool {
    let successors: BTreeSet<MemberName> = able
        .into_iter()
        .filter(|(_, answer)| has_history(turn, answer))
        .map(|(name, _)| name)
        .collect();
    let any = !successors.is_empty();
    turn.memory.planned.successors.names = successors;
    turn.memory.planned.successors.have_copies = false;
    any
}

/// Gives away the key of a standby cluster without a stop, since its leader acknowledges no commits. The leader first disconnects from the remote
/// server to free its slot there. The successor has all WAL that this leader received, so it needs none that the slot has released.
fn switch_over_standby_leader(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    able: Vec<(MemberName, PeerAnswer)>,
    why: Why,
) -> Choice {
    if !matches!(turn.obs.postgres.position, Some(Position::Standby { .. })) {
        return PASS;
    }
    if turn.obs.postgres.follows != Some(Upstream::Nobody) {
        if !record_successors(turn, able) {
            return refuse("no healthy candidate");
        }
        let me = turn.obs.me.clone();
        let (step, _) = upstream::point(turn, Upstream::Nobody, &me, why.clone());
        return Some((step, why));
    }
    let (now, at) = (turn.obs.now, turn.my_lsn());
    let since = *turn
        .memory
        .planned
        .switchover
        .disconnected_since
        .get_or_insert(now);
    if !upstream::is_streaming(turn)
        && let Some(choice) = transfer_key(turn, cluster, at)
    {
        return Some(choice);
    }
    if now.since(since) < time_limit(turn) {
        turn.wake_in(POSITION_POLL_MILLIS);
        return Some((Step::Rest, Why::NobodyCaughtUp { at }));
    }
    turn.memory.planned.switchover.disconnected_since = None;
    Some((
        Step::Write(Write::ClearFailover),
        Why::SwitchoverAbandoned { at },
    ))
}

/// Stops this leader so that a member of `able` can take over. Passes if none of them has this leader's history.
pub(in crate::ha) fn begin(
    turn: &mut Turn<'_>,
    able: Vec<(MemberName, PeerAnswer)>,
    why: Why,
) -> Choice {
    if !record_successors(turn, able) {
        return PASS;
    }
    turn.memory.planned.switchover.stopped_leader = true;
    turn.memory.planned.switchover.connection_awaited = None;
    turn.memory.planned.switchover.copies_awaited = None;
    let job = Job::Stop {
        mode: StopMode::Fast,
        bound: turn.stop_bound(),
        // It would spare the clients of such a server nothing, and may hang as they do.
        checkpoint: turn.obs.postgres.malfunction.is_none(),
        purpose: StopPurpose::Switchover,
    };
    Some((Step::Start(job), why))
}

/// Reports that a due request is waiting, either for its candidate to get ready or for the members' failsafe promises to expire. No member takes the
/// key while its promise lasts (`failsafe`).
pub(in crate::ha) fn waits(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    match schedule(turn, cluster.failover.as_ref()?) {
        Due::Now => {}
        Due::Later | Due::Never(_) => return PASS,
    }
    if let Some(until) = turn.obs.failsafe.bound_until {
        turn.wake_by(until);
        return Some((Step::Rest, Why::SwitchoverWaits));
    }
    if let Some(AwaitedReplay {
        candidate, bytes, ..
    }) = turn.memory.planned.switchover.replay_awaited.clone()
    {
        return Some((Step::Rest, Why::AwaitingReplay { candidate, bytes }));
    }
    let memory = &turn.memory.planned.switchover;
    if let Some((candidate, _)) = memory.connection_awaited.clone() {
        return Some((Step::Rest, Why::AwaitingConnection { candidate }));
    }
    let AwaitedCopies {
        candidate, slots, ..
    } = memory.copies_awaited.clone()?;
    let why = match slots.is_empty() {
        true => Why::AwaitingConnection { candidate },
        false => Why::AwaitingCopies { candidate, slots },
    };
    Some((Step::Rest, why))
}

fn refuse(because: &'static str) -> Choice {
    Some((
        Step::Write(Write::ClearFailover),
        Why::RequestRefused { because },
    ))
}

enum Due {
    Now,
    Later,
    Never(&'static str),
}

/// When a request is due (spec/ha.md §9.2).
fn schedule(turn: &mut Turn<'_>, request: &FailoverRequest) -> Due {
    let at = match &request.scheduled_at {
        None => return Due::Now,
        Some(_) if turn.paused() => return Due::Later,
        Some(Schedule::Unreadable(_)) => return Due::Never("its time is unreadable"),
        Some(Schedule::At(at)) => *at,
    };
    let left = at.0 - turn.obs.wall.0;
    let stale =
        i64::try_from(turn.obs.settings.loop_wait.as_millis()).unwrap_or(i64::MAX / 2) * 3 / 2;
    if left < -stale {
        return Due::Never("its time has passed");
    }
    match u64::try_from(left) {
        Ok(left) if left > 0 => {
            turn.wake_in(left);
            Due::Later
        }
        Ok(_) | Err(_) => Due::Now,
    }
}

/// Removes the request that made this member the leader, while its promotion runs.
pub(in crate::ha) fn done(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let request = cluster.failover.as_ref()?;
    // In a pause, a request that has just lost its leader stays until the promotion is done.
    let stays = turn.paused() && request.leader.is_none() && turn.obs.tried.write.is_some();
    if !turn.just_acquired() || turn.writes_fail() || stays {
        return PASS;
    }
    let write = if turn.paused() && request.leader.is_some() && request.candidate.is_some() {
        Write::FailoverWithoutLeader
    } else {
        Write::ClearFailover
    };
    Some((Step::Write(write), Why::RequestDone))
}

/// Decides while the leader stops for a switchover. The key is given away once the shutdown checkpoint is written.
pub(in crate::ha) fn while_stopping(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    shut_down_at: Option<Lsn>,
) -> Choice {
    let Some(at) = shut_down_at else {
        return Some((Step::Rest, Why::StoppingForSwitchover));
    };
    Some(transfer_key(turn, cluster, at).unwrap_or_else(|| {
        turn.wake_in(POSITION_POLL_MILLIS);
        (Step::Rest, Why::NobodyCaughtUp { at })
    }))
}

/// Decides for a leader that has stopped for a switchover and still has the key.
pub(in crate::ha) fn after_stop(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    // A stop without a known position was not clean, so there is no position to check the candidates against.
    let Some((at, since)) = turn.memory.planned.stopped_at else {
        turn.memory.planned.switchover.stopped_leader = false;
        return after_unclean_stop(turn, cluster).or_else(|| {
            // Otherwise the server would be stopped for the same request again and again.
            let goes_on = cluster.failover.is_some() && turn.obs.tried.write.is_none();
            goes_on.then(|| refuse("PostgreSQL left no shutdown checkpoint"))?
        });
    };
    if let Some(choice) = transfer_key(turn, cluster, at) {
        return Some(choice);
    }
    if turn.obs.now.since(since) < time_limit(turn) {
        turn.wake_in(POSITION_POLL_MILLIS);
        return Some((Step::Rest, Why::NobodyCaughtUp { at }));
    }
    if cluster.failover.is_some() && turn.obs.tried.write.is_none() {
        return Some((
            Step::Write(Write::ClearFailover),
            Why::SwitchoverAbandoned { at },
        ));
    }
    if let Some(choice) = sync::before_start(turn, cluster) {
        return Some(choice);
    }
    turn.memory.planned.switchover.stopped_leader = false;
    turn.memory.history.forget_comparison();
    let timeout = turn.obs.settings.start_time_limit();
    Some((
        Step::Start(Job::StartPrimary { timeout }),
        Why::SwitchoverAbandoned { at },
    ))
}

/// Records the end of a clean stop, unless it is known already.
pub(in crate::ha) fn note_stop(turn: &mut Turn<'_>, cluster: &Cluster, end: ShutdownEnd) {
    let stopped_at = (needed_position(turn, cluster, end), turn.obs.now);
    turn.memory.planned.stopped_at.get_or_insert(stopped_at);
}

/// The position that a successor must have reached after this stop. The archive has every commit, but not the shutdown checkpoint. A successor
/// without that makes every member that has it diverge, and holds the only usable copy while they are rewound.
fn needed_position(turn: &Turn<'_>, cluster: &Cluster, end: ShutdownEnd) -> Lsn {
    let named = cluster
        .failover
        .as_ref()
        .and_then(|it| cluster.members.get(it.candidate.as_ref()?));
    let is_synchronous =
        election::electorate(turn, cluster).is_some() && turn.obs.settings.synchronous_commit;
    match is_synchronous && named.is_none_or(|it| !it.tags.nostream) {
        true => end.checkpoint,
        false => end.commits,
    }
}

/// How long the old leader keeps asking whether a candidate is up to date.
fn time_limit(turn: &Turn<'_>) -> Duration {
    let peers = turn.obs.peers.as_deref().unwrap_or_default();
    let is_silent = |name: &MemberName| {
        let asked = peers.iter().find(|peer| peer.name == *name);
        asked.is_some_and(|peer| peer.answer.is_none() && peer.state.is_none())
    };
    match turn.memory.planned.successors.names.iter().any(is_silent) {
        true => SILENT_CANDIDATE_TIMEOUT,
        false => CATCH_UP_TIMEOUT,
    }
}

/// Continues a switchover after an unclean stop. If `primary_stop_timeout` cut the stop short, the synchronous standbys have all acknowledged
/// commits, and one of them takes over.
fn after_unclean_stop(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let bounded = !turn.obs.settings.primary_stop_timeout.is_zero();
    if !bounded || cluster.failover.is_none() || election::electorate(turn, cluster).is_none() {
        return PASS;
    }
    let targets = sites::requested(turn, cluster, cluster.failover.as_ref());
    match turn.able_to_lead(cluster, targets, None) {
        Err(targets) => {
            turn.memory.planned.switchover.stopped_leader = true;
            Some((Step::AskPeers { targets }, Why::AskingCandidates))
        }
        Ok(able) if able.is_empty() => PASS,
        Ok(_) => Some((Step::Release { publish: None }, Why::GivingUpLock)),
    }
}

/// Gives the key to a member that has all WAL up to `at`. Passes if there is none.
pub(super) fn transfer_key(turn: &mut Turn<'_>, cluster: &Cluster, at: Lsn) -> Choice {
    // A switchover keeps its candidate once it has begun. A shutdown is not bound by a request that is not due yet.
    let request = match turn.obs.stopping {
        true => election::request_in_force(turn, cluster),
        false => cluster.failover.as_ref(),
    };
    let targets = sites::requested(turn, cluster, request);
    let able = match turn.able_to_lead(cluster, targets.clone(), Some(at)) {
        Err(targets) => return Some((Step::AskPeers { targets }, Why::VerifyingCandidates { at })),
        Ok(able) => able,
    };
    let all = turn.able_to_lead(cluster, targets, Some(Lsn::ZERO));
    // A member's timeline is best known while it streams, so what was known when the switchover began counts.
    let mine = turn.memory.history.was_primary_on();
    let successors = &turn.memory.planned.successors.names;
    let admits_others = turn.obs.stopping || !turn.memory.planned.successors.have_copies;
    let fit = |(name, answer): &(MemberName, PeerAnswer)| {
        successors.contains(name)
            || (admits_others && answer.timeline.is_some() && answer.timeline == mine)
    };
    let (to, answer) = best(turn, cluster, able.into_iter().filter(fit))?;
    let behind = all.unwrap_or_default().into_iter().filter(fit);
    let behind = behind.filter(|(_, other)| other.lsn < answer.lsn).collect();
    if let Some(choice) = await_preferred(turn, cluster, behind, (&to, &answer), at) {
        return Some(choice);
    }
    turn.memory
        .history
        .note_continued(answer.lsn, BTreeSet::from([to.clone()]));
    match turn.obs.tried.hand_over {
        None if turn.obs.settings.hand_over => Some((
            Step::HandOver {
                to: to.clone(),
                publish: at,
            },
            Why::HandingOver { to, at },
        )),
        // A hand-over with an unknown outcome may have happened. A release is compare-and-set on this member's lease, so it then does nothing.
        None | Some(Outcome::Refused | Outcome::Unknown) if turn.obs.tried.release.is_none() => {
            Some((
                Step::Release { publish: Some(at) },
                Why::ReleasingFor { to, at },
            ))
        }
        None | Some(Outcome::Done | Outcome::Refused | Outcome::Unknown) => {
            turn.wake_in(POSITION_POLL_MILLIS);
            Some((Step::Rest, Why::ReleasingFor { to, at }))
        }
    }
}

/// Waits briefly if the stopping server still sends WAL to a member with a higher rank than the up-to-date one, or with the same rank and
/// less to replay. That member normally catches up within milliseconds.
fn await_preferred(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    behind: Vec<(MemberName, PeerAnswer)>,
    to: (&MemberName, &PeerAnswer),
    at: Lsn,
) -> Choice {
    let sends = matches!(
        turn.obs.job,
        JobView::Running {
            job: Job::Stop { .. },
            ..
        }
    );
    let receiving = &turn.memory.planned.switchover.streamed_by;
    let (peer, _) = best(
        turn,
        cluster,
        behind.into_iter().filter(|(name, answer)| {
            let order = sites::rank(turn, cluster, name, &answer.tags)
                .cmp(&sites::rank(turn, cluster, to.0, &to.1.tags))
                .then(Backlog::of(to.1).compare(Backlog::of(answer)));
            sends && receiving.contains(name) && order.is_gt()
        }),
    )?;
    let now = turn.obs.now;
    let since = *turn
        .memory
        .planned
        .successors
        .waiting_since
        .get_or_insert(now);
    if now.since(since) >= turn.obs.at_distance(PREFERRED_CANDIDATE_TIMEOUT, 2) {
        return PASS;
    }
    turn.wake_in(POSITION_POLL_MILLIS);
    Some((Step::Rest, Why::AwaitingPreferred { peer, at }))
}

/// Picks the member with the highest rank (site, then priority), then the most WAL, then the least to replay, then the first name.
fn best(
    turn: &Turn<'_>,
    cluster: &Cluster,
    able: impl IntoIterator<Item = (MemberName, PeerAnswer)>,
) -> Option<(MemberName, PeerAnswer)> {
    able.into_iter().max_by(|(a_name, a), (b_name, b)| {
        let rank = |name: &MemberName, answer: &PeerAnswer| {
            (sites::rank(turn, cluster, name, &answer.tags), answer.lsn)
        };
        rank(a_name, a)
            .cmp(&rank(b_name, b))
            .then(Backlog::of(b).compare(Backlog::of(a)))
            .then_with(|| b_name.cmp(a_name))
    })
}
