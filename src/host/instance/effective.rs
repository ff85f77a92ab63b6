//! The effective PostgreSQL configuration: the dynamic configuration with the local settings laid over it (spec/configuration.md §2.4, §2.5).
//!
//! This module does no I/O. `postgres::files::params` checks the settings against the server's version.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use howdah_backup::options::{Address, WorkDirectory};
use howdah_config::dynamic::{LOCAL_ONLY, SlotKind, SynchronousMode};
use howdah_config::inherited::{self, Inherited};
use howdah_config::{
    Callbacks, Config, Credentials, Dynamic, Raw, env, extensions, value, variables,
};
use howdah_core::moving::{self, Move, Route};
use howdah_core::slots::SYNCHRONIZED_STANDBY_SLOTS;
use howdah_core::types::Role;
use howdah_moving::{CONTROL_DATABASE, Source};
use howdah_postgres::files::params::{Parameters, is_controlled};
use howdah_postgres::files::recovery_names;
use howdah_postgres::{Settings, SourceLogin};
use serde_json::{Map, Value, json};

use super::extensions::Extensions;
use super::member_access;

/// Keys of `postgresql` that count only in the dynamic configuration.
const DYNAMIC_ONLY: [&str; 1] = ["use_slots"];

/// The effective `postgresql` section.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Effective {
    /// The node's addresses, paths, users and connection settings.
    pub(crate) settings: Settings,
    /// GUCs as configured, not yet checked against a version. Controlled ones come from the dynamic configuration only.
    pub(crate) parameters: Parameters,
    /// Those of `parameters` that nobody has configured. They yield to the user's own files.
    pub(crate) derived: Vec<&'static str>,
    /// What `postgresql.extensions` adds to `parameters`.
    pub(crate) extensions: Extensions,
    /// Lines of pg_hba.conf; `None` = the file is left alone.
    pub(crate) pg_hba: Option<Vec<String>>,
    /// Lines of pg_ident.conf; `None` = the file is left alone.
    pub(crate) pg_ident: Option<Vec<String>>,
    /// Lines of pg_hosts.conf; `None` = the file is left alone.
    pub(crate) pg_hosts: Option<Vec<String>>,
    pub(crate) recovery_conf: Parameters,
    /// The `recovery_end_command` in the server's own files, which the generated one would hide.
    pub(crate) end_command_in_files: String,
    /// The original's archive commands, which this copy does not run.
    pub(crate) inherited: Inherited,
    /// `custom_conf`; may be set and empty (§6.1).
    pub(crate) custom_conf: Option<String>,
    /// Replication slots for members.
    pub(crate) use_slots: bool,
    /// `synchronized_standby_slots` follows `synchronous_standby_names`.
    pub(crate) manages_awaited_slots: bool,
    /// Clients come through routers or poolers.
    pub(crate) is_routed: bool,
    pub(crate) is_production: bool,
    /// Rejoin a former primary with pg_rewind.
    pub(crate) use_pg_rewind: bool,
    /// A rewind must not erase commits that this member has acknowledged alone.
    pub(crate) keep_lost_commits: bool,
    /// Options of pg_rewind, as configured; null = none.
    pub(crate) rewind: Value,
    /// Clone anew when pg_rewind fails.
    pub(crate) remove_data_directory_on_rewind_failure: bool,
    /// Clone anew when histories have diverged.
    pub(crate) remove_data_directory_on_diverged_timelines: bool,
    /// The largest data directory, in bytes, that is kept aside when the member is cloned again. With `None`, none is kept.
    pub(crate) keep_diverged: Option<u64>,
    /// The methods to try in order; the list is never empty.
    pub(crate) create_replica_methods: Vec<String>,
    /// Options of pg_basebackup, as configured; null = none.
    pub(crate) basebackup: Value,
    pub(crate) callbacks: Callbacks,
    /// Command before a promotion.
    pub(crate) pre_promote: Option<String>,
    /// Command before a stop.
    pub(crate) before_stop: Option<String>,
    /// The whole section, for comparing two of them and for the sections of replica methods.
    pub(crate) section: Raw,
}

