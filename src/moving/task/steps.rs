//! Carries out the steps of a plan.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use howdah_core::moving::{Move, Phase, Route, Step};
use howdah_member::move_report::{Report, Stall};
use howdah_support::clock;

use super::run::Run;
use super::{Mover, update_report, within};
use crate::fence::{self, Control};
use crate::{late, leftovers, listed};

/// How long the source may take for a few short statements.
pub(super) const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the source may take to be cleaned up, which needs locks on its tables.
pub(super) const CLEAN_TIMEOUT: Duration = Duration::from_secs(300);
const EVICTION_INTERVAL: Duration = Duration::from_millis(200);

impl Mover {
    pub(super) async fn take(&self, run: &mut Run, steps: &[Step]) -> anyhow::Result<()> {
        for step in steps {
            let begun = clock::now();
            let is_closed = !run.record.phase.is_open() && !matches!(step, Step::Record(_));
            tokio::select! {
                taken = Box::pin(self.take_step(run, *step)) => taken?,
                never = self.clear_the_way(), if is_closed => match never {},
            }
            tracing::debug!(
                "move: {step:?} took {} ms",
                clock::now().since(begun).as_millis()
            );
        }
        Ok(())
    }

    /// Keeps ending the sessions on the copy that hold the move up.
    pub(super) async fn clear_the_way(&self) -> ! {
        loop {
            tokio::time::sleep(EVICTION_INTERVAL).await;
            let settings = self.context.settings();
            if let Ok(local) = crate::local(&settings, &settings.database).await {
                while crate::evict_blockers(&local).await.is_ok() {
                    tokio::time::sleep(EVICTION_INTERVAL).await;
                }
            }
        }
    }

