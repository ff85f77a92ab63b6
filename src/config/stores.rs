//! The store sections (spec/configuration.md §3.7): which one is used, and all its keys.
//!
//! Every section parses even where this build has no backend for it; `dcs::open` refuses it later.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use howdah_core::percent;
use howdah_core::secret::Secret;
use serde_json::{Map, Value};

use super::reader::Reader;
use super::store_table::{STORE_SECTIONS, STORES, StoreKind};
use super::{Fault, HostPort, Source, value};

/// The store in use.
#[derive(Debug, Clone, PartialEq)]
pub enum DcsSection {
    Consul(Consul),
    Etcd(Etcd),
    Etcd3(Etcd),
    Exhibitor(Exhibitor),
    Kubernetes(Kubernetes),
    Raft(Raft),
    Zookeeper(Zookeeper),
}

impl DcsSection {
    /// Patroni's name of the section.
    #[must_use]
    pub fn name(&self) -> &'static str {
        let kind = match self {
            DcsSection::Consul(_) => StoreKind::Consul,
            DcsSection::Etcd(_) => StoreKind::Etcd,
            DcsSection::Etcd3(_) => StoreKind::Etcd3,
            DcsSection::Exhibitor(_) => StoreKind::Exhibitor,
            DcsSection::Kubernetes(_) => StoreKind::Kubernetes,
            DcsSection::Raft(_) => StoreKind::Raft,
            DcsSection::Zookeeper(_) => StoreKind::Zookeeper,
        };
        kind.row().section
    }

    /// The store's servers whose addresses are configured, each as `host:port`. For the embedded store, these are the other nodes.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        let bare = |url: &String| {
            let (_, address) = url.split_once("://").unwrap_or(("", url));
            address.to_owned()
        };
        match self {
            DcsSection::Consul(consul) => vec![bare(&consul.url)],
            DcsSection::Etcd(etcd) | DcsSection::Etcd3(etcd) => {
                etcd.endpoints.iter().map(bare).collect()
            }
            DcsSection::Exhibitor(exhibitor) => {
                let hosts = exhibitor.hosts.iter();
                hosts
                    .map(|host| format!("{host}:{}", exhibitor.port))
                    .collect()
            }
            DcsSection::Kubernetes(_) => Vec::new(),
            DcsSection::Raft(raft) => raft.partner_addrs.clone(),
            DcsSection::Zookeeper(zookeeper) => {
                let hosts = zookeeper.hosts.iter().map(|host| host.split('/').next());
                let hosts = hosts.flatten().filter_map(|host| host.parse().ok());
                hosts
                    .map(|host: HostPort| host.or_port(2181).to_string())
                    .collect()
            }
        }
    }
}

/// Files of a TLS client.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsFiles {
    /// The file of trusted CA certificates.
    pub cacert: Option<PathBuf>,
    /// The client certificate. Without `key`, this PEM file must also hold the key.
    pub cert: Option<PathBuf>,
    /// Client key.
    pub key: Option<PathBuf>,
}

/// Sections `etcd` and `etcd3`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Etcd {
    /// Base URLs in the order in which they are tried: `http://host:port`. From `proxy`, `url`, `hosts` or `host`.
    pub endpoints: Vec<String>,
    /// SRV discovery domain; tried first.
    pub srv: Option<String>,
    /// Suffix of the SRV service name.
    pub srv_suffix: Option<String>,
    /// Whether to use `https` rather than `http`.
    pub https: bool,
    /// Whether to use only `endpoints`, without discovering other servers.
    pub use_proxies: bool,
    pub username: Option<String>,
    pub password: Option<Secret>,
    pub tls: TlsFiles,
}

impl Etcd {
    /// User and password, where both are given.
    #[must_use]
    pub fn credentials(&self) -> Option<(String, Secret)> {
        self.username.clone().zip(self.password.clone())
    }
}

