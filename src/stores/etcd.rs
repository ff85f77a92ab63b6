//! The store for etcd's old v2 API (spec/dcs.md §5.2). There are no sessions: every key has its own time to live.
//!
//! etcd disables this API by default since 3.4 (`--enable-v2=true` enables it) and removed it in 3.6. New clusters should use `etcd3`. A member owns
//! the leader key if the key holds its name. The servers alone do not decide how long the key is valid ([`tenure`]). No client library is used,
//! because the only one is unmaintained.

mod pool;
mod tenure;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use howdah_config::DcsSection;
use howdah_core::cluster::{Cluster, Leader, Member};
use howdah_core::percent;
use howdah_core::types::{MemberName, Moment, Revision};
use howdah_member::dcs::keys::{self, Keys};
use howdah_member::dcs::{
    Dcs, DcsError, Document, Expect, Freshness, Identity, Lease, LeaseToken, Refusal, Write,
};
use howdah_support::clock;
use hyper::Method;
use serde_json::Value;
use tokio::sync::watch;

use self::pool::{IndexedReply, Pool, Reply, into_error};
use self::tenure::Tenure;
use super::calls::{
    Failure, MIN_STEP_TIMEOUT, RequestKind, failed, may_be_ours, nameless, read_in_time,
};
use super::copy::{self, Contents, KeyCache, Stored};
use super::watching::WatchTask;

/// Opens the store without sending anything, so an unreachable store is noticed only at the first call. Needs a running tokio runtime.
///
/// # Errors
/// Fails if the settings can never work: no host, an invalid address, or an unreadable certificate.
pub fn connect(identity: &Identity, settings: &howdah_config::Etcd) -> anyhow::Result<Arc<Etcd>> {
    let pool = Arc::new(Pool::new(identity, settings)?);
    let keys = Keys::of(identity);
    let copy = Arc::new(KeyCache::new(identity.name.clone()));
    let tenure = Arc::new(Tenure::default());
    let watcher = Watcher {
        pool: Arc::clone(&pool),
        copy: Arc::clone(&copy),
        tenure: Arc::clone(&tenure),
        keys: keys.clone(),
    };
    let work = async move { tokio::join!(watcher.run(), watcher.pool.keep_discovering()).0 };
    let watching = WatchTask::new(identity.name.is_some(), work);
    Ok(Arc::new(Etcd {
        keys,
        name: identity.name.clone(),
        pool,
        copy,
        tenure,
        watching,
    }))
}

/// One node's connection to etcd.
pub struct Etcd {
    keys: Keys,
    name: Option<MemberName>,
    pool: Arc<Pool>,
    copy: Arc<KeyCache>,
    tenure: Arc<Tenure>,
    watching: WatchTask,
}

/// What happened to the leader key after a given change.
enum LeaderKeyEvent {
    Written {
        name: String,
        index: u64,
    },
    /// The key expired by a server's clock.
    Expired,
    Deleted,
    /// Nothing happened, or the server did not report it in time.
    Unreported,
}

fn path(key: &str) -> String {
    format!("/v2/keys{}", percent::path_encoded(key))
}

fn form(fields: &[(&str, String)]) -> String {
    let fields: Vec<String> = fields
        .iter()
        .map(|(name, value)| format!("{name}={}", percent::path_encoded(value)))
        .collect();
    fields.join("&")
}

/// The value and modification index of the etcd node (key) in an answer.
fn node(document: &Value) -> Option<(String, u64)> {
    let node = &document["node"];
    let value = node["value"].as_str().unwrap_or_default();
    Some((value.to_owned(), node["modifiedIndex"].as_u64()?))
}

fn lease(index: u64) -> Lease {
    Lease {
        token: LeaseToken {
            session: None,
            revision: Some(Revision(index)),
        },
    }
}

