//! The agent: wires the store, the local PostgreSQL, the peers and the API together and runs the loop.
//!
//! Read `run` (one turn), `observe` (the core's input), `act` (carries out its steps) and `publish` (what others see), in that order. Nothing
//! here decides who leads: that is `ha`.
//!
//! | folder        | purpose                                                          |
//! |---------------|------------------------------------------------------------------|
//! | `leadership/` | the lease, its guards, and listening to the other members        |
//! | `instance/`   | the local PostgreSQL: its settings, files, replication and slots |
//! | `jobs/`       | long work that the core asks for, one job at a time              |
//! | `tasks/`      | work that the core does not know about, such as backups          |

mod act;
mod blocking_worker;
mod commands;
mod health;
pub(crate) mod instance;
mod job;
mod jobs;
mod leadership;
mod log_dedup;
mod measure;
mod observe;
mod peers;
mod production;
mod publish;
mod run;
mod settings;
mod start;
mod tasks;
mod unreadable;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};

use crate::cluster::{Cluster, Tags};
use crate::config;
use crate::dcs::Store;
use crate::ha;
use crate::node::{CommandReceiver, Counters, RestartOutcome, ViewSender};
use crate::restart::ScheduledRestart;
use crate::types::{MemberName, Moment, Role, WallTime};

pub use leadership::lease::Authority;
pub use start::start;

/// How the agent ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// It was told to stop, and PostgreSQL is stopped (or left alone in pause).
    Clean,
    /// The agent gave up, and has logged the reason.
    Failure,
}

pub struct Agent {
    me: MemberName,
    addresses: Addresses,
    tags: Tags,

    loaded: config::Loaded,
    dynamic: config::dynamic::Dynamic,
    applied: AppliedConfig,
    settings: ha::observation::Settings,
    /// Reports the loop's state to systemd.
    systemd: crate::systemd::Notifier,

    store: Store,
    changes: watch::Receiver<u64>,
    last_cluster: Option<Arc<Cluster>>,
    remote: instance::lineage::Remote,
    store_health: StoreHealth,
    logged: Logged,

    instance: instance::Instance,
    role: Role,
    job: job::JobSlot,
    backoff: job::RetryBackoff,
    /// The plan that the running job writes.
    job_plan: Option<Arc<instance::plan::Plan>>,
    peers: peers::Peers,
    duplicates: leadership::duplicate_name::Duplicates,
    failsafe: Failsafe,
    monitors: Monitors,
    reconnection: instance::reconnect::ReceiverMonitor,
    replay_clearance: Option<instance::candidate::ReplayClearance>,
    host_addresses: instance::host_addresses::HostAddresses,
    replication: ReplicationTimes,
    started: Moment,
    serving: instance::serving::HealthChecker,
    health: health::Health,
    disk: instance::disk::Disk,

    lead: leadership::lead::Leadership,
    memory: ha::Memory,

    task_settings: TaskSettings,
    view: ViewSender,
    inbox: Inbox,
    signals: Signals,
    stopping: bool,
    /// See [`crate::ha::is_lease_waived`].
    is_lease_waived: bool,
    frozen_commits: leadership::frozen_commits::FrozenCommits,

    outage: Outage,
    timer: LoopTimer,
    /// The Citus task, or `None` if Citus is not configured.
    citus: Option<tasks::citus::Citus>,
    slots: instance::slots::Slots,
    retention: crate::slots::Retention,
    server_files: instance::server_files::ServerFiles,
    counters: Counters,
}

/// The background connections that show whether the other members are alive.
struct Monitors {
    peers: leadership::peer_heartbeat::PeerHeartbeat,
    leader: leadership::leader_monitor::LeaderMonitor,
    lifeline: leadership::lifeline::Lifeline,
    members_lease: leadership::members_lease::MembersLease,
}

/// The promises of failsafe mode, in both directions.
struct Failsafe {
    /// This member's promise to a leader not to take the leader key.
    promise_lock: leadership::failsafe::PromiseLock,
    /// The promises that the other members have made to this leader.
    agreement: leadership::failsafe::Agreement,
}

/// When replication to or from this member was last seen to work, or was checked.
#[derive(Default)]
struct ReplicationTimes {
    /// When this server was last seen to receive a message from a standby's WAL receiver.
    standbys_heard: Option<Moment>,
    /// When this standby was last seen to have received WAL.
    received_at: Option<Moment>,
    /// When the standby's recovery settings were last compared with the plan.
    settings_compared: Option<Moment>,
    /// When the standby's recovery settings were last found changed, and restored.
    settings_restored: Option<Moment>,
    /// Until when this standby creates WAL segments without filling them.
    sparse_wal_until: Option<Moment>,
}