impl Effective {
    /// Combines both configurations for a node in `role`; `None` before the role is known. Returns warnings too.
    #[must_use]
    pub(crate) fn build(
        config: &Config,
        dynamic: &Dynamic,
        role: Option<Role>,
    ) -> (Effective, Vec<String>) {
        let mut warnings = Vec::new();
        let local = config
            .local
            .0
            .get("postgresql")
            .and_then(Value::as_object)
            .cloned()
            .unwrap_or_default();
        let mut section = combined(&dynamic.postgresql, &local);
        if let Some(role) = role {
            override_for(role, &mut section, &mut warnings);
        }
        let inherited = Inherited::listed_in(&dynamic.document);
        for settings in section.values_mut().filter_map(Value::as_object_mut) {
            settings.retain(|name, it| !it.as_str().is_some_and(|it| inherited.contains(name, it)));
        }
        let mut effective = typed(config, section, &mut warnings);
        effective.override_inherited(inherited, &mut warnings);
        let mut kinds = dynamic.slots.values().map(|slot| &slot.kind);
        let has_consumers = dynamic.consumers_wait_for_standbys
            && kinds.any(|it| matches!(it, SlotKind::Logical { .. }))
            && (effective.parameters.get(SYNCHRONIZED_STANDBY_SLOTS)).is_none();
        effective.manages_awaited_slots = (dynamic.manage_synchronized_standby_slots
            || has_consumers)
            && dynamic.synchronous_mode != SynchronousMode::Off
            && effective.use_slots;
        if moving::is_closed(&dynamic.document) {
            effective.close(config, Move::of(&dynamic.document).map(|it| it.route));
        }
        (effective, warnings)
    }

    /// Overrides the inherited commands in PostgreSQL's own files, where the configuration has no others.
    fn override_inherited(&mut self, inherited: Inherited, warnings: &mut Vec<String>) {
        for name in inherited.names() {
            warnings.push(format!(
                "this cluster is a copy, and ignores the original's {name}; set another one with `patronictl edit-config`, or remove its entry from {} there",
                inherited::KEY
            ));
            if recovery_names::is_recovery(name) {
                if self.recovery_conf.get(name).is_none() {
                    self.recovery_conf.set(name, "");
                }
            } else if self
                .parameters
                .get("archive_library")
                .is_none_or(str::is_empty)
            {
                if name == "archive_library" {
                    self.parameters.set(name, "");
                }
                // Without a command, PostgreSQL would keep all WAL.
                if self
                    .parameters
                    .get("archive_command")
                    .is_none_or(str::is_empty)
                {
                    self.parameters
                        .set("archive_command", inherited.substitute());
                }
            }
        }
        self.inherited = inherited;
    }

    /// Admits only the members, and runs no scheduled jobs, while a move's source takes the writes.
    fn close(&mut self, config: &Config, route: Option<Route>) {
        if self.is_production {
            self.pg_hba = Some(member_access::hba(config, Some(Vec::new())));
        }
        let preloaded = self
            .parameters
            .get("shared_preload_libraries")
            .unwrap_or_default();
        if preloaded.contains("pg_cron") || self.extensions.libraries.contains(&"pg_cron") {
            self.parameters.set("cron.launch_active_jobs", "off");
        }
        // The archive begins with the cutover, and without a command PostgreSQL would keep all WAL until then.
        if let (Some(backup), Some(Route::Logical)) = (&config.backup, route)
            && self.parameters.get("archive_command")
                == Some(&Address::of(backup, &config.postgresql.data_dir).archive_command())
        {
            let work = WorkDirectory::of(&config.postgresql.data_dir);
            self.parameters
                .set("archive_command", work.archive_command_of_move());
        }
        // The source's fence arrives with the WAL, and may close the agent's usual database.
        if route == Some(Route::Physical) {
            CONTROL_DATABASE.clone_into(&mut self.settings.database);
        }
    }

