//! Gives the members another, empty store one after the other, as a rollout with a forgotten setting does.

use howdah::ha::decide;
use howdah::ha::observation::Synchronous;

use crate::catalogue::ttl;
use crate::faults::{Fault, Pick};
use crate::rng::Rng;
use crate::store::Dynamic;
use crate::world::{Core, World};

/// Runs one history. Returns what went wrong, with the trace.
fn rollout(seed: u64, core: Core, has_same_address: bool) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let synchronous = rng.one_of(&[
        Synchronous::Off,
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
    for node in (0..3).map(|it| (first + it) % 3) {
        newest = world
            .writer()
            .map(|it| world.nodes[it].pg.clone())
            .or(newest);
        world.inject(Fault::Stop {
            node: Pick::Number(node),
            back: rng.between(100, 3000),
        });
        world.change_store(node, has_same_address);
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
        for has_same_address in [false, true] {
            rollout(seed, decide, has_same_address).unwrap_or_else(|fault| panic!("{fault}"));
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
                rollout(seed, forgets, true)
                    .err()?
                    .lines()
                    .next()?
                    .to_owned(),
            )
        })
        .collect();
    assert!(faults.iter().any(|it| it.starts_with("S1")), "{faults:?}");
}
