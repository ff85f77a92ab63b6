//! The store for Consul's HTTP API. Each node uses one Consul agent and one session, and writes with transactions (spec/dcs.md §5.4).
//!
//! Patroni nodes see the same keys, sessions and indexes. Where Patroni writes in two steps and trusts the second, this backend uses one transaction:
//! to move a key to a new session, to hand over the leader key, and to create a document that must not exist yet.
//!
//! No client library is used, because the maintained ones hide which requests may have been carried out and bring their own HTTP stack.

mod agent;
mod service;
mod watcher;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex as Blocking};
use std::time::Duration;

use async_trait::async_trait;
use howdah_config::DcsSection;
use howdah_core::cluster::{Cluster, Leader, Member, wire};
use howdah_core::mutex::lock;
use howdah_core::types::{MemberName, Moment, Revision};
use howdah_member::dcs::keys::{self, Keys};
use howdah_member::dcs::{
    Dcs, DcsError, Document, Expect, Freshness, Identity, Lease, LeaseToken, Refusal, Write,
};
use howdah_support::clock;
use howdah_tls::client::{Identity as TlsIdentity, Tls, Trust};
use tokio::sync::{Mutex, watch};

use self::agent::{Agent, Op, Outcome, SessionReply};
use self::service::Registration;
use super::calls::{Failure, failed, may_be_ours, nameless, read_in_time};
use super::copy::{self, KeyCache, Stored};
use super::limit::SizeLimit;
use super::watching::WatchTask;

/// How members are registered as a service.
#[derive(Debug, Clone)]
struct ServiceSettings {
    /// Tags besides the role.
    tags: Vec<String>,
    /// Interval of the health check (`5s`).
    check_interval: String,
    /// Server name the check expects in the API's certificate.
    check_tls_server_name: Option<String>,
}

impl ServiceSettings {
    /// Returns `None` if no service is wanted.
    fn of(section: &howdah_config::Consul) -> Option<Self> {
        section.register_service.then(|| ServiceSettings {
            tags: section.service_tags.clone(),
            check_interval: section.service_check_interval.clone(),
            check_tls_server_name: section.service_check_tls_server_name.clone(),
        })
    }
}

/// Opens the store without sending anything, so an unreachable agent is noticed only at the first call. Needs a running tokio runtime.
///
/// # Errors
/// Fails if the settings can never work: an invalid URL or an unreadable certificate.
pub fn connect(
    identity: &Identity,
    settings: &howdah_config::Consul,
    scope: &str,
) -> anyhow::Result<Arc<Consul>> {
    let trust = match &settings.tls.cacert {
        _ if !settings.verify => Trust::Anybody,
        Some(path) => Trust::Authorities(path.into()),
        None => Trust::System,
    };
    let tls = Tls::new(
        trust,
        TlsIdentity::of_files(settings.tls.cert.as_ref(), settings.tls.key.as_ref(), None),
    )?;
    let agent = Arc::new(Agent::new(settings, &tls, identity)?);
    let keys = Keys::of(identity);
    let copy = Arc::new(KeyCache::new(identity.name.clone()));
    let work = watcher::run(Arc::clone(&agent), Arc::clone(&copy), keys.clone());
    let watching = WatchTask::new(identity.name.is_some(), work);
    let member = identity.name.as_ref();
    let registration = member.map(|name| Registration::new(scope, name));
    Ok(Arc::new(Consul {
        keys,
        name: identity.name.clone(),
        scope: scope.to_owned(),
        checks: settings.checks.clone(),
        agent,
        copy,
        session: Mutex::new(Session::default()),
        guarantees_full_ttl: AtomicBool::new(false),
        service: Blocking::new(ServiceSettings::of(settings)),
        registration: Mutex::new(registration),
        watching,
    }))
}

/// One node's connection to Consul.
pub struct Consul {
    keys: Keys,
    name: Option<MemberName>,
    scope: String,
    checks: Vec<String>,
    agent: Arc<Agent>,
    copy: Arc<KeyCache>,
    session: Mutex<Session>,
    /// Whether only its time to live can end the session.
    guarantees_full_ttl: AtomicBool,
    /// The current settings of the member's service, or `None` if no service is wanted.
    service: Blocking<Option<ServiceSettings>>,
    registration: Mutex<Option<Registration>>,
    watching: WatchTask,
}

