//! Why the core decided as it did, and each reason in words.
//!
//! The log keeps the fragments that people search upstream's logs for.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use crate::types::{Lsn, MemberName, Moment, SystemId, Timeline};

use super::observation::Source;
use super::work::ReplaceReason;

/// The reason of a decision. One variant per branch of the core; put into words by `words` alone.
#[derive(Debug, Clone, PartialEq)]
pub enum Why {
    /// Placeholder until the first decision.
    NotDecidedYet,

    // The lease and the store.
    /// The lease ends soon and was not renewed: PostgreSQL must be down before.
    LeaseEnds {
        left: Duration,
        store_silent: bool,
    },
    /// The stop for that reason is on its way.
    LeaseEndsStopping,
    /// The lease ended; PostgreSQL accepts no writes here.
    LeaseOver,
    /// A renewal is due.
    RenewalDue,
    /// The store did not say whether the renewal happened.
    RenewalUnanswered {
        until: Moment,
    },
    /// The store refused the renewal: the key is not ours.
    RenewalRefused,
    /// The snapshot shows somebody else.
    KeyTaken {
        by: MemberName,
    },
    /// The snapshot shows no leader although we had the key.
    KeyGone,
    /// The snapshot shows the key as ours, without a lease on record.
    KeyIsMine,
    /// The snapshot shows the key as ours, but the store does not confirm it.
    KeyNotConfirmed,
    /// The store is silent; the lease still covers this primary.
    StoreSilentLeading {
        until: Moment,
    },
    /// The store answers and lets this member read nothing; the lease still covers this primary.
    StoreRefuses {
        until: Moment,
    },
    /// The store is silent and this is no primary.
    StoreSilent,
    /// The store is silent and the cluster is paused.
    StoreSilentPaused,
    /// A primary without a lease while the store is silent.
    PrimaryWithoutLease,
    /// The store is silent and no lease covers this node: its server may be read.
    ReadOnlyWithoutStore,

    // Failsafe mode.
    /// The topology is not what is published.
    WritingFailsafe,
    /// The store does not answer: may this leader go on?
    AskingFailsafe,
    /// All members agreed.
    FailsafeLeading {
        until: Moment,
    },
    /// Not all of them did.
    FailsafeRefused {
        until: Moment,
    },
    /// The store answered the renewal and rejects it: does it let this member read?
    RenewalRejected,
    /// Nothing writes here any more, and members are still bound to this one.
    FreeingMembers,
    /// The store is back, the key is not.
    FailsafeTakesKeyBack,
    /// Nobody holds the key, but this member gave its word to a leader.
    BoundByFailsafe {
        leader: MemberName,
    },
    /// The mode is off, and its topology goes.
    WithdrawingFailsafe,
    /// Not in the published topology, of which somebody does not answer and may lead.
    NotInFailsafe {
        silent: MemberName,
    },
    /// What this agent's predecessor promised is not known, and somebody does not answer.
    FailsafeUncertain {
        silent: MemberName,
    },
    /// Not in the published topology, of which somebody else may lead.
    KnownGoFirst {
        peer: MemberName,
        until: Moment,
    },
    /// The members are bound to this leader.
    SwitchoverWaits,

    // A leader that hears nobody.
    /// Commits are to wait from now on.
    HoldingCommits,
    /// Commits wait.
    CommitsHeld,
    /// The lease is confirmed: they go on.
    ReleasingCommits,
    /// Their sessions have ended with PostgreSQL.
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
    /// Work with a leader that is gone holds up the race.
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

    // Bootstrap and clone.
    /// Nobody has created the cluster: claim it.
    ClaimingBootstrap,
    /// Nobody has created the cluster, and this node's configuration does not say that it may.
    MayNotBootstrap,
    /// Another node was faster.
    LostBootstrapRace,
    /// It is unknown whether the claim is ours.
    BootstrapClaimInDoubt,
    /// The claim's owner is gone.
    BootstrapClaimAbandoned,
    /// Create the cluster.
    Bootstrapping,
    /// Create the cluster as a copy of a remote one.
    BootstrappingStandbyCluster,
    /// The new cluster's documents.
    WritingInitialize,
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
    /// Copy a member.
    Cloning {
        from: String,
    },
    /// A replica method needs no server.
    CloningWithoutLeader,
    /// It would be restored without a leader, but has confirmed commits that a backup may lack.
    BackupMayLackCommits,
    /// Empty directory, nobody to copy from.
    WaitingForLeader,
    /// Empty directory while paused.
    EmptyDirectoryPaused,
    /// The server runs and its directory is gone.
    DataGone,
    /// Empty or unusable directory with the key held.
    NoDataWithLock,
    /// The directory cannot be read.
    DirectoryInaccessible {
        detail: String,
    },
    /// The control file is unreadable.
    DirectoryBroken,
    /// Another cluster's data.
    SystemIdMismatch {
        me: MemberName,
        mine: SystemId,
        theirs: SystemId,
    },
    /// The history document is to say whose successor the data are.
    RecordingUpgrade,
    /// The cluster gets the identifier of the upgraded data.
    UpgradeTakesEffect,
    /// A new leader makes sure that its predecessor's upgrade cannot take effect any more.
    CancellingUpgrade,
    /// The cluster has another major version, and nobody leads from whom it could be copied.
    AwaitingUpgradedLeader,
    /// The cluster goes on with the data from before the upgrade that was made here.
    UpgradeTakenBack,

