//! Replacing a silent leader before the store's lease ends, in the asynchronous mode (docs/development/fast-failover.md has the argument).
//!
//! The leader lists members in `tenure`, and init freezes its PostgreSQL unless one of them keeps answering. Once all of them have permanently
//! refused that generation and their last answers are a whole timeout old, one of them marks `tenure` as revoked. The leader key then counts as free
//! (`ha::election::vacancy`). Only a new `tenure` could unfreeze the leader, and both writes are compare-and-set on the same revision.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::{Cluster, Grant, Member, Tenure};
use crate::ha::decision::{PeerTarget, Step, Why, Write};
use crate::ha::facts::{election, lease};
use crate::ha::ledger::{Holder, Limit};
use crate::ha::observation::{JobView, Observation, Outcome, Synchronous};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::{MemberName, PgState, Role};

use super::{death, failsafe};

/// A member observes the silence itself for this long before it acts, because its own machine may have been the one that stalled.
const MIN_OBSERVED_SILENCE: Duration = Duration::from_millis(1500);
/// Members close a generation this long before the timeout, so that nothing is left to do when it ends.
const CLOSE_MARGIN: Duration = Duration::from_millis(500);
/// A leader whose predecessor was replaced for silence lists no members for this long, so that stalls cannot cause one failover after another.
const FAILOVER_COOLDOWN: Duration = Duration::from_secs(60);
const FAST_POLL_MILLIS: u64 = 50;
const SLOW_POLL_MILLIS: u64 = 500;

/// The timeout under which this member, as the leader, offers to be replaced.
fn offered_timeout(obs: &Observation, cluster: &Cluster) -> Option<Duration> {
    let settings = &obs.settings;
    let applies = settings.synchronous == Synchronous::Off
        && cluster.sync.leader.is_none()
        && settings.standby_cluster.is_none()
        && !settings.pause
        // The watchdog guards the store's lease, not this shorter one.
        && !settings.watchdog_required;
    settings.silence_failover_timeout.filter(|_| applies)
}

/// The members that a leader asks to extend its lease: those that could replace it.
#[must_use]
pub fn grantors(obs: &Observation) -> Vec<&Member> {
    let offers = |cluster: &&Cluster| offered_timeout(obs, cluster).is_some();
    let cluster = obs.lease.and(obs.last_known()).filter(offers);
    let members = cluster.into_iter().flat_map(|it| it.members.values());
    members
        .filter(|member| member.name != obs.me && !member.tags.never_leads())
        .filter(|it| it.state == Some(PgState::Running) && it.role == Some(Role::Replica))
        .collect()
}

/// Keeps the leader's record in step with the leader key. Call it before each decision.
pub fn track_tenure(holder: &mut Holder, obs: &Observation) {
    if obs.lease.is_none() {
        holder.end();
        // After its shutdown checkpoint a server commits nothing, but may need long to archive its last WAL.
        let is_shut_down = matches!(
            obs.job,
            JobView::Running {
                shut_down_at: Some(_),
                ..
            }
        );
        if is_shut_down || !lease::is_or_may_become_primary(obs) {
            holder.lift();
        }
    } else if holder.limit() == Limit::Inherited
        && let Some(cluster) = obs.cluster()
        && cluster.is_led_by(&obs.me)
        && in_force(cluster).is_none()
    {
        holder.lift();
    }
}

/// The `tenure` that names the holder of the leader key.
fn in_force(cluster: &Cluster) -> Option<&Tenure> {
    let tenure = cluster.tenure.as_ref();
    tenure.filter(|tenure| cluster.is_led_by(&tenure.leader))
}

/// Whether the members have revoked their lease for the current revision of the leader key.
pub(in crate::ha) fn is_revoked(cluster: &Cluster) -> bool {
    let both = cluster.tenure.as_ref().zip(cluster.leader.as_ref());
    both.is_some_and(|(it, key)| it.leader == key.name && it.revoked == Some(key.revision))
}

/// Records when the current generation was first seen. The first one that this agent sees counts as closed, because an earlier agent may have closed
/// it.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    let Some(cluster) = turn.obs.cluster() else {
        return;
    };
    let memory = &mut turn.memory.writing.members_lease;
    let generation = cluster
        .tenure
        .as_ref()
        .map_or(0, |tenure| tenure.generation);
    memory.closed.get_or_insert(generation);
    if memory.seen.map(|(revision, _)| revision) != cluster.tenure_revision {
        memory.seen = cluster.tenure_revision.map(|it| (it, turn.obs.now));
    }
}

