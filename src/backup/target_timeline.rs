//! Decides which timeline a restore follows, without I/O.
//!
//! [`trace_history`] finds the timelines of the stanza's owner among all that an archive has, by the rules of `core/stanza/succession.rs`. [`choose`]
//! picks the one that a restore asks for, and [`with_pinned_timeline`] makes PostgreSQL keep to it.

use std::collections::BTreeMap;

use howdah_config::restore::{Restore, Target, TargetTimeline};
use howdah_core::stanza::branch::{Branch, Foreign};
use howdah_core::stanza::succession::{self, Evidence, LastCommit};
use howdah_core::timestamps;
use howdah_core::types::history::HistoryEntry;
use howdah_core::types::{Segment, Timeline};
use howdah_core::wal::history::{Layout, Lineage};
use howdah_view::backups::inventory::{BackupInfo, Part};
use howdah_view::backups::misnumbered::Misnumbered;
use howdah_view::backups::timelines::{Cause, Incarnation, Tree};

/// The history that a restore follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Followed<'a> {
    /// A period of the owner's history.
    Incarnation(&'a Incarnation),
    /// The history of a timeline that the user has named, whoever wrote it.
    Named(Timeline),
    /// The timeline of whichever backup suits the target.
    OfBackup,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoTimeline {
    /// Two clusters have written to the archive. `choices` has their timelines, as text for users.
    Ambiguous { choices: String },
    /// There is no restore to undo.
    NotRestored,
    /// The history before the restore counts as another cluster's.
    Misnumbered(Misnumbered),
}

/// Chooses the history for a restore from a part that has been through [`trace_history`].
///
/// # Errors
/// Fails if the archive does not show which history is meant.
pub(crate) fn choose<'a>(restore: &Restore, part: &'a Part) -> Result<Followed<'a>, NoTimeline> {
    // Whoever names a backup of another history means that history.
    let stray = (part.strays.iter()).find(|it| Some(&it.label) == restore.backup.as_ref());
    let named = restore.timeline.number().or(stray.map(|it| it.timeline));
    if let Some(timeline) = named.filter(|_| part.archive.is_some()) {
        return Ok(Followed::Named(timeline));
    }
    let needs_owner =
        restore.timeline != TargetTimeline::Current && !matches!(restore.target, Target::Backup(_));
    if let Some(choices) = part.choices().filter(|_| needs_owner) {
        return Err(NoTimeline::Ambiguous { choices });
    }
    let incarnation = match restore.timeline {
        TargetTimeline::Current => None,
        TargetTimeline::Abandoned => Some(abandoned(part)?),
        TargetTimeline::Latest | TargetTimeline::Number(_) => incarnation_of_target(restore, part),
    };
    Ok(incarnation.map_or(Followed::OfBackup, Followed::Incarnation))
}

/// The incarnation that the last restore has left.
fn abandoned(part: &Part) -> Result<&Incarnation, NoTimeline> {
    let begun = part
        .incarnations
        .last()
        .and_then(|it| Some(it.restore()?.1));
    if let Some(past) = part
        .misnumbered
        .as_ref()
        .filter(|it| Some(it.restored) == begun)
    {
        return Err(NoTimeline::Misnumbered(past.clone()));
    }
    let has_expired = |it: &Incarnation| {
        let last = part.backups.iter().rfind(|made| made.is_in(it));
        last.and_then(|made| made.gap_in(it))
            .is_some_and(|gap| gap.cause == Cause::Expired)
    };
    let previous = part.incarnations.iter().nth_back(1);
    previous
        .filter(|it| !has_expired(it))
        .ok_or(NoTimeline::NotRestored)
}

/// The incarnation that contains the target, for a restore that names no timeline. A target time refers to the cluster as it was at that time, even if a
/// later restore abandoned that history. Returns `None` if the timelines are not known.
fn incarnation_of_target<'a>(restore: &Restore, part: &'a Part) -> Option<&'a Incarnation> {
    let named = restore.backup.as_ref();
    let named = named.and_then(|label| part.backups.iter().find(|made| made.label == *label));
    let suits = |incarnation: &&Incarnation| {
        let is_its_time = match &restore.target {
            // The ends of an incarnation are whole milliseconds, and a target has microseconds.
            Target::Time(time) => [*time, *time + chrono::TimeDelta::microseconds(999)]
                .into_iter()
                .all(|time| incarnation.contains(timestamps::wall(time))),
            Target::End
            | Target::Name(_)
            | Target::Position(_)
            | Target::Transaction(_)
            | Target::Backup(_) => true,
        };
        is_its_time && named.is_none_or(|made| made.is_in(incarnation))
    };
    let incarnations = part.incarnations.iter();
    incarnations.rev().find(suits).or(part.incarnations.last())
}

