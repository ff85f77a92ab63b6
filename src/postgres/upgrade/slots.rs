//! Carries logical replication slots across an upgrade, so that their consumers miss nothing. The new version cannot decode the old one's WAL, so a
//! slot can go on only if its consumer has everything. From PostgreSQL 17 on, `pg_upgrade` checks that and makes the slots. For an older version
//! this module does both.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_core::types::{Lsn, PgVersion};
use howdah_support::clock;
use serde::{Deserialize, Serialize};

use crate::Settings;
use crate::control::{self, ControlData};
use crate::process::pidfile::{self, Found};
use crate::sql::{Session, SqlError, Target, quote_literal};
use crate::wal::commits;
use crate::wal::consumers::UPGRADE_CATCH_UP_TIMEOUT;
use crate::wal::content::LocalWal;

/// The columns differ between major versions.
const SLOTS_SQL: &str = "SELECT pg_catalog.to_jsonb(s)::text FROM pg_catalog.pg_replication_slots AS s
    WHERE slot_type = 'logical' AND pg_catalog.to_jsonb(s)->>'temporary' IS DISTINCT FROM 'true' ORDER BY slot_name";

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A logical slot, with the column names of `pg_replication_slots`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    pub slot_name: String,
    plugin: String,
    pub(super) database: String,
    datoid: String,
    pub active: bool,
    #[serde(default)]
    two_phase: bool,
    #[serde(default)]
    confirmed_flush_lsn: Option<String>,
}

impl Slot {
    fn confirmed(&self) -> Lsn {
        self.confirmed_flush_lsn
            .as_ref()
            .and_then(|it| it.parse().ok())
            .unwrap_or_default()
    }

    /// The statement that makes this slot again.
    pub(super) fn creation(&self, is_temporary: bool) -> String {
        let (name, plugin) = (quote_literal(&self.slot_name), quote_literal(&self.plugin));
        let two_phase = if self.two_phase { ", true" } else { "" };
        format!(
            "SELECT pg_catalog.pg_create_logical_replication_slot({name}, {plugin}, {is_temporary}{two_phase})"
        )
    }

    /// Whether the consumer has every commit of its database up to `end`.
    #[must_use]
    pub(crate) fn has_everything(&self, wal: &LocalWal, version: PgVersion, end: Lsn) -> bool {
        let is_its = |commit: &commits::Commit| {
            commit
                .database
                .is_none_or(|oid| oid.to_string() == self.datoid)
        };
        commits::any_in(wal, version, self.confirmed()..end, is_its) == Some(false)
    }
}

/// The logical slots of a running server.
pub async fn read(session: &Session) -> Result<Vec<Slot>, SqlError> {
    let rows = session.query(SLOTS_SQL, &[]).await?;
    let slot = |text: &str| {
        serde_json::from_str(text).map_err(|error| SqlError::Unexpected(error.to_string()))
    };
    rows.iter().map(|row| slot(row.get(0))).collect()
}

/// The end of a primary's WAL.
pub async fn end_of_wal(session: &Session) -> Result<Lsn, SqlError> {
    let query = match session.version().await?.at_least(10) {
        true => "SELECT pg_catalog.pg_current_wal_lsn()::text",
        false => "SELECT pg_catalog.pg_current_xlog_location()::text",
    };
    let text: String = session.query_one(query, &[]).await?.get(0);
    text.parse().map_err(|_| SqlError::Unexpected(text))
}

fn record(data_dir: &Path) -> PathBuf {
    super::work_dir(data_dir).join("slots.json")
}

/// Ends all writing on a server that is about to be stopped, waits for the consumers, and records how far they have got. An older version does not
/// save that when it stops.
///
/// # Errors
/// The server cannot be asked, or the record cannot be written.
pub async fn settle(settings: &Settings) -> anyhow::Result<()> {
    let session = Target::local(settings).connect().await?;
    let mut slots = read(&session).await?;
    if let (false, Found::Postmaster(postmaster)) = (slots.is_empty(), pidfile::find(settings)) {
        // A smart shutdown admits nobody, and goes on serving this session and the consumers.
        postmaster.signal(rustix::process::Signal::TERM)?;
        let until = clock::now() + UPGRADE_CATCH_UP_TIMEOUT;
        loop {
            let is_quiet = session.terminate_clients().await? == 0;
            let end = end_of_wal(&session).await?;
            slots = read(&session).await?;
            if is_quiet && slots.iter().all(|it| !it.active || it.confirmed() >= end)
                || clock::now() > until
            {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(fs::write(
        record(&settings.data_dir),
        serde_json::to_vec(&slots)?,
    )?)
}

/// The slots that [`settle`] has recorded, once the server has stopped.
///
/// # Errors
/// There is no record, or a consumer lacks a commit.
pub fn settled(
    settings: &Settings,
    version: PgVersion,
    control: &ControlData,
) -> anyhow::Result<Vec<Slot>> {
    let text = fs::read(record(&settings.data_dir))
        .context("the positions of the logical slots' consumers are unknown")?;
    let slots: Vec<Slot> = serde_json::from_slice(&text)?;
    let wal = LocalWal::of(settings, version, control, control.timeline);
    if let Some(slot) = slots
        .iter()
        .find(|it| !it.has_everything(&wal, version, control.checkpoint))
    {
        bail!(
            "the consumer of the logical slot {} has not received every change, and would miss the rest",
            slot.slot_name
        );
    }
    Ok(slots)
}

/// The logical slots of a running primary that nobody reads and that have changes left.
pub async fn abandoned(settings: &Settings, session: &Session) -> anyhow::Result<Vec<String>> {
    let (mut slots, version, end) = (
        read(session).await?,
        session.version().await?,
        end_of_wal(session).await?,
    );
    slots.retain(|slot| !slot.active);
    let control = control::read(settings).await?;
    let wal = LocalWal::of(settings, version, &control, control.latest_timeline());
    let reading = move || {
        slots
            .into_iter()
            .filter(|it| !it.has_everything(&wal, version, end))
            .map(|it| it.slot_name)
            .collect()
    };
    Ok(tokio::task::spawn_blocking(reading).await?)
}
