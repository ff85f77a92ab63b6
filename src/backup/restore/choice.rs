//! Chooses the backup that a restore starts from, and checks that the target can be reached, before hours are spent on copying.

use howdah_config::restore::{Restore, Target, TargetTimeline};
use howdah_core::timestamps::{self, iso_utc};
use howdah_core::types::{Lsn, PgVersion, SystemId, Timeline, WallTime};
use howdah_view::backups::inventory::{BackupInfo, Inventory, Part};
use howdah_view::backups::misnumbered::Misnumbered;
use howdah_view::backups::timelines::{Gap, Incarnation, after};

use crate::target_timeline::NoTimeline;

/// Why the target of a restore cannot be reached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unreachable {
    /// The repository has no backup of this cluster.
    #[error("{place} has no backup of {stanza:?}{others}")]
    Nothing {
        /// The repository, as messages name it.
        place: String,
        /// The cluster's name in the repository.
        stanza: String,
        /// What else the repository contains, as text for users.
        others: String,
    },
    /// The repository has no backup with this label.
    #[error("there is no backup {label:?}; there are {there}")]
    NoSuchBackup {
        label: String,
        /// The labels of the backups that exist.
        there: String,
    },
    /// The recovery could not go from this backup to the target.
    #[error(
        "the backup {label:?} is not in the history of timeline {timeline}, which a restore started at an earlier point: choose another backup, or its own timeline {own}"
    )]
    Elsewhere {
        label: String,
        /// The target's timeline.
        timeline: Timeline,
        /// The backup's timeline.
        own: Timeline,
    },
    /// The timeline's history file is missing, and PostgreSQL needs it to follow the timeline.
    #[error(
        "the archive has no history of timeline {timeline}, without which no backup leads there: there is no such timeline, or {:08X}.history is missing",
        timeline.0
    )]
    NoHistory {
        /// The target's timeline.
        timeline: Timeline,
    },
    /// The archive lacks WAL between every backup and the target.
    #[error(
        "{target} cannot be restored, because {segment} is missing or damaged in the archive: the restorable range is {range}"
    )]
    Gap {
        /// The target, as text for users.
        target: String,
        segment: String,
        /// The restorable range, as text for users.
        range: String,
    },
    /// The archive ends with a major version of which there is no backup.
    #[error(
        "the cluster went on with PostgreSQL {major} after its last backup, and nothing that it wrote since can be restored. To do without that, \
         set PATRONI_RESTORE_FROM and PATRONI_RESTORE_BACKUP={label}"
    )]
    Upgraded {
        major: String,
        /// The last backup before the upgrade.
        label: String,
    },
    /// Two clusters have written to the archive.
    #[error(
        "more than one cluster has written to this archive, and it does not show which one is wanted: there are {choices}. Choose one with \
         PATRONI_RESTORE_FROM and PATRONI_RESTORE_TARGET_TIMELINE, or run `patronictl backup take` in the right cluster if it still runs"
    )]
    Ambiguous { choices: String },
    /// There is nothing to undo.
    #[error(
        "the archive has no restore to undo: there was none, or the backups from before it have expired"
    )]
    NotRestored,
    #[error("this restore cannot be undone with --undo. {0}")]
    Misnumbered(Misnumbered),
    /// The target is before the first backup, or after the last WAL.
    #[error("{target} cannot be restored: the restorable range is {range}")]
    Outside {
        /// The target, as text for users.
        target: String,
        /// The restorable range, as text for users.
        range: String,
    },
}

impl From<NoTimeline> for Unreachable {
    fn from(reason: NoTimeline) -> Unreachable {
        match reason {
            NoTimeline::Ambiguous { choices } => Unreachable::Ambiguous { choices },
            NoTimeline::NotRestored => Unreachable::NotRestored,
            NoTimeline::Misnumbered(past) => Unreachable::Misnumbered(past),
        }
    }
}

