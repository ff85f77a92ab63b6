//! Decides whether a primary may write to its stanza.
//!
//! A repository has no locks, and a copy of a cluster has everything that the original has. What tells them apart is that the original still runs.
//! So a leader goes on at once only if it has seen the recorded leader's end. Any other adds a *claim* to the record and waits. An owner that runs
//! refuses the claim for good. If none does, a claimant that continues the recorded history takes the stanza.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::agents::SeenAgents;
use super::branch::{Branch, Foreign, Listing, OwnWal};
use super::{Holder, Identity, Owner, Previous, StanzaRecord, Token, Trust};
use crate::cluster::Primaries;
use crate::types::{MemberName, Moment, SystemId, Timeline, WallTime};

/// The longest time between two readings of the record by its owner.
pub const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// The time that an owner gets for its answer, beyond two of its intervals.
const ANSWER_MARGIN: Duration = Duration::from_secs(2);
/// How many claims and how many refusals a record lists. A cluster that is dropped from either list claims again.
const MAX_LISTED: usize = 64;

/// What a primary knows about itself.
#[derive(Debug, Clone)]
pub struct Leader<'a> {
    pub name: &'a MemberName,
    pub primaries: &'a Primaries,
    pub system_id: &'a SystemId,
    pub wal: &'a OwnWal,
    /// See [`Holder::disk`].
    pub disk: Token,
    /// See [`Holder::instance`].
    pub instance: &'a str,
    pub seen: &'a SeenAgents,
    /// See [`StanzaRecord::unrelated`].
    pub unrelated: Vec<SystemId>,
    /// See [`StanzaRecord::interval`].
    pub interval: Duration,
    /// A number that has not been used.
    pub random: Token,
    /// The records were read no earlier than this.
    pub read_at: Moment,
    /// When an operator has told this cluster to take the stanza.
    pub told: Option<WallTime>,
}

/// A stanza in one repository that can be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stanza {
    pub record: Option<StanzaRecord>,
    pub contents: Contents,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contents {
    /// The stanza has to be created.
    Absent,
    /// It holds data that has nothing to do with this cluster's.
    Unrelated(SystemId),
    /// It holds this data as of the other side of a major upgrade.
    OtherVersion,
    Archive(Listing),
}

/// What a leader remembers until it follows another, or its agent ends.
#[derive(Debug, Clone, Default)]
pub struct Memory {
    /// The identity under which it leads. The store loses that when it is wiped.
    identity: Option<Identity>,
    /// Since when each repository has shown this cluster's claim.
    claimed: BTreeMap<u32, Moment>,
    /// Whom each repository's record has last named, in case it is damaged or deleted.
    holders: BTreeMap<u32, Holder>,
}

/// What a primary may do with its stanza.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// It archives, and takes backups.
    Owner,
    /// It may create or upgrade the stanza.
    Unprepared,
    /// It is the owner, and needs a new timeline because the archive has another history on its own.
    Forked,
    /// It keeps its WAL, and waits for the owner's answer.
    Claiming { until: Moment },
    /// It keeps its WAL until an operator has decided. `leader` is the owner's.
    Contested { leader: String, has_answered: bool },
    /// It is a copy of the owner, and discards its WAL unless that [is only presumed](Primaries::keeps_wal).
    Copy,
    /// No repository will ever accept its WAL, which it discards.
    Unrelated { repository: u32, theirs: SystemId },
}

/// What a primary does, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The store must get this.
    pub identity: Identity,
    /// No promotion may get this timeline number or a lower one.
    pub taken: Option<Timeline>,
    /// The records call more WAL foreign, so the store must confirm that this member still leads. That WAL may be its successor's.
    pub needs_confirmation: bool,
    /// The records to write, by repository.
    pub records: BTreeMap<u32, StanzaRecord>,
    /// The segments that must not go to the archive.
    pub barred: Vec<Foreign>,
    /// The repositories whose archive is this cluster's.
    pub owned: BTreeSet<u32>,
    pub standing: Standing,
}

/// A primary's right to one repository's stanza.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Right {
    Holds,
    Lacks(Standing),
}

impl Memory {
    /// Notes that the store has the plan's identity.
    pub fn note(&mut self, plan: &Plan) {
        self.identity = Some(plan.identity.clone());
    }
}

impl Plan {
    /// Makes the plan's changes to the store's document.
    pub fn note_in(&self, primaries: &mut Primaries, system_id: &SystemId) {
        primaries.stanza = Some(self.identity.clone());
        if let Some(taken) = self.taken {
            let highest = primaries
                .timelines
                .entry(system_id.clone())
                .or_insert(taken);
            *highest = taken.max(*highest);
        }
    }
}

