//! Rebuilds the indexes of data from another image before a lone member admits clients, whose queries would miss rows.

use std::time::Duration;

use anyhow::bail;
use howdah_postgres::creation::provision::PrivateServer;
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::upkeep::collations::{self, Occasion, RebuildError};

use super::JobContext;
use crate::host::instance::plan::StartAs;
use crate::host::job::Reporter;

impl JobContext {
    pub(super) async fn rebuild_before_first_client(
        &self,
        limit: Duration,
        reporter: &Reporter,
    ) -> anyhow::Result<()> {
        let data_dir = &self.settings().data_dir;
        if !collations::is_first_check_awaited(data_dir) {
            return Ok(());
        }
        let closed = PrivateServer::prepare(self.settings())?;
        let mut layout = self.layout_for_this_data(&StartAs::Primary, None);
        layout.arguments.extend(closed.arguments.iter().cloned());
        // A subscription or a scheduled job would miss rows like any client.
        layout.arguments.push("--max_worker_processes=0".to_owned());
        // No standby can connect to this server, and no stanza is known to its archiver yet.
        layout
            .arguments
            .push("--synchronous_standby_names=".to_owned());
        if self.plan.backup.is_some() {
            layout.arguments.push("--archive_command=".to_owned());
        }
        reporter.send_modify(|it| it.is_private = true);
        self.launch(&layout, limit).await?;
        let show = |line: String| reporter.send_modify(|it| it.text = Some(line));
        let rebuilding = async {
            let found = collations::find_stale(&closed.settings).await?;
            collations::refresh_unused(&closed.settings, &found).await?;
            if !found.is_empty() {
                tracing::warn!(
                    "this system sorts text differently from the one that built the indexes, which are rebuilt before any client is admitted"
                );
            }
            collations::rebuild(&closed.settings, &found, Occasion::FirstStart, &show).await
        };
        let rebuilt = rebuilding.await;
        let was_ended = self.postmaster().is_none();
        if let Some(postmaster) = self.postmaster() {
            stop::stop(self.settings(), &postmaster, Mode::Fast, None, &mut ()).await?;
        }
        match rebuilt {
            Ok(()) => {}
            Err(RebuildError::Sql(error)) if was_ended || collations::may_pass(&error) => bail!(
                "the rebuild of the indexes was interrupted, and is tried again: {error}. To admit clients without it, although their queries miss \
                 rows, remove {}",
                collations::first_check(data_dir).display()
            ),
            // Only somebody who can log in can mend that.
            Err(error) => tracing::error!("not all indexes are rebuilt: {error}"),
        }
        Ok(collations::end_first_check(data_dir)?)
    }
}
