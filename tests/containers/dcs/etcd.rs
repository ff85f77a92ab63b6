//! The backends and specific cases for etcd's v2 API. One node is plain; the other uses TLS, client certificates and authentication.
//!
//! With this API, etcd checks the password with bcrypt on every request, which takes 0.1 s of CPU time. The shared suite therefore authenticates with
//! the client certificate, and passwords are tested in the specific cases.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use howdah_config::{DcsSection, Etcd as Settings, TlsFiles};
use howdah_member::dcs::{Dcs, Document, Expect, Freshness, Identity, Refusal, Write};
use howdah_stores::etcd::{Etcd as Handle, connect};
use howdah_stores::{Backend as _, Store};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::etcd_server::{Etcd, Options};
use crate::harness::{
    Backend, Case, Cut, Ensemble, Harness, RETRY, TTL, acquired, document, done, eventually,
    identity, latest, name, own, refused, rejects_certificate, reloaded,
};
use crate::proxy::{Proxies, Proxy, each_goes_silent};
use crate::restarts::{
    Restartable, history_begins_anew, restart_amid_an_election, restarted_server,
};
use crate::server::Certificates;
use crate::wall_clock::{self, ClockCheck, DAY};

/// The whole suite on one server.
pub(crate) struct OneNode {
    etcd: Rc<Etcd>,
    clusters: Cell<u32>,
}

pub(crate) async fn plain() -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(OneNode {
        etcd: Rc::new(nodes(1).await?),
        clusters: Cell::new(0),
    }))
}

pub(crate) async fn secured() -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(OneNode {
        etcd: Rc::new(secured_server().await?),
        clusters: Cell::new(0),
    }))
}

async fn nodes(count: usize) -> anyhow::Result<Etcd> {
    Etcd::start(Options {
        nodes: count,
        flags: vec!["--enable-v2=true"],
        ..Options::default()
    })
    .await
}

/// Starts a server with mutual TLS and authentication, on which the user `howdah` may read and write `/service`.
async fn secured_server() -> anyhow::Result<Etcd> {
    let etcd = Etcd::start(Options {
        certificates: Some(Certificates::make()?),
        flags: vec!["--enable-v2=true"],
        ..Options::default()
    })
    .await?;
    let everything = json!({ "kv": { "read": ["/service/*"], "write": ["/service/*"] } });
    let steps = [
        ("users/root", json!({ "user": "root", "password": "root" })),
        (
            "roles/patroni",
            json!({ "role": "patroni", "permissions": everything }),
        ),
        (
            "users/howdah",
            json!({ "user": "howdah", "password": "secret", "roles": ["patroni"] }),
        ),
        ("enable", Value::Null),
    ];
    for (what, body) in steps {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        ask(&etcd, "PUT", &format!("/v2/auth/{what}"), &body).await?;
    }
    Ok(etcd)
}

/// Sends a request that bypasses the code under test. Returns the JSON body, or `null` if there is none.
async fn ask(etcd: &Etcd, method: &str, path: &str, body: &str) -> anyhow::Result<Value> {
    let address = etcd.admin_address(0);
    let exchange = async {
        let mut stream = TcpStream::connect(&address).await?;
        let kind = if path.starts_with("/v2/auth") {
            "application/json"
        } else {
            "application/x-www-form-urlencoded"
        };
        // The credentials are `root:root`. A server without authentication ignores them.
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Basic cm9vdDpyb290\r\nConnection: close\r\n\
             Content-Type: {kind}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok::<_, anyhow::Error>(answer)
    };
    let answer = tokio::time::timeout(Duration::from_secs(5), exchange).await??;
    let (head, body) = answer.split_once("\r\n\r\n").context("no body")?;
    ensure!(
        head.starts_with("HTTP/1.1 2") || head.starts_with("HTTP/1.1 404"),
        "{answer}"
    );
    Ok(serde_json::from_str(body).unwrap_or_default())
}

#[async_trait(?Send)]
impl Backend for OneNode {
    async fn harness(&self, case: &str) -> anyhow::Result<Box<dyn Harness>> {
        self.clusters.set(self.clusters.get() + 1);
        Ok(Box::new(EtcdHarness {
            base: format!("/service/{case}-{}", self.clusters.get()),
            etcd: Rc::clone(&self.etcd),
            proxies: Proxies::default(),
        }))
    }

