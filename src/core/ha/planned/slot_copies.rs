//! A switchover waits, while the leader serves, until its candidate has a copy of each logical slot. A consumer that creates its slot whenever
//! there is none would otherwise skip changes without an error.
//!
//! Some slots can never be copied, such as one whose WAL the standby cannot fetch. So a request that is repeated after its refusal goes on.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::ha::Memory;
use crate::ha::decision::{PeerTarget, Why};
use crate::ha::observation::PeerAnswer;
use crate::ha::turn::Turn;
use crate::types::{MemberName, Moment};

use super::memory::{AwaitedCopies, RefusedForCopies};

/// How long a request waits. The API gives up on it after 20 seconds, and has to pass a refusal on before that.
const COPIES_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the leader asks the candidates meanwhile.
const COPIES_POLL_MILLIS: u64 = 250;
/// For how long a repeated request may go on without the slots. A later one is not an answer to the refusal any more.
const REPETITION_PERIOD: Duration = Duration::from_secs(600);

/// What the logical slots mean for a switchover.
pub(super) enum Verdict {
    Proceed,
    Wait,
    Refuse(Why),
}

/// Judges a switchover to one of `asked`, of which `able` may lead now and `wanted` rank highest. If it may proceed, the members that would
/// lose a further slot are taken out of `able`.
pub(super) fn judge(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    asked: &[PeerTarget],
    wanted: &[(MemberName, PeerAnswer)],
    able: &mut Vec<(MemberName, PeerAnswer)>,
) -> Verdict {
    let (obs, now) = (turn.obs, turn.obs.now);
    let lacked = |(name, answer): &(MemberName, PeerAnswer)| {
        // Patroni does not say which copies it has, and Howdah 0.4 only counts those that it lacks.
        let is_patroni = (cluster.members.get(name)).is_some_and(|it| it.instance.is_none());
        let has = |slot: &String| match &answer.logical_slots {
            Some(copies) => copies.contains(slot),
            None => is_patroni || answer.lacking_slots == Some(0),
        };
        let slots = obs.postgres.logical_slots.iter();
        BTreeSet::from_iter(slots.filter(|slot| !has(slot)).cloned())
    };
    let closest = (wanted.iter())
        .map(|it| (it.0.clone(), lacked(it)))
        .min_by_key(|(_, slots)| slots.len());
    let memory = &mut turn.memory.planned.switchover;
    let before = memory.copies_awaited.take();
    let since = before.as_ref().map_or(now, |it| it.since);
    let is_late = now.since(since) >= COPIES_TIMEOUT;
    let before = before.map(|it| (it.candidate, it.slots));
    let unseen = || Some((asked.first()?.name.clone(), BTreeSet::new()));
    let Some(known) = before.or_else(|| closest.clone()).or_else(unseen) else {
        return Verdict::Proceed;
    };
    // A standby restarts to take its copies, and may then have to become synchronous again.
    let may_return = !is_late && !able.iter().any(|(name, _)| *name == known.0);
    let (candidate, slots) = closest.filter(|_| !may_return).unwrap_or(known);
    // A standby that commits depend on delays its restart for up to `ttl`, so an earlier repetition proves nothing.
    let ttl = obs.settings.ttl;
    let earlier = (memory.refused_for_copies.as_ref())
        .filter(|it| slots.is_subset(&it.slots) && since.since(it.first) < ttl + REPETITION_PERIOD)
        .map(|it| it.first);
    let is_given_up = is_late && earlier.is_some_and(|first| since.since(first) >= ttl);
    if is_late && !is_given_up && !slots.is_empty() {
        let first = earlier.unwrap_or(now);
        let refused = memory.refused_for_copies.insert(RefusedForCopies {
            candidate,
            slots,
            first,
            last: now,
            repeat_in: ttl.saturating_sub(now.since(first)),
        });
        return Verdict::Refuse(reason(refused));
    }
    let proceeds = !may_return && (slots.is_empty() || is_given_up);
    if proceeds {
        able.retain(|it| lacked(it).is_subset(&slots));
    }
    memory.copies_awaited = Some(AwaitedCopies {
        candidate,
        slots,
        since,
    });
    if proceeds {
        return Verdict::Proceed;
    }
    // The restart makes these waits begin again.
    (memory.connection_awaited, memory.replay_awaited) = (None, None);
    turn.wake_in(COPIES_POLL_MILLIS);
    Verdict::Wait
}

fn reason(refused: &RefusedForCopies) -> Why {
    Why::CopiesLacking {
        candidate: refused.candidate.clone(),
        slots: refused.slots.clone(),
        repeat_in: refused.repeat_in,
    }
}

impl Memory {
    /// When this leader last refused a switchover for the sake of logical slots, and its reason.
    #[must_use]
    pub fn refusal_for_slots(&self) -> Option<(Moment, Why)> {
        let refused = self.planned.switchover.refused_for_copies.as_ref();
        refused.map(|it| (it.last, reason(it)))
    }
}