impl Standing {
    #[must_use]
    pub fn is_owner(&self) -> bool {
        matches!(
            self,
            Standing::Owner | Standing::Unprepared | Standing::Forked
        )
    }

    /// WAL goes to all repositories or to none, so the standing with the highest rank counts.
    fn rank(&self) -> u8 {
        match self {
            Standing::Owner | Standing::Unprepared | Standing::Forked => 0,
            Standing::Claiming { .. } => 1,
            Standing::Contested { .. } => 2,
            Standing::Copy => 3,
            Standing::Unrelated { .. } => 4,
        }
    }
}

impl Stanza {
    #[must_use]
    pub fn listing(&self) -> Option<&Listing> {
        match &self.contents {
            Contents::Archive(listing) => Some(listing),
            Contents::Absent | Contents::Unrelated(_) | Contents::OtherVersion => None,
        }
    }

    fn branch(&self) -> Option<&Branch> {
        self.record.as_ref()?.branches.get(&self.listing()?.name)
    }
}

fn is_of_store(identity: &Identity, primaries: &Primaries) -> bool {
    (primaries.fork.as_ref()).is_none_or(|it| identity.fork.as_ref() == Some(&it.id))
}

/// Which archived files the members of a cluster may use.
#[must_use]
pub fn trust(primaries: &Primaries) -> Trust {
    match &primaries.stanza {
        Some(identity) => identity.trust.clone(),
        None if primaries.is_copy() => Trust::Nothing,
        None => Trust::All,
    }
}

/// Decides for a primary that has read `stanzas`, by repository. After it has written a claim, it decides again.
pub fn decide(leader: &Leader<'_>, stanzas: &BTreeMap<u32, Stanza>, memory: &mut Memory) -> Plan {
    let mut identity = identity(leader, stanzas, memory);
    let me = identity.owner;
    let rights: BTreeMap<u32, Right> = (stanzas.iter())
        .map(|(number, stanza)| (*number, right(leader, &identity, (*number, stanza), memory)))
        .collect();
    let lacked = rights.values().filter_map(|it| match it {
        Right::Holds => None,
        Right::Lacks(standing) => Some(standing.clone()),
    });
    let lacked = lacked.max_by_key(Standing::rank);
    let record = |number: &u32, stanza: &Stanza| match &lacked {
        None => as_owner(leader, me, stanza),
        Some(Standing::Copy | Standing::Unrelated { .. }) => None,
        Some(_) => as_claimant(leader, me, stanza, &rights[number]),
    };
    let mut records: BTreeMap<u32, StanzaRecord> = (stanzas.iter())
        .filter_map(|(number, stanza)| Some((*number, record(number, stanza)?)))
        .collect();
    let branches: Vec<(&Branch, Option<&Branch>)> = (stanzas.iter().filter(|_| lacked.is_none()))
        .filter_map(|(number, it)| {
            Some((
                records.get(number)?.branches.get(&it.listing()?.name)?,
                it.branch(),
            ))
        })
        .collect();
    let barred: Vec<Foreign> = branches
        .iter()
        .flat_map(|(it, _)| it.foreign.clone())
        .collect();
    let standing = lacked.unwrap_or(match branches.iter().any(|(it, _)| it.is_forked()) {
        true => Standing::Forked,
        false if branches.is_empty() => Standing::Unprepared,
        false => Standing::Owner,
    });
    let timelines = barred.iter().map(Foreign::timeline);
    let overtaken = (stanzas.values()).find_map(|it| leader.wal.overtaken(it.listing()?));
    identity.trust = match standing {
        // Whoever gets the stanza, the WAL beyond this leader's is another history, which a standby must not replay meanwhile.
        Standing::Claiming { .. } if identity.trust != Trust::Nothing => {
            let after = |it: Foreign| Trust::After(leader.system_id.clone(), it.timeline());
            overtaken.map_or(identity.trust, after)
        }
        Standing::Claiming { .. } => Trust::Nothing,
        // The original's stanza looks absent until its share is mounted.
        Standing::Unprepared if leader.primaries.is_copy() => identity.trust,
        Standing::Contested { .. } | Standing::Copy | Standing::Unrelated { .. } => Trust::Nothing,
        Standing::Owner | Standing::Unprepared | Standing::Forked => {
            let shared = timelines
                .clone()
                .filter(|it| leader.wal.layout.lineage.has(*it));
            (shared.max()).map_or(Trust::All, |it| Trust::After(leader.system_id.clone(), it))
        }
    };
    if !matches!(standing, Standing::Claiming { .. } | Standing::Unprepared) {
        identity.is_contested = matches!(standing, Standing::Contested { .. });
    }
    let needs_confirmation = (branches.iter())
        .any(|(next, last)| next.foreign != last.map_or(&[][..], |it| &it.foreign));
    // A cluster that may have branched off from another archives without a record, and leaves the first record to that other.
    let is_doubtful = |number: &u32| {
        (leader.told, &standing) == (None, &Standing::Owner)
            && !memory.holders.contains_key(number)
            && stanzas[number]
                .listing()
                .is_some_and(|it| it.may_have_competitor)
    };
    records.retain(|number, record| {
        stanzas[number].record.as_ref() != Some(record) && !is_doubtful(number)
    });
    let owned = stanzas
        .iter()
        .filter(|(_, it)| standing.is_owner() && it.listing().is_some());
    Plan {
        identity,
        owned: owned.map(|(number, _)| *number).collect(),
        taken: timelines.max(),
        needs_confirmation,
        records,
        barred,
        standing,
    }
}

