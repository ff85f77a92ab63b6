//! `--validate-config`: reports the errors and warnings that the daemon would give for a configuration, including problems in its surroundings.
//!
//! This module has no rules of its own for settings. `Config::load` reads them, and files, certificates and programs are checked by the same
//! code that uses them when the daemon starts. Only the connection attempts are specific to validation. Nothing is changed.

use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use howdah_api::ApiSettings;
use howdah_config::address::local_host;
use howdah_config::{
    Config, Credentials, DcsSection, Dynamic, Environment, HostPort, Loaded, env, value, yaml,
};
use howdah_core::types::PgVersion;
use howdah_member::dcs::Identity;
use howdah_postgres::Settings;
use howdah_postgres::directory::{self, Contents, DirectoryError};
use howdah_postgres::files::introspect;
use howdah_postgres::server::majors;
use howdah_support::{causes, obstacle, telemetry};
use serde_json::{Map, Value};

use super::in_runtime;
use crate::host::instance::effective::Effective;

/// What the command line asks for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Options {
    /// A port in use is no problem (`-i`).
    pub ignore_listen_port: bool,
    /// Also give the merged configuration as YAML (`-p`).
    pub print: bool,
}

/// The checks that reach outside this process.
pub trait Probes {
    /// Whether a TCP connection to this address succeeds.
    fn connects(&self, address: &HostPort) -> bool;
    /// The version of the programs that would serve the data directory.
    ///
    /// # Errors
    /// Fails if the programs cannot be used, with the reason.
    fn programs(&self, settings: &Settings) -> Result<PgVersion, String>;
}

#[derive(Debug, Clone, Copy, Default)]
pub struct SystemProbes;

/// Longest wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

impl Probes for SystemProbes {
    fn connects(&self, address: &HostPort) -> bool {
        let host = local_host(&address.host);
        let Ok(mut found) = (host, address.port.unwrap_or(0)).to_socket_addrs() else {
            return false;
        };
        found.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
    }

    fn programs(&self, settings: &Settings) -> Result<PgVersion, String> {
        in_runtime(async {
            let configured = introspect::usable_programs(settings).await?;
            let made_by = directory::major_version(&settings.data_dir);
            let others = made_by.filter(|major| *major != configured.first_of_major());
            Ok(match others {
                Some(major) if majors::of(settings, major).await.is_some() => major,
                Some(_) | None => configured,
            })
        })?
        .map_err(|error: anyhow::Error| causes::line(&error))
    }
}

/// The outcome of a validation.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Validation {
    /// The problems that would keep the daemon from working, one line each. The configuration is valid if there are none.
    pub errors: Vec<String>,
    /// The problems that the daemon would accept with a warning.
    pub warnings: Vec<String>,
    /// The merged local configuration; for standard output.
    pub document: Option<String>,
}

#[must_use]
pub fn run(
    path: Option<&Path>,
    environment: &dyn Environment,
    probes: &dyn Probes,
    options: Options,
) -> Validation {
    let loaded = match Config::load(path, environment) {
        Ok(loaded) => loaded,
        Err(faults) => {
            return Validation {
                errors: faults.0.iter().map(ToString::to_string).collect(),
                ..Validation::default()
            };
        }
    };
    let config = &loaded.config;
    let mut warnings = loaded.warnings.clone();
    warnings.extend(config.bootstrap.warnings.iter().cloned());
    let dynamic = match Dynamic::read(&config.bootstrap.dcs) {
        Ok((dynamic, found)) => {
            warnings.extend(found.iter().map(|found| format!("bootstrap.dcs: {found}")));
            dynamic
        }
        Err(_) => Dynamic::default(),
    };
    let (effective, found) = Effective::build(config, &dynamic, None);
    warnings.extend(found);
    let mut trial = Validator {
        config,
        probes,
        errors: Vec::from_iter(
            config
                .bootstrap
                .declared
                .faults
                .iter()
                .map(ToString::to_string),
        ),
        warnings,
    };
    trial.files(&dynamic);
    trial.postgresql(&effective.settings);
    if !options.ignore_listen_port {
        trial.ports();
    }
    trial.pooler();
    trial.store();
    trial.addresses();
    let Validator {
        errors, warnings, ..
    } = trial;
    Validation {
        document: (options.print && errors.is_empty()).then(|| document(&loaded)),
        errors,
        warnings,
    }
}

