//! Runs the world's events and the agents' processes under tokio's paused time, in an order that depends only on the seed.
//!
//! A process is one future. It is frozen by not being polled, and killed by being dropped.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use howdah_core::init::Ended;
use howdah_core::types::{Moment, WallTime};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use super::{EPOCH, World, log};
use crate::clock::Clock;
use crate::invariants;
use crate::store::Dynamic;

thread_local! {
    /// The world that this thread runs. The fakes reach it from inside the agents.
    static WORLD: RefCell<World> = RefCell::new(World::calm(0, 0, Dynamic::PLAIN));
    static NOW: Cell<Moment> = const { Cell::new(EPOCH) };
    static POLLED: Cell<usize> = const { Cell::new(0) };
}

/// Gives access to the running world. Calls do not nest.
pub(super) fn with<T>(work: impl FnOnce(&mut World) -> T) -> T {
    WORLD.with_borrow_mut(work)
}

/// The node whose agent is being polled.
pub(super) fn polled() -> usize {
    POLLED.get()
}

/// Sleeps for a random number of milliseconds in `low..=high`.
pub(super) async fn pause(low: u64, high: u64) {
    let millis = with(|world| world.rng.between(low, high));
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

/// Waits for a condition, which is checked whenever `Node::wake` is called on `node`.
pub(super) async fn until(node: usize, holds: impl Fn(&World) -> bool) {
    poll_fn(|context| {
        with(|world| {
            if holds(world) {
                return Poll::Ready(());
            }
            let waiting = &mut world.nodes[node].waiting;
            // `Waker::will_wake` also compares the addresses of tables, which differ between builds.
            if waiting.iter().all(|it| it.data() != context.waker().data()) {
                waiting.push(context.waker().clone());
            }
            Poll::Pending
        })
    })
    .await;
}

/// An agent's program.
pub(super) type Program = Pin<Box<dyn Future<Output = Ended>>>;

struct Process {
    node: usize,
    pid: u64,
    program: Program,
    clock: Rc<dyn howdah_support::clock::Clock>,
    wakeup: Arc<Wakeup>,
}

struct Wakeup {
    is_due: AtomicBool,
    scheduler: Waker,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        if !self.is_due.swap(true, Ordering::Relaxed) {
            self.scheduler.wake_by_ref();
        }
    }
}

struct ProcessClock {
    clock: Clock,
    started: Instant,
}

impl howdah_support::clock::Clock for ProcessClock {
    fn now(&self) -> Moment {
        self.clock.read(NOW.get())
    }

    fn wall(&self) -> WallTime {
        self.clock.wall(NOW.get())
    }

    fn timer_origin(&self) -> std::time::Instant {
        self.started.into_std()
    }
}

pub(super) struct Scheduler {
    processes: Vec<Process>,
    /// The runtime's time at `EPOCH`.
    origin: Instant,
    runtime: Runtime,
}

impl Scheduler {
    fn new() -> Scheduler {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        let runtime = runtime.expect("a runtime without I/O");
        Scheduler {
            processes: Vec::new(),
            origin: runtime.block_on(async { Instant::now() }),
            runtime,
        }
    }

    fn run_until(&mut self, end: Moment) {
        let (processes, origin) = (&mut self.processes, self.origin);
        self.runtime.block_on(async {
            let mut alarm = pin!(tokio::time::sleep_until(origin));
            poll_fn(|context| {
                loop {
                    NOW.set(EPOCH + origin.elapsed());
                    while step(processes, context.waker()) {}
                    let next =
                        with(|world| world.next_event().filter(|_| world.violation.is_none()));
                    let Some(next) = next.filter(|_| NOW.get() < end) else {
                        return Poll::Ready(());
                    };
                    let next = origin + next.min(end).since(EPOCH);
                    if alarm.deadline() != next {
                        alarm.as_mut().reset(next);
                    }
                    ready!(alarm.as_mut().poll(context));
                }
            })
            .await;
        });
    }
}

/// Handles the events that are due, and polls one of the processes that can run. Returns `false` if there is none.
fn step(processes: &mut Vec<Process>, scheduler: &Waker) -> bool {
    let chosen = with(|world| {
        world.advance_to(NOW.get());
        processes.extend(world.spawned.drain(..).map(|(node, pid, program)| Process {
            node,
            pid,
            program,
            clock: Rc::new(ProcessClock {
                clock: world.nodes[node].clock,
                started: Instant::now(),
            }),
            wakeup: Arc::new(Wakeup {
                is_due: AtomicBool::new(true),
                scheduler: scheduler.clone(),
            }),
        }));
        processes.retain(|it| world.nodes[it.node].runs(it.pid));
        let can_run =
            |it: &Process| it.wakeup.is_due.load(Ordering::Relaxed) && !world.frozen(it.node);
        if !processes.iter().any(can_run) || world.violation.is_some() {
            return None;
        }
        let ready: Vec<usize> = (0..processes.len())
            .filter(|at| can_run(&processes[*at]))
            .collect();
        Some(world.rng.one_of(&ready))
    });
    let Some(process) = chosen.map(|at| &mut processes[at]) else {
        return false;
    };
    POLLED.set(process.node);
    process.wakeup.is_due.store(false, Ordering::Relaxed);
    let waker = Waker::from(Arc::clone(&process.wakeup));
    let polling = || {
        process
            .program
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
    };
    let polled = howdah_support::clock::with(&process.clock, polling);
    with(|world| {
        if let Poll::Ready(ended) = polled {
            world.end_agent(process.node, ended);
        }
        invariants::after_every_step(world);
    });
    true
}

impl World {
    /// Runs until `millis` after the start of the run, or until the first violation.
    pub(crate) fn run_until(&mut self, millis: u64) {
        log::record(!self.no_trace);
        self.publish_settings();
        let mut scheduler = self.scheduler.take().unwrap_or_else(Scheduler::new);
        with(|running| std::mem::swap(running, self));
        scheduler.run_until(EPOCH + Duration::from_millis(millis));
        with(|running| std::mem::swap(running, self));
        self.scheduler = Some(scheduler);
    }
}
