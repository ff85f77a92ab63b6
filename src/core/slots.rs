//! Decides which replication slots a node should have (spec/postgres-management.md §11.2 and §11.3). `steps` plans how it gets them.

pub mod lost;
mod steps;
mod trust;
pub mod users;

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{Member, Waypoint};
use crate::types::{Lsn, MemberName, PgVersion, Role, Timeline};

pub use steps::{Copies, IgnoreSlot, PlanInputs, PresentSlot, SlotAction, copies, plan};
pub use trust::{Trusted, trusted};

/// A member, as far as slots are concerned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotMember {
    pub name: MemberName,
    /// The name of the slot through which the member streams, on whichever node it streams from.
    pub slot: String,
    /// Tag `replicatefrom`.
    pub replicatefrom: Option<MemberName>,
    /// Tag `nostream`.
    pub nostream: bool,
    /// The member's `xlog_location`.
    pub position: Option<Lsn>,
    /// Whether the tag `nofailover`, or anything else, keeps the member from leading.
    pub nofailover: bool,
}

/// The inputs that decide which member slots this node has.
#[derive(Debug, Clone)]
pub struct SlotInputs<'a> {
    pub me: &'a MemberName,
    /// The name of this node's slot on other nodes.
    pub own_slot: &'a str,
    /// This node holds the leader key.
    pub is_leader: bool,
    /// Holder of the leader key.
    pub leader: Option<&'a MemberName>,
    /// Tag `nofailover` of this node.
    pub nofailover: bool,
    /// This node may confirm commits in a synchronous mode. It may then be the only one with their WAL, which the next leader has to fetch.
    pub may_confirm: bool,
    /// All members of the cluster.
    pub members: &'a [SlotMember],
    pub use_slots: bool,
    /// Whether `member_slots_ttl` is above zero. Every node then has the slots of all members (11+), and a slot outlives its member for a while.
    pub retain: bool,
    /// `/status.retain_slots`.
    pub retained: &'a [String],
    /// `/status.slots`.
    pub published: &'a BTreeMap<String, Lsn>,
    /// The leader runs a Patroni before 4.0, which does not publish the positions of all members.
    pub leader_is_old: bool,
    /// The data directory's major version.
    pub version: PgVersion,
}

/// A slot this node should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DesiredSlot {
    /// Whether a member streams, or is about to stream, from this node through the slot.
    pub expected_active: bool,
    /// The position to which an unused copy of the slot should be advanced.
    pub advance_to: Option<Lsn>,
}

/// Desired slots by name, and names that more than one member maps to.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DesiredSlots {
    /// By slot name.
    pub slots: BTreeMap<String, DesiredSlot>,
    /// The slot names that several members map to, for the log line `Following cluster members share a replication slot name`.
    pub shared: Vec<(String, Vec<MemberName>)>,
}

/// Which member slots this node should have (§11.2).
#[must_use]
pub fn desired(inputs: &SlotInputs<'_>) -> DesiredSlots {
    let mut desired = DesiredSlots::default();
    if !inputs.use_slots || inputs.version.0 < 90_400 {
        return desired;
    }
    let everywhere = inputs.retain && inputs.version.at_least(11);
    let may_be_source = !inputs.nofailover || inputs.may_confirm;
    let mut owners: BTreeMap<String, Vec<MemberName>> = BTreeMap::new();
    for member in inputs
        .members
        .iter()
        .filter(|m| m.name != *inputs.me && !m.nostream)
    {
        let expected_active = streams_from_me(member, inputs);
        let wanted = if everywhere {
            let replicates_from_me = member.replicatefrom.as_ref() == Some(inputs.me);
            may_be_source || replicates_from_me || expected_active
        } else {
            // Without a leader, a member may have to fetch this node's WAL (`ha::election::catch_up`), and it streams only through its slot.
            expected_active
                || (inputs.may_confirm && inputs.leader.is_none() && inputs.version.at_least(11))
        };
        let slot = member.slot.clone();
        // Skip a member whose slot has the name of this node's own slot.
        if !wanted || slot == inputs.own_slot {
            continue;
        }
        let published = inputs.published.get(&slot).copied();
        let advance_to = match &member.replicatefrom {
            None if !inputs.leader_is_old => published,
            Some(_) | None => published.max(member.position),
        };
        owners
            .entry(slot.clone())
            .or_default()
            .push(member.name.clone());
        let entry = desired.slots.entry(slot).or_default();
        entry.expected_active |= expected_active;
        entry.advance_to = entry.advance_to.max(advance_to);
    }
    if everywhere && may_be_source {
        for name in inputs
            .retained
            .iter()
            .filter(|name| *name != inputs.own_slot)
        {
            let entry = desired.slots.entry(name.clone()).or_default();
            entry.advance_to = entry.advance_to.max(inputs.published.get(name).copied());
        }
    }
    desired.shared = owners
        .into_iter()
        .filter(|(_, members)| members.len() > 1)
        .collect();
    desired
}

