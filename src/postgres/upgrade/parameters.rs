//! The settings of the servers that run during an upgrade. `pg_upgrade` judges the new cluster by its settings, and extensions may need theirs, so
//! the new server gets what the cluster has set. Left out is only what would reach outside, take the running server's memory, or cut a statement
//! short.

use std::collections::BTreeSet;

use howdah_config::limits::{self, ORIGINS, SLOTS};

use crate::files::params::Parameters;
use crate::sql::{Session, SqlError};

/// The session's messages are in English, and so are the categories.
const SETTINGS_SQL: &str = "SET lc_messages = 'C';
    SELECT name, pg_catalog.current_setting(name), category, source IN ('configuration file', 'command line') FROM pg_catalog.pg_settings";

/// The settings that both servers always get, besides the limits. Extensions may need to be preloaded.
const ESSENTIAL: [&str; 2] = ["shared_preload_libraries", "wal_level"];

/// The beginnings of the categories that are left out.
const CATEGORIES_LEFT_OUT: [&str; 13] = [
    "File Locations",
    "Connections and Authentication",
    "Resource Usage / Memory",
    "Write-Ahead Log / Arch",
    "Write-Ahead Log / Recovery",
    "Replication / Primary",
    "Replication / Master",
    "Replication / Standby",
    "Reporting and Logging",
    "Process Title",
    "Client Connection Defaults / Statement",
    "Client Connection Defaults / Locale",
    "Client Connection Defaults / Shared",
];

/// The beginnings of the names that are left out, for settings without a category or with one that also has others.
const NAMES_LEFT_OUT: [&str; 9] = [
    "howdah.",
    "log",
    "ssl",
    "archive_",
    "recovery_",
    "synchronized_",
    "transaction_timeout",
    "idle_",
    "stats_temp",
];

/// The settings of the running server.
pub(super) struct Running(Vec<Setting>);

struct Setting {
    name: String,
    value: String,
    category: String,
    is_set: bool,
}

impl Running {
    pub(super) async fn read(session: &Session) -> Result<Running, SqlError> {
        let setting = |row: Vec<Option<String>>| {
            let [name, value, category, is_set] = <[_; 4]>::try_from(row).ok()?;
            Some(Setting {
                name: name?.to_lowercase(),
                value: value?,
                category: category?,
                is_set: is_set? == "t",
            })
        };
        Ok(Running(
            session
                .simple(SETTINGS_SQL)
                .await?
                .into_iter()
                .filter_map(setting)
                .collect(),
        ))
    }

    fn get(&self, name: &str) -> Option<&Setting> {
        self.0.iter().find(|it| it.name == name)
    }

    /// The old server only has its schema dumped.
    pub(super) fn for_old_server(&self) -> Parameters {
        limits::names()
            .chain(ESSENTIAL)
            .filter_map(|name| Some((name, self.get(name)?.value.as_str())))
            .collect()
    }

    /// `known` has the lower-case names of the new version's settings.
    pub(super) fn for_new_server(
        &self,
        configured: &Parameters,
        known: &BTreeSet<String>,
    ) -> Parameters {
        let passes = |it: &&Setting| {
            it.is_set
                && !CATEGORIES_LEFT_OUT
                    .iter()
                    .any(|start| it.category.starts_with(start))
        };
        let set = self
            .0
            .iter()
            .filter(passes)
            .map(|it| (it.name.clone(), it.value.as_str()));
        let configured = configured
            .iter()
            .map(|(name, value)| (name.to_lowercase(), value));
        let mut parameters = self.for_old_server();
        for (name, value) in set.chain(configured.filter(|(name, _)| self.get(name).is_none())) {
            if (known.contains(&name) || name.contains('.'))
                && !NAMES_LEFT_OUT.iter().any(|start| name.starts_with(start))
            {
                parameters.set(name, value);
            }
        }
        parameters
    }

    /// The settings that take over a part of an old one's meaning and that `new` lacks. Before PostgreSQL 18, `max_replication_slots` also limits
    /// the number of subscriptions.
    pub(super) fn successors(&self, new: &Parameters, known: &BTreeSet<String>) -> Parameters {
        let is_open =
            known.contains(ORIGINS) && self.get(ORIGINS).is_none() && new.get(ORIGINS).is_none();
        let slots = self
            .get(SLOTS)
            .filter(|it| is_open && it.value.parse().ok() > limits::default(ORIGINS));
        slots
            .map(|it| (ORIGINS, it.value.as_str()))
            .into_iter()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_server_gets_what_is_set_and_does_no_harm() {
        let settings = [
            (
                "max_replication_slots",
                "20",
                "Replication / Sending Servers",
            ),
            (
                "output_plugin_libraries",
                "wal2json",
                "Replication / Sending Servers",
            ),
            ("cron.database_name", "app", "Customized Options"),
            ("archive_command", "cp", "Write-Ahead Log / Archiving"),
            ("shared_buffers", "64GB", "Resource Usage / Memory"),
            (
                "old_snapshot_threshold",
                "1",
                "Resource Usage / Asynchronous Behavior",
            ),
        ];
        let setting = |(name, value, category): (&str, &str, &str)| Setting {
            name: name.into(),
            value: value.into(),
            category: category.into(),
            is_set: true,
        };
        let running = Running(settings.map(setting).into());
        let known = [
            "max_replication_slots",
            "output_plugin_libraries",
            "archive_command",
            "shared_buffers",
            "io_workers",
            "max_active_replication_origins",
        ];
        let known = known.map(str::to_owned).into();
        let new = running.for_new_server(
            &[("io_workers", "2"), ("shared_buffers", "64GB")]
                .into_iter()
                .collect(),
            &known,
        );
        let names: BTreeSet<&str> = new.iter().map(|(name, _)| name).collect();
        assert_eq!(
            names,
            [
                "cron.database_name",
                "io_workers",
                "max_replication_slots",
                "output_plugin_libraries"
            ]
            .into()
        );
        assert_eq!(
            running
                .successors(&new, &known)
                .get("max_active_replication_origins"),
            Some("20")
        );
    }
}
