//! Reads which history the repositories hold: its epochs and gaps, and the WAL and backups that belong to another.

use std::collections::BTreeMap;

use super::gaps;
use super::history_cache::{self, Histories};
use super::wal_archive::{self, WalArchive};
use crate::clock;
use crate::cluster::Unarchived;
use crate::inventory::{Inventory, Part};
use crate::options::Address;
use crate::pgbackrest::{self, ProgramError};
use crate::stanza::Record;
use crate::stanza::branch::{Branch, Foreign};
use crate::stanza::succession::{self, Evidence};
use crate::timelines::{Epoch, Tree};
use crate::types::{SystemId, Timeline};
use crate::wal::history::{Layout, Lineage};

/// What a running cluster knows better than its archive.
#[derive(Debug, Clone, Default)]
pub struct Reader {
    pub system_id: Option<SystemId>,
    /// No higher timeline can be the cluster's. A primary gives its own.
    pub timeline: Option<Timeline>,
    /// What the primary has published about its archiving.
    pub unarchived: Option<Unarchived>,
}

/// Like [`pgbackrest::info`], but also reads the epochs of the cluster's history that lead to those backups, and their gaps.
///
/// # Errors
/// Fails if [`pgbackrest::info`] does, or if a history cannot be read and no usable repository is left.
pub async fn survey(
    address: &Address,
    known: &mut Histories,
    reader: &Reader,
) -> Result<Inventory, ProgramError> {
    let mut inventory = pgbackrest::info(address).await?;
    let (mut failure, stranger) = (None, Reader::default());
    for repository in inventory
        .repositories
        .iter_mut()
        .filter(|it| !it.parts.is_empty())
    {
        let (number, present) = (repository.number, repository.parts.len() - 1);
        let reading = async {
            let record = wal_archive::read_record(address, repository).await?;
            for (at, part) in repository.parts.iter_mut().enumerate() {
                let is_readers = at == present && part.owner == reader.system_id;
                if let Some(id) = &part.archive.clone() {
                    let archive = WalArchive::new(address, number, id);
                    read(
                        &archive,
                        record.as_ref(),
                        part,
                        known,
                        if is_readers { reader } else { &stranger },
                    )
                    .await?;
                }
            }
            Ok::<(), ProgramError>(())
        };
        if let Err(error) = reading.await {
            repository.trouble = Some(error.to_string());
            failure = Some(error);
        }
    }
    // Another repository may still have everything.
    match failure {
        Some(failure) if inventory.failure().is_some() => Err(failure),
        _ => Ok(inventory),
    }
}

/// Fills in what the archive shows about a part.
async fn read(
    archive: &WalArchive<'_>,
    record: Option<&Record>,
    part: &mut Part,
    known: &mut Histories,
    reader: &Reader,
) -> Result<(), ProgramError> {
    let branch = record.and_then(|it| it.branches.get(archive.id));
    let tree = archive.tree().await?;
    let (key, began) = (archive.key(), clock::now());
    let listing = match known.listing(key, began) {
        Some(listing) => listing,
        None => {
            let listing = history_cache::Listing {
                segments: archive.segments(&tree).await?.into(),
                unarchived: reader.unarchived.clone(),
            };
            known.put_listing(key, &listing, began..clock::now());
            listing
        }
    };
    part.segments = listing.segments;
    part.foreign = branch.map(|it| it.foreign.clone()).unwrap_or_default();
    let mut timelines = Timelines {
        archive,
        tree: &tree,
        branch,
        known,
    };
    let mut epochs = timelines.epochs(reader.timeline, part).await?;
    let lineages = epochs
        .last()
        .map(Epoch::lineage)
        .into_iter()
        .chain(branch.map(|it| it.lineage.clone()));
    if let Some(own) = lineages.max_by_key(Lineage::timeline) {
        timelines.find_strangers(&own, part).await?;
        epochs = timelines.epochs(reader.timeline, part).await?;
    }
    if let Some(head) = epochs.last() {
        part.rivals = timelines.rivals(branch, head.lineage(), part).await;
        let disputed = record.and_then(|it| it.disputed(archive.id));
        part.rivals
            .extend(disputed.filter(|it| !part.rivals.contains(it)));
        part.set_strays_apart(head);
    }
    let mut unarchived = listing.unarchived.as_ref();
    for epoch in epochs.iter_mut().rev() {
        epoch.bar(&part.foreign);
        epoch.gaps = gaps::find(part, epoch, &part.segments, unarchived.take());
    }
    part.epochs = epochs;
    Ok(())
}

/// The timelines of one archive.
struct Timelines<'a> {
    archive: &'a WalArchive<'a>,
    tree: &'a Tree,
    branch: Option<&'a Branch>,
    known: &'a mut Histories,
}

impl Timelines<'_> {
    /// The owner's epochs, oldest first. Adds the timelines that it passes over to the part's foreign WAL.
    async fn epochs(
        &mut self,
        own: Option<Timeline>,
        part: &mut Part,
    ) -> Result<Vec<Epoch>, ProgramError> {
        let (tree, mut epochs) = (self.tree, Vec::new());
        let mut next = tree.newest();
        while let Some(timeline) = next {
            next = tree.before(timeline);
            let ancestors = self.archive.ancestors(timeline, tree, self.known).await?;
            let is_placeholder = ancestors.is_empty() && tree.last_folder(timeline).is_none();
            if is_placeholder || part.is_foreign(timeline) {
                continue;
            }
            if own.is_none_or(|own| timeline <= own)
                && succession::is_candidate(self.branch, &Lineage::new(&ancestors, timeline))
            {
                let epoch = tree.epoch(
                    timeline,
                    ancestors,
                    epochs.last().and_then(Epoch::end_of_previous),
                );
                next = tree.previous(&epoch);
                epochs.push(epoch);
            } else {
                part.foreign.push(Foreign::whole(timeline));
            }
        }
        epochs.reverse();
        Ok(epochs)
    }

    /// Adds the earlier timelines to the part's foreign WAL that have left `own` while that went on.
    async fn find_strangers(&mut self, own: &Lineage, part: &mut Part) -> Result<(), ProgramError> {
        for &timeline in self.tree.histories().keys() {
            if succession::is_unjudged(self.branch, own, timeline) && !part.is_foreign(timeline) {
                let ancestors = self
                    .archive
                    .ancestors(timeline, self.tree, self.known)
                    .await?;
                let lineage = Lineage::new(&ancestors, timeline);
                let is_shared = |it: &Timeline| own.has(*it) && lineage.has(*it);
                if !ancestors.is_empty()
                    && self
                        .rivals(None, lineage.clone(), part)
                        .await
                        .iter()
                        .any(is_shared)
                {
                    part.foreign.push(Foreign::whole(timeline));
                }
            }
        }
        Ok(())
    }

    async fn rivals(
        &mut self,
        branch: Option<&Branch>,
        head: Lineage,
        part: &Part,
    ) -> Vec<Timeline> {
        let head = Layout::new(head, part.segment_size());
        let segments: BTreeMap<_, _> = part
            .arrivals()
            .filter(|(it, _)| !part.is_foreign(it.timeline))
            .collect();
        let commits = self.known.commits(self.archive.key());
        loop {
            let evidence = Evidence {
                histories: self.tree.histories(),
                segments: &segments,
                commits,
            };
            match succession::rivals(branch, &head, evidence) {
                Ok(rivals) => return rivals,
                Err(segment) => {
                    commits.insert(segment, self.archive.last_commit(segment, part).await)
                }
            };
        }
    }
}
