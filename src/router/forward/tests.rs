//! Tests of the forwarding thread, with plain sockets as clients and servers.

use std::io::Write as _;

use howdah_core::types::Revision;
use howdah_view::routers::report::{Availability, ClusterSnapshot, ListedMember, Report};

use super::*;
use crate::routing::{RoutingState, Rules};

const STARTUP: &[u8] = b"\0\0\0\x10\0\x03\0\0user\0me\0";
const ENCRYPTS: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";

const CANCELS: &[u8] = b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\0\x07keys";

/// A router whose routes the test sets.
struct Router {
    address: SocketAddr,
    /// The address of the port for replicas.
    replicas: SocketAddr,
    route_sender: RouteSender,
    figures: Arc<LiveCounters>,
    routing: RoutingState,
    revision: u64,
    /// The primary is about to stop.
    is_draining: bool,
    /// The leader says that it takes no new clients.
    is_closed: bool,
    requests: tokio::sync::mpsc::UnboundedReceiver<ForwarderRequest>,
}

impl Router {
    /// If the limits name a pooler, every client of the primary's port is taken for it.
    fn start(mut limits: Limits) -> Router {
        let listeners = [Port::Primary, Port::Replica].map(|port| (port, server()));
        let [address, replicas] = [0, 1].map(|at| listeners[at].1.local_addr().unwrap());
        limits.pooler = limits.pooler.map(|it| crate::pooler::Listeners {
            applications: address,
            ..it
        });
        let figures = Arc::new(LiveCounters::default());
        let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
        let (forwarder, route_sender) =
            Forwarder::new(listeners.into(), limits, figures.clone(), sender).unwrap();
        // The thread ends with the test process.
        std::thread::spawn(|| forwarder.run());
        Router {
            address,
            replicas,
            route_sender,
            figures,
            routing: RoutingState::default(),
            revision: 0,
            is_draining: false,
            is_closed: false,
            requests,
        }
    }

    fn lead_to(&mut self, name: &str, server: &TcpListener) {
        self.know(&[(name, server)]);
    }

    /// Sets the members. The first one is the primary, and the others are replicas.
    fn know(&mut self, members: &[(&str, &TcpListener)]) {
        let listed = |(at, (name, server)): (usize, &(&str, &TcpListener))| {
            let address = server.local_addr().unwrap();
            ListedMember {
                name: MemberName::new(*name).unwrap(),
                address: Some((address.ip().to_string(), address.port())),
                api_url: None,
                cascades_from: None,
                availability: Availability {
                    primary: at == 0 && !self.is_closed,
                    replica: at > 0,
                    runs: true,
                    draining: at == 0 && self.is_closed && self.is_draining,
                    isolated: false,
                    missorted: false,
                    gets_wal: None,
                    lag: 0,
                },
            }
        };
        let members: Vec<ListedMember> = members.iter().enumerate().map(listed).collect();
        self.revision += 1;
        let (name, itself) = (members[0].name.clone(), members[0].availability);
        let cluster = Some(ClusterSnapshot {
            fork: None,
            leader: Some((name.clone(), Revision(self.revision))),
            system_ids: None,
            members,
            drain_timeout: None,
            ttl: None,
            has_standby_leader: false,
        });
        let report = Report {
            failsafe: Vec::new(),
            scope: "demo".to_owned(),
            member: name,
            system_id: None,
            itself,
            spared_ports: self.is_draining.then(Vec::new),
            cluster,
        };
        self.routing.hear("", report);
        let mut routes = self.routing.routes(Rules {
            maximum_lag: None,
            read_from_primary: true,
        });
        for place in routes.backends_mut() {
            place.addresses = vec![SocketAddr::new(place.host.parse().unwrap(), place.port)];
        }
        self.route_sender.send(routes);
    }

    /// Connects a client to the port for replicas.
    fn reader(&self, says: &[u8]) -> TcpStream {
        Router::connect(self.replicas, says)
    }

    fn client(&self, says: &[u8]) -> TcpStream {
        Router::connect(self.address, says)
    }