    fn own_cases(&self) -> Vec<Case> {
        if self.etcd.certificate("ca.pem").is_some() {
            return own![
                password_counts_more_than_certificate,
                forbidden_write_is_rejected,
                unknown_authority_is_an_error,
            ];
        }
        let mut cases = own![
            what_python_nodes_see,
            python_holds_and_lets_go,
            restarted_server::<LoneServer>,
            restart_amid_an_election::<LoneServer>,
            history_begins_anew::<LoneServer>,
            black_holed_server,
            server_after_server_fails,
            servers_are_discovered,
            lost_answer_is_read_back,
            an_unseen_renewal_counts_after_an_early_end,
            forgotten_history,
        ];
        cases.extend(wall_clock::cases(own![clock_of_the_server_is_no_matter]));
        cases
    }
}

fn settings(etcd: &Etcd) -> Settings {
    let secured = etcd.certificate("ca.pem").is_some();
    Settings {
        endpoints: etcd.addresses(),
        https: secured,
        tls: TlsFiles {
            cacert: etcd.certificate("ca.pem"),
            cert: etcd.certificate("client.pem"),
            key: etcd.certificate("client.key"),
        },
        ..Settings::default()
    }
}

fn open(name: &str, settings: &Settings) -> Arc<Handle> {
    connect(&identity(name, "/service/demo"), settings).unwrap()
}

struct EtcdHarness {
    etcd: Rc<Etcd>,
    base: String,
    proxies: Proxies,
}

impl EtcdHarness {
    async fn proxy(&self, name: &str) -> Rc<Proxy> {
        self.proxies.of(name, &self.etcd.address(0)).await
    }
}

#[async_trait(?Send)]
impl Harness for EtcdHarness {
    fn has_sessions(&self) -> bool {
        false
    }

    fn requests(&self) -> Option<u64> {
        let readable = self.etcd.certificate("ca.pem").is_none();
        readable.then(|| self.proxies.requests())
    }

    fn requests_when_idle(&self) -> u64 {
        60
    }

    async fn open(&self, name: &str) -> Store {
        let settings = Settings {
            endpoints: vec![self.proxy(name).await.address.to_string()],
            use_proxies: true,
            ..settings(&self.etcd)
        };
        connect(&identity(name, &self.base), &settings).unwrap()
    }

    async fn cut(&self, name: &str, how: Cut) {
        self.proxy(name).await.cut(how);
    }

    async fn mend(&self, name: &str) {
        self.proxy(name).await.mend().await;
    }

    async fn kill_session(&self, _session: &str) {}

    async fn put_raw(&self, relative: &str, value: &str) {
        let path = format!("/v2/keys{}/{relative}", self.base);
        let encoded: String = value.bytes().map(|byte| format!("%{byte:02X}")).collect();
        // A directory cannot hold a value, so skip keys that end in a slash.
        if !relative.ends_with('/') {
            ask(&self.etcd, "PUT", &path, &format!("value={encoded}"))
                .await
                .unwrap();
        }
    }

    fn has_ensemble(&self) -> bool {
        true
    }

    async fn ensemble(&self) -> anyhow::Result<Box<dyn Ensemble>> {
        Ok(Box::new(ThreeNodes(nodes(3).await?)))
    }
}

/// Three etcd nodes, all listed in every member's settings.
struct ThreeNodes(Etcd);

#[async_trait(?Send)]
impl Ensemble for ThreeNodes {
    fn servers(&self) -> usize {
        3
    }

    /// Longer than usual, because the lease must outlast etcd's own leader election, which takes two seconds.
    fn ttl(&self) -> Duration {
        TTL * 2
    }

    async fn open(&self, name: &str) -> Store {
        let identity = Identity {
            ttl: self.ttl(),
            ..identity(name, "/service/demo")
        };
        connect(&identity, &settings(&self.0)).unwrap()
    }

    async fn hang(&self, server: usize) -> anyhow::Result<()> {
        self.0.hang(server).await
    }

    async fn mend(&self, server: usize) -> anyhow::Result<()> {
        self.0.mend(server).await
    }
}

type Outcome = anyhow::Result<()>;