/// Adds the permanent physical slots that this node should have (§11.3). From PostgreSQL 11 on they are on all nodes, and before that only on the
/// leader. A `nofailover` node gets none, and no node gets its own slot. `names` are the configured slots that apply here; in a standby cluster they
/// exclude those for the primary cluster.
pub fn add_permanent_physical(
    desired: &mut DesiredSlots,
    inputs: &SlotInputs<'_>,
    names: &[String],
) {
    let everywhere = inputs.version.at_least(11);
    if !inputs.use_slots
        || inputs.nofailover
        || inputs.version.0 < 90_400
        || !(everywhere || inputs.is_leader)
    {
        return;
    }
    for name in names.iter().filter(|name| *name != inputs.own_slot) {
        let cascades = inputs
            .members
            .iter()
            .any(|member| member.slot == *name && member.replicatefrom.is_some());
        let entry = desired.slots.entry(name.clone()).or_default();
        entry.expected_active |= inputs.is_leader && !cascades;
        entry.advance_to = entry.advance_to.max(inputs.published.get(name).copied());
    }
}

/// A permanent logical slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogicalSlot {
    pub database: String,
    pub plugin: String,
}

/// The chain of members from `of` upwards, following `replicatefrom` as far as those members exist. It ends even if the tags form a cycle.
fn upstreams<'a>(members: &'a [SlotMember], of: &'a SlotMember) -> Vec<&'a SlotMember> {
    let mut chain = vec![of];
    while let Some(from) = chain.last().and_then(|last| last.replicatefrom.as_ref())
        && let Some(next) = members.iter().find(|member| member.name == *from)
        && !chain.iter().any(|seen| seen.name == next.name)
    {
        chain.push(next);
    }
    chain
}

/// Whether this member keeps the permanent logical slots: it may lead, and neither it nor any member upstream of it has `nostream`.
#[must_use]
pub(crate) fn keeps_logical(members: &[SlotMember], member: &SlotMember) -> bool {
    !member.nofailover && !upstreams(members, member).iter().any(|up| up.nostream)
}

/// Whether this node needs `hot_standby_feedback`, because it or a member that streams through it keeps logical slots.
#[must_use]
pub fn needs_feedback(members: &[SlotMember], me: &MemberName) -> bool {
    members.iter().any(|member| {
        keeps_logical(members, member) && upstreams(members, member).iter().any(|up| up.name == *me)
    })
}

/// The physical slot on the leader that retains what this node's logical slots need. That is this node's own slot or, in a cascade, the slot of the
/// member that streams directly from the leader.
#[must_use]
pub fn first_hop<'a>(
    members: &'a [SlotMember],
    me: &MemberName,
    own_slot: &'a str,
    leader: &MemberName,
) -> &'a str {
    let Some(member) = members.iter().find(|member| member.name == *me) else {
        return own_slot;
    };
    let below_leader = upstreams(members, member)
        .into_iter()
        .take_while(|up| up.name != *leader);
    below_leader.last().map_or(own_slot, |up| &up.slot)
}

