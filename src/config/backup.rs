//! The section `backup`: where backups and WAL go, when backups are made, and how long they are kept. `crate::backup` translates this into
//! pgBackRest's options.

mod schedule;

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use howdah_core::secret::Secret;
use howdah_core::types::Malformed;

use super::reader::Reader;
use super::value;

pub use schedule::Schedule;

/// What is backed up, where to and when.
#[derive(Debug, Clone, PartialEq)]
pub struct Backup {
    /// Where backups and archived WAL are stored.
    pub repository: Repository,
    /// This cluster's name in the repository.
    pub stanza: Stanza,
    /// When a backup is due. With `None`, backups are made only on request.
    pub schedule: Option<Schedule>,
    /// The times after which the next backup is a full one. With `None`, only the first backup is full.
    pub full_schedule: Option<Schedule>,
    /// The minimum number of full backups to keep, with all backups that depend on them.
    pub keep: u32,
    /// The number of past days in which every moment must be restorable.
    pub keep_days: u32,
    /// A replica is created from the last backup only if at most this many bytes of WAL were written since.
    pub replica_wal: u64,
    /// When a trial restore is due, or `None` for never.
    pub trial_schedule: Option<Schedule>,
    /// Whether a trial restore is due as long as no backup has had one.
    pub trial_at_once: bool,
    /// A young cluster behaves as with `trial_at_once`. This is the production mode's default with a schedule.
    pub tries_if_new: bool,
    /// Whether a cluster that has neither data nor an entry in the store is restored from these backups.
    pub restore_if_lost: bool,
    /// Whether such a cluster is created anew instead, and leaves these backups alone.
    pub start_anew: bool,
    /// Which member reads the database for a backup.
    pub from: Source,
    /// The port on which the leader's pgBackRest accepts the replica that makes a backup.
    pub port: u16,
    /// See [`Backup::of_move`].
    pub is_of_move: bool,
}

/// What stands between the cluster's stanza and the system identifier, in the name of a move's stanza.
pub const MOVE_STANZA_INFIX: &str = "-move-";

impl Backup {
    /// The settings for backups before the cutover of a move, whose copy has this system identifier.
    #[must_use]
    pub fn of_move(&self, system_id: &str) -> Backup {
        Backup {
            stanza: Stanza(format!("{}{MOVE_STANZA_INFIX}{system_id}", self.stanza.0)),
            schedule: None,
            from: Source::Leader,
            is_of_move: true,
            ..self.clone()
        }
    }
}

/// Whose files a backup is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The leader's files.
    Leader,
    /// A replica's files, or the leader's where no replica can make the backup.
    Replica,
}

/// A repository, and what is needed to access it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    pub place: Location,
    /// The passphrase that encrypts the repository.
    pub passphrase: Option<Secret>,
    /// The CA certificates for verifying the repository's server.
    pub cafile: Option<PathBuf>,
}

/// Where a repository is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A directory that all members see.
    Directory(PathBuf),
    /// S3, or a compatible service.
    S3 {
        bucket: String,
        /// The path in the bucket.
        path: String,
        region: String,
        /// `host[:port]`, or `None` for Amazon's own endpoint.
        endpoint: Option<String>,
        /// The access key and the secret key, or `None` to use the machine's role.
        keys: Option<(String, Secret)>,
    },
    Azure {
        container: String,
        /// The path in the container.
        path: String,
        account: String,
        /// The account's key, or `None` to use the machine's identity.
        key: Option<Secret>,
    },
    Gcs {
        bucket: String,
        /// The path in the bucket.
        path: String,
        /// The key file of a service account, or `None` to use the machine's account.
        key_file: Option<PathBuf>,
    },
}

impl fmt::Display for Location {
    /// Formats the location as it is written in the configuration.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Directory(path) => write!(f, "{}", path.display()),
            Location::S3 { bucket, path, .. } => write!(f, "s3://{bucket}{path}"),
            Location::Azure {
                container, path, ..
            } => write!(f, "azure://{container}{path}"),
            Location::Gcs { bucket, path, .. } => write!(f, "gs://{bucket}{path}"),
        }
    }
}

