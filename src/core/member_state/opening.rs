//! Decides by the roll call whether a member starts its node of the embedded store. Until then it starts no server, admits no voter and contacts
//! no node.

#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use super::successors::{self, Successor};
use super::{AWAY_TIMEOUT, Data, Hosts, MemberState, RollCall, StoreCopy};

/// How long a member that answers is waited for, if it is still reading its disk or has a newer copy of the store.
const STARTING_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a running member waits for a successor to stop. A successor goes on if it does not list these members.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a member's node must not run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blocker {
    /// These members may hold something better.
    Unheard(Hosts),
    /// This member has a newer copy of the store, and must win the store's election.
    NewerStore(String),
    /// This member's store has gone on without this disk's latest state. The member sets its copy of the store aside and joins as a new node.
    LeftBehind(String),
    /// This member's store claims to replace one that has gone on. These members hold that one, and there are none while they are away.
    OriginalGoesOn(Hosts),
    /// This member's store has served beside that member's, which claims to replace it and does not stop.
    SuccessorGoesOn(String),
    /// These members hold another cluster.
    OtherCluster(Hosts),
    /// The stored voters are other hosts than the configured nodes.
    OtherVoters(Hosts),
}

/// Returns what keeps a member from starting its node, after it has `waited` so long. `nodes` are the addresses of the store's configured nodes.
#[must_use]
pub fn blocker(roll: &RollCall, nodes: &[String], waited: Duration) -> Option<Blocker> {
    let Some(store) = &roll.own.store else {
        // A store that is in use knows its system identifier, and a new one is formed only by all of its nodes.
        return other_cluster(roll, nodes).filter(|_| roll.is_start_of_all());
    };
    if let Some(blocker) = claimed(roll, store, waited)
        .or_else(|| disputed(roll, store))
        .or_else(|| copied(roll, store, nodes))
        .or_else(|| left_behind(roll, store))
        .or_else(|| other_cluster(roll, nodes))
    {
        return Some(blocker);
    }
    if copies(roll, store).any(|(_, it)| it.is_current) {
        return None;
    }
    other_voters(roll, store, nodes)
        .or_else(|| unheard(roll, waited))
        .or_else(|| newer_store(roll, store).filter(|_| waited < STARTING_TIMEOUT))
}

/// Whether the answers so far let a member start, whatever the others are going to say. Only a majority's word does, because Raft may prefer the
/// log of members that are not heard yet to that of a running primary.
#[must_use]
pub fn is_settled(roll: &RollCall, nodes: &[String]) -> bool {
    let is_confirmed = match &roll.own.store {
        Some(store) => copies(roll, store).any(|(_, it)| it.is_current),
        None => roll.own.database().is_none() || roll.answers().any(|(_, it)| it.serves()),
    };
    is_confirmed && blocker(roll, nodes, Duration::ZERO).is_none()
}

/// Returns why a running member must stop. It has started while the members that contradict it were away. `contested` is the time since the
/// first of the consecutive roll calls for which [`successors::is_contested`] holds.
#[must_use]
pub fn blocker_while_running(
    roll: &RollCall,
    nodes: &[String],
    contested: Duration,
) -> Option<Blocker> {
    let store = roll.own.store.as_ref()?;
    let competitors =
        roll.hosts(|it| it.is_some_and(|it| it.store.is_some() && is_competitor(roll, nodes, it)));
    // One of two listed members is no majority of the list, but has one of the store together with a witness.
    let is_original =
        |it: &MemberState| it.serves() && store.copied_from.iter().any(|from| it.holds(from));
    let is_outvoted = roll.is_majority(competitors.0.len())
        || (!shares_store(&roll.own) && roll.answers().any(|(_, it)| is_original(it)));
    (successors::opponents(roll).map(Blocker::OriginalGoesOn))
        .or_else(|| claimed_while_running(roll, store, contested))
        .or_else(|| left_behind(roll, store))
        .or_else(|| is_outvoted.then_some(Blocker::OtherCluster(competitors)))
}

/// Keeps a successor from starting once its original has been seen to go on, even while that one is away.
fn disputed(roll: &RollCall, store: &StoreCopy) -> Option<Blocker> {
    let noted = || {
        successors::has_withdrawn(roll, store).then(|| successors::originals(roll, store, |_| true))
    };
    successors::opponents(roll)
        .or_else(noted)
        .map(Blocker::OriginalGoesOn)
}

/// Decides for a starting member whose store another one claims to replace.
fn claimed(roll: &RollCall, store: &StoreCopy, waited: Duration) -> Option<Blocker> {
    let Successor {
        host,
        store: theirs,
    } = successors::successors(roll).find(|it| !successors::has_gone_on(roll, store, it.store))?;
    if successors::is_disputed(roll, theirs, store) {
        return Some(Blocker::SuccessorGoesOn(host.to_owned()));
    }
    // A member that has not answered yet may show that the original has gone on.
    unheard(roll, waited)
        .filter(|_| !theirs.is_current)
        .or_else(|| Some(Blocker::LeftBehind(host.to_owned())))
}

