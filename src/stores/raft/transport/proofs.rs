//! Proofs that both sides have the same secret, and the keys derived from it, for both protocols.

use std::io;

use hmac::{Hmac, Mac};
use sha2::Sha256;

use super::noise::KeyAgreement;
use super::{SECRET_MISMATCH, invalid, refused};
use crate::config::Secret;

/// What a proof covers: the secret and both introductions, byte for byte.
pub(super) struct ProofInput<'a> {
    pub(super) secret: &'a Secret,
    /// The caller's introduction.
    pub(super) first: &'a [u8],
    /// The callee's introduction.
    pub(super) second: &'a [u8],
}

impl ProofInput<'_> {
    fn derive(&self, label: &str) -> io::Result<[u8; 32]> {
        let secret = self.secret.expose().as_bytes();
        derive(secret, label, &[self.first, self.second])
    }

    /// Returns the session and the caller's proof. `agreement` includes the callee's message, and is `None` in the first protocol.
    pub(super) fn prove(
        &self,
        agreement: Option<(KeyAgreement, &str)>,
    ) -> io::Result<(Session, String)> {
        match agreement {
            Some((agreement, answer)) => {
                let secret = self.derive("agreement")?;
                let (common, proof) = agreement.prove(&unhex(answer)?, &secret)?;
                Ok((Session::agreed(common)?, hex(&proof)))
            }
            None => {
                let session = Session(self.derive("session")?);
                let proof = session.proof("caller's proof")?;
                Ok((session, proof))
            }
        }
    }

    /// Verifies the caller's proof and returns the session.
    ///
    /// # Errors
    /// Fails if the proof was made with another secret, or if an introduction was altered in transit.
    pub(super) fn examine(
        &self,
        agreement: Option<KeyAgreement>,
        proof: &str,
    ) -> io::Result<Session> {
        match agreement {
            Some(agreement) => {
                let secret = self.derive("agreement")?;
                Session::agreed(agreement.examine(&unhex(proof)?, &secret)?)
            }
            None => {
                let session = Session(self.derive("session")?);
                session.check("caller's proof", proof)?;
                Ok(session)
            }
        }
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

    /// Returns a proof that this side has derived the same session as the other.
    pub(super) fn proof(&self, label: &str) -> io::Result<String> {
        Ok(hex(&derive(&self.0, label, &[])?))
    }

    /// Verifies the other side's proof.
    ///
    /// # Errors
    /// Fails if the other side has derived a different session.
    pub(super) fn check(&self, label: &str, proof: &str) -> io::Result<()> {
        mac(&self.0, &[label.as_bytes()])?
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

/// Encodes bytes as hexadecimal text.
pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// Decodes hexadecimal text.
///
/// # Errors
/// Returns `InvalidData` unless the text consists of pairs of hexadecimal digits.
pub(super) fn unhex(text: &str) -> io::Result<Vec<u8>> {
    let digits: Option<Vec<u32>> = text.chars().map(|c| c.to_digit(16)).collect();
    let bytes = digits.and_then(|digits| {
        let pairs = digits.chunks(2).map(|pair| match pair {
            [high, low] => u8::try_from(high * 16 + low).ok(),
            _ => None,
        });
        pairs.collect()
    });
    bytes.ok_or_else(|| invalid("not bytes in hexadecimal digits"))
}
