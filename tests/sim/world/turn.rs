//! A turn of the simulated agent: decide, act, add the outcome to the observation, and decide again.

use std::sync::Arc;

use howdah::ha::decision::{Job, Step, StopPurpose, Why, Write};
use howdah::ha::lease_term;
use howdah::ha::observation::{JobEnd, Outcome, StoreView, Upstream};
use howdah::types::{Lsn, Moment};

use super::agent::{Held, Phase};
use super::node::Node;
use super::{STEPS_MAX, World};
use crate::invariants;
use crate::postgres::Server;
use crate::store::{Op, Reply, entries};

/// The variant's name.
fn variant(why: &Why) -> String {
    let text = format!("{why:?}");
    text.split([' ', '{', '('])
        .next()
        .unwrap_or_default()
        .to_owned()
}

/// Steps as the trace shows them.
fn brief(step: &Step) -> String {
    match step {
        Step::AskPeers { targets } => format!("AskPeers {}", targets.len()),
        Step::Rest
        | Step::AskFailsafe { .. }
        | Step::ReleasePromises
        | Step::AskToStepDown { .. }
        | Step::Knock { .. }
        | Step::RereadStore
        | Step::Renew
        | Step::Acquire
        | Step::Adopt
        | Step::Take
        | Step::TakeOver
        | Step::CutOff { .. }
        | Step::EndCut
        | Step::Release { .. }
        | Step::HandOver { .. }
        | Step::ForgetLease
        | Step::Write(_)
        | Step::Start(_)
        | Step::CancelJob
        | Step::Kill
        | Step::Follow(_)
        | Step::SetSynchronousNames(_)
        | Step::ArmWatchdog
        | Step::Answer { .. }
        | Step::Exit { .. } => format!("{step:?}"),
    }
}

impl World {
    pub(super) fn replied(&mut self, node: usize, reply: Option<Box<Reply>>) {
        let now = self.local(node);
        let refuses = self.is_refused(node);
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        agent.waiting = 0;
        if let Some(reply) = &reply {
            agent.session = reply.session;
            agent.heard = Some(now);
            if !agent.recent {
                agent.peer_heartbeat.store = agent.peer_heartbeat.store.max(Some(agent.sent.1));
            }
            // The agent learns nothing about the cluster from the write that ends a turn.
            if !matches!(agent.phase, Phase::Publishing) {
                agent.last = Some(Arc::clone(&reply.cluster));
            }
        }
        if matches!(agent.phase, Phase::Agreeing) {
            self.store_came_back(node, reply);
            return;
        }
        let sent = agent.sent;
        match std::mem::replace(&mut agent.phase, Phase::Deciding) {
            Phase::Asleep
            | Phase::Asking
            | Phase::Agreeing
            | Phase::Deciding
            | Phase::SettingNames => {}
            Phase::Publishing => self.sleep(node),
            Phase::Loading => {
                let store = match reply {
                    Some(reply) => {
                        agent.dynamic = reply.dynamic;
                        StoreView::Fresh(reply.cluster)
                    }
                    None => StoreView::Silent {
                        since: agent.heard,
                        last: agent.last.clone(),
                        refuses,
                    },
                };
                let Node {
                    agent, pg, cached, ..
                } = &mut self.nodes[node];
                if let (Some(agent), true) = (agent.as_ref(), pg.present) {
                    *cached = agent.dynamic;
                }
                let Node { agent, pg, .. } = &mut self.nodes[node];
                if let (Some(agent), Server::Up) = (agent.as_mut(), pg.server) {
                    agent.adopt_names(&pg.names);
                }
                self.hear_standbys(node);
                self.undo_upgrade(node, &store);
                let obs = self.observe(node, store);
                if let Some(agent) = self.nodes[node].agent.as_mut() {
                    agent.obs = Some(Box::new(obs));
                }
                self.decide(node);
            }
            Phase::Acting(step) => self.acted(node, step, reply, sent),
            Phase::LookingAgain => {
                if let Some(obs) = agent.obs.as_mut() {
                    obs.store = match reply {
                        Some(reply) => StoreView::Fresh(reply.cluster),
                        None => StoreView::Silent {
                            since: agent.heard,
                            last: agent.last.clone(),
                            refuses,
                        },
                    };
                }
                self.decide(node);
            }
        }
    }

