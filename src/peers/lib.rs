//! The client of the REST API, used between members and by `ctl` (spec/rest-api.md §15).
//!
//! Every call has its own deadline from connect to the last byte. A call never retries and never decides anything.

pub mod end_to_end;
mod events;
mod identity;
mod kept;
pub mod key_file;
pub mod lifeline;
pub mod persistent;
pub mod roll_call;
pub mod tls;

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use howdah_config::{BasicAuth, Config};
use howdah_core::cluster::{ApiKey, wire};
use howdah_core::ha::observation::{Peer, PeerAnswer, Received};
use howdah_core::secret::Secret;
use howdah_core::types::{Lsn, MemberName, PgState, SystemId, Timeline};
use howdah_member::peers::{FailsafePing, FailsafeRelease};
use howdah_support::clock;
use howdah_support::dial::{self, Unresolved};
use howdah_support::http::{self, Connection, Stream};
use howdah_support::url::{authority_of, split_authority};
use howdah_tls::pem::Fingerprint;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Method, Request};
use rustix::net::sockopt;
use serde_json::{Map, Value};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use kept::KeptConnections;

pub use howdah_member::peers::{Duplicate, FailsafeError};
pub use howdah_support::url::{address_of, host_of};
pub use howdah_tls::TlsError;
pub use identity::ReportedIdentity;
pub use identity::{ExpectedIdentity, Members};

/// The size limit of a response. A longer one is an error. A status document is a few kilobytes.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The timeout for connecting, even if the caller's timeout is longer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for checking a member's identity, even if the caller's timeout is longer.
const IDENTITY_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// What a caller may configure (`ctl.*`, with `restapi.*` as fallback).
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClientSettings {
    /// Basic credentials.
    pub credentials: Option<BasicAuth>,
    /// The CA bundle that server certificates must chain to. Without one, the system's bundle is used.
    pub cacert: Option<String>,
    /// Client certificate.
    pub certfile: Option<String>,
    /// The client certificate's key, if it is not in `certfile`.
    pub keyfile: Option<String>,
    /// Passphrase of the key.
    pub keyfile_password: Option<Secret>,
    /// Whether and how server certificates are verified.
    pub verify: Verify,
}

impl ClientSettings {
    /// Returns the settings for calls between nodes. The server's chain is verified only if a client certificate is configured, and its host
    /// name never.
    #[must_use]
    pub fn for_daemon(config: &Config) -> ClientSettings {
        let verify = if config.ctl.certfile.is_some() {
            Verify::Chain
        } else {
            Verify::Nothing
        };
        ClientSettings {
            verify,
            ..ClientSettings::common(config)
        }
    }

    /// Returns the settings for `ctl`. The server is verified unless `-k` or `ctl.insecure` is given.
    #[must_use]
    pub fn for_ctl(config: &Config, insecure: bool) -> ClientSettings {
        let verify = if insecure || config.ctl.insecure {
            Verify::Nothing
        } else {
            Verify::Full
        };
        ClientSettings {
            verify,
            ..ClientSettings::common(config)
        }
    }

    fn common(config: &Config) -> ClientSettings {
        let (ctl, rest) = (&config.ctl, &config.restapi);
        ClientSettings {
            credentials: ctl
                .authentication
                .as_ref()
                .or(rest.authentication.as_ref())
                .cloned(),
            cacert: ctl
                .cacert
                .as_deref()
                .or(rest.cafile.as_deref())
                .map(path_text),
            certfile: ctl.certfile.as_deref().map(path_text),
            keyfile: ctl.keyfile.as_deref().map(path_text),
            keyfile_password: ctl.keyfile_password.clone(),
            verify: Verify::Nothing,
        }
    }
}

impl ClientSettings {
    fn files(&self) -> Fingerprint {
        Fingerprint::take(
            [&self.cacert, &self.certfile, &self.keyfile]
                .into_iter()
                .flatten(),
        )
    }
}

/// Converts a path to text. Configured paths come from text, so nothing is lost.
pub fn path_text(path: &std::path::Path) -> String {
    path.to_string_lossy().into_owned()
}

