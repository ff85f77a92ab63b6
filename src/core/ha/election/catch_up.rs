//! Fetches WAL from a standby that has more and does not take the free key, for example because it cannot reach the store.
//!
//! An election leaves the key to such a member. Once this one has the same WAL, there is no reason to, and nothing is lost. Receiving from a standby
//! confirms no commit to any primary, so it is safe in the synchronous modes too.

use std::time::Duration;

use crate::cluster::{Cluster, SyncState};
use crate::ha::decision::{PeerTarget, Step, Why, Write};
use crate::ha::eligibility::{Eligibility, Reason};
use crate::ha::facts::{election, upstream};
use crate::ha::history::histories;
use crate::ha::observation::{PeerAnswer, Upstream};
use crate::ha::turn::{Choice, PASS, Turn};
use crate::types::MemberName;

use super::memory::CatchUp;

/// A member that reaches the store takes a free key well within this time.
const HEAD_START: Duration = Duration::from_secs(3);

/// How long a member that has more WAL is waited for, while none arrives from it. It may itself wait for one `ttl` before it takes the key. That time
/// is saved if it is dispensable: it cannot take the key, and the votes of a synchronous mode prove that no acknowledged commit depends on it.
pub(super) fn patience(turn: &Turn<'_>, is_dispensable: bool) -> Duration {
    turn.obs.settings.ttl * if is_dispensable { 1 } else { 2 }
}

/// Takes the next step of the catch-up, if `reason` keeps this member from the key for lack of WAL. `targets` are the members of the election.
pub(super) fn fetch(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    reason: &Why,
    targets: Vec<PeerTarget>,
) -> Choice {
    let lacks_wal = matches!(
        reason,
        Why::PeerAhead { .. }
            | Why::BetterCopy { .. }
            | Why::LagsBehind { .. }
            | Why::BehindTimeline { .. }
            | Why::LacksPublishedWal { .. }
            | Why::TooFewVotes { .. }
            | Why::NotSynchronous
    );
    if !lacks_wal || turn.obs.settings.standby_cluster.is_some() {
        return PASS;
    }
    let (now, position) = (turn.obs.now, turn.my_lsn());
    let state = turn.memory.election.waits.catch_up.get_or_insert(CatchUp {
        since: now,
        position,
        moved: now,
        source: None,
    });
    if std::mem::replace(&mut state.position, position) != position {
        state.moved = now;
    }
    if now.since(state.since) < HEAD_START || !may_receive(turn, cluster) {
        return PASS;
    }
    let Some(answers) = turn.answers(&targets) else {
        return Some((Step::AskPeers { targets }, Why::AskingPeers));
    };
    let me = turn.obs.me.clone();
    let Some((peer, source)) = best_source(turn, cluster, &answers) else {
        // The position of a standby that still streams is not final, so it would give no vote.
        turn.memory
            .election
            .waits
            .catch_up
            .as_mut()?
            .source
            .take()?;
        return Some(upstream::point(turn, Upstream::Nobody, &me, reason.clone()));
    };
    let why = Why::FetchingWal { peer };
    if let Some(receive_stop) = turn.obs.postgres.receive_stop {
        // A new revision ends the receive stop, and voids every vote that was counted under it (`takeover`).
        let is_in_force =
            cluster.sync.revision == Some(receive_stop.from) && cluster.sync.leader.is_some();
        let again = SyncState {
            generation: cluster.sync.generation + 1,
            ..cluster.sync.clone()
        };
        return (is_in_force && turn.obs.tried.write.is_none())
            .then_some((Step::Write(Write::Sync(again)), why));
    }
    turn.memory.election.waits.catch_up.as_mut()?.source = Some(source.clone());
    if turn.obs.postgres.follows.as_ref() == Some(&source) {
        return Some((Step::Rest, why));
    }
    let (step, _) = upstream::point(turn, source, &me, why.clone());
    Some((step, why))
}

/// Whether this standby may receive from another without a further comparison, which only a primary can answer (S3).
fn may_receive(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let history = &turn.memory.history;
    let may_differ = (history.was_primary_on().is_some()
        && !histories::is_continued(turn, cluster))
        || history.diverged_from().is_some()
        || history.is_left_behind();
    !may_differ && !turn.obs.tags.nostream
}

/// The standby with the most WAL among those that continue this member's history. There is none while a primary runs. One that has
/// left the store comes last, because the same fault may keep it from sending WAL.
fn best_source(
    turn: &Turn<'_>,
    cluster: &Cluster,
    answers: &[(MemberName, PeerAnswer)],
) -> Option<(MemberName, Upstream)> {
    if answers.iter().any(|(_, answer)| !answer.in_recovery) {
        return None;
    }
    let (timeline, lsn) = (turn.my_timeline()?, turn.my_lsn());
    let is_before_the_fork = histories::left_at(turn, cluster).is_some_and(|fork| lsn <= fork);
    let continues = |answer: &PeerAnswer| match answer.timeline {
        Some(theirs) if theirs == timeline => {
            answer.lsn > lsn && cluster.timeline().is_none_or(|it| it <= theirs)
        }
        theirs => theirs > Some(timeline) && theirs == cluster.timeline() && is_before_the_fork,
    };
    let sources = answers
        .iter()
        .filter(|(_, it)| !it.cannot_serve && continues(it));
    let (name, _) = sources
        .max_by_key(|(name, it)| (cluster.members.contains_key(name), it.timeline, it.lsn))?;
    let absent = turn.memory.facts.members_under_last_leader();
    let member = cluster.members.get(name).or_else(|| absent.get(name))?;
    Some((name.clone(), upstream::as_upstream(member)?))
}

/// Whether this standby receives from another in order to catch up.
pub(super) fn is_fetching(turn: &Turn<'_>) -> bool {
    let source = turn
        .memory
        .election
        .waits
        .catch_up
        .as_ref()
        .and_then(|it| it.source.as_ref());
    source.is_some() && source == turn.obs.postgres.follows.as_ref()
}

/// A peer's eligibility in this election. One with more WAL is overdue once it has neither taken the key nor sent that WAL in time.
/// `maximum_lag_on_failover` and the votes of a synchronous mode still bound what can be lost.
pub(super) fn eligibility_of(
    turn: &Turn<'_>,
    cluster: &Cluster,
    peer: &MemberName,
    answer: &PeerAnswer,
) -> Eligibility {
    let has_votes = election::electorate(turn, cluster).is_some();
    let patience = patience(turn, has_votes && !cluster.members.contains_key(peer));
    let state = turn.memory.election.waits.catch_up.as_ref();
    let is_overdue = state.is_some_and(|it| turn.obs.now.since(it.moved) >= patience)
        && election::ahead(
            (answer.timeline, answer.lsn),
            (turn.my_timeline(), turn.my_lsn()),
        );
    let found = is_overdue.then(|| Why::FetchingWal { peer: peer.clone() });
    Eligibility::of_answer(answer).with(Reason::Overdue, found)
}