    // PostgreSQL is down or starting.
    /// The lease holder's server died: start it where it stands.
    RestartingInPlace {
        crashed: bool,
    },
    /// The lease holder's server is down and another can lead at once.
    GivingUpLock,
    /// A standby was found running, and the store knows of no cluster.
    StandbyBeforeItsPrimary,
    /// Ask whether somebody else could lead.
    AskingCandidates,
    /// The start takes too long and another can lead.
    StartTooSlow {
        after: Duration,
    },
    /// Crash recovery takes too long and another can lead.
    RecoveryTooSlow {
        after: Duration,
    },
    /// The start takes long, but nobody else can lead.
    StartSlowNobodyElse,
    Starting,
    /// The start failed with the lease held.
    FailedToStartLeading,
    /// The start failed with the lease held, and nobody else can lead.
    StartFailedNobodyElse,
    /// Start without an upstream with the lease held.
    ReadOnlyWithLock,
    /// Start without an upstream because there is no leader.
    ReadOnlyWithoutLeader,
    /// Start as a secondary.
    StartingAsSecondary {
        of: String,
    },
    /// A former primary that was not shut down cleanly.
    CrashRecovering,
    /// Compare histories before following.
    Comparing {
        with: String,
    },
    /// Does the next leader have what is here?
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
    /// Histories diverged: rewind.
    Rewinding {
        from: Source,
        detail: String,
    },
    /// Histories diverged: stop first.
    StoppingToRepair {
        detail: String,
    },
    /// Histories diverged: copy again.
    Recloning {
        from: String,
        because: ReplaceReason,
    },
    /// Histories diverged and no way back is allowed.
    CannotRejoin {
        leader: Source,
        detail: String,
    },
    /// The WAL that this standby needs next is gone, and it is not replaced by itself.
    WalGone {
        leader: Source,
        segment: String,
    },
    /// The WAL that this standby needs next is gone, so the standby is cloned again.
    RecloningForWal {
        leader: Source,
        segment: String,
    },
    /// pg_rewind did not finish in the data directory, and nothing else may replace it.
    HalfRewound {
        mark: String,
    },
    /// Histories diverged, and the directory is not replaced in pause.
    RecloneAwaitsResume {
        leader: Source,
        detail: String,
    },
    /// Histories diverged, and nothing is mended in pause.
    DivergedPaused {
        leader: Source,
        detail: String,
    },
    /// PostgreSQL is down in pause.
    DownPaused,
    /// The key goes because PostgreSQL is down in pause.
    DownPausedWithLock,
    /// The server does not answer queries.
    NoAnswer,
    /// The server answers, and does not let this agent in.
    LockedOut {
        detail: String,
    },
    /// A primary has not answered queries for too long: it has failed.
    SilentPrimary {
        after: Duration,
    },
    /// The disk takes nothing, and another can lead.
    KilledForDisk {
        after: Duration,
    },
    /// The disk takes nothing: nothing is begun here.
    DiskHangs {
        after: Duration,
    },

    // The race.
    /// No race because a promotion failed or the watchdog is unusable.
    NoRaceUntil {
        until: Moment,
    },
    /// Delayed by `primary_race_backoff`.
    RaceBackoff {
        until: Moment,
    },
    /// The tag forbids it.
    NoFailover,
    /// This history has left the cluster's: leading with it would lose what the last leader acknowledged.
    KnownDiverged {
        from: Source,
    },
    /// The watchdog is required and unusable.
    WatchdogUnusable,
    /// This node could not serve as leader, and another can.
    CannotServe {
        because: String,
    },
    /// A peer does not know yet how much it has.
    PeerReplaying {
        peer: MemberName,
        until: Moment,
    },
    /// A peer whose PostgreSQL is about to run may have been on a timeline that this one has never seen.
    PeerReturning {
        peer: MemberName,
        until: Moment,
    },
    /// Too far behind the last published position.
    LagsBehind {
        bytes: u64,
    },
    /// Behind it, and those who are not may not have appeared yet.
    AwaitingMembers {
        bytes: u64,
    },
    /// Behind the cluster's timeline.
    BehindTimeline {
        mine: Option<Timeline>,
        cluster: Timeline,
    },
    /// Peers are to be asked.
    AskingPeers,
    /// A peer is a running primary.
    PrimaryAlive {
        peer: MemberName,
    },
    /// A peer has more.
    PeerAhead {
        peer: MemberName,
        lsn: Lsn,
    },
    /// A peer with the same position has a higher priority.
    PeerPreferred {
        peer: MemberName,
        theirs: i64,
        mine: i64,
    },
    /// A named candidate is healthy.
    LeavingToCandidate {
        candidate: MemberName,
    },
    /// The former leader of a switchover holds back.
    FormerLeaderHoldsBack,
    /// Try to get the key.
    Racing,
    /// The named candidate takes the key.
    RacingAsCandidate,
    /// A running primary takes the free key.
    PrimaryTakesFreeKey,
    /// In a pause, so does a standby that receives from the remote primary.
    StandbyLeaderTakesFreeKey,
    /// Somebody else got it.
    LostRace,
    /// Whether we got the key is unknown.
    RaceInDoubt,
    /// A primary on an old timeline without the key.
    StalePrimary {
        mine: Timeline,
        cluster: Timeline,
    },
    /// A primary that could not get the free key.
    PrimaryLostRace,

