//! Random faults of whole hosts in the production mode, with its defaults and at random distances.
//!
//! A fault of one host is not repaired until a client of the printed connection string commits steadily again. After the repair, every member must
//! have every acknowledged row, and no two servers may have accepted writes at the same time. Two of the clients cancel a statement
//! after four seconds. It needs root, loop devices and `/dev/net/tun`.

use std::collections::BTreeMap;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_support::clock;
use testkit::containers::production::machines::Machines;
use testkit::containers::production::{MEMBERS, await_whole, direct_strings, prepare_client};
use testkit::judge;
use testkit::recorder::{PRINTED, Recorder};

use crate::docker::{self, wait_for};
use crate::rng::Rng;

/// The longest time without a commit that docs/guarantees.md allows.
const OUTAGE_LIMIT: Duration = Duration::from_secs(90);
/// How long commits must go on without a pause before a fault counts as survived. It is longer than the lease, at whose end much happens.
const STEADY: Duration = Duration::from_secs(35);
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    Stop,
    Switchover,
    PowerCut,
    PowerCutEverywhere,
    Freeze,
    Unplug,
    HungDisk,
    FullDisk,
    BlockedPort(u16),
}

const FAULTS: [Fault; 11] = [
    Fault::Kill,
    Fault::Stop,
    Fault::Switchover,
    Fault::PowerCut,
    Fault::PowerCutEverywhere,
    Fault::Freeze,
    Fault::Unplug,
    Fault::HungDisk,
    Fault::FullDisk,
    Fault::BlockedPort(2222),
    Fault::BlockedPort(8008),
];

impl Fault {
    fn strike(self, machines: &Machines, at: usize) {
        let (machine, weather) = (&machines.all[at], || machines.weather.lock().unwrap());
        match self {
            Fault::Kill => machine.member.kill(),
            Fault::Stop => machine.member.stop(),
            Fault::Switchover => {
                let switchover = ["patronictl", "--strict-exit", "switchover", "--force"];
                let before = await_whole(&machines.members());
                // Right after failsafe mode it waits for the members' promises to end, which takes longer than the command waits.
                if let Err(said) = machine.member.exec(&switchover) {
                    assert!(said.contains("may still be in progress"), "{said}");
                    wait_for("the switchover ends", OUTAGE_LIMIT, || {
                        (await_whole(&machines.members()) != before).then_some(())
                    });
                }
            }
            Fault::PowerCut => {
                // A host without power does not even close its connections.
                weather().unplugged.insert(at);
                machine.cut_power();
            }
            Fault::PowerCutEverywhere => {
                weather().unplugged.extend(0..MEMBERS.len());
                machines.all.iter().for_each(|it| it.cut_power());
                (0..MEMBERS.len()).for_each(|at| Fault::PowerCut.repair(machines, at));
            }
            Fault::Freeze => machine.member.pause(),
            Fault::Unplug => weather().unplugged.extend([at]),
            Fault::HungDisk => machine.hang_disk(),
            Fault::FullDisk => machine.fill_disk(),
            Fault::BlockedPort(port) => weather().blocked.extend([(at, port)]),
        }
    }

    fn repair(self, machines: &Machines, at: usize) {
        let machine = &machines.all[at];
        match self {
            Fault::PowerCut => machine.restore_power(),
            Fault::Freeze => machine.member.unpause(),
            _ => machine.repair_disk(),
        }
        let mut weather = machines.weather.lock().unwrap();
        weather.unplugged.remove(&at);
        weather.blocked.clear();
        drop(weather);
        // A restart policy would do this for a member that has exited.
        if !machine.member.is_running() {
            machine.member.start();
        }
    }
}

/// Waits until commits have been steady for a while since the fault `began`, and returns the longest pause.
fn await_commits(
    recorder: &Recorder,
    began: Moment,
    steady: Duration,
    keep_up: impl Fn(),
) -> Duration {
    let outage = |from| judge::outage(&recorder.acks_of(PRINTED), from, clock::now());
    wait_for("commits go on", OUTAGE_LIMIT * 2 + steady, || {
        keep_up();
        let (now, longest) = (clock::now(), outage(began));
        assert!(
            longest < OUTAGE_LIMIT,
            "no commit for {longest:?}, although two hosts are healthy"
        );
        let is_steady =
            now.since(began) > steady && outage(Moment(now.0 - steady)) < Duration::from_secs(5);
        is_steady.then_some(longest)
    })
}

fn check_safety(machines: &Machines, recorder: &Recorder) {
    let acks = recorder.acks();
    judge::assert_one_writer(&acks);
    for machine in &machines.all {
        judge::await_kept(&acks, &machine.member);
    }
}

pub(crate) fn run(minutes: f64, seed: u64) {
    let (machines, mut rng) = (Machines::start(), Rng::new(seed));
    await_whole(&machines.members());
    let printed = prepare_client(&machines.all[0].member, &machines.client);
    let recorder = Recorder::with_cancelling_clients(
        &machines.client,
        &printed,
        &direct_strings(),
        WRITE_INTERVAL,
    );
    await_commits(&recorder, clock::now(), Duration::from_secs(6), || {});
    let only = docker::setting("HOWDAH_CHAOS_ONLY")
        .unwrap_or_default()
        .to_lowercase();
    let is_wanted = |it: &Fault| format!("{it:?}").to_lowercase().contains(&only);
    let (mut left, mut outages) = (Vec::new(), BTreeMap::<_, Vec<Duration>>::new());
    let end = clock::now() + Duration::from_secs_f64(minutes * 60.0);
    while clock::now() < end {
        // Each fault comes once before any comes again.
        if left.is_empty() {
            left.extend(FAULTS.into_iter().filter(is_wanted));
            assert!(
                !left.is_empty(),
                "no fault of the production mode is named {only}"
            );
        }
        let fault = left.swap_remove(rng.below(left.len() as u64) as usize);
        let round_trip = Duration::from_millis(rng.one_of(&[0, 0, 20, 80, 150, 300]));
        machines.weather.lock().unwrap().round_trip = round_trip;
        let leader = await_whole(&machines.members());
        let at = if rng.per_mille(750) {
            leader
        } else {
            (leader + 1) % MEMBERS.len()
        };
        println!(
            "chaos: {fault:?} on {}, {} leads, round trip {round_trip:?}",
            MEMBERS[at], MEMBERS[leader]
        );

        let began = clock::now();
        fault.strike(&machines, at);
        let lasts = !matches!(fault, Fault::Switchover | Fault::PowerCutEverywhere);
        let longest = await_commits(
            &recorder,
            began,
            if lasts { STEADY } else { STEADY / 5 },
            || {
                if fault == Fault::FullDisk {
                    machines.all[at].fill_disk();
                }
            },
        );
        println!("chaos: the longest time without a commit was {longest:.1?}");
        outages.entry(fault).or_default().push(longest);
        fault.repair(&machines, at);
        await_whole(&machines.members());
        check_safety(&machines, &recorder);
    }
    println!("\n| fault | longest times without a commit |\n| --- | --- |");
    for (fault, times) in outages {
        println!("| {fault:?} | {times:.1?} |");
    }
    println!(
        "{} rows were acknowledged, and every member has them",
        recorder.acks().len()
    );
}