    /// The section of a replica method: `postgresql.<method>`.
    #[must_use]
    pub(crate) fn method(&self, name: &str) -> Option<&Map<String, Value>> {
        self.section.0.get(name).and_then(Value::as_object)
    }
}

/// A warning for each parameter of the dynamic configuration to which this member's own configuration gives another value.
pub(in crate::host) fn overridden_parameters(config: &Config, dynamic: &Dynamic) -> Vec<String> {
    let local = config.local_postgresql("parameters");
    let (Some(Value::Object(local)), Some(Value::Object(shared))) =
        (local, dynamic.postgresql.get("parameters"))
    else {
        return Vec::new();
    };
    let warning = |(name, shared): (&String, &Value)| {
        let (_, own) = local
            .iter()
            .find(|(own, _)| own.eq_ignore_ascii_case(name))?;
        (!is_controlled(name) && !howdah_config::same_setting(own, shared)).then(|| {
            format!(
                "postgresql.parameters.{name} has no effect on this member, whose own configuration sets it too; remove it there to use the cluster's value"
            )
        })
    };
    shared.iter().filter_map(warning).collect()
}

/// Lays the local section over the dynamic one.
fn combined(dynamic: &Map<String, Value>, local: &Map<String, Value>) -> Map<String, Value> {
    let mut section: Map<String, Value> = dynamic
        .iter()
        .filter(|(key, value)| !LOCAL_ONLY.contains(&key.as_str()) && !value.is_null())
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    // The cluster has this for members that have not asked for rewinds.
    if local.get("use_pg_rewind").is_some_and(|it| !it.is_null()) {
        section.shift_remove("keep_lost_commits");
    }
    for (key, value) in local {
        if key == "parameters" {
            let Value::Object(parameters) = value else {
                continue;
            };
            let merged = section.entry("parameters").or_insert_with(|| json!({}));
            if let Value::Object(merged) = merged {
                merge_parameters(merged, parameters, |_| {});
            }
        } else if !DYNAMIC_ONLY.contains(&key.as_str()) && !value.is_null() {
            // A local value hides the dynamic one completely: no deep merge.
            section.insert(key.clone(), value.clone());
        }
    }
    section
}

/// Lays parameters over others, ignoring the case of names. Controlled parameters stay as they are and are passed to `refused`.
fn merge_parameters(
    target: &mut Map<String, Value>,
    over: &Map<String, Value>,
    mut refused: impl FnMut(&str),
) {
    for (name, value) in over {
        if is_controlled(name) {
            refused(name);
            continue;
        }
        target.retain(|existing, _| !existing.eq_ignore_ascii_case(name));
        target.insert(name.clone(), value.clone());
    }
}

/// The suffix of role-specific keys.
fn role_suffix(role: Role) -> Option<&'static str> {
    match role {
        Role::Primary | Role::Promoted => Some("primary"),
        Role::Replica | Role::Demoted => Some("replica"),
        Role::StandbyLeader => Some("standby_leader"),
        Role::Uninitialized => None,
    }
}

fn override_for(role: Role, section: &mut Map<String, Value>, warnings: &mut Vec<String>) {
    let Some(suffix) = role_suffix(role) else {
        return;
    };
    if let Some(Value::Object(over)) = section.get(&format!("parameters_{suffix}")).cloned() {
        let parameters = section.entry("parameters").or_insert_with(|| json!({}));
        if let Value::Object(parameters) = parameters {
            merge_parameters(parameters, &over, |name| {
                warnings.push(format!(
                    "Role-based config attempted to override protected parameter '{name}', ignoring"
                ));
            });
        }
    }
    for key in ["pg_hba", "pg_ident"] {
        if let Some(lines) = section.get(&format!("{key}_{suffix}")).cloned() {
            section.insert(key.to_owned(), lines);
        }
    }
}

/// Typed access to the section. An unreadable value falls back to the default, with a warning.
struct SectionReader<'a> {
    section: &'a Map<String, Value>,
    warnings: &'a mut Vec<String>,
}

