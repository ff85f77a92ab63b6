//! Ends the sessions whose client's host has stopped answering, so that their locks are released. The server's keepalive settings give the time
//! limit, which the kernel itself applies only to idle connections (`howdah_support::silent_peers`).

use anyhow::Context as _;
use howdah_config::value;
use howdah_member::task::{Next, Task};
use howdah_postgres::files::params::Parameters;
use howdah_postgres::upkeep::idle;
use howdah_support::silent_peers::{Keepalive, LOOK_INTERVAL, SilentPeers};
use tokio::sync::watch;

use super::Context;

fn keepalive(parameters: &Parameters) -> Option<Keepalive> {
    let [idle, interval, count] = Keepalive::PARAMETERS
        .map(|name| value::parse_int(&parameters.get(name)?.into(), Some("s")));
    Keepalive::read(idle?, interval?, count?)
}

pub(in crate::host) fn start(context: &Context, parameters: watch::Receiver<Parameters>) {
    let mut clients = SilentPeers::default();
    context.start(
        Task::SILENT_CLIENTS,
        |_| Some(()),
        async move |context| {
            let Some(keepalive) = keepalive(&parameters.borrow()) else {
                return Ok(Next::Turn);
            };
            let settings = context.settings();
            let silent = clients.look(settings.port, keepalive).await;
            let ended = idle::end_lost(&settings, &silent).await;
            let count =
                ended.context("cannot end the sessions whose client's host does not answer")?;
            if count > 0 {
                tracing::info!("ended {count} sessions whose client's host does not answer");
            }
            Ok(Next::After(LOOK_INTERVAL))
        },
    );
}
