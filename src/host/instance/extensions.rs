//! Turns `postgresql.extensions` into settings. It only adds to what the user has set, in the configuration or in the server's own files.

use std::path::Path;

use howdah_config::hba::{self, HostRule};
use howdah_config::server_files::{self, Statement};
use howdah_config::{Environment as _, ProcessEnvironment};
use howdah_postgres::Settings;
use howdah_postgres::files::params::Parameters;

const LIBRARIES: &str = "shared_preload_libraries";
pub(super) const OUTPUT_PLUGINS: &str = "output_plugin_libraries";
const CRON_WORKERS: &str = "cron.use_background_workers";
/// A user who has set one of these has chosen how the jobs of `pg_cron` connect.
const CRON_CONNECTION: [&str; 2] = [CRON_WORKERS, "cron.host"];

/// What the configured extensions need.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Extensions {
    pub(in crate::host) libraries: Vec<&'static str>,
    /// The extensions that a new cluster creates in the application's database.
    pub(in crate::host) creatable: Vec<&'static str>,
    pub(in crate::host) in_files: InFiles,
}

/// What the server's own files say about extensions.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::host) struct InFiles {
    /// The settings in the server's order. The generated file would hide them.
    statements: Vec<Statement>,
    /// pg_hba.conf lets a job of `pg_cron` log in without a password.
    admits_jobs: bool,
    /// libpq in the server finds passwords, or the rules are in a file of the user's choice. Jobs may then be able to log in.
    may_have_logins: bool,
    /// The server is that of Howdah's image.
    is_image: bool,
}

/// Reads what matters for extensions from the server's own files.
pub(in crate::host) fn read_files(settings: &Settings, custom_conf: Option<&str>) -> InFiles {
    let (directory, base) = (&settings.config_dir, &settings.config_base_name);
    let mut statements = server_files::of_member(&settings.data_dir, directory, base, custom_conf);
    let has_other_rules = statements.iter().any(|it| it.name == "hba_file");
    statements.retain(|it| {
        it.name == LIBRARIES
            || it.name == OUTPUT_PLUGINS
            || CRON_CONNECTION.contains(&it.name.as_str())
    });
    // Reading anything but a regular file could block.
    let file = Some(directory.join("pg_hba.conf")).filter(|it| it.is_file());
    let rules = file.and_then(|it| std::fs::read_to_string(it).ok());
    let rules = rules.unwrap_or_default();
    let variables = ProcessEnvironment.variables();
    let has_file = |home: &String| Path::new(home).join(".pgpass").exists();
    InFiles {
        statements,
        is_image: variables.contains_key("HOWDAH_CONTAINER"),
        admits_jobs: rules.lines().any(admits_jobs),
        may_have_logins: has_other_rules
            || variables.contains_key("PGPASSFILE")
            || variables.contains_key("PGPASSWORD")
            || variables.get("HOME").is_some_and(has_file),
    }
}

/// Whether a line of pg_hba.conf admits ordinary TCP connections without a password.
fn admits_jobs(line: &str) -> bool {
    HostRule::of(&hba::fields(line)).is_some_and(|rule| {
        rule.databases != "replication" && matches!(rule.method, "trust" | "ident")
    })
}

/// Whether a value of `shared_preload_libraries` has this library, with or without quotes, a directory and a suffix.
fn lists(value: &str, library: &str) -> bool {
    value.split(',').any(|item| {
        let file = item.trim().trim_matches('"').rsplit('/').next();
        file.is_some_and(|file| file.trim_end_matches(".so") == library)
    })
}

impl Extensions {
    /// Adds the settings to `parameters`. `rules` are the configured lines of pg_hba.conf. Returns a warning if ALTER SYSTEM overrides the settings.
    pub(super) fn apply(
        &self,
        parameters: &mut Parameters,
        rules: Option<&[String]>,
    ) -> Option<String> {
        let warning = self.add_libraries(parameters);
        if self.jobs_need_workers(parameters, rules) {
            parameters.set(CRON_WORKERS, "on");
        }
        warning
    }

