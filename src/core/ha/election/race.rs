//! Decides whether this member may take a free leader key (spec/ha.md §5.8, §6).
//!
//! Several members may find themselves fit at the same time, and the store lets one of them win. A rule that is too strict only delays the
//! election. One that is too lax can lose commits.

use std::time::Duration;

use crate::cluster::{Cluster, FailoverRequest, Initialize, Member, WalLink};
use crate::ha::decision::{PeerTarget, Step, Why};
use crate::ha::eligibility::{Effect, Eligibility, Key, Route};
use crate::ha::facts::peers::Backlog;
use crate::ha::facts::{election, sites, upstream};
use crate::ha::history::{histories, timelines, waypoint};
use crate::ha::observation::{Observation, Outcome, PeerAnswer, Position};
use crate::ha::turn::{Choice, PASS, Turn, Vacancy};
use crate::ha::writing::{death, failsafe, unleased};
use crate::types::{Lsn, MemberName, Moment};

use super::{best_copy, catch_up, lone};

/// How long the election waits for the last leader's answer.
const LAST_LEADER_TIMEOUT: Duration = Duration::from_millis(300);
/// How soon to check again while other standbys are about to disconnect from the last leader.
const FAST_POLL_MILLIS: u64 = 30;
/// How soon a member that holds back checks again, if no event wakes it earlier.
const POLL_INTERVAL_MILLIS: u64 = 1000;

/// How long the key is left to a member that has less WAL to replay. One that reaches the store needs a fraction of that.
const READIER_MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// Decides for a running standby once the last leader is out.
pub(in crate::ha) fn as_standby(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    vacancy: &Vacancy,
) -> (Step, Why) {
    turn.wake_in(POLL_INTERVAL_MILLIS);
    // What would bar even a named candidate is checked before any other member is asked.
    let named = match histories::is_forced(turn, cluster) {
        true => Route::Failover,
        false => Route::Switchover,
    };
    let route = match lone::has_no_competitor(turn, cluster) {
        true => Route::LoneStart,
        false => Route::Election,
    };
    let outcome = match turn.obs.tried.acquire {
        Some(outcome) => Some(lost(turn, outcome)),
        None if turn.obs.tried.release.is_some() || turn.obs.tried.hand_over.is_some() => {
            Some((Step::Rest, Why::KeyGone))
        }
        None => back_off(turn, cluster)
            .or_else(|| stop_receiving_from_last_leader(turn, cluster))
            .or_else(|| barred(turn, named))
            .or_else(|| unleased::await_end(turn, cluster))
            .or_else(|| take_if_named(turn, cluster, named))
            .or_else(|| best_copy::before_election(turn, cluster))
            .or_else(|| barred(turn, route))
            .or_else(|| await_members(turn, cluster)),
    };
    let previous = turn.my_lsn();
    let decision = outcome.unwrap_or_else(|| elect(turn, cluster, vacancy, route));
    turn.memory.election.previous_lsn = Some((turn.obs.now, previous));
    if decision.0 != Step::Rest {
        return decision;
    }
    let targets = members_to_ask(turn, cluster, election::request_in_force(turn, cluster));
    catch_up::fetch(turn, cluster, &decision.1, targets).unwrap_or(decision)
}

fn lost(turn: &mut Turn<'_>, outcome: Outcome) -> (Step, Why) {
    match outcome {
        // With `Done`, this member got the key but no longer has it, or it would not be in the race.
        Outcome::Done | Outcome::Refused => (Step::Rest, Why::LostRace),
        Outcome::Unknown => {
            turn.wake_in(100);
            (Step::Rest, Why::RaceInDoubt)
        }
    }
}

