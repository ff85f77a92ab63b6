//! The ways out of a move that does not go as planned: a cancelled copy, a cluster that does not open, and a source that is lost.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::join_all;
use howdah_core::cluster::wire;
use howdah_core::moving::{DETACH_WARNING, Move, Phase, Route, retreat};
use howdah_member::dcs::{Document, Expect, Freshness, Write};
use howdah_peers::Members;
use howdah_postgres::upkeep::pooler::IS_LOOKUP_DATABASE;
use howdah_support::causes;
use hyper::Method;

use super::run::Run;
use super::steps::{CLEAN_TIMEOUT, SOURCE_TIMEOUT};
use super::{Mover, RETRY_DELAY, cutover, within};
use crate::late::{self, Owners};
use crate::{Broken, Source, fence, listed, relations, sequences, subscription};

/// The least time that the cluster gets to open, if the move can go on following afterwards.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The same where giving up costs the copy, or where the members are busy with a failover.
const LONG_OPEN_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn answers(source: Option<&Source>) -> bool {
    match source {
        Some(source) => source.answers().await,
        None => false,
    }
}

impl Mover {
    /// Cancels a move whose cluster has no leader yet. The record stops the member that copies, and keeps the others from beginning again.
    pub(super) async fn cancel_copy(&self) -> anyhow::Result<()> {
        let name = self.record_without_leader(Phase::Cancelling).await?.name;
        let cleaning = async {
            drop(
                self.report
                    .subscribe()
                    .wait_for(|it| it.activity.is_none())
                    .await?,
            );
            fence::clean(&self.source()?, &name, &[]).await
        };
        within(CLEAN_TIMEOUT, "cleaning up the source", cleaning).await?;
        self.record_without_leader(Phase::Cancelled).await.map(drop)
    }

    async fn record_without_leader(&self, phase: Phase) -> anyhow::Result<Move> {
        let cluster = self.store.load(Freshness::Latest).await?;
        ensure!(cluster.leader.is_none(), "this member leads no move");
        let mut data = cluster
            .config
            .map_or_else(|| self.initial.clone(), |it| it.data);
        let record = Move::of(&data).context("no move is under way")?;
        ensure!(
            record.cutover.is_none()
                && (matches!(record.phase, Phase::Copying | Phase::Following)
                    || record.phase.is_cancelled()),
            "a cutover has begun, and the cluster has no leader to take it back; see docs/move-in.md#if-a-side-is-lost"
        );
        record.entering(phase).write(&mut data);
        let written = self
            .store
            .put(
                Document::Config,
                &wire::config_text(&data),
                Expect::unchanged(cluster.config_revision),
            )
            .await;
        self.wake();
        ensure!(
            matches!(written, Write::Done(_)),
            "the store has not taken the move's record; try again"
        );
        Ok(record)
    }

