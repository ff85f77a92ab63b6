//! Tests the web page in a real browser: its content, live updates, who sees the buttons, and support for phones, dark mode and screen readers.
//!
//! The API is real, and the cluster behind it is fake. `HOWDAH_SCREENSHOTS=FOLDER` saves pictures of the page in each state.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod browser;

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use howdah_api::ApiSettings;
use howdah_config::BasicAuth;
use howdah_core::secret::Secret;
use howdah_core::types::{Lsn, MemberName, Moment, PgState, PgVersion, ReplicationState, Role};
use howdah_member::dcs::Identity;
use howdah_member::dcs::memory::{MemoryNode, MemoryStore};
use howdah_peers::ClientSettings;
use howdah_postgres::inspection::activity::{Activity, Backend, LockWait};
use howdah_support::clock;
use howdah_view::listed::Listed;
use howdah_view::node::{
    Command, NodeView, PgTimestamp, PostgresStatus, RestartOutcome, Snapshot, ViewSender, Xlog,
};
use howdah_view::readings::{ActivityRequests, Readings, Room, Sample, Usage, Volume};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

use browser::Browser;

/// The API of one member, with a fake agent that reports every restart as done.
struct Served {
    address: String,
    view: ViewSender,
    /// Restarts that the API has asked its agent for.
    restarts: Receiver<()>,
    /// Ends the API when it is notified.
    stop: Arc<tokio::sync::Notify>,
}

/// A node `pg1` with an API and a cluster of three in its store.
struct Node {
    address: String,
    view: ViewSender,
    stop: Arc<tokio::sync::Notify>,
    store: MemoryStore,
    identity: Identity,
    /// The other members have their own APIs, so a test can check which member receives a request.
    pg2: Served,
    pg3: Served,
}

fn identity(name: &str) -> Identity {
    Identity {
        name: Some(MemberName::new(name).unwrap()),
        base: "/service/demo".to_owned(),
        group: None,
        ttl: Duration::from_secs(30),
        retry_timeout: Duration::from_secs(10),
    }
}

fn serve(name: &str, role: Role, store: &MemoryStore) -> Served {
    let mut view = NodeView::starting(MemberName::new(name).unwrap(), "demo", clock::now());
    view.state = PgState::Running;
    view.role = role;
    view.settings.ttl = Duration::from_secs(3600);
    let position = Lsn(100_000_000);
    view.postgres = Some(PostgresStatus {
        server_version: PgVersion(170_002),
        postmaster_start_time: PgTimestamp(0),
        timeline: None,
        xlog: match role {
            Role::Primary => Xlog::Primary { location: Lsn(1) },
            _ => Xlog::Standby {
                received: position,
                replayed: position,
                replayed_timestamp: None,
                paused: false,
                latest_end: None,
            },
        },
        replication_state: (role != Role::Primary).then_some(ReplicationState::Streaming),
        replication: Vec::new(),
        replaying: false,
    });
    view.readings.replace(readings(role));
    let (activity, mut callers) = mpsc::channel(1);
    view.activity = Some(ActivityRequests(activity));
    let stop = Arc::new(tokio::sync::Notify::new());
    let stopped = stop.clone();
    let (view, seen) = watch::channel(Arc::new(view));
    let credentials = BasicAuth {
        username: "ops".to_owned(),
        password: Secret::new("pa:ss"),
    };
    let settings = ApiSettings {
        listen: "127.0.0.1:0".to_owned(),
        authentication: Some(credentials.clone()),
        client: ClientSettings {
            credentials: Some(credentials),
            ..ClientSettings::default()
        },
        ..ApiSettings::default()
    };
    let slot = Arc::new(OnceLock::new());
    assert!(
        slot.set(store.handle(&identity(name)) as howdah_stores::Store)
            .is_ok()
    );
    let (address_sender, address) = channel();
    let (restart, restarts) = channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async move {
            let (_settings, settings) = watch::channel(Arc::new(settings));
            let (commands, mut asked) = mpsc::channel(8);
            let bound = howdah_api::bind(settings, seen, commands, slot)
                .await
                .unwrap();
            address_sender
                .send(bound.address().borrow().to_string())
                .unwrap();
            let agent = async {
                while let Some(command) = asked.recv().await {
                    if let Command::Restart { reply, .. } = command {
                        let _ = reply.send(RestartOutcome::Done);
                        let _ = restart.send(());
                    }
                }
            };
            let server = async {
                while let Some(caller) = callers.recv().await {
                    let _ = caller.send(Ok(Arc::new(blocked_migration())));
                }
            };
            tokio::select! {
                _ = async { tokio::join!(bound.serve(), agent, server) } => {}
                () = stopped.notified() => {}
            }
        });
    });
    Served {
        address: address.recv_timeout(Duration::from_secs(10)).unwrap(),
        view,
        restarts,
        stop,
    }
}

