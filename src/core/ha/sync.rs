//! Synchronous replication (spec/ha.md §12, §13). This module orders the changes to the `sync` document and to `synchronous_standby_names` on a
//! primary, prepares both for a promotion, and lets a standby leave the synchronous set before it stops.
//!
//! It makes one change at a time and then observes again, so safety does not depend on the memory. The list of standbys that commits wait for
//! changes only under a lease confirmed in the same turn. A member that may have been replaced never changes it, because a relaxed list would
//! acknowledge the waiting commits. The rules themselves are in `plan`.

pub(super) mod admission;
mod candidates;
mod cross_site;
mod grace;
pub(super) mod memory;
mod names;
mod plan;
mod second_copy;
#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::cluster::{Cluster, CrossSite, Member, SyncState, WalLink};
use crate::types::{Lsn, MemberName, Moment, PgState, PgVersion, ReplicationState};

use super::decision::{Step, Why, Write};
use super::facts::lease;
use super::observation::{
    Outcome, Position, Replication, SenderSyncState, StandbyNames, Synchronous,
};
use super::turn::{Choice, PASS, Turn};
use super::waiting_commits::Confirmation;
use memory::InForce;

use candidates::Candidate;
use names::{Method, Names};
use plan::{Change, Node, Nodes, PlanInput, State, Style};

/// After a reload, every process that is not busy has loaded the new value within this time.
const RELOAD_DELAY: Duration = Duration::from_millis(100);
/// A standby that disappears is noticed within this time.
const POLL_INTERVAL_MILLIS: u64 = 1000;
/// The standby name that commits wait for while a leader is isolated (`isolation`). No member has this name.
pub(super) const ISOLATED_PLACEHOLDER: &str = "__howdah_isolated__";
/// The standby name that commits wait for in strict mode when no standby may confirm them.
pub(super) const STRICT_PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

/// The mode in the planner's terms.
struct Mode {
    style: Style,
    strict: bool,
    wanted: usize,
}

fn mode(turn: &Turn<'_>) -> Option<Mode> {
    let (style, strict, count) = match turn.obs.settings.synchronous {
        Synchronous::Off => return None,
        Synchronous::Priority { strict, count } => (Style::Priority, strict, count),
        Synchronous::Quorum { strict, count } => (Style::Quorum, strict, count),
    };
    let wanted = if style == Style::Priority && version(turn) < PgVersion(90_600) {
        1
    } else {
        usize::try_from(count.max(1)).unwrap_or(usize::MAX)
    };
    Some(Mode {
        style,
        strict: strict || second_copy::is_required(turn),
        wanted,
    })
}

fn version(turn: &Turn<'_>) -> PgVersion {
    turn.obs.postgres.version.unwrap_or(PgVersion(100_000))
}

/// Forgets a value whose write failed, because it will not take effect, and what each decision finds out anew.
pub(super) fn note(turn: &mut Turn<'_>) {
    turn.memory.sync.holds_up_commits = None;
    second_copy::note(turn);
    turn.memory.sync.requires_standby = mode(turn).is_some_and(|it| it.strict);
    note_confirmation(turn);
    if turn.obs.tried.names == Some(Outcome::Refused) {
        turn.memory.sync.names_written = None;
    }
}

/// Records whether this server's commits wait for the cluster's standbys. That stays as it was while the server cannot be asked.
fn note_confirmation(turn: &mut Turn<'_>) {
    let obs = turn.obs;
    let Some(running) = &obs.postgres.replication else {
        return;
    };
    let is_managed =
        obs.settings.synchronous != Synchronous::Off || running.names == ISOLATED_PLACEHOLDER;
    let is_guarded = obs.settings.isolation_hold && is_managed && !running.names.is_empty();
    turn.memory.sync.confirmation = match obs.postgres.position {
        Some(Position::Primary { lsn, .. }) if is_guarded => {
            let standbys = (running.standbys.iter())
                .filter(|it| matches!(it.standing, SenderSyncState::Sync | SenderSyncState::Quorum))
                .filter_map(|it| it.flushed);
            let needed = standby_count(&running.names);
            Some(Confirmation::new(
                running.at,
                lsn,
                needed,
                standbys.collect(),
            ))
        }
        _ => None,
    };
}

