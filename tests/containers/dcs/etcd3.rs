//! The backends and specific cases for etcd's v3 API. One node is plain; the other uses TLS, client certificates and authentication.

mod access;

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use etcd_client::{GetOptions, Permission};
use howdah_config::{Etcd as Settings, TlsFiles};
use howdah_member::dcs::{Dcs, Document, Expect, Freshness, Identity, Write};
use howdah_stores::Store;
use howdah_stores::etcd3::{Etcd3, connect};
use tokio::time::Instant;

use crate::etcd_server::{Etcd, Options, newer};
use crate::harness::{
    Backend, Case, Cut, Ensemble, Harness, RETRY, TTL, acquired, document, done, eventually,
    identity, latest, name, own, refused,
};
use crate::proxy::{Proxies, Proxy, each_goes_silent};
use crate::restarts::{
    Restartable, history_begins_anew, restart_amid_an_election, restarted_server,
};
use crate::server::Certificates;
use crate::wall_clock::{self, ClockCheck, DAY};
use access::{
    expired_certificate_is_a_refusal, forbidden_write_is_rejected, newest_release_is_left_in_peace,
    no_cacert_means_no_verification, refused_logins_are_rare, token_of_a_restarted_server,
    unknown_authority_is_an_error, unreadable_certificate_is_a_setting_error,
    who_may_not_list_the_servers_goes_on_with_those_it_knows, wrong_password_is_an_error,
};

const BASE: &str = "/service/demo";

/// The whole suite on one server.
pub(crate) struct OneNode {
    etcd: Rc<Etcd>,
    user: Option<(&'static str, &'static str)>,
    clusters: Cell<u32>,
}

pub(crate) async fn plain() -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(OneNode {
        etcd: Rc::new(Etcd::start(Options::default()).await?),
        user: None,
        clusters: Cell::new(0),
    }))
}

pub(crate) async fn secured() -> anyhow::Result<Rc<dyn Backend>> {
    let etcd = secured_server(newer().await?).await?;
    Ok(Rc::new(OneNode {
        etcd: Rc::new(etcd),
        user: Some(("howdah", "secret")),
        clusters: Cell::new(0),
    }))
}

/// Starts a server with mutual TLS and authentication. Its tokens last only three seconds, so that the cases run into expired tokens.
async fn secured_server(program: PathBuf) -> anyhow::Result<Etcd> {
    let etcd = Etcd::start(Options {
        program: Some(program),
        certificates: Some(Certificates::make()?),
        flags: vec!["--auth-token-ttl", "3", "--bcrypt-cost", "4"],
        ..Options::default()
    })
    .await?;
    let mut admin = etcd.admin_of(0).await?;
    admin.user_add("root", "root", None).await?;
    admin.user_grant_role("root", "root").await?;
    admin.role_add("patroni").await?;
    let everything = Permission::read_write("/service/").with_prefix();
    admin.role_grant_permission("patroni", everything).await?;
    admin.user_add("howdah", "secret", None).await?;
    admin.user_grant_role("howdah", "patroni").await?;
    admin.auth_enable().await?;
    Ok(etcd)
}

impl OneNode {
    async fn admin(&self) -> anyhow::Result<etcd_client::Client> {
        match self.user {
            Some(_) => self.etcd.admin_as("root", "root").await,
            None => self.etcd.admin_of(0).await,
        }
    }
}

#[async_trait(?Send)]
impl Backend for OneNode {
    async fn harness(&self, case: &str) -> anyhow::Result<Box<dyn Harness>> {
        self.clusters.set(self.clusters.get() + 1);
        Ok(Box::new(EtcdHarness {
            base: format!("/service/{case}-{}", self.clusters.get()),
            settings: settings(&self.etcd, self.user),
            etcd: Rc::clone(&self.etcd),
            admin: self.admin().await?,
            proxies: Proxies::default(),
        }))
    }

