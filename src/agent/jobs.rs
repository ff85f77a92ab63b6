//! The long jobs: what happens to the data directory and the postmaster, one module per kind. They run beside the loop, where they may wait
//! for a disk, and may be dropped at any await; they never write to the store.

mod archiving;
mod copy;
mod create;
mod import;
mod launch;
mod logical_slots;
mod promoting;
mod rejoin;
mod restore;
mod seed;
mod source;
mod stop;
mod upgrade;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::causes;
use crate::citus::agenda::Phase;
use crate::config::Secret;
use crate::ha::decision::{Job, ReplaceReason, StopPurpose};
use crate::ha::observation::{JobEnd, Upstream};
use crate::init::Guard;
use crate::node::ViewSender;
use crate::postgres::directory::lock::DirectoryLock;
use crate::postgres::files::inquire;
use crate::postgres::process::Postmaster;
use crate::postgres::{Settings, files::render, files::write};
use crate::slots::LogicalSlot;
use crate::types::{MemberName, PgVersion, SystemId, Timeline};

use super::Authority;
use super::blocking_worker::BlockingWorker;
use super::instance::callbacks::Caller;
use super::instance::plan::{Plan, StartAs};
use super::instance::server::Server;
use super::job::{Ended, Gate, Reporter};
use super::tasks::citus::CoordinatorNotifier;

/// How long a standby's start is waited for, unless `pg_ctl_timeout` is longer (spec/postgres-management.md §3.3).
const STANDBY_START_LIMIT: Duration = Duration::from_secs(300);

/// For the archive command to take what a primary left behind.
const ARCHIVE_LIMIT: Duration = Duration::from_secs(600);

/// How the clients of a server that stops are parted from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sessions {
    /// They may end their transactions first, for `drain_timeout` at most.
    Drained,
    /// As `Drained`, and consumers of logical slots may catch up.
    DrainedForUpgrade,
    /// In the middle of whatever they do.
    CutOff,
}

/// Everything a job may use.
#[derive(Clone)]
pub(super) struct Work {
    pub(super) plan: Arc<Plan>,
    /// Calls back in the moments that are the jobs' own.
    pub(super) caller: Caller,
    pub(super) server: Server,
    pub(super) lock: DirectoryLock,
    pub(super) version: PgVersion,
    pub(super) authority: Authority,
    /// What a command that prepares a promotion may take.
    pub(super) patience: Duration,
    /// What clients get to end their transactions before a planned stop.
    pub(super) drain_timeout: Duration,
    /// What the API tells.
    pub(super) view: ViewSender,
    /// It was begun under a lease: without one no primary may be started by then.
    pub(super) leased: bool,
    pub(super) guard: Guard,
    /// The standby has replayed all that it received, and runs with the settings of `plan`.
    pub(super) is_caught_up: bool,
    /// Whom the configuration on disk follows: a restart keeps it.
    pub(super) restart_upstream: Option<Upstream>,
    /// The newest timeline that a standby started here may follow by itself; `None`: any.
    pub(super) newest_history: Option<Timeline>,
    /// The timeline on which the server was a primary, if that is not known to be part of the cluster's history.
    pub(super) was_primary_on: Option<Timeline>,
    /// Who leads, for the log.
    pub(super) leader: Option<MemberName>,
    /// The identifier of the cluster's data, as the store has it.
    pub(super) system_id: Option<SystemId>,
    /// The permanent logical slots of the configuration.
    pub(super) logical_slots: BTreeMap<String, LogicalSlot>,
    /// A worker's leader tells the coordinator what this job does.
    pub(super) citus: Option<CoordinatorNotifier>,
    /// Whether it has been cancelled.
    pub(super) gate: Gate,
    /// Where the loop ends what a server has left behind.
    pub(super) blocking_workers: [BlockingWorker; 2],
}

