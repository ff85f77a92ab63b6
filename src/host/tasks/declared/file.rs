//! A member's file about the declared roles and databases. It is in a directory that clones and backups leave out, so it is this member's.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use howdah_config::Config;
use howdah_config::declared::{Declared, List};
use howdah_config::secrets::COPY_DIR;
use howdah_postgres::declared::Memory;
use howdah_support::durable;
use howdah_support::threads::spawn_blocking_with;
use serde::{Deserialize, Serialize};

/// The other members wait for their turn while this one writes, and its disk may hang.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct File {
    path: PathBuf,
    contents: Contents,
    /// Held by the thread that writes, which outlives a cancelled [`File::save`].
    writing: std::sync::Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Contents {
    /// A disk may have been copied from another member.
    member: String,
    /// The names in the last list.
    roles: BTreeSet<String>,
    databases: BTreeSet<String>,
    memory: Memory,
    /// The member has been in a standby cluster or a move, where another cluster writes the record.
    has_had_source: bool,
}

fn note<T>(names: &mut BTreeSet<String>, list: &List<T>, kind: &str) -> Vec<String> {
    names.extend(list.entries.keys().cloned());
    let left = names.iter().filter(|name| list.omits(name));
    let lines = Vec::from_iter(left.map(|name| {
        format!("the {kind} {name:?} is no longer declared, and stays; drop it yourself if it is not needed")
    }));
    names.retain(|name| !list.omits(name));
    lines
}

impl File {
    pub(super) async fn read(config: &Config) -> File {
        let path = config
            .postgresql
            .data_dir
            .join(COPY_DIR)
            .join("howdah.declared");
        let bytes = tokio::fs::read(&path).await.unwrap_or_default();
        let (member, found) = (config.name.to_string(), serde_json::from_slice(&bytes).ok());
        let is_own = |it: &Contents| it.member == member || !config.may_have_other_members();
        let contents = found.filter(is_own).unwrap_or_default();
        File {
            path,
            contents: Contents { member, ..contents },
            writing: std::sync::Arc::default(),
        }
    }

    pub(super) fn memory(&mut self) -> &mut Memory {
        &mut self.contents.memory
    }

    pub(super) fn note_source(&mut self) {
        self.contents.has_had_source = true;
    }

    /// Whether nothing says that the record has other values than this member has applied.
    pub(super) fn has_no_past(&self) -> bool {
        self.contents.memory == Memory::default() && !self.contents.has_had_source
    }

    /// Returns a sentence for each name that has left its list.
    pub(super) fn note_names(&mut self, declared: &Declared) -> Vec<String> {
        let roles = note(&mut self.contents.roles, &declared.roles, "role");
        [
            roles,
            note(
                &mut self.contents.databases,
                &declared.databases,
                "database",
            ),
        ]
        .concat()
    }

    pub(super) async fn save(&self) {
        let contents = self.contents.clone();
        let saving = async {
            let turn = self.writing.clone().lock_owned().await;
            spawn_blocking_with(&self.path, move |path| {
                let (_turn, bytes) = (turn, serde_json::to_vec(&contents)?);
                let is_blank = contents.roles.is_empty()
                    && contents.databases.is_empty()
                    && contents.memory == Memory::default();
                match std::fs::read(path) {
                    Ok(stored) if stored == bytes => Ok(()),
                    Err(_) if is_blank => Ok(()),
                    Ok(_) | Err(_) => {
                        durable::replace(path, &path.with_extension("declared-new"), 0o600, &bytes)
                    }
                }
            })
            .await
        };
        let saved = tokio::time::timeout(WRITE_TIMEOUT, saving).await;
        // Data that is being replaced gets the file when its server has started.
        if let Err(error) = saved.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(
                "cannot write {}, so this member's next start may miss a change: {error}",
                self.path.display()
            );
        }
    }
}
