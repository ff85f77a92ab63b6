//! Rebuilds indexes before a lone member admits clients, whose queries would miss rows. They connect without a router that could hold them back.

use std::time::Duration;

use anyhow::bail;
use howdah_core::ha::observation::Upstream;
use howdah_postgres::creation::provision::PrivateServer;
use howdah_postgres::directory;
use howdah_postgres::server::stop::{self, Mode};
use howdah_postgres::upkeep::collations::{
    self, Extent, FirstCheck, Occasion, Peers, RebuildError, Survey,
};

use super::{JobContext, STANDBY_START_TIMEOUT};
use crate::host::instance::plan::StartAs;
use crate::host::job::Reporter;

impl JobContext {
    fn first_check(&self) -> Option<FirstCheck> {
        collations::first_check(&self.settings().data_dir)
            .filter(|_| self.plan.bootstrap.is_only_member)
    }

    /// After a kill or under another name, a lone member starts as a standby first, and clients could read there.
    pub(super) async fn rebuild_before_first_reader(
        &self,
        of: &Upstream,
        reporter: &Reporter,
    ) -> anyhow::Result<()> {
        let data_dir = &self.settings().data_dir;
        let may_write = *of == Upstream::Nobody
            && self.first_check().is_some()
            && !directory::is_standby(data_dir)
            && self.check_archive_ends_here().await.is_ok();
        match may_write {
            true => {
                self.rebuild_before_first_client(STANDBY_START_TIMEOUT, reporter)
                    .await
            }
            false => Ok(()),
        }
    }

    pub(super) async fn rebuild_before_first_client(
        &self,
        limit: Duration,
        reporter: &Reporter,
    ) -> anyhow::Result<()> {
        let data_dir = &self.settings().data_dir;
        let Some(check) = self.first_check() else {
            return Ok(());
        };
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
            let survey =
                Survey::take(&closed.settings, Extent::Whole, &mut Peers::default()).await?;
            if check == FirstCheck::NewSystem && !survey.is_missorted() {
                return Ok(());
            }
            if survey.stale().next().is_some() {
                tracing::warn!(
                    "this system sorts text differently from the one that built the indexes, which are rebuilt before any client is admitted"
                );
            }
            collations::rebuild(&closed.settings, &survey, Occasion::BeforeClients, &show).await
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
                collations::first_check_file(data_dir).display()
            ),
            // Only somebody who can log in can mend that.
            Err(error) => tracing::error!("not all indexes are rebuilt: {error}"),
        }
        Ok(collations::end_first_check(data_dir)?)
    }
}
