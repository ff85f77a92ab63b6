//! One key of a declared role, through rollouts, rollbacks, failovers, restores, loaded dumps and replaced disks.

use howdah_core::declared::{Entry, Stamp, Verdict, judge};
use proptest::prelude::*;

const MEMBERS: usize = 3;
const NOTHING: Entry<u8> = Entry {
    value: None,
    stamp: None,
};

#[derive(Debug, Clone)]
enum Event {
    /// The next member gets the value that is being rolled out.
    Roll,
    /// The rollout is finished, and one of this value begins with that member. An earlier value makes it a rollback.
    Begin(u8, usize),
    Restart(usize),
    LoseDisk(usize),
    /// An asynchronous failover loses this many writes of the record.
    Failover(usize),
    /// The data of another cluster or time arrives, with its own record, and the members start on it.
    OtherData(u8, Stamp),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => Just(Event::Roll),
        2 => (0..4_u8, 0..MEMBERS).prop_map(|(value, first)| Event::Begin(value, first)),
        2 => (0..MEMBERS).prop_map(Event::Restart),
        1 => (0..MEMBERS).prop_map(Event::LoseDisk),
        2 => (1..4_usize).prop_map(Event::Failover),
        1 => (0..6_u8, 0..10_000_i64).prop_map(|(value, stamp)| Event::OtherData(value, stamp)),
    ]
}

struct World {
    lists: [u8; MEMBERS],
    memories: [Entry<u8>; MEMBERS],
    /// The versions of the record, of which a failover may lose the last ones.
    records: Vec<Entry<u8>>,
    target: u8,
    now: Stamp,
}

impl World {
    fn record(&self) -> Entry<u8> {
        *self.records.last().unwrap()
    }

    fn run(&mut self, at: usize) {
        self.now += 10;
        let (value, own) = (Some(self.lists[at]), self.memories[at]);
        let all_agree = self.lists.iter().all(|it| Some(*it) == value);
        let stamp = match judge(&own, &value, &self.record(), all_agree, self.now) {
            Verdict::Agreed(stamp) | Verdict::Apply(stamp) => {
                let next = Entry {
                    value,
                    stamp: Some(stamp),
                };
                self.records.extend((next != self.record()).then_some(next));
                Some(stamp)
            }
            Verdict::Overruled => None,
            Verdict::Omitted | Verdict::Unchanged => own.stamp,
        };
        self.memories[at] = Entry { value, stamp };
    }

    fn run_all(&mut self) {
        (0..MEMBERS).for_each(|at| self.run(at));
    }

    fn roll(&mut self) {
        if let Some(at) = self.lists.iter().position(|it| *it != self.target) {
            self.lists[at] = self.target;
            self.run(at);
        }
    }

    /// Only a member that has been overruled tries again by itself.
    fn finish_rollout(&mut self) -> Result<(), TestCaseError> {
        (0..MEMBERS).for_each(|_| self.roll());
        for at in 0..MEMBERS {
            if self.memories[at].stamp.is_none() {
                self.run(at);
            }
        }
        prop_assert_eq!(self.record().value, Some(self.target));
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_finished_rollout_is_in_force_and_no_member_brings_a_retired_value_back(events in prop::collection::vec(event(), 0..25)) {
        let first = Entry { value: Some(0), stamp: Some(1) };
        let mut world = World { lists: [0; MEMBERS], memories: [first; MEMBERS], records: vec![first], target: 0, now: 1000 };
        for event in events {
            let was_in_force = world.record().value == Some(world.target);
            match event {
                Event::Roll => world.roll(),
                Event::Restart(at) => world.run(at),
                Event::LoseDisk(at) => {
                    world.memories[at] = NOTHING;
                    world.run(at);
                }
                Event::Begin(value, at) => {
                    world.finish_rollout()?;
                    (world.target, world.lists[at]) = (value, value);
                    world.run(at);
                    continue;
                }
                Event::Failover(lost) => {
                    world.records.truncate(world.records.len().saturating_sub(lost).max(1));
                    world.run_all();
                }
                Event::OtherData(value, stamp) => {
                    world.records = vec![Entry { value: Some(value), stamp: Some(stamp) }];
                    world.memories = [NOTHING; MEMBERS];
                    world.run_all();
                    continue;
                }
            }
            prop_assert!(!was_in_force || world.record().value == Some(world.target));
        }
        world.finish_rollout()?;
    }
}
