//! Logical slots on standbys (spec/postgres-management.md §11.6, 11+). A slot is copied from the leader once ([`crate::wal::slot_copy`])
//! and then advanced in step with it, so that a consumer finds its slot after a failover. The callers decide when.

use std::collections::BTreeMap;

use howdah_core::slots::PresentSlot;
use howdah_core::types::{Lsn, PgVersion};

use crate::Settings;
use crate::control;
use crate::files::conninfo::Upstream;
use crate::sql::{Session, SqlError, Target};

/// Opens a session on the leader, with the rights to read its files. Fails if the server at that address belongs to another cluster.
pub(crate) async fn ask_leader(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
) -> Result<Session, SqlError> {
    let credentials = settings.rewind_credentials(version);
    Target::remote(leader, &settings.database, credentials)
        .of_system(control::system_id(settings).await)
        .connect()
        .await
}

/// Opens a session in which the slots of a database are advanced.
///
/// # Errors
/// [`SqlError`] if the connection fails.
pub async fn session_for_advancing(
    settings: &Settings,
    database: &str,
) -> Result<Session, SqlError> {
    // Decoding from the slot's position may take a long time.
    let session = Target::local(settings)
        .named("Patroni slots")
        .database(database)
        .statement_limit(None)
        .connect()
        .await?;
    // The server would log several lines for each slot in each cycle. Errors reach the caller.
    session.execute("SET log_min_messages = fatal").await?;
    Ok(session)
}

/// Advances the local copy of a logical slot of the session's database to `to`.
///
/// # Errors
/// [`SqlError`] if the statement fails. See also [`is_broken`].
pub async fn advance(session: &Session, name: &str, to: Lsn) -> Result<(), SqlError> {
    let statement = "SELECT pg_catalog.pg_replication_slot_advance(slot_name, $2::text::pg_lsn) FROM pg_catalog.pg_replication_slots \
                     WHERE slot_name = $1::text AND NOT active AND confirmed_flush_lsn <= $2::text::pg_lsn";
    session.query(statement, &[&name, &to.to_string()]).await?;
    Ok(())
}

/// Whether the error means that only a new copy of the slot helps: its WAL is gone (58P01), or it is invalidated (55000).
#[must_use]
pub fn is_broken(error: &SqlError) -> bool {
    matches!(error.code(), Some("58P01" | "55000"))
}

/// The `catalog_xmin` of each slot on the leader. Empty if the leader is in recovery.
///
/// # Errors
/// [`SqlError`] if the connection or the query fails.
pub async fn catalog_horizons(
    settings: &Settings,
    version: PgVersion,
    leader: &Upstream,
) -> Result<BTreeMap<String, Option<u32>>, SqlError> {
    let session = ask_leader(settings, version, leader).await?;
    let statement = "SELECT slot_name::text, catalog_xmin::text FROM pg_catalog.pg_replication_slots WHERE NOT pg_catalog.pg_is_in_recovery()";
    let rows = session.simple(statement).await?;
    let horizon = |row: Vec<Option<String>>| {
        let mut row = row.into_iter();
        Some((row.next()??, row.next()?.and_then(|xid| xid.parse().ok())))
    };
    Ok(rows.into_iter().filter_map(horizon).collect())
}

/// Tracks which copied slots a consumer could use after a failover (spec/ha.md §16.3). A new copy may need catalog rows that the leader has already
/// removed. It is ready once this member's standby feedback protects, on the leader, all catalog rows from the copy's `catalog_xmin` on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Readiness {
    /// The slots that are not ready. Each has its `catalog_xmin` on the leader, recorded once feedback has arrived there.
    waiting: BTreeMap<String, Option<u32>>,
    ready: std::collections::BTreeSet<String>,
}

/// The result of checking the leader's slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotCheck {
    /// The slots that have become ready.
    Ready(Vec<String>),
    /// The leader's physical slot for this node holds no catalog rows back: feedback has not arrived.
    NoFeedback,
}

impl Readiness {
    /// Forgets all slots, because the server was restarted or replaced.
    pub fn forget(&mut self) {
        self.waiting.clear();
        self.ready.clear();
    }

