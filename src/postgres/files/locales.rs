//! Finds locales that the server's configuration files name but this system lacks. The server exits at once on such a locale, and only its own output
//! says why.

use std::fs;
use std::path::Path;

use crate::Settings;
use crate::files::write::ManagedFiles;
use crate::process::binaries::{self, ChildKind};

/// How to get a locale for a new cluster.
pub(crate) const REMEDY: &str = "Add it with localedef, in a derived image if need be, or use ICU, which has every language: \
    --locale-provider=icu --icu-locale=… (docs/postgres-image.md#add-a-locale)";

/// The first setting whose locale this system lacks, with that locale. Returns `None` if there is none, or if the locales cannot be listed.
pub async fn missing(settings: &Settings) -> Option<(String, String)> {
    let files = ManagedFiles::of(settings);
    let auto = settings.data_dir.join("postgresql.auto.conf");
    let named = [&files.base_conf, &files.postgresql_conf, &auto];
    let named: Vec<_> = named.into_iter().flat_map(|file| in_file(file)).collect();
    if named.is_empty() {
        return None;
    }
    let there = Locales::of_this_system().await?;
    named.into_iter().find(|(_, locale)| !there.have(locale))
}

/// The locales that this system has.
pub struct Locales(Vec<String>);

impl Locales {
    /// Lists the locales with `locale -a`. Returns `None` if that fails.
    pub async fn of_this_system() -> Option<Locales> {
        let mut list = binaries::command("locale", ChildKind::Tool);
        list.arg("-a").kill_on_drop(true);
        let list = binaries::run_checked(list).await.ok()?;
        Some(Locales(list.lines().map(plain).collect()))
    }

    /// Whether the system has this locale, in any spelling.
    #[must_use]
    pub fn have(&self, locale: &str) -> bool {
        let locale = plain(locale);
        ["", "c", "posix"].contains(&locale.as_str()) || self.0.contains(&locale)
    }
}

/// Normalises a locale name, so that `en_US.UTF-8` equals `en_US.utf8`.
fn plain(locale: &str) -> String {
    locale.trim().to_lowercase().replace('-', "")
}

/// The `lc_*` settings in a configuration file.
fn in_file(file: &Path) -> Vec<(String, String)> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let settings = text.lines().filter_map(|line| {
        let line = line.trim_start();
        let end = line.find(|c: char| !(c.is_ascii_alphabetic() || c == '_'))?;
        let (name, rest) = line.split_at(end);
        let value = rest.trim_start().trim_start_matches('=').trim_start();
        let value = match value.strip_prefix('\'') {
            Some(quoted) => quoted.split('\'').next(),
            None => value.split(['#', ' ', '\t']).next(),
        };
        let name = name.to_lowercase();
        name.starts_with("lc_")
            .then(|| (name, value.unwrap_or_default().to_owned()))
    });
    settings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::write::tests::settings_in;

    #[tokio::test]
    async fn a_locale_that_the_system_lacks_is_named() {
        let root = tempfile::tempdir().unwrap();
        let settings = settings_in(root.path());
        assert_eq!(missing(&settings).await, None);
        let file = ManagedFiles::of(&settings).base_conf;
        let known =
            "#lc_time = 'xx'\nlc_monetary = 'C.UTF-8'\t# locale\nlc_numeric = C\nport = 1\n";
        fs::write(&file, known).unwrap();
        assert_eq!(missing(&settings).await, None);
        fs::write(&file, format!("{known}lc_messages = 'tlh_QO.utf8'")).unwrap();
        let expected = ("lc_messages".to_owned(), "tlh_QO.utf8".to_owned());
        assert_eq!(missing(&settings).await, Some(expected));
    }
}
