//! Keeps the source's changes coming, and the WAL that the source holds for them within its limit.

use std::time::Duration;

use futures_util::future::try_join_all;
use howdah_core::backoff::Backoff;
use howdah_core::cluster::Member;
use howdah_core::moving::{Move, Route};
use howdah_core::types::{Lsn, Moment};
use howdah_member::agent::log_dedup::LogDedup;
use howdah_member::move_report::Stall;
use howdah_postgres::sql::Session;
use howdah_support::clock;

use super::run::Side;
use super::{Mover, update_report, within};
use crate::late::{self, Origin};
use crate::subscription::Pair;
use crate::{Broken, CONTROL_DATABASE, POLL_INTERVAL, Source, catalog, position, slots, verify};

/// The first rounds follow each other closely, because `move status` knows nothing until the stream has begun.
const ROUND_INTERVALS: Backoff = Backoff::millis(125, 2000);
/// The schema is compared in every so many rounds, because that reads the source's catalogs.
const ROUNDS_PER_SCHEMA_CHECK: u64 = 5;
/// After this long the source's silence is taken for a broken connection.
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a round waits for the standbys before it leaves the anchors where they are.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the sequences are copied, and rewritten tables are looked for.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// How long there may be no receiver. PostgreSQL starts one every five seconds.
const RECEIVER_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a stream that is behind may apply nothing.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const FLUSHED_SQL: &str = "SELECT pg_current_wal_flush_lsn()";

/// A query for the position up to which this standby has applied its source's WAL. It selects none unless the standby streams the source's
/// timeline, because a copy that has diverged may be at a higher position.
pub(super) async fn replayed_sql(source: &Session) -> anyhow::Result<String> {
    let timeline = crate::texts(
        source,
        "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)",
    )
    .await?;
    let timeline = u32::from_str_radix(&timeline.concat(), 16)?;
    Ok(format!(
        "SELECT pg_last_wal_replay_lsn() FROM pg_stat_wal_receiver WHERE status = 'streaming' AND received_tli = {timeline} AND latest_end_lsn > '0/0'"
    ))
}

/// What the last rounds have seen of the stream.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    absent_since: Option<Moment>,
    /// The position of a stream that is behind, and since when it has had it.
    behind: Option<(Lsn, Moment)>,
}

impl Progress {
    fn note(&mut self, is_receiving: bool, applied: Lsn, end: Lsn, now: Moment) -> Option<Stall> {
        self.absent_since = self.absent_since.or(Some(now)).filter(|_| !is_receiving);
        self.behind = self
            .behind
            .filter(|(it, _)| *it == applied)
            .or(Some((applied, now)))
            .filter(|_| applied < end);
        match self
            .absent_since
            .is_some_and(|it| now.since(it) >= RECEIVER_TIMEOUT)
        {
            true => Some(Stall::Fails),
            false => self
                .behind
                .filter(|(_, it)| now.since(*it) >= PROGRESS_TIMEOUT)
                .map(|_| Stall::StandsStill),
        }
    }
}

impl Mover {
    /// Like [`Mover::follow`], with the work that may take long beside it.
    pub(super) async fn follow_and_rehearse(&self, record: &Move) -> anyhow::Result<!> {
        let beside = async {
            drop(
                self.report
                    .subscribe()
                    .wait_for(|it| it.lag.is_some())
                    .await?,
            );
            let mut logged = LogDedup::default();
            loop {
                match Box::pin(self.keep_unstreamed(record)).await {
                    Err(error) if error.is::<Broken>() => return Err(error),
                    Err(error) if logged.is_new_line(&format!("{error:#}")) => {
                        tracing::warn!("move: the cutover cannot be rehearsed: {error:#}")
                    }
                    Ok(()) | Err(_) => {}
                }
                tokio::time::sleep(UPKEEP_INTERVAL).await;
            }
        };
        tokio::select! {
            failed = self.follow(record) => failed,
            failed = beside => failed,
        }
    }

