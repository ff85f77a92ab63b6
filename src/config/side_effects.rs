//! What a change of the dynamic configuration does beyond what its diff shows.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::{Config, Dynamic, ignored, value};

const RULE_KEYS: [&str; 4] = [
    "pg_hba",
    "pg_hba_primary",
    "pg_hba_replica",
    "pg_hba_standby_leader",
];

/// `local` stands for the members' own configuration.
pub fn of_change(
    local: &Config,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
) -> Vec<String> {
    let warnings = |document| {
        let adjusted = Dynamic::read(document).map(|it| it.1).unwrap_or_default();
        [adjusted, ignored::of_dynamic(document)].concat()
    };
    let (known, mut lines) = (BTreeSet::from_iter(warnings(before)), warnings(after));
    lines.retain(|it| !known.contains(it));
    for key in RULE_KEYS {
        let rules = |document, key| {
            value::at(document, &format!("postgresql.{key}")).and_then(value::lines)
        };
        let Some(new) = rules(after, key).filter(|new| Some(new) != rules(before, key).as_ref())
        else {
            continue;
        };
        if local.local_postgresql(key).is_some() {
            lines.push(format!("postgresql.{key} has no effect on a member whose own configuration sets it too, as this one does"));
            continue;
        }
        let default = local
            .production
            .as_ref()
            .map(|_| local.bootstrap.pg_hba.clone());
        let Some(old) = rules(before, key)
            .or_else(|| rules(before, "pg_hba"))
            .or(default)
        else {
            lines.push(format!("postgresql.{key} replaces the rules in pg_hba.conf, so it must list every rule that clients and standbys need"));
            continue;
        };
        let kept = BTreeSet::from_iter(new.iter().map(|it| crate::hba::fields(it)));
        for rule in old
            .iter()
            .filter(|it| !kept.contains(&crate::hba::fields(it)))
        {
            lines.push(format!("this removes the access rule `{rule}`; clients that need it are locked out unless postgresql.{key} lists it"));
        }
    }
    lines
}
