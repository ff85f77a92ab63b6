//! Reads `synchronous_cross_site`.

use howdah_core::cluster::CrossSite;

/// The values of `synchronous_cross_site`, in the order of [`CROSS_SITE_MODES`].
pub(super) const CROSS_SITE_WORDS: [&str; 6] = [
    "any",
    "local_only",
    "remote_only",
    "prefer_local",
    "prefer_remote",
    "balanced",
];
const CROSS_SITE_MODES: [CrossSite; 6] = [
    CrossSite::Any,
    CrossSite::LocalOnly,
    CrossSite::RemoteOnly,
    CrossSite::PreferLocal,
    CrossSite::PreferRemote,
    CrossSite::Balanced,
];

/// Reads a value of `synchronous_cross_site`. The error is the warning about one that is not known.
pub(super) fn cross_site(text: &str) -> Result<CrossSite, String> {
    let mut modes = CROSS_SITE_WORDS.into_iter().zip(CROSS_SITE_MODES);
    let found = modes.find(|(word, _)| word.eq_ignore_ascii_case(text));
    found.map(|(_, mode)| mode).ok_or_else(|| {
        let words = CROSS_SITE_WORDS.join(", ");
        format!("synchronous_cross_site={text} is not one of {words}, using any")
    })
}
