//! Reads and writes the documents in the store. Writing is strict and reading is lenient (spec/dcs.md §1.3, §2).
//!
//! This module only converts between text and the model, without I/O, clock or decisions. Reading never fails: a document that cannot be parsed
//! has its empty value, and [`assemble`] lists it. Documents are written as compact JSON in Patroni's key order.

mod failure;
mod fork;
mod lenient;
mod primaries;
mod schedule;
pub(crate) mod stanza;
mod tenure;
mod unarchived;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::{Map, Value, json};

pub use self::failure::failure_value;
use self::lenient::{boolean, integer, number, object, plain, truthy, unwrapped_json};
pub use self::primaries::{parse_primaries, primaries_text};
pub use self::schedule::{ScheduleError, parse_schedule, schedule_text};
pub use self::tenure::{grant_value, parse_grant, parse_tenure, tenure_text};
use super::{
    ApiKey, Cluster, ConfigDocument, FailoverRequest, History, HistoryEntry, Initialize, Leader,
    Member, PendingChange, Schedule, Status, SyncState, Tags, Unreadable, WalLink,
};
use crate::percent;
use crate::types::{
    Lsn, MemberName, PgState, ReplicationState, Revision, Role, SystemId, Timeline,
};

/// The relative key of the leader lock.
pub const LEADER: &str = "leader";
/// The relative folder of the member documents.
pub const MEMBERS: &str = "members/";

/// One key below the cluster's path as a store returned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The key relative to the cluster's path (`leader`, `members/node1`).
    pub key: &'a str,
    /// The value. The backend has already replaced invalid UTF-8.
    pub value: &'a str,
    /// The store's version of this key.
    pub revision: Revision,
    /// The session that the key is bound to, if the store has sessions.
    pub session: Option<&'a str>,
}

/// The name in a relative member key: `members/<name>` with exactly one slash.
#[must_use]
pub fn member_name(relative: &str) -> Option<MemberName> {
    let name = relative.strip_prefix(MEMBERS)?;
    (!name.contains('/'))
        .then(|| MemberName::new(name).ok())
        .flatten()
}

/// Builds the snapshot from everything below the cluster's path. Unknown keys are ignored.
pub fn assemble<'a>(entries: impl IntoIterator<Item = Entry<'a>>) -> Cluster {
    let mut cluster = Cluster::default();
    let mut status = None;
    let mut legacy_optime = None;
    for entry in entries {
        let is_readable = match entry.key {
            LEADER => {
                cluster.leader = MemberName::new(entry.value).ok().map(|name| Leader {
                    name,
                    revision: entry.revision,
                    session: entry.session.map(str::to_owned),
                });
                true
            }
            "initialize" => {
                cluster.initialize = parse_initialize(entry.value);
                cluster.initialize_revision = Some(entry.revision);
                !matches!(cluster.initialize, Initialize::Invalid(_))
            }
            "config" => {
                cluster.config_revision = Some(entry.revision);
                cluster.config = parse_config(entry.value).map(|data| ConfigDocument {
                    data,
                    revision: entry.revision,
                });
                cluster.config.is_some()
            }
            "status" | "optime/leader" => {
                let read = parse_status(entry.value);
                let is_readable = read != Status::default() || is_json(entry.value);
                let place = match entry.key {
                    "status" => &mut status,
                    _ => &mut legacy_optime,
                };
                *place = Some(read);
                is_readable
            }
            "sync" => {
                cluster.sync = parse_sync(entry.value, Some(entry.revision));
                cluster.sync.leader.is_some() || object(entry.value).is_some()
            }
            "failover" => {
                cluster.failover_revision = Some(entry.revision);
                cluster.failover = parse_failover(entry.value, entry.revision);
                cluster.failover.is_some() || object(entry.value).is_some()
            }
            "history" => {
                cluster.history_revision = Some(entry.revision);
                cluster.history = parse_history(entry.value);
                cluster.history.is_some()
            }
            "failsafe" => {
                cluster.failsafe_revision = Some(entry.revision);
                cluster.failsafe = parse_failsafe(entry.value);
                cluster.failsafe.is_some()
            }
            "primaries" => {
                cluster.primaries = parse_primaries(entry.value, entry.revision);
                object(entry.value).is_some()
            }
            "api_key" => {
                cluster.api_key_revision = Some(entry.revision);
                cluster.api_key = ApiKey::parse(entry.value);
                // The members replace a bad one by themselves, and its text must stay out of the log.
                true
            }
            "tenure" => {
                cluster.tenure_revision = Some(entry.revision);
                cluster.tenure = parse_tenure(entry.value);
                cluster.tenure.is_some()
            }
            other => match member_name(other) {
                Some(name) => {
                    let member = parse_member(name.clone(), entry.session, entry.value);
                    let is_readable = member.conn_url.is_some() || object(entry.value).is_some();
                    cluster.members.insert(name, member);
                    is_readable
                }
                None => true,
            },
        };
        if !is_readable && !says_nothing(entry.value) {
            cluster.unreadable.push(Unreadable {
                key: entry.key.to_owned(),
                revision: entry.revision,
                text: entry.value.to_owned(),
            });
        }
    }
    cluster.status = status.or(legacy_optime).unwrap_or_default();
    cluster
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<Value>(text).is_ok()
}

