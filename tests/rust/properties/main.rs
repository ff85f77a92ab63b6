//! Properties that every decision of the core has, for arbitrary observations and memories.
//!
//! A failure is shrunk and printed as a story for `tests/rust/stories`. `HOWDAH_PROPERTY_SEED` selects other cases than the usual ones, and
//! `HOWDAH_PROPERTY_CASES` sets their number.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    clippy::panic,
    reason = "tests"
)]

mod case;
mod data;
mod declared;
mod eligibility;
mod moving;
mod scenes;
#[path = "../stories"]
mod stories {
    #[allow(dead_code, reason = "the stories use the rest")]
    pub(crate) mod picture;
}
mod writer;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use howdah_core::ha::decision::Write;
use howdah_core::ha::observation::{Outcome, StoreView};
use howdah_core::ha::{Memory, Observation, Step, decide};
use proptest::test_runner::{Config, RngAlgorithm, RngSeed, TestCaseError, TestError, TestRunner};

use case::Case;
use scenes::Scene;
use stories::picture::Picture;

const CASES: u32 = 15_000;
/// How many decisions of one turn are checked.
const MAX_STEPS: usize = 4;

fn number<T: std::str::FromStr>(variable: &str) -> Option<T> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Lets a step succeed that only prepares another. Returns `false` for any other step.
fn carry_out(step: &Step, obs: &mut Observation) -> bool {
    match (step, &mut obs.store) {
        (Step::ForgetLease, _) => obs.lease = None,
        (Step::Answer { .. }, _) => obs.requests.clear(),
        (Step::Write(Write::Primaries(primaries)), StoreView::Fresh(cluster)) => {
            Arc::make_mut(cluster).primaries = (**primaries).clone();
            obs.tried.write = Some(Outcome::Done);
        }
        _ => return false,
    }
    true
}

/// Checks every decision in the story, and counts how often each property and exception applied.
fn check(story: &[Scene], applied: &mut BTreeMap<&'static str, u32>) -> Result<(), String> {
    let (mut memory, mut has_set_names) = (Memory::default(), false);
    for scene in story {
        let mut picture = Picture::calm();
        picture.change_all(scene)?;
        let mut obs = picture.obs;
        for _ in 0..MAX_STEPS {
            let decision = decide(&obs, &memory);
            let case = Case {
                obs: &obs,
                decision: &decision,
                has_set_names,
            };
            for (name, property) in writer::PROPERTIES
                .iter()
                .chain(data::PROPERTIES)
                .chain(eligibility::PROPERTIES)
            {
                match property(&case) {
                    Some(true) => *applied.entry(name).or_default() += 1,
                    Some(false) => {
                        return Err(format!(
                            "broken: {name}\nby {:?} | {:?}",
                            decision.step, decision.why
                        ));
                    }
                    None => {}
                }
            }
            if let Some(name) = writer::exception(&case) {
                *applied.entry(name).or_default() += 1;
            }
            has_set_names |= matches!(decision.step, Step::SetSynchronousNames(_));
            memory = decision.memory;
            if !carry_out(&decision.step, &mut obs) {
                break;
            }
        }
    }
    Ok(())
}

#[test]
fn every_decision_has_the_properties() {
    let mut runner = TestRunner::new(Config {
        cases: number("HOWDAH_PROPERTY_CASES").unwrap_or(CASES),
        rng_seed: RngSeed::Fixed(number("HOWDAH_PROPERTY_SEED").unwrap_or(1)),
        rng_algorithm: RngAlgorithm::XorShift,
        failure_persistence: None,
        ..Config::default()
    });
    let applied = RefCell::default();
    let test =
        |story: Vec<Scene>| check(&story, &mut applied.borrow_mut()).map_err(TestCaseError::fail);
    match runner.run(&scenes::story(), test) {
        Err(TestError::Fail(reason, story)) => {
            let scenes: Vec<String> = story.iter().map(|scene| scene.join("\n")).collect();
            panic!("{reason}\n\n{}\n->", scenes.join("\n->\ncalm\n"));
        }
        result => result.unwrap(),
    }
    let applied = applied.into_inner();
    let properties = writer::PROPERTIES
        .iter()
        .chain(data::PROPERTIES)
        .chain(eligibility::PROPERTIES);
    let exceptions = writer::EXCEPTIONS.iter().map(|(name, _)| name);
    for name in properties.map(|(name, _)| name).chain(exceptions) {
        assert!(
            applied.contains_key(name),
            "never applied: {name}\n{applied:#?}"
        );
    }
}

#[test]
fn the_manual_lists_the_same_exceptions() {
    let page = include_str!("../../../docs/guarantees.md");
    let (_, section) = page
        .split_once("## When the agent does not stop a server\n")
        .unwrap();
    let listed: Vec<&str> = section
        .lines()
        .take_while(|line| !line.starts_with('#'))
        .filter_map(|line| line.strip_prefix("- "))
        .map(|item| item.split("**").nth(1).unwrap_or(item))
        .collect();
    let tested: Vec<&str> = writer::EXCEPTIONS.iter().map(|(name, _)| *name).collect();
    assert_eq!(listed, tested);
}
