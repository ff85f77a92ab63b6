//! The Consul backends and the cases specific to Consul. One server is plain; the other uses TLS, client certificates and ACLs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use howdah_config::{Consul as Settings, DcsSection, TlsFiles};
use howdah_member::dcs::{Dcs, Document, Expect, Freshness, Identity, Refusal, Write};
use howdah_stores::Store;
use howdah_stores::consul::{Consul as Handle, connect};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::consul_server::{Consul, MASTER};
use crate::disk::HungDisk;
use crate::harness::{
    Backend, Case, Cut, Ensemble, Harness, RETRY, TTL, acquired, document, done, eventually,
    identity, latest, name, own, refused, rejects_certificate,
};
use crate::proxy::{Proxies, Proxy};
use crate::restarts::{
    Restartable, history_begins_anew, restart_amid_an_election, restarted_server,
};
use crate::server::Certificates;
use crate::wall_clock::{self, ClockCheck};

/// The whole suite on one server.
pub(crate) struct OneServer {
    consul: Rc<Consul>,
    clusters: Cell<u32>,
}

pub(crate) async fn plain() -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(OneServer {
        consul: Rc::new(Consul::start(json!({}), None).await?),
        clusters: Cell::new(0),
    }))
}

pub(crate) async fn secured() -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(OneServer {
        consul: Rc::new(secured_server().await?),
        clusters: Cell::new(0),
    }))
}

/// Starts a server with mutual TLS that denies every request without a token.
async fn secured_server() -> anyhow::Result<Consul> {
    let acl = json!({ "acl": {
        "enabled": true,
        "default_policy": "deny",
        "tokens": { "master": MASTER },
    } });
    Consul::start(acl, Some(Certificates::make()?)).await
}

#[async_trait(?Send)]
impl Backend for OneServer {
    async fn harness(&self, case: &str) -> anyhow::Result<Box<dyn Harness>> {
        self.clusters.set(self.clusters.get() + 1);
        Ok(Box::new(ConsulHarness {
            base: format!("/service/{case}-{}", self.clusters.get()),
            consul: Rc::clone(&self.consul),
            proxies: Proxies::default(),
        }))
    }

    /// The single server flushes every write to disk separately. With TLS, the handshakes of more cases outlast their timeouts on a busy machine.
    fn at_once(&self) -> usize {
        if self.consul.certificate("ca.pem").is_some() {
            3
        } else {
            12
        }
    }

    fn own_cases(&self) -> Vec<Case> {
        if self.consul.certificate("ca.pem").is_some() {
            return own![
                forbidden_write_is_rejected,
                lost_rights_say_nothing_about_the_leader,
                unknown_authority_is_an_error,
                a_lease_is_kept_where_the_token_allows_it,
            ];
        }
        let mut cases = own![
            what_python_nodes_see,
            python_holds_and_lets_go,
            a_lock_delay_is_waited_for,
            too_short_a_session_is_made_longer,
            restarted_server::<LoneServer>,
            restart_amid_an_election::<LoneServer>,
            history_begins_anew::<LoneServer>,
            services_follow_the_member,
            a_service_that_fails_does_not_hold_up_the_member,
            a_reload_changes_token_and_services,
            lost_answer_is_read_back,
            a_lease_outlives_the_agent,
            a_lease_with_health_checks_may_end_early,
        ];
        cases.extend(wall_clock::cases(own![clock_of_the_server_is_no_matter]));
        cases
    }
}

fn settings(consul: &Consul) -> Settings {
    let secured = consul.certificate("ca.pem").is_some();
    Settings {
        url: consul.url(),
        token: secured.then(|| MASTER.into()),
        verify: true,
        tls: TlsFiles {
            cacert: consul.certificate("ca.pem"),
            cert: consul.certificate("client.pem"),
            key: consul.certificate("client.key"),
        },
        dc: None,
        consistency: "default".to_owned(),
        checks: Vec::new(),
        register_service: false,
        service_tags: Vec::new(),
        service_check_interval: String::new(),
        service_check_tls_server_name: None,
    }
}

