//! Failsafe mode (spec/ha.md §14): a leader that gets no answer from the store continues as long as every member of the published topology agrees.
//! A member that agrees promises not to try for the leader key for at least one `ttl` from the moment it was asked.
//!
//! That is as safe as a renewal (S1). The agreement counts from when the request was SENT, and no member of the topology tries for the key before
//! `sent + ttl`. A member outside the topology tries only after every member in it has reported that it is not a primary.
//!
//! The store may refuse a leader because its token was withdrawn, or its user or its pod was removed. The leader reports that to the members. A
//! member that can reach the store and may lead then refuses its promise (`consent`). So it does if the leader reports that it fails its clients,
//! because such a leader cannot begin a switchover without the store. There is still only one writer at a time: without the promise the leader keeps
//! its current lease and stops before it ends, and no member gets the key before then. Withdrawing a promise would be unsafe, so a member never
//! does it.
//!
//! Only the leader releases members from their promises ([`release_promises`]), once its PostgreSQL is down and cannot be started as a primary without the key.
//! The release names the leadership that has ended, and a later leadership uses another name, so a delayed release cannot end a later promise. A
//! request that arrives after the release needlessly binds that member for at least one `ttl`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::{Cluster, Leader, Member, Primaries};
use crate::ha::decision::{Job, PeerTarget, Step, Why, Write};
use crate::ha::eligibility::{Eligibility, Key, Route};
use crate::ha::facts::failures::Cause;
use crate::ha::facts::peers::MEMBER_TIMEOUT;
use crate::ha::facts::{election, lease};
use crate::ha::history::histories;
use crate::ha::observation::{
    JobView, Outcome, Peer, Position, Process, Promise, StoreView, Synchronous,
};
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn};
use crate::ha::waiting_commits::Confirmation;
use crate::leader_failure::LEASE_RESERVE;
use crate::lease::before;
use crate::types::{MemberName, Moment, PgState, Revision, Role};

use super::isolation;
use super::memory::FailsafeOff;

/// How often a member is asked for its promise before it counts as silent (spec/rest-api.md §15). Each attempt has the timeout `time_limit`.
pub const ATTEMPTS: u32 = 2;
/// The shortest timeout of a request. It applies when commits are about to be held for isolation, which must not be delayed by waiting for answers.
/// Once commits are held, the full timeout applies again.
const ISOLATED_TIMEOUT: Duration = Duration::from_millis(100);

/// Maps each member's name to its `api_url`.
type Topology = BTreeMap<MemberName, String>;

/// Updates what failsafe mode remembers. It needs the memory's health to be up to date.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    note_mode(turn);
    note_commits(turn);
    turn.memory.writing.failsafe.should_be_replaced =
        turn.obs.lease.is_some() && fails_clients(turn);
}

// --- the leader ---------------------------------------------------------------------------------------------------------------

/// Keeps the published topology in step with the members while the store answers. A new leader writes it even if it is unchanged, so that a delayed
/// write by an earlier leader cannot change which members the others believe were asked.
pub(in crate::ha) fn publish(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    note_doubt(turn);
    // A request is in flight for at most one `ttl`, and this snapshot may be slightly old. While the store does not answer, no doubt expires,
    // because the write may have happened whatever the last snapshot showed.
    let (now, ttl) = (turn.obs.now, turn.obs.settings.ttl);
    turn.memory
        .writing
        .current_lease
        .failsafe_doubt
        .retain(|_, (_, since)| now.since(*since) <= ttl * 2);
    turn.memory.writing.failsafe.uses_full_timeout = false;
    if !turn.obs.settings.failsafe_mode {
        return withdraw(turn, cluster);
    }
    // This member's address comes from its member document, which every turn writes.
    cluster.members.get(&turn.obs.me)?.api_url.as_ref()?;
    let wanted: Topology = cluster
        .members
        .values()
        .filter_map(|member| Some((member.name.clone(), member.api_url.clone()?)))
        .collect();
    if cluster.failsafe.as_ref() == Some(&wanted)
        && turn.memory.writing.current_lease.failsafe_published
    {
        return publish_ttl(turn, cluster);
    }
    if turn.obs.tried.write.is_some() {
        turn.wake_in(200);
        return PASS;
    }
    turn.memory.writing.current_lease.failsafe_sent = Some(wanted.clone());
    Some((Step::Write(Write::Failsafe(wanted)), Why::WritingFailsafe))
}