/// The name of one cluster in a repository. It consists of letters, digits and `-._+`, and cannot be mistaken for a section of pgBackRest's
/// configuration or for another directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stanza(String);

impl Stanza {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Derives the stanza from a cluster's name, which may be any text. A byte that a stanza cannot contain becomes `+` and its hexadecimal value.
    /// Each group of a Citus cluster gets its own stanza.
    #[must_use]
    pub fn of_cluster(scope: &str, group: Option<u32>) -> Stanza {
        let scope = match group {
            Some(group) => format!("{scope}-{group}"),
            None => scope.to_owned(),
        };
        let mut name = String::new();
        for (at, byte) in scope.bytes().enumerate() {
            let is_plain = byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            if is_plain && !(at == 0 && is_taken(&scope)) {
                name.push(char::from(byte));
            } else {
                name.push_str(&format!("+{byte:02X}"));
            }
        }
        Stanza(name)
    }
}

/// Whether the name could be mistaken for a section of pgBackRest's configuration, a command-line option, or a directory such as `..`.
fn is_taken(name: &str) -> bool {
    name.starts_with(['-', '.']) || name.starts_with("global")
}

impl FromStr for Stanza {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._+".contains(&byte);
        if text.is_empty() || is_taken(text) || !text.bytes().all(is_plain) {
            return Err(Malformed {
                kind: "name of a stanza (letters, digits, -, ., _ and +)",
                text: text.to_owned(),
            });
        }
        Ok(Stanza(text.to_owned()))
    }
}

/// pgBackRest's default port.
const DEFAULT_PGBACKREST_PORT: u16 = 8432;

/// Reads the section `backup`. Returns `None` if no repository is configured, which turns backups off.
pub(super) fn section(
    reader: &mut Reader<'_>,
    cluster: (&str, Option<u32>),
    data_dir: Option<&Path>,
) -> Option<Backup> {
    let repository = repository(reader, "backup.repository", "backup.passphrase")?;
    if let (Location::Directory(directory), Some(data_dir)) = (&repository.place, data_dir)
        && directory.starts_with(data_dir)
    {
        reader.fault(
            "backup.repository",
            "is inside the data directory and would be lost with it",
        );
    }
    let restore_if_lost = reader.boolean("backup.restore_if_lost").unwrap_or(false);
    let start_anew = reader.boolean("backup.start_anew").unwrap_or(false);
    if restore_if_lost && start_anew {
        let other = reader.layers.name_of("backup.restore_if_lost");
        reader.fault(
            "backup.start_anew",
            format!("contradicts {other}: set only one of them"),
        );
    }
    Some(Backup {
        repository,
        stanza: stanza(reader, "backup.stanza", cluster)?,
        schedule: schedule(reader, "backup.schedule"),
        full_schedule: schedule(reader, "backup.full_schedule"),
        keep: reader.positive("backup.keep", 10_000).unwrap_or(1),
        keep_days: reader
            .unsigned("backup.keep_days", 36_500)
            .unwrap_or_default(),
        replica_wal: replica_wal(reader),
        restore_if_lost,
        start_anew,
        is_of_move: false,
        trial_schedule: schedule(reader, "backup.trial_schedule"),
        tries_if_new: false,
        trial_at_once: reader.boolean("backup.trial_at_once").unwrap_or_default(),
        from: reader
            .word(
                "backup.from",
                &[("leader", Source::Leader), ("replica", Source::Replica)],
            )
            .unwrap_or(Source::Leader),
        port: reader
            .port("backup.port")
            .unwrap_or(DEFAULT_PGBACKREST_PORT),
    })
}

fn replica_wal(reader: &mut Reader<'_>) -> u64 {
    const KEY: &str = "backup.replica_wal";
    let given = reader.get(KEY);
    let megabytes = given.and_then(|given| value::parse_int(given, Some("MB")));
    let megabytes = megabytes.and_then(|megabytes| u64::try_from(megabytes).ok());
    if megabytes.is_none() {
        reader.fault(KEY, "is not a size");
    }
    megabytes.unwrap_or_default() << 20
}

