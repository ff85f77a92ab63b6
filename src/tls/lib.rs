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

/// The algorithms for TLS.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the provider that does is a second, much larger C library that every user would compile"
)]
pub fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
