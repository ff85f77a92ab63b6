//! The properties behind "one writer".

use std::time::Duration;

use howdah_core::cluster::{Initialize, WalLink};
use howdah_core::ha::decision::{Job, StopMode};
use howdah_core::ha::observation::{Directory, JobEnd, JobView, Outcome, Process};
use howdah_core::ha::waiting_commits::Freeze;
use howdah_core::ha::{ATTEMPTS, Ground, Step};
use howdah_core::types::{MemberName, Revision};

use crate::case::{Case, Property};

pub(crate) const PROPERTIES: &[Property] = &[
    (
        "a writer without a permit is being stopped",
        writer_is_stopped,
    ),
    ("a permit has its ground", permit_has_its_ground),
    ("a lease in good standing is a permit", lease_is_a_permit),
    ("the guards stay armed outside a pause", guards_stay_armed),
    (
        "no primary is started without a permit or the key",
        start_is_permitted,
    ),
    ("a standby takes only a vacant key", key_is_vacant),
    (
        "nobody is elected beside the primary of a pause",
        pause_has_ended,
    ),
    (
        "a leader does not rest without a required watchdog",
        watchdog_is_armed,
    ),
    (
        "a leader that hears no member keeps asking the store",
        isolation_is_noticed,
    ),
    ("an isolated leader holds its commits", commits_are_held),
    (
        "asking for failsafe promises does not delay that",
        asking_is_brief,
    ),
];

type Exception = (&'static str, fn(&Case<'_>) -> bool);

/// The cases in which a server that may write has no permit and is not being stopped. docs/guarantees.md explains each under the same words.
pub(crate) const EXCEPTIONS: &[Exception] = &[
    ("The agent is asking for the key.", |case| {
        let tried = &case.obs.tried;
        match case.step() {
            Step::Acquire => tried.acquire.is_none() && case.known().is_unlocked(),
            Step::Adopt => tried.acquire.is_none() && case.known().is_led_by(&case.obs.me),
            Step::Renew => tried.renew.is_none() && case.leads(),
            _ => false,
        }
    }),
    ("Init has frozen the server.", |case| {
        let has_run_out = case.obs.holder.frozen || is_revoked(case);
        has_run_out && (case.obs.lease.is_some() || case.obs.cluster().is_none())
    }),
    ("No other member could take the free key.", |case| {
        let has_competitors = case.known().system_id().is_some() && has_competitor(case);
        let is_unfit = !case.is_primary()
            || case.job().is_some()
            || case.obs.stopping
            || case.system_id().is_none()
            || case.system_id() != case.known().system_id();
        case.obs.cluster().is_some_and(|it| it.is_unlocked()) && !has_competitors && is_unfit
    }),
    ("Nothing shows that the server is a primary.", |case| {
        let postgres = &case.obs.postgres;
        let is_doubtful = match case.job() {
            Some(job) if !matches!(job, Job::Stop { .. }) => {
                !case.opens(job) && *job != Job::Bootstrap
            }
            Some(_) => false,
            None => {
                matches!(postgres.directory, Directory::Inaccessible(_))
                    && case.decision.memory.was_primary_on().is_none()
            }
        };
        postgres.position.is_none() && is_doubtful
    }),
    ("The stop has failed while the agent shuts down.", |case| {
        let has_failed = matches!(
            case.obs.job,
            JobView::Finished {
                job: Job::Stop { .. },
                end: JobEnd::Failed(_)
            }
        );
        has_failed && case.obs.stopping
    }),
];

/// Whether the store lists another member that may lead.
fn has_competitor(case: &Case<'_>) -> bool {
    let mut members = case.known().members.values();
    members.any(|it| it.name != case.obs.me && !it.tags.never_leads())
}

fn is_revoked(case: &Case<'_>) -> bool {
    let both = case
        .known()
        .tenure
        .as_ref()
        .zip(case.known().leader.as_ref());
    both.is_some_and(|(it, key)| it.leader == key.name && it.revoked == Some(key.revision))
}

fn lacks_permit(case: &Case<'_>) -> bool {
    // Forgetting the lease takes no time, and the decision after it is checked too.
    case.may_write() && case.decision.permit.ground().is_none() && *case.step() != Step::ForgetLease
}

