//! Failsafe mode (spec/ha.md §14): a leader that the store does not answer goes on as long as every member of the published topology
//! says yes. A member that says yes gives its word: it leaves the leader key alone for at least one ttl from the moment it was asked.
//!
//! That is as good as a renewal (S1): the agreement counts from when the question was SENT, nobody in the topology tries to get the key
//! before `sent + ttl`, and whoever is outside of it tries only after all of it has said that nobody there is a primary.
//!
//! A leader that the store refuses is told so by the store, and says it to the members: its token was withdrawn, its user or its pod
//! removed. Who has a store that answers, and may lead, does not give its word then (`word`). One writer remains at each moment: a word
//! that is not given leaves the leader with the lease that it has, before the end of which it stops, and nobody gets the key before that
//! end. A word that is taken back would not be safe, and none ever is by who gave it.
//!
//! Only the leader gives words back ([`free`]), once its PostgreSQL is down and nothing can start it as a primary without the key. It names
//! the leadership that is over, and asks under another name if it leads again: a release that was long on its way cannot end a later word.
//! A question that arrives after the release binds that member for one ttl for nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::cluster::{Cluster, Leader, Member, Tags};
use crate::types::{MemberName, PgState, Revision, Role};

use super::decision::{Asked, Job, Step, Why, Write};
use super::facts::peers::{PATIENCE, limitation};
use super::facts::{election, histories, lease};
use super::isolation;
use super::memory::FailsafeOff;
use super::observation::{JobView, Outcome, Peer, Process, Promise, StoreView};
use super::turn::{Choice, PASS, Turn};

/// How often a member is asked for its word before it counts as silent (spec/rest-api.md §15); each time as long as its `patience` says.
pub const ATTEMPTS: u32 = 2;
/// The shortest patience: nobody else has been heard for so long that commits are about to be held, and holding them must not wait for
/// answers that do not come. Once they are held there is time.
const PATIENCE_ALONE: Duration = Duration::from_millis(100);

/// Name → api_url.
type Topology = BTreeMap<MemberName, String>;

// --- the leader ---------------------------------------------------------------------------------------------------------------

/// Keeps the published topology in step with the members, while the store answers. A new leader writes it even if it says so already: from
/// then on no write of an earlier leader, which may still be on its way, changes whom the others take to have been asked.
pub(super) fn publish(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    note_doubt(turn);
    // No request travels longer than a lease lasts, and this reading may be a moment old. While the store is silent every doubt stays: the
    // write may have happened, whatever the last reading said.
    let (now, ttl) = (turn.obs.now, turn.obs.settings.ttl);
    turn.memory
        .tenure
        .failsafe_doubt
        .retain(|_, (_, since)| now.since(*since) <= ttl * 2);
    turn.memory.failsafe.patient = false;
    if !turn.obs.settings.failsafe {
        return withdraw(turn, cluster);
    }
    // My own address is in my member document, which every turn writes.
    cluster.members.get(&turn.obs.me)?.api_url.as_ref()?;
    let wanted: Topology = cluster
        .members
        .values()
        .filter_map(|member| Some((member.name.clone(), member.api_url.clone()?)))
        .collect();
    if cluster.failsafe.as_ref() == Some(&wanted) && turn.memory.tenure.failsafe_published {
        return PASS;
    }
    if turn.obs.tried.write.is_some() {
        turn.wake_in(200);
        return PASS;
    }
    turn.memory.tenure.failsafe_sent = Some(wanted.clone());
    Some((Step::Write(Write::Failsafe(wanted)), Why::WritingFailsafe))
}

/// Once a leader knows that the mode is off, the topology binds nobody any more.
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

/// The published topology, if it names anybody.
fn topology(cluster: &Cluster) -> Option<&Topology> {
    let topology = cluster.failsafe.as_ref();
    topology.filter(|topology| !topology.is_empty())
}

/// A topology whose write was not answered may be the one that counts: those it names are asked as well.
fn note_doubt(turn: &mut Turn<'_>) {
    let now = turn.obs.now;
    if let Some(sent) = turn.memory.tenure.failsafe_sent.take() {
        match turn.obs.tried.write {
            Some(Outcome::Done) => turn.memory.tenure.failsafe_published = true,
            Some(Outcome::Refused) => {}
            Some(Outcome::Unknown) | None => {
                for (name, api_url) in sent {
                    turn.memory
                        .tenure
                        .failsafe_doubt
                        .insert(name, (api_url, now));
                }
            }
        }
    }
}