/// The identity to act under. A leader that may be a copy of the recorded owner gets an ID of its own, so that the owner can refuse it.
fn identity(leader: &Leader<'_>, stanzas: &BTreeMap<u32, Stanza>, memory: &Memory) -> Identity {
    let (primaries, random) = (leader.primaries, leader.random);
    let mut known = memory.identity.iter().chain(&primaries.stanza);
    let mut identity =
        (known.find(|it| is_of_store(it, primaries)).cloned()).unwrap_or_else(|| Identity {
            owner: Owner {
                family: random,
                id: random,
            },
            fork: primaries.fork.as_ref().map(|it| it.id.clone()),
            succeeds: primaries.stanza.as_ref().map(|it| it.owner.family),
            trust: trust(primaries),
            is_contested: false,
        });
    let may_be_copy = |stanza: &Stanza| {
        let holder = stanza.record.as_ref().map(|it| &it.holder);
        holder
            .filter(|it| it.owner == identity.owner)
            .is_some_and(|holder| {
                let is_succeeded = |it: &str| it == leader.instance || leader.seen.contains(it);
                !(holder.instance.as_deref().is_some_and(is_succeeded)
                    || holder.disk == leader.disk)
                    || stanza
                        .branch()
                        .is_some_and(|it| it.is_beyond(&leader.wal.layout.lineage))
            })
    };
    if stanzas.values().any(may_be_copy) {
        identity.owner.id = random;
    }
    identity
}

fn right(
    leader: &Leader<'_>,
    identity: &Identity,
    (repository, stanza): (u32, &Stanza),
    memory: &mut Memory,
) -> Right {
    let me = identity.owner;
    let claimed = memory.claimed.remove(&repository);
    let is_unused = match &stanza.contents {
        Contents::Unrelated(theirs) => {
            let theirs = theirs.clone();
            return Right::Lacks(Standing::Unrelated { repository, theirs });
        }
        Contents::Absent => true,
        Contents::OtherVersion => false,
        Contents::Archive(listing) => listing.timelines.is_empty(),
    };
    match &stanza.record {
        Some(record) => memory.holders.extend([(repository, record.holder.clone())]),
        None if is_unused => drop(memory.holders.remove(&repository)),
        None => {}
    }
    let is_family =
        (stanza.record.as_ref()).map_or(is_unused, |it| it.holder.owner.family == me.family);
    if leader.told.is_some() {
        return Right::Holds;
    }
    // A copy may have a stanza of its own, which its survivor claims like any other.
    let was_own = (stanza.record.as_ref())
        .is_some_and(|it| Some(it.holder.owner.family) == identity.succeeds);
    if leader.primaries.is_copy() && !is_family && !was_own {
        return Right::Lacks(Standing::Copy);
    }
    let Some(holder) = memory.holders.get(&repository).filter(|it| it.owner != me) else {
        return Right::Holds;
    };
    let contested = |has_answered| {
        let leader = holder.leader.clone();
        Right::Lacks(Standing::Contested {
            leader,
            has_answered,
        })
    };
    let Some(record) = &stanza.record else {
        return contested(false);
    };
    let continues = is_continued(leader, stanza)
        && (stanza.listing()).is_none_or(|it| leader.wal.overtaken(it).is_none());
    if record.refused.contains(&me.id) {
        return contested(true);
    }
    // The recorded leader cannot run anywhere else.
    if record.holder.disk == leader.disk && (continues || is_family) {
        return Right::Holds;
    }
    let since = claimed
        .filter(|_| record.claims.contains(&me.id))
        .unwrap_or(leader.read_at);
    if record.claims.contains(&me.id) {
        memory.claimed.insert(repository, since);
    }
    let until = since + (record.interval.min(MAX_INTERVAL) * 2 + ANSWER_MARGIN);
    if leader.read_at < until {
        Right::Lacks(Standing::Claiming { until })
    } else if is_family || (continues && !was_replaced(leader, me, record)) {
        Right::Holds
    } else {
        contested(false)
    }
}

