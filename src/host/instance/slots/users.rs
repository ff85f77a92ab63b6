//! Handles slots that users create. If the cluster keeps them, the leader makes the logical ones permanent, and a standby leaves alone those
//! that were made on it. Otherwise the log reports their removal, and which setting would keep them.

use std::collections::{BTreeMap, BTreeSet};

use howdah_config::user_slots;
use howdah_core::cluster::{Cluster, wire};
use howdah_core::ha::observation::Outcome;
use howdah_core::slots::users::{self, OwnSlots};
use howdah_core::slots::{DesiredSlot, IgnoreSlot, LogicalSlot, PresentSlot, SlotAction};
use howdah_core::types::MemberName;
use howdah_member::dcs::{Document, Expect};
use serde_json::Value;

use super::{Agent, Host};

/// What is known about users' slots.
#[derive(Default)]
pub(super) struct UserSlots {
    own: OwnSlots,
    /// The user slots that this server has had, so that each is logged once.
    had: BTreeSet<String>,
    /// The unused slots that a standby cluster's member had at its start. They came with the data, from the cluster that it belonged to before.
    inherited: Option<BTreeSet<String>>,
    /// The user slots whose removal was announced.
    announced: BTreeSet<String>,
}

impl UserSlots {
    fn is_of_user(&self, name: &str) -> bool {
        !self.own.has(name) && !self.inherited.iter().any(|it| it.contains(name))
    }

    /// Warns once about each slot that is removed without the cluster ever having wanted it, and names the setting that would keep it.
    pub(super) fn announce(&mut self, actions: &[SlotAction], is_leader: bool) {
        let mut going = BTreeSet::new();
        for action in actions {
            let (SlotAction::Drop { name, .. } | SlotAction::Busy { name }) = action else {
                continue;
            };
            if self.own.has(name) {
                continue;
            }
            going.insert(name.clone());
            if self.announced.contains(name) {
                continue;
            }
            let when = match action {
                SlotAction::Busy { .. } => "as soon as it is inactive",
                _ => "now",
            };
            let remedy = match is_leader {
                true => {
                    "patronictl edit-config -s keep_user_slots=true keeps all user-created slots, and ignore_slots keeps individual ones"
                }
                false => {
                    "ignore_slots in the dynamic configuration keeps it. keep_user_slots keeps only slots that were created on this server while it was a standby, and no copies"
                }
            };
            tracing::warn!(
                "the replication slot {name} belongs to no member and is not permanent, so it is removed {when}: {remedy}"
            );
        }
        self.announced = going;
    }
}

fn announce_local(name: &str) {
    tracing::info!(
        "the replication slot {name} was created by a user and is kept on this server only; it retains WAL until it is dropped"
    );
}

impl Host {
    /// Whether slots that users create are kept. In a cluster that has not decided, a user's logical slot among `present` does, because
    /// its consumer would miss rows without an error. A cluster with `ignore_slots` or a member that runs Patroni relies on Patroni's rule.
    pub(super) fn keeps_user_slots(&self, cluster: &Cluster, present: &[PresentSlot]) -> bool {
        let by_default = || {
            let mut lasting = users::to_make_permanent(present, &[]).into_keys();
            self.always_keeps_user_slots()
                || self.dynamic.ignore_slots.is_empty()
                    && !cluster.has_patroni_member()
                    && lasting.any(|name| self.slots.users.is_of_user(&name))
        };
        self.dynamic.keep_user_slots.unwrap_or_else(by_default)
    }

    fn always_keeps_user_slots(&self) -> bool {
        let config = &self.loaded.config;
        config.bootstrap.official || config.production.is_some()
    }

    /// Updates the list by which a standby tells its consumers' slots from the others. `members` holds the slots that members need.
    pub(super) fn note_origins(
        &mut self,
        present: &[PresentSlot],
        members: &BTreeMap<String, DesiredSlot>,
        is_primary: bool,
    ) {
        let slots = &mut self.slots;
        // The sample may lack a slot that a statement is creating.
        let is_changing =
            slots.statements_ended || (slots.statements.is_some() && slots.changes_slots);
        let Some(kept) = &mut slots.not_of_consumers else {
            return;
        };
        let before = kept.names.take();
        let awaited = before.iter().flatten().filter(|_| is_changing);
        let wanted = (members.keys())
            .chain(self.dynamic.slots.keys())
            .chain(awaited);
        kept.names =
            (!is_primary).then(|| users::not_of_consumers(before.as_ref(), wanted, present));
    }

    /// Divides a following standby's slots like [`Host::divide_slots`].
    fn divide_on_standby(
        &mut self,
        cluster: &Cluster,
        present: Vec<PresentSlot>,
        members: &BTreeMap<String, DesiredSlot>,
    ) -> (Vec<PresentSlot>, Vec<PresentSlot>) {
        let is_of_consumer = |slot: &PresentSlot| match &self.slots.not_of_consumers {
            Some(kept) => kept.names.is_some() && !kept.has(&slot.name),
            None => !members.contains_key(&slot.name) && !self.slots.users.own.has(&slot.name),
        };
        let (mut of_consumers, mut managed): (Vec<_>, Vec<_>) =
            present.into_iter().partition(is_of_consumer);
        if !self.keeps_user_slots(cluster, &of_consumers) {
            managed.append(&mut of_consumers);
        }
        let names = of_consumers.iter().map(|slot| slot.name.clone()).collect();
        let before = std::mem::replace(&mut self.slots.users.had, names);
        for name in self.slots.users.had.difference(&before) {
            announce_local(name);
        }
        (managed, of_consumers)
    }