/// Whether the text is one of the forms in which stores and nodes write an empty document.
fn says_nothing(text: &str) -> bool {
    matches!(text.trim(), "" | "null" | "{}")
}

// --- roles and states -------------------------------------------------------------------------------------------------------

const ROLES: [(Role, &str); 6] = [
    (Role::Uninitialized, "uninitialized"),
    (Role::Replica, "replica"),
    (Role::Promoted, "promoted"),
    (Role::Primary, "primary"),
    (Role::StandbyLeader, "standby_leader"),
    (Role::Demoted, "demoted"),
];

const STATES: [(PgState, &str); 15] = [
    (PgState::InitializingNewCluster, "initializing new cluster"),
    (PgState::InitdbFailed, "initdb failed"),
    (
        PgState::RunningCustomBootstrap,
        "running custom bootstrap script",
    ),
    (PgState::CustomBootstrapFailed, "custom bootstrap failed"),
    (PgState::CreatingReplica, "creating replica"),
    (PgState::Running, "running"),
    (PgState::Starting, "starting"),
    (
        PgState::StartingAfterCustomBootstrap,
        "starting after custom bootstrap",
    ),
    (PgState::StartFailed, "start failed"),
    (PgState::Restarting, "restarting"),
    (PgState::RestartFailed, "restart failed"),
    (PgState::Stopping, "stopping"),
    (PgState::Stopped, "stopped"),
    (PgState::StopFailed, "stop failed"),
    (PgState::Crashed, "crashed"),
];

/// The spelling of a role (spec/ha.md §1.1).
#[must_use]
pub fn role_text(role: Role) -> &'static str {
    match role {
        Role::Uninitialized => "uninitialized",
        Role::Replica => "replica",
        Role::Promoted => "promoted",
        Role::Primary => "primary",
        Role::StandbyLeader => "standby_leader",
        Role::Demoted => "demoted",
    }
}

/// Parses a role. Old nodes call a primary `master`.
#[must_use]
pub fn parse_role(text: &str) -> Option<Role> {
    if text == "master" {
        return Some(Role::Primary);
    }
    ROLES
        .iter()
        .find(|(_, spelled)| *spelled == text)
        .map(|(role, _)| *role)
}

/// The spelling of a state (spec/ha.md §1.2).
#[must_use]
pub fn state_text(state: PgState) -> &'static str {
    STATES
        .iter()
        .find(|(known, _)| *known == state)
        .map_or("", |(_, spelled)| spelled)
}

#[must_use]
pub fn parse_state(text: &str) -> Option<PgState> {
    STATES
        .iter()
        .find(|(_, spelled)| *spelled == text)
        .map(|(state, _)| *state)
}

/// The spelling of `replication_state`.
#[must_use]
pub fn replication_state_text(state: ReplicationState) -> &'static str {
    match state {
        ReplicationState::Streaming => "streaming",
        ReplicationState::InArchiveRecovery => "in archive recovery",
    }
}

