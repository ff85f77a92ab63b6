//! Members in Docker containers.

pub mod client;
pub mod cluster;
pub mod docker;
pub mod hosts;
pub mod kubernetes;
pub mod moving;
pub mod production;
pub mod slow_network;