/// Applies `primary_race_backoff`. While WAL is still arriving, the primary may only have lost its connection to the store (spec/ha.md §5.8).
fn back_off(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let backoff = turn.obs.settings.primary_race_backoff;
    let named = cluster
        .failover
        .as_ref()
        .is_some_and(FailoverRequest::has_target);
    let may_send = turn.ousted().is_none() && turn.obs.settings.standby_cluster.is_none();
    if backoff.is_zero() || named || !may_send {
        return PASS;
    }
    let now = turn.obs.now;
    let since = *turn.memory.election.waits.race_backoff.get_or_insert(now);
    let until = since + backoff;
    let (_, before) = turn.memory.election.previous_lsn?;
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
/// both be stuck, and the next leader might lack the commits that this standby would go on confirming. The primary of a pause may run on without
/// any fault, so even a standby that does not reach it at the moment stops receiving from it.
fn stop_receiving_from_last_leader(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let electorate = election::electorate(turn, cluster)?;
    let (leader, revision) = (cluster.sync.leader.clone()?, cluster.sync.revision?);
    let may_confirm = match turn.memory.election.takeover.wal_link {
        WalLink::Stopped(_) => false,
        WalLink::Kept if upstream::is_streaming(turn) => true,
        WalLink::Kept | WalLink::Unknown => unleased::dependent_primary(turn, cluster).is_some(),
    };
    let confirms = electorate.votes(&turn.obs.me) && may_confirm && !catch_up::is_fetching(turn);
    if !confirms || turn.obs.tried.stop_receiving.is_some() {
        return PASS;
    }
    let targets = members_to_ask(turn, cluster, election::request_in_force(turn, cluster));
    let Some(answers) = turn.answers(&targets) else {
        return Some((Step::AskPeers { targets }, Why::AskingPeers));
    };
    if primary_alive(&answers).is_some() {
        return PASS;
    }
    Some((
        Step::StopReceiving { from: revision },
        Why::DisconnectingFromOldLeader { leader },
    ))
}

/// Keeps this member out of the race if something bars it on `route`.
fn barred(turn: &mut Turn<'_>, route: Route) -> Choice {
    let why = turn.eligibility.bar(route)?;
    if let Why::NoRaceUntil { until } = why {
        turn.wake_by(until);
    }
    Some((Step::Rest, why))
}

/// Lets the candidate that a request names go for the key without an election. The candidate of a switchover in a synchronous
/// cluster gets no such shortcut, because its leader may have died before it made sure of the candidate.
fn take_if_named(turn: &mut Turn<'_>, cluster: &Cluster, route: Route) -> Choice {
    let request = election::request_in_force(turn, cluster)?;
    let is_named = request.candidate.as_ref() == Some(&turn.obs.me);
    let needs_checks = request.leader.is_some() && election::electorate(turn, cluster).is_some();
    (is_named && !needs_checks).then(|| as_candidate(turn, cluster, route))
}

/// Delays a lagging member whose agent has seen no leader yet, and so knows only the members that are in the store right now. After an outage there
/// are none at first, and a member with the missing WAL may be about to appear.
fn await_members(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let lag = histories::lag(turn, cluster);
    let has_other_rules = election::request_in_force(turn, cluster).is_some()
        || election::electorate(turn, cluster).is_some();
    if lag == 0
        || has_other_rules
        || lone::has_no_competitor(turn, cluster)
        || turn.memory.facts.last_leader().is_some()
    {
        return PASS;
    }
    let now = turn.obs.now;
    let until = *turn
        .memory
        .election
        .waits
        .members_awaited
        .get_or_insert(now)
        + turn.obs.settings.loop_wait;
    if now >= until {
        return PASS;
    }
    turn.wake_by(until);
    Some((Step::Rest, Why::AwaitingMembers { bytes: lag }))
}

/// Lets a member of a paused standby cluster take the free key if it is configured to follow the remote primary. That makes it the leader, like the
/// running primary of any other paused cluster. It matters because only a leader restores the cluster's keys in a store that has lost them.
pub(in crate::ha) fn as_standby_leader(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let remote = obs.settings.standby_cluster.as_ref()?;
    let is_foreign = match (&cluster.initialize, turn.system_id()) {
        (Initialize::Done(theirs), mine) => mine != Some(theirs),
        (Initialize::Absent | Initialize::InProgress | Initialize::Invalid(_), _) => false,
    };
    let receives = obs.postgres.follows.as_ref() == Some(remote);
    let has_tried = obs.tried.acquire.is_some() || obs.tried.release.is_some();
    if !receives || is_foreign || has_tried {
        return PASS;
    }
    let acquire = turn
        .eligibility
        .acquire(
            Route::StandbyCluster,
            Key::Free,
            Why::StandbyLeaderTakesFreeKey,
        )
        .ok()?;
    let targets = members_to_ask(turn, cluster, None);
    let Some(answers) = turn.answers(&targets) else {
        return Some((Step::AskPeers { targets }, Why::AskingPeers));
    };
    if let Some(why) = primary_alive(&answers) {
        return Some((Step::Rest, why));
    }
    Some(acquire)
}

/// Returns what would have kept this member from winning an election, after the key has moved between two other members without one. Patroni's
/// members hold an election at every change of leader, so its tools and runbooks look for these log lines. `before` is the previous snapshot.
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
    // The position of the last leader when it gave up the key.
    let lsn = cluster.status.optime;
    let (peer, mine) = (new.clone(), obs.tags.leader_priority());
    if position.lsn() < lsn {
        return Some(Why::PeerAhead { peer, lsn });
    }
    let winner = cluster.members.get(new)?;
    // Between sites, the priority need not have decided.
    let theirs = winner.tags.leader_priority();
    (mine < theirs && winner.site == obs.settings.site).then_some(Why::PeerPreferred {
        peer,
        theirs,
        mine,
    })
}

