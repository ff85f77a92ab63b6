//! The production mode: a whole configuration from a list of members and one secret (docs/production.md).
//!
//! The mode only fills in settings that the user has left out, so everything else reads an ordinary configuration. Members log in to each other's
//! PostgreSQL and REST API with certificates. Unlike a role's password, those can have two valid authorities while the secret is rotated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use rustls::pki_types::DnsName;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::cluster_secret::{ClusterSecret, KeyUse};
use super::env::{self, Environment};
use super::reader::Reader;
use super::store_table::STORE_SECTIONS;
use super::{HostPort, Purpose, defaults, sample, value};

/// The keys that define the mode. They are read once, because the paths of all certificates depend on them.
pub(super) const KEYS: [&str; 3] = ["members", "secret", "tls"];

/// The map in pg_ident.conf that says which roles the members' certificates open.
pub const CERTIFICATE_MAP: &str = "howdah_certificates";

/// The listeners that the mode turns on, and that the value `off` turns off.
const LISTENERS: [(&str, u16); 3] = [
    ("router.listen", 5000),
    ("router.replica_listen", 5001),
    ("pooler.listen", 6432),
];

/// The credentials that take the place of the mode's own.
const CREDENTIALS: [&str; 4] = [
    "restapi.authentication",
    "restapi.auth",
    "raft.password",
    "raft.other_password",
];

const RULES: &str = "postgresql.pg_hba";
/// The rule that debian/postinst adds to the sample configuration.
const RULE_OF_PACKAGE: &str = "local all all peer # for psql on this host";

/// A file that is made from the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsFile {
    /// The cluster's authorities. Only they can vouch for a member.
    Authorities,
    /// The authorities of the certificates that PostgreSQL and the pooler present.
    ServerAuthorities,
    /// The certificate and key of PostgreSQL and the pooler.
    Server,
    /// The certificate and key of the REST API.
    Api,
    /// The certificate and key with which a member or `patronictl` logs in.
    Member,
    /// The certificate and key with which the pooler looks up users. It presents them for every client, so they must not open the superuser's role.
    Pooler,
}

/// The user's own certificate for PostgreSQL and the pooler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnCertificate {
    pub certfile: PathBuf,
    pub keyfile: PathBuf,
    pub cafile: PathBuf,
}

/// The settings of the production mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Production {
    /// The host names or addresses of all members.
    pub members: Vec<String>,
    /// This member's entry in `members`. A client on another machine has none.
    pub own_host: Option<String>,
    /// The members' names have only IPv6 addresses. Otherwise no port opens on IPv6, which firewalls and access rules may not cover.
    pub needs_ipv6: bool,
    pub secret: ClusterSecret,
    /// A second secret that is accepted during a rotation.
    pub other_secret: Option<ClusterSecret>,
    /// The names for which server certificates are issued. They include every member, because a router passes TLS through to another member.
    pub server_names: BTreeSet<String>,
    pub own_certificate: Option<OwnCertificate>,
    /// The private directory of the [`TlsFile`]s.
    pub directory: PathBuf,
    /// The files that are not in `directory`, because this process keeps them in its memory.
    pub in_memory: BTreeMap<TlsFile, PathBuf>,
    /// The configuration file has the access rules of the sample configuration, which give way to the mode's.
    pub has_sample_file: bool,
    /// The operating system's user that runs the member.
    pub system_user: String,
}

