//! Dynamic configuration: the store's `/config` as a typed value (spec/configuration.md §4).
//!
//! Pure, and lenient where Patroni is: an unreadable value falls back to its default with a warning. A few faults make the whole document
//! unacceptable, and the previous one then stays in force.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah_core::cluster::CrossSite;
use howdah_core::lease::MIN_SILENCE_FAILOVER_TIMEOUT;
use howdah_core::tunables::{Scalar, Tunables};
use howdah_core::types::MemberName;
use serde_json::{Map, Value, json};

use super::{masking, sites, value};

/// The file in the data directory that caches the dynamic configuration (spec/configuration.md §2.3).
pub const CACHE_FILE: &str = "patroni.dynamic.json";

/// Keys of `postgresql` that count only in each node's own configuration (§2.4).
pub const LOCAL_ONLY: [&str; 7] = [
    "connect_address",
    "proxy_address",
    "listen",
    "config_dir",
    "data_dir",
    "pgpass",
    "authentication",
];

/// PostgreSQL parameters that the cluster controls, and that a node cannot set by itself (§5.1).
pub const CONTROLLED_PARAMETERS: [&str; 15] = [
    "listen_addresses",
    "port",
    "cluster_name",
    "wal_level",
    "hot_standby",
    "max_connections",
    "max_wal_senders",
    "wal_keep_segments",
    "wal_keep_size",
    "max_prepared_transactions",
    "max_locks_per_transaction",
    "track_commit_timestamp",
    "max_replication_slots",
    "max_worker_processes",
    "wal_log_hints",
];

/// The keys of `postgresql` that hold parameters.
pub(super) const PARAMETER_KEYS: [&str; 4] = [
    "parameters",
    "parameters_primary",
    "parameters_replica",
    "parameters_standby_leader",
];

/// The key of a permanent slot that records who made it.
pub(crate) const MADE_BY: &str = "made_by";
/// The value of [`MADE_BY`] for a slot that a user made.
pub(crate) const MADE_BY_USER: &str = "user";

/// The keys under which a document may list its permanent slots. The first one that is not empty counts.
pub(crate) const PERMANENT_SLOT_KEYS: [&str; 3] =
    ["permanent_replication_slots", "permanent_slots", "slots"];

/// The loop compares all parameters in each turn, and ten times as many would delay its heartbeats. PostgreSQL has about 400.
const MAX_PARAMETERS: usize = 5000;

/// Why a change must not be stored, if it takes the document past a limit. One that is past it already may change, or it could not be repaired.
#[must_use]
pub fn passed_limit(before: &Map<String, Value>, after: &Map<String, Value>) -> Option<String> {
    let is_too_large = |document| {
        howdah_core::cluster::wire::config_text(document).len() > crate::yaml::MAX_TEXT_BYTES
    };
    if is_too_large(after) && !is_too_large(before) {
        return Some(format!(
            "the configuration would be larger than {} KiB, which edit-config could not read again",
            crate::yaml::MAX_TEXT_BYTES >> 10
        ));
    }
    let has_too_many = |document: &Map<String, Value>, key: &str| {
        let all = document
            .get("postgresql")
            .and_then(|it| it.get(key)?.as_object());
        all.is_some_and(|all| all.len() > MAX_PARAMETERS)
    };
    let key = PARAMETER_KEYS
        .iter()
        .find(|key| has_too_many(after, key) && !has_too_many(before, key))?;
    Some(format!(
        "postgresql.{key} would have more than {MAX_PARAMETERS} entries, which the members do not accept"
    ))
}

/// Why a document is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the dynamic configuration is not accepted, the previous one stays in force: {0}")]
pub struct InvalidDocument(pub String);

/// Synchronous replication, as asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SynchronousMode {
    /// Asynchronous.
    #[default]
    Off,
    /// The first `node_count` healthy standbys by priority.
    Priority,
    /// Any `node_count` of the voters.
    Quorum,
}

/// On which kind of cluster a permanent slot exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterType {
    Primary,
    Standby,
}

/// Whether a slot is physical or logical.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotKind {
    Physical,
    Logical { database: String, plugin: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PermanentSlot {
    pub kind: SlotKind,
    /// Restricts the slot to this type of cluster.
    pub cluster_type: Option<ClusterType>,
    /// Whether a user made the slot on the primary. The user may drop it there, and it is permanent only as long as the primary has it.
    pub is_of_user: bool,
}

/// A pattern for slots that the agent leaves alone. All given properties must match.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IgnoreSlot {
    pub name: Option<String>,
    pub slot_type: Option<String>,
    pub database: Option<String>,
    pub plugin: Option<String>,
}