impl SectionReader<'_> {
    fn preset(key: &str) -> Value {
        variables::by_key(&format!("postgresql.{key}"))
            .and_then(env::preset)
            .unwrap_or(Value::Null)
    }

    fn boolean(&mut self, key: &str) -> bool {
        let preset = Self::preset(key) == json!(true);
        let Some(given) = self.section.get(key) else {
            return preset;
        };
        value::parse_bool(given).unwrap_or_else(|| {
            self.warnings
                .push(format!("postgresql.{key} is not a boolean, using {preset}"));
            preset
        })
    }

    fn text(&mut self, key: &str) -> Option<String> {
        match self.section.get(key)? {
            Value::String(text) if text.is_empty() => None,
            Value::Array(_) | Value::Object(_) => {
                self.warnings
                    .push(format!("postgresql.{key} is not a string and is ignored"));
                None
            }
            scalar => Some(value::text(scalar)),
        }
    }

    fn text_or_preset(&mut self, key: &str) -> String {
        self.text(key)
            .unwrap_or_else(|| value::text(&Self::preset(key)))
    }

    /// Lines of a file. An empty list counts as not configured.
    fn lines(&mut self, key: &str) -> Option<Vec<String>> {
        let given = self
            .section
            .get(key)
            .filter(|given| value::is_truthy(given))?;
        let lines = value::lines(given);
        if lines.is_none() {
            self.warnings.push(format!(
                "postgresql.{key} is neither a list nor a string and is ignored"
            ));
        }
        lines
    }

    fn parameters(&mut self, key: &str) -> Parameters {
        let mut parameters = Parameters::new();
        match self.section.get(key) {
            Some(Value::Object(map)) => {
                for (name, value) in map {
                    match value {
                        Value::Null => {
                            parameters.remove(name);
                        }
                        Value::Array(_) | Value::Object(_) => {
                            self.warnings.push(format!("postgresql.{key}.{name} is a list or a map and is ignored; write it as text"));
                        }
                        scalar => parameters.set(name.clone(), value::text(scalar)),
                    }
                }
            }
            Some(other) if value::is_truthy(other) => self.warnings.push(format!(
                "postgresql.{key} is not a dictionary and is ignored"
            )),
            _ => {}
        }
        parameters
    }

    fn extensions(&mut self, is_production: bool) -> Extensions {
        let creates = self.boolean("create_extensions");
        let given = self.section.get("extensions");
        let (named, complaints) = extensions::read(given.unwrap_or(&Value::Null));
        let complaints = complaints.iter();
        self.warnings.extend(
            complaints.map(|text| format!("a name in postgresql.extensions is ignored: {text}")),
        );
        let by_default = is_production.then_some("pg_stat_statements");
        let libraries = named.iter().filter_map(|it| it.library).chain(by_default);
        Extensions {
            libraries: libraries.collect(),
            creatable: named
                .iter()
                .filter_map(|it| it.sql_name)
                .filter(|_| creates)
                .collect(),
            ..Extensions::default()
        }
    }

    fn replica_methods(&mut self) -> Vec<String> {
        let given = ["create_replica_methods", "create_replica_method"]
            .iter()
            .find_map(|key| self.section.get(*key));
        let methods: Vec<String> = match given {
            Some(Value::Array(items)) => items
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            Some(Value::String(methods)) => methods
                .split(',')
                .map(|m| m.trim().to_owned())
                .filter(|m| !m.is_empty())
                .collect(),
            _ => Vec::new(),
        };
        if methods.is_empty() {
            vec!["basebackup".to_owned()]
        } else {
            methods
        }
    }

    /// Reads `pg_ctl_timeout`. An empty value or 0 means zero, and an unreadable one means 60 s (§3.3).
    fn pg_ctl_timeout(&mut self) -> Duration {
        const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
        let Some(given) = self.section.get("pg_ctl_timeout") else {
            return DEFAULT_TIMEOUT;
        };
        if !value::is_truthy(given) {
            return Duration::ZERO;
        }
        let seconds = value::parse_real(given, None).map(Duration::try_from_secs_f64);
        seconds.and_then(Result::ok).unwrap_or_else(|| {
            self.warnings
                .push("postgresql.pg_ctl_timeout is not a number of seconds, using 60".to_owned());
            DEFAULT_TIMEOUT
        })
    }

    /// `keep_diverged` and `keep_diverged_limit`.
    fn keep_diverged(&mut self) -> Option<u64> {
        if let Some(given) = self.section.get("keep_diverged") {
            match value::parse_bool(given) {
                Some(true) => {}
                Some(false) => return None,
                None => self
                    .warnings
                    .push("postgresql.keep_diverged is not a boolean, using true".to_owned()),
            }
        }
        let Some(given) = self.section.get("keep_diverged_limit") else {
            return Some(u64::MAX);
        };
        let bytes = value::parse_int(given, Some("B")).and_then(|bytes| u64::try_from(bytes).ok());
        if bytes.is_none() {
            self.warnings.push(
                "postgresql.keep_diverged_limit is not a size, so there is no limit".to_owned(),
            );
        }
        Some(bytes.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX))
    }

    fn callbacks(&mut self) -> Callbacks {
        let map = self.section.get("callbacks").and_then(Value::as_object);
        let command = |name: &str| {
            map.and_then(|map| map.get(name))
                .and_then(Value::as_str)
                .filter(|c| !c.is_empty())
                .map(str::to_owned)
        };
        Callbacks {
            on_start: command("on_start"),
            on_stop: command("on_stop"),
            on_restart: command("on_restart"),
            on_reload: command("on_reload"),
            on_role_change: command("on_role_change"),
        }
    }
}

