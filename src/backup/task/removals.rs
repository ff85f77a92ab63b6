//! Lists the commits that dropped or truncated relations in a period, so that a user can find the moment to go back to.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::Context as _;
use howdah_core::timestamps::iso_utc;
use howdah_core::types::{Lsn, WallTime};
use howdah_postgres::Settings;
use howdah_postgres::sql::{SqlError, Target};
use howdah_postgres::wal::commits::Commit;
use howdah_support::{causes, clock};
use howdah_view::backups::extraction::{Removal, Removals};
use howdah_view::backups::timelines::after;

use crate::options::{Address, WorkDirectory};
use crate::repository::commits::ArchivedWal;
use crate::repository::gaps;
use crate::repository::history_cache::Histories;
use crate::repository::scan::{ClusterFacts, read_inventory};
use crate::restore::recovery;

/// How long one request reads WAL. The answer says where it has stopped.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(480);

/// The most commits in one answer.
const MAX_COMMITS: usize = 1000;

/// Searches the cluster's present history.
pub(super) async fn search(
    address: &Address,
    settings: &Settings,
    cluster_facts: &ClusterFacts,
    period: RangeInclusive<WallTime>,
) -> anyhow::Result<Removals> {
    let mut warnings = Vec::new();
    let session = Target::local(settings).connect().await?;
    if let Err(error) = recovery::archive_everything(&session, settings).await {
        warnings.push(format!(
            "The last commits are not searched: {}",
            causes::line(&error)
        ));
    }
    drop(session);
    let inventory = read_inventory(address, &mut Histories::default(), cluster_facts).await?;
    let part = inventory.present().max_by_key(|part| part.segments.len());
    let (part, incarnation) = part
        .and_then(|part| Some((part, part.incarnations.last()?)))
        .context("the archive has no WAL of this cluster")?;
    let work = WorkDirectory::of(&settings.data_dir);
    let mut archive = ArchivedWal::open(address, settings, &work, |directory| {
        gaps::wal_of(part, incarnation, directory)
    })?;
    // A segment is archived after its last commit.
    let recent = part
        .segments
        .iter()
        .filter(|(_, arrival)| after(**arrival) > *period.start());
    let mut segments: Vec<Lsn> = recent
        .filter_map(|(name, _)| Some(archive.wal().locate(name)?.1))
        .filter(|start| {
            !incarnation
                .gaps
                .iter()
                .any(|gap| (gap.start..gap.end).contains(start))
        })
        .collect();
    segments.sort_unstable();
    let gaps = incarnation
        .gaps
        .iter()
        .filter(|gap| segments.contains(&gap.end));
    warnings.extend(gaps.map(|gap| {
        format!(
            "The archive lacks the WAL from {} to {}",
            gap.start, gap.end
        )
    }));

    let time = |commit: &Commit| WallTime(commit.at.0 / 1000);
    let (until, mut reached, mut found) =
        (clock::now() + SEARCH_TIMEOUT, *period.start(), Vec::new());
    for segment in segments {
        if reached > *period.end() {
            break;
        }
        if clock::now() > until || found.len() >= MAX_COMMITS {
            warnings.push(format!(
                "The search stopped at {}: search again from that time",
                iso_utc(reached)
            ));
            break;
        }
        let commits = archive.commits(segment).await?;
        reached = commits.last().map_or(reached, time).max(reached);
        let removes = |it: &Commit| it.removed_files > 0 || it.dropped_database.is_some();
        found.extend(
            commits
                .into_iter()
                .filter(|it| removes(it) && period.contains(&time(it))),
        );
    }
    Ok(Removals {
        found: describe(settings, found).await?,
        warnings,
    })
}

/// The relations of a database that still exist, with a name for those that are tables.
type Relations = BTreeMap<u32, Option<String>>;

/// Names what the commits have removed. The WAL has only OIDs, so whatever is gone keeps its number.
async fn describe(settings: &Settings, commits: Vec<Commit>) -> Result<Vec<Removal>, SqlError> {
    const DATABASES: &str = "SELECT oid, datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2";
    const RELATIONS: &str =
        "SELECT oid, CASE WHEN relkind IN ('r', 'p', 'm') THEN oid::pg_catalog.regclass::text END
        FROM pg_catalog.pg_class WHERE oid = ANY ($1)";

    let target = Target::local(settings);
    let mut databases: BTreeMap<u32, (String, Relations)> = BTreeMap::new();
    for row in target.connect().await?.query(DATABASES, &[]).await? {
        let (oid, name): (u32, String) = (row.get(0), row.get(1));
        let locked: Vec<u32> = commits
            .iter()
            .flat_map(|it| &it.locked)
            .filter(|it| it.0 == oid)
            .map(|it| it.1)
            .collect();
        let mut relations = Relations::new();
        if !locked.is_empty() {
            let inside = target.clone().database(&name).connect().await?;
            for row in inside.query(RELATIONS, &[&locked]).await? {
                relations.insert(row.get(0), row.get(1));
            }
        }
        databases.insert(oid, (name, relations));
    }
    let removal = |commit: Commit| {
        let oid = commit
            .dropped_database
            .or(commit.locked.first().map(|it| it.0))
            .or(commit.database)
            .unwrap_or_default();
        let (database, relations) = databases
            .get(&oid)
            .cloned()
            .unwrap_or_else(|| (format!("OID {oid}"), Relations::new()));
        Removal {
            at: commit.at,
            lsn: commit.start,
            xid: commit.xid,
            database,
            what: what(&commit, &relations),
        }
    };
    Ok(commits.into_iter().map(removal).collect())
}

fn what(commit: &Commit, relations: &Relations) -> String {
    if commit.dropped_database.is_some() {
        return "dropped the database".to_owned();
    }
    let locked = || commit.locked.iter().map(|(_, relation)| relation);
    let tables: Vec<&str> = locked()
        .filter_map(|oid| relations.get(oid)?.as_deref())
        .collect();
    let gone: Vec<String> = locked()
        .filter(|oid| !relations.contains_key(oid))
        .map(u32::to_string)
        .collect();
    let mut parts = Vec::new();
    if !tables.is_empty() {
        parts.push(format!("truncated or altered {}", tables.join(", ")));
    }
    if !gone.is_empty() {
        parts.push(format!(
            "removed relations that are gone (OID {})",
            gone.join(", ")
        ));
    }
    match parts.is_empty() {
        true => format!("removed the files of {} relations", commit.removed_files),
        false => parts.join("; "),
    }
}