/// Adds all keys below a directory of an answer to `contents`, by relative key.
fn collect(keys: &Keys, node: &Value, contents: &mut Contents) {
    if let Some(children) = node["nodes"].as_array() {
        for child in children {
            collect(keys, child, contents);
        }
    } else if let (Some(key), Some(index)) = (node["key"].as_str(), node["modifiedIndex"].as_u64())
        && let Some(relative) = keys.relative(key)
        && node["dir"] != Value::Bool(true)
    {
        let stored = Stored {
            value: node["value"].as_str().unwrap_or_default().to_owned(),
            revision: index,
            session: None,
        };
        contents.insert(relative.to_owned(), stored);
    }
}

/// The cluster's directory in etcd.
fn folder(keys: &Keys) -> &str {
    keys.prefix().trim_end_matches('/')
}

/// Reads all keys with a quorum read and updates the copy.
async fn read_all(
    pool: &Pool,
    copy: &KeyCache,
    tenure: &Tenure,
    keys: &Keys,
    deadline: Moment,
) -> Result<Cluster, Failure> {
    let begun = copy.mark();
    let (contents, index) = list(pool, keys, deadline).await?;
    let leader = contents.get(keys::LEADER).map(|leader| leader.revision);
    tenure.found(leader, clock::now(), pool.timings.get().ttl);
    let cluster = copy::assemble(&contents);
    // The read is consistent even on a node that lags, because that node answers through etcd's leader.
    copy.replace(contents, index, Some(begun));
    Ok(cluster)
}

/// Reads all keys below a path with a quorum read. Returns them with the index up to which they are complete.
async fn list(pool: &Pool, keys: &Keys, deadline: Moment) -> Result<(Contents, u64), Failure> {
    let target = format!("{}/?recursive=true&quorum=true", path(folder(keys)));
    let (reply, index) = pool.get(deadline, &target).await?;
    let mut contents = Contents::new();
    match reply {
        Reply::Yes(document) => collect(keys, &document["node"], &mut contents),
        Reply::Absent => {}
        Reply::Conflict | Reply::Cleared => {
            return Err(Failure::Rejected(
                "the response does not match the request".to_owned(),
            ));
        }
    }
    Ok((contents, index))
}

struct Watcher {
    pool: Arc<Pool>,
    copy: Arc<KeyCache>,
    tenure: Arc<Tenure>,
    keys: Keys,
}

