//! Monitors the leader while this node is a standby that could replace it before its lease ends. The leader's agent sends a heartbeat twice a second
//! over a persistent connection. If the heartbeats stop, both its agent and its PostgreSQL are probed. If they say that the leader does not serve,
//! this standby tries whether it is better off.
//!
//! This module only listens. The core decides what silence means (`ha::election::takeover`).

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{FutureExt as _, LocalBoxFuture, OptionFuture};
use howdah_core::ha::observation::Silence;
use howdah_core::leader_failure::{FailureReport, LeaderFailure};
use howdah_core::types::{MemberName, Moment};
use howdah_support::clock;
use tokio::sync::watch;

use super::stall_monitor::Probe;
use super::update;
use crate::agent::distance::RoundTrips;
use crate::peers::{Address, Connection, Peers};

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

/// How long after its last heartbeat a leader that may only be busy is spared new connections to its agent.
const SPARING_TIME: Duration = Duration::from_secs(3);
/// For how long after the last heartbeat of a throttled leader its kernel may answer for it. Its agent was seen to wait 3.7 s for a processor.
const THROTTLED_TIME: Duration = Duration::from_secs(6);
/// A connection counts as forgotten if a heartbeat is still missing on it this long after a new connection has worked.
const LATE_HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The longest time that a leader gets to recover after this standby's own disk has stalled.
const SHARED_STALL_GRACE: Duration = Duration::from_secs(3);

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
    failure_report: watch::Receiver<Option<(MemberName, FailureReport)>>,
    forgotten: watch::Receiver<Option<SilentConnection>>,
}

/// The channels on which the task publishes its findings.
struct Findings {
    silence: watch::Sender<Option<Silence>>,
    /// What the last heartbeat has said.
    failure: watch::Sender<Option<(MemberName, LeaderFailure)>>,
    forgotten: watch::Sender<Option<SilentConnection>>,
}

