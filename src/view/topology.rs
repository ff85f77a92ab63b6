//! The cluster as users see it in `GET /cluster` and `patronictl list` (spec/rest-api.md §8, spec/ctl.md §5). These are pure functions of one
//! snapshot.

use std::collections::BTreeMap;

use howdah_config::{masking, value};
use howdah_core::cluster::{Cluster, Member, PendingChange, Schedule, lag, wire};
use howdah_core::ha::explain::{Explanation, of_other};
use howdah_core::ha::observation::Peer;
use howdah_core::timestamps;
use howdah_core::types::{Lsn, MemberName, Role, Timeline};
use howdah_support::url;
use serde_json::{Map, Value, json};

use crate::documents::MemberExplanation;
use crate::node::SynchronousMode;

/// A member's role in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterRole {
    /// Holds the leader key.
    Leader,
    /// Holds the leader key of a standby cluster.
    StandbyLeader,
    /// Listed as synchronous.
    SyncStandby,
    /// Listed as voter.
    QuorumStandby,
    /// Any other member.
    Replica,
}

impl ClusterRole {
    /// `leader`, `sync_standby`, …
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            ClusterRole::Leader => "leader",
            ClusterRole::StandbyLeader => "standby_leader",
            ClusterRole::SyncStandby => "sync_standby",
            ClusterRole::QuorumStandby => "quorum_standby",
            ClusterRole::Replica => "replica",
        }
    }

    /// `Leader`, `Sync Standby`, …
    #[must_use]
    pub fn title(self) -> &'static str {
        match self {
            ClusterRole::Leader => "Leader",
            ClusterRole::StandbyLeader => "Standby Leader",
            ClusterRole::SyncStandby => "Sync Standby",
            ClusterRole::QuorumStandby => "Quorum Standby",
            ClusterRole::Replica => "Replica",
        }
    }
}

/// A WAL position and its lag behind the leader in bytes, or `None` if it is unknown.
pub type PositionAndLag = Option<(Lsn, u64)>;

/// The lag of a member that is not the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lag {
    /// The received position and its lag.
    pub receive: PositionAndLag,
    /// The replayed position and its lag.
    pub replay: PositionAndLag,
    /// The greater of the received and replayed positions, as the member publishes it, and its lag.
    pub any: PositionAndLag,
}

/// One member.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    pub name: MemberName,
    pub place: ClusterRole,
    /// Replication state or PostgreSQL's state; may be empty.
    pub state: String,
    pub api_url: Option<String>,
    /// PostgreSQL's address.
    pub address: Option<(String, u16)>,
    pub timeline: Option<Timeline>,
    /// Settings that wait for a restart.
    pub pending_restart: Option<BTreeMap<String, PendingChange>>,
    /// A restart scheduled for later, as in the member document.
    pub scheduled_restart: Option<Map<String, Value>>,
    pub tags: Map<String, Value>,
    /// The member to stream from.
    pub replicatefrom: Option<MemberName>,
    /// The member's lag, or `None` for the leader.
    pub lag: Option<Lag>,
    /// Why the member does not serve or could not lead, if that is known.
    pub problem: Option<String>,
    /// How far its clone, rewind or recovery has come.
    pub progress: Option<String>,
    /// Where the member runs.
    pub site: Option<String>,
}

/// One explanation as `GET /explain` and `patronictl explain` show it.
#[must_use]
pub fn explanation(
    explanation: &Explanation,
    role: Option<Role>,
    told_by: &MemberName,
) -> MemberExplanation {
    MemberExplanation {
        member: explanation.member.to_string(),
        role: role.map(|it| wire::role_text(it).to_owned()),
        leader: explanation.leads,
        sentence: explanation.sentence.clone(),
        waits_for: explanation.waits_for.clone(),
        told_by: told_by.to_string(),
    }
}

/// Explains the members other than `me`, from the snapshot and from their answers.
#[must_use]
pub fn explanations(
    cluster: &Cluster,
    me: &MemberName,
    answers: &[Peer],
) -> Vec<MemberExplanation> {
    let others = cluster.members.values().filter(|member| member.name != *me);
    others
        .map(|member| {
            let asked = answers.iter().find(|peer| peer.name == member.name);
            let mut seen = of_other(cluster, member, asked.map(|peer| peer.answer.as_ref()));
            if let Some(error) = asked.and_then(|peer| peer.error.as_ref()) {
                seen.add(error);
            }
            explanation(&seen, member.role, me)
        })
        .collect()
}

/// Whether the dynamic configuration makes this a standby cluster (spec/rest-api.md §4, SC).
#[must_use]
pub fn is_standby_cluster(cluster: &Cluster) -> bool {
    let section = setting(cluster, "standby_cluster").and_then(Value::as_object);
    section.is_some_and(|section| {
        ["host", "port", "restore_command"]
            .iter()
            .any(|key| section.get(*key).is_some_and(value::is_truthy))
    })
}