/// Ten minutes of a server with some work.
fn readings(role: Role) -> Readings {
    let (now, mut transactions) = (clock::now(), 0);
    let sample = |round: u64| {
        transactions += 2000 + (round * round % 23 * 40) as i64;
        let ago = Duration::from_secs(10 * (59 - round));
        Some(Sample {
            at: Moment(now.0.checked_sub(ago)?),
            transactions,
            lag: (role != Role::Primary).then_some(round * round % 17 * 1024),
        })
    };
    Readings {
        volumes: vec![Volume {
            name: "data".to_owned(),
            bytes: Room {
                free: 62 << 30,
                total: 100 << 30,
            },
            inodes: None,
            device: 1,
        }],
        data_size: Some(31 << 30),
        history: (0..60).filter_map(sample).collect(),
        server: Some(Usage {
            connections: if role == Role::Primary { 41 } else { 5 },
            connection_limit: 97,
            ..Usage::default()
        }),
        ..Readings::default()
    }
}

fn blocked_migration() -> Activity {
    let blocker = Backend {
        pid: 71,
        role: "shop".to_owned(),
        state: "idle in transaction".to_owned(),
        transaction_seconds: Some(80.0),
        statement: "SELECT '<img src=x onerror=alert(1)>'".to_owned(),
        ending: Some("SELECT pg_terminate_backend(71);".to_owned()),
        ..Backend::default()
    };
    let migration = Backend {
        pid: 72,
        lock_wait: Some(LockWait {
            seconds: 64.0,
            mode: "AccessExclusiveLock".to_owned(),
            blocked_by: vec![71],
        }),
        ..Backend::default()
    };
    Activity {
        sessions: vec![blocker, migration],
        ..Activity::default()
    }
}

impl Node {
    fn start() -> Node {
        let store = MemoryStore::new(clock::now);
        let pg1 = serve("pg1", Role::Primary, &store);
        // No agent renews this lease, and the browser is slow to start.
        let until = clock::now() + Duration::from_secs(3600);
        pg1.view
            .send_modify(|view| Arc::make_mut(view).leader_until = Some(until));
        let node = Node {
            address: pg1.address,
            view: pg1.view,
            stop: pg1.stop,
            pg2: serve("pg2", Role::Replica, &store),
            pg3: serve("pg3", Role::Replica, &store),
            store,
            identity: identity("pg1"),
        };
        let addresses = [&node.address, &node.pg2.address, &node.pg3.address];
        let listed = addresses.iter().zip(1..).map(|(address, number)| Listed {
            name: format!("pg{number}"),
            host: format!("pg{number}"),
            api_url: format!("http://{address}/patroni"),
        });
        let listed: Arc<[Listed]> = listed.collect();
        for view in [&node.view, &node.pg2.view, &node.pg3.view] {
            view.send_modify(|view| {
                let view = Arc::make_mut(view);
                view.listed = listed.clone();
                view.settings.needs_standby = true;
            });
        }
        node.put("config", &json!({"ttl": 30}));
        node.put("initialize", &json!(7_301_234_567_890_123_456_u64));
        node.put("status", &json!({"optime": 100_000_000}));
        let history = json!([
            [
                1,
                25_623_960,
                "no recovery target specified",
                "2026-01-01T00:00:00+00:00",
                "pg2"
            ],
            [
                2,
                83_886_080,
                "no recovery target specified",
                "2026-02-01T00:00:00+00:00",
                "pg1"
            ]
        ]);
        node.put("history", &history);
        node.member("pg1", 1, &json!({"role": "primary"}));
        let streams = json!({"role": "replica", "replication_state": "streaming", "xlog_location": 100_000_000});
        node.member("pg2", 2, &streams);
        let behind = json!({"role": "replica", "replication_state": "in archive recovery", "xlog_location": 90_000_000,
            "tags": {"replicatefrom": "pg2", "note": "<img src=x onerror=alert(1)>"}, "pending_restart": true,
            "pending_restart_reason": {"max_connections": {"old_value": "100", "new_value": "200"}}});
        node.member("pg3", 3, &behind);
        node.lead("pg1");
        node
    }

