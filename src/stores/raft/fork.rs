//! Rewrites the state of a store for `continue-alone`.

use std::collections::BTreeSet;

use super::state::{Change, REPLACED_PREFIX, State};
use crate::cluster::{Cluster, wire};
use crate::stores::{AloneRequest, Document};
use crate::types::Revision;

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
        let mut changes = Vec::new();
        for prefix in prefixes {
            let key = |document: Document| format!("{prefix}{}", document.key());
            let cluster = self.cluster(prefix);
            let (primaries, status) = cluster.forked(identity.to_owned(), request.intent);
            changes.extend([
                Change::permanent(key(Document::Primaries), &wire::primaries_text(&primaries)),
                Change::permanent(key(Document::Status), &wire::status_text(&status)),
            ]);
        }
        (self.records)
            .retain(|key, _| prefix_of(key).is_some() || key.starts_with(REPLACED_PREFIX));
        if let Some(old) = self.identity.replace(identity.to_owned()) {
            changes.push(Change::permanent(format!("{REPLACED_PREFIX}{old}"), ""));
        }
        for change in changes {
            self.change(index, change);
        }
    }
}
