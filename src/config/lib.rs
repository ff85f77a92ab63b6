//! Reads and checks the settings, and reports all their faults at once (spec/configuration.md).
//!
//! [`Config::load`] reads files and environment into one typed, checked struct and touches nothing else. Dynamic
//! configuration (the store's `/config`) is [`dynamic::Dynamic`]; `effective` combines both into what PostgreSQL gets.
//! Nothing here talks to the store or to PostgreSQL.

pub mod address;
pub mod backup;
pub mod certificates;
pub mod changes;
pub mod cluster_secret;
pub mod declared;
pub mod defaults;
pub mod dynamic;
pub mod env;
pub mod extensions;
pub mod hba;
pub mod ignored;
pub mod import;
pub mod inherited;
mod layers;
pub mod limits;
pub mod masking;
pub mod name_at_source;
pub mod names;
mod official;
mod other_images;
pub mod pooler;
pub mod production;
mod reader;
pub mod restore;
pub mod root_secrets;
pub mod sample;
pub mod secrets;
pub mod sections;
pub mod server_files;
pub mod side_effects;
mod sites;
mod slips;
pub mod store_table;
mod stores;
pub mod superusers;
pub mod text;
mod tuning;
pub mod user_slots;
pub mod value;
pub mod variables;
pub mod words;
pub mod yaml;

use std::fmt;
use std::path::{Path, PathBuf};

use howdah_core::cluster::Tags;
use howdah_core::types::MemberName;
use serde_json::{Map, Value};

use reader::Reader;

pub use address::{HostPort, Listen};
pub use backup::Backup;
pub use changes::ignored_bootstrap_settings;
pub use dynamic::Dynamic;
pub use env::{Environment, FakeEnvironment, ProcessEnvironment};
pub use official::Access;
pub use pooler::Pooler;
pub use production::Production;
pub use sections::{
    Application, Authentication, BasicAuth, Bootstrap, Callbacks, Citus, Credentials, Ctl, Guard,
    LocalPostgres, Log, LogFormat, LogLevel, RestApi, Router, ServerTokens, VerifyClient, Watchdog,
    WatchdogMode,
};
pub use stores::{Consul, DcsSection, Etcd, Exhibitor, Kubernetes, Raft, TlsFiles, Zookeeper};

/// The name that stands for "no synchronous standby" in strict mode; no member may have it.
pub const RESERVED_NAME: &str = "__patroni_strict_sync_replica_placeholder__";

/// Exit status for a configuration that cannot be used (EX_USAGE).
pub const EXIT_BAD_CONFIGURATION: u8 = 64;

/// An internal variable, not a setting, that Howdah's image sets (docker/Dockerfile).
pub const IN_CONTAINER: &str = "HOWDAH_CONTAINER";

/// An internal variable from the image's entry point to the member. It lists, separated by commas, the cluster-wide PostgreSQL settings that were
/// given as arguments after the image's name.
pub const SERVER_OPTIONS: &str = "HOWDAH_SERVER_OPTIONS";

/// Makes the image start a test cluster with that many members, where a CI service cannot be given a command.
pub const TEST_CLUSTER_MEMBERS: &str = "HOWDAH_CLUSTER_MEMBERS";
/// The directory below `PGDATA` in which the image keeps a test cluster.
pub const TEST_CLUSTER_DIR: &str = "howdah-cluster";
/// The file in a test cluster's directory that tells `patronictl` how to reach it.
pub const TEST_CLUSTER_FILE: &str = "patronictl.yaml";

/// A raw map of settings; may hold secrets, therefore `Debug` prints only its keys.
#[derive(Clone, PartialEq, Default)]
pub struct Raw(pub Map<String, Value>);

impl fmt::Debug for Raw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// One thing wrong with the configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name}: {reason}")]
pub struct Fault {
    /// The variable, the key (with its file), or the file.
    pub name: String,
    /// What is wrong and what is expected.
    pub reason: String,
}

impl Fault {
    pub fn new(name: &str, reason: impl Into<String>) -> Self {
        Fault {
            name: name.to_owned(),
            reason: reason.into(),
        }
    }
}

/// All faults of a configuration, displayed one per line. The caller should exit with [`EXIT_BAD_CONFIGURATION`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Faults(pub Vec<Fault>);

