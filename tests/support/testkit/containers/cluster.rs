//! Starts clusters in containers and queries them, as an operator would.

use std::net::IpAddr;
use std::time::Duration;

use super::client;
use super::docker::{Container, Lab, etcd_image, image, run_once, store_image, wait_for};
use super::kubernetes::Kubernetes;
use crate::http::Response;
use crate::members::{Member, Members as _};

/// The default timeout of a wait. It allows for initdb and a clone on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(90);
pub const SUPERUSER: &str = "super-secret";

/// The store that a cluster uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    Raft,
    /// Three etcd servers.
    Etcd,
    /// One etcd server, for tests that are not about the store.
    LoneEtcd,
    /// Three etcd servers, used through API v2.
    Etcd2,
    Consul,
    Kubernetes,
    Zookeeper,
}

/// One member.
#[derive(Clone)]
pub struct Node {
    pub container: Container,
    pub password: String,
}

impl Node {
    pub fn ip(&self) -> IpAddr {
        wait_for(
            "the container has an address",
            Duration::from_secs(10),
            || self.container.ip(),
        )
    }

    pub fn post(&self, path: &str, body: &str) -> Response {
        self.ask("POST", path, body).unwrap()
    }

    pub fn patch(&self, path: &str, body: &str) -> Response {
        self.ask("PATCH", path, body).unwrap()
    }
}

impl Member for Node {
    const TIMEOUT: Duration = TIMEOUT;

    fn name(&self) -> &str {
        &self.container.name
    }

    fn ask(&self, method: &str, path: &str, body: &str) -> Option<Response> {
        match method {
            "GET" => client::http(self.container.ip()?, method, path, body),
            _ => client::http_as_superuser(&self.password, self.ip(), method, path, body),
        }
    }

    fn sql(&self, statement: &str) -> Result<String, String> {
        client::query((self.ip(), 5432).into(), &self.password, statement)
    }

    fn log(&self) -> String {
        self.container.logs()
    }
}

/// Members that share one store. `lab` is the last field, so that it is dropped last.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub store: Store,
    /// The store's servers. It is empty for the embedded store and for Kubernetes.
    pub servers: Vec<Container>,
    kubernetes: Option<Kubernetes>,
    pub lab: Lab,
}

impl Cluster {
    /// Starts `count` members and waits until one leads and the others stream. `extra` holds additional environment variables (`NAME=value`).
    pub fn start(story: &str, store: Store, count: usize, extra: &[&str]) -> Cluster {
        let cluster = Cluster::start_without_waiting(story, store, count, extra);
        cluster.await_healthy();
        cluster
    }

    pub fn start_without_waiting(
        story: &str,
        store: Store,
        count: usize,
        extra: &[&str],
    ) -> Cluster {
        let lab = Lab::new(story);
        let servers = match store {
            Store::Etcd | Store::Etcd2 => start_etcd(&lab, 3),
            Store::LoneEtcd => start_etcd(&lab, 1),
            Store::Consul => start_consul(&lab),
            Store::Zookeeper => start_zookeeper(&lab),
            Store::Raft | Store::Kubernetes => Vec::new(),
        };
        let kubernetes = (store == Store::Kubernetes).then(|| Kubernetes::start(&lab));
        let mut cluster = Cluster {
            nodes: Vec::new(),
            store,
            servers,
            kubernetes,
            lab,
        };
        for number in 1..=count {
            let node = cluster.start_member(number, count, extra);
            cluster.nodes.push(node);
        }
        cluster
    }

    /// Starts member `number` of `count`.
    pub fn start_member(&self, number: usize, count: usize, extra: &[&str]) -> Node {
        let mut settings = self.settings(number, count);
        settings.extend(extra.iter().map(|line| (*line).to_owned()));
        self.run_member(number, &settings, &[])
    }

    /// Like `start_member`, but from another image and with the additional Docker options in `more`.
    pub fn start_member_of(
        &self,
        image: &str,
        number: usize,
        count: usize,
        extra: &[&str],
        more: &[&str],
    ) -> Node {
        let mut settings = self.settings(number, count);
        settings.extend(extra.iter().map(|line| (*line).to_owned()));
        self.run_member_of(image, number, &settings, more)
    }

