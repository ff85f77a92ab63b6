//! The loop. Read `run` (one turn), `observe` (the core's input), `act` (carries out its steps) and `publish` (what others see), in that order.
//! `leadership` has the lease, its guards, and the monitors of the other members. Nothing here decides who leads: that is `ha`.

mod act;
mod announce;
mod authority;
pub mod commands;
pub(crate) mod distance;
pub mod instance;
pub mod job;
pub mod leadership;
pub mod log_dedup;
mod measure;
mod observe;
pub mod other_store;
mod peers;
mod publish;
mod run;
pub mod server;
mod unreadable;

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use howdah_core::cluster::{Cluster, Tags};
use howdah_core::ha::decision::Decision;
use howdah_core::ha::observation::{Divergence, HaSettings};
use howdah_core::ha::{self, Memory, Observation};
use howdah_core::types::{MemberName, Moment, Role, WallTime};
use tokio::sync::{oneshot, watch};

use crate::dcs::Store;
use crate::init::Init;
use crate::node::{Counters, MembersLedger, OwnFailureReport, RestartOutcome};
use crate::peers::Peers;
use crate::roll_call::Roll;
use crate::watchdog::Watchdog;
use leadership::duplicate_name::{Duplicates, Predecessor};
use leadership::failsafe::{Agreement, PromiseLock, Standing};
use leadership::lead::Leadership;
use leadership::leader_monitor::LeaderMonitor;
use leadership::lifeline::Lifeline;
use leadership::members_lease::MembersLease;
use leadership::peer_heartbeat::PeerHeartbeat;
use leadership::stall_monitor::{Probe, StallMonitor};

pub use leadership::failsafe::Responder;
pub use leadership::leftover::Leftover;
pub use publish::published_state;

/// How the agent ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// It was told to stop, and PostgreSQL is stopped (or left alone in pause).
    Clean,
    /// The agent gave up, and has logged the reason.
    Failure,
}

/// What an agent has before it has reached the store.
pub struct Startup {
    pub me: MemberName,
    pub scope: String,
    /// A random identifier of this process.
    pub instance: String,
    pub began: Moment,
    pub store: Store,
    pub peers: Rc<dyn Peers>,
    pub init: Rc<dyn Init>,
    pub probe: Rc<dyn Probe>,
    pub failure_report: OwnFailureReport,
    pub ledger: MembersLedger,
    pub responder: Responder,
}

/// The state of the loop. The [`crate::agent::server::Server`] gets it with each call.
pub struct Agent {
    pub me: MemberName,
    scope: String,
    pub addresses: Addresses,
    pub tags: Tags,
    pub settings: HaSettings,

    store: Store,
    changes: watch::Receiver<u64>,
    pub last_cluster: Option<Arc<Cluster>>,
    pub store_health: StoreHealth,
    announcer: announce::Announcer,
    logged: Logged,

    pub role: Role,
    divergence: Divergence,
    /// The standby had stopped receiving from its leader when it was last observed.
    has_stopped_receiving: bool,
    pub job: job::JobSlot,
    backoff: job::RetryBackoff,
    peers: Rc<dyn Peers>,
    /// The other members that the configuration lists, if it does.
    pub roll: Option<Rc<Roll>>,
    /// It is forgotten once the cluster is seen to live in the configured store.
    pub former_store: Option<howdah_core::ha::observation::FormerStore>,
    pub store_check: other_store::StoreCheck,
    duplicates: Duplicates,
    pub failsafe: Failsafe,
    pub monitors: Monitors,
    started: Moment,

    pub lead: Leadership,
    pub memory: Memory,
    /// [`ha::decide`]. The simulator wraps it, to check each decision and to plant faults.
    pub decide: fn(&Observation, &Memory) -> Decision,

    inbox: Inbox,
    stopping: bool,
    /// The permit of the last decision.
    permit: ha::Permit,
    outage: Outage,
    pub timer: LoopTimer,
    pub counters: Counters,
}

/// The background connections that show whether the other members are alive, and whether this one serves.
pub struct Monitors {
    rangefinder: distance::Rangefinder,
    pub round_trips: distance::RoundTrips,
    peers: PeerHeartbeat,
    pub leader: LeaderMonitor,
    stall: StallMonitor,
    pub lifeline: Lifeline,
    pub members_lease: MembersLease,
}

