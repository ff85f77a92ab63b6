//! The limits of everything that can keep a cluster without a primary, and the way on when one has passed.
//!
//! [`limit`] is the table of the jobs. A limit applies while this member holds the leader key and the cluster is not paused. These are the waits
//! outside a job:
//!
//! | wait                                                 | limit                                    | way on                                    |
//! |------------------------------------------------------|------------------------------------------|-------------------------------------------|
//! | a primary that crashes, or recovers from a crash     | `primary_start_timeout` (`availability`) | another member leads                      |
//! | a primary that is up and does not serve              | `primary_answer_timeout` (same)          | another member leads, or it is restarted  |
//! | a disk that hangs                                    | `disk_timeout` (`disk`)                  | another member leads                      |
//! | a switchover's candidate that does not catch up      | 5 s, or 15 s if silent (`switchover`)    | the leader starts again                   |
//! | a member that has less WAL to replay                 | 1 s (`race`)                             | the election goes on without it           |
//! | a named, preferred or restarting member              | one `ttl` (`race`)                       | the election goes on without it           |
//! | a member with more WAL that does not take the key    | 3 s (`catch_up`)                         | its WAL is fetched                        |
//! | the same, if no WAL arrives                          | two `ttl` (`catch_up`)                   | the election goes on without it           |
//!
//! A wait for votes, for a member with acknowledged commits, or for a primary that may still take writes has no limit. Ending it would lose commits
//! or make two writers, so that is left to an operator's failover.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::ha::decision::{Data, Job, Step, StopMode, StopPurpose, Why};
use crate::ha::observation::HaSettings;
use crate::ha::turn::{Choice, PASS, Turn, stop};
use crate::types::Moment;

use super::recovery;

/// A promotion may be without progress for one `ttl`, but at least for this long.
const MIN_PROMOTION_STALL: Duration = Duration::from_secs(10);

/// An upgrade may be without progress for `primary_start_timeout`, but at least for this long.
const MIN_UPGRADE_STALL: Duration = Duration::from_secs(60);

/// What ends a job that does not end by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limit {
    /// The job runs before there is a cluster, so it keeps no member from leading.
    BeforeTheCluster,
    /// The job limits each of its own steps, and fails or escalates (`postgres::stop`, `agent::jobs::launch`).
    WithinTheJob,
    /// After this long, the key goes to a member that can lead. The job continues, because it opens no primary.
    ReleaseAfter(Duration),
    /// After `primary_start_timeout` the job is cancelled, if another member can lead.
    CancelRecovery,
    /// After this long without progress, the server is stopped. Another member leads if one can, and otherwise the server starts again.
    StopIfStalled(Duration),
    /// After this long without progress, the job is cancelled and the server starts again.
    CancelIfStalled(Duration),
}

/// The limit of each job.
fn limit(job: &Job, settings: &HaSettings) -> Limit {
    let start = settings.start_time_limit();
    match job {
        Job::Bootstrap => Limit::BeforeTheCluster,
        Job::Stop { .. }
        | Job::StartPrimary { .. }
        | Job::Restart {
            data: Data::Present | Data::Restored | Data::OnNewTimeline,
            ..
        } => Limit::WithinTheJob,
        Job::Restart {
            data: Data::Upgraded,
            ..
        } => Limit::CancelIfStalled(start.max(MIN_UPGRADE_STALL)),
        Job::Promote => Limit::StopIfStalled(settings.ttl.max(MIN_PROMOTION_STALL)),
        Job::CrashRecovery => Limit::CancelRecovery,
        Job::StartStandby { .. }
        | Job::RestartToFollow { .. }
        | Job::CheckDivergence { .. }
        | Job::CopySlots { .. }
        | Job::Rewind { .. }
        | Job::Clone { .. }
        | Job::Replace { .. } => Limit::ReleaseAfter(start),
    }
}

/// Takes the way on if the job that has run since `since` has passed its limit.
pub(in crate::ha) fn enforce(
    turn: &mut Turn<'_>,
    cluster: &Cluster,
    job: &Job,
    since: Moment,
    cancelled: bool,
) -> Choice {
    if !turn.leads || turn.paused() {
        return PASS;
    }
    let stalled = turn.obs.job_stalled_since;
    match limit(job, &turn.obs.settings) {
        Limit::BeforeTheCluster | Limit::WithinTheJob => PASS,
        Limit::CancelRecovery | Limit::CancelIfStalled(_) if cancelled => PASS,
        Limit::CancelRecovery => recovery::recovering(turn, cluster, since),
        Limit::CancelIfStalled(limit) => {
            let after = passed(turn, stalled?, limit)?;
            Some((
                Step::CancelJob,
                Why::JobStalled {
                    job: job.name(),
                    after,
                },
            ))
        }
        Limit::StopIfStalled(limit) => {
            let after = passed(turn, stalled?, limit)?;
            Some(
                match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
                    Err(targets) => (Step::AskPeers { targets }, Why::AskingCandidates),
                    Ok(able) => {
                        turn.memory.planned.step_down_if(!able.is_empty());
                        (
                            stop(StopMode::Immediate, StopPurpose::CannotLead),
                            Why::JobStalled {
                                job: job.name(),
                                after,
                            },
                        )
                    }
                },
            )
        }
        Limit::ReleaseAfter(limit) => {
            let after = passed(turn, since, limit).filter(|_| turn.obs.tried.release.is_none())?;
            match turn.able_to_lead(cluster, turn.candidates(cluster, None), None) {
                Err(targets) => Some((Step::AskPeers { targets }, Why::AskingCandidates)),
                Ok(able) if able.is_empty() => PASS,
                Ok(_) => Some((
                    Step::Release { publish: None },
                    Why::JobTooSlow {
                        job: job.name(),
                        after,
                    },
                )),
            }
        }
    }
}

/// The time since `since`, once it has reached `limit`.
fn passed(turn: &mut Turn<'_>, since: Moment, limit: Duration) -> Option<Duration> {
    let after = turn.obs.now.since(since);
    if after < limit {
        turn.wake_by(since + limit);
    }
    (after >= limit).then_some(after)
}

#[cfg(test)]
mod tests {
    /// The text of an item, from its first line to the brace that closes it.
    fn item<'a>(source: &'a str, first_line: &str) -> &'a str {
        let (_, rest) = source.split_once(first_line).unwrap();
        rest.split_once("\n}").unwrap().0
    }

    /// The compiler would accept a catch-all arm, behind which a new job could hide.
    #[test]
    fn every_job_has_a_row_of_its_own_in_the_table() {
        let table = item(include_str!("limits.rs"), "\nfn limit(");
        let variants = item(include_str!("../work.rs"), "pub enum Job {").lines();
        let jobs: Vec<String> = variants
            .filter_map(|line| line.strip_prefix("    "))
            .map(|line| line.chars().take_while(char::is_ascii_alphabetic).collect())
            .filter(|name: &String| !name.is_empty())
            .collect();
        assert!(jobs.len() >= 13, "{jobs:?}");
        for job in jobs {
            assert!(
                table.contains(&format!("Job::{job} ")),
                "{job} has no limit"
            );
        }
    }
}
