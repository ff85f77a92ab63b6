//! The leader's task that moves a live server into this cluster, from the end of the copy on. It takes the steps that [`howdah_core::moving`] plans.
//!
//! Any of its work may be dropped at any await: when a request arrives, and when this member ceases to lead. The next plan begins from the record.

mod cutover;
mod differences;
mod exits;
mod following;
mod run;
mod steps;

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use howdah_config::Config;
use howdah_core::cluster::Cluster;
use howdah_core::moving::{self, Action, Move, Phase, Route, Step};
use howdah_core::secret::Secret;
use howdah_member::dcs::{Dcs, Freshness, edit};
use howdah_member::move_report::{MoveRequest, Moves, Report};
use howdah_member::task::{self, MemberView, Task, update_report};
use howdah_support::{causes, clock};
use serde_json::{Map, Value, json};
use tokio::sync::{mpsc, oneshot, watch};

use crate::context::Context;
use crate::subscription::PasswordFile;
use crate::{Broken, LISTS_ALL, Source};
use run::Run;

/// The delay before a retry after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Makes the initial dynamic configuration that of a move, if one is configured. A cluster is thus closed before it has any data.
pub fn prepare(config: &mut Config) -> anyhow::Result<()> {
    let (Some(import), Some(name)) = (&config.bootstrap.import, config.move_name()) else {
        return Ok(());
    };
    let Some(route) = import.follow else {
        return Ok(());
    };
    let source = Source::new(&import.from).context("PATRONI_IMPORT_FROM")?;
    let initial = &mut config.bootstrap.dcs;
    if route == Route::Physical {
        let mut section = json!({"host": source.upstream.host, "primary_slot_name": name});
        if !source.upstream.port.is_empty() {
            section["port"] = source.upstream.port.into();
        }
        initial.insert("standby_cluster".to_owned(), section);
    }
    Move::new(route, name).write(initial);
    Ok(())
}

/// Starts the task, which ends with the agent.
pub fn start(
    context: Context,
    store: Arc<dyn Dcs>,
    config: &Config,
    initial: Map<String, Value>,
    pooler_password: watch::Receiver<Option<Secret>>,
) -> Moves {
    let report = watch::Sender::new(Arc::default());
    let (view, (sender, mut requests)) = (context.view.clone(), mpsc::channel(4));
    let mover = Mover {
        password_file: PasswordFile::absent(&context.settings()),
        context,
        store,
        config: config.clone(),
        initial,
        progress: Cell::default(),
        own_database: config.local_database(),
        pooler_password,
        report: report.clone(),
    };
    let ((probes, mut asked), source) = (
        mpsc::channel::<oneshot::Sender<bool>>(4),
        mover.source().ok(),
    );
    task::start_worker(view.clone(), Task::MOVE_SOURCE, async move || {
        while let Some(reply) = asked.recv().await {
            let _gone = reply.send(exits::answers(source.as_ref()).await).is_err();
        }
    });
    task::start_worker(view, Task::MOVE, async move || {
        mover.run(&mut requests).await
    });
    Moves {
        probes,
        report,
        requests: sender,
    }
}

struct Mover {
    context: Context,
    store: Arc<dyn Dcs>,
    config: Config,
    /// The dynamic configuration with which this member started.
    initial: Map<String, Value>,
    progress: Cell<following::Progress>,
    /// The database that the agent uses once the cluster is open.
    own_database: String,
    pooler_password: watch::Receiver<Option<Secret>>,
    password_file: PasswordFile,
    report: watch::Sender<Arc<Report>>,
}

fn has_move(view: &dyn MemberView) -> bool {
    view.configuration()
        .is_some_and(|it| it.contains_key(moving::KEY))
}

