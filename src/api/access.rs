//! The protection that the user has configured (spec/rest-api.md §3). It checks the allowlist, the client certificate and the basic credentials, in that order.

use std::collections::BTreeMap;
use std::net::IpAddr;

use axum::http::HeaderMap;
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::uri::Authority;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use howdah_core::cluster::Cluster;
use howdah_core::types::Moment;
use howdah_support::socket_owner::LocalConnection;
use howdah_view::node::NodeView;

use super::{ApiSettings, VerifyClient};

pub(crate) use howdah_support::network::Network;

/// Resolves the allowlist once per configuration; bad items are logged and left out.
pub(crate) async fn resolve_allowlist(items: &[String]) -> Vec<Network> {
    let mut networks = Vec::new();
    for item in items
        .iter()
        .map(|item| item.trim())
        .filter(|item| !item.is_empty())
    {
        if let Some(network) = Network::parse(item) {
            networks.push(network);
        } else if item.contains('/') {
            tracing::error!(
                "Invalid value \"{item}\" in the allowlist: not a network; it is ignored"
            );
        } else {
            let found = resolve(item).await;
            if found.is_empty() {
                tracing::error!("Failed to resolve \"{item}\" from the allowlist; it is ignored");
            }
            networks.extend(found);
        }
    }
    networks
}

async fn resolve(host: &str) -> Vec<Network> {
    let lookup = tokio::net::lookup_host((host, 0));
    match tokio::time::timeout(std::time::Duration::from_secs(2), lookup).await {
        Ok(Ok(found)) => found
            .filter_map(|at| Network::parse(&at.ip().to_canonical().to_string()))
            .collect(),
        _ => Vec::new(),
    }
}

/// A refusal: the status and the text of spec §3.2.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Refused(pub u16, pub(crate) &'static str);

/// The refusal of a member without configured protection.
pub(crate) const STRANGER: Refused = Refused(
    401,
    "This needs the name and password of PostgreSQL's superuser (curl -u postgres), or patronictl. \
     To admit other callers, list their addresses in PATRONI_RESTAPI_ALLOWLIST, or set PATRONI_RESTAPI_USERNAME and PATRONI_RESTAPI_PASSWORD",
);

/// The refusal of a password that no PostgreSQL can confirm.
pub(crate) const UNCHECKED: Refused = Refused(
    503,
    "The password cannot be checked, because no member's PostgreSQL answers. \
     Try again, or run patronictl on a member. PATRONI_RESTAPI_USERNAME and PATRONI_RESTAPI_PASSWORD work without PostgreSQL",
);

/// What is known about the caller.
#[derive(Debug, Clone, Copy)]
pub struct Caller {
    pub address: IpAddr,
    pub(crate) has_certificate: bool,
    /// The connection is plain although the port has TLS.
    pub(crate) avoids_tls: bool,
    /// The connection, if it comes from loopback. A port forwarder makes strangers arrive from this host's other addresses.
    pub(crate) local: Option<LocalConnection>,
}

impl Caller {
    /// Whether the caller is a process that could read this member's files anyway.
    pub(crate) async fn is_own_user_or_root(self) -> bool {
        let Some(local) = self.local else {
            return false;
        };
        let looking = tokio::task::spawn_blocking(move || local.is_of_own_user_or_root());
        looking.await.unwrap_or(false)
    }
}

/// The rules in force.
#[derive(Debug)]
pub(crate) struct Rules {
    pub allowed: Vec<Network>,
    allowlist_given: bool,
    include_members: bool,
    certificate_wanted: bool,
    /// The whole header value that must be sent.
    expected: Option<String>,
    /// The host names that the settings give to this node.
    names: Vec<String>,
}

impl Rules {
    pub(crate) async fn new(settings: &ApiSettings) -> Rules {
        let expected = settings
            .authentication
            .as_ref()
            .map(|credentials| credentials.header());
        let verify = settings
            .tls
            .as_ref()
            .map_or(VerifyClient::None, |tls| tls.verify_client);
        Rules {
            allowed: resolve_allowlist(&settings.allowlist).await,
            allowlist_given: !settings.allowlist.is_empty(),
            include_members: settings.allowlist_include_members,
            certificate_wanted: verify != VerifyClient::None,
            expected,
            names: [Some(&settings.listen), settings.connect_address.as_ref()]
                .into_iter()
                .flatten()
                .filter_map(|address| host(address))
                .collect(),
        }
    }

