//! Renews the pools whose sessions would begin with other settings now, such as after `ALTER ROLE … SET` or an upgrade.
//!
//! A server connection keeps the settings of its login, and PgBouncer gives every new client the time zone and the version that the pool's first
//! connection reported. `RECONNECT` ends both. It closes a connection only once its client has given it back.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_postgres::sql::quote_identifier;
use howdah_postgres::upkeep::pooler::Sessions;
use howdah_support::clock;
use tokio::sync::Notify;

use super::console::{Console, Pool};

/// The pause before a database is tried again whose login did not finish. Each attempt holds up the other logins for a second.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// The sessions whose pools have yet to be renewed.
#[derive(Default)]
pub(super) struct Outdated {
    sessions: RefCell<BTreeSet<Sessions>>,
    /// Counts the additions.
    changes: Cell<u64>,
    retry_at: Cell<Option<Moment>>,
    news: Notify,
}

impl Outdated {
    pub(super) fn add(&self, changed: impl Iterator<Item = Sessions>) {
        for sessions in changed {
            self.sessions.borrow_mut().insert(sessions);
            self.changes.update(|it| it + 1);
            self.retry_at.set(None);
            self.news.notify_one();
        }
    }

    pub(super) async fn added(&self) {
        self.news.notified().await;
    }

    /// Reconnects the databases that have an outdated pool. It may be cancelled, and the caller restores PgBouncer's limits afterwards.
    pub(super) async fn renew(&self, console: &mut Console) -> anyhow::Result<()> {
        let wanted = self.sessions.borrow().clone();
        let changes = self.changes.get();
        if wanted.is_empty() || self.retry_at.get().is_some_and(|it| clock::now() < it) {
            return Ok(());
        }
        let mut pools = console.all_pools().await?;
        if pools
            .iter()
            .any(|pool| wanted.iter().any(|it| covers(it, pool)))
        {
            console.stop_logins().await?;
            pools = console.all_pools().await?;
        }
        let outdated = pools
            .iter()
            .filter(|pool| wanted.iter().any(|it| covers(it, pool)));
        let mut left = BTreeSet::new();
        for database in BTreeSet::from_iter(outdated.map(|it| it.database.clone())) {
            // A database whose name is not UTF-8 is reconnected with all others.
            let command = database.as_deref().map_or("RECONNECT".to_owned(), |name| {
                format!("RECONNECT {}", quote_identifier(name))
            });
            let whole = Sessions {
                role: None,
                database,
            };
            // The router holds up logins while the server is nearly full, and closing one would make PgBouncer refuse that pool's clients.
            if pools
                .iter()
                .any(|it| it.is_logging_in && covers(&whole, it))
            {
                left.insert(whole);
            } else {
                console.run(&command).await?;
            }
        }
        // After a further change, the next call starts over.
        if changes == self.changes.get() {
            self.retry_at.set(Some(clock::now() + RETRY_DELAY));
            self.sessions.replace(left);
        }
        Ok(())
    }
}

fn covers(sessions: &Sessions, pool: &Pool) -> bool {
    let fits = |wanted: &Option<String>, name| wanted.is_none() || wanted == name;
    fits(&sessions.role, &pool.role) && fits(&sessions.database, &pool.database)
}
