//! Restores a new cluster from another cluster's archive, and reports what it contains.

use std::path::PathBuf;

use testkit::members::Member as _;

use crate::ask::{Checked, rows, until};
use crate::cluster::Cluster;
use crate::model::Rows;
use crate::returns::RestoreSpec;
use crate::site::{second_repository, small};

/// The outcome of a restore into a new cluster.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The cluster takes writes and has these rows.
    Restored(Rows),
    /// The member exited for this reason.
    Refused(String),
}

/// Restores a new cluster from `repositories`. Without a `restore_spec`, all archived WAL is replayed.
pub(crate) fn restore(
    repositories: &[PathBuf],
    restore_spec: Option<&RestoreSpec>,
) -> Checked<Outcome> {
    let mut copy = Cluster::prepare(1);
    let node = &mut copy.nodes[0];
    small(node);
    let mut set = |name: &str, value: &str| {
        node.environment
            .insert(format!("PATRONI_{name}"), value.to_owned());
    };
    set("SCOPE", "copy");
    set("RESTORE_FROM", &repositories[0].display().to_string());
    set("RESTORE_STANZA", "demo");
    if let Some(restore_spec) = restore_spec {
        let target = format!("RESTORE_TARGET_{}", restore_spec.kind.to_uppercase());
        set(&target, &restore_spec.value);
    }
    if let Some(second) = repositories.get(1) {
        second_repository(node, second);
    }
    node.start();
    until("a new cluster is made", || {
        if copy.nodes[0].has_ended() {
            let log = copy.nodes[0].log();
            let reason = log.lines().rev().find(|line| line.contains("CRITICAL"));
            let reason = reason.unwrap_or("it ended without a reason").to_owned();
            return Some(Outcome::Refused(reason));
        }
        rows(&copy.nodes[0]).map(Outcome::Restored)
    })
}
