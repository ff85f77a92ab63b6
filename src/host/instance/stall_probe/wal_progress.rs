//! Asks the primary whether its WAL moves, and which of its processes are at work if it does not.

use std::sync::Arc;
use std::time::Duration;

use howdah_core::types::Moment;
use howdah_postgres::sql::{Session, SqlError, Target};
use howdah_support::clock;
use tokio::task::JoinSet;
use tokio_postgres::Statement;

use super::{Plan, Subject};

/// How long one look waits for the answer. The question stays open for the next.
const PATIENCE: Duration = Duration::from_millis(100);
/// The pause after a failure, which the server may log.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A lock must not look like silence, and the questions must not fill the log.
const SETTINGS_SQL: &str = "SET lock_timeout = 300; SET log_statement = none; SET log_min_duration_statement = -1; SET log_duration = off";

/// The sessions are read only if the flush position is still `$1`.
const PROGRESS_SQL: &str = "SELECT flushed::text, working, awaited FROM pg_current_wal_flush_lsn() flushed, LATERAL (SELECT \
    array_agg(pid) FILTER (WHERE coalesce(wait_event_type, 'IO') = 'IO') working, \
    bool_or(wait_event IN ('WALWrite', 'WALInsert') AND wait_event_type = 'LWLock') awaited \
    FROM pg_stat_get_activity(NULL) WHERE flushed::text = $1 AND pid <> pg_backend_pid()) sessions";

pub(super) enum Beat {
    /// There is no session, or it has got an error. Logins, locks and crashes have limits of their own.
    Unknown,
    Moves,
    Rests {
        /// The processes that wait for nothing but a processor or a file.
        working: Vec<i32>,
        /// A session waits for another to write the WAL.
        is_wal_awaited: bool,
    },
    /// A session that has answered before does not.
    Silent,
}

struct Line {
    session: Session,
    statement: Statement,
    flushed: String,
}

#[derive(Default)]
pub(super) struct WalProgress {
    line: Option<Line>,
    questions: JoinSet<Result<(Line, Beat), SqlError>>,
    has_answered: bool,
    failed_at: Option<Moment>,
}

impl WalProgress {
    pub(super) async fn take(&mut self, subject: &Subject) -> Beat {
        if !subject.postmaster.as_ref().is_some_and(|it| it.is_alive()) {
            *self = WalProgress::default();
        } else if self.questions.is_empty()
            && self
                .failed_at
                .is_none_or(|at| clock::now().since(at) >= RETRY_DELAY)
        {
            self.questions
                .spawn_local(ask(self.line.take(), subject.plan.clone()));
        }
        match tokio::time::timeout(PATIENCE, self.questions.join_next()).await {
            Ok(Some(Ok(Ok((line, beat))))) => {
                *self = WalProgress {
                    line: Some(line),
                    has_answered: true,
                    ..WalProgress::default()
                };
                beat
            }
            // A server that stands still accepts no second session either.
            Err(_) | Ok(Some(Ok(Err(SqlError::Timeout(_) | SqlError::Connect(_)))))
                if self.has_answered =>
            {
                Beat::Silent
            }
            Err(_) | Ok(None) => Beat::Unknown,
            Ok(Some(_)) => {
                *self = WalProgress {
                    failed_at: Some(clock::now()),
                    ..WalProgress::default()
                };
                Beat::Unknown
            }
        }
    }

    /// Only the silent session's own process may be stuck.
    pub(super) fn ask_on_another_session(&mut self, subject: &Subject) {
        if self.questions.len() < 2 {
            self.questions.spawn_local(ask(None, subject.plan.clone()));
        }
    }
}

async fn ask(line: Option<Line>, plan: Arc<Plan>) -> Result<(Line, Beat), SqlError> {
    let mut line = match line {
        Some(line) => line,
        None => {
            let target = Target::local(&plan.effective.settings)
                .named("Patroni pulse")
                .held_logins(2);
            let session = target.statement_limit(None).connect().await?;
            session.simple(SETTINGS_SQL).await?;
            let statement = session.client().prepare(PROGRESS_SQL).await?;
            Line {
                session,
                statement,
                flushed: String::new(),
            }
        }
    };
    let row = line
        .session
        .client()
        .query_one(&line.statement, &[&line.flushed])
        .await?;
    let beat = match std::mem::replace(&mut line.flushed, row.try_get(0)?) == line.flushed {
        true => Beat::Rests {
            working: row.try_get::<_, Option<_>>(1)?.unwrap_or_default(),
            is_wal_awaited: row.try_get::<_, Option<_>>(2)? == Some(true),
        },
        false => Beat::Moves,
    };
    Ok((line, beat))
}
