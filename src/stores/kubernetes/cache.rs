//! Caches the cluster's objects as they were last seen, and tracks the leader's lease.
//!
//! Kubernetes does not expire leases, so every reader does that by its own clock. The leader's record is valid for its `ttl` from when this node saw
//! it change. The times in the record are never compared with a clock, so other machines' clocks do not matter (spec/dcs.md §5.7).

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use howdah_core::cluster::Cluster;
use howdah_core::mutex::lock;
use howdah_core::types::{MemberName, Moment};
use howdah_member::dcs::wakeup;
use howdah_support::clock;
use tokio::sync::watch;

use super::object::{LeaderAnnotations, Names, Object, Part};

/// The two kinds of objects that are listed and watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// ConfigMaps or Endpoints.
    State,
    Pod,
}

/// All cached objects of one kind.
#[derive(Debug, Default)]
struct Collection {
    objects: BTreeMap<String, Object>,
    /// Everything up to this version is in `objects`.
    version: u64,
    /// When the watch last showed that it is alive, or `None` while no watch is running.
    alive: Option<Moment>,
}

#[derive(Debug, Default)]
struct State {
    state: Collection,
    pods: Collection,
    /// The leader's record as last seen, and when this node first saw it.
    seen: Option<(LeaderAnnotations, Moment)>,
}

/// The local copy of the cluster's objects, with the channel that notifies subscribers of changes.
pub(super) struct Cache {
    me: Option<MemberName>,
    names: Names,
    state: Mutex<State>,
    ttl: Mutex<Duration>,
    changes: watch::Sender<u64>,
}

impl Cache {
    pub(super) fn new(me: Option<MemberName>, names: Names, ttl: Duration) -> Self {
        Cache {
            me,
            names,
            state: Mutex::default(),
            ttl: Mutex::new(ttl),
            changes: watch::Sender::new(0),
        }
    }

