//! The superusers of existing data, and which of them the agent uses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::{digest, hmac, pbkdf2};

use super::Secret;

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

/// Whether `password` matches `stored`, a role's `rolpassword`. Returns `None` if that cannot be determined.
pub fn is_password(stored: &str, password: &str) -> Option<bool> {
    // SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>
    let (parameters, keys) = stored.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
    let (iterations, salt) = parameters.split_once(':')?;
    let salt = STANDARD.decode(salt).ok()?;
    let stored_key = STANDARD.decode(keys.split_once(':')?.0).ok()?;
    // SCRAM normalises a non-ASCII password first, which this function does not do.
    if !password.is_ascii() {
        return None;
    }
    let mut salted = [0; digest::SHA256_OUTPUT_LEN];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        iterations.parse().ok()?,
        &salt,
        password.as_bytes(),
        &mut salted,
    );
    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
    let client_key = hmac::sign(&key, b"Client Key");
    Some(digest::digest(&digest::SHA256, client_key.as_ref()).as_ref() == stored_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_told_by_its_verifier() {
        let stored = postgres_protocol::password::scram_sha_256(b"it's");
        assert_eq!(is_password(&stored, "it's"), Some(true));
        assert_eq!(is_password(&stored, "its"), Some(false));
        assert_eq!(is_password("md5c7a1", "its"), None);
        assert_eq!(is_password("SCRAM-SHA-256$many:x$y:z", "its"), None);
    }
}
