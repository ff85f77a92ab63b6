//! TLS for all connections: which certificates are trusted, which are presented, and the files they come from.
//!
//! The TLS settings of a store, of the members' API and of PostgreSQL are mapped to these types where they are read.

pub mod alert;
pub mod check;
pub mod client;
pub mod end_point;
pub mod expiry;
pub mod legacy;
pub mod libpq;
pub mod pem;
pub mod self_signed;
pub mod system;

pub use pem::TlsError;
