//! The answers of the REST API that `ctl` reads, with their fields in the order in which they are sent. Those about backups and moves are in their crates.
//!
//! Nearly every field has a default, because Patroni lacks some.

use std::collections::BTreeMap;

use howdah_postgres::declared::Outcome;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// `GET /patroni` (spec/rest-api.md §7). A field that `ctl` does not read takes any value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postmaster_start_time: Option<String>,
    pub role: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_version: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub xlog: Option<Xlog>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sync_standby: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub quorum_standby: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication_state: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Value>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pause: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cluster_unlocked: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub failsafe_mode_is_active: bool,
    pub dcs_last_seen: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub database_system_identifier: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pending_restart: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending_restart_reason: Option<BTreeMap<String, PendingValue>>,
    pub patroni: Software,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled_restart: Option<Value>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub watchdog_failed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cannot_serve: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacking_slots: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logical_slots: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacks_locale: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missorted: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut: Option<Value>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub leader_watched: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub members_lease: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suspects: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received_from: Option<Value>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replaying: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logger_queue_size: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logger_records_lost: Option<Value>,
}

/// A primary has `location`, and a standby the rest.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Xlog {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received_location: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replayed_location: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replayed_timestamp: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused: Option<Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PendingValue {
    pub old_value: Value,
    pub new_value: Value,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Software {
    pub version: Option<String>,
    pub scope: Value,
    pub name: Value,
}

/// `GET /explain`. Patroni answers without `members`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explain {
    pub scope: String,
    pub name: String,
    /// The answering member comes first.
    pub members: Option<Vec<MemberExplanation>>,
    /// Why a failover to this member would wait for the lease.
    pub failover: Option<String>,
    /// Which of its volumes is full.
    pub disk: Option<String>,
    pub backups: Vec<Remark>,
    /// Warnings about objects that were sorted with another collation than this member has.
    pub collations: Option<Vec<String>>,
}

/// Why a member is or is not the leader.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberExplanation {
    pub member: String,
    pub role: Option<String>,
    pub leader: bool,
    pub sentence: String,
    pub waits_for: Option<String>,
    pub told_by: String,
}

/// A note or a warning about the backups.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Remark {
    pub text: String,
    pub warning: bool,
}

/// `GET /upgrade`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upgrades {
    pub majors: Vec<String>,
    /// The system identifier that the data had before its upgrade.
    pub succeeds: Option<String>,
    pub upgrade: Option<Upgrade>,
    pub collations: Vec<String>,
    pub reindex: Option<Reindex>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upgrade {
    pub to: String,
    pub since: String,
    /// What the leader has begun so far, each as the rest of a sentence about it.
    pub steps: Vec<String>,
    pub notes: Vec<String>,
    /// Set once the upgrade has succeeded.
    pub seconds_without_writes: Option<f64>,
    pub failed: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reindex {
    pub done: bool,
    pub failed: Option<String>,
}

/// `POST /upgrade`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeCheck {
    pub findings: Vec<crate::upgrade::Finding>,
    pub begun: bool,
}

/// `POST /config`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigCheck {
    /// A line for each value that PostgreSQL would reject.
    pub refused: Vec<String>,
    /// A line for each name that PostgreSQL does not know, and for each value that Howdah would replace.
    pub warnings: Vec<String>,
}

impl ConfigCheck {
    /// The findings that a change adds. What is stored already must not hold up other changes. `check` judges one document, or gives `None` if it
    /// cannot.
    pub async fn of_change<'a, F: Future<Output = Option<ConfigCheck>>>(
        before: &'a serde_json::Map<String, serde_json::Value>,
        after: &'a serde_json::Map<String, serde_json::Value>,
        check: impl Fn(&'a serde_json::Map<String, serde_json::Value>) -> F,
    ) -> Option<ConfigCheck> {
        let is_same = |section| before.get(section) == after.get(section);
        if is_same("postgresql") && is_same("standby_cluster") {
            return Some(ConfigCheck::default());
        }
        let mut found = check(after).await?;
        if found != ConfigCheck::default() {
            let old = check(before).await?;
            found.refused.retain(|it| !old.refused.contains(it));
            found.warnings.retain(|it| !old.warnings.contains(it));
        }
        Some(found)
    }

    /// Why the change is refused, if it is.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        (!self.refused.is_empty())
            .then(|| format!("PostgreSQL rejects {}", self.refused.join("; ")))
    }
}

/// `POST /apply`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Applied {
    /// Identifies the differences, for the request that removes them.
    pub digest: String,
    #[serde(flatten)]
    pub outcome: Outcome,
}
