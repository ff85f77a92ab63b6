//! A model of a synchronous cluster whose members call `decide`.

use super::*;
use crate::tunables::Tunables;

/// A small seeded random number generator (xorshift64*).
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let bits = self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33;
        usize::try_from(bits).unwrap() % bound
    }

    pub(super) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

pub(super) struct World {
    pub(super) random: Random,
    pub(super) now: Moment,
    pub(super) positions: Vec<u64>,
    /// The standbys that are connected to the primary.
    pub(super) streaming: BTreeSet<usize>,
    pub(super) primary: usize,
    /// The primary's `synchronous_standby_names` in force. `set` is the value last written.
    pub(super) names: String,
    pub(super) set: Option<StandbyNames>,
    pub(super) sync: SyncState,
    /// An unanswered write that has not taken effect yet.
    pub(super) delayed: Option<SyncState>,
    pub(super) acknowledged: u64,
    pub(super) mode: Synchronous,
    pub(super) memory: Memory,
    pub(super) elections: usize,
    /// Whether random failures are injected after steps.
    pub(super) faults: bool,
    /// No member can be elected any more.
    pub(super) leaderless: bool,
    /// The primary's checkpointer is busy.
    pub(super) checkpointing: bool,
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        let mut random = Random::new(seed);
        let count = 2 + random.below(4);
        World {
            now: Moment(Duration::from_secs(1000)),
            positions: vec![10; count],
            streaming: BTreeSet::new(),
            primary: 0,
            names: String::new(),
            set: None,
            sync: SyncState::default(),
            delayed: None,
            acknowledged: 0,
            mode: Synchronous::Quorum {
                strict: false,
                count: 1,
            },
            memory: Memory::default(),
            elections: 0,
            faults: true,
            leaderless: false,
            checkpointing: false,
            random,
        }
    }

    pub(super) fn required(&self) -> (usize, Nodes) {
        required(names::parse(&self.names).as_ref())
    }

    /// Advances the position up to which commits have been acknowledged to clients.
    pub(super) fn acknowledge(&mut self) {
        let (needed, listed) = self.required();
        let mut confirmed: Vec<u64> = (0..self.positions.len())
            .filter(|index| {
                listed.contains(&Node::from(&name(*index))) && self.streaming.contains(index)
            })
            .map(|index| self.positions[index])
            .collect();
        confirmed.sort_unstable_by(|a, b| b.cmp(a));
        let all = self.positions[self.primary];
        let told = match needed {
            0 => all,
            n => confirmed.get(n - 1).copied().unwrap_or(0),
        };
        self.acknowledged = self.acknowledged.max(told);
    }

    pub(super) fn work(&mut self) {
        if !self.random.one_in(3) {
            self.positions[self.primary] += 1;
        }
        for index in 0..self.positions.len() {
            if self.streaming.contains(&index) && self.random.one_in(3) {
                let behind = self.positions[self.primary].saturating_sub(self.positions[index]);
                let step = self.random.below(usize::try_from(behind).unwrap() + 1);
                self.positions[index] += u64::try_from(step).unwrap();
            }
        }
        self.acknowledge();
    }

    pub(super) fn cluster(&self, leader: Option<usize>) -> Cluster {
        let mut cluster = base_cluster(self.positions.len());
        cluster.leader = leader.map(|index| Leader {
            name: name(index),
            revision: Revision(1),
            session: None,
        });
        cluster.sync = self.sync.clone();
        cluster
    }

    pub(super) fn observation(&self, me: usize, leader: Option<usize>) -> Observation {
        let mut obs = base_observation(me, self.cluster(leader));
        obs.now = self.now;
        obs.settings.synchronous = self.mode;
        if leader == Some(me) {
            obs.lease = Some(LeaseView {
                sent: self.now,
                expires: self.now + Duration::from_secs(30),
            });
        }
        obs
    }

    pub(super) fn primary_observation(&self) -> Observation {
        let mut obs = self.observation(self.primary, Some(self.primary));
        let at = Lsn(self.positions[self.primary]);
        let (needed, listed) = self.required();
        let any = self.names.starts_with("ANY");
        obs.postgres.role = Role::Primary;
        obs.postgres.standby_configured = false;
        obs.postgres.position = Some(Position::Primary {
            timeline: Timeline(1),
            lsn: at,
        });
        obs.postgres.standby_names = self.set.clone();
        obs.postgres.replication = Some(Replication {
            at: self.now,
            names: self.names.clone(),
            acknowledged: Acknowledged::Flushed,
            standbys: self
                .streaming
                .iter()
                .map(|index| {
                    let lsn = Some(Lsn(self.positions[*index]));
                    let named = listed.contains(&Node::from(&name(*index)));
                    Connection {
                        name: name(*index).as_str().to_uppercase(),
                        streaming: true,
                        standing: match (named && needed > 0, any) {
                            (true, true) => SenderSyncState::Quorum,
                            (true, false) => SenderSyncState::Sync,
                            (false, _) => SenderSyncState::Async,
                        },
                        written: lsn,
                        flushed: lsn,
                        replayed: lsn,
                    }
                })
                .collect(),
            checkpointing: self.checkpointing,
        });
        obs
    }

    pub(super) fn write(&mut self, sync: SyncState) -> Outcome {
        if sync.revision != self.sync.revision {
            return Outcome::Refused;
        }
        // The first write never fails here, because there is no guarantee to break before it.
        if self.faults && sync.revision.is_some() && self.random.one_in(8) {
            if self.random.one_in(2) {
                self.store(sync);
            } else {
                self.delayed = Some(sync);
            }
            return Outcome::Unknown;
        }
        self.store(sync);
        Outcome::Done
    }

    pub(super) fn store(&mut self, mut sync: SyncState) {
        sync.revision = Some(Revision(
            self.sync.revision.map_or(1, |revision| revision.0 + 1),
        ));
        self.sync = sync;
    }

    pub(super) fn deliver(&mut self) {
        if let Some(sync) = self.delayed.take()
            && sync.revision == self.sync.revision
        {
            self.store(sync);
        }
    }

    /// Runs one turn on the primary, whose agent may die after any step.
    pub(super) fn turn(&mut self) {
        self.now = self.now + Duration::from_millis(120);
        let (mut tried, mut peers) = (Tried::default(), None);
        for _ in 0..24 {
            let mut obs = self.primary_observation();
            obs.peers.clone_from(&peers);
            obs.tried = tried;
            let Decision {
                step, memory, why, ..
            } = decide(&obs, &self.memory);
            self.memory = memory;
            match step {
                Step::Rest => return,
                Step::AskPeers { targets } => {
                    peers = Some(
                        targets
                            .into_iter()
                            .map(|it| Peer::silent(it.name))
                            .collect(),
                    )
                }
                Step::Renew => tried.renew = Some(Outcome::Done),
                Step::Write(Write::Sync(sync)) => tried.write = Some(self.write(sync)),
                Step::SetSynchronousNames(names) => {
                    assert_eq!(
                        tried.renew,
                        Some(Outcome::Done),
                        "not under a confirmed lease"
                    );
                    let StandbyNames::Managed(text) = &names else {
                        panic!("{names:?}")
                    };
                    self.names = text.clone().unwrap_or_default();
                    self.set = Some(names);
                    tried.names = Some(Outcome::Done);
                }
                other => panic!("{other:?}: {why}"),
            }
            self.check();
            self.work();
            if self.faults && self.random.one_in(6) {
                // The agent is restarted.
                self.memory = Memory::default();
                return;
            }
        }
        panic!("the turn does not end: {:?} {:?}", self.sync, self.names);
    }

    pub(super) fn check(&self) {
        let (needed, listed) = self.required();
        if let Some(leader) = &self.sync.leader {
            let state = State {
                me: Node::from(&name(self.primary)),
                leader: Node::from(leader),
                quorum: usize::try_from(self.sync.quorum).unwrap(),
                voters: self.sync.standbys.iter().map(Node::from).collect(),
                needed,
                listed,
            };
            let nobody = state.listed.is_empty() && state.needed > 0;
            assert!(nobody || meets(&state), "{state:?}");
        }
    }

    /// Holds an election among the reachable members after the primary is lost. Returns `true` if there is a new leader.
    pub(super) fn elect(&mut self) -> bool {
        let reachable: Vec<usize> = (0..self.positions.len())
            .filter(|index| {
                if *index == self.primary {
                    self.random.one_in(3)
                } else {
                    !self.random.one_in(4)
                }
            })
            .collect();
        let mut order = reachable.clone();
        for index in (1..order.len()).rev() {
            order.swap(index, self.random.below(index + 1));
        }
        for candidate in order {
            if self.wins(candidate, &reachable) {
                if self.sync.leader.is_none() {
                    // The cluster is not synchronous yet, so commits may be lost.
                    self.acknowledged = self.acknowledged.min(self.positions[candidate]);
                }
                assert!(
                    self.positions[candidate] >= self.acknowledged,
                    "{candidate} of {reachable:?} leads at {} though {} was acknowledged: {:?}, {:?}, {:?}",
                    self.positions[candidate],
                    self.acknowledged,
                    self.sync,
                    self.names,
                    self.positions
                );
                self.elections += 1;
                return self.promote(candidate) || self.elect_again();
            }
        }
        false
    }

    /// Repeats the election after the winner died before its promotion. The old primary has lost its key.
    pub(super) fn elect_again(&mut self) -> bool {
        for _ in 0..20 {
            if self.elect() {
                return true;
            }
        }
        self.leaderless = true;
        false
    }

    pub(super) fn standby_observation(&self, me: usize, leader: Option<usize>) -> Observation {
        let mut obs = self.observation(me, leader);
        obs.postgres.position = Some(Position::Standby {
            timeline: Some(Timeline(1)),
            received: Lsn(self.positions[me]),
            replayed: Lsn(self.positions[me]),
            replication: None,
        });
        obs
    }

    pub(super) fn wins(&mut self, candidate: usize, reachable: &[usize]) -> bool {
        let mut obs = self.standby_observation(candidate, None);
        let mut memory = Memory::default();
        loop {
            let decision = decide(&obs, &memory);
            memory = decision.memory;
            match decision.step {
                Step::Rest => match decision.why {
                    Why::AwaitingVoter { until, .. } => obs.now = until,
                    _ => return false,
                },
                Step::Acquire => return true,
                Step::AskPeers { targets } => {
                    obs.peers = Some(
                        targets
                            .into_iter()
                            .map(|asked| {
                                let answer = reachable
                                    .iter()
                                    .find(|index| name(**index) == asked.name)
                                    .map(|index| answer(self.positions[*index]));
                                Peer {
                                    name: asked.name,
                                    answer,
                                    state: None,
                                    error: None,
                                }
                            })
                            .collect(),
                    );
                }
                other => panic!("{other:?}"),
            }
        }
    }

    pub(super) fn promote(&mut self, winner: usize) -> bool {
        let mut memory = Memory::default();
        let mut tried = Tried {
            acquire: Some(Outcome::Done),
            renew: Some(Outcome::Done),
            ..Tried::default()
        };
        let (mut set, mut reserved) = (None, crate::cluster::Primaries::default());
        loop {
            let mut obs = self.standby_observation(winner, Some(winner));
            if let StoreView::Fresh(cluster) = &mut obs.store {
                Arc::make_mut(cluster).primaries = reserved.clone();
            }
            obs.tried = tried;
            obs.postgres.standby_names = set.clone();
            let decision = decide(&obs, &memory);
            memory = decision.memory;
            match decision.step {
                Step::Write(Write::Sync(sync)) => {
                    assert_eq!(sync.revision, self.sync.revision);
                    self.store(sync);
                    tried.write = Some(Outcome::Done);
                }
                Step::SetSynchronousNames(names) => set = Some(names),
                Step::Write(Write::Primaries(primaries)) => {
                    reserved = *primaries;
                    tried.write = Some(Outcome::Done);
                }
                Step::Start(Job::Promote) => break,
                other => panic!("{other:?}: {}", decision.why),
            }
            if self.random.one_in(8) {
                return false;
            }
        }
        let Some(StandbyNames::Managed(text)) = set.clone() else {
            panic!("{set:?}")
        };
        self.primary = winner;
        self.names = text.unwrap_or_default();
        self.set = set;
        self.memory = Memory::default();
        self.streaming.clear();
        let top = self.positions[winner];
        for position in &mut self.positions {
            *position = (*position).min(top);
        }
        self.acknowledge();
        true
    }

    pub(super) fn live(&mut self, events: usize) {
        for _ in 0..events {
            if self.leaderless {
                return;
            }
            match self.random.below(12) {
                0 | 1 => {
                    let index = self.random.below(self.positions.len());
                    if index != self.primary {
                        self.streaming.insert(index);
                    }
                }
                2 => {
                    let index = self.random.below(self.positions.len());
                    self.streaming.remove(&index);
                }
                3 => self.deliver(),
                4 if !self.random.one_in(3) => {
                    self.elect();
                }
                5 if self.random.one_in(4) => {
                    let strict = self.random.one_in(2);
                    let count = u32::try_from(1 + self.random.below(2)).unwrap();
                    self.mode = if self.random.one_in(2) {
                        Synchronous::Quorum { strict, count }
                    } else {
                        Synchronous::Priority { strict, count }
                    };
                }
                6 | 7 => self.work(),
                _ => self.turn(),
            }
        }
    }
}

