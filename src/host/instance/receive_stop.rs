//! Makes the local standby stop receiving WAL from its leader, and resume (`ha::election::takeover`).

use std::time::Duration;

use howdah_core::ha::observation::{Outcome, ReceiveStop, Upstream};
use howdah_core::types::Revision;
use howdah_postgres::directory::receive_stop;
use howdah_postgres::files::write::FileError;
use howdah_postgres::promote;
use howdah_support::clock;

use super::Instance;
use crate::host::{Agent, Host};

/// How often to check for the WAL receiver. PostgreSQL ends it within milliseconds unless the machine is overloaded.
const RECEIVER_POLL_INTERVAL: Duration = Duration::from_millis(3);
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

impl Instance {
    /// Returns the standby's receive stop from its leader and whether it has taken effect, or `None` if there is none.
    pub(in crate::host) fn receive_stop(&self) -> Option<ReceiveStop> {
        let from = self.files.receive_stop?;
        let has_no_upstream = self.follows == Some(Upstream::Nobody);
        let standby = self
            .sample
            .as_ref()
            .is_some_and(|sample| sample.in_recovery);
        let done = has_no_upstream && standby && self.receives_nothing();
        Some(ReceiveStop { from, done })
    }

    /// Whether no WAL receiver runs. This uses the process list, because PostgreSQL's own view omits a receiver that is still connecting.
    fn receives_nothing(&self) -> bool {
        let postmaster = self.postmaster.as_ref();
        postmaster.is_some_and(|postmaster| promote::receivers(postmaster).is_empty())
    }
}

impl Host {
    pub(in crate::host) async fn stop_receiving(
        &mut self,
        agent: &Agent,
        from: Revision,
    ) -> Outcome {
        let outcome = self.disconnect_from_leader(agent, from).await;
        if outcome != Outcome::Done {
            tracing::warn!("PostgreSQL may still receive WAL; trying again");
        }
        outcome
    }

    async fn disconnect_from_leader(&mut self, agent: &Agent, from: Revision) -> Outcome {
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let limit = agent.budget(STOP_TIMEOUT);
        let writing = self
            .instance
            .blocking_worker
            .run(limit, move || receive_stop::write(&data_dir, from));
        if let Err(error) = flatten(writing.await) {
            tracing::error!("{error}");
            return Outcome::Refused;
        }
        self.follow(agent, &Upstream::Nobody).await;
        let began = clock::now();
        let mut quiet = 0;
        while clock::now().since(began) < agent.budget(STOP_TIMEOUT) {
            tokio::time::sleep(RECEIVER_POLL_INTERVAL).await;
            // Require two checks in a row: a receiver that was already being started with the old settings appears between them.
            quiet = if self.instance.receives_nothing() {
                quiet + 1
            } else {
                0
            };
            if quiet == 2 {
                return Outcome::Done;
            }
        }
        Outcome::Unknown
    }

    pub(in crate::host) async fn resume_receiving(&mut self, agent: &Agent) {
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let limit = agent.budget(STOP_TIMEOUT);
        let removing = self
            .instance
            .blocking_worker
            .run(limit, move || receive_stop::remove(&data_dir));
        if let Err(error) = flatten(removing.await) {
            tracing::error!("{error}");
        }
    }

    /// Publishes at once, for other members, whether this member has lost contact with its leader or has stopped receiving, and whose WAL it has.
    pub(in crate::host) fn publish_wal_link(&self, agent: &Agent) {
        let (wal_link, suspects) = (agent.memory.wal_link(), agent.memory.suspects().cloned());
        let received = agent.memory.received().cloned();
        self.view.send_if_modified(|view| {
            let changed =
                view.wal_link != wal_link || view.suspects != suspects || view.received != received;
            if changed {
                let mut next = (**view).clone();
                (next.wal_link, next.suspects, next.received) = (wal_link, suspects, received);
                *view = std::sync::Arc::new(next);
            }
            changed
        });
    }
}

fn flatten(done: std::io::Result<Result<(), FileError>>) -> anyhow::Result<()> {
    Ok(done??)
}
