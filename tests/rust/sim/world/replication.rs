//! The periodic tick: sessions expire, clients commit, standbys receive WAL, and commits are acknowledged.

use std::collections::BTreeMap;

use howdah_core::ha::observation::{
    Acknowledged, Connection, Replication, SenderSyncState, Synchronous, Upstream,
};
use howdah_core::types::{Lsn, Moment};

use super::{TICK, World};
use crate::invariants;
use crate::postgres::{Pg, Server};
use crate::synchronous::Rule;

/// A replication connection as the sending server sees it. It may outlive the receiver.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sender {
    pub(super) flushed: u64,
    /// If the receiver is gone, when the sending server will notice.
    noticed: Option<Moment>,
}

impl World {
    pub(super) fn tick(&mut self) {
        // Most of a run is quiet, and takes less time to simulate in longer steps.
        let (is_quiet, ticks) = match &self.production {
            Some(_) if self.changed_within(3000) => (false, 2),
            None if self.healed.is_none() || self.changed_within(3000) => (false, 1),
            Some(_) | None => (true, 8),
        };
        self.soon(ticks * TICK, World::tick);
        self.tend_store();
        self.expire_sessions();
        for node in &mut self.nodes {
            node.superseded &= node.may_write(self.now);
        }
        for node in 0..self.nodes.len() {
            if self.writes(node) {
                let bytes = self.rng.between(8, 200 * ticks);
                self.nodes[node].pg.end += self.unusual_load(node, ticks * TICK).unwrap_or(bytes);
                self.archive(node);
            }
            self.replicate(node, is_quiet, ticks * TICK);
            self.recycle_wal(node);
            self.replay(node);
        }
        let are_all_listed = self.store.cluster.members.len() == self.nodes.len();
        for node in &mut self.nodes {
            if !are_all_listed && !self.store.cluster.members.contains_key(&node.name) {
                node.known_since = self.now;
            }
        }
        self.tend_remote();
        invariants::track_isolation(self);
        let sources: Vec<_> = (0..self.nodes.len())
            .map(|node| self.source_of(node))
            .collect();
        for node in 0..self.nodes.len() {
            if self.nodes[node].pg.server == Server::Up {
                self.tend_senders(node, &sources);
                if self.writes(node) {
                    self.acknowledge(node);
                    self.decode(node);
                }
            }
        }
    }

    /// Whether clients can write to this node now.
    pub(crate) fn writes(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        n.pg.accepts_writes()
            && !n.pg.never_led
            && !self.stands_still(node)
            && !self.is_disk_full(node)
    }

    fn replicate(&mut self, node: usize, is_quiet: bool, millis: u64) {
        let n = &self.nodes[node];
        if n.pg.server != Server::Up || !n.pg.recovery || self.stands_still(node) {
            return;
        }
        if let Some(Upstream::Remote { .. }) = &n.pg.follows {
            self.receive_from_remote(node);
            return;
        }
        if n.tags.nostream {
            self.restore_wal(node);
            return;
        }
        let source = match &n.pg.follows {
            Some(Upstream::Member { name, .. }) => self.index(name),
            Some(Upstream::Remote { .. } | Upstream::Nobody) | None => None,
        };
        let ready = source.filter(|source| {
            let s = &self.nodes[*source];
            *source != node
                && self.can_copy(node, *source)
                && !self.is_disk_full(node)
                && !self.lacks_slot(*source, node)
                && !self.has_removed_wal(*source, node)
                && s.pg.server == Server::Up
                && self.now >= s.halted_until
                && n.pg.may_stream_from(&s.pg)
        });
        let Some(source) = ready else {
            self.nodes[node].pg.streaming = false;
            return;
        };
        if !n.pg.links_to(&self.nodes[source].pg) {
            self.nodes[node].pg.streaming = false;
            return;
        }
        let pg = &mut self.nodes[node].pg;
        (pg.streaming, pg.was_primary) = (true, false);
        invariants::received(self, node);
        if self.now < self.nodes[node].lags_until
            || (self.nodes[node].slow && !is_quiet && self.rng.per_mille(900))
        {
            return;
        }
        let end = self.nodes[source].pg.end;
        let part = match self.rng.below(8) {
            0 => return,
            1 | 2 => {
                let missing = end.saturating_sub(self.nodes[node].pg.end);
                end - self.rng.below(missing + 1)
            }
            _ => end,
        };
        let most = self.capacity(millis).map(|it| self.nodes[node].pg.end + it);
        self.receive(node, source, part.min(most.unwrap_or(part)));
    }