/// Describes for users what can be restored. `newest` is when the last WAL was archived.
#[must_use]
pub fn range(part: &Part, newest: Option<WallTime>) -> String {
    let ranges = part.ranges(newest);
    let mut words: Vec<String> = ranges
        .iter()
        .map(|(from, to)| format!("from {} to {}", iso_utc(*from), iso_utc(*to)))
        .collect();
    let (Some(first), Some(word)) = (part.backups.first(), words.first_mut()) else {
        return "nothing".to_owned();
    };
    *word = word.replacen(" to ", &format!(" (position {}) to ", first.end), 1);
    format!("every moment {}", words.join(", and "))
}

/// The error for a repository that has no backup of the cluster.
#[must_use]
pub fn nothing(restore: &Restore) -> Unreachable {
    Unreachable::Nothing {
        place: restore.from.place.to_string(),
        stanza: restore.stanza.as_str().to_owned(),
        others: String::new(),
    }
}

/// Chooses the backup to start from. `incarnation` is the one that contains the target; with `None`, a backup on any timeline qualifies. `newest` is when
/// the incarnation's last WAL was archived.
///
/// # Errors
/// [`Unreachable`] if the named backup does not exist, or if no backup leads to the target.
pub fn choose<'a>(
    restore: &Restore,
    part: &'a Part,
    incarnation: Option<&Incarnation>,
    newest: Option<WallTime>,
) -> Result<&'a BackupInfo, Unreachable> {
    let backups = &part.backups;
    if backups.is_empty() {
        return Err(nothing(restore));
    }
    if let Some(Incarnation {
        timeline,
        ancestors,
        ..
    }) = incarnation
        && (ancestors.is_empty() && timeline.0 > 1)
        && backups.iter().all(|made| made.timeline != *timeline)
    {
        let timeline = *timeline;
        return Err(Unreachable::NoHistory { timeline });
    }
    let outside = || Unreachable::Outside {
        target: restore.target.to_string(),
        range: range(part, newest),
    };
    // A time between two incarnations is in neither: the later one would give the rows from after the restore.
    let since = incarnation.and_then(|incarnation| incarnation.since);
    let is_too_early = matches!((&restore.target, since), (Target::Time(time), Some(since)) if timestamps::wall(*time) < after(since));
    let obstacle = |made: &BackupInfo| {
        made.gap_in(incarnation?)
            .filter(|gap| is_in_the_way(gap, made, &restore.target))
    };
    let beyond = |gap: &Gap| Unreachable::Gap {
        target: restore.target.to_string(),
        segment: gap.segment.clone(),
        // No time can be given unless the last commit before the gap has been read.
        range: match backups.iter().find(|made| {
            made.end <= gap.start
                && incarnation.is_some_and(|it| made.is_in(it) && made.gap_in(it) == Some(gap))
        }) {
            Some(first) if part.ranges(newest).is_empty() => {
                format!("from position {} to just before {}", first.end, gap.start)
            }
            _ => range(part, newest),
        },
    };
    if let Some(label) = &restore.backup {
        let labels = backups.iter().map(|made| made.label.as_str());
        let named = backups.iter().find(|made| made.label == *label);
        let named = named.ok_or_else(|| Unreachable::NoSuchBackup {
            label: label.clone(),
            there: labels.collect::<Vec<_>>().join(", "),
        })?;
        return match incarnation.filter(|incarnation| !named.is_in(incarnation)) {
            Some(incarnation) => Err(Unreachable::Elsewhere {
                label: label.clone(),
                timeline: incarnation.timeline,
                own: named.timeline,
            }),
            None if is_too_early && restore.timeline.number().is_none() => Err(outside()),
            None => obstacle(named).map_or(Ok(named), |gap| Err(beyond(gap))),
        };
    }
    let is_ours =
        |made: &&BackupInfo| incarnation.is_none_or(|incarnation| made.is_in(incarnation));
    let ours: Vec<&BackupInfo> = backups.iter().filter(is_ours).collect();
    // The backups that precede the target, with the best start first.
    let latest_first = ours.iter().rev().copied();
    let mut starts: Vec<&BackupInfo> = match &restore.target {
        Target::End | Target::Backup(_) => latest_first.collect(),
        Target::Time(time) => {
            let at = time.timestamp_millis();
            let latest = newest.max(ours.last().map(|last| last.ended));
            // A repository records times to the second, so the last WAL may have arrived at any point in that second.
            let is_too_late = newest.is_some() && latest.is_some_and(|latest| at > latest.0 + 999);
            if is_too_late || is_too_early {
                return Err(outside());
            }
            // A backup may or may not have been complete within its last second. If there is no other, the recovery will show it.
            let doubtful = ours
                .iter()
                .copied()
                .filter(|made| (made.ended.0..made.since().0).contains(&at));
            latest_first
                .filter(|made| made.since().0 <= at)
                .chain(doubtful)
                .collect()
        }
        Target::Position(lsn) => latest_first.filter(|made| made.end <= *lsn).collect(),
        // The target's position is unknown, so take the first backup, which precedes every reachable target.
        Target::Name(_) | Target::Transaction(_) => ours
            .iter()
            .copied()
            .filter(|made| has_later_wal(made, incarnation))
            .collect(),
    };
    let best = *starts.first().ok_or_else(outside)?;
    starts.retain(|made| obstacle(made).is_none());
    let is_placed = !matches!(restore.target, Target::Name(_) | Target::Transaction(_));
    let sound = starts
        .iter()
        .find(|made| is_placed && made.flaw().is_none());
    match (sound.or(starts.first()), obstacle(best)) {
        (Some(made), _) => Ok(made),
        (None, Some(gap)) => Err(beyond(gap)),
        (None, None) => Err(outside()),
    }
}

