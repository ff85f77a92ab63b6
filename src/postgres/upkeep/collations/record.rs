//! What the leader records about the indexes of each database, beyond the versions that PostgreSQL keeps.
//!
//! The record is the comment on the tablespace `pg_global`. So standbys, backups and restores have it together with the indexes, any database can
//! read it, and `pg_dumpall` leaves it out. A cluster whose databases all sort by bytes has none.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::catalog::Collation;
use super::order::Order;
use crate::sql::{Session, SqlError, quote_literal};

const PREFIX: &str = "Howdah's record of collations: ";

/// The record's row in the catalog.
pub(super) const ROW: &str =
    "pg_shdescription WHERE objoid = 1664 AND classoid = 'pg_tablespace'::regclass";

/// Keeps the regular check and a rebuild from overwriting each other's entries.
static WRITING: Mutex<()> = Mutex::const_new(());

/// The entries by the OID of their database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Record(pub(super) BTreeMap<u32, Entry>);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// How the indexes are sorted, by [`Collation::locale`].
    pub(super) orders: BTreeMap<String, Built>,
    /// The present versions may have been recorded after a rebuild that looked only at `indcollation`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_doubted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) left: Option<Left>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Built {
    /// [`Collation::made`]. The order no longer counts once somebody else has changed that.
    pub(super) version: Option<String>,
    pub(super) order: Option<Order>,
}

/// What the last rebuild has left. PostgreSQL's versions stay as they were until none of it remains.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Left {
    /// The versions that all other indexes were rebuilt with, by [`Collation::locale`].
    pub(super) versions: BTreeMap<String, Option<String>>,
    pub(super) objects: BTreeMap<u32, LeftObject>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct LeftObject {
    /// The object's file then. With another one in the same directory, it has been rebuilt by hand.
    pub(super) file: String,
    pub(super) is_refused: bool,
}

impl Record {
    pub(super) async fn read(session: &Session) -> Result<Record, SqlError> {
        let rows = session
            .query(&format!("SELECT description FROM {ROW}"), &[])
            .await?;
        let text = rows
            .first()
            .and_then(|row| row.try_get::<_, &str>(0).ok()?.strip_prefix(PREFIX));
        // A comment that somebody has overwritten only costs one more rebuild.
        Ok(text
            .and_then(|it| serde_json::from_str(it).ok())
            .unwrap_or_default())
    }

    /// Changes the record, in one transaction with the statements `before`.
    pub(super) async fn change(
        session: &Session,
        before: &str,
        change: impl FnOnce(&mut Record),
    ) -> Result<(), SqlError> {
        let _writing = WRITING.lock().await;
        let mut record = Record::read(session).await?;
        let unchanged = record.clone();
        change(&mut record);
        record.0.retain(|_, entry| *entry != Entry::default());
        let comment = match serde_json::to_string(&record) {
            Ok(text) if record != unchanged => {
                format!(
                    "COMMENT ON TABLESPACE pg_global IS {}",
                    quote_literal(&format!("{PREFIX}{text}"))
                )
            }
            _ if before.is_empty() => return Ok(()),
            _ => String::new(),
        };
        session
            .execute(&format!(
                "SET LOCAL synchronous_commit = local; {before}; {comment}"
            ))
            .await
    }

    /// What is recorded for this collation with its version. A database that is newer than the record was made on the same system as the others.
    pub(super) fn built(&self, database: u32, collation: &Collation) -> Option<&Built> {
        let is_sound = |it: &&Entry| !it.is_doubted && it.left.is_none();
        let entries = self.0.get(&database).map_or_else(
            || self.0.values().filter(is_sound).collect(),
            |own| vec![own],
        );
        let all = entries
            .into_iter()
            .filter_map(|it| it.orders.get(&collation.locale));
        all.into_iter().find(|it| it.version == collation.made)
    }
}
