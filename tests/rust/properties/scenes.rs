//! Generates observations and memories, whether or not an agent can reach them.
//!
//! A scene is a list of lines in the language of `tests/rust/stories`, each drawn independently of the others. The memory is what the core makes of an
//! opening and of the unrelated scenes before.

use proptest::prelude::*;

/// The lines that turn the calm cluster into one observation.
pub(crate) type Scene = Vec<&'static str>;

/// An aspect of an observation: how many scenes in a hundred differ from the calm cluster in it, and the ways to differ.
struct Aspect {
    percent: u16,
    ways: Vec<Scene>,
}

fn aspects() -> Vec<Aspect> {
    let mut aspects: Vec<Aspect> = Vec::new();
    let lines = include_str!("aspects.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.split_once('%') {
            Some((percent, _)) => aspects.push(Aspect {
                percent: percent.parse().unwrap(),
                ways: Vec::new(),
            }),
            None => aspects.last_mut().unwrap().ways.push(split(line)),
        }
    }
    aspects
}

fn split(lines: &'static str) -> Scene {
    lines.trim().split("; ").collect()
}

/// A scene, which shrinks towards the calm cluster.
fn scene() -> impl Strategy<Value = Scene> {
    let aspects = aspects();
    prop::collection::vec(any::<u16>(), aspects.len()).prop_map(move |dice| {
        let mut lines = Scene::new();
        for (aspect, die) in aspects.iter().zip(dice) {
            if die > u16::MAX / 100 * (100 - aspect.percent) {
                lines.extend(&aspect.ways[usize::from(die) % aspect.ways.len()]);
            }
        }
        lines
    })
}

/// The first scenes of a bootstrap, or of a leader in failsafe mode. Unrelated scenes would hardly ever take the memory through these phases.
fn opening() -> impl Strategy<Value = Vec<Scene>> {
    let claim = "directory empty; leader nobody; initialize absent";
    let initialize_lock =
        "directory empty; leader nobody; initialize in progress; tried write=done";
    let openings = vec![
        vec![claim],
        vec![claim, initialize_lock],
        vec![
            claim,
            initialize_lock,
            "job ended bootstrap well; store silent",
        ],
        vec![
            claim,
            initialize_lock,
            "job ended bootstrap badly; store silent",
        ],
        vec![
            "leader a; lease from 100; i am primary on 1 at 1000; set failsafe on",
            "leader a; lease from 100; i am primary on 1 at 1000; set failsafe on; tried write=done",
        ],
    ];
    prop::sample::select(openings).prop_map(|scenes| scenes.into_iter().map(split).collect())
}

/// The scenes that one agent observes in a row.
pub(crate) fn story() -> impl Strategy<Value = Vec<Scene>> {
    let opening = prop::option::weighted(0.4, opening());
    (opening, prop::collection::vec(scene(), 1..6))
        .prop_map(|(opening, scenes)| opening.into_iter().flatten().chain(scenes).collect())
}
