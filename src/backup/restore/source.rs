//! Chooses the backup for a restore, from any repository that has one from which the target can be reached.

use std::collections::BTreeSet;

use howdah_config::restore::{Restore, Target, TargetTimeline};
use howdah_core::stanza::branch::Foreign;
use howdah_core::types::history::HistoryEntry;
use howdah_core::types::{PgVersion, SystemId, Timeline};
use howdah_view::backups::inventory::{BackupInfo, Inventory, Part, Repository};
use howdah_view::backups::timelines::{Gap, NewestSegment};

use super::undo::Undo;
use crate::options::Address;
use crate::pgbackrest::ProgramError;
use crate::repository::history_cache::Histories;
use crate::repository::scan::{ClusterFacts, read_inventory};
use crate::repository::wal_archive::WalArchive;
use crate::repository::{restore_dates, saved_configuration};
use crate::restore::choice::{self, Unreachable};
use crate::target_timeline::{self, Followed};

/// The backup with which a restore begins.
#[derive(Debug)]
pub struct Found {
    pub backup: BackupInfo,
    /// The backup's major version.
    pub major: Option<PgVersion>,
    /// The restore, with its target and timeline as they must be passed to PostgreSQL.
    pub restore: Restore,
    /// The newest WAL on the way to the target.
    pub newest: Option<NewestSegment>,
    /// The segments that the recovery must not get.
    pub barred: Vec<Foreign>,
    /// The timelines that lead to the one which the recovery follows.
    pub(crate) ancestors: Vec<HistoryEntry>,
    /// The timelines that any repository has of this data.
    pub(crate) archived: BTreeSet<Timeline>,
    /// The restore that this one undoes.
    pub(crate) undoes: Option<Undo>,
    /// The range that can be restored, as text for users.
    pub(crate) range: String,
    /// The dynamic configuration that is recorded for the target.
    pub configuration: Option<String>,
    /// In what way the restored data may be less than was asked for.
    pub warnings: Vec<String>,
    /// The backup to try next if the target is not reached, because it may be beyond a gap in the archive.
    pub(crate) after_gap: Option<Box<Found>>,
}

/// Why no suitable backup was found.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
}

/// Finds the backup that suits the target, among those of the cluster's current major version.
///
/// # Errors
/// Fails if the repositories cannot be read, or the target cannot be reached from any such backup.
pub async fn find(
    restore: &Restore,
    address: &Address,
    cluster_facts: &ClusterFacts,
) -> Result<Found, SourceError> {
    // A restore cannot wait for WAL that is still to come.
    let cluster_facts = ClusterFacts {
        unarchived: None,
        ..cluster_facts.clone()
    };
    let mut inventory = read_inventory(address, &mut Histories::default(), &cluster_facts).await?;
    // A primary knows which history is its own.
    if cluster_facts.timeline.is_some() {
        let parts = inventory
            .repositories
            .iter_mut()
            .flat_map(|it| &mut it.parts);
        parts.for_each(|part| part.competing_timelines.clear());
    }
    let present = upgrade_periods(&inventory)
        .into_iter()
        .next()
        .unwrap_or_default();
    find_of(restore, address, &inventory, &present).await
}

/// Like [`find`], but falls back to backups of earlier major versions.
///
/// # Errors
/// Fails if the repositories cannot be read, or the target cannot be reached from any backup.
pub(crate) async fn find_of_any_major(
    restore: &Restore,
    address: &Address,
) -> Result<Found, SourceError> {
    let inventory =
        read_inventory(address, &mut Histories::default(), &ClusterFacts::default()).await?;
    let mut upgrade_periods = upgrade_periods(&inventory).into_iter();
    let latest = upgrade_periods.next().unwrap_or_default();
    let refused = match find_of(restore, address, &inventory, &latest).await {
        Err(SourceError::Unreachable(refused)) => refused,
        found => return found,
    };
    let major = latest.major.map(PgVersion::major).unwrap_or_default();
    let is_to_end = restore.target == Target::End;
    for upgrade_period in upgrade_periods {
        match find_of(restore, address, &inventory, &upgrade_period).await {
            Err(SourceError::Unreachable(_)) => {}
            // The end of an earlier version is not the end of the archive.
            Ok(found) if is_to_end && restore.backup.is_none() => {
                return Err(match refused {
                    Unreachable::Nothing { .. } => Unreachable::Upgraded {
                        major,
                        label: found.backup.label,
                    },
                    other => other,
                }
                .into());
            }
            Ok(mut found) if is_to_end => {
                found.warnings.push(format!("the restore ends at the upgrade to PostgreSQL {major}, and lacks what was written since"));
                return Ok(found);
            }
            found => return found,
        }
    }
    Err(refused.into())
}

