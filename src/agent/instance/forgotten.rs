//! Replaces a replication connection that a NAT or a firewall has forgotten.
//!
//! Neither end is told when that happens: PostgreSQL notices after a minute (`wal_receiver_timeout`), and commits that wait for this standby
//! stand still meanwhile. The members' agents speak over a connection of the same age. When that one falls silent and the leader answers on a
//! new one, the standby's is replaced, too, unless something still arrives on it.

use std::time::Duration;

use hyper::Method;
use rustix::process::Signal;
use serde_json::json;

use crate::peers::{Client, Sought};
use crate::postgres::Settings;
use crate::postgres::process::{Postmaster, Process};
use crate::postgres::promote::receivers;
use crate::postgres::sql::{SqlError, Target};
use crate::types::Moment;

/// A leader that writes sends within this time.
const LOOK: Duration = Duration::from_millis(400);
/// For the leader to let go of its end: it answers at once, or is not there.
const LIMIT: Duration = Duration::from_secs(2);

/// A kept connection to a leader that lives has gone silent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::agent) struct Forgotten {
    pub(in crate::agent) leader: Sought,
    pub(in crate::agent) api_url: String,
    /// When that was noticed.
    pub(in crate::agent) at: Moment,
}

/// The standby's side of its replication connection.
pub(in crate::agent) struct Receiving<'a> {
    pub(in crate::agent) settings: &'a Settings,
    pub(in crate::agent) postmaster: &'a Postmaster,
    /// The `application_name` under which it receives.
    pub(in crate::agent) name: &'a str,
}

impl Receiving<'_> {
    /// Ends both sides of the connection if nothing has arrived on it either; PostgreSQL opens another one.
    pub(in crate::agent) async fn replace(&self, client: &Client, forgotten: &Forgotten) {
        match self.receives().await {
            Ok(false) => {}
            Ok(true) => return,
            Err(error) => return tracing::debug!("nobody knows whether WAL arrives: {error}"),
        }
        let leader = &forgotten.leader.name;
        tracing::info!(
            "the connections to {leader} have gone silent and new ones work: receiving WAL on a new one"
        );
        // The leader lets go first: its end of the old connection holds the slot that the new one needs.
        let client = client.only(forgotten.leader.clone());
        let body = json!({ "standby": self.name }).to_string();
        let url = &forgotten.api_url;
        let call = client.call(Method::DELETE, url, "replication", Some(&body), LIMIT);
        // Then the new connection is refused until PostgreSQL gives the old one up.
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

    /// Whether something comes while this looks. An idle leader sends nothing either; it costs nothing to receive from it anew.
    async fn receives(&self) -> Result<bool, SqlError> {
        let session = Target::local(self.settings).connect().await?;
        let last = "SELECT last_msg_receipt_time FROM pg_catalog.pg_stat_wal_receiver";
        let before = session.simple(last).await?;
        tokio::time::sleep(LOOK).await;
        // Without a receiver there is no connection to replace.
        Ok(before.is_empty() || session.simple(last).await? != before)
    }
}

fn end(receiver: &Process) {
    if let Err(error) = receiver.signal(Signal::TERM) {
        tracing::debug!("cannot end the WAL receiver: {error}");
    }
}
