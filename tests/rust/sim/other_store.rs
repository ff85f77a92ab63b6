//! Gives the members another store one after the other, as a rollout with a forgotten setting does.

use howdah_core::ha::decide;
use howdah_core::ha::observation::Synchronous;

use crate::catalogue::ttl;
use crate::faults::{Fault, Pick};
use crate::rng::Rng;
use crate::store::Dynamic;
use crate::world::{Core, World};

#[derive(Clone, Copy, PartialEq)]
enum Target {
    OtherAddress,
    SameAddress,
    Copy,
}

/// Runs one history. Returns what went wrong, with the trace.
fn rollout(seed: u64, core: Core, target: Target) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let synchronous = rng.one_of(&[
        Synchronous::Off,
        Synchronous::Priority {
            strict: false,
            count: 1,
        },
        Synchronous::Quorum {
            strict: false,
            count: 1,
        },
    ]);
    let mut world = World::calm(
        seed,
        3,
        Dynamic {
            synchronous,
            ..Dynamic::default()
        },
    );
    world.core = core;
    world.after(20_000);
    let first = usize::try_from(rng.below(3)).unwrap();
    let mut newest = None;
    if target == Target::Copy {
        world.copy_store();
    }
    for node in (0..3).map(|it| (first + it) % 3) {
        newest = world
            .writer()
            .map(|it| world.nodes[it].pg.clone())
            .or(newest);
        let (pick, back) = (Pick::Number(node), rng.between(100, 3000));
        world.inject(match node == first && rng.below(2) == 0 {
            true => Fault::KillContainer { node: pick, back },
            false => Fault::Stop { node: pick, back },
        });
        world.change_store(node, target != Target::OtherAddress);
        world.after_regardless(rng.between(2 * ttl(), 4 * ttl()));
    }
    world.after_regardless(3 * ttl());
    let fault = match (&world.violation, world.writer()) {
        (Some(violation), _) => format!("{}: {}", violation.rule, violation.detail),
        (None, None) => "nobody leads".to_owned(),
        (None, Some(writer)) if newest.unwrap().is_prefix_of(&world.nodes[writer].pg) => {
            return Ok(());
        }
        (None, Some(writer)) => format!("n{writer} leads without the last commits"),
    };
    Err(format!(
        "{fault}\n{}\nseed {seed}: {fault}",
        world.trace.join("\n")
    ))
}

#[test]
fn nobody_leads_in_another_store_before_all_have_arrived() {
    for seed in 0..crate::seeds() / 10 {
        for target in [Target::OtherAddress, Target::SameAddress, Target::Copy] {
            rollout(seed, decide, target).unwrap_or_else(|fault| panic!("{fault}"));
        }
    }
}

#[test]
fn planted_leader_in_an_empty_store_is_found() {
    let forgets: Core = |obs, memory| {
        let mut obs = obs.clone();
        obs.former_store = None;
        decide(&obs, memory)
    };
    let faults: Vec<String> = (0..10)
        .filter_map(|seed| {
            Some(
                rollout(seed, forgets, Target::SameAddress)
                    .err()?
                    .lines()
                    .next()?
                    .to_owned(),
            )
        })
        .collect();
    assert!(faults.iter().any(|it| it.starts_with("S1")), "{faults:?}");
}