impl Mover {
    async fn run(&self, requests: &mut mpsc::Receiver<MoveRequest>) {
        let mut view = self.context.view.clone();
        let leads = |view: &dyn MemberView| view.is_leader(clock::now());
        loop {
            let begins = async { view.wait_for(|it| leads(it) && has_move(it)).await.is_ok() };
            tokio::select! {
                begins = begins => if !begins { return },
                Some(request) = requests.recv() => {
                    let served = match request.action == Action::Cancel {
                        true => Box::pin(self.cancel_copy()).await.map_err(|error| causes::line(&error)),
                        false => Err("this member leads no move".to_owned()),
                    };
                    let _gone = request.reply.send(served.map(|()| Vec::new())).is_err();
                    continue;
                }
            }
            let ends = async { view.wait_for(|it| !leads(it)).await.is_ok() };
            tokio::select! {
                never = Box::pin(self.lead(requests)) => match never {},
                _ = ends => {}
            }
            self.password_file.remove();
            self.progress.take();
            self.report.send_replace(Arc::default());
        }
    }

    async fn lead(&self, requests: &mut mpsc::Receiver<MoveRequest>) -> ! {
        let mut waiting = VecDeque::new();
        loop {
            self.doing(None);
            let mut request = match waiting.pop_front() {
                Some(request) => request,
                None => tokio::select! {
                    Some(request) = requests.recv() => request,
                    never = self.look_after() => match never {},
                },
            };
            let served = tokio::select! {
                served = LISTS_ALL.scope(request.lists_all, self.serve(&mut request)) => served.map_err(|error| causes::line(&error)),
                () = self.interruption(requests, &mut waiting) => Err("another command has interrupted this one".to_owned()),
            };
            if let Err(reason) = &served {
                tracing::warn!("move: {reason}");
            }
            let _gone = request.reply.send(served).is_err();
        }
    }

    /// Queues the requests that arrive, and returns once the first in the queue is a way out of the present phase.
    async fn interruption(
        &self,
        requests: &mut mpsc::Receiver<MoveRequest>,
        waiting: &mut VecDeque<MoveRequest>,
    ) {
        while let Some(request) = requests.recv().await {
            let action = request.action;
            waiting.push_back(request);
            if matches!(action, Action::Cancel | Action::TakeOver | Action::Abandon)
                && let Ok(Some(record)) = self.read().await
                && moving::plan(record.phase, action).is_ok_and(|steps| !steps.is_empty())
                && !(action == Action::TakeOver
                    && exits::answers(self.source().ok().as_ref()).await)
            {
                return waiting.rotate_right(1);
            }
        }
        std::future::pending().await
    }

