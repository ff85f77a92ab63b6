//! Holds the lease, keeps its guards informed, and listens to the other members. The core decides what follows from all of this.
//!
//! Start with `lead`, which changes the lease and its guards together.

pub mod duplicate_name;
pub mod failsafe;
pub(crate) mod lead;
pub mod leader_monitor;
pub(crate) mod lease;
pub mod leftover;
pub(crate) mod lifeline;
pub(crate) mod members_lease;
pub(crate) mod peer_heartbeat;
pub mod stall_monitor;
mod watchdog;

use tokio::sync::watch;

/// Replaces a channel's value. Its receivers are woken only if the value differs.
fn update<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|now| std::mem::replace(now, value) != *now);
}
