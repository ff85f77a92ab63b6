//! Decides which cluster owns a stanza, and which of its WAL is that cluster's history.
//!
//! Every copy of the data has the same system identifier, and any of them can make a timeline. So the owner's leader keeps a [`StanzaRecord`] in each
//! repository. [`ownership`] decides by it whether a primary may archive, [`branch`] keeps it up to date, and [`succession`] tells the
//! owner's timelines from the others.

pub mod agents;
pub mod branch;
pub mod ownership;
pub mod succession;
pub mod wire;

use std::collections::BTreeMap;
use std::time::Duration;

pub use crate::cluster::stanza::{Identity, Owner, Token, Trust};
use crate::types::{SystemId, Timeline};
use branch::Branch;

/// What a repository says about a stanza.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StanzaRecord {
    pub holder: Holder,
    /// How often the owner reads the record, and so how soon it answers a claim.
    pub interval: Duration,
    /// The clusters that take the stanza unless the owner answers.
    pub claims: Vec<Token>,
    /// The clusters that have run beside the owner. Only an operator can give them the stanza.
    pub refused: Vec<Token>,
    /// The owner that has lost the stanza by its silence.
    pub previous: Option<Previous>,
    /// The owner's history in each archive. A stanza has one archive for each major upgrade, with a name such as `17-1`.
    pub branches: BTreeMap<String, Branch>,
    /// The data that the owner has found under the stanza's name in its other repositories. A restore leaves those out too.
    pub unrelated: Vec<SystemId>,
}

/// An owner and its last leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    pub owner: Owner,
    /// The leader's name, for messages.
    pub leader: String,
    /// Tells the leader's volume from its copies, until its host boots again.
    pub disk: Token,
    /// The leader's [`crate::cluster::Member::instance`]. Release 0.2.0 records none.
    pub instance: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Previous {
    pub holder: Holder,
    /// The archive and the timeline on which it had last written.
    pub end: Option<(String, Timeline)>,
    /// It has run again since, so its silence was not its end.
    pub is_back: bool,
}

impl StanzaRecord {
    /// The timeline in this archive of an owner that was replaced and has run again.
    #[must_use]
    pub fn disputed(&self, archive: &str) -> Option<Timeline> {
        let (name, timeline) = self
            .previous
            .as_ref()
            .filter(|it| it.is_back)?
            .end
            .as_ref()?;
        (name == archive).then_some(*timeline)
    }
}
