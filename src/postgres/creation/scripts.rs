//! Runs the init scripts of a new cluster as the `postgres` image does: `*.sh`, `*.sql` and compressed `*.sql`, in the order of their names. Each
//! must succeed.
//!
//! They run as the agent's user, against a server that other clients cannot reach. Their output goes where the agent's own output goes.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use howdah_config::declared::Declared;
use howdah_core::secret::Secret;
use tokio::process::Command;

use crate::process::binaries::{self, ChildKind, KillOnDrop};
use crate::{LocalHost, Settings};

/// The bash program that runs all scripts in one shell, with the helpers that the `postgres` image provides. What a sourced script sets is visible to
/// later ones. The first argument is the locale for sorting the scripts, or empty to keep their order. If a sourced script exits the shell with
/// success, the remaining scripts still run.
const RUNNER_SCRIPT: &str = r#"
set -Eeo pipefail
docker_process_sql() {
    psql -v ON_ERROR_STOP=1 --no-psqlrc --no-password --username "$POSTGRES_USER" --dbname "$POSTGRES_DB" "$@"
}
psql=(docker_process_sql)
docker_process_init_files() {
    local file
    for file; do
        echo "$0: running $file"
        case $file in
            *.sh) if [ -x "$file" ]; then "$file"; else . "$file"; fi ;;
            *.sql) docker_process_sql -f "$file" ;;
            *.sql.gz) gunzip -c "$file" | docker_process_sql ;;
            *.sql.xz) xzcat "$file" | docker_process_sql ;;
            *.sql.zst) zstd -dc "$file" | docker_process_sql ;;
        esac
    done
}
howdah_rest=("${@:2}")
if [ -n "$1" ]; then
    mapfile -d '' -t howdah_rest < <(printf '%s\0' "${howdah_rest[@]}" | env LC_ALL="$1" sort -z)
fi
trap '
    howdah_status=$?
    if [ "$howdah_status" != 0 ]; then
        echo "$howdah_script ended with exit status: $howdah_status" >&2
    elif [ "${#howdah_rest[@]}" != 0 ]; then
        exec bash -c "$BASH_EXECUTION_STRING" "$0" "" "${howdah_rest[@]}"
    fi
' EXIT
while [ "${#howdah_rest[@]}" != 0 ]; do
    howdah_script=${howdah_rest[0]}
    howdah_rest=("${howdah_rest[@]:1}")
    if [[ $howdah_script = *.sh && ! -x $howdah_script ]]; then
        # In no function: bash complains of itself when a script fails there.
        echo "$0: running $howdah_script"
        . "$howdah_script"
    else
        docker_process_init_files "$howdah_script"
    fi
done
"#;

/// The locale by which the `postgres` image sorts scripts. In it, `1-x` comes after `10-x`.
const SORT_LOCALE: &str = "en_US.UTF-8";

/// The file name endings of scripts that can be run.
const EXTENSIONS: [&str; 5] = [".sh", ".sql", ".sql.gz", ".sql.xz", ".sql.zst"];

/// Why the init scripts did not all run successfully.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// The directory cannot be read.
    #[error("cannot read the scripts in {}: {source}; {READABLE}", directory.display())]
    Unreadable {
        directory: PathBuf,
        source: io::Error,
    },
    /// The shell could not be run, usually because bash is not installed.
    #[error("cannot run the scripts for a new cluster with bash: {0}")]
    Unstartable(io::Error),
    /// The text has the likely causes.
    #[error(
        "a script for the new cluster failed ({0}); see the log above for its name and output{1}"
    )]
    Failed(ExitStatus, String),
}

const READABLE: &str = "the member's user, which is 999 in the image, must be able to read the scripts and their folder (chmod -R a+rX)";
/// How a shell script makes a client connect over TCP.
const TCP_WORDS: [&str; 5] = [" -h ", "--host", "PGHOST", "localhost", "127.0.0.1"];

/// How many entries a message names.
const MAX_NAMED_ENTRIES: usize = 10;

