//! The simulated store: sessions with a time to live, one leader key, and documents that are written by compare-and-set.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::{
    Cluster, FailoverRequest, HistoryEntry, Intent, Leader, Schedule, wire,
};
use howdah_core::ha::observation::Synchronous;
use howdah_core::types::{Lsn, MemberName, Moment, Revision, SystemId, Timeline, WallTime};
use howdah_member::dcs::{Document, Expect};

/// The settings in the store that change during a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dynamic {
    pub(crate) pause: bool,
    pub(crate) synchronous: Synchronous,
    pub(crate) standby_cluster: bool,
    pub(crate) failsafe: bool,
    pub(crate) ttl: Duration,
}

impl Dynamic {
    pub(crate) const PLAIN: Dynamic = Dynamic {
        pause: false,
        synchronous: Synchronous::Off,
        standby_cluster: false,
        failsafe: false,
        ttl: crate::world::TTL,
    };
}

impl Default for Dynamic {
    fn default() -> Self {
        Dynamic::PLAIN
    }
}

/// The agent process from which a request comes.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    pub(crate) name: MemberName,
    pub(crate) process: u64,
    pub(crate) ttl: Duration,
}

#[derive(Debug, Clone)]
struct Session {
    id: String,
    client: Client,
    expires: Moment,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Store {
    pub(crate) cluster: Arc<Cluster>,
    /// The settings that the operator has chosen.
    pub(crate) dynamic: Dynamic,
    /// Planted fault: writes ignore their precondition.
    pub(crate) unconditional: bool,
    /// Describes a write that replaced a value its writer had not seen.
    pub(crate) overwrote: Option<String>,
    /// The members whose slots any leader has ever published as retained.
    pub(crate) ever_retained: BTreeSet<String>,
    revisions: BTreeMap<Document, Revision>,
    sessions: Vec<Session>,
    last: u64,
}

impl Store {
    /// Returns the cluster for modification. It is copied on write, so earlier readers keep their snapshot.
    pub(crate) fn changing(&mut self) -> &mut Cluster {
        Arc::make_mut(&mut self.cluster)
    }

    /// Rewrites the store as `continue-alone` does.
    pub(crate) fn fork(&mut self, identity: String, intent: Intent, ancestors: &[String]) {
        let (mut primaries, status) = self.cluster.forked(identity, intent, ancestors);
        // The simulated data has no subscriptions or scheduled jobs.
        primaries
            .fork
            .iter_mut()
            .for_each(|it| it.has_inherited_effects = false);
        self.end_sessions(|_| true);
        // The members that are given up lose their slots.
        self.ever_retained.clear();
        for document in [
            Document::Sync,
            Document::Failover,
            Document::Failsafe,
            Document::Tenure,
        ] {
            self.write(document, None, Expect::Anything);
        }
        for (document, text) in [
            (Document::Primaries, wire::primaries_text(&primaries)),
            (Document::Status, wire::status_text(&status)),
        ] {
            self.write(document, Some(&text), Expect::Anything);
        }
    }

    fn next(&mut self) -> Revision {
        self.last += 1;
        Revision(self.last)
    }

    /// Ends the expired sessions, and returns whether there were any.
    pub(crate) fn expire(&mut self, now: Moment) -> bool {
        self.end_sessions(|it| it.expires <= now)
    }

    /// Ends the member's sessions at once, as if the store had lost them.
    pub(crate) fn end_session(&mut self, name: &MemberName) {
        self.end_sessions(|it| it.client.name == *name);
    }

    fn end_sessions(&mut self, is_over: impl Fn(&Session) -> bool) -> bool {
        let over: Vec<_> = self.sessions.extract_if(.., |it| is_over(it)).collect();
        for Session { id, .. } in &over {
            let cluster = self.changing();
            cluster
                .members
                .retain(|_, it| it.session.as_ref() != Some(id));
            cluster.leader.take_if(|it| it.session.as_ref() == Some(id));
        }
        !over.is_empty()
    }

    /// Gives every session a fresh time to live after an outage, as etcd does after a leader change.
    pub(crate) fn extend(&mut self, now: Moment) {
        for session in &mut self.sessions {
            session.expires = now + session.client.ttl;
        }
    }

    /// Renews the client's session, or creates one. A lower `ttl` shortens it.
    pub(crate) fn keep_alive(&mut self, client: &Client, now: Moment) -> String {
        let known = self
            .sessions
            .iter()
            .position(|it| it.client.process == client.process);
        let id = match known {
            Some(at) => self.sessions.remove(at).id,
            None => self.next().0.to_string(),
        };
        self.sessions.push(Session {
            id: id.clone(),
            client: client.clone(),
            expires: now + client.ttl,
        });
        id
    }

