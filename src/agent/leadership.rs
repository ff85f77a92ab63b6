//! Holds the lease, keeps its guards informed, and listens to the other members. The core decides what follows from all of this.
//!
//! Start with `lead`, which changes the lease and its guards together.

pub(super) mod duplicate_name;
pub(super) mod failsafe;
pub(super) mod frozen_commits;
pub(super) mod lead;
pub(super) mod leader_monitor;
pub(super) mod lease;
pub(super) mod leftover;
pub(super) mod lifeline;
pub(super) mod members_lease;
pub(super) mod peer_heartbeat;
pub(super) mod unleased;
pub(super) mod watchdog;
