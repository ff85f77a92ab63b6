//! The process that carries clients to the right server: the router, and PgBouncer as its child.

use howdah_config as config;
use howdah_config::tls;
use howdah_core::{backoff, cluster, types};
use howdah_member::{clock, mutex};
use howdah_peers as peers;
use howdah_postgres as postgres;
use howdah_stores as stores;
use howdah_support as support;
use howdah_view as view;

mod hba;
pub mod pooler;
pub mod router;
