//! The store for ZooKeeper, which it reaches through ZooKeeper's own protocol (spec/dcs.md §5.5).
//!
//! There are two sessions. One reads and watches ([`reader`]). The other owns this member's ephemeral nodes, and only the agent's loop keeps it
//! alive. That session never pings: [`Dcs::renew`] and [`Dcs::put_member`] *reopen* it instead. Client libraries ping automatically, which would let
//! a hung loop keep the leader key.
//!
//! A server passes a reopening on to ZooKeeper's leader before it answers. Together with a following transaction ([`Zookeeper::confirmed`]), the
//! answer proves that the session has its full timeout again. A ping to a follower proves only that the follower is there.
//!
//! An ephemeral node cannot be given to another session, so the leader key is released and taken, not handed over.

mod connection;
pub mod exhibitor;
mod proto;
mod reader;
mod requests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use howdah_core::cluster::{Cluster, Leader, Member, wire};
use howdah_core::types::{MemberName, Moment, Revision};
use howdah_member::dcs::keys::{self, Keys};
use howdah_member::dcs::{
    Dcs, DcsError, Document, Expect, Freshness, Identity, Lease, LeaseToken, Refusal, Write,
};
use howdah_support::clock;
use howdah_tls::client::{Identity as TlsIdentity, Tls, Trust};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use self::connection::{Connection, NotConnected, Response, Servers};
use self::proto::{ANY_VERSION, Acl, Code, Reply, Request, Session, Stat};
use self::reader::{ReadRequest, Reader};
use super::calls::{MIN_STEP_TIMEOUT, SharedTimings, may_be_ours, nameless};
use super::copy::{self, KeyCache};
use super::limit::SizeLimit;

/// Opens the store without contacting the servers, so unreachable ones are noticed only at the first call. Needs a running tokio runtime.
///
/// # Errors
/// Fails if the settings can never work: no host, an unreadable certificate, or an unknown permission.
pub fn connect(
    identity: &Identity,
    settings: &howdah_config::Zookeeper,
) -> anyhow::Result<Arc<Zookeeper>> {
    connect_with(identity, settings, |_| None)
}

/// Like [`connect`], but `discover` may start a task that keeps the list of servers up to date.
fn connect_with(
    identity: &Identity,
    settings: &howdah_config::Zookeeper,
    discover: impl FnOnce(&Arc<Servers>) -> Option<JoinHandle<()>>,
) -> anyhow::Result<Arc<Zookeeper>> {
    let (hosts, chroot) = addresses(&settings.hosts)?;
    let tls = if settings.use_ssl {
        let trust = match &settings.tls.cacert {
            _ if !settings.verify => Trust::Anybody,
            Some(path) => Trust::Authorities(path.into()),
            None => Trust::System,
        };
        let trust = if settings.check_hostname {
            trust
        } else {
            Trust::AnyName(Box::new(trust))
        };
        let tls_identity = TlsIdentity::of_files(
            settings.tls.cert.as_ref(),
            settings.tls.key.as_ref(),
            settings.key_password.clone(),
        );
        Some(Tls::new(trust, tls_identity)?)
    } else {
        None
    };
    let servers = Arc::new(Servers::new(hosts, tls, settings.auth_data.clone()));
    let discovering = discover(&servers);
    let keys = Keys::new(&format!("{chroot}{}", identity.base), identity.group);
    let copy = Arc::new(KeyCache::new(identity.name.clone()));
    let timings = Arc::new(SharedTimings::new(identity.timings()));
    let (asking, asked) = mpsc::channel(16);
    let watches = watch::Sender::new(identity.name.is_some());
    let reader = Reader {
        servers: Arc::clone(&servers),
        copy: Arc::clone(&copy),
        base: keys.prefix().trim_end_matches('/').to_owned(),
        above_groups: keys
            .of_all_groups()
            .prefix()
            .trim_end_matches('/')
            .to_owned(),
        watches: watches.subscribe(),
        timings: Arc::clone(&timings),
    };
    Ok(Arc::new(Zookeeper {
        keys,
        name: identity.name.clone(),
        acl: acls(&settings.set_acls)?,
        servers,
        copy,
        timings,
        owner: Mutex::new(Owner::default()),
        asking,
        watches,
        reading: tokio::spawn(reader.run(asked)),
        discovering,
    }))
}

