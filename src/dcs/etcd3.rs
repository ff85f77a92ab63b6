//! etcd through its native v3 API. Python nodes that use the JSON gateway see the same keys, values, leases and revisions
//! (spec/dcs.md §5.3).
//!
//! One lease per node carries its member key and the leader key. It is renewed in [`Dcs::renew`] and [`Dcs::put_member`] and
//! when the leader key is created or adopted, nowhere else: the background task only watches.
//!
//! An idle node sends as little as safety allows, because one etcd serves many clusters: a leader renews its lease and asks what is newest
//! in each turn, everybody else in every other one ([`copy::settled`]). Values come with the watch.
//!
//! A write that was not answered is not repeated; what it wrote is read back once if there is time, and is unknown otherwise.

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
use tokio::sync::watch;

use self::pool::{Answer, Failure, Kind, Pool, Stamp};
use self::watcher::{count, model_revision, revision};
use super::copy::{self, Copy, Stored};
use super::keys::{self, Keys};
use super::limit::Limit;
use super::watching::Watching;
use super::{
    Dcs, DcsError, Document, Expect, Freshness, Identity, Lease, LeaseToken, Refusal, Timings,
    Write,
};
use crate::clock;
use crate::cluster::{Cluster, Leader, Member, wire};
use crate::config::DcsSection;
use crate::types::{MemberName, Moment, Revision};

pub use super::etcd_hosts::settings::Settings;

/// Opens the store. Nothing is sent yet: an unreachable store shows with the first call. Needs a running tokio runtime.
///
/// # Errors
/// Settings that can never work: no host, a host that is no address, an unreadable certificate.
pub fn connect(identity: &Identity, settings: &Settings) -> anyhow::Result<Arc<Etcd3>> {
    let (srv, urls, tls) = (settings.srv(), settings.urls()?, settings.tls()?);
    let credentials = settings.username.clone().zip(settings.password.clone());
    let pool = Arc::new(Pool::new(
        identity.name.clone(),
        urls,
        srv,
        !settings.use_proxies,
        tls,
        credentials,
        identity.timings(),
    ));
    let keys = Keys::of(identity);
    let copy = Arc::new(Copy::new(identity.name.clone()));
    let work = watcher::run(Arc::clone(&pool), Arc::clone(&copy), keys.clone());
    let watching = Watching::new(identity.name.is_some(), work);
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
    copy: Arc<Copy>,
    session: tokio::sync::Mutex<Session>,
    watching: Watching,
}

/// The node's lease as it is known here.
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

/// A read of the leader key, and of what is newest, with a renewal right beside it, on one node.
struct Renewal {
    read: TxnResponse,
    /// `false`: there is no such lease.
    kept: bool,
}

impl Answer for Renewal {
    fn stamp(&self) -> Option<Stamp> {
        self.read.stamp()
    }
}

/// Renews a lease once; `false`: there is none.
async fn keep_alive(client: &Client, lease: i64) -> Result<bool, Error> {
    // The stream serves this one renewal and is dropped: whoever wants another one has to come here again.
    match client.lease_client().keep_alive(lease).await {
        Ok(_) => Ok(true),
        Err(error) if pool::message(&error).contains("lease not found") => Ok(false),
        Err(error) => Err(error),
    }
}

const LIMIT: Limit = Limit {
    bytes: 1_572_864,
    store: "etcd",
    setting: "--max-request-bytes of its servers",
};

