//! The pooler's part in a router's planned stop.

use std::time::Duration;

use howdah_postgres::upkeep::drain::HEALTH_CHECK_GRACE;
use howdah_support::{causes, clock};
use rustix::process::Signal;

use super::console::Console;
use super::instance::Instance;
use super::{Pooler, Primary};

/// The interval between looks at the remaining clients.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long idle clients may still begin a transaction. Busy ones get half of the drain's time.
const IDLE_ADMISSION_TIME: Duration = Duration::from_secs(2);

impl Pooler {
    /// Lets the clients finish, for at most `limit`, and ends PgBouncer. Before that, they may wait `successor_timeout` for a primary.
    ///
    /// `fail_checks` must make the clients' health checks fail for the given time. A client then leaves between a check and its next transaction.
    pub async fn drain(
        &mut self,
        successor_timeout: Duration,
        limit: Duration,
        fail_checks: impl FnOnce(Duration),
    ) {
        let Some(instance) = self.instance.take() else {
            return;
        };
        let mut console = instance.console();
        let draining = async {
            // PgBouncer cannot be resumed once it shuts down, so clients that wait for a primary must be served first.
            let began = clock::now();
            let is_served = || *self.surroundings.primary.borrow() == Primary::Serves;
            let had_primary = is_served();
            while !is_served() {
                if !console.has_clients().await? || clock::now().since(began) >= successor_timeout {
                    return Ok(true);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // This also opens the console, which PgBouncer before 1.25 does not allow later.
            instance.resume(&mut console).await?;
            // The backlog of a pause takes a while, because every server connection has to be opened again.
            while console.counters().await?.clients_waiting > 0
                && !had_primary
                && clock::now().since(began) < successor_timeout
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let finishing = finish(&instance, &mut console, limit, fail_checks);
            tokio::time::timeout(limit, finishing)
                .await
                .map_or(Ok(false), |it| it.map(|()| true))
        };
        match draining.await {
            Ok(true) => {}
            Ok(false) => tracing::warn!(
                "the pooler cuts off the transactions that are still open after {} s (drain_timeout)",
                limit.as_secs()
            ),
            Err(error) => tracing::warn!(
                "the pooler cannot be drained, so open transactions are cut off: {}",
                causes::line(&error)
            ),
        }
    }
}

/// Returns once no transaction is open and none can begin.
async fn finish(
    instance: &Instance,
    console: &mut Console,
    limit: Duration,
    fail_checks: impl FnOnce(Duration),
) -> anyhow::Result<()> {
    if instance.can_stop_listening() {
        instance.signal(Signal::TERM)?;
        // A client whose check fails must not come back here. PgBouncer may give one answer before it handles the signal, but not two.
        for _ in 0..2 {
            console.has_clients().await?;
        }
        let admission = limit / 2;
        fail_checks(admission + HEALTH_CHECK_GRACE);
        // A client that has just logged in, or passed a check, relies on its connection. Its transaction must be able to begin.
        let began = clock::now();
        let mut busy_at = began;
        while console.has_clients().await?
            && clock::now().since(began) < admission
            && clock::now().since(busy_at) < IDLE_ADMISSION_TIME
        {
            let counters = console.counters().await?;
            if counters.clients_waiting + counters.servers_active > 0 {
                busy_at = clock::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    instance.signal(Signal::USR1)?;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if console.counters().await?.servers_active == 0 {
            return Ok(());
        }
    }
}