/// The store's document that asks for a switchover or a failover.
#[must_use]
pub fn failover_text(
    leader: Option<&MemberName>,
    candidate: Option<&MemberName>,
    scheduled_at: Option<&str>,
    site: Option<&str>,
) -> String {
    let fields = [
        ("leader", leader.map(MemberName::as_str)),
        ("member", candidate.map(MemberName::as_str)),
        ("scheduled_at", scheduled_at),
        ("site", site),
    ];
    let given = |(key, text): (&str, Option<&str>)| Some((key.to_owned(), text?.into()));
    wire::config_text(&fields.into_iter().filter_map(given).collect())
}

/// Whether the dynamic configuration pauses the cluster.
#[must_use]
pub fn is_paused(cluster: &Cluster) -> bool {
    setting(cluster, "pause")
        .and_then(value::parse_bool)
        .unwrap_or(false)
}

/// The synchronous mode of the dynamic configuration; off in a standby cluster.
#[must_use]
pub fn synchronous_mode(cluster: &Cluster) -> SynchronousMode {
    if is_standby_cluster(cluster) {
        return SynchronousMode::Off;
    }
    match setting(cluster, "synchronous_mode") {
        Some(Value::String(text)) if text.eq_ignore_ascii_case("quorum") => SynchronousMode::Quorum,
        Some(value) if value::parse_bool(value) == Some(true) => SynchronousMode::On,
        _ => SynchronousMode::Off,
    }
}

fn setting<'a>(cluster: &'a Cluster, key: &str) -> Option<&'a Value> {
    cluster.config.as_ref()?.data.get(key)
}

/// Whether the `/sync` document lists `name` as standby or voter.
#[must_use]
pub fn is_synchronous(cluster: &Cluster, name: &MemberName) -> bool {
    cluster.sync.leader.is_some()
        && cluster
            .sync
            .standbys
            .iter()
            .any(|listed| listed.matches(name))
}

/// All members, sorted by name.
#[must_use]
pub fn rows(cluster: &Cluster) -> Vec<Row> {
    let standby_cluster = is_standby_cluster(cluster);
    let mode = synchronous_mode(cluster);
    cluster
        .members
        .values()
        .map(|member| row(cluster, member, standby_cluster, mode))
        .collect()
}

fn row(cluster: &Cluster, member: &Member, standby_cluster: bool, mode: SynchronousMode) -> Row {
    let leads = cluster.is_led_by(&member.name);
    let place = match (leads, mode) {
        (true, _) if standby_cluster => ClusterRole::StandbyLeader,
        (true, _) => ClusterRole::Leader,
        (false, SynchronousMode::On) if is_synchronous(cluster, &member.name) => {
            ClusterRole::SyncStandby
        }
        (false, SynchronousMode::Quorum) if is_synchronous(cluster, &member.name) => {
            ClusterRole::QuorumStandby
        }
        _ => ClusterRole::Replica,
    };
    let state = member
        .replication_state
        .filter(|_| place != ClusterRole::Leader)
        .map(wire::replication_state_text)
        .or_else(|| member.state.map(wire::state_text))
        .unwrap_or_default();
    let missed_by = cluster.missed_by(member);
    let state = if missed_by.is_some() {
        "unknown"
    } else {
        state
    };
    let problem = (missed_by
        .map(|upstream| format!("{upstream} has no replication connection from it")))
    .or_else(|| member.last_failure.as_ref().map(ToString::to_string))
    .or_else(|| member.cannot_serve.clone())
    .or_else(|| member.data_problem.clone());
    let distance = |position: Option<Lsn>| {
        let position = position?.known()?;
        Some((position, lag::behind_optime(cluster, position)))
    };
    Row {
        name: member.name.clone(),
        place,
        state: state.to_owned(),
        api_url: member.api_url.clone(),
        address: member.conn_url.as_deref().and_then(postgres_address),
        timeline: member.timeline,
        pending_restart: member.pending_restart.clone(),
        scheduled_restart: member.scheduled_restart.clone(),
        tags: wire::tags_object(&member.tags),
        replicatefrom: cluster.named_upstream(&member.name, &member.tags).cloned(),
        problem,
        progress: member.progress.clone(),
        site: member.site.clone(),
        lag: (!leads).then(|| Lag {
            receive: distance(member.receive_lsn),
            replay: distance(member.replay_lsn),
            any: distance(member.xlog_location),
        }),
    }
}

/// Host and port of a `conn_url`; port 5432 unless given.
#[must_use]
pub fn postgres_address(conn_url: &str) -> Option<(String, u16)> {
    let (host, port) = url::address_of(conn_url)?;
    (!host.is_empty()).then_some((host, port.unwrap_or(5432)))
}

