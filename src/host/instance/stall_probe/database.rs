//! Tries whether the application's database can be opened. The agent's own sessions are in another one.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::leader_failure::LeaderFailure;
use howdah_core::types::Moment;
use howdah_postgres::sql::{SqlError, Target};
use howdah_support::clock;
use tokio::task::JoinSet;

use super::{Plan, Subject};

/// Each login costs the server a process.
const INTERVAL: Duration = Duration::from_secs(5);
/// A failure is tried again before it is reported.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct DatabaseCheck {
    login: JoinSet<Option<bool>>,
    began: Option<Moment>,
    failures: u32,
    was_open: bool,
}

impl DatabaseCheck {
    /// Returns the last result, and begins the next login when it is due.
    pub(super) fn failure(&mut self, subject: &Subject) -> Option<LeaderFailure> {
        if subject.postmaster.is_none() {
            *self = DatabaseCheck::default();
            return None;
        }
        if let Some(Ok(found)) = self.login.try_join_next() {
            self.was_open = found == Some(false);
            self.failures = if found == Some(true) {
                self.failures + 1
            } else {
                0
            };
        }
        let (now, pause) = (
            clock::now(),
            if matches!(self.failures, 1..=3) {
                RETRY_INTERVAL
            } else {
                INTERVAL
            },
        );
        if self.login.is_empty() && now.since(*self.began.get_or_insert(now)) >= pause {
            self.began = Some(now);
            self.login
                .spawn_local(is_broken(subject.plan.clone(), self.was_open));
        }
        (self.failures > 1).then_some(LeaderFailure::DatabaseBroken)
    }
}

/// Returns `None` if that cannot be told, as for a database that is dropped, closed or locked. `was_open` saves the look at the catalogue.
pub(super) async fn is_broken(plan: Arc<Plan>, was_open: bool) -> Option<bool> {
    let database = &plan.bootstrap.application.as_ref()?.database;
    let mut target = Target::local(&plan.effective.settings).named("Patroni login check");
    if plan
        .known_names
        .as_ref()
        .is_some_and(|it| it.contains("event_triggers"))
    {
        target = target.without_triggers();
    }
    // A login to a database that is not open would be logged as an error each time.
    let is_open =
        "SELECT FROM pg_database WHERE datname = $1::text AND datallowconn AND datconnlimit <> -2";
    if !was_open {
        target
            .connect()
            .await
            .ok()?
            .query_one(is_open, &[database])
            .await
            .ok()?;
    }
    match target.database(database).connect().await {
        Ok(_) => Some(false),
        Err(error) => is_damage(&error).then_some(true),
    }
}

/// PostgreSQL reports missing files of a database as 3D000 or 22023.
fn is_damage(error: &SqlError) -> bool {
    error.code().is_some_and(|code| {
        matches!(code, "3D000" | "22023" | "42501")
            || code.starts_with("58")
            || code.starts_with("XX")
    })
}
