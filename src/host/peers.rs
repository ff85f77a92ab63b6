//! Carries the loop's requests to other members over their REST APIs.

use std::io::ErrorKind;
use std::time::Duration;

use async_trait::async_trait;
use howdah_core::cluster::Grant;
use howdah_core::ha::observation::{Outcome, Peer};
use howdah_core::leader_failure::LeaderFailure;
use howdah_core::types::{Lsn, MemberName};
use howdah_member::agent::other_store;
use howdah_member::peers::{
    Address, Connection, FailsafePing, FailsafeRelease, ListedMember, Listing, Peers,
};
use howdah_peers::lifeline::End;
use howdah_peers::persistent::MonitoredPeer;
use howdah_peers::{Client, Duplicate, FailsafeError, INSTANCE_HEADER, Identity, Members};
use hyper::Method;
use tokio::net::TcpStream;

use super::leadership::unleased;

/// Returns a client that talks only to this member.
pub(super) fn only(client: &Client, to: &Address) -> Client {
    Members::new(client.clone(), &to.scope, to.system_ids.clone()).member(&to.name)
}

pub(super) struct RestPeers(pub(super) Client);

#[async_trait(?Send)]
impl Peers for RestPeers {
    async fn status(&self, of: &Address, limit: Duration) -> Peer {
        let members = Members::new(self.0.clone(), &of.scope, of.system_ids.clone());
        let mut replies = members.poll([(of.name.clone(), of.api_url.clone())], limit);
        let reply = replies.recv().await;
        reply.unwrap_or_else(|| Peer::silent(of.name.clone()))
    }

    async fn listing(&self, of: &Address, limit: Duration) -> Option<Listing> {
        let answer = only(&self.0, of)
            .call(Method::GET, &of.api_url, "cluster", None, limit)
            .await
            .ok()?;
        let document: serde_json::Value = serde_json::from_str(&answer.body).ok()?;
        // Patroni answers whichever cluster the request is meant for.
        if document["scope"].as_str().is_some_and(|it| it != of.scope) {
            return None;
        }
        let parse = |member: &serde_json::Value| {
            let listed = ListedMember {
                api_url: member["api_url"].as_str().map(str::to_owned),
                store_check: member["tags"][other_store::TAG].as_str().map(str::to_owned),
            };
            Some((MemberName::new(member["name"].as_str()?).ok()?, listed))
        };
        let members = document["members"].as_array()?;
        let instance = answer.headers.get(INSTANCE_HEADER);
        Some(Listing {
            members: members.iter().filter_map(parse).collect(),
            instance: instance.and_then(|it| it.to_str().ok()).map(str::to_owned),
        })
    }

    async fn ping(&self, to: &Address, limit: Duration) -> bool {
        self.0.ping(&to.api_url, limit).await
    }

    async fn ask_failsafe(
        &self,
        to: &Address,
        ping: &FailsafePing,
        limit: Duration,
    ) -> Result<Option<Lsn>, FailsafeError> {
        let body = howdah_peers::failsafe_text(ping);
        only(&self.0, to).agrees(&to.api_url, &body, limit).await
    }

    async fn release(
        &self,
        to: &Address,
        release: &FailsafeRelease,
        limit: Duration,
    ) -> Result<(), String> {
        let (client, body) = (only(&self.0, to), howdah_peers::release_text(release));
        let call = client.call(Method::DELETE, &to.api_url, "failsafe", Some(&body), limit);
        call.await.map(drop).map_err(|error| error.to_string())
    }

    fn new_leadership(&self) -> String {
        format!("{:032x}", rand::random::<u128>())
    }

    async fn ask_to_step_down(&self, to: &Address, limit: Duration) -> Outcome {
        unleased::ask_to_step_down(only(&self.0, to), to, limit).await
    }

    async fn extend_lease(
        &self,
        api_url: &str,
        instance: &str,
        generation: u64,
        limit: Duration,
    ) -> Result<Grant, String> {
        self.0
            .extend_lease(api_url, instance, generation, limit)
            .await
    }

    async fn find_duplicate(
        &self,
        at: &Address,
        instance: &str,
        limit: Duration,
    ) -> Option<Duplicate> {
        let me = Identity {
            name: &at.name,
            scope: &at.scope,
            instance,
        };
        self.0
            .find_duplicate(&at.api_url, &me, &at.system_ids, limit)
            .await
    }

