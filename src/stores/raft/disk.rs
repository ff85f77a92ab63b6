//! What a Raft node keeps on disk: its identity, its log with votes, and one snapshot.
//!
//! Everything that Raft must not forget is synced before it is acknowledged. A write that a crash cut off at the end of the log was never
//! acknowledged and is dropped at the next start. Damage anywhere else is an error and is never skipped. Blocking calls run on the blocking pool,
//! never on the runtime.

mod hole;
mod machine;
pub(crate) mod stored;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::ops::{Bound, RangeBounds};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use howdah_core::mutex::lock;
use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{
    EntryPayload, ErrorSubject, ErrorVerb, LogId, RaftLogReader, StorageError, StoredMembership,
    Vote,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, oneshot, watch};

use super::state::{Command, Outcome};

pub(crate) use machine::{Machine, Shared};

openraft::declare_raft_types!(
    /// The types with which openraft is instantiated.
    pub(crate) TypeConfig:
        D = Command,
        R = Outcome,
        NodeId = u64,
        Node = openraft::BasicNode,
        SnapshotData = Cursor<Vec<u8>>,
);

pub(crate) type NodeId = u64;
pub(crate) type Entry = openraft::Entry<TypeConfig>;
pub(crate) type Membership = StoredMembership<NodeId, openraft::BasicNode>;
type Result<T, E = StorageError<NodeId>> = std::result::Result<T, E>;

/// The most bytes of the log that replication and restart read at once. The entries must fit into one frame.
const MAX_READ_BYTES: usize = 1 << 20;
/// Once the log file has grown by this many bytes, it is rewritten with only the records that are still needed.
const REWRITE_AFTER_BYTES: usize = 4 << 20;
/// The node's directory below `raft.data_dir`.
pub(super) const DIRECTORY_NAME: &str = "howdah.raft";
const MAGIC: &[u8; 4] = b"HWR1";
const HEADER_BYTES: usize = 16;

fn storage_error(
    subject: ErrorSubject<NodeId>,
    verb: ErrorVerb,
    error: io::Error,
) -> StorageError<NodeId> {
    StorageError::from_io_error(subject, verb, error)
}

/// Runs blocking work off the runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| io::Error::other(error.to_string()))?
}

fn io_corrupt(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// The directory of one node, held by one process.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    _lock: File,
    /// Held while a snapshot is written, because Raft builds one beside installing another.
    saving: Mutex<()>,
}

/// The identity of the node that uses this disk, as stored in `node.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeFile {
    /// The Raft node id. It belongs to this disk, not to the address.
    pub id: NodeId,
    /// The node's address when the file was written.
    pub address: String,
    /// Whether this disk took part in founding the cluster. If not, it was admitted later with a random id.
    pub founder: bool,
}

impl Directory {
    /// Creates and locks the node's directory below `data_dir`, and closes a [hole] in it. Blocking.
    ///
    /// # Errors
    /// Fails if the directory cannot be written, or if another process has locked it.
    pub(crate) fn open(data_dir: &Path) -> anyhow::Result<Directory> {
        let path = data_dir.join(DIRECTORY_NAME);
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)
            .with_context(|| format!("cannot create the Raft directory {}", path.display()))?;
        let lock_path = path.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&lock_path)
            .with_context(|| format!("cannot open {}", lock_path.display()))?;
        rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive)
            .with_context(|| format!("the Raft directory {} is in use by another process; stop it or set raft.data_dir", path.display()))?;
        let directory = Directory {
            path,
            _lock: lock,
            saving: Mutex::default(),
        };
        directory
            .close_hole()
            .with_context(|| format!("cannot repair the log in {}", directory.path.display()))?;
        Ok(directory)
    }

    /// The directory's path, for messages.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the node's identity. Returns `None` for an empty disk. Blocking.
    pub(crate) fn read_node(&self) -> anyhow::Result<Option<NodeFile>> {
        let path = self.path.join("node.json");
        match std::fs::read(&path) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes).with_context(|| {
                format!("{} is damaged; move the directory away to let this node join again with an empty disk", path.display())
            })?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Makes `node` durable. Blocking.
    pub(crate) fn write_node(&self, node: &NodeFile) -> anyhow::Result<()> {
        let bytes = serde_json::to_vec(node)?;
        replace(&self.path, "node.json", &bytes)
            .with_context(|| format!("cannot write {}/node.json", self.path.display()))
    }
}

