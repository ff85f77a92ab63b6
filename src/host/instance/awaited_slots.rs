//! `manage_synchronized_standby_slots`: makes logical replication wait for the slots of the standbys that commits wait for. A subscriber then never
//! has a commit that the next leader lacks.
//!
//! The list is derived whenever the files are written, so one reload changes both settings.

use std::collections::BTreeMap;

use howdah_core::cluster::Member;
use howdah_core::slots::SYNCHRONIZED_STANDBY_SLOTS;
use howdah_core::types::{MemberName, PgVersion};
use howdah_postgres::files::params::Parameters;

/// The slots that do not follow from the name under which PostgreSQL knows their standby, by that name in lower case. Others are left out, so that
/// the files are not written again whenever a member joins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(in crate::host) struct MemberSlots(BTreeMap<String, String>);

impl MemberSlots {
    /// Takes in the members' documents. The slot of a member that has none stays known, because commits may still wait for that member.
    pub(super) fn updated<'a>(&self, members: impl Iterator<Item = &'a Member>) -> MemberSlots {
        let mut slots = self.0.clone();
        for member in members {
            let (standby, slot) = (member.name.folded(), member.slot_name());
            if derived(&standby).as_ref() == Some(&slot) {
                slots.remove(&standby);
            } else {
                slots.insert(standby, slot);
            }
        }
        MemberSlots(slots)
    }

    /// Sets `synchronized_standby_slots` by `synchronous_standby_names`. A placeholder there becomes a slot that does not exist, so subscribers wait
    /// as long as commits do.
    pub(super) fn follow_standby_names(&self, parameters: &mut Parameters, version: PgVersion) {
        if !version.at_least(17) {
            return;
        }
        let names = parameters
            .get("synchronous_standby_names")
            .unwrap_or_default();
        let slot_of = |standby: &String| {
            self.0
                .get(&standby.to_lowercase())
                .cloned()
                .or_else(|| derived(standby))
        };
        let slots: Vec<String> = howdah_core::ha::listed_standbys(names)
            .iter()
            .filter_map(slot_of)
            .collect();
        if slots.is_empty() {
            parameters.remove(SYNCHRONIZED_STANDBY_SLOTS);
        } else {
            parameters.set(SYNCHRONIZED_STANDBY_SLOTS, slots.join(","));
        }
    }
}

fn derived(standby: &str) -> Option<String> {
    Some(MemberName::new(standby).ok()?.slot_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn awaited(slots: &MemberSlots, names: &str, version: PgVersion) -> Option<String> {
        let mut parameters: Parameters = [
            ("synchronous_standby_names", names),
            (SYNCHRONIZED_STANDBY_SLOTS, "configured"),
        ]
        .into_iter()
        .collect();
        slots.follow_standby_names(&mut parameters, version);
        parameters
            .get(SYNCHRONIZED_STANDBY_SLOTS)
            .map(str::to_owned)
    }

    #[test]
    fn the_slots_follow_the_standbys() {
        let (slots, strict) = (MemberSlots::default(), howdah_config::RESERVED_NAME);
        for (names, version, wanted) in [
            (r#"ANY 1 ("PG-2",pg3)"#, 170_000, Some("pg_2,pg3")),
            (strict, 170_000, Some(strict)),
            ("", 170_000, None),
            ("pg2", 160_000, Some("configured")),
        ] {
            assert_eq!(
                awaited(&slots, names, PgVersion(version)).as_deref(),
                wanted,
                "{names}"
            );
        }
    }

    #[test]
    fn a_slot_with_another_name_is_remembered_after_its_member_has_gone() {
        let plain = Member::unknown(MemberName::new("pg_2").unwrap());
        let other = Member {
            slot: Some("pg_2_other".to_owned()),
            ..Member::unknown(MemberName::new("PG-2").unwrap())
        };
        let none = MemberSlots::default();
        assert_eq!(none.updated([&plain].into_iter()), none);
        let slots = none
            .updated([&plain, &other].into_iter())
            .updated([&plain].into_iter());
        let found = awaited(&slots, r#"2 ("PG-2",pg_2)"#, PgVersion(170_000));
        assert_eq!(found.as_deref(), Some("pg_2_other,pg_2"));
    }
}
