//! The router beside the members: one address for the primary, and one for the replicas.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use howdah_support::clock;
use rustix::process::{Pid, Signal, kill_process};
use testkit::members::{Member as _, Members as _};

use crate::cluster::{Cluster, Node, PROGRAMS, TIMEOUT, give, short_lease, wait_until};
use crate::etcd::{Etcd, Wire};
use crate::network::{Host, leave_the_network};
use crate::port::free_port;

/// How long the routers hold a connection while there is no primary. It is longer than any failover in these tests.
const WAIT: Duration = Duration::from_secs(12);

/// The ports of a member's router.
#[derive(Clone, Copy)]
pub(crate) struct Ports {
    pub(crate) primary: u16,
    replica: u16,
}

/// Starts a cluster with a router on each member.
pub(crate) fn start(count: usize) -> (Cluster, Vec<Ports>) {
    let mut cluster = Cluster::prepare(count);
    let mut all = Vec::new();
    for node in &mut cluster.nodes {
        let ports = Ports {
            primary: free_port(),
            replica: free_port(),
        };
        for (name, value) in [
            ("LISTEN", format!("127.0.0.1:{}", ports.primary)),
            ("REPLICA_LISTEN", format!("127.0.0.1:{}", ports.replica)),
            ("WAIT", WAIT.as_secs().to_string()),
        ] {
            let name = format!("PATRONI_ROUTER_{name}");
            node.environment.insert(name, value);
        }
        node.start();
        all.push(ports);
    }
    cluster.await_healthy();
    (cluster, all)
}

/// Starts `psql` with `statement` against `port`.
fn psql(port: u16, options: &str, statement: &str) -> Child {
    Command::new(format!("{PROGRAMS}/psql"))
        .args(["-XqAt", "-v", "ON_ERROR_STOP=1", "-c", statement])
        .arg(format!(
            "host=127.0.0.1 port={port} user=postgres dbname=postgres {options}"
        ))
        .env("PGPASSWORD", "super")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits for `psql` to exit and returns its output, including errors.
fn said(psql: Child) -> String {
    let output = psql.wait_with_output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    String::from_utf8_lossy(&text).trim().to_owned()
}

fn ask(port: u16, options: &str, statement: &str) -> String {
    said(psql(port, options, statement))
}

/// Starts a long-running statement, and waits until it runs on the member `on`.
fn sleeper(port: u16, options: &str, on: &Node, mark: &str) -> Child {
    let statement = format!("SELECT pg_sleep(600) /* {mark} */");
    sleeper_of(port, options, on, &statement, mark)
}

fn sleeper_of(port: u16, options: &str, on: &Node, statement: &str, mark: &str) -> Child {
    let sleeper = psql(port, options, statement);
    wait_until("the statement runs", TIMEOUT, || {
        let running = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%{mark} */' AND pid <> pg_backend_pid()"
        );
        on.sql(&running).as_deref() == Ok("1")
    });
    sleeper
}

/// Starts a session that holds an advisory lock until it is interrupted.
fn sleeper_with_lock(node: &Node) -> Child {
    let locked = "SELECT pg_advisory_lock(1), pg_sleep(600) /* holds */";
    sleeper_of(node.port, "", node, locked, "holds")
}

/// Enables TLS in PostgreSQL, without requiring it.
fn encrypt(cluster: &Cluster) {
    let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let dir = cluster.nodes[0].dir.clone();
    for (name, text) in [
        ("tls.crt", made.cert.pem()),
        ("tls.key", made.signing_key.serialize_pem()),
    ] {
        use std::os::unix::fs::PermissionsExt as _;
        let path = dir.join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        give(&path);
    }
    let dir = dir.display();
    cluster.configure(&format!(
        r#"{{"postgresql": {{"parameters": {{"ssl": "on", "ssl_cert_file": "{dir}/tls.crt", "ssl_key_file": "{dir}/tls.key"}}}}}}"#
    ));
}

