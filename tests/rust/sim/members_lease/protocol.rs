//! Tests the protocol of the members' lease in isolation, under far worse conditions than the cluster simulation creates. The leader lists any
//! members at any time, messages take many seconds, and agents restart often. The members run the real core, and both sides keep the real records.
//!
//! The invariant: a leader whose `tenure` is revoked has been frozen, even if its init ran late, and stays frozen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use howdah_core::cluster::{Cluster, Grant, Leader, Tags, Tenure, WalLink};
use howdah_core::ha::decision::Write;
use howdah_core::ha::ledger::{Grantor, Holder, Limit};
use howdah_core::ha::observation::{Peer, PeerAnswer, Position, Process, StoreView};
use howdah_core::ha::{Memory, Observation, Step, decide};
use howdah_core::lease::{FREEZE_LEAD, MIN_SILENCE_FAILOVER_TIMEOUT};
use howdah_core::types::{Lsn, MemberName, Moment, PgState, Revision, Role};

use crate::observation;
use crate::rng::Rng;
use crate::store::Dynamic;
use crate::world::World;

const TICK: Duration = Duration::from_millis(250);
const TICKS: u64 = 400;
const SEEDS: u64 = 3000;
const INIT_IS_LATE: Duration = Duration::from_millis(2600);
const MEMBERS: [usize; 2] = [0, 1];
const LEADER: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Planted {
    RestartForgetsClosedGenerations,
    RestartClaimsLongSilence,
    ClosedGenerationsAreExtended,
    OneMemberIsEnough,
    AnswerCountsFromArrival,
    RevokesWithoutRevision,
    WaitsOnlyForTheTerm,
    UnansweredWriteDoesNotCount,
    WriteCountsBeforeItIsConfirmed,
    NewAgentLiftsTheLimit,
}

enum Message {
    Request {
        to: usize,
        generation: u64,
        sent: Moment,
    },
    Answer {
        by: usize,
        generation: u64,
        sent: Moment,
        grant: Grant,
    },
    Write {
        tenure: Tenure,
        on: Option<Revision>,
        sent: Moment,
    },
    Written {
        tenure: Tenure,
        sent: Moment,
    },
}

struct Model {
    planted: Option<Planted>,
    rng: Rng,
    now: Moment,
    /// The template for each member's observation. The name, the store, the time and the grants are filled in for each decision.
    standby: Observation,
    cluster: Arc<Cluster>,
    holder: Holder,
    /// When the leader's agent started. `awaited` is when it sent the write that it is waiting for.
    started: Moment,
    awaited: Option<Moment>,
    freeze_at: Option<Moment>,
    members: [(Grantor, Memory); 2],
    is_cut: [bool; 2],
    messages: BTreeMap<Moment, Vec<Message>>,
}

fn name(node: usize) -> MemberName {
    MemberName::new(format!("n{node}")).unwrap()
}

impl Model {
    fn new(seed: u64, planted: Option<Planted>) -> Model {
        let now = Moment(Duration::from_secs(100));
        let mut world = World::calm(0, 0, Dynamic::PLAIN);
        super::switch_on(&mut world);
        let mut standby = observation::plain(name(0), now, Dynamic::PLAIN, world.allowed);
        standby.postgres.process = Process::Up;
        standby.postgres.position = Some(Position::Standby {
            timeline: None,
            received: Lsn::ZERO,
            replayed: Lsn::ZERO,
            replication: None,
        });
        let member = |node| {
            let (name, tags) = (name(node), Tags::default());
            let it =
                observation::member(&name, Role::Replica, PgState::Running, None, tags, Lsn(0));
            (name, it)
        };
        let cluster = Cluster {
            leader: Some(Leader {
                name: name(LEADER),
                revision: Revision(1),
                session: None,
            }),
            members: (0..=LEADER).map(member).collect(),
            ..Cluster::default()
        };
        Model {
            planted,
            rng: Rng::new(seed),
            now,
            standby,
            cluster: Arc::new(cluster),
            holder: Holder::default(),
            started: now,
            awaited: None,
            freeze_at: None,
            members: MEMBERS.map(|_| (Grantor::new(now), Memory::default())),
            is_cut: [false; 2],
            messages: BTreeMap::new(),
        }
    }