/// Reads the stanza that `key` names. The default is that of the cluster with this scope and Citus group.
pub(super) fn stanza(
    reader: &mut Reader<'_>,
    key: &str,
    (scope, group): (&str, Option<u32>),
) -> Option<Stanza> {
    match plain(reader, key) {
        Some(text) => reader.accept(key, text.parse()),
        None => Some(Stanza::of_cluster(scope, group)),
    }
}

fn schedule(reader: &mut Reader<'_>, key: &str) -> Option<Schedule> {
    let text = reader.text(key)?;
    // YAML reads an unquoted `off` as false.
    if super::value::parse_bool_text(&text) == Some(false) {
        return None;
    }
    reader.accept(key, text.parse())
}

/// Reads the repository that `key` names, with the connection settings from the section `backup`.
pub(super) fn repository(
    reader: &mut Reader<'_>,
    key: &str,
    passphrase: &str,
) -> Option<Repository> {
    let text = plain(reader, key)?;
    let place = place(reader, key, &text)?;
    Some(Repository {
        place,
        passphrase: secret(reader, passphrase).or_else(|| secret(reader, "backup.passphrase")),
        cafile: plain(reader, "backup.cafile").map(PathBuf::from),
    })
}

fn place(reader: &mut Reader<'_>, key: &str, text: &str) -> Option<Location> {
    if text.starts_with('/') {
        return Some(Location::Directory(PathBuf::from(text)));
    }
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (bucket, path) = (bucket.to_owned(), format!("/{}", path.trim_matches('/')));
    match scheme {
        "s3" | "azure" | "gs" if bucket.is_empty() => {}
        "s3" => {
            let access = plain(reader, "backup.s3_access_key");
            let secret = secret(reader, "backup.s3_secret_key");
            if access.is_some() != secret.is_some() {
                let (there, missing) = match access {
                    Some(_) => ("backup.s3_access_key", "S3_SECRET_KEY"),
                    None => ("backup.s3_secret_key", "S3_ACCESS_KEY"),
                };
                reader.fault(
                    there,
                    format!("is given without PATRONI_BACKUP_{missing}; set both"),
                );
            }
            return Some(Location::S3 {
                bucket,
                path,
                region: plain(reader, "backup.s3_region").unwrap_or_default(),
                endpoint: plain(reader, "backup.s3_endpoint"),
                keys: access.zip(secret),
            });
        }
        "azure" => {
            let account = plain(reader, "backup.azure_account");
            if account.is_none() {
                reader.missing(
                    "backup.azure_account",
                    "PATRONI_BACKUP_AZURE_ACCOUNT",
                    "is required for a repository in Azure",
                );
            }
            return Some(Location::Azure {
                container: bucket,
                path,
                account: account?,
                key: secret(reader, "backup.azure_key"),
            });
        }
        "gs" => {
            return Some(Location::Gcs {
                bucket,
                path,
                key_file: plain(reader, "backup.gcs_key_path").map(PathBuf::from),
            });
        }
        _ => {}
    }
    reader.fault(
        key,
        format!(
            "{text:?} is neither an absolute path nor one of s3://bucket/path, azure://container/path and gs://bucket/path"
        ),
    );
    None
}

/// Reads a text that must be one line without control characters, like everything that goes into pgBackRest's configuration.
pub(super) fn plain(reader: &mut Reader<'_>, key: &str) -> Option<String> {
    let text = reader.text(key)?;
    if text.contains(char::is_control) {
        reader.fault(key, "has more than one line, or non-printable characters");
        return None;
    }
    Some(text)
}

