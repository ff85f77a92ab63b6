//! The phases of a move, taken by members that die, fail and go on late, and of which several may believe that they lead.

use howdah_core::moving::{Move, Phase, Route, Step, Wish, duty, plan};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestRunner};

const MEMBERS: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// The member reads the record, and takes this many steps of a new plan. It drops the one that it had.
    Begins(usize, Option<Wish>, usize),
    /// The member takes this many steps.
    Steps(usize, usize),
    /// The member's next step has its effect, but the member never learns of it.
    StepsUnaware(usize),
    /// A client commits at the source, if it can.
    Commit,
    /// A failover takes the cluster back to before its last drain.
    DataIsLost,
}

#[derive(Default)]
struct Member {
    record: Option<Move>,
    steps: Vec<Step>,
}

struct World {
    /// Changes each plan, to show that the properties can fail.
    tamper: fn(&mut Vec<Step>),
    record: Option<Move>,
    members: [Member; MEMBERS],
    lock: Option<usize>,
    is_fenced: bool,
    commits: u32,
    /// The commits that this cluster has, and the mark on its data.
    copy: (u32, Option<u64>),
}

impl World {
    fn new(tamper: fn(&mut Vec<Step>)) -> World {
        let record = Move::new(Route::Logical, "m".to_owned());
        World {
            tamper,
            record: Some(record.entering(Phase::Following)),
            members: Default::default(),
            lock: None,
            is_fenced: false,
            commits: 0,
            copy: (0, None),
        }
    }

    fn is_open(&self) -> bool {
        self.record.as_ref().is_none_or(|it| it.phase.is_open())
    }

    fn begin(&mut self, member: usize, wish: Option<Wish>) {
        let mut steps = match (&self.record, wish) {
            (Some(record), Some(wish)) => plan(record.phase, wish).unwrap_or_default().to_vec(),
            (Some(record), None) => duty(record.phase).to_vec(),
            (None, _) => Vec::new(),
        };
        (self.tamper)(&mut steps);
        self.lock.take_if(|holder| *holder == member);
        let record = self.record.clone();
        self.members[member] = Member { record, steps };
    }

    fn step(&mut self, member: usize) {
        let Member { record, steps } = &mut self.members[member];
        let (Some(record), false) = (record, steps.is_empty()) else {
            return;
        };
        let holds_lock = self.lock == Some(member);
        let is_current = self
            .record
            .as_ref()
            .is_some_and(|it| it.serial == record.serial);
        match steps.remove(0) {
            Step::Verify | Step::Clean => {}
            Step::Lock => self.lock = Some(member),
            Step::Record(phase) if is_current => {
                *record = record.entering(phase);
                self.record = Some(record.clone());
            }
            Step::Forget if is_current => self.record = None,
            Step::Fence if holds_lock => self.is_fenced = true,
            Step::Lift if holds_lock => self.is_fenced &= record.cutover.is_none(),
            Step::Drain => self.copy = (self.commits, record.cutover),
            Step::Open if self.copy.1 == record.cutover => {}
            Step::Record(_) | Step::Forget | Step::Fence | Step::Lift | Step::Open => steps.clear(),
        }
    }

    fn check(&self) -> Result<(), TestCaseError> {
        let phase = self.record.as_ref().map(|it| it.phase);
        if self.is_open() {
            prop_assert!(self.is_fenced, "both sides take writes");
            prop_assert_eq!(self.copy.0, self.commits, "commits are lost");
        }
        if matches!(phase, Some(Phase::Following | Phase::Cancelled)) {
            prop_assert!(!self.is_fenced, "the source stays fenced");
        }
        Ok(())
    }

    fn play(&mut self, events: &[Event]) -> Result<(), TestCaseError> {
        for event in events {
            match *event {
                Event::Begins(member, wish, count) => {
                    self.begin(member, wish);
                    self.play(&[Event::Steps(member, count)])?;
                }
                Event::Steps(member, count) => {
                    for _ in 0..count {
                        self.step(member);
                        self.check()?;
                    }
                }
                Event::StepsUnaware(member) => {
                    self.step(member);
                    self.members[member].steps.clear();
                }
                Event::Commit => self.commits += u32::from(!self.is_fenced),
                // A member that has checked the mark records the move only while a majority has the data.
                Event::DataIsLost => {
                    let is_checked =
                        |it: &Member| it.steps.first() == Some(&Step::Record(Phase::Moved));
                    if !self.is_open() && !self.members.iter().any(is_checked) {
                        self.copy = (0, None);
                    }
                }
            }
            self.check()?;
        }
        Ok(())
    }

    /// Lets one leader work undisturbed.
    fn settle(&mut self, wish: Option<Wish>) -> Result<(), TestCaseError> {
        self.play(&[Event::Begins(0, wish, 20)])
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let wish = prop_oneof![
        8 => Just(None),
        8 => Just(Some(Wish::Cutover)),
        1 => proptest::sample::select(&[Wish::Rehearse, Wish::Cancel, Wish::Finish, Wish::Abandon][..]).prop_map(Some),
    ];
    let event = prop_oneof![
        10 => (0..MEMBERS, wish, 1..6_usize).prop_map(|(member, wish, count)| Event::Begins(member, wish, count)),
        6 => (0..MEMBERS, 1..5_usize).prop_map(|(member, count)| Event::Steps(member, count)),
        1 => (0..MEMBERS).prop_map(Event::StepsUnaware),
        3 => Just(Event::Commit),
        1 => Just(Event::DataIsLost),
    ];
    proptest::collection::vec(event, 0..30)
}

fn run(test: impl Fn(Vec<Event>) -> Result<(), TestCaseError>) -> Result<(), String> {
    let config = Config {
        cases: 10_000,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(crate::number("HOWDAH_PROPERTY_SEED").unwrap_or(1)),
        ..Config::default()
    };
    let outcome = TestRunner::new(config).run(&events(), test);
    outcome.map_err(|error| error.to_string())
}

#[test]
fn at_most_one_side_takes_writes_and_in_the_end_one_does() {
    run(|events| {
        let mut world = World::new(|_| {});
        world.play(&events)?;
        world.settle(None)?;
        // Only data that lacks the cutover's mark needs the user.
        let lacks_mark = |it: &Move| it.phase == Phase::Opening && it.cutover != world.copy.1;
        if world.record.as_ref().is_some_and(lacks_mark) {
            world.settle(Some(Wish::Cancel))?;
        }
        prop_assert!(
            world.is_open() || !world.is_fenced,
            "neither side takes writes"
        );
        Ok(())
    })
    .unwrap();
}

#[test]
fn a_plan_without_one_of_its_guards_is_caught() {
    let faults: [fn(&mut Vec<Step>); 3] = [
        |steps| steps.retain(|step| *step != Step::Record(Phase::Lifting)),
        |steps| steps.retain(|step| *step != Step::Open),
        |steps| {
            if steps.starts_with(&[Step::Lock, Step::Record(Phase::Lifting)]) {
                steps.swap(0, 1);
            }
        },
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let outcome = run(|events| World::new(fault).play(&events));
        assert!(outcome.is_err(), "fault {number} goes unnoticed");
    }
}
