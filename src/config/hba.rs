//! Reads the rules of pg_hba.conf as PostgreSQL does (hba.c): a quoted name may have spaces and commas, and a list goes on after a comma.
//!
//! <https://www.postgresql.org/docs/current/auth-pg-hba-conf.html>

use std::net::IpAddr;

/// The fields of each line, with its number. A continued line counts as one.
#[must_use]
pub fn lines(text: &str) -> Vec<(usize, Vec<String>)> {
    let mut lines = Vec::new();
    let (mut whole, mut first) = (String::new(), None);
    for (at, line) in text.lines().chain([""]).enumerate() {
        let number = *first.get_or_insert(at + 1);
        if let Some(continued) = line.strip_suffix('\\') {
            whole.push_str(continued);
            continue;
        }
        whole.push_str(line);
        lines.push((number, fields(&whole)));
        (whole, first) = (String::new(), None);
    }
    lines
}

/// Splits a line into its fields. Quotes are kept, because they turn a keyword into a name.
#[must_use]
pub fn fields(line: &str) -> Vec<String> {
    let (mut fields, mut field, mut is_quoted) = (Vec::new(), String::new(), false);
    for letter in line.chars() {
        is_quoted ^= letter == '"';
        match letter {
            '#' if !is_quoted => break,
            // A list goes on after a comma.
            _ if letter.is_whitespace() && !is_quoted => {
                if !field.is_empty() && !field.ends_with(',') {
                    fields.push(std::mem::take(&mut field));
                }
            }
            _ => field.push(letter),
        }
    }
    fields.extend(Some(field).filter(|field| !field.is_empty()));
    fields
}

/// The items of a field that lists databases or users, with their quotes.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    list.split(move |letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    })
}

/// The name that an item stands for. Two quotes within quotes stand for one.
#[must_use]
pub fn name(item: &str) -> String {
    match item.strip_prefix('"').and_then(|it| it.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => item.replace('"', ""),
    }
}

/// A rule for connections over TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostRule<'a> {
    /// `host`, `hostssl` and so on.
    pub kind: &'a str,
    pub databases: &'a str,
    pub users: &'a str,
    pub address: &'a str,
    /// The mask, if it has a field of its own.
    pub mask: Option<IpAddr>,
    pub method: &'a str,
    pub options: &'a [String],
}

impl HostRule<'_> {
    /// Returns `None` for a line that is empty, incomplete, for the Unix socket, or that includes a file.
    #[must_use]
    pub fn of(fields: &[String]) -> Option<HostRule<'_>> {
        let [kind, databases, users, address, rest @ ..] = fields else {
            return None;
        };
        let mask = rest.first().and_then(|it| it.parse().ok());
        let (method, options) = rest[usize::from(mask.is_some())..].split_first()?;
        kind.starts_with("host").then_some(HostRule {
            kind,
            databases,
            users,
            address,
            mask,
            method,
            options,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_spaces_commas_and_hashes_in_a_name() {
        let fields =
            fields(r#"hostssl "my shop", b "a,#""b" 10.0.0.0 255.0.0.0 cert map=m # trust"#);
        let rule = HostRule::of(&fields).unwrap();
        let names = |list| items(list).map(name).collect::<Vec<_>>();
        assert_eq!(names(rule.databases), ["my shop", "b"]);
        assert_eq!(names(rule.users), [r#"a,#"b"#]);
        assert_eq!((rule.address, rule.method), ("10.0.0.0", "cert"));
        assert_eq!(rule.options, ["map=m"]);
    }

    #[test]
    fn other_lines_are_no_rules_for_hosts() {
        for line in [
            "",
            "# host all all all trust",
            "local all all peer map=m",
            "host all all all",
            "include_dir rules",
        ] {
            assert_eq!(HostRule::of(&fields(line)), None, "{line}");
        }
    }
}
