//! The status decisions of the health checks, liveness and readiness (spec/rest-api.md §4–§6): pure functions of the
//! published view, the time and the query. No lock, no store, no PostgreSQL.

use std::sync::atomic::{AtomicBool, Ordering};

use howdah_core::cluster::{Cluster, lag, wire};
use howdah_core::types::{Lsn, MemberName, Moment, PgState, Role};
use howdah_view::node::{NodeView, SynchronousMode, Xlog};
use howdah_view::routers::counters::RouterCounters;

use super::values;

/// The decoded query of a request; the first value of a name counts, empty values are absent.
#[derive(Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    /// Decodes `a=1&b=2`, with `+` and `%xx`.
    #[must_use]
    pub(crate) fn parse(text: Option<&str>) -> Query {
        let pairs = form_urlencoded::parse(text.unwrap_or_default().as_bytes()).into_owned();
        Query(
            pairs
                .filter(|(name, value)| !name.is_empty() && !value.is_empty())
                .collect(),
        )
    }

    /// The first value.
    #[must_use]
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    fn tag_filters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix("tag_")?, value.as_str())))
            // Only the first value of a repeated filter counts.
            .filter(|(tag, value)| self.get(&format!("tag_{tag}")) == Some(*value))
    }
}

/// Returns `state` of the status JSON. `None` is shown as `unknown`, and means that the status query failed although PostgreSQL should be running.
#[must_use]
pub(crate) fn json_state(view: &NodeView) -> Option<PgState> {
    (view.state != PgState::Running || view.postgres.is_some()).then_some(view.state)
}

/// Returns `role` of the status JSON, as PostgreSQL reports it. The agent's remembered role is used if PostgreSQL does not answer, or is in
/// recovery in a standby cluster.
#[must_use]
pub(crate) fn json_role(view: &NodeView) -> Role {
    match &view.postgres {
        Some(postgres) if postgres.is_writable() => Role::Primary,
        Some(_) if view.settings.standby_cluster => view.role,
        Some(_) => Role::Replica,
        None => view.role,
    }
}

/// Which of `sync_standby` and `quorum_standby` holds for this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncRole {
    /// The node is neither a synchronous nor a quorum standby.
    None,
    /// `sync_standby`.
    Sync,
    /// `quorum_standby`.
    Quorum,
}

/// Returns whether a replica is a synchronous or quorum standby, according to the `/sync` document (spec §7).
#[must_use]
pub(crate) fn sync_role(view: &NodeView, cluster: Option<&Cluster>) -> SyncRole {
    let listed = |cluster: &Cluster| {
        cluster.sync.leader.is_some() && is_listed(&cluster.sync.standbys, &view.name)
    };
    if json_role(view) != Role::Replica || !cluster.is_some_and(listed) {
        return SyncRole::None;
    }
    match view.settings.synchronous_mode {
        SynchronousMode::Off => SyncRole::None,
        SynchronousMode::On => SyncRole::Sync,
        SynchronousMode::Quorum => SyncRole::Quorum,
    }
}

fn is_listed(names: &[MemberName], name: &MemberName) -> bool {
    names.iter().any(|listed| listed.matches(name))
}

/// Returns the best known position of the leader: the one it last published, or the one our WAL receiver last saw.
fn best_leader_position(view: &NodeView, cluster: Option<&Cluster>) -> Lsn {
    lag::leader_position(cluster, latest_end(view))
}

fn latest_end(view: &NodeView) -> Option<Lsn> {
    match view.postgres.as_ref()?.xlog {
        Xlog::Standby { latest_end, .. } => latest_end,
        Xlog::Primary { .. } => None,
    }
}

/// `(received, replayed)`, zero if unknown.
fn standby_positions(view: &NodeView) -> (Lsn, Lsn) {
    match view.postgres.as_ref().map(|postgres| postgres.xlog) {
        Some(Xlog::Standby {
            received, replayed, ..
        }) => (received, replayed),
        _ => (Lsn::ZERO, Lsn::ZERO),
    }
}