    /// See `Local::missing_wal`.
    pub(super) fn missing_wal(&self, node: usize) -> Option<String> {
        let pg = &self.nodes[node].pg;
        let Some(Upstream::Member { name, .. }) = &pg.follows else {
            return None;
        };
        let source = self
            .index(name)
            .filter(|it| self.can_copy(node, *it) && self.nodes[*it].pg.answers())?;
        (pg.answers() && self.has_removed_wal(source, node)).then(|| pg.end.to_string())
    }

    /// Advances the remote cluster. It writes WAL if it is a primary, and otherwise receives WAL from this cluster's leader.
    fn tend_remote(&mut self) {
        if !self.remote.recovery {
            self.remote.end += 50;
            self.archive_remote();
            return;
        }
        let Some(leader) = self.leader().filter(|leader| self.nodes[*leader].up) else {
            return;
        };
        let pg = &self.nodes[leader].pg;
        if pg.server == Server::Up && self.remote.is_prefix_of(pg) {
            let pg = pg.clone();
            self.remote.receive(&pg, pg.end);
        }
    }

    /// Turns the cluster into a standby cluster. The remote site starts as a standby of this cluster that lags by `behind` bytes, and is promoted at
    /// once if `promoted` is set.
    pub(crate) fn demote_cluster(&mut self, promoted: bool, behind: u64) {
        let Some(leader) = self.leader() else {
            return;
        };
        let generation = self.remote.generation;
        let source = self.nodes[leader].pg.clone();
        let begin = source.history.last().map_or(0, |segment| segment.start);
        self.remote = Pg {
            server: Server::Up,
            recovery: true,
            end: source.end.saturating_sub(behind).max(begin),
            generation,
            ..source
        };
        if promoted {
            self.promote_remote();
        }
        self.planned = None;
        self.store.dynamic.standby_cluster = true;
        self.converted = Some(self.now);
        self.notify_all();
    }

    /// Promotes the remote site. Its timeline gets a number that this cluster never reaches, because two timelines with the same number cannot be
    /// distinguished.
    pub(crate) fn promote_remote(&mut self) {
        if self.remote.recovery {
            let branch = self.unique();
            self.remote.reserved = self.remote.timeline() + 21;
            self.remote.open_timeline(branch);
            // A timeline begins with the record that ends the recovery.
            self.remote.end += 1;
        }
    }

    /// Turns the standby cluster into an independent cluster.
    pub(crate) fn promote_cluster(&mut self) {
        self.planned = None;
        self.store.dynamic.standby_cluster = false;
        self.converted = Some(self.now);
        self.notify_all();
    }

    fn receive_from_remote(&mut self, node: usize) {
        let (pg, remote) = (&mut self.nodes[node].pg, &self.remote);
        pg.streaming = pg.is_prefix_of(remote) && pg.may_stream_from(remote);
        if pg.streaming {
            pg.was_primary = false;
            if pg.end < remote.end {
                self.nodes[node].moved = self.now;
            }
            self.nodes[node].pg.receive(&self.remote, self.remote.end);
        }
    }

    /// Lets `node` receive the WAL of `source` up to `upto`.
    pub(super) fn receive(&mut self, node: usize, source: usize, upto: u64) {
        if self.nodes[node].pg.end < upto {
            self.nodes[node].moved = self.now;
        }
        let history = std::mem::take(&mut self.nodes[source].pg.history);
        self.nodes[node].pg.receive_history(&history, upto);
        self.nodes[source].pg.history = history;
    }

