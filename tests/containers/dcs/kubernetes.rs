//! The Kubernetes backends (ConfigMaps and Endpoints) and the cases specific to Kubernetes, against a real API server.

mod rights;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use howdah_config::Kubernetes as Section;
use howdah_core::types::MemberName;
use howdah_member::dcs::{Document, Expect, Freshness, Identity, Refusal, Write};
use howdah_stores::Store;
use howdah_stores::kubernetes::Kubernetes as Handle;
use howdah_stores::kubernetes::access::Access;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::Instant;

use crate::harness::{
    Backend, Case, Cut, Harness, acquired, document, done, eventually, latest, name, one_leads,
    own, refused, unknown,
};
use crate::kubernetes_front::{Front, Injected};
use crate::kubernetes_server::{ADMIN, Kind, Kubernetes, Options};
use crate::proxy::{Proxies, Proxy};
use crate::suite::idle_for_a_minute;
use crate::wall_clock::{self, ClockCheck};
use rights::{
    a_kubeconfig_with_a_client_certificate, a_leader_outlives_its_token,
    a_missing_namespace_is_named, forbidden_write_is_rejected, missing_rights_are_asked_for_rarely,
    unknown_authority_is_an_error,
};

type Outcome = anyhow::Result<()>;

const TTL: Duration = Duration::from_secs(4);
const RETRY: Duration = Duration::from_secs(3);

/// Runs the whole suite on one server, with a separate namespace for each case.
struct OneServer {
    kubernetes: Rc<Kubernetes>,
    kind: Kind,
    cases: Cell<u32>,
}

async fn backend(kind: Kind) -> anyhow::Result<Rc<dyn Backend>> {
    Ok(Rc::new(OneServer {
        kubernetes: Kubernetes::shared().await?,
        kind,
        cases: Cell::new(0),
    }))
}

pub(crate) async fn configmaps() -> anyhow::Result<Rc<dyn Backend>> {
    backend(Kind::ConfigMaps).await
}

pub(crate) async fn endpoints() -> anyhow::Result<Rc<dyn Backend>> {
    backend(Kind::Endpoints).await
}

#[async_trait(?Send)]
impl Backend for OneServer {
    async fn harness(&self, _case: &str) -> anyhow::Result<Box<dyn Harness>> {
        self.cases.set(self.cases.get() + 1);
        let namespace = format!("suite-{}-{}", self.kind.plural(), self.cases.get());
        let here = InNamespace::new(&self.kubernetes, self.kind, &namespace).await?;
        Ok(Box::new(here))
    }

    /// The single server writes each object to etcd separately.
    fn at_once(&self) -> usize {
        5
    }

    fn own_cases(&self) -> Vec<Case> {
        match self.kind {
            Kind::ConfigMaps => {
                let mut cases = own![
                    what_python_nodes_see,
                    python_holds_and_lets_go,
                    clocks_of_others_do_not_matter,
                    versions_of_the_decision_count,
                    forbidden_write_is_rejected,
                    unknown_authority_is_an_error,
                    a_missing_namespace_is_named,
                    missing_rights_are_asked_for_rarely,
                    a_kubeconfig_with_a_client_certificate,
                    a_leader_outlives_its_token,
                    retriable_statuses_are_tried_again,
                    busy_server_ends_no_lease,
                    idle_cluster_watches_and_renews,
                    lost_pod_loses_the_label_of_the_leader,
                    another_pod_of_that_name_is_left_alone,
                    servers_are_discovered,
                    forgotten_history,
                    history_begins_anew,
                    restart_amid_an_election,
                ];
                cases.extend(wall_clock::cases(own![clock_of_the_server_is_no_matter]));
                cases
            }
            Kind::Endpoints => own![
                services_follow_the_leader,
                endpoints_outlive_a_restart_of_the_controllers,
                server_after_server_fails,
                black_holed_server,
            ],
        }
    }
}

fn labels() -> BTreeMap<String, String> {
    BTreeMap::from([("application".to_owned(), "howdah".to_owned())])
}

/// The labels that every object of the cluster carries.
fn all_labels(group: Option<&str>) -> Value {
    let mut all = json!({ "application": "howdah", "cluster-name": "demo" });
    if let Some(group) = group {
        all["citus-group"] = group.into();
    }
    all
}

fn settings(access: Access, kind: Kind, namespace: &str) -> Settings {
    let section = Section {
        namespace: namespace.to_owned(),
        context: String::new(),
        cacert: None,
        use_endpoints: kind == Kind::Endpoints,
        labels: labels(),
        scope_label: "cluster-name".to_owned(),
        role_label: "role".to_owned(),
        leader_label_value: "primary".to_owned(),
        follower_label_value: "replica".to_owned(),
        standby_leader_label_value: "primary".to_owned(),
        tmp_role_label: None,
        bootstrap_labels: BTreeMap::new(),
        pod_ip: None,
        ports: serde_json::from_value(json!([{ "name": "postgresql", "port": 5432 }])).unwrap(),
        bypass_api_service: false,
        retriable_http_codes: Vec::new(),
    };
    Settings { access, section }
}