fn replication_state_text(view: &NodeView) -> Option<&'static str> {
    view.postgres
        .as_ref()?
        .replication_state
        .map(wire::replication_state_text)
}

/// Whether a health check of this path answers 200 (else 503). Paths are matched by substring on purpose (spec §5.2).
#[must_use]
pub(crate) fn is_healthy(view: &NodeView, now: Moment, path: &str, query: &Query) -> bool {
    let cluster = view.current_cluster(now).map(AsRef::as_ref);
    let role = json_role(view);
    let state = json_state(view);
    let leads = view.is_leader(now);
    let (leader, primary, standby_leader) = if cluster.is_none() && view.settings.pause {
        (
            matches!(role, Role::Primary | Role::StandbyLeader),
            role == Role::Primary,
            role == Role::StandbyLeader,
        )
    } else if leads && view.settings.standby_cluster {
        (
            true,
            false,
            matches!(role, Role::Replica | Role::StandbyLeader),
        )
    } else {
        (leads, leads, false)
    };
    let primary = primary
        && !view.fails_clients
        && !view.waits_for_standbys
        && !view.withholds_clients()
        && (!view.settings.primary_when_writable || is_writable(view));
    // A member that holds the lease of a standby cluster never counts as a replica, whatever its current role.
    let never_replica =
        leads && view.settings.standby_cluster && !(cluster.is_none() && view.settings.pause);
    let replica = || {
        !never_replica
            && !view.fails_clients
            && !view.withholds_clients()
            && !view.tags.noloadbalance
            && role == Role::Replica
            && state == Some(PgState::Running)
            && query
                .get("replication_state")
                .is_none_or(|wanted| replication_state_text(view) == Some(wanted))
            && !is_lagging(view, cluster, query)
    };

    let has = |part: &str| path.contains(part);
    if has("standby_leader") || has("standby-leader") {
        return standby_leader;
    }
    if has("leader") {
        return leader;
    }
    if path == "/" || has("master") || has("primary") || has("read-write") {
        return primary;
    }
    let answer = if has("replica") {
        replica()
    } else if has("read-only") && !has("sync") && !has("quorum") {
        primary || standby_leader || replica()
    } else if has("health") {
        state == Some(PgState::Running) && view.outdated.is_none() && !view.fails_clients
    } else if cluster.is_some() {
        let duty = || sync_role(view, cluster);
        match path {
            "/sync" | "/synchronous" => duty() == SyncRole::Sync && replica(),
            "/quorum" => duty() == SyncRole::Quorum && replica(),
            "/async" | "/asynchronous" => duty() == SyncRole::None && replica(),
            "/read-only-sync" | "/read-only-synchronous" => {
                primary || standby_leader || (duty() == SyncRole::Sync && replica())
            }
            "/read-only-quorum" => {
                primary || standby_leader || (duty() == SyncRole::Quorum && replica())
            }
            _ => false,
        }
    } else {
        false
    };
    answer
        && query
            .tag_filters()
            .all(|(tag, wanted)| has_tag(view, tag, wanted))
}

/// Whether PostgreSQL was writable at the last status query. The query is repeated as soon as it stops or ends its recovery.
fn is_writable(view: &NodeView) -> bool {
    view.postgres
        .as_ref()
        .is_some_and(|postgres| postgres.is_writable())
}

/// Bytes that the leader has and this node has not replayed; 0 on the leader, and where either is unknown.
pub(super) fn lag(view: &NodeView, cluster: Option<&Cluster>) -> u64 {
    view.replay_lag(cluster).unwrap_or(0)
}

fn is_lagging(view: &NodeView, cluster: Option<&Cluster>, query: &Query) -> bool {
    let Some(limit) = query.get("lag").and_then(values::parse_bytes) else {
        return false;
    };
    let (_, replayed) = standby_positions(view);
    i128::from(best_leader_position(view, cluster).0) > i128::from(replayed.0) + i128::from(limit)
        && best_leader_position(view, cluster) > Lsn::ZERO
}