    fn own_cases(&self) -> Vec<Case> {
        if self.user.is_some() {
            return own![
                token_of_a_restarted_server,
                wrong_password_is_an_error,
                refused_logins_are_rare,
                newest_release_is_left_in_peace,
                who_may_not_list_the_servers_goes_on_with_those_it_knows,
                forbidden_write_is_rejected,
                unknown_authority_is_an_error,
                expired_certificate_is_a_refusal,
                no_cacert_means_no_verification,
                unreadable_certificate_is_a_setting_error,
                service_records_that_do_not_exist,
            ];
        }
        let mut cases = own![
            what_python_nodes_see,
            python_holds_and_lets_go,
            starts_before_the_store,
            restarted_server::<LoneServer>,
            restart_amid_an_election::<LoneServer>,
            history_begins_anew::<LoneServer>,
            black_holed_server,
            server_after_server_fails,
            servers_are_discovered,
            learners_are_left_out,
            lost_quorum,
            forgotten_history,
            lost_answer_is_read_back,
            sixty_members_read_little,
        ];
        cases.extend(wall_clock::cases(own![
            clock_of_the_server_is_no_matter,
            clock_of_an_older_server_ends_no_lease_early
        ]));
        cases
    }
}

fn settings(etcd: &Etcd, user: Option<(&str, &str)>) -> Settings {
    let secured = etcd.certificate("ca.pem").is_some();
    Settings {
        endpoints: etcd.addresses(),
        srv: None,
        srv_suffix: None,
        https: secured,
        username: user.map(|(name, _)| name.to_owned()),
        password: user.map(|(_, password)| password.into()),
        tls: TlsFiles {
            cacert: etcd.certificate("ca.pem"),
            cert: etcd.certificate("client.pem"),
            key: etcd.certificate("client.key"),
        },
        use_proxies: false,
    }
}

fn open(name: &str, settings: &Settings) -> Arc<Etcd3> {
    connect(&identity(name, BASE), settings).unwrap()
}

struct EtcdHarness {
    etcd: Rc<Etcd>,
    base: String,
    settings: Settings,
    admin: etcd_client::Client,
    proxies: Proxies,
}

impl EtcdHarness {
    async fn proxy(&self, name: &str) -> Rc<Proxy> {
        self.proxies.of(name, &self.etcd.address(0)).await
    }
}

#[async_trait(?Send)]
impl Harness for EtcdHarness {
    fn too_large(&self) -> Option<(usize, &'static str)> {
        Some((1_600_000, "1572864"))
    }

    fn requests(&self) -> Option<u64> {
        let readable = self.etcd.certificate("ca.pem").is_none();
        readable.then(|| self.proxies.requests())
    }

    fn requests_when_idle(&self) -> u64 {
        27
    }

    async fn open(&self, name: &str) -> Store {
        let proxy = self.proxy(name).await;
        let settings = Settings {
            endpoints: vec![proxy.address.to_string()],
            use_proxies: true,
            ..self.settings.clone()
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
        let lease = session.parse().unwrap();
        self.admin.lease_client().revoke(lease).await.unwrap();
    }

    async fn put_raw(&self, relative: &str, value: &str) {
        let key = format!("{}/{relative}", self.base);
        self.admin.kv_client().put(key, value, None).await.unwrap();
    }

    fn has_ensemble(&self) -> bool {
        true
    }

    /// Uses the same etcd release as this harness's server.
    async fn ensemble(&self) -> anyhow::Result<Box<dyn Ensemble>> {
        let options = Options {
            nodes: 3,
            program: self.etcd.program(),
            ..Options::default()
        };
        Ok(Box::new(ThreeNodes(Etcd::start(options).await?)))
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
            ..identity(name, BASE)
        };
        connect(&identity, &settings(&self.0, None)).unwrap()
    }

    async fn hang(&self, server: usize) -> anyhow::Result<()> {
        self.0.hang(server).await
    }

    async fn mend(&self, server: usize) -> anyhow::Result<()> {
        self.0.mend(server).await
    }
}

type Outcome = anyhow::Result<()>;

async fn nodes(count: usize) -> anyhow::Result<Etcd> {
    Etcd::start(Options {
        nodes: count,
        ..Options::default()
    })
    .await
}

/// A member reads only what has changed, however large the cluster is. The case prints the measured traffic.
async fn sixty_members_read_little() -> Outcome {
    // Use a separate thread, because sixty members would delay the other cases on the shared one.
    let own_thread = tokio::task::spawn_blocking(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        tokio::task::LocalSet::new().block_on(&runtime, sixty_members())
    });
    own_thread.await?
}