/// The keys, values and TTLs match spec/dcs.md §5.2.
async fn what_python_nodes_see() -> Outcome {
    let etcd = nodes(1).await?;
    let store = open("node1", &settings(&etcd));
    done(store.put_member(&document(1)).await)?;
    done(store.acquire().await)?;
    let odd = "{\"a b\":\"c&d=é+%\"}";
    done(store.put(Document::Config, odd, Expect::Absent).await)?;
    let seen = async |key: &str| -> anyhow::Result<Value> {
        let path = format!("/v2/keys/service/demo/{key}");
        Ok(ask(&etcd, "GET", &path, "").await?["node"].clone())
    };
    let leader = seen("leader").await?;
    ensure!(leader["value"] == "node1", "{leader}");
    ensure!(
        leader["ttl"]
            .as_u64()
            .is_some_and(|ttl| (3..=4).contains(&ttl)),
        "{leader}"
    );
    let member = seen("members/node1").await?;
    ensure!(
        member["value"] == document(1).as_str() && member["ttl"].is_number(),
        "{member}"
    );
    let config = seen("config").await?;
    ensure!(
        config["value"] == odd && config["ttl"].is_null(),
        "{config}"
    );
    Ok(())
}

/// A simulated Patroni member holds the leader key. When it releases the key, a Howdah member takes over at once.
async fn python_holds_and_lets_go() -> Outcome {
    let etcd = nodes(1).await?;
    let leader = "/v2/keys/service/demo/leader";
    ask(&etcd, "PUT", leader, "value=python&ttl=60&prevExist=false").await?;
    let store = open("node1", &settings(&etcd));
    let cluster = store.load(Freshness::Latest).await?;
    refused(store.acquire().await)?;
    refused(store.adopt(&cluster.leader.context("no leader")?).await)?;
    eventually("the watch", async || {
        store.load(Freshness::Recent).await.ok()
    })
    .await?;
    let mut changes = store.changes();
    changes.borrow_and_update();
    ask(&etcd, "DELETE", &format!("{leader}?prevValue=python"), "").await?;
    tokio::time::timeout(Duration::from_secs(2), changes.changed()).await??;
    let lease = done(store.acquire().await)?;
    done(store.renew(&lease).await)
}

struct LoneServer(Etcd);

impl Restartable for LoneServer {
    const RESTART_TTL: Option<Duration> = Some(Duration::from_secs(30));

    async fn started() -> anyhow::Result<Self> {
        nodes(1).await.map(Self)
    }

    fn store(&self, name: &str) -> Store {
        open(name, &settings(&self.0))
    }

    fn client_address(&self) -> String {
        self.0.address(0)
    }

    fn kill_it(&self) {
        self.0.kill(0);
    }

    fn wipe_it(&self) -> Outcome {
        self.0.wipe(0);
        Ok(())
    }

    async fn revive(&self) -> Outcome {
        self.0.run(0)?;
        self.0.ready().await
    }

    async fn put_config(&self) -> Outcome {
        ask(&self.0, "PUT", "/v2/keys/service/demo/config", "value={}").await?;
        Ok(())
    }
}

/// Each of two addresses in turn silently drops all traffic. Reads, renewals and the watch must continue through the other.
async fn black_holed_server() -> Outcome {
    let server = nodes(1).await?;
    let proxies = [
        Proxy::start(&server.address(0)).await,
        Proxy::start(&server.address(0)).await,
    ];
    let direct = settings(&server);
    let settings = Settings {
        endpoints: proxies
            .iter()
            .map(|proxy| proxy.address.to_string())
            .collect(),
        use_proxies: true,
        ..direct.clone()
    };
    let store: Store = open("a", &settings);
    let writer: Store = open("b", &direct);
    store.set_timings(Duration::from_secs(30), RETRY * 2);
    each_goes_silent(&store, &writer, &proxies).await
}

