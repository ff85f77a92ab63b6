//! What the core remembers between decisions, grouped by the concern that keeps it. `Turn::remember` ends what no longer applies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use crate::cluster::Tie;
use crate::types::{Lsn, MemberName, Moment, Revision, Timeline};

use super::observation::{Received, Request, Source, StandbyNames, Upstream};

/// What the core remembers between decisions. The agent keeps it and hands it back; it never looks inside.
///
/// Losing it (agent restart) costs time, never safety: everything that safety needs can be read again from the store, from the
/// control file and from the configuration on disk.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Memory {
    /// Members of the last snapshot that had a leader, for races in which member keys have expired.
    pub(super) last_led: BTreeMap<MemberName, crate::cluster::Member>,
    /// The leader in the last snapshot that had one.
    pub(super) last_leader: Option<MemberName>,
    pub(super) retry: RetryMemory,
    pub(super) election: ElectionMemory,
    /// Position in the previous turn; tells whether WAL still arrives.
    pub(super) previous_lsn: Option<(Moment, Lsn)>,
    pub(super) bootstrap: BootstrapMemory,
    pub(super) history: HistoryMemory,
    pub(super) downtime: DowntimeMemory,
    pub(super) comparison: ComparisonMemory,
    /// PostgreSQL was stopped (or stays down) to give the leader key away.
    pub(super) abdicating: bool,
    /// The store has shown a cluster, or this server was not found running: it may stand for election.
    pub(super) belongs: bool,
    /// This standby has taken the leader key and has not been promoted since.
    pub(super) acquired: bool,
    pub(super) switchover: SwitchoverMemory,
    pub(super) successors: SuccessorMemory,
    pub(super) request: RequestMemory,
    pub(super) following: FollowingMemory,
    pub(super) sync: SyncMemory,
    pub(super) failsafe: FailsafeMemory,
    pub(super) tenure: TenureMemory,
    pub(super) health: HealthMemory,
    pub(super) takeover: TakeoverMemory,
    pub(super) members_lease: MembersLeaseMemory,
    /// Whose WAL this standby has, since it was started or pointed elsewhere.
    pub(super) received: Option<Received>,
    /// The leader key tells this member's name and is another process's: this one began without data, and without a document of its own.
    pub(super) key_of_a_namesake: bool,
}

/// The earliest times at which steps that have failed are tried again.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct RetryMemory {
    /// A promotion failed or the watchdog could not be armed: no race until then.
    pub(super) race: Option<Moment>,
    /// When a rewind that failed is tried again.
    pub(super) rewind: Option<Moment>,
    /// When logical slots that could not be copied are tried again.
    pub(super) copy_slots: Option<Moment>,
    /// When a standby whose WAL is gone is copied anew again, should the last copy have failed.
    pub(super) replace: Option<Moment>,
}

/// This member's attempt to create the cluster, or its wait for another member's.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct BootstrapMemory {
    /// How far this node's creation of the cluster has come.
    pub(super) phase: Bootstrap,
    /// Why the creation of the cluster failed.
    pub(super) error: String,
    /// The revision of the claim under which it creates the cluster: another one is somebody else's.
    pub(super) claim: Option<Revision>,
    /// An empty `initialize` of this revision with nobody at work, and since when.
    pub(super) claim_idle: Option<(Option<Revision>, Moment)>,
    /// This member stops, and finishes the cluster that it creates until then.
    pub(super) finish_until: Option<Moment>,
}

/// What has happened since PostgreSQL last ran. It is reset as a whole when the server answers again.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct DowntimeMemory {
    /// The directory was just cloned or rewound and not started since: its history is the source's.
    pub(super) fresh: bool,
    /// This server comes back even when paused: it is what a request was about, a copy or a switchover.
    pub(super) returns: bool,
    /// The end of this primary that is yet to be published, and when it was seen (demote-cluster).
    pub(super) ended_at: Option<(Lsn, Moment)>,
    /// Shutdown checkpoint of the last stop and when its end was seen, while PostgreSQL is down.
    pub(super) stopped_at: Option<(Lsn, Moment)>,
}

