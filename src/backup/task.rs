//! The backup task, which runs beside the loop. The leader makes the backups, and every member reads which ones exist. [`planning`] decides when a
//! backup is due and of which kind.
//!
//! Nothing here can delay a change of leader: pgBackRest runs at low priority, and a backup is cancelled as soon as this member stops leading.

mod admission;
mod archiver_status;
mod before_cutover;
mod delegate;
mod error;
mod extract;
pub mod followed_stanza;
mod in_place;
mod leading;
pub mod ownership;
mod removals;
mod reporting;
pub mod role;
mod setup;
mod standby;
mod storage_check;
mod tls_identity;
mod trial;
mod trial_schedule;
mod upkeep;
mod wal_backlog;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use chrono::{Local, TimeZone as _};
use howdah_config::Backup;
use howdah_core::backoff::Backoff;
use howdah_core::stanza::ownership::Standing;
use howdah_core::types::{SystemId, WallTime};
use howdah_member::agent::log_dedup::LogDedup;
use howdah_member::dcs::Dcs;
use howdah_member::task::{Task, update_report};
use howdah_postgres::Settings;
use howdah_support::{causes, clock};
use howdah_view::backups::inventory::{BackupInfo, Kind};
use howdah_view::backups::report::{BackupRequest, Backups, Report, RequestOutcome};
use howdah_view::backups::restore_spec::RestoreSpec;
use tokio::sync::{mpsc, oneshot, watch};

use crate::context::Context;
use crate::repository::history_cache::Histories;
use delegate::Delegate;
use error::BackupError;
use role::{is_responsible, responsibility_ended};

pub use self::setup::{REPLICA_METHOD, configure, follow_archive};

/// How often the repository's contents are read again. Other members or programs may change the repository too.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// The same while the first trial restore is awaited. The interval grows with the wait.
const FIRST_TRIAL_INTERVAL: Duration = Duration::from_secs(3);
/// How often the leader checks the state of WAL archiving.
const ARCHIVE_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The first and the longest delay before a retry after a failure.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(1800));

/// Starts the task, which ends with the agent. `backup_config` follows reloads of the configuration.
pub fn start(
    context: Context,
    store: Arc<dyn Dcs>,
    backup_config: watch::Receiver<Option<Arc<Backup>>>,
) -> Backups {
    let (report, reports) = watch::channel(Arc::default());
    let (config, doubts) = (backup_config.clone(), report.clone());
    context.start_worker(Task::BACKUP_DIRECTORY, async move |it| {
        storage_check::watch(config.clone(), it, doubts.clone()).await
    });
    let ((keeper, tls_identity), config) = (watch::channel(None), backup_config.clone());
    context.start_worker(Task::BACKUP_CERTIFICATE, async move |it| {
        tls_identity::keep(config.clone(), it.view, keeper.clone()).await
    });
    let (tasks, mut replica_requests) = mpsc::channel(4);
    let replica_worker = standby::ReplicaBackupWorker {
        backup_config: backup_config.clone(),
        context: context.clone(),
        tls_identity: tls_identity.clone(),
    };
    context.start_worker(Task::BACKUP_ON_REPLICA, async move |_| {
        replica_worker.run(&mut replica_requests).await
    });
    let delegate = Delegate {
        context: context.clone(),
        tls_identity: tls_identity.clone(),
    };
    let (extractions, mut requests) = mpsc::channel(4);
    let (config, progress) = (backup_config.clone(), report.clone());
    context.start_worker(Task::EXTRACTIONS, async move |it| {
        extract::serve(&mut requests, config.clone(), it, progress.clone()).await
    });
    let (takes, requests) = mpsc::channel(4);
    let ownership = ownership::start(
        context.clone(),
        store.clone(),
        backup_config.clone(),
        report.clone(),
        requests,
    );
    let (sender, requests) = mpsc::channel(16);
    let mut worker = BackupWorker {
        began: clock::now(),
        store,
        ownership,
        backup_config,
        context: context.clone(),
        delegate,
        report,
        requests,
        asked: None,
        failed: 0,
        failed_on_base: BTreeSet::new(),
        tried: None,
        misses_stanza: false,
        histories: Histories::default(),
        logged: LogDedup::default(),
        waits: LogDedup::default(),
        gaps: LogDedup::default(),
        unsaved: LogDedup::default(),
        saved: None,
        has_move_files: false,
        last_commits: upkeep::LastCommits::default(),
    };
    context.start_worker(Task::BACKUPS, async move |_| worker.run().await);
    Backups {
        report: reports,
        requests: sender,
        takes,
        extractions,
        tasks,
        tls_identity,
    }
}