    /// Whether the user has configured any protection, which then replaces that of `callers`.
    pub(crate) fn is_configured(&self) -> bool {
        self.asks_password()
            || self.certificate_wanted
            || self.allowlist_given
            || self.include_members
    }

    /// Guarded calls need a user and a password.
    pub(crate) fn asks_password(&self) -> bool {
        self.expected.is_some()
    }

    /// Whether the cluster's members count as being on the allowlist.
    pub(crate) fn includes_members(&self) -> bool {
        self.include_members
    }

    /// Guarded calls need a client certificate.
    pub(crate) fn asks_certificate(&self) -> bool {
        self.certificate_wanted
    }

    /// Checks whether a web page may make a guarded call from a user's browser, which adds the user's stored credentials and certificates.
    /// Requests from other programs carry no origin and always pass.
    ///
    /// Only a page from this node is allowed. If no authentication is required, the page's host name must also be one that an attacker cannot
    /// point at this node's address. Otherwise the attacker's page would count as ours (DNS rebinding).
    pub(crate) fn check_page(&self, headers: &HeaderMap) -> Result<(), Refused> {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let origin = text(ORIGIN.as_str());
        let origin_authority = origin
            .and_then(|origin| origin.split_once("://"))
            .map(|(_, authority)| authority);
        let is_from_here = match (text("sec-fetch-site"), origin) {
            (Some("none"), _) | (None, None) => return Ok(()),
            (Some(site), _) => site == "same-origin",
            (None, Some(_)) => origin_authority == text(HOST.as_str()),
        };
        if !is_from_here {
            return Err(Refused(403, "Access is denied"));
        }
        if self.asks_password() || self.asks_certificate() {
            return Ok(());
        }
        let name = origin_authority.or_else(|| text(HOST.as_str()));
        if name.and_then(host).is_some_and(|name| self.is_ours(&name)) {
            return Ok(());
        }
        Err(Refused(
            403,
            "Access is denied: a web page may make changes only from this node's own address, or if restapi.authentication is set",
        ))
    }

    /// Whether `name` is an IP address, a name from the settings, or a name outside any public domain.
    fn is_ours(&self, name: &str) -> bool {
        Network::parse(name).is_some()
            || !name.contains('.')
            || name.ends_with(".localhost")
            || self.names.iter().any(|ours| ours == name)
    }

    /// Checks whether a guarded call may proceed. `allowed_members` selects the members that are allowed if `allowlist_include_members` is on.
    pub(crate) async fn check(
        &self,
        caller: Caller,
        headers: &HeaderMap,
        view: &NodeView,
        now: Moment,
        allowed_members: &AllowedMembers,
    ) -> Result<(), Refused> {
        // Without an allowlist, a leader's failsafe ping must not be rejected by an API that is open to all other callers.
        let members_count = self.include_members
            && match allowed_members {
                AllowedMembers::Members(_) => true,
                AllowedMembers::FailsafeTopology => self.allowlist_given,
            };
        if self.allowlist_given || members_count {
            let peer = caller.address.to_canonical();
            let listed = self.allowed.iter().any(|network| network.contains(peer));
            let allowed =
                listed || (members_count && allowed_members.include(view, now, peer).await);
            if !allowed {
                return Err(Refused(403, "Access is denied"));
            }
        }
        // This fails closed: it also rejects a plain connection that was opened before TLS was switched on.
        if self.certificate_wanted && !caller.has_certificate {
            return Err(Refused(403, "client certificate required"));
        }
        let is_authenticated =
            self.expected.is_none() || carries(headers, self.expected.as_deref());
        match headers.get(AUTHORIZATION) {
            _ if is_authenticated => Ok(()),
            None => Err(Refused(401, "no auth header received")),
            Some(_) => Err(Refused(401, "not authenticated")),
        }
    }

    /// Whether the caller is authenticated, by a client certificate or by the configured password.
    pub(crate) fn knows(&self, caller: Caller, headers: &HeaderMap) -> bool {
        caller.has_certificate || carries(headers, self.expected.as_deref())
    }
}

/// Whether the request's `Authorization` header is `expected`.
fn carries(headers: &HeaderMap, expected: Option<&str>) -> bool {
    let both = headers.get(AUTHORIZATION).zip(expected);
    both.is_some_and(|(given, expected)| {
        equal_in_constant_time(given.as_bytes(), expected.as_bytes())
    })
}

