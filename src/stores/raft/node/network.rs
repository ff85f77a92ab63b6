//! Raft's outgoing requests.
//!
//! Raft waits a fixed time for the answer to an append, then passes the same entries again. Entries may take longer because of a large
//! document, a slow link or a busy processor. They would never arrive in time if each retry were queued behind the previous ones. So [`Link`] keeps
//! the request that is in flight and goes on waiting for its answer.
//!
//! Raft also sends a node one request at a time, and follows each commit with a heartbeat. The next entry would wait a round trip for that answer,
//! so a heartbeat gives way to it.

#![expect(clippy::result_large_err, reason = "openraft chooses the errors")]

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use howdah_core::mutex::lock;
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
use super::{Node, RETRY_DELAY};

/// Makes the outgoing links of Raft.
pub(super) struct Network(pub(super) Arc<Node>);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Link {
        Link {
            way: PeerRoute {
                target,
                address: node.addr.clone(),
                node: Arc::clone(&self.0),
            },
            in_flight: None,
            is_replicating: false,
        }
    }
}

type Rpc<T, E = RaftError<NodeId>> = Result<T, RPCError<NodeId, BasicNode, E>>;

/// Carries Raft's requests to one node.
pub(super) struct Link {
    way: PeerRoute,
    in_flight: Option<InFlightAppend>,
    /// The link has carried entries. One that confirms the leadership for a read never does, and needs the answer to its heartbeat.
    is_replicating: bool,
}

/// Entries that were sent and have no answer yet.
struct InFlightAppend {
    vote: Vote<NodeId>,
    /// The entry that precedes the sent entries.
    after: Option<LogId<NodeId>>,
    last: LogId<NodeId>,
    answer: Pin<Box<dyn Future<Output = Rpc<AppendEntriesResponse<NodeId>>> + Send + Sync>>,
}

/// The route to one node. Cheap to clone, because the connection is shared.
#[derive(Clone)]
struct PeerRoute {
    target: NodeId,
    /// The node's address when the link was created.
    address: String,
    node: Arc<Node>,
}

impl PeerRoute {
    async fn call<E: std::error::Error>(&self, request: Request) -> Rpc<Reply, E> {
        // A node's address can change. The membership has the current one.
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

impl Link {
    async fn heartbeat(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Rpc<AppendEntriesResponse<NodeId>> {
        let sent = rpc.prev_log_id;
        let mut written = self.way.node.shared().last_written.subscribe();
        let has_more = async { written.wait_for(|last| *last > sent).await.is_ok() };
        tokio::select! {
            biased;
            answer = self.way.append(rpc) => answer,
            true = has_more, if self.is_replicating => {
                let error = io::Error::from(io::ErrorKind::Interrupted);
                Err(RPCError::Network(NetworkError::new(&error)))
            }
        }
    }
}

fn unexpected<E: std::error::Error>() -> RPCError<NodeId, BasicNode, E> {
    let error = io::Error::from(io::ErrorKind::InvalidData);
    RPCError::Network(NetworkError::new(&error))
}

impl RaftNetwork<TypeConfig> for Link {
    /// The caller may drop the future and call again with the same entries, possibly followed by more.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<NodeId>> {
        let Some(last) = rpc.entries.last().map(|entry| entry.log_id) else {
            return self.heartbeat(rpc).await;
        };
        self.is_replicating = true;
        let (vote, after) = (rpc.vote, rpc.prev_log_id);
        let on_its_way =
            |in_flight: &InFlightAppend| in_flight.vote == vote && in_flight.after == after;
        let heartbeat = || AppendEntriesRequest {
            vote,
            prev_log_id: after,
            leader_commit: rpc.leader_commit,
            entries: Vec::new(),
        };
        let in_flight = match self.in_flight.take().filter(on_its_way) {
            Some(in_flight) => in_flight,
            None => {
                let (way, rpc) = (
                    self.way.clone(),
                    AppendEntriesRequest {
                        entries: rpc.entries,
                        ..heartbeat()
                    },
                );
                InFlightAppend {
                    vote,
                    after,
                    last,
                    answer: Box::pin(async move { way.append(rpc).await }),
                }
            }
        };
        // The other node must keep receiving heartbeats while the entries are in flight.
        let alive = async {
            loop {
                tokio::time::sleep(self.way.node.settings().heartbeat()).await;
                let _ = self.way.append(heartbeat()).await;
            }
        };
        let answer = tokio::select! {
            answer = &mut self.in_flight.insert(in_flight).answer => answer,
            never = alive => never,
        };
        let arrived = self.in_flight.take().map(|in_flight| in_flight.last);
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
        let mine = rpc.last_log_id;
        match self.way.call(Request::Vote(rpc)).await? {
            Reply::Vote(response) => {
                let is_longer = response.last_log_id > mine;
                self.way
                    .node
                    .has_seen_longer_log
                    .fetch_or(is_longer, std::sync::atomic::Ordering::SeqCst);
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_DELAY * 2))
    }
}