/// What this node knows of its own Consul session.
#[derive(Debug, Default)]
struct Session {
    /// The session's ID, and the cluster's `ttl` when the session was created.
    id: Option<(String, Duration)>,
    /// The session before a change of ttl: keys found on it are still this node's.
    previous: Option<String>,
    /// When the last successful renewal was sent.
    renewed: Option<Moment>,
    /// The shortest session the servers allow, once they have refused a shorter one.
    shortest: Option<Duration>,
}

impl Session {
    /// Returns the session's ID if it was created for this `ttl`.
    fn current(&self, ttl: Duration) -> Option<String> {
        let (id, created_for) = self.id.as_ref()?;
        (*created_for == ttl).then(|| id.clone())
    }

    fn owns(&self, session: Option<&str>, token: &LeaseToken) -> bool {
        let mine = [
            self.id.as_ref().map(|(id, _)| id.as_str()),
            self.previous.as_deref(),
            token.session.as_deref(),
        ];
        session.is_some() && mine.contains(&session)
    }
}

/// Consul's size limit. Documents are sent as base64, which turns three bytes into four.
const SIZE_LIMIT: SizeLimit = SizeLimit {
    bytes: 524_288 / 4 * 3,
    store: "consul",
    setting: "three quarters of limits.txn_max_req_len of its servers",
};

/// The longest time for which service registration may delay a turn of the loop.
const SERVICE_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The Consul node that sessions are attached to. It exists only in the catalog, has no agent or health checks, and is shared by all clusters.
///
/// Consul ends a session when its node is removed. An agent's node is removed when the agent leaves (a client's default at SIGTERM) or is forced to
/// leave, and when autopilot removes a server that has been unreachable for seconds (hashicorp/consul issues 6793 and 20424). The leader that uses
/// that agent would find out much too late. A catalog-only node stays until it is explicitly deregistered.
const SESSION_NODE: &str = "howdah-sessions";

fn lease(session: &str, revision: u64) -> Lease {
    Lease {
        token: LeaseToken {
            session: Some(session.to_owned()),
            revision: Some(Revision(revision)),
        },
    }
}

impl Consul {
    /// How long a confirmed copy is trusted.
    fn settled(&self) -> Duration {
        copy::max_cache_age(self.agent.timings.get().ttl)
    }

