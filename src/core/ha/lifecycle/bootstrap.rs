//! Decides for an empty data directory: create the cluster, clone a member, or wait (spec/ha.md §22, §5.4).

use std::time::Duration;

use crate::cluster::{Cluster, Initialize, Member, Primaries};
use crate::ha::decision::{Job, Step, StopMode, StopPurpose, Why, Write};
use crate::ha::election::best_copy;
use crate::ha::eligibility::{Key, Route};
use crate::ha::facts::election;
use crate::ha::facts::upstream::{as_upstream, named};
use crate::ha::history::histories;
use crate::ha::observation::{Directory, JobView, Outcome, Position, Process, Upstream};
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::ha::writing::unfit;
use crate::types::{PgState, Role, Timeline};

use super::memory::Bootstrap;
use super::recovery;

/// Decides for a member whose data directory is empty.
pub(in crate::ha) fn empty(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    if cluster.leader.is_some() || !has_no_data(cluster) {
        turn.memory.lifecycle.bootstrap.without_data = None;
    }
    if let Some(choice) = unfit::stop_without_data(turn) {
        return choice;
    }
    if turn.leads {
        return (Step::Release { publish: None }, Why::NoDataWithLock);
    }
    if let Some(detail) = turn.failed(|job| {
        matches!(
            job,
            Job::Clone { .. } | Job::Replace { .. } | Job::Bootstrap
        )
    }) {
        turn.wake_in(5000);
        return (
            Step::Rest,
            Why::JobFailed {
                job: "bootstrap",
                detail,
            },
        );
    }
    match &cluster.leader {
        Some(leader) => match clone_source(turn, cluster, cluster.members.get(&leader.name)) {
            Some(from) => {
                let why = Why::Cloning {
                    from: from.as_source(Some(&leader.name)),
                };
                (Step::Start(Job::Clone { from }), why)
            }
            None => (Step::Rest, Why::WaitingForLeader),
        },
        None => without_leader(turn, cluster),
    }
}

/// The server to clone: a running replica with the tag `clonefrom`, or else the leader. Those in this member's site come first.
///
/// A synchronous member clones only the leader, unlike in Patroni.
/// A replica may lack commits that this member has confirmed, and this member would still vote or be elected as if it had them.
pub(in crate::ha) fn clone_source(
    turn: &Turn<'_>,
    cluster: &Cluster,
    leader: Option<&Member>,
) -> Option<Upstream> {
    let leader = leader?;
    // A leader that has not been promoted yet is not a source, because the timeline would change during the copy.
    if !histories::is_ready(leader) {
        return None;
    }
    if is_synchronous(turn, cluster) {
        return as_upstream(leader);
    }
    let site = &turn.obs.settings.site;
    let sources = cluster
        .members
        .values()
        .filter(|member| {
            member.name != turn.obs.me && member.name != leader.name && member.tags.clonefrom
        })
        .filter(|member| member.state == Some(PgState::Running))
        .chain([leader]);
    let local = sources
        .clone()
        .filter(|member| site.is_some() && member.site == *site);
    local.chain(sources).find_map(as_upstream)
}

fn without_leader(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let obs = turn.obs;
    let lock =
        turn.eligibility
            .acquire(Route::Bootstrap, Key::Uninitialized, Why::LockingInitialize);
    let may_create = obs.settings.may_bootstrap && lock.is_ok();
    match (&cluster.initialize, turn.memory.lifecycle.bootstrap.phase) {
        (_, Bootstrap::Locking) => match obs.tried.write {
            Some(Outcome::Done) => {
                turn.memory.lifecycle.bootstrap.phase = Bootstrap::Locked;
                turn.memory.lifecycle.bootstrap.lock = obs.tried.initialize_lock;
                create(turn)
            }
            Some(Outcome::Unknown) => {
                turn.memory.lifecycle.bootstrap.phase = Bootstrap::InDoubt(obs.now);
                (Step::Rest, Why::InitializeLockInDoubt)
            }
            Some(Outcome::Refused) | None => {
                turn.memory.lifecycle.bootstrap.phase = Bootstrap::None;
                (Step::Rest, Why::LostBootstrapRace)
            }
        },
        (_, Bootstrap::Locked) => create(turn),
        (Initialize::Absent, _) if !obs.settings.may_bootstrap => {
            (Step::Rest, Why::MayNotBootstrap)
        }
        (Initialize::Absent, _) => match lock {
            Ok(lock) => best_copy::before_creation(turn).unwrap_or_else(|| {
                turn.memory.lifecycle.bootstrap.phase = Bootstrap::Locking;
                lock
            }),
            Err(Why::NoFailover) => (Step::Rest, Why::WaitingForLeader),
            Err(bar) => (Step::Rest, bar),
        },
        (Initialize::InProgress, Bootstrap::InDoubt(since)) if may_create => {
            in_doubt(turn, cluster, since)
        }
        (Initialize::InProgress, Bootstrap::None) if may_create => abandoned(turn, cluster),
        (Initialize::InProgress, _) => (Step::Rest, Why::WaitingForLeader),
        (Initialize::Done(_) | Initialize::Invalid(_), _) => {
            if obs.settings.may_clone_without_leader && !obs.tags.never_leads() {
                if has_confirmed_commits(turn, cluster) {
                    return (Step::Rest, Why::BackupMayLackCommits);
                }
                (
                    Step::Start(Job::Clone {
                        from: Upstream::Nobody,
                    }),
                    Why::CloningWithoutLeader,
                )
            } else if has_no_data(cluster) && has_waited_for_data(turn) {
                (Step::Rest, Why::OnlyTheStoreIsLeft)
            } else {
                (Step::Rest, Why::WaitingForLeader)
            }
        }
    }
}

