//! The embedded store: a log that the agents and witnesses replicate among themselves with openraft. It needs no other server.
//!
//! Every member that has `raft.self_addr` is a Raft node with its own directory, and `ctl` is a client of a node. Any node forwards calls to the Raft
//! leader. Reads are linearizable unless the caller accepts a recent copy. Each ephemeral key has its own time to live (spec/dcs.md §4.4). Every node
//! measures that time itself and the Raft leader proposes the expiry, so a new Raft leader does not restart the count. Patroni's own Raft protocol is
//! not supported (spec/dcs.md §5.8), so Patroni and Howdah members cannot share a cluster.
//!
//! The leader key carries its holder's name and a random token of the process, so that two processes with one name do not share the lock. Nothing is
//! renewed in the background, so a hung loop loses the lock.

mod client;
mod disk;
mod election_timeout;
mod first_password;
mod fork;
mod member_records;
mod messages;
mod node;
pub(super) mod partners;
mod peer;
pub(crate) mod private;
mod state;
#[cfg(test)]
mod tests;
mod transport;
mod witness;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::wire::{self, Entry};
use howdah_core::cluster::{Cluster, Leader, Member};
use howdah_core::secret::Secret;
use howdah_core::types::{Moment, Revision};
use howdah_member::dcs::keys::{self, Keys};
use howdah_member::dcs::{
    Dcs, DcsError, Document, Expect, Freshness, Identity, Lease, LeaseToken, Refusal, Write,
};
use tokio::sync::watch;

use self::client::Client;
use self::messages::{Reply, Request};
use self::node::Running;
use self::state::{Action, Change, Command, Guard, Outcome, StoredKey};
use self::transport::{ClientMember, Credentials, Introduction};
use super::calls::{SharedTimings, nameless};
use super::voters::{StoreNode, VoterChange};
use crate::Store;

pub(super) use self::disk::stored;
pub use self::witness::witness;

/// Patroni's defaults for `min_timeout`, `max_timeout` and `append_entries_period`.
const DEFAULT_TIMES: (Duration, Duration, Duration) = (
    Duration::from_millis(400),
    Duration::from_millis(1400),
    Duration::from_millis(100),
);

/// How many nodes are asked for the voters if none of them has a leader.
const LISTING_ATTEMPTS: usize = 3;
/// The pause before a change of the voters that is not done yet is requested again.
const VOTERS_RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long the health check of a witness waits for a connection.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Translates an address before it is dialled. Tests use it to simulate faulty networks.
#[doc(hidden)]
pub type AddressMap = Arc<dyn Fn(&str) -> String + Send + Sync>;

/// The settings of a Raft node, named as in the `raft` section (spec/dcs.md §5.8). That section's parser rejects inconsistent times.
#[derive(Clone)]
pub struct NodeSettings {
    /// The base path of the PostgreSQL cluster (`/namespace/scope`). Nodes of another cluster are refused. Empty for a witness, which serves any
    /// cluster.
    pub cluster: String,
    /// `host:port` of this node as the others reach it.
    pub self_addr: String,
    /// The `host:port` to listen on, or `None` for `self_addr`.
    pub bind_addr: Option<String>,
    /// The other nodes. Every node is configured with the same set of addresses.
    pub partner_addrs: Vec<String>,
    /// The nodes that keep their votes while they are stopped. If it is empty, all do.
    pub permanent_addrs: Vec<String>,
    /// The directory under which the node creates `howdah.raft` for its log.
    pub data_dir: PathBuf,
    /// The shared secret.
    pub password: Option<Secret>,
    /// A second secret, which is accepted too, and tried if the first is refused.
    pub other_password: Option<Secret>,
    /// The node is not on the network ([`private`]).
    pub is_private: bool,
    /// No peer without the password is admitted, not even while the nodes get their first one.
    pub needs_password: bool,
    /// The shortest election timeout.
    pub min_timeout: Duration,
    /// The longest election timeout.
    pub max_timeout: Duration,
    /// Limit for connecting and for silence on a connection.
    pub connection_timeout: Duration,
    /// Pause between two heartbeats.
    pub append_entries_period: Duration,
    /// How long a node that no other node lists may be silent before it loses its vote.
    pub retire_after: Duration,
    /// Lets tests route connections through a proxy.
    #[doc(hidden)]
    pub detour: Option<AddressMap>,
}