/// How much of a server's certificate is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Verify {
    /// Nothing: daemons without a client certificate, and `-k`.
    #[default]
    Nothing,
    /// The chain, not the host name: daemons with a client certificate.
    Chain,
    /// Chain and host name: ctl.
    Full,
}

/// The client for calls to other nodes. Its clones share their settings and certificates.
#[derive(Clone)]
pub struct Client {
    client_credentials: Arc<RwLock<ClientCredentials>>,
    /// The keys of the clusters that this client calls. Each Citus group has its own.
    api_keys: Arc<RwLock<Vec<ApiKey>>>,
    /// If set, the client talks only to this member.
    only: Option<Arc<ExpectedIdentity>>,
    kept: Arc<KeptConnections>,
    /// See [`Client::keeping_connections`].
    keeps_connections: bool,
}

/// The credentials that a client presents, and the certificates that it trusts.
#[derive(Clone)]
struct ClientCredentials {
    settings: ClientSettings,
    authorization: Option<String>,
    /// The fingerprint of the certificate files when they were last read.
    files: Fingerprint,
    tls: TlsConnector,
}

impl ClientCredentials {
    fn new(settings: &ClientSettings) -> Result<ClientCredentials, TlsError> {
        Ok(ClientCredentials {
            settings: settings.clone(),
            authorization: settings.credentials.as_ref().map(BasicAuth::header),
            files: settings.files(),
            tls: connector(settings)?,
        })
    }

    /// Reloads the certificates. If that fails, the old ones stay in use until the files change again.
    fn renew(&mut self) {
        self.files = self.settings.files();
        match connector(&self.settings) {
            Ok(tls) => self.tls = tls,
            Err(error) => tracing::error!("the REST client keeps its certificates: {error}"),
        }
    }
}

fn connector(settings: &ClientSettings) -> Result<TlsConnector, TlsError> {
    Ok(TlsConnector::from(Arc::new(tls::client_config(settings)?)))
}

/// An answer of any status.
#[derive(Debug, Clone)]
pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    /// The body as text.
    pub body: String,
}

/// Why there is no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The request cannot have reached the server.
    #[error("{0}")]
    NotSent(String),
    /// The request was sent, and may have been carried out.
    #[error("{0}")]
    Unanswered(String),
}

impl Client {
    /// Creates a client and loads its certificates. Without TLS settings this cannot fail.
    ///
    /// # Errors
    /// Fails if a certificate or key file is missing, unreadable or not PEM.
    pub fn new(settings: &ClientSettings) -> Result<Client, TlsError> {
        Ok(Client {
            client_credentials: Arc::new(RwLock::new(ClientCredentials::new(settings)?)),
            api_keys: Arc::default(),
            only: None,
            kept: Arc::default(),
            keeps_connections: false,
        })
    }

    /// Returns a client for this member only. Any other server at its address is asked for its identity and nothing else.
    #[must_use]
    pub fn only(&self, member: ExpectedIdentity) -> Client {
        Client {
            only: Some(Arc::new(member)),
            ..self.clone()
        }
    }

    /// Returns a client that keeps its connections open. It repeats a request that a kept connection has lost, so its requests must be idempotent.
    #[must_use]
    pub fn keeping_connections(&self) -> Client {
        Client {
            keeps_connections: true,
            ..self.clone()
        }
    }

    /// Returns a client that sends these keys instead of this one's.
    #[must_use]
    pub fn with_api_keys(&self, keys: impl IntoIterator<Item = ApiKey>) -> Client {
        Client {
            api_keys: Arc::new(RwLock::new(Vec::from_iter(keys))),
            ..self.clone()
        }
    }

    /// Makes this client and its clones send this key.
    pub fn use_api_key(&self, key: ApiKey) {
        *(self.api_keys.write()).unwrap_or_else(PoisonError::into_inner) = vec![key];
    }

    /// The headers with which this client says who it is. Keys go only where they count, because a stranger may have a member's former address.
    fn identification(&self, is_guarded: bool) -> Vec<(&'static str, String)> {
        let keys = self.api_keys.read().unwrap_or_else(PoisonError::into_inner);
        let keys = keys.iter().filter(|_| is_guarded);
        let password = self.client_credentials().authorization;
        (password.into_iter().map(|it| ("Authorization", it)))
            .chain(keys.map(|it| (API_KEY_HEADER, it.expose().to_owned())))
            .collect()
    }

