//! The defaults that are written to the dynamic configuration (docs/reference/production.md).
//!
//! A default has no effect until it is written, so all members agree on it. A new cluster of the production mode gets them all, and the leader adds
//! those that an existing one lacks.

use std::collections::BTreeMap;

use howdah_core::types::PgVersion;
use serde_json::{Map, Value, json};

use super::dynamic::{Dynamic, SlotKind, SynchronousMode};
use super::{env, value};

type Document = Map<String, Value>;

const PARAMETERS: &str = "postgresql.parameters.";
/// A new limit would invalidate a slot that is already further behind.
const WAL_LIMIT: &str = "postgresql.parameters.max_slot_wal_keep_size";
const CONSUMERS_WAIT: &str = "consumers_wait_for_standbys";
const STALL_TIMEOUT: &str = "stall_failover_timeout";
const REWIND: &str = "postgresql.use_pg_rewind";
/// It goes with our default of [`REWIND`], and never with a value that the user has chosen.
const KEEP_LOST_COMMITS: &str = "postgresql.keep_lost_commits";

fn all() -> [(&'static str, Value); 12] {
    [
        ("synchronous_mode", json!("quorum")),
        ("failsafe_mode", json!(true)),
        (STALL_TIMEOUT, json!(1200)),
        ("synchronous_majority", json!(true)),
        ("keep_user_slots", json!(true)),
        (CONSUMERS_WAIT, json!(true)),
        (REWIND, json!(true)),
        (KEEP_LOST_COMMITS, json!(true)),
        ("postgresql.parameters.hot_standby_feedback", json!("on")),
        // With the client's port, `patronictl clients` finds who is behind a line.
        (
            "postgresql.parameters.log_line_prefix",
            json!("%m [%p] %q%r "),
        ),
        (
            "postgresql.parameters.password_encryption",
            json!("scram-sha-256"),
        ),
        (WAL_LIMIT, json!("10GB")),
    ]
}

/// The keys that `cluster` lacks and that would have an effect in it, each with its value in `member`, or else its default.
pub(super) fn lacking(cluster: &Document, member: &Document) -> Vec<(&'static str, Value)> {
    let mut completed = cluster.clone();
    let mut lacking = Vec::new();
    for (key, default) in all() {
        let is_off = |key| completed.get(key).and_then(value::parse_bool) == Some(false);
        let lacks = |document, key| value::at(document, key).is_none();
        let has_effect = match key {
            STALL_TIMEOUT => !(is_off("synchronous_mode") || is_off("fast_failover")),
            KEEP_LOST_COMMITS => {
                lacks(cluster, REWIND) && (lacks(member, REWIND) || !lacks(member, key))
            }
            _ => true,
        };
        if has_effect && lacks(cluster, key) {
            let chosen = value::at(member, key).cloned().unwrap_or(default);
            env::put(&mut completed, key, chosen.clone());
            lacking.push((key, chosen));
        }
    }
    lacking
}

/// What an existing cluster lacks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Missing {
    /// The leader writes these.
    pub to_write: Vec<(&'static str, Value)>,
    /// Sentences about those that only the operator may write.
    pub advice: Vec<String>,
}

impl Missing {
    /// In the production mode. `member` is this member's `bootstrap.dcs`. `in_files` has the parameters of the user's own files, which the dynamic configuration would override.
    #[must_use]
    pub fn in_cluster(
        cluster: &Document,
        member: &Document,
        in_files: &BTreeMap<String, String>,
    ) -> Missing {
        let mut missing = Missing::default();
        for (key, wanted) in lacking(cluster, member) {
            let name = key.strip_prefix(PARAMETERS).unwrap_or_default();
            let text = value::text(&wanted);
            let why = match in_files.get(name) {
                Some(set) if *set == text => continue,
                Some(set) => format!("your own files set it to '{set}'"),
                None if key == WAL_LIMIT => {
                    "that would invalidate a slot which is further behind".to_owned()
                }
                None => {
                    missing.to_write.push((key, wanted));
                    continue;
                }
            };
            missing.advice.push(format!(
                "a new cluster has {name} = '{text}'. This one does not get it unasked, because {why}; choose a value with `patronictl edit-config -p {name}=…`"
            ));
        }
        missing
    }

    /// Adds what a synchronous cluster with permanent logical slots lacks, in any mode. A member that runs Patroni would not heed the key.
    pub fn add_for_consumers(
        &mut self,
        cluster: &Document,
        version: PgVersion,
        has_patroni_member: bool,
    ) {
        let Ok((dynamic, _)) = Dynamic::read(cluster) else {
            return;
        };
        let is_logical = |kind: &SlotKind| matches!(kind, SlotKind::Logical { .. });
        let has_consumers = dynamic.slots.values().any(|it| is_logical(&it.kind));
        let is_set = value::at(cluster, CONSUMERS_WAIT).is_some();
        let is_declined = is_set && !dynamic.consumers_wait_for_standbys;
        if dynamic.synchronous_mode == SynchronousMode::Off || !has_consumers || is_declined {
            return;
        }
        if !version.at_least(17) {
            self.advice.push(
                "the consumer of a logical slot can get ahead of the standbys, and then misses rows after a failover. Only PostgreSQL 17 or later can \
                 hold it back: see `patronictl upgrade`".to_owned(),
            );
        } else if !is_set
            && !has_patroni_member
            && !self.to_write.iter().any(|it| it.0 == CONSUMERS_WAIT)
        {
            self.to_write.push((CONSUMERS_WAIT, json!(true)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(cluster: &Value, member: &Value, in_files: &[(&str, &str)]) -> Missing {
        let in_files = in_files.iter().map(|it| (it.0.to_owned(), it.1.to_owned()));
        let [cluster, member] = [cluster, member].map(|it| it.as_object().unwrap());
        Missing::in_cluster(cluster, member, &in_files.collect())
    }

    fn written(missing: &Missing, key: &str) -> Option<Value> {
        let found = missing.to_write.iter().find(|it| it.0 == key);
        found.map(|it| it.1.clone())
    }

    #[test]
    fn the_clusters_value_comes_before_the_members_and_that_before_the_default() {
        let found = missing(
            &json!({"failsafe_mode": false}),
            &json!({"failsafe_mode": true, "synchronous_mode": true}),
            &[],
        );
        assert_eq!(written(&found, "failsafe_mode"), None);
        assert_eq!(written(&found, "synchronous_mode"), Some(json!(true)));
        assert_eq!(written(&found, STALL_TIMEOUT), Some(json!(1200)));
    }

    #[test]
    fn lost_commits_are_kept_only_with_a_rewind_that_nobody_has_chosen() {
        let keeps =
            |cluster, member| written(&missing(cluster, member, &[]), KEEP_LOST_COMMITS).is_some();
        let (none, chosen) = (json!({}), json!({"postgresql": {"use_pg_rewind": true}}));
        let ours = json!({"postgresql": {"use_pg_rewind": true, "keep_lost_commits": true}});
        assert!(keeps(&none, &none) && keeps(&none, &ours));
        assert!(!keeps(&none, &chosen) && !keeps(&chosen, &ours));
    }

    #[test]
    fn consumers_wait_in_a_synchronous_cluster_that_can_hold_them_back() {
        let lacks = |mut cluster: Value, version, has_patroni_member| {
            let slots =
                json!({"cdc": {"type": "logical", "database": "app", "plugin": "pgoutput"}});
            let cluster = cluster.as_object_mut().unwrap();
            cluster.entry("slots").or_insert(slots);
            let mut missing = Missing::default();
            missing.add_for_consumers(cluster, PgVersion(version), has_patroni_member);
            (
                written(&missing, CONSUMERS_WAIT).is_some(),
                missing.advice.len(),
            )
        };
        let synchronous = || json!({"synchronous_mode": true});
        assert_eq!(lacks(synchronous(), 170_000, false), (true, 0));
        assert_eq!(lacks(synchronous(), 160_000, false), (false, 1));
        assert_eq!(lacks(synchronous(), 170_000, true), (false, 0));
        for other in [
            json!({}),
            json!({"synchronous_mode": true, "slots": {}}),
            json!({"synchronous_mode": true, CONSUMERS_WAIT: false}),
        ] {
            assert_eq!(lacks(other.clone(), 170_000, false), (false, 0));
            assert_eq!(lacks(other, 160_000, false), (false, 0));
        }
    }

    #[test]
    fn an_asynchronous_cluster_gets_no_early_failover() {
        let (off, none) = (json!({"synchronous_mode": false}), json!({}));
        assert_eq!(written(&missing(&off, &none, &[]), STALL_TIMEOUT), None);
        assert_eq!(written(&missing(&none, &off, &[]), STALL_TIMEOUT), None);
    }

    #[test]
    fn the_limit_on_wal_and_the_parameters_of_files_are_only_advised() {
        let in_files = [("log_line_prefix", "mine"), ("hot_standby_feedback", "on")];
        let found = missing(&json!({}), &json!({}), &in_files);
        let keys = found.to_write.iter().map(|it| it.0);
        let parameters: Vec<_> = keys.filter_map(|it| it.strip_prefix(PARAMETERS)).collect();
        assert_eq!(parameters, ["password_encryption"]);
        let [prefix, limit] = &found.advice[..] else {
            panic!("{found:?}")
        };
        assert!(prefix.contains("'mine'") && limit.contains("max_slot_wal_keep_size"));
    }
}
