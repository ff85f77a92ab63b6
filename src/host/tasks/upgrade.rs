//! The task that upgrades a running cluster to another major version. The leader runs all possible checks while clients are still served. The loop
//! stops the server only if no check blocks the upgrade (`agent::jobs::upgrade`, `ha::history::upgrade`).

mod backup;
mod checks;
mod collations;
mod finish;
mod locales;
mod rebuild;

use std::sync::Arc;
use std::time::Duration;

use howdah_core::ha::decision::Data;
use howdah_core::types::{Moment, PgVersion};
use howdah_member::task::Task;
use howdah_postgres::files::params::Parameters;
use howdah_postgres::server::majors;
use howdah_postgres::sql::{Session, SqlError, Target};
use howdah_postgres::upgrade::{self, Prepared};
use howdah_postgres::upkeep::collations::Occasion;
use howdah_postgres::wal::archiver::{self, CatchUpError};
use howdah_postgres::wal::spool::Spool;
use howdah_postgres::{Settings, directory};
use howdah_support::clock;
use howdah_view::node::{Command, RestartOutcome};
use howdah_view::upgrade::{Finding, Report, Upgrade, UpgradeRequest, Upgrades};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;

use super::{Context, update_report};
use rebuild::rebuild_indexes;

/// How long the list of installed major versions is cached.
const VERSIONS_CACHE_TTL: Duration = Duration::from_secs(10);
/// How long the archive may take to accept one more segment, while clients are still served. After a few failures PostgreSQL waits for a minute.
const ARCHIVE_PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the new server may take to accept writes once the data is upgraded. This is longer than any start should take.
const START_TIMEOUT: Duration = Duration::from_secs(3600);

pub(in crate::host) fn start(
    context: &Context,
    configured: watch::Receiver<Parameters>,
) -> Upgrades {
    let (report, reports) = watch::channel(Arc::default());
    let (sender, requests) = mpsc::channel(16);
    collations::start(context, report.clone(), sender.clone());
    locales::start(context, report.clone());
    let mut worker = UpgradeWorker {
        context: context.clone(),
        configured,
        report,
        requests,
        looked: None,
    };
    context.start_worker(Task::UPGRADE, async move |_| worker.run().await);
    Upgrades {
        report: reports,
        requests: sender,
    }
}

struct UpgradeWorker {
    context: Context,
    /// The configured settings of PostgreSQL.
    configured: watch::Receiver<Parameters>,
    report: watch::Sender<Arc<Report>>,
    requests: mpsc::Receiver<UpgradeRequest>,
    /// When the installed major versions were last listed.
    looked: Option<Moment>,
}

impl UpgradeWorker {
    async fn run(&mut self) {
        // A panic may have interrupted an upgrade, and its caller waits for the end.
        update_report(&self.report, |report| {
            report.awaits_archive = false;
            if let Some(last) = &mut report.last {
                last.end.get_or_insert_with(|| {
                    Err("the task has failed; see the leader's log".to_owned())
                });
            }
        });
        self.look().await;
        // Clean up after an agent that was killed right after an upgrade.
        self.tidy().await;
        while let Some(request) = self.requests.recv().await {
            match request {
                UpgradeRequest::Look(reply) => {
                    self.look().await;
                    let _gone = reply.send(()).is_err();
                }
                UpgradeRequest::Rebuild(reply) => self.rebuild(reply).await,
                UpgradeRequest::RebuildUnasked(occasion, done) => {
                    let _gone = done.send(self.run_rebuild(occasion).await).is_err();
                }
                UpgradeRequest::Upgrade {
                    to,
                    check,
                    backup,
                    reply,
                } => self.take(to, check, backup, reply).await,
            }
        }
    }

    /// Publishes which major versions are installed. The result is cached, because any client of the API can ask for it.
    async fn look(&mut self) {
        let data_dir = self.context.settings().data_dir;
        let succeeds = spawn_blocking(move || upgrade::marks::predecessor(&data_dir))
            .await
            .ok()
            .flatten();
        update_report(&self.report, |report| report.succeeds = succeeds);
        let now = clock::now();
        if self
            .looked
            .is_some_and(|at| now.since(at) < VERSIONS_CACHE_TTL)
        {
            return;
        }
        self.looked = Some(now);
        let found = majors::all(&self.context.settings()).await;
        update_report(&self.report, |report| {
            report.majors = found.into_keys().collect()
        });
    }

