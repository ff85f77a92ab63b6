//! The note with which a cluster records, in a repository that it leaves out, that the stanza there is not its own. Once the cluster is lost and
//! its own repositories are away, nothing else can tell a restore so.
//!
//! The note is an empty stanza, which is all that pgBackRest's public commands can write. It has a folder of its own, so that the other cluster's
//! `pgbackrest info` does not list it.

use std::collections::BTreeMap;

use howdah_core::types::SystemId;
use howdah_postgres::Settings;
use howdah_postgres::process::priority;
use howdah_view::backups::inventory::InfoError;
use serde::de::IgnoredAny;

use super::{ProgramError, WRITE_COMMAND_TIMEOUT, connect, list, run, selection};
use crate::options::Address;

const FOLDER: &str = "howdah-left-out";

pub(crate) struct LeftOutNote<'a> {
    pub address: &'a Address,
    pub repository: u32,
    /// The data in the stanza.
    pub theirs: &'a SystemId,
}

impl LeftOutNote<'_> {
    fn name(&self) -> String {
        format!("{}-{}", self.address.stanza(), self.theirs)
    }

    pub(crate) async fn put(&self, settings: &Settings) -> Result<(), ProgramError> {
        // pgBackRest would refuse a stanza that was created for other data.
        if self.find().await?.is_some() {
            return Ok(());
        }
        let (number, note) = (self.repository, self.address.with_stanza(&self.name()));
        let path = selection::path_of(self.address, number).await?;
        let mut command = selection::only(&note, [number].into(), &priority::background()).await?;
        connect(&mut command, settings);
        command
            .arg(format!(
                "--repo{number}-path={}/{FOLDER}",
                path.trim_end_matches('/')
            ))
            .arg(format!("--pg1-path={}", settings.data_dir.display()))
            .arg("stanza-create");
        run(command, Some(WRITE_COMMAND_TIMEOUT)).await.map(drop)
    }

    /// The note's path, if there is one. A repository may also hold it as a plain file.
    pub(crate) async fn find(&self) -> Result<Option<String>, ProgramError> {
        let name = self.name();
        for folder in [&format!("{FOLDER}/archive"), FOLDER] {
            let listed = list(self.address, self.repository, folder, &[]).await?;
            let entries: BTreeMap<String, IgnoredAny> = serde_json::from_str(&listed)
                .map_err(|it| InfoError::Unreadable(it.to_string()))?;
            if entries.contains_key(&name) {
                return Ok(Some(format!("{folder}/{name}")));
            }
        }
        Ok(None)
    }
}
