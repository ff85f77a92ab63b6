//! The text of a repository's record.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::branch::{Branch, Foreign};
use super::{Holder, Previous, StanzaRecord};
use crate::cluster::wire::stanza::{owner, owner_value, timeline, token, token_value};
use crate::types::WallTime;

fn all<T, C: FromIterator<T>>(value: &Value, item: impl Fn(&Value) -> Option<T>) -> Option<C> {
    value.as_array()?.iter().map(item).collect()
}

fn holder(value: &Value) -> Option<Holder> {
    Some(Holder {
        owner: owner(value)?,
        leader: value["leader"].as_str()?.replace(char::is_control, " "),
        disk: token(&value["disk"])?,
        instance: value["instance"].as_str().map(str::to_owned),
    })
}

fn holder_value(holder: &Holder) -> Value {
    let mut value = owner_value(&holder.owner);
    value["leader"] = holder.leader.as_str().into();
    value["disk"] = token_value(&holder.disk);
    value["instance"] = holder.instance.as_deref().into();
    value
}

fn branch(value: &Value) -> Option<Branch> {
    Some(Branch {
        lineage: all(&value["timelines"], |it| {
            Some((timeline(&it[0])?, it[1].as_str()?.parse().ok()?))
        })?,
        foreign: all(&value["foreign"], |it| {
            Some(Foreign {
                first: it["first"].as_str()?.parse().ok()?,
                last: it["last"].as_str()?.parse().ok()?,
                reviewed: it["reviewed"].as_i64().map(WallTime),
            })
        })?,
        unproven: all(&value["unproven"], timeline)?,
    })
}

fn branch_value(branch: &Branch) -> Value {
    let timelines =
        (branch.lineage.begins()).map(|(timeline, begin)| json!([timeline.0, begin.to_string()]));
    let foreign = (branch.foreign.iter())
        .map(|it| json!({"first": it.first.to_string(), "last": it.last.to_string(), "reviewed": it.reviewed.map(|at| at.0)}));
    json!({
        "timelines": timelines.collect::<Value>(),
        "foreign": foreign.collect::<Value>(),
        "unproven": branch.unproven.iter().map(|it| it.0).collect::<Value>(),
    })
}

/// Reads a record, or returns `None` if it is damaged.
#[must_use]
pub fn parse_record(text: &str) -> Option<StanzaRecord> {
    let value: Value = serde_json::from_str(text).ok()?;
    let (previous, archives) = (&value["previous"], value["archives"].as_object()?);
    Some(StanzaRecord {
        holder: holder(&value["owner"])?,
        interval: Duration::from_secs(value["interval"].as_u64()?),
        claims: all(&value["claims"], token)?,
        refused: all(&value["refused"], token)?,
        unrelated: all(&value["unrelated"], |it| it.as_str()?.parse().ok()).unwrap_or_default(),
        previous: holder(previous).map(|holder| Previous {
            holder,
            end: (previous["archive"].as_str().map(str::to_owned))
                .zip(timeline(&previous["timeline"])),
            is_back: previous["back"] == true,
        }),
        branches: (archives
            .iter()
            .map(|(name, it)| Some((name.clone(), branch(it)?))))
        .collect::<Option<_>>()?,
    })
}

#[must_use]
pub fn record_text(record: &StanzaRecord) -> String {
    let previous = record.previous.as_ref().map(|it| {
        let mut value = holder_value(&it.holder);
        value["archive"] = it.end.as_ref().map(|(name, _)| name.as_str()).into();
        value["timeline"] = it.end.as_ref().map(|(_, timeline)| timeline.0).into();
        value["back"] = it.is_back.into();
        value
    });
    let archives = (record.branches.iter()).map(|(name, it)| (name.clone(), branch_value(it)));
    let value = json!({
        "owner": holder_value(&record.holder),
        "interval": record.interval.as_secs(),
        "claims": record.claims.iter().map(token_value).collect::<Value>(),
        "refused": record.refused.iter().map(token_value).collect::<Value>(),
        "previous": previous,
        "unrelated": record.unrelated.iter().map(|it| it.as_str()).collect::<Value>(),
        "archives": archives.collect::<Map<_, _>>(),
    });
    format!("{value}\n")
}