    /// Whether anything answers at this address within `timeout`.
    pub async fn ping(&self, api_url: &str, timeout: Duration) -> bool {
        self.ask(Method::HEAD, api_url, "liveness", None, timeout)
            .await
            .is_ok()
    }

    /// Applies new settings to this client and its clones.
    pub fn follow(&self, settings: &ClientSettings) {
        let mut client_credentials = self
            .client_credentials
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        client_credentials.settings = settings.clone();
        client_credentials.authorization = settings.credentials.as_ref().map(BasicAuth::header);
        client_credentials.renew();
        self.kept.close_all();
    }

    fn client_credentials(&self) -> ClientCredentials {
        let client_credentials = self
            .client_credentials
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        client_credentials.clone()
    }

    /// Returns the connector for a new connection. It reloads changed certificates, because their files are renewed without notice.
    fn tls(&self) -> TlsConnector {
        let client_credentials = self.client_credentials();
        if client_credentials.files == client_credentials.settings.files() {
            return client_credentials.tls;
        }
        let mut client_credentials = self
            .client_credentials
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        client_credentials.renew();
        self.kept.close_all();
        client_credentials.tls.clone()
    }

    /// Sends one request to `<scheme and authority of api_url>/<endpoint>`. A client for one member ([`Client::only`])
    /// first checks the server's identity.
    ///
    /// # Errors
    /// Fails if there is no complete answer within `timeout`, or if another server has the member's address.
    pub async fn call(
        &self,
        method: Method,
        api_url: &str,
        endpoint: &str,
        body: Option<&str>,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let began = clock::now();
        let limit = timeout.min(IDENTITY_CHECK_TIMEOUT);
        if let Some(stranger) = self.stranger(api_url, limit).await? {
            return Err(CallError::NotSent(format!("{api_url}: {stranger}")));
        }
        let left = timeout.saturating_sub(clock::now().since(began));
        self.ask(method, api_url, endpoint, body, left).await
    }

    /// Describes the server at `api_url` if it is not the member that this client is for. Returns `None` if nothing contradicts the member's
    /// identity.
    ///
    /// # Errors
    /// Fails if the server does not answer.
    async fn stranger(&self, api_url: &str, limit: Duration) -> Result<Option<String>, CallError> {
        let Some(member) = &self.only else {
            return Ok(None);
        };
        let asked = self.ask(Method::GET, api_url, "patroni", None, limit);
        // Only the identity check was sent, so the caller's own request counts as not sent.
        let answer = asked.await.map_err(|error| match error {
            CallError::NotSent(why) | CallError::Unanswered(why) => CallError::NotSent(why),
        })?;
        Ok(member.stranger(&answer.body))
    }

    async fn ask(
        &self,
        method: Method,
        api_url: &str,
        endpoint: &str,
        body: Option<&str>,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let endpoint = endpoint.trim_start_matches('/');
        let is_guarded =
            !method.is_safe() || endpoint == "config" || endpoint.ends_with("?details=on");
        let mut request = Request::builder()
            .method(method)
            .uri(format!("/{endpoint}"));
        for (name, value) in self.identification(is_guarded) {
            request = request.header(name, value);
        }
        if body.is_some() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        let request = request
            .body(Full::new(Bytes::from(body.unwrap_or_default().to_owned())))
            .map_err(|error| CallError::NotSent(error.to_string()))?;
        self.request(api_url, request, timeout).await
    }

