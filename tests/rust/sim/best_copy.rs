//! Starts all members in any order, from any mix of empty, reverted, foreign and current disks. The store is reverted or lost with them.

use howdah_core::ha::observation::{Listed, Synchronous};
use howdah_core::ha::{Decision, Memory, Observation, decide};

use crate::catalogue::ttl;
use crate::faults::Fault;
use crate::postgres::Pg;
use crate::rng::Rng;
use crate::store::Dynamic;
use crate::world::{Disk, Planted, World};

/// A machine that boots within so many milliseconds of the first one must be waited for.
pub(crate) const LATEST_BOOT: u64 = 15_000;
pub(crate) const NEVER: u64 = 10_000_000;

/// Which disks the machines boot from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mix {
    /// Any majority has the store. The others may be empty, foreign or away.
    StoreSurvives,
    /// No disk has the store, and at least one has the data.
    StoreIsLost,
}

/// Runs one history. Returns what went wrong, with the trace.
fn start_of_all(seed: u64, mix: Mix, plant: impl FnOnce(&mut World)) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let (strict, count) = (false, 1);
    let synchronous = rng.one_of(&[
        Synchronous::Off,
        Synchronous::Priority { strict, count },
        Synchronous::Quorum { strict, count },
    ]);
    let dynamic = Dynamic {
        synchronous,
        failsafe: rng.per_mille(500),
        ..Dynamic::default()
    };
    let count = rng.one_of(&[3, 3, 5]);
    let mut world = World::calm(seed, count, dynamic);
    world.is_listed = true;
    world.allowed.start = std::time::Duration::from_secs(300);
    world.after(20_000);

    let mut disks = Vec::new();
    let first = usize::try_from(rng.below(count as u64)).unwrap();
    for node in (0..count).map(|it| (first + it) % count) {
        if rng.per_mille(150) {
            world.inject(Fault::Switchover {
                candidate: None,
                leader: true,
                scheduled: None,
            });
            world.after(ttl());
        }
        world.after(rng.between(0, 4000));
        disks.push((node, world.disk_of(node), rng.between(0, LATEST_BOOT)));
    }
    let spare = match mix {
        Mix::StoreSurvives => count / 2,
        Mix::StoreIsLost => count - 1,
    };
    for _ in 0..rng.between(0, spare as u64 + 1).min(spare as u64) {
        let (_, disk, back) = &mut disks[usize::try_from(rng.below(count as u64)).unwrap()];
        match rng.below(3) {
            0 if mix == Mix::StoreSurvives => *disk = Disk::foreign(),
            1 if mix == Mix::StoreSurvives => *back = NEVER,
            _ => *disk = Disk::empty(),
        }
    }
    disks.sort_by_key(|(node, ..)| *node);
    let is_copy = |disk: &Disk| disk.pg.present && disk.pg.data_version == 0;
    let copies = disks
        .iter()
        .filter(|(_, it, back)| is_copy(it) && *back != NEVER);
    let copies: Vec<Pg> = copies.map(|(_, disk, _)| disk.pg.clone()).collect();
    let disks = disks.into_iter().map(|(_, disk, back)| {
        let store = disk.store.filter(|_| mix == Mix::StoreSurvives);
        (Disk { store, ..disk }, back)
    });
    world.start_all_from(disks.collect());
    plant(&mut world);

    let writer = (0..12 * ttl() / 100).find_map(|_| {
        world.after_regardless(100);
        world.writer()
    });
    let survives_a_loss = match synchronous {
        Synchronous::Off => true,
        Synchronous::Priority { .. } => mix == Mix::StoreIsLost,
        Synchronous::Quorum { .. } => mix == Mix::StoreIsLost || copies.len() + 1 == count,
    };
    let fault = match (&world.violation, writer) {
        (Some(violation), _) => format!("{}: {}", violation.rule, violation.detail),
        // Acknowledged commits may have been on the missing disks alone, and only an operator may give them up.
        (None, None) if copies.len() < count && !survives_a_loss => return Ok(()),
        (None, None) => "nobody leads".to_owned(),
        (None, Some(writer)) => {
            let pg = &world.nodes[writer].pg;
            match copies.iter().find(|it| !it.is_prefix_of(pg)) {
                Some(it) => format!("best copy: n{writer} lacks {} of {:?}", it.end, it.history),
                None => return Ok(()),
            }
        }
    };
    let asks = |line: &str| line.contains("CallRoll") || line.contains("AskPeers");
    world.trace.retain(|line| !asks(line));
    Err(format!(
        "{fault}\n{}\nseed {seed}, {mix:?}: {fault}",
        world.trace.join("\n")
    ))
}

#[test]
fn no_member_leads_with_fewer_rows_than_one_that_it_can_reach() {
    let histories = (0..crate::seeds() / 5)
        .flat_map(|seed| [Mix::StoreSurvives, Mix::StoreIsLost].map(|mix| (seed, mix)));
    let faults: Vec<String> = histories
        .filter_map(|(seed, mix)| start_of_all(seed, mix, |_| {}).err())
        .collect();
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

fn is_found(mix: Mix, what: &str, plant: impl Fn(&mut World)) {
    let finds = |seed| start_of_all(seed, mix, &plant).is_err_and(|it| it.starts_with(what));
    assert!((0..200).any(finds), "no history finds the bug");
}

/// Decides by the store alone.
fn ignores_the_list(obs: &Observation, memory: &Memory) -> Decision {
    let mut obs = obs.clone();
    obs.listed = Listed::Nobody;
    decide(&obs, memory)
}

#[test]
fn planted_empty_database_beside_a_survivor_is_found() {
    is_found(Mix::StoreIsLost, "best copy", |world| {
        world.core = |obs, memory| match obs.postgres.directory {
            howdah_core::ha::observation::Directory::Empty => ignores_the_list(obs, memory),
            _ => decide(obs, memory),
        };
    });
}

#[test]
fn planted_leader_from_the_oldest_snapshot_is_found() {
    is_found(Mix::StoreSurvives, "best copy", |world| {
        world.core = ignores_the_list;
    });
}

#[test]
fn planted_store_of_another_cluster_is_found() {
    is_found(Mix::StoreSurvives, "best copy", |world| {
        world.planted = Some(Planted::OpensAtOnce);
    });
}
