//! Raft's outgoing requests.
//!
//! Raft waits one heartbeat for an answer to what it appends, then hands the same entries over again. Entries that need longer
//! (a large document, a slow link, no processor to spare) would never arrive if they were also sent again, each time behind
//! the ones before. So [`Link`] keeps what is on its way and waits on for its answer.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use openraft::error::{InstallSnapshotError, NetworkError, RPCError, RaftError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{BasicNode, LogId, RaftNetwork, RaftNetworkFactory, Vote};

use super::super::disk::{NodeId, TypeConfig};
use super::super::messages::{Reply, Request};
use super::super::peer::CallError;
use super::{Node, PAUSE};

use crate::mutex::lock;

/// Makes the outgoing links of Raft.
pub(super) struct Network(pub(super) Arc<Node>);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Link {
        Link {
            way: Way {
                target,
                address: node.addr.clone(),
                node: Arc::clone(&self.0),
            },
            shipment: None,
        }
    }
}

type Rpc<T, E = RaftError<NodeId>> = Result<T, RPCError<NodeId, BasicNode, E>>;

/// What Raft says to one node.
pub(super) struct Link {
    way: Way,
    shipment: Option<Shipment>,
}

/// Entries that were sent and have no answer yet.
struct Shipment {
    vote: Vote<NodeId>,
    /// The entry before the first of them.
    after: Option<LogId<NodeId>>,
    last: LogId<NodeId>,
    answer: Pin<Box<dyn Future<Output = Rpc<AppendEntriesResponse<NodeId>>> + Send + Sync>>,
}

/// The way to one node. Cheap; the connection behind it is shared.
#[derive(Clone)]
struct Way {
    target: NodeId,
    /// Where it was when the link was made.
    address: String,
    node: Arc<Node>,
}

impl Way {
    async fn call<E: std::error::Error>(&self, request: Request) -> Rpc<Reply, E> {
        // Nodes move: the membership has the present address.
        let moved = self.node.raft().and_then(|raft| {
            let metrics = raft.server_metrics();
            let metrics = metrics.borrow();
            let node = metrics
                .membership_config
                .membership()
                .get_node(&self.target);
            node.map(|node| node.addr.clone())
        });
        let address = moved.as_ref().unwrap_or(&self.address);
        match self
            .node
            .peer(address, Some(self.target))
            .call(&request)
            .await
        {
            Ok(Reply::Failed(text)) => Err(RPCError::Network(NetworkError::new(
                &io::Error::other(text),
            ))),
            Ok(reply) => Ok(reply),
            Err(error @ CallError::NotSent(_)) => {
                Err(RPCError::Unreachable(Unreachable::new(&error)))
            }
            Err(error @ CallError::Lost(_)) => Err(RPCError::Network(NetworkError::new(&error))),
        }
    }

    async fn append(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Rpc<AppendEntriesResponse<NodeId>> {
        let sent = (self.node.clock)();
        let term = rpc.vote.leader_id().term;
        match self.call(Request::Append(rpc)).await? {
            Reply::Append(response) => {
                let followed = matches!(
                    response,
                    AppendEntriesResponse::Success
                        | AppendEntriesResponse::PartialSuccess(_)
                        | AppendEntriesResponse::Conflict
                );
                if followed {
                    let mut contact = lock(&self.node.contact);
                    let last = contact.followers.entry(self.target).or_insert((term, sent));
                    *last = (*last).max((term, sent));
                }
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }
}

fn unexpected<E: std::error::Error>() -> RPCError<NodeId, BasicNode, E> {
    let error = io::Error::from(io::ErrorKind::InvalidData);
    RPCError::Network(NetworkError::new(&error))
}

impl RaftNetwork<TypeConfig> for Link {
    /// May be dropped by the caller and called again for the same entries, perhaps with more behind them.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<NodeId>> {
        let Some(last) = rpc.entries.last().map(|entry| entry.log_id) else {
            return self.way.append(rpc).await;
        };
        let (vote, after) = (rpc.vote, rpc.prev_log_id);
        let on_its_way = |shipment: &Shipment| shipment.vote == vote && shipment.after == after;
        let answer = match &mut self.shipment {
            Some(shipment) if on_its_way(shipment) => {
                // The other node must go on hearing from its leader.
                let heartbeat = AppendEntriesRequest {
                    entries: Vec::new(),
                    ..rpc
                };
                let alive = async {
                    let _ = self.way.append(heartbeat).await;
                    std::future::pending().await
                };
                tokio::select! {
                    answer = &mut shipment.answer => answer,
                    never = alive => never,
                }
            }
            other => {
                let way = self.way.clone();
                let shipment = other.insert(Shipment {
                    vote,
                    after,
                    last,
                    answer: Box::pin(async move { way.append(rpc).await }),
                });
                (&mut shipment.answer).await
            }
        };
        let arrived = self.shipment.take().map(|shipment| shipment.last);
        match answer? {
            AppendEntriesResponse::Success if arrived < Some(last) => {
                Ok(AppendEntriesResponse::PartialSuccess(arrived))
            }
            answer => Ok(answer),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<InstallSnapshotResponse<NodeId>, RaftError<NodeId, InstallSnapshotError>> {
        match self.way.call(Request::Snapshot(rpc.into())).await? {
            Reply::Snapshot(response) => Ok(response),
            Reply::SnapshotMismatch(mismatch) => {
                let error = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
                Err(RPCError::RemoteError(openraft::error::RemoteError::new(
                    self.way.target,
                    error,
                )))
            }
            _ => Err(unexpected()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<NodeId>> {
        match self.way.call(Request::Vote(rpc)).await? {
            Reply::Vote(response) => Ok(response),
            _ => Err(unexpected()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(PAUSE * 2))
    }
}
