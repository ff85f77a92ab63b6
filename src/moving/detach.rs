//! Finds out whether the copy of a cancelled move can be [opened beside its source](crate::moving::detach).

use std::time::Duration;

use futures_util::future::join_all;
use hyper::Method;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::peers::Members;

const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// A member that can detach a copy answers with an object. An older one ignores the second key.
const QUESTION: &str = r#"{"action": "probe", "detach": true}"#;

/// Whether any member reaches the source.
///
/// # Errors
/// One does, but the copy cannot be opened beside it.
pub async fn is_source_reached(members: &Members, cluster: &Cluster) -> Result<bool, String> {
    let asking = cluster.members.values().map(|member| async move {
        let (client, url) = (members.member(&member.name), member.api_url.as_deref()?);
        let call = client.call(Method::POST, url, "move", Some(QUESTION), PROBE_TIMEOUT);
        let answer = call
            .await
            .ok()
            .filter(|it| matches!(it.status, 200 | 400))?;
        let answer: Value = serde_json::from_str(&answer.body).unwrap_or_default();
        Some((&member.name, answer))
    });
    let answers: Vec<_> = join_all(asking).await.into_iter().flatten().collect();
    if !(answers.iter()).any(|(_, it)| *it == true || it["reaches"] == true) {
        return Ok(false);
    }
    // An older leader would promote a physical copy while its subscriptions run.
    if let Some((name, _)) = answers.iter().find(|(_, it)| !it.is_object()) {
        return Err(format!(
            "{name} runs an older Howdah, which cannot open a copy beside its source; update all members first"
        ));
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
