//! The section `restore`: the backup from which a new cluster is made, and the moment to which it is recovered.

use std::fmt;

use chrono::{DateTime, FixedOffset};
use howdah_core::timestamps::{self, Parsed};
use howdah_core::types::{Lsn, Timeline};

use super::Backup;
use super::backup::{Repository, Stanza, plain, repository, stanza};
use super::reader::Reader;

/// The source cluster and the point in its history with which a new cluster begins.
#[derive(Debug, Clone, PartialEq)]
pub struct Restore {
    /// The repository of the source cluster's backups.
    pub from: Repository,
    /// The source cluster's name in the repository.
    pub stanza: Stanza,
    /// The recovery target.
    pub target: Target,
    /// Whether recovery stops just after the target rather than just before it.
    pub inclusive: bool,
    pub timeline: TargetTimeline,
    /// Whether the new cluster is a standby cluster that keeps following the archive.
    pub follow: bool,
    /// Whether the new cluster replaces its source, so that subscriptions and `pg_cron` jobs stay enabled.
    pub replaces: bool,
    /// The backup to begin with, or `None` for the one that suits the target.
    pub backup: Option<String>,
}

/// A point in the history of a cluster.
#[derive(Debug, Clone, PartialEq)]
pub enum Target {
    /// The end of the archive.
    End,
    Time(DateTime<FixedOffset>),
    /// A name given with `pg_create_restore_point`.
    Name(String),
    /// A position in the WAL.
    Position(Lsn),
    /// The end of a transaction.
    Transaction(u64),
    /// The end of the backup with this label.
    Backup(String),
}

/// The timeline that a restore is asked to follow. `backup/target_timeline.rs` decides which one that is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetTimeline {
    /// The cluster's last timeline, or the one that it was on at the target's time.
    Latest,
    /// The timeline of the backup.
    Current,
    Number(Timeline),
    /// The timeline that the last restore abandoned. Only `restore --undo` asks for it.
    Abandoned,
}

impl TargetTimeline {
    /// Parses a number, `latest` or `current`.
    #[must_use]
    pub fn parse(text: &str) -> Option<TargetTimeline> {
        match text {
            "latest" => Some(TargetTimeline::Latest),
            "current" => Some(TargetTimeline::Current),
            number => Some(TargetTimeline::Number(Timeline(number.parse().ok()?))),
        }
    }

    #[must_use]
    pub fn number(self) -> Option<Timeline> {
        match self {
            TargetTimeline::Number(timeline) => Some(timeline),
            TargetTimeline::Latest | TargetTimeline::Current | TargetTimeline::Abandoned => None,
        }
    }
}

/// The value of `recovery_target_timeline`, for all but [`TargetTimeline::Abandoned`].
impl fmt::Display for TargetTimeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TargetTimeline::Latest => f.write_str("latest"),
            TargetTimeline::Current => f.write_str("current"),
            TargetTimeline::Number(timeline) => timeline.0.fmt(f),
            TargetTimeline::Abandoned => f.write_str("abandoned"),
        }
    }
}

/// The keys that give a target, in the configuration and in requests.
pub const TARGETS: [&str; 5] = [
    "target_time",
    "target_name",
    "target_lsn",
    "target_xid",
    "target_backup",
];

impl Target {
    /// Parses the target that is given under `name`, one of [`TARGETS`].
    ///
    /// # Errors
    /// Fails if the text is invalid for this kind of target. The message is worded to follow the key's name.
    pub fn read(name: &str, text: &str) -> Result<Target, &'static str> {
        match name {
            "target_time" => match timestamps::parse(text) {
                Some(Parsed::Zoned(time)) => Ok(Target::Time(time)),
                Some(Parsed::Local(_)) => {
                    Err("has no time zone: add one, as in 2026-03-01 12:00:00+01:00")
                }
                None => Err("is not a time such as 2026-03-01 12:00:00+01:00"),
            },
            "target_lsn" => (text.parse().map(Target::Position))
                .map_err(|_| "is not a WAL position such as 0/3000060"),
            "target_xid" => {
                (text.parse().map(Target::Transaction)).map_err(|_| "is not a transaction ID")
            }
            "target_backup" => Ok(Target::Backup(text.to_owned())),
            _ => Ok(Target::Name(text.to_owned())),
        }
    }

    /// The label of the only backup from which this target can be reached.
    #[must_use]
    pub fn backup(&self) -> Option<String> {
        match self {
            Target::Backup(label) => Some(label.clone()),
            Target::End
            | Target::Time(_)
            | Target::Name(_)
            | Target::Position(_)
            | Target::Transaction(_) => None,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::End => f.write_str("the end of the archive"),
            Target::Time(time) => f.write_str(&timestamps::iso(*time)),
            Target::Name(name) => write!(f, "the restore point {name:?}"),
            Target::Position(lsn) => write!(f, "position {lsn}"),
            Target::Transaction(id) => write!(f, "transaction {id}"),
            Target::Backup(label) => write!(f, "the end of the backup {label}"),
        }
    }
}

