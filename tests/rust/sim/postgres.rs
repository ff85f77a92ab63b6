//! A model of PostgreSQL: rows, timeline histories, WAL positions, start, stop, promotion and streaming.
//!
//! Every stretch of WAL belongs to a *branch*, an ID that is unique in the simulation, and each of its positions stands for one row. PostgreSQL and
//! `pg_rewind` see only the timeline's number. The invariants see the branch.

use std::collections::BTreeMap;

use howdah_core::cluster::{Cluster, Waypoint};
use howdah_core::ha::observation::{
    Control, ControlState, Damage, Directory, Position, Process, Upstream,
};
use howdah_core::types::{Lsn, MemberName, Moment, ReplicationState, SystemId, Timeline};
use howdah_core::wal::comparison::Relation;

use crate::world::{Spool, Stall};

/// One branch of a history. It begins with a promotion, or within a timeline when a primary comes back from a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) timeline: u32,
    pub(crate) start: u64,
    pub(crate) branch: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Server {
    Down { crashed: bool },
    Starting { since: Moment },
    Up,
}

#[derive(Debug, Clone)]
pub(crate) struct Pg {
    pub(crate) present: bool,
    /// The WAL, up to `end`.
    pub(crate) history: Vec<Segment>,
    /// The rows in the tables, by the WAL that wrote them. An upstream can overwrite the WAL, but that takes back no row.
    pub(crate) rows: Vec<Segment>,
    pub(crate) end: u64,
    pub(crate) control: ControlState,
    pub(crate) checkpoint: u64,
    /// The WAL before this position is gone, or was never copied.
    pub(crate) oldest_wal: u64,
    pub(crate) backup_label: bool,
    pub(crate) standby_signal: bool,
    pub(crate) follows: Option<Upstream>,
    pub(crate) server: Server,
    pub(crate) recovery: bool,
    pub(crate) streaming: bool,
    /// The server was told to promote. It will open a new timeline unless it exits first.
    pub(crate) promoting: bool,
    /// The number that the agent has prepared the promotion to take.
    pub(crate) reserved: u32,
    /// Clients may commit. A stop clears this before the process exits.
    pub(crate) open: bool,
    /// The server was created by initdb and has never led, so no client knows it.
    pub(crate) never_led: bool,
    /// The server was a primary, and has not been cloned, rewound or streamed from a matching upstream since.
    pub(crate) was_primary: bool,
    /// The marker of a former primary that was started read-only: the timeline on which it was a primary.
    pub(crate) mark: Option<u32>,
    /// `synchronous_standby_names` in the files.
    pub(crate) names_on_disk: String,
    /// `synchronous_standby_names` in the running server.
    pub(crate) names: String,
    /// The previous value of `names`, and until when some server processes may still use it.
    pub(crate) names_before: Option<(String, Moment)>,
    /// The position up to which commits have been acknowledged.
    pub(crate) told: u64,
    /// The physical replication slots, each with the position from which it retains WAL. A base backup does not include them.
    pub(crate) slots: BTreeMap<String, u64>,
    /// The position of the logical slot, if the server has it.
    pub(crate) decoder: Option<u64>,
    /// The server's `max_connections`, which stands for all settings that a standby needs at least as high as its primary.
    pub(crate) room: u32,
    /// The `max_connections` in the control file, which is the minimum for a standby.
    pub(crate) asked: u32,
    /// The position up to which the WAL has been scanned for changes of `max_connections`.
    pub(crate) replayed: u64,
    /// Replay has paused at `replayed` because `max_connections` is too low.
    pub(crate) replay_paused: bool,
    /// What has stopped working in the running server, and since when.
    pub(crate) stall: Option<(Stall, Moment)>,
    /// Identifies the upgrade that produced the data. Each version has its own system identifier.
    pub(crate) data_version: u64,
    /// The version that the data were upgraded from.
    pub(crate) succeeds: Option<u64>,
    /// The data from before the upgrade, kept until a server has been started on the new data.
    pub(crate) before: Option<Box<Pg>>,
    /// The marker of a directory whose files do not belong together.
    pub(crate) damage: Option<Damage>,
    /// The marker that says which member has opened the timeline.
    pub(crate) opener: Option<(Timeline, MemberName)>,
    /// The version of the dynamic settings that is cached in the directory.
    pub(crate) cached_settings: Option<usize>,
    /// The files make transactions read-only by default. The simulated clients override that.
    pub(crate) waits_for_standbys: bool,
    /// The directory has come back from a snapshot.
    pub(crate) is_reverted: bool,
    /// The marker of data that its cluster has gone on without.
    pub(crate) is_left_behind: bool,
    /// The process ID of the last postmaster.
    pub(crate) pid: u64,
    /// This postmaster has accepted connections.
    pub(crate) was_ready: bool,
    /// The postmaster has been told to shut down.
    pub(crate) stopping: bool,
    /// The server's processes are suspended by SIGSTOP.
    pub(crate) suspended: bool,
    /// The files below `pg_wal`, in the runs that have an archive.
    pub(crate) spool: Spool,
    /// Scheduled events of an older generation are ignored.
    pub(crate) generation: u64,
}

