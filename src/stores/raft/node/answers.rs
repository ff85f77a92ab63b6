//! Answers the requests of other nodes and of clients.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::mutex::lock;
use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest,
};
use tokio::time::timeout;

use super::super::messages::{Reply, Request, Stage, Status};
use super::super::state::StoredKey;
use super::{Heartbeat, Node, Route, propose, read_index};

impl Node {
    pub(in crate::raft) async fn answer(self: &Arc<Self>, request: Request) -> Reply {
        let Some(raft) = self.raft() else {
            return match request {
                Request::Status if self.id().is_none() => Reply::Status(Status {
                    stage: Stage::Empty,
                    hears_leader: false,
                    cannot_reach: None,
                    configured: self.settings().configured(),
                }),
                _ => Reply::Failed("this node is not running yet".to_owned()),
            };
        };
        let failed = |error: &dyn std::fmt::Display| Reply::Failed(error.to_string());
        match request {
            Request::Append(AppendEntriesRequest { vote, .. })
            | Request::Vote(VoteRequest { vote, .. })
                if self.shuns(&vote) =>
            {
                // The sender repeats a failed request at once.
                tokio::time::sleep(super::RETRY_DELAY).await;
                Reply::Failed("most nodes cannot connect to the sender".to_owned())
            }
            Request::Append(request) => {
                let heard = Heartbeat {
                    from: request.vote.leader_id().node_id,
                    at: (self.clock)(),
                    committed: request.leader_commit.map_or(0, |at| at.index),
                };
                match raft.append_entries(request).await {
                    Ok(response) => {
                        if matches!(response, AppendEntriesResponse::Success) {
                            lock(&self.contact).leader = Some(heard);
                        }
                        if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                            self.set_stranded(false);
                        }
                        Reply::Append(response)
                    }
                    Err(error) => failed(&error),
                }
            }
            Request::Vote(request)
                if self.lacks_entries() && request.last_log_id < *lock(&self.end_before_repair) =>
            {
                Reply::Failed("this node has acknowledged a longer log".to_owned())
            }
            Request::Vote(request) => match raft.vote(request).await {
                Ok(response) => Reply::Vote(response),
                Err(error) => failed(&error),
            },
            Request::Snapshot(part) => match InstallSnapshotRequest::try_from(part) {
                Ok(request) => match raft.install_snapshot(request).await {
                    Ok(response) => Reply::Snapshot(response),
                    Err(RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch))) => {
                        Reply::SnapshotMismatch(mismatch)
                    }
                    Err(RaftError::Fatal(error)) => failed(&error),
                },
                Err(error) => failed(&error),
            },
            Request::Status => {
                let hears_leader = self.hears_leader(&raft);
                let metrics = raft.metrics();
                let metrics = metrics.borrow();
                let formed = !*lock(&self.founder)
                    || self.lacks_entries()
                    || metrics.last_log_index.is_some_and(|index| index > 0)
                    || metrics.vote.is_committed();
                Reply::Status(Status {
                    hears_leader,
                    cannot_reach: lock(&self.reachability).unreachable,
                    stage: if formed {
                        Stage::Formed
                    } else {
                        Stage::Founding
                    },
                    configured: self.settings().configured(),
                })
            }
            Request::Admit {
                id,
                address,
                forwarded,
            } => match self.route() {
                Route::Here(raft) => self.admit(&raft, id, &address).await,
                Route::There(_, leader) if !forwarded => {
                    let request = Request::Admit {
                        id,
                        address,
                        forwarded: true,
                    };
                    self.ask(&leader, &request)
                        .await
                        .unwrap_or_else(Reply::Failed)
                }
                Route::There(..) => Reply::NotLeader,
                Route::Nowhere(text) => Reply::Failed(text),
            },
            Request::Propose {
                command,
                budget,
                forwarded,
            } => {
                if let Some(why) = command.size_error() {
                    return match forwarded {
                        true => Reply::Failed(why),
                        false => Reply::Rejected(why),
                    };
                }
                let budget = Duration::from_millis(budget);
                if forwarded {
                    if self.is_departing() {
                        return Reply::NotLeader;
                    }
                    return propose(&raft, command, budget).await;
                }
                match self.submit(&command, (self.clock)() + budget).await {
                    Ok(outcome) => Reply::Outcome(outcome),
                    Err(text) => Reply::Failed(text),
                }
            }
            Request::ReadIndex => read_index(&raft).await,
            Request::Voters => Reply::Voters(self.list_nodes(&raft).await),
            Request::Resign { address } => self.accept_resignation(&address).await,
            Request::ChangeVoters { change, forwarded } => {
                self.change_voters(change, forwarded).await
            }
            Request::LeadFor { node } => self.offer_to_lead(&raft, node).await,
            Request::HandOver { to, reaches } => self.accept_offer(to, &reaches).await,
            Request::Stand { term } => {
                let follows = {
                    let metrics = raft.server_metrics();
                    let metrics = metrics.borrow();
                    metrics.vote.is_committed() && metrics.vote.leader_id().term == term
                };
                if !follows {
                    return Reply::Failed("the term is over".to_owned());
                }
                match self.stand(&raft).await {
                    true => Reply::Standing,
                    false => Reply::Failed("this node cannot lead yet".to_owned()),
                }
            }
            Request::Watch { after } => {
                let mut changes = self.who.shared.changes.subscribe();
                if let Some(after) = after {
                    let _ = timeout(
                        super::super::client::WATCH_TIMEOUT,
                        changes.wait_for(|n| *n != after),
                    )
                    .await;
                }
                Reply::Changes(*changes.borrow())
            }
            Request::Read { prefix, budget } => {
                let deadline = (self.clock)() + Duration::from_millis(budget);
                match self.catch_up(deadline).await {
                    Ok(()) => Reply::Records(self.records(&prefix)),
                    Err(text) => Reply::Failed(text),
                }
            }
        }
    }

    /// Returns the records below a prefix from this node's applied state.
    pub(crate) fn records(&self, prefix: &str) -> Vec<(String, StoredKey)> {
        self.who.shared.read(|position| {
            position
                .state
                .records
                .range(prefix.to_owned()..)
                .take_while(|(key, _)| key.starts_with(prefix))
                .map(|(key, record)| (key.clone(), record.clone()))
                .collect()
        })
    }
}
