//! Applies this member's changes of the declared roles and databases to the primary, and compares them with the server (docs/roles.md).

mod file;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use howdah_config::Config;
use howdah_config::declared::Declared;
use howdah_core::timestamps::PgTimestamp;
use howdah_core::types::{MemberName, Moment, PgState};
use howdah_postgres::Settings;
use howdah_postgres::declared::{List, Memory, Occasion, Outcome, Run};
use howdah_postgres::sql::{SqlError, Target};
use howdah_support::{causes, clock};
use howdah_view::node::NodeView;
use hyper::Method;
use tokio::sync::watch;

use super::Context;
use file::File;

/// The delay grows by this with every failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(20);
/// A failure to reach the primary is logged after this time, because a rollout has moments without a leader.
const SILENT_TIME: Duration = Duration::from_secs(15);
/// Another member needs milliseconds for each password.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter than the time that `check` has for a member's facts.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(7);

/// Why nothing is applied at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Hold {
    #[error("the store has no configuration of the cluster")]
    Unknown,
    #[error("a move has not reached its cutover")]
    Move,
    #[error("a standby cluster has the roles and databases of its source")]
    Standby,
    #[error("the cluster is paused")]
    Pause,
}

impl Hold {
    fn of(view: &NodeView) -> Option<Hold> {
        let Some(configuration) = &view.configuration else {
            return Some(Hold::Unknown);
        };
        [
            (howdah_core::moving::is_closed(configuration), Hold::Move),
            (view.settings.standby_cluster, Hold::Standby),
            (view.settings.pause, Hold::Pause),
        ]
        .into_iter()
        .find_map(|(applies, hold)| applies.then_some(hold))
    }
}

/// When the local server started, if it runs.
fn started(view: &NodeView) -> Option<PgTimestamp> {
    let server = view
        .postgres
        .as_ref()
        .filter(|_| view.state == PgState::Running)?;
    Some(server.postmaster_start_time)
}

fn leader(view: &NodeView) -> Option<MemberName> {
    Some(
        view.snapshot
            .as_ref()?
            .cluster
            .leader
            .as_ref()?
            .name
            .clone(),
    )
}

pub(in crate::host) struct Declarations {
    file: File,
    is_alone: bool,
    /// A standby cluster of this member gets its data from backups.
    is_restored: bool,
    /// The warnings that were logged and still hold.
    logged: BTreeSet<String>,
}

impl Declarations {
    /// Call this before the loop starts, because a rewind or a clone removes the member's file.
    pub(in crate::host) async fn read(config: &Config) -> Declarations {
        Declarations {
            file: File::read(config).await,
            is_alone: !config.may_have_other_members(),
            is_restored: config.bootstrap.restore.is_some(),
            logged: BTreeSet::new(),
        }
    }

    /// Applies the list at the start, after each reload, whenever the local server has started, perhaps with other data, and under each new leader,
    /// which may lack the last change. Runs until the agent ends.
    pub(in crate::host) async fn keep(
        &mut self,
        lists: &mut watch::Receiver<Arc<Declared>>,
        context: &Context,
    ) {
        loop {
            let declared = lists.borrow_and_update().clone();
            for fault in &declared.faults {
                tracing::error!("{fault}. This member skips it");
            }
            tokio::select! {
                changed = lists.changed() => if changed.is_err() { return },
                _ = self.follow_starts(&declared, context) => return,
            }
        }
    }

    async fn follow_starts(
        &mut self,
        declared: &Arc<Declared>,
        context: &Context,
    ) -> Result<(), watch::error::RecvError> {
        let mut view = context.view.clone();
        let mut last: Option<(PgTimestamp, Option<MemberName>)> = None;
        loop {
            let occasion = |it: &NodeView| Some((started(it)?, leader(it)));
            let is_new = |it: &Arc<NodeView>| {
                occasion(it).is_some_and(|now| {
                    last.as_ref()
                        .is_none_or(|(at, by)| now.0 != *at || (now.1.is_some() && now.1 != *by))
                })
            };
            let next = occasion(&*view.wait_for(is_new).await?);
            last = next;
            for line in self.file.note_names(declared) {
                tracing::info!("{line}");
            }
            self.file.save().await;
            if !declared.is_empty() {
                self.until_applied(declared, context).await?;
            }
        }
    }

