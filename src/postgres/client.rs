//! PostgreSQL's own programs as clients of the local server.

use std::path::Path;

use howdah_core::secret::Secret;
use howdah_core::types::PgVersion;
use tokio::process::Command;

use crate::directory::major_version;
use crate::files::conninfo::{Conninfo, SERVICE, Upstream};
use crate::files::render::fits_password_file;
use crate::files::write::write_passwords;
use crate::sql::session_settings;
use crate::{Credentials, Settings};

/// Timeouts that would end a tool's session while it waits for the tool's other sessions. Each comes with the first release that has it, because a
/// server rejects unknown settings.
const SESSION_TIMEOUTS: [(&str, u32); 3] = [
    ("idle_in_transaction_session_timeout", 90_600),
    ("idle_session_timeout", 140_000),
    ("transaction_timeout", 170_000),
];

/// The environment variables that give a tool its password and its client key's password, or the files that hold them, for a connection to another
/// server. `file` is the password file, which must have been written already.
#[must_use]
pub(crate) fn secrets_for_tool(
    file: &Path,
    credentials: &Credentials,
) -> Vec<(&'static str, String)> {
    let password = credentials.password.as_ref().map(Secret::expose);
    let password = match password {
        Some(password) if !fits_password_file(password) => ("PGPASSWORD", password.to_owned()),
        _ => ("PGPASSFILE", file.display().to_string()),
    };
    let of_key = service_for_tool(file, credentials);
    std::iter::once(password).chain(of_key).collect()
}

/// Writes the client key's password to the service file that [`Conninfo::for_command_line`] refers to, because libpq has no environment variable for
/// it. The file is next to the password file, and other users cannot read it either. Returns the variable that names the file.
pub(crate) fn service_for_tool(
    file: &Path,
    credentials: &Credentials,
) -> Option<(&'static str, String)> {
    let password = credentials.sslpassword.as_ref()?.expose();
    let service = file.display().to_string() + ".service";
    let text = format!("[{SERVICE}]\nsslpassword={password}\n");
    if let Err(error) = write_passwords(Path::new(&service), &text) {
        tracing::warn!("cannot pass the key's password to a PostgreSQL tool: {error}");
    }
    Some(("PGSERVICEFILE", service))
}

impl Settings {
    /// `PGOPTIONS` for tools that connect to this server as its superuser. Server messages are untranslated, as the agent expects them.
    #[must_use]
    pub fn program_options(&self, more: &[(&str, &str)]) -> String {
        let mut all = vec![("lc_messages", "C")];
        all.extend(self.disabled_timeouts());
        all.extend(more);
        session_settings::options(&all)
    }

    /// Settings that turn off those [`SESSION_TIMEOUTS`] that this server has, so that a tool's session is not ended for being idle.
    pub(crate) fn disabled_timeouts(&self) -> Vec<(&'static str, &'static str)> {
        let version = major_version(&self.data_dir).unwrap_or(PgVersion(0));
        let limits = SESSION_TIMEOUTS
            .iter()
            .filter(|(_, since)| version.0 >= *since);
        limits.map(|(name, _)| (*name, "0")).collect()
    }

    /// The command for a tool that connects to this server as its superuser. `option` is the name of the tool's option for a connection string. The
    /// tool's commits do not wait for standbys.
    #[must_use]
    pub fn client(&self, option: &str, tool: &str, database: &str, version: PgVersion) -> Command {
        let server = Upstream::local(&self.local_host(), self.port);
        let conninfo = Conninfo::new(&server, &self.superuser, database, version);
        let mut command = self.tool(tool);
        command
            .arg(format!("--{option}={}", conninfo.for_command_line()))
            .envs(service_for_tool(&self.pgpass, &self.superuser))
            .env(
                "PGOPTIONS",
                self.program_options(&[("synchronous_commit", "local")]),
            );
        if let Some(password) = self.superuser.password.as_ref().map(Secret::expose) {
            command.env("PGPASSWORD", password);
        }
        command
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::files::write::tests::settings_in;

    #[test]
    fn no_secret_is_on_a_command_line() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = Settings::for_tests();
        settings.pgpass = dir.path().join("pgpass");
        settings.superuser.password = Some("hidden one".into());
        settings.superuser.sslpassword = Some("hidden two".into());
        let command = settings.client("dbname", "psql", "postgres", PgVersion(170_000));
        let command = command.as_std();
        let words: Vec<_> = command
            .get_args()
            .map(|word| word.to_string_lossy())
            .collect();
        assert!(
            words.iter().all(|word| !word.contains("hidden")),
            "{words:?}"
        );
        assert!(
            words.iter().any(|word| word.contains("service=howdah")),
            "{words:?}"
        );
        let variable = |name: &str| {
            let mut all = command.get_envs();
            let found = all.find(|(given, _)| *given == name);
            found.and_then(|(_, value)| Some(value?.to_str()?.to_owned()))
        };
        assert_eq!(variable("PGPASSWORD").as_deref(), Some("hidden one"));
        let file = variable("PGSERVICEFILE").unwrap();
        let text = std::fs::read_to_string(&file).unwrap();
        assert_eq!(text, "[howdah]\nsslpassword=hidden two\n");
        let mode = std::fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_server_is_asked_for_nothing_that_it_does_not_know() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        for (version, knows) in [("13", false), ("14", true)] {
            std::fs::write(settings.data_dir.join("PG_VERSION"), version).unwrap();
            let options = settings.program_options(&[("a", "b")]);
            assert_eq!(options.contains("-c idle_session_timeout=0"), knows);
            assert!(options.contains("-c lc_messages=C") && options.ends_with("-c a=b"));
        }
    }
}
