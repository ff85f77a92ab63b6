//! Requests to the members that a snapshot lists.

use std::time::Duration;

use howdah_core::cluster::{Cluster, Member};
use howdah_peers::{Answer, CallError, Members};
use hyper::Method;
use serde_json::Value;

/// Sends one request to a member. A member without an address counts as unreachable.
pub(super) async fn call(
    peers: &Members,
    member: &Member,
    method: Method,
    endpoint: &str,
    body: Option<&Value>,
    time_limit: Duration,
) -> Result<Answer, CallError> {
    let no_address = || CallError::NotSent("no REST address in its member document".to_owned());
    let api_url = member.api_url.as_deref().ok_or_else(no_address)?;
    let client = peers.member(&member.name);
    let body = body.map(Value::to_string);
    client
        .call(method, api_url, endpoint, body.as_deref(), time_limit)
        .await
}

/// The members in the order in which they are asked.
pub(super) fn leader_first(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    let leader = cluster.leader_member();
    let is_other = move |member: &&Member| leader.is_none_or(|it| it.name != member.name);
    let others = cluster.members.values().filter(is_other);
    leader.into_iter().chain(others)
}