fn start_of(script: &Path) -> io::Result<String> {
    let mut start = Vec::new();
    fs::File::open(script)?
        .take(1 << 16)
        .read_to_end(&mut start)?;
    Ok(String::from_utf8_lossy(&start).into_owned())
}

/// The declared entries that a script may have tried to create again, after a full stop. If no script's text shows which, it may be any.
fn collisions(scripts: &[&PathBuf], declared: &Declared) -> String {
    let text = String::from_iter(scripts.iter().filter_map(|it| start_of(it).ok())).to_lowercase();
    let roles = (declared.roles.entries.keys()).map(|name| {
        (
            "role",
            name,
            &["create role", "create user", "createuser"][..],
        )
    });
    let databases = (declared.databases.entries.keys())
        .map(|name| ("database", name, &["create database", "createdb"][..]));
    let mut entries = Vec::from_iter(roles.chain(databases));
    let is_created = |(_, name, commands): &(&str, &String, &[&str])| {
        let after = commands.iter().flat_map(|it| text.split(it).skip(1));
        let words = after
            .flat_map(|rest| rest.split([';', '\n']).take(1))
            .flat_map(|it| it.split([' ', '"', '\'']));
        words.into_iter().any(|word| word == name.to_lowercase())
    };
    if entries.iter().any(is_created) {
        entries.retain(is_created);
    }
    let named = entries
        .iter()
        .take(MAX_NAMED_ENTRIES)
        .map(|(kind, name, _)| format!("the {kind} {name:?}"));
    match Vec::from_iter(named).join(", ") {
        named if named.is_empty() => named,
        named => format!(
            ". If it says that a name already exists: PATRONI_ROLES and PATRONI_DATABASES are applied before the scripts, and have created {named}. \
             Remove that from the script or from the list"
        ),
    }
}

/// The usual mistakes that could explain a failure, each after a full stop.
fn likely_causes(scripts: &[&PathBuf]) -> String {
    let mut causes = String::new();
    for path in scripts {
        let (name, read) = (name_of(path), start_of(path));
        let has =
            |word: &str| name.ends_with(".sh") && read.as_ref().is_ok_and(|it| it.contains(word));
        if read.is_err() {
            causes += &format!(". {name} cannot be read: {READABLE}");
        } else if has("\r\n") {
            causes += &format!(". {name} has Windows line endings (CRLF): save it with LF");
        } else if TCP_WORDS.into_iter().any(has) {
            causes += &format!(
                ". If {name} could not connect, leave the host (-h) out: PostgreSQL listens only on its Unix socket while the scripts run"
            );
        }
    }
    causes
}

/// Lists the directory's entries by name, without hidden files. The list is empty if the directory does not exist.
pub fn find(directory: &Path) -> Result<Vec<PathBuf>, ScriptError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries,
    };
    let names = entries.and_then(|entries| {
        let paths = entries.map(|entry| Ok(entry?.path()));
        paths.collect::<io::Result<Vec<PathBuf>>>()
    });
    let mut paths = names.map_err(|source| ScriptError::Unreadable {
        directory: directory.to_owned(),
        source,
    })?;
    paths.retain(|path| !name_of(path).starts_with('.'));
    paths.sort();
    Ok(paths)
}

