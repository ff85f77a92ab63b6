//! What happens to a cluster, as a seed says.

use std::time::Duration;

use crate::ask::PATIENCE;
use crate::rng::Rng;

/// One thing that happens. What it needs to know of the cluster by then (which moment, which file) follows from its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// So many rows, each in a transaction of its own.
    Write(u32),
    /// A name for this moment.
    Name,
    /// A segment ends early.
    Switch,
    /// A backup, while rows are written: what is due, or everything.
    Backup { full: bool },
    /// The cluster is stopped and comes back, on a timeline of its own.
    Switchover,
    /// A standby that lacks so many rows takes over.
    Failover { lost: u32 },
    /// Another server leaves the timeline here, archives the current segment as a partial one, and is never seen again.
    StrayPartial,
    /// The cluster goes back to an earlier moment.
    Restore(u64),
    /// It goes back to how it was before it last went back.
    Undo,
    /// A major upgrade that passes its check.
    Upgrade(Upgrade),
    /// A repository begins to ail.
    Harm { repository: usize, harm: Harm },
    /// It is well again.
    Mend,
}

/// How `pg_upgrade` ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Upgrade {
    Succeeds,
    /// It fails before it has touched anything.
    FailsEarly,
    /// It fails after it has linked every file into the new directory.
    FailsLate,
}

/// What ails a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Harm {
    /// There is no such directory.
    Away,
    /// Nothing can be written.
    ReadOnly,
    /// There is no room.
    Full,
    /// Each call takes longer.
    Slow,
    /// One of its files cannot be read.
    Unreadable(u64),
}

/// A cluster and what happens to it.
#[derive(Debug, Clone)]
pub(crate) struct History {
    /// How many full backups are kept; `None`: all of a short history.
    pub(crate) keep: Option<usize>,
    /// How many repositories it has.
    pub(crate) repositories: usize,
    /// WAL comes and goes in the background, by pgBackRest's own processes.
    pub(crate) asynchronous: bool,
    pub(crate) steps: Vec<Step>,
    /// What goes wrong between Howdah and the programs that it calls.
    pub(crate) fault: Option<Fault>,
    /// How long anything may take.
    pub(crate) time_limit: Duration,
}

impl History {
    pub(crate) fn has_upgrades(&self) -> bool {
        self.steps.iter().any(|it| matches!(it, Step::Upgrade(_)))
    }
}

/// What a shell does before it calls the program that was meant, with the arguments that this leaves.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    Pgbackrest(&'static str),
    Postgres(&'static str),
}

/// The history of this seed. Upgrades come from a stream of their own, so the rest is the same without them.
pub(crate) fn of(seed: u64, may_upgrade: bool) -> History {
    let mut upgrades = Rng::new(!seed);
    let mut may_upgrade = may_upgrade && upgrades.per_mille(250);
    let mut rng = Rng::new(seed);
    let repositories = if rng.per_mille(300) { 2 } else { 1 };
    let keep = rng.between(1, 2);
    let keep = rng.per_mille(400).then(|| usize::try_from(keep).unwrap());
    let mut steps = vec![Step::Write(1)];
    for _ in 0..rng.between(3, 6) {
        match rng.below(100) {
            0..15 => steps.extend(ailing(&mut rng, repositories)),
            15..22 => steps.extend([Step::Restore(rng.next()), Step::Write(1), Step::Undo]),
            _ => steps.push(event(&mut rng)),
        }
        // Without a row nobody sees a difference.
        steps.push(Step::Write(1));
        if may_upgrade && upgrades.per_mille(500) {
            let end = match upgrades.below(5) {
                0 => Upgrade::FailsEarly,
                1 => Upgrade::FailsLate,
                _ => Upgrade::Succeeds,
            };
            steps.extend([Step::Upgrade(end), Step::Write(1)]);
            may_upgrade = end != Upgrade::Succeeds;
        }
    }
    History {
        keep,
        repositories,
        asynchronous: rng.per_mille(100),
        steps,
        fault: None,
        time_limit: PATIENCE,
    }
}

fn event(rng: &mut Rng) -> Step {
    let few = u32::try_from(rng.between(1, 3)).unwrap();
    match rng.below(100) {
        0..10 => Step::Write(few),
        10..25 => Step::Name,
        25..45 => Step::Switch,
        45..65 => Step::Backup {
            full: rng.per_mille(500),
        },
        65..75 => Step::Switchover,
        75..88 => Step::Failover { lost: few },
        _ => Step::Restore(rng.next()),
    }
}

/// The cluster goes on while a repository ails.
fn ailing(rng: &mut Rng, repositories: usize) -> Vec<Step> {
    let harm = match rng.below(5) {
        0 => Harm::Away,
        1 => Harm::ReadOnly,
        2 => Harm::Full,
        3 => Harm::Slow,
        _ => Harm::Unreadable(rng.next()),
    };
    let repository = rng.below(u64::try_from(repositories).unwrap());
    let repository = usize::try_from(repository).unwrap();
    let mut steps = vec![Step::Harm { repository, harm }, Step::Write(1)];
    for _ in 0..rng.between(1, 2) {
        steps.extend([event(rng), Step::Write(1)]);
    }
    steps.push(Step::Mend);
    steps
}