    fn url(&self) -> String {
        format!("http://{}/ui", self.address)
    }

    fn put(&self, key: &str, value: &Value) {
        let text = match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let node = MemoryNode::new(&self.identity);
        self.store.with(|state| state.put_raw(&node, key, &text));
    }

    fn member(&self, name: &str, number: u8, more: &Value) {
        let address = match name {
            "pg2" => &self.pg2.address,
            "pg3" => &self.pg3.address,
            _ => &self.address,
        };
        let mut document = json!({
            "conn_url": format!("postgres://10.0.0.{number}:5432/postgres"),
            "api_url": format!("http://{address}/patroni"),
            "state": "running",
            "timeline": 3,
        });
        for (key, value) in more.as_object().unwrap() {
            document[key] = value.clone();
        }
        self.put(&format!("members/{name}"), &document);
    }

    /// Gives the leader key to `name`, and publishes the change to this node's API.
    fn lead(&self, name: &str) {
        self.put("leader", &json!(name));
        self.publish();
    }

    fn publish(&self) {
        let node = MemoryNode::new(&self.identity);
        let cluster = self.store.with(|state| state.load(clock::now(), &node));
        self.view.send_modify(|view| {
            Arc::make_mut(view).snapshot = Some(Snapshot {
                cluster: Arc::new(cluster),
                read_at: clock::now(),
            });
        });
    }
}

fn rows(browser: &mut Browser) -> Vec<String> {
    let script = "[...document.querySelectorAll('#members tr')].map(row => row.innerText.replace(/\\s+/g, ' ').trim())";
    serde_json::from_value(browser.eval(script)).unwrap()
}

#[track_caller]
fn await_text(browser: &mut Browser, id: &str, part: &str) {
    browser.until(&format!(
        "document.getElementById('{id}')?.innerText.includes({part:?})"
    ));
}

/// Checks that the page fits a phone and a wide screen, and saves pictures of both on request.
fn photograph(browser: &mut Browser, state: &str) {
    use base64::Engine as _;
    let light = json!({"features": [{"name": "prefers-color-scheme", "value": "light"}]});
    browser.call("Emulation.setEmulatedMedia", light);
    for (width, height) in [(360, 1300), (1040, 790)] {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        browser.call("Emulation.setDeviceMetricsOverride", metrics);
        assert!(
            browser
                .eval("document.documentElement.scrollWidth")
                .as_u64()
                .unwrap()
                <= width
        );
        if let Some(folder) = std::env::var_os("HOWDAH_SCREENSHOTS") {
            let picture = browser.call("Page.captureScreenshot", json!({"format": "png"}));
            let bytes =
                base64::engine::general_purpose::STANDARD.decode(picture["data"].as_str().unwrap());
            let file = std::path::Path::new(&folder).join(format!("{state}-{width}.png"));
            std::fs::write(file, bytes.unwrap()).unwrap();
        }
    }
}

#[test]
fn a_missing_member_keeps_its_row() {
    let node = Node::start();
    node.pg3.stop.notify_one();
    let mut browser = Browser::open(&node.url());
    let sentence = "pg3 is down; one more loss stops writes. Start pg3";
    await_text(&mut browser, "state", sentence);
    assert!(
        rows(&mut browser)[2].starts_with("pg3 down"),
        "{:?}",
        rows(&mut browser)
    );

    // The store forgets the member, and a page that is opened then has never seen it.
    node.view.send_modify(|view| {
        let snapshot = Arc::make_mut(view).snapshot.as_mut().unwrap();
        Arc::make_mut(&mut snapshot.cluster).members.pop_last();
    });
    browser = Browser::open(&node.url());
    await_text(&mut browser, "state", sentence);
    assert_eq!(rows(&mut browser)[2], "pg3 down");
    photograph(&mut browser, "missing");
    assert!(browser.faults.is_empty(), "{:?}", browser.faults);
}

