//! Generates the faults of a run from a seed. Targets are roles, because the leader of a later round is not known yet.

use std::time::Duration;

use crate::rng::Rng;

/// What commits wait for in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Priority,
    Quorum,
    Asynchronous,
}

impl Mode {
    /// The value of `synchronous_mode`.
    pub(crate) fn setting(self) -> &'static str {
        match self {
            Mode::Priority => "on",
            Mode::Quorum => "quorum",
            Mode::Asynchronous => "off",
        }
    }

    /// Whether this mode guarantees that no acknowledged row is lost.
    pub(crate) fn promises(self) -> bool {
        self != Mode::Asynchronous
    }
}

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Harm {
    AgentKilled,
    AgentFrozen,
    PostmasterKilled,
    PostmasterFrozen,
    ContainerKilled,
    ContainerStopped,
    ContainerPaused,
    /// The node is cut off from the other members and the store. Clients still reach it, so a primary that keeps accepting writes is detected.
    NodeCut,
    /// The node is cut off from everything, including clients.
    NodeCutAndUnseen,
    StoreCut,
    PeersCut,
    DiskFull,
    InodesUsedUp,
    /// The server's shared memory segments are deleted, so every new connection fails.
    SharedMemoryRemoved,
    /// One process of the server is killed, once. The server recovers in place.
    BackendKilled,
    /// A process of the server is killed after each recovery.
    CrashLoop,
    /// A standby's startup process is frozen and never thawed.
    ReplayFrozen,
    ReceiverFrozen,
    /// A helper process of the leader is frozen and never thawed, and a switchover is requested.
    HelperFrozen,
    /// The container is killed, and `postmaster.pid` is left empty.
    PowerCut,
    StoreServerKilled,
    StoreServerPaused,
    StoreMajorityKilled,
    StoreRestarted,
    StorePaused,
}

use Harm::{
    AgentFrozen, AgentKilled, BackendKilled, ContainerKilled, ContainerPaused, ContainerStopped,
    CrashLoop, DiskFull, HelperFrozen, InodesUsedUp, NodeCut, NodeCutAndUnseen, PeersCut,
    PostmasterFrozen, PostmasterKilled, PowerCut, ReceiverFrozen, ReplayFrozen,
    SharedMemoryRemoved, StoreCut, StoreMajorityKilled, StorePaused, StoreRestarted,
    StoreServerKilled, StoreServerPaused,
};

/// The faults that every run begins with, so that a short run covers each class of failure.
const FIRST: [Harm; 9] = [
    AgentKilled,
    AgentFrozen,
    PostmasterKilled,
    ContainerKilled,
    ContainerPaused,
    NodeCut,
    StoreCut,
    StoreRestarted,
    DiskFull,
];
const THEN: [Harm; 16] = [
    InodesUsedUp,
    SharedMemoryRemoved,
    BackendKilled,
    CrashLoop,
    ReplayFrozen,
    ReceiverFrozen,
    HelperFrozen,
    PowerCut,
    PostmasterFrozen,
    ContainerStopped,
    NodeCutAndUnseen,
    PeersCut,
    StoreServerKilled,
    StoreServerPaused,
    StoreMajorityKilled,
    StorePaused,
];