    fn connection(&self, to: &Address, every: Option<Duration>) -> Box<dyn Connection> {
        let client = only(&self.0, to);
        Box::new(RestConnection(match every {
            Some(every) => MonitoredPeer::with_heartbeat_interval(client, &to.api_url, every),
            None => MonitoredPeer::new(client, &to.api_url),
        }))
    }

    async fn server_answers(&self, conn_url: &str) -> bool {
        let Some((host, port)) = howdah_peers::address_of(conn_url) else {
            return std::future::pending().await;
        };
        match howdah_postgres::sql::probe::await_answer(&host, port.unwrap_or(5432)).await {
            Ok(()) => true,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => false,
            // A network failure does not show whether the server is running.
            Err(_) => std::future::pending().await,
        }
    }

    async fn kernel_answers(&self, of: &Address) -> bool {
        match howdah_peers::address_of(&of.api_url) {
            Some((host, Some(port))) => TcpStream::connect((host.as_str(), port)).await.is_ok(),
            Some((_, None)) | None => false,
        }
    }

    async fn watch_container(
        &self,
        of: &Address,
        session: &str,
        watching: &dyn Fn(),
        round_trip: &dyn Fn() -> Duration,
    ) -> Result<(), String> {
        let line = only(&self.0, of).lifeline(&of.api_url, session).await?;
        watching();
        match line.end(round_trip).await {
            End::Death => Ok(()),
            End::Lost(why) => Err(why),
        }
    }
}

struct RestConnection(MonitoredPeer);

#[async_trait(?Send)]
impl Connection for RestConnection {
    async fn answers(&mut self) -> bool {
        self.0.answers().await
    }

    fn is_taken(&self) -> bool {
        self.0.is_taken()
    }

    async fn beats(&mut self) -> bool {
        self.0.beats().await
    }

    fn failure(&self) -> Option<LeaderFailure> {
        self.0.failure
    }

    fn is_throttled(&self) -> bool {
        self.0.is_throttled
    }
}

#[cfg(test)]
mod tests {
    use howdah_core::ha::observation::Silence;
    use howdah_core::types::MemberName;
    use howdah_member::agent::leadership::leader_monitor::{LeaderMonitor, MonitoredLeader};
    use howdah_peers::ClientSettings;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::task::LocalSet;

    use super::*;

    fn leader(api: &str, server: &str) -> MonitoredLeader {
        MonitoredLeader {
            member: Address {
                scope: "demo".to_owned(),
                name: MemberName::new("a").unwrap(),
                api_url: format!("http://{api}/patroni"),
                system_ids: Vec::new(),
            },
            conn_url: Some(format!("postgres://{server}/postgres")),
        }
    }

    async fn port() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    /// Waits until the monitor's report of the leader satisfies `wanted`.
    async fn says(leader_monitor: &mut LeaderMonitor, wanted: impl Fn(Option<&Silence>) -> bool) {
        let notified = async {
            while !wanted(leader_monitor.silence().as_ref()) {
                leader_monitor.changed().await;
            }
        };
        let notified = tokio::time::timeout(Duration::from_secs(10), notified).await;
        assert!(notified.is_ok(), "it says something else");
    }

    #[tokio::test]
    async fn one_that_is_gone_is_told_from_one_that_stands_still() {
        let test = async {
            let client = Client::new(&ClientSettings::default()).unwrap();
            let mut leader_monitor = LeaderMonitor::new(
                std::rc::Rc::new(RestPeers(client)),
                std::rc::Rc::new(crate::host::instance::stall_probe::LocalProbe::default()),
                Default::default(),
            );
            let (api, api_address) = port().await;
            let (server, server_address) = port().await;
            leader_monitor.listen_to(Some(leader(&api_address, &server_address)));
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
            leader_monitor.listen_to(None);
            says(&mut leader_monitor, |silence| silence.is_none()).await;
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn another_clusters_member_at_its_address_is_silence() {
        let test = async {
            let client = Client::new(&ClientSettings::default()).unwrap();
            let mut leader_monitor = LeaderMonitor::new(
                std::rc::Rc::new(RestPeers(client)),
                std::rc::Rc::new(crate::host::instance::stall_probe::LocalProbe::default()),
                Default::default(),
            );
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
            leader_monitor.listen_to(Some(leader(&api_address, &server_address)));
            says(&mut leader_monitor, |silence| {
                silence.is_some_and(|it| !it.gone)
            })
            .await;
        };
        LocalSet::new().run_until(test).await;
    }
}
