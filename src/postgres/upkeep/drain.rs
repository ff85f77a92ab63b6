//! Ends client sessions between their transactions, before a planned stop. A pool that checks a connection before using it then sees no error, and no
//! transaction is lost half-way.
//!
//! Those who know more go first. A pooler closes its own connections. A router sees every message of an unencrypted session, and ends it exactly
//! between two. It holds an encrypted one still while the server is asked about it. The rest is ended here,
//! by what the server reports a moment earlier.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use howdah_core::types::{Moment, PgVersion};
use howdah_support::clock;

use super::{idle, pooler};
use crate::Settings;
use crate::sql::{Session, SqlError, Target, other_clients};

/// The interval between checks of the remaining sessions.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The length of the first phase, which ends only sessions that have been idle for [`MIN_IDLE_TIME`]. A pool uses a connection right after checking it, so one
/// that has only just become idle is spared. After this phase, the sessions of clients that never pause are ended too.
const GRACE_PERIOD: Duration = Duration::from_millis(50);
/// How long a session must have been idle to be ended during [`GRACE_PERIOD`].
const MIN_IDLE_TIME: Duration = Duration::from_millis(5);
/// How long a session is spared after a health check, or after it was opened. Its client is about to use it, and would not check it again. On a
/// busy machine that can take much longer than [`MIN_IDLE_TIME`].
pub const HEALTH_CHECK_GRACE: Duration = Duration::from_millis(250);
/// Replaces [`HEALTH_CHECK_GRACE`] for a session that a router holds still. It exceeds the longest hold, during which the client cannot use it.
pub const HELD_CHECK_GRACE: Duration = Duration::from_secs(1);
/// Matches the statements with which drivers and pools check a connection, and the empty statement of a new session.
const HEALTH_CHECK: &str = "^ *(select 1|-- ping|/[*] *ping *[*]/.*)? *;? *$";
/// Replaces [`GRACE_PERIOD`] and [`MIN_IDLE_TIME`] in a cluster with poolers. A paused pooler closes its own connections. One that it keeps open belongs to a
/// client whose transaction is about to arrive, although the server shows it as idle.
const POOLER_GRACE: Duration = Duration::from_millis(500);

/// Replaces [`GRACE_PERIOD`] and [`MIN_IDLE_TIME`] while routers end their own sessions.
const ROUTER_GRACE: Duration = Duration::from_millis(300);

/// A session that has been idle for this long is unlikely to be used before the server stops.
const LONG_IDLE_TIME: Duration = Duration::from_secs(2);
/// How long those sessions may take to exit before the stop goes on.
const LONG_IDLE_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A session's last statement, in ASCII. Its text is in the encoding of its own database, in which this session's functions may fail.
const QUERY: &str = "pg_catalog.encode(pg_catalog.textsend(query), 'escape')";

