//! Decides when a backup is due, of which kind, and how many are kept. All of this is derived from the repository's contents, so a change of leader
//! does not matter, and a missed backup is made later.

use chrono::{DateTime, Duration, TimeZone};
use howdah_config::Backup;
use howdah_config::backup::Schedule;
use howdah_core::cluster::Primaries;
use howdah_core::types::WallTime;
use howdah_view::backups::inventory::{BackupInfo, Inventory, Kind, Part, Repository};
use howdah_view::backups::timelines::Incarnation;

/// The next backup and its time. A time in the past means at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Due<Z: TimeZone> {
    /// When the backup becomes due.
    pub at: DateTime<Z>,
    pub kind: Kind,
}

/// The next scheduled backup for a repository, or `None` if no backup is scheduled.
///
/// The first backup is due at once. So is the first one after a restore, because until then a recovery would have to replay all WAL from a backup
/// that predates the restore. The same goes for a gap in the archive. A cluster that had backups before an upgrade or a fork gets one after it, even
/// without a schedule.
#[must_use]
pub(crate) fn next<Z: TimeZone>(
    backup: &Backup,
    there: &Repository,
    now: &DateTime<Z>,
) -> Option<Due<Z>> {
    let made = there.backups();
    if made.is_empty() && there.parts.iter().any(|part| !part.backups.is_empty()) {
        return Some(Due {
            at: now.clone(),
            kind: Kind::Full,
        });
    }
    let has_gap = there
        .present()
        .is_some_and(|part| part.lost().iter().any(|(_, has_backup)| !has_backup));
    let incarnation = there.present().and_then(|part| part.incarnations.last());
    let has_only_strays =
        made.is_empty() && there.present().is_some_and(|it| !it.strays.is_empty());
    if has_only_strays || (has_gap && incarnation.is_some_and(|it| !it.barred.is_empty())) {
        return Some(Due {
            at: now.clone(),
            kind: Kind::Full,
        });
    }
    let schedule = backup.schedule.as_ref()?;
    let at = match made.last() {
        None => now.clone(),
        Some(_) if has_gap => now.clone(),
        Some(last) if incarnation.is_some_and(|incarnation| is_before(last, incarnation)) => {
            now.clone()
        }
        Some(last) => schedule.next_after(&in_zone(last.began, now)?)?,
    };
    // A missed backup is made at once.
    let made_at = at.clone().max(now.clone());
    let kind = kind(backup.full_schedule.as_ref(), made, &made_at);
    Some(Due { at, kind })
}

/// Whether the cluster has discarded its WAL as a presumed copy, and this repository has no backup from after that. A full one is then due, even
/// without a schedule.
#[must_use]
pub(crate) fn follows_dropped_wal(primaries: &Primaries, there: &Repository) -> bool {
    let fork = primaries.fork.as_ref().filter(|it| it.has_dropped_wal);
    let left = fork.and_then(|it| it.after.as_ref()).zip(there.present());
    left.is_some_and(|((data, timeline), part)| {
        part.owner.as_ref() == Some(data) && part.backups.iter().all(|it| it.timeline <= *timeline)
    })
}

/// Whether the cluster was restored after the backup `last`.
fn is_before(last: &BackupInfo, incarnation: &Incarnation) -> bool {
    let begun = incarnation.restore().map(|(_, begun)| begun);
    let is_older = !last.is_in(incarnation) || begun.is_some_and(|begun| last.timeline < begun);
    // One backup after the restore is enough, even if the archive has a timeline that is not the cluster's.
    is_older && incarnation.opened.is_some_and(|opened| last.began < opened)
}

/// When the next trial restore is due. Returns `None` if trials are not scheduled or there is no backup.
#[must_use]
pub(crate) fn next_trial<Z: TimeZone>(
    backup: &Backup,
    made: &[&BackupInfo],
    now: &DateTime<Z>,
) -> Option<DateTime<Z>> {
    let tried = last_trial(made.iter().copied());
    let last = in_zone(tried.unwrap_or(made.first()?.ended), now)?;
    if backup.trial_at_once && tried.is_none() {
        return Some(last);
    }
    backup.trial_schedule.as_ref()?.next_after(&last)
}

