//! The settings PostgreSQL runs with: controlled settings, values demanded by pg_controldata, recovery settings. `validate` judges the values.
//!
//! This module is pure: it does not log, read files or talk to a server. Settings that had to be changed or dropped are returned as [`Problem`]s. See
//! spec/configuration.md §5.

mod recovery;

use std::collections::BTreeMap;

use howdah_config::limits::SLOTS;
use howdah_core::slots::SYNCHRONIZED_STANDBY_SLOTS;
use howdah_core::types::PgVersion;

use crate::control::Limits;
use crate::files::{quantity, recovery_names};

pub use recovery::{
    FollowInputs, RecoverySettings, Signal, StandbyCluster, bootstrap_recovery_settings,
    follow_settings,
};

/// What strict synchronous mode puts into `synchronous_standby_names` when no standby may acknowledge commits.
pub const STRICT_PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

/// Settings by name. Names are compared without regard to case; the last written spelling is kept; iteration is in order of names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Parameters(BTreeMap<String, (String, String)>);

impl Parameters {
    #[must_use]
    pub fn new() -> Self {
        Parameters::default()
    }

    pub fn set(&mut self, name: impl Into<String>, value: impl Into<String>) {
        let name = name.into();
        self.0
            .insert(name.to_ascii_lowercase(), (name, value.into()));
    }

    /// The value of a setting.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .get(&name.to_ascii_lowercase())
            .map(|(_, value)| value.as_str())
    }

    /// Removes a setting and returns its value.
    pub fn remove(&mut self, name: &str) -> Option<String> {
        self.0
            .remove(&name.to_ascii_lowercase())
            .map(|(_, value)| value)
    }

    /// The names and values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .values()
            .map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Whether there is no setting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Parameters {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(items: I) -> Self {
        let mut parameters = Parameters::new();
        for (name, value) in items {
            parameters.set(name, value);
        }
        parameters
    }
}

/// A setting that is not written as it is configured. `Display` gives Patroni's log line.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Problem {
    /// A recovery setting that this version does not have, or whose value it would not take.
    #[error("Removing unexpected parameter={name} value={value} from the config")]
    Unexpected { name: String, value: String },
    /// A setting that the cluster controls has a value it must not have.
    #[error("postgresql parameter {name}={value} failed validation, defaulting to {default}")]
    Controlled {
        name: String,
        value: String,
        /// What is used instead.
        default: String,
    },
}

/// The values that a controlled setting accepts.
#[derive(Debug, Clone, Copy)]
enum Constraint {
    /// The value does not come from `parameters`.
    NotSettable,
    WalLevel,
    True,
    Bool,
    AtLeast(i64),
    AtLeastMegabytes(i64),
}

struct Controlled {
    name: &'static str,
    default: &'static str,
    valid: Constraint,
    since: PgVersion,
    command_line: bool,
}

const fn controlled(
    name: &'static str,
    default: &'static str,
    valid: Constraint,
    since: u32,
) -> Controlled {
    Controlled {
        name,
        default,
        valid,
        since: PgVersion(since),
        command_line: !matches!(name.as_bytes(), b"wal_keep_segments" | b"wal_keep_size"),
    }
}

/// The controlled settings (spec/configuration.md §5.1), in the order of the postmaster's arguments.
const CONTROLLED: [Controlled; 15] = [
    controlled("listen_addresses", "", Constraint::NotSettable, 0),
    controlled("port", "5432", Constraint::NotSettable, 0),
    controlled("cluster_name", "", Constraint::NotSettable, 90_500),
    controlled("wal_level", "hot_standby", Constraint::WalLevel, 0),
    controlled("hot_standby", "on", Constraint::True, 0),
    controlled("max_connections", "100", Constraint::AtLeast(25), 0),
    controlled("max_wal_senders", "10", Constraint::AtLeast(3), 0),
    controlled("wal_keep_segments", "8", Constraint::AtLeast(1), 0),
    controlled(
        "wal_keep_size",
        "128MB",
        Constraint::AtLeastMegabytes(16),
        130_000,
    ),
    controlled("max_prepared_transactions", "0", Constraint::AtLeast(0), 0),
    controlled(
        "max_locks_per_transaction",
        "64",
        Constraint::AtLeast(32),
        0,
    ),
    controlled("track_commit_timestamp", "off", Constraint::Bool, 90_500),
    controlled(
        "max_replication_slots",
        "10",
        Constraint::AtLeast(4),
        90_400,
    ),
    controlled("max_worker_processes", "8", Constraint::AtLeast(2), 90_400),
    controlled("wal_log_hints", "on", Constraint::Bool, 90_400),
];