    fn connect(address: SocketAddr, says: &[u8]) -> TcpStream {
        let mut client = TcpStream::connect(address).unwrap();
        client
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        client.write_all(says).unwrap();
        client
    }
}

const LIMITS: Limits = Limits {
    pooler: None,
    is_pooler_public: false,
    replica_affinity: false,
    wait: Duration::from_secs(20),
    connections: 2,
    silence: DEAD_HOST_TIMEOUT,
};
/// PostgreSQL waits for the next statement, outside of a transaction.
const READY: &[u8] = b"Z\0\0\0\x05I";

fn server() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

/// Accepts the next session and checks that it sends `hears`.
fn session(server: &TcpListener, hears: &[u8]) -> TcpStream {
    let (session, _) = server.accept().unwrap();
    assert_eq!(hear(&session, hears.len()), hears);
    session
}

fn hear(mut from: &TcpStream, count: usize) -> Vec<u8> {
    let mut heard = vec![0; count];
    from.read_exact(&mut heard).unwrap();
    heard
}

fn rest(mut from: &TcpStream) -> String {
    let mut heard = Vec::new();
    from.read_to_end(&mut heard).unwrap();
    String::from_utf8_lossy(&heard).into_owned()
}

#[test]
fn a_server_that_takes_nobody_yet_is_left_for_the_next() {
    let mut router = Router::start(LIMITS);
    let (first, second) = (server(), server());
    let client = router.client(ENCRYPTS);
    router.lead_to("a", &first);
    let mut starting = session(&first, ENCRYPTS);
    starting.write_all(b"N").unwrap();
    assert_eq!(hear(&client, 1), b"N");
    (&client).write_all(STARTUP).unwrap();
    assert_eq!(hear(&starting, STARTUP.len()), STARTUP);
    let refusal = Refusal::NoServer.message("the database system is starting up");
    starting.write_all(&refusal).unwrap();
    // The same server is retried until the routes name another one.
    drop(session(&first, STARTUP));
    router.lead_to("b", &second);
    session(&second, STARTUP).write_all(b"R").unwrap();
    assert_eq!(rest(&client), "R");
}

/// Docker's port proxy and service meshes accept and close connections while the server behind them is down.
#[test]
fn a_client_waits_while_its_connections_are_accepted_and_closed() {
    let mut router = Router::start(LIMITS);
    let (proxy, next) = (server(), server());
    let client = router.client(STARTUP);
    router.lead_to("a", &proxy);
    for _ in 0..MAX_LOST_CONNECTIONS {
        drop(session(&proxy, STARTUP));
    }
    client.set_read_timeout(Some(RETRY_DELAY)).unwrap();
    assert!(client.peek(&mut [0]).is_err(), "the client was dropped");
    client.set_read_timeout(Some(LIMITS.wait)).unwrap();
    router.lead_to("b", &next);
    session(&next, STARTUP).write_all(b"R").unwrap();
    assert_eq!(rest(&client), "R");
}

#[test]
fn whoever_loses_the_primary_is_told_unless_it_is_encrypted() {
    let mut router = Router::start(LIMITS);
    let (old, new) = (server(), server());
    router.lead_to("a", &old);
    let clear = router.client(STARTUP);
    let mut in_clear = session(&old, STARTUP);
    in_clear.write_all(READY).unwrap();
    assert_eq!(hear(&clear, READY.len()), READY);
    let secret = router.client(ENCRYPTS);
    let mut in_secret = session(&old, ENCRYPTS);
    in_secret.write_all(b"S").unwrap();
    assert_eq!(hear(&secret, 1), b"S");
    router.lead_to("b", &new);
    let told = rest(&clear);
    assert!(told.contains("C57P01\0Mterminating connection: a is not the primary any more"));
    assert_eq!(rest(&secret), "");
    assert_eq!(rest(&in_clear), "", "the server is rid of them, too");
}

/// Fills the client limit with two waiting clients.
fn fill(router: &Router) -> [TcpStream; 2] {
    let waiting = [(); 2].map(|()| router.client(STARTUP));
    let counts = router.figures.of(Port::Primary);
    while counts.waiting.load(std::sync::atomic::Ordering::Relaxed) < 2 {
        std::thread::yield_now();
    }
    waiting
}

