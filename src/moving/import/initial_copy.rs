//! The copy with which a move begins. It leaves slots at the source from which the leader goes on ([`crate::task`]).

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use howdah_config::import::Import;
use howdah_core::moving::{Move, Route};
use howdah_member::move_report::Report;
use howdah_member::task::MemberView;
use howdah_postgres::files::conninfo::Upstream;
use howdah_postgres::sql::Target;

use super::NewCluster;
use super::configuration::Findings;
use crate::check::{self, Here, SourceInventory};
use crate::slots::{self, Temporary};
use crate::tools::Tools;
use crate::{Broken, Source, fence, files};

const WAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long the source may take to be cleaned up, which needs locks on its tables.
const CLEAN_TIMEOUT: Duration = Duration::from_secs(300);

fn is_cancelled(view: &dyn MemberView) -> bool {
    let stored = view.last_cluster().and_then(|it| it.config.as_ref());
    stored
        .and_then(|it| Move::of(&it.data))
        .is_some_and(|it| it.phase.is_cancelled())
}

impl NewCluster<'_> {
    /// Changes what `move status` shows.
    pub(super) fn report_move(&self, change: impl FnOnce(&mut Report)) {
        if let Some(report) = &self.report {
            report.send_modify(|report| change(Arc::make_mut(report)));
        }
    }

    /// Never returns once the move is cancelled. A failure would end the agent, which is needed to answer `patronictl move`.
    pub async fn rest_if_cancelled(&self) {
        if is_cancelled(&*self.view.get()) {
            tracing::warn!(
                "the move is cancelled, so nothing is copied; remove the members and their volumes"
            );
            std::future::pending::<()>().await;
        }
    }

    /// Runs a copy on a source without leftovers of an earlier attempt, within the limit on WAL. After a failure the source is as it was.
    pub(super) async fn guarding<T>(
        &self,
        source: &Source,
        import: &Import,
        name: &str,
        copy: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let clean = async || {
            let cleaned =
                tokio::time::timeout(CLEAN_TIMEOUT, fence::clean(source, name, &[])).await;
            cleaned.context("the source does not answer")?
        };
        let watch = async {
            loop {
                tokio::time::sleep(WAL_CHECK_INTERVAL).await;
                let held = async {
                    slots::held(
                        &source.session(&source.first).await?,
                        name,
                        import.wal_limit,
                    )
                    .await
                };
                match held.await {
                    Ok(bytes) => self.report_move(|report| report.held = Some(bytes)),
                    Err(error) if error.is::<Broken>() => return error,
                    Err(error) => {
                        tracing::debug!("cannot measure the WAL at the source: {error:#}")
                    }
                }
            }
        };
        clean()
            .await
            .context("remove an earlier attempt's objects from the source")?;
        self.report_move(|report| report.activity = Some("beginning the copy".to_owned()));
        let mut view = self.view.clone();
        let outcome = tokio::select! {
            biased;
            true = async { view.wait_for(is_cancelled).await.is_ok() } => Err(anyhow::anyhow!("the move is cancelled")),
            outcome = Box::pin(copy) => outcome,
            error = watch => Err(error),
        };
        if outcome.is_err()
            && let Err(error) = clean().await
        {
            tracing::error!(
                "the source may keep objects of the move; `patronictl move clean` removes them: {error:#}"
            );
        }
        self.report_move(|report| *report = Report::default());
        self.rest_if_cancelled().await;
        outcome
    }

    /// Begins a physical move. The source is checked and prepared before `copy_files` runs.
    ///
    /// # Errors
    /// Fails if the check finds an obstacle, if the copy fails, or if the move is cancelled.
    pub async fn copy_physically<T>(
        &self,
        import: &Import,
        mut record: Move,
        copy_files: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, Findings)> {
        let (settings, way) = (self.settings, Some(Route::Physical));
        let checked = async {
            let here = Here {
                settings,
                version: self.version,
                extensions: check::installed_extensions(settings, self.version).await,
                is_production: true,
                name: Some(&record.name),
                names_at_source: &self.names_at_source,
            };
            let inventory = SourceInventory::take(
                Tools::connect(&import.from, settings).await?,
                &import.databases,
                &here,
                &[way],
            )
            .await?;
            inventory.approve(way)?;
            anyhow::Ok(inventory)
        };
        let inventory = checked
            .await
            .with_context(|| format!("move from {} by the physical route", import.from))?;
        let source = Source::new(&import.from)?;
        record.databases = fence::all_databases(&source).await?;
        let Move { name, .. } = &record;
        let copy = async {
            self.report_move(|report| {
                report.activity = Some("copying the source's files".to_owned())
            });
            // Without a superuser of their own, the members would take the source's, and lock its users out.
            for (user, attribute) in [
                (&settings.superuser, "SUPERUSER"),
                (&settings.replication, "REPLICATION"),
            ] {
                if let Some(role) = &user.username {
                    fence::provide_role(
                        &source.session(&source.first).await?,
                        role,
                        attribute,
                        name,
                    )
                    .await?;
                }
            }
            let slot = Temporary::physical(&source, format!("{name}_copy")).await?;
            let ended = copy_files.await?;
            // The copy is good without it, and the leader creates a slot that is missing.
            if let Err(error) = slot.keep_as(name).await {
                tracing::warn!("{error:#}");
            }
            Ok(ended)
        };
        let ended = self.guarding(&source, import, name, copy).await?;
        let findings = Findings {
            parameters: inventory.parameters(way),
            record: Some(record),
        };
        Ok((ended, findings))
    }

    /// Fits a fresh copy of another cluster's server to this host, before it is started. Without a move, it names what a promotion will not keep.
    ///
    /// # Errors
    /// Fails if the copy's files cannot be changed.
    pub async fn adopt_remote(&self, address: &Upstream) -> anyhow::Result<()> {
        let settings = self.settings;
        if settings.source_at(address).is_some() {
            return files::forget_host(settings);
        }
        if self.is_production {
            files::forget_certificate(settings)?;
        }
        if files::has_unlogged(&settings.data_dir) {
            tracing::warn!(
                "the source has unlogged tables, which are empty here after a promotion; a move with PATRONI_IMPORT_FOLLOW brings their rows"
            );
        }
        let target =
            Target::remote(address, &settings.database, &settings.replication).replication();
        let level = async { target.connect().await?.simple("SHOW wal_level").await };
        let is_logical = level
            .await
            .is_ok_and(|rows| rows.concat() == [Some("logical".to_owned())]);
        if is_logical && self.parameters.get("wal_level") != Some("logical") {
            tracing::warn!(
                "the source has wal_level = logical, and this cluster does not; to keep it, set it with `patronictl edit-config` before the promotion"
            );
        }
        Ok(())
    }
}
