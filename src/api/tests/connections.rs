//! Connections: their reuse, and idle, slow and numerous callers.

use super::*;

#[tokio::test]
async fn idle_and_slow_callers_do_not_starve_health_checks() {
    let server = server(ApiSettings {
        max_connections: 20,
        ..ApiSettings::default()
    })
    .await;
    let mut idle = Vec::new();
    for number in 0..60 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        if number % 2 == 0 {
            stream
                .write_all(b"GET /primary HTTP/1.1\r\nX-Slow: ")
                .await
                .unwrap();
        }
        idle.push(stream);
        if number % 10 == 0 {
            assert_eq!(
                server.ask("GET", "/primary", None).await.0,
                200,
                "after {number} idle connections"
            );
        }
    }
    assert_eq!(server.ask("HEAD", "/primary", None).await.0, 200);
    // The oldest connection with a partial request was evicted, but none of the silent ones.
    let mut buffer = [0; 16];
    let closed = tokio::time::timeout(Duration::from_secs(2), idle[0].read(&mut buffer))
        .await
        .expect("closed in time");
    assert!(matches!(closed, Ok(0) | Err(_)), "{closed:?}");
    idle[1]
        .write_all(b"GET /primary HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    let (head, _) = next_answer(&mut idle[1]).await;
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
}

/// One answer from a connection that stays open.
async fn next_answer(stream: &mut TcpStream) -> (String, String) {
    let mut bytes = Vec::new();
    loop {
        let mut buffer = [0; 4096];
        let read = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut buffer));
        let count = read.await.expect("an answer in time").unwrap();
        assert!(
            count > 0,
            "closed after {:?}",
            String::from_utf8_lossy(&bytes)
        );
        bytes.extend_from_slice(&buffer[..count]);
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let length = head.lines().find_map(|line| {
            let (name, value) = line.split_once(": ")?;
            name.eq_ignore_ascii_case("content-length")
                .then(|| value.parse().unwrap())
        });
        if body.len() == length.unwrap_or(0) {
            return (head.to_owned(), body.to_owned());
        }
    }
}