impl Production {
    /// The default name of the member on one of the listed hosts.
    #[must_use]
    pub fn name_of<'a>(&self, host: &'a str) -> &'a str {
        name_of(host, &self.members)
    }

    #[must_use]
    pub fn path(&self, file: TlsFile) -> PathBuf {
        if let Some(path) = self.in_memory.get(&file) {
            return path.clone();
        }
        self.directory.join(match file {
            TlsFile::Authorities => "authorities.crt",
            TlsFile::ServerAuthorities => "server-authorities.crt",
            TlsFile::Server => "server.pem",
            TlsFile::Api => "api.pem",
            TlsFile::Member => "member.pem",
            TlsFile::Pooler => "pooler.pem",
        })
    }

    /// Reads the mode's settings. Returns `None` if it is not configured, or after reporting a fault.
    pub(super) fn read(
        reader: &mut Reader<'_>,
        environment: &dyn Environment,
        purpose: Purpose,
    ) -> Option<Production> {
        if !reader.is_given("members") {
            for key in [
                "secret",
                "tls.certfile",
                "tls.keyfile",
                "tls.cafile",
                "tls.names",
            ] {
                if reader.is_given(key) {
                    let name = reader.layers.name_of(key);
                    let warning = format!("{name} has no effect without PATRONI_MEMBERS");
                    reader.warnings.push(warning);
                }
            }
            return None;
        }
        let members = hosts(reader, "members");
        if purpose == Purpose::Router && !reader.is_given("secret") {
            return None;
        }
        let secrets = secrets(reader);
        let own_certificate = own_certificate(reader);
        let mut server_names = BTreeSet::from_iter(hosts(reader, "tls.names")?);
        let members = members?;
        if members.is_empty() {
            reader.fault("members", "is empty: list the host names of all members");
            return None;
        }
        let own_host = find_self(&members, reader.text("name").as_deref(), environment);
        if own_host.is_none() && purpose == Purpose::Member {
            let host = environment.host_name().unwrap_or_default();
            let reason = format!(
                "does not show which of its entries this host is, neither by its name {host:?} nor by its addresses; set PATRONI_NAME to its entry"
            );
            reader.fault("members", reason);
            return None;
        }
        let (secret, other_secret) = secrets?;
        server_names.extend(members.iter().cloned());
        server_names.extend(["localhost", "127.0.0.1"].map(str::to_owned));
        // Processes with different inputs get different directories, so that none replaces the files of another.
        let mut inputs = Sha256::new();
        for secret in std::iter::once(&secret).chain(&other_secret) {
            inputs.update(secret.key(KeyUse::Authority));
        }
        inputs.update(format!("{own_host:?} {server_names:?} {own_certificate:?}"));
        let (user, inputs) = (rustix::process::geteuid().as_raw(), inputs.finalize());
        let directory = format!("/dev/shm/howdah-{user}-{}", hex::encode(&inputs[..8]));
        let system_user = environment.variables().remove("USER");
        let has_sample_file =
            has_sample_rules(&reader.layers.local) && reader.layers.variable_of(RULES).is_none();
        if has_sample_file {
            let name = reader.layers.name_of(RULES);
            reader.warnings.push(format!(
                "{name} has the rules of the sample configuration, which would admit clients without TLS and are ignored; remove them"
            ));
        }
        Some(Production {
            needs_ipv6: (own_host.is_some() || purpose == Purpose::Router)
                && environment.needs_ipv6(own_host.iter().chain(&members).cloned().collect()),
            members,
            own_host,
            secret,
            other_secret,
            server_names,
            own_certificate,
            directory: directory.into(),
            in_memory: BTreeMap::new(),
            has_sample_file,
            system_user: system_user.unwrap_or_else(|| "postgres".to_owned()),
        })
    }

    /// Adds the mode's defaults to the user's settings.
    pub(super) fn complete(&self, local: &mut Map<String, Value>, is_from_file: bool) {
        if self.has_sample_file
            && has_sample_rules(local)
            && let Some(Value::Object(postgresql)) = local.get_mut("postgresql")
        {
            postgresql.shift_remove("pg_hba");
        }
        for key in CREDENTIALS {
            unset_if_empty(local, key);
        }
        let mut defaults = self.addresses(local);
        for (key, default) in self.security(local) {
            unset_if_empty(local, &key);
            defaults.push((key, default));
        }
        defaults.extend(
            [
                ("scope", json!("postgres")),
                ("tune_by_memory", json!(true)),
                ("restapi.primary_when", json!("writable")),
            ]
            .into_iter()
            .chain(router_defaults())
            .map(|(key, value)| (key.to_owned(), value)),
        );
        let volume = value::at(local, "bootstrap.volume_size")
            .and_then(|it| value::parse_int(it, Some("MB")));
        if let Some(megabytes) = volume
            .map(|it| it / 4)
            .filter(|it| (1..10 * 1024).contains(it))
        {
            // The first default for a key counts.
            defaults.push((
                "bootstrap.dcs.postgresql.parameters.max_slot_wal_keep_size".to_owned(),
                json!(format!("{megabytes}MB")),
            ));
        }
        let given = value::at(local, "bootstrap.dcs").and_then(Value::as_object);
        let lacking = defaults::lacking(given.unwrap_or(&Map::new()), &Map::new()).into_iter();
        defaults.extend(lacking.map(|(key, value)| (format!("bootstrap.dcs.{key}"), value)));
        if is_from_file {
            let initdb = json!([{"encoding": "UTF8"}, "data-checksums"]);
            defaults.push(("bootstrap.initdb".to_owned(), initdb));
        }
        for (key, default) in defaults {
            if value::at(local, &key).is_none() {
                env::put(local, &key, default);
            }
        }
        for (key, _) in LISTENERS {
            if value::at(local, key).and_then(value::parse_bool) == Some(false) {
                env::put(local, key, Value::Null);
            }
        }
    }

    fn addresses(&self, local: &Map<String, Value>) -> Vec<(String, Value)> {
        let at = |host: &str, port: u16| {
            let (host, port) = (host.to_owned(), Some(port));
            HostPort { host, port }.to_string()
        };
        let has_ipv6 = self.members.iter().any(|host| host.contains(':'));
        let everywhere = match (has_ipv6, self.needs_ipv6) {
            (true, _) => "::",
            (false, true) => "*",
            (false, false) => "0.0.0.0",
        };
        let has_ipv6 = has_ipv6 || self.needs_ipv6;
        let mut all = Vec::from(LISTENERS.map(|(key, port)| (key, json!(at(everywhere, port)))));
        let is_embedded =
            !(STORE_SECTIONS.iter()).any(|it| *it != "raft" && local.contains_key(*it));
        if is_embedded {
            let nodes: Vec<_> = self.members.iter().map(|host| at(host, 2222)).collect();
            all.push(("raft.partner_addrs", json!(nodes)));
            all.push(("raft.password", password(&self.secret, KeyUse::Store)));
            let other = self.other_secret.iter();
            all.extend(other.map(|it| ("raft.other_password", password(it, KeyUse::Store))));
        }
        if let Some(host) = &self.own_host {
            // Without a port, these take the one that the member listens on.
            let bare = HostPort {
                host: host.clone(),
                port: None,
            };
            all.extend([
                ("name", json!(name_of(host, &self.members))),
                ("restapi.listen", json!(at(everywhere, 8008))),
                ("restapi.connect_address", json!(bare.to_string())),
                (
                    "postgresql.listen",
                    json!(if has_ipv6 { "*:5432" } else { "0.0.0.0:5432" }),
                ),
                ("postgresql.connect_address", json!(bare.to_string())),
            ]);
            if is_embedded {
                all.push(("raft.self_addr", json!(at(host, 2222))));
                all.push((
                    "raft.bind_addr",
                    json!(at(if has_ipv6 { "::" } else { everywhere }, 2222)),
                ));
            }
        } else {
            let urls = (self.members.iter()).map(|host| format!("https://{}", at(host, 8008)));
            all.push(("router.members", urls.collect()));
        }
        all.into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect()
    }

    fn security(&self, local: &Map<String, Value>) -> Vec<(String, Value)> {
        use TlsFile::{Api, Authorities, Member, Pooler, Server, ServerAuthorities};
        let file = |file| json!(self.path(file).to_string_lossy());
        let is_given = |key: &str| value::at(local, key).is_some();
        let mut all = vec![
            ("restapi.certfile", file(Api)),
            ("restapi.cafile", file(Authorities)),
            ("ctl.certfile", file(Member)),
            // Over the socket, the server's certificate need not name `localhost`.
            ("postgresql.use_unix_socket", json!(true)),
            ("postgresql.use_unix_socket_repl", json!(true)),
            ("postgresql.parameters.ssl", json!("on")),
            ("postgresql.parameters.ssl_cert_file", file(Server)),
            ("postgresql.parameters.ssl_key_file", file(Server)),
            ("postgresql.parameters.ssl_ca_file", file(Authorities)),
            ("pooler.password", password(&self.secret, KeyUse::Pooler)),
            ("pooler.parameters.auth_type", json!("scram-sha-256")),
            ("pooler.parameters.client_tls_sslmode", json!("require")),
            ("pooler.parameters.client_tls_cert_file", file(Server)),
            ("pooler.parameters.client_tls_key_file", file(Server)),
            // The pooler connects through the router and does not know which member answers.
            ("pooler.parameters.server_tls_sslmode", json!("verify-ca")),
            (
                "pooler.parameters.server_tls_ca_file",
                file(ServerAuthorities),
            ),
            ("pooler.parameters.server_tls_cert_file", file(Pooler)),
            ("pooler.parameters.server_tls_key_file", file(Pooler)),
        ];
        let verify_client = value::at(local, "restapi.verify_client").map(value::text);
        if !verify_client.is_some_and(|word| word.eq_ignore_ascii_case("required")) {
            all.push(("restapi.allow_plain", json!(true)));
        }
        // A password takes the place of the certificate, because browsers and scripts have none.
        if !is_given("restapi.authentication") && !is_given("restapi.auth") {
            all.push(("restapi.verify_client", json!("optional")));
        }
        let mut all: Vec<_> = all
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
        for user in ["superuser", "replication", "rewind"] {
            let key = format!("postgresql.authentication.{user}");
            if user != "rewind" || is_given(&key) {
                let options = [
                    ("sslmode", json!("verify-full")),
                    ("sslrootcert", file(ServerAuthorities)),
                    ("sslcert", file(Member)),
                    ("sslkey", file(Member)),
                ];
                all.extend(options.map(|(option, value)| (format!("{key}.{option}"), value)));
            }
        }
        all
    }
}