    async fn until_applied(
        &mut self,
        declared: &Arc<Declared>,
        context: &Context,
    ) -> Result<(), watch::error::RecvError> {
        let mut view = context.view.clone();
        // The data directory may be written only while its server runs.
        let situation = |it: &NodeView| (Hold::of(it), leader(it), started(it));
        loop {
            let before = situation(&*view.wait_for(|it| started(it).is_some()).await?);
            let working = async {
                if let Some(hold) = before.0 {
                    self.hold(hold, declared, &context.settings()).await;
                    return std::future::pending().await;
                }
                let (mut failures, since) = (0, clock::now());
                while !self.attempt(declared, context, since).await {
                    failures += 1;
                    let delay = RETRY_DELAY.saturating_mul(failures);
                    tokio::time::sleep(delay.min(MAX_RETRY_DELAY)).await;
                }
            };
            // A run must not go on into a pause, or wait for a primary that has been replaced.
            tokio::select! {
                () = working => return Ok(()),
                changed = view.wait_for(|it| situation(it) != before) => drop(changed?),
            }
        }
    }

    async fn hold(&mut self, hold: Hold, declared: &Arc<Declared>, settings: &Settings) {
        let line = format!("changes of the declared roles and databases wait, because {hold}");
        if hold != Hold::Unknown && self.logged.insert(line.clone()) {
            tracing::info!("{line}");
        }
        if hold == Hold::Move || (hold == Hold::Standby && self.is_restored) {
            self.file.memory().withhold_databases(declared);
        }
        // The source writes the record. After a promotion, only what has changed on this member since may override it.
        if matches!(hold, Hold::Move | Hold::Standby) {
            self.file.note_source();
            self.file.save().await;
            if let Err(error) = self.follow(declared, settings).await {
                tracing::debug!("cannot read the record of the source: {error:#}");
            }
        }
        if hold == Hold::Standby {
            self.file.memory().yield_to_source();
            self.file.save().await;
        }
    }

    async fn follow(
        &mut self,
        declared: &Arc<Declared>,
        settings: &Settings,
    ) -> anyhow::Result<Outcome> {
        self.run(
            Target::local(settings),
            settings,
            declared,
            Occasion::Follow,
            None,
        )
        .await
    }

    /// Returns whether nothing is left to do.
    async fn attempt(
        &mut self,
        declared: &Arc<Declared>,
        context: &Context,
        since: Moment,
    ) -> bool {
        let outcome = match self.apply(declared, context).await {
            Ok(outcome) => outcome,
            Err(error) => {
                let why = causes::line(&error);
                let line = format!(
                    "cannot apply the declared roles and databases yet, and will keep trying: {why}"
                );
                if clock::now().since(since) > SILENT_TIME && self.logged.insert(line.clone()) {
                    tracing::warn!("{line}");
                }
                return false;
            }
        };
        let problems = outcome
            .problems()
            .map(|it| format!("{it}. This is tried again"));
        let lines: BTreeSet<String> = problems.chain(outcome.notes.iter().cloned()).collect();
        for line in lines.difference(&self.logged) {
            tracing::warn!("{line}");
        }
        self.logged = lines;
        outcome.problems().next().is_none() && !outcome.needs_agreement
    }