#[tokio::test]
async fn a_connection_carries_requests_until_the_client_or_an_error_ends_it() {
    let server = server(ApiSettings::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    for (request, status) in [
        ("GET /primary HTTP/1.1\r\nHost: x\r\n\r\n", "200"),
        ("GET /replica HTTP/1.1\r\nHost: x\r\n\r\n", "503"),
        ("GET /liveness HTTP/1.1\r\nHost: x\r\n\r\n", "200"),
        ("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n", "200"),
        (
            "PATCH /config HTTP/1.1\r\nHost: x\r\nContent-Length: 8\r\n\r\n{\"a\": 1}",
            "200",
        ),
    ] {
        stream.write_all(request.as_bytes()).await.unwrap();
        let (head, _) = next_answer(&mut stream).await;
        assert_eq!(head.split(' ').nth(1), Some(status), "{request}: {head}");
        assert!(!head.to_lowercase().contains("connection: close"), "{head}");
    }
    // An error page ends it (spec §1).
    stream
        .write_all(b"POST /nonsense HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")
        .await
        .unwrap();
    let (head, _) = next_answer(&mut stream).await;
    assert!(
        head.starts_with("HTTP/1.1 501 ") && head.to_lowercase().contains("connection: close"),
        "{head}"
    );
    let mut rest = [0; 1];
    assert_eq!(stream.read(&mut rest).await.unwrap(), 0);
}

#[tokio::test]
async fn http_1_0_is_closed_unless_it_asks_otherwise() {
    let server = server(ApiSettings::default()).await;
    let closed = server.raw("OPTIONS / HTTP/1.0\r\n\r\n").await;
    assert!(closed.starts_with("HTTP/1.0 200 OK\r\n"), "{closed}");
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    for _ in 0..2 {
        stream
            .write_all(b"GET /primary HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
            .await
            .unwrap();
        let (head, _) = next_answer(&mut stream).await;
        assert!(
            head.to_lowercase().contains("connection: keep-alive"),
            "{head}"
        );
    }
}

/// Clients of all kinds hold connections that they do not need, far more than the limit allows.
#[tokio::test]
async fn a_crowd_of_connections_neither_delays_health_checks_nor_ends_busy_ones() {
    let server = server(ApiSettings {
        max_connections: 64,
        ..ApiSettings::default()
    })
    .await;
    let mut busy = TcpStream::connect(server.address).await.unwrap();
    let mut crowd = std::collections::VecDeque::new();
    for number in 0..600 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let says: &[u8] = match number % 4 {
            0 => b"",
            1 => b"GET /primary HTTP/1.1\r\nX-Slow: ",
            2 => b"\x16\x03\x01\x02\x00\x01",
            _ => b"HEAD /primary HTTP/1.1\r\nHost: x\r\n\r\n",
        };
        // The server may have closed it already.
        let _ = stream.write_all(says).await;
        crowd.push_back(stream);
        if crowd.len() > 200 {
            crowd.pop_front();
        }
        if number % 8 == 0 {
            busy.write_all(b"GET /primary HTTP/1.1\r\nHost: x\r\n\r\n")
                .await
                .unwrap();
            let (head, _) = next_answer(&mut busy).await;
            assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
        }
        if number % 50 == 0 {
            assert_eq!(server.ask("HEAD", "/primary", None).await.0, 200);
        }
    }
}

/// All connections arrive before the first one is accepted.
#[tokio::test]
async fn in_a_burst_of_silent_connections_the_one_that_asks_is_answered() {
    let server = server(ApiSettings {
        max_connections: 64,
        ..ApiSettings::default()
    })
    .await;
    let connect = || std::net::TcpStream::connect(server.address).unwrap();
    let before: Vec<_> = (0..100).map(|_| connect()).collect();
    let mut asks = connect();
    std::io::Write::write_all(&mut asks, b"GET /primary HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let after: Vec<_> = (0..500).map(|_| connect()).collect();
    asks.set_nonblocking(true).unwrap();
    let mut asks = TcpStream::from_std(asks).unwrap();
    let (head, _) = next_answer(&mut asks).await;
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    drop((before, after));
}

/// Opens `count` connections and sends the request on each, without reading the responses.
async fn crowd(server: &Server, request: &str, count: usize) -> Vec<TcpStream> {
    let mut crowd = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        crowd.push(stream);
    }
    crowd
}

fn small() -> ApiSettings {
    ApiSettings {
        max_connections: 64,
        ..ApiSettings::default()
    }
}

const WAITS: &str = "GET /cluster HTTP/1.1\r\nHost: x\r\n\r\n";

#[tokio::test]
async fn who_waits_for_a_silent_store_keeps_nobody_from_health_checks_and_members() {
    let mut server = server_with(small(), FixedStore::that(Answers::Never)).await;
    let url = format!("http://{}/patroni", server.address);
    let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
    let mut listening = howdah_peers::persistent::MonitoredPeer::new(client, &url);
    assert!(listening.answers().await && listening.beats().await);
    let mut crowd = crowd(&server, WAITS, 200).await;
    for path in ["/primary", "/patroni", "/metrics"] {
        assert_eq!(server.ask("GET", path, None).await.0, 200, "{path}");
    }
    let ping =
        r#"{"name": "b", "conn_url": "postgres://b/", "api_url": "http://b/patroni", "ttl": 120}"#;
    let answer = async {
        match server.commands.recv().await {
            Some(Command::FailsafePing { ping, reply }) => {
                assert_eq!(ping.ttl, Some(Duration::from_secs(120)));
                reply
                    .send(howdah_view::node::FailsafeOutcome::Accepted(None))
                    .unwrap();
            }
            command => panic!("{command:?}"),
        }
    };
    let address = server.address;
    let asking = tokio::spawn(async move {
        let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
        let url = format!("http://{address}/patroni");
        let limit = Duration::from_secs(10);
        let call = client.call(Method::POST, &url, "failsafe", Some(ping), limit);
        call.await.unwrap().status
    });
    answer.await;
    assert_eq!(asking.await.unwrap(), 200);
    assert!(listening.beats().await, "an end would look like a death");
    // The oldest request was evicted with a 503, and the newest is still waiting.
    let (head, body) = next_answer(&mut crowd[0]).await;
    assert!(
        head.starts_with("HTTP/1.1 503 ") && body.contains("try again later"),
        "{head}{body}"
    );
    let last = crowd.last_mut().unwrap();
    let waits = tokio::time::timeout(Duration::from_millis(100), last.read(&mut [0])).await;
    assert!(waits.is_err(), "{waits:?}");
}

#[tokio::test]
async fn a_request_ends_with_its_client() {
    let server = server_with(ApiSettings::default(), FixedStore::that(Answers::Never)).await;
    let asking = server.store.asking.clone();
    let asks = |count: usize| {
        let asking = &asking;
        let counted = async move {
            while Arc::strong_count(asking) != count + 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), counted)
    };
    let clients = crowd(&server, WAITS, 20).await;
    asks(20).await.expect("all wait");
    drop(clients);
    asks(0).await.expect("nobody asks any more");
    // A client that has only closed its sending side still gets a response.
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let request = b"GET /patroni HTTP/1.0\r\n\r\n";
    stream.write_all(request).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.0 200 "), "{answer}");
}

