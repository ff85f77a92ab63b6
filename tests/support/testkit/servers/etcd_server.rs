//! Real etcd processes on free loopback ports, with and without TLS.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::disk::HungDisk;
use super::server::{Certificates, script};
use crate::port::free_port;

/// How a cluster of etcd is started.
#[derive(Default)]
pub struct Options {
    pub nodes: usize,
    pub certificates: Option<Certificates>,
    pub flags: Vec<&'static str>,
    /// The etcd binary to run instead of the installed one.
    pub program: Option<PathBuf>,
}

/// Debian trixie's etcd 3.5; bookworm has 3.4.
pub async fn newer() -> anyhow::Result<PathBuf> {
    let folder = script("fetch.sh", &["trixie", "etcd-server"]).await?;
    Ok(folder.join("usr/bin/etcd"))
}

/// The newest available etcd, from Debian sid (3.5.30 or later).
pub async fn newest() -> anyhow::Result<PathBuf> {
    let folder = script("fetch.sh", &["sid", "etcd-server"]).await?;
    Ok(folder.join("usr/bin/etcd"))
}

/// A cluster of etcd processes, which are killed when this is dropped.
pub struct Etcd {
    nodes: Vec<Node>,
    options: Options,
    directory: TempDir,
}

struct Node {
    /// The port for the code under test. It uses HTTPS if there are certificates.
    port: u16,
    /// The port for the test's own requests. It always uses HTTP.
    admin_port: u16,
    peer_port: u16,
    /// Whether the node joins an existing cluster.
    joins: bool,
    process: RefCell<Option<Child>>,
    hung: RefCell<Option<HungDisk>>,
}

