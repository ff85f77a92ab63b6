//! The store for etcd's native v3 API. Patroni nodes, which use the JSON gateway, see the same keys, values, leases and revisions (spec/dcs.md §5.3).
//!
//! Each node has one lease, which carries its member key and the leader key. The lease is renewed only in [`Dcs::renew`], in [`Dcs::put_member`], and
//! when the leader key is created or adopted. The background task only watches.
//!
//! An idle node sends as little as safety allows, because one etcd serves many clusters. A leader renews its lease and asks for the newest revision
//! in every turn, and the other members in every other turn ([`copy::max_cache_age`]). The values arrive through the watch.
//!
//! An unanswered write is not repeated. The key is read back once if there is time, and otherwise the outcome is unknown.

mod pool;
mod transport;
mod watcher;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, Error, KeyValue, PutOptions, Txn, TxnOp,
    TxnOpResponse, TxnResponse,
};
use howdah_config::DcsSection;
use howdah_core::cluster::{Cluster, Leader, Member, wire};
use howdah_core::types::{MemberName, Moment, Revision};
use howdah_member::dcs::keys::{self, Keys};
use howdah_member::dcs::{
    Dcs, DcsError, Document, Expect, Freshness, Identity, Lease, LeaseToken, Refusal, Write,
};
use howdah_support::clock;
use tokio::sync::watch;

use self::pool::{Answer, Failure, HistoryPosition, Pool, RequestKind};
use self::watcher::{count, model_revision, revision};
use super::calls::{may_be_ours, nameless, read_in_time};
use super::copy::{self, KeyCache, Stored};
use super::limit::SizeLimit;
use super::watching::WatchTask;

/// Opens the store without sending anything, so an unreachable store is noticed only at the first call. Needs a running tokio runtime.
///
/// # Errors
/// Fails if the settings can never work: no host, an invalid address, or an unreadable certificate.
pub fn connect(identity: &Identity, settings: &howdah_config::Etcd) -> anyhow::Result<Arc<Etcd3>> {
    let pool = Arc::new(Pool::new(identity, settings)?);
    let keys = Keys::of(identity);
    let copy = Arc::new(KeyCache::new(identity.name.clone()));
    let work = watcher::run(Arc::clone(&pool), Arc::clone(&copy), keys.clone());
    let watching = WatchTask::new(identity.name.is_some(), work);
    Ok(Arc::new(Etcd3 {
        keys,
        name: identity.name.clone(),
        pool,
        copy,
        session: tokio::sync::Mutex::new(Session::default()),
        watching,
    }))
}

/// One node's connection to etcd.
pub struct Etcd3 {
    keys: Keys,
    name: Option<MemberName>,
    pool: Arc<Pool>,
    copy: Arc<KeyCache>,
    session: tokio::sync::Mutex<Session>,
    watching: WatchTask,
}

/// What this node knows of its own etcd lease.
#[derive(Debug, Default)]
struct Session {
    /// The lease, and the ttl it was granted with.
    lease: Option<(i64, Duration)>,
    /// The lease before a change of ttl: keys found on it are still this node's.
    previous: Option<i64>,
    /// When the last successful renewal was sent.
    renewed: Option<Moment>,
}

impl Session {
    fn owns(&self, lease: i64, token: &LeaseToken) -> bool {
        lease != 0
            && (self.lease.is_some_and(|(mine, _)| mine == lease)
                || self.previous == Some(lease)
                || lease_id(token.session.as_deref()) == Some(lease))
    }
}

fn lease_id(session: Option<&str>) -> Option<i64> {
    session?.parse().ok().filter(|id| *id != 0)
}

/// The result of a lease renewal, and of a read of the leader key and the newest revision that was sent with it to the same etcd node.
struct Renewal {
    read: TxnResponse,
    /// Whether the lease was renewed. `false` means that it does not exist.
    kept: bool,
}

impl Answer for Renewal {
    fn stamp(&self) -> Option<HistoryPosition> {
        self.read.stamp()
    }
}

/// Renews a lease once. Returns `false` if the lease does not exist.
async fn keep_alive(client: &Client, lease: i64) -> Result<bool, Error> {
    // The keep-alive stream is dropped after this one renewal, so every renewal needs a new call.
    match client.lease_client().keep_alive(lease).await {
        Ok(_) => Ok(true),
        Err(error) if pool::message(&error).contains("lease not found") => Ok(false),
        Err(error) => Err(error),
    }
}

