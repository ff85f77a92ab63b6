//! The server over loopback: the harness, and the routes that report on a member.

mod connections;
mod fixed_store;
mod listening;
mod operations;
mod refusals;

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use howdah_core::cluster::{ConfigDocument, FailoverRequest, Leader, Member, Schedule};
use howdah_core::secret::Secret;
use howdah_core::types::{MemberName, Revision, WallTime};
use howdah_member::dcs::{Document, Expect};
use howdah_view::node::{Command, RestartOutcome, Snapshot, ViewSender};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::*;
use fixed_store::{Answers, FixedStore};

fn name(text: &str) -> MemberName {
    MemberName::new(text).unwrap()
}

fn member(text: &str, api_url: &str) -> Member {
    let document = format!(
        r#"{{"conn_url": "postgres://10.0.0.1:5432/postgres", "api_url": "{api_url}", "state": "running", "role": "replica"}}"#
    );
    howdah_core::cluster::wire::parse_member(name(text), None, &document)
}

fn example() -> Cluster {
    let leader = Leader {
        name: name("a"),
        revision: Revision(1),
        session: None,
    };
    let mut cluster = Cluster {
        leader: Some(leader),
        ..Cluster::default()
    };
    for each in ["a", "b"] {
        cluster
            .members
            .insert(name(each), member(each, "http://127.0.0.1:1/patroni"));
    }
    let data =
        serde_json::from_str(r#"{"ttl": 30, "postgresql": {"parameters": {"work_mem": "4MB"}}}"#)
            .unwrap();
    cluster.config = Some(ConfigDocument {
        data,
        revision: Revision(7),
    });
    cluster.config_revision = Some(Revision(7));
    cluster
}

struct Server {
    address: SocketAddr,
    view: ViewSender,
    commands: mpsc::Receiver<Command>,
    store: Arc<FixedStore>,
    settings: watch::Sender<Arc<ApiSettings>>,
    task: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn server_with(settings: ApiSettings, store: Arc<FixedStore>) -> Server {
    let slot: StoreSlot = Arc::new(OnceLock::new());
    let _ = slot.set(store.clone());
    server_over(settings, store, slot).await
}

/// Listens on a port of its own, on loopback unless the settings name another address.
async fn server_over(settings: ApiSettings, store: Arc<FixedStore>, slot: StoreSlot) -> Server {
    let default = ApiSettings::default().listen;
    let (settings, settings_seen) = watch::channel(Arc::new(ApiSettings {
        listen: if settings.listen == default {
            "127.0.0.1:0".into()
        } else {
            settings.listen.clone()
        },
        ..settings
    }));
    let mut node = NodeView::starting(name("a"), "demo", clock::now());
    node.leader_until = Some(clock::now() + Duration::from_secs(600));
    let (view, view_seen) = watch::channel(Arc::new(node));
    let (sender, commands) = mpsc::channel(8);
    let bound = bind(settings_seen, view_seen, sender, slot).await.unwrap();
    let mut address = *bound.address().borrow();
    if address.ip().is_unspecified() {
        address.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
    }
    let task = tokio::spawn(bound.serve());
    Server {
        address,
        view,
        commands,
        store,
        settings,
        task,
    }
}

async fn server(settings: ApiSettings) -> Server {
    server_with(settings, FixedStore::new(example())).await
}

impl Server {
    async fn raw(&self, request: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        let read =
            tokio::time::timeout(Duration::from_secs(20), stream.read_to_string(&mut answer)).await;
        read.expect("an answer in time").unwrap();
        answer
    }

    /// Status and body.
    async fn ask(&self, method: &str, target: &str, body: Option<&str>) -> (u16, String) {
        let length = body.map_or_else(String::new, |body| {
            format!("Content-Length: {}\r\n", body.len())
        });
        let answer = self
            .raw(&format!(
                "{method} {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{length}\r\n{}",
                body.unwrap_or("")
            ))
            .await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (
            head.split(' ').nth(1).unwrap().parse().unwrap(),
            body.to_owned(),
        )
    }

    fn publish(&self, change: impl FnOnce(&mut NodeView)) {
        self.view.send_modify(|view| change(Arc::make_mut(view)));
    }
}

/// Reads until the other side ends it.
async fn is_closed(stream: &mut TcpStream) -> bool {
    let mut rest = Vec::new();
    let end = tokio::time::timeout(Duration::from_secs(10), stream.read_to_end(&mut rest));
    end.await.is_ok()
}

#[tokio::test]
async fn health_checks_by_method_and_version() {
    let server = server(ApiSettings::default()).await;
    let get = server.raw("GET /primary HTTP/1.0\r\n\r\n").await;
    assert!(get.starts_with("HTTP/1.0 200 OK\r\n"), "{get}");
    assert!(
        get.contains("\r\n\r\n{\"state\": \"stopped\", \"role\": \"uninitialized\", "),
        "{get}"
    );
    let lower = get.to_lowercase();
    assert!(
        lower.contains("\r\nserver: howdah/")
            && lower.contains("\r\ncontent-type: application/json\r\n"),
        "{get}"
    );
    for method in ["HEAD", "OPTIONS"] {
        for (path, want) in [
            ("/primary", 200),
            ("/", 200),
            ("//primary/x", 200),
            ("/replica", 503),
            ("/cluster", 503),
            ("/liveness", 200),
        ] {
            let (status, body) = server.ask(method, path, None).await;
            assert_eq!((status, body.as_str()), (want, ""), "{method} {path}");
        }
    }
    let (status, body) = server.ask("GET", "/nonsense", None).await;
    assert!(status == 503 && body.starts_with("{\"state\": "));
    assert_eq!(server.ask("GET", "/patroni/", None).await.0, 200);
    assert_eq!(
        server.ask("GET", "/liveness", None).await,
        (200, String::new())
    );
    let (status, body) = server.ask("POST", "/nonsense", Some("{}")).await;
    assert!(
        status == 501 && body.contains("Server does not support this operation"),
        "{body}"
    );
    assert_eq!(
        server.ask("POST_reload", "/", Some("{}")).await.0,
        501,
        "D13"
    );
}

#[tokio::test]
async fn whoever_listens_is_told_every_second_that_the_member_is_there() {
    let mut server = server(ApiSettings::default()).await;
    let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
    let url = format!("http://{}/patroni", server.address);
    let mut kept = howdah_peers::persistent::MonitoredPeer::new(client, &url);
    assert!(kept.answers().await && kept.beats().await);
    let began = clock::now();
    for _ in 0..2 {
        let beats = tokio::time::timeout(Duration::from_secs(10), kept.beats()).await;
        assert_eq!(beats, Ok(true));
    }
    let waited = clock::now().since(began);
    assert!(waited >= clock::BEAT / 2, "{waited:?}");
    // Losing the listener wakes the agent, because it may have been a standby that commits wait for.
    drop(kept);
    let told = tokio::time::timeout(Duration::from_secs(10), server.commands.recv()).await;
    assert!(matches!(told, Ok(Some(Command::Wake))), "{told:?}");
}

#[tokio::test]
async fn leadership_ends_by_the_clock_without_the_agent() {
    let server = server(ApiSettings::default()).await;
    assert_eq!(server.ask("GET", "/primary", None).await.0, 200);
    server.publish(|view| view.leader_until = Some(clock::now()));
    assert_eq!(server.ask("GET", "/primary", None).await.0, 503);
}

#[tokio::test]
async fn the_rendered_body_follows_the_view() {
    let server = server(ApiSettings::default()).await;
    let before = server.ask("GET", "/patroni", None).await.1;
    assert!(before.contains("\"cluster_unlocked\": true"));
    server.publish(|view| {
        view.snapshot = Some(Snapshot {
            cluster: Arc::new(example()),
            read_at: clock::now(),
        })
    });
    let after = server.ask("GET", "/patroni", None).await.1;
    assert!(!after.contains("cluster_unlocked"), "{after}");
}

/// Sends a request with these extra header lines, and returns the status and the whole response.
async fn ask_with(server: &Server, line: &str, headers: &str, body: &str) -> (u16, String) {
    let length = body.len();
    let answer = server
        .raw(&format!(
            "{line} HTTP/1.1\r\nHost: node:8008\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
        ))
        .await;
    let status = answer.split(' ').nth(1).unwrap().parse().unwrap();
    (status, answer)
}

#[tokio::test]
async fn the_port_answers_before_there_is_a_store() {
    let store = FixedStore::new(Cluster::default());
    let server = server_over(ApiSettings::default(), store, Arc::default()).await;
    server.publish(|view| view.leader_until = None);
    assert_eq!(server.ask("GET", "/liveness", None).await.0, 200, "D12");
    for path in ["/primary", "/replica", "/readiness", "/health"] {
        assert_eq!(server.ask("GET", path, None).await.0, 503, "{path}");
    }
    let (status, body) = server.ask("GET", "/cluster", None).await;
    assert!(status == 503 && body.contains("not open yet"), "{body}");
}

#[tokio::test]
async fn browsers_get_the_page_and_probes_what_they_always_got() {
    let server = server(ApiSettings::default()).await;
    let html = "Accept: text/html,application/xhtml+xml,*/*;q=0.8\r\n";
    for (line, headers, is_page) in [
        ("GET /", html, true),
        ("GET /ui", html, true),
        ("GET /ui", "", true),
        ("GET /", "Accept: */*\r\n", false),
        ("GET /", "Accept: text/html, image/gif, *; q=.2\r\n", false),
        ("GET /", "", false),
        ("GET /primary", html, false),
        ("GET /patroni", html, false),
    ] {
        let (status, answer) = ask_with(&server, line, headers, "").await;
        assert_eq!(status, 200, "{line} {headers}");
        assert_eq!(answer.contains("<!doctype html>"), is_page, "{line}");
        assert_eq!(answer.contains("{\"state\": "), !is_page, "{line}");
    }
    // The content security policy allows only the page's own script.
    let (_, page) = ask_with(&server, "GET /ui", html, "").await;
    let script = page.split_once("<script>").unwrap().1;
    let script = script.split_once("</script>").unwrap().0;
    use base64::Engine as _;
    use sha2::Digest as _;
    let hash =
        base64::engine::general_purpose::STANDARD.encode(sha2::Sha256::digest(script.as_bytes()));
    assert!(
        page.contains(&format!("script-src 'sha256-{hash}'")),
        "{page}"
    );
    for outside in ["src=\"http", "href=\"http", "@import", "url("] {
        assert!(!page.contains(outside), "the page fetches something");
    }
    // The status stays that of the health check.
    server.publish(|view| view.leader_until = None);
    let (status, answer) = ask_with(&server, "GET /", html, "").await;
    assert!(status == 503 && answer.contains("<!doctype html>"));
    assert_eq!(ask_with(&server, "HEAD /", html, "").await.0, 503);
    assert_eq!(ask_with(&server, "GET /ui", html, "").await.0, 200);
}

/// Returns the next event of a stream, skipping keepalives.
async fn next_event(stream: &mut TcpStream, kept: &mut String) -> Value {
    loop {
        if let Some((event, rest)) = kept
            .split_once("data: ")
            .and_then(|(_, rest)| rest.split_once("\n\n"))
        {
            let event = serde_json::from_str(event).unwrap();
            *kept = rest.to_owned();
            return event;
        }
        let mut buffer = [0; 16384];
        let read = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut buffer));
        let count = read.await.expect("an event in time").unwrap();
        assert!(count > 0, "the stream ended: {kept}");
        kept.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }
}

