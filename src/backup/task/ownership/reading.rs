//! What the primary reads in its repositories. Most rounds read only the records, which costs one request for each repository.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::anyhow;
use howdah_core::stanza::StanzaRecord;
use howdah_core::stanza::branch::{Branch, Foreign, Listing, OwnWal};
use howdah_core::stanza::ownership::{Contents, Plan, Stanza};
use howdah_core::types::{Moment, SystemId, Timeline};
use howdah_postgres::Settings;
use howdah_postgres::upgrade::marks;
use howdah_postgres::wal::content::Lineage;
use howdah_postgres::wal::spool::Spool;
use howdah_support::clock;
use howdah_support::threads::spawn_blocking_with;
use howdah_view::backups::inventory::{Inventory, Repository};

use super::super::archiver_status;
use super::{LISTING_INTERVAL, local};
use crate::options::Address;
use crate::pgbackrest::selection::LeftOut;
use crate::pgbackrest::{self, LeftOutNote, ProgramError};
use crate::repository::history_cache::Histories;
use crate::repository::wal_archive::{self, WalArchive};

/// What a primary has read on its timeline.
#[derive(Default)]
pub(super) struct Repositories {
    inventory: Option<Inventory>,
    /// The backup task has just read `inventory`.
    is_fresh: bool,
    stanzas: BTreeMap<u32, Stanza>,
    /// The primary's WAL after the last listing, and the time of that.
    listed: Option<(OwnWal, Moment)>,
    histories: Histories,
    /// The timelines of this history whose history file an archive lacks, or has with other content.
    lacked: BTreeSet<Timeline>,
    /// The repositories whose archive was this cluster's when they could last be read.
    owned: BTreeSet<u32>,
    /// The unrelated repositories that have been given a [`LeftOutNote`], or have refused it.
    noted: BTreeSet<u32>,
}

impl Repositories {
    pub(super) fn take_in(&mut self, inventory: Inventory) {
        (self.inventory, self.is_fresh, self.listed) = (Some(inventory), true, None);
    }

    /// The data in the repositories that are left out.
    pub(super) fn unrelated(&self) -> BTreeMap<u32, SystemId> {
        self.inventory
            .iter()
            .flat_map(|it| it.unrelated.clone())
            .collect()
    }

    /// The repositories that get no WAL under this plan. One that this primary has never read may be its original's.
    pub(super) fn left_out(&mut self, plan: &Plan) -> LeftOut {
        let unrelated: BTreeSet<u32> = self.unrelated().into_keys().collect();
        self.owned
            .retain(|it| !self.stanzas.contains_key(it) && !unrelated.contains(it));
        self.owned.extend(&plan.owned);
        let all = self.inventory.iter().flat_map(|it| &it.repositories);
        let is_unchecked = |it: &u32| !self.owned.contains(it);
        LeftOut {
            unrelated,
            unchecked: all.map(|it| it.number).filter(is_unchecked).collect(),
        }
    }

    /// Leaves a note in each unrelated repository, once.
    pub(super) async fn note_unrelated(&mut self, address: &Address, settings: &Settings) {
        for (repository, theirs) in &self.unrelated() {
            let note = LeftOutNote {
                address,
                repository: *repository,
                theirs,
            };
            if self.noted.insert(*repository)
                && let Err(error) = note.put(settings).await
            {
                tracing::warn!(
                    "backups: cannot note in repository {repository} that its stanza is another cluster's, so a restore could take it while the \
                     others are away; remove that repository from the members: {error}"
                );
            }
        }
    }

    pub(super) fn note_written(&mut self, repository: u32, record: &StanzaRecord) {
        if let Some(stanza) = self.stanzas.get_mut(&repository) {
            stanza.record = Some(record.clone());
        }
    }

    /// Reads the stanzas that can be read, and fails if there is none. With `is_settled`, the last listing will do unless something has changed.
    pub(super) async fn read(
        &mut self,
        address: &Address,
        settings: &Settings,
        (system_id, timeline): (&SystemId, Timeline),
        is_settled: bool,
    ) -> anyhow::Result<(BTreeMap<u32, Stanza>, OwnWal)> {
        let refused = local::refused(settings).await?;
        let is_fresh = std::mem::take(&mut self.is_fresh);
        let is_same = is_fresh || (is_settled && self.read_records(address).await);
        let is_recent = |(_, at): &&(OwnWal, Moment)| clock::now().since(*at) < LISTING_INTERVAL;
        // A claim is answered before anything slow begins.
        let is_claimed = (self.stanzas.values().filter_map(|it| it.record.as_ref()))
            .any(|it| !it.claims.is_empty());
        if let Some((wal, _)) = (self.listed.as_ref())
            .filter(|it| is_same && (is_claimed || (is_recent(it) && refused.is_empty())))
        {
            return Ok((self.stanzas.clone(), wal.clone()));
        }
        let is_whole = |it: &Inventory| {
            is_fresh
                || it
                    .repositories
                    .iter()
                    .all(|it| it.trouble.is_none() && !it.parts.is_empty())
        };
        self.listed = None;
        // A cluster that archives elsewhere or not at all has no claim.
        archiver_status::check_settings(settings).await?;
        let mut inventory = match self.inventory.take().filter(|it| is_same && is_whole(it)) {
            Some(inventory) => inventory,
            None => pgbackrest::info(address).await?,
        };
        let wal = local::wal(settings, timeline).await?;
        let predecessor =
            spawn_blocking_with(&settings.data_dir, |it| Ok(marks::predecessor(it))).await?;
        let ours = [system_id].into_iter().chain(&predecessor);
        inventory.leave_out_unrelated(&ours.cloned().collect::<Vec<_>>());
        let mut failure = inventory.failure().map(|(_, reason)| anyhow!(reason));
        // A history file that still waits may arrive just after the listing, and must not be sent twice.
        let waits = move |it: &Spool| Ok(it.waits_since(&timeline.history_name()).is_some());
        let is_on_its_way = spawn_blocking_with(&Spool::of(&settings.data_dir), waits).await?;
        self.stanzas.clear();
        for there in inventory.usable() {
            match self
                .stanza(
                    address,
                    there,
                    (system_id, predecessor.as_ref()),
                    wal.lineage(),
                )
                .await
            {
                Ok(stanza) => self.stanzas.extend([(there.number, stanza)]),
                Err(error) => failure = Some(error.into()),
            }
        }
        if let Some(failure) = failure.filter(|_| self.stanzas.is_empty()) {
            return Err(failure);
        }
        self.inventory = Some(inventory);
        self.lacked.retain(|_| !is_on_its_way);
        let mut own = local::progress(settings, &wal).await?;
        if let Some(segment) = refused.first().copied().filter(|_| is_settled && is_same) {
            own.conflict = local::conflicts(address, settings, &wal, segment)
                .await?
                .then_some(segment);
        }
        self.listed = Some((own.clone(), clock::now()));
        Ok((self.stanzas.clone(), own))
    }