    async fn take_step(&self, run: &mut Run, step: Step) -> anyhow::Result<()> {
        match step {
            Step::Compare => self.compare(run).await?,
            Step::Verify => {
                let (record, mut reports) = (run.record.clone(), self.report.subscribe());
                reports.borrow().stall.map_or(Ok(()), Err)?;
                tokio::select! {
                    verified = self.verify(run) => verified?,
                    failed = self.follow(&record) => match failed? {},
                    true = async { reports.wait_for(|it| it.stall == Some(Stall::Fails)).await.is_ok() } => return Err(Stall::Fails.into()),
                }
            }
            Step::Probe => self.ensure_source_is_lost(run.record.phase).await?,
            Step::Salvage => self.salvage(run).await?,
            Step::Fence if run.record.phase == Phase::Guarding => {
                let fencing = async {
                    let local = crate::local(&self.context.settings(), &self.own_database).await?;
                    ensure!(
                        !run.control()?.leads_to(&local).await?,
                        "the source's address leads to this cluster; run `patronictl move finish --without-source`"
                    );
                    let mut databases = run.record.databases.clone();
                    if run.record.route == Route::Physical {
                        databases.extend(run.control()?.open_databases().await?);
                        // This adds `postgres` if it has been filled, and fails if it is closed already.
                        databases.extend(
                            fence::all_databases(&self.source()?)
                                .await
                                .unwrap_or_default(),
                        );
                    }
                    run.control()?.fence(&databases, &[]).await
                };
                within(SOURCE_TIMEOUT, "closing the source", fencing).await?;
                let remark = "the lost source has returned and is closed; it may have commits that this cluster lacks";
                tracing::warn!("move: {remark}");
                run.record.remark = Some(remark.to_owned());
            }
            Step::Lock => {
                let source = self.source()?;
                let taking = Control::take(&source, &run.record.name);
                run.control = Some(within(SOURCE_TIMEOUT, "reaching the source", taking).await?);
            }
            Step::Record(phase) => {
                let next = run.record.entering(phase);
                self.write(&run.record, Some(&next)).await?;
                if run.record.phase != phase {
                    self.progress.take();
                    tracing::info!("move: the phase is {}", phase.name());
                    update_report(&self.report, |report| {
                        *report = Report {
                            activity: report.activity.take(),
                            rehearsed: report.rehearsed,
                            ..Report::default()
                        };
                    });
                }
                run.record = next;
                if let (Phase::Moved, Some(since)) = (phase, run.fenced_at) {
                    let pause = clock::now().since(since).as_secs_f64();
                    run.lines.push(format!(
                        "The ports began to open {pause:.2} s after the source was closed"
                    ));
                }
            }
            Step::Fence => {
                self.doing(Some("closing the source".to_owned()));
                run.fenced_at = Some(clock::now());
                let spared: Vec<i32> = run.sides.iter().map(|it| it.pid).collect();
                let fencing = async {
                    let control = run.control()?;
                    control.fence(&run.record.databases, &spared).await?;
                    match run.record.route {
                        Route::Physical => control.refuse_open().await,
                        Route::Logical => Ok(()),
                    }
                };
                within(run.max_pause, "ending the source's sessions", fencing).await?;
            }
            Step::Drain => {
                self.doing(Some("waiting for the source's last changes".to_owned()));
                let spent = run
                    .fenced_at
                    .map_or(Duration::ZERO, |at| clock::now().since(at));
                let left = run.max_pause.saturating_sub(spent);
                let drained = tokio::time::timeout(left, self.drain(run)).await.ok();
                drained.context("the source's last changes did not reach a majority of the members within --max-pause")??;
            }
            Step::Open => {
                self.doing(Some("preparing for clients".to_owned()));
                self.open_or_retreat(run).await?;
            }
            Step::Lift if run.record.cutover.is_none() => {}
            Step::Lift => {
                let lifting = async { Ok(run.control()?.lift(&run.record.databases).await?) };
                within(SOURCE_TIMEOUT, "opening the source", lifting).await?;
                tracing::warn!("move: the cutover is given up, and the source is open again");
                if let Err(error) = within(
                    SOURCE_TIMEOUT,
                    "a query at the source",
                    self.remove_stashes(&run.record),
                )
                .await
                {
                    tracing::warn!(
                        "move: the schema howdah_move may stay at the source until the move ends: {error:#}"
                    );
                }
            }
            Step::Clean => {
                self.doing(Some("cleaning up".to_owned()));
                run.control = None;
                self.password_file.remove();
                // Neither side's trouble keeps the other from being cleaned up.
                let here = within(
                    SOURCE_TIMEOUT * 2,
                    "cleaning up this cluster",
                    self.clean_here(&run.record),
                )
                .await;
                within(
                    CLEAN_TIMEOUT,
                    "cleaning up the source",
                    self.clean_source(run),
                )
                .await?;
                here?;
            }
            Step::Forget => self.write(&run.record, None).await?,
        }
        Ok(())
    }

    /// A *stash* is a materialized view at the source of rows that no stream carries. It depends on their table, and would keep that from being dropped.
    async fn remove_stashes(&self, record: &Move) -> anyhow::Result<()> {
        for database in record
            .databases
            .iter()
            .filter(|_| record.route == Route::Physical)
        {
            late::remove_stash(&self.source()?.session(database).await?, &record.name).await?;
        }
        Ok(())
    }

    pub(super) async fn clean_here(&self, record: &Move) -> anyhow::Result<()> {
        if record.route == Route::Physical && record.phase.is_cancelled() {
            return Ok(());
        }
        let settings = self.context.settings();
        let open = leftovers::open_databases(&settings, &self.own_database).await?;
        for database in record.databases.iter().filter(|it| open.contains(it)) {
            leftovers::remove_from(&settings, database).await?;
        }
        Ok(())
    }

    async fn clean_source(&self, run: &mut Run) -> anyhow::Result<()> {
        let open: Vec<_> = run
            .sides
            .iter()
            .map(|it| (it.pair.database.as_str(), &it.pair.source))
            .collect();
        let mut closed = fence::clean(&self.source()?, &run.record.name, &open).await?;
        closed.retain(|it| run.record.databases.contains(it));
        if run.record.phase == Phase::Moved && !closed.is_empty() {
            run.record.remark = Some(format!(
                "these closed databases of the source may keep objects of the move, which hold no WAL: {}; if you open them again, run `patronictl move clean`",
                listed(&closed)
            ));
        }
        Ok(())
    }
}
