//! Records the dynamic configuration with the newest backup, and reads it back.
//!
//! A short one is the backup's annotation. A long one is a file in the WAL archive, because pgBackRest keeps all annotations in one file, limits
//! the length of its lines, and takes them as arguments. The annotation then has the file's hash.

use howdah_view::backups::inventory::{BackupInfo, CONFIGURATION_ANNOTATION, Inventory, Part};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use crate::configuration;
use crate::options::Address;
use crate::pgbackrest::{self, OwnFile, ProgramError};

const MAX_ANNOTATION_BYTES: usize = 16 << 10;
/// No encoded configuration begins with this. A release that does not know it takes the configuration from the backup's own files.
const FILE_PREFIX: &str = "file.";

fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// Each version has its own name, so that the annotation names a whole file at every moment.
fn file_name(hash: &str) -> String {
    format!("{CONFIGURATION_ANNOTATION}-{hash:.16}")
}

/// Records the configuration with the newest backup of each repository, unless it is there already.
pub(crate) async fn save(
    address: &Address,
    inventory: &Inventory,
    document: &Map<String, Value>,
) -> Result<(), ProgramError> {
    let text = configuration::encode(document);
    let key = (text.len() > MAX_ANNOTATION_BYTES).then(|| hash(&text));
    let annotation = key
        .as_ref()
        .map_or(text.clone(), |key| format!("{FILE_PREFIX}{key}"));
    let mut saved = Ok(());
    for last in inventory.usable().filter_map(|it| it.backups().last()) {
        let saving = async {
            if let Some(key) = &key {
                let (repository, name) = (last.repository, &file_name(key));
                OwnFile {
                    address,
                    repository,
                    name,
                }
                .put(&text)
                .await?;
            }
            pgbackrest::annotate(address, last, CONFIGURATION_ANNOTATION, &annotation).await
        };
        if last.configuration.as_ref() != Some(&annotation) {
            saved = saving.await.and(saved);
        }
    }
    saved
}

/// The encoded configuration that is recorded with a backup.
pub(crate) async fn load(
    address: &Address,
    part: &Part,
    made: &BackupInfo,
) -> Result<Option<String>, ProgramError> {
    match made
        .configuration
        .as_ref()
        .and_then(|it| it.strip_prefix(FILE_PREFIX))
    {
        Some(key) => {
            let Some(archive) = &part.archive else {
                return Ok(None);
            };
            let (repository, name) = (made.repository, &file_name(key));
            let text = OwnFile {
                address,
                repository,
                name,
            }
            .get(archive)
            .await?;
            Ok(text.filter(|it| hash(it) == key))
        }
        None => Ok(made.configuration.clone()),
    }
}
