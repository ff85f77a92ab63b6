//! Sorts the settings of the source's server into those that the new cluster takes over and those that it does not.

use super::{ALL_WAYS, DUMPS, Survey, listed};
use crate::config::limits;

/// The settings that are taken over because they change what a query answers.
const CARRIED: [&str; 4] = [
    "timezone",
    "datestyle",
    "intervalstyle",
    "default_text_search_config",
];

impl Survey {
    pub(super) async fn check_settings(&mut self) -> anyhow::Result<()> {
        // Those of the host are left out: paths, TLS, logging, archiving and replication.
        const QUERY: &str = "SELECT lower(name), setting, source IN ('configuration file', 'command line', 'environment variable'),
                setting <> boot_val AND name !~ '^(lc_|dynamic_shared|shared_buffers|max_stack|local_preload)'
                AND category ~ '^(Client Connection|Query Tuning|Version and Platform|Resource Usage|Autovacuum|Vacuuming|Lock Management)'
            FROM pg_settings ORDER BY 1";

        let mut left = Vec::new();
        for row in self.tools.rows(&self.tools.first, QUERY).await? {
            let Ok([name, value, is_set, matters]) = <[String; 4]>::try_from(row) else {
                continue;
            };
            let limit = limits::default(&name);
            let is_carried = match (name.as_str(), limit) {
                (_, Some(default)) => value.parse().is_ok_and(|value: u32| value > default),
                ("wal_level", _) => value == "logical",
                ("track_commit_timestamp", _) => value == "on",
                (name, _) => is_set == "t" && CARRIED.contains(&name),
            };
            if is_carried {
                self.parameters.insert(name, value);
            } else if name == "shared_preload_libraries" && !value.is_empty() {
                self.note(ALL_WAYS, format!("the source preloads {value}; install those on every member, and name them in postgresql.parameters.shared_preload_libraries"));
            } else if is_set == "t" && matters == "t" && limit.is_none() {
                left.push(format!("{name} = {value}"));
            }
        }
        if !left.is_empty() {
            self.note(DUMPS, format!("these settings of the source's server are not taken over: {}; set those that you need with `patronictl edit-config`", listed(&left)));
        }
        Ok(())
    }
}
