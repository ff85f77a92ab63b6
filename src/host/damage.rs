//! Reads how many page checksums PostgreSQL has found to be wrong. It counts them in whatever a session or a base backup has read.

use std::time::Duration;

use howdah_core::types::Moment;
use howdah_member::server::Server as _;

use super::Host;

const QUERY: &str = "SELECT coalesce(pg_catalog.sum(checksum_failures), 0)::pg_catalog.int8 FROM pg_catalog.pg_stat_database";

const INTERVAL: Duration = Duration::from_secs(1);
/// Before PostgreSQL 15, each query makes the statistics collector write a file.
const COLLECTOR_INTERVAL: Duration = Duration::from_secs(30);

/// The last count, which holds until the server answers again.
#[derive(Debug, Default)]
pub(super) struct ChecksumFailures {
    pub(super) count: u64,
    next: Option<Moment>,
}

impl Host {
    /// Reads the count if that is due, and returns whether it has changed.
    pub(super) async fn count_checksum_failures(&mut self, now: Moment, limit: Duration) -> bool {
        let has_checksums = self
            .instance
            .control
            .as_ref()
            .is_some_and(|it| it.data_checksums);
        let is_due = self
            .health
            .checksum_failures
            .next
            .is_none_or(|at| at <= now);
        if !has_checksums
            || !is_due
            || !self.instance.version().at_least(12)
            || self.instance.sample.is_none()
        {
            return false;
        }
        self.health.checksum_failures.next = Some(match self.instance.version().at_least(15) {
            true => now + INTERVAL,
            false => now + COLLECTOR_INTERVAL,
        });
        let Some(session) = self.instance.session() else {
            return false;
        };
        match tokio::time::timeout(limit, session.simple(QUERY)).await {
            Ok(Ok(rows)) => {
                let count = rows
                    .first()
                    .and_then(|row| row.first()?.as_deref()?.parse().ok());
                let count = count.unwrap_or_default();
                return std::mem::replace(&mut self.health.checksum_failures.count, count) != count;
            }
            Ok(Err(error)) => tracing::debug!("cannot count checksum failures: {error}"),
            Err(_) => self.disconnect(),
        }
        false
    }
}