/// The backup to try if a recovery from `tried` has not reached the target, and the gap between the two. Only a recovery shows on which side of a
/// gap a restore point or a transaction is.
#[must_use]
pub(crate) fn after_gap<'a>(
    restore: &Restore,
    part: &'a Part,
    incarnation: &'a Incarnation,
    tried: &BackupInfo,
) -> Option<(&'a BackupInfo, &'a Gap)> {
    if restore.backup.is_some()
        || !matches!(restore.target, Target::Name(_) | Target::Transaction(_))
    {
        return None;
    }
    let gap = tried.gap_in(incarnation)?;
    let next = (part.backups.iter())
        .filter(|made| {
            made.start >= gap.end
                && made.is_in(incarnation)
                && has_later_wal(made, Some(incarnation))
        })
        .find(|made| {
            made.gap_in(incarnation)
                .is_none_or(|it| !is_in_the_way(it, made, &restore.target))
        })?;
    Some((next, gap))
}

/// Whether the archive goes on after the backup. One that is exempt from expiry outlasts that WAL.
fn has_later_wal(made: &BackupInfo, incarnation: Option<&Incarnation>) -> bool {
    !made.is_kept || incarnation.and_then(|it| made.gap_in(it)).is_none()
}

/// Whether a recovery from `made` is known to end at `gap` before it reaches the target.
fn is_in_the_way(gap: &Gap, made: &BackupInfo, target: &Target) -> bool {
    gap.start < made.end
        || match target {
            Target::End => true,
            Target::Time(time) => gap
                .last_arrival
                .is_some_and(|last| timestamps::wall(*time) >= after(last)),
            Target::Position(lsn) => *lsn >= gap.start,
            Target::Name(_) | Target::Transaction(_) | Target::Backup(_) => false,
        }
}

/// The settings for a recovery that stops at the target and promotes. `major` is the version of the data.
#[must_use]
pub fn recovery(
    restore: &Restore,
    restore_command: String,
    major: Option<PgVersion>,
) -> Vec<(&'static str, String)> {
    let mut settings = vec![
        ("restore_command", restore_command),
        ("recovery_target_action", "promote".to_owned()),
    ];
    // Before PostgreSQL 12, `current` is not a valid value, but it is the default behaviour.
    if restore.timeline != TargetTimeline::Current || major.is_none_or(|major| major.at_least(12)) {
        settings.push(("recovery_target_timeline", restore.timeline.to_string()));
    }
    let target = match &restore.target {
        Target::End => return settings,
        Target::Backup(_) => ("recovery_target", "immediate".to_owned()),
        Target::Time(time) => (
            "recovery_target_time",
            time.format("%Y-%m-%d %H:%M:%S%.6f%:z").to_string(),
        ),
        Target::Name(name) => ("recovery_target_name", name.clone()),
        Target::Position(lsn) => ("recovery_target_lsn", lsn.to_string()),
        Target::Transaction(id) => ("recovery_target_xid", id.to_string()),
    };
    let inclusive = restore.inclusive.to_string();
    settings.extend([target, ("recovery_target_inclusive", inclusive)]);
    settings
}

