//! The simulated agent's loop: the events that wake it, and the start and end of a turn.

use std::sync::Arc;
use std::time::Duration;

use howdah::cluster::{Cluster, Member};
use howdah::ha::Memory;
use howdah::ha::decision::{Job, PeerTarget, Step, Why};
use howdah::ha::observation::{
    Divergence, JobEnd, JobView, LeaseView, Observation, Peer, Request, StandbyNames, Synchronous,
};
use howdah::slots::Retention;
use howdah::types::{Lsn, MemberName, Moment};

use super::failsafe::{Agreement, FailsafeRequest, PromiseLock};
use super::job::Running;
use super::leader_monitor::LeaderMonitor;
use super::lifeline::Lifeline;
use super::members_lease::{Extension, MembersLease};
use super::peer_heartbeat::PeerHeartbeat;
use super::{Event, LOOP_WAIT, TTL, World};
use crate::observation::member;
use crate::store::{Dynamic, Op, Reply};

#[derive(Debug)]
pub(super) enum AgentEvent {
    Boot,
    Timer {
        token: u64,
    },
    Notified,
    Extended(Extension),
    Reply {
        id: u64,
        reply: Box<Reply>,
    },
    Timeout {
        id: u64,
    },
    PeersAt {
        id: u64,
        targets: Vec<PeerTarget>,
        took: u64,
    },
    Peers {
        id: u64,
        peers: Vec<Peer>,
    },
    /// The leader sends, or retries, a failsafe request to a member.
    Question {
        id: u64,
        peer: MemberName,
        attempt: u8,
    },
    /// A leader's failsafe request arrives.
    Asked {
        request: FailsafeRequest,
        id: u64,
    },
    /// A former primary releases this agent from its failsafe promise.
    Released {
        by: MemberName,
        leadership: u64,
    },
    /// A member's answer to a failsafe request arrives.
    Word {
        id: u64,
        peer: MemberName,
        yes: bool,
    },
    /// The leader retries the silent store during a failsafe round.
    Probe {
        id: u64,
    },
    /// The leader sends its next heartbeat to the other members.
    Listen {
        round: u64,
    },
    /// No member has answered the heartbeat.
    Silence {
        round: u64,
    },
    /// The agent stops waiting for the members that it has asked, because none of them answers its heartbeat.
    Alone {
        id: u64,
    },
    /// The agent checks whether its change of `synchronous_standby_names` is in force.
    Names {
        id: u64,
        wanted: String,
    },
    Stage {
        job: u64,
        stage: u8,
    },
}

/// What the agent waits for.
#[derive(Debug)]
pub(super) enum Phase {
    Asleep,
    Loading,
    Acting(Step),
    /// Reading the store after an operation that was not answered.
    LookingAgain,
    SettingNames,
    Asking,
    /// Waiting for the members' failsafe promises.
    Agreeing,
    Publishing,
    Deciding,
}

#[derive(Debug)]
pub(super) struct Held {
    pub(super) session: u64,
    pub(super) sent: Moment,
    pub(super) expires: Moment,
}

#[derive(Debug)]
pub(super) struct Agent {
    pub(super) phase: Phase,
    pub(super) waiting: u64,
    /// The members that the agent has asked for their position.
    pub(super) asked: Vec<MemberName>,
    /// When the agent sent its last request: in true time, and by its own clock.
    pub(super) sent: (Moment, Moment),
    pub(super) session: u64,
    pub(super) memory: Memory,
    pub(super) held: Option<Held>,
    pub(super) heard: Option<Moment>,
    pub(super) last: Option<Arc<Cluster>>,
    pub(super) obs: Option<Box<Observation>>,
    pub(super) job: Option<Running>,
    pub(super) finished: Option<(Job, JobEnd)>,
    pub(super) divergence: Divergence,
    pub(super) requests: Vec<Request>,
    pub(super) stopping: bool,
    pub(super) asked_to_step_down: bool,
    pub(super) dynamic: Dynamic,
    /// The core's last decision about `synchronous_standby_names`.
    pub(super) names: Option<StandbyNames>,
    pub(super) promise_lock: PromiseLock,
    pub(super) agreement: Agreement,
    pub(super) peer_heartbeat: PeerHeartbeat,
    pub(super) leader_monitor: LeaderMonitor,
    pub(super) lifeline: Lifeline,
    pub(super) members_lease: MembersLease,
    /// The members whose slots this agent retains while it leads.
    pub(super) retention: Retention,
    /// The leader's logical slots that the local server lacks.
    pub(super) missing_slots: Vec<String>,
    /// The last request to the store may be answered from the watch's cache.
    pub(super) recent: bool,
    /// When the agent started, by its own clock.
    pub(super) since: Moment,
    pub(super) dirty: bool,
    pub(super) timer: u64,
    pub(super) wake_at: Option<Moment>,
    pub(super) why: Why,
}

