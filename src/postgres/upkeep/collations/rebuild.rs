//! Rebuilds stale indexes on a primary, without keeping its clients waiting.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use howdah_core::types::PgVersion;

use super::record::{Entry, Left, LeftObject, Record};
use super::survey::Survey;
use super::{Object, StaleObjects, catalog};
use crate::Settings;
use crate::sql::session_settings::{FIXED_PATH_SQL, PATH_FOR_EXTENSIONS};
use crate::sql::{Session, SqlError, Target};

/// Limits the wait for an exclusive lock, because every later query of that table waits behind it. PostgreSQL cancels an autovacuum that is in the way
/// only after `deadlock_timeout`.
const SHORT_WAIT_SQL: &str = "SET lock_timeout = '200ms'; SET deadlock_timeout = '20ms'";
/// The same while no router sends clients. They would get wrong results from an index that is left out.
const LONG_WAIT_SQL: &str = "SET lock_timeout = '2s'; SET deadlock_timeout = '20ms'";
/// PostgreSQL never cancels an autovacuum that prevents a wraparound. It starts again by itself.
const CANCEL_AUTOVACUUM_SQL: &str = "SELECT pg_cancel_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE backend_type = 'autovacuum worker' AND datname = current_database() AND relation = (SELECT indrelid FROM pg_index WHERE indexrelid = $1)";
/// How often an index whose table is in use is tried in one rebuild, and the pause before each further attempt.
const ATTEMPTS: usize = 8;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Why indexes are rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// An operator has asked, and so knows of the partitions that no rebuild mends.
    Request,
    /// The leader has found them, and serves clients.
    Unasked,
    /// Clients wait for the end, so the quicker statement is used, which locks each table.
    BeforeClients,
}

/// Why not all indexes were rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// A connection or a query failed.
    #[error(transparent)]
    Sql(#[from] SqlError),
    /// Some indexes cannot be built, for these reasons.
    #[error("{}", .0.join("; "))]
    Refused(Vec<String>),
}

/// Whether another attempt may succeed: the statement was ended, or has met a lock or a deadlock, or the server had no free connection.
#[must_use]
pub fn may_pass(error: &SqlError) -> bool {
    error.is_connection()
        || matches!(
            error.code(),
            Some("40001" | "40P01" | "53300" | "55P03" | "57014")
        )
}

/// An object that stays stale.
struct Failure<'a> {
    object: &'a Object,
    /// Another attempt would fail too.
    is_refused: bool,
    /// It is `None` if an earlier rebuild has reported it.
    reason: Option<String>,
}