/// When a restore of one of these backups was last tried.
fn last_trial<'a>(made: impl Iterator<Item = &'a BackupInfo>) -> Option<WallTime> {
    let tried = made.flat_map(|made| {
        [
            made.trial_succeeded_at,
            made.trial_failure.as_ref().map(|it| it.0),
        ]
    });
    tried.flatten().max()
}

/// The backup for the next trial restore: the newest one in the repository that has gone longest without a trial.
#[must_use]
pub(crate) fn backup_for_trial(inventory: &Inventory) -> Option<&BackupInfo> {
    let repositories = inventory.repositories.iter();
    let filled = repositories.filter(|it| !it.backups().is_empty());
    filled
        .min_by_key(|it| last_trial(it.backups().iter()))
        .and_then(|it| it.backups().last())
}

/// The kind of backup to make at the time `at`.
#[must_use]
pub(crate) fn kind<Z: TimeZone>(
    full: Option<&Schedule>,
    made: &[BackupInfo],
    at: &DateTime<Z>,
) -> Kind {
    let Some(last) = made.iter().rev().find(|made| made.kind == Kind::Full) else {
        return Kind::Full;
    };
    let due = full.and_then(|full| full.next_after(&in_zone(last.began, at)?));
    match due {
        Some(due) if due <= *at => Kind::Full,
        Some(_) | None => Kind::Incremental,
    }
}

fn in_zone<Z: TimeZone>(at: WallTime, like: &DateTime<Z>) -> Option<DateTime<Z>> {
    like.timezone().timestamp_millis_opt(at.0).single()
}

/// How many full backups a repository keeps once a backup of this kind has been made. The count includes the last one before the period that must be
/// restorable, because the start of that period depends on it.
#[must_use]
pub(crate) fn kept(backup: &Backup, there: &Repository, kind: Kind, now: WallTime) -> u32 {
    let since = now.0 - Duration::days(i64::from(backup.keep_days)).num_milliseconds();
    // pgBackRest counts the backups of all major versions.
    let all = there.parts.iter().flat_map(|part| &part.backups);
    let fulls: Vec<&BackupInfo> = all.clone().filter(|made| made.kind == Kind::Full).collect();
    // Damaged backups must not push out the last sound one, from which the pages can still be had.
    let damaged = fulls
        .iter()
        .rev()
        .position(|made| !made.damaged)
        .filter(|damaged| *damaged > 0);
    let back_to_sound = damaged.map_or(0, |damaged| damaged + 1 + usize::from(kind == Kind::Full));
    let recent = all.filter(|made| made.kind == Kind::Full && made.ended.0 > since);
    let recent = recent.count() + usize::from(kind == Kind::Full && backup.keep_days > 0);
    let own = back_to_sound.max(recent + 1).max(backup.keep as usize);
    // pgBackRest counts other histories' backups too. The oldest that it keeps must be this cluster's, because it removes all WAL before that.
    let older = own - usize::from(kind == Kind::Full);
    let strays = there.parts.iter().flat_map(|part| &part.strays);
    let is_later =
        |stray: &&BackupInfo| fulls.iter().filter(|it| it.label > stray.label).count() < older;
    u32::try_from(
        own + strays
            .filter(|it| it.kind == Kind::Full)
            .filter(is_later)
            .count(),
    )
    .unwrap_or(u32::MAX)
}

/// Whether the next backup may build on the last one, which pgBackRest takes for this cluster's.
#[must_use]
pub(crate) fn has_base(there: &Repository) -> bool {
    let all = there.present().map(Part::all_backups).unwrap_or_default();
    let set = all.iter().rposition(|made| made.kind == Kind::Full);
    set.is_some_and(|at| {
        there
            .present()
            .is_some_and(|part| all[at..].iter().all(|made| !part.strays.contains(made)))
    })
}

/// The backups to remove so that `kept` full ones remain besides those that are exempt from expiry, or `None` if there is none of those. pgBackRest
/// removes the backups that depend on one along with it.
#[must_use]
pub(crate) fn expired(there: &Repository, kept: u32) -> Option<Vec<&BackupInfo>> {
    let all: Vec<&BackupInfo> = there.parts.iter().flat_map(Part::all_backups).collect();
    let sets: Vec<&[&BackupInfo]> = all.chunk_by(|_, next| next.kind != Kind::Full).collect();
    let old = &sets[..sets
        .len()
        .saturating_sub(usize::try_from(kept).unwrap_or(usize::MAX))];
    let expired = old.iter().flat_map(|set| match set[0].is_kept {
        // The newest goes first, so that each is still there when its turn comes.
        true => set[1..]
            .iter()
            .rev()
            .copied()
            .filter(|it| !it.is_kept)
            .collect(),
        false => vec![set[0]],
    });
    all.iter()
        .any(|made| made.is_kept)
        .then(|| expired.collect())
}

