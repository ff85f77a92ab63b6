//! Lets a standby follow a new timeline that begins at a record which was torn at the end of a segment. A primary flushes each full segment, so a
//! full disk or a crash during a bulk load leaves its WAL that way.
//!
//! The standby waits for the rest of that record, and so asks the new leader for the next segment. It would confirm WAL without having the new
//! timeline's first segment, and crash when it needs that. So the leader finishes the segment, and the standby gets it before it streams.

use std::ops::Range;

use anyhow::Context as _;
use bytesize::ByteSize;
use howdah_core::types::{Lsn, PgVersion};
use howdah_core::wal::history::Layout;

use super::content::{Lineage, LocalWal};
use super::spool::Spool;
use super::{missing_wal, remote_files};
use crate::files::conninfo::Upstream;
use crate::process::pidfile::{self, Found};
use crate::sql::Target;
use crate::{Settings, control};

/// Writes and flushes a little WAL, without waiting for a standby.
const WRITE_SQL: &str =
    "SET synchronous_commit = local; SELECT pg_catalog.lo_unlink(pg_catalog.lo_create(0))";

/// The new timeline's segments that a standby would skip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skipped {
    leaders: Layout,
    /// From the torn record to the start of the segment that the standby asks for.
    stretch: Range<Lsn>,
}

impl Skipped {
    /// Looks at the files of a server whose history the leader's continues.
    pub(crate) fn of(wal: &LocalWal, leaders: &Lineage) -> Option<Skipped> {
        let (fork, size) = (
            wal.lineage().divergence_point(leaders).at?,
            wal.segment_bytes().try_into().ok()?,
        );
        let next = missing_wal::next_segment(wal.directory(), wal.lineage().timeline(), fork, size);
        let stretch = fork..Lsn(next * wal.segment_bytes());
        // A record begins with its length.
        let is_torn = !stretch.is_empty() && wal.read(&(fork..Lsn(fork.0 + 4)))? != [0; 4];
        is_torn.then(|| Skipped {
            leaders: Layout::new(leaders.clone(), size),
            stretch,
        })
    }

    /// Checks that they fit. A server without room for them could not stream either.
    ///
    /// # Errors
    /// Says how much to free.
    pub fn check_room(&self, settings: &Settings) -> anyhow::Result<()> {
        let directory = super::directory_of(&settings.data_dir);
        let missing = self
            .leaders
            .segments(self.stretch.clone())
            .filter(|it| !directory.join(it.to_string()).exists());
        let needed = missing.count() as u64 * self.leaders.segment_bytes();
        anyhow::ensure!(
            !rustix::fs::statvfs(&directory).is_ok_and(|it| it.f_bavail * it.f_frsize < needed),
            "cannot follow the leader: its WAL needs {} in {}; enlarge that volume or free some space",
            ByteSize(needed),
            directory.display()
        );
        Ok(())
    }

    /// Copies them from the leader.
    ///
    /// # Errors
    /// Fails if the leader refuses the login or a statement, or if a file cannot be written.
    pub async fn fetch(
        &self,
        settings: &Settings,
        version: PgVersion,
        leader: &Upstream,
    ) -> anyhow::Result<()> {
        let (settings, size) = (&*settings.towards(leader), self.leaders.segment_bytes());
        let directory = super::directory_of(&settings.data_dir);
        let target = Target::remote(leader, &settings.database, &settings.superuser);
        let session = target
            .of_system(control::system_id(settings).await)
            .connect()
            .await?;
        let (switch, flushed) = match version.at_least(10) {
            true => ("pg_switch_wal", "pg_current_wal_flush_lsn"),
            false => ("pg_switch_xlog", "pg_current_xlog_location"),
        };
        let mut has_copied = false;
        for segment in self.leaders.segments(self.stretch.clone()) {
            let name = segment.to_string();
            if directory.join(&name).exists() {
                continue;
            }
            let end = Lsn(segment.start(size).context("it has no position")?.0 + size);
            let switched = session
                .simple(&format!("SELECT {switch}() WHERE {flushed}() < '{end}'"))
                .await?;
            // A standby gives the torn record up only once it has WAL of the next segment.
            if !switched.is_empty() {
                session.execute(WRITE_SQL).await?;
            }
            let (file, draft) = (
                format!("{}/{name}", super::directory_name(version)),
                directory.join("xlogtemp.howdah-skipped"),
            );
            let copied = remote_files::download::<anyhow::Error>(
                &session,
                &file,
                size.try_into()?,
                &draft,
                &settings.data_dir,
            )
            .await;
            if !matches!(copied, Ok(true)) {
                let _is_absent = tokio::fs::remove_file(&draft).await.is_err();
            }
            anyhow::ensure!(copied?, "the leader has only a part of {name}");
            Spool::at(&directory).adopt(&draft, &name)?;
            has_copied = true;
            tracing::info!(
                "copied {name} from the leader, because the previous timeline ends within a record at the end of that segment"
            );
        }
        // A receiver that has found the leader behind it looks again only after seconds.
        if has_copied && let Found::Postmaster(server) = pidfile::find(settings) {
            crate::promote::end_receivers(&server);
        }
        Ok(())
    }
}