async fn sixty_members() -> Outcome {
    const MEMBERS: u64 = 60;
    const TURN: Duration = Duration::from_secs(3);
    let etcd = nodes(1).await?;
    let proxies = Proxies::default();
    let text = |member: u64, position: u64| {
        let address = format!("10.20.30.{member}");
        format!(
            r#"{{"conn_url":"postgres://{address}:5432/postgres","api_url":"http://{address}:8008/patroni","state":"running","role":"replica","version":"4.0.4","xlog_location":{position},"replay_lsn":{position},"receive_lsn":{position},"replication_state":"streaming","timeline":1}}"#
        )
    };
    let mut stores = Vec::new();
    for member in 0..MEMBERS {
        let name = format!("pg{member}");
        let settings = Settings {
            endpoints: vec![
                proxies
                    .of(&name, &etcd.address(0))
                    .await
                    .address
                    .to_string(),
            ],
            use_proxies: true,
            ..settings(&etcd, None)
        };
        let identity = Identity {
            ttl: TURN * 3,
            retry_timeout: TURN * 3,
            ..identity(&name, BASE)
        };
        let store: Store = connect(&identity, &settings)?;
        done(store.put_member(&text(member, 1)).await)?;
        stores.push(store);
    }
    // Write the documents again, because the first members may have expired before the last ones were created.
    let know_all = async || {
        let views = (0..MEMBERS).zip(&stores).map(async |(member, store)| {
            done(store.put_member(&text(member, 1)).await).ok()?;
            let cluster = store.load(Freshness::Recent).await.ok()?;
            (cluster.members.len() == stores.len()).then_some(())
        });
        let views = futures_util::future::join_all(views).await;
        views.into_iter().collect::<Option<()>>()
    };
    eventually("a view of the whole cluster", know_all).await?;
    let lease = acquired(&stores[0]).await?;
    // Ignore errors. On a busy machine a call may time out, and the next turn makes up for it, as it does for real members.
    let turn = async |position: u64| {
        let members = (0..MEMBERS).zip(&stores).map(async |(member, store)| {
            let _ = store.load(Freshness::Recent).await;
            if member == 0 {
                let _ = store.renew(&lease).await;
            }
            let _ = store.put_member(&text(member, position)).await;
        });
        futures_util::future::join_all(members).await;
    };
    // At the default timings six turns are a minute.
    let minute = async |moves: u64| {
        turn(1).await;
        let (before, begin) = (proxies.answered(), Instant::now());
        for number in 1..=6 {
            tokio::time::sleep_until(begin + TURN * number).await;
            turn(1 + moves * u64::from(number)).await;
        }
        (proxies.answered() - before) / 1000
    };
    let (idle, busy) = (minute(0).await, minute(1000).await);
    println!(
        "etcd sends {MEMBERS} members {idle} kB in a minute in which nothing happens, {busy} kB in one of writes"
    );
    ensure!(idle < 500, "{idle} kB");
    Ok(())
}

/// The keys, values and leases match spec/dcs.md §5.3.
async fn what_python_nodes_see() -> Outcome {
    let etcd = nodes(1).await?;
    let store = open("node1", &settings(&etcd, None));
    done(store.put_member(&document(1)).await)?;
    done(store.acquire().await)?;
    done(
        store
            .put(Document::Config, "{\"ttl\":30}", Expect::Absent)
            .await,
    )?;
    done(
        store
            .put(Document::LegacyOptime, "17", Expect::Anything)
            .await,
    )?;
    let mut admin = etcd.admin_of(0).await?;
    let all = admin
        .get("", Some(GetOptions::new().with_all_keys()))
        .await?;
    let seen: Vec<_> = all
        .kvs()
        .iter()
        .map(|kv| {
            (
                kv.key_str().unwrap(),
                kv.value_str().unwrap(),
                kv.lease() != 0,
            )
        })
        .collect();
    let member = document(1);
    let expected = [
        ("/service/demo/config", "{\"ttl\":30}", false),
        ("/service/demo/leader", "node1", true),
        ("/service/demo/members/node1", member.as_str(), true),
        ("/service/demo/optime/leader", "17", false),
    ];
    ensure!(seen == expected, "{seen:?}");
    ensure!(all.kvs()[1].lease() == all.kvs()[2].lease(), "two leases");
    let lease = admin
        .lease_client()
        .time_to_live(all.kvs()[1].lease(), None)
        .await?;
    ensure!(
        lease.granted_ttl() == 4,
        "granted {} s",
        lease.granted_ttl()
    );
    Ok(())
}

