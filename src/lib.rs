//! Howdah: PostgreSQL high availability as one binary that is a container's PID 1. This crate wires the others together, and
//! ARCHITECTURE.md is the map.

use howdah_config::tls;
use howdah_core::{backoff, percent};
pub use howdah_core::{
    cluster, ha, leader_failure, lease, member_state, moving, slots, stanza, tunables, types, wal,
};
use howdah_member::mutex;
pub use howdah_member::{clock, histogram, timestamps};
pub use howdah_support::threads::BLOCKING_THREADS;
pub use {
    howdah_api as api, howdah_backup as backup, howdah_clients as clients, howdah_config as config,
    howdah_init as init, howdah_peers as peers, howdah_postgres as postgres,
    howdah_stores as stores, howdah_support as support, howdah_view as view,
};

pub mod commands;
pub mod host;