/// Collects the problems that the daemon would meet at start-up.
struct Validator<'a> {
    config: &'a Config,
    probes: &'a dyn Probes,
    errors: Vec<String>,
    warnings: Vec<String>,
}

impl Validator<'_> {
    fn note(&mut self, outcome: anyhow::Result<()>) {
        let found = outcome.err().map(|error| causes::line(&error));
        self.errors.extend(found);
    }

    fn files(&mut self, dynamic: &Dynamic) {
        let config = self.config;
        self.note(telemetry::LogSettings::from_config(&config.log).check());
        if let Some(production) = &config.production {
            self.note(howdah_config::certificates::provide(production).map(drop));
        }
        self.note(howdah_api::check_certificates(&ApiSettings::from_config(
            config,
        )));
        let identity = Identity {
            name: None,
            base: config.base_path(),
            group: None,
            ttl: dynamic.ttl,
            retry_timeout: dynamic.retry_timeout,
        };
        let opened = in_runtime(async { howdah_stores::open_client(config, &identity).map(drop) });
        let opened = opened.unwrap_or_else(|error| Err(anyhow::Error::msg(error)));
        if matches!(config.dcs, DcsSection::Kubernetes(_)) {
            // This is only a warning, because the connection details for Kubernetes exist only inside the pod.
            self.warnings
                .extend(opened.err().map(|error| causes::line(&error)));
        } else {
            self.note(opened);
        }
    }

    fn postgresql(&mut self, settings: &Settings) {
        let data_dir = &settings.data_dir;
        match self.probes.programs(settings) {
            Ok(version) => self.note(directory::check_major(data_dir, version).map_err(Into::into)),
            Err(reason) => self.errors.push(reason),
        }
        match directory::contents(data_dir) {
            Ok(Contents::Unrecognised) => self.errors.push(format!(
                "postgresql.data_dir: {} is not empty, and is not a PostgreSQL data directory",
                data_dir.display()
            )),
            Err(error @ DirectoryError::NotADirectory { .. }) => {
                self.errors.push(format!("postgresql.data_dir: {error}"));
            }
            // This is only a warning, because the daemon may run as a different user than the validation.
            Ok(_) | Err(_) => {
                let writable = obstacle::writable(data_dir);
                self.warnings
                    .extend(writable.err().map(|error| causes::line(&error)));
            }
        }
    }

    fn pooler(&mut self) {
        match in_runtime(howdah_router::pooler::validate(self.config)) {
            Ok(Ok(warnings)) => self.warnings.extend(warnings),
            Ok(Err(error)) => self.note(Err(error)),
            Err(error) => self.errors.push(error),
        }
    }

    fn ports(&mut self) {
        let config = self.config;
        let mut listens = vec![("restapi.listen", config.restapi.listen.clone())];
        let listen = &config.postgresql.listen;
        listens.extend(listen.addresses.iter().map(|host| {
            let address = HostPort {
                host: host.clone(),
                port: Some(listen.port),
            };
            ("postgresql.listen", address)
        }));
        if let DcsSection::Raft(raft) = &config.dcs
            && raft.self_addr.is_some()
            && !raft.is_private
            && let Ok(address) = raft.bind_addr.parse()
        {
            listens.push(("raft.bind_addr", address));
        }
        for (key, address) in listens {
            if self.probes.connects(&address) {
                let port = address.port.unwrap_or_default();
                self.errors
                    .push(format!("{key}: Port {port} is already in use."));
            }
        }
    }

    /// Checks that the store is reachable, because otherwise the daemon would wait for it. One server of several is enough. For the embedded
    /// store none is needed, because its other nodes may start later.
    fn store(&mut self) {
        let (section, servers) = (self.config.dcs.name(), self.config.dcs.servers());
        let is_reached = |server: &String| {
            let address = server.parse::<HostPort>();
            address.is_ok_and(|address| self.probes.connects(&address))
        };
        let (reached, silent): (Vec<String>, Vec<String>) =
            servers.into_iter().partition(is_reached);
        let silent = silent
            .iter()
            .map(|server| format!("{section}: {server} is not reachable"));
        if reached.is_empty() && !matches!(self.config.dcs, DcsSection::Raft(_)) {
            self.errors.extend(silent);
        } else {
            self.warnings.extend(silent);
        }
    }

    fn addresses(&mut self) {
        if !self.config.may_have_other_members() {
            return;
        }
        for (key, address) in [
            (
                "restapi.connect_address",
                &self.config.restapi.connect_address,
            ),
            (
                "postgresql.connect_address",
                &self.config.postgresql.connect_address,
            ),
        ] {
            let host = address.host.as_str();
            if ["127.0.0.1", "0.0.0.0", "*", "::1", "::", "localhost"].contains(&host) {
                self.warnings.push(format!(
                    "{key}: members on other hosts cannot reach {address}"
                ));
            }
        }
    }
}

