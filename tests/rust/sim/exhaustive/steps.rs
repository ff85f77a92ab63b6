//! The effect of each step of the core on the model. The search copies its states, which a running agent does not allow, so it tests the core alone.

use std::sync::Arc;

use howdah_core::cluster::{History, HistoryEntry, Leader, SyncState};
use howdah_core::ha::decision::{Job, Step, Why, Write};
use howdah_core::ha::observation::{
    Divergence, JobEnd, Observation, Outcome, Peer, PeerAnswer, StandbyNames, StoreView, Upstream,
};

use super::{Fate, MOMENT, Model, index, name};
use crate::store::entries;
use crate::world::Core;

impl Model {
    /// Runs one step of a node's turn. Returns `false` when the turn is over.
    pub(super) fn step(&mut self, node: usize, fate: Fate, core: Core) -> bool {
        let mut obs = match self.nodes[node].turn.take() {
            Some(obs) => *obs,
            None => self.observe(node),
        };
        self.nodes[node].finished = None;
        (obs.now, obs.lease) = (self.now, self.lease(node));
        let decision = core(&obs, &self.nodes[node].memory);
        self.nodes[node].memory = decision.memory;
        obs.tried.steps += 1;
        // The node only waits for the setting to take effect. Advancing time here saves one event of search depth.
        if decision.why == Why::NamesNotInForce
            && self.nodes[node].pg.names == self.nodes[node].pg.names_on_disk
        {
            self.now = self.now + MOMENT;
            self.nodes[node].turn = Some(Box::new(obs));
            return true;
        }
        if obs.tried.steps > 24 {
            self.broken = Some(format!("the turn of n{node} does not come to rest"));
            return false;
        }
        if !self.act(node, decision.step, fate, &mut obs) {
            return false;
        }
        self.nodes[node].turn = Some(Box::new(obs));
        true
    }

    /// Runs steps until one is observable by other nodes, or the turn ends.
    pub(super) fn advance(&mut self, node: usize, fate: Fate, core: Core) {
        self.noticed = false;
        while self.step(node, fate, core) && !self.noticed {}
        self.noticed = false;
    }

    fn act(&mut self, node: usize, step: Step, fate: Fate, obs: &mut Observation) -> bool {
        self.noticed = match &step {
            // Only the next promotion reads a reservation, so it is no event of its own.
            Step::Write(Write::Primaries(_)) => false,
            Step::Acquire
            | Step::Adopt
            | Step::Take
            | Step::Release { .. }
            | Step::HandOver { .. }
            | Step::TakeOver
            | Step::StopReceiving { .. }
            | Step::ResumeReceiving
            | Step::Write(_) => true,
            Step::SetSynchronousNames(_) => self.nodes[node].pg.accepts_writes(),
            _ => false,
        };
        match step {
            Step::Rest | Step::Exit { .. } => return false,
            Step::AskPeers { targets } => {
                obs.peers = Some(
                    targets
                        .into_iter()
                        .map(|asked| Peer {
                            answer: index(&asked.name).and_then(|peer| self.answer(peer)),
                            name: asked.name,
                            state: None,
                            error: None,
                        })
                        .collect(),
                );
                return true;
            }
            Step::Renew => {
                let mine = self.cluster.is_led_by(&name(node));
                obs.tried.renew = Some(if mine {
                    self.nodes[node].lease = Some(self.now);
                    Outcome::Done
                } else {
                    Outcome::Refused
                });
            }
            Step::Acquire | Step::Adopt | Step::Take => {
                let free = self.cluster.leader.is_none() || self.cluster.is_led_by(&name(node));
                if free {
                    self.lead(node);
                }
                let outcome = if free {
                    Outcome::Done
                } else {
                    Outcome::Refused
                };
                (obs.tried.acquire, obs.tried.renew) = (Some(outcome), Some(outcome));
            }
            Step::TakeOver => {
                let seen = obs.cluster().and_then(|cluster| cluster.leader.clone());
                let same = seen.is_some() && seen == self.cluster.leader;
                obs.tried.acquire = Some(if same {
                    self.lead(node);
                    Outcome::Done
                } else {
                    Outcome::Refused
                });
                obs.tried.renew = obs.tried.acquire;
            }
            Step::StopReceiving { from } => {
                let n = &mut self.nodes[node];
                (n.receive_stop, n.pg.follows, n.pg.streaming) =
                    (Some(from), Some(Upstream::Nobody), false);
                (obs.tried.stop_receiving, obs.peers) = (Some(Outcome::Done), None);
                self.look_at_server(node, obs);
            }
            Step::ResumeReceiving => {
                self.nodes[node].receive_stop = None;
                self.look_at_server(node, obs);
            }
            Step::Release { .. } | Step::HandOver { .. } => {
                if self.cluster.is_led_by(&name(node)) {
                    self.cluster.leader = None;
                }
                self.nodes[node].lease = None;
                obs.tried.release = Some(Outcome::Done);
            }
            Step::ForgetLease => self.nodes[node].lease = None,
            Step::Write(write) => obs.tried.write = Some(self.write(node, write, fate)),
            Step::SetSynchronousNames(names) => {
                let text = match &names {
                    StandbyNames::Managed(Some(text)) => text.clone(),
                    StandbyNames::Managed(None) | StandbyNames::Configured => String::new(),
                };
                let n = &mut self.nodes[node];
                (n.pg.names, n.set) = (text.clone(), Some(names));
                n.pg.names_on_disk = text;
                obs.tried.names = Some(Outcome::Done);
                self.look_at_server(node, obs);
            }
            Step::Follow(upstream) => {
                self.nodes[node].pg.follows = Some(upstream);
                self.look_at_server(node, obs);
            }
            Step::Start(job) => {
                self.work(node, &job);
                self.nodes[node].finished = Some((job, JobEnd::Done));
                return false;
            }
            Step::RereadStore
            | Step::AskFailsafe { .. }
            | Step::ReleasePromises
            | Step::AskToStepDown { .. }
            | Step::ProbePrimary { .. }
            | Step::CallRoll
            | Step::CancelJob
            | Step::Kill
            | Step::ArmWatchdog
            | Step::Answer { .. } => {}
        }
        obs.store = StoreView::Fresh(Arc::new(self.snapshot()));
        true
    }