impl Agent {
    pub(super) fn new(now: Moment, local: Moment, dynamic: Dynamic) -> Self {
        Agent {
            phase: Phase::Asleep,
            waiting: 0,
            asked: Vec::new(),
            sent: (now, now),
            session: 0,
            memory: Memory::default(),
            held: None,
            heard: None,
            last: None,
            obs: None,
            job: None,
            finished: None,
            divergence: Divergence::Unchecked,
            requests: Vec::new(),
            stopping: false,
            asked_to_step_down: false,
            dynamic,
            names: None,
            promise_lock: PromiseLock::default(),
            agreement: Agreement::default(),
            peer_heartbeat: PeerHeartbeat::default(),
            leader_monitor: LeaderMonitor::default(),
            lifeline: Lifeline::default(),
            members_lease: MembersLease::new(local),
            retention: Retention::default(),
            missing_slots: Vec::new(),
            recent: false,
            since: local,
            dirty: false,
            timer: 0,
            wake_at: None,
            why: Why::NotDecidedYet,
        }
    }

    /// Adopts the `synchronous_standby_names` of a running server after an agent restart. The value stays until the core changes it.
    pub(super) fn adopt_names(&mut self, running: &str) {
        if self.names.is_none() {
            let asynchronous = self.dynamic.synchronous == Synchronous::Off;
            self.names = Some(match running {
                "" if asynchronous => StandbyNames::Configured,
                "" => StandbyNames::Managed(None),
                names => StandbyNames::Managed(Some(names.to_owned())),
            });
        }
    }

    pub(super) fn lease(&self) -> Option<LeaseView> {
        self.held.as_ref().map(|held| LeaseView {
            sent: held.sent,
            expires: held.expires,
        })
    }

    pub(super) fn job_view(&self) -> JobView {
        if let Some(running) = &self.job {
            return JobView::Running {
                job: running.job.clone(),
                since: running.since,
                shut_down_at: running.shut_down_at,
                cancelled: running.cancelled,
            };
        }
        match &self.finished {
            Some((job, end)) => JobView::Finished {
                job: job.clone(),
                end: end.clone(),
            },
            None => JobView::Idle,
        }
    }
}

impl World {
    pub(super) fn agent_event(&mut self, node: usize, what: AgentEvent) {
        match what {
            AgentEvent::Boot => {
                let (local, dynamic) = (self.local(node), self.nodes[node].cached);
                let agent = Agent::new(self.now, local, dynamic);
                self.nodes[node].agent = Some(Box::new(agent));
                self.begin_turn(node);
            }
            AgentEvent::Timer { token } => {
                if self.nodes[node]
                    .agent
                    .as_ref()
                    .is_some_and(|agent| agent.timer == token)
                {
                    self.wake(node);
                }
            }
            AgentEvent::Notified => self.wake(node),
            AgentEvent::Extended(extension) => self.extended(node, &extension),
            AgentEvent::Stage { job, stage } => match self.nodes[node].disk_hangs(self.now) {
                Some(until) if !self.is_stopping(node) => {
                    let incarnation = self.nodes[node].incarnation;
                    let what = AgentEvent::Stage { job, stage };
                    self.moment(
                        until,
                        Event::Agent {
                            node,
                            incarnation,
                            what,
                        },
                    );
                }
                Some(_) | None => self.job_stage(node, job, stage),
            },
            AgentEvent::Reply { id, reply } => {
                if self.is_waiting(node, id) {
                    self.replied(node, Some(reply));
                }
            }
            AgentEvent::Timeout { id } => {
                if self.is_waiting(node, id) {
                    self.replied(node, None);
                }
            }
            AgentEvent::Alone { id } => {
                if self.is_waiting(node, id) {
                    self.alone(node);
                }
            }
            AgentEvent::Names { id, wanted } => {
                if self.is_waiting(node, id) {
                    self.names_seen(node, &wanted);
                }
            }
            AgentEvent::Question { id, peer, attempt } => {
                if self.is_waiting(node, id) {
                    self.question(node, id, &peer, attempt);
                }
            }
            AgentEvent::Asked { request, id } => self.asked(node, request, id),
            AgentEvent::Released { by, leadership } => self.released(node, &by, leadership),
            AgentEvent::Word { id, peer, yes } => {
                if self.is_waiting(node, id) {
                    self.hear_word(node, &peer, yes);
                }
            }
            AgentEvent::Probe { id } => {
                if self.is_waiting(node, id) {
                    self.probe(node, id);
                }
            }
            AgentEvent::Listen { round } => self.listen(node, round),
            AgentEvent::Silence { round } => self.silence(node, round),
            AgentEvent::PeersAt { id, targets, took } => self.poll(node, id, &targets, took),
            AgentEvent::Peers { id, peers } => {
                if self.is_waiting(node, id)
                    && let Some(agent) = self.nodes[node].agent.as_mut()
                {
                    agent.phase = Phase::Deciding;
                    if let Some(obs) = agent.obs.as_mut() {
                        obs.peers = Some(peers);
                    }
                    self.decide(node);
                }
            }
        }
    }

