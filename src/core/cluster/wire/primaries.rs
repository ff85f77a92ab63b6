//! The `primaries` document, and the waypoint in `status`. Patroni has neither.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::stanza::{timeline, token, token_value};
use crate::cluster::{Addresses, Primaries, Waypoint};
use crate::types::{Lsn, MemberName, Revision, Timeline};

/// Reads `primaries`. An entry that cannot be read is left out.
#[must_use]
pub fn parse_primaries(text: &str, revision: Revision) -> Primaries {
    let data: Value = serde_json::from_str(text).unwrap_or_default();
    let entries = |name: &str| data[name].as_object().into_iter().flatten();
    let addresses = |value: &Value| {
        Some(Addresses {
            conn_url: value["conn_url"].as_str()?.to_owned(),
            api_url: value["api_url"].as_str()?.to_owned(),
        })
    };
    Primaries {
        revision: Some(revision),
        stanza: super::stanza::parse_identity(&data["stanza"]),
        repositories: (data["repositories"].as_array().into_iter().flatten())
            .filter_map(token)
            .collect(),
        fork: super::fork::parse(&data["fork"]),
        restored: (data["restored"]["system_id"].as_str())
            .and_then(|id| id.parse().ok())
            .zip(timeline(&data["restored"]["timeline"])),
        causes: entries("causes")
            .filter_map(|(number, it)| {
                let leader = MemberName::new(it["leader"].as_str()?).ok()?;
                Some((
                    Timeline(number.parse().ok()?),
                    (leader, it["cause"].as_str()?.to_owned()),
                ))
            })
            .collect(),
        failsafe_ttl: data["failsafe_ttl"].as_u64().map(Duration::from_secs),
        timelines: entries("timelines")
            .filter_map(|(id, number)| Some((id.parse().ok()?, timeline(number)?)))
            .collect(),
        unleased: entries("unleased")
            .filter_map(|(name, at)| Some((MemberName::new(name.as_str()).ok()?, addresses(at)?)))
            .collect(),
    }
}

#[must_use]
pub fn primaries_text(primaries: &Primaries) -> String {
    let timelines: Map<_, _> = (primaries.timelines.iter())
        .map(|(id, number)| (id.to_string(), number.0.into()))
        .collect();
    let unleased: Map<_, _> = (primaries.unleased.iter())
        .map(|(name, at)| {
            let at = json!({"conn_url": at.conn_url, "api_url": at.api_url});
            (name.to_string(), at)
        })
        .collect();
    let failsafe_ttl = primaries.failsafe_ttl.map(|ttl| ttl.as_secs());
    let causes: Map<_, _> = (primaries.causes.iter())
        .map(|(number, (leader, cause))| {
            (
                number.0.to_string(),
                json!({"leader": leader.as_str(), "cause": cause}),
            )
        })
        .collect();
    let restored = (primaries.restored.as_ref())
        .map(|(id, first)| json!({"system_id": id.as_str(), "timeline": first.0}));
    let mut data = json!({"timelines": timelines, "unleased": unleased, "failsafe_ttl": failsafe_ttl, "restored": restored, "causes": causes});
    if let Some(fork) = &primaries.fork {
        data["fork"] = super::fork::value(fork);
    }
    if let Some(identity) = &primaries.stanza {
        data["stanza"] = super::stanza::identity_value(identity);
    }
    if !primaries.repositories.is_empty() {
        data["repositories"] = primaries.repositories.iter().map(token_value).collect();
    }
    data.to_string()
}

pub(super) fn parse_waypoint(value: &Value) -> Option<Waypoint> {
    Some(Waypoint {
        by: MemberName::new(value["by"].as_str()?).ok()?,
        system_id: value["system_id"].as_str()?.parse().ok()?,
        timeline: timeline(&value["timeline"])?,
        lsn: Lsn(value["lsn"].as_u64()?),
        digest: value["digest"].as_u64()?.try_into().ok()?,
        synchronous: value["synchronous"].as_bool()?,
    })
}

pub(super) fn waypoint_value(waypoint: &Waypoint) -> Value {
    json!({
        "by": waypoint.by.as_str(),
        "system_id": waypoint.system_id.as_str(),
        "timeline": waypoint.timeline.0,
        "lsn": waypoint.lsn.0,
        "digest": waypoint.digest,
        "synchronous": waypoint.synchronous,
    })
}
