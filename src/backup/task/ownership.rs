//! The task that carries out [`howdah_core::stanza::ownership`]. It keeps the record and the store's identity, and sets the [gate](crate::gate).
//!
//! It runs beside the backup task, because the owner must answer a claim during a backup too. No promotion waits for it; only WAL does.

mod local;
mod reading;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use howdah_config::Backup;
use howdah_core::cluster::{Fork, Primaries};
use howdah_core::ha::decision::Data;
use howdah_core::stanza::agents::SeenAgents;
use howdah_core::stanza::ownership::{self, Leader, MAX_INTERVAL, Memory, Plan, Standing, Stanza};
use howdah_core::stanza::{Token, Trust};
use howdah_core::types::{SystemId, Timeline};
use howdah_member::agent::log_dedup::LogDedup;
use howdah_member::dcs::Dcs;
use howdah_member::task::{MemberView, Task, update_report};
use howdah_postgres::Settings;
use howdah_support::{causes, clock};
use howdah_view::backups::inventory::Inventory;
use howdah_view::backups::report::{Report, RequestOutcome};
use tokio::sync::{mpsc, oneshot, watch};

use super::error::BackupError;
use super::role::{self, responsibility_ended};
use crate::context::Context;
use crate::gate::{self, Action};
use crate::options::{Address, WorkDirectory};
use crate::pgbackrest::selection::LeftOut;
use crate::repository::wal_archive;
use reading::Repositories;

pub use local::close_gate;

/// The shortest time between two readings of the record.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// How often the archive is listed, to notice a writer that knows no record.
pub(super) const LISTING_INTERVAL: Duration = Duration::from_secs(60);

/// The primary's standing or why it is not known, and `None` on any other member.
pub(super) type Known = Option<Result<Standing, String>>;

/// The backup task's end of this task.
pub(super) struct Ownership {
    pub(super) standing: watch::Receiver<Known>,
    checks: mpsc::Sender<(Inventory, oneshot::Sender<()>)>,
}

impl Ownership {
    /// Has the stanza judged by these contents. The receiver resolves once [`Ownership::standing`] shows the result.
    pub(super) fn check(&self, inventory: &Inventory) -> oneshot::Receiver<()> {
        let (reply, done) = oneshot::channel();
        // A full queue already has a check that is as good.
        let _ = self.checks.try_send((inventory.clone(), reply));
        done
    }
}

/// Starts the task. `takes` has the operator's requests to take the stanza.
pub(super) fn start(
    context: Context,
    store: Arc<dyn Dcs>,
    backup_config: watch::Receiver<Option<Arc<Backup>>>,
    report: watch::Sender<Arc<Report>>,
    mut takes: mpsc::Receiver<oneshot::Sender<RequestOutcome>>,
) -> Ownership {
    let ((checks, mut requests), (sender, standing)) = (mpsc::channel(4), watch::channel(None));
    let mut worker = OwnershipWorker {
        context: context.clone(),
        store,
        backup_config,
        report,
        standing: sender,
        memory: Memory::default(),
        seen: SeenAgents::default(),
        unrelated: BTreeSet::new(),
        primaries: None,
        repositories: Repositories::default(),
        logged: LogDedup::default(),
    };
    context.start_worker(Task::STANZA_OWNER, async move |_| {
        worker.run(&mut requests, &mut takes).await
    });
    Ownership { standing, checks }
}

struct OwnershipWorker {
    context: Context,
    store: Arc<dyn Dcs>,
    backup_config: watch::Receiver<Option<Arc<Backup>>>,
    report: watch::Sender<Arc<Report>>,
    standing: watch::Sender<Known>,
    memory: Memory,
    seen: SeenAgents,
    /// The repositories that the backup task has last left out.
    unrelated: BTreeSet<u32>,
    /// The document as last read or written. The owner goes on answering claims while the store is away.
    primaries: Option<Primaries>,
    repositories: Repositories,
    logged: LogDedup,
}

/// The part of the view on which this task's work depends.
#[derive(Debug, Clone, PartialEq)]
enum Duty {
    /// This member is the leader, and the primary of this data on this timeline.
    Lead(SystemId, Timeline),
    /// It leads a standby cluster, which has given up any stanza.
    LeadStandbys,
    /// It streams from another member.
    Follow,
    Wait,
}

impl Duty {
    fn of(view: &dyn MemberView) -> Duty {
        match view.system_id().cloned().zip(role::primary_timeline(view)) {
            Some((system_id, timeline)) => Duty::Lead(system_id, timeline),
            None if view.is_leader(clock::now()) => match view.is_standby_cluster() {
                true => Duty::LeadStandbys,
                false => Duty::Wait,
            },
            None if view.is_streaming() => Duty::Follow,
            None => Duty::Wait,
        }
    }
}

