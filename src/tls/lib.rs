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
    use rustls::crypto::ring::{default_provider, kx_group};
    rustls::crypto::CryptoProvider {
        // By default P-384 comes first, which ring computes many times more slowly than the others.
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1],
        ..default_provider()
    }
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup;

    use super::client::{Trust, config};

    /// A client sends a key for its first group, which most servers take.
    #[test]
    fn the_fastest_key_exchange_is_offered_first() {
        let config = config(&Trust::Anybody, None).unwrap();
        let groups = &config.crypto_provider().kx_groups;
        assert_eq!(groups[0].name(), NamedGroup::X25519);
        // PostgreSQL before 18 accepts only this one by default.
        assert!(groups.iter().any(|it| it.name() == NamedGroup::secp256r1));
    }
}