/// A simulated Patroni member holds the leader key, which disappears with its lease.
/// A Howdah member sees that at once and can adopt a key assigned to it.
async fn python_holds_and_lets_go() -> Outcome {
    let etcd = nodes(1).await?;
    let mut admin = etcd.admin_of(0).await?;
    let lease = admin.lease_grant(60, None).await?.id();
    let on_lease = etcd_client::PutOptions::new().with_lease(lease);
    admin
        .put(
            "/service/demo/members/python",
            "{\"role\": \"primary\"}",
            Some(on_lease.clone()),
        )
        .await?;
    admin
        .put("/service/demo/leader", "python", Some(on_lease))
        .await?;
    let store = open("node1", &settings(&etcd, None));
    let cluster = store.load(Freshness::Recent).await?;
    let leader = cluster.leader.clone().context("no leader")?;
    ensure!(leader.session == cluster.members[&name("python")].session && leader.session.is_some());
    refused(store.acquire().await)?;
    refused(store.adopt(&leader).await)?;
    let mut changes = store.changes();
    changes.borrow_and_update();
    admin.lease_revoke(lease).await?;
    tokio::time::timeout(Duration::from_secs(2), changes.changed()).await??;
    let cluster = store.load(Freshness::Recent).await?;
    ensure!(cluster.is_unlocked() && cluster.members.is_empty());
    // Assign the key as Patroni would in a switchover: with this member's name, on the lease of its member key.
    done(store.put_member(&document(1)).await)?;
    let ours = store.load(Freshness::Latest).await?.members[&name("node1")]
        .session
        .clone();
    let ours: i64 = ours.context("no session")?.parse()?;
    let on_ours = etcd_client::PutOptions::new().with_lease(ours);
    admin
        .put("/service/demo/leader", "node1", Some(on_ours))
        .await?;
    let leader = store
        .load(Freshness::Latest)
        .await?
        .leader
        .context("no leader")?;
    let lease = done(store.adopt(&leader).await)?;
    done(store.renew(&lease).await)
}

async fn starts_before_the_store() -> Outcome {
    let etcd = Etcd::prepare(Options::default())?;
    let store: Store = open("a", &settings(&etcd, None));
    let error = latest(&store).await.err().context("read from nobody")?;
    ensure!(
        format!("{error:#}").contains(&etcd.address(0)),
        "no address in {error:#}"
    );
    ensure!(
        format!("{error:#}").contains("refused"),
        "no reason in {error:#}"
    );
    let mut changes = store.changes();
    etcd.run(0)?;
    eventually("the first read", async || latest(&store).await.ok()).await?;
    let lease = acquired(&store).await?;
    done(store.renew(&lease).await)?;
    etcd.admin_of(0)
        .await?
        .put("/service/demo/config", "{}", None)
        .await?;
    tokio::time::timeout(Duration::from_secs(10), changes.changed()).await??;
    Ok(())
}

struct LoneServer(Etcd);

impl Restartable for LoneServer {
    const NAMES_ITS_ADDRESS: bool = false;

    async fn started() -> anyhow::Result<Self> {
        nodes(1).await.map(Self)
    }