fn open(name: &str, settings: &Settings) -> Arc<Handle> {
    connect(&identity(name, "/service/demo"), settings, "demo").unwrap()
}

struct ConsulHarness {
    consul: Rc<Consul>,
    base: String,
    proxies: Proxies,
}

impl ConsulHarness {
    async fn proxy(&self, name: &str) -> Rc<Proxy> {
        self.proxies.of(name, &self.consul.address()).await
    }
}

#[async_trait(?Send)]
impl Harness for ConsulHarness {
    fn too_large(&self) -> Option<(usize, &'static str)> {
        Some((530_000, "524288"))
    }

    fn requests(&self) -> Option<u64> {
        let readable = self.consul.certificate("ca.pem").is_none();
        readable.then(|| self.proxies.requests())
    }

    fn requests_when_idle(&self) -> u64 {
        54
    }

    async fn open(&self, name: &str) -> Store {
        let proxy = self.proxy(name).await;
        let whole = settings(&self.consul);
        let scheme = whole.url.split_once("://").unwrap().0.to_owned();
        let settings = Settings {
            url: format!("{scheme}://{}", proxy.address),
            ..whole
        };
        connect(&identity(name, &self.base), &settings, "demo").unwrap()
    }

    async fn cut(&self, name: &str, how: Cut) {
        self.proxy(name).await.cut(how);
    }

    async fn mend(&self, name: &str) {
        self.proxy(name).await.mend().await;
    }

    async fn kill_session(&self, session: &str) {
        let path = format!("/v1/session/destroy/{session}");
        self.consul.ask("PUT", &path, "").await.unwrap();
    }

    async fn put_raw(&self, relative: &str, value: &str) {
        // Delete the key first. A plain write would keep its lock, and a key written by an outside client has none.
        let path = format!("/v1/kv{}/{relative}", self.base);
        self.consul.ask("DELETE", &path, "").await.unwrap();
        self.consul.ask("PUT", &path, value).await.unwrap();
    }

    fn has_ensemble(&self) -> bool {
        true
    }

    async fn ensemble(&self) -> anyhow::Result<Box<dyn Ensemble>> {
        let servers = Consul::several(3).await?;
        Ok(Box::new(ThreeServers {
            hung: RefCell::default(),
            agent: Proxy::start(&servers[0].address()).await,
            servers,
        }))
    }
}

/// Three servers. A proxy stands in for the members' Consul agent and forwards to one of them.
struct ThreeServers {
    /// Declared first so that it is dropped first: waiting for a traced process to exit also waits for its tracer.
    hung: RefCell<Option<HungDisk>>,
    agent: Rc<Proxy>,
    servers: Vec<Consul>,
}

#[async_trait(?Send)]
impl Ensemble for ThreeServers {
    fn servers(&self) -> usize {
        self.servers.len()
    }

    fn ttl(&self) -> Duration {
        TTL * 2
    }

    /// Uses stale reads so that the hung server answers them itself. Otherwise it would forward them to Consul's leader.
    async fn open(&self, name: &str) -> Store {
        let settings = Settings {
            url: format!("http://{}", self.agent.address),
            consistency: "stale".to_owned(),
            ..settings(&self.servers[0])
        };
        let identity = Identity {
            ttl: self.ttl(),
            ..identity(name, "/service/demo")
        };
        connect(&identity, &settings, "demo").unwrap()
    }

    /// Consul's leader sends heartbeats without its disk. While that disk hangs, Consul accepts no writes and elects no other leader.
    async fn tolerates_hang_of(&self, server: usize) -> anyhow::Result<bool> {
        Ok(!self.servers[server].leads().await?)
    }

    fn route_all_to(&self, server: usize) {
        self.agent.redirect(&self.servers[server].address());
    }

    async fn hang(&self, server: usize) -> anyhow::Result<()> {
        let hung = HungDisk::of(self.servers[server].id()?).await?;
        self.hung.replace(Some(hung));
        Ok(())
    }

    async fn mend(&self, server: usize) -> anyhow::Result<()> {
        drop(self.hung.take());
        self.servers[server].ready().await
    }
}

type Outcome = anyhow::Result<()>;

