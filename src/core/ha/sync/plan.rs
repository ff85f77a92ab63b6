//! Plans the order of changes to the synchronous state (spec/ha.md §12.3, §13). The input is which members may acknowledge a commit, which may
//! elect a leader, and which are connected. The output is the next change, chosen so that every acknowledging set always overlaps every electing
//! set.
//!
//! One rule covers both modes. Priority mode is the case in which every listed standby must confirm, and any published one may lead alone. The plan
//! depends only on the present state, so it simply continues a change that any member left unfinished at any point.
//!
//! When a standby disappears, Patroni's quorum resolver lowers `quorum` in reliance on another that may not have caught up yet. Here a published
//! state is weakened only when the standbys that it relies on have every commit acknowledged before.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use crate::types::MemberName;

/// A member's name, compared case-insensitively as PostgreSQL does.
#[derive(Debug, Clone)]
pub(in crate::ha) struct Node {
    folded: String,
    pub(in crate::ha) name: MemberName,
}

impl From<&MemberName> for Node {
    fn from(name: &MemberName) -> Node {
        Node {
            folded: name.folded(),
            name: name.clone(),
        }
    }
}

impl PartialEq for Node {
    fn eq(&self, other: &Node) -> bool {
        self.folded == other.folded
    }
}

impl Eq for Node {}

impl PartialOrd for Node {
    fn partial_cmp(&self, other: &Node) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Node {
    fn cmp(&self, other: &Node) -> Ordering {
        self.folded.cmp(&other.folded)
    }
}

/// A set of nodes.
pub(in crate::ha) type Nodes = BTreeSet<Node>;

/// The current synchronous state: what is published, and what is in force on the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::ha) struct State {
    /// The primary: this node.
    pub(in crate::ha) me: Node,
    /// Published: the owner of the synchronous state.
    pub(in crate::ha) leader: Node,
    /// Published: how many other members a candidate must find not to be ahead of it.
    pub(in crate::ha) quorum: usize,
    /// Published: the members that are asked in an election.
    pub(in crate::ha) voters: Nodes,
    /// In force here: how many listed standbys must confirm a commit. If this is 1 and the list is empty, no commit can be confirmed.
    pub(in crate::ha) needed: usize,
    /// In force here: the standbys that may confirm a commit.
    pub(in crate::ha) listed: Nodes,
}

impl State {
    /// Whether every set that can acknowledge a commit here overlaps every set that can elect a leader. That requires
    /// |V ∪ {L} ∪ S ∪ {me}| ≤ q + n + 1, and that one of the two groups contains the other.
    /// If only this node is published, only it can be elected.
    pub(in crate::ha) fn holds(&self) -> bool {
        if self.voters.is_empty() && self.leader == self.me {
            return true;
        }
        let mut electing = self.voters.clone();
        electing.insert(self.leader.clone());
        let mut acknowledging = self.listed.clone();
        acknowledging.insert(self.me.clone());
        let all = electing.union(&acknowledging).count();
        all <= self.quorum + self.needed + 1
            && (electing.is_subset(&acknowledging) || acknowledging.is_subset(&electing))
    }

    fn with_published(&self, quorum: usize, voters: Nodes) -> State {
        State {
            leader: self.me.clone(),
            quorum,
            voters,
            ..self.clone()
        }
    }

    fn with_required(&self, needed: usize, listed: Nodes) -> State {
        State {
            needed,
            listed,
            ..self.clone()
        }
    }
}

/// How the state is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::ha) enum Style {
    /// A fixed number of named standbys, each of which has every acknowledged commit.
    Priority,
    /// Any `wanted` of all the standbys confirm a commit.
    Quorum,
}

/// The planner's input: the current state and the wanted one.
#[derive(Debug, Clone)]
pub(in crate::ha) struct PlanInput {
    pub(in crate::ha) state: State,
    pub(in crate::ha) style: Style,
    /// How many standbys should confirm a commit.
    pub(in crate::ha) wanted: usize,
    /// Commits wait rather than run unreplicated.
    pub(in crate::ha) strict: bool,
    /// The standbys that are connected and picked to be synchronous.
    pub(in crate::ha) active: Nodes,
    /// The listed standbys that are known to have every commit acknowledged before the present list was in force.
    pub(in crate::ha) ready: Nodes,
    /// Listed standbys may still be connecting to this primary, so they must not be dropped yet.
    pub(in crate::ha) reconnecting: bool,
}

/// The next change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::ha) enum Change {
    /// Publish this state with this member as its leader.
    Publish { quorum: usize, voters: Nodes },
    /// Require `needed` of the `listed` standbys to confirm each commit. If some are needed and none is listed, no commit can be confirmed.
    Require { needed: usize, listed: Nodes },
    /// No change is possible until a standby catches up or reconnects.
    Wait,
    /// The state is the desired one, so nothing changes.
    Settled,
}

