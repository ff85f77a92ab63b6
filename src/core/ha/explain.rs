//! Explains in one sentence why a member is or is not the leader, and what it waits for.
//!
//! [`own`] explains this member by the reason of its last decision, which only it knows. [`of_other`] explains another member by the snapshot and
//! by its answer. Both are pure, like the rest of the core. The API and `ctl` only pass the result on.

use crate::cluster::{Cluster, Member, lag};
use crate::types::{MemberName, PgState, ReplicationState, Role};

use super::decision::Why;
use super::eligibility::{Eligibility, Route};
use super::observation::{Observation, PeerAnswer, Position};

/// The explanation of one member's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    pub member: MemberName,
    /// The member holds the leader key.
    pub leads: bool,
    /// Why the member is, or is not, the leader.
    pub sentence: String,
    /// What the member waits for, or `None` if it waits for nothing.
    pub waits_for: Option<String>,
}

impl Explanation {
    /// Adds a remark to the sentence.
    pub fn add(&mut self, remark: impl std::fmt::Display) {
        self.sentence = format!("{}; {remark}", self.sentence);
    }
}

/// Explains this member by the reason of its last decision.
#[must_use]
pub fn own(obs: &Observation, why: &Why) -> Explanation {
    let me = &obs.me;
    let held = obs.lease.is_some_and(|lease| obs.now < lease.expires);
    let leads = held && obs.cluster().is_none_or(|cluster| cluster.is_led_by(me));
    let other = obs
        .cluster()
        .and_then(|cluster| cluster.leader.as_ref())
        .filter(|leader| leader.name != *me);
    let words = why.words();
    let head = match other {
        _ if leads => format!("{me} is the leader"),
        Some(leader) => format!("{me} is not the leader ({} is)", leader.name),
        None => format!("{me} is not the leader"),
    };
    let is_idle = matches!(why, Why::Following { .. })
        && !obs.tags.nostream
        && matches!(obs.postgres.position, Some(Position::Standby { replication, .. }) if replication != Some(ReplicationState::Streaming));
    let remark = if is_idle {
        ", but does not stream from it"
    } else {
        ""
    };
    Explanation {
        member: me.clone(),
        leads,
        sentence: format!("{head}: {}{remark}", words.because()),
        waits_for: words.waits_for.map(|what| match words.until {
            Some(end) => format!(
                "{what}, for another {:.1} s",
                obs.now.until(end).as_secs_f64()
            ),
            None => what.into_owned(),
        }),
    }
}

/// Explains another member by the snapshot, and by its answer if it was asked. An `answer` of `Some(None)` means that it did not answer.
#[must_use]
pub fn of_other(
    cluster: &Cluster,
    member: &Member,
    answer: Option<Option<&PeerAnswer>>,
) -> Explanation {
    let leads = cluster.is_led_by(&member.name);
    let (because, waits_for) = if leads {
        leader_seen(member)
    } else {
        other_seen(cluster, member, answer.flatten())
    };
    let name = &member.name;
    let head = match &cluster.leader {
        _ if leads => format!("{name} is the leader"),
        Some(leader) => format!("{name} is not the leader ({} is)", leader.name),
        None => format!("{name} is not the leader"),
    };
    let silent = match answer {
        Some(None) => "; it does not answer here",
        Some(Some(_)) | None => "",
    };
    let mut explanation = Explanation {
        member: name.clone(),
        leads,
        sentence: format!("{head}: {because}{silent}"),
        waits_for,
    };
    if let Some(failure) = &member.last_failure {
        explanation.add(failure);
    }
    if let Some(problem) = &member.data_problem {
        explanation.add(problem);
    }
    explanation
}

fn leader_seen(member: &Member) -> (String, Option<String>) {
    match (member.role, member.state) {
        (Some(Role::Primary), Some(PgState::Running)) if member.cannot_serve.is_some() => (
            format!(
                "it holds the leader key, but {}",
                member.cannot_serve.as_deref().unwrap_or_default()
            ),
            None,
        ),
        (Some(Role::Primary), Some(PgState::Running)) => (
            "it holds the leader key and its PostgreSQL runs as primary".to_owned(),
            None,
        ),
        (Some(Role::StandbyLeader), Some(PgState::Running)) => (
            "it holds the leader key of a standby cluster and follows the remote primary"
                .to_owned(),
            None,
        ),
        (Some(Role::Promoted), _) => (
            "it holds the leader key and is being promoted".to_owned(),
            Some("the end of its promotion".to_owned()),
        ),
        (
            Some(
                Role::Primary
                | Role::StandbyLeader
                | Role::Replica
                | Role::Demoted
                | Role::Uninitialized,
            )
            | None,
            state,
        ) => (
            format!("it holds the leader key, but {}", describe_state(state)),
            Some("its PostgreSQL, or the end of its lease".to_owned()),
        ),
    }
}

