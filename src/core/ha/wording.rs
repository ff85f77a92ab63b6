//! The wording of each reason. The log lines keep the phrases that people search for in Patroni's logs.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use crate::types::{MemberName, Moment};

use super::why::Why;
use super::work::ReplaceReason;

/// The wording of a reason, for the log and for `explain`.
///
/// The log line also serves as the explanation, unless it is a phrase from Patroni's logs that means little to other readers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wording {
    /// The reason as the log shows it.
    pub(super) line: Cow<'static, str>,
    /// A plain explanation, if the log line is not clear to readers who do not know the loop.
    meaning: Option<Cow<'static, str>>,
    /// What the member waits for, or `None` if it waits for nothing.
    pub(super) waits_for: Option<Cow<'static, str>>,
    /// The latest time at which the wait ends.
    pub(super) until: Option<Moment>,
}

/// Such as `slot cdc` or `slots cdc, search`.
fn named_slots(slots: &BTreeSet<String>) -> String {
    let names: Vec<&str> = slots.iter().map(String::as_str).collect();
    let plural = if names.len() == 1 { "" } else { "s" };
    format!("slot{plural} {}", names.join(", "))
}

fn says(line: impl Into<Cow<'static, str>>) -> Wording {
    Wording {
        line: line.into(),
        meaning: None,
        waits_for: None,
        until: None,
    }
}

impl Wording {
    /// The explanation of the member's state.
    pub(super) fn because(&self) -> &str {
        self.meaning.as_ref().unwrap_or(&self.line)
    }

    fn that_is(mut self, meaning: impl Into<Cow<'static, str>>) -> Wording {
        self.meaning = Some(meaning.into());
        self
    }

    fn waits_for(mut self, what: impl Into<Cow<'static, str>>) -> Wording {
        self.waits_for = Some(what.into());
        self
    }

    fn until(mut self, end: Moment) -> Wording {
        self.until = Some(end);
        self
    }
}

const STORE_RESPONSE: &str = "the store to answer";
const POSTGRES_START: &str = "PostgreSQL to start";
const POSTGRES_STOP: &str = "PostgreSQL to stop";
const MEMBER_RESPONSES: &str = "their answers";
const ANOTHER_LEADER: &str = "another member to lead";
const END_OF_PAUSE: &str = "the end of the pause";
const END_OF_COPY: &str = "the end of the copy";

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words().line)
    }
}

