//! Which members could lead instead of this one, and the rules of an election while the synchronous state is published: who may stand, and how many
//! voters must not be ahead of it (spec/ha.md §6.3, §6.5 – §6.7, §13.5).
//!
//! The published `quorum` counts in both modes, because a state from quorum mode must not be read with the rules of priority mode while the cluster
//! changes modes. A voter that never leads still votes, because what counts is the WAL that it has.

use crate::cluster::{Cluster, FailoverRequest, Schedule, SyncState, WalLink};
use crate::types::{Lsn, MemberName, Timeline};

use super::super::decision::{PeerTarget, Why};
use super::super::eligibility::{Eligibility, Reason, Route};
use super::super::observation::{PeerAnswer, Synchronous};
use super::super::turn::Turn;

/// The round trips that a member needs to ask the others, take the key, and be seen to have it.
pub(in crate::ha) const ROUND_TRIPS: u32 = 6;

/// The leader and the voters that the `sync` document names.
#[derive(Debug, Clone, Copy)]
pub(in crate::ha) struct Electorate<'a> {
    leader: &'a MemberName,
    sync: &'a SyncState,
    /// The newest timeline whose primary is known, and that member. It need not be `leader`, because a winner is recorded before it is promoted.
    last_writer: Option<(Timeline, &'a MemberName)>,
    /// A member outside the electorate may stand, but needs one more vote.
    outsiders: bool,
}

/// Returns the electorate, or `None` if synchronous mode is off or has not begun.
pub(in crate::ha) fn electorate<'a>(
    turn: &Turn<'_>,
    cluster: &'a Cluster,
) -> Option<Electorate<'a>> {
    // A store that the members return to may have the voters of its last use. All peers take part in that election, so their WAL decides.
    if turn.obs.former_store.is_some()
        && cluster
            .leader
            .as_ref()
            .is_none_or(|it| it.name == turn.obs.me)
    {
        return None;
    }
    let outsiders = match turn.obs.settings.synchronous {
        Synchronous::Off => return None,
        // The voters may have come back from older snapshots than this member, and they leave the key to it.
        Synchronous::Priority { .. } => turn.memory.election.is_best(),
        Synchronous::Quorum { .. } => true,
    };
    Some(Electorate {
        leader: cluster.sync.leader.as_ref()?,
        sync: &cluster.sync,
        // The WAL of a standby cluster is the remote primary's.
        last_writer: (writers(cluster).max_by_key(|(timeline, _)| *timeline))
            .filter(|_| turn.obs.settings.standby_cluster.is_none()),
        outsiders,
    })
}

/// The members that opened the newest timeline and published the waypoint, each with its timeline.
pub(in crate::ha) fn writers(cluster: &Cluster) -> impl Iterator<Item = (Timeline, &MemberName)> {
    let opener = (cluster.history.as_ref()).and_then(|it| it.entries.last()?.new_leader.as_ref());
    let published = (cluster.status.waypoint.as_ref()).map(|it| (it.timeline, &it.by));
    cluster.timeline().zip(opener).into_iter().chain(published)
}

/// How many bytes of the last leader's WAL `candidate` may lack.
///
/// `maximum_lag_on_failover` limits the commits that a failover loses. The votes of a synchronous mode prove that it loses none, however much WAL
/// of unfinished transactions the leader had, as in a bulk load. The last leader itself needs no votes. One whose promotion has
/// failed has had them, and the known position is still its predecessor's.
pub(in crate::ha) fn tolerated_lag(
    turn: &Turn<'_>,
    cluster: &Cluster,
    candidate: &MemberName,
) -> u64 {
    let opened = cluster.timeline().unwrap_or(Timeline(1));
    // The causes are of the data before an upgrade until a timeline is reserved for the present data.
    let are_current =
        (turn.system_id()).is_some_and(|it| cluster.primaries.timelines.contains_key(it));
    let has_failed = are_current
        && (cluster.primaries.causes.iter())
            .any(|(timeline, (name, _))| *timeline > opened && name == candidate);
    let needs_votes =
        electorate(turn, cluster).is_some_and(|it| has_failed || !it.leader.matches(candidate));
    match needs_votes && turn.obs.settings.synchronous_commit {
        true => u64::MAX,
        false => turn.obs.settings.maximum_lag_on_failover,
    }
}