#[test]
fn every_member_leads_to_the_primary_and_to_the_replicas() {
    let (cluster, ports) = start(3);
    let leader = cluster.await_primary();
    let recovers = "SELECT pg_is_in_recovery()";
    for at in &ports {
        assert_eq!(ask(at.primary, "", recovers), "f");
        let mut servers: Vec<String> = (0..2).map(|_| ask(at.replica, "", "SHOW port")).collect();
        servers.sort();
        let mut replicas: Vec<String> = (cluster.others(leader).iter())
            .map(|at| cluster.nodes[*at].port.to_string())
            .collect();
        replicas.sort();
        assert_eq!(servers, replicas, "each has its turn");
    }

    // A connection string with several hosts, as the manual shows it, works if one of them is reachable.
    let both = format!(
        "host=127.0.0.1,127.0.0.1 port={},{}",
        free_port(),
        ports[1].primary
    );
    assert_eq!(ask(ports[0].primary, &both, recovers), "f");

    encrypt(&cluster);
    let encrypted = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    wait_until("TLS passes through", TIMEOUT, || {
        ports.iter().all(|at| {
            [at.primary, at.replica]
                .iter()
                .all(|port| ask(*port, "sslmode=require", encrypted) == "t")
        })
    });

    // Ctrl-C in psql sends its cancel request on a separate connection.
    for (port, mode) in [(ports[0].primary, "disable"), (ports[1].primary, "require")] {
        let options = format!("sslmode={mode}");
        let sleeper = sleeper(port, &options, &cluster.nodes[leader], mode);
        kill_process(Pid::from_child(&sleeper), Signal::INT).unwrap();
        let said = said(sleeper);
        assert!(
            said.contains("canceling statement due to user request"),
            "{said}"
        );
    }
    let sleepers: Vec<_> = (0..2)
        .map(|_| psql(ports[0].replica, "", "SELECT pg_sleep(600)"))
        .collect();
    let count = "SELECT count(*) FROM pg_stat_activity WHERE query = 'SELECT pg_sleep(600)'";
    wait_until("one runs on each replica", TIMEOUT, || {
        (cluster.others(leader).iter())
            .all(|at| cluster.nodes[*at].sql(count).as_deref() == Ok("1"))
    });
    for sleeper in sleepers {
        kill_process(Pid::from_child(&sleeper), Signal::INT).unwrap();
        let said = said(sleeper);
        assert!(
            said.contains("canceling statement due to user request"),
            "{said}"
        );
    }
}

#[test]
fn a_failover_ends_old_sessions_and_new_ones_wait_for_it() {
    short_lease();
    let (cluster, ports) = start(3);
    let old = cluster.await_primary();
    let at = ports[cluster.others(old)[0]].primary;
    let session = sleeper(at, "sslmode=disable", &cluster.nodes[old], "frozen");
    // The host goes silent without closing its connections.
    cluster.nodes[old].signal_all(Signal::STOP);
    let asked = clock::now();
    let waiting = psql(at, "", "SHOW port");
    let new = cluster.await_other(old, TIMEOUT);
    let leads = clock::now();
    let text = said(session);
    println!(
        "the session of the old primary ended {} ms after the new one said that it leads",
        clock::now().since(leads).as_millis()
    );
    let name = &cluster.nodes[old].name;
    assert!(
        text.contains(&format!("{name} is not the primary any more")),
        "{text}"
    );
    assert_eq!(said(waiting), cluster.nodes[new].port.to_string());
    println!(
        "a new one waited {} ms in all",
        clock::now().since(asked).as_millis()
    );
}

/// The startup packet of a client that does not ask for encryption.
fn startup() -> Vec<u8> {
    let startup = b"\0\x03\0\0user\0postgres\0\0";
    let length = u32::try_from(startup.len() + 4).unwrap().to_be_bytes();
    [&length[..], startup].concat()
}

/// The error code is `57P03`, which drivers take to mean that the server may be available soon.
#[test]
fn without_a_primary_clients_hear_postgresqls_own_error() {
    // The member keeps its store, because one that is cut off sends its clients away early.
    let (cluster, ports) = start(1);
    let node = &cluster.nodes[0];
    cluster.configure(r#"{"pause": true}"#);
    wait_until("the member is paused", TIMEOUT, || {
        node.about()["pause"] == true
    });
    kill_process(node.postmaster().unwrap(), Signal::QUIT).unwrap();
    wait_until("its server is down", TIMEOUT, || {
        node.postmaster().is_none()
    });
    let asked = clock::now();
    let port = ports[0].primary;
    let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.write_all(&startup()).unwrap();
    let mut answer = Vec::new();
    client.read_to_end(&mut answer).unwrap();
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.contains("C57P03\0"), "{answer:?}");
    assert!(clock::now().since(asked) >= WAIT, "it was given its time");
}

