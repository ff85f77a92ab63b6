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
pub mod ownership;
mod removals;
pub mod role;
mod standby;
mod storage_check;
mod tls_identity;
mod trial;
mod upkeep;
mod wal_backlog;

use std::sync::Arc;
use std::time::Duration;

use chrono::{Local, TimeZone as _};
use howdah_member::dcs::{Dcs, Freshness};
use tokio::sync::{mpsc, oneshot, watch};

use crate::backoff::Backoff;
use crate::config::backup::Source;
use crate::config::{Backup, Config};
use crate::inventory::{
    BackupInfo, Inventory, Kind, Part, Repository, TRIAL_FAILED_ANNOTATION, TRIAL_PASSED_ANNOTATION,
};
use crate::options::{self, Address};
use crate::planning;
use crate::report::{self, BackupRequest, Backups, Report, RequestOutcome};
use crate::restore::choice::RestoreSpec;

use crate::clock;
use crate::postgres::Settings;
use crate::postgres::upgrade::marks;
use crate::stanza::Trust;
use crate::stanza::ownership::Standing;
use crate::support::causes;
use crate::types::WallTime;

use crate::context::Context;
use crate::pgbackrest::{self, ProgramError};
use crate::repository::history_cache::Histories;
use crate::repository::unmounted::MissingRepositories;
use crate::repository::{saved_configuration, scan};
use delegate::Delegate;
use error::BackupError;
use howdah_member::agent::log_dedup::LogDedup;
use howdah_member::task::update_report;
use role::{is_responsible, is_tester, leadership_changed, responsibility_ended};

/// How often the repository's contents are read again. Other members or programs may change the repository too.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// The same while the first trial restore is awaited. The interval grows with the wait.
const FIRST_TRIAL_INTERVAL: Duration = Duration::from_secs(3);
/// How often the leader checks the state of WAL archiving.
const ARCHIVE_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The first and the longest delay before a retry after a failure.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(1800));

/// Writes pgBackRest's configuration, which must exist before a server that archives starts. If backups are not configured, removes the configuration
/// instead, so that their secrets do not stay on disk.
pub fn configure(config: &Config) {
    let data_dir = &config.postgresql.data_dir;
    let written = match &config.backup {
        Some(backup) => pgbackrest::configure(backup, data_dir),
        None => pgbackrest::forget(data_dir),
    };
    let makes_none = |backup: &Backup| backup.from == Source::Leader;
    if config.backup.as_ref().is_none_or(makes_none)
        && let Err(error) = tls_identity::forget(data_dir)
    {
        tracing::warn!("cannot remove the key for backups by replicas: {error}");
    }
    if let Err(error) = written {
        let path = options::WorkDirectory::of(data_dir).configuration();
        tracing::error!(
            "cannot write {}, so nothing is archived or backed up: {error}",
            path.display()
        );
    }
}

/// Prepares a new cluster that is to follow another cluster's archive. Adds `standby_cluster` to its initial dynamic configuration, and writes
/// pgBackRest's configuration for that archive.
pub fn follow_archive(config: &mut Config) {
    let data_dir = &config.postgresql.data_dir;
    let restore = config.bootstrap.restore.as_ref();
    let Some(restore) = restore.filter(|restore| restore.follow) else {
        return;
    };
    if let Err(error) = pgbackrest::configure_source(restore, data_dir) {
        let path = options::WorkDirectory::of(data_dir).source();
        tracing::error!(
            "cannot write {}, so no archive is followed: {error}",
            path.display()
        );
    }
    let source = Address::of_source(restore, data_dir);
    let section = serde_json::json!({
        "restore_command": source.restore_command_of_follower(),
        "create_replica_methods": [REPLICA_METHOD],
    });
    let dcs = &mut config.bootstrap.dcs;
    dcs.entry("standby_cluster").or_insert(section);
}

/// The name of the replica creation method that restores a backup.
pub const REPLICA_METHOD: &str = "backup";

