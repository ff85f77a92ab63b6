//! The thread that forwards connections. It knows nothing of the cluster except the [`Routes`] that it is sent, and makes no queries.
//!
//! It uses one edge-triggered epoll set. Each descriptor is registered once, and a query and its answer cost one read and one write each. The
//! connection limit bounds the memory, because at most one buffer is kept for a slow reader.

mod accept;
mod admission;
mod choice;
mod closing;
mod drain;
mod hold;
mod partition;
mod periodic_checks;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use howdah_core::types::{MemberName, Moment};
use howdah_support::clock;
use howdah_view::routers::counters::CloseReason;
use howdah_view::routers::report::HeldSessions;
use rustix::buffer::spare_capacity;
use rustix::event::{EventfdFlags, Timespec, epoll, eventfd};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

use super::cancel::CancelRequests;
use super::counters::{LiveCounters, add, take};
use super::protocol::{self, Opening, ProtocolState, Refusal};
use super::routing::{Backend, Port, Routes};
use super::session::{End, ForwardOutcome, Pooled, Session, Stage};
use super::source::{Origin, source};
use super::table::{Key, Table};
use hold::{HOLD_TIMER_KEY, Holding};
use periodic_checks::ROUND_TIMER_KEY;

/// The size of one read, and so the most that is kept for a slow reader.
const BUFFER_SIZE: usize = 64 << 10;
/// Time for a server to accept a connection, before another of its addresses or another server is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a server that refused is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Once this many connections to servers have closed without an answer, the time spent on them counts as the client's waiting time.
const MAX_LOST_CONNECTIONS: u8 = 3;
/// A host that answers nothing for this long counts as gone, unless the cluster reports that earlier.
pub(super) const DEAD_HOST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the pooler can still log in to a primary that is about to stop. It pauses only once its logins are complete.
const POOLER_LOGIN_GRACE: Duration = Duration::from_millis(300);

/// The limits of the forwarding thread.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// How long a new connection waits for a server.
    pub(super) wait: Duration,
    /// The most clients that may be connected at once.
    pub(super) connections: usize,
    /// How long a server's host may leave everything unanswered. A client that leaves its server's first answer without a reply for this long can be
    /// evicted.
    pub(super) silence: Duration,
    pub(super) pooler: Option<crate::pooler::Listeners>,
    /// Whether other machines may reach the pooler.
    pub(super) is_pooler_public: bool,
    /// Whether the encrypted sessions of one host all go to the same replica.
    pub(super) replica_affinity: bool,
}

impl Limits {
    /// What the pooler uses this local address for, if it does.
    fn pooled(&self, local: io::Result<SocketAddr>) -> Option<Pooled> {
        let (pooler, local) = (self.pooler?, local.ok()?);
        match local {
            _ if local == pooler.applications => Some(Pooled::Application),
            _ if local == pooler.lookups => Some(Pooled::Lookup),
            _ => None,
        }
    }

    /// How long this session waits for a server.
    fn wait_of(&self, session: &Session) -> Duration {
        match session.is_pooled() {
            true => crate::pooler::server_wait(self.wait),
            false => self.wait,
        }
    }
}

/// A message from the main thread to the forwarding thread.
#[derive(Debug)]
pub(super) enum Order {
    Routes(Box<Routes>),
    /// Accept no more clients, and end the sessions between transactions. The sender is dropped once only the pooler's are left.
    Stop(tokio::sync::oneshot::Sender<()>),
    /// For this long, make the health checks of the pooler's clients fail.
    FailPooledChecks(Duration),
    /// The answer to [`ForwarderRequest::SortHeld`] of this round, with the pooler's sessions that have answered a health check.
    Release(u64, Vec<SocketAddr>),
}

/// Sends new routes and other orders to the forwarding thread, and wakes it.
#[derive(Debug, Clone)]
pub(super) struct RouteSender {
    updates: mpsc::Sender<Order>,
    waker: Arc<OwnedFd>,
}

impl RouteSender {
    pub(super) fn send(&self, routes: Routes) {
        self.order(Order::Routes(Box::new(routes)));
    }

    pub(super) fn order(&self, order: Order) {
        // The forwarding thread ends only with the process, so errors can be ignored.
        let _ = self.updates.send(order);
        let _ = rustix::io::write(&self.waker, &1_u64.to_ne_bytes());
    }
}

