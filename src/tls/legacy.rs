//! Reads the certificates that OpenSSL accepts and webpki does not: those of X.509 version 1, and those that name their host only in the common name.
//! Citus, `openssl x509 -req` and the commands in PostgreSQL's manual make such certificates. Each is rewritten as one of version 3 with the same meaning.

use std::net::IpAddr;

use pkcs8::der::asn1::AnyRef;
use pkcs8::der::{Decode as _, Encode as _, Tag, TagNumber, Tagged as _};
use rustls::Error;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::expiry::fields;

/// Tags and object identifiers from RFC 5280.
const VERSION: Tag = context_specific(0, true);
const EXTENSIONS: Tag = context_specific(3, true);
const DNS_NAME: Tag = context_specific(2, false);
const IP_ADDRESS: Tag = context_specific(7, false);
const COMMON_NAME: [u8; 3] = [0x55, 0x04, 0x03];
const SUBJECT_ALT_NAME: [u8; 3] = [0x55, 0x1d, 0x11];

pub struct Rewritten {
    pub certificate: CertificateDer<'static>,
    /// The part that a signature covers, as it is in `certificate`.
    pub body: Vec<u8>,
    /// The same part as the issuer has signed it.
    pub signed: Vec<u8>,
}

const fn context_specific(number: u32, constructed: bool) -> Tag {
    Tag::ContextSpecific {
        constructed,
        number: TagNumber(number),
    }
}

fn element(tag: Tag, contents: &[u8]) -> Option<Vec<u8>> {
    AnyRef::new(tag, contents).ok()?.to_der().ok()
}

fn joined(elements: &[AnyRef<'_>]) -> Option<Vec<u8>> {
    let each: Option<Vec<_>> = elements.iter().map(|it| it.to_der().ok()).collect();
    Some(each?.concat())
}

fn has_tag(element: &AnyRef<'_>, tag: Tag) -> bool {
    element.tag() == tag
}

/// The last field of an attribute or an extension, if it has this identifier.
fn value_of<'a>(pair: AnyRef<'a>, identifier: [u8; 3]) -> Option<&'a [u8]> {
    let pair = fields(pair)?;
    (pair.first()?.value() == identifier).then_some(pair.last()?.value())
}

/// The subject's common name as an alternative name. As in libpq, it counts only if there is none of its type among `names`.
fn implied_name(subject: AnyRef<'_>, names: &[AnyRef<'_>]) -> Option<Vec<u8>> {
    let mut attributes = fields(subject)?.into_iter().filter_map(fields).flatten();
    let name = attributes.find_map(|it| value_of(it, COMMON_NAME))?;
    let name = str::from_utf8(name).ok()?;
    let (tag, value) = match name.parse() {
        Ok(IpAddr::V4(address)) => (IP_ADDRESS, address.octets().to_vec()),
        Ok(IpAddr::V6(address)) => (IP_ADDRESS, address.octets().to_vec()),
        Err(_) => {
            DnsName::try_from(name.trim_start_matches("*.")).ok()?;
            (DNS_NAME, name.into())
        }
    };
    element(tag, &value).filter(|_| !names.iter().any(|it| has_tag(it, tag)))
}

impl Rewritten {
    /// Returns `None` if the certificate needs no change, or is damaged.
    pub fn of(certificate: &[u8]) -> Option<Rewritten> {
        let outer = fields(AnyRef::from_der(certificate).ok()?)?;
        let (signed, signature) = outer.split_first()?;
        let mut parts = fields(*signed)?;
        let has_version = has_tag(parts.first()?, VERSION);
        parts.drain(..usize::from(has_version));
        let mut extensions = match parts.pop_if(|it| has_tag(it, EXTENSIONS)) {
            Some(wrapped) => fields(*fields(wrapped)?.first()?)?,
            None => Vec::new(),
        };
        let names = match extensions
            .iter()
            .find_map(|it| value_of(*it, SUBJECT_ALT_NAME))
        {
            Some(names) => fields(AnyRef::from_der(names).ok()?)?,
            None => Vec::new(),
        };
        let mut added = Vec::new();
        // The subject follows the serial number, the algorithm, the issuer and the validity.
        if let Some(name) = implied_name(*parts.get(4)?, &names) {
            extensions.retain(|it| value_of(*it, SUBJECT_ALT_NAME).is_none());
            let names = element(Tag::Sequence, &[joined(&names)?, name].concat())?;
            let identifier = element(Tag::ObjectIdentifier, &SUBJECT_ALT_NAME)?;
            let value = element(Tag::OctetString, &names)?;
            added = element(Tag::Sequence, &[identifier, value].concat())?;
        } else if has_version {
            return None;
        }
        let extensions = element(Tag::Sequence, &[joined(&extensions)?, added].concat())?;
        let body = [
            element(VERSION, &element(Tag::Integer, &[2])?)?,
            joined(&parts)?,
            element(EXTENSIONS, &extensions)?,
        ];
        let body = element(Tag::Sequence, &body.concat())?;
        let whole = element(Tag::Sequence, &[body.clone(), joined(signature)?].concat())?;
        Some(Rewritten {
            certificate: whole.into(),
            body,
            signed: signed.to_der().ok()?,
        })
    }
}

/// The certificate in a form from which rustls can read the public key.
pub fn readable<'a>(certificate: &CertificateDer<'a>) -> CertificateDer<'a> {
    Rewritten::of(certificate).map_or_else(|| certificate.clone(), |it| it.certificate)
}

/// Like [`CertifiedKey::from_der`], for a certificate of any version.
///
/// # Errors
/// The key cannot be used, or does not belong to the first certificate.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let checked = CertifiedKey::from_der(chain.iter().map(readable).collect(), key, provider)?;
    Ok(CertifiedKey::new(chain, checked.key))
}