impl Pg {
    /// The default of `max_connections`.
    pub(crate) const ROOM: u32 = 100;

    pub(crate) fn empty() -> Self {
        Pg {
            present: false,
            history: Vec::new(),
            rows: Vec::new(),
            end: 0,
            control: ControlState::ShutDown,
            checkpoint: 0,
            oldest_wal: 0,
            backup_label: false,
            standby_signal: false,
            follows: None,
            server: Server::Down { crashed: false },
            recovery: false,
            streaming: false,
            promoting: false,
            reserved: 0,
            open: false,
            never_led: false,
            was_primary: false,
            mark: None,
            names_on_disk: String::new(),
            names: String::new(),
            names_before: None,
            told: 0,
            slots: BTreeMap::new(),
            decoder: None,
            room: Pg::ROOM,
            asked: Pg::ROOM,
            replayed: 0,
            replay_paused: false,
            stall: None,
            data_version: 0,
            succeeds: None,
            before: None,
            damage: None,
            opener: None,
            cached_settings: None,
            waits_for_standbys: false,
            is_reverted: false,
            is_left_behind: false,
            pid: 0,
            was_ready: false,
            stopping: false,
            suspended: false,
            spool: Spool::default(),
            generation: 0,
        }
    }

    pub(crate) fn initdb(&mut self, branch: u64) {
        let generation = self.generation + 1;
        *self = Pg {
            present: true,
            history: vec![Segment {
                timeline: 1,
                start: 0,
                branch,
            }],
            end: 100,
            checkpoint: 100,
            control: ControlState::InProduction,
            server: Server::Up,
            open: true,
            never_led: true,
            was_primary: true,
            was_ready: true,
            generation,
            ..Pg::empty()
        };
        self.rows.clone_from(&self.history);
    }

    /// Creates the server from a backup of another cluster that had been promoted once. Recovery has reached its target.
    pub(crate) fn restored(&mut self, branch: u64) {
        self.initdb(branch);
        self.begin_branch(Segment {
            timeline: 2,
            start: 50,
            branch,
        });
        (self.recovery, self.standby_signal) = (true, true);
        (self.open, self.was_primary) = (false, false);
        self.control = ControlState::InArchiveRecovery;
        self.follows = Some(Upstream::Nobody);
    }

    /// A base backup of `source`, configured as its standby.
    pub(crate) fn copy_of(&mut self, source: &Pg, upstream: Upstream) {
        let generation = self.generation + 1;
        *self = Pg {
            present: true,
            history: source.history.clone(),
            rows: source.rows.clone(),
            opener: source.opener.clone(),
            cached_settings: source.cached_settings,
            end: source.end,
            checkpoint: source.checkpoint,
            oldest_wal: source.end,
            control: ControlState::InProduction,
            backup_label: true,
            standby_signal: true,
            follows: Some(upstream),
            asked: source.asked,
            replayed: source.replayed,
            data_version: source.data_version,
            succeeds: source.succeeds,
            generation,
            ..Pg::empty()
        };
    }

