//! Sends requests to other members, each with the timeout that the core has set.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use howdah_core::cluster::Cluster;
use howdah_core::ha::decision::PeerTarget;
use howdah_core::ha::observation::Peer;
use howdah_core::types::{Lsn, MemberName};
use howdah_support::clock;

use super::Agent;
use crate::peers::{Address, FailsafeError, FailsafePing, FailsafeRelease};

impl Agent {
    /// A member's address, restricted to this cluster's scope and system identifiers.
    pub(crate) fn address(&self, name: &MemberName, api_url: &str) -> Address {
        let cluster = self.last_cluster.as_deref();
        Address {
            scope: self.scope.clone(),
            name: name.clone(),
            api_url: api_url.to_owned(),
            system_ids: cluster.map(Cluster::system_ids).unwrap_or_default(),
        }
    }

    /// Asks the members in parallel to agree to failsafe mode, and retries once if a member is unreachable (spec/ha.md §14).
    pub(crate) async fn ask_to_agree(
        &self,
        targets: &[PeerTarget],
        ping: &FailsafePing,
        limit: Duration,
        attempt: Duration,
    ) -> Vec<(MemberName, Result<Option<Lsn>, FailsafeError>)> {
        let attempt = attempt.min(limit / 2);
        let ask = async |asked: &PeerTarget| {
            let member = self.address(&asked.name, &asked.api_url);
            let mut answer = self.peers.ask_failsafe(&member, ping, attempt).await;
            if let Err(FailsafeError::Unreachable(_)) = answer {
                answer = self.peers.ask_failsafe(&member, ping, attempt).await;
            }
            (member.name, answer)
        };
        join_all(targets.iter().map(ask)).await
    }

    /// Releases these members from their failsafe promise, in parallel. A member that misses the request stays bound until its promise expires.
    pub(crate) async fn release_members(
        &self,
        targets: &BTreeMap<MemberName, String>,
        release: &FailsafeRelease,
        limit: Duration,
    ) {
        let ask = async |(name, api_url): (&MemberName, &String)| {
            let member = self.address(name, api_url);
            let limit = self.monitors.round_trips.timeout(name, limit);
            if let Err(error) = self.peers.release(&member, release, limit).await {
                tracing::debug!("cannot release {name} from its promise: {error}");
            }
        };
        join_all(targets.iter().map(ask)).await;
    }

    /// Returns one answer per member, in the order of `targets`. A member that does not answer within its timeout counts as unreachable.
    pub(crate) async fn ask_status(&self, targets: &[PeerTarget], longest: Duration) -> Vec<Peer> {
        let mut answers: Vec<Peer> = targets
            .iter()
            .map(|asked| Peer::silent(asked.name.clone()))
            .collect();
        let mut open: Vec<bool> = vec![true; targets.len()];
        let began = clock::now();
        let ask = async |asked: &PeerTarget| {
            let member = self.address(&asked.name, &asked.api_url);
            self.peers.status(&member, longest).await
        };
        let mut replies: FuturesUnordered<_> = targets.iter().map(ask).collect();
        loop {
            let waited = clock::now().since(began);
            // Wait for the longest timeout among the members that have not answered yet.
            let time_limit = targets
                .iter()
                .zip(&open)
                .filter(|(_, open)| **open)
                .map(|(asked, _)| {
                    self.monitors
                        .round_trips
                        .timeout(&asked.name, asked.time_limit)
                        .min(longest)
                })
                .max();
            let Some(left) = time_limit
                .and_then(|time_limit| time_limit.checked_sub(waited))
                .filter(|left| !left.is_zero())
            else {
                return answers;
            };
            match tokio::time::timeout(left, replies.next()).await {
                Ok(Some(peer)) => {
                    if let Some(at) = targets.iter().position(|asked| asked.name == peer.name) {
                        open[at] = false;
                        answers[at] = peer;
                    }
                }
                Ok(None) | Err(_) => return answers,
            }
        }
    }
}