/// Section `consul`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Consul {
    /// Base URL: `http://127.0.0.1:8500`.
    pub url: String,
    /// ACL token.
    pub token: Option<Secret>,
    /// Verify the certificate.
    pub verify: bool,
    pub tls: TlsFiles,
    /// The data centre, or `None` for the agent's own.
    pub dc: Option<String>,
    /// The consistency mode of the watch: `default`, `consistent` or `stale`. Reads that must be current are always consistent.
    pub consistency: String,
    /// The health checks that are tied to the session.
    pub checks: Vec<String>,
    /// Whether to register the members as a Consul service.
    pub register_service: bool,
    /// Tags of the service.
    pub service_tags: Vec<String>,
    /// The interval of the service's health check.
    pub service_check_interval: String,
    /// The TLS server name for the service's health check.
    pub service_check_tls_server_name: Option<String>,
}

/// Section `zookeeper`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Zookeeper {
    /// The servers, each as `host:port`. The last one may end in a path (the chroot) that prefixes all keys.
    pub hosts: Vec<String>,
    pub use_ssl: bool,
    /// Verify the certificate.
    pub verify: bool,
    /// Whether to also verify the host name in the certificate. Patroni's client does not check that.
    pub check_hostname: bool,
    pub tls: TlsFiles,
    /// Password of the key.
    pub key_password: Option<Secret>,
    /// The ACL of every node that this member creates: principal → permissions.
    pub set_acls: BTreeMap<String, Vec<String>>,
    /// Scheme → credential, sent when a connection is made.
    pub auth_data: BTreeMap<String, Secret>,
}

/// Section `exhibitor`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exhibitor {
    /// The Exhibitor hosts to ask at the start, and whenever none of the discovered ones answers.
    pub hosts: Vec<String>,
    pub port: u16,
    /// The time between polls.
    pub poll_interval: Duration,
    /// The settings for ZooKeeper. Their `hosts` is empty.
    pub zookeeper: Zookeeper,
}

/// Section `kubernetes`.
#[derive(Debug, Clone, PartialEq)]
pub struct Kubernetes {
    /// The labels on all of the cluster's objects.
    pub labels: BTreeMap<String, String>,
    /// The label that has the cluster's name.
    pub scope_label: String,
    /// The label that has a pod's role.
    pub role_label: String,
    /// The role label's value on the leader.
    pub leader_label_value: String,
    /// The role label's value on a replica.
    pub follower_label_value: String,
    /// The role label's value on the leader of a standby cluster.
    pub standby_leader_label_value: String,
    /// A second label that has the role.
    pub tmp_role_label: Option<String>,
    /// The labels that a pod has while its data directory is being created.
    pub bootstrap_labels: BTreeMap<String, String>,
    pub namespace: String,
    pub context: String,
    /// Whether to use Endpoints instead of ConfigMaps.
    pub use_endpoints: bool,
    /// The pod's address, or `None` for the one that Kubernetes reports.
    pub pod_ip: Option<String>,
    /// The ports of the leader's Endpoints, each as `{name, port, protocol}`. An empty list means port 5432.
    pub ports: Vec<Map<String, Value>>,
    /// Whether to connect to the API servers directly instead of through their Service.
    pub bypass_api_service: bool,
    pub cacert: Option<PathBuf>,
    /// The status codes that are retried in addition to 408, 429 and all 5xx.
    pub retriable_http_codes: Vec<u16>,
}

/// Section `raft`: the embedded store.
#[derive(Debug, Clone, PartialEq)]
pub struct Raft {
    /// This node's `host:port` as the others see it, or `None` if this member is only a client of the store.
    pub self_addr: Option<String>,
    /// `host:port` on which a node listens.
    pub bind_addr: String,
    /// The other nodes of the store. Empty if this node is the only one.
    pub partner_addrs: Vec<String>,
    /// The nodes that keep their votes while they are stopped. If it is empty, all do.
    pub permanent_addrs: Vec<String>,
    /// The directory of the Raft log.
    pub data_dir: PathBuf,
    /// Shared password.
    pub password: Option<Secret>,
    /// A second password, which is accepted too, and tried if the first is refused.
    pub other_password: Option<Secret>,
    /// No address is configured for the store, so the node is not on the network and `bind_addr` does not apply. Only processes that can read its directory reach it.
    pub is_private: bool,
    /// No peer without the password is admitted, not even while the nodes get their first one.
    pub needs_password: bool,
    /// Shortest election timeout.
    pub min_timeout: Duration,
    /// Longest election timeout.
    pub max_timeout: Duration,
    /// How long a connection may be silent before it counts as lost.
    pub connection_timeout: Duration,
    /// The time between heartbeats.
    pub append_entries_period: Duration,
    /// Accepted for compatibility with Patroni, where it is the time between attempts to connect.
    pub connection_retry_time: Duration,
    /// Accepted for compatibility with Patroni, where a Raft leader without a majority steps down after this time.
    pub leader_fallback_timeout: Duration,
}

