//! Backups and the WAL archive. pgBackRest does the work; here is what it is told, and what it tells, without any I/O.
//!
//! The words of its configuration are in `options`, what a repository has in `inventory`, when a backup is due and what is kept in `planning`,
//! with which one a restore begins in `restoring`, what a replica does for the leader in `replica`, which history leads to its target in `timelines`, and what people read in `report`. Who runs it is the agent's (`agent/tasks/backups.rs`).

pub mod inventory;
pub mod options;
pub mod planning;
pub mod replica;
pub mod report;
pub mod restoring;
pub mod timelines;