    /// Approves the output plugin that the image ships, unless the user has a list. Only for a server that has this setting.
    pub(super) fn approve_plugins(&self, parameters: &mut Parameters) {
        if self.in_files.is_image
            && parameters.get(OUTPUT_PLUGINS).is_none()
            && self.in_files(OUTPUT_PLUGINS).is_none()
        {
            parameters.set(OUTPUT_PLUGINS, "pgoutput, test_decoding, wal2json");
        }
    }

    fn in_files(&self, name: &str) -> Option<&Statement> {
        self.in_files.statements.iter().rfind(|it| it.name == name)
    }

    /// By default a job of `pg_cron` logs in over TCP, which needs a password that it does not have. Workers cannot run every statement, so a
    /// library that the user preloads keeps that default where jobs may be able to log in.
    fn jobs_need_workers(&self, parameters: &Parameters, rules: Option<&[String]>) -> bool {
        let is_chosen =
            |name: &&str| parameters.get(name).is_some() || self.in_files(name).is_some();
        let written = self.in_files(LIBRARIES).map(|it| it.value.as_str());
        let mut preloaded = parameters.get(LIBRARIES).into_iter().chain(written);
        let are_admitted = rules.map_or(self.in_files.admits_jobs, |rules| {
            rules.iter().any(|it| admits_jobs(it))
        });
        let may_log_in =
            are_admitted || self.in_files.may_have_logins || parameters.get("hba_file").is_some();
        !CRON_CONNECTION.iter().any(is_chosen)
            && preloaded.any(|it| lists(it, "pg_cron"))
            && (self.libraries.contains(&"pg_cron") || !may_log_in)
    }

    fn add_libraries(&self, parameters: &mut Parameters) -> Option<String> {
        if self.libraries.is_empty() {
            return None;
        }
        let written = self.in_files(LIBRARIES);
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
    use super::*;

    /// Returns the libraries, `cron.use_background_workers`, and whether there is a warning.
    fn applied(
        configured: &[(&str, &str)],
        file: &str,
        text: &str,
    ) -> (String, Option<String>, bool) {
        let extensions = Extensions {
            libraries: vec!["pg_cron", "pgaudit"],
            creatable: Vec::new(),
            in_files: InFiles {
                statements: server_files::of_text(text, Path::new(file), 0),
                ..InFiles::default()
            },
        };
        let mut parameters: Parameters = configured.iter().copied().collect();
        let warns = extensions.apply(&mut parameters, None).is_some();
        let value = |name| parameters.get(name).map(str::to_owned);
        (value(LIBRARIES).unwrap(), value(CRON_WORKERS), warns)
    }

    #[test]
    fn only_the_method_of_a_rule_admits_jobs() {
        assert!(admits_jobs(
            r#"host "shop #1" all 127.0.0.1 255.0.0.0 trust"#
        ));
        assert!(!admits_jobs(r#"host "my old shop" trust all md5"#));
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
        assert_eq!(Extensions::default().apply(&mut untouched, None), None);
        assert!(untouched.is_empty());
    }

    #[test]
    fn a_preloaded_pg_cron_gets_workers_only_if_its_jobs_cannot_log_in() {
        let has_workers = |rule: &str, may_have_logins| {
            let mut extensions = Extensions::default();
            extensions.in_files.may_have_logins = may_have_logins;
            let mut parameters: Parameters = [(LIBRARIES, "a, pg_cron")].into_iter().collect();
            extensions.apply(&mut parameters, Some(&[rule.to_owned()]));
            parameters.get(CRON_WORKERS).is_some()
        };
        assert!(has_workers("host all all all md5 # not trust", false));
        assert!(has_workers("local all all trust", false));
        assert!(has_workers("host replication all all trust", false));
        assert!(!has_workers("host all all 127.0.0.1/32 trust", false));
        assert!(!has_workers("host all all all md5", true));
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
