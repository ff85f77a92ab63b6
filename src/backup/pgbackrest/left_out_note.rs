//! The empty file with which a cluster notes, in a repository that it leaves out, that the stanza there is not its own. Once the cluster is lost and
//! its own repositories are away, nothing else can tell a restore so.
//!
//! The file lies outside that stanza, where only `repo-put` can write.

use std::process::Stdio;

use tokio::process::Command;

use super::{ProgramError, READ_COMMAND_TIMEOUT, checked, command, quick, run, within};
use crate::options::Address;
use crate::postgres::process::binaries;
use crate::types::SystemId;

pub(crate) struct LeftOutNote<'a> {
    pub address: &'a Address,
    pub repository: u32,
    /// The data in the stanza.
    pub theirs: &'a SystemId,
}

impl LeftOutNote<'_> {
    pub(crate) fn path(&self) -> String {
        format!("howdah-left-out/{}-{}", self.address.stanza(), self.theirs)
    }

    pub(crate) async fn put(&self) -> Result<(), ProgramError> {
        let putting = run(self.command(&["repo-put"]), Some(READ_COMMAND_TIMEOUT));
        putting.await.map(drop)
    }

    pub(crate) async fn exists(&self) -> Result<bool, ProgramError> {
        let getting = binaries::run(self.command(&["--ignore-missing", "repo-get"]));
        match within(Some(READ_COMMAND_TIMEOUT), getting).await? {
            output if output.status.code() == Some(1) => Ok(false),
            output => checked(output).map(|_| true),
        }
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = quick(command(self.address));
        command
            .args([&format!("--repo={}", self.repository), "--raw"])
            .args(words)
            .arg(self.path())
            .stdin(Stdio::null());
        command
    }
}
