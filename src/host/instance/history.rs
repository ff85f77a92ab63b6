//! Turns PostgreSQL's timeline history into the cluster's `history` document.

use howdah_core::cluster::{Cluster, History, HistoryEntry};
use howdah_core::types::{MemberName, Timeline};

use super::Instance;
use crate::host::FILE_IO_TIMEOUT;

impl Instance {
    /// Builds this primary's history document (spec/ha.md §19). Returns `None` if the local history file is missing or cannot be read.
    pub(in crate::host) async fn history(
        &self,
        me: &MemberName,
        cluster: &Cluster,
        keep: usize,
    ) -> Option<History> {
        let timeline = self.sample.as_ref()?.primary_timeline?;
        // PostgreSQL's own history begins after the last major upgrade. Keep the upgrades' entries for members that missed one.
        let known = cluster.history.iter().flat_map(|history| &history.entries);
        let mut upgrades: Vec<HistoryEntry> = known
            .filter(|entry| entry.predecessor().is_some())
            .cloned()
            .collect();
        if timeline.0 <= 1 {
            if let Some(last) = upgrades.last_mut() {
                last.new_leader = Some(me.clone());
            }
            return Some(History { entries: upgrades });
        }
        let settings = &self.plan.effective.settings;
        let path = howdah_postgres::wal::history::history_file(settings, self.binaries, timeline);
        let reading = move || {
            let metadata = std::fs::metadata(&path).ok();
            let modified = metadata.and_then(|it| it.modified().ok());
            Some((
                howdah_postgres::wal::history::read_history(&path)?,
                modified,
            ))
        };
        let (entries, modified) = self
            .blocking_worker
            .run(FILE_IO_TIMEOUT, reading)
            .await
            .ok()??;
        let written = modified.map(|time| {
            chrono::DateTime::<chrono::Local>::from(time)
                .to_rfc3339_opts(chrono::SecondsFormat::Micros, false)
        });
        let known = cluster
            .history
            .as_ref()
            .map(|history| history.entries.as_slice())
            .unwrap_or_default();
        let children = entries.iter().skip(1).map(|entry| entry.timeline);
        let children: Vec<Timeline> = children.chain([timeline]).collect();
        let mut entries: Vec<HistoryEntry> = (entries.into_iter().zip(children))
            .flat_map(|(entry, child)| {
                let stored = known.iter().find(|stored| {
                    stored.timeline == entry.timeline && stored.lsn == entry.switch_point
                });
                let (timestamp, new_leader) = if child == timeline {
                    (written.clone(), Some(me.clone()))
                } else {
                    (
                        stored.and_then(|s| s.timestamp.clone()),
                        stored.and_then(|s| s.new_leader.clone()),
                    )
                };
                let entry = HistoryEntry {
                    timeline: entry.timeline,
                    lsn: entry.switch_point,
                    reason: entry.reason,
                    timestamp,
                    new_leader,
                };
                let skipped: Vec<HistoryEntry> = entry.skipped_before(child).collect();
                [entry].into_iter().chain(skipped)
            })
            .collect();
        if keep > 0 && entries.len() > keep {
            entries.drain(..entries.len() - keep);
        }
        entries.splice(0..0, upgrades);
        Some(History { entries })
    }
}
