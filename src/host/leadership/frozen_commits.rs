//! Freezes (SIGSTOP) the sessions whose commits wait for a standby, by the rules of [`howdah_core::ha::waiting_commits`]. Other sessions go on.
//!
//! It runs beside the loop, which may sleep for `loop_wait` or wait for the store while a client's timeout runs out.

mod line;

use std::sync::Arc;
use std::time::Duration;

use howdah_core::ha::waiting_commits::{Confirmation, Freeze, Stall};
use howdah_core::types::{Lsn, Moment};
use howdah_postgres::Settings;
use howdah_postgres::process::{Postmaster, Process};
use howdah_support::clock;
use rustix::process::Signal;
use tokio::sync::watch;

use crate::host::{Agent, Host};
use line::{Answer, Line};

/// While sessions are being frozen: how soon a commit that begins to wait is frozen, and how soon a confirmed one runs again.
const FREEZING_INTERVAL: Duration = Duration::from_millis(50);
/// While the standbys lack some WAL, as they always do on a busy primary.
const BEHIND_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The handle of the task for one postmaster. Dropping it ends the task, which thaws the sessions.
pub(in crate::host) struct FrozenCommits {
    postmaster: Postmaster,
    orders: watch::Sender<Order>,
}

/// What the loop has last decided and seen.
#[derive(Clone)]
struct Order {
    freeze: Freeze,
    settings: Arc<Settings>,
    /// Thaws the sessions even if the task has no connection of its own.
    seen: Option<Confirmation>,
}

/// A stopped session. Dropping this thaws it.
struct Frozen {
    process: Process,
    postmaster: Postmaster,
    stopped_at: Moment,
    /// The server's flush position after the stop, which includes this session's commit.
    awaits: Option<Lsn>,
    /// The server has shown, after the stop, that the session still waits.
    is_waiting: bool,
    /// It runs again in order to exit. It stays listed, because a second stop would hide that it was told to.
    is_ending: bool,
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // A session would answer a pending cancel request before it notices that the postmaster is dead.
        let is_orphan = self.postmaster.is_dead_or_killed();
        let _ = (self.process).signal(if is_orphan {
            Signal::KILL
        } else {
            Signal::CONT
        });
    }
}

impl Frozen {
    fn stays(&mut self, seen: Option<Confirmation>, answer: Option<&Answer>) -> bool {
        // A session that has been told to end reports nothing to its client, and a shutdown waits for it.
        if self.is_ending || self.process.is_told_to_end() {
            self.is_ending = true;
            return self.process.signal(Signal::CONT).is_ok() && self.process.is_alive();
        }
        if !self.process.is_stopped() {
            return false;
        }
        if let Some(seen) = seen.filter(|it| it.at > self.stopped_at)
            && seen.covers(*self.awaits.get_or_insert(seen.flushed))
        {
            return false;
        }
        // The signal may have hit a session that had just left the wait. It could hold a lock that the whole server needs.
        if let Some(answer) = answer.filter(|it| it.seen.at > self.stopped_at) {
            self.is_waiting = answer.waiting.contains(&self.process.pid());
            return self.is_waiting;
        }
        self.is_waiting
            || self
                .process
                .command_line()
                .is_some_and(|it| is_waiting(&it))
    }
}

/// Whether a process title is that of a session whose commit waits: `… COMMIT waiting for 0/3000148`.
fn is_waiting(title: &str) -> bool {
    let position = title
        .rsplit_once(" waiting for ")
        .map(|(_, rest)| rest.trim_end_matches(['\0', ' ']));
    position.is_some_and(|it| it.parse::<Lsn>().is_ok())
}

struct Guard {
    postmaster: Postmaster,
    line: Line,
    frozen: Vec<Frozen>,
    stall: Stall,
    seen: Option<Confirmation>,
    /// An earlier agent may have left sessions frozen, and the server has not listed the waiting ones yet.
    may_inherit: bool,
}

impl Guard {
    fn is_freezing(&self, freeze: Freeze) -> bool {
        let is_stalled = self.seen.is_some_and(|it| self.stall.is_overdue(it.at));
        freeze == Freeze::AtOnce || (freeze == Freeze::OnStall && is_stalled)
    }