pub(super) fn answer(lsn: u64) -> PeerAnswer {
    PeerAnswer {
        grant: None,
        in_recovery: true,
        lsn: Lsn(lsn),
        timeline: Some(Timeline(1)),
        system_id: None,
        tags: Tags::default(),
        watchdog_failed: false,
        cannot_serve: false,
        replaying: false,
        unreplayed: 0,
        lacking_slots: None,
        logical_slots: None,
        lacks_locale: None,
        is_missorted: None,
        streaming: false,
        wal_link: WalLink::Unknown,
        suspects: None,
        received: None,
    }
}

pub(super) fn member(index: usize) -> Member {
    Member {
        name: name(index),
        session: None,
        conn_url: Some(format!("postgres://host{index}:5432/postgres")),
        api_url: Some(format!("http://host{index}:8008/patroni")),
        state: Some(PgState::Running),
        role: Some(Role::Replica),
        version: None,
        proxy_url: None,
        checkpoint_after_promote: true,
        tags: Tags::default(),
        pending_restart: None,
        xlog_location: None,
        replay_lsn: None,
        receive_lsn: None,
        replication_state: None,
        timeline: Some(Timeline(1)),
        scheduled_restart: None,
        pause: false,
        cannot_serve: None,
        last_failure: None,
        data_problem: None,
        progress: None,
        resignation: None,
        disconnected: Default::default(),
        instance: None,
        sends_api_key: false,
        is_missorted: false,
        slot: None,
        certificate: None,
        restores_blocks: false,
        unarchived: None,
        site: None,
        wal_link: WalLink::Unknown,
    }
}

