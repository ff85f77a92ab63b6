//! Operations on the leader key, each done as a compare-and-swap.
//!
//! A write names the version that its decision was based on. After a conflict, it is retried with the new version only if the object still shows the
//! same tenure of the same leader. The conflict then came only from a write to another annotation.

use howdah_core::cluster::Leader;
use howdah_core::types::{MemberName, Moment, Revision};
use howdah_member::dcs::{Lease, LeaseToken, Refusal, Write};
use howdah_support::clock;
use serde_json::Value;

use super::api::Failure;
use super::object::{self, LeaderAnnotations, Object, Part};
use super::{Kubernetes, MAX_ATTEMPTS, failed, is_as_written};
use crate::calls::nameless;

fn lease(object: &Object) -> Lease {
    Lease {
        token: LeaseToken {
            // The session contains `acquireTime`, which distinguishes this lease from an earlier one of the same member.
            session: LeaderAnnotations::of(object).session(),
            revision: Some(Revision(object.version)),
        },
    }
}

/// Computes the new leader record and the new `subsets`, if any, from the current leader object.
type Change<'a> = dyn Fn(&Object) -> (LeaderAnnotations, Option<Value>) + Send + Sync + 'a;

impl Kubernetes {
    fn ttl_seconds(&self) -> u64 {
        self.api.timings.get().ttl.as_secs().max(1)
    }

    /// Returns the leader object from the cache while the watch is alive, and reads it otherwise.
    async fn leader_object(&self, deadline: Moment) -> Result<Option<Object>, Failure> {
        if self.cache.is_alive(self.settled())
            && let Some(object) = self.cache.part(Part::Leader)
        {
            return Ok(Some(object));
        }
        self.read(deadline, Part::Leader).await
    }

    /// Returns the leader object if it satisfies `wanted`. The cache may be behind or ahead of what the caller has seen or written by another path.
    /// If the cached object does not match, a fresh read decides.
    async fn leader_object_if(
        &self,
        deadline: Moment,
        wanted: impl Fn(&Object) -> bool,
    ) -> Write<Object> {
        let mut found = self.leader_object(deadline).await;
        if let Ok(current) = &found
            && !current.as_ref().is_some_and(&wanted)
        {
            found = self.read(deadline, Part::Leader).await;
        }
        match found {
            Ok(Some(object)) if wanted(&object) => Write::Done(object),
            Ok(_) => Write::Refused(Refusal::Precondition),
            Err(failure) => failed(failure),
        }
    }

    /// The `subsets` that make the leader's Endpoints route to this pod, or `None` if there is nothing to write.
    fn routes(&self, current: Option<&Object>) -> Option<Value> {
        if !self.names.use_endpoints {
            return None;
        }
        let pod = self.cache.pod(self.name.as_ref()?.as_str())?;
        let own = self.pod_ip.as_deref();
        object::subsets(current, &pod, own, &self.namespace, &self.ports)
    }

    fn routes_nowhere(&self, current: &Object) -> Option<Value> {
        let routed = self.names.use_endpoints;
        routed.then(|| object::no_subsets(current)).flatten()
    }

