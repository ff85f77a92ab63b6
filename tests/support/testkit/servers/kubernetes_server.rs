//! Kubernetes API servers that share one etcd, on free loopback ports. No controller, scheduler or node runs. So Services get no Endpoints
//! automatically, pods have an address only if a test sets one, and nothing is garbage-collected.
//!
//! In addition to the common flags ([`api_server`]), a case may need:
//! - `--watch-cache=false`, so that compaction takes effect. The cache keeps more history than etcd does.
//! - `--min-request-timeout`, the minimum duration of a watch (30 minutes by default). A watch ends within twice that time.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::api_server;
pub use super::api_server::{ADMIN, STRANGER};

use super::etcd_server::{self, Etcd};
use super::server::{Certificates, Process, script};
use crate::port::free_port;

/// The service account of our manifests.
pub const ACCOUNT: &str = "demo";

/// The kind of object that holds the cluster's state. Each kind has its own overlay in the manifests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    ConfigMaps,
    Endpoints,
}

impl Kind {
    /// The resource name in API paths, which is also the name of the overlay.
    pub fn plural(self) -> &'static str {
        match self {
            Kind::ConfigMaps => "configmaps",
            Kind::Endpoints => "endpoints",
        }
    }

    pub fn overlay(self) -> PathBuf {
        manifests().join(self.plural())
    }
}

/// The folder of our manifests.
pub fn manifests() -> PathBuf {
    crate::repository().join("compose/kubernetes")
}

/// How the servers are started.
pub struct Options {
    pub servers: usize,
    pub flags: Vec<&'static str>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            servers: 1,
            flags: Vec::new(),
        }
    }
}

/// API servers that keep their data across a restart. They are killed when this is dropped.
pub struct Kubernetes {
    servers: Vec<Server>,
    etcd: Etcd,
    certificates: Certificates,
    trust: Arc<ClientConfig>,
    options: Options,
    program: PathBuf,
    kubectl: PathBuf,
    directory: TempDir,
}

struct Server {
    port: u16,
    process: RefCell<Option<Process>>,
}

/// A response of the API server.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    /// The JSON body. A plain text body becomes a JSON string.
    pub body: Value,
}

impl Answer {
    /// Returns the body, and fails unless the status is 2xx.
    pub fn good(self) -> anyhow::Result<Value> {
        ensure!((200..300).contains(&self.status), "{self:?}");
        Ok(self.body)
    }
}

impl Kubernetes {
    /// The server shared by all cases that do not need their own. It runs as long as any of them holds a reference.
    pub async fn shared() -> anyhow::Result<Rc<Self>> {
        thread_local! {
            static SHARED: Rc<tokio::sync::Mutex<Weak<Kubernetes>>> = Rc::default();
        }
        let shared = SHARED.with(Rc::clone);
        let mut shared = shared.lock().await;
        if let Some(kubernetes) = shared.upgrade() {
            return Ok(kubernetes);
        }
        let kubernetes = Rc::new(Self::start(Options::default()).await?);
        *shared = Rc::downgrade(&kubernetes);
        Ok(kubernetes)
    }

    pub async fn start(options: Options) -> anyhow::Result<Self> {
        let certificates = Certificates::make()?;
        let directory = TempDir::new()?;
        api_server::prepare(&certificates)?;
        let kubernetes = Kubernetes {
            servers: (0..options.servers)
                .map(|_| {
                    Ok(Server {
                        port: free_port(),
                        process: RefCell::new(None),
                    })
                })
                .collect::<anyhow::Result<_>>()?,
            trust: trust(&certificates.path("ca.pem"))?,
            // Durability is not under test, so etcd can skip `fsync`.
            etcd: Etcd::start(etcd_server::Options {
                program: Some(etcd_server::newer().await?),
                flags: vec!["--unsafe-no-fsync"],
                ..etcd_server::Options::default()
            })
            .await?,
            // Fetch `kubectl` here, so that the download does not count against a case's timeout.
            kubectl: script("fetch.sh", &["trixie", "kubectl"])
                .await?
                .join("usr/bin/kubectl"),
            program: script("kubernetes.sh", &["find"])
                .await?
                .join("kube-apiserver"),
            certificates,
            options,
            directory,
        };
        for index in 0..kubernetes.servers.len() {
            kubernetes.run(index)?;
        }
        kubernetes.ready().await?;
        Ok(kubernetes)
    }

