//! The long jobs that work on the data directory and the postmaster, one module per kind. They run beside the loop, may block on the disk, and may be
//! dropped at any await. They never write to the store.

mod archiving;
mod collations;
mod copy;
mod create;
mod declared;
mod import;
mod launch;
mod logical_slots;
mod meter;
mod opening;
mod outdated;
mod preparing;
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

use howdah_core::ha::decision::{Job, ReplaceReason, StopPurpose};
use howdah_core::ha::observation::{JobEnd, Upstream};
use howdah_core::secret::Secret;
use howdah_core::slots::LogicalSlot;
use howdah_core::types::{Lsn, MemberName, PgVersion, SystemId, Timeline};
use howdah_init::Guard;
use howdah_member::agent::job::Clearance;
use howdah_postgres::Settings;
use howdah_postgres::directory::lock::DirectoryLock;
use howdah_postgres::files::{introspect, render, write};
use howdah_postgres::process::Postmaster;
use howdah_support::causes;
use howdah_view::node::ViewSender;

use super::blocking_worker::BlockingWorker;
use super::instance::callbacks::CallbackRunner;
use super::instance::plan::{Plan, StartAs};
use super::instance::postmaster::Server;
use super::instance::wal::LastReplayed;
use super::job::{Ended, Reporter};
use super::tasks::citus::CoordinatorNotifier;
use crate::host::citus::event_queue::Phase;

/// How long a standby's start is waited for, unless `pg_ctl_timeout` is longer (spec/postgres-management.md §3.3).
const STANDBY_START_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the archive command may take for the WAL that a primary left behind.
const ARCHIVE_COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// How client sessions are ended when the server stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionShutdown {
    /// Sessions may finish their transactions first, for at most `drain_timeout`.
    Drained,
    /// Like `Drained`, and consumers of logical slots may catch up.
    DrainedForUpgrade,
    /// Sessions are ended at once, even within a transaction.
    Immediate,
}

/// Everything a job may use.
#[derive(Clone)]
pub(super) struct JobContext {
    pub(super) plan: Arc<Plan>,
    /// The configuration and the initial dynamic one, for a bootstrap that may take another from a backup. `None` if the store has one.
    pub(super) initial: Option<
        Arc<(
            howdah_config::Config,
            serde_json::Map<String, serde_json::Value>,
        )>,
    >,
    /// Runs the callbacks for events that happen within a job.
    pub(super) caller: CallbackRunner,
    pub(super) server: Server,
    pub(super) lock: DirectoryLock,
    pub(super) version: PgVersion,
    pub(super) clearance: Clearance,
    /// The time limit of the `pre_promote` command.
    pub(super) time_limit: Duration,
    /// How long clients may take to finish their transactions before a planned stop.
    pub(super) drain_timeout: Duration,
    /// How long a shutdown may prepare its stop.
    pub(super) shutdown_checkpoint_timeout: Duration,
    /// Whether the agent has been told to shut down.
    pub(super) is_stopping: tokio::sync::watch::Receiver<bool>,
    /// The standbys whose caches are warmed before this primary stops.
    pub(super) successors: Vec<super::tasks::prewarm::Successor>,
    /// The view that the API answers from.
    pub(super) view: ViewSender,
    pub(super) guard: Guard,
    /// The standby has replayed all that it received, and runs with the settings of `plan`.
    pub(super) is_caught_up: bool,
    /// The last start has failed, so the next one listens to the log for the reason.
    pub(super) has_failed_to_start: bool,
    /// The standby has ended by itself after each of its last starts.
    pub(super) keeps_ending: bool,
    /// The upstream in the configuration on disk, which a restart keeps.
    pub(super) restart_upstream: Option<Upstream>,
    /// The newest timeline that a standby started here may follow on its own, or `None` for any.
    pub(super) newest_history: Option<Timeline>,
    /// This agent has seen the server run, so the disk has not gone back in time.
    pub(super) has_run: bool,
    /// The timeline on which the server was a primary, if that is not known to be part of the cluster's history.
    pub(super) was_primary_on: Option<Timeline>,
    /// The position up to which the running standby has replayed.
    pub(super) replayed: Option<Lsn>,
    pub(super) last_replayed: LastReplayed,
    /// The standby's timeline, and the number that the store has reserved for its promotion.
    pub(super) reserved: Option<(Timeline, Timeline)>,
    /// The position that a standby has reported on this stopped primary's timeline.
    pub(super) sent_to_standbys: Option<Lsn>,
    /// The timeline on which this primary archives.
    pub(super) archives_on: Option<Timeline>,
    /// The leader's name, for the log.
    pub(super) leader: Option<MemberName>,
    /// The cluster's system identifier, according to the store.
    pub(super) system_id: Option<SystemId>,
    /// This member's record of its store and its peers, for a clone.
    pub(super) membership: Option<String>,
    /// The permanent logical slots of the configuration.
    pub(super) logical_slots: BTreeMap<String, LogicalSlot>,
    /// Notifies the Citus coordinator of this job's phases, if this member leads a worker group.
    pub(super) citus: Option<CoordinatorNotifier>,
    /// The workers on which the loop kills a dead server's leftover processes.
    pub(super) blocking_workers: [BlockingWorker; 2],
    /// Those processes, until they have exited.
    pub(super) exiting: Vec<howdah_postgres::process::Process>,
}

