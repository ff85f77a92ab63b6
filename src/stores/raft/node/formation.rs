//! Cluster membership: founding the cluster, admitting and retiring nodes, and tracking their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::mutex::lock;
use openraft::error::{ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers, Raft, ServerState};
use sha2::{Digest as _, Sha256};
use tokio::time::{sleep, timeout};

use super::super::disk::{Directory, NodeFile, NodeId, TypeConfig};
use super::super::messages::{Reply, Request, Stage};
use super::{ATTEMPT_TIMEOUT, DISK_RETRY_DELAY, KEEP_ENTRIES, Node, RETRY_DELAY};

/// A voter that sees no leader for this long asks whether it is still a voter.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The id of a founding node: the same on every node that computes it.
fn founder_id(address: &str) -> NodeId {
    let digest = Sha256::digest(address.as_bytes());
    let bytes = digest.first_chunk::<8>().copied().unwrap_or_default();
    u64::from_be_bytes(bytes).max(1)
}

impl Node {
    /// Chooses the identity of a node with an empty disk. The node is a founder if every configured node answers and none is part of a cluster. If
    /// one is, the node is new and asks for admission. The choice is durable before any other node learns of it.
    pub(super) async fn settle(&self, directory: &Directory) -> NodeFile {
        let address = &self.settings().self_addr;
        let founder = loop {
            let partner_states = self.partner_states().await;
            if let Some(formed) = partner_states.formed {
                tracing::warn!(
                    "raft: the disk of this node ({}) is empty and {formed} says that the cluster exists: joining it as a new \
                     node; it does not vote before the leader has admitted it",
                    directory.path().display()
                );
                break false;
            }
            if partner_states.obstacles.is_empty() {
                break true;
            }
            self.report_obstacles(&partner_states);
            sleep(RETRY_DELAY * 3).await;
        };
        let id = if founder {
            founder_id(address)
        } else {
            rand::random::<u64>().max(1)
        };
        let file = NodeFile {
            id,
            address: address.clone(),
            founder,
        };
        while let Err(error) = directory.write_node(&file) {
            tracing::error!("raft: {error:#}");
            sleep(DISK_RETRY_DELAY).await;
        }
        *lock(&self.who.id) = Some(id);
        *lock(&self.founder) = founder;
        // The existing connections introduced this node without an id.
        lock(&self.peers).clear();
        file
    }

    fn report_obstacles(&self, partner_states: &PartnerStates) {
        let text = format!(
            "waiting for every configured node once before the cluster is formed: {}",
            partner_states.obstacles.join("; ")
        );
        self.troubles
            .say_waiting(&self.settings().self_addr, &text, (self.clock)());
    }

    /// Asks every partner how far it is in forming a cluster.
    async fn partner_states(&self) -> PartnerStates {
        let mut partner_states = PartnerStates::default();
        let configured = self.settings().configured();
        let partners = self.settings().partners();
        let asked = partners
            .iter()
            .map(|address| self.ask(address, &Request::Status));
        let answers = futures_util::future::join_all(asked).await;
        for (address, answer) in partners.iter().zip(answers) {
            match answer {
                Ok(Reply::Status(status)) if status.stage == Stage::Formed => {
                    partner_states.formed.get_or_insert_with(|| address.clone());
                    partner_states.founding.insert(address.clone());
                }
                Ok(Reply::Status(status)) if status.configured != configured => {
                    partner_states.obstacles.push(format!(
                        "{address} is configured for {:?}, this node for {configured:?} (raft.self_addr and raft.partner_addrs)",
                        status.configured
                    ));
                }
                Ok(Reply::Status(status)) => {
                    if status.stage == Stage::Founding {
                        partner_states.founding.insert(address.clone());
                    }
                }
                Ok(Reply::Failed(text)) => {
                    partner_states.obstacles.push(format!("{address}: {text}"))
                }
                Ok(_) => partner_states
                    .obstacles
                    .push(format!("{address}: unexpected answer")),
                Err(text) => partner_states.obstacles.push(text),
            }
        }
        partner_states
    }

