//! Reads the settings that users and ALTER SYSTEM have written into PostgreSQL's own configuration files: names, values and locations.
//!
//! PostgreSQL reads these files itself. This module is needed for the settings that are also passed on its command line, which overrides the files.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// How deep files may include each other, as in PostgreSQL.
const MAX_INCLUDE_DEPTH: usize = 10;

/// The start of the last generated line of `postgresql.conf`. Users add their settings below it.
pub const GENERATED_END_MARKER: &str = "# End of the generated part";

/// One setting in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    /// The setting, in lower case.
    pub name: String,
    /// Its value, without quotes.
    pub value: String,
    pub file: PathBuf,
    /// The line number, counted from 1.
    pub line: usize,
}

impl Statement {
    /// Whether this is a default that every initdb writes, and so not a user's choice. The server's own files are in `directory`, with the name `base`.
    #[must_use]
    pub fn is_of_initdb(&self, directory: &Path, base: &str) -> bool {
        const LINES: [(&str, &str); 6] = [
            ("listen_addresses", "*"),
            ("max_connections", "100"),
            ("max_wal_size", "1GB"),
            ("min_wal_size", "80MB"),
            ("shared_buffers", "128MB"),
            ("unix_socket_directories", "/var/run/postgresql"),
        ];
        let mut names = [format!("{base}.base.conf"), format!("{base}.conf")].into_iter();
        names.any(|name| self.file == directory.join(name))
            && LINES.contains(&(&self.name, &self.value))
    }

    /// The file or directory that this line includes.
    #[must_use]
    pub fn included(&self) -> Option<PathBuf> {
        let place = self.file.parent().unwrap_or(Path::new("/"));
        matches!(
            self.name.as_str(),
            "include" | "include_if_exists" | "include_dir"
        )
        .then(|| place.join(&self.value))
    }
}

/// Reads a file and everything that it includes, in order; of two settings with one name, the later one counts. Anything unreadable is skipped,
/// because PostgreSQL reports it itself.
#[must_use]
pub fn read(file: &Path) -> Vec<Statement> {
    let mut found = read_with_includes(file);
    found.retain(|it| it.included().is_none());
    found
}

/// Like [`read`], and lists the lines that include other files too.
#[must_use]
pub fn read_with_includes(file: &Path) -> Vec<Statement> {
    let mut found = Vec::new();
    include(file, 0, &mut found);
    found
}

/// Like [`read`], for a text that begins in `file` after line `before`. Does not follow includes.
#[must_use]
pub fn of_text(text: &str, file: &Path, before: usize) -> Vec<Statement> {
    let lines = text.lines().enumerate();
    let statements = lines.filter_map(|(at, line)| {
        let (name, value) = setting(line)?;
        Some(Statement {
            name,
            value,
            file: file.to_owned(),
            line: before + at + 1,
        })
    });
    statements.collect()
}

/// The settings that a member's server reads besides the generated ones, in the order in which it reads them. `config_dir` is the directory of its
/// configuration files, and `base` is their base name.
#[must_use]
pub fn of_member(
    data_dir: &Path,
    config_dir: &Path,
    base: &str,
    custom_conf: Option<&str>,
) -> Vec<Statement> {
    let generated = config_dir.join(format!("{base}.conf"));
    let included = config_dir.join(format!("{base}.base.conf"));
    let custom = custom_conf.filter(|path| !path.is_empty());
    let mut found = match custom {
        Some(custom) => read(&config_dir.join(custom)),
        // No configuration has been generated yet, so the file is still the user's.
        None if !included.exists() => read(&generated),
        None => read(&included),
    };
    let text = fs::read(&generated).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if custom.is_none()
        && let Some(at) = text.find(&format!("\n{GENERATED_END_MARKER}"))
    {
        let before = text[..=at].lines().count();
        found.extend(of_text(&text[at + 1..], &generated, before));
    }
    found.extend(read(&data_dir.join("postgresql.auto.conf")));
    found
}

