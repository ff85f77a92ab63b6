//! Decides which changes in the store wake a member's loop at once (spec/dcs.md §4.5).
//!
//! Every backend with a watch follows this rule. It must not cause a feedback loop: what a member writes in every turn must not wake the members
//! that would react with a write of their own.

use std::collections::{BTreeMap, BTreeSet};

use howdah_core::cluster::{Cluster, Member};
use howdah_core::types::MemberName;
use serde_json::Value;

use super::keys;

/// The WAL positions, which change all the time. A change to a member document that affects only these wakes nobody.
const WAL_POSITION_FIELDS: [&str; 3] = ["xlog_location", "replay_lsn", "receive_lsn"];

/// Whether the change of one relative key from `old` to `new` (`None` = absent) wakes `me`.
///
/// A change to this member's own document never wakes it. `status` wakes every member except the leader, which writes it.
#[must_use]
pub fn should_wake(
    me: Option<&MemberName>,
    i_lead: bool,
    key: &str,
    old: Option<&str>,
    new: Option<&str>,
) -> bool {
    if let Some(member) = keys::member_name(key) {
        return me != Some(&member) && without_positions(old) != without_positions(new);
    }
    match key {
        "status" | "optime/leader" => !i_lead && old != new,
        keys::LEADER
        | "initialize"
        | "config"
        | "sync"
        | "failover"
        | "history"
        | "failsafe"
        | "tenure"
        | "api_key"
        | "primaries" => old != new,
        _ => false,
    }
}

/// Applies [`should_wake`] to two snapshots, for stores that only say that something has changed.
#[must_use]
pub fn should_wake_between(
    me: Option<&MemberName>,
    ignores_status: bool,
    before: &Cluster,
    after: &Cluster,
) -> bool {
    let leader = |cluster: &Cluster| {
        let leader = cluster.leader.as_ref();
        leader.map(|leader| (leader.name.clone(), leader.session.clone()))
    };
    let document = |members: &BTreeMap<MemberName, Member>, name| {
        members.get(name).map(|member| Member {
            session: None,
            xlog_location: None,
            replay_lsn: None,
            receive_lsn: None,
            ..member.clone()
        })
    };
    let names: BTreeSet<&MemberName> = before.members.keys().chain(after.members.keys()).collect();
    leader(before) != leader(after)
        || before.initialize != after.initialize
        || before.config_revision != after.config_revision
        || before.failover != after.failover
        || before.sync != after.sync
        || before.history != after.history
        || before.failsafe != after.failsafe
        || before.tenure != after.tenure
        || before.primaries.fork != after.primaries.fork
        || before.primaries.unleased != after.primaries.unleased
        || !ignores_status && before.status != after.status
        || names
            .into_iter()
            .filter(|name| Some(*name) != me)
            .any(|name| document(&before.members, name) != document(&after.members, name))
}

/// Parses a member document and removes its WAL positions. Text that is not a JSON object is returned as a JSON string.
fn without_positions(text: Option<&str>) -> Option<Value> {
    let text = text?;
    match serde_json::from_str(text) {
        Ok(Value::Object(mut data)) => {
            data.retain(|key, _| !WAL_POSITION_FIELDS.contains(&key.as_str()));
            Some(Value::Object(data))
        }
        _ => Some(Value::from(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_everybody_writes_all_the_time_wakes_nobody() {
        let me = MemberName::new("me").unwrap();
        let wakes = |lead, key, old, new| should_wake(Some(&me), lead, key, old, new);
        let (slow, fast) = (
            r#"{"state":"running","xlog_location":1}"#,
            r#"{"state":"running","xlog_location":2}"#,
        );
        let stopped = r#"{"state":"stopped","xlog_location":2}"#;
        assert!(!wakes(false, "members/other", Some(slow), Some(fast)));
        assert!(wakes(false, "members/other", Some(fast), Some(stopped)));
        assert!(wakes(false, "members/other", Some(fast), None));
        assert!(wakes(false, "members/other", None, Some("garbage")));
        assert!(!wakes(false, "members/me", Some(fast), Some(stopped)));
        assert!(wakes(false, "status", Some("1"), Some("2")));
        assert!(!wakes(true, "status", Some("1"), Some("2")));
        assert!(wakes(true, "failover", None, Some("{}")));
        assert!(!wakes(false, "leader", Some("a"), Some("a")));
        assert!(wakes(false, "leader", Some("a"), None));
        assert!(!wakes(false, "unknown", None, Some("1")));
    }
}
