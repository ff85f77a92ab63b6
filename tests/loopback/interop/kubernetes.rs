//! Howdah and Patroni members in one cluster with Kubernetes as the store. Each member has a pod and the permissions from our manifests.
//!
//! No node runs the pods. Each is only an API object with an unused address, and its member runs as a local process.

use std::fs;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use howdah_support::clock;
use serde_json::{Value, json};
use testkit::judge::{assert_kept, assert_one_writer, await_kept};
use testkit::members::{Member as _, Members as _};
use testkit::recorder::Recorder;

use crate::cluster::{Cluster, Node, TIMEOUT, give, wait_until};
use crate::kubernetes_server::{Kind, Kubernetes, Options};
use crate::members::{self, Kind::Howdah, Kind::Patroni};

/// The `ttl` of these clusters plus the time for an election.
const ELECTION: Duration = Duration::from_secs(35);
/// Namespace of the objects.
const NAMESPACE: &str = "demo";

#[test]
fn a_mixed_cluster_over_config_maps() {
    mixed(Kind::ConfigMaps);
}

#[test]
fn a_mixed_cluster_over_endpoints() {
    mixed(Kind::Endpoints);
}

fn mixed(kind: Kind) {
    let server = Server::start(kind);
    let mut cluster = members::start_over(&[Howdah, Patroni, Howdah], |at, node| {
        server.section(at, node)
    });
    server.await_roles(&cluster);
    let recorder = Recorder::on(&cluster);

    for to in [1, 2] {
        let answer = cluster.switchover(to);
        let name = &cluster.nodes[to].name;
        assert_eq!(answer, format!("Successfully switched over to \"{name}\""));
        cluster.await_healthy();
        assert_eq!(cluster.primary(), Some(to));
        server.await_roles(&cluster);
        cluster.configure(&format!(
            r#"{{"postgresql": {{"parameters": {{"work_mem": "{to}MB"}}}}}}"#
        ));
        for node in &cluster.nodes {
            wait_until("the setting is taken up", TIMEOUT, || {
                node.sql("SHOW work_mem").as_deref() == Ok(format!("{to}MB").as_str())
            });
        }
    }

    // In quorum mode, a failover loses no acknowledged row.
    cluster.configure(r#"{"synchronous_mode": "quorum"}"#);
    await_voters(&cluster);

    // Kill the leader but leave its pod, as happens when its machine is lost.
    cluster.nodes[2].kill();
    let next = cluster.await_other(2, ELECTION);
    cluster.nodes[2].start();
    cluster.await_healthy();
    await_voters(&cluster);
    server.await_roles(&cluster);

    // Kill the Patroni member too, whether it has become the leader or is still a replica.
    cluster.nodes[1].kill();
    if next == 1 {
        cluster.await_other(1, ELECTION);
    }
    cluster.nodes[1].start();
    cluster.await_healthy();
    server.await_roles(&cluster);

    let acks = recorder.finish();
    assert_one_writer(&acks);
    let leader = cluster.await_primary();
    assert_kept(&acks, &cluster.nodes[leader]);
}

/// Waits until the leader reports both replicas as quorum standbys.
#[track_caller]
fn await_voters(cluster: &Cluster) {
    let leader = &cluster.nodes[cluster.await_primary()];
    wait_until("both standbys vote", TIMEOUT, || {
        let Some((_, body)) = leader.ask("GET", "/cluster", "") else {
            return false;
        };
        let told: Value = serde_json::from_str(&body).unwrap_or_default();
        let members = told["members"].as_array().cloned().unwrap_or_default();
        let votes = |member: &&Value| member["role"] == "quorum_standby";
        members.iter().filter(votes).count() == 2
    });
}

/// The API server, with the pods and tokens for a cluster of three.
struct Server {
    // The fields must be dropped in this order.
    kubernetes: Kubernetes,
    kind: Kind,
    /// Each member's token. It is bound to the member's pod, so deleting the pod revokes it.
    tokens: Vec<String>,
    local: tokio::task::LocalSet,
    runtime: tokio::runtime::Runtime,
}

impl Server {
    fn start(kind: Kind) -> Server {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let local = tokio::task::LocalSet::new();
        let (kubernetes, tokens) = local
            .block_on(&runtime, async {
                let kubernetes = Kubernetes::start(Options::default()).await?;
                kubernetes.member(NAMESPACE, kind).await?;
                let mut tokens = Vec::new();
                for number in 1..=3 {
                    tokens.push(run_pod(&kubernetes, number).await?);
                }
                anyhow::Ok((kubernetes, tokens))
            })
            .unwrap();
        Server {
            kubernetes,
            kind,
            tokens,
            local,
            runtime,
        }
    }

    /// Returns the `kubernetes` section of a member's configuration.
    /// Also writes the kubeconfig that the member connects with, as from outside Kubernetes.
    fn section(&self, at: usize, node: &mut Node) -> String {
        let authority = fs::read(self.kubernetes.certificate("ca.pem")).unwrap();
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "demo",
            "contexts": [{"name": "demo", "context": {"cluster": "demo", "user": "member"}}],
            "clusters": [{"name": "demo", "cluster": {
                "server": self.kubernetes.url(0),
                "certificate-authority-data": BASE64.encode(authority),
            }}],
            "users": [{"name": "member", "user": {"token": self.tokens[at]}}],
        });
        let file = node.dir.join("kubeconfig");
        fs::write(&file, config.to_string()).unwrap();
        give(&file);
        node.environment
            .insert("KUBECONFIG".to_owned(), file.display().to_string());
        let endpoints = match self.kind {
            Kind::ConfigMaps => String::new(),
            Kind::Endpoints => format!(
                "  use_endpoints: true\n  pod_ip: {}\n  ports: [{{name: postgresql, port: 5432}}]\n",
                address(at + 1)
            ),
        };
        format!(
            "\
kubernetes:
  namespace: {NAMESPACE}
  context: demo
  labels: {{application: howdah}}
  role_label: role
  scope_label: cluster-name
{endpoints}"
        )
    }

    /// Force-deletes a pod while its member keeps running, and creates a new pod with the same name, as a StatefulSet would.
    fn replace_pod(&mut self, at: usize) {
        let path = format!(
            "/api/v1/namespaces/{NAMESPACE}/pods/n{}?gracePeriodSeconds=0",
            at + 1
        );
        let admin = crate::kubernetes_server::ADMIN;
        let replacing = async {
            let deleted = self.kubernetes.ask(admin, "DELETE", &path, None);
            deleted.await?.good()?;
            run_pod(&self.kubernetes, at + 1).await
        };
        self.tokens[at] = self.local.block_on(&self.runtime, replacing).unwrap();
    }

    fn get(&self, path: &str) -> Value {
        let path = format!("/api/v1/namespaces/{NAMESPACE}/{path}");
        let ask = self
            .kubernetes
            .ask(crate::kubernetes_server::ADMIN, "GET", &path, None);
        let answer = self.local.block_on(&self.runtime, ask).unwrap();
        answer.good().unwrap()
    }

    /// Waits until everything that Services route by is up to date: the pods' labels and the address in the leader's Endpoints.
    #[track_caller]
    fn await_roles(&self, cluster: &Cluster) {
        let leader = cluster.await_primary();
        for (at, node) in cluster.nodes.iter().enumerate() {
            let role = if at == leader { "primary" } else { "replica" };
            let what = format!("the pod {} is labelled {role}", node.name);
            wait_until(&what, TIMEOUT, || {
                self.get(&format!("pods/{}", node.name))["metadata"]["labels"]["role"] == role
            });
        }
        let name = &cluster.nodes[leader].name;
        let object = match self.kind {
            Kind::ConfigMaps => "configmaps/demo-leader",
            Kind::Endpoints => "endpoints/demo",
        };
        wait_until("the leader is written down", TIMEOUT, || {
            let object = self.get(object);
            let named = object["metadata"]["annotations"]["leader"] == name.as_str();
            let led = match self.kind {
                Kind::ConfigMaps => true,
                Kind::Endpoints => {
                    object["subsets"][0]["addresses"][0]["ip"] == address(leader + 1)
                }
            };
            named && led
        });
    }
}