fn include(file: &Path, depth: usize, found: &mut Vec<Statement>) {
    let (Ok(bytes), true) = (fs::read(file), depth < MAX_INCLUDE_DEPTH) else {
        return;
    };
    for statement in of_text(&String::from_utf8_lossy(&bytes), file, 0) {
        let files = match statement.included() {
            Some(directory) if statement.name == "include_dir" => {
                files_of(&directory).unwrap_or_default()
            }
            other => Vec::from_iter(other),
        };
        found.push(statement);
        for file in files {
            include(&file, depth + 1, found);
        }
    }
}

/// The files that `include_dir` takes, in its order.
fn files_of(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".conf") && !name.starts_with('.') {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// Parses `name = value`, `name value` or `name 'value'`, with an optional comment. Returns the name in lower case, and the value.
#[must_use]
pub fn setting(line: &str) -> Option<(String, String)> {
    let line = line.trim();
    let is_of_name = |c: char| c.is_alphanumeric() || matches!(c, '_' | '.' | '$');
    let end = line.find(|c| !is_of_name(c)).filter(|end| *end > 0)?;
    let (name, rest) = line.split_at(end);
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest).trim_start();
    let value = match rest.strip_prefix('\'') {
        Some(quoted) => unquoted(quoted),
        None => rest
            .split(|c: char| c == '#' || c.is_whitespace())
            .next()?
            .to_owned(),
    };
    Some((name.to_lowercase(), value))
}

/// Reads a quoted value up to its closing quote. A doubled quote, or a quote after a backslash, stands for one quote.
fn unquoted(text: &str) -> String {
    let mut value = String::new();
    let mut rest = text.chars().peekable();
    while let Some(c) = rest.next() {
        match c {
            '\'' if rest.peek() == Some(&'\'') => value.extend(rest.next()),
            '\'' => break,
            '\\' => value.extend(rest.next().map(|c| match c {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                other => other,
            })),
            _ => value.push(c),
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_found_with_their_place() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write(
            "main.conf",
            "# max_connections = 1\nMax_Connections = 77\t# (change requires restart)\n\ninclude 'more.conf'\ninclude_dir = 'conf.d'\ninclude_if_exists absent\nport 5433",
        );
        write(
            "more.conf",
            "search_path = '\"$user\", it''s'\ninclude main.conf",
        );
        write("conf.d/20.conf", "wal_level = 'logical'");
        write("conf.d/10.conf", "wal_level = replica\n");
        write("conf.d/readme", "wal_level = minimal\n");
        let found = read(&root.path().join("main.conf"));
        let shown = |statement: &Statement| {
            let file = statement.file.file_name().unwrap().to_string_lossy();
            let Statement {
                name, value, line, ..
            } = statement;
            format!("{file}:{line} {name}={value}")
        };
        let shown: Vec<String> = found.iter().map(shown).collect();
        assert_eq!(
            shown[..2],
            [
                "main.conf:2 max_connections=77",
                "more.conf:1 search_path=\"$user\", it's"
            ]
        );
        // Files that include each other do not loop for ever.
        assert_eq!(
            shown[shown.len() - 3..],
            [
                "10.conf:1 wal_level=replica",
                "20.conf:1 wal_level=logical",
                "main.conf:7 port=5433"
            ]
        );
        assert!(read(Path::new("/absent")).is_empty());
    }

    #[test]
    fn alter_system_comes_last_and_generated_settings_do_not_count() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(root.path().join(name), text).unwrap();
        let values = |custom: Option<&str>| {
            let found = of_member(root.path(), root.path(), "postgresql", custom);
            let shown = found.iter().map(|it| format!("{} {}", it.line, it.value));
            shown.collect::<Vec<_>>()
        };
        write("postgresql.conf", "port = 1\n");
        write("postgresql.auto.conf", "# by ALTER SYSTEM\nport = '5'\n");
        assert_eq!(values(None), ["1 1", "2 5"]);
        write("postgresql.base.conf", "port = 2\n");
        let generated = format!("port = 3\n{GENERATED_END_MARKER} (0); more\nport = 4\n");
        write("postgresql.conf", &generated);
        assert_eq!(values(None), ["1 2", "3 4", "2 5"]);
        write("own.conf", "\nport = 6\n");
        assert_eq!(values(Some("own.conf")), ["2 6", "2 5"]);
    }
}
