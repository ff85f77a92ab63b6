//! Runs pgBackRest on some of the repositories. `archive-push`, `stanza-create` and `stanza-upgrade` act on all that they know, so the others are
//! taken out of the configuration and the environment.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use howdah_config::env::inherited;
use howdah_postgres::process::binaries::ChildKind;
use howdah_postgres::wal::if_present;
use howdah_support::threads::spawn_blocking_with;
use tokio::process::Command;

use super::{ProgramError, given, not_run, with_niceness};
use crate::gate;
use crate::options::{Address, PROGRAM};

/// The repositories that get no WAL.
#[derive(Debug, Clone, Default)]
pub(crate) struct LeftOut {
    /// WAL counts as archived without these.
    pub unrelated: BTreeSet<u32>,
    /// WAL waits until the owner of their stanzas is known.
    pub unchecked: BTreeSet<u32>,
}

impl LeftOut {
    /// The text of [`gate::SELECTION`], or `None` if all repositories get WAL. It reads the configuration files.
    pub(crate) fn text(&self, address: &Address) -> io::Result<Option<String>> {
        let outcome = match (self.unchecked.is_empty(), self.unrelated.is_empty()) {
            (true, true) => return Ok(None),
            (true, false) => "archive",
            (false, _) => "hold",
        };
        let is_wanted = |it| !self.unrelated.contains(&it) && !self.unchecked.contains(&it);
        let variables = unwanted_variables(is_wanted).join(" ");
        let configuration = configuration_for(is_wanted, address.configuration())?;
        Ok(Some(format!("# {outcome} {variables}\n{configuration}")))
    }
}

/// The start of a command for the repositories that the archiver uses, and whether WAL has to wait for others.
pub(super) async fn as_archiver(address: &Address) -> Result<(Command, bool), ProgramError> {
    let path = address.directory().join(gate::SELECTION);
    let Some(text) = if_present(tokio::fs::read_to_string(&path).await).map_err(not_run)? else {
        return Ok((super::command(address), false));
    };
    let mut words = text.lines().take(1).flat_map(str::split_whitespace).skip(1);
    let holds = words.next() != Some("archive");
    let mut command = super::command(&address.with_configuration(path));
    for name in words {
        command.env_remove(name);
    }
    Ok((command, holds))
}

/// The start of a command that knows only these repositories. Its configuration has no name, because it holds secrets.
pub(super) async fn only(
    address: &Address,
    repositories: BTreeSet<u32>,
    niceness: &str,
) -> Result<Command, ProgramError> {
    let mut command = with_niceness(&address.with_configuration("/dev/stdin"), niceness);
    for name in unwanted_variables(|it| repositories.contains(&it)) {
        command.env_remove(name);
    }
    let joining = spawn_blocking_with(address, move |address| {
        let text = configuration_for(|it| repositories.contains(&it), address.configuration())?;
        let mut file = fs::File::from(rustix::fs::memfd_create(
            PROGRAM,
            rustix::fs::MemfdFlags::CLOEXEC,
        )?);
        file.write_all(text.as_bytes())?;
        file.rewind().map(|()| file)
    });
    command.stdin(joining.await.map_err(not_run)?);
    Ok(command)
}

/// Where a repository is.
#[derive(Debug)]
pub(crate) struct Location {
    /// The host, bucket or container. It is empty for a local directory.
    pub service: String,
    pub path: String,
}

/// A repository's location, from the user's variables or the configuration files. It blocks.
pub(crate) fn location(address: &Address, repository: u32) -> io::Result<Location> {
    const OF_SERVICE: [&str; 7] = [
        "host",
        "sftp-host",
        "s3-endpoint",
        "s3-bucket",
        "azure-account",
        "azure-container",
        "gcs-bucket",
    ];

    let text = configuration_for(|it| it == repository, address.configuration())?;
    let value = |name: &str| {
        let option = format!("repo{repository}-{name}");
        let mut settings = text.lines().filter_map(|it| it.split_once('='));
        let in_files = settings.rfind(|(name, _)| name.trim() == option);
        (given(&option).map(|it| it.to_string_lossy().into_owned()))
            .or(in_files.map(|(_, value)| value.trim().to_owned()))
    };
    Ok(Location {
        service: Vec::from_iter(OF_SERVICE.into_iter().filter_map(value)).join(" "),
        path: value("path").unwrap_or_else(|| "/var/lib/pgbackrest".to_owned()),
    })
}

pub(super) async fn path_of(address: &Address, repository: u32) -> Result<String, ProgramError> {
    let reading = spawn_blocking_with(address, move |it| location(it, repository));
    Ok(reading.await.map_err(not_run)?.path)
}

/// The user's variables for other repositories, and those for the files that [`configuration_for`] has joined.
fn unwanted_variables(is_wanted: impl Fn(u32) -> bool) -> Vec<String> {
    let names = inherited(ChildKind::Tool)
        .into_iter()
        .filter_map(|(name, _)| name.into_string().ok());
    let is_unwanted = |option: &str| {
        option
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || it == '_')
            && (option.starts_with("CONFIG") || !repository_of(option).is_none_or(&is_wanted))
    };
    names
        .filter(|it| it.strip_prefix("PGBACKREST_").is_some_and(is_unwanted))
        .collect()
}

/// The repository to which an option belongs, as a file or a variable spells it. One without a number belongs to the first.
fn repository_of(option: &str) -> Option<u32> {
    let option = option.trim_start().to_ascii_lowercase();
    match option.split(['-', '_']).next()?.strip_prefix("repo")? {
        "" => Some(1),
        number => number.parse().ok(),
    }
}

/// All of pgBackRest's configuration files, without the other repositories.
fn configuration_for(is_wanted: impl Fn(u32) -> bool, main: &Path) -> io::Result<String> {
    let mut joined = String::new();
    for file in [main.to_owned()].into_iter().chain(included_files()?) {
        for line in fs::read_to_string(file)?.lines() {
            if repository_of(line).is_none_or(&is_wanted) {
                joined.extend([line, "\n"]);
            }
        }
    }
    Ok(joined)
}

/// The configuration files that the user's variables add.
pub(super) fn included_files() -> io::Result<Vec<PathBuf>> {
    let default = || Some(Path::new(&given("config-path")?).join("conf.d"));
    let Some(directory) = given("config-include-path")
        .map(PathBuf::from)
        .or_else(default)
    else {
        return Ok(Vec::new());
    };
    let entries = if_present(fs::read_dir(directory))?.into_iter().flatten();
    let mut files = entries
        .map(|it| Ok(it?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    files.retain(|it| it.extension().is_some_and(|it| it == "conf"));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_options_of_other_repositories_are_left_out() {
        for other in ["repo1-path=/a", " repo-path=/a", "REPO21_PATH", "REPO_TYPE"] {
            assert!(repository_of(other).is_some_and(|it| it != 2), "{other}");
        }
        for kept in [
            "repo2-path=/a",
            "REPO2_PATH",
            "report=y",
            "lock-path=/repo1-a",
            "[repo1-a]",
        ] {
            assert!(repository_of(kept).is_none_or(|it| it == 2), "{kept}");
        }
    }
}
