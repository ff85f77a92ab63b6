//! A running Raft node. It forms or joins the cluster, serves its peers and forwards requests to the leader. As the leader, it expires keys.
//!
//! The node id belongs to the disk. A node that has lost its disk is a new node to Raft, so it cannot vote twice. It votes again once the leader has
//! replaced the old node with it. A cluster is founded only by nodes that have all seen each other with empty disks.

mod alone;
mod answers;
mod broken_link;
mod callers;
mod clients;
mod departure;
mod formation;
mod last_to_stop;
mod listening;
mod network;
mod reachability;
mod removed;
mod succession;
mod timers;
mod voters;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use howdah_core::member_state::StoreCopy;
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_support::obstacle;
use openraft::error::{CheckIsLeaderError, ClientWriteError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{BasicNode, LogId, Raft, ServerState, SnapshotPolicy};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::callers::Callers;
use self::network::Network;
use super::disk::{Directory, LogStore, Machine, NodeFile, NodeId, Shared, TypeConfig};
use super::election_timeout::ElectionTimeout;
use super::member_records::Admitted;
use super::messages::{Reply, Request};
use super::peer::{Peer, PeerSettings, ProblemLog};
use super::state::{Action, Command, Expirations, Outcome, RequestId};
use super::transport::{Credentials, Introduction};
use super::{NodeSettings, first_password};

/// The timeout of one request to the current leader, on a disk that is fast enough. After it, the leader is looked up again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two tries.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a node whose disk has failed waits before it tries again.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The log is compacted after this many entries.
const SNAPSHOT_EVERY: u64 = 500;
/// Entries kept behind the snapshot for followers that lag a little.
const KEEP_ENTRIES: u64 = 100;

/// The parts of a node that other tasks may hold without keeping the node alive.
struct NodeInfo {
    settings: NodeSettings,
    id: Mutex<Option<NodeId>>,
    shared: Arc<Shared>,
    callers: Callers,
}

impl NodeInfo {
    fn credentials(&self) -> Credentials {
        let (formation, history) = self
            .shared
            .read(|p| (p.state.identity.clone(), p.history()));
        Credentials {
            introduction: Introduction {
                cluster: self.settings.cluster.clone(),
                formation,
                history: Some((history.applied, history.marks)),
                node: *lock(&self.id),
                address: self.settings.self_addr.clone(),
                token: Some(self.callers.token.clone()),
                ..Introduction::default()
            },
            secret: self.settings.password.clone(),
            other_secret: self.settings.other_password.clone(),
            may_omit_secret: *self.callers.awaits_password.borrow(),
        }
    }
}

/// A leader's request to append, with or without entries, which this node has accepted.
#[derive(Clone, Copy)]
struct Heartbeat {
    from: NodeId,
    at: Moment,
    /// The leader's commit index.
    committed: u64,
}

/// This node's last contact with the other nodes, used to judge whether its own state is recent.
#[derive(Default)]
struct LastContact {
    /// On a follower: the leader's last heartbeat.
    leader: Option<Heartbeat>,
    /// On the leader: for each node, the term and the send time of the last request that the node acknowledged.
    followers: HashMap<NodeId, (u64, Moment)>,
}

/// A node. Its tasks are in [`Running`].
pub(crate) struct Node {
    who: Arc<NodeInfo>,
    clock: fn() -> Moment,
    life: watch::Sender<Option<Raft<TypeConfig>>>,
    founder: Mutex<bool>,
    /// Where the log ended before a hole in it was closed. No candidate with a shorter log gets this node's vote.
    end_before_repair: Mutex<Option<LogId<NodeId>>>,
    peers: Mutex<HashMap<(String, Option<NodeId>), Peer>>,
    pub(super) troubles: Arc<ProblemLog>,
    contact: Mutex<LastContact>,
    reachability: Mutex<reachability::Reachability>,
    admission: tokio::sync::Mutex<()>,
    /// Held while this node stands for election to replace a leader that is gone.
    succession: tokio::sync::Mutex<()>,
    /// The other node of each incoming connection.
    connected: Mutex<Vec<NodeId>>,
    /// The process has been asked to stop.
    expects_stop: watch::Sender<bool>,
    /// This node stops. It accepts no more requests as the leader.
    departing: AtomicBool,
    /// The same until [`Node::hand_over`] returns.
    is_handing_over: AtomicBool,
    /// When this node last took part in a change of leader for a broken link.
    moved_for_link: Mutex<Option<Moment>>,
    stepping_aside: Notify,
    /// This leader sends no heartbeats, so that its lease ends.
    is_quiet: AtomicBool,
    /// A voter has answered this node's last candidacy with a longer log.
    has_seen_longer_log: AtomicBool,
    /// The leader is silent and no election is possible. Raft goes on naming that leader, because this node does not stand.
    is_stranded: watch::Sender<bool>,
    /// The highest index that this node's own member has read or written, or zero before its first call.
    pub(super) seen: AtomicU64,
    origin: u64,
    requests: AtomicU64,
}

/// A started node; dropping it stops everything the node does.
pub(crate) struct Running {
    pub node: Arc<Node>,
    tasks: JoinSet<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.tasks.abort_all();
        lock(&self.node.peers).clear();
        let raft = self.node.life.send_replace(None);
        if let (Some(raft), Ok(runtime)) = (raft, tokio::runtime::Handle::try_current()) {
            runtime.spawn(shut_down(raft));
        }
    }
}

