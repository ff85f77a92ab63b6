//! Queries the state of the running server, with one statement per turn on a persistent connection (spec §2.1).
//!
//! Observing never changes anything and never waits longer than the limits of `sql`.

use std::collections::BTreeSet;
use std::time::Duration;

use howdah_core::timestamps::PgTimestamp;
use howdah_core::types::{Lsn, Moment, PgVersion, ReplicationState, Timeline};
use howdah_support::clock;
use serde_json::{Map, Value};

use crate::Settings;
use crate::control::Limits;
use crate::inspection::status::{PostgresStatus, Walsender, Xlog};
use crate::process::pidfile::{self, Found};
use crate::sql::{Session, SqlError, Target};

/// The optional parts of a sample, beyond the positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct SampleOptions {
    pub slots: bool,
    /// What the checkpointer is doing.
    pub checkpointer: bool,
}

/// The server's state at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// When the query was sent.
    pub at: Moment,
    /// `server_version_num`.
    pub version: PgVersion,
    /// When the postmaster started. It distinguishes one postmaster from the next.
    pub postmaster_start_time: PgTimestamp,
    /// The server is a standby.
    pub in_recovery: bool,
    /// A primary's own timeline, from the name of its current WAL file.
    pub primary_timeline: Option<Timeline>,
    /// The last timeline that a standby is known to have received or replayed. It is used when there is no WAL receiver.
    pub known_timeline: Option<Timeline>,
    /// The timeline of the last checkpoint; from 9.6 on.
    pub checkpoint_timeline: Option<Timeline>,
    /// A primary's flush position; zero on a standby.
    pub flushed: Lsn,
    /// `pg_last_wal_receive_lsn`: flushed by the WAL receiver; zero if it never ran.
    pub received: Lsn,
    /// Last replayed position; zero on a primary.
    pub replayed: Lsn,
    /// Commit time of the last replayed transaction.
    pub replayed_timestamp: Option<PgTimestamp>,
    pub replay_paused: bool,
    /// The standby's `max_*` settings while replay is paused. Set only from PostgreSQL 14 on, where a standby pauses itself if its primary's values
    /// are higher. Any other pause was made by an operator.
    pub limits: Option<Limits>,
    /// The WAL receiver; from 9.6 on.
    pub receiver: Option<Receiver>,
    /// Replay has not reached the end of the WAL that was on disk when the standby started, so its positions understate what it has; from 10 on. The
    /// WAL receiver is started only after that end. Without an upstream, replay then sleeps between attempts.
    pub replaying: bool,
    /// `restore_command` is set. Always `false` before PostgreSQL 12.
    pub restores: bool,
    /// `archive_mode` is `on`, so the server archives only the WAL that it writes as a primary.
    pub archives: bool,
    /// `synchronous_commit`, reduced to which position of a standby counts: `remote_apply`, `remote_write`, or otherwise `on`.
    pub synchronous_commit: String,
    pub synchronous_standby_names: String,
    /// `pg_stat_replication`, in its order.
    pub walsenders: Vec<Sender>,
    /// The replication slots, if asked for.
    pub slots: Option<Vec<Slot>>,
    /// The checkpointer is busy, and rereads its settings only when it next sleeps; if asked for, from 10 on. It sleeps between checkpoints, and
    /// between the writes of a spread checkpoint, which is visible from 14 on.
    pub checkpointing: bool,
    /// The WAL receiver streams according to its process title. Before PostgreSQL 9.6, no view says so.
    pub streams_by_title: bool,
    /// Replay has WAL left, and waits neither on purpose nor for a session; from 10 on.
    pub is_replay_due: bool,
    /// How often the startup process looks for more WAL, if there is no WAL receiver and it waits neither on purpose nor for a session; from 10 on.
    pub seeks_wal_every: Option<Duration>,
    /// The checkpointer's process ID; from 10 on. Under the same postmaster it changes only in a crash.
    pub checkpointer: Option<i32>,
}