/// The members that may call in addition to the allowlist, if `allowlist_include_members` is on.
#[derive(Debug)]
pub(crate) enum AllowedMembers {
    /// The members in the current snapshot, and those of these clusters. On a coordinator, these are the worker groups.
    Members(BTreeMap<u32, Cluster>),
    /// The members of the failsafe topology. A leader calls them while the store is unavailable (spec/ha.md §24 row 23).
    FailsafeTopology,
}

impl AllowedMembers {
    async fn include(&self, view: &NodeView, now: Moment, peer: IpAddr) -> bool {
        let urls: Vec<&str> = match self {
            AllowedMembers::Members(groups) => view
                .current_cluster(now)
                .map(AsRef::as_ref)
                .into_iter()
                .chain(groups.values())
                .flat_map(|cluster| cluster.members.values())
                .filter_map(|member| member.api_url.as_deref())
                .collect(),
            AllowedMembers::FailsafeTopology => view
                .failsafe_topology
                .iter()
                .flat_map(|topology| topology.values())
                .map(String::as_str)
                .collect(),
        };
        is_host_of_any(urls, peer).await
    }
}

/// Whether `peer` is an address of the host in one of these URLs. The names are resolved together, because that of a stopped member may take long.
pub(crate) async fn is_host_of_any(urls: Vec<&str>, peer: IpAddr) -> bool {
    let hosts = urls.into_iter().filter_map(howdah_peers::host_of);
    let mut matches: FuturesUnordered<_> = hosts
        .map(|host| async move { resolve(&host).await.iter().any(|it| it.contains(peer)) })
        .collect();
    while let Some(is_match) = matches.next().await {
        if is_match {
            return true;
        }
    }
    false
}

/// The host in `host:port`, in lower case.
fn host(authority: &str) -> Option<String> {
    let authority: Authority = authority.parse().ok()?;
    let host = authority.host().trim_end_matches('.');
    Some(host.to_ascii_lowercase())
}