pub(super) fn remember(turn: &mut Turn<'_>) {
    let (obs, is_restarting, position) = (turn.obs, turn.is_restarting(), turn.running());
    let (sync, running) = (&mut turn.memory.sync, obs.postgres.replication.as_ref());
    if obs.lease.is_none() {
        (sync.sync_sent, sync.grace) = (None, None);
    }
    // After a restart the standbys have to reconnect, and the value in force has to be observed again.
    if is_restarting {
        sync.in_force = None;
    }
    match position {
        None => {}
        Some(Position::Primary { .. }) => {
            sync.names_on_standby = None;
            sync.commits_wait &= running.is_some_and(|running| !running.names.is_empty());
        }
        Some(Position::Standby { .. }) => {
            sync.in_force = None;
            sync.commits_wait = false;
            let known = sync.names_on_standby.as_ref();
            if let Some(running) = running
                && known.is_none_or(|(names, _)| *names != running.names)
            {
                sync.names_on_standby = Some((running.names.clone(), running.at));
            }
        }
    }
}

/// When this value was written to the server's files, if it is the last one written.
pub(super) fn written_since(turn: &Turn<'_>, value: &StandbyNames) -> Option<Moment> {
    let written = turn.memory.sync.names_written.as_ref();
    written.and_then(|(names, at)| (names == value).then_some(*at))
}

/// Detects that the server has not applied the written value within `loop_wait`. Something overrides it, most likely ALTER SYSTEM.
pub(super) fn overridden(turn: &Turn<'_>) -> Option<Why> {
    let running = turn.obs.postgres.replication.as_ref()?;
    let value = StandbyNames::Managed(not_in_force(turn, running)?);
    let since = written_since(turn, &value).filter(|_| mode(turn).is_some())?;
    let names = running.names.clone();
    (turn.obs.now.since(since) >= turn.obs.settings.loop_wait)
        .then_some(Why::NamesOverridden { names })
}