/// Replaces a file as a whole and durably: after a crash it has the old or the new content. Blocking.
fn replace(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let draft = directory.join(format!("{name}.new"));
    howdah_support::durable::replace(&directory.join(name), &draft, 0o600, bytes)
}

/// One record of the log file.
#[derive(Debug, Serialize, Deserialize)]
enum Line {
    Vote(Vote<NodeId>),
    /// Consecutive entries.
    Append(Vec<Entry>),
    /// Discards the entries from this one on.
    Truncate(LogId<NodeId>),
    /// Entries up to this one are in the snapshot.
    Purge(LogId<NodeId>),
    /// Everything up to here was committed when the next record was written.
    Committed(LogId<NodeId>),
}

fn frame(record: &impl Serialize, into: &mut Vec<u8>) -> io::Result<()> {
    let payload = serde_json::to_vec(record)?;
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    into.extend_from_slice(MAGIC);
    into.extend_from_slice(&length.to_be_bytes());
    into.extend_from_slice(&Sha256::digest(&payload)[..8]);
    into.extend_from_slice(&payload);
    Ok(())
}

/// The payload of the record at the beginning of `bytes`, if it is whole.
fn unframe(bytes: &[u8]) -> Option<&[u8]> {
    let header = bytes.get(..HEADER_BYTES)?;
    let length = u32::from_be_bytes(header.get(4..8)?.try_into().ok()?) as usize;
    let payload = bytes.get(HEADER_BYTES..HEADER_BYTES.checked_add(length)?)?;
    (header.starts_with(MAGIC) && Sha256::digest(payload)[..8] == header[8..16]).then_some(payload)
}

/// The contents of the log file, in memory.
#[derive(Debug, Default)]
struct LogMemory {
    vote: Option<Vote<NodeId>>,
    committed: Option<LogId<NodeId>>,
    purged: Option<LogId<NodeId>>,
    entries: BTreeMap<u64, Entry>,
    /// Size of the file as far as this process has written it.
    file_bytes: usize,
    /// The file's size after the last rewrite, when it held only needed records.
    rewritten_bytes: usize,
    /// The last value of `committed` that was written to the file.
    committed_on_disk: Option<LogId<NodeId>>,
}

impl LogMemory {
    /// The last entry, even if it is purged.
    fn last(&self) -> Option<LogId<NodeId>> {
        let last = self.entries.last_key_value().map(|(_, it)| it.log_id);
        last.or(self.purged)
    }

