//! Records, beside each member's document, how a store without a password has admitted that member.
//!
//! A member that is only a client of the store cannot be told from a stranger, least of all with a new volume. A refusal would cost it the leader
//! key, so a store that may have such members stays open until it gets a password.

use std::collections::BTreeMap;

use howdah_core::cluster::wire::MEMBERS;
use howdah_member::dcs::Document;

use super::state::{Action, Change, StoredKey};

/// Follows the key of the member's document. Readers of the cluster ignore keys below a member's.
const SUFFIX: &str = "/admitted-as";

/// What a member is to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admitted {
    Node,
    /// A client on the host of a node.
    Neighbour,
    /// A client that only an open store admits.
    Stranger,
}

impl Admitted {
    fn text(self) -> &'static str {
        match self {
            Admitted::Node => "node",
            Admitted::Neighbour => "neighbour",
            Admitted::Stranger => "stranger",
        }
    }
}

/// The name in the key of a member's document.
fn member(key: &str) -> Option<&str> {
    let (folder, name) = key.split_at(key.rfind('/')? + 1);
    folder.strip_suffix(MEMBERS)?.ends_with('/').then_some(name)
}

/// Adds the record to a write of a member's document, unless the store has it already.
pub(super) fn add(action: &mut Action, admitted: Admitted, records: &BTreeMap<String, StoredKey>) {
    let Action::Write { changes, .. } = action else {
        return;
    };
    let [Change::Put { key, .. }] = changes.as_slice() else {
        return;
    };
    let record = format!("{key}{SUFFIX}");
    // The neighbour of one node may be a stranger to the next.
    let stays = |it: &StoredKey| it.value == admitted.text() || admitted == Admitted::Neighbour;
    if member(key).is_some() && !records.get(&record).is_some_and(stays) {
        changes.push(Change::permanent(record, admitted.text()));
    }
}

/// Says why the store must admit strangers, if it must. A witness cannot tell whether the members of a stopped cluster are nodes.
pub(super) fn why_open(records: &BTreeMap<String, StoredKey>, is_witness: bool) -> Option<String> {
    records.iter().find_map(|(key, record)| {
        if let Some(name) = key.strip_suffix(SUFFIX).and_then(member) {
            let is_stranger = record.value == Admitted::Stranger.text();
            return is_stranger.then(|| {
                format!("the member {name} is or was its client, and not one of its nodes")
            });
        }
        let cluster = key
            .strip_suffix(Document::Initialize.key())
            .filter(|it| is_witness && it.ends_with('/'))?;
        let is_recorded = |key: &String| key.starts_with(cluster) && key.ends_with(SUFFIX);
        (!records.keys().any(is_recorded))
            .then(|| format!("no member of {cluster} has called since the update"))
    })
}
