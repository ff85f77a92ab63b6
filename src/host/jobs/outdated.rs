//! Keeps a copy of a primary from rewriting WAL that the original has archived since. If the store came back with the copy, only the archive
//! shows that the data is outdated.

use std::time::Duration;

use anyhow::bail;
use howdah_core::ha::observation::{ControlState, Upstream};
use howdah_core::types::Timeline;
use howdah_postgres::comparison;
use howdah_postgres::control::{self, wal_file};
use howdah_postgres::directory::former_primary;
use howdah_postgres::files::write;
use howdah_postgres::upgrade::marks;
use howdah_postgres::wal::{self, archive};

use super::JobContext;
use crate::host::instance::plan::StartAs;

/// An archive that is away must not keep the primary down.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);

impl JobContext {
    /// Turns a stopped primary into a standby, and fails, if the archive continues its WAL. As a standby it replays that WAL, and
    /// is promoted to a new timeline.
    pub(super) async fn check_archive_ends_here(&self) -> anyhow::Result<()> {
        let settings = self.settings();
        let major = self.version.first_of_major();
        let (recovery, _) = self.plan.recovery(major, &Upstream::Nobody);
        let Some(command) = recovery.parameters.get("restore_command") else {
            return Ok(());
        };
        let control = control::read(settings).await?;
        // Upgraded data counts its timelines anew, so the archive's are not its own.
        if marks::is_unused(&settings.data_dir) {
            return Ok(());
        }
        let end = match control.state {
            // A server that archives switches to a new segment before it writes its shutdown checkpoint.
            ControlState::ShutDown => Some(control.checkpoint),
            // A snapshot of a running host looks like a crash.
            _ if !self.has_run => comparison::end_of_wal(settings, self.version, &control)
                .map(|(_, end)| end.last.next),
            _ => None,
        };
        let Some(end) = end else {
            return Ok(());
        };
        let timeline = control.latest_timeline();
        let segment = wal_file(timeline, end, control.wal_segment_size);
        let history = Timeline(timeline.0 + 1).history_name();
        let (of_segment, of_history) = tokio::join!(
            self.is_archived(command, &segment),
            self.is_archived(command, &history)
        );
        let later = match (of_segment, of_history) {
            (true, _) => segment,
            (false, true) => history,
            (false, false) => return Ok(()),
        };
        self.turn_into_standby().await?;
        bail!(
            "the archive has {later}, which is newer than this data directory; starting PostgreSQL as a standby first, to replay the archive"
        )
    }

    /// Makes the stopped primary start as a standby, so that it writes again only after a promotion.
    pub(super) async fn turn_into_standby(&self) -> anyhow::Result<()> {
        let settings = self.settings();
        let limits = control::read(settings).await?.limits;
        former_primary::remove(&settings.data_dir)?;
        let layout = self.layout_for_this_data(&StartAs::Standby(&Upstream::Nobody), Some(limits));
        write::write(settings, &layout.wanted)?;
        Ok(())
    }

    async fn is_archived(&self, command: &str, name: &str) -> bool {
        // PostgreSQL removes files with this prefix after a crash.
        let place = wal::directory_of(&self.settings().data_dir).join(format!("xlogtemp.{name}"));
        let _ = std::fs::remove_file(&place);
        let timeout = tokio::time::sleep(ARCHIVE_TIMEOUT);
        let fetched = archive::fetch(self.settings(), command, name, &place, timeout).await;
        let _ = std::fs::remove_file(&place);
        fetched.unwrap_or_else(|error| {
            tracing::warn!(
                "cannot ask the archive for {name}, so this data counts as the newest: {error}"
            );
            false
        })
    }
}
