//! Verifies a server's certificate as libpq does. One that webpki would refuse for its form is [rewritten](super::legacy) first, and its issuer's
//! signature is checked against the original.

use std::sync::Arc;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateRevocationListDer, InvalidSignature,
    SignatureVerificationAlgorithm,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, OtherError, RootCertStore};
use webpki::{
    CertRevocationList, EndEntityCert, KeyUsage, OwnedCertRevocationList, RevocationOptionsBuilder,
    UnknownStatusPolicy,
};

use super::check::{Presented, RelaxedVerifier, Rule, Verification};
use super::legacy::Rewritten;

/// A signature algorithm that checks the original in place of a rewritten certificate.
#[derive(Debug)]
struct OfOriginal<'a> {
    algorithm: &'a dyn SignatureVerificationAlgorithm,
    body: &'a [u8],
    signed: &'a [u8],
}

impl SignatureVerificationAlgorithm for OfOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = if message == self.body {
            self.signed
        } else {
            message
        };
        self.algorithm
            .verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Checks a certificate's chain, dates and name.
#[derive(Debug)]
pub struct LikeLibpq {
    /// Verifies a certificate that needs no rewriting against `authorities` and `revocations`, including its name.
    pub usual: Arc<dyn ServerCertVerifier>,
    pub authorities: RootCertStore,
    pub revocations: Vec<CertificateRevocationListDer<'static>>,
    pub provider: Arc<CryptoProvider>,
}

impl LikeLibpq {
    pub fn into_verifier(self) -> Arc<dyn ServerCertVerifier> {
        let provider = Arc::clone(&self.provider);
        RelaxedVerifier::new(Arc::new(self), provider)
    }

    fn check_chain(
        &self,
        rewritten: &Rewritten,
        presented: &Presented<'_>,
    ) -> Result<(), webpki::Error> {
        let algorithms = self.provider.signature_verification_algorithms.all.iter();
        let algorithms = Vec::from_iter(algorithms.map(|algorithm| OfOriginal {
            algorithm: *algorithm,
            body: &rewritten.body,
            signed: &rewritten.signed,
        }));
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            algorithms.iter().map(|it| it as _).collect();
        let lists = self
            .revocations
            .iter()
            .map(|it| OwnedCertRevocationList::from_der(it).map(CertRevocationList::from));
        let lists = lists.collect::<Result<Vec<_>, _>>()?;
        let lists = Vec::from_iter(&lists);
        let revocation = RevocationOptionsBuilder::new(&lists).ok();
        let revocation =
            revocation.map(|it| it.with_status_policy(UnknownStatusPolicy::Allow).build());
        let certificate = EndEntityCert::try_from(&rewritten.certificate)?;
        let (authorities, usage) = (&self.authorities.roots, KeyUsage::server_auth());
        certificate.verify_for_usage(
            &algorithms,
            authorities,
            presented.chain,
            presented.now,
            usage,
            revocation,
            None,
        )?;
        Ok(())
    }
}

impl Rule for LikeLibpq {
    fn check(&self, presented: &Presented<'_>) -> Verification {
        let Some(rewritten) = Rewritten::of(presented.certificate) else {
            return presented.verify_with(self.usual.as_ref());
        };
        match self.check_chain(&rewritten, presented) {
            Ok(()) => {}
            // The usual verifier knows whether this is one of the authorities.
            Err(webpki::Error::CaUsedAsEndEntity) => {
                let any_name =
                    RelaxedVerifier::any_name(Arc::clone(&self.usual), Arc::clone(&self.provider));
                presented.verify_with(any_name.as_ref())?;
            }
            Err(error) => return Err(CertificateError::Other(OtherError(Arc::new(error))).into()),
        }
        verify_server_name(
            &ParsedCertificate::try_from(&rewritten.certificate)?,
            presented.name,
        )?;
        Ok(ServerCertVerified::assertion())
    }
}