/// Takes the next step towards the wanted synchronous state, on a running primary that holds the lease.
pub(super) fn keep(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let Some(mut mode) = mode(turn) else {
        return switched_off(turn, cluster);
    };
    let (Some(replication), Some(Position::Primary { lsn, .. })) =
        (&obs.postgres.replication, &obs.postgres.position)
    else {
        return PASS;
    };
    let fresh = turn.memory.sync.in_force.is_none();
    let in_force = observe_names(turn, replication, *lsn);
    let doubt = in_doubt(turn, cluster, fresh);
    if turn.writes_fail() {
        turn.wake_in(POLL_INTERVAL_MILLIS);
        return PASS;
    }
    if let Some(pending) = not_in_force(turn, replication) {
        turn.wake_in(POLL_INTERVAL_MILLIS);
        if overridden(turn).is_some() {
            return publish_no_standbys(turn, cluster);
        }
        let value = StandbyNames::Managed(pending.clone());
        return match written_since(turn, &value) {
            Some(_) => PASS,
            None => require(turn, replication, pending),
        };
    }
    let me = Node::from(&obs.me);
    let Some(leader) = cluster.sync.leader.as_ref().map(Node::from) else {
        return Some(publish(turn, cluster, 0, &Nodes::new()));
    };
    let names = names::parse(&replication.names);
    let mut found = candidates::candidates(
        &obs.me,
        cluster,
        replication,
        *lsn,
        obs.settings.maximum_lag_on_syncnode,
    );
    let stalled = candidates::put_stalled_last(
        &mut found,
        &mut turn.memory.sync.unmoved,
        *lsn,
        replication.at,
    );
    if mode.style == Style::Quorum
        && obs.settings.synchronous_majority
        && obs.settings.cross_site == CrossSite::Any
    {
        mode.wanted = mode.wanted.max(candidates::for_majority(cluster, &found));
    }
    let allowed = cross_site::arrange(turn, cluster, &found, &stalled, (mode.style, mode.wanted));
    let falls_back = allowed.is_empty() && cross_site::may_fall_back(turn);
    let allowed = if falls_back { found.clone() } else { allowed };
    let active = match mode.style {
        Style::Priority => candidates::picked(&allowed, mode.wanted),
        Style::Quorum => candidates::all(&allowed, mode.wanted),
    };
    let (needed, listed) = required(names.as_ref());
    let is_held_up = active.difference(&stalled).count() < needed;
    let culprit = active.intersection(&stalled).next().filter(|_| is_held_up);
    turn.memory.sync.holds_up_commits = culprit.map(|node| node.name.clone());
    let mut situation = PlanInput {
        reconnecting: is_reconnecting(turn, cluster, &in_force, (needed, &listed), &found),
        ready: ready(&found, &in_force, &listed),
        state: State {
            me,
            leader,
            quorum: usize::try_from(cluster.sync.quorum).unwrap_or(usize::MAX / 4),
            voters: cluster.sync.standbys.iter().map(Node::from).collect(),
            needed,
            listed,
        },
        style: mode.style,
        wanted: mode.wanted,
        strict: mode.strict,
        active,
    };
    match grace::lasts(turn, cluster, replication, &situation, falls_back) {
        Ok(lasts) => situation.reconnecting |= lasts,
        Err(targets) => return Some((Step::AskPeers { targets }, Why::AskingLostStandbys)),
    }
    // Without a standby, strict mode waits for the published ones. One in the wrong site would go on confirming commits.
    let is_misplaced = mode.strict
        && situation.active.is_empty()
        && cross_site::excludes_any(turn, cluster, &situation.state.voters);
    let change = match is_misplaced {
        true => Change::Publish {
            quorum: 0,
            voters: Nodes::new(),
        },
        false => plan::next(&situation),
    };
    second_copy::note_plan(turn, cluster, change == Change::Settled);
    if change == Change::Settled {
        turn.memory.sync.confirms_in_other_site = falls_back && !situation.active.is_empty();
    }
    let spares_one = situation.active.len() > situation.state.needed;
    let known = !doubt && in_force.reference.is_some();
    let rests = known && matches!(change, Change::Settled);
    if !(rests && spares_one && detects_lost_standbys(turn, cluster)) {
        turn.wake_in(POLL_INTERVAL_MILLIS);
    }
    match change {
        Change::Publish { quorum, voters } => Some(publish(turn, cluster, quorum, &voters)),
        Change::Require { .. } | Change::Wait | Change::Settled if doubt => {
            let again = SyncState {
                generation: cluster.sync.generation + 1,
                ..cluster.sync.clone()
            };
            turn.memory.sync.sync_sent = Some(again.revision);
            Some((Step::Write(Write::Sync(again)), Why::SettlingSync))
        }
        Change::Require { needed, listed } => {
            require(turn, replication, text(turn, mode.style, needed, &listed))
        }
        Change::Wait if situation.active.is_empty() && mode.strict => {
            turn.wake_in(200);
            let by_default = second_copy::is_required(turn);
            Some((Step::Rest, Why::CommitsWait { by_default }))
        }
        Change::Wait => {
            let soon = in_force.reference.is_none() && !replication.checkpointing;
            turn.wake_in(if soon { 50 } else { 200 });
            PASS
        }
        Change::Settled => {
            let method = names.map(|names| names.method);
            let settled = text(
                turn,
                mode.style,
                situation.state.needed,
                &situation.state.listed,
            );
            if method.is_none()
                || method == names::parse(settled.as_deref().unwrap_or("")).map(|n| n.method)
            {
                return PASS;
            }
            require(turn, replication, settled)
        }
    }
}

/// Whether the leader learns of a lost standby without polling. That is so if every other member monitors it for an early take-over, because that
/// connection closes when the member dies.
fn detects_lost_standbys(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let takes_part = |member: &Member| member.wal_link != WalLink::Unknown;
    turn.memory.wal_link() != WalLink::Unknown && cluster.members.values().all(takes_part)
}

