//! The variables of the official image `postgres`. They are few, flat and plain text, and they describe a new cluster.
//!
//! `PATRONI_*` wins where both set the same thing; `sections` implements that. For existing data these variables are only a hint about who the
//! superuser is.

use std::path::Path;

use howdah_core::secret::Secret;
use serde::Deserialize;

use super::env::{self, Environment};
use super::words::shell_split;
use super::{Fault, Listen, server_files};

/// The prefix of the image's variables.
const PREFIX: &str = "POSTGRES_";

/// The variables whose value can come from a file that `<name>_FILE` names.
pub(super) const FILE_VARIABLES: [&str; 4] = [
    "POSTGRES_PASSWORD",
    "POSTGRES_USER",
    "POSTGRES_DB",
    "POSTGRES_INITDB_ARGS",
];

/// The raw values of the variables.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Variables {
    password: Option<String>,
    password_file: Option<String>,
    user: Option<String>,
    user_file: Option<String>,
    db: Option<String>,
    db_file: Option<String>,
    initdb_args: Option<String>,
    initdb_args_file: Option<String>,
    initdb_waldir: Option<String>,
    host_auth_method: Option<String>,
}

/// The settings from the variables of the image `postgres`. An empty variable counts as not set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OfficialImageSettings {
    /// `POSTGRES_PASSWORD`.
    pub password: Option<Secret>,
    /// Whether `POSTGRES_PASSWORD` is set but empty, which usually means that the user forgot it.
    pub has_empty_password: bool,
    /// `POSTGRES_USER`.
    pub user: Option<String>,
    /// `POSTGRES_DB`.
    pub database: Option<String>,
    /// The arguments in `POSTGRES_INITDB_ARGS`, followed by `POSTGRES_INITDB_WALDIR` as `--waldir`.
    pub initdb: Vec<String>,
    /// `POSTGRES_HOST_AUTH_METHOD`.
    pub host_auth_method: Option<String>,
    /// Whether the image was started on existing data without any configuration. The image `postgres` starts such data.
    pub has_data: bool,
}

/// The access rules of a new cluster for which no `pg_hba` is configured. As in the official image, remote clients need a password and local ones do
/// not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// The authentication method for remote clients, or `None` for the one that matches `password_encryption`.
    pub method: Option<String>,
}

impl Access {
    /// The `pg_hba.conf` lines that follow those of initdb. `encryption` is the server's `password_encryption`.
    #[must_use]
    pub fn lines(&self, replication_user: &str, encryption: &str) -> Vec<String> {
        let method = self.method.as_deref().unwrap_or(encryption);
        vec![
            format!("host replication {replication_user} all {encryption}"),
            format!("host all all all {method}"),
        ]
    }
}

impl OfficialImageSettings {
    /// Whether the member is configured like the image `postgres`: by any of its variables, or by existing data alone.
    pub(crate) fn is_given(&self) -> bool {
        *self != OfficialImageSettings::default()
    }

    /// Whether all clients may connect without a password.
    pub(crate) fn trusts_everybody(&self) -> bool {
        self.host_auth_method.as_deref() == Some("trust")
    }
}

/// Where the server of the image `postgres` would listen. PostgreSQL's own files decide; the defaults are all addresses and the port in `PGPORT`.
pub(super) fn listen(data_dir: &Path, custom_conf: Option<&str>, port: Option<u16>) -> Listen {
    let statements = server_files::of_member(data_dir, data_dir, "postgresql", custom_conf);
    let last = |name: &str| {
        let mut named = statements.iter().rev().filter(|it| it.name == name);
        named.next().map(|it| it.value.as_str())
    };
    let addresses = last("listen_addresses").filter(|addresses| !addresses.is_empty());
    let addresses = addresses.unwrap_or("*").split(',').map(str::trim);
    let written = last("port").and_then(|port| port.parse().ok());
    Listen {
        addresses: addresses.map(str::to_owned).collect(),
        port: written.or(port).unwrap_or(5432),
    }
}

