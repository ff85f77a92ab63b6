//! What child processes inherit of the environment.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

/// The variables that libpq reads, from PostgreSQL 13 to 18: connection options, session settings and file locations.
const LIBPQ_VARIABLES: [&str; 44] = [
    "PGAPPNAME",
    "PGCHANNELBINDING",
    "PGCLIENTENCODING",
    "PGCONNECT_TIMEOUT",
    "PGDATABASE",
    "PGDATESTYLE",
    "PGGEQO",
    "PGGSSDELEGATION",
    "PGGSSENCMODE",
    "PGGSSLIB",
    "PGHOST",
    "PGHOSTADDR",
    "PGKRBSRVNAME",
    "PGLOADBALANCEHOSTS",
    "PGLOCALEDIR",
    "PGMAXPROTOCOLVERSION",
    "PGMINPROTOCOLVERSION",
    "PGOAUTHDEBUG",
    "PGOPTIONS",
    "PGPASSFILE",
    "PGPASSWORD",
    "PGPORT",
    "PGREQUIREAUTH",
    "PGREQUIREPEER",
    "PGREQUIRESSL",
    "PGSERVICE",
    "PGSERVICEFILE",
    "PGSSLCERT",
    "PGSSLCERTMODE",
    "PGSSLCOMPRESSION",
    "PGSSLCRL",
    "PGSSLCRLDIR",
    "PGSSLKEY",
    "PGSSLMAXPROTOCOLVERSION",
    "PGSSLMINPROTOCOLVERSION",
    "PGSSLMODE",
    "PGSSLNEGOTIATION",
    "PGSSLROOTCERT",
    "PGSSLSNI",
    "PGSYSCONFDIR",
    "PGTARGETSESSIONATTRS",
    "PGTTY",
    "PGTZ",
    "PGUSER",
];

/// Whether libpq reads this variable.
#[must_use]
pub fn is_for_libpq(name: &OsStr) -> bool {
    LIBPQ_VARIABLES.iter().any(|known| name == *known)
}

/// Whether a variable of libpq could break a standby's connection although that states all its options. libpq sends `PGTZ` and `PGGEQO` as they are,
/// and refuses every connection if `PGSERVICE` names no service.
fn cannot_be_overridden(name: &OsStr, all: &[(OsString, OsString)]) -> bool {
    let get = |name: &str| {
        all.iter()
            .find(|it| it.0 == name)
            .map(|it| PathBuf::from(&it.1))
    };
    let has_service = || {
        let heading = format!("[{}]", get("PGSERVICE").unwrap_or_default().display());
        let own = get("PGSERVICEFILE").or_else(|| Some(get("HOME")?.join(".pg_service.conf")));
        let shared = get("PGSYSCONFDIR").unwrap_or_else(|| "/etc/postgresql-common".into());
        let files = own.into_iter().chain([shared.join("pg_service.conf")]);
        files
            .filter_map(|file| std::fs::read_to_string(file).ok())
            .any(|text| text.lines().any(|line| line.trim() == heading))
    };
    name == "PGTZ" || name == "PGGEQO" || (name == "PGSERVICE" && !has_service())
}

/// The names of libpq's variables that the server inherits.
#[must_use]
pub fn libpq_variables_of_server() -> &'static [String] {
    static NAMES: std::sync::LazyLock<Vec<String>> = std::sync::LazyLock::new(|| {
        let names = inherited(ChildKind::Server)
            .into_iter()
            .map(|(name, _)| name);
        names
            .filter(|name| is_for_libpq(name))
            .filter_map(|name| name.into_string().ok())
            .collect()
    });
    &NAMES
}

/// The kind of a child process, which decides what it inherits of the environment. No child inherits the agent's own settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildKind {
    /// A user's command, which inherits everything but the agent's settings. A callback that moves a label or an address needs Kubernetes' variables,
    /// and a command that connects to a server needs libpq's.
    User,
    /// A tool that the agent runs. It does not inherit libpq's variables, because the agent decides how it connects.
    Tool,
    /// The server and the commands that it would run. They do not inherit `KUBERNETES_*` (spec/configuration.md §2.2). Subscriptions and
    /// foreign servers need libpq's variables, so a standby's connection overrides those instead.
    Server,
}

/// The variables that a child process inherits. `PG_MALLOC_ARENA_MAX` is renamed to `MALLOC_ARENA_MAX`, which the C library reads.
#[must_use]
pub fn inherited(child_kind: ChildKind) -> Vec<(OsString, OsString)> {
    left_to(child_kind, std::env::vars_os())
}

fn left_to(
    child_kind: ChildKind,
    all: impl Iterator<Item = (OsString, OsString)>,
) -> Vec<(OsString, OsString)> {
    let all = filtered(all);
    let is_left = |name: &OsStr| match child_kind {
        ChildKind::User => true,
        ChildKind::Tool => !is_for_libpq(name),
        ChildKind::Server => {
            !name.as_bytes().starts_with(b"KUBERNETES_") && !cannot_be_overridden(name, &all)
        }
    };
    all.iter()
        .filter(|(name, _)| is_left(name))
        .cloned()
        .collect()
}

fn filtered(all: impl Iterator<Item = (OsString, OsString)>) -> Vec<(OsString, OsString)> {
    let is_private = |name: &OsString| {
        let name = name.as_bytes();
        name == b"NOTIFY_SOCKET" || name.starts_with(b"PATRONI_")
    };
    all.filter(|(name, _)| !is_private(name))
        .map(|(name, value)| match name.as_bytes() {
            b"PG_MALLOC_ARENA_MAX" => ("MALLOC_ARENA_MAX".into(), value),
            _ => (name, value),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_do_not_leak_into_children() {
        let all = [
            ("PATH", "/bin"),
            ("PATRONI_SUPERUSER_PASSWORD", "x"),
            ("KUBERNETES_SERVICE_HOST", "x"),
            ("NOTIFY_SOCKET", "x"),
            ("PG_MALLOC_ARENA_MAX", "1"),
            ("PGPASSWORD", "x"),
            ("PGDATESTYLE", "German"),
            ("PGSERVICE", "absent"),
        ];
        let names = |child_kind: ChildKind| -> Vec<String> {
            let all = all.iter().map(|(k, v)| ((*k).into(), (*v).into()));
            let left = left_to(child_kind, all).into_iter();
            left.map(|(name, _)| name.into_string().unwrap()).collect()
        };
        let of_tool = ["PATH", "KUBERNETES_SERVICE_HOST", "MALLOC_ARENA_MAX"];
        assert_eq!(names(ChildKind::Tool), of_tool);
        let of_user = [&of_tool[..], &["PGPASSWORD", "PGDATESTYLE", "PGSERVICE"]].concat();
        assert_eq!(names(ChildKind::User), of_user);
        let server_variables = ["PATH", "MALLOC_ARENA_MAX", "PGPASSWORD", "PGDATESTYLE"];
        assert_eq!(names(ChildKind::Server), server_variables);
    }
}