    /// Thaws and freezes sessions once, and returns the time until the next look.
    async fn look(&mut self, order: &Order) -> Duration {
        let may_freeze = order.freeze == Freeze::AtOnce || self.stall.is_overdue(clock::now());
        let lists_sessions = may_freeze || self.may_inherit || !self.frozen.is_empty();
        let answer = self.line.ask(&order.settings, lists_sessions).await;
        // Init has frozen the whole server, and thaws it too.
        if self.postmaster.is_stopped() {
            return BEHIND_INTERVAL;
        }
        let asked = answer.as_ref().map(|it| it.seen);
        let known = [self.seen, order.seen, asked].into_iter().flatten();
        self.seen = known.max_by_key(|it| it.at);
        self.seen.iter().for_each(|it| self.stall.note(it));
        let answer = answer.filter(|it| it.lists_sessions);
        let had_none = self.frozen.is_empty();
        (self.frozen).retain_mut(|it| it.stays(self.seen, answer.as_ref()));

        let is_freezing = self.is_freezing(order.freeze);
        if is_freezing || self.may_inherit {
            self.freeze(answer.as_ref(), |it| is_freezing || it.is_stopped());
            self.may_inherit &= answer.is_none();
        }
        if had_none && !self.frozen.is_empty() {
            tracing::info!(
                "commits wait for a standby: freezing their sessions until one confirms them, so that a cancel request cannot make them report success"
            );
        }
        match self.stall.since() {
            _ if is_freezing || !self.frozen.is_empty() || self.line.is_asking() => {
                FREEZING_INTERVAL
            }
            Some(_) => BEHIND_INTERVAL,
            None => IDLE_INTERVAL,
        }
    }

    /// Freezes the waiting sessions that are wanted. Without an answer, their process titles show them, unless `update_process_title` is off.
    fn freeze(&mut self, answer: Option<&Answer>, is_wanted: impl Fn(&Process) -> bool) {
        let is_new = |pid: i32| !self.frozen.iter().any(|it| it.process.pid() == pid);
        let found: Vec<Process> = match answer {
            Some(answer) => (answer.waiting.iter().filter(|pid| is_new(**pid)))
                .filter_map(|pid| Process::open(*pid).ok()?)
                .collect(),
            None => (self.postmaster.children_that(is_waiting).into_iter())
                .filter(|it| is_new(it.pid()))
                .collect(),
        };
        for process in found {
            if is_wanted(&process) && process.signal(Signal::STOP).is_ok() {
                self.frozen.push(Frozen {
                    process,
                    postmaster: self.postmaster.clone(),
                    stopped_at: clock::now(),
                    awaits: None,
                    is_waiting: false,
                    is_ending: false,
                });
            }
        }
    }

    async fn run(mut self, mut orders: watch::Receiver<Order>) {
        if !self.postmaster.is_stopped() {
            self.freeze(None, Process::is_stopped);
        }
        loop {
            let order = orders.borrow().clone();
            let pause = if order.freeze == Freeze::Never {
                (self.frozen, self.stall, self.seen) = Default::default();
                self.line.close();
                Duration::MAX
            } else {
                self.look(&order).await
            };
            let changing = orders.wait_for(|it| it.freeze != order.freeze);
            let changed = tokio::time::timeout(pause, async { changing.await.is_ok() });
            if changed.await == Ok(false) {
                return;
            }
        }
    }
}

impl Host {
    /// Passes the last decision on to the task that freezes commits.
    pub(in crate::host) fn freeze_commits(&mut self, agent: &Agent) {
        let freeze = agent.memory.freeze();
        let order = Order {
            freeze,
            settings: Arc::new(self.instance.plan().effective.settings.clone()),
            seen: agent.memory.confirmation(),
        };
        let postmaster = self.instance.postmaster.as_ref();
        (self.frozen_commits).take_if(|it| Some(&it.postmaster) != postmaster);
        match (&self.frozen_commits, postmaster, &self.instance.sample) {
            (Some(running), ..) => drop(running.orders.send_replace(order)),
            // Until the server has answered, nobody knows whether the sessions that an earlier agent has frozen may run.
            (None, Some(postmaster), Some(sample)) => {
                let (orders, receiver) = watch::channel(order);
                let guard = Guard {
                    postmaster: postmaster.clone(),
                    line: Line::new(sample.version),
                    frozen: Vec::new(),
                    stall: Stall::default(),
                    seen: None,
                    may_inherit: true,
                };
                tokio::task::spawn_local(guard.run(receiver));
                let postmaster = postmaster.clone();
                self.frozen_commits = Some(FrozenCommits { postmaster, orders });
            }
            (None, ..) => {}
        }
        let is_isolated = freeze == Freeze::AtOnce && postmaster.is_some();
        if self.view.borrow().is_isolated == is_isolated {
            return;
        }
        if is_isolated {
            tracing::warn!(
                "this leader is isolated and may have been replaced: freezing the sessions with pending commits"
            );
        }
        self.view
            .send_modify(|view| Arc::make_mut(view).is_isolated = is_isolated);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_commit_counts_as_waiting() {
        assert!(is_waiting(
            "postgres: demo: app app 10.0.0.2(4242) COMMIT waiting for 0/3000148\0\0"
        ));
        assert!(!is_waiting(
            "postgres: demo: app app [local] UPDATE waiting"
        ));
        assert!(!is_waiting(
            "postgres: demo: startup waiting for 000000010000000000000003"
        ));
    }
}
