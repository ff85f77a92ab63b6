//! Decides whom a node admits without a password: this host, the other nodes, and the members that it knows as its `clients`.
//!
//! A caller is another node if it comes from that node's address. NAT hides the address, so a node also sends a random token, and the callee dials
//! the node's address and asks whether the token is its own. That needs nothing on disk, so a node with a new volume is admitted like any other.
//!
//! Everybody is admitted while the store may have a client member that it cannot recognise (`member_records`).

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::dial;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::super::client::CLIENT;
use super::super::member_records::{self, Admitted};
use super::super::messages::{Numbered, Reply, Request};
use super::super::partners::ENQUIRY;
use super::super::state::Action;
use super::super::transport::{Arrival, Connection, Introduction, Token, dial_back};
use super::super::{first_password, fork};
use super::Node;

/// A caller shows only the first 200 characters.
const REFUSAL: &str = "without a password, the store admits only its nodes and known members. A router, patronictl elsewhere or a new member needs PATRONI_RAFT_PASSWORD. For a new node, run `patronictl voters add ADDRESS`";
/// How many addresses of strangers are kept for `patronictl check`.
const MAX_STRANGERS: usize = 16;
/// How long a store that has no record of its members stays open after the first of them has called.
const FIRST_CALLS_PERIOD: Duration = Duration::from_secs(600);
/// How often a node with its first password asks whether the other voters have it.
const PASSWORD_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What this node has found at another node's address.
#[derive(Default)]
struct Found {
    has_password: bool,
    token: Option<Token>,
}

pub(super) struct Callers {
    pub(super) token: Token,
    /// This node has a password, and still talks to peers that have none.
    pub(super) awaits_password: watch::Sender<bool>,
    found: Mutex<HashMap<String, Found>>,
    /// The addresses that `patronictl voters add` has named.
    invited: Mutex<BTreeSet<String>>,
    /// The clients that were admitted only because the store is open.
    strangers: Mutex<BTreeSet<IpAddr>>,
    /// When the store last had a cluster without a record of any member.
    last_unrecorded: Mutex<Option<Moment>>,
}

impl Callers {
    pub(super) fn new(awaits_password: bool) -> Callers {
        Callers {
            token: Token::random(),
            awaits_password: watch::Sender::new(awaits_password),
            found: Mutex::default(),
            invited: Mutex::default(),
            strangers: Mutex::default(),
            last_unrecorded: Mutex::default(),
        }
    }

    /// Notes the answer of a node that this one has called. What a caller says about itself proves nothing.
    pub(super) fn note_answer(&self, address: &str, node: &Introduction) {
        let mut found = lock(&self.found);
        found.entry(address.to_owned()).or_default().has_password = node.secured;
    }

    pub(super) fn invite(&self, address: &str, is_invited: bool) {
        match is_invited {
            true => lock(&self.invited).insert(address.to_owned()),
            false => lock(&self.invited).remove(address),
        };
    }
}

impl Node {
    fn admits_without_password(&self) -> bool {
        self.settings().password.is_none() || *self.who.callers.awaits_password.borrow()
    }

    /// Does the callee's side of the handshake. Returns `None` if the caller has got all that it may ask for.
    pub(super) async fn greet(
        self: &Arc<Self>,
        stream: TcpStream,
        from: IpAddr,
    ) -> io::Result<Option<(Connection, Admitted)>> {
        let arrival = Arrival::read(stream).await?;
        if let Some(token) = &arrival.peer.asks_about {
            let is_mine = *token == self.who.callers.token;
            return arrival.vouch(is_mine).await.map(|()| None);
        }
        let mut credentials = self.who.credentials();
        if arrival.peer.secured || !self.admits_without_password() {
            return Ok(Some((
                credentials.accept(arrival).await?,
                Admitted::Neighbour,
            )));
        }
        credentials.secret = None;
        match self.judge(from.to_canonical(), &arrival.peer).await {
            Some(admitted) => Ok(Some((credentials.accept(arrival).await?, admitted))),
            None if arrival.peer.address == ENQUIRY => {
                let connection = credentials.accept(arrival).await?;
                self.tell_ancestry(connection).await.map(|()| None)
            }
            None => Err(arrival.refuse(REFUSAL).await),
        }
    }

    async fn judge(&self, from: IpAddr, caller: &Introduction) -> Option<Admitted> {
        let (callers, nodes) = (&self.who.callers, self.other_nodes());
        let vouched = lock(&callers.found)
            .get(&caller.address)
            .and_then(|it| it.token.clone());
        let has_token =
            vouched.is_some() && vouched == caller.token && nodes.contains(&caller.address);
        // This host's own address does not count, because a port forwarder makes strangers arrive from it.
        if from.is_loopback() || has_token {
            return Some(Admitted::Neighbour);
        }
        let (is_open, is_client) = (self.why_open().is_some(), caller.address == CLIENT);
        let mut checks = Vec::new();
        for node in &nodes {
            checks.extend(dial::parts(node).map(|(host, _)| has_address(host, from).boxed()));
            if let Some(token) = caller.token.as_ref().filter(|_| *node == caller.address) {
                checks.push(self.vouches(node, token).boxed());
            }
        }
        if is_client {
            let places = self.whereabouts_of_clients().into_iter();
            checks.extend(places.map(|it| self.is_at(it, from, caller).boxed()));
        }
        // A caller whom the store admits anyway must not wait for a dead node's name.
        let limit = self.settings().connection_timeout / if is_open { 8 } else { 2 };
        if timeout(limit, any(checks)).await == Ok(true) {
            return Some(Admitted::Neighbour);
        }
        self.why_open()?;
        let mut strangers = lock(&callers.strangers);
        if is_client && strangers.len() < MAX_STRANGERS {
            strangers.insert(from);
        }
        Some(Admitted::Stranger)
    }

