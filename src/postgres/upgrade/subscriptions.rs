//! Carries subscriptions across an upgrade. Before PostgreSQL 17, `pg_upgrade` keeps only their definitions: it disables them, and drops their
//! tables and their position. A subscription without tables discards each change, and confirms it to its publisher.
//!
//! This module does what `pg_upgrade` does from 17 on. It reads the stopped server, so no change is applied after the position that it finds.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, bail};
use howdah_core::types::PgVersion;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{OLD_CONFIG_FILE, sorting, work_dir};
use crate::Settings;
use crate::sql::{Session, SqlError, Target, quote_literal};
use crate::upkeep::subscriptions::exist;

const DATABASES_SQL: &str = "SELECT pg_catalog.to_json(datname) FROM pg_catalog.pg_database
    WHERE oid IN (SELECT subdbid FROM pg_catalog.pg_subscription)";

/// The bytes of a subscription's name in hexadecimal, which are the same in each encoding. Its OID changes in the upgrade.
const KEY_SQL: &str = "pg_catalog.encode(pg_catalog.convert_to(subname::text, 'SQL_ASCII'), 'hex')";

const IN_THIS_DATABASE_SQL: &str = "subdbid = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())";

/// A subscription, with what `pg_upgrade` drops of it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Subscription {
    pub(super) database: String,
    name: String,
    key: String,
    is_enabled: bool,
    /// The end of the last transaction that it has applied, in the publisher's WAL.
    position: Option<String>,
    tables: Vec<Table>,
}

/// A row of `pg_subscription_rel`. `pg_upgrade` keeps the OIDs of tables.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Table {
    oid: u32,
    state: String,
    position: Option<String>,
}

/// The query for the subscriptions of the current database.
fn subscriptions_sql() -> String {
    format!(
        "SELECT pg_catalog.json_build_object('database', pg_catalog.current_database(), 'name', subname, 'key', {KEY_SQL}, 'is_enabled', subenabled,
            'position', (SELECT remote_lsn FROM pg_catalog.pg_replication_origin_status WHERE external_id = 'pg_' || s.oid),
            'tables', ARRAY(SELECT pg_catalog.json_build_object('oid', srrelid::int8, 'state', srsubstate, 'position', srsublsn)
                FROM pg_catalog.pg_subscription_rel WHERE srsubid = s.oid))
        FROM pg_catalog.pg_subscription AS s WHERE {IN_THIS_DATABASE_SQL}"
    )
}

impl Subscription {
    /// Whether a table is neither ready nor still untouched. Its copy has a slot and an origin that are named after the subscription's old OID, so
    /// it could not go on. `pg_upgrade` refuses the same from 17 on.
    fn is_copying(&self) -> bool {
        (self.tables.iter()).any(|table| !["i", "r"].contains(&table.state.as_str()))
    }

    /// The statements that let the upgraded subscription go on where it was.
    pub(super) fn statements(&self) -> Vec<String> {
        let this = format!(
            "{IN_THIS_DATABASE_SQL} AND {KEY_SQL} = {}",
            quote_literal(&self.key)
        );
        let oid = format!("(SELECT oid FROM pg_catalog.pg_subscription WHERE {this})");
        let table = |table: &Table| {
            let position = table.position.as_deref().map(quote_literal);
            format!(
                "INSERT INTO pg_catalog.pg_subscription_rel (srsubid, srrelid, srsubstate, srsublsn) VALUES ({oid}, {}, {}, {})",
                table.oid,
                quote_literal(&table.state),
                position.as_deref().unwrap_or("NULL")
            )
        };
        let origin = self.position.as_deref().map(|position| {
            format!(
                "SELECT pg_catalog.pg_replication_origin_advance('pg_' || {oid}, {})",
                quote_literal(position)
            )
        });
        let enabling = self.is_enabled.then(|| {
            format!("UPDATE pg_catalog.pg_subscription SET subenabled = true WHERE {this}")
        });
        let tables = self.tables.iter().map(table);
        tables.chain(origin).chain(enabling).collect()
    }
}

