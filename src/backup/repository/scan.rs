//! Reads which history the repositories hold: its incarnations and gaps, and the WAL and backups that belong to another.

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
use crate::target_timeline::{self, Archive, Missing};
use crate::types::{SystemId, Timeline};

/// What a running cluster knows better than its archive.
#[derive(Debug, Clone, Default)]
pub struct ClusterFacts {
    pub system_id: Option<SystemId>,
    /// No higher timeline can be the cluster's. A primary gives its own.
    pub timeline: Option<Timeline>,
    /// What the primary has published about its archiving.
    pub unarchived: Option<Unarchived>,
}

/// Like [`pgbackrest::info`], but also reads the incarnations of the cluster's history that lead to those backups, and their gaps.
///
/// # Errors
/// Fails if [`pgbackrest::info`] does, or if a history cannot be read and no usable repository is left.
pub async fn read_inventory(
    address: &Address,
    known: &mut Histories,
    cluster_facts: &ClusterFacts,
) -> Result<Inventory, ProgramError> {
    let mut inventory = pgbackrest::info(address).await?;
    let (mut failure, unknown) = (None, ClusterFacts::default());
    for repository in inventory
        .repositories
        .iter_mut()
        .filter(|it| !it.parts.is_empty())
    {
        let (number, present) = (repository.number, repository.parts.len() - 1);
        let reading = async {
            let record = wal_archive::read_record(address, repository).await?;
            for (at, part) in repository.parts.iter_mut().enumerate() {
                let is_own = at == present && part.owner == cluster_facts.system_id;
                if let Some(id) = &part.archive.clone() {
                    let archive = WalArchive::new(address, number, id);
                    read(
                        &archive,
                        record.as_ref(),
                        part,
                        known,
                        if is_own { cluster_facts } else { &unknown },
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
    cluster_facts: &ClusterFacts,
) -> Result<(), ProgramError> {
    let tree = archive.tree().await?;
    let (key, began) = (archive.key(), clock::now());
    let listing = match known.listing(key, began) {
        Some(listing) => listing,
        None => {
            let listing = history_cache::Listing {
                segments: archive.segments(&tree).await?.into(),
                unarchived: cluster_facts.unarchived.clone(),
            };
            known.put_listing(key, &listing, began..clock::now());
            listing
        }
    };
    part.segments = listing.segments;
    let mut read = Archive {
        tree: &tree,
        branch: record.and_then(|it| it.branches.get(archive.id)),
        disputed: record.and_then(|it| it.disputed(archive.id)),
        highest: cluster_facts.timeline,
        ancestors: BTreeMap::new(),
        commits: known.commits(key).clone(),
    };
    *part = loop {
        match target_timeline::trace_history(&read, part) {
            Ok(traced) => break traced,
            Err(Missing::History(timeline)) => {
                let ancestors = archive.ancestors(timeline, &tree, known).await?;
                read.ancestors.insert(timeline, ancestors);
            }
            Err(Missing::LastCommit(segment)) => {
                let commit = archive.last_commit(segment, part).await;
                known.commits(key).insert(segment, commit);
                read.commits.insert(segment, commit);
            }
        }
    };
    let (mut incarnations, mut unarchived) = (
        std::mem::take(&mut part.incarnations),
        listing.unarchived.as_ref(),
    );
    for incarnation in incarnations.iter_mut().rev() {
        incarnation.gaps = gaps::find(part, incarnation, &part.segments, unarchived.take());
    }
    part.incarnations = incarnations;
    Ok(())
}