async fn server_after_server_fails() -> Outcome {
    let etcd = nodes(3).await?;
    let (a, b): (Store, Store) = (open("a", &settings(&etcd)), open("b", &settings(&etcd)));
    for store in [&a, &b] {
        store.set_timings(TTL * 5, RETRY * 2);
    }
    let lease = acquired(&a).await?;
    for index in 0..3 {
        etcd.kill(index);
        eventually("a renewal", async || {
            matches!(a.renew(&lease).await, Write::Done(())).then_some(())
        })
        .await
        .with_context(|| format!("node {index} is down"))?;
        let wanted = u64::try_from(index)? + 1;
        let text = format!("{{\"optime\":{wanted}}}");
        eventually("a write", async || {
            matches!(
                a.put(Document::Status, &text, Expect::Anything).await,
                Write::Done(_)
            )
            .then_some(())
        })
        .await?;
        eventually("the other member's view", async || {
            let cluster = b.load(Freshness::Recent).await.ok()?;
            (cluster.status.optime.0 == wanted).then_some(())
        })
        .await?;
        etcd.run(index)?;
        etcd.ready().await?;
    }
    refused(b.acquire().await)?;
    done(a.renew(&lease).await)
}

async fn servers_are_discovered() -> Outcome {
    let etcd = nodes(3).await?;
    let one = Settings {
        endpoints: vec![etcd.address(0)],
        ..settings(&etcd)
    };
    // The first host in the list is unreachable.
    let knowing = open(
        "a",
        &Settings {
            endpoints: vec!["127.0.0.1:1".to_owned(), etcd.address(0)],
            ..one.clone()
        },
    );
    knowing.load(Freshness::Latest).await?;
    eventually("discovery", async || {
        (knowing.known_nodes() == 3).then_some(())
    })
    .await?;
    let unknowing = open(
        "b",
        &Settings {
            use_proxies: true,
            ..one
        },
    );
    unknowing.load(Freshness::Latest).await?;
    etcd.kill(0);
    eventually("a read", async || {
        knowing.load(Freshness::Latest).await.ok()
    })
    .await?;
    ensure!(unknowing.load(Freshness::Latest).await.is_err());
    Ok(())
}

/// The leader key expires early, after a renewal that another member has not seen.
/// That member must not take the key, even if the server is slow to report what happened.
async fn an_unseen_renewal_counts_after_an_early_end() -> Outcome {
    let etcd = nodes(1).await?;
    let proxy = Proxy::start(&etcd.address(0)).await;
    let through = Settings {
        endpoints: vec![proxy.address.to_string()],
        use_proxies: true,
        ..settings(&etcd)
    };
    let (a, b): (Store, Store) = (open("a", &settings(&etcd)), open("b", &through));
    for store in [&a, &b] {
        store.set_timings(Duration::from_secs(30), RETRY);
    }
    // A member's first read does not show how old a change is, so let `b` read once beforehand.
    latest(&b).await?;
    let lease = acquired(&a).await?;
    ensure!(latest(&b).await?.is_led_by(&name("a")));
    proxy.cut(Cut::Silent);
    done(a.renew(&lease).await)?;
    // Make the key expire much sooner than `b` expects, as a server clock that is ahead would.
    a.set_timings(Duration::from_secs(1), RETRY);
    done(a.renew(&lease).await)?;
    eventually("the end of the key", async || {
        latest(&a).await.ok()?.is_unlocked().then_some(())
    })
    .await?;
    for late in [None, Some(Cut::Late(700))] {
        proxy.mend().await;
        if let Some(late) = late {
            proxy.cut(late);
        }
        // It may take a while until the connection is back.
        eventually("an answer", async || match b.acquire().await {
            Write::Unknown(_) => None,
            told => Some(refused(told)),
        })
        .await??;
    }
    ensure!(latest(&a).await?.is_unlocked());
    Ok(())
}

/// etcd keeps only the last 1,000 changes. A watch that has missed more must read all keys again.
async fn forgotten_history() -> Outcome {
    let etcd = nodes(1).await?;
    let proxy = Proxy::start(&etcd.address(0)).await;
    let settings = Settings {
        endpoints: vec![proxy.address.to_string()],
        use_proxies: true,
        ..settings(&etcd)
    };
    let store: Store = open("a", &settings);
    eventually("the watch", async || {
        store.load(Freshness::Recent).await.ok()
    })
    .await?;
    let mut changes = store.changes();
    changes.borrow_and_update();
    proxy.cut(Cut::Silent);
    for turn in 0..60 {
        let value = format!("value={turn}");
        let puts = (0..20).map(|_| ask(&etcd, "PUT", "/v2/keys/elsewhere", &value));
        futures_util::future::try_join_all(puts).await?;
    }
    ask(&etcd, "PUT", "/v2/keys/service/demo/config", "value={}").await?;
    proxy.mend().await;
    tokio::time::timeout(Duration::from_secs(15), changes.changed()).await??;
    eventually("the new config", async || {
        store.load(Freshness::Recent).await.ok()?.config
    })
    .await?;
    Ok(())
}

