//! The reasons for the core's decisions. `wording` puts them into words.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::leader_failure::LeaderFailure;
use crate::member_state::Hosts;
use crate::types::{Lsn, MemberName, Moment, SystemId, Timeline};

use super::observation::{Malfunction, Source};
use super::work::ReplaceReason;

/// The reason for a decision. There is one variant per branch of the core, and only `words` turns it into text.
#[derive(Debug, Clone, PartialEq)]
pub enum Why {
    /// Placeholder until the first decision.
    NotDecidedYet,

    // The lease and the store.
    /// The lease ends soon and was not renewed, so PostgreSQL must be stopped first.
    LeaseEnds {
        left: Duration,
        store_silent: bool,
    },
    /// PostgreSQL is already being stopped because the lease ends.
    LeaseEndsStopping,
    /// The lease has ended, and the local PostgreSQL accepts no writes.
    LeaseOver,
    /// A renewal is due.
    RenewalDue,
    /// The outcome of the renewal is unknown.
    RenewalUnanswered {
        until: Moment,
    },
    /// The store refused the renewal, because this member does not hold the key.
    RenewalRefused,
    /// The snapshot shows another member as the leader.
    KeyTaken {
        by: MemberName,
    },
    /// This member does not hold the key any more, and the snapshot shows no leader.
    KeyGone,
    /// The key has this member's name, but the agent has no record of a lease.
    KeyIsMine,
    /// The key has this member's name, but the store does not confirm that this agent holds it.
    KeyNotConfirmed,
    /// The store does not answer, but the lease still covers this primary.
    StoreSilentLeading {
        until: Moment,
    },
    /// The store answers but refuses all reads by this member. The lease still covers this primary.
    StoreRefuses {
        until: Moment,
    },
    /// The store does not answer or a write to it has failed, and there is nothing to do meanwhile.
    StoreSilent,
    /// The store does not answer, and the cluster is paused.
    StoreSilentPaused,
    /// A primary is stopped because it has no lease and the store does not answer.
    PrimaryWithoutLease,
    /// The store does not answer and this member has no lease, so its server is started read-only.
    ReadOnlyWithoutStore,

    // Failsafe mode.
    /// The failsafe topology is being published.
    WritingFailsafe,
    /// The store does not answer, so the leader asks the members whether it may continue.
    AskingFailsafe,
    /// All members have agreed that this leader may continue without the store.
    FailsafeLeading {
        until: Moment,
    },
    /// Not all members have agreed that this leader may continue without the store.
    FailsafeRefused {
        until: Moment,
    },
    /// The store rejected the renewal, so it is read again to see whether it accepts this member at all.
    RenewalRejected,
    /// This member takes no more writes, so it releases the members from their promises.
    ReleasingPromises,
    /// The store answers again, and the leader takes back the key that it lost meanwhile.
    FailsafeTakesKeyBack,
    /// This member is bound by its failsafe promise to a leader, so it does not try for the key.
    BoundByFailsafe {
        leader: MemberName,
    },
    /// Failsafe mode is off, so its topology is withdrawn.
    WithdrawingFailsafe,
    /// This member is not in the failsafe topology, and a member that is in it does not answer and may be leading.
    NotInFailsafe {
        silent: MemberName,
    },
    /// This agent does not know what its predecessor promised, and a member of the topology does not answer.
    FailsafeUncertain {
        silent: MemberName,
    },
    /// This member is not in the failsafe topology, and waits for a member that is in it and could lead.
    DeferringToTopologyMember {
        peer: MemberName,
        until: Moment,
    },
    /// A switchover waits because the members are still bound by their promises to this leader.
    SwitchoverWaits,

    // An isolated leader.
    /// The leader is isolated, and begins to hold its commits.
    HoldingCommits,
    /// Commits are being held because the leader is isolated.
    CommitsHeld,
    /// The lease is confirmed, so the held commits are released.
    ReleasingCommits,
    /// The sessions with held commits have ended with PostgreSQL, so the setting that held them is removed.
    ForgettingHeldCommits,

    // Jobs.
    /// A job runs with the lease held.
    BusyLeading {
        job: &'static str,
    },
    /// A job runs without the lease.
    Busy {
        job: &'static str,
    },
    /// The lease was lost before the promotion.
    LostBeforePromote,
    /// The lease was lost and a writable server has come up, or is about to.
    LostDuring {
        job: &'static str,
    },
    /// A job that involves the lost leader is cancelled, because it delays the election.
    LeaderGoneDuring {
        job: &'static str,
    },
    /// A forced reinitialise ends the running job.
    CancelledForReinitialize {
        job: &'static str,
    },
    /// A job that failed is tried again later.
    JobFailed {
        job: &'static str,
        detail: String,
    },