/// Work that the forwarding thread delegates to the main thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ForwarderRequest {
    /// Resolve this member's host name again, because the member is unreachable at its known addresses.
    Find(MemberName),
    /// Ask this member to end those of these sessions that are idle. Each is identified by the client address that the server sees.
    EndIdle(MemberName, Vec<SocketAddr>),
    /// Ask these members about the sessions that are held still, and answer with [`Order::Release`] for this round.
    SortHeld(u64, BTreeMap<MemberName, HeldSessions>),
}

/// The key number of timers that belong to no session: the timers of the rounds and of held sessions, or the retry of the listener at index `place` after it failed to accept.
const LISTENER_KEY_NUMBER: u32 = 0;

/// Whose socket an event is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Client,
    Server,
}

/// The source of an epoll event, which is encoded in the event's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Waker,
    Listener(usize),
    Session(Key, Side),
}

impl Source {
    /// Encodes the source. Session numbers start at 1, so 0 is free for the other sources.
    fn data(self) -> epoll::EventData {
        epoll::EventData::new_u64(match self {
            Source::Waker => 0,
            Source::Listener(at) => 1 + at as u64,
            Source::Session(Key { place, number }, side) => {
                u64::from(number) << 32 | u64::from(place) << 1 | u64::from(side == Side::Server)
            }
        })
    }

    fn of(data: epoll::EventData) -> Source {
        let data = data.u64();
        let (number, low) = ((data >> 32) as u32, data as u32);
        match (number, low) {
            (0, 0) => Source::Waker,
            (0, at) => Source::Listener(at as usize - 1),
            (number, low) => {
                let place = low >> 1;
                let side = if low & 1 == 1 {
                    Side::Server
                } else {
                    Side::Client
                };
                Source::Session(Key { place, number }, side)
            }
        }
    }
}

pub(super) struct Forwarder {
    poll: OwnedFd,
    /// A listener that has been closed keeps its place, by which events refer to the others.
    listeners: Vec<Option<(Port, TcpListener)>>,
    waker: Arc<OwnedFd>,
    updates: mpsc::Receiver<Order>,
    requests: tokio::sync::mpsc::UnboundedSender<ForwarderRequest>,
    routes: Routes,
    limits: Limits,
    counters: Arc<LiveCounters>,
    sessions: Table,
    /// The number of sessions that count against the client limit.
    clients: usize,
    /// The pending timers, earliest first.
    due: BTreeSet<(Moment, Key)>,
    /// Whether `due` holds the timer for the next round.
    is_round_scheduled: bool,
    /// The sessions that have more data to forward than they may in one pass.
    busy: Vec<(Key, Side)>,
    /// For each replica, its number of sessions and the value of `given` when it last got one.
    load: BTreeMap<MemberName, (usize, u64)>,
    /// The total number of sessions that were assigned to replicas.
    given: u64,
    cancel_requests: CancelRequests,
    /// Whether the servers support TLS, according to the last server that was asked.
    speaks_tls: Option<bool>,
    /// Whether this router is about to exit.
    is_stopping: bool,
    /// Until when the pooler's logins go to the primary that is about to stop.
    pooler_logs_in_until: Option<Moment>,
    /// When a client that pg_hba.conf rejects was last logged.
    rejection_logged: Option<Moment>,
    holding: Holding,
    buffer: Vec<u8>,
}

