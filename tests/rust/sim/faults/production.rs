//! The faults of a history in the production mode: a few that pass, and among them those that a minority of the hosts never recovers from.

use super::{Fault, Pick, Plan};
use crate::rng::Rng;
use crate::world::Port;

/// When the faults begin, in milliseconds. The cluster has normally been created by then, even at a distance.
const BEGIN: u64 = 30_000;
/// The time in which they begin.
const SPAN: u64 = 25_000;

/// A fault of one host that never heals.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lasting {
    /// The container ends, and its connections are closed.
    Killed,
    /// The same without a word to the other hosts.
    PowerCut,
    Halted,
    Unplugged,
    HungDisk,
    FullDisk,
    /// Only the volume of the WAL hangs, so the loop and the node of the store keep working.
    HungWal,
    /// The other hosts cannot connect to any port. Its own connections get through.
    Firewall,
    /// The other hosts cannot connect to this port.
    Blocked(Port),
    /// Only small packets get through. Requests between agents do, but not WAL or the store's log.
    SmallPackets,
}

const LASTING: &[Lasting] = &[
    Lasting::Killed,
    Lasting::Killed,
    Lasting::PowerCut,
    Lasting::Halted,
    Lasting::Unplugged,
    Lasting::HungDisk,
    Lasting::FullDisk,
    Lasting::HungWal,
    Lasting::Firewall,
    Lasting::Blocked(Port::Api),
    Lasting::Blocked(Port::Postgres),
    Lasting::Blocked(Port::Store),
    Lasting::SmallPackets,
];

pub(crate) struct Story {
    pub(crate) faults: Vec<(u64, Fault)>,
    /// When the last fault begins or ends.
    pub(crate) last_change: u64,
}

impl Story {
    pub(crate) fn new(rng: &mut Rng, hosts: usize) -> Story {
        let mut story = Story {
            faults: Vec::new(),
            last_change: 0,
        };
        for _ in 0..rng.below(4) {
            let (node, millis) = (Plan::pick(rng, hosts), rng.between(500, 20_000));
            let fault = match rng.below(14) {
                0 | 1 => Fault::KillContainer { node, back: millis },
                2..5 => Fault::Stop { node, back: millis },
                5..8 => Fault::BulkLoad { millis },
                8 => Fault::CrashPostgres { node },
                9 => rng.one_of(&[
                    Fault::KillAgent { node },
                    Fault::Freeze { node, millis },
                    Fault::Halt { node, millis },
                ]),
                10 => Fault::Isolate { node, millis },
                11 => Fault::HangDisk { node, millis },
                12 => Fault::Ask {
                    node,
                    reinitialize: rng.per_mille(600),
                    force: false,
                },
                _ => Fault::Switchover {
                    candidate: None,
                    leader: true,
                    scheduled: None,
                },
            };
            // The standbys need as long again to receive a bulk load.
            let lasts = if matches!(fault, Fault::BulkLoad { .. }) {
                2 * millis
            } else {
                millis
            };
            story.add(BEGIN + rng.below(SPAN), lasts, fault);
        }
        for _ in 0..rng.between(1, hosts as u64 / 2) {
            let node = if rng.per_mille(400) {
                Pick::Leader
            } else {
                Plan::pick(rng, hosts)
            };
            let fault = Fault::Lasting {
                node,
                what: rng.one_of(LASTING),
            };
            story.add(BEGIN + SPAN / 3 + rng.below(SPAN), 0, fault);
        }
        story
    }

    fn add(&mut self, at: u64, lasts: u64, fault: Fault) {
        self.last_change = self.last_change.max(at + lasts);
        self.faults.push((at, fault));
    }
}
