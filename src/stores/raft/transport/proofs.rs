//! Proofs that both sides have the same secret, and the keys derived from it.

use std::io;

use hmac::{Hmac, KeyInit as _, Mac};
use howdah_core::secret::Secret;
use sha2::Sha256;

use super::noise::KeyAgreement;
use super::{SECRET_MISMATCH, invalid, refused};

const CALLEES_PROOF: &str = "callee's proof";

/// What a proof covers: the secret and both introductions, byte for byte.
pub(super) struct ProofInput<'a> {
    pub(super) secret: &'a Secret,
    /// The caller's introduction.
    pub(super) first: &'a [u8],
    /// The callee's introduction.
    pub(super) second: &'a [u8],
}

impl ProofInput<'_> {
    fn preshared_key(&self) -> io::Result<[u8; 32]> {
        let secret = self.secret.expose().as_bytes();
        derive(secret, "agreement", &[self.first, self.second])
    }

    /// Returns the session and the caller's proof. `answer` is the callee's message of the agreement.
    pub(super) fn prove(
        &self,
        agreement: KeyAgreement,
        answer: &str,
    ) -> io::Result<(Session, String)> {
        let (common, proof) = agreement.prove(&unhex(answer)?, &self.preshared_key()?)?;
        Ok((Session::agreed(common)?, hex::encode(proof)))
    }

    /// Verifies the caller's proof and returns the session.
    ///
    /// # Errors
    /// Fails if the proof was made with another secret, or if an introduction was altered in transit.
    pub(super) fn examine(&self, agreement: KeyAgreement, proof: &str) -> io::Result<Session> {
        Session::agreed(agreement.examine(&unhex(proof)?, &self.preshared_key()?)?)
    }
}

/// The secret from which the keys of one connection are derived.
pub(super) struct Session([u8; 32]);

impl Session {
    fn agreed((one, other): ([u8; 32], [u8; 32])) -> io::Result<Session> {
        derive(&one, "session", &[&other]).map(Session)
    }

    #[cfg(test)]
    pub(super) fn for_tests() -> Session {
        Session([7; 32])
    }

    /// The key of one direction.
    pub(super) fn key(&self, sender: &str) -> io::Result<[u8; 32]> {
        derive(&self.0, sender, &[])
    }

    /// Returns the callee's proof that it has derived the same session as the caller.
    pub(super) fn proof(&self) -> io::Result<String> {
        Ok(hex::encode(derive(&self.0, CALLEES_PROOF, &[])?))
    }

    /// Verifies the callee's proof.
    ///
    /// # Errors
    /// Fails if the other side has derived a different session.
    pub(super) fn check(&self, proof: &str) -> io::Result<()> {
        mac(&self.0, &[CALLEES_PROOF.as_bytes()])?
            .verify_slice(&unhex(proof)?)
            .map_err(|_| refused(SECRET_MISMATCH))
    }
}

fn mac(key: &[u8], parts: &[&[u8]]) -> io::Result<Hmac<Sha256>> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).map_err(invalid)?;
    for part in parts {
        mac.update(part);
    }
    Ok(mac)
}

fn derive(key: &[u8], label: &str, parts: &[&[u8]]) -> io::Result<[u8; 32]> {
    let mut all = vec![label.as_bytes()];
    all.extend_from_slice(parts);
    Ok(mac(key, &all)?.finalize().into_bytes().into())
}

pub(super) fn unhex(text: &str) -> io::Result<Vec<u8>> {
    hex::decode(text).map_err(|_| invalid("not bytes in hexadecimal digits"))
}
