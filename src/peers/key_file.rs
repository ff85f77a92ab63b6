//! A member's file with the key of the REST API. It serves a member that starts while the store is away, and the router beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use howdah_config::secrets;
use howdah_core::cluster::{ApiKey, Cluster};
use howdah_core::types::MemberName;
use serde_json::{Value, json};

/// What a member remembers of the store about the callers of its REST API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownCallers {
    pub key: Option<ApiKey>,
    /// The members that send the key.
    pub with_key: BTreeSet<MemberName>,
    /// The other members, with the URLs of their REST APIs.
    pub without_key: BTreeMap<MemberName, String>,
}

/// Base backups leave out this directory's contents, so neither a clone nor a restored copy gets the key.
fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(secrets::COPY_DIR).join("howdah.api-key")
}

impl KnownCallers {
    /// Takes in a snapshot of the store. A leader that has lost the store has no member document any more and still calls, so members count for as
    /// long as failsafe mode or the record of primaries without a lease names them.
    pub fn learn(&mut self, cluster: &Cluster, failsafe_mode: bool) {
        let topology = cluster.failsafe.iter().flatten().filter(|_| failsafe_mode);
        let unleased = cluster.primaries.unleased.iter();
        let listed = cluster.members.iter();
        let named: BTreeMap<&MemberName, &String> = topology
            .chain(unleased.map(|(name, it)| (name, &it.api_url)))
            .chain(listed.filter_map(|(name, it)| Some((name, it.api_url.as_ref()?))))
            .collect();
        let (with_key, without_key): (Vec<_>, Vec<_>) = named
            .into_iter()
            .map(|(name, url)| (name.clone(), url.clone()))
            .partition(|(name, _)| match cluster.members.get(name) {
                Some(member) => member.sends_api_key,
                None => self.with_key.contains(name),
            });
        self.with_key = with_key.into_iter().map(|(name, _)| name).collect();
        self.without_key = without_key.into_iter().collect();
        self.key = cluster.api_key.clone().or(self.key.take());
    }

    /// Reads the file. Without a readable one, nothing is known. It blocks.
    #[must_use]
    pub fn read(data_dir: &Path) -> KnownCallers {
        let text = std::fs::read(path(data_dir)).unwrap_or_default();
        let kept: Value = serde_json::from_slice(&text).unwrap_or_default();
        let with_key = kept["with_key"].as_array().into_iter().flatten();
        let without_key = kept["without_key"].as_object().into_iter().flatten();
        KnownCallers {
            key: kept["key"].as_str().and_then(ApiKey::parse),
            with_key: with_key
                .filter_map(|name| MemberName::new(name.as_str()?).ok())
                .collect(),
            without_key: without_key
                .filter_map(|(name, url)| {
                    Some((
                        MemberName::new(name.as_str()).ok()?,
                        url.as_str()?.to_owned(),
                    ))
                })
                .collect(),
        }
    }

    /// Writes the file. It blocks.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let without_key = self.without_key.iter();
        let kept = json!({
            "key": self.key.as_ref().map(ApiKey::expose),
            "with_key": Vec::from_iter(self.with_key.iter().map(MemberName::as_str)),
            "without_key": BTreeMap::from_iter(without_key.map(|(name, url)| (name.as_str(), url))),
        });
        secrets::place(&path(data_dir), kept.to_string().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::cluster::Member;

    use super::*;

    #[test]
    fn a_member_whose_document_has_expired_stays_what_it_was() {
        let name = |name: &str| MemberName::new(name).unwrap();
        let member = |id: &str, sends_api_key| Member {
            api_url: Some(format!("http://{id}:8008/patroni")),
            sends_api_key,
            ..Member::unknown(name(id))
        };
        let members = [member("new", true), member("old", false)];
        let topology = members.iter().cloned();
        let mut cluster = Cluster {
            api_key: ApiKey::parse(&"k".repeat(32)),
            failsafe: Some(topology.map(|it| (it.name, it.api_url.unwrap())).collect()),
            members: members.map(|it| (it.name.clone(), it)).into(),
            ..Cluster::default()
        };
        let mut known = KnownCallers::default();
        known.learn(&cluster, true);
        let listed = known.clone();
        assert_eq!(Vec::from_iter(listed.without_key.keys()), [&name("old")]);

        (cluster.members, cluster.api_key) = Default::default();
        known.learn(&cluster, true);
        assert_eq!(known, listed);

        let data_dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(data_dir.path().join(secrets::COPY_DIR)).unwrap();
        known.write(data_dir.path()).unwrap();
        assert_eq!(KnownCallers::read(data_dir.path()), listed);

        // The topology stays in the store when failsafe mode is turned off.
        known.learn(&cluster, false);
        assert!(known.without_key.is_empty());
    }
}
