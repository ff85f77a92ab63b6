//! The state machine and its snapshots.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::path::Path;
use std::sync::{Arc, Mutex};

use howdah_core::member_state::{LogHistory, StoreCopy};
use howdah_core::mutex::lock;
use howdah_core::types::Moment;
use howdah_member::dcs::DiskTrouble;
use openraft::storage::RaftStateMachine;
use openraft::{
    EntryPayload, ErrorSubject, ErrorVerb, LogId, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
    StoredMembership,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::super::election_timeout::FlushLatency;
use super::super::state::{Applied, Outcome, Renewals, State};
use super::{
    Directory, Entry, HEADER_BYTES, Membership, NodeId, Result, TypeConfig, blocking, frame,
    io_corrupt, replace, storage_error, unframe,
};

/// The applied state, shared with all its readers.
pub(crate) struct Shared {
    applied: Mutex<AppliedState>,
    /// When each entry that is not applied yet was written to this node's log, by index.
    pub(super) written: Mutex<BTreeMap<u64, (LogId<NodeId>, Moment)>>,
    pub(crate) last_written: watch::Sender<Option<LogId<NodeId>>>,
    pub(super) clock: fn() -> Moment,
    /// Counts the changes that are visible to readers.
    pub changes: watch::Sender<u64>,
    /// Index up to which the log is applied.
    pub index: watch::Sender<u64>,
    /// How long the recent flushes of the log took.
    pub(crate) flush_latency: watch::Sender<FlushLatency>,
    pub(super) last_write: Mutex<LastWrite>,
    /// An artificial delay for each write to the log.
    #[cfg(test)]
    pub lag: Mutex<std::time::Duration>,
}

/// The last write to the log.
#[derive(Debug, Clone, Copy)]
pub(super) enum LastWrite {
    Began(Moment),
    Done,
    Failed,
}

/// The applied state and its position in the log.
#[derive(Default)]
pub(crate) struct AppliedState {
    pub state: State,
    /// When keys were renewed, as far as this node knows.
    pub(crate) renewals: Renewals,
    /// The last entry in `state`.
    pub last: Option<LogId<NodeId>>,
    pub(super) membership: Membership,
}

impl AppliedState {
    pub(super) fn of(snapshot: Option<SnapshotFile>) -> AppliedState {
        snapshot.map_or_else(AppliedState::default, |stored| AppliedState {
            state: stored.state,
            renewals: Renewals::default(),
            last: stored.meta.last_log_id,
            membership: stored.meta.last_membership,
        })
    }

    fn apply(&mut self, entry: Entry) -> Applied {
        let index = entry.log_id.index;
        self.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => self.state.begin_term(index),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            EntryPayload::Normal(command) => return self.state.apply(index, command),
        }
        Applied {
            outcome: Outcome::Done(index),
            visible: false,
        }
    }

    /// Applies those of the entries that come after the last applied one.
    pub(super) fn apply_new<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        for entry in entries {
            if Some(entry.log_id.index) > self.last.map(|last| last.index) {
                self.apply(entry.clone());
            }
        }
    }

    pub(crate) fn history(&self) -> LogHistory {
        LogHistory {
            applied: self.last.map_or(0, |last| last.index),
            marks: self.state.marks.clone(),
        }
    }

    /// Describes the state for the roll call, or returns `None` before the store is formed.
    pub(crate) fn copy(&self) -> Option<StoreCopy> {
        let (membership, last) = (self.membership.membership(), self.last?);
        let voters = (membership.voter_ids()).filter_map(|id| membership.get_node(&id));
        Some(StoreCopy {
            identity: self.state.identity.clone()?,
            voters: voters.map(|node| node.addr.clone()).collect(),
            last: (last.leader_id.term, last.index),
            history: self.history(),
            ..super::super::fork::ancestry(&self.state.records)
        })
    }
}

