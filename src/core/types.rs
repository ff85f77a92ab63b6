//! Basic types. Their values are parsed once, where they enter the program, and are trusted after that.
//!
//! Nothing here does I/O, reads a clock or knows a wire format beyond the text form of one value.

pub mod history;
mod segment;

pub use segment::Segment;

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The group of a Citus cluster's coordinator.
pub const COORDINATOR: u32 = 0;

/// The error for a text that is not a valid value of the expected kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid {kind}")]
pub struct Malformed {
    /// What was expected, in words ("LSN", "member name").
    pub kind: &'static str,
    pub text: String,
}

fn malformed(kind: &'static str, text: &str) -> Malformed {
    Malformed {
        kind,
        text: text.to_owned(),
    }
}

/// A position in the write-ahead log, in bytes since the beginning of the cluster's history.
///
/// PostgreSQL prints it as two hexadecimal halves (`0/3000060`); Patroni's documents carry the plain number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

impl Lsn {
    /// "Unknown" in Patroni's documents.
    pub const ZERO: Lsn = Lsn(0);

    /// Bytes by which `self` is ahead of `other`; 0 when it is not ahead.
    #[must_use]
    pub fn ahead_of(self, other: Lsn) -> u64 {
        self.0.saturating_sub(other.0)
    }

    /// `None` for the zero position.
    #[must_use]
    pub fn known(self) -> Option<Lsn> {
        (self.0 != 0).then_some(self)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

impl FromStr for Lsn {
    type Err = Malformed;

    /// Parses PostgreSQL's `X/Y` form.
    fn from_str(text: &str) -> Result<Self, Malformed> {
        let err = || malformed("LSN", text);
        let (high, low) = text.trim().split_once('/').ok_or_else(err)?;
        let half = |part: &str| u32::from_str_radix(part, 16).map_err(|_| err());
        Ok(Lsn((u64::from(half(high)?) << 32) | u64::from(half(low)?)))
    }
}

/// A PostgreSQL timeline; raised by one at each promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timeline(pub u32);

impl Timeline {
    /// The name of its history file.
    #[must_use]
    pub fn history_name(self) -> String {
        format!("{:08X}.history", self.0)
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// PostgreSQL's database system identifier: decides whether two data directories belong to one cluster.
///
/// Valid: at least 10 characters, digits only (spec/dcs.md §2.1).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SystemId(String);

impl SystemId {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for SystemId {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        if text.len() >= 10 && text.bytes().all(|b| b.is_ascii_digit()) {
            Ok(SystemId(text.to_owned()))
        } else {
            Err(malformed("database system identifier", text))
        }
    }
}

impl fmt::Display for SystemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of a member: the value of the leader key, the last part of the member key, the `application_name` of its walreceiver.
///
/// Compared byte for byte, except where PostgreSQL compares it (synchronous names: [`MemberName::matches`]).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberName(Arc<str>);

impl MemberName {
    /// Accepts any non-empty text, because the store may hold names that this program would not accept for itself.
    ///
    /// # Errors
    /// Fails if the name is empty.
    pub fn new(name: impl Into<Arc<str>>) -> Result<Self, Malformed> {
        let name = name.into();
        if name.is_empty() {
            Err(malformed("member name", &name))
        } else {
            Ok(MemberName(name))
        }
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Case-insensitive comparison, as PostgreSQL compares `synchronous_standby_names`.
    #[must_use]
    pub fn matches(&self, other: &MemberName) -> bool {
        self.folded() == other.folded()
    }

    /// Returns a form of the name that is equal for all names that PostgreSQL treats as the same standby.
    #[must_use]
    pub fn folded(&self) -> String {
        self.application_name().to_lowercase()
    }

    /// Returns the name by which PostgreSQL knows this member as a standby. PostgreSQL truncates an `application_name` to 63 bytes and replaces
    /// anything but printable ASCII. A name that it would alter is therefore mapped to one that it leaves alone, made unique by a hash.
    #[must_use]
    pub fn application_name(&self) -> Cow<'_, str> {
        const MAX_NAME_LENGTH: usize = 63;
        let is_kept = |c: char| matches!(c, ' '..='~');
        if self.0.len() <= MAX_NAME_LENGTH && self.0.chars().all(is_kept) {
            return Cow::Borrowed(&self.0);
        }
        let beginning = self.0.chars().map(|c| if is_kept(c) { c } else { '_' });
        // Hash the lower-case name, because names are compared case-insensitively.
        let hash = hash(&self.0.to_lowercase());
        let beginning: String = beginning.take(MAX_NAME_LENGTH - 17).collect();
        Cow::Owned(format!("{beginning}_{hash:016x}"))
    }

    /// The replication slot of this member (spec/dcs.md §2.5): lower case, `-` and `.` become `_`, anything else outside
    /// `[a-z0-9_]` becomes `u` and its code point in at least four digits; cut to 63 characters.
    #[must_use]
    pub fn slot_name(&self) -> String {
        let mut slot = String::new();
        for c in self.0.to_lowercase().chars() {
            match c {
                'a'..='z' | '0'..='9' | '_' => slot.push(c),
                '-' | '.' => slot.push('_'),
                other => slot.push_str(&format!("u{:04}", other as u32)),
            }
        }
        slot.truncate(63);
        slot
    }

    /// Returns a unique slot name, for a member whose [`MemberName::slot_name`] collides with another member's.
    #[must_use]
    pub(crate) fn unique_slot_name(&self) -> String {
        let mut slot = self.slot_name();
        slot.truncate(63 - 17);
        format!("{slot}_{:016x}", hash(&self.0))
    }
}

/// Hashes with FNV-1a, so that the result is the same in every release.
fn hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for MemberName {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        MemberName::new(text)
    }
}

/// A store's version of one document (etcd revision, Consul index, znode version, resourceVersion).
///
/// Opaque: it is only handed back to the store that gave it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

/// PostgreSQL's version as `server_version_num` counts it: `170002` is 17.2, `90624` is 9.6.24.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PgVersion(pub u32);

impl PgVersion {
    /// Parses a major version as written in `PG_VERSION` (`17`, `9.6`), and returns its first release.
    ///
    /// # Errors
    /// Fails if the text is not a version.
    pub fn from_major(text: &str) -> Result<Self, Malformed> {
        let err = || malformed("PostgreSQL version", text);
        let mut parts = text.trim().split('.');
        let first: u32 = parts.next().and_then(|p| p.parse().ok()).ok_or_else(err)?;
        if first >= 10 {
            return Ok(PgVersion(first * 10_000));
        }
        let second: u32 = parts.next().and_then(|p| p.parse().ok()).ok_or_else(err)?;
        Ok(PgVersion(first * 10_000 + second * 100))
    }

    /// Finds the version in a program's `--version` output, such as `postgres (PostgreSQL) 15.4 (Debian 15.4-1)`, `postgres (PostgreSQL) 9.6.24`
    /// or `postgres (PostgreSQL) 18beta1`.
    #[must_use]
    pub fn in_output(text: &str) -> Option<Self> {
        let version = text
            .split_whitespace()
            .find(|word| word.starts_with(|c: char| c.is_ascii_digit()))?;
        let mut numbers = version.split('.').map(|part| {
            let digits: String = part.chars().take_while(char::is_ascii_digit).collect();
            digits.parse::<u32>().ok()
        });
        let first = numbers.next()??;
        let second = numbers.next().flatten().unwrap_or(0);
        if first >= 10 {
            return Some(PgVersion(first * 10_000 + second));
        }
        Some(PgVersion(
            first * 10_000 + second * 100 + numbers.next().flatten().unwrap_or(0),
        ))
    }

    /// Returns the major version as text, such as `17` or `9.6`.
    #[must_use]
    pub fn major(self) -> String {
        if self.0 >= 100_000 {
            (self.0 / 10_000).to_string()
        } else {
            format!("{}.{}", self.0 / 10_000, self.0 / 100 % 100)
        }
    }

    /// Returns the whole version as text, such as `17.2` or `9.6.24`.
    #[must_use]
    pub fn release(self) -> String {
        format!("{}.{}", self.major(), self.0 - self.first_of_major().0)
    }

    /// Returns the first release of the same major version, which determines the format of the data directory and its files.
    #[must_use]
    pub fn first_of_major(self) -> Self {
        let releases = if self.0 >= 100_000 { 10_000 } else { 100 };
        PgVersion(self.0 / releases * releases)
    }

    /// Whether this is version `major` or later, as in `at_least(13)`. For a version before 10, compare with a value such as `PgVersion(90_600)`.
    #[must_use]
    pub fn at_least(self, major: u32) -> bool {
        self.0 >= major * 10_000
    }
}

/// The role of a member as its own agent sees it (spec/ha.md §1.1). The spelling lives in `cluster::wire`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// No usable data directory.
    Uninitialized,
    Replica,
    /// The promote command was accepted, PostgreSQL has not left recovery yet.
    Promoted,
    Primary,
    /// Holds the leader key of a standby cluster.
    StandbyLeader,
    /// Was primary; is being or has been stopped.
    Demoted,
}

/// What the local PostgreSQL is doing (spec/ha.md §1.2). The number is the metric's; the spelling lives in `cluster::wire`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PgState {
    InitializingNewCluster = 0,
    InitdbFailed = 1,
    RunningCustomBootstrap = 2,
    CustomBootstrapFailed = 3,
    CreatingReplica = 4,
    Running = 5,
    Starting = 6,
    StartingAfterCustomBootstrap = 7,
    StartFailed = 8,
    Restarting = 9,
    RestartFailed = 10,
    Stopping = 11,
    Stopped = 12,
    StopFailed = 13,
    Crashed = 14,
}

/// How a member receives WAL (`replication_state` of the member key).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationState {
    /// A live WAL receiver.
    Streaming,
    /// Replays from an archive.
    InArchiveRecovery,
}