impl Forwarder {
    /// Creates the forwarder, which must then run on its own thread.
    pub(super) fn new(
        listeners: Vec<(Port, TcpListener)>,
        limits: Limits,
        figures: Arc<LiveCounters>,
        requests: tokio::sync::mpsc::UnboundedSender<ForwarderRequest>,
    ) -> io::Result<(Forwarder, RouteSender)> {
        let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let waker = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&poll, &waker, Source::Waker.data(), flags)?;
        for (at, (_, listener)) in listeners.iter().enumerate() {
            listener.set_nonblocking(true)?;
            epoll::add(&poll, listener, Source::Listener(at).data(), flags)?;
        }
        let (sender, updates) = mpsc::channel();
        let route_sender = RouteSender {
            updates: sender,
            waker: waker.clone(),
        };
        let forwarder = Forwarder {
            poll,
            listeners: listeners.into_iter().map(Some).collect(),
            waker,
            updates,
            requests,
            routes: Routes::default(),
            limits,
            counters: figures,
            sessions: Table::default(),
            clients: 0,
            due: BTreeSet::new(),
            is_round_scheduled: false,
            busy: Vec::new(),
            load: BTreeMap::new(),
            given: 0,
            cancel_requests: CancelRequests::default(),
            speaks_tls: None,
            is_stopping: false,
            pooler_logs_in_until: None,
            rejection_logged: None,
            holding: Holding::default(),
            buffer: vec![0; BUFFER_SIZE],
        };
        Ok((forwarder, route_sender))
    }

    /// Forwards connections. Returns only if epoll itself fails.
    pub(super) fn run(mut self) -> io::Result<()> {
        let mut events: Vec<epoll::Event> = Vec::with_capacity(256);
        loop {
            events.clear();
            let time_limit = self.time_limit();
            match epoll::wait(&self.poll, spare_capacity(&mut events), time_limit.as_ref()) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            for event in &events {
                let (data, flags) = (event.data, event.flags);
                match Source::of(data) {
                    Source::Waker => self.hear(),
                    Source::Listener(at) => self.accept(at),
                    Source::Session(key, side) => self.handle_event(key, side, flags),
                }
            }
            for (key, side) in std::mem::take(&mut self.busy) {
                self.carry(key, side);
            }
            if !self.due.is_empty() {
                self.run_due_timers();
            }
        }
    }

    fn time_limit(&self) -> Option<Timespec> {
        let left = if self.busy.is_empty() {
            let (at, _) = self.due.first()?;
            clock::now().until(*at)
        } else {
            Duration::ZERO
        };
        // Round up to whole milliseconds, so that the thread does not wake repeatedly just before the timer is due.
        let left = left.as_nanos().div_ceil(1_000_000);
        Some(Timespec {
            tv_sec: i64::try_from(left / 1000).unwrap_or(i64::MAX),
            tv_nsec: (left % 1000) as i64 * 1_000_000,
        })
    }

    /// Carries out the main thread's orders. Of several routes, only the latest count.
    fn hear(&mut self) {
        let _ = rustix::io::read(&self.waker, &mut [0; 8]);
        let mut latest = None;
        while let Ok(order) = self.updates.try_recv() {
            match order {
                Order::Routes(routes) => latest = Some(*routes),
                Order::Stop(drained) => {
                    self.stop();
                    self.holding.drained = Some(drained);
                }
                Order::FailPooledChecks(time) => {
                    self.holding.pooled_until = Some(clock::now() + time)
                }
                Order::Release(round, checks) => self.release_held(round, &checks),
            }
        }
        if let Some(routes) = latest {
            self.follow(routes);
        }
        self.begin_holding();
    }

    /// Applies new routes. Waiting sessions look for a server, and sessions on a server that is no longer allowed are moved or ended.
    fn follow(&mut self, routes: Routes) {
        if routes.stopping_primary.is_some() && self.routes.stopping_primary.is_none() {
            self.pooler_logs_in_until = Some(clock::now() + POOLER_LOGIN_GRACE);
        }
        if std::mem::replace(&mut self.routes, routes).is_partitioned != self.routes.is_partitioned
        {
            self.follow_partition();
        }
        for key in self.sessions.keys() {
            let Some(session) = self.sessions.get(key) else {
                continue;
            };
            match session.stage {
                Stage::Waiting => self.find_server(key),
                Stage::Connecting | Stage::Open => {
                    let Some(member) = session.member.clone() else {
                        continue;
                    };
                    let is_wanted = |backend: &Backend| backend.name == member;
                    let may_stay = match (session.stage, session.port) {
                        (Stage::Connecting, Port::Primary) => {
                            let stopping = self.routes.stopping_primary.iter();
                            let mut allowed = stopping
                                .filter(|_| session.is_pooled())
                                .chain(&self.routes.primary);
                            allowed.any(is_wanted)
                        }
                        (_, port) => self.routes.keeps(port, &member),
                    };
                    if may_stay {
                        self.dismiss_if_drained(key);
                        continue;
                    }
                    if session.unanswered.is_empty() {
                        self.close_unrouted(key, &member);
                    } else {
                        session.reset_for_retry();
                        self.find_server(key);
                    }
                }
                Stage::Greeting | Stage::Refused(_) | Stage::Closing(_) => {}
            }
        }
    }

    fn watch(&mut self, key: Key, side: Side) -> io::Result<()> {
        use epoll::EventFlags as Flags;
        let Some(session) = self.sessions.get(key) else {
            return Ok(());
        };
        let end = match side {
            Side::Client => Some(&session.client),
            Side::Server => session.server.as_ref(),
        };
        if let Some(end) = end {
            let flags = Flags::IN | Flags::OUT | Flags::RDHUP | Flags::ET;
            epoll::add(
                &self.poll,
                &end.stream,
                Source::Session(key, side).data(),
                flags,
            )?;
        }
        Ok(())
    }

    fn handle_event(&mut self, key: Key, side: Side, flags: epoll::EventFlags) {
        use epoll::EventFlags as Flags;
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let hung_up = flags.intersects(Flags::RDHUP | Flags::HUP | Flags::ERR);
        let end = match side {
            Side::Client => Some(&mut session.client),
            Side::Server => session.server.as_mut(),
        };
        let Some(end) = end else { return };
        end.has_hung_up |= hung_up;
        let is_behind = end.is_behind();
        match (session.stage, side) {
            (Stage::Open, _) => {
                if hung_up || flags.contains(Flags::IN) {
                    self.carry(key, side);
                }
                if is_behind && flags.contains(Flags::OUT) {
                    // Nothing was read from the other side while this side had a backlog.
                    let other = match side {
                        Side::Client => Side::Server,
                        Side::Server => Side::Client,
                    };
                    self.carry(key, other);
                }
            }
            (Stage::Connecting, Side::Server) => self.connected(key),
            (Stage::Greeting | Stage::Refused(_), Side::Client) => self.listen(key),
            (Stage::Closing(ending), Side::Client) => self.discard_input(key, ending),
            (Stage::Waiting | Stage::Connecting, Side::Client) if hung_up => {
                self.end(key, CloseReason::Client);
            }
            _ => {}
        }
    }

    /// Sends a cancel request to every server that may have the session. The session may go through another router, and only its server knows its
    /// key.
    fn cancel(&mut self, key: Key) {
        let Some(asking) = self.remove_session(key, CloseReason::Client) else {
            return;
        };
        if self.routes.drops_cancels && asking.port == Port::Primary {
            return;
        }
        let named = self.routes.in_use(asking.port).iter();
        let mut servers: Vec<Vec<SocketAddr>> =
            named.map(|place| place.addresses.clone()).collect();
        let known: BTreeSet<SocketAddr> = servers.iter().flatten().copied().collect();
        let sessions = self.sessions.iter();
        let others: BTreeSet<SocketAddr> = sessions
            .filter(|session| session.port == asking.port && session.stage == Stage::Open)
            .filter_map(|session| session.server.as_ref()?.stream.peer_addr().ok())
            .filter(|server| !known.contains(server))
            .collect();
        servers.extend(others.into_iter().map(|server| vec![server]));
        let client = asking.client.stream;
        if epoll::delete(&self.poll, &client).is_ok() {
            self.cancel_requests
                .send(client, &asking.unanswered, servers);
        }
    }

    /// Connects a session to the server that its port currently leads to, or makes it wait.
    fn find_server(&mut self, key: Key) {
        self.leave_server(key);
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let now = clock::now();
        let until = session.since.unwrap_or(now) + self.limits.wait_of(session);
        // The client's own first message may be why servers close, and each attempt costs them a process.
        let backoff = RETRY_DELAY * u32::from(session.lost.max(1));
        let (port, has_tried) = (session.port, !session.unreachable.is_empty());
        let is_over_limit = session.pooled == Some(Pooled::Application)
            && protocol::opening(&session.unanswered) != Opening::Cancel
            && self.is_pooler_at_its_limit();
        let Some(place) = self.choose(key, now).filter(|_| !is_over_limit) else {
            if now >= until || (self.routes.is_partitioned && port == Port::Primary) {
                return self.refuse(key, Refusal::NoServer);
            }
            // Servers that could not be reached may be there again after a pause, and the pooler may have closed a connection.
            let again = if !has_tried && !is_over_limit {
                until
            } else {
                until.min(now + backoff)
            };
            return self.wait(key, again);
        };
        let origin = self.origin(key, &place);
        if let Some(session) = self.sessions.get(key) {
            session.origin = origin;
            session.member = Some(place.name.clone());
            session.untried = place.addresses.clone();
            session.untried.reverse();
        }
        if port == Port::Replica {
            self.given += 1;
            let (count, last) = self.load.entry(place.name).or_default();
            (*count, *last) = (*count + 1, self.given);
        }
        self.dial(key);
    }

    /// Connects to the server's next address. If none is left, the server counts as unreachable.
    fn dial(&mut self, key: Key) {
        loop {
            let Some(session) = self.sessions.get(key) else {
                return;
            };
            session.server = None;
            let Some(address) = session.untried.pop() else {
                return self.handle_connect_failure(key);
            };
            let Ok(server) = connect(address, session.origin) else {
                continue;
            };
            session.server = Some(End::new(server));
            session.stage = Stage::Connecting;
            if self.watch(key, Side::Server).is_ok() {
                return self.set_due(key, Some(clock::now() + CONNECT_TIMEOUT));
            }
        }
    }

    fn handle_connect_failure(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        if let Some(member) = session.member.clone() {
            session.unreachable.push(member.clone());
            let _ = self.requests.send(ForwarderRequest::Find(member));
        }
        self.find_server(key);
    }

    /// Handles the end of an attempt to connect to a server.
    fn connected(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let Some(server) = &mut session.server else {
            return;
        };
        if !matches!(sockopt::socket_error(&server.stream), Ok(Ok(()))) {
            return self.dial(key);
        }
        if server.stream.peer_addr().is_err() {
            // The connection is still being established.
            return;
        }
        let seen_as = server.stream.local_addr().ok();
        let seen_as = seen_as.filter(|_| !session.is_pooled());
        if seen_as.is_some_and(|it| self.refuses_borrowed_rule(key, it.ip())) {
            return;
        }
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let Some(server) = &mut session.server else {
            return;
        };
        session.stage = Stage::Open;
        session.protocol = ProtocolState::Opening;
        session.protocol.on_client_bytes(&session.unanswered);
        let sent = server.send(&session.unanswered);
        if let (Some(client), Some(member), Some(seen_as)) =
            (session.peer, &session.member, seen_as)
        {
            self.counters
                .clients
                .open(key.place, client, member, seen_as);
        }
        let can_be_repeated = protocol::opening(&session.unanswered) != Opening::Other;
        if !can_be_repeated {
            session.unanswered = Vec::new();
        }
        self.set_due(key, None);
        self.schedule_round();
        if sent.is_err() {
            return self.handle_connect_failure(key);
        }
        if !can_be_repeated {
            self.stop_waiting(key);
        }
        // Events for data that arrived in the meantime have already fired and are not repeated.
        self.carry(key, Side::Server);
        self.carry(key, Side::Client);
    }

    /// Forwards the data from one side to the other.
    fn carry(&mut self, key: Key, from: Side) {
        if self.held_side(key) != Some(from) {
            self.carry_anyway(key, from);
        }
    }

    /// Forwards the data from one side to the other, even if the session is held still.
    fn carry_anyway(&mut self, key: Key, from: Side) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        if session.stage != Stage::Open || (from == Side::Client && session.is_dismissed) {
            return;
        }
        if from == Side::Server && !session.unanswered.is_empty() && !self.is_answered(key) {
            return;
        }
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        let carried = match from {
            Side::Client => session.ask(&mut self.buffer),
            Side::Server => session.answer(&mut self.buffer),
        };
        if protocol::opening(&session.unanswered) == Opening::Cancel {
            // The client first asked for encryption, which this server declined, and then sent a cancel request.
            return self.cancel(key);
        }
        if session.is_leaving && session.protocol.is_idle() && !session.client.is_behind() {
            return self.release(key);
        }
        match carried {
            Ok(ForwardOutcome::All) if from == Side::Client || session.client.is_behind() => {}
            Ok(ForwardOutcome::All) if session.is_dismissed => self.say_farewell(key),
            Ok(ForwardOutcome::All) => self.dismiss_if_drained(key),
            Ok(ForwardOutcome::Some) => self.busy.push((key, from)),
            Ok(ForwardOutcome::Finished) if from == Side::Client => {}
            Ok(ForwardOutcome::Finished) if session.client.has_finished => {
                self.end(key, CloseReason::Client);
            }
            Ok(ForwardOutcome::Finished) => self.end(key, CloseReason::Server),
            Err(_) => self.end(key, CloseReason::Broken),
        }
    }

    /// Reads the server's first answer and forwards it. Returns whether there was one. If the server does not accept connections at present, the
    /// session looks for another server instead.
    fn is_answered(&mut self, key: Key) -> bool {
        let Some(session) = self.sessions.get(key) else {
            return false;
        };
        let Some(server) = &session.server else {
            return false;
        };
        let count = match (&server.stream).read(&mut self.buffer) {
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                return false;
            }
            Ok(count) => count,
            Err(_) => 0,
        };
        let answer = &self.buffer[..count];
        if count == 0 {
            // A proxy in front of a server that is down accepts the connection and closes it, where the server's host would refuse it.
            session.lost = session.lost.saturating_add(1);
            if session.lost < MAX_LOST_CONNECTIONS {
                session.reset_for_retry();
            }
            self.handle_connect_failure(key);
            return false;
        }
        if matches!(session.protocol, ProtocolState::Plaintext(_))
            && protocol::is_temporary_refusal(answer)
        {
            self.handle_connect_failure(key);
            return false;
        }
        if protocol::opening(&session.unanswered) == Opening::AsksTls {
            self.speaks_tls = Some(answer.first() == Some(&b'S'));
        }
        session.unanswered = Vec::new();
        session.answered = Some(clock::now());
        session.protocol.on_server_bytes(answer);
        if session.client.send(answer).is_err() {
            self.end(key, CloseReason::Broken);
            return false;
        }
        self.stop_waiting(key);
        true
    }

    fn wait(&mut self, key: Key, until: Moment) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        session.unreachable.clear();
        session.stage = Stage::Waiting;
        if !std::mem::replace(&mut session.has_to_wait, true) {
            add(&self.counters.of(session.port).waiting, 1);
        }
        self.set_due(key, Some(until));
    }

    fn stop_waiting(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        if !std::mem::take(&mut session.has_to_wait) {
            return;
        }
        let now = clock::now();
        let waited = now.since(session.since.unwrap_or(now));
        let counts = self.counters.of(session.port);
        take(&counts.waiting, 1);
        add(&counts.waited, 1);
        add(
            &counts.waited_micros,
            u64::try_from(waited.as_micros()).unwrap_or(u64::MAX),
        );
    }

    fn set_due(&mut self, key: Key, at: Option<Moment>) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        if let Some(before) = std::mem::replace(&mut session.due, at) {
            self.due.remove(&(before, key));
        }
        if let Some(at) = at {
            self.due.insert((at, key));
        }
    }

    fn run_due_timers(&mut self) {
        let now = clock::now();
        while let Some((at, key)) = self.due.first().copied()
            && at <= now
        {
            if key.number == LISTENER_KEY_NUMBER {
                self.due.remove(&(at, key));
                match key {
                    ROUND_TIMER_KEY => self.make_round(),
                    HOLD_TIMER_KEY => self.tend_held(),
                    listener => self.accept(listener.place as usize),
                }
                continue;
            }
            self.set_due(key, None);
            match self.sessions.get(key).map(|session| session.stage) {
                Some(Stage::Waiting) => self.find_server(key),
                Some(Stage::Connecting) => self.dial(key),
                Some(Stage::Greeting | Stage::Refused(_) | Stage::Closing(_)) => self.give_up(key),
                Some(Stage::Open) => {
                    self.say_farewell(key);
                    self.dismiss_if_drained(key);
                }
                None => {}
            }
        }
    }

    /// Detaches the session from its server, if it has one.
    fn leave_server(&mut self, key: Key) {
        let Some(session) = self.sessions.get(key) else {
            return;
        };
        session.server = None;
        self.counters.clients.close(key.place);
        let port = session.port;
        if let Some(member) = session.member.take()
            && port == Port::Replica
            && let Some((count, _)) = self.load.get_mut(&member)
        {
            *count -= 1;
        }
    }

    fn remove_session(&mut self, key: Key, ending: CloseReason) -> Option<Box<Session>> {
        self.stop_waiting(key);
        self.set_due(key, None);
        self.leave_server(key);
        self.release_client_slot(key);
        let session = self.sessions.remove(key)?;
        let counts = self.counters.of(session.port);
        take(&counts.open, 1);
        counts.end(ending);
        Some(session)
    }

    fn end(&mut self, key: Key, ending: CloseReason) {
        let Some(session) = self.remove_session(key, ending) else {
            return;
        };
        let client = &session.client.stream;
        let _ = client.shutdown(Shutdown::Write);
        // Unread data from the client would turn the close into a reset, which can overtake the last message.
        let _ = { client }.read(&mut self.buffer);
    }
}

/// Starts a non-blocking connect. Keepalives detect a dead host on an idle connection. The periodic rounds detect it when data is unacknowledged.
fn connect(address: SocketAddr, origin: Origin) -> io::Result<TcpStream> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(family, SocketType::STREAM, flags, None)?;
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, Duration::from_secs(4))?;
    sockopt::set_tcp_keepintvl(&socket, Duration::from_secs(2))?;
    sockopt::set_tcp_keepcnt(&socket, 3)?;
    if let Some(source) = source(origin, address)? {
        net::bind(&socket, &SocketAddr::new(source, 0))?;
    }
    match net::connect(&socket, &address) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(TcpStream::from(socket)),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests;
