//! Stores that fork by `continue-alone`: lost hosts return to a survivor, and the volume of a drill returns to a cluster that has gone on. In any
//! order of starts, the side that was serving keeps its rows.

use howdah_core::cluster::Intent;
use howdah_core::ha::observation::Synchronous;

use crate::best_copy::LATEST_BOOT;
use crate::catalogue::ttl;
use crate::postgres::Pg;
use crate::rng::Rng;
use crate::store::Dynamic;
use crate::world::{Disk, Planted, World};

/// A serving cluster with the embedded store. One seed gives the same cluster each time.
fn cluster(seed: u64) -> World {
    let mut rng = Rng::new(seed);
    let (strict, count) = (false, 1);
    let dynamic = Dynamic {
        synchronous: rng.one_of(&[Synchronous::Off, Synchronous::Quorum { strict, count }]),
        failsafe: rng.per_mille(500),
        ..Dynamic::default()
    };
    let mut world = World::calm(seed, rng.one_of(&[3, 3, 5]), dynamic);
    world.is_listed = true;
    world.allowed.start = std::time::Duration::from_secs(300);
    world.start_all_from(vec![(Disk::empty(), 0); world.nodes.len()]);
    world.after(4 * ttl());
    world
}

/// The cluster of this seed after all members but one are lost, and that one has continued alone. Returns it with the survivor.
fn alone(seed: u64, rng: &mut Rng, intent: Intent) -> (World, usize) {
    let mut world = cluster(seed);
    let node = rng.one_of(&(0..world.nodes.len()).collect::<Vec<_>>());
    let before = world.nodes[node].pg.timeline();
    world.lose_all_but(node);
    world.after(rng.between(0, 2 * ttl()));
    world.continue_alone(node, intent);
    world.wait_for(6 * ttl(), |it| {
        it.writer() == Some(node) && it.nodes[node].pg.timeline() > before
    });
    world.after(2 * ttl());
    (world, node)
}

fn restart_all(world: &mut World, rng: &mut Rng) {
    let disks = (0..world.nodes.len()).map(|it| (world.disk_of(it), rng.between(0, LATEST_BOOT)));
    world.start_all_from(disks.collect());
}

/// Checks that the cluster serves these rows, and that exactly the node `outside` holds another store.
fn serves(world: &mut World, rows: &Pg, outside: Option<usize>) -> Result<(), String> {
    world.after_regardless(9 * ttl());
    let strangers = (0..world.nodes.len()).filter(|it| world.holds_other_store(*it));
    let fault = match (&world.violation, world.writer()) {
        (Some(violation), _) => format!("{}: {}", violation.rule, violation.detail),
        (None, None) => "nobody leads".to_owned(),
        (None, Some(it)) if !rows.is_prefix_of(&world.nodes[it].pg) => {
            format!("rows: n{it} leads with another history")
        }
        (None, Some(_)) if strangers.ne(outside) => "the wrong members have given way".to_owned(),
        (None, Some(_)) => return Ok(()),
    };
    Err(format!("{fault}\n{}\n{fault}", world.trace.join("\n")))
}

fn drill(seed: u64, planted: Option<Planted>) -> Result<(), String> {
    let rng = &mut Rng::new(!seed);
    let intent = rng.one_of(&[Intent::Survive, Intent::Survive, Intent::Copy]);
    let (drill, node) = alone(seed, rng, intent);
    let mut world = cluster(seed);
    world.wait_for(12 * ttl(), |it| it.now >= drill.now);
    world.after(2 * ttl());
    let rows = world.nodes[(node + 1) % world.nodes.len()].pg.clone();
    world.planted = planted;
    world.start_from(node, drill.disk_of(node), rng.between(0, 2 * ttl()));
    if rng.per_mille(700) {
        serves(&mut world, &rows, Some(node))?;
    }
    restart_all(&mut world, rng);
    serves(&mut world, &rows, Some(node))
}

fn loss(seed: u64) -> Result<(), String> {
    let rng = &mut Rng::new(!seed);
    let (mut world, survivor) = alone(seed, rng, Intent::Survive);
    let rows = world.nodes[survivor].pg.clone();
    match rng.per_mille(500) {
        true => restart_all(&mut world, rng),
        false => (0..world.nodes.len()).for_each(|it| world.boot(it, rng.between(0, LATEST_BOOT))),
    }
    serves(&mut world, &rows, None)
}

fn holds(history: impl Fn(u64) -> Result<(), String>) {
    for seed in 0..crate::seeds().div_ceil(10) {
        history(seed).unwrap_or_else(|fault| panic!("{fault}\nseed {seed}"));
    }
}

#[test]
fn the_volume_of_a_drill_replaces_nobody() {
    holds(|seed| drill(seed, None));
}

#[test]
fn lost_hosts_join_the_survivor_on_its_new_timeline() {
    holds(loss);
}

#[test]
fn planted_drill_that_replaces_its_cluster_is_found() {
    for rule in ["one store", "rows"] {
        let finds = |seed| {
            drill(seed, Some(Planted::BelievesEveryClaim)).is_err_and(|it| it.starts_with(rule))
        };
        assert!((0..100).any(finds), "no history breaks the rule {rule:?}");
    }
}
