//! When clients are held back: while the primary ends its sessions in order to stop, until there is one that goes on.

use std::time::Duration;

use crate::types::Moment;

/// No pause is longer. Who stops without a successor is no reason to keep clients waiting for ever; they get an error then, from the router.
const LONGEST: Duration = Duration::from_secs(30);

/// What is known of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Primary {
    /// The cluster has no primary.
    #[default]
    Absent,
    Serves,
    /// It is about to stop, and waits for its sessions to end.
    Drains,
}

/// What to tell PgBouncer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdminCommand {
    /// Let go of the server as soon as no transaction is open, and let clients wait.
    Pause,
    Resume,
}

/// What PgBouncer was told last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Pause {
    /// PgBouncer is not paused.
    #[default]
    Off,
    /// To pause, at this moment.
    Since(Moment),
    /// To go on, although no other primary had come: it is not paused again for the same one.
    Over,
}

impl Pause {
    /// What is to be told, if anything.
    pub(super) fn next(&mut self, primary: Primary, now: Moment) -> Option<AdminCommand> {
        let (next, order) = match (*self, primary) {
            (Pause::Off, Primary::Drains) => (Pause::Since(now), Some(AdminCommand::Pause)),
            (Pause::Since(_), Primary::Serves) => (Pause::Off, Some(AdminCommand::Resume)),
            (Pause::Since(since), _) if now.since(since) >= LONGEST => {
                (Pause::Over, Some(AdminCommand::Resume))
            }
            (Pause::Over, Primary::Serves) => (Pause::Off, None),
            (same, _) => (same, None),
        };
        *self = next;
        order
    }

    /// When it ends at the latest.
    pub(super) fn ends(self) -> Option<Moment> {
        match self {
            Pause::Since(since) => Some(since + LONGEST),
            Pause::Off | Pause::Over => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line: the second, what is known of the primary then, and what PgBouncer is told.
    fn check(story: &[(u64, Primary, Option<AdminCommand>)]) {
        let mut pause = Pause::default();
        for (second, primary, order) in story {
            let told = pause.next(*primary, Moment(Duration::from_secs(*second)));
            assert_eq!(told, *order, "at {second} s of {story:?}");
        }
    }

    #[test]
    fn a_pause_ends_when_a_primary_serves() {
        check(&[
            (0, Primary::Absent, None),
            (1, Primary::Serves, None),
            (2, Primary::Drains, Some(AdminCommand::Pause)),
            (3, Primary::Drains, None),
            (4, Primary::Absent, None),
            (5, Primary::Serves, Some(AdminCommand::Resume)),
            (6, Primary::Serves, None),
            (7, Primary::Drains, Some(AdminCommand::Pause)),
            // The switchover was given up.
            (8, Primary::Serves, Some(AdminCommand::Resume)),
        ]);
    }

    #[test]
    fn a_failover_is_no_reason_for_one() {
        check(&[
            (0, Primary::Serves, None),
            (1, Primary::Absent, None),
            (9, Primary::Serves, None),
        ]);
    }

    #[test]
    fn it_ends_without_a_primary_and_does_not_begin_again() {
        let mut pause = Pause::default();
        assert_eq!(pause.ends(), None);
        pause.next(Primary::Drains, Moment(Duration::from_secs(1)));
        assert_eq!(pause.ends(), Some(Moment(Duration::from_secs(31))));
        check(&[
            (1, Primary::Drains, Some(AdminCommand::Pause)),
            (30, Primary::Absent, None),
            (31, Primary::Drains, Some(AdminCommand::Resume)),
            (32, Primary::Drains, None),
            (40, Primary::Serves, None),
            (41, Primary::Drains, Some(AdminCommand::Pause)),
        ]);
    }
}