/// Parses the hosts into server addresses and the chroot path that follows the last of them.
fn addresses(hosts: &[String]) -> anyhow::Result<(Vec<String>, String)> {
    let mut chroot = String::new();
    let mut addresses = Vec::new();
    for host in hosts {
        let (host, path) = host
            .find('/')
            .map_or((host.as_str(), ""), |at| host.split_at(at));
        path.trim_end_matches('/').clone_into(&mut chroot);
        let address: howdah_config::HostPort = host
            .trim()
            .parse()
            .map_err(|_| anyhow::anyhow!("{host:?} is not a ZooKeeper server (host:port)"))?;
        addresses.push(address.or_port(2181).to_string());
    }
    if addresses.is_empty() {
        bail!("no ZooKeeper server is configured (zookeeper.hosts)");
    }
    Ok((addresses, chroot))
}

/// Builds the ACL from `set_acls`. As in Patroni, a principal is `scheme:credential` or the name in a certificate.
fn acls(settings: &BTreeMap<String, Vec<String>>) -> anyhow::Result<Vec<Acl>> {
    if settings.is_empty() {
        return Ok(Acl::open());
    }
    let bit = |permission: &String| match permission.to_ascii_uppercase().as_str() {
        "READ" => Ok(1),
        "WRITE" => Ok(2),
        "CREATE" => Ok(4),
        "DELETE" => Ok(8),
        "ADMIN" => Ok(16),
        "ALL" => Ok(31),
        other => bail!("{other:?} in zookeeper.set_acls is not a permission"),
    };
    settings
        .iter()
        .map(|(principal, permissions)| {
            let (scheme, id) = principal.split_once(':').unwrap_or(("x509", principal));
            let bits = permissions
                .iter()
                .map(bit)
                .collect::<anyhow::Result<Vec<i32>>>();
            Ok(Acl {
                permissions: bits?.into_iter().fold(0, |all, bit| all | bit),
                scheme: scheme.to_owned(),
                id: id.to_owned(),
            })
        })
        .collect::<anyhow::Result<_>>()
        .context("zookeeper.set_acls")
}

/// One node's connections to ZooKeeper.
pub struct Zookeeper {
    keys: Keys,
    name: Option<MemberName>,
    acl: Vec<Acl>,
    servers: Arc<Servers>,
    copy: Arc<KeyCache>,
    timings: Arc<SharedTimings>,
    owner: Mutex<Owner>,
    asking: mpsc::Sender<ReadRequest>,
    /// Whether the reader watches. A member's reader always does. For other clients it starts when they first ask for changes.
    watches: watch::Sender<bool>,
    reading: JoinHandle<()>,
    discovering: Option<JoinHandle<()>>,
}

impl Drop for Zookeeper {
    fn drop(&mut self) {
        self.reading.abort();
        if let Some(discovering) = &self.discovering {
            discovering.abort();
        }
    }
}

/// The session that owns this node's ephemeral nodes.
#[derive(Default)]
struct Owner {
    /// The session, with the shortest timeout that was ever negotiated for it.
    session: Option<Session>,
    /// Earlier sessions that were too short for a longer `ttl`: [`Dcs::renew`] moves the leader key to the present one.
    previous: Vec<i64>,
    connection: Option<Connection>,
    /// When the last successful reopening was sent.
    renewed: Option<Moment>,
    /// The newest zxid that this session has seen. A server that is behind it must not serve the session.
    seen: i64,
}

impl Owner {
    fn id(&self) -> i64 {
        self.session.as_ref().map_or(0, |session| session.id)
    }

    fn owns(&self, owner: i64, token: &LeaseToken) -> bool {
        let granted = token.session.as_deref().and_then(|id| id.parse().ok());
        let mine = owner == self.id() || self.previous.contains(&owner);
        owner != 0 && (mine || granted == Some(owner))
    }
}

/// Which existing leader key a write may replace.
#[derive(Debug, Clone, Copy)]
enum Replaces<'a> {
    Nobody,
    /// Only the key that this snapshot shows.
    This(&'a Leader),
    Anybody,
}

/// Why there is no usable answer.
#[derive(Debug)]
enum Failure {
    /// The request cannot have been carried out.
    Unreachable(DcsError),
    /// The request may have been carried out.
    Ambiguous(DcsError),
    /// The session has expired, and all its ephemeral nodes with it.
    SessionGone,
    /// The servers reject the request itself.
    Rejected(String),
}