    // Taking over before the lease ends.
    /// What commits would have to wait for here is in force before it counts.
    PreparingToLead,
    /// The leader answers nobody here: do the others hear it?
    SuspectingLeader {
        leader: MemberName,
    },
    /// Another member hears it.
    LeaderHeard {
        leader: MemberName,
        by: MemberName,
    },
    /// Neither the leader nor the other members answer, so it may be this member that is cut off.
    HearingNobody {
        leader: MemberName,
    },
    /// Nobody hears it, and it could still acknowledge commits with those that cannot be cut off.
    CannotCutOff {
        leader: MemberName,
        able: usize,
        needed: usize,
    },
    /// This standby receives nothing from it any more.
    CuttingOff {
        leader: MemberName,
    },
    /// This standby stops receiving from the last leader, whose PostgreSQL still sends WAL although nobody leads.
    LeavingLast {
        leader: MemberName,
    },
    /// Enough of them do so, and this one is up to date.
    TakingOver {
        leader: MemberName,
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
    /// The members' lease has run out, and the store takes no new `tenure`.
    Frozen,
    /// This leader was silent for too long.
    ReplacedForSilence,
    /// It has, and some standby still receives what it had sent before.
    LastWalArrives {
        leader: MemberName,
    },
    /// The leader is there after all.
    TurnedAway {
        leader: MemberName,
    },
    /// The synchronous state is another one.
    CutEnds,
    /// Members that have turned away from this leader are to come back.
    TakingBack,
    /// The key must not be free before the lease of the one from whom it was taken is over.
    KeyIsOwed {
        until: Moment,
    },

    // Leading.
    /// Promote after winning.
    PromotedByAcquiring,
    /// Promote because the key is ours.
    PromotedWithLock,
    /// Promotion accepted, still in recovery.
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
    /// Steady, leader of a standby cluster.
    LeadingStandbyCluster {
        me: MemberName,
    },
    /// The history document is behind.
    WritingHistory,
    /// Synchronous mode is off; its document goes.
    DroppingSync,
    /// A primary in a standby cluster.
    BecameStandbyCluster,
    /// Its shutdown checkpoint is what the other side has to receive.
    PublishingEnd {
        at: Lsn,
    },

    // Synchronous replication.
    /// The synchronous state begins, or this leader takes it over.
    EnablingSync,
    /// Who is synchronous has changed.
    PublishingSync {
        quorum: u32,
        standbys: Vec<MemberName>,
    },
    /// The last write of the synchronous state was not answered: settle it first.
    SettlingSync,
    /// Whom commits wait for changes.
    AssigningNames {
        names: Option<String>,
    },
    /// What is confirmed now may be changed under a lease confirmed now.
    ConfirmingLease,
    /// Strict mode and no standby: commits wait.
    CommitsWait,
    /// The synchronous state could not be written before the promotion.
    PromotionPostponed,
    /// The server has not taken up what its commits shall wait for.
    NamesNotInForce,
    /// The server uses this value instead of what its files say.
    NamesOverridden {
        names: String,
    },
    /// Not a synchronous standby.
    NotSynchronous,
    /// Too few of the voters are known not to be ahead.
    TooFewVotes {
        votes: u32,
        needed: u32,
    },
    /// A synchronous standby asks to be released before it stops.
    LeavingSynchronousDuty,

    // Switchover.
    /// This leader cannot serve as it should, and another can.
    SteppingDown {
        because: String,
    },
    /// A request was carried out; it goes.
    RequestDone,
    /// A request that cannot be carried out.
    RequestRefused {
        because: &'static str,
    },
    /// Stop for a switchover.
    SwitchingOver {
        candidate: Option<MemberName>,
    },
    /// PostgreSQL is stopping; the safe point is not reached.
    StoppingForSwitchover,
    /// Shut down; which candidate is up to date?
    VerifyingCandidates {
        at: Lsn,
    },
    /// The candidate does not receive from here yet.
    AwaitingConnection {
        candidate: MemberName,
    },
    /// No candidate is up to date yet.
    NobodyCaughtUp {
        at: Lsn,
    },
    /// Somebody has, but not the one of the highest priority, which still receives.
    AwaitingPreferred {
        peer: MemberName,
        at: Lsn,
    },
    /// The key goes straight to the candidate.
    HandingOver {
        to: MemberName,
        at: Lsn,
    },
    /// The key is deleted for the candidates to race.
    ReleasingFor {
        to: MemberName,
        at: Lsn,
    },
    /// Nobody has caught up: the old leader starts again.
    SwitchoverAbandoned {
        at: Lsn,
    },

    // Following.
    /// This member follows the leader and has nothing to do.
    Following {
        me: MemberName,
        leader: MemberName,
    },
    /// Point replication at the leader, or what the tags say.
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
    RestartingForRoom,
    /// Another node leads and this is a primary.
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
    /// Primary with the lock.
    LeadingPaused {
        me: MemberName,
    },
    /// Primary without the lock.
    PrimaryWithoutLockPaused,
    /// The key goes because this is no primary.
    NotPrimaryPaused,
    /// Paused, nothing to do.
    Paused,

    // Requests and shutdown.
    /// A local request is accepted or refused.
    Answering {
        accepted: bool,
    },
    Restarting,
    /// Stop before a copy.
    StoppingToReinitialize,
    /// The agent stops: PostgreSQL first.
    ShuttingDown,
    /// The agent stops: a job is to end first.
    ShuttingDownJob {
        job: &'static str,
    },
    /// The key is deleted at the end.
    ReleasingAtShutdown,
    /// The agent ends.
    ShutDown,
    /// The agent ends and leaves PostgreSQL alone.
    ShutDownPaused,
    /// PostgreSQL did not stop.
    CannotStop {
        detail: String,
    },
}

/// A reason in words: what the log says, and what else `explain` tells.
///
/// The line is the explanation, too, unless it is one that people search upstream's logs for and says little to others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Words {
    /// The reason as the log shows it.
    pub(super) line: Cow<'static, str>,
    /// For people who do not know the loop, where the line is not.
    meaning: Option<Cow<'static, str>>,
    /// What must happen for the member to go on; `None`: it waits for nothing.
    pub(super) waits_for: Option<Cow<'static, str>>,
    /// It waits for that no longer than this.
    pub(super) until: Option<Moment>,
}

fn says(line: impl Into<Cow<'static, str>>) -> Words {
    Words {
        line: line.into(),
        meaning: None,
        waits_for: None,
        until: None,
    }
}

impl Words {
    /// Why the member is what it is.
    pub(super) fn because(&self) -> &str {
        self.meaning.as_ref().unwrap_or(&self.line)
    }

    fn that_is(mut self, meaning: impl Into<Cow<'static, str>>) -> Words {
        self.meaning = Some(meaning.into());
        self
    }

    fn waits_for(mut self, what: impl Into<Cow<'static, str>>) -> Words {
        self.waits_for = Some(what.into());
        self
    }

    fn until(mut self, end: Moment) -> Words {
        self.until = Some(end);
        self
    }
}

const STORE: &str = "the store to answer";
const START: &str = "PostgreSQL to start";
const STOP: &str = "PostgreSQL to stop";
const ANSWERS: &str = "their answers";
const ANOTHER: &str = "another member to lead";
const RESUME: &str = "the end of the pause";
const COPY: &str = "the end of the copy";

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words().line)
    }
}