#[must_use]
pub(crate) fn parse_replication_state(text: &str) -> Option<ReplicationState> {
    match text {
        "streaming" => Some(ReplicationState::Streaming),
        "in archive recovery" => Some(ReplicationState::InArchiveRecovery),
        _ => None,
    }
}

// --- initialize, config -----------------------------------------------------------------------------------------------------

/// Reads `initialize` (spec/dcs.md §2.1); the key is present.
#[must_use]
pub(crate) fn parse_initialize(text: &str) -> Initialize {
    if text.is_empty() {
        return Initialize::InProgress;
    }
    text.parse::<SystemId>()
        .map_or_else(|_| Initialize::Invalid(text.to_owned()), Initialize::Done)
}

/// Reads `config` (spec/dcs.md §2.2): an object, or `None`.
#[must_use]
pub fn parse_config(text: &str) -> Option<Map<String, Value>> {
    object(text)
}

/// Writes `config`.
#[must_use]
pub fn config_text(data: &Map<String, Value>) -> String {
    compact(data)
}

// --- members ----------------------------------------------------------------------------------------------------------------

impl Member {
    /// A member of which only the name is known: every other field has its empty value.
    #[must_use]
    pub fn unknown(name: MemberName) -> Self {
        Member {
            name,
            session: None,
            conn_url: None,
            api_url: None,
            state: None,
            role: None,
            version: None,
            proxy_url: None,
            checkpoint_after_promote: true,
            tags: Tags::default(),
            pending_restart: None,
            xlog_location: None,
            replay_lsn: None,
            receive_lsn: None,
            replication_state: None,
            timeline: None,
            scheduled_restart: None,
            pause: false,
            cannot_serve: None,
            last_failure: None,
            data_problem: None,
            progress: None,
            resignation: None,
            disconnected: Default::default(),
            instance: None,
            sends_api_key: false,
            is_missorted: false,
            wal_link: WalLink::Unknown,
            slot: None,
            certificate: None,
            restores_blocks: false,
            unarchived: None,
            site: None,
        }
    }
}

/// Encodes the field `cut` of the member document and the status: `false`, or the revision of `sync` under which the member stopped receiving.
#[must_use]
pub fn wal_link_value(wal_link: WalLink) -> Option<Value> {
    match wal_link {
        WalLink::Unknown => None,
        WalLink::Kept => Some(false.into()),
        WalLink::Stopped(revision) => Some(revision.0.into()),
    }
}

/// Reads what [`wal_link_value`] writes.
#[must_use]
pub fn parse_wal_link(value: Option<&Value>) -> WalLink {
    match value {
        Some(Value::Bool(false)) => WalLink::Kept,
        Some(Value::Number(revision)) => revision.as_u64().map_or(WalLink::Unknown, |revision| {
            WalLink::Stopped(Revision(revision))
        }),
        Some(_) | None => WalLink::Unknown,
    }
}

