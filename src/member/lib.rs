//! One member of a cluster: its start-up, its loop, its lease and the order of its jobs. It reaches the world through five traits:
//! [`dcs::Dcs`], [`server::Server`], [`peers::Peers`], [`init::Init`] and [`clock::Clock`].
//!
//! The simulator runs this crate, and a seed must always give the same history. So tasks are local, every `select!` is biased, and nothing is
//! random. A module logs under the name of the host's module with the same path.

pub mod agent;
pub mod move_report;
pub use agent::server;

pub mod dcs;
pub mod identity;
pub mod init;
pub mod peers;
pub mod roll_call;
pub mod routing;
pub mod task;
pub mod watchdog;

pub mod node;
