//! Records, beside each member's document, how a store without a password has admitted that member.
//!
//! A member that is only a client of the store is admitted once the store knows where it is ([`Whereabouts`]). Until then it cannot be told from a
//! stranger. A refusal would cost it the leader key, so the store stays open for that long.

use std::collections::BTreeMap;

use howdah_core::cluster::wire::MEMBERS;
use howdah_member::dcs::Document;
use serde::{Deserialize, Serialize};

use super::state::{Action, Change, StoredKey};

/// Follows the key of the member's document. Readers of the cluster ignore keys below a member's.
const SUFFIX: &str = "/admitted-as";
/// The same for a client's [`Whereabouts`].
const WHEREABOUTS: &str = "/whereabouts";

/// What a member is to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admitted {
    Node,
    /// A client on the host of a node, or at the [`Whereabouts`] of a member.
    Neighbour,
    /// A client on another host. The record keeps this word once its whereabouts are known, so that the last release admits it after a rollback.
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

/// How a member that is only a client is recognised. Nothing of it is on the member's volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Whereabouts {
    /// It calls from an address of one of these hosts.
    Hosts(Vec<String>),
    /// NAT hides its address. The REST API at this URL shows the digest of its token.
    BehindNat(String),
}

/// The name in the key of a member's document.
pub(super) fn member(key: &str) -> Option<&str> {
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

/// The write that records where the client with this document is, or that nobody knows. Returns `None` if the store says so already.
pub(super) fn locate(
    key: &str,
    found: Option<&Whereabouts>,
    records: &BTreeMap<String, StoredKey>,
) -> Option<Action> {
    let record = format!("{key}{WHEREABOUTS}");
    let changes = match found.and_then(|it| serde_json::to_string(it).ok()) {
        _ if whereabouts(key, records).as_ref() == found => return None,
        Some(text) => vec![
            Change::permanent(format!("{key}{SUFFIX}"), Admitted::Stranger.text()),
            Change::permanent(record, &text),
        ],
        None => vec![Change::Delete(record)],
    };
    let guards = Vec::new();
    Some(Action::Write { guards, changes })
}

fn whereabouts(key: &str, records: &BTreeMap<String, StoredKey>) -> Option<Whereabouts> {
    serde_json::from_str(&records.get(&format!("{key}{WHEREABOUTS}"))?.value).ok()
}

/// The key of each member that is or was a client on another host, with its whereabouts if they are known.
pub(super) fn clients(
    records: &BTreeMap<String, StoredKey>,
) -> impl Iterator<Item = (&str, Option<Whereabouts>)> {
    let strangers = records
        .iter()
        .filter(|(_, record)| record.value == Admitted::Stranger.text());
    let keys = strangers.filter_map(|(key, _)| key.strip_suffix(SUFFIX));
    keys.map(|key| (key, whereabouts(key, records)))
}

/// The name of a client whose whereabouts are not known.
pub(super) fn unlocated(records: &BTreeMap<String, StoredKey>) -> Option<&str> {
    let mut unknown = clients(records).filter(|(_, whereabouts)| whereabouts.is_none());
    unknown.find_map(|(key, _)| member(key))
}

/// Whether the store has a cluster without a record of any member, as early releases have left it. A witness cannot tell whether those are nodes.
pub(super) fn has_unrecorded_cluster(records: &BTreeMap<String, StoredKey>) -> bool {
    let clusters = records
        .keys()
        .filter_map(|key| key.strip_suffix(Document::Initialize.key()));
    clusters.filter(|it| it.ends_with('/')).any(|cluster| {
        let is_recorded = |key: &String| key.starts_with(cluster) && key.ends_with(SUFFIX);
        !records.keys().any(is_recorded)
    })
}