/// The leader that a new replica is to follow, and its WAL position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    pub system_id: SystemId,
    pub timeline: Timeline,
    pub position: Lsn,
}

/// The backup to create a replica from, if that is cheaper than copying the leader. The WAL since the backup must exceed neither `limit` bytes nor
/// the size of the database. A backup from before the last failover is not used, because it may be outside the cluster's history.
#[must_use]
pub fn seed<'a>(inventory: &'a Inventory, leader: &Leader, limit: u64) -> Option<&'a BackupInfo> {
    let presents = inventory.present();
    let ours = presents.filter(|part| part.owner.as_ref() == Some(&leader.system_id));
    let last = ours.filter_map(|part| part.backups.last());
    let last = last.max_by_key(|last| last.ended)?;
    let since = leader.position.ahead_of(last.end);
    let suits = last.timeline == leader.timeline && last.end <= leader.position;
    (suits && last.flaw().is_none() && since <= limit && since <= last.size).then_some(last)
}

#[cfg(test)]
mod tests {
    use howdah_config::{Config, FakeEnvironment};
    use howdah_core::types::history::HistoryEntry;
    use howdah_view::backups::inventory::Repository;

    use super::*;
    use crate::target_timeline::{self, Followed, with_pinned_timeline};

    fn incarnation<'a>(restore: &Restore, part: &'a Part) -> Option<&'a Incarnation> {
        match target_timeline::choose(restore, part).unwrap() {
            Followed::Incarnation(incarnation) => Some(incarnation),
            Followed::Named(_) | Followed::OfBackup => None,
        }
    }

    fn made(label: &str, ended: i64, end: u64) -> BackupInfo {
        BackupInfo {
            end: Lsn(end),
            ..BackupInfo::full(label, WallTime(ended - 60_000))
        }
    }

    fn chosen(variable: &str, text: &str) -> Result<String, String> {
        let variable = format!("PATRONI_RESTORE_{variable}");
        let variables = [
            ("PATRONI_SCOPE", "copy"),
            ("PATRONI_RESTORE_FROM", "/b"),
            (&variable, text),
        ];
        let loaded = Config::load(None, &FakeEnvironment::new(&variables)).unwrap();
        let restore = loaded.config.bootstrap.restore.unwrap();
        // 2026-03-01 and the two days after it, at noon.
        let noon = 1_772_366_400_000;
        let day = 86_400_000;
        let part = Part {
            backups: vec![
                made("a", noon, 0x300_0000),
                made("b", noon + day, 0x500_0000),
            ],
            ..Part::default()
        };
        choose(&restore, &part, None, Some(WallTime(noon + 2 * day)))
            .map(|made| made.label.clone())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_backup_before_the_target_is_chosen() {
        for (variable, text, label) in [
            ("TARGET_TIME", "2026-03-01 12:00:00.5Z", "a"),
            // It may have been complete only later in that second.
            ("TARGET_TIME", "2026-03-02 12:00:00.5Z", "a"),
            ("TARGET_TIME", "2026-03-02 13:00+01", "a"),
            ("TARGET_TIME", "2026-03-03 12:00:00.9Z", "b"),
            ("TARGET_LSN", "0/4FFFFFF", "a"),
            ("TARGET_LSN", "0/5000000", "b"),
            ("TARGET_NAME", "sale", "a"),
            ("TARGET_TIMELINE", "latest", "b"),
            ("BACKUP", "a", "a"),
        ] {
            assert_eq!(chosen(variable, text).as_deref(), Ok(label), "{text}");
        }
    }

    /// Two full backups, and a restore to a moment between them, which starts timeline 2.
    fn restored() -> Part {
        let left = HistoryEntry {
            timeline: Timeline(1),
            switch_point: Lsn(0x400_0000),
            reason: "before 2026-03-01 13:00:00+00".to_owned(),
        };
        let incarnation = |timeline, ancestors: &[HistoryEntry], since, until| Incarnation {
            timeline: Timeline(timeline),
            ancestors: ancestors.to_vec(),
            since,
            until,
            opened: since,
            newest: None,
            gaps: Vec::new(),
            barred: Vec::new(),
        };
        let at = Some(WallTime(30_000_000));
        Part {
            backups: vec![
                made("a", 10_000_000, 0x300_0000),
                made("b", 20_000_000, 0x500_0000),
            ],
            incarnations: vec![
                incarnation(1, &[], None, at),
                incarnation(2, &[left], at, None),
            ],
            ..Part::default()
        }
    }

    fn restore_spec(target: Target, backup: Option<&str>) -> Restore {
        let variables = [("PATRONI_SCOPE", "copy"), ("PATRONI_RESTORE_FROM", "/b")];
        let loaded = Config::load(None, &FakeEnvironment::new(&variables)).unwrap();
        Restore {
            target,
            backup: backup.map(str::to_owned),
            ..loaded.config.bootstrap.restore.unwrap()
        }
    }

    #[test]
    fn each_kind_of_target_timeline_selects_its_own() {
        let mut part = Part {
            archive: Some("17-1".to_owned()),
            ..restored()
        };
        let asking = |timeline| Restore {
            timeline,
            ..restore_spec(Target::End, None)
        };
        let first = TargetTimeline::Number(Timeline(1));
        for (timeline, followed) in [
            (
                TargetTimeline::Latest,
                Followed::Incarnation(&part.incarnations[1]),
            ),
            (
                TargetTimeline::Abandoned,
                Followed::Incarnation(&part.incarnations[0]),
            ),
            (TargetTimeline::Current, Followed::OfBackup),
            (first, Followed::Named(Timeline(1))),
        ] {
            assert_eq!(
                target_timeline::choose(&asking(timeline), &part),
                Ok(followed)
            );
        }
        part.incarnations.remove(0);
        let undo = target_timeline::choose(&asking(TargetTimeline::Abandoned), &part);
        assert_eq!(undo, Err(NoTimeline::NotRestored));
        // Only the user can choose between two clusters' timelines.
        part.competing_timelines.push(Timeline(3));
        let latest = target_timeline::choose(&asking(TargetTimeline::Latest), &part);
        assert!(matches!(latest, Err(NoTimeline::Ambiguous { .. })));
        assert!(target_timeline::choose(&asking(first), &part).is_ok());
    }

    #[test]
    fn no_backup_leads_to_a_timeline_without_its_history() {
        let mut part = restored();
        let mut incarnation = part.incarnations[1].clone();
        incarnation.ancestors.clear();
        let no_history = Unreachable::NoHistory {
            timeline: Timeline(2),
        };
        for backup in [None, Some("a")] {
            let restore = restore_spec(Target::End, backup);
            let refused = choose(&restore, &part, Some(&incarnation), None);
            assert_eq!(refused, Err(no_history.clone()));
        }
        // A backup on the target's timeline needs no history file.
        part.backups[1].timeline = Timeline(2);
        let restore = restore_spec(Target::End, None);
        let made = choose(&restore, &part, Some(&incarnation), None).unwrap();
        assert_eq!(made.label, "b");
    }

    #[test]
    fn a_restore_stays_in_the_history_of_its_target() {
        let part = restored();
        let time = |seconds: i64| {
            let time = chrono::DateTime::from_timestamp(seconds, 0).unwrap();
            Target::Time(time.fixed_offset())
        };
        for (target, label, timeline) in [
            (time(25_000), "b", "current"),
            (time(15_000), "a", "current"),
            // What was written after the restore.
            (time(35_000), "a", "2"),
            (Target::End, "a", "2"),
            (Target::Position(Lsn(0x600_0000)), "a", "2"),
            (Target::Name("sale".to_owned()), "a", "2"),
        ] {
            let restore = restore_spec(target, None);
            let incarnation = incarnation(&restore, &part);
            let made = choose(&restore, &part, incarnation, None).unwrap();
            let settled = with_pinned_timeline(&restore, made, incarnation);
            assert_eq!(
                (made.label.as_str(), settled.timeline.to_string().as_str()),
                (label, timeline)
            );
            let is_all_there = restore.target != Target::End;
            assert_eq!(
                settled.target == restore.target,
                is_all_there,
                "{settled:?}"
            );
        }
        // A named backup selects its own incarnation, if that can contain the target.
        let restore = restore_spec(Target::End, Some("b"));
        let its = incarnation(&restore, &part);
        assert_eq!(its.unwrap().timeline, Timeline(1));
        let restore = restore_spec(time(35_000), Some("b"));
        let refused = choose(&restore, &part, incarnation(&restore, &part), None).unwrap_err();
        assert!(
            refused
                .to_string()
                .contains("not in the history of timeline 2")
        );
    }

    #[test]
    fn a_replica_begins_with_a_backup_that_is_near_and_of_its_cluster() {
        let id = |text: &str| text.parse::<SystemId>().unwrap();
        let mut last = made("a", 0, 0x300_0000);
        last.size = 50 << 20;
        let part = Part {
            owner: Some(id("7000000001")),
            backups: vec![last],
            ..Part::default()
        };
        let inventory = Inventory {
            unrelated: Default::default(),
            repositories: vec![Repository {
                parts: vec![part],
                ..Repository::default()
            }],
        };
        let suits = |system_id: &str, timeline, position, limit| {
            let leader = Leader {
                system_id: id(system_id),
                timeline: Timeline(timeline),
                position: Lsn(position),
            };
            seed(&inventory, &leader, limit).is_some()
        };
        assert!(suits("7000000001", 1, 0x400_0000, 1 << 30));
        assert!(
            !suits("7000000002", 1, 0x400_0000, 1 << 30),
            "another cluster"
        );
        assert!(
            !suits("7000000001", 2, 0x400_0000, 1 << 30),
            "after a failover"
        );
        assert!(!suits("7000000001", 1, 0x400_0000, 1 << 20), "too much WAL");
        assert!(
            !suits("7000000001", 1, 0x800_0000, 1 << 30),
            "more than the data"
        );
    }

    #[test]
    fn what_cannot_be_reached_is_refused_with_what_can() {
        for (variable, text, reason) in [
            (
                "TARGET_TIME",
                "2026-03-01 11:59:59Z",
                "2026-03-01T11:59:59+00:00 cannot be restored: the restorable range is every moment from 2026-03-01T12:00:01+00:00 \
                 (position 0/3000000) to 2026-03-03T12:00:00+00:00",
            ),
            ("TARGET_TIME", "2026-03-03 12:01Z", "cannot be restored"),
            ("TARGET_LSN", "0/2FFFFFF", "position 0/2FFFFFF cannot"),
            ("BACKUP", "c", "there are a, b"),
        ] {
            let refused = chosen(variable, text).unwrap_err();
            assert!(refused.contains(reason), "{refused}");
        }
    }

    #[test]
    fn a_sound_backup_is_preferred_unless_a_gap_follows_it() {
        let damaged = BackupInfo {
            damaged: true,
            start: Lsn(0x500_0000),
            ..made("b", 200_000, 0x500_0100)
        };
        let part = Part {
            backups: vec![made("a", 100_000, 0x300_0000), damaged],
            ..Part::default()
        };
        let variables = [("PATRONI_SCOPE", "copy"), ("PATRONI_RESTORE_FROM", "/b")];
        let loaded = Config::load(None, &FakeEnvironment::new(&variables)).unwrap();
        let restore = loaded.config.bootstrap.restore.unwrap();
        let chosen = |gap: Option<u64>| {
            let mut incarnation = howdah_view::backups::timelines::Tree::default().incarnation(
                Timeline(1),
                Vec::new(),
                None,
            );
            incarnation.gaps.extend(gap.map(|number| Gap {
                segment: number.to_string(),
                start: Lsn(number << 24),
                end: Lsn((number + 1) << 24),
                last_arrival: None,
                last_commit: None,
                cause: howdah_view::backups::timelines::Cause::Lost,
            }));
            choose(&restore, &part, Some(&incarnation), None).map(|made| made.label.as_str())
        };
        assert_eq!((chosen(None), chosen(Some(4))), (Ok("a"), Ok("b")));
        assert!(matches!(chosen(Some(6)), Err(Unreachable::Gap { .. })));
    }
}