    /// Replaces the data with the result of `pg_upgrade`. The old data are kept until a server is started.
    pub(crate) fn upgraded(&mut self, data_version: u64) {
        let before = Box::new(self.clone());
        *self = Pg {
            present: true,
            history: vec![Segment {
                timeline: 1,
                start: before.end,
                branch: data_version,
            }],
            end: before.end + 1,
            checkpoint: before.end + 1,
            was_primary: true,
            names_on_disk: before.names_on_disk.clone(),
            room: before.room,
            asked: before.asked,
            told: before.end + 1,
            data_version,
            succeeds: Some(before.data_version),
            generation: before.generation + 1,
            cached_settings: before.cached_settings,
            before: Some(before),
            ..Pg::empty()
        };
        self.rows.clone_from(&self.history);
    }

    pub(crate) fn timeline(&self) -> u32 {
        self.history.last().map_or(0, |segment| segment.timeline)
    }

    fn begin_branch(&mut self, segment: Segment) {
        self.rows.push(segment.clone());
        self.history.push(segment);
    }

    /// A primary that has come back from a snapshot writes other WAL at the positions that it has used before.
    pub(crate) fn fork_if_reverted(&mut self, branch: u64) {
        if self.is_reverted {
            self.begin_branch(Segment {
                timeline: self.timeline(),
                start: self.end,
                branch,
            });
        }
    }

    pub(crate) fn has_rows_of_its_wal(&self) -> bool {
        self.rows == self.history
    }

    /// The digest of the WAL before `lsn`, for which its branch stands.
    pub(crate) fn digest(&self, timeline: Timeline, lsn: Lsn) -> Option<u32> {
        let segment = self.history.iter().rfind(|it| it.start < lsn.0)?;
        u32::try_from(segment.branch)
            .ok()
            .filter(|_| segment.timeline == timeline.0 && lsn.0 <= self.end)
    }

    /// See `Local::lacks`.
    pub(crate) fn lacks(&self, me: &MemberName, cluster: &Cluster, waypoint: &Waypoint) -> bool {
        // No WAL is recycled here, so every position that was reached has some digest.
        let other = (waypoint.lsn.0 <= self.end).then_some(u32::MAX);
        let evidence = howdah_core::ha::WalEvidence {
            timeline: Timeline(self.timeline()),
            reached: Lsn(self.end),
            digest: self.digest(waypoint.timeline, waypoint.lsn).or(other),
            restarted_at: None,
        };
        self.present
            && howdah_core::ha::lacks_waypoint(me, cluster, waypoint, evidence)
            && crate::store::system_id(self.data_version) == waypoint.system_id
    }

    pub(crate) fn postmaster(&self) -> Option<u64> {
        (!matches!(self.server, Server::Down { .. })).then_some(self.pid)
    }

    /// Whether the server answers a query on a new connection.
    pub(crate) fn answers(&self) -> bool {
        self.server == Server::Up && !self.stopping && !self.suspended
    }

    /// The position of the shutdown checkpoint, if that is the end of the WAL.
    pub(crate) fn shut_down_at(&self) -> Option<Lsn> {
        (self.present && self.control == ControlState::ShutDown).then_some(Lsn(self.end))
    }

    pub(crate) fn cannot_replay(&self) -> bool {
        matches!(self.stall, Some((Stall::Replay | Stall::Promotion, _)))
    }

    pub(crate) fn accepts_writes(&self) -> bool {
        self.server == Server::Up && !self.recovery && self.open
    }