/// Whether the stanza's recorded timelines go on in the leader's.
fn is_continued(leader: &Leader<'_>, stanza: &Stanza) -> bool {
    (stanza.branch().zip(stanza.listing()))
        .is_none_or(|(branch, listing)| branch.is_continued_by(&leader.wal.layout.lineage, listing))
}

/// Whether this cluster is the one that has lost the stanza by its silence.
fn was_replaced(leader: &Leader<'_>, me: Owner, record: &StanzaRecord) -> bool {
    record
        .previous
        .as_ref()
        .is_some_and(|Previous { holder, .. }| {
            holder.owner.family == me.family
                && (me.family != record.holder.owner.family || holder.disk == leader.disk)
        })
}

fn list<T: PartialEq>(all: &mut Vec<T>, item: T) {
    if !all.contains(&item) {
        all.push(item);
        all.drain(..all.len().saturating_sub(MAX_LISTED));
    }
}

fn as_claimant(
    leader: &Leader<'_>,
    me: Owner,
    stanza: &Stanza,
    right: &Right,
) -> Option<StanzaRecord> {
    let mut record = stanza.record.clone()?;
    match right {
        Right::Lacks(Standing::Claiming { .. }) => list(&mut record.claims, me.id),
        Right::Lacks(_) if was_replaced(leader, me, &record) => {
            record.previous.as_mut()?.is_back = true
        }
        Right::Lacks(_) | Right::Holds => {}
    }
    Some(record)
}

fn as_owner(leader: &Leader<'_>, me: Owner, stanza: &Stanza) -> Option<StanzaRecord> {
    // pgBackRest creates a stanza only in an empty directory.
    if stanza.contents == Contents::Absent {
        return None;
    }
    let holder = Holder {
        owner: me,
        leader: leader.name.to_string(),
        disk: leader.disk,
        instance: Some(leader.instance.to_owned()),
    };
    let mut record = stanza.record.clone().unwrap_or_else(|| StanzaRecord {
        holder: holder.clone(),
        interval: leader.interval,
        claims: Vec::new(),
        refused: Vec::new(),
        previous: None,
        branches: BTreeMap::new(),
        unrelated: Vec::new(),
    });
    let last = std::mem::replace(&mut record.holder, holder);
    let is_heir = last.owner.family != me.family;
    record.interval = leader.interval;
    for theirs in &leader.unrelated {
        list(&mut record.unrelated, theirs.clone());
    }
    for claim in std::mem::take(&mut record.claims) {
        list(&mut record.refused, claim);
    }
    if leader.told.is_some() {
        let previous = record.previous.take().map(|it| it.holder.owner.id);
        previous
            .into_iter()
            .chain([last.owner.id])
            .for_each(|it| list(&mut record.refused, it));
    } else if last.owner != me
        // A restart of this cluster does not settle the fate of one that it has replaced.
        && (is_heir || (record.previous.as_ref()).is_none_or(|it| it.holder.owner.family == me.family))
    {
        record.previous = Some(Previous {
            holder: last.clone(),
            end: (stanza.listing().zip(stanza.branch()))
                .map(|(listing, branch)| (listing.name.clone(), branch.lineage.timeline())),
            is_back: false,
        });
    }
    record.refused.retain(|it| *it != me.id);
    if let Some(listing) = stanza.listing() {
        // Either side may be a copy of the other, or the same cluster before a return to snapshots.
        let has_left = !is_continued(leader, stanza);
        let is_taken = (leader.told.is_some() || has_left) && last.owner != me;
        let mut branch = Branch::next(stanza.branch(), is_heir || is_taken, leader.wal, listing);
        leader.told.inspect(|at| branch.review(*at));
        record.branches.insert(listing.name.clone(), branch);
    }
    Some(record)
}