    /// Changes the leader object by compare-and-swap. After a conflict, the change is applied again to the current object, but only if `same` holds
    /// between its record and the original one.
    ///
    /// A member that acquires the key requires the same record, including the last renewal. The key's owner requires only the same tenure, because the
    /// conflict may be with its own delayed renewal.
    async fn change_leader(
        &self,
        deadline: Moment,
        mut current: Object,
        same: fn(&LeaderAnnotations, &LeaderAnnotations) -> bool,
        change: &Change<'_>,
    ) -> Write<Object> {
        let first = LeaderAnnotations::of(&current);
        for _ in 0..MAX_ATTEMPTS {
            let (record, subsets) = change(&current);
            let annotations = record.annotations();
            let patched = self
                .patch(
                    deadline,
                    Part::Leader,
                    &annotations,
                    Some(current.version),
                    subsets.as_ref(),
                )
                .await;
            let failure = match patched {
                Ok(object) => return Write::Done(object),
                Err(failure) => failure,
            };
            if !matches!(failure, Failure::Conflict | Failure::Ambiguous(_)) {
                return failed(failure);
            }
            let object = match self.read_back(deadline, Part::Leader).await {
                Some(Some(object)) => object,
                Some(None) => return Write::Refused(Refusal::Precondition),
                // The conflict may be with this node's earlier unanswered attempt, so it does not prove that the key is lost.
                None if matches!(failure, Failure::Conflict) => {
                    return Write::Unknown(
                        self.api
                            .describe("a conflict, and the object cannot be read in time"),
                    );
                }
                None => return failed(failure),
            };
            if is_as_written(&object, &annotations) {
                return Write::Done(object);
            }
            if !same(&LeaderAnnotations::of(&object), &first) {
                return Write::Refused(Refusal::Precondition);
            }
            // An unanswered request may still be in flight. It names the same version, so it is applied either before the next attempt or never.
            current = object;
        }
        Write::Unknown(
            self.api
                .describe("the leader object changes faster than it can be written"),
        )
    }

    /// Takes the key if it is free.
    pub(super) async fn write_leader(&self) -> Write<Lease> {
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let deadline = self.api.timings.deadline();
        // The watch may not have reported yet that the key is free, so only a fresh read can show that it is held.
        let found = match self.leader_object(deadline).await {
            Ok(_) if self.cache.has_leader() => self.read(deadline, Part::Leader).await,
            found => found,
        };
        let current = match found {
            Ok(current) => current,
            Err(failure) => return failed(failure),
        };
        if self.cache.has_leader() {
            return Write::Refused(Refusal::Precondition);
        }
        let Some(current) = current else {
            let record = LeaderAnnotations::default()
                .held_by(me, self.ttl_seconds(), clock::wall())
                .signed(&self.process);
            let annotations = record.annotations();
            let routes = self.routes(None);
            let created = self
                .create(deadline, Part::Leader, &annotations, routes.as_ref())
                .await;
            return match created {
                Ok(object) => Write::Done(lease(&object)),
                Err(Failure::Ambiguous(error)) => {
                    match self.read_back(deadline, Part::Leader).await {
                        Some(Some(object)) if is_as_written(&object, &annotations) => {
                            Write::Done(lease(&object))
                        }
                        _ => Write::Unknown(error),
                    }
                }
                Err(failure) => failed(failure),
            };
        };
        self.write_leader_from(deadline, current, me).await
    }

    /// Writes `me` into the key, unless its record has changed since `current`. A renewal is such a change.
    async fn write_leader_from(&self, deadline: Moment, current: Object, me: &str) -> Write<Lease> {
        let (ttl, now) = (self.ttl_seconds(), clock::wall());
        let write_leader = |object: &Object| {
            let record = LeaderAnnotations::of(object).held_by(me, ttl, now);
            (record.signed(&self.process), self.routes(Some(object)))
        };
        let changed = self.change_leader(deadline, current, LeaderAnnotations::eq, &write_leader);
        changed.await.map(|object| lease(&object))
    }

    fn is_mine(&self, object: &Object, tenure: Option<&str>) -> bool {
        let record = LeaderAnnotations::of(object);
        let me = self.name.as_ref().map(MemberName::as_str);
        me.is_some() && record.leader.as_deref() == me && record.acquired.as_deref() == tenure
    }

    /// Changes the leader object if this member still holds it under `lease`.
    async fn update_if_held(
        &self,
        deadline: Moment,
        lease: &Lease,
        change: impl Fn(&Object) -> (LeaderAnnotations, Option<Value>) + Send + Sync,
    ) -> Write<Object> {
        let session = lease.token.session.as_deref();
        let tenure = session.and_then(|it| Some(it.split_once('@')?.1));
        let mine = |object: &Object| self.is_mine(object, tenure);
        let current = match self.leader_object_if(deadline, mine).await {
            Write::Done(current) => current,
            other => return other,
        };
        self.change_leader(
            deadline,
            current,
            LeaderAnnotations::is_same_tenure,
            &change,
        )
        .await
    }