const SIZE_LIMIT: SizeLimit = SizeLimit {
    bytes: 1_572_864,
    store: "etcd",
    setting: "--max-request-bytes of its servers",
};

/// The outcome of a write that ended in `failure`, when nothing can be learned by reading back.
fn failed<T>(failure: Failure) -> Write<T> {
    match failure {
        Failure::Unreachable(error) | Failure::Ambiguous(error) => Write::Unknown(error),
        Failure::LeaseGone => Write::Refused(Refusal::Precondition),
        Failure::Forbidden(detail) | Failure::Rejected(detail) => {
            Write::Refused(Refusal::Rejected(detail))
        }
    }
}

impl Etcd3 {
    /// How many nodes of the etcd cluster requests can go to.
    #[must_use]
    pub fn known_nodes(&self) -> usize {
        self.pool.known_nodes()
    }

    /// How long a confirmed copy and a renewed lease need no refresh. If the next turn after that fails, there is time for more turns before the
    /// lease ends.
    fn settled(&self) -> Duration {
        copy::max_cache_age(self.pool.timings.get().ttl)
    }

    async fn txn(
        &self,
        deadline: Moment,
        kind: RequestKind,
        txn: &Txn,
    ) -> Result<TxnResponse, Failure> {
        let asked = clock::now();
        let answer = self
            .pool
            .call(deadline, kind, |client| {
                let txn = txn.clone();
                async move { client.kv_client().txn(txn).await }
            })
            .await?;
        let index = count(header_revision(&answer));
        self.copy.confirm(index, asked);
        if !answer.succeeded() {
            // The comparison failed, so the copy may lack the change that caused that.
            self.copy.require(index);
        }
        Ok(answer)
    }

    /// Records this node's own write in the copy, or its deletion if `value` is `None`.
    fn wrote(&self, key: &str, value: Option<&str>, lease: i64, revision: i64) {
        let stored = value.map(|value| Stored {
            value: value.to_owned(),
            revision: count(revision),
            session: watcher::session(lease),
        });
        if let Some(relative) = self.keys.relative(key) {
            self.copy.wrote(relative, stored, count(revision));
        }
    }

    /// Reads one key with a linearizable read, which must finish by `deadline`.
    async fn get(&self, deadline: Moment, key: &str) -> Result<Option<KeyValue>, Failure> {
        let answer = self
            .pool
            .call(deadline, RequestKind::Read, |client| async move {
                client.kv_client().get(key, None).await
            })
            .await?;
        Ok(answer.kvs().first().cloned())
    }

    /// Reads a key back after a write that was not answered; `None` when there is no time or no answer.
    async fn read_back(&self, deadline: Moment, key: &str) -> Option<Option<KeyValue>> {
        read_in_time(deadline, self.get(deadline, key)).await
    }

    /// Reads the leader key and renews `lease`, if given. Also confirms the copy if it is up to date. Otherwise the next load refreshes the copy.
    ///
    /// Before etcd 3.4.31 and 3.5.13, a node that does not know that it has lost etcd's leadership renews leases that have expired elsewhere. So the
    /// renewal is sent together with a read to the same node. A node answers the read only if it still knew etcd's leader after both were sent, and
    /// any later etcd leader restarts every lease. Sent concurrently, the two take no longer than one, which matters on a slow network.
    async fn read_and_renew(
        &self,
        deadline: Moment,
        lease: Option<i64>,
    ) -> Result<Renewal, Failure> {
        let begun = self.copy.mark();
        let leader = TxnOp::get(self.keys.leader(), None);
        let newest = TxnOp::get(self.keys.prefix(), Some(watcher::newest()));
        let reading = Txn::new().and_then([leader, newest]);
        let renewal = self
            .pool
            .call(deadline, RequestKind::Read, |client| {
                let reading = reading.clone();
                async move {
                    let mut reader = client.kv_client();
                    let renewal = async {
                        match lease {
                            Some(lease) => keep_alive(&client, lease).await,
                            None => Ok(false),
                        }
                    };
                    let (read, kept) = tokio::try_join!(reader.txn(reading), renewal)?;
                    Ok(Renewal { read, kept })
                }
            })
            .await?;
        if let [_, TxnOpResponse::Get(found)] = &renewal.read.op_responses()[..] {
            let index = header_revision(&renewal.read);
            let found = watcher::summary(found.kvs(), found.count(), index);
            self.copy.compare(found, begun);
        }
        Ok(renewal)
    }

