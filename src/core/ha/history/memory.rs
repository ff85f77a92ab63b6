//! What the core remembers about the local history, and how it relates to the cluster's.

use std::collections::BTreeSet;

use crate::ha::memory::Memory;
use crate::ha::observation::{Received, Source, Upstream};
use crate::types::{Lsn, MemberName, Moment, Revision, Timeline};

/// The history of the data, and the comparisons, repairs and promotions that change it.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::ha) struct HistoryMemory {
    pub(super) data: DataMemory,
    pub(super) comparison: ComparisonMemory,
    pub(super) following: FollowingMemory,
    pub(super) causes: CauseMemory,
    pub(super) promotion: PromotionMemory,
    /// The origin of the WAL that this standby has received since it was started or given another upstream.
    pub(super) received: Option<Received>,
    /// The waypoint that was published before a restore took the data back.
    pub(super) void_waypoint: Option<crate::cluster::Waypoint>,
    /// A position in this member's WAL, and the other members that had at least as much. It is where a standby stopped receiving, or what a
    /// stopped primary's successor had.
    pub(super) continued_by: Option<(Lsn, BTreeSet<MemberName>)>,
    /// The directory was just cloned or rewound and has not been started since, so its history is that of its source.
    pub(super) fresh: bool,
    /// This agent found its name in the leader key before it had seen the server run, and has yet to check that the data is the key's.
    pub(super) has_found_key: bool,
    /// This agent has seen the server run as a primary.
    pub(super) has_led: bool,
    /// When this member began to wait for the position of a synchronous standby.
    pub(super) voters_awaited: Option<Moment>,
    pub(super) repair_awaited: Option<AwaitedRepair>,
    /// When a failed rewind is retried.
    pub(super) rewind_again: Option<Moment>,
}

/// What is known about the history of the data directory. It is reset as a whole when the data is replaced.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct DataMemory {
    /// The directory was restored by a method that needs no leader, so it may lack what this member wrote after the backup.
    pub(super) restored: bool,
    /// The timeline on which this directory was a primary since it was last proven a prefix of a leader's history.
    pub(super) was_primary_on: Option<Timeline>,
    /// The directory's timeline and the member that opened it, as known while that timeline was being received or written here.
    pub(super) opened_by: Option<(Timeline, MemberName)>,
    /// The leader from whose history this one has diverged. It is kept until the directory is repaired or proven to be a prefix.
    pub(super) diverged: Option<Source>,
    /// The member whose waypoint this standby has passed with other WAL.
    pub(super) differs_from: Option<MemberName>,
    /// The listed member beyond whose WAL the local WAL has been reset.
    pub(super) has_skipped: Option<MemberName>,
    /// See [`crate::ha::observation::Local::is_left_behind`].
    pub(super) is_left_behind: bool,
    /// This agent has seen the server run, so the disk has not been reverted since the server's last write.
    pub(super) has_run: bool,
    /// The highest position that a standby has reported on this stopped primary's timeline.
    pub(super) sent_to_standbys: Option<Lsn>,
    /// Single-user crash recovery was tried since the last successful start.
    pub(super) crash_recovery_done: bool,
    /// The crash recovery ran on a standby's directory, whose control file has looked like a primary's since.
    pub(super) recovered_standby: bool,
    /// The leader, and its timeline, in the last comparison of histories that completed.
    pub(super) compared_with: Option<(Source, Option<Timeline>)>,
    /// The leader's timeline at an earlier comparison that found no divergence. A repetition that fails does not disprove it.
    pub(super) agreed_on: Option<Timeline>,
}

/// What this member has prepared for its promotion. It is reset as a whole while there is no lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct PromotionMemory {
    /// The revision of `initialize` on which the last leader's unfinished upgrade could still take effect.
    pub(super) upgrade_open_at: Option<Revision>,
    /// The timeline number whose reservation was sent to the store in this turn.
    pub(super) reserving: Option<Timeline>,
    /// The timeline number that the store has reserved for this member.
    pub(super) reserved: Option<Timeline>,
}

/// How this standby's history is being checked against its upstream's.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct ComparisonMemory {
    /// The leader, and its timeline, with which the current comparison was begun.
    pub(super) begun_with: Option<(Source, Option<Timeline>)>,
    /// This standby has streamed from its leader since the last comparison, so the histories agree, whatever that comparison found.
    pub(super) has_streamed_since: bool,
    /// The timeline that this member has reached by restoring from the archive, and whether it is past the point where the cluster left that
    /// timeline.
    pub(super) restores_on: Option<(Timeline, bool)>,
}

/// An attempt to make this standby stream. It is reset as a whole once the standby streams.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct FollowingMemory {
    /// The upstream that this standby should stream from, and when it was last set or the wait for the next comparison began.
    /// This prevents an immediate repeat while the observation still differs.
    pub(super) upstream_awaited: Option<(Upstream, Moment)>,
    /// How often the histories have been compared again since the upstream was set, because the server does not stream.
    pub(super) compared_again: u32,
}

/// What is known about the present change of leader (`causes`). It is reset as a whole once this member leads or follows.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct CauseMemory {
    /// Why this leader gives up its place.
    pub(super) resignation: Option<String>,
    /// Why this member takes the key before its lease has ended.
    pub(super) takeover: Option<String>,
    /// The leader before the present one, and why it gave up its place, if it said so.
    pub(super) predecessor: Option<(MemberName, Option<String>)>,
}

/// The member that is repaired before this one (`repair_order`).
#[derive(Debug, Clone, PartialEq)]
pub(super) struct AwaitedRepair {
    pub(super) member: MemberName,
    pub(super) since: Moment,
    /// When it last showed a repair, or else when the wait began.
    pub(super) busy_at: Moment,
}