/// Gives a router that has the list of members and no secret the settings of a member's router. It reads the members' status over plain HTTP.
pub(super) fn complete_router(local: &mut Map<String, Value>) {
    let Some(members) = local.get("members").cloned() else {
        return;
    };
    for (key, default) in router_defaults()
        .into_iter()
        .chain([("router.members", members)])
    {
        if value::at(local, key).is_none() {
            env::put(local, key, default);
        }
    }
}

fn router_defaults() -> [(&'static str, Value); 2] {
    [
        ("router.wait", json!(30)),
        ("router.replica_affinity", json!(true)),
    ]
}

/// Templates leave empty values behind, and those must not turn a protection off.
fn unset_if_empty(local: &mut Map<String, Value>, key: &str) {
    if value::at(local, key).is_some_and(|given| *given == json!("") || *given == json!({})) {
        env::put(local, key, Value::Null);
    }
}

/// Whether the rules are the two of the sample configuration. Nobody writes those for this mode, in which the second never applies.
fn has_sample_rules(local: &Map<String, Value>) -> bool {
    let user = value::at(local, "postgresql.authentication.replication.username");
    let user = user.map_or_else(|| "replicator".to_owned(), value::text);
    let rules = value::at(local, RULES)
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let rules: Value = rules.filter(|it| *it != RULE_OF_PACKAGE).cloned().collect();
    rules == sample::access_rules(&user, "scram-sha-256")
}

fn password(secret: &ClusterSecret, key_use: KeyUse) -> Value {
    json!(secret.password(key_use).expose())
}

/// Reads a list of distinct host names or addresses, in lower case.
fn hosts(reader: &mut Reader<'_>, key: &str) -> Option<Vec<String>> {
    let mut hosts = Vec::new();
    for host in reader.texts(key).unwrap_or_default() {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        if host.parse::<IpAddr>().is_err() && DnsName::try_from(host.as_str()).is_err() {
            let reason =
                format!("{host:?} is not a host name or an address; write it without a port");
            reader.fault(key, reason);
            return None;
        }
        if hosts.contains(&host) {
            reader.fault(key, format!("lists {host} twice"));
            return None;
        }
        hosts.push(host);
    }
    Some(hosts)
}

fn secrets(reader: &mut Reader<'_>) -> Option<(ClusterSecret, Option<ClusterSecret>)> {
    let text = reader.text("secret").unwrap_or_default();
    match ClusterSecret::read_all(&text).as_deref() {
        Ok([secret, others @ ..]) => return Some((secret.clone(), others.first().cloned())),
        Ok([]) => reader.missing(
            "secret",
            "PATRONI_SECRET_FILE",
            "is required with PATRONI_MEMBERS: a file with the cluster's secret, which `howdah secret` makes",
        ),
        Err(unusable) => reader.fault("secret", unusable.to_string()),
    }
    None
}

fn own_certificate(reader: &mut Reader<'_>) -> Option<OwnCertificate> {
    let keys = ["tls.certfile", "tls.keyfile", "tls.cafile"];
    match keys.map(|key| reader.path(key)) {
        [None, None, None] => None,
        [Some(certfile), keyfile, Some(cafile)] => Some(OwnCertificate {
            keyfile: keyfile.unwrap_or_else(|| certfile.clone()),
            certfile,
            cafile,
        }),
        _ => {
            let given = keys.into_iter().find(|key| reader.is_given(key))?;
            reader.fault(
                given,
                "needs both PATRONI_TLS_CERTFILE and PATRONI_TLS_CAFILE",
            );
            None
        }
    }
}

/// The first label of a host name. An address has no labels.
fn first_label(host: &str) -> &str {
    match host.parse::<IpAddr>() {
        Ok(_) => host,
        Err(_) => host.split('.').next().unwrap_or(host),
    }
}

/// A member's name: the first label of its host name, unless another member has the same one.
fn name_of<'a>(host: &'a str, members: &[String]) -> &'a str {
    let label = first_label(host);
    let alike = members.iter().filter(|it| first_label(it) == label);
    if alike.count() == 1 { label } else { host }
}