/// Keeps the published length of a promise at this leader's `ttl`.
fn publish_ttl(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let (ttl, published) = (Some(turn.obs.settings.ttl), cluster.primaries.failsafe_ttl);
    // Promises of the published length may still be all that the lease rests on.
    if published == ttl || (published > ttl && turn.obs.failsafe.agreed_until.is_some()) {
        return PASS;
    }
    if turn.writes_fail() {
        turn.wake_in(200);
        return PASS;
    }
    let primaries = Primaries {
        failsafe_ttl: ttl,
        ..cluster.primaries.clone()
    };
    Some((
        Step::Write(Write::Primaries(primaries.into())),
        Why::WritingFailsafe,
    ))
}

/// Empties the topology when the mode is off. Once the leader knows that, the topology binds no member.
fn withdraw(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if topology(cluster).is_none() || turn.obs.tried.write.is_some() {
        return PASS;
    }
    let nobody = Topology::new();
    Some((
        Step::Write(Write::Failsafe(nobody)),
        Why::WithdrawingFailsafe,
    ))
}

/// The published topology, unless it is empty.
fn topology(cluster: &Cluster) -> Option<&Topology> {
    let topology = cluster.failsafe.as_ref();
    topology.filter(|topology| !topology.is_empty())
}

/// Records the outcome of a write of the topology. An unanswered write may have taken effect, so the members that it names are asked as well.
fn note_doubt(turn: &mut Turn<'_>) {
    let now = turn.obs.now;
    if let Some(sent) = turn.memory.writing.current_lease.failsafe_sent.take() {
        match turn.obs.tried.write {
            Some(Outcome::Done) => turn.memory.writing.current_lease.failsafe_published = true,
            Some(Outcome::Refused) => {}
            Some(Outcome::Unknown) | None => {
                for (name, api_url) in sent {
                    turn.memory
                        .writing
                        .current_lease
                        .failsafe_doubt
                        .insert(name, (api_url, now));
                }
            }
        }
    }
}

/// Asks the members whether this leader may continue, if the store has not answered and the lease is due for renewal.
pub(in crate::ha) fn ask(turn: &mut Turn<'_>) -> Choice {
    let lease = turn.obs.lease?;
    if turn.obs.tried.failsafe.is_some()
        || !lease::renewal_due(&lease, &turn.obs.settings, turn.obs.now)
    {
        return PASS;
    }
    // A standby would promise while the store elects a new leader of its own, and could then not take over for one `ttl`.
    let (reserve, reports) = (
        before(turn.deadline()?, LEASE_RESERVE),
        &turn.obs.failure_reports,
    );
    let asks_at = reports.own.map(|_| reserve).or(reports.trial_until);
    if let Some(asks_at) = asks_at
        .map(|it| it.min(reserve))
        .filter(|it| turn.obs.now < *it)
    {
        turn.wake_by(asks_at);
        return PASS;
    }
    note_doubt(turn);
    let targets = members_to_ping(turn)?;
    // A snapshot from a watch may be old. A fresh read shows at once whether the store accepts this member at all.
    if turn.obs.tried.rejected && !turn.obs.tried.reloaded {
        return Some((Step::RereadStore, Why::RenewalRejected));
    }
    Some((Step::AskFailsafe { targets }, Why::AskingFailsafe))
}

/// Records since when commits have waited for standbys that confirm nothing. Only a leader with the store may stop waiting for them.
fn note_commits(turn: &mut Turn<'_>) {
    let obs = turn.obs;
    let mut stall = std::mem::take(&mut turn.memory.writing.failsafe.commits_stalled);
    let waits = obs.settings.synchronous != Synchronous::Off
        && obs.settings.synchronous_commit
        && !isolation::is_held(obs);
    if let (Some(Position::Primary { lsn, .. }), Some(running), true) =
        (&obs.postgres.position, &obs.postgres.replication, waits)
    {
        stall.note(&Confirmation {
            at: obs.now,
            flushed: *lsn,
            confirmed: sync::acknowledged(running, *lsn),
        });
        turn.memory.writing.failsafe.commits_stalled = stall;
    }
}

/// Whether this leader has failed its clients for so long that one more promise would carry it past the limit that applies with the store.
fn fails_clients(turn: &Turn<'_>) -> bool {
    let settings = &turn.obs.settings;
    let mut failures = Cause::ALL.into_iter().filter_map(|it| turn.failure(it));
    failures.any(|it| {
        it.lasted
            >= it
                .limit
                .saturating_sub(settings.ttl)
                .max(settings.loop_wait)
                .min(it.limit)
    })
}