#[test]
fn a_routers_page_shows_no_dead_leader_as_running() {
    let node = Node::start();
    let snapshot = node.view.borrow().snapshot.clone();
    node.pg2
        .view
        .send_modify(|view| Arc::make_mut(view).snapshot = snapshot);
    let (_router, mut browser) = open_at_router(&node.pg2.view, &node.pg2.address);
    await_text(&mut browser, "state", "All 3 members are up.");

    node.stop.notify_one();
    node.pg3.stop.notify_one();
    node.pg2
        .view
        .send_modify(|view| Arc::make_mut(view).snapshot = None);
    await_text(
        &mut browser,
        "state",
        "pg1 and pg3 are down, and writes have stopped.",
    );
    await_text(&mut browser, "summary", "Nobody leads");
    assert!(
        rows(&mut browser).contains(&"pg1 down".to_owned()),
        "{:?}",
        rows(&mut browser)
    );
    photograph(&mut browser, "stopped");

    node.pg2.stop.notify_one();
    await_text(&mut browser, "summary", "The leader is unknown");
    assert!(rows(&mut browser).iter().all(|it| it.contains(" unknown")));
    assert!(browser.faults.is_empty(), "{:?}", browser.faults);
}

#[test]
fn a_blocked_session_is_counted_for_all_and_named_after_signing_in() {
    let node = Node::start();
    let mut browser = Browser::open(&node.url());
    await_text(&mut browser, "state", "All 3 members are up.");
    assert!(!browser.text().contains("has waited"));

    let mut blocked = readings(Role::Primary);
    let usage = blocked.server.as_mut().unwrap();
    (usage.lock_waits, usage.longest_lock_wait_seconds) = (1, 64);
    usage.oldest_transaction_seconds = 80;
    node.view.borrow().readings.replace(blocked);
    await_text(
        &mut browser,
        "locks",
        "1 session on pg1 has waited up to 64 s for a lock.",
    );
    assert_ne!(
        browser.eval("document.getElementById('state').className"),
        "good"
    );
    assert!(!browser.text().contains("shop"));

    sign_in(&mut browser, "pa:ss");
    await_text(&mut browser, "locks", "SELECT pg_terminate_backend(71);");
    await_text(
        &mut browser,
        "locks",
        "(shop) is idle in transaction, open for 80 s: SELECT '<img",
    );
    photograph(&mut browser, "blocked");
    assert!(browser.faults.is_empty(), "{:?}", browser.faults);
}

fn sign_in(browser: &mut Browser, password: &str) {
    browser.eval("document.getElementById('sign').click()");
    browser.eval(&format!(
        "document.getElementById('user').value = 'ops'; document.getElementById('password').value = '{password}';
         document.querySelector('#d-sign button[value=yes]').click()"
    ));
}

