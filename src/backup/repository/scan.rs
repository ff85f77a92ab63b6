//! Reads which history the repositories hold: its incarnations and gaps, and the WAL and backups that belong to another.

use std::collections::BTreeMap;

use howdah_core::cluster::Unarchived;
use howdah_core::stanza::StanzaRecord;
use howdah_core::types::{SystemId, Timeline};
use howdah_support::clock;
use howdah_view::backups::inventory::{Inventory, Part, Repository};
use howdah_view::backups::timelines::Incarnation;

use super::history_cache::{self, Histories};
use super::wal_archive::{self, WalArchive};
use super::{gaps, restore_dates};
use crate::options::Address;
use crate::pgbackrest::{self, LeftOutNote, ProgramError};
use crate::target_timeline::{self, Archive, Missing};

/// What a running cluster knows better than its archive.
#[derive(Debug, Clone, Default)]
pub struct ClusterFacts {
    pub system_id: Option<SystemId>,
    /// The data before its last upgrade, which a stanza has until it is upgraded too.
    pub predecessor: Option<SystemId>,
    /// No higher timeline can be the cluster's. A primary gives its own.
    pub timeline: Option<Timeline>,
    /// What the primary has published about its archiving.
    pub unarchived: Option<Unarchived>,
}

/// Like [`pgbackrest::info`], but also reads the incarnations of the cluster's history that lead to those backups, and their gaps.
///
/// # Errors
/// Fails if [`pgbackrest::info`] does, or if a history cannot be read and no usable repository is left.
pub(crate) async fn read_inventory(
    address: &Address,
    known: &mut Histories,
    cluster_facts: &ClusterFacts,
) -> Result<Inventory, ProgramError> {
    let mut inventory = pgbackrest::info(address).await?;
    let ours = match &cluster_facts.system_id {
        Some(ours) => [ours]
            .into_iter()
            .chain(&cluster_facts.predecessor)
            .cloned()
            .collect(),
        None => intended_data(address, &inventory).await?,
    };
    inventory.leave_out_unrelated(&ours);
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

/// The data that a member without any means by the stanza's name: that of the first repository which no other's owner has found to be unrelated.
async fn intended_data(
    address: &Address,
    inventory: &Inventory,
) -> Result<Vec<SystemId>, ProgramError> {
    let used = || {
        inventory
            .repositories
            .iter()
            .filter(|it| !it.parts.is_empty())
    };
    let mut unrelated = Vec::new();
    for repository in used() {
        if used().any(|other| {
            !other
                .owners()
                .any(|id| repository.owners().any(|it| it == id))
        }) {
            let record = wal_archive::read_record(address, repository).await?;
            unrelated.extend(record.into_iter().flat_map(|it| it.unrelated));
        }
    }
    let intended = used().min_by_key(|it| it.owners().any(|id| unrelated.contains(id)));
    let Some(intended) = intended else {
        return Ok(Vec::new());
    };
    check_stands_in(address, inventory, intended).await?;
    Ok(intended.owners().cloned().collect())
}

/// Fails if another repository shows nothing, and a cluster has left this one out.
async fn check_stands_in(
    address: &Address,
    inventory: &Inventory,
    intended: &Repository,
) -> Result<(), ProgramError> {
    let Some(away) = (inventory.repositories.iter()).find(|it| it.parts.is_empty()) else {
        return Ok(());
    };
    let (repository, number) = (intended.number, away.number);
    for theirs in intended.owners() {
        let note = LeftOutNote {
            address,
            repository,
            theirs,
        };
        if let Some(path) = note.find().await? {
            let state = (away.trouble.as_ref())
                .map_or("is empty".to_owned(), |it| format!("cannot be read ({it})"));
            return Err(ProgramError::Failed(format!(
                "repository {number} {state}, and repository {repository} has another cluster's data under the name {}: mount or repair repository \
                 {number}. If you do want that data (system identifier {theirs}), delete {path} in repository {repository}",
                address.stanza()
            )));
        }
    }
    Ok(())
}

/// Fills in what the archive shows about a part.
async fn read(
    archive: &WalArchive<'_>,
    record: Option<&StanzaRecord>,
    part: &mut Part,
    known: &mut Histories,
    cluster_facts: &ClusterFacts,
) -> Result<(), ProgramError> {
    let tree = archive.tree().await?;
    let (key, began) = (archive.key(), clock::now());
    let backups = Vec::from_iter(part.backups.iter().map(|it| it.label.clone()));
    let earlier = known.listing(key, began).filter(|it| it.backups == backups);
    let updated = match earlier {
        Some(it) => {
            archive
                .update(&it.segments, &tree, part.segment_size())
                .await?
        }
        None => None,
    };
    part.segments = match updated {
        Some(segments) => segments.into(),
        None => {
            let segments = archive.segments(&tree).await?.into();
            let listing = history_cache::Listing { segments, backups };
            known.put_listing(key, &listing, began..clock::now());
            listing.segments
        }
    };
    part.timelines = tree.timelines().collect();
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
        cluster_facts.unarchived.as_ref(),
    );
    let mut next: Option<&Incarnation> = None;
    for incarnation in incarnations.iter_mut().rev() {
        incarnation.since = restore_dates::since(archive, part, incarnation, known).await;
        incarnation.until = next.and_then(Incarnation::end_of_previous);
        incarnation.gaps = gaps::find(part, incarnation, &part.segments, unarchived.take());
        if next.is_some() {
            incarnation
                .gaps
                .extend(gaps::expired_end(part, incarnation));
        }
        next = Some(incarnation);
    }
    part.incarnations = incarnations;
    Ok(())
}
