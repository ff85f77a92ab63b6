//! Cuts the standby here off from its leader, and ends that (`ha::takeover`).

use std::time::Duration;

use crate::clock;
use crate::ha::observation::{Cut, Observation, Outcome, Upstream};
use crate::postgres::files::write::FileError;
use crate::postgres::{directory::cut, promote};
use crate::types::Revision;

use super::Instance;
use crate::agent::Agent;

/// PostgreSQL ends its WAL receiver within some milliseconds, if the machine has the time.
const LOOK_AGAIN: Duration = Duration::from_millis(3);
const PATIENCE: Duration = Duration::from_secs(2);

impl Instance {
    /// What keeps the standby here from receiving.
    pub(in crate::agent) fn cut(&self) -> Option<Cut> {
        let from = self.files.cut?;
        let told = self.follows == Some(Upstream::Nobody);
        let standby = self
            .sample
            .as_ref()
            .is_some_and(|sample| sample.in_recovery);
        let done = told && standby && self.receives_nothing();
        Some(Cut { from, done })
    }

    /// By the list of processes: PostgreSQL's own view leaves out a WAL receiver that is still connecting.
    fn receives_nothing(&self) -> bool {
        let postmaster = self.postmaster.as_ref();
        postmaster.is_some_and(|postmaster| promote::receivers(postmaster).is_empty())
    }
}

impl Agent {
    /// First the mark, then the files, then the WAL receiver: whoever is told of it counts on all three.
    pub(in crate::agent) async fn cut_off(&mut self, from: Revision, obs: &mut Observation) {
        let outcome = self.turn_away(from).await;
        if outcome != Outcome::Done {
            tracing::warn!("PostgreSQL may still receive WAL; trying again");
        }
        obs.tried.cut_off = Some(outcome);
        // What the others said before was said of another moment.
        obs.peers = None;
        obs.postgres = self.observe_postgres().await;
    }

    async fn turn_away(&mut self, from: Revision) -> Outcome {
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let limit = self.budget(PATIENCE);
        let writing = self
            .instance
            .blocking_worker
            .run(limit, move || cut::write(&data_dir, from));
        if let Err(error) = flat(writing.await) {
            tracing::error!("{error}");
            return Outcome::Refused;
        }
        self.follow(&Upstream::Nobody).await;
        let began = clock::now();
        let mut quiet = 0;
        while clock::now().since(began) < self.budget(PATIENCE) {
            tokio::time::sleep(LOOK_AGAIN).await;
            // Seen gone twice: one that was already being started with the old settings appears in between.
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

    /// The mark goes; whom to receive from is decided anew.
    pub(in crate::agent) async fn end_cut(&mut self, obs: &mut Observation) {
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let limit = self.budget(PATIENCE);
        let removing = self
            .instance
            .blocking_worker
            .run(limit, move || cut::remove(&data_dir));
        if let Err(error) = flat(removing.await) {
            tracing::error!("{error}");
        }
        obs.postgres = self.observe_postgres().await;
    }

    /// Whoever asks this member learns at once that it hears its leader no more, or was cut off from it, and whose WAL it has.
    pub(in crate::agent) fn tell_tie(&self) {
        let (tie, suspects) = (self.memory.tie(), self.memory.suspects().cloned());
        let received = self.memory.received().cloned();
        self.view.send_if_modified(|view| {
            let changed = view.tie != tie || view.suspects != suspects || view.received != received;
            if changed {
                let mut next = (**view).clone();
                (next.tie, next.suspects, next.received) = (tie, suspects, received);
                *view = std::sync::Arc::new(next);
            }
            changed
        });
    }
}

fn flat(done: std::io::Result<Result<(), FileError>>) -> anyhow::Result<()> {
    Ok(done??)
}