    fn take(&mut self, line: Line) {
        match line {
            Line::Vote(vote) => self.vote = Some(vote),
            Line::Append(entries) => {
                for entry in entries {
                    self.entries.insert(entry.log_id.index, entry);
                }
            }
            Line::Truncate(from) => {
                self.entries.split_off(&from.index);
            }
            Line::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(upto);
            }
            Line::Committed(at) => {
                self.committed = Some(at);
                self.committed_on_disk = Some(at);
            }
        }
    }

    /// Serialises the whole log as the contents of a new file.
    fn rewritten(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        if let Some(vote) = self.vote {
            frame(&Line::Vote(vote), &mut bytes)?;
        }
        if let Some(purged) = self.purged {
            frame(&Line::Purge(purged), &mut bytes)?;
        }
        for entry in self.entries.values() {
            frame(&Line::Append(vec![entry.clone()]), &mut bytes)?;
        }
        if let Some(committed) = self.committed {
            frame(&Line::Committed(committed), &mut bytes)?;
        }
        self.committed_on_disk = self.committed;
        self.file_bytes = bytes.len();
        self.rewritten_bytes = bytes.len();
        Ok(bytes)
    }

    /// Applies one more record. Returns whether the file must be replaced rather than appended to, and the bytes to write.
    fn next(&mut self, line: Line) -> io::Result<(bool, Vec<u8>)> {
        let mut bytes = Vec::new();
        if self.committed != self.committed_on_disk
            && let Some(committed) = self.committed
        {
            frame(&Line::Committed(committed), &mut bytes)?;
            self.committed_on_disk = self.committed;
        }
        frame(&line, &mut bytes)?;
        let shrink = matches!(line, Line::Purge(_));
        self.take(line);
        if shrink || self.file_bytes + bytes.len() > self.rewritten_bytes + REWRITE_AFTER_BYTES {
            return Ok((true, self.rewritten()?));
        }
        self.file_bytes += bytes.len();
        Ok((false, bytes))
    }
}

/// Reads the log file; drops a record cut off at the end. Blocking.
fn read_log(file: &mut File, path: &Path) -> io::Result<LogMemory> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let memory = parse_log(&bytes, path)?;
    let at = memory.file_bytes;
    if at < bytes.len() {
        tracing::warn!(
            "raft: the last write to {} was cut off at byte {at}; it was never acknowledged and is dropped",
            path.display()
        );
        file.set_len(at as u64)?;
        file.sync_all()?;
    }
    file.seek(SeekFrom::Start(at as u64))?;
    Ok(memory)
}

/// Parses the log file up to a record that is cut off at its end.
fn parse_log(bytes: &[u8], path: &Path) -> io::Result<LogMemory> {
    let mut memory = LogMemory::default();
    let mut at = 0;
    while at < bytes.len() {
        let Some(payload) = unframe(&bytes[at..]) else {
            // A crash cuts off only the last write. An intact record after the damage means that acknowledged data is lost.
            let whole_after = (at + 1..bytes.len().saturating_sub(HEADER_BYTES))
                .any(|next| bytes[next..].starts_with(MAGIC) && unframe(&bytes[next..]).is_some());
            if whole_after {
                return Err(io_corrupt(format!(
                    "the Raft log {} is damaged at byte {at}; move the directory away to let this node join again with an empty disk",
                    path.display()
                )));
            }
            break;
        };
        let line = serde_json::from_slice(payload)
            .map_err(|error| io_corrupt(format!("{} at byte {at}: {error}", path.display())))?;
        memory.take(line);
        at += HEADER_BYTES + payload.len();
    }
    memory.file_bytes = at;
    Ok(memory)
}

enum Done {
    Entries(LogFlushed<TypeConfig>),
    Other(oneshot::Sender<io::Result<()>>),
}

struct WriteJob {
    replaces: bool,
    bytes: Vec<u8>,
    done: Done,
}

/// The log with votes. Cheap to clone; all clones are the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    memory: Arc<Mutex<LogMemory>>,
    jobs: mpsc::UnboundedSender<WriteJob>,
    shared: Arc<Shared>,
    /// The last index in the snapshot on disk.
    saved: watch::Receiver<Option<u64>>,
}

