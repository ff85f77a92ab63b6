//! Keeps all standbys from being repaired at once.
//!
//! A directory is unusable during its repair, and stays so if the source is lost meanwhile. A diverged directory that has not been touched still has
//! the commits up to the divergence. So while no standby follows the leader, the members take turns in the order of their names.

use std::time::Duration;

use crate::cluster::{Cluster, Member};
use crate::ha::decision::{Step, Why};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::{PgState, Role};

use super::memory::AwaitedRepair;

/// How long a member that goes first may show no sign of a repair. It may need none, be unable to make one, or have died.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delays this member's repair until another standby follows `leader`, for at most `primary_start_timeout`.
pub(super) fn await_second_copy(turn: &mut Turn<'_>, cluster: &Cluster, leader: &Member) -> Choice {
    let (me, now) = (&turn.obs.me, turn.obs.now);
    let others = || {
        let members = cluster.members.values();
        members.filter(|it| it.name != *me && it.name != leader.name)
    };
    let follows = |it: &Member| {
        it.state == Some(PgState::Running)
            && it.timeline == leader.timeline
            && it.cannot_serve.is_none()
    };
    if others().any(follows) {
        return PASS;
    }
    let before = turn.memory.history.repair_awaited.as_ref();
    // A repaired directory is usable only once its server has replayed enough WAL to start.
    let is_busy = |it: &&Member| {
        it.progress.is_some()
            && (it.cannot_serve.is_some() || before.is_some_and(|known| known.member == it.name))
    };
    let busy = others().find(is_busy);
    let awaited = before.and_then(|it| cluster.members.get(&it.member));
    let first = || others().find(|it| it.name < *me && it.role != Some(Role::Uninitialized));
    let member = busy.or(awaited).or_else(first)?.name.clone();
    let since = before.map_or(now, |it| it.since);
    let busy_at = before
        .filter(|_| busy.is_none())
        .map_or(now, |it| it.busy_at);
    turn.memory.history.repair_awaited = Some(AwaitedRepair {
        member: member.clone(),
        since,
        busy_at,
    });
    let until = (busy_at + IDLE_TIMEOUT).min(since + turn.obs.settings.start_time_limit());
    (now < until).then(|| {
        turn.wake_by(until);
        (Step::Rest, Why::AwaitingSecondCopy { member })
    })
}
