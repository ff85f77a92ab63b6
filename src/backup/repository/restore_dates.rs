//! Finds out when a restore took effect. Until then clients saw the timeline that it left, so a date that is too early gives the wrong rows.
//!
//! The history file, the first commit and the first backup each come after that moment, and the earliest counts. The file's time alone will not do,
//! because a copy of the repository has the time of the copying.

use howdah_core::types::{Timeline, WallTime};
use howdah_view::backups::inventory::Part;
use howdah_view::backups::timelines::{Incarnation, after};

use super::history_cache::Histories;
use super::wal_archive::WalArchive;

/// How many segments of the new timeline are searched. The first has only the scratch server's commits.
const SEARCHED_SEGMENTS: usize = 4;

/// The [`Incarnation::since`] for one that has the time of its history file there.
pub(crate) async fn since(
    archive: &WalArchive<'_>,
    part: &Part,
    incarnation: &Incarnation,
    known: &mut Histories,
) -> Option<WallTime> {
    let (file, (_, begun)) = incarnation.since.zip(incarnation.restore())?;
    let backups = part
        .backups
        .iter()
        .filter(|it| it.timeline >= begun && it.is_in(incarnation));
    let abandoned_at = incarnation.abandoned_at();
    let commit = match abandoned_at {
        Some(at) => first_commit(archive, part, (incarnation, begun), at, known).await,
        None => None,
    };
    let all = backups.map(|it| it.began).chain(commit).chain([file]);
    let possible = all.filter(|it| Some(after(*it)) > abandoned_at);
    possible.min().or(abandoned_at)
}

/// The second of the first commit after `abandoned_at`. The scratch server had stopped by then, so that commit is the restored cluster's.
async fn first_commit(
    archive: &WalArchive<'_>,
    part: &Part,
    (incarnation, begun): (&Incarnation, Timeline),
    abandoned_at: WallTime,
    known: &mut Histories,
) -> Option<WallTime> {
    let lineage = incarnation.lineage();
    let own = part
        .arrivals()
        .filter(|(it, _)| it.timeline >= begun && lineage.has(it.timeline));
    for (segment, _) in own.take(SEARCHED_SEGMENTS) {
        let key = (archive.id.to_owned(), segment, abandoned_at);
        if !known.first_commits.contains_key(&key) {
            let commits = archive.commits(segment, part).await;
            let commits = commits.inspect_err(|error| {
                tracing::debug!("{segment} does not date its restore: {error:#}")
            });
            known.first_commits.insert(
                key.clone(),
                commits.ok()?.into_iter().find(|it| *it > abandoned_at),
            );
        }
        if let Some(at) = known.first_commits[&key] {
            return Some(WallTime(at.0 / 1000 * 1000));
        }
    }
    None
}
