//! The steps of a cutover that work on the data.

use std::time::Duration;

use anyhow::{bail, ensure};
use futures_util::future::try_join_all;
use howdah_core::moving::{Move, Route};
use howdah_postgres::Settings;
use howdah_postgres::creation::bootstrap;
use howdah_postgres::sql::Session;
use howdah_postgres::upkeep::pooler;
use howdah_support::clock;

use super::following::{FLUSHED_SQL, replayed_sql};
use super::run::{Run, Side};
use super::{Mover, update_report, within};
use crate::late::{self, Owners};
use crate::relations;
use crate::subscription::{self, Pair};
use crate::verify::{self, CATCH_UP_TIMEOUT};
use crate::{
    CONTROL_DATABASE, POLL_INTERVAL, await_position, catalog, emit_marker, fence, listed, position,
    texts,
};

/// How long the members may take for a promotion, or to catch up.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the loop is woken while clients wait for it.
const WAKE_INTERVAL: Duration = Duration::from_millis(25);

/// What marks the data that has all commits of the present cutover.
pub(super) fn mark(record: &Move) -> String {
    format!(
        "{} cutover {}",
        record.name,
        record.cutover.unwrap_or_default()
    )
}

impl Mover {
    /// Opens the sessions of a cutover. On the physical route it brings the record's list of databases up to date.
    pub(super) async fn open_sides(&self, record: &mut Move) -> anyhow::Result<Vec<Side>> {
        let (source, settings) = (self.source()?, self.context.settings());
        if record.route == Route::Physical {
            record.databases = fence::all_databases(&source).await?;
            let (theirs, ours) = (
                source.session(&source.first).await?,
                crate::local(&settings, CONTROL_DATABASE).await?,
            );
            ensure!(
                ours.is_in_recovery().await?,
                "this member is not a standby of the source"
            );
            ensure!(
                theirs.system_id().await? == ours.system_id().await?,
                "the source's address leads to another server than the one that was copied"
            );
            within(
                CATCH_UP_TIMEOUT,
                "catching up with the source",
                self.replay_all(&theirs, &ours),
            )
            .await?;
        }
        let mut sides = Vec::new();
        for database in &record.databases {
            let pair = Pair::open(&source, &settings, database).await?;
            sides.push(Side {
                pid: pair
                    .source
                    .query_one("SELECT pg_backend_pid()", &[])
                    .await?
                    .get(0),
                relations: match record.route {
                    Route::Physical => Vec::new(),
                    Route::Logical => relations::list(&pair.local).await?,
                },
                owners: Owners::new(&settings, database),
                pair,
            });
        }
        Ok(sides)
    }

    /// Waits until this standby has replayed all that the source has acknowledged so far, and a majority has received it.
    async fn replay_all(&self, source: &Session, local: &Session) -> anyhow::Result<()> {
        let marker = emit_marker(source).await?;
        await_position(local, &replayed_sql(source).await?, marker).await?;
        self.await_majority(local, marker).await
    }

    /// Measures the work that needs the fence.
    pub(super) async fn rehearse(
        &self,
        record: &Move,
        sides: &mut [Side],
    ) -> anyhow::Result<Duration> {
        let begun = clock::now();
        try_join_all(
            sides
                .iter_mut()
                .map(|side| side.copy_rest(record.route, None)),
        )
        .await?;
        let took = clock::now().since(begun);
        update_report(&self.report, |report| report.rehearsed = Some(took));
        Ok(took)
    }

    pub(super) async fn verify(&self, run: &mut Run) -> anyhow::Result<()> {
        ensure!(
            !self.context.view.get().is_paused(),
            "the cluster is paused; run `patronictl resume` first"
        );
        self.doing(Some("catching up with the source".to_owned()));
        run.sides = self.open_sides(&mut run.record).await?;
        let (source, route) = (self.source()?, run.record.route);
        for Side {
            pair,
            relations,
            owners,
            ..
        } in &mut run.sides
        {
            self.doing(Some(format!("verifying the database {}", pair.database)));
            fence::check(&pair.source, std::slice::from_ref(&pair.database)).await?;
            if route == Route::Physical {
                verify::collations(pair).await?;
                continue;
            }
            catalog::check(&pair.source, &pair.local, &pair.database).await?;
            verify::rewritten(Some(&source), pair, relations, owners).await?;
            verify::tables(&source, pair, relations, owners).await?;
            late::refresh_views(&pair.source, &pair.local, owners).await?;
        }
        // A table that was rewritten during the long comparison would otherwise be compared in the pause.
        for side in run.sides.iter_mut().filter(|_| route == Route::Logical) {
            verify::rewritten(Some(&source), &side.pair, &side.relations, &mut side.owners).await?;
        }
        self.compare(run).await?;
        self.doing(Some("rehearsing the cutover".to_owned()));
        let took = self
            .rehearse(&run.record, &mut run.sides)
            .await?
            .as_secs_f64();
        let allowed = run.max_pause.as_secs_f64();
        if took > allowed {
            bail!(
                "copying what no stream carries takes {took:.2} s, and --max-pause allows {allowed} s; `patronictl move check` lists it"
            );
        }
        run.lines.push(format!(
            "The copy is verified. What no stream carries took {took:.2} s in a rehearsal"
        ));
        let Some(Side { pair, .. }) = run.sides.first() else {
            bail!("the source has no database to move");
        };
        // The stream and the standbys catch up before the fence, so that clients do not wait for that.
        match route {
            Route::Physical => {
                within(
                    CATCH_UP_TIMEOUT,
                    "catching up with the source",
                    self.replay_all(&pair.source, &pair.local),
                )
                .await
            }
            Route::Logical => {
                let all = format!(
                    "SELECT datname FROM pg_database WHERE datallowconn AND datname <> 'template1' AND NOT {} ORDER BY 1",
                    pooler::IS_LOOKUP_DATABASE
                );
                let mut staying = texts(&pair.source, &all).await?;
                staying.retain(|it| !run.record.databases.contains(it));
                if !staying.is_empty() {
                    run.lines.push(format!(
                        "Note: these databases do not move, and stay open at the source: {}",
                        listed(&staying)
                    ));
                }
                self.spread(&pair.local).await?;
                try_join_all(
                    run.sides
                        .iter()
                        .map(|side| verify::await_stream(&side.pair)),
                )
                .await?;
                Ok(())
            }
        }
    }

