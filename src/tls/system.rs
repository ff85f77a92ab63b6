//! The system's CA bundle, which a client trusts if its settings name no authority.
//!
//! The bundle has about 140 certificates, so it is read only when the first server presents a certificate. Most stores and members are reached
//! without TLS, and neither a command line nor an idle node should pay for what it never needs.

use std::sync::{Arc, OnceLock};

use rustls::Error;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;

use super::check::{Presented, Rule, Verification};
use super::pem::Pem;
use super::self_signed::server_verifier;

/// Where distributions keep the bundle.
pub const BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Verifies a server's chain and host name against the system's bundle.
#[derive(Debug)]
pub struct SystemAuthorities {
    provider: Arc<CryptoProvider>,
    bundles: &'static [&'static str],
    /// The verifier built from the bundle on first use, or the reason why there is none.
    read: OnceLock<Result<Arc<dyn ServerCertVerifier>, String>>,
}

impl SystemAuthorities {
    pub fn new(provider: Arc<CryptoProvider>) -> SystemAuthorities {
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

impl Rule for SystemAuthorities {
    fn check(&self, presented: &Presented<'_>) -> Verification {
        presented.verify_with(self.verifier()?.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::RelaxedVerifier;
    use rustls::pki_types::{ServerName, UnixTime};

    fn trusting(authorities: &Arc<SystemAuthorities>) -> Arc<RelaxedVerifier> {
        RelaxedVerifier::new(authorities.clone(), Arc::clone(&authorities.provider))
    }

    fn checks(authorities: &Arc<SystemAuthorities>) -> Error {
        let made = rcgen::generate_simple_self_signed(["store".to_owned()]).unwrap();
        let name = ServerName::try_from("store").unwrap();
        trusting(authorities)
            .verify_server_cert(made.cert.der(), &[], &name, &[], UnixTime::now())
            .unwrap_err()
    }

    #[test]
    fn nothing_is_read_before_a_server_shows_a_certificate() {
        let authorities = Arc::new(SystemAuthorities::new(Arc::new(crate::provider())));
        assert!(!trusting(&authorities).supported_verify_schemes().is_empty());
        assert!(authorities.read.get().is_none());
        checks(&authorities);
        assert!(authorities.read.get().is_some());
    }

    #[test]
    fn without_any_authority_no_server_is_believed_and_the_reason_says_what_to_do() {
        let authorities = Arc::new(SystemAuthorities::of(
            Arc::new(crate::provider()),
            &["/nowhere/ca.crt"],
        ));
        let refused = checks(&authorities).to_string();
        assert!(refused.contains("set cacert"), "{refused}");
    }
}
