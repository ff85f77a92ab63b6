//! A request to restore a running cluster.

use howdah_config::Backup;
use howdah_config::restore::{Restore, Target, TargetTimeline};

/// The point to which a running cluster is to be restored.
#[derive(Debug, Clone, PartialEq)]
pub struct RestoreSpec {
    pub target: Target,
    /// Whether the recovery stops after the target rather than before it.
    pub inclusive: bool,
    /// The backup to start from, or `None` to choose one that suits the target.
    pub backup: Option<String>,
    pub timeline: TargetTimeline,
}

impl RestoreSpec {
    /// A request to return the cluster to its state before the last restore.
    #[must_use]
    pub fn undo() -> RestoreSpec {
        RestoreSpec {
            target: Target::End,
            inclusive: true,
            backup: None,
            timeline: TargetTimeline::Abandoned,
        }
    }

    /// Converts the request into a [`Restore`] from this cluster's own backups.
    #[must_use]
    pub fn of(&self, own: &Backup) -> Restore {
        Restore {
            from: own.repository.clone(),
            stanza: own.stanza.clone(),
            target: self.target.clone(),
            inclusive: self.inclusive,
            timeline: self.timeline,
            follow: false,
            replaces: true,
            backup: self.target.backup().or(self.backup.clone()),
        }
    }
}
