//! A real Consul server on free loopback ports, optionally with TLS and ACLs.

use std::cell::RefCell;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::port::free_port;
use crate::server::{Certificates, Process, script};

/// The token with all permissions when ACLs are enabled.
pub(crate) const MASTER: &str = "aaaaaaaa-0000-0000-0000-000000000001";

/// A server that keeps its data over a restart.
pub(crate) struct Consul {
    /// The port for the code under test. It uses HTTPS if there are certificates.
    port: u16,
    /// The port for the test's own requests. It always uses HTTP.
    admin_port: u16,
    certificates: Option<Certificates>,
    configuration: Value,
    program: PathBuf,
    process: RefCell<Option<Process>>,
    directory: TempDir,
}

impl Consul {
    /// `extra` is added to the server's configuration.
    pub(crate) async fn start(
        extra: Value,
        certificates: Option<Certificates>,
    ) -> anyhow::Result<Self> {
        let consul = Self::prepare(extra, certificates).await?;
        consul.run()?;
        consul.ready().await?;
        Ok(consul)
    }

    /// Starts a cluster of `count` replicated servers.
    pub(crate) async fn several(count: usize) -> anyhow::Result<Vec<Self>> {
        let mut servers = Vec::new();
        for number in 0..count {
            let one_of_them = json!({
                "bootstrap": false,
                "bootstrap_expect": count,
                "node_name": format!("server{number}"),
                "retry_interval": "1s",
            });
            servers.push(Self::prepare(one_of_them, None).await?);
        }
        let gossip = |server: &Self| server.own_address("serf_lan");
        let all: Vec<String> = servers.iter().map(gossip).collect();
        for (number, server) in servers.iter_mut().enumerate() {
            // Leave out the server's own address. A server that has joined itself stops looking for the others.
            let mut others = all.clone();
            others.remove(number);
            server.configuration["retry_join"] = json!(others);
            server.run()?;
        }
        for server in &servers {
            server.ready().await?;
        }
        Ok(servers)
    }

    /// Prepares the server without starting it.
    async fn prepare(extra: Value, certificates: Option<Certificates>) -> anyhow::Result<Self> {
        let (admin_port, tls_port) = (free_port(), free_port());
        let ports = |names: &[&str]| -> anyhow::Result<Value> {
            let mut ports = json!({ "http": admin_port, "https": -1, "dns": -1, "grpc": -1 });
            for name in names {
                ports[*name] = json!(free_port());
            }
            Ok(ports)
        };
        let mut configuration = json!({
            "server": true,
            "bootstrap": true,
            "node_name": "test",
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            // The default minimum is ten seconds.
            "session_ttl_min": "1s",
            "log_level": "WARN",
            "disable_update_check": true,
            // All cases connect from one address, so they count as one client.
            "limits": { "http_max_conns_per_client": 5000 },
            "performance": { "raft_multiplier": 1 },
            "ports": ports(&["server", "serf_lan", "serf_wan"])?,
        });
        if let Some(certificates) = &certificates {
            configuration["ports"]["https"] = json!(tls_port);
            configuration["ca_file"] = json!(certificates.path("ca.pem"));
            configuration["cert_file"] = json!(certificates.path("server.pem"));
            configuration["key_file"] = json!(certificates.path("server.key"));
            configuration["verify_incoming_https"] = json!(true);
        }
        if let Some(extra) = extra.as_object() {
            for (key, value) in extra {
                configuration[key] = value.clone();
            }
        }
        Ok(Consul {
            port: if certificates.is_some() {
                tls_port
            } else {
                admin_port
            },
            admin_port,
            certificates,
            configuration,
            // Bullseye is the last Debian release with a Consul package.
            program: script("fetch.sh", &["bullseye", "consul"])
                .await?
                .join("usr/bin/consul"),
            process: RefCell::new(None),
            directory: TempDir::new()?,
        })
    }

    /// The address on which it listens for other agents (`serf_lan`) or servers (`server`).
    fn own_address(&self, port: &str) -> String {
        format!("127.0.0.1:{}", self.configuration["ports"][port])
    }

    /// Whether this server is Consul's leader.
    pub(crate) async fn leads(&self) -> anyhow::Result<bool> {
        let leader = self.json("GET", "/v1/status/leader", "").await?;
        Ok(leader == self.own_address("server"))
    }