/// Reads `members/<name>` (spec/dcs.md §2.4): JSON, or the plain URL that very old nodes wrote.
#[must_use]
pub fn parse_member(name: MemberName, session: Option<&str>, text: &str) -> Member {
    let mut member = Member::unknown(name);
    member.session = session.map(str::to_owned);
    let Some(data) = object(text) else {
        if text.starts_with("postgres") {
            (member.conn_url, member.api_url) = parse_legacy_url(text);
        }
        return member;
    };
    let string = |key: &str| data.get(key).and_then(Value::as_str);
    let owned = |key: &str| string(key).map(str::to_owned);
    let lsn = |key: &str| data.get(key).and_then(number).map(Lsn);
    member.conn_url = owned("conn_url");
    member.api_url = owned("api_url");
    member.state = string("state").and_then(parse_state);
    member.role = string("role").and_then(parse_role);
    member.version = owned("version");
    member.proxy_url = owned("proxy_url");
    member.checkpoint_after_promote = data.get("checkpoint_after_promote").is_none_or(truthy);
    member.tags = data
        .get("tags")
        .and_then(Value::as_object)
        .map(parse_tags)
        .unwrap_or_default();
    member.pending_restart = data
        .get("pending_restart")
        .is_some_and(truthy)
        .then(|| parse_pending_restart(data.get("pending_restart_reason")));
    member.xlog_location = lsn("xlog_location");
    member.replay_lsn = lsn("replay_lsn");
    member.receive_lsn = lsn("receive_lsn");
    member.replication_state = string("replication_state").and_then(parse_replication_state);
    member.timeline = data
        .get("timeline")
        .and_then(number)
        .and_then(|n| u32::try_from(n).ok())
        .filter(|n| *n != 0)
        .map(Timeline);
    member.scheduled_restart = data
        .get("scheduled_restart")
        .and_then(Value::as_object)
        .cloned();
    member.pause = data.get("pause").is_some_and(truthy);
    member.cannot_serve = owned("cannot_serve");
    member.last_failure = data.get("last_failure").and_then(failure::parse_failure);
    member.data_problem = owned("data_problem");
    member.progress = owned("progress");
    member.resignation = owned("resignation");
    let disconnected = data.get("disconnected").and_then(Value::as_array);
    member.disconnected = (disconnected.into_iter().flatten())
        .filter_map(|name| MemberName::new(name.as_str()?).ok())
        .collect();
    member.instance = owned("instance");
    member.sends_api_key = data.get("sends_api_key").is_some_and(truthy);
    member.is_missorted = data.get("missorted").is_some_and(truthy);
    member.wal_link = parse_wal_link(data.get("cut"));
    member.slot = owned("slot");
    member.certificate = owned("certificate");
    member.restores_blocks = data.get("restores_blocks").is_some_and(truthy);
    member.unarchived = data.get("unarchived").and_then(unarchived::parse);
    member.site = site_in(&data, "site");
    member
}

/// Reads the name of a site. Patroni publishes it as YAML has read it, which may be a number.
fn site_in(data: &Map<String, Value>, key: &str) -> Option<String> {
    let site = data.get(key).filter(|it| it.is_string() || it.is_number());
    site.map(plain).filter(|site| !site.is_empty())
}

/// Writes `members/<name>`: fields in the order of spec/dcs.md §2.4, absent ones left out.
#[must_use]
pub fn member_text(member: &Member) -> String {
    let mut data = Map::new();
    let mut put = |key: &str, value: Option<Value>| {
        if let Some(value) = value {
            data.insert(key.to_owned(), value);
        }
    };
    put("conn_url", member.conn_url.as_deref().map(Value::from));
    put("api_url", member.api_url.as_deref().map(Value::from));
    put("state", member.state.map(|s| state_text(s).into()));
    put("role", member.role.map(|r| role_text(r).into()));
    put("version", member.version.as_deref().map(Value::from));
    put("site", member.site.as_deref().map(Value::from));
    put("proxy_url", member.proxy_url.as_deref().map(Value::from));
    put(
        "checkpoint_after_promote",
        (!member.checkpoint_after_promote).then_some(Value::Bool(false)),
    );
    let tags = tags_object(&member.tags);
    put("tags", (!tags.is_empty()).then_some(Value::Object(tags)));
    if let Some(reasons) = &member.pending_restart {
        put("pending_restart", Some(Value::Bool(true)));
        put(
            "pending_restart_reason",
            Some(Value::Object(pending_restart_object(reasons))),
        );
    }
    put("xlog_location", member.xlog_location.map(|l| l.0.into()));
    put(
        "replay_lsn",
        member.replay_lsn.and_then(Lsn::known).map(|l| l.0.into()),
    );
    put(
        "receive_lsn",
        member.receive_lsn.and_then(Lsn::known).map(|l| l.0.into()),
    );
    put(
        "replication_state",
        member
            .replication_state
            .map(|s| replication_state_text(s).into()),
    );
    put(
        "timeline",
        member.timeline.filter(|t| t.0 != 0).map(|t| t.0.into()),
    );
    put(
        "scheduled_restart",
        member.scheduled_restart.clone().map(Value::Object),
    );
    put("pause", member.pause.then_some(Value::Bool(true)));
    put(
        "cannot_serve",
        member.cannot_serve.as_deref().map(Value::from),
    );
    put(
        "last_failure",
        member.last_failure.as_ref().map(failure_value),
    );
    put(
        "data_problem",
        member.data_problem.as_deref().map(Value::from),
    );
    put("progress", member.progress.as_deref().map(Value::from));
    put(
        "resignation",
        member.resignation.as_deref().map(Value::from),
    );
    let disconnected = member.disconnected.iter().map(MemberName::as_str);
    put(
        "disconnected",
        (disconnected.len() > 0).then(|| disconnected.collect()),
    );
    put("instance", member.instance.as_deref().map(Value::from));
    put(
        "sends_api_key",
        member.sends_api_key.then_some(Value::Bool(true)),
    );
    put(
        "missorted",
        member.is_missorted.then_some(Value::Bool(true)),
    );
    put(
        "restores_blocks",
        member.restores_blocks.then_some(Value::Bool(true)),
    );
    put("cut", wal_link_value(member.wal_link));
    put("slot", member.slot.as_deref().map(Value::from));
    put(
        "unarchived",
        member.unarchived.as_ref().map(unarchived::value),
    );
    put(
        "certificate",
        member.certificate.as_deref().map(Value::from),
    );
    compact(&data)
}

