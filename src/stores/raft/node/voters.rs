//! Lists and changes the voters for an operator (`patronictl voters`).
//!
//! A change is repeated until it is done, so each call takes the next step from whatever state it finds. A running node that is removed loses only
//! its vote. It keeps its copy of the store, because its member may hold the leader key.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use howdah_core::mutex::lock;
use openraft::{BasicNode, ChangeMembers, Raft};
use tokio::time::timeout;

use super::super::disk::{NodeId, TypeConfig};
use super::super::messages::{Reply, Request};
use super::{Node, Route};
use crate::voters::{StoreNode, VoterChange};

/// How long a node may take to answer. A listing waits twice, and must end within a client's timeout.
const PROBE_TIMEOUT: Duration = Duration::from_millis(900);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    /// The node has no vote until an operator adds it.
    ByOperator,
    /// The node is stopping, and is admitted when it returns.
    Resignation,
}

/// Undoes what [`Node::depart`] has turned off. A request is dropped when its client goes away, and a node that then still leads must serve again.
struct Resume<'a>(&'a Node);

impl Drop for Resume<'_> {
    fn drop(&mut self) {
        self.0.departing.store(false, Ordering::SeqCst);
        self.0.is_quiet.store(false, Ordering::SeqCst);
    }
}

impl Node {
    /// Whether this very node runs at the address. Another disk there does not count.
    async fn probe(&self, id: NodeId, address: &str) -> bool {
        if Some(id) == self.id() {
            return true;
        }
        let peer = self.peer(address, Some(id));
        let answer = timeout(PROBE_TIMEOUT, peer.call(&Request::Status)).await;
        matches!(answer, Ok(Ok(Reply::Status(_))))
    }

    /// On the leader, whether a node can acknowledge an entry. Its last acknowledgement alone would not show that it has died since.
    async fn follows(&self, id: NodeId, address: &str) -> bool {
        let heard = lock(&self.contact).followers.get(&id).copied();
        let is_recent = heard.is_some_and(|(_, at)| (self.clock)().since(at) < self.attempt());
        (is_recent || Some(id) == self.id()) && self.probe(id, address).await
    }

    /// The nodes that this node knows. None leads if this node cannot confirm that its list is up to date.
    pub(super) async fn list_nodes(&self, raft: &Raft<TypeConfig>) -> Vec<StoreNode> {
        let is_current = self.catch_up((self.clock)() + PROBE_TIMEOUT).await.is_ok();
        let metrics = raft.server_metrics().borrow().clone();
        let leader = metrics.current_leader.filter(|_| is_current);
        let voters: &BTreeSet<NodeId> = &metrics.membership_config.voter_ids().collect();
        let mut asking = Vec::new();
        for (id, node) in metrics.membership_config.nodes() {
            asking.push(async move {
                StoreNode {
                    address: node.addr.clone(),
                    votes: voters.contains(id),
                    leads: leader == Some(*id),
                    answers: self.probe(*id, &node.addr).await,
                }
            });
        }
        let mut nodes = join_all(asking).await;
        nodes.sort_by(|one, other| one.address.cmp(&other.address));
        nodes
    }

    /// Has the leader take the next step of a change.
    pub(super) async fn change_voters(&self, change: VoterChange, forwarded: bool) -> Reply {
        match &change {
            VoterChange::Add(address) => self.who.callers.invite(address, true),
            VoterChange::Remove(address) => self.who.callers.invite(address, false),
        }
        let step = match self.route() {
            Route::Here(raft) => match &change {
                VoterChange::Add(address) => self.add_voter(&raft, address).await,
                VoterChange::Remove(address) => {
                    self.remove_voter(&raft, address, Removal::ByOperator).await
                }
            },
            Route::There(_, leader) if !forwarded => {
                let request = Request::ChangeVoters {
                    change,
                    forwarded: true,
                };
                self.ask(&leader, &request).await
            }
            Route::There(..) => Ok(Reply::NotLeader),
            Route::Nowhere(text) => Err(text),
        };
        step.unwrap_or_else(Reply::Failed)
    }

    /// Only a node that has asked for admission is added. One that has not may have founded a store of its own.
    async fn add_voter(&self, raft: &Raft<TypeConfig>, address: &str) -> Result<Reply, String> {
        let membership = raft.server_metrics().borrow().membership_config.clone();
        for (id, node) in membership.nodes() {
            if node.addr == address && self.follows(*id, address).await {
                self.unmark_removed(*id).await?;
                return Ok(match self.admit(raft, *id, address).await {
                    Reply::Admitted => Reply::VotersChanged,
                    other => other,
                });
            }
        }
        Ok(Reply::Pending(format!(
            "no node at {address} follows this store, and a voter that does not answer endangers the majority: start it with this address in \
             PATRONI_RAFT_SELF_ADDR and the voters in PATRONI_RAFT_PARTNER_ADDRS, or read its log"
        )))
    }