/// Reads the section of the store in use. Without any store section or configuration file, the default is an embedded store of one node.
pub(crate) fn section(
    reader: &mut Reader<'_>,
    source: &Source,
    parent_dir: Option<PathBuf>,
) -> Option<DcsSection> {
    // The old spelling: exhibitor inside zookeeper (§2.4).
    if reader.is_given("zookeeper.exhibitor") {
        return exhibitor(reader, "zookeeper.exhibitor").map(DcsSection::Exhibitor);
    }
    let given = |section: &&&str| {
        let value = reader.layers.local.get(**section);
        value.is_some_and(|value| !value.is_null())
    };
    let present: Vec<&str> = STORE_SECTIONS.iter().filter(given).copied().collect();
    if let [used, others @ ..] = present.as_slice()
        && !others.is_empty()
    {
        // A member that was given only one of the stores would form a separate cluster there.
        if reader.layers.from_file {
            reader.warnings.push(format!(
                "several stores are configured: {used} is used, {} is not; remove the one you do not want",
                others.join(", ")
            ));
        } else {
            let mut variables = present
                .iter()
                .filter_map(|section| reader.layers.variable_in(section));
            let first = variables.next().unwrap_or(used);
            let others: Vec<&str> = variables.collect();
            let fault = Fault::new(
                first,
                format!(
                    "names a different store than {}: only one can be used; remove the one you do not want",
                    others.join(", ")
                ),
            );
            reader.faults.push(fault);
        }
    }
    let used = STORES.iter().find(|row| present.contains(&row.section));
    match used.map(|row| row.kind) {
        Some(StoreKind::Consul) => consul(reader).map(DcsSection::Consul),
        Some(StoreKind::Etcd) => etcd(reader, "etcd").map(DcsSection::Etcd),
        Some(StoreKind::Etcd3) => etcd(reader, "etcd3").map(DcsSection::Etcd3),
        Some(StoreKind::Exhibitor) => exhibitor(reader, "exhibitor").map(DcsSection::Exhibitor),
        Some(StoreKind::Kubernetes) => kubernetes(reader).map(DcsSection::Kubernetes),
        Some(StoreKind::Zookeeper) => {
            zookeeper(reader, "zookeeper", true).map(DcsSection::Zookeeper)
        }
        Some(StoreKind::Raft) => raft(reader, source, parent_dir).map(DcsSection::Raft),
        // Only a file must name a store. `PATRONI_CONFIGURATION` counts as part of the environment, which need not.
        None if source.sources.path.is_some() => {
            reader.fault(
                "configuration",
                format!("Can not find suitable configuration of distributed configuration store\nAvailable implementations: {}", STORE_SECTIONS.join(", ")),
            );
            None
        }
        None => match &source.sources.environment.misspelt_store {
            // Each member would otherwise become a cluster of its own.
            Some(name) => {
                reader.fault(
                    name,
                    "is not a known variable, and no other one names a store",
                );
                None
            }
            None => raft(reader, source, parent_dir).map(DcsSection::Raft),
        },
    }
}

fn tls(reader: &mut Reader<'_>, section: &str) -> TlsFiles {
    TlsFiles {
        // Patroni's etcd and Consul clients also accept `ca_cert`, the name that their libraries use.
        cacert: ["cacert", "ca_cert"]
            .iter()
            .find_map(|name| reader.path(&format!("{section}.{name}"))),
        cert: reader.path(&format!("{section}.cert")),
        key: reader.path(&format!("{section}.key")),
    }
}

/// How a server's port is chosen.
#[derive(Clone, Copy)]
enum Port {
    /// The default for an address that has no port.
    DefaultValue(u16),
    /// A port that overrides the one in the address.
    Given(u16),
}