    /// On a founder, initialises the cluster once all partners have become founders too. Never returns.
    pub(super) async fn found(&self, raft: &Raft<TypeConfig>, me: &NodeFile) {
        if me.founder {
            let mut seen = BTreeSet::new();
            let partners: BTreeSet<String> = self.settings().partners().into_iter().collect();
            while !raft.is_initialized().await.unwrap_or(true) {
                let mut partner_states = self.partner_states().await;
                seen.append(&mut partner_states.founding);
                if partners.is_subset(&seen) {
                    let members: BTreeMap<NodeId, BasicNode> = self
                        .settings()
                        .configured()
                        .iter()
                        .map(|address| (founder_id(address), BasicNode::new(address)))
                        .collect();
                    tracing::info!(
                        "raft: forming the cluster of {:?}",
                        self.settings().configured()
                    );
                    match raft.initialize(members).await {
                        Ok(()) | Err(RaftError::APIError(_)) => break,
                        Err(RaftError::Fatal(error)) => {
                            tracing::error!("raft: {error}");
                            break;
                        }
                    }
                }
                if !partner_states.obstacles.is_empty() {
                    self.report_obstacles(&partner_states);
                }
                sleep(RETRY_DELAY).await;
            }
            self.troubles.over(&self.settings().self_addr);
        }
        std::future::pending().await
    }

    /// Asks for admission whenever this node is not a voter at its current address. Never returns.
    pub(super) async fn request_admission(&self, raft: &Raft<TypeConfig>, me: &NodeFile) {
        let mut metrics = raft.server_metrics();
        let address = &self.settings().self_addr;
        let mut asked = 0;
        let mut outside = false;
        let mut leaderless = None;
        let mut stranded = self.is_stranded.subscribe();
        loop {
            let (formed, admitted, led, leading) = {
                let metrics = metrics.borrow_and_update();
                let membership = metrics.membership_config.membership();
                let formed = !membership.get_joint_config().is_empty();
                let admitted = formed.then(|| is_voter_at(membership, me.id, address));
                let leading = metrics.state == ServerState::Leader;
                let is_stranded = *stranded.borrow_and_update() && !leading;
                (
                    formed,
                    admitted,
                    metrics.current_leader.is_some() && !is_stranded,
                    leading,
                )
            };
            let admitted = admitted.unwrap_or(me.founder);
            if admitted {
                if std::mem::take(&mut outside) {
                    tracing::info!("raft: this node has been admitted as {address} and votes");
                }
                // A node whose disk was replaced by another one in the meantime is not notified. It only sees that there is no leader.
                let now = (self.clock)();
                let time_limit = if led || !formed {
                    leaderless = None;
                    Duration::MAX
                } else {
                    now.until(*leaderless.get_or_insert(now) + LEADERLESS_TIMEOUT)
                };
                let changed = async {
                    tokio::select! {
                        changed = metrics.changed() => changed,
                        changed = stranded.changed() => changed,
                    }
                };
                match timeout(time_limit, changed).await {
                    Ok(Ok(())) => continue,
                    Ok(Err(_)) => break,
                    Err(_) => {}
                }
            } else {
                outside = true;
            }
            if self.is_departing() {
                sleep(RETRY_DELAY).await;
                continue;
            }
            let reply = if leading {
                Ok(self.admit(raft, me.id, address).await)
            } else {
                let partners = self.settings().partners();
                let request = Request::Admit {
                    id: me.id,
                    address: address.clone(),
                    forwarded: false,
                };
                match partners.get(asked % partners.len().max(1)) {
                    Some(partner) => self.ask(partner, &request).await,
                    None => Err("no partner is configured".to_owned()),
                }
            };
            let trouble = match reply {
                Ok(Reply::Admitted) => None,
                Ok(Reply::Pending(text) | Reply::Failed(text)) | Err(text) => Some(text),
                Ok(_) => Some("unexpected answer".to_owned()),
            };
            if let Some(text) = trouble
                && !admitted
            {
                let text = format!("not admitted yet: {text}");
                self.troubles.say(address, &text, (self.clock)());
            }
            asked += 1;
            sleep(RETRY_DELAY * 3).await;
        }
        std::future::pending().await
    }