impl OwnershipWorker {
    async fn run(
        &mut self,
        checks: &mut mpsc::Receiver<(Inventory, oneshot::Sender<()>)>,
        takes: &mut mpsc::Receiver<oneshot::Sender<RequestOutcome>>,
    ) {
        let (mut check, mut take): (
            Option<(Inventory, oneshot::Sender<()>)>,
            Option<oneshot::Sender<_>>,
        ) = (None, None);
        let mut last = None;
        loop {
            let (view, settings) = (self.context.view.get(), self.context.settings());
            let (duty, backup) = (
                Duty::of(&*view),
                self.backup_config.borrow_and_update().clone(),
            );
            if let Some(cluster) = view.current_cluster(clock::now()) {
                self.primaries = Some(cluster.primaries.clone());
                self.seen.note(cluster);
            }
            if last.replace((duty.clone(), backup.clone())) != last {
                self.repositories = Repositories::default();
                self.publish(None);
            }
            let (inventory, checked) = check.take().unzip();
            if let Some(inventory) = inventory {
                self.unrelated = inventory.unrelated.keys().copied().collect();
                self.repositories.take_in(inventory);
            }
            let mut pause = None;
            let mut outcome = RequestOutcome::NotLeader;
            match (&backup, &duty) {
                (None, _) => {}
                (Some(backup), Duty::Lead(system_id, timeline)) => {
                    let ended = responsibility_ended(self.context.view.clone());
                    let is_told = take.as_ref().is_some_and(|it| !it.is_closed());
                    tokio::select! {
                        led = self.lead(backup, &settings, (system_id, *timeline), is_told) => {
                            outcome = led.map_or_else(RequestOutcome::Trouble, |()| RequestOutcome::Done);
                        }
                        () = ended => {}
                    }
                    pause = Some(self.pause(&*view));
                }
                (Some(backup), _) => {
                    if let Err(error) = self.stand_by(backup, &settings, &*view, &duty).await {
                        self.warn(&format!(
                            "cannot note which archived WAL is this cluster's: {}",
                            causes::line(&error)
                        ));
                        pause = Some(MAX_INTERVAL);
                    }
                }
            }
            drop(checked);
            let _gone = take.take().map(|reply| reply.send(outcome));
            let basis = |it: &dyn MemberView| {
                let fork = it.last_cluster().map(|it| it.primaries.fork.clone());
                (role::trust(it), fork, it.system_id().cloned())
            };
            let has_news = |it: &dyn MemberView| {
                it.last_cluster().inspect(|cluster| self.seen.note(cluster));
                Duty::of(it) != duty || basis(it) != basis(&*view)
            };
            tokio::select! {
                biased;
                Some(request) = checks.recv() => check = Some(request),
                Some(request) = takes.recv() => take = Some(request),
                changed = self.backup_config.changed() => if changed.is_err() { return },
                changed = self.context.view.wait_for(has_news) => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    fn pause(&self, view: &dyn MemberView) -> Duration {
        match &*self.standing.borrow() {
            Some(Ok(Standing::Claiming { until })) => {
                interval(view).min(clock::now().until(*until))
            }
            // Nothing but an operator changes these, and the backup task reads the repository too.
            Some(Ok(Standing::Copy | Standing::Unrelated { .. })) => LISTING_INTERVAL,
            _ => interval(view),
        }
    }

    fn publish(&self, known: Known) {
        let is_contested = matches!(known, Some(Ok(Standing::Contested { .. })));
        update_report(&self.report, |report| report.is_contested = is_contested);
        (self.standing).send_if_modified(|it| std::mem::replace(it, known) != *it);
    }

    fn warn(&mut self, line: &str) {
        if self.logged.is_new_line(line) {
            tracing::warn!("backups: {line}");
        }
    }

    async fn stand_by(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        view: &dyn MemberView,
        duty: &Duty,
    ) -> anyhow::Result<()> {
        if *duty == Duty::Follow {
            self.memory = Memory::default();
            for name in [gate::RUNNING, gate::STOPPED] {
                local::set(settings, name, None).await?;
            }
            // A standby archives too with `archive_mode = always`.
            let left_out = LeftOut {
                unrelated: self.unrelated.clone(),
                ..LeftOut::default()
            };
            local::leave_out(&Address::of(backup, &settings.data_dir), settings, left_out).await?;
        }
        if *duty == Duty::LeadStandbys {
            self.memory = Memory::default();
            if self
                .primaries
                .as_ref()
                .is_some_and(|it| it.stanza.is_some())
            {
                self.change_store(|it| it.stanza = None).await?;
            }
        }
        match &self.primaries {
            Some(primaries) => {
                bar_standby(settings, &ownership::trust(primaries), view.system_id()).await
            }
            None => Ok(()),
        }
    }

    /// Does one round as the primary. Fails with a text for users unless the cluster owns the stanza.
    async fn lead(
        &mut self,
        backup: &Backup,
        settings: &Settings,
        (system_id, timeline): (&SystemId, Timeline),
        is_told: bool,
    ) -> Result<(), String> {
        let address = Address::of(backup, &settings.data_dir);
        let leading = async {
            // A repository that hangs must not keep this WAL on the disk.
            if self.discarding_copy().is_some_and(|it| it.has_dropped_wal) {
                local::set_action(settings, Some(&Action::Discard), timeline).await?;
            }
            let directories = local::directories(backup).await?;
            let plan = self
                .judge(&address, settings, (system_id, timeline), is_told)
                .await?;
            let refusal = BackupError::of_standing(&plan.standing, backup, system_id)
                .map(|it| it.to_string());
            let action = match (&plan.standing, &refusal) {
                (Standing::Owner | Standing::Forked, _) => {
                    Some(Action::Archive(plan.barred.clone()))
                }
                (Standing::Copy, Some(refusal))
                    if self.primaries.as_ref().is_some_and(Primaries::keeps_wal) =>
                {
                    Some(Action::Hold(refusal.clone()))
                }
                (Standing::Copy | Standing::Unrelated { .. }, _) => Some(Action::Discard),
                (Standing::Unprepared, _) if self.discarding_copy().is_some() => {
                    Some(Action::Discard)
                }
                (_, refusal) => refusal.clone().map(Action::Hold),
            };
            bar_standby(settings, &plan.identity.trust, Some(system_id)).await?;
            if !plan.owned.is_empty() {
                local::leave_out(&address, settings, self.repositories.left_out(&plan)).await?;
            }
            local::set_action_for(settings, action.as_ref(), timeline, &directories).await?;
            if plan.standing == Standing::Owner {
                self.repositories.supply_histories(settings).await?;
                self.repositories.note_unrelated(&address, settings).await;
            }
            anyhow::Ok((plan.standing, refusal))
        };
        let (standing, refusal) = match leading.await {
            Ok(found) => found,
            Err(error) => {
                let reason = causes::line(&error);
                // A repository or a store that is away leaves the gate as it is.
                if !matches!(
                    *self.standing.borrow(),
                    Some(Ok(Standing::Owner
                        | Standing::Contested { .. }
                        | Standing::Copy))
                ) {
                    let told = match self.discarding_copy() {
                        Some(_) => {
                            local::set_action(settings, Some(&Action::Discard), timeline).await
                        }
                        None => local::hold_unless_decided(settings, &reason, timeline).await,
                    };
                    if let Err(error) = told {
                        self.warn(&format!("cannot tell the archiver why it waits: {error}"));
                    }
                    self.publish(Some(Err(reason.clone())));
                }
                return Err(reason);
            }
        };
        let (was, stanza) = (
            self.standing.borrow().clone().and_then(Result::ok),
            backup.stanza.as_str(),
        );
        match (matches!(was, Some(Standing::Claiming { .. })), &standing) {
            (false, Standing::Claiming { .. }) => tracing::info!(
                "backups: waiting a few seconds to see whether another cluster still archives to {stanza}"
            ),
            (true, Standing::Owner) => tracing::info!(
                "backups: no other cluster has answered, so this one continues {stanza}"
            ),
            _ => {}
        }
        if standing == Standing::Forked {
            self.begin_timeline();
        }
        let is_owner = standing.is_owner();
        self.publish(Some(Ok(standing)));
        refusal.filter(|_| !is_owner).map_or(Ok(()), Err)
    }

    /// The fork of a copy that has no stanza for its WAL, and does not keep it.
    fn discarding_copy(&self) -> Option<&Fork> {
        self.primaries
            .as_ref()
            .filter(|it| !it.keeps_wal())?
            .copy_without_stanza()
    }

    /// Decides, and writes what the plan says to the store and the repositories.
    async fn judge(
        &mut self,
        address: &Address,
        settings: &Settings,
        (system_id, timeline): (&SystemId, Timeline),
        is_told: bool,
    ) -> anyhow::Result<Plan> {
        let is_settled = !is_told
            && matches!(
                *self.standing.borrow(),
                Some(Ok(Standing::Owner | Standing::Contested { .. }))
            );
        let mut read_at = clock::now();
        let reading = self
            .repositories
            .read(address, settings, (system_id, timeline), is_settled);
        let (mut stanzas, wal) = reading.await?;
        let disk = local::disk(settings).await?;
        let view = self.context.view.get();
        // Each further pass follows a claim that has been written, or leaves out a repository.
        loop {
            let primaries = self
                .primaries
                .clone()
                .context("the store has not answered")?;
            let leader = Leader {
                name: view.name(),
                primaries: &primaries,
                system_id,
                wal: &wal,
                disk,
                instance: view.instance(),
                seen: &self.seen,
                unrelated: self.repositories.unrelated().into_values().collect(),
                interval: interval(&*view),
                random: Token(rand::random()),
                read_at,
                told: is_told.then(clock::wall),
            };
            let plan = ownership::decide(&leader, &stanzas, &mut self.memory);
            let change = |it: &mut Primaries| plan.note_in(it, system_id);
            let mut wanted = primaries.clone();
            change(&mut wanted);
            if wanted != primaries || plan.needs_confirmation {
                self.change_store(change).await?;
            }
            self.memory.note(&plan);
            let failure = self
                .write_records(address, settings, &plan, &mut stanzas)
                .await;
            match failure {
                // A repository that takes no record takes no WAL either. But a fork must be known before anything follows it.
                Some(error)
                    if is_told
                        || (stanzas.is_empty()
                            && (plan.standing == Standing::Forked
                                || !plan.standing.is_owner())) =>
                {
                    return Err(error);
                }
                _ if plan.records.is_empty() || plan.standing.is_owner() => return Ok(plan),
                _ => read_at = clock::now(),
            }
        }
    }

    /// Writes the plan's records, and removes the repositories that refuse theirs from `stanzas`. Returns the last failure.
    async fn write_records(
        &mut self,
        address: &Address,
        settings: &Settings,
        plan: &Plan,
        stanzas: &mut BTreeMap<u32, Stanza>,
    ) -> Option<anyhow::Error> {
        let mut failure = None;
        for (number, record) in &plan.records {
            let mut stanza = stanzas.remove(number)?;
            if let Err(error) = wal_archive::write_record(address, *number, record).await {
                failure = Some(anyhow!(error).context("cannot record the stanza's owner"));
                continue;
            }
            let last = stanza.record.replace(record.clone());
            if plan.standing.is_owner() {
                let name = address.stanza();
                let own = plan.identity.owner.id;
                if last.iter().flat_map(|it| &it.claims).any(|it| *it != own) {
                    tracing::warn!(
                        "backups: another cluster with a copy of this data has tried to take {name}, and is refused"
                    );
                }
                if plan.standing == Standing::Forked {
                    let kept = WorkDirectory::of(&settings.data_dir)
                        .dir()
                        .join(gate::FORKED);
                    tracing::error!(
                        "backups: {name} has another history on this cluster's timeline, as after a return to a snapshot. PostgreSQL is restarted on a new \
                         timeline, and a backup follows. The WAL that cannot be archived is kept in {}",
                        kept.display()
                    );
                }
            }
            self.repositories.note_written(*number, record);
            stanzas.insert(*number, stanza);
        }
        failure
    }

    /// Changes `primaries`, if the store's latest state has this member as the leader.
    async fn change_store(&mut self, change: impl Fn(&mut Primaries)) -> anyhow::Result<()> {
        let run = |it: &Primaries| it.fork.as_ref().map(|it| it.id.clone());
        let checked = |it: &mut Primaries| {
            if self.primaries.as_ref().and_then(run) != run(it) {
                bail!("the cluster has just continued alone");
            }
            change(it);
            Ok(())
        };
        self.primaries = Some(role::change_primaries(&self.context, &*self.store, checked).await?);
        Ok(())
    }

    /// Asks the loop for a new timeline. The next round asks again if that is refused.
    fn begin_timeline(&self) {
        if self.context.view.get().is_paused() {
            return;
        }
        let host = self.context.host.clone();
        tokio::task::spawn_local(async move { host.restart_with(Data::OnNewTimeline).await });
    }
}

fn interval(view: &dyn MemberView) -> Duration {
    Duration::from_secs(view.loop_wait().as_secs()).clamp(MIN_INTERVAL, MAX_INTERVAL)
}

/// Tells the `restore_command` of this member which timelines it must not fetch.
async fn bar_standby(
    settings: &Settings,
    trust: &Trust,
    data: Option<&SystemId>,
) -> anyhow::Result<()> {
    let text = trust.barred(data).map(|it| Action::Discard.text(it));
    local::set(settings, gate::STANDBY, text).await?;
    Ok(())
}