/// The connection URL and the API URL in `postgres://…?application_name=<API URL>`.
fn parse_legacy_url(text: &str) -> (Option<String>, Option<String>) {
    let (conn_url, query) = text.split_once('?').unwrap_or((text, ""));
    let api_url = query
        .split('&')
        .find_map(|pair| pair.strip_prefix("application_name="))
        .map(percent::query_decoded);
    (Some(conn_url.to_owned()), api_url)
}

fn parse_pending_restart(reasons: Option<&Value>) -> BTreeMap<String, PendingChange> {
    let text = |change: &Value, key: &str| change.get(key).map(plain).unwrap_or_default();
    reasons
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(setting, change)| {
            let change = PendingChange {
                old_value: text(change, "old_value"),
                new_value: text(change, "new_value"),
            };
            (setting.clone(), change)
        })
        .collect()
}

/// `pending_restart_reason` as an object, as the member document has it.
fn pending_restart_object(reasons: &BTreeMap<String, PendingChange>) -> Map<String, Value> {
    reasons
        .iter()
        .map(|(setting, change)| {
            let change = json!({"old_value": change.old_value, "new_value": change.new_value});
            (setting.clone(), change)
        })
        .collect()
}

/// Reads the tags of a member document.
#[must_use]
pub fn parse_tags(data: &Map<String, Value>) -> Tags {
    let mut tags = Tags {
        written: data.clone(),
        ..Tags::default()
    };
    for (key, value) in data {
        match key.as_str() {
            "nofailover" => tags.nofailover = boolean(value),
            "failover_priority" => tags.failover_priority = integer(value),
            "nosync" => tags.nosync = boolean(value),
            "sync_priority" => tags.sync_priority = integer(value),
            "noloadbalance" => tags.noloadbalance = boolean(value).unwrap_or(false),
            "clonefrom" => tags.clonefrom = boolean(value).unwrap_or(false),
            "nostream" => tags.nostream = boolean(value).unwrap_or(false),
            "replicatefrom" => {
                tags.replicatefrom = MemberName::new(plain(value))
                    .ok()
                    .filter(|_| !value.is_null())
            }
            _ => {}
        }
    }
    tags
}

/// The tags that this program interprets.
const KNOWN_TAGS: [&str; 8] = [
    "clonefrom",
    "nofailover",
    "failover_priority",
    "noloadbalance",
    "nosync",
    "sync_priority",
    "nostream",
    "replicatefrom",
];

/// Returns the tags as they are published (spec/dcs.md §2.4). Most keep the form in which they were written. Flags become booleans and appear
/// only when true, except that `nofailover` and `nosync` also appear when their priority is set.
#[must_use]
pub fn tags_object(tags: &Tags) -> Map<String, Value> {
    let mut data = Map::new();
    let written = tags
        .written
        .iter()
        .map(|(key, value)| (key.as_str(), Some(value)));
    // Add the known tags, because one that was set after parsing is not in `written`.
    for (key, written) in written.chain(KNOWN_TAGS.map(|key| (key, None))) {
        if !data.contains_key(key)
            && let Some(value) = published_tag(tags, key, written)
        {
            data.insert(key.to_owned(), value);
        }
    }
    data
}

