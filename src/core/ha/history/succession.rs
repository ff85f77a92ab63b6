//! Lets standbys follow a new leader before it is promoted, so that its very first commits find their quorum.
//!
//! Histories can be compared only with a server that has left recovery. Until then, two standbys exchange the origin of their WAL. The one with
//! more of the same leader's WAL on the same timeline continues the history of the other, wherever its own timeline begins. A standby that sends
//! WAL keeps sending while it is promoted.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::Member;
use crate::ha::decision::{PeerTarget, Step, Why};
use crate::ha::facts::upstream;
use crate::ha::observation::{PeerAnswer, Position, Received, Upstream};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::{MemberName, PgState};

use super::histories;

/// The timeout for the answer of the new leader, which is busy. Without an answer, this standby follows it after its promotion.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How soon to check again while the last leader is about to close its connections.
const POLL_INTERVAL_MILLIS: u64 = 20;

/// Records the origin of a streaming standby's WAL. `from_leader` is false if it streams from another standby.
pub(in crate::ha) fn note(turn: &mut Turn<'_>, leader: &Member, from_leader: bool) {
    if !upstream::is_streaming(turn) {
        return;
    }
    if from_leader
        && is_source(turn, leader)
        && turn.memory.history.received.as_ref().map(|it| it.timeline) == turn.my_timeline()
    {
        return;
    }
    let timeline = turn
        .my_timeline()
        .filter(|mine| Some(*mine) == leader.timeline);
    turn.memory.history.received = timeline.filter(|_| from_leader).map(|timeline| Received {
        from: leader.name.clone(),
        timeline,
    });
}

/// Whether all local WAL came from this leader, and the leader has not opened another timeline since.
pub(in crate::ha) fn is_source(turn: &Turn<'_>, leader: &Member) -> bool {
    let received = turn.memory.history.received.as_ref();
    // A leader that is stopping publishes no timeline, and opens none.
    let stops = leader.state == Some(PgState::Stopping);
    received.is_some_and(|it| {
        it.from == leader.name && leader.timeline.map_or(stops, |now| now == it.timeline)
    })
}

/// Finds out whether a leader that has yet to be promoted continues the local history ([`is_continued_by`]).
pub(in crate::ha) fn compare(turn: &mut Turn<'_>, leader: &Member, upstream: &Upstream) -> Choice {
    let is_its_standby = matches!(upstream, Upstream::Member { name, .. } if *name == leader.name);
    let reloads = turn.obs.postgres.version.is_some_and(|it| it.at_least(13));
    let Some(received) = turn.memory.history.received.clone() else {
        return PASS;
    };
    let is_known = is_continued_by(turn, &leader.name);
    if is_known
        || !is_its_standby
        || !reloads
        || histories::is_ready(leader)
        || may_end_in_torn_record(turn)
    {
        return PASS;
    }
    // WAL that is still arriving may put this standby ahead of the new leader.
    if upstream::is_streaming(turn) {
        turn.wake_in(POLL_INTERVAL_MILLIS);
        return PASS;
    }
    let targets = vec![PeerTarget {
        time_limit: RESPONSE_TIMEOUT,
        ..turn.asked(leader, true)?
    }];
    let Some(answers) = turn.answers(&targets) else {
        let leader = leader.name.clone();
        return Some((Step::AskPeers { targets }, Why::AskingNextLeader { leader }));
    };
    let mine = (turn.my_timeline(), turn.my_lsn());
    let continues = |answer: &PeerAnswer| {
        answer.in_recovery
            && answer.received.as_ref() == Some(&received)
            && mine.0 == Some(received.timeline)
            && answer.timeline == mine.0
            && answer.lsn >= mine.1
    };
    if answers.iter().any(|(_, answer)| continues(answer)) {
        turn.memory.history.continued_by = Some((mine.1, BTreeSet::from([leader.name.clone()])));
    }
    PASS
}

/// Whether this member stopped receiving from the same leader as `name`, and has no more WAL than `name`. Everything that `name` writes then
/// continues the local history, so this member can follow it without a comparison.
pub(in crate::ha) fn is_continued_by(turn: &Turn<'_>, name: &MemberName) -> bool {
    let known = turn.memory.history.continued_by.as_ref();
    known.is_some_and(|(mine, names)| *mine == turn.my_lsn() && names.contains(name))
        && !may_end_in_torn_record(turn)
}

/// Whether the received WAL may end within a record that began in an earlier segment. Such a standby needs the comparison, which fetches the new
/// timeline's first segment (`postgres::wal::torn_record`).
fn may_end_in_torn_record(turn: &Turn<'_>) -> bool {
    const PAGE_BYTES: u64 = 8192;
    const MIN_SEGMENT_BYTES: u64 = 1 << 20;
    const USUAL_SEGMENT_BYTES: u64 = 16 << 20;

    let Some(Position::Standby {
        received, replayed, ..
    }) = turn.obs.postgres.position
    else {
        return false;
    };
    let start = received.0 - received.0 % MIN_SEGMENT_BYTES;
    replayed.0 < start
        && received.0.is_multiple_of(PAGE_BYTES)
        && (received.0 == start || start.is_multiple_of(USUAL_SEGMENT_BYTES))
}
