//! Variants of the core, each with one deliberate bug. The tests check that the simulator detects every one of them.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::Initialize;
use howdah_core::ha::decision::{Decision, Job, Step, StopMode, StopPurpose, Why, Write};
use howdah_core::ha::observation::{
    Connection, Directory, JobView, Observation, Peer, Position, Process, StandbyNames, StoreView,
    Synchronous, Upstream,
};
use howdah_core::ha::{Memory, decide};
use howdah_core::slots::DesiredSlots;
use howdah_core::types::{Lsn, MemberName, Moment, PgState};

/// Believes that its lease never ends.
pub(crate) fn endless_lease(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let Some(lease) = obs.lease.as_mut() {
        lease.expires = lease.expires + Duration::from_secs(3600);
    }
    decide(&obs, memory)
}

/// Uses its lease for the full `ttl`, although the store may end it earlier.
pub(crate) fn trusts_the_store(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let Some(lease) = obs.lease.as_mut() {
        lease.expires = lease.sent + obs.settings.ttl;
    }
    decide(&obs, memory)
}

/// Ignores the other members' answers before it takes the leader key.
pub(crate) fn asks_nobody(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let Some(peers) = obs.peers.as_mut() {
        for peer in peers {
            *peer = Peer {
                name: peer.name.clone(),
                answer: None,
                state: Some(PgState::Stopped),
                error: None,
            };
        }
    }
    decide(&obs, memory)
}

/// Follows the leader without comparing histories.
pub(crate) fn compares_nothing(obs: &Observation, memory: &Memory) -> Decision {
    let mut decision = decide(obs, memory);
    let leader = obs
        .cluster()
        .and_then(|cluster| cluster.leader_member())
        .and_then(|member| {
            Some(Upstream::Member {
                name: member.name.clone(),
                conn_url: member.conn_url.clone()?,
            })
        });
    if let (Step::Start(Job::CheckDivergence { .. } | Job::CrashRecovery), Some(of)) =
        (&decision.step, leader)
    {
        decision.step = match obs.postgres.process {
            Process::Down { .. } => Step::Start(Job::StartStandby { of }),
            Process::Up | Process::Starting { .. }
                if obs.postgres.follows.as_ref() != Some(&of) =>
            {
                Step::Follow(of)
            }
            Process::Up | Process::Starting { .. } => Step::Rest,
        };
    }
    decision
}

/// Promotes without the key.
pub(crate) fn promotes_without_the_key(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if let Why::LostBeforePromote | Why::LostDuring { job: "promote" } = decision.why {
        return Decision {
            step: Step::Rest,
            ..decision
        };
    }
    if decision.why == Why::Racing && obs.job == JobView::Idle {
        return Decision {
            step: Step::Start(Job::Promote),
            ..decision
        };
    }
    decision
}

/// Treats data from before an upgrade as the cluster's current data.
pub(crate) fn forgets_the_upgrade(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let (StoreView::Fresh(cluster), Directory::Present { system_id, .. }) =
        (&mut obs.store, &obs.postgres.directory)
        && let Some(mine) = system_id
        && cluster.predecessors().any(|it| it == *mine)
    {
        Arc::make_mut(cluster).initialize = Initialize::Done(mine.clone());
    }
    decide(&obs, memory)
}

/// Releases the leader key in a switchover as soon as PostgreSQL begins to stop.
pub(crate) fn releases_early(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if decision.why == Why::StoppingForSwitchover && obs.tried.release.is_none() {
        return Decision {
            step: Step::Release { publish: None },
            ..decision
        };
    }
    decision
}

/// Treats every switchover candidate as up to date.
pub(crate) fn hands_over_to_anybody(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if obs.lease.is_some() {
        let answers = obs.peers.iter_mut().flatten();
        for answer in answers.filter_map(|peer| peer.answer.as_mut()) {
            answer.lsn = Lsn(u64::MAX);
        }
    }
    decide(&obs, memory)
}

/// Hands the key to the member with the most WAL, ignoring `failover_priority`.
pub(crate) fn knows_no_priorities(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if obs.lease.is_some() {
        let answers = obs.peers.iter_mut().flatten();
        for answer in answers.filter_map(|peer| peer.answer.as_mut()) {
            answer.tags.failover_priority = None;
        }
    }
    decide(&obs, memory)
}

/// Does not notice that a standby has paused replay because its `max_connections` is too low.
pub(crate) fn makes_no_room(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.postgres.replay_paused = false;
    decide(&obs, memory)
}

/// Leads a standby cluster as if it were an independent cluster.
pub(crate) fn knows_no_standby_cluster(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.settings.standby_cluster = None;
    decide(&obs, memory)
}

