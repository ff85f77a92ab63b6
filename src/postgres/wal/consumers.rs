//! Consumers of logical slots, seen by a server that stops.
//!
//! PostgreSQL ends a logical sender only when its consumer has confirmed all that it was sent, and writes no shutdown checkpoint before: one
//! that never confirms its last record (Debezium with an older driver) keeps the server from stopping for ever.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use rustix::process::Signal;

use crate::postgres::Settings;
use crate::postgres::process::Process;
use crate::postgres::sql::{SqlError, Target};

/// For a server that may hang to say who consumes.
const ASK_LIMIT: Duration = Duration::from_millis(500);
/// Time for a consumer that is up to date: it confirms within milliseconds of the last record. What another one has not confirmed it gets again,
/// from its slot.
pub const MOMENT: Duration = Duration::from_secs(1);
/// Time for a consumer to catch up before a major upgrade, which takes a slot along only if everything in it was confirmed.
pub const BEFORE_UPGRADE: Duration = Duration::from_secs(60);

/// The consumers of logical slots that are connected when a stop begins.
#[derive(Debug, Default)]
pub struct Consumers {
    senders: Vec<Sender>,
    patience: Duration,
}

/// A process of the server that sends to a consumer.
#[derive(Debug)]
struct Sender {
    process: Process,
    slot: String,
    application: String,
}

impl Consumers {
    /// Asks a running server; none if it does not answer. Each gets `patience` to confirm what it is sent.
    pub async fn find(settings: &Settings, patience: Duration) -> Consumers {
        let asked = tokio::time::timeout(ASK_LIMIT, ask(settings)).await;
        let senders = match asked.unwrap_or(Err(SqlError::Timeout("ask for consumers"))) {
            Ok(senders) => senders,
            Err(error) => {
                tracing::debug!("nobody knows who consumes logical slots: {error}");
                Vec::new()
            }
        };
        Consumers { senders, patience }
    }

    /// Disconnects those of a stopping server that have not left in time, then waits until it is dropped. Call it when no client can write any
    /// more.
    pub(in crate::postgres) async fn end(&self) -> Infallible {
        tokio::time::sleep(self.patience).await;
        for sender in self.senders.iter().filter(|it| it.process.is_alive()) {
            tracing::warn!(
                "the consumer {:?} of the slot {:?} has not confirmed what it was sent and is disconnected, since PostgreSQL waits for it to stop",
                sender.application,
                sender.slot
            );
            if let Err(error) = sender.process.signal(Signal::TERM) {
                tracing::warn!("cannot end its sender: {error}");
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