/// The alternative slot name for a member whose usual one is taken, or `None` if it uses the usual one. Member names that are long, or differ only in
/// a dot or in case, map to the same slot name. The member that came first keeps it. If two members find the conflict only later, the first by name
/// keeps it.
#[must_use]
pub fn other_slot(
    me: &MemberName,
    has_just_come: bool,
    members: &BTreeMap<MemberName, Member>,
) -> Option<String> {
    let by_name = me.slot_name();
    let is_taken = members.values().any(|other| {
        other.name != *me && other.slot_name() == by_name && (has_just_come || other.name < *me)
    });
    // Keep the slot that this member's previous agent used.
    let before = members.get(me).and_then(|member| member.slot.clone());
    before.or_else(|| is_taken.then(|| me.unique_slot_name()))
}

/// The permanent logical slots that this node should have (§11.3), and the names that were left out because a member's slot uses them.
#[must_use]
pub fn permanent_logical(
    inputs: &SlotInputs<'_>,
    wanted: &BTreeMap<String, LogicalSlot>,
) -> (BTreeMap<String, LogicalSlot>, Vec<String>) {
    let me = inputs
        .members
        .iter()
        .find(|member| member.name == *inputs.me);
    let here = inputs.use_slots
        && inputs.version.at_least(11)
        && me.is_none_or(|me| keeps_logical(inputs.members, me))
        && !inputs.nofailover;
    if !here {
        return (BTreeMap::new(), Vec::new());
    }
    let mut slots = wanted.clone();
    let taken: Vec<String> = inputs
        .members
        .iter()
        .map(|member| member.slot.clone())
        .filter(|slot| slots.remove(slot).is_some())
        .collect();
    (slots, taken)
}

fn streams_from_me(member: &SlotMember, inputs: &SlotInputs<'_>) -> bool {
    let exists = |name: &MemberName| inputs.members.iter().any(|m| m.name == *name);
    match &member.replicatefrom {
        Some(from) if from == inputs.me => inputs.leader != Some(&member.name),
        Some(from) if from != &member.name && exists(from) => false,
        _ => inputs.is_leader,
    }
}

/// The setting with the slots that logical replication waits for, since PostgreSQL 17.
pub const SYNCHRONIZED_STANDBY_SLOTS: &str = "synchronized_standby_slots";

/// The names in [`SYNCHRONIZED_STANDBY_SLOTS`].
pub fn awaited(setting: &str) -> impl Iterator<Item = &str> {
    let names = setting.split(',').map(|name| name.trim().trim_matches('"'));
    names.filter(|name| !name.is_empty())
}

/// The value of [`SYNCHRONIZED_STANDBY_SLOTS`] without this member's slot `own`. The cluster's configuration names the slots of all members, but a primary has no
/// slot for itself and would wait for it for ever.
#[must_use]
pub fn awaited_by(own: &str, setting: &str) -> String {
    let others = awaited(setting).filter(|name| !name.eq_ignore_ascii_case(own));
    others.collect::<Vec<_>>().join(",")
}

/// Whether positions on the timeline `of` are meaningful for a server on the timeline `mine`. A standby that has left the leader's history would
/// otherwise advance its slots past WAL that their consumers still need, as Patroni does.
#[must_use]
pub fn is_comparable(mine: Option<Timeline>, of: Option<Timeline>) -> bool {
    mine.is_some() && mine == of
}