    async fn take(
        &mut self,
        to: PgVersion,
        check: bool,
        backup: bool,
        reply: oneshot::Sender<Vec<Finding>>,
    ) {
        let settings = self.context.settings();
        let examining = self.examine(&settings, to, backup);
        let findings = examining.await;
        let blocked = findings.iter().any(|finding| finding.blocks);
        // If the caller has gone away, it cannot learn that the upgrade begins, so the upgrade does not begin.
        let is_gone = reply.send(findings).is_err();
        if blocked || check || is_gone {
            self.abandon(&settings).await;
            return;
        }
        update_report(&self.report, |report| {
            report.last = Some(Upgrade {
                to,
                since: clock::wall(),
                steps: Vec::new(),
                end: None,
                notes: Vec::new(),
            });
        });
        tracing::warn!(
            "upgrading the cluster to PostgreSQL {}: writes are briefly unavailable",
            to.major()
        );
        let (context, report) = (self.context.clone(), self.report.clone());
        let begin = |step| {
            update_report(&report, |it| {
                it.last.iter_mut().for_each(|last| last.steps.push(step));
            });
        };
        let upgrading =
            async {
                if backup {
                    backup::make(&context.view, &begin).await.map_err(|reason| {
                    format!("the backup before the upgrade failed (--no-backup skips it): {reason}")
                })?;
                }
                update_report(&report, |it| it.awaits_archive = true);
                let upgraded = upgrade_now(&context, to, &begin).await;
                update_report(&report, |it| it.awaits_archive = false);
                let without = upgraded?;
                let settings = context.settings();
                begin("takes writes again, and updates the extensions");
                Ok::<_, String>((without, finish::update_extensions(&settings).await))
            };
        let end = self
            .run_while_answering(upgrading, "an upgrade is under way")
            .await;
        let (end, notes) = match end {
            Ok((without, notes)) => (Ok(without), notes),
            Err(reason) => (Err(reason), Vec::new()),
        };
        match &end {
            Ok(without) => tracing::warn!(
                "the cluster runs PostgreSQL {}; no client could write for {} ms",
                to.major(),
                without.as_millis()
            ),
            Err(reason) => tracing::error!("no upgrade: {reason}"),
        }
        let is_done = end.is_ok();
        update_report(&self.report, |report| {
            if let Some(last) = &mut report.last {
                (last.end, last.notes) = (Some(end), notes);
            }
        });
        match is_done {
            true => {
                self.tidy().await;
                finish::finish(self.context.clone()).await;
            }
            false => self.abandon(&settings).await,
        }
    }

    async fn abandon(&self, settings: &Settings) {
        let data_dir = settings.data_dir.clone();
        let abandoning = block_on_thread(async move || upgrade::abandon(&data_dir).await);
        if let Err(error) = abandoning.await.and_then(|done| Ok(done?)) {
            tracing::warn!("cannot remove the leftovers of an upgrade: {error}");
        }
    }

    /// Runs `work` while answering requests. Requests for an upgrade or a rebuild are refused with the message `busy`.
    async fn run_while_answering<T>(&mut self, work: impl Future<Output = T>, busy: &str) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(request) = self.requests.recv() => match request {
                    UpgradeRequest::Look(reply) => {
                        let _gone = reply.send(()).is_err();
                    }
                    UpgradeRequest::Rebuild(reply) => {
                        let _gone = reply.send(Err(busy.to_owned())).is_err();
                    }
                    UpgradeRequest::RebuildUnasked(..) => {}
                    UpgradeRequest::Upgrade { reply, .. } => {
                        let text = busy.to_owned();
                        let _gone = reply.send(vec![Finding { text, blocks: true }]).is_err();
                    }
                },
            }
        }
    }

    async fn tidy(&self) {
        let data_dir = self.context.settings().data_dir;
        let tidying = block_on_thread(async move || upgrade::tidy(&data_dir));
        if let Err(error) = tidying.await.and_then(|done| Ok(done?)) {
            tracing::warn!("cannot remove the data that an upgrade replaced: {error}");
        }
    }
}

