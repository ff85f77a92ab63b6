//! The ZooKeeper backends and the cases specific to ZooKeeper and Exhibitor. One server is plain; the other uses TLS and client certificates.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use howdah_config::{TlsFiles, Zookeeper as Settings};
use howdah_member::dcs::{Dcs, Document, Expect, Freshness, Identity, Refusal, Write};
use howdah_stores::Store;
use howdah_stores::zookeeper::{Zookeeper as Handle, connect, exhibitor};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use crate::disk::HungDisk;
use crate::harness::{
    Backend, Case, Cut, Ensemble, Harness, RETRY, TTL, acquired, document, done, eventually,
    identity, latest, name, own, refused, rejects_certificate, unknown,
};
use crate::proxy::{Proxies, Proxy, each_goes_silent};
use crate::restarts::{
    Restartable, history_begins_anew, restart_amid_an_election, restarted_server,
};
use crate::server::Certificates;
use crate::wall_clock::{self, ClockCheck};
use crate::zookeeper_server::{RawClient, Zookeeper};

/// The whole suite on one server.
pub(crate) struct OneServer {
    zookeeper: Rc<Zookeeper>,
    clusters: Cell<u32>,
}

pub(crate) async fn plain() -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(OneServer {
        zookeeper: Rc::new(Zookeeper::start(1, None).await?),
        clusters: Cell::new(0),
    }))
}

pub(crate) async fn secured() -> anyhow::Result<Rc<dyn Backend>> {
    let certificates = Certificates::make()?;
    let zookeeper = Rc::new(Zookeeper::start(1, Some(certificates)).await?);
    // Warm the server up. Java loads its crypto code during the first handshake, which can time out on a busy machine.
    let first = open("first", &settings(&zookeeper));
    eventually("an answer over TLS", async || {
        first.load(Freshness::Latest).await.ok()
    })
    .await?;
    Ok(Rc::new(OneServer {
        zookeeper,
        clusters: Cell::new(0),
    }))
}

#[async_trait(?Send)]
impl Backend for OneServer {
    async fn harness(&self, case: &str) -> anyhow::Result<Box<dyn Harness>> {
        self.clusters.set(self.clusters.get() + 1);
        Ok(Box::new(ZookeeperHarness {
            base: format!("/service/{case}-{}", self.clusters.get()),
            zookeeper: Rc::clone(&self.zookeeper),
            proxies: Proxies::default(),
        }))
    }

    /// The JVM is slow until it has warmed up, and may have only two CPUs.
    fn at_once(&self) -> usize {
        5
    }

    fn own_cases(&self) -> Vec<Case> {
        if self.zookeeper.certificate("ca.pem").is_some() {
            return own![
                unknown_authority_is_an_error,
                a_certificate_with_another_name_is_believed_unless_told_otherwise,
                encrypted_key_needs_its_password
            ];
        }
        let mut cases = own![
            what_python_nodes_see,
            python_holds_and_lets_go,
            a_loop_that_hangs_loses_its_keys,
            adopting_does_not_hit_another_leader,
            a_longer_ttl_outlives_a_restart,
            a_longer_ttl_does_not_hit_another_leader,
            too_short_a_session_is_refused,
            forbidden_write_is_rejected,
            restarted_server::<LoneServer>,
            restart_amid_an_election::<LoneServer>,
            history_begins_anew::<LoneServer>,
            black_holed_server,
            server_after_server_fails,
            a_server_without_a_majority_renews_nothing,
            servers_are_discovered,
        ];
        cases.extend(wall_clock::cases(own![clock_of_the_server_is_no_matter]));
        cases
    }
}

fn settings(zookeeper: &Zookeeper) -> Settings {
    Settings {
        hosts: zookeeper.addresses(),
        use_ssl: zookeeper.certificate("ca.pem").is_some(),
        verify: true,
        tls: TlsFiles {
            cacert: zookeeper.certificate("ca.pem"),
            cert: zookeeper.certificate("client.pem"),
            key: zookeeper.certificate("client.key"),
        },
        ..Settings::default()
    }
}

fn open(name: &str, settings: &Settings) -> Arc<Handle> {
    connect(&identity(name, "/service/demo"), settings).unwrap()
}