/// Finds this host's entry by the member's name, the host's name or its addresses. A criterion that fits several entries decides nothing.
fn find_self(
    members: &[String],
    name: Option<&str>,
    environment: &dyn Environment,
) -> Option<String> {
    let only = |fits: &dyn Fn(&str) -> bool| {
        let mut fitting = members.iter().filter(|host| fits(host));
        fitting.next().filter(|_| fitting.next().is_none()).cloned()
    };
    let named = |name: &str| {
        let name = name.to_ascii_lowercase();
        only(&|host| host == name)
            .or_else(|| only(&|host| first_label(host) == name || host == first_label(&name)))
    };
    name.and_then(named)
        .or_else(|| named(&environment.host_name()?))
        .or_else(|| only(&|host| environment.has_address_of(host)))
}

#[cfg(test)]
mod tests {
    use crate::{Config, DcsSection, FakeEnvironment, Loaded, VerifyClient};

    const MEMBERS: &str = "db1.example.com,db2.example.com,db3.example.com";
    const SECRET: &str = "8d0f6c1be27a4953d8c4f1a7b6e90235c7d1e8f04a6b9c3d52e7f8091a2b3c4d";

    fn load(host: &str, variables: &[(&str, &str)]) -> Result<Loaded, String> {
        let two = [("PATRONI_MEMBERS", MEMBERS), ("PATRONI_SECRET", SECRET)];
        let mut environment = FakeEnvironment::new(&[&two, variables].concat());
        environment.host = Some(host.to_owned());
        Config::load(None, &environment).map_err(|faults| faults.to_string())
    }