    /// Gives the leader key and a new lease to `node`.
    pub(super) fn lead(&mut self, node: usize) {
        let revision = self.next_revision();
        self.cluster.leader = Some(Leader {
            name: name(node),
            revision,
            session: Some(revision.0.to_string()),
        });
        self.nodes[node].lease = Some(self.now);
    }

    fn answer(&self, node: usize) -> Option<PeerAnswer> {
        let n = &self.nodes[node];
        let position = n.pg.position().filter(|_| n.alive && !n.frozen)?;
        Some(PeerAnswer {
            in_recovery: n.pg.recovery,
            lsn: position.lsn(),
            timeline: position.timeline(),
            system_id: None,
            tags: howdah_core::cluster::Tags::default(),
            watchdog_failed: false,
            unreplayed: 0,
            lacking_slots: None,
            logical_slots: None,
            lacks_locale: None,
            is_missorted: None,
            cannot_serve: false,
            replaying: false,
            streaming: self.streams(node).is_some(),
            wal_link: n.memory.wal_link(),
            suspects: n.memory.suspects().cloned(),
            grant: None,
            received: n.memory.received().cloned(),
        })
    }

    fn write(&mut self, node: usize, write: Write, fate: Fate) -> Outcome {
        match write {
            Write::Sync(sync) => match fate {
                Fate::Answered if self.store_sync(sync.clone()) => Outcome::Done,
                Fate::Answered => Outcome::Refused,
                Fate::AnswerLost => {
                    self.store_sync(sync);
                    Outcome::Unknown
                }
                Fate::Late => {
                    self.late = Some(sync);
                    Outcome::Unknown
                }
            },
            Write::History => {
                let mut entries: Vec<HistoryEntry> = entries(&self.nodes[node].pg.history);
                if let Some(last) = entries.last_mut() {
                    last.timestamp = Some("now".to_owned());
                    last.new_leader = Some(name(node));
                }
                self.cluster.history = Some(History { entries });
                Outcome::Done
            }
            Write::Primaries(primaries) => {
                self.cluster.primaries = *primaries;
                Outcome::Done
            }
            Write::DropSync => {
                self.cluster.sync = SyncState::default();
                Outcome::Done
            }
            Write::LockInitialize
            | Write::Initialize(_)
            | Write::RecordUpgrade(_)
            | Write::UnlockInitialize(_)
            | Write::Config
            | Write::ClearFailover
            | Write::FailoverWithoutLeader
            | Write::Status(_)
            | Write::Tenure(_)
            | Write::Failsafe(_) => Outcome::Done,
        }
    }

    /// Runs a job to completion at once. The random runs cover events in the middle of a job.
    fn work(&mut self, node: usize, job: &Job) {
        let now = self.now;
        let branch = self.next_revision().0;
        let reserved = self.nodes[node].memory.reserved_timeline();
        let pg = &mut self.nodes[node].pg;
        match job {
            Job::Promote => {
                pg.reserved = reserved.map_or(0, |it| it.0);
                pg.open_timeline(branch);
                self.promoted(node);
            }
            Job::StartPrimary { .. } | Job::Restart { .. } => {
                pg.begin_start(now);
                pg.ready();
            }
            Job::StartStandby { of } | Job::RestartToFollow { of } => {
                (pg.standby_signal, pg.follows) = (true, Some(of.clone()));
                pg.begin_start(now);
                pg.ready();
            }
            Job::Stop { .. } => pg.shut_down(),
            Job::CrashRecovery => pg.shut_down(),
            Job::CheckDivergence { with } => {
                if let Upstream::Member { name, .. } = with
                    && let Some(source) = index(name)
                    && let Some(of) = with.source()
                {
                    let prefix = self.nodes[node].pg.is_prefix_of(&self.nodes[source].pg);
                    self.nodes[node].divergence = if prefix {
                        Divergence::Prefix { of }
                    } else {
                        Divergence::Diverged {
                            from: of,
                            detail: "forked".to_owned(),
                            is_rewindable: true,
                        }
                    };
                }
            }
            Job::Rewind { from } | Job::Clone { from } | Job::Replace { from, .. } => {
                if let Upstream::Member { name, .. } = from
                    && let Some(source) = index(name)
                {
                    let copy = self.nodes[source].pg.clone();
                    self.nodes[node].pg.copy_of(&copy, from.clone());
                    self.nodes[node].divergence = Divergence::Unchecked;
                }
            }
            Job::Bootstrap | Job::CopySlots { .. } => {}
        }
    }
}
