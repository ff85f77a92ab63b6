//! Faults for failsafe mode: the leader loses the store, often for longer than its lease.
//!
//! They use a separate random stream, so that they do not change the runs that have none of them.

use super::{BEGIN, Fault, HEAL, Pick, Plan};
use crate::rng::Rng;
use crate::world::TTL;

impl Plan {
    /// In some runs, enables failsafe mode and adds faults for it.
    pub(crate) fn without_store(&mut self, rng: &mut Rng, nodes: usize) {
        if !rng.per_mille(250) || self.is_paused() {
            return;
        }
        self.dynamic.failsafe = true;
        let ttl = u64::try_from(TTL.as_millis()).unwrap_or(0);
        for _ in 0..rng.between(1, 3) {
            let at = rng.between(BEGIN, HEAL - ttl);
            let long = rng.between(ttl / 2, 3 * ttl);
            let first = match rng.below(4) {
                0 | 1 => Fault::CutStore {
                    node: Pick::Leader,
                    millis: long,
                },
                2 => Fault::Outage {
                    millis: long,
                    extends: rng.per_mille(300),
                },
                _ => Fault::Errors {
                    per_mille: 1000,
                    millis: long,
                },
            };
            // A member is down long enough to be dropped from the failsafe topology, and comes back while the leader is without the store.
            if rng.per_mille(300) {
                let back = rng.between(ttl, 2 * ttl);
                let node = Pick::Number(usize::try_from(rng.below(nodes as u64)).unwrap_or(0));
                let before = at.saturating_sub(back - rng.below(ttl / 2));
                self.faults
                    .push((before.max(BEGIN), Fault::KillContainer { node, back }));
            }
            self.faults.push((at, first));
            for _ in 0..rng.below(4) {
                self.faults
                    .push((at + rng.below(long), Self::meanwhile(rng, nodes)));
            }
            if rng.per_mille(300) {
                let node = match rng.below(2) {
                    0 => Pick::Leader,
                    _ => Pick::Number(usize::try_from(rng.below(nodes as u64)).unwrap_or(0)),
                };
                let (at, millis) = (at + rng.below(long), rng.between(ttl / 2, 3 * ttl));
                self.faults.push((at, Fault::RefuseStore { node, millis }));
            }
        }
    }

    /// Replaces the faults with an outage of the store that begins and ends at another time for each member. Only some learn of a new `ttl`.
    pub(crate) fn rolling_outage(&mut self, rng: &mut Rng, nodes: usize) {
        let (before, after) = rng.one_of(&[(TTL, 2 * TTL), (TTL, 2 * TTL), (2 * TTL, TTL)]);
        (
            self.dynamic.ttl,
            self.dynamic.failsafe,
            self.dynamic.standby_cluster,
        ) = (before, true, false);
        self.faults = vec![
            (BEGIN + rng.below(3000), Fault::Ttl(after)),
            (HEAL, Fault::Heal),
        ];
        for node in (0..nodes).map(Pick::Number) {
            let millis = rng.between(10_000, HEAL);
            self.faults
                .push((BEGIN + rng.below(3000), Fault::CutStore { node, millis }));
            let other = match rng.below(4) {
                0 => Fault::Isolate { node, millis },
                1 => Self::meanwhile(rng, nodes),
                _ => Fault::Freeze { node, millis },
            };
            self.faults.push((rng.between(2 * BEGIN, HEAL), other));
        }
    }

    /// Picks a fault to inject while the leader depends on the members' agreement.
    fn meanwhile(rng: &mut Rng, nodes: usize) -> Fault {
        let ttl = u64::try_from(TTL.as_millis()).unwrap_or(0);
        let node = Pick::Number(usize::try_from(rng.below(nodes as u64)).unwrap_or(0));
        let millis = rng.between(500, 2 * ttl);
        match rng.below(9) {
            0 => Fault::PeerLoss {
                per_mille: rng.between(50, 500),
                millis,
            },
            1 => Fault::PeerDelay {
                most: rng.between(200, 5000),
                millis,
            },
            2 => Fault::KillAgent { node },
            3 => Fault::KillContainer { node, back: millis },
            4 => Fault::Freeze { node, millis },
            5 => Fault::Halt { node, millis },
            6 => Fault::Cut {
                a: Pick::Leader,
                b: node,
                one_way: rng.per_mille(500),
                millis,
            },
            7 => Fault::CutStore { node, millis },
            _ => Fault::Failsafe(rng.per_mille(500)),
        }
    }
}