/// Reads the section `restore`. Returns `None` if a new cluster is not restored from a backup. `own` is this cluster's own backup configuration.
pub(super) fn section(
    reader: &mut Reader<'_>,
    cluster: (&str, Option<u32>),
    own: Option<&Backup>,
) -> Option<Restore> {
    let targets = TARGETS.map(|name| format!("restore.{name}"));
    let Some(from) = repository(reader, "restore.from", "restore.passphrase") else {
        if let Some(key) = targets.iter().find(|key| reader.is_given(key)) {
            let reason = "is required for a restore";
            let name = reader.layers.name_of(key);
            reader.missing(
                "restore.from",
                "PATRONI_RESTORE_FROM",
                format!("{reason} ({name})"),
            );
        }
        return None;
    };
    let stanza = stanza(reader, "restore.stanza", cluster)?;
    if own.is_some_and(|own| own.repository.place == from.place && own.stanza == stanza) {
        reader.fault(
            "restore.from",
            "is where this cluster's own backups go, and a copy must not write into its source: give one of them another place, or this \
             cluster another name with PATRONI_BACKUP_STANZA. To bring back a cluster that is lost, set PATRONI_BACKUP_RESTORE_IF_LOST=on instead",
        );
    }
    let given: Vec<&str> = (targets.iter().map(String::as_str))
        .filter(|key| reader.is_given(key))
        .collect();
    if let [_, second, ..] = given[..] {
        reader.fault(second, "is a second recovery target: set at most one");
    }
    let target = match given.first() {
        None => Target::End,
        Some(key) => target(reader, key)?,
    };
    let timeline = plain(reader, "restore.target_timeline").unwrap_or_default();
    let timeline = TargetTimeline::parse(&timeline).unwrap_or_else(|| {
        reader.fault(
            "restore.target_timeline",
            "is neither a number nor latest or current",
        );
        TargetTimeline::Latest
    });
    let follow = reader.boolean("restore.follow").unwrap_or(false);
    if follow && target != Target::End {
        reader.fault(
            "restore.follow",
            "cannot be combined with a target: a cluster that follows the archive never stops replaying",
        );
    }
    Some(Restore {
        from,
        follow,
        replaces: reader.boolean("restore.replaces").unwrap_or(false),
        stanza,
        backup: target.backup().or(plain(reader, "restore.backup")),
        target,
        inclusive: reader.boolean("restore.target_inclusive").unwrap_or(true),
        timeline,
    })
}

fn target(reader: &mut Reader<'_>, key: &str) -> Option<Target> {
    let text = plain(reader, key)?;
    let target = Target::read(key.trim_start_matches("restore."), &text);
    reader.accept(key, target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, FakeEnvironment};

    fn load(more: &[(&str, &str)]) -> Result<Restore, String> {
        let mut variables = vec![
            ("PATRONI_SCOPE", "copy"),
            ("PATRONI_RESTORE_FROM", "/backups"),
        ];
        variables.extend(more);
        Config::load(None, &FakeEnvironment::new(&variables))
            .map(|loaded| loaded.config.bootstrap.restore.unwrap())
            .map_err(|faults| faults.to_string())
    }

    #[test]
    fn a_target_is_read() {
        let restore = load(&[("PATRONI_RESTORE_STANZA", "shop")]).unwrap();
        assert_eq!(
            (restore.stanza.as_str(), restore.target),
            ("shop", Target::End)
        );
        for (name, text, shown) in [
            ("TIME", "2026-03-01 12:00+01", "2026-03-01T12:00:00+01:00"),
            (
                "NAME",
                "before the sale",
                "the restore point \"before the sale\"",
            ),
            ("LSN", "0/3000060", "position 0/3000060"),
            ("XID", "1234", "transaction 1234"),
        ] {
            let variable = format!("PATRONI_RESTORE_TARGET_{name}");
            let restore = load(&[(&variable, text)]).unwrap();
            assert_eq!(restore.target.to_string(), shown);
            assert!(restore.inclusive);
        }
    }

    #[test]
    fn what_cannot_be_meant_is_refused() {
        for (name, text, reason) in [
            (
                "RESTORE_TARGET_TIME",
                "2026-03-01 12:00",
                "has no time zone",
            ),
            ("RESTORE_TARGET_TIME", "noon", "is not a time"),
            ("RESTORE_TARGET_LSN", "12", "is not a WAL position"),
            ("RESTORE_TARGET_XID", "x", "is not a transaction ID"),
            ("RESTORE_TARGET_TIMELINE", "oldest", "is neither a number"),
            ("BOOTSTRAP_METHOD", "other", "both say how"),
        ] {
            let variable = format!("PATRONI_{name}");
            let faults = load(&[(&variable, text)]).unwrap_err();
            assert!(faults.contains(reason), "{faults}");
        }
        let both = [
            ("PATRONI_RESTORE_TARGET_TIME", "2026-03-01 12:00Z"),
            ("PATRONI_RESTORE_TARGET_XID", "7"),
        ];
        assert!(
            load(&both)
                .unwrap_err()
                .contains("a second recovery target")
        );
    }

    #[test]
    fn a_copy_never_writes_into_its_source() {
        let own = ("PATRONI_BACKUP_REPOSITORY", "/backups");
        load(&[own, ("PATRONI_RESTORE_STANZA", "shop")]).unwrap();
        let faults = load(&[own]).unwrap_err();
        assert!(
            faults.contains("a copy must not write into its source"),
            "{faults}"
        );
        load(&[own, ("PATRONI_BACKUP_STANZA", "copy-2")]).unwrap();
    }
}