impl Shared {
    pub(crate) fn new(clock: fn() -> Moment) -> Arc<Shared> {
        Arc::new(Shared {
            applied: Mutex::default(),
            written: Mutex::default(),
            last_written: watch::Sender::default(),
            clock,
            changes: watch::Sender::new(0),
            index: watch::Sender::new(0),
            flush_latency: watch::Sender::default(),
            last_write: Mutex::new(LastWrite::Done),
            #[cfg(test)]
            lag: Mutex::default(),
        })
    }

    pub(crate) fn disk_trouble(&self) -> Option<DiskTrouble> {
        const SLOW: std::time::Duration = std::time::Duration::from_millis(200);

        match *lock(&self.last_write) {
            LastWrite::Began(at) if (self.clock)().since(at) > SLOW => Some(DiskTrouble::IsSlow),
            LastWrite::Failed => Some(DiskTrouble::Fails),
            LastWrite::Began(_) | LastWrite::Done => None,
        }
    }

    /// Calls `look` with the state locked, so `look` must be quick.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&AppliedState) -> T) -> T {
        look(&lock(&self.applied))
    }

    /// The term and the index of the log's last entry.
    pub(crate) fn last_written(&self) -> Option<(u64, u64)> {
        let last = *self.last_written.borrow();
        last.map(|it| (it.leader_id.term, it.index))
    }

    /// Remembers when entries were written to the log, until they are applied.
    pub(super) fn written(&self, entries: &[Entry]) {
        let now = (self.clock)();
        let mut written = lock(&self.written);
        for entry in entries {
            written.insert(entry.log_id.index, (entry.log_id, now));
            self.last_written.send_replace(Some(entry.log_id));
        }
    }

    /// Changes the position, records renewals and wakes the waiting tasks. `change` returns the number of changes that are visible to readers.
    /// `entries` are the entries that `change` applies, and is empty for a snapshot.
    fn update(&self, entries: &[LogId<NodeId>], change: impl FnOnce(&mut AppliedState) -> u64) {
        let index = {
            let mut position = lock(&self.applied);
            let seen = change(&mut position);
            let AppliedState {
                state,
                renewals,
                last,
                ..
            } = &mut *position;
            let index = last.map_or(0, |last| last.index);
            let mut written = lock(&self.written);
            // Invariant: only the write time of the applied entry counts. A replaced entry of another term at the same index may be older than the
            // renewal.
            renewals.note(state, (self.clock)(), |renewed| {
                let (id, at) = written.get(&renewed)?;
                entries.contains(id).then_some(*at)
            });
            *written = written.split_off(&(index + 1));
            if seen > 0 {
                self.changes.send_modify(|n| *n = n.wrapping_add(seen));
            }
            index
        };
        self.index.send_replace(index);
    }
}

/// The contents of the snapshot file.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SnapshotFile {
    pub(super) meta: SnapshotMeta<NodeId, openraft::BasicNode>,
    pub(super) state: State,
}

impl SnapshotFile {
    fn index(&self) -> Option<u64> {
        self.meta.last_log_id.map(|it| it.index)
    }
}

/// The state machine. A new one is opened each time the node starts Raft.
#[derive(Clone)]
pub(crate) struct Machine {
    shared: Arc<Shared>,
    directory: Arc<Directory>,
    /// The last index in the snapshot on disk.
    pub(super) saved: watch::Sender<Option<u64>>,
}

impl Machine {
    /// Loads the snapshot from disk into `shared`.
    pub(crate) async fn open(
        directory: &Arc<Directory>,
        shared: &Arc<Shared>,
    ) -> io::Result<Machine> {
        let machine = Machine {
            shared: Arc::clone(shared),
            directory: Arc::clone(directory),
            saved: watch::Sender::default(),
        };
        let stored = machine.load().await?.map(|(stored, _)| stored);
        let index = stored.as_ref().and_then(SnapshotFile::index);
        machine.saved.send_replace(index);
        machine.restore(stored);
        Ok(machine)
    }

    fn restore(&self, stored: Option<SnapshotFile>) {
        self.shared.update(&[], |position| {
            *position = AppliedState::of(stored);
            1
        });
    }

