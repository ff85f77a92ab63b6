//! What the core remembers between decisions, grouped by the concern that keeps it. `Turn::remember` clears entries that no longer apply.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::WalLink;
use crate::types::{Lsn, MemberName, Moment, Revision, Timeline};

use super::observation::{Malfunction, Received, Request, Source, StandbyNames, Upstream};

/// What the core remembers between decisions. The agent stores it and passes it back, and reads it only through its methods.
///
/// Losing it in a restart of the agent costs time, never safety. Everything that safety needs can be read again from the store, the control file
/// and the configuration on disk.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Memory {
    /// The members in the last snapshot that had a leader, and standbys whose keys expired shortly before. An election needs them if member keys have
    /// expired.
    pub(super) members_under_last_leader: BTreeMap<MemberName, crate::cluster::Member>,
    /// Since when each of those that are standbys has been without a key. They are kept for one `ttl`.
    pub(super) keyless_since: BTreeMap<MemberName, Moment>,
    /// The leader in the last snapshot that had one.
    pub(super) last_leader: Option<MemberName>,
    pub(super) retry: RetryMemory,
    pub(super) election: ElectionMemory,
    /// The position at the previous decision in an election. It shows whether WAL is still arriving.
    pub(super) previous_lsn: Option<(Moment, Lsn)>,
    pub(super) bootstrap: BootstrapMemory,
    pub(super) best_copy: BestCopyMemory,
    pub(super) history: HistoryMemory,
    pub(super) downtime: DowntimeMemory,
    pub(super) comparison: ComparisonMemory,
    /// PostgreSQL was stopped, or stays down, in order to give up the leader key.
    pub(super) stepping_down: bool,
    /// This member may stand for election, because the store has shown a cluster or the server has been seen not running.
    pub(super) may_stand_for_election: bool,
    /// This standby has taken the leader key and has not been promoted since.
    pub(super) acquired: bool,
    pub(super) switchover: SwitchoverMemory,
    pub(super) successors: SuccessorMemory,
    pub(super) request: RequestMemory,
    pub(super) following: FollowingMemory,
    pub(super) sync: SyncMemory,
    pub(super) failsafe: FailsafeMemory,
    pub(super) current_lease: CurrentLeaseMemory,
    pub(super) health: HealthMemory,
    pub(super) causes: CauseMemory,
    pub(super) takeover: TakeoverMemory,
    pub(super) members_lease: MembersLeaseMemory,
    pub(super) unleased: UnleasedMemory,
    pub(super) admission: Admission,
    pub(super) frozen: Option<Frozen>,
    /// The origin of the WAL that this standby has received since it was started or given another upstream.
    pub(super) received: Option<Received>,
    /// The leader key has this member's name but belongs to another process: this agent started without data and without a member document.
    pub(super) key_held_by_duplicate: bool,
    /// The waypoint that was published before a restore took the data back.
    pub(super) void_waypoint: Option<crate::cluster::Waypoint>,
}

/// This member's entry among the primaries that run without a lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct UnleasedMemory {
    /// The last snapshot listed this member.
    pub(super) is_listed: bool,
    /// Another member has taken this running primary off the list, in order to replace it.
    pub(super) is_overruled: bool,
}

/// Whether a synchronous primary admits clients (`admission`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Admission {
    /// This agent has yet to look at what its predecessor has left.
    #[default]
    Unknown,
    Open,
    /// Clients wait until the standbys have confirmed this position, which is known once the server runs as a primary.
    Closed(Option<(Lsn, Moment)>),
}

/// The sessions whose commits wait on this isolated leader are frozen (`isolation`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Frozen {
    pub(super) since: Moment,
    /// When the lease was first seen confirmed again, and the position of the primary then.
    pub(super) confirmed: Option<(Moment, Lsn)>,
}