    pub fn run(&self, index: usize) -> anyhow::Result<()> {
        let log = std::fs::File::create(self.log(index))?;
        let folder = self.certificates.path("");
        let etcd = format!("http://{}", self.etcd.address(0));
        let mut command = Command::new(&self.program);
        command
            .args(api_server::flags(&folder, &etcd, self.servers[index].port))
            .args(["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"])
            .args(&self.options.flags)
            // The server writes its own files into its working directory.
            .current_dir(self.directory.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let process = Process::of(&mut command).context("cannot start kube-apiserver")?;
        *self.servers[index].process.borrow_mut() = Some(process);
        Ok(())
    }

    /// Kills a server with SIGKILL.
    pub fn kill(&self, index: usize) {
        self.servers[index].process.borrow_mut().take();
    }

    /// The process ID of a running server.
    pub fn id(&self, index: usize) -> anyhow::Result<u32> {
        let process = self.servers[index].process.borrow();
        Ok(process.as_ref().context("it does not run")?.id())
    }

    /// Freezes a server with SIGSTOP. Its connections stay open but get no answers.
    pub fn pause(&self, index: usize) -> anyhow::Result<()> {
        self.signal(index, rustix::process::Signal::STOP)
    }

    pub fn resume(&self, index: usize) -> anyhow::Result<()> {
        self.signal(index, rustix::process::Signal::CONT)
    }

    fn signal(&self, index: usize, signal: rustix::process::Signal) -> anyhow::Result<()> {
        let process = self.servers[index].process.borrow();
        process.as_ref().context("it does not run")?.signal(signal)
    }

    fn log(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("server{index}.log"))
    }

    /// Kills the servers and etcd, calls `meanwhile` with etcd's data directory, and restarts them.
    pub async fn interrupt(
        &self,
        meanwhile: impl AsyncFnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for index in 0..self.servers.len() {
            self.kill(index);
        }
        self.etcd.kill(0);
        meanwhile(&self.etcd.data(0)).await?;
        self.etcd.run(0)?;
        self.etcd.ready().await?;
        for index in 0..self.servers.len() {
            self.run(index)?;
        }
        self.ready().await
    }

