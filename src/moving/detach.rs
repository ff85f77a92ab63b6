//! Finds out whether the copy of a cancelled move can be [opened beside its source](howdah_core::moving::detach).

use std::time::Duration;

use futures_util::future::join_all;
use howdah_core::cluster::Cluster;
use howdah_peers::Members;
use hyper::Method;

const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const QUESTION: &str = r#"{"action": "probe"}"#;

/// Whether any member reaches the source.
///
/// # Errors
/// One does, but the copy cannot be opened beside it.
pub async fn is_source_reached(members: &Members, cluster: &Cluster) -> Result<bool, String> {
    let asking = cluster.members.values().map(|member| async move {
        let (client, url) = (members.member(&member.name), member.api_url.as_deref()?);
        let call = client.call(Method::POST, url, "move", Some(QUESTION), PROBE_TIMEOUT);
        let answer = call.await.ok().filter(|it| it.status == 200)?;
        Some((&member.name, answer.body.trim() == "true"))
    });
    let answers: Vec<_> = join_all(asking).await.into_iter().flatten().collect();
    if !(answers.iter()).any(|(_, it)| *it) {
        return Ok(false);
    }
    match &cluster.leader {
        Some(leader) if answers.iter().any(|(name, _)| **name == leader.name) => Ok(true),
        Some(leader) => Err(format!(
            "the leader {} does not answer; try again once it does",
            leader.name
        )),
        None => Err("the cluster has no leader to open the copy; if the move was cancelled during its copy, there is none to open, so remove the members and their volumes".to_owned()),
    }
}