    /// Sends a request to the scheme and authority of `url`. Only its host and user agent headers are changed.
    pub fn request<'a>(
        &'a self,
        url: &'a str,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Answer, CallError>> {
        Box::pin(self.request_in_time(url, request, timeout))
    }

    async fn request_in_time(
        &self,
        url: &str,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let target = Target::parse(url)
            .ok_or_else(|| CallError::NotSent(format!("{url:?} is not an http(s) URL")))?;
        let mut sent = false;
        let exchange = self.exchange(&target, request, &mut sent);
        let outcome = match tokio::time::timeout(timeout, exchange).await {
            Ok(outcome) => outcome,
            Err(_) => Err(format!("no answer within {} s", timeout.as_secs_f64())),
        };
        outcome.map_err(|detail| {
            let detail = format!("{}: {detail}", target.authority);
            if sent {
                CallError::Unanswered(detail)
            } else {
                CallError::NotSent(detail)
            }
        })
    }

    async fn exchange(
        &self,
        target: &Target,
        mut request: Request<Full<Bytes>>,
        sent: &mut bool,
    ) -> Result<Answer, String> {
        address(target, &mut request)?;
        let to = (target.tls, target.authority.clone());
        if self.keeps_connections
            && let Some(mut connection) = self.kept.take(&to)
            && connection.is_reusable().await
        {
            *sent = true;
            if let Ok(answer) = send(&mut connection, request.clone()).await {
                self.kept.keep(to, connection);
                return Ok(answer);
            }
        }
        let mut connection = Connection::new(self.connect(target).await?).await?;
        *sent = true;
        let answer = send(&mut connection, request).await?;
        if self.keeps_connections {
            self.kept.keep(to, connection);
        }
        Ok(answer)
    }

    /// Opens a connection that is ready for HTTP.
    async fn connect(&self, target: &Target) -> Result<Box<dyn Stream>, String> {
        let stream = self.dial(target).await?;
        if !target.tls {
            return Ok(Box::new(stream));
        }
        Ok(Box::new(self.encrypt(target, stream).await?))
    }

    async fn dial(&self, target: &Target) -> Result<TcpStream, String> {
        let connecting =
            dial::connect(&target.host, target.port, CONNECT_TIMEOUT, Unresolved::Fail);
        let stream = connecting.await.map_err(|error| error.to_string())?;
        let _ = stream.set_nodelay(true);
        if let Err(error) = notice_silence(&stream) {
            tracing::debug!("{}: {error}", target.authority);
        }
        Ok(stream)
    }

    async fn encrypt(
        &self,
        target: &Target,
        stream: TcpStream,
    ) -> Result<TlsStream<TcpStream>, String> {
        let name = rustls::pki_types::ServerName::try_from(target.host.clone())
            .map_err(|error| error.to_string())?;
        let stream = self.tls().connect(name, stream).await;
        stream.map_err(|error| error.to_string())
    }

    /// Asks a member whether it agrees that the sender of `body` remains the leader (`POST /failsafe`, spec/rest-api.md §13).
    ///
    /// # Errors
    /// Fails unless the answer is `200 Accepted`.
    pub async fn agrees(
        &self,
        api_url: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<Option<Lsn>, FailsafeError> {
        let answer = self
            .call(Method::POST, api_url, "failsafe", Some(body), timeout)
            .await
            .map_err(|error| FailsafeError::Unreachable(error.to_string()))?;
        if answer.status != 200 || answer.body != "Accepted" {
            return Err(FailsafeError::Refused {
                status: answer.status,
                text: answer.body.chars().take(200).collect(),
            });
        }
        Ok(answer
            .headers
            .get("lsn")
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .map(Lsn))
    }

    /// `POST /lease`: asks the process `instance` to extend the members' lease of this generation.
    pub async fn extend_lease(
        &self,
        api_url: &str,
        instance: &str,
        generation: u64,
        timeout: Duration,
    ) -> Result<howdah_core::cluster::Grant, String> {
        let body = serde_json::json!({"instance": instance, "edition": generation}).to_string();
        let asking = self.ask(Method::POST, api_url, "lease", Some(&body), timeout);
        let answer = asking.await.map_err(|error| error.to_string())?;
        let document = serde_json::from_str(&answer.body).unwrap_or_default();
        let grant = wire::parse_grant(&document).filter(|_| answer.status == 200);
        grant.ok_or_else(|| format!("status {}", answer.status))
    }

    /// Implements [`Members::poll`].
    fn poll(
        &self,
        peers: impl IntoIterator<Item = (ExpectedIdentity, String)>,
        timeout: Duration,
    ) -> mpsc::Receiver<Peer> {
        let peers: Vec<_> = peers.into_iter().collect();
        let (sender, receiver) = mpsc::channel(peers.len().max(1));
        for (expected, api_url) in peers {
            let (client, sender) = (self.clone(), sender.clone());
            tokio::spawn(async move {
                let name = expected.name.clone();
                let call = client.ask(Method::GET, &api_url, "patroni", None, timeout);
                let answer = tokio::select! {
                    answer = call => answer,
                    () = sender.closed() => return,
                };
                let said = answer
                    .map_err(|error| error.to_string())
                    .and_then(|answer| match expected.stranger(&answer.body) {
                        None => Ok(answer.body),
                        Some(stranger) => Err(format!("{api_url}: {stranger}")),
                    });
                let (body, error) = match said {
                    Ok(body) => (body, None),
                    Err(error) => {
                        tracing::warn!("member {name} does not answer: {error}");
                        (String::new(), Some(error))
                    }
                };
                let peer = Peer {
                    name,
                    answer: parse_status(&body),
                    state: parse_state(&body),
                    error,
                };
                let _ = sender.send(peer).await;
            });
        }
        receiver
    }

    /// Checks whether a process other than `me` answers at `api_url` under the same name (spec/rest-api.md §15, D12; spec/packaging.md P4).
    /// The address may by now belong to another member, to a member of another cluster, or to an unrelated program. None of those count.
    pub async fn find_duplicate(
        &self,
        api_url: &str,
        me: &Identity<'_>,
        system_ids: &[SystemId],
        limit: Duration,
    ) -> Option<Duplicate> {
        let call = self.call(Method::GET, api_url, "patroni", None, limit);
        let answer = match call.await {
            Ok(answer) => answer,
            Err(CallError::NotSent(_) | CallError::Unanswered(_)) => return None,
        };
        let instance = answer.headers.get(INSTANCE_HEADER);
        if instance.is_some_and(|instance| instance.as_bytes() == me.instance.as_bytes()) {
            return None;
        }
        let mine = ExpectedIdentity {
            scope: me.scope.to_owned(),
            name: me.name.clone(),
            system_ids: system_ids.to_vec(),
        };
        if mine.stranger(&answer.body).is_some() {
            return None;
        }
        let document: Map<String, Value> = serde_json::from_str(&answer.body).ok()?;
        let identity = document.get("patroni")?.as_object()?;
        let is_told = identity.contains_key("name") && identity.contains_key("scope");
        is_told.then(|| Duplicate {
            has_data: document.contains_key("database_system_identifier"),
        })
    }
}

