//! Generates the steps of a history from a seed.

use std::time::Duration;

use crate::ask::TIMEOUT;
use crate::rng::Rng;
use crate::rules::Extent;

/// One event in a history. If it depends on the cluster's state (which moment, which file), the number in the step makes the choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Inserts this many rows, each in its own transaction.
    Write(u32),
    /// Creates a named restore point.
    Name,
    /// Switches to a new WAL segment.
    Switch,
    /// Makes a backup while rows are written: a full one, or else the type that is due.
    Backup { full: bool },
    /// Stops and starts the member, which continues on a new timeline.
    Switchover,
    /// Promotes a standby that lacks the last `lost` rows.
    Failover { lost: u32 },
    /// Makes the standby lead, after a switchover or after the leader is lost with its data. With `lags`, the archive refuses WAL until then.
    NewLeader { is_lost: bool, lags: bool },
    /// Loses every volume except the repositories, and starts the members again.
    LoseEverything,
    /// Archives the current segment as a partial one, as another server would that forks from the timeline here and then disappears.
    StrayPartial,
    /// Runs a copy of the leader's disk beside the cluster, with the same repositories.
    CopyDisk(CopyStore),
    /// Calls `pg_promote()` on the standby, and writes there.
    PromoteByHand,
    /// Takes all hosts back to snapshots. With `is_blind`, the cluster writes before it sees its repositories again.
    Revert { is_blind: bool },
    /// Restores the cluster in place to an earlier moment.
    Restore(u64),
    /// Undoes the last restore.
    Undo,
    /// Keeps a backup until everything around it has expired, restores it in place, and undoes that.
    ReturnToKept,
    /// Restores in place, and then replaces the repositories with copies that have none of their times.
    CopyRepositories(u64),
    /// A major upgrade that passes its check.
    Upgrade(Upgrade),
    /// Injects a fault into a repository.
    RepositoryFault {
        repository: usize,
        harm: RepositoryFault,
    },
    /// Repairs all repositories.
    Mend,
}

/// Where the store of a copied disk comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyStore {
    /// It is a single server's, and needs no command.
    Copied,
    /// The same, and the copy has empty directories until the repositories are mounted there.
    MountedLate,
    ContinuedAlone,
    /// It is empty, as another etcd would be.
    New,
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

/// A fault of a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RepositoryFault {
    /// The directory is missing.
    Away,
    /// Nothing can be written.
    ReadOnly,
    /// The file system is full.
    Full,
    /// Each pgBackRest call is delayed.
    Slow,
    /// One of its files cannot be read.
    Unreadable(u64),
}

/// A cluster's configuration and the steps that it goes through.
#[derive(Debug, Clone)]
pub(crate) struct History {
    /// How many full backups are kept. `None` is the default retention, which keeps all backups of a short history.
    pub(crate) keep: Option<usize>,
    /// How many repositories the cluster has.
    pub(crate) repositories: usize,
    /// Whether it has one more, with another cluster's stanza of the same name.
    pub(crate) has_unrelated: bool,
    /// Whether pgBackRest pushes and fetches WAL asynchronously, in its own background processes.
    pub(crate) asynchronous: bool,
    /// Whether a second member streams from the leader.
    pub(crate) has_standby: bool,
    pub(crate) steps: Vec<Step>,
    /// A fault that is injected between Howdah and the programs that it calls.
    pub(crate) fault: Option<Fault>,
    /// The timeout for each wait.
    pub(crate) time_limit: Duration,
    pub(crate) extent: Extent,
}

impl History {
    pub(crate) fn has_upgrades(&self) -> bool {
        self.steps.iter().any(|it| matches!(it, Step::Upgrade(_)))
    }
}

/// A shell script that runs before the real program. It may change the arguments or exit instead.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    Pgbackrest(&'static str),
    Postgres(&'static str),
}