/// `standby_cluster`, when it makes this a standby cluster: at least one of host, port, restore_command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StandbyCluster {
    /// The source's host, or a comma-separated list of hosts.
    pub host: Option<String>,
    /// The source's port, or a comma-separated list of ports.
    pub port: Option<String>,
    /// The slot on the source, already converted to a valid slot name, or `None` for no slot.
    pub primary_slot_name: Option<String>,
    /// Methods of creating the standby leader.
    pub create_replica_methods: Vec<String>,
    pub restore_command: Option<String>,
    pub archive_cleanup_command: Option<String>,
    /// The delay in PostgreSQL's syntax.
    pub recovery_min_apply_delay: Option<String>,
}

/// The accepted dynamic configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct Dynamic {
    pub tunables: Tunables,
    /// The synchronous mode. Always `Off` in a standby cluster, whatever the document says.
    pub synchronous_mode: SynchronousMode,
    /// From which sites the synchronous standbys are taken.
    pub synchronous_cross_site: CrossSite,
    /// Permanent slots by name.
    pub slots: BTreeMap<String, PermanentSlot>,
    /// Patterns for slots that the agent leaves alone.
    pub ignore_slots: Vec<IgnoreSlot>,
    /// Whether slots that users make on the primary are kept. With `None`, the member's own configuration decides. Not in Patroni.
    pub keep_user_slots: Option<bool>,
    pub standby_cluster: Option<StandbyCluster>,
    /// Section `postgresql`, raw; `effective` reads it.
    pub postgresql: Map<String, Value>,
    /// The whole accepted document, with its timeouts adjusted. This is what is cached, published again and shown.
    pub document: Map<String, Value>,
}

impl std::ops::Deref for Dynamic {
    type Target = Tunables;

    fn deref(&self) -> &Tunables {
        &self.tunables
    }
}

impl Default for Dynamic {
    /// What an empty document means: Patroni's defaults.
    fn default() -> Self {
        Dynamic::of_checked(Map::new()).0
    }
}

/// The minimum of `fast_failover_timeout` is just long enough to tolerate one missed heartbeat.
const MIN_FAST_FAILOVER_MILLIS: i64 = 700;

