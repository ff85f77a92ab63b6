//! The section `restapi`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use howdah_core::secret::Secret;

use super::super::HostPort;
use super::super::reader::Reader;
use super::connect_address;

/// User and password of basic authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BasicAuth {
    pub username: String,
    pub password: Secret,
}

impl BasicAuth {
    /// The `Authorization` header: `Basic …`.
    #[must_use]
    pub fn header(&self) -> String {
        let pair = format!("{}:{}", self.username, self.password.expose());
        format!(
            "Basic {}",
            base64::engine::general_purpose::STANDARD.encode(pair)
        )
    }

    /// Reads such a header.
    #[must_use]
    pub fn from_header(header: &str) -> Option<BasicAuth> {
        let pair = base64::engine::general_purpose::STANDARD.decode(header.strip_prefix("Basic ")?);
        let pair = String::from_utf8(pair.ok()?).ok()?;
        let (username, password) = pair.split_once(':')?;
        Some(BasicAuth {
            username: username.to_owned(),
            password: Secret::new(password),
        })
    }
}

/// Which requests need a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyClient {
    None,
    /// A client certificate is required for requests that change something.
    Optional,
    /// A client certificate is required for all requests.
    Required,
}

/// The level of detail in the `Server` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerTokens {
    Original,
    Minimal,
    ProductOnly,
}

/// Section `restapi`.
#[derive(Debug, Clone, PartialEq)]
pub struct RestApi {
    /// The host and port to listen on. An empty host or `*` means all addresses.
    pub listen: HostPort,
    /// The address at which others reach the API. It always has a port.
    pub connect_address: HostPort,
    /// `connect_address` is configured, or that of `listen`. Otherwise it is this host's present address.
    pub has_fixed_address: bool,
    /// The credentials that unsafe (state-changing) requests must carry.
    pub authentication: Option<BasicAuth>,
    /// The server certificate, which turns HTTPS on.
    pub certfile: Option<PathBuf>,
    /// Server key.
    pub keyfile: Option<PathBuf>,
    /// Password of the key.
    pub keyfile_password: Option<Secret>,
    /// The CA certificates for verifying client certificates.
    pub cafile: Option<PathBuf>,
    /// OpenSSL cipher list.
    pub ciphers: Option<String>,
    /// Whether requests that change nothing are also answered without TLS.
    pub allow_plain: bool,
    pub verify_client: VerifyClient,
    /// The hosts and networks that may send unsafe requests. If empty, the address does not matter.
    pub allowlist: Vec<String>,
    /// Members of the cluster count as being on the allowlist.
    pub allowlist_include_members: bool,
    /// Headers that are added to every response.
    pub http_extra_headers: BTreeMap<String, String>,
    /// Headers that are added to responses over TLS, in addition to `http_extra_headers`.
    pub https_extra_headers: BTreeMap<String, String>,
    /// The backlog of the listening socket.
    pub request_queue_size: u32,
    /// How long a client may take for the TLS handshake.
    pub handshake_timeout: Option<Duration>,
    /// How long a client may take for the head of its first request, and for the body of each.
    pub request_timeout: Option<Duration>,
    /// `Server` header.
    pub server_tokens: ServerTokens,
    /// Whether `/primary` requires a PostgreSQL that takes writes. Otherwise the leader key is enough, as in Patroni.
    pub primary_when_writable: bool,
}

/// The default port of a router's status listener. Patroni's examples use it for HAProxy's statistics.
pub(super) const STATUS_PORT: u16 = 7000;