    async fn grant(&self, deadline: Moment, session: &mut Session) -> Result<i64, Failure> {
        let ttl = self.pool.timings.get().ttl;
        let seconds = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX).max(1);
        let sent = clock::now();
        // If the request is repeated, the unused lease expires by itself.
        let answer = self
            .pool
            .call(deadline, RequestKind::Repeatable, |client| async move {
                client.lease_client().grant(seconds, None).await
            })
            .await?;
        if let Some((before, _)) = session.lease {
            session.previous = Some(before);
        }
        session.lease = Some((answer.id(), ttl));
        session.renewed = Some(sent);
        Ok(answer.id())
    }

    /// Returns the node's lease if it was granted with the current `ttl`.
    fn present(&self, session: &Session) -> Option<i64> {
        let ttl = self.pool.timings.get().ttl;
        let lease = session.lease.filter(|(_, granted)| *granted == ttl);
        lease.map(|(lease, _)| lease)
    }

    /// Renews the node's lease in the way that is safe for leading, and returns it. Grants a new one if there is none, it is gone, or `ttl` has
    /// changed.
    async fn renewed(&self, deadline: Moment, session: &mut Session) -> Result<i64, Failure> {
        let sent = clock::now();
        if let Some(lease) = self.present(session)
            && self.read_and_renew(deadline, Some(lease)).await?.kept
        {
            session.renewed = Some(sent);
            return Ok(lease);
        }
        self.grant(deadline, session).await
    }

    /// Returns the node's lease, renewing it only if that is due. This is good enough for the member key, which is written again if it is gone.
    async fn kept(&self, deadline: Moment, session: &mut Session) -> Result<i64, Failure> {
        let sent = clock::now();
        let holds = |at: Moment| sent.since(at) < self.settled();
        if let Some(lease) = self.present(session) {
            if session.renewed.is_some_and(holds) {
                return Ok(lease);
            }
            let kept = self
                .pool
                .call(deadline, RequestKind::Repeatable, |client| async move {
                    keep_alive(&client, lease).await
                });
            if kept.await? {
                session.renewed = Some(sent);
                return Ok(lease);
            }
        }
        self.grant(deadline, session).await
    }

    fn lease(&self, session: i64, revision: i64) -> Lease {
        Lease {
            token: LeaseToken {
                session: Some(session.to_string()),
                revision: Some(model_revision(revision)),
            },
        }
    }

    /// Writes this member's name into the leader key, on its lease, if `compares` hold.
    async fn write_leader(&self, compares: Vec<Compare>) -> Write<Lease> {
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let deadline = self.pool.timings.deadline();
        let mut session = self.session.lock().await;
        let key = self.keys.leader();
        let mut lease = match self.renewed(deadline, &mut session).await {
            Ok(lease) => lease,
            // Only a lease was requested, so the leader key is unchanged.
            Err(failure) => return failed(failure),
        };
        for last_try in [false, true] {
            let txn = Txn::new()
                .when(compares.clone())
                .and_then([put_op(&key, me, lease)])
                .or_else([TxnOp::get(key.as_str(), None)]);
            match self.txn(deadline, RequestKind::Once, &txn).await {
                Ok(answer) if answer.succeeded() => {
                    let revision = header_revision(&answer);
                    self.wrote(&key, Some(me), lease, revision);
                    return Write::Done(self.lease(lease, revision));
                }
                Ok(answer) => return self.lease_if_already_held(me, lease, got(&answer).as_ref()),
                Err(Failure::LeaseGone) if !last_try => {
                    // The lease has expired since it was renewed.
                    session.lease = None;
                    lease = match self.grant(deadline, &mut session).await {
                        Ok(lease) => lease,
                        Err(failure) => return failed(failure),
                    };
                }
                Err(Failure::Ambiguous(error)) => {
                    // A key that is absent or another member's proves nothing yet, because the request may still be in flight.
                    return match self.read_back(deadline, &key).await {
                        Some(Some(kv)) if is(&kv, me, lease) => {
                            Write::Done(self.lease(lease, kv.mod_revision()))
                        }
                        _ => Write::Unknown(error),
                    };
                }
                Err(failure) => return failed(failure),
            }
        }
        Write::Refused(Refusal::Precondition)
    }

    /// Returns the lease if `found` already holds this member's name on its lease. Such a key is not a lost race: it comes from this node's own
    /// request whose answer was lost.
    fn lease_if_already_held(
        &self,
        me: &str,
        lease: i64,
        found: Option<&KeyValue>,
    ) -> Write<Lease> {
        match found {
            Some(kv) if is(kv, me, lease) => Write::Done(self.lease(lease, kv.mod_revision())),
            _ => Write::Refused(Refusal::Precondition),
        }
    }

    /// Reads the leader key, and returns it if it holds this member's name on one of this node's leases or on that of `token`.
    async fn owned(
        &self,
        deadline: Moment,
        token: &LeaseToken,
    ) -> Result<Option<KeyValue>, Failure> {
        let Some(me) = &self.name else {
            return Ok(None);
        };
        let session = self.session.lock().await;
        let found = self.get(deadline, &self.keys.leader()).await?;
        Ok(found
            .filter(|kv| kv.value() == me.as_str().as_bytes() && session.owns(kv.lease(), token)))
    }

    /// See [`Dcs::put`].
    async fn put_document(
        &self,
        document: Document,
        value: &str,
        expect: Expect,
    ) -> Write<Revision> {
        let deadline = self.pool.timings.deadline();
        let key = self.keys.document(document);
        let txn = Txn::new()
            .when(conditions(&key, expect))
            .and_then([TxnOp::put(key.as_str(), value, None)]);
        match self.txn(deadline, RequestKind::Once, &txn).await {
            Ok(answer) if answer.succeeded() => {
                let revision = header_revision(&answer);
                self.wrote(&key, Some(value), 0, revision);
                Write::Done(model_revision(revision))
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(kv))
                    if kv.value() == value.as_bytes()
                        && may_be_ours(count(kv.mod_revision()), expect) =>
                {
                    self.copy.require(count(kv.mod_revision()));
                    Write::Done(model_revision(kv.mod_revision()))
                }
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }
}

