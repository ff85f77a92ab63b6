//! The requests and replies that nodes exchange, as JSON.

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{SnapshotMeta, Vote};
use serde::{Deserialize, Serialize};

use super::disk::{NodeId, TypeConfig};
use super::state::{Command, Outcome, StoredKey};
use crate::voters::{StoreNode, VoterChange};

/// What one node asks another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<NodeId>),
    Snapshot(SnapshotPart),
    /// Asks how far the node is in forming a cluster.
    Status,
    /// Asks to be made a voter.
    Admit {
        /// The id of the requesting node.
        id: NodeId,
        /// The address of the requesting node.
        address: String,
        /// Whether another node has already forwarded this request.
        forwarded: bool,
    },
    /// Asks to execute a command.
    Propose {
        command: Command,
        /// How long the caller waits, in milliseconds.
        budget: u64,
        /// Whether another node has already forwarded this request.
        forwarded: bool,
    },
    /// Asks the receiver to stand for election, because the sender leads in `term` and gives that up.
    Stand {
        term: u64,
    },
    /// Asks a follower to lead, because `node` cannot talk to the leader.
    LeadFor {
        node: NodeId,
    },
    /// Asks the leader to make way for the voter `to`, which `reaches` these voters.
    HandOver {
        to: NodeId,
        reaches: std::collections::BTreeSet<NodeId>,
    },
    /// Asks for the log index that a node must have applied to read the latest state.
    ReadIndex,
    /// Waits for a visible change since `after`. With `None`, the node answers at once.
    Watch {
        /// The change counter from the last reply.
        after: Option<u64>,
    },
    /// Asks for the records below a prefix.
    Read {
        prefix: String,
        /// How long the caller waits, in milliseconds.
        budget: u64,
    },
    /// Asks the leader to forget a node that is stopping.
    Resign {
        address: String,
    },
    /// Asks for the nodes, and whether each answers.
    Voters,
    /// Asks to change the voters.
    ChangeVoters {
        change: VoterChange,
        /// Whether another node has already forwarded this request.
        forwarded: bool,
    },
}

/// A part of a snapshot, with `data` in base64.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotPart {
    vote: Vote<NodeId>,
    meta: SnapshotMeta<NodeId, openraft::BasicNode>,
    offset: u64,
    data: String,
    done: bool,
}

impl From<InstallSnapshotRequest<TypeConfig>> for SnapshotPart {
    fn from(request: InstallSnapshotRequest<TypeConfig>) -> Self {
        use base64::Engine as _;
        SnapshotPart {
            vote: request.vote,
            meta: request.meta,
            offset: request.offset,
            data: base64::engine::general_purpose::STANDARD.encode(&request.data),
            done: request.done,
        }
    }
}

impl TryFrom<SnapshotPart> for InstallSnapshotRequest<TypeConfig> {
    type Error = base64::DecodeError;

    fn try_from(part: SnapshotPart) -> Result<Self, Self::Error> {
        use base64::Engine as _;
        Ok(InstallSnapshotRequest {
            vote: part.vote,
            meta: part.meta,
            offset: part.offset,
            data: base64::engine::general_purpose::STANDARD.decode(&part.data)?,
            done: part.done,
        })
    }
}

/// How far a node is in forming a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// The node's disk is empty.
    Empty,
    /// The node has become a founder and waits for the other founders.
    Founding,
    /// The node is part of a cluster that has had a leader.
    Formed,
}

/// The answer to [`Request::Status`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Status {
    /// How far the node is in forming a cluster.
    pub stage: Stage,
    /// The node's `self_addr` and `partner_addrs`, sorted.
    pub configured: Vec<String>,
    /// The node leads, or has just heard a leader.
    pub(crate) hears_leader: bool,
    /// The leader that the node hears and cannot call.
    pub(crate) cannot_reach: Option<NodeId>,
}

/// What a node answers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// Answers `Append`.
    Append(AppendEntriesResponse<NodeId>),
    /// Answers `Vote`.
    Vote(VoteResponse<NodeId>),
    /// Answers `Snapshot`.
    Snapshot(InstallSnapshotResponse<NodeId>),
    /// Answers `Snapshot` if the parts do not fit together. The sender starts over.
    SnapshotMismatch(openraft::error::SnapshotMismatch),
    /// Answers `Status`.
    Status(Status),
    /// Answers `Admit` if the node is a voter.
    Admitted,
    /// Answers `Admit` if the node is not a voter yet, with the reason.
    Pending(String),
    /// Answers `Propose`.
    Outcome(Outcome),
    /// Answers `Stand` once the election has begun.
    Standing,
    /// Answers `ReadIndex`.
    Index(u64),
    /// Answers `Watch` with the change counter to pass as the next `after`.
    Changes(u64),
    /// Answers `Read`.
    Records(Vec<(String, StoredKey)>),
    /// Answers `Voters`.
    Voters(Vec<StoreNode>),
    /// Answers `ChangeVoters` once the change is committed. Until then the answer is `Pending`, or `Rejected` if asking again is useless.
    VotersChanged,
    /// This node does not lead; the request was not carried out.
    NotLeader,
    /// The request failed, or its outcome is unknown.
    Failed(String),
    /// Answers `Propose` if the command was not executed and never will be. Only clients get this reply. A node that forwards a command has
    /// checked it already.
    Rejected(String),
}

/// A request or a reply, with the number that matches one to the other.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Numbered<T> {
    /// Number of the request.
    pub number: u64,
    pub body: T,
}