fn other_seen(
    cluster: &Cluster,
    member: &Member,
    answer: Option<&PeerAnswer>,
) -> (String, Option<String>) {
    let published = Eligibility::of_document(member);
    let limit = published
        .goes_last(Route::Election)
        .or_else(|| published.bar(Route::Election))
        .or_else(|| Eligibility::of_answer(answer?).bar(Route::Election));
    let limited = limit.map(|why| match why {
        Why::CannotServe { because } => format!("it could not serve as leader: {because}"),
        Why::WatchdogUnusable => "its watchdog is required and unusable".to_owned(),
        why => why.words().because().to_owned(),
    });
    if member.state != Some(PgState::Running) {
        return (
            describe_state(member.state).to_owned(),
            Some("its PostgreSQL to run".to_owned()),
        );
    }
    let Some(leader) = &cluster.leader else {
        return without_leader(cluster, member, answer, limited);
    };
    if let Some(upstream) = cluster.missed_by(member) {
        return (
            format!("{upstream} has no replication connection from it"),
            Some(format!("a connection to {upstream}")),
        );
    }
    let follows = match (
        member.replication_state,
        lag::behind_leader_document(cluster, member),
    ) {
        (Some(ReplicationState::Streaming), Some(bytes)) => {
            format!("it streams from the cluster, {bytes} bytes behind")
        }
        (Some(ReplicationState::Streaming), None) => "it streams from the cluster".to_owned(),
        (Some(ReplicationState::InArchiveRecovery), _) => {
            "it restores WAL from the archive".to_owned()
        }
        (None, _) => format!("it runs, but does not stream from {}", leader.name),
    };
    let streams = member.replication_state == Some(ReplicationState::Streaming);
    let waits_for = (!streams).then(|| format!("WAL of {}", leader.name));
    (
        limited.map_or(follows.clone(), |limit| format!("{follows}, and {limit}")),
        waits_for,
    )
}

fn without_leader(
    cluster: &Cluster,
    member: &Member,
    answer: Option<&PeerAnswer>,
    limited: Option<String>,
) -> (String, Option<String>) {
    if let Some(limit) = limited {
        return (limit, Some("another member to lead".to_owned()));
    }
    if answer.is_some_and(|answer| !answer.in_recovery) {
        return (
            "it runs as primary and does not hold the leader key".to_owned(),
            Some("the leader key, or its PostgreSQL to stop".to_owned()),
        );
    }
    let timeline = answer
        .and_then(|answer| answer.timeline)
        .or(member.timeline);
    if let (Some(mine), Some(newest)) = (timeline, cluster.timeline())
        && mine < newest
    {
        return (
            format!("it is on timeline {mine}, the cluster's is {newest}"),
            Some("a leader to follow".to_owned()),
        );
    }
    let at = answer.map(|answer| answer.lsn).or(member.xlog_location);
    (
        at.map_or_else(
            || "nobody holds the leader key, and its position is unknown".to_owned(),
            |at| format!("nobody holds the leader key; it has WAL up to {at}"),
        ),
        Some("the outcome of the election".to_owned()),
    )
}

fn describe_state(state: Option<PgState>) -> &'static str {
    match state {
        Some(PgState::Running) => "its PostgreSQL runs, not as primary yet",
        Some(PgState::Starting | PgState::Restarting | PgState::StartingAfterCustomBootstrap) => {
            "its PostgreSQL is starting"
        }
        Some(PgState::Stopping) => "its PostgreSQL is stopping",
        Some(PgState::Stopped) => "its PostgreSQL is stopped",
        Some(PgState::Crashed) => "its PostgreSQL has crashed",
        Some(PgState::StartFailed | PgState::RestartFailed) => "its PostgreSQL cannot be started",
        Some(PgState::StopFailed) => "its PostgreSQL cannot be stopped",
        Some(PgState::CreatingReplica) => "it copies its data from another member",
        Some(PgState::InitializingNewCluster | PgState::RunningCustomBootstrap) => {
            "it creates the cluster"
        }
        Some(PgState::InitdbFailed | PgState::CustomBootstrapFailed) => {
            "it failed to create the cluster"
        }
        None => "the state of its PostgreSQL is unknown",
    }
}