fn has_no_data(cluster: &Cluster) -> bool {
    (cluster.members.values()).all(|it| it.role == Some(Role::Uninitialized))
}

/// The member that has just created the cluster, or that is restarting, shows its data within `ttl`.
fn has_waited_for_data(turn: &mut Turn<'_>) -> bool {
    let since = &mut turn.memory.lifecycle.bootstrap.without_data;
    turn.obs.now >= *since.get_or_insert(turn.obs.now) + turn.obs.settings.ttl
}

/// Whether this member has confirmed commits that a backup may lack. After a restore it could still vote or be elected as if it had them, which
/// Patroni allows. A member that is alone is exempt, because it has nothing better than the backup.
fn has_confirmed_commits(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let me = &turn.obs.me;
    let is_alone =
        cluster.members.keys().all(|name| name == me) && cluster.sync.standbys.is_empty();
    !is_alone && is_synchronous(turn, cluster)
}

fn is_synchronous(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    election::electorate(turn, cluster).is_some_and(|voters| voters.includes(&turn.obs.me))
}

/// Resolves a lock on `initialize` that may be this member's. Another owner would show in its member document that it is bootstrapping. If no
/// member does for a whole lease, the lock is this member's. If two did bootstrap, the second would find another identifier in `initialize`.
fn in_doubt(turn: &mut Turn<'_>, cluster: &Cluster, since: crate::types::Moment) -> (Step, Why) {
    let obs = turn.obs;
    let wait: Duration = obs.settings.ttl + obs.settings.loop_wait;
    if somebody_creates(turn, cluster) || obs.now.since(since) < wait {
        return (Step::Rest, Why::InitializeLockInDoubt);
    }
    turn.memory.lifecycle.bootstrap.phase = Bootstrap::Locked;
    turn.memory.lifecycle.bootstrap.lock = cluster.initialize_revision;
    create(turn)
}

/// Withdraws another member's lock on `initialize` if its owner has died, because all members would otherwise wait forever. A bootstrapping member
/// shows that in its member document. The owner counts as dead if no member has done so for longer than a member key outlives its node.
fn abandoned(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let now = turn.obs.now;
    let revision = cluster.initialize_revision;
    if somebody_creates(turn, cluster) {
        turn.memory.lifecycle.bootstrap.lock_idle = None;
        return (Step::Rest, Why::WaitingForLeader);
    }
    let since = match turn.memory.lifecycle.bootstrap.lock_idle {
        Some((seen, since)) if seen == revision => since,
        Some(_) | None => now,
    };
    turn.memory.lifecycle.bootstrap.lock_idle = Some((revision, since));
    let until = since + turn.obs.settings.ttl + turn.obs.settings.loop_wait;
    match revision {
        Some(revision) if now >= until && turn.obs.tried.write.is_none() => {
            turn.memory.lifecycle.bootstrap.lock_idle = None;
            (
                Step::Write(Write::UnlockInitialize(revision)),
                Why::InitializeLockAbandoned,
            )
        }
        Some(_) | None => {
            if until > now {
                turn.wake_by(until);
            }
            (Step::Rest, Why::WaitingForLeader)
        }
    }
}

