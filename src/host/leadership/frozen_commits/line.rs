//! Asks a primary how much WAL its standbys have confirmed, and which sessions wait for them.
//!
//! The session stays open, because commits that wait soon use up `max_connections`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use howdah_core::ha::standby_count;
use howdah_core::ha::waiting_commits::Confirmation;
use howdah_core::types::{Lsn, Moment, PgVersion};
use howdah_postgres::Settings;
use howdah_postgres::sql::{Session, SqlError, Target};
use howdah_support::clock;
use tokio_postgres::Statement;

/// How long one look waits for the answer. The question stays open for the next.
const PATIENCE: Duration = Duration::from_millis(200);
/// The pause after a failure, which the server may log.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The questions must not fill the log.
const SETTINGS_SQL: &str =
    "SET log_statement = none; SET log_min_duration_statement = -1; SET log_duration = off";

/// Listing the sessions takes longer the more there are, so `$1` says whether they are needed.
const CONFIRMATION_SQL: &str = "SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint, current_setting('synchronous_standby_names'), \
    ARRAY(SELECT (flush_lsn - '0/0')::bigint FROM pg_stat_get_wal_senders() WHERE sync_state IN ('sync', 'quorum') AND flush_lsn IS NOT NULL), \
    ARRAY(SELECT pid FROM pg_stat_get_activity(NULL) WHERE $1 AND wait_event = 'SyncRep')";

pub(super) struct Answer {
    pub(super) seen: Confirmation,
    pub(super) lists_sessions: bool,
    /// The process IDs of the sessions whose commits wait.
    pub(super) waiting: Vec<i32>,
}

type Open = (Session, Statement);

pub(super) struct Line {
    /// Before PostgreSQL 10, only the process titles show a commit that waits.
    is_possible: bool,
    open: Option<Open>,
    question: Option<LocalBoxFuture<'static, Result<(Open, Answer), SqlError>>>,
    failed_at: Option<Moment>,
}

impl Line {
    pub(super) fn new(version: PgVersion) -> Line {
        Line {
            is_possible: version >= PgVersion(100_000),
            open: None,
            question: None,
            failed_at: None,
        }
    }

    pub(super) fn close(&mut self) {
        (self.open, self.question) = (None, None);
    }

    /// Returns `None` if the server has not answered yet, or cannot be asked.
    pub(super) async fn ask(
        &mut self,
        settings: &Arc<Settings>,
        lists_sessions: bool,
    ) -> Option<Answer> {
        let rests = (self.failed_at).is_some_and(|at| clock::now().since(at) < RETRY_DELAY);
        if self.question.is_none() && self.is_possible && !rests {
            self.question =
                Some(ask(self.open.take(), settings.clone(), lists_sessions).boxed_local());
        }
        let waiting = tokio::time::timeout(PATIENCE, self.question.as_mut()?);
        let result = waiting.await.ok()?;
        self.question = None;
        self.failed_at = result.is_err().then(clock::now);
        let (open, answer) = result.ok()?;
        self.open = Some(open);
        Some(answer)
    }

    /// Whether a question is still open.
    pub(super) fn is_asking(&self) -> bool {
        self.question.is_some()
    }
}

async fn ask(
    open: Option<Open>,
    settings: Arc<Settings>,
    lists_sessions: bool,
) -> Result<(Open, Answer), SqlError> {
    let (session, statement) = match open.filter(|(session, _)| !session.is_closed()) {
        Some(open) => open,
        None => {
            let target = Target::local(&settings).named("Patroni commits");
            let session = target.connect().await?;
            session.simple(SETTINGS_SQL).await?;
            let statement = session.client().prepare(CONFIRMATION_SQL).await?;
            (session, statement)
        }
    };
    let at = clock::now();
    let row = (session.client().query_one(&statement, &[&lists_sessions])).await?;
    let lsn = |bytes: i64| Lsn(bytes.cast_unsigned());
    let standbys = row.try_get::<_, Vec<i64>>(2)?.into_iter().map(lsn);
    let answer = Answer {
        seen: Confirmation::new(
            at,
            lsn(row.try_get(0)?),
            standby_count(row.try_get(1)?),
            standbys.collect(),
        ),
        lists_sessions,
        waiting: row.try_get(3)?,
    };
    Ok(((session, statement), answer))
}
