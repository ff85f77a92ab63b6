//! What the loop decides in each turn: which WAL a member holds, and where the unarchived WAL begins.

use super::{ALWAYS_HELD_BYTES, Duty, PREDECESSOR_TIMEOUTS, Primary, Standby, WalInventory};
use crate::cluster::{Cluster, Member, Unarchived};
use crate::ha::observation::Position;
use crate::ha::{self, Observation};
use crate::types::{Lsn, MemberName, Moment, PgState, Role, Timeline};
use crate::wal::history::Layout;

/// What a member knows at the end of a turn.
#[derive(Clone, Copy)]
pub struct Situation<'a> {
    pub obs: &'a Observation,
    pub memory: &'a ha::Memory,
    pub cluster: &'a Cluster,
    pub leads: bool,
    /// `archive_mode` is `on`.
    pub archives: bool,
    /// The oldest position that a local slot holds.
    pub held_from: Option<Lsn>,
}

/// What a member publishes and holds. The loop updates it in each turn, before a checkpoint can remove WAL.
#[derive(Debug, Default)]
pub struct Keeper {
    /// What this primary has found last.
    own: Option<Unarchived>,
    /// The primary has stopped since, so `own` is its last word.
    is_final: bool,
    succession: Option<Succession>,
    /// The position beyond which this standby does not advance its slots. It lasts through a promotion, until the WAL has been inherited.
    pub holds_from: Option<Lsn>,
    /// This standby has too little space for all WAL that the archive lacks.
    pub is_short: bool,
}

#[derive(Debug)]
struct Succession {
    since: Moment,
    predecessor: Option<(MemberName, Timeline)>,
    left: Option<Unarchived>,
}

impl Keeper {
    /// The timeline whose [`WalInventory`] this turn needs for [`Keeper::note`], and whether to [`inherit`] first. Without one, the duty is to keep
    /// nothing if the server does not archive.
    pub fn wanted_inventory(&mut self, situation: Situation<'_>) -> Option<(Timeline, bool)> {
        let is_published = situation.cluster.status.unarchived.is_some();
        match *situation.obs.postgres.position.as_ref()? {
            Position::Primary { timeline, .. } if situation.leads && situation.archives => {
                let is_new = self.own.as_ref().is_none_or(|it| it.timeline != timeline);
                Some((timeline, is_new))
            }
            Position::Standby { timeline, .. }
                if !situation.leads && (situation.archives || is_published) =>
            {
                Some((timeline?, false))
            }
            Position::Primary { .. } | Position::Standby { .. } => {
                if !situation.archives {
                    *self = Keeper::default();
                }
                None
            }
        }
    }

    /// Takes in the inventory that [`Keeper::wanted_inventory`] has asked for.
    pub fn note(
        &mut self,
        situation: Situation<'_>,
        layout: Layout,
        inventory: &WalInventory,
    ) -> Duty {
        match situation.obs.postgres.position {
            Some(Position::Primary { lsn, .. }) => {
                Duty::Archive(self.lead(situation, layout, inventory, lsn))
            }
            Some(Position::Standby { replayed, .. }) => {
                self.follow(situation, layout, inventory, replayed)
            }
            None => Duty::KeepNothing,
        }
    }

    /// The timeline on which this member has taken inventory as the primary.
    #[must_use]
    pub fn timeline(&self) -> Option<Timeline> {
        self.own.as_ref().map(|it| it.timeline)
    }

    /// Takes in what a primary has left unarchived after a clean shutdown.
    pub fn note_stop(&mut self, left: Unarchived) {
        if self.timeline() == Some(left.timeline) {
            (self.own, self.is_final) = (Some(left), true);
        }
    }

    /// The value for this member's own document.
    #[must_use]
    pub fn left(&self) -> Option<&Unarchived> {
        self.own.as_ref().filter(|_| self.is_final)
    }

    /// The value for `status`, from a leader whose server is a `primary` on that timeline or none. The last leader's stays until this one has
    /// inherited the WAL that it names.
    #[must_use]
    pub fn status(
        &self,
        primary: Option<Timeline>,
        published: Option<Unarchived>,
    ) -> Option<Unarchived> {
        let stopped = published.as_ref().filter(|_| self.is_final);
        let timeline = primary.or(stopped.map(|it| it.timeline));
        (self.own.clone().filter(|it| Some(it.timeline) == timeline)).or(published)
    }