#[test]
fn a_router_outlives_its_agent_and_is_started_again() {
    let (cluster, ports) = start(1);
    let node = &cluster.nodes[0];
    // The session's statement blocks until the lock holder ends.
    let holder = sleeper_with_lock(node);
    let session = psql(ports[0].primary, "", "SELECT pg_advisory_lock(1), 'whole'");
    wait_until("the statement waits", TIMEOUT, || {
        node.sql("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")
            .is_ok_and(|count| count == "1")
    });
    kill_process(node.guarded_agent(), Signal::KILL).unwrap();
    assert_eq!(ask(ports[0].primary, "", "SELECT 'new'"), "new");
    kill_process(Pid::from_child(&holder), Signal::INT).unwrap();
    assert_eq!(said(session), "|whole");
    drop(said(holder));
    cluster.await_healthy();

    let router = node.child("router").expect("init has a router");
    kill_process(router, Signal::KILL).unwrap();
    wait_until("connections are taken again", TIMEOUT, || {
        ask(ports[0].primary, "", "SELECT 'again'") == "again"
    });
    assert_ne!(node.child("router"), Some(router));
}

/// Covers traffic that is not request and response: `COPY` in both directions, and a base backup, which uses two replication connections.
#[test]
fn copies_and_replication_pass_through() {
    let (cluster, ports) = start(1);
    let node = &cluster.nodes[0];
    let at = ports[0].primary;
    let out = "COPY (SELECT n, repeat('x', 90) FROM generate_series(1, 300000) n) TO STDOUT";
    node.query("CREATE TABLE lines (n int, text text)");
    let mut reading = psql(at, "", out);
    let mut writing = Command::new(format!("{PROGRAMS}/psql"))
        .args([
            "-XqAt",
            "-v",
            "ON_ERROR_STOP=1",
            "-c",
            "COPY lines FROM STDIN",
        ])
        .arg(format!(
            "host=127.0.0.1 port={at} user=postgres dbname=postgres"
        ))
        .env("PGPASSWORD", "super")
        .stdin(reading.stdout.take().unwrap())
        .spawn()
        .unwrap();
    assert!(writing.wait().unwrap().success() && reading.wait().unwrap().success());
    let copied = "SELECT count(*), sum(n), sum(length(text)) FROM lines";
    assert_eq!(node.query(copied), "300000|45000150000|27000000");

    let copy = node.dir.join("copy");
    let backup = Command::new(format!("{PROGRAMS}/pg_basebackup"))
        .args(["--checkpoint=fast", "--wal-method=stream", "--no-sync"])
        .arg(format!("--pgdata={}", copy.display()))
        .arg(format!("--dbname=host=127.0.0.1 port={at} user=replicator"))
        .env("PGPASSWORD", "replication")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&backup.stderr);
    assert!(backup.status.success(), "{said}");
    assert!(copy.join("PG_VERSION").exists());
}

