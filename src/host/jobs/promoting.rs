//! Promotes the standby. The lease is checked right before the point of no return, and by the server at its end.

use std::time::Duration;

use anyhow::{Context as _, Error, anyhow, bail};
use howdah_backup::options::is_fetch;
use howdah_core::ha::observation::{Divergence, JobEnd, Upstream};
use howdah_postgres::control;
use howdah_postgres::directory::{self, promotion};
use howdah_postgres::files::promotion_deadline;
use howdah_postgres::files::write::{self, Recovery};
use howdah_postgres::process::{self, Postmaster, hooks};
use howdah_postgres::promote::{self, Promoted};
use howdah_postgres::server::{conflicts, skipped_history};
use howdah_postgres::wal::{recycled, silent_archive};

use super::JobContext;
use crate::host::citus::event_queue::Phase;
use crate::host::instance::callbacks::CallbackState;
use crate::host::instance::plan::StartAs;
use crate::host::job::{Ended, Reporter};

/// How long the archive may take to supply a few small history files after a promotion.
const HISTORY_FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a promotion with nothing to replay runs before the agent looks for sessions in its way. Looking costs processor time.
const BLOCKER_CHECK_DELAY: Duration = Duration::from_millis(300);
/// How often a promotion's deadline is brought in step with the lease.
const DEADLINE_INTERVAL: Duration = Duration::from_millis(250);

impl JobContext {
    pub(super) async fn promote(&self, reporter: &Reporter) -> anyhow::Result<Ended> {
        let settings = self.settings();
        let postmaster = self
            .postmaster()
            .ok_or_else(|| anyhow!("PostgreSQL is not running"))?;
        // If an earlier agent has already requested the promotion, `pre_promote` has run.
        let is_told = promotion::is_pending(&settings.data_dir);
        if let Some(command) = self.plan.effective.pre_promote.as_ref()
            && !is_told
        {
            hooks::run(
                "postgresql.pre_promote",
                command,
                &[],
                &[],
                Some(self.time_limit),
                std::future::pending::<()>(),
            )
            .await?;
        }
        // With nothing left to replay, a reload would only make every process parse the files while clients wait.
        let is_at_end = self.is_caught_up && !self.plan.waits_for_standbys;
        let cutting = async {
            // A server that has removed its signal file must not get it back.
            match is_at_end || !directory::is_standby(&settings.data_dir) {
                true => Ok(()),
                false => self.stop_wal_receiver(&postmaster).await,
            }
        };
        let (receive_stop, ()) = tokio::join!(cutting, self.notify_citus(Phase::BeforePromote));
        receive_stop?;
        skipped_history::mask_histories(settings)?;
        if let Some((current, reserved)) = self.reserved {
            skipped_history::skip_to(settings, self.version, current, reserved)
                .with_context(|| format!("make PostgreSQL take timeline {reserved}"))?;
        }
        // Data with this mark is promoted only if an operator has chosen it.
        directory::left_behind::unmark(&settings.data_dir)?;
        // The point of no return. From here on, only the deadline keeps the server from opening without the lease.
        self.clearance.check_promotion().map_err(Error::msg)?;
        let set_deadline =
            || promotion_deadline::set(&settings.data_dir, || self.clearance.lease_left());
        set_deadline()?;
        promote::promote(settings, &postmaster).await?;
        self.caller
            .run_callback(&self.plan, CallbackState::promoted);
        // Wake the loop, so that it observes the promotion.
        reporter.send_modify(|_| {});
        if let Some((current, _)) = self.reserved {
            recycled::discard_surplus(settings, self.version, current);
        }
        let ending_blockers = async {
            if is_at_end {
                tokio::time::sleep(BLOCKER_CHECK_DELAY).await;
                // PostgreSQL looks for the request only when it runs out of WAL, and a replaced leader may still be sending some.
                promote::end_receivers(&postmaster);
            }
            conflicts::end_blockers(settings, self.version, &postmaster).await
        };
        let following_lease = async {
            loop {
                tokio::time::sleep(DEADLINE_INTERVAL).await;
                if let Err(error) = set_deadline() {
                    break error;
                }
            }
        };
        let promoted = tokio::select! {
            error = following_lease => return Err(error.into()),
            promoted = promote::finished(settings, &postmaster) => promoted,
            never = ending_blockers => match never {},
            never = silent_archive::give_up(&postmaster, is_fetch) => match never {},
        };
        match promoted {
            Promoted::InProduction => {}
            Promoted::Exited => bail!("PostgreSQL ended while it was being promoted"),
        }
        let mut layout = self
            .plan
            .layout(self.version, &StartAs::RunningPrimary, None);
        // A primary's files must not name an upstream. Before version 13, removing it would require a restart.
        if self.version.at_least(13) {
            let major = self.version.first_of_major();
            let (recovery, _) = self.plan.recovery(major, &Upstream::Nobody);
            layout.wanted.recovery = Recovery::Promoted(recovery);
        }
        write::write(settings, &layout.wanted)?;
        process::reload(&postmaster)?;
        write::limit_histories(settings, None)?;
        self.supply_histories().await;
        Ok(Ended {
            divergence: Some(Divergence::Unchecked),
            ..JobEnd::Done.into()
        })
    }

    /// Fetches the history files of skipped timelines from the archive. The standbys ask for them although they are not this cluster's.
    async fn supply_histories(&self) {
        let (recovery, _) = self
            .plan
            .recovery(self.version.first_of_major(), &Upstream::Nobody);
        let Some(command) = recovery.parameters.get("restore_command") else {
            return;
        };
        let supplying = skipped_history::supply(self.settings(), self.version, command);
        match tokio::time::timeout(HISTORY_FETCH_TIMEOUT, supplying).await {
            Ok(Ok(0)) => {}
            Ok(Ok(files)) => {
                tracing::info!(
                    "{files} history files of other timelines are kept for the standbys"
                );
            }
            Ok(Err(error)) => tracing::warn!("histories for the standbys: {error}"),
            Err(_) => tracing::warn!("histories for the standbys: the archive does not answer"),
        }
    }

    /// Stops the WAL receiver first, so that the promotion does not wait for it. This needs version 13 or later.
    async fn stop_wal_receiver(&self, postmaster: &Postmaster) -> anyhow::Result<()> {
        let settings = self.settings();
        if !self.version.at_least(13) {
            if self.plan.waits_for_standbys {
                let limits = control::read(settings).await.ok().map(|it| it.limits);
                write::write(
                    settings,
                    &self
                        .plan
                        .layout(self.version, &StartAs::AnyStandby, limits)
                        .wanted,
                )?;
                process::reload(postmaster)?;
            }
            return Ok(());
        }
        let mut layout = self.plan.layout(
            self.version,
            &StartAs::Standby(&Upstream::Nobody),
            control::read(settings).await.ok().map(|c| c.limits),
        );
        conflicts::forbid_delay(&mut layout.wanted.parameters);
        let rewrite = async {
            write::write(settings, &layout.wanted)
                .map(|_| ())
                .map_err(std::io::Error::other)
        };
        if !promote::stop_wal_receiver(postmaster, rewrite).await? {
            tracing::warn!("the WAL receiver is still running; promoting anyway");
        }
        Ok(())
    }
}
