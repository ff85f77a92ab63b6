//! Builds the paths of keys in the store (spec/dcs.md §1.1). It only handles text, and knows neither the backends nor the documents' contents.

use std::collections::BTreeMap;

use howdah_core::cluster::Cluster;
use howdah_core::cluster::wire::{self, Entry};
use howdah_core::types::MemberName;

use super::{Document, Identity};

pub use howdah_core::cluster::wire::{LEADER, MEMBERS, member_name};

/// `/namespace/scope` with runs of slashes collapsed and no trailing slash. No namespace means `service`.
#[must_use]
pub fn base(namespace: Option<&str>, scope: &str) -> String {
    let mut path = String::new();
    for part in [namespace.unwrap_or("service"), scope]
        .iter()
        .flat_map(|text| text.split('/'))
    {
        if !part.is_empty() {
            path.push('/');
            path.push_str(part);
        }
    }
    path
}

/// The absolute keys of one cluster (or one Citus group of it).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keys {
    base: String,
    prefix: String,
}

impl Keys {
    /// The keys of the cluster that `identity` belongs to.
    #[must_use]
    pub fn of(identity: &Identity) -> Self {
        Keys::new(&identity.base, identity.group)
    }

    /// The keys below `base`, or below one Citus group of it.
    #[must_use]
    pub fn new(base: &str, group: Option<u32>) -> Self {
        let base = base.trim_end_matches('/').to_owned();
        let prefix = match group {
            Some(group) => format!("{base}/{group}/"),
            None => format!("{base}/"),
        };
        Keys { base, prefix }
    }

    /// The keys of all Citus groups together.
    #[must_use]
    pub fn of_all_groups(&self) -> Keys {
        Keys::new(&self.base, None)
    }

    /// The prefix of every key of the cluster. It ends with a slash.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    #[must_use]
    pub fn leader(&self) -> String {
        self.absolute(LEADER)
    }

    #[must_use]
    pub fn member(&self, name: &MemberName) -> String {
        format!("{}{MEMBERS}{name}", self.prefix)
    }

    #[must_use]
    pub fn document(&self, document: Document) -> String {
        self.absolute(document.key())
    }

    /// The absolute form of a relative key.
    #[must_use]
    pub fn absolute(&self, relative: &str) -> String {
        format!("{}{relative}", self.prefix)
    }

    /// The relative form of an absolute key, or `None` if the key is outside this cluster's prefix.
    #[must_use]
    pub fn relative<'a>(&self, absolute: &'a str) -> Option<&'a str> {
        absolute.strip_prefix(self.prefix.as_str())
    }
}

/// Builds the snapshots of all Citus groups from keys relative to the *base* path. Keys outside any group are ignored.
pub fn assemble_groups<'a>(entries: impl IntoIterator<Item = Entry<'a>>) -> BTreeMap<u32, Cluster> {
    let mut groups: BTreeMap<u32, Vec<Entry<'a>>> = BTreeMap::new();
    for entry in entries {
        if let Some((group, key)) = split_group(entry.key) {
            groups
                .entry(group)
                .or_default()
                .push(Entry { key, ..entry });
        }
    }
    groups
        .into_iter()
        .map(|(group, entries)| (group, wire::assemble(entries)))
        .collect()
}

/// Splits a key relative to the *base* path into its Citus group and the rest. Returns `None` if the first part is not a group.
///
/// A group is a decimal number without leading zeros (`^(0|[1-9][0-9]*)$`).
#[must_use]
pub fn split_group(relative_to_base: &str) -> Option<(u32, &str)> {
    let (first, rest) = relative_to_base.split_once('/')?;
    let canonical = first == "0" || !first.starts_with(['0', '+']);
    let group = first.parse().ok()?;
    canonical.then_some((group, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_spellings_lead_to_one_path() {
        for namespace in [None, Some("service"), Some("/service/"), Some("//service")] {
            assert_eq!(base(namespace, "demo"), "/service/demo");
        }
        assert_eq!(base(Some("a/b"), "demo"), "/a/b/demo");
        assert_eq!(base(Some("/"), "demo"), "/demo");
    }

    #[test]
    fn keys_of_a_plain_cluster_and_of_a_group() {
        let name = MemberName::new("node1").unwrap();
        let plain = Keys::new("/service/demo", None);
        assert_eq!(plain.leader(), "/service/demo/leader");
        assert_eq!(plain.member(&name), "/service/demo/members/node1");
        assert_eq!(
            plain.document(Document::LegacyOptime),
            "/service/demo/optime/leader"
        );
        assert_eq!(plain.relative("/service/demo/config"), Some("config"));
        assert_eq!(plain.relative("/service/demo2/config"), None);
        let group = Keys::new("/service/demo", Some(0));
        assert_eq!(group.leader(), "/service/demo/0/leader");
        assert_eq!(group.of_all_groups(), plain);
    }

    #[test]
    fn groups_are_canonical_numbers() {
        assert_eq!(split_group("0/leader"), Some((0, "leader")));
        assert_eq!(split_group("12/members/a"), Some((12, "members/a")));
        for other in ["leader", "members/a", "01/leader", "+1/leader", "/leader"] {
            assert_eq!(split_group(other), None, "{other}");
        }
    }

    #[test]
    fn member_keys_have_exactly_one_slash() {
        assert_eq!(
            member_name("members/a").map(|n| n.to_string()),
            Some("a".to_owned())
        );
        for other in ["members/", "members/a/b", "members", "leader"] {
            assert_eq!(member_name(other), None, "{other}");
        }
    }
}