/// New connections wait for the new primary. Only sessions that were open when the old one stopped may fail, and they are told why.
#[test]
fn whoever_connects_during_a_switchover_sees_a_pause_and_no_error() {
    let (cluster, ports) = start(2);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    let over = AtomicBool::new(false);
    let (mut longest, mut faults, mut count) = (Duration::ZERO, Vec::new(), 0);
    std::thread::scope(|scope| {
        let client = |port: u16| {
            let over = &over;
            scope.spawn(move || {
                let mut seen = Vec::new();
                while !over.load(Ordering::SeqCst) {
                    let begun = clock::now();
                    let text = ask(port, "", "SELECT 1");
                    seen.push((clock::now().since(begun), text));
                }
                seen
            })
        };
        let clients = ports.iter().map(|at| client(at.primary));
        let clients: Vec<_> = clients.collect();
        cluster.switchover(new);
        cluster.await_healthy();
        over.store(true, Ordering::SeqCst);
        for (took, text) in clients.into_iter().flat_map(|it| it.join().unwrap()) {
            count += 1;
            longest = longest.max(took);
            if text != "1" {
                faults.push(text);
            }
        }
    });
    println!(
        "{count} connections during a switchover: the longest took {} ms, {} were cut off",
        longest.as_millis(),
        faults.len()
    );
    assert!(
        longest < TIMEOUT && faults.len() <= ports.len(),
        "{faults:?}"
    );
    let name = &cluster.nodes[old].name;
    let reasons = [
        format!("{name} is not the primary any more"),
        "terminating connection due to administrator command".to_owned(),
    ];
    for fault in &faults {
        assert!(reasons.iter().any(|it| fault.contains(it)), "{fault}");
    }
}

/// Starts a session that runs `statements` and then stays open.
fn reader(port: u16, mode: &str, statements: &str) -> Child {
    let mut reader = Command::new(format!("{PROGRAMS}/psql"))
        .arg("-XqAt")
        .arg(format!(
            "host=127.0.0.1 port={port} user=postgres dbname=postgres sslmode={mode}"
        ))
        .env("PGPASSWORD", "super")
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let input = reader.stdin.as_mut().unwrap();
    writeln!(input, "{statements};").unwrap();
    reader
}

/// A session stays on the promoted server while its transaction is open, with or without TLS.
#[test]
fn readers_leave_a_replica_that_was_promoted_when_there_is_another() {
    let (cluster, ports) = start(2);
    encrypt(&cluster);
    let old = cluster.await_primary();
    let new = cluster.others(old)[0];
    let port = ports[old].replica;
    wait_until("TLS passes through", TIMEOUT, || {
        ask(port, "sslmode=require", "SELECT 1") == "1"
    });
    let modes = ["disable", "require"];
    let idle = modes.map(|mode| reader(port, mode, "SET application_name = 'idle'"));
    let busy = modes.map(|mode| reader(port, mode, "BEGIN; SET application_name = 'busy'"));
    let count = |name: &str| {
        let readers =
            format!("SELECT count(*) FROM pg_stat_activity WHERE application_name = '{name}'");
        cluster.nodes[new].query(&readers)
    };
    wait_until("all of them read from the replica", TIMEOUT, || {
        count("idle") == "2" && count("busy") == "2"
    });
    cluster.switchover(new);
    cluster.await_healthy();
    wait_until("those that are idle have left", TIMEOUT, || {
        count("idle") == "0"
    });
    assert_eq!(count("busy"), "2");
    for mut session in idle.into_iter().chain(busy) {
        drop(session.stdin.take());
        session.wait().unwrap();
    }
}

#[test]
fn readers_leave_a_standby_that_does_not_stream() {
    short_lease();
    let (cluster, ports) = start(3);
    let leader = &cluster.nodes[cluster.await_primary()];
    let port = ports[0].replica;
    let standbys = cluster.others(cluster.await_primary());
    let (cut, other) = (&cluster.nodes[standbys[0]], &cluster.nodes[standbys[1]]);
    let servers = || [(); 4].map(|()| ask(port, "", "SHOW port"));
    let has_readers = |node: &Node| servers().contains(&node.port.to_string());
    wait_until("both standbys get readers", TIMEOUT, || {
        has_readers(cut) && has_readers(other)
    });
    let mut sessions =
        [(); 2].map(|()| psql(port, "application_name=reader", "SELECT pg_sleep(600)"));
    let count = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'reader' AND state = 'active'";
    wait_until("each standby has a session", TIMEOUT, || {
        cut.query(count) == "1" && other.query(count) == "1"
    });

    // The other standby keeps the connection that it has.
    leader.query("ALTER ROLE replicator NOLOGIN");
    leader.query(&format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = '{}'",
        cut.name
    ));
    let mut ended = None;
    wait_until("one session is closed", TIMEOUT, || {
        ended = (sessions.iter_mut()).position(|it| it.try_wait().unwrap().is_some());
        ended.is_some()
    });
    assert_eq!(servers(), [(); 4].map(|()| other.port.to_string()));
    assert_eq!(cut.status_of("/replica"), Some(200));
    for (at, mut session) in sessions.into_iter().enumerate() {
        if ended == Some(at) {
            let said = said(session);
            assert!(said.contains("does not stream the leader's WAL"), "{said}");
        } else {
            assert!(session.try_wait().unwrap().is_none());
            session.kill().unwrap();
            session.wait().unwrap();
        }
    }

    leader.query("ALTER ROLE replicator LOGIN");
    wait_until("it gets readers again", TIMEOUT, || has_readers(cut));
}

