//! Sends requests to other members, each with the timeout that the core has set. A live channel between members would attach here.

use std::time::Duration;

use hyper::Method;
use tokio::task::JoinSet;

use crate::clock;
use crate::ha::decision::PeerTarget;
use crate::ha::observation::Peer;
use crate::peers::{Client, Duplicate, FailsafeError, Identity, Members};
use crate::types::{Lsn, MemberName, SystemId};

/// The client for the other members.
pub(super) struct Peers {
    client: Client,
}

impl Peers {
    pub(super) fn new(client: Client) -> Self {
        Peers { client }
    }

    /// Returns a client for the members of the cluster with this scope and these system identifiers.
    pub(super) fn of(&self, scope: &str, system_ids: Vec<SystemId>) -> Members {
        Members::new(self.client.clone(), scope, system_ids)
    }

    /// Asks the members in parallel to agree to failsafe mode, and retries once if a member is unreachable (spec/ha.md §14). A member that agrees may
    /// report its WAL position.
    pub(super) async fn agree(
        members: &Members,
        targets: &[PeerTarget],
        body: &str,
        limit: Duration,
        attempt: Duration,
    ) -> Vec<(MemberName, Result<Option<Lsn>, String>)> {
        let attempt = attempt.min(limit / 2);
        let mut calls = JoinSet::new();
        for asked in targets {
            let (client, name, api_url) = (
                members.member(&asked.name),
                asked.name.clone(),
                asked.api_url.clone(),
            );
            let body = body.to_owned();
            calls.spawn(async move {
                let mut answer = client.agrees(&api_url, &body, attempt).await;
                if let Err(FailsafeError::Unreachable(_)) = answer {
                    answer = client.agrees(&api_url, &body, attempt).await;
                }
                (
                    name,
                    answer.map_err(|disagreement| disagreement.to_string()),
                )
            });
        }
        let mut answers = Vec::new();
        while let Some(answer) = calls.join_next().await {
            answers.extend(answer);
        }
        for asked in targets {
            if !answers.iter().any(|(name, _)| *name == asked.name) {
                answers.push((asked.name.clone(), Err("asking it failed".to_owned())));
            }
        }
        answers
    }

    /// Releases these members from their failsafe promise, in parallel. A member that misses the request stays bound until its promise expires.
    pub(super) async fn release(
        members: &Members,
        targets: impl IntoIterator<Item = (MemberName, String)>,
        body: &str,
        limit: Duration,
    ) {
        let mut calls = JoinSet::new();
        for (name, api_url) in targets {
            let (client, body) = (members.member(&name), body.to_owned());
            calls.spawn(async move {
                let response = client
                    .call(Method::DELETE, &api_url, "failsafe", Some(&body), limit)
                    .await;
                if let Err(error) = response {
                    tracing::debug!("cannot release {name} from its promise: {error}");
                }
            });
        }
        while calls.join_next().await.is_some() {}
    }

    /// Returns the other process that answers at `api_url` under this member's name, if there is one.
    pub(super) async fn find_duplicate(
        &self,
        api_url: &str,
        me: &Identity<'_>,
        system_ids: &[SystemId],
        limit: Duration,
    ) -> Option<Duplicate> {
        self.client
            .find_duplicate(api_url, me, system_ids, limit)
            .await
    }

    /// Returns one answer per member, in the order of `targets`. A member that does not answer within its timeout counts as unreachable.
    pub(super) async fn ask(
        members: &Members,
        targets: &[PeerTarget],
        longest: Duration,
    ) -> Vec<Peer> {
        let mut answers: Vec<Peer> = targets
            .iter()
            .map(|asked| Peer::silent(asked.name.clone()))
            .collect();
        let mut open: Vec<bool> = vec![true; targets.len()];
        let began = clock::now();
        let wanted = targets
            .iter()
            .map(|asked| (asked.name.clone(), asked.api_url.clone()));
        let mut replies = members.poll(wanted, longest);
        loop {
            let waited = clock::now().since(began);
            // Wait for the longest timeout among the members that have not answered yet.
            let time_limit = targets
                .iter()
                .zip(&open)
                .filter(|(_, open)| **open)
                .map(|(asked, _)| asked.time_limit.min(longest))
                .max();
            let Some(left) = time_limit
                .and_then(|time_limit| time_limit.checked_sub(waited))
                .filter(|left| !left.is_zero())
            else {
                return answers;
            };
            match tokio::time::timeout(left, replies.recv()).await {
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