struct ZookeeperHarness {
    zookeeper: Rc<Zookeeper>,
    base: String,
    proxies: Proxies,
}

impl ZookeeperHarness {
    async fn proxy(&self, name: &str) -> Rc<Proxy> {
        self.proxies.of(name, &self.zookeeper.address(0)).await
    }
}

#[async_trait(?Send)]
impl Harness for ZookeeperHarness {
    fn too_large(&self) -> Option<(usize, &'static str)> {
        Some((1_100_000, "1048575"))
    }

    fn can_hand_over(&self) -> bool {
        false
    }

    fn folders_are_keys(&self) -> bool {
        true
    }

    fn requests(&self) -> Option<u64> {
        let readable = self.zookeeper.certificate("ca.pem").is_none();
        readable.then(|| self.proxies.requests())
    }

    fn requests_when_idle(&self) -> u64 {
        54
    }

    async fn open(&self, name: &str) -> Store {
        let settings = Settings {
            hosts: vec![self.proxy(name).await.address.to_string()],
            ..settings(&self.zookeeper)
        };
        connect(&identity(name, &self.base), &settings).unwrap()
    }

    async fn cut(&self, name: &str, how: Cut) {
        self.proxy(name).await.cut(how);
    }

    async fn mend(&self, name: &str) {
        self.proxy(name).await.mend().await;
    }

    async fn kill_session(&self, session: &str) {
        let session = session.parse().unwrap();
        let address = self.zookeeper.admin_address();
        let owner = RawClient::join_session(&address, session).await.unwrap();
        owner.close().await.unwrap();
    }

    async fn put_raw(&self, relative: &str, value: &str) {
        // A ZooKeeper path cannot end in a slash.
        if relative.ends_with('/') {
            return;
        }
        let mut stranger = RawClient::connect(&self.zookeeper.admin_address())
            .await
            .unwrap();
        let path = format!("{}/{relative}", self.base);
        stranger.put(&path, value, false).await.unwrap();
    }

    fn has_ensemble(&self) -> bool {
        true
    }

    async fn ensemble(&self) -> anyhow::Result<Box<dyn Ensemble>> {
        let servers = Zookeeper::on_disks(3).await?;
        let mut ways = Vec::new();
        for address in servers.addresses() {
            ways.push(Proxy::start(&address).await);
        }
        Ok(Box::new(ThreeServers {
            hung: RefCell::default(),
            ways,
            servers,
        }))
    }
}

/// Three servers, all listed in every member's settings.
struct ThreeServers {
    /// Declared first so that it is dropped first: waiting for a traced process to exit also waits for its tracer.
    hung: RefCell<Option<HungDisk>>,
    /// One proxy for each server. `route_all_to` temporarily points them all at the same server.
    ways: Vec<Rc<Proxy>>,
    servers: Zookeeper,
}

#[async_trait(?Send)]
impl Ensemble for ThreeServers {
    fn servers(&self) -> usize {
        3
    }

    fn ttl(&self) -> Duration {
        TTL * 2
    }

    async fn open(&self, name: &str) -> Store {
        let settings = Settings {
            hosts: (self.ways.iter())
                .map(|way| way.address.to_string())
                .collect(),
            ..settings(&self.servers)
        };
        let identity = Identity {
            ttl: self.ttl(),
            ..identity(name, "/service/demo")
        };
        connect(&identity, &settings).unwrap()
    }

    fn route_all_to(&self, server: usize) {
        for way in &self.ways {
            way.redirect(&self.servers.address(server));
        }
    }

    async fn hang(&self, server: usize) -> anyhow::Result<()> {
        let hung = HungDisk::of(self.servers.id(server)?).await?;
        self.hung.replace(Some(hung));
        for (way, address) in self.ways.iter().zip(self.servers.addresses()) {
            way.redirect_new_connections(&address);
        }
        Ok(())
    }

    async fn mend(&self, _server: usize) -> anyhow::Result<()> {
        drop(self.hung.take());
        self.servers.ready().await
    }
}

type Outcome = anyhow::Result<()>;

async fn server() -> anyhow::Result<Zookeeper> {
    Zookeeper::start(1, None).await
}

