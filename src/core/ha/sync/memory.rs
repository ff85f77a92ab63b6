//! What the core remembers about synchronous replication.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ha::memory::Memory;
use crate::ha::observation::StandbyNames;
use crate::ha::waiting_commits::Confirmation;
use crate::types::{Lsn, MemberName, Moment, Revision};

/// How far changes to the synchronous standbys have taken effect.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct SyncMemory {
    /// What `synchronous_standby_names` was last set to, and when.
    pub(super) names_written: Option<(StandbyNames, Moment)>,
    /// The `synchronous_standby_names` in force on this primary, and how far commits were acknowledged before it.
    pub(super) in_force: Option<InForce>,
    /// Commits on this primary have been known to wait for standbys since `synchronous_standby_names` was last empty.
    pub(super) commits_wait: bool,
    /// The `synchronous_standby_names` that this running standby uses, and when it was first seen.
    pub(super) names_on_standby: Option<(String, Moment)>,
    /// The revision of `sync` under which this member was elected. It is kept until it is checked before the promotion.
    pub(super) elected_under: Option<Option<Revision>>,
    /// The base revision and the time of an unanswered write of `sync`, which may still take effect.
    pub(super) doubt: Option<(Option<Revision>, Moment)>,
    /// When this standby began to ask for removal from the synchronous standbys, before it stops.
    pub(super) leaving: Option<Moment>,
    /// The standbys that are behind, each with its position and since when it has been there.
    pub(super) unmoved: BTreeMap<MemberName, (Lsn, Moment)>,
    /// A stalled standby that commits wait for, because no other can replace it.
    pub(super) holds_up_commits: Option<MemberName>,
    /// The base revision of the last write of `sync` under this lease, until `sync::in_doubt` has looked at its outcome.
    pub(super) sync_sent: Option<Option<Revision>>,
    pub(super) admission: Admission,
    pub(super) grace: Option<Grace>,
    pub(super) second_copy: SecondCopy,
    /// See [`Memory::requires_standby`].
    pub(super) requires_standby: bool,
    /// See [`Memory::confirms_in_other_site`].
    pub(super) confirms_in_other_site: bool,
    /// See [`Memory::confirmation`].
    pub(super) confirmation: Option<Confirmation>,
}

/// What decides whether commits wait for standbys that are away (`second_copy`).
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SecondCopy {
    /// The hosts of the members that were last seen with a tag that keeps them from being synchronous.
    pub(super) unwilling: BTreeSet<String>,
    pub(super) standbys: Standbys,
}

/// What this leader knows about the standbys in the `sync` document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Standbys {
    #[default]
    AsPublished,
    /// Commits wait for some. The document is empty for a moment while one standby replaces another.
    ReliedOn,
    /// They have the data from before a restore or an upgrade, and cannot follow until they are repaired.
    Outdated,
}

/// Whether commits go on waiting for standbys that have lost their connection (`grace`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grace {
    Until(Moment),
    Refused,
}

/// Whether a synchronous primary admits clients (`admission`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Admission {
    /// This agent has yet to look at what its predecessor has left.
    #[default]
    Unknown,
    Open,
    /// Clients wait until the standbys have confirmed this position, which is known once the server runs as a primary.
    Closed(Option<(Lsn, Moment)>),
}

/// The value of `synchronous_standby_names` in force on this primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InForce {
    pub(super) names: String,
    /// When the value was first seen.
    pub(super) since: Moment,
    /// The primary's position at a time when every backend must have loaded the value. A standby that has reached this position has every commit
    /// that was acknowledged earlier.
    pub(super) reference: Option<Lsn>,
    /// Since when this server has been seen as a primary.
    pub(super) primary_since: Moment,
}

impl SyncMemory {
    pub(in crate::ha) fn holds_up_commits(&self) -> Option<&MemberName> {
        self.holds_up_commits.as_ref()
    }

    pub(in crate::ha) fn note_written(&mut self, names: StandbyNames, now: Moment) {
        self.names_written = Some((names, now));
    }

    pub(in crate::ha) fn note_sent(&mut self, based_on: Option<Revision>) {
        self.sync_sent = Some(based_on);
    }

    pub(in crate::ha) fn note_elected(&mut self, under: Option<Revision>) {
        self.elected_under = Some(under);
    }

    pub(in crate::ha) fn forget_election(&mut self) {
        self.elected_under = None;
    }

    pub(in crate::ha) fn end_leaving(&mut self) {
        self.leaving = None;
    }

    pub(in crate::ha) fn note_stopped(&mut self) {
        self.in_force = None;
    }
}

impl Memory {
    /// Whether the primary must keep clients from writing, because its standbys may lack the end of its WAL.
    #[must_use]
    pub fn waits_for_standbys(&self) -> bool {
        matches!(self.sync.admission, Admission::Closed(_))
    }

    /// Whether commits wait while every standby is away.
    #[must_use]
    pub fn requires_standby(&self) -> bool {
        self.sync.requires_standby
    }

    /// Whether this primary has fallen back on a standby in a site that `synchronous_cross_site` does not ask for.
    #[must_use]
    pub fn confirms_in_other_site(&self) -> bool {
        self.sync.confirms_in_other_site && self.sync.in_force.is_some()
    }

    /// What the loop has last seen of this primary's standbys. It is `None` if no waiting commit is ever frozen.
    #[must_use]
    pub fn confirmation(&self) -> Option<Confirmation> {
        self.sync.confirmation
    }

    /// Whether this member is about to stop and asks not to be synchronous. Its member document then has `nosync` (spec/ha.md §12.8).
    #[must_use]
    pub fn requests_nosync(&self) -> bool {
        self.sync.leaving.is_some()
    }

    /// Whether it depends on the checkpointer if commits wait for standbys yet. The agent must then query what the checkpointer is doing.
    #[must_use]
    pub fn waits_for_checkpointer(&self) -> bool {
        let is_unapplied = |it: &InForce| it.reference.is_none() && !it.names.is_empty();
        !self.sync.commits_wait && self.sync.in_force.as_ref().is_some_and(is_unapplied)
    }

    /// Whether the first synchronous standbys of this new primary are about to be named. A checkpoint at full speed would keep commits from waiting
    /// for them, and so delay their publication in the store, until it is done.
    #[must_use]
    pub fn sync_names_pending(&self, now: Moment) -> bool {
        let is_new = |it: &InForce| now.since(it.primary_since) < Duration::from_secs(2);
        !self.sync.commits_wait && self.sync.in_force.as_ref().is_some_and(is_new)
    }
}
