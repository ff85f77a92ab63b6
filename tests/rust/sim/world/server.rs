//! The timing and the effects of PostgreSQL's starts, stops, promotions and crashes.

use std::time::Duration;

use howdah_core::ha::observation::{ControlState, Upstream};

use super::instance::Configuration;
use super::{Node, Planted, TICK, World};
use crate::invariants;
use crate::postgres::Server;

impl Node {
    pub(super) fn is_configured(&self, wanted: &Configuration) -> bool {
        self.pg.names_on_disk == wanted.names()
            && self.pg.waits_for_standbys == wanted.waits_for_standbys
    }
}

impl World {
    /// Lets the server do `work` after `millis` milliseconds, or as soon afterwards as it can. A stop or a crash discards the work.
    pub(super) fn server_does(&mut self, node: usize, millis: u64, work: fn(&mut World, usize)) {
        let began = (self.nodes[node].pg.pid, self.nodes[node].pg.generation);
        self.soon(millis, move |world| {
            let pg = &world.nodes[node].pg;
            if (pg.pid, pg.generation) != began {
                return;
            }
            if world.stands_still(node) {
                return world.server_does(node, TICK, work);
            }
            work(world, node);
        });
    }

    pub(super) fn stands_still(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        self.now < n.halted_until
            || n.disk_hangs(self.now)
            || n.pg.suspended
            || self.has(node, crate::faults::production::Lasting::HungWal)
    }

    /// Whether init has frozen PostgreSQL on this node.
    pub(crate) fn is_server_frozen(&self, node: usize) -> bool {
        self.nodes[node].pg.suspended
    }

    /// Wakes whatever waits for a change of the server's state.
    pub(super) fn postgres_changed(&mut self, node: usize) {
        self.nodes[node].changed(self.now);
        self.nodes[node].wake();
        self.tell_init(node, |_| {});
    }

    /// Returns a number of milliseconds that is in the second range with a probability of `per_mille`.
    fn mostly(&mut self, usual: (u64, u64), per_mille: u64, slow: (u64, u64)) -> u64 {
        let (low, high) = if self.mishap(per_mille) { slow } else { usual };
        self.rng.between(low, high)
    }

    pub(super) fn start_postgres(&mut self, node: usize) {
        invariants::starts(self, node);
        let (now, pid) = (self.local(node), self.unique());
        let n = &mut self.nodes[node];
        n.senders.clear();
        n.pg.begin_start(now);
        (n.pg.pid, n.pg.was_ready) = (pid, false);
        self.set_max_connections(node);
        let millis = self.mostly((30, 500), 40, (4000, 15_000));
        let fails = self.mishap(30);
        self.server_does(
            node,
            millis,
            if fails {
                World::kill_postgres
            } else {
                World::accept_connections
            },
        );
        self.postgres_changed(node);
    }

    fn accept_connections(&mut self, node: usize) {
        let branch = self.unique();
        let n = &mut self.nodes[node];
        n.pg.ready();
        n.comes_back = false;
        if !n.pg.recovery {
            n.pg.fork_if_reverted(branch);
            self.log_max_connections(node);
        }
        invariants::opened(self, node);
        self.postgres_changed(node);
    }

    /// SIGKILL. No process does any more work, however long it takes to exit.
    pub(super) fn kill_postgres(&mut self, node: usize) {
        if self.nodes[node].pg.postmaster().is_some() {
            self.nodes[node].pg.kill(false);
            self.postgres_changed(node);
        }
    }

    /// SIGQUIT. It needs no disk.
    pub(super) fn shut_down_immediately(&mut self, node: usize) {
        let millis = self.rng.between(10, 40);
        let pg = &mut self.nodes[node].pg;
        if let Some(pid) = pg.postmaster() {
            (pg.generation, pg.stopping) = (pg.generation + 1, true);
            self.soon(millis, move |world| {
                if world.nodes[node].pg.pid == pid {
                    world.kill_postgres(node);
                }
            });
        }
    }