#[tokio::test]
async fn streams_of_strangers_leave_routers_their_news() {
    let server = server(small()).await;
    server.publish(|view| view.counters.turns = 1);
    let listens = "GET /router HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n";
    let mut crowd = crowd(&server, listens, 300).await;
    let url = format!("http://{}", server.address);
    let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
    let mut events = client.events(&url, "router").await.unwrap();
    let event = tokio::time::timeout(Duration::from_secs(10), events.next());
    assert!(event.await.unwrap().is_some());
    assert!(is_closed(&mut crowd[0]).await);
    assert_eq!(server.ask("HEAD", "/primary", None).await.0, 200);
}

#[tokio::test]
async fn whoever_waits_too_long_is_told_so_unless_it_is_a_long_call() {
    let settings = ApiSettings {
        time_limit: Duration::from_millis(200),
        ..ApiSettings::default()
    };
    let mut server = server_with(settings, FixedStore::that(Answers::Never)).await;
    let (status, body) = server.ask("GET", "/cluster", None).await;
    assert!(
        status == 503 && body.contains("did not answer in time"),
        "{body}"
    );
    let address = server.address;
    let restart = tokio::spawn(async move {
        let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
        let url = format!("http://{address}/patroni");
        let limit = Duration::from_secs(15);
        client
            .call(Method::POST, &url, "restart", None, limit)
            .await
    });
    let Some(Command::Restart { reply, .. }) = server.commands.recv().await else {
        panic!("no restart");
    };
    // Let the restart last twice as long as the timeout of an ordinary request.
    for _ in 0..2 {
        assert_eq!(server.ask("GET", "/history", None).await.0, 503);
    }
    reply.send(RestartOutcome::Done).unwrap();
    assert_eq!(restart.await.unwrap().unwrap().status, 200);
}