/// The nodes, values and session match spec/dcs.md §5.5.
async fn what_python_nodes_see() -> Outcome {
    let zookeeper = server().await?;
    let store = open("node1", &settings(&zookeeper));
    done(store.put_member(&document(1)).await)?;
    done(store.acquire().await)?;
    let first = done(
        store
            .put(Document::Config, "{\"ttl\":30}", Expect::Absent)
            .await,
    )?;
    done(
        store
            .put(Document::Config, "{\"ttl\":31}", Expect::At(first))
            .await,
    )?;
    done(
        store
            .put(Document::Sync, "{\"leader\":\"a\"}", Expect::Absent)
            .await,
    )?;
    done(store.delete(Document::Sync, Expect::Anything).await)?;
    let mut stranger = RawClient::connect(&zookeeper.admin_address()).await?;
    let mut see = async |relative: &str| stranger.get(&format!("/service/demo/{relative}")).await;
    let config = see("config").await?.context("no config")?;
    ensure!(config == ("{\"ttl\":31}".to_owned(), 1, 0), "{config:?}");
    let sync = see("sync").await?.context("no sync")?;
    ensure!(sync == ("{}".to_owned(), 1, 0), "{sync:?}");
    let leader = see("leader").await?.context("no leader")?;
    let member = see("members/node1").await?.context("no member")?;
    ensure!(
        leader.0 == "node1" && member.0 == document(1),
        "{leader:?} {member:?}"
    );
    ensure!(leader.2 != 0 && leader.2 == member.2, "two sessions");
    Ok(())
}

/// A simulated Patroni member holds the leader key. When its session ends, a Howdah member takes over at once.
async fn python_holds_and_lets_go() -> Outcome {
    let zookeeper = server().await?;
    let mut python = RawClient::connect(&zookeeper.admin_address()).await?;
    python
        .put(
            "/service/demo/members/python",
            "{\"role\": \"primary\"}",
            true,
        )
        .await?;
    python.put("/service/demo/leader", "python", true).await?;
    let store = open("node1", &settings(&zookeeper));
    let leader = store
        .load(Freshness::Latest)
        .await?
        .leader
        .context("no leader")?;
    ensure!(leader.name == name("python") && leader.session.is_some());
    refused(store.acquire().await)?;
    refused(store.adopt(&leader).await)?;
    eventually("the watch", async || {
        store.load(Freshness::Recent).await.ok()
    })
    .await?;
    let mut changes = store.changes();
    changes.borrow_and_update();
    python.close().await?;
    tokio::time::timeout(Duration::from_secs(2), changes.changed()).await??;
    let lease = done(store.acquire().await)?;
    done(store.renew(&lease).await)
}

/// The session expires when the agent's loop stops renewing it, even though the process still reads and watches.
async fn a_loop_that_hangs_loses_its_keys() -> Outcome {
    let zookeeper = server().await?;
    let (hung, other): (Store, Store) = (
        open("a", &settings(&zookeeper)),
        open("b", &settings(&zookeeper)),
    );
    done(hung.put_member(&document(1)).await)?;
    let lease = acquired(&hung).await?;
    let started = tokio::time::Instant::now();
    eventually("the end of the session", async || {
        // Keep writing, so that the hung member's watch keeps sending requests.
        let _ = other
            .put(Document::Status, "{\"optime\":1}", Expect::Anything)
            .await;
        let cluster = latest(&hung).await.ok()?;
        (cluster.is_unlocked() && cluster.members.is_empty()).then_some(())
    })
    .await?;
    ensure!(
        started.elapsed() < TTL * 2,
        "only after {:?}",
        started.elapsed()
    );
    refused(hung.renew(&lease).await)
}

/// The old session ends and another member acquires the key, right before the transaction that would move the key to the new session.
async fn adopting_does_not_hit_another_leader() -> Outcome {
    let zookeeper = server().await?;
    let direct = settings(&zookeeper);
    let (before, other): (Store, Store) = (open("a", &direct), open("b", &direct));
    done(before.put_member(&document(1)).await)?;
    acquired(&before).await?;
    // A restarted member publishes its document before it adopts the key.
    let restarted: Store = open("a", &direct);
    done(restarted.put_member(&document(2)).await)?;
    let gate = Gate::before_transactions(&zookeeper.address(0)).await?;
    let settings = Settings {
        hosts: vec![gate.address.clone()],
        ..direct
    };
    let after: Store = open("a", &settings);
    after.set_timings(TTL, RETRY * 4);
    let leader = latest(&after).await?.leader.context("no leader")?;
    let session: i64 = leader.session.as_ref().context("no session")?.parse()?;
    let in_between = async {
        gate.reached.notified().await;
        let owner = RawClient::join_session(&zookeeper.admin_address(), session).await?;
        owner.close().await?;
        let lease = acquired(&other).await?;
        gate.open.notify_one();
        Ok::<_, anyhow::Error>(lease)
    };
    let (adopted, lease) = tokio::join!(after.adopt(&leader), in_between);
    refused(adopted)?;
    done(other.renew(&lease?).await)
}