    /// A job that keeps the leader from taking writes makes no progress, and is ended.
    JobStalled {
        job: &'static str,
        after: Duration,
    },
    /// A job keeps the leader busy for too long, and another member can lead.
    JobTooSlow {
        job: &'static str,
        after: Duration,
    },

    // Bootstrap and clone.
    /// The cluster does not exist yet, so this member takes the `initialize` lock.
    LockingInitialize,
    /// The cluster does not exist yet, and this member's configuration does not allow it to create one.
    MayNotBootstrap,
    /// Ask the listed members what they hold.
    CallingRoll,
    /// These listed members have yet to say what they hold.
    AwaitingListed {
        hosts: Hosts,
    },
    /// These listed members have a database, so this member creates none.
    DatabaseExists {
        hosts: Hosts,
    },
    /// These listed members have another database, and the store does not say which is the cluster's.
    OtherDatabases {
        hosts: Hosts,
    },
    /// This listed member may have commits that the local data lacks.
    BetterCopy {
        host: String,
    },
    /// The cluster has gone on without this data, which has not been compared with a leader's since.
    LeftBehind,
    /// Another member took the `initialize` lock first.
    LostBootstrapRace,
    /// It is unknown whether this member's lock on `initialize` succeeded.
    InitializeLockInDoubt,
    /// The member that took the `initialize` lock is gone.
    InitializeLockAbandoned,
    /// Create the cluster.
    Bootstrapping,
    /// Create the cluster as a copy of a remote one.
    BootstrappingStandbyCluster,
    /// The system identifier is being written to `initialize`.
    WritingInitialize,
    /// The cluster has been restored from its own backups, which is recorded for data that has survived.
    RecordingRestore,
    /// The dynamic configuration is missing in the store.
    WritingConfig,
    /// Take the key of the new cluster.
    InitializedCluster,
    /// The key of the new cluster could not be taken yet.
    CannotTakeKey,
    /// Creating the cluster failed.
    BootstrapFailed {
        detail: String,
    },
    /// Clone a member.
    Cloning {
        from: String,
    },
    /// Create the replica with a method that needs no server.
    CloningWithoutLeader,
    /// This member is not restored without a leader, because it has confirmed commits that a backup may lack.
    BackupMayLackCommits,
    /// The data directory is empty, and there is no leader to clone.
    WaitingForLeader,
    /// The store knows a cluster, and none of the members that are present has data.
    OnlyTheStoreIsLeft,
    /// The data directory is empty, and the cluster is paused.
    EmptyDirectoryPaused,
    /// The server runs and its directory is gone.
    DataGone,
    /// The key is released because the data directory is empty or unusable.
    NoDataWithLock,
    /// The directory cannot be read.
    DirectoryInaccessible {
        detail: String,
    },
    /// The control file is unreadable.
    DirectoryBroken,
    /// The data belongs to another cluster.
    SystemIdMismatch {
        me: MemberName,
        mine: SystemId,
        theirs: SystemId,
    },
    /// The upgrade is being recorded in the history document.
    RecordingUpgrade,
    /// The cluster gets the identifier of the upgraded data.
    UpgradeTakesEffect,
    /// A new leader makes sure that its predecessor's upgrade cannot take effect any more.
    CancellingUpgrade,
    /// The cluster has another major version, and there is no leader to clone.
    AwaitingUpgradedLeader,
    /// The cluster continues with the data from before this member's upgrade.
    UpgradeTakenBack,

