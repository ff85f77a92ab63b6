//! Runs in which a few kinds of fault come again and again, in bursts. A bug that needs three particular faults within a second is out of reach
//! if each is drawn from all kinds (Groce et al., "Swarm Testing", 2012).

use howdah_core::ha::observation::Synchronous;

use super::{BEGIN, Fault, HEAL, Pick, Plan, mode};
use crate::rng::Rng;
use crate::world::{TTL, Unreadable, World};

/// Makes a fault for a node, which lasts for the given milliseconds if it is one that lasts.
type Kind = fn(&mut Rng, Pick, u64) -> Fault;

const NETWORK: &[Kind] = &[
    |_, node, millis| Fault::CutStore { node, millis },
    |_, node, millis| Fault::Unanswered { node, millis },
    |_, node, millis| Fault::Isolate { node, millis },
];

const PROCESSES: &[Kind] = &[
    |_, node, _| Fault::KillAgent { node },
    |_, node, _| Fault::KillInit { node },
    |_, node, back| Fault::Stop { node, back },
    |_, node, back| Fault::KillContainer { node, back },
    |_, node, millis| Fault::Freeze { node, millis },
];

const DATA: &[Kind] = &[
    |_, node, millis| Fault::DenyAccess {
        node,
        what: Unreadable::Directory,
        millis,
    },
    |_, node, millis| Fault::DenyAccess {
        node,
        what: Unreadable::ControlFile,
        millis,
    },
    |_, node, _| Fault::CrashPostgres { node },
    |rng, node, _| Fault::Ask {
        node,
        reinitialize: rng.per_mille(300),
        force: rng.per_mille(500),
    },
];

const OPERATOR: &[Kind] = &[
    |rng, _, _| Fault::Ttl(TTL * rng.one_of(&[1, 1, 2, 3])),
    |rng, _, _| {
        Fault::Mode(if rng.per_mille(300) {
            Synchronous::Off
        } else {
            mode(rng)
        })
    },
    |rng, _, _| Fault::Pause(rng.per_mille(500)),
    |_, _, _| Fault::Switchover {
        candidate: None,
        leader: true,
        scheduled: None,
    },
];

impl Plan {
    /// Replaces the faults with bursts.
    pub(crate) fn bursts(&mut self, rng: &mut Rng, nodes: usize) {
        let mut kinds = vec![rng.one_of(NETWORK)];
        let family = rng.one_of(&[PROCESSES, PROCESSES, DATA, OPERATOR]);
        let other = rng.one_of(&[NETWORK, PROCESSES, DATA, OPERATOR]);
        kinds.extend([family, family, other].map(|family| rng.one_of(family)));
        (self.dynamic.failsafe, self.dynamic.standby_cluster) = (rng.per_mille(400), false);
        self.faults = vec![(HEAL, Fault::Heal)];
        let mut at = BEGIN + rng.below(4000);
        while at < HEAL - 4000 {
            let (usual, span) = (Self::pick(rng, nodes), rng.one_of(&[100, 1000, 4000]));
            for _ in 0..rng.between(2, 5) {
                let node = if rng.per_mille(750) {
                    usual
                } else {
                    Self::pick(rng, nodes)
                };
                let millis = rng.between(500, 25_000);
                self.faults
                    .push((at + rng.below(span), rng.one_of(&kinds)(rng, node, millis)));
            }
            at += rng.between(4000, 14_000);
        }
    }

    /// Replaces the faults with a disk that is reverted to a snapshot, amid switchovers.
    pub(crate) fn snapshot(&mut self, rng: &mut Rng, nodes: usize) {
        let (node, millis, back) = (
            Self::pick(rng, nodes),
            rng.between(100, 15_000),
            rng.between(300, 15_000),
        );
        self.dynamic.standby_cluster = false;
        self.faults = vec![
            (
                rng.between(BEGIN, HEAL - millis - 1),
                Fault::Snapshot { node, millis, back },
            ),
            (HEAL, Fault::Heal),
        ];
        for _ in 0..rng.below(4) {
            self.faults.push((
                rng.between(BEGIN, HEAL),
                Fault::Switchover {
                    candidate: None,
                    leader: true,
                    scheduled: None,
                },
            ));
        }
    }
}

/// Called when a job begins. In some runs, the agent or the container is killed within it.
pub(crate) fn interrupt(world: &mut World, node: usize) {
    if world.interrupts_jobs && world.healed.is_none() && world.rng.per_mille(150) {
        let (node, back) = (Pick::Number(node), world.rng.between(300, 5000));
        let fault = world.rng.one_of(&[
            Fault::KillAgent { node },
            Fault::KillContainer { node, back },
        ]);
        let most = world.rng.one_of(&[100, 500]);
        let millis = world.rng.below(most);
        world.later(millis, fault);
    }
}
