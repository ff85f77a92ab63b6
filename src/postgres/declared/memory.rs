//! What one member has dealt with.

use std::collections::{BTreeMap, BTreeSet};

use howdah_config::declared::{Declared, Password};
use howdah_core::declared::Stamp;
use howdah_core::secret::Secret;
use serde::{Deserialize, Serialize};

use super::record::{
    self, Attribute, Attributes, DeclaredRecord, Membership, Stamps, membership_key,
};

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
    pub(super) stamps: BTreeMap<String, Stamps>,
}

/// The stamp of a value that a standby cluster has left to its source.
const YIELDED: Stamp = 0;
/// The key among a role's stamps that stands for all which the member's list does not name.
pub(super) const SOURCE: &str = "source";

impl List {
    /// Whether the member leaves this key as the source of its standby cluster had it.
    pub(super) fn has_yielded(&self, role: &str, key: &str) -> bool {
        let Some(stamps) = self.stamps.get(role) else {
            return false;
        };
        let is_named = self
            .roles
            .get(role)
            .is_some_and(|it| it.named().any(|it| it == key));
        stamps.get(key).or(stamps.get(SOURCE).filter(|_| !is_named)) == Some(&YIELDED)
    }
}

impl Keys {
    fn named(&self) -> impl Iterator<Item = String> {
        let attributes = self.attributes.keys().map(|it| it.key().to_owned());
        attributes.chain(self.member_of.iter().map(|it| membership_key(it)))
    }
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

fn is_member(role: &record::RecordedRole, group: &str) -> bool {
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

    /// Leaves every difference to the source, whose values are the newer ones whatever the members of its standby cluster agree on.
    pub fn yield_to_source(&mut self) {
        for (name, keys) in &self.roles {
            let all = keys.named().chain([SOURCE.to_owned()]);
            self.stamps
                .insert(name.clone(), all.map(|it| (it, YIELDED)).collect());
        }
    }

    /// Takes the cluster's values for this member's last ones.
    pub(super) fn follow(&mut self, record: &DeclaredRecord) {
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
    pub(super) fn prepare(&mut self, record: &DeclaredRecord, wanted: &BTreeMap<String, Keys>) {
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
    fn a_member_agrees_to_nothing_that_it_has_left_to_its_source() {
        let keys = Keys {
            attributes: [(Attribute::Password, "a".to_owned())].into(),
            ..Keys::default()
        };
        let mut memory = Memory {
            roles: [("shop".to_owned(), keys)].into(),
            ..Memory::default()
        };
        let yielded = |memory: &Memory| {
            let list = List {
                roles: memory.roles.clone(),
                stamps: memory.stamps.clone(),
            };
            ["password", "member_of theirs"].map(|key| list.has_yielded("shop", key))
        };
        assert_eq!(yielded(&memory), [false, false]);
        memory.yield_to_source();
        assert_eq!(yielded(&memory), [true, true]);
        memory
            .stamps
            .entry("shop".to_owned())
            .or_default()
            .insert("password".to_owned(), 5);
        assert_eq!(yielded(&memory), [false, true]);
    }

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
            let role = record::RecordedRole {
                attributes: [(Attribute::Password, password.to_owned())].into(),
                member_of: groups
                    .iter()
                    .map(|(name, it)| ((*name).to_owned(), *it))
                    .collect(),
                ..record::RecordedRole::default()
            };
            DeclaredRecord {
                roles: [("shop".to_owned(), role)].into(),
                ..DeclaredRecord::default()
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