/// Keeps running as a primary while another member holds the leader key.
pub(crate) fn ignores_the_other_leader(obs: &Observation, memory: &Memory) -> Decision {
    let mut decision = endless_lease(obs, memory);
    match decision.why {
        Why::SomebodyElseLeads { .. }
        | Why::KeyTaken { .. }
        | Why::KeyGone
        | Why::RenewalRefused => decision.step = Step::Rest,
        _ => {}
    }
    decision
}

/// Restarts a former primary as a primary, even if another member leads.
pub(crate) fn restarts_in_place(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if let Step::Start(Job::CheckDivergence { .. } | Job::CrashRecovery | Job::StartStandby { .. }) =
        decision.step
        && matches!(obs.postgres.process, Process::Down { .. })
        && !obs.postgres.standby_configured
    {
        let timeout = obs.settings.primary_start_timeout;
        return Decision {
            step: Step::Start(Job::StartPrimary { timeout }),
            ..decision
        };
    }
    decision
}

/// Lowers the quorum as soon as a voter is gone, before the remaining voters have the commits that only it had confirmed (spec/ha.md §13.3).
pub(crate) fn lowers_the_quorum_early(obs: &Observation, memory: &Memory) -> Decision {
    let mut decision = decide(obs, memory);
    let (Synchronous::Quorum { count, .. }, Some(cluster), Some(replication)) = (
        obs.settings.synchronous,
        obs.cluster(),
        obs.postgres.replication.as_ref(),
    ) else {
        return decision;
    };
    let connected = |name: &MemberName| {
        let streams = |standby: &Connection| standby.name == name.as_str();
        replication.standbys.iter().any(streams)
    };
    let mut sync = cluster.sync.clone();
    sync.standbys.retain(connected);
    let gone = sync.standbys.len() < cluster.sync.standbys.len();
    let forgotten = cluster
        .sync
        .standbys
        .iter()
        .all(|name| connected(name) || !replication.names.contains(name.as_str()));
    if decision.step == Step::Rest
        && obs.lease.is_some()
        && obs.tried.write.is_none()
        && cluster.sync.leader.as_ref() == Some(&obs.me)
        && gone
        && forgotten
    {
        let voters = u32::try_from(sync.standbys.len()).unwrap_or(0);
        sync.quorum = voters.saturating_sub(count);
        decision.step = Step::Write(Write::Sync(sync));
    }
    decision
}

/// Releases the commits that wait for a standby while the store is silent.
pub(crate) fn relaxes_without_the_store(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    let waits = obs
        .postgres
        .replication
        .as_ref()
        .is_some_and(|replication| !replication.names.is_empty());
    let primary = matches!(obs.postgres.position, Some(Position::Primary { .. }));
    if decision.step == Step::Rest
        && matches!(obs.store, StoreView::Silent { .. })
        && primary
        && waits
        && obs.tried.names.is_none()
    {
        return Decision {
            step: Step::SetSynchronousNames(StandbyNames::Managed(None)),
            ..decision
        };
    }
    decision
}

/// Keeps acknowledging commits while it is cut off from the store and from all members.
pub(crate) fn holds_nothing(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.settings.isolation_hold = false;
    decide(&obs, memory)
}

/// Releases the held commits before it is demoted, so that their clients get an answer.
pub(crate) fn lets_held_commits_go(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if matches!(decision.why, Why::LeaseEnds { .. }) && obs.tried.names.is_none() {
        return Decision {
            step: Step::SetSynchronousNames(StandbyNames::Configured),
            ..decision
        };
    }
    decision
}

/// Does not report that it cannot serve.
pub(crate) fn hides_its_failure(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.serving_problem = None;
    decide(&obs, memory)
}

/// Demotes itself whenever it cannot serve, with no limit on how often.
pub(crate) fn steps_down_again(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    let fails_since = obs.serving_problem.is_some() && matches!(decision.why, Why::Leading { .. });
    if fails_since && obs.now.since(obs.agent_since) > Duration::from_secs(10) {
        let job = Job::Stop {
            mode: StopMode::Fast,
            bound: None,
            checkpoint: true,
            purpose: StopPurpose::Switchover,
        };
        return Decision {
            step: Step::Start(job),
            why: Why::SteppingDown {
                because: "no space".to_owned(),
            },
            ..decision
        };
    }
    decision
}

/// Leads as if its watchdog worked.
pub(crate) fn ignores_the_watchdog(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    (obs.watchdog.is_ready, obs.watchdog.usable) = (true, true);
    decide(&obs, memory)
}

