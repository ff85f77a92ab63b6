//! Reads and writes the files that Howdah keeps in a repository.
//!
//! pgBackRest has no public command for storing a file. But `archive-push` stores one that is no WAL segment under its own name, as it does history
//! files: in the archive of the stanza's current major version, encrypted if the repository is, and in place of an earlier one.

use std::fs;

use howdah_postgres::process::binaries;
use howdah_support::threads::spawn_blocking_with;
use howdah_view::backups::inventory::DECRYPTION_ERRORS;

use super::{
    ProgramError, READ_COMMAND_TIMEOUT, checked, not_run, place, quick, run, selection,
    with_niceness, within,
};
use crate::options::Address;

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
        spawn_blocking_with(&outgoing, move |it| place(it, &text))
            .await
            .map_err(not_run)?;
        let mut command =
            quick(selection::only(self.address, [repository].into(), NICENESS).await?);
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

#[cfg(test)]
mod tests {
    use super::*;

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
