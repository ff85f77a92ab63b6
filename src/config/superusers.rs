//! The superusers of existing data, and which of them the agent uses.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use howdah_core::secret::Secret;
use ring::{digest, hmac, pbkdf2};

/// The superusers who may log in, beginning with the one that initdb created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Superusers {
    first: String,
    /// Each superuser's name and `rolpassword`.
    all: Vec<(String, Option<Secret>)>,
}

impl Superusers {
    /// Takes each superuser's name and stored password. Returns `None` if the list is empty.
    #[must_use]
    pub fn new(all: Vec<(String, Option<Secret>)>) -> Option<Superusers> {
        let first = all.first()?.0.clone();
        Some(Superusers { first, all })
    }

    /// The first of `names` that is a superuser, or else the bootstrap superuser.
    pub(super) fn choose<'a>(&'a self, mut names: impl Iterator<Item = &'a str>) -> &'a str {
        let is_there = |name: &&str| self.all.iter().any(|(there, _)| there == name);
        names.find(is_there).unwrap_or(&self.first)
    }

    /// Whether this is the password of the superuser `name`, or `None` if that cannot be determined from what is stored.
    pub(super) fn is_password(&self, name: &str, password: &str) -> Option<bool> {
        let (_, stored) = self.all.iter().find(|(there, _)| there == name)?;
        is_password(stored.as_ref()?.expose(), password)
    }
}

/// A role can give itself a verifier with any number of iterations, and checking that must not take the agent minutes.
const MAX_ITERATIONS: u32 = 1_000_000;

/// The parts of a SCRAM verifier with which a password is checked.
struct Verifier {
    iterations: NonZeroU32,
    salt: Vec<u8>,
    stored_key: Vec<u8>,
}

impl Verifier {
    /// Parses `SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>`.
    fn parse(text: &str) -> Option<Verifier> {
        let (parameters, keys) = text.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let ((iterations, salt), keys) = (parameters.split_once(':')?, keys.split_once(':')?);
        let key =
            |text| (STANDARD.decode(text).ok()).filter(|it| it.len() == digest::SHA256_OUTPUT_LEN);
        key(keys.1)?;
        Some(Verifier {
            iterations: iterations.parse().ok()?,
            salt: STANDARD.decode(salt).ok()?,
            stored_key: key(keys.0)?,
        })
    }
}

/// Whether PostgreSQL would take this text for a SCRAM verifier. It takes any other for a password.
#[must_use]
pub(crate) fn is_verifier(text: &str) -> bool {
    Verifier::parse(text).is_some()
}

/// Whether `password` matches `stored`, a role's `rolpassword`. Returns `None` if that cannot be determined.
pub fn is_password(stored: &str, password: &str) -> Option<bool> {
    let verifier = Verifier::parse(stored).filter(|it| it.iterations.get() <= MAX_ITERATIONS)?;
    // Like PostgreSQL, use a password that cannot be normalised as it is.
    let password = stringprep::saslprep(password).unwrap_or(password.into());
    let mut salted = [0; digest::SHA256_OUTPUT_LEN];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        verifier.iterations,
        &verifier.salt,
        password.as_bytes(),
        &mut salted,
    );
    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
    let client_key = hmac::sign(&key, b"Client Key");
    Some(digest::digest(&digest::SHA256, client_key.as_ref()).as_ref() == verifier.stored_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_told_by_its_verifier() {
        let stored = postgres_protocol::password::scram_sha_256(b"it's");
        assert_eq!(is_password(&stored, "it's"), Some(true));
        assert_eq!(is_password(&stored, "its"), Some(false));
        let endless = stored.replace("$4096:", "$4000000000:");
        assert_eq!(is_password(&endless, "it's"), None);
        let stored = postgres_protocol::password::scram_sha_256("ﬁ\u{a0}ö".as_bytes());
        assert_eq!(is_password(&stored, "ﬁ\u{a0}ö"), Some(true));
        assert_eq!(is_password(&stored, "ﬁ ä"), Some(false));
        assert_eq!(is_password("md5c7a1", "its"), None);
        assert_eq!(is_password("SCRAM-SHA-256$many:x$y:z", "its"), None);
    }
}