/// The earliest times at which steps that have failed are tried again.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct RetryMemory {
    /// This member stays out of elections until then, because a promotion failed or the watchdog could not be armed.
    pub(super) race: Option<Moment>,
    /// When a failed rewind is retried.
    pub(super) rewind: Option<Moment>,
    /// When a failed copy of logical slots is retried.
    pub(super) copy_slots: Option<Moment>,
    /// Since when this standby has put off that copy, because commits need it.
    pub(super) needed_since: Option<Moment>,
    /// When a standby whose WAL is gone may be cloned again, in case the last clone failed.
    pub(super) replace: Option<Moment>,
}

/// This member's attempt to create the cluster, or its wait for another member's.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct BootstrapMemory {
    /// How far this member's bootstrap has come.
    pub(super) phase: Bootstrap,
    /// Why the creation of the cluster failed.
    pub(super) error: String,
    /// The revision of this member's claim on `initialize`. A claim with another revision belongs to another member.
    pub(super) claim: Option<Revision>,
    /// The revision of an empty `initialize` for which no member is bootstrapping, and since when that has been so.
    pub(super) claim_idle: Option<(Option<Revision>, Moment)>,
    /// Until when a shutdown waits for the running bootstrap to finish.
    pub(super) finish_until: Option<Moment>,
}

/// What this agent has learnt from the listed members (`best_copy`).
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct BestCopyMemory {
    /// The server has been a primary or has followed one since this agent started.
    pub(super) has_served: bool,
    /// The last roll call had no objection to this member as the leader, or an operator has named it.
    pub(super) is_cleared: bool,
    /// At a start of all members, no copy is better than this one, and some are worse.
    pub(super) is_best: bool,
    /// When the members first answered.
    pub(super) since: Option<Moment>,
    /// When the server of a better copy was first seen running.
    pub(super) running_since: Option<Moment>,
    /// The members whose last answer showed a database.
    pub(super) holders: BTreeSet<String>,
}

/// What has happened since PostgreSQL last ran. It is reset as a whole when the server answers again.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct DowntimeMemory {
    /// The directory was just cloned or rewound and has not been started since, so its history is that of its source.
    pub(super) fresh: bool,
    /// The server is started even in a paused cluster, because a requested clone or a switchover stopped it.
    pub(super) start_despite_pause: bool,
    /// The final position of this former primary, which is yet to be published, and when it was seen (demote-cluster).
    pub(super) ended_at: Option<(Lsn, Moment)>,
    /// The position that a successor needs after the last clean stop, and when the end of that stop was seen. It is kept while PostgreSQL is down.
    pub(super) stopped_at: Option<(Lsn, Moment)>,
    /// When this crashed primary gave up the key, because a failover is sooner than its recovery.
    pub(super) made_way_at: Option<Moment>,
    /// Since when this lone member has tried for the key, in order to start as the primary.
    pub(super) key_sought_since: Option<Moment>,
    /// A start as the primary has failed while the store did not answer.
    pub(super) start_has_failed: bool,
    pub(super) repair_awaited: Option<AwaitedRepair>,
}

/// The member that is repaired before this one (`repair_order`).
#[derive(Debug, Clone, PartialEq)]
pub(super) struct AwaitedRepair {
    pub(super) member: MemberName,
    pub(super) since: Moment,
    /// When it last showed a repair, or else when the wait began.
    pub(super) busy_at: Moment,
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

/// What a leader needs in order to hand over in a switchover.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SwitchoverMemory {
    /// A switchover stopped this leader, so it is restarted as a standby even in a paused cluster.
    pub(super) stopped_leader: bool,
    /// Since when the leader of a standby cluster has been disconnected from its upstream for a switchover.
    pub(super) disconnected_since: Option<Moment>,
    /// The candidate of a switchover that has yet to connect, and when the wait for it began.
    pub(super) connection_awaited: Option<(MemberName, Moment)>,
    pub(super) replay_awaited: Option<AwaitedReplay>,
    /// The members that streamed from this server when it was last seen running as a primary.
    pub(super) streamed_by: BTreeSet<MemberName>,
}