impl HistoryMemory {
    pub(in crate::ha) fn was_primary_on(&self) -> Option<Timeline> {
        self.data.was_primary_on
    }

    pub(in crate::ha) fn has_run(&self) -> bool {
        self.data.has_run
    }

    pub(in crate::ha) fn fresh(&self) -> bool {
        self.fresh
    }

    pub(in crate::ha) fn restored(&self) -> bool {
        self.data.restored
    }

    pub(in crate::ha) fn recovered_standby(&self) -> bool {
        self.data.recovered_standby
    }

    pub(in crate::ha) fn is_left_behind(&self) -> bool {
        self.data.is_left_behind
    }

    pub(in crate::ha) fn diverged(&self) -> Option<&Source> {
        self.data.diverged.as_ref()
    }

    /// The server from whose history this one is known to differ, by a comparison or by a waypoint.
    pub(in crate::ha) fn diverged_from(&self) -> Option<Source> {
        self.data
            .diverged
            .clone()
            .or_else(|| self.data.differs_from.clone().map(Source::Member))
    }

    /// Forgets what was known about the history, because the data has been replaced.
    pub(in crate::ha) fn forget_data(&mut self) {
        self.received = None;
        self.data = DataMemory::default();
    }

    /// Records that a clone, a restore or a rewind has given the directory the history of its source.
    pub(in crate::ha) fn adopt_source(&mut self, is_restored: bool) {
        self.forget_data();
        self.fresh = true;
        self.data.restored = is_restored;
    }

    pub(in crate::ha) fn distrust_copy(&mut self) {
        self.fresh = false;
    }

    pub(in crate::ha) fn note_skipped(&mut self, member: Option<MemberName>) {
        self.data.has_skipped = member;
    }

    /// Records what the listed members have shown against this data. Skipped WAL stops counting once the server `serves`.
    pub(in crate::ha) fn note_marks(&mut self, serves: bool, is_left_behind: bool) {
        let data = &mut self.data;
        data.has_skipped.take_if(|_| serves);
        data.differs_from = data.differs_from.take().or(data.has_skipped.clone());
        data.is_left_behind = is_left_behind;
    }

    pub(in crate::ha) fn note_crash_recovery(&mut self, is_done: bool) {
        self.data.crash_recovery_done = is_done;
    }

    /// Only a comparison that completed and found nothing increases the backoff.
    pub(in crate::ha) fn note_comparison_end(&mut self, is_done: bool) {
        if !is_done {
            self.following.compared_again = self.following.compared_again.min(1);
        } else if let Some(compared) = self.comparison.begun_with.take() {
            self.data.compared_with = Some(compared);
        }
    }

    pub(in crate::ha) fn forget_comparison(&mut self) {
        (self.data.compared_with, self.data.agreed_on) = (None, None);
    }

    pub(in crate::ha) fn note_continued(&mut self, at: Lsn, by: BTreeSet<MemberName>) {
        self.continued_by = Some((at, by));
    }

    /// Records that this standby receives WAL which continues its own.
    pub(in crate::ha) fn note_following(&mut self, is_streaming: bool) {
        self.data.was_primary_on = None;
        self.data.diverged = None;
        self.comparison.has_streamed_since |= is_streaming;
        self.following = FollowingMemory::default();
    }

    /// Records that this WAL is the leader's, and who opened its timeline if that is certain.
    pub(in crate::ha) fn note_leaders_history(&mut self, opener: Option<(Timeline, MemberName)>) {
        self.data.restored = false;
        self.data.opened_by = opener.or(self.data.opened_by.take());
    }

    /// When `upstream` was set or last compared, if this standby is waiting to stream from it.
    pub(in crate::ha) fn expected_since(&self, upstream: &Upstream) -> Option<Moment> {
        let (awaited, since) = self.following.upstream_awaited.as_ref()?;
        (awaited == upstream).then_some(*since)
    }

    pub(in crate::ha) fn expect_upstream(&mut self, upstream: Upstream, now: Moment) {
        self.following.upstream_awaited = Some((upstream, now));
        self.following.compared_again = 0;
    }

    pub(in crate::ha) fn change_upstream(&mut self, upstream: Upstream, now: Moment) {
        self.expect_upstream(upstream, now);
        self.received = None;
    }

    pub(in crate::ha) fn compare_again(&mut self, upstream: Upstream, now: Moment) {
        self.following.upstream_awaited = Some((upstream, now));
        self.following.compared_again += 1;
    }

    pub(in crate::ha) fn forget_upstream(&mut self) {
        self.following.upstream_awaited = None;
    }
}

impl Memory {
    /// The origin of this standby's WAL, which other members compare with their own.
    #[must_use]
    pub fn received(&self) -> Option<&Received> {
        self.history.received.as_ref()
    }

    /// The timeline on which this server was a primary, if that is not known to be part of the cluster's history.
    #[must_use]
    pub fn was_primary_on(&self) -> Option<Timeline> {
        self.history.data.was_primary_on
    }

    /// Whether this agent has seen the server run.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.history.data.has_run
    }

    /// The timeline number that the store has reserved for this member's promotion.
    #[must_use]
    pub fn reserved_timeline(&self) -> Option<Timeline> {
        self.history.promotion.reserved
    }

    /// The position that the WAL of this stopped primary must reach, because a standby has it.
    #[must_use]
    pub fn sent_to_standbys(&self) -> Option<Lsn> {
        self.history
            .data
            .sent_to_standbys
            .filter(|_| !self.history.data.has_run)
    }

    /// Why this leader gives up its place. The text appears in its member document.
    #[must_use]
    pub fn resignation(&self) -> Option<&str> {
        self.history.causes.resignation.as_deref()
    }
}