    /// On the leader, removes voters that are gone for good, so that they do not count as failed nodes for ever. Never returns.
    ///
    /// A node is gone if it has been silent for `retire_after` and no remaining node lists it. If it returns, it is admitted like a new node.
    pub(super) async fn retire(&self, raft: &Raft<TypeConfig>) {
        let time_limit = self.settings().retire_after;
        let mut led_since = None;
        loop {
            sleep(time_limit / 4).await;
            let metrics = raft.server_metrics().borrow().clone();
            let now = (self.clock)();
            let term = metrics.vote.leader_id().term;
            if metrics.state != ServerState::Leader || self.is_departing() {
                led_since = None;
                continue;
            }
            // Count silence from the start of this term, because a node may have answered just before it.
            let since = match led_since {
                Some((same, since)) if same == term => since,
                _ => led_since.insert((term, now)).1,
            };
            let membership = metrics.membership_config.membership();
            let [voters] = membership.get_joint_config().as_slice() else {
                continue;
            };
            let silent: BTreeMap<NodeId, &str> = {
                let contact = lock(&self.contact);
                let heard = |id: &NodeId| match contact.followers.get(id) {
                    Some((heard_in, at)) if *heard_in == term => since.max(*at),
                    _ => since,
                };
                let nodes = membership.nodes().filter(|(id, _)| voters.contains(id));
                nodes
                    .filter(|(id, _)| **id != metrics.id && now.since(heard(id)) >= time_limit)
                    .map(|(id, node)| (*id, node.addr.as_str()))
                    .collect()
            };
            if silent.is_empty() {
                continue;
            }
            let others = membership
                .nodes()
                .filter(|(id, _)| **id != metrics.id && !silent.contains_key(id))
                .map(|(_, node)| self.ask(&node.addr, &Request::Status));
            let mut listed: BTreeSet<String> = self.settings().configured().into_iter().collect();
            let mut all_answer = true;
            for answer in futures_util::future::join_all(others).await {
                match answer {
                    Ok(Reply::Status(status)) => listed.extend(status.configured),
                    Ok(_) | Err(_) => all_answer = false,
                }
            }
            let gone = |id: &NodeId| silent.get(id).is_some_and(|at| !listed.contains(*at));
            let stay: BTreeSet<NodeId> = voters.iter().filter(|id| !gone(id)).copied().collect();
            if !all_answer || stay.len() == voters.len() {
                continue;
            }
            let Ok(_busy) = self.admission.try_lock() else {
                continue;
            };
            let addresses: Vec<&str> = silent
                .iter()
                .filter(|(id, _)| gone(id))
                .map(|it| *it.1)
                .collect();
            let change = raft.change_membership(ChangeMembers::ReplaceAllVoters(stay), false);
            match timeout(ATTEMPT_TIMEOUT, change).await {
                Ok(Ok(_)) => tracing::info!(
                    "raft: {addresses:?} have long been silent and are in no list of nodes: they are no longer voters"
                ),
                Ok(Err(error)) => {
                    tracing::warn!("raft: cannot remove {addresses:?} from the voters: {error}")
                }
                Err(_) => tracing::warn!(
                    "raft: cannot remove {addresses:?} from the voters: a majority does not answer"
                ),
            }
        }
    }