    /// Removes the leading slash, which Consul's keys do not have.
    fn key<'a>(&self, absolute: &'a str) -> &'a str {
        absolute.trim_start_matches('/')
    }

    fn document_key(&self, document: Document) -> String {
        self.key(&self.keys.document(document)).to_owned()
    }

    fn leader_key(&self) -> String {
        self.key(&self.keys.leader()).to_owned()
    }

    /// Reads all keys with a consistent read and updates the copy.
    async fn read_all(&self, deadline: Moment) -> Result<Cluster, Failure> {
        let begun = self.copy.mark();
        let (contents, index) = self.agent.cluster(deadline, &self.keys, None).await?;
        let cluster = copy::assemble(&contents);
        self.copy.replace(contents, index, Some(begun));
        Ok(cluster)
    }

    async fn read_back(&self, deadline: Moment, key: &str) -> Option<Option<Stored>> {
        read_in_time(deadline, self.agent.get(deadline, key)).await
    }

    /// Reads all keys after a deletion, so that the copy cannot show the deleted key again. Consul's answer does not include the deletion's index.
    async fn forget_deleted(&self, deadline: Moment) {
        if self.watching.has_begun() && self.read_all(deadline).await.is_err() {
            self.copy.set_alive(false);
        }
    }

    /// Records this node's own write in the copy.
    fn note(&self, relative: &str, value: &str, revision: u64, session: Option<&str>) {
        let stored = Stored {
            value: value.to_owned(),
            revision,
            session: session.map(str::to_owned),
        };
        self.copy.wrote(relative, Some(stored), revision);
    }

    /// Creates a new session to replace the current one.
    async fn create(&self, deadline: Moment, session: &mut Session) -> Result<String, Failure> {
        let ttl = self.agent.timings.get().ttl;
        let me = self.name.as_ref().map_or("ctl", MemberName::as_str);
        let name = format!("{}-{me}", self.scope);
        // Ask for half of `ttl`: Consul may keep a session for twice its time to live, and its servers do take that long.
        let wanted = |session: &Session| (ttl / 2).max(session.shortest.unwrap_or_default());
        let mut node = self.checks.is_empty().then_some(SESSION_NODE);
        let (mut registered, mut refusal) = (false, None);
        let (id, sent) = loop {
            let (sent, lasts) = (clock::now(), wanted(session));
            let opening = self
                .agent
                .create_session(deadline, &name, node, &self.checks, lasts);
            match (opening.await, node) {
                (Ok(SessionReply::Session(id)), _) => break (id, sent),
                (Ok(SessionReply::TooShort(shortest)), _) if session.shortest < Some(shortest) => {
                    tracing::warn!(
                        "consul allows no session shorter than {shortest:?}: a leader that vanishes is noticed after {:?}, not after ttl {ttl:?}; see session_ttl_min in consul's configuration",
                        shortest * 2
                    );
                    session.shortest = Some(shortest);
                }
                (Ok(SessionReply::TooShort(shortest)), _) => {
                    return Err(Failure::Rejected(format!(
                        "consul refuses sessions of {lasts:?}, it wants {shortest:?}"
                    )));
                }
                (Ok(SessionReply::NoSuchNode), Some(wanted)) if !registered => {
                    registered = true;
                    match self.agent.register_node(deadline, wanted).await {
                        Ok(()) => {}
                        Err(Failure::Rejected(detail)) => {
                            (node, refusal) = (None, Some(detail));
                        }
                        Err(failure) => return Err(failure),
                    }
                }
                (Ok(SessionReply::NoSuchNode), _) => {
                    return Err(Failure::Unreachable(
                        self.agent
                            .describe("the node for the session is not in consul's catalog"),
                    ));
                }
                (Err(Failure::Rejected(detail)), Some(_)) => {
                    (node, refusal) = (None, Some(detail));
                }
                (Err(failure), _) => return Err(failure),
            }
        };
        self.guarantees_full_ttl
            .store(node.is_some(), Ordering::SeqCst);
        if let Some(refusal) = refusal {
            tracing::warn!(
                "consul does not allow a session on the node {SESSION_NODE} ({refusal}): the session is bound to the agent's own node and ends early when that agent leaves, so this member demotes itself sooner when consul does not answer; allow the token to write the node {SESSION_NODE} and sessions on it, and restart this member"
            );
        }
        if let Some((before, _)) = session.id.take() {
            session.previous = Some(before);
        }
        session.id = Some((id.clone(), ttl));
        session.renewed = Some(sent);
        Ok(id)
    }

    /// Renews the node's session and returns its ID. Creates a new one if there is none, it is gone, or `ttl` has changed.
    async fn renewed(&self, deadline: Moment, session: &mut Session) -> Result<String, Failure> {
        let current = session.current(self.agent.timings.get().ttl);
        let sent = clock::now();
        match current {
            Some(id) if self.agent.renew_session(deadline, &id).await? => {
                session.renewed = Some(sent);
                Ok(id)
            }
            _ => self.create(deadline, session).await,
        }
    }

    /// Writes this member's name into the leader key, on its session. `conditions` returns the steps that come first in the same transaction.
    async fn write_leader(&self, conditions: impl Fn(&str) -> Vec<Op>) -> Write<Lease> {
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let deadline = self.agent.timings.deadline();
        let mut session = self.session.lock().await;
        let key = self.leader_key();
        let mut id = match self.renewed(deadline, &mut session).await {
            Ok(id) => id,
            // Only a session was requested, so the leader key is unchanged.
            Err(failure) => return failed(failure),
        };
        for last_try in [false, true] {
            let mut ops = conditions(&key);
            ops.push(Op::lock(&key, me, &id));
            match self.agent.transaction(deadline, &ops).await {
                Ok(Outcome::Done(revision)) => {
                    self.note(keys::LEADER, me, revision, Some(&id));
                    return Write::Done(lease(&id, revision));
                }
                Ok(Outcome::SessionGone) if !last_try => {
                    // The session has ended since it was renewed.
                    session.id = None;
                    id = match self.create(deadline, &mut session).await {
                        Ok(id) => id,
                        Err(failure) => return failed(failure),
                    };
                }
                Ok(Outcome::SessionGone) => break,
                Ok(Outcome::Conflict) => {
                    // If the key already holds this member's name on its session, it comes from this node's own request whose answer was lost.
                    return match self.agent.get(deadline, &key).await {
                        Ok(Some(found)) if found.is(me, &id) => {
                            Write::Done(lease(&id, found.revision))
                        }
                        Ok(_) => Write::Refused(Refusal::Precondition),
                        Err(failure) => failed(failure),
                    };
                }
                Err(Failure::Ambiguous(error)) => {
                    // A key that is absent or another member's proves nothing yet, because the request may still be in flight.
                    return match self.read_back(deadline, &key).await {
                        Some(Some(found)) if found.is(me, &id) => {
                            Write::Done(lease(&id, found.revision))
                        }
                        _ => Write::Unknown(error),
                    };
                }
                Err(failure) => return failed(failure),
            }
        }
        Write::Refused(Refusal::Precondition)
    }

    /// Reads the leader key, and returns it if it holds this member's name on one of this node's sessions or on that of `token`.
    async fn owned(&self, deadline: Moment, token: &LeaseToken) -> Result<Option<Stored>, Failure> {
        let Some(me) = &self.name else {
            return Ok(None);
        };
        let session = self.session.lock().await;
        let found = self.agent.get(deadline, &self.leader_key()).await?;
        Ok(found.filter(|found| {
            found.value == me.as_str() && session.owns(found.session.as_deref(), token)
        }))
    }

    /// Registers or deregisters this member's service if its document requires a change, or if the Consul agent has dropped the service. A failure is
    /// retried in the next turn.
    async fn register(&self, value: &str) {
        let deadline = clock::now() + SERVICE_REGISTRATION_TIMEOUT;
        let ttl = self.agent.timings.get().ttl;
        let mut registration = self.registration.lock().await;
        let Some(registration) = registration.as_mut() else {
            return;
        };
        registration.configure(lock(&self.service).clone());
        if let Some(id) = registration.unseen(clock::now(), ttl) {
            let kept = self.agent.kept(deadline, id).await;
            registration.found(&kept, clock::now());
        }
        let Some(request) = registration.due(value, ttl) else {
            return;
        };
        match self.agent.service(deadline, &request).await {
            Ok(()) => registration.done(request),
            Err(error) => tracing::warn!(
                "cannot keep the service of this member in consul up to date: {error}"
            ),
        }
    }

    /// Writes the member key; see [`Dcs::put_member`].
    async fn publish(&self, value: &str) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let deadline = self.agent.timings.deadline();
        let relative = format!("{}{me}", keys::MEMBERS);
        let absolute = self.keys.member(me);
        let key = self.key(&absolute);
        let mut session = self.session.lock().await;
        let ttl = self.agent.timings.get().ttl;
        let just_renewed = session
            .renewed
            .is_some_and(|at| clock::now().since(at) < ttl / 10);
        let mut id = match &session.id {
            // A leader has already renewed its session in this turn.
            Some((id, granted)) if just_renewed && *granted == ttl => id.clone(),
            _ => match self.renewed(deadline, &mut session).await {
                Ok(id) => id,
                Err(failure) => return failed(failure),
            },
        };
        let known = self.copy.recent_key(&relative, self.settled());
        let mine = |known: &Stored, id: &str| known.session.as_deref() == Some(id);
        if known
            .as_ref()
            .is_some_and(|known| mine(known, &id) && wire::same_text(&known.value, value))
        {
            return Write::Done(());
        }
        for last_try in [false, true] {
            let mut ops = Vec::new();
            // A key on another session cannot be locked, so delete it in the same transaction.
            if !known.as_ref().is_some_and(|known| mine(known, &id)) {
                ops.push(Op::delete(key));
            }
            ops.push(Op::lock(key, value, &id));
            match self.agent.transaction(deadline, &ops).await {
                Ok(Outcome::Done(revision)) => {
                    self.note(&relative, value, revision, Some(&id));
                    return Write::Done(());
                }
                Ok(Outcome::SessionGone) if !last_try => {
                    session.id = None;
                    id = match self.create(deadline, &mut session).await {
                        Ok(id) => id,
                        Err(failure) => return failed(failure),
                    };
                }
                Ok(_) => return Write::Refused(Refusal::Precondition),
                Err(failure) => return failed(failure),
            }
        }
        Write::Refused(Refusal::Precondition)
    }

    /// See [`Dcs::put`].
    async fn put_document(
        &self,
        document: Document,
        value: &str,
        expect: Expect,
    ) -> Write<Revision> {
        let deadline = self.agent.timings.deadline();
        let key = self.document_key(document);
        let mut ops = conditions(&key, expect);
        if let (Document::Initialize, Expect::At(_)) = (document, expect) {
            // Consul keeps the revision of a key that is set to the value it has.
            ops.push(Op::delete(&key));
        }
        ops.push(Op::set(&key, value));
        match self.agent.transaction(deadline, &ops).await {
            Ok(Outcome::Done(revision)) => {
                self.note(document.key(), value, revision, None);
                Write::Done(Revision(revision))
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(found))
                    if found.value == value && may_be_ours(found.revision, expect) =>
                {
                    self.note(document.key(), value, found.revision, None);
                    Write::Done(Revision(found.revision))
                }
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }
}