/// The timing settings, each with its default and its minimum. Patroni's minimums are 1 for `loop_wait`, 3 for `retry_timeout` and 20 for `ttl`.
fn timings() -> [(&'static str, i64, i64); 3] {
    let (defaults, seconds) = (Tunables::default(), |time: Duration| {
        time.as_secs().cast_signed()
    });
    [
        ("loop_wait", seconds(defaults.loop_wait), 1),
        ("retry_timeout", seconds(defaults.retry_timeout), 1),
        ("ttl", seconds(defaults.ttl), 3),
    ]
}

impl Dynamic {
    /// Reads a document; returns it with warnings.
    ///
    /// # Errors
    /// Fails if a timing is not an integer or a section has the wrong shape. The caller keeps the previous configuration.
    pub fn read(document: &Map<String, Value>) -> Result<(Dynamic, Vec<String>), InvalidDocument> {
        if let Some((key, reason)) = check(document).into_iter().next() {
            return Err(InvalidDocument(format!("{key} {reason}")));
        }
        if let Some(why) = masking::refusal(document) {
            return Err(InvalidDocument(why));
        }
        Ok(Dynamic::of_checked(document.clone()))
    }

    /// Reads a document in which [`check`] finds no fault.
    fn of_checked(mut document: Map<String, Value>) -> (Dynamic, Vec<String>) {
        let mut warnings = Vec::new();
        adjust_timings(&mut document, &mut warnings);
        let mut read = LenientReader {
            document: &document,
            warnings,
        };
        let standby_cluster = read.standby_cluster();
        let mut tunables = Tunables::read(|key, default| read.scalar(key, default));
        tunables.synchronous_node_count = tunables
            .synchronous_node_count
            .max(tunables.synchronous_mode_strict.into());
        if tunables.silence_failover_timeout.is_some() && !tunables.fast_failover {
            read.warnings.push(
                "silence_failover_timeout has no effect while fast_failover is off".to_owned(),
            );
        }
        let synchronous_mode = match standby_cluster {
            Some(_) => SynchronousMode::Off,
            None => read.synchronous_mode(),
        };
        // An asynchronous leader that is back within its lease may have commits that no standby has, so it is replaced sooner only on request.
        let is_asynchronous = synchronous_mode == SynchronousMode::Off && standby_cluster.is_none();
        if is_asynchronous && read.get("fast_failover").is_none() {
            tunables.fast_failover = tunables.silence_failover_timeout.is_some();
        }
        // A standby cluster keeps the setting for its promotion.
        let can_cut_off = tunables.fast_failover && !is_asynchronous;
        if tunables.stall_failover_timeout.is_some() && !can_cut_off {
            read.warnings.push("stall_failover_timeout has no effect while synchronous_mode or fast_failover is off; set it to 0 if they stay off".to_owned());
        }
        tunables.synchronous_majority &= read.get("synchronous_node_count").is_none();
        let dynamic = Dynamic {
            tunables,
            synchronous_mode,
            synchronous_cross_site: read.cross_site(),

            slots: read.slots(),
            ignore_slots: read.ignore_slots(),

            keep_user_slots: read
                .get("keep_user_slots")
                .is_some()
                .then(|| read.boolean("keep_user_slots")),
            standby_cluster,
            postgresql: document
                .get("postgresql")
                .and_then(Value::as_object)
                .cloned()
                .unwrap_or_default(),
            document: document.clone(),
        };
        (dynamic, read.warnings)
    }

    /// Warnings about settings that lack what they need. `site` is this member's, and `use_slots` is the effective setting.
    #[must_use]
    pub fn unmet_needs(&self, site: Option<&str>, use_slots: bool) -> Vec<String> {
        // A standby cluster keeps the settings for the time after its promotion.
        let is_asynchronous =
            self.synchronous_mode == SynchronousMode::Off && self.standby_cluster.is_none();
        let by_site = self.synchronous_cross_site != CrossSite::Any;
        let is_balanced = self.synchronous_cross_site == CrossSite::Balanced;
        let manages = self.manage_synchronized_standby_slots;
        [
            (by_site && is_asynchronous, "synchronous_cross_site has no effect while synchronous_mode is off"),
            (by_site && site.is_none(), "synchronous_cross_site has no effect while this member leads, because it has no site; set PATRONI_SITE"),
            (is_balanced && self.synchronous_mode == SynchronousMode::Quorum, "synchronous_cross_site=balanced has no effect on a quorum, in which any standby may confirm a commit"),
            (manages && is_asynchronous, "manage_synchronized_standby_slots has no effect while synchronous_mode is off"),
            (manages && !use_slots, "manage_synchronized_standby_slots has no effect while postgresql.use_slots is off"),
        ]
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, warning)| warning.to_owned())
        .collect()
    }
}

/// Lists the faults that make a document unacceptable, as (key, reason).
pub fn check(document: &Map<String, Value>) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (key, _, _) in timings() {
        if let Some(value) = document.get(key)
            && value::to_integer(value).is_none()
        {
            found.push((
                key.to_owned(),
                format!("is not an integer: {}", value::text(value)),
            ));
        }
    }
    match document.get("postgresql") {
        None | Some(Value::Null) => {}
        Some(Value::Object(postgresql)) => {
            for key in PARAMETER_KEYS {
                let fault = match postgresql.get(key) {
                    None | Some(Value::Null) => continue,
                    Some(Value::Object(all)) if all.len() <= MAX_PARAMETERS => continue,
                    Some(Value::Object(_)) => format!("has more than {MAX_PARAMETERS} entries"),
                    Some(_) => "is not a dictionary".to_owned(),
                };
                found.push((format!("postgresql.{key}"), fault));
            }
        }
        Some(_) => found.push(("postgresql".to_owned(), "is not a dictionary".to_owned())),
    }
    found
}

/// Completes the initial configuration with explicit timings, so that all agents of the cluster agree on them. If only `ttl` is given, the others are
/// derived from it.
pub(crate) fn fill_timings(document: &mut Map<String, Value>) {
    let [
        (_, longest_wait, _),
        (_, longest_retry, _),
        (_, default_ttl, least_ttl),
    ] = timings();
    let ttl = document
        .get("ttl")
        .and_then(value::to_integer)
        .unwrap_or(default_ttl)
        .max(least_ttl);
    let loop_wait = document
        .get("loop_wait")
        .and_then(value::to_integer)
        .unwrap_or((ttl / 3).clamp(1, longest_wait));
    let retry_timeout = ((ttl - loop_wait) / 2).clamp(1, longest_retry);
    for (key, preset) in [
        ("ttl", ttl),
        ("loop_wait", loop_wait),
        ("retry_timeout", retry_timeout),
    ] {
        document.entry(key).or_insert_with(|| json!(preset));
    }
}

