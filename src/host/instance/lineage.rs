//! Limits the timelines that this member may follow on its own to those that the cluster is known to have.
//!
//! A WAL archive may also hold history files of other clusters (`postgres::files::newer_history`).

use std::time::Duration;

use howdah_backup::options::Address;
use howdah_core::cluster::{Cluster, History, HistoryEntry};
use howdah_core::ha::observation::{Observation, Position};
use howdah_core::types::{Lsn, Moment, Timeline};
use howdah_postgres::directory::former_primary;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::files::write;
use howdah_postgres::{Settings, comparison};
use howdah_support::clock;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};

use super::plan::address_of;
use crate::host::{Agent, FILE_IO_TIMEOUT, Host};

/// How long the remote server of a standby cluster may take to report its timeline.
const REMOTE_TIMELINE_TIMEOUT: Duration = Duration::from_secs(3);

/// What is known of the remote server of a standby cluster. This cluster's store does not record its timelines.
#[derive(Debug, Default)]
pub(in crate::host) struct Remote {
    /// The remote server's timeline, or `None` if it does not answer or the cluster follows only an archive.
    timeline: Option<Timeline>,
    asking: Option<JoinHandle<Option<Timeline>>>,
    asked: Option<Moment>,
}

/// The timeline of the remote server, if it answers.
pub(in crate::host) async fn remote_timeline(
    settings: &Settings,
    remote: &Upstream,
) -> Option<Timeline> {
    let asking = comparison::timeline_of(settings, remote);
    tokio::time::timeout(REMOTE_TIMELINE_TIMEOUT, asking)
        .await
        .ok()?
        .ok()
}

/// The timeline and WAL position of this member's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::host) struct DataPosition {
    pub(in crate::host) timeline: Timeline,
    /// The position beyond which the data has no WAL, or `None` if that is unknown, as after a primary's crash.
    pub(in crate::host) reached: Option<Lsn>,
}

/// Returns the newest timeline that this member may follow on its own, or `None` for any if none is known yet. `led` is the leader's timeline.
fn newest(
    led: Option<Timeline>,
    history: Option<&History>,
    here: Option<DataPosition>,
) -> Option<Timeline> {
    let Some(here) = here else {
        return led;
    };
    // Data that went beyond the point where the cluster left its timeline has diverged, and cannot follow the later timelines.
    let belongs = |left: &&HistoryEntry| {
        left.timeline == here.timeline
            && !left.is_skipped()
            && here.reached.is_some_and(|reached| reached <= left.lsn)
    };
    let last = led.or_else(|| {
        let entries = &history?.entries;
        entries.iter().find(belongs)?;
        Some(Timeline(entries.last()?.timeline.0 + 1))
    });
    Some(last.map_or(here.timeline, |last| last.max(here.timeline)))
}

impl Host {
    /// The newest timeline whose history this member may take from an archive.
    pub(in crate::host) fn newest_history(&self, agent: &Agent) -> Option<Timeline> {
        let cluster = agent.last_cluster.as_deref();
        let leader = cluster.and_then(Cluster::leader_member);
        let leader = leader.filter(|leader| leader.name != agent.me);
        let here = self.instance.place();
        if leader.is_none() && agent.settings.standby_cluster.is_some() {
            // If nothing tells the remote cluster's timeline, set no limit: only the archive shows it.
            let remote = self
                .remote
                .timeline
                .or_else(|| self.followed_timeline(here))?;
            return Some(here.map_or(remote, |here| remote.max(here.timeline)));
        }
        newest(
            leader.and_then(|leader| leader.timeline),
            cluster.and_then(|cluster| cluster.history.as_ref()),
            here,
        )
    }

    /// The timeline of the cluster whose stanza this one follows, as far as it is known. It is `None` with any other source.
    fn followed_timeline(&self, here: Option<DataPosition>) -> Option<Timeline> {
        let config = &self.loaded.config;
        let source = Address::of_source(
            config.bootstrap.restore.as_ref()?,
            &config.postgresql.data_dir,
        );
        let command =
            howdah_config::value::at(&self.dynamic.document, "standby_cluster.restore_command")?;
        // A backup that has yet to be recovered has no position.
        let own =
            (here.map(|it| it.timeline)).or(self.instance.control.as_ref().map(|it| it.timeline));
        let known = self.view.borrow().followed_timeline.max(own);
        known.filter(|_| {
            config
                .bootstrap
                .restore
                .as_ref()
                .is_some_and(|it| it.follow)
                && *command == source.restore_command_of_follower()
        })
    }

    /// Updates the remote server's timeline: from the WAL receiver while it streams, otherwise by a query beside the loop.
    async fn update_remote_timeline(&mut self, agent: &Agent) {
        let remote = agent.settings.standby_cluster.as_ref();
        let Some(remote) = remote.and_then(address_of) else {
            self.remote = Remote::default();
            return;
        };
        if let Some(received) = self.instance.received_timeline() {
            self.remote = Remote {
                timeline: Some(received),
                ..Remote::default()
            };
            return;
        }
        let now = clock::now();
        match self.remote.asking.take() {
            Some(asking) if asking.is_finished() => {
                self.remote.timeline = asking.await.ok().flatten();
            }
            Some(asking) => self.remote.asking = Some(asking),
            None if (self.remote.asked)
                .is_none_or(|at| now.since(at) >= agent.settings.loop_wait) =>
            {
                let settings = self.instance.plan().effective.settings.clone();
                self.remote.asked = Some(now);
                let runtime = Handle::current();
                self.remote.asking = Some(spawn_blocking(move || {
                    runtime.block_on(remote_timeline(&settings, &remote))
                }));
            }
            None => {}
        }
    }