    /// The environment of member `number` of `count`.
    pub fn settings(&self, number: usize, count: usize) -> Vec<String> {
        let name = format!("node{number}");
        let mut settings = vec![
            "PATRONI_SCOPE=demo".to_owned(),
            format!("PATRONI_NAME={name}"),
            format!("PATRONI_POSTGRESQL_CONNECT_ADDRESS={name}:5432"),
            format!("PATRONI_RESTAPI_CONNECT_ADDRESS={name}:8008"),
            format!("PATRONI_SUPERUSER_PASSWORD={SUPERUSER}"),
            "PATRONI_REPLICATION_PASSWORD=replication-secret".to_owned(),
            "PATRONI_TTL=5".to_owned(),
            "PATRONI_LOOP_WAIT=1".to_owned(),
            "PATRONI_RETRY_TIMEOUT=2".to_owned(),
        ];
        match self.store {
            Store::LoneEtcd => settings.push("PATRONI_ETCD3_HOST=etcd1:2379".to_owned()),
            Store::Etcd => {
                settings.push("PATRONI_ETCD3_HOSTS=etcd1:2379,etcd2:2379,etcd3:2379".to_owned())
            }
            Store::Etcd2 => {
                settings.push("PATRONI_ETCD_HOSTS=etcd1:2379,etcd2:2379,etcd3:2379".to_owned())
            }
            Store::Consul => settings.push(format!(
                "PATRONI_CONSUL_HOST=consul{}:8500",
                (number - 1) % 3 + 1
            )),
            Store::Kubernetes => settings.extend(
                [
                    "KUBERNETES_SERVICE_HOST=kubernetes",
                    "KUBERNETES_SERVICE_PORT=6443",
                    "PATRONI_KUBERNETES_LABELS={application: howdah}",
                    "PATRONI_KUBERNETES_SCOPE_LABEL=cluster-name",
                    "PATRONI_KUBERNETES_ROLE_LABEL=role",
                ]
                .map(str::to_owned),
            ),
            Store::Zookeeper => settings.push(
                "PATRONI_ZOOKEEPER_HOSTS=zookeeper1:2181,zookeeper2:2181,zookeeper3:2181"
                    .to_owned(),
            ),
            Store::Raft => {
                let others = (1..=count)
                    .filter(|other| *other != number)
                    .map(|other| format!("node{other}:2222"));
                settings.push(format!("PATRONI_RAFT_SELF_ADDR={name}:2222"));
                settings.push("PATRONI_RAFT_BIND_ADDR=0.0.0.0:2222".to_owned());
                let others = others.collect::<Vec<_>>().join(",");
                settings
                    .extend((count > 1).then(|| format!("PATRONI_RAFT_PARTNER_ADDRS={others}")));
            }
        }
        settings
    }

    /// Starts a member with this environment. `more` holds additional Docker options.
    pub fn run_member(&self, number: usize, settings: &[String], more: &[&str]) -> Node {
        self.run_member_of(&image(), number, settings, more)
    }

    fn run_member_of(
        &self,
        image: &str,
        number: usize,
        settings: &[String],
        more: &[&str],
    ) -> Node {
        // The tests check health themselves. Docker's health check would start processes in each container every ten seconds.
        let mut options = [&["--no-healthcheck"], more].concat();
        let account = self.kubernetes.as_ref().map(Kubernetes::account);
        if let Some(account) = &account {
            options.extend(["-v", account]);
        }
        for setting in settings {
            options.extend(["-e", setting.as_str()]);
        }
        let name = format!("node{number}");
        let container = self.lab.run(&name, image, &options, &[]);
        Node {
            container,
            password: SUPERUSER.to_owned(),
        }
    }

    pub fn await_healthy(&self) {
        self.nodes.await_healthy();
    }

    /// The metrics of the Kubernetes API server, or an empty string for another store.
    pub fn api_server_metrics(&self) -> String {
        let server = self.kubernetes.as_ref();
        server.map(Kubernetes::metrics).unwrap_or_default()
    }