    #[test]
    fn two_variables_give_a_closed_cluster() {
        let loaded = load("db2", &[]).unwrap();
        let config = &loaded.config;
        assert_eq!(config.name.as_str(), "db2");
        assert_eq!(config.api_url(), "https://db2.example.com:8008/patroni");
        assert_eq!(
            config.conn_url(),
            "postgres://db2.example.com:5432/postgres"
        );
        assert_ne!(config.restapi.verify_client, crate::VerifyClient::None);
        let DcsSection::Raft(raft) = &config.dcs else {
            panic!("{:?}", config.dcs)
        };
        assert_eq!(
            raft.partner_addrs,
            ["db1.example.com:2222", "db3.example.com:2222"]
        );
        assert!(config.pooler.listen.is_some() && config.router.is_wanted());
        assert_eq!(config.bootstrap.dcs["synchronous_mode"], "quorum");
        assert_eq!(config.postgresql.authentication.superuser.password, None);
        assert!(!config.postgresql.generate_passwords);
        let is_about_memory = |warning: &String| warning.contains("memory size");
        assert!(
            loaded.warnings.iter().all(is_about_memory),
            "{:?}",
            loaded.warnings
        );
        assert_eq!(&loaded.reload().unwrap().config, config);
        assert!(!format!("{config:?}").contains(SECRET));
    }

    #[test]
    fn every_default_gives_way() {
        let own = [
            ("PATRONI_SYNCHRONOUS_MODE", "off"),
            ("PATRONI_POOLER_LISTEN", "off"),
            ("PATRONI_POSTGRESQL_LISTEN", "0.0.0.0:5433"),
            ("PATRONI_ETCD3_HOSTS", "etcd:2379"),
            ("PATRONI_RESTAPI_USERNAME", "admin"),
            ("PATRONI_RESTAPI_PASSWORD", "chosen"),
        ];
        let config = load("db1", &own).unwrap().config;
        assert_eq!(config.bootstrap.dcs["synchronous_mode"], false);
        assert_eq!(config.pooler.listen, None);
        assert_eq!(
            config.conn_url(),
            "postgres://db1.example.com:5433/postgres"
        );
        assert!(matches!(config.dcs, DcsSection::Etcd3(_)));
        assert_eq!(config.restapi.verify_client, VerifyClient::None);
    }