/// How this standby's history is being checked against its upstream's.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct ComparisonMemory {
    /// The leader and its timeline with which a comparison was begun.
    pub(super) begun_with: Option<(Source, Option<Timeline>)>,
    /// This standby has received from its leader since histories were last compared, so they agree, whatever was found.
    pub(super) refuted: bool,
    /// The timeline to which an archive has brought this member, and whether it is past the place where the cluster has left that.
    pub(super) restores_on: Option<(Timeline, bool)>,
}

/// An attempt to make this standby stream. It is reset as a whole once the standby streams.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct FollowingMemory {
    /// Replication was pointed there at that time; not repeated at once when the observation still differs.
    pub(super) pointed_at: Option<(Upstream, Moment)>,
    /// How often histories were compared again since then, because the server does not stream.
    pub(super) compared_again: u32,
}

/// What a leader needs in order to hand over in a switchover.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SwitchoverMemory {
    /// A switchover stopped this leader: it comes back as a standby even when paused.
    pub(super) stopped_leader: bool,
    /// Since when the leader of a standby cluster receives nothing because of a switchover.
    pub(super) handing_on: Option<Moment>,
    /// The candidate of a switchover that is yet to connect, and since when it is waited for.
    pub(super) connection_awaited: Option<(MemberName, Moment)>,
    /// Members that received from this server when it was last seen to serve.
    pub(super) streamed_by: BTreeSet<MemberName>,
}

/// Who may succeed a leader that is stopping. It is reset as a whole while the primary runs undisturbed.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SuccessorMemory {
    /// Members that were on this leader's timeline when its switchover began.
    pub(super) names: BTreeSet<MemberName>,
    /// Since when a successor of a higher priority is waited for after the stop.
    pub(super) waiting_since: Option<Moment>,
}

/// The restart or reinitialisation that is being carried out.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct RequestMemory {
    /// A request was accepted and its job has not begun yet.
    pub(super) accepted: Option<Request>,
    /// How long the start of the restart that was asked for may take, by the request's own word, until the server runs.
    pub(super) start_limit: Option<Duration>,
}

/// How far changes to the synchronous standbys have taken effect.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct SyncMemory {
    /// What `synchronous_standby_names` was last set to, and when.
    pub(super) names_written: Option<(StandbyNames, Moment)>,
    /// `synchronous_standby_names` as this primary has it in force, and what was acknowledged before.
    pub(super) in_force: Option<InForce>,
    /// Commits on this primary have been known to wait, for whomever, since `synchronous_standby_names` was last empty.
    pub(super) commits_wait: bool,
    /// The value that this running standby uses, and since when it has been seen.
    pub(super) names_on_standby: Option<(String, Moment)>,
    /// The synchronous state under which this member was elected, until it makes use of that.
    pub(super) elected_under: Option<Option<Revision>>,
    /// A write of `sync` based on this revision was not answered then: it may still happen.
    pub(super) doubt: Option<(Option<Revision>, Moment)>,
    /// Since when this standby asks to be released from synchronous duty before it stops.
    pub(super) leaving: Option<Moment>,
}

/// What failsafe mode keeps across leases. The rest is in [`TenureMemory`].
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct FailsafeMemory {
    /// Whether a leader can have missed that failsafe mode is off.
    pub(super) off: FailsafeOff,
    /// While the store is silent some members answered and not all in time: they get all of it.
    pub(super) patient: bool,
}

/// Conditions that keep this member from serving, and how long they have lasted.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct HealthMemory {
    /// What keeps this node from serving.
    pub(super) ailing: Option<Ailing>,
    /// For how long its disk has taken nothing, where that is too long.
    pub(super) disk_hangs: Option<Duration>,
    /// This leader does not look for a better one before then.
    pub(super) stays_until: Option<Moment>,
    /// Since when the primary here runs and does not answer.
    pub(super) silent_since: Option<Moment>,
}