/// A restarted or newly elected server resets each session to the timeout that it was created with. A longer `ttl` must survive that.
async fn a_longer_ttl_outlives_a_restart() -> Outcome {
    let zookeeper = server().await?;
    let [a, b] = ["a", "b"].map(|name| -> Store { open(name, &settings(&zookeeper)) });
    done(a.put_member(&document(1)).await)?;
    let lease = acquired(&a).await?;
    a.set_timings(Duration::from_secs(30), RETRY);
    done(a.renew(&lease).await)?;
    done(a.put_member(&document(1)).await)?;
    // When the session of `b` expires, the leader's original `ttl` is certain to have passed.
    b.set_timings(TTL * 2, RETRY);
    done(b.put_member(&document(1)).await)?;
    zookeeper.kill(0);
    zookeeper.run(0)?;
    zookeeper.ready().await?;
    let cluster = eventually("the end of the other member's session", async || {
        let cluster = latest(&a).await.ok()?;
        (!cluster.members.contains_key(&name("b"))).then_some(cluster)
    })
    .await?;
    ensure!(
        cluster.is_led_by(&name("a")) && cluster.members.contains_key(&name("a")),
        "{cluster:?}"
    );
    done(a.renew(&lease).await)
}

/// The first transaction that moves the key to a longer session is lost.
/// Right before the second one, the old session ends and another member acquires the key.
async fn a_longer_ttl_does_not_hit_another_leader() -> Outcome {
    let zookeeper = server().await?;
    let direct = settings(&zookeeper);
    let other: Store = open("b", &direct);
    let gate = Gate::before_transactions(&zookeeper.address(0)).await?;
    let settings = Settings {
        hosts: vec![gate.address.clone()],
        ..direct
    };
    let store: Store = open("a", &settings);
    done(store.put_member(&document(1)).await)?;
    let lease = acquired(&store).await?;
    store.set_timings(Duration::from_secs(30), RETRY);
    unknown(store.renew(&lease).await)?;
    gate.reached.notified().await;
    done(store.put_member(&document(2)).await)?;
    let cluster = latest(&store).await?;
    let session = cluster.leader.context("no leader")?.session;
    ensure!(
        session.is_some() && cluster.members[&name("a")].session == session,
        "the member has left the leader key alone"
    );
    let session: i64 = session.context("no session")?.parse()?;
    store.set_timings(Duration::from_secs(30), RETRY * 4);
    let in_between = async {
        gate.reached.notified().await;
        let owner = RawClient::join_session(&zookeeper.admin_address(), session).await?;
        owner.close().await?;
        let lease = acquired(&other).await?;
        // This also delivers the transaction that seemed lost.
        gate.open.notify_waiters();
        Ok::<_, anyhow::Error>(lease)
    };
    let (renewed, lease) = tokio::join!(store.renew(&lease), in_between);
    refused(renewed)?;
    done(other.renew(&lease?).await)
}

/// A proxy that holds back each transaction until `open` is notified.
struct Gate {
    address: String,
    reached: Rc<Notify>,
    open: Rc<Notify>,
}