impl Faults {
    /// Adds each warning about a variable's text to that variable's fault, because quotes or spaces are then the likely cause.
    fn with_hints(mut self, warnings: &[String]) -> Faults {
        for (name, hint) in warnings.iter().filter_map(|it| it.split_once(": ")) {
            for fault in self
                .0
                .iter_mut()
                .filter(|it| it.name.split(' ').next() == Some(name))
            {
                fault.reason += &format!("; {hint}");
            }
        }
        self
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<String> = self.0.iter().map(Fault::to_string).collect();
        f.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for Faults {}

/// The checked local configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// Name of the cluster.
    pub scope: String,
    /// Name of this member.
    pub name: MemberName,
    /// Whether `name` is the container's generated host name, which changes when the container is recreated.
    pub is_named_by_container: bool,
    /// Where this member runs, such as a data centre.
    pub site: Option<String>,
    /// Part of the path in the store; see [`Config::base_path`].
    pub namespace: String,
    /// Whether init guards PostgreSQL with a software watchdog.
    pub guard: Guard,
    pub log: Log,
    pub restapi: RestApi,
    /// The router, which gives clients one address that follows the primary.
    pub router: Router,
    /// PgBouncer, which the router runs.
    pub pooler: Pooler,
    /// Settings for the command line and for this agent's own REST client.
    pub ctl: Ctl,
    pub postgresql: LocalPostgres,
    /// How a new cluster is made.
    pub bootstrap: Bootstrap,
    /// Backups and the WAL archive, or `None` if no repository is configured.
    pub backup: Option<Backup>,
    /// Hardware or kernel watchdog.
    pub watchdog: Watchdog,
    pub tags: Tags,
    pub citus: Option<Citus>,
    /// Whether the data need not survive a crash of the machine.
    pub is_throwaway: bool,
    /// PostgreSQL settings that follow from the member's memory or purpose. Both the local and the dynamic configuration override them.
    pub derived_parameters: Vec<(&'static str, String)>,
    pub dcs: DcsSection,
    /// The list of members and the secret, if the settings follow from them.
    pub production: Option<Production>,
    /// The merged settings from files and the environment, without defaults.
    pub local: Raw,
}

/// A configuration, with the sources that are needed to reload it.
#[derive(Debug, Clone)]
pub struct Loaded {
    pub config: Config,
    /// Warnings, to be logged once logging runs.
    pub warnings: Vec<String>,
    /// Informational messages, to be logged once logging runs.
    pub notes: Vec<String>,
    source: Source,
}

/// Where the configuration came from; the environment is read once and kept. Holds secrets.
#[derive(Clone)]
pub struct Source {
    sources: layers::Sources,
    official: official::OfficialImageSettings,
    host: Host,
    purpose: Purpose,
    /// The production mode, and the settings from which it was read at the start.
    production: Option<Production>,
    production_keys: Vec<Option<Value>>,
}

/// Who reads the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A member of the cluster: everything must be right.
    Member,
    /// The command line or a voting-only member of the store: `scope` may be missing (empty), passwords of PostgreSQL are
    /// not needed, and faults of sections that only a member uses do not count.
    Client,
    /// A router without a member. It is a client that needs no secret with the list of members.
    Router,
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source")
            .field("path", &self.sources.path)
            .finish_non_exhaustive()
    }
}

/// The facts about the host that defaults depend on. They are read once.
#[derive(Debug, Clone, Default)]
pub struct Host {
    name: Option<String>,
    address: Option<String>,
    bin_dir: Option<PathBuf>,
    pgdata: Option<String>,
    /// The user's home, if files can be made there.
    home: Option<String>,
    is_image: bool,
    /// Whether the locale is the image's default rather than the user's choice.
    has_own_locale: bool,
    /// The name that this member had in an earlier container.
    first_name: Option<String>,
    /// Megabytes that a server may use.
    memory: Option<u64>,
    /// Whether the data directory is lost at the container's next start while its parent directory is not.
    loses_data: bool,
    /// Where PostgreSQL would listen according to its own files and variables.
    listen: Option<Listen>,
    /// The image's directory for sockets cannot be written, as on a read-only root file system.
    has_closed_socket_dir: bool,
    /// See [`SERVER_OPTIONS`].
    server_options: Vec<String>,
}

impl Loaded {
    /// Whether all settings come from individual variables, without a file or `PATRONI_CONFIGURATION`.
    #[must_use]
    pub fn is_from_environment(&self) -> bool {
        let sources = &self.source.sources;
        sources.path.is_none() && sources.environment.document.is_none()
    }

