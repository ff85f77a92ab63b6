//! The field `holdings` of a member's status document. Patroni does not have it.

use serde_json::{Value, json};

use super::{Data, Database, LogHistory, MemberState, Notes, StoreCopy, WalEnd};
use crate::types::{Lsn, SystemId, Timeline, WallTime};

#[must_use]
pub fn render(member_state: &MemberState) -> Value {
    let data = match &member_state.data {
        Data::Unread => json!("unread"),
        Data::Empty => json!("empty"),
        Data::Present(it) => json!({
            "system_id": it.system_id.as_ref().map(SystemId::as_str),
            "succeeds": it.succeeds.as_ref().map(SystemId::as_str),
            "end": match it.end {
                WalEnd::Pending => json!("pending"),
                WalEnd::Unknown => json!("unknown"),
                WalEnd::At(timeline, lsn) => json!([timeline.0, lsn.0]),
            },
            "restarted_at": it.restarted_at.map(|at| at.0),
            "running": it.is_running,
            "may_lead": it.may_lead,
        }),
    };
    let store = member_state.store.as_ref().map(|it| {
        json!({
            "identity": it.identity,
            "claims": it.replaces,
            "copied_from": it.copied_from,
            "voters": it.voters,
            "last": it.last,
            "applied": it.history.applied,
            "marks": it.history.marks,
            "open": it.is_open,
            "current": it.is_current,
        })
    });
    json!({
        "data": data,
        "store": store,
        "has_served": member_state.has_served,
        "has_key": member_state.has_key,
        "served_at": member_state.notes.served_at.map(|at| at.0),
        "disputed": member_state.notes.disputed,
    })
}

/// Returns `None` if the value is not such a field.
#[must_use]
pub fn parse(value: &Value) -> Option<MemberState> {
    let data = match value.get("data")? {
        Value::String(word) if word == "empty" => Data::Empty,
        data @ Value::Object(_) => Data::Present(parse_database(data)),
        _ => Data::Unread,
    };
    Some(MemberState {
        data,
        store: parse_store(&value["store"]),
        has_served: value["has_served"] == true,
        has_key: value["has_key"] == true,
        notes: Notes {
            served_at: value["served_at"].as_i64().map(WallTime),
            disputed: list(&value["disputed"], text)
                .into_iter()
                .flatten()
                .collect(),
        },
    })
}

fn parse_database(value: &Value) -> Database {
    let system_id = |key: &str| value[key].as_str()?.parse().ok();
    let end = pair(&value["end"]).and_then(|(timeline, lsn)| {
        Some(WalEnd::At(Timeline(timeline.try_into().ok()?), Lsn(lsn)))
    });
    Database {
        system_id: system_id("system_id"),
        succeeds: system_id("succeeds"),
        end: end.unwrap_or(match value["end"] == "pending" {
            true => WalEnd::Pending,
            false => WalEnd::Unknown,
        }),
        restarted_at: value["restarted_at"].as_u64().map(Lsn),
        is_running: value["running"] == true,
        may_lead: value["may_lead"] == true,
    }
}

fn parse_store(value: &Value) -> Option<StoreCopy> {
    Some(StoreCopy {
        identity: text(&value["identity"])?,
        replaces: list(&value["claims"], text)?,
        copied_from: list(&value["copied_from"], text).unwrap_or_default(),
        voters: list(&value["voters"], text)?,
        last: pair(&value["last"])?,
        history: LogHistory {
            applied: value["applied"].as_u64()?,
            marks: list(&value["marks"], pair)?,
        },
        is_open: value["open"] == true,
        is_current: value["current"] == true,
    })
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn pair(value: &Value) -> Option<(u64, u64)> {
    value[0].as_u64().zip(value[1].as_u64())
}

fn list<T>(value: &Value, parse: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    value.as_array()?.iter().map(parse).collect()
}
