//! Why a backup could not be made.

use super::program::ProgramError;
use crate::postgres::sql::SqlError;
use crate::types::SystemId;

#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error("repository {number}: {reason}")]
    Repository { number: u32, reason: String },
    #[error("cannot ask PostgreSQL about its archive: {0}")]
    Sql(#[from] SqlError),
    #[error(
        "{stanza} in {repository} belongs to another cluster (system identifier {theirs}, here it is {ours}): this cluster is not archived or backed up; give it its own name with PATRONI_BACKUP_STANZA, or use another repository"
    )]
    Foreign {
        stanza: String,
        repository: String,
        theirs: SystemId,
        ours: SystemId,
    },
    #[error(
        "archive_mode is off, so backups are not possible: restart PostgreSQL (patronictl restart), unless the configuration itself sets it to off"
    )]
    NotArchiving,
    #[error(
        "PostgreSQL has an archive_command of its own, so the repository gets no WAL and backups are not possible: remove either the command or the repository from the configuration"
    )]
    OwnCommand,
}
