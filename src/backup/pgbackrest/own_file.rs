//! Reads and writes the files that Howdah keeps in a repository.
//!
//! pgBackRest has no public command for storing a file. But `archive-push` stores one that is no WAL segment under its own name, as it does history
//! files: in the archive of the stanza's current major version, encrypted if the repository is, and in place of an earlier one.

use std::fs;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use super::{
    ProgramError, READ_COMMAND_TIMEOUT, checked, given, not_run, place, quick, run, with_niceness,
    within,
};
use crate::config::env::inherited;
use crate::inventory::DECRYPTION_ERRORS;
use crate::options::{Address, PROGRAM};
use crate::postgres::process::binaries::{self, ChildKind};
use crate::postgres::wal::if_present;
use crate::support::threads::spawn_blocking_with;

/// An owner that is slow to answer a claim loses its stanza, so a busy server must not delay these commands.
const NICENESS: &str = "0";

pub(crate) struct OwnFile<'a> {
    pub address: &'a Address,
    pub repository: u32,
    pub name: &'a str,
}

impl OwnFile<'_> {
    /// Reads the file from the archive with this ID, or returns `None` if there is none. A file that cannot be decrypted reads as empty.
    pub(crate) async fn get(&self, archive: &str) -> Result<Option<String>, ProgramError> {
        let mut command = quick(with_niceness(self.address, NICENESS));
        command
            .arg(format!("--repo={}", self.repository))
            .args(["--ignore-missing", "repo-get"])
            .arg(format!(
                "archive/{}/{archive}/{}",
                self.address.stanza(),
                self.name
            ));
        match within(Some(READ_COMMAND_TIMEOUT), binaries::run(command)).await? {
            output if output.status.code() == Some(1) => Ok(None),
            // The record is read every few seconds, and the other commands log the same warnings.
            output if output.status.success() => Ok(Some(output.stdout)),
            output if is_damaged(&output.stderr) => Ok(Some(String::new())),
            output => checked(output).map(Some),
        }
    }

    /// Replaces the file in the current archive, in one step.
    pub(crate) async fn put(&self, text: &str) -> Result<(), ProgramError> {
        let (repository, text) = (self.repository, text.to_owned());
        let outgoing = self
            .address
            .directory()
            .join(format!("to-repository-{repository}"))
            .join(self.name);
        let preparing = (self.address.clone(), outgoing.clone());
        let configuration = spawn_blocking_with(&preparing, move |(address, outgoing)| {
            place(outgoing, &text)?;
            configuration_for(repository, address.configuration())
        });

        // `archive-push` writes to every repository that it knows, so it must know only this one.
        let mut command = quick(with_niceness(
            &self.address.with_configuration("/dev/stdin"),
            NICENESS,
        ));
        command.stdin(configuration.await.map_err(not_run)?);
        for (name, _) in inherited(ChildKind::Tool) {
            let option = name.to_str().and_then(|it| it.strip_prefix("PGBACKREST_"));
            if option.is_some_and(|it| it.starts_with("CONFIG") || is_of_other(repository, it)) {
                command.env_remove(name);
            }
        }
        // With a data directory, pgBackRest would refuse a stanza that has yet to be upgraded. With a full queue, it would drop the file.
        command
            .args([
                "--reset-pg1-path",
                "--reset-archive-push-queue-max",
                "--no-archive-async",
                "archive-push",
            ])
            .arg(&outgoing);
        let pushed = run(command, Some(READ_COMMAND_TIMEOUT)).await;
        let _is_left = spawn_blocking_with(&outgoing, |it| fs::remove_file(it))
            .await
            .is_err();
        pushed.map(drop)
    }
}

/// A wrong passphrase fails earlier, at `archive.info`, which has the key of the other files.
fn is_damaged(complaint: &str) -> bool {
    let complaint = complaint.replace("[095]", "CryptoError");
    !complaint.contains("archive.info") && DECRYPTION_ERRORS.iter().any(|it| complaint.contains(it))
}

/// Whether an option, as a file or a variable spells it, belongs to another repository. One without a number belongs to the first.
fn is_of_other(repository: u32, option: &str) -> bool {
    let option = option.trim_start().to_ascii_lowercase();
    let number = match option
        .split(['-', '_'])
        .next()
        .and_then(|it| it.strip_prefix("repo"))
    {
        Some("") => Some(1),
        number => number.and_then(|it| it.parse().ok()),
    };
    number.is_some_and(|it| it != repository)
}

/// All of pgBackRest's configuration files, without the other repositories. The result has no name, because it holds secrets.
fn configuration_for(repository: u32, main: &Path) -> io::Result<fs::File> {
    let mut joined = fs::File::from(rustix::fs::memfd_create(
        PROGRAM,
        rustix::fs::MemfdFlags::CLOEXEC,
    )?);
    for file in [main.to_owned()].into_iter().chain(included_files()?) {
        for line in fs::read_to_string(file)?
            .lines()
            .filter(|it| !is_of_other(repository, it))
        {
            writeln!(joined, "{line}")?;
        }
    }
    joined.rewind()?;
    Ok(joined)
}

/// The configuration files that the user's variables add.
fn included_files() -> io::Result<Vec<PathBuf>> {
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
            assert!(is_of_other(2, other), "{other}");
        }
        for kept in [
            "repo2-path=/a",
            "REPO2_PATH",
            "report=y",
            "lock-path=/repo1-a",
            "[repo1-a]",
        ] {
            assert!(!is_of_other(2, kept), "{kept}");
        }
    }

    #[test]
    fn a_wrong_passphrase_or_certificate_is_no_damage() {
        assert!(is_damaged("ERROR: [095]: cipher header invalid"));
        assert!(is_damaged("ERROR: [095]: unable to flush"));
        assert!(!is_damaged(
            "ERROR: [095]: unable to load info file 'archive.info':\nCryptoError: unable to flush"
        ));
        assert!(!is_damaged("ERROR: [095]: unable to verify certificate"));
    }
}