/// Releases the members from their promises once this member takes no writes and will take none without the key. Until they are released, none of
/// them would try for the key.
pub(in crate::ha) fn release_promises(turn: &Turn<'_>) -> Choice {
    let obs = turn.obs;
    let is_down = matches!(obs.postgres.process, Process::Down { .. });
    // An agent that exits while the store does not answer cannot release its key, and leaves it to expire.
    let ends = obs.stopping && is_down && obs.cluster().is_none();
    let is_over = obs.lease.is_none() || ends;
    let idle = !matches!(obs.job, JobView::Running { .. });
    let free = obs.failsafe.bound_until.is_some() && is_over && idle && !lease::may_write(turn);
    free.then_some((Step::ReleasePromises, Why::ReleasingPromises))
}

/// The other members of the topology, or `None` if failsafe mode does not apply at the moment.
fn members_to_ping(turn: &Turn<'_>) -> Option<Vec<PeerTarget>> {
    let obs = turn.obs;
    let applies = obs.settings.failsafe_mode
        && turn.memory.writing.current_lease.failsafe_published
        && obs.settings.standby_cluster.is_none()
        && obs.lease.is_some()
        && !turn.paused()
        && !obs.stopping
        // A leader whose required watchdog is not armed must not outlast its current lease. The watchdog is armed after a renewal, so it is still
        // unarmed if the store stopped answering right after the primary was restarted.
        && (obs.watchdog.is_ready || !obs.settings.watchdog_required)
        && lease::may_write(turn);
    // While this member is being promoted, it reports itself as a standby to members that ask.
    let no_primary = matches!(turn.job(), Some(Job::Stop { .. } | Job::Promote));
    if !applies || no_primary {
        return None;
    }
    let topology = obs.last_known()?.failsafe.as_ref()?;
    topology.get(&obs.me)?;
    let mut targets: Topology = turn
        .memory
        .writing
        .current_lease
        .failsafe_doubt
        .iter()
        .map(|(name, (api_url, _))| (name.clone(), api_url.clone()))
        .collect();
    targets.extend(topology.clone());
    targets.remove(&obs.me);
    let isolated_in =
        if turn.memory.writing.failsafe.uses_full_timeout && isolation::hears_a_member(turn) {
            None
        } else {
            isolation::time_until_isolated(turn)
        };
    let time_limit = isolated_in.map_or(MEMBER_TIMEOUT, |left| {
        (left / ATTEMPTS).clamp(ISOLATED_TIMEOUT, MEMBER_TIMEOUT)
    });
    let asked = |(name, api_url)| PeerTarget {
        name,
        api_url,
        time_limit,
    };
    Some(targets.into_iter().map(asked).collect())
}

/// The reason that a leader in failsafe mode reports while the store does not answer.
pub(in crate::ha) fn leader_reason(turn: &mut Turn<'_>) -> Option<Why> {
    let until = turn.deadline()?;
    match turn.obs.tried.failsafe {
        Some(Outcome::Refused) => {
            // If some members answer and others do not, this leader is not isolated, but a member may be slow.
            turn.memory.writing.failsafe.uses_full_timeout = isolation::hears_a_member(turn);
            turn.wake_in(500);
            if turn.obs.is_refused() {
                return Some(Why::StoreRefuses { until });
            }
            return Some(Why::FailsafeRefused { until });
        }
        Some(Outcome::Done | Outcome::Unknown) | None => {}
    }
    is_agreed(turn).then_some(Why::FailsafeLeading { until })
}

/// Whether the current lease rests on promises that the members have made since the store last confirmed it.
pub(in crate::ha) fn is_agreed(turn: &Turn<'_>) -> bool {
    turn.obs
        .failsafe
        .agreed_until
        .is_some_and(|until| turn.obs.now < until)
        && turn.obs.lease.is_some()
        && !turn.obs.stopping
        && lease::may_write(turn)
}

/// Takes the key back while the members' promises last, once the store answers again. The key may have expired meanwhile, or may not be attached to
/// this member's session any more. No other member can have held it legitimately.
pub(in crate::ha) fn retake_key(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if !is_agreed(turn) {
        return PASS;
    }
    let tried = &turn.obs.tried;
    let acquire = |key| {
        turn.eligibility
            .acquire(Route::Resume, key, Why::FailsafeTakesKeyBack)
            .ok()
    };
    let refused = tried.renew == Some(Outcome::Refused);
    if cluster.is_led_by(&turn.obs.me) && refused {
        return match tried.acquire {
            _ if !tried.reloaded => Some((Step::RereadStore, Why::FailsafeTakesKeyBack)),
            None => acquire(Key::Mine),
            Some(Outcome::Done | Outcome::Refused | Outcome::Unknown) => PASS,
        };
    }
    if !cluster.is_unlocked() {
        return PASS;
    }
    match tried.acquire {
        None => acquire(Key::Free),
        Some(Outcome::Unknown) => {
            turn.wake_in(500);
            Some((Step::Rest, Why::RaceInDoubt))
        }
        Some(Outcome::Done | Outcome::Refused) => PASS,
    }
}