/// The candidate of a switchover that has yet to catch up.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct AwaitedReplay {
    pub(super) candidate: MemberName,
    /// The smallest lag of its replay so far, which it reached at `gained_at`.
    pub(super) bytes: u64,
    pub(super) gained_at: Moment,
}

/// The members that may succeed a leader that is stopping. It is reset as a whole while the primary runs and no job does.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SuccessorMemory {
    /// Members that were on this leader's timeline when its switchover began.
    pub(super) names: BTreeSet<MemberName>,
    /// When the stopped leader began to wait for a successor with a higher priority.
    pub(super) waiting_since: Option<Moment>,
}

/// The restart or reinitialisation that is being carried out.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct RequestMemory {
    /// A request was accepted and its job has not begun yet.
    pub(super) accepted: Option<Request>,
    /// The start timeout given in the restart request. It applies until the server runs.
    pub(super) start_limit: Option<Duration>,
}

/// How far changes to the synchronous standbys have taken effect.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SyncMemory {
    /// What `synchronous_standby_names` was last set to, and when.
    pub(super) names_written: Option<(StandbyNames, Moment)>,
    /// The `synchronous_standby_names` in force on this primary, and how far commits were acknowledged before it.
    pub(super) in_force: Option<InForce>,
    /// Commits on this primary have been known to wait for standbys since `synchronous_standby_names` was last empty.
    pub(super) commits_wait: bool,
    /// The `synchronous_standby_names` that this running standby uses, and when it was first seen.
    pub(super) names_on_standby: Option<(String, Moment)>,
    /// The revision of `sync` under which this member was elected. It is kept until it is checked before the promotion.
    pub(super) elected_under: Option<Option<Revision>>,
    /// The base revision and the time of an unanswered write of `sync`, which may still take effect.
    pub(super) doubt: Option<(Option<Revision>, Moment)>,
    /// When this standby began to ask for removal from the synchronous standbys, before it stops.
    pub(super) leaving: Option<Moment>,
    /// The standbys that are behind, each with its position and since when it has been there.
    pub(super) unmoved: BTreeMap<MemberName, (Lsn, Moment)>,
    /// A stalled standby that commits wait for, because no other can replace it.
    pub(super) holds_up_commits: Option<MemberName>,
}

/// What failsafe mode keeps across leases. The rest is in [`CurrentLeaseMemory`].
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct FailsafeMemory {
    /// Whether a leader may still be unaware that failsafe mode is off.
    pub(super) off: FailsafeOff,
    /// While the store was unreachable, some members answered but not all in time. The next requests therefore get the full timeout.
    pub(super) uses_full_timeout: bool,
    /// The position up to which this primary has acknowledged commits, and since when later ones have waited for its standbys.
    pub(super) commits_stalled: Option<(Option<Lsn>, Moment)>,
    /// See [`Memory::should_be_replaced`].
    pub(super) should_be_replaced: bool,
}

/// Conditions that keep this member from serving, and how long they have lasted.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct HealthMemory {
    /// The problem that keeps this member from serving.
    pub(super) impairment: Option<Impairment>,
    /// This member does not lead, and has pages with wrong checksums.
    pub(super) is_damaged: bool,
    /// How long the disk has hung, once that exceeds `disk_timeout`.
    pub(super) disk_hangs: Option<Duration>,
    /// This leader does not look for a healthier successor before then.
    pub(super) step_down_cooldown_until: Option<Moment>,
    /// What keeps the running server from serving its clients.
    pub(super) malfunction: Option<Malfunction>,
    /// The time that clients have lost to crashes of this primary.
    pub(super) lost_to_crashes: Option<LostTime>,
    /// The time that clients have lost to a server that is up and does not serve.
    pub(super) lost_to_silence: Option<LostTime>,
    /// The last crash that has been counted.
    pub(super) last_crash: Option<Moment>,
    /// The primary has crashed once more after `lost_to_crashes` had reached its limit.
    pub(super) has_relapsed: bool,
}