/// The WAL receiver of a standby.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Receiver {
    /// `streaming`, `waiting`, …
    pub status: String,
    /// The timeline it has flushed; `None` before the first message of its upstream.
    pub timeline: Option<Timeline>,
    /// Written, not necessarily flushed; from 13 on.
    pub written: Option<Lsn>,
    /// The end of WAL that the upstream last reported.
    pub latest_end: Option<Lsn>,
    /// The slot it uses.
    pub slot_name: Option<String>,
    /// Its connection string, passwords hidden.
    pub conninfo: String,
}

/// One row of `pg_stat_replication`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender {
    /// The columns that are shown.
    pub shown: Walsender,
    pub pid: i64,
    /// Positions the standby has confirmed.
    pub written: Option<Lsn>,
    pub flushed: Option<Lsn>,
    pub replayed: Option<Lsn>,
    /// When the standby sent its last message, by its own clock; from 12 on.
    pub replied: Option<String>,
}

impl Sender {
    /// Whether `later`, a later row of the same WAL sender, shows that the standby has sent a message in between.
    #[must_use]
    pub fn has_replied_by(&self, later: &Sender) -> bool {
        let last_report = |sender: &Sender| {
            (
                sender.written,
                sender.flushed,
                sender.replayed,
                sender.replied.clone(),
            )
        };
        last_report(self) != last_report(later)
    }
}

/// One row of `pg_replication_slots`. A field is `None` if it is null or this release has no such column.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Slot {
    pub name: String,
    pub physical: bool,
    pub database: Option<String>,
    pub plugin: Option<String>,
    pub active: bool,
    pub temporary: bool,
    pub restart_lsn: Option<Lsn>,
    pub confirmed_flush_lsn: Option<Lsn>,
    pub xmin: Option<u64>,
    pub catalog_xmin: Option<u64>,
    pub wal_status: Option<String>,
    pub failover: bool,
    pub synced: bool,
    /// The server has `sync_replication_slots` on.
    pub server_syncs: bool,
    /// The slot has been unused for a third of `idle_replication_slot_timeout`; from 18 on.
    pub expires_soon: bool,
}

impl Slot {
    /// Whether PostgreSQL has invalidated the slot.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.wal_status.as_deref() == Some("lost")
    }
}

impl Sample {
    /// Effective received position: written or flushed by the receiver, whichever is further (spec §2.1).
    #[must_use]
    pub fn received_effectively(&self) -> Lsn {
        let written = self
            .receiver
            .as_ref()
            .and_then(|r| r.written)
            .unwrap_or(Lsn::ZERO);
        self.received.max(written)
    }

    /// Whether a standby has replayed all its WAL. If no receiver has run, the WAL comes from files or the archive and its end is unknown.
    #[must_use]
    pub fn has_replayed_all(&self) -> bool {
        let received = self.received_effectively();
        self.in_recovery && !self.replaying && received > Lsn::ZERO && self.replayed >= received
    }

    /// The timeline to publish. For a primary it is its own. For a standby it is the WAL receiver's, or else the last one known to be received or
    /// replayed. The last checkpoint's timeline is not used, because the standby may have received a newer one since.
    #[must_use]
    pub fn timeline(&self) -> Option<Timeline> {
        match self.in_recovery {
            false => self.primary_timeline,
            true => self
                .receiver
                .as_ref()
                .and_then(|r| r.timeline)
                .or(self.known_timeline),
        }
    }

    /// How a standby gets its WAL (spec §2.1).
    #[must_use]
    pub fn replication_state(&self) -> Option<ReplicationState> {
        if !self.in_recovery {
            return None;
        }
        match &self.receiver {
            Some(receiver) if receiver.status == "streaming" => Some(ReplicationState::Streaming),
            _ if self.streams_by_title => Some(ReplicationState::Streaming),
            _ => self.restores.then_some(ReplicationState::InArchiveRecovery),
        }
    }