/// Rebuilds the stale indexes of a whole survey, and then records the present collation versions. `show` gets a line before each index.
///
/// # Errors
/// The server could not be queried, or an index could not be rebuilt. Its database keeps its version, and only that index stays stale.
pub async fn rebuild(
    settings: &Settings,
    survey: &Survey,
    occasion: Occasion,
    show: &impl Fn(String),
) -> Result<(), RebuildError> {
    survey.record(settings).await?;
    let target = Target::local(settings).statement_limit(None);
    let is_due = |stale: &StaleObjects| occasion == Occasion::Request || !stale.needs_operator();
    let total: usize = survey
        .stale()
        .filter(|it| is_due(it))
        .map(|it| it.indexes.len())
        .sum();
    let (mut number, mut reasons) = (0, Vec::new());
    for database in &survey.databases {
        let Some(stale) = database.stale.as_ref().filter(|it| is_due(it)) else {
            continue;
        };
        let session = target.clone().database(&stale.database).connect().await?;
        // A limit that is meant for users' queries would fail a large index at every attempt. `has_room` protects the disk.
        session.execute("SET temp_file_limit = -1").await?;
        if stale.is_missorted {
            let entry = database.entry_with_mixed_order();
            Record::change(&session, "", |it| {
                it.0.entry(database.oid).or_default().orders = entry.orders
            })
            .await?;
        }
        let mut begin = |index: &Object| {
            number += 1;
            tracing::info!(
                "rebuilding {} in {} ({number} of {total})",
                index.name,
                stale.database
            );
            show(format!("rebuilding index {number} of {total}"));
        };
        let rebuilder = Rebuilder {
            session: &session,
            version: survey.version,
            data_dir: &settings.data_dir,
            occasion,
        };
        let mut failures = rebuilder.rebuild_all(stale, &mut begin).await?;
        if occasion != Occasion::Request {
            let mut reason = stale
                .misplaced_rows()
                .map(|it| format!("{it}, and run patronictl reindex"));
            failures.extend(stale.partitioned.iter().map(|object| Failure {
                object,
                is_refused: true,
                reason: reason.take(),
            }));
        }
        let left = BTreeMap::from_iter(failures.iter().map(|it| {
            (
                it.object.oid,
                LeftObject {
                    file: it.object.file.clone(),
                    is_refused: it.is_refused,
                },
            )
        }));
        let (statements, entry) = match left.is_empty() {
            true => (
                catalog::refresh_sql(survey.version),
                database.entry_with_own_order(true),
            ),
            false => (
                String::new(),
                Entry {
                    is_doubted: database.is_doubted(),
                    left: Some(Left {
                        versions: database.present_versions(),
                        objects: left,
                    }),
                    ..database.entry_with_own_order(false)
                },
            ),
        };
        Record::change(&session, &statements, |it| {
            drop(it.0.insert(database.oid, entry))
        })
        .await?;
        reasons.extend(failures.into_iter().filter_map(|it| it.reason));
    }
    match reasons.is_empty() {
        true => Ok(()),
        false => Err(RebuildError::Refused(reasons)),
    }
}

struct Rebuilder<'a> {
    session: &'a Session,
    version: PgVersion,
    data_dir: &'a Path,
    occasion: Occasion,
}