    async fn apply(
        &mut self,
        declared: &Arc<Declared>,
        context: &Context,
    ) -> anyhow::Result<Outcome> {
        let occasion = match self.is_alone && self.file.has_no_past() {
            true => Occasion::ChangeAlone,
            false => Occasion::Change,
        };
        let settings = context.settings();
        let mut applied = self
            .run(
                context.primary()?,
                &settings,
                declared,
                occasion,
                self.is_alone.then(Vec::new),
            )
            .await;
        if applied.as_ref().is_ok_and(|it| it.needs_agreement)
            && let Some(others) = context
                .ask_all(Method::POST, "declared", LIST_TIMEOUT)
                .await
        {
            applied = self
                .run(
                    context.primary()?,
                    &settings,
                    declared,
                    occasion,
                    Some(others),
                )
                .await;
        }
        let refusal = match applied {
            Err(error) if error.downcast_ref().is_some_and(SqlError::is_refusal) => error,
            outcome => return outcome,
        };
        match self.follow(declared, &settings).await? {
            outcome if !outcome.needs_primary => Ok(outcome),
            _ => Err(refusal).context("the leader does not admit this member's superuser, so the change waits until a leader has it too"),
        }
    }

    async fn run(
        &mut self,
        target: Target,
        settings: &Settings,
        declared: &Arc<Declared>,
        occasion: Occasion,
        others: Option<Vec<List>>,
    ) -> anyhow::Result<Outcome> {
        let mut run = Run::begin(
            target,
            settings,
            declared,
            occasion,
            self.file.memory().clone(),
        )
        .await?;
        run.others = others;
        self.remember(&run).await;
        run.finish().await?;
        self.remember(&run).await;
        Ok(run.outcome)
    }

    async fn remember(&mut self, run: &Run) {
        self.file.memory().clone_from(&run.memory);
        self.file.save().await;
    }
}

/// Answers another member that needs the agreement of all.
pub(in crate::host) async fn own_list(
    config: &Config,
    settings: &Settings,
) -> anyhow::Result<List> {
    let memory = std::mem::take(File::read(config).await.memory());
    howdah_postgres::declared::own_list(settings, config.bootstrap.declared.clone(), memory).await
}

/// What `check` says about this member's entries.
pub(in crate::host) async fn advice(
    declared: &Arc<Declared>,
    settings: &Settings,
    view: &NodeView,
) -> Vec<String> {
    let mut lines = Vec::from_iter(
        declared
            .faults
            .iter()
            .map(|it| format!("{it}. This member skips it")),
    );
    if declared.is_empty() || matches!(Hold::of(view), Some(Hold::Move | Hold::Standby)) {
        return lines;
    }
    let mut run = None;
    let comparing = async {
        let begun = Run::begin(
            Target::local(settings),
            settings,
            declared,
            Occasion::Compare,
            Memory::default(),
        );
        run.insert(begun.await?).finish().await
    };
    let failure = match tokio::time::timeout(COMPARISON_TIMEOUT, comparing).await {
        Ok(compared) => compared.err().map(|it| causes::line(&it)),
        Err(_) => Some("that takes too long".to_owned()),
    };
    let outcome = run.map(|it| it.outcome).unwrap_or_default();
    lines.extend(outcome.differences.iter().map(|it| {
        format!(
            "{}; `patronictl apply` shows the statement for that",
            it.what
        )
    }));
    lines.extend(outcome.notes.iter().chain(outcome.problems()).cloned());
    lines.extend(failure.map(|why| format!("not every declared role and database was compared: {why}. `patronictl apply` lists the differences")));
    lines
}

/// Answers `patronictl apply`: lists the differences, or removes them if they are those that `confirmed` identifies.
pub(in crate::host) async fn command(
    declared: &Arc<Declared>,
    settings: &Settings,
    view: &NodeView,
    confirmed: Option<&str>,
) -> anyhow::Result<Outcome> {
    if let Some(hold) = Hold::of(view) {
        bail!("nothing is applied, because {hold}");
    }
    if !view.takes_writes(clock::now()) {
        bail!(
            "{} is not the leader, or its PostgreSQL does not run; try again",
            view.name
        );
    }
    let mut outcome = Run::locally(settings, declared, Occasion::Compare).await?;
    match confirmed {
        Some(digest) if digest == outcome.digest() => {
            outcome = Run::locally(settings, declared, Occasion::Command).await?
        }
        Some(_) => bail!(
            "nothing was changed, because the differences are no longer those that were shown; run the command again"
        ),
        None => {}
    }
    outcome
        .failures
        .extend(declared.faults.iter().map(ToString::to_string));
    Ok(outcome)
}