/// Raises timings that are below their minimum, and restores `loop_wait + 2*retry_timeout <= ttl` (§4.2).
fn adjust_timings(document: &mut Map<String, Value>, warnings: &mut Vec<String>) {
    let mut values = [0; 3];
    for (slot, (key, preset, least)) in values.iter_mut().zip(timings()) {
        let given = document.get(key).and_then(value::to_integer);
        *slot = given.unwrap_or(preset);
        if document.get(key).is_some_and(|value| !value.is_i64()) {
            document.insert(key.to_owned(), json!(*slot));
        }
        if *slot < least {
            warnings.push(format!(
                "{key}={slot} can't be smaller than {least}, adjusting..."
            ));
            *slot = least;
            document.insert(key.to_owned(), json!(least));
        }
    }
    let [loop_wait, retry_timeout, ttl] = values;
    let rule =
        format!("Violated the rule \"loop_wait + 2*retry_timeout <= ttl\", where ttl={ttl}.");
    if 1_i64.saturating_add(retry_timeout.saturating_mul(2)) > ttl {
        let shorter = ((ttl - 1) / 2).max(1);
        warnings.push(format!("{rule} Adjusting loop_wait from {loop_wait} to 1 and retry_timeout from {retry_timeout} to {shorter}"));
        document.insert("loop_wait".to_owned(), json!(1));
        document.insert("retry_timeout".to_owned(), json!(shorter));
    } else if loop_wait.saturating_add(2 * retry_timeout) > ttl {
        let shorter = ttl - 2 * retry_timeout;
        warnings.push(format!(
            "{rule} Adjusting loop_wait from {loop_wait} to {shorter}"
        ));
        document.insert("loop_wait".to_owned(), json!(shorter));
    }
}

/// Reads single keys. An unreadable value falls back to the default with a warning.
struct LenientReader<'a> {
    document: &'a Map<String, Value>,
    warnings: Vec<String>,
}