impl Electorate<'_> {
    /// Whether `name` is the recorded leader or a voter.
    pub(in crate::ha) fn includes(&self, name: &MemberName) -> bool {
        self.leader.matches(name) || self.votes(name)
    }

    /// Whether `name` is a voter.
    pub(in crate::ha) fn votes(&self, name: &MemberName) -> bool {
        self.sync.standbys.iter().any(|voter| voter.matches(name))
    }

    /// How many other members a voter must find not to be ahead of it.
    pub(in crate::ha) fn quorum(&self) -> u32 {
        self.sync.quorum
    }

    /// Whether `name` may stand for election.
    pub(in crate::ha) fn may_stand(&self, name: &MemberName) -> bool {
        self.outsiders || self.includes(name)
    }

    /// The furthest position that the recorded leader must have flushed, because a voter has received it. One that may be inside a record proves
    /// nothing, since a sound disk drops an incomplete record after a crash.
    pub(in crate::ha) fn flushed_by_leader(
        &self,
        answers: &[(MemberName, PeerAnswer)],
    ) -> Option<(Timeline, Lsn)> {
        let (timeline, _) = self.last_writer.filter(|(_, it)| self.leader.matches(it))?;
        (answers.iter())
            .filter(|(peer, it)| self.votes(peer) && it.in_recovery)
            .filter(|(_, it)| it.timeline == Some(timeline) && is_record_end(it.lsn))
            .map(|(_, it)| (timeline, it.lsn))
            .max()
    }

    /// Whether the recorded leader has been the primary on `timeline` or on a later one.
    fn has_leader_written(&self, timeline: Option<Timeline>) -> bool {
        self.last_writer
            .is_some_and(|(last, writer)| self.leader.matches(writer) || timeline > Some(last))
    }

    /// Returns the first reason why this member must not take the key. A mere preference for another member comes last. The caller has already
    /// checked for a running primary.
    pub(in crate::ha) fn objection(
        &self,
        turn: &Turn<'_>,
        answers: &[(MemberName, PeerAnswer)],
        is_eligible: impl Fn(&MemberName, &PeerAnswer) -> bool,
        preferred: impl Fn(&MemberName, &PeerAnswer) -> Option<Why>,
    ) -> Option<Why> {
        let me = &turn.obs.me;
        let mine = (turn.my_timeline(), turn.my_lsn());
        let is_ahead = |it: &PeerAnswer| ahead((it.timeline, it.lsn), mine);
        let voters_ahead =
            || (answers.iter()).filter(|(peer, it)| self.votes(peer) && is_ahead(it));
        // A leader sends only WAL that it has flushed. If a voter has more of that WAL, the leader may have lost commits, and cannot vouch for them.
        let is_leader_doubted = voters_ahead().any(|(_, it)| self.has_leader_written(it.timeline))
            || (turn.memory.election.flushed_by_leader())
                .is_some_and(|(timeline, lsn)| ahead((Some(timeline), lsn), mine));
        let counts = |name: &MemberName| {
            self.votes(name) || (self.leader.matches(name) && !is_leader_doubted)
        };

        let (mut votes, mut preference) = (0u32, None);
        for (peer, answer) in answers.iter().filter(|(peer, _)| self.includes(peer)) {
            let eligible = is_eligible(peer, answer);
            let former = self.leader.matches(peer);
            if is_ahead(answer) {
                // The former leader may have more than was ever acknowledged.
                if eligible && !former {
                    return Some(Why::PeerAhead {
                        peer: peer.clone(),
                        lsn: answer.lsn,
                    });
                }
            } else if answer.lsn > Lsn::ZERO && !answer.replaying && !may_confirm(answer) {
                let equal = is_level(turn, answer);
                if eligible
                    && equal
                    && !former
                    && turn.memory.facts.last_leader.as_ref() != Some(peer)
                {
                    preference = preferred(peer, answer).or(preference);
                }
                votes += u32::from(counts(peer));
            }
        }
        if self.leader.matches(me) && !is_leader_doubted && voters_ahead().next().is_none() {
            return preference;
        }
        let needed = self.sync.quorum + u32::from(!counts(me));
        if votes < needed {
            let has_answered = |name: &MemberName| {
                name.matches(me) || answers.iter().any(|(peer, _)| name.matches(peer))
            };
            let all = std::iter::once(self.leader).chain(&self.sync.standbys);
            let absent = all.filter(|it| !has_answered(it)).cloned().collect();
            return Some(Why::TooFewVotes {
                votes,
                needed,
                absent,
            });
        }
        preference
    }

    /// Narrows `able` to the members that may take over when this leader leaves voluntarily (spec/ha.md §6.6). `named` means that only a named
    /// candidate was asked, or the members of a named site.
    pub(in crate::ha) fn successors(
        &self,
        mut able: Vec<(MemberName, PeerAnswer)>,
        named: bool,
    ) -> Vec<(MemberName, PeerAnswer)> {
        if named && self.outsiders {
            return able;
        }
        able.retain(|(name, _)| self.votes(name));
        let others = able.len().saturating_sub(1);
        if !named && u32::try_from(others).is_ok_and(|others| others < self.sync.quorum) {
            able.clear();
        }
        able
    }
}

