//! Rewrites the state of a store for `continue-alone`.

use std::collections::{BTreeMap, BTreeSet};

use howdah_core::cluster::{Cluster, ForkKind, Initialize, wire};
use howdah_core::member_state::StoreCopy;
use howdah_core::types::Revision;
use howdah_member::dcs::Document;

use super::state::{Change, REPLACED_PREFIX, State, StoredKey};
use crate::AloneRequest;

/// The documents that still hold once the other members are given up.
const KEPT: [Document; 4] = [
    Document::Config,
    Document::Initialize,
    Document::History,
    Document::Primaries,
];

/// The path of the cluster, if the key is one of its [`KEPT`] documents.
fn prefix_of(key: &str) -> Option<&str> {
    let prefix = KEPT.iter().find_map(|it| key.strip_suffix(it.key()))?;
    (prefix.ends_with('/') && !prefix.ends_with("/members/")).then_some(prefix)
}

/// Whether [`ancestry`] reads this key. None of these holds a secret.
pub(super) fn tells_ancestry(key: &str) -> bool {
    key.starts_with(REPLACED_PREFIX)
        || (prefix_of(key).is_some() && key.ends_with(Document::Primaries.key()))
}

/// Describes what a store with these records replaces or is a copy of. The other fields have their defaults.
pub(super) fn ancestry(records: &BTreeMap<String, StoredKey>) -> StoreCopy {
    let mut copy = StoreCopy::default();
    for (key, record) in records {
        copy.replaces
            .extend(key.strip_prefix(REPLACED_PREFIX).map(str::to_owned));
        if key.ends_with(Document::Primaries.key())
            && let Some(fork) = wire::parse_primaries(&record.value, Revision(record.revision)).fork
        {
            match fork.kind {
                ForkKind::Successor => copy.replaces.extend(fork.copied_from),
                ForkKind::Copy => copy.copied_from.extend(fork.copied_from),
            }
        }
    }
    copy
}

impl State {
    pub(super) fn cluster(&self, prefix: &str) -> Cluster {
        wire::assemble(self.records.iter().filter_map(|(key, record)| {
            Some(wire::Entry {
                key: key.strip_prefix(prefix)?,
                value: &record.value,
                revision: Revision(record.revision),
                session: None,
            })
        }))
    }

    /// Makes this the state of the store `identity`, as of `index`. Each Citus group is a cluster of its own.
    pub(super) fn fork(&mut self, identity: &str, request: &AloneRequest, index: u64) {
        let known = self.records.keys().filter_map(|key| prefix_of(key));
        let prefixes: BTreeSet<&str> = known.chain(request.prefix.as_deref()).collect();
        let mut ancestors = ancestry(&self.records).replaces;
        ancestors.extend(self.identity.replace(identity.to_owned()));
        let mut changes = Vec::new();
        if !request.intent.is_copy() {
            changes.extend(
                (ancestors.iter())
                    .map(|it| Change::permanent(format!("{REPLACED_PREFIX}{it}"), "")),
            );
        }
        for prefix in prefixes {
            let key = |document: Document| format!("{prefix}{}", document.key());
            let cluster = self.cluster(prefix);
            let (primaries, status) =
                cluster.forked(identity.to_owned(), request.intent, &ancestors);
            // The member that was creating the cluster is given up too.
            if cluster.initialize == Initialize::InProgress {
                changes.push(Change::Delete(key(Document::Initialize)));
            }
            if let Some(config) = &request.config
                && request.prefix.as_deref() == Some(prefix)
            {
                changes.push(Change::permanent(key(Document::Config), config));
            }
            changes.extend([
                Change::permanent(key(Document::Primaries), &wire::primaries_text(&primaries)),
                Change::permanent(key(Document::Status), &wire::status_text(&status)),
            ]);
        }
        self.records.retain(|key, _| prefix_of(key).is_some());
        for change in changes {
            self.change(index, change);
        }
    }
}