/// Renders the merged configuration as Patroni prints it. If it comes from the environment alone, the values that this program computes are added.
fn document(loaded: &Loaded) -> String {
    let mut document = loaded.config.local.0.clone();
    if loaded.is_from_environment() {
        add_computed(&mut document, &loaded.config);
    }
    if let Some(Value::Object(postgresql)) = document.get_mut("postgresql") {
        postgresql
            .entry("bin_dir")
            .or_insert_with(|| Value::String(String::new()));
    }
    let mut document = Value::Object(document);
    document.sort_all_objects();
    yaml::emit(&document)
}

fn add_computed(document: &mut Map<String, Value>, config: &Config) {
    let postgresql = &config.postgresql;
    let user = |user: &Credentials| user.username.clone().unwrap_or_default();
    let listen = format!(
        "{}:{}",
        postgresql.listen.listen_addresses(),
        postgresql.listen.port
    );
    let mut computed = vec![
        ("name", config.name.to_string()),
        ("restapi.listen", config.restapi.listen.to_string()),
        (
            "restapi.connect_address",
            config.restapi.connect_address.to_string(),
        ),
        ("postgresql.listen", listen),
        (
            "postgresql.connect_address",
            postgresql.connect_address.to_string(),
        ),
        (
            "postgresql.data_dir",
            postgresql.data_dir.display().to_string(),
        ),
        (
            "postgresql.authentication.superuser.username",
            user(&postgresql.authentication.superuser),
        ),
        (
            "postgresql.authentication.replication.username",
            user(&postgresql.authentication.replication),
        ),
    ];
    let (effective, _) = Effective::build(config, &Dynamic::default(), None);
    if let Some(directory) = &effective.settings.bin_dir {
        computed.push(("postgresql.bin_dir", directory.display().to_string()));
    }
    if let DcsSection::Raft(raft) = &config.dcs {
        computed.extend(
            raft.self_addr
                .clone()
                .map(|address| ("raft.self_addr", address)),
        );
    }
    for (key, text) in computed {
        if value::at(document, key).is_none() {
            env::put(document, key, Value::String(text));
        }
    }
}

#[cfg(test)]
mod tests {
    use howdah_config::FakeEnvironment;

    use super::*;

    /// Fake probes, for which ports below 1000 answer and PostgreSQL is version 17.
    struct Fake;

    impl Probes for Fake {
        fn connects(&self, address: &HostPort) -> bool {
            address.port.is_some_and(|port| port < 1000)
        }

