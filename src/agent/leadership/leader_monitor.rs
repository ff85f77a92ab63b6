//! Monitors the leader while this node is a standby that could replace it before its lease ends. The leader's agent sends a heartbeat twice a second
//! over a persistent connection. If the heartbeats stop, both its agent and its PostgreSQL are probed.
//!
//! This module only listens. The core decides what silence means (`ha::takeover`).

use std::convert::Infallible;
use std::io::ErrorKind;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::clock;
use crate::cluster::Member;
use crate::ha::observation::Silence;
use crate::peers::persistent::MonitoredPeer;
use crate::peers::{Client, ExpectedIdentity, Members, address_of};

use crate::agent::instance::silent_connection::SilentConnection;

/// The interval between the leader's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(512);
/// How long a heartbeat may take to arrive before the leader is probed.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(512 + 128);
/// How long the leader may take to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// The time to answer after the leader's connection was closed. It is short because a host that went down with the process sends no refusal.
const PROBE_TIMEOUT_AFTER_CLOSE: Duration = Duration::from_millis(100);
/// The pause between two probes of a silent leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The leader that is monitored.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MonitoredLeader {
    member: ExpectedIdentity,
    api_url: String,
    /// Host and port of its PostgreSQL.
    server: Option<(String, u16)>,
}

impl MonitoredLeader {
    fn of(leader: &Member, members: &Members) -> Option<MonitoredLeader> {
        let server = leader.conn_url.as_deref().and_then(address_of);
        Some(MonitoredLeader {
            member: members.expected_identity(&leader.name),
            api_url: leader.api_url.clone()?,
            server: server.map(|(host, port)| (host, port.unwrap_or(5432))),
        })
    }
}

/// The handle of the task that monitors the leader. Dropping it ends the task.
pub(in crate::agent) struct LeaderMonitor {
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
    pub(in crate::agent) fn new(client: Client) -> Self {
        let (target, watched) = watch::channel(None);
        let (said, silence) = watch::channel(None);
        let (lost, forgotten) = watch::channel(None);
        let findings = Findings {
            silence: said,
            forgotten: lost,
        };
        tokio::spawn(listen(client, watched, findings));
        LeaderMonitor {
            target,
            silence,
            forgotten,
        }
    }

    /// Returns a channel that reports when the persistent connection falls silent while the leader answers on a new one.
    pub(in crate::agent) fn forgotten(&self) -> watch::Receiver<Option<SilentConnection>> {
        self.forgotten.clone()
    }

    /// Sets the leader to monitor. With `None`, the task is idle.
    pub(in crate::agent) fn listen_to(&self, leader: Option<&Member>, members: &Members) {
        let target = leader.and_then(|leader| MonitoredLeader::of(leader, members));
        self.target.send_if_modified(|now| {
            let changed = *now != target;
            *now = target;
            changed
        });
    }

    /// Returns the leader's current silence, or `None` if it answers or is not monitored.
    pub(in crate::agent) fn silence(&self) -> Option<Silence> {
        self.silence.borrow().clone()
    }