/// The time between two upgrades, by which its parts are recognised in all repositories.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct UpgradePeriod {
    owner: Option<SystemId>,
    major: Option<PgVersion>,
    /// How often the cluster has returned to this data later, by undoing an upgrade.
    returns: usize,
}

/// The parts of a repository with their periods, the latest one first.
fn parts(repository: &Repository) -> impl Iterator<Item = (UpgradePeriod, &Part)> {
    repository.parts.iter().enumerate().rev().map(|(at, part)| {
        let returns = repository.parts[at + 1..]
            .iter()
            .filter(|it| it.owner == part.owner)
            .count();
        (
            UpgradePeriod {
                owner: part.owner.clone(),
                major: part.major,
                returns,
            },
            part,
        )
    })
}

/// The periods that the cluster has had, the latest one first.
fn upgrade_periods(inventory: &Inventory) -> Vec<UpgradePeriod> {
    let mut all: Vec<UpgradePeriod> = Vec::new();
    for repository in &inventory.repositories {
        // A repository may have been added late, or have missed an upgrade.
        let mut place = 0;
        for (upgrade_period, _) in parts(repository) {
            match all.iter().position(|known| *known == upgrade_period) {
                Some(at) => place = at,
                None => all.insert(place, upgrade_period),
            }
            place += 1;
        }
    }
    all
}

async fn find_of(
    restore: &Restore,
    address: &Address,
    inventory: &Inventory,
    upgrade_period: &UpgradePeriod,
) -> Result<Found, SourceError> {
    let mut found: Option<Found> = None;
    let mut failure: Option<SourceError> = None;
    let mut archived = BTreeSet::new();
    for repository in inventory.usable() {
        let part = parts(repository).find(|(its, _)| its == upgrade_period);
        let part = part.map(|(_, part)| part.clone()).unwrap_or_default();
        archived.extend(&part.timelines);
        match find_in(restore, address, repository.number, &part).await {
            Ok(next) => {
                let is_better = found
                    .as_ref()
                    .is_none_or(|best| is_nearer(restore, &next.backup, &best.backup));
                found = if is_better { Some(next) } else { found };
            }
            // Another repository may just lack the second history.
            Err(error @ SourceError::Unreachable(Unreachable::Ambiguous { .. })) => {
                return Err(error);
            }
            // Prefer the error of a repository that has backups to that of an empty one.
            Err(error) => match &failure {
                Some(SourceError::Unreachable(Unreachable::Nothing { .. })) | None => {
                    failure = Some(error);
                }
                Some(_) => {}
            },
        }
    }
    let nothing = || choice::nothing(restore).into();
    let mut found = found.ok_or_else(|| failure.unwrap_or_else(nothing))?;
    found
        .warnings
        .extend(inventory.left_out().map(|(_, text)| text));
    if inventory
        .repositories
        .first()
        .is_some_and(|it| it.parts.is_empty())
    {
        let (number, label) = (found.backup.repository, &found.backup.label);
        found.warnings.push(format!(
            "the first repository is empty or cannot be read, so the restore starts from the backup {label} in repository {number}: make sure that \
             the stanza there is the intended cluster's"
        ));
    }
    Ok(Found { archived, ..found })
}