fn claimed_while_running(
    roll: &RollCall,
    store: &StoreCopy,
    contested: Duration,
) -> Option<Blocker> {
    let Successor {
        host,
        store: theirs,
    } = successors::successors(roll).find(|it| it.store.is_current)?;
    // A member that left now could confirm the first commits and then take the majority away, and with it the proof that the cluster has served.
    if successors::is_promoting(roll, store) {
        return None;
    }
    // One roll call is not enough, because a cluster looks lost during each election of its store.
    let goes_on = contested >= SUCCESSOR_TIMEOUT || successors::is_held_by_most(roll, theirs);
    goes_on.then(|| match successors::prevailing(roll) {
        Some(_) => Blocker::LeftBehind(host.to_owned()),
        None => Blocker::SuccessorGoesOn(host.to_owned()),
    })
}

/// Whether `store` is on another copied disk of the cluster that `copy` was made from. It can never start among these nodes.
fn joins_copy(store: &StoreCopy, copy: &StoreCopy, nodes: &[String]) -> bool {
    copy.copied_from.contains(&store.identity)
        && !store.is_open
        && store.voters.len() > 1
        && !store.voters.iter().any(|it| nodes.contains(it))
}

fn copied(roll: &RollCall, store: &StoreCopy, nodes: &[String]) -> Option<Blocker> {
    let is_joined = |it: &StoreCopy| it.is_current && joins_copy(store, it, nodes);
    let (host, _) = roll
        .answers()
        .find(|(_, it)| it.store.as_ref().is_some_and(is_joined))?;
    (!successors::serves(roll, store)).then(|| Blocker::LeftBehind(host.to_owned()))
}

/// The other members' copies of the same store.
fn copies<'a>(
    roll: &'a RollCall,
    store: &'a StoreCopy,
) -> impl Iterator<Item = (&'a str, &'a StoreCopy)> + Clone {
    let all = (roll.answers()).filter_map(|(host, it)| Some((host, it.store.as_ref()?)));
    all.filter(|(_, it)| it.identity == store.identity)
}

fn left_behind(roll: &RollCall, store: &StoreCopy) -> Option<Blocker> {
    let forks = copies(roll, store).filter(|(_, it)| it.history.has_forked_from(&store.history));
    let are_most = forks.clone().count() * 2 > store.voters.len();
    let prevailing =
        (forks.clone()).find(|(_, it)| !store.is_current && (it.is_current || are_most));
    prevailing.map(|(host, _)| Blocker::LeftBehind(host.to_owned()))
}

/// Whether the member has a store that it shares with other voters. One that is its store's only voter may have been started for a trial.
fn shares_store(member: &MemberState) -> bool {
    member.store.as_ref().is_some_and(|it| it.voters.len() > 1)
}

/// Whether two members hold the same cluster, or `None` if that is unknown.
fn is_same_cluster(own: &MemberState, other: &MemberState) -> Option<bool> {
    match (&own.store, &other.store) {
        (Some(mine), Some(theirs))
            if mine.replaces.contains(&theirs.identity)
                || theirs.replaces.contains(&mine.identity) =>
        {
            None
        }
        (Some(mine), Some(theirs)) => Some(mine.identity == theirs.identity),
        // The shared store will judge the other member's data.
        (Some(_), None) if shares_store(own) => None,
        (_, _) => own.database()?.is_related_to(other.database()?),
    }
}

fn is_competitor(roll: &RollCall, nodes: &[String], other: &MemberState) -> bool {
    let stores = roll.own.store.as_ref().zip(other.store.as_ref());
    if stores.is_some_and(|(mine, theirs)| joins_copy(theirs, mine, nodes)) {
        return false;
    }
    let counts = !shares_store(&roll.own) || shares_store(other) || other.has_served;
    counts && is_same_cluster(&roll.own, other) == Some(false)
}

/// Where the members hold different clusters, only one that most of the list holds may start.
fn other_cluster(roll: &RollCall, nodes: &[String]) -> Option<Blocker> {
    let competitors = roll.hosts(|it| it.is_some_and(|it| is_competitor(roll, nodes, it)));
    let agrees = |(_, it): &(&str, &MemberState)| is_same_cluster(&roll.own, it) == Some(true);
    let prevails = roll.is_majority(1 + roll.answers().filter(agrees).count());
    competitors
        .any()
        .filter(|_| !prevails)
        .map(Blocker::OtherCluster)
}