    #[test]
    fn an_empty_value_turns_no_protection_off() {
        let closed = load(
            "db1",
            &[("PATRONI_CONFIGURATION", "{postgresql: {data_dir: /d}}")],
        )
        .unwrap()
        .config;
        for empty in [
            "restapi: {authentication: {}}",
            "restapi: {auth: ''}",
            "restapi: {certfile: '', verify_client: ''}",
            "raft: {password: ''}",
        ] {
            let document = format!("{{postgresql: {{data_dir: /d}}, {empty}}}");
            let config = load("db1", &[("PATRONI_CONFIGURATION", &document)])
                .unwrap()
                .config;
            assert_eq!(
                (&config.restapi, &config.dcs),
                (&closed.restapi, &closed.dcs),
                "{empty}"
            );
        }
    }

    #[test]
    fn the_rules_of_the_sample_are_ignored() {
        let rules = |given: &str, in_force: &str| {
            let document = format!("{{postgresql: {{data_dir: /d, pg_hba: {given}}}}}");
            let variables = [
                ("PATRONI_MEMBERS", "host1"),
                ("PATRONI_SECRET", SECRET),
                ("PATRONI_CONFIGURATION", &document),
            ];
            let mut environment = FakeEnvironment::new(&variables);
            environment
                .files
                .insert("/d/pg_hba.conf".into(), in_force.to_owned());
            let loaded = Config::load(None, &environment).unwrap();
            let warns = loaded
                .warnings
                .iter()
                .any(|it| it.contains("rules of the sample"));
            let applies = loaded
                .config
                .local_postgresql("pg_hba")
                .is_some_and(|it| it.is_array());
            (applies, warns)
        };
        let sample = super::sample::access_rules("replicator", "scram-sha-256").to_string();
        let open = "hostssl all postgres all cert map=howdah_certificates\nhost all all all scram-sha-256\n";
        assert_eq!(rules(&sample, ""), (false, true));
        assert_eq!(rules(&sample, open), (false, true));
        assert_eq!(rules("[host all all all scram-sha-256]", ""), (true, false));
    }

    #[test]
    fn a_member_finds_its_entry() {
        let found = |host, variables: &[_]| {
            let config = load(host, variables).unwrap().config;
            format!("{} {}", config.name, config.postgresql.connect_address.host)
        };
        assert_eq!(found("DB3.example.com", &[]), "db3 db3.example.com");
        assert_eq!(
            found("db1", &[("PATRONI_NAME", "db2")]),
            "db2 db2.example.com"
        );
        assert_eq!(
            found("db1", &[("PATRONI_NAME", "one")]),
            "one db1.example.com"
        );
        let by_address = [("PATRONI_MEMBERS", "10.0.0.2,10.0.0.1,10.0.0.3")];
        assert_eq!(found("other", &by_address), "10.0.0.1 10.0.0.1");
        let alike = [("PATRONI_MEMBERS", "db.east.example,db.west.example")];
        assert_eq!(
            found("db.west.example", &alike),
            "db.west.example db.west.example"
        );
        assert!(load("db", &alike).unwrap_err().contains("set PATRONI_NAME"));
    }

    #[test]
    fn what_cannot_work_is_refused_alone() {
        let three = format!("{SECRET}\n{SECRET}\n{SECRET}");
        for (variable, text, reason) in [
            ("PATRONI_SECRET", "changeme", "PATRONI_SECRET: is too weak"),
            ("PATRONI_SECRET", "", "PATRONI_SECRET_FILE: is required"),
            ("PATRONI_SECRET", &three, "more than two"),
            ("PATRONI_MEMBERS", "db1:5432,db2:5432", "without a port"),
            ("PATRONI_MEMBERS", "db1,db2,db1", "twice"),
            ("PATRONI_MEMBERS", "a,b,c", "set PATRONI_NAME"),
            ("PATRONI_TLS_CERTFILE", "/tls.crt", "PATRONI_TLS_CAFILE"),
        ] {
            let faults = load("db1", &[(variable, text)]).unwrap_err();
            assert!(
                faults.contains(reason) && faults.lines().count() == 1,
                "{faults}"
            );
        }
    }
}