/// Leaves a frozen server as it is while the store does not answer. The leader does not ask for failsafe promises either.
pub(in crate::ha) fn without_store(turn: &mut Turn<'_>) -> Choice {
    if !turn.obs.holder.frozen || !lease::may_write(turn) {
        return PASS;
    }
    turn.wake_in(SLOW_POLL_MILLIS);
    Some((Step::Rest, Why::Frozen))
}

/// Kills a frozen server that has lost the key, because a stop would have to unfreeze it. A revoked key is then released.
pub(in crate::ha) fn kill_if_frozen(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let is_revoked = turn.leads && is_revoked(cluster);
    let is_replaced = turn.obs.holder.frozen && !turn.is_key_mine(cluster);
    let step = match lease::may_write(turn) {
        _ if !is_revoked && !is_replaced => return PASS,
        true if turn.obs.tried.killed.is_none() => Step::Kill,
        true => Step::Rest,
        false if is_revoked => Step::Release { publish: None },
        false => return PASS,
    };
    turn.wake_in(FAST_POLL_MILLIS);
    Some((step, Why::ReplacedForSilence))
}

/// Keeps `tenure` up to date on the leader. The leader does not open its server for writes while the store has a `tenure` in its name that it has
/// not written under this key.
pub(in crate::ha) fn publish(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let (obs, holder) = (turn.obs, &turn.obs.holder);
    // No member revokes a `tenure` in a synchronous mode. On Kubernetes a write would change the revision of `sync` and so void the election.
    let is_elected =
        obs.postgres.role == Role::Replica && election::electorate(turn, cluster).is_some();
    if !turn.leads || is_elected {
        return PASS;
    }
    let is_inherited = holder.confirmed.is_none() && in_force(cluster).is_some();
    let begins = offered_timeout(obs, cluster).is_some() && obs.postgres.role == Role::Primary;
    if !is_inherited && !begins && holder.confirmed.is_none() && !holder.frozen {
        return PASS;
    }
    let wanted = wanted(turn, cluster);
    let is_mine = holder.confirmed.is_some() && holder.confirmed == cluster.tenure;
    let is_current = cluster.tenure.as_ref().is_some_and(|stored| {
        let is_open = stored.heard_by.is_empty() || stored.generation > holder.closed;
        let generation = stored.generation;
        is_open
            && *stored
                == Tenure {
                    generation,
                    ..wanted.clone()
                }
    });
    if is_mine && is_current && !holder.in_doubt && !holder.frozen {
        if obs.tried.write == Some(Outcome::Done) {
            // Some documents are written only in a turn that has written nothing else.
            turn.wake_in(1);
        }
        return PASS;
    }
    // Another member's `tenure` may be newer than the leader key in the same snapshot.
    let may_overwrite = is_mine || lease::is_lease_confirmed(turn);
    if !may_overwrite && obs.tried.renew.is_none() {
        return Some((Step::Renew, Why::ConfirmingLease));
    }
    let why = Why::PublishingTenure {
        heard_by: wanted.heard_by.iter().cloned().collect(),
    };
    if may_overwrite && !turn.writes_fail() {
        return Some((Step::Write(Write::Tenure(wanted)), why));
    }
    turn.wake_in(SLOW_POLL_MILLIS);
    let why = if holder.frozen { Why::Frozen } else { why };
    ((is_inherited || holder.frozen) && !obs.stopping).then_some((Step::Rest, why))
}

/// Builds the next generation of `tenure`.
fn wanted(turn: &mut Turn<'_>, cluster: &Cluster) -> Tenure {
    let (obs, holder) = (turn.obs, &turn.obs.holder);
    let cooldown_until = &mut turn.memory.writing.current_lease.cooldown_until;
    if cluster.tenure.iter().any(|it| it.revoked.is_some()) {
        *cooldown_until = Some(obs.now + FAILOVER_COOLDOWN);
    }
    let in_cooldown = cooldown_until.is_some_and(|until| obs.now < until);
    let names = grantors(obs).into_iter().map(|member| member.name.clone());
    let heard_by: BTreeSet<MemberName> = names
        .filter(|name| holder.steady.contains(name) && !in_cooldown && !holder.frozen)
        .collect();
    let known = cluster.tenure.iter().chain(&holder.confirmed);
    let newest = known.map(|it| it.generation).fold(holder.closed, u64::max);
    Tenure {
        leader: obs.me.clone(),
        session: cluster.leader.as_ref().and_then(|it| it.session.clone()),
        instance: cluster.leader_member().and_then(|it| it.instance.clone()),
        generation: newest.saturating_add(1),
        heard_by,
        timeout: offered_timeout(obs, cluster).unwrap_or_default(),
        revoked: None,
    }
}

