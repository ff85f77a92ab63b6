//! Changes the synchronous standbys of the running server.

use std::time::Duration;

use super::{Agent, FILE_IO_TIMEOUT, Host};
use crate::ha::observation::{Outcome, StandbyNames};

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
                Some(sample) if sample.synchronous_standby_names == wanted => return Outcome::Done,
                Some(_) if seen => {}
                Some(_) | None => return Outcome::Unknown,
            }
        }
        tracing::warn!(
            "PostgreSQL has not taken up synchronous_standby_names within 250 ms; if it never does, ALTER SYSTEM or its command line sets another value: run ALTER SYSTEM RESET synchronous_standby_names and reload it"
        );
        Outcome::Unknown
    }
}