/// Runs `work` on a separate thread. A directory may have very many files, and the current thread also runs the loop.
async fn block_on_thread<T: Send + 'static>(
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> anyhow::Result<T> {
    let runtime = Handle::current();
    Ok(spawn_blocking(move || runtime.block_on(work())).await?)
}

/// A session for commits of Howdah's own, in a database whose changes no logical slot has to deliver.
async fn aside(settings: &Settings) -> Result<Session, SqlError> {
    let target = Target::local(settings).statement_limit(None);
    match target.clone().database("template1").connect().await {
        Err(_) => target.connect().await,
        connected => connected,
    }
}

/// Commits as a client would. In a synchronous mode that waits for a standby, but only if the transaction has written something.
async fn commit(settings: &Settings) -> Result<(), SqlError> {
    let write = "SET synchronous_commit = on; SELECT pg_catalog.lo_unlink(pg_catalog.lo_create(0))";
    aside(settings).await?.execute(write).await
}

/// Asks the loop to carry out the upgrade, and waits for the new server. Returns how long writes were unavailable.
async fn upgrade_now(
    context: &Context,
    to: PgVersion,
    begin: &dyn Fn(&'static str),
) -> Result<Duration, String> {
    let (settings, mut view) = (context.settings(), context.view.clone());
    let data_dir = settings.data_dir.clone();
    begin("rebuilds outdated indexes, and waits for the archive");
    // Rebuild stale indexes first, because the new version would not know that they were built with other collation rules.
    rebuild_indexes(&settings, Occasion::Request)
        .await
        .map_err(|reason| {
            format!(
                "indexes with a changed collation must be rebuilt first, and that failed: {reason}"
            )
        })?;
    // WAL that is not yet archived would be lost with the old data directory.
    let archived = async {
        let session = Target::local(&settings).connect().await?;
        archiver::catch_up(&session, &Spool::of(&data_dir), ARCHIVE_PROGRESS_TIMEOUT).await?;
        // The moment before the upgrade is the one that users will want back. The stop archives this commit.
        Ok::<_, CatchUpError>(archiver::mark_time(&aside(&settings).await?).await?)
    };
    archived.await.map_err(|error| error.to_string())?;
    begin("stops writes, and runs pg_upgrade");
    let (reply, outcome) = oneshot::channel();
    let command = Command::RestartWith {
        data: Data::Upgraded,
        reply,
    };
    let gone = || "this member is shutting down".to_owned();
    context.commands.send(command).await.map_err(|_| gone())?;
    let mut outcome = std::pin::pin!(outcome);
    let mut since: Option<Moment> = None;
    let outcome = loop {
        tokio::select! {
            outcome = &mut outcome => break outcome.map_err(|_| gone())?,
            changed = view.changed() => {
                changed.map_err(|_| gone())?;
                if !view.borrow_and_update().takes_writes(clock::now()) {
                    since.get_or_insert_with(clock::now);
                }
            }
        }
    };
    let is_made = {
        let data_dir = data_dir.clone();
        let looking = move || directory::major_version(&data_dir);
        spawn_blocking(looking).await.ok().flatten() == Some(to)
    };
    if !is_made {
        return Err(match (Prepared::failure(&data_dir), outcome) {
            (Some(reason), _) => reason,
            (None, RestartOutcome::Busy(job)) => format!("{job} is in progress"),
            (None, _) => {
                "this member is no longer the leader, or its PostgreSQL could not be stopped"
                    .to_owned()
            }
        });
    }
    begin("starts the new version");
    let since = since.unwrap_or_else(clock::now);
    let runs = async {
        loop {
            let now = clock::now();
            {
                let view = view.borrow_and_update();
                let version = view.postgres.as_ref().map(|it| it.server_version);
                let is_new = version.is_some_and(|it| it.first_of_major() == to);
                if is_new && view.takes_writes(now) && !view.waits_for_standbys {
                    return Ok::<_, String>(());
                }
            }
            view.changed().await.map_err(|_| gone())?;
        }
    };
    let late = || {
        format!(
            "the data is upgraded, but PostgreSQL {} is not ready: see its log",
            to.major()
        )
    };
    tokio::time::timeout(START_TIMEOUT, runs)
        .await
        .unwrap_or_else(|_| Err(late()))?;
    if let Err(error) = commit(&settings).await {
        tracing::warn!("the first commit after the upgrade has failed: {error}");
    }
    Ok(clock::now().since(since))
}
