//! When the certificates in a file expire.

use howdah_core::types::WallTime;
use pkcs8::der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use pkcs8::der::{Decode as _, Reader as _, SliceReader, Tag, Tagged as _};

use super::pem::{Pem, TlsError};

/// The expiry of each certificate in the file. There is at least one.
pub fn of_each(file: &Pem) -> Result<Vec<WallTime>, TlsError> {
    let damaged = || TlsError::of(file.name(), "a certificate in it is damaged");
    (file.certificates()?.iter())
        .map(|certificate| not_after(certificate).ok_or_else(damaged))
        .collect()
}

/// Reads `tbsCertificate.validity.notAfter` (RFC 5280, section 4.1).
fn not_after(certificate: &[u8]) -> Option<WallTime> {
    let signed = *fields(AnyRef::from_der(certificate).ok()?)?.first()?;
    // The validity follows the signature's algorithm and the issuer. The optional version and the serial number are no sequences.
    let mut sequences = (fields(signed)?.into_iter()).filter(|it| it.tag() == Tag::Sequence);
    let end = *fields(sequences.nth(2)?)?.get(1)?;
    let since_1970 = match end.tag() {
        Tag::UtcTime => end.decode_as::<UtcTime>().ok()?.to_unix_duration(),
        _ => end.decode_as::<GeneralizedTime>().ok()?.to_unix_duration(),
    };
    since_1970.as_millis().try_into().ok().map(WallTime)
}

/// The elements of a DER sequence or set.
pub fn fields(sequence: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(sequence.value()).ok()?;
    let mut fields = Vec::new();
    while !reader.is_finished() {
        fields.push(reader.decode().ok()?);
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn until(year: i32) -> rcgen::Certificate {
        let mut wanted = rcgen::CertificateParams::new(["db1".to_owned()]).unwrap();
        wanted.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        wanted.self_signed(&key).unwrap()
    }

    /// Dates from 2050 on have another encoding.
    #[test]
    fn every_certificate_of_a_chain_has_its_date() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), until(2060).pem() + &until(2030).pem()).unwrap();
        assert_eq!(
            of_each(&Pem::from(file.path())).unwrap(),
            [WallTime(2_840_140_800_000), WallTime(1_893_456_000_000)]
        );
    }

    #[test]
    fn a_truncated_certificate_has_no_date() {
        let whole = until(2030);
        for length in 0..whole.der().len() {
            assert_eq!(not_after(&whole.der()[..length]), None);
        }
    }
}
