//! What nodes ask each other and answer, as JSON.

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{SnapshotMeta, Vote};
use serde::{Deserialize, Serialize};

use super::disk::{NodeId, TypeConfig};
use super::state::{Command, Outcome, Record};

/// What one node asks another.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<NodeId>),
    Snapshot(SnapshotPart),
    /// Where are you in forming a cluster?
    Status,
    /// Make me a voter.
    Admit {
        /// Who asks.
        id: NodeId,
        /// Where it listens.
        address: String,
        /// Already passed on once.
        forwarded: bool,
    },
    /// Carry out a command.
    Propose {
        command: Command,
        /// How long the caller waits, milliseconds.
        budget: u64,
        /// Already passed on once.
        forwarded: bool,
    },
    /// I lead in this term and stop: stand for election.
    Stand {
        term: u64,
    },
    /// Up to which index must I have applied the log to read the latest state?
    ReadIndex,
    /// Tell when something visible has changed since `after`; `None` = at once.
    Watch {
        /// The number of the last answer.
        after: Option<u64>,
    },
    /// The records below a prefix.
    Read {
        prefix: String,
        /// How long the caller waits, milliseconds.
        budget: u64,
    },
}

/// A part of a snapshot; `data` as base64.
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
    /// Its disk is empty.
    Empty,
    /// It has taken its place in the first formation and waits for the others.
    Founding,
    /// It is part of a cluster that has had a leader.
    Formed,
}

/// The answer to [`Request::Status`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Status {
    /// How far it is.
    pub(crate) stage: Stage,
    /// `self_addr` and `partner_addrs` of its configuration, sorted.
    pub(crate) configured: Vec<String>,
}

/// What a node answers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// To `Append`.
    Append(AppendEntriesResponse<NodeId>),
    /// To `Vote`.
    Vote(VoteResponse<NodeId>),
    /// To `Snapshot`.
    Snapshot(InstallSnapshotResponse<NodeId>),
    /// To `Snapshot`: the parts do not fit together; the sender starts over.
    SnapshotMismatch(openraft::error::SnapshotMismatch),
    /// To `Status`.
    Status(Status),
    /// To `Admit`: done.
    Admitted,
    /// To `Admit`: not yet, because of this.
    Pending(String),
    /// To `Propose`.
    Outcome(Outcome),
    /// To `Stand`: the election has begun.
    Standing,
    /// To `ReadIndex`.
    Index(u64),
    /// To `Watch`: the number to wait for the next change with.
    Changes(u64),
    /// To `Read`.
    Records(Vec<(String, Record)>),
    /// This node does not lead; the request was not carried out.
    NotLeader,
    /// It could not be done, or it is unknown whether it was.
    Failed(String),
    /// To `Propose`: it was not done and never will be. Only for clients: nodes that forward a command have looked at it, or are older than
    /// this answer.
    Rejected(String),
}

/// A request or reply with the number that connects them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Numbered<T> {
    /// Number of the request.
    pub(crate) number: u64,
    pub(crate) body: T,
}