async fn server() -> anyhow::Result<Consul> {
    Consul::start(json!({}), None).await
}

/// The keys and the session match spec/dcs.md §5.4.
async fn what_python_nodes_see() -> Outcome {
    let consul = server().await?;
    let store = open("node1", &settings(&consul));
    done(store.put_member(&document(1)).await)?;
    done(store.acquire().await)?;
    done(
        store
            .put(Document::Config, "{\"ttl\":30}", Expect::Absent)
            .await,
    )?;
    let all = consul
        .json("GET", "/v1/kv/service/demo/?recurse=1", "")
        .await?;
    let seen: Vec<_> = all
        .as_array()
        .context("no list")?
        .iter()
        .map(|entry| (entry["Key"].as_str(), entry["Session"].is_string()))
        .collect();
    let expected = [
        (Some("service/demo/config"), false),
        (Some("service/demo/leader"), true),
        (Some("service/demo/members/node1"), true),
    ];
    ensure!(seen == expected, "{all}");
    ensure!(all[1]["Session"] == all[2]["Session"], "two sessions");
    let sessions = consul.json("GET", "/v1/session/list", "").await?;
    let session = &sessions[0];
    ensure!(session["Name"] == "demo-node1", "{sessions}");
    ensure!(session["Behavior"] == "delete", "{sessions}");
    ensure!(session["TTL"] == "2000ms", "{sessions}");
    ensure!(session["LockDelay"] == 1_000_000, "{sessions}");
    ensure!(session["NodeChecks"] == json!([]), "{sessions}");
    Ok(())
}

/// A simulated Patroni member holds the leader key. When its session ends, a Howdah member takes over at once.
async fn python_holds_and_lets_go() -> Outcome {
    let consul = server().await?;
    let body = r#"{"Name":"demo-python","TTL":"60s","Behavior":"delete","LockDelay":"0.001s","Checks":[]}"#;
    let session = consul.json("PUT", "/v1/session/create", body).await?;
    let session = session["ID"].as_str().context("no session")?;
    for (key, value) in [
        ("members/python", "{\"role\": \"primary\"}"),
        ("leader", "python"),
    ] {
        let path = format!("/v1/kv/service/demo/{key}?acquire={session}");
        ensure!(consul.json("PUT", &path, value).await? == json!(true));
    }
    let store = open("node1", &settings(&consul));
    let cluster = store.load(Freshness::Latest).await?;
    let leader = cluster.leader.clone().context("no leader")?;
    ensure!(leader.session.as_deref() == Some(session));
    refused(store.acquire().await)?;
    refused(store.adopt(&leader).await)?;
    eventually("the watch", async || {
        store.load(Freshness::Recent).await.ok()
    })
    .await?;
    let mut changes = store.changes();
    changes.borrow_and_update();
    consul
        .ask("PUT", &format!("/v1/session/destroy/{session}"), "")
        .await?;
    tokio::time::timeout(Duration::from_secs(2), changes.changed()).await??;
    let lease = done(store.acquire().await)?;
    // In the other direction, Patroni cannot acquire the key while Howdah holds it.
    let body = consul.json("PUT", "/v1/session/create", body).await?;
    let other = body["ID"].as_str().context("no session")?;
    let path = format!("/v1/kv/service/demo/leader?acquire={other}");
    ensure!(consul.json("PUT", &path, "python").await? == json!(false));
    done(store.release(lease).await)?;
    ensure!(consul.json("PUT", &path, "python").await? == json!(true));
    Ok(())
}

/// Consul blocks a key for a while after its session ends. That lock delay must not be mistaken for another leader.
async fn a_lock_delay_is_waited_for() -> Outcome {
    let consul = server().await?;
    let store = open("node1", &settings(&consul));
    let body = r#"{"TTL":"60s","Behavior":"delete","LockDelay":"0.3s","Checks":[]}"#;
    for key in ["leader", "members/node1"] {
        let session = consul.json("PUT", "/v1/session/create", body).await?;
        let session = session["ID"].as_str().context("no session")?;
        let path = format!("/v1/kv/service/demo/{key}?acquire={session}");
        ensure!(consul.json("PUT", &path, "python").await? == json!(true));
        consul
            .ask("PUT", &format!("/v1/session/destroy/{session}"), "")
            .await?;
        if key == "leader" {
            done(store.acquire().await)?;
        } else {
            done(store.put_member(&document(1)).await)?;
        }
    }
    Ok(())
}

