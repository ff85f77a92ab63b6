//! Local requests from the REST API: restart and reinitialize (spec/ha.md §10).

use crate::cluster::Cluster;
use crate::ha::decision::{Data, Job, Refused, ReplaceReason, Step, StopMode, StopPurpose, Why};
use crate::ha::facts::upstream::{as_upstream, named};
use crate::ha::lifecycle::bootstrap;
use crate::ha::observation::{JobView, Process, Request};
use crate::ha::sync;
use crate::ha::turn::{Choice, PASS, Turn, stop};

use super::revive;

/// Answers the oldest request, then begins what was accepted.
pub(in crate::ha) fn serve(turn: &mut Turn<'_>, cluster: &Cluster) -> Choice {
    if let Some(accepted) = turn.memory.roles.request.accepted.clone() {
        let choice = begin(turn, cluster, &accepted);
        if turn.memory.roles.request.accepted.is_none() {
            turn.memory.sync.end_leaving();
        }
        return choice;
    }
    let request = turn.obs.requests.first()?;
    if let Request::Restart { data, .. } = request
        && *data == Data::Present
        && revive::is_due(turn)
    {
        return Some(revive::start(turn, cluster, request));
    }
    let result = judge(turn, cluster, request);
    if result.is_ok() {
        turn.memory.roles.request.accepted = Some(request.clone());
    }
    Some((
        Step::Answer { result },
        Why::Answering {
            accepted: result.is_ok(),
        },
    ))
}

fn judge(turn: &Turn<'_>, cluster: &Cluster, request: &Request) -> Result<(), Refused> {
    if matches!(turn.obs.job, JobView::Running { .. }) {
        return Err(Refused::JobRunning);
    }
    match request {
        // Only the leader restarts with restored or upgraded data, because the other members follow only the leader.
        Request::Restart { data, .. } if *data != Data::Present && !turn.leads => {
            Err(Refused::NotLeader)
        }
        Request::Restart { .. } => match turn.obs.postgres.process {
            Process::Up | Process::Starting { .. } => Ok(()),
            Process::Down { .. } => Err(Refused::NotRunning),
        },
        Request::Reinitialize { .. } => match turn.leader(cluster) {
            None => Err(Refused::NoLeader),
            Some(leader) if leader.name == turn.obs.me => Err(Refused::IAmLeader),
            Some(_) => Ok(()),
        },
    }
}

fn begin(turn: &mut Turn<'_>, cluster: &Cluster, request: &Request) -> Choice {
    let postgres = &turn.obs.postgres;
    // The permit may have ended since the request was accepted.
    let must_stay_down = matches!(postgres.process, Process::Down { .. })
        && !postgres.standby_configured
        && turn.permit.ground().is_none();
    match request {
        Request::Restart { data, .. }
            if (*data != Data::Present || must_stay_down) && !turn.leads =>
        {
            turn.memory.roles.request.accepted = None;
            PASS
        }
        Request::Restart { .. } if revive::is_due(turn) => {
            Some(revive::start(turn, cluster, request))
        }
        Request::Restart { timeout, data } => {
            if let Some(choice) = sync::leave(turn, cluster) {
                return Some(choice);
            }
            turn.memory.roles.request.accepted = None;
            turn.memory.roles.request.start_limit = *timeout;
            let timeout = timeout.unwrap_or(turn.obs.settings.start_time_limit());
            let job = Job::Restart {
                timeout,
                data: *data,
            };
            Some((Step::Start(job), Why::Restarting))
        }
        Request::Reinitialize { from_leader, .. } => {
            let leader = cluster
                .leader_member()
                .filter(|leader| leader.name != turn.obs.me && turn.vacancy.is_none());
            let preferred = match from_leader {
                true => None,
                false => bootstrap::clone_source(turn, cluster, leader),
            };
            let Some(from) = preferred.or_else(|| as_upstream(leader?)) else {
                turn.memory.roles.request.accepted = None;
                return PASS;
            };
            match turn.obs.postgres.process {
                Process::Up | Process::Starting { .. } => sync::leave(turn, cluster).or(Some((
                    stop(StopMode::Immediate, StopPurpose::Maintenance),
                    Why::StoppingToReinitialize,
                ))),
                Process::Down { .. } => {
                    turn.memory.roles.request.accepted = None;
                    turn.memory.planned.allow_start_in_pause();
                    let because = match from_leader {
                        true => ReplaceReason::RequestedFromLeader,
                        false => ReplaceReason::Requested,
                    };
                    let why = Why::Recloning {
                        from: named(&from),
                        because,
                    };
                    Some((Step::Start(Job::Replace { from, because }), why))
                }
            }
        }
    }
}
