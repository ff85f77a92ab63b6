//! Keeps the WAL archive whole across changes of leader. The primary publishes where its unarchived WAL begins, standbys keep their WAL from there
//! on, and a new primary inherits it (`postgres::wal::inherited`).

use crate::agent::{Agent, Host};
use crate::cluster::{Cluster, Unarchived};
use crate::ha::observation::{Observation, Position};
use crate::postgres::directory;
use crate::postgres::wal::content::LocalWal;
use crate::postgres::wal::inherited;
use crate::slots::DesiredSlots;
use crate::types::{Lsn, Timeline};

/// A standby keeps this much WAL for the archive without looking at its free space.
const ALWAYS_KEPT_BYTES: u64 = 64 << 20;

#[derive(Debug, Default)]
pub(in crate::agent) struct ArchiveState {
    /// What this primary has found last.
    unarchived: Option<Unarchived>,
    /// The position beyond which this standby does not advance its slots. It lasts through a promotion, until the WAL has been taken over.
    keeps_from: Option<Lsn>,
    /// This standby has too little space for all WAL that the archive lacks.
    is_short: bool,
}

impl Host {
    /// The value for the `status` document. The last leader's stays until this one has taken over the WAL that it names.
    pub(in crate::agent) fn unarchived(
        &self,
        agent: &Agent,
        published: Option<&Unarchived>,
    ) -> Option<Unarchived> {
        let sample = self.instance.sample.as_ref();
        if agent.settings.standby_cluster.is_some() || sample.is_some_and(|it| !it.archives) {
            return None;
        }
        let own = self.instance.wal.archive.unarchived.as_ref();
        own.filter(|own| sample.and_then(|it| it.primary_timeline) == Some(own.timeline))
            .or(published)
            .cloned()
    }

    /// Does this member's part for the archive, at the end of a turn.
    pub(in crate::agent) async fn look_after_archive(
        &mut self,
        agent: &mut Agent,
        obs: &Observation,
    ) {
        let Some(cluster) = obs.cluster() else { return };
        match obs.postgres.position {
            Some(Position::Primary { timeline, lsn }) if agent.lead.is_held() => {
                self.find_backlog(agent, cluster, timeline, lsn).await;
                // A leader that is lost before its next renewal must have said where its own WAL begins.
                let own = self
                    .instance
                    .wal
                    .archive
                    .unarchived
                    .as_ref()
                    .map(|it| it.timeline);
                if own == Some(timeline)
                    && cluster.status.unarchived.as_ref().map(|it| it.timeline) != own
                {
                    agent.publish_status(self, obs, None).await;
                }
            }
            Some(Position::Standby {
                timeline: Some(timeline),
                ..
            }) if !agent.lead.is_held() => {
                self.instance.wal.archive.unarchived = None;
                self.decide_what_to_keep(agent, cluster, timeline).await;
            }
            Some(Position::Primary { .. } | Position::Standby { .. }) | None => {}
        }
    }

    async fn find_backlog(
        &mut self,
        agent: &Agent,
        cluster: &Cluster,
        timeline: Timeline,
        flushed: Lsn,
    ) {
        if !self.instance.sample.as_ref().is_some_and(|it| it.archives) {
            self.instance.wal.archive.keeps_from = None;
            return;
        }
        let known = self.instance.wal.archive.unarchived.as_ref();
        let is_new = known.is_none_or(|it| it.timeline != timeline);
        let last = cluster.status.unarchived.as_ref().filter(|_| is_new);
        let legacy = last.filter(|it| it.timeline < timeline).map(|last| {
            // This server's own marks are right for the WAL that it has written.
            let first = if last.by == agent.me {
                last.timeline.0 + 1
            } else {
                1
            };
            (Timeline(first)..timeline, last.lsn)
        });
        let looking = move |wal: LocalWal| {
            if let Some((timelines, from)) = legacy {
                inherited::take_over(&wal, timelines, from)?;
            }
            inherited::backlog(&wal, flushed)
        };
        let backlog = match self.with_wal(agent, timeline, looking).await {
            Some(Ok(backlog)) => backlog,
            Some(Err(error)) => {
                return tracing::warn!(
                    "cannot determine which WAL is waiting to be archived: {error}"
                );
            }
            None => return,
        };
        self.instance.wal.archive.keeps_from = None;
        self.instance.wal.archive.unarchived = Some(Unarchived {
            by: agent.me.clone(),
            timeline,
            lsn: backlog.first,
        });
        if backlog.has_inherited {
            let major = self.instance.version().first_of_major();
            let (recovery, _) = self
                .instance
                .plan()
                .recovery(major, &crate::ha::observation::Upstream::Nobody);
            let command = recovery
                .parameters
                .get("restore_command")
                .map(str::to_owned);
            self.task_settings.inherited.send_replace(command);
        }
    }