/// Returns the next change.
pub(in crate::ha) fn next(situation: &PlanInput) -> Change {
    let state = &situation.state;
    if state.leader != state.me {
        return take_over(situation);
    }
    if !state.holds() {
        // The setting or the document was changed from outside. Only this primary is known to have the commits acknowledged meanwhile.
        return publish(0, Nodes::new());
    }
    let active = &situation.active;
    if situation.reconnecting {
        return Change::Wait;
    }
    let wanted = match situation.style {
        Style::Priority => active.len(),
        Style::Quorum => situation.wanted.max(1).min(active.len()),
    };
    if active.is_empty() && situation.strict {
        return nobody_left(state);
    }
    if (state.needed, &state.listed) != (wanted, active) {
        let required = state.with_required(wanted, active.clone());
        if required.holds() {
            return Change::Require {
                needed: wanted,
                listed: active.clone(),
            };
        }
        return match situation.style {
            Style::Priority => reduce(situation),
            Style::Quorum => tighten(state, wanted, active),
        };
    }
    match situation.style {
        Style::Priority => publish_ready(situation),
        Style::Quorum => publish_voters(situation),
    }
}

fn publish(quorum: usize, voters: Nodes) -> Change {
    Change::Publish { quorum, voters }
}

/// Takes over a document that names another leader. In quorum mode, that leader and its voters remain the voters. This member's
/// `synchronous_standby_names` was already set accordingly before its promotion.
fn take_over(situation: &PlanInput) -> Change {
    let state = &situation.state;
    let mut voters = state.voters.clone();
    voters.remove(&state.me);
    voters.insert(state.leader.clone());
    let taken = state.with_published(state.quorum, voters);
    if situation.style == Style::Quorum && state.holds() && taken.holds() {
        publish(taken.quorum, taken.voters)
    } else {
        publish(0, Nodes::new())
    }
}

/// Plans for strict mode without any standby: commits wait for the members that could also elect a leader.
fn nobody_left(state: &State) -> Change {
    let needed = state.voters.len().saturating_sub(state.quorum).max(1);
    let listed = state.voters.clone();
    if (state.needed, &state.listed) == (needed, &listed) {
        return Change::Wait;
    }
    Change::Require { needed, listed }
}

/// In priority mode, before a listed standby is dropped, publishes only the standbys that confirm every commit both before and after the change.
fn reduce(situation: &PlanInput) -> Change {
    let state = &situation.state;
    let kept: Nodes = state
        .voters
        .iter()
        .filter(|node| situation.active.contains(node) && state.listed.contains(node))
        .filter(|node| state.quorum == 0 || situation.ready.contains(node))
        .cloned()
        .collect();
    if state.with_published(0, kept.clone()).holds() {
        publish(0, kept)
    } else {
        publish(0, Nodes::new())
    }
}

/// In quorum mode, handles the case where neither order of the two changes is safe. It publishes a state that asks more voters than the old or the
/// new list needs. Later steps change the list and then relax the state again.
fn tighten(state: &State, wanted: usize, active: &Nodes) -> Change {
    if active.is_empty() {
        return publish(0, Nodes::new());
    }
    let voters: Nodes = state
        .voters
        .iter()
        .chain(&state.listed)
        .chain(active)
        .cloned()
        .collect();
    let added = voters.difference(&state.voters).count();
    let quorum =
        (voters.len() - wanted.min(state.needed).min(voters.len())).max(state.quorum + added);
    if quorum < voters.len() && state.with_published(quorum, voters.clone()).holds() {
        publish(quorum, voters)
    } else {
        publish(0, Nodes::new())
    }
}

/// In priority mode, once the list is as wanted, publishes every standby that is up to date.
fn publish_ready(situation: &PlanInput) -> Change {
    let state = &situation.state;
    let voters: Nodes = situation
        .active
        .iter()
        .filter(|node| {
            situation.ready.contains(node) || (state.quorum == 0 && state.voters.contains(node))
        })
        .cloned()
        .collect();
    if (state.quorum, &state.voters) != (0, &voters) {
        publish(0, voters)
    } else if voters == situation.active {
        Change::Settled
    } else {
        Change::Wait
    }
}

/// In quorum mode, once the list is as wanted, publishes the voters. A candidate must ask enough of them that one has every commit, including those
/// acknowledged under earlier lists. So either enough voters are known to have those commits, or it asks no fewer of the old voters than before.
fn publish_voters(situation: &PlanInput) -> Change {
    let (state, active) = (&situation.state, &situation.active);
    if active.is_empty() {
        return if state.voters.is_empty() {
            Change::Settled
        } else {
            publish(0, Nodes::new())
        };
    }
    let ready = active.intersection(&situation.ready).count();
    let by_ready = active.len() - ready;
    let as_before = state.quorum + active.difference(&state.voters).count();
    let settled = active.len() - state.needed.min(active.len());
    let quorum = if state.voters.is_empty() {
        by_ready.max(settled)
    } else {
        by_ready.min(as_before).max(settled)
    };
    if quorum >= active.len() {
        return Change::Wait;
    }
    if (state.quorum, &state.voters) != (quorum, active) {
        publish(quorum, active.clone())
    } else if quorum == settled {
        Change::Settled
    } else {
        Change::Wait
    }
}