    /// The name of a pod that [serves elsewhere](Object::serves_elsewhere).
    pub(super) fn sibling_in_other_store(&self) -> Option<String> {
        let own = self.pod(self.me.as_ref()?.as_str())?;
        self.state()
            .pods
            .objects
            .values()
            .find(|it| it.serves_elsewhere(&own))
            .map(|it| it.name.clone())
    }

    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(super) fn announce(&self) {
        self.changes
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Sets the `ttl` to assume for a leader record that has no valid one.
    pub(super) fn set_ttl(&self, ttl: Duration) {
        *lock(&self.ttl) = ttl;
    }

    /// Records that the watch of `kind` has just shown that it is alive, or that it has ended.
    pub(super) fn set_alive(&self, kind: Kind, alive: bool) {
        self.state().of(kind).alive = alive.then(clock::now);
    }

    /// Whether the cache is as good as a read: both watches are running, and the watch of the state objects has shown life within `settled`. Each
    /// renewal of the leader's lease counts and comes from the store itself, so an idle cluster needs no reads.
    pub(super) fn is_alive(&self, settled: Duration) -> bool {
        let state = self.state();
        let reported = state.state.alive;
        reported.is_some_and(|at| clock::now().since(at) <= settled) && state.pods.alive.is_some()
    }

    pub(super) fn snapshot(&self) -> Cluster {
        self.assemble(&self.state())
    }

    /// One of the cluster's state objects as last seen.
    pub(super) fn part(&self, part: Part) -> Option<Object> {
        let state = self.state();
        state.state.objects.get(&self.names.name(part)).cloned()
    }

    /// One pod as last seen.
    pub(super) fn pod(&self, name: &str) -> Option<Object> {
        self.state().pods.objects.get(name).cloned()
    }

    /// The other pods of this group whose `label` has one of `values`.
    pub(super) fn others_with(&self, me: &str, label: &str, values: &[&str]) -> Vec<Object> {
        let state = self.state();
        let carries = |pod: &&Object| {
            let value = pod.labels.get(label);
            value.is_some_and(|value| values.contains(&value.as_str()))
        };
        let pods = state.pods.objects.values();
        pods.filter(|pod| pod.name != me && self.names.is_mine(pod))
            .filter(carries)
            .cloned()
            .collect()
    }

    /// Whether the leader's record, as last seen, names a leader and has not expired.
    pub(super) fn has_leader(&self) -> bool {
        let state = self.state();
        self.holds_until(&state)
            .is_some_and(|until| clock::now() <= until)
    }

    /// When the leader's record ends if it is not renewed.
    pub(super) fn ends_at(&self) -> Option<Moment> {
        self.holds_until(&self.state())
    }

    /// The version up to which all objects of a kind are known, or 0 if nothing has been read yet.
    pub(super) fn version(&self, kind: Kind) -> u64 {
        self.state().of(kind).version
    }

    /// The newest known version of a kind, including those of single objects from this node's own writes and reads.
    pub(super) fn newest(&self, kind: Kind) -> u64 {
        let mut state = self.state();
        let collection = state.of(kind);
        let objects = collection.objects.values().map(|object| object.version);
        objects.fold(collection.version, u64::max)
    }

    /// Records that everything up to `version` is known, because the watch has reported that nothing else changed.
    pub(super) fn reach(&self, kind: Kind, version: u64) {
        let mut state = self.state();
        let collection = state.of(kind);
        collection.version = collection.version.max(version);
    }

    /// Replaces the cached objects with a full list, unless the cache is newer. `anew` means that the versions have been reset, so the list always
    /// wins.
    pub(super) fn replace(&self, kind: Kind, list: Vec<Object>, version: u64, anew: bool) {
        self.change(kind, |collection| {
            if anew {
                collection.objects.clear();
            } else if version < collection.version {
                return;
            }
            collection.version = version;
            // Keep the objects that were written after the list was made.
            collection
                .objects
                .retain(|_, known| known.version > version);
            for object in list {
                insert(collection, object);
            }
        });
    }

    /// Stores an object from a watch event (`by_watch`), or from the answer to this node's own request.
    pub(super) fn put(&self, kind: Kind, object: Object, by_watch: bool) {
        self.change(kind, |collection| {
            if by_watch {
                collection.version = collection.version.max(object.version);
            }
            insert(collection, object);
        });
    }

    /// Records that an object was deleted at `object.version`.
    pub(super) fn remove(&self, kind: Kind, object: &Object) {
        self.change(kind, |collection| {
            collection.version = collection.version.max(object.version);
            let known = collection.objects.get(&object.name);
            if known.is_some_and(|known| known.version <= object.version) {
                collection.objects.remove(&object.name);
            }
        });
    }

    fn change(&self, kind: Kind, change: impl FnOnce(&mut Collection)) {
        let mut state = self.state();
        let before = self.assemble(&state);
        change(state.of(kind));
        self.track_leader_record(&mut state);
        let after = self.assemble(&state);
        drop(state);
        let leads = self.me.as_ref().is_some_and(|me| before.is_led_by(me));
        if wakeup::should_wake_between(self.me.as_ref(), leads, &before, &after) {
            self.announce();
        }
    }

    fn track_leader_record(&self, state: &mut State) {
        let name = self.names.name(Part::Leader);
        let record = state.state.objects.get(&name).map(LeaderAnnotations::of);
        match (record, &state.seen) {
            (None, _) => state.seen = None,
            (Some(record), Some((seen, _))) if record == *seen => {}
            (Some(record), _) => state.seen = Some((record, clock::now())),
        }
    }

    fn holds_until(&self, state: &State) -> Option<Moment> {
        let (record, since) = state.seen.as_ref()?;
        record.leader.as_ref()?;
        // Any authorised client can write this annotation, so parse it as `u32` to rule out an overflow.
        let reported = record.ttl.as_deref().and_then(|text| text.parse().ok());
        let ttl = reported.map_or_else(
            || *lock(&self.ttl),
            |seconds: u32| Duration::from_secs(seconds.into()),
        );
        Some(*since + ttl)
    }

    fn assemble(&self, state: &State) -> Cluster {
        let leads = self
            .holds_until(state)
            .is_some_and(|until| clock::now() <= until);
        self.names.assemble(
            state.state.objects.values(),
            state.pods.objects.values(),
            leads,
        )
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Every change is one assignment after all steps that can fail, so the state stays valid after a panic elsewhere.
        lock(&self.state)
    }
}

impl State {
    fn of(&mut self, kind: Kind) -> &mut Collection {
        match kind {
            Kind::State => &mut self.state,
            Kind::Pod => &mut self.pods,
        }
    }
}

fn insert(collection: &mut Collection, object: Object) {
    let known = collection.objects.get(&object.name);
    if known.is_none_or(|known| known.version <= object.version) {
        collection.objects.insert(object.name.clone(), object);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cache() -> Cache {
        let names = Names {
            scope: "demo".to_owned(),
            group: None,
            use_endpoints: false,
            labels: BTreeMap::new(),
        };
        Cache::new(MemberName::new("me").ok(), names, Duration::from_secs(3600))
    }

    fn object(name: &str, version: u64, annotations: &serde_json::Value) -> Object {
        Object::parse(&json!({ "metadata": {
            "name": name, "resourceVersion": version.to_string(), "annotations": annotations,
        } }))
        .unwrap()
    }

    fn config(version: u64) -> Object {
        object("demo-config", version, &json!({ "config": "{}" }))
    }

    fn config_version(cache: &Cache) -> Option<u64> {
        cache.part(Part::Config).map(|object| object.version)
    }

    #[test]
    fn an_older_list_or_event_does_not_undo_an_own_write() {
        let cache = cache();
        cache.replace(Kind::State, vec![config(3)], 5, false);
        cache.put(Kind::State, config(9), false);
        cache.replace(Kind::State, vec![config(3)], 7, false);
        cache.put(Kind::State, config(8), true);
        cache.remove(Kind::State, &config(8));
        assert_eq!(config_version(&cache), Some(9));
        // The list is older than the change that the watch has reported.
        cache.put(Kind::State, config(12), true);
        cache.replace(Kind::State, Vec::new(), 11, false);
        assert_eq!(config_version(&cache), Some(12));
        cache.replace(Kind::State, Vec::new(), 13, false);
        assert_eq!(config_version(&cache), None);
    }

    #[test]
    fn versions_that_start_again_replace_everything() {
        let cache = cache();
        cache.replace(Kind::State, vec![config(900)], 900, false);
        cache.put(Kind::State, config(905), false);
        assert_eq!(
            (cache.newest(Kind::State), cache.version(Kind::State)),
            (905, 900),
            "an own write that no watch has told of yet is of the same history"
        );
        cache.replace(Kind::State, vec![config(4)], 4, true);
        assert_eq!(
            (config_version(&cache), cache.version(Kind::State)),
            (Some(4), 4)
        );
    }

    #[test]
    fn a_leader_is_one_from_when_its_record_was_seen_to_change() {
        let cache = cache();
        let leads = |ttl: &str, optime: &str, version| {
            let document = json!({ "leader": "a", "ttl": ttl, "optime": optime });
            cache.put(Kind::State, object("demo-leader", version, &document), true);
            cache.ends_at()
        };
        let first = leads("30", "1", 1);
        assert!(first.is_some() && cache.has_leader());
        assert_eq!(leads("30", "2", 2), first, "a position is no renewal");
        // The record has changed, and its `ttl` is zero.
        assert!(leads("0", "2", 3) < first);
        let endless = u64::MAX.to_string();
        assert!(leads(&endless, "2", 4).is_some(), "as if it said nothing");
        let released = json!({ "transitions": "1" });
        cache.put(Kind::State, object("demo-leader", 5, &released), true);
        assert!(cache.ends_at().is_none() && !cache.has_leader());
    }

    #[test]
    fn positions_and_renewals_wake_nobody_and_a_new_leader_does() {
        let cache = cache();
        let mut changes = cache.changes();
        let mut wakes = |annotations: serde_json::Value, version| {
            changes.borrow_and_update();
            let object = object("demo-leader", version, &annotations);
            cache.put(Kind::State, object, true);
            changes.has_changed().unwrap()
        };
        assert!(wakes(
            json!({ "leader": "a", "ttl": "30", "renewTime": "1" }),
            1
        ));
        assert!(!wakes(
            json!({ "leader": "a", "ttl": "30", "renewTime": "2" }),
            2
        ));
        assert!(wakes(
            json!({ "leader": "b", "ttl": "30", "renewTime": "3" }),
            3
        ));
        assert!(wakes(json!({ "ttl": "30" }), 4));
    }
}
