//! Keeps the WAL archive whole across changes of leader. The primary publishes where its unarchived WAL begins, standbys keep their WAL from there
//! on, and a new primary inherits it (`postgres::wal::inherited`).

use super::Instance;
use crate::cluster::{Cluster, Member, Unarchived};
use crate::ha::observation::{Observation, Position};
use crate::host::tasks::inherited::Duty;
use crate::host::{Agent, Host};
use crate::postgres::directory;
use crate::postgres::files::conninfo::Upstream;
use crate::postgres::wal::content::LocalWal;
use crate::postgres::wal::inherited;
use crate::postgres::wal::spare::Spares;
use crate::postgres::wal::unarchived::{Standby, Standbys};
use crate::slots::DesiredSlots;
use crate::types::{Lsn, PgState, Role, Timeline};

/// A standby keeps this much WAL for the archive without looking at its free space.
const ALWAYS_KEPT_BYTES: u64 = 64 << 20;

#[derive(Debug, Default)]
pub(in crate::host) struct ArchiveState {
    /// What this primary has found last.
    unarchived: Option<Unarchived>,
    /// The position beyond which this standby does not advance its slots. It lasts through a promotion, until the WAL has been taken over.
    keeps_from: Option<Lsn>,
    /// This standby has too little space for all WAL that the archive lacks.
    is_short: bool,
}

impl Host {
    /// The value for the `status` document. The last leader's stays until this one has taken over the WAL that it names.
    pub(in crate::host) fn unarchived(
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
    pub(in crate::host) async fn look_after_archive(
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
                let may_inherit =
                    agent.settings.standby_cluster.is_none() && !agent.tags.never_leads();
                let is_proven = crate::ha::shares_history(obs, &agent.memory, cluster);
                let duty = standby_duty(&self.instance, obs, may_inherit, is_proven);
                let copies = !matches!(duty, Some(Duty::KeepNothing));
                self.decide_what_to_keep(agent, cluster, timeline, copies)
                    .await;
                self.task_settings.inherited.send_replace(duty);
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
            let duty = self.instance.sample.as_ref().map(|_| Duty::KeepNothing);
            self.task_settings.inherited.send_replace(duty);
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
            (Timeline(first)..timeline, last.clone())
        });
        let looking = move |wal: LocalWal| {
            if is_new {
                let legacy = legacy.map(|(of, last)| (of, inherited::owed_from(&wal, &last)));
                inherited::take_over(&wal, timeline, legacy)?;
            }
            // In this order, a segment that is being set aside is in at least one of the two.
            let backlog = inherited::backlog(&wal, flushed)?;
            std::io::Result::Ok((backlog, Spares::refused(wal.directory()).segments()?))
        };
        let (backlog, refused) = match self.with_wal(agent, timeline, looking).await {
            Some(Ok(found)) => found,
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
            refused,
        });
        let others = cluster.members.values().filter(|it| it.name != agent.me);
        let addresses = others
            .filter(|it| it.state == Some(PgState::Running))
            .map(|it| address(it).filter(|_| it.timeline == Some(timeline)));
        let control = self.instance.control.as_ref();
        let inherited = control
            .filter(|_| backlog.has_inherited)
            .map(|it| Standbys {
                version: self.instance.version(),
                control: it.clone(),
                addresses: addresses.collect(),
            });
        let duty = primary_duty(&self.instance, inherited);
        self.task_settings.inherited.send_replace(Some(duty));
    }

    /// A standby that `copies` refused segments holds them until it has done so.
    async fn decide_what_to_keep(
        &mut self,
        agent: &Agent,
        cluster: &Cluster,
        timeline: Timeline,
        copies: bool,
    ) {
        let (Some(unarchived), Some(control)) =
            (&cluster.status.unarchived, &self.instance.control)
        else {
            self.instance.wal.archive.keeps_from = None;
            return;
        };
        let mut first = unarchived.lsn;
        if copies && !unarchived.refused.is_empty() {
            let published = unarchived.clone();
            let looking = move |wal: LocalWal| inherited::owed_from(&wal, &published);
            let Some(owed) = self.with_wal(agent, timeline, looking).await else {
                return;
            };
            first = owed;
        }
        // A slot keeps the whole segment in which it stands.
        let wanted = Lsn(first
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
                "the leader's WAL from {first} on is not archived, and this standby has no room to keep all of it: a failover would leave a gap in the archive"
            );
        }
        (state.keeps_from, state.is_short) = (Some(from), from > wanted);
    }

    /// Makes a standby's slots keep the WAL that the archive lacks. `leaders` is the leader's slot, with its position if that applies here.
    ///
    /// That slot is enough, and has no consumer while its member leads. The other members' slots help out while it does not reach back far enough,
    /// as after a change of leader. The users' slots always follow their consumers.
    pub(in crate::host) fn keep_unarchived(
        &self,
        agent: &Agent,
        desired: &mut DesiredSlots,
        leaders: Option<(String, Option<Lsn>)>,
    ) {
        let keeps_from = self.instance.wal.archive.keeps_from;
        let Some(from) = keeps_from.filter(|_| agent.settings.standby_cluster.is_none()) else {
            return;
        };
        let mut sufficient = None;
        if let Some((name, position)) = leaders {
            let slot = desired.slots.entry(name.clone()).or_default();
            slot.advance_to = slot.advance_to.or(position);
            let sample = self.instance.sample.as_ref();
            let mut present = sample.iter().flat_map(|it| it.slots.iter().flatten());
            sufficient = present
                .any(|it| it.name == name && it.restart_lsn.is_some_and(|at| at <= from))
                .then_some(name);
        }
        let members = agent.last_cluster.iter().flat_map(|it| it.members.values());
        let members: Vec<String> = members.map(Member::slot_name).collect();
        for (name, slot) in &mut desired.slots {
            let holds = match &sufficient {
                Some(leaders) => name == leaders,
                None => members.contains(name) || !self.dynamic.slots.contains_key(name),
            };
            if holds {
                slot.advance_to = slot.advance_to.map(|to| to.min(from));
            }
        }
    }
}

