//! The typed sections of the local configuration (spec/configuration.md §3.1–§3.6, §3.8–§3.10) and how they are read.
//!
//! Store sections are in `stores`. Reading collects faults; nothing here does I/O.

mod bootstrap;
mod log;
mod rest_api;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::official::OfficialImageSettings;
use super::reader::Reader;
use super::{
    Config, HostPort, Listen, Purpose, RESERVED_NAME, Raw, Secret, Source, env, parent_of, stores,
    tuning, value, variables,
};
use crate::cluster::Tags;
use crate::types::MemberName;
pub use bootstrap::{Application, Bootstrap};
use bootstrap::{bootstrap, check_single_bootstrap_method};
use log::log;
pub use log::{Log, LogFormat, LogLevel};
pub use rest_api::{BasicAuth, RestApi, ServerTokens, VerifyClient};
use rest_api::{STATUS_PORT, basic_auth, rest_api};

/// Whether init stops PostgreSQL when the agent misses its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guard {
    /// When the program is PID 1.
    Auto,
    /// Always. An init process is started in front of the agent.
    On,
    Off,
}

/// Section `router`.
#[derive(Debug, Clone, PartialEq)]
pub struct Router {
    /// The address that accepts connections for the primary.
    pub listen: Option<HostPort>,
    /// The address that accepts connections for replicas.
    pub replica_listen: Option<HostPort>,
    /// How long a connection waits for a server.
    pub wait: Duration,
    /// The bytes that a replica may lag and still get connections, or `None` for no limit.
    pub maximum_lag: Option<u64>,
    /// Whether connections for replicas go to the primary when no replica is available.
    pub read_from_primary: bool,
    /// Whether the encrypted connections of one host all go to the same replica.
    pub replica_affinity: bool,
    /// The most clients that may be connected at once.
    pub max_connections: usize,
    /// The REST addresses of members, for a router that runs without a member.
    pub members: Vec<String>,
    /// The address at which a router without a member reports its status.
    pub status_listen: Option<HostPort>,
}

impl Router {
    /// Whether the router has any address to listen on.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.listen.is_some() || self.replica_listen.is_some()
    }

    /// The address at which a router without a member reports its status. The default is reachable only from this machine.
    #[must_use]
    pub fn status_address(&self) -> HostPort {
        let own = HostPort {
            host: "127.0.0.1".to_owned(),
            port: Some(STATUS_PORT),
        };
        self.status_listen.clone().unwrap_or(own)
    }
}

/// Section `ctl`. Its credentials and CA certificates default to those of `restapi`.
#[derive(Debug, Clone, PartialEq)]
pub struct Ctl {
    pub authentication: Option<BasicAuth>,
    /// Skips verification of the server's certificate.
    pub insecure: bool,
    /// The file of trusted CA certificates.
    pub cacert: Option<PathBuf>,
    /// Client certificate.
    pub certfile: Option<PathBuf>,
    /// Client key.
    pub keyfile: Option<PathBuf>,
    /// Password of the key.
    pub keyfile_password: Option<Secret>,
}

/// One user of PostgreSQL (§3.3).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Credentials {
    /// The user name, or `None` for libpq's default.
    pub username: Option<String>,
    pub password: Option<Secret>,
    /// Other connection options by libpq's name: `sslmode`, `sslcert`, …. The code that writes them leaves out those that a version does not support.
    pub options: BTreeMap<String, String>,
    pub sslpassword: Option<Secret>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Authentication {
    pub superuser: Credentials,
    pub replication: Credentials,
    /// The user for pg_rewind, or `None` to use the superuser.
    pub rewind: Option<Credentials>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Callbacks {
    pub on_start: Option<String>,
    pub on_stop: Option<String>,
    pub on_restart: Option<String>,
    pub on_reload: Option<String>,
    pub on_role_change: Option<String>,
}

/// What is local to this node's PostgreSQL. Settings that dynamic configuration can change too are in
/// [`super::Config::local`] and come out of `effective`.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalPostgres {
    /// Where PostgreSQL listens.
    pub listen: Listen,
    /// The address at which others reach PostgreSQL.
    pub connect_address: HostPort,
    /// The address of a proxy in front of PostgreSQL.
    pub proxy_address: Option<HostPort>,
    pub data_dir: PathBuf,
    /// Directory of the configuration files.
    pub config_dir: PathBuf,
    /// Where this host has the binaries, for when no configuration sets `bin_dir`. `None` means `PATH`.
    pub host_bin_dir: Option<PathBuf>,
    /// The directory of the binaries for data of another major version than `bin_dir` serves. It is not configured: the agent finds it.
    pub programs: Option<PathBuf>,
    pub pgpass: PathBuf,
    /// Patroni's default password file, unless `postgresql.pgpass` is set.
    pub shared_pgpass: Option<PathBuf>,
    pub authentication: Authentication,
    /// Whether `secrets` should generate the passwords that are missing.
    pub generate_passwords: bool,
}