impl NodeSettings {
    /// Returns the settings of one node, with Patroni's default times.
    #[must_use]
    pub fn new(
        cluster: impl Into<String>,
        self_addr: impl Into<String>,
        data_dir: PathBuf,
    ) -> Self {
        NodeSettings {
            cluster: cluster.into(),
            self_addr: self_addr.into(),
            bind_addr: None,
            partner_addrs: Vec::new(),
            permanent_addrs: Vec::new(),
            data_dir,
            password: None,
            other_password: None,
            is_private: false,
            needs_password: false,
            min_timeout: DEFAULT_TIMES.0,
            max_timeout: DEFAULT_TIMES.1,
            connection_timeout: Duration::from_millis(3500),
            append_entries_period: DEFAULT_TIMES.2,
            retire_after: Duration::from_secs(60),
            detour: None,
        }
    }

    /// Builds the settings from the `raft` section. `self_addr` is that section's address. `cluster` is the base path, or empty for a witness.
    #[must_use]
    pub fn from_section(section: &howdah_config::Raft, self_addr: &str, cluster: &str) -> Self {
        let (bind_addr, password) = match section.is_private {
            true => (
                private::BIND_ADDRESS,
                Some(Secret::new(howdah_config::secrets::password())),
            ),
            false => (section.bind_addr.as_str(), section.password.clone()),
        };
        NodeSettings {
            bind_addr: Some(bind_addr.to_owned()),
            partner_addrs: section.partner_addrs.clone(),
            permanent_addrs: section.permanent_addrs.clone(),
            password,
            other_password: section
                .other_password
                .clone()
                .filter(|_| !section.is_private),
            is_private: section.is_private,
            needs_password: section.needs_password || section.is_private,
            min_timeout: section.min_timeout,
            max_timeout: section.max_timeout,
            connection_timeout: section.connection_timeout,
            append_entries_period: section.append_entries_period,
            ..NodeSettings::new(cluster, self_addr, section.data_dir.clone())
        }
    }

    /// The time between heartbeats.
    ///
    /// With all times at their defaults, Patroni's 0.1 s is not needed. An election begins at least 0.9 s after the last heartbeat, so one heartbeat
    /// every 0.25 s tolerates two lost ones, and an idle cluster does less work. Otherwise it is one and a half `append_entries_period`.
    fn heartbeat(&self) -> Duration {
        let times = (
            self.min_timeout,
            self.max_timeout,
            self.append_entries_period,
        );
        if times == DEFAULT_TIMES {
            howdah_support::clock::BEAT / 4
        } else {
            self.append_entries_period * 3 / 2
        }
    }

    /// The addresses of the other nodes, sorted. This node's own address is ignored if it is listed.
    fn partners(&self) -> Vec<String> {
        let mut partners: Vec<String> = self
            .partner_addrs
            .iter()
            .map(|address| address.trim().to_owned())
            .filter(|address| !address.is_empty() && *address != self.self_addr)
            .collect();
        partners.sort();
        partners.dedup();
        partners
    }

    /// All nodes, sorted.
    fn configured(&self) -> Vec<String> {
        let mut all = self.partners();
        all.push(self.self_addr.clone());
        all.sort();
        all
    }
}

/// A running Raft node. It stops when its last clone and the last store that uses it are dropped.
#[derive(Clone)]
pub struct RaftNode(Arc<Running>);

impl RaftNode {
    /// Starts a node, which forms or joins its cluster in the background.
    ///
    /// # Errors
    /// Fails if the directory is unusable or in use, or if the address cannot be bound.
    pub async fn start(settings: NodeSettings) -> anyhow::Result<RaftNode> {
        let running = node::start(settings, howdah_support::clock::now).await?;
        Ok(RaftNode(Arc::new(running)))
    }

    /// Returns the store through which the member `identity` uses this node.
    #[must_use]
    pub fn store(&self, identity: &Identity) -> Store {
        let address = &self.0.node.settings().self_addr;
        Arc::new(RaftStore::new(
            Access::Member(Arc::clone(&self.0)),
            identity,
            format!("raft {address}"),
        ))
    }
}

/// Starts this member's Raft node and returns its store. Returns before the node has found its cluster; store calls wait for that until their
/// deadline.
///
/// # Errors
/// Fails when [`RaftNode::start`] does.
pub async fn open(settings: NodeSettings, identity: &Identity) -> anyhow::Result<Store> {
    Ok(RaftNode::start(settings).await?.store(identity))
}