impl<'a> LenientReader<'a> {
    fn get(&self, key: &str) -> Option<&'a Value> {
        self.document.get(key).filter(|value| !value.is_null())
    }

    fn integer(&mut self, key: &str, preset: i64) -> i64 {
        let Some(given) = self.get(key) else {
            return preset;
        };
        match value::parse_int(given, None) {
            Some(number) => number,
            None => {
                let shown = value::text(given);
                self.warnings
                    .push(format!("{key}={shown} is not an integer, using {preset}"));
                preset
            }
        }
    }

    /// Reads a declared setting, by its older name if only that is given.
    fn scalar(&mut self, key: &str, default: Scalar) -> Scalar {
        let key = match key {
            "primary_start_timeout" if self.get(key).is_none() => "master_start_timeout",
            "primary_stop_timeout" if self.get(key).is_none() => "master_stop_timeout",
            key => key,
        };
        match default {
            Scalar::Switch(is_on) => Scalar::Switch(self.boolean_or(key, is_on)),
            Scalar::Number(n) => Scalar::Number(self.integer(key, n)),
            Scalar::Millis(n) => Scalar::Millis(self.millis(key, n)),
            Scalar::SecondsOrOff(_) if self.get(key).and_then(value::parse_bool) == Some(false) => {
                Scalar::Seconds(0)
            }
            Scalar::Seconds(n) | Scalar::SecondsOrOff(n) => Scalar::Seconds(self.integer(key, n)),
            Scalar::Time(n) => Scalar::Seconds(self.time(key, n)),
        }
    }

    /// Reads a "mode", which is off if its value is unreadable (§1.2).
    fn boolean(&mut self, key: &str) -> bool {
        self.boolean_or(key, false)
    }

    fn boolean_or(&mut self, key: &str, default: bool) -> bool {
        let Some(given) = self.get(key) else {
            return default;
        };
        value::parse_bool(given).unwrap_or_else(|| {
            let shown = value::text(given);
            let instead = if default { "on" } else { "off" };
            self.warnings
                .push(format!("{key}={shown} is not a boolean, using {instead}"));
            default
        })
    }

    /// Reads milliseconds, and raises them to the setting's minimum.
    fn millis(&mut self, key: &str, preset: i64) -> i64 {
        let given = self.integer(key, preset);
        let (least, unit) = match key {
            "fast_failover_timeout" => (MIN_FAST_FAILOVER_MILLIS, ""),
            "stall_failover_timeout" if given > 0 => (MIN_FAST_FAILOVER_MILLIS, " (milliseconds)"),
            "silence_failover_timeout" if given > 0 => (
                MIN_SILENCE_FAILOVER_TIMEOUT.as_millis() as i64,
                " (milliseconds)",
            ),
            _ => return given,
        };
        if given < least {
            self.warnings.push(format!(
                "{key}={given} can't be smaller than {least}{unit}, adjusting..."
            ));
        }
        given.max(least)
    }

    fn synchronous_mode(&mut self) -> SynchronousMode {
        let is_quorum = self
            .get("synchronous_mode")
            .is_some_and(|mode| value::text(mode).eq_ignore_ascii_case("quorum"));
        if is_quorum {
            SynchronousMode::Quorum
        } else if self.boolean("synchronous_mode") {
            SynchronousMode::Priority
        } else {
            SynchronousMode::Off
        }
    }

    fn cross_site(&mut self) -> CrossSite {
        let Some(given) = self.get("synchronous_cross_site") else {
            return CrossSite::Any;
        };
        sites::cross_site(&value::text(given)).unwrap_or_else(|warning| {
            self.warnings.push(warning);
            CrossSite::Any
        })
    }

    fn time(&mut self, key: &str, preset: i64) -> i64 {
        let Some(given) = self.get(key) else {
            return preset;
        };
        value::parse_int(given, Some("s")).unwrap_or_else(|| {
            let shown = value::text(given);
            self.warnings
                .push(format!("{key}={shown} is not a time, using {preset}"));
            preset
        })
    }

    fn slots(&mut self) -> BTreeMap<String, PermanentSlot> {
        let mut slots = BTreeMap::new();
        let Some(given) = PERMANENT_SLOT_KEYS
            .iter()
            .find_map(|key| self.get(key).filter(|value| value::is_truthy(value)))
        else {
            return slots;
        };
        let Some(given) = given.as_object().cloned() else {
            self.warnings
                .push("slots is not a dictionary and is ignored".to_owned());
            return slots;
        };
        for (name, spec) in given {
            match permanent_slot(&name, &spec) {
                Ok(slot) => {
                    slots.insert(name, slot);
                }
                Err(reason) => self
                    .warnings
                    .push(format!("the permanent slot {name:?} is ignored: {reason}")),
            }
        }
        slots
    }

    fn ignore_slots(&mut self) -> Vec<IgnoreSlot> {
        let Some(given) = self.get("ignore_slots").cloned() else {
            return Vec::new();
        };
        let Some(items) = given.as_array() else {
            self.warnings
                .push("ignore_slots is not a list and is ignored".to_owned());
            return Vec::new();
        };
        let mut found = Vec::new();
        for item in items {
            let property = |name: &str| {
                item.get(name)
                    .filter(|value| !value.is_null())
                    .map(value::text)
            };
            let slot = IgnoreSlot {
                name: property("name"),
                slot_type: property("type"),
                database: property("database"),
                plugin: property("plugin"),
            };
            // An entry without any property would match every slot there is.
            if slot == IgnoreSlot::default() {
                self.warnings.push("an item of ignore_slots has none of name, type, database, plugin and is ignored".to_owned());
            } else {
                found.push(slot);
            }
        }
        found
    }

    fn standby_cluster(&mut self) -> Option<StandbyCluster> {
        let given = self.get("standby_cluster")?.as_object()?.clone();
        let text = |key: &str| given_text(&given, key);
        if text("host").is_none() && text("port").is_none() && text("restore_command").is_none() {
            return None;
        }
        let slot = text("primary_slot_name")
            .and_then(|name| MemberName::new(name).ok())
            .map(|name| name.slot_name());
        let methods = match given.get("create_replica_methods") {
            Some(Value::Array(items)) => items
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            Some(Value::String(method)) if !method.is_empty() => vec![method.clone()],
            _ => Vec::new(),
        };
        Some(StandbyCluster {
            host: text("host"),
            port: text("port"),
            primary_slot_name: slot,
            create_replica_methods: methods,
            restore_command: text("restore_command"),
            archive_cleanup_command: text("archive_cleanup_command"),
            recovery_min_apply_delay: text("recovery_min_apply_delay"),
        })
    }
}

/// The text of a key whose value is neither empty nor false.
fn given_text(map: &Map<String, Value>, key: &str) -> Option<String> {
    let given = map.get(key)?;
    value::is_truthy(given).then(|| value::text(given))
}

