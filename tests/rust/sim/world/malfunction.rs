//! A server that runs and does not serve, and what the agent finds out about it.

use std::time::Duration;

use howdah_core::ha::observation::Malfunction;
use howdah_core::types::Lsn;

use super::World;
use crate::faults::{Fault, Pick};
use crate::postgres::Server;

/// How long the agent takes to be sure of a malfunction.
const NOTICED_AFTER: Duration = Duration::from_secs(3);

/// The time between two crashes of a server that keeps crashing, in milliseconds.
const RELAPSE_INTERVAL: u64 = 1500;

/// What has stopped working in a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stall {
    /// Clients cannot log in. The sessions that exist continue.
    Logins,
    /// A standby receives WAL and replays none, so it cannot be promoted either.
    Replay,
    /// Like `Replay`, but nothing shows it before the promotion.
    Promotion,
}

impl World {
    pub(crate) fn stall(&mut self, node: usize, what: Stall) {
        let (now, n) = (self.now, &mut self.nodes[node]);
        if n.pg.server == Server::Up
            && n.pg.stall.is_none()
            && (n.pg.recovery || what == Stall::Logins)
        {
            n.pg.stall = Some((what, now));
            n.changed(now + NOTICED_AFTER + super::LOOP_WAIT);
        }
    }

    /// The postmaster survives, ends all sessions and recovers.
    pub(crate) fn crash_backend(&mut self, node: usize, millis: u64) {
        if millis > RELAPSE_INTERVAL && self.healed.is_none() {
            let (node, millis) = (Pick::Number(node), millis - RELAPSE_INTERVAL);
            self.later(RELAPSE_INTERVAL, Fault::CrashBackend { node, millis });
        }
        let (now, local) = (self.now, self.local(node));
        let has_job = self.nodes[node].knows.has_job;
        let is_synchronous = self.is_synchronous() && !self.store.dynamic.pause;
        let n = &mut self.nodes[node];
        if !n.pg.accepts_writes() || !n.pg.answers() || has_job {
            return;
        }
        n.pg.kill(true);
        // In the synchronous modes `restart_after_crash` is off, so the postmaster exits.
        if is_synchronous {
            self.planned = None;
            return self.postgres_changed(node);
        }
        n.pg.begin_start(local);
        n.senders.clear();
        n.changed(now);
        self.planned = None;
        let recovery = self.rng.between(100, 900);
        self.server_does(node, recovery, |world, node| {
            world.nodes[node].pg.ready();
            world.postgres_changed(node);
        });
        // The check of logins notices the crash, and wakes the loop.
        self.command(node, super::Command::Wake);
    }

    pub(super) fn malfunction(&self, node: usize) -> Option<Malfunction> {
        let pg = &self.nodes[node].pg;
        let (what, since) = pg.stall?;
        match what {
            _ if self.now.since(since) < NOTICED_AFTER => None,
            Stall::Logins => Some(Malfunction::NoLogins("no shared memory".to_owned())),
            Stall::Replay => Some(Malfunction::ReplayStuck {
                at: Lsn(pg.replayed),
            }),
            Stall::Promotion => None,
        }
    }
}
