//! Asks a running server, and changes nothing.

pub mod activity;
pub mod buffers;
pub mod exposure;
pub mod finding;
pub mod hazards;
pub mod lock_waits;
pub mod observe;
pub mod production;
mod statement_text;
pub mod status;
pub mod superuser;
pub mod usage;