    /// The process ends without a shutdown checkpoint.
    pub(crate) fn kill(&mut self, crashed: bool) {
        self.generation += 1;
        if self.server == Server::Up && self.shut_down_at().is_none() {
            self.control = if self.recovery {
                ControlState::InArchiveRecovery
            } else {
                ControlState::InProduction
            };
        }
        self.server = Server::Down { crashed };
        self.streaming = false;
        self.promoting = false;
        self.open = false;
        (self.stall, self.stopping, self.suspended) = (None, false, false);
    }

    /// The process ends after its shutdown checkpoint.
    pub(crate) fn shut_down(&mut self) {
        self.generation += 1;
        self.control = if self.recovery {
            ControlState::ShutDownInRecovery
        } else {
            ControlState::ShutDown
        };
        self.checkpoint = self.end;
        self.server = Server::Down { crashed: false };
        self.streaming = false;
        self.promoting = false;
        self.open = false;
        (self.stall, self.stopping, self.suspended) = (None, false, false);
    }

    pub(crate) fn begin_start(&mut self, now: Moment) {
        self.generation += 1;
        self.names.clone_from(&self.names_on_disk);
        self.names_before = None;
        self.before = None;
        self.server = Server::Starting { since: now };
        self.recovery = self.standby_signal;
    }

    pub(crate) fn ready(&mut self) {
        (self.server, self.was_ready) = (Server::Up, true);
        self.recovery = self.standby_signal;
        self.open = !self.recovery;
        self.backup_label = false;
        self.checkpoint = self.end;
        self.control = if self.recovery {
            ControlState::InArchiveRecovery
        } else {
            ControlState::InProduction
        };
    }

    /// The number that a promotion would give its timeline.
    pub(crate) fn next_timeline(&self) -> u32 {
        self.reserved.max(self.timeline() + 1)
    }

    pub(crate) fn open_timeline(&mut self, branch: u64) {
        let timeline = self.next_timeline();
        self.reserved = 0;
        self.begin_branch(Segment {
            timeline,
            start: self.end,
            branch,
        });
        self.recovery = false;
        self.was_primary = true;
        self.standby_signal = false;
        self.follows = None;
        self.streaming = false;
        self.promoting = false;
        self.open = true;
        self.checkpoint = self.end;
        self.control = ControlState::InProduction;
    }

    /// Whether the two histories have different branches under one timeline number.
    pub(crate) fn has_twin_timeline(&self, other: &Pg) -> bool {
        let has_twin = |one: &[Segment], other: &[Segment]| {
            one.iter().any(|it| {
                !other.contains(it) && other.iter().any(|theirs| theirs.timeline == it.timeline)
            })
        };
        has_twin(&self.history, &other.history) || has_twin(&other.history, &self.history)
    }

    /// Whether the next record of `other` seems to follow this server's last one. Records of another history do if they have the same sizes.
    pub(crate) fn links_to(&self, other: &Pg) -> bool {
        self.is_prefix_of(other) || self.end.is_multiple_of(2)
    }

    /// Whether `other` has all WAL of this server. This compares branches, which PostgreSQL cannot see.
    pub(crate) fn is_prefix_of(&self, other: &Pg) -> bool {
        other.has(&self.history, self.end)
    }

    /// Whether this server has all WAL of `history` up to `end`. This compares branches, which PostgreSQL cannot see.
    pub(crate) fn has(&self, history: &[Segment], end: u64) -> bool {
        includes((&self.history, self.end), (history, end))
    }

    /// Returns the position up to which this server's history and `history` are the same.
    pub(crate) fn common_end(&self, history: &[Segment], end: u64) -> u64 {
        let same = self.history.iter().zip(history);
        let same = same.take_while(|(mine, theirs)| mine == theirs).count();
        let left =
            |history: &[Segment], end| history.get(same).map_or(end, |next: &Segment| next.start);
        left(&self.history, self.end).min(left(history, end))
    }

    /// The postmaster reloads `synchronous_standby_names`. The other processes may use the old value until `until`.
    pub(crate) fn take_up_names(&mut self, until: Moment) {
        if self.names != self.names_on_disk {
            let before = std::mem::replace(&mut self.names, self.names_on_disk.clone());
            self.names_before = Some((before, until));
        }
    }