#[cfg(test)]
mod tests {
    use howdah_config::{Config, FakeEnvironment};
    use howdah_core::types::Timeline;
    use howdah_core::types::history::parse_history;
    use howdah_view::backups::inventory::Part;

    use super::*;

    fn backup(more: &[(&str, &str)]) -> Backup {
        let mut variables = vec![
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_BACKUP_REPOSITORY", "/b"),
        ];
        variables.extend(more);
        let loaded = Config::load(None, &FakeEnvironment::new(&variables));
        loaded.unwrap().config.backup.unwrap()
    }

    fn at(text: &str) -> DateTime<chrono::FixedOffset> {
        DateTime::parse_from_str(&format!("2026-03-{text}:00 +0100"), "%Y-%m-%d %H:%M:%S %z")
            .unwrap()
    }

    fn made(kind: Kind, began: &str) -> BackupInfo {
        BackupInfo {
            kind,
            ..BackupInfo::full("", WallTime(at(began).timestamp_millis()))
        }
    }

    fn with(made: &[BackupInfo]) -> Repository {
        Repository {
            parts: vec![Part {
                backups: made.to_vec(),
                ..Part::default()
            }],
            ..Repository::default()
        }
    }

    /// 8 March 2026 is a Sunday.
    #[test]
    fn the_next_backup_follows_from_the_last_ones() {
        use Kind::{Full, Incremental};
        let nightly = backup(&[]);
        let made = [
            made(Full, "02 15:00"),
            made(Incremental, "07 01:00"),
            made(Full, "08 01:00"),
        ];
        for (history, now, due, kind) in [
            (0, "02 15:00", "02 15:00", Full),
            (1, "02 15:10", "03 01:00", Incremental),
            // There was no leader for days. One backup makes up for all that were missed.
            (1, "05 12:00", "03 01:00", Incremental),
            (2, "07 02:00", "08 01:00", Full),
            // Sunday's backup was missed.
            (2, "09 09:00", "08 01:00", Full),
            (3, "08 01:30", "09 01:00", Incremental),
        ] {
            let next = next(&nightly, &with(&made[..history]), &at(now)).unwrap();
            assert_eq!((next.at, next.kind), (at(due), kind), "{now}");
        }
        let off = backup(&[("PATRONI_BACKUP_SCHEDULE", "off")]);
        assert_eq!(next(&off, &with(&[]), &at("02 15:00")), None);
    }

    #[test]
    fn a_restore_is_followed_by_a_backup_at_once() {
        let nightly = backup(&[]);
        let wall = |text: &str| WallTime(at(text).timestamp_millis());
        let mut there = with(&[made(Kind::Full, "02 01:00")]);
        there.parts[0].incarnations.push(Incarnation {
            timeline: Timeline(2),
            ancestors: parse_history("1\t0/5000000\tbefore 2026-03-02 00:30:00+00").unwrap(),
            since: Some(wall("02 15:00")),
            until: None,
            opened: Some(wall("02 15:00")),
            newest: None,
            gaps: Vec::new(),
            barred: Vec::new(),
        });
        let next = |there: &Repository| next(&nightly, there, &at("02 15:01")).unwrap().at;
        assert_eq!(next(&there), at("02 15:01"));
        // One backup is enough, whatever its timeline.
        there.parts[0]
            .backups
            .push(made(Kind::Incremental, "02 15:01"));
        assert_eq!(next(&there), at("03 01:00"));
    }