    /// Starts a client agent that joins this server, as on a host without a Consul server. It supports only HTTP.
    pub(crate) async fn client_agent(&self) -> anyhow::Result<Self> {
        let client = json!({
            "server": false,
            "bootstrap": false,
            "node_name": "client",
            "retry_join": [self.own_address("serf_lan")],
            "retry_interval": "1s",
        });
        let agent = Consul::start(client, None).await?;
        // Wait until the agent has synced its node. A sync that is still pending could put the node back into the catalog after the agent has left.
        for _ in 0..300 {
            if let Ok(Some(node)) = self.node("client").await
                && !node["Meta"].is_null()
            {
                return Ok(agent);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        anyhow::bail!("the client agent does not appear in the catalog")
    }

    /// Looks up a node in the catalog.
    pub(crate) async fn node(&self, name: &str) -> anyhow::Result<Option<Value>> {
        let nodes = self.json("GET", "/v1/catalog/nodes", "").await?;
        let mut nodes = nodes.as_array().into_iter().flatten();
        Ok(nodes.find(|node| node["Node"] == name).cloned())
    }

    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let file = self.directory.path().join("consul.json");
        std::fs::write(&file, self.configuration.to_string())?;
        let log = std::fs::File::create(self.log())?;
        let mut command = Command::new(&self.program);
        command
            .arg("agent")
            .arg("-config-file")
            .arg(file)
            .arg("-data-dir")
            .arg(self.directory.path().join("data"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let process = Process::of(&mut command).context("cannot start consul")?;
        *self.process.borrow_mut() = Some(process);
        Ok(())
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&self) {
        self.process.borrow_mut().take();
    }

    /// Sends SIGTERM, which makes a client agent leave its cluster.
    pub(crate) fn terminate(&self) -> anyhow::Result<()> {
        let process = self.process.borrow();
        let process = process.as_ref().context("it does not run")?;
        process.signal(rustix::process::Signal::TERM)
    }

    /// The ID of the running process.
    pub(crate) fn id(&self) -> anyhow::Result<u32> {
        let process = self.process.borrow();
        Ok(process.as_ref().context("it does not run")?.id())
    }

    /// Removes a stopped server's data.
    pub(crate) fn wipe(&self) -> anyhow::Result<()> {
        Ok(std::fs::remove_dir_all(self.directory.path().join("data"))?)
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("consul.log")
    }

    /// Waits until it serves a consistent read.
    pub(crate) async fn ready(&self) -> anyhow::Result<()> {
        for _ in 0..300 {
            if let Ok(answer) = self.ask("GET", "/v1/kv/none?consistent", "").await
                && answer.starts_with("HTTP/1.1 404")
            {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let log = std::fs::read_to_string(self.log()).unwrap_or_default();
        anyhow::bail!("consul does not become ready: {log}")
    }

    /// `http(s)://host:port` for clients.
    pub(crate) fn url(&self) -> String {
        let scheme = if self.certificates.is_some() {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{}", self.address())
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub(crate) fn certificate(&self, name: &str) -> Option<PathBuf> {
        Some(self.certificates.as_ref()?.path(name))
    }

    /// Sends a request that bypasses the code under test. Returns the whole response, including the headers.
    pub(crate) async fn ask(&self, method: &str, path: &str, body: &str) -> anyhow::Result<String> {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let address = format!("127.0.0.1:{}", self.admin_port);
        let exchange = async {
            let mut stream = tokio::net::TcpStream::connect(&address).await?;
            let length = body.len();
            let request = format!(
                "{method} {path} HTTP/1.1\r\nHost: {address}\r\nX-Consul-Token: {MASTER}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
            );
            stream.write_all(request.as_bytes()).await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            Ok::<_, anyhow::Error>(answer)
        };
        tokio::time::timeout(Duration::from_secs(5), exchange).await?
    }

    /// Like `ask`, but requires status 200 and returns the body as JSON.
    pub(crate) async fn json(&self, method: &str, path: &str, body: &str) -> anyhow::Result<Value> {
        let answer = self.ask(method, path, body).await?;
        ensure!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        let (_, body) = answer.split_once("\r\n\r\n").context("no body")?;
        Ok(serde_json::from_str(body)?)
    }
}
