//! The settings that a server runs with, and the files that hold them.

pub(crate) mod atomic_write;
pub mod changes;
pub mod conninfo;
pub mod introspect;
pub mod locales;
pub mod newer_history;
pub mod options;
pub mod own_file;
pub mod params;
pub mod promotion_deadline;
pub(crate) mod quantity;
pub mod recovery_names;
pub mod render;
pub(crate) mod user_edits;
pub mod validate;
pub mod write;