impl Controlled {
    /// The value to use if none is configured. It follows PostgreSQL's default, and all members start with it, whatever their files contain.
    fn default(&self, version: PgVersion) -> &'static str {
        // PostgreSQL 19 doubled the default of `max_locks_per_transaction`.
        match self.name {
            "max_locks_per_transaction" if version.at_least(19) => "128",
            _ => self.default,
        }
    }
}

/// Whether the cluster controls this setting: it is taken from the dynamic configuration only, and goes on the command line.
#[must_use]
pub fn is_controlled(name: &str) -> bool {
    CONTROLLED.iter().any(|c| c.name.eq_ignore_ascii_case(name))
}

/// Whether the `postgres` program of this version can judge the setting as it is configured. The others are replaced or translated before they are
/// written, take any text, or belong in recovery.conf.
#[must_use]
pub fn is_for_postgres_to_judge(name: &str, version: PgVersion) -> bool {
    match name.to_ascii_lowercase().as_str() {
        "listen_addresses" | "port" | "cluster_name" => false,
        "wal_level" => version.0 >= 90_600,
        "wal_keep_size" => version.at_least(13),
        "wal_keep_segments" => !version.at_least(13),
        recovery_names::APPLY_DELAY => version.at_least(12),
        name => !recovery_names::is_recovery(name),
    }
}

/// The controlled settings whose configured values are outside Howdah's own limits.
#[must_use]
pub fn outside_limits(configured: &Parameters, version: PgVersion) -> Vec<Problem> {
    let problem = |c: &Controlled| {
        let value = configured.get(c.name)?;
        let is_outside =
            !matches!(c.valid, Constraint::NotSettable) && normalised(c.valid, value).is_none();
        is_outside.then(|| Problem::Controlled {
            name: c.name.to_owned(),
            value: value.to_owned(),
            default: c.default(version).to_owned(),
        })
    };
    CONTROLLED.iter().filter_map(problem).collect()
}

/// The `max_replication_slots` that these settings give a server.
#[must_use]
pub fn slot_limit(configured: &Parameters) -> usize {
    let setting = CONTROLLED.iter().find(|it| it.name == SLOTS);
    let limit = setting.and_then(|it| {
        let value = configured
            .get(SLOTS)
            .and_then(|value| normalised(it.valid, value));
        value.as_deref().unwrap_or(it.default).parse().ok()
    });
    limit.unwrap_or_default()
}

/// How `synchronous_standby_names` is decided (§5.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SynchronousNames<'a> {
    /// Synchronous mode is off: the configured value, if any, is used.
    Configured,
    /// Synchronous mode is on.
    Managed {
        /// The value set last by the agent.
        current: Option<&'a str>,
        /// Whether strict mode is on and this member is, or is becoming, the primary.
        strict_primary: bool,
    },
}