    /// Reads the records again, and returns whether each still has the same owner and history.
    async fn read_records(&mut self, address: &Address) -> bool {
        for (number, stanza) in self
            .stanzas
            .iter_mut()
            .filter(|(_, it)| it.contents != Contents::Absent)
        {
            let mut all = self.inventory.iter().flat_map(|it| &it.repositories);
            let Some(repository) = all.find(|it| it.number == *number) else {
                return false;
            };
            match (
                wal_archive::read_record(address, repository).await,
                &mut stanza.record,
            ) {
                (Ok(Some(new)), Some(old))
                    if (&new.holder, &new.branches) == (&old.holder, &old.branches) =>
                {
                    *old = new
                }
                (Ok(None), None) => {}
                _ => return false,
            }
        }
        true
    }

    async fn stanza(
        &mut self,
        address: &Address,
        there: &Repository,
        (ours, predecessor): (&SystemId, Option<&SystemId>),
        own: &Lineage,
    ) -> Result<Stanza, ProgramError> {
        let Some((part, theirs)) = there
            .present()
            .and_then(|it| Some((it, it.owner.as_ref()?)))
        else {
            return Ok(Stanza {
                record: None,
                contents: Contents::Absent,
            });
        };
        let record = wal_archive::read_record(address, there).await?;
        // After the undoing of an upgrade, the data is that of an earlier part.
        let is_related = predecessor == Some(theirs)
            || there.parts.iter().any(|it| it.owner.as_ref() == Some(ours));
        let contents = match part.archive.as_ref().filter(|_| theirs == ours) {
            Some(id) => {
                let branch = record.as_ref().and_then(|it| it.branches.get(id));
                let mut listing = self
                    .list(&WalArchive::new(address, there.number, id), branch, own)
                    .await?;
                listing.strangers = part
                    .foreign
                    .iter()
                    .filter(|it| it.is_whole())
                    .map(Foreign::timeline)
                    .collect();
                // Only the backup task's readings have incarnations and competing timelines.
                listing.may_have_competitor &=
                    part.incarnations.is_empty() || !part.competing_timelines.is_empty();
                Contents::Archive(listing)
            }
            None if is_related => Contents::OtherVersion,
            None => Contents::Unrelated(theirs.clone()),
        };
        Ok(Stanza { record, contents })
    }

    async fn list(
        &mut self,
        archive: &WalArchive<'_>,
        branch: Option<&Branch>,
        own: &Lineage,
    ) -> Result<Listing, ProgramError> {
        let tree = archive.tree().await?;
        let mut listing = Listing {
            name: archive.id.to_owned(),
            timelines: tree.timelines().collect(),
            histories: BTreeMap::new(),
            strangers: BTreeSet::new(),
            may_have_competitor: tree.before(own.timeline()).is_some(),
            last: archive.last_segment(own.timeline(), &tree).await?,
        };
        let higher = tree
            .timelines()
            .filter(|it| *it > own.timeline() && tree.last_folder(*it).is_none());
        for timeline in Branch::unchecked(branch, own).chain(higher) {
            let ancestors = archive
                .ancestors(timeline, &tree, &mut self.histories)
                .await?;
            if !ancestors.is_empty() {
                listing
                    .histories
                    .insert(timeline, Lineage::new(&ancestors, timeline));
            } else if tree.last_folder(timeline).is_none() {
                listing.timelines.remove(&timeline);
            }
        }
        // No recovery needs the history of the archive's first timeline, and its arrival would date a restore that has made this cluster.
        let has_older = tree.before(own.timeline()).is_some();
        if has_older && listing.histories.get(&own.timeline()) != Some(own) {
            self.lacked.insert(own.timeline());
        }
        Ok(listing)
    }

    /// Has the archiver send the history file again if an archive lacks it, because no restore finds the timeline without it.
    pub(super) async fn supply_histories(&mut self, settings: &Settings) -> std::io::Result<()> {
        for timeline in std::mem::take(&mut self.lacked) {
            if spawn_blocking_with(&Spool::of(&settings.data_dir), move |it| {
                it.repeat(&timeline.history_name())
            })
            .await?
            {
                local::wake(settings).await?;
            }
        }
        Ok(())
    }
}
