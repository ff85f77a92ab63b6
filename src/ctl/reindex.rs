//! `reindex` (not in Patroni): asks the leader to rebuild the indexes that were sorted with another system's collation, and waits for it.

use std::time::Duration;

use hyper::Method;

use super::backups::follow;
use super::{ClusterArgument, Done, Failure, Session, error};

/// The timeout for the request. The leader checks all databases before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(130);

impl Session<'_> {
    pub(super) async fn reindex(&mut self, cluster: ClusterArgument) -> Done {
        let target = self.open_default(&cluster).await?;
        let view = target.load().await?;
        let peers = target.peers(view.system_ids())?;
        let leader = view.cluster.leader_member();
        let Some((name, api_url)) = leader.and_then(|it| Some((&it.name, it.api_url.as_deref()?)))
        else {
            return error("the cluster has no leader, and only the leader can rebuild indexes");
        };
        let client = peers.member(name);
        let asking = client.call(Method::POST, api_url, "reindex", None, REQUEST_TIMEOUT);
        let answer = asking
            .await
            .map_err(|error| Failure::Error(format!("{name} does not answer: {error}")))?;
        match answer.status {
            200 => return self.screen.line(&answer.body),
            202 => {}
            _ => return error(answer.body),
        }
        for line in answer.body.lines() {
            self.screen.line(line)?;
        }
        let end = follow(&client, api_url, "upgrade", |reported| {
            let reported = &reported["reindex"];
            if reported["done"] == true {
                return Some(Ok(()));
            }
            let failed = reported["failed"].as_str().map(str::to_owned);
            let forgotten = reported.is_null().then(|| {
                format!("{name} was restarted, which cancelled the rebuild: run the command again")
            });
            failed.or(forgotten).map(Err)
        });
        end.await?.map_err(Failure::Error)?;
        self.screen.line("The indexes are rebuilt")
    }
}