/// A standalone `howdah router`.
struct StandaloneRouter {
    process: Child,
    port: u16,
    /// The port of its status endpoint.
    status: u16,
    log: tempfile::NamedTempFile,
}

impl StandaloneRouter {
    fn start(variables: &[(&str, String)]) -> StandaloneRouter {
        let (port, status) = (free_port(), free_port());
        let log = tempfile::NamedTempFile::new().unwrap();
        let process = Command::new(env!("CARGO_BIN_EXE_howdah"))
            .arg("router")
            .env_clear()
            .env("PATRONI_ROUTER_LISTEN", format!("127.0.0.1:{port}"))
            .env(
                "PATRONI_ROUTER_STATUS_LISTEN",
                format!("127.0.0.1:{status}"),
            )
            .envs(variables.iter().map(|(name, value)| (name, value)))
            .stderr(log.reopen().unwrap())
            .spawn()
            .unwrap();
        StandaloneRouter {
            process,
            port,
            status,
            log,
        }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    fn await_log(&self, words: &str) {
        wait_until(words, TIMEOUT, || self.log().contains(words));
    }

    /// Sends a GET request to the status port. Returns the response, which for a stream ends after the first event.
    fn says(&self, path: &str, accepts: &str) -> String {
        let Ok(mut client) = TcpStream::connect(("127.0.0.1", self.status)) else {
            return String::new();
        };
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        let question = format!("GET {path} HTTP/1.0\r\nAccept: {accepts}\r\n\r\n");
        client.write_all(question.as_bytes()).unwrap();
        let mut said = Vec::new();
        let mut part = [0; 4096];
        while !String::from_utf8_lossy(&said).contains("}\n\n")
            && let Ok(count @ 1..) = client.read(&mut part)
        {
            said.extend_from_slice(&part[..count]);
        }
        String::from_utf8_lossy(&said).into_owned()
    }

    /// Connects to the router as soon as it listens.
    fn client(&self) -> TcpStream {
        let mut client = None;
        wait_until("the router listens", TIMEOUT, || {
            client = TcpStream::connect(("127.0.0.1", self.port)).ok();
            client.is_some()
        });
        let client = client.unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client
    }
}

impl Drop for StandaloneRouter {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        println!("{}", self.log());
    }
}

#[test]
fn a_router_of_its_own_says_if_the_members_have_another_scope() {
    let cluster = Cluster::start(1);
    let [wrong, right] = ["dmeo", "demo"].map(|scope| {
        let member = format!("127.0.0.1:{}", cluster.nodes[0].rest);
        StandaloneRouter::start(&[
            ("PATRONI_SCOPE", scope.to_owned()),
            ("PATRONI_ROUTER_MEMBERS", member),
        ])
    });
    wrong.await_log("belong to the cluster \"demo\", not \"dmeo\"");
    right.await_log("connections to the primary go to n1");
    assert!(!right.log().contains("WARNING"));
}

#[test]
fn a_router_of_its_own_says_if_the_store_lacks_its_scope() {
    const WARNING: &str = "the store has no cluster \"dmeo\"";
    let etcd = Etcd::start();
    let _cluster = Cluster::start_over(&etcd, 1, &[]);
    let start = |scope: &str, port: u16| {
        StandaloneRouter::start(&[
            ("PATRONI_SCOPE", scope.to_owned()),
            ("PATRONI_ETCD3_PROXY", format!("http://127.0.0.1:{port}")),
        ])
    };
    let closed = free_port();
    let (right, cut_off) = (start("demo", etcd.port), start("dmeo", closed));
    cut_off.await_log("the store does not answer");
    // This one is the last to start, so the others have had as long to warn when it does.
    start("dmeo", etcd.port).await_log(WARNING);
    assert!(!cut_off.log().contains(WARNING));
    let _wire = Wire::at(closed, etcd.port);
    cut_off.await_log(WARNING);
    assert!(!right.log().contains("WARNING"));
}

