//! Decides by the roll call whether a member starts its node of the embedded store. Until then it starts no server, admits no voter and contacts
//! no node.

#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use super::{AWAY_TIMEOUT, Data, Holdings, Hosts, RollCall, StoreCopy};

/// How long a member that answers is waited for, if it is still reading its disk or has a newer copy of the store.
const STARTING_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a member's node must not run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hindrance {
    /// These members may hold something better.
    Unheard(Hosts),
    /// This member has a newer copy of the store, and must win the store's election.
    NewerStore(String),
    /// This member's store has gone on without this disk's latest state. The member sets its copy of the store aside and joins as a new node.
    LeftBehind(String),
    /// These members hold another cluster.
    OtherCluster(Hosts),
    /// The stored voters are other hosts than the configured nodes.
    OtherVoters(Hosts),
}

/// Returns what keeps a member from starting its node, after it has `waited` so long. `nodes` are the addresses of the store's configured nodes.
#[must_use]
pub fn hindrance(roll: &RollCall, nodes: &[String], waited: Duration) -> Option<Hindrance> {
    let Some(store) = &roll.own.store else {
        // A store that is in use knows its system identifier, and a new one is formed only by all of its nodes.
        return other_cluster(roll).filter(|_| roll.is_start_of_all());
    };
    if let Some(hindrance) = left_behind(roll, store).or_else(|| other_cluster(roll)) {
        return Some(hindrance);
    }
    if copies(roll, store).any(|(_, it)| it.is_current) {
        return None;
    }
    other_voters(roll, store, nodes)
        .or_else(|| unheard(roll, waited))
        .or_else(|| newer_store(roll, store).filter(|_| waited < STARTING_TIMEOUT))
}

/// Returns why a running member must stop. It has started while the members that contradict it were away.
#[must_use]
pub fn hindrance_while_running(roll: &RollCall) -> Option<Hindrance> {
    let store = roll.own.store.as_ref()?;
    let rivals = roll.hosts(|it| it.is_some_and(|it| it.store.is_some() && is_rival(roll, it)));
    left_behind(roll, store)
        .or_else(|| (roll.is_majority(rivals.0.len())).then_some(Hindrance::OtherCluster(rivals)))
}

/// The other members' copies of the same store.
fn copies<'a>(
    roll: &'a RollCall,
    store: &'a StoreCopy,
) -> impl Iterator<Item = (&'a str, &'a StoreCopy)> + Clone {
    let all = (roll.answers()).filter_map(|(host, it)| Some((host, it.store.as_ref()?)));
    all.filter(|(_, it)| it.identity == store.identity)
}

fn left_behind(roll: &RollCall, store: &StoreCopy) -> Option<Hindrance> {
    let replaces = |it: &StoreCopy| it.replaces.contains(&store.identity);
    let successor = (roll.answers()).find(|(_, it)| it.store.as_ref().is_some_and(replaces));
    let forks = copies(roll, store).filter(|(_, it)| it.history.has_forked_from(&store.history));
    let are_most = forks.clone().count() * 2 > store.voters.len();
    let prevailing =
        (forks.clone()).find(|(_, it)| !store.is_current && (it.is_current || are_most));
    let host = (successor.map(|it| it.0)).or(prevailing.map(|it| it.0))?;
    Some(Hindrance::LeftBehind(host.to_owned()))
}

/// Whether the member has a store that it shares with other voters. One that is its store's only voter may have been started for a trial.
fn shares_store(member: &Holdings) -> bool {
    member.store.as_ref().is_some_and(|it| it.voters.len() > 1)
}

/// Whether two members hold the same cluster, or `None` if that is unknown.
fn is_same_cluster(own: &Holdings, other: &Holdings) -> Option<bool> {
    match (&own.store, &other.store) {
        (Some(mine), Some(theirs)) if mine.replaces.contains(&theirs.identity) => None,
        (Some(mine), Some(theirs)) => Some(mine.identity == theirs.identity),
        // The shared store will judge the other member's data.
        (Some(_), None) if shares_store(own) => None,
        (_, _) => own.database()?.is_related_to(other.database()?),
    }
}

fn is_rival(roll: &RollCall, other: &Holdings) -> bool {
    let counts = !shares_store(&roll.own) || shares_store(other) || other.has_served;
    counts && is_same_cluster(&roll.own, other) == Some(false)
}