    /// Measures the pause once, for `move status`. A logical copy's sequences are kept near the source's, in case that is lost.
    async fn keep_unstreamed(&self, record: &Move) -> anyhow::Result<()> {
        if self.report.borrow().rehearsed.is_none() {
            self.rehearse(record, &mut self.open_sides(&mut record.clone()).await?)
                .await?;
        }
        if record.route == Route::Physical {
            return Ok(());
        }
        for Side {
            pair,
            mut relations,
            mut owners,
            ..
        } in self.open_sides(&mut record.clone()).await?
        {
            verify::rewritten(Some(&self.source()?), &pair, &relations, &mut owners).await?;
            relations.retain(|it| it.is_sequence);
            late::copy_unstreamed(
                &pair.source,
                Origin::OpenSource,
                &relations,
                &pair.local,
                &mut owners,
            )
            .await?;
        }
        Ok(())
    }

    /// Runs until something fails.
    pub(super) async fn follow(&self, record: &Move) -> anyhow::Result<!> {
        let (source, settings) = (self.source()?, self.context.settings());
        let limit = self
            .config
            .bootstrap
            .import
            .as_ref()
            .map_or(u64::MAX, |it| it.wal_limit);
        let view = self.context.view.get();
        let document = view.configuration().cloned().unwrap_or_default();
        let me = howdah_config::name_at_source::of(&self.config, &document, view.name());
        let theirs = source.session(&source.first).await?;
        // This comes first, so that the source is protected even while this member's server is down.
        within(
            ROUND_TIMEOUT,
            "a query at the source",
            slots::held(&theirs, &record.name, limit),
        )
        .await?;
        let subscribed = record
            .databases
            .iter()
            .filter(|_| record.route == Route::Logical);
        let pairs =
            try_join_all(subscribed.map(|database| Pair::open(&source, &settings, database)))
                .await?;
        let (mut round, mut pauses) = (0, ROUND_INTERVALS);
        loop {
            let upkeep = async {
                let held = slots::held(&theirs, &record.name, limit).await?;
                let end = position(&theirs, FLUSHED_SQL).await?;
                let applied = match record.route {
                    Route::Physical => {
                        slots::provide_physical(&theirs, &record.name, &me).await?;
                        position(
                            &crate::local(&settings, CONTROL_DATABASE).await?,
                            &replayed_sql(&theirs).await?,
                        )
                        .await?
                    }
                    Route::Logical => {
                        self.keep_streams(
                            &source,
                            record,
                            &pairs,
                            round % ROUNDS_PER_SCHEMA_CHECK == 0,
                        )
                        .await?
                    }
                };
                // A receiver shows that the source has accepted it only once that sends something, which a quiet one does not.
                if applied == Lsn::ZERO && record.route == Route::Physical {
                    crate::emit_marker(&theirs).await?;
                }
                let is_receiving = applied != Lsn::ZERO
                    && !try_join_all(pairs.iter().map(Pair::is_receiving))
                        .await?
                        .contains(&false);
                let confirms_commits = slots::confirm_commits(&theirs, &record.name).await?;
                let mut progress = self.progress.get();
                let stall = progress.note(is_receiving, applied, end, clock::now());
                self.progress.set(progress);
                if let (Some(Stall::StandsStill), Some(pair)) = (stall, pairs.first()) {
                    crate::evict_blockers(&pair.local).await?;
                }
                if let Some(stall) = stall.filter(|_| stall != self.report.borrow().stall) {
                    tracing::warn!("move: {stall}");
                }
                update_report(&self.report, |report| {
                    report.lag = (applied != Lsn::ZERO).then(|| end.ahead_of(applied));
                    report.problem.take_if(|_| is_receiving || stall.is_some());
                    (report.held, report.measured_at) = (Some(held), Some(clock::now()));
                    (report.stall, report.confirms_commits) = (stall, confirms_commits);
                });
                Ok(())
            };
            within(ROUND_TIMEOUT, "looking after the source", upkeep).await?;
            tokio::time::sleep(pauses.step()).await;
            round += 1;
        }
    }