/// Everything that determines the server's settings.
#[derive(Debug, Clone)]
pub struct ServerInputs<'a> {
    /// `postgresql.parameters` of the effective configuration, without what PostgreSQL rejects.
    pub configured: &'a Parameters,
    /// Host part of `postgresql.listen`.
    pub listen_addresses: &'a str,
    /// Port part of `postgresql.listen`.
    pub port: u16,
    /// `scope`.
    pub cluster_name: &'a str,
    /// The server's full version. If that is unknown, it is the binary's version if its major matches the data directory, otherwise the data
    /// directory's major (§5.5).
    pub version: PgVersion,
    /// Where `synchronous_standby_names` comes from.
    pub synchronous_names: SynchronousNames<'a>,
    /// pg_controldata's values; `None` when a primary is started.
    pub control: Option<Limits>,
    /// `hot_standby` is off while a custom bootstrap recovers ([`bootstrap_without_hot_standby`]).
    pub without_hot_standby: bool,
    /// `hot_standby_feedback` is forced on (this node protects logical slots).
    pub force_feedback: bool,
    /// The name of this member's slot on the other members.
    pub own_slot: &'a str,
    /// The host of the local connection if Citus is configured, otherwise `None`.
    pub citus_local_host: Option<&'a str>,
}

/// A setting whose running value differs from the one after a restart (`pending_restart_reason`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingReason {
    /// The running value in its largest exact unit, or empty if unset. For a raised setting, it is pg_controldata's value (§5.2).
    pub old_value: String,
    /// Value after a restart.
    pub new_value: String,
}

/// The settings that await a restart, by name.
pub type PendingRestart = BTreeMap<String, PendingReason>;

/// The settings of the server and what had to be changed.
#[derive(Debug, Clone, PartialEq)]
pub struct ServerSettings {
    /// What goes into postgresql.conf. Values whose name is a recovery setting are not here.
    pub parameters: Parameters,
    /// The postmaster's `--name=value` arguments, in order.
    pub command_line: Vec<(String, String)>,
    /// The controlled settings that were replaced by their defaults.
    pub problems: Vec<Problem>,
    /// The settings that were raised to pg_controldata's value. At a start, they replace the pending-restart set.
    pub raised: PendingRestart,
}

/// Computes the settings of the server (§5.1 – §5.5). Independent of the role, except through the fields of the inputs.
#[must_use]
pub fn server_settings(inputs: &ServerInputs<'_>) -> ServerSettings {
    let problems = outside_limits(inputs.configured, inputs.version);
    let mut parameters = controlled_settings(inputs);
    for (name, value) in inputs.configured.iter() {
        if !is_controlled(name) && !recovery_names::is_recovery(name) {
            parameters.set(name, value);
        }
    }
    if let Some(host) = inputs.citus_local_host {
        apply_citus(&mut parameters, host);
    }
    let raised = raise_to_control(inputs, &mut parameters);
    if inputs.without_hot_standby {
        parameters.set("hot_standby", "off");
    }
    if inputs.force_feedback {
        parameters.set("hot_standby_feedback", "on");
    }
    if let Some(slots) = parameters.get(SYNCHRONIZED_STANDBY_SLOTS) {
        let others = howdah_core::slots::awaited_by(inputs.own_slot, slots);
        parameters.set(SYNCHRONIZED_STANDBY_SLOTS, others);
    }
    if let SynchronousNames::Managed {
        current,
        strict_primary,
    } = inputs.synchronous_names
    {
        match current.or(strict_primary.then_some(STRICT_PLACEHOLDER)) {
            Some(names) => parameters.set("synchronous_standby_names", names),
            None => {
                parameters.remove("synchronous_standby_names");
            }
        }
    }
    let command_line = CONTROLLED
        .iter()
        .filter(|c| c.command_line)
        .filter_map(|c| Some((c.name.to_owned(), parameters.get(c.name)?.to_owned())))
        .collect();
    ServerSettings {
        parameters,
        command_line,
        problems,
        raised,
    }
}

