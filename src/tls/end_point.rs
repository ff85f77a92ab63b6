//! The channel binding `tls-server-end-point` (RFC 5929): the hash of the server's certificate, by the function that its signature uses.

use pkcs8::der::Decode as _;
use pkcs8::der::asn1::{AnyRef, ObjectIdentifier};
use sha2::{Digest as _, Sha224, Sha256, Sha384, Sha512};

use super::expiry::fields;

const RSA_PSS: &str = "1.2.840.113549.1.1.10";

/// Returns `None` if the signature has no hash function of its own, as with Ed25519. PostgreSQL cannot bind to such a certificate either.
pub fn of(certificate: &[u8]) -> Option<Vec<u8>> {
    let name = |algorithm: &[AnyRef<'_>]| {
        Some(
            algorithm
                .first()?
                .decode_as::<ObjectIdentifier>()
                .ok()?
                .to_string(),
        )
    };
    let mut algorithm = fields(*fields(AnyRef::from_der(certificate).ok()?)?.get(1)?)?;
    if name(&algorithm)? == RSA_PSS {
        let hash = *fields(*algorithm.get(1)?)?.first()?;
        algorithm = fields(*fields(hash)?.first()?)?;
    }
    // Each function has a name with RSA, with ECDSA and by itself. SHA-256 also stands in for MD5 and SHA-1.
    Some(match name(&algorithm)?.as_str() {
        "1.2.840.113549.1.1.14" | "1.2.840.10045.4.3.1" | "2.16.840.1.101.3.4.2.4" => {
            Sha224::digest(certificate).to_vec()
        }
        "1.2.840.113549.1.1.11"
        | "1.2.840.10045.4.3.2"
        | "2.16.840.1.101.3.4.2.1"
        | "1.2.840.113549.1.1.4"
        | "1.2.840.113549.1.1.5"
        | "1.2.840.10045.4.1" => Sha256::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" | "2.16.840.1.101.3.4.2.2" => {
            Sha384::digest(certificate).to_vec()
        }
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" | "2.16.840.1.101.3.4.2.3" => {
            Sha512::digest(certificate).to_vec()
        }
        _ => return None,
    })
}