    fn has(&self, fault: Planted) -> bool {
        self.planted == Some(fault)
    }

    fn is_revoked(&self) -> bool {
        self.cluster.tenure.iter().any(|it| it.revoked.is_some())
    }

    /// Runs the model. Returns `None` if the lease was never revoked, and otherwise whether the invariant held.
    fn run(mut self) -> Option<bool> {
        for _ in 0..TICKS {
            self.now = self.now + TICK;
            for message in self.messages.remove(&self.now).unwrap_or_default() {
                self.deliver(message);
            }
            self.lead();
            for member in MEMBERS {
                self.follow(member);
            }
            let runs = self.freeze_at.is_none_or(|at| self.now < at + INIT_IS_LATE);
            if runs && self.is_revoked() {
                return Some(false);
            }
        }
        self.is_revoked().then_some(true)
    }

    fn send(&mut self, message: Message) {
        let ticks = match self.rng.below(10) {
            0 => return,
            1 | 2 => self.rng.between(2, 40),
            _ => 1,
        };
        let arrival = self.now + TICK * u32::try_from(ticks).unwrap();
        self.messages.entry(arrival).or_default().push(message);
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Request {
                to,
                generation,
                sent,
            } => {
                if let Some(grant) = self.members[to].0.answer(generation, self.now) {
                    self.send(Message::Answer {
                        by: to,
                        generation,
                        sent,
                        grant,
                    });
                }
            }
            Message::Answer {
                by,
                generation,
                mut sent,
                mut grant,
            } if sent >= self.started => {
                match self.planted {
                    Some(Planted::AnswerCountsFromArrival) => sent = self.now,
                    Some(Planted::ClosedGenerationsAreExtended) => grant.closed = 0,
                    _ => {}
                }
                self.holder.answered(&name(by), generation, sent, grant);
            }
            Message::Write { tenure, on, sent } => {
                let revokes = tenure.revoked.is_some();
                let revision = self.cluster.tenure_revision;
                if on != revision && !(revokes && self.has(Planted::RevokesWithoutRevision)) {
                    return;
                }
                let cluster = Arc::make_mut(&mut self.cluster);
                cluster.tenure_revision = Some(Revision(revision.map_or(1, |it| it.0 + 1)));
                cluster.tenure = Some(tenure.clone());
                if !revokes {
                    self.send(Message::Written { tenure, sent });
                }
            }
            Message::Written { tenure, sent } if self.awaited == Some(sent) => {
                if self.has(Planted::UnansweredWriteDoesNotCount) {
                    self.holder.sending(&tenure, sent);
                }
                self.holder.written(tenure, sent);
            }
            Message::Answer { .. } | Message::Written { .. } => {}
        }
    }

    fn lead(&mut self) {
        let sent = self.now;
        if self.rng.per_mille(40) && !self.is_revoked() {
            self.publish();
        }
        if let Some(generation) = self.holder.confirmed().map(|it| it.generation) {
            for to in MEMBERS {
                self.is_cut[to] ^= self.rng.per_mille(25);
                if !self.is_cut[to] && self.rng.per_mille(400) {
                    self.send(Message::Request {
                        to,
                        generation,
                        sent,
                    });
                }
            }
        }
        match self.holder.limit() {
            Limit::Inherited if !self.has(Planted::NewAgentLiftsTheLimit) => {}
            Limit::Inherited | Limit::Unlimited => self.freeze_at = None,
            Limit::Until(at) => self.freeze_at = Some(at),
        }
        if self.rng.per_mille(3) {
            (self.holder, self.started, self.awaited) = (Holder::default(), sent + TICK, None);
        }
    }

    /// Writes any list and any timeout. As in the core, an agent's first generation lists nobody.
    fn publish(&mut self) {
        let (sent, on) = (self.now, self.cluster.tenure_revision);
        let is_first = self.holder.confirmed().is_none();
        let listed = MEMBERS
            .into_iter()
            .filter(|_| !is_first && self.rng.per_mille(650));
        let tenure = Tenure {
            leader: name(LEADER),
            session: None,
            instance: None,
            heard_by: listed.map(name).collect(),
            generation: self
                .cluster
                .tenure
                .as_ref()
                .map_or(1, |it| it.generation + 1),
            timeout: MIN_SILENCE_FAILOVER_TIMEOUT * if self.rng.per_mille(200) { 2 } else { 1 },
            revoked: None,
        };
        if !self.has(Planted::UnansweredWriteDoesNotCount) {
            self.holder.sending(&tenure, sent);
        }
        if self.has(Planted::WriteCountsBeforeItIsConfirmed) {
            self.holder.written(tenure.clone(), sent);
        }
        self.awaited = Some(sent);
        self.send(Message::Write { tenure, on, sent });
    }

    fn report(&self, member: usize) -> Option<Grant> {
        let mut grant = self.members[member].0.report(self.now)?;
        if self.has(Planted::WaitsOnlyForTheTerm) {
            grant.age += FREEZE_LEAD;
        }
        Some(grant)
    }

    fn follow(&mut self, member: usize) {
        if self.rng.per_mille(10) {
            let long_ago = self.has(Planted::RestartClaimsLongSilence);
            let since = if long_ago {
                Moment(Duration::ZERO)
            } else {
                self.now
            };
            self.members[member] = (Grantor::new(since), Memory::default());
        }
        let other = 1 - member;
        let speaker = if self.has(Planted::OneMemberIsEnough) {
            member
        } else {
            other
        };
        let obs = Observation {
            me: name(member),
            now: self.now,
            store: StoreView::Fresh(Arc::clone(&self.cluster)),
            grant: self.report(member),
            peers: Some(vec![peer(other, self.report(speaker))]),
            ..self.standby.clone()
        };
        let forgets = self.has(Planted::RestartForgetsClosedGenerations);
        let (grantor, memory) = &mut self.members[member];
        let before = memory.closed_generation();
        let decision = decide(&obs, memory);
        *memory = decision.memory;
        let closed = memory.closed_generation();
        let is_from_start = before.is_none() || before == closed;
        grantor.close(if forgets && is_from_start {
            Some(0)
        } else {
            closed
        });
        if let Step::Write(Write::Tenure(tenure)) = decision.step {
            let (sent, on) = (self.now, self.cluster.tenure_revision);
            self.send(Message::Write { tenure, on, sent });
        }
    }
}

