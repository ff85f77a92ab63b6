//! Every task that lasts as long as the agent, and when it may run.

use howdah_core::backoff::Backoff;
use howdah_core::moving;
use howdah_core::types::Moment;

use self::Log::{AtOnce, IfLasting};
use self::On::{Any, Leader, Primary};
use self::State::{Move, Pause, StandbyCluster};
use super::MemberView;

/// A task's name and rules.
#[derive(Clone, Copy)]
pub struct Task {
    pub(super) name: &'static str,
    pub(super) on: On,
    not_in: &'static [State],
    pub(super) retry: Backoff,
    pub(super) log: Log,
}

/// Which member runs a task. A leader stops counting as one when its lease runs out, or when its commits are frozen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum On {
    Any,
    Leader,
    /// The leader, while its PostgreSQL runs as a primary. A standby cluster has none.
    Primary,
}

#[derive(Clone, Copy)]
enum State {
    Pause,
    /// Before a move's cutover.
    Move,
    StandbyCluster,
}

/// When a failed step is logged as a warning.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Log {
    AtOnce,
    /// The step fails when PostgreSQL does not answer, which the loop reports.
    IfLasting,
}

/// `retry` has the first and the longest pause after a failure, in seconds.
const fn task(
    name: &'static str,
    on: On,
    not_in: &'static [State],
    retry: (u64, u64),
    log: Log,
) -> Task {
    let retry = Backoff::millis(retry.0 * 1000, retry.1 * 1000);
    Task {
        name,
        on,
        not_in,
        retry,
        log,
    }
}

/// A worker runs on every member and in every state, because it answers requests, if only to refuse them, or has work in each state. It logs its
/// own failures, so the runner restarts it only after a panic.
const fn worker(name: &'static str) -> Task {
    task(name, Any, &[], (1, 300), AtOnce)
}

#[rustfmt::skip]
impl Task {
    //                                      name                on       not in                    retry     warning
    pub const POOLER_ROLE: Task      = task("pooler_role",      Primary, &[Move, StandbyCluster],  (10, 10), AtOnce);
    pub const REPLICATION_ROLE: Task = task("replication_role", Primary, &[],                      (10, 10), AtOnce);
    pub const COPY_EFFECTS: Task     = task("copy_effects",     Primary, &[],                      (5, 5),   AtOnce);
    pub const COPY_WAL: Task         = task("copy_wal",         Primary, &[],                      (1, 1),   AtOnce);
    pub const SUBSCRIPTIONS: Task    = task("subscriptions",    Primary, &[Pause, StandbyCluster], (10, 10), IfLasting);
    pub const STATISTICS: Task       = task("statistics",       Primary, &[Pause, StandbyCluster], (60, 60), AtOnce);
    pub const STATEMENTS: Task       = task("statements",       Primary, &[Pause, Move, StandbyCluster], (10, 60), IfLasting);
    pub const PREWARM: Task          = task("prewarm",          Primary, &[Pause, StandbyCluster], (60, 60), AtOnce);
    pub const DEFAULTS: Task         = task("defaults",         Leader,  &[Pause],                 (1, 10),  AtOnce);
    pub const NAME_AT_SOURCE: Task   = task("name_at_source",   Leader,  &[Pause],                 (1, 60),  AtOnce);
    pub const CERTIFICATES: Task     = task("certificates",     Any,     &[],                      (8, 8),   AtOnce);
    pub const COLLATIONS: Task       = task("collations",       Any,     &[],                      (1, 60),  IfLasting);
    pub const LOCALES: Task          = task("locales",          Any,     &[],                      (2, 2),   IfLasting);
    pub const MEMBERSHIP: Task       = task("membership",       Any,     &[],                      (1, 10),  AtOnce);
    pub const SILENT_CLIENTS: Task   = task("silent_clients",   Any,     &[],                      (4, 4),   AtOnce);
    pub const LOCK_WAITS: Task       = task("lock_waits",       Any,     &[Move],                  (20, 20), IfLasting);

    pub const BACKUPS: Task             = worker("backups");
    pub const BACKUP_DIRECTORY: Task    = worker("backup_directory");
    pub const BACKUP_CERTIFICATE: Task  = worker("backup_certificate");
    pub const BACKUP_ON_REPLICA: Task   = worker("backup_on_replica");
    pub const EXTRACTIONS: Task         = worker("extractions");
    pub const STANZA_OWNER: Task        = worker("stanza_owner");
    pub const FOLLOWED_STANZA: Task     = worker("followed_stanza");
    pub const UNARCHIVED_WAL: Task      = worker("unarchived_wal");
    pub const MOVE: Task                = worker("move");
    pub const MOVE_SOURCE: Task         = worker("move_source");
    pub const UPGRADE: Task             = worker("upgrade");
    pub const CITUS: Task               = worker("citus");
    pub const VARIABLES: Task           = worker("variables");
    pub const DECLARED_ROLES: Task      = worker("declared_roles");
    pub const READINGS: Task            = worker("readings");
    pub const ACTIVITY: Task            = worker("activity");
    pub const LIVE_STATUS: Task         = worker("live_status");
    pub const HOST_ADDRESSES: Task      = worker("host_addresses");
    pub const WAL_RECEIVER: Task        = worker("wal_receiver");
    pub const SERVING_CHECKS: Task      = worker("serving_checks");
    pub const LOADED_RULES: Task        = worker("loaded_rules");
    pub const CERTIFICATE_RENEWAL: Task = worker("certificate_renewal");
}

impl Task {
    pub(super) fn may_run(&self, view: &dyn MemberView, now: Moment) -> bool {
        let holds = |state: &State| match state {
            Pause => view.is_paused(),
            Move => view.configuration().is_some_and(|it| moving::is_closed(it)),
            StandbyCluster => view.is_standby_cluster(),
        };
        let is_ours = match self.on {
            Any => true,
            Leader => view.is_leader(now),
            Primary => view.takes_writes(now),
        };
        is_ours && !self.not_in.iter().any(holds)
    }
}