/// The `published` slot positions, as far as they are meaningful on a standby of `leader` that is on the timeline `mine`.
///
/// Until a new leader publishes its own, they are its predecessor's, and may lie beyond the fork. The leader's slot among them shows how much of that
/// WAL it has. Without that slot, only the `waypoint` tells whose they are.
#[must_use]
fn applicable(
    published: &BTreeMap<String, Lsn>,
    waypoint: Option<&Waypoint>,
    mine: Option<Timeline>,
    leader: Option<&Member>,
) -> BTreeMap<String, Lsn> {
    let Some(leader) = leader.filter(|it| is_comparable(mine, it.timeline)) else {
        return BTreeMap::new();
    };
    // On Kubernetes, a waypoint outlives a change to a leader that publishes none.
    let publishes_waypoints = leader.instance.is_some() && leader.role == Some(Role::Primary);
    match published.get(&leader.slot_name()) {
        Some(end) => (published.iter())
            .map(|(name, at)| (name.clone(), *at.min(end)))
            .collect(),
        None if publishes_waypoints && waypoint.is_some_and(|it| Some(it.timeline) != mine) => {
            BTreeMap::new()
        }
        None => published.clone(),
    }
}

/// The member slots that should outlive their member's key, as the leader sees them now: those that it has, and its own, which all others keep for
/// it. Without its own slot, a leader that is away for long would find no WAL to resume from (spec/dcs.md §2.5: `slots` has the leader's own).
#[must_use]
pub fn slots_to_retain(
    members: &[SlotMember],
    me: &MemberName,
    present: &BTreeMap<String, Lsn>,
) -> BTreeSet<String> {
    let streaming = members.iter().filter(|member| !member.nostream);
    streaming
        .filter(|member| member.name == *me || present.contains_key(&member.slot))
        .map(|member| member.slot.clone())
        .collect()
}

/// Slots of absent members that survive for `member_slots_ttl` (§11.2, retention). Kept by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Retention(BTreeMap<String, crate::types::Moment>);

impl Retention {
    /// Restarts the timers of the slots in `backed`, whose member keys exist, and forgets slots that have not been seen for `ttl`. `known` holds the
    /// names found in `/status`; those without a timer get one now. Returns the names for `/status.retain_slots`, and the names that just expired.
    pub fn update(
        &mut self,
        backed: &BTreeSet<String>,
        known: &[String],
        permanent: &BTreeSet<String>,
        ttl: std::time::Duration,
        now: crate::types::Moment,
    ) -> (Vec<String>, Vec<String>) {
        for name in backed {
            self.0.insert(name.clone(), now);
        }
        for name in known {
            self.0.entry(name.clone()).or_insert(now);
        }
        let expired: Vec<String> = self
            .0
            .iter()
            .filter(|(name, seen)| !backed.contains(*name) && now.since(**seen) >= ttl)
            .map(|(name, _)| name.clone())
            .collect();
        self.0
            .retain(|name, _| !expired.contains(name) && !permanent.contains(name));
        (self.0.keys().cloned().collect(), expired)
    }

    /// Drops all timers, because another node has become the leader and its timers count.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Moment;
    use std::time::Duration;

    fn name(text: &str) -> MemberName {
        MemberName::new(text).unwrap()
    }

    #[test]
    fn a_predecessors_positions_count_only_as_far_as_the_leader_has_that_wal() {
        let mine = Some(Timeline(3));
        let leader = Member {
            timeline: mine,
            role: Some(Role::Primary),
            instance: Some("1".to_owned()),
            ..Member::unknown(name("b"))
        };
        let decoder = |published: &[(&str, u64)], timeline| {
            let published = published.iter().map(|it| (it.0.to_owned(), Lsn(it.1)));
            let waypoint = Waypoint {
                by: name("c"),
                system_id: "7000000000000000001".parse().unwrap(),
                timeline: Timeline(timeline),
                lsn: Lsn(950),
                digest: 0,
                synchronous: false,
            };
            applicable(&published.collect(), Some(&waypoint), mine, Some(&leader)).remove("decoder")
        };
        assert_eq!(decoder(&[("decoder", 900), ("b", 500)], 2), Some(Lsn(500)));
        assert_eq!(decoder(&[("decoder", 900), ("b", 950)], 3), Some(Lsn(900)));
        assert_eq!(decoder(&[("decoder", 900)], 2), None);
        assert_eq!(decoder(&[("decoder", 900)], 3), Some(Lsn(900)));
    }