#[test]
fn a_router_of_its_own_finds_the_cluster_by_its_store_or_by_a_member() {
    let cluster = Cluster::start(2);
    let old = cluster.await_primary();
    let addresses: Vec<String> = (cluster.nodes.iter())
        .map(|node| format!("127.0.0.1:{}", node.raft))
        .collect();
    let replica = &cluster.nodes[cluster.others(old)[0]];
    let routers = [
        StandaloneRouter::start(&[
            ("PATRONI_SCOPE", "demo".to_owned()),
            ("PATRONI_RAFT_PARTNER_ADDRS", addresses.join(",")),
            ("PATRONI_RAFT_PASSWORD", "raft".to_owned()),
        ]),
        StandaloneRouter::start(&[(
            "PATRONI_ROUTER_MEMBERS",
            format!("127.0.0.1:{}", replica.rest),
        )]),
    ];
    let lead_to = |at: usize| {
        let port = cluster.nodes[at].port.to_string();
        routers
            .iter()
            .all(|router| ask(router.port, "", "SHOW port") == port)
    };
    wait_until("both are there", TIMEOUT, || lead_to(old));
    let new = cluster.others(old)[0];
    cluster.switchover(new);
    assert!(lead_to(new), "at once");
}

/// In the demo the router serves the status page, so a user who kills the leader can still see the cluster.
#[test]
fn a_router_of_its_own_shows_the_cluster_whichever_member_is_lost() {
    short_lease();
    let mut cluster = Cluster::start(3);
    let members: Vec<String> = (cluster.nodes.iter())
        .map(|node| format!("127.0.0.1:{}", node.rest))
        .collect();
    let router = StandaloneRouter::start(&[("PATRONI_ROUTER_MEMBERS", members.join(","))]);
    wait_until("it is ready", TIMEOUT, || {
        router.says("/readiness", "*/*").starts_with("HTTP/1.0 200")
    });
    let browser = "text/html,application/xhtml+xml,*/*;q=0.8";
    for path in ["/", "/ui"] {
        let page = router.says(path, browser);
        assert!(page.contains("<title>Howdah</title>"), "{page}");
    }
    let metrics = router.says("/metrics", "*/*");
    assert!(
        metrics.contains("howdah_router_connections_total{scope=\"demo\",port=\"primary\"} 0\n")
    );
    // Finds the member whose view the page shows.
    let tells = |cluster: &Cluster| {
        let events = router.says("/ui", "text/event-stream");
        let names = |node: &Node| events.contains(&format!(r#""node":"{}""#, node.name));
        let teller = cluster.nodes.iter().position(names);
        teller.filter(|_| events.contains(r#""members":["#))
    };
    let mut first = None;
    wait_until("a member tells", TIMEOUT, || {
        first = tells(&cluster);
        first.is_some()
    });
    let first = first.unwrap();
    cluster.nodes[first].kill();
    wait_until("another one tells", TIMEOUT, || {
        tells(&cluster).is_some_and(|teller| teller != first)
    });
    let document = router.says("/cluster", "*/*");
    assert!(document.contains(r#""members""#), "{document}");
    for other in cluster.others(first) {
        cluster.nodes[other].kill();
    }
    wait_until("nobody tells, and the page says so", TIMEOUT, || {
        let events = router.says("/ui", "text/event-stream");
        events.contains(r#""node":null"#) && events.contains(r#""cluster":null"#)
    });
}

/// Runs the image's health check in a container that has only a router.
#[test]
fn a_routers_container_is_healthy_once_connections_lead_somewhere() {
    let cluster = Listed(Etcd::start());
    let script = r#"
        mount -t tmpfs none /dev/shm
        "$0" router &
        until "$0" healthcheck 2>/dev/null; do sleep 0.1; done
        "$0" healthcheck readiness 2>/dev/null && exit 3
        echo not yet
        exec "$0" healthcheck --watch"#;
    let [primary, status] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut container = Command::new("unshare")
        .args(["--pid", "--fork", "--mount-proc", "--kill-child"])
        .args(["sh", "-c", script, env!("CARGO_BIN_EXE_howdah")])
        .env("PATRONI_SCOPE", "demo")
        .env(
            "PATRONI_ETCD3_HOSTS",
            format!("127.0.0.1:{}", cluster.0.port),
        )
        .env("PATRONI_ROUTER_LISTEN", primary)
        .env("PATRONI_ROUTER_STATUS_LISTEN", status)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = [0; 8];
    let mut output = container.stdout.take().unwrap();
    output.read_exact(&mut said).unwrap();
    assert_eq!(&said, b"not yet\n");
    cluster.member("first", "127.0.0.1:1", "primary");
    cluster.leader("first");
    assert!(container.wait().unwrap().success());
}

/// Starts a fake PostgreSQL that rejects every client with `name` as the error message. Returns its port.
fn refuses_as(name: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let Ok(mut client) = client else { return };
            let fields = format!("SFATAL\0VFATAL\0C28000\0M{name}\0\0");
            let length = u32::try_from(fields.len() + 4).unwrap().to_be_bytes();
            // Read the startup packet before sending the error.
            let _ = client.read(&mut [0; 1024]);
            let _ = client.write_all(&[b"E", &length[..], fields.as_bytes()].concat());
        }
    });
    port
}

/// A cluster that is known only from its keys in the store, as when all members run Patroni or their REST API is unreachable.
struct Listed(Etcd);

impl Listed {
    fn member(&self, name: &str, server: &str, role: &str) {
        self.member_at(name, server, role, free_port());
    }

    /// Like `member`, but with `api` as the port of the member's REST API.
    fn member_at(&self, name: &str, server: &str, role: &str, api: u16) {
        let document = format!(
            r#"{{"conn_url": "postgres://{server}/postgres", "api_url": "http://127.0.0.1:{api}/patroni", "state": "running", "role": "{role}", "version": "4.0.4"}}"#
        );
        let key = format!("/service/demo/members/{name}");
        self.0.put(&key, &document);
    }

    fn leader(&self, name: &str) {
        self.0.put("/service/demo/leader", name);
    }

    fn router(&self) -> StandaloneRouter {
        StandaloneRouter::start(&[
            ("PATRONI_SCOPE", "demo".to_owned()),
            ("PATRONI_ETCD3_HOSTS", format!("127.0.0.1:{}", self.0.port)),
            ("PATRONI_ROUTER_WAIT", "1".to_owned()),
        ])
    }
}

#[test]
fn a_router_that_asks_etcd_hears_of_a_failover_at_once() {
    let cluster = Listed(Etcd::start());
    let [first, second] = ["first", "second"].map(|name| format!("127.0.0.1:{}", refuses_as(name)));
    cluster.member("first", &first, "primary");
    cluster.member("second", &second, "replica");
    cluster.leader("first");
    let router = cluster.router();
    let leads_to = |name: &str| ask(router.port, "sslmode=disable", "").contains(name);
    wait_until("it leads to the primary", TIMEOUT, || leads_to("first"));
    cluster.0.delete("/service/demo/leader");
    cluster.member("second", &second, "primary");
    cluster.leader("second");
    let failed_over = clock::now();
    wait_until("it leads to the new one", TIMEOUT, || leads_to("second"));
    let took = clock::now().since(failed_over);
    println!("the router knew after {} ms", took.as_millis());
    assert!(took < Duration::from_secs(3), "only after {took:?}");
}

/// Starts a fake REST API for the leader `first` of a cluster `demo` with this system identifier. If `is_ours`, it serves Howdah's event stream for
/// routers. Otherwise it refuses that request, like Patroni. Returns a counter of the status requests.
fn namesake(port: u16, system_id: &str, is_ours: bool) -> Arc<AtomicUsize> {
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let status = format!(
        r#"{{"database_system_identifier": "{system_id}", "patroni": {{"scope": "demo", "name": "first"}}}}"#
    );
    let standing = r#""primary": true, "replica": false, "runs": true, "draining": false, "isolated": false, "lag": 0"#;
    let server = refuses_as("a stranger");
    let report = format!(
        r#"{{"scope": "demo", "member": "first", "system_id": "{system_id}", {standing}, "cluster": {{"leader": "first", "revision": 1000000,
        "system_ids": ["{system_id}"], "members": [{{"name": "first", "host": "127.0.0.1", "port": {server}, "api_url": "http://127.0.0.1:{port}/patroni", {standing}}}]}}}}"#
    )
    .replace('\n', "");
    let asked = Arc::new(AtomicUsize::new(0));
    let count = asked.clone();
    std::thread::spawn(move || {
        let mut open = Vec::new();
        for mut caller in listener.incoming().map_while(Result::ok) {
            let mut question = [0; 1024];
            let length = caller.read(&mut question).unwrap_or(0);
            let asks_for_events = question[..length].starts_with(b"GET /router");
            let answer = match (asks_for_events, is_ours) {
                (true, true) => {
                    format!(
                        "HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: {report}\n\n"
                    )
                }
                (true, false) => "HTTP/1.0 503 Service Unavailable\r\n\r\n".to_owned(),
                (false, _) => {
                    count.fetch_add(1, Ordering::SeqCst);
                    format!("HTTP/1.0 200 OK\r\n\r\n{status}")
                }
            };
            let _gone = caller.write_all(answer.as_bytes());
            if asks_for_events && is_ours {
                open.push(caller);
            }
        }
    });
    asked
}