impl LogStore {
    /// Reads the log of `directory` and starts its writer. `shared` is notified when entries are written.
    pub(crate) async fn open(
        directory: &Arc<Directory>,
        shared: &Arc<Shared>,
        machine: &Machine,
    ) -> io::Result<LogStore> {
        let directory = Arc::clone(directory);
        let (directory, file, memory) = blocking(move || {
            let path = directory.path.join("log");
            let mut file = OpenOptions::new()
                .create(true)
                .truncate(false)
                .read(true)
                .write(true)
                .mode(0o600)
                .open(&path)?;
            File::open(&directory.path)?.sync_all()?;
            let memory = read_log(&mut file, &path)?;
            Ok((directory, file, memory))
        })
        .await?;
        let last = memory.entries.last_key_value().map(|(_, it)| it.log_id);
        shared.last_written.send_replace(last);
        let (jobs, queue) = mpsc::unbounded_channel();
        tokio::spawn(write_log(directory, file, queue, Arc::clone(shared)));
        Ok(LogStore {
            memory: Arc::new(Mutex::new(memory)),
            jobs,
            shared: Arc::clone(shared),
            saved: machine.saved.subscribe(),
        })
    }

    /// Makes a node that led before its restart stand for election like any other, instead of continuing its term. Call it before Raft starts.
    ///
    /// The node does not know how much of its log was committed, so its reads could miss the last writes that it acknowledged.
    pub(crate) fn resign(&self, me: NodeId) {
        let mut memory = lock(&self.memory);
        if let Some(vote) = &mut memory.vote
            && vote.leader_id.node_id == me
        {
            vote.committed = false;
        }
    }

    /// Queues one record for writing. The log in memory is updated at once, in the order of the queue.
    fn queue(&self, line: Line, done: Done) -> io::Result<()> {
        let mut memory = lock(&self.memory);
        let (replaces, bytes) = memory.next(line)?;
        self.jobs
            .send(WriteJob {
                replaces,
                bytes,
                done,
            })
            .map_err(|_| io::Error::other("the log's writer has stopped"))
    }

    async fn write(&self, line: Line) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.queue(line, Done::Other(done))?;
        written
            .await
            .map_err(|_| io::Error::other("the log's writer has stopped"))?
    }
}

