//! What the leader does to a repository besides making backups: keeping and expiring backups, and dating gaps.

use std::collections::BTreeMap;

use anyhow::bail;
use howdah_core::timestamps::iso_utc;
use howdah_core::types::{Lsn, WallTime};
use howdah_postgres::Settings;
use howdah_support::clock;
use howdah_view::backups::inventory::{Inventory, KEPT_ANNOTATION, Kind, Repository};

use crate::options::{Address, WorkDirectory};
use crate::pgbackrest::{self, ProgramError};
use crate::planning;
use crate::repository::commits::ArchivedWal;
use crate::repository::gaps;

/// How many segments before a gap are searched for a commit.
const SEARCHED_SEGMENTS: u64 = 8;

/// Exempts a backup from expiry, or lets it expire again.
pub(super) async fn keep(
    address: &Address,
    inventory: &Inventory,
    label: &str,
    is_kept: bool,
) -> anyhow::Result<()> {
    let parts = inventory.repositories.iter().flat_map(|it| &it.parts);
    let Some(made) = parts
        .flat_map(|part| &part.backups)
        .find(|made| made.label == label)
    else {
        bail!("there is no backup {label:?}: see patronictl backup list");
    };
    if made.kind != Kind::Full {
        bail!(
            "{label} depends on other backups, and only a full one can be kept: patronictl backup now --keep makes one"
        );
    }
    if is_kept && pgbackrest::has_own_retention(made.repository) {
        bail!(
            "PGBACKREST_REPO{}_RETENTION_FULL decides what expires, so nothing can be exempt: use PATRONI_BACKUP_KEEP instead",
            made.repository
        );
    }
    if made.is_kept != is_kept {
        // An empty value removes the annotation.
        let text = if is_kept {
            iso_utc(clock::wall())
        } else {
            String::new()
        };
        pgbackrest::annotate(address, made, KEPT_ANNOTATION, &text).await?;
    }
    Ok(())
}

/// Whether Howdah has to expire this repository's backups one by one, because pgBackRest cannot exempt any.
pub(super) fn expires_singly(there: &Repository) -> bool {
    planning::expired(there, 1).is_some() && !pgbackrest::has_own_retention(there.number)
}

/// Expires all but the last `kept` full backups and those that are exempt.
pub(super) async fn expire(
    address: &Address,
    before: &Repository,
    kept: u32,
) -> Result<(), ProgramError> {
    let (mut inventory, repository) = (pgbackrest::info(address).await?, before.number);
    let mut there = inventory
        .repositories
        .iter_mut()
        .find(|it| it.number == repository);
    // No annotation shows what is exempt as the cluster's misnumbered past.
    let mut wal_of = kept;
    for made in there
        .iter_mut()
        .flat_map(|it| &mut it.parts)
        .flat_map(|it| &mut it.backups)
    {
        let mut strays = before.parts.iter().flat_map(|it| &it.strays);
        if !made.is_kept && strays.any(|it| it.is_kept && it.label == made.label) {
            (made.is_kept, wal_of) = (true, pgbackrest::KEEP_ALL);
        }
    }
    match there.and_then(|there| planning::expired(there, kept)) {
        Some(expired) => pgbackrest::expire(address, repository, &expired, wal_of).await,
        None => Ok(()),
    }
}

/// The time of the last commit before each gap that has been searched, by the name of its first segment.
#[derive(Debug, Default)]
pub(super) struct LastCommits(BTreeMap<String, Option<WallTime>>);

impl LastCommits {
    /// Fills in the last commit before each gap of the current major version. Where it cannot be read, less is offered for restore.
    pub(super) async fn fill_in(
        &mut self,
        address: &Address,
        settings: &Settings,
        inventory: &mut Inventory,
    ) {
        let work = WorkDirectory::of(&settings.data_dir);
        for part in inventory
            .repositories
            .iter_mut()
            .filter_map(|it| it.parts.last_mut())
        {
            for incarnation in &part.incarnations {
                let mut whole_from = part.backups.first().map_or(Lsn::ZERO, |first| first.start);
                for gap in &incarnation.gaps {
                    let from = std::mem::replace(&mut whole_from, gap.end);
                    if self.0.contains_key(&gap.segment) {
                        continue;
                    }
                    let searching = async {
                        let mut wal = ArchivedWal::open(address, settings, &work, |directory| {
                            gaps::wal_of(part, incarnation, directory)
                        })?;
                        let near = Lsn(gap
                            .start
                            .0
                            .saturating_sub(SEARCHED_SEGMENTS * wal.wal().segment_bytes()));
                        wal.last_commit(from.max(near)..gap.start).await
                    };
                    match searching.await {
                        Ok(last) => {
                            self.0.insert(
                                gap.segment.clone(),
                                last.map(|it| WallTime(it.at.0 / 1000)),
                            );
                        }
                        Err(error) => tracing::debug!(
                            "the last commit before {} is not known: {error:#}",
                            gap.segment
                        ),
                    }
                }
            }
            for gap in part
                .incarnations
                .iter_mut()
                .flat_map(|incarnation| &mut incarnation.gaps)
            {
                gap.last_commit = self.0.get(&gap.segment).copied().flatten();
            }
        }
    }
}