    /// Reads the files again under the same environment (SIGHUP, `POST /reload`).
    ///
    /// # Errors
    /// Returns all faults if the configuration is invalid. The caller keeps its old configuration.
    pub fn reload(&self) -> Result<Loaded, Faults> {
        let mut source = self.source.clone();
        source.sources.environment.read_lists_again();
        let mut loaded = build(source, Vec::new(), None)?;
        // A cluster keeps the superuser that it was made with.
        if loaded.config.bootstrap.superuser.is_some() {
            let (new, old) = (&mut loaded.config, &self.config);
            let name = &old.postgresql.authentication.superuser.username;
            let superuser = &mut new.postgresql.authentication.superuser;
            superuser.username.clone_from(name);
        }
        // Generated passwords are in no source, so keep the old ones.
        if loaded.config.postgresql.generate_passwords {
            let (new, old) = (
                &mut loaded.config.postgresql.authentication,
                &self.config.postgresql.authentication,
            );
            for (new, old) in [
                (&mut new.superuser, &old.superuser),
                (&mut new.replication, &old.replication),
            ] {
                if new.password.is_none() {
                    new.password.clone_from(&old.password);
                }
            }
        }
        Ok(loaded)
    }
}

impl Config {
    /// Resets to their values in `in_force` the settings that only a restart of the agent can change (spec/configuration.md §3.1, §3.3). The running
    /// server cannot change its data directory, and the store knows this member by its name. Returns the keys that differed.
    pub fn keep_restart_only_settings(&mut self, in_force: &Config) -> Vec<&'static str> {
        fn keep<T: Clone + PartialEq>(
            kept: &mut Vec<&'static str>,
            name: &'static str,
            new: &mut T,
            old: &T,
        ) {
            if new != old {
                new.clone_from(old);
                kept.push(name);
            }
        }
        let mut kept = Vec::new();
        let all = &mut kept;
        keep(all, "scope", &mut self.scope, &in_force.scope);
        keep(all, "name", &mut self.name, &in_force.name);
        keep(all, "site", &mut self.site, &in_force.site);
        keep(all, "namespace", &mut self.namespace, &in_force.namespace);
        let (new, old) = (&mut self.postgresql, &in_force.postgresql);
        keep(all, "postgresql.data_dir", &mut new.data_dir, &old.data_dir);
        keep(
            all,
            "postgresql.config_dir",
            &mut new.config_dir,
            &old.config_dir,
        );
        new.programs.clone_from(&old.programs);
        new.host_bin_dir.clone_from(&old.host_bin_dir);
        for key in [
            "postgresql.config_base_name",
            "postgresql.bin_dir",
            "postgresql.database",
        ] {
            let name = key.trim_start_matches("postgresql.");
            let before = in_force.local_postgresql(name);
            if self.local_postgresql(name) == before {
                continue;
            }
            kept.push(key);
            match (before, self.local.0.get_mut("postgresql")) {
                (Some(value), _) => env::put(&mut self.local.0, key, value.clone()),
                (None, Some(Value::Object(section))) => drop(section.remove(name)),
                (None, _) => {}
            }
        }
        kept
    }

    /// `conn_url` of the member key (spec/configuration.md §3.3).
    #[must_use]
    pub fn conn_url(&self) -> String {
        self.postgres_url(&self.postgresql.connect_address)
    }

    /// `proxy_url` of the member key.
    #[must_use]
    pub fn proxy_url(&self) -> Option<String> {
        Some(self.postgres_url(self.postgresql.proxy_address.as_ref()?))
    }

    fn postgres_url(&self, address: &HostPort) -> String {
        format!("postgres://{address}/{}", self.local_database())
    }

    /// A key of the local `postgresql` section, as it was written.
    pub fn local_postgresql(&self, name: &str) -> Option<&Value> {
        self.local.0.get("postgresql")?.get(name)
    }

    /// The database for administrative connections, for processes that do not read the dynamic configuration.
    #[must_use]
    pub fn local_database(&self) -> String {
        let given = self
            .local_postgresql("database")
            .filter(|it| value::is_truthy(it));
        given.map_or_else(|| "postgres".to_owned(), value::text)
    }

    /// Reads and checks the whole configuration; changes nothing anywhere.
    ///
    /// `path` is the command line's file or directory. Without one, `PATRONI_CONFIGURATION` stands for it. Environment
    /// variables win over both.
    ///
    /// # Errors
    /// Returns all faults together if the configuration is invalid.
    pub fn load(path: Option<&Path>, environment: &dyn Environment) -> Result<Loaded, Faults> {
        Config::load_for(Purpose::Member, path, environment)
    }

    /// Like [`Config::load`], but the caller gives the [`Purpose`].
    ///
    /// # Errors
    /// Returns all faults together if the configuration is invalid for this purpose.
    pub fn load_for(
        purpose: Purpose,
        path: Option<&Path>,
        environment: &dyn Environment,
    ) -> Result<Loaded, Faults> {
        let mut faults = Vec::new();
        let reading = env::read(environment, &mut faults);
        let all = environment.variables();
        let named = |name: &str| all.get(name).filter(|text| !text.is_empty()).cloned();
        let mut host = Host {
            name: environment.host_name(),
            address: environment
                .host_address()
                .map(|address| address.to_string())
                // A client listens nowhere; it must not fail for want of an address.
                .or_else(|| (purpose != Purpose::Member).then(|| "localhost".to_owned())),
            bin_dir: environment.postgres_bin_dir(),
            pgdata: env::pgdata(environment),
            home: named("HOME").filter(|home| environment.may_write(Path::new(home))),
            is_image: named(IN_CONTAINER).is_some(),
            has_own_locale: named("LC_ALL").is_none()
                && named("LANG").as_deref() == Some("C.UTF-8"),
            first_name: None,
            memory: tuning::memory(environment),
            loses_data: false,
            listen: None,
            has_closed_socket_dir: named(IN_CONTAINER).is_some()
                && !environment.may_write("/var/run/postgresql".as_ref()),
            server_options: named(SERVER_OPTIONS)
                .map(|names| names.split(',').map(str::to_owned).collect())
                .unwrap_or_default(),
        };
        let data_dir = data_dir(&reading, &host);
        host.loses_data =
            environment.is_in_memory(&data_dir) && !environment.is_in_memory(&parent_of(&data_dir));
        host.first_name = secrets::first_name(&data_dir, environment);
        // A configuration file is taken to be complete. Ignore the `postgres` image's variables then, because other images' entry scripts export them
        // regardless.
        let mut official = match path {
            Some(_) => official::OfficialImageSettings::default(),
            None => official(&data_dir, environment, &mut faults),
        };
        official.has_data = path.is_none()
            && host.is_image
            && !official.is_given()
            && reading.document.is_none()
            && value::at(&reading.settings, "scope").is_none()
            && value::at(&reading.settings, "members").is_none()
            && environment.bytes(&data_dir.join("PG_VERSION")).is_ok();
        if official.is_given() {
            let custom = value::at(&reading.settings, "postgresql.custom_conf");
            let custom = custom.and_then(Value::as_str);
            let port = named("PGPORT").and_then(|port| port.parse().ok());
            host.listen = Some(official::listen(&data_dir, custom, port));
        }
        let sources = layers::Sources {
            path: path.map(Path::to_owned),
            environment: reading,
        };
        let hints = sources.environment.warnings.clone();
        build(
            Source {
                sources,
                official,
                host,
                purpose,
                production: None,
                production_keys: Vec::new(),
            },
            faults,
            Some(environment),
        )
        .map_err(|faults| faults.with_hints(&hints))
    }

    /// `/namespace/scope` with runs of slashes collapsed (spec/dcs.md §1.1); the group of Citus is not part of it.
    #[must_use]
    pub fn base_path(&self) -> String {
        let joined = format!("{}/{}", self.namespace, self.scope);
        let parts: Vec<&str> = joined.split('/').filter(|part| !part.is_empty()).collect();
        format!("/{}", parts.join("/"))
    }

    /// The URL path of this member's REST API for the member key: `http(s)://host:port/patroni`.
    #[must_use]
    pub fn api_url(&self) -> String {
        self.api_url_at(&self.restapi.connect_address)
    }

    /// The URL of this member's REST API as seen from this host: where it listens, or loopback if that is everywhere.
    #[must_use]
    pub fn local_api_url(&self) -> String {
        let mut address = self.restapi.listen.or_port(8008);
        address.host = address::local_host(&address.host).to_owned();
        self.api_url_at(&address)
    }

    pub fn api_url_at(&self, address: &HostPort) -> String {
        let scheme = if self.restapi.certfile.is_some() {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{address}/patroni")
    }

    /// Whether other members may exist that must know the same passwords: any store but an embedded one without partners.
    #[must_use]
    pub fn may_have_other_members(&self) -> bool {
        !matches!(&self.dcs, DcsSection::Raft(raft) if raft.partner_addrs.is_empty())
    }
}

