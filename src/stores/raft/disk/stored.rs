//! Reads and rewrites the directory of a node whose Raft is not running. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use howdah_core::cluster::Cluster;
use howdah_core::member_state::StoreCopy;
use openraft::{BasicNode, LogId, SnapshotMeta, StoredMembership};

use super::machine::{AppliedState, SnapshotFile, read_snapshot};
use super::{DIRECTORY_NAME, Directory, LogMemory, NodeFile, NodeId, frame, parse_log, replace};
use crate::AloneRequest;
use crate::notes::NoteFiles;

/// The file with which an operator asks the node to become the store's only voter.
const ALONE_REQUEST: &str = "continue-alone";

/// How far beyond the old log a store begins that continues alone. No entry that was still being written can reach that far.
const INDEX_GAP: u64 = 1000;

fn request_file(data_dir: &Path) -> PathBuf {
    data_dir.join(DIRECTORY_NAME).join(ALONE_REQUEST)
}

pub(crate) fn notes(data_dir: &Path) -> NoteFiles {
    NoteFiles(data_dir.join(DIRECTORY_NAME))
}

/// Asks the node in `data_dir` to become the only voter of a new store with the same settings. A node that is not running does so when it starts.
pub(crate) fn request_alone(data_dir: &Path, request: &AloneRequest) -> io::Result<()> {
    notes(data_dir).request(ALONE_REQUEST, &request.text())
}

/// Whether the node has yet to carry out [`request_alone`].
#[must_use]
pub(crate) fn is_alone_requested(data_dir: &Path) -> bool {
    request_file(data_dir).exists()
}

/// Carries out a pending [`request_alone`] for the node at `address`, and returns what its directory holds. The node must not be running.
///
/// # Errors
/// The directory is in use, damaged or cannot be written.
pub(crate) fn inspect(data_dir: &Path, address: &str) -> anyhow::Result<Option<StoreCopy>> {
    let directory = Directory::open(data_dir)?;
    directory.continue_alone_if_requested(address)?;
    let (mut applied, log) = load(&directory.path)?;
    // The rest of the log may hold the identity and the latest voters, but only committed entries are history.
    let entries = |is_committed: bool| {
        let all = log.entries.values();
        let committed = log.committed;
        all.filter(move |it| (Some(it.log_id) <= committed) == is_committed)
    };
    applied.apply_new(entries(true));
    let history = applied.history();
    applied.apply_new(entries(false));
    Ok(applied.copy().map(|copy| StoreCopy { history, ..copy }))
}

/// Renames the node's directory, so that the node joins its store as a new one. Returns the new name. The node must not be running.
pub(crate) fn set_aside(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let directory = Directory::open(data_dir)?;
    let mut names = (1..u32::MAX).map(|it| data_dir.join(format!("{DIRECTORY_NAME}.old{it}")));
    let name = names.find(|it| !it.exists()).context("no name is free")?;
    howdah_support::durable::rename(&directory.path, &name)
        .with_context(|| format!("cannot rename {}", directory.path.display()))?;
    Ok(name)
}

/// Returns the node's copy of the store, and the cluster below `prefix` in it. The node may be running.
pub(crate) fn peek(data_dir: &Path, prefix: &str) -> io::Result<(Option<StoreCopy>, Cluster)> {
    let (mut applied, log) = load(&data_dir.join(DIRECTORY_NAME))?;
    applied.apply_new(log.entries.values());
    Ok((applied.copy(), applied.state.cluster(prefix)))
}

/// The ids of the voters that the node knows of. The node may be running.
pub(crate) fn voter_ids(data_dir: &Path) -> io::Result<BTreeSet<NodeId>> {
    let (mut applied, log) = load(&data_dir.join(DIRECTORY_NAME))?;
    applied.apply_new(log.entries.values());
    Ok(applied.membership.voter_ids().collect())
}

/// The state of the snapshot, and the log. The log is read first, because a running node purges what a new snapshot has.
fn load(directory: &Path) -> io::Result<(AppliedState, LogMemory)> {
    let path = directory.join("log");
    let log = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => LogMemory::default(),
        bytes => parse_log(&bytes?, &path)?,
    };
    let snapshot = read_snapshot(directory)?.map(|(snapshot, _)| snapshot);
    Ok((AppliedState::of(snapshot), log))
}

impl Directory {
    /// Carries out [`request_alone`], if it is pending. One new snapshot supersedes the whole log, so a crash leaves the old store or the new one.
    pub(crate) fn continue_alone_if_requested(&self, address: &str) -> anyhow::Result<()> {
        let request = self.path.join(ALONE_REQUEST);
        if !request.exists() {
            return Ok(());
        }
        let node = self.read_node()?.unwrap_or_else(|| NodeFile {
            id: rand::random::<u64>().max(1),
            address: address.to_owned(),
            founder: false,
        });
        self.write_node(&node)?;
        let (mut applied, log) = load(&self.path)?;
        applied.apply_new(log.entries.values());
        let last = applied.last.unwrap_or_default();
        let last = LogId::new(last.leader_id, last.index + INDEX_GAP);
        let mut state = applied.state;
        // The empty request of a released version may be readable only by root.
        let asked = match fs::metadata(&request)?.len() {
            0 => AloneRequest::default(),
            _ => AloneRequest::parse(&fs::read(&request)?),
        };
        let identity = format!("{:032x}", rand::random::<u128>());
        state.fork(&identity, &asked, last.index);
        let nodes = BTreeMap::from([(node.id, BasicNode::new(address))]);
        let voters = openraft::Membership::new(vec![BTreeSet::from([node.id])], nodes);
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), voters),
            snapshot_id: last.to_string(),
        };
        let mut bytes = Vec::new();
        frame(&SnapshotFile { meta, state }, &mut bytes)?;
        let _saving = howdah_core::mutex::lock(&self.saving);
        replace(&self.path, "snapshot", &bytes)?;
        NoteFiles(self.path.clone()).note_serving(howdah_support::clock::wall())?;
        fs::remove_file(request)?;
        File::open(&self.path)?.sync_all()?;
        tracing::warn!("raft: this node continues as the only voter of the store, on request");
        Ok(())
    }
}