    /// Resolves when the leader falls silent or answers again.
    pub(in crate::agent) async fn changed(&mut self) {
        if self.silence.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn listen(
    client: Client,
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
                never = hear(&client, &leader, &findings) => match never {},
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

async fn hear(client: &Client, leader: &MonitoredLeader, findings: &Findings) -> Infallible {
    let client = client.only(leader.member.clone());
    let mut line =
        MonitoredPeer::with_heartbeat_interval(client, &leader.api_url, HEARTBEAT_INTERVAL);
    let silence = &findings.silence;
    let (mut heard, mut gone) = (clock::now(), false);
    // Whether the last connection fell silent without being closed.
    let mut has_missed = false;
    loop {
        let time_limit = if gone {
            PROBE_TIMEOUT_AFTER_CLOSE
        } else {
            PROBE_TIMEOUT
        };
        let answer = ask(&mut line, leader, time_limit).await;
        if answer == ProbeResult::Agent && std::mem::take(&mut has_missed) {
            findings.forgotten.send_replace(Some(SilentConnection {
                leader: leader.member.clone(),
                api_url: leader.api_url.clone(),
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
                silence.send_if_modified(|said| {
                    let changed = *said != now;
                    *said = now;
                    changed
                });
            }
        }
        if answer != ProbeResult::Agent {
            tokio::time::sleep(PROBE_INTERVAL).await;
            continue;
        }
        // Listen until the leader misses a heartbeat or the connection is closed.
        gone = loop {
            match tokio::time::timeout(HEARTBEAT_TIMEOUT, line.beats()).await {
                Ok(true) => heard = clock::now(),
                Ok(false) => break true,
                Err(_) => {
                    has_missed = true;
                    break false;
                }
            }
        };
    }
}

/// Probes the agent and PostgreSQL at once. The agent's answer is enough. PostgreSQL's answer does not count if another agent has taken over the
/// leader's address, because it would come from that agent's server.
async fn ask(
    line: &mut MonitoredPeer,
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
        let asking = server_answers(leader.server.as_ref());
        let answer = tokio::time::timeout(time_limit, asking).await;
        answer.unwrap_or(ProbeResult::Nothing)
    };
    let (mut agent, mut server) = (std::pin::pin!(agent), std::pin::pin!(server));
    tokio::select! {
        said = &mut agent => match said {
            Some(answer) => answer,
            None => server.await,
        },
        // Wait for the agent too, because it may answer slightly later than an open or closed port.
        answer = &mut server => agent.await.unwrap_or(answer),
    }
}

/// Probes PostgreSQL with an SSL request, which it answers even when it is busy (PostgreSQL documentation, "Message Flow").
async fn server_answers(address: Option<&(String, u16)>) -> ProbeResult {
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
    let Some((host, port)) = address else {
        return std::future::pending().await;
    };
    let asked = async {
        let mut stream = TcpStream::connect((host.as_str(), *port)).await?;
        stream.write_all(&SSL_REQUEST).await?;
        stream.read_u8().await
    };
    match asked.await {
        Ok(_) => ProbeResult::Server,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => ProbeResult::Refused,
        // A network failure does not show whether the server is running.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::peers::ClientSettings;
    use crate::types::{MemberName, Role};

    fn leader(api: &str, server: &str) -> Member {
        Member {
            api_url: Some(format!("http://{api}/patroni")),
            conn_url: Some(format!("postgres://{server}/postgres")),
            role: Some(Role::Primary),
            ..Member::unknown(MemberName::new("a").unwrap())
        }
    }

    async fn port() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    /// Waits until the monitor's report of the leader satisfies `wanted`.
    async fn says(leader_monitor: &mut LeaderMonitor, wanted: impl Fn(Option<&Silence>) -> bool) {
        let notified = leader_monitor
            .silence
            .wait_for(|silence| wanted(silence.as_ref()));
        let notified = tokio::time::timeout(Duration::from_secs(10), notified).await;
        assert!(
            notified.is_ok_and(|notified| notified.is_ok()),
            "it says something else"
        );
    }

    #[tokio::test]
    async fn one_that_is_gone_is_told_from_one_that_stands_still() {
        let client = Client::new(&ClientSettings::default()).unwrap();
        let members = Members::new(client.clone(), "demo", Vec::new());
        let mut leader_monitor = LeaderMonitor::new(client);
        let (api, api_address) = port().await;
        let (server, server_address) = port().await;
        leader_monitor.listen_to(Some(&leader(&api_address, &server_address)), &members);
        // Both accept connections, and answer nothing.
        says(&mut leader_monitor, |silence| {
            silence.is_some_and(|it| !it.gone)
        })
        .await;
        // PostgreSQL answers, the agent does not.
        let (mut asked, _) = server.accept().await.unwrap();
        asked.write_all(b"N").await.unwrap();
        drop((api, server));
        says(&mut leader_monitor, |silence| {
            silence.is_some_and(|it| it.gone)
        })
        .await;
        leader_monitor.listen_to(None, &members);
        says(&mut leader_monitor, |silence| silence.is_none()).await;
    }

    #[tokio::test]
    async fn another_clusters_member_at_its_address_is_silence() {
        let client = Client::new(&ClientSettings::default()).unwrap();
        let members = Members::new(client.clone(), "demo", Vec::new());
        let mut leader_monitor = LeaderMonitor::new(client);
        let (api, api_address) = port().await;
        let (server, server_address) = port().await;
        let answer = |listener: TcpListener, answer: &'static str| async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _asked = stream.read(&mut [0; 1024]).await;
                let _gone = stream.write_all(answer.as_bytes()).await;
            }
        };
        let status = r#"{"patroni": {"scope": "other", "name": "a"}}"#;
        let status: &'static str = format!("HTTP/1.0 200 OK\r\n\r\n{status}").leak();
        tokio::spawn(answer(api, status));
        tokio::spawn(answer(server, "N"));
        leader_monitor.listen_to(Some(&leader(&api_address, &server_address)), &members);
        says(&mut leader_monitor, |silence| {
            silence.is_some_and(|it| !it.gone)
        })
        .await;
    }
}