fn controlled_settings(inputs: &ServerInputs<'_>) -> Parameters {
    let mut parameters = Parameters::new();
    for c in &CONTROLLED {
        let value = match (c.name, inputs.configured.get(c.name)) {
            ("listen_addresses", _) => inputs.listen_addresses.to_owned(),
            ("port", _) => inputs.port.to_string(),
            ("cluster_name", _) => inputs.cluster_name.to_owned(),
            // Kept unset here unless configured: each is the other's default (see `convert_wal_keep`).
            ("wal_keep_segments" | "wal_keep_size", None) => continue,
            (_, value) => value
                .and_then(|value| normalised(c.valid, value))
                .unwrap_or_else(|| c.default(inputs.version).to_owned()),
        };
        parameters.set(c.name, value);
    }
    convert_wal_keep(&mut parameters, inputs.version);
    for c in CONTROLLED.iter().filter(|c| inputs.version < c.since) {
        parameters.remove(c.name);
    }
    let replica_level = if inputs.version.0 >= 90_600 {
        "replica"
    } else {
        "hot_standby"
    };
    if parameters
        .get("wal_level")
        .is_some_and(|level| level == "replica" || level == "hot_standby")
    {
        parameters.set("wal_level", replica_level);
    }
    parameters
}

/// The value to write, or `None` if it is not acceptable for this controlled setting.
fn normalised(valid: Constraint, value: &str) -> Option<String> {
    match valid {
        Constraint::NotSettable => None,
        Constraint::WalLevel => {
            let level = value.to_ascii_lowercase();
            ["hot_standby", "replica", "logical"]
                .contains(&level.as_str())
                .then_some(level)
        }
        Constraint::True => (quantity::parse_bool(value) == Some(true)).then(|| value.to_owned()),
        Constraint::Bool => quantity::parse_bool(value).map(|_| value.to_owned()),
        Constraint::AtLeast(min) => quantity::parse_integer(value, None)
            .filter(|n| *n >= min)
            .map(|n| n.to_string()),
        Constraint::AtLeastMegabytes(min) => quantity::parse_integer(value, Some("MB"))
            .filter(|n| *n >= min)
            .map(|_| value.to_owned()),
    }
}

fn convert_wal_keep(parameters: &mut Parameters, version: PgVersion) {
    if version.at_least(13) {
        let segments = parameters.remove("wal_keep_segments");
        if parameters.get("wal_keep_size").is_none() {
            let segments = segments.and_then(|s| s.parse::<i64>().ok()).unwrap_or(8);
            parameters.set(
                "wal_keep_size",
                format!("{}MB", segments.saturating_mul(16)),
            );
        }
    } else {
        let size = parameters.remove("wal_keep_size");
        if parameters.get("wal_keep_segments").is_none() {
            let megabytes = size
                .and_then(|s| quantity::parse_integer(&s, Some("MB")))
                .unwrap_or(128);
            parameters.set(
                "wal_keep_segments",
                (megabytes.saturating_add(8) / 16).to_string(),
            );
        }
    }
}

fn apply_citus(parameters: &mut Parameters, local_host: &str) {
    let mut libraries = vec!["citus"];
    let configured = parameters
        .get("shared_preload_libraries")
        .unwrap_or_default()
        .to_owned();
    libraries.extend(
        configured
            .split(',')
            .map(str::trim)
            .filter(|l| !l.is_empty() && *l != "citus"),
    );
    parameters.set("shared_preload_libraries", libraries.join(","));
    if parameters.get("max_prepared_transactions") == Some("0") {
        let connections = parameters
            .get("max_connections")
            .and_then(|n| n.parse::<i64>().ok())
            .unwrap_or(100);
        parameters.set("max_prepared_transactions", (2 * connections).to_string());
    }
    parameters.set("wal_level", "logical");
    parameters.set("citus.local_hostname", local_host);
}