/// Returns the restore as it must be given to PostgreSQL when it starts from this backup. The timeline is pinned, because newer ones may exist by the
/// time PostgreSQL looks for the latest.
#[must_use]
pub(crate) fn with_pinned_timeline(
    restore: &Restore,
    made: &BackupInfo,
    incarnation: Option<&Incarnation>,
) -> Restore {
    let mut settled = restore.clone();
    let Some(incarnation) = incarnation else {
        return settled;
    };
    settled.timeline = match incarnation.timeline == made.timeline
        || matches!(restore.target, Target::Backup(_))
    {
        // The archive of a copied cluster lacks the history file of its first timeline.
        true => TargetTimeline::Current,
        false => TargetTimeline::Number(incarnation.timeline),
    };
    if let (Target::End, None, Some((switch, _))) =
        (&restore.target, &incarnation.newest, incarnation.restore())
    {
        // The archive has no WAL from after the restore. Without a target, PostgreSQL would replay the WAL that the restore abandoned.
        settled.target = Target::Position(switch.switch_point);
        settled.inclusive = false;
    }
    settled
}

/// What has been read of one archive.
pub(crate) struct Archive<'a> {
    pub tree: &'a Tree,
    /// The owner's history according to the stanza's record.
    pub branch: Option<&'a Branch>,
    /// The timeline of an owner that was replaced and has run again.
    pub disputed: Option<Timeline>,
    /// No higher timeline can be the owner's.
    pub highest: Option<Timeline>,
    /// The entries of each timeline's history file.
    pub ancestors: BTreeMap<Timeline, Vec<HistoryEntry>>,
    pub commits: BTreeMap<Segment, LastCommit>,
}

/// What has to be read before the history can be traced. Every file costs a request, so none is read in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    History(Timeline),
    LastCommit(Segment),
}

/// Returns the part with the owner's incarnations, the timelines that compete with them, and the WAL and backups of other clusters set apart.
///
/// # Errors
/// Names the next file that `archive` lacks.
pub(crate) fn trace_history(archive: &Archive<'_>, part: &Part) -> Result<Part, Missing> {
    let mut part = part.clone();
    part.foreign = archive
        .branch
        .map(|it| it.foreign.clone())
        .unwrap_or_default();
    let mut incarnations = archive.incarnations(&mut part)?;
    let recorded = archive.branch.map(|it| it.lineage.clone());
    let lineages = incarnations
        .last()
        .map(Incarnation::lineage)
        .into_iter()
        .chain(recorded);
    if let Some(own) = lineages.max_by_key(Lineage::timeline) {
        archive.add_foreign_timelines(&own, &mut part)?;
        incarnations = archive.incarnations(&mut part)?;
    }
    if let Some(head) = incarnations.last() {
        part.competing_timelines =
            archive.competing_timelines(archive.branch, head.lineage(), &part)?;
        part.competing_timelines.extend(
            archive
                .disputed
                .filter(|it| !part.competing_timelines.contains(it)),
        );
        part.set_strays_apart(head);
    }
    for incarnation in &mut incarnations {
        incarnation.bar(&part.foreign);
    }
    part.incarnations = incarnations;
    let mut foreign = BTreeMap::new();
    if !part.strays.is_empty() {
        for timeline in archive.tree.timelines().filter(|it| part.is_foreign(*it)) {
            foreign.insert(
                timeline,
                Lineage::new(archive.ancestors(timeline)?, timeline),
            );
        }
    }
    note_misnumbered(&mut part, &foreign);
    Ok(part)
}