impl Why {
    /// Returns the wording of this reason. The match is exhaustive, so every new reason must get one.
    pub(super) fn words(&self) -> Wording {
        match self {
            Why::NotDecidedYet => says("starting")
                .that_is("it has not looked at the cluster yet")
                .waits_for("its first turn"),

            Why::LeaseEnds { left, store_silent: true } => says(format!(
                "demoting self because DCS is not accessible and I was a leader; the lease ends in {} ms",
                left.as_millis()
            ))
            .waits_for(STORE_RESPONSE),
            Why::LeaseEnds { left, store_silent: false } => says(format!(
                "demoting self because the lease ends in {} ms and was not renewed",
                left.as_millis()
            ))
            .waits_for(POSTGRES_STOP),
            Why::LeaseEndsStopping => says("PostgreSQL is being stopped because the lease ends").waits_for(POSTGRES_STOP),
            Why::LeaseOver => says("the lease is over"),
            Why::RenewalDue => says("renewing the lock"),
            Why::RenewalUnanswered { until } => {
                says("the store did not answer the renewal of the lock; trying again until the lease ends")
                    .waits_for(STORE_RESPONSE)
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
                .waits_for(STORE_RESPONSE)
                .until(*until),
            Why::StoreRefuses { until } => says(
                "the store answers and refuses this member, whose place others may take; continuing as the leader until the lease ends",
            )
            .waits_for("the store to accept this member's credentials")
            .until(*until),
            Why::StoreSilent => says("DCS is not accessible")
                .that_is("the store is silent, and no member can lead without it")
                .waits_for(STORE_RESPONSE),
            Why::StoreSilentPaused => says("PAUSE: DCS is not accessible")
                .that_is("the store is silent and the cluster is paused")
                .waits_for(STORE_RESPONSE),
            Why::ReadOnlyWithoutStore => says("starting as readonly because DCS is not accessible")
                .that_is("the store is silent and its time for writes is over, so it starts read-only")
                .waits_for(POSTGRES_START),
            Why::PrimaryWithoutLease => {
                says("demoting self because DCS is not accessible and there is no lease on record").waits_for(STORE_RESPONSE)
            }

            Why::WritingFailsafe => says("publishing the members for failsafe mode"),
            Why::AskingFailsafe => {
                says("DCS is not accessible; asking all members whether I may continue as the leader").waits_for(MEMBER_RESPONSES)
            }
            Why::FailsafeLeading { until } => {
                says("continue to run as a leader because failsafe mode is enabled and all members are accessible")
                    .waits_for(STORE_RESPONSE)
                    .until(*until)
            }
            Why::FailsafeRefused { until } => says(
                "DCS is not accessible and not all members agree to failsafe mode; continuing as the leader until the lease ends",
            )
            .waits_for("the store, or all members, to answer")
            .until(*until),
            Why::RenewalRejected => {
                says("the store rejects the renewal of the lock; reading it to see whether it accepts my credentials").waits_for(STORE_RESPONSE)
            }
            Why::ReleasingPromises => says("PostgreSQL is down: the members need not wait for me any more"),
            Why::FailsafeTakesKeyBack => {
                says("DCS is accessible again; taking the leader lock back that failsafe mode has kept for me")
            }
            Why::BoundByFailsafe { leader } => {
                says(format!("following {leader}, which leads in failsafe mode, although nobody holds the leader lock"))
                    .waits_for(format!("{leader} to take the key, or this member's promise to expire"))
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
            Why::DeferringToTopologyMember { peer, until } => says(format!(
                "not racing yet: {peer} may lead, and is among the members of failsafe mode, which this one is not"
            ))
            .waits_for(format!("{peer} to lead"))
            .until(*until),
            Why::SwitchoverWaits => says("a switchover waits: the members are still bound to me by failsafe mode")
                .waits_for("their promise to expire"),

            Why::HoldingCommits => {
                says("neither the store nor any member answers: commits wait until they do, or until I am demoted")
                    .waits_for("the store or a member to answer")
            }
            Why::CommitsHeld => says("neither the store nor any member answers; commits wait")
                .waits_for("the store or a member to answer"),
            Why::ReleasingCommits => says("the lock is confirmed: releasing the held commits"),
            Why::ForgettingHeldCommits => says("commits that were held have ended with PostgreSQL"),

            Why::BusyLeading { job } => says(format!("lock updated during {job}"))
                .that_is(format!("it is busy: {job}"))
                .waits_for(format!("the end of: {job}")),
            Why::Busy { job } => says(format!("{job} in progress")).waits_for(format!("the end of: {job}")),
            Why::LostBeforePromote => says("lost leader before promote"),
            Why::LostDuring { job } => says(format!("lost leader lock during {job}")),
            Why::LeaderGoneDuring { job } => says(format!("the leader is gone; {job} is given up")),
            Why::CancelledForReinitialize { job } => says(format!("cancelling {job} for a forced reinitialize")),
            Why::JobFailed { job, detail } => {
                says(format!("{job} failed: {detail}; trying again")).waits_for("the next attempt")
            }

            Why::JobStalled { job, after } => says(format!("giving up {job}: it has made no progress for {} s", after.as_secs()))
                .waits_for(POSTGRES_STOP),
            Why::JobTooSlow { job, after } => says(format!("releasing the leader key: {job} has taken {} s, and another member can lead", after.as_secs()))
                .waits_for(ANOTHER_LEADER),
            Why::RecordingRestore => says("recording that the cluster was restored from its backups")
                .waits_for(STORE_RESPONSE),
            Why::LockingInitialize => says("trying to acquire the initialize lock")
                .that_is("the cluster does not exist yet, and it is trying to create it"),
            Why::MayNotBootstrap => says(
                "waiting for leader to bootstrap: the configuration file of this node has no bootstrap section, so it does not create the cluster",
            )
            .waits_for("another node to create the cluster"),
            Why::CallingRoll => says("asking the listed members what they hold").waits_for(MEMBER_RESPONSES),
            Why::AwaitingListed { hosts } => says(format!("waiting to hear what these members hold: {hosts}")).waits_for(MEMBER_RESPONSES),
            Why::DatabaseExists { hosts } => says(format!("creating no database, because these members have one: {hosts}"))
                .waits_for("one of them to lead"),
            Why::OtherDatabases { hosts } => says(format!(
                "not leading: this member has a different database than {hosts}, and the store does not say which is the cluster's; \
                 to choose this one, run `patronictl failover` with this member as the candidate"
            ))
            .waits_for("another leader, or an operator"),
            Why::BetterCopy { host } => says(format!("not leading: {host} has a better copy of the data")).waits_for("that member to lead, or its WAL"),
            Why::LeftBehind => says(
                "not leading: the cluster has gone on without this data; to give up what was written since, run `patronictl failover` with this member as the candidate",
            )
            .waits_for("another leader, or an operator"),
            Why::LostBootstrapRace => says("failed to acquire initialize lock; waiting for leader to bootstrap")
                .that_is("another node creates the cluster")
                .waits_for("its leader, to copy from"),
            Why::InitializeLockInDoubt => {
                says("the store did not say whether the initialize lock is ours; waiting to find out")
                    .waits_for("another node at work, or the end of one lease")
            }
            Why::Bootstrapping => says("trying to bootstrap a new cluster").waits_for("the new database cluster"),
            Why::BootstrappingStandbyCluster => {
                says("bootstrapping a standby leader from the remote primary").waits_for(END_OF_COPY)
            }
            Why::WritingInitialize => says("publishing the system identifier"),
            Why::WritingConfig => says("publishing the dynamic configuration"),
            Why::InitializeLockAbandoned => {
                says("removing the initialize key: the member that began to create the cluster is gone")
            }
            Why::InitializedCluster => says("initialized a new cluster"),
            Why::CannotTakeKey => {
                says("initialized a new cluster, but could not take its leader key yet").waits_for(STORE_RESPONSE)
            }
            Why::BootstrapFailed { detail } => says(format!("failed to bootstrap a new cluster: {detail}")),
            Why::Cloning { from } => says(format!("trying to bootstrap from {from}"))
                .that_is(format!("its data directory is empty and it copies {from}"))
                .waits_for(END_OF_COPY),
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
            Why::OnlyTheStoreIsLeft => says(
                "waiting for leader to bootstrap: the store knows this cluster, and no member here has its data; start one that has, \
                 or give that data up and start over with `patronictl remove`",
            )
            .waits_for("a member with data, or `patronictl remove`"),
            Why::EmptyDirectoryPaused => says("PAUSE: running with empty data directory").waits_for(END_OF_PAUSE),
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
                "system ID mismatch, node {me} belongs to a different cluster: {theirs} != {mine}; check which is the right one, and move the other data directory to a safe place, because it may be the only copy"
            ))
            .waits_for("an operator to move the directory"),
            Why::RecordingUpgrade => says("the data is upgraded; recording its previous system identifier"),
            Why::UpgradeTakesEffect => says("the cluster continues with the upgraded data"),
            Why::CancellingUpgrade => says("cancelling the last leader's unfinished upgrade before the promotion").waits_for(STORE_RESPONSE),
            Why::AwaitingUpgradedLeader => says(
                "the cluster has been upgraded to another major version of PostgreSQL, and its leader is not available to clone from; if it never comes back, \
                 `patronictl upgrade --undo` continues with the data from before the upgrade, which this member has",
            )
            .waits_for("the leader with the upgraded data"),
            Why::UpgradeTakenBack => {
                says("the upgrade of this member's data was undone, and the data is kept aside once a member with the older data leads; if there is none, \
                 `patronictl upgrade --redo` continues with the upgraded data").waits_for("a leader")
            }

            Why::RestartingInPlace { crashed: true } => says("starting primary after failure").waits_for(POSTGRES_START),
            Why::RestartingInPlace { crashed: false } => {
                says("starting primary: I had the session lock").waits_for(POSTGRES_START)
            }
            Why::FailoverIsSooner { bytes } => says(format!(
                "released leader key voluntarily: PostgreSQL has crashed with {} MB of WAL to recover, and a synchronous standby can take over sooner",
                bytes >> 20
            )),
            Why::AwaitingSuccessor => says("PostgreSQL has crashed, and stays down while the standbys elect a leader").waits_for("a standby to lead, for a moment"),
            Why::PeerReadier { peer } => says(format!("leaving the leader lock to {peer}, which has the same WAL and is readier: by its locales, its sort order, its replay or its logical slots"))
                .waits_for(format!("{peer} to lead, for a moment")),
            Why::GivingUpLock => {
                says("released leader key voluntarily: PostgreSQL is down and another member can lead")
            }
            Why::StandbyBeforeItsPrimary => says(
                "the store knows no cluster and PostgreSQL was found running as a standby: start the node that runs its primary first, or name this member in a failover",
            )
            .waits_for("the node that runs the primary, or a failover that names this member"),
            Why::PeersInFormerStore { former } => says(format!(
                "not leading, because this member's store was {store}, where {} may still have a leader: configure {store} again, or give them this store too. \
                 If they are stopped for good, run `patronictl failover --candidate` with this member's name",
                former.peers.iter().map(|it| it.as_str()).collect::<Vec<_>>().join(", "),
                store = former.name
            ))
            .waits_for("those members, or a failover that names this member"),
            Why::AskingCandidates => says("asking whether another member can lead").waits_for(MEMBER_RESPONSES),
            Why::StartTooSlow { after } => says(format!(
                "demoting self: PostgreSQL has not started after {} s and another member can lead",
                after.as_secs()
            )),
            Why::RecoveryTooSlow { after } => says(format!(
                "terminating crash recovery: it has not ended after {} s and another member can lead",
                after.as_secs()
            )),
            Why::StartSlowNobodyElse => {
                says("PostgreSQL is still starting up, but nobody else can lead").waits_for(POSTGRES_START)
            }
            Why::Starting => says("PostgreSQL is still starting up").waits_for(POSTGRES_START),
            Why::FailedToStartLeading => {
                says("PostgreSQL failed to start and another member can lead: giving the leader key away")
            }
            Why::StartFailedNobodyElse => {
                says("PostgreSQL failed to start, but nobody else can lead; trying again").waits_for("the next attempt")
            }
            Why::ReadOnlyWithLock => says("starting as readonly because i had the session lock")
                .that_is("it starts read-only before it is promoted")
                .waits_for(POSTGRES_START),
            Why::ReadOnlyWithoutLeader => says("starting as readonly because there is no leader").waits_for(POSTGRES_START),
            Why::StartingAsSecondary { of } => says(format!("starting as a secondary of {of}")).waits_for(POSTGRES_START),
            Why::CrashRecovering => says("doing crash recovery in a single user mode")
                .that_is("its PostgreSQL died and recovers before it may follow")
                .waits_for("crash recovery"),
            Why::Comparing { with } => says(format!("comparing histories with {with}"))
                .that_is(format!("it compares its history with {with}'s before it follows"))
                .waits_for("the comparison"),
            Why::AskingNextLeader { leader } => {
                says(format!("asking {leader} for its position, to follow it before it is promoted")).waits_for(MEMBER_RESPONSES)
            }
            Why::WaitingForPromotion { leader } => says(format!("waiting for {leader} to finish its promotion"))
                .waits_for(format!("the promotion of {leader}")),
            Why::WaitingForCheckpoint { leader } => {
                says(format!("waiting for the checkpoint on {leader} before rewind"))
                    .that_is(format!("its history has diverged from {leader}'s and it is to be rewound"))
                    .waits_for(format!("the first checkpoint of {leader} after its promotion"))
            }
            Why::AwaitingSecondCopy { member } => says(format!(
                "waiting for {member} to rejoin first, so that the leader does not have the only usable copy while this one is repaired"
            ))
            .waits_for(format!("{member} to follow the leader")),
            Why::Rewinding { from, detail } => {
                says(format!("running pg_rewind from {from}: {detail}")).waits_for("pg_rewind")
            }
            Why::StoppingToRepair { detail } => says(format!("stopping PostgreSQL to rejoin: {detail}")).waits_for(POSTGRES_STOP),
            Why::Recloning { from, because } => says(match because {
                ReplaceReason::Requested | ReplaceReason::RequestedFromLeader => {
                    format!("reinitializing from {from} on request")
                }
                ReplaceReason::Diverged => format!("reinitializing due to diverged timelines, from {from}"),
                ReplaceReason::RewindFailedOrWalGone => format!("reinitializing after a failed pg_rewind, from {from}"),
                ReplaceReason::Upgraded => {
                    format!("reinitializing from {from}, whose data has another major version of PostgreSQL")
                }
                ReplaceReason::Irreparable => {
                    format!("reinitializing from {from}: pg_rewind cannot repair this data directory; it is kept aside")
                }
            })
            .waits_for(END_OF_COPY),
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
            .waits_for(END_OF_COPY),
            Why::Unusable { mark } => says(format!(
                "{} in this data directory, and PostgreSQL must not start there: reinitialize this member, or restore the directory{}",
                mark.damage,
                mark.file.as_ref().map(|file| format!(" and remove {file}")).unwrap_or_default()
            ))
            .waits_for("a leader to copy from, or an operator to reinitialize it"),
            Why::LacksPublishedWal { by, timeline, lsn } => says(format!(
                "not leading: this data lacks WAL that {by} had written up to {lsn} on timeline {timeline}; to give those commits up, run `patronictl failover` with this member as the candidate"
            ))
            .waits_for("a member that has that WAL, or an operator"),
            Why::AwaitingStandbys => says("taking no writes until the synchronous standbys have received all WAL from before this primary's start")
                .waits_for("its synchronous standbys"),
            Why::LeavingAbandonedTimeline => says("restarting PostgreSQL, which waits for a timeline that the cluster has abandoned").waits_for(POSTGRES_START),
            Why::WaivingLease => says("PAUSE: recording that this primary may outlast its lease").waits_for(STORE_RESPONSE),
            Why::EndingWaiver { member } => says(format!("recording that {member} takes no writes without a lease")).waits_for(STORE_RESPONSE),
            Why::AwaitingUnleased { member } => says(format!(
                "not leading: {member} was the primary during the pause and may still take writes; if its PostgreSQL is down, run `patronictl failover`"
            ))
            .waits_for(format!("{member} to stop, or an operator")),
            Why::Overruling { member } => says(format!(
                "taking the leader key as requested, although {member} could not be stopped: if its PostgreSQL runs, there are two primaries until it reaches the store"
            )),
            Why::AskedToStepDown => says("demoting self because another member is to lead, and this primary has no leader key").waits_for(POSTGRES_STOP),
            Why::ReservingTimeline { timeline } => says(format!("reserving timeline {timeline} for the promotion")).waits_for(STORE_RESPONSE),
            Why::ReturningTimeline { timeline } => says(format!("giving timeline {timeline} back, because the promotion has failed")),
            Why::RecloneAwaitsResume { leader, detail } => says(format!(
                "PAUSE: cannot follow {leader}: {detail}; the data directory is replaced once the cluster is resumed"
            ))
            .waits_for(END_OF_PAUSE),
            Why::DivergedPaused { leader, detail } => says(format!(
                "PAUSE: cannot follow {leader}: {detail}; resume the cluster to have this member repaired as configured, or reinitialize it"
            ))
            .waits_for("the end of the pause, or a reinitialize of this member"),
            Why::DownPaused => says("PAUSE: postgres is not running").waits_for(END_OF_PAUSE),
            Why::DownPausedWithLock => says("PAUSE: removed leader lock because postgres is not running"),
            Why::NoAnswer => says("Error communicating with PostgreSQL. Will try again later")
                .that_is("its PostgreSQL runs and does not answer queries")
                .waits_for("PostgreSQL to answer"),
            Why::LockedOut { detail } => says(format!("PostgreSQL runs and refuses this agent's queries: {detail}"))
                .waits_for("PostgreSQL to accept its agent's connection"),
            Why::SilentPrimary { after } => says(format!(
                "PostgreSQL runs and has not answered for {} s: treating it as failed (primary_answer_timeout)",
                after.as_secs()
            )),
            Why::NotServing { malfunction } => says(format!("PostgreSQL is running, but {malfunction}"))
                .waits_for("PostgreSQL to recover, or primary_answer_timeout to pass"),
            Why::CannotKeepLeading { because } => {
                says(format!("handing over to another member: {because}")).waits_for(POSTGRES_STOP)
            }
            Why::RestartingToRecover { malfunction } => {
                says(format!("restarting PostgreSQL: {malfunction}")).waits_for(POSTGRES_STOP)
            }
            Why::FetchingWal { peer } => says(format!("fetching WAL from {peer}, which has more and does not take the leader key"))
                .waits_for(format!("the WAL of {peer}")),
            Why::StandbyStalls { standby } => says(format!(
                "commits wait for the synchronous standby {standby}, which confirms no WAL; check its disk and its network"
            ))
            .waits_for(format!("{standby} to confirm, or another standby")),
            Why::KilledForDisk { after } => says(format!(
                "killing PostgreSQL to give the leader key away: the disk of its data or WAL has accepted no writes for {} s (disk_timeout), and another member can lead",
                after.as_secs()
            ))
            .waits_for("its disk to answer"),
            Why::DiskHangs { after } => says(format!(
                "waiting for the disk: the data or WAL volume has accepted no writes for {} s",
                after.as_secs()
            ))
            .waits_for("its disk to answer"),

            Why::CannotServe { because } => {
                says(format!("not healthy enough for leader race: {because}; another member can lead"))
                    .waits_for(ANOTHER_LEADER)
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
            Why::AwaitingVoter { peer, until } => says(format!(
                "waiting for the position of the synchronous standby {peer}, which may have commits that the last leader's disk lacks"
            ))
            .waits_for(format!("an answer from {peer}"))
            .until(*until),
            Why::SteppingDown { because } => {
                says(format!("stepping down: {because}; another member can lead")).waits_for(POSTGRES_STOP)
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
                .waits_for(ANOTHER_LEADER),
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
            .waits_for(ANOTHER_LEADER),
            Why::BehindTimeline { mine: Some(mine), cluster } => says(format!(
                "not healthy enough for leader race: My timeline {mine} is behind last known cluster timeline {cluster}"
            ))
            .waits_for(ANOTHER_LEADER),
            Why::BehindTimeline { mine: None, cluster } => says(format!(
                "not healthy enough for leader race: own timeline is unknown, the cluster's is {cluster}"
            ))
            .waits_for(ANOTHER_LEADER),
            Why::AskingPeers => says("asking the other members for their position").waits_for(MEMBER_RESPONSES),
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
            Why::PeerInSite { peer, site } => says(format!(
                "following a different leader because i am not the healthiest node: {peer} is up to date and in site {site}, while this node is not in that site"
            ))
            .that_is(format!("{peer} is up to date and in site {site}"))
            .waits_for(format!("{peer} to lead")),
            Why::LeavingToCandidate { candidate } => says(format!(
                "following a different leader because {candidate} is the candidate and healthy"
            ))
            .that_is(format!("{candidate} was named as the next leader and is healthy"))
            .waits_for(format!("{candidate} to lead")),
            Why::FormerLeaderHoldsBack => {
                says("following a different leader because I gave the lock away and another member can lead")
                    .that_is("it has just given the leadership away")
                    .waits_for(ANOTHER_LEADER)
            }
            Why::Racing => says("trying to acquire the leader lock").waits_for(STORE_RESPONSE),
            Why::RacingAsCandidate => {
                says("trying to acquire the leader lock as the requested candidate").waits_for(STORE_RESPONSE)
            }
            Why::PrimaryTakesFreeKey => {
                says("trying to acquire the leader lock: running as primary and nobody leads").waits_for(STORE_RESPONSE)
            }
            Why::LoneMemberTakesFreeKey => {
                says("trying to acquire the leader lock: the only member was shut down as the primary").waits_for(STORE_RESPONSE)
            }
            Why::LeadingWithOlderData { found, published } => says(format!(
                "this data ends at {found}, but the server had reached {published}; leading with it, because there is no other member. If you have not put an earlier copy back, check the volume"
            ))
            .waits_for(STORE_RESPONSE),
            Why::StandbyLeaderTakesFreeKey => {
                says("trying to acquire the leader lock: receiving from the remote primary and nobody leads").waits_for(STORE_RESPONSE)
            }
            Why::LostRace => says("following new leader after trying and failing to obtain lock")
                .that_is("another member was faster to take the leader key")
                .waits_for("the new leader"),
            Why::RaceInDoubt => {
                says("the store did not say whether the leader lock is ours; reading again").waits_for(STORE_RESPONSE)
            }
            Why::StalePrimary { mine, cluster } => says(format!(
                "demoting self because timeline {mine} is behind the cluster's {cluster} and nobody leads"
            )),
            Why::LeavingSharedTimeline { timeline } => says(format!(
                "demoting self to continue alone on a new timeline, because other hosts may write on timeline {timeline}"
            )),
            Why::RestartingCopy { is_quiet: true } => {
                says("restarting without subscriptions and scheduled jobs, until those of the original are disabled")
            }
            Why::RestartingCopy { is_quiet: false } => says("restarting to allow subscriptions and scheduled jobs again"),
            Why::PrimaryLostRace => says("demoted self after trying and failing to obtain lock")
                .that_is("it runs as primary and could not take the leader key, so it is stopped"),

            Why::PreparingToLead => {
                says("setting synchronous_standby_names as a promotion at any time would need it")
                    .that_is("it follows, and is made ready to lead at any time")
            }
            Why::SuspectingLeader { leader } => says(format!(
                "{leader} leads and does not answer; asking the other members whether they hear it"
            ))
            .waits_for(MEMBER_RESPONSES),
            Why::LeaderHeard { leader, by } => {
                says(format!("{leader} leads and does not answer here; {by} hears it"))
                    .waits_for(format!("an answer of {leader}"))
            }
            Why::HearingNobody { leader } => says(format!(
                "neither {leader}, which leads, nor any other member answers here; waiting for the end of its lease"
            ))
            .waits_for(format!("an answer, or the lease of {leader} to end")),
            Why::CannotStopReceiving { leader, able, needed } => says(format!(
                "{leader} leads and answers no member; an election begins when its lease ends, because only {able} of its synchronous standbys can turn away from it and {needed} would have to"
            ))
            .waits_for(format!("the lease of {leader} to end")),
            Why::StoppingReceiving { leader } => says(format!(
                "{leader} leads and answers no member; receiving nothing from it any more"
            ))
            .waits_for("the other synchronous standbys to do the same"),
            Why::DisconnectingFromOldLeader { leader } => says(format!(
                "{leader} is no longer the leader, and its PostgreSQL has not been stopped; receiving nothing from it any more"
            ))
            .waits_for("the other synchronous standbys to do the same"),
            Why::AwaitingFitStandby { leader } => says(format!("{leader} leads and answers no member, and this member may not replace it"))
                .waits_for(format!("a standby that may lead, or the lease of {leader} to end")),
            Why::LeaderFails { leader, failure } => says(format!("{leader} leads and does not serve, because {failure}"))
                .waits_for("its synchronous standbys to agree on a successor"),
            Why::MakingWay { failure } => says(format!("making way for a standby, because {failure}")).waits_for("a standby to take over"),
            Why::AskingLostStandbys => says("asking whether the synchronous standbys that have lost their connection are alive")
                .waits_for(MEMBER_RESPONSES),
            Why::TakingOver { leader, failure: Some(failure) } => says(format!(
                "taking the leader lock over from {leader}, which does not serve, because {failure}"
            )),
            Why::TakingOver { leader, failure: None } => says(format!(
                "taking the leader lock over from {leader}, which answers no member and can no longer acknowledge commits"
            )),
            Why::LeaderDied { leader } => says(format!(
                "taking the leader lock over from {leader}, whose container has ended with every process in it"
            )),
            Why::PublishingTenure { heard_by } => {
                let names: Vec<&str> = heard_by.iter().map(MemberName::as_str).collect();
                let names = names.join(", ");
                says(format!("publishing the members that may replace this leader if it falls silent: [{names}]")).waits_for(STORE_RESPONSE)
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
            Why::AwaitingReadmission { leader } => says(format!(
                "{leader} leads and answers again; waiting until it takes this member back"
            ))
            .waits_for(format!("{leader} to write the synchronous state again")),
            Why::ResumingReceiving => says("the synchronous state has changed; receiving WAL again"),
            Why::ReadmittingStandbys => says("taking back members that had turned away from me"),
            Why::AwaitingPreviousLease { until } => {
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
            Why::CommitsWait { by_default: true } => says(
                "no standby is connected, so commits wait for one to return; to go on with a single copy, run patronictl edit-config -s synchronous_mode_strict=false",
            )
            .that_is("it holds the leader key, but commits wait: no synchronous standby is connected")
            .waits_for("a standby, or `patronictl edit-config -s synchronous_mode_strict=false` to go on with a single copy"),
            Why::CommitsWait { by_default: false } => says(
                "No standbys available! No active replication connections from Patroni members and synchronous_mode_strict is requested; commits are delayed",
            )
            .that_is("it holds the leader key, but commits wait: no synchronous standby is connected")
            .waits_for("a standby that may be synchronous"),
            Why::NamesNotInForce => says("Postponing promotion until synchronous_standby_names is in force")
                .waits_for("PostgreSQL to apply synchronous_standby_names"),
            Why::NamesOverridden { names } => says(format!(
                "no standby counts as synchronous: PostgreSQL uses synchronous_standby_names = '{names}' instead of the cluster's value; run ALTER SYSTEM RESET synchronous_standby_names and reload it"
            ))
            .waits_for("ALTER SYSTEM RESET synchronous_standby_names, and a reload"),
            Why::PromotionPostponed => {
                says("Postponing promotion because synchronous replication state was updated by somebody else")
                    .waits_for("the store to accept the synchronous state")
            }
            Why::NotSynchronous => says("not healthy enough for leader race: not a synchronous standby")
                .that_is("it is not a synchronous standby and may lack acknowledged commits")
                .waits_for("a synchronous standby to lead"),
            Why::TooFewVotes { votes, needed, absent } => says(format!(
                "not healthy enough for leader race: {needed} of the synchronous members must confirm that they have no newer WAL than this one, and {votes} did"
            ))
            .waits_for(match absent.iter().map(MemberName::as_str).collect::<Vec<_>>().join(", ").as_str() {
                "" => "more voters to answer".to_owned(),
                names => format!(
                    "more voters to answer (absent: {names}), or `patronictl failover --candidate NAME`, which gives up the commits that only they have"
                ),
            }),
            Why::LeavingSynchronousDuty => says("asking to be released from synchronous duty before stopping")
                .waits_for("the leader to release it"),

            Why::RequestDone => says("cleaning up failover key after acquiring leader lock"),
            Why::RequestRefused { because } => says(format!("cleaning up failover key: {because}")),
            Why::SwitchingOver { candidate: Some(candidate) } => {
                says(format!("switchover: demote in progress, to {candidate}")).waits_for(POSTGRES_STOP)
            }
            Why::SwitchingOver { candidate: None } => says("switchover: demote in progress").waits_for(POSTGRES_STOP),
            Why::StoppingForSwitchover => says("switchover: waiting for the shutdown checkpoint").waits_for(POSTGRES_STOP),
            Why::VerifyingCandidates { at } => {
                says(format!("asking who has received everything up to {at}")).waits_for(MEMBER_RESPONSES)
            }
            Why::AwaitingConnection { candidate } => {
                says(format!("the switchover waits for {candidate} to connect; still the leader"))
                    .waits_for(format!("{candidate} to connect, for some seconds"))
            }
            Why::AwaitingReplay { candidate, bytes } => {
                says(format!("the switchover waits for {candidate} to catch up; still the leader"))
                    .waits_for(format!("{candidate} to replay {} MB of WAL, for as long as it gains", bytes >> 20))
            }
            Why::AwaitingCopies { candidate, slots } => {
                says(format!("the switchover waits for {candidate} to copy the logical {}; still the leader", named_slots(slots)))
                    .waits_for(format!("{candidate} to restart with the copies, for some seconds"))
            }
            Why::CopiesLacking { candidate, slots, repeat_in } => says(format!(
                "{candidate} has no copy of the logical {}, so the switchover is refused: a consumer would lose its position. Members take no \
                 copy in a pause; otherwise see the log of {candidate}, and try again. A switchover that is repeated {} s from now, or up to ten minutes later, goes on without the copy",
                named_slots(slots),
                repeat_in.as_millis().div_ceil(1000)
            )),
            Why::AwaitingPreferred { peer, at } => says(format!(
                "waiting for {peer}, which is the best candidate, to receive everything up to {at}"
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
                    .that_is(format!("it is a standby of {leader}, which holds the leader key"))
            }
            Why::FollowingDifferent { leader, upstream } => says(format!(
                "following a different leader: {leader} leads; receiving from {upstream}"
            )),
            Why::RestartingToFollow { upstream } => {
                says(format!("changing primary_conninfo and restarting, to receive from {upstream}")).waits_for(POSTGRES_START)
            }
            Why::LeaderUnknown { leader } => says(format!("{leader} leads, but its member key is missing; waiting"))
                .waits_for(format!("the member key of {leader}")),
            Why::RestartingWithPrimaryLimits => says(
                "replay has paused, because max_connections or a setting like it is lower here than on the primary: restarting PostgreSQL with the primary's value",
            )
            .waits_for(POSTGRES_START),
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
                says("PAUSE: continue to run as primary without lock").waits_for(END_OF_PAUSE)
            }
            Why::NotPrimaryPaused => says("PAUSE: removed leader lock because postgres is not running as primary"),
            Why::Paused => says("PAUSE: no action").that_is("the cluster is paused").waits_for(END_OF_PAUSE),

            Why::Answering { accepted: true } => says("accepted a request"),
            Why::Answering { accepted: false } => says("refused a request"),
            Why::Restarting => says("restart initiated"),
            Why::StoppingToReinitialize => says("stopping PostgreSQL to reinitialize").waits_for(POSTGRES_STOP),
            Why::ShuttingDown => says("shutting down: stopping PostgreSQL").waits_for(POSTGRES_STOP),
            Why::ShuttingDownJob { job } => says(format!("shutting down: waiting for {job} to end"))
                .waits_for(format!("the end of: {job}")),
            Why::ReleasingAtShutdown => says("shutting down: PostgreSQL is down, releasing the leader lock"),
            Why::ShutDown => says("shut down"),
            Why::ShutDownPaused => says("shut down; PostgreSQL keeps running because the cluster is paused"),
            Why::CannotStop { detail } => says(format!(
                "PostgreSQL did not stop: {detail}; the leader lock stays until it expires"
            ))
            .waits_for(POSTGRES_STOP),
        }
    }
}