    /// SIGINT. Only the shutdown checkpoint proves that the last session has ended, so clients commit until then.
    pub(super) fn shut_down_fast(&mut self, node: usize) {
        let pg = &mut self.nodes[node].pg;
        if pg.server != Server::Up || pg.suspended {
            return self.shut_down_immediately(node);
        }
        if std::mem::replace(&mut pg.stopping, true) {
            return;
        }
        pg.generation += 1;
        let next = if pg.recovery {
            World::exit
        } else {
            World::write_shutdown_checkpoint
        };
        if self.planted == Some(Planted::CancelsWaitingCommits) && pg.accepts_writes() {
            let end = pg.end;
            pg.told = end;
            invariants::acknowledged(self, node, end);
        }
        let millis = self.mostly((30, 300), 80, (3000, 9000));
        self.server_does(node, millis, next);
        self.postgres_changed(node);
    }

    fn write_shutdown_checkpoint(&mut self, node: usize) {
        let pg = &mut self.nodes[node].pg;
        pg.end += 1;
        (pg.open, pg.control, pg.checkpoint) = (false, ControlState::ShutDown, pg.end);
        let millis = self.rng.between(30, 300);
        self.server_does(node, millis, World::exit);
        self.postgres_changed(node);
    }

    fn exit(&mut self, node: usize) {
        // Before they exit, the WAL senders send all remaining WAL to the connected standbys.
        for other in 0..self.nodes.len() {
            // A standby that stands still has not noticed that an earlier server, with another history, has ended its connection.
            let fits = self.nodes[other].pg.may_stream_from(&self.nodes[node].pg);
            if self.source_of(other) == Some(node) && self.reaches(node, other) && fits {
                self.receive(other, node, self.nodes[node].pg.end);
            }
        }
        self.nodes[node].pg.shut_down();
        self.postgres_changed(node);
    }

    pub(super) fn promote(&mut self, node: usize) {
        let pg = &mut self.nodes[node].pg;
        if pg.server == Server::Up
            && pg.recovery
            && !std::mem::replace(&mut pg.promoting, true)
            && !pg.stopping
        {
            let millis = self.rng.between(10, 150);
            self.server_does(node, millis, World::leave_recovery);
        }
    }

    fn leave_recovery(&mut self, node: usize) {
        if self.nodes[node].pg.cannot_replay() || !self.replays_all(node) {
            return;
        }
        let branch = self.unique();
        let pg = &mut self.nodes[node].pg;
        pg.open_timeline(branch);
        let (number, end) = (pg.timeline(), pg.end);
        if !self.opened.insert((pg.data_version, number)) && !self.allows_twins {
            self.fail(
                "twin timelines",
                format!("n{node} opens timeline {number} again"),
            );
        }
        self.log_max_connections(node);
        self.say(|| format!("n{node}: opened timeline {number} at {end}"));
        invariants::promoted(self, node);
        self.postgres_changed(node);
    }

    /// Writes the configuration files, and makes a running server reload them.
    pub(super) fn configure(&mut self, node: usize, wanted: &Configuration) {
        let pg = &mut self.nodes[node].pg;
        (pg.names_on_disk, pg.waits_for_standbys) =
            (wanted.names().to_owned(), wanted.waits_for_standbys);
        if pg.server == Server::Up {
            let millis = self.mostly((1, 40), 40, (200, 1500));
            self.server_does(node, millis, |world, node| {
                let until = world.now + Duration::from_millis(world.rng.below(95));
                world.nodes[node].pg.take_up_names(until);
                world.nodes[node].wake();
            });
        }
    }

    /// Changes a standby's upstream.
    pub(super) fn point(&mut self, node: usize, upstream: &Upstream) {
        invariants::pointed(self, node, upstream);
        let pg = &mut self.nodes[node].pg;
        pg.mark.take_if(|_| *upstream != Upstream::Nobody);
        (pg.follows, pg.streaming) = (Some(upstream.clone()), false);
    }
}
