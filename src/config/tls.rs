//! TLS for all connections: which certificates are trusted, which are presented, and the files they come from.
//!
//! The TLS settings of a store, of the members' API and of PostgreSQL are mapped to these types where they are read.

pub(crate) mod alert;
pub(crate) mod check;
pub(crate) mod client;
pub(crate) mod end_point;
pub(crate) mod expiry;
pub(crate) mod issued;
pub(crate) mod legacy;
pub(crate) mod libpq;
pub(crate) mod pem;
pub(crate) mod self_signed;
pub(crate) mod system;

pub use pem::TlsError;