    /// Asks the node whether `token` is its own.
    async fn vouches(&self, node: &str, token: &Token) -> bool {
        let asking = async {
            let dialled = self.dialled(node);
            let (host, port) = dial::parts(&dialled)?;
            let stream = dial::dial(host, port, self.settings().connection_timeout).await?;
            dial_back(stream, token.clone()).await
        };
        let is_its_own = asking.await.unwrap_or(false);
        if is_its_own {
            let mut found = lock(&self.who.callers.found);
            found.entry(node.to_owned()).or_default().token = Some(token.clone());
        }
        is_its_own
    }

    fn other_nodes(&self) -> BTreeSet<String> {
        let mut nodes = lock(&self.who.callers.invited).clone();
        nodes.extend(self.settings().partners());
        if let Some(raft) = self.raft() {
            let membership = raft.server_metrics().borrow().membership_config.clone();
            nodes.extend(membership.nodes().map(|(_, node)| node.addr.clone()));
        }
        nodes.remove(&self.settings().self_addr);
        nodes
    }

    pub(super) fn why_open(&self) -> Option<String> {
        let is_witness = self.settings().cluster.is_empty();
        let (unrecorded, unlocated) = self.shared().read(|it| {
            let records = &it.state.records;
            (
                is_witness && member_records::has_unrecorded_cluster(records),
                member_records::unlocated(records).map(str::to_owned),
            )
        });
        let (now, mut last_unrecorded) = ((self.clock)(), lock(&self.who.callers.last_unrecorded));
        if unrecorded {
            *last_unrecorded = Some(now);
        }
        if last_unrecorded.is_some_and(|at| now.since(at) < FIRST_CALLS_PERIOD) {
            return Some("not every member may have called since the update".to_owned());
        }
        unlocated.map(|name| format!(
            "the member {name} is or was its client, and has not called from the address of its name or of its restapi.connect_address"
        ))
    }

    /// Says why this node admits strangers, and who they have been.
    pub(crate) fn open_to_strangers(&self) -> Option<String> {
        let why = self.admits_without_password().then(|| self.why_open())??;
        let mut text = format!(
            "every host that reaches the embedded store can change the cluster, because {why}"
        );
        let strangers = Vec::from_iter(
            lock(&self.who.callers.strangers)
                .iter()
                .map(IpAddr::to_string),
        );
        if !strangers.is_empty() {
            text += &format!(
                " (its clients at {} will need a password once it closes)",
                strangers.join(", ")
            );
        }
        Some(text)
    }

    pub(super) fn record_member(&self, action: &mut Action, admitted: Admitted) {
        if self.admits_without_password() {
            self.shared()
                .read(|it| member_records::add(action, admitted, &it.state.records));
        }
    }

    /// Answers one read with the records that say which stores this one replaces.
    async fn tell_ancestry(self: &Arc<Self>, mut connection: Connection) -> io::Result<()> {
        let Some(frame) = connection.reader.next().await? else {
            return Ok(());
        };
        let Numbered { number, body } = serde_json::from_slice(&frame)?;
        let mut body = match body {
            Request::Read { .. } => self.answer(body).await,
            _ => Reply::Failed(REFUSAL.to_owned()),
        };
        if let Reply::Records(records) = &mut body {
            records.retain(|(key, _)| fork::tells_ancestry(key));
        }
        connection
            .writer
            .send(&serde_json::to_vec(&Numbered { number, body })?)
            .await
    }

    /// Stops admitting peers without the password, for good, once every voter has it.
    pub(super) async fn await_password(self: Arc<Self>) {
        let callers = &self.who.callers;
        while *callers.awaits_password.borrow() {
            sleep(PASSWORD_CHECK_INTERVAL).await;
            let Some(raft) = self.raft() else { continue };
            let stored = raft.server_metrics().borrow().membership_config.clone();
            let voters = Vec::from_iter(stored.voter_ids());
            let others = stored
                .nodes()
                .filter(|(id, _)| voters.contains(id) && Some(**id) != self.id());
            let node = &self;
            let asking = others.map(|(_, it)| async move {
                let _ = node.ask(&it.addr, &Request::Status).await;
                lock(&callers.found)
                    .get(&it.addr)
                    .is_some_and(|it| it.has_password)
            });
            if voters.is_empty() || join_all(asking).await.contains(&false) {
                continue;
            }
            callers.awaits_password.send_replace(false);
            tracing::info!(
                "raft: every voter has the password, and nobody is admitted without it any more"
            );
            let settings = self.settings().clone();
            if let Ok(Err(error)) =
                tokio::task::spawn_blocking(move || first_password::finish(&settings)).await
            {
                tracing::warn!("raft: cannot record that the store has a password: {error}");
            }
        }
    }

    /// Resolves when a connection without the password must end.
    pub(super) async fn password_needed(&self, peer: &Introduction) {
        if peer.secured || self.settings().password.is_none() {
            return std::future::pending().await;
        }
        let _ = self
            .who
            .callers
            .awaits_password
            .subscribe()
            .wait_for(|it| !it)
            .await;
    }
}

/// Whether one of the checks says yes. The others are not awaited then.
pub(super) async fn any(checks: Vec<BoxFuture<'_, bool>>) -> bool {
    let checks = FuturesUnordered::from_iter(checks);
    checks.any(std::future::ready).await
}

pub(super) async fn has_address(host: &str, address: IpAddr) -> bool {
    let found = tokio::net::lookup_host((host, 0)).await;
    found.is_ok_and(|mut found| found.any(|it| it.ip().to_canonical() == address))
}
