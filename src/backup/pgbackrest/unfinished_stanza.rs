//! Removes what an interrupted `stanza-create` has left. pgBackRest refuses a stanza that has `archive.info` without `backup.info`, or
//! the temporary file of a write that found no room.

use std::collections::BTreeMap;

use howdah_view::backups::inventory::InfoError;
use serde::Deserialize;

use super::{ProgramError, WRITE_COMMAND_TIMEOUT, command, list, run};
use crate::options::Address;

#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "type")]
    kind: String,
}

/// Returns whether it has removed anything. A stanza with any other file is left alone, because it may hold the only copy of something.
pub(super) async fn remove(address: &Address, repository: u32) -> Result<bool, ProgramError> {
    let mut is_begun = false;
    for part in ["archive", "backup"] {
        let folder = format!("{part}/{}", address.stanza());
        let listed = list(address, repository, &folder, &["--recurse"]).await?;
        let entries: BTreeMap<String, Entry> =
            serde_json::from_str(&listed).map_err(|it| InfoError::Unreadable(it.to_string()))?;
        for (name, _) in entries.iter().filter(|it| it.1.kind != "path") {
            if !name.starts_with("archive.info") && name != "backup.info.pgbackrest.tmp" {
                return Ok(false);
            }
            is_begun = true;
        }
    }
    if !is_begun {
        return Ok(false);
    }
    // pgBackRest deletes only a stanza that is stopped. With locks of their own, these commands stop nothing else.
    let locks = format!(
        "--lock-path={}",
        address.directory().join("deleting").display()
    );
    let repository = format!("--repo={repository}");
    for words in [&["stop"][..], &[&repository, "--force", "stanza-delete"]] {
        let mut command = command(address);
        command.arg(&locks).args(words);
        run(command, Some(WRITE_COMMAND_TIMEOUT)).await?;
    }
    Ok(true)
}