fn put_op(key: &str, value: &str, lease: i64) -> TxnOp {
    TxnOp::put(key, value, Some(PutOptions::new().with_lease(lease)))
}

fn is(kv: &KeyValue, value: &str, lease: i64) -> bool {
    kv.value() == value.as_bytes() && kv.lease() == lease
}

fn header_revision(answer: &TxnResponse) -> i64 {
    answer.header().map_or(0, |header| header.revision())
}

/// The key that the "else" branch of a transaction has read.
fn got(answer: &TxnResponse) -> Option<KeyValue> {
    answer
        .op_responses()
        .into_iter()
        .find_map(|response| match response {
            TxnOpResponse::Get(get) => get.kvs().first().cloned(),
            _ => None,
        })
}

/// The conditions that a key still has this value and revision.
fn unchanged(key: &str, value: impl Into<Vec<u8>>, revision: i64) -> Vec<Compare> {
    vec![
        Compare::value(key, CompareOp::Equal, value),
        Compare::mod_revision(key, CompareOp::Equal, revision),
    ]
}

fn conditions(key: &str, expect: Expect) -> Vec<Compare> {
    match expect {
        Expect::Anything => Vec::new(),
        Expect::Absent => vec![Compare::create_revision(key, CompareOp::Equal, 0)],
        Expect::At(at) => vec![Compare::mod_revision(key, CompareOp::Equal, revision(at.0))],
    }
}