/// Starts a node: locks the directory, listens, and forms or joins the cluster in the background.
///
/// # Errors
/// Fails if the directory is unusable or in use, or if the address cannot be bound.
pub(crate) async fn start(
    settings: NodeSettings,
    clock: fn() -> Moment,
) -> anyhow::Result<Running> {
    let (data_dir, address) = (settings.data_dir.clone(), settings.self_addr.clone());
    let own = settings.clone();
    let (directory, file, awaits_password) = tokio::task::spawn_blocking(move || {
        let directory = Directory::open(&data_dir).or_else(|error| {
            obstacle::writable(&data_dir)?;
            Err(error)
        })?;
        directory.continue_alone_if_requested(&address)?;
        let file = directory.read_node()?;
        if let Err(error) = first_password::note_start(&own) {
            tracing::warn!("raft: cannot record whether this node has a password: {error}");
        }
        anyhow::Ok((directory, file, first_password::is_pending(&own)))
    })
    .await??;
    let bind = settings.bind_addr.as_deref().unwrap_or(&settings.self_addr);
    let listener = TcpListener::bind(bind)
        .await
        .with_context(|| format!("cannot listen on {bind} (raft.bind_addr)"))?;
    match settings.password.as_ref().filter(|_| settings.is_private) {
        Some(password) => {
            super::private::announce(&settings.data_dir, listener.local_addr()?, password)
        }
        None => super::private::withdraw(&settings.data_dir),
    }
    .with_context(|| format!("cannot write in {}", settings.data_dir.display()))?;
    let shared = Shared::new(clock);
    let node = Arc::new(Node {
        who: Arc::new(NodeInfo {
            settings,
            id: Mutex::new(file.as_ref().map(|f| f.id)),
            shared,
            callers: Callers::new(awaits_password),
        }),
        clock,
        life: watch::Sender::new(None),
        founder: Mutex::new(file.as_ref().is_some_and(|f| f.founder)),
        end_before_repair: Mutex::default(),
        peers: Mutex::default(),
        troubles: Arc::default(),
        contact: Mutex::default(),
        reachability: Mutex::default(),
        admission: tokio::sync::Mutex::default(),
        succession: tokio::sync::Mutex::default(),
        connected: Mutex::default(),
        expects_stop: watch::Sender::new(false),
        departing: AtomicBool::new(false),
        is_handing_over: AtomicBool::new(false),
        moved_for_link: Mutex::default(),
        stepping_aside: Notify::new(),
        is_quiet: AtomicBool::new(false),
        has_seen_longer_log: AtomicBool::new(false),
        is_stranded: watch::Sender::new(false),
        seen: AtomicU64::new(0),
        origin: rand::random(),
        requests: AtomicU64::new(0),
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(Arc::clone(&node).listen(listener));
    tasks.spawn(Arc::clone(&node).await_password());
    tasks.spawn(Arc::clone(&node).live_and_take_requests(Arc::new(directory), file));
    Ok(Running { node, tasks })
}

async fn shut_down(raft: Raft<TypeConfig>) {
    let _ = raft.shutdown().await;
}

/// Where a request has to go.
enum Route {
    Here(Raft<TypeConfig>),
    There(NodeId, String),
    Nowhere(String),
}

impl Node {
    pub(crate) fn settings(&self) -> &NodeSettings {
        &self.who.settings
    }

    /// The applied state.
    pub(crate) fn shared(&self) -> &Shared {
        &self.who.shared
    }

    /// What this node holds, or `None` before the store is formed.
    pub(crate) fn copy(&self) -> Option<StoreCopy> {
        let mut copy = self.shared().read(|it| it.copy())?;
        let written = self.shared().last_written();
        copy.last = copy.last.max(written.unwrap_or_default());
        (copy.is_open, copy.is_current) = (self.raft().is_some(), self.is_recent());
        Some(copy)
    }

    fn id(&self) -> Option<NodeId> {
        *lock(&self.who.id)
    }

    fn raft(&self) -> Option<Raft<TypeConfig>> {
        self.life.borrow().clone()
    }

    /// Wraps an action into a command with a fresh request id.
    pub(crate) fn command(&self, mut action: Action) -> Command {
        self.record_member(&mut action, Admitted::Node);
        Command {
            request: RequestId {
                origin: self.origin,
                number: self.requests.fetch_add(1, Ordering::Relaxed),
            },
            action,
        }
    }

    fn dialled(&self, address: &str) -> String {
        match &self.settings().detour {
            Some(detour) => detour(address),
            None => address.to_owned(),
        }
    }

    fn peer(&self, address: &str, wanted: Option<NodeId>) -> Peer {
        let mut peers = lock(&self.peers);
        let peer = peers
            .entry((address.to_owned(), wanted))
            .or_insert_with(|| {
                let who = Arc::clone(&self.who);
                let (told, about) = (Arc::clone(&self.who), address.to_owned());
                Peer::spawn(PeerSettings {
                    address: address.to_owned(),
                    dialled: self.dialled(address),
                    greeted: Arc::new(move |node| told.callers.note_answer(&about, node)),
                    wanted,
                    credentials: Arc::new(move || who.credentials()),
                    timeout: self.settings().connection_timeout,
                    clock: self.clock,
                    troubles: Arc::clone(&self.troubles),
                })
            });
        peer.clone()
    }

    async fn ask(&self, address: &str, request: &Request) -> Result<Reply, String> {
        let call = async { self.peer(address, None).call(request).await };
        match timeout(self.attempt(), call).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("{address}: no answer in time")),
        }
    }

    // ------------------------------------------------------------------ life

    /// Determines this node's identity and keeps Raft running. After a disk failure, Raft is started again.
    async fn live(self: Arc<Self>, directory: Arc<Directory>, file: Option<NodeFile>) {
        let me = match file {
            Some(file) => file,
            None => self.settle(&directory).await,
        };
        loop {
            let time_limit = self.time_limit();
            match self.raise(&directory, &me, time_limit).await {
                Ok(raft) => {
                    self.life.send_replace(Some(raft.clone()));
                    let is_planned = tokio::select! {
                        () = self.found(&raft, &me) => false,
                        () = self.request_admission(&raft, &me) => false,
                        () = self.lead(&raft) => false,
                        never = self.send_heartbeats(&raft) => match never {},
                        never = self.stand_when_due(&raft) => match never {},
                        never = self.keep_connections(&raft) => match never {},
                        never = self.check_reachability(&raft) => match never {},
                        never = self.ask_for_reachable_leader(&raft) => match never {},
                        () = self.retire(&raft) => false,
                        () = self.forget_removed(&raft) => false,
                        () = self.election_timeout_outdated(&raft, time_limit) => true,
                        () = self.stepping_aside.notified() => true,
                        error = failure(&raft) => {
                            tracing::error!("raft: this node has stopped: {error}");
                            false
                        }
                    };
                    self.life.send_replace(None);
                    shut_down(raft).await;
                    if is_planned {
                        // A restarted Raft does not know when it last heard a leader, and would vote for another one at once. Wait for the current
                        // leader's lease to end, because until then it answers reads without asking the others.
                        sleep(self.usual().max).await;
                        continue;
                    }
                }
                Err(error) => tracing::error!("raft: this node cannot start: {error:#}"),
            }
            tracing::info!("raft: trying again in {} s", DISK_RETRY_DELAY.as_secs());
            sleep(DISK_RETRY_DELAY).await;
        }
    }

    /// How long this node waits for a leader before it stands for election, on a disk that is fast enough.
    fn usual(&self) -> ElectionTimeout {
        ElectionTimeout {
            min: self.settings().min_timeout / 2,
            max: self.settings().max_timeout / 2,
        }
    }

    /// The election timeout that suits the disk's current speed.
    fn time_limit(&self) -> ElectionTimeout {
        ElectionTimeout::with(&self.who.shared.flush_latency.borrow(), self.usual())
    }

    /// The timeout of one attempt at a request. It is longer on a slow disk, where nothing commits sooner and each retry is one more entry to write.
    fn attempt(&self) -> Duration {
        ATTEMPT_TIMEOUT.max(self.time_limit().min)
    }

    /// Resolves when Raft must be restarted because its election timeout no longer suits the disk. Raft cannot change the timeout while it runs. A
    /// leader is not restarted, because the timeout matters only to nodes that wait for a leader.
    async fn election_timeout_outdated(
        &self,
        raft: &Raft<TypeConfig>,
        time_limit: ElectionTimeout,
    ) {
        let mut latency = self.who.shared.flush_latency.subscribe();
        let mut metrics = raft.server_metrics();
        loop {
            let outdated = time_limit.is_outdated(&latency.borrow_and_update(), self.usual());
            if outdated && metrics.borrow_and_update().state != ServerState::Leader {
                let now = self.time_limit();
                tracing::info!(
                    "raft: the disk latency has changed: elections now begin after {} to {} ms of silence",
                    now.min.as_millis(),
                    now.max.as_millis()
                );
                return;
            }
            let changed = tokio::select! {
                changed = latency.changed() => changed,
                changed = metrics.changed(), if outdated => changed,
            };
            if changed.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Opens the disk and starts Raft on it.
    async fn raise(
        self: &Arc<Self>,
        directory: &Arc<Directory>,
        me: &NodeFile,
        time_limit: ElectionTimeout,
    ) -> anyhow::Result<Raft<TypeConfig>> {
        *lock(&self.contact) = LastContact::default();
        let machine = Machine::open(directory, &self.who.shared).await?;
        let log = LogStore::open(directory, &self.who.shared, &machine).await?;
        log.resign(me.id);
        *lock(&self.end_before_repair) = directory.end_before_repair(me.id).await?;
        if self.lacks_entries() {
            tracing::warn!(
                "raft: {} lacks entries between its snapshot and its log; this node does not lead the store until another has sent them. \
                 If no other node is left, run `patronictl continue-alone`",
                directory.path().display()
            );
        }
        let settings = self.settings();
        let milliseconds = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let lease = milliseconds(time_limit.max).max(3);
        #[expect(deprecated, reason = "the field has no other way to be filled")]
        let config = openraft::Config {
            cluster_name: settings.cluster.clone(),
            // With its timers off, openraft uses these as the timeout of a vote, the leader's lease, and the timeout of an append.
            election_timeout_min: lease - 1,
            election_timeout_max: lease,
            heartbeat_interval: milliseconds(self.usual().max).max(3) - 2,
            install_snapshot_timeout: milliseconds(settings.connection_timeout),
            send_snapshot_timeout: 0,
            max_payload_entries: 64,
            replication_lag_threshold: SNAPSHOT_EVERY + KEEP_ENTRIES,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
            snapshot_max_chunk_size: 1 << 20,
            max_in_snapshot_log_to_keep: KEEP_ENTRIES,
            purge_batch_size: 1,
            enable_tick: true,
            enable_heartbeat: false,
            enable_elect: false,
        };
        let config = Arc::new(config.validate()?);
        let network = Network(Arc::clone(self));
        let raft = Raft::new(me.id, config, network, log, machine).await?;
        let alone = BTreeSet::from([me.id]);
        let alone = raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective();
            membership.voter_ids().collect::<BTreeSet<_>>() == alone
        });
        if alone.await? {
            // The only voter need not wait for an election timeout.
            self.stand(&raft).await;
        }
        Ok(raft)
    }

    /// Does the Raft leader's duties: gives the cluster an identity and expires keys. Never returns.
    async fn lead(&self, raft: &Raft<TypeConfig>) {
        let mut metrics = raft.server_metrics();
        let mut index = self.who.shared.index.subscribe();
        let mut known = None;
        loop {
            index.mark_unchanged();
            let (vote, alone) = {
                let metrics = metrics.borrow_and_update();
                if metrics.current_leader != known {
                    known = metrics.current_leader;
                    report_leader(&metrics);
                }
                let vote = (metrics.state == ServerState::Leader).then_some(metrics.vote);
                let nodes = metrics.membership_config.membership().nodes().count();
                (vote, vote.is_some() && nodes == 1)
            };
            // A leader without other nodes has nothing to do at a tick.
            raft.runtime_config().tick(!alone);
            let now = (self.clock)();
            let mut actions = Vec::new();
            let mut next = None;
            if let Some(vote) = vote
                && !self.is_departing()
            {
                let term = vote.leader_id().term;
                let due = self.who.shared.read(|position| {
                    // Invariant: nothing expires before this node has applied the first entry of its own term. By then it has applied everything that
                    // earlier leaders committed, so it overlooks no acknowledged renewal.
                    if position.last.is_none_or(|last| last.leader_id.term != term) {
                        return Expirations::default();
                    }
                    if position.state.identity.is_none() {
                        let identity = format!("{:032x}", rand::random::<u128>());
                        actions.push(Action::Form { identity });
                    }
                    position.renewals.due(&position.state, now)
                });
                next = due.next;
                for (key, renewed) in due.expired {
                    tracing::info!("raft: {key} has expired");
                    actions.push(Action::Expire { key, renewed });
                }
            }
            for action in actions {
                match timeout(self.attempt(), raft.client_write(self.command(action))).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(_)) | Err(_) => next = Some(now),
                }
            }
            let wait = match next {
                Some(next) => (self.clock)().until(next).max(RETRY_DELAY / 4),
                None => Duration::from_secs(3600),
            };
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { break },
                _ = index.changed(), if vote.is_some() => {}
                () = sleep(wait) => {}
            }
        }
        std::future::pending().await
    }

    // ------------------------------------------------------------------ requests

    fn route(&self) -> Route {
        let Some(raft) = self.raft() else {
            return Route::Nowhere("the Raft node is starting (see its log)".to_owned());
        };
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow();
        let is_stranded = metrics.state != ServerState::Leader && *self.is_stranded.borrow();
        match metrics.current_leader.filter(|_| !is_stranded) {
            None => Route::Nowhere(format!(
                "no Raft leader: a majority of {} is not reachable or an election is under way; if that majority is lost for good, run `patronictl continue-alone` on the survivor",
                voters(&metrics.membership_config)
            )),
            Some(leader) if Some(leader) == self.id() => {
                if self.is_departing() {
                    return Route::Nowhere("the Raft leader stops and hands over".to_owned());
                }
                Route::Here(raft.clone())
            }
            Some(leader) => match metrics.membership_config.membership().get_node(&leader) {
                Some(node) => Route::There(leader, node.addr.clone()),
                None => Route::Nowhere("the Raft leader is not known yet".to_owned()),
            },
        }
    }

    /// Resolves when this node learns that `leader` no longer leads, or that a new term has begun.
    async fn deposed(&self, leader: Option<NodeId>) {
        let Some(raft) = self.raft() else { return };
        let mut metrics = raft.server_metrics();
        let term = metrics.borrow().vote.leader_id().term;
        let over = |m: &RaftServerMetrics<NodeId, BasicNode>| {
            m.current_leader != leader || m.vote.leader_id().term != term
        };
        let _ = metrics.wait_for(over).await;
    }

    /// Pauses between two attempts. A change of leader ends the pause early.
    async fn pause_between_attempts(&self) {
        let mut life = self.life.subscribe();
        let raft = life.borrow_and_update().clone();
        let news = async {
            match raft {
                Some(raft) => {
                    let mut metrics = raft.server_metrics();
                    let leader = metrics.borrow_and_update().current_leader;
                    let _ = metrics.wait_for(|m| m.current_leader != leader).await;
                }
                None => {
                    let _ = life.changed().await;
                }
            }
        };
        let _ = timeout(RETRY_DELAY, news).await;
    }

    /// Has the current leader execute one command. Every attempt carries the same request id, so the command is executed only once.
    ///
    /// # Errors
    /// Fails if there is no answer by `deadline`. The command may still be executed later.
    pub(crate) async fn submit(
        &self,
        command: &Command,
        deadline: Moment,
    ) -> Result<Outcome, String> {
        let mut why = None;
        loop {
            let left = (self.clock)().until(deadline);
            if left.is_zero() {
                return Err(why.unwrap_or_else(|| "no time left".to_owned()));
            }
            match self.route() {
                // Wait for all the remaining time. A second copy in the leader's log would not commit sooner, and a large one would only add delay.
                Route::Here(raft) => {
                    let id = self.id();
                    let reply = tokio::select! {
                        reply = propose(&raft, command.clone(), left) => reply,
                        () = self.deposed(id) => Reply::NotLeader,
                    };
                    match reply {
                        Reply::Outcome(outcome) => return Ok(outcome),
                        Reply::Failed(text) => why = Some(text),
                        _ => why = Some("this node no longer leads".to_owned()),
                    }
                }
                Route::There(leader, address) => {
                    let request = Request::Propose {
                        command: command.clone(),
                        budget: u64::try_from(left.as_millis()).unwrap_or(u64::MAX),
                        forwarded: true,
                    };
                    let peer = self.peer(&address, Some(leader));
                    let reply = tokio::select! {
                        reply = timeout(left, peer.call(&request)) => reply,
                        () = self.deposed(Some(leader)) => continue,
                    };
                    why = Some(match reply {
                        Ok(Ok(Reply::Outcome(outcome))) => return Ok(outcome),
                        Ok(Ok(Reply::Failed(text))) => format!("the leader {address} says: {text}"),
                        Ok(Ok(_)) => format!("{address} no longer leads"),
                        Ok(Err(error)) => error.to_string(),
                        Err(_) => format!("the leader {address} did not answer in time"),
                    });
                }
                Route::Nowhere(text) => why = Some(text),
            }
            self.pause_between_attempts().await;
        }
    }

    /// Waits until this node has applied every write that was committed before the call.
    ///
    /// # Errors
    /// Fails if that cannot be confirmed by `deadline`.
    pub(crate) async fn catch_up(&self, deadline: Moment) -> Result<(), String> {
        let mut why = None;
        loop {
            let left = (self.clock)().until(deadline);
            if left.is_zero() {
                return Err(why.unwrap_or_else(|| "no time left".to_owned()));
            }
            let attempt = left.min(self.attempt());
            let target = match self.route() {
                Route::Here(raft) => match timeout(attempt, read_index(&raft)).await {
                    Ok(Reply::Index(index)) => Ok(index),
                    Ok(Reply::Failed(text)) => Err(text),
                    _ => Err("this node no longer leads".to_owned()),
                },
                Route::There(leader, address) => {
                    let peer = self.peer(&address, Some(leader));
                    let reply = tokio::select! {
                        reply = timeout(attempt, peer.call(&Request::ReadIndex)) => reply,
                        () = self.deposed(Some(leader)) => Ok(Ok(Reply::NotLeader)),
                    };
                    match reply {
                        Ok(Ok(Reply::Index(index))) => Ok(index),
                        Ok(Ok(Reply::Failed(text))) => {
                            Err(format!("the leader {address} says: {text}"))
                        }
                        Ok(Ok(_)) => Err(format!("{address} no longer leads")),
                        Ok(Err(error)) => Err(error.to_string()),
                        Err(_) => Err(format!("the leader {address} did not answer in time")),
                    }
                }
                Route::Nowhere(text) => Err(text),
            };
            match target {
                Ok(target) => {
                    let left = (self.clock)().until(deadline);
                    let mut index = self.who.shared.index.subscribe();
                    return match timeout(left, index.wait_for(|at| *at >= target)).await {
                        Ok(Ok(_)) => Ok(()),
                        _ => Err(format!("this node has not caught up with entry {target}")),
                    };
                }
                Err(text) => why = Some(text),
            }
            self.pause_between_attempts().await;
        }
    }

    /// Whether this node's state was up to date a moment ago. A follower must have heard the leader within `max_timeout`, and have applied all that
    /// was committed by then. A leader must have been confirmed by a majority within its lease.
    pub(crate) fn is_recent(&self) -> bool {
        let Some(raft) = self.raft() else {
            return false;
        };
        // After hearing the current leader, voters refuse to vote for another one for this long.
        let lease = self.settings().max_timeout / 2;
        let now = (self.clock)();
        let applied = self.who.shared.read(|p| p.last);
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow();
        let contact = lock(&self.contact);
        if metrics.state == ServerState::Leader {
            let term = metrics.vote.leader_id().term;
            // Once the first entry of this term is applied, so is everything that was committed before.
            if applied.is_none_or(|last| last.leader_id.term != term) {
                return false;
            }
            let confirmed = |id: &NodeId| {
                Some(*id) == self.id()
                    || contact
                        .followers
                        .get(id)
                        .is_some_and(|(t, sent)| *t == term && now.since(*sent) < lease)
            };
            metrics
                .membership_config
                .membership()
                .get_joint_config()
                .iter()
                .all(|config| config.iter().filter(|id| confirmed(id)).count() * 2 > config.len())
        } else {
            contact.leader.is_some_and(|heard| {
                now.since(heard.at) < self.settings().max_timeout
                    && applied.map_or(0, |last| last.index) >= heard.committed
            })
        }
    }

    #[cfg(test)]
    pub(super) fn leads(&self) -> bool {
        self.raft()
            .is_some_and(|raft| raft.server_metrics().borrow().state == ServerState::Leader)
    }

    /// Writes without the size limit, as earlier releases did.
    #[cfg(test)]
    pub(super) async fn force(&self, action: Action) -> Option<Outcome> {
        let command = self.command(action);
        let written = self.raft()?.client_write(command).await;
        Some(written.ok()?.data)
    }

    /// Whether the log has lost entries that the snapshot covers.
    #[cfg(test)]
    pub(super) fn has_purged(&self) -> bool {
        self.raft()
            .is_some_and(|raft| raft.metrics().borrow().purged.is_some())
    }

    /// The term of the leader that this node knows.
    #[cfg(test)]
    pub(super) fn term(&self) -> Option<u64> {
        let raft = self.raft()?;
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow();
        metrics.current_leader?;
        Some(metrics.vote.leader_id().term)
    }

    /// Whether `other` knows this node as a voter.
    #[cfg(test)]
    pub(super) fn votes_for(&self, other: &Node) -> bool {
        let (Some(raft), Some(id)) = (other.raft(), self.id()) else {
            return false;
        };
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        formation::is_voter_at(membership, id, &self.settings().self_addr)
    }

    /// The number of voters that this node knows of.
    #[cfg(test)]
    pub(super) fn voters(&self) -> usize {
        let raft = self.raft();
        raft.map_or(0, |raft| {
            let metrics = raft.server_metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().voter_ids().count()
        })
    }
}