/// Frees the space that queries have taken on a server that is down, before anything else needs room.
pub(super) async fn free_temporary_files(settings: &Settings) {
    let settings = settings.clone();
    let _has_panicked = tokio::task::spawn_blocking(move || {
        howdah_postgres::directory::temporary::remove_if_down(&settings)
    })
    .await
    .is_err();
}

impl JobContext {
    /// Runs a job to its end.
    pub(super) async fn run(mut self, job: Job, reporter: Reporter) -> Ended {
        // A stop and a promotion act on a running server, which holds the directory's lock already.
        if !matches!(job, Job::Stop { .. } | Job::Promote) {
            // Wait for the loop's clean-up, which could mistake a new server for the last one's leftover processes.
            for blocking_worker in &self.blocking_workers {
                blocking_worker.settled().await;
            }
            // Killed processes may still be exiting, and PostgreSQL does not start until they have.
            let last = self.server.last().filter(Postmaster::is_dead_or_killed);
            for process in std::mem::take(&mut self.exiting).into_iter().chain(last) {
                process.exited().await;
            }
            if let Err(error) = self.lock.take(self.settings()).await {
                return JobEnd::Failed(error.to_string()).into();
            }
        }
        if matches!(
            job,
            Job::Bootstrap
                | Job::Clone { .. }
                | Job::Replace { .. }
                | Job::Rewind { .. }
                | Job::StartStandby { .. }
        ) {
            *howdah_core::mutex::lock(&self.last_replayed) = None;
        }
        if matches!(
            job,
            Job::StartPrimary { .. }
                | Job::StartStandby { .. }
                | Job::CheckDivergence { .. }
                | Job::CrashRecovery
                | Job::Rewind { .. }
        ) {
            free_temporary_files(self.settings()).await;
        }
        let result = match job {
            Job::Bootstrap => self.bootstrap().await,
            Job::Clone { from } => Box::pin(self.clone_server(&from, &reporter)).await,
            Job::StartPrimary { timeout } => {
                self.recovering(&reporter, self.start_primary(timeout, &reporter))
                    .await
            }
            Job::StartStandby { of } => {
                let starting = async {
                    self.rebuild_before_first_reader(&of, &reporter).await?;
                    self.start_standby(&of).await
                };
                self.recovering(&reporter, starting).await
            }
            Job::RestartToFollow { of } => self.restart_to_follow(&of, &reporter).await,
            Job::Promote => self.promote(&reporter).await,
            Job::Stop {
                mode,
                bound,
                checkpoint,
                purpose,
            } => {
                let stopped = self.stop(mode, bound, checkpoint, purpose, &reporter).await;
                if purpose == StopPurpose::DemoteCluster && stopped.is_ok() {
                    self.archive_through_shutdown().await;
                }
                stopped
            }
            Job::Restart { timeout, data } => self.restart(timeout, data, &reporter).await,
            Job::CopySlots { from, slots } => self.copy_slots(&from, &slots, &reporter).await,
            Job::CheckDivergence { with } => self.check_divergence(&with).await,
            Job::CrashRecovery => self.recovering(&reporter, self.crash_recovery()).await,
            Job::Rewind { from } => self.rewind(&from, &reporter).await,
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

    /// Notifies the Citus coordinator, if there is one to notify. The job continues whatever the outcome.
    pub(super) async fn notify_citus(&self, phase: Phase) {
        if let Some(notifier) = &self.citus {
            notifier.notify(phase).await;
        }
    }

    /// Returns the stopped server's value of a setting, or `None` if it is unset or empty. It asks PostgreSQL, because `custom_conf`, the original
    /// configuration file and `ALTER SYSTEM` count as well as this node's configuration.
    async fn setting_of_server(&self, name: &str) -> Option<String> {
        let layout = self
            .plan
            .layout(self.version, &StartAs::RunningPrimary, None);
        let asked = match write::write(self.settings(), &layout.wanted) {
            Ok(_) => introspect::value_by_files(self.settings(), name)
                .await
                .map_err(anyhow::Error::from),
            Err(error) => Err(error.into()),
        };
        let value = asked.unwrap_or_else(|error| {
            tracing::warn!(
                "cannot read {name} from the server's files, using the configured value: {error:#}"
            );
            let configured = layout.wanted.parameters.get(name);
            configured.unwrap_or_default().to_owned()
        });
        (!value.is_empty()).then_some(value)
    }
}

/// Lines of the password file for a connection.
fn passwords(
    address: &howdah_postgres::files::conninfo::Upstream,
    credentials: &howdah_postgres::Credentials,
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