#[tokio::test]
async fn open_pages_are_told_of_every_change() {
    let server = server(ApiSettings::default()).await;
    let request = b"GET /ui HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n\r\n";
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut kept = String::new();
    let first = next_event(&mut stream, &mut kept).await;
    assert_eq!(
        (&first["scope"], &first["cluster"], &first["sign_in"]),
        (&"demo".into(), &Value::Null, &"none".into())
    );
    let mut cluster = example();
    cluster.history = howdah_core::cluster::wire::parse_history(
        r#"[[1, 100, "no recovery target specified", "2026-01-01T00:00:00+00:00", "a"]]"#,
    );
    server.publish(|view| {
        view.snapshot = Some(Snapshot {
            cluster: Arc::new(cluster),
            read_at: clock::now(),
        })
    });
    let second = next_event(&mut stream, &mut kept).await;
    assert_eq!(second["cluster"]["members"][0]["role"], "leader");
    assert_eq!(second["history"][0][4], "a");
    let sentence = second["explanations"][1]["sentence"].as_str().unwrap();
    assert!(
        sentence.starts_with("b is not the leader (a is): "),
        "{sentence}"
    );
    // The number of open streams is limited, so one more evicts the first.
    let mut others = Vec::new();
    for _ in 0..dashboard::MAX_OPEN_PAGES {
        let mut other = TcpStream::connect(server.address).await.unwrap();
        other.write_all(request).await.unwrap();
        next_event(&mut other, &mut String::new()).await;
        others.push(other);
    }
    assert!(is_closed(&mut stream).await);
    assert_eq!(server.ask("GET", "/primary", None).await.0, 200);
}

