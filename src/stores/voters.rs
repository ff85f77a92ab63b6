//! The nodes of the embedded store, as `patronictl voters` shows and changes them.

use serde::{Deserialize, Serialize};

/// A node of the embedded store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreNode {
    /// `host:port`.
    pub address: String,
    /// A node without a vote still has a copy of the store, and serves its member.
    pub votes: bool,
    /// The node is the Raft leader, and a majority has just confirmed that.
    pub leads: bool,
    pub answers: bool,
}

/// A change of the voters. Each variant has a node's `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoterChange {
    Add(String),
    Remove(String),
}

/// The error of every store but the embedded one.
pub(super) fn not_embedded(store: &str) -> String {
    format!("this cluster's store is {store}, and only the embedded store has voters")
}
