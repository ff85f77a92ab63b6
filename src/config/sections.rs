//! The typed sections of the local configuration (spec/configuration.md §3.1–§3.6, §3.8–§3.10) and how they are read.
//!
//! Store sections are in `stores`. Reading collects faults; nothing here does I/O.

mod bootstrap;
mod log;
mod postgres;
mod rest_api;
mod router;
mod tags;
mod watchdog;

use std::collections::BTreeSet;
use std::path::PathBuf;

use howdah_core::secret::Secret;
use howdah_core::types::MemberName;
use serde_json::{Map, Value, json};

use self::postgres::postgres;
use self::router::router;
use self::tags::tags;
use self::watchdog::watchdog;
use super::official::OfficialImageSettings;
use super::reader::Reader;
use super::{
    Config, HostPort, Purpose, RESERVED_NAME, Raw, Source, env, stores, tuning, value, variables,
};
use bootstrap::{bootstrap, check_single_bootstrap_method};
use log::log;
use rest_api::{basic_auth, rest_api};

pub use self::postgres::{Authentication, Callbacks, Credentials, LocalPostgres};
pub use self::router::Router;
pub use self::watchdog::{Watchdog, WatchdogMode};
pub use bootstrap::{Application, Bootstrap};
pub use log::{Log, LogFormat, LogLevel};
pub use rest_api::{BasicAuth, RestApi, ServerTokens, VerifyClient};

/// Whether init stops PostgreSQL when the agent misses its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guard {
    /// When the program is PID 1.
    Auto,
    /// Always. An init process is started in front of the agent.
    On,
    Off,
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
    config.bootstrap.is_only_member = !config.may_have_other_members();
    config.bootstrap.is_alone &= config.bootstrap.is_only_member;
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