/// Starts the task, which ends with the agent. `backup_config` follows reloads of the configuration.
pub fn start(
    context: Context,
    store: Arc<dyn Dcs>,
    backup_config: watch::Receiver<Option<Arc<Backup>>>,
) -> Backups {
    let (report, reports) = watch::channel(Arc::default());
    let watching = storage_check::watch(backup_config.clone(), context.clone(), report.clone());
    tokio::task::spawn_local(watching);
    let (keeper, tls_identity) = watch::channel(None);
    tokio::task::spawn_local(tls_identity::keep(
        backup_config.clone(),
        context.view.clone(),
        keeper,
    ));
    let (tasks, replica_requests) = mpsc::channel(4);
    let replica_worker = standby::ReplicaBackupWorker {
        backup_config: backup_config.clone(),
        context: context.clone(),
        tls_identity: tls_identity.clone(),
    };
    tokio::task::spawn_local(replica_worker.run(replica_requests));
    let delegate = Delegate {
        context: context.clone(),
        tls_identity: tls_identity.clone(),
    };
    let (extractions, requests) = mpsc::channel(4);
    tokio::task::spawn_local(extract::serve(
        requests,
        backup_config.clone(),
        context.clone(),
        report.clone(),
    ));
    let (takes, requests) = mpsc::channel(4);
    let ownership = ownership::start(
        context.clone(),
        store.clone(),
        backup_config.clone(),
        report.clone(),
        requests,
    );
    let (sender, requests) = mpsc::channel(16);
    let worker = BackupWorker {
        began: clock::now(),
        store,
        ownership,
        backup_config,
        context,
        delegate,
        report,
        requests,
        asked: None,
        failed: 0,
        tried: None,
        away: MissingRepositories::default(),
        histories: Histories::default(),
        logged: LogDedup::default(),
        waits: LogDedup::default(),
        gaps: LogDedup::default(),
        unsaved: LogDedup::default(),
        saved: None,
        has_move_files: false,
        last_commits: upkeep::LastCommits::default(),
    };
    tokio::task::spawn_local(worker.run());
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
    began: crate::types::Moment,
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
    /// The last trial restore on this member. It is kept here because pgBackRest before 2.41 cannot record it in the repository.
    tried: Option<TrialResult>,
    away: MissingRepositories,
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
    async fn run(mut self) {
        // Clean up after an agent that was killed during a restore.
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
            tracing::error!("backups: {}", crate::remedies::added_to(&trouble));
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

    /// Whether WAL has been waiting for more than a moment, or the archive lacks some that is still to come.
    fn is_behind(&self) -> bool {
        let report = self.report.borrow();
        let parts = report.inventory.iter().flat_map(Inventory::present);
        let mut gaps = parts
            .flat_map(|part| &part.incarnations)
            .flat_map(|incarnation| &incarnation.gaps);
        report.archive.as_ref().is_some_and(|it| it.waiting > 1)
            || gaps.any(|gap| gap.cause == crate::timelines::Cause::Pending)
    }

    /// Publishes the state of WAL archiving, and logs an error if the archive is behind.
    async fn check_archive(&mut self, settings: &Settings) {
        let archive = archiver_status::state(settings).await.ok();
        let now = clock::wall();
        let is_behind = |archive: &report::Archive| archive.behind(now).is_some();
        match &archive {
            Some(archive) if is_behind(archive) => {
                let full = archive.full_at(now);
                let line = match full {
                    Some(_) => {
                        "WAL is waiting to be archived, and at this rate the disk will be full within two days"
                    }
                    None => "WAL is waiting to be archived",
                };
                if self.waits.is_new_line(line) {
                    let (segments, free) = (archive.waiting, archive.free >> 20);
                    tracing::error!(segments, "{line}; {free} MB are free there");
                }
            }
            Some(_) => self.waits.forget(),
            None => {}
        }
        update_report(&self.report, |report| report.archive = archive);
    }

    /// Serves a request for the list of backups: reads the repository unless the report is fresh, and then replies.
    async fn look(&mut self, freshness: Freshness, reply: oneshot::Sender<()>) {
        let backup_config = self.backup_config.borrow().clone();
        // The repository may have been read while this request was queued.
        let is_fresh =
            freshness == Freshness::Recent && self.report.borrow().is_fresh(clock::wall());
        if let (Some(backup), false) = (backup_config, is_fresh) {
            let (backup, settings) = (self.present(backup), self.context.settings());
            if let Err(error) = self.read(&backup, &settings).await {
                tracing::debug!("cannot refresh the backup status: {error}");
            }
        }
        let _gone = reply.send(()).is_err();
    }

    async fn read(
        &mut self,
        backup: &Backup,
        settings: &Settings,
    ) -> Result<Inventory, ProgramError> {
        let address = Address::of(backup, &settings.data_dir);
        let view = self.context.view.get();
        let facts = scan::ClusterFacts {
            predecessor: marks::predecessor(&settings.data_dir),
            ..role::cluster_facts(&*view)
        };
        let mut inventory = scan::read_inventory(&address, &mut self.histories, &facts).await?;
        self.last_commits
            .fill_in(&address, settings, &mut inventory)
            .await;
        if let Some(tried) = &self.tried
            && let parts = inventory
                .repositories
                .iter_mut()
                .flat_map(|it| &mut it.parts)
            && let Some(made) = (parts.flat_map(|it| &mut it.backups)).find(|it| tried.is_of(it))
        {
            match &tried.reason {
                None => made.trial_succeeded_at = made.trial_succeeded_at.max(Some(tried.at)),
                Some(reason) => made.trial_failure = Some((tried.at, reason.clone())),
            }
        }
        let now = clock::wall();
        // Users must not take another cluster's backups for this one's.
        let (mut own, view) = (inventory.clone(), self.context.view.get());
        let known = [
            view.system_id().cloned(),
            marks::predecessor(&settings.data_dir),
        ];
        let may_be_ours = |part: &Part| part.owner.is_none() || known.contains(&part.owner);
        for there in &mut own.repositories {
            if role::trust(&*view) == Some(Trust::Nothing)
                || (view.system_id().is_some() && !there.parts.iter().any(may_be_ours))
            {
                there.parts.clear();
            }
        }
        let next = (own.repositories.iter())
            .filter_map(|it| planning::next(backup, it, &local(now)))
            .min_by_key(|next| next.at);
        update_report(&self.report, |report| {
            report.repository = backup.repository.place.to_string();
            report.stanza = backup.stanza.as_str().to_owned();
            report.has_trials = backup.trial_at_once || backup.trial_schedule.is_some();
            report.inventory = Some(own);
            report.read_at = Some(now);
            report.next = next
                .filter(|_| !backup.is_of_move)
                .map(|next| WallTime(next.at.timestamp_millis()));
        });
        // That stanza has neither an owner nor a continuous archive.
        if backup.is_of_move {
            return Ok(inventory);
        }
        let report = self.report.borrow().clone();
        let left_out = report.left_out().into_iter().map(|text| (true, text));
        let mut all = report
            .gaps()
            .into_iter()
            .chain(report.foreign())
            .chain(left_out);
        let open = all.find(|(is_open, _)| *is_open);
        if let Some((_, text)) = open.filter(|(_, text)| self.gaps.is_new_line(text)) {
            tracing::error!("backups: {text}");
        }
        // Every reading counts, so that a directory is remembered as soon as its stanza has been created or upgraded.
        let ours = self.context.view.get().system_id().cloned();
        if let Some(ours) = ours {
            let data_dir = &settings.data_dir;
            self.away
                .look(backup, data_dir, &mut inventory, &ours)
                .await;
        }
        // What users see as foreign must get into the record too, and a standby has no other reading.
        if !view.is_leader(clock::now()) || inventory.present().any(|it| !it.foreign.is_empty()) {
            drop(self.ownership.check(&inventory));
        }
        Ok(inventory)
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
        let inventory = self.read(backup, settings).await?;
        self.consider_trial(backup, settings, &inventory).await;
        if backup.is_of_move {
            return Box::pin(self.serve_before_cutover(backup, settings, inventory))
                .await
                .map(|()| false);
        }
        let system_id = {
            let view = self.context.view.get();
            let on_duty = is_responsible(&*view, clock::now());
            view.system_id().cloned().filter(|_| on_duty)
        };
        let Some(system_id) = system_id else {
            update_report(&self.report, |report| report.archive = None);
            return Ok(false);
        };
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

    /// Runs a trial restore if one is due on this member. The trial is cancelled when this member becomes or stops being the leader, so that it does
    /// not delay more important work.
    async fn consider_trial(&mut self, backup: &Backup, settings: &Settings, there: &Inventory) {
        let next = self.next_trial(backup);
        let is_due = next.is_some_and(|next| next <= clock::wall());
        let (true, Some(last)) = (is_due, planning::backup_for_trial(there)) else {
            return;
        };
        tracing::info!(backup = last.label, "backups: trying a restore");
        let mut changed = std::pin::pin!(leadership_changed(self.context.view.clone()));
        let busy = "a trial restore is running on this member; try again when it has finished";
        let busy = RequestOutcome::Trouble(busy.to_owned());
        let address = Address::of(backup, &settings.data_dir);
        let trying = self.run_while_answering(trial::run(&address, settings, last), &busy);
        let done = tokio::select! {
            done = trying => done,
            () = &mut changed => {
                tracing::info!("backups: the trial restore is cancelled because this member's role changed");
                return;
            }
        };
        self.record(&address, last, &done).await;
        match done {
            Ok(()) => {
                tracing::info!(
                    backup = last.label,
                    "backups: the trial restore succeeded, and all data could be read"
                );
            }
            Err(error) => tracing::error!(
                backup = last.label,
                "backups: the trial restore failed: {error}"
            ),
        }
        if let Err(error) = self.read(backup, settings).await {
            tracing::debug!("cannot refresh the backup status: {error}");
        }
    }

    /// Records the result of a trial restore in the repository, unless the trial failed for a reason unrelated to the backup.
    async fn record(
        &mut self,
        address: &Address,
        made: &BackupInfo,
        done: &Result<(), trial::TrialError>,
    ) {
        let reason = match done {
            Ok(()) => None,
            Err(error) if error.is_about_backup() => {
                Some(error.to_string().replace(char::is_control, " "))
            }
            Err(_) => return,
        };
        let at = WallTime(clock::wall().0 / 1000 * 1000);
        let now = crate::timestamps::iso_utc(at);
        let (name, text) = match &reason {
            None => (TRIAL_PASSED_ANNOTATION, now),
            Some(reason) => (TRIAL_FAILED_ANNOTATION, format!("{now} {reason}")),
        };
        if let Err(error) = pgbackrest::annotate(address, made, name, &text).await {
            tracing::warn!(
                "backups: cannot share the result of the trial restore with the other members: {error}"
            );
        }
        self.tried = Some(TrialResult {
            repository: made.repository,
            label: made.label.clone(),
            at,
            reason,
        });
    }

    /// When this member's next trial restore is due, or `None` if it has none to run.
    fn next_trial(&self, backup: &Backup) -> Option<WallTime> {
        if !is_tester(&*self.context.view.get(), clock::now()) {
            return None;
        }
        let report = self.report.borrow();
        let made = report.inventory.as_ref()?.backups();
        let next = planning::next_trial(backup, &made, &local(clock::wall()))?;
        Some(WallTime(next.timestamp_millis()))
    }

    async fn lead(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        inventory: Inventory,
    ) -> Result<Option<in_place::Restored>, BackupError> {
        let address = Address::of(backup, &settings.data_dir);
        self.save_configuration(&address, &inventory).await;
        let mut trouble = match archiver_status::check(&address, settings).await {
            Ok(()) => None,
            // A repository that refuses WAL does not stop backups to the others. A restore is refused meanwhile, because that repository would never
            // get the WAL that is still waiting.
            Err(refused @ BackupError::Program(_))
                if inventory.repositories.len() > 1
                    && !matches!(self.asked, Some((LeaderRequest::Restore(_), _))) =>
            {
                Some(refused)
            }
            Err(trouble) => return Err(trouble),
        };
        let is_alone = inventory.repositories.len() == 1;
        let wanted = match self.asked.take() {
            Some((LeaderRequest::Restore(restore_spec), reply)) => {
                return Ok(self.restore(backup, settings, &restore_spec, reply).await);
            }
            Some((LeaderRequest::Keep(label, is_kept), reply)) => {
                let kept = upkeep::keep(&address, &inventory, &label, is_kept).await;
                self.read(backup, settings).await?;
                let outcome = kept.map_or_else(
                    |error| RequestOutcome::Trouble(causes::line(&error)),
                    |()| RequestOutcome::Done,
                );
                let _gone = reply.send(outcome).is_err();
                None
            }
            Some((LeaderRequest::Backup(wanted), reply)) => Some((wanted, reply)),
            None => None,
        };
        let now = clock::wall();
        let is_asked = wanted.is_some();
        let (wanted, mut reply) = wanted.unzip();
        for there in &inventory.repositories {
            if let Some(reason) = &there.trouble {
                trouble = Some(BackupError::Repository {
                    number: there.number,
                    reason: reason.clone(),
                });
                continue;
            }
            let cluster = self.context.view.get().last_cluster().cloned();
            let owed = cluster
                .filter(|it| planning::follows_dropped_wal(&it.primaries, there))
                .map(|_| Kind::Full);
            let Some(kind) = owed.or_else(|| kind(backup, there, wanted.flatten(), is_asked, now))
            else {
                continue;
            };
            if let Some(reply) = reply.take() {
                let _gone = reply.send(RequestOutcome::Begun(kind)).is_err();
            }
            match self.make(backup, settings, there, kind, is_alone).await {
                Ok(None) => {}
                Ok(Some((restore_spec, reply))) => {
                    update_report(&self.report, |report| report.running = None);
                    return Ok(self.restore(backup, settings, &restore_spec, reply).await);
                }
                Err(error) if is_alone => return Err(error),
                Err(error) => {
                    trouble = Some(BackupError::Repository {
                        number: there.number,
                        reason: causes::line(&error.into()),
                    });
                }
            }
            let inventory = self.read(backup, settings).await?;
            self.save_configuration(&address, &inventory).await;
        }
        trouble.map_or(Ok(None), Err)
    }

    /// A failure is no reason to make no backup, because each backup has the configuration of its own time.
    async fn save_configuration(&mut self, address: &Address, inventory: &Inventory) {
        let Some(document) = self.saved.clone() else {
            return;
        };
        if let Err(error) = saved_configuration::save(address, inventory, &document).await
            && self.unsaved.is_new_line(&error.to_string())
        {
            tracing::warn!(
                "backups: changes of the dynamic configuration reach the repository only with the next backup: {error}"
            );
        }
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
                    BackupRequest::Make(_, reply) | BackupRequest::Restore(_, reply) | BackupRequest::Keep(_, _, reply) => {
                        let _gone = reply.send(busy.clone()).is_err();
                    }
                },
            }
        }
    }

    /// Makes a backup in the repository `there`. `is_alone` means that there is no other repository whose failure could hold up this one's WAL.
    ///
    /// Returns `Some` with a restore request if the backup was cancelled for it. That restore may be meant to undo the previous one, and would
    /// otherwise wait for hours.
    async fn make(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        there: &Repository,
        kind: Kind,
        is_alone: bool,
    ) -> Result<Option<(RestoreSpec, oneshot::Sender<RequestOutcome>)>, BackupError> {
        let began = clock::now();
        update_report(&self.report, |report| {
            report.running = Some((kind, clock::wall()));
            report.trouble = None;
        });
        tracing::info!("backups: making one, {}", kind.word());
        let address = Address::of(backup, &settings.data_dir);
        let retained = planning::kept(backup, there, kind, clock::wall());
        let expires_singly = upkeep::expires_singly(there);
        let kept = if expires_singly {
            pgbackrest::KEEP_ALL
        } else {
            retained
        };
        let spec = delegate::BackupSpec {
            backup,
            settings,
            there,
            kind,
            kept,
        };
        let delegate = self.delegate.clone();
        let making = async {
            let making = async {
                if !delegate.make(spec).await {
                    pgbackrest::make(&address, settings, there.number, kind, kept, None).await?;
                }
                match expires_singly {
                    true => upkeep::expire(&address, there, retained).await,
                    false => Ok(()),
                }
            };
            match is_alone {
                true => making.await,
                false => tokio::select! {
                    made = making => made,
                    never = wal_backlog::push(&address, settings) => match never {},
                },
            }
        };
        let mut making = std::pin::pin!(making);
        let mut check_archive = clock::beat(ARCHIVE_CHECK_INTERVAL);
        let made = loop {
            tokio::select! {
                made = &mut making => break made,
                Some(request) = self.requests.recv() => match request {
                    BackupRequest::Look(freshness, reply) => self.look(freshness, reply).await,
                    BackupRequest::Make(_, reply) | BackupRequest::Keep(_, _, reply) => drop(reply.send(RequestOutcome::Busy(kind))),
                    BackupRequest::Restore(_, reply) if backup.is_of_move => drop(reply.send(RequestOutcome::NotLeader)),
                    BackupRequest::Restore(restore_spec, reply) => {
                        tracing::warn!("backups: the {} backup is cancelled for a restore", kind.word());
                        return Ok(Some((restore_spec, reply)));
                    }
                },
                () = tokio::time::sleep_until(check_archive) => {
                    self.check_archive(settings).await;
                    check_archive = clock::beat(ARCHIVE_CHECK_INTERVAL);
                }
            }
        };
        if let Err(error) = made {
            update_report(&self.report, |report| report.failures += 1);
            return Err(error.into());
        }
        let took = clock::now().since(began).as_secs();
        tracing::info!("backups: made one, {}, in {took} s", kind.word());
        Ok(None)
    }
}

/// The kind of backup to make in this repository now, or `None` if none is due or requested. `wanted` is the kind that was requested.
fn kind(
    backup: &Backup,
    there: &Repository,
    wanted: Option<Kind>,
    is_asked: bool,
    now: WallTime,
) -> Option<Kind> {
    let kind = match is_asked {
        true => wanted.unwrap_or_else(|| {
            planning::kind(backup.full_schedule.as_ref(), there.backups(), &local(now))
        }),
        false => {
            (planning::next(backup, there, &local(now))
                .filter(|due| due.at.timestamp_millis() <= now.0))?
            .kind
        }
    };
    Some(if planning::has_base(there) {
        kind
    } else {
        Kind::Full
    })
}

fn local(at: WallTime) -> chrono::DateTime<Local> {
    let time = Local.timestamp_millis_opt(at.0).single();
    time.unwrap_or_default()
}