    /// Waits until a majority has all that this primary has committed.
    async fn spread(&self, local: &Session) -> anyhow::Result<()> {
        let flushed = position(local, FLUSHED_SQL).await?;
        within(
            MEMBERS_TIMEOUT,
            "waiting for a majority of the members to catch up",
            self.await_majority(local, flushed),
        )
        .await
    }

    pub(super) async fn drain(&self, run: &mut Run) -> anyhow::Result<()> {
        let (route, mark) = (run.record.route, mark(&run.record));
        try_join_all(
            run.sides
                .iter_mut()
                .map(|side| side.copy_rest(route, Some(&mark))),
        )
        .await?;
        match (run.sides.first(), route) {
            (Some(Side { pair, .. }), Route::Physical) => {
                self.replay_all(&pair.source, &pair.local).await
            }
            (Some(Side { pair, .. }), Route::Logical) => self.spread(&pair.local).await,
            (None, _) => bail!("the source has no database to move"),
        }
    }

    /// Needs no source, so that any leader can do it, and can be repeated.
    pub(super) async fn open(&self, record: &Move) -> anyhow::Result<()> {
        let (settings, control) = (self.context.settings(), self.await_promotion(record).await?);
        try_join_all(
            record
                .databases
                .iter()
                .map(|database| open_database(&settings, record, database)),
        )
        .await?;
        self.await_members(record, &control).await
    }

    /// Returns a session with the primary, once that can enter every database.
    pub(super) async fn await_promotion(&self, record: &Move) -> anyhow::Result<Session> {
        let settings = self.context.settings();
        let control = crate::local(&settings, &settings.database).await?;
        let promoted = async {
            while control.is_in_recovery().await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        within(MEMBERS_TIMEOUT, "the promotion", promoted).await?;
        if record.route == Route::Physical {
            // The fence has arrived with the WAL.
            fence::allow_connections(&control, &record.databases, true).await?;
        }
        Ok(control)
    }

    /// Waits until the cluster would survive the loss of this leader.
    pub(super) async fn await_members(
        &self,
        record: &Move,
        control: &Session,
    ) -> anyhow::Result<()> {
        if record.route == Route::Physical {
            Box::pin(self.provide_roles(&self.context.settings(), control)).await?;
        }
        self.spread(control).await?;
        within(
            MEMBERS_TIMEOUT,
            "choosing a synchronous standby",
            self.await_synchronous(control),
        )
        .await
    }

    /// Gives a physical copy the roles that a new cluster gets.
    async fn provide_roles(&self, settings: &Settings, control: &Session) -> anyhow::Result<()> {
        let settings = Settings {
            database: self.own_database.clone(),
            ..settings.clone()
        };
        let own = crate::local(&settings, &settings.database).await?;
        bootstrap::create_users(own.client(), &settings, control.version().await?).await?;
        fence::adopt_role(&own).await?;
        let password = self.pooler_password.borrow().clone();
        if let Some(password) = password {
            pooler::provide_role(&settings, &password).await?;
        }
        Ok(())
    }

    /// Waits until commits are as safe as the cluster's mode promises. A standby cluster has had no synchronous standby.
    async fn await_synchronous(&self, local: &Session) -> anyhow::Result<()> {
        loop {
            let confirming = texts(
                local,
                "SELECT 1 FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')",
            )
            .await?;
            let may_confirm = self
                .standbys()
                .iter()
                .any(|it| it.tags.nosync != Some(true) && !it.tags.never_leads());
            let view = self.context.view.get();
            let is_recorded = view
                .last_cluster()
                .is_some_and(|it| !it.sync.standbys.is_empty());
            let is_needed = may_confirm && view.is_synchronous();
            if view.takes_writes(clock::now())
                && (!is_needed || (is_recorded && !confirming.is_empty()))
            {
                return Ok(());
            }
            self.wake();
            tokio::time::sleep(WAKE_INTERVAL).await;
        }
    }
}

async fn open_database(settings: &Settings, record: &Move, database: &str) -> anyhow::Result<()> {
    let local = crate::local(settings, database).await?;
    ensure!(
        late::mark_of(&local).await? == Some(mark(record)),
        "this leader lacks the source's last changes to the database {database}"
    );
    match record.route {
        Route::Physical => late::unstash(&local, &mut Owners::new(settings, database)).await,
        Route::Logical => {
            subscription::disable(&local).await?;
            Ok(relations::resume(&local).await?)
        }
    }
}