fn typed(config: &Config, section: Map<String, Value>, warnings: &mut Vec<String>) -> Effective {
    let local = &config.postgresql;
    let mut read = SectionReader {
        section: &section,
        warnings,
    };
    let mut parameters = read.parameters("parameters");
    let mut derived = Vec::new();
    for (name, value) in &config.derived_parameters {
        let value = match parameters.get(name) {
            None => {
                derived.push(*name);
                value.clone()
            }
            // This value is derived only where the usual directory cannot be written.
            Some(given) if *name == "unix_socket_directories" => {
                let is_usual = |it: &str| {
                    matches!(
                        it.trim().trim_end_matches('/'),
                        "/var/run/postgresql" | "/run/postgresql"
                    )
                };
                Vec::from_iter(
                    given
                        .split(',')
                        .map(|it| if is_usual(it) { value } else { it }),
                )
                .join(",")
            }
            Some(_) => continue,
        };
        parameters.set(*name, value);
    }
    let mut recovery_conf = read.parameters("recovery_conf");
    archive(config, &mut parameters, &mut recovery_conf);
    let sockets = parameters.get("unix_socket_directories").map(|text| {
        text.split(',')
            .map(|directory| directory.trim().trim_matches('"').to_owned())
            .filter(|d| !d.is_empty())
            .collect()
    });
    let bin_name: BTreeMap<String, String> = match read.section.get("bin_name") {
        Some(Value::Object(map)) => map
            .iter()
            .map(|(tool, name)| (tool.clone(), value::text(name)))
            .collect(),
        _ => BTreeMap::new(),
    };
    let settings = Settings {
        data_dir: local.data_dir.clone(),
        config_dir: local.config_dir.clone(),
        config_base_name: read.text_or_preset("config_base_name"),
        // The host's own directory stands behind what either configuration says; empty text means PATH.
        bin_dir: match (&local.programs, read.section.get("bin_dir")) {
            (Some(programs), _) => Some(programs.clone()),
            (None, Some(_)) => read.text("bin_dir").map(PathBuf::from),
            // A local `bin_dir` without a value means PATH, as with Patroni.
            (None, None) if config.local_postgresql("bin_dir").is_some() => None,
            (None, None) => local.host_bin_dir.clone(),
        },
        bin_name,
        listen_addresses: local.listen.addresses.clone(),
        port: local.listen.port,
        unix_socket_directories: sockets,
        use_unix_socket: read.boolean("use_unix_socket"),
        use_unix_socket_repl: read.boolean("use_unix_socket_repl"),
        database: read.text_or_preset("database"),
        superuser: plain(&local.authentication.superuser),
        replication: plain(&local.authentication.replication),
        rewind: local.authentication.rewind.as_ref().map(plain),
        source: (config.bootstrap.import.as_ref())
            .filter(|import| import.follow == Some(Route::Physical))
            .and_then(|import| Source::new(&import.from).ok())
            .map(
                |Source {
                     upstream,
                     credentials,
                     ..
                 }| {
                    Box::new(SourceLogin {
                        upstream,
                        credentials,
                    })
                },
            ),
        pgpass: local.pgpass.clone(),
        shared_pgpass: local.shared_pgpass.clone(),
        krbsrvname: read.text("krbsrvname"),
        pg_ctl_timeout: read.pg_ctl_timeout(),
        answer_timeout: None,
    };
    let (mut pg_hba, mut pg_ident) = (read.lines("pg_hba"), read.lines("pg_ident"));
    if let Some(production) = &config.production {
        // The extension would record `ALTER ROLE … PASSWORD` word for word, and show it to the monitoring roles.
        if parameters.get(TRACK_UTILITY).is_none() {
            parameters.set(TRACK_UTILITY, "off");
        }
        pg_hba = Some(member_access::hba(config, pg_hba));
        pg_ident = Some(member_access::ident(config, production, pg_ident));
    }
    Effective {
        settings,
        parameters,
        derived,
        pg_hba,
        pg_ident,
        pg_hosts: read.lines("pg_hosts"),
        extensions: read.extensions(config.production.is_some()),
        recovery_conf,
        end_command_in_files: String::new(),
        inherited: Inherited::default(),
        custom_conf: read
            .section
            .get("custom_conf")
            .and_then(Value::as_str)
            .map(str::to_owned),
        use_slots: read
            .section
            .get("use_slots")
            .is_none_or(|given| value::parse_bool(given) != Some(false)),
        manages_awaited_slots: false,
        is_routed: config.router.is_wanted()
            || config.pooler.listen.is_some()
            || config.production.is_some(),
        is_production: config.production.is_some(),
        use_pg_rewind: read.boolean("use_pg_rewind"),
        keep_lost_commits: read.boolean("keep_lost_commits"),
        rewind: read.section.get("rewind").cloned().unwrap_or(Value::Null),
        remove_data_directory_on_rewind_failure: read
            .boolean("remove_data_directory_on_rewind_failure"),
        remove_data_directory_on_diverged_timelines: read
            .boolean("remove_data_directory_on_diverged_timelines"),
        keep_diverged: read.keep_diverged(),
        create_replica_methods: read.replica_methods(),
        basebackup: read
            .section
            .get("basebackup")
            .cloned()
            .unwrap_or(Value::Null),
        callbacks: read.callbacks(),
        pre_promote: read.text("pre_promote"),
        before_stop: read.text("before_stop"),
        section: Raw(section),
    }
}

