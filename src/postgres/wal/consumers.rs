//! Keeps the consumers of logical slots from blocking a shutdown.
//!
//! PostgreSQL ends a logical WAL sender only when its consumer has confirmed everything it was sent, and writes no shutdown checkpoint before that. A
//! consumer that never confirms its last record (Debezium with an older driver) blocks the shutdown for ever.

use std::future::pending;
use std::time::Duration;

use rustix::process::Signal;

use crate::Settings;
use crate::process::Process;
use crate::sql::{SqlError, Target};

/// The timeout for listing the consumers, since the server may hang.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long consumers get to confirm in an ordinary stop. An up-to-date consumer confirms within milliseconds of the last record. Any other receives
/// the unconfirmed changes again from its slot.
pub const STOP_GRACE: Duration = Duration::from_secs(1);
/// How long consumers get to catch up before a major upgrade, which migrates a slot only if all its changes were confirmed.
pub const UPGRADE_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The consumers of logical slots that are connected when a stop begins.
#[derive(Debug, Default)]
pub struct Consumers {
    senders: Vec<Sender>,
    time_limit: Duration,
}

/// A WAL sender process that serves a consumer.
#[derive(Debug)]
struct Sender {
    process: Process,
    slot: String,
    application: String,
}

impl Consumers {
    /// Lists the running server's consumers, or none if it does not answer. `time_limit` is how long they get to confirm what they are sent.
    pub async fn find(settings: &Settings, time_limit: Duration) -> Consumers {
        let asked = tokio::time::timeout(QUERY_TIMEOUT, ask(settings)).await;
        let senders = match asked.unwrap_or(Err(SqlError::Timeout("ask for consumers"))) {
            Ok(senders) => senders,
            Err(error) => {
                tracing::debug!("cannot list the consumers of logical slots: {error}");
                Vec::new()
            }
        };
        Consumers {
            senders,
            time_limit,
        }
    }

    /// How long the consumers may hold up the stop.
    pub fn time_limit(&self) -> Duration {
        if self.senders.is_empty() {
            Duration::ZERO
        } else {
            self.time_limit
        }
    }

    /// Disconnects the consumers of a stopping server that have not left in time, then waits until the future is dropped. Call this once no client
    /// can write any more.
    pub async fn end(&self) -> ! {
        tokio::time::sleep(self.time_limit).await;
        for sender in self.senders.iter().filter(|it| it.process.is_alive()) {
            tracing::warn!(
                "the consumer {:?} of the slot {:?} has not confirmed what it was sent and is disconnected, since PostgreSQL waits for it to stop",
                sender.application,
                sender.slot
            );
            if let Err(error) = sender.process.signal(Signal::TERM) {
                tracing::warn!("cannot terminate its WAL sender: {error}");
            }
        }
        pending().await
    }
}

async fn ask(settings: &Settings) -> Result<Vec<Sender>, SqlError> {
    let session = Target::local(settings).named("Patroni").connect().await?;
    let statement = "SELECT s.active_pid, s.slot_name, a.application_name FROM pg_catalog.pg_replication_slots s \
        LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = s.active_pid \
        WHERE s.slot_type = 'logical' AND s.active_pid IS NOT NULL";
    let rows = session.simple(statement).await?;
    let sender = |row: Vec<Option<String>>| {
        let mut row = row.into_iter().map(Option::unwrap_or_default);
        let (pid, slot, application) = (row.next()?, row.next()?, row.next()?);
        Some(Sender {
            process: Process::open(pid.parse().ok()?).ok()??,
            slot,
            application,
        })
    };
    Ok(rows.into_iter().filter_map(sender).collect())
}
