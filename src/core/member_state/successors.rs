//! Judges between a store that `continue-alone` has made, the *successor*, and the store that it claims to replace, the *original*.
//!
//! The claim is an operator's word that the original is lost. It is wrong if the original has gone on, as after a drill on a snapshot. Each member
//! that sees this notes the claim as *disputed*, and no data is set aside for a disputed claim without another command.

use super::{Hosts, MemberState, RollCall, StoreCopy};
use crate::types::WallTime;

/// A member whose store claims to replace this member's.
#[derive(Clone, Copy)]
pub(super) struct Successor<'a> {
    pub(super) host: &'a str,
    pub(super) store: &'a StoreCopy,
}

/// The members that have a copy of this store, which may include this member.
fn holders<'a>(roll: &'a RollCall, store: &'a StoreCopy) -> impl Iterator<Item = &'a MemberState> {
    let all = roll.answers().map(|(_, it)| it).chain([&roll.own]);
    all.filter(|it| it.holds(&store.identity))
}

pub(super) fn is_held_by_most(roll: &RollCall, store: &StoreCopy) -> bool {
    roll.is_majority(holders(roll, store).count())
}

pub(super) fn serves(roll: &RollCall, store: &StoreCopy) -> bool {
    holders(roll, store).any(MemberState::serves)
}

/// Whether a member has been elected, and has yet to serve.
pub(super) fn is_promoting(roll: &RollCall, store: &StoreCopy) -> bool {
    let is_current = |it: &MemberState| it.store.as_ref().is_some_and(|it| it.is_current);
    holders(roll, store).any(|it| it.has_key && !it.has_served && is_current(it))
}

fn served_at(roll: &RollCall, store: &StoreCopy) -> Option<WallTime> {
    holders(roll, store)
        .filter_map(|it| it.notes.served_at)
        .max()
}

/// Whether a holder of `by` has noted the claim of `successor` as disputed.
pub(super) fn is_disputed(roll: &RollCall, successor: &StoreCopy, by: &StoreCopy) -> bool {
    holders(roll, by).any(|it| it.notes.disputed.contains(&successor.identity))
}

/// Whether the successor knows that its claim is disputed, and so serves nobody.
pub(super) fn has_withdrawn(roll: &RollCall, successor: &StoreCopy) -> bool {
    is_disputed(roll, successor, successor) && !is_held_by_most(roll, successor)
}

/// Whether the original is not lost. If neither side runs, nothing but the clocks tells a survivor from the volume of an old drill.
pub(super) fn has_gone_on(roll: &RollCall, original: &StoreCopy, successor: &StoreCopy) -> bool {
    let is_current = |it: &MemberState| it.store.as_ref().is_some_and(|it| it.is_current);
    serves(roll, original)
        || (!holders(roll, successor).any(is_current)
            && !is_held_by_most(roll, successor)
            && served_at(roll, original) > served_at(roll, successor))
}

/// The members that uphold a claim to replace this member's store.
pub(super) fn successors(roll: &RollCall) -> impl Iterator<Item = Successor<'_>> {
    roll.answers().filter_map(|(host, it)| {
        let store = it.store.as_ref()?;
        let successors = store.replaces.iter().any(|it| roll.own.holds(it));
        (successors && !has_withdrawn(roll, store)).then_some(Successor { host, store })
    })
}

/// The member whose running store takes the place of this member's, because that neither serves nor has served beside it.
pub(crate) fn prevailing(roll: &RollCall) -> Option<&str> {
    let mine = roll.own.store.as_ref()?;
    let Successor { host, store } = successors(roll).find(|it| it.store.is_current)?;
    (!serves(roll, mine) && !is_disputed(roll, store, mine)).then_some(host)
}

/// The members that hold a store which `successor` claims to replace, and that `fits`.
pub(super) fn originals(
    roll: &RollCall,
    successor: &StoreCopy,
    fits: impl Fn(&StoreCopy) -> bool,
) -> Hosts {
    roll.hosts(|answer| {
        let store = answer.and_then(|it| it.store.as_ref());
        store.is_some_and(|it| successor.replaces.contains(&it.identity) && fits(it))
    })
}

/// The members that show the claim of this member's store to be wrong. A store that most of the list holds is the cluster in any case.
pub(super) fn opponents(roll: &RollCall) -> Option<Hosts> {
    let mine = roll.own.store.as_ref()?;
    if mine.replaces.is_empty() || is_held_by_most(roll, mine) {
        return None;
    }
    // Members that have changed to an external store name none, and cannot be using one whose only voter has not started.
    let elsewhere = roll.hosts(|it| it.is_some_and(|it| it.has_served && it.store.is_none()));
    let are_original =
        !mine.is_open && mine.voters.len() == 1 && roll.is_majority(elsewhere.0.len());
    let told = originals(roll, mine, |it| has_gone_on(roll, it, mine));
    told.any().or(are_original.then_some(elsewhere))
}

/// The identities of the stores whose claims this member must note as disputed, and has not yet.
#[must_use]
pub fn newly_disputed(roll: &RollCall) -> Vec<String> {
    let Some(mine) = &roll.own.store else {
        return Vec::new();
    };
    let against_mine = successors(roll)
        .map(|it| it.store)
        .filter(|_| serves(roll, mine));
    let all = against_mine.chain(opponents(roll).map(|_| mine));
    all.map(|it| it.identity.clone())
        .filter(|it| !roll.own.notes.disputed.contains(it))
        .collect()
}

/// Whether a running store claims to replace this member's.
#[must_use]
pub fn is_contested(roll: &RollCall) -> bool {
    successors(roll).any(|it| it.store.is_current)
}

/// The node whose store a witness must join in place of its own. A witness has no data, and follows the only store that has a majority.
#[must_use]
pub fn successor_for_witness<'a>(
    own: &StoreCopy,
    others: &'a [(String, StoreCopy)],
) -> Option<&'a str> {
    let is_same =
        |it: &StoreCopy| it.identity == own.identity && !it.history.has_forked_from(&own.history);
    let mut current = others.iter().filter(|(_, it)| it.is_current);
    // A running witness may be the vote that a member of its store needs. That member judges the claim, and goes first.
    let is_needed = |it: &StoreCopy| is_same(it) && (it.is_current || own.is_open);
    if own.is_current || others.iter().any(|(_, it)| is_needed(it)) {
        return None;
    }
    let found =
        current.find(|(_, it)| it.identity == own.identity || it.replaces.contains(&own.identity));
    found.map(|(address, _)| address.as_str())
}