    pub(super) fn is_waiting(&self, node: usize, id: u64) -> bool {
        self.nodes[node]
            .agent
            .as_ref()
            .is_some_and(|agent| agent.waiting == id)
    }

    /// Starts a turn now, or right after the current one. A frozen agent starts it when it resumes.
    pub(crate) fn wake(&mut self, node: usize) {
        if self.frozen(node) {
            let incarnation = self.nodes[node].incarnation;
            let thaw = self.nodes[node].frozen_until;
            self.moment(
                thaw,
                Event::Agent {
                    node,
                    incarnation,
                    what: AgentEvent::Notified,
                },
            );
            return;
        }
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        agent.dirty = true;
        if matches!(agent.phase, Phase::Asleep) {
            self.begin_turn(node);
        }
    }

    pub(super) fn begin_turn(&mut self, node: usize) {
        let cut = self.nodes[node].cut.is_some();
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        agent.dirty = false;
        agent.wake_at = None;
        agent.finished = None;
        agent.obs = None;
        if agent.job.as_ref().is_some_and(|job| job.end.is_some())
            && let Some(Running {
                job,
                end: Some(end),
                ..
            }) = agent.job.take()
        {
            agent.finished = Some((job, end));
        }
        agent.phase = Phase::Loading;
        let led = agent
            .last
            .as_ref()
            .is_some_and(|cluster| !cluster.is_unlocked());
        let has_leader_container_ended = agent.lifeline.death.is_some();
        let alarmed = cut || agent.leader_monitor.silence().is_some() || has_leader_container_ended;
        let latest = (agent.held.is_none() && !led) || agent.peer_heartbeat.silent || alarmed;
        self.send(node, Op::Load { latest });
    }

    /// Returns when the agent must begin to stop PostgreSQL unless the lease is renewed, by the node's clock.
    pub(super) fn act_by(&self, node: usize) -> Option<Moment> {
        let held = self.nodes[node].agent.as_ref()?.held.as_ref()?;
        let margin = self.stop_margin(node);
        Some(Moment(held.expires.0.saturating_sub(margin)))
    }

    /// Ends the turn: maintains the slots, publishes the member document, and then sleeps.
    pub(super) fn publish(&mut self, node: usize) {
        self.keep_slots(node);
        let slots = self.slots_to_tell(node);
        let n = &self.nodes[node];
        let Some(agent) = n.agent.as_ref() else {
            return;
        };
        let known = agent
            .obs
            .as_ref()
            .is_some_and(|obs| obs.cluster().is_some());
        if !known {
            self.sleep(node);
            return;
        }
        let timeline = n.pg.position().and_then(|position| position.timeline());
        let role = self.role(node, agent);
        let member = member(
            &n.name,
            role,
            n.state(),
            timeline,
            n.tags.clone(),
            Lsn(n.pg.end),
        );
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.phase = Phase::Publishing;
        }
        let memory = self.nodes[node].agent.as_ref().map(|agent| &agent.memory);
        let member = Box::new(Member {
            wal_link: memory.map(Memory::published_wal_link).unwrap_or_default(),
            cannot_serve: memory.and_then(Memory::cannot_serve),
            ..member
        });
        self.send(node, Op::PutMember { member, slots });
    }

    pub(super) fn sleep(&mut self, node: usize) {
        self.promise(node);
        let (now, act_by) = (self.local(node), self.act_by(node));
        self.order += 1;
        let token = self.order;
        let incarnation = self.nodes[node].incarnation;
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        agent.phase = Phase::Asleep;
        agent.waiting = 0;
        agent.timer = token;
        let finished = agent.job.as_ref().is_some_and(|job| job.end.is_some());
        if agent.dirty || finished {
            self.begin_turn(node);
            return;
        }
        let mut until = now + howdah::lease::renewal_interval(TTL, LOOP_WAIT);
        if let Some(at) = agent.wake_at {
            until = until.min(at.max(now + Duration::from_millis(1)));
        }
        if let Some(act_by) = act_by.filter(|at| *at > now) {
            until = until.min(act_by);
        }
        self.local_moment(
            node,
            until,
            Event::Agent {
                node,
                incarnation,
                what: AgentEvent::Timer { token },
            },
        );
    }
}
