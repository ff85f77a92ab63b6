//! Makes a restore in place begin a timeline above all that the cluster and its stanza have had.
//!
//! PostgreSQL takes the first number for which it finds no history file, and pgBackRest expires old ones. So the restored data gets a file for each
//! lower number, as in a [promotion](skipped_history). Standbys and pg_rewind need those files too.

use std::fs;
use std::io;

use anyhow::Context as _;
use howdah_core::types::{PgVersion, Timeline};
use howdah_postgres::Settings;
use howdah_postgres::directory::exchange::Replacement;
use howdah_postgres::server::skipped_history;
use howdah_postgres::wal::history::{history_file, newest_timeline};
use howdah_postgres::wal::if_present;
use howdah_postgres::wal::spool::Spool;
use howdah_support::durable;

use super::recovery::ARCHIVE_WAIT_TIMEOUT;
use super::source::Found;
use crate::options::Address;

pub(crate) struct NewTimeline<'a> {
    /// The member's own server, and its timeline.
    own: (&'a Settings, Timeline),
    restored: Settings,
    version: PgVersion,
    found: &'a Found,
    number: Timeline,
}

impl<'a> NewTimeline<'a> {
    /// Plans for a leader on the timeline `own`, whose next promotion would take `next`.
    pub(crate) fn plan(
        settings: &'a Settings,
        found: &'a Found,
        own: Timeline,
        next: Timeline,
    ) -> anyhow::Result<Self> {
        let archived = found
            .archived
            .last()
            .map(|it| Timeline(it.0.saturating_add(1)));
        Ok(NewTimeline {
            own: (settings, own),
            restored: Settings {
                data_dir: Replacement::Restore.staging_path(&settings.data_dir),
                ..settings.clone()
            },
            version: found.major.context("the backup has no version")?,
            found,
            number: archived.map_or(next, |it| it.max(next)),
        })
    }

    /// Writes the history files before the recovery.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        let (found, spool) = (self.found, Spool::of(&self.restored.data_dir));
        let followed = found
            .restore
            .timeline
            .number()
            .unwrap_or(found.backup.timeline);
        skipped_history::skip_to(&self.restored, self.version, followed, self.number)?;
        for timeline in (2..self.number.0).map(Timeline) {
            if let Some(text) = self.known_history(timeline)? {
                let path = history_file(&self.restored, self.version, timeline);
                durable::replace(&path, &path.with_extension("new"), 0o600, text.as_bytes())?;
            }
            // pgBackRest would let a placeholder replace the real file.
            if timeline <= self.own.1 || found.archived.contains(&timeline) {
                spool.release(&timeline.history_name())?;
            }
        }
        Ok(())
    }

    /// The text of a history file, from that of a descendant or from the member's own data.
    fn known_history(&self, timeline: Timeline) -> io::Result<Option<String>> {
        let ancestors = &self.found.ancestors;
        match ancestors.iter().position(|it| it.timeline == timeline) {
            Some(at) if at > 0 => {
                let lines = ancestors[..at]
                    .iter()
                    .map(|it| format!("{}\t{}\t{}\n", it.timeline, it.switch_point, it.reason));
                Ok(Some(lines.collect()))
            }
            _ => if_present(fs::read_to_string(history_file(
                self.own.0,
                self.version,
                timeline,
            ))),
        }
    }

    /// Returns the timeline that the recovery has begun, and replaces the placeholders for which the archive has the real file.
    pub(crate) async fn finish(&self, address: &Address) -> anyhow::Result<Timeline> {
        let taken = newest_timeline(&self.restored, self.version).filter(|it| *it >= self.number);
        let taken = taken
            .with_context(|| format!("the recovery has not begun timeline {}", self.number))?;
        let command = format!(
            "export PGBACKREST_ARCHIVE_ASYNC=n; {}",
            address.restore_command_at(&self.restored.data_dir)
        );
        let supplying = skipped_history::supply(&self.restored, self.version, &command);
        if !matches!(
            tokio::time::timeout(ARCHIVE_WAIT_TIMEOUT, supplying).await,
            Ok(Ok(_))
        ) {
            tracing::debug!("standbys get placeholders for the history files of skipped timelines");
        }
        Ok(taken)
    }
}