    /// Adds the outcome of a store operation to the observation.
    pub(super) fn acted(
        &mut self,
        node: usize,
        step: Step,
        reply: Option<Box<Reply>>,
        (sent, shown): (Moment, Moment),
    ) {
        let outcome = reply
            .as_ref()
            .map_or(Outcome::Unknown, |reply| reply.outcome);
        let relied_on = self.relied_on(node);
        let guarantees_full_ttl = self.guarantees_full_ttl;
        let rejected = reply.is_none() && self.is_refused(node);
        let mut planned = None;
        let request;
        {
            let Some(agent) = self.nodes[node].agent.as_mut() else {
                return;
            };
            let Some(obs) = agent.obs.as_mut() else {
                return;
            };
            request = obs.cluster().and_then(|it| it.failover.clone());
            if let Some(reply) = &reply {
                obs.store = StoreView::Fresh(reply.cluster.clone());
            }
            match &step {
                Step::Acquire | Step::Adopt | Step::Take | Step::TakeOver | Step::Renew => {
                    let tried = if step == Step::Renew {
                        &mut obs.tried.renew
                    } else {
                        &mut obs.tried.acquire
                    };
                    *tried = Some(outcome);
                    obs.tried.rejected |= rejected;
                    if outcome == Outcome::Done {
                        agent.agreement.until = None;
                        agent.held = Some(Held {
                            session: agent.session,
                            sent: shown,
                            expires: shown + lease_term(&obs.settings, guarantees_full_ttl),
                        });
                        obs.tried.renew = Some(outcome);
                        // The answer may be late, and another member may hold the key by now.
                        let leads = self.store.cluster.is_led_by(&self.nodes[node].name);
                        self.nodes[node].superseded &= !leads;
                        self.nodes[node].leads_until = Some(sent + relied_on);
                        self.nodes[node].pg.never_led = false;
                    } else if agent.held.is_none() {
                        agent.promise_lock.lost();
                    }
                }
                Step::Release { .. } => {
                    obs.tried.release = Some(outcome);
                    agent.held = None;
                    agent.agreement.until = None;
                    agent.promise_lock.lost();
                }
                Step::HandOver { to, .. } => {
                    obs.tried.hand_over = Some(outcome);
                    if outcome != Outcome::Refused {
                        agent.held = None;
                        agent.promise_lock.lost();
                    }
                    if outcome == Outcome::Done {
                        planned = Some(to.clone());
                    }
                }
                Step::Write(write) => {
                    obs.tried.write = Some(outcome);
                    if (write, outcome) == (&Write::ClaimInitialize, Outcome::Done) {
                        obs.tried.claimed =
                            reply.as_ref().and_then(|it| it.cluster.initialize_revision);
                    }
                }
                Step::RereadStore => {
                    obs.tried.reloaded = true;
                    if rejected {
                        obs.store = StoreView::Silent {
                            since: agent.heard,
                            last: agent.last.clone(),
                            refuses: true,
                        };
                    }
                }
                Step::Rest
                | Step::AskPeers { .. }
                | Step::AskFailsafe { .. }
                | Step::ReleasePromises
                | Step::AskToStepDown { .. }
                | Step::Knock { .. }
                | Step::CutOff { .. }
                | Step::EndCut
                | Step::ForgetLease
                | Step::Start(_)
                | Step::CancelJob
                | Step::Kill
                | Step::Follow(_)
                | Step::SetSynchronousNames(_)
                | Step::ArmWatchdog
                | Step::Answer { .. }
                | Step::Exit { .. } => {}
            }
        }
        if let Some(to) = planned {
            self.planned = Some((self.nodes[node].pg.clone(), to));
        }
        match (&step, outcome) {
            (Step::Write(Write::Tenure(it)), Outcome::Done) => self.tenure_written(node, it, shown),
            (Step::Acquire, Outcome::Done) => {
                invariants::may_have_won(self, node, request.as_ref());
                invariants::won(self, node);
            }
            (Step::TakeOver, Outcome::Done) if !self.is_synchronous() => {
                invariants::won(self, node);
            }
            (Step::Acquire, Outcome::Unknown) | (Step::Adopt, Outcome::Done) => {
                invariants::may_have_won(self, node, request.as_ref());
            }
            _ => {}
        }
        let granted = matches!(
            step,
            Step::Acquire | Step::Adopt | Step::Take | Step::TakeOver | Step::Renew
        );
        if granted && outcome == Outcome::Done {
            self.keep_alive(node);
        }
        self.promise(node);
        let rereads = match step {
            Step::Renew | Step::RereadStore => false,
            _ => reply.is_none(),
        };
        if rereads {
            if let Some(agent) = self.nodes[node].agent.as_mut() {
                agent.phase = Phase::LookingAgain;
            }
            self.send(node, Op::Load { latest: true });
        } else {
            self.decide(node);
        }
    }

