//! Remembers the nodes that an operator has removed from the voters. A running node would otherwise ask for its vote again at once.
//!
//! Each has a record outside of every cluster's path. The record names the node's id, so an empty disk under the same address is admitted as usual.

use std::collections::BTreeSet;

use howdah_core::mutex::lock;
use openraft::{ChangeMembers, Raft, ServerState};
use tokio::time::{sleep, timeout};

use super::super::disk::{NodeId, TypeConfig};
use super::super::state::{Action, Change};
use super::Node;

/// The paths of clusters begin with a slash.
const PREFIX: &str = "removed-voters/";

fn key(id: NodeId) -> String {
    format!("{PREFIX}{id:016x}")
}

impl Node {
    pub(super) fn is_removed(&self, id: NodeId) -> bool {
        self.shared()
            .read(|it| it.state.records.contains_key(&key(id)))
    }

    /// Whether a node with this address has been removed.
    pub(super) fn was_removed_at(&self, address: &str) -> bool {
        let mut removed = self.records(PREFIX).into_iter();
        removed.any(|(_, record)| record.value == address)
    }

    /// Whether a node on this host has been removed, and no other has become a voter there since.
    pub(crate) fn has_removed_voter_on(&self, host: &str) -> bool {
        let is_there = |address: &str| {
            let split = address.rsplit_once(':');
            split.is_some_and(|(it, _port)| it.trim_matches(['[', ']']) == host)
        };
        let votes = |raft: Raft<TypeConfig>| {
            let membership = raft.server_metrics().borrow().membership_config.clone();
            let (membership, mut voters) = (membership.membership(), membership.voter_ids());
            voters.any(|id| {
                membership
                    .get_node(&id)
                    .is_some_and(|it| is_there(&it.addr))
            })
        };
        let removed = self.records(PREFIX);
        removed.iter().any(|(_, it)| is_there(&it.value)) && !self.raft().is_some_and(votes)
    }

    pub(super) async fn mark_removed(&self, id: NodeId, address: &str) -> Result<(), String> {
        self.record(Change::permanent(key(id), address)).await
    }

    pub(super) async fn unmark_removed(&self, id: NodeId) -> Result<(), String> {
        match self.is_removed(id) {
            true => self.record(Change::Delete(key(id))).await,
            false => Ok(()),
        }
    }

    async fn record(&self, change: Change) -> Result<(), String> {
        let command = self.command(Action::Write {
            guards: Vec::new(),
            changes: vec![change],
        });
        let deadline = (self.clock)() + self.attempt();
        self.submit(&command, deadline).await.map(drop)
    }

    /// On the leader, stops replicating to removed nodes that have been silent for `retire_after`. One that returns asks for admission, and gets
    /// its copy again. Never returns.
    pub(super) async fn forget_removed(&self, raft: &Raft<TypeConfig>) {
        let time_limit = self.settings().retire_after;
        loop {
            let since = (self.clock)();
            let before = raft.server_metrics().borrow().clone();
            sleep(time_limit).await;
            let metrics = raft.server_metrics().borrow().clone();
            // Silence counts only if this node has led the same nodes all the time.
            if metrics.state != ServerState::Leader || metrics != before {
                continue;
            }
            let is_silent = |id: &NodeId| {
                let heard = lock(&self.contact).followers.get(id).copied();
                heard.is_none_or(|(_, at)| at < since)
            };
            let learners = metrics.membership_config.membership().learner_ids();
            let gone: BTreeSet<NodeId> = learners
                .filter(|id| self.is_removed(*id) && is_silent(id))
                .collect();
            if !gone.is_empty()
                && let Ok(_busy) = self.admission.try_lock()
            {
                let change = raft.change_membership(ChangeMembers::RemoveNodes(gone), false);
                // After a failure, the next round tries again.
                let _ = timeout(self.attempt(), change).await;
            }
        }
    }
}