/// Ends every session as soon as it has no transaction, for at most `limit`. Returns how many sessions still had one at the end. Those end when the
/// server stops.
///
/// It first waits until the poolers have paused and their clients have finished. Until then they could give a client a connection that has just been
/// ended, or still be passing on a result. If that takes up the time, the other sessions get a moment more.
///
/// Sessions with state that outlives a transaction (an advisory lock, a `LISTEN`) are ended only after all others. `tell_routers` gets their client
/// ports, and returns whether there is a router to end the other sessions.
pub async fn drain(
    settings: &Settings,
    limit: Duration,
    tell_routers: impl FnOnce(Vec<u16>) -> bool,
) -> Result<usize, SqlError> {
    let draining = async {
        let session = Target::local(settings).named("Patroni").connect().await?;
        // With any other encoding, the server would convert or verify the text of queries.
        session.execute("SET client_encoding = 'SQL_ASCII'").await?;
        let version = session.version().await?;
        let ports = format!(
            "SELECT client_port FROM pg_catalog.pg_stat_activity a WHERE {}",
            is_bound()
        );
        let ports = session.simple(&ports).await?.into_iter().flatten();
        let has_routers = tell_routers(ports.filter_map(|port| port?.parse().ok()).collect());
        let announced_at = clock::now();
        while pooler::is_connected(&session).await? && clock::now().since(announced_at) < limit {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let (rest, considerate) = match pooler::has_role(&session).await? {
            true => (POOLER_GRACE, POOLER_GRACE.min(limit / 2)),
            false if has_routers => (ROUTER_GRACE, ROUTER_GRACE.min(limit / 2)),
            false => (MIN_IDLE_TIME, GRACE_PERIOD),
        };
        // The first phase ends no session of a busy client, so the time for sparing its checks begins after that phase.
        let encrypted_grace = if has_routers {
            HELD_CHECK_GRACE
        } else {
            HEALTH_CHECK_GRACE
        };
        let spare_checked_for = (considerate + encrypted_grace * 2).min(limit / 2);
        let began = clock::now();
        let left_over = limit.saturating_sub(began.since(announced_at));
        let limit = left_over.max(spare_checked_for + GRACE_PERIOD).min(limit);
        let (mut fewest, mut progressed_at) = (usize::MAX, began);
        loop {
            let filter = match clock::now().since(began) < considerate {
                true => SessionFilter::Resting(rest),
                false => SessionFilter::Unbound,
            };
            let is_over = clock::now().since(began) >= limit;
            // A client that does nothing but check its connection must not hold the stop up. While sessions still leave, the rest may only be slow.
            let is_progressing = clock::now().since(progressed_at) < spare_checked_for;
            let spares_checked = (is_progressing && !is_over).then_some(encrypted_grace);
            let busy = look(&session, version, filter, spares_checked).await?;
            if is_progressing && busy < fewest {
                (fewest, progressed_at) = (busy, clock::now());
            }
            if is_over || busy == 0 {
                // A client may have begun a transaction since the last check.
                let left =
                    look(&session, version, SessionFilter::Everybody, spares_checked).await?;
                if is_over || left == 0 {
                    return Ok(left);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // Limit the total time, so that a hanging server does not get much longer than a responsive one.
    tokio::time::timeout(limit.saturating_mul(3), draining)
        .await
        .unwrap_or(Err(SqlError::Timeout("end idle sessions")))
}

/// Ends the sessions that have been idle for long, while the server still takes new clients. Each costs a process its exit, which for hundreds of
/// them takes longer than a switchover. Left to the drain or the shutdown, that time would be part of the outage.
pub async fn end_long_idle(settings: &Settings) -> Result<(), SqlError> {
    let session = Target::local(settings).named("Patroni").connect().await?;

    session.execute("SET client_encoding = 'SQL_ASCII'").await?;
    let version = session.version().await?;
    // A pooler that has not paused could hand one of its sessions to a client.
    let is_spared = match pooler::has_role(&session).await? {
        true if version.at_least(12) => may_be_pooled(),
        true => return Ok(()),
        false => "false".to_owned(),
    };
    let ended = format!(
        "SELECT pid FROM ({} AND NOT {is_spared}) s (outcome, pid) WHERE outcome = 'true'",
        statement(
            version,
            SessionFilter::Resting(LONG_IDLE_TIME),
            Some(HEALTH_CHECK_GRACE)
        )
    );
    let pids = session
        .simple(&ended)
        .await?
        .into_iter()
        .flatten()
        .flatten();
    let left = format!(
        "SELECT 1 FROM pg_catalog.pg_stat_get_activity(NULL) WHERE pid = ANY ('{{{}}}') LIMIT 1",
        pids.collect::<Vec<_>>().join(",")
    );
    let began = clock::now();
    while !session.simple(&left).await?.is_empty()
        && clock::now().since(began) < LONG_IDLE_EXIT_TIMEOUT
    {
        tokio::time::sleep(POLL_INTERVAL * 4).await;
    }
    Ok(())
}

/// The condition for a session `a` that may be a pooler's. A running pooler keeps a session of its own role, and all its sessions have the same
/// certificate, or none.
fn may_be_pooled() -> String {
    format!(
        "a.pid IN (SELECT pid FROM pg_catalog.pg_stat_ssl WHERE coalesce(client_dn, '') IN \
         (SELECT coalesce(client_dn, '') FROM pg_catalog.pg_stat_ssl JOIN pg_catalog.pg_stat_activity USING (pid) WHERE usename = '{}'))",
        pooler::ROLE
    )
}

/// Answers draining routers, which ask many times in a row while their clients wait. A login costs far more than an answer, so one session is kept
/// until the questions end.
#[derive(Clone, Default)]
pub struct HeldSorter(Rc<Cell<Option<(Session, PgVersion, Moment)>>>);

impl std::fmt::Debug for HeldSorter {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("HeldSorter")
    }
}

impl HeldSorter {
    /// Sorts out the sessions that a router holds still, so that their state cannot change meanwhile. Ends those of `direct` whose clients have
    /// finished their work. Returns the client ports of those of `pooled` whose last statement was a health check.
    pub async fn sort(
        &self,
        settings: &Settings,
        direct: &[SocketAddr],
        pooled: &[SocketAddr],
    ) -> Result<Vec<u16>, SqlError> {
        let (session, version) = match self.0.take() {
            Some((session, version, _)) => (session, version),
            None => {
                let session = Target::local(settings).named("Patroni").connect().await?;
                session.execute("SET client_encoding = 'SQL_ASCII'").await?;
                let version = session.version().await?;
                (session, version)
            }
        };
        let checks = sort_held(&session, version, direct, pooled).await?;
        self.0.set(Some((session, version, clock::now())));
        Ok(checks)
    }

    /// Waits a while, and closes the session unless it has been used meanwhile.
    pub async fn close_if_unused(&self) {
        let began = clock::now();
        tokio::time::sleep(HELD_CHECK_GRACE).await;
        self.0.set(self.0.take().filter(|(.., used)| *used > began));
    }
}

async fn sort_held(
    session: &Session,
    version: PgVersion,
    direct: &[SocketAddr],
    pooled: &[SocketAddr],
) -> Result<Vec<u16>, SqlError> {
    if !direct.is_empty() {
        let (is_named, is_working) = (idle::is_one_of(direct), is_working(version));
        let grace = HELD_CHECK_GRACE.as_millis();
        let end = format!(
            "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity a WHERE {is_named} AND state = 'idle' AND {is_working} IS NOT TRUE \
             AND NOT ({QUERY} ~* '{HEALTH_CHECK}' AND state_change > pg_catalog.clock_timestamp() - interval '{grace} ms')"
        );
        session.simple(&end).await?;
    }
    if pooled.is_empty() {
        return Ok(Vec::new());
    }
    // A session that has only logged in has an empty statement too, but no time at which that began.
    let checks = format!(
        "SELECT client_port FROM pg_catalog.pg_stat_activity WHERE {} AND state = 'idle' AND query_start IS NOT NULL AND {QUERY} ~* '{HEALTH_CHECK}'",
        idle::is_one_of(pooled)
    );
    let ports = session.simple(&checks).await?.into_iter().flatten();
    Ok(ports.filter_map(|port| port?.parse().ok()).collect())
}

/// Which idle sessions a pass ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionFilter {
    /// Sessions that have been idle for this long, and neither hold an advisory lock nor listen.
    Resting(Duration),
    /// Sessions that neither hold an advisory lock nor listen.
    Unbound,
    Everybody,
}

/// Ends idle sessions. Returns how many sessions are in a transaction, run a statement, or have not been idle for long enough.
async fn look(
    session: &Session,
    version: PgVersion,
    filter: SessionFilter,
    spares_checked: Option<Duration>,
) -> Result<usize, SqlError> {
    let rows = session
        .simple(&statement(version, filter, spares_checked))
        .await?;
    let is_busy = |row: &&Vec<Option<String>>| row.first() == Some(&Some("busy".to_owned()));
    Ok(rows.iter().filter(is_busy).count())
}

/// The condition for a session `a` whose state outlives a transaction.
fn is_bound() -> String {
    format!(
        "({QUERY} ILIKE 'listen %' OR a.pid IN (SELECT pid FROM pg_catalog.pg_locks WHERE locktype = 'advisory' AND pid IS NOT NULL))"
    )
}

/// The condition for a session `a` whose client is not done: it has a transaction, is still being sent a result, or has yet to commit what its last
/// statement has prepared. With `track_activities` off the state is `disabled`, but a transaction still locks its own virtual ID.
fn is_working(version: PgVersion) -> String {
    let is_sending = if version.at_least(10) {
        "wait_event = 'ClientWrite'"
    } else {
        "false"
    };
    format!(
        "(state NOT IN ('idle', 'disabled') OR {is_sending} \
         OR state = 'disabled' AND a.pid IN (SELECT pid FROM pg_catalog.pg_locks WHERE locktype = 'virtualxid' AND pid IS NOT NULL) \
         OR EXISTS (SELECT FROM pg_catalog.pg_prepared_xacts x WHERE x.database = a.datname AND CASE WHEN state = 'disabled' \
         THEN x.prepared > pg_catalog.now() - interval '1 min' ELSE x.prepared BETWEEN a.query_start AND a.state_change END))"
    )
}

/// The statement that ends idle sessions. `pg_terminate_backend` is in the select list, because in the WHERE clause the server could evaluate it for
/// any row. The agent's own connections are spared.
///
/// Each session's state is read again right before it is ended. The view is a snapshot, and on a busy machine a client can begin a transaction
/// while the sessions before it are being ended.
///
/// With `spares_checked`, a session is spared after a health check, and an encrypted one for that long.
fn statement(
    version: PgVersion,
    filter: SessionFilter,
    spares_checked: Option<Duration>,
) -> String {
    let recent = |rest: Duration| {
        format!(
            "state_change > pg_catalog.clock_timestamp() - interval '{} ms'",
            rest.as_millis()
        )
    };
    let (is_recent, is_bound) = match filter {
        SessionFilter::Resting(rest) => (recent(rest), is_bound()),
        SessionFilter::Unbound => ("false".to_owned(), is_bound()),
        SessionFilter::Everybody => ("false".to_owned(), "false".to_owned()),
    };
    let is_checked = match spares_checked {
        Some(encrypted_grace) => format!(
            "({QUERY} ~* '{HEALTH_CHECK}' AND ({} OR ssl AND {}))",
            recent(HEALTH_CHECK_GRACE),
            recent(encrypted_grace)
        ),
        None => "false".to_owned(),
    };
    let (is_working, is_client) = (is_working(version), other_clients(version));
    format!(
        "SELECT CASE WHEN {is_working} THEN 'busy' WHEN {is_bound} THEN 'bound' \
         WHEN pg_catalog.pg_stat_clear_snapshot() IS NULL THEN 'busy' \
         WHEN (SELECT state <> a.state OR {is_recent} OR {is_checked} OR state_change <> a.state_change AND {QUERY} ~* 'prepare +transaction' \
         FROM pg_catalog.pg_stat_get_activity(a.pid)) THEN 'busy' \
         ELSE pg_catalog.pg_terminate_backend(pid)::pg_catalog.text END, pid \
         FROM pg_catalog.pg_stat_activity a WHERE {is_client} AND datid <> 0 AND state <> 'starting' AND application_name NOT LIKE 'Patroni%'"
    )
}
