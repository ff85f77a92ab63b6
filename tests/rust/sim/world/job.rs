//! What the jobs do to the simulated PostgreSQL. Each takes time, can fail, and can be cancelled or killed at any wait.

use std::time::Duration;

use howdah_core::ha::Memory;
use howdah_core::ha::decision::{Data, Job, ReplaceReason, StopMode, StopPurpose};
use howdah_core::ha::observation::{
    ControlState, Damage, Divergence, JobEnd, ShutdownEnd, Upstream,
};
use howdah_core::types::{Lsn, Timeline};
use howdah_core::wal::comparison::{Relation, has_what_it_sent};
use howdah_core::wal::replayed::Replayed;
use howdah_member::agent::job::{Assignment, Clearance, Ended, Reporter};
use tokio::time::timeout;

use super::World;
use super::instance::{Configuration, LastReplayed};
use super::process::Host;
use super::scheduler::{pause, until, with};
use crate::postgres::{Pg, Server};

const STANDBY_START_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a standby that copies the logical slot waits for the WAL up to the slot's position.
const SLOT_COPY_TIMEOUT: Duration = Duration::from_secs(5);

type Result<T = Ended> = std::result::Result<T, &'static str>;

/// What a job knows from when it began.
struct Work {
    host: Host,
    clearance: Clearance,
    reporter: Reporter,
    configuration: Configuration,
    was_primary_on: Option<Timeline>,
    reserved: Option<Timeline>,
    sent_to_standbys: Option<Lsn>,
    last_replayed: LastReplayed,
}

pub(super) fn start(
    host: Host,
    assignment: Assignment,
    configuration: Configuration,
    memory: &Memory,
    last_replayed: LastReplayed,
) {
    let (job, clearance) = (assignment.job.clone(), assignment.clearance.clone());
    let (was_primary_on, reserved, sent_to_standbys) = (
        memory.was_primary_on(),
        memory.reserved_timeline(),
        memory.sent_to_standbys(),
    );
    with(|world| {
        crate::invariants::begun(world, host.0, &job);
        crate::faults::interrupt(world, host.0);
    });
    tokio::task::spawn_local(assignment.run(move |reporter| async move {
        let work = Work {
            host,
            clearance,
            reporter,
            configuration,
            was_primary_on,
            reserved,
            sent_to_standbys,
            last_replayed,
        };
        work.run(job)
            .await
            .unwrap_or_else(|why| JobEnd::Failed(why.to_owned()).into())
    }));
}

fn done(divergence: Option<Divergence>) -> Result {
    Ok(Ended {
        end: JobEnd::Done,
        divergence,
    })
}

fn may_fail(per_mille: u64, why: &'static str) -> Result<()> {
    if with(|world| world.mishap(per_mille)) {
        Err(why)
    } else {
        Ok(())
    }
}

/// Ignores a failed check of the lease if the core is tested without its safeguards.
fn guarded(check: Result<()>) -> Result<()> {
    if with(|world| world.core_alone) {
        Ok(())
    } else {
        check
    }
}

impl Host {
    async fn server(self, holds: impl Fn(&Pg) -> bool) {
        until(self.0, |world| holds(&world.nodes[self.0].pg)).await;
    }

    async fn stop_immediately(self) {
        with(|world| world.shut_down_immediately(self.0));
        self.server(|pg| pg.postmaster().is_none()).await;
    }

    /// Runs a fast shutdown, which becomes an immediate one after `bound`.
    pub(super) async fn stop_fast(self, bound: Option<Duration>, reporter: Option<&Reporter>) {
        with(|world| world.shut_down_fast(self.0));
        let stopping = async {
            self.server(|pg| pg.postmaster().is_none() || pg.shut_down_at().is_some())
                .await;
            if let Some((reporter, at)) = reporter.zip(self.node(|n| n.pg.shut_down_at())) {
                reporter.send_modify(|it| it.shut_down_at = Some(at));
            }
            self.server(|pg| pg.postmaster().is_none()).await;
        };
        if timeout(bound.unwrap_or(Duration::from_secs(60)), stopping)
            .await
            .is_err()
        {
            self.stop_immediately().await;
        }
    }
}