/// The base URL of a server that is written as `host[:port]` or as a URL. A URL's own scheme overrides `scheme`.
fn endpoint(
    reader: &mut Reader<'_>,
    key: &str,
    scheme: &str,
    server: &str,
    port: Port,
) -> Option<String> {
    let server = server.trim().trim_matches(['\'', '"']);
    let (scheme, rest) = server.split_once("://").unwrap_or((scheme, server));
    let address = rest.split('/').next().unwrap_or_default();
    match address.parse::<HostPort>() {
        Ok(address) => {
            let address = match port {
                Port::DefaultValue(port) => address.or_port(port),
                Port::Given(port) => HostPort {
                    port: Some(port),
                    ..address
                },
            };
            Some(format!("{scheme}://{address}"))
        }
        Err(error) => {
            reader.fault(key, error.to_string());
            None
        }
    }
}

/// Takes user and password out of a URL.
fn take_credentials(url: &str) -> (String, Option<(String, Option<Secret>)>) {
    let Some((scheme, rest)) = url.split_once("://") else {
        return (url.to_owned(), None);
    };
    let end = rest.find('/').unwrap_or(rest.len());
    let Some((user, host)) = rest[..end].rsplit_once('@') else {
        return (format!("{scheme}://{rest}"), None);
    };
    let (name, password) = match user.split_once(':') {
        Some((name, password)) => (name, Some(Secret::new(percent::decoded(password)))),
        None => (user, None),
    };
    (
        format!("{scheme}://{host}{}", &rest[end..]),
        Some((percent::decoded(name), password)),
    )
}

fn etcd(reader: &mut Reader<'_>, section: &str) -> Option<Etcd> {
    let key = |name: &str| format!("{section}.{name}");
    let mut https = reader
        .word(&key("protocol"), &[("http", false), ("https", true)])
        .unwrap_or(false);
    let own_port = reader.is_given(&key("port"));
    let port = reader.port(&key("port")).unwrap_or(2379);
    let mut use_proxies = reader.boolean(&key("use_proxies")).unwrap_or(false);
    let mut username = reader.text(&key("username"));
    let mut password = reader.secret(&key("password"));
    let proxy = reader.text(&key("proxy"));
    use_proxies |= proxy.is_some();
    let srv = ["srv", "discovery_srv", "srv_domain"]
        .iter()
        .find_map(|name| reader.text(&key(name)));
    let tls = tls(reader, section);
    let scheme = if https { "https" } else { "http" };
    let (from, servers, port) = if let Some(url) = proxy.or_else(|| reader.text(&key("url"))) {
        let (url, credentials) = take_credentials(&url);
        // The URL's user overrides the keys. If the URL has none, the keys stay; Patroni loses them, which §10 calls a defect.
        if let Some((name, secret)) = credentials {
            username = Some(name);
            password = secret;
        }
        https = url.starts_with("https://");
        (key("url"), vec![url], Port::DefaultValue(2379))
    } else if let Some(hosts) = reader.texts(&key("hosts")) {
        (key("hosts"), hosts, Port::DefaultValue(port))
    } else {
        // `host` may list several servers, like `hosts`.
        let port = if own_port {
            Port::Given(port)
        } else {
            Port::DefaultValue(port)
        };
        (
            key("host"),
            reader.texts(&key("host")).unwrap_or_default(),
            port,
        )
    };
    let mut endpoints = Vec::new();
    for server in &servers {
        endpoints.extend(endpoint(reader, &from, scheme, server, port));
    }
    if endpoints.len() < servers.len() {
        return None;
    }
    if endpoints.is_empty() && srv.is_none() {
        reader.missing(
            &key("hosts"),
            section,
            "needs one of hosts, host, url, proxy, srv",
        );
        return None;
    }
    Some(Etcd {
        endpoints,
        srv,
        srv_suffix: reader.text(&key("srv_suffix")),
        https,
        use_proxies,
        username,
        password,
        tls,
    })
}