// --- the members --------------------------------------------------------------------------------------------------------------

/// This member's promise to another leader, if it is still in force.
pub(in crate::ha) fn promise<'a>(turn: &Turn<'a>) -> Option<&'a Promise> {
    let promise = turn.obs.failsafe.promise.as_ref()?;
    (turn.obs.now < promise.until && promise.leader != turn.obs.me).then_some(promise)
}

/// The cluster as a member that has made a promise sees it while the key is free: led by the member that received the promise.
pub(in crate::ha) fn led_by_promise(turn: &mut Turn<'_>, cluster: &Cluster) -> Option<Cluster> {
    let promise = promise(turn)?.clone();
    turn.wake_by(promise.until);
    if !cluster.is_unlocked() || turn.obs.lease.is_some() {
        return None;
    }
    let mut cluster = cluster.clone();
    cluster
        .members
        .entry(promise.leader.clone())
        .or_insert_with(|| as_member(&promise));
    cluster.leader = Some(Leader {
        name: promise.leader,
        revision: Revision(0),
        session: None,
    });
    Some(cluster)
}

pub(super) fn as_member(promise: &Promise) -> Member {
    Member {
        conn_url: Some(promise.conn_url.clone()),
        api_url: Some(promise.api_url.clone()),
        state: Some(PgState::Running),
        role: Some(Role::Primary),
        ..Member::unknown(promise.leader.clone())
    }
}

/// Replaces the reason of an idle replica, to show that it follows its leader only because of its promise.
pub(in crate::ha) fn explain(turn: &Turn<'_>, step: &Step, why: Why) -> Why {
    match (step, promise(turn)) {
        (Step::Rest, Some(promise)) if matches!(why, Why::Following { .. }) => {
            Why::BoundByFailsafe {
                leader: promise.leader.clone(),
            }
        }
        (_, _) => why,
    }
}

/// Records whether a leader may still be unaware that the mode is off. A leader that has kept its key for two `ttl` since then, while the store
/// answered, has renewed the key and seen the change.
fn note_mode(turn: &mut Turn<'_>) {
    let (now, ttl) = (turn.obs.now, turn.obs.settings.ttl);
    let off = &mut turn.memory.writing.failsafe.off;
    *off = match (&turn.obs.store, *off) {
        _ if turn.obs.settings.failsafe_mode => FailsafeOff::NotSeenByLeader,
        (_, FailsafeOff::SeenByLeader) => FailsafeOff::SeenByLeader,
        (StoreView::Silent { .. }, _) => FailsafeOff::NotSeenByLeader,
        (StoreView::Fresh(_), FailsafeOff::NotSeenByLeader) => FailsafeOff::Since(now),
        (StoreView::Fresh(cluster), FailsafeOff::Since(since))
            if !cluster.is_unlocked() && now.since(since) >= ttl * 2 =>
        {
            FailsafeOff::SeenByLeader
        }
        (StoreView::Fresh(_), since @ FailsafeOff::Since(_)) => since,
    };
}

/// The topology under which a leader may continue without the store. It still applies after the mode is turned off, until a leader has seen that.
fn in_force<'a>(turn: &Turn<'_>, cluster: &'a Cluster) -> Option<&'a Topology> {
    let over = !turn.obs.settings.failsafe_mode
        && turn.memory.writing.failsafe.off == FailsafeOff::SeenByLeader;
    topology(cluster).filter(|_| !over)
}

/// Until when an unknown promise by this agent's predecessor may be in force. The leader may not know that `ttl` was lowered since.
fn forgotten_until(turn: &Turn<'_>, cluster: &Cluster) -> Moment {
    let published = cluster.primaries.failsafe_ttl.unwrap_or_default();
    turn.obs.agent_since + turn.obs.settings.ttl.max(published)
}

/// Whether `member` is outside the topology in force, and so was not asked for its promise.
pub(in crate::ha) fn is_outside_topology(
    turn: &Turn<'_>,
    cluster: &Cluster,
    member: &MemberName,
) -> bool {
    in_force(turn, cluster).is_some_and(|topology| !topology.contains_key(member))
}

