//! Chooses between a lone member's `-c` argument and the value that `patronictl edit-config` has stored for the same setting. The one that the user
//! changed last wins, so a file in the data directory remembers both.

use std::collections::BTreeMap;
use std::fs;

use howdah_config::server_files::GENERATED_END_MARKER;
use howdah_postgres::Settings;
use howdah_postgres::files::render::HEADER;
use serde::{Deserialize, Serialize};

pub(super) const FILE: &str = ".howdah-arguments";

/// Both values of a setting, as they were last seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Seen {
    argument: String,
    stored: Option<String>,
    is_stored_newer: bool,
}

#[derive(Debug, Default)]
pub(super) struct Arguments {
    seen: BTreeMap<String, Seen>,
    saved: BTreeMap<String, Seen>,
    /// The server last ran under `a2119ff` or earlier, where the stored value always won.
    ran_with_stored: bool,
}

impl Arguments {
    pub(super) fn read(settings: &Settings) -> Arguments {
        let saved = fs::read(settings.data_dir.join(FILE)).unwrap_or_default();
        let saved: BTreeMap<String, Seen> = serde_json::from_slice(&saved).unwrap_or_default();
        let conf = fs::read_to_string(settings.config_file()).unwrap_or_default();
        Arguments {
            seen: saved.clone(),
            saved,
            ran_with_stored: conf.starts_with(HEADER) && !conf.contains(GENERATED_END_MARKER),
        }
    }

    /// Records both values, and returns whether the stored one wins.
    pub(super) fn is_stored_newer(
        &mut self,
        name: &str,
        argument: &str,
        stored: Option<&str>,
    ) -> bool {
        let is_stored_newer = stored.is_some()
            && self.seen.get(name).map_or(self.ran_with_stored, |last| {
                last.argument == argument
                    && (last.is_stored_newer || last.stored.as_deref() != stored)
            });
        let seen = Seen {
            argument: argument.to_owned(),
            stored: stored.map(str::to_owned),
            is_stored_newer,
        };
        self.seen.insert(name.to_owned(), seen);
        is_stored_newer
    }

    /// Forgets arguments that were taken away, so that they count as new when they return.
    pub(super) fn retain(&mut self, is_given: impl Fn(&str) -> bool) {
        self.seen.retain(|name, _| is_given(name));
    }

    /// The text of [`FILE`], if the file does not have it yet.
    pub(super) fn unsaved(&self) -> Option<String> {
        serde_json::to_string(&self.seen)
            .ok()
            .filter(|_| self.seen != self.saved)
    }

    pub(super) fn mark_saved(&mut self) {
        self.saved.clone_from(&self.seen);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_that_was_changed_last_wins() {
        let mut arguments = Arguments::default();
        for (argument, stored, winner) in [
            ("50", "50", "50"),
            ("80", "50", "80"),
            ("80", "50", "80"),
            ("80", "300", "300"),
            ("80", "50", "50"),
            ("90", "50", "90"),
        ] {
            let is_stored = arguments.is_stored_newer("max_connections", argument, Some(stored));
            assert_eq!(if is_stored { stored } else { argument }, winner);
        }
        assert!(!arguments.is_stored_newer("max_connections", "90", None));
    }

    #[test]
    fn an_update_keeps_the_value_with_which_the_server_ran() {
        for ran_with_stored in [true, false] {
            let mut arguments = Arguments {
                ran_with_stored,
                ..Arguments::default()
            };
            assert_eq!(
                arguments.is_stored_newer("max_connections", "50", Some("300")),
                ran_with_stored
            );
        }
    }
}