    fn member(text: &str, from: Option<&str>) -> SlotMember {
        SlotMember {
            name: name(text),
            slot: name(text).slot_name(),
            replicatefrom: from.map(name),
            nostream: false,
            position: Some(Lsn(70)),
            nofailover: false,
        }
    }

    struct Case {
        me: MemberName,
        own_slot: String,
        leader: MemberName,
        members: Vec<SlotMember>,
        published: BTreeMap<String, Lsn>,
        retained: Vec<String>,
    }

    impl Case {
        fn new(me: &str) -> Self {
            Case {
                me: name(me),
                own_slot: name(me).slot_name(),
                leader: name("a"),
                members: vec![
                    member("a", None),
                    member("b", None),
                    member("c", Some("b")),
                    member("d-1", Some("gone")),
                ],
                published: BTreeMap::from([
                    ("c".into(), Lsn(50)),
                    ("b".into(), Lsn(60)),
                    ("old".into(), Lsn(10)),
                ]),
                retained: vec!["old".into(), self::name(me).slot_name()],
            }
        }

        fn inputs(&self) -> SlotInputs<'_> {
            SlotInputs {
                me: &self.me,
                own_slot: &self.own_slot,
                is_leader: self.me == self.leader,
                leader: Some(&self.leader),
                nofailover: false,
                may_confirm: false,
                members: &self.members,
                use_slots: true,
                retain: true,
                retained: &self.retained,
                published: &self.published,
                leader_is_old: false,
                version: PgVersion(150_000),
            }
        }
    }

    fn shown(desired: &DesiredSlots) -> String {
        let show = |(name, slot): (&String, &DesiredSlot)| {
            let to = slot
                .advance_to
                .map_or_else(String::new, |lsn| format!("@{}", lsn.0));
            format!("{name}{}{to}", if slot.expected_active { "!" } else { "" })
        };
        desired.slots.iter().map(show).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_leader_has_slots_for_all_and_streams_to_those_that_name_nobody_else() {
        let case = Case::new("a");
        assert_eq!(shown(&desired(&case.inputs())), "b!@60 c@70 d_1!@70 old@10");
        let without = SlotInputs {
            retain: false,
            ..case.inputs()
        };
        assert_eq!(shown(&desired(&without)), "b!@60 d_1!@70");
        let off = SlotInputs {
            use_slots: false,
            ..case.inputs()
        };
        assert_eq!(shown(&desired(&off)), "");
    }

    #[test]
    fn positions_are_told_by_the_names_of_slots_not_of_members() {
        let mut case = Case::new("b");
        case.published.insert("d_1".into(), Lsn(90));
        case.published.insert("d-1".into(), Lsn(95));
        assert_eq!(shown(&desired(&case.inputs())), "a c!@70 d_1@90 old@10");
    }

    #[test]
    fn what_an_old_leader_does_not_publish_the_members_say_themselves() {
        let case = Case::new("a");
        let old = SlotInputs {
            leader_is_old: true,
            ..case.inputs()
        };
        assert_eq!(shown(&desired(&old)), "b!@70 c@70 d_1!@70 old@10");
    }

    #[test]
    fn a_replica_has_copies_and_serves_its_cascade() {
        let case = Case::new("b");
        assert_eq!(shown(&desired(&case.inputs())), "a c!@70 d_1@70 old@10");
        let nofailover = SlotInputs {
            nofailover: true,
            ..case.inputs()
        };
        assert_eq!(shown(&desired(&nofailover)), "c!@70");
        let old_version = SlotInputs {
            version: PgVersion(100_000),
            ..case.inputs()
        };
        assert_eq!(shown(&desired(&old_version)), "c!@70");
    }

    #[test]
    fn permanent_slots_are_on_every_node_that_may_lead() {
        let names = ["perm".to_owned(), "b".to_owned(), "c".to_owned()];
        let with = |case: &Case, change: fn(&mut SlotInputs<'_>)| {
            let mut inputs = SlotInputs {
                retain: false,
                ..case.inputs()
            };
            change(&mut inputs);
            let mut slots = DesiredSlots::default();
            add_permanent_physical(&mut slots, &inputs, &names);
            shown(&slots)
        };
        assert_eq!(with(&Case::new("a"), |_| {}), "b!@60 c@50 perm!");
        assert_eq!(with(&Case::new("b"), |_| {}), "c@50 perm");
        assert_eq!(with(&Case::new("b"), |i| i.nofailover = true), "");
        assert_eq!(
            with(&Case::new("b"), |i| i.version = PgVersion(100_000)),
            ""
        );
        assert_eq!(with(&Case::new("a"), |i| i.use_slots = false), "");
    }

    #[test]
    fn members_that_do_not_stream_have_none_and_shared_names_are_told() {
        let mut case = Case::new("a");
        case.members[1].nostream = true;
        case.members.push(member("D.1", None));
        let desired = desired(&case.inputs());
        assert!(!desired.slots.contains_key("b"));
        assert_eq!(
            desired.shared,
            [("d_1".to_owned(), vec![name("d-1"), name("D.1")])]
        );
    }

    #[test]
    fn who_comes_later_takes_another_slot_than_the_one_that_is_in_use() {
        let long = "a".repeat(63);
        let [first, second] = ["-1", "-2"].map(|end| name(&format!("{long}{end}")));
        assert_eq!(first.slot_name(), second.slot_name());
        let cluster = |members: &[(&MemberName, Option<String>)]| {
            let member = |(name, slot): &(&MemberName, Option<String>)| Member {
                slot: slot.clone(),
                ..Member::unknown((*name).clone())
            };
            let members = members.iter().map(member);
            members.map(|it| (it.name.clone(), it)).collect()
        };
        let alone = cluster(&[(&first, None), (&name("b"), None)]);
        assert_eq!(other_slot(&first, true, &alone), None);
        let with_first = cluster(&[(&first, None)]);
        let other = other_slot(&second, true, &with_first).unwrap();
        assert!(other.len() <= 63 && other != first.slot_name(), "{other}");
        assert_ne!(other, first.unique_slot_name());
        let settled = cluster(&[(&first, None), (&second, Some(other.clone()))]);
        assert_eq!(other_slot(&first, false, &settled), None);
        assert_eq!(other_slot(&first, true, &settled), None);
        // A member keeps its alternative slot even when the other member is gone.
        let later = cluster(&[(&second, Some(other.clone()))]);
        assert_eq!(other_slot(&second, true, &later), Some(other));
        // Both members joined at the same time.
        let both = cluster(&[(&first, None), (&second, None)]);
        assert_eq!(other_slot(&first, false, &both), None);
        assert!(other_slot(&second, false, &both).is_some());
    }

    #[test]
    fn nobody_waits_for_its_own_slot() {
        for (setting, others) in [
            ("a, b,c", "b,c"),
            ("\"A\" ,b", "b"),
            ("a", ""),
            ("", ""),
            ("b_a", "b_a"),
        ] {
            assert_eq!(awaited_by("a", setting), others, "{setting}");
        }
    }

    pub(super) fn logical_slot() -> LogicalSlot {
        LogicalSlot {
            database: "app".to_owned(),
            plugin: "pgoutput".to_owned(),
        }
    }

    #[test]
    fn logical_slots_are_on_members_that_may_lead_and_receive_wal() {
        let mut case = Case::new("b");
        let wanted = BTreeMap::from([
            ("perm".to_owned(), logical_slot()),
            ("d_1".to_owned(), logical_slot()),
        ]);
        let names = |case: &Case, change: fn(&mut SlotInputs<'_>)| {
            let mut inputs = case.inputs();
            change(&mut inputs);
            let (slots, taken) = permanent_logical(&inputs, &wanted);
            let slots: Vec<String> = slots.into_keys().collect();
            format!("{} {}", slots.join(","), taken.join(","))
        };
        assert_eq!(names(&case, |_| {}), "perm d_1");
        assert_eq!(names(&case, |i| i.nofailover = true), " ");
        assert_eq!(names(&case, |i| i.use_slots = false), " ");
        assert_eq!(names(&case, |i| i.version = PgVersion(100_000)), " ");
        assert!(needs_feedback(&case.members, &name("b")));
        // c streams from b, and b does not stream, so neither has logical slots.
        case.members[1].nostream = true;
        assert_eq!(names(&case, |_| {}), " ");
        let cascaded = Case {
            me: name("c"),
            ..case
        };
        assert_eq!(names(&cascaded, |_| {}), " ");
        assert!(!needs_feedback(&cascaded.members, &name("c")));
    }

    #[test]
    fn feedback_is_needed_along_the_chain() {
        let mut members = vec![
            member("a", None),
            member("b", None),
            member("c", Some("b")),
            member("d", Some("c")),
        ];
        members[1].nofailover = true;
        members[2].nofailover = true;
        for needs in ["b", "c", "d"] {
            assert!(needs_feedback(&members, &name(needs)), "{needs}");
        }
        members[3].nofailover = true;
        assert!(!needs_feedback(&members, &name("b")));
        let (a, d) = (name("a"), name("d"));
        assert_eq!(first_hop(&members, &d, "own", &a), "b");
        assert_eq!(first_hop(&members, &d, "own", &name("c")), "d");
        // The tags form a cycle.
        members[1].replicatefrom = Some(name("d"));
        assert!(!needs_feedback(&members, &name("b")));
    }

    #[test]
    fn a_leader_has_its_own_slot_kept_by_the_others() {
        let mut members = vec![member("a", None), member("b-1", None), member("c", None)];
        members.push(SlotMember {
            nostream: true,
            ..member("d", None)
        });
        let present = BTreeMap::from(["b_1", "d", "other"].map(|slot| (slot.to_owned(), Lsn(1))));
        let backed = slots_to_retain(&members, &name("a"), &present);
        assert_eq!(backed, BTreeSet::from(["a", "b_1"].map(str::to_owned)));
    }

    #[test]
    fn positions_of_another_timeline_tell_nothing() {
        let timeline = |number: u32| (number > 0).then_some(Timeline(number));
        for (mine, of, expected) in [
            (2, 2, true),
            (2, 3, false),
            (3, 2, false),
            (2, 0, false),
            (0, 0, false),
        ] {
            assert_eq!(
                is_comparable(timeline(mine), timeline(of)),
                expected,
                "{mine} {of}"
            );
        }
    }

    #[test]
    fn slots_of_absent_members_expire() {
        let at = |secs| Moment(Duration::from_secs(secs));
        let ttl = Duration::from_secs(60);
        let (none, permanent) = (BTreeSet::new(), BTreeSet::from(["p".to_owned()]));
        let backed = BTreeSet::from(["b".to_owned(), "p".to_owned()]);
        let mut retention = Retention::default();
        assert_eq!(
            retention.update(&backed, &["old".to_owned()], &permanent, ttl, at(0)),
            (vec!["b".into(), "old".into()], vec![])
        );
        assert_eq!(
            retention.update(&backed, &[], &permanent, ttl, at(59)).0,
            ["b", "old"]
        );
        let (kept, expired) = retention.update(&none, &[], &permanent, ttl, at(60));
        assert_eq!(
            (kept, expired),
            (vec!["b".to_owned()], vec!["old".to_owned()])
        );
        assert_eq!(
            retention.update(&none, &[], &permanent, ttl, at(119)).1,
            ["b"]
        );
    }
}