fn address(member: &Member) -> Option<Upstream> {
    Upstream::from_url(member.conn_url.as_ref()?).ok()
}

fn primary_duty(instance: &Instance, inherited: Option<Standbys>) -> Duty {
    let major = instance.version().first_of_major();
    let nobody = crate::ha::observation::Upstream::Nobody;
    let parameters = instance.plan().recovery(major, &nobody).0.parameters;
    Duty::Archive {
        inherited: inherited.map(Box::new),
        restore_command: parameters.get("restore_command").map(str::to_owned),
    }
}

/// What a standby has to keep, or `None` if this turn does not tell. `is_proven` says that it has its leader's history.
fn standby_duty(
    instance: &Instance,
    obs: &Observation,
    may_inherit: bool,
    is_proven: bool,
) -> Option<Duty> {
    let (cluster, sample) = (obs.cluster()?, instance.sample.as_ref()?);
    if !may_inherit || !sample.archives {
        return Some(Duty::KeepNothing);
    }
    let position = obs.postgres.position.as_ref()?;
    let Position::Standby { replayed, .. } = *position else {
        return None;
    };
    let leader = cluster.leader.as_ref().map(|it| &it.name);
    let published = (cluster.status.unarchived.as_ref())
        // On Kubernetes, the value outlives a change to a leader that publishes none.
        .filter(|it| leader.is_none_or(|leader| *leader == it.by));
    let running = (leader.and_then(|name| cluster.members.get(name)))
        // A new leader has taken stock of its inheritance by the time of its first checkpoint.
        .filter(|it| it.role == Some(Role::Primary) && it.checkpoint_after_promote)
        .filter(|it| is_proven && it.state == Some(PgState::Running));
    let slots = sample.slots.iter().flatten();
    Some(Duty::Keep(Box::new(Standby {
        version: sample.version,
        control: instance.control.clone()?,
        timeline: position.timeline()?,
        replayed,
        held_from: slots.filter_map(|slot| slot.restart_lsn).min(),
        published: published.map(|it| it.lsn..cluster.status.optime),
        // A former leader's list counts too, because that leader's own copies may be gone.
        refused: (cluster.status.unarchived.iter())
            .flat_map(|it| it.refused.clone())
            .collect(),
        leader: running.and_then(address),
    })))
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
