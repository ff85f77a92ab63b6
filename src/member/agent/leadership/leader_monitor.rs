//! Monitors the leader while this node is a standby that could replace it before its lease ends. The leader's agent sends a heartbeat twice a second
//! over a persistent connection. If the heartbeats stop, both its agent and its PostgreSQL are probed.
//!
//! This module only listens. The core decides what silence means (`ha::election::takeover`).

use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::watch;

use super::update;
use crate::agent::distance::RoundTrips;
use crate::clock;
use crate::ha::observation::Silence;
use crate::peers::{Address, Connection, Peers};
use crate::types::Moment;

/// The interval between the leader's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(512);
/// How long a heartbeat may take to arrive before the leader is probed.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(512 + 128);
/// How long a leader that is close may take to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// The time to answer after the leader's connection was closed. It is short because a host that went down with the process sends no refusal.
const PROBE_TIMEOUT_AFTER_CLOSE: Duration = Duration::from_millis(100);
/// The pause between two probes of a silent leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The leader that is monitored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MonitoredLeader {
    pub member: Address,
    pub conn_url: Option<String>,
}

/// Reports that a persistent connection to the leader has gone silent although the leader is alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SilentConnection {
    pub leader: Address,
    /// When the silence was noticed.
    pub at: Moment,
}

/// The handle of the task that monitors the leader. Dropping it ends the task.
pub struct LeaderMonitor {
    target: watch::Sender<Option<MonitoredLeader>>,
    silence: watch::Receiver<Option<Silence>>,
    forgotten: watch::Receiver<Option<SilentConnection>>,
}

/// The channels on which the task publishes its findings.
struct Findings {
    silence: watch::Sender<Option<Silence>>,
    forgotten: watch::Sender<Option<SilentConnection>>,
}

impl LeaderMonitor {
    pub fn new(client: Rc<dyn Peers>, round_trips: RoundTrips) -> Self {
        let (target, watched) = watch::channel(None);
        let (said, silence) = watch::channel(None);
        let (lost, forgotten) = watch::channel(None);
        let findings = Findings {
            silence: said,
            forgotten: lost,
        };
        tokio::task::spawn_local(listen(client, round_trips, watched, findings));
        LeaderMonitor {
            target,
            silence,
            forgotten,
        }
    }

    /// Returns a channel that reports when the persistent connection falls silent while the leader answers on a new one.
    pub fn forgotten(&self) -> watch::Receiver<Option<SilentConnection>> {
        self.forgotten.clone()
    }

    /// Sets the leader to monitor. With `None`, the task is idle.
    pub fn listen_to(&self, leader: Option<MonitoredLeader>) {
        update(&self.target, leader);
    }

    /// Returns the leader's current silence, or `None` if it answers or is not monitored.
    pub fn silence(&self) -> Option<Silence> {
        self.silence.borrow().clone()
    }

    /// Resolves when the leader falls silent or answers again.
    pub async fn changed(&mut self) {
        if self.silence.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn listen(
    client: Rc<dyn Peers>,
    round_trips: RoundTrips,
    mut target: watch::Receiver<Option<MonitoredLeader>>,
    findings: Findings,
) {
    loop {
        findings
            .silence
            .send_if_modified(|silence| silence.take().is_some());
        let leader = target.borrow_and_update().clone();
        let changed = match leader {
            None => target.changed().await,
            Some(leader) => tokio::select! {
                biased;
                never = hear(&*client, &round_trips, &leader, &findings) => match never {},
                changed = target.changed() => changed,
            },
        };
        if changed.is_err() {
            return;
        }
    }
}

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeResult {
    /// The leader's agent answers.
    Agent,
    /// The leader's PostgreSQL answers.
    Server,
    /// The leader's host refuses the connection, so the host is up and PostgreSQL is not.
    Refused,
    Nothing,
}

async fn hear(
    client: &dyn Peers,
    round_trips: &RoundTrips,
    leader: &MonitoredLeader,
    findings: &Findings,
) -> Infallible {
    let mut line = client.connection(&leader.member, Some(HEARTBEAT_INTERVAL));
    let silence = &findings.silence;
    let (mut heard, mut gone) = (clock::now(), false);
    // Whether the last connection fell silent without being closed.
    let mut has_missed = false;
    loop {
        let name = &leader.member.name;
        let time_limit = match gone {
            // PostgreSQL answers after two round trips.
            true => PROBE_TIMEOUT_AFTER_CLOSE + round_trips.to(name) * 2,
            false => round_trips.timeout(name, PROBE_TIMEOUT),
        };
        let answer = ask(client, &mut *line, leader, time_limit).await;
        if answer == ProbeResult::Agent && std::mem::take(&mut has_missed) {
            findings.forgotten.send_replace(Some(SilentConnection {
                leader: leader.member.clone(),
                at: clock::now(),
            }));
        }
        match answer {
            ProbeResult::Agent | ProbeResult::Server => {
                heard = clock::now();
                gone = false;
                silence.send_if_modified(|silence| silence.take().is_some());
            }
            ProbeResult::Refused | ProbeResult::Nothing => {
                gone |= answer == ProbeResult::Refused;
                let now = Some(Silence {
                    of: leader.member.name.clone(),
                    since: heard,
                    gone,
                });
                update(silence, now);
            }
        }
        if answer != ProbeResult::Agent {
            tokio::time::sleep(PROBE_INTERVAL).await;
            continue;
        }
        // Listen until the leader misses a heartbeat or the connection is closed.
        gone = loop {
            match tokio::time::timeout(HEARTBEAT_TIMEOUT + round_trips.to(name), line.beats()).await
            {
                Ok(true) => heard = clock::now(),
                Ok(false) => break true,
                Err(_) => {
                    has_missed = true;
                    round_trips.doubt();
                    break false;
                }
            }
        };
    }
}

/// Probes the agent and PostgreSQL at once. The agent's answer is enough. PostgreSQL's answer does not count if another agent has taken over the
/// leader's address, because it would come from that agent's server.
async fn ask(
    client: &dyn Peers,
    line: &mut dyn Connection,
    leader: &MonitoredLeader,
    time_limit: Duration,
) -> ProbeResult {
    let agent = async {
        match tokio::time::timeout(time_limit, line.answers()).await {
            Ok(true) => Some(ProbeResult::Agent),
            Ok(false) if line.is_taken() => Some(ProbeResult::Nothing),
            Ok(false) | Err(_) => None,
        }
    };
    let server = async {
        let asking = client.server_answers(leader.conn_url.as_deref().unwrap_or_default());
        match tokio::time::timeout(time_limit, asking).await {
            Ok(true) => ProbeResult::Server,
            Ok(false) => ProbeResult::Refused,
            Err(_) => ProbeResult::Nothing,
        }
    };
    let (mut agent, mut server) = (std::pin::pin!(agent), std::pin::pin!(server));
    tokio::select! {
        biased;
        said = &mut agent => match said {
            Some(answer) => answer,
            None => server.await,
        },
        // Wait for the agent too, because it may answer slightly later than an open or closed port.
        answer = &mut server => agent.await.unwrap_or(answer),
    }
}
