//! Which build of Howdah this is.

use std::sync::OnceLock;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// The program tells the library its commit, so that a new commit does not compile the library and every test again.
pub fn set_commit(hash: &'static str) {
    COMMIT.get_or_init(|| hash.get(..8).unwrap_or(hash));
}

/// The first digits of the commit, or `unknown` for a build from outside a Git checkout.
#[must_use]
pub fn commit() -> &'static str {
    COMMIT
        .get()
        .filter(|it| !it.is_empty())
        .unwrap_or(&"unknown")
}