/// Returns a store for a process that is not a Raft node (`ctl`). It connects at the first call, to whichever address answers.
#[must_use]
pub fn client(addresses: Vec<String>, password: Option<Secret>, identity: &Identity) -> Store {
    client_with_passwords(addresses, [password, None], identity, None)
}

/// Like [`client`], with a second password for nodes that refuse the first. `api_url` is the configured URL of the member that `identity` names.
#[must_use]
pub(crate) fn client_with_passwords(
    addresses: Vec<String>,
    passwords: [Option<Secret>; 2],
    identity: &Identity,
    api_url: Option<String>,
) -> Store {
    let name = format!("raft {}", addresses.join(","));
    let member = identity.name.as_ref().map(|name| ClientMember {
        key: Keys::of(identity).member(name),
        api_url,
    });
    let client = Client::new(addresses, passwords, identity.base.clone(), member);
    Arc::new(RaftStore::new(Access::Client(client), identity, name))
}

/// Checks that a witness answers at this address.
///
/// # Errors
/// Fails if the connection or the handshake fails, or if the node that answers is a member.
pub async fn check_witness(address: (&str, u16), password: Option<&Secret>) -> io::Result<()> {
    let credentials = Credentials {
        introduction: Introduction {
            address: "healthcheck".to_owned(),
            ..Introduction::default()
        },
        secret: password.cloned(),
        ..Credentials::default()
    };
    let stream = howdah_support::dial::dial_as_local(address.0, address.1, CHECK_TIMEOUT).await?;
    let peer = credentials.connect(stream, None).await?.peer;
    if peer.cluster.is_empty() {
        Ok(())
    } else {
        Err(io::Error::other("a member answers, not a witness"))
    }
}

/// How a store reaches the nodes.
enum Access {
    Member(Arc<Running>),
    Client(Client),
}

impl Access {
    /// Sends a request about the voters.
    async fn ask(&self, request: impl Fn() -> Request, deadline: Moment) -> Result<Reply, String> {
        match self {
            Access::Member(running) => Ok(running.node.answer(request()).await),
            Access::Client(client) => client
                .ask(request, deadline)
                .await
                .map_err(|why| format!("{why} (a majority of the voters must be running)")),
        }
    }

    fn command(&self, action: Action) -> Command {
        match self {
            Access::Member(running) => running.node.command(action),
            Access::Client(client) => client.command(action),
        }
    }

    async fn submit(&self, command: &Command, deadline: Moment) -> Result<Outcome, String> {
        match self {
            Access::Member(running) => {
                let node = &running.node;
                let outcome = node.unless_last(node.submit(command, deadline)).await?;
                if let Outcome::Done(index) = outcome {
                    // Wait until the write is applied locally, so that a member reads its own writes on a Raft follower too.
                    let left = howdah_support::clock::now().until(deadline);
                    let mut applied = running.node.shared().index.subscribe();
                    running.node.seen.fetch_max(index, Ordering::SeqCst);
                    let _ = tokio::time::timeout(left, applied.wait_for(|at| *at >= index)).await;
                }
                Ok(outcome)
            }
            Access::Client(client) => client.submit(command, deadline).await,
        }
    }

    async fn records(
        &self,
        prefix: &str,
        freshness: Freshness,
        deadline: Moment,
    ) -> Result<Vec<(String, StoredKey)>, String> {
        match self {
            Access::Member(running) => {
                let node = &running.node;
                let applied = || {
                    node.shared()
                        .read(|it| it.last.map_or(0, |last| last.index))
                };
                // A node applies its log again after each start, so its copy can be older than what this member has seen.
                let seen = node.seen.load(Ordering::SeqCst);
                let is_behind = seen == 0 || applied() < seen;
                if freshness == Freshness::Latest || is_behind || !node.is_recent() {
                    node.unless_last(node.catch_up(deadline)).await?;
                }
                let records = node.records(prefix);
                node.seen.fetch_max(applied(), Ordering::SeqCst);
                Ok(records)
            }
            Access::Client(client) => client.records(prefix, deadline).await,
        }
    }
}

/// Implements [`Dcs`] with Raft commands.
struct RaftStore {
    access: Access,
    keys: Keys,
    name: Option<howdah_core::types::MemberName>,
    /// A random token of this process. It marks the keys that the process owns.
    owner: String,
    timings: SharedTimings,
    /// The name of the store in messages.
    store: String,
}