async fn too_short_a_session_is_made_longer() -> Outcome {
    let consul = Consul::start(json!({ "session_ttl_min": "10s" }), None).await?;
    let store = open("a", &settings(&consul));
    let lease = done(store.acquire().await)?;
    done(store.renew(&lease).await)?;
    let sessions = consul.json("GET", "/v1/session/list", "").await?;
    ensure!(
        sessions.as_array().is_some_and(|list| list.len() == 1),
        "{sessions}"
    );
    ensure!(sessions[0]["TTL"] == "10000ms", "{sessions}");
    Ok(())
}

/// The lease survives when the client agent on the leader's host gets SIGTERM, leaves the cluster and removes its node from the catalog.
async fn a_lease_outlives_the_agent() -> Outcome {
    let server = server().await?;
    let agent = server.client_agent().await?;
    let leader: Store = open("a", &settings(&agent));
    let other: Store = open("b", &settings(&server));
    done(leader.put_member(&document(1)).await)?;
    let lease = acquired(&leader).await?;
    let sent = Instant::now();
    done(leader.renew(&lease).await)?;
    ensure!(leader.guarantees_full_ttl());
    agent.terminate()?;
    eventually("the end of the agent's node", async || {
        server.node("client").await.ok()?.is_none().then_some(())
    })
    .await?;
    ensure!(sent.elapsed() < TTL, "the agent took too long to leave");
    eventually("the free key", async || {
        matches!(other.acquire().await, Write::Done(_)).then_some(())
    })
    .await?;
    ensure!(
        sent.elapsed() >= TTL,
        "taken {:?} after the renewal was sent",
        sent.elapsed()
    );
    // Deregistering the sessions' node from the catalog ends the session, but has no lasting effect.
    let path = "/v1/catalog/deregister";
    let node = r#"{"Node":"howdah-sessions"}"#;
    server.json("PUT", path, node).await?;
    acquired(&other).await?;
    ensure!(other.guarantees_full_ttl());
    Ok(())
}

/// Configuring health checks means that the session should end when they fail, so the full `ttl` is not guaranteed.
async fn a_lease_with_health_checks_may_end_early() -> Outcome {
    let consul = server().await?;
    let settings = Settings {
        checks: vec!["serfHealth".to_owned()],
        ..settings(&consul)
    };
    let store: Store = open("a", &settings);
    let lease = acquired(&store).await?;
    done(store.renew(&lease).await)?;
    ensure!(!store.guarantees_full_ttl());
    let sessions = consul.json("GET", "/v1/session/list", "").await?;
    ensure!(
        sessions[0]["NodeChecks"] == json!(["serfHealth"]) && sessions[0]["Node"] == "test",
        "{sessions}"
    );
    Ok(())
}

struct LoneServer(Consul);

impl Restartable for LoneServer {
    async fn started() -> anyhow::Result<Self> {
        server().await.map(Self)
    }

    fn store(&self, name: &str) -> Store {
        open(name, &settings(&self.0))
    }

    fn client_address(&self) -> String {
        self.0.address()
    }

    fn kill_it(&self) {
        self.0.kill();
    }

    fn wipe_it(&self) -> Outcome {
        self.0.wipe()?;
        Ok(())
    }

    async fn revive(&self) -> Outcome {
        self.0.run()?;
        self.0.ready().await
    }

    async fn put_config(&self) -> Outcome {
        self.0
            .ask("PUT", "/v1/kv/service/demo/config", "{}")
            .await?;
        Ok(())
    }
}