fn permanent_slot(name: &str, spec: &Value) -> Result<PermanentSlot, String> {
    let valid = (1..=63).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
    if !valid {
        return Err("the name must be 1 to 63 of a-z, 0-9 and _".to_owned());
    }
    let empty = Map::new();
    let spec = match spec {
        Value::Null => &empty,
        Value::Object(map) => map,
        other if !value::is_truthy(other) => &empty,
        other => return Err(format!("{} is not a dictionary", value::text(other))),
    };
    let text = |key: &str| given_text(spec, key);
    let cluster_type = match text("cluster_type").as_deref() {
        None => None,
        Some("primary") => Some(ClusterType::Primary),
        Some("standby") => Some(ClusterType::Standby),
        Some(other) => {
            return Err(format!(
                "cluster_type {other:?} is neither primary nor standby"
            ));
        }
    };
    let kind = match (text("type").as_deref(), text("database"), text("plugin")) {
        (Some("logical") | None, Some(database), Some(plugin)) => {
            SlotKind::Logical { database, plugin }
        }
        (Some("physical"), ..) => SlotKind::Physical,
        (None, None, None) => SlotKind::Physical,
        (Some("logical") | None, ..) => {
            return Err("a logical slot needs database and plugin".to_owned());
        }
        (Some(other), ..) => return Err(format!("type {other:?} is neither physical nor logical")),
    };
    Ok(PermanentSlot {
        kind,
        cluster_type,
        is_of_user: text(MADE_BY).as_deref() == Some(MADE_BY_USER),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(document: Value) -> (Dynamic, Vec<String>) {
        Dynamic::read(document.as_object().unwrap()).unwrap()
    }

    #[test]
    fn a_silence_timeout_that_is_raised_or_without_effect_is_reported() {
        let (dynamic, warnings) = read(json!({"silence_failover_timeout": 7000}));
        let timeout = |dynamic: Dynamic| dynamic.silence_failover_timeout.unwrap().as_secs();
        assert_eq!((timeout(dynamic), warnings.len()), (7, 0));
        let (dynamic, warnings) = read(json!({"silence_failover_timeout": 10}));
        assert_eq!(timeout(dynamic), 5);
        assert!(warnings[0].contains("can't be smaller than 5000"));
        let (_, warnings) = read(json!({"silence_failover_timeout": 7000, "fast_failover": false}));
        assert!(warnings[0].contains("no effect while fast_failover is off"));
    }

    #[test]
    fn nothing_means_patronis_defaults() {
        let (dynamic, warnings) = read(json!({}));
        let defaults = Dynamic {
            tunables: Tunables {
                ttl: howdah_core::lease::DEFAULT_TTL,
                loop_wait: Duration::from_secs(10),
                retry_timeout: Duration::from_secs(10),
                maximum_lag_on_failover: 1_048_576,
                maximum_lag_on_syncnode: None,
                max_timelines_history: 0,
                check_timeline: false,
                primary_start_timeout: Duration::from_secs(300),
                primary_stop_timeout: Duration::ZERO,
                disk_timeout: Some(Duration::from_secs(15)),
                candidate_free_space: 32 << 20,
                primary_race_backoff: Duration::ZERO,
                failsafe_mode: false,
                fast_failover: false,
                fast_failover_timeout: Some(Duration::from_millis(1200)),
                silence_failover_timeout: None,
                pause: false,
                synchronous_mode_strict: false,
                synchronous_node_count: 1,
                manage_synchronized_standby_slots: false,
                member_slots_ttl: Duration::from_secs(1800),
                ..Tunables::default()
            },
            synchronous_mode: SynchronousMode::Off,
            synchronous_cross_site: CrossSite::Any,
            slots: BTreeMap::new(),
            ignore_slots: Vec::new(),
            keep_user_slots: None,
            standby_cluster: None,
            postgresql: Map::new(),
            document: Map::new(),
        };
        assert_eq!(dynamic, defaults);
        assert_eq!(Dynamic::default(), defaults);
        assert!(warnings.is_empty());
    }

    #[test]
    fn an_asynchronous_leader_is_replaced_early_only_on_request() {
        for (document, is_early) in [
            (json!({"synchronous_mode": false}), false),
            (json!({"silence_failover_timeout": 0}), false),
            (
                json!({"synchronous_mode": true, "fast_failover": false}),
                false,
            ),
            (json!({"fast_failover": true}), true),
            (json!({"silence_failover_timeout": 5000}), true),
            (json!({"synchronous_mode": true}), true),
            (json!({"standby_cluster": {"host": "a"}}), true),
        ] {
            assert_eq!(
                read(document.clone()).0.fast_failover,
                is_early,
                "{document}"
            );
        }
    }

    #[test]
    fn lenient_values() {
        let (dynamic, warnings) = read(json!({
            "ttl": "40", "loop_wait": 5.9, "maximum_lag_on_failover": "much", "pause": "on", "failsafe_mode": "perhaps",
            "synchronous_mode": "QUORUM", "synchronous_mode_strict": true, "synchronous_node_count": 0,
            "master_start_timeout": 0, "member_slots_ttl": "1h", "maximum_lag_on_syncnode": 4096, "unknown": [1],
        }));
        assert_eq!(
            (dynamic.ttl, dynamic.loop_wait),
            (Duration::from_secs(40), Duration::from_secs(5))
        );
        assert_eq!(dynamic.maximum_lag_on_failover, 1_048_576);
        assert!(dynamic.pause && !dynamic.failsafe_mode && dynamic.synchronous_mode_strict);
        assert!(dynamic.isolation_hold, "on unless it is switched off");
        assert_eq!(dynamic.synchronous_mode, SynchronousMode::Quorum);
        assert_eq!(dynamic.synchronous_node_count, 1);
        assert_eq!(dynamic.primary_start_timeout, Duration::ZERO);
        assert_eq!(dynamic.primary_stop_timeout, Duration::ZERO);
        assert_eq!(dynamic.member_slots_ttl, Duration::from_secs(3600));
        assert_eq!(dynamic.maximum_lag_on_syncnode, Some(4096));
        assert_eq!(dynamic.document["unknown"], json!([1]));
        assert_eq!(warnings.len(), 2, "{warnings:?}");
    }

    #[test]
    fn a_disk_may_hang_for_ever_where_that_is_asked_for() {
        for (given, limit) in [
            (json!({}), Some(15)),
            (json!({"disk_timeout": "7"}), Some(7)),
            (json!({"disk_timeout": 0}), None),
            (json!({"disk_timeout": "off"}), None),
            (json!({"disk_timeout": false}), None),
        ] {
            let (dynamic, warnings) = read(given.clone());
            assert_eq!(
                dynamic.disk_timeout,
                limit.map(Duration::from_secs),
                "{given}"
            );
            assert!(warnings.is_empty(), "{warnings:?}");
        }
        let (dynamic, warnings) = read(json!({"disk_timeout": "soon"}));
        assert_eq!(dynamic.disk_timeout, Some(Duration::from_secs(15)));
        assert_eq!(warnings.len(), 1, "{warnings:?}");
    }

    #[test]
    fn new_names_win_over_old_ones() {
        let (dynamic, _) = read(
            json!({"primary_start_timeout": 5, "master_start_timeout": 7, "master_stop_timeout": 9}),
        );
        assert_eq!(dynamic.primary_start_timeout, Duration::from_secs(5));
        assert_eq!(dynamic.primary_stop_timeout, Duration::from_secs(9));
    }

    #[test]
    fn the_checks_of_candidates_can_be_changed_and_switched_off() {
        let (preset, _) = read(json!({"candidate_checks": "perhaps"}));
        assert_eq!(
            (preset.candidate_checks, preset.candidate_free_space),
            (true, 32 << 20)
        );
        let (dynamic, warnings) = read(
            json!({"candidate_checks": "off", "candidate_free_space": "1GB", "primary_answer_timeout": 0}),
        );
        assert!(!dynamic.candidate_checks && dynamic.primary_answer_timeout.is_zero());
        assert_eq!(
            dynamic.candidate_free_space,
            32 << 20,
            "a plain number of bytes, as the lags are"
        );
        assert_eq!(warnings.len(), 1, "{warnings:?}");
    }

    #[test]
    fn timings_are_adjusted() {
        let timings = |document: Value| {
            let (dynamic, warnings) = read(document);
            (
                (
                    dynamic.ttl.as_secs(),
                    dynamic.loop_wait.as_secs(),
                    dynamic.retry_timeout.as_secs(),
                ),
                warnings,
            )
        };
        assert_eq!(
            timings(json!({"ttl": 3, "loop_wait": 1, "retry_timeout": 1})),
            ((3, 1, 1), vec![])
        );
        let (values, warnings) = timings(json!({"ttl": 1, "loop_wait": 0, "retry_timeout": 0}));
        assert_eq!(values, (3, 1, 1));
        assert_eq!(
            warnings[0],
            "loop_wait=0 can't be smaller than 1, adjusting..."
        );
        assert_eq!(warnings[2], "ttl=1 can't be smaller than 3, adjusting...");
        let (values, warnings) = timings(json!({"ttl": 20, "loop_wait": 10, "retry_timeout": 10}));
        assert_eq!(values, (20, 1, 9));
        assert_eq!(
            warnings,
            [
                "Violated the rule \"loop_wait + 2*retry_timeout <= ttl\", where ttl=20. Adjusting loop_wait from 10 to 1 and retry_timeout from 10 to 9"
            ]
        );
        let (values, _) = timings(json!({"ttl": 25, "loop_wait": 10, "retry_timeout": 10}));
        assert_eq!(values, (25, 5, 10));
    }

    #[test]
    fn the_initial_document_has_timings_that_fit() {
        for ttl in [3, 5, 9, 20, 30, 60] {
            let mut document = json!({"ttl": ttl}).as_object().cloned().unwrap();
            fill_timings(&mut document);
            let (_, warnings) = Dynamic::read(&document).unwrap();
            assert!(warnings.is_empty(), "{ttl}: {warnings:?}");
        }
        let mut document = Map::new();
        fill_timings(&mut document);
        assert_eq!(
            Value::Object(document),
            json!({"ttl": 30, "loop_wait": 10, "retry_timeout": 10})
        );
    }

    #[test]
    fn unacceptable_documents() {
        let with_parameters = |count| {
            let all = Map::from_iter((0..count).map(|it| (format!("app.p{it}"), json!(1))));
            json!({"postgresql": {"parameters": all}})
        };
        assert!(Dynamic::read(with_parameters(MAX_PARAMETERS).as_object().unwrap()).is_ok());
        for document in [
            with_parameters(MAX_PARAMETERS + 1),
            json!({"ttl": "soon"}),
            json!({"postgresql": {"parameters": [1]}}),
            json!({"postgresql": 5}),
        ] {
            assert!(
                Dynamic::read(document.as_object().unwrap()).is_err(),
                "{document}"
            );
        }
    }

    #[test]
    fn slots_and_standby_cluster() {
        let (dynamic, warnings) = read(json!({
            "slots": {"a": null, "b": {"type": "physical", "cluster_type": "standby"}, "c": {"database": "d", "plugin": "p", "lsn": 5},
                      "Bad": {}, "e": {"type": "logical"}},
            "ignore_slots": [{"name": "x", "type": "logical"}, {}],
            "synchronous_mode": true,
            "standby_cluster": {"host": "h1,h2", "port": 5432, "primary_slot_name": "My-Slot"},
        }));
        assert_eq!(dynamic.slots.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
        assert_eq!(dynamic.slots["b"].cluster_type, Some(ClusterType::Standby));
        assert_eq!(
            dynamic.slots["c"].kind,
            SlotKind::Logical {
                database: "d".into(),
                plugin: "p".into()
            }
        );
        assert_eq!(dynamic.ignore_slots.len(), 1);
        let standby = dynamic.standby_cluster.unwrap();
        assert_eq!(
            (
                standby.port.as_deref(),
                standby.primary_slot_name.as_deref()
            ),
            (Some("5432"), Some("my_slot"))
        );
        assert_eq!(dynamic.synchronous_mode, SynchronousMode::Off);
        assert_eq!(warnings.len(), 3, "{warnings:?}");
        assert!(
            read(json!({"standby_cluster": {"host": "", "primary_slot_name": "x"}}))
                .0
                .standby_cluster
                .is_none()
        );
    }

    #[test]
    fn a_choice_by_site_that_cannot_apply_is_told() {
        let (dynamic, warnings) = read(json!({"synchronous_cross_site": "remote"}));
        assert_eq!(dynamic.synchronous_cross_site, CrossSite::Any);
        assert!(warnings[0].contains("is not one of any, local_only"));
        let (mut dynamic, _) = read(json!({
            "synchronous_mode": true, "synchronous_cross_site": "remote_only", "manage_synchronized_standby_slots": true,
        }));
        assert_eq!(dynamic.synchronous_cross_site, CrossSite::RemoteOnly);
        assert_eq!(dynamic.unmet_needs(Some("east"), true), [""; 0]);
        assert!(dynamic.unmet_needs(None, true)[0].contains("has no site"));
        assert!(dynamic.unmet_needs(Some("east"), false)[0].contains("use_slots"));
        dynamic.synchronous_mode = SynchronousMode::Off;
        assert_eq!(dynamic.unmet_needs(Some("east"), true).len(), 2);
    }
}
