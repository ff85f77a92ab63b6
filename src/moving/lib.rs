//! Moves another server, the *source*, into this cluster. `core/moving.rs` decides the order of the steps.
//!
//! [`import`] makes the copy as a part of the bootstrap, and [`task`] takes the steps from there to the end of the cutover. [`Context`] and
//! [`import::NewCluster`] are all that they get from the agent. The other modules have the statements and tools.
//!
//! Whatever is changed at the source is recorded there in the same transaction, so it can be undone without this cluster. No code of the source's
//! ordinary roles runs as a superuser here: their tables are read and written by [`super::loader::delegate`]. At the source they are read with
//! `COPY table TO`, because planning any query on a table evaluates parts of its indexes' expressions.

mod catalog;
pub mod check;
mod context;
pub mod detach;
pub mod fence;
mod files;
pub mod import;
mod large_objects;
mod late;
pub mod leftovers;
mod logins;
mod publication;
mod relations;
mod roles;
mod sequences;
mod server_settings;
mod slots;
mod source;
mod subscription;
pub mod task;
pub mod tools;
mod verify;

pub use context::{Context, Host};
pub use source::*;