/// Compares in constant time: a wrong first byte takes as long as a wrong last one.
pub(crate) fn equal_in_constant_time(a: &[u8], b: &[u8]) -> bool {
    subtle::ConstantTimeEq::ct_eq(a, b).into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use howdah_config::BasicAuth;
    use howdah_core::secret::Secret;
    use howdah_core::types::MemberName;

    use super::*;

    fn settings() -> ApiSettings {
        ApiSettings {
            authentication: Some(BasicAuth {
                username: "u".into(),
                password: Secret::new("p"),
            }),
            allowlist: vec!["10.1.2.3/16".into(), "::1".into(), "bad/99".into()],
            ..ApiSettings::default()
        }
    }

    async fn check(rules: &Rules, peer: &str, header: Option<&str>) -> Result<(), Refused> {
        let now = Moment(Duration::ZERO);
        let view = NodeView::starting(MemberName::new("a").unwrap(), "s", now);
        let mut headers = HeaderMap::new();
        if let Some(header) = header {
            headers.insert(AUTHORIZATION, header.parse().unwrap());
        }
        let caller = Caller {
            address: peer.parse().unwrap(),
            has_certificate: false,
            avoids_tls: false,
            local: None,
        };
        rules
            .check(
                caller,
                &headers,
                &view,
                now,
                &AllowedMembers::Members(BTreeMap::new()),
            )
            .await
    }

    #[tokio::test]
    async fn a_certificate_that_is_asked_for_is_asked_for_without_tls_too() {
        let mut settings = ApiSettings {
            authentication: None,
            allowlist: Vec::new(),
            ..settings()
        };
        let open = Rules::new(&settings).await;
        assert_eq!(check(&open, "10.1.2.3", None).await, Ok(()));
        settings.tls = Some(crate::TlsSettings {
            certfile: "/node.pem".to_owned(),
            keyfile: None,
            keyfile_password: None,
            cafile: None,
            ciphers: None,
            allow_plain: false,
            verify_client: VerifyClient::Required,
        });
        let closed = Rules::new(&settings).await;
        assert_eq!(
            check(&closed, "10.1.2.3", None).await,
            Err(Refused(403, "client certificate required"))
        );
    }

    #[tokio::test]
    async fn members_of_failsafe_mode_may_ask_whatever_the_store_tells() {
        let now = Moment(Duration::ZERO);
        let mut view = NodeView::starting(MemberName::new("a").unwrap(), "s", now);
        let leader = MemberName::new("b").unwrap();
        let topology = [(leader, "http://192.168.0.2:8008/patroni".to_owned())];
        view.failsafe_topology = Some(std::sync::Arc::new(topology.into_iter().collect()));
        let asks = async |peer: &str, include_members, allowed_members: &AllowedMembers| {
            let settings = ApiSettings {
                authentication: None,
                allowlist_include_members: include_members,
                ..settings()
            };
            let rules = Rules::new(&settings).await;
            let caller = Caller {
                address: peer.parse().unwrap(),
                has_certificate: false,
                avoids_tls: false,
                local: None,
            };
            let headers = HeaderMap::new();
            rules
                .check(caller, &headers, &view, now, allowed_members)
                .await
        };
        let denied = Err(Refused(403, "Access is denied"));
        let topology = &AllowedMembers::FailsafeTopology;
        let members = &AllowedMembers::Members(BTreeMap::new());
        assert_eq!(asks("192.168.0.2", true, topology).await, Ok(()));
        assert_eq!(asks("192.168.0.3", true, topology).await, denied);
        assert_eq!(asks("192.168.0.2", false, topology).await, denied);
        assert_eq!(asks("192.168.0.2", true, members).await, denied);
        assert_eq!(asks("10.1.0.1", true, topology).await, Ok(()));
    }

    #[tokio::test]
    async fn checks_in_order() {
        let rules = Rules::new(&settings()).await;
        let good = Some("Basic dTpw");
        assert_eq!(check(&rules, "10.1.9.9", good).await, Ok(()));
        assert_eq!(
            check(&rules, "::ffff:10.1.9.9", good).await,
            Ok(()),
            "D2: mapped addresses"
        );
        assert_eq!(check(&rules, "::1", good).await, Ok(()));
        assert_eq!(
            check(&rules, "10.2.0.1", good).await,
            Err(Refused(403, "Access is denied"))
        );
        assert_eq!(
            check(&rules, "10.1.0.1", None).await,
            Err(Refused(401, "no auth header received"))
        );
        for wrong in ["Basic dTpx", "Basic", "basic dTpw", "Bearer dTpw"] {
            assert_eq!(
                check(&rules, "10.1.0.1", Some(wrong)).await,
                Err(Refused(401, "not authenticated")),
                "{wrong}"
            );
        }
    }

    #[tokio::test]
    async fn a_page_whose_name_was_made_to_point_here_is_a_strangers() {
        let mut settings = ApiSettings {
            connect_address: Some("pg1.example.com:8008".into()),
            ..ApiSettings::default()
        };
        let open = Rules::new(&settings).await;
        settings.authentication = self::settings().authentication;
        let closed = Rules::new(&settings).await;
        let check = |rules: &Rules, host: &str, more: &[(&'static str, &str)]| {
            let mut headers = HeaderMap::new();
            headers.insert(HOST, host.parse().unwrap());
            for (name, value) in more {
                headers.insert(*name, value.parse().unwrap());
            }
            rules.check_page(&headers).is_ok()
        };
        for (host, is_ours) in [
            ("10.0.0.7:8008", true),
            ("[fd00::1]:8008", true),
            ("localhost:8008", true),
            ("pg1:8008", true),
            ("PG1.example.com:8008", true),
            ("pg1.example.com.evil.example:8008", false),
            ("evil.example:8008", false),
            ("evil.example", false),
        ] {
            let origin = format!("http://{host}");
            let page = [("origin", origin.as_str())];
            let fetch = [("sec-fetch-site", "same-origin")];
            assert_eq!(check(&open, host, &page), is_ours, "{host}");
            assert_eq!(check(&open, host, &fetch), is_ours, "{host}");
            // With authentication the page may pass, because the browser has no password for that name.
            assert!(check(&closed, host, &page));
            // Programs other than browsers may use any host name.
            assert!(check(&open, host, &[]));
            assert!(!check(&open, host, &[("origin", "http://elsewhere")]));
            assert!(!check(&closed, host, &[("origin", "null")]));
        }
    }

    #[test]
    fn networks() {
        let all = Network::parse("0.0.0.0/0").unwrap();
        assert!(all.contains("1.2.3.4".parse().unwrap()) && !all.contains("::1".parse().unwrap()));
        let v6 = Network::parse("fd00::/8").unwrap();
        assert!(
            v6.contains("fdab::1".parse().unwrap()) && !v6.contains("fe80::1".parse().unwrap())
        );
        assert!(
            Network::parse("::/0")
                .unwrap()
                .contains("::1".parse().unwrap())
        );
        assert_eq!(Network::parse("10.0.0.0/33"), None);
        assert_eq!(
            Network::parse("::ffff:10.0.0.0/104"),
            Network::parse("10.0.0.0/8"),
            "D2: spelled the other way round"
        );
    }
}