fn peer(node: usize, grant: Option<Grant>) -> Peer {
    let answer = PeerAnswer {
        in_recovery: true,
        lsn: Lsn::ZERO,
        timeline: None,
        system_id: None,
        tags: Tags::default(),
        watchdog_failed: false,
        unreplayed: 0,
        lacking_slots: None,
        logical_slots: None,
        lacks_locale: None,
        is_missorted: None,
        cannot_serve: false,
        replaying: false,
        streaming: false,
        wal_link: WalLink::Unknown,
        suspects: None,
        received: None,
        grant,
    };
    Peer {
        answer: Some(answer),
        ..Peer::silent(name(node))
    }
}

#[test]
fn a_revoked_leader_is_frozen_and_stays_so() {
    let (mut revoked, seeds) = (0, crate::seeds().clamp(crate::SEEDS, SEEDS));
    for seed in 0..seeds {
        let kept = Model::new(seed, None).run();
        assert_ne!(kept, Some(false), "seed {seed}");
        revoked += u64::from(kept.is_some());
    }
    assert!(revoked > seeds / 4, "only {revoked} leases were revoked");
}

#[test]
fn each_planted_fault_is_found() {
    for fault in [
        Planted::RestartForgetsClosedGenerations,
        Planted::RestartClaimsLongSilence,
        Planted::ClosedGenerationsAreExtended,
        Planted::OneMemberIsEnough,
        Planted::AnswerCountsFromArrival,
        Planted::RevokesWithoutRevision,
        Planted::WaitsOnlyForTheTerm,
        Planted::UnansweredWriteDoesNotCount,
        Planted::WriteCountsBeforeItIsConfirmed,
        Planted::NewAgentLiftsTheLimit,
    ] {
        let breaks = |seed| Model::new(seed, Some(fault)).run() == Some(false);
        assert!((0..SEEDS).any(breaks), "{fault:?} is not found");
    }
}