impl Gate {
    async fn before_transactions(server: &str) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let gate = Gate {
            address: listener.local_addr()?.to_string(),
            reached: Rc::default(),
            open: Rc::default(),
        };
        let (reached, open) = (Rc::clone(&gate.reached), Rc::clone(&gate.open));
        let server = server.to_owned();
        tokio::task::spawn_local(async move {
            while let Ok((client, _)) = listener.accept().await {
                let Ok(target) = TcpStream::connect(&server).await else {
                    return;
                };
                let (mut asks, mut hears) = client.into_split();
                let (mut answers, mut serves) = target.into_split();
                tokio::task::spawn_local(
                    async move { tokio::io::copy(&mut answers, &mut hears).await },
                );
                let (reached, open) = (Rc::clone(&reached), Rc::clone(&open));
                tokio::task::spawn_local(async move {
                    Gate::forward(&mut asks, &mut serves, &reached, &open).await
                });
            }
        });
        Ok(gate)
    }

    async fn forward(
        asks: &mut OwnedReadHalf,
        serves: &mut OwnedWriteHalf,
        reached: &Notify,
        open: &Notify,
    ) -> std::io::Result<()> {
        const TRANSACTION: [u8; 4] = [0, 0, 0, 14];
        loop {
            let length = asks.read_u32().await?;
            let mut frame = vec![0; usize::try_from(length).unwrap()];
            asks.read_exact(&mut frame).await?;
            if frame.get(4..8) == Some(&TRANSACTION) {
                reached.notify_one();
                open.notified().await;
            }
            serves.write_u32(length).await?;
            serves.write_all(&frame).await?;
        }
    }
}

/// No member may acquire the leader key if the servers' maximum session timeout is shorter than `ttl`.
async fn too_short_a_session_is_refused() -> Outcome {
    let zookeeper = server().await?;
    let mut identity = identity("a", "/service/demo");
    identity.ttl = Duration::from_secs(90);
    let store = connect(&identity, &settings(&zookeeper))?;
    let outcome = store.acquire().await;
    let Write::Refused(Refusal::Rejected(reason)) = &outcome else {
        anyhow::bail!("{outcome:?}");
    };
    ensure!(reason.contains("maxSessionTimeout"), "{reason}");
    ensure!(store.load(Freshness::Latest).await?.is_unlocked());
    Ok(())
}

/// With `set_acls` and `auth_data`, one user's nodes are inaccessible to other users.
async fn forbidden_write_is_rejected() -> Outcome {
    let zookeeper = server().await?;
    // sha1("howdah:secret") in base64, as DigestAuthenticationProvider makes it.
    let protected = Settings {
        set_acls: BTreeMap::from([(
            "digest:howdah:eT8GeJASu+xqB0jr7YH4QMkqLCU=".to_owned(),
            vec!["ALL".to_owned()],
        )]),
        auth_data: BTreeMap::from([("digest".to_owned(), "howdah:secret".into())]),
        ..settings(&zookeeper)
    };
    let owner = open("a", &protected);
    done(owner.put(Document::Config, "{}", Expect::Absent).await)?;
    done(
        owner
            .put(Document::Config, "{\"ttl\":9}", Expect::Anything)
            .await,
    )?;
    let stranger = open("b", &settings(&zookeeper));
    let put = stranger.put(Document::Config, "{}", Expect::Anything).await;
    let Write::Refused(Refusal::Rejected(reason)) = &put else {
        anyhow::bail!("{put:?}");
    };
    ensure!(reason.contains("not permitted"), "{reason}");
    ensure!(stranger.load(Freshness::Latest).await.is_err());
    Ok(())
}

struct LoneServer(Zookeeper);

impl Restartable for LoneServer {
    const REFUSES_AT_ONCE: bool = false;
    const RESTART_TTL: Option<Duration> = Some(Duration::from_secs(20));

    async fn started() -> anyhow::Result<Self> {
        server().await.map(Self)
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
        self.0.wipe(0)?;
        Ok(())
    }

    async fn revive(&self) -> Outcome {
        self.0.run(0)?;
        self.0.ready().await
    }

    async fn put_config(&self) -> Outcome {
        let mut stranger = RawClient::connect(&self.0.admin_address()).await?;
        stranger.put("/service/demo/config", "{}", false).await?;
        Ok(())
    }
}