/// Publishes that there are no synchronous standbys. While `synchronous_standby_names` is overridden, no other member is known to have the commits.
fn publish_no_standbys(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let nobody = Nodes::new();
    let settled = document(turn, cluster, 0, &nobody) == cluster.sync;
    (!settled).then(|| publish(turn, cluster, 0, &nobody))
}

/// The value that was written but has not been seen in force. The value that the server still uses cannot be relied on, because it may be replaced
/// at any moment.
fn not_in_force(turn: &Turn<'_>, replication: &Replication) -> Option<Option<String>> {
    match &turn.obs.postgres.standby_names {
        Some(StandbyNames::Managed(names))
            if names.as_deref().unwrap_or_default() != replication.names
                && names.as_deref() != Some(ISOLATED_PLACEHOLDER) =>
        {
            Some(names.clone())
        }
        Some(StandbyNames::Managed(_) | StandbyNames::Configured) | None => None,
    }
}

/// Tracks the value in force, and the position up to which commits may have been acknowledged before it.
fn observe_names(turn: &mut Turn<'_>, replication: &Replication, lsn: Lsn) -> InForce {
    let at = replication.at;
    let primary_since = turn
        .memory
        .sync
        .in_force
        .as_ref()
        .map_or(at, |known| known.primary_since);
    let mut in_force = turn
        .memory
        .sync
        .in_force
        .take()
        .filter(|known| known.names == replication.names)
        .unwrap_or_else(|| InForce {
            names: replication.names.clone(),
            since: at,
            reference: None,
            primary_since,
        });
    // A commit first checks whether any standby must be waited for, and only the checkpointer sets that flag. It does so when it loads the first
    // value after an empty one, which it may put off until its checkpoint is done.
    let is_applied = turn.memory.sync.commits_wait || !replication.checkpointing;
    if in_force.reference.is_none() && at.since(in_force.since) >= RELOAD_DELAY && is_applied {
        in_force.reference = Some(lsn);
        turn.memory.sync.commits_wait = !in_force.names.is_empty();
    }
    turn.memory.sync.in_force = Some(in_force.clone());
    in_force
}

/// The listed standbys that have every commit acknowledged before they were listed.
fn ready(found: &[Candidate], in_force: &InForce, listed: &Nodes) -> Nodes {
    let Some(reference) = in_force.reference else {
        return Nodes::new();
    };
    found
        .iter()
        .filter(|candidate| listed.contains(&candidate.node) && candidate.holds >= reference)
        .filter(|candidate| match candidate.standing {
            SenderSyncState::Sync | SenderSyncState::Quorum => true,
            SenderSyncState::Async | SenderSyncState::Potential => false,
        })
        .map(|candidate| candidate.node.clone())
        .collect()
}

/// Whether listed standbys may still be connecting to this new primary. Dropping them and listing them again would be wasted work.
fn is_reconnecting(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    in_force: &InForce,
    (needed, listed): (usize, &Nodes),
    found: &[Candidate],
) -> bool {
    // The leader that was replaced still has its member key. If no commit can do without it, any other standby is awaited in its place.
    // Commits may then go on alone sooner, so this applies only where the short limit is set.
    let replaced = turn
        .obs
        .settings
        .stall_failover_timeout
        .and(turn.memory.election.replaced())
        .map(Node::from);
    let replaced = replaced.filter(|it| listed.contains(it) && listed.len() <= needed);
    let is_awaited = |node: &Node| match &replaced {
        Some(replaced) => node != replaced && found.len() < needed,
        None => listed.contains(node),
    };
    let until = in_force.primary_since + turn.obs.settings.loop_wait;
    let missing = cluster.members.values().any(|member| {
        let node = Node::from(&member.name);
        member.state == Some(PgState::Running)
            && member.name != turn.obs.me
            && !member.tags.never_sync()
            && is_awaited(&node)
            && !found.iter().any(|candidate| candidate.node == node)
    });
    missing && turn.obs.now < until
}

