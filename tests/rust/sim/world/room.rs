//! Models `max_connections` and similar settings. A standby with a lower value than its primary pauses replay at the WAL record of the change. It
//! exits when replay is resumed or it is promoted; before PostgreSQL 14 it exits at once. See "Administrator's Overview" in the hot standby chapter
//! of the PostgreSQL documentation.

use std::collections::BTreeMap;

use super::World;
use crate::faults::Fault;
use crate::postgres::{Pg, Server};

/// The configured `max_connections`, and the changes of it that primaries have written to WAL.
#[derive(Debug)]
pub(crate) struct Room {
    /// The configured `max_connections`, which a server gets at its next start.
    pub(crate) wanted: u32,
    /// Every change in the WAL: maps the branch and position to the new value.
    records: BTreeMap<(u64, u64), u32>,
}

impl Default for Room {
    fn default() -> Self {
        Room {
            wanted: Pg::ROOM,
            records: BTreeMap::new(),
        }
    }
}

impl Room {
    /// Returns the position and value of the first change that this server has received but not replayed.
    fn next(&self, pg: &Pg) -> Option<(u64, u32)> {
        let ends = pg.history.iter().skip(1).map(|next| next.start);
        pg.history
            .iter()
            .zip(ends.chain([pg.end]))
            .find_map(|(segment, end)| {
                let (from, upto) = (segment.start.max(pg.replayed), end.min(pg.end));
                let changes = (from < upto).then(|| {
                    self.records
                        .range((segment.branch, from + 1)..=(segment.branch, upto))
                });
                changes?.next().map(|((_, at), room)| (*at, *room))
            })
    }
}

impl World {
    /// Changes the setting and schedules the restarts, as an operator would.
    pub(crate) fn change_max_connections(&mut self, wanted: u32, restarts: &[(u64, Fault)]) {
        self.room.wanted = wanted;
        for (after, restart) in restarts {
            self.later(*after, restart.clone());
        }
    }

    /// Sets `max_connections` for a starting server. A standby gets at least the value in its control file.
    pub(super) fn set_max_connections(&mut self, node: usize) {
        let wanted = self.room.wanted;
        let pg = &mut self.nodes[node].pg;
        pg.replay_paused = false;
        pg.room = match pg.standby_signal {
            true => wanted.max(pg.asked),
            false => wanted,
        };
    }

    /// Writes a primary's `max_connections` to its WAL, if the value has changed.
    pub(super) fn log_max_connections(&mut self, node: usize) {
        let pg = &mut self.nodes[node].pg;
        if pg.room != pg.asked
            && let Some(last) = pg.history.last()
        {
            pg.end += 1;
            pg.asked = pg.room;
            self.room.records.insert((last.branch, pg.end), pg.room);
        }
        pg.replayed = pg.end;
    }

    /// Replays a standby's received WAL, up to the first change that exceeds its `max_connections`.
    pub(super) fn replay(&mut self, node: usize) {
        loop {
            let pg = &self.nodes[node].pg;
            if pg.server != Server::Up || !pg.recovery || pg.replay_paused {
                return;
            }
            let Some((at, room)) = self.room.next(pg) else {
                let pg = &mut self.nodes[node].pg;
                pg.replayed = pg.end;
                return;
            };
            let pauses = self.allowed.reloads;
            let pg = &mut self.nodes[node].pg;
            (pg.replayed, pg.asked) = (at, room);
            if room > pg.room {
                pg.replay_paused = true;
                self.say(|| format!("n{node}: has too little room for {room} connections"));
                if !pauses {
                    self.abort_recovery(node);
                }
            }
        }
    }

    /// Replays all received WAL, as a promotion does first. The server exits if its `max_connections` is too low for that. Returns whether it is
    /// still up.
    pub(super) fn replays_all(&mut self, node: usize) -> bool {
        self.replay(node);
        self.abort_recovery(node);
        self.nodes[node].pg.server == Server::Up
    }

    /// Kills a standby whose `max_connections` is too low ("recovery aborted because of insufficient parameter settings").
    pub(super) fn abort_recovery(&mut self, node: usize) {
        if self.nodes[node].pg.replay_paused {
            self.nodes[node].pg.kill(true);
            self.postgres_changed(node);
        }
    }
}
