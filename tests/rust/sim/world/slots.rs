//! Runs the real rules for replication slots (`howdah::slots`) against simulated slots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::cluster::{Cluster, Member};
use howdah_core::ha::Observation;
use howdah_core::slots::{
    self, DesiredSlots, PlanInputs, PresentSlot, Retention, SlotAction, SlotInputs, SlotMember,
};
use howdah_core::types::{Lsn, MemberName, PgVersion, Timeline};
use howdah_member::agent::Agent;

use super::logical::SLOT;
use super::{Node, Planted, World};
use crate::invariants;

/// `member_slots_ttl`, which is longer than any run.
const KEPT_FOR: Duration = Duration::from_secs(1800);
const VERSION: PgVersion = PgVersion(170_000);

/// A planted fault that changes the slots a node should have. The second argument is the end of the node's own WAL.
pub(crate) type SlotFault = fn(&mut DesiredSlots, Lsn);

fn members(cluster: &Cluster, mine: Option<Timeline>) -> Vec<SlotMember> {
    let member = |member: &Member| SlotMember {
        name: member.name.clone(),
        slot: member.slot_name(),
        replicatefrom: cluster.named_upstream(&member.name, &member.tags).cloned(),
        nostream: false,
        position: member
            .xlog_location
            .filter(|_| slots::is_comparable(mine, member.timeline)),
        nofailover: member.tags.never_leads(),
    };
    cluster.members.values().map(member).collect()
}

impl World {
    /// Maintains the server's slots at the end of a turn, and returns the logical slots that it lacks.
    pub(super) fn keep_slots(
        &mut self,
        node: usize,
        agent: &Agent,
        obs: &Observation,
    ) -> Vec<String> {
        let n = &self.nodes[node];
        let Some(cluster) = obs
            .cluster()
            .filter(|it| it.config.is_some() && n.pg.answers())
        else {
            return Vec::new();
        };
        let is_leader = agent.lead.is_held();
        let timeline = Some(Timeline(n.pg.timeline()));
        let slots::Trusted {
            leader,
            timeline: mine,
            published,
        } = slots::trusted((obs, &agent.memory), cluster, is_leader, timeline, None);
        let members = members(cluster, mine);
        let own_slot = n.name.slot_name();
        let inputs = SlotInputs {
            me: &n.name,
            own_slot: &own_slot,
            is_leader,
            leader,
            nofailover: n.tags.never_leads(),
            may_confirm: howdah_core::ha::may_confirm_commits(obs)
                && self.planted != Some(Planted::NoFailoverKeepsNoSlots),
            members: &members,
            use_slots: true,
            retain: true,
            retained: &cluster.status.retain_slots,
            published: &published,
            leader_is_old: false,
            version: VERSION,
        };
        let mut desired = slots::desired(&inputs);
        let (logical, _) = slots::permanent_logical(&inputs, &self.logical_slots(n.settings));
        if let Some(slot_fault) = self.slot_fault {
            slot_fault(&mut desired, Lsn(n.pg.end));
        }
        let physical = n.pg.slots.iter().map(|(name, at)| PresentSlot {
            name: name.clone(),
            physical: true,
            active: self.is_used(node, name),
            restart_lsn: Some(Lsn(*at)),
            ..PresentSlot::default()
        });
        let present: Vec<PresentSlot> = physical.chain(self.logical_slot(node)).collect();
        let follows = !is_leader && n.pg.recovery && leader.is_some();
        let actions = slots::plan(&PlanInputs {
            present: &present,
            desired: &desired.slots,
            logical: &logical,
            follows,
            creates_logical: is_leader && n.pg.accepts_writes(),
            ignored: &[],
            paused: n.settings.pause,
            may_drop_xmin: false,
            version: VERSION,
        });
        let before = self.nodes[node].pg.slots.clone();
        let said = (cluster.members.values())
            .filter_map(|member| Some((member.name.to_string(), member.xlog_location?)))
            .collect();
        for action in actions {
            let pg = &mut self.nodes[node].pg;
            match action {
                SlotAction::Drop { name, .. } if name == SLOT => {
                    pg.decoder = None;
                    if logical.is_empty() {
                        // No logical slot is configured any more, so the consumer's record is dropped too.
                        self.consumed.clear();
                    }
                }
                SlotAction::Drop { name, .. } => drop(pg.slots.remove(&name)),
                SlotAction::Create { name } => drop(pg.slots.insert(name, pg.checkpoint)),
                SlotAction::Advance { name, to } => drop(pg.slots.insert(name, to.0.min(pg.end))),
                SlotAction::CreateLogical { .. } => {
                    pg.decoder = Some(pg.end);
                    invariants::decodes_anew(self, node);
                }
                SlotAction::ClearXmin { .. } | SlotAction::Busy { .. } => {}
            }
        }
        invariants::slots_changed(self, node, &before, &published, &said);
        if follows {
            self.tend_copies(node, &logical, &published)
        } else {
            Vec::new()
        }
    }

    fn is_used(&self, node: usize, slot: &str) -> bool {
        let owner = self.nodes.iter().position(|n| n.name.as_str() == slot);
        owner.is_some_and(|owner| self.sends_to(node, owner))
    }
}

impl Node {
    pub(super) fn slot_positions(&self) -> BTreeMap<String, Lsn> {
        let physical = self
            .pg
            .slots
            .iter()
            .map(|(name, at)| (name.clone(), Lsn(*at)));
        physical
            .chain(self.pg.decoder.map(|at| (SLOT.to_owned(), Lsn(at))))
            .collect()
    }
}

/// The slots that a leader publishes as retained.
pub(super) fn retained(
    retention: &mut Retention,
    me: &MemberName,
    cluster: &Cluster,
    positions: &BTreeMap<String, Lsn>,
) -> Vec<String> {
    let backed = slots::slots_to_retain(&members(cluster, None), me, positions);
    retention
        .update(
            &backed,
            &cluster.status.retain_slots,
            &BTreeSet::new(),
            KEPT_FOR,
            howdah_support::clock::now(),
        )
        .0
}