impl LocalPostgres {
    /// The directory that holds the data directory; the embedded store and generated passwords live there too.
    #[must_use]
    pub fn parent_dir(&self) -> PathBuf {
        parent_of(&self.data_dir)
    }
}

/// Makes a path absolute, so that a later change of the working directory does not affect it. A trailing slash is dropped, because it would hide
/// that the path is a link.
fn absolute(path: PathBuf) -> PathBuf {
    let path = std::path::absolute(&path).unwrap_or(path);
    path.components().collect()
}

/// Use of the watchdog device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchdogMode {
    Off,
    Automatic,
    Required,
}

/// Section `watchdog` (§3.9).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watchdog {
    pub mode: WatchdogMode,
    pub device: PathBuf,
    /// How many seconds before the end of the `ttl` the watchdog fires, or -1 for half of the `ttl`.
    pub safety_margin: i64,
    pub driver: String,
}

/// Section `citus` (§3.8).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Citus {
    /// The Citus group; 0 is the coordinator.
    pub group: u32,
    pub database: String,
}

/// The default name of a one-member cluster that is configured like the image `postgres`, which has no cluster names.
const STANDALONE_SCOPE: &str = "postgres";

/// Whether this looks like the host name that Docker gives a container by default.
fn is_container_id(name: &str) -> bool {
    name.len() == 12 && name.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Whether the configuration has no store that other members could share.
fn is_standalone(reader: &Reader<'_>) -> bool {
    let mut stores = super::store_table::STORE_SECTIONS.iter();
    !stores.any(|store| *store != "raft" && reader.is_given(store))
        && !reader
            .get("raft.partner_addrs")
            .is_some_and(value::is_truthy)
}

/// Applies `POSTGRES_USER` and `POSTGRES_PASSWORD` to the superuser, unless Howdah's own settings give those. Returns the name if it is meant only
/// for a new cluster, since existing data may have another, and whether the password is meant only for a new cluster.
fn official_superuser(
    reader: &mut Reader<'_>,
    official: &OfficialImageSettings,
    superuser: &mut Credentials,
) -> (Option<String>, bool) {
    const KEY: &str = "postgresql.authentication.superuser";
    let mut is_password_for_new = false;
    if let Some(password) = &official.password
        && reader.is_unset_or_warn("POSTGRES_PASSWORD", &format!("{KEY}.password"))
    {
        superuser.password = Some(password.clone());
        is_password_for_new = true;
    }
    if official.has_empty_password && superuser.password.is_none() && !official.trusts_everybody() {
        reader.fault(
            "POSTGRES_PASSWORD",
            "is empty: give the superuser a password, or set POSTGRES_HOST_AUTH_METHOD=trust to allow all connections without one",
        );
    }
    let key = format!("{KEY}.username");
    match &official.user {
        Some(user) if reader.is_unset_or_warn("POSTGRES_USER", &key) => {
            superuser.username = Some(user.clone());
        }
        // With a configuration file, Patroni's own default applies.
        None if !reader.layers.from_file && !reader.is_given(&key) => {}
        _ => return (None, is_password_for_new),
    }
    (superuser.username.clone(), is_password_for_new)
}

/// Reports each section that is not a map. It would otherwise be taken as absent, including its security settings. An empty value counts as a section
/// without settings.
fn check_section_types(reader: &mut Reader<'_>, is_client: bool) {
    let above = |key: &&'static str| key.rsplit_once('.').map(|(section, _)| section);
    let sections: BTreeSet<&str> = variables::table()
        .iter()
        .flat_map(|row| std::iter::successors(Some(row.key.as_str()), above).skip(1))
        // The initial dynamic configuration is checked by the same rules as every later one.
        .filter(|section| !section.starts_with("bootstrap.dcs."))
        .filter(|section| !is_client || ["restapi", "ctl"].contains(section))
        .collect();
    for section in sections {
        if reader
            .get(section)
            .is_some_and(|given| !given.is_object() && value::is_truthy(given))
        {
            reader.fault(section, "is not a dictionary");
        }
    }
}

/// Reads everything; `None` when something required is missing (a fault says what).
pub fn config(reader: &mut Reader<'_>, source: &Source) -> Option<Config> {
    let host = &source.host;
    if reader.layers.local.is_empty() && !source.official.is_given() {
        reader
            .warnings
            .push("nothing is configured: no file and no PATRONI_ variable".to_owned());
    }
    let is_client = source.purpose != Purpose::Member;
    check_section_types(reader, is_client);
    let official = &source.official;
    let scope = reader.text("scope").or_else(|| {
        let enough = official.is_given() && is_standalone(reader);
        enough.then(|| STANDALONE_SCOPE.to_owned())
    });
    if scope.is_none() && !is_client {
        let name = if reader.layers.from_file {
            "scope"
        } else {
            "PATRONI_SCOPE"
        };
        reader.missing("scope", name, "is required: the name of the cluster");
    }
    let chosen = reader
        .text("name")
        .or_else(|| reader.text("postgresql.name"));
    let is_named_by_container =
        chosen.is_none() && host.is_image && host.name.as_deref().is_some_and(is_container_id);
    let first_name = host.first_name.clone().filter(|_| is_named_by_container);
    let name = chosen.or(first_name).or_else(|| host.name.clone());
    if name.as_deref() == Some(RESERVED_NAME) {
        reader.fault(
            "name",
            format!("Node 'name' can't be set to '{RESERVED_NAME}'"),
        );
    }
    if name.is_none() {
        reader.fault("PATRONI_NAME", "is required: the name of this member");
    }
    let restapi = rest_api(reader, host);
    let ctl = ctl(reader, restapi.as_ref());
    let router = router(reader);
    let pooler = super::pooler::section(reader);
    let checked = (reader.faults.len(), reader.warnings.len());
    let log = log(reader);
    let mut postgresql = postgres(reader, host);
    let superuser = postgresql.as_mut().map(|postgresql| {
        official_superuser(reader, official, &mut postgresql.authentication.superuser)
    });
    let tags = tags(reader);
    if is_client && postgresql.is_some() {
        reader.faults.truncate(checked.0);
        reader.warnings.truncate(checked.1);
    }
    let store = stores::section(
        reader,
        source,
        postgresql.as_ref().map(LocalPostgres::parent_dir),
    );
    let citus = citus(reader);
    let checked = (reader.faults.len(), reader.warnings.len());
    let mut bootstrap = bootstrap(reader, source, postgresql.as_ref());
    (bootstrap.superuser, bootstrap.is_password_for_new) = superuser.unwrap_or_default();
    let watchdog = watchdog(reader);
    let group = citus.as_ref().map(|citus| citus.group);
    let data_dir = postgresql.as_ref().map(|it| it.data_dir.as_path());
    let cluster = (scope.as_deref().unwrap_or_default(), group);
    let mut backup = super::backup::section(reader, cluster, data_dir);
    if let Some(backup) = backup.as_mut().filter(|it| it.trial_schedule.is_some()) {
        let is_given = super::value::at(&reader.layers.local, "backup.trial_at_once").is_some();
        backup.tries_if_new = source.production.is_some() && !is_given;
    }
    bootstrap.restore = super::restore::section(reader, cluster, backup.as_ref());
    bootstrap.import = super::import::section(reader);
    check_single_bootstrap_method(reader, &mut bootstrap);
    if is_client {
        reader.faults.truncate(checked.0);
        reader.warnings.truncate(checked.1);
    }
    for key in ["thread_pool_size", "restapi.thread_pool_size"] {
        reader.integer(key, i64::MIN, i64::MAX);
    }
    let guard = match reader
        .get("guard")
        .map(|guard| (value::parse_bool(guard), value::text(guard)))
    {
        Some((Some(true), _)) => Guard::On,
        Some((Some(false), _)) => Guard::Off,
        Some((None, word)) if word != "auto" => {
            reader.fault("guard", "must be auto, on or off");
            Guard::Auto
        }
        _ => Guard::Auto,
    };
    let mut local = reader.layers.local.clone();
    // The legacy section `postgresql.pg_rewind` also turned pg_rewind on (§2.4).
    if !reader.is_given("postgresql.authentication")
        && reader.is_given("postgresql.pg_rewind")
        && !reader.is_given("postgresql.use_pg_rewind")
    {
        env::put(&mut local, "postgresql.use_pg_rewind", Value::Bool(true));
    }
    let is_throwaway = reader.boolean("throwaway").unwrap_or(false);
    let mut derived_parameters = Vec::new();
    if is_throwaway {
        derived_parameters
            .extend(tuning::THROWAWAY_PARAMETERS.map(|(name, value)| (name, value.to_owned())));
        set_default(&mut bootstrap.dcs, ("wal_keep_size", "0".to_owned()));
    }
    let mut config = Config {
        // A missing scope or name is already a fault. Continue in order to find the other faults.
        scope: scope.unwrap_or_default(),
        name: MemberName::new(name.unwrap_or_else(|| "unnamed".to_owned())).ok()?,
        is_named_by_container,
        site: reader.text("site"),
        namespace: reader.text("namespace")?,
        guard,
        log,
        restapi: restapi?,
        router,
        pooler,
        ctl,
        postgresql: postgresql?,
        bootstrap,
        backup,
        watchdog,
        tags,
        citus,
        is_throwaway,
        derived_parameters,
        dcs: store?,
        production: source.production.clone(),
        local: Raw(local),
    };
    config.bootstrap.is_alone &= !config.may_have_other_members();
    if config.may_have_other_members() || config.production.is_some() {
        config.bootstrap.missing_peers = None;
    }
    if reader.boolean("tune_by_memory").unwrap_or(false) && !is_client {
        tune(reader, host, &mut config);
    }
    if host.has_closed_socket_dir {
        (config.derived_parameters).push((
            "unix_socket_directories",
            super::env::SPARE_SOCKET_DIR.to_owned(),
        ));
    }
    let (api, has_certificate) = (&config.restapi, config.ctl.certfile.is_some());
    if host.is_image
        && api.verify_client == VerifyClient::Required
        && !has_certificate
        && !is_client
    {
        reader.warnings.push("restapi.verify_client: required also refuses the image's health check and the other members, which have no certificate; set ctl.certfile and ctl.keyfile, or use `optional`".to_owned());
    }
    if !config.bootstrap.is_alone {
        config.bootstrap.server_options.clear();
    }
    if !is_client {
        let (users, application) = (
            &config.postgresql.authentication,
            &config.bootstrap.application,
        );
        let environment = &source.sources.environment;
        config.bootstrap.declared =
            super::declared::read(reader, environment, users, application.as_ref()).into();
        passwords(reader, &mut config);
        if is_throwaway && config.may_have_other_members() {
            reader.fault(
                "throwaway",
                "is only for a single-member cluster: standbys cannot safely follow a leader that loses data",
            );
        }
    }
    // pg_cron can be created only in the one database that this parameter names.
    let databases = &config.bootstrap.declared.databases.entries;
    if let Some((name, _)) = databases
        .iter()
        .find(|(_, it)| it.extensions.iter().any(|it| it == "pg_cron"))
    {
        let key = "cron.database_name";
        let section = config
            .bootstrap
            .dcs
            .entry("postgresql")
            .or_insert_with(|| json!({}));
        let parameters = section
            .as_object_mut()
            .map(|it| it.entry("parameters").or_insert_with(|| json!({})));
        if let Some(Value::Object(parameters)) = parameters {
            parameters.entry(key).or_insert_with(|| json!(name));
        }
    }
    if config.citus.is_some() {
        config.bootstrap.allowed = true;
        config
            .bootstrap
            .dcs
            .entry("synchronous_mode")
            .or_insert_with(|| json!("quorum"));
    }
    Some(config)
}

/// Sets a parameter, unless the configuration does.
fn set_default(configuration: &mut Map<String, Value>, (name, value): (&str, String)) {
    let key = format!("postgresql.parameters.{name}");
    if value::at(configuration, &key).is_none() {
        env::put(configuration, &key, Value::String(value));
    }
}

/// Derives the server's settings from its memory. `max_connections` must be the same on all members, so it goes into the initial dynamic
/// configuration.
fn tune(reader: &mut Reader<'_>, host: &super::Host, config: &mut Config) {
    let Some(megabytes) = host.memory else {
        reader.warnings.push(
            "tune_by_memory has no effect: cannot determine this system's memory size".to_owned(),
        );
        return;
    };
    let [buffers, cache, connections] = tuning::by_memory(megabytes);
    reader.notes.push(format!(
        "tuned for {megabytes} MB of memory, where nothing else is set: {} = {}, {} = {}, {} = {} in a new cluster",
        buffers.0, buffers.1, cache.0, cache.1, connections.0, connections.1
    ));
    config.derived_parameters.extend([buffers, cache]);
    // This one goes into the cluster's configuration, which would override the value that a lone member takes from its files.
    let (local, text) = (&config.postgresql, |key| {
        config.local_postgresql(key).map(super::value::text)
    });
    let base = text("config_base_name").unwrap_or_else(|| "postgresql".to_owned());
    let is_in_files = || {
        let all = super::server_files::of_member(
            &local.data_dir,
            &local.config_dir,
            &base,
            text("custom_conf").as_deref(),
        );
        all.iter()
            .any(|it| it.name == connections.0 && !it.is_of_initdb(&local.config_dir, &base))
    };
    if !(config.bootstrap.is_alone && is_in_files()) {
        set_default(&mut config.bootstrap.dcs, connections);
    }
}

/// Decides whether missing passwords are generated, which they are only if no other member needs to know them. With a configuration file, passwords
/// are neither generated nor required.
fn passwords(reader: &mut Reader<'_>, config: &mut Config) {
    if reader.layers.from_file {
        return;
    }
    let other_members = config.may_have_other_members();
    let kerberos = reader.is_given("postgresql.krbsrvname");
    let users = [
        (
            "superuser",
            "PATRONI_SUPERUSER_PASSWORD",
            &config.postgresql.authentication.superuser,
        ),
        (
            "replication",
            "PATRONI_REPLICATION_PASSWORD",
            &config.postgresql.authentication.replication,
        ),
    ];
    let mut generate = false;
    if let Some(application) = &config.bootstrap.application
        && application.password.is_none()
    {
        if other_members {
            let variable = "PATRONI_APPLICATION_PASSWORD";
            reader.missing(
                "bootstrap.application.password",
                variable,
                format!("is required: whichever member creates the cluster must know it ({variable}_FILE reads it from a file)"),
            );
        } else {
            generate = true;
        }
    }
    for (user, variable, credentials) in users {
        let by_other_means = kerberos || credentials.options.contains_key("sslcert");
        if credentials.password.is_some() || by_other_means {
            continue;
        }
        if other_members {
            let key = format!("postgresql.authentication.{user}.password");
            reader.missing(
                &key,
                variable,
                format!("is required: members of one cluster must know the same {user} password ({variable}_FILE reads it from a file)"),
            );
        } else {
            generate = true;
        }
    }
    config.postgresql.generate_passwords = generate;
}

/// The address that others connect to: the configured one, or else one derived from the listen address or the host.
fn connect_address(
    reader: &mut Reader<'_>,
    key: &str,
    listen_host: &str,
    port: u16,
    host: &super::Host,
) -> Option<HostPort> {
    if reader.get(key).is_some() {
        return reader.address(key).map(|address| address.or_port(port));
    }
    let wildcard = matches!(
        listen_host,
        "" | "*" | "0.0.0.0" | "::" | "localhost" | "127.0.0.1" | "::1"
    );
    let host = if wildcard {
        host.address.clone().or_else(|| host.name.clone())
    } else {
        Some(listen_host.to_owned())
    };
    match host {
        Some(host) => Some(HostPort {
            host,
            port: Some(port),
        }),
        None => {
            reader.fault(
                key,
                "is required: this host has no address that others could reach",
            );
            None
        }
    }
}

fn router(reader: &mut Reader<'_>) -> Router {
    let maximum_lag = reader.get("router.maximum_lag").and_then(|given| {
        let bytes = value::parse_int(given, Some("B")).and_then(|bytes| u64::try_from(bytes).ok());
        if bytes.is_none() {
            reader.fault("router.maximum_lag", "is not a number of bytes");
        }
        bytes
    });
    let listen = reader.address("router.listen");
    let replica_listen = reader.address("router.replica_listen");
    let status_listen = reader.address("router.status_listen");
    Router {
        listen: listen.map(|address| address.or_port(5000)),
        replica_listen: replica_listen.map(|address| address.or_port(5001)),
        wait: reader.seconds("router.wait").unwrap_or_default(),
        maximum_lag,
        read_from_primary: reader.boolean("router.read_from_primary").unwrap_or(true),
        replica_affinity: reader.boolean("router.replica_affinity").unwrap_or(false),
        max_connections: reader
            .positive("router.max_connections", 100_000)
            .unwrap_or(1),
        members: reader.texts("router.members").unwrap_or_default(),
        status_listen: status_listen.map(|address| address.or_port(STATUS_PORT)),
    }
}

fn ctl(reader: &mut Reader<'_>, restapi: Option<&RestApi>) -> Ctl {
    Ctl {
        authentication: basic_auth(reader, "ctl")
            .or_else(|| restapi.and_then(|api| api.authentication.clone())),
        insecure: reader.boolean("ctl.insecure").unwrap_or(false),
        cacert: reader
            .path("ctl.cacert")
            .or_else(|| restapi.and_then(|api| api.cafile.clone())),
        certfile: reader.path("ctl.certfile"),
        keyfile: reader.path("ctl.keyfile"),
        keyfile_password: reader.secret("ctl.keyfile_password"),
    }
}

fn credentials(reader: &mut Reader<'_>, key: &str) -> Credentials {
    let mut options = BTreeMap::new();
    for (option, _) in variables::CONNECTION_OPTIONS {
        if option != "sslpassword"
            && let Some(text) = reader.text(&format!("{key}.{option}"))
        {
            options.insert(option.to_owned(), text);
        }
    }
    Credentials {
        username: reader.text(&format!("{key}.username")),
        password: reader.secret(&format!("{key}.password")),
        sslpassword: reader.secret(&format!("{key}.sslpassword")),
        options,
    }
}

/// Reads the users, in the current form or the legacy one (§2.4): `postgresql.{superuser,replication,pg_rewind}`.
fn authentication(reader: &mut Reader<'_>) -> Authentication {
    let old = !reader.is_given("postgresql.authentication")
        && ["superuser", "replication", "pg_rewind"]
            .iter()
            .any(|user| reader.is_given(&format!("postgresql.{user}")));
    if old {
        let superuser = if reader.is_given("postgresql.superuser") {
            "postgresql.superuser"
        } else {
            "postgresql.pg_rewind"
        };
        return Authentication {
            superuser: credentials(reader, superuser),
            replication: credentials(reader, "postgresql.replication"),
            rewind: None,
        };
    }
    let key = "postgresql.authentication";
    let superuser = if !reader.is_given(&format!("{key}.superuser"))
        && reader.is_given("postgresql.pg_rewind")
    {
        "postgresql.pg_rewind".to_owned()
    } else {
        format!("{key}.superuser")
    };
    let rewind = reader
        .is_given(&format!("{key}.rewind"))
        .then(|| credentials(reader, &format!("{key}.rewind")));
    Authentication {
        superuser: credentials(reader, &superuser),
        replication: credentials(reader, &format!("{key}.replication")),
        rewind,
    }
}

/// The default path of the password file. Each data directory has its own, because members of several clusters may share a user's home, and each
/// replaces the whole file.
fn own_password_file(home: Option<&str>, data_dir: &Path) -> PathBuf {
    let digest: [u8; 32] = Sha256::digest(data_dir.as_os_str().as_encoded_bytes()).into();
    let digest = digest.iter().take(4).map(|byte| format!("{byte:02x}"));
    let place = home.map_or_else(|| parent_of(data_dir), PathBuf::from);
    place.join(format!("pgpass-{}", digest.collect::<String>()))
}

fn postgres(reader: &mut Reader<'_>, host: &super::Host) -> Option<LocalPostgres> {
    let own = host.listen.clone();
    let own = own.filter(|_| !reader.is_given("postgresql.listen"));
    let listen = own.or_else(|| {
        let text = reader.text("postgresql.listen")?;
        reader.accept("postgresql.listen", text.parse())
    });
    let connect = listen.as_ref().and_then(|listen| {
        let first = listen.addresses.first().cloned().unwrap_or_default();
        connect_address(
            reader,
            "postgresql.connect_address",
            &first,
            listen.port,
            host,
        )
    });
    let proxy_address = reader.address("postgresql.proxy_address");
    let data_dir = reader.path("postgresql.data_dir");
    let default = host.pgdata.as_deref().unwrap_or(env::DATA_DIR);
    let data_dir = absolute(data_dir.unwrap_or_else(|| default.into()));
    for key in super::dynamic::PARAMETER_KEYS {
        let key = format!("postgresql.{key}");
        if reader
            .get(&key)
            .is_some_and(|parameters| !parameters.is_object())
        {
            reader.fault(&key, format!("{key} is not a dictionary"));
        }
    }
    // These are only checked here. They get their types once the dynamic configuration is known.
    reader.text("postgresql.config_base_name");
    reader.path("postgresql.bin_dir");
    reader.text_map("postgresql.bin_name");
    reader.text("postgresql.database");
    let extensions = reader.texts("postgresql.extensions").unwrap_or_default();
    for complaint in super::extensions::read(&extensions.into()).1 {
        reader.fault("postgresql.extensions", complaint);
    }
    for option in ["use_unix_socket", "use_unix_socket_repl", "use_pg_rewind"] {
        reader.boolean(&format!("postgresql.{option}"));
    }
    Some(LocalPostgres {
        listen: listen?,
        connect_address: connect?,
        proxy_address,
        config_dir: reader
            .path("postgresql.config_dir")
            .map_or_else(|| data_dir.clone(), absolute),
        host_bin_dir: host.bin_dir.clone(),
        programs: None,
        shared_pgpass: (!reader.is_given("postgresql.pgpass"))
            .then(|| own_password_file(host.home.as_deref(), &data_dir).with_file_name("pgpass")),
        pgpass: reader
            .path("postgresql.pgpass")
            .unwrap_or_else(|| own_password_file(host.home.as_deref(), &data_dir)),
        authentication: authentication(reader),
        generate_passwords: false,
        data_dir,
    })
}

fn watchdog(reader: &mut Reader<'_>) -> Watchdog {
    let word = reader
        .get("watchdog.mode")
        .map(|mode| value::text(mode).to_lowercase())
        .unwrap_or_default();
    let mode = match word.as_str() {
        "off" | "disable" | "disabled" | "false" => WatchdogMode::Off,
        // Patroni treats `on` as off, with a warning. But a user who writes `on` wants the watchdog.
        "auto" | "automatic" | "true" => WatchdogMode::Automatic,
        "require" | "required" => WatchdogMode::Required,
        other => {
            reader.warnings.push(format!(
                "watchdog.mode {other:?} is not off, automatic or required; the watchdog is off"
            ));
            WatchdogMode::Off
        }
    };
    let driver = reader
        .text("watchdog.driver")
        .unwrap_or_else(|| "default".to_owned());
    if !matches!(driver.as_str(), "default" | "testing") {
        reader.warnings.push(format!(
            "watchdog.driver {driver:?} is not known: there is no watchdog device"
        ));
    }
    Watchdog {
        mode,
        device: reader
            .path("watchdog.device")
            .unwrap_or_else(|| PathBuf::from("/dev/watchdog")),
        safety_margin: reader
            .integer("watchdog.safety_margin", -1, i64::MAX)
            .unwrap_or(5),
        driver,
    }
}

/// Tags (§3.10); unreadable values of known tags are dropped with a warning.
fn tags(reader: &mut Reader<'_>) -> Tags {
    let given = value::at(&reader.layers.local, "tags")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    let mut tags = Tags::default();
    for (name, given) in given {
        if given.is_null() {
            continue;
        }
        let boolean = value::parse_bool(&given);
        let integer = value::parse_int(&given, None);
        let understood = match name.as_str() {
            "nofailover" => boolean.map(|value| tags.nofailover = Some(value)).is_some(),
            "failover_priority" => integer
                .map(|value| tags.failover_priority = Some(value))
                .is_some(),
            "nosync" => boolean.map(|value| tags.nosync = Some(value)).is_some(),
            "sync_priority" => integer
                .map(|value| tags.sync_priority = Some(value))
                .is_some(),
            "noloadbalance" => boolean.map(|value| tags.noloadbalance = value).is_some(),
            "clonefrom" => boolean.map(|value| tags.clonefrom = value).is_some(),
            "nostream" => boolean.map(|value| tags.nostream = value).is_some(),
            "replicatefrom" if !value::is_truthy(&given) => true,
            "replicatefrom" => MemberName::new(value::text(&given))
                .map(|value| tags.replicatefrom = Some(value))
                .is_ok(),
            _ => true,
        };
        if understood {
            tags.written.insert(name, given);
        } else {
            reader.warnings.push(format!(
                "tag {name} has the unreadable value {} and is ignored",
                value::text(&given)
            ));
        }
    }
    let pairs = [
        (
            "nofailover",
            tags.nofailover,
            "failover_priority",
            tags.failover_priority,
        ),
        ("nosync", tags.nosync, "sync_priority", tags.sync_priority),
    ];
    for (boolean_name, boolean, priority_name, priority) in pairs {
        if let (Some(boolean), Some(priority)) = (boolean, priority)
            && boolean == (priority > 0)
        {
            let shown = value::text(&Value::Bool(boolean));
            reader.warnings.push(format!(
                "Conflicting configuration between {boolean_name}: {shown} and {priority_name}: {priority}. Defaulting to {boolean_name}: {shown}"
            ));
        }
    }
    tags
}

/// Only an integer group and a string database count (§2.4).
fn citus(reader: &mut Reader<'_>) -> Option<Citus> {
    let given = reader.get("citus")?;
    let group = given
        .get("group")
        .and_then(Value::as_u64)
        .and_then(|group| u32::try_from(group).ok());
    let database = given
        .get("database")
        .and_then(Value::as_str)
        .map(str::to_owned);
    match (group, database) {
        (Some(group), Some(database)) => Some(Citus { group, database }),
        _ => {
            reader
                .warnings
                .push("citus is ignored: it needs an integer group and a database".to_owned());
            None
        }
    }
}