impl RaftStore {
    fn new(access: Access, identity: &Identity, store: String) -> Self {
        RaftStore {
            access,
            keys: Keys::of(identity),
            name: identity.name.clone(),
            owner: format!("{:016x}", rand::random::<u64>()),
            timings: SharedTimings::new(identity.timings()),
            store,
        }
    }

    fn ttl(&self) -> u64 {
        u64::try_from(self.timings.get().ttl.as_millis()).unwrap_or(u64::MAX)
    }

    fn error(&self, detail: String) -> DcsError {
        DcsError {
            store: self.store.clone(),
            detail,
            refuses: false,
        }
    }

    async fn records(
        &self,
        keys: &Keys,
        freshness: Freshness,
    ) -> Result<Vec<(String, StoredKey)>, DcsError> {
        self.access
            .records(keys.prefix(), freshness, self.timings.deadline())
            .await
            .map_err(|detail| self.error(detail))
    }

    async fn write(&self, guards: Vec<Guard>, changes: Vec<Change>) -> Write<Revision> {
        let command = self.access.command(Action::Write { guards, changes });
        if let Some(why) = command.size_error() {
            return Write::Refused(Refusal::Rejected(why));
        }
        match self.access.submit(&command, self.timings.deadline()).await {
            Ok(Outcome::Done(index)) => Write::Done(Revision(index)),
            Ok(Outcome::Refused) => Write::Refused(Refusal::Precondition),
            Err(detail) => Write::Unknown(self.error(detail)),
        }
    }

    fn put_leader(&self, name: &str, owner: &str, renews: bool) -> Change {
        Change::Put {
            key: self.keys.leader(),
            value: name.to_owned(),
            ttl: Some(self.ttl()),
            owner: Some(owner.to_owned()),
            renews,
        }
    }

    /// Writes this member's name and this process's token into the leader key, if `guards` hold.
    async fn write_leader(&self, guards: Vec<Guard>, renews: bool) -> Write<Lease> {
        let Some(name) = &self.name else {
            return nameless();
        };
        let change = self.put_leader(name.as_str(), &self.owner, renews);
        let written = self.write(guards, vec![change]).await;
        written.map(|revision| self.lease(Some(revision)))
    }

    /// Returns a guard that holds if the leader key has this member's name and the session of `lease`.
    fn mine(&self, lease: &Lease) -> Option<Guard> {
        Some(Guard::Holds {
            key: self.keys.leader(),
            value: Some(self.name.as_ref()?.as_str().to_owned()),
            revision: None,
            owner: Some(lease.token.session.clone()?),
        })
    }

    fn lease(&self, revision: Option<Revision>) -> Lease {
        Lease {
            token: LeaseToken {
                session: Some(self.owner.clone()),
                revision,
            },
        }
    }

    fn expected(key: &str, expect: Expect) -> Vec<Guard> {
        match expect {
            Expect::Anything => Vec::new(),
            Expect::Absent => vec![Guard::Absent(key.to_owned())],
            Expect::At(revision) => vec![Guard::Holds {
                key: key.to_owned(),
                value: None,
                revision: Some(revision.0),
                owner: None,
            }],
        }
    }
}

fn entries<'a>(
    keys: &'a Keys,
    records: &'a [(String, StoredKey)],
) -> impl Iterator<Item = Entry<'a>> {
    records.iter().filter_map(|(key, record)| {
        Some(Entry {
            key: keys.relative(key)?,
            value: &record.value,
            revision: Revision(record.revision),
            session: record.owner.as_deref(),
        })
    })
}