#[test]
fn the_limit_of_clients_is_said_in_words() {
    let router = Router::start(LIMITS);
    let waiting = fill(&router);
    assert!(rest(&router.client(STARTUP)).contains("C53300\0"));
    drop(waiting);
}

/// A client with `sslmode=require` must not be told that there is no TLS if the servers have it. If they do not, a client with `prefer` must get the
/// reason for the refusal.
#[test]
fn whoever_asks_for_tls_is_refused_as_the_servers_speak() {
    for (answer, hears) in [(b"S", ""), (b"N", "N")] {
        let mut router = Router::start(LIMITS);
        let server = server();
        router.lead_to("a", &server);
        let known = router.client(ENCRYPTS);
        let mut asked = session(&server, ENCRYPTS);
        asked.write_all(answer).unwrap();
        drop(asked);
        assert_eq!(rest(&known).as_bytes(), answer);
        // Close the server, so that new clients have to wait.
        drop(server);
        let waiting = fill(&router);
        let mut client = router.client(ENCRYPTS);
        if hears.is_empty() {
            assert_eq!(rest(&client), "");
        } else {
            assert_eq!(hear(&client, 1), hears.as_bytes());
            client.write_all(STARTUP).unwrap();
            assert!(rest(&client).contains("C53300\0"));
        }
        drop(waiting);
    }
}

#[test]
fn a_client_that_has_waited_long_enough_is_told_so() {
    let router = Router::start(Limits {
        wait: Duration::from_millis(100),
        ..LIMITS
    });
    let began = clock::now();
    assert!(rest(&router.client(STARTUP)).contains("C57P03\0"));
    assert!(clock::now().since(began) >= Duration::from_millis(100));
}

/// This happens with a `COPY` that waits for a lock.
#[test]
fn a_server_that_reads_nothing_for_long_keeps_its_session() {
    // Linux answers at most two window probes per second, so a healthy host ignores an early one and is silent for up to 1.3 s.
    let silence = Duration::from_millis(1500);
    let mut router = Router::start(Limits { silence, ..LIMITS });
    let server = server();
    router.lead_to("a", &server);
    let client = router.client(STARTUP);
    let mut busy = session(&server, STARTUP);
    busy.write_all(READY).unwrap();
    assert_eq!(hear(&client, READY.len()), READY);
    client.set_write_timeout(Some(silence / 10)).unwrap();
    let mut sent = 0;
    while let Ok(count) = (&client).write(&[0; 65_536]) {
        sent += count;
    }
    // The session must stay open while the kernel probes the full window several times.
    client.set_read_timeout(Some(silence * 4)).unwrap();
    let said = (&client).read(&mut [0]);
    assert_eq!(said.unwrap_err().kind(), ErrorKind::WouldBlock);
    client.shutdown(Shutdown::Write).unwrap();
    let mut heard = Vec::new();
    busy.read_to_end(&mut heard).unwrap();
    assert_eq!(heard.len(), sent);
}

#[test]
fn a_request_to_cancel_reaches_servers_of_sessions_at_other_routers() {
    let mut router = Router::start(LIMITS);
    let servers = [(); 3].map(|()| server());
    let [a, b, c] = &servers;
    router.know(&[("a", a), ("b", b), ("c", c)]);
    let waits = router.client(CANCELS);
    drop(session(a, CANCELS));
    assert_eq!(rest(&waits), "", "it has arrived");
    let waits = router.reader(CANCELS);
    let heard = [a, b, c].map(|server| session(server, CANCELS));
    drop(heard);
    assert_eq!(rest(&waits), "");
}

