//! The recovery settings of a standby, and of a custom bootstrap.

use howdah_core::types::PgVersion;

use super::{Parameters, Problem};
use crate::files::{newer_history, quantity, recovery_names};

/// Settings of a standby cluster that override `recovery_conf`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StandbyCluster<'a> {
    pub restore_command: Option<&'a str>,
    pub archive_cleanup_command: Option<&'a str>,
    pub recovery_min_apply_delay: Option<&'a str>,
    /// Whether this member is the standby leader. The delay applies only there.
    pub is_leader: bool,
}

/// Everything that determines a standby's recovery settings.
#[derive(Debug, Clone)]
pub struct FollowInputs<'a> {
    /// The data directory's major.
    pub major: PgVersion,
    /// `postgresql.recovery_conf`.
    pub recovery_conf: &'a Parameters,
    /// `postgresql.parameters`; recovery settings in it replace the whole `recovery_conf`.
    pub configured: &'a Parameters,
    /// The standby cluster's settings, or `None` if this is not a standby cluster.
    pub standby_cluster: Option<StandbyCluster<'a>>,
    /// The connection to the upstream server, or `None` to follow no server.
    pub primary_conninfo: Option<&'a str>,
    /// Only used together with `primary_conninfo`.
    pub primary_slot_name: Option<&'a str>,
}

/// The signal file that makes PostgreSQL 12+ recover. Before 12, `standby_mode` in recovery.conf has this role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// `standby.signal`: recover for ever.
    Standby,
    /// `recovery.signal`: recover to a target, then become a primary.
    Recovery,
}

/// The recovery settings to write.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoverySettings {
    /// All recovery settings. Before PostgreSQL 12, they include `standby_mode`.
    pub parameters: Parameters,
    /// The kind of recovery.
    pub signal: Signal,
    /// What was dropped.
    pub problems: Vec<Problem>,
}

/// Settings of a node that follows another one, or replays from an archive only (§5.6).
#[must_use]
pub fn follow_settings(inputs: &FollowInputs<'_>) -> RecoverySettings {
    let in_parameters: Parameters = inputs
        .configured
        .iter()
        .filter(|(name, _)| recovery_names::is_recovery(name))
        .collect();
    let source = if in_parameters.is_empty() {
        inputs.recovery_conf
    } else {
        &in_parameters
    };
    let ours = |name: &str| {
        let name = name.to_ascii_lowercase();
        name == "primary_conninfo"
            || name == "primary_slot_name"
            || name == "standby_mode"
            || name.starts_with("recovery_target")
    };
    let user: Parameters = source.iter().filter(|(name, _)| !ours(name)).collect();
    let mut problems = Vec::new();
    let mut parameters = valid_recovery(&user, inputs.major, &mut problems);
    if let Some(standby) = inputs.standby_cluster {
        let delay = standby
            .recovery_min_apply_delay
            .filter(|_| standby.is_leader);
        let overrides = [
            ("restore_command", standby.restore_command),
            ("archive_cleanup_command", standby.archive_cleanup_command),
            ("recovery_min_apply_delay", delay),
        ];
        for (name, value) in overrides {
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                parameters.set(name, value);
            }
        }
    }
    if let Some(command) = parameters.remove("restore_command") {
        let command = match command.trim().is_empty() {
            true => command,
            false => newer_history::limited(&command),
        };
        parameters.set("restore_command", command);
    }
    parameters.set("recovery_target_timeline", "latest");
    if inputs.major.at_least(12) {
        for target in [
            "recovery_target",
            "recovery_target_name",
            "recovery_target_time",
            "recovery_target_xid",
            "recovery_target_lsn",
        ] {
            parameters.set(target, "");
        }
    } else {
        parameters.set("standby_mode", "on");
    }
    if let Some(conninfo) = inputs.primary_conninfo {
        parameters.set("primary_conninfo", conninfo);
        if let Some(slot) = inputs
            .primary_slot_name
            .filter(|_| inputs.major.0 >= 90_400)
        {
            parameters.set("primary_slot_name", slot);
        }
    }
    RecoverySettings {
        parameters,
        signal: Signal::Standby,
        problems,
    }
}

/// Settings of a custom bootstrap that recovers to a target: all of the section's `recovery_conf` (postgres-management.md §7.3).
#[must_use]
pub fn bootstrap_recovery_settings(
    recovery_conf: &Parameters,
    major: PgVersion,
) -> RecoverySettings {
    let mut problems = Vec::new();
    let mut source = recovery_conf.clone();
    let standby = source.get("standby_mode").and_then(quantity::parse_bool) == Some(true);
    if major.at_least(12) {
        source.remove("standby_mode");
    }
    RecoverySettings {
        parameters: valid_recovery(&source, major, &mut problems),
        signal: if standby {
            Signal::Standby
        } else {
            Signal::Recovery
        },
        problems,
    }
}

/// Translates settings that other versions name differently, and keeps those that this version has.
fn valid_recovery(
    source: &Parameters,
    major: PgVersion,
    problems: &mut Vec<Problem>,
) -> Parameters {
    let mut source = source.clone();
    let (old, new) = if major.at_least(12) {
        ("trigger_file", "promote_trigger_file")
    } else {
        ("promote_trigger_file", "trigger_file")
    };
    if let Some(path) = source.remove(old)
        && source.get(new).is_none()
    {
        source.set(new, path);
    }
    if major.0 >= 90_500 {
        if let Some(pause) = source
            .remove("pause_at_recovery_target")
            .as_deref()
            .and_then(quantity::parse_bool)
            && source.get("recovery_target_action").is_none()
        {
            source.set(
                "recovery_target_action",
                if pause { "pause" } else { "promote" },
            );
        }
    } else if source
        .remove("recovery_target_action")
        .is_some_and(|action| action.eq_ignore_ascii_case("promote"))
    {
        source.set("pause_at_recovery_target", "false");
    }
    let mut parameters = Parameters::new();
    for (name, value) in source.iter() {
        let is_usable = if major.at_least(12) {
            recovery_names::is_recovery_in(name, major) || !recovery_names::is_recovery(name)
        } else if name.eq_ignore_ascii_case(recovery_names::APPLY_DELAY) {
            // No program checks recovery.conf, and a standby would not start with a delay that it cannot read.
            let delay = quantity::parse_integer(value, Some("ms"));
            recovery_names::is_recovery_in(name, major)
                && delay.is_some_and(|it| (0..=i32::MAX.into()).contains(&it))
        } else {
            recovery_names::is_recovery_in(name, major)
        };
        if is_usable {
            parameters.set(name, value);
        } else {
            problems.push(Problem::Unexpected {
                name: name.to_owned(),
                value: value.to_owned(),
            });
        }
    }
    parameters
}
