//! A server that runs and does not serve, and what the agent finds out about it.

use std::time::Duration;

use howdah::ha::decision::Job;
use howdah::ha::observation::Malfunction;
use howdah::types::{Lsn, Moment};

use super::World;
use super::agent::Agent;
use super::server::PgEvent;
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
        let has_job = self.running(node).is_some();
        let is_synchronous = self.is_synchronous() && !self.store.dynamic.pause;
        let n = &mut self.nodes[node];
        if !n.pg.accepts_writes() || n.freeze_at.is_some_and(|at| at <= now) || has_job {
            return;
        }
        n.pg.kill(true);
        // In the synchronous modes `restart_after_crash` is off, so the postmaster exits.
        if is_synchronous {
            n.crashed_at = Some(local);
            self.planned = None;
            return self.postgres_changed(node);
        }
        n.pg.begin_start(local);
        n.senders.clear();
        n.crashed_at = Some(local);
        n.changed(now);
        self.planned = None;
        let recovery = self.rng.between(100, 900);
        self.pg_at(node, recovery, PgEvent::Recovered);
        self.wake(node);
    }

    pub(super) fn malfunction(&self, node: usize, agent: &Agent) -> Option<Malfunction> {
        let pg = &self.nodes[node].pg;
        let (what, since) = pg.stall.filter(|_| agent.job.is_none())?;
        match what {
            _ if self.now.since(since) < NOTICED_AFTER => None,
            Stall::Logins => Some(Malfunction::NoLogins("no shared memory".to_owned())),
            Stall::Replay => Some(Malfunction::ReplayStuck {
                at: Lsn(pg.replayed),
            }),
            Stall::Promotion => None,
        }
    }

    pub(super) fn job_stalled_since(&self, node: usize, agent: &Agent) -> Option<Moment> {
        let pg = &self.nodes[node].pg;
        let running = agent.job.as_ref()?;
        (running.job == Job::Promote && pg.promoting && pg.cannot_replay()).then_some(running.since)
    }
}