fn report_leader(metrics: &RaftServerMetrics<NodeId, BasicNode>) {
    let term = metrics.vote.leader_id().term;
    match metrics.current_leader {
        Some(leader) if leader == metrics.id => {
            tracing::info!("raft: this node leads the store (term {term})");
        }
        Some(leader) => {
            let membership = metrics.membership_config.membership();
            let address = membership
                .get_node(&leader)
                .map_or("?", |n| n.addr.as_str());
            tracing::info!("raft: {address} leads the store (term {term})");
        }
        None => tracing::info!("raft: the store has no leader (term {term})"),
    }
}

/// The voters' addresses, for messages.
fn voters(membership: &super::disk::Membership) -> String {
    let ids: HashSet<NodeId> = membership.voter_ids().collect();
    let mut addresses: Vec<&str> = membership
        .nodes()
        .filter(|(id, _)| ids.contains(id))
        .map(|(_, node)| node.addr.as_str())
        .collect();
    addresses.sort_unstable();
    format!("{addresses:?}")
}

async fn propose(raft: &Raft<TypeConfig>, command: Command, limit: Duration) -> Reply {
    match timeout(limit, raft.client_write(command)).await {
        Ok(Ok(response)) => Reply::Outcome(response.data),
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => Reply::NotLeader,
        Ok(Err(error)) => Reply::Failed(error.to_string()),
        Err(_) => Reply::Failed("not committed in time: a majority does not answer".to_owned()),
    }
}

async fn read_index(raft: &Raft<TypeConfig>) -> Reply {
    match raft.get_read_log_id().await {
        Ok((read, _)) => Reply::Index(read.map_or(0, |at| at.index)),
        Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_))) => Reply::NotLeader,
        Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {
            Reply::Failed("a majority does not answer".to_owned())
        }
        Err(RaftError::Fatal(error)) => Reply::Failed(error.to_string()),
    }
}

/// Resolves when Raft has stopped by itself.
async fn failure(raft: &Raft<TypeConfig>) -> String {
    let mut metrics = raft.metrics();
    match metrics.wait_for(|m| m.running_state.is_err()).await {
        Ok(metrics) => match &metrics.running_state {
            Err(error) => error.to_string(),
            Ok(()) => String::new(),
        },
        Err(_) => "its task has ended".to_owned(),
    }
}