/// The time that clients have lost, less the time in which they were served since (`availability`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LostTime {
    pub(super) total: Duration,
    /// How the time from `at` on counts.
    pub(super) trend: Trend,
    pub(super) at: Moment,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trend {
    Failing,
    Serving,
    /// The server is down or busy for another reason, such as a planned restart.
    Neither,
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

/// An election in which this standby lacks WAL (`catch_up`).
#[derive(Debug, Clone, PartialEq)]
pub(super) struct CatchUp {
    pub(super) since: Moment,
    /// This standby's position, which it reached at `moved`.
    pub(super) position: Lsn,
    pub(super) moved: Moment,
    /// The standby from which it receives.
    pub(super) source: Option<Upstream>,
}

/// The replacement of a leader before its lease ends, from the first suspicion until that lease is over.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct TakeoverMemory {
    /// Whether this member takes part in early take-overs, and whether it has cut itself off from its leader.
    pub(super) wal_link: WalLink,
    /// The leader that this member suspects of being dead, because it does not respond.
    pub(super) suspects: Option<MemberName>,
    /// How many early failovers have followed closely on each other, and when the last one was.
    pub(super) failovers: Option<(u32, Moment)>,
    /// When this member began to leave an early take-over to a better candidate.
    pub(super) yielding_since: Option<Moment>,
    /// A position in this member's WAL, and the other members that had at least as much. It is where a standby stopped receiving, or what a
    /// stopped primary's successor had.
    pub(super) continued_by: Option<(Lsn, BTreeSet<MemberName>)>,
    /// The leader whose key this member is taking before its lease ends.
    pub(super) taking_from: Option<MemberName>,
    /// A request for the leader key got no answer, and may reach the store until then.
    pub(super) claim_in_doubt: Option<Moment>,
    /// This agent has seen the data directory without a cut-off marker, so a marker cannot come from an earlier agent.
    pub(super) seen_without_cut_marker: bool,
    /// The leader whose key this member took early, and the latest time at which that leader's lease ends.
    pub(super) previous_lease: Option<(MemberName, Moment)>,
}

/// What a standby remembers while it monitors the members' lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct MembersLeaseMemory {
    /// The highest edition of `tenure` that this member refuses to extend.
    pub(super) closed: Option<u64>,
    /// The revision of `tenure`, and when this agent first saw it.
    pub(super) seen: Option<(Revision, Moment)>,
    /// Since when this agent has seen that the timeout is about to pass.
    pub(super) suspected_since: Option<Moment>,
}

impl Memory {
    /// The highest edition of `tenure` that this member refuses to extend, or `None` before it has read the store.
    #[must_use]
    pub fn closed_edition(&self) -> Option<u64> {
        self.members_lease.closed
    }

    /// The state of the WAL link to the leader that this member reports when another member asks.
    #[must_use]
    pub fn wal_link(&self) -> WalLink {
        self.takeover.wal_link
    }

    /// The leader that this member suspects of being dead, because it does not respond.
    #[must_use]
    pub fn suspects(&self) -> Option<&MemberName> {
        self.takeover.suspects.as_ref()
    }

    /// The origin of this standby's WAL, which other members compare with their own.
    #[must_use]
    pub fn received(&self) -> Option<&Received> {
        self.received.as_ref()
    }

    /// The WAL link to publish in the member document. A published cut-off asks the leader to readmit this member, so it is withheld while that leader
    /// does not respond.
    #[must_use]
    pub fn published_wal_link(&self) -> WalLink {
        match self.takeover.wal_link {
            WalLink::Cut(_) if self.takeover.suspects.is_some() => WalLink::Kept,
            wal_link => wal_link,
        }
    }