/// The checks before these operations take minutes in a large database.
#[tokio::test]
async fn upgrades_restores_and_reindexing_are_long_calls() {
    use howdah_view::backups::report::{BackupRequest, Backups, Report, RequestOutcome};
    use howdah_view::upgrade::{UpgradeRequest, Upgrades};

    let settings = ApiSettings {
        time_limit: Duration::from_millis(200),
        ..ApiSettings::default()
    };
    let server = server_with(settings, FixedStore::that(Answers::Never)).await;
    let (to_upgrades, mut upgrades) = mpsc::channel(1);
    let (to_backups, mut backups) = mpsc::channel(1);
    server.view.send_modify(|view| {
        let view = Arc::make_mut(view);
        view.upgrades = Some(Upgrades {
            report: watch::channel(Arc::default()).1,
            requests: to_upgrades,
        });
        view.backups = Some(Backups {
            report: watch::channel(Arc::new(Report {
                repository: "/backups".to_owned(),
                ..Report::default()
            }))
            .1,
            requests: to_backups,
            takes: tokio::sync::mpsc::channel(1).0,
            extractions: mpsc::channel(1).0,
            tasks: mpsc::channel(1).0,
            tls_identity: watch::channel(None).1,
        });
    });
    // This lasts as long as it takes to turn two ordinary requests away.
    let outlast = async || {
        for _ in 0..2 {
            assert_eq!(server.ask("GET", "/history", None).await.0, 503);
        }
    };
    let worker = async {
        let Some(UpgradeRequest::Upgrade { reply, .. }) = upgrades.recv().await else {
            panic!("no upgrade");
        };
        outlast().await;
        reply.send(Vec::new()).unwrap();
        let Some(UpgradeRequest::Rebuild(reply)) = upgrades.recv().await else {
            panic!("no reindex");
        };
        outlast().await;
        reply.send(Ok(vec!["an index".to_owned()])).unwrap();
        let Some(BackupRequest::Restore(_, reply)) = backups.recv().await else {
            panic!("no restore");
        };
        outlast().await;
        reply.send(RequestOutcome::Restoring).unwrap();
    };
    let client = async {
        for (path, body) in [
            ("/upgrade", r#"{"to": "18"}"#),
            ("/reindex", "{}"),
            ("/restore", r#"{"undo": true}"#),
        ] {
            let (status, text) = server.ask("POST", path, Some(body)).await;
            assert_eq!(status, 202, "{path}: {text}");
        }
    };
    tokio::join!(worker, client);
}

/// Sends `bytes` and nothing more. Returns the answer if the server closes the connection within 4 s, which is sooner than any default.
async fn closed_early(server: SocketAddr, bytes: &[u8]) -> Option<String> {
    let mut stream = TcpStream::connect(server).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut answer = String::new();
    let reading = tokio::time::timeout(Duration::from_secs(4), stream.read_to_string(&mut answer));
    reading.await.is_ok().then_some(answer)
}

#[tokio::test]
async fn slow_clients_get_the_configured_timeouts() {
    let folder = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let file = folder.path().join("server.pem");
    std::fs::write(&file, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
    let with = async |variables: &[(&str, &str)]| {
        let variables = [variables, &[("PATRONI_SCOPE", "demo")]].concat();
        let environment = howdah_config::FakeEnvironment::new(&variables);
        let loaded = howdah_config::Config::load(None, &environment).unwrap();
        let about_timeouts = |warning: &String| warning.to_lowercase().contains("timeout");
        assert!(
            !loaded.warnings.iter().any(about_timeouts),
            "{:?}",
            loaded.warnings
        );
        let configured = ApiSettings::from_config(&loaded.config);
        server(ApiSettings {
            tls: configured.tls,
            handshake_timeout: configured.handshake_timeout,
            request_timeout: configured.request_timeout,
            ..ApiSettings::default()
        })
        .await
    };
    let plain = with(&[("PATRONI_RESTAPI_REQUEST_TIMEOUT", "1")]).await;
    let encrypted = with(&[
        ("PATRONI_RESTAPI_CERTFILE", file.to_str().unwrap()),
        ("PATRONI_RESTAPI_HANDSHAKE_TIMEOUT", "0"),
        ("PATRONI_RESTAPI_REQUEST_TIMEOUT", "60"),
    ])
    .await;
    let unset = with(&[]).await;
    let half_a_body = b"PATCH /config HTTP/1.1\r\nHost: x\r\nContent-Length: 8\r\n\r\n{";
    let (silent, head, body, no_hello, hello, silent_by_default) = tokio::join!(
        closed_early(plain.address, b""),
        closed_early(plain.address, b"GET /primary HT"),
        closed_early(plain.address, half_a_body),
        closed_early(encrypted.address, b""),
        closed_early(encrypted.address, b"\x16\x03\x01\x02\x00\x01"),
        closed_early(unset.address, b""),
    );
    for closed in [silent, head, no_hello, hello] {
        assert_eq!(closed.as_deref(), Some(""));
    }
    assert!(body.unwrap().starts_with("HTTP/1.1 408 "));
    assert_eq!(silent_by_default, None);
}

#[tokio::test]
async fn routers_have_a_budget_of_their_own() {
    let server = server_with(small(), FixedStore::that(Answers::Never)).await;
    let mut routers = Vec::new();
    for _ in 0..256 {
        let mut stream = crowd(&server, "GET /router HTTP/1.1\r\nHost: x\r\n\r\n", 1)
            .await
            .remove(0);
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        routers.push(stream);
    }
    let url = format!("http://{}/patroni", server.address);
    let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
    let mut listening = howdah_peers::persistent::MonitoredPeer::new(client, &url);
    assert!(listening.answers().await && listening.beats().await);
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(
        Duration::from_millis(100),
        routers[0].read_to_end(&mut rest),
    )
    .await;
    assert!(ended.is_err(), "the oldest stream was closed");
}
