//! Why a backup could not be made.

use howdah_config::Backup;
use howdah_core::stanza::ownership::Standing;
use howdah_core::types::SystemId;
use howdah_postgres::sql::SqlError;

use crate::pgbackrest::ProgramError;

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
    #[error(
        "{stanza} belongs to another cluster with a copy of this data, whose leader {leader} {state}, so this cluster keeps its WAL and takes no backups. \
         If this is the real cluster, stop the other one and run `patronictl backup take` here. Otherwise give this one its own PATRONI_BACKUP_STANZA, \
         before its WAL fills the disk"
    )]
    Contested {
        stanza: String,
        leader: String,
        state: &'static str,
    },
    #[error(
        "this cluster is a copy, and {0} belongs to its original, so it is not archived or backed up: give it its own PATRONI_BACKUP_STANZA, or run \
         `patronictl continue-alone --replaces` if it replaces the original"
    )]
    Copy(String),
    #[error(
        "{0} has another history on this cluster's timeline: backups go on once the leader has restarted on a new one, which waits for the end of a pause"
    )]
    Forked(String),
    #[error("cannot write {path}: {1}", path = .0.display())]
    File(std::path::PathBuf, std::io::Error),
    /// Why it is not known whether this cluster owns the stanza.
    #[error("{0}")]
    Undecided(String),
}

impl BackupError {
    /// Why a primary of the data `ours` takes no backups with this standing.
    pub(super) fn of_standing(
        standing: &Standing,
        backup: &Backup,
        ours: &SystemId,
    ) -> Option<BackupError> {
        let stanza = backup.stanza.as_str().to_owned();
        let named = format!("the stanza {stanza}");
        Some(match standing {
            Standing::Owner | Standing::Unprepared | Standing::Claiming { .. } => return None,
            Standing::Forked => BackupError::Forked(named),
            Standing::Copy => BackupError::Copy(named),
            Standing::Contested {
                leader,
                has_answered,
            } => BackupError::Contested {
                stanza: named,
                leader: leader.clone(),
                state: match has_answered {
                    true => "has run at the same time as this cluster",
                    false => "has archived a different history",
                },
            },
            Standing::Unrelated { repository, theirs } => BackupError::Foreign {
                stanza,
                // Only the first repository is configured through Howdah, so the others are named by number.
                repository: match repository {
                    1 => backup.repository.place.to_string(),
                    number => format!("repository {number}"),
                },
                theirs: theirs.clone(),
                ours: ours.clone(),
            },
        })
    }
}