impl Work {
    async fn run(&self, job: Job) -> Result {
        match job {
            Job::Bootstrap => self.bootstrap().await,
            Job::Clone { from } => self.copy(from).await,
            Job::StartPrimary { timeout } => {
                self.on_disk(1, 10).await?;
                let (checkpoint, end) = self.pg(|pg| (Lsn(pg.checkpoint), Lsn(pg.end)));
                if self
                    .sent_to_standbys
                    .is_some_and(|sent| !has_what_it_sent(sent, checkpoint, [end]))
                {
                    return Err("a standby has WAL that this data directory lacks");
                }
                if self.pg(|pg| pg.standby_signal) {
                    return Err("standby.signal is there");
                }
                self.launch(timeout).await
            }
            Job::StartStandby { of } => self.start_standby(&of).await,
            Job::RestartToFollow { of } => {
                self.stop_for_restart().await;
                self.start_standby(&of).await
            }
            Job::Promote => self.promote().await,
            Job::Stop {
                mode,
                bound,
                checkpoint,
                purpose,
            } => Ok(self.stop(mode, bound, checkpoint, purpose).await.into()),
            Job::Restart { timeout, data } => {
                self.stop_for_restart().await;
                if data != Data::Upgraded {
                    return self.launch(timeout).await;
                }
                let upgraded = self.upgrade().await;
                if upgraded.is_err() {
                    self.launch(timeout).await?;
                }
                upgraded
            }
            Job::CopySlots { from, .. } => self.copy_slot(&from).await,
            Job::CheckDivergence { with } => self.compare(&with).await,
            Job::CrashRecovery => {
                self.on_disk(100, 300).await?;
                self.pg(|pg| (pg.control, pg.checkpoint) = (ControlState::ShutDown, pg.end));
                done(None)
            }
            Job::Rewind { from } => self.rewind(&from).await,
            Job::Replace { from, because } => {
                self.on_disk(5, 20).await?;
                self.source(&from)?;
                self.host.stop_immediately().await;
                self.on_disk(20, 100).await?;
                self.source(&from)?;
                // Upgraded data are cloned beside the old data, which therefore survive a failure.
                if because != ReplaceReason::Upgraded {
                    self.pg(|pg| *pg = Pg::empty());
                }
                self.copy(from).await
            }
        }
    }

    fn pg<T>(&self, work: impl FnOnce(&mut Pg) -> T) -> T {
        self.host.node(|n| work(&mut n.pg))
    }

    /// Works on the data directory for `low..=high` milliseconds, or until its disk answers.
    async fn on_disk(&self, low: u64, high: u64) -> Result<()> {
        pause(low, high).await;
        self.host.disk().await;
        if with(|world| world.is_disk_full(self.host.0)) {
            return Err("no space left on device");
        }
        self.host
            .node(|n| n.unreadable)
            .map_or(Ok(()), |_| Err("permission denied"))
    }

    /// Returns a snapshot of the server or backup behind `upstream`.
    fn source(&self, upstream: &Upstream) -> Result<Pg> {
        let source = with(|world| match upstream {
            Upstream::Member { name, .. } => {
                let node = world
                    .index(name)
                    .filter(|it| *it != self.host.0 && world.can_copy(self.host.0, *it))?;
                Some(&world.nodes[node].pg)
                    .filter(|pg| pg.answers() && pg.present)
                    .cloned()
            }
            Upstream::Remote { .. } => (!world.mishap(20)).then(|| world.remote.clone()),
            Upstream::Nobody => world.elsewhere.backup.clone(),
        });
        source.ok_or("the source does not answer")
    }

    fn primary(&self, upstream: &Upstream) -> Result<Pg> {
        Some(self.source(upstream)?)
            .filter(|pg| !pg.recovery)
            .ok_or("the source is in recovery")
    }