/// Whether `pg_stat_statements` records statements other than queries.
const TRACK_UTILITY: &str = "pg_stat_statements.track_utility";

/// The default `archive_timeout`: how long the last commits of a quiet server may stay unarchived.
const DEFAULT_ARCHIVE_TIMEOUT: &str = "5min";

/// Adds the settings that archiving needs if backups are configured, except those that the user has set.
fn archive(config: &Config, parameters: &mut Parameters, recovery_conf: &mut Parameters) {
    let Some(backup) = &config.backup else { return };
    let address = Address::of(backup, &config.postgresql.data_dir);
    let set_if_open = |target: &mut Parameters, name: &str, value: &str| {
        if target.get(name).is_none() {
            target.set(name, value);
        }
    };
    set_if_open(parameters, "archive_mode", "on");
    set_if_open(parameters, "archive_timeout", DEFAULT_ARCHIVE_TIMEOUT);
    if parameters.get("archive_library").is_none_or(str::is_empty) {
        set_if_open(parameters, "archive_command", &address.archive_command());
    }
    // If `parameters` has any recovery setting, `recovery_conf` is ignored.
    let has_recovery = (parameters.iter()).any(|(name, _)| recovery_names::is_recovery(name));
    let target = match has_recovery {
        true => parameters,
        false => recovery_conf,
    };
    let command = address.restore_command_of_standby();
    set_if_open(target, "restore_command", &command);
}

