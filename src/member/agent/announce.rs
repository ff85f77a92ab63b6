//! Writes the member document. Where the store allows it, a turn does not wait for that write, which would cost each step of a failover two more
//! round trips. The loop itself drives the write between turns, so a hung loop still renews nothing.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use howdah_core::cluster::wire;
use howdah_core::ha::observation::Observation;
use howdah_core::types::{Moment, PgState, Role};
use howdah_support::clock;

use super::Agent;
use crate::agent::server::{Notice, Server};
use crate::dcs::Write;

const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How soon a failed write is retried. The next regular turn may be too late if the last renewal was two turns ago.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// An unchanged document is not written again within this fraction of `ttl`. Turns follow each other closely in a failover, whose own writes
/// would queue behind these.
const UNCHANGED_PER_TTL: u32 = 30;

/// A member document, and what it says of PostgreSQL.
pub(crate) struct Announcement {
    text: String,
    state: PgState,
    role: Role,
}

/// A write that has ended. `written` is `None` after a timeout.
pub(crate) struct Attempt {
    announcement: Announcement,
    sent: Moment,
    written: Option<Write>,
}

/// The writes of the member document. One runs at a time, so that they arrive in order.
#[derive(Default)]
pub(crate) struct Announcer {
    running: Option<LocalBoxFuture<'static, Attempt>>,
    /// The newest document, if it waits for the running write.
    queued: Option<Announcement>,
    /// What the last write has stored, and when it was sent.
    stored: Option<(String, Moment)>,
}

impl Announcer {
    /// Drops the document that an earlier turn has queued. It is out of date even if this turn publishes none.
    pub(crate) fn drop_queued(&mut self) {
        self.queued = None;
    }

    /// Resolves when the running write has ended, and never if there is none. It may be cancelled and called again.
    pub(crate) async fn attempt(&mut self) -> Attempt {
        let Some(running) = &mut self.running else {
            return std::future::pending().await;
        };
        let attempt = running.await;
        self.running = None;
        attempt
    }
}

impl Agent {
    /// Publishes the member document at the end of a turn.
    pub(crate) async fn announce(&mut self, server: &mut impl Server, obs: &Observation) {
        if !self.store.takes_concurrent_writes() {
            return self.announce_and_wait(server, obs).await;
        }
        // A document that has vanished from the store, or is another process's, is written although it has not changed.
        let mine = obs.cluster().and_then(|it| it.members.get(&self.me));
        if mine.is_none_or(|it| it.instance.as_deref() != Some(self.duplicates.me())) {
            self.announcer.stored = None;
        }
        self.announcer.queued = Some(self.announcement(server, obs));
        self.begin_queued(server);
        // The first poll sends the request.
        while let Some(attempt) = self.announcer.attempt().now_or_never() {
            self.settle_announcement(server, attempt);
        }
    }

    /// Returns once the store has answered, or the time for that is up.
    pub(crate) async fn announce_and_wait(&mut self, server: &mut impl Server, obs: &Observation) {
        self.announcer.drop_queued();
        let announcement = self.announcement(server, obs);
        let earlier = self.announcer.running.take();
        let budget = self.budget(self.settings.retry_timeout.min(WRITE_TIMEOUT));
        let sent = clock::now();
        let writing = async {
            if let Some(earlier) = earlier {
                earlier.await;
            }
            self.store.put_member(&announcement.text).await
        };
        let written = self.await_within(budget, writing).await.ok();
        let attempt = Attempt {
            announcement,
            sent,
            written,
        };
        self.settle_announcement(server, attempt);
    }

    fn announcement(&mut self, server: &mut impl Server, obs: &Observation) -> Announcement {
        Announcement {
            text: wire::member_text(&self.member(server, obs)),
            state: obs.postgres.state,
            role: obs.postgres.role,
        }
    }

    fn begin_queued(&mut self, server: &mut impl Server) {
        let announcer = &mut self.announcer;
        let Some(announcement) = announcer.queued.take_if(|_| announcer.running.is_none()) else {
            return;
        };
        let sent = clock::now();
        let is_stored = announcer.stored.as_ref().is_some_and(|(text, at)| {
            *text == announcement.text && sent.since(*at) < self.settings.ttl / UNCHANGED_PER_TTL
        });
        if is_stored {
            let (state, role) = (announcement.state, announcement.role);
            return server.notify(self, Notice::Announced(state, role));
        }
        let store = Arc::clone(&self.store);
        let limit = self.settings.retry_timeout.min(WRITE_TIMEOUT);
        announcer.running = Some(Box::pin(async move {
            let written = tokio::time::timeout(limit, store.put_member(&announcement.text)).await;
            Attempt {
                announcement,
                sent,
                written: written.ok(),
            }
        }));
    }

    /// Records how a write has ended, and begins the next.
    pub(crate) fn settle_announcement(&mut self, server: &mut impl Server, attempt: Attempt) {
        let Announcement { text, state, role } = attempt.announcement;
        let took = clock::now().since(attempt.sent);
        self.counters.dcs_failures +=
            u64::from(attempt.written.as_ref().is_none_or(Write::is_failure));
        self.announcer.stored = None;
        match attempt.written {
            Some(Write::Done(())) => {
                self.announcer.stored = Some((text, attempt.sent));
                self.logged.problems.member.forget();
                self.counters.dcs_times.observe(took);
                server.notify(self, Notice::Announced(state, role));
            }
            Some(Write::Refused(refusal)) => {
                self.warn_unwritten(&format!("the store refuses my member key: {refusal:?}"));
            }
            Some(Write::Unknown(error)) => {
                self.retry_announcement(&format!("cannot write my member key: {error}"));
            }
            None => self.retry_announcement("cannot write my member key: no answer in time"),
        }
        self.begin_queued(server);
    }

    fn warn_unwritten(&mut self, line: &str) {
        if self.logged.problems.member.is_new_line(line) {
            // The embedded store has no majority left for the last members of a cluster that is stopped.
            match self.stopping {
                true => tracing::info!("{line}"),
                false => tracing::warn!("{line}"),
            }
        }
    }

    fn retry_announcement(&mut self, line: &str) {
        self.warn_unwritten(line);
        self.timer.next_turn = self.timer.next_turn.min(clock::now() + WRITE_RETRY_DELAY);
    }
}
