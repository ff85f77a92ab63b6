//! Sends clients on to their next host while this member is partitioned from the cluster. Every driver moves on from a port that refuses it, whereas most
//! take a connection that is accepted and then closed for a final error.

use std::sync::atomic::Ordering;

use super::*;

/// The backlog of a port that opens again.
const BACKLOG: i32 = 4096;

impl Forwarder {
    /// Closes or reopens the port of the primary. The socket stays bound, so that no other program takes the port.
    pub(super) fn follow_partition(&mut self) {
        (self.counters.is_partitioned).store(self.routes.is_partitioned, Ordering::Relaxed);
        for (port, listener) in self.listeners.iter().flatten() {
            if *port != Port::Primary || self.limits.pooled(listener.local_addr()).is_some() {
                continue;
            }
            let changed = match self.routes.is_partitioned {
                true => net::shutdown(listener, net::Shutdown::Read),
                false => net::listen(listener, BACKLOG),
            };
            if let Err(error) = changed {
                tracing::error!("cannot close or reopen the port of the primary: {error}");
            }
        }
    }
}