    /// Returns the position up to which all databases have applied the source's changes.
    async fn keep_streams(
        &self,
        source: &Source,
        record: &Move,
        pairs: &[Pair],
        checks_schema: bool,
    ) -> anyhow::Result<Lsn> {
        let mut are_ours = self.password_file.exists();
        for pair in pairs {
            if checks_schema {
                catalog::check(&pair.source, &pair.local, &pair.database).await?;
            }
            are_ours &= pair.has_stream().await?;
        }
        if !are_ours {
            self.password_file.remove();
            for (number, pair) in pairs.iter().enumerate() {
                tokio::select! {
                    taken = pair.take_over(source, &record.name, number, &self.password_file) => taken?,
                    never = self.clear_the_way() => match never {},
                }
            }
            self.password_file.write(source)?;
            try_join_all(pairs.iter().map(Pair::enable)).await?;
            tracing::info!("move: this member receives the source's changes");
        }
        let applied = try_join_all(pairs.iter().map(Pair::note_progress)).await?;
        if let Some(Pair { local, .. }) = pairs.first() {
            let noted = position(local, FLUSHED_SQL).await?;
            if let Ok(outcome) =
                tokio::time::timeout(STANDBY_TIMEOUT, self.await_majority(local, noted)).await
            {
                outcome?;
                for (number, (pair, applied)) in pairs.iter().zip(&applied).enumerate() {
                    pair.advance_anchor(&record.name, number, *applied).await?;
                }
            }
        }
        Ok(applied.into_iter().min().unwrap_or(Lsn::ZERO))
    }

    /// The other members that stream from the leader when all is well.
    pub(super) fn standbys(&self) -> Vec<Member> {
        let view = self.context.view.get();
        let members = view
            .last_cluster()
            .into_iter()
            .flat_map(|it| it.members.values());
        let direct = members.filter(|it| {
            it.name != *view.name() && !it.tags.nostream && it.tags.replicatefrom.is_none()
        });
        direct.cloned().collect()
    }

    /// Waits until a majority of the members has this member's WAL up to `wanted`. The caller limits the wait.
    pub(super) async fn await_majority(&self, local: &Session, wanted: Lsn) -> anyhow::Result<()> {
        let query = format!(
            "SELECT application_name FROM pg_stat_replication WHERE flush_lsn >= '{wanted}'"
        );
        let mut pause = POLL_INTERVAL;
        loop {
            let (holding, standbys) = (crate::texts(local, &query).await?, self.standbys());
            let holds = |member: &&Member| {
                holding
                    .iter()
                    .any(|name| *name == *member.name.application_name())
            };
            let is_known = self.context.view.get().last_cluster().is_some();
            if is_known && 2 * (1 + standbys.iter().filter(holds).count()) > 1 + standbys.len() {
                return Ok(());
            }
            tokio::time::sleep(pause).await;
            pause = (pause + pause / 16).min(POLL_INTERVAL * 40);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stream_that_stays_away_or_stays_behind_at_one_position_stalls() {
        let (mut progress, begun) = (Progress::default(), clock::now());
        let mut note = |seconds, is_receiving, applied| {
            progress.note(
                is_receiving,
                Lsn(applied),
                Lsn(9),
                begun + Duration::from_secs(seconds),
            )
        };
        assert_eq!(
            [note(0, false, 1), note(6, true, 2), note(100, true, 3)],
            [None; 3]
        );
        assert_eq!(note(200, true, 3), Some(Stall::StandsStill));
        assert_eq!(
            [note(300, true, 9), note(400, true, 9), note(500, false, 9)],
            [None; 3]
        );
        assert_eq!(note(510, false, 9), Some(Stall::Fails));
    }
}