/// A moment on the clock that also counts while the machine sleeps (CLOCK_BOOTTIME), as time since boot.
///
/// All deadlines use it. Only `clock` and the simulator create one from scratch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(pub Duration);

impl Moment {
    /// Time from `earlier` to `self`; zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Moment) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Time from `self` until `later`; zero if it has passed.
    #[must_use]
    pub fn until(self, later: Moment) -> Duration {
        later.since(self)
    }
}

impl std::ops::Add<Duration> for Moment {
    type Output = Moment;

    fn add(self, by: Duration) -> Moment {
        Moment(self.0 + by)
    }
}

/// Wall-clock time in milliseconds since 1970 (UTC); for display and scheduled actions only, never for deadlines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallTime(pub i64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_major_had_two_numbers_before_10() {
        for (version, first) in [(170_004, 170_000), (100_023, 100_000), (90_624, 90_600)] {
            assert_eq!(PgVersion(version).first_of_major(), PgVersion(first));
        }
    }

    #[test]
    fn a_member_is_known_to_postgres_by_a_name_that_it_leaves_as_it_is() {
        let known = |name: &str| {
            let name = MemberName::new(name).unwrap();
            let known = name.application_name().into_owned();
            // The name that is read back from the server matches the same member.
            assert!(MemberName::new(known.as_str()).unwrap().matches(&name));
            known
        };
        assert_eq!(known("pg-1.example.org"), "pg-1.example.org");
        let long = "a".repeat(70);
        for name in [long.clone(), format!("{long}b"), "münchen-1".to_owned()] {
            let known = known(&name);
            assert!(known.len() <= 63 && known.is_ascii(), "{known}");
        }
        assert_ne!(known(&long), known(&format!("{long}b")));
        assert_ne!(known("münchen"), known("mönchen"));
    }

    #[test]
    fn what_a_program_says_is_read_in_all_its_forms() {
        let read = |text| PgVersion::in_output(text).map(|version| version.0);
        assert_eq!(
            read("postgres (PostgreSQL) 15.4 (Debian 15.4-1.pgdg120+1)\n"),
            Some(150_004)
        );
        assert_eq!(read("postgres (PostgreSQL) 9.6.24"), Some(90_624));
        assert_eq!(read("postgres (PostgreSQL) 18beta1"), Some(180_000));
        assert_eq!(read("postgres"), None);
    }
}
