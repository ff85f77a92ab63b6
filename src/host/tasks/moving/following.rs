//! Keeps the source's changes coming, and the WAL that the source holds for them within its limit.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::try_join_all;

use super::{Mover, update_report, within};
use crate::cluster::Member;
use crate::moving::{Move, Route};
use crate::postgres::moving::subscription::Pair;
use crate::postgres::moving::{
    self, CONTROL_DATABASE, POLL_INTERVAL, Source, catalog, position, slots,
};
use crate::postgres::sql::Session;
use crate::types::Lsn;

const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The schema is compared in every so many rounds, because that reads the source's catalogs.
const ROUNDS_PER_SCHEMA_CHECK: u64 = 5;
/// After this long the source's silence is taken for a broken connection.
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a round waits for the standbys before it leaves the anchors where they are.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects the position up to which this standby has applied its source's WAL.
pub(super) const REPLAYED_SQL: &str = "SELECT pg_last_wal_replay_lsn()";
pub(super) const FLUSHED_SQL: &str = "SELECT pg_current_wal_flush_lsn()";

impl Mover {
    /// Like [`Mover::follow`], and measures the pause once, for `move status`.
    pub(super) async fn follow_and_rehearse(&self, record: &Move) -> anyhow::Result<Infallible> {
        let rehearsing = async {
            let mut reports = self.report.subscribe();
            let is_due = reports
                .wait_for(|it| it.lag.is_some())
                .await
                .is_ok_and(|it| it.rehearsed.is_none());
            if is_due {
                let rehearsal = async {
                    let mut sides = self.open_sides(&mut record.clone()).await?;
                    self.rehearse(record, &mut sides).await
                };
                if let Err(error) = rehearsal.await {
                    tracing::warn!("move: the pause cannot be measured: {error:#}");
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            failed = self.follow(record) => failed,
            never = rehearsing => never,
        }
    }

    /// Runs until something fails.
    pub(super) async fn follow(&self, record: &Move) -> anyhow::Result<Infallible> {
        let (source, settings) = (self.source()?, self.context.settings());
        let limit = self.import.as_ref().map_or(u64::MAX, |it| it.wal_limit);
        let me = self
            .context
            .view
            .borrow()
            .name
            .application_name()
            .into_owned();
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
        let mut round = 0;
        loop {
            let upkeep = async {
                let held = slots::held(&theirs, &record.name, limit).await?;
                let end = position(&theirs, FLUSHED_SQL).await?;
                let applied = match record.route {
                    Route::Physical => {
                        slots::provide_physical(&theirs, &record.name, &me).await?;
                        position(
                            &moving::local(&settings, CONTROL_DATABASE).await?,
                            REPLAYED_SQL,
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
                update_report(&self.report, |report| {
                    (report.held, report.lag, report.problem) =
                        (Some(held), Some(end.ahead_of(applied)), None);
                });
                Ok(())
            };
            within(ROUND_TIMEOUT, "looking after the source", upkeep).await?;
            tokio::time::sleep(ROUND_INTERVAL).await;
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
                pair.take_over(source, &record.name, number, &self.password_file)
                    .await?;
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
        let view = self.context.view.borrow();
        let members = view
            .snapshot
            .iter()
            .flat_map(|it| it.cluster.members.values());
        let direct = members.filter(|it| {
            it.name != view.name && !it.tags.nostream && it.tags.replicatefrom.is_none()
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
            let (holding, standbys) = (moving::texts(local, &query).await?, self.standbys());
            let holds = |member: &&Member| {
                holding
                    .iter()
                    .any(|name| *name == *member.name.application_name())
            };
            let is_known = self.context.view.borrow().snapshot.is_some();
            if is_known && 2 * (1 + standbys.iter().filter(holds).count()) > 1 + standbys.len() {
                return Ok(());
            }
            tokio::time::sleep(pause).await;
            pause = (pause + pause / 16).min(POLL_INTERVAL * 40);
        }
    }
}