    fn store(&self, name: &str) -> Store {
        open(name, &settings(&self.0, None))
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
        self.0
            .admin_of(0)
            .await?
            .put("/service/demo/config", "{}", None)
            .await?;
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
    let direct = settings(&server, None);
    let settings = Settings {
        endpoints: proxies
            .iter()
            .map(|proxy| proxy.address.to_string())
            .collect(),
        use_proxies: true,
        ..direct.clone()
    };
    let (store, writer): (Store, Store) = (open("a", &settings), open("b", &direct));
    store.set_timings(Duration::from_secs(30), RETRY * 2);
    each_goes_silent(&store, &writer, &proxies).await
}

async fn server_after_server_fails() -> Outcome {
    let etcd = nodes(3).await?;
    let (a, b): (Store, Store) = (
        open("a", &settings(&etcd, None)),
        open("b", &settings(&etcd, None)),
    );
    // The killed node may be etcd's leader, and electing a new one takes a second or two.
    for store in [&a, &b] {
        store.set_timings(TTL * 5, RETRY * 2);
    }
    let lease = acquired(&a).await?;
    for index in 0..3 {
        etcd.kill(index);
        done(a.renew(&lease).await).with_context(|| format!("node {index} is down"))?;
        let text = format!("{{\"optime\":{}}}", index + 1);
        let wanted = u64::try_from(index)? + 1;
        match a.put(Document::Status, &text, Expect::Anything).await {
            Write::Done(_) => {}
            Write::Unknown(_) => {
                done(a.put(Document::Status, &text, Expect::Anything).await)?;
            }
            Write::Refused(refusal) => anyhow::bail!("{refusal:?}"),
        }
        ensure!(a.load(Freshness::Recent).await?.status.optime.0 == wanted);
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
        ..settings(&etcd, None)
    };
    let (knowing, unknowing) = (open("a", &one), {
        let proxies = Settings {
            use_proxies: true,
            ..one.clone()
        };
        open("b", &proxies)
    });
    for store in [&knowing, &unknowing] {
        store.set_timings(TTL * 5, RETRY * 2);
        store.load(Freshness::Latest).await?;
    }
    eventually("discovery", async || {
        (knowing.known_nodes() == 3).then_some(())
    })
    .await?;
    etcd.kill(0);
    // A write that goes to the dead node has an unknown outcome, so it is repeated.
    eventually("a write through a discovered node", async || {
        done(knowing.put(Document::Config, "{}", Expect::Anything).await).ok()
    })
    .await?;
    knowing.load(Freshness::Latest).await?;
    ensure!(unknowing.load(Freshness::Latest).await.is_err());
    Ok(())
}

/// Discovery must skip learners, because they refuse almost every request.
async fn learners_are_left_out() -> Outcome {
    let mut etcd = nodes(1).await?;
    etcd.add_learner().await?;
    let store = open("a", &settings(&etcd, None));
    ensure!(store.known_nodes() == 2, "both are configured");
    eventually("the list of voters", async || {
        (store.known_nodes() == 1).then_some(())
    })
    .await?;
    done(store.put(Document::Config, "{}", Expect::Absent).await)?;
    Ok(())
}

/// A node that has lost its quorum must not serve stale data, through reads or through the watch.
async fn lost_quorum() -> Outcome {
    let etcd = nodes(3).await?;
    let store: Store = open("a", &settings(&etcd, None));
    let lease = acquired(&store).await?;
    store.load(Freshness::Recent).await?;
    etcd.kill(1);
    etcd.kill(2);
    ensure!(latest(&store).await.is_err());
    ensure!(!matches!(store.renew(&lease).await, Write::Done(())));
    eventually("the end of the recent copy", async || {
        store.load(Freshness::Recent).await.err()
    })
    .await?;
    let put = store.put(Document::Config, "{}", Expect::Anything).await;
    ensure!(matches!(put, Write::Unknown(_)), "{put:?}");
    etcd.run(1)?;
    eventually("recovery", async || latest(&store).await.ok()).await?;
    eventually("a write", async || {
        matches!(
            store.put(Document::Config, "{}", Expect::Anything).await,
            Write::Done(_)
        )
        .then_some(())
    })
    .await
}

async fn forgotten_history() -> Outcome {
    let etcd = nodes(1).await?;
    let proxy = Proxy::start(&etcd.address(0)).await;
    let settings = Settings {
        endpoints: vec![proxy.address.to_string()],
        use_proxies: true,
        ..settings(&etcd, None)
    };
    let store: Store = open("a", &settings);
    store.load(Freshness::Recent).await?;
    let mut changes = store.changes();
    let mut admin = etcd.admin_of(0).await?;
    proxy.cut(Cut::Silent);
    let mut revision = 0;
    for turn in 0..50 {
        let put = admin
            .put(
                "/service/demo/failover",
                format!("{{\"member\":\"m{turn}\"}}"),
                None,
            )
            .await?;
        revision = put.header().context("no header")?.revision();
    }
    admin.delete("/service/demo/failover", None).await?;
    admin
        .put("/service/demo/config", "{\"turn\":50}", None)
        .await?;
    admin.compact(revision + 1, None).await?;
    // Wait until the watch has been silent long enough to count as broken.
    eventually("the end of the recent copy", async || {
        store.load(Freshness::Recent).await.err()
    })
    .await?;
    changes.borrow_and_update();
    proxy.mend().await;
    tokio::time::timeout(Duration::from_secs(20), changes.changed()).await??;
    let cluster = eventually("a recent read", async || {
        store.load(Freshness::Recent).await.ok()
    })
    .await?;
    ensure!(cluster.failover.is_none() && cluster.config.is_some());
    Ok(())
}

/// Runs on etcd 3.5, whose leases do not depend on wall-clock time.
async fn clock_of_the_server_is_no_matter() -> Outcome {
    let etcd = Etcd::start(Options {
        program: Some(newer().await?),
        ..Options::default()
    })
    .await?;
    let [a, b] = ["a", "b"].map(|name| -> Store { open(name, &settings(&etcd, None)) });
    trial(&etcd, &a, &b).all().await
}

/// Up to 3.4, etcd tracks leases by wall-clock time. A clock that is set back keeps a lease that much longer, and the cluster has no leader
/// meanwhile. No lease ends early, though.
async fn clock_of_an_older_server_ends_no_lease_early() -> Outcome {
    let etcd = nodes(1).await?;
    let [a, b] = ["a", "b"].map(|name| -> Store { open(name, &settings(&etcd, None)) });
    let trial = trial(&etcd, &a, &b);
    for ahead in [DAY, -DAY] {
        trial.outlives(ahead).await?;
    }
    trial.ends(DAY).await
}

fn trial<'a>(
    etcd: &'a Etcd,
    leader: &'a Store,
    other: &'a Store,
) -> ClockCheck<'a, impl AsyncFn(i64) -> anyhow::Result<i64>> {
    ClockCheck {
        leader,
        other,
        ttl: TTL,
        set: async |ahead| {
            wall_clock::set(etcd.id(0)?, ahead).await?;
            wall_clock::ahead_at(&etcd.admin_address(0)).await
        },
    }
}