impl Rebuilder<'_> {
    /// Unique indexes can fail on duplicates, so they come first and an operator does not wait hours to find out.
    async fn rebuild_all<'a>(
        &self,
        stale: &'a StaleObjects,
        begin: &mut impl FnMut(&Object),
    ) -> Result<Vec<Failure<'a>>, SqlError> {
        let is_due = |it: &&Object| self.occasion == Occasion::Request || !it.is_refused;
        let (mut due, reported): (Vec<_>, Vec<_>) = stale.indexes.iter().partition(is_due);
        due.sort_by_key(|it| !it.unique);
        let mut failures = Vec::from_iter(reported.into_iter().map(|object| Failure {
            object,
            is_refused: true,
            reason: None,
        }));
        for attempt in 1..=ATTEMPTS {
            if attempt > 1 && !due.is_empty() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            for index in std::mem::take(&mut due) {
                let mut fail = |is_refused, why: String| {
                    let reason = Some(format!(
                        "{} in {} cannot be rebuilt{why}",
                        index.name, stale.database
                    ));
                    failures.push(Failure {
                        object: index,
                        is_refused,
                        reason,
                    });
                };
                if !self.has_room(index).await {
                    fail(
                        false,
                        " yet: the disk needs room for three times its size".to_owned(),
                    );
                    continue;
                }
                if attempt == 1 {
                    begin(index);
                }
                let Err(error) = self.rebuild(index).await else {
                    continue;
                };
                let statement = self.statement(index);
                match error.code() {
                    _ if error.is_connection() => return Err(error),
                    _ if !self.exists(index).await? => {}
                    _ if may_pass(&error) && attempt < ATTEMPTS => due.push(index),
                    _ if may_pass(&error) => {
                        fail(false, format!(" yet, because its table is in use: {error}"))
                    }
                    // Only PostgreSQL's own log shows which rows are duplicates.
                    Some("23505") => fail(
                        true,
                        format!(
                            ": {error}. It has a duplicate key, which PostgreSQL's log names: remove one of the rows and run patronictl reindex"
                        ),
                    ),
                    _ => fail(
                        true,
                        format!(": {error}. Remove the cause, and run by hand: {statement}"),
                    ),
                }
            }
        }
        Ok(failures)
    }

    /// A rebuild needs room for the new index, for its sort and for its WAL. An operator who asks may know better.
    async fn has_room(&self, index: &Object) -> bool {
        let file = self.data_dir.join(&index.file);
        let space = tokio::task::spawn_blocking(move || {
            rustix::fs::statvfs(file.parent().unwrap_or(&file))
        })
        .await;
        self.occasion == Occasion::Request
            || matches!(space, Ok(Ok(it)) if it.f_bavail.saturating_mul(it.f_frsize) / 3 > index.bytes)
    }

    async fn exists(&self, index: &Object) -> Result<bool, SqlError> {
        let rows = self
            .session
            .query("SELECT FROM pg_index WHERE indexrelid = $1", &[&index.oid])
            .await?;
        Ok(!rows.is_empty())
    }

    fn is_concurrent(&self, index: &Object) -> bool {
        self.version.at_least(12) && !index.excludes && self.occasion != Occasion::BeforeClients
    }

    fn statement(&self, index: &Object) -> String {
        let beside = if self.is_concurrent(index) {
            "CONCURRENTLY "
        } else {
            ""
        };
        format!("REINDEX INDEX {beside}{}", index.name)
    }

    async fn rebuild(&self, index: &Object) -> Result<(), SqlError> {
        // Clean up after an earlier agent that was killed during a rebuild.
        remove_unfinished(self.session, index).await;
        match self.run(index, "pg_catalog").await {
            // A function may name its tables without their schema. It runs as the table's owner, and from 17 on PostgreSQL sets the path itself.
            Err(error)
                if !self.version.at_least(17)
                    && error.code().is_some_and(|it| it.starts_with("42")) =>
            {
                self.run(index, PATH_FOR_EXTENSIONS.1).await
            }
            ended => ended,
        }
    }

    async fn run(&self, index: &Object, path: &str) -> Result<(), SqlError> {
        // A concurrent rebuild waits for older transactions, and holds up no query meanwhile.
        let wait = match self.occasion {
            _ if self.is_concurrent(index) => "SET lock_timeout = 0",
            Occasion::BeforeClients => LONG_WAIT_SQL,
            Occasion::Request | Occasion::Unasked => SHORT_WAIT_SQL,
        };
        if self.occasion == Occasion::BeforeClients && self.version.at_least(10) {
            (self.session.query(CANCEL_AUTOVACUUM_SQL, &[&index.oid])).await?;
        }
        (self
            .session
            .execute(&format!("{wait}; SET search_path = {path}")))
        .await?;
        let ended = self.session.execute(&self.statement(index)).await;
        self.session
            .execute(&format!(
                "RESET lock_timeout; RESET deadlock_timeout; {FIXED_PATH_SQL}"
            ))
            .await?;
        if ended.is_err() {
            remove_unfinished(self.session, index).await;
        }
        ended
    }
}

/// Drops the invalid indexes that an unfinished concurrent rebuild left. PostgreSQL would keep updating them for nothing (PostgreSQL documentation,
/// REINDEX, "Rebuilding Indexes Concurrently").
async fn remove_unfinished(session: &Session, index: &Object) {
    let left = "SELECT pg_catalog.format('%I.%I', n.nspname, r.relname) FROM pg_catalog.pg_index i \
         JOIN pg_catalog.pg_class r ON r.oid = i.indexrelid JOIN pg_catalog.pg_namespace n ON n.oid = r.relnamespace \
         WHERE NOT i.indisvalid AND r.relname ~ '_cc(new|old)[0-9]*$' \
         AND i.indrelid = (SELECT indrelid FROM pg_catalog.pg_index WHERE indexrelid = pg_catalog.to_regclass($1::text))";
    let removing = async {
        for row in session.query(left, &[&index.name]).await? {
            let name: String = row.get(0);
            let removal = format!("DROP INDEX CONCURRENTLY {name}");
            session.execute(&removal).await?;
        }
        Ok::<(), SqlError>(())
    };
    if let Err(error) = removing.await {
        tracing::warn!(
            "cannot remove the unfinished rebuild of {}: {error}",
            index.name
        );
    }
}