    pub(crate) fn has_session(&self, id: &str) -> bool {
        self.sessions.iter().any(|it| it.id == id)
    }

    pub(crate) fn is_led_under(&self, session: Option<&String>) -> bool {
        (self.cluster.leader.as_ref()).is_some_and(|it| it.session.as_ref() == session)
    }

    pub(crate) fn lead(&mut self, name: MemberName, session: String) {
        let (revision, session) = (self.next(), Some(session));
        self.changing().leader = Some(Leader {
            name,
            revision,
            session,
        });
    }

    /// Whether a write of `key` goes through, given whether its precondition holds.
    pub(crate) fn admits(&mut self, key: &str, holds: bool) -> bool {
        if !holds && self.unconditional {
            self.overwrote = Some(format!(
                "a member replaced a value of {key} that it had not read"
            ));
        }
        holds || self.unconditional
    }

    pub(crate) fn request(
        &mut self,
        leader: Option<MemberName>,
        candidate: Option<MemberName>,
        scheduled_at: Option<WallTime>,
    ) {
        let request = FailoverRequest {
            revision: Revision(0),
            leader,
            candidate,
            scheduled_at: scheduled_at.map(Schedule::At),
            site: None,
        };
        let text = wire::failover_text(Some(&request));
        self.write(Document::Failover, Some(&text), Expect::Anything);
    }

    /// Writes a document, or deletes it if there is no `value`. Returns `None` if the precondition does not hold.
    pub(crate) fn write(
        &mut self,
        document: Document,
        value: Option<&str>,
        expect: Expect,
    ) -> Option<Revision> {
        let (key, present) = (document.key(), self.revisions.get(&document).copied());
        if !self.admits(
            key,
            expect == Expect::Anything || expect == Expect::unchanged(present),
        ) {
            return None;
        }
        let revision = self.next();
        match value {
            Some(_) => self.revisions.insert(document, revision),
            None => self.revisions.remove(&document),
        };
        // Only the written document is parsed, because parsing all of them would take most of a run's time.
        let new = wire::assemble(value.map(|value| wire::Entry {
            key,
            value,
            revision,
            session: None,
        }));
        assert_eq!(new.unreadable, []);
        self.ever_retained
            .extend(new.status.retain_slots.iter().cloned());
        let all = self.changing();
        match document {
            Document::Initialize => {
                (all.initialize, all.initialize_revision) =
                    (new.initialize, new.initialize_revision)
            }
            Document::Config => {
                (all.config, all.config_revision) = (new.config, new.config_revision)
            }
            Document::Failover => {
                (all.failover, all.failover_revision) = (new.failover, new.failover_revision)
            }
            Document::History => {
                (all.history, all.history_revision) = (new.history, new.history_revision)
            }
            Document::Failsafe => {
                (all.failsafe, all.failsafe_revision) = (new.failsafe, new.failsafe_revision)
            }
            Document::Tenure => {
                (all.tenure, all.tenure_revision) = (new.tenure, new.tenure_revision)
            }
            Document::Status | Document::LegacyOptime => all.status = new.status,
            Document::Sync => all.sync = new.sync,
            Document::Primaries => all.primaries = new.primaries,
            Document::ApiKey => {
                (all.api_key, all.api_key_revision) = (new.api_key, new.api_key_revision)
            }
        }
        Some(revision)
    }
}

/// Converts a server's timeline history into entries of the history document.
pub(crate) fn entries(segments: &[crate::postgres::Segment]) -> Vec<HistoryEntry> {
    segments
        .windows(2)
        .filter(|pair| pair[0].timeline != pair[1].timeline)
        .flat_map(|pair| {
            let entry = HistoryEntry {
                timeline: Timeline(pair[0].timeline),
                lsn: Lsn(pair[1].start),
                reason: "no recovery target specified".to_owned(),
                timestamp: None,
                new_leader: None,
            };
            let skipped: Vec<_> = entry.skipped_before(Timeline(pair[1].timeline)).collect();
            [entry].into_iter().chain(skipped)
        })
        .collect()
}

/// Returns the system identifier of the data with this `Pg::data_version`.
pub(crate) fn system_id(data_version: u64) -> SystemId {
    let number = 7_000_000_000_000_000_001 + data_version;
    number.to_string().parse().expect("digits")
}
