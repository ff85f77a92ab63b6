//! The phases of a move, taken by members that die, fail and go on late, and of which several may believe that they lead.

use howdah_core::moving::{Action, Move, Phase, Route, Step, duty, plan, retreat};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestRunner};

const MEMBERS: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// The member reads the record, and takes this many steps of a new plan. It drops the one that it had.
    Begins(usize, Option<Action>, usize),
    /// The member takes this many steps.
    Steps(usize, usize),
    /// The member's next step has its effect, but the member never learns of it.
    StepsUnaware(usize),
    /// A client commits at the source, if it can.
    Commit,
    /// A failover takes the cluster back to before its last drain.
    DataIsLost,
    /// The source stops, or starts again.
    SourceIsLost(bool),
    /// The member's next step runs out of time.
    Hangs(usize),
}

#[derive(Default)]
struct Member {
    record: Option<Move>,
    steps: Vec<Step>,
    has_probed: bool,
}

struct World {
    /// Changes each plan, to show that the properties can fail.
    tamper: fn(&mut Vec<Step>),
    record: Option<Move>,
    members: [Member; MEMBERS],
    lock: Option<usize>,
    is_fenced: bool,
    is_lost: bool,
    /// The cluster has opened on the operator's word that the source stays stopped.
    is_taken_over: bool,
    commits: u32,
    /// The commits that this cluster has, and the mark on its data.
    copy: (u32, Option<u64>),
}

impl World {
    fn new(route: Route, tamper: fn(&mut Vec<Step>)) -> World {
        let record = Move::new(route, "m".to_owned());
        World {
            tamper,
            record: Some(record.entering(Phase::Following)),
            members: Default::default(),
            lock: None,
            is_fenced: false,
            is_lost: false,
            is_taken_over: false,
            commits: 0,
            copy: (0, None),
        }
    }

    fn is_open(&self) -> bool {
        self.record.as_ref().is_none_or(|it| it.phase.is_open())
    }

    fn source_takes_writes(&self) -> bool {
        !self.is_fenced && !self.is_lost
    }

    fn begin(&mut self, member: usize, action: Option<Action>) {
        let mut steps = match (&self.record, action) {
            (Some(record), Some(action)) => plan(record.phase, action).unwrap_or_default().to_vec(),
            (Some(record), None) => duty(record.phase).to_vec(),
            (None, _) => Vec::new(),
        };
        (self.tamper)(&mut steps);
        self.lock.take_if(|holder| *holder == member);
        let record = self.record.clone();
        self.members[member] = Member {
            record,
            steps,
            has_probed: false,
        };
    }

    fn step(&mut self, member: usize) {
        let Member {
            record,
            steps,
            has_probed,
        } = &mut self.members[member];
        let (Some(record), false) = (record, steps.is_empty()) else {
            return;
        };
        let holds_lock = self.lock == Some(member);
        let is_current = self
            .record
            .as_ref()
            .is_some_and(|it| it.serial == record.serial);
        match steps.remove(0) {
            Step::Compare | Step::Verify | Step::Clean | Step::Lock | Step::Drain
                if self.is_lost =>
            {
                steps.clear()
            }
            Step::Compare | Step::Verify | Step::Clean | Step::Salvage => {}
            Step::Probe if self.is_lost => *has_probed = true,
            Step::Lock => self.lock = Some(member),
            Step::Record(phase) if is_current => {
                self.is_taken_over |= phase == Phase::Guarding && *has_probed;
                *record = record.entering(phase);
                self.record = Some(record.clone());
            }
            Step::Forget if is_current => self.record = None,
            Step::Fence if holds_lock => self.is_fenced = true,
            Step::Lift if holds_lock => self.is_fenced &= record.cutover.is_none(),
            Step::Drain => self.copy = (self.commits, record.cutover),
            Step::Open if self.copy.1 == record.cutover => {}
            Step::Probe if record.phase == Phase::Salvaging => {
                *steps = plan(record.phase, Action::Cancel).unwrap().to_vec()
            }
            Step::Open => *steps = retreat(record.route).to_vec(),
            Step::Record(_) | Step::Forget | Step::Fence | Step::Lift | Step::Probe => {
                steps.clear()
            }
        }
    }

