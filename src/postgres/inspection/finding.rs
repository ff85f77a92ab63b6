//! The result of a check that comes before long work on a server.

/// A result of the checks before an upgrade or a move.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Finding {
    /// What was found, and what to do about it.
    pub text: String,
    /// Whether the finding prevents that work until it is resolved.
    pub blocks: bool,
}