#[tokio::test]
async fn routers_are_told_at_once_and_tell_their_figures() {
    use howdah_view::routers::report;
    let server = server(ApiSettings::default()).await;
    let url = format!("http://{}", server.address);
    let client = howdah_peers::Client::new(&howdah_peers::ClientSettings::default()).unwrap();
    let mut events = client.events(&url, "router").await.unwrap();
    let cluster = example();
    server.publish(|view| {
        view.counters.turns = 1;
        view.leader_until = Some(clock::now() + Duration::from_secs(30));
        view.snapshot = Some(Snapshot {
            cluster: Arc::new(cluster),
            read_at: clock::now(),
        })
    });
    let event = tokio::time::timeout(Duration::from_secs(10), events.next());
    let report = report::parse(&event.await.unwrap().unwrap()).unwrap();
    assert_eq!(
        (report.scope.as_str(), &report.member),
        ("demo", &name("a"))
    );
    assert!(!report.itself.primary, "it does not take writes yet");
    let seen = report.cluster.unwrap();
    assert_eq!(seen.leader.unwrap().0, name("a"));

    let figures = "howdah_router_connections{scope=\"demo\",name=\"a\",port=\"primary\"} 7\n";
    assert!(
        !server
            .ask("GET", "/metrics", None)
            .await
            .1
            .contains("howdah_router")
    );
    let port = r#"{"accepted": 9, "open": 7, "waiting": 0, "waited": 1, "waited_millis": 5, "ended": {"client": 2}}"#;
    let body = format!(r#"{{"primary": {port}, "replica": {port}}}"#);
    assert_eq!(server.ask("POST", "/router", Some("{}")).await.0, 400);
    let (status, _) = server.ask("DELETE", "/replication", Some("{}")).await;
    assert_eq!(status, 400);
    assert_eq!(server.ask("POST", "/router", Some(&body)).await.0, 200);
    let text = server.ask("GET", "/metrics", None).await.1;
    assert!(text.contains(figures), "{text}");
}

#[tokio::test]
async fn an_unreachable_store_is_explained() {
    let server = server_with(ApiSettings::default(), FixedStore::that(Answers::Refuses)).await;
    for (method, path, body) in [
        ("GET", "/cluster", None),
        ("GET", "/history", None),
        ("GET", "/config", None),
        ("PATCH", "/config", Some(r#"{"a": 1}"#)),
        ("POST", "/switchover", Some(r#"{"leader": "a"}"#)),
        ("DELETE", "/switchover", None),
    ] {
        let (status, body) = server.ask(method, path, body).await;
        assert!(
            status == 503 && body.contains("unplugged"),
            "{method} {path}: {status} {body}"
        );
    }
    assert_eq!(
        server.ask("GET", "/primary", None).await.0,
        200,
        "health checks do not need the store"
    );
    assert_eq!(server.ask("GET", "/failsafe", None).await.0, 502);
}

#[tokio::test]
async fn cluster_and_history() {
    let server = server(ApiSettings::default()).await;
    {
        let mut cluster = server.store.cluster.lock().unwrap();
        cluster.status.optime = howdah_core::types::Lsn(0x5000200);
        let b = cluster.members.get_mut(&name("b")).unwrap();
        b.replay_lsn = Some(howdah_core::types::Lsn(0x5000100));
        b.replication_state = Some(howdah_core::types::ReplicationState::Streaming);
        cluster.history = howdah_core::cluster::wire::parse_history(
            r#"[[1, 100, "no recovery target specified", "2026-01-01T00:00:00+00:00", "a"], [2, 200, "x"]]"#,
        );
        cluster.failover = Some(FailoverRequest {
            revision: Revision(1),
            leader: Some(name("a")),
            candidate: None,
            scheduled_at: Some(Schedule::At(WallTime(1_900_000_000_000))),
            site: None,
        });
    }
    let (_, body) = server.ask("GET", "/cluster", None).await;
    assert_eq!(
        body,
        concat!(
            r#"{"members": [{"name": "a", "role": "leader", "state": "running", "api_url": "http://127.0.0.1:1/patroni", "host": "10.0.0.1", "port": 5432}, "#,
            r#"{"name": "b", "role": "replica", "state": "streaming", "api_url": "http://127.0.0.1:1/patroni", "host": "10.0.0.1", "port": 5432, "#,
            r#""receive_lsn": "unknown", "receive_lag": "unknown", "replay_lag": 256, "replay_lsn": "0/5000100", "lsn": "unknown", "lag": "unknown"}], "#,
            r#""scheduled_switchover": {"at": "2030-03-17T17:46:40+00:00", "from": "a"}, "scope": "demo"}"#
        )
    );
    let (_, body) = server.ask("GET", "/history", None).await;
    assert_eq!(
        body,
        r#"[[1, 100, "no recovery target specified", "2026-01-01T00:00:00+00:00", "a"], [2, 200, "x"]]"#
    );
}

#[tokio::test]
async fn answers_carry_the_configured_headers() {
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    for (tokens, on_server_bytes) in [
        ("Original", "Howdah/"),
        ("minimal", concat!("Patroni/", "4.1")),
        ("ProductOnly", "Patroni\r\n"),
    ] {
        let server = server(ApiSettings {
            server_tokens: tokens.to_owned(),
            http_extra_headers: vec![pair("X-Frame-Options", "DENY"), pair("bad name", "x")],
            https_extra_headers: vec![pair("Strict-Transport-Security", "max-age=1")],
            ..ApiSettings::default()
        })
        .await;
        let answer = server
            .raw("GET /primary HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            .await;
        let wanted = format!("server: {on_server_bytes}");
        assert!(answer.contains(&wanted), "{tokens}: {answer}");
        assert!(answer.contains("x-frame-options: DENY\r\n"), "{answer}");
        assert!(!answer.contains("strict-transport") && !answer.contains("bad name"));
    }
}

/// A standby that has received up to `received`.
fn standby_at(received: u64) -> howdah_view::node::PostgresStatus {
    howdah_view::node::PostgresStatus {
        server_version: howdah_core::types::PgVersion(170_000),
        postmaster_start_time: howdah_view::node::PgTimestamp(0),
        timeline: None,
        xlog: howdah_view::node::Xlog::Standby {
            received: howdah_core::types::Lsn(received),
            replayed: howdah_core::types::Lsn(received),
            replayed_timestamp: None,
            paused: false,
            latest_end: None,
        },
        replication_state: None,
        replication: Vec::new(),
        replaying: false,
    }
}

#[tokio::test]
async fn peers_read_the_position_of_this_moment_or_none() {
    let server = server(ApiSettings::default()).await;
    let (live, mut requests) =
        mpsc::channel::<tokio::sync::oneshot::Sender<Option<howdah_view::node::PostgresStatus>>>(1);
    server.view.send_modify(|view| {
        let mut next = (**view).clone();
        next.state = howdah_core::types::PgState::Running;
        next.role = howdah_core::types::Role::Replica;
        next.postgres = Some(standby_at(1000));
        next.live = Some(howdah_view::node::LiveStatus(live));
        *view = Arc::new(next);
    });
    let answering = tokio::spawn(async move {
        if let Some(reply) = requests.recv().await {
            let _ = reply.send(Some(standby_at(2000)));
        }
        // The receiver is dropped here, so later status queries fail.
    });
    let (status, fresh) = server.ask("GET", "/patroni", None).await;
    answering.await.unwrap();
    assert_eq!(status, 200);
    assert!(fresh.contains("2000") && !fresh.contains("1000"), "{fresh}");
    let (status, silent) = server.ask("GET", "/patroni", None).await;
    assert_eq!(status, 200);
    assert!(
        !silent.contains("received_location"),
        "an old position must not stand in for a new one: {silent}"
    );
}

#[tokio::test]
async fn a_node_explains_itself_and_the_others_as_it_sees_them() {
    let server = server(ApiSettings::default()).await;
    let (status, body) = server.ask("GET", "/explain", None).await;
    let alone: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(status, 200);
    assert_eq!(
        alone["members"],
        serde_json::json!([{
            "member": "a", "role": "uninitialized", "leader": false,
            "sentence": "a is not the leader: it has not looked at the cluster yet",
            "waits_for": "its first turn", "told_by": "a",
        }])
    );
    server.publish(|view| {
        view.snapshot = Some(Snapshot {
            cluster: Arc::new(example()),
            read_at: clock::now(),
        })
    });
    let body = server.ask("GET", "/explain", None).await.1;
    let both: Value = serde_json::from_str(&body).unwrap();
    let other = &both["members"][1];
    assert_eq!(
        (&other["member"], &other["told_by"]),
        (&"b".into(), &"a".into())
    );
    let sentence = other["sentence"].as_str().unwrap();
    assert!(
        sentence.starts_with("b is not the leader (a is): ")
            && sentence.contains("; it does not answer here; 127.0.0.1:1: Connection refused"),
        "{sentence}"
    );
    let body = server.ask("GET", "/explain?only=self", None).await.1;
    let own: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(own["members"].as_array().map(Vec::len), Some(1), "{own}");
    assert_eq!(own["members"][0]["member"], "a");
}