/// Converts a configured user to the type that the connecting code uses.
fn plain(user: &Credentials) -> howdah_postgres::Credentials {
    let option = |name: &str| user.options.get(name).cloned();
    howdah_postgres::Credentials {
        username: user.username.clone(),
        password: user.password.clone(),
        sslmode: option("sslmode"),
        sslcert: option("sslcert"),
        sslkey: option("sslkey"),
        sslpassword: user.sslpassword.clone(),
        sslrootcert: option("sslrootcert"),
        sslcrl: option("sslcrl"),
        sslcrldir: option("sslcrldir"),
        gssencmode: option("gssencmode"),
        channel_binding: option("channel_binding"),
        sslnegotiation: option("sslnegotiation"),
    }
}

#[cfg(test)]
mod tests {
    use howdah_config::FakeEnvironment;

    use super::*;

    fn build(local: &str, dynamic: &Value, role: Option<Role>) -> (Effective, Vec<String>) {
        let text = format!("{{scope: s, name: n, etcd: {{host: h}}, postgresql: {local}}}");
        let loaded = Config::load(
            None,
            &FakeEnvironment::new(&[("PATRONI_CONFIGURATION", &text)]),
        )
        .unwrap();
        let (dynamic, _) = Dynamic::read(dynamic.as_object().unwrap()).unwrap();
        Effective::build(&loaded.config, &dynamic, role)
    }

    #[test]
    fn local_over_dynamic_except_what_belongs_to_one_of_them() {
        let (effective, warnings) = build(
            "{listen: '1.2.3.4:5433', data_dir: /d, use_slots: false, pg_hba: [a, 5], callbacks: {on_start: x}, \
             parameters: {work_mem: 8MB, MAX_CONNECTIONS: 5, Shared_Buffers: 1GB, gone: null}}",
            &json!({"postgresql": {
                "listen": "9.9.9.9", "data_dir": "/other", "use_pg_rewind": true, "pg_hba": ["z"], "authentication": {"superuser": {}},
                "callbacks": {"on_stop": "y"}, "pg_ctl_timeout": "5", "use_unix_socket": "on", "basebackup": ["verbose"],
                "parameters": {"max_connections": 200, "shared_buffers": "2GB", "gone": 1, "fsync": true, "unix_socket_directories": "., /run/pg"}}}),
            None,
        );
        assert!(warnings.is_empty(), "{warnings:?}");
        assert_eq!(
            (
                effective.settings.port,
                effective.settings.data_dir.as_path()
            ),
            (5433, std::path::Path::new("/d"))
        );
        assert_eq!(effective.pg_hba, Some(vec!["a".to_owned()]));
        assert_eq!(
            (
                effective.callbacks.on_start.as_deref(),
                effective.callbacks.on_stop.as_deref()
            ),
            (Some("x"), None)
        );
        assert!(
            effective.use_slots && effective.use_pg_rewind && effective.settings.use_unix_socket
        );
        assert_eq!(effective.settings.pg_ctl_timeout, Duration::from_secs(5));
        assert_eq!(effective.keep_diverged, Some(u64::MAX));
        assert_eq!(
            effective.settings.unix_socket_directories,
            Some(vec![".".to_owned(), "/run/pg".to_owned()])
        );
        let parameters: Vec<(&str, &str)> = effective.parameters.iter().collect();
        assert_eq!(
            parameters,
            [
                ("fsync", "True"),
                ("max_connections", "200"),
                ("Shared_Buffers", "1GB"),
                ("unix_socket_directories", "., /run/pg"),
                ("work_mem", "8MB")
            ]
        );
        assert_eq!(effective.create_replica_methods, ["basebackup"]);
        assert_eq!(effective.basebackup, json!(["verbose"]));
    }

