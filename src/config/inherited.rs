//! The user's archive commands that a copy has inherited from its original, and does not run.
//!
//! They may be in the dynamic configuration, the local one or PostgreSQL's files, and they stay there. The dynamic configuration lists them by
//! digest, because a command may hold a password. So another value takes effect as usual, and so does the old one once it is not listed.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::{Config, server_files, value};

/// The key in the dynamic configuration.
pub const KEY: &str = "inherited_commands";

/// The settings that lead to an archive.
const SETTINGS: [&str; 4] = [
    "archive_command",
    "archive_library",
    "archive_cleanup_command",
    "restore_command",
];

/// Turns a setting into a custom one, which PostgreSQL ignores and ALTER SYSTEM keeps.
const DISABLED_PREFIX: &str = "howdah.inherited_";

/// The entry with which PostgreSQL keeps the WAL that the listed commands would have archived.
const KEEP_WAL: &str = "keep_wal";

/// Adds or removes [`KEEP_WAL`], if the dynamic configuration lists any commands.
pub fn keep_wal(dynamic: &mut Map<String, Value>, keeps: bool) {
    let Inherited(mut all) = Inherited::listed_in(dynamic);
    if !all.is_empty() {
        all.remove(KEEP_WAL);
        all.extend(keeps.then(|| KEEP_WAL.to_owned()));
        dynamic.insert(KEY.to_owned(), json!(all));
    }
}

/// Entries of the form `setting:digest`, and perhaps [`KEEP_WAL`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Inherited(BTreeSet<String>);

fn entry(name: &str, value: &str) -> Option<String> {
    let name = SETTINGS.iter().find(|it| it.eq_ignore_ascii_case(name))?;
    (!value.is_empty()).then(|| format!("{name}:{}", hex::encode(&Sha256::digest(value)[..4])))
}

impl Inherited {
    /// The commands that a dynamic configuration lists.
    #[must_use]
    pub fn listed_in(dynamic: &Map<String, Value>) -> Inherited {
        Inherited(
            dynamic
                .get(KEY)
                .and_then(value::lines)
                .into_iter()
                .flatten()
                .collect(),
        )
    }

    /// Lists all commands that this member has in `dynamic`. It reads PostgreSQL's files.
    pub fn list_all(config: &Config, dynamic: &mut Map<String, Value>) {
        let Inherited(mut all) = Inherited::listed_in(dynamic);
        let sections = [&config.local.0, &*dynamic].map(|it| it.get("postgresql")?.as_object());
        let sections = sections.iter().flatten();
        let settings = sections
            .clone()
            .flat_map(|it| it.values())
            .filter_map(Value::as_object);
        all.extend(
            settings
                .flatten()
                .filter_map(|(name, it)| entry(name, it.as_str()?)),
        );
        let text = |key: &str| sections.clone().find_map(|it| it.get(key)?.as_str());
        let (place, base) = (
            &config.postgresql,
            text("config_base_name").unwrap_or("postgresql"),
        );
        let in_files = server_files::of_member(
            &place.data_dir,
            &place.config_dir,
            base,
            text("custom_conf"),
        );
        all.extend(in_files.iter().filter_map(|it| entry(&it.name, &it.value)));
        if !all.is_empty() {
            dynamic.insert(KEY.to_owned(), json!(all));
        }
    }

    #[must_use]
    pub fn contains(&self, name: &str, value: &str) -> bool {
        entry(name, value).is_some_and(|it| self.0.contains(&it))
    }

    #[must_use]
    pub fn keeps_wal(&self) -> bool {
        self.0.contains(KEEP_WAL)
    }

    /// The `archive_command` in the place of an inherited one.
    #[must_use]
    pub fn substitute(&self) -> &'static str {
        match self.keeps_wal() {
            true => {
                "echo %f is kept, because this cluster may be a copy: see patronictl check >&2; false"
            }
            false => "true",
        }
    }

    /// The settings that have an inherited value somewhere.
    #[must_use]
    pub fn names(&self) -> Vec<&'static str> {
        let is_listed = |name: &&str| self.0.iter().any(|it| it.starts_with(name));
        SETTINGS.into_iter().filter(is_listed).collect()
    }

    /// The text of postgresql.auto.conf, in which exactly the listed commands are disabled. No other file can override that one.
    #[must_use]
    pub fn applied_to(&self, auto_conf: &str) -> String {
        let is_set = |name: &str| {
            auto_conf
                .lines()
                .filter_map(server_files::setting)
                .any(|it| it.0 == name)
        };
        let apply = |line: &str| {
            let enabled = line.strip_prefix(DISABLED_PREFIX).unwrap_or(line);
            match server_files::setting(enabled) {
                Some((name, value)) if self.contains(&name, &value) => {
                    format!("{DISABLED_PREFIX}{}", enabled.trim_start())
                }
                // The user has set another value since.
                Some((name, _)) if enabled != line && is_set(&name) => String::new(),
                Some(_) | None => enabled.to_owned(),
            }
        };
        auto_conf.split_inclusive('\n').map(apply).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_inherited_value_is_disabled_and_it_comes_back_unless_it_was_replaced() {
        let listed = Inherited(entry("archive_command", "cp %p /old").into_iter().collect());
        let old = "work_mem = '5MB'\narchive_command = 'cp %p /old'\n";
        let new = old.replace("old", "new");
        let disabled = listed.applied_to(old);
        assert!(disabled.contains("\nhowdah.inherited_archive_command = "));
        assert_eq!(listed.applied_to(&disabled), disabled);
        assert_eq!(listed.applied_to(&new), new);
        assert_eq!(Inherited::default().applied_to(&disabled), old);
        let replaced = disabled + "archive_command = 'cp %p /new'\n";
        assert_eq!(Inherited::default().applied_to(&replaced), new);
    }
}