/// Creates a pod and returns a token that is bound to it.
async fn run_pod(kubernetes: &Kubernetes, number: usize) -> anyhow::Result<String> {
    let labels = json!({"application": "howdah", "cluster-name": "demo"});
    let name = format!("n{number}");
    let at = address(number);
    kubernetes.pod(NAMESPACE, &name, &labels, Some(&at)).await?;
    let bound = json!({"kind": "Pod", "apiVersion": "v1", "name": name});
    kubernetes.token(NAMESPACE, Some(bound)).await
}

/// The address of a pod. Nothing listens on it.
fn address(number: usize) -> String {
    format!("10.77.0.{number}")
}

/// The API server is down for longer than `ttl`, as when a control plane is replaced. Meanwhile one member restarts, and then all of them at once.
/// Failsafe mode is on, as in our manifests.
#[test]
fn members_start_while_the_api_server_is_away() {
    let server = Server::start(Kind::ConfigMaps);
    let mut cluster = in_failsafe_mode(&server);
    let ttl = Duration::from_secs(10);
    let leader = cluster.await_primary();
    let [replica, _] = cluster.others(leader)[..] else {
        panic!("three members");
    };
    let recorder = Recorder::on(&cluster);
    server.kubernetes.kill(0);
    let away = clock::now();
    cluster.nodes[replica].kill();
    cluster.nodes[replica].start();
    while clock::now().since(away) < ttl * 2 {
        let served = recorder.written_after(clock::now(), ttl);
        assert_eq!(served.node, cluster.nodes[leader].name);
    }
    wait_until("the member follows the leader", TIMEOUT, || {
        cluster.nodes[replica].streams()
    });

    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    let away = clock::now();
    wait_until("the last leader answers reads", TIMEOUT, || {
        let answer = cluster.nodes[leader].sql("SELECT pg_is_in_recovery()");
        clock::now().since(away) > ttl && answer.as_deref() == Ok("t")
    });
    assert_eq!(cluster.primary(), None);
    server.kubernetes.run(0).unwrap();
    cluster.await_healthy();
    server.await_roles(&cluster);
    recorder.written_after(clock::now(), TIMEOUT);
    let acks = recorder.finish();
    assert_one_writer(&acks);
    for node in &cluster.nodes {
        await_kept(&acks, node);
    }
}