/// A write whose answer is lost is read back through another node, not repeated.
async fn lost_answer_is_read_back() -> Outcome {
    let etcd = nodes(1).await?;
    let through = async || {
        let first = Proxy::start(&etcd.address(0)).await;
        let second = Proxy::start(&etcd.address(0)).await;
        let settings = Settings {
            endpoints: vec![first.address.to_string(), second.address.to_string()],
            use_proxies: true,
            ..settings(&etcd, None)
        };
        // The member's name selects the host that it tries first. For `b`, that is `first`.
        (first, second, open("b", &settings))
    };
    let mut admin = etcd.admin_of(0).await?;

    let (proxy, _other, store) = through().await;
    let first = done(
        store
            .put(Document::Config, "{\"v\":1}", Expect::Absent)
            .await,
    )?;
    proxy.cut(Cut::AnswersLost);
    let second = done(
        store
            .put(Document::Config, "{\"v\":2}", Expect::At(first))
            .await,
    )?;
    let stored = admin.get("/service/demo/config", None).await?;
    let stored = stored.kvs().first().context("no config")?;
    ensure!(stored.version() == 2, "written {} times", stored.version());
    ensure!(stored.mod_revision() == i64::try_from(second.0)?);

    // Any member could have written the empty `initialize` key, so reading it back proves nothing.
    let (proxy, _other, store) = through().await;
    store.load(Freshness::Latest).await?;
    proxy.cut(Cut::AnswersLost);
    let claim = store.put(Document::Initialize, "", Expect::Absent).await;
    ensure!(matches!(claim, Write::Unknown(_)), "{claim:?}");
    ensure!(
        admin
            .get("/service/demo/initialize", None)
            .await?
            .kvs()
            .len()
            == 1
    );

    // A renewal and a release switch to the next node automatically.
    let (proxy, _other, store) = through().await;
    let lease = done(store.acquire().await)?;
    proxy.cut(Cut::AnswersLost);
    done(store.renew(&lease).await)?;
    done(store.release(lease).await)?;
    ensure!(
        admin
            .get("/service/demo/leader", None)
            .await?
            .kvs()
            .is_empty()
    );
    Ok(())
}

async fn service_records_that_do_not_exist() -> Outcome {
    let settings = Settings {
        srv: Some("nowhere.invalid".to_owned()),
        ..Settings::default()
    };
    let load = connect(&identity("a", BASE), &settings)?;
    let bound = RETRY + Duration::from_secs(1);
    let error = tokio::time::timeout(bound, load.load(Freshness::Latest)).await?;
    let error = error.err().context("read from nobody")?;
    ensure!(error.to_string().contains("no service record"), "{error}");
    Ok(())
}