/// Performs the queued writes in order, with one sync per batch. Stops writing after the first failure, because the contents of the disk are unknown
/// until they are read again.
async fn write_log(
    directory: Arc<Directory>,
    file: File,
    mut queue: mpsc::UnboundedReceiver<WriteJob>,
    shared: Arc<Shared>,
) {
    let mut jobs = Vec::new();
    let mut idle = Some(file);
    while queue.recv_many(&mut jobs, 64).await > 0 {
        let Some(mut file) = idle.take() else { return };
        let mut done = Vec::with_capacity(jobs.len());
        let mut work = Vec::with_capacity(jobs.len());
        for job in jobs.drain(..) {
            done.push(job.done);
            work.push((job.replaces, job.bytes));
        }
        let held = Arc::clone(&directory);
        let began = (shared.clock)();
        *lock(&shared.last_write) = machine::LastWrite::Began(began);
        #[cfg(test)]
        let lag = *lock(&shared.lag);
        let result = blocking(move || {
            #[cfg(test)]
            std::thread::sleep(lag);
            let mut dirty = false;
            for (replaces, bytes) in work {
                if replaces {
                    replace(&held.path, "log", &bytes)?;
                    file = OpenOptions::new().write(true).open(held.path.join("log"))?;
                    file.seek(SeekFrom::End(0))?;
                    dirty = false;
                } else {
                    file.write_all(&bytes)?;
                    dirty = true;
                }
            }
            if dirty {
                file.sync_data()?;
            }
            Ok(file)
        })
        .await;
        *lock(&shared.last_write) = match result {
            Ok(_) => machine::LastWrite::Done,
            Err(_) => machine::LastWrite::Failed,
        };
        let failure = match result {
            Ok(file) => {
                idle = Some(file);
                let took = (shared.clock)().since(began);
                shared
                    .flush_latency
                    .send_modify(|latency| latency.note(took));
                None
            }
            Err(error) => {
                tracing::error!(
                    "raft: cannot write the log in {}: {error}; this node stops taking part until it can",
                    directory.path.display()
                );
                Some((error.kind(), error.to_string()))
            }
        };
        let answer = || match &failure {
            None => Ok(()),
            Some((kind, text)) => Err(io::Error::new(*kind, text.clone())),
        };
        for done in done {
            match done {
                Done::Entries(callback) => callback.log_io_completed(answer()),
                Done::Other(sender) => {
                    let _ = sender.send(answer());
                }
            }
        }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>> {
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        if is_empty(&bounds) {
            return Ok(Vec::new());
        }
        let memory = lock(&self.memory);
        Ok(memory
            .entries
            .range(bounds)
            .map(|(_, e)| e.clone())
            .collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>> {
        if start >= end {
            return Ok(Vec::new());
        }
        let memory = lock(&self.memory);
        let mut size = 0;
        let mut entries = Vec::new();
        for entry in memory.entries.range(start..end).map(|(_, e)| e) {
            size += weight(entry);
            if size > MAX_READ_BYTES && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }
}

/// Whether the range is empty. `BTreeMap::range` panics on a range whose end is before its start.
fn is_empty(bounds: &(Bound<u64>, Bound<u64>)) -> bool {
    let start = match bounds.0 {
        Bound::Included(n) => n,
        Bound::Excluded(n) => n.saturating_add(1),
        Bound::Unbounded => 0,
    };
    match bounds.1 {
        Bound::Included(end) => end < start,
        Bound::Excluded(end) => end <= start,
        Bound::Unbounded => false,
    }
}

/// Roughly how many bytes an entry takes in a frame.
fn weight(entry: &Entry) -> usize {
    use super::state::{Action, Change};
    let payload = match &entry.payload {
        EntryPayload::Normal(Command {
            action: Action::Write { changes, .. },
            ..
        }) => changes
            .iter()
            .map(|change| match change {
                Change::Put { key, value, .. } => key.len() + value.len(),
                _ => 64,
            })
            .sum(),
        _ => 64,
    };
    // Values are JSON inside JSON, so their quotes are escaped.
    256 + payload * 2
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>> {
        let memory = lock(&self.memory);
        Ok(LogState {
            last_purged_log_id: memory.purged,
            last_log_id: memory.last(),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<NodeId>) -> Result<()> {
        self.write(Line::Vote(*vote))
            .await
            .map_err(|e| storage_error(ErrorSubject::Vote, ErrorVerb::Write, e))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<NodeId>>> {
        Ok(lock(&self.memory).vote)
    }

    /// Saves the position only in memory; it is written with the next record. If a crash loses it, the next leader sends it again.
    async fn save_committed(&mut self, committed: Option<LogId<NodeId>>) -> Result<()> {
        lock(&self.memory).committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<NodeId>>> {
        let memory = lock(&self.memory);
        // Never report a position beyond the end of the log.
        Ok(memory.committed.min(memory.last()))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.shared.written(&entries);
        self.queue(Line::Append(entries), Done::Entries(callback))
            .map_err(|e| storage_error(ErrorSubject::Logs, ErrorVerb::Write, e))
    }

    async fn truncate(&mut self, log_id: LogId<NodeId>) -> Result<()> {
        self.write(Line::Truncate(log_id))
            .await
            .map_err(|e| storage_error(ErrorSubject::Logs, ErrorVerb::Delete, e))
    }

    /// Waits for the snapshot that covers the entries, because openraft purges them while it is still installing that. If the installation fails,
    /// openraft drops the state machine, which ends the wait.
    async fn purge(&mut self, log_id: LogId<NodeId>) -> Result<()> {
        let failed = |e| storage_error(ErrorSubject::Logs, ErrorVerb::Delete, e);
        let covered = self.saved.wait_for(|it| *it >= Some(log_id.index));
        if covered.await.is_err() {
            return Err(failed(io::Error::other("the snapshot was not saved")));
        }
        self.write(Line::Purge(log_id)).await.map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::types::Moment;
    use openraft::RaftSnapshotBuilder as _;
    use openraft::storage::RaftStateMachine as _;
    use openraft::testing::{StoreBuilder, Suite};

    use super::*;
    use crate::raft::state::{Action, Change, RequestId};

    struct Fresh;

    impl StoreBuilder<TypeConfig, LogStore, Machine, tempfile::TempDir> for Fresh {
        async fn build(&self) -> Result<(tempfile::TempDir, LogStore, Machine)> {
            let scratch = tempfile::tempdir().unwrap();
            let (log, machine) = open(scratch.path()).await.unwrap();
            // The suite purges entries without making snapshots.
            machine.saved.send_replace(Some(u64::MAX));
            Ok((scratch, log, machine))
        }
    }

    async fn open(path: &Path) -> anyhow::Result<(LogStore, Machine)> {
        let directory = Arc::new(Directory::open(path)?);
        let shared = Shared::new(howdah_support::clock::now);
        let machine = Machine::open(&directory, &shared).await?;
        Ok((
            LogStore::open(&directory, &shared, &machine).await?,
            machine,
        ))
    }

    /// openraft's own conformance suite for storage.
    #[test]
    fn suite() {
        Suite::test_all(Fresh).unwrap();
    }

    fn entry(index: u64, value: &str) -> Entry {
        let request = RequestId {
            origin: 1,
            number: index,
        };
        let changes = vec![Change::Put {
            key: "k".into(),
            value: value.into(),
            ttl: None,
            owner: None,
            renews: false,
        }];
        Entry {
            log_id: LogId::new(openraft::CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Normal(Command {
                request,
                action: Action::Write {
                    guards: vec![],
                    changes,
                },
            }),
        }
    }

    async fn append(log: &LogStore, entries: Vec<Entry>) {
        log.write(Line::Append(entries)).await.unwrap();
    }

    fn log_path(scratch: &Path) -> PathBuf {
        scratch.join("howdah.raft/log")
    }

    /// Reopens the log, once the old writer has released the directory.
    async fn reopen(scratch: &Path, old: Option<(LogStore, Machine)>) -> anyhow::Result<LogStore> {
        drop(old);
        let mut tries = 0;
        loop {
            tries += 1;
            match open(scratch).await {
                Err(error) if tries < 500 && error.to_string().contains("in use") => {
                    tokio::task::yield_now().await;
                }
                other => return other.map(|(log, _)| log),
            }
        }
    }

    async fn indexes(log: &mut LogStore) -> Vec<u64> {
        let entries = log.try_get_log_entries(..).await.unwrap();
        entries.iter().map(|e| e.log_id.index).collect()
    }

    #[tokio::test]
    async fn votes_and_entries_survive_a_restart() {
        let scratch = tempfile::tempdir().unwrap();
        let (mut log, mut machine) = open(scratch.path()).await.unwrap();
        log.save_vote(&Vote::new(7, 3)).await.unwrap();
        append(&log, vec![entry(0, "a"), entry(1, "b"), entry(2, "c")]).await;
        log.truncate(entry(2, "").log_id).await.unwrap();
        let sent = snapshot_up_to(0).await;
        let installed = machine.install_snapshot(&sent.meta, sent.snapshot).await;
        installed.unwrap();
        log.purge(entry(0, "").log_id).await.unwrap();
        let mut log = reopen(scratch.path(), Some((log, machine))).await.unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(7, 3)));
        assert_eq!(indexes(&mut log).await, [1]);
        assert_eq!(
            log.get_log_state().await.unwrap().last_purged_log_id,
            Some(entry(0, "").log_id)
        );
    }

    #[tokio::test]
    async fn a_write_cut_off_by_a_crash_is_dropped() {
        let scratch = tempfile::tempdir().unwrap();
        let (log, machine) = open(scratch.path()).await.unwrap();
        append(&log, vec![entry(0, "a")]).await;
        let whole = std::fs::metadata(log_path(scratch.path())).unwrap().len();
        append(&log, vec![entry(1, "b")]).await;
        let full = std::fs::read(log_path(scratch.path())).unwrap();
        let mut old = Some((log, machine));
        for cut in whole + 1..full.len() as u64 {
            std::fs::write(log_path(scratch.path()), &full[..cut as usize]).unwrap();
            let mut log = reopen(scratch.path(), old.take()).await.unwrap();
            assert_eq!(indexes(&mut log).await, [0], "cut at {cut}");
            assert_eq!(
                std::fs::metadata(log_path(scratch.path())).unwrap().len(),
                whole
            );
        }
    }

    #[tokio::test]
    async fn damage_before_the_end_is_an_error() {
        let scratch = tempfile::tempdir().unwrap();
        let (log, machine) = open(scratch.path()).await.unwrap();
        append(&log, vec![entry(0, "a")]).await;
        append(&log, vec![entry(1, "b")]).await;
        let mut bytes = std::fs::read(log_path(scratch.path())).unwrap();
        bytes[HEADER_BYTES + 3] ^= 1;
        std::fs::write(log_path(scratch.path()), bytes).unwrap();
        let error = reopen(scratch.path(), Some((log, machine)))
            .await
            .err()
            .unwrap();
        assert!(error.to_string().contains("damaged"), "{error}");
    }

    #[tokio::test]
    async fn the_file_does_not_grow_with_votes() {
        let scratch = tempfile::tempdir().unwrap();
        let (log, _machine) = open(scratch.path()).await.unwrap();
        let mut written = 0;
        // A node without a quorum writes only votes, possibly for days.
        let mut memory = lock(&log.memory);
        for term in 0..200_000 {
            let (replaces, bytes) = memory.next(Line::Vote(Vote::new(term, 1))).unwrap();
            written = if replaces {
                bytes.len()
            } else {
                written + bytes.len()
            };
            assert!(written <= REWRITE_AFTER_BYTES + 1024);
        }
    }

    #[tokio::test]
    async fn one_process_per_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let _first = Directory::open(scratch.path()).unwrap();
        let error = Directory::open(scratch.path()).unwrap_err();
        assert!(error.to_string().contains("in use"), "{error}");
    }

    #[tokio::test]
    async fn a_snapshot_survives_and_is_checked() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = Arc::new(Directory::open(scratch.path()).unwrap());
        let shared = Shared::new(howdah_support::clock::now);
        let mut machine = Machine::open(&directory, &shared).await.unwrap();
        machine.apply([entry(1, "a")]).await.unwrap();
        let mut builder = machine.get_snapshot_builder().await;
        builder.build_snapshot().await.unwrap();

        let again = Shared::new(howdah_support::clock::now);
        Machine::open(&directory, &again).await.unwrap();
        assert_eq!(
            again.read(|p| p.state.clone()),
            shared.read(|p| p.state.clone())
        );
        assert_eq!(again.read(|p| p.last), Some(entry(1, "").log_id));

        let path = directory.path.join("snapshot");
        let mut bytes = std::fs::read(&path).unwrap();
        let last = bytes.len() - 2;
        bytes[last] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        let error = Machine::open(&directory, &again).await.err().unwrap();
        assert!(error.to_string().contains("damaged"), "{error}");
    }

    /// A snapshot as the leader sends it.
    async fn snapshot_up_to(index: u64) -> openraft::Snapshot<TypeConfig> {
        let scratch = tempfile::tempdir().unwrap();
        let (_log, mut machine) = open(scratch.path()).await.unwrap();
        machine.apply([entry(index, "new")]).await.unwrap();
        let mut builder = machine.get_snapshot_builder().await;
        builder.build_snapshot().await.unwrap()
    }

    #[tokio::test]
    async fn the_log_is_not_purged_for_a_snapshot_that_cannot_be_saved() {
        let scratch = tempfile::tempdir().unwrap();
        let (mut log, mut machine) = open(scratch.path()).await.unwrap();
        append(&log, vec![entry(0, "a")]).await;
        let before = std::fs::read(log_path(scratch.path())).unwrap();
        std::fs::create_dir(scratch.path().join("howdah.raft/snapshot.new")).unwrap();
        let sent = snapshot_up_to(9).await;
        let installing = async move { machine.install_snapshot(&sent.meta, sent.snapshot).await };
        let (purged, installed) = tokio::join!(log.purge(entry(9, "").log_id), installing);
        assert!(purged.is_err() && installed.is_err());
        assert_eq!(std::fs::read(log_path(scratch.path())).unwrap(), before);
    }

    #[tokio::test]
    async fn a_snapshot_that_is_built_late_does_not_replace_a_newer_one() {
        let scratch = tempfile::tempdir().unwrap();
        let (_log, mut machine) = open(scratch.path()).await.unwrap();
        machine.apply([entry(1, "old")]).await.unwrap();
        let mut builder = machine.get_snapshot_builder().await;
        let sent = snapshot_up_to(9).await;
        let installed = machine.install_snapshot(&sent.meta, sent.snapshot).await;
        installed.unwrap();
        builder.build_snapshot().await.unwrap();
        let kept = machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(kept.meta, sent.meta);
    }

    /// A clock that the tests set.
    static SECONDS: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);

    fn set_clock(seconds: u64) {
        SECONDS.store(seconds, std::sync::atomic::Ordering::SeqCst);
    }

    #[tokio::test]
    async fn a_renewal_counts_from_when_its_entry_was_written_here() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = Arc::new(Directory::open(scratch.path()).unwrap());
        let clock = || {
            let seconds = SECONDS.load(std::sync::atomic::Ordering::SeqCst);
            Moment(std::time::Duration::from_secs(seconds))
        };
        let shared = Shared::new(clock);
        let mut machine = Machine::open(&directory, &shared).await.unwrap();
        let entry = |term: u64, index: u64| {
            let mut entry = entry(index, "v");
            entry.log_id = LogId::new(openraft::CommittedLeaderId::new(term, 1), index);
            if let EntryPayload::Normal(command) = &mut entry.payload {
                command.request.origin = term;
                command.action = Action::Write {
                    guards: vec![],
                    changes: vec![Change::Put {
                        key: "k".into(),
                        value: "v".into(),
                        ttl: Some(30_000),
                        owner: None,
                        renews: true,
                    }],
                };
            }
            entry
        };
        let next = |now: u64| {
            let now = Moment(std::time::Duration::from_secs(now));
            let next = shared.read(|position| position.renewals.due(&position.state, now).next);
            next.map(|at| at.0.as_secs())
        };
        // The entry is written at 100. The node learns later that it is committed.
        set_clock(100);
        shared.written(&[entry(1, 1)]);
        set_clock(107);
        machine.apply([entry(1, 1)]).await.unwrap();
        assert_eq!(next(107), Some(130));
        // An entry that was replaced by that of another leader leaves no trace.
        set_clock(110);
        shared.written(&[entry(1, 2)]);
        set_clock(118);
        machine.apply([entry(2, 2)]).await.unwrap();
        assert_eq!(next(118), Some(148));
        set_clock(119);
        shared.written(&[entry(1, 3)]);
        set_clock(120);
        shared.written(&[entry(2, 3)]);
        set_clock(121);
        machine.apply([entry(2, 3)]).await.unwrap();
        assert_eq!(next(121), Some(150));
        assert!(lock(&shared.written).is_empty());
        // After a restore from a snapshot, every time to live counts from the restore.
        let snapshot = machine
            .get_snapshot_builder()
            .await
            .build_snapshot()
            .await
            .unwrap();
        set_clock(130);
        machine
            .install_snapshot(&snapshot.meta, snapshot.snapshot)
            .await
            .unwrap();
        assert_eq!(next(130), Some(160));
    }
}
