//! Judges this member's server and disk, and replaces a leader that fails its clients.

pub(super) mod availability;
pub(super) mod crash;
pub(super) mod disk;
pub(super) mod memory;
pub(super) mod serving;
pub(super) mod sorting;

use crate::ha::turn::Turn;

pub(super) fn remember(turn: &mut Turn<'_>) {
    if turn.running().is_some() {
        turn.memory.health.made_way_at = None;
    }
}