#[test]
fn encrypted_connections_of_one_host_meet_at_one_replica() {
    let mut router = Router::start(Limits {
        connections: 10,
        replica_affinity: true,
        ..LIMITS
    });
    let (primary, one, two) = (server(), server(), server());
    router.know(&[("p", &primary), ("one", &one), ("two", &two)]);
    let _first = (router.reader(ENCRYPTS), session(&one, ENCRYPTS));
    // The other replica has fewer sessions, but this one may be a request to cancel the first one's query.
    let _second = (router.reader(ENCRYPTS), session(&one, ENCRYPTS));
    let _plain = (router.reader(STARTUP), session(&two, STARTUP));
}

#[test]
fn a_request_to_cancel_reaches_every_replica_when_none_encrypts() {
    let mut router = Router::start(LIMITS);
    let servers = [(); 3].map(|()| server());
    let [a, b, c] = &servers;
    router.know(&[("a", a), ("b", b), ("c", c)]);
    let mut client = router.reader(ENCRYPTS);
    // The router picks the first of the replicas without sessions.
    let mut asked = session(b, ENCRYPTS);
    asked.write_all(b"N").unwrap();
    assert_eq!(hear(&client, 1), b"N");
    client.write_all(CANCELS).unwrap();
    let heard = [a, b, c].map(|server| session(server, CANCELS));
    drop(heard);
    assert_eq!(rest(&client), "");
}

#[test]
fn a_request_to_cancel_needs_no_place_among_the_clients() {
    let mut router = Router::start(LIMITS);
    let server = server();
    router.lead_to("a", &server);
    let clients = [(); 2].map(|()| {
        let client = router.client(STARTUP);
        (client, session(&server, STARTUP))
    });
    let waits = router.client(CANCELS);
    drop(session(&server, CANCELS));
    assert_eq!(rest(&waits), "");
    drop(clients);
}

#[test]
fn time_at_a_server_that_never_answers_is_not_the_clients() {
    let wait = Duration::from_millis(100);
    let mut router = Router::start(Limits { wait, ..LIMITS });
    let (hangs, works) = (server(), server());
    router.lead_to("a", &hangs);
    let clients = [(); 2].map(|()| {
        let client = router.client(STARTUP);
        (client, session(&hangs, STARTUP))
    });
    let [(first, hung), (second, _hung)] = clients;
    first.set_read_timeout(Some(wait * 2)).unwrap();
    let said = (&first).read(&mut [0]);
    assert_eq!(said.unwrap_err().kind(), ErrorKind::WouldBlock);
    // The server closes the connection, as in a restart.
    drop(hung);
    session(&hangs, STARTUP).write_all(b"R").unwrap();
    first.set_read_timeout(None).unwrap();
    assert_eq!(rest(&first), "R");
    router.lead_to("b", &works);
    session(&works, STARTUP).write_all(b"R").unwrap();
    assert_eq!(rest(&second), "R");
}

