//! The reference store: the shortest implementation of the trait. Tests and the simulator use it, and it is never deployed.
//!
//! [`MemoryState`] and [`MemoryNode`] are plain data: calls take the time as an argument, nothing blocks, and nothing is shared. The simulator uses
//! them directly. [`MemoryStore`] wraps them in a mutex, a clock function and the async trait, and can inject the faults of a real store. It never
//! waits and reads no clock but the one it is given.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::wire::{self, Entry};
use howdah_core::cluster::{Cluster, Leader, Member};
use howdah_core::mutex::lock;
use howdah_core::types::{MemberName, Moment, Revision};
use tokio::sync::watch;

use super::keys::{self, Keys};
use super::{
    Dcs, DcsError, Document, Expect, Freshness, Identity, Lease, LeaseToken, Refusal, Store, Write,
};

/// One value in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Stored {
    value: String,
    revision: Revision,
    session: Option<u64>,
}

/// A session, which keeps the ephemeral keys of one node alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Session {
    ttl: Duration,
    expires: Moment,
}

/// The whole store: keys with revisions, sessions with a time to live.
#[derive(Debug, Clone, Default)]
pub struct MemoryState {
    revision: u64,
    keys: BTreeMap<String, Stored>,
    last_session: u64,
    sessions: BTreeMap<u64, Session>,
}

/// A node's state between calls: its identity and its session.
#[derive(Debug, Clone)]
pub struct MemoryNode {
    keys: Keys,
    name: Option<MemberName>,
    ttl: Duration,
    session: Option<u64>,
    /// The session before the last change of `ttl`: keys found on it are still this node's.
    previous_session: Option<u64>,
}

impl MemoryNode {
    /// Creates a node that has no session yet.
    #[must_use]
    pub fn new(identity: &Identity) -> Self {
        MemoryNode {
            keys: Keys::of(identity),
            name: identity.name.clone(),
            ttl: identity.ttl,
            session: None,
            previous_session: None,
        }
    }

    /// Sets a new time to live. It takes effect with the next renewal, which opens a new session.
    pub fn set_ttl(&mut self, ttl: Duration) {
        self.ttl = ttl;
    }

    /// The ID of this node's latest session, as it appears in snapshots. The session may have expired.
    #[must_use]
    pub fn session(&self) -> Option<String> {
        self.session.map(|id| id.to_string())
    }

    fn owns(&self, session: Option<u64>) -> bool {
        session.is_some() && (session == self.session || session == self.previous_session)
    }

    fn lease(&self, revision: Revision) -> Lease {
        Lease {
            token: LeaseToken {
                session: self.session(),
                revision: Some(revision),
            },
        }
    }
}

/// The refusal for a caller without a member name (ctl), which cannot own a key.
fn nameless<T>() -> Write<T> {
    Write::Refused(Refusal::Rejected(
        "this connection has no member name, so it cannot own a key".to_owned(),
    ))
}

impl MemoryState {
    #[must_use]
    pub fn new() -> Self {
        MemoryState::default()
    }

