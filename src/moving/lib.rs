//! Moves another server, the *source*, into this cluster. `core/moving.rs` decides the order of the steps.
//!
//! [`import`] makes the copy as a part of the bootstrap, and [`task`] takes the steps from there to the end of the cutover. [`Context`] and
//! [`import::NewCluster`] are all that they get from the agent. The other modules have the statements and tools.
//!
//! Whatever is changed at the source is recorded there in the same transaction, so it can be undone without this cluster. No code of the source's
//! ordinary roles runs as a superuser here: their tables are read and written by [`super::loader::delegate`]. At the source they are read with
//! `COPY table TO`, because planning any query on a table evaluates parts of its indexes' expressions.

use howdah_config as config;
use howdah_core::{cluster, moving, types};
use howdah_member::clock;
use howdah_peers as peers;
use howdah_postgres as postgres;
use howdah_support as support;

pub mod catalog;
pub mod check;
mod context;
pub mod detach;
pub mod fence;
pub mod files;
pub mod import;
pub mod large_objects;
pub mod late;
pub mod leftovers;
pub mod loader;
pub mod logins;
pub mod publication;
pub mod relations;
pub mod report;
pub mod roles;
pub mod sequences;
pub mod server_settings;
pub mod slots;
mod source;
pub mod subscription;
pub mod task;
pub mod tools;
pub mod verify;

pub use context::{Context, Host};
pub use source::*;
