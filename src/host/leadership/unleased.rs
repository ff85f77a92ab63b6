//! Reaches a primary that runs without the leader key after a pause (`ha::writing::unleased`).

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use howdah_core::ha::observation::{Observation, Outcome, Position, PrimaryProbe};
use howdah_core::types::Lsn;
use howdah_member::peers::Address;
use howdah_peers::Client;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::wal::records::{self, Kind};
use hyper::Method;
use tokio::net::{TcpStream, lookup_host};

use crate::host::{Agent, Host};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses of a server, if every one of them refuses a connection.
async fn refusing(conn_url: &str) -> Option<Vec<SocketAddr>> {
    let server = Upstream::from_url(conn_url).ok()?;
    let port = server.port.parse().unwrap_or(5432);
    let addresses: Vec<SocketAddr> = lookup_host((server.host.as_str(), port))
        .await
        .ok()?
        .collect();
    for address in &addresses {
        let error = TcpStream::connect(address).await.err();
        error.filter(|error| error.kind() == ErrorKind::ConnectionRefused)?;
    }
    (!addresses.is_empty()).then_some(addresses)
}

impl Host {
    pub(in crate::host) async fn probe_primary(
        &self,
        agent: &Agent,
        conn_url: &str,
        obs: &Observation,
    ) -> PrimaryProbe {
        let probing = tokio::time::timeout(agent.budget(PROBE_TIMEOUT), refusing(conn_url));
        let Ok(Some(addresses)) = probing.await else {
            return PrimaryProbe::default();
        };
        let last = match obs.postgres.position {
            Some(Position::Standby {
                timeline: Some(timeline),
                replayed,
                ..
            }) => {
                // Any record after the replayed one would be read too.
                let limit = Lsn(replayed.0 + 1);
                let reading = move |wal| records::end_near(&wal, limit);
                self.with_wal(agent, timeline, reading)
                    .await
                    .flatten()
                    .filter(|end| end.reach == replayed)
            }
            Some(Position::Standby { .. } | Position::Primary { .. }) | None => None,
        };
        PrimaryProbe {
            is_refused: true,
            is_on_this_host: addresses.iter().all(|it| it.ip().is_loopback()),
            has_shut_down: last.is_some_and(|end| end.last.kind == Kind::ShutdownCheckpoint),
        }
    }
}

pub(in crate::host) async fn ask_to_step_down(
    client: Client,
    target: &Address,
    limit: Duration,
) -> Outcome {
    let name = &target.name;
    match client
        .call(Method::POST, &target.api_url, "demote", None, limit)
        .await
    {
        Ok(answer) if answer.status == 202 => Outcome::Done,
        Ok(answer) => {
            tracing::warn!(
                "{name} does not stop its primary on request: {} {}",
                answer.status,
                answer.body
            );
            Outcome::Refused
        }
        Err(error) => {
            tracing::warn!("{name} could not be asked to stop its primary: {error}");
            Outcome::Unknown
        }
    }
}
