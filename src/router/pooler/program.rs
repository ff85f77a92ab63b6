//! The PgBouncer binary: finding it, checking its version, starting it, and relaying its log.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use howdah_config::env::search_path;
use howdah_postgres::process::binaries::{self, ChildKind};
use howdah_support::remedies;
use rustix::process::{Resource, Signal, getrlimit, set_parent_process_death_signal, setrlimit};
use tokio::process::Command;

const NAME: &str = "pgbouncer";
/// Debian installs PgBouncer here, which is only in root's `PATH`.
const DEBIAN_BIN_DIR: &str = "/usr/sbin";
/// The oldest supported version. It is the first to keep clients' prepared statements and to look up users in one database for all.
const MIN_VERSION: (u32, u32, u32) = (1, 21, 0);

/// From this version on, SIGTERM closes PgBouncer's ports and leaves its clients connected. Earlier versions exit.
const GRACEFUL_VERSION: (u32, u32, u32) = (1, 23, 0);

/// Earlier versions run a client's `search_path` as SQL on the connection that looks up users, before the client has logged in (CVE-2025-12819).
const SEARCH_PATH_VERSION: (u32, u32, u32) = (1, 25, 1);

/// Earlier versions do not look up the password of a role that has settings of its own.
const ROLE_LIMITS_VERSION: (u32, u32, u32) = (1, 24, 0);

/// From this version on, PgBouncer accepts a client's `search_path` and `default_transaction_read_only` whatever the server reports.
const ALWAYS_TRACKING_VERSION: (u32, u32, u32) = (1, 26, 0);

/// The internal argument that makes `howdah router` turn into PgBouncer. It is not meant for users.
pub const BECOME_POOLER: &str = "--become-pooler";

/// An installed PgBouncer that is recent enough.
pub(super) struct Program {
    pub(super) path: PathBuf,
    /// The first line of `--version`.
    pub(super) title: String,
}

impl Program {
    pub(super) fn can_stop_listening(&self) -> bool {
        version(&self.title) >= Some(GRACEFUL_VERSION)
    }

    pub(super) fn can_limit_roles(&self) -> bool {
        version(&self.title) >= Some(ROLE_LIMITS_VERSION)
    }

    pub(super) fn always_tracks_search_path(&self) -> bool {
        version(&self.title) >= Some(ALWAYS_TRACKING_VERSION)
    }

    pub(super) fn can_track_search_path(&self) -> bool {
        version(&self.title) >= Some(SEARCH_PATH_VERSION)
    }
}

/// Finds PgBouncer and checks its version.
pub(super) async fn find() -> anyhow::Result<Program> {
    let mut places = search_path()
        .into_iter()
        .chain([PathBuf::from(DEBIAN_BIN_DIR)]);
    let Some(program) = places.find_map(|place| Some(place.join(NAME)).filter(|it| it.is_file()))
    else {
        bail!(
            "PgBouncer is not installed: there is no program {NAME} in PATH or {DEBIAN_BIN_DIR} (Debian's package is called {NAME}). Install it, \
             or turn the pooler off (in the production mode, PATRONI_POOLER_LISTEN=off)"
        );
    };
    let mut asking = binaries::command(&program, ChildKind::Tool);
    asking.arg("--version");
    let printed = binaries::run_checked(asking).await?;
    let title = printed.lines().next().unwrap_or_default().trim().to_owned();
    match version(&title) {
        Some(version) if version >= MIN_VERSION => Ok(Program {
            path: program,
            title,
        }),
        _ => {
            let (major, minor, _) = MIN_VERSION;
            bail!(
                "{} is {title:?}, but {major}.{minor} or later is required: Debian 13 has a later one, as does the image with PostgreSQL 17, whose `howdah router` serves clusters of any version",
                program.display()
            )
        }
    }
}

/// Parses the version from a title such as `PgBouncer 1.24.1`.
fn version(title: &str) -> Option<(u32, u32, u32)> {
    let mut numbers = title.split_whitespace().nth(1)?.split('.');
    let mut number = || numbers.next()?.parse().ok();
    Some((number()?, number()?, number().unwrap_or(0)))
}

/// Builds the command that starts PgBouncer. It runs Howdah's own binary first, which ensures that PgBouncer dies with the router.
pub(super) fn command(program: &Path, configuration: &Path) -> Command {
    let mut command = binaries::command("/proc/self/exe", ChildKind::Tool);
    command
        .args(["router", BECOME_POOLER])
        .arg(std::process::id().to_string())
        .arg(program)
        .arg(configuration);
    command
}

/// Prepares this process to become PgBouncer. `parent` is the PID of the router that started it.
///
/// # Errors
/// Fails if that router has already exited, or if the death signal or the limit of open files cannot be set.
pub fn prepare_exec(parent: &str) -> anyhow::Result<()> {
    // Use SIGKILL, because on SIGTERM PgBouncer would wait for its clients.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let above = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().to_string());
    if above.as_deref() != Some(parent) {
        bail!("the router that wanted a pooler is gone");
    }
    // PgBouncer needs a descriptor for each client and each server connection, and does not raise the limit itself.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).context("raise the limit of open files")
}

/// Whether PgBouncer has installed its handlers for the pause and resume signals. An earlier signal would kill it.
pub(super) fn accepts_commands(pid: i32) -> bool {
    howdah_support::signals::are_caught(pid, &[Signal::USR1, Signal::USR2])
}

/// A log line without its time and process ID, and the level and the text that this consists of.
fn parts(line: &str) -> (&str, &str, &str) {
    // 2026-01-31 12:00:00.000 UTC [77] WARNING text
    let printed = line.split_once("] ").map_or(line, |(_, printed)| printed);
    let (level, text) = printed.split_once(' ').unwrap_or_default();
    (printed, level, text.trim_start())
}

/// The text of a log line that reports an error.
pub(super) fn complaint(line: &str) -> Option<&str> {
    let (_, level, text) = parts(line);
    matches!(level, "FATAL" | "ERROR").then_some(text)
}

/// The name in a log line about a startup parameter that PgBouncer does not take.
pub(super) fn refused_parameter(line: &str) -> Option<&str> {
    let (_, rest) = line.split_once("unsupported startup parameter")?;
    let name = rest.split_once(": ")?.1.split(['=', ' ']).next()?;
    let is_name = name
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || b"._".contains(&it));
    (is_name && (1..64).contains(&name.len())).then_some(name)
}

/// Copies a line of PgBouncer's log to the router's log.
pub(super) fn forward_log_line(line: &str) {
    let (printed, level, text) = parts(line);
    match level {
        "FATAL" | "ERROR" => tracing::error!("PgBouncer: {}", remedies::added_to(text)),
        // Any client that exits without closing its connection causes one of these: the second if it leaves an answer unread.
        "WARNING"
            if text.ends_with("unexpected eof while reading")
                || text.ends_with("read failed: Connection reset by peer") =>
        {
            tracing::info!("PgBouncer: {text}")
        }
        "WARNING" => tracing::warn!("PgBouncer: {}", remedies::added_to(text)),
        "LOG" => tracing::info!("PgBouncer: {text}"),
        "DEBUG" | "NOISE" => tracing::debug!("PgBouncer: {text}"),
        _ => tracing::info!("PgBouncer: {printed}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn its_version_is_read_from_its_title() {
        assert_eq!(version("PgBouncer 1.24.1"), Some((1, 24, 1)));
        assert!(version("PgBouncer 1.18.0").unwrap() < MIN_VERSION);
        assert_eq!(version("PgBouncer"), None);
    }
}
