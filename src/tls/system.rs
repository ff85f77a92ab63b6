//! The system's CA bundle, which a client trusts if its settings name no authority.
//!
//! The bundle has about 140 certificates, so it is read only when the first server presents a certificate. Most stores and members are reached
//! without TLS, and neither a command line nor an idle node should pay for what it never needs.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

use super::pem::Pem;
use super::self_signed::server_verifier;

/// Where distributions keep the bundle.
pub(crate) const BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Verifies a server's chain and host name against the system's bundle.
#[derive(Debug)]
pub(crate) struct SystemAuthorities {
    provider: Arc<CryptoProvider>,
    bundles: &'static [&'static str],
    /// The verifier built from the bundle on first use, or the reason why there is none.
    read: OnceLock<Result<Arc<dyn ServerCertVerifier>, String>>,
}

impl SystemAuthorities {
    pub(crate) fn new(provider: Arc<CryptoProvider>) -> SystemAuthorities {
        SystemAuthorities::of(provider, &BUNDLES)
    }

    fn of(provider: Arc<CryptoProvider>, bundles: &'static [&'static str]) -> SystemAuthorities {
        SystemAuthorities {
            provider,
            bundles,
            read: OnceLock::new(),
        }
    }

    fn verifier(&self) -> Result<&Arc<dyn ServerCertVerifier>, Error> {
        let read = self.read.get_or_init(|| {
            let found = self.bundles.iter().find_map(|file| Pem::from(file).roots().ok());
            let roots = found.ok_or_else(|| {
                "this system has no CA certificates to verify the server with: install the package ca-certificates, set cacert, \
                 or switch the verification off (ctl.insecure, or verify of a store)"
                    .to_owned()
            })?;
            server_verifier(roots, Arc::clone(&self.provider))
                .map_err(|error| format!("the system's CA certificates cannot be used: {error}"))
        });
        read.as_ref().map_err(|what| Error::General(what.clone()))
    }
}

impl ServerCertVerifier for SystemAuthorities {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        stapled: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verifier()?
            .verify_server_cert(end_entity, intermediates, name, stapled, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, cert, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::crypto::ring;

    fn checks(authorities: &SystemAuthorities) -> Error {
        let made = rcgen::generate_simple_self_signed(["store".to_owned()]).unwrap();
        let name = ServerName::try_from("store").unwrap();
        authorities
            .verify_server_cert(made.cert.der(), &[], &name, &[], UnixTime::now())
            .unwrap_err()
    }

    #[test]
    fn nothing_is_read_before_a_server_shows_a_certificate() {
        let authorities = SystemAuthorities::new(Arc::new(ring::default_provider()));
        assert!(!authorities.supported_verify_schemes().is_empty());
        assert!(authorities.read.get().is_none());
        checks(&authorities);
        assert!(authorities.read.get().is_some());
    }

    #[test]
    fn without_any_authority_no_server_is_believed_and_the_reason_says_what_to_do() {
        let authorities =
            SystemAuthorities::of(Arc::new(ring::default_provider()), &["/nowhere/ca.crt"]);
        let refused = checks(&authorities).to_string();
        assert!(refused.contains("set cacert"), "{refused}");
    }
}