    /// On the leader, makes a new node a voter, replacing the node that had its address. Each call takes one step, and the new node asks again.
    pub(super) async fn admit(&self, raft: &Raft<TypeConfig>, id: NodeId, address: &str) -> Reply {
        let Ok(_busy) = self.admission.try_lock() else {
            return Reply::Pending("another membership change is under way".to_owned());
        };
        let metrics = raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let voters: BTreeSet<NodeId> = configs.last().cloned().unwrap_or_default();
        if is_voter_at(membership, id, address) {
            return Reply::Admitted;
        }
        // Raft replicates to a new node before that change is committed, which would tie the node to a store that may never have a majority again.
        if membership.get_node(&id).is_none()
            && !matches!(
                timeout(ATTEMPT_TIMEOUT, raft.get_read_log_id()).await,
                Ok(Ok(_))
            )
        {
            return Reply::Failed(format!(
                "a majority of the present voters does not answer; if it is lost for good, run `patronictl continue-alone` on the member at {}",
                self.settings().self_addr
            ));
        }
        let former: BTreeSet<NodeId> = membership
            .nodes()
            .filter(|(other, node)| **other != id && node.addr == address)
            .map(|(other, _)| *other)
            .collect();
        let step = async {
            if membership.get_node(&id).is_none() {
                let learners: BTreeSet<NodeId> = membership
                    .learner_ids()
                    .filter(|other| former.contains(other))
                    .collect();
                if !learners.is_empty() {
                    raft.change_membership(ChangeMembers::RemoveNodes(learners), false)
                        .await?;
                }
                tracing::info!(
                    "raft: {address} comes with an empty disk: adding it, without a vote until it has caught up"
                );
                raft.add_learner(id, BasicNode::new(address), false).await?;
                return Ok(Some("it is being brought up to date".to_owned()));
            }
            if membership
                .get_node(&id)
                .is_some_and(|node| node.addr != address)
            {
                tracing::info!("raft: a node has moved to {address}");
                let nodes = BTreeMap::from([(id, BasicNode::new(address))]);
                raft.change_membership(ChangeMembers::SetNodes(nodes), true)
                    .await?;
                return Ok(Some("its address has been noted".to_owned()));
            }
            if self.is_removed(id) {
                return Ok(Some(format!(
                    "it was removed from the voters: stop it, or run `patronictl voters add {address}`"
                )));
            }
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|replication| replication.get(&id).copied().flatten());
            let behind = metrics
                .last_log_index
                .unwrap_or(0)
                .saturating_sub(matched.map_or(0, |at| at.index));
            if matched.is_none() || behind > KEEP_ENTRIES {
                return Ok(Some(format!("it is {behind} entries behind")));
            }
            let target: BTreeSet<NodeId> = voters
                .iter()
                .filter(|other| !former.contains(other))
                .copied()
                .chain([id])
                .collect();
            tracing::info!("raft: {address} has caught up: it votes from now on");
            raft.change_membership(ChangeMembers::ReplaceAllVoters(target), false)
                .await?;
            Ok::<_, RaftError<NodeId, ClientWriteError<NodeId, BasicNode>>>(None)
        };
        match timeout(ATTEMPT_TIMEOUT, step).await {
            Ok(Ok(None)) => Reply::Admitted,
            Ok(Ok(Some(text))) => Reply::Pending(text),
            Ok(Err(error)) => Reply::Failed(error.to_string()),
            Err(_) => Reply::Failed("a majority of the present voters does not answer".to_owned()),
        }
    }
}

/// What [`Node::partner_states`] found.
#[derive(Default)]
struct PartnerStates {
    /// A partner that is part of a cluster.
    formed: Option<String>,
    /// The partners that have become founders or are already part of a cluster.
    founding: BTreeSet<String>,
    /// Why the cluster cannot be formed yet.
    obstacles: Vec<String>,
}

/// Whether a node is a voter, at this address, and no change of the membership is under way.
pub(super) fn is_voter_at(
    membership: &openraft::Membership<NodeId, BasicNode>,
    id: NodeId,
    address: &str,
) -> bool {
    match membership.get_joint_config().as_slice() {
        [voters] => {
            voters.contains(&id) && membership.get_node(&id).is_some_and(|n| n.addr == address)
        }
        _ => false,
    }
}
