//! Changes the synchronous standbys of the running server.

use std::time::Duration;

use howdah_core::ha::observation::{Outcome, StandbyNames};

use super::{Agent, FILE_IO_TIMEOUT, Host};

impl Host {
    pub(super) async fn set_synchronous_names(
        &mut self,
        agent: &Agent,
        names: StandbyNames,
    ) -> Outcome {
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let text = self.instance.set_standby_names(names, limit).await;
        let wanted = match text {
            Ok(wanted) => wanted,
            Err(error) => {
                tracing::error!("cannot set synchronous_standby_names: {error:#}");
                return Outcome::Refused;
            }
        };
        tracing::info!(
            "Assigning synchronous_standby_names to {}",
            if wanted.is_empty() { "None" } else { &wanted }
        );
        if self.instance.sample.is_none() {
            return Outcome::Done;
        }
        for _ in 0..25 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let limit = agent.budget(Duration::from_secs(1));
            let checkpointer = agent.memory.waits_for_checkpointer();
            let sample = self.instance.take_sample(limit, checkpointer);
            let seen = sample.await.is_ok();
            match &self.instance.sample {
                Some(sample) if sample.synchronous_standby_names == wanted => {
                    if !sample.in_recovery && !wanted.is_empty() {
                        self.prompt_standbys(agent).await;
                    }
                    return Outcome::Done;
                }
                Some(_) if seen => {}
                Some(_) | None => return Outcome::Unknown,
            }
        }
        tracing::warn!(
            "PostgreSQL has not taken up synchronous_standby_names within 250 ms; if it never does, ALTER SYSTEM or its command line sets another value: run ALTER SYSTEM RESET synchronous_standby_names and reload it"
        );
        Outcome::Unknown
    }

    /// Writes a little WAL if commits wait. A standby that has just been listed confirms them only with its next message, which takes 10 s if
    /// nothing arrives.
    async fn prompt_standbys(&mut self, agent: &Agent) {
        const PROMPT_SQL: &str = "SELECT set_config('synchronous_commit', 'off', true), txid_current() \
            FROM pg_stat_activity WHERE wait_event = 'SyncRep' LIMIT 1";
        let Some(session) = self
            .instance
            .session()
            .filter(|_| self.instance.version().0 >= 90_600)
        else {
            return;
        };
        let prompting = tokio::time::timeout(
            agent.budget(Duration::from_secs(1)),
            session.simple(PROMPT_SQL),
        );
        if !matches!(prompting.await, Ok(Ok(_))) {
            tracing::debug!("the standbys could not be prompted to confirm the waiting commits");
        }
    }
}