fn name_of(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Runs the scripts as the superuser in this database. `settings` say how to reach the server at present. With `official`, the scripts run in the
/// same working directory and order as in the `postgres` image.
///
/// # Errors
/// Bash cannot be run, or a script fails. The scripts after a failed one are not run.
pub async fn run(
    settings: &Settings,
    database: &str,
    scripts: &[PathBuf],
    official: bool,
    declared: &Declared,
) -> Result<(), ScriptError> {
    let is_script = |path: &&PathBuf| {
        path.is_file() && EXTENSIONS.iter().any(|end| name_of(path).ends_with(end))
    };
    for other in scripts.iter().filter(|path| !is_script(path)) {
        let remedy = match other.is_dir()
            && EXTENSIONS.iter().any(|end| name_of(other).ends_with(end))
        {
            true => {
                " but a directory, which Docker makes if the host has no such file. Correct the mount, and start with an empty volume"
            }
            false => "",
        };
        tracing::warn!("ignoring {}: it is not a script{remedy}", other.display());
    }
    let scripts: Vec<&PathBuf> = scripts.iter().filter(is_script).collect();
    if scripts.is_empty() {
        return Ok(());
    }
    let mut command = command(settings, database);
    command
        .arg(if official { SORT_LOCALE } else { "" })
        .args(&scripts);
    if official {
        command.current_dir("/");
    }
    let mut child = command.spawn().map_err(ScriptError::Unstartable)?;
    // Declared last, so dropped first: see `binaries::run_until`.
    let mut kill_guard = KillOnDrop::of(&child);
    let status = child.wait().await.map_err(ScriptError::Unstartable)?;
    kill_guard.disarm();
    match status.success() {
        true => Ok(()),
        false => Err(ScriptError::Failed(
            status,
            likely_causes(&scripts) + &collisions(&scripts, declared),
        )),
    }
}

fn command(settings: &Settings, database: &str) -> Command {
    let superuser = &settings.superuser;
    let user = superuser.username.as_deref().unwrap_or("postgres");
    let mut command = binaries::command("bash", ChildKind::User);
    binaries::forget_server(&mut command);
    command
        .args(["-c", RUNNER_SCRIPT, "docker-entrypoint.sh"])
        .env("PGDATA", &settings.data_dir)
        .env("PGPORT", settings.port.to_string())
        // There is no standby yet to wait for.
        .env("PGOPTIONS", "-c synchronous_commit=local")
        .env("POSTGRES_USER", user)
        .env("POSTGRES_DB", database)
        .kill_on_drop(true);
    match settings.local_host() {
        LocalHost::Tcp(host) => command.env("PGHOST", host),
        LocalHost::Socket(directory) => command.env("PGHOST", directory),
        LocalHost::DefaultSocket => &mut command,
    };
    if let Some(password) = superuser.password.as_ref().map(Secret::expose) {
        command
            .env("PGPASSWORD", password)
            .env("POSTGRES_PASSWORD", password);
    }
    for name in [
        "POSTGRES_PASSWORD_FILE",
        "POSTGRES_USER_FILE",
        "POSTGRES_DB_FILE",
    ] {
        command.env_remove(name);
    }
    if let Some(directory) = &settings.bin_dir {
        let others = howdah_config::env::search_path();
        let path = std::env::join_paths(std::iter::once(directory.clone()).chain(others));
        command.envs(path.ok().map(|path| ("PATH", path)));
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shell_script_with_windows_line_endings_or_a_host_is_blamed() {
        let root = tempfile::tempdir().unwrap();
        let scripts = [
            ("a.sh", "true\n"),
            ("b.sh", "true\r\n"),
            ("c.sql", "SELECT 'localhost';\r\n"),
            ("d.sh", "createdb -h db shop\n"),
        ]
        .map(|(name, text)| {
            fs::write(root.path().join(name), text).unwrap();
            root.path().join(name)
        });
        assert_eq!(
            likely_causes(&scripts.each_ref()),
            ". b.sh has Windows line endings (CRLF): save it with LF. If d.sh could not connect, leave the host (-h) out: PostgreSQL listens only \
             on its Unix socket while the scripts run"
        );
    }

    #[test]
    fn scripts_come_in_the_order_of_their_names() {
        let root = tempfile::tempdir().unwrap();
        for name in ["20.sql", "10.sh", "..data", "readme", "3.sql.gz"] {
            fs::write(root.path().join(name), "").unwrap();
        }
        let found = find(root.path()).unwrap();
        let names: Vec<String> = found.iter().map(|path| name_of(path)).collect();
        assert_eq!(names, ["10.sh", "20.sql", "3.sql.gz", "readme"]);
        assert!(find(&root.path().join("absent")).unwrap().is_empty());
    }
}