    /// A counter that changes with every visible change of any key, including the removal of expired keys.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.revision
    }

    /// Removes the sessions and keys that have expired by `now`. Every store operation does this first. A watcher calls it to notice expiries in
    /// time.
    pub fn expire(&mut self, now: Moment) {
        let dead: Vec<u64> = self
            .sessions
            .iter()
            .filter(|(_, session)| session.expires <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in dead {
            self.end_session(id);
        }
    }

    /// Ends a session at once and deletes its keys. `session` is the ID from a snapshot (`Member::session`, `Leader::session`).
    pub fn kill_session(&mut self, session: &str) {
        if let Ok(id) = session.parse() {
            self.end_session(id);
        }
    }

    /// Writes any key below the node's path unconditionally, as an operator or another program would.
    pub fn put_raw(&mut self, node: &MemoryNode, relative: &str, value: &str) -> Revision {
        self.write(node.keys.absolute(relative), value, None)
    }

    /// The value of any key below the node's path.
    #[must_use]
    pub fn get_raw(&self, node: &MemoryNode, relative: &str) -> Option<&str> {
        let stored = self.keys.get(&node.keys.absolute(relative))?;
        Some(&stored.value)
    }

    /// See [`Dcs::load`].
    pub fn load(&mut self, now: Moment, node: &MemoryNode) -> Cluster {
        self.expire(now);
        self.read(&node.keys, |entries| wire::assemble(entries.to_vec()))
    }

    /// See [`Dcs::load_groups`].
    pub fn load_groups(&mut self, now: Moment, node: &MemoryNode) -> BTreeMap<u32, Cluster> {
        self.expire(now);
        self.read(&node.keys.of_all_groups(), |entries| {
            keys::assemble_groups(entries.to_vec())
        })
    }

    /// Passes all entries below a path to `form` and returns its result.
    fn read<T>(&self, keys: &Keys, form: impl FnOnce(&[Entry<'_>]) -> T) -> T {
        let sessions: Vec<_> = self
            .keys
            .range(keys.prefix().to_owned()..)
            .map_while(|(key, stored)| Some((keys.relative(key)?, stored)))
            .map(|(key, stored)| (key, stored, stored.session.map(|id| id.to_string())))
            .collect();
        let entries: Vec<Entry<'_>> = sessions
            .iter()
            .map(|(key, stored, session)| Entry {
                key,
                value: &stored.value,
                revision: stored.revision,
                session: session.as_deref(),
            })
            .collect();
        form(&entries)
    }

    /// See [`Dcs::acquire`].
    pub fn acquire(&mut self, now: Moment, node: &mut MemoryNode) -> Write<Lease> {
        let Some(name) = node.name.clone() else {
            return nameless();
        };
        let session = self.keep_session(now, node);
        let key = node.keys.leader();
        if let Some(held) = self.keys.get(&key) {
            // The key may come from this node's earlier request whose answer was lost. That is not a lost race.
            let mine = held.value == name.as_str() && held.session == Some(session);
            return if mine {
                Write::Done(node.lease(held.revision))
            } else {
                Write::Refused(Refusal::Precondition)
            };
        }
        let revision = self.write(key, name.as_str(), Some(session));
        Write::Done(node.lease(revision))
    }

    /// See [`Dcs::adopt`].
    pub fn adopt(&mut self, now: Moment, node: &mut MemoryNode, leader: &Leader) -> Write<Lease> {
        match &node.name {
            None => nameless(),
            Some(name) if *name != leader.name => Write::Refused(Refusal::Precondition),
            Some(_) => self.take_over(now, node, leader),
        }
    }

    /// See [`Dcs::take_over`].
    pub fn take_over(&mut self, now: Moment, node: &mut MemoryNode, from: &Leader) -> Write<Lease> {
        let Some(name) = node.name.clone() else {
            return nameless();
        };
        let session = self.keep_session(now, node);
        let key = node.keys.leader();
        match self.keys.get(&key) {
            Some(held) if held.value == from.name.as_str() && held.revision == from.revision => {
                let mine = held.value == name.as_str() && held.session == Some(session);
                let revision = if mine {
                    held.revision
                } else {
                    self.write(key, name.as_str(), Some(session))
                };
                Write::Done(node.lease(revision))
            }
            _ => Write::Refused(Refusal::Precondition),
        }
    }

    /// See [`Dcs::take`].
    pub fn take(&mut self, now: Moment, node: &mut MemoryNode) -> Write<Lease> {
        let Some(name) = node.name.clone() else {
            return nameless();
        };
        let session = self.keep_session(now, node);
        let revision = self.write(node.keys.leader(), name.as_str(), Some(session));
        Write::Done(node.lease(revision))
    }

    /// See [`Dcs::renew`].
    pub fn renew(&mut self, now: Moment, node: &mut MemoryNode, lease: &Lease) -> Write {
        self.expire(now);
        if !self.holds(node, lease) {
            return Write::Refused(Refusal::Precondition);
        }
        let session = self.keep_session(now, node);
        let key = node.keys.leader();
        match self.keys.get(&key).cloned() {
            Some(held) if held.session != Some(session) => {
                self.write(key, &held.value, Some(session));
            }
            Some(_) => {}
            None => return Write::Refused(Refusal::Precondition),
        }
        Write::Done(())
    }

    /// See [`Dcs::release`].
    pub fn release(&mut self, now: Moment, node: &MemoryNode, lease: &Lease) -> Write {
        self.expire(now);
        if !self.holds(node, lease) {
            return Write::Refused(Refusal::Precondition);
        }
        self.remove(&node.keys.leader());
        Write::Done(())
    }

    /// See [`Dcs::hand_over`]. Returns the lease if this node still holds it.
    pub fn hand_over(
        &mut self,
        now: Moment,
        node: &MemoryNode,
        lease: Lease,
        candidate: &Member,
    ) -> (Write, Option<Lease>) {
        self.expire(now);
        if !self.holds(node, &lease) {
            return (Write::Refused(Refusal::Precondition), None);
        }
        let session = candidate.session.as_deref().and_then(|id| id.parse().ok());
        match session {
            Some(session) if self.sessions.contains_key(&session) => {
                self.write(node.keys.leader(), candidate.name.as_str(), Some(session));
                (Write::Done(()), None)
            }
            _ => (Write::Refused(Refusal::Precondition), Some(lease)),
        }
    }

    /// See [`Dcs::put_member`].
    pub fn put_member(&mut self, now: Moment, node: &mut MemoryNode, value: &str) -> Write {
        let Some(name) = node.name.clone() else {
            return nameless();
        };
        let session = self.keep_session(now, node);
        let key = node.keys.member(&name);
        let unchanged = self.keys.get(&key).is_some_and(|held| {
            held.session == Some(session) && wire::same_text(&held.value, value)
        });
        if !unchanged {
            self.write(key, value, Some(session));
        }
        Write::Done(())
    }

    /// See [`Dcs::delete_member`].
    pub fn delete_member(&mut self, now: Moment, node: &MemoryNode) -> Write {
        self.expire(now);
        let Some(name) = &node.name else {
            return nameless();
        };
        self.remove(&node.keys.member(name));
        Write::Done(())
    }

    /// See [`Dcs::put`].
    pub fn put(
        &mut self,
        now: Moment,
        node: &MemoryNode,
        document: Document,
        value: &str,
        expect: Expect,
    ) -> Write<Revision> {
        self.expire(now);
        let key = node.keys.document(document);
        if !self.expectation_holds(&key, expect) {
            return Write::Refused(Refusal::Precondition);
        }
        Write::Done(self.write(key, value, None))
    }

    /// See [`Dcs::delete`].
    pub fn delete(
        &mut self,
        now: Moment,
        node: &MemoryNode,
        document: Document,
        expect: Expect,
    ) -> Write {
        self.expire(now);
        let key = node.keys.document(document);
        if !self.expectation_holds(&key, expect) {
            return Write::Refused(Refusal::Precondition);
        }
        self.remove(&key);
        Write::Done(())
    }

    /// See [`Dcs::delete_cluster`].
    pub fn delete_cluster(&mut self, now: Moment, node: &MemoryNode) -> Write {
        self.expire(now);
        let prefix = node.keys.prefix();
        let to_delete: Vec<String> = self
            .keys
            .range(prefix.to_owned()..)
            .map(|(key, _)| key.clone())
            .take_while(|key| key.starts_with(prefix))
            .collect();
        for key in to_delete {
            self.remove(&key);
        }
        Write::Done(())
    }

    /// Whether the leader key holds the node's name and is bound to the node's current or previous session, or to the session of `lease`.
    fn holds(&self, node: &MemoryNode, lease: &Lease) -> bool {
        let Some(name) = &node.name else {
            return false;
        };
        self.keys.get(&node.keys.leader()).is_some_and(|held| {
            let on_lease = held.session.map(|id| id.to_string()) == lease.token.session;
            held.value == name.as_str() && (on_lease || node.owns(held.session))
        })
    }

    fn expectation_holds(&self, key: &str, expect: Expect) -> bool {
        match (expect, self.keys.get(key)) {
            (Expect::Anything, _) | (Expect::Absent, None) => true,
            (Expect::At(revision), Some(held)) => held.revision == revision,
            (Expect::Absent, Some(_)) | (Expect::At(_), None) => false,
        }
    }

    /// Renews the node's session; opens one when there is none, it has expired or its ttl has changed.
    fn keep_session(&mut self, now: Moment, node: &mut MemoryNode) -> u64 {
        self.expire(now);
        if let Some(id) = node.session
            && let Some(session) = self.sessions.get_mut(&id)
        {
            if session.ttl == node.ttl {
                session.expires = now + session.ttl;
                return id;
            }
            node.previous_session = Some(id);
        }
        self.last_session += 1;
        let session = Session {
            ttl: node.ttl,
            expires: now + node.ttl,
        };
        self.sessions.insert(self.last_session, session);
        node.session = Some(self.last_session);
        self.last_session
    }

    fn end_session(&mut self, id: u64) {
        self.sessions.remove(&id);
        let orphans: Vec<String> = self
            .keys
            .iter()
            .filter(|(_, stored)| stored.session == Some(id))
            .map(|(key, _)| key.clone())
            .collect();
        for key in orphans {
            self.remove(&key);
        }
    }

    fn write(&mut self, key: String, value: &str, session: Option<u64>) -> Revision {
        self.revision += 1;
        let revision = Revision(self.revision);
        let stored = Stored {
            value: value.to_owned(),
            revision,
            session,
        };
        self.keys.insert(key, stored);
        revision
    }

    fn remove(&mut self, key: &str) {
        if self.keys.remove(key).is_some() {
            self.revision += 1;
        }
    }
}

/// A simulated fault between one handle and the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    #[default]
    None,
    /// Requests do not arrive. Reads fail, and writes do not happen but report an unknown outcome.
    Unreachable,
    /// Requests arrive but the answers are lost. Reads fail, and writes happen but report an unknown outcome.
    AnswersLost,
    /// The store answers, and rejects every write.
    ReadOnly,
}

type Clock = Arc<dyn Fn() -> Moment + Send + Sync>;

/// The store that many handles share.
#[derive(Clone)]
pub struct MemoryStore {
    clock: Clock,
    shared: Arc<Mutex<MemoryState>>,
    version: watch::Sender<u64>,
}

impl MemoryStore {
    /// Creates an empty store that takes the time from `clock`.
    pub fn new(clock: impl Fn() -> Moment + Send + Sync + 'static) -> Self {
        MemoryStore {
            clock: Arc::new(clock),
            shared: Arc::default(),
            version: watch::Sender::new(0),
        }
    }

    /// Creates a handle for one node. Each handle acts like a separate process, so two handles with the same name have different sessions.
    #[must_use]
    pub fn handle(&self, identity: &Identity) -> Arc<MemoryDcs> {
        Arc::new(MemoryDcs {
            store: self.clone(),
            node: Mutex::new(MemoryNode::new(identity)),
            fault: Mutex::new(Fault::None),
        })
    }

    /// Like [`MemoryStore::handle`], but returns a [`Store`].
    #[must_use]
    pub fn open(&self, identity: &Identity) -> Store {
        self.handle(identity)
    }

    /// Gives tests direct access to the state, to inspect it or to change it without going through a handle.
    pub fn with<T>(&self, action: impl FnOnce(&mut MemoryState) -> T) -> T {
        let mut state = lock(&self.shared);
        let result = action(&mut state);
        self.publish(&state);
        result
    }

    /// Removes expired keys and notifies the watchers. Call it after advancing the clock.
    pub fn tick(&self) {
        let now = (self.clock)();
        self.with(|state| state.expire(now));
    }

    fn publish(&self, state: &MemoryState) {
        let version = state.version();
        self.version.send_if_modified(|seen| {
            let changed = *seen != version;
            *seen = version;
            changed
        });
    }
}

/// One node's connection to a [`MemoryStore`].
pub struct MemoryDcs {
    store: MemoryStore,
    node: Mutex<MemoryNode>,
    fault: Mutex<Fault>,
}

impl MemoryDcs {
    /// Switches a fault of this connection on or off.
    pub fn set_fault(&self, fault: Fault) {
        *lock(&self.fault) = fault;
        if fault == Fault::None {
            // A real store reports a change when its watch has had to restart, so this store does too.
            self.store.version.send_modify(|_| {});
        }
    }

    /// Runs `action` if the fault lets the request through. Returns `Err` if the request or its answer is lost.
    fn request<T>(
        &self,
        action: impl FnOnce(&mut MemoryState, Moment, &mut MemoryNode) -> T,
    ) -> Result<T, DcsError> {
        let fault = *lock(&self.fault);
        let lost = |detail: &str| DcsError {
            store: "memory".to_owned(),
            detail: detail.to_owned(),
            refuses: false,
        };
        if fault == Fault::Unreachable {
            return Err(lost("unreachable"));
        }
        let now = (self.store.clock)();
        let mut node = lock(&self.node);
        let result = self.store.with(|state| action(state, now, &mut node));
        if fault == Fault::AnswersLost {
            return Err(lost("the answer was lost"));
        }
        Ok(result)
    }

    fn write<T>(
        &self,
        action: impl FnOnce(&mut MemoryState, Moment, &mut MemoryNode) -> Write<T>,
    ) -> Write<T> {
        if *lock(&self.fault) == Fault::ReadOnly {
            return Write::Refused(Refusal::Rejected("read-only".to_owned()));
        }
        self.request(action).unwrap_or_else(Write::Unknown)
    }
}

#[async_trait]
impl Dcs for MemoryDcs {
    fn store(&self) -> &'static str {
        "memory"
    }

    async fn load(&self, _freshness: Freshness) -> Result<Cluster, DcsError> {
        self.request(|state, now, node| state.load(now, node))
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        self.request(|state, now, node| state.load_groups(now, node))
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.store.version.subscribe()
    }

    async fn acquire(&self) -> Write<Lease> {
        self.write(MemoryState::acquire)
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        self.write(|state, now, node| state.adopt(now, node, leader))
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        self.write(|state, now, node| state.take_over(now, node, from))
    }

    async fn take(&self) -> Write<Lease> {
        self.write(MemoryState::take)
    }

    async fn renew(&self, lease: &Lease) -> Write {
        self.write(|state, now, node| state.renew(now, node, lease))
    }

    async fn release(&self, lease: Lease) -> Write {
        self.write(|state, now, node| state.release(now, node, &lease))
    }

    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>) {
        let kept = Lease {
            token: lease.token.clone(),
        };
        // If the outcome is unknown, this node may still hold the lease. The next renewal finds out.
        self.request(|state, now, node| state.hand_over(now, node, lease, candidate))
            .unwrap_or_else(|error| (Write::Unknown(error), Some(kept)))
    }

    async fn put_member(&self, value: &str) -> Write {
        self.write(|state, now, node| state.put_member(now, node, value))
    }

    async fn delete_member(&self) -> Write {
        self.write(|state, now, node| state.delete_member(now, node))
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        self.write(|state, now, node| state.put(now, node, document, value, expect))
    }

    async fn delete(&self, document: Document, expect: Expect) -> Write {
        self.write(|state, now, node| state.delete(now, node, document, expect))
    }

    async fn delete_cluster(&self) -> Write {
        self.write(|state, now, node| state.delete_cluster(now, node))
    }

    fn set_timings(&self, ttl: Duration, _retry_timeout: Duration) {
        lock(&self.node).set_ttl(ttl);
    }
}