/// Asks the members whether this leader may go on: when the store has not answered and the lease is old enough to be renewed.
pub(super) fn ask(turn: &mut Turn<'_>) -> Choice {
    let lease = turn.obs.lease?;
    if turn.obs.tried.failsafe.is_some()
        || !lease::renewal_due(&lease, &turn.obs.settings, turn.obs.now)
    {
        return PASS;
    }
    note_doubt(turn);
    let whom = electors(turn)?;
    // What is known from a watch may be old: whether this member is let in at all, a reading tells at once.
    if turn.obs.tried.rejected && !turn.obs.tried.reloaded {
        return Some((Step::Reload, Why::RenewalRejected));
    }
    Some((Step::AskFailsafe { whom }, Why::AskingFailsafe))
}

/// The members' word is not needed any more: nothing writes here, and nothing will without the key. Until they hear of it, none of them
/// would try to get that.
pub(super) fn free(turn: &Turn<'_>) -> Choice {
    let obs = turn.obs;
    let is_down = matches!(obs.postgres.process, Process::Down { .. });
    // The key of one that ends expires by itself where the store does not take it back.
    let ends = obs.stopping && is_down && obs.cluster().is_none();
    let is_over = obs.lease.is_none() || ends;
    let idle = !matches!(obs.job, JobView::Running { .. });
    let free = obs.failsafe.bound_until.is_some() && is_over && idle && !lease::may_write(turn);
    free.then_some((Step::FreeMembers, Why::FreeingMembers))
}

/// All others of the topology; `None`: failsafe mode does not apply here and now.
fn electors(turn: &Turn<'_>) -> Option<Vec<Asked>> {
    let obs = turn.obs;
    let applies = obs.settings.failsafe
        && turn.memory.tenure.failsafe_published
        && obs.settings.standby_cluster.is_none()
        && obs.lease.is_some()
        && !turn.paused()
        && !obs.stopping
        // Without the watchdog that is required nobody leads for longer than the lease that there is. Armed with a renewal, it is not yet
        // where the store fell silent right after a primary was started again.
        && (obs.watchdog.armed || !obs.settings.watchdog_required)
        && lease::may_write(turn);
    // Whoever asks this member while it is being promoted hears of a standby.
    let no_primary = matches!(
        obs.job,
        JobView::Running {
            job: Job::Stop { .. } | Job::Promote,
            ..
        }
    );
    if !applies || no_primary {
        return None;
    }
    let topology = obs.last_known()?.failsafe.as_ref()?;
    topology.get(&obs.me)?;
    let mut whom: Topology = turn
        .memory
        .tenure
        .failsafe_doubt
        .iter()
        .map(|(name, (api_url, _))| (name.clone(), api_url.clone()))
        .collect();
    whom.extend(topology.clone());
    whom.remove(&obs.me);
    let hurry = if turn.memory.failsafe.patient && isolation::hears_a_member(turn) {
        None
    } else {
        isolation::silence_in(turn)
    };
    let patience = hurry.map_or(PATIENCE, |left| {
        (left / ATTEMPTS).clamp(PATIENCE_ALONE, PATIENCE)
    });
    let asked = |(name, api_url)| Asked {
        name,
        api_url,
        patience,
    };
    Some(whom.into_iter().map(asked).collect())
}