/// Decides for the named candidate in a paused cluster. As in any cluster, a switchover in a synchronous mode needs an up-to-date synchronous
/// standby.
pub(in crate::ha) fn as_named(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    if let Some(choice) = barred(turn, Route::Pause).or_else(|| unleased::await_end(turn, cluster))
    {
        return choice;
    }
    let planned =
        election::request_in_force(turn, cluster).is_some_and(|request| request.leader.is_some());
    match election::electorate(turn, cluster).filter(|_| planned) {
        None => as_candidate(turn, cluster, Route::Pause),
        Some(_) => elect(turn, cluster, &Vacancy::Free, Route::Pause),
    }
}

/// Lets the named candidate take the key. It asks the others first only if a leader may be continuing in failsafe mode without its promise.
fn as_candidate(turn: &mut Turn<'_>, cluster: &Cluster, route: Route) -> (Step, Why) {
    if failsafe::must_ask(turn, cluster) {
        let targets = members_to_ask(turn, cluster, election::request_in_force(turn, cluster));
        let Some(answers) = turn.answers(&targets) else {
            return (Step::AskPeers { targets }, Why::AskingPeers);
        };
        if let Some(why) = primary_alive(&answers) {
            return (Step::Rest, why);
        }
        if let Some(choice) = failsafe::await_topology(turn, cluster) {
            return choice;
        }
    }
    turn.memory.sync.forget_election();
    turn.memory.election.best_copy.is_cleared = true;
    let overruling =
        unleased::other_primary(turn, cluster).map(|member| Why::Overruling { member });
    turn.eligibility.acquire_or_rest(
        route,
        Key::Free,
        overruling.unwrap_or(Why::RacingAsCandidate),
    )
}

/// Asks the other members for their positions, and tries for the key if nothing speaks against this member.
fn elect(turn: &mut Turn<'_>, cluster: &Cluster, vacancy: &Vacancy, route: Route) -> (Step, Why) {
    let request = election::request_in_force(turn, cluster);
    let targets = members_to_ask(turn, cluster, request);
    let Some(answers) = turn.answers(&targets) else {
        return (Step::AskPeers { targets }, Why::AskingPeers);
    };
    let flushed = election::electorate(turn, cluster).and_then(|it| it.flushed_by_leader(&answers));
    let waits = &mut turn.memory.election.waits;
    waits.flushed_by_leader = waits.flushed_by_leader.max(flushed);
    if let Some(request) = request
        && let Some(choice) = manual(turn, request, &answers)
            .or_else(|| leave_to_site(turn, cluster, request, &answers))
    {
        return choice;
    }
    if let Some(choice) = defer_if_impaired(turn, cluster, route) {
        return choice;
    }
    let sync = election::electorate(turn, cluster).is_some();
    if sync
        && answers
            .iter()
            .any(|(_, answer)| election::may_confirm(answer))
    {
        turn.wake_in(FAST_POLL_MILLIS);
    }
    match objection(turn, cluster, &answers) {
        Some(Objection { why, lasts: true }) => return (Step::Rest, why),
        Some(Objection { why, lasts: false }) if awaits_others(turn) => return (Step::Rest, why),
        Some(_) | None => {}
    }
    if let Some(why) = waypoint::awaits_others(turn, cluster, &answers) {
        return (Step::Rest, why);
    }
    if let Some(choice) =
        failsafe::await_topology(turn, cluster).or_else(|| failsafe::newcomer_waits(turn, cluster))
    {
        return choice;
    }
    if let Some(choice) = unleased::await_receive_stops(turn, cluster, &answers)
        .or_else(|| await_positions(turn, cluster, &answers))
        .or_else(|| waypoint::await_voters(turn, cluster, &answers))
        .or_else(|| defer_to_readier(turn, cluster, &answers))
    {
        return choice;
    }
    vacancy.fill(turn, cluster, route)
}

