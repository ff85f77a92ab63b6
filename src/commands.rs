//! The command lines. `main.rs` picks one of them.

pub mod daemon;
pub mod entrypoint;
pub mod healthcheck;
pub mod helpers;
pub mod test_cluster;
pub mod witness;