    /// Waits until every running server is ready, its roles and namespaces included.
    pub async fn ready(&self) -> anyhow::Result<()> {
        for (index, server) in self.servers.iter().enumerate() {
            let mut tries = 0;
            while server.process.borrow().is_some() && !self.is_ready(index).await {
                tries += 1;
                let log = std::fs::read_to_string(self.log(index)).unwrap_or_default();
                let end = log.char_indices().rev().nth(2000).map_or(0, |(at, _)| at);
                ensure!(
                    tries < 600,
                    "kube-apiserver does not become ready: …{}",
                    &log[end..]
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    async fn is_ready(&self, index: usize) -> bool {
        let answer = self.ask_server(index, ADMIN, "GET", "/readyz", None).await;
        answer.is_ok_and(|answer| answer.status == 200)
    }

    /// `https://host:port` of a server.
    pub fn url(&self, index: usize) -> String {
        format!("https://{}", self.address(index))
    }

    pub fn address(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.servers[index].port)
    }

    pub fn addresses(&self) -> Vec<String> {
        (0..self.servers.len())
            .map(|index| self.address(index))
            .collect()
    }

    /// The path of `ca.pem`, `client.pem` or `client.key`. The client certificate is for the user `howdah`, who has no permissions.
    pub fn certificate(&self, name: &str) -> PathBuf {
        self.certificates.path(name)
    }

    /// Sends a request to the first server, bypassing the code under test. `PATCH` uses a strategic merge patch.
    pub async fn ask(
        &self,
        token: &str,
        method: &str,
        path: &str,
        body: Option<Value>,
    ) -> anyhow::Result<Answer> {
        self.ask_server(0, token, method, path, body).await
    }

    pub async fn ask_server(
        &self,
        index: usize,
        token: &str,
        method: &str,
        path: &str,
        body: Option<Value>,
    ) -> anyhow::Result<Answer> {
        let content = match method {
            "PATCH" => "application/strategic-merge-patch+json",
            _ => "application/json",
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", content);
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        self.exchange(index, request, body).await
    }

    async fn exchange(
        &self,
        index: usize,
        request: hyper::http::request::Builder,
        body: String,
    ) -> anyhow::Result<Answer> {
        let request = request
            .header("host", self.address(index))
            .body(Full::new(Bytes::from(body)))?;
        let exchange = async {
            let mut sender = self.connect(index).await?;
            let answer = sender.send_request(request).await?;
            let status = answer.status().as_u16();
            let bytes = answer.into_body().collect().await?.to_bytes();
            let body = serde_json::from_slice(&bytes)
                .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned().into());
            Ok::<_, anyhow::Error>(Answer { status, body })
        };
        tokio::time::timeout(Duration::from_secs(10), exchange).await?
    }

    /// Opens a new connection to a server. It stays open while the sender or a response is in use.
    pub async fn connect(&self, index: usize) -> anyhow::Result<SendRequest<Full<Bytes>>> {
        let stream = TcpStream::connect(self.address(index)).await?;
        let name = ServerName::try_from("127.0.0.1")?;
        let stream = TlsConnector::from(Arc::clone(&self.trust))
            .connect(name, stream)
            .await?;
        let (sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::task::spawn_local(connection);
        Ok(sender)
    }

    /// The first server's wall-clock time, from the `Date` header of a response.
    pub async fn date(&self) -> anyhow::Result<String> {
        let request = Request::get("/").header("host", self.address(0));
        let request = request.body(Full::default())?;
        let answer = self.connect(0).await?.send_request(request).await?;
        let date = answer.headers().get("date").context("no date")?;
        Ok(date.to_str()?.to_owned())
    }

    /// Creates a namespace unless it exists.
    pub async fn namespace(&self, name: &str) -> anyhow::Result<()> {
        let body = json!({ "metadata": { "name": name } });
        let answer = self
            .ask(ADMIN, "POST", "/api/v1/namespaces", Some(body))
            .await?;
        ensure!([201, 409].contains(&answer.status), "{answer:?}");
        Ok(())
    }

    /// Creates our manifests' service account, role and binding in this namespace. Returns a token with exactly those permissions.
    pub async fn member(&self, namespace: &str, kind: Kind) -> anyhow::Result<String> {
        self.namespace(namespace).await?;
        let rights = "apis/rbac.authorization.k8s.io/v1";
        for (group, plural, file) in [
            ("api/v1", "serviceaccounts", "base/serviceaccount.yaml"),
            (rights, "rolebindings", "base/rolebinding.yaml"),
            (rights, "roles", &format!("{}/role.yaml", kind.plural())),
        ] {
            let request = Request::builder()
                .method("POST")
                .uri(format!("/{group}/namespaces/{namespace}/{plural}"))
                .header("authorization", format!("Bearer {ADMIN}"))
                .header("content-type", "application/yaml");
            let object = std::fs::read_to_string(manifests().join(file))?;
            self.exchange(0, request, object).await?.good()?;
        }
        let token = self.token(namespace, None).await?;
        // Each server learns of new roles through a watch, so wait until all of them have.
        let path = format!("/api/v1/namespaces/{namespace}/{}", kind.plural());
        for index in 0..self.servers.len() {
            let mut tries = 0;
            while self
                .ask_server(index, &token, "GET", &path, None)
                .await?
                .status
                != 200
            {
                tries += 1;
                ensure!(tries < 300, "the rights of a member are not taken up");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        Ok(token)
    }

    /// Creates a token for the members' service account. If it is bound to an object, deleting that object revokes it.
    pub async fn token(
        &self,
        namespace: &str,
        while_there_is: Option<Value>,
    ) -> anyhow::Result<String> {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{ACCOUNT}/token");
        let body = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": { "expirationSeconds": 3600, "boundObjectRef": while_there_is },
        });
        let answer = self.ask(ADMIN, "POST", &path, Some(body)).await?.good()?;
        let token = answer["status"]["token"].as_str();
        Ok(token.context("no token")?.to_owned())
    }

    /// Creates a pod object that no node runs. With an address, its status is set to `Running`.
    pub async fn pod(
        &self,
        namespace: &str,
        name: &str,
        labels: &Value,
        address: Option<&str>,
    ) -> anyhow::Result<()> {
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        let body = json!({
            "metadata": { "name": name, "labels": labels },
            "spec": {
                "serviceAccountName": ACCOUNT,
                "containers": [{ "name": "howdah", "image": "howdah" }],
            },
        });
        self.ask(ADMIN, "POST", &path, Some(body)).await?.good()?;
        if let Some(address) = address {
            let body = json!({ "status": { "phase": "Running", "podIP": address } });
            let path = format!("{path}/{name}/status");
            self.ask(ADMIN, "PATCH", &path, Some(body)).await?.good()?;
        }
        Ok(())
    }

    /// Runs `kubectl` as the administrator, as a user of our manifests would. Returns its output.
    pub async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = tokio::process::Command::new(&self.kubectl)
            .args(["--server", &self.url(0), "--token", ADMIN])
            .arg("--certificate-authority")
            .arg(self.certificates.path("ca.pem"))
            .arg("--cache-dir")
            .arg(self.directory.path().join("kubectl"))
            .args(arguments)
            // Ignore the user's own settings and cluster.
            .env("KUBECONFIG", "/dev/null")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "kubectl {arguments:?}: {}",
            said.trim()
        );
        // Treat warnings as errors: they point to a mistake even though the command succeeded. The exception is discovery, which complains while
        // another case is adding Prometheus' resource definitions.
        let is_about_discovery =
            |line: &str| line.contains("couldn't get resource list for monitoring.coreos.com");
        ensure!(
            said.lines().all(is_about_discovery),
            "kubectl {arguments:?}: {}",
            said.trim()
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Lists these addresses as the API servers in the Endpoints `default/kubernetes`.
    pub async fn publish(&self, addresses: &[String]) -> anyhow::Result<()> {
        let subsets = addresses
            .iter()
            .map(|address| {
                let (ip, port) = address.rsplit_once(':').context("no port")?;
                Ok(json!({
                    "addresses": [{ "ip": ip }],
                    "ports": [{ "name": "https", "port": port.parse::<u16>()?, "protocol": "TCP" }],
                }))
            })
            .collect::<anyhow::Result<Vec<_>>>()?;
        let object = json!({
            "apiVersion": "v1",
            "kind": "Endpoints",
            "metadata": {
                "name": "kubernetes",
                "namespace": "default",
                "uid": "00000000-0000-0000-0000-000000000001",
                "creationTimestamp": "2026-01-01T00:00:00Z",
            },
            "subsets": subsets,
        });
        let put = json!({
            "key": BASE64.encode("/registry/services/endpoints/default/kubernetes"),
            "value": BASE64.encode(object.to_string()),
        });
        self.ask_etcd("/v3/kv/put", &put).await?;
        Ok(())
    }

    /// Compacts etcd, so that no watch can start from before the last change of an object.
    pub async fn compact(&self) -> anyhow::Result<()> {
        // Compact one revision past that change. At the change's own revision, its event could not be reported with the previous value.
        let put = json!({ "key": BASE64.encode("/compaction"), "value": "" });
        let answer = self.ask_etcd("/v3/kv/put", &put).await?;
        let compaction = json!({ "revision": answer["header"]["revision"], "physical": true });
        self.ask_etcd("/v3/kv/compaction", &compaction).await?;
        Ok(())
    }

    async fn ask_etcd(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        let address = self.etcd.admin_address(0);
        let body = body.to_string();
        let exchange = async {
            let mut stream = TcpStream::connect(&address).await?;
            let request = format!(
                "POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(request.as_bytes()).await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            ensure!(
                answer.lines().next().is_some_and(|l| l.contains(" 200 ")),
                "{answer}"
            );
            let (_, body) = answer.split_once("\r\n\r\n").context("no body")?;
            Ok(serde_json::from_str(body)?)
        };
        tokio::time::timeout(Duration::from_secs(5), exchange).await?
    }
}

fn trust(authority: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority)?)?;
    let provider = Arc::new(howdah_tls::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config))
}