    /// Calls the core repeatedly, until it rests or a step has to wait for an event.
    pub(super) fn decide(&mut self, node: usize) {
        loop {
            let now = self.local(node);
            let core = self.core;
            let Some(agent) = self.nodes[node].agent.as_ref() else {
                return;
            };
            let (lease, view, heard) = (
                agent.lease(),
                agent.job_view(),
                agent.peer_heartbeat.heard(),
            );
            let silence = agent.leader_monitor.silence();
            let death = agent.lifeline.death.clone();
            let failsafe = self.failsafe_view(node);
            let (watchdog, margins) = (self.watchdog_view(node), self.margins(node));
            let Some(agent) = self.nodes[node].agent.as_mut() else {
                return;
            };
            let Some(obs) = agent.obs.as_mut() else {
                return;
            };
            obs.now = now;
            obs.lease = lease;
            obs.job = view;
            obs.failsafe = failsafe;
            obs.heard = heard;
            obs.silence = silence;
            obs.death = death;
            obs.watchdog = watchdog;
            obs.settings.stop_margin = margins.stop;
            obs.settings.reset_margin = margins.reset;
            self.observe_members_lease(node);
            let agent = self.nodes[node].agent.as_mut().expect("it decides");
            let obs = agent.obs.as_mut().expect("it has observed");
            let targets = howdah::ha::heartbeat_peers(obs);
            let watched = howdah::ha::watched(obs).map(|leader| leader.name.clone());
            let watched_container = howdah::ha::watched_container(obs).cloned();
            let decision = core(obs, &agent.memory);
            let ailed = agent.memory.cannot_serve().is_some();
            agent.memory = decision.memory;
            agent
                .members_lease
                .grantor
                .close(agent.memory.closed_edition());
            let turned = agent.memory.cannot_serve().is_some() != ailed;
            if let Some(at) = decision.wake_at {
                agent.wake_at = Some(agent.wake_at.map_or(at, |sooner: Moment| sooner.min(at)));
            }
            obs.tried.steps += 1;
            let steps = obs.tried.steps;
            let changed = agent.why != decision.why;
            agent.why = decision.why.clone();
            if turned {
                // Members that asked earlier do not know about this change.
                self.nodes[node].known_since = self.now;
            }
            if changed || decision.step != Step::Rest {
                self.say(|| format!("n{node}: {:?} | {}", brief(&decision.step), decision.why));
                if self.whys.insert(std::mem::discriminant(&decision.why)) {
                    self.reasons.insert(variant(&decision.why));
                }
            }
            if steps > STEPS_MAX {
                self.fail(
                    "rest",
                    format!(
                        "n{node}: the turn does not come to rest: {:?}",
                        decision.step
                    ),
                );
                return;
            }
            if let Why::SteppingDown { .. } = &decision.why {
                invariants::steps_down(self, node);
            }
            self.listen_to(node, targets.into_iter().map(|(name, _)| name).collect());
            self.watch_leader(node, watched);
            self.watch_container(node, watched_container);
            if !self.act(node, decision.step) {
                return;
            }
        }
    }