/// Makes a member that cannot serve leave a free key to those that can, for at most one `ttl`.
fn defer_if_impaired(turn: &mut Turn<'_>, cluster: &Cluster, route: Route) -> Choice {
    let why = turn.eligibility.goes_last(route)?;
    // The WAL that a diverged member has beyond another member's does not count.
    let diverged = turn.memory.history.diverged().is_some();
    let at = diverged.then_some(Lsn::ZERO);
    let mut able = turn
        .able_to_lead(cluster, turn.candidates(cluster, None), at)
        .ok()?;
    let mine = turn.my_timeline();
    able.retain(|(_, answer)| diverged || answer.timeline.is_none() || answer.timeline >= mine);
    if able.is_empty() {
        return PASS;
    }
    let now = turn.obs.now;
    let until = *turn
        .memory
        .election
        .waits
        .yield_until
        .get_or_insert(now + turn.obs.settings.ttl);
    if now >= until {
        return PASS;
    }
    turn.wake_by(until);
    Some((Step::Rest, why))
}

/// Lets a member go first that has the same WAL, site and priority, and would take writes sooner.
fn defer_to_readier(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Choice {
    let mine = (
        turn.my_timeline(),
        turn.my_lsn(),
        sites::my_rank(turn, cluster),
    );
    let electorate = election::electorate(turn, cluster);
    let (peer, _) = answers.iter().find(|(peer, answer)| {
        (
            answer.timeline,
            answer.lsn,
            sites::rank(turn, cluster, peer, &answer.tags),
        ) == mine
            && Backlog::of(answer).compare(Backlog::mine(turn)).is_lt()
            && Eligibility::of_answer(answer).is_clear(Route::Election)
            && electorate.is_none_or(|it| it.includes(peer))
    })?;
    let now = turn.obs.now;
    let until = *turn
        .memory
        .election
        .waits
        .readier_awaited
        .get_or_insert(now)
        + turn
            .obs
            .at_distance(READIER_MEMBER_TIMEOUT, election::ROUND_TRIPS);
    (now < until).then(|| {
        turn.wake_by(until);
        (Step::Rest, Why::PeerReadier { peer: peer.clone() })
    })
}

/// A reason for this member not to take the key.
struct Objection {
    why: Why,
    /// The objection stands until `catch_up` has dealt with it. Otherwise the election waits at most one `ttl` for the other member, which
    /// may never take the key: it may not reach the store, be outside the failsafe topology, or be unable to serve.
    lasts: bool,
}

fn awaits_others(turn: &mut Turn<'_>) -> bool {
    let now = turn.obs.now;
    let until = *turn
        .memory
        .election
        .waits
        .preferred_awaited
        .get_or_insert(now)
        + turn.obs.settings.ttl;
    if now < until {
        turn.wake_by(until);
    }
    now < until
}

/// Waits at most one `ttl` for members that answer but cannot report their final position yet. The synchronous modes need no such wait, because
/// those members do not vote meanwhile (`facts::election`).
fn await_positions(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Choice {
    if election::electorate(turn, cluster).is_some() || opened_newest_timeline(turn, cluster) {
        return PASS;
    }
    let now = turn.obs.now;
    let until = turn.memory.election.waits.positions_awaited.unwrap_or(now) + turn.obs.settings.ttl;
    let why =
        replaying(turn, cluster, answers, until).or_else(|| returning(turn, cluster, until))?;
    turn.memory
        .election
        .waits
        .positions_awaited
        .get_or_insert(now);
    if now >= until {
        return PASS;
    }
    turn.wake_by(until);
    Some((Step::Rest, why))
}

/// Finds a peer that is still replaying WAL from before its start, and so has more WAL than it reports.
fn replaying(
    turn: &Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
    until: Moment,
) -> Option<Why> {
    let (peer, _) = answers.iter().find(|(peer, answer)| {
        answer.replaying
            && catch_up::eligibility_of(turn, cluster, peer, answer).is_clear(Route::Election)
    })?;
    let peer = peer.clone();
    Some(Why::PeerReplaying { peer, until })
}

/// Finds a peer whose PostgreSQL is about to start, if this member has never seen the newest timeline. That peer may have commits that were
/// acknowledged on it. For example, it may be the last leader, which demoted itself when all members lost the store.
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
pub(in crate::ha) fn members_to_ask(
    turn: &Turn<'_>,
    cluster: &Cluster,
    request: Option<&FailoverRequest>,
) -> Vec<PeerTarget> {
    let mut targets: Vec<PeerTarget> = Vec::new();
    let electorate = election::electorate(turn, cluster);
    let is_dead = |member: &Member| turn.ousted() == Some(&member.name);
    let absent = turn
        .memory
        .facts
        .members_under_last_leader()
        .values()
        .filter(|member| !cluster.members.contains_key(&member.name));
    for member in (cluster.members.values().chain(absent)).filter(|member| !is_dead(member)) {
        let led = turn.memory.facts.last_leader() == Some(&member.name);
        // A standby without a key may only be cut off from the store, and have the most WAL. A slow answer must not cost those commits.
        let alive = !led || cluster.members.contains_key(&member.name);
        let candidate =
            request.is_some_and(|request| request.candidate.as_ref() == Some(&member.name));
        // A member that never leads does not vote either, unless it holds acknowledged commits. The last leader is always asked, because it may
        // still be a primary.
        let votes = electorate.is_some_and(|electorate| electorate.includes(&member.name));
        if !member.tags.never_leads() || led || candidate || votes {
            let asked = turn.asked(member, alive);
            targets.extend(asked.map(|asked| PeerTarget {
                // The last leader's key is gone, so it is most likely dead or frozen, although its member key may live a moment longer.
                time_limit: if led {
                    asked.time_limit.min(LAST_LEADER_TIMEOUT)
                } else {
                    asked.time_limit
                },
                ..asked
            }));
        }
    }
    let more = failsafe::additional_peers(turn, cluster, &targets);
    targets.extend(more);
    // The primary of a pause may have left the store long ago.
    let listed = unleased::target(turn, cluster);
    targets.extend(listed.filter(|it| targets.iter().all(|known| known.name != it.name)));
    if let Some(dead) = turn.ousted() {
        targets.retain(|asked| asked.name != *dead);
        for asked in &mut targets {
            asked.time_limit = asked.time_limit.min(death::RESPONSE_TIMEOUT);
        }
    }
    targets
}

/// Holds this member back for a requested switchover or failover while the key is free (spec/ha.md §6.5).
fn manual(
    turn: &mut Turn<'_>,
    request: &FailoverRequest,
    answers: &[(MemberName, PeerAnswer)],
) -> Choice {
    let now = turn.obs.now;
    let able = |answer: &PeerAnswer, route| {
        answer.in_recovery && Eligibility::of_answer(answer).is_clear(route)
    };
    // An operator who names a member in a failover is assumed to know about its problem.
    let route = match request.leader {
        Some(_) => Route::HandOver,
        None => Route::Request,
    };
    if let Some(candidate) = &request.candidate {
        let healthy = answers
            .iter()
            .any(|(name, answer)| name == candidate && able(answer, route));
        // A candidate that everyone sees but that does not see the store must not keep the cluster without a leader for ever.
        let until = *turn
            .memory
            .election
            .waits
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
            .any(|(name, answer)| Some(name) != broken && able(answer, route));
        let until = *turn
            .memory
            .election
            .waits
            .yield_until
            .get_or_insert(now + turn.obs.settings.ttl);
        if others && now < until {
            turn.wake_by(until);
            return Some((Step::Rest, Why::FormerLeaderHoldsBack));
        }
    }
    PASS
}

/// Holds this member back, for at most one `ttl`, while a member in the site that a switchover asks for may take the key. Unlike a preference in
/// the election, this also waits for a member that does not vote.
fn leave_to_site(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    request: &FailoverRequest,
    answers: &[(MemberName, PeerAnswer)],
) -> Choice {
    let site = request.site.clone()?;
    if turn.obs.settings.site.as_ref() == Some(&site) {
        return PASS;
    }
    let electorate = election::electorate(turn, cluster);
    let mine = (turn.my_timeline(), turn.my_lsn());
    let (peer, _) = answers.iter().find(|(peer, answer)| {
        sites::site_of(turn, cluster, peer) == Some(site.as_str())
            && request.leader.as_ref() != Some(peer)
            && answer.in_recovery
            && Eligibility::of_answer(answer).is_clear(Route::Election)
            && !election::ahead(mine, (answer.timeline, answer.lsn))
            && electorate.is_none_or(|it| it.may_stand(peer))
    })?;
    let peer = peer.clone();
    awaits_others(turn).then_some((Step::Rest, Why::PeerInSite { peer, site }))
}

pub(in crate::ha) fn primary_alive(answers: &[(MemberName, PeerAnswer)]) -> Option<Why> {
    let (peer, _) = answers.iter().find(|(_, answer)| !answer.in_recovery)?;
    Some(Why::PrimaryAlive { peer: peer.clone() })
}

/// Returns the first objection to this member in the answers. A mere preference comes last (spec/ha.md §6.3). A peer that is unable to serve
/// counts only if this member is unable too, or is on an older timeline than that peer.
fn objection(
    turn: &Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Option<Objection> {
    let lasting = |why| Objection { why, lasts: true };
    let mine = turn.my_lsn();
    let preferred = |peer: &MemberName, answer: &PeerAnswer| {
        sites::preference(turn, cluster, peer, &answer.tags)
    };
    if let Some(why) = primary_alive(answers) {
        return Some(lasting(why));
    }
    if let Some(electorate) = election::electorate(turn, cluster) {
        let why = electorate.objection(
            turn,
            answers,
            |peer, answer| {
                catch_up::eligibility_of(turn, cluster, peer, answer).is_clear(Route::Election)
            },
            preferred,
        );
        return why.map(|why| Objection {
            lasts: !matches!(why, Why::PeerPreferred { .. } | Why::PeerInSite { .. }),
            why,
        });
    }
    let is_self_impaired = turn.eligibility.goes_last(Route::Election).is_some();
    let mut preference = None;
    for (peer, answer) in answers {
        // Commits that were acknowledged on a timeline that this member has never seen are worth waiting for.
        let newer = answer.timeline > turn.my_timeline()
            && turn.my_timeline().is_some()
            && turn.obs.settings.standby_cluster.is_none();
        let able =
            match catch_up::eligibility_of(turn, cluster, peer, answer).effect(Route::Election) {
                Effect::Ignored => !failsafe::is_outside_topology(turn, cluster, peer),
                Effect::GoesLast if is_self_impaired || newer => false,
                Effect::GoesLast | Effect::Bars => continue,
            };
        // A timeline that the store does not know was opened by a leader that lost the store before it could publish it.
        let has_newer_timeline = answer.timeline > turn.my_timeline();
        if (has_newer_timeline || !opened_newest_timeline(turn, cluster))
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
        let former = turn.memory.facts.last_leader() == Some(peer);
        if able && answer.lsn > Lsn::ZERO && election::is_level(turn, answer) && !former {
            preference = preferred(peer, answer).or(preference);
        }
    }
    preference.map(|why| Objection { why, lasts: false })
}

/// Whether this member opened the cluster's newest timeline and is still on it. WAL that others have beyond its end is then not part of the
/// cluster's history, because a standby never receives what its primary has not flushed. Without this rule a diverged member could block all
/// others.
///
/// The rule does not apply in a standby cluster, where the newest timeline is the remote primary's. It also does not apply to data from a backup,
/// which lacks what this member wrote since. Nor does it apply to a reserved number: a member with more WAL on it shows that this disk was reverted.
fn opened_newest_timeline(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let has_all = !turn.memory.history.restored() && turn.my_lsn() >= cluster.status.optime;
    if turn.obs.settings.standby_cluster.is_some() || !has_all {
        return false;
    }
    let Some(mine) = turn.my_timeline() else {
        return false;
    };
    timelines::reserved(turn, cluster) != Some(mine)
        && cluster.timeline() == Some(mine)
        && histories::opener_of(cluster, mine) == Some(&turn.obs.me)
}