    /// Obtains the lease for a key that already holds this member's name.
    pub(super) async fn adopt_key(&self, leader: &Leader) -> Write<Lease> {
        if self.name.as_ref() != Some(&leader.name) {
            return Write::Refused(Refusal::Precondition);
        }
        let deadline = self.api.timings.deadline();
        let mine = |object: &Object| {
            LeaderAnnotations::of(object).leader.as_deref() == Some(leader.name.as_str())
        };
        let current = match self.leader_object_if(deadline, mine).await {
            Write::Done(current) => current,
            other => return other.map(|object| lease(&object)),
        };
        if !self.cache.has_leader() {
            return Write::Refused(Refusal::Precondition);
        }
        let (ttl, now) = (self.ttl_seconds(), clock::wall());
        let changed = self
            .change_leader(
                deadline,
                current,
                LeaderAnnotations::is_same_tenure,
                &|object| {
                    let record = LeaderAnnotations::of(object)
                        .renewed(ttl, now)
                        .signed(&self.process);
                    (record, self.routes(Some(object)))
                },
            )
            .await;
        changed.map(|object| lease(&object))
    }

    /// Writes this member's name into the key if it still matches `from`. A renewal changes the version and shows that the holder is alive, so the
    /// take-over is then refused.
    pub(super) async fn replace(&self, from: &Leader) -> Write<Lease> {
        let Some(me) = self.name.as_ref().map(MemberName::as_str) else {
            return nameless();
        };
        let deadline = self.api.timings.deadline();
        let unchanged = |object: &Object| {
            let holder = LeaderAnnotations::of(object).leader;
            object.version == from.revision.0 && holder.as_deref() == Some(from.name.as_str())
        };
        match self.leader_object_if(deadline, unchanged).await {
            Write::Done(current) => self.write_leader_from(deadline, current, me).await,
            other => other.map(|object| lease(&object)),
        }
    }

    /// Proves that this member still holds the key under `lease`, and renews it.
    pub(super) async fn renew_key(&self, lease: &Lease) -> Write {
        if self.name.is_none() {
            return nameless();
        }
        let deadline = self.api.timings.deadline();
        // A lease that has expired by this node's clock has expired for the others too, or is about to. Read the object first, because a renewal
        // whose answer was lost may have been applied.
        if self.cache.ends_at().is_some() && !self.cache.has_leader() {
            if let Err(failure) = self.read(deadline, Part::Leader).await {
                return failed(failure);
            }
            if !self.cache.has_leader() {
                return Write::Refused(Refusal::Precondition);
            }
        }
        let (ttl, now) = (self.ttl_seconds(), clock::wall());
        let renewed = self.update_if_held(deadline, lease, |object| {
            let record = LeaderAnnotations::of(object)
                .renewed(ttl, now)
                .signed(&self.process);
            (record, self.routes(Some(object)))
        });
        renewed.await.map(|_| ())
    }

    /// Releases the key, so that any member can take it.
    pub(super) async fn release_key(&self, lease: &Lease) -> Write {
        let released = self.update_if_held(self.api.timings.deadline(), lease, |object| {
            let record = LeaderAnnotations {
                leader: None,
                ..LeaderAnnotations::of(object)
            };
            (record, self.routes_nowhere(object))
        });
        released.await.map(|_| ())
    }

    /// Writes the candidate's name into the key, where the candidate finds it. A Patroni node treats that as its own lease (spec/ha.md §23.4).
    pub(super) async fn hand_over_key(&self, lease: &Lease, candidate: &MemberName) -> Write {
        let (ttl, now) = (self.ttl_seconds(), clock::wall());
        let given = self.update_if_held(self.api.timings.deadline(), lease, |object| {
            let record = LeaderAnnotations::of(object).held_by(candidate.as_str(), ttl, now);
            (record, self.routes_nowhere(object))
        });
        given.await.map(|_| ())
    }
}
