//! The agent on a real host: wires the store, the local PostgreSQL, the peers and the API to the loop, which is `howdah_member::agent`.
//!
//! Read `start`, and then `server`, which implements what the loop calls. Nothing here decides who leads: that is `ha`.
//!
//! | folder        | purpose                                                          |
//! |---------------|------------------------------------------------------------------|
//! | `leadership/` | the system calls and requests behind the lease's guards          |
//! | `instance/`   | the local PostgreSQL: its settings, files, replication and slots |
//! | `jobs/`       | long work that the core asks for, one job at a time              |
//! | `tasks/`      | work that the core does not know about, such as backups          |

mod act;
mod blocking_worker;
pub(crate) mod citus;
mod commands;
mod damage;
mod health;
pub(crate) mod instance;
mod job;
mod jobs;
mod leadership;
mod observe;
mod peers;
mod production;
mod publish;
mod roll_call;
mod server;
mod settings;
mod start;
mod tasks;
pub mod watchdog;

use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::{Moment, Role};
use howdah_member::agent::{Addresses, Agent, log_dedup};
use howdah_member::server::Event;
use howdah_stores::Store;
use howdah_view::node::ViewSender;
use howdah_view::restart::ScheduledRestart;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

pub use howdah_member::agent::End;
pub use start::start;

/// The local PostgreSQL, its configuration and the tasks around it, between two calls from the loop.
struct Host {
    loaded: howdah_config::Loaded,
    dynamic: howdah_config::dynamic::Dynamic,
    applied: AppliedConfig,
    /// Reports the loop's state to systemd.
    systemd: howdah_support::systemd::Notifier,

    store: Store,
    remote: instance::lineage::Remote,
    /// No binaries match the data directory's major version.
    missing_programs: log_dedup::LogDedup,

    instance: instance::Instance,
    job_thread: Option<job::JobThread>,
    /// The plan that the running job writes.
    job_plan: Option<Arc<instance::plan::Plan>>,
    client: howdah_peers::Client,
    reconnection: instance::reconnect::ReceiverMonitor,
    replay_clearance: Option<instance::candidate::ReplayClearance>,
    /// Tells the running job that a supervisor waits for this process to end.
    is_stopping: tokio::sync::watch::Sender<bool>,
    host_addresses: instance::host_addresses::HostAddresses,
    replication: ReplicationTimes,
    serving: instance::serving_checks::HealthChecker,
    health: health::Health,
    disk: instance::disk::Disk,

    guard: howdah_init::Guard,

    task_settings: TaskSettings,
    view: ViewSender,
    scheduled_restart: Option<ScheduledRestart>,
    reload_requested: bool,
    signals: Signals,
    /// Is notified when the listed members show that this member must stop.
    contradicted: std::rc::Rc<tokio::sync::Notify>,
    frozen_commits: Option<leadership::frozen_commits::FrozenCommits>,

    /// The Citus task, or `None` if Citus is not configured.
    citus: Option<tasks::citus::Citus>,
    custody: tasks::custody::Custody,
    membership: tasks::membership::Membership,
    slots: instance::slots::Slots,
    retention: howdah_core::slots::Retention,
    server_files: instance::server_files::ServerFiles,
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
    /// The last comparison found them changed.
    settings_differed: bool,
    /// Until when this standby creates WAL segments without filling them.
    sparse_wal_until: Option<Moment>,
}

/// How far the dynamic configuration has been applied, so that no step is repeated in every turn.
struct AppliedConfig {
    revision: Option<howdah_core::types::Revision>,
    /// The cluster-wide variables of this member's previous start.
    previous_variables: serde_json::Map<String, serde_json::Value>,
    /// The warnings about the dynamic configuration in force. Each is logged once, however often other keys change.
    warnings: Vec<String>,
    /// The role for which the current settings were built.
    role: Option<Role>,
    cached_document: Option<serde_json::Map<String, serde_json::Value>>,
}

/// The channels through which tasks beside the loop get the settings in force.
struct TaskSettings {
    postgres: watch::Sender<howdah_postgres::Settings>,
    api: watch::Sender<Arc<howdah_api::ApiSettings>>,
    /// The configuration of the backup task.
    backup: watch::Sender<Option<Arc<howdah_config::Backup>>>,
    /// The password with which poolers look users up.
    pooler: watch::Sender<Option<howdah_core::secret::Secret>>,
    /// The declared roles and databases.
    declared: watch::Sender<Arc<howdah_config::declared::Declared>>,
    /// The session on which draining routers are answered.
    held_sorter: howdah_postgres::upkeep::drain::HeldSorter,
    /// The configured settings of PostgreSQL, including those that the running version does not have.
    parameters: watch::Sender<howdah_postgres::files::params::Parameters>,
}

fn addresses(config: &howdah_config::Config) -> Addresses {
    Addresses {
        conn_url: config.conn_url(),
        api_url: config.api_url(),
        proxy_url: config.proxy_url(),
    }
}

/// The signals an agent listens to (spec/ha.md §2.4); the others keep their default action.
struct Signals {
    hangup: Signal,
    terminate: Signal,
    interrupt: Signal,
    quit: Signal,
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

    async fn next(&mut self) -> Event {
        tokio::select! {
            _ = self.terminate.recv() => Event::Stop,
            _ = self.interrupt.recv() => Event::Stop,
            _ = self.quit.recv() => Event::Stop,
            _ = self.hangup.recv() => Event::Reload,
        }
    }

    /// Resolves on a signal to stop. Ignores a reload signal, because there is nothing to reload during start-up.
    async fn stop(&mut self) {
        while self.next().await != Event::Stop {}
    }
}

/// How long a turn waits for the few small files that it reads and writes itself (`blocking_worker`).
const FILE_IO_TIMEOUT: Duration = Duration::from_secs(3);

/// How to reach the local PostgreSQL, before the dynamic configuration is known.
#[must_use]
pub fn local_server(config: &howdah_config::Config) -> howdah_postgres::Settings {
    let (effective, _) = instance::effective::Effective::build(config, &Default::default(), None);
    effective.settings
}
