//! Random variation between runs, apart from faults: versions, tags, backups, and how the cluster is created.

use std::collections::BTreeMap;

use super::World;
use crate::postgres::{Pg, Segment};
use crate::rng::Rng;

/// The size of a simulated WAL segment, in bytes. The archive holds only complete segments.
const SEGMENT: u64 = 4_000;

/// Copies of the data outside the members.
#[derive(Debug, Default)]
pub(crate) struct Backups {
    /// The cluster is created from a backup of another cluster.
    pub(crate) creates: bool,
    /// The latest backup of this cluster, from which members can be restored.
    pub(crate) backup: Option<Pg>,
    archive: Archive,
    /// The archive of the remote cluster that a standby cluster follows.
    remote_archive: Archive,
}

/// A WAL archive. Maps the branch of a history's last timeline to that history and the position up to which it is archived.
#[derive(Debug, Default)]
struct Archive(BTreeMap<u64, (Vec<Segment>, u64)>);

impl Archive {
    fn take(&mut self, pg: &Pg) {
        let end = pg.end / SEGMENT * SEGMENT;
        if let Some(last) = pg.history.last().filter(|last| end > last.start) {
            let (_, upto) = self
                .0
                .entry(last.branch)
                .or_insert_with(|| (pg.history.clone(), end));
            *upto = end.max(*upto);
        }
    }
}

impl World {
    pub(super) fn vary(&mut self, mut chance: Rng) {
        self.decodes = chance.per_mille(250);
        // Before PostgreSQL 13 a standby is restarted to follow another server.
        self.allowed.reloads = chance.per_mille(850);
        self.allowed.restore = chance.per_mille(150);
        self.elsewhere.creates = chance.per_mille(150);
        for node in &mut self.nodes {
            node.tags.clonefrom = chance.per_mille(150);
        }
        let archives = chance.per_mille(150);
        if let Some(last) = self.nodes.get_mut(2..).and_then(<[_]>::last_mut)
            && archives
            && last.tags.replicatefrom.is_none()
        {
            last.tags.nostream = true;
        }
    }

    /// Archives a primary's WAL, and occasionally takes a base backup.
    pub(super) fn archive(&mut self, node: usize) {
        self.close_segments(node);
        let pg = &self.nodes[node].pg;
        if self.allowed.restore && self.rng.per_mille(2) {
            self.elsewhere.backup = Some(pg.clone());
        }
        if self.nodes.iter().any(|node| node.tags.nostream) {
            self.elsewhere.archive.take(pg);
        }
    }

    /// Archives the remote primary's WAL, while this cluster is a standby cluster.
    pub(super) fn archive_remote(&mut self) {
        if self.store.dynamic.standby_cluster {
            self.elsewhere.remote_archive.take(&self.remote);
        }
    }

    /// Restores WAL from the archive for a standby that does not stream. It follows the latest timeline that continues its own history.
    pub(super) fn restore_wal(&mut self, node: usize) {
        let pg = &self.nodes[node].pg;
        let continues = |(history, end): &&(Vec<Segment>, u64)| {
            *end >= pg.end
                && history.starts_with(&pg.history)
                && pg.common_end(history, *end) == pg.end
        };
        let archive = if self.store.dynamic.standby_cluster {
            &self.elsewhere.remote_archive
        } else {
            &self.elsewhere.archive
        };
        let latest = archive
            .0
            .values()
            .filter(continues)
            .max_by_key(|(history, end)| {
                (history.last().map_or(0, |segment| segment.timeline), *end)
            });
        let Some((history, end)) = latest.cloned() else {
            return;
        };
        let n = &mut self.nodes[node];
        if n.pg.end < end {
            n.moved = self.now;
        }
        n.pg.receive_history(&history, end);
    }
}
