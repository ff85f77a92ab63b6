//! Gives each promotion a timeline number that no other has had.
//!
//! PostgreSQL counts on from the history files that it can see, so a member that missed a timeline would use its number again. Elections,
//! PostgreSQL and pg_rewind all take two timelines with one number for the same. So the leader reserves the number in the store first.

use crate::cluster::{Cluster, Primaries};
use crate::ha::decision::{Step, Why, Write};
use crate::ha::observation::Outcome;
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::{SystemId, Timeline};

use super::causes;

const RETRY_DELAY_MILLIS: u64 = 100;
/// A number further ahead than this is not from the data's history. Each skipped number costs a file.
pub(super) const MAX_SKIPPED: u32 = 10_000;

impl Cluster {
    /// The number that a promotion or a restore in place reserves for data that is on `own`.
    #[must_use]
    pub fn next_timeline(&self, data: &SystemId, own: Timeline) -> Timeline {
        // Patroni's members reserve nothing, and show their timelines in the history.
        let known = [self.primaries.timelines.get(data).copied(), self.timeline()]
            .into_iter()
            .flatten();
        let known = known.filter(|number| number.0.saturating_sub(own.0) < MAX_SKIPPED);
        Timeline(known.fold(own, Timeline::max).0 + 1)
    }
}

/// The highest number that was reserved for this member's data.
pub(in crate::ha) fn reserved(turn: &Turn<'_>, cluster: &Cluster) -> Option<Timeline> {
    cluster.primaries.timelines.get(turn.system_id()?).copied()
}

/// The timeline of a member that has replaced this synchronous primary, which is on `mine`. That member may have acknowledged commits before it
/// could write the history.
pub(in crate::ha) fn of_successor(
    turn: &Turn<'_>,
    cluster: &Cluster,
    mine: Timeline,
) -> Option<Timeline> {
    let is_replaced = !cluster.sync.leader.as_ref()?.matches(&turn.obs.me);
    reserved(turn, cluster).filter(|it| is_replaced && *it > mine)
}

/// Records whether the write of a reservation has succeeded. A number whose write was not answered is never used.
pub(in crate::ha) fn note(turn: &mut Turn<'_>) {
    let memory = &mut turn.memory.history.promotion;
    if let Some(number) = memory.reserving.take() {
        memory.reserved = (turn.obs.tried.write == Some(Outcome::Done)).then_some(number);
    }
}

/// Reserves the next number, unless this leader has one that it has not used.
pub(in crate::ha) fn reserve(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let system_id = turn.system_id()?;
    let mine = turn
        .my_timeline()
        .max(turn.control().map(|it| it.timeline))?;
    let taken = reserved(turn, cluster);
    if turn
        .memory
        .history
        .promotion
        .reserved
        .is_some_and(|it| it > mine && Some(it) == taken)
    {
        return PASS;
    }
    let timeline = cluster.next_timeline(system_id, mine);
    let why = Why::ReservingTimeline { timeline };
    if turn.writes_fail() {
        turn.wake_in(RETRY_DELAY_MILLIS);
        return Some((Step::Rest, why));
    }
    turn.memory.history.promotion.reserving = Some(timeline);
    let mut primaries = Primaries {
        // A member that is still listed has been left by its standbys or overruled by an operator, and learns that from this write (`unleased`).
        unleased: Default::default(),
        ..cluster.primaries.clone()
    };
    primaries.timelines.insert(system_id.clone(), timeline);
    primaries.record_cause(
        timeline,
        turn.obs.me.clone(),
        causes::of_promotion(turn, cluster),
    );
    Some((Step::Write(Write::Primaries(primaries.into())), why))
}

/// Gives the number back after a promotion has failed before PostgreSQL was told, so that the next one need not skip it.
pub(in crate::ha) fn give_back(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let timeline = turn.memory.history.promotion.reserved.take();
    let timeline = timeline.filter(|it| Some(*it) == reserved(turn, cluster))?;
    let mut primaries = cluster.primaries.clone();
    (primaries.timelines).insert(turn.system_id()?.clone(), Timeline(timeline.0 - 1));
    Some((
        Step::Write(Write::Primaries(primaries.into())),
        Why::ReturningTimeline { timeline },
    ))
}
