//! The lines of a story about a server that runs and does not serve.

use howdah_core::ha::observation::{Malfunction, Observation};
use howdah_core::leader_failure::{FailureReport, LeaderFailure};
use howdah_core::types::{Lsn, Moment};

use super::{name, secs};

/// Parses "malfunction logins", "malfunction commits", "malfunction replay", "malfunction none", "crash" (at the current time) and "stalled since 100"
/// (the running job). "ails b disk-hangs" is the failure report on a leader from the current time on, and "ails b no" ends it. With "here too",
/// this standby is no better off. "trial until 112" is a trial of this leader's disk, and "unheard b since 80" a host that has answered no roll call.
pub(crate) fn change(obs: &mut Observation, words: &[&str]) -> Result<(), String> {
    match words {
        ["malfunction", kind] => {
            obs.postgres.malfunction = match *kind {
                "logins" => Some(Malfunction::NoLogins("out of shared memory".to_owned())),
                "commits" => Some(Malfunction::CommitsHang),
                "replay" => Some(Malfunction::ReplayStuck { at: Lsn(900) }),
                "none" => None,
                other => return Err(format!("which malfunction is {other}?")),
            }
        }
        ["ails", who, word, rest @ ..] => {
            obs.settings.stall_failover_timeout = Some(secs("1.2")?);
            let failure_report = LeaderFailure::parse(word).map(|failure| FailureReport {
                failure,
                since: obs.now,
                is_shared: *rest == ["here", "too"],
            });
            match name(who) == obs.me {
                true => obs.failure_reports.own = failure_report,
                false => obs.failure_reports.leader = failure_report.map(|it| (name(who), it)),
            }
        }
        ["trial", "until", time] => obs.failure_reports.trial_until = Some(Moment(secs(time)?)),
        ["unheard", who, "since", time] => drop(obs.unheard.insert(name(who), Moment(secs(time)?))),
        ["crash"] => obs.postgres.crashed_at = Some(obs.now),
        ["crash", "with", megabytes, "MB"] => {
            obs.postgres.wal_to_recover = Some(super::number(megabytes)? << 20)
        }
        ["stalled", "since", time] => obs.job_stalled_since = Some(Moment(secs(time)?)),
        _ => return Err("what is wrong with the server?".to_owned()),
    }
    Ok(())
}
