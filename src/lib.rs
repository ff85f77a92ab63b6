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
    howdah_api as api, howdah_clients as clients, howdah_config as config, howdah_init as init,
    howdah_peers as peers, howdah_stores as stores, howdah_support as support, howdah_view as view,
};

pub mod backup {
    //! The crate `howdah_backup`.

    pub use howdah_backup::*;
    #[doc(hidden)]
    pub use restore::choice as restoring;
}

pub mod postgres {
    //! The crate `howdah_postgres`.

    #[doc(hidden)]
    pub use howdah_moving::{self as moving, loader};
    pub use howdah_postgres::*;
}

pub mod commands;
pub mod host;

// The paths under which releases offered these modules.
#[doc(hidden)]
pub use {
    clients::{pooler, router},
    commands::{ctl, daemon, entrypoint, healthcheck, helpers, test_cluster, witness},
    host as agent,
    host::{citus, watchdog},
    stores as dcs,
    support::{
        causes, json_text, killed, obstacle, prewarm, printable, resident, systemd, telemetry,
    },
    view::{node, production, readings, restart, topology, upgrade},
};

#[doc(hidden)]
pub use howdah_core::{leader_failure as verdict, member_state as holdings};