fn raise_to_control(inputs: &ServerInputs<'_>, parameters: &mut Parameters) -> PendingRestart {
    let mut raised = PendingRestart::new();
    let Some(control) = inputs.control else {
        return raised;
    };
    let demands = [
        ("max_connections", control.max_connections, 0),
        (
            "max_prepared_transactions",
            control.max_prepared_transactions,
            0,
        ),
        (
            "max_locks_per_transaction",
            control.max_locks_per_transaction,
            0,
        ),
        ("max_worker_processes", control.max_worker_processes, 90_400),
        ("max_wal_senders", control.max_wal_senders, 120_000),
    ];
    for (name, demanded, since) in demands {
        let configured = parameters
            .get(name)
            .and_then(|value| quantity::parse_integer(value, None));
        let (Some(demanded), Some(configured)) = (demanded.map(i64::from), configured) else {
            continue;
        };
        if demanded > configured && inputs.version.0 >= since {
            parameters.set(name, demanded.to_string());
            let reason = PendingReason {
                old_value: demanded.to_string(),
                new_value: configured.to_string(),
            };
            raised.insert(name.to_owned(), reason);
        }
    }
    raised
}

/// Whether `hot_standby` must be off while a custom bootstrap recovers (§5.2): a hot standby would refuse to recover if a setting of the
/// original cluster was larger than ours. `recovery_conf` is the bootstrap section's, if it has one.
#[must_use]
pub fn bootstrap_without_hot_standby(
    keep_existing_recovery_conf: bool,
    recovery_conf: Option<&Parameters>,
    version: PgVersion,
) -> bool {
    if keep_existing_recovery_conf {
        return true;
    }
    let Some(recovery) = recovery_conf.filter(|conf| !conf.is_empty()) else {
        return false;
    };
    let pause = recovery
        .get("pause_at_recovery_target")
        .and_then(quantity::parse_bool);
    let default_action = if pause == Some(false) {
        "promote"
    } else {
        "pause"
    };
    let action = recovery
        .get("recovery_target_action")
        .unwrap_or(default_action);
    version.0 >= 90_500 && action.eq_ignore_ascii_case("promote")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::newer_history;

    #[test]
    fn the_configuration_names_the_same_controlled_settings() {
        let names = CONTROLLED.map(|setting| setting.name);
        assert_eq!(names, howdah_config::dynamic::CONTROLLED_PARAMETERS);
    }

    fn inputs(configured: &Parameters, version: u32) -> ServerInputs<'_> {
        ServerInputs {
            configured,
            listen_addresses: "0.0.0.0",
            port: 5432,
            cluster_name: "demo",
            version: PgVersion(version),
            synchronous_names: SynchronousNames::Configured,
            control: None,
            without_hot_standby: false,
            force_feedback: false,
            own_slot: "n1",
            citus_local_host: None,
        }
    }

    fn arguments(settings: &ServerSettings) -> String {
        settings
            .command_line
            .iter()
            .map(|(n, v)| format!("--{n}={v}"))
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn the_postmasters_arguments_come_in_table_order_and_fit_the_version() {
        let none = Parameters::new();
        assert_eq!(
            arguments(&server_settings(&inputs(&none, 150_004))),
            "--listen_addresses=0.0.0.0 --port=5432 --cluster_name=demo --wal_level=replica --hot_standby=on --max_connections=100 \
             --max_wal_senders=10 --max_prepared_transactions=0 --max_locks_per_transaction=64 --track_commit_timestamp=off \
             --max_replication_slots=10 --max_worker_processes=8 --wal_log_hints=on"
        );
        assert_eq!(
            arguments(&server_settings(&inputs(&none, 90_300))),
            "--listen_addresses=0.0.0.0 --port=5432 --wal_level=hot_standby --hot_standby=on --max_connections=100 \
             --max_wal_senders=10 --max_prepared_transactions=0 --max_locks_per_transaction=64"
        );
    }

    #[test]
    fn a_server_has_as_many_locks_as_its_major_wants_and_its_primary_had() {
        let locks = |configured: &Parameters, version, primary| {
            let control = Limits {
                max_locks_per_transaction: primary,
                ..Limits::default()
            };
            let settings = server_settings(&ServerInputs {
                control: Some(control),
                ..inputs(configured, version)
            });
            let locks = settings.parameters.get("max_locks_per_transaction");
            locks.map(str::to_owned).unwrap()
        };
        let none = Parameters::new();
        assert_eq!(locks(&none, 180_000, None), "64");
        assert_eq!(locks(&none, 190_000, None), "128");
        // The primary was started by Patroni or by an earlier release.
        assert_eq!(locks(&none, 190_000, Some(64)), "128");
        assert_eq!(locks(&none, 190_000, Some(256)), "256");
        let configured: Parameters = [("max_locks_per_transaction", "64")].into_iter().collect();
        assert_eq!(locks(&configured, 190_000, None), "64");
        assert_eq!(locks(&configured, 190_000, Some(128)), "128");
    }

    #[test]
    fn logical_replication_waits_for_the_other_members_alone() {
        let configured: Parameters = [(SYNCHRONIZED_STANDBY_SLOTS, "n1, n2, n3")]
            .into_iter()
            .collect();
        let settings = server_settings(&inputs(&configured, 170_000));
        assert_eq!(
            settings.parameters.get(SYNCHRONIZED_STANDBY_SLOTS),
            Some("n2,n3")
        );
    }

    #[test]
    fn controlled_settings_fall_back_to_their_default_when_invalid() {
        let configured: Parameters = [
            ("max_connections", "24"),
            ("hot_standby", "off"),
            ("Max_Wal_Senders", "0x20"),
            ("wal_level", "Logical"),
            ("port", "1"),
        ]
        .into_iter()
        .collect();
        let settings = server_settings(&inputs(&configured, 150_000));
        assert_eq!(settings.parameters.get("max_connections"), Some("100"));
        assert_eq!(settings.parameters.get("hot_standby"), Some("on"));
        assert_eq!(settings.parameters.get("max_wal_senders"), Some("32"));
        assert_eq!(settings.parameters.get("wal_level"), Some("logical"));
        assert_eq!(settings.parameters.get("port"), Some("5432"));
        let texts: Vec<String> = settings.problems.iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            [
                "postgresql parameter hot_standby=off failed validation, defaulting to on",
                "postgresql parameter max_connections=24 failed validation, defaulting to 100"
            ]
        );
    }

    #[test]
    fn wal_keep_is_converted_to_the_versions_spelling() {
        let cases = [
            (vec![], 150_000, Some("128MB"), None),
            (
                vec![("wal_keep_segments", "20")],
                150_000,
                Some("320MB"),
                None,
            ),
            (
                vec![("wal_keep_segments", "20"), ("wal_keep_size", "1GB")],
                150_000,
                Some("1GB"),
                None,
            ),
            (vec![], 120_000, None, Some("8")),
            (vec![("wal_keep_size", "1GB")], 120_000, None, Some("64")),
            (vec![("wal_keep_size", "1MB")], 150_000, Some("128MB"), None),
        ];
        for (configured, version, size, segments) in cases {
            let configured: Parameters = configured.into_iter().collect();
            let settings = server_settings(&inputs(&configured, version));
            assert_eq!(
                settings.parameters.get("wal_keep_size"),
                size,
                "{configured:?} {version}"
            );
            assert_eq!(
                settings.parameters.get("wal_keep_segments"),
                segments,
                "{configured:?} {version}"
            );
            assert!(!arguments(&settings).contains("wal_keep"));
        }
    }

    #[test]
    fn a_standby_runs_with_at_least_what_pg_control_demands() {
        let configured: Parameters = [("max_connections", "50")].into_iter().collect();
        let mut given = inputs(&configured, 110_000);
        given.control = Some(Limits {
            max_connections: Some(200),
            max_wal_senders: Some(99),
            max_worker_processes: Some(4),
            ..Limits::default()
        });
        let settings = server_settings(&given);
        assert!(
            arguments(&settings).contains("--max_connections=200 --max_wal_senders=10"),
            "senders count from 12 only"
        );
        assert_eq!(settings.raised.len(), 1);
        assert_eq!(settings.raised["max_connections"].old_value, "200");
        assert_eq!(settings.raised["max_connections"].new_value, "50");
    }

    #[test]
    fn postgres_judges_only_what_is_written_as_it_is_configured() {
        for (name, version, expected) in [
            ("Work_Mem", 150_000, true),
            ("max_connections", 150_000, true),
            ("port", 150_000, false),
            ("wal_level", 90_500, false),
            ("wal_keep_segments", 150_000, false),
            ("wal_keep_size", 120_000, false),
            ("trigger_file", 150_000, false),
            ("recovery_min_apply_delay", 110_000, false),
            ("recovery_min_apply_delay", 120_000, true),
        ] {
            let is_judged = is_for_postgres_to_judge(name, PgVersion(version));
            assert_eq!(is_judged, expected, "{name} in {version}");
        }
    }

    #[test]
    fn recovery_conf_gets_nothing_that_would_stop_an_old_standby() {
        let none = Parameters::new();
        for (name, value, is_kept) in [
            ("recovery_min_apply_delay", "5min", true),
            ("recovery_min_apply_delay", "5 minuts", false),
            ("work_mem", "4MB", false),
        ] {
            let recovery: Parameters = [(name, value)].into_iter().collect();
            let settings = follow_settings(&follow(110_000, &recovery, &none));
            assert_eq!(settings.parameters.get(name).is_some(), is_kept, "{value}");
        }
    }

    #[test]
    fn synchronous_mode_owns_the_list_of_standbys() {
        let configured: Parameters = [("synchronous_standby_names", "mine")]
            .into_iter()
            .collect();
        let value = |names| {
            let mut given = inputs(&configured, 150_000);
            given.synchronous_names = names;
            server_settings(&given)
                .parameters
                .get("synchronous_standby_names")
                .map(str::to_owned)
        };
        assert_eq!(value(SynchronousNames::Configured).as_deref(), Some("mine"));
        assert_eq!(
            value(SynchronousNames::Managed {
                current: None,
                strict_primary: false
            }),
            None
        );
        assert_eq!(
            value(SynchronousNames::Managed {
                current: Some("a"),
                strict_primary: true
            })
            .as_deref(),
            Some("a")
        );
        assert_eq!(
            value(SynchronousNames::Managed {
                current: None,
                strict_primary: true
            })
            .as_deref(),
            Some(STRICT_PLACEHOLDER)
        );
    }

    #[test]
    fn citus_demands_its_library_and_prepared_transactions() {
        let configured: Parameters = [("shared_preload_libraries", "pg_stat_statements, citus")]
            .into_iter()
            .collect();
        let mut given = inputs(&configured, 150_000);
        given.citus_local_host = Some("localhost");
        let settings = server_settings(&given);
        assert_eq!(
            settings.parameters.get("shared_preload_libraries"),
            Some("citus,pg_stat_statements")
        );
        assert_eq!(
            settings.parameters.get("max_prepared_transactions"),
            Some("200")
        );
        assert!(arguments(&settings).contains("--wal_level=logical"));
    }

    fn follow<'a>(
        major: u32,
        recovery_conf: &'a Parameters,
        configured: &'a Parameters,
    ) -> FollowInputs<'a> {
        FollowInputs {
            major: PgVersion(major),
            recovery_conf,
            configured,
            standby_cluster: None,
            primary_conninfo: Some("host=a"),
            primary_slot_name: Some("me"),
        }
    }

    fn text(parameters: &Parameters) -> String {
        parameters
            .iter()
            .map(|(n, v)| format!("{n}={v}"))
            .collect::<Vec<_>>()
            .join(";")
    }

    #[test]
    fn followers_always_follow_the_latest_timeline_and_have_no_target() {
        let recovery: Parameters = [
            ("restore_command", "cp %f %p"),
            ("recovery_target_time", "now"),
            ("primary_conninfo", "x"),
            ("trigger_file", "/t"),
        ]
        .into_iter()
        .collect();
        let none = Parameters::new();
        let settings = follow_settings(&follow(150_000, &recovery, &none));
        let restore = newer_history::limited("cp %f %p");
        assert_eq!(
            text(&settings.parameters),
            format!(
                "primary_conninfo=host=a;primary_slot_name=me;promote_trigger_file=/t;recovery_target=;recovery_target_lsn=;\
             recovery_target_name=;recovery_target_time=;recovery_target_timeline=latest;recovery_target_xid=;restore_command={restore}"
            )
        );
        assert_eq!(
            text(&follow_settings(&follow(90_300, &recovery, &none)).parameters),
            format!(
                "primary_conninfo=host=a;recovery_target_timeline=latest;restore_command={restore};standby_mode=on;trigger_file=/t"
            )
        );
        let dropped = follow_settings(&follow(160_000, &recovery, &none));
        assert_eq!(dropped.parameters.get("promote_trigger_file"), None);
        assert_eq!(dropped.problems.len(), 1);
    }

    #[test]
    fn recovery_settings_among_the_parameters_replace_recovery_conf() {
        let recovery: Parameters = [("restore_command", "one"), ("recovery_end_command", "end")]
            .into_iter()
            .collect();
        let configured: Parameters = [("restore_command", "two"), ("work_mem", "1MB")]
            .into_iter()
            .collect();
        let mut given = follow(150_000, &recovery, &configured);
        given.primary_conninfo = None;
        let settings = follow_settings(&given).parameters;
        let two = newer_history::limited("two");
        assert_eq!(settings.get("restore_command"), Some(two.as_str()));
        assert_eq!(settings.get("recovery_end_command"), None);
        assert_eq!(settings.get("primary_slot_name"), None);
    }

    #[test]
    fn a_standby_cluster_overrides_the_archive_commands_and_delays_its_leader_only() {
        let recovery: Parameters = [("restore_command", "one")].into_iter().collect();
        let none = Parameters::new();
        let mut given = follow(150_000, &recovery, &none);
        let standby = StandbyCluster {
            restore_command: Some("remote"),
            archive_cleanup_command: Some(""),
            recovery_min_apply_delay: Some("5min"),
            is_leader: false,
        };
        given.standby_cluster = Some(standby);
        let settings = follow_settings(&given).parameters;
        let remote = newer_history::limited("remote");
        assert_eq!(settings.get("restore_command"), Some(remote.as_str()));
        assert_eq!(settings.get("archive_cleanup_command"), None);
        assert_eq!(settings.get("recovery_min_apply_delay"), None);
        given.standby_cluster = Some(StandbyCluster {
            is_leader: true,
            ..standby
        });
        assert_eq!(
            follow_settings(&given)
                .parameters
                .get("recovery_min_apply_delay"),
            Some("5min")
        );
    }

    #[test]
    fn a_custom_bootstrap_keeps_its_target() {
        let recovery: Parameters = [
            ("recovery_target_time", "2026-01-01"),
            ("pause_at_recovery_target", "off"),
            ("standby_mode", "false"),
        ]
        .into_iter()
        .collect();
        let settings = bootstrap_recovery_settings(&recovery, PgVersion(150_000));
        assert_eq!(settings.signal, Signal::Recovery);
        assert_eq!(
            text(&settings.parameters),
            "recovery_target_action=promote;recovery_target_time=2026-01-01"
        );
        assert!(bootstrap_without_hot_standby(
            false,
            Some(&recovery),
            PgVersion(150_000)
        ));
        assert!(!bootstrap_without_hot_standby(
            false,
            None,
            PgVersion(150_000)
        ));
        assert!(bootstrap_without_hot_standby(
            true,
            None,
            PgVersion(150_000)
        ));
        let old = bootstrap_recovery_settings(
            &[("recovery_target_action", "promote")]
                .into_iter()
                .collect(),
            PgVersion(90_400),
        );
        assert_eq!(text(&old.parameters), "pause_at_recovery_target=false");
    }
}