    /// Whether a request was accepted and its job has not begun yet.
    #[must_use]
    pub fn has_accepted(&self) -> bool {
        self.request.accepted.is_some()
    }

    /// The timeline on which this server was a primary, if that is not known to be part of the cluster's history.
    #[must_use]
    pub fn was_primary_on(&self) -> Option<Timeline> {
        self.history.was_primary_on
    }

    /// Whether this agent has seen the server run.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.history.has_run
    }

    /// Whether the primary must keep clients from writing, because its standbys may lack the end of its WAL.
    #[must_use]
    pub fn waits_for_standbys(&self) -> bool {
        matches!(self.admission, Admission::Closed(_))
    }

    /// Whether sessions whose commits wait for a standby must be frozen, so that no cancel request makes them report success.
    #[must_use]
    pub fn freezes_commits(&self) -> bool {
        self.frozen.is_some()
    }

    /// The timeline number that the store has reserved for this member's promotion.
    #[must_use]
    pub fn reserved_timeline(&self) -> Option<Timeline> {
        self.current_lease.reserved
    }

    /// The position that the WAL of this stopped primary must reach, because a standby has it.
    #[must_use]
    pub fn sent_to_standbys(&self) -> Option<Lsn> {
        self.history
            .sent_to_standbys
            .filter(|_| !self.history.has_run)
    }

    /// Whether this standby is about to stop and asks not to be synchronous. Its member document then has `nosync` (spec/ha.md §12.8).
    #[must_use]
    pub fn requests_nosync(&self) -> bool {
        self.sync.leaving.is_some()
    }

    /// Whether it depends on the checkpointer if commits wait for standbys yet. The agent must then query what the checkpointer is doing.
    #[must_use]
    pub fn waits_for_checkpointer(&self) -> bool {
        let is_unapplied = |it: &InForce| it.reference.is_none() && !it.names.is_empty();
        !self.sync.commits_wait && self.sync.in_force.as_ref().is_some_and(is_unapplied)
    }

    /// Whether the first synchronous standbys of this new primary are about to be named. A checkpoint at full speed would keep commits from waiting
    /// for them, and so delay their publication in the store, until it is done.
    #[must_use]
    pub fn sync_names_pending(&self, now: Moment) -> bool {
        let is_new = |it: &InForce| now.since(it.primary_since) < Duration::from_secs(2);
        !self.sync.commits_wait && self.sync.in_force.as_ref().is_some_and(is_new)
    }

    /// Why this leader gives up its place. The text appears in its member document.
    #[must_use]
    pub fn resignation(&self) -> Option<&str> {
        self.causes.resignation.as_deref()
    }

    /// Whether this leader fails its clients, so that a member which reaches the store should refuse it a failsafe promise.
    #[must_use]
    pub fn should_be_replaced(&self) -> bool {
        self.failsafe.should_be_replaced
    }

    /// Describes why the clients of this member's running server are not served. Its health checks fail meanwhile.
    #[must_use]
    pub fn fails_clients(&self) -> Option<String> {
        let disk = self
            .health
            .disk_hangs
            .map(|_| "the disk of its data or WAL accepts no writes".to_owned());
        disk.or_else(|| self.health.malfunction.as_ref().map(ToString::to_string))
    }
}

impl HistoryMemory {
    /// The server from whose history this one is known to differ.
    pub(super) fn diverged_from(&self) -> Option<Source> {
        self.diverged
            .clone()
            .or_else(|| self.differs_from.clone().map(Source::Member))
    }
}