/// Starts three Howdah members in failsafe mode, with a `ttl` of ten seconds.
fn in_failsafe_mode(server: &Server) -> Cluster {
    let cluster = members::start_over(&[Howdah; 3], |at, node| server.section(at, node));
    cluster.configure(r#"{"failsafe_mode": true, "ttl": 10, "loop_wait": 1, "retry_timeout": 3}"#);
    wait_until("everybody knows the members", TIMEOUT, || {
        cluster.nodes.iter().all(|node| {
            let answer = node.ask("GET", "/failsafe", "");
            answer.is_some_and(|(_, body)| body.matches("http").count() == 3)
        })
    });
    cluster
}

/// Operators force-delete a pod when its node does not respond.
/// The old leader keeps running although no Service routes to it, and the new pod finds its own name in the leader key.
#[test]
fn a_leader_whose_pod_is_deleted_by_force_makes_way() {
    let mut server = Server::start(Kind::ConfigMaps);
    let mut cluster = in_failsafe_mode(&server);
    assert_eq!(cluster.await_primary(), 0);
    let recorder = Recorder::on(&cluster);
    let deleted = clock::now();
    server.replace_pod(0);
    let mut next = Cluster::prepare(1);
    let pod = &mut next.nodes[0];
    pod.environment.clear();
    let section = server.section(0, pod);
    members::configure(pod, &section, Howdah);
    pod.start();
    // The API server keeps accepting the revoked token from its cache for a few seconds.
    let leader = cluster.await_other(0, ELECTION);
    let first = recorder.written_after(clock::now(), TIMEOUT);
    println!(
        "the leader's pod deleted by force: the next primary writes after {} ms",
        first.acknowledged.since(deleted).as_millis()
    );
    assert_eq!(first.node, cluster.nodes[leader].name);
    wait_until("the new pod follows", TIMEOUT, || next.nodes[0].streams());
    wait_until("the Service leads to the leader", TIMEOUT, || {
        let role = |name: &str| {
            let pod = server.get(&format!("pods/{name}"));
            pod["metadata"]["labels"]["role"].clone()
        };
        role(&cluster.nodes[leader].name) == "primary" && role("n1") == "replica"
    });
    let acks = recorder.finish();
    assert_one_writer(&acks);
    cluster.nodes[0].kill();
}