/// What is left for the steps of one call (spec/dcs.md §4.3: a later step wants at least half a second).
const LEAST_STEP: Duration = Duration::from_millis(500);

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

    fn me(&self) -> Result<&MemberName, Refusal> {
        self.name.as_ref().ok_or_else(|| {
            Refusal::Rejected(
                "this connection has no member name, so it cannot own a key".to_owned(),
            )
        })
    }

    /// How long a confirmed copy and a renewed lease are left alone. Should the turn after that come to nothing, there is time for others
    /// before the lease ends.
    fn settled(&self) -> Duration {
        copy::settled(self.pool.timings().ttl)
    }

    async fn txn(&self, deadline: Moment, kind: Kind, txn: &Txn) -> Result<TxnResponse, Failure> {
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
            // The copy has not told what this answer is based on.
            self.copy.require(index);
        }
        Ok(answer)
    }

    /// Notes an own write in the copy (`None`: a deletion).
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

    /// One key as of now, or as of any later moment before `deadline`.
    async fn get(&self, deadline: Moment, key: &str) -> Result<Option<KeyValue>, Failure> {
        let answer = self
            .pool
            .call(deadline, Kind::Read, |client| async move {
                client.kv_client().get(key, None).await
            })
            .await?;
        Ok(answer.kvs().first().cloned())
    }

    /// Reads a key back after a write that was not answered; `None` when there is no time or no answer.
    async fn read_back(&self, deadline: Moment, key: &str) -> Option<Option<KeyValue>> {
        if clock::now().until(deadline) < LEAST_STEP / 2 {
            return None;
        }
        self.get(deadline, key).await.ok()
    }

    /// Reads the leader key and renews the lease, if there is one. The copy is confirmed if it is up to date; if not, whoever wants it next
    /// reads it.
    ///
    /// A node that has lost its place as etcd's leader without knowing renews leases that have ended elsewhere (before 3.4.31 and 3.5.13). So
    /// the renewal goes together with a read to the same node, which is only answered by one that still knew the leader when both had been
    /// sent; and a leader that came later has begun every lease anew. Together they take no longer than one of them, which counts where the
    /// network is slow.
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
            .call(deadline, Kind::Read, |client| {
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
        let ttl = self.pool.timings().ttl;
        let seconds = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX).max(1);
        let sent = clock::now();
        // An orphan of a request that was repeated expires by itself.
        let answer = self
            .pool
            .call(deadline, Kind::Repeatable, |client| async move {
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

    /// The node's lease, if it is as long as leases are to be.
    fn present(&self, session: &Session) -> Option<i64> {
        let ttl = self.pool.timings().ttl;
        let lease = session.lease.filter(|(_, granted)| *granted == ttl);
        lease.map(|(lease, _)| lease)
    }

    /// The node's lease, just renewed and good for leading; a new one if there is none, it is gone, or `ttl` has changed.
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

    /// The node's lease, renewed if it is time; good for a member key, which is written again if it should be gone.
    async fn kept(&self, deadline: Moment, session: &mut Session) -> Result<i64, Failure> {
        let sent = clock::now();
        let holds = |at: Moment| sent.since(at) < self.settled();
        if let Some(lease) = self.present(session) {
            if session.renewed.is_some_and(holds) {
                return Ok(lease);
            }
            let kept = self
                .pool
                .call(deadline, Kind::Repeatable, |client| async move {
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

    /// Puts my name on my lease into the leader key if `compares` hold.
    async fn claim(&self, compares: Vec<Compare>) -> Write<Lease> {
        let me = match self.me() {
            Ok(me) => me.as_str(),
            Err(refusal) => return Write::Refused(refusal),
        };
        let deadline = self.pool.deadline();
        let mut session = self.session.lock().await;
        let key = self.keys.leader();
        let mut lease = match self.renewed(deadline, &mut session).await {
            Ok(lease) => lease,
            // Nothing but a lease was asked for: the leader key is as it was.
            Err(failure) => return failed(failure),
        };
        for last_try in [false, true] {
            let txn = Txn::new()
                .when(compares.clone())
                .and_then([put_op(&key, me, lease)])
                .or_else([TxnOp::get(key.as_str(), None)]);
            match self.txn(deadline, Kind::Once, &txn).await {
                Ok(answer) if answer.succeeded() => {
                    let revision = header_revision(&answer);
                    self.wrote(&key, Some(me), lease, revision);
                    return Write::Done(self.lease(lease, revision));
                }
                Ok(answer) => return self.mine_already(me, lease, got(&answer).as_ref()),
                Err(Failure::LeaseGone) if !last_try => {
                    // It expired between its renewal and now.
                    session.lease = None;
                    lease = match self.grant(deadline, &mut session).await {
                        Ok(lease) => lease,
                        Err(failure) => return failed(failure),
                    };
                }
                Err(Failure::Ambiguous(error)) => {
                    // Absent or somebody else's proves nothing yet: the request may still be on its way.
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

    /// A key that already has my name on my lease is no lost race but my own request, whose answer was lost.
    fn mine_already(&self, me: &str, lease: i64, found: Option<&KeyValue>) -> Write<Lease> {
        match found {
            Some(kv) if is(kv, me, lease) => Write::Done(self.lease(lease, kv.mod_revision())),
            _ => Write::Refused(Refusal::Precondition),
        }
    }

    async fn renew_within(&self, deadline: Moment, token: &LeaseToken) -> Write {
        let me = match self.me() {
            Ok(me) => me.as_str(),
            Err(refusal) => return Write::Refused(refusal),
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
        // Gone, somebody else's, or a namesake's on a lease that was never ours.
        let Some(held) =
            found.filter(|kv| kv.value() == me.as_bytes() && session.owns(kv.lease(), token))
        else {
            return Write::Refused(Refusal::Precondition);
        };
        // On another lease of ours it is moved to the present one.
        let lease = match current.filter(|_| renewal.kept) {
            Some(lease) if held.lease() == lease => return Write::Done(()),
            Some(lease) => lease,
            None if current == Some(held.lease()) => {
                // The key goes with the lease that is gone.
                session.lease = None;
                return Write::Refused(Refusal::Precondition);
            }
            None => match self.grant(deadline, &mut session).await {
                Ok(lease) => lease,
                Err(failure) => return failed(failure),
            },
        };
        let txn = Txn::new()
            .when([
                Compare::value(key.as_str(), CompareOp::Equal, me),
                Compare::mod_revision(key.as_str(), CompareOp::Equal, held.mod_revision()),
            ])
            .and_then([put_op(&key, me, lease)]);
        match self.txn(deadline, Kind::Once, &txn).await {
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

    /// The leader key if it is mine by `token`, as of now.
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
        let deadline = self.pool.deadline();
        let key = self.keys.document(document);
        let txn = Txn::new()
            .when(conditions(&key, expect))
            .and_then([TxnOp::put(key.as_str(), value, None)]);
        match self.txn(deadline, Kind::Once, &txn).await {
            Ok(answer) if answer.succeeded() => {
                let revision = header_revision(&answer);
                self.wrote(&key, Some(value), 0, revision);
                Write::Done(model_revision(revision))
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(kv)) if kv.value() == value.as_bytes() && may_be_ours(&kv, expect) => {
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
        let deadline = self.pool.deadline();
        let loading = watcher::refresh(&self.pool, &self.copy, &self.keys, deadline);
        loading.await.map_err(Failure::into_error)
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        let groups = self.keys.of_all_groups();
        let found = watcher::read(&self.pool, self.pool.deadline(), &groups).await;
        let (contents, _) = found.map_err(Failure::into_error)?;
        Ok(copy::assemble_groups(&contents))
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watching.begin();
        self.copy.changes()
    }

    async fn acquire(&self) -> Write<Lease> {
        let key = self.keys.leader();
        self.claim(conditions(&key, Expect::Absent)).await
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        if self.name.as_ref() != Some(&leader.name) {
            return Write::Refused(Refusal::Precondition);
        }
        self.take_over(leader).await
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        let key = self.keys.leader();
        self.claim(vec![
            Compare::value(key.as_str(), CompareOp::Equal, from.name.as_str()),
            Compare::mod_revision(key.as_str(), CompareOp::Equal, revision(from.revision.0)),
        ])
        .await
    }

    async fn take(&self) -> Write<Lease> {
        self.claim(Vec::new()).await
    }

    async fn renew(&self, lease: &Lease) -> Write {
        self.renew_within(self.pool.deadline(), &lease.token).await
    }

    async fn release(&self, lease: Lease) -> Write {
        let deadline = self.pool.deadline();
        let held = match self.owned(deadline, &lease.token).await {
            Ok(Some(kv)) => kv,
            Ok(None) => return Write::Refused(Refusal::Precondition),
            Err(failure) => return failed(failure),
        };
        let key = self.keys.leader();
        let txn = Txn::new()
            .when([
                Compare::value(key.as_str(), CompareOp::Equal, held.value()),
                Compare::mod_revision(key.as_str(), CompareOp::Equal, held.mod_revision()),
            ])
            .and_then([TxnOp::delete(key.as_str(), None)]);
        match self.txn(deadline, Kind::Once, &txn).await {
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
        let deadline = self.pool.deadline();
        let held = match self.owned(deadline, &lease.token).await {
            Ok(Some(kv)) => kv,
            Ok(None) => return (Write::Refused(Refusal::Precondition), None),
            Err(failure) => return (failed(failure), Some(lease)),
        };
        let key = self.keys.leader();
        let txn = Txn::new()
            .when([
                Compare::value(key.as_str(), CompareOp::Equal, held.value()),
                Compare::mod_revision(key.as_str(), CompareOp::Equal, held.mod_revision()),
            ])
            .and_then([put_op(&key, candidate.name.as_str(), session)]);
        match self.txn(deadline, Kind::Once, &txn).await {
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
            // The candidate's lease is gone, or the store will not have it: nothing has changed.
            Err(failure) => (failed(failure), Some(lease)),
        }
    }

    async fn put_member(&self, value: &str) -> Write {
        let me = match self.me() {
            Ok(me) => me,
            Err(refusal) => return Write::Refused(refusal),
        };
        let deadline = self.pool.deadline();
        let key = self.keys.member(me);
        let relative = format!("{}{me}", keys::MEMBERS);
        let mut session = self.session.lock().await;
        let mut lease = match self.kept(deadline, &mut session).await {
            Ok(lease) => lease,
            Err(failure) => return failed(failure),
        };
        // A little older than the one that the turn has begun with.
        let known = self.copy.recent_key(&relative, self.settled() * 2);
        if known.is_some_and(|known| {
            known.session == watcher::session(lease) && wire::same_text(&known.value, value)
        }) {
            return Write::Done(());
        }
        for last_try in [false, true] {
            let txn = Txn::new().and_then([put_op(&key, value, lease)]);
            match self.txn(deadline, Kind::Once, &txn).await {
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
        let me = match self.me() {
            Ok(me) => me,
            Err(refusal) => return Write::Refused(refusal),
        };
        let key = self.keys.member(me);
        let txn = Txn::new().and_then([TxnOp::delete(key.as_str(), None)]);
        // Only this node writes the key, and it waits for this call: deleting twice is deleting once.
        match self.txn(self.pool.deadline(), Kind::Repeatable, &txn).await {
            Ok(answer) => {
                self.wrote(&key, None, 0, header_revision(&answer));
                Write::Done(())
            }
            Err(failure) => failed(failure),
        }
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        let written = self.put_document(document, value, expect).await;
        LIMIT.explain(document.key(), value, written)
    }

    async fn delete(&self, document: Document, expect: Expect) -> Write {
        let deadline = self.pool.deadline();
        let key = self.keys.document(document);
        let txn = Txn::new()
            .when(conditions(&key, expect))
            .and_then([TxnOp::delete(key.as_str(), None)]);
        match self.txn(deadline, Kind::Once, &txn).await {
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
                self.pool.deadline(),
                Kind::Repeatable,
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
        self.pool.set_timings(Timings { ttl, retry_timeout });
    }

    /// The next request logs in with the new credentials.
    fn reconfigure(&self, section: &DcsSection) {
        if let DcsSection::Etcd3(section) = section {
            self.pool.set_credentials(section.credentials());
        }
    }
}

/// Whether a value read back proves that a write with this condition has happened: nobody else can have put it there, or it does
/// not matter who did.
fn may_be_ours(kv: &KeyValue, expect: Expect) -> bool {
    match expect {
        Expect::Anything => true,
        Expect::At(at) => kv.mod_revision() > revision(at.0),
        // A race for creation: the others write the same value (`initialize` is empty), so finding it proves nothing.
        Expect::Absent => false,
    }
}