    /// Waits until a member answers as primary, and returns it.
    pub fn primary(&self) -> &Node {
        self.nodes.leader()
    }

    pub fn others(&self, than: &Node) -> Vec<&Node> {
        self.nodes
            .iter()
            .filter(|node| node.name() != than.name())
            .collect()
    }

    /// Restarts all agents. Each early failover makes the members more patient with the next leader, and a restart resets that.
    pub fn renew_agents(&self) {
        let leader = self.primary();
        std::thread::scope(|scope| {
            for standby in self.others(leader) {
                scope.spawn(|| standby.container.restart());
            }
        });
        leader.container.signal_agent("KILL");
        self.await_healthy();
        self.nodes.await_quorum();
    }

    pub fn all(&self) -> Vec<&Node> {
        self.nodes.iter().collect()
    }

    /// Waits until a member other than `old` is the primary.
    pub fn await_new_primary(&self, old: &Node) -> &Node {
        let old = self.nodes.iter().position(|it| it.name() == old.name());
        &self.nodes[self.nodes.await_other(old.expect("a member"), TIMEOUT)]
    }
}

fn start_etcd(lab: &Lab, count: usize) -> Vec<Container> {
    let members = (1..=count)
        .map(|n| format!("etcd{n}=http://etcd{n}:2380"))
        .collect::<Vec<_>>()
        .join(",");
    (1..=count)
        .map(|number| {
            let name = format!("etcd{number}");
            let arguments = format!(
                "etcd --name {name} --data-dir /var/lib/etcd/data --listen-peer-urls http://0.0.0.0:2380 --listen-client-urls \
                 http://0.0.0.0:2379 --initial-advertise-peer-urls http://{name}:2380 --advertise-client-urls http://{name}:2379 \
                 --initial-cluster {members} --unsafe-no-fsync --log-level warn --enable-v2=true"
            );
            lab.run(&name, &etcd_image(), &[], &arguments.split_whitespace().collect::<Vec<_>>())
        })
        .collect()
}

/// Starts three Consul servers. Each member connects to one of them.
fn start_consul(lab: &Lab) -> Vec<Container> {
    let start = |number| {
        let command = [
            "consul",
            "agent",
            "-server",
            "-bootstrap-expect=3",
            "-data-dir=/var/lib/consul/data",
            "-client=0.0.0.0",
            "-retry-join=consul1",
            "-retry-join=consul2",
            "-retry-join=consul3",
            "-retry-interval=1s",
            "-log-level=warn",
            // By default, a session's TTL is at least ten seconds.
            "-hcl=session_ttl_min = \"1s\"",
            "-hcl=performance { raft_multiplier = 1 }",
            // The benchmark reads the request counts from these metrics.
            "-hcl=telemetry { prometheus_retention_time = \"1h\" }",
        ];
        let name = format!("consul{number}");
        lab.run(&name, &store_image("consul"), &[], &command)
    };
    (1..=3).map(start).collect()
}

fn start_zookeeper(lab: &Lab) -> Vec<Container> {
    let start = |number| {
        let id = format!("ZOOKEEPER_ID={number}");
        let options = [
            "-e",
            &id,
            "-e",
            "ZOOKEEPER_SERVERS=zookeeper1,zookeeper2,zookeeper3",
        ];
        let name = format!("zookeeper{number}");
        lab.run(&name, &store_image("zookeeper"), &options, &[])
    };
    (1..=3).map(start).collect()
}

/// Waits for a container that is expected to fail. Returns its exit status and its log.
pub fn fails(container: &Container, limit: Duration) -> (i32, String) {
    let status = wait_for("the container gives up", limit, || container.exit_status());
    (status, container.logs())
}

/// Runs a container until it exits, and returns its exit status and output. `arguments` follow `docker run`.
pub fn one_off(arguments: &[&str]) -> (i32, String) {
    let output = run_once(arguments);
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    (output.status.code().unwrap_or(-1), text)
}
