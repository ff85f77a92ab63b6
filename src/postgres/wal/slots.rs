//! The replication slots that the server has, and the statements for each step of the plan (`howdah_core::slots`).

pub mod records;

use howdah_core::slots::{PresentSlot, SlotAction};
use howdah_core::types::{Lsn, PgVersion};
use tokio_postgres::Client;

use super::upstream::UpstreamWal;
use crate::Settings;
use crate::sql::{SqlError, Target};

/// Reads all slots that are not temporary.
pub async fn read(
    client: &Client,
    version: PgVersion,
) -> Result<Vec<PresentSlot>, tokio_postgres::Error> {
    let zero = if version.at_least(10) {
        "'0/0'::pg_lsn"
    } else {
        "'0/0'"
    };
    let difference = if version.at_least(10) {
        "pg_catalog.pg_wal_lsn_diff"
    } else {
        "pg_catalog.pg_xlog_location_diff"
    };
    let lost = if version.at_least(13) {
        "coalesce(wal_status = 'lost', false)"
    } else {
        "false"
    };
    let failover = if version.at_least(17) {
        "failover"
    } else {
        "false"
    };
    let mut conditions = Vec::new();
    if version.at_least(10) {
        conditions.push("NOT temporary");
    }
    if version.at_least(17) {
        conditions.push("NOT (failover AND synced)");
    }
    let filter = if conditions.is_empty() {
        String::new()
    } else {
        format!(" WHERE {}", conditions.join(" AND "))
    };
    let confirmed = if version >= PgVersion(90_600) {
        format!("{difference}(confirmed_flush_lsn, {zero})::bigint")
    } else {
        "NULL::bigint".to_owned()
    };
    let statement = format!(
        "SELECT slot_name::text, slot_type::text, plugin::text, database::text, active, {difference}(restart_lsn, {zero})::bigint, \
         xmin IS NOT NULL, {lost}, {failover}, {confirmed}, catalog_xmin::text::bigint FROM pg_catalog.pg_replication_slots{filter}"
    );
    let rows = client.query(&statement, &[]).await?;
    rows.iter()
        .map(|row| {
            let restart: Option<i64> = row.try_get(5)?;
            Ok(PresentSlot {
                name: row.try_get(0)?,
                physical: row.try_get::<_, String>(1)? == "physical",
                plugin: row.try_get(2)?,
                database: row.try_get(3)?,
                active: row.try_get(4)?,
                restart_lsn: restart.and_then(|lsn| u64::try_from(lsn).ok()).map(Lsn),
                xmin: row.try_get(6)?,
                lost: row.try_get(7)?,
                expires_soon: false,
                server_syncs: false,
                failover: row.try_get(8)?,
                confirmed_flush: row
                    .try_get::<_, Option<i64>>(9)?
                    .and_then(|lsn| u64::try_from(lsn).ok())
                    .map(Lsn),
                catalog_xmin: row
                    .try_get::<_, Option<i64>>(10)?
                    .and_then(|xid| u32::try_from(xid).ok()),
            })
        })
        .collect()
}

/// Carries out one step. The statements guard against concurrent changes, so a slot that became active is not dropped. A logical slot is created in
/// the session's own database.
///
/// # Errors
/// Fails if the statement fails. A slot that already exists, is already gone, or became active is not an error.
pub async fn carry_out(
    client: &Client,
    action: &SlotAction,
    version: PgVersion,
) -> Result<(), tokio_postgres::Error> {
    match action {
        SlotAction::Busy { .. } => {}
        SlotAction::Drop { name, .. } => {
            let statement = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
                             WHERE slot_name = $1::text AND NOT active";
            client.query(statement, &[name]).await?;
        }
        // This is the last resort after `clear_xmin`.
        SlotAction::ClearXmin { name } => {
            let statement = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
                             WHERE slot_name = $1::text AND NOT active AND (xmin IS NOT NULL OR catalog_xmin IS NOT NULL)";
            client.query(statement, &[name]).await?;
        }
        SlotAction::Create { name } => {
            let reserve = if version.0 >= 90_600 { ", true" } else { "" };
            let statement = format!(
                "SELECT pg_catalog.pg_create_physical_replication_slot($1::text{reserve}) \
                 WHERE NOT EXISTS (SELECT 1 FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::text)"
            );
            client.query(&statement, &[name]).await?;
        }
        SlotAction::CreateLogical { name, slot } => {
            let statement = "SELECT pg_catalog.pg_create_logical_replication_slot($1::text, $2::text) \
                             WHERE NOT EXISTS (SELECT 1 FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::text)";
            client.query(statement, &[name, &slot.plugin]).await?;
        }
        SlotAction::Advance { name, to } => {
            let to = to.to_string();
            let statement = "SELECT pg_catalog.pg_replication_slot_advance(slot_name, $2::text::pg_lsn) FROM pg_catalog.pg_replication_slots \
                             WHERE slot_name = $1::text AND NOT active AND restart_lsn <= $2::text::pg_lsn";
            client.query(statement, &[name, &to]).await?;
        }
    }
    Ok(())
}

/// Clears the `xmin` of an unused physical slot and leaves its position. No SQL function does that, so this connects to the slot as a standby without
/// `hot_standby_feedback` would.
///
/// # Errors
/// The replication connection fails, or the slot is in use.
pub async fn clear_xmin(settings: &Settings, name: &str) -> Result<(), SqlError> {
    let target = Target::local_replication(settings).named("Patroni slots");
    let session = target.connect().await?;
    let end = session.identify_system().await?.position;
    let mut stream = UpstreamWal::over(session).await?;
    let cleared = stream.withdraw_feedback(name, end).await;
    stream.close().await;
    cleared
}
