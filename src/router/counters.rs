//! The router's counters. It sends them to its agent, whose REST API publishes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use howdah_view::routers::clients::Clients;
use howdah_view::routers::counters::{CloseReason, PortCounters, RouterCounters};

use super::routing::Port;
use crate::pooler::{Servers, SharedCounters};

/// The counters of one port.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) accepted: AtomicU64,
    pub(super) open: AtomicU64,
    pub(super) waiting: AtomicU64,
    /// Connections that had to wait for a server.
    pub(super) waited: AtomicU64,
    /// The total time that connections have waited.
    pub(super) waited_micros: AtomicU64,
    ended: [AtomicU64; CloseReason::ALL.len()],
}

impl Counts {
    pub(super) fn end(&self, ending: CloseReason) {
        add(&self.ended[ending as usize], 1);
    }

    fn counters(&self) -> PortCounters {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let ended = CloseReason::ALL.iter().map(|(ending, name)| {
            let count = read(&self.ended[*ending as usize]);
            ((*name).to_owned(), count)
        });
        PortCounters {
            accepted: read(&self.accepted),
            open: read(&self.open),
            waiting: read(&self.waiting),
            waited: read(&self.waited),
            waited_millis: read(&self.waited_micros) / 1000,
            ended: ended.collect(),
        }
    }
}

/// The counters of both ports. One thread writes them, and others read them.
#[derive(Debug, Default)]
pub(super) struct LiveCounters {
    primary: Counts,
    replica: Counts,
    pub(super) is_partitioned: AtomicBool,
    pub(super) pooler: SharedCounters,
    pub(super) pooled: Arc<Servers>,
    pub(super) loopback: super::loopback::Loopback,
    pub(super) client_rules: super::client_rules::ClientRules,
    pub(super) clients: Clients,
}

impl LiveCounters {
    pub(super) fn of(&self, port: Port) -> &Counts {
        match port {
            Port::Primary => &self.primary,
            Port::Replica => &self.replica,
        }
    }

    pub(super) fn counters(&self) -> RouterCounters {
        RouterCounters {
            primary: self.primary.counters(),
            replica: self.replica.counters(),
            is_partitioned: self.is_partitioned.load(Ordering::Relaxed),
            pooler: self.pooler.get(),
        }
    }
}

pub(super) fn add(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Ordering::Relaxed);
}

pub(super) fn take(counter: &AtomicU64, count: u64) {
    counter.fetch_sub(count, Ordering::Relaxed);
}