impl Watcher {
    async fn run(&self) {
        let mut restarted = false;
        loop {
            if let Err(failure) = self.follow(restarted).await {
                let error = into_error(failure);
                tracing::debug!(%error, "the watch was interrupted, restarting it");
            }
            self.copy.set_watched(false);
            restarted = true;
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    /// Reads all keys and then applies the watch's events, until the watch fails or requests move to another node.
    async fn follow(&self, restarted: bool) -> Result<(), Failure> {
        let mut departure = self.pool.departure();
        // Start the watch before the read, so that no change is missed in between. (If a watch starts from a past index, etcd reports one change and
        // then no more.)
        let target = format!(
            "{}/?wait=true&recursive=true&stream=true",
            path(folder(&self.keys))
        );
        let mut events = self.pool.listen(&target).await?;
        self.read().await?;
        self.copy.set_watched(true);
        if restarted {
            self.copy.announce();
        }
        loop {
            let event = tokio::select! {
                event = events.next() => event,
                _ = departure.changed() => return Ok(()),
                () = self.copy.watch_stalled() => return Ok(()),
            };
            match event {
                Ok(Some(event)) => self.take_in(&event).await?,
                Ok(None) => return Ok(()),
                Err(detail) => return Err(Failure::Unreachable(pool::error("", &detail))),
            }
        }
    }

    async fn read(&self) -> Result<(), Failure> {
        let deadline = self.pool.timings.deadline();
        let read = read_all(&self.pool, &self.copy, &self.tenure, &self.keys, deadline);
        read.await.map(|_| ())
    }

    /// Applies an event for one key to the copy. An event for a directory can affect all keys in it, so it causes a full read.
    async fn take_in(&self, event: &[u8]) -> Result<(), Failure> {
        let event: Value = serde_json::from_slice(event).unwrap_or_default();
        let (about, action) = (&event["node"], event["action"].as_str());
        let key = about["key"]
            .as_str()
            .and_then(|key| self.keys.relative(key));
        let (Some(key), Some((value, index))) = (key, node(&event)) else {
            return self.read().await;
        };
        if about["dir"] == Value::Bool(true) {
            return self.read().await;
        }
        let gone = matches!(action, Some("delete" | "compareAndDelete" | "expire"));
        if key == keys::LEADER && !gone {
            let ttl = self.pool.timings.get().ttl;
            self.tenure.found(Some(index), clock::now(), ttl);
        }
        let stored = Stored {
            value,
            revision: index,
            session: None,
        };
        let change = (key.to_owned(), index, (!gone).then_some(stored));
        self.copy.apply_events([change]);
        Ok(())
    }
}

impl Etcd {
    /// How many nodes of the etcd cluster requests can go to.
    #[must_use]
    pub fn known_nodes(&self) -> usize {
        self.pool.known_nodes()
    }

    fn ttl(&self) -> String {
        self.pool.timings.get().ttl.as_secs().max(1).to_string()
    }

    async fn write(
        &self,
        deadline: Moment,
        kind: RequestKind,
        key: &str,
        fields: &[(&str, String)],
    ) -> Result<IndexedReply, Failure> {
        let (path, body) = (path(key), form(fields));
        let asked = clock::now();
        let written = self
            .pool
            .call(deadline, kind, Method::PUT, &path, Some(&body));
        let known = written.await?;
        if let (Reply::Yes(document), _) = &known
            && let Some((_, index)) = node(document)
        {
            // A majority has committed this write, so a copy that has reached its index also has every earlier change.
            self.copy.confirm(index, asked);
        }
        Ok(known)
    }

    async fn remove(
        &self,
        deadline: Moment,
        key: &str,
        condition: &str,
    ) -> Result<IndexedReply, Failure> {
        let target = format!("{}{condition}", path(key));
        self.pool
            .call(deadline, RequestKind::Once, Method::DELETE, &target, None)
            .await
    }

    /// Reads the current value and index of one key.
    async fn get(&self, deadline: Moment, key: &str) -> Result<Option<(String, u64)>, Failure> {
        let target = format!("{}?quorum=true", path(key));
        let (reply, _) = self.pool.get(deadline, &target).await?;
        Ok(match reply {
            Reply::Yes(document) => node(&document),
            Reply::Absent | Reply::Conflict | Reply::Cleared => None,
        })
    }

    async fn read_back(&self, deadline: Moment, key: &str) -> Option<Option<(String, u64)>> {
        read_in_time(deadline, self.get(deadline, key)).await
    }

    /// Records this node's own write in the copy.
    fn note(&self, relative: &str, value: &str, index: u64) {
        let stored = Stored {
            value: value.to_owned(),
            revision: index,
            session: None,
        };
        self.copy.wrote(relative, Some(stored), index);
    }

    /// Records this node's own deletion in the copy, with the index from the answer `document`.
    fn forget(&self, relative: &str, document: &Value) {
        if let Some((_, index)) = node(document) {
            self.copy.wrote(relative, None, index);
        }
    }

    /// Writes `name` into the leader key with a time to live, if `condition` holds. Returns the index of the write.
    async fn write_leader(
        &self,
        name: &MemberName,
        condition: Option<(&str, String)>,
    ) -> Write<u64> {
        let deadline = self.pool.timings.deadline();
        let key = self.keys.leader();
        let before = match (&condition, self.copy.index()) {
            // Only for a creation can reading back distinguish this node's write from an older key with the same member name.
            (Some((name, _)), index) if *name == "prevExist" => Some(index),
            _ => None,
        };
        let mut fields = vec![("value", name.to_string()), ("ttl", self.ttl())];
        fields.extend(condition);
        match self.write(deadline, RequestKind::Once, &key, &fields).await {
            Ok((Reply::Yes(document), index)) => {
                let index = node(&document).map_or(index, |(_, index)| index);
                self.note(keys::LEADER, name.as_str(), index);
                Write::Done(index)
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => {
                match (before, self.read_back(deadline, &key).await) {
                    (Some(before), Some(Some((value, index))))
                        if value == name.as_str() && index > before =>
                    {
                        Write::Done(index)
                    }
                    _ => Write::Unknown(error),
                }
            }
            Err(failure) => failed(failure),
        }
    }

    /// Asks etcd what happened to the leader key next after index `since`.
    async fn next_change(&self, since: u64) -> Result<LeaderKeyEvent, Failure> {
        let target = format!(
            "{}?wait=true&waitIndex={}",
            path(&self.keys.leader()),
            since + 1
        );
        // etcd reports a past event at once, unless the server is slow or lags.
        let next = self
            .pool
            .wait(clock::now() + MIN_STEP_TIMEOUT, &target)
            .await?;
        Ok(match next.map(|(reply, _)| reply) {
            Some(Reply::Yes(event)) => match (event["action"].as_str(), node(&event)) {
                (Some("expire"), _) => LeaderKeyEvent::Expired,
                (Some("delete" | "compareAndDelete"), _) => LeaderKeyEvent::Deleted,
                (_, Some((name, index))) => LeaderKeyEvent::Written { name, index },
                (_, None) => LeaderKeyEvent::Unreported,
            },
            // etcd keeps a limited history, and later writes have pushed the event out of it.
            Some(Reply::Cleared) => LeaderKeyEvent::Expired,
            Some(Reply::Absent | Reply::Conflict) | None => LeaderKeyEvent::Unreported,
        })
    }

    /// Waits until the previous holder can no longer believe that it leads, in case a server's clock expired its key early. Returns a refusal if that
    /// wait is too long for one call.
    async fn await_previous_lease(&self) -> Result<(), Write<Lease>> {
        while let Some((index, left)) = self.tenure.remaining_lease(false, clock::now()) {
            match self.next_change(index).await {
                // The key was renewed once more before it ended, at an unknown time.
                Ok(LeaderKeyEvent::Written { index, .. }) => {
                    let ttl = self.pool.timings.get().ttl;
                    self.tenure.found(Some(index), clock::now(), ttl);
                }
                Ok(LeaderKeyEvent::Deleted) => return Ok(()),
                // If nothing has happened, the key still exists and cannot be acquired either.
                Ok(LeaderKeyEvent::Expired | LeaderKeyEvent::Unreported)
                    if left > MIN_STEP_TIMEOUT =>
                {
                    let copy = Arc::clone(&self.copy);
                    tokio::spawn(async move {
                        tokio::time::sleep(left).await;
                        copy.announce();
                    });
                    return Err(Write::Refused(Refusal::Precondition));
                }
                Ok(LeaderKeyEvent::Expired | LeaderKeyEvent::Unreported) => {
                    tokio::time::sleep(left).await;
                    return Ok(());
                }
                Err(failure) => return Err(failed(failure)),
            }
        }
        Ok(())
    }

    /// Recreates this member's leader key if it expired early by this node's clock. No other member takes the key before the lease should end. `now`
    /// is the store's current index.
    async fn recreate_expired_key(&self, me: &str, now: u64) -> Write {
        let mut since = match self.tenure.remaining_lease(true, clock::now()) {
            // If the store's index is lower, the store has been reset and has no history of the key.
            Some((since, _)) if since <= now => since,
            _ => return Write::Refused(Refusal::Precondition),
        };
        loop {
            match self.next_change(since).await {
                // A renewal whose answer was lost.
                Ok(LeaderKeyEvent::Written { name, index }) if name == me => since = index,
                Ok(LeaderKeyEvent::Expired) => {
                    let condition = ("prevExist", "false".to_owned());
                    return self.write_leader_key(Some(condition)).await.map(|_| ());
                }
                Ok(LeaderKeyEvent::Deleted | LeaderKeyEvent::Written { .. }) => {
                    return Write::Refused(Refusal::Precondition);
                }
                Ok(LeaderKeyEvent::Unreported) => {
                    let why = "cannot determine how the leader key was removed";
                    return Write::Unknown(pool::error("", why));
                }
                Err(failure) => return failed(failure),
            }
        }
    }

    async fn write_leader_key(&self, condition: Option<(&str, String)>) -> Write<Lease> {
        let Some(me) = &self.name else {
            return nameless();
        };
        let until = clock::now() + self.pool.timings.get().ttl;
        self.write_leader(me, condition).await.map(|index| {
            self.tenure.hold(index, until);
            lease(index)
        })
    }
}

#[async_trait]
impl Dcs for Etcd {
    fn store(&self) -> &'static str {
        "etcd"
    }

    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError> {
        let settled = copy::max_cache_age(self.pool.timings.get().ttl);
        if freshness == Freshness::Recent
            && let Some(cluster) = self.copy.recent(settled)
        {
            return Ok(cluster);
        }
        let deadline = self.pool.timings.deadline();
        let read = read_all(&self.pool, &self.copy, &self.tenure, &self.keys, deadline);
        read.await.map_err(into_error)
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        let listed = list(
            &self.pool,
            &self.keys.of_all_groups(),
            self.pool.timings.deadline(),
        )
        .await;
        listed
            .map(|(contents, _)| copy::assemble_groups(&contents))
            .map_err(into_error)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watching.begin();
        self.copy.changes()
    }

    async fn acquire(&self) -> Write<Lease> {
        if let Err(not_now) = self.await_previous_lease().await {
            return not_now;
        }
        self.write_leader_key(Some(("prevExist", "false".to_owned())))
            .await
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        if self.name.as_ref() != Some(&leader.name) {
            return Write::Refused(Refusal::Precondition);
        }
        self.take_over(leader).await
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        self.write_leader_key(Some(("prevIndex", from.revision.0.to_string())))
            .await
    }

    async fn take(&self) -> Write<Lease> {
        self.write_leader_key(None).await
    }

    async fn renew(&self, _lease: &Lease) -> Write {
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let deadline = self.pool.timings.deadline();
        let key = self.keys.leader();
        let fields = [
            ("value", me.to_owned()),
            ("ttl", self.ttl()),
            ("prevValue", me.to_owned()),
        ];
        let until = clock::now() + self.pool.timings.get().ttl;
        // Repeating a renewal is harmless: it only renews later, and the lease counts from the start of the call.
        match self
            .write(deadline, RequestKind::Repeatable, &key, &fields)
            .await
        {
            Ok((Reply::Yes(document), _)) => {
                if let Some((_, index)) = node(&document) {
                    self.note(keys::LEADER, me, index);
                    self.tenure.hold(index, until);
                }
                Write::Done(())
            }
            Ok((Reply::Absent, index)) => self.recreate_expired_key(me, index).await,
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(failure) => failed(failure),
        }
    }

    async fn release(&self, _lease: Lease) -> Write {
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let deadline = self.pool.timings.deadline();
        let key = self.keys.leader();
        let condition = format!("?prevValue={}", percent::path_encoded(me));
        match self.remove(deadline, &key, &condition).await {
            Ok((Reply::Yes(document), _)) => {
                self.forget(keys::LEADER, &document);
                Write::Done(())
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(None) => Write::Done(()),
                Some(Some((value, _))) if value != me => Write::Done(()),
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    /// The v2 API has no session to bind the key to, so this only requires that the candidate's member key has not expired.
    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>) {
        let deadline = self.pool.timings.deadline();
        let refused = Write::Refused(Refusal::Precondition);
        let Some(me) = &self.name else {
            return (refused, Some(lease));
        };
        if candidate.session.is_some() {
            return (refused, Some(lease));
        }
        match self.get(deadline, &self.keys.member(&candidate.name)).await {
            Ok(Some(_)) => {}
            Ok(None) => return (refused, Some(lease)),
            Err(failure) => return (failed(failure), Some(lease)),
        }
        let condition = ("prevValue", me.to_string());
        match self.write_leader(&candidate.name, Some(condition)).await {
            Write::Done(_) => (Write::Done(()), None),
            Write::Refused(Refusal::Precondition) => (refused, None),
            // The key is still this member's.
            Write::Refused(rejected) => (Write::Refused(rejected), Some(lease)),
            Write::Unknown(error) => match self.read_back(deadline, &self.keys.leader()).await {
                Some(Some((value, _))) if value == candidate.name.as_str() => {
                    (Write::Done(()), None)
                }
                _ => (Write::Unknown(error), Some(lease)),
            },
        }
    }

    async fn put_member(&self, value: &str) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        // Write even if nothing has changed, because only writes keep the key alive.
        let fields = [("value", value.to_owned()), ("ttl", self.ttl())];
        let deadline = self.pool.timings.deadline();
        match self
            .write(
                deadline,
                RequestKind::Repeatable,
                &self.keys.member(me),
                &fields,
            )
            .await
        {
            Ok((Reply::Yes(document), _)) => {
                if let Some((_, index)) = node(&document) {
                    self.note(&format!("{}{me}", keys::MEMBERS), value, index);
                }
                Write::Done(())
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(failure) => failed(failure),
        }
    }

    async fn delete_member(&self) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        match self
            .remove(self.pool.timings.deadline(), &self.keys.member(me), "")
            .await
        {
            Ok((Reply::Yes(document), _)) => {
                self.forget(&format!("{}{me}", keys::MEMBERS), &document);
                Write::Done(())
            }
            Ok(_) => Write::Done(()),
            Err(failure) => failed(failure),
        }
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        let deadline = self.pool.timings.deadline();
        let key = self.keys.document(document);
        let mut fields = vec![("value", value.to_owned())];
        match expect {
            Expect::Anything => {}
            Expect::Absent => fields.push(("prevExist", "false".to_owned())),
            Expect::At(revision) => fields.push(("prevIndex", revision.0.to_string())),
        }
        match self.write(deadline, RequestKind::Once, &key, &fields).await {
            Ok((Reply::Yes(answer), index)) => {
                let index = node(&answer).map_or(index, |(_, index)| index);
                self.note(document.key(), value, index);
                Write::Done(Revision(index))
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some((found, index))) if found == value && may_be_ours(index, expect) => {
                    self.note(document.key(), value, index);
                    Write::Done(Revision(index))
                }
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn delete(&self, document: Document, expect: Expect) -> Write {
        let deadline = self.pool.timings.deadline();
        let key = self.keys.document(document);
        let condition = match expect {
            Expect::At(revision) => format!("?prevIndex={}", revision.0),
            Expect::Anything | Expect::Absent => String::new(),
        };
        match self.remove(deadline, &key, &condition).await {
            Ok((Reply::Yes(answer), _)) => {
                self.forget(document.key(), &answer);
                Write::Done(())
            }
            Ok((Reply::Absent, _)) if !matches!(expect, Expect::At(_)) => Write::Done(()),
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(None) => Write::Done(()),
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn delete_cluster(&self) -> Write {
        let target = format!("{}?recursive=true", path(folder(&self.keys)));
        let deadline = self.pool.timings.deadline();
        let deleted = self
            .pool
            .call(
                deadline,
                RequestKind::Repeatable,
                Method::DELETE,
                &target,
                None,
            )
            .await;
        match deleted {
            Ok((_, index)) => {
                self.copy.require(index);
                Write::Done(())
            }
            Err(failure) => failed(failure),
        }
    }

    fn set_timings(&self, ttl: Duration, retry_timeout: Duration) {
        self.pool.timings.set(ttl, retry_timeout);
    }
}

impl super::Backend for Etcd {
    /// The next request carries the new credentials.
    fn reconfigure(&self, section: &DcsSection) {
        if let DcsSection::Etcd(section) = section {
            self.pool.set_credentials(section.credentials());
        }
    }
}