/// The `tenure` under which this standby may replace the leader.
fn watched<'a>(turn: &Turn<'_>, cluster: &'a Cluster) -> Option<&'a Tenure> {
    let tenure = in_force(cluster).filter(|it| it.heard_by.contains(&turn.obs.me))?;
    let is_its_own = turn.leader(cluster)?.session == tenure.session
        && cluster.leader_member()?.instance == tenure.instance;
    let rests = cluster.failover.is_some() || failsafe::promise(turn).is_some();
    let applies = death::applies(turn.obs, cluster) && !is_revoked(cluster);
    (is_its_own && applies && !rests).then_some(tenure)
}

/// On a listed standby, closes the generation when no listed member hears from the leader, and revokes it once the timeout has passed for all of them.
pub(in crate::ha) fn watch(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let (obs, now) = (turn.obs, turn.obs.now);
    let suspected = turn.memory.writing.members_lease.suspected_since.take();
    let (tenure, mine) = (watched(turn, cluster)?, obs.grant?);
    let (_, seen) = turn.memory.writing.members_lease.seen?;
    let left = tenure.timeout.saturating_sub(mine.age.min(now.since(seen)));
    if left > MIN_OBSERVED_SILENCE + CLOSE_MARGIN {
        turn.wake_by(now + (left - MIN_OBSERVED_SILENCE - CLOSE_MARGIN));
        return PASS;
    }
    let since = suspected.unwrap_or(now);
    turn.memory.writing.members_lease.suspected_since = Some(since);
    if now.since(since) < MIN_OBSERVED_SILENCE {
        turn.wake_by(since + MIN_OBSERVED_SILENCE);
        return PASS;
    }
    let lasts = now.since(since) > tenure.timeout;
    turn.wake_in(if lasts {
        SLOW_POLL_MILLIS
    } else {
        FAST_POLL_MILLIS
    });
    let leader = tenure.leader.clone();
    let targets = others(turn, cluster, tenure)?;
    let Some(answers) = turn.answers(&targets) else {
        let ask = (Step::AskPeers { targets }, Why::SuspectingLeader { leader });
        return obs.peers.is_none().then_some(ask);
    };
    let theirs = answers.iter().filter_map(|(_, answer)| answer.grant);
    let grants: Vec<Grant> = theirs.chain([mine]).collect();
    let is_silent = |grant: &Grant| grant.age + CLOSE_MARGIN >= tenure.timeout;
    if grants.len() < tenure.heard_by.len() || !grants.iter().all(is_silent) {
        return PASS;
    }
    let closed = &mut turn.memory.writing.members_lease.closed;
    *closed = (*closed).max(Some(tenure.generation));
    let has_ended =
        |grant: &Grant| grant.closed >= tenure.generation && grant.age >= tenure.timeout;
    if !left.is_zero() || !grants.iter().all(has_ended) || obs.tried.write.is_some() {
        return PASS;
    }
    let revoked = Tenure {
        revoked: Some(cluster.leader.as_ref()?.revision),
        ..tenure.clone()
    };
    let why = Why::RevokingTenure { leader };
    Some((Step::Write(Write::Tenure(revoked)), why))
}

/// The other listed members, or `None` if one of them cannot be asked.
fn others(turn: &Turn<'_>, cluster: &Cluster, tenure: &Tenure) -> Option<Vec<PeerTarget>> {
    let names = tenure.heard_by.iter().filter(|name| **name != turn.obs.me);
    let asked = |name| {
        Some(PeerTarget {
            time_limit: death::RESPONSE_TIMEOUT,
            ..turn.asked(cluster.members.get(name)?, true)?
        })
    };
    names.map(asked).collect()
}
