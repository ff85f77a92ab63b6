//! The node status JSON of spec/rest-api.md §7: the body of `GET /patroni` and of every health check.

use std::collections::BTreeMap;

use howdah_core::cluster::{CONTRACT_VERSION, Cluster, PendingChange, wire};
use howdah_core::member_state::MemberState;
use howdah_core::timestamps::of_postgres;
use howdah_core::types::Moment;
use howdah_stores::Store;
use howdah_view::documents::{self, PendingValue, Software, Status};
use howdah_view::node::{NodeView, PostgresStatus, Walsender, Xlog};
use serde_json::{Map, Value, json};

use super::health::{self, SyncRole};

/// Builds the status object, with its keys in Patroni's order.
#[must_use]
pub fn document(view: &NodeView, now: Moment) -> Map<String, Value> {
    let cluster: Option<&Cluster> = view.current_cluster(now).map(AsRef::as_ref);
    let postgres = view.postgres.as_ref();
    let sync_role = health::sync_role(view, cluster);
    let tenure = cluster.and_then(|it| it.tenure.as_ref());
    let is_heard = tenure.is_some_and(|tenure| tenure.heard_by.contains(&view.name));
    let grant = is_heard
        .then(|| view.ledger.grantor().report(now))
        .flatten();
    let log = Some(&view.log).filter(|it| it.queued > 2);
    let state = health::json_state(view).map_or("unknown", wire::state_text);
    let status = Status {
        state: Some(state.to_owned()),
        postmaster_start_time: postgres.map(|it| of_postgres(it.postmaster_start_time)),
        role: wire::role_text(health::json_role(view)).into(),
        server_version: postgres.map(|it| it.server_version.0),
        xlog: postgres.map(xlog),
        sync_standby: matches!(sync_role, SyncRole::Sync),
        quorum_standby: matches!(sync_role, SyncRole::Quorum),
        timeline: postgres.map(|it| it.timeline.map(|timeline| timeline.0).into()),
        replication_state: postgres
            .and_then(|it| it.replication_state)
            .map(|it| wire::replication_state_text(it).into()),
        replication: postgres
            .filter(|it| !it.replication.is_empty())
            .map(walsenders),
        pause: view.settings.pause,
        cluster_unlocked: cluster.is_none_or(Cluster::is_unlocked),
        failsafe_mode_is_active: view.failsafe_active(now),
        dcs_last_seen: (view.dcs_last_seen.0 / 1000).into(),
        tags: (!view.effective_tags.is_empty()).then(|| view.effective_tags.clone().into()),
        database_system_identifier: view.system_id.as_ref().map(|it| it.as_str().to_owned()),
        pending_restart: view.pending_restart.is_some(),
        pending_restart_reason: view.pending_restart.as_ref().map(pending_reasons),
        patroni: Software {
            version: Some(CONTRACT_VERSION.to_owned()),
            scope: view.scope.as_str().into(),
            name: view.name.as_str().into(),
        },
        site: view.site.as_deref().map(Value::from),
        scheduled_restart: view
            .scheduled_restart
            .as_ref()
            .map(|it| it.document.clone().into()),
        watchdog_failed: view.watchdog_failed,
        cannot_serve: view.cannot_serve.as_deref().map(Value::from),
        lacking_slots: view.lacking_slots.map(Value::from),
        logical_slots: (view.lacking_slots.is_some() || !view.logical_slots.is_empty())
            .then(|| view.logical_slots.clone().into()),
        lacks_locale: view.locales().map(|it| it.is_err().into()),
        missorted: view.is_missorted().map(Value::from),
        last_failure: view.last_failure.as_ref().map(wire::failure_value),
        cut: wire::wal_link_value(view.wal_link),
        leader_watched: view.leader_watched,
        members_lease: grant.map(wire::grant_value),
        suspects: view.suspects.as_ref().map(|it| it.as_str().into()),
        received_from: view
            .received
            .as_ref()
            .map(|it| json!({"leader": it.from.as_str(), "timeline": it.timeline.0})),
        replaying: postgres.is_some_and(|it| it.replaying),
        logger_queue_size: log.map(|it| it.queued.into()),
        logger_records_lost: log.filter(|it| it.lost > 0).map(|it| it.lost.into()),
    };
    match json!(status) {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

fn xlog(postgres: &PostgresStatus) -> documents::Xlog {
    match postgres.xlog {
        Xlog::Primary { location } => documents::Xlog {
            location: Some(location.0),
            ..documents::Xlog::default()
        },
        Xlog::Standby {
            received,
            replayed,
            replayed_timestamp,
            paused,
            ..
        } => documents::Xlog {
            location: None,
            received_location: Some(received.0),
            replayed_location: Some(replayed.0),
            replayed_timestamp: Some(replayed_timestamp.map(of_postgres).into()),
            paused: Some(paused.into()),
        },
    }
}

fn walsenders(postgres: &PostgresStatus) -> Value {
    let row = |sender: &Walsender| {
        json!({
            "usename": sender.usename,
            "application_name": sender.application_name,
            "client_addr": sender.client_addr,
            "state": sender.state,
            "sync_state": sender.sync_state,
            "sync_priority": sender.sync_priority,
        })
    };
    postgres.replication.iter().map(row).collect()
}

/// `{param: {"old_value": …, "new_value": …}}`, `?` for an unknown value (spec §7; the store keeps it empty).
fn pending_reasons(reasons: &BTreeMap<String, PendingChange>) -> BTreeMap<String, PendingValue> {
    let known = |name: &str, value: &str| match value {
        "" => "?".into(),
        _ => howdah_config::masking::of_pending(name, value),
    };
    let shown = reasons.iter().map(|(name, change)| {
        let change = PendingValue {
            old_value: known(name, &change.old_value),
            new_value: known(name, &change.new_value),
        };
        (name.clone(), change)
    });
    shown.collect()
}

/// What this member holds, by its view and its store.
#[must_use]
pub fn member_state(view: &NodeView, store: Option<&Store>) -> MemberState {
    let mut member_state = view.member_state.clone();
    member_state.store = store.and_then(|it| it.copy()).or(member_state.store);
    if let Some(status) = &view.postgres
        && let Some(timeline) = status.timeline
    {
        let lsn = match status.xlog {
            Xlog::Primary { location } => location,
            Xlog::Standby { replayed, .. } => replayed,
        };
        member_state.note_running(timeline, lsn, status.replaying);
    }
    member_state
}
