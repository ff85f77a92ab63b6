//! Makes a data directory, from nothing or from another server, and creates what a new cluster offers.

pub mod bootstrap;
pub mod citus;
pub mod clone;
pub mod provision;
pub mod scripts;