    /// Both sides are closed meanwhile, so the source gets the writes back if the cluster does not open in time.
    pub(super) async fn open_or_retreat(&self, run: &mut Run) -> anyhow::Result<()> {
        let limit = match (run.record.route, run.fenced_at) {
            (Route::Logical, Some(_)) => run.max_pause.max(OPEN_TIMEOUT),
            (_, _) => run.max_pause.max(LONG_OPEN_TIMEOUT),
        };
        let mut cause = String::new();
        let opening = async {
            while let Err(error) = self.open(&run.record).await {
                self.note_problem(&error);
                cause = format!(": {}", causes::line(&error));
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        if tokio::time::timeout(limit, opening).await.is_ok() {
            return Ok(());
        }
        let why = format!(
            "this cluster did not open within {} s{cause}",
            limit.as_secs()
        );
        run.record.remark = (run.record.route == Route::Physical).then(|| why.clone());
        run.sides.clear();
        self.take(run, retreat(run.record.route))
            .await
            .context(why.clone())?;
        bail!(why)
    }

    /// A source that this member cannot reach may be alive, so every member is asked. One that is back during the salvage cancels the move, because
    /// the operator's confirmation must not apply to its next outage.
    pub(super) async fn ensure_source_is_lost(&self, phase: Phase) -> anyhow::Result<()> {
        self.doing(Some(
            "making sure that no member reaches the source".to_owned(),
        ));
        let (cluster, view) = (
            self.store.load(Freshness::Latest).await?,
            self.context.view.get(),
        );
        ensure!(
            !view.is_paused(),
            "the cluster is paused; run `patronictl resume` first"
        );
        let members = &Members::new(
            self.context.client.clone(),
            view.scope(),
            cluster.system_ids(),
        );
        let others = cluster
            .members
            .values()
            .filter(|it| it.name != *view.name())
            .map(|member| async move {
                let (client, url) = (
                    members.member(&member.name),
                    member.api_url.as_deref().unwrap_or_default(),
                );
                let answer = client
                    .call(
                        Method::POST,
                        url,
                        "move",
                        Some(r#"{"action": "probe"}"#),
                        SOURCE_TIMEOUT,
                    )
                    .await;
                (
                    &member.name,
                    answer
                        .ok()
                        .and_then(|it| serde_json::from_str(&it.body).ok()),
                )
            });
        let source = self.source().ok();
        let (own, others) = tokio::join!(answers(source.as_ref()), join_all(others));
        for (name, reaches) in [(view.name(), Some(own))].into_iter().chain(others) {
            match reaches {
                Some(false) => {}
                Some(true) if phase == Phase::Salvaging => {
                    return Err(Broken(format!(
                        "{name} has reached the source again during a cutover without it"
                    ))
                    .into());
                }
                None if phase == Phase::Salvaging => {}
                Some(true) => bail!(
                    "{name} reaches the source, which may take writes; stop the source and its standbys first"
                ),
                None => bail!(
                    "{name} does not say whether it reaches the source; update or stop that member, and try again"
                ),
            }
        }
        Ok(())
    }

    /// Can be repeated, by any leader.
    pub(super) async fn salvage(&self, run: &mut Run) -> anyhow::Result<()> {
        self.doing(Some("raising the sequences".to_owned()));
        self.password_file.remove();
        let (settings, record) = (self.context.settings(), &mut run.record);
        let control = self.await_promotion(record).await?;
        if record.phase == Phase::Detaching {
            howdah_postgres::upkeep::copies::disable(&settings).await?;
            run.lines.push(DETACH_WARNING.to_owned());
        }
        // Each attempt raises the sequences further, so this wait, which may fail for long, comes first too.
        self.await_members(record, &control).await?;
        let all = format!(
            "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND datname !~ '^template[01]$' AND NOT {IS_LOOKUP_DATABASE}"
        );
        let mut databases = crate::texts(&control, &all).await?;
        if record.databases.is_empty() {
            record.databases.clone_from(&databases);
        }
        // A physical copy also has the databases that were created since the record was written.
        databases.retain(|it| record.route == Route::Physical || record.databases.contains(it));
        for database in &databases {
            let (local, mut owners) = (
                crate::local(&settings, database).await?,
                Owners::new(&settings, database),
            );
            let is_drained = late::mark_of(&local).await? == Some(cutover::mark(record));
            if record.route == Route::Logical {
                subscription::remove(&local).await?;
                local
                    .execute("CREATE SCHEMA IF NOT EXISTS howdah_move")
                    .await?;
                relations::suspend(&local, false).await?;
            } else if is_drained {
                late::unstash(&local, &mut owners).await?;
            }
            let doubtful = sequences::raise(
                &local,
                (record.route == Route::Logical).then_some(&mut owners),
            )
            .await?;
            if !doubtful.is_empty() && record.route == Route::Logical && !is_drained {
                run.lines.push(format!("Note: these sequences of the database {database} have little room, and may repeat a value; check them: {}", listed(&doubtful)));
            }
            let stale = relations::unstreamable(&local, record.route).await?;
            if !stale.is_empty() && !is_drained {
                run.lines.push(format!(
                    "Note: these tables of the database {database} are empty or out of date, which may violate their foreign keys: {}",
                    listed(&stale)
                ));
            }
        }
        self.clean_here(record).await?;
        record.remark = Some(
            "the cutover was made without the source, which is closed if it returns".to_owned(),
        );
        self.await_members(record, &control).await
    }
}
