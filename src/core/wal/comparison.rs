//! Whether this node's history is a prefix of the leader's (spec/postgres-management.md §10.3).
//!
//! Timeline numbers and positions are compared first. They can agree between two different histories, so the WAL itself is compared too. Histories
//! count as the same only with proof (safety rule S3).

use super::history::Lineage;
use crate::types::{Lsn, Timeline};

/// Where a node's history ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalPosition {
    pub timeline: Timeline,
    /// The end of the last record that is part of the data, or will be once the server has recovered.
    pub lsn: Lsn,
    /// The server wrote this WAL itself, as a primary.
    pub is_own: bool,
}

/// Whether the leader has the same WAL as this node, before the place where their histories part or this one ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Same,
    /// The WAL before this position differs.
    Differs(Lsn),
    /// One side has removed that WAL.
    Unknown,
}

/// The result of comparing two histories, with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Relation {
    /// This node's history is a prefix of the leader's: it can follow.
    Same {
        /// The explanation that is logged.
        reason: String,
    },
    /// This node's history is not a prefix of the leader's, so it needs a rewind or a new clone.
    Diverged {
        /// The explanation that is logged.
        reason: String,
        /// The history files show where the histories part, which is all that pg_rewind goes by.
        is_rewindable: bool,
    },
    /// The result is not known yet. The caller should try again.
    Undecided {
        /// The explanation that is logged.
        reason: String,
    },
}

/// Compares this node's history with the leader's (§10.3), whose WAL ends at `leader_end`.
///
/// Two members may each have started a timeline with the same number. Patroni treats them as one.
#[must_use]
pub fn judge(
    local: &LocalPosition,
    own: &Lineage,
    (leaders, leader_end): (&Lineage, Lsn),
    content: Content,
) -> Relation {
    let LocalPosition {
        timeline,
        lsn,
        is_own,
    } = *local;
    let divergence_point = own.divergence_point(leaders);
    let beyond_repair = |reason: String| Relation::Diverged {
        reason,
        is_rewindable: false,
    };
    match (divergence_point.at, content) {
        _ if divergence_point.has_duplicate_timeline => beyond_repair(format!(
            "this member and the leader have different timelines of the same number, from {} on",
            divergence_point.at.unwrap_or_default()
        )),
        (_, Content::Differs(at)) => beyond_repair(format!(
            "the WAL before {at} on timeline {} is not the leader's",
            own.timeline_before(at)
        )),
        (None, _) if lsn > leader_end => beyond_repair(format!(
            "the WAL reaches {lsn} on timeline {timeline}, and the leader's only {leader_end}"
        )),
        (Some(fork), _) if lsn > fork || own.timeline_before(fork) != timeline => {
            Relation::Diverged {
                reason: format!(
                    "the WAL reaches {lsn} on timeline {timeline}, and the leader's history forks from it at {fork}"
                ),
                is_rewindable: true,
            }
        }
        // No standby has more than its primary wrote. So this disk is from a snapshot or a copy, and may have been written to since.
        (fork, Content::Unknown) if is_own && fork != Some(lsn) => beyond_repair(format!(
            "this former primary's WAL ends at {lsn} on timeline {timeline}, and the leader has removed the WAL that would show whether it is the same"
        )),
        (None, _) => Relation::Same {
            reason: format!("both are on timeline {timeline}"),
        },
        (Some(fork), _) => Relation::Same {
            reason: format!(
                "the WAL reaches {lsn} on timeline {timeline}, not beyond {fork} where the leader left it"
            ),
        },
    }
}