/// What a leader in failsafe mode says of itself while the store does not answer.
pub(super) fn standing(turn: &mut Turn<'_>) -> Option<Why> {
    let until = turn.deadline()?;
    match turn.obs.tried.failsafe {
        Some(Outcome::Refused) => {
            // Somebody answers and somebody does not: there is no silence to notice, but perhaps a member that is slow.
            turn.memory.failsafe.patient = isolation::hears_a_member(turn);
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

/// The present lease rests on the members' word, given since the store last confirmed it.
pub(super) fn is_agreed(turn: &Turn<'_>) -> bool {
    turn.obs
        .failsafe
        .agreed_until
        .is_some_and(|until| turn.obs.now < until)
        && turn.obs.lease.is_some()
        && !turn.obs.stopping
        && lease::may_write(turn)
}

/// The store answers again, and the key has expired meanwhile or does not hang on this node's session any more. Nobody else can have
/// had it rightfully: take it back while the members' word holds.
pub(super) fn take_back(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if !is_agreed(turn) {
        return PASS;
    }
    let tried = &turn.obs.tried;
    let refused = tried.renew == Some(Outcome::Refused);
    if cluster.is_led_by(&turn.obs.me) && refused {
        return match tried.acquire {
            _ if !tried.reloaded => Some((Step::Reload, Why::FailsafeTakesKeyBack)),
            None => Some((Step::Adopt, Why::FailsafeTakesKeyBack)),
            Some(Outcome::Done | Outcome::Refused | Outcome::Unknown) => PASS,
        };
    }
    if !cluster.is_unlocked() {
        return PASS;
    }
    match tried.acquire {
        None => Some((Step::Acquire, Why::FailsafeTakesKeyBack)),
        Some(Outcome::Unknown) => {
            turn.wake_in(500);
            Some((Step::Rest, Why::RaceInDoubt))
        }
        Some(Outcome::Done | Outcome::Refused) => PASS,
    }
}

// --- the members --------------------------------------------------------------------------------------------------------------

/// The word in force.
pub(super) fn promise<'a>(turn: &Turn<'a>) -> Option<&'a Promise> {
    let promise = turn.obs.failsafe.promise.as_ref()?;
    (turn.obs.now < promise.until && promise.leader != turn.obs.me).then_some(promise)
}

/// The cluster as a member that has given its word sees it while nobody holds the key: led by whom it gave it to.
pub(super) fn led_by_promise(turn: &mut Turn<'_>, cluster: &Cluster) -> Option<Cluster> {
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
        name: promise.leader.clone(),
        session: None,
        conn_url: Some(promise.conn_url.clone()),
        api_url: Some(promise.api_url.clone()),
        state: Some(PgState::Running),
        role: Some(Role::Primary),
        version: None,
        proxy_url: None,
        checkpoint_after_promote: true,
        tags: Tags::default(),
        pending_restart: None,
        xlog_location: None,
        replay_lsn: None,
        receive_lsn: None,
        replication_state: None,
        timeline: None,
        scheduled_restart: None,
        pause: false,
        cannot_serve: None,
        instance: None,
        slot: None,
        certificate: None,
        tie: crate::cluster::Tie::Unknown,
    }
}

/// Says of a member at rest that its leader is one by its word only.
pub(super) fn explain(turn: &Turn<'_>, step: &Step, why: Why) -> Why {
    match (step, promise(turn)) {
        (Step::Rest, Some(promise)) if matches!(why, Why::Following { .. }) => {
            Why::BoundByFailsafe {
                leader: promise.leader.clone(),
            }
        }
        (_, _) => why,
    }
}

/// Takes into the memory whether a leader can have missed that the mode is off. One that has kept its key for two leases since, while the
/// store answered, has renewed it and heard of that.
pub(super) fn note(turn: &mut Turn<'_>) {
    let (now, ttl) = (turn.obs.now, turn.obs.settings.ttl);
    let off = &mut turn.memory.failsafe.off;
    *off = match (&turn.obs.store, *off) {
        _ if turn.obs.settings.failsafe => FailsafeOff::Unheard,
        (_, FailsafeOff::Heard) => FailsafeOff::Heard,
        (StoreView::Silent { .. }, _) => FailsafeOff::Unheard,
        (StoreView::Fresh(_), FailsafeOff::Unheard) => FailsafeOff::Since(now),
        (StoreView::Fresh(cluster), FailsafeOff::Since(since))
            if !cluster.is_unlocked() && now.since(since) >= ttl * 2 =>
        {
            FailsafeOff::Heard
        }
        (StoreView::Fresh(_), since @ FailsafeOff::Since(_)) => since,
    };
}

/// The topology by which a leader without the store may go on now: also after the mode was switched off, until a leader has heard of it.
fn in_force<'a>(turn: &Turn<'_>, cluster: &'a Cluster) -> Option<&'a Topology> {
    let over = !turn.obs.settings.failsafe && turn.memory.failsafe.off == FailsafeOff::Heard;
    topology(cluster).filter(|_| !over)
}

