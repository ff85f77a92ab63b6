//! Changes the leader at random while the archive lags, refuses and hangs. Every segment of the last leader's history must reach the archive in the
//! end, or be reported as a gap.

use howdah_core::ha::observation::Synchronous;

use crate::catalogue::{number, ttl};
use crate::faults::{Fault, Pick};
use crate::rng::Rng;
use crate::store::Dynamic;
use crate::world::{Archive, Condition, Planted, World};

const SWITCHOVER: Fault = Fault::Switchover {
    candidate: None,
    leader: true,
    scheduled: None,
};

fn archiving(seed: u64, rng: &mut Rng) -> World {
    let (strict, count) = (false, 1);
    let dynamic = Dynamic {
        synchronous: rng.one_of(&[Synchronous::Off, Synchronous::Quorum { strict, count }]),
        ..Dynamic::default()
    };
    let mut world = World::calm(seed, rng.one_of(&[2, 3, 3, 4]), dynamic);
    world.begin_archiving(Rng::new(rng.next()));
    world.after(10_000);
    world
}

fn archive(world: &mut World) -> &mut Archive {
    world.wal_archive.as_mut().unwrap()
}

/// Runs one history. Returns what went wrong, with the trace.
fn history(seed: u64, planted: Option<Planted>) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let mut world = archiving(seed, &mut rng);
    world.planted = planted;
    for _ in 0..7 {
        let (quick, slow) = (Condition::Takes(300), Condition::Takes(45));
        let condition = rng.one_of(&[
            quick,
            quick,
            slow,
            slow,
            Condition::Refuses,
            Condition::Hangs,
        ]);
        world.say(|| format!("---- the archive: {condition:?}"));
        archive(&mut world).condition = condition;
        world.after_regardless(rng.between(1000, 25_000));
        let (any, back) = (
            rng.below(world.nodes.len() as u64) as usize,
            rng.between(500, 2 * ttl()),
        );
        let node = if rng.per_mille(750) {
            Pick::Leader
        } else {
            number(any)
        };
        let fault = match rng.below(8) {
            0 | 1 => SWITCHOVER,
            2 => Fault::Stop { node, back },
            3 => Fault::KillAgent { node },
            4 if world.writer().is_some_and(|it| it != any) => {
                Fault::LoseData { node: number(any) }
            }
            _ => Fault::KillContainer { node, back },
        };
        world.inject(fault);
    }
    world.after_regardless(4 * ttl());
    // The operator mends the archive, and removes the parts that dead leaders have left.
    archive(&mut world).condition = Condition::Takes(1000);
    let mut lacking = world
        .writer()
        .map(|it| world.segments_of(it))
        .unwrap_or_default();
    for _ in 0..100 {
        let archive = archive(&mut world);
        archive
            .files
            .retain(|segment, is_whole| *is_whole || !lacking.contains(segment));
        lacking.retain(|it| !archive.files.contains_key(it) && !archive.gaps.contains(it));
        if lacking.is_empty() {
            break;
        }
        world.after_regardless(5000);
    }
    let fault = match (&world.violation, world.writer(), lacking.first()) {
        (Some(violation), ..) => format!("{}: {}", violation.rule, violation.detail),
        (None, None, _) => "nobody leads".to_owned(),
        (None, _, Some(first)) => {
            format!("custody: {first} is neither archived nor reported, {first:?}")
        }
        (None, _, None) => return Ok(()),
    };
    let name = lacking.first().map(|it| format!("{it:?}"));
    let is_relevant = |line: &&String| {
        name.as_ref()
            .is_none_or(|it| line.contains(it) || line.contains("----"))
    };
    let trace: Vec<&str> = world
        .trace
        .iter()
        .filter(is_relevant)
        .map(String::as_str)
        .collect();
    let tail = trace.len().saturating_sub(120);
    Err(format!(
        "{fault}\n{}\nseed {seed}: {fault}",
        trace[tail..].join("\n")
    ))
}

#[test]
fn every_segment_reaches_the_archive_or_is_reported_as_a_gap() {
    let faults: Vec<String> = (0..crate::seeds() / 5)
        .filter_map(|seed| history(seed, None).err())
        .collect();
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

#[test]
fn planted_leader_that_forgets_refused_segments_is_found() {
    let finds = |seed| {
        let planted = history(seed, Some(Planted::ForgetsRefusedSegments));
        planted.is_err_and(|it| it.starts_with("custody")) && history(seed, None).is_ok()
    };
    let found = (0..2000).find(|seed| finds(*seed));
    println!("found by seed {}", found.expect("no history finds the bug"));
}

#[test]
fn a_planned_change_of_leader_fails_no_command() {
    for seed in 0..crate::seeds() / 25 {
        let mut rng = Rng::new(seed);
        let mut world = archiving(seed, &mut rng);
        archive(&mut world).condition = Condition::Takes(100);
        for _ in 0..3 {
            world.after(rng.between(ttl(), 2 * ttl()));
            let old = world.writer().unwrap();
            world.inject(SWITCHOVER);
            world.next_writer(old, 2 * ttl());
        }
        world.after(ttl());
        let failures = archive(&mut world).failures;
        assert_eq!(failures, 0, "seed {seed}:\n{}", world.trace.join("\n"));
    }
}