/// No client is refused while there is a server, even if an unresponsive host has used up its waiting time.
#[test]
fn a_new_primary_takes_those_whose_time_is_over() {
    let wait = Duration::from_millis(100);
    let mut router = Router::start(Limits { wait, ..LIMITS });
    let full = net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    net::bind(&full, &SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    net::listen(&full, 0).unwrap();
    let full = TcpListener::from(full);
    let address = full.local_addr().unwrap();
    let mut held = Vec::new();
    while let Ok(client) = TcpStream::connect_timeout(&address, wait) {
        held.push(client);
    }
    router.lead_to("a", &full);
    let client = router.client(STARTUP);
    client.set_read_timeout(Some(wait * 2)).unwrap();
    let said = (&client).read(&mut [0]);
    assert_eq!(said.unwrap_err().kind(), ErrorKind::WouldBlock);
    client.set_read_timeout(None).unwrap();
    let works = server();
    router.lead_to("b", &works);
    session(&works, STARTUP).write_all(b"R").unwrap();
    assert_eq!(rest(&client), "R");
}

#[test]
fn whoever_says_nothing_keeps_nobody_out() {
    let mut router = Router::start(LIMITS);
    let server = server();
    router.lead_to("a", &server);
    let silent: Vec<TcpStream> = (0..100).map(|_| router.client(b"")).collect();
    assert_eq!(rest(&silent[0]), "", "the first to come is the first to go");
    let clients = [(); 2].map(|()| {
        let client = router.client(STARTUP);
        (client, session(&server, STARTUP))
    });
    assert!(rest(&router.client(STARTUP)).contains("C53300\0"));
    for (client, mut at_server) in clients {
        at_server.write_all(b"R").unwrap();
        assert_eq!(hear(&client, 1), b"R", "they stay");
    }
}

/// Such clients would otherwise hold their slots until PostgreSQL's `authentication_timeout`, which is a minute.
#[test]
fn whoever_asks_for_tls_and_says_nothing_more_keeps_nobody_out() {
    let silence = Duration::from_millis(100);
    let mut router = Router::start(Limits { silence, ..LIMITS });
    let server = server();
    router.lead_to("a", &server);
    let [(silent, _asked), (speaks, heard)] = [(); 2].map(|()| {
        let client = router.client(ENCRYPTS);
        let mut asked = session(&server, ENCRYPTS);
        asked.write_all(b"S").unwrap();
        assert_eq!(hear(&client, 1), b"S");
        (client, asked)
    });
    (&speaks).write_all(b"hello").unwrap();
    assert_eq!(hear(&heard, 5), b"hello");
    silent.set_read_timeout(Some(silence * 2)).unwrap();
    let said = (&silent).read(&mut [0]);
    let there_is_room = said.unwrap_err().kind();
    assert_eq!(there_is_room, ErrorKind::WouldBlock);
    let client = router.client(STARTUP);
    let mut at_server = session(&server, STARTUP);
    at_server.write_all(b"R").unwrap();
    assert_eq!(hear(&client, 1), b"R");
    let password = b"p\0\0\0\x05\0";
    (&client).write_all(password).unwrap();
    assert_eq!(hear(&at_server, password.len()), password);
    silent.set_read_timeout(None).unwrap();
    assert_eq!(rest(&silent), "");
    assert!(rest(&router.client(STARTUP)).contains("C53300\0"));
    (&heard).write_all(b"hello").unwrap();
    assert_eq!(hear(&speaks, 5), b"hello");
}

/// Read-only sessions are on the primary after a failover, or until the first replica is back.
#[test]
fn who_reads_from_the_primary_moves_to_a_replica_between_transactions() {
    let silence = Duration::from_millis(200);
    let connections = 9;
    let mut router = Router::start(Limits {
        silence,
        connections,
        ..LIMITS
    });
    let (a, b) = (server(), server());
    router.know(&[("a", &a)]);
    let query = b"Q\0\0\0\x0dSELECT 1\0";
    let in_transaction = b"Z\0\0\0\x05T";
    let reader = |says: &[&[u8]], status: &[u8]| {
        let client = router.reader(says[0]);
        let mut at_a = session(&a, says[0]);
        at_a.write_all(status).unwrap();
        assert_eq!(hear(&client, status.len()), status);
        for more in &says[1..] {
            (&client).write_all(more).unwrap();
            assert_eq!(hear(&at_a, more.len()), *more);
        }
        (client, at_a)
    };
    let (encrypted, mut in_secret) = reader(&[ENCRYPTS], b"S");
    let (busy, mut works) = reader(&[STARTUP, query], READY);
    let (within, mut transaction) = reader(&[STARTUP], in_transaction);
    let (idle, _idle) = reader(&[STARTUP], READY);
    router.know(&[("a", &a), ("b", &b)]);
    let reason = "C57P01\0Mterminating connection: a is the primary, and there is a replica";
    assert!(rest(&idle).contains(reason));
    // The busy sessions get their answers before they are ended, in whichever order their turns come.
    for (client, server) in [(&busy, &mut works), (&within, &mut transaction)] {
        client.set_read_timeout(Some(silence * 2)).unwrap();
        let said = { client }.read(&mut [0]);
        assert_eq!(said.unwrap_err().kind(), ErrorKind::WouldBlock);
        client.set_read_timeout(None).unwrap();
        server.write_all(READY).unwrap();
        assert_eq!(hear(client, READY.len()), READY);
        assert!(rest(client).contains(reason));
    }
    // Only the server can see whether the encrypted session is in a transaction.
    let here = in_secret.peer_addr().unwrap();
    let request = ForwarderRequest::EndIdle(MemberName::new("a").unwrap(), vec![here]);
    assert_eq!(router.requests.blocking_recv(), Some(request));
    in_secret.write_all(b"x").unwrap();
    assert_eq!(hear(&encrypted, 1), b"x");
    drop(in_secret);
    let next = router.reader(STARTUP);
    session(&b, STARTUP).write_all(b"R").unwrap();
    assert_eq!(rest(&next), "R");
}

#[test]
fn readers_that_have_to_stay_leave_others_their_turn() {
    let silence = Duration::from_millis(100);
    let connections = 9;
    let mut router = Router::start(Limits {
        silence,
        connections,
        ..LIMITS
    });
    let (a, b) = (server(), server());
    router.know(&[("a", &a)]);
    let readers = [(); 3].map(|()| {
        let client = router.reader(ENCRYPTS);
        let mut at_a = session(&a, ENCRYPTS);
        at_a.write_all(b"S").unwrap();
        assert_eq!(hear(&client, 1), b"S");
        (client, at_a)
    });
    router.know(&[("a", &a), ("b", &b)]);
    let mut named = BTreeSet::new();
    for _ in &readers {
        if let Some(ForwarderRequest::EndIdle(_, sessions)) = router.requests.blocking_recv() {
            named.extend(sessions);
        }
    }
    assert_eq!(named.len(), readers.len());
}

/// Sends a query, and answers it with the completion `tag` and the transaction status `status`.
fn exchange(mut client: &TcpStream, mut server: &TcpStream, tag: &str, status: u8) {
    const QUERY: &[u8] = b"Q\0\0\0\x05\0";
    client.write_all(QUERY).unwrap();
    assert_eq!(hear(server, QUERY.len()), QUERY);
    let length = u32::try_from(tag.len() + 5).unwrap().to_be_bytes();
    let answer = [
        b"C",
        &length[..],
        tag.as_bytes(),
        b"\0Z\0\0\0\x05",
        &[status],
    ]
    .concat();
    server.write_all(&answer).unwrap();
    assert_eq!(hear(client, answer.len()), answer);
}

/// A login that waited for the next primary would be ended by the pooler's pause, and PgBouncer would turn clients away after that.
#[test]
fn the_pooler_completes_a_login_that_began_before_the_primary_announced_its_drain() {
    let primary = server();
    let mut router = Router::start(Limits {
        pooler: primary
            .local_addr()
            .ok()
            .map(|it| crate::pooler::Listeners {
                applications: it,
                lookups: it,
            }),
        ..LIMITS
    });
    router.is_closed = true;
    router.lead_to("a", &primary);
    let pooler = router.client(STARTUP);
    router.is_draining = true;
    router.lead_to("a", &primary);
    std::thread::spawn(move || session(&primary, STARTUP).write_all(READY));
    assert_eq!(hear(&pooler, READY.len()), READY);
}

#[test]
fn a_draining_servers_sessions_end_only_when_their_work_is_done() {
    let mut router = Router::start(Limits {
        connections: 3,
        ..LIMITS
    });
    let primary = server();
    router.lead_to("a", &primary);
    let [idle, open, prepared] = [
        ("INSERT 0 1", b'I'),
        ("BEGIN", b'T'),
        ("PREPARE TRANSACTION", b'I'),
    ]
    .map(|(tag, status)| {
        let client = router.client(STARTUP);
        let mut server = session(&primary, STARTUP);
        server.write_all(READY).unwrap();
        assert_eq!(hear(&client, READY.len()), READY);
        exchange(&client, &server, tag, status);
        (client, server)
    });
    router.is_draining = true;
    router.lead_to("a", &primary);
    assert!(rest(&idle.0).contains("C57P01\0"));
    for ((client, server), tag) in [(open, "COMMIT"), (prepared, "COMMIT PREPARED")] {
        exchange(&client, &server, tag, b'I');
        assert!(rest(&client).contains("C57P01\0"));
    }
}
