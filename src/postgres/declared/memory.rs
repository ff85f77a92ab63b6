//! What one member has dealt with.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::record::{self, Attribute, Attributes, Membership, Record, Stamps, membership_key};
use crate::config::Secret;
use crate::config::declared::{Declared, Password};

/// An entry stays here after it has left the list, so that it is compared with its last values if it returns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    /// Identifies the key of the fingerprints.
    key: String,
    pub(super) roles: BTreeMap<String, Keys>,
    /// For each role, the stamps with which the record has had this member's values.
    pub(super) stamps: BTreeMap<String, Stamps>,
    /// The keys that an interrupted run may have applied. Without them, a rollback after a kill would not count as a change.
    unconfirmed: BTreeMap<String, Keys>,
    /// Each database with its extensions.
    pub(super) databases: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Keys {
    pub(super) attributes: Attributes,
    pub(super) member_of: BTreeSet<String>,
}

/// A member's list, in a form that another can compare with its own. Its fingerprints are only for members.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct List {
    pub(super) roles: BTreeMap<String, Keys>,
}

/// The keys of each declared role. Without a key, all passwords look the same. Blocking.
pub(super) fn keys_of(declared: &Declared, key: Option<&Secret>) -> BTreeMap<String, Keys> {
    let keys = declared.roles.entries.iter().map(|(name, role)| {
        let password =
            role.password
                .as_ref()
                .map(|(Password::Text(it) | Password::Verifier(it))| {
                    key.map(|key| record::fingerprint(key, name, it))
                        .unwrap_or_default()
                });
        let values = [
            (Attribute::Login, role.login.map(|it| it.to_string())),
            (Attribute::Createdb, role.createdb.map(|it| it.to_string())),
            (
                Attribute::ConnectionLimit,
                role.connection_limit.map(|it| it.to_string()),
            ),
            (Attribute::Password, password),
        ];
        let keys = Keys {
            attributes: values
                .into_iter()
                .filter_map(|(key, value)| Some((key, value?)))
                .collect(),
            member_of: role.member_of.clone(),
        };
        (name.clone(), keys)
    });
    keys.collect()
}

fn is_member(role: &record::Role, group: &str) -> bool {
    role.member_of
        .get(group)
        .is_some_and(|it| *it != Membership::Left)
}

impl Memory {
    /// Notes the declared databases as dealt with, so that none is created in data that has come from elsewhere.
    pub fn withhold_databases(&mut self, declared: &Declared) {
        for name in declared.databases.entries.keys() {
            self.databases.entry(name.clone()).or_default();
        }
    }

    /// Gives up the values that the record has never had. A source's are the newer ones, whatever the members of its standby cluster agree on.
    pub fn yield_to_source(&mut self) {
        for (name, keys) in &self.roles {
            let attributes = keys.attributes.keys().map(|it| it.key().to_owned());
            let stamps = self.stamps.entry(name.clone()).or_default();
            for key in attributes.chain(keys.member_of.iter().map(|it| membership_key(it))) {
                stamps.entry(key).or_default();
            }
        }
    }

    /// Takes the cluster's values for this member's last ones.
    pub(super) fn follow(&mut self, record: &Record) {
        let roles = record.roles.iter().map(|(name, role)| {
            let groups = role.member_of.keys().filter(|it| is_member(role, it));
            let keys = Keys {
                attributes: role.attributes.clone(),
                member_of: groups.cloned().collect(),
            };
            (name.clone(), keys)
        });
        (self.key, self.roles) = (record.key.clone(), roles.collect());
        self.stamps.clear();
        self.databases.extend(record.databases.clone());
    }

    /// Settles what an interrupted run has left open, and notes what the next one may apply.
    pub(super) fn prepare(&mut self, record: &Record, wanted: &BTreeMap<String, Keys>) {
        if self.key != record.key {
            self.key.clone_from(&record.key);
            self.stamps.clear();
            for keys in self.roles.values_mut().chain(self.unconfirmed.values_mut()) {
                keys.attributes.remove(&Attribute::Password);
            }
        }
        for (name, tried) in std::mem::take(&mut self.unconfirmed) {
            let Some(recorded) = record.roles.get(&name) else {
                continue;
            };
            let old = self.roles.entry(name).or_default();
            for attribute in Attribute::ALL {
                let value = tried.attributes.get(&attribute);
                if value == recorded.attributes.get(&attribute) {
                    set(&mut old.attributes, attribute, value);
                }
            }
            let stays =
                |group: &String| tried.member_of.contains(group) || is_member(recorded, group);
            old.member_of.retain(stays);
            old.member_of.extend(
                tried
                    .member_of
                    .into_iter()
                    .filter(|it| is_member(recorded, it)),
            );
        }
        for (name, keys) in wanted {
            // A member without a memory of the role cannot tell whether its list is late, so it adds only what the cluster has never had.
            if let Some(recorded) = record.roles.get(name) {
                let known = keys
                    .member_of
                    .iter()
                    .filter(|it| recorded.member_of.contains_key(*it));
                self.roles.entry(name.clone()).or_insert_with(|| Keys {
                    attributes: Attributes::new(),
                    member_of: known.cloned().collect(),
                });
            }
            if self.roles.get(name) != Some(keys) {
                self.unconfirmed.insert(name.clone(), keys.clone());
            }
        }
    }

    pub(super) fn confirm(&mut self) {
        self.unconfirmed.clear();
    }
}

pub(super) fn set(attributes: &mut Attributes, attribute: Attribute, value: Option<&String>) {
    match value {
        Some(value) => attributes.insert(attribute, value.clone()),
        None => attributes.remove(&attribute),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_change_counts_only_if_the_cluster_has_it() {
        let keys = |password: &str, group: &str| {
            let keys = Keys {
                attributes: [(Attribute::Password, password.to_owned())].into(),
                member_of: [group.to_owned()].into(),
            };
            BTreeMap::from([("shop".to_owned(), keys)])
        };
        let record = |password: &str, groups: &[(&str, Membership)]| {
            let role = record::Role {
                attributes: [(Attribute::Password, password.to_owned())].into(),
                member_of: groups
                    .iter()
                    .map(|(name, it)| ((*name).to_owned(), *it))
                    .collect(),
                ..record::Role::default()
            };
            Record {
                roles: [("shop".to_owned(), role)].into(),
                ..Record::default()
            }
        };
        let before = record("a", &[("x", Membership::Granted)]);
        let after = record("b", &[("x", Membership::Left), ("y", Membership::Granted)]);
        for (found, old) in [(&before, keys("a", "x")), (&after, keys("b", "y"))] {
            let mut memory = Memory::default();
            memory.follow(&before);
            memory.prepare(&before, &keys("b", "y"));
            memory.prepare(found, &keys("a", "x"));
            assert_eq!(memory.roles, old);
        }
    }
}