    async fn bootstrap(&self) -> Result {
        self.on_disk(400, 900).await?;
        may_fail(50, "initdb failed")?;
        with(|world| {
            let id = world.unique();
            let pg = &mut world.nodes[self.host.0].pg;
            if world.elsewhere.creates {
                pg.restored(id)
            } else {
                pg.initdb(id)
            }
            pg.pid = id;
            world.postgres_changed(self.host.0);
        });
        done(None)
    }

    async fn copy(&self, from: Upstream) -> Result {
        self.on_disk(200, 800).await?;
        may_fail(50, "base backup failed")?;
        let source = self.source(&from)?;
        self.pg(|pg| pg.copy_of(&source, from));
        done(Some(Divergence::Unchecked))
    }

    async fn launch(&self, limit: Duration) -> Result {
        self.on_disk(1, 20).await?;
        if self.pg(|pg| !pg.present || pg.postmaster().is_some()) {
            return Err("the data directory is missing or in use");
        }
        with(|world| world.configure(self.host.0, &self.configuration));
        guarded(self.clearance.check_start(self.pg(|pg| pg.standby_signal)))?;
        with(|world| world.start_postgres(self.host.0));
        let starting = self
            .host
            .server(|pg| !matches!(pg.server, Server::Starting { .. }));
        timeout(limit, starting)
            .await
            .map_err(|_| "not up in time")?;
        self.pg(|pg| pg.postmaster()).ok_or("did not start")?;
        done(None)
    }

    async fn start_standby(&self, of: &Upstream) -> Result {
        self.on_disk(1, 10).await?;
        if self.pg(|pg| pg.present) {
            self.pg(|pg| {
                (pg.standby_signal, pg.mark) =
                    (true, self.was_primary_on.map(|it| it.0).or(pg.mark))
            });
            with(|world| world.point(self.host.0, of));
            self.last_replayed.take();
            if *of != Upstream::Nobody {
                let remember = |pg: &mut Pg| {
                    Replayed::up_to(&*pg, &pg.layout(), Lsn(pg.end), true)
                        .filter(|_| !pg.backup_label)
                };
                *self.last_replayed.borrow_mut() = self.pg(remember);
            }
        }
        self.launch(STANDBY_START_TIMEOUT).await
    }

    async fn promote(&self) -> Result {
        pause(5, 20).await;
        if !self.pg(|pg| pg.promoting) {
            may_fail(20, "pre_promote failed")
                .inspect_err(|_| with(World::note_failed_promotion))?;
            self.on_disk(1, 5).await?;
            with(|world| world.point(self.host.0, &Upstream::Nobody));
            self.on_disk(10, 100).await?;
            let reserved = self.reserved.filter(|_| with(|world| !world.allows_twins));
            self.pg(|pg| pg.reserved = reserved.map_or(0, |it| it.0));
        }
        guarded(self.clearance.check_promotion())?;
        with(|world| world.promote(self.host.0));
        self.reporter.send_modify(|_| {});
        self.host.server(|pg| !pg.promoting).await;
        self.pg(|pg| pg.postmaster().filter(|_| !pg.recovery))
            .ok_or("PostgreSQL died")?;
        done(Some(Divergence::Unchecked))
    }

    /// Takes the time of a checkpoint or a drain, in which clients go on committing. It is occasionally long.
    async fn serve_on(&self, limit: Duration) {
        let most = if with(|world| world.mishap(100)) {
            4000
        } else {
            50
        };
        if self.pg(|pg| pg.answers()) {
            let _ = timeout(limit, pause(1, most)).await;
        }
    }

    async fn prepare_stop(&self) {
        self.serve_on(Duration::from_secs(60)).await;
        self.reporter.send_modify(|it| it.is_prepared = true);
    }

    async fn stop_for_restart(&self) {
        self.prepare_stop().await;
        self.host.stop_fast(None, None).await;
    }