/// The replacement of a leader before its lease ends, from the first suspicion until that lease is over.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct TakeoverMemory {
    /// This member's tie to its leader.
    pub(super) tie: Tie,
    /// The leader of which this member hears nothing.
    pub(super) suspects: Option<MemberName>,
    /// The leader has followed one that was replaced early: it is only replaced so, too, if its processes are gone.
    pub(super) spared_until: Option<Moment>,
    /// Since when this member leaves an early take-over to one that goes first.
    pub(super) gives_way: Option<Moment>,
    /// Where this standby stopped receiving, and which of the others had no less.
    pub(super) continued_by: Option<(Lsn, BTreeSet<MemberName>)>,
    /// From whom the key is being taken before the end of the lease.
    pub(super) taking_from: Option<MemberName>,
    /// A request for the leader key got no answer, and may reach the store until then.
    pub(super) claim_in_doubt: Option<Moment>,
    /// This agent has seen the data directory without the mark of a cut, so no mark is an earlier agent's.
    pub(super) seen_uncut: bool,
    /// From whom it was taken, and when that one's lease has ended at the latest.
    pub(super) owed: Option<(MemberName, Moment)>,
}

/// A standby's watch over the members' lease.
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
    /// The highest edition of `tenure` that this member refuses to extend; `None` before it has read the store.
    #[must_use]
    pub fn closed_edition(&self) -> Option<u64> {
        self.members_lease.closed
    }

    /// What this member says of its tie to the leader when it is asked.
    #[must_use]
    pub fn tie(&self) -> Tie {
        self.takeover.tie
    }

    /// The leader of which this member hears nothing.
    #[must_use]
    pub fn suspects(&self) -> Option<&MemberName> {
        self.takeover.suspects.as_ref()
    }

    /// Whose WAL this standby has, for the others to compare with.
    #[must_use]
    pub fn received(&self) -> Option<&Received> {
        self.received.as_ref()
    }

    /// The tie as the member document has it: one that is cut off asks to be taken back only by a leader that it hears.
    #[must_use]
    pub fn published_tie(&self) -> Tie {
        match self.takeover.tie {
            Tie::Cut(_) if self.takeover.suspects.is_some() => Tie::Kept,
            tie => tie,
        }
    }

    /// A request was accepted and its work has not begun yet.
    #[must_use]
    pub fn has_accepted(&self) -> bool {
        self.request.accepted.is_some()
    }

    /// The timeline on which this server was a primary, if that is not known to be part of the cluster's history.
    #[must_use]
    pub fn was_primary_on(&self) -> Option<Timeline> {
        self.history.was_primary_on
    }

    /// This standby is about to stop and asks not to be synchronous: its member document says `nosync` (spec/ha.md §12.8).
    #[must_use]
    pub fn leaves_synchronous_duty(&self) -> bool {
        self.sync.leaving.is_some()
    }

    /// Whether commits wait at all by now depends on the checkpointer: the server is to be asked what that is doing.
    #[must_use]
    pub fn waits_for_checkpointer(&self) -> bool {
        let unheeded = |it: &InForce| it.reference.is_none() && !it.names.is_empty();
        !self.sync.commits_wait && self.sync.in_force.as_ref().is_some_and(unheeded)
    }

    /// The first synchronous standbys of this new primary are about to be named. A checkpoint at full speed would keep their commits from
    /// waiting, and them out of the store, for as long as it takes.
    #[must_use]
    pub fn names_settle(&self, now: Moment) -> bool {
        let is_new = |it: &InForce| now.since(it.primary_since) < Duration::from_secs(2);
        !self.sync.commits_wait && self.sync.in_force.as_ref().is_some_and(is_new)
    }

    /// What keeps this node from serving as it should; its member document and its status say so.
    #[must_use]
    pub fn cannot_serve(&self) -> Option<String> {
        if self.health.disk_hangs.is_some() {
            return Some("nothing can be written where its data or its WAL lies".to_owned());
        }
        let ailing = self.health.ailing.as_ref().filter(|ailing| ailing.lasting);
        ailing.map(|ailing| ailing.because.clone()).or_else(|| {
            let from: &dyn fmt::Display = match self.history.diverged.as_ref()? {
                Source::Member(name) => name,
                Source::Remote { .. } => &"the remote primary",
            };
            Some(format!("its history has diverged from {from}'s"))
        })
    }

    /// Leading a standby cluster with such a history is better than nobody at all: nothing is written there, and an operator may make
    /// this site the primary one.
    pub(super) fn has_left_the_remote(&self) -> bool {
        self.history
            .diverged
            .as_ref()
            .is_some_and(Source::is_remote)
    }
}