/// ZooKeeper's leader has lost its quorum but has not noticed yet.
/// It still reopens sessions, but its successor will not know of that, so it must not count as a renewal.
async fn a_server_without_a_majority_renews_nothing() -> Outcome {
    let zookeeper = Zookeeper::start(3, None).await?;
    let leading = zookeeper.leading().await?;
    let settings = Settings {
        hosts: vec![zookeeper.address(leading)],
        ..settings(&zookeeper)
    };
    let store: Store = open("a", &settings);
    store.set_timings(Duration::from_secs(20), RETRY);
    let lease = acquired(&store).await?;
    done(store.renew(&lease).await)?;
    let others = (0..3).filter(|index| *index != leading);
    for index in others.clone() {
        zookeeper.signal(index, Signal::STOP)?;
    }
    // SIGSTOP takes effect only when the threads are next scheduled, so one more renewal may succeed.
    let refused = eventually("nothing is renewed", async || {
        matches!(store.renew(&lease).await, Write::Unknown(_)).then_some(())
    })
    .await;
    for index in others {
        zookeeper.signal(index, Signal::CONT)?;
    }
    refused?;
    eventually("a renewal", async || {
        matches!(store.renew(&lease).await, Write::Done(())).then_some(())
    })
    .await
}

async fn clock_of_the_server_is_no_matter() -> Outcome {
    let zookeeper = server().await?;
    let [a, b] = ["a", "b"].map(|name| -> Store { open(name, &settings(&zookeeper)) });
    let trial = ClockCheck {
        leader: &a,
        other: &b,
        ttl: TTL,
        set: async |ahead| {
            wall_clock::set(zookeeper.id(0)?, ahead).await?;
            let mut stranger = RawClient::connect(&zookeeper.admin_address()).await?;
            Ok(wall_clock::ahead(stranger.time().await?))
        },
    };
    trial.all().await
}

/// Each of two addresses in turn silently drops all traffic. Reads, renewals and the watch must continue through the other.
async fn black_holed_server() -> Outcome {
    let server = server().await?;
    let proxies = [
        Proxy::start(&server.address(0)).await,
        Proxy::start(&server.address(0)).await,
    ];
    let direct = settings(&server);
    let settings = Settings {
        hosts: proxies
            .iter()
            .map(|proxy| proxy.address.to_string())
            .collect(),
        ..direct.clone()
    };
    let store: Store = open("a", &settings);
    let writer: Store = open("b", &direct);
    // The writer needs the long `ttl` too, because it is idle for longer than the usual one.
    for store in [&store, &writer] {
        store.set_timings(Duration::from_secs(30), RETRY * 2);
    }
    each_goes_silent(&store, &writer, &proxies).await
}

/// Each of three servers in turn is killed and restarted, including ZooKeeper's leader.
async fn server_after_server_fails() -> Outcome {
    let zookeeper = Zookeeper::start(3, None).await?;
    let (a, b): (Store, Store) = (
        open("a", &settings(&zookeeper)),
        open("b", &settings(&zookeeper)),
    );
    for store in [&a, &b] {
        store.set_timings(Duration::from_secs(20), RETRY * 3);
    }
    let lease = acquired(&a).await?;
    for index in 0..3 {
        let (read, ()) = tokio::join!(a.load(Freshness::Latest), async { zookeeper.kill(index) });
        read.with_context(|| format!("server {index} dies under a read"))?;
        let put = format!("{{\"optime\":{}}}", index + 1);
        eventually("a renewal", async || {
            matches!(a.renew(&lease).await, Write::Done(())).then_some(())
        })
        .await
        .with_context(|| format!("server {index} is down"))?;
        eventually("a write", async || {
            matches!(
                a.put(Document::Status, &put, Expect::Anything).await,
                Write::Done(_)
            )
            .then_some(())
        })
        .await?;
        let wanted = u64::try_from(index)? + 1;
        eventually("the other member's view", async || {
            let cluster = b.load(Freshness::Recent).await.ok()?;
            (cluster.status.optime.0 == wanted).then_some(())
        })
        .await?;
        zookeeper.run(index)?;
        zookeeper.ready().await?;
    }
    refused(b.acquire().await)?;
    done(a.renew(&lease).await)
}

