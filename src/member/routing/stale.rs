//! Finds the *stale* standbys: those that the WAL of a serving leader has not reached for one `ttl`. They get no readers, and lose their sessions.
//!
//! The router keeps the time, so the rule also covers members that do not report it, such as Patroni's. Their documents say whether they stream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use howdah_core::types::{MemberName, Moment};

use super::{ClusterSnapshot, RoutingState};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// The member streams, or no leader has served since it did.
    Fresh,
    CutOffSince(Moment),
    /// Only streaming ends this, so that a switchover does not give the member readers for another `ttl`.
    Stale,
}

#[derive(Debug, Default)]
pub(super) struct StaleStandbys {
    /// The leader that served at the last look.
    leader: Option<MemberName>,
    members: BTreeMap<MemberName, Freshness>,
}

impl StaleStandbys {
    /// Whether the member must get no readers. Without a leader, a standby may be all that is left to read from.
    pub(super) fn contains(&self, member: &MemberName) -> bool {
        self.leader.is_some() && self.members.get(member) == Some(&Freshness::Stale)
    }
}

impl RoutingState {
    /// Updates the stale standbys, for the next call of [`RoutingState::routes`]. Returns the time after which another one may be stale.
    pub fn find_stale_standbys(&mut self, now: Moment) -> Option<Duration> {
        let before = std::mem::take(&mut self.stale);
        let (seen, documents) = (self.latest()?, self.latest_with_streams());
        let ttl = (self
            .ours()
            .filter_map(|it| Some((it.at, it.seen.as_ref()?.ttl?))))
        .max()?
        .1;
        let leader = self.serving_leader(documents);
        // A dead leader's key and document last for up to one `ttl`. Its standbys must keep their readers until the failover.
        let is_heard = leader.is_some_and(|it| self.self_reported_availability(it).is_some());
        let limit = if is_heard { ttl } else { ttl.saturating_mul(2) };
        let names: BTreeSet<&MemberName> = (seen.members.iter().map(|it| &it.name))
            .chain(self.heard().map(|(_, name, _)| name))
            .collect();
        let judge = |name: &MemberName| {
            if self.gets_wal(name, leader, documents)? {
                return Some(Freshness::Fresh);
            }
            Some(match (before.members.get(name), leader) {
                // A member that this router has never seen streaming may have stopped days ago.
                (None, Some(_)) | (Some(Freshness::Stale), _) => Freshness::Stale,
                (_, None) => Freshness::Fresh,
                (Some(Freshness::CutOffSince(since)), _) if leader == before.leader.as_ref() => {
                    match now.since(*since) < limit {
                        true => Freshness::CutOffSince(*since),
                        false => Freshness::Stale,
                    }
                }
                (Some(_), Some(_)) => Freshness::CutOffSince(now),
            })
        };
        let members = (names.into_iter()).filter_map(|name| Some((name.clone(), judge(name)?)));
        self.stale = StaleStandbys {
            leader: leader.cloned(),
            members: members.collect(),
        };
        let due = self.stale.members.values().filter_map(|it| match it {
            Freshness::CutOffSince(since) => Some(limit.saturating_sub(now.since(*since))),
            Freshness::Fresh | Freshness::Stale => None,
        });
        due.min()
    }

    /// The latest snapshot that says who streams, from a source that can read the store now. A snapshot from a member of 0.4.0 does not say it.
    fn latest_with_streams(&self) -> Option<&ClusterSnapshot> {
        let current = self.ours().filter(|it| it.is_current);
        let told = current.filter(|it| it.seen.as_ref().is_some_and(|seen| seen.ttl.is_some()));
        told.max_by_key(|it| (it.rank, it.at))?.seen.as_ref()
    }

    /// The leader, if it is known to serve. Its last document proves nothing while the store is away, because the leader may be gone too.
    fn serving_leader(&self, documents: Option<&ClusterSnapshot>) -> Option<&MemberName> {
        let holder = self.holder()?;
        let is_known = documents.is_some()
            || self.self_reported_availability(&holder.name).is_some()
            || self.has_promise(&holder.name);
        let availability = self.availability(holder);
        let is_standby_leader = documents.is_some_and(|it| it.has_standby_leader);
        let serves = availability.primary
            || availability.draining
            || (availability.runs && is_standby_leader);
        (is_known && serves && !availability.isolated).then_some(&holder.name)
    }

    /// Whether the member and every standby between it and the leader get WAL, or `None` if that is unknown for the member itself.
    fn gets_wal(
        &self,
        member: &MemberName,
        leader: Option<&MemberName>,
        documents: Option<&ClusterSnapshot>,
    ) -> Option<bool> {
        let members = documents.map_or(&[][..], |it| &it.members);
        let listed = |name: &MemberName| members.iter().find(|it| it.name == *name);
        let own = |name: &MemberName| {
            let reported = self.self_reported_availability(name);
            (reported.and_then(|it| it.gets_wal)).or_else(|| listed(name)?.availability.gets_wal)
        };
        if Some(member) == leader {
            return Some(true);
        }
        let upstream = |name: &MemberName| listed(name)?.cascades_from.as_ref();
        let mut between = std::iter::successors(upstream(member), |name| upstream(name))
            .take(members.len())
            .take_while(|name| Some(*name) != leader);
        Some(own(member)? && between.all(|name| own(name) != Some(false)))
    }
}