    /// This sample as the REST API shows it.
    #[must_use]
    pub fn status(&self) -> PostgresStatus {
        let xlog = match self.in_recovery {
            false => Xlog::Primary {
                location: self.flushed,
            },
            true => Xlog::Standby {
                received: self.received_effectively(),
                replayed: self.replayed,
                replayed_timestamp: self.replayed_timestamp,
                paused: self.replay_paused,
                latest_end: self.receiver.as_ref().and_then(|r| r.latest_end),
            },
        };
        PostgresStatus {
            server_version: self.version,
            postmaster_start_time: self.postmaster_start_time,
            timeline: self.timeline(),
            xlog,
            replication_state: self.replication_state(),
            replication: self
                .walsenders
                .iter()
                .map(|sender| sender.shown.clone())
                .collect(),
            replaying: self.replaying,
        }
    }
}

/// The persistent connection and the statements prepared on it. Planning the statement takes twenty times as long as executing it.
struct Connection {
    session: Session,
    version: PgVersion,
    prepared: BTreeSet<SampleOptions>,
    /// See [`Sample::checkpointer`]. A crash ends this connection too, so it is asked for once.
    checkpointer: Option<i32>,
}

/// Samples the server, and keeps the connection between turns.
#[derive(Default)]
pub struct Observer {
    connection: Option<Connection>,
    /// The standby's postmaster start time, its last known timeline, and its WAL position when that timeline was determined.
    received: Option<(PgTimestamp, Timeline, Lsn)>,
}

impl Observer {
    /// Creates an observer, which connects on first use.
    #[must_use]
    pub fn new() -> Observer {
        Observer::default()
    }

    /// The persistent connection, if there is one, for other statements in the same turn.
    #[must_use]
    pub fn session(&self) -> Option<&Session> {
        self.connection
            .as_ref()
            .map(|connection| &connection.session)
    }

    /// Closes the connection. To be called before a start (spec §2) and after the settings have changed.
    pub fn forget(&mut self) {
        self.connection = None;
    }

    /// Samples the server. If the persistent connection turns out to be broken, a new one is tried once. A standby without a WAL receiver may need
    /// one replication connection during its lifetime.
    ///
    /// # Errors
    /// The connection or the query failed. [`SqlError::is_not_accepting_connections`] and [`SqlError::is_cancelled`] identify the cases that the loop distinguishes.
    pub async fn observe(
        &mut self,
        settings: &Settings,
        wants: SampleOptions,
    ) -> Result<Sample, SqlError> {
        let mut sample = self.ask(settings, wants).await?;
        if sample.in_recovery {
            sample.known_timeline = self.standby_timeline(settings, &sample).await;
            sample.streams_by_title =
                sample.version < PgVersion(90_600) && streams_by_title(settings);
        }
        self.connection.take_if(|it| it.session.is_stopgap);
        Ok(sample)
    }

    /// The timeline of the standby's WAL receiver. Without a receiver, its last timeline is used if the standby cannot have switched since: no more
    /// WAL has arrived, or there is no newer history file. Otherwise the server is asked which timeline it replays.
    async fn standby_timeline(&mut self, settings: &Settings, sample: &Sample) -> Option<Timeline> {
        let started = sample.postmaster_start_time;
        let upto = sample.received_effectively().max(sample.replayed);
        let receiver = sample.receiver.as_ref();
        if let Some(timeline) = receiver.and_then(|receiver| receiver.timeline) {
            self.received = Some((started, timeline, upto));
            return Some(timeline);
        }
        let heard = self.received.filter(|(of, ..)| *of == started);
        if let Some((_, timeline, end)) = heard
            && (end == upto || self.is_newest(timeline).await)
        {
            self.received = Some((started, timeline, upto));
            return Some(timeline);
        }
        let heard = heard.map(|(_, timeline, _)| timeline);
        let identify = async {
            Target::local_replication(settings)
                .connect()
                .await?
                .identify_system()
                .await
        };
        let Ok(system) = identify.await else {
            return heard;
        };
        // Replay may still be on an older timeline than the one received.
        let timeline = heard.map_or(system.timeline, |heard| heard.max(system.timeline));
        self.received = Some((started, timeline, upto));
        Some(timeline)
    }

