//! The cluster's secret, and the keys that follow from it.
//!
//! Keys are derived with HKDF-SHA-256 (RFC 5869), with one label for each purpose. The salt and the labels are a stored format: members of different
//! releases must derive the same keys.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::Rng as _;
use ring::hkdf;

use super::Secret;

const SALT: &[u8] = b"howdah cluster secret 1";
const KEY_BYTES: usize = 32;
/// Random bytes hardly repeat: 32 of them have about 30 different values. A repeated word or pattern has far fewer.
const MIN_DISTINCT_BYTES: usize = 18;

/// What a derived key is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyUse {
    Store,
    Pooler,
    Authority,
}

impl KeyUse {
    fn label(self) -> &'static [u8] {
        match self {
            KeyUse::Store => b"store password",
            KeyUse::Pooler => b"pooler password",
            KeyUse::Authority => b"certificate authority",
        }
    }
}

/// At least 32 random bytes that all members share.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct ClusterSecret(Vec<u8>);

/// Text that is not a usable secret.
#[derive(Debug, thiserror::Error)]
#[error(
    "is too weak: it must be at least 32 random bytes, in hexadecimal or base64; `howdah secret` makes one"
)]
pub struct WeakSecret;

impl ClusterSecret {
    /// Returns the text of a new secret.
    #[must_use]
    pub fn generate() -> String {
        loop {
            let text = hexadecimal(&rand::rng().random::<[u8; KEY_BYTES]>());
            if text.parse::<ClusterSecret>().is_ok() {
                return text;
            }
        }
    }

    #[must_use]
    pub fn key(&self, key_use: KeyUse) -> [u8; KEY_BYTES] {
        let mut key = [0; KEY_BYTES];
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, SALT).extract(&self.0);
        let label = [key_use.label()];
        let expanded = extracted.expand(&label, hkdf::HKDF_SHA256);
        if expanded.and_then(|it| it.fill(&mut key)).is_err() {
            unreachable!("HKDF fails only if the length is not that of the hash");
        }
        key
    }

    #[must_use]
    pub fn password(&self, key_use: KeyUse) -> Secret {
        Secret::new(hexadecimal(&self.key(key_use)))
    }
}

impl FromStr for ClusterSecret {
    type Err = WeakSecret;

    fn from_str(text: &str) -> Result<Self, WeakSecret> {
        let bytes = if text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let pairs = (0..text.len()).step_by(2);
            pairs
                .map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok())
                .collect()
        } else {
            STANDARD.decode(text).ok()
        };
        let is_strong = |bytes: &Vec<u8>| {
            let distinct: BTreeSet<_> = bytes.iter().collect();
            bytes.len() >= KEY_BYTES && distinct.len() >= MIN_DISTINCT_BYTES
        };
        bytes.filter(is_strong).map(ClusterSecret).ok_or(WeakSecret)
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

pub(crate) fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected key comes from another implementation of RFC 5869.
    #[test]
    fn keys_are_those_of_the_standard() {
        let bytes: Vec<u8> = (0..32).collect();
        let secret: ClusterSecret = hexadecimal(&bytes).parse().unwrap();
        assert_eq!(
            secret.password(KeyUse::Store).expose(),
            "b4b2ee76009d8d9da2793b61ca1241969044d10017248267f32aa5f988939b30"
        );
        assert_eq!(
            secret.password(KeyUse::Pooler).expose(),
            "1f9481e30a7d8707937904f529edd014e8558bc2e8e5f8fd2bdb44fddd1ff09e"
        );
        assert_eq!(
            secret.password(KeyUse::Authority).expose(),
            "88d4d79215244cd25883b9f1e71978b5a423c9eebf0b67aced70b6585a507004"
        );
        assert_eq!(
            STANDARD.encode(bytes).parse::<ClusterSecret>().unwrap(),
            secret
        );
    }

    #[test]
    fn a_weak_secret_is_refused() {
        let good = ClusterSecret::generate();
        assert!(good.parse::<ClusterSecret>().is_ok());
        for weak in [
            "",
            "changeme",
            &good[..62],
            &good[..63],
            &"0123456789abcdef".repeat(4),
            &"password".repeat(6),
            "correct-horse-battery-staple-and-some-more-words",
        ] {
            assert!(weak.parse::<ClusterSecret>().is_err(), "{weak}");
        }
    }
}