fn consul(reader: &mut Reader<'_>) -> Option<Consul> {
    let tls = tls(reader, "consul");
    let scheme = reader
        .text("consul.scheme")
        .unwrap_or_else(|| "http".to_owned());
    let own_port = reader.port("consul.port");
    let default_port = Port::DefaultValue(8500);
    let url = match reader.text("consul.url") {
        Some(url) => endpoint(reader, "consul.url", &scheme, &url, default_port)?,
        None => {
            let port = own_port.map_or(default_port, Port::Given);
            let host = reader.text("consul.host")?;
            endpoint(reader, "consul.host", &scheme, &host, port)?
        }
    };
    let words = [
        ("default", "default"),
        ("consistent", "consistent"),
        ("stale", "stale"),
    ];
    Some(Consul {
        url,
        token: reader.secret("consul.token"),
        verify: reader.boolean("consul.verify").unwrap_or(true),
        tls,
        dc: reader.text("consul.dc"),
        consistency: reader
            .word("consul.consistency", &words)
            .unwrap_or("default")
            .to_owned(),
        checks: reader.texts("consul.checks").unwrap_or_default(),
        register_service: reader.boolean("consul.register_service").unwrap_or(false),
        service_tags: reader.texts("consul.service_tags").unwrap_or_default(),
        service_check_interval: reader
            .text("consul.service_check_interval")
            .unwrap_or_else(|| "5s".to_owned()),
        service_check_tls_server_name: reader.text("consul.service_check_tls_server_name"),
    })
}

fn zookeeper(reader: &mut Reader<'_>, section: &str, own_hosts: bool) -> Option<Zookeeper> {
    let key = |name: &str| format!("{section}.{name}");
    let hosts = if own_hosts {
        reader.texts(&key("hosts")).unwrap_or_default()
    } else {
        Vec::new()
    };
    if own_hosts && hosts.is_empty() {
        reader.fault(&key("hosts"), "is required: the servers, host:port each");
        return None;
    }
    let mut set_acls = BTreeMap::new();
    for (principal, permissions) in reader.map(&key("set_acls")).unwrap_or_default() {
        let permissions = match &permissions {
            Value::Array(items) => items.iter().map(value::text).collect(),
            other => vec![value::text(other)],
        };
        const ACL_PERMISSIONS: [&str; 6] = ["CREATE", "READ", "WRITE", "DELETE", "ADMIN", "ALL"];
        if let Some(unknown) = permissions.iter().find(|permission: &&String| {
            !ACL_PERMISSIONS.contains(&permission.to_ascii_uppercase().as_str())
        }) {
            reader.fault(
                &key("set_acls"),
                format!("{unknown:?} is not one of {}", ACL_PERMISSIONS.join(", ")),
            );
        }
        set_acls.insert(principal, permissions);
    }
    let auth_data = reader.text_map(&key("auth_data")).unwrap_or_default();
    Some(Zookeeper {
        hosts,
        use_ssl: reader.boolean(&key("use_ssl")).unwrap_or(false),
        verify: reader.boolean(&key("verify")).unwrap_or(true),
        check_hostname: reader.boolean(&key("check_hostname")).unwrap_or(false),
        tls: tls(reader, section),
        key_password: reader.secret(&key("key_password")),
        set_acls,
        auth_data: auth_data
            .into_iter()
            .map(|(scheme, credential)| (scheme, Secret::new(credential)))
            .collect(),
    })
}

fn exhibitor(reader: &mut Reader<'_>, section: &str) -> Option<Exhibitor> {
    let hosts = reader
        .texts(&format!("{section}.hosts"))
        .unwrap_or_default();
    let port = reader.port(&format!("{section}.port"));
    if hosts.is_empty() {
        reader.fault(&format!("{section}.hosts"), "is required");
    }
    if port.is_none() {
        reader.fault(&format!("{section}.port"), "is required");
    }
    Some(Exhibitor {
        hosts,
        port: port?,
        poll_interval: reader
            .seconds(&format!("{section}.poll_interval"))
            .unwrap_or(Duration::from_secs(300)),
        zookeeper: zookeeper(reader, section.split('.').next().unwrap_or(section), false)?,
    })
}

