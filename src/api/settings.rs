//! The settings of the REST API.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use howdah_config::{BasicAuth, Config, ServerTokens, VerifyClient};
use howdah_core::secret::Secret;
use howdah_peers::ClientSettings;
use howdah_stores::Store;
use howdah_tls::pem::Fingerprint;

use super::connections::{CLIENT_TIMEOUT, ClientTimeouts, IDLE_TIMEOUT};
use super::{MAX_CONNECTIONS, REQUEST_TIMEOUT};

/// `restapi.*` (spec §16).
#[derive(Debug, Clone, PartialEq)]
pub struct ApiSettings {
    /// `host:port`; empty host or `*` = all addresses.
    pub listen: String,
    /// If `listen` is in use, any port will do, because no other member has to find this one.
    pub may_listen_elsewhere: bool,
    /// `host:port` that others use; `None` = `listen`.
    pub connect_address: Option<String>,
    /// User and password that guarded calls need.
    pub authentication: Option<BasicAuth>,
    /// Where the key of the API is kept.
    pub data_dir: Option<std::path::PathBuf>,
    /// Present exactly when `certfile` is non-empty.
    pub tls: Option<TlsSettings>,
    /// Networks, addresses and host names that guarded calls may come from; empty = all.
    pub allowlist: Vec<String>,
    /// Members of the cluster count as allowed.
    pub allowlist_include_members: bool,
    /// Added to every normal answer.
    pub http_extra_headers: Vec<(String, String)>,
    /// Added to answers over TLS. These override `http_extra_headers`.
    pub https_extra_headers: Vec<(String, String)>,
    /// The backlog of the listening socket. At least 4096 is used.
    pub request_queue_size: u32,
    /// See [`config::RestApi::handshake_timeout`].
    pub handshake_timeout: Option<Duration>,
    /// See [`config::RestApi::request_timeout`].
    pub request_timeout: Option<Duration>,
    /// `original`, `productonly` or `minimal`, in any case.
    pub server_tokens: String,
    /// The limit on connections that have sent data. It is lowered if the process may not open that many files.
    pub max_connections: usize,
    /// How long a request may wait for the agent or the store before it is answered with 503.
    pub time_limit: Duration,
    /// How this node calls its peers (precheck of a switchover).
    pub client: ClientSettings,
}

impl Default for ApiSettings {
    fn default() -> Self {
        ApiSettings {
            listen: "127.0.0.1:8008".to_owned(),
            may_listen_elsewhere: false,
            connect_address: None,
            authentication: None,
            data_dir: None,
            tls: None,
            allowlist: Vec::new(),
            allowlist_include_members: false,
            http_extra_headers: Vec::new(),
            https_extra_headers: Vec::new(),
            request_queue_size: 5,
            handshake_timeout: None,
            request_timeout: None,
            server_tokens: "original".to_owned(),
            max_connections: MAX_CONNECTIONS,
            time_limit: REQUEST_TIMEOUT,
            client: ClientSettings::default(),
        }
    }
}

impl ApiSettings {
    pub(super) fn client_timeouts(&self) -> ClientTimeouts {
        let first = self.handshake_timeout.filter(|_| self.tls.is_some());
        ClientTimeouts {
            // A silent connection costs next to nothing, and browsers open some in advance.
            silence: first.or(self.request_timeout).unwrap_or(IDLE_TIMEOUT),
            handshake: self.handshake_timeout.unwrap_or(CLIENT_TIMEOUT),
            request: self.request_timeout.unwrap_or(CLIENT_TIMEOUT),
        }
    }

    /// Builds the settings from a node's configuration.
    #[must_use]
    pub fn from_config(config: &Config) -> ApiSettings {
        let rest = &config.restapi;
        let tls = rest.certfile.as_ref().map(|certfile| TlsSettings {
            certfile: howdah_peers::path_text(certfile),
            keyfile: rest.keyfile.as_deref().map(howdah_peers::path_text),
            keyfile_password: rest.keyfile_password.clone(),
            cafile: rest.cafile.as_deref().map(howdah_peers::path_text),
            ciphers: rest.ciphers.clone(),
            allow_plain: rest.allow_plain,
            verify_client: rest.verify_client,
        });
        let server_tokens = match rest.server_tokens {
            ServerTokens::Original => "original",
            ServerTokens::Minimal => "minimal",
            ServerTokens::ProductOnly => "productonly",
        };
        ApiSettings {
            listen: rest.listen.or_port(8008).to_string(),
            may_listen_elsewhere: config.bootstrap.is_alone,
            connect_address: Some(rest.connect_address.to_string()),
            authentication: rest.authentication.clone(),
            data_dir: Some(config.postgresql.data_dir.clone()),
            tls,
            allowlist: rest.allowlist.clone(),
            allowlist_include_members: rest.allowlist_include_members,
            http_extra_headers: Vec::from_iter(rest.http_extra_headers.clone()),
            https_extra_headers: Vec::from_iter(rest.https_extra_headers.clone()),
            request_queue_size: rest.request_queue_size,
            handshake_timeout: rest.handshake_timeout,
            request_timeout: rest.request_timeout,
            server_tokens: server_tokens.to_owned(),
            client: ClientSettings::for_daemon(config),
            ..ApiSettings::default()
        }
    }
}

/// Files and rules of the TLS listener (spec §3.3).
#[derive(Debug, Clone, PartialEq)]
pub struct TlsSettings {
    /// PEM chain.
    pub certfile: String,
    /// Key, if not in `certfile`.
    pub keyfile: Option<String>,
    /// Passphrase of an encrypted key.
    pub keyfile_password: Option<Secret>,
    /// CA bundle for client certificates.
    pub cafile: Option<String>,
    /// An OpenSSL cipher list; it chooses among the ciphers of TLS 1.2.
    pub ciphers: Option<String>,
    /// Whether clients must show a certificate.
    pub verify_client: VerifyClient,
    /// Whether requests that change nothing are also answered without TLS.
    pub allow_plain: bool,
}

impl TlsSettings {
    pub(super) fn files(&self) -> Fingerprint {
        Fingerprint::take(
            std::iter::once(&self.certfile)
                .chain(&self.keyfile)
                .chain(&self.cafile),
        )
    }
}

/// Holds the store once it is open. The API's port opens before that (D12).
pub type StoreSlot = Arc<OnceLock<Store>>;