/// Whether the peer still streams WAL although the cluster has no leader. It will disconnect shortly, and until then its position is not final.
pub(in crate::ha) fn may_confirm(answer: &PeerAnswer) -> bool {
    answer.streaming && answer.wal_link == WalLink::Kept
}

/// Whether a flushed or received position is known to be the end of a record. A server flushes and sends whole records or whole pages.
pub(in crate::ha) fn is_record_end(lsn: Lsn) -> bool {
    const SMALLEST_PAGE_BYTES: u64 = 1024;
    !lsn.0.is_multiple_of(SMALLEST_PAGE_BYTES)
}

/// Whether `theirs` is ahead of `mine`. If the timelines differ, the newer one is ahead: the older one is either a prefix of it, or has a tail that
/// was abandoned when the newer one was opened, however long that tail is.
pub(in crate::ha) fn ahead(theirs: (Option<Timeline>, Lsn), mine: (Option<Timeline>, Lsn)) -> bool {
    match (theirs, mine) {
        ((Some(their_timeline), _), (Some(my_timeline), _)) if their_timeline != my_timeline => {
            their_timeline > my_timeline
        }
        ((_, their_lsn), (_, my_lsn)) => their_lsn > my_lsn,
    }
}

/// Whether the peer has the same WAL as this member. The same position on an older timeline is other WAL, and that peer leaves the key to this one.
pub(in crate::ha) fn is_level(turn: &Turn<'_>, answer: &PeerAnswer) -> bool {
    let mine = (turn.my_timeline(), turn.my_lsn());
    answer.lsn == mine.1 && !ahead(mine, (answer.timeline, answer.lsn))
}

/// The switchover or failover request, if it counts in an election. A scheduled request does not count before its time.
pub(in crate::ha) fn request_in_force<'a>(
    turn: &Turn<'_>,
    cluster: &'a Cluster,
) -> Option<&'a FailoverRequest> {
    cluster
        .failover
        .as_ref()
        .filter(|request| match &request.scheduled_at {
            None => true,
            Some(Schedule::Unreadable(_)) => false,
            Some(Schedule::At(at)) => !turn.paused() && *at <= turn.obs.wall,
        })
}

impl Turn<'_> {
    /// Returns the members that could take over now (spec/ha.md §6.6). With `at`, they must have received all WAL up to that position. While the
    /// synchronous state is published, it must allow them too, unless a manual failover is requested.
    ///
    /// # Errors
    ///
    /// Returns the members to ask if they have not all been asked in this turn.
    pub(in crate::ha) fn able_to_lead(
        &self,
        cluster: &Cluster,
        targets: Vec<PeerTarget>,
        at: Option<Lsn>,
    ) -> Result<Vec<(MemberName, PeerAnswer)>, Vec<PeerTarget>> {
        let Some(answers) = self.answers(&targets) else {
            return Err(targets);
        };
        let settings = &self.obs.settings;
        let request = request_in_force(self, cluster);
        let needed = |name: &MemberName| {
            // A request is refused rather than carried out with a long wait, or without the votes.
            let lag = match request {
                Some(_) => settings.maximum_lag_on_failover,
                None => tolerated_lag(self, cluster, name),
            };
            let mine = self.my_lsn().max(cluster.status.optime);
            at.unwrap_or(Lsn(mine.0.saturating_sub(lag)))
        };
        let is_able = |(name, answer): &(MemberName, PeerAnswer)| {
            let (bytes, mine) = (needed(name).ahead_of(answer.lsn), answer.timeline);
            let newer = cluster
                .timeline()
                .filter(|it| settings.check_timeline && mine < Some(*it));
            let eligibility = Eligibility::of_answer(answer)
                .with(
                    Reason::Lags,
                    (bytes > 0).then_some(Why::LagsBehind { bytes }),
                )
                .with(
                    Reason::TimelineCheck,
                    newer.map(|cluster| Why::BehindTimeline { mine, cluster }),
                );
            answer.in_recovery && eligibility.is_clear(Route::HandOver)
        };
        let able = answers.into_iter().filter(is_able).collect();
        Ok(match electorate(self, cluster) {
            Some(electorate) if request.is_none_or(|request| request.leader.is_some()) => {
                let named = request.is_some_and(FailoverRequest::has_target);
                electorate.successors(able, named)
            }
            Some(_) | None => able,
        })
    }
}
