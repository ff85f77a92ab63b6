//! Backups and the WAL archive. pgBackRest does the work; these modules build its input and parse its output, without any I/O.
//!
//! - `options` builds its configuration and commands.
//! - `gate` has the files that let only the stanza's owner use those commands.
//! - `inventory` lists the contents of a repository.
//! - `planning` decides when a backup is due and how many are kept.
//! - `restoring` chooses the backup that a restore starts from.
//! - `replica` describes the backups that a replica makes for the leader.
//! - `timelines` finds the history that leads to a restore's target.
//! - `configuration` decides which of its source's settings a restored cluster gets.
//! - `extraction` describes requests for a part of the data.
//! - `report` has the state that users see.
//!
//! The agent runs pgBackRest (`host/tasks/backups.rs`).

pub mod configuration;
pub mod extraction;
pub mod gate;
pub mod inventory;
pub mod options;
pub mod planning;
pub mod remedies;
pub mod replica;
pub mod report;
pub mod restoring;
pub mod timelines;
