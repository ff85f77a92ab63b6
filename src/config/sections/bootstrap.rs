//! The section `bootstrap`: how a new cluster is created.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use howdah_core::secret::Secret;
use serde_json::{Map, Value, json};

use super::super::declared::Declared;
use super::super::official::{Access, OfficialImageSettings};
use super::super::reader::Reader;
use super::super::{Source, value};
use super::LocalPostgres;

/// Checks that only one way of creating a new cluster is configured. Configuring a restore or an import also allows this member to create it.
pub(super) fn check_single_bootstrap_method(reader: &mut Reader<'_>, bootstrap: &mut Bootstrap) {
    let imports = bootstrap.import.is_some();
    let ways = [
        ("restore.from", bootstrap.restore.is_some()),
        ("import.from", imports),
        (
            "bootstrap.dcs.standby_cluster",
            imports && bootstrap.dcs.contains_key("standby_cluster"),
        ),
        (
            "bootstrap.method",
            bootstrap.custom.is_some() || reader.is_given("bootstrap.method"),
        ),
    ];
    let mut given = ways.iter().filter(|(_, given)| *given);
    let first = given.next().map_or("bootstrap.method", |(key, _)| key);
    if first == "bootstrap.method" {
        return;
    }
    bootstrap.allowed = true;
    if let Some((second, _)) = given.next() {
        let first = reader.layers.name_of(first);
        reader.fault(
            second,
            format!("and {first} both say how to create a new cluster; remove one of them"),
        );
    }
}

/// An ordinary role with its own database, for applications. As a superuser they could use up the connections that are reserved for the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Application {
    pub username: String,
    pub password: Option<Secret>,
    /// The database that the role owns, together with its schema `public`.
    pub database: String,
    pub(crate) is_password_from_variable: bool,
}

impl Application {
    /// The password, unless it is generated or from a configuration file.
    pub fn password_variable(&self) -> Option<&Secret> {
        self.password
            .as_ref()
            .filter(|_| self.is_password_from_variable)
    }
}

/// Section `bootstrap` (§3.4).
#[derive(Debug, Clone, PartialEq)]
pub struct Bootstrap {
    /// Whether this node may create the cluster. A configuration file needs a section `bootstrap` or `citus` for that. With variables alone, it
    /// always may.
    pub allowed: bool,
    /// The whole initial dynamic configuration; always with explicit `ttl`, `loop_wait`, `retry_timeout`.
    pub dcs: Map<String, Value>,
    /// The part of `dcs` that the environment gave; see [`super::super::ignored_bootstrap_settings`].
    pub from_environment: Map<String, Value>,
    /// `bootstrap.dcs` as the configuration files have it, without variables and defaults.
    pub from_files: Map<String, Value>,
    /// `initdb` or the name of a custom section that has a command.
    pub method: String,
    /// The custom section of `method`; `None` for initdb.
    pub custom: Option<Map<String, Value>>,
    /// The backup from which a new cluster is restored.
    pub restore: Option<super::super::restore::Restore>,
    /// The running server from which a new cluster's databases are imported.
    pub import: Option<super::super::import::Import>,
    /// initdb's options as given: strings and one-key maps.
    pub initdb: Vec<Value>,
    /// Further arguments of initdb, as a shell would hand them over.
    pub initdb_words: Vec<String>,
    /// Lines appended to pg_hba.conf.
    pub pg_hba: Vec<String>,
    /// Whether every connection over the Unix socket is trusted. This is true in the image, where there are no other users.
    pub trusts_socket: bool,
    /// The access rules that are used instead of `pg_hba` when Howdah replaces the image `postgres`.
    pub access: Option<Access>,
    /// The superuser of a new cluster, if none of Howdah's settings names one. Existing data keeps the superuser that it has.
    pub superuser: Option<String>,
    /// Whether the superuser's password comes from `POSTGRES_PASSWORD`, and so is meant only for a new cluster.
    pub is_password_for_new: bool,
    /// A database to create for the superuser, unless it exists.
    pub database: Option<String>,
    /// The role and database to create for applications.
    pub application: Option<Application>,
    /// The sections `roles` and `databases`. Unlike the rest, they also apply to a cluster that exists.
    pub declared: Arc<Declared>,
    /// Directory of scripts that are run once.
    pub scripts: Option<PathBuf>,
    /// Whether the member is configured like the image `postgres`. A new cluster then starts as in that image, because clients wait for it in the
    /// same way.
    pub official: bool,
    /// The cluster-wide PostgreSQL settings that were given as arguments after the image's name. A lone member starts with them, unless the
    /// cluster's configuration was changed later.
    pub server_options: BTreeMap<String, Value>,
    /// Whether the member has no other members, and is configured like the image `postgres` or runs the image in the production mode. It then
    /// behaves like the image `postgres` where a cluster would apply its own rules.
    pub is_alone: bool,
    /// The configuration allows no other member.
    pub is_only_member: bool,
    /// What shows that a store or a list of members was meant, if none is configured.
    pub missing_peers: Option<String>,
    /// A command that runs once, after the cluster is created.
    pub post_bootstrap: Option<String>,
    /// Warnings to log when a cluster is created.
    pub warnings: Vec<String>,
}

