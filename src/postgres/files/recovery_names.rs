//! The recovery settings of every PostgreSQL version (spec/configuration.md §5.6). The `postgres` program cannot be asked for them: before version 12
//! it reads recovery.conf only when it starts, and from 12 on it does not tell them from other settings.

use std::ops::Range;

use howdah_core::types::PgVersion;

/// The only recovery setting of a standby that a user may set and that does not take any text.
pub const APPLY_DELAY: &str = "recovery_min_apply_delay";

/// Each name, with the versions that have it.
const NAMES: [(&str, Range<u32>); 18] = [
    ("archive_cleanup_command", 0..u32::MAX),
    ("pause_at_recovery_target", 0..90_500),
    ("primary_conninfo", 0..u32::MAX),
    ("primary_slot_name", 90_400..u32::MAX),
    ("promote_trigger_file", 120_000..160_000),
    ("recovery_end_command", 0..u32::MAX),
    (APPLY_DELAY, 90_400..u32::MAX),
    ("recovery_target", 90_400..u32::MAX),
    ("recovery_target_action", 90_500..u32::MAX),
    ("recovery_target_inclusive", 0..u32::MAX),
    ("recovery_target_lsn", 100_000..u32::MAX),
    ("recovery_target_name", 0..u32::MAX),
    ("recovery_target_time", 0..u32::MAX),
    ("recovery_target_timeline", 0..u32::MAX),
    ("recovery_target_xid", 0..u32::MAX),
    ("restore_command", 0..u32::MAX),
    ("standby_mode", 0..120_000),
    ("trigger_file", 0..120_000),
];

/// Whether the name is that of a recovery setting of any version (any case).
#[must_use]
pub fn is_recovery(name: &str) -> bool {
    all().any(|it| it.eq_ignore_ascii_case(name))
}

/// Whether the name is that of a recovery setting of this version (any case).
pub(crate) fn is_recovery_in(name: &str, major: PgVersion) -> bool {
    NAMES
        .iter()
        .any(|(it, versions)| it.eq_ignore_ascii_case(name) && versions.contains(&major.0))
}

/// The names of all versions, in lower case.
pub(crate) fn all() -> impl Iterator<Item = &'static str> {
    NAMES.iter().map(|(name, _)| *name)
}
