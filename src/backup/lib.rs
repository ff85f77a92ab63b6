//! Backups, the WAL archive and restores. pgBackRest does the work, and `core/stanza.rs` decides who may archive.
//!
//! | module | purpose |
//! |---|---|
//! | [`task`] | what runs beside the loop: backups, trial restores, the stanza's ownership and restores in place |
//! | [`restore`] | which backup a restore takes, and its recovery |
//! | [`target_timeline`] | which timeline a restore follows |
//! | [`repository`] | reads what the repositories hold |
//! | [`pgbackrest`] | runs the program |
//!
//! The other modules do no I/O. They build pgBackRest's input and parse its output. [`Context`] and [`restore::new_cluster::Job`] are all that this
//! crate gets from the agent.

use howdah_config as config;
use howdah_core::{backoff, cluster, ha, moving, origin, stanza, types, wal};
use howdah_member::{clock, timestamps};
use howdah_peers as peers;
use howdah_postgres as postgres;
use howdah_support as support;

pub mod configuration;
mod context;
pub mod document;
pub mod extraction;
pub mod gate;
pub mod inventory;
pub mod misnumbered;
pub mod options;
pub mod pgbackrest;
pub mod planning;
pub mod remedies;
pub mod replica;
pub mod report;
pub mod repository;
pub mod restore;
pub mod target_timeline;
pub mod task;
pub mod timelines;

pub use context::{Context, FollowedStanza, Host};