    // PostgreSQL is down or starting.
    /// The leader's server is down, and is started again as a primary on its timeline.
    RestartingInPlace {
        crashed: bool,
    },
    /// The key is released because the leader's server is down and another member can lead at once.
    GivingUpLock,
    /// A standby can take writes before this crashed primary would have recovered so many bytes of WAL.
    FailoverIsSooner {
        bytes: u64,
    },
    /// This crashed primary has released the key, and stays down while the standbys elect its successor.
    AwaitingSuccessor,
    /// This peer has the same WAL, and less of it left to replay.
    PeerReadier {
        peer: MemberName,
    },
    /// A standby was found running, and the store knows of no cluster.
    StandbyBeforeItsPrimary,
    /// These peers have not followed this member into another kind of store.
    PeersInFormerStore {
        former: super::observation::FormerStore,
    },
    /// Ask whether another member could lead.
    AskingCandidates,
    /// The start takes too long, and another member can lead.
    StartTooSlow {
        after: Duration,
    },
    /// Crash recovery takes too long, and another member can lead.
    RecoveryTooSlow {
        after: Duration,
    },
    /// The start takes too long, but no other member can lead.
    StartSlowNobodyElse,
    Starting,
    /// The leader's server failed to start, so the key is released.
    FailedToStartLeading,
    /// The leader's server failed to start, but no other member can lead.
    StartFailedNobodyElse,
    /// The leader's server is started read-only, without an upstream.
    ReadOnlyWithLock,
    /// Start without an upstream because there is no leader.
    ReadOnlyWithoutLeader,
    /// Start as a standby.
    StartingAsSecondary {
        of: String,
    },
    /// Single-user crash recovery runs because the server was not shut down cleanly.
    CrashRecovering,
    /// Compare histories before following.
    Comparing {
        with: String,
    },
    /// Ask the next leader whether it has all of this standby's WAL.
    AskingNextLeader {
        leader: MemberName,
    },
    /// The leader has not finished its promotion.
    WaitingForPromotion {
        leader: Source,
    },
    /// The leader's post-promote checkpoint is not done.
    WaitingForCheckpoint {
        leader: Source,
    },
    /// The repair waits, because it would leave the leader with the only usable copy.
    AwaitingSecondCopy {
        member: MemberName,
    },
    /// The histories have diverged, so the directory is rewound.
    Rewinding {
        from: Source,
        detail: String,
    },
    /// The histories have diverged, so the server is stopped for the repair.
    StoppingToRepair {
        detail: String,
    },
    /// The data directory is replaced by a new clone.
    Recloning {
        from: String,
        because: ReplaceReason,
    },
    /// The histories have diverged, and no repair is allowed.
    CannotRejoin {
        leader: Source,
        detail: String,
    },
    /// The WAL that this standby needs next is gone, and the standby is not cloned again automatically.
    WalGone {
        leader: Source,
        segment: String,
    },
    /// The WAL that this standby needs next is gone, so the standby is cloned again.
    RecloningForWal {
        leader: Source,
        segment: String,
    },
    /// The local WAL lacks the waypoint that this leader has published.
    LacksPublishedWal {
        by: MemberName,
        timeline: Timeline,
        lsn: Lsn,
    },
    /// This standby waits for a timeline that the cluster has abandoned.
    LeavingAbandonedTimeline,
    /// This synchronous primary admits no writes until its standbys have the end of its WAL.
    AwaitingStandbys,
    /// This primary of a paused cluster tells the others that it may outlast its lease.
    WaivingLease,
    /// This member cannot take writes without a lease any more.
    EndingWaiver {
        member: MemberName,
    },
    /// This member was a primary during a pause, and may not know that it is to stop.
    AwaitingUnleased {
        member: MemberName,
    },
    /// An operator's failover goes ahead although this member could not be stopped.
    Overruling {
        member: MemberName,
    },
    /// The member that is to replace this primary has asked it to stop.
    AskedToStepDown,
    /// The store is asked for the number of the next timeline.
    ReservingTimeline {
        timeline: Timeline,
    },
    /// The number of a promotion that failed is made free again.
    ReturningTimeline {
        timeline: Timeline,
    },
    /// The files of the data directory do not belong together, and it cannot be replaced automatically.
    Unusable {
        mark: super::observation::Unusable,
    },
    /// The histories have diverged, and the directory is not replaced while the cluster is paused.
    RecloneAwaitsResume {
        leader: Source,
        detail: String,
    },
    /// The histories have diverged, and no repair is made while the cluster is paused.
    DivergedPaused {
        leader: Source,
        detail: String,
    },
    /// PostgreSQL is down, and the cluster is paused.
    DownPaused,
    /// The key is released because PostgreSQL is down in a paused cluster.
    DownPausedWithLock,
    /// The server does not answer queries.
    NoAnswer,
    /// The server answers, but refuses this agent's queries.
    LockedOut {
        detail: String,
    },
    /// A primary has not answered queries for too long, and counts as failed.
    SilentPrimary {
        after: Duration,
    },
    /// The server runs, but does not serve its clients.
    NotServing {
        malfunction: Malfunction,
    },
    /// The primary has failed its clients for too long, and another member can lead.
    CannotKeepLeading {
        because: String,
    },
    /// The server is restarted because it has failed its clients for too long.
    RestartingToRecover {
        malfunction: Malfunction,
    },
    /// PostgreSQL is killed because the disk hangs and another member can lead.
    KilledForDisk {
        after: Duration,
    },
    /// The disk hangs, so this member starts nothing.
    DiskHangs {
        after: Duration,
    },