struct BackupWorker {
    began: howdah_core::types::Moment,
    backup_config: watch::Receiver<Option<Arc<Backup>>>,
    context: Context,
    store: Arc<dyn Dcs>,
    delegate: Delegate,
    ownership: ownership::Ownership,
    report: watch::Sender<Arc<Report>>,
    requests: mpsc::Receiver<BackupRequest>,
    /// A pending request, and the channel on which its caller waits to learn whether it has begun.
    asked: Option<(LeaderRequest, oneshot::Sender<RequestOutcome>)>,
    /// How many attempts in a row have failed.
    failed: u32,
    /// The repositories whose next backup is a full one, because one that builds on another has failed. The fault may lie in that other backup,
    /// as when pgBackRest before 2.59.2 has stored the blocks of a file that `VACUUM` truncated meanwhile.
    failed_on_base: BTreeSet<u32>,
    /// The last trial restore on this member. It is kept here because pgBackRest before 2.41 cannot record it in the repository.
    tried: Option<TrialResult>,
    /// At the last reading, a repository lacked the stanza that it has had.
    misses_stanza: bool,
    histories: Histories,
    logged: LogDedup,
    /// Suppresses repeats of the log line about WAL that waits for the archive.
    waits: LogDedup,
    gaps: LogDedup,
    unsaved: LogDedup,
    /// The dynamic configuration that the last round tried to record.
    saved: Option<Arc<serde_json::Map<String, serde_json::Value>>>,
    last_commits: upkeep::LastCommits,
    /// The files of [`before_cutover`] have been written.
    has_move_files: bool,
}

/// A request that only the leader can serve.
#[derive(Debug)]
enum LeaderRequest {
    /// A backup of this kind, or of the kind that is due if `None`.
    Backup(Option<Kind>),
    /// A full backup, with a new stanza in each repository that has lost its own.
    NewRepository,
    /// A restore in place to an earlier moment.
    Restore(RestoreSpec),
    /// Whether the backup with this label is exempt from expiry.
    Keep(String, bool),
}

/// The result of a trial restore.
#[derive(Debug)]
struct TrialResult {
    repository: u32,
    label: String,
    at: WallTime,
    /// What is wrong with the backup, or `None` if the trial succeeded.
    reason: Option<String>,
}

impl TrialResult {
    fn is_of(&self, made: &BackupInfo) -> bool {
        (self.repository, &self.label) == (made.repository, &made.label)
    }
}

