//! Plans the steps from the slots that a node has to those that it should have (spec/postgres-management.md §11.4 to §11.6).
//!
//! The plan is pure. It never drops an active slot, a slot in `ignore_slots`, or any slot while the cluster is paused. `postgres::wal::slots` reads
//! the existing slots and carries out the steps. `postgres::wal::logical` describes how a standby gets a logical slot.

use std::collections::{BTreeMap, BTreeSet};

use super::{DesiredSlot, LogicalSlot, lost};
use crate::types::{Lsn, PgVersion};

/// A row of `pg_replication_slots`, without temporary ones.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PresentSlot {
    pub name: String,
    pub physical: bool,
    pub plugin: Option<String>,
    pub database: Option<String>,
    pub active: bool,
    pub restart_lsn: Option<Lsn>,
    pub confirmed_flush: Option<Lsn>,
    pub catalog_xmin: Option<u32>,
    /// Whether the slot has an `xmin` or a `catalog_xmin`.
    pub xmin: bool,
    /// `wal_status` is `lost` (13+).
    pub lost: bool,
    /// PostgreSQL will soon invalidate the slot for being unused (18+). Advancing it counts as a use, even to where it is.
    pub expires_soon: bool,
    /// A logical failover slot (17+).
    pub failover: bool,
    /// This server has `sync_replication_slots` on, so as a standby it gets failover slots from PostgreSQL.
    pub server_syncs: bool,
}

/// One matcher of `ignore_slots`: every given property must match (§11.5).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IgnoreSlot {
    pub name: Option<String>,
    pub slot_type: Option<String>,
    pub database: Option<String>,
    pub plugin: Option<String>,
}

impl IgnoreSlot {
    pub(super) fn matches(&self, slot: &PresentSlot) -> bool {
        let same = |wanted: &Option<String>, value: Option<&str>| {
            wanted
                .as_deref()
                .is_none_or(|w| w.is_empty() || Some(w) == value)
        };
        same(&self.name, Some(&slot.name))
            && same(
                &self.slot_type,
                Some(if slot.physical { "physical" } else { "logical" }),
            )
            && same(&self.database, slot.database.as_deref())
            && same(&self.plugin, slot.plugin.as_deref())
    }
}

/// The inputs of [`plan`].
#[derive(Debug, Clone)]
pub struct PlanInputs<'a> {
    /// The slots that exist.
    pub present: &'a [PresentSlot],
    /// The physical slots that should exist.
    pub desired: &'a BTreeMap<String, DesiredSlot>,
    /// The permanent logical slots that should exist.
    pub logical: &'a BTreeMap<String, LogicalSlot>,
    /// Whether this node is a standby of another leader. Its logical slots are then copies.
    pub follows: bool,
    /// Whether missing logical slots are created, which requires that this node leads and accepts writes.
    pub creates_logical: bool,
    /// `ignore_slots`.
    pub ignored: &'a [IgnoreSlot],
    /// The cluster is paused: nothing is dropped.
    pub paused: bool,
    /// Whether an unused slot may lose its stale `xmin`. That requires a known leader, and that this node is either not the leader or a
    /// writable primary.
    pub may_drop_xmin: bool,
    /// The data directory's major version.
    pub version: PgVersion,
}

/// One step of the reconciliation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotAction {
    /// `pg_drop_replication_slot`.
    Drop {
        name: String,
        /// Why, for the log.
        reason: &'static str,
    },
    /// `pg_create_physical_replication_slot`, reserving WAL at once from 9.6 on.
    Create { name: String },
    /// `pg_create_logical_replication_slot`.
    CreateLogical { name: String, slot: LogicalSlot },
    /// `pg_replication_slot_advance` (11+).
    Advance { name: String, to: Lsn },
    /// Clears the `xmin` of an unused physical slot, which would hold back vacuum. The slot keeps its WAL, and is dropped only if that fails.
    ClearXmin { name: String },
    /// The slot should be dropped but is in use, so nothing can be done (`Unable to drop replication slot '<n>', slot is active`).
    Busy { name: String },
}

impl SlotAction {
    /// The name of the slot that this action concerns.
    #[must_use]
    pub fn slot(&self) -> &str {
        match self {
            SlotAction::Drop { name, .. }
            | SlotAction::Create { name }
            | SlotAction::CreateLogical { name, .. }
            | SlotAction::Advance { name, .. }
            | SlotAction::ClearXmin { name }
            | SlotAction::Busy { name } => name,
        }
    }
}