/// Where the members hold different clusters, only one that most of the list holds may start.
fn other_cluster(roll: &RollCall) -> Option<Hindrance> {
    let rivals = roll.hosts(|it| it.is_some_and(|it| is_rival(roll, it)));
    let agrees = |(_, it): &(&str, &Holdings)| is_same_cluster(&roll.own, it) == Some(true);
    let prevails = roll.is_majority(1 + roll.answers().filter(agrees).count());
    rivals
        .any()
        .filter(|_| !prevails)
        .map(Hindrance::OtherCluster)
}

fn other_voters(roll: &RollCall, store: &StoreCopy, nodes: &[String]) -> Option<Hindrance> {
    let unlisted = store.voters.iter().filter(|it| !nodes.contains(it));
    if unlisted.count() * 2 <= store.voters.len() {
        return None;
    }
    if store.voters.len() > 1 {
        return Some(Hindrance::OtherVoters(Hosts(store.voters.clone())));
    }
    // The volume of a single server becomes the listed cluster, unless that exists already. Only most of its members can tell.
    let silent = roll.hosts(|it| it.is_none_or(|it| it.data == Data::Unread));
    let heard = roll.others.len() + 1 - silent.0.len();
    (!roll.is_majority(heard)).then_some(Hindrance::Unheard(silent))
}

fn unheard(roll: &RollCall, waited: Duration) -> Option<Hindrance> {
    let awaited = roll.hosts(|answer| match answer {
        None => waited < AWAY_TIMEOUT,
        Some(it) => it.data == Data::Unread && waited < STARTING_TIMEOUT,
    });
    let awaited = awaited.any().filter(|_| roll.is_start_of_all());
    awaited.map(Hindrance::Unheard)
}

/// Raft elects any node whose log is as long as those of a majority, so a majority of older disks could overwrite the newest. Until the store has
/// a leader, only a bare majority runs, which includes the newest copy. No other node can get all of its votes.
fn newer_store(roll: &RollCall, store: &StoreCopy) -> Option<Hindrance> {
    let copies = copies(roll, store);
    let (host, newest) = copies.clone().max_by_key(|(_, it)| (it.last, it.is_open))?;
    let goes_first = |(host, it): &(&str, &StoreCopy)| {
        it.is_open || (it.last, *host) > (store.last, roll.host.as_str())
    };
    let is_needed = newest.is_open && copies.filter(goes_first).count() * 2 <= store.voters.len();
    (newest.last > store.last && !is_needed).then(|| Hindrance::NewerStore(host.to_owned()))
}

impl Hindrance {
    /// Whether only an operator can end it.
    #[must_use]
    pub fn is_contradiction(&self) -> bool {
        match self {
            Hindrance::OtherCluster(_) | Hindrance::OtherVoters(_) => true,
            Hindrance::Unheard(_) | Hindrance::NewerStore(_) | Hindrance::LeftBehind(_) => false,
        }
    }
}

impl fmt::Display for Hindrance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Hindrance::Unheard(hosts) => write!(
                f,
                "waiting to hear what these members hold, because it may be newer: {hosts}"
            ),
            Hindrance::NewerStore(host) => write!(
                f,
                "waiting for {host}, which has a newer copy of the store, to lead the store"
            ),
            Hindrance::LeftBehind(host) => write!(
                f,
                "the cluster has gone on at {host} without this member's latest state, after a restore of disks or `patronictl continue-alone`; \
                 this member joins it as a new node, and keeps its data if that has commits which the cluster lacks"
            ),
            Hindrance::OtherCluster(hosts) => write!(
                f,
                "serving no clients: this volume holds a different cluster than {hosts}. Check PATRONI_MEMBERS and the volumes. To join the \
                 cluster of {hosts}, move this volume's contents to a safe place and restart this member; they may be the only copy of that data"
            ),
            Hindrance::OtherVoters(voters) => write!(
                f,
                "serving no clients: this volume belongs to a different cluster, whose voters are {voters}, and PATRONI_MEMBERS lists other \
                 hosts. Correct the list, or run `patronictl continue-alone` on this member to turn the volume into an independent cluster"
            ),
        }
    }
}