fn kubernetes(reader: &mut Reader<'_>) -> Option<Kubernetes> {
    let labels = reader.text_map("kubernetes.labels").unwrap_or_default();
    if labels.is_empty() {
        reader.fault(
            "kubernetes.labels",
            "is required: the labels of the cluster's objects",
        );
    }
    let use_endpoints = reader.boolean("kubernetes.use_endpoints").unwrap_or(false);
    let mut ports = Vec::new();
    match reader.get("kubernetes.ports") {
        Some(Value::Array(items)) => {
            for item in items {
                match item {
                    Value::Object(port) => ports.push(port.clone()),
                    _ => reader.fault(
                        "kubernetes.ports",
                        "each item must be a map with name, port and protocol",
                    ),
                }
            }
        }
        None => {}
        Some(_) => reader.fault("kubernetes.ports", "is not a list"),
    }
    let mut codes = Vec::new();
    for code in reader
        .texts("kubernetes.retriable_http_codes")
        .unwrap_or_default()
    {
        match code.parse::<u16>() {
            Ok(code) => codes.push(code),
            Err(_) => reader.fault(
                "kubernetes.retriable_http_codes",
                format!("{code:?} is not a status code"),
            ),
        }
    }
    // An explicit top-level `namespace` wins (§2.4), but its default must not.
    let own = if reader.is_given("namespace") {
        reader.text("namespace")
    } else {
        None
    };
    let namespace = own
        .or_else(|| reader.text("kubernetes.namespace"))
        .unwrap_or_else(|| "default".to_owned());
    let text = |reader: &mut Reader<'_>, name: &str, preset: &str| {
        reader
            .text(&format!("kubernetes.{name}"))
            .unwrap_or_else(|| preset.to_owned())
    };
    (!labels.is_empty()).then(|| Kubernetes {
        labels,
        scope_label: text(reader, "scope_label", "cluster-name"),
        role_label: text(reader, "role_label", "role"),
        leader_label_value: text(reader, "leader_label_value", "primary"),
        follower_label_value: text(reader, "follower_label_value", "replica"),
        standby_leader_label_value: text(reader, "standby_leader_label_value", "primary"),
        tmp_role_label: reader.text("kubernetes.tmp_role_label"),
        bootstrap_labels: reader
            .text_map("kubernetes.bootstrap_labels")
            .unwrap_or_default(),
        namespace,
        context: text(reader, "context", "kind-kind"),
        use_endpoints,
        pod_ip: reader.text("kubernetes.pod_ip"),
        ports,
        bypass_api_service: reader
            .boolean("kubernetes.bypass_api_service")
            .unwrap_or(false),
        cacert: reader.path("kubernetes.cacert"),
        retriable_http_codes: codes,
    })
}

/// Port of the embedded store where none is given.
const RAFT_PORT: u16 = 2222;

fn raft(reader: &mut Reader<'_>, source: &Source, parent_dir: Option<PathBuf>) -> Option<Raft> {
    let is_private = !["raft.self_addr", "raft.bind_addr"]
        .iter()
        .any(|key| reader.is_given(key));
    let [mut partner_addrs, permanent_addrs] =
        ["raft.partner_addrs", "raft.permanent_addrs"].map(|key| {
            let texts = reader.texts(key).unwrap_or_default();
            let addresses = texts
                .iter()
                .filter_map(|it| reader.accept(key, it.parse::<HostPort>()));
            addresses
                .map(|it| it.or_port(RAFT_PORT).to_string())
                .collect::<Vec<_>>()
        });
    let (self_addr, default_bind) = match reader.address("raft.self_addr") {
        Some(address) => {
            let address = address.or_port(RAFT_PORT).to_string();
            (Some(address.clone()), address)
        }
        None => {
            let computed = computed_address(&source.host, &partner_addrs);
            if computed.is_none() && partner_addrs.is_empty() {
                reader.fault(
                    "raft.self_addr",
                    "is required: this host has no address that others could reach",
                );
                return None;
            }
            let port = computed.as_ref().and_then(|address| address.port);
            let bind = format!("0.0.0.0:{}", port.unwrap_or(RAFT_PORT));
            (computed.map(|address| address.to_string()), bind)
        }
    };
    let bind_addr = reader
        .address("raft.bind_addr")
        .map(|address| address.or_port(RAFT_PORT).to_string());
    if let Some(unknown) = permanent_addrs
        .iter()
        .find(|it| !partner_addrs.contains(it) && Some(*it) != self_addr.as_ref())
    {
        reader.fault(
            "raft.permanent_addrs",
            format!("has {unknown}, which is not among the store's nodes"),
        );
    }
    let is_private = is_private && partner_addrs.is_empty();
    // All members may be given the same list, so drop this node's own address from it.
    partner_addrs.retain(|partner| Some(partner) != self_addr.as_ref());
    let mut seconds = |name: &str, preset: f64| {
        let given = reader.seconds(&format!("raft.{name}"));
        given.unwrap_or_else(|| Duration::from_secs_f64(preset))
    };
    let mut raft = Raft {
        bind_addr: bind_addr.unwrap_or(default_bind),
        self_addr,
        partner_addrs,
        permanent_addrs,
        data_dir: PathBuf::new(),
        password: None,
        other_password: None,
        is_private,
        needs_password: source.production.is_some(),
        min_timeout: seconds("min_timeout", 0.4),
        max_timeout: seconds("max_timeout", 1.4),
        connection_timeout: seconds("connection_timeout", 3.5),
        append_entries_period: seconds("append_entries_period", 0.1),
        connection_retry_time: seconds("connection_retry_time", 5.0),
        leader_fallback_timeout: seconds("leader_fallback_timeout", 30.0),
    };
    raft.password = reader.secret("raft.password");
    raft.other_password = reader.secret("raft.other_password");
    if raft.other_password.is_some() && raft.password.is_none() {
        reader.fault(
            "raft.other_password",
            "needs raft.password (PATRONI_RAFT_PASSWORD) too",
        );
    }
    // Keep the store in memory if the data is. A store that outlived the data would wait for ever for a member that has it.
    let in_memory = source.host.loses_data && raft.partner_addrs.is_empty();
    let parent_dir = match in_memory {
        true => Some(PathBuf::from("/dev/shm/howdah")),
        false => parent_dir,
    };
    raft.data_dir = reader
        .path("raft.data_dir")
        .or_else(|| parent_dir.map(|dir| dir.join("raft")))
        .unwrap_or_else(|| PathBuf::from("raft"));
    raft_timeouts(reader, &raft);
    Some(raft)
}

