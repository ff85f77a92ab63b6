//! Long options for PostgreSQL's tools from a configuration section (`bootstrap.initdb`, `postgresql.basebackup`, `postgresql.rewind`):
//! a list of `opt` and `{opt: value}`, or a map (spec/postgres-management.md §7.2, §9.2, §10.5).
//!
//! This module is pure. Options that would conflict with the caller's own are rejected by name.

use serde_json::Value;

/// Options that `initdb` gets from us or must not have.
pub(crate) const FORBIDDEN_INITDB: [&str; 5] =
    ["pgdata", "nosync", "pwfile", "sync-only", "version"];
/// Options that `pg_basebackup` gets from us or must not have.
pub(crate) const FORBIDDEN_BASEBACKUP: [&str; 11] = [
    "pgdata",
    "format",
    "wal-method",
    "xlog-method",
    "gzip",
    "version",
    "dbname",
    "host",
    "port",
    "username",
    "password",
];
/// Options that `pg_rewind` gets from us or must not have.
pub(crate) const FORBIDDEN_REWIND: [&str; 10] = [
    "target-pgdata",
    "source-pgdata",
    "source-server",
    "write-recovery-conf",
    "dry-run",
    "restore-target-wal",
    "config-file",
    "no-ensure-shutdown",
    "version",
    "help",
];

/// An option that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionProblem {
    /// The option is reserved for the agent.
    #[error("{option} option for {tool} is not allowed")]
    NotAllowed {
        tool: &'static str,
        /// Option without dashes.
        option: String,
    },
    /// The item is neither a name nor a one-key map with a text or number.
    #[error(
        "Error when parsing {tool} key {item}: value should be string value or a single key-value pair"
    )]
    Malformed {
        tool: &'static str,
        /// What was found.
        item: String,
    },
    /// The section is neither a list nor a map.
    #[error("{tool} options must be list or dict")]
    NotOptions { tool: &'static str },
}

/// Returns the `--opt[=value]` arguments, and a problem for each item that was left out. `Null` means no options.
///
/// For initdb, the caller treats any problem as fatal. The other callers log it.
#[must_use]
pub fn parse(
    tool: &'static str,
    section: &Value,
    forbidden: &[&str],
) -> (Vec<String>, Vec<OptionProblem>) {
    let (mut arguments, mut problems) = (Vec::new(), Vec::new());
    let mut add = |name: &str, value: Option<&Value>| match argument(tool, name, value, forbidden) {
        Ok(text) => arguments.push(text),
        Err(problem) => problems.push(problem),
    };
    match section {
        Value::Null => {}
        Value::Array(items) => {
            for item in items {
                match item {
                    Value::String(name) => add(name, None),
                    Value::Object(pair) if pair.len() == 1 => {
                        pair.iter().for_each(|(name, value)| add(name, Some(value)))
                    }
                    other => add("", Some(other)),
                }
            }
        }
        Value::Object(map) => {
            let is_falsy = |value: &Value| {
                matches!(value, Value::Null | Value::Bool(false)) || value == "" || value == 0
            };
            for (name, value) in map.iter().filter(|(_, value)| !is_falsy(value)) {
                add(name, Some(value));
            }
        }
        _ => problems.push(OptionProblem::NotOptions { tool }),
    }
    (arguments, problems)
}

/// Checks one word of initdb arguments that were written for a shell. Returns a problem if the option is reserved, for example because it would
/// create the cluster elsewhere or prompt for input.
#[must_use]
pub(crate) fn refused_word(word: &str) -> Option<OptionProblem> {
    let short = [("-D", "pgdata"), ("-W", "pwprompt"), ("-V", "version")];
    let name = match word.strip_prefix("--") {
        Some(long) => long
            .split('=')
            .next()
            .filter(|name| FORBIDDEN_INITDB.contains(name) || *name == "pwprompt"),
        None => short
            .into_iter()
            .find_map(|(dash, name)| word.starts_with(dash).then_some(name)),
    };
    name.map(|name| OptionProblem::NotAllowed {
        tool: "initdb",
        option: name.to_owned(),
    })
}

fn argument(
    tool: &'static str,
    name: &str,
    value: Option<&Value>,
    forbidden: &[&str],
) -> Result<String, OptionProblem> {
    let malformed = |item: String| OptionProblem::Malformed { tool, item };
    let text = match value {
        None => None,
        Some(Value::String(text)) => Some(unquoted(text).to_owned()),
        // Patroni fails on a number in the map form. Here the number is used as text, which is what the user meant.
        Some(Value::Number(number)) => Some(number.to_string()),
        // `verbose: true` in the map form.
        Some(Value::Bool(true)) => None,
        Some(other) if name.is_empty() => return Err(malformed(other.to_string())),
        Some(other) => return Err(malformed(format!("{name}: {other}"))),
    };
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err(malformed(name.to_owned()));
    }
    // A name may include its value ("opt=value"). That must not bypass the check for forbidden options.
    let name = name.trim_start_matches('-');
    let bare = name.split('=').next().unwrap_or_default();
    if forbidden.contains(&bare) {
        return Err(OptionProblem::NotAllowed {
            tool,
            option: bare.to_owned(),
        });
    }
    Ok(text.map_or_else(|| format!("--{name}"), |value| format!("--{name}={value}")))
}

/// Strips one pair of shell quotes around the whole value.
fn unquoted(text: &str) -> &str {
    let inner = |quote: char| {
        text.strip_prefix(quote)
            .and_then(|rest| rest.strip_suffix(quote))
    };
    inner('\'').or_else(|| inner('"')).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn both_forms_are_understood() {
        let (arguments, problems) = parse(
            "initdb",
            &json!(["data-checksums", {"encoding": "UTF8"}, {"locale": "'C'"}]),
            &FORBIDDEN_INITDB,
        );
        assert_eq!(
            arguments,
            ["--data-checksums", "--encoding=UTF8", "--locale=C"]
        );
        assert_eq!(problems, []);
        let (arguments, _) = parse(
            "pg_basebackup",
            &json!({"max-rate": "100M", "verbose": true, "progress": false}),
            &FORBIDDEN_BASEBACKUP,
        );
        assert_eq!(arguments, ["--max-rate=100M", "--verbose"]);
        assert_eq!(parse("initdb", &Value::Null, &[]), (vec![], vec![]));
    }

    #[test]
    fn options_that_belong_to_us_are_refused() {
        let (arguments, problems) = parse(
            "initdb",
            &json!(["--pgdata=/x", {"pwfile": "y"}, {"a": "1", "b": "2"}, {"wal-segsize": 64}, ["x"]]),
            &FORBIDDEN_INITDB,
        );
        assert_eq!(arguments, ["--wal-segsize=64"]);
        let texts: Vec<_> = problems.iter().map(ToString::to_string).collect();
        assert_eq!(texts[0], "pgdata option for initdb is not allowed");
        assert_eq!(texts[1], "pwfile option for initdb is not allowed");
        assert!(
            texts[2].starts_with("Error when parsing initdb key"),
            "{texts:?}"
        );
        assert_eq!(texts.len(), 4);
        assert_eq!(
            parse("initdb", &json!("x"), &[]).1,
            [OptionProblem::NotOptions { tool: "initdb" }]
        );
    }
}