        fn programs(&self, settings: &Settings) -> Result<PgVersion, String> {
            match &settings.bin_dir {
                Some(dir) if dir == Path::new("/nonexistent") => {
                    Err("postgresql.bin_dir: x".to_owned())
                }
                _ => Ok(PgVersion(170_000)),
            }
        }
    }

    const GOOD: &str = "
scope: s
name: n
restapi: {listen: '127.0.0.1:8008', connect_address: '10.0.0.1:8008'}
etcd3: {hosts: ['127.0.0.1:1']}
bootstrap: {dcs: {ttl: 30}}
postgresql:
  listen: '*:5432'
  connect_address: 10.0.0.1:5432
  data_dir: /tmp/nonexistent/data
  authentication: {superuser: {username: a}, replication: {username: b}}
";

    fn validated(change: &str) -> Validation {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("1.yml"), GOOD).unwrap();
        std::fs::write(dir.path().join("2.yml"), change).unwrap();
        let environment = FakeEnvironment::default();
        run(Some(dir.path()), &environment, &Fake, Options::default())
    }

    #[test]
    fn what_starts_is_valid() {
        for taken in [
            "{}",
            "watchdog: {mode: on}",
            "log: {level: info}",
            "bootstrap: {dcs: {postgresql: {parameters: }}}",
            "postgresql: {parameters: , pg_hba: 'local all all trust', callbacks: }",
            "etcd3: {hosts: 'http://127.0.0.1:1'}",
            "etcd3: {hosts: , host: '127.0.0.1:1,127.0.0.1:2'}",
            "name:\nrestapi:\nbootstrap:",
        ] {
            assert_eq!(validated(taken), Validation::default(), "{taken}");
        }
        // This member is not itself a node of the embedded store.
        let client = validated("etcd3:\nraft: {partner_addrs: ['127.0.0.1:1', '127.0.0.1:2000']}");
        assert_eq!(client.errors, Vec::<String>::new());
        assert_eq!(client.warnings, ["raft: 127.0.0.1:2000 is not reachable"]);
    }

    #[test]
    fn what_the_daemon_would_end_on_or_wait_for_is_not() {
        for (change, expected) in [
            (
                "log: {dir: /nonexistent}",
                "log.dir must be an existing, writable directory",
            ),
            (
                "restapi: {certfile: /nonexistent.pem}",
                "(restapi): /nonexistent.pem: ",
            ),
            (
                "ctl: {certfile: /nonexistent.pem}",
                "(ctl, restapi.cafile): /nonexistent.pem: ",
            ),
            (
                "etcd3: {protocol: https, cacert: /nonexistent.pem}",
                "/nonexistent.pem",
            ),
            (
                "postgresql: {bin_dir: /nonexistent}",
                "postgresql.bin_dir: x",
            ),
            ("postgresql: {data_dir: /dev/null}", "postgresql.data_dir: "),
            (
                "postgresql: {listen: '127.0.0.1:80'}",
                "postgresql.listen: Port 80 is already in use.",
            ),
            (
                "etcd3: {hosts: ['127.0.0.1:2000']}",
                "etcd3: 127.0.0.1:2000 is not reachable",
            ),
            (
                "restapi: {authentication: {username: a}}",
                "is given without",
            ),
            (
                "etcd3:\nraft: {self_addr: '127.0.0.1:2000', append_entries_period: 0.001}",
                "is 0.001, and must be at least 0.01",
            ),
        ] {
            let Validation {
                errors, warnings, ..
            } = validated(change);
            assert_eq!(
                (errors.len(), warnings.len()),
                (1, 0),
                "{change}: {errors:?} {warnings:?}"
            );
            assert!(errors[0].contains(expected), "{change}: {errors:?}");
        }
    }

    #[test]
    fn what_the_daemon_says_a_word_about_is_a_warning() {
        for (change, expected) in [
            (
                "bootstrap: {users: {shop: {password: x}}}",
                "bootstrap.users is ignored",
            ),
            (
                "bootstrap: {dcs: {ttl: 1}}",
                "bootstrap.dcs: ttl=1 can't be smaller than 3",
            ),
            ("postgresql: {slots: {a: {}}}", "postgresql.slots ("),
            (
                "postgresql: {pg_hba: {a: b}}",
                "postgresql.pg_hba is neither a list nor a string",
            ),
            (
                "tags: {nosync: perhaps}",
                "tag nosync has the unreadable value",
            ),
            (
                "etcd3: {hosts: ['127.0.0.1:1', '127.0.0.1:2000']}",
                "127.0.0.1:2000 is not reachable",
            ),
            (
                "restapi: {connect_address: 'localhost:8008'}",
                "members on other hosts cannot reach localhost:8008",
            ),
        ] {
            let Validation {
                errors, warnings, ..
            } = validated(change);
            assert_eq!(errors, Vec::<String>::new(), "{change}");
            assert!(
                warnings.iter().any(|warning| warning.contains(expected)),
                "{change}: {warnings:?}"
            );
        }
    }

    #[test]
    fn data_directories() {
        let dir = tempfile::tempdir().unwrap();
        let change = format!("postgresql: {{data_dir: '{}'}}", dir.path().display());
        let errors = || validated(&change).errors.join("\n");
        assert_eq!(errors(), "");
        std::fs::write(dir.path().join("x"), "").unwrap();
        assert!(errors().ends_with("is not empty, and is not a PostgreSQL data directory"));
        std::fs::write(dir.path().join("PG_VERSION"), "15\n").unwrap();
        std::fs::create_dir(dir.path().join("global")).unwrap();
        std::fs::write(dir.path().join("global/pg_control"), "").unwrap();
        assert!(
            errors().contains("15") && errors().contains("17"),
            "{}",
            errors()
        );
    }

    #[test]
    fn environment_alone_and_print() {
        let environment =
            FakeEnvironment::new(&[("PATRONI_CONFIGURATION", GOOD), ("PATRONI_SCOPE", "robin")]);
        let options = Options {
            print: true,
            ..Options::default()
        };
        let Validation {
            errors, document, ..
        } = run(None, &environment, &Fake, options);
        assert_eq!(errors, Vec::<String>::new());
        let document = document.unwrap();
        assert!(
            document.starts_with(
                "bootstrap:\n  dcs:\n    ttl: 30\netcd3:\n  hosts:\n  - 127.0.0.1:1\n"
            ),
            "{document}"
        );
        assert!(
            document.contains("\nscope: robin\n") && document.contains("  bin_dir: ''\n"),
            "{document}"
        );
        let variables = [
            ("PATRONI_SCOPE", "s"),
            ("PATRONI_POSTGRESQL_DATA_DIR", "/tmp/nonexistent/data"),
        ];
        let alone = run(None, &FakeEnvironment::new(&variables), &Fake, options);
        assert_eq!((alone.errors, alone.warnings), (Vec::new(), Vec::new()));
        assert!(
            alone
                .document
                .unwrap()
                .contains("  self_addr: 10.0.0.1:2222\n")
        );
        let wrong = FakeEnvironment::new(&[("PATRONI_TTL", "x"), ("PATRONI_SCOPE", "s")]);
        let errors = vec!["PATRONI_TTL: \"x\" is not an integer".to_owned()];
        assert_eq!(run(None, &wrong, &Fake, options).errors, errors);
    }

    #[test]
    fn real_sockets() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = Some(listener.local_addr().unwrap().port());
        let at = |host: &str| HostPort {
            host: host.to_owned(),
            port,
        };
        assert!(SystemProbes.connects(&at("*")));
        drop(listener);
        assert!(!SystemProbes.connects(&at("127.0.0.1")));
    }
}