    // The race.
    /// This member stays out of the election because a promotion failed or the watchdog could not be armed.
    NoRaceUntil {
        until: Moment,
    },
    /// Delayed by `primary_race_backoff`.
    RaceBackoff {
        until: Moment,
    },
    /// This member's tags forbid it to lead.
    NoFailover,
    /// This history has diverged from the cluster's. Leading with it would lose commits that the last leader acknowledged.
    KnownDiverged {
        from: Source,
    },
    /// The watchdog is required and unusable.
    WatchdogUnusable,
    /// This member could not serve as leader, and another member can.
    CannotServe {
        because: String,
    },
    /// A peer is still replaying WAL, and does not know its final position yet.
    PeerReplaying {
        peer: MemberName,
        until: Moment,
    },
    /// A peer whose PostgreSQL is about to start may have been on a timeline that this member has never seen.
    PeerReturning {
        peer: MemberName,
        until: Moment,
    },
    /// A synchronous standby has not reported its position, and may have commits that the last leader's disk has lost.
    AwaitingVoter {
        peer: MemberName,
        until: Moment,
    },
    /// This member is too far behind the last published position.
    LagsBehind {
        bytes: u64,
    },
    /// This member is behind the last published position, and up-to-date members may not have appeared yet.
    AwaitingMembers {
        bytes: u64,
    },
    /// This member is behind the cluster's timeline.
    BehindTimeline {
        mine: Option<Timeline>,
        cluster: Timeline,
    },
    /// Ask the peers for their status.
    AskingPeers,
    /// A peer is a running primary.
    PrimaryAlive {
        peer: MemberName,
    },
    /// A peer has more WAL.
    PeerAhead {
        peer: MemberName,
        lsn: Lsn,
    },
    /// A peer has more WAL and does not take the key, so this member fetches that WAL.
    FetchingWal {
        peer: MemberName,
    },
    /// A peer with the same position has a higher priority.
    PeerPreferred {
        peer: MemberName,
        theirs: i64,
        mine: i64,
    },
    /// A peer with no less WAL is in the site where the next leader should be, and this member is not.
    PeerInSite {
        peer: MemberName,
        site: String,
    },
    /// This member leaves the key to the named candidate, which is healthy.
    LeavingToCandidate {
        candidate: MemberName,
    },
    /// The former leader of a switchover holds back.
    FormerLeaderHoldsBack,
    /// Try to get the key.
    Racing,
    /// The named candidate takes the key.
    RacingAsCandidate,
    /// A primary takes the free key. In a paused cluster it may be stopped, or still being promoted.
    PrimaryTakesFreeKey,
    /// The only member takes the free key before it starts its primary again.
    LoneMemberTakesFreeKey,
    /// The only member takes the free key although its data ends before the position that it has published.
    LeadingWithOlderData {
        found: Lsn,
        published: Lsn,
    },
    /// In a paused standby cluster, the standby that follows the remote primary takes the free key.
    StandbyLeaderTakesFreeKey,
    /// Another member took the key first.
    LostRace,
    /// It is unknown whether this member got the key.
    RaceInDoubt,
    /// A primary without the key is stopped because the cluster has a newer timeline.
    StalePrimary {
        mine: Timeline,
        cluster: Timeline,
    },
    /// A primary is stopped after `continue-alone`, in order to be promoted to a new timeline.
    LeavingSharedTimeline {
        timeline: Timeline,
    },
    /// The server of a copy is restarted, without subscriptions and scheduled jobs or with them.
    RestartingCopy {
        is_quiet: bool,
    },
    /// A primary is stopped because it could not take the free key.
    PrimaryLostRace,