const SIZE_LIMIT: SizeLimit = SizeLimit {
    bytes: 1_048_575,
    store: "zookeeper",
    setting: "jute.maxbuffer of its servers",
};

/// The outcome of a write that ended in `failure`, when nothing can be learned by reading back.
fn failed<T>(failure: Failure) -> Write<T> {
    match failure {
        Failure::Unreachable(error) | Failure::Ambiguous(error) => Write::Unknown(error),
        Failure::SessionGone => Write::Refused(Refusal::Precondition),
        Failure::Rejected(detail) => Write::Refused(Refusal::Rejected(detail)),
    }
}

/// Converts a ZooKeeper error code to a refused write.
fn refusal<T>(code: Code) -> Write<T> {
    Write::Refused(match code {
        Code::NoNode | Code::NodeExists | Code::BadVersion | Code::NotEmpty => {
            Refusal::Precondition
        }
        Code::NoAuth => Refusal::Rejected(
            "zookeeper: not permitted (NoAuth); see zookeeper.auth_data and the nodes' ACLs"
                .to_owned(),
        ),
        other => Refusal::Rejected(format!("zookeeper: {other:?}")),
    })
}

/// Interprets the answer to a `Get`. Returns `None` if the node does not exist.
fn found(answer: Option<Response>) -> Result<Option<(String, Stat)>, Failure> {
    match answer {
        Some((_, Ok(Reply::Data(value, stat)))) => Ok(Some((value, stat))),
        Some((_, Err(Code::NoNode))) => Ok(None),
        other => Err(Failure::Rejected(format!("zookeeper: {other:?}"))),
    }
}

fn index(zxid: i64) -> u64 {
    u64::try_from(zxid).unwrap_or(0)
}

fn lease(session: i64) -> Lease {
    Lease {
        token: LeaseToken {
            session: Some(session.to_string()),
            revision: Some(Revision(0)),
        },
    }
}

impl Zookeeper {
    /// How long a confirmed copy is trusted.
    fn settled(&self) -> Duration {
        copy::max_cache_age(self.timings.get().ttl)
    }

    fn error(&self, detail: impl Into<String>) -> DcsError {
        DcsError {
            store: format!("zookeeper {}", self.servers.describe()),
            detail: detail.into(),
            refuses: false,
        }
    }

    /// Sends a request to the reader task and waits for its reply.
    async fn read<T>(
        &self,
        what: impl FnOnce(oneshot::Sender<Result<T, String>>) -> reader::ReplyChannel,
    ) -> Result<T, DcsError> {
        let deadline = self.timings.deadline();
        let (answer, answered) = oneshot::channel();
        let asking = async {
            let gone = || "the reader has ended".to_owned();
            self.asking
                .send((deadline, what(answer)))
                .await
                .map_err(|_| gone())?;
            answered.await.map_err(|_| gone())?
        };
        match tokio::time::timeout(clock::now().until(deadline), asking).await {
            Ok(read) => read.map_err(|detail| self.error(detail)),
            Err(_) => {
                let why = self.servers.trouble();
                Err(self.error(why.unwrap_or_else(|| "no answer in time".to_owned())))
            }
        }
    }

    /// Reopens the owner's session, or opens a new one. Either way the session then has its full timeout.
    async fn reopen(&self, deadline: Moment, owner: &mut Owner) -> Result<(), Failure> {
        let timeout = i32::try_from(self.timings.get().ttl.as_millis()).unwrap_or(i32::MAX);
        loop {
            owner.connection = None;
            let mut wanted = owner
                .session
                .clone()
                .unwrap_or_else(|| Session::fresh(timeout));
            wanted.timeout = timeout;
            let sent = clock::now();
            match self.servers.connect(&wanted, owner.seen, deadline).await {
                Ok(connection) => {
                    let mut agreed = connection.session().clone();
                    if let Some(known) = &owner.session {
                        // After a ZooKeeper election, a session has the timeout that it was created with, whatever was negotiated since.
                        agreed.timeout = agreed.timeout.min(known.timeout);
                    } else if agreed.timeout > timeout {
                        tracing::warn!(
                            "zookeeper allows no session shorter than {} ms: a leader that vanishes is noticed after that, not after ttl; see minSessionTimeout",
                            agreed.timeout
                        );
                    }
                    owner.session = Some(agreed);
                    owner.connection = Some(connection);
                    owner.renewed = Some(sent);
                    return Ok(());
                }
                Err(NotConnected::Expired) if owner.session.is_some() => owner.session = None,
                Err(NotConnected::Expired) => {
                    return Err(Failure::Unreachable(self.error("a new session is refused")));
                }
                Err(NotConnected::Unreachable(detail)) => {
                    // A wiped server refuses clients that have seen a newer zxid than its own. After `ttl` the session's nodes are gone anyway, so
                    // start afresh.
                    let ttl = self.timings.get().ttl;
                    if owner.renewed.is_none_or(|at| clock::now().since(at) > ttl) {
                        owner.session = None;
                        owner.seen = 0;
                    }
                    return Err(Failure::Unreachable(self.error(detail)));
                }
            }
        }
    }