/// The identity of an agent process.
#[derive(Debug, Clone, Copy)]
pub struct Identity<'a> {
    pub name: &'a MemberName,
    /// The cluster's name.
    pub scope: &'a str,
    /// `NodeView::instance`.
    pub instance: &'a str,
}

/// Sets TCP keepalive so that a vanished host is noticed after half a minute, however long the call's timeout is.
fn notice_silence(stream: &TcpStream) -> std::io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(10))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(5))?;
    sockopt::set_tcp_keepcnt(stream, 4)?;
    sockopt::set_tcp_user_timeout(stream, 30_000)?;
    Ok(())
}

/// The body of `POST /failsafe`.
#[must_use]
pub fn failsafe_text(ping: &FailsafePing) -> String {
    let slots: Map<String, Value> = ping
        .slots
        .iter()
        .map(|(slot, lsn)| (slot.clone(), lsn.0.into()))
        .collect();
    serde_json::json!({
        "name": ping.name.as_str(),
        "conn_url": ping.conn_url,
        "api_url": ping.api_url,
        "slots": slots,
        "refused": ping.refused,
        "cannot_serve": ping.cannot_serve,
        "leadership": ping.leadership,
        "ttl": ping.ttl.map(|ttl| ttl.as_secs()),
    })
    .to_string()
}

/// The body of `DELETE /failsafe`.
#[must_use]
pub fn release_text(release: &FailsafeRelease) -> String {
    serde_json::json!({ "name": release.name.as_str(), "leadership": release.leadership })
        .to_string()
}

/// Carries an [`ApiKey`].
pub const API_KEY_HEADER: &str = "x-howdah-key";

/// Carries `NodeView::instance` in answers of `/patroni`.
pub const INSTANCE_HEADER: &str = "x-howdah-instance";