fn secret(reader: &mut Reader<'_>, key: &str) -> Option<Secret> {
    plain(reader, key).map(Secret::new)
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;

    use super::*;
    use crate::{Config, FakeEnvironment};

    fn load(more: &[(&str, &str)]) -> Result<Option<Backup>, String> {
        let mut variables = vec![("PATRONI_SCOPE", "demo")];
        variables.extend(more);
        Config::load(None, &FakeEnvironment::new(&variables))
            .map(|loaded| loaded.config.backup)
            .map_err(|faults| faults.to_string())
    }

    #[test]
    fn one_variable_switches_backups_on() {
        assert_eq!(load(&[("PATRONI_BACKUP_KEEP", "3")]), Ok(None));
        let backup = load(&[("PATRONI_BACKUP_REPOSITORY", "/backups")]);
        let backup = backup.unwrap().unwrap();
        assert_eq!(backup.repository.place.to_string(), "/backups");
        assert_eq!(backup.stanza.as_str(), "demo");
        assert_eq!((backup.keep, backup.keep_days), (2, 7));
        let at = |text: &str| DateTime::parse_from_rfc3339(text).unwrap();
        let next = |schedule: Option<Schedule>| {
            schedule
                .unwrap()
                .next_after(&at("2026-03-04T12:00:00+01:00"))
        };
        // The start is a Wednesday. The next backup is due the following night, and the next full one on Sunday.
        assert_eq!(next(backup.schedule), Some(at("2026-03-05T01:00:00+01:00")));
        assert_eq!(
            next(backup.full_schedule),
            Some(at("2026-03-08T00:00:00+01:00"))
        );
    }

    #[test]
    fn a_repository_elsewhere_has_its_own_variables() {
        let s3 = load(&[
            ("PATRONI_BACKUP_REPOSITORY", "s3://shop/pg/"),
            ("PATRONI_BACKUP_S3_ACCESS_KEY", "me"),
            ("PATRONI_BACKUP_S3_SECRET_KEY", "s3cret"),
            ("PATRONI_BACKUP_SCHEDULE", "off"),
        ]);
        let s3 = s3.unwrap().unwrap();
        assert_eq!(s3.repository.place.to_string(), "s3://shop/pg");
        assert!(!format!("{s3:?}").contains("s3cret"));
        assert_eq!(s3.schedule, None);
    }

    #[test]
    fn what_cannot_be_used_is_a_fault_that_says_why() {
        for (name, text, reason) in [
            ("REPOSITORY", "backups", "neither an absolute path"),
            ("REPOSITORY", "s3://", "neither an absolute path"),
            ("REPOSITORY", "/var/lib/postgresql/data/b", "data directory"),
            ("REPOSITORY", "/b\nrepo1-type=s3", "more than one line"),
            ("STANZA", "a/b", "name of a stanza"),
            ("SCHEDULE", "nightly", "\"nightly\" is not a cron schedule"),
            ("SCHEDULE", "0 0 1 * * *", "is not a cron schedule"),
            ("SCHEDULE", "0 0 30 2 *", "there is no such day"),
            ("KEEP", "0", "must be between 1"),
            ("FROM", "standby", "one of leader, replica"),
        ] {
            let variable = format!("PATRONI_BACKUP_{name}");
            let faults = load(&[("PATRONI_BACKUP_REPOSITORY", "/backups"), (&variable, text)]);
            let faults = faults.unwrap_err();
            assert!(
                faults.starts_with(&variable) && faults.contains(reason),
                "{faults}"
            );
        }
    }

    #[test]
    fn any_scope_has_a_stanza_of_its_own() {
        for (scope, group, name) in [
            ("shop-1.eu_west", None, "shop-1.eu_west"),
            ("shop", Some(0), "shop-0"),
            ("a/b c", None, "a+2Fb+20c"),
            ("..", None, "+2E."),
            ("global", None, "+67lobal"),
            ("-x", None, "+2Dx"),
            ("ä+", None, "+C3+A4+2B"),
        ] {
            let stanza = Stanza::of_cluster(scope, group);
            assert_eq!(stanza.as_str(), name);
            assert_eq!(name.parse::<Stanza>(), Ok(stanza));
        }
    }
}