    #[test]
    fn a_trial_follows_from_the_last_one() {
        let weekly = backup(&[("PATRONI_BACKUP_TRIAL_SCHEDULE", "0 5 * * 1")]);
        let now = at("02 15:00");
        assert_eq!(next_trial(&weekly, &[], &now), None);
        let mut first = made(Kind::Full, "02 15:00");
        let second = made(Kind::Full, "08 01:00");
        let next = |made: &[&BackupInfo]| next_trial(&weekly, made, &now).unwrap();
        assert_eq!(next(&[&first, &second]), at("09 05:00"));
        let tried = WallTime(at("09 05:10").timestamp_millis());
        first.trial_failure = Some((tried, "no".to_owned()));
        assert_eq!(next(&[&first, &second]), at("16 05:00"));
        let eager = backup(&[("PATRONI_BACKUP_TRIAL_AT_ONCE", "on")]);
        assert!(next_trial(&eager, &[&second], &now).is_some());
        assert_eq!(next_trial(&eager, &[&first, &second], &now), None);
        let never = backup(&[]);
        assert_eq!(
            next_trial(&never, &[&made(Kind::Full, "02 15:00")], &now),
            None
        );
    }

    #[test]
    fn what_the_last_days_need_is_kept() {
        use Kind::{Full, Incremental};
        let now = WallTime(at("29 01:00").timestamp_millis());
        let fulls = ["01 01:00", "08 01:00", "15 01:00", "22 01:00"].map(|it| made(Full, it));
        let there = with(&fulls);
        let kept = |keep: &str, days: &str, kind| {
            let backup = backup(&[
                ("PATRONI_BACKUP_KEEP", keep),
                ("PATRONI_BACKUP_KEEP_DAYS", days),
            ]);
            super::kept(&backup, &there, kind, now)
        };
        // The backup of the 22nd ended one minute into the seven-day period. That first minute needs the backup of the 15th.
        assert_eq!(kept("1", "7", Full), 3);
        assert_eq!(kept("1", "7", Incremental), 2);
        assert_eq!(kept("1", "6", Full), 2);
        assert_eq!(kept("5", "7", Full), 5);
        assert_eq!(kept("1", "0", Full), 1);

        // Right after a major upgrade, the new version has no backup yet.
        let mut upgraded = there.clone();
        upgraded.parts.push(Part::default());
        let week = backup(&[("PATRONI_BACKUP_KEEP", "1")]);
        assert_eq!(
            super::kept(&week, &upgraded, Full, now),
            super::kept(&week, &there, Full, now)
        );
    }

    #[test]
    fn a_kept_backup_stays_alone_while_its_neighbours_expire() {
        let made = |label: &str| BackupInfo {
            kind: if label.ends_with('F') {
                Kind::Full
            } else {
                Kind::Incremental
            },
            is_kept: label == "2F",
            ..BackupInfo::full(label, WallTime(0))
        };
        let part = howdah_view::backups::inventory::Part {
            backups: ["1F", "1I", "2F", "2I", "2J", "3F", "4F", "4I"]
                .map(made)
                .to_vec(),
            ..Default::default()
        };
        let there = Repository {
            parts: vec![part],
            ..Repository::default()
        };
        let labels: Vec<&str> = expired(&there, 1)
            .unwrap()
            .iter()
            .map(|it| it.label.as_str())
            .collect();
        assert_eq!(labels, ["1F", "2J", "2I", "3F"]);
    }

    #[test]
    fn damaged_backups_do_not_expire_the_last_sound_one() {
        let variables = [
            ("PATRONI_SCOPE", "shop"),
            ("PATRONI_BACKUP_REPOSITORY", "/b"),
        ];
        let loaded =
            howdah_config::Config::load(None, &howdah_config::FakeEnvironment::new(&variables));
        let backup = Backup {
            keep: 2,
            keep_days: 0,
            ..loaded.unwrap().config.backup.unwrap()
        };
        let kept_with = |damaged: [bool; 3]| {
            let backups = damaged
                .map(|damaged| BackupInfo {
                    damaged,
                    ..BackupInfo::full("F", WallTime(0))
                })
                .to_vec();
            let parts = vec![howdah_view::backups::inventory::Part {
                backups,
                ..Default::default()
            }];
            kept(
                &backup,
                &Repository {
                    parts,
                    ..Repository::default()
                },
                Kind::Full,
                WallTime(1 << 40),
            )
        };
        assert_eq!(kept_with([false, true, true]), 4);
        assert_eq!(kept_with([false, true, false]), 2);
        assert_eq!(kept_with([true, true, true]), 2);
    }
}
