//! Members apply their entries one after the other, by an advisory lock that lasts as long as the session.

use std::time::Duration;

use anyhow::bail;
use howdah_support::clock;

use crate::sql::{Session, SqlError};

/// "howdah" in ASCII.
const LOCK: i64 = 0x686f_7764_6168;
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Well below the limit on idle time in [`LIMITS_SQL`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Ends the session of a member that has died or frozen.
const LIMITS_SQL: &str = "SELECT set_config(name, value, false) FROM (VALUES ('tcp_keepalives_idle', '10'), ('tcp_keepalives_interval', '5'), \
    ('tcp_keepalives_count', '3'), ('tcp_user_timeout', '30s'), ('idle_in_transaction_session_timeout', '30s'), ('idle_session_timeout', '30s')) \
    w (name, value) WHERE name IN (SELECT name FROM pg_settings)";

pub(super) async fn take(session: &Session) -> anyhow::Result<()> {
    session.execute(LIMITS_SQL).await?;
    let until = clock::now() + TIMEOUT;
    let taken = format!("SELECT WHERE pg_try_advisory_lock({LOCK})");
    let sessions = format!(
        "FROM pg_locks JOIN pg_stat_activity USING (pid) JOIN pg_roles r ON r.oid = usesysid WHERE locktype = 'advisory' AND database = datid \
         AND datname = current_database() AND objsubid = 1 AND classid = {} AND objid = {}",
        LOCK >> 32,
        LOCK & 0xffff_ffff
    );
    // Any role may take an advisory lock, and one whose password has leaked must not hold up its own change.
    let end_others =
        format!("SELECT usename, pg_terminate_backend(pid) {sessions} AND NOT rolsuper");
    while session.query(&taken, &[]).await?.is_empty() {
        for role in session
            .simple(&end_others)
            .await?
            .iter()
            .filter_map(|it| it.first()?.as_ref())
        {
            tracing::warn!(
                "ended a session of the role {role:?}, which had taken Howdah's advisory lock {LOCK}"
            );
        }
        if clock::now() > until {
            let holders =
                super::catalog::names(session, &format!("SELECT pid {sessions} AND granted"))
                    .await?;
            let pid = Vec::from_iter(holders).join(", ");
            bail!(
                "another member is applying its entries, in the primary's process {pid}; if that member is frozen, run SELECT pg_terminate_backend({pid})"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Ends the sessions in which this role has changed itself and not committed. One whose password has leaked must not hold up its change.
pub(super) async fn end_own_change(session: &Session, role: &str) -> Result<(), SqlError> {
    const END: &str = "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid) JOIN pg_roles s ON s.oid = usesysid, pg_authid r \
        WHERE relation = 'pg_authid'::regclass AND mode = 'RowExclusiveLock' AND NOT s.rolsuper \
        AND r.rolname = $1::text AND r.xmax::text <> '0' AND pg_has_role(s.oid, r.oid, 'MEMBER')";
    session.execute("SELECT pg_stat_clear_snapshot()").await?;
    if !session.query(END, &[&role]).await?.is_empty() {
        tracing::warn!("ended a session whose open transaction had altered the role {role:?}");
    }
    Ok(())
}

/// Keeps the session from being idle, while `work` runs in another one.
pub(super) async fn keep_during<T>(
    session: &Session,
    work: impl Future<Output = Result<T, SqlError>>,
) -> Result<T, SqlError> {
    let keeping = async {
        loop {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            session.execute("SELECT").await?;
        }
    };
    tokio::select! {
        done = work => done,
        lost = keeping => lost,
    }
}