/// Whether another member is creating the cluster, or its server is starting or running.
fn somebody_creates(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let creating = |member: &Member| match member.state {
        Some(
            PgState::InitializingNewCluster
            | PgState::RunningCustomBootstrap
            | PgState::StartingAfterCustomBootstrap
            | PgState::Starting
            | PgState::Running,
        ) => true,
        // A standby cluster is created by cloning.
        Some(PgState::CreatingReplica) => turn.obs.settings.standby_cluster.is_some(),
        Some(
            PgState::InitdbFailed
            | PgState::CustomBootstrapFailed
            | PgState::StartFailed
            | PgState::Restarting
            | PgState::RestartFailed
            | PgState::Stopping
            | PgState::Stopped
            | PgState::StopFailed
            | PgState::Crashed,
        )
        | None => false,
    };
    cluster
        .members
        .values()
        .any(|member| member.name != turn.obs.me && creating(member))
}

fn create(turn: &Turn<'_>) -> (Step, Why) {
    match &turn.obs.settings.standby_cluster {
        Some(remote) => (
            Step::Start(Job::Clone {
                from: remote.clone(),
            }),
            Why::BootstrappingStandbyCluster,
        ),
        None => (Step::Start(Job::Bootstrap), Why::Bootstrapping),
    }
}

/// Completes this member's bootstrap: writes the documents and takes the key once the server runs, or cleans up after a failure.
pub(in crate::ha) fn finish(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    let obs = turn.obs;
    if is_led_by_another(turn, cluster) {
        turn.memory.lifecycle.bootstrap.phase = Bootstrap::None;
    }
    match turn.memory.lifecycle.bootstrap.phase {
        Bootstrap::None | Bootstrap::Locking | Bootstrap::InDoubt(_) => return PASS,
        Bootstrap::Failed => return Some(withdraw(turn, cluster)),
        Bootstrap::Locked => {
            // A standby cluster is created by cloning, and its server is started like any clone.
            let cloned = obs.settings.standby_cluster.is_some()
                && matches!(obs.postgres.directory, Directory::Present { .. });
            if !cloned {
                return PASS;
            }
            turn.memory.lifecycle.bootstrap.phase = Bootstrap::Ready;
        }
        Bootstrap::Ready => {}
    }
    if turn.leads {
        turn.memory.lifecycle.bootstrap.phase = Bootstrap::None;
        return PASS;
    }
    match (&obs.postgres.process, &obs.postgres.position) {
        (Process::Up, Some(Position::Primary { .. } | Position::Standby { .. })) => {
            Some(publish(turn, cluster))
        }
        (Process::Up, None) | (Process::Starting { .. }, _) => Some((Step::Rest, Why::Starting)),
        (Process::Down { .. }, _) => {
            yield_if_superseded(turn, cluster).or_else(|| Some(start_again(turn)))
        }
    }
}

/// Whether another member leads an initialised cluster. A name that an earlier cluster has left in the key does not count, because it has no member.
fn is_led_by_another(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    let leader = cluster.leader_member();
    leader.is_some_and(|leader| leader.name != turn.obs.me)
        && matches!(cluster.initialize, Initialize::Done(_))
}

/// Whether this member is creating the cluster and has yet to take its key. Until then its server may start and run as a primary without the key.
pub(in crate::ha) fn is_creating(turn: &Turn<'_>) -> bool {
    let Some(cluster) = turn.obs.last_known() else {
        return false;
    };
    // On Kubernetes other documents share the revision of `initialize`, so a new one alone is no reason to stop a server.
    let has_competitor = is_superseded(turn, cluster)
        && (cluster.system_id().is_some() || somebody_creates(turn, cluster));
    match turn.memory.lifecycle.bootstrap.phase {
        Bootstrap::Locked => !has_competitor && cluster.system_id().is_none(),
        Bootstrap::Ready => !has_competitor && !is_led_by_another(turn, cluster),
        Bootstrap::None | Bootstrap::Locking | Bootstrap::InDoubt(_) | Bootstrap::Failed => false,
    }
}

/// Whether `initialize` holds another member's lock or cluster. That happens if this member was away for so long that its own lock was withdrawn.
fn is_superseded(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    match &cluster.initialize {
        Initialize::InProgress => !has_lock(turn, cluster),
        Initialize::Done(theirs) => turn.system_id().is_some_and(|mine| mine != theirs),
        Initialize::Absent | Initialize::Invalid(_) => false,
    }
}

