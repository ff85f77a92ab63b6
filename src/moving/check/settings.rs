//! Sorts the settings of the source's server into those that the new cluster takes over and those that it does not.

use std::collections::BTreeMap;

use howdah_config::limits;

use super::{ALL_WAYS, IMPORT, LOGICAL, PHYSICAL, SourceInventory, Way, listed};
use crate::server_settings::{self, Kind, Setting};

/// The settings that are taken over because they change what a query answers.
const CARRIED: [&str; 4] = [
    "timezone",
    "datestyle",
    "intervalstyle",
    "default_text_search_config",
];

impl SourceInventory {
    /// The source's settings that the new cluster takes over in this way.
    #[must_use]
    pub fn parameters(&self, way: Way) -> BTreeMap<String, String> {
        let carried = self
            .settings
            .iter()
            .filter(|(name, it)| is_carried(name, it, way));
        carried
            .map(|(name, it)| (name.clone(), it.value.clone()))
            .collect()
    }

    /// The libraries that the source preloads, if the login may know.
    #[must_use]
    pub fn preloaded(&self) -> &str {
        self.settings
            .get("shared_preload_libraries")
            .map_or("", |it| &it.value)
    }

    pub(super) async fn check_settings(&mut self) -> anyhow::Result<()> {
        self.settings = server_settings::read(&self.tools).await?;
        if !self.preloaded().is_empty() {
            self.note(ALL_WAYS, format!("the source preloads {}; install those on every member, and name them in postgresql.parameters.shared_preload_libraries", self.preloaded()));
        }
        for ways in ALL_WAYS.chunks(1) {
            let left = self.settings.iter().filter(|(name, it)| {
                it.is_changed
                    && it.kind != Kind::OfHost
                    && !is_carried(name, it, ways[0])
                    && limits::default(name).is_none()
                    && !name.starts_with("lc_")
                    && *name != "shared_preload_libraries"
            });
            let left: Vec<String> = left
                .map(|(name, it)| {
                    if it.kind == Kind::Custom {
                        name.clone()
                    } else {
                        format!("{name} = {}", it.value)
                    }
                })
                .collect();
            let unless = if ways == [PHYSICAL] {
                ", unless they are set in its data directory"
            } else {
                ""
            };
            if !left.is_empty() {
                self.note(ways, format!("these settings of the source's server are not taken over{unless}: {}; set those that you need with `patronictl edit-config`", listed(&left)));
            }
        }
        if self
            .settings
            .get("default_transaction_isolation")
            .is_some_and(|it| it.value == "serializable")
        {
            self.note(super::LIVE, "transactions are serializable by default, which PostgreSQL refuses on a standby; clients of the port for reads must choose another isolation level");
        }
        if !self.is_superuser {
            self.note(&[LOGICAL], "the login cannot read the server's custom settings, such as app.tenant, nor those that its own role overrides; set those that you need with `patronictl edit-config`");
        }
        Ok(())
    }
}

fn is_carried(name: &str, setting: &Setting, way: Way) -> bool {
    match (name, limits::default(name)) {
        (_, Some(default)) => setting
            .value
            .parse()
            .is_ok_and(|value: u32| value > default),
        ("wal_level", _) => setting.value == "logical",
        ("track_commit_timestamp", _) => setting.value == "on",
        _ => {
            (setting.is_set && CARRIED.contains(&name))
                || (setting.is_changed && setting.kind == Kind::Behaviour && way != IMPORT)
        }
    }
}
