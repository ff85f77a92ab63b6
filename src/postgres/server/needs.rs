//! Finds out how high the [limits](howdah_config::limits) must be for a server to run on a data directory.
//!
//! PostgreSQL refuses to start with less room than its slots, replication origins and prepared transactions take, and only a running server can
//! remove those. The data is asked rather than a configuration, because a limit may have had any value between a backup and a restore's target.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use howdah_config::limits::{ORIGINS, PREPARED_TRANSACTIONS, SLOTS};

use crate::files::introspect;
use crate::{Settings, control, directory};

/// The room for origins that first appear in the WAL, which does not record their limit. Each takes a few hundred bytes of memory at most.
const SPARE_ORIGINS: u32 = 1000;
/// The size of `ReplicationStateOnDisk`. The magic number and the checksum of the origins' file are together smaller than that.
const ORIGIN_BYTES: u64 = 16;

/// The lowest value of each limit. A file that cannot be read needs nothing, and the server reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs(BTreeMap<&'static str, u32>);

impl Needs {
    /// What a server needs to load the files as they are.
    #[must_use]
    pub fn to_start(data_dir: &Path) -> Needs {
        Needs::of_files(data_dir, 0)
    }

    /// What a server needs to replay archived WAL with `hot_standby` off. The WAL may raise that: see [`Needs::grow`].
    pub async fn to_recover(settings: &Settings) -> Needs {
        let mut needs = Needs::of_files(&settings.data_dir, SPARE_ORIGINS);
        // The recorded limits matter only for prepared transactions and their locks. They are not raised without need, because every standby that
        // replays this server's WAL has to match them.
        let recorded = Needs::recorded(settings).await;
        if recorded.0.contains_key(PREPARED_TRANSACTIONS) {
            needs.add(recorded.0);
        }
        needs
    }

    /// The limits that the control file has, which are those of the last WAL that was written or replayed.
    pub async fn recorded(settings: &Settings) -> Needs {
        let mut needs = Needs::default();
        if let Ok(control) = control::read(settings).await {
            needs.add(control.limits.by_name());
        }
        needs
    }

    /// Reads the needs again after a recovery has failed. Returns whether they have grown, and the recovery can be resumed with them.
    pub async fn grow(&mut self, settings: &Settings) -> bool {
        let before = self.clone();
        self.add(Needs::to_recover(settings).await.0);
        // Without its signal file, the server would replay past the target.
        let resumes = *self != before && directory::is_standby(&settings.data_dir);
        if resumes {
            tracing::info!("resuming the recovery with the higher limits that its WAL needs");
        }
        resumes
    }

    /// The needs that `options` do not meet, as options. All have the form `name=value`.
    #[must_use]
    pub fn beyond(&self, options: &[String]) -> Vec<String> {
        (self.0.iter())
            .filter(|(name, need)| value_in(options, name) < Some(**need))
            .map(|(name, need)| format!("{name}={need}"))
            .collect()
    }

    /// Raises the limits in a server's `arguments`, which have the form `--name=value`, and returns those that were too low. A limit that is not among
    /// the arguments comes from the configuration files.
    pub async fn raise(
        &self,
        settings: &Settings,
        arguments: &mut Vec<String>,
    ) -> Vec<(&'static str, u32)> {
        let mut raised = Vec::new();
        for (&name, &need) in &self.0 {
            let option = format!("--{name}");
            let value = match value_in(arguments, &option) {
                None => {
                    let value = introspect::value_by_files(settings, name).await;
                    value.ok().and_then(|it| it.parse().ok())
                }
                given => given,
            };
            if value < Some(need) {
                arguments.retain(|it| it.split('=').next() != Some(&option));
                arguments.push(format!("{option}={need}"));
                raised.push((name, need));
            }
        }
        raised
    }

    fn of_files(data_dir: &Path, spare_origins: u32) -> Needs {
        let mut needs = Needs::default();
        needs.add([
            (SLOTS, count(&data_dir.join("pg_replslot"))),
            (PREPARED_TRANSACTIONS, count(&data_dir.join("pg_twophase"))),
        ]);
        let file = fs::metadata(data_dir.join("pg_logical/replorigin_checkpoint"));
        let origins = u16::try_from(file.map_or(0, |it| it.len() / ORIGIN_BYTES));
        let origins = u32::from(origins.unwrap_or(u16::MAX)) + spare_origins;
        match directory::major_version(data_dir) {
            Some(major) if major.at_least(18) => needs.add([(ORIGINS, origins)]),
            Some(major) if major.0 >= 90_500 => needs.add([(SLOTS, origins)]),
            Some(_) | None => {}
        }
        needs
    }

    fn add(&mut self, more: impl IntoIterator<Item = (&'static str, u32)>) {
        for (name, need) in more.into_iter().filter(|(_, need)| *need > 0) {
            let known = self.0.entry(name).or_default();
            *known = need.max(*known);
        }
    }
}

/// The last value that `options` give a setting, which is the one that counts.
fn value_in(options: &[String], name: &str) -> Option<u32> {
    let mut options = options.iter().filter_map(|it| it.split_once('='));
    options.rfind(|(it, _)| *it == name)?.1.parse().ok()
}

/// Counts a directory's entries, except for unfinished ones such as `slot.tmp`, which the server removes.
fn count(directory: &Path) -> u32 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let whole = entries.filter(|it| it.path().extension().is_none());
    u32::try_from(whole.count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_limits_that_the_files_exceed_are_raised() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        for slot in ["a", "b", "c.tmp"] {
            fs::create_dir_all(data.join("pg_replslot").join(slot)).unwrap();
        }
        fs::create_dir(data.join("pg_logical")).unwrap();
        let origins = data.join("pg_logical/replorigin_checkpoint");
        fs::write(origins, [0; 4 + 11 * 16 + 4]).unwrap();
        let raised = |major: &str, slots: u32| {
            fs::write(data.join("PG_VERSION"), major).unwrap();
            let options = [format!("{SLOTS}={slots}"), format!("{ORIGINS}=10")];
            Needs::to_start(data).beyond(&options).join(" ")
        };
        assert_eq!(raised("17", 10), "max_replication_slots=11");
        assert_eq!(raised("17", 11), "");
        assert_eq!(raised("18", 2), "max_active_replication_origins=11");
        assert_eq!(
            raised("18", 1),
            "max_active_replication_origins=11 max_replication_slots=2"
        );
    }
}
