//! The simulated agent's jobs. One job runs at a time, as a series of timed stages.

use howdah::ha::decision::{Data, Job, ReplaceReason};
use howdah::ha::observation::{Divergence, JobEnd, Upstream};
use howdah::types::{Lsn, Moment};

use super::agent::AgentEvent;
use super::server::PgEvent;
use super::{Event, World};
use crate::invariants;
use crate::postgres::{Pg, Server};

#[derive(Debug)]
pub(super) struct Running {
    pub(super) id: u64,
    pub(super) job: Job,
    pub(super) since: Moment,
    pub(super) shut_down_at: Option<Lsn>,
    pub(super) cancelled: bool,
    /// The job began under a lease.
    pub(super) leased: bool,
    /// The job has started the server. If the server is down after that, the start has failed.
    pub(super) started: bool,
    /// The position of the logical slot that the job has read from the leader.
    pub(super) slot: Option<u64>,
    pub(super) end: Option<JobEnd>,
}

impl World {
    pub(super) fn start_job(&mut self, node: usize, job: Job) {
        self.order += 1;
        let id = self.order;
        let since = self.local(node);
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.job = Some(Running {
                id,
                job: job.clone(),
                since,
                shut_down_at: None,
                cancelled: false,
                leased: agent.held.is_some() && !agent.dynamic.pause,
                started: false,
                slot: None,
                end: None,
            });
        }
        match job {
            Job::Bootstrap => self.stage(node, id, 1, 400, 900),
            Job::Clone { .. } => {
                let pg = &self.nodes[node].pg;
                let runs = !matches!(pg.server, Server::Down { .. });
                if pg.present || runs {
                    self.fail(
                        "S4",
                        format!(
                            "n{node} clones into a directory that is not empty, or below a server"
                        ),
                    );
                }
                self.stage(node, id, 1, 200, 800);
            }
            Job::StartPrimary { timeout } => {
                if self.nodes[node].pg.standby_signal {
                    self.finish(node, JobEnd::Failed("standby.signal is there".to_owned()));
                    return;
                }
                self.stage(node, id, 1, 1, 30);
                let millis = u64::try_from(timeout.as_millis()).unwrap_or(0);
                self.stage(node, id, 9, millis, millis);
            }
            Job::StartStandby { of } => {
                invariants::pointed(self, node, &of);
                let agent = self.nodes[node].agent.as_ref();
                let was = agent.and_then(|agent| agent.memory.was_primary_on());
                let pg = &mut self.nodes[node].pg;
                pg.mark = match of {
                    Upstream::Nobody => was.map(|timeline| timeline.0).or(pg.mark),
                    Upstream::Member { .. } | Upstream::Remote { .. } => None,
                };
                pg.standby_signal = true;
                pg.follows = Some(of);
                self.start_under_lease(node);
            }
            Job::RestartToFollow { of } => {
                invariants::pointed(self, node, &of);
                let pg = &mut self.nodes[node].pg;
                pg.shut_down();
                pg.mark = None;
                pg.follows = Some(of);
                self.start_under_lease(node);
            }
            // An earlier agent has requested the promotion, so this job only waits for it to finish.
            Job::Promote if self.nodes[node].pg.promoting => {}
            Job::Promote => {
                let agent = self.nodes[node].agent.as_ref();
                let reserved = agent.and_then(|it| it.memory.reserved_timeline());
                self.nodes[node].pg.reserved = reserved.map_or(0, |it| it.0);
                self.stage(node, id, 1, 5, 20);
            }
            Job::Stop {
                mode,
                bound,
                purpose,
                ..
            } => self.stop_postgres(node, id, mode, bound, purpose),
            Job::Restart { .. } => {
                // The server shuts down even if the job is cancelled or the agent dies.
                self.nodes[node].pg.generation += 1;
                self.nodes[node].pg.open = false;
                let millis = self.rng.between(30, 500);
                self.pg_at(node, millis, PgEvent::Exited);
            }
            Job::CheckDivergence { .. } | Job::CopySlots { .. } => {
                self.stage(node, id, 1, 20, 60);
            }
            Job::CrashRecovery => self.stage(node, id, 1, 100, 300),
            Job::Rewind { .. } => self.stage(node, id, 1, 200, 600),
            Job::Replace { .. } => {
                if !self.allowed.replace && !self.reinit_requested(node) {
                    self.fail(
                        "S4",
                        format!("n{node} replaces its directory although that is not allowed"),
                    );
                }
                if let Job::Replace {
                    because: ReplaceReason::Upgraded,
                    ..
                } = job
                {
                    self.nodes[node].pg.shut_down();
                }
                self.stage(node, id, 1, 300, 900);
            }
        }
    }

    pub(super) fn reinit_requested(&self, node: usize) -> bool {
        self.nodes[node].agent.as_ref().is_some_and(|agent| {
            matches!(
                &agent.job,
                Some(Running {
                    job: Job::Replace { because, .. },
                    ..
                }) if because.on_request()
            )
        })
    }

    pub(super) fn stage(&mut self, node: usize, job: u64, stage: u8, low: u64, high: u64) {
        let millis = self.rng.between(low, high);
        let incarnation = self.nodes[node].incarnation;
        self.at(
            millis,
            Event::Agent {
                node,
                incarnation,
                what: AgentEvent::Stage { job, stage },
            },
        );
    }

    pub(super) fn running(&mut self, node: usize) -> Option<&mut Running> {
        let agent = self.nodes[node].agent.as_mut()?;
        agent.job.as_mut()
    }

    pub(super) fn finish(&mut self, node: usize, end: JobEnd) {
        if let Some(job) = self.running(node) {
            job.end = Some(end);
        }
        self.wake(node);
    }

    /// Returns the node behind `upstream`, if it is reachable and running, so that it can be cloned or compared with.
    pub(super) fn source(&self, node: usize, upstream: &Upstream) -> Option<usize> {
        let Upstream::Member { name, .. } = upstream else {
            return None;
        };
        let source = self.index(name)?;
        let pg = &self.nodes[source].pg;
        let serves = pg.server == Server::Up && pg.present;
        (source != node && self.reaches(node, source) && serves).then_some(source)
    }

    pub(super) fn job_stage(&mut self, node: usize, id: u64, stage: u8) {
        let Some(agent) = self.nodes[node].agent.as_ref() else {
            return;
        };
        let Some(running) = agent
            .job
            .as_ref()
            .filter(|job| job.id == id && job.end.is_none())
        else {
            return;
        };
        let job = running.job.clone();
        let serve_until = self.act_by(node);
        let is_beside = matches!(
            job,
            Job::Replace {
                because: ReplaceReason::Upgraded,
                ..
            }
        );
        match job {
            Job::Bootstrap => {
                if self.rng.per_mille(50) {
                    self.nodes[node].pg = Pg::empty();
                    self.finish(node, JobEnd::Failed("initdb failed".to_owned()));
                } else {
                    if self.elsewhere.creates {
                        self.nodes[node].pg.restored(id);
                    } else {
                        self.nodes[node].pg.initdb(id);
                    }
                    self.finish(node, JobEnd::Done);
                    self.postgres_changed(node);
                }
            }
            Job::Clone { from } | Job::Replace { from, .. } => match self.source(node, &from) {
                None if matches!(from, Upstream::Remote { .. }) && !self.rng.per_mille(50) => {
                    let copy = self.remote.clone();
                    self.nodes[node].pg.copy_of(&copy, from);
                    self.set_divergence(node, Divergence::Unchecked);
                    self.finish(node, JobEnd::Done);
                }
                Some(source) if !self.rng.per_mille(50) => {
                    let copy = self.nodes[source].pg.clone();
                    self.nodes[node].pg.copy_of(&copy, from);
                    self.set_divergence(node, Divergence::Unchecked);
                    self.finish(node, JobEnd::Done);
                }
                None if from == Upstream::Nobody && self.elsewhere.backup.is_some() => {
                    if let Some(backup) = self.elsewhere.backup.clone() {
                        self.nodes[node].pg.copy_of(&backup, from);
                    }
                    self.set_divergence(node, Divergence::Unchecked);
                    self.finish(node, JobEnd::Done);
                }
                Some(_) | None => {
                    // Upgraded data are cloned beside the old data, which therefore survive a failure.
                    if !is_beside {
                        self.nodes[node].pg = Pg::empty();
                    }
                    self.finish(node, JobEnd::Failed("base backup failed".to_owned()));
                }
            },
            Job::StartPrimary { .. } if stage == 9 => {
                self.finish(node, JobEnd::Failed("not up in time".to_owned()));
            }
            Job::Restart {
                data: Data::Upgraded,
                ..
            } if stage == 1 => self.stage(node, id, 2, 500, 4000),
            Job::Restart {
                data: Data::Upgraded,
                ..
            } => self.upgrade(node),
            Job::StartPrimary { .. } | Job::Restart { .. } => self.start_under_lease(node),
            Job::Promote => self.promote_stage(node, id, stage, serve_until),
            Job::Stop { .. } => {
                self.nodes[node].pg.kill(false);
                self.postgres_changed(node);
            }
            Job::CheckDivergence { with } => self.compare(node, &with),
            Job::CrashRecovery => {
                let pg = &mut self.nodes[node].pg;
                pg.control = howdah::ha::observation::ControlState::ShutDown;
                pg.checkpoint = pg.end;
                self.finish(node, JobEnd::Done);
            }
            Job::Rewind { from } => self.rewind(node, &from),
            Job::CopySlots { from, .. } => self.copy_slot(node, id, stage, &from),
            Job::StartStandby { .. } | Job::RestartToFollow { .. } => {}
        }
    }

    /// Starts PostgreSQL for the running job. If the job began under a lease, it starts a primary only while the lease is still valid.
    pub(super) fn start_under_lease(&mut self, node: usize) {
        if !self.nodes[node].pg.present {
            self.finish(node, JobEnd::Failed("no data directory".to_owned()));
            return;
        }
        let agent = self.nodes[node].agent.as_mut();
        let leased = agent
            .and_then(|agent| agent.job.as_mut())
            .is_some_and(|job| {
                job.started = true;
                job.leased
            });
        let over = self
            .act_by(node)
            .is_none_or(|until| self.local(node) >= until);
        if leased && over && !self.core_alone && !self.nodes[node].pg.standby_signal {
            self.finish(node, JobEnd::Failed("no authority to start".to_owned()));
        } else {
            self.start_postgres(node);
        }
    }

    pub(super) fn promote_stage(
        &mut self,
        node: usize,
        id: u64,
        stage: u8,
        serve_until: Option<Moment>,
    ) {
        if stage == 1 {
            let pg = &mut self.nodes[node].pg;
            pg.follows = Some(Upstream::Nobody);
            pg.streaming = false;
            if self.rng.per_mille(20) {
                self.finish(node, JobEnd::Failed("pre_promote failed".to_owned()));
            } else {
                self.stage(node, id, 2, 10, 100);
            }
            return;
        }
        if !self.core_alone && serve_until.is_none_or(|until| self.local(node) >= until) {
            self.finish(node, JobEnd::Failed("no authority to promote".to_owned()));
        } else {
            let millis = self.rng.between(10, 150);
            // A server that has died since the agent's last observation does not get the request to promote.
            let pg = &mut self.nodes[node].pg;
            pg.promoting = pg.server == Server::Up;
            self.pg_at(node, millis, PgEvent::Opened);
        }
    }

    /// Returns a snapshot of the upstream server, if it answers and is a primary.
    fn primary_at(&mut self, node: usize, upstream: &Upstream) -> Option<Pg> {
        let pg = match upstream {
            Upstream::Remote { .. } if self.rng.per_mille(50) => return None,
            Upstream::Remote { .. } => &self.remote,
            Upstream::Member { .. } | Upstream::Nobody => {
                &self.nodes[self.source(node, upstream)?].pg
            }
        };
        (!pg.recovery).then(|| pg.clone())
    }

    /// Compares the content of two histories.
    pub(super) fn compare(&mut self, node: usize, with: &Upstream) {
        let Some(theirs) = self.primary_at(node, with) else {
            self.finish(
                node,
                JobEnd::Failed("the leader does not answer".to_owned()),
            );
            return;
        };
        let (mine, theirs) = (&self.nodes[node].pg, &theirs);
        let diverged = !mine.is_prefix_of(theirs);
        let is_rewindable = !mine.has_twin_timeline(theirs);
        let Some(name) = with.source() else {
            return;
        };
        let source = name.clone();
        let verdict = if diverged {
            Divergence::Diverged {
                from: name,
                detail: "timelines forked".to_owned(),
                is_rewindable,
            }
        } else {
            Divergence::Prefix { of: name }
        };
        self.say(|| format!("n{node}: compared with {source}: {verdict:?}"));
        self.set_divergence(node, verdict);
        self.finish(node, JobEnd::Done);
    }

    pub(super) fn rewind(&mut self, node: usize, from: &Upstream) {
        if !self.allowed.rewind {
            self.fail(
                "S4",
                format!("n{node} rewinds although that is not possible"),
            );
        }
        let (Some(copy), Some(name)) = (self.primary_at(node, from), from.source()) else {
            self.finish(
                node,
                JobEnd::Failed("the leader does not answer".to_owned()),
            );
            return;
        };
        if self.rng.per_mille(100) {
            let from = name;
            self.set_divergence(
                node,
                Divergence::RewindFailed {
                    from,
                    is_permanent: false,
                },
            );
            self.finish(node, JobEnd::Failed("pg_rewind failed".to_owned()));
            return;
        }
        self.nodes[node].pg.rewind_to(&copy, from.clone());
        self.set_divergence(node, Divergence::Unchecked);
        self.finish(node, JobEnd::Done);
    }

    pub(super) fn set_divergence(&mut self, node: usize, verdict: Divergence) {
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.divergence = verdict;
        }
    }
}