fn has_tag(view: &NodeView, tag: &str, wanted: &str) -> bool {
    match view.configured_tags.get(tag) {
        None => false,
        Some(serde_json::Value::String(text)) => text == wanted,
        Some(other) => other.to_string().to_lowercase() == wanted,
    }
}

/// `/liveness`: passes if the cluster is paused, or if the loop is overdue by at most `ttl` on a running primary and twice that elsewhere. It
/// also passes before the first turn, while this node waits for the store or its volume, because a restart would not help with those.
#[must_use]
pub(crate) fn is_live(view: &NodeView, now: Moment) -> bool {
    let ttl = view.settings.ttl;
    let time_limit = if view.role == Role::Primary && view.postmaster_alive {
        ttl
    } else {
        ttl * 2
    };
    view.settings.pause || view.counters.turns == 0 || view.next_turn + time_limit > now
}

/// `/readiness`: passes for the leader, for a standby that streams with little enough lag, and for a former leader that serves reads without the
/// store.
///
/// # Errors
/// Returns the first unmet condition of spec §6, as text for the log.
pub(crate) fn readiness(view: &NodeView, now: Moment, query: &Query) -> Result<(), String> {
    let cluster = view.current_cluster(now).map(AsRef::as_ref);
    if let Some(reason) = &view.outdated {
        return Err(reason.clone());
    }
    if view.is_leader(now) && !view.is_private {
        return Ok(());
    }
    if view.state != PgState::Running {
        return Err("PostgreSQL is not running".to_owned());
    }
    if view.fails_clients {
        return Err("PostgreSQL does not serve its clients".to_owned());
    }
    // As for `/replica`: this server has no upstream to catch up with until the store answers.
    if cluster.is_none() && view.follows_nobody && json_role(view) == Role::Replica {
        return Ok(());
    }
    if replication_state_text(view) != Some("streaming") {
        return Err("PostgreSQL replication state is not streaming".to_owned());
    }
    if cluster.is_none() && latest_end(view).is_none() {
        return if view.failsafe_active(now) {
            Ok(())
        } else {
            Err("the store is not accessible and the leader's position is unknown".to_owned())
        };
    }
    let (received, replayed) = standby_positions(view);
    let (position, what) = match query.get("mode") {
        Some("write") => (received, "received"),
        _ => (replayed, "replayed"),
    };
    let limit = query
        .get("lag")
        .and_then(values::parse_bytes)
        .unwrap_or_else(|| {
            i64::try_from(view.settings.maximum_lag_on_failover).unwrap_or(i64::MAX)
        });
    let lag = best_leader_position(view, cluster).ahead_of(position);
    if i128::from(lag) > i128::from(limit) {
        return Err(format!(
            "{what} position is {lag} bytes behind the leader, more than {limit}"
        ));
    }
    Ok(())
}

/// `/readiness?for=routing` (not in Patroni): whether this member's router leads to the primary, and the cluster can count on the member.
///
/// The routers decide which standby serves reads. So lag counts only until the member `has_joined`, which is what a rolling update waits for.
pub(super) fn routing_readiness(
    view: &NodeView,
    router: &RouterCounters,
    now: Moment,
    query: &Query,
    has_joined: &AtomicBool,
) -> Result<(), String> {
    // A standby that is cut off still counts as streaming until wal_receiver_timeout.
    if router.is_partitioned {
        return Err("this member's router has closed its port for the primary".to_owned());
    }
    let streams =
        view.state == PgState::Running && replication_state_text(view) == Some("streaming");
    if !view.is_leader(now) && (!streams || view.fails_clients) {
        return Err("this member neither leads nor streams".to_owned());
    }
    if !has_joined.load(Ordering::Relaxed) || view.outdated.is_some() {
        view.current_cluster(now)
            .ok_or("the store is not accessible")?;
        readiness(view, now, query)?;
        has_joined.store(true, Ordering::Relaxed);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