async fn services_follow_the_member() -> Outcome {
    let consul = server().await?;
    let settings = Settings {
        register_service: true,
        service_tags: vec!["blue".to_owned()],
        service_check_interval: "5s".to_owned(),
        ..settings(&consul)
    };
    let store = connect(&identity("pg1", "/service/demo"), &settings, "My_demo")?;
    let document = |state: &str, role: &str| {
        json!({
            "conn_url": "postgres://10.0.0.1:5433/postgres",
            "api_url": "http://10.0.0.1:8008/patroni",
            "state": state,
            "role": role,
        })
        .to_string()
    };
    let service = async || -> anyhow::Result<Value> {
        let services = consul.json("GET", "/v1/agent/services", "").await?;
        Ok(services["My_demo/pg1"].clone())
    };
    done(store.put_member(&document("running", "replica")).await)?;
    let seen = service().await?;
    ensure!(
        seen["Service"] == "my-demo" && seen["Port"] == 5433,
        "{seen}"
    );
    ensure!(seen["Tags"] == json!(["blue", "replica"]), "{seen}");
    let leads = json!(["blue", "master", "primary"]);
    let told_to_lead = async || {
        let put = store.put_member(&document("running", "primary")).await;
        (matches!(put, Write::Done(())) && service().await.ok()?["Tags"] == leads).then_some(())
    };
    eventually("the tags of a primary", told_to_lead).await?;
    // Restore the old tags, as a Consul agent does if they change while it is syncing with its servers.
    let mut as_before =
        json!({ "ID": "My_demo/pg1", "Name": "my-demo", "Port": 5433, "EnableTagOverride": true });
    as_before["Tags"] = json!(["blue", "replica"]);
    let path = "/v1/agent/service/register?replace-existing-checks=false";
    consul.ask("PUT", path, &as_before.to_string()).await?;
    let seen = service().await?;
    ensure!(seen["Tags"] == as_before["Tags"], "{seen}");
    eventually("the tags of a primary again", told_to_lead).await?;
    let checks = consul.json("GET", "/v1/agent/checks", "").await?;
    ensure!(
        checks.as_object().is_some_and(|checks| checks.len() == 1),
        "{checks}"
    );
    // Consul deregisters a service whose check keeps failing. The recovered member must register it again, although its document is unchanged.
    consul
        .ask("PUT", "/v1/agent/service/deregister/My_demo%2Fpg1", "")
        .await?;
    ensure!(service().await?.is_null(), "still registered");
    eventually("the service", async || {
        let put = store.put_member(&document("running", "primary")).await;
        let there = matches!(put, Write::Done(())) && !service().await.ok()?.is_null();
        there.then_some(())
    })
    .await?;
    done(store.put_member(&document("stopped", "replica")).await)?;
    ensure!(service().await?.is_null(), "still registered");
    Ok(())
}

/// The Consul agent serves key requests but fails every service request.
async fn a_service_that_fails_does_not_hold_up_the_member() -> Outcome {
    let consul = Rc::new(server().await?);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let behind = Rc::clone(&consul);
    tokio::task::spawn_local(async move {
        while let Ok((client, _)) = listener.accept().await {
            let behind = Rc::clone(&behind);
            tokio::task::spawn_local(async move { without_services(client, &behind).await });
        }
    });
    let settings = Settings {
        url,
        register_service: true,
        ..settings(&consul)
    };
    let store: Store = open("pg1", &settings);
    let member = json!({
        "conn_url": "postgres://10.0.0.1:5432/postgres",
        "api_url": "http://10.0.0.1:8008/patroni",
        "state": "running",
        "role": "replica",
    });
    done(store.put_member(&member.to_string()).await)?;
    ensure!(latest(&store).await?.members.contains_key(&name("pg1")));
    Ok(())
}

/// Forwards one request to Consul, or answers 500 if it concerns a service.
async fn without_services(mut client: TcpStream, consul: &Consul) -> Outcome {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(char::from(client.read_u8().await?));
    }
    let mut words = head.split(' ');
    let (method, path) = words.next().zip(words.next()).context("no request")?;
    let lower = head.to_ascii_lowercase();
    let length = lower.split_once("content-length: ").map_or("0", |it| it.1);
    let mut body = vec![0; length.lines().next().unwrap_or("0").parse()?];
    client.read_exact(&mut body).await?;
    let answer = if path.starts_with("/v1/agent/service/") {
        "HTTP/1.1 500 Internal Server Error\r\nConnection: close\r\n\r\nno".to_owned()
    } else {
        let body = String::from_utf8(body)?;
        consul.ask(method, path, &body).await?
    };
    Ok(client.write_all(answer.as_bytes()).await?)
}

