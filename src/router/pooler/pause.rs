//! Decides when PgBouncer holds clients back: from when the primary drains its sessions before a stop until a primary serves again.

use std::time::Duration;

use howdah_core::types::Moment;

/// The longest pause. It must end even if a primary stops without a successor. Clients then wait as they do in a failover.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// What is known of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Primary {
    /// The cluster has no primary.
    #[default]
    Absent,
    Serves,
    /// The primary is about to stop, and waits for its sessions to end.
    Drains,
    /// This member is partitioned from the cluster, and its clients should go to another.
    Partitioned,
}

/// A command for PgBouncer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdminCommand {
    /// Release each server connection once its transaction has ended, and make clients wait.
    Pause,
    Resume,
}

/// The pause state, according to the last command sent to PgBouncer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Pause {
    /// PgBouncer is not paused.
    #[default]
    Off,
    /// PgBouncer was paused at this moment.
    Since(Moment),
    /// The pause timed out and PgBouncer was resumed. It is not paused again until a primary has served.
    Over,
}

impl Pause {
    /// Advances the state, and returns the command to send, if any.
    pub(super) fn next(&mut self, primary: Primary, now: Moment) -> Option<AdminCommand> {
        let (next, order) = match (*self, primary) {
            (Pause::Off, Primary::Drains) => (Pause::Since(now), Some(AdminCommand::Pause)),
            (Pause::Since(_), Primary::Serves) => (Pause::Off, Some(AdminCommand::Resume)),
            (Pause::Since(since), _) if now.since(since) >= MAX_PAUSE => {
                (Pause::Over, Some(AdminCommand::Resume))
            }
            (Pause::Over, Primary::Serves) => (Pause::Off, None),
            (same, _) => (same, None),
        };
        *self = next;
        order
    }

    /// When the current pause times out, if there is one.
    pub(super) fn ends(self) -> Option<Moment> {
        match self {
            Pause::Since(since) => Some(since + MAX_PAUSE),
            Pause::Off | Pause::Over => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has the time in seconds, the state of the primary, and the expected command.
    fn check(story: &[(u64, Primary, Option<AdminCommand>)]) {
        let mut pause = Pause::default();
        for (second, primary, order) in story {
            let next_command = pause.next(*primary, Moment(Duration::from_secs(*second)));
            assert_eq!(next_command, *order, "at {second} s of {story:?}");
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