fn is_being_stopped(case: &Case<'_>) -> bool {
    if matches!(case.step(), Step::Kill | Step::Start(Job::Stop { .. }))
        || case.obs.tried.killed.is_some()
    {
        return true;
    }
    let JobView::Running {
        job,
        shut_down_at,
        cancelled,
        ..
    } = &case.obs.job
    else {
        return false;
    };
    match job {
        // Clients are still served during the first part of a clean stop, so one counts only if it is cut short in time.
        Job::Stop {
            mode: StopMode::Fast,
            bound,
            ..
        } if shut_down_at.is_none() => match case.obs.lease {
            Some(lease) => case.decision.wake_at.is_some_and(|at| at < lease.expires),
            None => bound.is_some() && case.obs.cluster().is_none(),
        },
        Job::Stop { .. } => true,
        Job::Promote => !case.is_open() && (*cancelled || *case.step() == Step::CancelJob),
        _ => false,
    }
}

/// The exception that this decision relies on.
pub(crate) fn exception(case: &Case<'_>) -> Option<&'static str> {
    if !lacks_permit(case) || is_being_stopped(case) {
        return None;
    }
    let (name, _) = EXCEPTIONS.iter().find(|(_, applies)| applies(case))?;
    Some(name)
}

fn writer_is_stopped(case: &Case<'_>) -> Option<bool> {
    lacks_permit(case).then(|| is_being_stopped(case) || exception(case).is_some())
}

/// Whether the lease on record leaves time for a stop, and the members' lease has not run out.
fn lease_lasts(case: &Case<'_>) -> bool {
    let obs = case.obs;
    obs.lease
        .is_some_and(|it| obs.now + obs.settings.stop_margin < it.expires)
        && !obs.holder.frozen
        && !(obs.cluster().is_some() && is_revoked(case))
}

fn has_good_lease(case: &Case<'_>) -> bool {
    lease_lasts(case)
        && (case.leads() || case.obs.cluster().is_none())
        && case.obs.tried.renew != Some(Outcome::Refused)
}

fn permit_has_its_ground(case: &Case<'_>) -> Option<bool> {
    let (obs, known) = (case.obs, case.known());
    Some(match case.decision.permit.ground()? {
        Ground::Lease | Ground::MembersLease => has_good_lease(case),
        Ground::Failsafe => {
            let is_taken = obs
                .cluster()
                .is_some_and(|it| !it.is_unlocked() && !case.leads());
            lease_lasts(case) && !is_taken && obs.failsafe.agreed_until > Some(obs.now)
        }
        Ground::Pause => {
            obs.settings.pause
                && (obs.lease.is_none() || known.primaries.unleased.contains_key(&obs.me))
        }
        Ground::Bootstrap => match &known.initialize {
            Initialize::Absent | Initialize::Invalid(_) => true,
            // The store of the stories gives this member's claim revision 1.
            Initialize::InProgress => known.initialize_revision == Some(Revision(1)),
            Initialize::Done(theirs) => {
                case.system_id().is_none_or(|mine| mine == theirs)
                    && known.leader_member().is_none_or(|it| it.name == obs.me)
            }
        },
    })
}

fn lease_is_a_permit(case: &Case<'_>) -> Option<bool> {
    (has_good_lease(case) && case.known().is_led_by(&case.obs.me))
        .then(|| case.decision.permit.ground().is_some())
}

fn guards_stay_armed(case: &Case<'_>) -> Option<bool> {
    let (obs, permit) = (case.obs, case.decision.permit);
    (case.may_write() && !obs.settings.pause).then(|| {
        permit.needs_guards(obs)
            && permit.fence_at(Duration::ZERO) == obs.lease.map(|it| it.expires)
    })
}

/// A job that begins under the key checks the permit's deadline itself, right before the server opens.
fn start_is_permitted(case: &Case<'_>) -> Option<bool> {
    let opens = matches!(case.step(), Step::Start(job) if case.opens(job))
        && (case.is_down() || case.is_standby());
    opens.then(|| case.decision.permit.ground().is_some() || case.leads())
}

fn key_is_vacant(case: &Case<'_>) -> Option<bool> {
    let (obs, known) = (case.obs, case.known());
    case.is_elected().then(|| {
        let is_bound = obs
            .failsafe
            .promise
            .as_ref()
            .is_some_and(|it| obs.now < it.until);
        let is_out = known.leader.as_ref().is_none_or(|key| {
            let death = obs.death.as_ref().filter(|it| it.of == key.name);
            let has_died = death.is_some_and(|it| key.session.as_ref() == Some(&it.session));
            let is_cut_off = obs
                .postgres
                .receive_stop
                .is_some_and(|it| it.done && known.sync.revision == Some(it.from));
            has_died || is_revoked(case) || is_cut_off
        });
        is_out && !is_bound
    })
}

fn pause_has_ended(case: &Case<'_>) -> Option<bool> {
    let mut listed = case.known().primaries.unleased.keys();
    (case.is_elected() && !case.is_forced())
        .then(|| listed.all(|name| *name == case.obs.me || is_cut_off(case, name)))
}

/// Whether this member and a quorum of other voters have stopped confirming the commits of `primary`.
fn is_cut_off(case: &Case<'_>, primary: &MemberName) -> bool {
    let (obs, sync) = (case.obs, &case.known().sync);
    let Some(receive_stop) = obs.postgres.receive_stop.filter(|it| it.done) else {
        return false;
    };
    let others = obs.peers.iter().flatten().filter(|peer| {
        let link = peer.answer.as_ref().map(|it| it.wal_link);
        sync.standbys.contains(&peer.name) && link == Some(WalLink::Stopped(receive_stop.from))
    });
    sync.leader.as_ref() == Some(primary)
        && sync.revision == Some(receive_stop.from)
        && sync.standbys.contains(&obs.me)
        && others.count() >= sync.quorum as usize
}

/// Whether the turn ends with a server that may take writes under the store's lease, and that no job works on.
fn rests_as_leader(case: &Case<'_>) -> bool {
    let obs = case.obs;
    *case.step() == Step::Rest
        && case.decision.permit.ground() == Some(Ground::Lease)
        && case.is_open()
        && obs.postgres.process == Process::Up
        && case.job().is_none()
        && !obs.settings.pause
        && !obs.stopping
        && obs.tried.killed.is_none()
}

/// Whether the store has answered every request of this turn, and has applied every write.
fn store_works(case: &Case<'_>) -> bool {
    let tried = &case.obs.tried;
    case.obs.cluster().is_some()
        && [tried.renew, tried.write]
            .iter()
            .flatten()
            .all(|it| *it == Outcome::Done)
}

fn watchdog_is_armed(case: &Case<'_>) -> Option<bool> {
    let obs = case.obs;
    (rests_as_leader(case) && store_works(case) && obs.settings.watchdog_required)
        .then_some(obs.watchdog.is_ready)
}

/// Whether this primary rests although it hears none of the members that could replace it.
fn rests_alone(case: &Case<'_>) -> bool {
    let obs = case.obs;
    rests_as_leader(case)
        && case.is_primary()
        && obs.settings.standby_cluster.is_none()
        && obs.heard.members.or(obs.heard.standbys).is_none()
        && has_competitor(case)
}

fn isolation_is_noticed(case: &Case<'_>) -> Option<bool> {
    let soon = case.obs.now + Duration::from_secs(1);
    (rests_alone(case) && store_works(case))
        .then(|| case.decision.wake_at.is_some_and(|at| at <= soon))
}

fn commits_are_held(case: &Case<'_>) -> Option<bool> {
    let obs = case.obs;
    let is_unanswered = obs.cluster().is_none() || obs.tried.renew == Some(Outcome::Unknown);
    let is_isolated = is_unanswered
        && obs.now.since(obs.heard.store.max(Some(obs.lease?.sent))?) >= Duration::from_secs(2);
    (rests_alone(case) && is_isolated && obs.tried.names.is_none() && !case.has_set_names)
        .then(|| case.decision.memory.freeze() == Freeze::AtOnce)
}

fn asking_is_brief(case: &Case<'_>) -> Option<bool> {
    let Step::AskFailsafe { targets } = case.step() else {
        return None;
    };
    let is_exposed =
        case.obs.heard.members.is_none() && case.decision.memory.freeze() != Freeze::AtOnce;
    (is_exposed && has_competitor(case)).then(|| {
        targets
            .iter()
            .all(|it| it.time_limit * ATTEMPTS <= Duration::from_secs(2))
    })
}
