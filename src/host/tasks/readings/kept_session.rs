//! The one session in which the readings are taken, lock waits are looked for and `patronictl activity` is answered.
//!
//! It stays open, because it is needed most when the server has no connection left.

use std::rc::Rc;
use std::sync::Arc;

use howdah_member::task::Task;
use howdah_postgres::Settings;
use howdah_postgres::inspection::activity;
use howdah_postgres::sql::{Session, SqlError, Target};
use howdah_view::readings::{ActivityReply, ActivityRequests};
use tokio::sync::{Mutex, mpsc};

use crate::host::tasks::Context;

/// Its queries read only catalogs, which a `VACUUM FULL` may lock for long.
const NO_WAITING_SQL: &str = "SET lock_timeout = '100ms'";
const MAX_WAITING_CALLERS: usize = 64;

#[derive(Clone, Default)]
pub(super) struct KeptSession(Rc<Mutex<Option<Session>>>);

impl KeptSession {
    /// Runs `work` in the session, which is opened if there is none.
    pub(super) async fn run<T>(
        &self,
        settings: &Settings,
        work: impl AsyncFnOnce(&Session) -> Result<T, SqlError>,
    ) -> Result<T, SqlError> {
        let mut kept = self.0.lock().await;
        let session = match kept.take().filter(|it| !it.is_closed()) {
            Some(session) => session,
            None => {
                let target = Target::local(settings).named("Patroni metrics");
                let session = target.connect().await?;
                session.execute(NO_WAITING_SQL).await?;
                session
            }
        };
        let outcome = work(&session).await;
        // An error with a code is the server's answer, so the session is still of use.
        let is_usable = !outcome.as_ref().is_err_and(|it| it.code().is_none());
        // During a move the agent's database is template1, where a session that stayed would block CREATE DATABASE.
        if is_usable && settings.database != "template1" {
            *kept = Some(session);
        }
        outcome
    }

    /// Starts the task that answers requests for the server's activity. Callers that wait together share one answer.
    pub(super) fn serve_activity(self, context: &Context) -> ActivityRequests {
        let (sender, mut requests) = mpsc::channel::<ActivityReply>(MAX_WAITING_CALLERS);
        context.start_worker(Task::ACTIVITY, async move |context| {
            let mut callers = Vec::new();
            while requests.recv_many(&mut callers, MAX_WAITING_CALLERS).await > 0 {
                let found = self.run(&context.settings(), activity::query).await;
                let found = found.map(Arc::new).map_err(|error| error.to_string());
                for caller in callers.drain(..) {
                    let _gone = caller.send(found.clone()).is_err();
                }
            }
        });
        ActivityRequests(sender)
    }
}