    /// Whether PostgreSQL would try to stream from `other`, judging by timeline numbers alone. On a different history with the same number, it stops
    /// at the first record that does not link to the previous one.
    pub(crate) fn may_stream_from(&self, other: &Pg) -> bool {
        if self.data_version != other.data_version {
            return false;
        }
        let Some(at) = other
            .history
            .iter()
            .rposition(|segment| segment.timeline == self.timeline())
        else {
            return false;
        };
        self.end
            <= other
                .history
                .get(at + 1)
                .map_or(other.end, |next| next.start)
    }

    /// Receives the WAL of `other` up to `end`.
    pub(crate) fn receive(&mut self, other: &Pg, end: u64) {
        self.receive_history(&other.history, end);
    }

    /// Receives the WAL of `history` up to `end`.
    pub(crate) fn receive_history(&mut self, history: &[Segment], end: u64) {
        let replayed = self.end;
        self.end = end.max(self.end);
        let reached = history
            .iter()
            .take_while(|segment| segment.start <= self.end)
            .count();
        if self.history != history[..reached] {
            for segment in history[..reached]
                .iter()
                .filter(|it| !self.history.contains(it))
            {
                self.rows.push(Segment {
                    start: segment.start.max(replayed),
                    ..*segment
                });
            }
            self.history = history[..reached].to_vec();
        }
    }

    /// Models `pg_rewind`, which leaves a copy of the source's state. It takes timelines with one number for the same, and keeps their rows.
    pub(crate) fn rewind_to(&mut self, source: &Pg, upstream: Upstream) {
        if !matches!(
            self.judge(source),
            Relation::Diverged {
                is_rewindable: false,
                ..
            }
        ) {
            self.rows.clone_from(&source.rows);
        }
        self.spool = Spool::default();
        self.history.clone_from(&source.history);
        self.opener.clone_from(&source.opener);
        (self.end, self.checkpoint) = (source.end, source.end);
        (self.asked, self.replayed) = (source.asked, source.replayed);
        self.slots.clear();
        (self.decoder, self.mark, self.damage) = (None, None, None);
        (self.was_primary, self.is_reverted) = (false, false);
        self.backup_label = true;
        self.standby_signal = true;
        self.follows = Some(upstream);
        self.control = ControlState::InArchiveRecovery;
    }

    pub(crate) fn directory(&self, system_id: &SystemId) -> Directory {
        if !self.present {
            return Directory::Empty;
        }
        Directory::Present {
            system_id: Some(system_id.clone()),
            control: Some(Control {
                state: self.control,
                timeline: Timeline(self.timeline()),
                checkpoint: Lsn(self.checkpoint),
                backup_label: self.backup_label,
            }),
        }
    }

    pub(crate) fn process(&self) -> Process {
        match self.server {
            Server::Down { crashed } => Process::Down { crashed },
            Server::Starting { since } => Process::Starting { since },
            Server::Up => Process::Up,
        }
    }

    pub(crate) fn position(&self) -> Option<Position> {
        match self.server {
            Server::Up if self.recovery => Some(Position::Standby {
                timeline: Some(Timeline(self.timeline())),
                received: Lsn(self.end),
                replayed: Lsn(if self.replay_paused {
                    self.replayed
                } else {
                    self.end
                }),
                replication: self.streaming.then_some(ReplicationState::Streaming),
            }),
            Server::Up => Some(Position::Primary {
                timeline: Timeline(self.timeline()),
                lsn: Lsn(self.end),
            }),
            Server::Down { .. } | Server::Starting { .. } => None,
        }
    }
}

/// Whether the history `all` up to `all_end` contains all WAL of `history` up to `end`.
pub(crate) fn includes(
    (all, all_end): (&[Segment], u64),
    (history, end): (&[Segment], u64),
) -> bool {
    let limit = all.get(history.len()).map_or(all_end, |next| next.start);
    all.starts_with(history) && end <= limit
}