    /// Fails if the session's timeout is shorter than `ttl`. Such a session would let another member lead while this one still relies on its lease.
    fn long_enough(&self, owner: &Owner) -> Result<(), Failure> {
        let agreed = owner.session.as_ref().map_or(0, |session| session.timeout);
        let ttl = self.timings.get().ttl;
        if u128::try_from(agreed).unwrap_or(0) >= ttl.as_millis() {
            return Ok(());
        }
        let allowed = owner
            .connection
            .as_ref()
            .map_or(agreed, |it| it.session().timeout);
        Err(Failure::Rejected(format!(
            "zookeeper allows no session longer than {allowed} ms, ttl is {} s: lower ttl or raise maxSessionTimeout",
            ttl.as_secs()
        )))
    }

    /// Creates the leader node with this member's name, on its session.
    async fn write_leader(&self, over: Replaces<'_>) -> Write<Lease> {
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let deadline = self.timings.deadline();
        let mut owner = match self.renewed(deadline).await {
            Ok(owner) => owner,
            // Only a session was requested, so the leader key is unchanged.
            Err(failure) => return failed(failure),
        };
        self.write_leader_on(deadline, &mut owner, me, over).await
    }

    /// Creates the leader node on a session that has just been renewed and is long enough.
    async fn write_leader_on(
        &self,
        deadline: Moment,
        owner: &mut Owner,
        me: &str,
        over: Replaces<'_>,
    ) -> Write<Lease> {
        let path = self.keys.leader();
        let removal = match over {
            Replaces::Nobody => Ok(Some(Vec::new())),
            Replaces::This(leader) => self.removal(deadline, owner, leader).await,
            Replaces::Anybody => self.get(deadline, owner, &path).await.map(|found| {
                let delete = |(_, held): (String, Stat)| Request::delete(&path, held.version);
                Some(found.map(delete).into_iter().collect())
            }),
        };
        let answer = match removal {
            Ok(Some(steps)) if steps.is_empty() => {
                self.create(deadline, owner, &path, me, true).await
            }
            Ok(Some(mut steps)) => {
                steps.push(self.create_request(&path, me, true));
                self.one(deadline, owner, Request::Multi(steps)).await
            }
            Ok(None) => return Write::Refused(Refusal::Precondition),
            Err(failure) => return failed(failure),
        };
        let session = owner.id();
        let mine = |found: Option<&(String, Stat)>| {
            found.is_some_and(|(value, stat)| value == me && stat.owner == session)
        };
        match answer {
            Ok((zxid, Ok(_))) => {
                self.note(keys::LEADER, me, session, zxid);
                Write::Done(lease(session))
            }
            Ok((_, Err(Code::NodeExists | Code::NoNode | Code::BadVersion))) => {
                // If the node already holds this member's name on its session, it comes from this member's own request whose answer was lost.
                match self.get(deadline, owner, &path).await {
                    Ok(found) if mine(found.as_ref()) => Write::Done(lease(session)),
                    Ok(_) => Write::Refused(Refusal::Precondition),
                    Err(failure) => failed(failure),
                }
            }
            Ok((_, Err(code))) => refusal(code),
            Err(Failure::Ambiguous(error)) => {
                // A node that is absent or another member's proves nothing yet, because the request may still be in flight.
                match self.read_back(deadline, owner, &path).await {
                    Some(found) if mine(found.as_ref()) => Write::Done(lease(session)),
                    _ => Write::Unknown(error),
                }
            }
            Err(failure) => failed(failure),
        }
    }

