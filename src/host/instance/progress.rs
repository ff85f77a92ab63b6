//! Measures whether WAL replay, a promotion and an upgrade advance. The core decides what a stall means (`ha::health::availability`, `ha::lifecycle::limits`).

use std::path::Path;
use std::time::Duration;

use howdah_core::ha::observation::Malfunction;
use howdah_core::types::{Lsn, Moment, ReplicationState};
use howdah_postgres::inspection::observe::Sample;
use howdah_postgres::process::activity::{self, Activity, Work};
use howdah_postgres::process::{Postmaster, Process};
use howdah_postgres::promote::titled;
use howdah_postgres::server::conflicts;
use howdah_support::clock;

/// Replay is stuck once it has done no work for this long, although it has some.
const REPLAY_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The time between two looks at processes. The first comes after as long, so that a quick job pays nothing for it.
pub(in crate::host) const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// A server sends whole records or whole pages. So a position is the end of a record unless it is a multiple of this.
const SMALLEST_PAGE_BYTES: u64 = 1024;

/// With more WAL than this left, the next record is taken to be complete.
const LONGEST_USUAL_RECORD: u64 = 16 << 20;

/// The replay of a standby.
#[derive(Debug, Default)]
pub(in crate::host) struct ReplayWatch {
    /// The position at which replay had work left, and when it was first seen there.
    behind_at: Option<(Lsn, Moment)>,
    /// The startup process, once replay has not moved from that position.
    startup: Option<Activity>,
    is_stuck: bool,
    /// The startup process, while it has no WAL receiver.
    seeker: Option<Activity>,
}

impl ReplayWatch {
    /// Takes a sample into account, and returns the malfunction if replay is stuck.
    pub(in crate::host) fn look(
        &mut self,
        sample: &Sample,
        postmaster: &Postmaster,
    ) -> Option<Malfunction> {
        let is_stuck =
            self.leaves_wal_unreplayed(sample, postmaster) | self.seeks_no_wal(sample, postmaster);
        is_stuck.then_some(Malfunction::ReplayStuck {
            at: sample.replayed,
        })
    }

    /// Whether the startup process has missed two of its attempts to get more WAL. It is the one that starts a WAL receiver, so none would come.
    fn seeks_no_wal(&mut self, sample: &Sample, postmaster: &Postmaster) -> bool {
        let startup = sample
            .seeks_wal_every
            .map(|interval| (interval, titled(postmaster, "startup")));
        // A `restore_command` may wait for its archive for any time.
        let Some((interval, startup)) = startup
            .filter(|(_, it)| !it.is_empty() && it.iter().all(|it| it.descendants().is_empty()))
        else {
            self.seeker = None;
            return false;
        };
        let idle_since = self
            .seeker
            .get_or_insert_default()
            .look(&startup, Work::Waking);
        clock::now().since(idle_since) >= interval * 2 + REPLAY_STALL_TIMEOUT
    }

    fn leaves_wal_unreplayed(&mut self, sample: &Sample, postmaster: &Postmaster) -> bool {
        let (at, now) = (sample.replayed, clock::now());
        let has_record = !sample.received.0.is_multiple_of(SMALLEST_PAGE_BYTES)
            || sample.received.ahead_of(at) > LONGEST_USUAL_RECORD;
        // Without an upstream, the last WAL may be a torn record. A replay that got stuck before the upstream was lost stays so.
        let streams = sample.replication_state() == Some(ReplicationState::Streaming);
        let is_due = sample.is_replay_due && (self.is_stuck || (has_record && streams));
        match self.behind_at.filter(|(before, _)| is_due && *before == at) {
            None => {
                (self.behind_at, self.startup, self.is_stuck) =
                    (is_due.then_some((at, now)), None, false);
            }
            Some((_, since)) if now.since(since) < LOOK_INTERVAL / 2 => {}
            Some(_) => {
                let idle_since = self
                    .startup
                    .get_or_insert_default()
                    .look(&titled(postmaster, "startup"), Work::Any);
                self.is_stuck = now.since(idle_since) >= REPLAY_STALL_TIMEOUT
                    && !conflicts::is_titled_waiting(postmaster);
            }
        }
        self.is_stuck
    }

    /// Whether replay may be stuck, so that another look is due soon.
    pub(in crate::host) fn is_undecided(&self) -> bool {
        self.startup.is_some() && !self.is_stuck
    }
}

/// The processes of a job whose progress is measured.
#[derive(Debug, Default)]
pub(in crate::host) struct JobWatch {
    activity: Activity,
    /// The time of the last look, and since when the job had been idle by then.
    last: Option<(Moment, Moment)>,
    /// The `restore_command` that runs, and when it was first seen.
    command: Option<(Process, Moment)>,
}

impl JobWatch {
    /// Since when a promotion has not advanced. A `restore_command` may wait for its archive without a sign of work, for `patience`. It would be as
    /// slow on any other member.
    pub(in crate::host) fn promotion(
        &mut self,
        postmaster: &Postmaster,
        patience: Duration,
    ) -> Moment {
        self.idle_since(|watch, now| {
            let mut processes = titled(postmaster, "startup");
            let commands: Vec<Process> = processes.iter().flat_map(Process::descendants).collect();
            let known = watch
                .command
                .take()
                .filter(|(it, _)| commands.first() == Some(it));
            watch.command = known.or_else(|| Some((commands.first()?.clone(), now)));
            processes.extend(
                commands
                    .into_iter()
                    .chain(titled(postmaster, "checkpointer")),
            );
            let idle_since = watch.activity.look(&processes, Work::Any);
            let excused_until = watch
                .command
                .as_ref()
                .map(|(_, since)| now.min(*since + patience));
            excused_until.map_or(idle_since, |until| until.max(idle_since))
        })
    }

    /// Since when the tools that upgrade this directory have not advanced.
    pub(in crate::host) fn upgrade(&mut self, data_dir: &Path) -> Moment {
        self.idle_since(|watch, _| {
            watch
                .activity
                .look(&activity::tools_of(data_dir), Work::Any)
        })
    }

    fn idle_since(&mut self, look: impl FnOnce(&mut JobWatch, Moment) -> Moment) -> Moment {
        let now = clock::now();
        let (looked, mut idle_since) = *self.last.get_or_insert((now, now));
        if now.since(looked) >= LOOK_INTERVAL {
            idle_since = look(self, now);
            self.last = Some((now, idle_since));
        }
        idle_since
    }
}