/// Decides for a member whose new cluster has been superseded by another member's.
fn yield_if_superseded(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if !is_superseded(turn, cluster) {
        return PASS;
    }
    Some(match (&cluster.initialize, turn.system_id()) {
        (Initialize::Done(theirs), Some(mine)) => {
            recovery::foreign(turn, mine.clone(), theirs.clone())
        }
        (_, _) => abandoned(turn, cluster),
    })
}

/// Starts the new cluster's server, which is down before this member has the key. A failed start is repeated after a pause.
fn start_again(turn: &mut Turn<'_>) -> (Step, Why) {
    if let Some(mark) = turn.obs.postgres.unusable.clone() {
        return (Step::Rest, Why::Unusable { mark });
    }
    let is_start = |job: &Job| matches!(job, Job::StartPrimary { .. } | Job::StartStandby { .. });
    if let Some(detail) = turn.failed(is_start) {
        turn.wake_in(recovery::RETRY_DELAY_MILLIS);
        let job = "starting the new cluster";
        return (Step::Rest, Why::JobFailed { job, detail });
    }
    let settings = &turn.obs.settings;
    match &settings.standby_cluster {
        Some(remote) => (
            Step::Start(Job::StartStandby { of: remote.clone() }),
            Why::StartingAsSecondary { of: named(remote) },
        ),
        None => (
            Step::Start(Job::StartPrimary {
                timeout: settings.start_time_limit(),
            }),
            Why::RestartingInPlace { crashed: true },
        ),
    }
}

fn publish(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let obs = turn.obs;
    if let Some(choice) = yield_if_superseded(turn, cluster) {
        return choice;
    }
    let mine = turn.system_id().cloned();
    let written = match (&cluster.initialize, &mine) {
        (Initialize::Done(_), _) | (_, None) => true,
        (Initialize::Absent | Initialize::InProgress | Initialize::Invalid(_), Some(_)) => false,
    };
    if turn.writes_fail() {
        return (Step::Rest, Why::CannotTakeKey);
    }
    if let Some(choice) = record_restore(turn, cluster) {
        return choice;
    }
    if let Some(mine) = mine
        && !written
    {
        return (Step::Write(Write::Initialize(mine)), Why::WritingInitialize);
    }
    if cluster.config.is_none() {
        return (Step::Write(Write::Config), Why::WritingConfig);
    }
    if obs.tried.acquire.is_none() {
        return turn.eligibility.acquire_or_rest(
            Route::Resume,
            Key::First,
            Why::InitializedCluster,
        );
    }
    turn.wake_in(500);
    (Step::Rest, Why::CannotTakeKey)
}

/// Records the first timeline of a cluster that was restored from its own backups, so that data which has survived is not rewound.
fn record_restore(turn: &Turn<'_>, cluster: &Cluster) -> Choice {
    let first = match turn.obs.postgres.position.as_ref()? {
        Position::Primary { timeline, .. } => *timeline,
        Position::Standby { timeline, .. } => Timeline(timeline.as_ref()?.0 + 1),
    };
    let settings = &turn.obs.settings;
    let is_restored =
        settings.restores_if_lost && settings.standby_cluster.is_none() && first > Timeline(1);
    let restored = Some((turn.system_id()?.clone(), first));
    (is_restored && cluster.primaries.restored != restored).then(|| {
        let primaries = Primaries {
            restored,
            ..cluster.primaries.clone()
        };
        (
            Step::Write(Write::Primaries(primaries.into())),
            Why::RecordingRestore,
        )
    })
}

/// Whether the lock in the store is the one under which this member creates the cluster.
fn has_lock(turn: &Turn<'_>, cluster: &Cluster) -> bool {
    cluster.initialize_revision.is_some()
        && cluster.initialize_revision == turn.memory.lifecycle.bootstrap.lock
}

fn withdraw(turn: &mut Turn<'_>, cluster: &Cluster) -> (Step, Why) {
    let obs = turn.obs;
    let detail = turn.memory.lifecycle.bootstrap.error.clone();
    let why = Why::BootstrapFailed { detail };
    if !matches!(obs.postgres.process, Process::Down { .. })
        && !matches!(obs.job, JobView::Running { .. })
    {
        return (stop(StopMode::Immediate, StopPurpose::Shutdown), why);
    }
    if cluster.initialize == Initialize::InProgress
        && has_lock(turn, cluster)
        && obs.tried.write.is_none()
        && let Some(lock) = turn.memory.lifecycle.bootstrap.lock
    {
        return (Step::Write(Write::UnlockInitialize(lock)), why);
    }
    let failure = !obs.stopping;
    (Step::Exit { failure }, why)
}