    /// Divides this server's slots into those that the cluster manages and those of users, which are left alone. `members` holds the slots that
    /// members need.
    pub(super) fn divide_slots(
        &mut self,
        agent: &Agent,
        cluster: &Cluster,
        present: Vec<PresentSlot>,
        members: &BTreeMap<String, DesiredSlot>,
        logical: &mut BTreeMap<String, LogicalSlot>,
        leader: Option<&MemberName>,
    ) -> (Vec<PresentSlot>, Vec<PresentSlot>) {
        let wanted = members.keys().chain(self.dynamic.slots.keys());
        self.slots.users.own.note(wanted, &present);
        let is_standby_cluster = self.dynamic.standby_cluster.is_some();
        let unused = present.iter().filter(|it| is_standby_cluster && !it.active);
        let unused: BTreeSet<String> = unused.map(|it| it.name.clone()).collect();
        let inherited = &mut self.slots.users.inherited;
        (inherited.get_or_insert_with(|| unused.clone())).retain(|it| unused.contains(it));
        // A restarting primary is a standby without an upstream until it leads again. That does not count as following.
        let follows = !agent.lead.is_held() && leader.is_some_and(|leader| *leader != agent.me);
        if follows {
            return self.divide_on_standby(cluster, present, members);
        }
        if !self.keeps_user_slots(cluster, &present) {
            self.slots.users.had.clear();
            return (present, Vec::new());
        }
        let of_users = (self.dynamic.slots.iter()).filter(|(_, slot)| slot.is_of_user);
        for (name, _) in of_users {
            self.slots.users.own.leave(name);
            // Do not create the slot again, because its user may have dropped it.
            logical.remove(name);
        }
        let own = &self.slots.users.own;
        present
            .into_iter()
            .partition(|slot| members.contains_key(&slot.name) || own.has(&slot.name))
    }

    /// Records users' logical slots as permanent in the dynamic configuration, and removes those that are gone.
    pub(super) async fn record_user_slots(
        &mut self,
        agent: &mut Agent,
        cluster: &Cluster,
        of_users: &[PresentSlot],
        ignored: &[IgnoreSlot],
        may_be_permanent: bool,
    ) {
        if !self.keeps_user_slots(cluster, of_users) {
            return;
        }
        let decides = self.dynamic.keep_user_slots.is_none() && !self.always_keeps_user_slots();
        let had = &mut self.slots.users.had;
        for slot in of_users.iter().filter(|slot| slot.physical) {
            if had.insert(slot.name.clone()) {
                announce_local(&slot.name);
            }
        }
        let lasting = users::to_make_permanent(of_users, ignored);
        let key = Document::Config.key();
        let is_readable = !cluster.unreadable.iter().any(|it| it.key == key);
        let Some(revision) = cluster.config_revision.filter(|_| is_readable) else {
            return;
        };
        let Some(document) = cluster.config.as_ref().map(|it| &it.data) else {
            return;
        };
        let mut changed = user_slots::record(document, &lasting).filter(|_| may_be_permanent);
        // With the key, the choice stays when the slot goes or a member of Patroni joins.
        let decides = decides && document.get("keep_user_slots").is_none_or(Value::is_null);
        if decides {
            let changed = changed.get_or_insert_with(|| document.clone());
            changed.insert("keep_user_slots".to_owned(), true.into());
        }
        let Some(changed) = changed else {
            had.extend(lasting.into_keys());
            return;
        };
        let text = wire::config_text(&changed);
        let written = agent.put(Document::Config, &text, Expect::At(revision));
        if written.await != Outcome::Done {
            return;
        }
        if decides {
            tracing::info!(
                "a user has created a logical replication slot, so the dynamic configuration now has keep_user_slots: true"
            );
        }
        if !may_be_permanent {
            return;
        }
        let known = self.dynamic.slots.iter();
        let known: BTreeSet<&String> = known
            .filter(|(_, slot)| slot.is_of_user)
            .map(|(name, _)| name)
            .collect();
        let had = &mut self.slots.users.had;
        for name in lasting.keys().filter(|name| !known.contains(name)) {
            tracing::info!(
                "the logical replication slot {name} was created by a user and is now a permanent slot: it survives failovers until it is dropped on the primary"
            );
        }
        for name in known {
            match lasting.contains_key(name) {
                true => {}
                false if had.remove(name) => tracing::info!(
                    "the logical replication slot {name} was dropped on the primary and is no longer permanent"
                ),
                false => tracing::warn!(
                    "the user-created logical replication slot {name} is missing on this primary: its consumer has to start over"
                ),
            }
        }
        had.extend(lasting.into_keys());
    }
}