/// The steps that turn the present slots into the desired ones (§11.4).
#[must_use]
pub fn plan(inputs: &PlanInputs<'_>) -> Vec<SlotAction> {
    let mut actions = Vec::new();
    let mut keep: BTreeSet<&str> = BTreeSet::new();
    for slot in inputs.present {
        let wanted = inputs.desired.get(&slot.name);
        let ignored = inputs.ignored.iter().any(|matcher| matcher.matches(slot));
        keep.insert(&slot.name);
        if ignored {
            continue;
        }
        let is_copied = inputs.logical.contains_key(&slot.name) && !slot.server_syncs;
        if slot.failover && !slot.physical && !is_copied {
            if inputs.follows && !inputs.paused && !slot.active {
                actions.push(SlotAction::Drop {
                    name: slot.name.clone(),
                    reason: "a failover slot that PostgreSQL does not synchronise cannot be used here",
                });
            }
            continue;
        }
        match (wanted, reason_to_drop(slot, wanted, inputs)) {
            (_, Some(_)) if inputs.paused => {}
            (_, Some(_)) if slot.active => actions.push(SlotAction::Busy {
                name: slot.name.clone(),
            }),
            (_, Some((reason, recreate))) => {
                actions.push(SlotAction::Drop {
                    name: slot.name.clone(),
                    reason,
                });
                if recreate {
                    keep.remove(slot.name.as_str());
                }
            }
            (Some(wanted), None) if holds_back_vacuum(slot, wanted, inputs) => {
                actions.push(SlotAction::ClearXmin {
                    name: slot.name.clone(),
                });
            }
            (Some(wanted), None) => actions.extend(advance(slot, wanted, inputs.version)),
            (None, None) => {}
        }
    }
    let missing = inputs
        .desired
        .keys()
        .filter(|name| !keep.contains(name.as_str()));
    actions.extend(missing.map(|name| SlotAction::Create { name: name.clone() }));
    if inputs.creates_logical {
        let missing = inputs
            .logical
            .iter()
            .filter(|(name, _)| !keep.contains(name.as_str()));
        actions.extend(missing.map(|(name, slot)| SlotAction::CreateLogical {
            name: name.clone(),
            slot: slot.clone(),
        }));
    }
    actions
}

/// Why a slot should be dropped, and whether it is created again at once. Returns `None` if it can stay.
fn reason_to_drop(
    slot: &PresentSlot,
    wanted: Option<&DesiredSlot>,
    inputs: &PlanInputs<'_>,
) -> Option<(&'static str, bool)> {
    let Some(wanted) = wanted else {
        return match inputs.logical.get(&slot.name) {
            None => Some(("nobody needs it", false)),
            // The leader's own slot stays, so that its consumer gets an error instead of a gap.
            Some(_) if slot.lost && inputs.follows => Some(("its WAL is gone", true)),
            Some(logical) if is_same_slot(slot, logical) => None,
            Some(_) => Some(("it has another type, database or plugin", true)),
        };
    };
    if !slot.physical {
        return Some(("a member needs a physical slot of this name", true));
    }
    if slot.lost {
        return Some(("its WAL is gone", true));
    }
    let cannot_advance =
        inputs.version.at_least(11) && !wanted.expected_active && slot.restart_lsn.is_none();
    cannot_advance.then_some(("it reserves no WAL and cannot be advanced", false))
}

fn holds_back_vacuum(slot: &PresentSlot, wanted: &DesiredSlot, inputs: &PlanInputs<'_>) -> bool {
    let is_unused = !wanted.expected_active && !slot.active;
    inputs.version.at_least(11) && is_unused && slot.xmin && inputs.may_drop_xmin && !inputs.paused
}

fn is_same_slot(slot: &PresentSlot, logical: &LogicalSlot) -> bool {
    !slot.physical
        && slot.database.as_deref() == Some(&logical.database)
        && slot.plugin.as_deref() == Some(&logical.plugin)
}

/// What a standby has to do for its copies of the leader's logical slots (§11.6).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Copies {
    /// The existing copies that are behind or about to expire, as (name, database, target position).
    pub behind: Vec<(String, String, Lsn)>,
    /// The slots that are to be copied from the leader.
    pub missing: Vec<String>,
}

