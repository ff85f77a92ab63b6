//! The note with which a cluster records, in a repository that it leaves out, that the stanza there is not its own. Once the cluster is lost and
//! its own repositories are away, nothing else can tell a restore so.
//!
//! The note is an empty stanza, which is all that pgBackRest's public commands can write outside the other cluster's.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;

use super::{ProgramError, StanzaChange, change_stanza, list};
use crate::inventory::InfoError;
use crate::options::Address;
use crate::postgres::Settings;
use crate::types::SystemId;

const PREFIX: &str = "howdah-left-out";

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
        let note = (self.address).with_stanza(&format!("{PREFIX}-{}", self.name()));
        change_stanza(
            &note,
            settings,
            StanzaChange::Create,
            [self.repository].into(),
        )
        .await
    }

    /// The note's path, if there is one. A repository may also hold it as a plain file.
    pub(crate) async fn find(&self) -> Result<Option<String>, ProgramError> {
        let stanza = format!("{PREFIX}-{}", self.name());
        for (folder, name) in [("archive", stanza), (PREFIX, self.name())] {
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
