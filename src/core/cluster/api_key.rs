//! The key with which members and `patronictl` call a REST API that has no protection configured.

use std::fmt;

/// The shortest key that is accepted from the store.
const MIN_LENGTH: usize = 32;

/// The `api_key` document: random letters and digits. Patroni ignores it.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiKey(String);

impl ApiKey {
    /// Returns `None` for text that is too short for a key, or that does not fit into an HTTP header.
    #[must_use]
    pub fn parse(text: &str) -> Option<ApiKey> {
        let text = text.trim();
        let is_key = text.len() >= MIN_LENGTH && text.bytes().all(|it| it.is_ascii_alphanumeric());
        is_key.then(|| ApiKey(text.to_owned()))
    }

    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}