/// Addresses are reused. A lost member's address may go to another cluster that has the same cluster name and member name.
#[test]
fn another_clusters_member_of_the_same_name_gets_no_connections() {
    let (ours, other) = ("7000000000000000001", "7000000000000000002");
    for (system_id, speaks_to_routers, is_led_there) in [
        (other, true, false),
        (other, false, false),
        (ours, false, true),
    ] {
        let cluster = Listed(Etcd::start());
        cluster.0.put("/service/demo/initialize", ours);
        let (server, api) = (refuses_as("first"), free_port());
        cluster.member_at("first", &format!("127.0.0.1:{server}"), "primary", api);
        cluster.leader("first");
        let router = cluster.router();
        let answer = || ask(router.port, "sslmode=disable", "");
        wait_until("it leads to the primary", TIMEOUT, || {
            answer().contains("first")
        });
        let asked = namesake(api, system_id, speaks_to_routers);
        if is_led_there {
            wait_until("its first answer was taken in", TIMEOUT, || {
                asked.load(Ordering::SeqCst) > 1
            });
            assert!(answer().contains("first"));
        } else {
            wait_until("nobody is led there", TIMEOUT, || {
                answer().contains("there is no primary")
            });
        }
    }
}

/// Only the router can detect this: the store still names the same leader, and TCP alone would retransmit for about 15 minutes.
#[test]
fn a_session_ends_when_its_servers_host_answers_nothing() {
    let story = std::thread::spawn(|| {
        leave_the_network();
        let host = Host::appear();
        let server = TcpListener::bind((Host::ADDRESS, 0)).unwrap();
        let cluster = Listed(Etcd::start());
        let address = server.local_addr().unwrap().to_string();
        cluster.member("first", &address, "primary");
        cluster.leader("first");
        let router = cluster.router();
        let mut client = router.client();
        client.write_all(&startup()).unwrap();
        let (mut session, _) = server.accept().unwrap();
        let ready = b"Z\0\0\0\x05I";
        session.write_all(ready).unwrap();
        let mut heard = [0; 6];
        client.read_exact(&mut heard).unwrap();
        assert_eq!(&heard, ready);
        host.vanish();
        client.write_all(b"Q\0\0\0\x05\0").unwrap();
        let mut said = Vec::new();
        client.read_to_end(&mut said).unwrap();
        let said = String::from_utf8_lossy(&said);
        assert!(
            said.contains("C08006\0") && said.contains("the host of first"),
            "{said:?}"
        );
    });
    story.join().unwrap();
}