impl LeaderMonitor {
    pub fn new(client: Rc<dyn Peers>, probe: Rc<dyn Probe>, round_trips: RoundTrips) -> Self {
        let (target, watched) = watch::channel(None);
        let (said, silence) = watch::channel(None);
        let (lost, forgotten) = watch::channel(None);
        let ((failure, reported), (confirmed, failure_report)) =
            (watch::channel(None), watch::channel(None));
        tokio::task::spawn_local(confirm(probe, reported, confirmed));
        let findings = Findings {
            failure,
            silence: said,
            forgotten: lost,
        };
        tokio::task::spawn_local(listen(client, round_trips, watched, findings));
        LeaderMonitor {
            target,
            silence,
            failure_report,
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

    /// See [`howdah_core::leader_failure::FailureReports::leader`].
    pub fn failure_report(&self) -> Option<(MemberName, FailureReport)> {
        self.failure_report.borrow().clone()
    }

    /// Resolves when the leader's silence or the failure report on it changes.
    pub async fn changed(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.silence.changed() => {}
            Ok(()) = self.failure_report.changed() => {}
            else => std::future::pending().await,
        }
    }
}

/// Passes the leader's failure on once it is known whether this standby has it too. One that has may still stop receiving for another.
async fn confirm(
    probe: Rc<dyn Probe>,
    mut reported: watch::Receiver<Option<(MemberName, LeaderFailure)>>,
    confirmed: watch::Sender<Option<(MemberName, FailureReport)>>,
) {
    loop {
        update(&confirmed, None);
        let (report, since) = (reported.borrow_and_update().clone(), clock::now());
        let trial = async {
            let (leader, failure) = report?;
            let is_shared = !probe.is_spared(failure).await;
            if is_shared {
                tracing::warn!(
                    "{leader} does not serve, because {failure}, and this member is no better off"
                );
            }
            // All volumes may have stalled together, and the leader's may be the last to come back.
            tokio::time::sleep((clock::now().since(since) * 4).min(SHARED_STALL_GRACE)).await;
            Some((
                leader,
                FailureReport {
                    failure,
                    since,
                    is_shared,
                },
            ))
        };
        let changed = tokio::select! {
            biased;
            changed = reported.changed() => changed,
            failure_report = trial => {
                update(&confirmed, failure_report);
                reported.changed().await
            }
        };
        if changed.is_err() {
            return;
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
        update(&findings.failure, None);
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
    /// The kernel of a throttled leader has answered.
    Kernel,
    /// The leader's agent answers.
    Agent,
    /// The leader's PostgreSQL answers.
    Server,
    /// The leader's host refuses the connection, so the host is up and PostgreSQL is not.
    Refused,
    Nothing,
}

/// The wait for a heartbeat. It returns the connection, and whether that is still open.
type NextBeat = LocalBoxFuture<'static, (Box<dyn Connection>, bool)>;

fn next_beat(mut line: Box<dyn Connection>) -> NextBeat {
    async move {
        let is_open = line.beats().await;
        (line, is_open)
    }
    .boxed_local()
}

async fn report_if_forgotten(
    overdue: NextBeat,
    leader: Address,
    forgotten: watch::Sender<Option<SilentConnection>>,
) {
    if tokio::time::timeout(LATE_HEARTBEAT_TIMEOUT, overdue)
        .await
        .is_err()
    {
        forgotten.send_replace(Some(SilentConnection {
            leader,
            at: clock::now(),
        }));
    }
}

async fn hear(
    client: &dyn Peers,
    round_trips: &RoundTrips,
    leader: &MonitoredLeader,
    findings: &Findings,
) -> ! {
    let new_line = || client.connection(&leader.member, Some(HEARTBEAT_INTERVAL));
    let mut line = new_line();
    let silence = &findings.silence;
    let (mut heard, mut gone) = (clock::now(), false);
    // A busy leader sends a late heartbeat sooner than it completes a handshake, so its connection is kept.
    let mut overdue: Option<NextBeat> = None;
    let mut excused_until = None;
    loop {
        let name = &leader.member.name;
        let time_limit = match gone {
            // PostgreSQL answers after two round trips.
            true => PROBE_TIMEOUT_AFTER_CLOSE + round_trips.to(name) * 2,
            false => round_trips.timeout(name, PROBE_TIMEOUT),
        };
        // Handshakes would make a busy agent later still. They can wait while its PostgreSQL is just as slow.
        let may_be_busy = overdue.is_some() && clock::now().since(heard) < SPARING_TIME;
        let is_excused = overdue.is_some() && Some(clock::now()) < excused_until;
        let probing = async {
            if is_excused
                && tokio::time::timeout(time_limit, client.kernel_answers(&leader.member)).await
                    == Ok(true)
            {
                return ProbeResult::Kernel;
            }
            let server = client.server_answers(leader.conn_url.as_deref().unwrap_or_default());
            match may_be_busy && tokio::time::timeout(time_limit, server).await.is_err() {
                true => ProbeResult::Nothing,
                false => ask(client, &mut *line, leader, time_limit).await,
            }
        };
        let answer = tokio::select! {
            biased;
            Some((kept, is_open)) = OptionFuture::from(overdue.as_mut()) => {
                (line, overdue, gone) = (kept, None, !is_open);
                if gone {
                    continue;
                }
                ProbeResult::Agent
            }
            answer = probing => answer,
        };
        if let Some(overdue) = overdue.take_if(|_| answer == ProbeResult::Agent) {
            tokio::task::spawn_local(report_if_forgotten(
                overdue,
                leader.member.clone(),
                findings.forgotten.clone(),
            ));
        }
        match answer {
            ProbeResult::Agent | ProbeResult::Server | ProbeResult::Kernel => {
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
        (line, gone) = loop {
            update(
                &findings.failure,
                line.failure().map(|it| (name.clone(), it)),
            );
            excused_until = line.is_throttled().then(|| heard + THROTTLED_TIME);
            let mut beat = next_beat(line);
            match tokio::time::timeout(HEARTBEAT_TIMEOUT + round_trips.to(name), &mut beat).await {
                Ok((open, true)) => (line, heard) = (open, clock::now()),
                Ok((closed, false)) => break (closed, true),
                Err(_) => {
                    overdue = Some(beat);
                    round_trips.doubt();
                    break (new_line(), false);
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
