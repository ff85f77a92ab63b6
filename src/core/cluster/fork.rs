//! What `continue-alone` makes of a cluster's documents. The command starts a new store from one member's disk, which *forks* the cluster.

use std::collections::BTreeSet;

use super::stanza::Trust;
use super::{Cluster, Primaries, Status};
use crate::moving::{Move, Phase, Route};
use crate::types::{SystemId, Timeline};

/// The record of the latest `continue-alone`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Fork {
    /// Random text that is new at each run of the command.
    pub id: String,
    pub kind: ForkKind,
    /// Only its hosts' names have made the cluster a copy, and no operator has confirmed that.
    pub is_presumed: bool,
    /// It has given up the WAL that it had kept as a presumed copy.
    pub has_dropped_wal: bool,
    /// The data, and the highest timeline that the old store knew. Other hosts may still write on that one or an earlier one.
    pub after: Option<(SystemId, Timeline)>,
    /// The identities of the stores that this one was made as a copy of. It replaces them if it is a successor nevertheless.
    pub copied_from: BTreeSet<String>,
    /// The data has yet to be searched for the original's effects.
    pub has_inherited_effects: bool,
    /// The effects that the copy disables. Each is listed before it is disabled, and until a successor has enabled it again.
    pub disabled: BTreeSet<Effect>,
}

/// Something in the data that acts outside of the cluster, and that a copy must not repeat.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    Subscription { database: String, name: String },
    CronJob { database: String, id: i64 },
}

/// What a forked cluster is to its original.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ForkKind {
    /// It takes the place of a cluster whose other members are lost.
    #[default]
    Successor,
    /// It runs beside the original, and leaves alone what the original uses.
    Copy,
}

/// What an operator means by `continue-alone`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Intent {
    /// To go on without lost members. The survivor of a copy is still a copy of the same original.
    #[default]
    Survive,
    Copy,
    /// Probably a copy, because no host has one of the original's names.
    PresumedCopy,
    /// To take the original's place, whatever the hosts are called.
    Replace,
}

impl Intent {
    #[must_use]
    pub fn is_copy(self) -> bool {
        matches!(self, Intent::Copy | Intent::PresumedCopy)
    }
}

impl Primaries {
    /// See [`Cluster::is_copy`].
    #[must_use]
    pub fn is_copy(&self) -> bool {
        (self.fork.as_ref()).is_some_and(|it| it.kind == ForkKind::Copy)
    }

    /// The fork of a copy that has no stanza of its own.
    #[must_use]
    pub fn copy_without_stanza(&self) -> Option<&Fork> {
        let has_none =
            (self.stanza.as_ref()).is_none_or(|it| it.trust == Trust::Nothing && !it.is_contested);
        self.fork.as_ref().filter(|_| self.is_copy() && has_none)
    }

    /// The fork of a cluster that archives nothing because it is taken for a copy, although it may be the original.
    #[must_use]
    pub fn presumed_copy(&self) -> Option<&Fork> {
        self.copy_without_stanza().filter(|it| it.is_presumed)
    }

    /// Whether a presumed copy still keeps its WAL for the original's archive.
    #[must_use]
    pub fn keeps_wal(&self) -> bool {
        self.presumed_copy().is_some_and(|it| !it.has_dropped_wal)
    }
}

impl Cluster {
    /// Whether `continue-alone` has made this cluster as a copy of one that may still run.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.primaries.is_copy()
    }

    /// Whether this is a copy in whose data the original's subscriptions and scheduled jobs are still enabled.
    #[must_use]
    pub fn has_inherited_effects(&self) -> bool {
        self.is_copy() && (self.primaries.fork.as_ref()).is_some_and(|it| it.has_inherited_effects)
    }

    /// Whether servers must run without subscriptions and scheduled jobs. A physical move's copy has those of its source, and would take
    /// changes from their slots as soon as it is promoted beside it.
    #[must_use]
    pub fn must_be_quiet(&self) -> bool {
        let moving = self.config.as_ref().and_then(|it| Move::of(&it.data));
        self.has_inherited_effects()
            || moving.is_some_and(|it| it.phase == Phase::Detaching && it.route == Route::Physical)
    }

    /// The documents that the new store gets in a changed form. The rest of `status` is about WAL that only the other members may have.
    /// `ancestors` are the identities of the old store, and of those that it has replaced.
    #[must_use]
    pub fn forked(&self, id: String, intent: Intent, ancestors: &[String]) -> (Primaries, Status) {
        let kind = match intent {
            Intent::Copy | Intent::PresumedCopy => ForkKind::Copy,
            Intent::Survive if self.is_copy() => ForkKind::Copy,
            Intent::Survive | Intent::Replace => ForkKind::Successor,
        };
        let after = self.system_id().map(|system_id| {
            let reserved = self.primaries.timelines.get(system_id).copied();
            let highest = reserved.max(self.timeline());
            (system_id.clone(), highest.unwrap_or(Timeline(1)))
        });
        let mut fork = Fork {
            id,
            kind,
            after,
            ..self.primaries.fork.clone().unwrap_or_default()
        };
        let mut primaries = self.primaries.clone();
        fork.has_dropped_wal &= self.primaries.copy_without_stanza().is_some();
        if intent.is_copy() {
            fork.is_presumed = intent == Intent::PresumedCopy;
            // A copy must neither wait for the original's primary nor ask it to stop.
            primaries.unleased.clear();
            primaries.stanza = None;
            fork.copied_from.extend(ancestors.iter().cloned());
            fork.has_inherited_effects = true;
        }
        primaries.fork = Some(fork);
        let status = Status {
            unarchived: self.status.unarchived.clone(),
            ..Status::default()
        };
        (primaries, status)
    }
}