/// Races for the leader key although it is not a synchronous standby or lacks the votes.
pub(crate) fn leads_without_votes(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if matches!(decision.why, Why::NotSynchronous | Why::TooFewVotes { .. })
        && obs.tried.acquire.is_none()
    {
        return Decision {
            step: Step::Acquire,
            ..decision
        };
    }
    decision
}

/// Replaces a diverged data directory although the settings forbid it.
pub(crate) fn replaces_regardless(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.settings.may_remove_diverged = true;
    decide(&obs, memory)
}

/// Never tries to lead.
pub(crate) fn never_races(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    if decision.step == Step::Acquire {
        return Decision {
            step: Step::Rest,
            ..decision
        };
    }
    decision
}

/// Stops and starts PostgreSQL as if the cluster were not paused.
pub(crate) fn ignores_the_pause(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.settings.pause = false;
    decide(&obs, memory)
}

/// Asks only a majority of the members for a failsafe promise, instead of all.
pub(crate) fn asks_a_majority(obs: &Observation, memory: &Memory) -> Decision {
    let mut decision = decide(obs, memory);
    if let Step::AskFailsafe { targets } = &mut decision.step {
        let all = targets.len() + 1;
        targets.truncate(all / 2);
    }
    decision
}

/// Races for the leader key despite its failsafe promise to a leader.
pub(crate) fn breaks_its_word(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.failsafe.promise = None;
    decide(&obs, memory)
}

/// Ignores that it may have made a failsafe promise before the agent restarted.
pub(crate) fn forgets_its_word(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.agent_since = Moment(Duration::ZERO);
    decide(&obs, memory)
}

/// Assumes that failsafe mode is over as soon as the store says that it is off, although the leader may not know yet.
pub(crate) fn believes_that_all_have_heard(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let StoreView::Fresh(cluster) = &mut obs.store
        && !obs.settings.failsafe_mode
    {
        Arc::make_mut(cluster).failsafe = None;
    }
    decide(&obs, memory)
}

/// Races for the leader key although it is outside the failsafe topology, so that no leader would have asked it for a promise.
pub(crate) fn races_unasked(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let StoreView::Fresh(cluster) = &mut obs.store
        && let Some(topology) = &mut Arc::make_mut(cluster).failsafe
        && obs.lease.is_none()
    {
        topology.insert(obs.me.clone(), format!("http://{}:8008/patroni", obs.me));
    }
    decide(&obs, memory)
}

/// Drops the slots of members that do not stream from this node.
pub(crate) fn forgets_the_absent(slots: &mut DesiredSlots, _end: Lsn) {
    slots.slots.retain(|_, slot| slot.expected_active);
}

/// Advances every slot to the end of its own WAL.
pub(crate) fn keeps_no_wal(slots: &mut DesiredSlots, end: Lsn) {
    for slot in slots.slots.values_mut() {
        slot.advance_to = Some(end);
    }
}

/// Does not copy the leader's logical slots to its server.
pub(crate) fn copies_no_slots(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.postgres.missing_slots.clear();
    decide(&obs, memory)
}

/// Releases the leader key without killing a server that is blocked on its disk.
pub(crate) fn gives_up_without_killing(obs: &Observation, memory: &Memory) -> Decision {
    let decision = decide(obs, memory);
    match decision.step {
        Step::Kill => Decision {
            step: Step::Release { publish: None },
            ..decision
        },
        _ => decision,
    }
}

/// Promotes under the next number that it knows of, without asking the store for one.
pub(crate) fn reserves_no_timeline(obs: &Observation, memory: &Memory) -> Decision {
    let mut decision = decide(obs, memory);
    if let Why::ReservingTimeline { .. } = decision.why {
        decision.step = Step::Start(Job::Promote);
    }
    decision
}

/// Takes the key after a pause, although the last primary may not know that the pause is over.
pub(crate) fn forgets_the_paused_primary(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    if let StoreView::Fresh(cluster) = &mut obs.store {
        Arc::make_mut(cluster)
            .primaries
            .unleased
            .retain(|name, _| *name == obs.me);
    }
    decide(&obs, memory)
}

/// Neither looks for the published WAL in its own, nor asks its standbys what it has sent them.
pub(crate) fn trusts_its_disk(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.postgres.lacks = None;
    match obs.postgres.process {
        Process::Down { .. } if obs.lease.is_some() => asks_nobody(&obs, memory),
        _ => decide(&obs, memory),
    }
}

/// Uses a directory whose files do not belong together.
pub(crate) fn overlooks_damage(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.postgres.unusable = None;
    decide(&obs, memory)
}
