//! The invariants of every run, one per file. Each is checked at the earliest point where a violation can be seen.

mod data;
mod data_version;
mod election;
mod failsafe;
mod history;
mod isolation;
mod kept;
mod logical;
mod one_writer;
mod outage;
mod pause;
mod planned;
mod progress;
mod serving;
mod slots;
mod standby_cluster;
mod takeover;
mod watchdog;

use crate::world::World;

pub(crate) use data::begun;
pub(crate) use election::{may_have_won, won};
pub(crate) use failsafe::agreed;
pub(crate) use history::pointed;
pub(crate) use isolation::track_isolation;
pub(crate) use kept::{Promise, acknowledged, reverted};
pub(crate) use logical::{decodes, decodes_anew};
pub(crate) use one_writer::gives_away;
pub(crate) use outage::{deposed, expect_quick_successor, run_until_served};
pub(crate) use pause::begun_in_pause;
pub(crate) use planned::hands_over;
pub(crate) use serving::steps_down;
pub(crate) use slots::slots_changed;
pub(crate) use takeover::received;

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Violation {
    /// The invariant's short name.
    pub(crate) rule: &'static str,
    /// What was observed.
    pub(crate) detail: String,
}

/// Runs the checks for a primary that has acknowledged commits.
pub(crate) fn committed(world: &mut World, node: usize) {
    one_writer::committed(world, node);
    isolation::committed(world, node);
    watchdog::committed(world, node);
}

/// Runs the checks for a server that is about to start.
pub(crate) fn starts(world: &mut World, node: usize) {
    data_version::uses_data(world, node);
    data::starts(world, node);
}

/// Runs the checks for a started server that has begun to accept connections.
pub(crate) fn opened(world: &mut World, node: usize) {
    history::opened(world, node);
    data_version::writes(world, node);
    data::writes(world, node);
    standby_cluster::opened(world, node);
}

/// Runs the checks for a server that has left recovery.
pub(crate) fn promoted(world: &mut World, node: usize) {
    planned::promoted(world, node);
    data_version::writes(world, node);
    data::writes(world, node);
    kept::promoted(world, node);
    watchdog::promoted(world, node);
    standby_cluster::opened(world, node);
}

/// Runs the checks for the end of a run, after a long time without faults.
pub(crate) fn at_the_end(world: &mut World) {
    data::at_the_end(world);
    progress::at_the_end(world);
    kept::at_the_end(world);
    slots::at_the_end(world);
    logical::at_the_end(world);
}

/// Runs the checks that are cheap enough for every event.
pub(crate) fn after_every_step(world: &mut World) {
    one_writer::at_most_one(world);
    serving::watch_the_key(world);
}