#[test]
fn it_shows_the_cluster_and_follows_it() {
    let node = Node::start();
    let mut browser = Browser::open(&node.url());
    browser.until("document.querySelectorAll('#members tr').length === 3");
    let shown = rows(&mut browser);
    assert!(shown[0].starts_with("pg1 Leader running 3"), "{shown:?}");
    assert!(
        shown[1].starts_with("pg2 Replica streaming 3 0 B"),
        "{shown:?}"
    );
    assert!(
        shown[2].starts_with("pg3 Replica in archive recovery 3 9.5 MB"),
        "{shown:?}"
    );
    for note in [
        "max_connections: 100 → 200",
        "replicatefrom: pg2",
        "note: <img src=x",
    ] {
        assert!(shown[2].contains(note), "{note}: {shown:?}");
    }
    let text = browser.text();
    for part in [
        "demo",
        "pg1 leads · 3 members",
        "2026-02-01 00:00:00 UTC",
        "0/5000000",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    await_text(&mut browser, "state", "All 3 members are up.");
    let text = browser.text();
    for part in [
        "PostgreSQL 17.2 · Howdah 0.",
        "41 of 97",
        "62 GB, 62 %",
        "Data: 31 GB",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("is not the leader"), "{text}");
    assert_eq!(
        browser.eval("document.querySelectorAll('svg polyline').length"),
        3
    );

    // The page shows a new leader and a pause without being reloaded.
    node.put("config", &json!({"pause": true}));
    node.lead("pg2");
    browser.until("document.getElementById('summary').textContent.includes('pg2 leads')");
    browser.until("document.getElementById('summary').textContent.includes('paused')");
    let shown = rows(&mut browser);
    assert!(shown[0].starts_with("pg2 Leader"), "{shown:?}");
    assert!(!browser.text().contains("The leader has not changed yet."));
    node.put("history", &json!([]));
    node.publish();
    browser.until("document.getElementById('changes').offsetParent === null");
    assert!(browser.text().contains("The leader has not changed yet."));
    // When the store is unreachable, the page keeps the last state and marks it as possibly out of date.
    node.view
        .send_modify(|view| Arc::make_mut(view).snapshot = None);
    browser.until("document.getElementById('trouble').textContent.includes('may be old')");
    assert_eq!(rows(&mut browser).len(), 3);
    node.publish();
    browser.until("document.getElementById('trouble').textContent === ''");
    assert!(browser.faults.is_empty(), "{:?}", browser.faults);
}

#[test]
fn buttons_are_for_those_who_have_signed_in() {
    let node = Node::start();
    let mut browser = Browser::open(&node.url());
    browser.until("document.querySelectorAll('#members tr').length === 3");
    let visible = "[...document.querySelectorAll('button')].filter(button => button.offsetParent).map(button => button.textContent)";
    assert_eq!(browser.eval(visible), json!(["Sign in"]));
    sign_in(&mut browser, "wrong");
    browser.until(
        "document.getElementById('notice').textContent === 'Not signed in: not authenticated'",
    );
    assert_eq!(browser.eval(visible), json!(["Sign in"]));
    sign_in(&mut browser, "pa:ss");
    browser.until("document.getElementById('notice').textContent === 'Signed in.'");
    assert_eq!(
        browser.eval(visible),
        json!(["Restart", "Restart", "Restart", "Switch over …"])
    );
    // Cancel one restart and confirm another, both before the browser delivers the first dialog's close event.
    browser.eval(
        "document.getElementById('restart-pg3').click(); document.querySelector('#d-act .close').click();
         document.getElementById('restart-pg3').click(); document.getElementById('go').click()",
    );
    browser.until("document.getElementById('notice').textContent === 'Restart of pg3: restarted successfully'");
    node.pg3
        .restarts
        .recv_timeout(Duration::from_secs(10))
        .unwrap();
    assert!(
        node.pg3.restarts.try_recv().is_err(),
        "one restart, not two"
    );
    browser.eval(
        "document.getElementById('switchover').click(); document.getElementById('target').value = 'pg2'; document.getElementById('go').click()",
    );
    let written = || {
        let memory = MemoryNode::new(&node.identity);
        node.store
            .with(|state| state.get_raw(&memory, "failover").map(str::to_owned))
    };
    browser
        .until("document.getElementById('notice').textContent.startsWith('Switchover from pg1 ')");
    let end = clock::now() + Duration::from_secs(20);
    while written().is_none() {
        assert!(clock::now() < end, "{}", browser.text());
    }
    assert_eq!(
        written().as_deref(),
        Some(r#"{"leader":"pg1","member":"pg2"}"#)
    );
    node.lead("pg2");
    browser.until("document.getElementById('notice').textContent.endsWith('Successfully switched over to \"pg2\"')");
    assert!(browser.faults.is_empty(), "{:?}", browser.faults);
}

/// A standalone `howdah router` process, which is killed when this is dropped.
struct Router(std::process::Child);

impl Drop for Router {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a router that follows this member, and opens its page.
fn open_at_router(view: &ViewSender, member: &str) -> (Router, Browser) {
    let [port, status] = [(); 2].map(|()| {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap()
    });
    // Make the agent appear to have completed a turn.
    view.send_modify(|view| Arc::make_mut(view).counters.turns = 1);
    let router = std::process::Command::new(env!("CARGO_BIN_EXE_howdah"))
        .arg("router")
        .env_clear()
        .env("PATRONI_ROUTER_MEMBERS", member)
        .env("PATRONI_ROUTER_LISTEN", port.to_string())
        .env("PATRONI_ROUTER_STATUS_LISTEN", status.to_string())
        .spawn();
    let router = Router(router.unwrap());
    let end = clock::now() + Duration::from_secs(20);
    while std::net::TcpStream::connect(status).is_err() {
        assert!(clock::now() < end, "the router does not listen");
        std::thread::yield_now();
    }
    (router, Browser::open(&format!("http://{status}/")))
}

#[test]
fn a_router_shows_it_without_buttons() {
    let node = Node::start();
    let (_router, mut browser) = open_at_router(&node.view, &node.address);
    browser.until("document.querySelectorAll('#members tr').length === 3");
    let text = browser.text();
    for part in [
        "pg1 leads · 3 members",
        "This router: 0 connections to the primary; 0 connections to replicas",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let visible =
        "[...document.querySelectorAll('button')].filter(button => button.offsetParent).length";
    assert_eq!(browser.eval(visible), 0);
    assert!(browser.faults.is_empty(), "{:?}", browser.faults);
}

/// A script that returns the lowest contrast ratio between any text and its background.
const CONTRAST: &str = r"(() => {
    const parse = text => text.match(/[\d.]+/g).map(Number);
    const light = ([r, g, b]) => [r, g, b].map(c => (c /= 255) <= 0.03928 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4)
        .reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0);
    const behind = node => { for (; node; node = node.parentElement) { const c = parse(getComputedStyle(node).backgroundColor); if (c.length < 4 || c[3] > 0) return c; } return [255, 255, 255]; };
    let least = 21;
    for (const node of document.querySelectorAll('body *')) {
        if (!node.offsetParent || ![...node.childNodes].some(child => child.nodeType === 3 && child.textContent.trim())) continue;
        const [a, b] = [light(parse(getComputedStyle(node).color)), light(behind(node))].sort((x, y) => y - x);
        least = Math.min(least, (a + 0.05) / (b + 0.05));
    }
    return least;
})()";

#[test]
fn it_fits_phones_and_can_be_read_light_and_dark_and_aloud() {
    let node = Node::start();
    let mut browser = Browser::open(&node.url());
    await_text(&mut browser, "state", "All 3 members are up.");
    for (width, height) in [(320, 640), (390, 844), (1280, 800)] {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        browser.call("Emulation.setDeviceMetricsOverride", metrics);
        let wide = browser
            .eval("document.documentElement.scrollWidth")
            .as_u64()
            .unwrap();
        assert!(wide <= width, "{wide} pixels wide on a screen of {width}");
        for scheme in ["light", "dark"] {
            let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
            browser.call("Emulation.setEmulatedMedia", media);
            let contrast = browser.eval(CONTRAST).as_f64().unwrap();
            assert!(contrast >= 4.5, "{scheme}, {width}: contrast {contrast}");
            let page = browser.eval("getComputedStyle(document.body).backgroundColor");
            let is_dark = page == "rgb(18, 22, 28)";
            assert_eq!(is_dark, scheme == "dark", "{page}");
        }
        // The accessibility tree must be complete at every width.
        let spoken = browser.spoken();
        let has = |role: &str, part: &str| {
            spoken
                .iter()
                .any(|(is, name)| is == role && name.contains(part))
        };
        for (role, part) in [
            ("heading", "demo"),
            ("status", ""),
            ("table", "Members"),
            ("table", "History of the leadership"),
            ("columnheader", "Lag"),
            ("rowheader", "pg2"),
            ("image", "Transactions per second: now"),
            ("button", "Sign in"),
        ] {
            assert!(has(role, part), "no {role} {part:?} at {width}: {spoken:?}");
        }
    }
    let streams =
        json!({"role": "replica", "replication_state": "streaming", "xlog_location": 100_000_000});
    node.member("pg3", 3, &streams);
    node.publish();
    browser.until("!document.body.innerText.includes('replicatefrom')");
    photograph(&mut browser, "healthy");
    assert!(browser.faults.is_empty(), "{:?}", browser.faults);
}