#[async_trait]
impl Dcs for RaftStore {
    fn store(&self) -> &'static str {
        "raft"
    }

    async fn load(&self, freshness: Freshness) -> Result<Cluster, DcsError> {
        let records = self.records(&self.keys, freshness).await?;
        Ok(wire::assemble(entries(&self.keys, &records)))
    }

    async fn load_groups(&self) -> Result<BTreeMap<u32, Cluster>, DcsError> {
        let all = self.keys.of_all_groups();
        let records = self.records(&all, Freshness::Latest).await?;
        Ok(keys::assemble_groups(entries(&all, &records)))
    }

    fn has_removed_voter_on(&self, host: &str) -> bool {
        matches!(&self.access, Access::Member(running) if running.node.has_removed_voter_on(host))
    }

    fn has_ordered_copy(&self) -> bool {
        true
    }

    fn takes_concurrent_writes(&self) -> bool {
        true
    }

    fn is_refused(&self) -> bool {
        match &self.access {
            Access::Member(running) => running.node.troubles.is_refused(),
            Access::Client(client) => client.is_refused(),
        }
    }

    fn changes(&self) -> watch::Receiver<u64> {
        match &self.access {
            Access::Member(running) => running.node.shared().changes.subscribe(),
            Access::Client(client) => client.changes(),
        }
    }

    async fn acquire(&self) -> Write<Lease> {
        let absent = vec![Guard::Absent(self.keys.leader())];
        match self.write_leader(absent, false).await {
            Write::Refused(Refusal::Precondition) => {
                // The key may be this process's own, from an earlier request whose answer was lost. That is not a lost race.
                let lease = self.lease(None);
                self.renew(&lease).await.map(|()| lease)
            }
            other => other,
        }
    }

    async fn adopt(&self, leader: &Leader) -> Write<Lease> {
        match &self.name {
            None => nameless(),
            Some(name) if *name != leader.name => Write::Refused(Refusal::Precondition),
            Some(_) => self.take_over(leader).await,
        }
    }

    async fn take_over(&self, from: &Leader) -> Write<Lease> {
        let unchanged = vec![Guard::Holds {
            key: self.keys.leader(),
            value: Some(from.name.as_str().to_owned()),
            revision: Some(from.revision.0),
            owner: None,
        }];
        self.write_leader(unchanged, true).await
    }

    async fn take(&self) -> Write<Lease> {
        self.write_leader(Vec::new(), false).await
    }

    async fn renew(&self, lease: &Lease) -> Write {
        let Some(mine) = self.mine(lease) else {
            return nameless();
        };
        let renewal = Change::Renew {
            key: self.keys.leader(),
            ttl: self.ttl(),
        };
        self.write(vec![mine], vec![renewal]).await.map(drop)
    }

    async fn release(&self, lease: Lease) -> Write {
        let Some(mine) = self.mine(&lease) else {
            return nameless();
        };
        let change = Change::Delete(self.keys.leader());
        self.write(vec![mine], vec![change]).await.map(drop)
    }

    async fn hand_over(&self, lease: Lease, candidate: &Member) -> (Write, Option<Lease>) {
        let (Some(mine), Some(session)) = (self.mine(&lease), &candidate.session) else {
            return (Write::Refused(Refusal::Precondition), Some(lease));
        };
        let alive = Guard::Holds {
            key: self.keys.member(&candidate.name),
            value: None,
            revision: None,
            owner: Some(session.clone()),
        };
        let change = self.put_leader(candidate.name.as_str(), session, false);
        match self.write(vec![mine, alive], vec![change]).await {
            Write::Done(_) => (Write::Done(()), None),
            // If the outcome is unknown, the next renewal shows who holds the key.
            other => (other.map(drop), Some(lease)),
        }
    }

    async fn put_member(&self, value: &str) -> Write {
        let Some(name) = &self.name else {
            return nameless();
        };
        let change = Change::Put {
            key: self.keys.member(name),
            value: value.to_owned(),
            ttl: Some(self.ttl()),
            owner: Some(self.owner.clone()),
            renews: true,
        };
        self.write(Vec::new(), vec![change]).await.map(drop)
    }

    async fn delete_member(&self) -> Write {
        let Some(name) = &self.name else {
            return nameless();
        };
        let change = Change::Delete(self.keys.member(name));
        self.write(Vec::new(), vec![change]).await.map(drop)
    }

    async fn put(&self, document: Document, value: &str, expect: Expect) -> Write<Revision> {
        let key = self.keys.document(document);
        let guards = Self::expected(&key, expect);
        let change = Change::permanent(key, value);
        self.write(guards, vec![change]).await
    }

    async fn delete(&self, document: Document, expect: Expect) -> Write {
        let key = self.keys.document(document);
        let guards = Self::expected(&key, expect);
        self.write(guards, vec![Change::Delete(key)])
            .await
            .map(drop)
    }

    async fn delete_cluster(&self) -> Write {
        let change = Change::DeleteBelow(self.keys.prefix().to_owned());
        self.write(Vec::new(), vec![change]).await.map(drop)
    }

    fn set_timings(&self, ttl: Duration, retry_timeout: Duration) {
        self.timings.set(ttl, retry_timeout);
    }

    fn disk_trouble(&self) -> Option<howdah_member::dcs::DiskTrouble> {
        match &self.access {
            Access::Member(running) => running.node.shared().disk_trouble(),
            _ => None,
        }
    }

    fn step_aside(&self) {
        if let Access::Member(running) = &self.access {
            running.node.step_aside();
        }
    }

    fn expect_stop(&self) {
        if let Access::Member(running) = &self.access {
            running.node.expect_stop();
        }
    }

    async fn leave(&self) {
        if let Access::Member(running) = &self.access {
            running.node.leave().await;
        }
    }
}