/// What an election is waiting for. It is reset as a whole as soon as the cluster has a leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct ElectionMemory {
    /// When the wait for `primary_race_backoff` began.
    pub(super) race_backoff: Option<Moment>,
    /// Until when this member leaves the key to others, such as a named candidate.
    pub(super) yield_until: Option<Moment>,
    /// When the election began to wait for a peer that cannot report its final position yet.
    pub(super) positions_awaited: Option<Moment>,
    /// When this agent, which has seen no leader yet, began to wait for members to appear.
    pub(super) members_awaited: Option<Moment>,
    /// When the election began to wait for a preferred member, such as one with a higher priority.
    pub(super) preferred_awaited: Option<Moment>,
    /// When this member began to leave the key to one that has less WAL to replay.
    pub(super) readier_awaited: Option<Moment>,
    /// When this member began to leave the key to the members of the failsafe topology.
    pub(super) topology_awaited: Option<Moment>,
    /// When this member began to wait for a primary that may not know that a pause is over.
    pub(super) unleased_awaited: Option<Moment>,
    /// The member that an operator's failover replaces although it could not be stopped.
    pub(super) overrules: Option<MemberName>,
    pub(super) catch_up: Option<CatchUp>,
}

/// What this member has done under its present lease. It is reset as a whole while there is no lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct CurrentLeaseMemory {
    /// The failsafe topology that was sent to the store in this turn.
    pub(super) failsafe_sent: Option<BTreeMap<MemberName, String>>,
    /// This leader has published the topology under its present lease.
    pub(super) failsafe_published: bool,
    /// The members of topologies whose writes were not answered, each with its address and the time of the write.
    pub(super) failsafe_doubt: BTreeMap<MemberName, (String, Moment)>,
    /// An attempt to arm the watchdog was made since it was last seen armed or not needed.
    pub(super) watchdog_tried: bool,
    /// The base revision of the last write of `sync` under this lease, until `sync::in_doubt` has looked at its outcome.
    pub(super) sync_sent: Option<Option<Revision>>,
    /// The revision of `initialize` on which the last leader's unfinished upgrade could still take effect.
    pub(super) upgrade_open_at: Option<Revision>,
    /// The timeline number whose reservation was sent to the store in this turn.
    pub(super) reserving: Option<Timeline>,
    /// The timeline number that the store has reserved for this member.
    pub(super) reserved: Option<Timeline>,
    /// The last leader was replaced for silence, so this leader lists no members in `tenure` until then.
    pub(super) cooldown_until: Option<Moment>,
}

/// What is known about the history of the data directory. It is reset as a whole when the data is replaced.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct HistoryMemory {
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
    /// See [`super::observation::Local::is_left_behind`].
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
}

/// A problem that keeps this member from serving, with the times that keep it from flapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Impairment {
    /// When the problem was first seen.
    pub(super) since: Moment,
    /// When the problem was last seen.
    pub(super) seen: Moment,
    /// The problem has lasted long enough to count.
    pub(super) lasting: bool,
    pub(super) because: String,
}

/// The value of `synchronous_standby_names` in force on this primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InForce {
    pub(super) names: String,
    /// When the value was first seen.
    pub(super) since: Moment,
    /// The primary's position at a time when every backend must have loaded the value. A standby that has reached this position has every commit
    /// that was acknowledged earlier.
    pub(super) reference: Option<Lsn>,
    /// Since when this server has been seen as a primary.
    pub(super) primary_since: Moment,
}

/// Whether a leader is known to have learnt that failsafe mode is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum FailsafeOff {
    /// The mode is on, or a leader may not know that it is off.
    #[default]
    NotSeenByLeader,
    /// Since then the store has answered without interruption, and the mode has been off.
    Since(Moment),
    /// A leader has learnt that the mode is off.
    SeenByLeader,
}

/// How far this member's bootstrap of a new cluster has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Bootstrap {
    /// This member is not creating a cluster.
    #[default]
    None,
    /// The claim on `initialize` was sent in this turn.
    Claiming,
    /// The outcome of the claim has been unknown since then.
    InDoubt(Moment),
    /// This member holds the claim. The job is running or about to start.
    Claimed,
    /// The data directory has been created, but the server may be down. The documents and the leader key have yet to be written.
    Ready,
    /// The job failed and has cleaned up. The claim has yet to be withdrawn.
    Failed,
}
