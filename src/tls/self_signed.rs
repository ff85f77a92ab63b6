//! Accepts a certificate that is its own authority.
//!
//! `openssl req -x509` makes such certificates. OpenSSL trusts a peer that presents one from its CA file, but webpki refuses a CA certificate as
//! an end-entity certificate. This module lets one file serve all purposes, as it does with Patroni.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use super::check::{Presented, RelaxedVerifier, Rule, Verification};

/// Accepts what `chain` accepts, and also the authorities' own certificates.
#[derive(Debug)]
pub struct SelfSigned<V: ?Sized> {
    authorities: Arc<RootCertStore>,
    chain: Arc<V>,
}

/// Builds a verifier that checks a server's certificate, its dates and its host name against these authorities.
///
/// # Errors
/// Fails if no authority is given.
pub fn server_verifier(
    authorities: RootCertStore,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    let authorities = Arc::new(authorities);
    let chain = WebPkiServerVerifier::builder_with_provider(authorities.clone(), provider.clone());
    let rule = Arc::new(SelfSigned::new(authorities, chain.build()?));
    Ok(RelaxedVerifier::new(rule, provider))
}

impl<V: ?Sized> SelfSigned<V> {
    /// `chain` must use the same authorities.
    pub fn new(authorities: Arc<RootCertStore>, chain: Arc<V>) -> Self {
        SelfSigned { authorities, chain }
    }

    /// Whether a certificate was refused only for being a CA certificate, and belongs to one of our authorities.
    fn is_ours(&self, certificate: &CertificateDer<'_>, refused: &Error) -> bool {
        let Error::InvalidCertificate(CertificateError::Other(reason)) = refused else {
            return false;
        };
        // rustls does not export the type of this error, only its text. webpki checks the dates before it returns this error.
        if reason.to_string() != "CaUsedAsEndEntity" {
            return false;
        }
        // An authority is a name and a key. A peer that proves in the handshake that it has that key could sign any other certificate anyway.
        // That is not true with name constraints, which are not checked here, so such an authority is refused.
        let mut shown = RootCertStore::empty();
        shown.add(certificate.clone()).is_ok()
            && shown
                .roots
                .iter()
                .all(|it| it.name_constraints.is_none() && self.authorities.roots.contains(it))
    }
}

impl Rule for SelfSigned<WebPkiServerVerifier> {
    fn check(&self, presented: &Presented<'_>) -> Verification {
        match presented.verify_with(self.chain.as_ref()) {
            Err(refused) if self.is_ours(presented.certificate, &refused) => {
                let certificate = ParsedCertificate::try_from(presented.certificate)?;
                verify_server_name(&certificate, presented.name)?;
                Ok(ServerCertVerified::assertion())
            }
            other => other,
        }
    }
}

impl ClientCertVerifier for SelfSigned<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.chain.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chain.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self
            .chain
            .verify_client_cert(end_entity, intermediates, now)
        {
            Err(refused) if self.is_ours(end_entity, &refused) => {
                Ok(ClientCertVerified::assertion())
            }
            other => other,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::ServerName;
    use rustls::server::WebPkiClientVerifier;

    use super::*;

    /// Makes a certificate as `openssl req -x509` does, valid for the year 2020.
    fn made() -> CertificateDer<'static> {
        let mut wanted = rcgen::CertificateParams::new(["store".to_owned()]).unwrap();
        wanted.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        wanted.not_before = rcgen::date_time_ymd(2020, 1, 1);
        wanted.not_after = rcgen::date_time_ymd(2021, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        wanted.self_signed(&key).unwrap().der().clone()
    }

    fn authorities(certificate: &CertificateDer<'static>) -> RootCertStore {
        let mut authorities = RootCertStore::empty();
        authorities.add(certificate.clone()).unwrap();
        authorities
    }

    fn year(year: u64) -> UnixTime {
        let days = (year - 1970) * 365 + 100;
        UnixTime::since_unix_epoch(Duration::from_secs(days * 24 * 60 * 60))
    }

    #[test]
    fn a_server_may_show_its_authoritys_certificate_for_its_name_and_time() {
        let (own, strangers) = (made(), made());
        let verifier = server_verifier(authorities(&own), Arc::new(crate::provider())).unwrap();
        let check = |certificate: &CertificateDer<'_>, name: &'static str, now: UnixTime| {
            let name = ServerName::try_from(name).unwrap();
            verifier.verify_server_cert(certificate, &[], &name, &[], now)
        };
        assert!(check(&own, "store", year(2020)).is_ok());
        assert!(matches!(
            check(&own, "another", year(2020)),
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForNameContext { .. }
            ))
        ));
        assert!(matches!(
            check(&own, "store", year(2022)),
            Err(Error::InvalidCertificate(
                CertificateError::ExpiredContext { .. }
            ))
        ));
        assert!(check(&strangers, "store", year(2020)).is_err());
    }

    #[test]
    fn a_client_may_show_its_authoritys_certificate_in_its_time() {
        let (own, strangers) = (made(), made());
        let authorities = Arc::new(authorities(&own));
        let chain = WebPkiClientVerifier::builder_with_provider(
            Arc::clone(&authorities),
            Arc::new(crate::provider()),
        );
        let verifier = SelfSigned::new(authorities, chain.build().unwrap());
        assert!(verifier.client_auth_mandatory());
        assert!(verifier.verify_client_cert(&own, &[], year(2020)).is_ok());
        assert!(verifier.verify_client_cert(&own, &[], year(2019)).is_err());
        assert!(
            verifier
                .verify_client_cert(&strangers, &[], year(2020))
                .is_err()
        );
    }
}
