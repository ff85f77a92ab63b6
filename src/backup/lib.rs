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

mod configuration;
mod context;
mod gate;
pub mod options;
pub mod pgbackrest;
mod planning;
pub mod repository;
pub mod restore;
mod target_timeline;
pub mod task;

pub use context::{Context, FollowedStanza, Host};