/// A reload applies the token and the service settings without a restart (spec/dcs.md §4.6).
async fn a_reload_changes_token_and_services() -> Outcome {
    let consul = secured_server().await?;
    let wrong = Settings {
        token: Some("aaaaaaaa-0000-0000-0000-000000000002".into()),
        ..settings(&consul)
    };
    let store: Store = open("pg1", &wrong);
    let member = json!({
        "conn_url": "postgres://10.0.0.1:5432/postgres",
        "api_url": "http://10.0.0.1:8008/patroni",
        "state": "running",
        "role": "replica",
    })
    .to_string();
    let refused = store.put_member(&member).await;
    ensure!(
        matches!(refused, Write::Refused(Refusal::Rejected(_))),
        "{refused:?}"
    );
    let reload = async |register_service: bool| -> anyhow::Result<Value> {
        store.reconfigure(&DcsSection::Consul(howdah_config::Consul {
            url: consul.url(),
            token: Some(howdah_core::secret::Secret::new(MASTER)),
            verify: true,
            tls: howdah_config::TlsFiles::default(),
            dc: None,
            consistency: "stale".to_owned(),
            checks: Vec::new(),
            register_service,
            service_tags: vec!["green".to_owned()],
            service_check_interval: "5s".to_owned(),
            service_check_tls_server_name: None,
        }));
        done(store.put_member(&member).await)?;
        let services = consul.json("GET", "/v1/agent/services", "").await?;
        Ok(services["demo/pg1"].clone())
    };
    let service = reload(true).await?;
    ensure!(service["Tags"] == json!(["green", "replica"]), "{service}");
    ensure!(reload(false).await?.is_null(), "still registered");
    Ok(())
}

async fn clock_of_the_server_is_no_matter() -> Outcome {
    let consul = server().await?;
    let [a, b] = ["a", "b"].map(|name| -> Store { open(name, &settings(&consul)) });
    let trial = ClockCheck {
        leader: &a,
        other: &b,
        ttl: TTL,
        set: async |ahead| {
            wall_clock::set(consul.id()?, ahead).await?;
            wall_clock::ahead_at(&consul.address()).await
        },
    };
    trial.all().await
}

/// A write whose answer is lost has an unknown outcome and is not repeated. A later read shows that it was applied.
async fn lost_answer_is_read_back() -> Outcome {
    let consul = server().await?;
    let proxy = Proxy::start(&consul.address()).await;
    let settings = Settings {
        url: format!("http://{}", proxy.address),
        ..settings(&consul)
    };
    let store = open("a", &settings);
    let first = done(
        store
            .put(Document::Config, "{\"v\":1}", Expect::Absent)
            .await,
    )?;
    proxy.cut(Cut::AnswersLost);
    let second = store
        .put(Document::Config, "{\"v\":2}", Expect::At(first))
        .await;
    ensure!(matches!(second, Write::Unknown(_)), "{second:?}");
    proxy.mend().await;
    let config = eventually("a read", async || {
        store.load(Freshness::Latest).await.ok()?.config
    })
    .await?;
    ensure!(config.data["v"] == 2 && config.revision != first);
    refused(
        store
            .put(Document::Config, "{\"v\":3}", Expect::At(first))
            .await,
    )
}

async fn forbidden_write_is_rejected() -> Outcome {
    let consul = secured_server().await?;
    let settings = Settings {
        token: None,
        ..settings(&consul)
    };
    let store = open("a", &settings);
    let put = store.put(Document::Config, "{}", Expect::Anything).await;
    let Write::Refused(Refusal::Rejected(reason)) = &put else {
        anyhow::bail!("{put:?}");
    };
    ensure!(reason.contains("Permission denied"), "{reason}");
    // Consul omits unreadable keys from a list. That must not be mistaken for an empty cluster.
    let seen = store.load(Freshness::Latest).await;
    ensure!(seen.is_err(), "{seen:?}");
    let acquired = store.acquire().await;
    ensure!(
        matches!(acquired, Write::Refused(Refusal::Rejected(_))),
        "{acquired:?}"
    );
    Ok(())
}

