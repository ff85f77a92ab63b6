//! Logs each wait for a lock that outlasts `deadlock_timeout`. PostgreSQL's `log_lock_waits` would add the statement, with any password in it.

use std::collections::BTreeSet;
use std::time::Duration;

use howdah_core::types::PgState;
use howdah_member::task::{Next, Task};
use howdah_postgres::inspection::lock_waits::{self, Wait};
use howdah_view::node::NodeView;

use super::kept_session::KeptSession;
use crate::host::tasks::Context;

const INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failure, because the server logs every refused login.
const RETRY_DELAY: Duration = Duration::from_secs(20);

pub(super) fn start(context: &Context, session: KeptSession) {
    let version = |view: &NodeView| {
        let server = view
            .postgres
            .as_ref()
            .filter(|_| view.state == PgState::Running);
        server.map(|it| it.server_version)
    };
    let mut logged = BTreeSet::new();
    context.start(Task::LOCK_WAITS, version, async move |context| {
        let Some(version) = version(&context.view.borrow()) else {
            return Ok(Next::Turn);
        };
        let query = async |session: &_| lock_waits::unlogged(session, version).await;
        let waits = match session.run(&context.settings(), query).await {
            Ok(waits) => waits,
            // The loop reports what is wrong with the server itself.
            Err(error) => {
                tracing::debug!("cannot look for lock waits: {error}");
                return Ok(Next::After(RETRY_DELAY));
            }
        };
        let identity = |it: &Wait| (it.pid, it.since.clone(), it.object.clone());
        for wait in waits.iter().filter(|it| !logged.contains(&identity(it))) {
            tracing::info!("{wait}");
        }
        logged = waits.iter().map(identity).collect();
        Ok(Next::After(INTERVAL))
    });
}