/// The default address of this host's node. Without other nodes, it is the host's own address. Otherwise it is the entry of `nodes` that names this
/// host, or `None` if there is no such entry.
fn computed_address(host: &super::Host, nodes: &[String]) -> Option<HostPort> {
    let mut own = [&host.address, &host.name].into_iter().flatten();
    if nodes.is_empty() {
        let host = own.next()?.clone();
        let port = Some(RAFT_PORT);
        return Some(HostPort { host, port });
    }
    let own: Vec<&String> = own.collect();
    let mut nodes = nodes.iter().filter_map(|node| node.parse().ok());
    nodes.find(|node: &HostPort| own.contains(&&node.host))
}

/// The minimum time between a node's heartbeats.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(10);

/// Checks the relations that the Raft timeouts must satisfy (§3.7).
fn raft_timeouts(reader: &mut Reader<'_>, raft: &Raft) {
    let period = raft.append_entries_period;
    if raft.self_addr.is_some() && period < MIN_HEARTBEAT_INTERVAL {
        let least = MIN_HEARTBEAT_INTERVAL.as_secs_f64();
        reader.fault(
            "raft.append_entries_period",
            format!("is {}, and must be at least {least}", period.as_secs_f64()),
        );
    }
    let mut fault = |left: (&str, Duration), relation: &str, right: (&str, Duration)| {
        let shown = |(name, value): (&str, Duration)| {
            let given = reader.is_given(&format!("raft.{name}"));
            let origin = if given { "" } else { " (default)" };
            format!("{name} ({:?}{origin})", value.as_secs_f64())
        };
        let text = format!("{} must be {relation} {}", shown(left), shown(right));
        reader.fault(&format!("raft.{}", left.0), text);
    };
    let heartbeat = ("append_entries_period", period);
    let min = ("min_timeout", raft.min_timeout);
    let max = ("max_timeout", raft.max_timeout);
    if raft.min_timeout <= period * 3 {
        fault(min, "> 3 *", heartbeat);
    }
    if raft.max_timeout <= raft.min_timeout {
        fault(max, ">", min);
    }
    if raft.connection_timeout < raft.max_timeout {
        fault(("connection_timeout", raft.connection_timeout), ">=", max);
    }
    if raft.leader_fallback_timeout <= period {
        let fallback = ("leader_fallback_timeout", raft.leader_fallback_timeout);
        fault(fallback, ">", heartbeat);
    }
}