pub(super) fn base_cluster(count: usize) -> Cluster {
    Cluster {
        initialize: Initialize::Done("7000000000000000001".parse::<SystemId>().unwrap()),
        config: Some(ConfigDocument {
            data: Default::default(),
            revision: Revision(1),
        }),
        members: (0..count)
            .map(|index| (name(index), member(index)))
            .collect(),
        ..Cluster::default()
    }
}

pub(super) fn base_observation(me: usize, cluster: Cluster) -> Observation {
    Observation {
        me: name(me),
        now: Moment(Duration::from_secs(1000)),
        wall: WallTime(0),
        settings: HaSettings {
            tunables: Tunables {
                maximum_lag_on_failover: 1 << 40,
                disk_timeout: None,
                isolation_hold: false,
                fast_failover: false,
                fast_failover_timeout: None,
                ..Tunables::default()
            },
            may_rewind: true,
            ..HaSettings::default()
        },
        tags: Tags::default(),
        store: StoreView::Fresh(Arc::new(cluster)),
        lease: None,
        tried: Tried::default(),
        postgres: Local {
            succeeds: None,
            untried: false,
            directory: Directory::Present {
                system_id: Some("7000000000000000001".parse::<SystemId>().unwrap()),
                control: None,
            },
            process: Process::Up,
            role: Role::Replica,
            state: PgState::Running,
            version: Some(PgVersion(150_000)),
            standby_configured: true,
            was_primary_on: None,
            opener: None,
            unusable: None,
            lacks: None,
            waits_for_standbys: false,
            position: None,
            follows: None,
            divergence: Divergence::Unchecked,
            replay_paused: false,
            standby_names: None,
            missing_slots: Vec::new(),
            logical_slots: Vec::new(),
            lacking_slots: None,
            lacks_locale: None,
            is_missorted: None,
            better_sorted: Vec::new(),
            missing_wal: None,
            is_astray: false,
            is_left_behind: false,
            is_quiet: false,
            is_damaged: false,
            receive_stop: None,
            received_at: None,
            refusal: None,
            malfunction: None,
            crashed_at: None,
            wal_to_recover: None,
            replication: None,
        },
        job: JobView::Idle,
        peers: None,
        listed: crate::ha::observation::Listed::Nobody,
        unheard: Default::default(),
        watchdog: WatchdogView {
            is_ready: true,
            usable: true,
        },
        requests: Vec::new(),
        stopping: false,
        asked_to_step_down: false,
        former_store: None,
        failsafe: crate::ha::observation::FailsafeView::default(),
        heard: crate::ha::observation::Heard::default(),
        agent_since: Moment(Duration::ZERO),
        serving_problem: None,
        disk_hangs_since: None,
        job_stalled_since: None,
        silence: None,
        failure_reports: Default::default(),
        death: None,
        holder: crate::ha::ledger::HolderView::default(),
        grant: None,
    }
}