    // Taking over before the lease ends.
    /// `synchronous_standby_names` is set in advance to the value that a promotion of this standby would need.
    PreparingToLead,
    /// The leader does not answer this member, so it asks whether the others can reach the leader.
    SuspectingLeader {
        leader: MemberName,
    },
    /// The leader does not answer this member, but another member can reach it.
    LeaderHeard {
        leader: MemberName,
        by: MemberName,
    },
    /// Neither the leader nor the other members answer, so it may be this member that is partitioned.
    HearingNobody {
        leader: MemberName,
    },
    /// No member can reach the leader, but it could still acknowledge commits with the standbys that cannot stop receiving.
    CannotStopReceiving {
        leader: MemberName,
        able: usize,
        needed: usize,
    },
    /// This standby stops receiving WAL from the silent leader.
    StoppingReceiving {
        leader: MemberName,
    },
    /// This standby stops receiving from the last leader, whose PostgreSQL still sends WAL although the key is free.
    DisconnectingFromOldLeader {
        leader: MemberName,
    },
    /// This standby may not take over, and no other has shown that it will.
    AwaitingFitStandby {
        leader: MemberName,
    },
    /// The leader says that it does not serve, and this standby takes part in replacing it.
    LeaderFails {
        leader: MemberName,
        failure: LeaderFailure,
    },
    /// This leader does not serve, and leaves the synchronous state to a successor.
    MakingWay {
        failure: LeaderFailure,
    },
    /// Commits would go on with fewer standbys, unless one that has lost its connection is alive.
    AskingLostStandbys,
    /// This member takes the key from a leader that can acknowledge no more commits. Without a failure, that leader is silent.
    TakingOver {
        leader: MemberName,
        failure: Option<LeaderFailure>,
    },
    /// The leader's container has ended, and with it every process that could write.
    LeaderDied {
        leader: MemberName,
    },
    /// The leader lists the members whose answers it depends on.
    PublishingTenure {
        heard_by: Vec<MemberName>,
    },
    /// No listed member has extended the leader's lease for a whole timeout, and none will.
    RevokingTenure {
        leader: MemberName,
    },
    /// The members' lease has run out, so PostgreSQL is frozen, and the store has not accepted a new `tenure`.
    Frozen,
    /// This leader was silent for too long.
    ReplacedForSilence,
    /// The leader's container has ended, but a standby is still receiving WAL that the leader sent before.
    LastWalArrives {
        leader: MemberName,
    },
    /// This standby has stopped receiving from a leader that turned out to be alive, and waits to be readmitted.
    AwaitingReadmission {
        leader: MemberName,
    },
    /// The receive stop ends because the synchronous state has changed.
    ResumingReceiving,
    /// The leader readmits the members that have stopped receiving from it.
    ReadmittingStandbys,
    /// This member took the key early, and must keep it until the previous leader's lease has ended.
    AwaitingPreviousLease {
        until: Moment,
    },

    // Leading.
    /// Promote after winning the election.
    PromotedByAcquiring,
    /// Promote because this member holds the key.
    PromotedWithLock,
    /// PostgreSQL has accepted the promotion but is still in recovery.
    PromotionUnderWay,
    PromotionFailed {
        detail: String,
    },
    ArmingWatchdog,
    /// The watchdog could not be armed.
    WatchdogFailed,
    /// This member leads and has nothing to do.
    Leading {
        me: MemberName,
    },
    /// This member leads a standby cluster and has nothing to do.
    LeadingStandbyCluster {
        me: MemberName,
    },
    /// The history document is out of date.
    WritingHistory,
    /// Synchronous mode is off, so its document is removed.
    DroppingSync,
    /// A primary is stopped because this is a standby cluster.
    BecameStandbyCluster,
    /// The former primary publishes its shutdown checkpoint, which the other site has to receive.
    PublishingEnd {
        at: Lsn,
    },

    // Synchronous replication.
    /// The synchronous state begins, or this leader takes it over.
    EnablingSync,
    /// The synchronous standbys or the quorum have changed.
    PublishingSync {
        quorum: u32,
        standbys: Vec<MemberName>,
    },
    /// The synchronous state is written again, because an earlier write of it may still be in flight.
    SettlingSync,
    /// `synchronous_standby_names` is being changed.
    AssigningNames {
        names: Option<String>,
    },
    /// The lease is renewed first, because the next change needs a lease that was confirmed in this turn.
    ConfirmingLease,
    /// Commits wait, because no standby is available. The mode is strict, or `by_default` the cluster has members enough to demand a second copy.
    CommitsWait {
        by_default: bool,
    },
    /// Commits wait for a standby that confirms nothing, and no other can replace it.
    StandbyStalls {
        standby: MemberName,
    },
    /// The synchronous state has changed since the election, or could not be written before the promotion.
    PromotionPostponed,
    /// The promotion waits until the server has loaded the new `synchronous_standby_names`.
    NamesNotInForce,
    /// The server uses this `synchronous_standby_names` instead of the value that the agent wrote.
    NamesOverridden {
        names: String,
    },
    /// This member is not a synchronous standby.
    NotSynchronous,
    /// Too few of the voters are known not to be ahead.
    TooFewVotes {
        votes: u32,
        needed: u32,
        /// The members whose vote would count, and that have not answered.
        absent: Vec<MemberName>,
    },
    /// A synchronous standby asks to be released before it stops.
    LeavingSynchronousDuty,

