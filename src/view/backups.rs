//! What the repositories hold, what the backup task reports, and the requests that it takes. The crate `howdah_backup` does the work.

pub mod document;
pub mod extraction;
pub mod inventory;
pub mod misnumbered;
pub mod release;
pub mod remedies;
pub mod replica;
pub mod report;
pub mod restore_spec;
pub mod timelines;