    /// Writes a snapshot durably, unless the disk has a newer one. Returns the bytes that are sent to other nodes.
    async fn save(&self, stored: SnapshotFile) -> io::Result<Vec<u8>> {
        let (directory, index) = (Arc::clone(&self.directory), stored.index());
        let payload = blocking(move || {
            let mut bytes = Vec::new();
            frame(&stored, &mut bytes)?;
            let _saving = lock(&directory.saving);
            let present = read_snapshot(&directory.path).ok().flatten();
            if present.and_then(|(it, _)| it.index()) <= index {
                replace(&directory.path, "snapshot", &bytes)?;
            }
            Ok(bytes.split_off(HEADER_BYTES))
        });
        let payload = payload.await.inspect_err(|error| {
            let path = self.directory.path.display();
            tracing::error!("raft: cannot write the snapshot in {path}: {error}");
        })?;
        self.saved.send_modify(|saved| *saved = index.max(*saved));
        Ok(payload)
    }

    async fn load(&self) -> io::Result<Option<(SnapshotFile, Vec<u8>)>> {
        let directory = Arc::clone(&self.directory);
        blocking(move || read_snapshot(&directory.path)).await
    }
}

/// Reads the snapshot of a node's directory, and the bytes that are sent to other nodes. Blocking.
pub(super) fn read_snapshot(directory: &Path) -> io::Result<Option<(SnapshotFile, Vec<u8>)>> {
    let path = directory.join("snapshot");
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let payload = unframe(&bytes).ok_or_else(|| {
        io_corrupt(format!(
            "the Raft snapshot {} is damaged; move the directory away to let this node join again with an empty disk",
            path.display()
        ))
    })?;
    let stored = serde_json::from_slice(payload)?;
    Ok(Some((stored, payload.to_vec())))
}

/// Builds one snapshot of the state as it was when the builder was created.
pub(crate) struct Builder {
    machine: Machine,
    stored: Option<SnapshotFile>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>> {
        let stored = self.stored.take().ok_or_else(|| {
            storage_error(
                ErrorSubject::StateMachine,
                ErrorVerb::Read,
                io::Error::other("this snapshot was built before"),
            )
        })?;
        let meta = stored.meta.clone();
        let payload = self
            .machine
            .save(stored)
            .await
            .map_err(|e| storage_error(ErrorSubject::Snapshot(None), ErrorVerb::Write, e))?;
        Ok(Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(payload)),
        })
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId<NodeId>>, Membership)> {
        Ok(self
            .shared
            .read(|position| (position.last, position.membership.clone())))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let ids: Vec<LogId<NodeId>> = entries.iter().map(|entry| entry.log_id).collect();
        let mut outcomes = Vec::with_capacity(entries.len());
        self.shared.update(&ids, |position| {
            let mut visible = 0;
            for entry in entries {
                let applied = position.apply(entry);
                visible += u64::from(applied.visible);
                outcomes.push(applied.outcome);
            }
            visible
        });
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let stored = self.shared.read(|position| SnapshotFile {
            meta: SnapshotMeta {
                last_log_id: position.last,
                last_membership: position.membership.clone(),
                snapshot_id: position
                    .last
                    .map_or_else(|| "empty".to_owned(), |last| last.to_string()),
            },
            state: position.state.clone(),
        });
        Builder {
            machine: self.clone(),
            stored: Some(stored),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<NodeId, openraft::BasicNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<()> {
        let failed = |e| storage_error(ErrorSubject::Snapshot(None), ErrorVerb::Write, e);
        let stored: SnapshotFile =
            serde_json::from_slice(snapshot.get_ref()).map_err(|e| failed(e.into()))?;
        let stored = SnapshotFile {
            meta: meta.clone(),
            state: stored.state,
        };
        self.save(stored.clone()).await.map_err(failed)?;
        self.restore(Some(stored));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>> {
        let stored = self
            .load()
            .await
            .map_err(|e| storage_error(ErrorSubject::Snapshot(None), ErrorVerb::Read, e))?;
        Ok(stored.map(|(stored, payload)| Snapshot {
            meta: stored.meta,
            snapshot: Box::new(Cursor::new(payload)),
        }))
    }
}