/// Notes a [misnumbered](howdah_view::backups::misnumbered) restore in a part whose history has been traced. `foreign` has the lineages of its foreign timelines.
fn note_misnumbered(part: &mut Part, foreign: &BTreeMap<Timeline, Lineage>) {
    part.misnumbered = part.incarnations.iter().rev().find_map(|incarnation| {
        let (restored, at) = (incarnation.restore()?.1, incarnation.abandoned_at()?);
        let is_past = |it: &&BackupInfo| {
            it.timeline > restored && it.ended <= at && foreign.contains_key(&it.timeline)
        };
        let backups: Vec<&BackupInfo> = part.strays.iter().filter(is_past).collect();
        let continued = foreign
            .iter()
            .filter(|(_, lineage)| backups.iter().any(|it| lineage.has(it.timeline)));
        (!backups.is_empty()).then(|| Misnumbered {
            restored,
            at,
            timelines: continued.map(|(timeline, _)| *timeline).collect(),
            labels: backups.iter().map(|it| it.label.clone()).collect(),
        })
    });
    let Some(past) = &part.misnumbered else {
        return;
    };
    let is_news = (part.foreign.iter())
        .any(|it| past.timelines.contains(&it.timeline()) && it.reviewed.is_none());
    for made in &mut part.strays {
        made.is_kept |= is_news && past.labels.contains(&made.label);
    }
}

impl Archive<'_> {
    fn ancestors(&self, timeline: Timeline) -> Result<&[HistoryEntry], Missing> {
        let ancestors = self.ancestors.get(&timeline);
        Ok(ancestors.ok_or(Missing::History(timeline))?)
    }

    /// The owner's incarnations, oldest first. Adds the timelines that it passes over to the part's foreign WAL.
    fn incarnations(&self, part: &mut Part) -> Result<Vec<Incarnation>, Missing> {
        let (tree, mut incarnations) = (self.tree, Vec::new());
        let mut next = tree.newest();
        while let Some(timeline) = next {
            next = tree.before(timeline);
            let ancestors = self.ancestors(timeline)?;
            let is_placeholder = ancestors.is_empty() && tree.last_folder(timeline).is_none();
            if is_placeholder || part.is_foreign(timeline) {
                continue;
            }
            if self.highest.is_none_or(|highest| timeline <= highest)
                && succession::is_candidate(self.branch, &Lineage::new(ancestors, timeline))
            {
                let until = incarnations.last().and_then(Incarnation::end_of_previous);
                let incarnation = tree.incarnation(timeline, ancestors.to_vec(), until);
                next = tree.previous(&incarnation);
                incarnations.push(incarnation);
            } else {
                part.foreign.push(Foreign::whole(timeline));
            }
        }
        incarnations.reverse();
        Ok(incarnations)
    }

    /// Adds the earlier timelines to the part's foreign WAL that have branched off `own` while that went on.
    fn add_foreign_timelines(&self, own: &Lineage, part: &mut Part) -> Result<(), Missing> {
        // All histories are asked for first, because each comparison goes through every segment.
        let unjudged = (self.tree.histories().keys())
            .filter(|&&it| succession::is_unjudged(self.branch, own, it) && !part.is_foreign(it))
            .map(|&it| Ok((it, self.ancestors(it)?)));
        for (timeline, ancestors) in unjudged.collect::<Result<Vec<_>, Missing>>()? {
            let lineage = Lineage::new(ancestors, timeline);
            let is_shared = |it: &Timeline| own.has(*it) && lineage.has(*it);
            if !ancestors.is_empty()
                && self
                    .competing_timelines(None, lineage.clone(), part)?
                    .iter()
                    .any(is_shared)
            {
                part.foreign.push(Foreign::whole(timeline));
            }
        }
        Ok(())
    }

    fn competing_timelines(
        &self,
        branch: Option<&Branch>,
        head: Lineage,
        part: &Part,
    ) -> Result<Vec<Timeline>, Missing> {
        let head = Layout::new(head, part.segment_size());
        let segments = part
            .arrivals()
            .filter(|(it, _)| !part.is_foreign(it.timeline));
        let evidence = Evidence {
            histories: self.tree.histories(),
            segments: &segments.collect(),
            commits: &self.commits,
        };
        succession::competing_timelines(branch, &head, evidence).map_err(Missing::LastCommit)
    }
}