/// Requests from the API, from their arrival until they are answered.
struct Inbox {
    commands: CommandReceiver,
    pending: VecDeque<commands::Pending>,
    restarting: Option<oneshot::Sender<RestartOutcome>>,
    scheduled_restart: Option<ScheduledRestart>,
    reload_requested: bool,
    /// Another member has asked this primary to stop.
    asked_to_step_down: bool,
}

/// When the present interruption of writes began, if there is one.
#[derive(Default)]
struct Outage {
    /// When the leader was first seen to report its PostgreSQL as stopping or stopped.
    leader_stops_since: Option<Moment>,
    /// When the failover began: the leader fell silent, the key was seen free, or this node held the key and did not yet accept writes.
    leaderless_since: Option<Moment>,
}

/// What has been logged, so that it is not repeated in every turn.
#[derive(Default)]
struct Logged {
    problems: log_dedup::LoggedProblems,
    unreadable: unreadable::LoggedDocuments,
    /// The last reason logged, and when.
    last_line: Option<(String, Moment)>,
    sample_error: Option<String>,
}

/// When the store last answered, and its current error.
struct StoreHealth {
    heard: Option<Moment>,
    heard_wall: WallTime,
    /// When the last successful request was sent that the store itself, not a cache, had to answer.
    answered: Option<Moment>,
    error: Option<String>,
    /// The store answers but denies this member read access. A snapshot cached from a watch would hide that.
    refuses: bool,
}

/// How far the dynamic configuration has been applied, so that no step is repeated in every turn.
struct AppliedConfig {
    revision: Option<crate::types::Revision>,
    compared_initial_settings: bool,
    /// The warnings about the dynamic configuration in force. Each is logged once, however often other keys change.
    warnings: Vec<String>,
    /// The role for which the current settings were built.
    role: Option<Role>,
    cached_document: Option<serde_json::Map<String, serde_json::Value>>,
}

/// The channels through which tasks beside the loop get the settings in force.
struct TaskSettings {
    postgres: watch::Sender<crate::postgres::Settings>,
    api: watch::Sender<Arc<crate::api::Settings>>,
    /// The configuration of the backup task.
    backup: watch::Sender<Option<Arc<config::Backup>>>,
    /// The password with which poolers look users up.
    pooler: watch::Sender<Option<config::Secret>>,
    /// The session on which draining routers are answered.
    held_sorter: crate::postgres::drain::HeldSorter,
    /// This member's part for the WAL archive. It is sent in each turn.
    inherited: watch::Sender<Option<tasks::inherited::Duty>>,
    /// The configured settings of PostgreSQL, including those that the running version does not have.
    parameters: watch::Sender<crate::postgres::files::params::Parameters>,
}

/// When the loop runs next if no event wakes it.
struct LoopTimer {
    next_turn: Moment,
    wake_at: Option<Moment>,
    /// The code pages have been released from memory, and only the timer or the store has woken the loop since.
    code_pages_released: bool,
}

/// The addresses at which other members and clients reach this node.
struct Addresses {
    conn_url: String,
    api_url: String,
    proxy_url: Option<String>,
}

impl Addresses {
    fn of(config: &config::Config) -> Addresses {
        Addresses {
            conn_url: config.conn_url(),
            api_url: config.api_url(),
            proxy_url: config.proxy_url(),
        }
    }
}

impl Agent {
    /// Schedules the next turn for `at` at the latest.
    fn wake_by(&mut self, at: Moment) {
        self.timer.wake_at = Some(self.timer.wake_at.map_or(at, |sooner| sooner.min(at)));
    }
}

/// The signals an agent listens to (spec/ha.md §2.4); the others keep their default action.
struct Signals {
    hangup: Signal,
    terminate: Signal,
    interrupt: Signal,
    quit: Signal,
}

/// What a signal asks for.
#[derive(Debug, PartialEq, Eq)]
enum SignalRequest {
    Stop,
    Reload,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Signals {
            hangup: signal(SignalKind::hangup())?,
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
        })
    }

    async fn next(&mut self) -> SignalRequest {
        tokio::select! {
            _ = self.terminate.recv() => SignalRequest::Stop,
            _ = self.interrupt.recv() => SignalRequest::Stop,
            _ = self.quit.recv() => SignalRequest::Stop,
            _ = self.hangup.recv() => SignalRequest::Reload,
        }
    }

    /// Resolves on a signal to stop. Ignores a reload signal, because there is nothing to reload during start-up.
    async fn stop(&mut self) {
        while self.next().await != SignalRequest::Stop {}
    }
}

/// How long a turn waits for the few small files that it reads and writes itself (`blocking_worker`).
const FILE_IO_TIMEOUT: Duration = Duration::from_secs(3);