/// Generates the history for `seed`. Upgrades and members use separate random streams, so the other steps are the same without them.
pub(crate) fn of(seed: u64) -> History {
    let mut upgrades = Rng::new(!seed);
    let mut may_upgrade = upgrades.per_mille(250);
    let mut rng = Rng::new(seed);
    let repositories = if rng.per_mille(300) { 2 } else { 1 };
    let keep = rng.between(1, 2);
    let keep = rng.per_mille(400).then(|| usize::try_from(keep).unwrap());
    let mut steps = vec![Step::Write(1)];
    for _ in 0..rng.between(3, 6) {
        match rng.below(100) {
            0..15 => steps.extend(with_repository_fault(&mut rng, repositories)),
            15..22 => steps.extend([Step::Restore(rng.next()), Step::Write(1), Step::Undo]),
            _ => steps.push(event(&mut rng)),
        }
        // Write after each event, so that the states before and after it can be told apart.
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
    let mut members = Rng::new(seed ^ 0x5EED);
    let has_standby = members.per_mille(350);
    if has_standby {
        let mut new_leader = || Step::NewLeader {
            is_lost: members.per_mille(500),
            lags: members.per_mille(700),
        };
        for step in steps
            .iter_mut()
            .filter(|it| matches!(it, Step::Switchover | Step::Failover { .. }))
        {
            *step = new_leader();
        }
        if !steps.iter().any(|it| matches!(it, Step::NewLeader { .. })) {
            steps.splice(1..1, [new_leader(), Step::Write(1)]);
        }
    }
    if members.per_mille(250) {
        insert(&mut steps, &mut members, Step::LoseEverything);
    }
    if members.per_mille(500) {
        let step = match (members.below(6), has_standby) {
            (0 | 1, true) => Step::PromoteByHand,
            (2, true) => Step::CopyDisk(CopyStore::ContinuedAlone),
            (0 | 1, false) => Step::CopyDisk(CopyStore::Copied),
            (2 | 3, _) => Step::CopyDisk(CopyStore::New),
            (choice, _) => Step::Revert {
                is_blind: choice == 4,
            },
        };
        insert(&mut steps, &mut members, step);
    }
    let mut aging = Rng::new(seed ^ 0xA6E);
    if keep.is_some() && aging.per_mille(400) {
        insert(&mut steps, &mut aging, Step::ReturnToKept);
    }
    if !has_standby && aging.per_mille(200) {
        insert(
            &mut steps,
            &mut aging,
            Step::CopyDisk(CopyStore::MountedLate),
        );
    }
    if aging.per_mille(150) {
        let step = Step::CopyRepositories(aging.next());
        insert(&mut steps, &mut aging, step);
    }
    History {
        has_standby,
        has_unrelated: aging.per_mille(200),
        keep,
        repositories,
        asynchronous: rng.per_mille(100),
        steps,
        fault: None,
        time_limit: TIMEOUT,
        extent: match seed % 100 {
            0 => Extent::Everything,
            _ => Extent::Sample,
        },
    }
}

/// Inserts a step at a random place at which no repository has a fault.
fn insert(steps: &mut Vec<Step>, rng: &mut Rng, step: Step) {
    let is_healthy = |at: &usize| {
        let mut before = steps[..*at].iter().rev();
        matches!(
            before.find(|it| matches!(it, Step::RepositoryFault { .. } | Step::Mend)),
            None | Some(Step::Mend)
        )
    };
    let places: Vec<usize> = (1..=steps.len()).filter(is_healthy).collect();
    let at = places[usize::try_from(rng.next() % u64::try_from(places.len()).unwrap()).unwrap()];
    steps.splice(at..at, [step, Step::Write(1)]);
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

/// Steps that inject a fault into a repository, keep the cluster working, and then repair the fault.
fn with_repository_fault(rng: &mut Rng, repositories: usize) -> Vec<Step> {
    let harm = match rng.below(5) {
        0 => RepositoryFault::Away,
        1 => RepositoryFault::ReadOnly,
        2 => RepositoryFault::Full,
        3 => RepositoryFault::Slow,
        _ => RepositoryFault::Unreadable(rng.next()),
    };
    let repository = rng.below(u64::try_from(repositories).unwrap());
    let repository = usize::try_from(repository).unwrap();
    let mut steps = vec![Step::RepositoryFault { repository, harm }, Step::Write(1)];
    for _ in 0..rng.between(1, 2) {
        steps.extend([event(rng), Step::Write(1)]);
    }
    steps.push(Step::Mend);
    steps
}