    /// Does what the move's phase asks for.
    async fn look_after(&self) -> ! {
        loop {
            let attempt = async {
                let Some(record) = self.read().await? else {
                    return std::future::pending().await;
                };
                match (moving::duty(record.phase), record.phase) {
                    ([], Phase::Following) => {
                        let Err(error) = self.follow_and_rehearse(&record).await;
                        Err(self.cancel_if_broken(error).await)
                    }
                    ([], _) => {
                        self.report.send_replace(Arc::default());
                        // `patronictl` detaches the copy by a change of the configuration.
                        let is_later = |view: &dyn MemberView| {
                            view.configuration()
                                .and_then(|it| Move::of(it))
                                .is_some_and(|it| it.serial > record.serial)
                        };
                        match self.context.view.clone().wait_for(is_later).await.is_ok() {
                            true => Ok(()),
                            false => std::future::pending().await,
                        }
                    }
                    (steps, phase) => {
                        let mut run = Run::new(record, Duration::ZERO);
                        if phase == Phase::Copying {
                            run.record.remark = Some(
                                "the member that made the copy ended before it had recorded it"
                                    .to_owned(),
                            );
                        }
                        match self.take(&mut run, steps).await {
                            Err(error) => Err(self.cancel_if_broken(error).await),
                            Ok(()) => {
                                for line in run.lines {
                                    tracing::warn!("move: {line}");
                                }
                                Ok(())
                            }
                        }
                    }
                }
            };
            let outcome = attempt.await;
            self.doing(None);
            if let Err(error) = outcome {
                self.note_problem(&error);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn serve(&self, request: &mut MoveRequest) -> anyhow::Result<Vec<String>> {
        ensure!(!request.reply.is_closed(), "the request was withdrawn");
        let record = self.read().await?.context("no move is under way")?;
        let steps = moving::plan(record.phase, request.action).map_err(anyhow::Error::msg)?;
        let mut run = Run::new(record, request.max_pause);
        run.accepted = request.accepted.take();
        let taken = async {
            let (before, after) = steps.split_at(usize::from(steps.first() == Some(&Step::Verify)));
            // A user who interrupts the long verification must not get a cutover later.
            tokio::select! {
                biased;
                taken = self.take(&mut run, before) => taken?,
                () = request.reply.closed() => bail!("the request was withdrawn"),
            }
            self.take(&mut run, after).await
        };
        if let Err(error) = taken.await {
            // The probe must not delay the lifting of a fence.
            let may_be_lost = run.fenced_at.is_none()
                && !run.record.phase.is_open()
                && request.action != Action::TakeOver;
            drop(run);
            let error = self.cancel_if_broken(error).await;
            if may_be_lost && !exits::answers(self.source().ok().as_ref()).await {
                bail!(
                    "{}; if the source is lost for good, run `patronictl move cutover --without-source`",
                    causes::line(&error)
                );
            }
            return Err(error);
        }
        let remark = run
            .record
            .remark
            .filter(|_| !matches!(request.action, Action::Cancel | Action::Compare));
        run.lines.extend(remark.map(|it| format!("Note: {it}")));
        Ok(run.lines)
    }

    /// Records that the move is to be cancelled if the error is one that no retry can mend. Returns the error.
    async fn cancel_if_broken(&self, error: anyhow::Error) -> anyhow::Error {
        let Some(Broken(reason)) = error.downcast_ref() else {
            return error;
        };
        let cancelling = async {
            let record = self.read().await?.context("no move is under way")?;
            let steps = moving::plan(record.phase, Action::Cancel).map_err(anyhow::Error::msg)?;
            let mut run = Run::new(record, Duration::ZERO);
            run.record.remark = Some(reason.clone());
            // The rest is the duty of that phase.
            self.take(&mut run, steps.get(..1).unwrap_or_default())
                .await
        };
        match cancelling.await {
            Ok(()) => tracing::error!("the move is cancelled: {reason}"),
            Err(error) => self.note_problem(&error),
        }
        error
    }

    fn source(&self) -> anyhow::Result<Source> {
        let import = self.config.bootstrap.import.as_ref();
        Source::new(
            &import
                .context(
                    "this member does not know the source; set PATRONI_IMPORT_FROM, and restart it",
                )?
                .from,
        )
    }

    async fn read(&self) -> anyhow::Result<Option<Move>> {
        let cluster = self.store.load(Freshness::Latest).await?;
        let data = cluster
            .config
            .context("the store has no configuration")?
            .data;
        let record = Move::of(&data);
        ensure!(
            record.is_some() || !data.contains_key(moving::KEY),
            "the key `move` of the dynamic configuration cannot be understood"
        );
        Ok(record)
    }

    /// Replaces the record `before`, or removes it.
    async fn write(&self, before: &Move, after: Option<&Move>) -> anyhow::Result<()> {
        let me = self.context.view.get().name().clone();
        let replacing = async |cluster: &Cluster, data: &mut Map<String, Value>| {
            ensure!(
                cluster.is_led_by(&me),
                "this member is no longer the leader"
            );
            ensure!(
                Move::of(data).is_some_and(|it| it.serial == before.serial),
                "another leader has gone on with the move"
            );
            match after {
                Some(record) => record.write(data),
                None => before.forget(data),
            }
            Ok(())
        };
        let written = edit(&*self.store, replacing).await;
        self.wake();
        written
    }

    fn wake(&self) {
        self.context.host.wake();
    }

    fn doing(&self, activity: Option<String>) {
        update_report(&self.report, |report| report.activity = activity);
    }

    fn note_problem(&self, error: &anyhow::Error) {
        let problem = causes::line(error);
        if self.report.borrow().problem.as_ref() != Some(&problem) {
            tracing::warn!("move: {problem}");
        }
        update_report(&self.report, |report| report.problem = Some(problem));
    }
}

/// Limits a wait for the source or for other members. `what` completes "… took too long".
async fn within<T>(
    limit: Duration,
    what: &str,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let outcome = tokio::time::timeout(limit, work).await.ok();
    outcome.with_context(|| format!("{what} took more than {:.1} s", limit.as_secs_f64()))?
}
