//! The cluster's secret, and the keys that follow from it.
//!
//! Keys are derived with HKDF-SHA-256 (RFC 5869), with one label for each purpose. The salt and the labels are a stored format: members of different
//! releases must derive the same keys.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use howdah_core::secret::Secret;
use rand::RngExt as _;
use ring::hkdf;
use sha2::{Digest as _, Sha256};

const SALT: &[u8] = b"howdah cluster secret 1";
const KEY_BYTES: usize = 32;
/// Random bytes hardly repeat: 32 of them have about 30 different values. A repeated word or pattern has far fewer.
const MIN_DISTINCT_BYTES: usize = 18;

/// The length of a generated secret's text, and of the checksum at its end. The checksum shows where such a secret was appended to another.
const GENERATED_CHARS: usize = 2 * KEY_BYTES;
const CHECKSUM_CHARS: usize = 8;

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

/// Why the contents of the secret's file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    #[error(transparent)]
    Weak(#[from] WeakSecret),
    #[error(
        "has two secrets on one line, because the first had no line break after it: put one before the last 64 characters of that line"
    )]
    RunTogether,
    #[error("holds more than two secrets; finish one rotation before the next")]
    TooMany,
}

fn checksum(text: &[u8]) -> String {
    hex::encode(&Sha256::digest(text)[..CHECKSUM_CHARS / 2])
}

fn is_hexadecimal(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether a generated secret follows something else in this word.
fn ends_with_another(word: &str) -> bool {
    let generated = word.as_bytes().last_chunk::<GENERATED_CHARS>();
    let parts = generated.map(|it| it.split_at(GENERATED_CHARS - CHECKSUM_CHARS));
    word.len() > GENERATED_CHARS
        && parts.is_some_and(|(text, sum)| checksum(text).as_bytes() == sum)
}

/// Joins the lines that an encoder has wrapped: `openssl` after 64 characters, `base64` after 76 and `xxd` after 60.
fn unwrapped(lines: &[&str]) -> Vec<String> {
    let is_continued = |line: &&str, next: &&str| {
        let is_full = match is_hexadecimal(line) {
            true => line.len() == 60,
            false => matches!(line.len(), 64 | 76) && !line.ends_with('='),
        };
        let is_another = next.len() >= GENERATED_CHARS && is_hexadecimal(next);
        is_full && next.len() <= line.len() && !is_another
    };
    lines.chunk_by(is_continued).map(<[_]>::concat).collect()
}

impl ClusterSecret {
    /// Returns the text of a new secret.
    #[must_use]
    pub fn generate() -> String {
        loop {
            let random = hex::encode(rand::rng().random::<[u8; KEY_BYTES - CHECKSUM_CHARS / 2]>());
            let text = format!("{random}{}", checksum(random.as_bytes()));
            if text.parse::<ClusterSecret>().is_ok() {
                return text;
            }
        }
    }

    /// Reads the secrets of a file, which may be none. Quotes and comments are skipped.
    ///
    /// # Errors
    /// A secret is weak, two have run together, or there are more than two.
    pub fn read_all(text: &str) -> Result<Vec<ClusterSecret>, SecretsError> {
        fn parse(words: &[impl AsRef<str>]) -> Result<Vec<ClusterSecret>, SecretsError> {
            let secrets = words.iter().map(|word| word.as_ref().parse());
            let secrets = secrets.collect::<Result<Vec<_>, WeakSecret>>()?;
            (secrets.len() <= 2)
                .then_some(secrets)
                .ok_or(SecretsError::TooMany)
        }
        let lines = text.lines().filter_map(|line| line.split('#').next());
        let words = lines
            .flat_map(|line| line.split(|it: char| it.is_whitespace() || it == '"' || it == '\''));
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        if words.iter().any(|word| ends_with_another(word)) {
            return Err(SecretsError::RunTogether);
        }
        // Two lines that are secrets by themselves stay two secrets, because running clusters have their keys from them.
        parse(&words).or_else(|_| parse(&unwrapped(&words)))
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
        Secret::new(hex::encode(self.key(key_use)))
    }
}

impl FromStr for ClusterSecret {
    type Err = WeakSecret;

    fn from_str(text: &str) -> Result<Self, WeakSecret> {
        let bytes = if is_hexadecimal(text) {
            hex::decode(text).ok()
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected key comes from another implementation of RFC 5869.
    #[test]
    fn keys_are_those_of_the_standard() {
        let bytes: Vec<u8> = (0..32).collect();
        let secret: ClusterSecret = hex::encode(&bytes).parse().unwrap();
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

    fn wrapped(text: &str, width: usize) -> String {
        let lines = text.as_bytes().chunks(width);
        lines
            .map(|line| format!("{}\r\n", str::from_utf8(line).unwrap()))
            .collect()
    }

    #[test]
    fn a_wrapped_secret_is_one_secret_also_during_a_rotation() {
        let new = ClusterSecret::generate();
        let bytes = |count: u8| Vec::from_iter((0..count).map(|it| it.wrapping_mul(37)));
        for (old, width) in [
            (STANDARD.encode(bytes(64)), 64),
            (STANDARD.encode(bytes(64)), 76),
            (STANDARD.encode(bytes(128)), 64),
            (hex::encode(bytes(32)), 60),
        ] {
            let (file, [old, added]) = (
                wrapped(&old, width),
                [&old, &new].map(|it| it.parse::<ClusterSecret>().unwrap()),
            );
            let read = |text: &str| ClusterSecret::read_all(text).unwrap();
            assert_eq!(read(&file), std::slice::from_ref(&old));
            assert_eq!(
                read(&format!("{file}{new}\n")),
                [old.clone(), added.clone()]
            );
            assert_eq!(read(&format!("{new}\n{file}")), [added, old]);
        }
        let two = wrapped(&STANDARD.encode(bytes(96)), 64);
        assert_eq!(ClusterSecret::read_all(&two).unwrap().len(), 2);
    }

    #[test]
    fn a_secret_that_is_appended_without_a_line_break_is_noticed() {
        let bytes: Vec<u8> = (0..64).collect();
        for old in [ClusterSecret::generate(), STANDARD.encode(&bytes[..48])] {
            let read = ClusterSecret::read_all(&format!("{old}{}\n", ClusterSecret::generate()));
            assert!(matches!(read, Err(SecretsError::RunTogether)), "{read:?}");
        }
        let long = ClusterSecret::read_all(&hex::encode(&bytes)).unwrap();
        assert_eq!(long, [ClusterSecret(bytes)]);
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