#[async_trait]
impl super::Backend for RaftStore {
    fn open_to_strangers(&self) -> Option<String> {
        match &self.access {
            Access::Member(running) => running.node.open_to_strangers(),
            Access::Client(_) => None,
        }
    }

    fn token_digest(&self) -> Option<String> {
        match &self.access {
            Access::Member(_) => None,
            Access::Client(client) => client.token_digest(),
        }
    }

    fn copy(&self) -> Option<howdah_core::member_state::StoreCopy> {
        match &self.access {
            Access::Member(running) => running.node.copy(),
            Access::Client(_) => None,
        }
    }

    async fn voters(&self) -> Result<Vec<StoreNode>, String> {
        let deadline = self.timings.deadline();
        let mut listed = Err("unexpected answer".to_owned());
        for _ in 0..LISTING_ATTEMPTS {
            match self.access.ask(|| Request::Voters, deadline).await {
                Ok(Reply::Voters(nodes)) if nodes.iter().any(|node| node.leads) => {
                    return Ok(nodes);
                }
                Ok(Reply::Voters(nodes)) => listed = Ok(nodes),
                Ok(Reply::Failed(why)) | Err(why) => return listed.or(Err(why)),
                Ok(_) => {}
            }
            // The node may be cut off from the others, with an outdated list.
            match &self.access {
                Access::Client(client) => client.pass_over(),
                Access::Member(_) => break,
            }
        }
        listed
    }

    async fn change_voters(&self, change: VoterChange) -> Result<(), String> {
        let deadline = self.timings.deadline();
        let request = || Request::ChangeVoters {
            change: change.clone(),
            forwarded: false,
        };
        loop {
            let why = match self.access.ask(request, deadline).await? {
                Reply::VotersChanged => return Ok(()),
                Reply::Rejected(why) => return Err(why),
                Reply::Pending(why) | Reply::Failed(why) => why,
                _ => "unexpected answer".to_owned(),
            };
            // An attempt that the deadline cuts short would replace this reason with a timeout.
            if howdah_support::clock::now().until(deadline) < VOTERS_RETRY_DELAY * 5 {
                return Err(why);
            }
            tokio::time::sleep(VOTERS_RETRY_DELAY).await;
        }
    }
}

/// A client that changes the store from outside the cluster, for the test suite that checks every store.
#[doc(hidden)]
pub struct ExternalClient(Client);

#[doc(hidden)]
impl ExternalClient {
    #[must_use]
    pub fn new(addresses: Vec<String>, password: Option<Secret>) -> Self {
        ExternalClient(Client::new(
            addresses,
            [password, None],
            String::new(),
            None,
        ))
    }

    async fn act(&self, changes: Vec<Change>) -> Result<(), String> {
        let guards = Vec::new();
        let command = self.0.command(Action::Write { guards, changes });
        let deadline = howdah_support::clock::now() + Duration::from_secs(20);
        self.0.submit(&command, deadline).await.map(|_| ())
    }

    /// Writes a key directly, bypassing the members.
    ///
    /// # Errors
    /// Fails if the write is rejected, or if no node answers within 20 s.
    pub async fn put(&self, key: &str, value: &str) -> Result<(), String> {
        self.act(vec![Change::permanent(key.to_owned(), value)])
            .await
    }

    /// Removes every key with this owner.
    ///
    /// # Errors
    /// Fails if no node answers within 20 s.
    pub async fn end_session(&self, owner: &str) -> Result<(), String> {
        let deadline = howdah_support::clock::now() + Duration::from_secs(20);
        let records = self.0.records("/", deadline).await?;
        let owned = records
            .into_iter()
            .filter(|(_, record)| record.owner.as_deref() == Some(owner))
            .map(|(key, _)| Change::Delete(key))
            .collect();
        self.act(owned).await
    }
}