    pub(super) async fn accept_resignation(&self, address: &str) -> Reply {
        let Route::Here(raft) = self.route() else {
            return Reply::NotLeader;
        };
        self.remove_voter(&raft, address, Removal::Resignation)
            .await
            .unwrap_or_else(Reply::Failed)
    }

    async fn remove_voter(
        &self,
        raft: &Raft<TypeConfig>,
        address: &str,
        removal: Removal,
    ) -> Result<Reply, String> {
        let Ok(_busy) = self.admission.try_lock() else {
            return Ok(Reply::Pending(
                "another membership change is under way".to_owned(),
            ));
        };
        // A leader that has been replaced must not judge by its old list.
        self.catch_up((self.clock)() + PROBE_TIMEOUT).await?;
        let stored = raft.server_metrics().borrow().membership_config.clone();
        let [voters] = stored.membership().get_joint_config().as_slice() else {
            return Ok(Reply::Pending(
                "another membership change is under way".to_owned(),
            ));
        };
        let (mut leaving, mut staying) = (BTreeSet::new(), Vec::new());
        for (id, node) in stored.nodes() {
            if node.addr == address {
                leaving.insert(*id);
            } else if voters.contains(id) {
                staying.push((*id, node.addr.as_str()));
            }
        }
        if leaving.is_empty() {
            return Ok(
                match removal == Removal::Resignation || self.was_removed_at(address) {
                    true => Reply::VotersChanged,
                    false => Reply::Rejected(format!(
                        "{address} is not a node of the store, whose voters are {}",
                        super::voters(&stored)
                    )),
                },
            );
        }
        if let Some(objection) = self.objection_to_keeping_only(&staying).await {
            return Ok(objection);
        }
        if self.id().is_some_and(|me| leaving.contains(&me)) {
            // Raft does not support a leader without a vote, so the next leader removes this node.
            self.transfer_leadership(raft).await;
            return Ok(Reply::Pending(format!("{address} still leads the store")));
        }
        let mut silent = BTreeSet::new();
        for id in leaving {
            if removal == Removal::ByOperator {
                self.mark_removed(id, address).await?;
            }
            if removal == Removal::Resignation || !self.follows(id, address).await {
                silent.insert(id);
            }
        }
        let staying: BTreeSet<NodeId> = staying.iter().map(|(id, _)| *id).collect();
        if staying != *voters {
            self.commit(raft, ChangeMembers::ReplaceAllVoters(staying))
                .await?;
            tracing::info!("raft: {address} has been removed from the voters");
        }
        if !silent.is_empty() {
            self.commit(raft, ChangeMembers::RemoveNodes(silent))
                .await?;
        }
        Ok(Reply::VotersChanged)
    }

    /// Like [`Node::depart`], for a node that keeps running. Does nothing right after its own election, when it would refuse to vote for its successor.
    async fn transfer_leadership(&self, raft: &Raft<TypeConfig>) {
        let led_for =
            raft.with_raft_state(|state| state.vote_last_modified().map(|at| at.elapsed()));
        let lease = Duration::from_millis(raft.config().election_timeout_max);
        if matches!(led_for.await, Ok(Some(time)) if time > lease) && !self.is_departing() {
            let _resume = Resume(self);
            self.depart().await;
        }
    }

    /// The reply to give if the store would have no majority with only these voters.
    async fn objection_to_keeping_only(&self, voters: &[(NodeId, &str)]) -> Option<Reply> {
        if voters.is_empty() {
            return Some(Reply::Rejected(
                "the only voter cannot be removed".to_owned(),
            ));
        }
        let mut asking = Vec::new();
        for (id, address) in voters {
            asking.push(self.follows(*id, address));
        }
        let answers = join_all(asking).await;
        let silent: Vec<(NodeId, &str)> = (voters.iter().zip(answers))
            .filter_map(|(voter, follows)| (!follows).then_some(*voter))
            .collect();
        if silent.len() * 2 < voters.len() {
            return None;
        }
        let addresses: Vec<&str> = silent.iter().map(|(_, address)| *address).collect();
        let why = format!(
            "the store would lose its majority, because there is no answer from {}: start or remove what is down first",
            addresses.join(", ")
        );
        let mut asking = Vec::new();
        for (id, address) in silent {
            asking.push(self.probe(id, address));
        }
        // Right after an election, a running voter may not have acknowledged anything yet.
        Some(match join_all(asking).await.contains(&true) {
            true => Reply::Pending(why),
            false => Reply::Rejected(why),
        })
    }

    async fn commit(
        &self,
        raft: &Raft<TypeConfig>,
        change: ChangeMembers<NodeId, BasicNode>,
    ) -> Result<(), String> {
        match timeout(self.attempt(), raft.change_membership(change, true)).await {
            Ok(result) => result.map(drop).map_err(|error| error.to_string()),
            Err(_) => Err("a majority of the voters does not answer".to_owned()),
        }
    }
}
