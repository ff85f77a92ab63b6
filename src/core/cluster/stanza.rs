//! What the store says about the cluster's backups.

use crate::types::{SystemId, Timeline};

/// A random number or a hash that names something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(pub u64);

/// The name under which a cluster owns a stanza.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// Shared by all copies of one store, such as a cluster and its snapshots.
    pub family: Token,
    /// Replaced whenever the cluster cannot rule out that a copy of it runs too.
    pub id: Token,
}

/// What a cluster's store says about its stanza.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub owner: Owner,
    /// The run of `continue-alone` after which the name was chosen. A store from another run is another cluster's.
    pub fork: Option<String>,
    /// The family that the cluster had before that run, unless the run has made it a copy.
    pub succeeds: Option<Token>,
    pub trust: Trust,
    /// The cluster keeps its WAL for a stanza that another has, even if it is a copy.
    pub is_contested: bool,
}

/// Which archived files a cluster's standbys may fetch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Trust {
    #[default]
    All,
    /// Up to this timeline, the archive has another history under some of this data's names.
    After(SystemId, Timeline),
    /// The stanza is another cluster's.
    Nothing,
}

impl Trust {
    /// The highest timeline whose archived files are not for this data.
    #[must_use]
    pub fn barred(&self, data: Option<&SystemId>) -> Option<Timeline> {
        match self {
            Trust::All => None,
            Trust::After(of, timeline) => data.is_none_or(|it| it == of).then_some(*timeline),
            Trust::Nothing => Some(Timeline(u32::MAX)),
        }
    }
}