impl BackupWorker {
    async fn run(&mut self) {
        // Clean up after an agent that was killed during a restore, or after a panic.
        update_report(&self.report, |report| report.running = None);
        self.no_restore("the task has failed; see the leader's log");
        let settings = self.context.settings();
        in_place::clear(&settings).await;
        before_cutover::clear(&settings);
        loop {
            let backup_config = self.backup_config.borrow_and_update().clone();
            let Some(backup) = backup_config else {
                self.report.send_replace(Arc::default());
                if self.backup_config.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let settings = self.context.settings.borrow_and_update().clone();
            let backup = self.present(backup);
            let done = self.round(&backup, &settings).await;
            let pause = self.judge(&backup, done);
            if !self.rest(pause, backup.is_of_move).await {
                return;
            }
        }
    }

    /// Reports the result of a round, logs an error unless it is a repeat, and returns how long to wait before the next round. `done` is `Ok(true)`
    /// if this member is responsible for the backups.
    fn judge(&mut self, backup: &Backup, done: Result<bool, BackupError>) -> Duration {
        let on_duty = matches!(done, Ok(true));
        let trouble = done.err().map(|trouble| causes::line(&trouble.into()));
        if let Some((_, reply)) = self.asked.take() {
            let taken = match &trouble {
                Some(trouble) => RequestOutcome::Trouble(trouble.clone()),
                None => RequestOutcome::NotLeader,
            };
            let _gone = reply.send(taken).is_err();
        }
        update_report(&self.report, |report| report.trouble.clone_from(&trouble));
        let Some(trouble) = trouble else {
            self.failed = 0;
            self.logged.forget();
            let next = self.report.borrow().next.filter(|_| on_duty);
            // A trial restore that was due but could not be run waits for the next round.
            let trial = self.next_trial(backup).filter(|at| *at > clock::wall());
            let next = next.into_iter().chain(trial).min();
            let left = next.map(|next| next.0.saturating_sub(clock::wall().0));
            let left = left.map(|left| u64::try_from(left).unwrap_or_default());
            // A member that is still being cloned cannot tell yet whether its cluster is new.
            let awaits_trial = (backup.trial_at_once || backup.tries_if_new)
                && self.report.borrow().trial().is_none();
            let longest = match awaits_trial {
                true => (clock::now().since(self.began) / 10)
                    .clamp(FIRST_TRIAL_INTERVAL, REFRESH_INTERVAL),
                false => REFRESH_INTERVAL,
            };
            return left.map_or(longest, |left| longest.min(Duration::from_millis(left)));
        };
        if self.logged.is_new_line(&trouble) {
            tracing::error!(
                "backups: {}",
                howdah_view::backups::remedies::added_to(&trouble)
            );
        }
        self.failed = self.failed.saturating_add(1);
        RETRY_DELAYS.after(self.failed - 1)
    }

    /// Waits until `pause` has passed, a backup or restore is requested, the configuration changes, or this member starts or stops leading. Returns
    /// `false` if the agent has ended.
    async fn rest(&mut self, pause: Duration, was_moving: bool) -> bool {
        let mut over = std::pin::pin!(tokio::time::sleep(pause));
        let was_on_duty = is_responsible(&*self.context.view.get_and_update(), clock::now());
        let mut check_archive = clock::beat(Duration::ZERO);
        loop {
            tokio::select! {
                request = self.requests.recv() => {
                    self.asked = Some(match request {
                        Some(BackupRequest::Look(freshness, reply)) => {
                            self.look(freshness, reply).await;
                            // That reading may have found a gap.
                            if was_on_duty && self.failed == 0 && self.report.borrow().next.is_some_and(|at| at <= clock::wall()) {
                                return true;
                            }
                            continue;
                        }
                        Some(BackupRequest::Keep(label, is_kept, reply)) => (LeaderRequest::Keep(label, is_kept), reply),
                        Some(BackupRequest::Make(kind, reply)) => (LeaderRequest::Backup(kind), reply),
                        Some(BackupRequest::NewRepository(reply)) => (LeaderRequest::NewRepository, reply),
                        Some(BackupRequest::Restore(restore_spec, reply)) => (LeaderRequest::Restore(restore_spec), reply),
                        None => return false,
                    });
                    return true;
                }
                changed = self.backup_config.changed() => return changed.is_ok(),
                changed = self.ownership.standing.changed() => {
                    // A failure is reported by the next round anyway, and its text may differ each time.
                    if changed.is_err() || matches!(*self.ownership.standing.borrow(), Some(Ok(_))) {
                        return changed.is_ok();
                    }
                }
                changed = self.context.view.changed() => {
                    if changed.is_err() {
                        return false;
                    }
                    let view = self.context.view.get_and_update();
                    let is_unsaved = was_on_duty && self.failed == 0 && view.configuration() != self.saved.as_ref();
                    let is_moving = before_cutover::attempt(&*view).is_some();
                    if is_unsaved || is_moving != was_moving || is_responsible(&*view, clock::now()) != was_on_duty {
                        return true;
                    }
                }
                () = tokio::time::sleep_until(check_archive), if was_on_duty => {
                    let settings = self.context.settings();
                    let was_behind = self.is_behind();
                    self.check_archive(&settings).await;
                    // A backlog can also end because WAL has been dropped.
                    if was_behind && self.report.borrow().archive.as_ref().is_some_and(|it| it.waiting == 0) {
                        return true;
                    }
                    check_archive = clock::beat(ARCHIVE_CHECK_INTERVAL);
                }
                () = &mut over => return true,
            }
        }
    }

    /// The system identifier of this member's data, if it is responsible for the backups.
    fn data_on_duty(&self) -> Option<SystemId> {
        let view = self.context.view.get();
        let is_on_duty = is_responsible(&*view, clock::now());
        view.system_id().cloned().filter(|_| is_on_duty)
    }

    /// Reads the repositories and runs a trial restore if one is due. On the leader, also makes the backup or restore that is due or requested.
    /// Returns whether this member is responsible for the backups.
    async fn round(&mut self, backup: &Backup, settings: &Settings) -> Result<bool, BackupError> {
        update_report(&self.report, |report| {
            report.repository = backup.repository.place.to_string();
            report.stanza = backup.stanza.as_str().to_owned();
            report.has_trials = backup.trial_at_once || backup.trial_schedule.is_some();
        });
        self.saved = self.context.view.get().configuration().cloned();
        let judged_for = self.data_on_duty();
        let mut inventory = self.read(backup, settings).await?;
        self.consider_trial(backup, settings, &inventory).await;
        if backup.is_of_move {
            return Box::pin(self.serve_before_cutover(backup, settings, inventory))
                .await
                .map(|()| false);
        }
        let Some(system_id) = self.data_on_duty() else {
            update_report(&self.report, |report| report.archive = None);
            return Ok(false);
        };
        // A reading that began before the member knew its data and the store cannot have found a missing stanza, so it would get a second one.
        if judged_for.as_ref() != Some(&system_id) {
            inventory = self.read(backup, settings).await?;
        }
        let duty = responsibility_ended(self.context.view.clone());
        let mut standing = self.ownership.standing.clone();
        let leading = async {
            let Some(inventory) = self.admit(backup, settings, inventory, &system_id).await? else {
                return Ok((false, None));
            };
            tokio::select! {
                done = self.lead(backup, settings, inventory) => Ok((true, done?)),
                _ = standing.wait_for(|it| matches!(it, Some(Ok(it)) if *it != Standing::Owner)) => Ok((false, None)),
            }
        };
        let done: Result<_, BackupError> = tokio::select! {
            done = leading => done,
            () = duty => {
                tracing::info!("backups: this member is no longer the leader; the next leader takes over");
                Ok((false, None))
            }
        };
        update_report(&self.report, |report| report.running = None);
        let (on_duty, restored) = done?;
        match restored {
            // This is outside the `select!` above because it stops the server, which makes `responsibility_ended` complete.
            Some(restored) => {
                self.swap_in_restored_files(backup, settings, restored)
                    .await
            }
            None => self.no_restore("this member is no longer the leader, or has lost the stanza"),
        }
        Ok(on_duty)
    }

    /// Runs `work` while answering requests. Requests for a backup or a restore get the answer `busy`.
    async fn run_while_answering<T>(
        &mut self,
        work: impl Future<Output = T>,
        busy: &RequestOutcome,
    ) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(request) = self.requests.recv() => match request {
                    BackupRequest::Look(freshness, reply) => self.look(freshness, reply).await,
                    BackupRequest::Make(_, reply) | BackupRequest::NewRepository(reply) | BackupRequest::Restore(_, reply) | BackupRequest::Keep(_, _, reply) => {
                        let _gone = reply.send(busy.clone()).is_err();
                    }
                },
            }
        }
    }
}

fn local(at: WallTime) -> chrono::DateTime<Local> {
    let time = Local.timestamp_millis_opt(at.0).single();
    time.unwrap_or_default()
}
