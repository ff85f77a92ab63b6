//! Ends the sessions whose client's host has stopped answering, so that their locks are released. The server's keepalive settings give the time
//! limit, which the kernel itself applies only to idle connections (`howdah_support::silent_peers`).

use std::time::Duration;

use howdah_config::value;
use howdah_postgres::files::params::Parameters;
use howdah_postgres::upkeep::idle;
use howdah_support::clock;
use howdah_support::silent_peers::{Keepalive, LOOK_INTERVAL, SilentPeers};
use tokio::sync::watch;

use super::Context;

fn limit(parameters: &Parameters) -> Option<Duration> {
    let [idle, interval, count] = Keepalive::PARAMETERS
        .map(|name| value::parse_int(&parameters.get(name)?.into(), Some("s")));
    Keepalive::read(idle?, interval?, count?).map(Keepalive::limit)
}

/// Runs until the agent ends.
pub(in crate::host) async fn end_sessions(
    mut parameters: watch::Receiver<Parameters>,
    context: Context,
) {
    let mut clients = SilentPeers::default();
    loop {
        let found = parameters.wait_for(|it| limit(it).is_some()).await;
        let Some(limit) = found.ok().and_then(|it| limit(&it)) else {
            return;
        };
        tokio::time::sleep_until(clock::beat(LOOK_INTERVAL)).await;
        let settings = context.settings();
        let silent = clients.look(settings.port, limit).await;
        match idle::end_lost(&settings, &silent).await {
            Ok(0) => {}
            Ok(count) => {
                tracing::info!("ended {count} sessions whose client's host does not answer")
            }
            Err(error) => tracing::warn!(
                "cannot end the sessions whose client's host does not answer: {error}"
            ),
        }
    }
}