/// The data directory, as far as it is known before any configuration file is read.
fn data_dir(reading: &env::ParsedEnvironment, host: &Host) -> PathBuf {
    let layers = [Some(&reading.settings), reading.document.as_ref()];
    let mut named = layers
        .into_iter()
        .flatten()
        .filter_map(|layer| value::at(layer, "postgresql.data_dir")?.as_str());
    let named = named.next().or(host.pgdata.as_deref());
    PathBuf::from(named.unwrap_or(env::DATA_DIR))
}

/// The directory that holds the data directory and everything that a member keeps beside it. For the layout of the image `postgres` this is the
/// volume: that image puts the data two levels below it, and the level in between belongs to root.
pub fn parent_of(data_dir: &Path) -> PathBuf {
    if env::is_official_data_dir(data_dir) {
        return PathBuf::from(env::VOLUME);
    }
    match data_dir.parent() {
        // Only root can write to `/`, so use the image's volume instead.
        Some(parent) if parent == Path::new("/") => PathBuf::from(env::VOLUME),
        Some(parent) if !parent.as_os_str().is_empty() => parent.to_owned(),
        _ => PathBuf::from("."),
    }
}

/// Reads the variables of the image `postgres`. They are meant for a new cluster, so their faults are ignored if the data directory exists.
fn official(
    data_dir: &Path,
    environment: &dyn Environment,
    faults: &mut Vec<Fault>,
) -> official::OfficialImageSettings {
    let mut found = Vec::new();
    let mut official = official::read(environment, &mut found);
    if environment.bytes(&data_dir.join("PG_VERSION")).is_ok() {
        official.has_empty_password = false;
    } else {
        faults.append(&mut found);
    }
    official
}

