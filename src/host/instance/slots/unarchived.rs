//! Holds a standby's slots back at the position that the custody of WAL asks for.

use howdah_core::cluster::Member;
use howdah_core::slots::DesiredSlots;
use howdah_core::types::Lsn;

use crate::host::{Agent, Host};

impl Host {
    /// Makes a standby's slots keep the WAL that the archive lacks. `leaders` is the leader's slot, with its position if that applies here.
    ///
    /// That slot is enough, and has no consumer while its member leads. The other members' slots help out while it does not reach back far enough,
    /// as after a change of leader. The users' slots always follow their consumers.
    pub(super) fn keep_unarchived(
        &self,
        agent: &Agent,
        desired: &mut DesiredSlots,
        leaders: Option<(String, Option<Lsn>)>,
    ) {
        let keeps_from = self.custody.keeper.holds_from;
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