/// Whether `pg_upgrade` would leave this version's subscriptions unusable.
fn need_carrying(version: PgVersion) -> bool {
    exist(version) && !version.at_least(17)
}

/// Why these subscriptions cannot be upgraded now, if they cannot.
fn refusal(subscriptions: &[Subscription]) -> Option<String> {
    let copying = subscriptions.iter().filter(|it| it.is_copying());
    let names: Vec<String> = copying
        .map(|it| format!("{} in {}", it.name, it.database))
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "these subscriptions are still copying a table, and could not go on after the upgrade: {}. Let them run until pg_subscription_rel has \
             srsubstate = 'r' for each table, or drop them",
            names.join(", ")
        )
    })
}

/// Why the subscriptions of a running server cannot be upgraded now, if they cannot.
pub async fn obstacle(settings: &Settings, version: PgVersion) -> Result<Option<String>, SqlError> {
    if !need_carrying(version) {
        return Ok(None);
    }
    let (target, mut found) = (Target::local(settings), Vec::new());
    for database in ask::<String>(&target.connect().await?, DATABASES_SQL).await? {
        let session = target.clone().database(&database).connect().await?;
        found.extend(ask(&session, &subscriptions_sql()).await?);
    }
    Ok(refusal(&found))
}

async fn ask<Row: DeserializeOwned>(session: &Session, query: &str) -> Result<Vec<Row>, SqlError> {
    let rows = session.simple(query).await?.concat().into_iter().flatten();
    rows.map(|row| serde_json::from_str(&row).map_err(|it| SqlError::Unexpected(it.to_string())))
        .collect()
}

/// The subscriptions of a stopped server, unless `pg_upgrade` keeps them. Like that program, this runs the server, which writes a checkpoint.
///
/// # Errors
/// They cannot be read, or one is still copying a table.
pub async fn of_stopped(
    settings: &Settings,
    version: PgVersion,
) -> anyhow::Result<Vec<Subscription>> {
    let mut found = Vec::new();
    if need_carrying(version) {
        let databases: Vec<String> =
            ask_stopped(settings, &settings.database, DATABASES_SQL).await?;
        for database in BTreeSet::from_iter(databases) {
            found.extend(ask_stopped(settings, &database, &subscriptions_sql()).await?);
        }
    }
    match refusal(&found) {
        Some(reason) => bail!(reason),
        None => Ok(found),
    }
}

/// Runs a query whose rows are one JSON value each.
async fn ask_stopped<Row: DeserializeOwned>(
    settings: &Settings,
    database: &str,
    query: &str,
) -> anyhow::Result<Vec<Row>> {
    let work = work_dir(&settings.data_dir);
    let path = std::path::absolute(work.join("subscriptions.json"))?;
    let copy = format!(
        "COPY ({query}) TO {} (ENCODING 'UTF8')",
        quote_literal(&path.to_string_lossy())
    );
    sorting::execute_with(OLD_CONFIG_FILE, settings, &work, false, database, &[&copy])
        .await
        .context("read the subscriptions")?;
    let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    // COPY doubles each backslash. JSON has escaped the other characters that COPY would.
    let row = |line: &str| serde_json::from_str(&line.replace(r"\\", r"\"));
    let rows = text.lines().map(row).collect::<Result<_, _>>();
    rows.with_context(|| format!("read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_table(state: &str) -> Subscription {
        let tables = json!([{"oid": 16384, "state": state, "position": null}]);
        let row = json!({"database": "shop", "name": "s", "key": "73", "is_enabled": false, "position": null, "tables": tables});
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn only_a_table_in_the_middle_of_its_copy_bars_the_upgrade() {
        assert_eq!(refusal(&["i", "r"].map(with_table)), None);
        for state in ["d", "f", "s"] {
            assert!(refusal(&[with_table(state)]).unwrap().contains("s in shop"));
        }
    }
}