impl Harm {
    pub(crate) fn name(self) -> &'static str {
        match self {
            AgentKilled => "agent killed",
            AgentFrozen => "agent stopped (SIGSTOP)",
            PostmasterKilled => "postmaster killed",
            PostmasterFrozen => "postmaster stopped (SIGSTOP)",
            ContainerKilled => "container killed",
            ContainerStopped => "container shut down",
            ContainerPaused => "container paused",
            NodeCut => "node cut off, clients reach it",
            NodeCutAndUnseen => "node cut off",
            StoreCut => "node cut off from the store",
            PeersCut => "node cut off from the members",
            DiskFull => "disk full",
            InodesUsedUp => "inodes used up",
            SharedMemoryRemoved => "shared memory removed",
            BackendKilled => "backend killed",
            CrashLoop => "backends killed again and again",
            ReplayFrozen => "replay stopped (SIGSTOP)",
            ReceiverFrozen => "WAL receiver stopped (SIGSTOP)",
            HelperFrozen => "helper stopped (SIGSTOP), then a switchover",
            PowerCut => "container killed, lock file empty",
            StoreServerKilled => "store: one of three killed",
            StoreServerPaused => "store: one of three paused",
            StoreMajorityKilled => "store: two of three killed",
            StoreRestarted => "store: all restarted",
            StorePaused => "store: all paused",
        }
    }

    /// Whether the fault targets a member rather than the store.
    pub(crate) fn strikes_a_member(self) -> bool {
        !matches!(
            self,
            StoreServerKilled
                | StoreServerPaused
                | StoreMajorityKilled
                | StoreRestarted
                | StorePaused
        )
    }

    /// Whether the fault freezes the whole member. After the thaw it briefly keeps running in its old role, even if there was a failover.
    pub(crate) fn thaws(self) -> bool {
        self == ContainerPaused
    }

    /// Whether the victim can reach neither the store nor any other member.
    pub(crate) fn isolates(self) -> bool {
        matches!(self, NodeCut | NodeCutAndUnseen)
    }

    /// Whether the fault needs no repair, because the killed processes must come back by themselves.
    fn is_over_at_once(self) -> bool {
        matches!(
            self,
            AgentKilled | PostmasterKilled | BackendKilled | StoreRestarted
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Leader,
    /// The first (0) or second (1) standby, in order of name.
    Standby(usize),
    /// The store. A fault that affects only some servers starts at the one with this index.
    Store(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) harm: Harm,
    pub(crate) target: Target,
    /// The delay from the start of the round.
    pub(crate) begins: Duration,
    pub(crate) lasts: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Round {
    pub(crate) mode: Mode,
    pub(crate) faults: Vec<Fault>,
}

/// Generates an endless sequence of rounds. Every kind of fault is drawn once before any is repeated.
pub(crate) struct Plan {
    rng: Rng,
    only: String,
    deck: Vec<Harm>,
    modes: Vec<Mode>,
    dealt: usize,
}

/// The mode changes after this many rounds. Changing it is tested too, but not in every round.
const ROUNDS_PER_MODE: usize = 4;

impl Plan {
    /// `only` restricts the plan to faults whose name contains it.
    pub(crate) fn new(seed: u64, only: &str) -> Plan {
        let mut rng = Rng::new(seed);
        let mut modes = vec![Mode::Priority, Mode::Quorum];
        shuffle(&mut rng, &mut modes);
        modes.push(Mode::Asynchronous);
        Plan {
            rng,
            only: only.to_owned(),
            deck: Vec::new(),
            modes,
            dealt: 0,
        }
    }

    pub(crate) fn next(&mut self) -> Round {
        let mode = self.modes[self.dealt / ROUNDS_PER_MODE % self.modes.len()];
        let is_settled = self.dealt >= FIRST.len();
        self.dealt += 1;
        let mut faults = vec![self.fault()];
        if is_settled && self.rng.per_mille(300) {
            let second = self.fault();
            // Skip the second fault if both have the same target, or both target the store. They would act as one fault.
            if second.target != faults[0].target
                && (faults[0].harm.strikes_a_member() || second.harm.strikes_a_member())
            {
                faults.push(Fault {
                    begins: Duration::from_millis(self.rng.below(3000)),
                    ..second
                });
            }
        }
        Round { mode, faults }
    }

    fn fault(&mut self) -> Fault {
        let harm = self.draw();
        let target = if !harm.strikes_a_member() {
            Target::Store(self.rng.below(3) as usize)
        } else if matches!(harm, ReplayFrozen | ReceiverFrozen) {
            Target::Standby(self.rng.below(2) as usize)
        } else if harm == HelperFrozen || self.rng.per_mille(650) {
            Target::Leader
        } else {
            Target::Standby(self.rng.below(2) as usize)
        };
        let lasts = match harm.is_over_at_once() {
            true => 3000,
            false if harm == CrashLoop => self.rng.between(10_000, 25_000),
            false => self.rng.between(6000, 12_000),
        };
        Fault {
            harm,
            target,
            begins: Duration::ZERO,
            lasts: Duration::from_millis(lasts),
        }
    }

    fn draw(&mut self) -> Harm {
        loop {
            let Some(harm) = self.deck.pop() else {
                self.deck = THEN.to_vec();
                shuffle(&mut self.rng, &mut self.deck);
                let mut first = FIRST.to_vec();
                shuffle(&mut self.rng, &mut first);
                self.deck.append(&mut first);
                assert!(
                    self.deck
                        .iter()
                        .any(|harm| harm.name().contains(&self.only)),
                    "no fault has {} in its name",
                    self.only
                );
                continue;
            };
            if harm.name().contains(&self.only) {
                return harm;
            }
        }
    }
}

fn shuffle<T>(rng: &mut Rng, cards: &mut [T]) {
    for last in (1..cards.len()).rev() {
        let other = rng.below(last as u64 + 1) as usize;
        cards.swap(last, other);
    }
}

#[test]
fn a_seed_deals_the_same_rounds_and_every_harm() {
    let rounds = |seed| {
        let mut plan = Plan::new(seed, "");
        (0..60).map(|_| plan.next()).collect::<Vec<_>>()
    };
    assert_eq!(rounds(7), rounds(7));
    assert_ne!(rounds(7), rounds(8));
    let dealt = rounds(7);
    let first: Vec<Harm> = dealt[..FIRST.len()]
        .iter()
        .map(|round| round.faults[0].harm)
        .collect();
    assert!(FIRST.iter().all(|harm| first.contains(harm)), "{first:?}");
    let all: Vec<Harm> = dealt
        .iter()
        .flat_map(|round| round.faults.iter().map(|fault| fault.harm))
        .collect();
    assert!(THEN.iter().all(|harm| all.contains(harm)), "{all:?}");
    assert!(dealt.iter().any(|round| round.faults.len() == 2));
    assert!(dealt.iter().any(|round| round.mode == Mode::Asynchronous));
}