/// `first_load` is the environment at the start. A reload has none.
fn build(
    mut source: Source,
    mut faults: Vec<Fault>,
    first_load: Option<&dyn Environment>,
) -> Result<Loaded, Faults> {
    let environment = &source.sources.environment;
    let before = faults.len();
    let mut layers = layers::merge(&source.sources, &mut faults);
    // Stop if a source cannot be read, because its settings would wrongly be reported as missing.
    if faults.len() > before || environment.broken.contains("") {
        return Err(Faults(faults));
    }
    let mut reader = Reader::new(&layers, &environment.broken);
    let production_keys = Vec::from(production::KEYS.map(|key| layers.local.get(key).cloned()));
    if let Some(host) = first_load {
        source.production = Production::read(&mut reader, host, source.purpose);
        source.production_keys = production_keys;
    } else if production_keys != source.production_keys {
        let warning = "members, secret, tls: another value takes effect when the agent is started again, not by a reload";
        reader.warnings.push(warning.to_owned());
    }
    // Stop here too, because everything that the mode would have filled in would be reported as missing.
    if !reader.faults.is_empty()
        || environment.broken.contains("members")
        || environment.broken.contains("secret")
    {
        faults.append(&mut reader.faults);
        return Err(Faults(faults));
    }
    let early_warnings = reader.warnings;
    if let Some(production) = &source.production {
        production.complete(&mut layers.local, layers.from_file);
        layers.defaults = layers::defaults(&layers.local);
    } else if source.purpose == Purpose::Router {
        production::complete_router(&mut layers.local);
    }
    let mut reader = Reader::new(&layers, &environment.broken);
    reader.warnings = early_warnings;
    let config = sections::config(&mut reader, &source);
    faults.append(&mut reader.faults);
    let ignored = &environment.ignored;
    let mut warnings: Vec<String> = ignored.iter().map(ToString::to_string).collect();
    warnings.extend(environment.warnings.iter().cloned());
    if source.sources.path.is_some() && environment.document.is_some() {
        warnings.push("PATRONI_CONFIGURATION is ignored: a configuration file is given".to_owned());
    }
    let foreign = if layers.from_file {
        &[][..]
    } else {
        &environment.foreign
    };
    warnings.extend(foreign.iter().map(ToString::to_string));
    warnings.extend(ignored::of_layers(&layers));
    warnings.extend(slips::of_files(&layers));
    warnings.append(&mut reader.warnings);
    let notes = reader.notes;
    match config {
        Some(config) if faults.is_empty() => Ok(Loaded {
            config,
            warnings,
            notes,
            source,
        }),
        _ => {
            // Report unknown variables too: a misspelt or foreign name may be why a setting is missing.
            faults.extend(ignored.iter().chain(foreign).cloned());
            Err(Faults(faults))
        }
    }
}

/// Equal as a setting: `on` and true, `2` and "2" are the same.
pub fn same_setting(left: &Value, right: &Value) -> bool {
    value::same(left, right)
        || (value::parse_bool(left).is_some()
            && value::parse_bool(left) == value::parse_bool(right))
}

#[cfg(test)]
mod tests;