fn published_tag(tags: &Tags, key: &str, written: Option<&Value>) -> Option<Value> {
    let flag = |set: bool| set.then_some(Value::Bool(true));
    let with_priority = |flag: Option<bool>, priority: Option<i64>| {
        flag.filter(|set| *set || priority.is_some())
            .map(Value::from)
    };
    let priority = |priority: Option<i64>| {
        let as_written = written.filter(|written| integer(written) == priority);
        Some(as_written.cloned().unwrap_or(priority?.into()))
    };
    match key {
        "clonefrom" => flag(tags.clonefrom),
        "noloadbalance" => flag(tags.noloadbalance),
        "nostream" => flag(tags.nostream),
        "nofailover" => with_priority(tags.nofailover, tags.failover_priority),
        "nosync" => with_priority(tags.nosync, tags.sync_priority),
        "failover_priority" => priority(tags.failover_priority),
        "sync_priority" => priority(tags.sync_priority),
        "replicatefrom" => {
            let name = tags.replicatefrom.as_ref()?.as_str();
            let as_written = written.filter(|written| plain(written) == name);
            Some(as_written.cloned().unwrap_or(name.into()))
        }
        _ => written.cloned(),
    }
}

// --- status -----------------------------------------------------------------------------------------------------------------

/// Reads `status` or `optime/leader` (spec/dcs.md §2.5): an object, or a bare position.
#[must_use]
pub fn parse_status(text: &str) -> Status {
    let data = match serde_json::from_str(text) {
        Ok(Value::Object(data)) => data,
        Ok(other) => {
            return Status {
                optime: Lsn(number(&other).unwrap_or(0)),
                ..Status::default()
            };
        }
        Err(_) => return Status::default(),
    };
    let slots = match data.get("slots").map(unwrapped_json) {
        Some(Value::Object(slots)) => slots
            .iter()
            .map(|(name, lsn)| (name.clone(), Lsn(number(lsn).unwrap_or(0))))
            .collect(),
        _ => BTreeMap::new(),
    };
    let retain_slots = match data.get("retain_slots").map(unwrapped_json) {
        Some(Value::Array(names)) => names
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect(),
        _ => Vec::new(),
    };
    Status {
        optime: Lsn(data.get("optime").and_then(number).unwrap_or(0)),
        slots,
        retain_slots,
        waypoint: data
            .get("waypoint")
            .and_then(|it| primaries::parse_waypoint(&unwrapped_json(it))),
        unarchived: data
            .get("unarchived")
            .and_then(|it| unarchived::parse(&unwrapped_json(it))),
        current_site: site_in(&data, "current_site"),
    }
}

/// Writes `status`; empty parts are left out, `retain_slots` is sorted.
#[must_use]
pub fn status_text(status: &Status) -> String {
    let mut data = Map::new();
    if let Some(optime) = status.optime.known() {
        data.insert("optime".to_owned(), optime.0.into());
    }
    if !status.slots.is_empty() {
        let slots: Map<_, _> = status
            .slots
            .iter()
            .map(|(name, lsn)| (name.clone(), lsn.0.into()))
            .collect();
        data.insert("slots".to_owned(), slots.into());
    }
    if !status.retain_slots.is_empty() {
        let mut names = status.retain_slots.clone();
        names.sort_unstable();
        data.insert("retain_slots".to_owned(), names.into());
    }
    if let Some(waypoint) = &status.waypoint {
        data.insert("waypoint".to_owned(), primaries::waypoint_value(waypoint));
    }
    if let Some(it) = &status.unarchived {
        data.insert("unarchived".to_owned(), unarchived::value(it));
    }
    if let Some(site) = &status.current_site {
        data.insert("current_site".to_owned(), site.as_str().into());
    }
    compact(&data)
}