impl Why {
    /// One arm per branch of the core: a new reason must be put into words.
    pub(super) fn words(&self) -> Words {
        match self {
            Why::NotDecidedYet => says("starting")
                .that_is("it has not looked at the cluster yet")
                .waits_for("its first turn"),

            Why::LeaseEnds { left, store_silent: true } => says(format!(
                "demoting self because DCS is not accessible and I was a leader; the lease ends in {} ms",
                left.as_millis()
            ))
            .waits_for(STORE),
            Why::LeaseEnds { left, store_silent: false } => says(format!(
                "demoting self because the lease ends in {} ms and was not renewed",
                left.as_millis()
            ))
            .waits_for(STOP),
            Why::LeaseEndsStopping => says("PostgreSQL is being stopped because the lease ends").waits_for(STOP),
            Why::LeaseOver => says("the lease is over"),
            Why::RenewalDue => says("renewing the lock"),
            Why::RenewalUnanswered { until } => {
                says("the store did not answer the renewal of the lock; trying again until the lease ends")
                    .waits_for(STORE)
                    .until(*until)
            }
            Why::RenewalRefused => says("lost the leader lock: the store refused to renew it"),
            Why::KeyTaken { by } => says(format!("lost the leader lock to {by}")),
            Why::KeyGone => says("lost the leader lock: the key is gone"),
            Why::KeyIsMine => says("the leader key carries my name; taking it up again"),
            Why::KeyNotConfirmed => {
                says("the leader key carries my name, but the store does not confirm that it is mine")
                    .waits_for("the store to confirm the key, or the key to expire")
            }
            Why::StoreSilentLeading { until } => says("DCS is not accessible; continuing as the leader until the lease ends")
                .that_is("the store is silent, and its lease still holds")
                .waits_for(STORE)
                .until(*until),
            Why::StoreRefuses { until } => says(
                "the store answers and refuses this member, whose place others may take; continuing as the leader until the lease ends",
            )
            .waits_for("the store to accept this member's credentials")
            .until(*until),
            Why::StoreSilent => says("DCS is not accessible")
                .that_is("the store is silent, and nobody leads without it")
                .waits_for(STORE),
            Why::StoreSilentPaused => says("PAUSE: DCS is not accessible")
                .that_is("the store is silent and the cluster is paused")
                .waits_for(STORE),
            Why::ReadOnlyWithoutStore => says("starting as readonly because DCS is not accessible")
                .that_is("the store is silent and its time for writes is over, so it starts read-only")
                .waits_for(START),
            Why::PrimaryWithoutLease => {
                says("demoting self because DCS is not accessible and there is no lease on record").waits_for(STORE)
            }

            Why::WritingFailsafe => says("publishing the members for failsafe mode"),
            Why::AskingFailsafe => {
                says("DCS is not accessible; asking all members whether I may go on as the leader").waits_for(ANSWERS)
            }
            Why::FailsafeLeading { until } => {
                says("continue to run as a leader because failsafe mode is enabled and all members are accessible")
                    .waits_for(STORE)
                    .until(*until)
            }
            Why::FailsafeRefused { until } => says(
                "DCS is not accessible and not all members agree to failsafe mode; continuing as the leader until the lease ends",
            )
            .waits_for("the store, or all members, to answer")
            .until(*until),
            Why::RenewalRejected => {
                says("the store rejects the renewal of the lock; reading it to see whether it lets me in at all").waits_for(STORE)
            }
            Why::FreeingMembers => says("PostgreSQL is down: the members need not wait for me any more"),
            Why::FailsafeTakesKeyBack => {
                says("DCS is accessible again; taking the leader lock back that failsafe mode has kept for me")
            }
            Why::BoundByFailsafe { leader } => {
                says(format!("following {leader}, which leads in failsafe mode, although nobody holds the leader lock"))
                    .waits_for(format!("{leader} to take the key, or this member's word to run out"))
            }
            Why::WithdrawingFailsafe => says("failsafe mode is off: withdrawing the published members"),
            Why::NotInFailsafe { silent } => says(format!(
                "not healthy enough for leader race: not among the members of failsafe mode, and {silent}, which is, does not answer and may lead"
            ))
            .waits_for(format!(
                "another member to lead, or an answer of {silent}; if that is gone for ever, switch failsafe_mode off and fail over to this member by name"
            )),
            Why::FailsafeUncertain { silent } => says(format!(
                "not racing yet: {silent} does not answer and may have been promised failsafe mode before this agent was started"
            ))
            .waits_for(format!("an answer of {silent}, or one ttl")),
            Why::KnownGoFirst { peer, until } => says(format!(
                "not racing yet: {peer} may lead, and is among the members of failsafe mode, which this one is not"
            ))
            .waits_for(format!("{peer} to lead"))
            .until(*until),
            Why::SwitchoverWaits => says("a switchover waits: the members are still bound to me by failsafe mode")
                .waits_for("their word to run out"),

            Why::HoldingCommits => {
                says("neither the store nor any member answers: commits wait until they do, or until I am demoted")
                    .waits_for("the store or a member to answer")
            }
            Why::CommitsHeld => says("neither the store nor any member answers; commits wait")
                .waits_for("the store or a member to answer"),
            Why::ReleasingCommits => says("the lock is confirmed: commits that were held go on"),
            Why::ForgettingHeldCommits => says("commits that were held have ended with PostgreSQL"),

            Why::BusyLeading { job } => says(format!("lock updated during {job}"))
                .that_is(format!("it is at work: {job}"))
                .waits_for(format!("the end of: {job}")),
            Why::Busy { job } => says(format!("{job} in progress")).waits_for(format!("the end of: {job}")),
            Why::LostBeforePromote => says("lost leader before promote"),
            Why::LostDuring { job } => says(format!("lost leader lock during {job}")),
            Why::LeaderGoneDuring { job } => says(format!("the leader is gone; {job} is given up")),
            Why::CancelledForReinitialize { job } => says(format!("cancelling {job} for a forced reinitialize")),
            Why::JobFailed { job, detail } => {
                says(format!("{job} failed: {detail}; trying again")).waits_for("the next attempt")
            }

            Why::ClaimingBootstrap => says("trying to acquire the initialize lock")
                .that_is("nobody has created the cluster, and it tries to"),
            Why::MayNotBootstrap => says(
                "waiting for leader to bootstrap: the configuration file of this node has no bootstrap section, so it does not create the cluster",
            )
            .waits_for("another node to create the cluster"),
            Why::LostBootstrapRace => says("failed to acquire initialize lock; waiting for leader to bootstrap")
                .that_is("another node creates the cluster")
                .waits_for("its leader, to copy from"),
            Why::BootstrapClaimInDoubt => {
                says("the store did not say whether the initialize lock is ours; waiting to find out")
                    .waits_for("another node at work, or the end of one lease")
            }
            Why::Bootstrapping => says("trying to bootstrap a new cluster").waits_for("the new database cluster"),
            Why::BootstrappingStandbyCluster => {
                says("bootstrapping a standby leader from the remote primary").waits_for(COPY)
            }
            Why::WritingInitialize => says("publishing the system identifier"),
            Why::WritingConfig => says("publishing the dynamic configuration"),
            Why::BootstrapClaimAbandoned => {
                says("removing the initialize key: whoever began to create the cluster is gone")
            }
            Why::InitializedCluster => says("initialized a new cluster"),
            Why::CannotTakeKey => {
                says("initialized a new cluster, but could not take its leader key yet").waits_for(STORE)
            }
            Why::BootstrapFailed { detail } => says(format!("failed to bootstrap a new cluster: {detail}")),
            Why::Cloning { from } => says(format!("trying to bootstrap from {from}"))
                .that_is(format!("its data directory is empty and it copies {from}"))
                .waits_for(COPY),
            Why::CloningWithoutLeader => says("trying to bootstrap without a leader")
                .that_is("its data directory is empty and it is restored without a leader")
                .waits_for("the end of the restore"),
            Why::BackupMayLackCommits => says(
                "waiting for leader to bootstrap: this member was synchronous, and a backup may lack commits that it has confirmed; \
                 if no member with data comes back, switch synchronous_mode off to restore the cluster from the backup",
            )
            .waits_for("a leader, or the end of synchronous_mode"),
            Why::WaitingForLeader => says("waiting for leader to bootstrap")
                .that_is("its data directory is empty and there is no leader to copy from")
                .waits_for("a leader"),
            Why::EmptyDirectoryPaused => says("PAUSE: running with empty data directory").waits_for(RESUME),
            Why::DataGone => says("the data directory was removed or moved away while PostgreSQL runs: stopping it")
                .waits_for("that stop"),
            Why::NoDataWithLock => says("released leader key voluntarily as data dir is empty or unusable"),
            Why::DirectoryInaccessible { detail } => says(format!("data directory is not accessible: {detail}"))
                .waits_for("an operator to make the data directory accessible"),
            Why::DirectoryBroken => says(
                "data directory is not empty but its control file is unreadable; consider reinitialize or restore it",
            )
            .waits_for("an operator to restore or reinitialize it"),
            Why::SystemIdMismatch { me, mine, theirs } => says(format!(
                "system ID mismatch, node {me} belongs to a different cluster: {theirs} != {mine}; remove or move its data directory"
            ))
            .waits_for("an operator to remove or move the directory"),
            Why::RecordingUpgrade => says("the data are upgraded; writing down whose successor they are"),
            Why::UpgradeTakesEffect => says("the cluster goes on with the upgraded data"),
            Why::CancellingUpgrade => says("cancelling the last leader's unfinished upgrade before the promotion").waits_for(STORE),
            Why::AwaitingUpgradedLeader => says(
                "the cluster has been upgraded to another major version of PostgreSQL, and its leader is not there to be copied; if it never comes back, \
                 `patronictl upgrade --undo` goes on with the data from before the upgrade, which this member has",
            )
            .waits_for("the leader with the upgraded data"),
            Why::UpgradeTakenBack => {
                says("the upgrade of the data here was taken back; they make way for those of the next leader").waits_for("a leader")
            }

            Why::RestartingInPlace { crashed: true } => says("starting primary after failure").waits_for(START),
            Why::RestartingInPlace { crashed: false } => {
                says("starting primary: I had the session lock").waits_for(START)
            }
            Why::GivingUpLock => {
                says("released leader key voluntarily: PostgreSQL is down and another member can lead")
            }
            Why::StandbyBeforeItsPrimary => says(
                "the store knows no cluster and PostgreSQL was found running as a standby: start the node that runs its primary first, or name this member in a failover",
            )
            .waits_for("the node that runs the primary, or a failover that names this member"),
            Why::AskingCandidates => says("asking whether another member can lead").waits_for(ANSWERS),
            Why::StartTooSlow { after } => says(format!(
                "demoting self: PostgreSQL has not started after {} s and another member can lead",
                after.as_secs()
            )),
            Why::RecoveryTooSlow { after } => says(format!(
                "terminating crash recovery: it has not ended after {} s and another member can lead",
                after.as_secs()
            )),
            Why::StartSlowNobodyElse => {
                says("PostgreSQL is still starting up, but nobody else can lead").waits_for(START)
            }
            Why::Starting => says("PostgreSQL is still starting up").waits_for(START),
            Why::FailedToStartLeading => {
                says("PostgreSQL failed to start and another member can lead: giving the leader key away")
            }
            Why::StartFailedNobodyElse => {
                says("PostgreSQL failed to start, but nobody else can lead; trying again").waits_for("the next attempt")
            }
            Why::ReadOnlyWithLock => says("starting as readonly because i had the session lock")
                .that_is("it starts read-only before it is promoted")
                .waits_for(START),
            Why::ReadOnlyWithoutLeader => says("starting as readonly because there is no leader").waits_for(START),
            Why::StartingAsSecondary { of } => says(format!("starting as a secondary of {of}")).waits_for(START),
            Why::CrashRecovering => says("doing crash recovery in a single user mode")
                .that_is("its PostgreSQL died and recovers before it may follow")
                .waits_for("crash recovery"),
            Why::Comparing { with } => says(format!("comparing histories with {with}"))
                .that_is(format!("it compares its history with {with}'s before it follows"))
                .waits_for("the comparison"),
            Why::AskingNextLeader { leader } => {
                says(format!("asking {leader} for its position, to follow it before it is promoted")).waits_for(ANSWERS)
            }
            Why::WaitingForPromotion { leader } => says(format!("waiting for {leader} to finish its promotion"))
                .waits_for(format!("the promotion of {leader}")),
            Why::WaitingForCheckpoint { leader } => {
                says(format!("waiting for the checkpoint on {leader} before rewind"))
                    .that_is(format!("its history has diverged from {leader}'s and it is to be rewound"))
                    .waits_for(format!("the first checkpoint of {leader} after its promotion"))
            }
            Why::Rewinding { from, detail } => {
                says(format!("running pg_rewind from {from}: {detail}")).waits_for("pg_rewind")
            }
            Why::StoppingToRepair { detail } => says(format!("stopping PostgreSQL to rejoin: {detail}")).waits_for(STOP),
            Why::Recloning { from, because } => says(match because {
                ReplaceReason::Requested | ReplaceReason::RequestedFromLeader => {
                    format!("reinitializing from {from} on request")
                }
                ReplaceReason::Diverged => format!("reinitializing due to diverged timelines, from {from}"),
                ReplaceReason::RewindFailed => format!("reinitializing after a failed pg_rewind, from {from}"),
                ReplaceReason::Upgraded => {
                    format!("reinitializing from {from}, whose data have another major version of PostgreSQL")
                }
                ReplaceReason::Unrewindable => {
                    format!("reinitializing from {from}: no pg_rewind can mend this data directory; it is kept aside")
                }
            })
            .waits_for(COPY),
            Why::CannotRejoin { leader, detail } => says(format!(
                "cannot follow {leader}: {detail}; enable pg_rewind or removal of diverged directories, or reinitialize this member"
            ))
            .waits_for("an operator to reinitialize it, or to allow pg_rewind"),
            Why::WalGone { leader, segment } => says(format!(
                "cannot follow {leader}: the WAL segment {segment}, which this member needs next, has been removed there; reinitialize this \
                 member (reinit), or bring the segment back with restore_command"
            ))
            .waits_for("an operator to reinitialize it, or an archive that has the segment"),
            Why::RecloningForWal { leader, segment } => says(format!(
                "reinitializing from {leader}: the WAL segment {segment}, which this member needs next, has been removed there"
            ))
            .waits_for(COPY),
            Why::HalfRewound { mark } => says(format!(
                "pg_rewind did not finish in this data directory, and PostgreSQL must not start there: reinitialize this member, or restore the directory and remove {mark}"
            ))
            .waits_for("a leader to copy from, or an operator to reinitialize it"),
            Why::RecloneAwaitsResume { leader, detail } => says(format!(
                "PAUSE: cannot follow {leader}: {detail}; the data directory is replaced once the cluster is resumed"
            ))
            .waits_for(RESUME),
            Why::DivergedPaused { leader, detail } => says(format!(
                "PAUSE: cannot follow {leader}: {detail}; resume the cluster to have this member mended as configured, or reinitialize it"
            ))
            .waits_for("the end of the pause, or a reinitialize of this member"),
            Why::DownPaused => says("PAUSE: postgres is not running").waits_for(RESUME),
            Why::DownPausedWithLock => says("PAUSE: removed leader lock because postgres is not running"),
            Why::NoAnswer => says("Error communicating with PostgreSQL. Will try again later")
                .that_is("its PostgreSQL runs and does not answer queries")
                .waits_for("PostgreSQL to answer"),
            Why::LockedOut { detail } => says(format!("PostgreSQL runs and refuses this agent's queries: {detail}"))
                .waits_for("PostgreSQL to let its agent in"),
            Why::SilentPrimary { after } => says(format!(
                "PostgreSQL runs and has not answered for {} s: treating it as failed (primary_answer_timeout)",
                after.as_secs()
            )),
            Why::KilledForDisk { after } => says(format!(
                "killing PostgreSQL to give the leader key away: nothing could be written where its data or its WAL lies for {} s (disk_timeout), and another member can lead",
                after.as_secs()
            ))
            .waits_for("its disk to answer"),
            Why::DiskHangs { after } => says(format!(
                "waiting for the disk: nothing could be written where the data or the WAL lies for {} s",
                after.as_secs()
            ))
            .waits_for("its disk to answer"),

            Why::CannotServe { because } => {
                says(format!("not healthy enough for leader race: {because}; another member can lead"))
                    .waits_for(ANOTHER)
            }
            Why::PeerReplaying { peer, until } => says(format!(
                "waiting for {peer}, which still replays the WAL it had received before it was started"
            ))
            .waits_for(format!("the end of the replay on {peer}"))
            .until(*until),
            Why::PeerReturning { peer, until } => says(format!(
                "waiting for {peer}, which may hold what was written on a timeline that is not known here; its PostgreSQL is about to run"
            ))
            .waits_for(format!("the start of PostgreSQL on {peer}"))
            .until(*until),
            Why::SteppingDown { because } => {
                says(format!("stepping down: {because}; another member can lead")).waits_for(STOP)
            }
            Why::NoRaceUntil { until } => says("not racing: the last attempt to lead failed here")
                .waits_for("the next attempt")
                .until(*until),
            Why::RaceBackoff { until } => {
                says("not racing yet (primary_race_backoff): wal position moved since last heart beat loop")
                    .that_is("WAL still arrives although nobody holds the leader key (primary_race_backoff)")
                    .waits_for("the leader to come back")
                    .until(*until)
            }
            Why::NoFailover => says("following a different leader because I am not allowed to promote")
                .that_is("its tags forbid it to lead (nofailover)")
                .waits_for(ANOTHER),
            Why::KnownDiverged { from } => says(format!(
                "not healthy enough for leader race: this history has diverged from {from}'s; a failover to this member would force it"
            ))
            .waits_for("another member to lead, or a failover to this one by an operator"),
            Why::WatchdogUnusable => says("not healthy enough for leader race: Watchdog device is not usable")
                .waits_for("the watchdog, or another member to lead"),
            Why::AwaitingMembers { bytes } => says(format!(
                "not racing yet: {bytes} bytes behind the last known position of the cluster, and other members may be about to appear"
            ))
            .waits_for("other members to appear, for one loop_wait"),
            Why::LagsBehind { bytes } => says(format!(
                "not healthy enough for leader race: My wal position exceeds maximum replication lag: {bytes} bytes behind the last known position of the cluster"
            ))
            .that_is(format!("it is {bytes} bytes behind the last known position, more than maximum_lag_on_failover"))
            .waits_for(ANOTHER),
            Why::BehindTimeline { mine: Some(mine), cluster } => says(format!(
                "not healthy enough for leader race: My timeline {mine} is behind last known cluster timeline {cluster}"
            ))
            .waits_for(ANOTHER),
            Why::BehindTimeline { mine: None, cluster } => says(format!(
                "not healthy enough for leader race: own timeline is unknown, the cluster's is {cluster}"
            ))
            .waits_for(ANOTHER),
            Why::AskingPeers => says("asking the other members for their position").waits_for(ANSWERS),
            Why::PrimaryAlive { peer } => {
                says(format!("following a different leader because i am not the healthiest node: Primary ({peer}) is still alive"))
                    .that_is(format!("nobody holds the leader key, but {peer} still runs as primary"))
                    .waits_for(format!("{peer} to take the key or to stop"))
            }
            Why::PeerAhead { peer, lsn } => says(format!(
                "following a different leader because i am not the healthiest node: Wal position of {peer} is ahead of my wal position, at {lsn}"
            ))
            .that_is(format!("{peer} has more WAL (up to {lsn})"))
            .waits_for(format!("{peer} to lead")),
            Why::PeerPreferred { peer, theirs, mine } => says(format!(
                "following a different leader because i am not the healthiest node: {peer} has equally tolerable WAL position and priority {theirs}, while this node has priority {mine}"
            ))
            .that_is(format!("{peer} has the same WAL and a higher failover_priority"))
            .waits_for(format!("{peer} to lead")),
            Why::LeavingToCandidate { candidate } => says(format!(
                "following a different leader because {candidate} is the candidate and healthy"
            ))
            .that_is(format!("{candidate} was named as the next leader and is healthy"))
            .waits_for(format!("{candidate} to lead")),
            Why::FormerLeaderHoldsBack => {
                says("following a different leader because I gave the lock away and another member can lead")
                    .that_is("it has just given the leadership away")
                    .waits_for(ANOTHER)
            }
            Why::Racing => says("trying to acquire the leader lock").waits_for(STORE),
            Why::RacingAsCandidate => {
                says("trying to acquire the leader lock as the requested candidate").waits_for(STORE)
            }
            Why::PrimaryTakesFreeKey => {
                says("trying to acquire the leader lock: running as primary and nobody leads").waits_for(STORE)
            }
            Why::StandbyLeaderTakesFreeKey => {
                says("trying to acquire the leader lock: receiving from the remote primary and nobody leads").waits_for(STORE)
            }
            Why::LostRace => says("following new leader after trying and failing to obtain lock")
                .that_is("another member was faster to take the leader key")
                .waits_for("the new leader"),
            Why::RaceInDoubt => {
                says("the store did not say whether the leader lock is ours; reading again").waits_for(STORE)
            }
            Why::StalePrimary { mine, cluster } => says(format!(
                "demoting self because timeline {mine} is behind the cluster's {cluster} and nobody leads"
            )),
            Why::PrimaryLostRace => says("demoted self after trying and failing to obtain lock")
                .that_is("it runs as primary and could not take the leader key, so it is stopped"),

            Why::PreparingToLead => {
                says("setting synchronous_standby_names as a promotion at any time would need it")
                    .that_is("it follows, and is made ready to lead at any time")
            }
            Why::SuspectingLeader { leader } => says(format!(
                "{leader} leads and does not answer; asking the other members whether they hear it"
            ))
            .waits_for(ANSWERS),
            Why::LeaderHeard { leader, by } => {
                says(format!("{leader} leads and does not answer here; {by} hears it"))
                    .waits_for(format!("an answer of {leader}"))
            }
            Why::HearingNobody { leader } => says(format!(
                "neither {leader}, which leads, nor any other member answers here; waiting for the end of its lease"
            ))
            .waits_for(format!("an answer, or the lease of {leader} to end")),
            Why::CannotCutOff { leader, able, needed } => says(format!(
                "{leader} leads and answers nobody; it is replaced when its lease ends, because only {able} of its synchronous standbys can turn away from it and {needed} would have to"
            ))
            .waits_for(format!("the lease of {leader} to end")),
            Why::CuttingOff { leader } => says(format!(
                "{leader} leads and answers nobody; receiving nothing from it any more"
            ))
            .waits_for("the other synchronous standbys to do the same"),
            Why::LeavingLast { leader } => says(format!(
                "{leader} leads no more, and nobody has stopped its PostgreSQL; receiving nothing from it any more"
            ))
            .waits_for("the other synchronous standbys to do the same"),
            Why::TakingOver { leader } => says(format!(
                "taking the leader lock over from {leader}, which answers nobody and can acknowledge nothing any more"
            )),
            Why::LeaderDied { leader } => says(format!(
                "taking the leader lock over from {leader}, whose container has ended with every process in it"
            )),
            Why::PublishingTenure { heard_by } => {
                let names: Vec<&str> = heard_by.iter().map(MemberName::as_str).collect();
                let names = names.join(", ");
                says(format!("publishing the members that may replace this leader if it falls silent: [{names}]")).waits_for(STORE)
            }
            Why::RevokingTenure { leader } => says(format!(
                "{leader} has been silent for longer than silence_failover_timeout; revoking its lease"
            )),
            Why::Frozen => says("PostgreSQL is frozen, because neither the store nor a member has confirmed this leader in time (silence_failover_timeout)")
                .waits_for("an answer from the store or a member"),
            Why::ReplacedForSilence => says("demoting self because I was silent for longer than silence_failover_timeout"),
            Why::LastWalArrives { leader } => says(format!(
                "the container of {leader}, which led, has ended; standbys still receive WAL that it had sent"
            ))
            .waits_for("that WAL"),
            Why::TurnedAway { leader } => says(format!(
                "{leader} leads and answers again; waiting until it takes this member back"
            ))
            .waits_for(format!("{leader} to write the synchronous state again")),
            Why::CutEnds => says("the synchronous state has changed; receiving WAL again"),
            Why::TakingBack => says("taking back members that had turned away from me"),
            Why::KeyIsOwed { until } => {
                says("keeping the leader lock until the lease of the member that it was taken from is over")
                    .waits_for("the end of that lease")
                    .until(*until)
            }

            Why::PromotedByAcquiring => says("promoted self to leader by acquiring session lock")
                .waits_for("the end of its promotion"),
            Why::PromotedWithLock => says("promoted self to leader because I had the session lock")
                .waits_for("the end of its promotion"),
            Why::PromotionUnderWay => says("promotion is under way").waits_for("the end of its promotion"),
            Why::PromotionFailed { detail } => {
                says(format!("released leader key voluntarily as promotion failed: {detail}"))
            }
            Why::ArmingWatchdog => says("activating the watchdog"),
            Why::WatchdogFailed => says("not leading: the required watchdog could not be activated"),
            Why::Leading { me } => says(format!("no action. I am ({me}), the leader with the lock"))
                .that_is("it holds the leader key and its PostgreSQL runs as primary"),
            Why::LeadingStandbyCluster { me } => {
                says(format!("no action. I am ({me}), the standby leader with the lock"))
                    .that_is("it holds the leader key of a standby cluster and follows the remote primary")
            }
            Why::WritingHistory => says("updating the timeline history"),
            Why::BecameStandbyCluster => says("demoting to a standby cluster"),
            Why::PublishingEnd { at } => says(format!("publishing the end of this primary: {at}")),

            Why::DroppingSync => says("removing the synchronous state: synchronous mode is off"),
            Why::EnablingSync => says("Enabled synchronous replication"),
            Why::PublishingSync { quorum, standbys } => {
                let names: Vec<&str> = standbys.iter().map(MemberName::as_str).collect();
                says(format!("publishing the synchronous standbys: [{}], quorum {quorum}", names.join(", ")))
            }
            Why::SettlingSync => {
                says("publishing the synchronous state once more: an earlier change of it may still be on its way")
            }
            Why::AssigningNames { names } => says(format!(
                "Assigning synchronous_standby_names to {}",
                names.as_deref().unwrap_or("None")
            )),
            Why::ConfirmingLease => says("renewing the lock before synchronous_standby_names is changed"),
            Why::CommitsWait => says(
                "No standbys available! No active replication connections from Patroni members and synchronous_mode_strict is requested; commits are delayed",
            )
            .that_is("it holds the leader key, but commits wait: no synchronous standby is connected")
            .waits_for("a standby that may be synchronous"),
            Why::NamesNotInForce => says("Postponing promotion until synchronous_standby_names is in force")
                .waits_for("PostgreSQL to take up what its commits shall wait for"),
            Why::NamesOverridden { names } => says(format!(
                "no standby counts as synchronous: PostgreSQL uses synchronous_standby_names = '{names}' instead of the cluster's value; run ALTER SYSTEM RESET synchronous_standby_names and reload it"
            ))
            .waits_for("ALTER SYSTEM RESET synchronous_standby_names, and a reload"),
            Why::PromotionPostponed => {
                says("Postponing promotion because synchronous replication state was updated by somebody else")
                    .waits_for("the store to accept the synchronous state")
            }
            Why::NotSynchronous => says("not healthy enough for leader race: not a synchronous standby")
                .that_is("it is no synchronous standby and may lack acknowledged commits")
                .waits_for("a synchronous standby to lead"),
            Why::TooFewVotes { votes, needed } => says(format!(
                "not healthy enough for leader race: {votes} of {needed} voters are known not to be ahead"
            ))
            .waits_for("more voters to answer"),
            Why::LeavingSynchronousDuty => says("asking to be released from synchronous duty before stopping")
                .waits_for("the leader to release it"),

            Why::RequestDone => says("cleaning up failover key after acquiring leader lock"),
            Why::RequestRefused { because } => says(format!("cleaning up failover key: {because}")),
            Why::SwitchingOver { candidate: Some(candidate) } => {
                says(format!("switchover: demote in progress, to {candidate}")).waits_for(STOP)
            }
            Why::SwitchingOver { candidate: None } => says("switchover: demote in progress").waits_for(STOP),
            Why::StoppingForSwitchover => says("switchover: waiting for the shutdown checkpoint").waits_for(STOP),
            Why::VerifyingCandidates { at } => {
                says(format!("asking who has received everything up to {at}")).waits_for(ANSWERS)
            }
            Why::AwaitingConnection { candidate } => {
                says(format!("the switchover waits for {candidate} to connect; still the leader"))
                    .waits_for(format!("{candidate} to connect, for some seconds"))
            }
            Why::AwaitingPreferred { peer, at } => says(format!(
                "waiting for {peer}, which has the highest priority, to receive everything up to {at}"
            ))
            .waits_for(format!("{peer} to receive everything up to {at}, for a moment")),
            Why::NobodyCaughtUp { at } => says(format!("waiting for a member to receive everything up to {at}"))
                .that_is(format!("its PostgreSQL has stopped at {at} and nobody has received everything yet"))
                .waits_for(format!("a member to receive everything up to {at}")),
            Why::HandingOver { to, at } => {
                says(format!("handing the leader lock over to {to} at {at}")).waits_for(format!("{to} to lead"))
            }
            Why::ReleasingFor { to, at } => {
                says(format!("releasing the leader lock at {at}; {to} has everything")).waits_for(format!("{to} to lead"))
            }
            Why::SwitchoverAbandoned { at } => says(format!(
                "switchover abandoned: no member has received everything up to {at}; staying the leader"
            ))
            .waits_for("PostgreSQL to run as before"),

            Why::Following { me, leader } => {
                says(format!("no action. I am ({me}), a secondary, and following a leader ({leader})"))
                    .that_is(format!("{leader} holds the leader key, and it follows"))
            }
            Why::FollowingDifferent { leader, upstream } => says(format!(
                "following a different leader: {leader} leads; receiving from {upstream}"
            )),
            Why::RestartingToFollow { upstream } => {
                says(format!("changing primary_conninfo and restarting, to receive from {upstream}")).waits_for(START)
            }
            Why::LeaderUnknown { leader } => says(format!("{leader} leads, but its member key is missing; waiting"))
                .waits_for(format!("the member key of {leader}")),
            Why::RestartingForRoom => says(
                "replay has paused, because max_connections or a setting like it is lower here than on the primary: restarting PostgreSQL with as much",
            )
            .waits_for(START),
            Why::SomebodyElseLeads { leader } => says(format!(
                "demoting self because I do not have the lock and I was a leader; {leader} leads"
            ))
            .that_is(format!("{leader} holds the leader key, so its own primary is stopped")),
            Why::FollowingRemote => says("following the remote primary"),
            Why::CopyingSlots { leader } => says(format!("copying logical replication slots from {leader}"))
                .waits_for("the copy, and a restart"),

            Why::LeadingPaused { me } => says(format!("PAUSE: no action. I am ({me}), the leader with the lock"))
                .that_is("it holds the leader key; the cluster is paused"),
            Why::PrimaryWithoutLockPaused => {
                says("PAUSE: continue to run as primary without lock").waits_for(RESUME)
            }
            Why::NotPrimaryPaused => says("PAUSE: removed leader lock because postgres is not running as primary"),
            Why::Paused => says("PAUSE: no action").that_is("the cluster is paused").waits_for(RESUME),

            Why::Answering { accepted: true } => says("accepted a request"),
            Why::Answering { accepted: false } => says("refused a request"),
            Why::Restarting => says("restart initiated"),
            Why::StoppingToReinitialize => says("stopping PostgreSQL to reinitialize").waits_for(STOP),
            Why::ShuttingDown => says("shutting down: stopping PostgreSQL").waits_for(STOP),
            Why::ShuttingDownJob { job } => says(format!("shutting down: waiting for {job} to end"))
                .waits_for(format!("the end of: {job}")),
            Why::ReleasingAtShutdown => says("shutting down: PostgreSQL is down, releasing the leader lock"),
            Why::ShutDown => says("shut down"),
            Why::ShutDownPaused => says("shut down; PostgreSQL keeps running because the cluster is paused"),
            Why::CannotStop { detail } => says(format!(
                "PostgreSQL did not stop: {detail}; the leader lock stays until it expires"
            ))
            .waits_for(STOP),
        }
    }
}