    /// Whether the standby has no history of a later timeline, which it would have fetched before moving to one. This spares a failover the
    /// time for a new connection.
    async fn is_newest(&self, timeline: Timeline) -> bool {
        let Some(connection) = self
            .connection
            .as_ref()
            .filter(|it| it.version.at_least(10))
        else {
            return false;
        };
        let later = format!(
            "SELECT name FROM pg_catalog.pg_ls_dir('pg_wal') name WHERE name LIKE '%.history' AND name COLLATE \"C\" > '{:08X}.history'",
            timeline.0
        );
        connection
            .session
            .simple(&later)
            .await
            .is_ok_and(|found| found.is_empty())
    }

    /// Runs the monitoring query. If the persistent connection turns out to be broken, a new one is tried once.
    async fn ask(&mut self, settings: &Settings, wants: SampleOptions) -> Result<Sample, SqlError> {
        if let Some(mut connection) = self.connection.take() {
            match connection.sample(wants).await {
                Ok(sample) => {
                    self.connection = Some(connection);
                    return Ok(sample);
                }
                Err(error) if error.is_connection() && !matches!(error, SqlError::Timeout(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let session = Target::local(settings)
            .named("Patroni heartbeat")
            .any_database()
            .connect()
            .await?;
        if let Some(error) = session.refused() {
            tracing::warn!(
                "{error}; continuing over the Unix socket. Clients need the password that is in the database: {}",
                error.remedy().unwrap_or_default()
            );
        }
        let version = session.version().await?;
        let mut checkpointer = None;
        if version.at_least(10) {
            let found = session.simple("SELECT pid FROM pg_catalog.pg_stat_activity WHERE backend_type = 'checkpointer'").await?;
            checkpointer = found
                .into_iter()
                .flatten()
                .find_map(|pid| pid?.parse().ok());
        }
        let mut connection = Connection {
            version,
            checkpointer,
            session,
            prepared: BTreeSet::new(),
        };
        let sample = connection.sample(wants).await?;
        self.connection = Some(connection);
        Ok(sample)
    }
}

fn streams_by_title(settings: &Settings) -> bool {
    let Found::Postmaster(postmaster) = pidfile::find(settings) else {
        return false;
    };
    let receivers = crate::promote::receivers(&postmaster).into_iter();
    receivers
        .filter_map(|it| it.command_line())
        .any(|title| title.contains(" streaming "))
}

/// The statement for one release. Every column is text; JSON where there are several values.
fn statement(version: PgVersion, wants: SampleOptions) -> String {
    let ten = version.at_least(10);
    let nine_six = version >= PgVersion(90_600);
    let (flush, receive, replay, paused, file) = match (ten, nine_six) {
        (true, _) => (
            "pg_current_wal_flush_lsn()",
            "pg_last_wal_receive_lsn()",
            "pg_last_wal_replay_lsn()",
            "pg_is_wal_replay_paused()",
            "pg_walfile_name(pg_current_wal_lsn())",
        ),
        (false, true) => (
            "pg_current_xlog_flush_location()",
            "pg_last_xlog_receive_location()",
            "pg_last_xlog_replay_location()",
            "pg_is_xlog_replay_paused()",
            "pg_xlogfile_name(pg_current_xlog_location())",
        ),
        (false, false) => (
            "pg_current_xlog_location()",
            "pg_last_xlog_receive_location()",
            "pg_last_xlog_replay_location()",
            "pg_is_xlog_replay_paused()",
            "pg_xlogfile_name(pg_current_xlog_location())",
        ),
    };
    let or_null = |there: bool, expression: &'static str| if there { expression } else { "NULL" };
    let checkpoint = or_null(
        nine_six,
        "(SELECT timeline_id FROM pg_control_checkpoint())",
    );
    let receiver = or_null(
        nine_six,
        "(SELECT row_to_json(r) FROM pg_stat_get_wal_receiver() r)",
    );
    let restore = or_null(version.at_least(12), "current_setting('restore_command')");
    let slots = or_null(
        wants.slots && version >= PgVersion(90_400),
        match version.at_least(18) {
            true => {
                "(SELECT COALESCE(json_agg(row_to_json(s)), '[]') FROM \
                     (SELECT *, timeout > '0' AND inactive_since < now() - timeout / 3 AS expires_soon, \
                     current_setting('sync_replication_slots')::bool AS server_syncs FROM pg_replication_slots, \
                     CAST(current_setting('idle_replication_slot_timeout') AS interval) timeout) s)"
            }
            false if version.at_least(17) => {
                "(SELECT COALESCE(json_agg(row_to_json(s)), '[]') FROM \
                     (SELECT *, current_setting('sync_replication_slots')::bool AS server_syncs FROM pg_replication_slots) s)"
            }
            false => {
                "(SELECT COALESCE(json_agg(row_to_json(s)), '[]') FROM pg_replication_slots s)"
            }
        },
    );
    let is_unhindered = format!(
        "CASE WHEN NOT {paused} THEN \
         (SELECT COALESCE(wait_event_type NOT IN ('Lock', 'BufferPin') AND wait_event !~ '^(Recovery(Conflict|Apply|Pause)|Restore|BufferCleanup)', true) \
         FROM pg_stat_activity WHERE backend_type = 'startup') END"
    );
    let progress = match ten {
        true => format!(
            "CASE WHEN in_recovery AND {receive} > {replay} THEN {is_unhindered} END, \
             CASE WHEN in_recovery AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver) THEN CASE WHEN {is_unhindered} THEN \
             (extract(epoch FROM current_setting('wal_retrieve_retry_interval')::interval) * 1000)::bigint END END"
        ),
        false => "NULL, NULL".to_owned(),
    };
    // A role that may not read pg_stat_activity finds no such row, so the result is null.
    let replaying = match version.at_least(10) {
        true => format!(
            "CASE WHEN in_recovery AND {receive} IS NULL THEN \
             (SELECT COALESCE(wait_event, '') NOT IN ('RecoveryWalStream', 'RecoveryWalAll', 'RecoveryRetrieveRetryInterval') \
             FROM pg_stat_activity WHERE backend_type = 'startup') END"
        ),
        false => "NULL".to_owned(),
    };
    let checkpointing = match wants.checkpointer && ten {
        true => {
            "(SELECT COALESCE(wait_event, '') NOT IN ('CheckpointerMain', 'CheckpointWriteDelay') \
             FROM pg_stat_activity WHERE backend_type = 'checkpointer')"
        }
        false => "NULL::boolean",
    };
    let limits = match version.at_least(14) {
        true => format!(
            "CASE WHEN in_recovery THEN CASE WHEN {paused} THEN \
             (SELECT json_object_agg(name, setting) FROM pg_settings \
             WHERE name IN ('max_connections', 'max_prepared_transactions', 'max_locks_per_transaction', \
             'max_worker_processes', 'max_wal_senders')) END END"
        ),
        false => "NULL".to_owned(),
    };
    // Use the server-wide setting, because the session's may come from its role or database. pg_settings is expensive, so read it only if needed.
    let synchronous_commit = "CASE WHEN current_setting('synchronous_commit') LIKE 'remote%' THEN \
         (SELECT CASE WHEN source IN ('global', 'database', 'user', 'database user') THEN 'on' ELSE setting END \
         FROM pg_settings WHERE name = 'synchronous_commit') ELSE 'on' END";
    // The checkpointer's state is read before the positions, so that anything committed without waiting for standbys lies before those positions.
    format!(
        "SELECT in_recovery, \
         (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, \
         CASE WHEN NOT in_recovery THEN {file} END, \
         {checkpoint}, \
         CASE WHEN NOT in_recovery THEN {flush} END, \
         CASE WHEN in_recovery THEN {receive} END, \
         CASE WHEN in_recovery THEN {replay} END, \
         (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000000)::bigint, \
         CASE WHEN in_recovery THEN {paused} END, \
         {receiver}, \
         {restore}, \
         {synchronous_commit}, \
         current_setting('synchronous_standby_names'), \
         (SELECT COALESCE(json_agg(row_to_json(w)), '[]') FROM pg_stat_replication w), \
         {slots}, \
         {replaying}, \
         {limits}, \
         checkpointing, \
         current_setting('archive_mode'), \
         {progress} \
         FROM (SELECT pg_is_in_recovery() AS in_recovery, {checkpointing} AS checkpointing OFFSET 0) q"
    )
}

impl Connection {
    async fn sample(&mut self, wants: SampleOptions) -> Result<Sample, SqlError> {
        let version = self.version;
        let name = format!("observe_{}_{}", wants.slots, wants.checkpointer);
        if !self.prepared.contains(&wants) {
            let statement = statement(version, wants);
            let prepare = format!("PREPARE {name} AS {statement}");
            self.session.execute(&prepare).await?;
            self.prepared.insert(wants);
        }
        let at = clock::now();
        let rows = self.session.simple(&format!("EXECUTE {name}")).await?;
        let row = rows.into_iter().next().unwrap_or_default();
        let sample = understand(at, version, &row)
            .ok_or_else(|| SqlError::Unexpected(format!("monitoring query: {row:?}")))?;
        Ok(Sample {
            checkpointer: self.checkpointer,
            ..sample
        })
    }
}

fn understand(at: Moment, version: PgVersion, row: &[Option<String>]) -> Option<Sample> {
    let text = |n: usize| row.get(n).and_then(Option::as_deref);
    let lsn = |n| text(n).and_then(|t| t.parse().ok()).unwrap_or(Lsn::ZERO);
    let rows = |n| -> Option<Vec<Map<String, Value>>> { serde_json::from_str(text(n)?).ok() };
    Some(Sample {
        at,
        version,
        postmaster_start_time: PgTimestamp(text(1)?.parse().ok()?),
        in_recovery: text(0)? == "t",
        primary_timeline: text(2)
            .and_then(|file| file.get(..8))
            .and_then(|hex| u32::from_str_radix(hex, 16).ok())
            .map(Timeline),
        known_timeline: None,
        checkpoint_timeline: text(3).and_then(|t| t.parse().ok()).map(Timeline),
        flushed: lsn(4),
        received: lsn(5),
        replayed: lsn(6),
        replayed_timestamp: text(7).and_then(|t| t.parse().ok()).map(PgTimestamp),
        replay_paused: text(8) == Some("t"),
        receiver: text(9)
            .and_then(|t| serde_json::from_str(t).ok())
            .and_then(|r| receiver(&r)),
        restores: text(10).is_some_and(|command| !command.is_empty()),
        synchronous_commit: text(11)?.to_owned(),
        synchronous_standby_names: text(12)?.to_owned(),
        walsenders: rows(13)?.iter().map(sender).collect(),
        slots: rows(14).map(|slots| slots.iter().map(slot).collect()),
        replaying: text(15) == Some("t"),
        limits: text(16)
            .and_then(|t| serde_json::from_str(t).ok())
            .map(|settings| limits(&settings)),
        checkpointing: text(17) == Some("t"),
        archives: text(18) == Some("on"),
        streams_by_title: false,
        is_replay_due: text(19) == Some("t"),
        seeks_wal_every: text(20)
            .and_then(|it| it.parse().ok())
            .map(Duration::from_millis),
        checkpointer: None,
    })
}

fn string(row: &Map<String, Value>, column: &str) -> Option<String> {
    row.get(column)?.as_str().map(str::to_owned)
}

fn position(row: &Map<String, Value>, column: &str) -> Option<Lsn> {
    row.get(column)?.as_str()?.parse().ok()
}

fn number(row: &Map<String, Value>, column: &str) -> Option<u64> {
    let value = row.get(column)?;
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

fn flag(row: &Map<String, Value>, column: &str) -> bool {
    row.get(column).and_then(Value::as_bool).unwrap_or(false)
}

fn limits(settings: &Map<String, Value>) -> Limits {
    let setting = |name| number(settings, name).and_then(|n| u32::try_from(n).ok());
    Limits {
        max_connections: setting("max_connections"),
        max_prepared_transactions: setting("max_prepared_transactions"),
        max_locks_per_transaction: setting("max_locks_per_transaction"),
        max_worker_processes: setting("max_worker_processes"),
        max_wal_senders: setting("max_wal_senders"),
    }
}

fn receiver(row: &Map<String, Value>) -> Option<Receiver> {
    number(row, "pid")?;
    let latest_end = position(row, "latest_end_lsn");
    let timeline = number(row, "received_tli").and_then(|n| u32::try_from(n).ok());
    Some(Receiver {
        status: string(row, "status").unwrap_or_default(),
        // Until the upstream's first message, received_tli is only the timeline that the receiver asked for.
        timeline: latest_end.and(timeline).filter(|n| *n != 0).map(Timeline),
        written: position(row, "written_lsn"),
        latest_end,
        slot_name: string(row, "slot_name").filter(|name| !name.is_empty()),
        conninfo: string(row, "conninfo").unwrap_or_default(),
    })
}

fn sender(row: &Map<String, Value>) -> Sender {
    let either = |new, old| position(row, new).or_else(|| position(row, old));
    Sender {
        shown: Walsender {
            usename: string(row, "usename"),
            application_name: string(row, "application_name"),
            client_addr: string(row, "client_addr"),
            state: string(row, "state"),
            sync_state: string(row, "sync_state"),
            sync_priority: number(row, "sync_priority").and_then(|n| i32::try_from(n).ok()),
        },
        pid: number(row, "pid")
            .and_then(|n| i64::try_from(n).ok())
            .unwrap_or_default(),
        written: either("write_lsn", "write_location"),
        flushed: either("flush_lsn", "flush_location"),
        replayed: either("replay_lsn", "replay_location"),
        replied: string(row, "reply_time"),
    }
}

fn slot(row: &Map<String, Value>) -> Slot {
    Slot {
        name: string(row, "slot_name").unwrap_or_default(),
        physical: string(row, "slot_type").as_deref() == Some("physical"),
        database: string(row, "database"),
        plugin: string(row, "plugin"),
        active: flag(row, "active"),
        temporary: flag(row, "temporary"),
        restart_lsn: position(row, "restart_lsn"),
        confirmed_flush_lsn: position(row, "confirmed_flush_lsn"),
        xmin: number(row, "xmin"),
        catalog_xmin: number(row, "catalog_xmin"),
        wal_status: string(row, "wal_status"),
        failover: flag(row, "failover"),
        synced: flag(row, "synced"),
        server_syncs: flag(row, "server_syncs"),
        expires_soon: flag(row, "expires_soon"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(values: [Option<&str>; 15]) -> Vec<Option<String>> {
        values.iter().map(|v| v.map(str::to_owned)).collect()
    }

    #[test]
    fn a_standby() {
        let receiver = r#"{"pid":7,"status":"streaming","received_tli":3,"written_lsn":"0/3000200","latest_end_lsn":"0/3000300","slot_name":"b","conninfo":"user=r"}"#;
        let values = [
            Some("t"),
            Some("1700000000000001"),
            None,
            Some("2"),
            None,
            Some("0/3000100"),
            Some("0/3000080"),
            None,
            Some("f"),
            Some(receiver),
            Some(""),
            Some("on"),
            Some(""),
            Some("[]"),
            None,
        ];
        let sample = understand(
            Moment(std::time::Duration::ZERO),
            PgVersion(170_002),
            &row(values),
        )
        .unwrap();
        assert_eq!(sample.timeline(), Some(Timeline(3)));
        assert_eq!(sample.received_effectively(), Lsn(0x300_0200));
        assert_eq!(
            sample.replication_state(),
            Some(ReplicationState::Streaming)
        );
        assert_eq!(sample.slots, None);
        assert!(!sample.status().is_writable());

        assert!(!sample.has_replayed_all());
        let mut sample = Sample {
            replayed: Lsn(0x300_0200),
            ..sample
        };
        assert!(sample.has_replayed_all());
        (sample.received, sample.receiver) = (Lsn::ZERO, None);
        assert!(!sample.has_replayed_all(), "no receiver has run");
    }

    #[test]
    fn a_standby_without_receiver_shows_what_is_known_and_its_archive() {
        // Without a WAL receiver, pg_stat_get_wal_receiver returns a row of nulls.
        let values = [
            Some("t"),
            Some("1"),
            None,
            Some("2"),
            None,
            None,
            Some("0/3000080"),
            None,
            Some("t"),
            Some(r#"{"pid":null,"status":null}"#),
            Some("cp"),
            Some("on"),
            Some(""),
            Some("[]"),
            Some("[]"),
        ];
        let mut sample = understand(
            Moment(std::time::Duration::ZERO),
            PgVersion(150_000),
            &row(values),
        )
        .unwrap();
        assert_eq!(sample.receiver, None);
        assert_eq!(
            (sample.timeline(), sample.checkpoint_timeline),
            (None, Some(Timeline(2))),
            "a checkpoint may be older than what was received since"
        );
        sample.known_timeline = Some(Timeline(3));
        assert_eq!(sample.timeline(), Some(Timeline(3)));
        assert_eq!(
            sample.replication_state(),
            Some(ReplicationState::InArchiveRecovery)
        );
        assert!(sample.replay_paused && sample.slots.as_ref().is_some_and(Vec::is_empty));
    }

    #[test]
    fn a_standby_that_paused_itself_has_too_little_room() {
        let room = |text| limits(&serde_json::from_str(text).unwrap());
        let mine = room(r#"{"max_connections": "100", "max_wal_senders": "10"}"#);
        let needed = |connections| Limits {
            max_connections: Some(connections),
            max_wal_senders: Some(5),
            ..Limits::default()
        };
        assert!(needed(101).exceed(&mine));
        assert!(!needed(100).exceed(&mine));
    }

    #[test]
    fn a_receiver_that_has_heard_nothing_has_no_timeline() {
        let row = serde_json::from_str(
            r#"{"pid":7,"status":"starting","received_tli":1,"latest_end_lsn":null}"#,
        )
        .unwrap();
        assert_eq!(receiver(&row).unwrap().timeline, None);
    }

    #[test]
    fn old_releases_are_asked_in_their_own_words() {
        let old = statement(
            PgVersion(90_500),
            SampleOptions {
                slots: true,
                ..SampleOptions::default()
            },
        );
        assert!(
            old.contains("pg_current_xlog_location()")
                && !old.contains("_flush_")
                && old.contains("pg_replication_slots")
        );
        assert!(!old.contains("wal_receiver") && !old.contains("restore_command"));
        let wants = SampleOptions {
            checkpointer: true,
            ..SampleOptions::default()
        };
        assert!(!statement(PgVersion(90_600), wants).contains("backend_type"));
        assert!(statement(PgVersion(100_000), wants).contains("CheckpointerMain"));
        let new = statement(PgVersion(180_000), SampleOptions::default());
        assert!(
            new.contains("pg_current_wal_flush_lsn()")
                && !new.contains("xlog")
                && !new.contains("pg_replication_slots")
        );
    }
}