    /// Limits the history files that a running standby may restore, so that it follows only the cluster's timelines.
    pub(in crate::host) async fn limit_histories(&mut self, agent: &Agent) {
        if !self.instance.restores() {
            return;
        }
        self.update_remote_timeline(agent).await;
        let (settings, newest) = (
            self.instance.plan().effective.settings.clone(),
            self.newest_history(agent),
        );
        let writing = move || write::limit_histories(&settings, newest);
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let written = self.instance.blocking_worker.run(limit, writing).await;
        if let Err(error) = written.map_err(anyhow::Error::from).and_then(|it| Ok(it?)) {
            tracing::warn!("the archive may lead this standby to a foreign timeline: {error}");
        }
    }

    /// Records in the data directory which member opened the timeline. This member may return under another name, as a recreated container does.
    /// The primary's mode of commits is recorded with it.
    pub(in crate::host) async fn note_opener(&mut self, agent: &Agent, obs: &Observation) {
        let Some(Position::Primary { timeline, .. }) = obs.postgres.position else {
            return;
        };
        self.note_commit_mode(agent, obs, timeline).await;
        let noted = self.instance.files.opener.as_ref();
        if noted.is_some_and(|(opened, _)| *opened == timeline) {
            return;
        }
        let data_dir = self.instance.plan().effective.settings.data_dir.clone();
        let me = agent.me.clone();
        let writing = move || former_primary::write_opener(&data_dir, &me, timeline);
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let written = self.instance.blocking_worker.run(limit, writing).await;
        match written.map_err(anyhow::Error::from).and_then(|it| Ok(it?)) {
            Ok(()) => self.instance.files.opener = Some((timeline, agent.me.clone())),
            Err(error) => tracing::warn!(
                "cannot record in the data directory which member started timeline {timeline}; this matters if the member is renamed: {error}"
            ),
        }
    }

    /// Records in the data directory whether this primary acknowledges commits alone, so that a later rewind knows what it would discard.
    async fn note_commit_mode(&mut self, agent: &Agent, obs: &Observation, timeline: Timeline) {
        let plan = self.instance.plan();
        let waits_for_nobody =
            (obs.postgres.replication.as_ref()).is_some_and(|it| it.names.is_empty());
        let is_alone = !plan.synchronous || !agent.settings.synchronous_commit || waits_for_nobody;
        // A standby is published only once it has every commit that was acknowledged without it.
        let has_second_copy = (obs.cluster()).is_some_and(|it| !it.sync.standbys.is_empty());
        let asynchronous_on = is_alone.then_some(timeline);
        if self.instance.files.asynchronous_on == asynchronous_on || !(is_alone || has_second_copy)
        {
            return;
        }
        let (data_dir, me) = (plan.effective.settings.data_dir.clone(), agent.me.clone());
        let writing = move || former_primary::write_asynchronous(&data_dir, &me, asynchronous_on);
        let limit = agent.budget(FILE_IO_TIMEOUT);
        let written = self.instance.blocking_worker.run(limit, writing).await;
        match written.map_err(anyhow::Error::from).and_then(|it| Ok(it?)) {
            Ok(()) => self.instance.files.asynchronous_on = asynchronous_on,
            Err(error) => tracing::warn!(
                "cannot record in the data directory whether commits wait for a standby: {error}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_follows_only_timelines_that_the_cluster_has() {
        // The cluster went on to the second timeline at 500, and to the third at 900.
        let entry = |timeline, lsn| HistoryEntry {
            timeline: Timeline(timeline),
            lsn: Lsn(lsn),
            reason: String::new(),
            timestamp: None,
            new_leader: None,
        };
        let history = History {
            entries: vec![entry(1, 500), entry(2, 900)],
        };
        let place = |timeline, reached: Option<u64>| {
            let reached = reached.map(Lsn);
            let timeline = Timeline(timeline);
            Some(DataPosition { timeline, reached })
        };
        let cases = [
            (
                "led by the first timeline",
                Some(1),
                place(1, Some(400)),
                Some(1),
            ),
            ("led on", Some(3), place(1, Some(400)), Some(3)),
            ("led, nothing here", Some(2), None, Some(2)),
            ("nothing known", None, None, None),
            (
                "before the place where the cluster went on",
                None,
                place(1, Some(500)),
                Some(3),
            ),
            ("beyond it", None, place(1, Some(501)), Some(1)),
            ("perhaps beyond it", None, place(1, None), Some(1)),
            ("on the last one", None, place(3, Some(1000)), Some(3)),
        ];
        for (what, led, here, expected) in cases {
            let found = newest(led.map(Timeline), Some(&history), here);
            assert_eq!(found, expected.map(Timeline), "{what}");
        }
        assert_eq!(newest(None, None, place(1, Some(1))), Some(Timeline(1)));
    }
}