/// This agent has been there for less than one ttl: it does not know what its predecessor promised.
fn is_new(turn: &Turn<'_>) -> bool {
    turn.obs.now < turn.obs.agent_since + turn.obs.settings.ttl
}

/// Whoever is not in the published topology was not asked for its word.
pub(super) fn leaves_out(turn: &Turn<'_>, cluster: &Cluster, member: &MemberName) -> bool {
    in_force(turn, cluster).is_some_and(|topology| !topology.contains_key(member))
}

/// Whether the topology is asked before this member takes the key, even if an operator has named it: a primary that answers counts,
/// whoever vouches for what.
pub(super) fn must_ask(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    leaves_out(turn, cluster, &turn.obs.me) || must_hear_all(turn, cluster)
}

/// Whether this member must hear all of the topology before it takes the key: because it was not asked for its word, or because its agent
/// has just been started and does not know what its predecessor promised.
pub(super) fn must_hear_all(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    was_not_asked(turn, cluster) || (is_new(turn) && topology(cluster).is_some())
}

/// With the mode switched off an operator who names this member vouches for those that do not answer: none of them leads without the
/// store.
fn was_not_asked(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let vouched = !turn.obs.settings.failsafe && histories::is_forced(turn, cluster);
    leaves_out(turn, cluster, &turn.obs.me) && !vouched
}

/// A leader in failsafe mode is in the topology, and would say that it is a primary. Whoever must hear everybody there does not race while
/// somebody does not answer; one that only may have forgotten its word waits no longer than that would bind it.
pub(super) fn unheard(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if !must_hear_all(turn, cluster) {
        return PASS;
    }
    let peers = turn.obs.peers.as_deref().unwrap_or_default();
    let is_heard = |name: &MemberName| {
        let is_it = |peer: &Peer| peer.name == *name && peer.is_no_primary();
        *name == turn.obs.me || peers.iter().any(is_it)
    };
    let silent = topology(cluster)?.keys().find(|name| !is_heard(name))?;
    let silent = silent.clone();
    if was_not_asked(turn, cluster) {
        return Some((Step::Rest, Why::NotInFailsafe { silent }));
    }
    turn.wake_by(turn.obs.agent_since + turn.obs.settings.ttl);
    Some((Step::Rest, Why::FailsafeUncertain { silent }))
}

/// Whoever is not in the topology is new, and may lack what was written while the store was silent: a member of it that answers and could
/// lead goes first, or one whose PostgreSQL is about to run. It may never take the key, so it is waited for one lease at most.
pub(super) fn newcomer_waits(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let named = (cluster.failover.as_ref())
        .is_some_and(|request| request.candidate.as_ref() == Some(&turn.obs.me));
    if named || !leaves_out(turn, cluster, &turn.obs.me) {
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
                limitation(answer).is_none()
                    && !election::ahead(mine, theirs)
                    && !turn.is_of_other_data(answer)
            }
            None => peer.is_returning(),
        };
        topology.contains_key(&peer.name) && !barred && able
    };
    let peer = turn.obs.peers.iter().flatten().find(may_lead)?.name.clone();
    let (now, ttl) = (turn.obs.now, turn.obs.settings.ttl);
    let until = *turn.memory.election.known_awaited.get_or_insert(now) + ttl;
    if now >= until {
        return PASS;
    }
    turn.wake_by(until);
    Some((Step::Rest, Why::KnownGoFirst { peer, until }))
}

/// Members of the topology that are neither in the snapshot nor in what was last known (spec/ha.md §6.1 row 12): whom to ask as well.
pub(super) fn more_voters(turn: &Turn<'_>, cluster: &Cluster, known: &[Asked]) -> Vec<Asked> {
    in_force(turn, cluster)
        .into_iter()
        .flatten()
        .filter(|(name, _)| **name != turn.obs.me)
        .filter(|(name, _)| !known.iter().any(|asked| asked.name == **name))
        .map(|(name, api_url)| Asked {
            name: name.clone(),
            api_url: api_url.clone(),
            patience: PATIENCE,
        })
        .collect()
}