    #[test]
    fn roles_override() {
        let local = "{parameters: {work_mem: 1MB}, parameters_replica: {work_mem: 2MB, max_connections: 7}, pg_hba_primary: [p]}";
        let dynamic =
            json!({"postgresql": {"pg_hba": ["all"], "parameters": {"max_connections": 100}}});
        let (replica, warnings) = build(local, &dynamic, Some(Role::Demoted));
        assert_eq!(
            (
                replica.parameters.get("work_mem"),
                replica.parameters.get("max_connections")
            ),
            (Some("2MB"), Some("100"))
        );
        assert_eq!(
            warnings,
            [
                "Role-based config attempted to override protected parameter 'max_connections', ignoring"
            ]
        );
        let (primary, _) = build(local, &dynamic, Some(Role::Promoted));
        assert_eq!(
            (primary.parameters.get("work_mem"), primary.pg_hba),
            (Some("1MB"), Some(vec!["p".to_owned()]))
        );
        let (none, warnings) = build(local, &dynamic, Some(Role::Uninitialized));
        assert_eq!(
            (none.pg_hba, warnings.len()),
            (Some(vec!["all".to_owned()]), 0)
        );
    }

    #[test]
    fn a_repository_for_backups_turns_archiving_on_where_nobody_has_a_word_on_it() {
        let build = |local: &str| {
            let text = format!(
                "{{scope: s, name: n, etcd: {{host: h}}, backup: {{repository: /b}}, postgresql: {{data_dir: /pg/data, {local}}}}}"
            );
            let environment = FakeEnvironment::new(&[("PATRONI_CONFIGURATION", &text)]);
            let config = Config::load(None, &environment).unwrap().config;
            Effective::build(&config, &Dynamic::default(), None).0
        };
        let ours = build("");
        let archive = |effective: &Effective, name: &str| {
            let value = effective.parameters.get(name);
            value.unwrap_or_default().to_owned()
        };
        assert_eq!(archive(&ours, "archive_mode"), "on");
        assert!(archive(&ours, "archive_command").ends_with(" archive-push"));
        assert!(ours.recovery_conf.get("restore_command").is_some());
        let theirs = build(
            "parameters: {archive_command: 'cp %p /a', archive_timeout: 0, recovery_min_apply_delay: 1h}",
        );
        assert_eq!(archive(&theirs, "archive_command"), "cp %p /a");
        assert_eq!(archive(&theirs, "archive_timeout"), "0");
        assert!(archive(&theirs, "restore_command").contains("pgbackrest"));
        assert!(theirs.recovery_conf.is_empty());
        assert_eq!(
            archive(
                &build("parameters: {archive_library: basic_archive}"),
                "archive_command"
            ),
            ""
        );
    }

    #[test]
    fn unreadable_values_fall_to_their_defaults() {
        let (effective, warnings) = build(
            "{pg_ctl_timeout: x, parameters: {a: [1]}, create_replica_method: [wal_e], wal_e: {command: c}}",
            &json!({"postgresql": {"use_pg_rewind": "perhaps"}}),
            None,
        );
        assert!(!effective.use_pg_rewind);
        assert_eq!(effective.settings.pg_ctl_timeout, Duration::from_secs(60));
        assert_eq!(effective.create_replica_methods, ["wal_e"]);
        assert_eq!(effective.method("wal_e").unwrap()["command"], "c");
        assert_eq!(warnings.len(), 3, "{warnings:?}");
    }
}
