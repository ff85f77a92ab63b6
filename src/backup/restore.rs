//! Restores. [`choice`] decides which backup a restore starts from, and [`source`] applies that to all repositories.
//!
//! [`new_cluster`] recovers the backup in the data directory, and `recovery` beside it.

pub mod choice;
pub mod end_of_archive;
pub(crate) mod half_dropped;
pub(crate) mod history_file;
pub mod lost_cluster;
pub mod new_cluster;
pub(crate) mod new_timeline;
pub(crate) mod recovery;
pub(crate) mod scratch;
pub mod source;
pub mod undo;
