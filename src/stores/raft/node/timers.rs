//! When this node sends heartbeats, and when it stands for election.
//!
//! openraft's own timers are not used. It takes its heartbeat interval as the timeout of every request, which a distant node cannot meet. It also
//! stands without asking, so a node that was cut off would return with a higher term and depose the leader. Here a node stands only once a majority
//! of the voters has said that it hears no leader either (Ongaro, "Consensus: Bridging Theory and Practice", section 9.6).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use howdah_core::lease::MAX_ROUND_TRIP;
use howdah_core::mutex::lock;
use howdah_support::clock;
use openraft::{Raft, ServerState};
use tokio::time::{sleep, timeout};

use super::super::disk::TypeConfig;
use super::super::messages::{Reply, Request};
use super::Node;

/// How often a follower uses its connections to the other followers, so that an election need not wait for handshakes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

impl Node {
    /// Sends heartbeats while this node leads others.
    pub(super) async fn send_heartbeats(&self, raft: &Raft<TypeConfig>) -> ! {
        let mut metrics = raft.server_metrics();
        let mut beats = clock::beats_every(self.settings().heartbeat());
        loop {
            let leading = metrics.wait_for(|it| {
                it.state == ServerState::Leader && it.membership_config.nodes().count() > 1
            });
            if leading.await.is_err() {
                std::future::pending::<!>().await;
            }
            if !self.is_quiet.load(Ordering::SeqCst) {
                let _ = raft.trigger().heartbeat().await;
            }
            beats.tick().await;
        }
    }

    /// Stands for election whenever no leader has been heard for too long.
    pub(super) async fn stand_when_due(&self, raft: &Raft<TypeConfig>) -> ! {
        let mut metrics = raft.server_metrics();
        // The node first listens for an existing leader.
        let (mut asked, mut round_trip) = ((self.clock)(), Duration::ZERO);
        loop {
            let following = metrics.wait_for(|it| it.state != ServerState::Leader);
            if following.await.is_err() {
                std::future::pending::<!>().await;
            }
            let limit = self.time_limit();
            let mut pause = rand::random_range(limit.min..=limit.max) + round_trip * 2;
            // A node with a shorter log cannot win, and must leave the others time to.
            if self.has_seen_longer_log.swap(false, Ordering::SeqCst) {
                pause += limit.max * 2;
            }
            loop {
                let vote = raft
                    .with_raft_state(|it| (it.vote_last_modified(), it.vote_ref().is_committed()));
                let Ok((heard, has_leader)) = vote.await else {
                    std::future::pending::<!>().await;
                };
                // The voters grant nothing while the last leader's lease lasts.
                let lease = if has_leader {
                    limit.max
                } else {
                    Duration::ZERO
                };
                let left = heard.map_or(Duration::ZERO, |at| {
                    (lease + pause).saturating_sub(at.elapsed())
                });
                let left = left.max((self.clock)().until(asked + pause));
                if left.is_zero() || metrics.borrow().state == ServerState::Leader {
                    break;
                }
                sleep(left).await;
            }
            let before = metrics.borrow().vote;
            let canvassed = self.canvass(raft).await;
            let is_leaderless = metrics.borrow().vote == before && !self.hears_leader(raft);
            match canvassed.filter(|_| is_leaderless) {
                Some(took) => {
                    round_trip = took.min(MAX_ROUND_TRIP);
                    self.stand(raft).await;
                }
                None if is_leaderless => self.set_stranded(true),
                None => {}
            }
            asked = (self.clock)();
        }
    }

    /// Stands for election, if this node may lead. Returns whether it does.
    pub(super) async fn stand(&self, raft: &Raft<TypeConfig>) -> bool {
        !self.lacks_entries() && raft.trigger().elect().await.is_ok()
    }

    /// Whether this node has lost entries that it may have acknowledged, and has not got them again.
    pub(super) fn lacks_entries(&self) -> bool {
        let written = *self.shared().last_written.borrow();
        written.max(self.shared().read(|it| it.last)) < *lock(&self.end_before_repair)
    }

    pub(super) fn set_stranded(&self, is_stranded: bool) {
        self.is_stranded
            .send_if_modified(|it| std::mem::replace(it, is_stranded) != is_stranded);
    }

    /// Keeps a follower's connections to the other voters open.
    pub(super) async fn keep_connections(&self, raft: &Raft<TypeConfig>) -> ! {
        let mut metrics = raft.server_metrics();
        loop {
            let following = metrics
                .wait_for(|it| it.state == ServerState::Follower && it.current_leader.is_some());
            if following.await.is_err() {
                std::future::pending::<!>().await;
            }
            self.canvass(raft).await;
            let _ =
                tokio::time::timeout_at(clock::beat(KEEPALIVE_INTERVAL), metrics.changed()).await;
        }
    }

    /// Whether this node leads, or has heard a leader whose lease may still last.
    pub(super) fn hears_leader(&self, raft: &Raft<TypeConfig>) -> bool {
        let leads = raft.server_metrics().borrow().state == ServerState::Leader;
        let heard = lock(&self.contact).leader;
        (leads && !self.is_departing())
            || heard.is_some_and(|it| (self.clock)().since(it.at) < self.usual().max)
    }

    /// Asks the voters whether they hear a leader. Returns how long it took until a majority had said no, or `None` if there is no such majority.
    pub(super) async fn canvass(&self, raft: &Raft<TypeConfig>) -> Option<Duration> {
        let (me, began) = (self.id()?, (self.clock)());
        let stored = raft.server_metrics().borrow().membership_config.clone();
        let membership = stored.membership();
        let voters: BTreeSet<_> = membership.voter_ids().collect();
        let mut willing = BTreeSet::from([*voters.get(&me)?]);
        let mut answers = FuturesUnordered::new();
        for (id, node) in membership.nodes() {
            if *id != me && voters.contains(id) {
                let (id, peer) = (*id, self.peer(&node.addr, Some(*id)));
                answers.push(async move {
                    (
                        id,
                        timeout(self.attempt(), peer.call(&Request::Status)).await,
                    )
                });
            }
        }
        let is_majority = |willing: &BTreeSet<_>| {
            let mut configs = membership.get_joint_config().iter();
            configs.all(|voters| voters.intersection(willing).count() * 2 > voters.len())
        };
        // A voter that is silent must not delay the next attempt for long once another has answered.
        let mut patience = self.attempt();
        while !is_majority(&willing) {
            let (id, answer) = timeout(patience, answers.next()).await.ok()??;
            if let Ok(Ok(Reply::Status(status))) = answer {
                if status.hears_leader {
                    patience = super::RETRY_DELAY + (self.clock)().since(began) + MAX_ROUND_TRIP;
                } else {
                    willing.insert(id);
                }
            }
        }
        Some((self.clock)().since(began))
    }
}