    /// The member from which `standby` streams.
    pub(super) fn source_of(&self, standby: usize) -> Option<usize> {
        let pg = &self.nodes[standby].pg;
        match &pg.follows {
            Some(Upstream::Member { name, .. }) if pg.streaming => self.index(name),
            _ => None,
        }
    }

    /// `sources` holds the node from which each node streams.
    fn tend_senders(&mut self, node: usize, sources: &[Option<usize>]) {
        for (other, source) in sources.iter().enumerate() {
            let o = &self.nodes[other];
            if *source == Some(node) {
                let (flushed, noticed) = (o.pg.end, None);
                self.nodes[node]
                    .senders
                    .insert(other, Sender { flushed, noticed });
                let [sender, receiver] = self.nodes.get_disjoint_mut([node, other]).expect("two");
                if let Some(at) = sender.pg.slots.get_mut(receiver.name.as_str()) {
                    *at = flushed;
                }
                continue;
            }
            let Some(sender) = self.nodes[node].senders.get(&other).copied() else {
                continue;
            };
            let reset = o.up && self.can_copy(other, node);
            // A closed connection is noticed at once, and a silent one within `wal_sender_timeout`.
            let noticed = match sender.noticed {
                Some(noticed) => noticed,
                None => self.now + std::time::Duration::from_millis(self.rng.between(0, 6000)),
            };
            if reset || self.now >= noticed {
                self.nodes[node].senders.remove(&other);
            } else {
                let noticed = Some(noticed);
                self.nodes[node]
                    .senders
                    .insert(other, Sender { noticed, ..sender });
            }
        }
    }

    /// Acknowledges to clients the commits that satisfy `synchronous_standby_names`.
    pub(super) fn acknowledge(&mut self, node: usize) {
        let n = &self.nodes[node];
        let confirmed = |names: &str| match Rule::read(names) {
            None => Some(n.pg.end),
            Some(rule) => rule.confirmed(&self.flushed(node)),
        };
        let mut upto = confirmed(&n.pg.names);
        // A server process that has not yet read the new value still uses the previous one.
        if let Some((names, until)) = &n.pg.names_before
            && self.now < *until
        {
            upto = upto.max(confirmed(names));
        }
        let upto = upto.map_or(0, |upto| upto.min(n.pg.end));
        if upto > n.pg.told {
            self.nodes[node].pg.told = upto;
            invariants::committed(self, node);
            invariants::acknowledged(self, node, upto);
        }
    }

    fn flushed(&self, node: usize) -> BTreeMap<&str, u64> {
        self.nodes[node]
            .senders
            .iter()
            .map(|(other, sender)| (self.nodes[*other].name.as_str(), sender.flushed))
            .collect()
    }

    /// Returns what a query of `pg_stat_replication` and `synchronous_standby_names` would show.
    pub(super) fn replication(&self, node: usize) -> Option<Replication> {
        let pg = &self.nodes[node].pg;
        if pg.server != Server::Up {
            return None;
        }
        let (flushed, rule) = (self.flushed(node), Rule::read(&pg.names));
        let standbys = flushed
            .iter()
            .map(|(name, position)| Connection {
                name: (*name).to_owned(),
                streaming: true,
                standing: rule
                    .as_ref()
                    .map_or(SenderSyncState::Async, |rule| rule.standing(name, &flushed)),
                written: Some(Lsn(*position)),
                flushed: Some(Lsn(*position)),
                replayed: Some(Lsn(*position)),
            })
            .collect();
        Some(Replication {
            at: self.nodes[node].clock.read(self.now),
            names: pg.names.clone(),
            acknowledged: Acknowledged::Flushed,
            standbys,
            checkpointing: false,
        })
    }

    /// Whether `from` has a live replication connection to the standby `to`.
    pub(crate) fn sends_to(&self, from: usize, to: usize) -> bool {
        let sender = self.nodes[from].senders.get(&to);
        sender.is_some_and(|sender| sender.noticed.is_none())
    }

    /// Whether the configuration in the store has a synchronous mode on.
    pub(crate) fn is_synchronous(&self) -> bool {
        self.store.dynamic.synchronous != Synchronous::Off
    }
}