/// What an election is waiting for. It is reset as a whole as soon as the cluster has a leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct ElectionMemory {
    /// Since when the race is backed off (`primary_race_backoff`).
    pub(super) race_backoff: Option<Moment>,
    /// Others hold back for a named candidate until then.
    pub(super) yield_until: Option<Moment>,
    /// Since when the election waits for a peer that cannot say yet how much it has.
    pub(super) positions_awaited: Option<Moment>,
    /// Since when this agent, which has seen no leader yet, waits for members to appear.
    pub(super) members_awaited: Option<Moment>,
    /// Since when the election leaves the key to a member of a higher priority.
    pub(super) preferred_awaited: Option<Moment>,
    /// Since when this member leaves the key to those that failsafe mode knows.
    pub(super) known_awaited: Option<Moment>,
}

/// What this member has done under its present lease. It is reset as a whole while there is no lease.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct TenureMemory {
    /// A failsafe topology was sent in this turn.
    pub(super) failsafe_sent: Option<BTreeMap<MemberName, String>>,
    /// This leader has published the topology under its present lease.
    pub(super) failsafe_published: bool,
    /// Members (with their addresses) of topologies whose writes were not answered then.
    pub(super) failsafe_doubt: BTreeMap<MemberName, (String, Moment)>,
    /// The watchdog was to be armed since it was last seen armed or not needed.
    pub(super) watchdog_tried: bool,
    /// A write of `sync` based on this revision was sent in this turn.
    pub(super) sync_sent: Option<Option<Revision>>,
    /// The revision of `initialize` on which the last leader's unfinished upgrade could still take effect.
    pub(super) upgrade_open_at: Option<Revision>,
    /// The last leader was replaced for silence, so this one lists nobody in `tenure` until then.
    pub(super) spared_until: Option<Moment>,
}

/// What is known about the history of the data directory. It is reset as a whole when other data take its place.
#[derive(Debug, Clone, PartialEq, Default)]
pub(super) struct HistoryMemory {
    /// The directory was brought back by a method that needs no leader: it may lack what this member wrote later.
    pub(super) restored: bool,
    /// The timeline on which this directory was a primary since it was last proven a prefix of a leader's history.
    pub(super) was_primary_on: Option<Timeline>,
    /// Who opened the timeline this directory is on, as the history said while it was received or written here.
    pub(super) opened_by: Option<(Timeline, MemberName)>,
    /// The leader from whose history this one is known to have diverged, until it was repaired or proven a prefix.
    pub(super) diverged: Option<Source>,
    /// Single-user crash recovery was tried since the last successful start.
    pub(super) crash_recovery_done: bool,
    /// The crash recovery was a standby's, whose control file has looked like a primary's since.
    pub(super) recovered_standby: bool,
    /// The leader and its timeline with which histories were last compared to a verdict.
    pub(super) compared_with: Option<(Source, Option<Timeline>)>,
}

/// A condition that keeps this node from serving, with the memory that keeps it from flapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Ailing {
    /// First seen.
    pub(super) since: Moment,
    /// Last seen.
    pub(super) seen: Moment,
    /// It has lasted long enough to count.
    pub(super) lasting: bool,
    pub(super) because: String,
}

/// The value of `synchronous_standby_names` in force on this primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InForce {
    pub(super) names: String,
    /// Since when it has been seen.
    pub(super) since: Moment,
    /// The primary's position once every backend must have taken it up: a standby that has this has everything acknowledged before.
    pub(super) reference: Option<Lsn>,
    /// Since when this server has been seen as a primary.
    pub(super) primary_since: Moment,
}

/// What is known of who has heard that failsafe mode is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum FailsafeOff {
    /// Perhaps nobody; or it is on.
    #[default]
    Unheard,
    /// The store has answered without a break since then, and it was off.
    Since(Moment),
    /// A leader has heard that the mode is off.
    Heard,
}

/// How far this node's creation of a new cluster has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Bootstrap {
    /// This member is not creating a cluster.
    #[default]
    None,
    /// The claim on `initialize` was sent in this turn.
    Claiming,
    /// The claim's outcome is unknown since then.
    InDoubt(Moment),
    /// The claim is ours; the job runs or is about to.
    Claimed,
    /// The server runs; documents and the leader key are still to be written.
    Ready,
    /// The job failed and has cleaned up; the claim is to be withdrawn.
    Failed,
}