/// How many standbys must confirm a commit under this value, and which ones may.
fn required(names: Option<&Names>) -> (usize, Nodes) {
    let Some(names) = names else {
        return (0, Nodes::new());
    };
    let listed: Nodes = names
        .names
        .iter()
        .filter(|name| name.as_str() != STRICT_PLACEHOLDER && name.as_str() != ISOLATED_PLACEHOLDER)
        .filter_map(|name| MemberName::new(name.as_str()).ok())
        .map(|name| Node::from(&name))
        .collect();
    let needed = usize::try_from(names.count).unwrap_or(usize::MAX);
    if listed.is_empty() {
        (1, listed)
    } else {
        (needed.min(listed.len()), listed)
    }
}

/// The names in this value of `synchronous_standby_names`, without quotes.
#[must_use]
pub fn listed_standbys(names: &str) -> Vec<String> {
    names::parse(names).map_or_else(Vec::new, |parsed| parsed.names)
}

/// How many connections PostgreSQL waits for under this value of `synchronous_standby_names`, such as 2 for `ANY 2 (a,b,c)`.
#[must_use]
pub fn standby_count(names: &str) -> usize {
    names::parse(names).map_or(0, |it| usize::try_from(it.count).unwrap_or(usize::MAX))
}

/// How many standbys must confirm a commit under this value of `synchronous_standby_names`.
pub(super) fn needed(names: &str) -> usize {
    required(names::parse(names).as_ref()).0
}

/// The position up to which a primary that has flushed `flushed` can have acknowledged commits, or `None` if too few standbys are connected.
pub(super) fn acknowledged(replication: &Replication, flushed: Lsn) -> Option<Lsn> {
    let (needed, listed) = required(names::parse(&replication.names).as_ref());
    let Some(last) = needed.checked_sub(1) else {
        return Some(flushed);
    };
    let of = |node: &Node| {
        let name = node.name.folded();
        let own = replication
            .standbys
            .iter()
            .filter(|it| it.name.to_lowercase() == name);
        let own =
            own.filter(|it| matches!(it.standing, SenderSyncState::Sync | SenderSyncState::Quorum));
        own.filter_map(|it| it.flushed).min()
    };
    let mut positions: Vec<Lsn> = listed.iter().filter_map(of).collect();
    positions.sort_unstable_by(|a, b| b.cmp(a));
    positions.get(last).map(|at| flushed.min(*at))
}

/// The value of `synchronous_standby_names` that requires `needed` of the `listed` standbys.
fn text(turn: &Turn<'_>, style: Style, needed: usize, listed: &Nodes) -> Option<String> {
    if needed == 0 {
        return None;
    }
    let method = match style {
        Style::Priority if needed == listed.len() || listed.is_empty() => Method::First,
        Style::Priority | Style::Quorum => Method::Any,
    };
    let mut names: Vec<String> = listed
        .iter()
        .map(|node| node.name.application_name().into_owned())
        .collect();
    if names.is_empty() {
        names.push(STRICT_PLACEHOLDER.to_owned());
    }
    let count = u32::try_from(needed.min(names.len())).unwrap_or(u32::MAX);
    names::render(
        &Names {
            method,
            count,
            names,
        },
        version(turn),
    )
}

fn document(turn: &Turn<'_>, cluster: &Cluster, quorum: usize, voters: &Nodes) -> SyncState {
    let mut standbys: Vec<MemberName> = voters.iter().map(|node| node.name.clone()).collect();
    standbys.sort_unstable();
    SyncState {
        revision: cluster.sync.revision,
        leader: Some(turn.obs.me.clone()),
        quorum: u32::try_from(quorum).unwrap_or(u32::MAX),
        standbys,
        generation: cluster.sync.generation,
    }
}

fn publish(turn: &mut Turn<'_>, cluster: &Cluster, quorum: usize, voters: &Nodes) -> (Step, Why) {
    let mut sync = document(turn, cluster, quorum, voters);
    sync.generation += u64::from(sync == cluster.sync);
    let why = if cluster.sync.leader.as_ref() == Some(&turn.obs.me) {
        Why::PublishingSync {
            quorum: sync.quorum,
            standbys: sync.standbys.clone(),
        }
    } else {
        Why::EnablingSync
    };
    turn.memory.sync.sync_sent = Some(cluster.sync.revision);
    (Step::Write(Write::Sync(sync)), why)
}