    /// Carries out a step. Returns `true` if the core should be called again at once.
    pub(super) fn act(&mut self, node: usize, step: Step) -> bool {
        let session = self.nodes[node]
            .agent
            .as_ref()
            .and_then(|agent| agent.held.as_ref())
            .map_or(0, |held| held.session);
        let pg_end =
            (self.nodes[node].pg.server == Server::Up).then_some(Lsn(self.nodes[node].pg.end));
        let op = match &step {
            Step::Rest => {
                if let Some(agent) = self.nodes[node].agent.as_mut() {
                    agent.asked_to_step_down = false;
                }
                self.tend_watchdog(node);
                self.publish(node);
                return false;
            }
            Step::AskPeers { targets } => {
                self.ask(node, targets.clone());
                return false;
            }
            Step::AskFailsafe { targets } => {
                self.ask_failsafe(node, targets);
                return false;
            }
            Step::ReleasePromises => {
                self.free_members(node);
                return true;
            }
            Step::AskToStepDown { target } => {
                self.ask_to_step_down(node, &target.name);
                return true;
            }
            Step::Knock { conn_url } => {
                self.knock(node, conn_url);
                return true;
            }
            Step::Acquire | Step::Adopt | Step::Take | Step::TakeOver if !self.may_try(node) => {
                return true;
            }
            Step::RereadStore => Op::Load { latest: true },
            Step::Renew => Op::Renew {
                session,
                publish: pg_end,
                waypoint: self.waypoint(node).map(Box::new),
            },
            Step::Acquire => Op::Acquire,
            Step::Adopt => Op::Adopt,
            Step::Take => Op::Take,
            Step::TakeOver => Op::TakeOver {
                from: self.taken_from(node),
            },
            Step::CutOff { from } => {
                self.cut_off(node, *from);
                return true;
            }
            Step::EndCut => {
                self.end_cut(node);
                return true;
            }
            Step::Release { publish } => {
                invariants::gives_away(self, node);
                Op::Release {
                    session,
                    publish: *publish,
                }
            }
            Step::HandOver { to, publish } => {
                invariants::gives_away(self, node);
                invariants::hands_over(self, node, to, *publish);
                Op::HandOver {
                    session,
                    to: to.clone(),
                    publish: *publish,
                }
            }
            Step::Write(write) => {
                if let Write::Tenure(tenure) = write {
                    self.sending_tenure(node, tenure);
                }
                self.document(node, write.clone())
            }
            Step::ForgetLease => {
                if let Some(agent) = self.nodes[node].agent.as_mut() {
                    agent.held = None;
                    agent.agreement.until = None;
                    agent.promise_lock.lost();
                }
                return true;
            }
            Step::Start(job) => {
                let paused = self.nodes[node]
                    .agent
                    .as_ref()
                    .is_some_and(|agent| agent.dynamic.pause);
                if let Job::Stop {
                    purpose: StopPurpose::Switchover,
                    ..
                } = job
                {
                    self.nodes[node].comes_back = true;
                }
                if let Job::Replace { because, .. } = job
                    && because.on_request()
                {
                    self.nodes[node].comes_back = true;
                }
                if paused && self.store.dynamic.pause {
                    invariants::begun_in_pause(self, node, job);
                }
                self.start_job(node, job.clone());
                self.promise(node);
                return self.violation.is_none();
            }
            Step::CancelJob => {
                let Node { agent, pg, .. } = &mut self.nodes[node];
                if let Some(agent) = agent.as_mut() {
                    if let Some(job) = agent.job.as_mut() {
                        job.cancelled = true;
                        // A promotion cannot be cancelled once PostgreSQL has been told.
                        let told = job.job == Job::Promote && pg.promoting;
                        if !told {
                            job.end = Some(JobEnd::Cancelled);
                        }
                    }
                    agent.dirty = true;
                }
                return true;
            }
            Step::Kill => {
                self.kill_postgres(node);
                return true;
            }
            Step::Follow(upstream) => {
                invariants::pointed(self, node, upstream);
                let pg = &mut self.nodes[node].pg;
                if *upstream != Upstream::Nobody {
                    pg.mark = None;
                }
                pg.follows = Some(upstream.clone());
                pg.streaming = false;
                self.look_at_server(node);
                return true;
            }
            Step::SetSynchronousNames(names) => {
                self.set_names(node, names.clone());
                return false;
            }
            Step::ArmWatchdog => {
                self.arm(node);
                return true;
            }
            Step::Answer { result } => {
                self.nodes[node].comes_back |=
                    result.is_ok() && self.nodes[node].is_asked_to_start();
                if let Some(agent) = self.nodes[node].agent.as_mut() {
                    agent.requests.remove(0);
                    if let Some(obs) = agent.obs.as_mut() {
                        obs.requests.remove(0);
                    }
                }
                return true;
            }
            Step::Exit { .. } => {
                let back = self.rng.between(500, 4000);
                if !self.store.dynamic.pause
                    && !matches!(self.nodes[node].pg.server, Server::Down { .. })
                {
                    self.say(|| format!("n{node}: the container ends PostgreSQL"));
                }
                self.kill_container(node, back);
                return false;
            }
        };
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.phase = Phase::Acting(step);
        }
        self.send(node, op);
        false
    }

    /// Whether the agent may try for the leader key. The agent checks its failsafe promise again, independently of the core.
    fn may_try(&mut self, node: usize) -> bool {
        let now = self.local(node);
        let alone = self.core_alone;
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return false;
        };
        let may = agent.promise_lock.may_try(now) || alone;
        if let (false, Some(obs)) = (may, agent.obs.as_mut()) {
            obs.tried.acquire = Some(Outcome::Refused);
        }
        may
    }

    pub(super) fn document(&self, node: usize, write: Write) -> Op {
        let seen = self.nodes[node]
            .agent
            .as_ref()
            .and_then(|agent| agent.obs.as_ref())
            .and_then(|obs| obs.cluster().cloned())
            .unwrap_or_default();
        let history = entries(&self.nodes[node].pg.history);
        Op::Write {
            write,
            seen: Box::new(seen),
            history,
        }
    }
}