    /// Records which copies exist. New ones are not ready.
    pub fn observe<'a>(&mut self, copies: impl Iterator<Item = &'a str> + Clone) {
        let there = |name: &String| copies.clone().any(|copy| copy == name);
        self.waiting.retain(|name, _| there(name));
        self.ready.retain(there);
        for copy in copies {
            if !self.ready.contains(copy) && !self.waiting.contains_key(copy) {
                self.waiting.insert(copy.to_owned(), None);
            }
        }
    }

    /// The copied slots that are not ready.
    pub fn waiting(&self) -> impl Iterator<Item = &str> {
        self.waiting.keys().map(String::as_str)
    }

    /// Updates the readiness from the leader's `catalog_xmin` values. `feedback_slot` is the physical slot on the leader that receives this member's
    /// feedback.
    pub fn look(
        &mut self,
        on_leader: &BTreeMap<String, Option<u32>>,
        feedback_slot: &str,
        present: &[PresentSlot],
    ) -> SlotCheck {
        let Some(Some(held)) = on_leader.get(feedback_slot) else {
            return SlotCheck::NoFeedback;
        };
        for (name, remembered) in &mut self.waiting {
            if remembered.is_none() {
                *remembered = on_leader.get(name).copied().flatten();
            }
        }
        let local = |name: &String| {
            let slot = present.iter().find(|slot| slot.name == *name)?;
            slot.catalog_xmin
        };
        let ready: Vec<String> = self
            .waiting
            .iter()
            .filter(|(name, remembered)| {
                remembered.is_some_and(|remembered| not_after(remembered, *held))
                    && local(name).is_some_and(|mine| not_after(*held, mine))
            })
            .map(|(name, _)| name.clone())
            .collect();
        for name in &ready {
            self.waiting.remove(name);
            self.ready.insert(name.clone());
        }
        SlotCheck::Ready(ready)
    }
}

/// Whether the transaction ID `earlier` precedes or equals `later`, allowing for wraparound.
fn not_after(earlier: u32, later: u32) -> bool {
    later.wrapping_sub(earlier) < 1 << 31
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(catalog_xmin: u32) -> [PresentSlot; 1] {
        [PresentSlot {
            name: "p".into(),
            catalog_xmin: Some(catalog_xmin),
            ..PresentSlot::default()
        }]
    }

    fn leader(physical: Option<u32>, logical: u32) -> BTreeMap<String, Option<u32>> {
        BTreeMap::from([("me".to_owned(), physical), ("p".to_owned(), Some(logical))])
    }

    fn waiting(readiness: &Readiness) -> Vec<&str> {
        readiness.waiting().collect()
    }

    #[test]
    fn a_copy_is_ready_once_feedback_has_held_back_what_it_needs() {
        let mut readiness = Readiness::default();
        readiness.observe(["p"].into_iter());
        assert_eq!(waiting(&readiness), ["p"]);
        assert_eq!(
            readiness.look(&leader(None, 700), "me", &local(700)),
            SlotCheck::NoFeedback
        );
        assert_eq!(
            readiness.look(&leader(Some(650), 700), "other", &local(700)),
            SlotCheck::NoFeedback
        );
        // Feedback has arrived, so the slot's horizon on the leader is recorded.
        let none = SlotCheck::Ready(vec![]);
        assert_eq!(
            readiness.look(&leader(Some(650), 700), "me", &local(700)),
            none
        );
        // The leader's slot advances and this member's feedback follows, but the copy is still behind the feedback.
        assert_eq!(
            readiness.look(&leader(Some(720), 800), "me", &local(710)),
            none
        );
        let ready = SlotCheck::Ready(vec!["p".to_owned()]);
        assert_eq!(
            readiness.look(&leader(Some(720), 800), "me", &local(720)),
            ready
        );
        readiness.observe(["p"].into_iter());
        assert_eq!(waiting(&readiness), [""; 0], "it stays ready");
        readiness.forget();
        readiness.observe(["p"].into_iter());
        assert_eq!(
            waiting(&readiness),
            ["p"],
            "until the server is started again"
        );
        readiness.observe(std::iter::empty());
        assert_eq!(waiting(&readiness), [""; 0]);
    }

    #[test]
    fn transaction_numbers_wrap_around() {
        let mut readiness = Readiness::default();
        readiness.observe(["p"].into_iter());
        let near_end = u32::MAX - 5;
        assert_eq!(
            readiness.look(&leader(Some(3), near_end), "me", &local(10)),
            SlotCheck::Ready(vec!["p".to_owned()])
        );
    }
}
