//! `consumers_wait_for_standbys`: keeps the consumer of a logical slot from getting a commit that the next leader lacks. It would ask that leader
//! to begin at a later position, and skip the commits before it without an error.
//!
//! PostgreSQL waits for the standbys in `synchronized_standby_slots` only on slots with the option `failover`, so the primary sets it on each.

use std::rc::Rc;
use std::time::Duration;

use howdah_core::slots::PresentSlot;
use howdah_postgres::Settings;
use howdah_postgres::sql::{SqlError, Target};
use tokio::time::{sleep, timeout};

use super::{Host, STATEMENTS_TIMEOUT};

/// The pause between looks at a slot whose consumer is being disconnected. It is shorter than a new login.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Host {
    /// Sets the option on those of the primary's permanent slots that lack it.
    pub(super) fn make_consumers_wait<'a>(
        &mut self,
        present: impl Iterator<Item = &'a PresentSlot>,
    ) {
        let is_wanted = self.dynamic.consumers_wait_for_standbys
            && self.instance.plan().effective.manages_awaited_slots
            && self.instance.version().at_least(17);
        if !is_wanted
            || self
                .slots
                .marking
                .as_ref()
                .is_some_and(|it| !it.is_finished())
        {
            return;
        }
        let permanent = self.logical_slots();
        let unmarked = present.filter(|it| {
            permanent.contains_key(&it.name) && !it.physical && !it.failover && !it.lost
        });
        let names: Vec<String> = unmarked.map(|it| it.name.clone()).collect();
        let (settings, refusals) = (
            self.instance.plan().effective.settings.clone(),
            Rc::clone(&self.slots.refusals),
        );
        let marking = |names: Vec<String>| async move {
            for name in names {
                let marked = timeout(STATEMENTS_TIMEOUT, mark(&settings, &name)).await;
                let Err(error) =
                    marked.unwrap_or(Err(SqlError::Timeout("wait for its consumer to leave")))
                else {
                    tracing::info!(
                        "the consumer of the logical slot {name} waits for the synchronous standbys"
                    );
                    continue;
                };
                let refusal = format!(
                    "the logical slot {name} does not wait for the standbys, so its consumer may skip changes after a failover: {error}"
                );
                if refusals.borrow_mut().insert(refusal.clone()) {
                    tracing::warn!("{refusal}");
                }
            }
        };
        self.slots.marking = (!names.is_empty()).then(|| tokio::task::spawn_local(marking(names)));
    }
}

/// Only a slot that is not in use can be altered, so a consumer that streams is disconnected once.
async fn mark(settings: &Settings, name: &str) -> Result<(), SqlError> {
    // Both connections come first, so that nobody is disconnected in vain.
    let replication = Target::local_replication(settings)
        .named("Patroni slots")
        .connect()
        .await?;
    let session = Target::local(settings)
        .named("Patroni slots")
        .connect()
        .await?;
    // A slot that is being created has no confirmed position, and a session that decodes by SQL lets go by itself.
    let ending = "SELECT active_pid, pg_catalog.pg_terminate_backend(active_pid) FROM pg_catalog.pg_replication_slots \
        WHERE slot_name = $1::text AND confirmed_flush_lsn IS NOT NULL AND active_pid IN (SELECT pid FROM pg_catalog.pg_stat_replication)";
    let holder = "SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::text AND active_pid = $2";
    for ended in session.query(ending, &[&name]).await? {
        tracing::warn!(
            "disconnecting the consumer of the logical slot {name} once, to make it wait for the standbys"
        );
        let pid: i32 = ended.get(0);
        while !session.query(holder, &[&name, &pid]).await?.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }
    // PostgreSQL allows only letters, digits and underscores in a slot's name.
    let altering = format!("ALTER_REPLICATION_SLOT \"{name}\" (FAILOVER true)");
    replication.simple(&altering).await.map(drop)
}
