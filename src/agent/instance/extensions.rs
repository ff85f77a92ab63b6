//! Turns `postgresql.extensions` into settings. It only adds to what the user has set, in the configuration or in the server's own files.

use crate::config::server_files::{self, Statement};
use crate::postgres::Settings;
use crate::postgres::files::params::Parameters;

const LIBRARIES: &str = "shared_preload_libraries";
const CRON_WORKERS: &str = "cron.use_background_workers";
/// A user who has set one of these has chosen how the jobs of `pg_cron` connect.
const CRON_CONNECTION: [&str; 2] = [CRON_WORKERS, "cron.host"];

/// What the configured extensions need.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Extensions {
    pub(in crate::agent) libraries: Vec<&'static str>,
    /// The result of [`read_files`]. The generated file would hide these settings.
    pub(in crate::agent) in_files: Vec<Statement>,
}

/// Reads the settings that matter for extensions from the server's own files, in the server's order.
pub(in crate::agent) fn read_files(
    settings: &Settings,
    custom_conf: Option<&str>,
) -> Vec<Statement> {
    let (directory, base) = (&settings.config_dir, &settings.config_base_name);
    let mut all = server_files::of_member(&settings.data_dir, directory, base, custom_conf);
    all.retain(|it| it.name == LIBRARIES || CRON_CONNECTION.contains(&it.name.as_str()));
    all
}

/// Whether a value of `shared_preload_libraries` has this library, with or without quotes, a directory and a suffix.
fn lists(value: &str, library: &str) -> bool {
    value.split(',').any(|item| {
        let file = item.trim().trim_matches('"').rsplit('/').next();
        file.is_some_and(|file| file.trim_end_matches(".so") == library)
    })
}

impl Extensions {
    /// Adds the settings to `parameters`. Returns a warning if ALTER SYSTEM overrides them.
    pub(super) fn apply(&self, parameters: &mut Parameters) -> Option<String> {
        if self.libraries.is_empty() {
            return None;
        }
        let in_files = |name: &str| self.in_files.iter().rfind(|it| it.name == name);
        // By default a job logs in over TCP, which needs a password that pg_cron does not have.
        let is_chosen = |name: &&str| parameters.get(name).is_some() || in_files(name).is_some();
        if self.libraries.contains(&"pg_cron") && !CRON_CONNECTION.iter().any(is_chosen) {
            parameters.set(CRON_WORKERS, "on");
        }
        let written = in_files(LIBRARIES);
        let own = parameters
            .get(LIBRARIES)
            .or(written.map(|it| it.value.as_str()));
        let mut value = own.unwrap_or_default().trim().to_owned();
        for library in &self.libraries {
            if value.is_empty() {
                (*library).clone_into(&mut value);
            } else if !lists(&value, library) {
                value = format!("{value},{library}");
            }
        }
        let altered = written.filter(|it| it.file.ends_with("postgresql.auto.conf"));
        let hides = altered.is_some_and(|it| {
            self.libraries
                .iter()
                .any(|library| !lists(&it.value, library))
        });
        let warning = hides.then(|| {
            format!("ALTER SYSTEM has set {LIBRARIES}, so postgresql.extensions cannot add to it: run ALTER SYSTEM RESET {LIBRARIES}, and set it with patronictl edit-config")
        });
        parameters.set(LIBRARIES, value);
        warning
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns the libraries, `cron.use_background_workers`, and whether there is a warning.
    fn applied(
        configured: &[(&str, &str)],
        file: &str,
        text: &str,
    ) -> (String, Option<String>, bool) {
        let extensions = Extensions {
            libraries: vec!["pg_cron", "pgaudit"],
            in_files: server_files::of_text(text, Path::new(file), 0),
        };
        let mut parameters: Parameters = configured.iter().copied().collect();
        let warns = extensions.apply(&mut parameters).is_some();
        let value = |name| parameters.get(name).map(str::to_owned);
        (value(LIBRARIES).unwrap(), value(CRON_WORKERS), warns)
    }

    #[test]
    fn libraries_are_added_to_those_of_the_user() {
        let base = "shared_preload_libraries = 'a'\nshared_preload_libraries = 'b'";
        assert_eq!(applied(&[], "base.conf", "").0, "pg_cron,pgaudit");
        assert_eq!(applied(&[], "base.conf", base).0, "b,pg_cron,pgaudit");
        let own = [(LIBRARIES, "c, \"$libdir/pg_cron.so\"")];
        assert_eq!(
            applied(&own, "base.conf", base).0,
            "c, \"$libdir/pg_cron.so\",pgaudit"
        );
        assert!(!applied(&[], "base.conf", base).2);
        assert!(applied(&[], "/data/postgresql.auto.conf", base).2);
        let mut untouched = Parameters::new();
        assert_eq!(Extensions::default().apply(&mut untouched), None);
        assert!(untouched.is_empty());
    }

    #[test]
    fn jobs_run_in_workers_unless_the_user_has_chosen() {
        assert_eq!(applied(&[], "f", "").1.unwrap(), "on");
        assert_eq!(applied(&[(CRON_WORKERS, "off")], "f", "").1.unwrap(), "off");
        assert_eq!(applied(&[("cron.host", "")], "f", "").1, None);
        assert_eq!(
            applied(&[], "f", "cron.use_background_workers = off").1,
            None
        );
    }
}
