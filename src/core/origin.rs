//! Chooses between restoring a cluster and creating one, when no member has data and the store has no cluster. A cluster that has lost everything
//! but its backups must not begin again empty, or from an older source.

/// What the user has configured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Options {
    pub restore_if_lost: bool,
    pub start_anew: bool,
    /// The cluster begins as a copy of other backups.
    pub has_source: bool,
}

/// What the cluster's own repositories show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repository {
    Unreadable,
    Unused,
    /// A cluster has used it, but has left no backup.
    Used,
    Backups,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The configured bootstrap.
    New,
    /// The same, although the repository belongs to an earlier cluster.
    Anew,
    OwnBackups,
    /// Only an operator can choose.
    Refused,
}

impl Options {
    /// Whether a member waits for a repository that cannot be read. With a restore to make, it exits instead.
    #[must_use]
    pub fn waits(self) -> bool {
        !(self.start_anew || self.restore_if_lost || self.has_source)
    }

    #[must_use]
    pub fn origin(self, repository: Repository) -> Origin {
        match repository {
            Repository::Unreadable if !self.start_anew => Origin::Refused,
            Repository::Unreadable | Repository::Unused => Origin::New,
            _ if self.start_anew => Origin::Anew,
            Repository::Backups if self.restore_if_lost => Origin::OwnBackups,
            Repository::Backups => Origin::Refused,
            Repository::Used if self.restore_if_lost || self.has_source => Origin::Refused,
            Repository::Used => Origin::New,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_wishes() -> impl Iterator<Item = Options> {
        let options = (0..8).map(|bits: u8| Options {
            restore_if_lost: bits & 1 != 0,
            start_anew: bits & 2 != 0,
            has_source: bits & 4 != 0,
        });
        options.filter(|it| !it.start_anew)
    }

    #[test]
    fn only_an_explicit_wish_begins_again_beside_backups() {
        for options in all_wishes() {
            let expected = if options.restore_if_lost {
                Origin::OwnBackups
            } else {
                Origin::Refused
            };
            assert_eq!(options.origin(Repository::Backups), expected);
            assert_eq!(options.origin(Repository::Unreadable), Origin::Refused);
            assert_eq!(options.origin(Repository::Unused), Origin::New);
        }
    }

    #[test]
    fn a_cluster_that_is_to_be_restored_never_begins_without_its_backups() {
        for options in all_wishes().filter(|it| it.restore_if_lost) {
            assert_eq!(options.origin(Repository::Used), Origin::Refused);
        }
    }
}