impl Bootstrap {
    /// The dynamic configuration from the environment, without the `server_options` that a lone member applies at each start.
    #[must_use]
    pub fn dynamic_without_server_options(&self) -> Map<String, Value> {
        let mut settings = self.from_environment.clone();
        let parameters = settings.get_mut("postgresql");
        let parameters = parameters.and_then(|section| section.get_mut("parameters"));
        if let Some(Value::Object(parameters)) = parameters {
            parameters.retain(|name, _| !self.server_options.contains_key(name));
        }
        settings
    }
}

pub(super) fn bootstrap(
    reader: &mut Reader<'_>,
    source: &Source,
    postgresql: Option<&LocalPostgres>,
) -> Bootstrap {
    let from_environment = value::at(&source.sources.environment.settings, "bootstrap.dcs")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    let configured_by_file = reader.layers.from_file;
    let mut dcs = reader.map("bootstrap.dcs").unwrap_or_default();
    for (key, reason) in super::super::dynamic::check(&dcs) {
        reader.fault(&format!("bootstrap.dcs.{key}"), reason);
    }
    super::super::dynamic::fill_timings(&mut dcs);
    if !configured_by_file {
        // Without pg_rewind a former primary would need a clone after every failover. The user has not asked for it, so it must erase no commit.
        let postgresql = dcs.entry("postgresql").or_insert_with(|| json!({}));
        if let Value::Object(map) = postgresql
            && !map.contains_key("use_pg_rewind")
        {
            map.insert("use_pg_rewind".to_owned(), Value::Bool(true));
            map.entry("keep_lost_commits").or_insert(Value::Bool(true));
        }
        if source.official.is_given() {
            // The image `postgres` never drops a slot that a user has made.
            dcs.entry("keep_user_slots").or_insert(Value::Bool(true));
        }
    }
    let method = reader
        .text("bootstrap.method")
        .unwrap_or_else(|| "initdb".to_owned());
    let custom = reader
        .get(&format!("bootstrap.{method}"))
        .and_then(Value::as_object)
        .filter(|section| {
            method != "initdb" && section.get("command").is_some_and(value::is_truthy)
        })
        .cloned();
    let mut warnings = Vec::new();
    if reader.get("bootstrap.users").is_some_and(value::is_truthy) {
        warnings.push("bootstrap.users is ignored: creating users was removed in Patroni 4.0; use bootstrap.post_bootstrap".to_owned());
    }
    let initdb = match reader.get("bootstrap.initdb") {
        Some(Value::Array(items)) => items.clone(),
        Some(Value::Object(map)) => map
            .iter()
            .map(|(key, value)| json!({ key: value }))
            .collect(),
        None if !configured_by_file => vec![json!({"encoding": "UTF8"}), json!("data-checksums")],
        None => Vec::new(),
        Some(_) => {
            reader.fault("bootstrap.initdb", "must be a list or a map of options");
            Vec::new()
        }
    };
    let official = &source.official;
    let access = official_access(reader, official);
    let mut initdb_words = Vec::new();
    if official.is_given() && source.host.is_image && source.host.has_own_locale {
        // Sort text as the image `postgres` does.
        initdb_words.push("--locale=en_US.UTF-8".to_owned());
    }
    if access.is_some() {
        initdb_words.extend(["--auth-local=trust", "--auth-host=trust"].map(str::to_owned));
    }
    if !official.initdb.is_empty()
        && reader.is_unset_or_warn("POSTGRES_INITDB_ARGS", "bootstrap.initdb")
    {
        initdb_words.extend(official.initdb.iter().cloned());
    }
    let pg_hba = reader.lines("bootstrap.pg_hba").unwrap_or_else(|| {
        let user = postgresql
            .and_then(|p| p.authentication.replication.username.clone())
            .unwrap_or_else(|| "all".to_owned());
        if source.production.is_some() {
            vec!["hostssl all all all scram-sha-256".to_owned()]
        } else if configured_by_file {
            Vec::new()
        } else {
            vec![
                format!("host replication {user} all scram-sha-256"),
                "host all all all scram-sha-256".to_owned(),
            ]
        }
    });
    let server_options = source.host.server_options.iter().filter_map(|name| {
        let key = format!("postgresql.parameters.{name}");
        Some((name.clone(), value::at(&from_environment, &key)?.clone()))
    });
    let server_options = server_options.collect();
    Bootstrap {
        allowed: !configured_by_file || reader.layers.local.contains_key("bootstrap"),
        dcs,
        from_environment,
        from_files: reader.layers.dcs_in_files.clone(),
        method: if custom.is_some() {
            method
        } else {
            "initdb".to_owned()
        },
        custom,
        restore: None,
        import: None,
        initdb,
        initdb_words,
        pg_hba,
        trusts_socket: source.host.is_image,
        access,
        superuser: None,
        is_password_for_new: false,
        database: official.database.clone().or_else(|| official.user.clone()),
        application: application(reader),
        declared: Arc::default(),
        scripts: reader.path("bootstrap.scripts").or_else(|| {
            let is_ours = source.host.is_image;
            is_ours.then(|| PathBuf::from("/docker-entrypoint-initdb.d"))
        }),
        official: official.is_given(),
        server_options,
        missing_peers: source.sources.environment.sign_of_peers.clone(),
        is_only_member: false,
        is_alone: official.is_given()
            || (source.production.is_some() && source.host.is_image && !configured_by_file),
        post_bootstrap: reader
            .text("bootstrap.post_bootstrap")
            .or_else(|| reader.text("bootstrap.post_init")),
        warnings,
    }
}