#[async_trait]
impl Dcs for Etcd3 {
    fn store(&self) -> &'static str {
        "etcd3"
    }

    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError> {
        if freshness == Freshness::Recent
            && let Some(cluster) = self.copy.recent(self.settled())
        {
            return Ok(cluster);
        }
        let deadline = self.pool.timings.deadline();
        let loading = watcher::refresh(&self.pool, &self.copy, &self.keys, deadline);
        loading.await.map_err(Failure::into_error)
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        let groups = self.keys.of_all_groups();
        let found = watcher::read(&self.pool, self.pool.timings.deadline(), &groups).await;
        let (contents, _) = found.map_err(Failure::into_error)?;
        Ok(copy::assemble_groups(&contents))
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watching.begin();
        self.copy.changes()
    }

    async fn acquire(&self) -> Write<Lease> {
        let key = self.keys.leader();
        self.write_leader(conditions(&key, Expect::Absent)).await
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        if self.name.as_ref() != Some(&leader.name) {
            return Write::Refused(Refusal::Precondition);
        }
        self.take_over(leader).await
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        let key = self.keys.leader();
        let compares = unchanged(&key, from.name.as_str(), revision(from.revision.0));
        self.write_leader(compares).await
    }

    async fn take(&self) -> Write<Lease> {
        self.write_leader(Vec::new()).await
    }

    async fn renew(&self, lease: &Lease) -> Write {
        let deadline = self.pool.timings.deadline();
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let mut session = self.session.lock().await;
        let key = self.keys.leader();
        let sent = clock::now();
        let current = self.present(&session);
        let renewal = match self.read_and_renew(deadline, current).await {
            Ok(renewal) => renewal,
            Err(failure) => return failed(failure),
        };
        if renewal.kept {
            session.renewed = Some(sent);
        }
        let found = match renewal.read.op_responses().first() {
            Some(TxnOpResponse::Get(leader)) => leader.kvs().first().cloned(),
            _ => None,
        };
        // Refuse if the key is gone, holds another name, or holds the same name on a lease that was never this node's.
        let Some(held) = found
            .filter(|kv| kv.value() == me.as_bytes() && session.owns(kv.lease(), &lease.token))
        else {
            return Write::Refused(Refusal::Precondition);
        };
        // If the key is on another of this node's leases, move it to the current one.
        let lease = match current.filter(|_| renewal.kept) {
            Some(lease) if held.lease() == lease => return Write::Done(()),
            Some(lease) => lease,
            None if current == Some(held.lease()) => {
                // The lease is gone, and etcd deletes the key with it.
                session.lease = None;
                return Write::Refused(Refusal::Precondition);
            }
            None => match self.grant(deadline, &mut session).await {
                Ok(lease) => lease,
                Err(failure) => return failed(failure),
            },
        };
        let txn = Txn::new()
            .when(unchanged(&key, me, held.mod_revision()))
            .and_then([put_op(&key, me, lease)]);
        match self.txn(deadline, RequestKind::Once, &txn).await {
            Ok(answer) if answer.succeeded() => {
                self.wrote(&key, Some(me), lease, header_revision(&answer));
                Write::Done(())
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(kv)) if is(&kv, me, lease) => Write::Done(()),
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn release(&self, lease: Lease) -> Write {
        let deadline = self.pool.timings.deadline();
        let held = match self.owned(deadline, &lease.token).await {
            Ok(Some(kv)) => kv,
            Ok(None) => return Write::Refused(Refusal::Precondition),
            Err(failure) => return failed(failure),
        };
        let key = self.keys.leader();
        let txn = Txn::new()
            .when(unchanged(&key, held.value(), held.mod_revision()))
            .and_then([TxnOp::delete(key.as_str(), None)]);
        match self.txn(deadline, RequestKind::Once, &txn).await {
            Ok(answer) if answer.succeeded() => {
                self.wrote(&key, None, 0, header_revision(&answer));
                Write::Done(())
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(kv)) if kv.mod_revision() == held.mod_revision() => Write::Unknown(error),
                Some(_) => Write::Done(()),
                None => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>) {
        let Some(session) = lease_id(candidate.session.as_deref()) else {
            return (Write::Refused(Refusal::Precondition), Some(lease));
        };
        let deadline = self.pool.timings.deadline();
        let held = match self.owned(deadline, &lease.token).await {
            Ok(Some(kv)) => kv,
            Ok(None) => return (Write::Refused(Refusal::Precondition), None),
            Err(failure) => return (failed(failure), Some(lease)),
        };
        let key = self.keys.leader();
        let txn = Txn::new()
            .when(unchanged(&key, held.value(), held.mod_revision()))
            .and_then([put_op(&key, candidate.name.as_str(), session)]);
        match self.txn(deadline, RequestKind::Once, &txn).await {
            Ok(answer) if answer.succeeded() => {
                let candidate = Some(candidate.name.as_str());
                self.wrote(&key, candidate, session, header_revision(&answer));
                (Write::Done(()), None)
            }
            Ok(_) => (Write::Refused(Refusal::Precondition), None),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(kv)) if is(&kv, candidate.name.as_str(), session) => {
                    (Write::Done(()), None)
                }
                _ => (Write::Unknown(error), Some(lease)),
            },
            // The candidate's lease is gone, or the request was rejected or not delivered. Nothing has changed.
            Err(failure) => (failed(failure), Some(lease)),
        }
    }

    async fn put_member(&self, value: &str) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let deadline = self.pool.timings.deadline();
        let key = self.keys.member(me);
        let relative = format!("{}{me}", keys::MEMBERS);
        let mut session = self.session.lock().await;
        let mut lease = match self.kept(deadline, &mut session).await {
            Ok(lease) => lease,
            Err(failure) => return failed(failure),
        };
        // Accept a slightly older copy than the one that the turn started with.
        let known = self.copy.recent_key(&relative, self.settled() * 2);
        if known.is_some_and(|known| {
            known.session == watcher::session(lease) && wire::same_text(&known.value, value)
        }) {
            return Write::Done(());
        }
        for last_try in [false, true] {
            let txn = Txn::new().and_then([put_op(&key, value, lease)]);
            match self.txn(deadline, RequestKind::Once, &txn).await {
                Ok(answer) => {
                    self.wrote(&key, Some(value), lease, header_revision(&answer));
                    return Write::Done(());
                }
                Err(Failure::LeaseGone) if !last_try => {
                    session.lease = None;
                    lease = match self.grant(deadline, &mut session).await {
                        Ok(lease) => lease,
                        Err(failure) => return failed(failure),
                    };
                }
                Err(failure) => return failed(failure),
            }
        }
        Write::Refused(Refusal::Precondition)
    }

    async fn delete_member(&self) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let key = self.keys.member(me);
        let txn = Txn::new().and_then([TxnOp::delete(key.as_str(), None)]);
        // Repeating the deletion is harmless, because only this node writes the key and it waits for this call.
        match self
            .txn(self.pool.timings.deadline(), RequestKind::Repeatable, &txn)
            .await
        {
            Ok(answer) => {
                self.wrote(&key, None, 0, header_revision(&answer));
                Write::Done(())
            }
            Err(failure) => failed(failure),
        }
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        let written = self.put_document(document, value, expect).await;
        SIZE_LIMIT.explain(document.key(), value, written)
    }

    async fn delete(&self, document: Document, expect: Expect) -> Write {
        let deadline = self.pool.timings.deadline();
        let key = self.keys.document(document);
        let txn = Txn::new()
            .when(conditions(&key, expect))
            .and_then([TxnOp::delete(key.as_str(), None)]);
        match self.txn(deadline, RequestKind::Once, &txn).await {
            Ok(answer) if answer.succeeded() => {
                self.wrote(&key, None, 0, header_revision(&answer));
                Write::Done(())
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(None) => Write::Done(()),
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn delete_cluster(&self) -> Write {
        let prefix = self.keys.prefix();
        let deleted = self
            .pool
            .call(
                self.pool.timings.deadline(),
                RequestKind::Repeatable,
                |client| async move {
                    let options = DeleteOptions::new().with_prefix();
                    client.kv_client().delete(prefix, Some(options)).await
                },
            )
            .await;
        match deleted {
            Ok(answer) => {
                let revision = answer.header().map_or(0, |header| header.revision());
                self.copy.require(count(revision));
                Write::Done(())
            }
            Err(failure) => failed(failure),
        }
    }

    fn set_timings(&self, ttl: Duration, retry_timeout: Duration) {
        self.pool.timings.set(ttl, retry_timeout);
    }
}

impl super::Backend for Etcd3 {
    /// The next request logs in with the new credentials.
    fn reconfigure(&self, section: &DcsSection) {
        if let DcsSection::Etcd3(section) = section {
            self.pool.set_credentials(section.credentials());
        }
    }
}