pub(crate) fn read(
    environment: &dyn Environment,
    faults: &mut Vec<Fault>,
) -> OfficialImageSettings {
    let given: Variables = match envy::prefixed(PREFIX).from_iter(environment.variables()) {
        Ok(given) => given,
        // This happens if two variables differ only in case.
        Err(error) => {
            faults.push(Fault::new("POSTGRES_*", error.to_string()));
            return OfficialImageSettings::default();
        }
    };
    let has_empty_password = given.password.as_deref() == Some("");
    let mut text = |name: &str, plain: Option<String>, file: Option<String>| {
        let some = |text: &String| !text.is_empty();
        let name = format!("{PREFIX}{name}");
        let found = env::text_of(&name, plain.filter(some), file.filter(some), environment);
        let found = found.unwrap_or_else(|fault| {
            faults.push(fault);
            None
        });
        found.map(|(_, text)| text).filter(some)
    };
    let password = text("PASSWORD", given.password, given.password_file);
    let user = text("USER", given.user, given.user_file);
    let database = text("DB", given.db, given.db_file);
    let arguments = text("INITDB_ARGS", given.initdb_args, given.initdb_args_file);
    let wal = text("INITDB_WALDIR", given.initdb_waldir, None);
    let host_auth_method = text("HOST_AUTH_METHOD", given.host_auth_method, None);

    let mut initdb = match shell_split(&arguments.unwrap_or_default()) {
        Ok(words) => words,
        Err(error) => {
            faults.push(Fault::new("POSTGRES_INITDB_ARGS", error.to_string()));
            Vec::new()
        }
    };
    initdb.extend(wal.map(|directory| format!("--waldir={directory}")));
    OfficialImageSettings {
        has_empty_password: has_empty_password && password.is_none(),
        password: password.map(Secret::new),
        user,
        database,
        initdb,
        host_auth_method,
        has_data: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FakeEnvironment;

    fn read_with(
        variables: &[(&str, &str)],
        files: &[(&str, &str)],
    ) -> (OfficialImageSettings, Vec<String>) {
        let mut environment = FakeEnvironment::new(variables);
        let files = files
            .iter()
            .map(|(path, text)| ((*path).into(), (*text).to_owned()));
        environment.files.extend(files);
        let mut faults = Vec::new();
        let official = read(&environment, &mut faults);
        (official, faults.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn every_variable_is_read_and_some_from_a_file() {
        let (official, faults) = read_with(
            &[
                ("POSTGRES_PASSWORD_FILE", "/run/secrets/p"),
                ("POSTGRES_PASSWORD", ""),
                ("POSTGRES_USER_FILE", "/run/secrets/u"),
                ("POSTGRES_DB", "orders"),
                ("POSTGRES_INITDB_ARGS_FILE", "/run/secrets/a"),
                ("POSTGRES_INITDB_WALDIR", "/my wal"),
                ("POSTGRES_HOST_AUTH_METHOD", "md5"),
                // What Kubernetes exports for a service of this name.
                ("POSTGRES_PORT", "tcp://10.0.0.1:5432"),
                ("POSTGRESQL_PASSWORD", "another image's"),
            ],
            &[
                ("/run/secrets/p", "it's a,b\n"),
                ("/run/secrets/u", "me\n"),
                ("/run/secrets/a", "--locale='C' -k\n"),
            ],
        );
        let expected = OfficialImageSettings {
            password: Some("it's a,b".into()),
            has_empty_password: false,
            user: Some("me".to_owned()),
            database: Some("orders".to_owned()),
            initdb: ["--locale=C", "-k", "--waldir=/my wal"]
                .map(str::to_owned)
                .into(),
            host_auth_method: Some("md5".to_owned()),
            has_data: false,
        };
        assert_eq!((official, faults), (expected, vec![]));
        let (nothing, faults) = read_with(&[("POSTGRES_DB", ""), ("POSTGRES_PORT", "5432")], &[]);
        assert!(!nothing.is_given() && faults.is_empty());
    }

    #[test]
    fn what_cannot_be_used_is_named() {
        let (_, faults) = read_with(
            &[
                ("POSTGRES_PASSWORD", "x"),
                ("POSTGRES_PASSWORD_FILE", "/run/secrets/p"),
                ("POSTGRES_USER_FILE", "/absent"),
                ("POSTGRES_INITDB_ARGS", "--locale='C"),
            ],
            &[],
        );
        let starts = [
            "POSTGRES_PASSWORD: is given twice",
            "POSTGRES_USER_FILE: cannot read /absent",
            "POSTGRES_INITDB_ARGS: ",
        ];
        assert_eq!(faults.len(), starts.len(), "{faults:?}");
        for (fault, start) in faults.iter().zip(starts) {
            assert!(fault.starts_with(start), "{fault}");
        }
    }

    #[test]
    fn a_server_listens_where_its_own_files_say() {
        let root = tempfile::tempdir().unwrap();
        let at = |port| {
            let listen = listen(root.path(), None, port);
            format!("{} {}", listen.listen_addresses(), listen.port)
        };
        assert_eq!(at(None), "* 5432");
        assert_eq!(at(Some(5433)), "* 5433");
        let file = root.path().join("postgresql.conf");
        std::fs::write(file, "port = 5434\nlisten_addresses = '10.0.0.1, ::1'\n").unwrap();
        assert_eq!(at(Some(5433)), "10.0.0.1,::1 5434");
    }

    #[test]
    fn the_last_line_is_for_everybody() {
        let lines = |method: Option<&str>| {
            let method = method.map(str::to_owned);
            Access { method }.lines("replicator", "md5")
        };
        assert_eq!(
            lines(None),
            [
                "host replication replicator all md5",
                "host all all all md5"
            ]
        );
        assert_eq!(lines(Some("trust"))[1], "host all all all trust");
    }
}