/// With the v2 API, etcd expires keys by wall-clock time. Members must not rely on that.
async fn clock_of_the_server_is_no_matter() -> Outcome {
    let etcd = nodes(1).await?;
    let [a, b] = ["a", "b"].map(|name| -> Store { open(name, &settings(&etcd)) });
    let trial = ClockCheck {
        leader: &a,
        other: &b,
        ttl: TTL,
        set: async |ahead| {
            wall_clock::set(etcd.id(0)?, ahead).await?;
            wall_clock::ahead_at(&etcd.admin_address(0)).await
        },
    };
    // `ends` is tested only with the clock set ahead.
    // A clock that is set back keeps the key that much longer, and the cluster has no leader meanwhile.
    for ahead in [DAY, -DAY] {
        trial.outlives(ahead).await?;
    }
    trial.ends(DAY).await
}

/// A write whose answer is lost is never repeated. It is read back if a read can prove its outcome.
async fn lost_answer_is_read_back() -> Outcome {
    let etcd = nodes(1).await?;
    let first = Proxy::start(&etcd.address(0)).await;
    let second = Proxy::start(&etcd.address(0)).await;
    let settings = Settings {
        endpoints: vec![first.address.to_string(), second.address.to_string()],
        use_proxies: true,
        ..settings(&etcd)
    };
    // A connection without a name has no watch, which could switch to the second address before the write does.
    let store = connect(
        &Identity {
            name: None,
            ..identity("ctl", "/service/demo")
        },
        &settings,
    )?;
    let one = done(
        store
            .put(Document::Config, "{\"v\":1}", Expect::Absent)
            .await,
    )?;
    first.cut(Cut::AnswersLost);
    let two = done(
        store
            .put(Document::Config, "{\"v\":2}", Expect::At(one))
            .await,
    )?;
    let seen = ask(&etcd, "GET", "/v2/keys/service/demo/config", "").await?;
    ensure!(seen["node"]["modifiedIndex"] == two.0, "{seen}");
    first.mend().await;
    refused(
        store
            .put(Document::Config, "{\"v\":3}", Expect::At(one))
            .await,
    )
}

async fn password_counts_more_than_certificate() -> Outcome {
    let etcd = secured_server().await?;
    let with = |password: &str| Settings {
        username: Some("howdah".to_owned()),
        password: Some(password.into()),
        ..settings(&etcd)
    };
    let mistaken = open("a", &with("wrong"));
    let put = mistaken.put(Document::Config, "{}", Expect::Anything).await;
    let Write::Refused(Refusal::Rejected(reason)) = &put else {
        anyhow::bail!("{put:?}");
    };
    ensure!(reason.contains("401"), "{reason}");
    // A configuration reload supplies the right password.
    mistaken.reconfigure(&DcsSection::Etcd(reloaded("howdah", "secret")));
    done(mistaken.put(Document::Config, "{}", Expect::Anything).await)?;
    let store = open("a", &with("secret"));
    done(store.put(Document::Config, "{}", Expect::Anything).await)?;
    let lease = done(store.acquire().await)?;
    done(store.renew(&lease).await)?;
    ensure!(store.load(Freshness::Latest).await?.config.is_some());
    Ok(())
}

async fn forbidden_write_is_rejected() -> Outcome {
    let etcd = secured_server().await?;
    let store = connect(&identity("a", "/elsewhere/demo"), &settings(&etcd))?;
    let put = store.put(Document::Config, "{}", Expect::Anything).await;
    ensure!(
        matches!(put, Write::Refused(Refusal::Rejected(_))),
        "{put:?}"
    );
    Ok(())
}

async fn unknown_authority_is_an_error() -> Outcome {
    let etcd = secured_server().await?;
    let others = Certificates::make()?;
    let stranger = Settings {
        tls: TlsFiles {
            cacert: Some(others.path("ca.pem")),
            ..settings(&etcd).tls
        },
        ..settings(&etcd)
    };
    let store: Store = open("a", &stranger);
    rejects_certificate(&store).await?;
    Ok(())
}