    fn check(&self) -> Result<(), TestCaseError> {
        let phase = self.record.as_ref().map(|it| it.phase);
        if self.is_taken_over {
            prop_assert!(
                self.is_fenced || phase != Some(Phase::Done),
                "a source that has returned stays open"
            );
        } else if self.is_open() {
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
                Event::Begins(member, action, count) => {
                    self.begin(member, action);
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
                Event::Hangs(member) => {
                    let Member { record, steps, .. } = &mut self.members[member];
                    *steps = match (record, steps.first()) {
                        (Some(record), Some(Step::Open)) => retreat(record.route).to_vec(),
                        (_, _) => Vec::new(),
                    };
                }
                Event::SourceIsLost(is_lost) => (self.is_lost, self.lock) = (is_lost, None),
                Event::Commit => self.commits += u32::from(self.source_takes_writes()),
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
    fn settle(&mut self, action: Option<Action>) -> Result<(), TestCaseError> {
        self.play(&[Event::Begins(0, action, 20)])
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let action = prop_oneof![
        8 => Just(None),
        8 => Just(Some(Action::Cutover)),
        2 => Just(Some(Action::TakeOver)),
        1 => proptest::sample::select(&[Action::Rehearse, Action::Cancel, Action::Finish, Action::Abandon][..]).prop_map(Some),
    ];
    let event = prop_oneof![
        10 => (0..MEMBERS, action, 1..6_usize).prop_map(|(member, action, count)| Event::Begins(member, action, count)),
        6 => (0..MEMBERS, 1..5_usize).prop_map(|(member, count)| Event::Steps(member, count)),
        1 => (0..MEMBERS).prop_map(Event::StepsUnaware),
        3 => Just(Event::Commit),
        1 => Just(Event::DataIsLost),
        1 => any::<bool>().prop_map(Event::SourceIsLost),
        1 => (0..MEMBERS).prop_map(Event::Hangs),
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

/// The commands are those of docs/move-in.md, "If a side is lost".
#[test]
fn from_every_state_a_command_leads_to_exactly_one_side_that_takes_writes() {
    run(|events| {
        for (route, loses_source) in Route::ALL
            .into_iter()
            .flat_map(|it| [(it, false), (it, true)])
        {
            let mut world = World::new(route, |_| {});
            world.play(&events)?;
            // With `finish --without-source`, the operator has vouched that the source never returns.
            let loses_source = loses_source || (world.is_taken_over && world.record.is_none());
            world.play(&[Event::SourceIsLost(loses_source)])?;
            world.settle(None)?;
            if loses_source {
                world.settle(Some(Action::TakeOver))?;
            }
            prop_assert_ne!(world.is_open(), world.source_takes_writes());
            if world.record.is_some() {
                world.play(&[Event::SourceIsLost(false)])?;
                world.settle(None)?;
                prop_assert_ne!(
                    world.is_open(),
                    world.source_takes_writes(),
                    "after the source's return"
                );
            }
        }
        Ok(())
    })
    .unwrap();
}

/// If the cluster is lost, the operator opens the source by hand. That is needed only where the record says that a cutover has begun.
#[test]
fn a_lost_cluster_leaves_the_source_closed_only_in_a_cutover_and_cancel_opens_it() {
    run(|events| {
        let mut world = World::new(Route::Physical, |_| {});
        world.play(&events)?;
        if !world.is_open() {
            prop_assert!(
                !world.is_fenced || world.record.as_ref().is_some_and(|it| it.cutover.is_some())
            );
            world.play(&[Event::SourceIsLost(false), Event::DataIsLost])?;
            world.settle(Some(Action::Cancel))?;
            world.play(&[Event::Steps(1, 20), Event::Steps(2, 20)])?;
            prop_assert!(world.source_takes_writes() && !world.is_open());
        }
        Ok(())
    })
    .unwrap();
}

#[test]
fn a_plan_without_one_of_its_guards_is_caught() {
    let faults: [fn(&mut Vec<Step>); 4] = [
        |steps| steps.retain(|step| *step != Step::Probe),
        |steps| steps.retain(|step| *step != Step::Record(Phase::Lifting)),
        |steps| steps.retain(|step| *step != Step::Open),
        |steps| {
            if steps.starts_with(&[Step::Lock, Step::Record(Phase::Lifting)]) {
                steps.swap(0, 1);
            }
        },
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let outcome = run(|events| World::new(Route::Logical, fault).play(&events));
        assert!(outcome.is_err(), "fault {number} goes unnoticed");
    }
}