/// The leader's token loses its policy. Reads must then fail, and must not show an empty cluster.
async fn lost_rights_say_nothing_about_the_leader() -> Outcome {
    let consul = secured_server().await?;
    let rules =
        r#"key_prefix "service/" { policy = "write" } session_prefix "" { policy = "write" }"#;
    let policy = json!({ "Name": "members", "Rules": rules }).to_string();
    consul.json("PUT", "/v1/acl/policy", &policy).await?;
    let rights = json!({ "Policies": [{ "Name": "members" }] }).to_string();
    let token = consul.json("PUT", "/v1/acl/token", &rights).await?;
    let text = |field: &str| token[field].as_str().map(str::to_owned);
    let settings = Settings {
        token: text("SecretID").map(Into::into),
        ..settings(&consul)
    };
    let store: Store = open("a", &settings);
    // With this `ttl`, the session outlasts the steps below, but the watch's cached snapshot does not.
    store.set_timings(Duration::from_secs(24), RETRY);
    done(store.put_member(&document(1)).await)?;
    let lease = acquired(&store).await?;
    eventually("the watch", async || {
        store.load(Freshness::Recent).await.ok()
    })
    .await?;
    let path = format!("/v1/acl/token/{}", text("AccessorID").context("no token")?);
    consul.json("PUT", &path, r#"{"Policies":[]}"#).await?;
    eventually("the end of its rights", async || {
        let refused = store.renew(&lease).await;
        matches!(refused, Write::Refused(Refusal::Rejected(_))).then_some(())
    })
    .await?;
    // Neither a fresh read nor the watch's cached snapshot may show the leader as gone. In the end, cached reads must fail too.
    let mut silent = false;
    for _ in 0..300 {
        for freshness in [Freshness::Latest, Freshness::Recent] {
            match store.load(freshness).await {
                Ok(cluster) => ensure!(cluster.is_led_by(&name("a")), "{cluster:?}"),
                Err(_) => silent |= freshness == Freshness::Recent,
            }
        }
        if silent {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    ensure!(silent, "the watch goes on without rights");
    // Once the token has its policy back, the lease can be renewed as before.
    consul.json("PUT", &path, &rights).await?;
    eventually("a renewal", async || {
        matches!(store.renew(&lease).await, Write::Done(())).then_some(())
    })
    .await?;
    ensure!(latest(&store).await?.is_led_by(&name("a")));
    Ok(())
}

/// A token made for Patroni may write only keys and sessions. The full `ttl` is guaranteed only if it may also write the sessions' node.
async fn a_lease_is_kept_where_the_token_allows_it() -> Outcome {
    let consul = secured_server().await?;
    for (name, more) in [
        ("patroni", ""),
        ("howdah", r#"node "howdah-sessions" { policy = "write" }"#),
    ] {
        let rules = format!(
            r#"key_prefix "service/" {{ policy = "write" }} session_prefix "" {{ policy = "write" }} {more}"#
        );
        let policy = json!({ "Name": name, "Rules": rules }).to_string();
        consul.json("PUT", "/v1/acl/policy", &policy).await?;
        let rights = json!({ "Policies": [{ "Name": name }] }).to_string();
        let token = consul.json("PUT", "/v1/acl/token", &rights).await?;
        let settings = Settings {
            token: token["SecretID"].as_str().map(Into::into),
            ..settings(&consul)
        };
        let store: Store = open(name, &settings);
        let lease = acquired(&store).await?;
        done(store.renew(&lease).await)?;
        ensure!(store.guarantees_full_ttl() == (name == "howdah"), "{name}");
        done(store.release(lease).await)?;
    }
    Ok(())
}

async fn unknown_authority_is_an_error() -> Outcome {
    let consul = secured_server().await?;
    let others = Certificates::make()?;
    let stranger = Settings {
        tls: TlsFiles {
            cacert: Some(others.path("ca.pem")),
            ..settings(&consul).tls
        },
        ..settings(&consul)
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
