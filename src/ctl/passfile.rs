//! Reads libpq's password file. Lines are `host:port:database:user:password`, and the first match wins (libpq-pgpass(5)).

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

/// The password for a connection from `PGPASSFILE` or `~/.pgpass`.
pub(super) fn password(variables: &BTreeMap<String, String>, wanted: [&str; 4]) -> Option<String> {
    let given = |name: &str| variables.get(name).filter(|text| !text.is_empty());
    let path = match (given("PGPASSFILE"), given("HOME")) {
        (Some(path), _) => PathBuf::from(path),
        (None, Some(home)) => PathBuf::from(home).join(".pgpass"),
        (None, None) => return None,
    };
    let mode = path.metadata().ok()?.permissions().mode();
    if mode & 0o077 != 0 {
        tracing::warn!(
            "{} is not used: others may read it; its permissions should be 0600",
            path.display()
        );
        return None;
    }
    let text = std::fs::read_to_string(&path).ok()?;
    text.lines()
        .find_map(|line| password_if_matching(line, wanted))
}

fn password_if_matching(line: &str, wanted: [&str; 4]) -> Option<String> {
    if line.starts_with('#') {
        return None;
    }
    let mut rest = line;
    for wanted in wanted {
        let (field, after) = field(rest);
        if field != "*" && unescaped(field) != wanted {
            return None;
        }
        rest = after?;
    }
    Some(unescaped(field(rest).0))
}

/// Splits at the first colon that is not escaped with a backslash.
fn field(text: &str) -> (&str, Option<&str>) {
    let mut escaped = false;
    for (at, letter) in text.char_indices() {
        match letter {
            ':' if !escaped => return (&text[..at], Some(&text[at + 1..])),
            _ => escaped = letter == '\\' && !escaped,
        }
    }
    (text, None)
}

fn unescaped(field: &str) -> String {
    let mut letters = field.chars();
    let mut out = String::new();
    while let Some(letter) = letters.next() {
        out.extend(if letter == '\\' {
            letters.next()
        } else {
            Some(letter)
        });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_that_fits_counts() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("passwords");
        let lines = "#h:5432:d:u:comment\nh:5433:*:*:port\nh:*:d:u\\:v:col\\:on\\\\\n\\::*:*:*:host\n*:*:*:u:any:more\n";
        std::fs::write(&path, lines).unwrap();
        let variables =
            BTreeMap::from([("PGPASSFILE".to_owned(), path.to_str().unwrap().to_owned())]);
        let mode =
            |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        mode(0o600);
        for (wanted, found) in [
            (["h", "5432", "d", "u"], Some("any")),
            (["h", "5433", "d", "x"], Some("port")),
            (["h", "5432", "d", "u:v"], Some("col:on\\")),
            ([":", "1", "d", "x"], Some("host")),
            (["i", "5432", "d", "x"], None),
        ] {
            let password = password(&variables, wanted);
            assert_eq!(password.as_deref(), found, "{wanted:?}");
        }
        mode(0o640);
        assert_eq!(password(&variables, ["h", "5433", "d", "x"]), None);
    }
}