/// Whether `one` is a better start than `other`. The later backup leaves less WAL to replay. If the target's position is unknown, the earlier backup
/// is the safe choice.
fn is_nearer(restore: &Restore, one: &BackupInfo, other: &BackupInfo) -> bool {
    match restore.target {
        Target::Name(_) | Target::Transaction(_) => one.ended < other.ended,
        Target::End | Target::Time(_) | Target::Position(_) | Target::Backup(_) => {
            (one.flaw().is_none(), one.ended) > (other.flaw().is_none(), other.ended)
        }
    }
}

async fn find_in(
    restore: &Restore,
    address: &Address,
    repository: u32,
    part: &Part,
) -> Result<Found, SourceError> {
    let archive = (part.archive.as_ref()).map(|id| WalArchive::new(address, repository, id));
    let followed = target_timeline::choose(restore, part).map_err(Unreachable::from)?;
    let as_named;
    let mut part = part;
    let incarnation = match (followed, &archive) {
        (Followed::Incarnation(incarnation), _) => Some(incarnation.clone()),
        (Followed::Named(timeline), Some(archive)) => {
            let mut incarnation = archive.history(timeline).await?;
            as_named = part.as_named(&incarnation);
            part = &as_named;
            incarnation.bar(&part.foreign);
            incarnation.since =
                restore_dates::since(archive, part, &incarnation, &mut Histories::default()).await;
            incarnation.gaps =
                crate::repository::gaps::find(part, &incarnation, &part.segments, None);
            Some(incarnation)
        }
        (Followed::OfBackup, _) | (Followed::Named(_), None) => None,
    };
    let newest = match (&archive, incarnation.as_ref().or(part.incarnations.last())) {
        (Some(archive), Some(incarnation)) => archive.newest(incarnation).await?,
        _ => None,
    };
    // The start of the incarnation is the fallback if nothing was archived since the restore that began it.
    let since = incarnation
        .as_ref()
        .and_then(|incarnation| incarnation.since);
    let latest = newest.as_ref().map(|newest| newest.at).or(since);
    let incarnation = incarnation.as_ref();
    let first = choice::choose(restore, part, incarnation, latest)?;
    let starts = std::iter::successors(Some((first, None)), |(tried, _)| {
        choice::after_gap(restore, part, incarnation?, tried).map(|(next, gap)| (next, Some(gap)))
    });
    let starts: Vec<_> = starts.collect();
    let last = part
        .backups
        .last()
        .filter(|_| restore.target == Target::End);
    let mut found = None;
    for (backup, gap) in starts.into_iter().rev() {
        found = Some(Found {
            configuration: saved_configuration::load(address, part, last.unwrap_or(backup)).await?,
            barred: incarnation.map_or(&part.foreign, |it| &it.barred).clone(),
            warnings: warnings(backup, gap),
            ancestors: incarnation
                .map(|it| it.ancestors.clone())
                .unwrap_or_default(),
            archived: part.timelines.clone(),
            undoes: part
                .incarnations
                .last()
                .and_then(Undo::of)
                .filter(|_| restore.timeline == TargetTimeline::Abandoned),
            restore: target_timeline::with_pinned_timeline(restore, backup, incarnation),
            backup: backup.clone(),
            major: part.major,
            range: choice::range(part, latest),
            newest: newest.clone(),
            after_gap: found.map(Box::new),
        });
    }
    found.ok_or_else(|| choice::nothing(restore).into())
}

/// What users should know about a restore from `backup`. `gap` separates it from a backup that was tried in vain.
fn warnings(backup: &BackupInfo, gap: Option<&Gap>) -> Vec<String> {
    let start = format!("the restore starts from the backup {}", backup.label);
    let skipped = gap.map(|gap| {
        format!(
            "{start}, because the target was not reached before the missing WAL segment {}",
            gap.segment
        )
    });
    let flaw = backup.flaw().map(|flaw| format!("{start}, which {flaw}"));
    skipped.into_iter().chain(flaw).collect()
}