struct Settings {
    access: Access,
    section: Section,
}

fn connect(identity: &Identity, settings: &Settings) -> anyhow::Result<Arc<Handle>> {
    howdah_stores::kubernetes::connect(identity, &settings.section, "demo", settings.access.clone())
}

fn access(kubernetes: &Kubernetes, server: &str, token: &str) -> anyhow::Result<Access> {
    let authority = kubernetes.certificate("ca.pem");
    let access = Access::with_token_file(server, &authority, &authority)?;
    Ok(access.with_token(token))
}

fn identity(name: &str) -> Identity {
    Identity {
        name: MemberName::new(name).ok(),
        base: "/service/demo".to_owned(),
        group: None,
        ttl: TTL,
        retry_timeout: RETRY,
    }
}

/// A namespace whose members have exactly the permissions that our manifests grant.
struct InNamespace {
    kubernetes: Rc<Kubernetes>,
    kind: Kind,
    namespace: String,
    token: String,
    proxies: Proxies,
    pods: RefCell<BTreeSet<String>>,
}

impl InNamespace {
    async fn new(kubernetes: &Rc<Kubernetes>, kind: Kind, namespace: &str) -> anyhow::Result<Self> {
        Ok(InNamespace {
            kubernetes: Rc::clone(kubernetes),
            kind,
            namespace: namespace.to_owned(),
            token: kubernetes.member(namespace, kind).await?,
            proxies: Proxies::default(),
            pods: RefCell::default(),
        })
    }

    async fn proxy(&self, name: &str) -> Rc<Proxy> {
        self.proxies.of(name, &self.kubernetes.address(0)).await
    }

    /// Creates this member's pod unless it exists.
    async fn pod(&self, name: &str, group: Option<&str>) -> Outcome {
        if !self.pods.borrow_mut().insert(name.to_owned()) {
            return Ok(());
        }
        let labels = all_labels(group);
        let address = Some("10.1.2.3");
        self.kubernetes
            .pod(&self.namespace, name, &labels, address)
            .await
    }

    fn path(&self, plural: &str, name: &str) -> String {
        format!("/api/v1/namespaces/{}/{plural}/{name}", self.namespace)
    }

    /// Reads one of the ConfigMaps or Endpoints that hold the cluster's state.
    async fn object(&self, name: &str) -> anyhow::Result<Value> {
        let path = self.path(self.kind.plural(), name);
        self.kubernetes.ask(ADMIN, "GET", &path, None).await?.good()
    }

    /// Writes annotations as an outside client, and creates the object if it is missing.
    async fn annotate(&self, name: &str, annotations: Value, group: Option<&str>) -> Outcome {
        let body = json!({ "metadata": {
            "name": name, "labels": all_labels(group), "annotations": annotations,
        } });
        let path = self.path(self.kind.plural(), name);
        let answer = self
            .kubernetes
            .ask(ADMIN, "PATCH", &path, Some(body.clone()))
            .await?;
        if answer.status == 404 {
            let path = path.rsplit_once('/').context("no path")?.0;
            self.kubernetes
                .ask(ADMIN, "POST", path, Some(body))
                .await?
                .good()?;
        } else {
            answer.good()?;
        }
        Ok(())
    }

    fn leader_name(&self, prefix: &str) -> String {
        match self.kind {
            Kind::ConfigMaps => format!("{prefix}-leader"),
            Kind::Endpoints => prefix.to_owned(),
        }
    }

    async fn handle(&self, name: &str) -> anyhow::Result<Arc<Handle>> {
        if !name.is_empty() {
            self.pod(name, None).await?;
        }
        let server = format!("https://{}", self.proxy(name).await.address);
        let access = access(&self.kubernetes, &server, &self.token)?;
        connect(
            &identity(name),
            &settings(access, self.kind, &self.namespace),
        )
    }
}

#[async_trait(?Send)]
impl Harness for InNamespace {
    fn ttl(&self) -> Duration {
        TTL
    }

    fn retry_timeout(&self) -> Duration {
        RETRY
    }

    fn too_large(&self) -> Option<(usize, &'static str)> {
        Some((262_144, "262144"))
    }

    fn has_sessions(&self) -> bool {
        false
    }

    fn members_expire(&self) -> bool {
        false
    }

    async fn open(&self, name: &str) -> Store {
        self.handle(name).await.unwrap()
    }

    async fn cut(&self, name: &str, how: Cut) {
        self.proxy(name).await.cut(how);
    }

    async fn mend(&self, name: &str) {
        self.proxy(name).await.mend().await;
    }

    async fn kill_session(&self, _session: &str) {}

