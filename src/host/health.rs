//! Collects what shows whether the local server serves its clients, and whether its jobs advance or keep failing.

use std::rc::Rc;

use howdah_core::cluster::Failure;
use howdah_core::ha::decision::{Data, Job};
use howdah_core::ha::observation::{JobEnd, Malfunction, Process};
use howdah_core::timestamps;
use howdah_core::types::Moment;
use howdah_postgres::protocol::ready::Readiness;
use howdah_postgres::wal::recovery::Recovery;
use howdah_support::clock;

use super::instance::logins::{CheckedServer, LoginCheck};
use super::instance::progress::{JobWatch, LOOK_INTERVAL, ReplayWatch};
use super::instance::stall_probe::{LocalProbe, Subject};
use super::{Agent, FILE_IO_TIMEOUT, Host};

/// The most characters of a failure's message that are published. Every member reads them, and the log has the rest.
const MAX_MESSAGE_CHARS: usize = 600;

/// Longer than the longest pause between two starts.
const RELAPSE_TIME: std::time::Duration = std::time::Duration::from_secs(120);

pub(super) struct Health {
    pub(super) logins: LoginCheck,
    pub(super) probe: Rc<LocalProbe>,
    replay: ReplayWatch,
    job: Option<JobWatch>,
    /// When the standby was last started after it had ended by itself.
    revived_at: Option<Moment>,
    pub(super) last_failure: Option<Failure>,
    pub(super) checksum_failures: super::damage::ChecksumFailures,
}

impl Health {
    pub(super) fn start(probe: Rc<LocalProbe>) -> Health {
        Health {
            probe,
            logins: LoginCheck::start(),
            replay: ReplayWatch::default(),
            job: None,
            revived_at: None,
            last_failure: None,
            checksum_failures: Default::default(),
        }
    }

    /// Records a start of the standby, and returns whether it has ended by itself twice in short succession.
    pub(super) fn note_standby_start(&mut self, has_ended: bool) -> bool {
        let now = clock::now();
        let before = std::mem::replace(&mut self.revived_at, has_ended.then_some(now));
        has_ended && before.is_some_and(|at| now.since(at) < RELAPSE_TIME)
    }

    /// Keeps a job's failure until the same step succeeds.
    pub(super) fn note_job(&mut self, job: &Job, end: &JobEnd, is_running: bool) {
        let step = job.name();
        let before = self.last_failure.as_ref().filter(|it| it.step == step);
        match end {
            // Every running standby's comparison fails when the leader has just died, and a member serves without its copies of slots.
            JobEnd::Failed(_)
                if is_running
                    && matches!(job, Job::CheckDivergence { .. } | Job::CopySlots { .. }) => {}
            JobEnd::Failed(message) => {
                self.last_failure = Some(Failure {
                    step: step.to_owned(),
                    message: shortened(&howdah_support::causes::without_output(message)),
                    count: before.map_or(0, |it| it.count) + 1,
                    at: timestamps::iso_utc(clock::wall()),
                });
            }
            JobEnd::Done | JobEnd::StoppedAt(_) if before.is_some() => self.last_failure = None,
            JobEnd::Done | JobEnd::StoppedAt(_) | JobEnd::Cancelled => {}
        }
    }
}

/// The message on one line. A long one loses its middle, because tools print their error last.
fn shortened(message: &str) -> String {
    let line: Vec<char> = message
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .chars()
        .collect();
    if line.len() <= MAX_MESSAGE_CHARS {
        return line.into_iter().collect();
    }
    let (first, last) = (
        &line[..MAX_MESSAGE_CHARS / 3],
        &line[line.len() - MAX_MESSAGE_CHARS * 2 / 3..],
    );
    first.iter().chain(&[' ', '…', ' ']).chain(last).collect()
}

impl Host {
    /// Returns what keeps the server from serving its clients, after `process` has been observed.
    pub(super) fn observe_malfunction(
        &mut self,
        agent: &mut Agent,
        process: Process,
    ) -> Option<Malfunction> {
        let instance = &self.instance;
        let is_left_alone = matches!(
            agent.job.running(),
            None | Some(Job::CheckDivergence { .. })
        );
        let is_open = process == Process::Up
            && instance.files.readiness == Some(Readiness::Accepting)
            && is_left_alone;
        let postmaster = (instance.postmaster.as_ref())
            .filter(|it| is_open && !agent.monitors.members_lease.has_frozen(|| it.is_stopped()));
        self.health.probe.set_subject(Subject {
            plan: instance.plan(),
            postmaster: postmaster.cloned(),
            free_space: agent
                .settings
                .candidate_checks
                .then_some(agent.settings.candidate_free_space),
        });
        let logins = self
            .health
            .logins
            .check(postmaster.map(|postmaster| CheckedServer {
                postmaster: postmaster.clone(),
                settings: instance.plan().effective.settings.clone(),
                answer_timeout: agent.settings.primary_answer_timeout,
            }));
        let Some((postmaster, sample)) = postmaster.zip(instance.sample.as_ref()) else {
            self.health.replay = ReplayWatch::default();
            return logins;
        };
        // Another way has led to a working server.
        if !sample.in_recovery || sample.replication_state().is_some() {
            self.health.last_failure = None;
        }
        let replay = self.health.replay.look(sample, postmaster);
        if self.health.replay.is_undecided() {
            agent.wake_by(clock::now() + LOOK_INTERVAL);
        }
        logins.or(replay)
    }

    /// See [`howdah_core::ha::observation::Local::wal_to_recover`].
    pub(super) async fn wal_to_recover(&mut self, agent: &Agent, process: Process) -> Option<u64> {
        let plan = self.instance.plan();
        let awaits_standbys = plan.synchronous && agent.settings.synchronous_commit;
        if process != (Process::Down { crashed: true }) || !agent.lead.is_held() || !awaits_standbys
        {
            return None;
        }
        let (control, version) = (self.instance.control.clone()?, self.instance.version());
        let measuring =
            move || Recovery::ahead(&plan.effective.settings, version, &control).bytes();
        let limit = agent.budget(FILE_IO_TIMEOUT);
        self.instance
            .blocking_worker
            .run(limit, measuring)
            .await
            .ok()
    }

    /// See [`howdah_core::ha::Observation::job_stalled_since`].
    pub(super) fn job_stalled_since(&mut self, agent: &mut Agent) -> Option<Moment> {
        let mut watch = self.health.job.take().unwrap_or_default();
        let since = match (agent.job.running()?, &self.instance.postmaster) {
            (Job::Promote, Some(postmaster)) if agent.job.is_promoting() => {
                watch.promotion(postmaster, agent.settings.start_time_limit())
            }
            (
                Job::Restart {
                    data: Data::Upgraded,
                    ..
                },
                _,
            ) => watch.upgrade(&self.instance.files.real_path),
            _ => return None,
        };
        self.health.job = Some(watch);
        agent.wake_by(clock::now() + LOOK_INTERVAL);
        Some(since)
    }
}