/// Changes the value on a running primary, and only under a lease confirmed in this turn. A further change in the same turn needs the previous one
/// to have been seen in force.
fn require(turn: &mut Turn<'_>, replication: &Replication, names: Option<String>) -> Choice {
    let tried = &turn.obs.tried;
    match tried.names {
        Some(Outcome::Refused | Outcome::Unknown) => return PASS,
        Some(Outcome::Done) if replication.names == names.as_deref().unwrap_or("") => return PASS,
        Some(Outcome::Done) | None => {}
    }
    if !lease::is_lease_confirmed(turn) {
        return tried
            .renew
            .is_none()
            .then_some((Step::Renew, Why::ConfirmingLease));
    }
    Some(assign(StandbyNames::Managed(names)))
}

fn assign(names: StandbyNames) -> (Step, Why) {
    let why = Why::AssigningNames {
        names: match &names {
            StandbyNames::Configured => Some("the configured value".to_owned()),
            StandbyNames::Managed(names) => names.clone(),
        },
    };
    (Step::SetSynchronousNames(names), why)
}

/// Whether an unanswered write of `sync` may still take effect. It may until the revision that it was based on changes, and meanwhile no standby
/// that it might publish is taken off the list. `fresh` means that nothing is known of earlier writes, because the agent may have been restarted in
/// the middle of one.
fn in_doubt(turn: &mut Turn<'_>, cluster: &Cluster, fresh: bool) -> bool {
    if fresh && turn.memory.sync.sync_sent.is_none() {
        turn.memory.sync.doubt = Some((cluster.sync.revision, turn.obs.now));
    }
    if let Some(based_on) = turn.memory.sync.sync_sent.take() {
        match turn.obs.tried.write {
            Some(Outcome::Unknown) | None => {
                turn.memory.sync.doubt = Some((based_on, turn.obs.now));
            }
            Some(Outcome::Done | Outcome::Refused) => turn.memory.sync.doubt = None,
        }
    }
    // A request is assumed to be in flight for at most one `ttl`.
    let ttl = turn.obs.settings.ttl;
    let (now, revision) = (turn.obs.now, cluster.sync.revision);
    turn.memory
        .sync
        .doubt
        .take_if(|(based_on, since)| *based_on != revision || now.since(*since) > ttl);
    turn.memory.sync.doubt.is_some()
}

/// Cleans up when synchronous mode is off: first removes the document, then resets the list (spec/ha.md §12.7).
fn switched_off(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if turn.writes_fail() {
        return PASS;
    }
    if cluster.sync.leader.is_some() {
        return (turn.obs.tried.write.is_none())
            .then_some((Step::Write(Write::DropSync), Why::DroppingSync));
    }
    match &turn.obs.postgres.standby_names {
        None | Some(StandbyNames::Configured) => PASS,
        Some(StandbyNames::Managed(_)) if turn.obs.tried.names.is_some() => PASS,
        Some(StandbyNames::Managed(_)) if !lease::is_lease_confirmed(turn) => turn
            .obs
            .tried
            .renew
            .is_none()
            .then_some((Step::Renew, Why::ConfirmingLease)),
        Some(StandbyNames::Managed(_)) => Some(assign(StandbyNames::Configured)),
    }
}