/// The body of `GET /cluster`.
#[must_use]
pub fn document(cluster: &Cluster, scope: &str) -> Map<String, Value> {
    let mut out = Map::new();
    out.insert(
        "members".to_owned(),
        rows(cluster).iter().map(member_document).collect(),
    );
    if is_paused(cluster) {
        out.insert("pause".to_owned(), true.into());
    }
    if let Some((at, from, to)) = scheduled_switchover(cluster) {
        let mut switchover = Map::new();
        switchover.insert("at".to_owned(), at.into());
        for (key, name) in [("from", from), ("to", to)] {
            if let Some(name) = name {
                switchover.insert(key.to_owned(), name.as_str().into());
            }
        }
        out.insert("scheduled_switchover".to_owned(), switchover.into());
    }
    out.insert("scope".to_owned(), scope.into());
    out
}

/// Returns the time (ISO 8601), the leader and the candidate of a scheduled switchover.
#[must_use]
pub fn scheduled_switchover(
    cluster: &Cluster,
) -> Option<(String, Option<&MemberName>, Option<&MemberName>)> {
    let request = cluster.failover.as_ref()?;
    let at = match request.scheduled_at.as_ref()? {
        Schedule::At(at) => timestamps::iso_utc(*at),
        Schedule::Unreadable(text) => text.clone(),
    };
    Some((at, request.leader.as_ref(), request.candidate.as_ref()))
}

fn member_document(row: &Row) -> Value {
    let mut out = Map::new();
    let mut put = |key: &str, value: Value| {
        out.insert(key.to_owned(), value);
    };
    put("name", row.name.as_str().into());
    put("role", row.place.text().into());
    put("state", row.state.as_str().into());
    put("api_url", row.api_url.as_deref().into());
    if let Some((host, port)) = &row.address {
        put("host", host.as_str().into());
        put("port", (*port).into());
    }
    if let Some(timeline) = row.timeline {
        put("timeline", timeline.0.into());
    }
    if let Some(reasons) = &row.pending_restart {
        put("pending_restart", true.into());
        if !reasons.is_empty() {
            let shown = reasons.iter().map(|(name, it)| {
                let [old, new] =
                    [&it.old_value, &it.new_value].map(|it| masking::of_pending(name, it));
                (name.clone(), json!({"old_value": old, "new_value": new}))
            });
            put("pending_restart_reason", shown.collect());
        }
    }
    if let Some(restart) = &row.scheduled_restart {
        put("scheduled_restart", restart.clone().into());
    }
    if !row.tags.is_empty() {
        put("tags", row.tags.clone().into());
    }
    if let Some(site) = &row.site {
        put("site", site.as_str().into());
    }
    if let Some(progress) = &row.progress {
        put("progress", progress.as_str().into());
    }
    if let Some(problem) = &row.problem {
        put("problem", problem.as_str().into());
    }
    if let Some(lag) = &row.lag {
        for (prefix, distance) in [
            ("receive_", lag.receive),
            ("replay_", lag.replay),
            ("", lag.any),
        ] {
            let (lag, lsn) = (format!("{prefix}lag"), format!("{prefix}lsn"));
            match distance {
                Some((position, bytes)) => {
                    put(&lag, json!(bytes));
                    put(&lsn, json!(position.to_string()));
                }
                // Patroni has the keys in the opposite order when the position is unknown.
                None => {
                    put(&lsn, json!("unknown"));
                    put(&lag, json!("unknown"));
                }
            }
        }
    }
    out.into()
}

/// The body of `GET /history`: arrays of three to five elements, as written.
#[must_use]
pub fn history_rows(cluster: &Cluster) -> Vec<Vec<Value>> {
    let entries = cluster
        .history
        .as_ref()
        .map(|history| history.entries.as_slice())
        .unwrap_or_default();
    entries
        .iter()
        .map(|entry| {
            let mut row = vec![
                entry.timeline.0.into(),
                entry.lsn.0.into(),
                entry.reason.as_str().into(),
            ];
            if let Some(timestamp) = &entry.timestamp {
                row.push(timestamp.as_str().into());
                if let Some(leader) = &entry.new_leader {
                    row.push(leader.as_str().into());
                }
            }
            row
        })
        .collect()
}

/// Why the leader changed, for each of [`history_rows`]. The rows themselves keep the form that Patroni's tools read.
#[must_use]
pub fn history_causes(cluster: &Cluster) -> Vec<Option<&str>> {
    let entries = cluster.history.iter().flat_map(|history| &history.entries);
    entries
        .map(|entry| cluster.primaries.cause_of(entry))
        .collect()
}