// --- sync -------------------------------------------------------------------------------------------------------------------

/// Reads `sync` (spec/dcs.md §2.6). If it names no leader, everything but the revision is empty.
#[must_use]
pub(crate) fn parse_sync(text: &str, revision: Option<Revision>) -> SyncState {
    let data = object(text).unwrap_or_default();
    let leader = data
        .get("leader")
        .and_then(Value::as_str)
        .and_then(|name| MemberName::new(name).ok());
    if leader.is_none() {
        return SyncState {
            revision,
            ..SyncState::default()
        };
    }
    let mut standbys: Vec<_> = data
        .get("sync_standby")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .split(',')
        .filter_map(|name| MemberName::new(name.trim()).ok())
        .collect();
    standbys.sort_unstable();
    standbys.dedup();
    SyncState {
        revision,
        leader,
        quorum: data
            .get("quorum")
            .and_then(number)
            .and_then(|n| u32::try_from(n).ok())
            .unwrap_or(0),
        standbys,
        generation: data.get("edition").and_then(number).unwrap_or(0),
    }
}

/// Writes `sync`; `{}` without a leader, which is how some stores spell "deleted".
#[must_use]
pub fn sync_text(sync: &SyncState) -> String {
    let Some(leader) = &sync.leader else {
        return "{}".to_owned();
    };
    let mut names: Vec<_> = sync.standbys.iter().map(MemberName::as_str).collect();
    names.sort_unstable();
    let standbys = if names.is_empty() {
        Value::Null
    } else {
        names.join(",").into()
    };
    let mut text =
        json!({"leader": leader.as_str(), "quorum": sync.quorum, "sync_standby": standbys});
    if sync.generation > 0 {
        text["edition"] = sync.generation.into();
    }
    text.to_string()
}

// --- failover ---------------------------------------------------------------------------------------------------------------

/// Reads `failover` (spec/dcs.md §2.7): JSON, or the old form `leader:candidate`. Returns `None` if it holds no request.
#[must_use]
pub fn parse_failover(text: &str, revision: Revision) -> Option<FailoverRequest> {
    let name = |text: Option<&str>| text.and_then(|t| MemberName::new(t.trim()).ok());
    let (leader, candidate, scheduled_at, site) = match serde_json::from_str(text) {
        Ok(Value::Object(data)) => {
            let field = |key: &str| name(data.get(key).and_then(Value::as_str));
            let scheduled_at = data
                .get("scheduled_at")
                .map(plain)
                .filter(|t| !t.is_empty())
                .map(|t| parse_schedule(&t).map_or_else(|_| Schedule::Unreadable(t), Schedule::At));
            (
                field("leader"),
                field("member"),
                scheduled_at,
                site_in(&data, "site"),
            )
        }
        // No program writes a bare JSON value. A plain name is not valid JSON, and is handled below.
        Ok(_) => return None,
        Err(_) if text.starts_with(['{', '[', '"']) => return None,
        Err(_) => {
            let mut parts = text.split(':');
            (name(parts.next()), name(parts.next()), None, None)
        }
    };
    (leader.is_some() || candidate.is_some()).then_some(FailoverRequest {
        revision,
        leader,
        site: site.filter(|_| candidate.is_none()),
        candidate,
        scheduled_at,
    })
}

/// Writes `failover`; `{}` clears it.
#[must_use]
pub fn failover_text(request: Option<&FailoverRequest>) -> String {
    let mut data = Map::new();
    if let Some(request) = request {
        if let Some(leader) = &request.leader {
            data.insert("leader".to_owned(), leader.as_str().into());
        }
        if let Some(candidate) = &request.candidate {
            data.insert("member".to_owned(), candidate.as_str().into());
        }
        match &request.scheduled_at {
            Some(Schedule::At(time)) => {
                data.insert("scheduled_at".to_owned(), schedule_text(*time).into());
            }
            Some(Schedule::Unreadable(text)) => {
                data.insert("scheduled_at".to_owned(), text.as_str().into());
            }
            None => {}
        }
        if let Some(site) = &request.site {
            data.insert("site".to_owned(), site.as_str().into());
        }
    }
    compact(&data)
}

