//! Reads the repositories and the state of the archiver, for the report that users see.

use bytesize::ByteSize;
use howdah_config::Backup;
use howdah_core::stanza::Trust;
use howdah_core::types::WallTime;
use howdah_member::dcs::Freshness;
use howdah_member::task::{MemberView, update_report};
use howdah_postgres::Settings;
use howdah_postgres::upgrade::marks;
use howdah_support::clock;
use howdah_view::backups::inventory::{Inventory, Part};
use howdah_view::backups::report;
use howdah_view::backups::timelines::Cause;
use tokio::sync::oneshot;

use super::{BackupWorker, LeaderRequest, archiver_status, local, role};
use crate::options::Address;
use crate::pgbackrest::ProgramError;
use crate::planning;
use crate::repository::{places, scan};

impl BackupWorker {
    /// Whether WAL has been waiting for more than a moment, or the archive lacks some that is still to come.
    pub(super) fn is_behind(&self) -> bool {
        let report = self.report.borrow();
        let parts = report.inventory.iter().flat_map(Inventory::present);
        let mut gaps = parts
            .flat_map(|part| &part.incarnations)
            .flat_map(|incarnation| &incarnation.gaps);
        report.archive.as_ref().is_some_and(|it| it.waiting > 1)
            || gaps.any(|gap| gap.cause == Cause::Pending)
    }

    /// Publishes the state of WAL archiving, and logs an error if the archive is behind.
    pub(super) async fn check_archive(&mut self, settings: &Settings) {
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
                    let (segments, free) = (archive.waiting, ByteSize(archive.free));
                    tracing::error!(segments, "{line}; {free} are free there");
                }
            }
            Some(_) => self.waits.forget(),
            None => {}
        }
        update_report(&self.report, |report| report.archive = archive);
    }

    /// Serves a request for the list of backups: reads the repository unless the report is fresh, and then replies.
    pub(super) async fn look(&mut self, freshness: Freshness, reply: oneshot::Sender<()>) {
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

    pub(super) async fn read(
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
        let mut missing = Vec::new();
        // A move's stanza is not the cluster's.
        if let Some(system_id) = facts.system_id.as_ref().filter(|_| !backup.is_of_move) {
            let data = places::Data {
                system_id,
                predecessor: facts.predecessor.as_ref(),
            };
            missing = self
                .mark_missing(&address, &*view, data, &mut inventory)
                .await?;
        }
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
        // The leader reports a missing stanza as the reason for its failure.
        missing.retain(|_| !role::is_responsible(&*view, clock::now()));
        let unused = (missing.into_iter().chain(report.left_out())).map(|text| (true, text));
        let mut all = report
            .gaps()
            .into_iter()
            .chain(report.foreign())
            .chain(unused);
        let open = all.find(|(is_open, _)| *is_open);
        if let Some((_, text)) = open.filter(|(_, text)| self.gaps.is_new_line(text)) {
            tracing::error!("backups: {text}");
        }
        // What users see as foreign must get into the record too, and a standby has no other reading.
        if !view.is_leader(clock::now()) || inventory.present().any(|it| !it.foreign.is_empty()) {
            drop(self.ownership.check(&inventory));
        }
        Ok(inventory)
    }

    /// Marks the repositories that lack the cluster's stanza as unusable, and returns why. The leader tells the store which ones have had it.
    ///
    /// `view` must be older than `inventory`, or a stanza that was created in between would count as missing.
    async fn mark_missing(
        &mut self,
        address: &Address,
        view: &dyn MemberView,
        data: places::Data<'_>,
        inventory: &mut Inventory,
    ) -> Result<Vec<String>, ProgramError> {
        let stored = view.last_cluster().map(|it| &it.primaries.repositories);
        let stored = stored.cloned().unwrap_or_default();
        let surveyed = places::survey(address, inventory, data, &stored).await;
        let places::Survey {
            places,
            mut missing,
        } = surveyed.map_err(|error| {
            let directory = address.directory().display();
            ProgramError::Failed(format!("cannot read the files in {directory}: {error}"))
        })?;
        if places != stored && view.is_leader(clock::now()) {
            let recording = role::change_primaries(&self.context, &*self.store, |it| {
                it.repositories.clone_from(&places);
                Ok(())
            });
            // The next reading tries again.
            if let Err(error) = recording.await {
                tracing::warn!("backups: cannot note the repositories in the store: {error:#}");
            }
        }
        missing.retain(|_| !matches!(self.asked, Some((LeaderRequest::NewRepository, _))));
        self.misses_stanza = !missing.is_empty();
        for there in &mut inventory.repositories {
            if let Some((_, text)) = missing.iter().find(|(number, _)| *number == there.number) {
                there.trouble = Some(text.clone());
            }
        }
        Ok(missing.into_iter().map(|(_, text)| text).collect())
    }
}
