//! Repairs a directory whose log begins after its snapshot ends. Versions up to `d313282` leave such a hole if they are killed while they install
//! a snapshot.
//!
//! The log is cut back to the snapshot, and the leader sends the rest again. The node keeps its identity and its vote, so it needs no admission
//! and can help to elect that leader. But it may have acknowledged entries that it has lost. It therefore remembers where its log ended, and
//! supports no candidate with a shorter log, not even itself.

use std::fs;
use std::io;
use std::sync::Arc;

use openraft::LogId;
use serde::{Deserialize, Serialize};

use super::machine::{SnapshotFile, read_snapshot};
use super::{Directory, LogMemory, NodeId, blocking, parse_log, replace};

const RECORD_FILE: &str = "acknowledged.json";
/// The log as it was before the repair, for an operator who finds its snapshot.
const OLD_LOG_FILE: &str = "log.before-repair";

/// How far the node may have acknowledged a store's log.
#[derive(Serialize, Deserialize)]
struct Acknowledged {
    up_to: Option<LogId<NodeId>>,
    /// The store's identity, if the snapshot had one.
    store: Option<String>,
}

impl Directory {
    /// Closes the hole, if there is one. Files that cannot be read are left for their readers to report. Blocking.
    pub(super) fn close_hole(&self) -> io::Result<()> {
        let path = self.path.join("log");
        let bytes = fs::read(&path).unwrap_or_default();
        let (Ok(log), Ok(snapshot)) = (parse_log(&bytes, &path), self.snapshot()) else {
            return Ok(());
        };
        let saved = snapshot.as_ref().and_then(|it| it.meta.last_log_id);
        if log.purged.map(|it| it.index) <= saved.map(|it| it.index) {
            return Ok(());
        }
        let record = Acknowledged {
            up_to: log.last().max(self.record()?.and_then(|it| it.up_to)),
            store: snapshot.and_then(|it| it.state.identity),
        };
        replace(&self.path, RECORD_FILE, &serde_json::to_vec(&record)?)?;
        replace(&self.path, OLD_LOG_FILE, &bytes)?;
        let mut cut = LogMemory {
            vote: log.vote,
            purged: saved,
            ..LogMemory::default()
        };
        replace(&self.path, "log", &cut.rewritten()?)
    }

    /// Where the log of the node `me` ended before a repair, unless a snapshot has made up for that since.
    pub(crate) async fn end_before_repair(
        self: &Arc<Self>,
        me: NodeId,
    ) -> io::Result<Option<LogId<NodeId>>> {
        let directory = Arc::clone(self);
        blocking(move || {
            let Some(record) = directory.record()? else {
                return Ok(None);
            };
            let is_settled = directory.snapshot()?.is_some_and(|it| {
                let continues_alone = it.state.identity != record.store
                    && it.meta.last_membership.voter_ids().eq([me]);
                continues_alone || it.meta.last_log_id >= record.up_to
            });
            if !is_settled {
                return Ok(record.up_to);
            }
            fs::remove_file(directory.path.join(RECORD_FILE))?;
            fs::File::open(&directory.path)?.sync_all()?;
            Ok(None)
        })
        .await
    }

    fn snapshot(&self) -> io::Result<Option<SnapshotFile>> {
        Ok(read_snapshot(&self.path)?.map(|(snapshot, _)| snapshot))
    }

    fn record(&self) -> io::Result<Option<Acknowledged>> {
        let path = self.path.join(RECORD_FILE);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => serde_json::from_slice(&bytes?).map(Some).map_err(|_| {
                super::io_corrupt(format!(
                    "{} is damaged; move the directory away to let this node join again with an empty disk",
                    path.display()
                ))
            }),
        }
    }
}