/// Sets the `Host` and `User-Agent` headers.
fn address(target: &Target, request: &mut Request<Full<Bytes>>) -> Result<(), String> {
    let host = HeaderValue::try_from(&target.authority).map_err(|error| error.to_string())?;
    let headers = request.headers_mut();
    headers.insert(HOST, host);
    headers.insert(
        USER_AGENT,
        HeaderValue::from_static(concat!("Howdah/", env!("CARGO_PKG_VERSION"))),
    );
    Ok(())
}

async fn send(
    connection: &mut Connection,
    request: Request<Full<Bytes>>,
) -> Result<Answer, String> {
    let (head, body) = connection
        .send(request)
        .await
        .map_err(|it| it.reason)?
        .into_parts();
    let body = http::read(body, MAX_RESPONSE_BYTES).await?;
    Ok(Answer {
        status: head.status.as_u16(),
        headers: head.headers,
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

/// Parses a status document for the leader race (spec/ha.md §6.2). Returns `None` if it is not one, or if that member's PostgreSQL does not answer.
#[must_use]
pub fn parse_status(text: &str) -> Option<PeerAnswer> {
    let document: Map<String, Value> = serde_json::from_str(text).ok()?;
    let xlog = document
        .get("xlog")
        .or_else(|| document.get("wal"))?
        .as_object()?;
    let position = |key: &str| xlog.get(key).and_then(Value::as_u64).map_or(Lsn::ZERO, Lsn);
    let in_recovery = !xlog.contains_key("location");
    let tags = document.get("tags").and_then(Value::as_object);
    Some(PeerAnswer {
        in_recovery,
        lsn: if in_recovery {
            position("received_location").max(position("replayed_location"))
        } else {
            position("location")
        },
        unreplayed: position("received_location").ahead_of(position("replayed_location")),
        lacking_slots: (document.get("lacking_slots").and_then(Value::as_u64))
            .and_then(|it| it.try_into().ok()),
        logical_slots: (document.get("logical_slots"))
            .and_then(|it| serde_json::from_value(it.clone()).ok()),
        lacks_locale: document.get("lacks_locale").and_then(Value::as_bool),
        is_missorted: document.get("missorted").and_then(Value::as_bool),
        timeline: document
            .get("timeline")
            .and_then(Value::as_u64)
            .and_then(|timeline| u32::try_from(timeline).ok())
            .filter(|timeline| *timeline > 0)
            .map(Timeline),
        system_id: document
            .get("database_system_identifier")
            .and_then(Value::as_str)
            .and_then(|id| id.parse().ok()),
        tags: tags.map(wire::parse_tags).unwrap_or_default(),
        watchdog_failed: document
            .get("watchdog_failed")
            .is_some_and(|flag| flag.as_bool() != Some(false)),
        cannot_serve: document.contains_key("cannot_serve"),
        streaming: document.get("replication_state").and_then(Value::as_str) == Some("streaming"),
        wal_link: wire::parse_wal_link(document.get("cut")),
        suspects: document
            .get("suspects")
            .and_then(Value::as_str)
            .and_then(|name| MemberName::new(name).ok()),
        received: document.get("received_from").and_then(parse_received),
        grant: document.get("members_lease").and_then(wire::parse_grant),
        replaying: in_recovery && document.get("replaying").and_then(Value::as_bool) == Some(true),
    })
}

fn parse_received(value: &Value) -> Option<Received> {
    let from = MemberName::new(value.get("leader")?.as_str()?).ok()?;
    let timeline = u32::try_from(value.get("timeline")?.as_u64()?).ok()?;
    Some(Received {
        from,
        timeline: Timeline(timeline),
    })
}

/// Returns PostgreSQL's state from a status document.
fn parse_state(text: &str) -> Option<PgState> {
    let document: Map<String, Value> = serde_json::from_str(text).ok()?;
    let state = wire::parse_state(document.get("state")?.as_str()?)?;
    // An agent says "stopped" before its first turn, although its predecessor may have left a primary running.
    let has_not_looked = state == PgState::Stopped
        && document.get("role").is_some_and(|it| it == "uninitialized")
        && document.get("dcs_last_seen").and_then(Value::as_u64) == Some(0);
    Some(if has_not_looked {
        PgState::Starting
    } else {
        state
    })
}

/// The parts of a URL that are needed to connect.
struct Target {
    tls: bool,
    host: String,
    port: u16,
    authority: String,
}

impl Target {
    fn parse(url: &str) -> Option<Target> {
        let (scheme, _) = url.split_once("://")?;
        let tls = match scheme.to_ascii_lowercase().as_str() {
            "http" => false,
            "https" => true,
            _ => return None,
        };
        let authority = authority_of(url)?;
        let (host, port) = split_authority(authority)?;
        let default = if tls { 443 } else { 80 };
        Some(Target {
            tls,
            host,
            port: port.unwrap_or(default),
            authority: authority.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::secret::Secret;
    use rustls::pki_types::PrivateKeyDer;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn urls() {
        let target = Target::parse("https://[fd00::1]:8008/patroni").unwrap();
        assert_eq!(
            (target.tls, target.host.as_str(), target.port),
            (true, "fd00::1", 8008)
        );
        assert_eq!(Target::parse("http://pg-a/patroni").unwrap().port, 80);
        assert!(
            Target::parse("ftp://x").is_none()
                && Target::parse("http://").is_none()
                && Target::parse("http://h:99999/").is_none()
        );
        assert_eq!(
            host_of("postgres://10.0.0.1:5432/postgres").as_deref(),
            Some("10.0.0.1")
        );
    }

    #[test]
    fn statuses() {
        let standby = parse_status(
            r#"{"state": "running", "role": "replica", "xlog": {"received_location": 5, "replayed_location": 7, "paused": false},
                "timeline": 3, "tags": {"nofailover": true}, "watchdog_failed": true}"#,
        )
        .unwrap();
        assert!(standby.in_recovery && standby.watchdog_failed && standby.tags.never_leads());
        assert_eq!((standby.lsn, standby.timeline), (Lsn(7), Some(Timeline(3))));
        let primary = parse_status(r#"{"xlog": {"location": 9}, "timeline": 0}"#).unwrap();
        assert_eq!(
            (primary.in_recovery, primary.lsn, primary.timeline),
            (false, Lsn(9), None)
        );
        let stopped = r#"{"state": "stopped"}"#;
        assert!(parse_status(stopped).is_none() && parse_status("<html>").is_none());
        assert_eq!(parse_state(stopped), Some(PgState::Stopped));
        let new = r#"{"state": "stopped", "role": "uninitialized", "dcs_last_seen": 0}"#;
        assert_eq!(parse_state(new), Some(PgState::Starting));
        assert!(parse_state("<html>").is_none() && parse_state("{}").is_none());
    }

    #[tokio::test]
    async fn a_refused_connection_was_never_sent() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/patroni", listener.local_addr().unwrap());
        drop(listener);
        let client = Client::new(&ClientSettings::default()).unwrap();
        let answer = client
            .call(Method::GET, &url, "patroni", None, Duration::from_secs(5))
            .await;
        assert!(matches!(answer, Err(CallError::NotSent(_))), "{answer:?}");
    }

    #[tokio::test]
    async fn only_another_process_of_the_same_name_and_cluster_is_a_namesake() {
        let name = MemberName::new("a").unwrap();
        let me = Identity {
            name: &name,
            scope: "demo",
            instance: "1",
        };
        let with_data = Some(Duplicate { has_data: true });
        let ours = ["7000000000000000001".parse().unwrap()];
        for (instance, body, expected) in [
            (
                "2",
                r#"{"database_system_identifier": "7000000000000000001", "patroni": {"name": "a", "scope": "demo"}}"#,
                with_data,
            ),
            // Another cluster of the same name.
            (
                "2",
                r#"{"database_system_identifier": "7000000000000000002", "patroni": {"name": "a", "scope": "demo"}}"#,
                None,
            ),
            ("1", r#"{"patroni": {"name": "a", "scope": "demo"}}"#, None),
            // The address has been given to another member.
            ("2", r#"{"patroni": {"name": "b", "scope": "demo"}}"#, None),
            ("2", r#"{"patroni": {"name": "a", "scope": "other"}}"#, None),
            ("2", "<html>", None),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}/patroni", listener.local_addr().unwrap());
            let client = Client::new(&ClientSettings::default()).unwrap();
            let answer = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let _ = tokio::io::AsyncReadExt::read(&mut stream, &mut request)
                    .await
                    .unwrap();
                let reply =
                    format!("HTTP/1.0 200 OK\r\n{INSTANCE_HEADER}: {instance}\r\n\r\n{body}");
                tokio::io::AsyncWriteExt::write_all(&mut stream, reply.as_bytes())
                    .await
                    .unwrap();
            };
            let asking = client.find_duplicate(&url, &me, &ours, Duration::from_secs(5));
            let (found, ()) = tokio::join!(asking, answer);
            assert_eq!(found, expected, "{instance} {body}");
        }
    }

    #[tokio::test]
    async fn a_host_that_is_gone_ends_the_longest_call() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        notice_silence(&stream).unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        let limit = sockopt::tcp_user_timeout(&stream).unwrap();
        assert!((1..=60_000).contains(&limit), "{limit} ms");
    }

    #[tokio::test]
    async fn new_settings_and_renewed_certificates_reach_every_clone() {
        let folder = tempfile::tempdir().unwrap();
        let path = |file: &str| folder.path().join(file).to_str().unwrap().to_owned();
        let renew = || {
            let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
            std::fs::write(path("ca.crt"), made.cert.pem()).unwrap();
            let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
            let config =
                rustls::ServerConfig::builder_with_provider(Arc::new(howdah_tls::provider()))
                    .with_safe_default_protocol_versions()
                    .unwrap()
                    .with_no_client_auth()
                    .with_single_cert(vec![made.cert.der().clone()], key)
                    .unwrap();
            tokio_rustls::TlsAcceptor::from(Arc::new(config))
        };
        let settings = |password: &str| ClientSettings {
            credentials: Some(BasicAuth {
                username: "u".to_owned(),
                password: Secret::new(password),
            }),
            cacert: Some(path("ca.crt")),
            verify: Verify::Full,
            ..ClientSettings::default()
        };
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://localhost:{}", server.local_addr().unwrap().port());
        let asked = async |acceptor: tokio_rustls::TlsAcceptor| {
            let (stream, _) = server.accept().await.unwrap();
            let mut stream = acceptor.accept(stream).await.unwrap();
            let mut request = vec![0; 1024];
            let length = stream.read(&mut request).await.unwrap();
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
            stream.shutdown().await.unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        };
        let acceptor = renew();
        let client = Client::new(&settings("old")).unwrap();
        let clone = client.clone();
        let call = || clone.call(Method::GET, &url, "patroni", None, Duration::from_secs(5));
        let (request, answer) = tokio::join!(asked(acceptor), call());
        assert!(request.contains("Basic dTpvbGQ="), "{request}");
        assert_eq!(answer.unwrap().status, 200);
        client.follow(&settings("new"));
        let (request, answer) = tokio::join!(asked(renew()), call());
        assert!(request.contains("Basic dTpuZXc="), "{request}");
        assert_eq!(answer.unwrap().status, 200);
    }

    #[tokio::test]
    async fn a_silent_peer_does_not_hold_up_the_others() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let quick = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = |listener: &tokio::net::TcpListener| {
            format!("http://{}/patroni", listener.local_addr().unwrap())
        };
        let client = Client::new(&ClientSettings::default()).unwrap();
        let peers = [
            (MemberName::new("silent").unwrap(), url(&silent)),
            (MemberName::new("quick").unwrap(), url(&quick)),
        ];
        let members = Members::new(client, "demo", Vec::new());
        let mut answers = members.poll(peers, Duration::from_secs(20));
        let (mut stream, _) = quick.accept().await.unwrap();
        let mut request = [0; 1024];
        let _ = tokio::io::AsyncReadExt::read(&mut stream, &mut request)
            .await
            .unwrap();
        let reply = b"HTTP/1.0 503 Service Unavailable\r\n\r\n{\"xlog\": {\"location\": 1}}";
        tokio::io::AsyncWriteExt::write_all(&mut stream, reply)
            .await
            .unwrap();
        drop(stream);
        let first = tokio::time::timeout(Duration::from_secs(5), answers.recv())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(first.name.as_str(), "quick");
        assert_eq!(first.answer.unwrap().lsn, Lsn(1));
    }
}