impl Copies {
    /// Keeps only those missing slots that fit into `free` places, after the physical slots that `actions` create. Copies are files, so PostgreSQL
    /// cannot refuse one that exceeds `max_replication_slots`. Returns the slots for which no room is in sight.
    pub fn fit(
        &mut self,
        free: usize,
        present: &[PresentSlot],
        actions: &[SlotAction],
    ) -> Vec<String> {
        let created = actions
            .iter()
            .filter(|it| matches!(it, SlotAction::Create { .. }));
        // A broken copy is replaced where it is.
        let is_new = |name: &&String| !present.iter().any(|slot| slot.name == **name);
        let new = self.missing.iter().filter(is_new).cloned();
        let excess: Vec<String> = new.skip(free.saturating_sub(created.count())).collect();
        let drops = actions
            .iter()
            .any(|it| matches!(it, SlotAction::Drop { .. }));
        if drops && !excess.is_empty() {
            // Each round of copies costs a restart, so all of them wait for the room.
            self.missing.clear();
            return Vec::new();
        }
        self.missing.retain(|name| !excess.contains(name));
        excess
    }
}

/// Compares the copies with the positions that the leader published. `replayed` is this standby's replay position. Slots in `broken` have lost their
/// WAL here.
#[must_use]
pub fn copies(
    present: &[PresentSlot],
    logical: &BTreeMap<String, LogicalSlot>,
    published: &BTreeMap<String, Lsn>,
    broken: &BTreeSet<String>,
    replayed: Lsn,
) -> Copies {
    let mut copies = Copies::default();
    for (name, slot) in logical {
        let Some(leader_is_at) = published.get(name).filter(|at| **at != lost::POSITION) else {
            continue;
        };
        match present.iter().find(|present| present.name == *name) {
            None => copies.missing.push(name.clone()),
            Some(_) if broken.contains(name) => copies.missing.push(name.clone()),
            // The plan drops this slot, and it is copied once it is gone.
            Some(present) if present.lost || !is_same_slot(present, slot) => {}
            Some(present) => {
                let to = (*leader_is_at).min(replayed);
                let is_due = |at: &Lsn| !present.active && (*at < to || present.expires_soon);
                if let Some(at) = present.confirmed_flush.filter(is_due) {
                    copies
                        .behind
                        .push((name.clone(), slot.database.clone(), to.max(at)));
                }
            }
        }
    }
    copies
}