    async fn stop(
        &self,
        mode: StopMode,
        bound: Option<Duration>,
        checkpoint: bool,
        purpose: StopPurpose,
    ) -> JobEnd {
        if checkpoint {
            self.prepare_stop().await;
        }
        if mode == StopMode::Immediate {
            self.host.stop_immediately().await;
        } else {
            let began = tokio::time::Instant::now();
            if matches!(
                purpose,
                StopPurpose::Switchover | StopPurpose::Shutdown | StopPurpose::DemoteCluster
            ) {
                self.serve_on(bound.unwrap_or(Duration::from_secs(60)) / 4)
                    .await;
            }
            let bound = bound.map(|it| it.saturating_sub(began.elapsed()));
            self.host.stop_fast(bound, Some(&self.reporter)).await;
        }
        let stopped = |at| {
            JobEnd::StoppedAt(ShutdownEnd {
                commits: at,
                checkpoint: at,
            })
        };
        self.pg(|pg| pg.shut_down_at())
            .map_or(JobEnd::Done, stopped)
    }

    /// Upgrades the stopped server's data directory, which also gives it a new system identifier.
    async fn upgrade(&self) -> Result {
        self.on_disk(500, 4000).await?;
        may_fail(100, "pg_upgrade failed")?;
        self.clearance.check_start(false)?;
        let data_version = with(World::unique);
        self.pg(|pg| pg.upgraded(data_version));
        done(None)
    }

    async fn copy_slot(&self, from: &Upstream) -> Result {
        self.on_disk(20, 60).await?;
        let slot = self
            .primary(from)?
            .decoder
            .ok_or("the leader has no slot")?;
        let catching_up = async {
            while self.pg(|pg| pg.end < slot) {
                pause(20, 50).await;
            }
        };
        timeout(SLOT_COPY_TIMEOUT, catching_up)
            .await
            .map_err(|_| "this server does not get as far as the slot")?;
        self.host.stop_fast(None, None).await;
        self.pg(|pg| pg.decoder = Some(slot));
        self.launch(STANDBY_START_TIMEOUT).await
    }

    /// Compares the content of two histories.
    async fn compare(&self, upstream: &Upstream) -> Result {
        self.on_disk(20, 60).await?;
        let (theirs, of) = (
            self.primary(upstream)?,
            upstream.source().ok_or("no source")?,
        );
        let by_numbers = with(|world| world.planted == Some(super::Planted::ComparesNumbers));
        done(Some(self.pg(|mine| match mine.judge(&theirs) {
            Relation::Diverged {
                reason,
                is_rewindable,
            } if !(by_numbers && mine.may_stream_from(&theirs)) => Divergence::Diverged {
                from: of,
                detail: reason,
                is_rewindable,
            },
            _ => {
                mine.is_left_behind = false;
                Divergence::Prefix { of }
            }
        })))
    }

    async fn rewind(&self, upstream: &Upstream) -> Result {
        let from = upstream.source().ok_or("no source")?;
        let failed = |is_permanent| {
            let divergence = Some(Divergence::RewindFailed {
                from: from.clone(),
                is_permanent,
            });
            Ok(Ended {
                end: JobEnd::Failed("pg_rewind failed".to_owned()),
                divergence,
            })
        };
        self.on_disk(5, 20).await?;
        self.primary(upstream)?;
        self.host.stop_fast(None, None).await;
        self.on_disk(100, 300).await?;
        let Ok(source) = may_fail(100, "").and_then(|()| self.primary(upstream)) else {
            return failed(false);
        };
        // `pg_rewind` compares timelines by number, and finds nothing to do if they are equal.
        if self.pg(|pg| pg.timeline() == source.timeline()) {
            return failed(true);
        }
        self.pg(|pg| pg.damage = Some(Damage::HalfRewound));
        self.on_disk(100, 300).await?;
        let Ok(source) = may_fail(50, "").and_then(|()| self.primary(upstream)) else {
            return failed(false);
        };
        self.pg(|pg| pg.rewind_to(&source, upstream.clone()));
        done(Some(Divergence::Prefix { of: from }))
    }
}
