//! The other members: whom to ask, and what they have answered.

use std::cmp::Ordering;
use std::time::Duration;

use crate::cluster::{Cluster, Member};
use crate::types::MemberName;

use super::super::decision::PeerTarget;
use super::super::observation::{PeerAnswer, Position};
use super::super::turn::Turn;

/// How long a living member may take to answer (spec/ha.md §6.2).
pub(in crate::ha) const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the last leader may take to answer once its member key is gone. It is most likely dead, and the election waits for it.
const ABSENT_MEMBER_TIMEOUT: Duration = Duration::from_millis(100);

/// A candidate has almost caught up when its replay is at most this far behind. It replays that much in a fraction of the outage.
pub(in crate::ha) const CAUGHT_UP_BYTES: u64 = 8 << 20;

impl Turn<'_> {
    /// The members that could lead instead of this one, according to their documents. If `named` is given, only that member is considered.
    pub(in crate::ha) fn candidates(
        &self,
        cluster: &Cluster,
        named: Option<&MemberName>,
    ) -> Vec<PeerTarget> {
        cluster
            .members
            .values()
            .filter(|member| named.is_none_or(|name| *name == member.name))
            .filter(|member| !member.tags.never_leads())
            .filter(|member| self.ousted() != Some(&member.name))
            .filter_map(|member| self.asked(member, true))
            .collect()
    }

    /// Returns how to ask `member`, or `None` if it is this member or has no address.
    pub(in crate::ha) fn asked(&self, member: &Member, alive: bool) -> Option<PeerTarget> {
        if member.name == self.obs.me {
            return None;
        }
        Some(PeerTarget {
            name: member.name.clone(),
            api_url: member.api_url.clone()?,
            time_limit: if alive {
                MEMBER_TIMEOUT
            } else {
                ABSENT_MEMBER_TIMEOUT
            },
        })
    }

    /// Whether the peer is a standby with another system identifier, from before or after an upgrade. Its position and timeline are then not
    /// comparable, and it cannot continue the local history.
    pub(in crate::ha) fn has_other_system_id(&self, answer: &PeerAnswer) -> bool {
        let mine = self.system_id().zip(answer.system_id.as_ref());
        answer.in_recovery && mine.is_some_and(|(mine, theirs)| mine != theirs)
    }

    /// The answers of `targets`, if all of them were asked in this turn.
    pub(in crate::ha) fn answers(
        &self,
        targets: &[PeerTarget],
    ) -> Option<Vec<(MemberName, PeerAnswer)>> {
        if targets.is_empty() {
            return Some(Vec::new());
        }
        let peers = self.obs.peers.as_ref()?;
        let mut answers = Vec::new();
        for asked in targets {
            let peer = peers.iter().find(|peer| peer.name == asked.name)?;
            if let Some(answer) = &peer.answer
                && !self.has_other_system_id(answer)
            {
                answers.push((peer.name.clone(), answer.clone()));
            }
        }
        Some(answers)
    }
}

/// What a standby would cost the clients as the next leader, apart from its WAL.
#[derive(Debug, Clone, Copy)]
pub(in crate::ha) struct Backlog {
    /// How much WAL it has left to replay, on a scale that is coarse enough for healthy standbys to be equal.
    replay: Option<u32>,
    lacking_slots: Option<usize>,
    lacks_locale: Option<bool>,
    is_missorted: Option<bool>,
}

fn coarsely(unreplayed: u64) -> Option<u32> {
    (unreplayed >> 20).checked_ilog2()
}

impl Backlog {
    pub(in crate::ha) fn of(answer: &PeerAnswer) -> Backlog {
        Backlog {
            replay: coarsely(answer.unreplayed),
            lacking_slots: answer.lacking_slots,
            lacks_locale: answer.lacks_locale,
            is_missorted: answer.is_missorted,
        }
    }

    pub(in crate::ha) fn mine(turn: &Turn<'_>) -> Backlog {
        let postgres = &turn.obs.postgres;
        Backlog {
            replay: coarsely(postgres.position.as_ref().map_or(0, Position::unreplayed)),
            lacking_slots: postgres.lacking_slots,
            lacks_locale: postgres.lacks_locale,
            is_missorted: postgres.is_missorted,
        }
    }

    /// The lesser can open every database, or else sorts as the indexes do, or else serves sooner, or else has more of the logical slots.
    pub(in crate::ha) fn compare(self, other: Backlog) -> Ordering {
        if_both_report(self.lacks_locale, other.lacks_locale)
            .then(if_both_report(self.is_missorted, other.is_missorted))
            .then(self.replay.cmp(&other.replay))
            .then(if_both_report(self.lacking_slots, other.lacking_slots))
    }
}

/// A value counts only if both members report it, so that both come to the same result.
fn if_both_report<T: Ord>(mine: Option<T>, theirs: Option<T>) -> Ordering {
    (mine.zip(theirs)).map_or(Ordering::Equal, |(mine, theirs)| mine.cmp(&theirs))
}