fn other_voters(roll: &RollCall, store: &StoreCopy, nodes: &[String]) -> Option<Blocker> {
    let unlisted = store.voters.iter().filter(|it| !nodes.contains(it));
    if unlisted.count() * 2 <= store.voters.len() {
        return None;
    }
    if store.voters.len() > 1 {
        return Some(Blocker::OtherVoters(Hosts(store.voters.clone())));
    }
    // The volume of a single server becomes the listed cluster, unless that exists already. Only most of its members can tell.
    let silent = roll.hosts(|it| it.is_none_or(|it| it.data == Data::Unread));
    let heard = roll.others.len() + 1 - silent.0.len();
    (!roll.is_majority(heard)).then_some(Blocker::Unheard(silent))
}

fn unheard(roll: &RollCall, waited: Duration) -> Option<Blocker> {
    let awaited = roll.hosts(|answer| match answer {
        None => waited < AWAY_TIMEOUT,
        Some(it) => it.data == Data::Unread && waited < STARTING_TIMEOUT,
    });
    let awaited = awaited.any().filter(|_| roll.is_start_of_all());
    awaited.map(Blocker::Unheard)
}

/// Raft elects any node whose log is as long as those of a majority, so a majority of older disks could overwrite the newest. Until the store has
/// a leader, only a bare majority runs, which includes the newest copy. No other node can get all of its votes.
fn newer_store(roll: &RollCall, store: &StoreCopy) -> Option<Blocker> {
    let copies = copies(roll, store);
    let (host, newest) = copies.clone().max_by_key(|(_, it)| (it.last, it.is_open))?;
    // A member that has handed its vote back adds nothing to a majority. Voters may also be listed under other names than their hosts'.
    let votes = |host: &str| {
        newest
            .voters
            .iter()
            .any(|it| it.rsplit_once(':').is_some_and(|it| it.0 == host))
    };
    let goes_first = |(host, it): &(&str, &StoreCopy)| {
        (votes(host) || !votes(&roll.host))
            && (it.is_open || (it.last, *host) > (store.last, roll.host.as_str()))
    };
    let is_needed = newest.is_open && copies.filter(goes_first).count() * 2 <= store.voters.len();
    (newest.last > store.last && !is_needed).then(|| Blocker::NewerStore(host.to_owned()))
}

impl Blocker {
    /// Whether only an operator can end it.
    #[must_use]
    pub fn is_contradiction(&self) -> bool {
        match self {
            Blocker::OriginalGoesOn(_)
            | Blocker::SuccessorGoesOn(_)
            | Blocker::OtherCluster(_)
            | Blocker::OtherVoters(_) => true,
            Blocker::Unheard(_) | Blocker::NewerStore(_) | Blocker::LeftBehind(_) => false,
        }
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Blocker::Unheard(hosts) => write!(
                f,
                "waiting to hear what these members hold, because it may be newer: {hosts}"
            ),
            Blocker::NewerStore(host) => write!(
                f,
                "waiting for {host}, which has a newer copy of the store, to lead the store"
            ),
            Blocker::LeftBehind(host) => write!(
                f,
                "the cluster has gone on at {host} without this member's latest state, after a restore of disks or `patronictl continue-alone`; \
                 this member joins it as a new node, and keeps its data if that has commits which the cluster lacks"
            ),
            Blocker::OriginalGoesOn(hosts) => write!(
                f,
                "serving no clients: this volume has continued alone, but the cluster that it was to replace is not lost{}. Each side may have \
                 commits that the other lacks. To keep that cluster, run `patronictl rejoin` on this member, which sets its data aside. To keep \
                 this member's data instead, stop the other members, run `patronictl continue-alone` here, and start them again",
                hosts
                    .clone()
                    .any()
                    .map(|it| format!(" and is held by {it}"))
                    .unwrap_or_default()
            ),
            Blocker::SuccessorGoesOn(host) => write!(
                f,
                "serving no clients: `patronictl continue-alone` was run on the volume of {host}, and this cluster has served beside it. Each \
                 side may have commits that the other lacks. To keep the data of {host}, run `patronictl rejoin` on this member, which sets its \
                 own data aside. To keep this cluster instead, stop {host} and move its volume's contents to a safe place"
            ),
            Blocker::OtherCluster(hosts) => write!(
                f,
                "serving no clients: this volume holds a different cluster than {hosts}. Check PATRONI_MEMBERS and the volumes. To join the \
                 cluster of {hosts}, move this volume's contents to a safe place and restart this member; they may be the only copy of that data"
            ),
            Blocker::OtherVoters(voters) => write!(
                f,
                "serving no clients: this volume belongs to a different cluster, whose voters are {voters}, and PATRONI_MEMBERS lists other \
                 hosts. Correct the list, or run `patronictl continue-alone` on this member to turn the volume into an independent cluster"
            ),
        }
    }
}
