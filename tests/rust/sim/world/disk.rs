//! A disk that hangs, cannot be read, or comes back from a snapshot. Operations that do not need the disk continue.

use std::time::Duration;

use howdah_core::types::Moment;

use super::World;
use super::node::Node;
use super::process::Host;
use super::scheduler::{pause, with};
use crate::postgres::Pg;

/// What the agent cannot read. A running server has its files open, and keeps working.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unreadable {
    Directory,
    ControlFile,
}

impl Node {
    pub(crate) fn disk_hangs(&self, now: Moment) -> bool {
        self.disk.is_some_and(|(_, until)| now < until)
    }

    /// Returns since when the disk has hung, by the node's clock.
    pub(super) fn disk_hangs_since(&self, now: Moment) -> Option<Moment> {
        self.disk
            .filter(|_| self.disk_hangs(now))
            .map(|(since, _)| self.clock.read(since))
    }

    /// Whether there is a data directory that the agent can use.
    pub(crate) fn has_files(&self) -> bool {
        self.pg.present && self.unreadable != Some(Unreadable::Directory)
    }

    pub(super) fn cached_settings(&self) -> Option<usize> {
        self.pg.cached_settings.filter(|_| self.has_files())
    }
}

impl Host {
    pub(super) fn disk_hangs(self) -> bool {
        with(|world| world.nodes[self.0].disk_hangs(world.now))
    }

    /// Waits until the disk answers.
    pub(super) async fn disk(self) {
        while self.disk_hangs() {
            pause(20, 100).await;
        }
    }
}

impl World {
    pub(crate) fn hang_disk(&mut self, node: usize, millis: u64) {
        let (now, until) = (self.now, self.now + Duration::from_millis(millis));
        let n = &mut self.nodes[node];
        let (since, end) = n
            .disk
            .filter(|(_, until)| now < *until)
            .unwrap_or((now, until));
        n.disk = Some((since, end.max(until)));
        n.reads_are_cached = self.rng.per_mille(500);
        n.changed(end.max(until));
        self.planned = None;
    }

    pub(crate) fn deny_access(&mut self, node: usize, what: Unreadable, millis: u64) {
        self.nodes[node].unreadable = Some(what);
        self.nodes[node].changed(self.now + Duration::from_millis(millis));
        self.soon(millis, move |world| world.nodes[node].unreadable = None);
    }

    /// Takes a snapshot of the node's disk, to which the machine is reverted after `millis` milliseconds.
    pub(crate) fn snapshot(&mut self, node: usize, millis: u64, back: u64) {
        let pg = self.nodes[node].pg.clone();
        self.soon(millis, move |world| world.revert(node, pg, back));
    }

    /// Puts an earlier state of the disk back, and boots the machine after `back` milliseconds.
    pub(crate) fn revert(&mut self, node: usize, mut pg: Pg, back: u64) {
        self.say(|| format!("---- n{node} is reverted to {} of {:?}", pg.end, pg.history));
        pg.kill(false);
        pg.is_reverted = true;
        // A server that recovers before the agent sees it writes a checkpoint where the cluster has other WAL.
        if pg.present && !pg.standby_signal && self.mishap(500) {
            pg.fork_if_reverted(self.unique());
            pg.end += 1;
        }
        self.nodes[node].was_reset = true;
        self.kill_container(node, back);
        (self.nodes[node].pg, self.planned) = (pg, None);
        crate::invariants::reverted(self);
    }
}