    async fn put_raw(&self, relative: &str, value: &str) {
        let (group, key) = match relative.split_once('/') {
            Some((group, key)) if group.bytes().all(|byte| byte.is_ascii_digit()) => {
                (Some(group), key)
            }
            _ => (None, relative),
        };
        let prefix = group.map_or_else(|| "demo".to_owned(), |group| format!("demo-{group}"));
        let (object, annotations) = match key {
            "leader" => (self.leader_name(&prefix), json!({ "leader": value })),
            "status" => (self.leader_name(&prefix), json!({ "optime": value })),
            "failsafe" => (self.leader_name(&prefix), json!({ "failsafe": value })),
            "config" | "initialize" | "history" => {
                (format!("{prefix}-config"), json!({ key: value }))
            }
            "sync" | "failover" => (format!("{prefix}-{key}"), json!({ "leader": value })),
            _ => {
                let name = key.strip_prefix("members/").unwrap_or_default();
                // Other keys have no equivalent in Kubernetes.
                if !name.is_empty() && !name.contains('/') {
                    self.pod(name, group).await.unwrap();
                    let body = json!({ "metadata": { "annotations": { "status": value } } });
                    let path = self.path("pods", name);
                    let answer = self.kubernetes.ask(ADMIN, "PATCH", &path, Some(body)).await;
                    answer.unwrap().good().unwrap();
                }
                return;
            }
        };
        self.annotate(&object, annotations, group).await.unwrap();
    }
}

/// Creates a separate namespace on the shared server.
async fn alone(namespace: &str, kind: Kind) -> anyhow::Result<InNamespace> {
    InNamespace::new(&Kubernetes::shared().await?, kind, namespace).await
}