// --- history, failsafe ------------------------------------------------------------------------------------------------------

/// Reads `history` (spec/dcs.md §2.8). One unreadable entry makes the whole document unreadable, because the timeline is derived from it.
#[must_use]
pub fn parse_history(text: &str) -> Option<History> {
    let Ok(Value::Array(lines)) = serde_json::from_str(text) else {
        return None;
    };
    let entries = lines
        .iter()
        .map(parse_history_entry)
        .collect::<Option<_>>()?;
    Some(History { entries })
}

fn parse_history_entry(line: &Value) -> Option<HistoryEntry> {
    let line = line.as_array()?;
    Some(HistoryEntry {
        timeline: Timeline(u32::try_from(number(line.first()?)?).ok()?),
        lsn: Lsn(number(line.get(1)?)?),
        reason: line.get(2).map(plain).unwrap_or_default(),
        timestamp: line.get(3).and_then(Value::as_str).map(str::to_owned),
        new_leader: line
            .get(4)
            .and_then(Value::as_str)
            .and_then(|name| MemberName::new(name).ok()),
    })
}

/// Writes `history`: entries of 3, 4 or 5 elements. A new leader without a time cannot be expressed and is left out.
#[must_use]
pub fn history_text(history: &History) -> String {
    let lines = history.entries.iter().map(|entry| {
        let mut line = vec![
            Value::from(entry.timeline.0),
            Value::from(entry.lsn.0),
            Value::from(entry.reason.as_str()),
        ];
        if let Some(timestamp) = &entry.timestamp {
            line.push(timestamp.as_str().into());
            line.extend(entry.new_leader.as_ref().map(|name| name.as_str().into()));
        }
        Value::Array(line)
    });
    Value::Array(lines.collect()).to_string()
}

/// Reads `failsafe` (spec/dcs.md §2.9).
#[must_use]
pub(crate) fn parse_failsafe(text: &str) -> Option<BTreeMap<MemberName, String>> {
    let data = object(text)?;
    Some(
        data.iter()
            .filter_map(|(name, url)| {
                Some((
                    MemberName::new(name.as_str()).ok()?,
                    url.as_str()?.to_owned(),
                ))
            })
            .collect(),
    )
}

/// Writes `failsafe`.
#[must_use]
pub fn failsafe_text(members: &BTreeMap<MemberName, String>) -> String {
    let data: Map<_, _> = members
        .iter()
        .map(|(name, url)| (name.to_string(), url.as_str().into()))
        .collect();
    compact(&data)
}

// --- "changed?" -------------------------------------------------------------------------------------------------------------

/// Whether two texts of one document mean the same (spec/dcs.md §1.3), so that a rewrite would only be noise.
///
/// JSON objects and arrays are compared with [`same_value`], and anything else byte for byte.
#[must_use]
pub fn same_text(left: &str, right: &str) -> bool {
    if left == right {
        return true;
    }
    match (serde_json::from_str(left), serde_json::from_str(right)) {
        (Ok(left @ (Value::Object(_) | Value::Array(_))), Ok(right)) => same_value(&left, &right),
        _ => false,
    }
}

/// Compares two values. Objects are compared recursively by key, and scalars and arrays by their text (`2` equals `"2"`).
#[must_use]
pub fn same_value(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Object(left), Value::Object(right)) => {
            left.len() == right.len()
                && left.iter().all(|(key, value)| {
                    right.get(key).is_some_and(|other| same_value(value, other))
                })
        }
        _ => left.is_null() == right.is_null() && plain(left) == plain(right),
    }
}

fn compact(data: &Map<String, Value>) -> String {
    // Unlike serialising a map, `Display` of a `Value` cannot fail, and it is compact. Writing entry by entry avoids cloning the map.
    let mut text = String::from("{");
    for (index, (key, value)) in data.iter().enumerate() {
        let comma = if index == 0 { "" } else { "," };
        let _ = write!(text, "{comma}{}:{value}", Value::from(key.as_str()));
    }
    text.push('}');
    text
}

#[cfg(test)]
mod tests;
