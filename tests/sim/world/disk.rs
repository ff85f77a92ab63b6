//! A hung disk. Operations that need the disk block, and everything else continues.

use std::time::Duration;

use howdah::ha::decision::Job;
use howdah::ha::observation::{JobEnd, Outcome};
use howdah::types::Moment;

use super::World;
use super::node::Node;
use crate::postgres::Server;

impl Node {
    /// Returns until when the disk hangs, if it hangs now.
    pub(super) fn disk_hangs(&self, now: Moment) -> Option<Moment> {
        let (_, until) = self.disk?;
        (now < until).then_some(until)
    }

    /// Returns since when the disk has hung, by the node's clock.
    pub(super) fn disk_hangs_since(&self, now: Moment) -> Option<Moment> {
        self.disk_hangs(now)?;
        self.disk.map(|(since, _)| self.clock.read(since))
    }
}

impl World {
    pub(crate) fn hang_disk(&mut self, node: usize, millis: u64) {
        let (now, until) = (self.now, self.now + Duration::from_millis(millis));
        let before = self.nodes[node].disk.filter(|(_, until)| now < *until);
        let (since, end) = before.unwrap_or((now, until));
        self.nodes[node].disk = Some((since, end.max(until)));
        self.nodes[node].changed(end.max(until));
        self.planned = None;
    }

    /// Whether the running job is a stop. A stop only sends signals, so a hung disk does not block it.
    pub(crate) fn is_stopping(&mut self, node: usize) -> bool {
        let job = self.running(node).map(|running| &running.job);
        matches!(job, Some(Job::Stop { .. }))
    }

    /// Sends SIGKILL to every PostgreSQL process. None of them does any more work, however long it takes to exit.
    pub(super) fn kill_postgres(&mut self, node: usize) {
        if let Some(job) = self.running(node) {
            job.cancelled = true;
            job.end = Some(JobEnd::Cancelled);
        }
        if !matches!(self.nodes[node].pg.server, Server::Down { .. }) {
            self.nodes[node].pg.kill(true);
        }
        self.look_at_server(node);
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.dirty = true;
            if let Some(obs) = agent.obs.as_mut() {
                obs.tried.killed = Some(Outcome::Done);
            }
        }
    }
}
