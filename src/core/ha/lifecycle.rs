//! Gets a server running: creates or clones its data, starts it, and limits how long a leader may take for that.

pub(super) mod bootstrap;
pub(super) mod in_place;
pub(super) mod limits;
pub(super) mod memory;
pub(super) mod read_only;
pub(super) mod recovery;

use crate::ha::observation::Process;
use crate::ha::turn::Turn;

pub(super) fn remember(turn: &mut Turn<'_>) {
    if turn.running().is_some() {
        turn.memory.lifecycle.start_has_failed = false;
    }
    if matches!(turn.obs.postgres.process, Process::Down { .. }) {
        remember_stopped(turn);
    }
}

/// Records that the server is down. That must come before each start, even while the store does not answer.
fn remember_stopped(turn: &mut Turn<'_>) {
    turn.memory.election.note_stopped();
    turn.memory.sync.note_stopped();
    super::history::remember_stopped(turn);
}