/// A mock of Exhibitor's endpoint first lists an unreachable server, and then a real ZooKeeper.
async fn servers_are_discovered() -> Outcome {
    let zookeeper = server().await?;
    let real = zookeeper
        .address(0)
        .rsplit_once(':')
        .context("no port")?
        .1
        .to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let asked = Rc::new(Cell::new(0_u32));
    let count = Rc::clone(&asked);
    tokio::task::spawn_local(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 1024];
            let length = stream.read(&mut request).await.unwrap_or(0);
            let known = request[..length].starts_with(b"GET /exhibitor/v1/cluster/list HTTP/1.1");
            count.set(count.get() + 1);
            let named = if count.get() == 1 { "1" } else { &real };
            let body = format!("{{\"servers\":[\"127.0.0.1\"],\"port\":{named}}}");
            let status = if known { "200 OK" } else { "404 Not Found" };
            let answer = format!(
                "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            );
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    let settings = howdah_config::Exhibitor {
        // Exhibitor listens only on 127.0.0.1.
        hosts: [9, 8, 1, 7].map(|host| format!("127.0.0.{host}")).to_vec(),
        port,
        poll_interval: Duration::from_secs(1),
        zookeeper: settings(&zookeeper),
    };
    let store: Store = exhibitor::connect(&identity("a", "/service/demo"), &settings)?;
    eventually("the right list", async || {
        matches!(
            store.put(Document::Config, "{}", Expect::Anything).await,
            Write::Done(_)
        )
        .then_some(())
    })
    .await?;
    ensure!(asked.get() >= 2, "asked {} times", asked.get());
    let lease = acquired(&store).await?;
    done(store.renew(&lease).await)?;
    ensure!(latest(&store).await?.is_led_by(&name("a")));
    Ok(())
}

async fn unknown_authority_is_an_error() -> Outcome {
    let zookeeper = Zookeeper::start(1, Some(Certificates::make()?)).await?;
    let others = Certificates::make()?;
    let stranger = Settings {
        tls: TlsFiles {
            cacert: Some(others.path("ca.pem")),
            ..settings(&zookeeper).tls
        },
        ..settings(&zookeeper)
    };
    let store: Store = open("a", &stranger);
    rejects_certificate(&store).await?;
    let unverified = Settings {
        verify: false,
        ..stranger
    };
    let store = open("b", &unverified);
    eventually("a read", async || store.load(Freshness::Latest).await.ok()).await?;
    Ok(())
}

/// Like Patroni's client, Howdah by default checks a certificate's issuer but not its host name.
async fn a_certificate_with_another_name_is_believed_unless_told_otherwise() -> Outcome {
    let zookeeper = Zookeeper::start(1, Some(Certificates::make()?)).await?;
    let by_another_name = Settings {
        hosts: vec![zookeeper.address(0).replace("127.0.0.1", "127.0.0.2")],
        ..settings(&zookeeper)
    };
    let store: Store = open("a", &by_another_name);
    eventually("a read", async || store.load(Freshness::Latest).await.ok()).await?;
    let strict = Settings {
        check_hostname: true,
        ..by_another_name
    };
    rejects_certificate(&(open("b", &strict) as Store)).await?;
    let strict = Settings {
        check_hostname: true,
        ..settings(&zookeeper)
    };
    let store = open("c", &strict);
    eventually("a read by its name", async || {
        store.load(Freshness::Latest).await.ok()
    })
    .await?;
    Ok(())
}

/// Tests `key_password` with an encrypted client key.
async fn encrypted_key_needs_its_password() -> Outcome {
    let zookeeper = Zookeeper::start(1, Some(Certificates::make()?)).await?;
    let plain = settings(&zookeeper);
    let key = plain.tls.key.clone().context("no key")?;
    let encrypted = key.with_extension("encrypted");
    let status = tokio::process::Command::new("openssl")
        .args(["pkcs8", "-topk8", "-passout", "pass:secret", "-in"])
        .arg(&key)
        .arg("-out")
        .arg(&encrypted)
        .status()
        .await
        .context("openssl is needed")?;
    ensure!(status.success(), "openssl pkcs8: {status}");
    let with = |password: Option<&str>| {
        let settings = Settings {
            tls: TlsFiles {
                key: Some(encrypted.clone()),
                ..plain.tls.clone()
            },
            key_password: password.map(Into::into),
            ..plain.clone()
        };
        connect(&identity("a", "/service/demo"), &settings)
    };
    for password in [None, Some("wrong")] {
        let error = with(password).err().context("connected without the key")?;
        ensure!(format!("{error:#}").contains("password"), "{error:#}");
    }
    let store = with(Some("secret"))?;
    eventually("a read", async || store.load(Freshness::Latest).await.ok()).await?;
    Ok(())
}