impl Work {
    /// Carries a job out.
    pub(super) async fn run(self, job: Job, reporter: Reporter) -> Ended {
        // A stop and a promotion act on a running server, which holds the directory's lock already.
        if !matches!(job, Job::Stop { .. } | Job::Promote) {
            // A new server must not be taken for what was left of the last.
            for blocking_worker in &self.blocking_workers {
                blocking_worker.settled().await;
            }
            // One that was killed may be on its way out; PostgreSQL does not start beside it.
            if let Some(last) = self.server.last().filter(Postmaster::is_doomed) {
                last.exited().await;
            }
            if let Err(error) = self.lock.take(self.settings()).await {
                return JobEnd::Failed(error.to_string()).into();
            }
        }
        let result = match job {
            Job::Bootstrap => self.bootstrap().await,
            Job::Clone { from } => self.copy_from(&from, None, &reporter).await,
            Job::StartPrimary { timeout } => self.start_primary(timeout).await,
            Job::StartStandby { of } => self.start_standby(&of).await,
            Job::RestartToFollow { of } => self.restart_to_follow(&of).await,
            Job::Promote => self.promote(&reporter).await,
            Job::Stop {
                mode,
                bound,
                checkpoint,
                purpose,
            } => {
                let stopped = self.stop(mode, bound, checkpoint, purpose, &reporter).await;
                if purpose == StopPurpose::DemoteCluster && stopped.is_ok() {
                    self.archive_the_end().await;
                }
                stopped
            }
            Job::Restart { timeout, data } => self.restart(timeout, data).await,
            Job::CopySlots { from, slots } => self.copy_slots(&from, &slots).await,
            Job::CheckDivergence { with } => self.check_divergence(&with).await,
            Job::CrashRecovery => self.crash_recovery().await,
            Job::Rewind { from } => self.rewind(&from).await,
            Job::Replace {
                from,
                because: ReplaceReason::Upgraded,
            } => self.follow_upgrade(&from, &reporter).await,
            Job::Replace { from, because } => self.replace(&from, because, &reporter).await,
        };
        result.unwrap_or_else(|error| JobEnd::Failed(causes::line(&error)).into())
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.plan.effective.settings
    }

    pub(super) fn postmaster(&self) -> Option<Postmaster> {
        self.server.find(self.settings())
    }

    /// Whatever comes of it, the job goes on.
    pub(super) async fn tell_citus(&self, phase: Phase) {
        if let Some(notifier) = &self.citus {
            notifier.tell(phase).await;
        }
    }

    /// What the stopped server here has for this setting; `None`: nothing, or an empty text. The configuration of this node is not all that
    /// it reads: `custom_conf`, the original configuration file and `ALTER SYSTEM` have a say, too.
    async fn setting_of_server(&self, name: &str) -> Option<String> {
        let layout = self
            .plan
            .layout(self.version, &StartAs::RunningPrimary, None);
        let asked = match write::write(self.settings(), &layout.wanted) {
            Ok(_) => inquire::value_by_files(self.settings(), name)
                .await
                .map_err(anyhow::Error::from),
            Err(error) => Err(error.into()),
        };
        let value = asked.unwrap_or_else(|error| {
            tracing::warn!(
                "the server's files do not tell its {name}, taking the configured one: {error:#}"
            );
            let configured = layout.wanted.parameters.get(name);
            configured.unwrap_or_default().to_owned()
        });
        (!value.is_empty()).then_some(value)
    }
}

/// Lines of the password file for a connection.
fn passwords(
    address: &crate::postgres::files::conninfo::Upstream,
    credentials: &crate::postgres::Credentials,
) -> Option<Secret> {
    let password = credentials
        .password
        .as_ref()
        .map(Secret::expose)
        .filter(|password| !password.is_empty())?;
    let lines = render::pgpass(
        &address.host,
        &address.port,
        credentials.username.as_deref().unwrap_or_default(),
        password,
    );
    Some(lines.into())
}