fn conditions(key: &str, expect: Expect) -> Vec<Op> {
    match expect {
        Expect::Anything => Vec::new(),
        Expect::Absent => vec![Op::absent(key)],
        Expect::At(revision) => vec![Op::at(key, revision.0)],
    }
}

#[async_trait]
impl Dcs for Consul {
    fn store(&self) -> &'static str {
        "consul"
    }

    fn guarantees_full_ttl(&self) -> bool {
        self.guarantees_full_ttl.load(Ordering::SeqCst)
    }

    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError> {
        if freshness == Freshness::Recent
            && let Some(cluster) = self.copy.recent(self.settled())
        {
            return Ok(cluster);
        }
        let loaded = self.read_all(self.agent.timings.deadline()).await;
        loaded.map_err(|failure| self.agent.error(failure))
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        let all = self.keys.of_all_groups();
        let deadline = self.agent.timings.deadline();
        let read = async {
            let (contents, _) = self.agent.list(deadline, all.prefix(), None).await?;
            if contents.is_empty() {
                // An empty list can also mean that the token may not read the keys. Reading a single key fails in that case.
                self.agent.get(deadline, &self.leader_key()).await?;
            }
            Ok(copy::assemble_groups(&contents))
        };
        read.await.map_err(|failure| self.agent.error(failure))
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watching.begin();
        self.copy.changes()
    }

    async fn acquire(&self) -> Write<Lease> {
        self.write_leader(|key| vec![Op::absent(key)]).await
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        if self.name.as_ref() != Some(&leader.name) {
            return Write::Refused(Refusal::Precondition);
        }
        self.take_over(leader).await
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        self.write_leader(|key| vec![Op::at(key, from.revision.0), Op::delete(key)])
            .await
    }

    async fn take(&self) -> Write<Lease> {
        self.write_leader(|key| vec![Op::delete(key)]).await
    }

    async fn renew(&self, lease: &Lease) -> Write {
        let deadline = self.agent.timings.deadline();
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let mut session = self.session.lock().await;
        let key = self.leader_key();
        let current = session.current(self.agent.timings.get().ttl);
        let sent = clock::now();
        let (kept, found) = tokio::join!(
            async {
                match &current {
                    Some(id) => self.agent.renew_session(deadline, id).await,
                    None => Ok(false),
                }
            },
            self.agent.get(deadline, &key)
        );
        let kept = match kept {
            Ok(kept) => kept,
            Err(failure) => return failed(failure),
        };
        if kept {
            session.renewed = Some(sent);
        }
        let held = match found {
            Ok(Some(found))
                if found.value == me && session.owns(found.session.as_deref(), &lease.token) =>
            {
                found
            }
            // The key is gone, holds another name, or holds the same name on a session that was never this node's.
            Ok(_) => return Write::Refused(Refusal::Precondition),
            Err(failure) => return failed(failure),
        };
        if kept && held.session == current {
            return Write::Done(());
        }
        // If the key's session is gone, so is the key. If the key is on another of this node's sessions, it is moved below.
        if !kept && held.session == current {
            session.id = None;
            return Write::Refused(Refusal::Precondition);
        }
        let id = match current.filter(|_| kept) {
            Some(id) => id,
            None => match self.create(deadline, &mut session).await {
                Ok(id) => id,
                Err(failure) => return failed(failure),
            },
        };
        let ops = [
            Op::at(&key, held.revision),
            Op::delete(&key),
            Op::lock(&key, me, &id),
        ];
        match self.agent.transaction(deadline, &ops).await {
            Ok(Outcome::Done(revision)) => {
                self.note(keys::LEADER, me, revision, Some(&id));
                Write::Done(())
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(found)) if found.is(me, &id) => Write::Done(()),
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn release(&self, lease: Lease) -> Write {
        let deadline = self.agent.timings.deadline();
        let held = match self.owned(deadline, &lease.token).await {
            Ok(Some(found)) => found,
            Ok(None) => return Write::Refused(Refusal::Precondition),
            Err(failure) => return failed(failure),
        };
        let key = self.leader_key();
        let ops = [Op::at(&key, held.revision), Op::delete(&key)];
        match self.agent.transaction(deadline, &ops).await {
            Ok(Outcome::Done(_)) => {
                self.forget_deleted(deadline).await;
                Write::Done(())
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(found)) if found.revision == held.revision => Write::Unknown(error),
                Some(_) => {
                    self.forget_deleted(deadline).await;
                    Write::Done(())
                }
                None => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>) {
        let Some(session) = &candidate.session else {
            return (Write::Refused(Refusal::Precondition), Some(lease));
        };
        let deadline = self.agent.timings.deadline();
        let held = match self.owned(deadline, &lease.token).await {
            Ok(Some(found)) => found,
            Ok(None) => return (Write::Refused(Refusal::Precondition), None),
            Err(failure) => return (failed(failure), Some(lease)),
        };
        let (key, name) = (self.leader_key(), candidate.name.as_str());
        let ops = [
            Op::at(&key, held.revision),
            Op::delete(&key),
            Op::lock(&key, name, session),
        ];
        match self.agent.transaction(deadline, &ops).await {
            Ok(Outcome::Done(revision)) => {
                self.note(keys::LEADER, name, revision, Some(session));
                (Write::Done(()), None)
            }
            Ok(Outcome::SessionGone) => (Write::Refused(Refusal::Precondition), Some(lease)),
            Ok(Outcome::Conflict) => (Write::Refused(Refusal::Precondition), None),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(Some(found)) if found.is(name, session) => (Write::Done(()), None),
                _ => (Write::Unknown(error), Some(lease)),
            },
            Err(failure) => (failed(failure), Some(lease)),
        }
    }

    async fn put_member(&self, value: &str) -> Write {
        let published = self.publish(value).await;
        // The service is only a convenience, so it is registered after the key is written and never delays that.
        if matches!(published, Write::Done(())) {
            self.register(value).await;
        }
        published
    }

    async fn delete_member(&self) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let deadline = self.agent.timings.deadline();
        let ops = [Op::delete(self.key(&self.keys.member(me)))];
        // Repeating the deletion is harmless, because only this node writes the key and it waits for this call.
        match self.agent.repeatable(deadline, &ops).await {
            Ok(_) => {
                self.forget_deleted(deadline).await;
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
        let deadline = self.agent.timings.deadline();
        let key = self.document_key(document);
        let mut ops = conditions(&key, expect);
        ops.push(Op::delete(&key));
        match self.agent.transaction(deadline, &ops).await {
            Ok(Outcome::Done(_)) => {
                self.forget_deleted(deadline).await;
                Write::Done(())
            }
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(Failure::Ambiguous(error)) => match self.read_back(deadline, &key).await {
                Some(None) => {
                    self.forget_deleted(deadline).await;
                    Write::Done(())
                }
                _ => Write::Unknown(error),
            },
            Err(failure) => failed(failure),
        }
    }

    async fn delete_cluster(&self) -> Write {
        let deadline = self.agent.timings.deadline();
        let prefix = self.keys.prefix();
        let ops = [Op::delete_tree(self.key(prefix))];
        match self.agent.repeatable(deadline, &ops).await {
            Ok(_) => {
                self.forget_deleted(deadline).await;
                Write::Done(())
            }
            Err(failure) => failed(failure),
        }
    }

    fn set_timings(&self, ttl: Duration, retry_timeout: Duration) {
        self.agent.timings.set(ttl, retry_timeout);
    }
}

impl super::Backend for Consul {
    fn reconfigure(&self, section: &DcsSection) {
        if let DcsSection::Consul(section) = section {
            self.agent.set_access(section);
            *lock(&self.service) = ServiceSettings::of(section);
        }
    }
}