/// Prepares the `sync` document and `synchronous_standby_names` before this standby is promoted (spec/ha.md §12.6).
pub(super) fn before_promotion(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let Some(mode) = mode(turn) else {
        return match &turn.obs.postgres.standby_names {
            None | Some(StandbyNames::Configured) => PASS,
            Some(StandbyNames::Managed(_)) => Some(assign(StandbyNames::Configured)),
        };
    };
    // If `sync` has changed, another member led while the votes were counted, and they do not cover the commits acknowledged since. An agent that
    // was restarted during a take-over finds the revision of the vote in the receive stop marker.
    let published = cluster.sync.leader.as_ref() == Some(&turn.obs.me);
    let receive_stop = turn.obs.postgres.receive_stop.filter(|_| !published);
    let elected_under = turn.memory.sync.elected_under;
    let elected_under = elected_under.or(receive_stop.map(|receive_stop| Some(receive_stop.from)));
    if elected_under.is_some_and(|revision| revision != cluster.sync.revision) {
        return Some((Step::Release { publish: None }, Why::PromotionPostponed));
    }
    turn.memory.sync.elected_under = None;
    if overridden(turn).is_some() && !turn.writes_fail() {
        return publish_no_standbys(turn, cluster);
    }
    let me = Node::from(&turn.obs.me);
    // A state left over from quorum mode keeps its quorum, because not all of its voters are up to date.
    let (quorum, others) = match mode.style {
        Style::Priority if !mode.strict => (0, Nodes::new()),
        // The first commits would wait for these members, and one in the wrong site must not confirm them.
        _ if mode.strict
            && cross_site::excludes_any(turn, cluster, &others(turn, cluster, &me)) =>
        {
            (0, Nodes::new())
        }
        Style::Priority | Style::Quorum => (cluster.sync.quorum, others(turn, cluster, &me)),
    };
    let begun = mode.style == Style::Priority || cluster.sync.leader.is_some();
    let quorum = usize::try_from(quorum).unwrap_or(usize::MAX / 4);
    let wanted = document(turn, cluster, quorum, &others);
    // Patroni leaves a quorum's document alone until after the promotion. The old leader, which needs no votes, could then take over again without
    // the commits that this one has acknowledged. The document is written even if it is unchanged, because an earlier write may be in flight.
    if begun && (wanted != cluster.sync || turn.memory.sync.sync_sent.is_none()) {
        return Some(match turn.obs.tried.write {
            None | Some(Outcome::Done) => publish(turn, cluster, quorum, &others),
            Some(Outcome::Refused | Outcome::Unknown) => {
                turn.wake_in(POLL_INTERVAL_MILLIS);
                (Step::Rest, Why::PromotionPostponed)
            }
        });
    }
    let names = names_for_new_primary(turn, cluster, &mode);
    if turn.obs.postgres.standby_names != Some(StandbyNames::Managed(names.clone())) {
        return Some(assign(StandbyNames::Managed(names)));
    }
    // A value that is in the files but not yet in force would not make the new primary's first commits wait.
    let running = turn.obs.postgres.replication.as_ref();
    let in_force =
        running.is_none_or(|running| running.names == names.as_deref().unwrap_or_default());
    if !in_force {
        turn.wake_in(50);
        return Some((Step::Rest, Why::NamesNotInForce));
    }
    // The checkpointer may need longer during a restartpoint. That can last minutes, so the promotion does not wait for it.
    let taken_up = turn.memory.sync.names_on_standby.as_ref()?.1 + RELOAD_DELAY;
    if turn.obs.now < taken_up {
        turn.wake_by(taken_up);
        return Some((Step::Rest, Why::NamesNotInForce));
    }
    PASS
}

/// The `synchronous_standby_names` that the first commits need if this standby is promoted under the published state.
fn names_for_new_primary(turn: &Turn<'_>, cluster: &Cluster, mode: &Mode) -> Option<String> {
    match mode.style {
        Style::Priority if !mode.strict => None,
        Style::Priority => {
            let others = others(turn, cluster, &Node::from(&turn.obs.me));
            text(turn, mode.style, others.len().max(1), &others)
        }
        Style::Quorum => covering(turn, cluster, mode),
    }
}

/// Sets `synchronous_standby_names` in advance on a standby that may be promoted at any moment, because a server needs time to load a new value.
pub(super) fn prepare(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let mode = mode(turn)?;
    let names = StandbyNames::Managed(names_for_new_primary(turn, cluster, &mode));
    let known = turn.obs.postgres.standby_names.as_ref() == Some(&names);
    let tried = turn.obs.tried.names.is_some();
    (!known && !tried).then_some((Step::SetSynchronousNames(names), Why::PreparingToLead))
}

