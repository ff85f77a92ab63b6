//! `reindex` (not in Patroni): asks the leader to rebuild the indexes that were sorted with another system's collation, and waits for it.

use std::time::Duration;

use howdah_view::documents::{Reindex, Upgrades};

use super::backups::Leader;
use super::{ClusterArgument, Done, Failure, Session, error};

/// The timeout for the request. The leader checks all databases before it answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(130);

impl Session<'_> {
    pub(super) async fn reindex(&mut self, cluster: ClusterArgument) -> Done {
        let target = self.open_default(&cluster).await?;
        let leader = Leader::of(&target, "can rebuild indexes").await?;
        let name = &leader.name;
        let asking = leader.send("reindex", None, REQUEST_TIMEOUT);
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
        let end = |it: Reindex| it.done.then_some(Ok(())).or(it.failed.map(Err));
        let forgotten =
            format!("{name} was restarted, which cancelled the rebuild: run the command again");
        let end = leader.outcome("upgrade", |it: Upgrades| it.reindex, end, &forgotten);
        end.await?.map_err(Failure::Error)?;
        self.screen.line("The indexes are rebuilt")
    }
}
