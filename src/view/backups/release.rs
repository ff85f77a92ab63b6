//! A release of pgBackRest.

use std::fmt;

/// The major, minor and patch numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(pub u32, pub u32, pub u32);

impl Release {
    /// The first with a TLS server.
    pub const WITH_SERVER: Release = Release(2, 37, 0);
    /// The first that stores small files together.
    pub const WITH_BUNDLES: Release = Release(2, 39, 0);
    /// The first with no known fault in the restore of a file that is stored in blocks.
    pub const WITH_BLOCKS: Release = Release(2, 55, 1);

    /// Parses the last word of a text such as `pgBackRest 2.55.1` or `2.60dev`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Release> {
        let word = text.split_whitespace().next_back()?;
        let mut numbers = (word.split(|it: char| !it.is_ascii_digit())).map(|it| it.parse().ok());
        let (major, minor) = (numbers.next()??, numbers.next()??);
        Some(Release(major, minor, numbers.next().flatten().unwrap_or(0)))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Release(major, minor, 0) => write!(f, "{major}.{minor}"),
            Release(major, minor, patch) => write!(f, "{major}.{minor}.{patch}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        let parse = Release::parse;
        assert_eq!(parse("pgBackRest 2.55.1\n"), Some(Release::WITH_BLOCKS));
        assert_eq!(parse("2.60dev"), Some(Release(2, 60, 0)));
        assert!(parse("pgBackRest 2.100") > parse("2.55.1") && parse("2.55.1") > parse("2.55"));
        assert_eq!(parse("pgBackRest"), None);
    }
}