    fn lead(
        &mut self,
        situation: Situation<'_>,
        layout: Layout,
        inventory: &WalInventory,
        flushed: Lsn,
    ) -> Primary {
        let (me, now, cluster) = (&situation.obs.me, situation.obs.now, situation.cluster);
        let timeline = layout.lineage.timeline();
        if self.timeline() != Some(timeline) {
            self.succession = None;
        }
        let last = cluster.status.unarchived.as_ref();
        let succession = self.succession.get_or_insert_with(|| Succession {
            since: now,
            predecessor: last
                .filter(|it| it.by != *me)
                .map(|it| (it.by.clone(), it.timeline)),
            left: None,
        });
        let predecessor = succession.predecessor.as_ref();
        let predecessor =
            predecessor.and_then(|(name, on)| Some((cluster.members.get(name)?, *on)));
        if let Some((member, on)) = predecessor
            && let Some(left) = member.unarchived.as_ref().filter(|it| it.timeline == on)
        {
            succession.left = Some(left.clone());
        }
        let others = || cluster.members.values().filter(|it| it.name != *me);
        let waited = now.since(succession.since);
        let may_archive = (predecessor.is_some() && waited < PREDECESSOR_TIMEOUTS.0)
            || (others().any(|it| it.state == Some(PgState::Stopping))
                && waited < PREDECESSOR_TIMEOUTS.1);
        let can_be_asked =
            |it: &Member| it.state == Some(PgState::Running) && it.timeline == Some(timeline);
        let is_present = |slot: &String| cluster.members.values().any(|it| it.slot_name() == *slot);
        self.own = Some(inventory.unarchived(me, &layout, flushed));
        (self.is_final, self.holds_from, self.is_short) = (false, None, false);
        Primary {
            layout,
            since: succession.since,
            others: others()
                .map(|it| (it.name.clone(), can_be_asked(it)))
                .collect(),
            is_anybody_away: !cluster.status.retain_slots.iter().all(is_present),
            awaits_predecessor: may_archive && succession.left.is_none(),
            left: succession.left.clone(),
        }
    }

    fn follow(
        &mut self,
        situation: Situation<'_>,
        layout: Layout,
        inventory: &WalInventory,
        replayed: Lsn,
    ) -> Duty {
        let (obs, cluster) = (situation.obs, situation.cluster);
        let (last, end) = (cluster.status.unarchived.as_ref(), cluster.status.optime);
        let is_news = |own: &Unarchived| {
            last.is_some_and(|it| {
                it.timeline == own.timeline || (it.timeline > own.timeline && it.lsn < own.lsn)
            })
        };
        self.own = self.own.take().filter(|own| self.is_final && is_news(own));
        let copies =
            situation.archives && obs.settings.standby_cluster.is_none() && !obs.tags.never_leads();
        let wanted = last.map(|last| {
            // A refused segment is held until this member has set it aside too.
            let unsaved = (last.refused.keys())
                .filter(|it| copies && inventory.has(**it) && !inventory.refused.contains_key(it));
            let first = unsaved
                .filter_map(|it| layout.locate(*it))
                .fold(last.lsn, Lsn::min);
            // A slot keeps the whole segment in which it stands.
            Lsn(first.0.saturating_add(layout.segment_bytes() - 1))
        });
        self.holds_from =
            wanted.map(|it| affordable(it, self.holds_from, end, inventory.free_bytes));
        self.is_short = self.holds_from > wanted;
        if !copies {
            return Duty::KeepNothing;
        }
        let leader = cluster.leader.as_ref().map(|it| &it.name);
        let running = (cluster.leader_member())
            // A new leader has taken inventory of its inheritance by the time of its first checkpoint.
            .filter(|it| it.role == Some(Role::Primary) && it.checkpoint_after_promote)
            .filter(|it| {
                it.state == Some(PgState::Running)
                    && ha::shares_history(obs, situation.memory, cluster)
            });
        Duty::Keep(Standby {
            layout,
            replayed,
            held_from: situation.held_from,
            // On Kubernetes, the value outlives a change to a leader that publishes none.
            published: (last.filter(|it| leader.is_none_or(|leader| *leader == it.by)))
                .map(|it| it.lsn..end),
            last: last.cloned(),
            leader: running.map(|it| it.name.clone()),
        })
    }
}

/// The earliest position from `wanted` on for which the WAL up to `end` takes no more space than it leaves free. The WAL is `held` from some
/// position on so far.
pub(super) fn affordable(wanted: Lsn, held: Option<Lsn>, end: Lsn, free: u64) -> Lsn {
    if end.ahead_of(wanted) <= ALWAYS_HELD_BYTES {
        return wanted;
    }
    let held = held.map_or(0, |held| end.ahead_of(held.max(wanted)));
    wanted.max(Lsn(end.0.saturating_sub(free.saturating_add(held) / 2)))
}