/// The objects, annotations and labels match what Patroni writes.
async fn what_python_nodes_see() -> Outcome {
    let here = alone("seen", Kind::ConfigMaps).await?;
    let store = here.open("a").await;
    let status = r#"{"optime":67108960,"slots":{"b":67108960},"retain_slots":["b"]}"#;
    let lease = acquired(&store).await?;
    done(store.put(Document::Status, status, Expect::Anything).await)?;
    done(
        store
            .put(Document::Config, r#"{"ttl":30}"#, Expect::Absent)
            .await,
    )?;
    done(
        store
            .put(Document::Initialize, "7000", Expect::Anything)
            .await,
    )?;
    let sync = r#"{"leader":"a","quorum":1,"sync_standby":"b"}"#;
    done(store.put(Document::Sync, sync, Expect::Absent).await)?;
    done(
        store
            .put_member(r#"{"state":"running","role":"primary"}"#)
            .await,
    )?;
    let leader = here.object("demo-leader").await?;
    let said = &leader["metadata"]["annotations"];
    for (annotation, value) in [
        ("leader", "a"),
        ("ttl", "4"),
        ("transitions", "0"),
        ("optime", "67108960"),
        ("slots", r#"{"b":67108960}"#),
        ("retain_slots", r#"["b"]"#),
    ] {
        ensure!(said[annotation] == value, "{annotation}: {said}");
    }
    let acquired_at = said["acquireTime"].as_str().context("no acquireTime")?;
    ensure!(
        acquired_at.len() == 32 && acquired_at.ends_with("+00:00"),
        "{acquired_at}"
    );
    let labels = &leader["metadata"]["labels"];
    ensure!(labels["cluster-name"] == "demo" && labels["application"] == "howdah");
    let config = here.object("demo-config").await?;
    let said = &config["metadata"]["annotations"];
    ensure!(said["config"] == r#"{"ttl":30}"# && said["initialize"] == "7000");
    let sync = here.object("demo-sync").await?;
    ensure!(sync["metadata"]["annotations"]["quorum"] == "1");
    let pod = here
        .kubernetes
        .ask(ADMIN, "GET", &here.path("pods", "a"), None)
        .await?
        .good()?;
    ensure!(pod["metadata"]["labels"]["role"] == "primary", "{pod}");
    done(store.renew(&lease).await)?;
    let renewed = here.object("demo-leader").await?;
    let renewed = &renewed["metadata"]["annotations"];
    ensure!(renewed["acquireTime"] == acquired_at && renewed["optime"] == "67108960");
    done(store.release(lease).await)?;
    done(
        store
            .put_member(r#"{"state":"running","role":"replica"}"#)
            .await,
    )?;
    let released = here.object("demo-leader").await?;
    ensure!(released["metadata"]["annotations"]["leader"].is_null());
    let pod = here
        .kubernetes
        .ask(ADMIN, "GET", &here.path("pods", "a"), None)
        .await?
        .good()?;
    ensure!(pod["metadata"]["labels"]["role"] == "replica", "{pod}");
    acquired(&store).await?;
    let again = here.object("demo-leader").await?;
    ensure!(again["metadata"]["annotations"]["transitions"] == "1");
    Ok(())
}

/// A simulated Patroni member holds, renews and releases the leader key. A Howdah member sees each step and then takes over.
async fn python_holds_and_lets_go() -> Outcome {
    let here = alone("patroni", Kind::ConfigMaps).await?;
    let store = here.open("a").await;
    for turn in 0..6 {
        here.annotate(
            "demo-leader",
            json!({
                "leader": "python", "ttl": "4", "transitions": "2",
                "acquireTime": "2026-01-01T00:00:00.000000+00:00",
                "renewTime": format!("2026-01-01T00:00:{turn:02}.000000+00:00"),
                "optime": turn.to_string(),
            }),
            None,
        )
        .await?;
        let seen = latest(&store).await?;
        ensure!(seen.is_led_by(&name("python")), "turn {turn}: {seen:?}");
        refused(store.acquire().await)?;
        here.elapse(TTL / 4).await;
    }
    here.annotate("demo-leader", json!({ "leader": null }), None)
        .await?;
    ensure!(latest(&store).await?.is_unlocked());
    acquired(&store).await?;
    let said = here.object("demo-leader").await?;
    ensure!(said["metadata"]["annotations"]["transitions"] == "3");
    Ok(())
}

/// The timestamps in the leader record are ignored. A lease counts from when this member saw the record change.
async fn clocks_of_others_do_not_matter() -> Outcome {
    let here = alone("clocks", Kind::ConfigMaps).await?;
    for (who, year) in [("a", 1999), ("b", 2099)] {
        let store = here.open(who).await;
        let at = format!("{year}-01-01T00:00:00.000000+00:00");
        let record = json!({
            "leader": "python", "ttl": "4", "transitions": "0", "acquireTime": at, "renewTime": at,
        });
        let written = Instant::now();
        here.annotate("demo-leader", record, None).await?;
        ensure!(latest(&store).await?.is_led_by(&name("python")), "{year}");
        let lease =
            eventually("the end of the lease", async || acquired(&store).await.ok()).await?;
        let lasted = written.elapsed();
        ensure!(lasted >= TTL && lasted < TTL * 3, "{year}: {lasted:?}");
        done(store.release(lease).await)?;
    }
    Ok(())
}

/// The API server's clock does not matter, unless it is so far off that tokens seem expired. The members here use a token that never expires.
async fn clock_of_the_server_is_no_matter() -> Outcome {
    let kubernetes = Kubernetes::start(Options::default()).await?;
    kubernetes.namespace("day").await?;
    let open = |name: &str| -> anyhow::Result<Store> {
        let access = access(&kubernetes, &kubernetes.url(0), ADMIN)?;
        Ok(connect(
            &identity(name),
            &settings(access, Kind::ConfigMaps, "day"),
        )?)
    };
    let (a, b) = (open("a")?, open("b")?);
    let trial = ClockCheck {
        leader: &a,
        other: &b,
        ttl: TTL,
        set: async |ahead| {
            wall_clock::set(kubernetes.id(0)?, ahead).await?;
            wall_clock::ahead_by(&kubernetes.date().await?)
        },
    };
    trial.all().await
}

/// Of two writes based on the same version, only one succeeds. A write to another annotation of the same object is not a lost race.
async fn versions_of_the_decision_count() -> Outcome {
    let here = alone("versions", Kind::ConfigMaps).await?;
    let (a, b) = (here.open("a").await, here.open("b").await);
    // Use long timeouts, because this case tests conflicts and not their duration on a busy machine.
    for store in [&a, &b] {
        store.set_timings(TTL * 10, RETRY * 3);
    }
    let lease = acquired(&a).await?;
    let seen = latest(&b).await?;
    ensure!(seen.is_led_by(&name("a")));
    for turn in 0..10 {
        // Each renewal races with a write of the status, which lives in the same object.
        let status = format!(r#"{{"optime":{turn}}}"#);
        let (written, renewed) = tokio::join!(
            b.put(Document::Status, &status, Expect::Anything),
            a.renew(&lease)
        );
        done(written)?;
        done(renewed).with_context(|| format!("turn {turn}"))?;
    }
    // One of the leader's own renewals arrives late and races with the next one. It is still the same lease.
    for turn in 0..10 {
        let late = json!({ "renewTime": format!("2026-01-01T00:00:{turn:02}.000000+00:00") });
        let (arrived, renewed) =
            tokio::join!(here.annotate("demo-leader", late, None), a.renew(&lease));
        arrived?;
        done(renewed).with_context(|| format!("late renewal {turn}"))?;
    }
    let first = done(
        b.put(Document::Sync, r#"{"leader":"a"}"#, Expect::Absent)
            .await,
    )?;
    done(
        a.put(Document::Sync, r#"{"leader":"b"}"#, Expect::At(first))
            .await,
    )?;
    latest(&b).await?;
    refused(
        b.put(Document::Sync, r#"{"leader":"c"}"#, Expect::At(first))
            .await,
    )?;
    ensure!(latest(&a).await?.sync.leader == Some(name("b")));
    Ok(())
}

/// Tests `retriable_http_codes`. A proxy in front of the API servers may use its own status codes for temporary failures.
async fn retriable_statuses_are_tried_again() -> Outcome {
    let here = alone("retriable", Kind::ConfigMaps).await?;
    let front = Front::start(&here.kubernetes).await?;
    // Connect as `ctl`, which has no watch, so that every request comes from the calls below.
    let open = |codes: &[u16]| -> anyhow::Result<Store> {
        let access = access(&here.kubernetes, &front.url(), &here.token)?;
        let mut settings = settings(access, Kind::ConfigMaps, "retriable");
        settings.section.retriable_http_codes = codes.to_vec();
        Ok(connect(&identity(""), &settings)?)
    };
    let (told, untold) = (open(&[422])?, open(&[])?);
    done(told.put(Document::Config, "{}", Expect::Anything).await)?;

    front.next(Injected::Refuse(422));
    latest(&told).await?;
    front.next(Injected::Refuse(422));
    let error = latest(&untold).await.err().context("read past a refusal")?;
    ensure!(format!("{error:#}").contains("422"), "{error:#}");

    // A write is not retried, because it may have been applied. It is read back instead.
    let put = async |store: &Store, ttl: u32| {
        let text = format!(r#"{{"ttl":{ttl}}}"#);
        store.put(Document::Config, &text, Expect::Anything).await
    };
    let before = front.seen("PATCH").len();
    front.next(Injected::Conceal(422));
    done(put(&told, 1).await)?;
    front.next(Injected::Refuse(422));
    unknown(put(&told, 2).await)?;
    front.next(Injected::Refuse(422));
    let refused = put(&untold, 3).await;
    ensure!(
        matches!(&refused, Write::Refused(Refusal::Rejected(reason)) if reason.contains("422")),
        "{refused:?}"
    );
    ensure!(front.seen("PATCH").len() == before + 3);
    let config = latest(&told).await?.config.context("no config")?;
    ensure!(config.data["ttl"] == 1, "{config:?}");
    Ok(())
}

/// A server's `Retry-After` may be longer than the lease. The renewal must not wait that long.
async fn busy_server_ends_no_lease() -> Outcome {
    let here = alone("busy", Kind::ConfigMaps).await?;
    let front = Front::start(&here.kubernetes).await?;
    let access = access(&here.kubernetes, &front.url(), &here.token)?;
    here.pod("a", None).await?;
    let store: Store = connect(&identity("a"), &settings(access, Kind::ConfigMaps, "busy"))?;
    eventually("both watches", async || {
        (front.seen("WATCH").len() >= 2).then_some(())
    })
    .await?;
    let lease = acquired(&store).await?;
    front.next(Injected::Postpone(60));
    done(store.renew(&lease).await)
}

/// Every member's watch receives the leader's renewals, so no member needs extra requests to check that its cache is up to date.
async fn idle_cluster_watches_and_renews() -> Outcome {
    let here = alone("idle", Kind::ConfigMaps).await?;
    let front = Front::start(&here.kubernetes).await?;
    let open = async |name: &str| {
        here.pod(name, None).await?;
        let access = access(&here.kubernetes, &front.url(), &here.token)?;
        let settings = settings(access, Kind::ConfigMaps, "idle");
        anyhow::Ok(connect(&identity(name), &settings)? as Store)
    };
    let stores = [open("a").await?, open("b").await?, open("c").await?];
    let requests = || u64::try_from(front.seen("").len()).unwrap_or(u64::MAX);
    let sent = idle_for_a_minute(&stores, requests).await?;
    // Expect six renewals, and allow a few more requests in case a watch restarts.
    ensure!(sent <= 10, "{sent} requests: {:?}", front.seen(""));
    Ok(())
}

/// The new leader removes the role label from the old leader's pod. Kubernetes takes 40 seconds to mark a node as lost, and until then a Service that
/// selects by that label would send clients to both pods.
async fn lost_pod_loses_the_label_of_the_leader() -> Outcome {
    let here = alone("lost", Kind::ConfigMaps).await?;
    let (a, b, c) = (
        here.open("a").await,
        here.open("b").await,
        here.open("c").await,
    );
    let running = |role: &str| format!(r#"{{"state":"running","role":"{role}"}}"#);
    let roles = async || {
        let mut roles = Vec::new();
        for pod in ["a", "b", "c"] {
            let path = here.path("pods", pod);
            let pod = here.kubernetes.ask(ADMIN, "GET", &path, None).await?;
            roles.push(pod.good()?["metadata"]["labels"]["role"].clone());
        }
        anyhow::Ok(roles)
    };
    let lease = acquired(&a).await?;
    done(a.put_member(&running("primary")).await)?;
    done(b.put_member(&running("replica")).await)?;
    done(c.put_member(&running("replica")).await)?;
    ensure!(roles().await? == ["primary", "replica", "replica"]);
    // After this release, `a` makes no more calls.
    done(a.release(lease).await)?;
    latest(&b).await?;
    acquired(&b).await?;
    done(b.put_member(&running("primary")).await)?;
    let seen = roles().await?;
    ensure!(
        seen == [json!(null), json!("primary"), json!("replica")],
        "{seen:?}"
    );
    Ok(())
}

/// A force-deleted pod may keep running with a valid token after a new pod has taken its name. It must not write to the new pod.
async fn another_pod_of_that_name_is_left_alone() -> Outcome {
    let here = alone("twice", Kind::ConfigMaps).await?;
    let store = here.open("a").await;
    done(store.put_member(&document(1)).await)?;
    let path = here.path("pods", "a");
    let by_force = format!("{path}?gracePeriodSeconds=0");
    let deleted = here.kubernetes.ask(ADMIN, "DELETE", &by_force, None);
    deleted.await?.good()?;
    let labels = all_labels(None);
    let made = here.kubernetes.pod(&here.namespace, "a", &labels, None);
    made.await?;
    let written = store.put_member(&document(2)).await;
    ensure!(matches!(written, Write::Refused(_)), "{written:?}");
    let pod = here.kubernetes.ask(ADMIN, "GET", &path, None).await?;
    let pod = pod.good()?;
    ensure!(pod["metadata"]["annotations"]["status"].is_null(), "{pod}");
    Ok(())
}

/// With `bypass_api_service`, the list of servers must come from the Service. A replaced server that keeps running would list itself forever.
async fn servers_are_discovered() -> Outcome {
    let here = alone("replaced", Kind::ConfigMaps).await?;
    let service = &Front::start(&here.kubernetes).await?;
    let old = &Front::start(&here.kubernetes).await?;
    let new = &Front::start(&here.kubernetes).await?;
    let names = |front: &Front, named: &Front| {
        let (ip, port) = (named.address.ip(), named.address.port());
        let servers = json!({
            "endpoints": [{ "addresses": [ip] }], "ports": [{ "name": "https", "port": port }],
        });
        let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
        front.say(path, servers);
    };
    names(service, old);
    names(old, old);
    let mut settings = settings(
        access(&here.kubernetes, &service.url(), &here.token)?,
        Kind::ConfigMaps,
        "replaced",
    );
    settings.section.bypass_api_service = true;
    let handle = connect(&identity("a"), &settings)?;
    let knows = |front: &Front| {
        let address = front.address.to_string();
        let servers = handle.servers();
        servers.len() == 2
            && servers
                .iter()
                .any(|it| it.ends_with(&format!(" at {address}")))
    };
    eventually("the first server", async || knows(old).then_some(())).await?;
    names(service, new);
    eventually("the second server", async || knows(new).then_some(())).await?;
    latest(&(handle as Store)).await?;
    Ok(())
}

/// A watch whose version has been compacted (410) starts again with a list.
async fn forgotten_history() -> Outcome {
    let flags = vec!["--watch-cache=false", "--min-request-timeout=1"];
    let kubernetes = Rc::new(Kubernetes::start(Options { servers: 1, flags }).await?);
    let here = InNamespace::new(&kubernetes, Kind::ConfigMaps, "gone").await?;
    let front = Front::start(&kubernetes).await?;
    let access = access(&kubernetes, &front.url(), &here.token)?;
    let settings = settings(access, Kind::ConfigMaps, "gone");
    let (a, b): (Store, Store) = (here.open("a").await, connect(&identity("b"), &settings)?);
    let put = async |ttl: u32| {
        let text = format!(r#"{{"ttl":{ttl}}}"#);
        done(a.put(Document::Config, &text, Expect::Anything).await)?;
        eventually("the change", async || {
            let config = b.load(Freshness::Recent).await.ok()?.config?;
            (config.data["ttl"] == ttl).then_some(())
        })
        .await
        .with_context(|| format!("ttl {ttl}"))
    };
    // The first change may arrive with the initial list, but the second must come through the watch.
    put(1).await?;
    put(2).await?;
    // Writes in another namespace advance the server's version without this watch seeing them.
    // When the watch times out, it therefore resumes from a compacted version.
    let elsewhere = InNamespace::new(&kubernetes, Kind::ConfigMaps, "elsewhere").await?;
    for turn in 0..4 {
        let turn = json!({ "config": turn.to_string() });
        elsewhere.annotate("demo-config", turn, None).await?;
    }
    kubernetes.compact().await?;
    let watch = format!(
        "WATCH {}",
        here.path("configmaps", "").trim_end_matches('/')
    );
    let before = front.seen(&watch).len();
    eventually("the next watch", async || {
        (front.seen(&watch).len() > before).then_some(())
    })
    .await?;
    let mut changes = b.changes();
    changes.borrow_and_update();
    put(5).await?;
    tokio::time::timeout(Duration::from_secs(10), changes.changed())
        .await
        .context("no notification after a forgotten version")??;
    Ok(())
}

/// An etcd that is restored from a backup reuses revisions. Members must discard what they saw after the backup was taken.
async fn history_begins_anew() -> Outcome {
    let kubernetes = Rc::new(Kubernetes::start(Options::default()).await?);
    let here = InNamespace::new(&kubernetes, Kind::ConfigMaps, "backup").await?;
    let (a, b, ctl) = (
        here.open("a").await,
        here.open("b").await,
        here.open("").await,
    );
    let put_by = async |store: &Store, optime: u32| {
        let text = format!(r#"{{"optime":{optime}}}"#);
        done(store.put(Document::Status, &text, Expect::Anything).await)
    };
    let put = async |optime| put_by(&a, optime).await;
    let shows = async |optime: u64| {
        eventually("what is written", async || {
            let seen = b.load(Freshness::Recent).await.ok()?;
            (seen.status.optime.0 == optime).then_some(())
        })
        .await
        .with_context(|| format!("optime {optime}"))
    };
    latest(&ctl).await?;
    put(1).await?;
    let backup = tempfile::tempdir()?;
    let copy = async |from: &Path, to: &Path| -> Outcome {
        let mut command = Command::new("cp");
        let status = command.arg("-aT").args([from, to]).status().await?;
        ensure!(status.success(), "cp: {status}");
        Ok(())
    };
    kubernetes
        .interrupt(async |data| copy(data, backup.path()).await)
        .await?;
    for optime in 2..100 {
        put(optime).await?;
    }
    put_by(&ctl, 100).await?;
    shows(100).await?;
    kubernetes
        .interrupt(async |data| {
            std::fs::remove_dir_all(data)?;
            copy(backup.path(), data).await
        })
        .await?;
    shows(1).await?;
    // `ctl` has no watch, but it remembers its own write, which the restore has undone.
    let seen = latest(&ctl).await?.status.optime;
    ensure!(seen.0 == 1, "{seen:?}");
    let mut changes = b.changes();
    put(2).await?;
    shows(2).await?;
    // Notifications must resume too.
    changes.borrow_and_update();
    done(a.put(Document::Config, "{}", Expect::Anything).await)?;
    tokio::time::timeout(Duration::from_secs(30), changes.changed())
        .await
        .context("the watch waits for the lost future")??;
    Ok(())
}

async fn restart_amid_an_election() -> Outcome {
    let kubernetes = Rc::new(Kubernetes::start(Options::default()).await?);
    let here = InNamespace::new(&kubernetes, Kind::ConfigMaps, "election").await?;
    let contenders = [
        here.open("a").await,
        here.open("b").await,
        here.open("c").await,
    ];
    // A restarted server answers 403 until it has loaded its roles. A member treats that as temporary only for requests that have succeeded before,
    // so each contender acquires the key once.
    for store in &contenders {
        // Retry, because this member's watch may not have delivered the previous release yet.
        let lease = eventually("the key", async || acquired(store).await.ok()).await?;
        done(store.release(lease).await)?;
    }
    one_leads(contenders, RETRY, async {
        kubernetes.kill(0);
        kubernetes.run(0)?;
        kubernetes.ready().await
    })
    .await
}

/// The Endpoints of the leader's Service point to the leader's pod only.
/// The configuration's Endpoints get a Service that keeps them from being deleted.
async fn services_follow_the_leader() -> Outcome {
    let here = alone("subsets", Kind::Endpoints).await?;
    let (a, b) = (here.handle("a").await?, here.open("b").await);
    ensure!(latest(&(Arc::clone(&a) as Store)).await?.is_unlocked());
    latest(&b).await?;
    let store: Store = a;
    let lease = acquired(&store).await?;
    let routed = |object: &Value| {
        let address = &object["subsets"][0]["addresses"][0];
        (address["ip"].clone(), address["targetRef"]["name"].clone())
    };
    let object = here.object("demo").await?;
    ensure!(
        routed(&object) == (json!("10.1.2.3"), json!("a")),
        "{object}"
    );
    ensure!(object["subsets"][0]["ports"][0]["port"] == 5432);
    done(store.put_member(&document(1)).await)?;
    done(b.put_member(&document(1)).await)?;
    let candidate = latest(&store).await?.members[&name("b")].clone();
    done(store.hand_over(lease, &candidate).await.0)?;
    let object = here.object("demo").await?;
    ensure!(object["subsets"].is_null(), "{object}");
    let leader = latest(&b).await?.leader.context("no leader")?;
    let lease = done(b.adopt(&leader).await)?;
    let object = here.object("demo").await?;
    ensure!(routed(&object).1 == "b", "{object}");
    done(b.release(lease).await)?;
    ensure!(here.object("demo").await?["subsets"].is_null());
    done(store.put(Document::Config, "{}", Expect::Anything).await)?;
    let path = here.path("services", "demo-config");
    let service = here
        .kubernetes
        .ask(ADMIN, "GET", &path, None)
        .await?
        .good()?;
    ensure!(service["spec"]["clusterIP"] == "None", "{service}");
    Ok(())
}

/// Imitates the start of Kubernetes' endpoints controller (`checkLeftoverEndpoints`), which deletes Endpoints without a Service of the same name. Its
/// exemption for leader-election Endpoints is not imitated, because that is due to be removed along with them.
async fn start_controllers(here: &InNamespace) -> Outcome {
    let all = async |plural: &str| {
        let path = format!("/api/v1/namespaces/{}/{plural}", here.namespace);
        let listed = here.kubernetes.ask(ADMIN, "GET", &path, None).await?;
        let items = listed.good()?["items"].as_array().cloned();
        let name = |item: &Value| item["metadata"]["name"].as_str().map(str::to_owned);
        let names = items.unwrap_or_default().iter().filter_map(name).collect();
        Ok::<BTreeSet<String>, anyhow::Error>(names)
    };
    let (endpoints, services) = (all("endpoints").await?, all("services").await?);
    for left_over in endpoints.difference(&services) {
        let path = here.path("endpoints", left_over);
        let deleted = here.kubernetes.ask(ADMIN, "DELETE", &path, None).await?;
        deleted.good()?;
    }
    Ok(())
}

/// The cluster's Endpoints survive, even those that were created without a Service.
/// The synchronous state matters most: without it, the next leader could lack acknowledged commits.
async fn endpoints_outlive_a_restart_of_the_controllers() -> Outcome {
    let here = alone("cleared", Kind::Endpoints).await?;
    let service =
        json!({ "metadata": { "name": "demo" }, "spec": { "ports": [{ "port": 5432 }] } });
    let services = format!("/api/v1/namespaces/{}/services", here.namespace);
    let made = here.kubernetes.ask(ADMIN, "POST", &services, Some(service));
    made.await?.good()?;
    here.annotate("demo-failover", json!({ "member": "b" }), None)
        .await?;
    let store = here.open("a").await;
    // Read first, as the HA loop does, so that the store knows of the object above.
    store.load(Freshness::Recent).await?;
    acquired(&store).await?;
    let sync = r#"{"leader":"a","quorum":0,"sync_standby":"b"}"#;
    done(store.put(Document::Config, "{}", Expect::Absent).await)?;
    done(store.put(Document::Sync, sync, Expect::Absent).await)?;
    done(store.put_member(&document(1)).await)?;
    let before = latest(&store).await?;
    start_controllers(&here).await?;
    let after = latest(&store).await?;
    ensure!(after == before, "{before:?} has become {after:?}");
    ensure!(after.sync.standbys == [name("b")] && after.failover.is_some());

    // Deleting the Service deletes the object at once. The next write must recreate both.
    let path = here.path("services", "demo-sync");
    let deleted = here.kubernetes.ask(ADMIN, "DELETE", &path, None).await?;
    deleted.good()?;
    eventually("the end of the synchronous state", async || {
        let seen = store.load(Freshness::Recent).await.ok()?;
        seen.sync.leader.is_none().then_some(())
    })
    .await?;
    done(store.put(Document::Sync, sync, Expect::Absent).await)?;
    start_controllers(&here).await?;
    ensure!(latest(&store).await?.sync.standbys == [name("b")]);
    Ok(())
}

/// Checks that a leader keeps its lease during and after the failure of one of two API servers.
async fn outlives(
    namespace: &str,
    harm: impl Fn(&Kubernetes) -> Outcome,
    heal: impl Fn(&Kubernetes) -> Outcome,
) -> Outcome {
    let kubernetes = Rc::new(
        Kubernetes::start(Options {
            servers: 2,
            flags: Vec::new(),
        })
        .await?,
    );
    kubernetes.publish(&kubernetes.addresses()).await?;
    let here = InNamespace::new(&kubernetes, Kind::Endpoints, namespace).await?;
    here.pod("a", None).await?;
    let access = access(&kubernetes, &kubernetes.url(0), ADMIN)?;
    let mut settings = settings(access, Kind::Endpoints, namespace);
    settings.section.bypass_api_service = true;
    let handle = connect(&identity("a"), &settings)?;
    let store: Store = Arc::clone(&handle) as Store;
    // Use a long lease, because this case tests that no call fails and not how long calls take on a busy machine.
    store.set_timings(TTL * 15, RETRY);
    eventually("both servers are known", async || {
        // The list holds both servers and the configured address.
        (handle.servers().len() == 3).then_some(())
    })
    .await?;
    latest(&store).await?;
    let lease = acquired(&store).await?;
    done(store.renew(&lease).await)?;
    harm(&kubernetes)?;
    for turn in 0..4 {
        done(store.renew(&lease).await).with_context(|| format!("turn {turn}"))?;
        ensure!(latest(&store).await?.is_led_by(&name("a")));
    }
    heal(&kubernetes)?;
    kubernetes.ready().await?;
    done(store.renew(&lease).await)?;
    done(store.release(lease).await)
}

async fn server_after_server_fails() -> Outcome {
    let kill = |kubernetes: &Kubernetes| {
        kubernetes.kill(0);
        Ok(())
    };
    outlives("dies", kill, |kubernetes| kubernetes.run(0)).await
}

async fn black_holed_server() -> Outcome {
    outlives("still", |it| it.pause(0), |it| it.resume(0)).await
}