/// Whether this member must ask the topology before it takes the key, even if an operator has named it. A primary that answers always blocks it,
/// whatever the operator vouches for.
pub(in crate::ha) fn must_ask(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    is_outside_topology(turn, cluster, &turn.obs.me) || must_hear_all(turn, cluster)
}

/// Whether this member needs an answer from every member of the topology before it takes the key. It does if it was not asked for its promise, or
/// if its agent has just started and does not know what its predecessor promised.
pub(super) fn must_hear_all(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    was_not_asked(turn, cluster)
        || (turn.obs.now < forgotten_until(turn, cluster) && topology(cluster).is_some())
}

/// Whether this member is outside the topology and no operator has overridden that. With the mode off, an operator who names this member in a
/// failover vouches that none of the silent members leads without the store.
fn was_not_asked(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let vouched = !turn.obs.settings.failsafe_mode && histories::is_forced(turn, cluster);
    is_outside_topology(turn, cluster, &turn.obs.me) && !vouched
}

/// Keeps a member that needs answers from the whole topology out of the election while one is missing. A leader in failsafe mode is in the
/// topology, and would report that it is a primary. A member that may only have forgotten its promise waits no longer than that promise could last.
pub(in crate::ha) fn await_topology(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if !must_hear_all(turn, cluster) {
        return PASS;
    }
    let peers = turn.obs.peers.as_deref().unwrap_or_default();
    let is_known_non_primary = |name: &MemberName| {
        let reports_non_primary = |peer: &Peer| peer.name == *name && peer.is_no_primary();
        *name == turn.obs.me || peers.iter().any(reports_non_primary)
    };
    let silent = topology(cluster)?
        .keys()
        .find(|name| !is_known_non_primary(name))?;
    let silent = silent.clone();
    if was_not_asked(turn, cluster) {
        return Some((Step::Rest, Why::NotInFailsafe { silent }));
    }
    turn.wake_by(forgotten_until(turn, cluster));
    Some((Step::Rest, Why::FailsafeUncertain { silent }))
}

/// Makes a member outside the topology wait, because it is new and may lack what was written while the store was unreachable. A member of the
/// topology goes first if it answers and could lead, or if its PostgreSQL is about to start. That member may never take the key, so the wait lasts
/// at most one `ttl`.
pub(in crate::ha) fn newcomer_waits(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let named = (cluster.failover.as_ref())
        .is_some_and(|request| request.candidate.as_ref() == Some(&turn.obs.me));
    if named || !is_outside_topology(turn, cluster, &turn.obs.me) {
        return PASS;
    }
    let topology = topology(cluster)?;
    let mine = (turn.my_timeline(), turn.my_lsn());
    let may_lead = |peer: &&Peer| {
        let member = cluster.members.get(&peer.name);
        let barred = member.is_some_and(|member| member.tags.never_leads());
        let able = match &peer.answer {
            Some(answer) => {
                let theirs = (answer.timeline, answer.lsn);
                Eligibility::of_answer(answer).is_clear(Route::Election)
                    && !election::ahead(mine, theirs)
                    && !turn.has_other_system_id(answer)
            }
            None => peer.is_returning(),
        };
        topology.contains_key(&peer.name) && !barred && able
    };
    let peer = turn.obs.peers.iter().flatten().find(may_lead)?.name.clone();
    let (now, ttl) = (turn.obs.now, turn.obs.settings.ttl);
    let until = *turn
        .memory
        .writing
        .waits
        .topology_awaited
        .get_or_insert(now)
        + ttl;
    if now >= until {
        return PASS;
    }
    turn.wake_by(until);
    Some((Step::Rest, Why::DeferringToTopologyMember { peer, until }))
}

/// The members of the topology that must be asked in addition to those in `known` (spec/ha.md §6.1 row 12).
pub(in crate::ha) fn additional_peers(
    turn: &Turn<'_>,
    cluster: &Cluster,
    known: &[PeerTarget],
) -> Vec<PeerTarget> {
    in_force(turn, cluster)
        .into_iter()
        .flatten()
        .filter(|(name, _)| **name != turn.obs.me)
        .filter(|(name, _)| !known.iter().any(|asked| asked.name == **name))
        .map(|(name, api_url)| PeerTarget {
            name: name.clone(),
            api_url: api_url.clone(),
            time_limit: MEMBER_TIMEOUT,
        })
        .collect()
}