    /// See [`Dcs::put`].
    async fn put_document(
        &self,
        document: Document,
        value: &str,
        expect: Expect,
    ) -> Write<Revision> {
        let deadline = self.timings.deadline();
        let path = self.keys.document(document);
        let mut owner = self.owner.lock().await;
        let set = |version: i32| Request::Set {
            path: path.clone(),
            data: value.to_owned(),
            version,
        };
        let answer = match expect {
            Expect::Absent => self.create(deadline, &mut owner, &path, value, false).await,
            Expect::At(at) => match self.version_at(deadline, &mut owner, &path, at).await {
                Ok(Some(version)) => self.one(deadline, &mut owner, set(version)).await,
                Ok(None) => return Write::Refused(Refusal::Precondition),
                Err(failure) => return failed(failure),
            },
            Expect::Anything => match self.one(deadline, &mut owner, set(ANY_VERSION)).await {
                Ok((_, Err(Code::NoNode))) => {
                    match self.create(deadline, &mut owner, &path, value, false).await {
                        Ok((_, Err(Code::NodeExists))) => {
                            self.one(deadline, &mut owner, set(ANY_VERSION)).await
                        }
                        other => other,
                    }
                }
                other => other,
            },
        };
        match answer {
            Ok((zxid, Ok(_))) => {
                self.note(document.key(), value, 0, zxid);
                Write::Done(Revision(index(zxid)))
            }
            Ok((_, Err(code))) => refusal(code),
            Err(Failure::Ambiguous(error)) => {
                match self.read_back(deadline, &mut owner, &path).await {
                    Some(Some((found, stat)))
                        if found == value && may_be_ours(index(stat.changed), expect) =>
                    {
                        Write::Done(Revision(index(stat.changed)))
                    }
                    _ => Write::Unknown(error),
                }
            }
            Err(failure) => failed(failure),
        }
    }
}