/// Makes `synchronous_standby_names` consistent with the published state before a stopped primary is started again.
pub(super) fn before_start(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let Some(mode) = mode(turn) else {
        return PASS;
    };
    let kept = match &turn.obs.postgres.standby_names {
        Some(StandbyNames::Managed(names)) => {
            let (needed, listed) = required(names::parse(names.as_deref().unwrap_or("")).as_ref());
            let me = Node::from(&turn.obs.me);
            let leader = cluster.sync.leader.as_ref().map_or(me.clone(), Node::from);
            let state = State {
                me,
                leader,
                quorum: usize::try_from(cluster.sync.quorum).unwrap_or(usize::MAX / 4),
                voters: cluster.sync.standbys.iter().map(Node::from).collect(),
                needed,
                listed,
            };
            state.holds() && (needed > 0 || !mode.strict)
        }
        Some(StandbyNames::Configured) | None => false,
    };
    if kept {
        return PASS;
    }
    let names = covering(turn, cluster, &mode);
    if turn.obs.postgres.standby_names == Some(StandbyNames::Managed(names.clone())) {
        return PASS;
    }
    Some(assign(StandbyNames::Managed(names)))
}

/// The recorded leader and standbys, without this member.
fn others(turn: &Turn<'_>, cluster: &Cluster, me: &Node) -> Nodes {
    let mut others = members(cluster);
    others.remove(me);
    if version(turn) < PgVersion(90_600) && others.len() > 1 {
        let old = cluster.sync.leader.as_ref().map(Node::from);
        return old
            .filter(|old| others.contains(old))
            .or_else(|| others.first().cloned())
            .into_iter()
            .collect();
    }
    others
}

fn members(cluster: &Cluster) -> Nodes {
    match &cluster.sync.leader {
        None => Nodes::new(),
        Some(leader) => std::iter::once(leader)
            .chain(&cluster.sync.standbys)
            .map(Node::from)
            .collect(),
    }
}

/// The value that makes commits wait for enough published members that every election includes a member with the commit.
fn covering(turn: &Turn<'_>, cluster: &Cluster, mode: &Mode) -> Option<String> {
    let me = Node::from(&turn.obs.me);
    let mut others = members(cluster);
    let mut all = others.clone();
    all.insert(me.clone());
    others.remove(&me);
    let quorum = usize::try_from(cluster.sync.quorum).unwrap_or(usize::MAX / 4);
    let needed = all
        .len()
        .saturating_sub(quorum + 1)
        .max(usize::from(mode.strict));
    text(turn, mode.style, needed, &others)
}

/// Makes a synchronous standby ask to be released before it stops, because commits would wait for it (spec/ha.md §12.8).
pub(super) fn leave(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    let listed = obs.settings.synchronous != Synchronous::Off
        && !obs.tags.never_sync()
        && cluster
            .sync
            .standbys
            .iter()
            .any(|name| name.matches(&obs.me));
    let led = cluster.leader.as_ref().is_some_and(|leader| {
        leader.name != obs.me && cluster.sync.leader.as_ref() == Some(&leader.name)
    });
    let standby = matches!(obs.postgres.position, Some(Position::Standby { .. }));
    if !listed || !led || !standby || turn.paused() {
        return PASS;
    }
    let since = *turn.memory.sync.leaving.get_or_insert(obs.now);
    let until = since + obs.settings.loop_wait * 2;
    // The leader keeps its last standby in the document, which lets that standby lead if the leader is lost meanwhile.
    let is_kept =
        mode(turn).is_some_and(|it| it.strict && !has_substitute(turn, cluster, it.style));
    if is_kept || obs.now >= until {
        return PASS;
    }
    turn.wake_by(until);
    Some((Step::Rest, Why::LeavingSynchronousDuty))
}

/// Whether another standby can confirm commits in place of this one. In quorum mode, the document lists all that can.
fn has_substitute(turn: &Turn<'_>, cluster: &Cluster, style: Style) -> bool {
    let others = (cluster.members.values())
        .filter(|it| it.name != turn.obs.me && !cluster.is_led_by(&it.name));
    others.filter(|it| !it.tags.never_sync()).any(|it| {
        cluster
            .sync
            .standbys
            .iter()
            .any(|name| name.matches(&it.name))
            || (style == Style::Priority
                && it.replication_state == Some(ReplicationState::Streaming))
    })
}