/// The promises of failsafe mode, in both directions.
pub struct Failsafe {
    /// This member's promise to a leader not to take the leader key.
    pub promise_lock: PromiseLock,
    standing: Arc<Mutex<Standing>>,
    /// The promises that the other members have made to this leader.
    pub agreement: Agreement,
}

/// Requests from the API, from their arrival until they are answered.
#[derive(Default)]
struct Inbox {
    pending: VecDeque<commands::Pending>,
    restarting: Option<oneshot::Sender<RestartOutcome>>,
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
    /// Since when commits have waited for a standby to connect.
    commits_wait_since: Option<Moment>,
    sample_error: Option<String>,
}

/// When the store last answered, and its current error.
pub struct StoreHealth {
    heard: Option<Moment>,
    pub heard_wall: WallTime,
    /// When the last successful request was sent that the store itself, not a cache, had to answer.
    answered: Option<Moment>,
    error: Option<String>,
    /// The store answers but denies this member read access. A snapshot cached from a watch would hide that.
    refuses: bool,
    /// The store has been asked for a pause since the server has exited.
    knows_of_exit: bool,
}

/// When the loop runs next if no event wakes it.
pub struct LoopTimer {
    pub next_turn: Moment,
    wake_at: Option<Moment>,
    /// An uneventful wait has been reported, and only the timer or the store has woken the loop since.
    is_idle: bool,
}

/// The addresses at which other members and clients reach this node.
pub struct Addresses {
    pub conn_url: String,
    pub api_url: String,
    pub proxy_url: Option<String>,
}

impl Agent {
    /// Starts the monitors. Must be called inside a `tokio::task::LocalSet`.
    #[must_use]
    pub fn new(
        startup: Startup,
        predecessor: &Predecessor,
        settings: HaSettings,
        tags: Tags,
        addresses: Addresses,
        watchdog: Watchdog,
    ) -> Agent {
        let (peers, init) = (startup.peers, startup.init);
        let round_trips = startup.responder.round_trips.clone();
        Agent {
            me: startup.me,
            scope: startup.scope,
            addresses,
            tags,
            settings,
            changes: startup.store.changes(),
            store: startup.store.clone(),
            last_cluster: None,
            store_health: StoreHealth {
                heard: None,
                heard_wall: WallTime(0),
                answered: None,
                knows_of_exit: false,
                error: None,
                refuses: false,
            },
            announcer: announce::Announcer::default(),
            logged: Logged::default(),
            role: Role::Uninitialized,
            divergence: Divergence::Unchecked,
            has_stopped_receiving: false,
            job: job::JobSlot::default(),
            backoff: job::RetryBackoff::default(),
            duplicates: Duplicates::new(startup.instance, predecessor),
            failsafe: Failsafe {
                promise_lock: startup.responder.promise_lock,
                standing: startup.responder.standing,
                agreement: Agreement::default(),
            },
            monitors: Monitors {
                rangefinder: distance::Rangefinder::new(peers.clone(), round_trips.clone()),
                leader: LeaderMonitor::new(
                    peers.clone(),
                    startup.probe.clone(),
                    round_trips.clone(),
                ),
                stall: StallMonitor::new(startup.probe, startup.store, startup.failure_report),
                peers: PeerHeartbeat::new(peers.clone(), round_trips.clone()),
                lifeline: Lifeline::new(peers.clone(), round_trips.clone()),
                round_trips,
                members_lease: MembersLease::new(peers.clone(), startup.ledger, init.clone()),
            },
            peers,
            roll: None,
            former_store: None,
            store_check: other_store::StoreCheck::default(),
            started: startup.began,
            lead: Leadership::new(init, watchdog),
            memory: Memory::default(),
            decide: ha::decide,
            inbox: Inbox::default(),
            stopping: false,
            permit: ha::Permit::default(),
            outage: Outage::default(),
            timer: LoopTimer {
                next_turn: startup.began,
                wake_at: None,
                is_idle: false,
            },
            counters: Counters::default(),
        }
    }

    /// Schedules the next turn for `at` at the latest.
    pub fn wake_by(&mut self, at: Moment) {
        self.timer.wake_at = Some(self.timer.wake_at.map_or(at, |sooner| sooner.min(at)));
    }
}