/// Whether a stopped primary has the WAL that it has `sent` to a standby. A disk that has come back from a snapshot may not. `reaches` are the
/// ends of its WAL that searches find, and only as many are taken as needed.
pub fn has_what_it_sent(
    sent: Lsn,
    checkpoint: Lsn,
    reaches: impl IntoIterator<Item = Lsn>,
) -> bool {
    sent <= checkpoint || reaches.into_iter().any(|reach| reach >= sent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::history::parse_history;

    fn lsn(text: &str) -> Lsn {
        text.parse().unwrap()
    }

    fn judged(
        own: (&str, u32, &str),
        is_own: bool,
        leader: (&str, u32),
        content: Content,
    ) -> &'static str {
        let lineage =
            |history, timeline| Lineage::new(&parse_history(history).unwrap(), Timeline(timeline));
        let local = LocalPosition {
            timeline: Timeline(own.1),
            lsn: lsn(own.2),
            is_own,
        };
        let leaders = lineage(leader.0, leader.1);
        match judge(
            &local,
            &lineage(own.0, own.1),
            (&leaders, lsn("0/900")),
            content,
        ) {
            Relation::Same { .. } => "same",
            Relation::Diverged {
                is_rewindable: true,
                ..
            } => "rewind",
            Relation::Diverged { .. } => "clone",
            Relation::Undecided { .. } => "undecided",
        }
    }

    const SECOND: &str = "1\t0/500\tx\n";
    const THIRD: &str = "1\t0/500\tx\n2\t0/700\tx\n";

    #[test]
    fn only_a_proven_prefix_is_the_same() {
        use Content::{Same, Unknown};
        let (standby, primary) = (false, true);
        let fourth = format!("{THIRD}3\t0/800\tx\n");
        let cases = [
            ((fourth.as_str(), 4, "0/810"), standby, Same, "rewind"),
            ((THIRD, 3, "0/900"), standby, Same, "same"),
            ((THIRD, 3, "0/908"), standby, Same, "clone"),
            ((SECOND, 2, "0/700"), standby, Same, "same"),
            ((SECOND, 2, "0/708"), standby, Same, "rewind"),
            (("", 1, "0/400"), standby, Unknown, "same"),
            ((SECOND, 2, "0/708"), primary, Same, "rewind"),
            ((SECOND, 2, "0/708"), primary, Unknown, "rewind"),
            ((SECOND, 2, "0/700"), primary, Unknown, "same"),
            // Disks from a snapshot.
            ((SECOND, 2, "0/600"), primary, Same, "same"),
            ((SECOND, 2, "0/600"), primary, Unknown, "clone"),
            ((THIRD, 3, "0/800"), primary, Same, "same"),
            ((THIRD, 3, "0/800"), primary, Unknown, "clone"),
        ];
        for (own, is_own, content, expected) in cases {
            assert_eq!(
                judged(own, is_own, (THIRD, 3), content),
                expected,
                "{own:?} {is_own} {content:?}"
            );
        }
        // A restore with timeline 3 as its target ended on timeline 1, at 0/300.
        let restored = format!("{THIRD}3\t0/300\tbefore a time\n");
        for (own, expected) in [(("", 1, "0/300"), "same"), (("", 1, "0/400"), "rewind")] {
            assert_eq!(judged(own, standby, (&restored, 4), Same), expected);
        }
        assert_eq!(
            judged((SECOND, 2, "0/600"), standby, (&restored, 4), Same),
            "rewind"
        );
        // The leader's history leaves out timeline 2.
        assert_eq!(
            judged((SECOND, 2, "0/508"), standby, ("1\t0/600\tx\n", 3), Same),
            "rewind"
        );
    }

    #[test]
    fn two_timelines_of_one_number_are_two() {
        let earlier = "1\t0/400\tx\n";
        assert_eq!(
            judged((earlier, 2, "0/600"), false, (SECOND, 2), Content::Same),
            "clone"
        );
        assert_eq!(
            judged((earlier, 2, "0/600"), false, (THIRD, 3), Content::Same),
            "clone"
        );
        for end in ["0/600", "0/800"] {
            let differs = Content::Differs(lsn("0/600"));
            assert_eq!(
                judged((SECOND, 2, end), false, (SECOND, 2), differs),
                "clone"
            );
            assert_eq!(
                judged((SECOND, 2, end), false, (THIRD, 3), differs),
                "clone"
            );
        }
    }
}