/// Reads the REST API's user and password, in the current form or the legacy `auth: user:password`. Any value that cannot be understood is a fault,
/// because without credentials anyone could control the node.
pub(super) fn basic_auth(reader: &mut Reader<'_>, section: &str) -> Option<BasicAuth> {
    let key = format!("{section}.authentication");
    if !reader.is_given(&key) {
        let old = format!("{section}.auth");
        let text = reader.text(&old)?;
        return match text.split_once(':') {
            Some((username, password)) if !username.is_empty() && !password.is_empty() => {
                Some(BasicAuth {
                    username: username.to_owned(),
                    password: Secret::new(password),
                })
            }
            _ => {
                reader.fault(&old, "is not `user:password`, in quotes");
                None
            }
        };
    }
    let section = reader.map(&key)?;
    let (user_key, password_key) = (format!("{key}.username"), format!("{key}.password"));
    match (reader.text(&user_key), reader.secret(&password_key)) {
        (Some(username), Some(password)) => Some(BasicAuth { username, password }),
        (None, None) if section.is_empty() => None,
        (None, None) => {
            reader.fault(&key, "has neither a username nor a password");
            None
        }
        (Some(_), None) => {
            reader.fault(&user_key, format!("is given without {password_key}"));
            None
        }
        (None, Some(_)) => {
            reader.fault(&password_key, format!("is given without {user_key}"));
            None
        }
    }
}

/// Reads whole seconds. As in Patroni, a value below one second counts as one.
fn timeout(reader: &mut Reader<'_>, key: &str) -> Option<Duration> {
    let seconds = reader.integer(key, i64::MIN, i64::from(i32::MAX))?;
    Some(Duration::from_secs(seconds.max(1).unsigned_abs()))
}

pub(super) fn rest_api(reader: &mut Reader<'_>, host: &super::super::Host) -> Option<RestApi> {
    let listen = reader
        .address("restapi.listen")
        .map(|address| address.or_port(8008));
    let connect = listen.as_ref().and_then(|listen| {
        connect_address(
            reader,
            "restapi.connect_address",
            &listen.host,
            listen.port.unwrap_or(8008),
            host,
        )
    });
    let verify = [
        ("none", VerifyClient::None),
        ("optional", VerifyClient::Optional),
        ("required", VerifyClient::Required),
    ];
    let tokens = [
        ("original", ServerTokens::Original),
        ("minimal", ServerTokens::Minimal),
        ("productonly", ServerTokens::ProductOnly),
    ];
    let hosts = listen.iter().zip(&connect);
    let api = RestApi {
        has_fixed_address: reader.get("restapi.connect_address").is_some()
            || hosts
                .into_iter()
                .any(|(listen, connect)| listen.host == connect.host),
        listen: listen.unwrap_or(HostPort {
            host: String::new(),
            port: None,
        }),
        connect_address: connect.clone().unwrap_or(HostPort {
            host: String::new(),
            port: None,
        }),
        authentication: basic_auth(reader, "restapi"),
        certfile: reader.path("restapi.certfile"),
        keyfile: reader.path("restapi.keyfile"),
        keyfile_password: reader.secret("restapi.keyfile_password"),
        cafile: reader.path("restapi.cafile"),
        ciphers: reader.text("restapi.ciphers"),
        allow_plain: reader.boolean("restapi.allow_plain").unwrap_or(false),
        verify_client: reader
            .word("restapi.verify_client", &verify)
            .unwrap_or(VerifyClient::None),
        allowlist: reader.texts("restapi.allowlist").unwrap_or_default(),
        allowlist_include_members: reader
            .boolean("restapi.allowlist_include_members")
            .unwrap_or(false),
        http_extra_headers: reader
            .text_map("restapi.http_extra_headers")
            .unwrap_or_default(),
        https_extra_headers: reader
            .text_map("restapi.https_extra_headers")
            .unwrap_or_default(),
        request_queue_size: reader
            .unsigned("restapi.request_queue_size", 4096)
            .unwrap_or(5),
        handshake_timeout: timeout(reader, "restapi.handshake_timeout"),
        request_timeout: timeout(reader, "restapi.request_timeout"),
        server_tokens: reader
            .word("restapi.server_tokens", &tokens)
            .unwrap_or(ServerTokens::Original),
        primary_when_writable: reader
            .word(
                "restapi.primary_when",
                &[("lock", false), ("writable", true)],
            )
            .unwrap_or(false),
    };
    if api.allow_plain && api.verify_client == VerifyClient::Required {
        reader.fault("restapi.allow_plain", "would answer clients that restapi.verify_client: required keeps out; remove one of them");
    }
    if api.keyfile.is_some() && api.certfile.is_none() {
        reader.fault("restapi.keyfile", "is given without restapi.certfile");
    }
    connect.map(|_| api)
}