/// The access rules of the image `postgres`, if the member is configured like that image and no `pg_hba` setting is given.
fn official_access(reader: &mut Reader<'_>, official: &OfficialImageSettings) -> Option<Access> {
    if !official.is_given() {
        return None;
    }
    let method = official.host_auth_method.clone();
    for key in ["members", "postgresql.pg_hba", "bootstrap.pg_hba"] {
        let is_open = match &method {
            Some(_) => reader.is_unset_or_warn("POSTGRES_HOST_AUTH_METHOD", key),
            None => !reader.is_given(key),
        };
        if !is_open {
            return None;
        }
    }
    Some(Access { method })
}

pub(super) fn application(reader: &mut Reader<'_>) -> Option<Application> {
    const KEY: &str = "bootstrap.application";
    let [username, database] =
        ["username", "database"].map(|part| reader.text(&format!("{KEY}.{part}")));
    let password = reader.secret(&format!("{KEY}.password"));
    if let Some(username) = username {
        return Some(Application {
            is_password_from_variable: password.is_some()
                && reader
                    .layers
                    .variable_of(&format!("{KEY}.password"))
                    .is_some(),
            database: database.unwrap_or_else(|| username.clone()),
            username,
            password,
        });
    }
    if password.is_some() || database.is_some() {
        let reason = "is required where the application has a password or a database";
        let name = format!("{KEY}.username");
        reader.missing(&name, "PATRONI_APPLICATION_USERNAME", reason);
    }
    None
}
