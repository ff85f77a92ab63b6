//! Relaxed verification of a server's certificate.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use super::legacy::readable;

/// Accepts more certificates than rustls does by itself. The handshake's signatures are always verified.
#[derive(Debug)]
pub struct RelaxedVerifier {
    rule: Arc<dyn Rule>,
    provider: Arc<CryptoProvider>,
}

/// What a server has presented, and the name and time for which that must be valid.
pub struct Presented<'a> {
    pub certificate: &'a CertificateDer<'a>,
    pub name: &'a ServerName<'a>,
    pub chain: &'a [CertificateDer<'a>],
    ocsp: &'a [u8],
    pub now: UnixTime,
}

pub type Verification = Result<ServerCertVerified, Error>;

impl Presented<'_> {
    pub(crate) fn verify_with(&self, verifier: &dyn ServerCertVerifier) -> Verification {
        verifier.verify_server_cert(self.certificate, self.chain, self.name, self.ocsp, self.now)
    }
}

/// Decides which certificates are accepted.
pub trait Rule: std::fmt::Debug + Send + Sync {
    fn check(&self, presented: &Presented<'_>) -> Verification;
}

/// Ignores the host name. Without a verifier for the chain it checks nothing, which is encryption without authentication.
#[derive(Debug)]
struct AnyName(Option<Arc<dyn ServerCertVerifier>>);

impl Rule for AnyName {
    fn check(&self, presented: &Presented<'_>) -> Verification {
        let Some(chain) = &self.0 else {
            return Ok(ServerCertVerified::assertion());
        };
        match presented.verify_with(chain.as_ref()) {
            // The name is checked last, so this error means that everything else is valid.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            other => other,
        }
    }
}

impl RelaxedVerifier {
    pub fn new(rule: Arc<dyn Rule>, provider: Arc<CryptoProvider>) -> Arc<Self> {
        Arc::new(RelaxedVerifier { rule, provider })
    }

    /// Accepts every certificate.
    pub fn nothing(provider: Arc<CryptoProvider>) -> Arc<Self> {
        Self::new(Arc::new(AnyName(None)), provider)
    }

    /// Verifies a certificate with `chain`, but ignores the server's name.
    pub fn any_name(
        chain: Arc<dyn ServerCertVerifier>,
        provider: Arc<CryptoProvider>,
    ) -> Arc<Self> {
        Self::new(Arc::new(AnyName(Some(chain))), provider)
    }
}

impl ServerCertVerifier for RelaxedVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Verification {
        self.rule.check(&Presented {
            certificate,
            name,
            chain,
            ocsp,
            now,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, &readable(cert), signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, &readable(cert), signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