impl Node {
    fn new() -> Self {
        Node {
            port: free_port(),
            admin_port: free_port(),
            peer_port: free_port(),
            joins: false,
            process: RefCell::new(None),
            hung: RefCell::new(None),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Stop the tracer first: waiting for a traced process to exit also waits for its tracer.
        drop(self.hung.take());
        if let Some(mut process) = self.process.borrow_mut().take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Etcd {
    pub async fn start(options: Options) -> anyhow::Result<Self> {
        let etcd = Self::prepare(options)?;
        for index in 0..etcd.nodes.len() {
            etcd.run(index)?;
        }
        etcd.ready().await?;
        Ok(etcd)
    }

    /// Prepares the cluster without starting it.
    pub fn prepare(options: Options) -> anyhow::Result<Self> {
        let nodes = (0..options.nodes.max(1)).map(|_| Node::new()).collect();
        Ok(Etcd {
            nodes,
            options,
            directory: TempDir::new()?,
        })
    }

    pub fn run(&self, index: usize) -> anyhow::Result<()> {
        let node = &self.nodes[index];
        let scheme = if self.options.certificates.is_some() {
            "https"
        } else {
            "http"
        };
        let client = format!("{scheme}://127.0.0.1:{}", node.port);
        let peer = format!("http://127.0.0.1:{}", node.peer_port);
        let cluster: Vec<_> = self
            .nodes
            .iter()
            .enumerate()
            .map(|(index, node)| format!("n{index}=http://127.0.0.1:{}", node.peer_port))
            .collect();
        let log = std::fs::File::create(self.directory.path().join(format!("n{index}.log")))?;
        let program = self.options.program.as_deref();
        let mut command = Command::new(program.unwrap_or(Path::new("etcd")));
        command
            .args(["--name", &format!("n{index}")])
            .arg("--data-dir")
            .arg(self.data(index))
            .args([
                "--listen-client-urls",
                &format!("{client},http://127.0.0.1:{}", node.admin_port),
            ])
            .args(["--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer])
            .args(["--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &cluster.join(",")])
            .args([
                "--initial-cluster-state",
                if node.joins { "existing" } else { "new" },
            ])
            .args(["--heartbeat-interval", "100", "--election-timeout", "1000"])
            .args(["--logger", "zap", "--log-level", "error"])
            .args(&self.options.flags)
            .stdout(log.try_clone()?)
            .stderr(log)
            .stdin(Stdio::null());
        if let Some(certificates) = &self.options.certificates {
            command
                .arg("--cert-file")
                .arg(certificates.path("server.pem"))
                .arg("--key-file")
                .arg(certificates.path("server.key"))
                .arg("--trusted-ca-file")
                .arg(certificates.path("ca.pem"))
                .arg("--client-cert-auth");
        }
        let process = command
            .spawn()
            .context("cannot start etcd; is the binary installed?")?;
        *node.process.borrow_mut() = Some(process);
        Ok(())
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&self, index: usize) {
        if let Some(mut process) = self.nodes[index].process.borrow_mut().take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// The process ID of a running node.
    pub fn id(&self, index: usize) -> anyhow::Result<u32> {
        let process = self.nodes[index].process.borrow();
        Ok(process.as_ref().context("it does not run")?.id())
    }

    /// Makes a node's disk hang.
    pub async fn hang(&self, index: usize) -> anyhow::Result<()> {
        let hung = HungDisk::of(self.id(index)?).await?;
        *self.nodes[index].hung.borrow_mut() = Some(hung);
        Ok(())
    }

    /// Unblocks a node's disk and waits until the node has caught up.
    pub async fn mend(&self, index: usize) -> anyhow::Result<()> {
        drop(self.nodes[index].hung.take());
        self.ready().await
    }

    /// Removes a stopped node's data.
    pub fn wipe(&self, index: usize) {
        std::fs::remove_dir_all(self.data(index)).unwrap();
    }

    /// The folder of a node's data.
    pub fn data(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("n{index}"))
    }

    /// Waits until every running node serves a linearizable read.
    pub async fn ready(&self) -> anyhow::Result<()> {
        for (index, node) in self.nodes.iter().enumerate() {
            if node.process.borrow().is_none() {
                continue;
            }
            let mut tries = 0;
            while !self.serves(index).await {
                tries += 1;
                let log = self.directory.path().join(format!("n{index}.log"));
                ensure!(
                    tries < 300,
                    "etcd does not become ready: {}",
                    std::fs::read_to_string(log).unwrap_or_default()
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    /// Asks the node's `/health` endpoint, which succeeds only after a quorum read.
    async fn serves(&self, index: usize) -> bool {
        let address = self.admin_address(index);
        let asking = async {
            let mut stream = TcpStream::connect(address).await.ok()?;
            stream
                .write_all(b"GET /health HTTP/1.0\r\n\r\n")
                .await
                .ok()?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.ok()?;
            answer.contains(r#""health":"true""#).then_some(())
        };
        let answer = tokio::time::timeout(Duration::from_secs(2), asking).await;
        answer.is_ok_and(|healthy| healthy.is_some())
    }

    /// The binary that the nodes run, or `None` for the installed etcd.
    pub fn program(&self) -> Option<PathBuf> {
        self.options.program.clone()
    }

    /// `host:port` of a node for its clients.
    pub fn address(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[index].port)
    }

    /// `host:port` of a node without TLS.
    pub fn admin_address(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[index].admin_port)
    }

    pub fn addresses(&self) -> Vec<String> {
        (0..self.nodes.len())
            .map(|index| self.address(index))
            .collect()
    }

    /// Adds a non-voting node and waits until the cluster knows its client URL.
    pub async fn add_learner(&mut self) -> anyhow::Result<()> {
        let mut node = Node::new();
        node.joins = true;
        let mut members = self.admin_of(0).await?.cluster_client();
        let peer = format!("http://127.0.0.1:{}", node.peer_port);
        let options = etcd_client::MemberAddOptions::new().with_is_learner();
        members.member_add([peer], Some(options)).await?;
        self.nodes.push(node);
        self.run(self.nodes.len() - 1)?;
        let mut tries = 0;
        loop {
            let list = members.member_list().await?;
            let mut learners = list.members().iter().filter(|it| it.is_learner());
            if learners.any(|learner| !learner.client_urls().is_empty()) {
                return Ok(());
            }
            tries += 1;
            ensure!(tries < 300, "the learner does not say where it is");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// How often a gRPC method has been called on the first node, by any client.
    pub async fn calls(&self, method: &str) -> anyhow::Result<u32> {
        let mut stream = TcpStream::connect(self.admin_address(0)).await?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        let count = answer.lines().find(|line| {
            line.starts_with("grpc_server_started_total{")
                && line.contains(&format!("\"{method}\""))
        });
        let (_, count) = count
            .and_then(|line| line.rsplit_once(' '))
            .with_context(|| format!("{method} is not counted"))?;
        Ok(count.parse()?)
    }

    /// An etcd client that bypasses the code under test.
    pub async fn admin_of(&self, index: usize) -> anyhow::Result<etcd_client::Client> {
        let url = format!("http://127.0.0.1:{}", self.nodes[index].admin_port);
        Ok(etcd_client::Client::connect([url], None).await?)
    }

    pub async fn admin_as(
        &self,
        user: &str,
        password: &str,
    ) -> anyhow::Result<etcd_client::Client> {
        let url = format!("http://127.0.0.1:{}", self.nodes[0].admin_port);
        let options = etcd_client::ConnectOptions::new()
            .with_user(user, password)
            .with_auto_token_refresh(true);
        Ok(etcd_client::Client::connect([url], Some(options)).await?)
    }

    pub fn certificate(&self, name: &str) -> Option<PathBuf> {
        Some(self.options.certificates.as_ref()?.path(name))
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }
}
