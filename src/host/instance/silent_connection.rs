//! Replaces a replication connection that a NAT or a firewall has forgotten.
//!
//! Neither end is told when that happens. PostgreSQL notices after a minute (`wal_receiver_timeout`), and commits that wait for this standby are
//! blocked meanwhile. The two agents share a connection of the same age. If that connection falls silent and the leader answers on a new one, the
//! replication connection is replaced too, unless data still arrives on it.

use std::time::Duration;

use howdah_peers::Client;
use howdah_postgres::Settings;
use howdah_postgres::process::{Postmaster, Process};
use howdah_postgres::promote::receivers;
use howdah_postgres::sql::{SqlError, Target};
use hyper::Method;
use rustix::process::Signal;
use serde_json::json;

pub(super) use howdah_member::agent::leadership::leader_monitor::SilentConnection;

/// How long to watch for incoming messages. A leader that writes sends one within this time.
const MESSAGE_TIMEOUT: Duration = Duration::from_millis(400);
/// How long the leader may take to close its end of the connection. A reachable leader answers at once.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The standby's side of its replication connection.
pub(in crate::host) struct ReceiverSide<'a> {
    pub(in crate::host) settings: &'a Settings,
    pub(in crate::host) postmaster: &'a Postmaster,
    /// The standby's `application_name`.
    pub(in crate::host) name: &'a str,
}

impl ReceiverSide<'_> {
    /// Closes both ends of the replication connection if it is silent too. PostgreSQL then opens a new one.
    pub(in crate::host) async fn replace(&self, client: &Client, forgotten: &SilentConnection) {
        match self.receives().await {
            Ok(false) => {}
            Ok(true) => return,
            Err(error) => return tracing::debug!("cannot check whether WAL is arriving: {error}"),
        }
        let leader = &forgotten.leader.name;
        tracing::info!(
            "the connections to {leader} have gone silent and new ones work: receiving WAL on a new one"
        );
        // The leader closes its end first, because that end holds the slot that the new connection needs.
        let client = crate::host::peers::only(client, &forgotten.leader);
        let body = json!({ "standby": self.name }).to_string();
        let url = &forgotten.leader.api_url;
        let call = client.call(
            Method::DELETE,
            url,
            "replication",
            Some(&body),
            DISCONNECT_TIMEOUT,
        );
        // If the call fails, the new connection is refused until PostgreSQL gives up the old one.
        match call.await {
            Ok(answer) if answer.status == 200 => {}
            Ok(answer) => tracing::warn!(
                "{leader} keeps its end of the old connection: it answers {}: {}",
                answer.status,
                answer.body
            ),
            Err(error) => tracing::warn!("{leader} keeps its end of the old connection: {error}"),
        }
        for receiver in receivers(self.postmaster) {
            end(&receiver);
        }
    }

    /// Whether a message arrives within `MESSAGE_TIMEOUT`. An idle leader sends nothing either, but reconnecting to it costs nothing.
    async fn receives(&self) -> Result<bool, SqlError> {
        let session = Target::local(self.settings).connect().await?;
        let last = "SELECT last_msg_receipt_time FROM pg_catalog.pg_stat_wal_receiver";
        let before = session.simple(last).await?;
        tokio::time::sleep(MESSAGE_TIMEOUT).await;
        // Without a receiver there is no connection to replace.
        Ok(before.is_empty() || session.simple(last).await? != before)
    }
}

fn end(receiver: &Process) {
    if let Err(error) = receiver.signal(Signal::TERM) {
        tracing::debug!("cannot end the WAL receiver: {error}");
    }
}