    async fn decide_what_to_keep(&mut self, agent: &Agent, cluster: &Cluster, timeline: Timeline) {
        let (Some(unarchived), Some(control)) =
            (&cluster.status.unarchived, &self.instance.control)
        else {
            self.instance.wal.archive.keeps_from = None;
            return;
        };
        // A slot keeps the whole segment in which it stands.
        let wanted = Lsn(unarchived
            .lsn
            .0
            .saturating_add(u64::from(control.wal_segment_size))
            .saturating_sub(1));
        let end = cluster.status.optime;
        let mut from = wanted;
        if end.ahead_of(wanted) > ALWAYS_KEPT_BYTES {
            let asking = |wal: LocalWal| directory::free_space(wal.directory());
            let Some(Ok(free)) = self.with_wal(agent, timeline, asking).await else {
                return;
            };
            from = affordable(wanted, self.instance.wal.archive.keeps_from, end, free);
        }
        let state = &mut self.instance.wal.archive;
        if from > wanted && !state.is_short {
            tracing::warn!(
                "the leader's WAL from {} on is not archived, and this standby has no room to keep all of it: a failover would leave a gap in the archive",
                unarchived.lsn
            );
        }
        (state.keeps_from, state.is_short) = (Some(from), from > wanted);
    }

    /// Makes a standby's slots keep the WAL that the archive lacks. `leaders` is the leader's slot, with its position if that applies here.
    pub(in crate::agent) fn keep_unarchived(
        &self,
        agent: &Agent,
        desired: &mut DesiredSlots,
        leaders: Option<(String, Option<Lsn>)>,
    ) {
        let keeps_from = self.instance.wal.archive.keeps_from;
        let Some(from) = keeps_from.filter(|_| agent.settings.standby_cluster.is_none()) else {
            return;
        };
        if let Some((slot, position)) = leaders {
            let slot = desired.slots.entry(slot).or_default();
            slot.advance_to = slot.advance_to.or(position);
        }
        for slot in desired.slots.values_mut() {
            slot.advance_to = slot.advance_to.map(|to| to.min(from));
        }
    }
}

/// The earliest position from `wanted` on for which the WAL up to `end` takes no more space than it leaves free. The WAL is kept from `kept` on
/// so far.
fn affordable(wanted: Lsn, kept: Option<Lsn>, end: Lsn, free: u64) -> Lsn {
    let held = kept.map_or(0, |kept| end.ahead_of(kept.max(wanted)));
    wanted.max(Lsn(end.0.saturating_sub(free.saturating_add(held) / 2)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_for_the_archive_takes_at_most_half_of_the_free_space() {
        let wanted = Lsn(1000);
        assert_eq!(affordable(wanted, Some(wanted), Lsn(1400), 600), wanted);
        assert_eq!(affordable(wanted, Some(wanted), Lsn(1700), 300), Lsn(1200));
        assert_eq!(affordable(wanted, None, Lsn(9000), 1000), Lsn(8500));
    }
}
