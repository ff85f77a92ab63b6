//! Splits a command line that a setting gives as one text.

use crate::types::Malformed;

/// Splits a configured command as a POSIX shell would: blanks, single and double quotes, backslash. No expansion.
///
/// # Errors
/// Fails on an unclosed quote, or a backslash at the end.
pub fn shell_split(command: &str) -> Result<Vec<String>, Malformed> {
    let err = || Malformed {
        kind: "command",
        text: command.to_owned(),
    };
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut chars = command.chars();
    while let Some(c) = chars.next() {
        match c {
            c if c.is_whitespace() => words.extend(word.take()),
            '\\' => word
                .get_or_insert_default()
                .push(chars.next().ok_or_else(err)?),
            '\'' => {
                let word = word.get_or_insert_default();
                loop {
                    match chars.next().ok_or_else(err)? {
                        '\'' => break,
                        c => word.push(c),
                    }
                }
            }
            '"' => {
                let word = word.get_or_insert_default();
                loop {
                    match chars.next().ok_or_else(err)? {
                        '"' => break,
                        '\\' => match chars.next().ok_or_else(err)? {
                            c @ ('"' | '\\' | '$' | '`') => word.push(c),
                            c => word.extend(['\\', c]),
                        },
                        c => word.push(c),
                    }
                }
            }
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_split_as_a_shell_would() {
        let split = |text| shell_split(text).ok();
        let words = |list: &[&str]| Some(list.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(
            split("  /a b\t'c d' \"e\\\" \\n\" f\\ g ''"),
            words(&["/a", "b", "c d", "e\" \\n", "f g", ""])
        );
        assert_eq!(split("a'b'\"c\""), words(&["abc"]));
        assert_eq!(split("a 'b"), None);
        assert_eq!(split("a \\"), None);
        assert_eq!(split(""), words(&[]));
    }
}