    // Switchover.
    /// This leader cannot serve properly, and another member can.
    SteppingDown {
        because: String,
    },
    /// The request has been carried out, so it is removed.
    RequestDone,
    /// The request cannot be carried out, so it is removed.
    RequestRefused {
        because: &'static str,
    },
    /// Stop for a switchover.
    SwitchingOver {
        candidate: Option<MemberName>,
    },
    /// PostgreSQL is stopping and has not written its shutdown checkpoint yet.
    StoppingForSwitchover,
    /// PostgreSQL has shut down, and the leader asks which candidate is up to date.
    VerifyingCandidates {
        at: Lsn,
    },
    /// The candidate does not stream from this leader yet.
    AwaitingConnection {
        candidate: MemberName,
    },
    /// A switchover waits, because its candidate has so many bytes of WAL left to replay.
    AwaitingReplay {
        candidate: MemberName,
        bytes: u64,
    },
    /// A switchover waits, because its candidate has no copy of these logical slots.
    AwaitingCopies {
        candidate: MemberName,
        slots: BTreeSet<String>,
    },
    /// That wait was in vain, so the request is removed. One that comes after `repeat_in` goes on without the slots.
    CopiesLacking {
        candidate: MemberName,
        slots: BTreeSet<String>,
        repeat_in: Duration,
    },
    /// No candidate is up to date yet.
    NobodyCaughtUp {
        at: Lsn,
    },
    /// A candidate is up to date, but a better one is still receiving WAL.
    AwaitingPreferred {
        peer: MemberName,
        at: Lsn,
    },
    /// The key goes straight to the candidate.
    HandingOver {
        to: MemberName,
        at: Lsn,
    },
    /// The key is deleted so that the candidates can race for it.
    ReleasingFor {
        to: MemberName,
        at: Lsn,
    },
    /// No candidate has caught up, so the old leader resumes.
    SwitchoverAbandoned {
        at: Lsn,
    },

    // Following.
    /// This member follows the leader and has nothing to do.
    Following {
        me: MemberName,
        leader: MemberName,
    },
    /// Point replication at the leader, or at the upstream that the tags choose.
    FollowingDifferent {
        leader: MemberName,
        upstream: String,
    },
    /// PostgreSQL is restarted to follow another upstream.
    RestartingToFollow {
        upstream: String,
    },
    /// The leader's member document is missing.
    LeaderUnknown {
        leader: Source,
    },
    /// Replay is paused by settings that are smaller than the primary's.
    RestartingWithPrimaryLimits,
    /// A primary is stopped because another member leads.
    SomebodyElseLeads {
        leader: MemberName,
    },
    /// A member of a standby cluster follows the remote server.
    FollowingRemote,
    /// Logical slots are copied, so that their consumers survive a failover to this node.
    CopyingSlots {
        leader: MemberName,
    },

    // Pause.
    /// The cluster is paused, and this primary holds the key.
    LeadingPaused {
        me: MemberName,
    },
    /// The cluster is paused, and this primary runs without the key.
    PrimaryWithoutLockPaused,
    /// The key is released in a paused cluster because the server is not the cluster's primary.
    NotPrimaryPaused,
    /// The cluster is paused, and there is nothing to do.
    Paused,

    // Requests and shutdown.
    /// A local request is accepted or refused.
    Answering {
        accepted: bool,
    },
    Restarting,
    /// Stop the server before it is cloned again.
    StoppingToReinitialize,
    /// The agent is shutting down, and stops PostgreSQL first.
    ShuttingDown,
    /// The agent is shutting down, and waits for a job to end first.
    ShuttingDownJob {
        job: &'static str,
    },
    /// The key is released at the end of a shutdown.
    ReleasingAtShutdown,
    /// The agent exits.
    ShutDown,
    /// The agent exits and leaves PostgreSQL running, because the cluster is paused.
    ShutDownPaused,
    /// PostgreSQL did not stop.
    CannotStop {
        detail: String,
    },
}