#[async_trait]
impl Dcs for Zookeeper {
    fn store(&self) -> &'static str {
        "zookeeper"
    }

    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError> {
        if freshness == Freshness::Recent
            && let Some(cluster) = self.copy.recent(self.settled())
        {
            return Ok(cluster);
        }
        self.read(reader::ReplyChannel::Cluster).await
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        self.read(reader::ReplyChannel::Groups).await
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.watches.send_replace(true);
        self.copy.changes()
    }

    async fn acquire(&self) -> Write<Lease> {
        self.write_leader(Replaces::Nobody).await
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        if self.name.as_ref() != Some(&leader.name) {
            return Write::Refused(Refusal::Precondition);
        }
        self.take_over(leader).await
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        self.write_leader(Replaces::This(from)).await
    }

    async fn take(&self) -> Write<Lease> {
        let deadline = self.timings.deadline();
        loop {
            let held_by = self.write_leader(Replaces::Anybody).await;
            let lost_a_race = matches!(held_by, Write::Refused(Refusal::Precondition));
            if !lost_a_race || clock::now().until(deadline) < MIN_STEP_TIMEOUT {
                return held_by;
            }
        }
    }

    async fn renew(&self, lease: &Lease) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let deadline = self.timings.deadline();
        let path = self.keys.leader();
        let mut owner = match self.renewed(deadline).await {
            Ok(owner) => owner,
            Err(failure) => return failed(failure),
        };
        let (value, stat) = match self.confirmed(deadline, &mut owner, &path).await {
            Ok(Some(found)) => found,
            Ok(None) => return Write::Refused(Refusal::Precondition),
            Err(failure) => return failed(failure),
        };
        let mine = value == me.as_str();
        if mine && owner.previous.contains(&stat.owner) {
            let held = Leader {
                name: me.clone(),
                revision: Revision(index(stat.changed)),
                session: Some(stat.owner.to_string()),
            };
            let over = Replaces::This(&held);
            let moved = self.write_leader_on(deadline, &mut owner, me.as_str(), over);
            return moved.await.map(|_| ());
        }
        // Refuse if the key holds another name, or the same name on a session that was never this member's.
        if mine && stat.owner == owner.id() && owner.owns(stat.owner, &lease.token) {
            Write::Done(())
        } else {
            Write::Refused(Refusal::Precondition)
        }
    }

    async fn release(&self, lease: Lease) -> Write {
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let deadline = self.timings.deadline();
        let path = self.keys.leader();
        let mut owner = self.owner.lock().await;
        let held = match self.get(deadline, &mut owner, &path).await {
            Ok(Some((value, stat))) if value == me && owner.owns(stat.owner, &lease.token) => stat,
            Ok(_) => return Write::Refused(Refusal::Precondition),
            Err(failure) => return failed(failure),
        };
        let delete = Request::delete(&path, held.version);
        match self.one(deadline, &mut owner, delete).await {
            Ok((zxid, Ok(_))) => {
                self.copy.wrote(keys::LEADER, None, index(zxid));
                Write::Done(())
            }
            Ok((_, Err(code))) => refusal(code),
            Err(Failure::Ambiguous(error)) => {
                match self.read_back(deadline, &mut owner, &path).await {
                    Some(Some((_, stat))) if stat.owner == held.owner => Write::Unknown(error),
                    Some(_) => Write::Done(()),
                    None => Write::Unknown(error),
                }
            }
            // The node was deleted with its session.
            Err(Failure::SessionGone) => Write::Done(()),
            Err(failure) => failed(failure),
        }
    }

    async fn hand_over(&self, lease: Lease, _candidate: &Member) -> (Write, Option<Lease>) {
        (Write::Refused(Refusal::Precondition), Some(lease))
    }

    async fn put_member(&self, value: &str) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let deadline = self.timings.deadline();
        let relative = format!("{}{me}", keys::MEMBERS);
        let path = self.keys.member(me);
        let mut owner = self.owner.lock().await;
        let ttl = self.timings.get().ttl;
        // A leader has already renewed its session in this turn.
        let just_renewed = owner.connection.is_some()
            && owner
                .renewed
                .is_some_and(|at| clock::now().since(at) < ttl / 10);
        if !just_renewed && let Err(failure) = self.reopen(deadline, &mut owner).await {
            return failed(failure);
        }
        let known = self.copy.recent_key(&relative, self.settled());
        let mut session = owner.id();
        if known.is_some_and(|known| {
            known.session == Some(session.to_string()) && wire::same_text(&known.value, value)
        }) {
            return Write::Done(());
        }
        let found = match self.get(deadline, &mut owner, &path).await {
            Ok(found) => found,
            Err(failure) => return failed(failure),
        };
        // While the leader key is on a previous session, of this process or the last, keep the member node there too. Moving the key depends on
        // that; see `removal`.
        if let Some((_, stat)) = &found
            && ![0, session].contains(&stat.owner)
        {
            match self.get(deadline, &mut owner, &self.keys.leader()).await {
                Ok(Some((_, leader))) if leader.owner == stat.owner => session = leader.owner,
                Ok(_) => {}
                Err(failure) => return failed(failure),
            }
        }
        let answer = match found {
            None => self.create(deadline, &mut owner, &path, value, true).await,
            Some((held, stat)) if stat.owner == session => {
                if wire::same_text(&held, value) {
                    return Write::Done(());
                }
                let set = Request::Set {
                    path,
                    data: value.to_owned(),
                    version: ANY_VERSION,
                };
                self.one(deadline, &mut owner, set).await
            }
            Some((_, stat)) => {
                let steps = vec![
                    Request::delete(&path, stat.version),
                    self.create_request(&path, value, true),
                ];
                self.one(deadline, &mut owner, Request::Multi(steps)).await
            }
        };
        match answer {
            Ok((zxid, Ok(_))) => {
                self.note(&relative, value, session, zxid);
                Write::Done(())
            }
            Ok((_, Err(code))) => refusal(code),
            Err(failure) => failed(failure),
        }
    }

    async fn delete_member(&self) -> Write {
        let Some(me) = &self.name else {
            return nameless();
        };
        let deadline = self.timings.deadline();
        let mut owner = self.owner.lock().await;
        let delete = Request::delete(&self.keys.member(me), ANY_VERSION);
        match self.one(deadline, &mut owner, delete).await {
            Ok((zxid, Ok(_))) => {
                let relative = format!("{}{me}", keys::MEMBERS);
                self.copy.wrote(&relative, None, index(zxid));
                Write::Done(())
            }
            Ok((_, Err(Code::NoNode))) => Write::Done(()),
            Ok((_, Err(code))) => refusal(code),
            Err(failure) => failed(failure),
        }
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        let written = self.put_document(document, value, expect).await;
        SIZE_LIMIT.explain(document.key(), value, written)
    }

    /// `sync` is emptied instead of deleted, as in Patroni, so that its version keeps counting.
    async fn delete(&self, document: Document, expect: Expect) -> Write {
        if document == Document::Sync && expect != Expect::Absent {
            return self.put(document, "{}", expect).await.map(drop);
        }
        let deadline = self.timings.deadline();
        let path = self.keys.document(document);
        let mut owner = self.owner.lock().await;
        let version = match expect {
            Expect::At(at) => match self.version_at(deadline, &mut owner, &path, at).await {
                Ok(Some(version)) => version,
                Ok(None) => return Write::Refused(Refusal::Precondition),
                Err(failure) => return failed(failure),
            },
            Expect::Anything | Expect::Absent => ANY_VERSION,
        };
        let delete = Request::delete(&path, version);
        match self.one(deadline, &mut owner, delete).await {
            Ok((zxid, Ok(_))) => {
                self.copy.wrote(document.key(), None, index(zxid));
                Write::Done(())
            }
            Ok((_, Err(Code::NoNode))) if !matches!(expect, Expect::At(_)) => Write::Done(()),
            Ok((_, Err(code))) => refusal(code),
            Err(Failure::Ambiguous(error)) => {
                match self.read_back(deadline, &mut owner, &path).await {
                    Some(None) => Write::Done(()),
                    _ => Write::Unknown(error),
                }
            }
            Err(failure) => failed(failure),
        }
    }

    async fn delete_cluster(&self) -> Write {
        let deadline = self.timings.deadline();
        let base = self.keys.prefix().trim_end_matches('/').to_owned();
        let mut owner = self.owner.lock().await;
        // Depth first; what members write in the meantime is found in the next pass.
        loop {
            let mut open = vec![base.clone()];
            let mut found = Vec::new();
            while let Some(path) = open.pop() {
                let children = Request::Children {
                    path: path.clone(),
                    watch: false,
                };
                match self.one(deadline, &mut owner, children).await {
                    Ok((_, Ok(Reply::Children(names)))) => {
                        open.extend(names.iter().map(|name| format!("{path}/{name}")));
                        found.push(path);
                    }
                    Ok((_, Ok(_) | Err(Code::NoNode))) => {}
                    Ok((_, Err(code))) => return refusal(code),
                    Err(failure) => return failed(failure),
                }
            }
            if found.is_empty() {
                self.copy.set_alive(false);
                return Write::Done(());
            }
            let deletions: Vec<Request> = found
                .into_iter()
                .rev()
                .map(|path| Request::delete(&path, ANY_VERSION))
                .collect();
            match self.ask(deadline, &mut owner, &deletions).await {
                Ok(answers) => {
                    let denied = answers.into_iter().find_map(|(_, answer)| match answer {
                        Err(code @ (Code::NoAuth | Code::Other(_))) => Some(code),
                        _ => None,
                    });
                    if let Some(code) = denied {
                        return refusal(code);
                    }
                }
                Err(failure) => return failed(failure),
            }
        }
    }

    fn set_timings(&self, ttl: Duration, retry_timeout: Duration) {
        self.timings.set(ttl, retry_timeout);
    }

    /// Closes the connection without ending the session, so the keys of a stopping member stay until the session expires.
    async fn leave(&self) {
        self.owner.lock().await.connection = None;
    }
}

impl super::Backend for Zookeeper {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_with_ports_and_a_path() {
        let hosts = ["zk1", "zk2:2182", "[fd00::1]:2181/patroni"].map(str::to_owned);
        let (addresses, chroot) = addresses(&hosts).unwrap();
        assert_eq!(addresses, ["zk1:2181", "zk2:2182", "[fd00::1]:2181"]);
        assert_eq!(chroot, "/patroni");
        assert!(super::addresses(&[]).is_err());
    }

    #[test]
    fn permissions_of_principals() {
        let settings = [
            ("CN=pg".to_owned(), vec!["ALL".to_owned()]),
            (
                "digest:u:hash".to_owned(),
                vec!["read".to_owned(), "WRITE".to_owned()],
            ),
        ];
        let acls = acls(&settings.into()).unwrap();
        assert_eq!((acls[0].scheme.as_str(), acls[0].permissions), ("x509", 31));
        assert_eq!(
            (acls[1].scheme.as_str(), acls[1].id.as_str()),
            ("digest", "u:hash")
        );
        assert_eq!(acls[1].permissions, 3);
        let unknown = [("x".to_owned(), vec!["FLY".to_owned()])];
        assert!(super::acls(&unknown.into()).is_err());
    }
}