fn advance(slot: &PresentSlot, wanted: &DesiredSlot, version: PgVersion) -> Option<SlotAction> {
    if !version.at_least(11) || wanted.expected_active || slot.active || slot.xmin {
        return None;
    }
    let at = slot.restart_lsn?;
    let to = wanted
        .advance_to
        .filter(|to| *to > at)
        .or(slot.expires_soon.then_some(at))?;
    Some(SlotAction::Advance {
        name: slot.name.clone(),
        to,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slots::tests::logical_slot;

    fn present(name: &str) -> PresentSlot {
        PresentSlot {
            name: name.into(),
            physical: true,
            restart_lsn: Some(Lsn(20)),
            ..PresentSlot::default()
        }
    }

    fn present_logical(name: &str) -> PresentSlot {
        PresentSlot {
            physical: false,
            plugin: Some("pgoutput".into()),
            database: Some("app".into()),
            confirmed_flush: Some(Lsn(30)),
            xmin: true,
            ..present(name)
        }
    }

    fn planned(present: &[PresentSlot], change: impl FnOnce(&mut PlanInputs<'_>)) -> String {
        let desired = BTreeMap::from([
            (
                "b".to_owned(),
                DesiredSlot {
                    expected_active: true,
                    advance_to: Some(Lsn(60)),
                },
            ),
            (
                "c".to_owned(),
                DesiredSlot {
                    expected_active: false,
                    advance_to: Some(Lsn(50)),
                },
            ),
        ]);
        let logical = BTreeMap::from([("perm".to_owned(), logical_slot())]);
        let ignored = [IgnoreSlot {
            name: Some("theirs".into()),
            slot_type: Some("physical".into()),
            ..IgnoreSlot::default()
        }];
        let mut inputs = PlanInputs {
            present,
            desired: &desired,
            logical: &logical,
            follows: false,
            creates_logical: false,
            ignored: &ignored,
            paused: false,
            may_drop_xmin: true,
            version: PgVersion(150_000),
        };
        change(&mut inputs);
        let show = |action: SlotAction| match action {
            SlotAction::Drop { name, .. } => format!("-{name}"),
            SlotAction::Create { name } => format!("+{name}"),
            SlotAction::CreateLogical { name, slot } => {
                format!("+{name}({} {})", slot.database, slot.plugin)
            }
            SlotAction::Advance { name, to } => format!("{name}>{}", to.0),
            SlotAction::ClearXmin { name } => format!("{name}.xmin"),
            SlotAction::Busy { name } => format!("{name}?"),
        };
        plan(&inputs)
            .into_iter()
            .map(show)
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn missing_slots_are_created_and_unused_copies_advanced() {
        assert_eq!(planned(&[], |_| {}), "+b +c");
        assert_eq!(planned(&[present("b"), present("c")], |_| {}), "c>50");
        assert_eq!(
            planned(&[present("b"), present("c")], |i| i.version =
                PgVersion(100_000)),
            ""
        );
    }

    #[test]
    fn only_unwanted_idle_slots_of_nobody_else_are_dropped() {
        let slots = [
            present("x"),
            present_logical("perm"),
            present("theirs"),
            present("b"),
            present("c"),
        ];
        assert_eq!(planned(&slots, |_| {}), "-x c>50");
        assert_eq!(planned(&slots, |i| i.paused = true), "c>50");
        let active = PresentSlot {
            active: true,
            ..present("x")
        };
        assert_eq!(
            planned(&[active, present("b"), present("c")], |_| {}),
            "x? c>50"
        );
        let failover = PresentSlot {
            physical: false,
            failover: true,
            ..present("x")
        };
        assert_eq!(
            planned(&[failover, present("b"), present("c")], |_| {}),
            "c>50"
        );
    }

    #[test]
    fn useless_slots_are_made_anew() {
        let lost = PresentSlot {
            lost: true,
            ..present("b")
        };
        assert_eq!(planned(&[lost, present("c")], |_| {}), "-b c>50 +b");
        let logical = PresentSlot {
            physical: false,
            ..present("b")
        };
        assert_eq!(planned(&[logical, present("c")], |_| {}), "-b c>50 +b");
        let stale = PresentSlot {
            xmin: true,
            ..present("c")
        };
        assert_eq!(planned(&[present("b"), stale.clone()], |_| {}), "c.xmin");
        assert_eq!(
            planned(&[present("b"), stale], |i| i.may_drop_xmin = false),
            ""
        );
        let unreserved = PresentSlot {
            restart_lsn: None,
            ..present("c")
        };
        assert_eq!(planned(&[present("b"), unreserved], |_| {}), "-c");
    }

    #[test]
    fn logical_slots_are_created_by_the_leader_and_made_anew_when_they_are_something_else() {
        let members = [present("b"), present("c")];
        let with = |slot: PresentSlot, paused| {
            let slots = [members[0].clone(), slot, members[1].clone()];
            planned(&slots, |inputs| {
                inputs.creates_logical = true;
                inputs.paused = paused;
            })
        };
        assert_eq!(planned(&members, |_| {}), "c>50", "a standby creates none");
        assert_eq!(
            planned(&members, |inputs| inputs.creates_logical = true),
            "c>50 +perm(app pgoutput)"
        );
        assert_eq!(with(present_logical("perm"), false), "c>50");
        let others = [
            present("perm"),
            PresentSlot {
                plugin: Some("test_decoding".into()),
                ..present_logical("perm")
            },
            PresentSlot {
                database: Some("other".into()),
                ..present_logical("perm")
            },
        ];
        for other in others {
            assert_eq!(
                with(other.clone(), false),
                "-perm c>50 +perm(app pgoutput)",
                "{other:?}"
            );
            assert_eq!(with(other.clone(), true), "c>50", "{other:?}");
            let active = PresentSlot {
                active: true,
                ..other
            };
            assert_eq!(with(active, false), "perm? c>50");
        }
        assert_eq!(
            with(present_logical("gone"), false),
            "-gone c>50 +perm(app pgoutput)"
        );
    }

    #[test]
    fn copies_are_made_only_as_far_as_there_is_room() {
        let fitted = |free, actions: &[SlotAction]| {
            let mut copies = Copies {
                missing: ["a", "b", "broken"].map(str::to_owned).into(),
                ..Copies::default()
            };
            let excess = copies.fit(free, &[present_logical("broken")], actions);
            format!("{} | {}", copies.missing.join(" "), excess.join(" "))
        };
        let create = [SlotAction::Create { name: "c".into() }];
        let drop = [SlotAction::Drop {
            name: "old".into(),
            reason: "",
        }];
        assert_eq!(fitted(2, &[]), "a b broken | ");
        assert_eq!(fitted(2, &drop), "a b broken | ");
        assert_eq!(fitted(2, &create), "a broken | b");
        assert_eq!(fitted(0, &[]), "broken | a b");
        assert_eq!(fitted(1, &drop), " | ");
    }

    #[test]
    fn an_invalidated_logical_slot_is_dropped_only_where_it_is_a_copy() {
        let lost = PresentSlot {
            lost: true,
            ..present_logical("perm")
        };
        let slots = [present("b"), lost, present("c")];
        assert_eq!(planned(&slots, |it| it.creates_logical = true), "c>50");
        assert_eq!(planned(&slots, |it| it.follows = true), "-perm c>50");

        let logical = BTreeMap::from([("perm".to_owned(), logical_slot())]);
        let published = BTreeMap::from([("perm".to_owned(), lost::POSITION)]);
        let copies = copies(&[], &logical, &published, &BTreeSet::new(), Lsn(90));
        assert_eq!(copies, Copies::default());
    }

    #[test]
    fn a_standby_keeps_its_copy_of_a_failover_slot_unless_postgresql_brings_one() {
        let on_standby = |server_syncs| {
            let copy = PresentSlot {
                failover: true,
                server_syncs,
                ..present_logical("perm")
            };
            planned(&[present("b"), copy, present("c")], |it| it.follows = true)
        };
        assert_eq!(on_standby(false), "c>50");
        assert_eq!(on_standby(true), "-perm c>50");
    }

    #[test]
    fn ignored_logical_slots_and_failover_slots_are_left_alone() {
        let slot = PresentSlot {
            plugin: Some("other".into()),
            ..present_logical("perm")
        };
        let matchers = [
            (None, None, None, Some("other")),
            (Some("perm"), Some("logical"), None, None),
            (None, None, Some("app"), None),
        ];
        for (name, slot_type, database, plugin) in matchers {
            let own = |text: Option<&str>| text.map(str::to_owned);
            let ignored = [IgnoreSlot {
                name: own(name),
                slot_type: own(slot_type),
                database: own(database),
                plugin: own(plugin),
            }];
            let slots = [present("b"), slot.clone(), present("c")];
            let desired = BTreeMap::from([
                ("b".to_owned(), DesiredSlot::default()),
                ("c".to_owned(), DesiredSlot::default()),
            ]);
            let actions = plan(&PlanInputs {
                present: &slots,
                desired: &desired,
                logical: &BTreeMap::from([("perm".to_owned(), logical_slot())]),
                follows: false,
                creates_logical: true,
                ignored: &ignored,
                paused: false,
                may_drop_xmin: true,
                version: PgVersion(150_000),
            });
            assert_eq!(actions, []);
        }
        let failover = [
            present("b"),
            PresentSlot {
                failover: true,
                ..present_logical("f")
            },
            present("c"),
        ];
        assert_eq!(planned(&failover, |_| {}), "c>50");
        let with = |change: fn(&mut PlanInputs<'_>)| planned(&failover, change);
        assert_eq!(with(|inputs| inputs.follows = true), "-f c>50");
        let paused = |inputs: &mut PlanInputs<'_>| {
            inputs.follows = true;
            inputs.paused = true;
        };
        assert_eq!(with(paused), "c>50");
    }

    #[test]
    fn copies_follow_the_leader_no_further_than_they_have_replayed() {
        let logical = BTreeMap::from([
            ("p".to_owned(), logical_slot()),
            ("q".to_owned(), logical_slot()),
        ]);
        let published = BTreeMap::from([("p".to_owned(), Lsn(50))]);
        let compare = |present: &[PresentSlot], broken: &[&str], replayed| {
            let broken = broken.iter().map(|name| (*name).to_owned()).collect();
            let copies = copies(present, &logical, &published, &broken, Lsn(replayed));
            let behind: Vec<String> = copies
                .behind
                .iter()
                .map(|(name, database, to)| format!("{name}@{database}>{}", to.0))
                .collect();
            format!("{} {}", behind.join(","), copies.missing.join(","))
        };
        // The leader has published no position for q, so q is not copied.
        assert_eq!(compare(&[], &[], 40), " p");
        let slot = present_logical("p");
        assert_eq!(compare(std::slice::from_ref(&slot), &[], 40), "p@app>40 ");
        assert_eq!(compare(std::slice::from_ref(&slot), &[], 90), "p@app>50 ");
        assert_eq!(compare(std::slice::from_ref(&slot), &[], 30), " ");
        assert_eq!(compare(std::slice::from_ref(&slot), &["p"], 90), " p");
        let lost = PresentSlot { lost: true, ..slot };
        assert_eq!(compare(&[lost], &[], 90), " ");
    }
}
