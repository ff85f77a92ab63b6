//! Prepares a planned stop while clients are still served, so that the outage does not grow with the database.

use std::time::Duration;

use howdah_postgres::sql::{SqlError, Target};
use howdah_postgres::upkeep::drain;
use howdah_support::clock;

use super::JobContext;
use crate::host::job::Reporter;
use crate::host::tasks::prewarm;

/// How long the preparation may take, unless a supervisor is waiting to kill this process.
pub(super) const PREPARATION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the successors' caches are warmed. A request for a switchover is answered after about twice that time at the latest.
const PREWARM_TIMEOUT: Duration = Duration::from_secs(10);

/// A checkpoint that takes longer is followed by another, for the buffers that clients have dirtied meanwhile.
const QUICK_CHECKPOINT: Duration = Duration::from_millis(300);
const MAX_CHECKPOINTS: usize = 3;

impl JobContext {
    /// Writes the dirty buffers, ends long-idle sessions and warms the successors' caches, for at most `limit`.
    pub(super) async fn prepare_stop(&self, limit: Duration, reporter: &Reporter) {
        let began = clock::now();
        let warming = prewarm::warm(self.settings(), &self.successors, None);
        let warming = tokio::time::timeout(PREWARM_TIMEOUT.min(limit / 2), warming);
        let checkpoints = async {
            // The last checkpoint must come after everything else, or it would leave the buffers of that time dirty.
            let (first, ..) = tokio::join!(self.checkpoint(), warming);
            let mut last = began;
            first?;
            self.end_long_idle_sessions().await;
            for _ in 1..MAX_CHECKPOINTS {
                if clock::now().since(last) <= QUICK_CHECKPOINT {
                    break;
                }
                last = clock::now();
                self.checkpoint().await?;
            }
            Ok::<_, SqlError>(())
        };
        // A shutdown that interrupts a switchover has no more time than any other.
        let shutting_down = async {
            let _gone = self.is_stopping.clone().wait_for(|it| *it).await.is_err();
            tokio::time::sleep(self.shutdown_checkpoint_timeout).await;
        };
        let prepared = tokio::select! {
            prepared = tokio::time::timeout(limit, checkpoints) => prepared.ok(),
            () = shutting_down => None,
        };
        match prepared {
            _ if limit.is_zero() => {}
            Some(Ok(())) => tracing::info!(
                "the stop is prepared after {} ms",
                clock::now().since(began).as_millis()
            ),
            Some(Err(error)) => tracing::warn!("no checkpoint before the stop: {error}"),
            None => tracing::warn!(
                "the checkpoint before the stop takes more than {} s; stopping anyway",
                clock::now().since(began).as_secs()
            ),
        }
        reporter.send_modify(|report| report.is_prepared = true);
    }

    async fn checkpoint(&self) -> Result<(), SqlError> {
        let target = Target::local(self.settings())
            .named("Patroni")
            .statement_limit(None);
        target.connect().await?.checkpoint(self.version).await
    }

    async fn end_long_idle_sessions(&self) {
        if !self.drain_timeout.is_zero()
            && let Err(error) = drain::end_long_idle(self.settings()).await
        {
            tracing::debug!("idle sessions are left to the drain: {error}");
        }
    }
}
